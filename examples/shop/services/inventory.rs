//! The stock, on MySQL or MariaDB. A reservation joins its caller's transaction, so there is no code to undo it. Do not
//! expose this service to the public: the transaction context is not authenticated.
//!
//! Environment: `LISTEN`, `DATABASE_URL`, `SYNOD_ENDPOINTS`.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router, http::StatusCode, routing::get, routing::post};
use prometheus_client::{encoding::prometheus_text, registry::Registry};
use serde::Deserialize;
use synod::stores::mysql::MySqlDatabase;
use synod::{Attached, BoxError, IncomingCall, Participant};
use tokio::signal::unix::{SignalKind, signal};

/// One statement, so that only the instance that creates the table fills it.
const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS stock (sku VARCHAR(64) COLLATE utf8mb4_bin PRIMARY KEY, available INT NOT NULL)
    SELECT 'bolt' AS sku, 10 AS available UNION ALL SELECT 'nut', 1000";

type Db = Attached<MySqlDatabase>;

#[derive(Deserialize)]
struct Reservation {
    sku: String,
    quantity: u32,
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), BoxError> {
    _ = tracing_subscriber::fmt().with_writer(std::io::stderr).try_init(); // Unless `traces.rs` has set one.
    let env = |name| std::env::var(name).map_err(|error| format!("{name}: {error}"));

    let participant = Participant::from_env()?.connect_lazy()?;
    // Attach first: it finishes the branches of a crashed process, whose locks could block a schema change.
    let db = participant.attach(MySqlDatabase::open(&env("DATABASE_URL")?).await?).await?;
    sqlx::raw_sql(SCHEMA).execute(db.pool()).await?;

    let mut registry = Registry::default();
    registry.register_collector(participant.metrics());

    let routes = Router::new()
        .route("/reservations", post(reserve))
        .route("/returns", post(put_back))
        .route("/stock/{sku}", get(show))
        .route("/metrics", get(metrics).with_state(Arc::new(registry)))
        .layer(participant.axum_layer().joining(&["POST /reservations", "POST /returns"]));
    let mut sigterm = signal(SignalKind::terminate())?;
    let listener = tokio::net::TcpListener::bind(env("LISTEN")?).await?;
    let server = axum::serve(listener, routes.with_state(db));
    server.with_graceful_shutdown(async move { _ = sigterm.recv().await }).await?;
    participant.shutdown().await;
    Ok(())
}

/// On success, the layer prepares the branch, and the row stays locked until the transaction's outcome arrives.
async fn reserve(State(db): State<Db>, txn: IncomingCall, Json(item): Json<Reservation>) -> Result<(), AppError> {
    let Reservation { sku, quantity } = item;
    let mut tx = txn.begin(&db).await?;
    let update = sqlx::query("UPDATE stock SET available = available - ? WHERE sku = ? AND available >= ?");
    let updated = update.bind(quantity).bind(&sku).bind(quantity).execute(&mut *tx).await?;
    if updated.rows_affected() == 0 {
        return Err(AppError::OutOfStock); // Dropping `tx` without `end` is a vote to abort.
    }
    tx.end();
    tracing::info!(sku, quantity, gtid = %txn.gtid(), "reserved stock");
    Ok(())
}

async fn put_back(State(db): State<Db>, txn: IncomingCall, Json(item): Json<Reservation>) -> Result<(), AppError> {
    let mut tx = txn.begin(&db).await?;
    let update = sqlx::query("UPDATE stock SET available = available + ? WHERE sku = ?");
    update.bind(item.quantity).bind(item.sku).execute(&mut *tx).await?;
    tx.end();
    Ok(())
}

async fn show(State(db): State<Db>, Path(sku): Path<String>) -> Result<Json<i32>, AppError> {
    let select = sqlx::query_scalar("SELECT available FROM stock WHERE sku = ?").bind(sku);
    Ok(Json(select.fetch_optional(db.pool()).await?.unwrap_or(0)))
}

async fn metrics(State(registry): State<Arc<Registry>>) -> Result<impl IntoResponse, StatusCode> {
    let mut body = String::new();
    prometheus_text::encode(&mut body, &registry).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    Ok(([("content-type", prometheus_text::CONTENT_TYPE)], body))
}

#[derive(Debug, thiserror::Error)]
enum AppError {
    #[error("out of stock")]
    OutOfStock,
    #[error("{0}")]
    Database(#[from] sqlx::Error),
    #[error(transparent)]
    Transaction(#[from] synod::Error),
}

impl IntoResponse for AppError {
    fn into_response(self) -> Response {
        if let Self::OutOfStock = self {
            // The status is ambiguous: axum also rejects an invalid body with 422.
            let code = [("error-code", "out-of-stock")];
            return (StatusCode::UNPROCESSABLE_ENTITY, code, self.to_string()).into_response();
        }
        synod::axum::error_response(&self)
    }
}
