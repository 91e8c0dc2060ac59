//! The shop's public API, on PostgreSQL. Placing an order is one transaction: it inserts the order, authorizes the
//! payment, reserves the stock and publishes an event. An unpaid order expires in a second transaction.
//! Environment: `LISTEN`, `DATABASE_URL`, `SYNOD_ENDPOINTS`, `INVENTORY_URL`, `PAYMENTS_URL`, `SHIPPING_URL`.

use axum::{Json, Router, extract::Path, extract::State, http::StatusCode, response::Result, routing};
use prometheus_client::{encoding::prometheus_text, registry::Registry};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};
use synod::cloudevents::HttpSink;
use synod::inbox::{Delivery, Inbox};
use synod::outbox::{Consumer, Message, Outbox, SendError};
use synod::steps::{Step, StepContext, Steps};
use synod::{Attached, BoxError, Participant, Transaction, TransactionOptions, stores::postgres::PostgresDatabase};
use tokio::signal::unix::{SignalKind, signal};

const SCHEMA: &str = "SELECT pg_advisory_xact_lock(1); -- Another instance may be starting too.
CREATE TABLE IF NOT EXISTS products (sku TEXT PRIMARY KEY, cents INT8 NOT NULL);
CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY, sku TEXT NOT NULL, quantity INT NOT NULL, cents INT8 NOT NULL,
    status TEXT NOT NULL DEFAULT 'unpaid');
INSERT INTO products VALUES ('bolt', 450), ('nut', 120) ON CONFLICT DO NOTHING";

/// How long an unpaid order holds its stock. It is short, so that you can watch it expire.
const TIME_TO_PAY: Duration = Duration::from_secs(5);

struct App {
    synod: Participant,
    db: Attached<PostgresDatabase>,
    steps: Steps<PostgresDatabase>,
    outbox: Outbox<PostgresDatabase>,
    http: reqwest::Client,
    inventory_url: String,
}

#[derive(Deserialize)]
struct NewOrder {
    id: String, // Chosen by the client, which repeats the request after a 5xx status or a lost response.
    sku: String,
    quantity: i32,
    card: Option<String>, // A token, never a card number: operators can read it in the stored step.
}

#[derive(Deserialize, Serialize)]
struct Order {
    id: String,
    sku: String,
    quantity: i32,
    cents: i64,
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), BoxError> {
    _ = tracing_subscriber::fmt().with_writer(std::io::stderr).try_init(); // Unless `traces.rs` has set one.
    let env = |name| std::env::var(name).map_err(|error| format!("{name}: {error}"));
    // Synod limits the duration of each request. A redirect could turn a POST into a GET that appears to succeed.
    let http = reqwest::Client::builder().redirect(reqwest::redirect::Policy::limited(0)).no_proxy().build()?;

    let synod = Participant::from_env()?.connect_lazy()?;
    let db = synod.attach(PostgresDatabase::open(&env("DATABASE_URL")?).await?).await?;
    sqlx::raw_sql(SCHEMA).execute(db.pool()).await?;
    let steps = Steps::builder(&db, "orders").step(Payment(http.clone(), env("PAYMENTS_URL")?)).open().await?;
    let events = HttpSink::with_client(env("SHIPPING_URL")? + "/events", reqwest::Client::builder().no_proxy())?;
    let shipping = Consumer::new("shipping", events).topic("orders.placed");
    let expiry = Expiry { db: db.clone(), http: http.clone(), inventory_url: env("INVENTORY_URL")? };
    let expire = async move |message, txn: Arc<Transaction>| expiry.expire(&message, &txn).await;
    let inbox = Inbox::builder(&db, "expiry").handle_in_transaction("orders.unpaid", expire).open().await?;
    let expiring = Consumer::new("expiry", inbox).topic("orders.unpaid");
    let outbox = Outbox::builder(&db).consumer(shipping).consumer(expiring).open().await?;
    let mut registry = Registry::default();
    registry.register_collector(synod.metrics());
    registry.register_collector(synod::metrics::MessageMetrics::of(&db));

    let app = Arc::new(App { synod, db, steps, outbox, http, inventory_url: env("INVENTORY_URL")? });
    let routes = Router::new().route("/orders", routing::post(place)).route("/orders/{id}", routing::get(show));
    let routes = routes.with_state(app.clone()).route("/metrics", routing::get(metrics).with_state(Arc::new(registry)));
    let mut sigterm = signal(SignalKind::terminate())?;
    let server = axum::serve(tokio::net::TcpListener::bind(env("LISTEN")?).await?, routes);
    server.with_graceful_shutdown(async move { _ = sigterm.recv().await }).await?;
    app.synod.shutdown().await;
    Ok(())
}

#[tracing::instrument(name = "POST /orders", skip_all, fields(order = new.id, otel.kind = "server"))]
async fn place(State(app): State<Arc<App>>, Json(new): Json<NewOrder>) -> Result<(StatusCode, Json<Order>)> {
    let NewOrder { id, sku, quantity, card } = &new;
    if !(1..=64).contains(&id.len()) || *quantity < 1 {
        return Err((StatusCode::BAD_REQUEST, "invalid id or quantity").into());
    }
    // After an error, the order, the event and the reservation are rolled back, and the payment is voided. If this
    // process crashes, that happens at the deadline. Each attempt authorizes the card, so there are at most three.
    let options = TransactionOptions::default().deadline(Duration::from_secs(10));
    let placing = app.synod.transaction_with(options, async |txn| {
        txn.label("order", id); // `synod txn list --label order=ID` finds every attempt.
        let mut tx = txn.begin(&app.db).await?; // The insert waits for the outcome of another request for this id.
        let sql = "INSERT INTO orders SELECT $1, $2, $3, $3*cents FROM products WHERE sku = $2 ON CONFLICT DO NOTHING";
        let inserted = sqlx::query(sql).bind(id).bind(sku).bind(quantity).execute(&mut *tx).await?;
        let pay = sqlx::query("UPDATE orders SET status = 'paid' WHERE id = $1 AND status = 'unpaid'").bind(id);
        let is_paying = card.is_some() && pay.execute(&mut *tx).await?.rows_affected() == 1;
        let is_new = inserted.rows_affected() == 1;
        let order = find(&mut *tx, id).await?.ok_or(Rejection(StatusCode::BAD_REQUEST, "unknown sku"))?;
        if (&order.sku, &order.quantity) != (sku, quantity) {
            return Err(Rejection(StatusCode::CONFLICT, "another order has this id").into());
        }
        let mut status = StatusCode::OK;
        if is_paying {
            app.outbox.publish(&mut tx, Message::json("orders.placed", &order)?).await?;
            status = StatusCode::CREATED;
        } else if is_new {
            app.outbox.publish(&mut tx, Message::json("orders.unpaid", &order)?.delay(TIME_TO_PAY)).await?;
            status = StatusCode::ACCEPTED;
        }
        tx.end(); // The payment comes next, so that the stock is not locked while the provider responds.
        if is_paying {
            app.steps.run::<Payment>(&txn, &json!({ "reference": id, "card": card, "cents": order.cents })).await?;
        }
        if is_new {
            let response = txn.send(app.http.post(format!("{}/reservations", app.inventory_url)).json(&order)).await?;
            if response.headers().get("error-code").is_some_and(|code| code == "out-of-stock") {
                return Err(Rejection(StatusCode::UNPROCESSABLE_ENTITY, "out of stock").into());
            }
            response.error_for_status()?;
        }
        Ok((status, Json(order)))
    });
    let (response, committed) = placing.await.map_err(|error| failure(&error))?;
    tracing::info!(status = %response.0, gtid = %committed.gtid(), "placed an order");
    Ok(response)
}

#[derive(Clone)]
struct Expiry {
    db: Attached<PostgresDatabase>,
    http: reqwest::Client,
    inventory_url: String,
}

impl Expiry {
    /// The order expires, its stock returns and the message is recorded, all in one transaction.
    async fn expire(&self, message: &Delivery, txn: &Transaction) -> Result<(), BoxError> {
        let order: Order = serde_json::from_slice(&message.body)?;
        txn.label("order", &order.id);
        let mut tx = txn.begin(&self.db).await?;
        let expire = sqlx::query("UPDATE orders SET status = 'expired' WHERE id = $1 AND status = 'unpaid'");
        let expired = expire.bind(&order.id).execute(&mut *tx).await?;
        tx.end();
        if expired.rows_affected() == 1 {
            let request = self.http.post(format!("{}/returns", self.inventory_url));
            txn.send(request.json(&order)).await?.error_for_status()?;
        }
        Ok(())
    }
}

async fn show(State(app): State<Arc<App>>, Path(id): Path<String>) -> Result<Json<Order>> {
    let order = find(app.db.pool(), &id).await.map_err(|error| failure(&error))?;
    Ok(Json(order.ok_or((StatusCode::NOT_FOUND, "not found"))?))
}

async fn metrics(State(registry): State<Arc<Registry>>) -> Result<impl axum::response::IntoResponse> {
    let mut body = String::new();
    prometheus_text::encode(&mut body, &registry).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    Ok(([("content-type", prometheus_text::CONTENT_TYPE)], body))
}

async fn find(db: impl sqlx::PgExecutor<'_>, id: &str) -> Result<Option<Order>, BoxError> {
    let select = sqlx::query_as("SELECT id, sku, quantity, cents, status = 'expired' FROM orders WHERE id = $1");
    match select.bind(id).fetch_optional(db).await? {
        Some((id, sku, quantity, cents, false)) => Ok(Some(Order { id, sku, quantity, cents })),
        Some((.., true)) => Err(Rejection(StatusCode::GONE, "the order has expired").into()),
        None => Ok(None),
    }
}

/// The provider at this URL cannot prepare, so the payment is a step: an authorization, and then a capture or a void.
struct Payment(reqwest::Client, String);

impl Step for Payment {
    const NAME: &str = "payment";
    type Input = Value;
    type Output = ();
    type Error = BoxError;

    async fn on_try(&self, step: StepContext, charge: &Value) -> Result<(), BoxError> {
        post(self, "authorize", step, charge).await
    }
    async fn on_confirm(&self, step: StepContext, charge: Value, (): ()) -> Result<(), BoxError> {
        post(self, "capture", step, &charge).await
    }
    async fn on_cancel(&self, step: StepContext, charge: Value) -> Result<(), BoxError> {
        post(self, "void", step, &charge).await
    }
}

async fn post(Payment(http, url): &Payment, action: &str, step: StepContext, charge: &Value) -> Result<(), BoxError> {
    let request = http.post(format!("{url}/{action}")).header("idempotency-key", step.idempotency_key);
    let response = request.json(&json!({ "id": step.id, "charge": charge })).send().await?;
    match response.status() {
        StatusCode::PAYMENT_REQUIRED => Err(Rejection(response.status(), "card declined").into()),
        // Makes a capture or void a dead letter. After any other error, it is retried until it succeeds.
        StatusCode::CONFLICT => Err(SendError::permanent(response.text().await?).into()),
        _ => Ok(response.error_for_status().map(drop)?),
    }
}

/// A final response, which is not retried.
#[derive(Debug, thiserror::Error)]
#[error("{1}")]
struct Rejection(StatusCode, &'static str);

fn failure(error: &BoxError) -> (StatusCode, &'static str) {
    if let Some(&Rejection(status, message)) = error.downcast_ref() {
        return (status, message);
    }
    tracing::warn!(error, "a request failed");
    (synod::http_status(error), "")
}
