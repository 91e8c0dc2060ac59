//! The shop's public API, on PostgreSQL. Placing an order is one transaction: it inserts the order, authorizes the
//! payment, reserves the stock and publishes an event.
//!
//! Environment: `LISTEN`, `DATABASE_URL`, `SYNOD_ENDPOINTS`, `INVENTORY_URL`, `PAYMENTS_URL`, `SHIPPING_URL`.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router, http::StatusCode, routing::get, routing::post};
use prometheus_client::{encoding::prometheus_text, registry::Registry};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sqlx::PgExecutor;
use synod::metrics::MessageMetrics;
use synod::outbox::{Consumer, Delivery, Message, Outbox, SendError, sink_fn};
use synod::steps::{Step, StepContext, Steps};
use synod::stores::postgres::PostgresResource;
use synod::{BoxError, Participant, Resource, RetryOptions, Retryable, Transaction, TransactionOptions};
use tokio::signal::unix::{SignalKind, signal};

const SCHEMA: &str = "
    SELECT pg_advisory_xact_lock(1); -- Another instance may be starting too.
    CREATE TABLE IF NOT EXISTS products (sku TEXT PRIMARY KEY, cents BIGINT NOT NULL);
    CREATE TABLE IF NOT EXISTS orders (
        id TEXT PRIMARY KEY, sku TEXT NOT NULL, quantity INT NOT NULL, cents BIGINT NOT NULL
    );
    INSERT INTO products VALUES ('bolt', 450), ('nut', 120) ON CONFLICT DO NOTHING";

/// Limits each attempt. If this process crashes, its authorizations are voided at their deadline.
const DEADLINE: Duration = Duration::from_secs(10);

struct App {
    participant: Participant,
    db: Resource<PostgresResource>,
    steps: Steps<PostgresResource>,
    outbox: Outbox<PostgresResource>,
    http: reqwest::Client,
    inventory_url: String,
}

#[derive(Deserialize)]
struct NewOrder {
    /// Chosen by the client, which repeats the request after a 5xx status or a lost response.
    id: String,
    sku: String,
    quantity: i32,
    card: String,
}

#[derive(Serialize)]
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

    let store = PostgresResource::open(&env("DATABASE_URL")?).await?;
    let participant = Participant::from_env()?.connect_lazy()?;
    let db = participant.attach(store.clone()).await?;
    sqlx::raw_sql(SCHEMA).execute(store.pool()).await?;

    let payment = Payment { http: http.clone(), url: env("PAYMENTS_URL")? };
    let steps = Steps::builder(&db, "orders").step(payment).open().await?;
    let (client, url) = (http.clone(), format!("{}/events", env("SHIPPING_URL")?));
    let shipping = Consumer::new("shipping", sink_fn(move |event| send_event(client.post(&url), event)));
    let outbox = Outbox::builder(&store).consumer(shipping.topic("orders.placed")).open().await?;
    tokio::spawn(outbox.relay().run());

    let mut registry = Registry::default();
    registry.register_collector(participant.metrics());
    registry.register_collector(MessageMetrics::of(&store));

    let app = Arc::new(App { participant, db, steps, outbox, http, inventory_url: env("INVENTORY_URL")? });
    let routes = Router::new().route("/orders", post(place)).route("/orders/{id}", get(show));
    let routes = routes.route("/metrics", get(metrics).with_state(Arc::new(registry)));
    let mut sigterm = signal(SignalKind::terminate())?;
    let listener = tokio::net::TcpListener::bind(env("LISTEN")?).await?;
    let server = axum::serve(listener, routes.with_state(app.clone()));
    server.with_graceful_shutdown(async move { _ = sigterm.recv().await }).await?;
    app.participant.shutdown().await;
    Ok(())
}

#[tracing::instrument(name = "POST /orders", skip_all, fields(order = new.id, otel.kind = "server"))]
async fn place(State(app): State<Arc<App>>, Json(new): Json<NewOrder>) -> Result<Response, AppError> {
    if !(1..=64).contains(&new.id.len()) || new.quantity < 1 {
        return Err(Rejection(StatusCode::BAD_REQUEST, "invalid id or quantity").into());
    }
    // Every attempt authorizes the card again, so by default there are at most three, 1 s or more apart.
    let options = RetryOptions::default().transaction(TransactionOptions::default().deadline(DEADLINE));
    let placing = synod::retry(&app.participant, options, async |txn| try_place(&app, &txn, &new).await);
    let ((status, order), committed) = placing.await?;
    tracing::info!(%status, gtid = %committed.gtid(), "placed an order");
    Ok((status, Json(order)).into_response())
}

/// One attempt. After any error, the order, the event and the reservation are rolled back, and the payment is voided.
async fn try_place(app: &App, txn: &Transaction, new: &NewOrder) -> Result<(StatusCode, Order), BoxError> {
    let NewOrder { id, sku, quantity, card } = new;
    // `synod txn list --label order=ID` finds every attempt.
    txn.label("order", id);
    let mut tx = txn.begin(&app.db).await?;
    // If another request for this id is in progress, the insert waits for its outcome.
    let sql = "INSERT INTO orders SELECT $1, sku, $3, cents * $3 FROM products WHERE sku = $2 ON CONFLICT DO NOTHING";
    let inserted = sqlx::query(sql).bind(id).bind(sku).bind(quantity).execute(&mut *tx).await?;
    let order = find(&mut *tx, id).await?.ok_or(Rejection(StatusCode::BAD_REQUEST, "unknown sku"))?;
    if (&order.sku, &order.quantity) != (sku, quantity) {
        return Err(Rejection(StatusCode::CONFLICT, "another order has this id").into());
    }
    if inserted.rows_affected() == 0 {
        tx.end();
        return Ok((StatusCode::OK, order));
    }
    app.outbox.publish(&mut tx, Message::without_key("orders.placed", serde_json::to_vec(&order)?)).await?;
    tx.end();

    // The payment comes first, so that the stock is not locked while the provider responds.
    app.steps.run::<Payment>(txn, &Charge { reference: id.clone(), card: card.clone(), cents: order.cents }).await?;

    let request = app.http.post(format!("{}/reservations", app.inventory_url));
    let response = txn.send(request.json(&json!({ "sku": sku, "quantity": quantity }))).await?;
    if response.status() == StatusCode::UNPROCESSABLE_ENTITY {
        return Err(Rejection(response.status(), "out of stock").into());
    }
    response.error_for_status()?;
    Ok((StatusCode::CREATED, order))
}

async fn show(State(app): State<Arc<App>>, Path(id): Path<String>) -> Result<Json<Order>, AppError> {
    let order = find(app.db.manager().pool(), &id).await?;
    Ok(Json(order.ok_or(Rejection(StatusCode::NOT_FOUND, "not found"))?))
}

async fn metrics(State(registry): State<Arc<Registry>>) -> Result<impl IntoResponse, StatusCode> {
    let mut body = String::new();
    prometheus_text::encode(&mut body, &registry).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    Ok(([("content-type", prometheus_text::CONTENT_TYPE)], body))
}

async fn find(db: impl PgExecutor<'_>, id: &str) -> sqlx::Result<Option<Order>> {
    let select = sqlx::query_as("SELECT id, sku, quantity, cents FROM orders WHERE id = $1").bind(id);
    Ok(select.fetch_optional(db).await?.map(|(id, sku, quantity, cents)| Order { id, sku, quantity, cents }))
}

/// The provider cannot prepare, so the payment is a step: an authorization, and then either a capture or a void.
struct Payment {
    http: reqwest::Client,
    url: String,
}

/// Stored until the capture or void, where operators can read it. So `card` is a token, never a card number.
#[derive(PartialEq, Serialize, Deserialize)]
struct Charge {
    reference: String,
    card: String,
    cents: i64,
}

impl Step for Payment {
    const NAME: &str = "payment";
    type Input = Charge;
    type Output = ();
    type Error = BoxError;

    async fn on_try(&self, step: StepContext, charge: &Charge) -> Result<(), BoxError> {
        self.post("authorize", step, charge).await
    }

    async fn on_confirm(&self, step: StepContext, charge: Charge, (): ()) -> Result<(), BoxError> {
        self.post("capture", step, &charge).await
    }

    async fn on_cancel(&self, step: StepContext, charge: Charge) -> Result<(), BoxError> {
        self.post("void", step, &charge).await
    }
}

impl Payment {
    async fn post(&self, operation: &str, step: StepContext, charge: &Charge) -> Result<(), BoxError> {
        let request = self.http.post(format!("{}/{operation}", self.url));
        let request = request.header("idempotency-key", step.idempotency_key);
        let response = request.json(&json!({ "id": step.id, "charge": charge })).send().await?;
        match response.status() {
            StatusCode::PAYMENT_REQUIRED => Err(Rejection(response.status(), "card declined").into()),
            // Makes a capture or void a dead letter. After any other error, it is retried until it succeeds.
            StatusCode::CONFLICT => Err(SendError::permanent(response.text().await?).into()),
            _ => Ok(response.error_for_status().map(drop)?),
        }
    }
}

/// Sends an event with the fields by which the consumer's inbox detects duplicates. The headers carry the trace context.
async fn send_event(request: reqwest::RequestBuilder, event: Delivery) -> Result<(), SendError> {
    let Delivery { source, id, topic, time, is_forced, headers, body, .. } = event;
    let body = str::from_utf8(&body).map_err(SendError::permanent)?;
    let json = json!({
        "source": source, "id": id, "topic": topic, "time": time, "is_forced": is_forced,
        "headers": headers, "body": body,
    });
    let response = request.json(&json).send().await.map_err(SendError::unavailable)?;
    match response.status().as_u16() {
        200..300 => Ok(()),
        502..=504 => Err(SendError::unavailable(response.status())),
        _ => Err(SendError::rejected(response.text().await.unwrap_or_default())),
    }
}

/// A final response, which `synod::retry` does not retry.
#[derive(Debug, thiserror::Error)]
#[error("{1}")]
struct Rejection(StatusCode, &'static str);

struct AppError(BoxError);

impl<E: Into<BoxError>> From<E> for AppError {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl IntoResponse for AppError {
    fn into_response(self) -> Response {
        if let Some(&Rejection(status, message)) = self.0.downcast_ref() {
            return (status, message).into_response();
        }
        tracing::warn!(error = self.0, "a request failed");
        match self.0.is_retryable() {
            true => StatusCode::SERVICE_UNAVAILABLE.into_response(),
            false => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        }
    }
}
