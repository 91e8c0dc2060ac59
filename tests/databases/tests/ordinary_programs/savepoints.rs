//! The rollback of a savepoint that contains more than statements on its own database (T29).

use axum::extract::Path;
use axum::{Router, routing::post};
use sqlx::Executor as _;
use synod::stores::mysql::MySqlDatabase;
use synod::{BoxError, Error, IncomingCall, Transaction};
use tokio::sync::mpsc;

use super::{CREATE, INSERT, Server, Shop, effects};

/// Starts a service that inserts the path's name into `stock`.
async fn start_stock(shop: &Shop) -> Result<Server, BoxError> {
    let stock = shop.stock.clone();
    let reserve = async move |txn: IncomingCall, Path(name): Path<String>| {
        let mut tx = txn.begin(&stock).await?;
        sqlx::query(INSERT).bind(name).execute(&mut *tx).await.unwrap();
        tx.end();
        Ok::<_, Error>(())
    };
    Server::start(
        Router::new()
            .route("/{name}", post(reserve))
            .layer(shop.synod.axum_layer()),
    )
    .await
}

async fn expect_rejection(txn: Transaction) {
    let error = txn.commit().await.unwrap_err();
    let is_explained = error.to_string().contains("savepoint that was rolled back");
    assert!(is_explained && !synod::is_retryable(&error), "{error}");
}

#[tokio::test] // Covers T29.
async fn undone_call_or_write_elsewhere_prevents_the_commit() -> Result<(), BoxError> {
    let shop = Shop::start().await?;
    let server = start_stock(&shop).await?;

    // The inner savepoint commits, and the outer one is dropped, as by `?`.
    let txn = shop.synod.begin();
    let mut tx = txn.begin(&shop.orders).await?;
    let mut outer = tx.begin().await?;
    let inner = outer.begin().await?;
    txn.send(server.post("/called")).await?;
    inner.commit().await?;
    drop(outer);
    tx.end();
    expect_rejection(txn).await;

    let txn = shop.synod.begin();
    let (mut tx, mut other) = (txn.begin(&shop.orders).await?, txn.begin(&shop.stock).await?);
    let savepoint = tx.begin().await?;
    sqlx::query(INSERT).bind("written").execute(&mut *other).await?;
    savepoint.rollback().await?;
    tx.end();
    other.end();
    expect_rejection(txn).await;
    assert!(effects(&shop.stock).await.is_empty());
    Ok(())
}

#[tokio::test] // Covers T29.
async fn discarded_calls_and_other_tasks_do_not_count() -> Result<(), BoxError> {
    let shop = Shop::start().await?;
    let server = start_stock(&shop).await?;
    let txn = shop.synod.begin();
    let mut tx = txn.begin(&shop.orders).await?;
    let mut savepoint = tx.begin().await?;
    sqlx::query(INSERT)
        .bind("undone")
        .execute(&mut *savepoint)
        .await?;
    let response = txn.send(server.post("/discarded")).await?;
    savepoint.rollback().await?;
    txn.discard(synod::reqwest::call_id(&response).unwrap())?;

    let savepoint = tx.begin().await?;
    let (handle, request) = (synod::TransactionHandle::clone(&txn), server.post("/other-task"));
    tokio::spawn(async move { handle.send(request).await }).await??;
    savepoint.rollback().await?;
    tx.end();
    txn.commit().await?;

    let txn = shop.synod.begin();
    let (mut tx, mut other) = (txn.begin(&shop.orders).await?, txn.begin(&shop.stock).await?);
    let savepoint = tx.begin().await?;
    savepoint.rollback().await?;
    other.execute("SELECT * FROM effects").await?;
    sqlx::query(INSERT).bind("after").execute(&mut *tx).await?;
    tx.end();
    other.end();
    txn.commit().await?;
    assert_eq!(
        [effects(&shop.orders).await, effects(&shop.stock).await],
        [["after"], ["other-task"]]
    );
    Ok(())
}

#[tokio::test] // Covers T29.
async fn rollback_drops_only_its_own_hooks() -> Result<(), BoxError> {
    let shop = Shop::start().await?;
    let (events, mut received) = mpsc::unbounded_channel();
    let orders = shop.orders.clone();
    let handler = async move |txn: IncomingCall| {
        let hook = |event: &'static str| {
            let events = events.clone();
            txn.after_commit(async move { Ok(events.send(event)?) })
        };
        let mut tx = txn.begin(&orders).await?;
        sqlx::query(INSERT).bind("order").execute(&mut *tx).await.unwrap();
        hook("before")?;
        let savepoint = tx.begin().await.unwrap();
        hook("undone")?;
        savepoint.rollback().await.unwrap();
        let savepoint = tx.begin().await.unwrap();
        hook("released")?;
        savepoint.commit().await.unwrap();
        tx.end();
        Ok::<_, Error>(())
    };
    let server = Server::start(
        Router::new()
            .route("/", post(handler))
            .layer(shop.synod.axum_layer()),
    )
    .await?;
    let txn = shop.synod.begin();
    txn.send(server.post("/")).await?;
    txn.commit().await?;
    assert_eq!(
        [received.recv().await, received.recv().await],
        [Some("before"), Some("released")]
    );
    Ok(())
}

#[tokio::test] // Covers T29.
async fn undone_call_prevents_the_commit_on_mysql() -> Result<(), BoxError> {
    let (shop, mysql) = (Shop::start().await?, crate::start_mysql()?);
    let server = start_stock(&shop).await?;
    let store = MySqlDatabase::open(&mysql.create_database("orders")?).await?;
    store.pool().execute(CREATE).await?;
    let orders = shop.synod.attach(store).await?;

    let txn = shop.synod.begin();
    let mut tx = txn.begin(&orders).await?;
    let (handle, request) = (synod::TransactionHandle::clone(&txn), server.post("/called"));
    let block = tx.transaction(|savepoint| {
        Box::pin(async move {
            savepoint.execute("INSERT INTO effects VALUES ('order')").await?;
            handle.send(request).await?;
            Err::<(), BoxError>("out of credit".into())
        })
    });
    assert_eq!(block.await.unwrap_err().to_string(), "out of credit");
    tx.end();
    expect_rejection(txn).await;
    Ok(())
}
