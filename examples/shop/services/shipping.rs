//! Creates a shipment for each `orders.placed` event, on PostgreSQL. Events arrive at least once, and the inbox applies
//! each exactly once. It needs no coordinator.
//!
//! Environment: `LISTEN`, `DATABASE_URL`.

use axum::extract::{Path, State};
use axum::{Json, Router, http::StatusCode, routing::get};
use serde::{Deserialize, Serialize};
use sqlx::PgPool;
use synod::BoxError;
use synod::cloudevents::{HttpAccess, InboxRoute};
use synod::inbox::{Delivery, HandlerTransaction, Inbox};
use synod::stores::postgres::PostgresDatabase;
use tokio::signal::unix::{SignalKind, signal};

const SCHEMA: &str = "
    SELECT pg_advisory_xact_lock(1); -- Another instance may be starting too.
    CREATE TABLE IF NOT EXISTS shipments (
        number BIGSERIAL PRIMARY KEY,
        order_id TEXT NOT NULL,
        sku TEXT NOT NULL,
        quantity INT NOT NULL
    );
    CREATE INDEX IF NOT EXISTS shipments_order_id ON shipments (order_id)";

#[derive(Deserialize)]
struct Order {
    id: String,
    sku: String,
    quantity: i32,
}

#[derive(Serialize)]
struct Shipment {
    sku: String,
    quantity: i32,
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), BoxError> {
    _ = tracing_subscriber::fmt().with_writer(std::io::stderr).try_init(); // Unless `traces.rs` has set one.
    let env = |name| std::env::var(name).map_err(|error| format!("{name}: {error}"));

    let db = PostgresDatabase::open(&env("DATABASE_URL")?).await?;
    sqlx::raw_sql(SCHEMA).execute(db.pool()).await?;
    let inbox = Inbox::builder(&db, "shipping").handle("orders.placed", ship).open().await?;

    // Like all routes of the shop, it trusts the network. Otherwise use a bearer token or mutual TLS.
    let events = InboxRoute::new(&inbox, "orders.placed", HttpAccess::Insecure)?;
    let routes = Router::new()
        .route_service("/events", events)
        .route("/shipments/{order_id}", get(show).with_state(db.pool().clone()));
    let mut sigterm = signal(SignalKind::terminate())?;
    let listener = tokio::net::TcpListener::bind(env("LISTEN")?).await?;
    Ok(axum::serve(listener, routes).with_graceful_shutdown(async move { _ = sigterm.recv().await }).await?)
}

/// The inbox commits `tx` together with its record of the event.
async fn ship(event: Delivery, mut tx: HandlerTransaction<PostgresDatabase>) -> Result<(), BoxError> {
    let order: Order = serde_json::from_slice(&event.body)?;
    let insert = sqlx::query("INSERT INTO shipments (order_id, sku, quantity) VALUES ($1, $2, $3)");
    insert.bind(&order.id).bind(&order.sku).bind(order.quantity).execute(&mut *tx).await?;
    tracing::info!(order.id, "shipping an order");
    Ok(())
}

async fn show(State(pool): State<PgPool>, Path(order_id): Path<String>) -> Result<Json<Vec<Shipment>>, StatusCode> {
    let select = sqlx::query_as("SELECT sku, quantity FROM shipments WHERE order_id = $1").bind(order_id);
    let rows = select.fetch_all(&pool).await.map_err(|error| {
        tracing::warn!(%error, "cannot read shipments");
        StatusCode::INTERNAL_SERVER_ERROR
    })?;
    Ok(Json(rows.into_iter().map(|(sku, quantity)| Shipment { sku, quantity }).collect()))
}
