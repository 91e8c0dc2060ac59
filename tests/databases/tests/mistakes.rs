//! Runs the wrong and the right code of `coordinator/docs/develop/rust/mistakes.md`, which quotes this file.

use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Router, routing::post};
use sqlx::Executor as _;
use synod::stores::postgres::{PostgresDatabase, PostgresOptions};
use synod::testing::Coordinator;
use synod::{Attached, BoxError, Error, IncomingCall, Participant, Transaction, TransactionOutcome};
use synod_conformance::PrivateServer;
use synod_rigs::{STARTUP_TIMEOUT, eventually};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

type Db = Attached<PostgresDatabase>;

const SELL: &str = "UPDATE stock SET available = available - 1 WHERE sku = $1";
const READ: &str = "SELECT available FROM stock WHERE sku = 'bolt'";
const WRITE: &str = "UPDATE stock SET available = $1 WHERE sku = 'bolt'";

static STOCK_MUTEX: Mutex<()> = Mutex::const_new(());

/// An inventory service with 10 bolts and 10 nuts.
struct Inventory {
    synod: Participant,
    db: Db,
    http: reqwest::Client,
    url: String,
    _serving: AbortOnDropHandle<std::io::Result<()>>,
    _coordinator: Coordinator,
    _server: PrivateServer,
}

impl Inventory {
    async fn start() -> Result<Self, BoxError> {
        let (server, coordinator) = (PrivateServer::postgres()?, Coordinator::start().await?);
        let synod = coordinator.participant().await?;
        // The default of 5 s is too short for a busy machine.
        let options = PostgresOptions::default().lock_timeout(Duration::from_secs(30));
        let store = options.open(&server.create_database("inventory")?).await?;
        let db = synod.attach(store).await?;
        let create = "CREATE TABLE stock AS SELECT unnest(ARRAY['bolt', 'nut']) AS sku, 10 AS available";
        db.pool().execute(create).await?;

        let routes = Router::new()
            .route("/dependent/{sku}", post(reserve_without_key))
            .route("/reservations/{sku}", post(reserve_with_key))
            .route("/mutex", post(reserve_under_mutex))
            .route("/row-lock", post(reserve_under_row_lock))
            .route("/points", post(async || StatusCode::CONFLICT));
        let layer = synod.axum_layer().joining(&[
            "POST /dependent/{sku}",
            "POST /reservations/{sku}",
            "POST /mutex",
            "POST /row-lock",
            "POST /points",
        ]);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let serving = axum::serve(listener, routes.layer(layer).with_state(db.clone()));
        Ok(Self {
            synod,
            db,
            http: reqwest::Client::builder().no_proxy().build()?,
            url,
            _serving: AbortOnDropHandle::new(tokio::spawn(serving.into_future())),
            _coordinator: coordinator,
            _server: server,
        })
    }

    fn post(&self, path: &str) -> reqwest::RequestBuilder {
        self.http.post(format!("{}{path}", self.url))
    }

    async fn bolts(&self) -> i32 {
        sqlx::query_scalar(READ).fetch_one(self.db.pool()).await.unwrap()
    }
}

struct AppError(BoxError);

impl<E: Into<BoxError>> From<E> for AppError {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl axum::response::IntoResponse for AppError {
    fn into_response(self) -> axum::response::Response {
        (StatusCode::INTERNAL_SERVER_ERROR, self.0.to_string()).into_response()
    }
}

async fn commit(txn: Transaction) -> Result<(), BoxError> {
    Ok(txn.commit().await?.completed(STARTUP_TIMEOUT).await?)
}

async fn sell_without_end(txn: &Transaction, db: &Db) -> Result<(), BoxError> {
    let mut tx = txn.begin(db).await?;
    sqlx::query(SELL).bind("bolt").execute(&mut *tx).await?;
    Ok(())
}

async fn sell(txn: &Transaction, db: &Db) -> Result<(), BoxError> {
    let mut tx = txn.begin(db).await?;
    sqlx::query(SELL).bind("bolt").execute(&mut *tx).await?;
    tx.end();
    Ok(())
}

#[tokio::test]
async fn branch_commits_only_after_end() -> Result<(), BoxError> {
    let inventory = Inventory::start().await?;
    let txn = inventory.synod.begin();
    sell_without_end(&txn, &inventory.db).await?;
    assert!(matches!(txn.commit().await, Err(Error::RollbackOnly { .. })));
    assert_eq!(inventory.bolts().await, 10);

    let txn = inventory.synod.begin();
    sell(&txn, &inventory.db).await?;
    commit(txn).await?;
    assert_eq!(inventory.bolts().await, 9);
    Ok(())
}

#[tokio::test]
async fn write_on_the_pool_fails_unless_it_is_outside() -> Result<(), BoxError> {
    let inventory = Inventory::start().await?;
    let db = &inventory.db;
    let on_pool = inventory.synod.transaction(async |_| {
        sqlx::query(SELL).bind("bolt").execute(db.pool()).await?;
        Ok::<_, BoxError>(())
    });
    let error = on_pool.await.unwrap_err().to_string();
    assert!(error.contains("the work used the database's pool"), "{error}");
    assert_eq!(inventory.bolts().await, 10);

    let beside = inventory.synod.transaction(async |_| {
        synod::outside(sqlx::query(SELL).bind("bolt").execute(db.pool())).await?;
        Err::<(), BoxError>("the card was declined".into())
    });
    assert_eq!(beside.await.unwrap_err().to_string(), "the card was declined");
    assert_eq!(inventory.bolts().await, 9);
    Ok(())
}

#[tokio::test]
async fn call_needs_the_transaction() -> Result<(), BoxError> {
    let inventory = Inventory::start().await?;
    let txn = inventory.synod.begin();
    let response = inventory.post("/reservations/bolt").send().await?;
    assert_eq!(response.status(), 400);

    let response = txn.send(inventory.post("/reservations/bolt")).await?;
    assert_eq!(response.status(), 200);
    commit(txn).await?;
    assert_eq!(inventory.bolts().await, 9);
    Ok(())
}

async fn reserve_without_key(
    State(db): State<Db>,
    Path(sku): Path<String>,
    txn: IncomingCall,
) -> Result<(), AppError> {
    let mut tx = txn.begin(&db).await?;
    sqlx::query(SELL).bind(&sku).execute(&mut *tx).await?;
    tx.end();
    Ok(())
}

async fn reserve_with_key(
    State(db): State<Db>,
    Path(sku): Path<String>,
    txn: IncomingCall,
) -> Result<(), AppError> {
    txn.independent_by(&sku)?;
    let mut tx = txn.begin(&db).await?;
    sqlx::query(SELL).bind(&sku).execute(&mut *tx).await?;
    tx.end();
    Ok(())
}

#[tokio::test]
async fn cart_needs_independent_calls() -> Result<(), BoxError> {
    let inventory = Inventory::start().await?;
    let txn = inventory.synod.begin();
    txn.send(inventory.post("/dependent/bolt")).await?;
    let second = txn.send(inventory.post("/dependent/nut")).await;
    assert!(matches!(second, Err(Error::Overlap { .. })), "{second:?}");
    txn.abort("the calls overlap").await?;

    let txn = inventory.synod.begin();
    txn.send(inventory.post("/reservations/bolt")).await?;
    txn.send(inventory.post("/reservations/nut")).await?;
    commit(txn).await?;
    assert_eq!(inventory.bolts().await, 9);
    Ok(())
}

#[tokio::test]
async fn failed_call_must_be_discarded() -> Result<(), BoxError> {
    let loyalty = Inventory::start().await?;
    let txn = loyalty.synod.begin();
    let _ignored = txn.send(loyalty.post("/points")).await;
    assert!(matches!(txn.commit().await, Err(Error::RollbackOnly { .. })));

    let txn = loyalty.synod.begin();
    let failed_call = match txn.send(loyalty.post("/points")).await {
        Ok(response) if response.status().is_success() => None,
        Ok(response) => synod::reqwest::call_id(&response),
        Err(error) => Some(error.call().ok_or(error)?),
    };
    if let Some(call) = failed_call {
        txn.discard(call)?;
    }
    commit(txn).await
}

async fn reserve_under_mutex(State(db): State<Db>, txn: IncomingCall) -> Result<(), AppError> {
    let _guard = STOCK_MUTEX.lock().await;
    let mut tx = txn.begin(&db).await?;
    let available: i32 = sqlx::query_scalar(READ).fetch_one(&mut *tx).await?;
    sqlx::query(WRITE).bind(available - 1).execute(&mut *tx).await?;
    tx.end();
    Ok(())
}

async fn reserve_under_row_lock(State(db): State<Db>, txn: IncomingCall) -> Result<(), AppError> {
    let mut tx = txn.begin(&db).await?;
    let read = "SELECT available FROM stock WHERE sku = 'bolt' FOR UPDATE";
    let available: i32 = sqlx::query_scalar(read).fetch_one(&mut *tx).await?;
    sqlx::query(WRITE).bind(available - 1).execute(&mut *tx).await?;
    tx.end();
    Ok(())
}

#[tokio::test]
async fn mutex_loses_an_update_and_a_row_lock_does_not() -> Result<(), BoxError> {
    let inventory = Inventory::start().await?;
    for (path, expected) in [("/mutex", 1), ("/row-lock", 2)] {
        let before = inventory.bolts().await;
        let (first, second) = (inventory.synod.begin(), inventory.synod.begin());
        first.send(inventory.post(path)).await?;
        let commit_first = async {
            let waiters = "SELECT 1 FROM pg_locks WHERE NOT granted";
            eventually("the second call waits", async || {
                inventory.db.pool().fetch_optional(waiters).await.unwrap()
            })
            .await;
            commit(first).await
        };
        let (called, committed) = tokio::join!(second.send(inventory.post(path)), commit_first);
        committed?;
        called?.error_for_status()?;
        commit(second).await?;
        assert_eq!(before - inventory.bolts().await, expected, "{path}");
    }
    Ok(())
}

async fn may_repeat_after_any_error(txn: Transaction, limit: Duration) -> bool {
    !matches!(timeout(limit, txn.commit()).await, Ok(Ok(_)))
}

async fn may_repeat_after_abort(txn: Transaction, limit: Duration) -> bool {
    let handle = synod::TransactionHandle::clone(&txn);
    _ = timeout(limit, txn.commit()).await;
    handle.outcome() == Some(TransactionOutcome::Aborted)
}

#[tokio::test]
async fn commit_continues_after_a_timeout() -> Result<(), BoxError> {
    let inventory = Inventory::start().await?;
    let slow_prepare = "
        CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.1); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER pause AFTER UPDATE ON stock INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pause()";
    inventory.db.pool().execute(slow_prepare).await?;
    let begin_sale = async || {
        let txn = inventory.synod.begin();
        sell(&txn, &inventory.db).await.map(|()| txn)
    };
    assert!(may_repeat_after_any_error(begin_sale().await?, Duration::ZERO).await);
    assert!(!may_repeat_after_abort(begin_sale().await?, Duration::ZERO).await);
    eventually("both sales commit", async || inventory.bolts().await == 8).await;
    Ok(())
}
