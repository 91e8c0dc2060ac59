//! An axum service on PostgreSQL that runs in its own process so that tests can kill it.
//!
//! Usage: `http_service LISTEN DATABASE COORDINATOR PROXY [FAILPOINT]`. Nested calls go to `PROXY`. With a
//! failpoint, every request prints `paused` when it gets there, and never continues.

use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::{Router, routing::put};
use synod::stores::postgres::PostgresDatabase;
use synod::{Attached, BoxError, IncomingCall, Participant};
use synod_rigs::Failpoint;

#[derive(Clone)]
struct Service {
    address: String,
    database: Attached<PostgresDatabase>,
    http: reqwest::Client,
    proxy: String,
    failpoint: Option<String>,
}

struct ServiceError(BoxError);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    synod_rigs::log_to_stderr();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [listen, database, coordinator, proxy, failpoint @ ..] = &arguments[..] else {
        return Err("usage: http_service LISTEN DATABASE COORDINATOR PROXY [FAILPOINT]".into());
    };
    let participant = Participant::builder()
        .coordinators([coordinator])
        .connect()
        .await?;
    let service = Service {
        address: listen.clone(),
        database: participant
            .attach(PostgresDatabase::open(database).await?)
            .await?,
        http: reqwest::Client::builder().no_proxy().build()?,
        proxy: proxy.clone(),
        failpoint: failpoint.first().cloned(),
    };
    let routes = Router::new()
        .route("/rows", put(insert_row).post(insert_row))
        .route("/rows/{key}", put(insert_independent_row))
        .route("/counter", put(increment_counter).post(increment_counter))
        .route("/branches/{count}/{padding_bytes}", put(insert_rows))
        .route_layer(participant.axum_layer())
        .route_layer(from_fn_with_state(service.clone(), pause_after_prepare))
        .with_state(service);
    let listener = tokio::net::TcpListener::bind(listen).await?;
    println!("listening");
    Ok(axum::serve(listener, routes).await?)
}

/// Inserts a new row each time, so only the transaction protocol can prevent a duplicate.
async fn insert_row(State(service): State<Service>, txn: IncomingCall) -> Result<(), ServiceError> {
    service.write(&txn, "INSERT INTO writes VALUES ($1)").await
}

async fn insert_independent_row(
    service: State<Service>,
    txn: IncomingCall,
    Path(key): Path<String>,
) -> Result<(), ServiceError> {
    txn.independent_by(key)?;
    insert_row(service, txn).await
}

async fn increment_counter(State(service): State<Service>, txn: IncomingCall) -> Result<(), ServiceError> {
    let sql = "WITH counted AS (UPDATE counter SET total = total + 1) INSERT INTO writes VALUES ($1)";
    service.write(&txn, sql).await
}

/// Makes `count` nested calls of one branch each. The padding stands for an application's own headers.
async fn insert_rows(
    State(service): State<Service>,
    txn: IncomingCall,
    Path((count, padding_bytes)): Path<(usize, usize)>,
) -> Result<impl IntoResponse, ServiceError> {
    for key in 0..count {
        let request = service.http.put(format!("http://{}/rows/{key}", service.proxy));
        let response = txn.send(request).await?;
        if !response.status().is_success() {
            return Err(response.text().await?.into());
        }
    }
    Ok([("padding", "x".repeat(padding_bytes))])
}

async fn pause_after_prepare(State(service): State<Service>, request: Request, next: Next) -> Response {
    let response = next.run(request).await;
    service.pause_at(Failpoint::AfterPrepare).await;
    response
}

impl Service {
    /// Runs a statement whose parameter is this instance's address.
    async fn write(&self, txn: &IncomingCall, sql: &'static str) -> Result<(), ServiceError> {
        let mut tx = txn.begin(&self.database).await?;
        sqlx::query(sql).bind(&self.address).execute(&mut *tx).await?;
        tx.end();
        self.pause_at(Failpoint::BeforePrepare).await;
        Ok(())
    }

    async fn pause_at(&self, point: Failpoint) {
        if self.failpoint.as_deref() == Some(point.name()) {
            println!("paused");
            std::future::pending::<()>().await;
        }
    }
}

impl<E: Into<BoxError>> From<E> for ServiceError {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl IntoResponse for ServiceError {
    fn into_response(self) -> Response {
        let status = match synod::is_retryable(&self.0) {
            true => StatusCode::SERVICE_UNAVAILABLE,
            false => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (status, self.0.to_string()).into_response()
    }
}
