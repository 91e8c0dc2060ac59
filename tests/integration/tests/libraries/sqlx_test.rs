//! `synod::testing` under `#[sqlx::test]`, which creates a database for each test and drops it afterwards.

use std::process::Command;
use std::time::Duration;

use sqlx::{ConnectOptions as _, Executor as _, PgPool};
use synod::BoxError;
use synod::inbox::{Delivery, HandlerTransaction, Inbox};
use synod::outbox::{Consumer, Message, Outbox};
use synod::stores::postgres::PostgresDatabase;
use synod::testing::{self, Coordinator, PublishedMessages};
use synod_conformance::PrivateServer;

/// The attribute reads `DATABASE_URL`, so the tests run in a process of their own.
#[test]
fn tests_pass_and_leave_nothing_on_the_server() -> Result<(), BoxError> {
    let server = PrivateServer::postgres()?;
    let mut tests = Command::new(std::env::current_exe()?);
    tests
        .args(["--ignored", "--nocapture", "sqlx_test::"])
        .env("DATABASE_URL", server.create_database("app")?);
    let output = tests.output()?;
    let log = [output.stdout, output.stderr]
        .map(String::from_utf8_lossy_owned)
        .concat();
    assert!(
        log.contains("2 passed; 0 failed") && !log.contains("failed to delete"),
        "{log}"
    );
    let leftovers = "SELECT datname FROM pg_database WHERE datname LIKE '%sqlx%' UNION ALL SELECT gid FROM pg_prepared_xacts";
    assert_eq!(server.sql(leftovers, None)?.trim(), "");
    Ok(())
}

#[sqlx::test]
#[ignore = "run by `tests_pass_and_leave_nothing_on_the_server`"]
async fn commit_aborts_or_ends_in_doubt_on_request(pool: PgPool) -> Result<(), BoxError> {
    pool.execute("CREATE TABLE orders (id TEXT)").await?;
    let coordinator = Coordinator::start().await?;
    let synod = coordinator.participant().await?;
    let url = pool.connect_options().to_url_lossy();
    let db = synod.attach(PostgresDatabase::open(url.as_str()).await?).await?;
    let place = async |id: &str| {
        let placing = synod.transaction(async |txn| {
            let mut tx = txn.begin(&db).await?;
            sqlx::query("INSERT INTO orders VALUES ($1)")
                .bind(id)
                .execute(&mut *tx)
                .await?;
            tx.end();
            Ok::<_, BoxError>(())
        });
        placing.await
    };
    testing::leave_next_commit_in_doubt(&synod);
    let error = place("in doubt").await.unwrap_err();
    assert!(
        matches!(error.downcast_ref(), Some(synod::Error::InDoubt(_))),
        "{error}"
    );
    place("committed").await?;
    testing::abort_next_commit(&synod);
    let error = place("aborted").await.unwrap_err();
    assert!(
        matches!(error.downcast_ref(), Some(synod::Error::Aborted { .. })),
        "{error}"
    );

    let select = sqlx::query_scalar::<_, String>("SELECT id FROM orders ORDER BY id");
    assert_eq!(select.fetch_all(&pool).await?, ["committed", "in doubt"]);
    Ok(())
}

#[sqlx::test]
#[ignore = "run by `tests_pass_and_leave_nothing_on_the_server`"]
async fn delayed_messages_run_without_waiting(pool: PgPool) -> Result<(), BoxError> {
    async fn expire(message: Delivery, mut tx: HandlerTransaction<PostgresDatabase>) -> Result<(), BoxError> {
        let insert = sqlx::query("INSERT INTO expired VALUES ($1)").bind(str::from_utf8(&message.body)?);
        Ok(insert.execute(&mut *tx).await.map(drop)?)
    }

    pool.execute("CREATE TABLE expired (id TEXT CHECK (id <> 'poison'))")
        .await?;
    let db = PostgresDatabase::open_pool(&pool).await?;
    let inbox = Inbox::builder(&db, "expiry")
        .handle("unpaid", expire)
        .open()
        .await?;
    let outbox = Outbox::builder(&db)
        .consumer(Consumer::new("expiry", inbox).topic("unpaid"))
        .open()
        .await?;
    let published = PublishedMessages::watch(&db, &["unpaid"]).await?;
    let mut tx = pool.begin().await?;
    for (id, hours) in [("T1", 1), ("T2", 3), ("poison", 5)] {
        outbox
            .publish(
                &mut tx,
                Message::new("unpaid", id).delay(Duration::from_hours(hours)),
            )
            .await?;
    }
    tx.commit().await?;
    assert_eq!(published.messages().await?.len(), 3);

    let expired = async || {
        sqlx::query_scalar::<_, String>("SELECT id FROM expired")
            .fetch_all(&pool)
            .await
    };
    testing::run_due(&db).await?;
    assert!(expired().await?.is_empty());
    testing::run_due_within(&db, Duration::from_hours(2)).await?;
    assert_eq!(expired().await?, ["T1"]);
    let error = testing::run_due_within(&db, Duration::from_hours(6))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("check constraint"), "{error}");
    Ok(())
}
