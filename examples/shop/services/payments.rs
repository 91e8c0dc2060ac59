//! Stands in for a payment provider, on PostgreSQL. It can authorize, capture and void, and knows no coordinator. It
//! declines every card token that ends with `declined`.
//!
//! Requests can be repeated, and can overtake each other. The barrier runs each operation at most once, skips the void
//! of an authorization that never happened, and rejects an authorization that arrives after its void.
//!
//! Environment: `LISTEN`, `DATABASE_URL`.

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router, http::StatusCode, routing::get, routing::post};
use serde::{Deserialize, Serialize};
use sqlx::{PgConnection, PgPool};
use synod::BoxError;
use synod::steps::{Barrier, BarrierError, StepId};
use synod::stores::postgres::PostgresDatabase;
use tokio::signal::unix::{SignalKind, signal};

const SCHEMA: &str = "
    SELECT pg_advisory_xact_lock(1); -- Another instance may be starting too.
    CREATE TABLE IF NOT EXISTS ledger (
        number BIGSERIAL PRIMARY KEY,
        payment_id TEXT NOT NULL,
        reference TEXT NOT NULL,
        operation TEXT NOT NULL,
        cents BIGINT NOT NULL
    );
    CREATE INDEX IF NOT EXISTS ledger_payment_id ON ledger (payment_id);
    CREATE INDEX IF NOT EXISTS ledger_reference ON ledger (reference)";

#[derive(Clone)]
struct App {
    barrier: Barrier<PostgresDatabase>,
    pool: PgPool,
}

#[derive(Deserialize)]
struct NewPayment {
    id: StepId,
    charge: Charge,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Charge {
    /// The merchant's order id. An order that was retried has several payments.
    reference: String,
    card: String,
    cents: i64,
}

#[derive(Deserialize)]
struct Payment {
    id: StepId,
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), BoxError> {
    _ = tracing_subscriber::fmt().with_writer(std::io::stderr).try_init(); // Unless `traces.rs` has set one.
    let env = |name| std::env::var(name).map_err(|error| format!("{name}: {error}"));

    let db = PostgresDatabase::open(&env("DATABASE_URL")?).await?;
    sqlx::raw_sql(SCHEMA).execute(db.pool()).await?;
    let barrier = Barrier::builder(&db, "payments").open().await?;

    let routes = Router::new()
        .route("/authorize", post(authorize))
        .route("/capture", post(capture))
        .route("/void", post(void))
        .route("/ledger/{reference}", get(show));
    let mut sigterm = signal(SignalKind::terminate())?;
    let listener = tokio::net::TcpListener::bind(env("LISTEN")?).await?;
    let server = axum::serve(listener, routes.with_state(App { barrier, pool: db.pool().clone() }));
    Ok(server.with_graceful_shutdown(async move { _ = sigterm.recv().await }).await?)
}

async fn authorize(State(app): State<App>, Json(payment): Json<NewPayment>) -> Result<(), AppError> {
    let NewPayment { id, charge } = payment;
    let authorizing = app.barrier.on_try(id, &charge, async |mut tx| {
        let Charge { reference, card, cents } = &charge;
        if card.ends_with("declined") {
            return Err(AppError::Declined);
        }
        let sql = "INSERT INTO ledger (payment_id, reference, operation, cents) VALUES ($1, $2, 'authorize', $3)";
        sqlx::query(sql).bind(id.to_string()).bind(reference).bind(cents).execute(&mut *tx).await?;
        tracing::info!(%id, reference, cents, "authorizing a payment");
        Ok(())
    });
    authorizing.await
}

async fn capture(State(app): State<App>, Json(Payment { id }): Json<Payment>) -> Result<(), AppError> {
    app.barrier.on_confirm(id, &(), async |mut tx| finish(&mut tx, id, "capture").await).await
}

async fn void(State(app): State<App>, Json(Payment { id }): Json<Payment>) -> Result<(), AppError> {
    app.barrier.on_cancel(id, &(), async |mut tx| finish(&mut tx, id, "void").await).await
}

/// Captures or voids the authorized amount. The barrier guarantees that the authorization is the payment's only entry.
async fn finish(tx: &mut PgConnection, id: StepId, operation: &str) -> Result<(), AppError> {
    let sql = "INSERT INTO ledger (payment_id, reference, operation, cents)
               SELECT payment_id, reference, $2, cents FROM ledger WHERE payment_id = $1";
    sqlx::query(sql).bind(id.to_string()).bind(operation).execute(tx).await?;
    tracing::info!(%id, operation, "finishing a payment");
    Ok(())
}

async fn show(State(app): State<App>, Path(reference): Path<String>) -> Result<Json<Vec<(String, i64)>>, AppError> {
    let select = sqlx::query_as("SELECT operation, cents FROM ledger WHERE reference = $1 ORDER BY number");
    Ok(Json(select.bind(reference).fetch_all(&app.pool).await?))
}

#[derive(Debug, thiserror::Error)]
enum AppError {
    #[error("card declined")]
    Declined,
    #[error(transparent)]
    Database(#[from] sqlx::Error),
    #[error(transparent)]
    Barrier(#[from] BarrierError),
}

impl IntoResponse for AppError {
    fn into_response(self) -> Response {
        use BarrierError::{Cancelled, Confirmed, Expired, Mismatch, NotTried};
        let status = match &self {
            Self::Declined => StatusCode::PAYMENT_REQUIRED,
            Self::Barrier(Cancelled | Confirmed | NotTried | Mismatch | Expired) => StatusCode::CONFLICT,
            _ => return synod::axum::error_response(&self),
        };
        (status, self.to_string()).into_response()
    }
}
