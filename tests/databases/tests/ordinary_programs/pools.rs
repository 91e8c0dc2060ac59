//! Work on a database's pool inside a transaction or a handler (T30).

use std::sync::atomic::{AtomicU32, Ordering};

use axum::{Router, routing::post};
use sqlx::Executor as _;
use sqlx::postgres::PgPoolOptions;
use synod::inbox::{Delivery, Inbox};
use synod::outbox::Sink as _;
use synod::stores::postgres::PostgresDatabase;
use synod::{BoxError, IncomingCall};
use synod_rigs::eventually;

use super::{CREATE, INSERT, Server, Shop, effects};

const REMEDY: &str = "synod::outside";

#[tokio::test] // Covers T30.
async fn write_on_the_pool_fails_once_even_if_its_error_is_ignored() -> Result<(), BoxError> {
    let shop = Shop::start().await?;
    // An ORM keeps a clone. The first round has an idle connection, and the second must open one.
    let pool = shop.orders.pool().clone();
    for _ in 0..2 {
        let attempt_count = AtomicU32::new(0);
        let result = shop.synod.transaction(async |txn| {
            attempt_count.fetch_add(1, Ordering::Relaxed);
            let mut tx = txn.begin(&shop.stock).await?;
            sqlx::query(INSERT).bind("enlisted").execute(&mut *tx).await?;
            tx.end();
            let _ignored = sqlx::query(INSERT).bind("escaped").execute(&pool).await;
            Ok::<_, BoxError>(())
        });
        let error = result.await.unwrap_err().to_string();
        assert!(error.contains(REMEDY), "{error}");
        assert_eq!(attempt_count.into_inner(), 1);
    }
    assert!(effects(&shop.orders).await.is_empty() && effects(&shop.stock).await.is_empty());
    Ok(())
}

#[tokio::test] // Covers T30.
async fn transaction_inside_another_commits_only_in_outside() -> Result<(), BoxError> {
    let shop = Shop::start().await?;
    let reserve = async |name: &str| {
        let reserving = shop.synod.transaction(async |txn| {
            let mut tx = txn.begin(&shop.stock).await?;
            sqlx::query(INSERT).bind(name).execute(&mut *tx).await?;
            tx.end();
            Ok::<_, BoxError>(())
        });
        reserving.await
    };
    let nested = shop.synod.transaction(async |_| reserve("nested").await).await;
    let begun = shop
        .synod
        .transaction(async |_| shop.synod.begin().commit().await.map(drop));
    for error in [
        nested.unwrap_err().to_string(),
        begun.await.unwrap_err().to_string(),
    ] {
        assert!(
            error.contains("a second transaction") && error.contains(REMEDY),
            "{error}"
        );
    }
    shop.synod
        .transaction(async |_| synod::outside(reserve("independent")).await)
        .await?;
    assert_eq!(effects(&shop.stock).await, ["independent"]);
    Ok(())
}

#[tokio::test] // Covers T30.
async fn other_work_on_the_same_task_keeps_the_pool() -> Result<(), BoxError> {
    let shop = Shop::start().await?;
    let is_written = tokio::sync::Notify::new();
    let waiting = shop.synod.transaction(async |_| {
        is_written.notified().await;
        Ok::<_, BoxError>(())
    });
    let other = async {
        let written = sqlx::query(INSERT)
            .bind("other")
            .execute(shop.orders.pool())
            .await;
        is_written.notify_one();
        written
    };
    let (waited, written) = tokio::join!(waiting, other);
    waited?;
    assert_eq!(written?.rows_affected(), 1);
    Ok(())
}

#[tokio::test] // Covers T30.
async fn callee_may_use_the_pool_only_in_its_hooks() -> Result<(), BoxError> {
    let shop = Shop::start().await?;
    let (for_escape, stock) = (shop.stock.clone(), shop.stock.clone());
    let escape = async move |_: IncomingCall| {
        sqlx::query(INSERT)
            .bind("escaped")
            .execute(for_escape.pool())
            .await
            .unwrap();
    };
    let hook = async move |txn: IncomingCall| {
        let mut tx = txn.begin(&stock).await?;
        sqlx::query(INSERT)
            .bind("branch")
            .execute(&mut *tx)
            .await
            .unwrap();
        tx.end();
        txn.after_commit(async move {
            sqlx::query(INSERT).bind("hook").execute(stock.pool()).await?;
            Ok(())
        })
    };
    let routes = Router::new()
        .route("/escape", post(escape))
        .route("/hook", post(hook));
    let server = Server::start(routes.layer(shop.synod.axum_layer())).await?;

    let response = shop.synod.begin().send(server.post("/escape")).await?;
    assert_eq!(response.status(), 500);
    assert!(response.text().await?.contains(REMEDY));

    let txn = shop.synod.begin();
    txn.send(server.post("/hook")).await?;
    txn.commit().await?;
    eventually("the hook has written", async || {
        effects(&shop.stock).await == ["branch", "hook"]
    })
    .await;
    Ok(())
}

#[tokio::test] // Covers T30.
async fn applications_own_pool_is_guarded_and_keeps_its_setup_outside() -> Result<(), BoxError> {
    let shop = Shop::start().await?;
    let options = PgPoolOptions::new().after_connect(|connection, _| {
        Box::pin(async { connection.execute("SET shop.tenant = 'acme'").await.map(drop) })
    });
    let own = options.connect(&shop.server.create_database("own")?).await?;
    own.execute(CREATE).await?;
    let db = PostgresDatabase::open_pool(&own).await?;
    let insert = "INSERT INTO effects VALUES (current_setting('shop.tenant'))";

    let result = shop.synod.transaction(async |_| {
        synod::outside(db.pool().execute(insert)).await?;
        sqlx::query(INSERT).bind("escaped").execute(db.pool()).await?;
        Ok::<_, BoxError>(())
    });
    assert!(result.await.unwrap_err().to_string().contains(REMEDY));
    assert_eq!(effects(&db).await, ["acme"]);
    Ok(())
}

#[tokio::test] // Covers T30.
async fn handler_of_a_barrier_cannot_write_on_the_pool() -> Result<(), BoxError> {
    let shop = Shop::start().await?;
    let barrier = synod::steps::Barrier::builder(&shop.stock, "holds")
        .open()
        .await?;
    let id = format!("{}/1/1/1", shop.synod.begin().gtid()).parse()?;
    let tried = barrier.on_try(id, &1, async |_tx| {
        sqlx::query(INSERT)
            .bind("escaped")
            .execute(shop.stock.pool())
            .await?;
        Ok::<_, BoxError>(())
    });
    assert!(tried.await.unwrap_err().to_string().contains(REMEDY));
    assert!(effects(&shop.stock).await.is_empty());
    Ok(())
}

#[tokio::test] // Covers T30.
async fn handler_of_an_inbox_cannot_write_on_the_pool() -> Result<(), BoxError> {
    let shop = Shop::start().await?;
    let stock = shop.stock.clone();
    let inbox = Inbox::builder(&shop.stock, "stock").handle("placed", move |_, _tx| {
        let stock = stock.clone();
        async move {
            sqlx::query(INSERT).bind("escaped").execute(stock.pool()).await?;
            Ok(())
        }
    });
    let delivery = Delivery::new("orders".to_owned(), "1".to_owned(), "placed".to_owned());
    let error = inbox.open().await?.send(vec![delivery]).await.unwrap_err();
    assert!(error.to_string().contains(REMEDY), "{error}");
    assert!(effects(&shop.stock).await.is_empty());
    Ok(())
}
