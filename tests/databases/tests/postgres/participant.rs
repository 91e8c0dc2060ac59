//! Tests of a participant with PostgreSQL and a real coordinator.

use std::time::Duration;

use sqlx::PgPool;
use synod::stores::postgres::PostgresOptions;
use synod::{TransactionHandle, TransactionOutcome};
use synod_proto::session::TransactionStatus;
use synod_rigs::eventually;

use super::{SELL, SERVER, connect, run, text};
use crate::messages::coordinator;

/// The server's own message is returned by the statement that failed, or by `commit` if the prepare failed.
/// After a failed statement, `commit` names the branch's database.
#[tokio::test(flavor = "multi_thread")]
async fn server_errors_reach_the_caller() {
    let (_directory, _cluster, participant) = coordinator("rejections").await;
    let url = SERVER.create_database("rejections").unwrap();
    let items =
        "CREATE TABLE items (name TEXT PRIMARY KEY, count BIGINT); INSERT INTO items VALUES ('bolt', 3)";
    run(&mut connect(&url).await, items).await.unwrap();
    let store = PostgresOptions::default().open(&url).await.unwrap();
    let shop = participant.attach(store).await.unwrap();
    for (work, expected) in [
        ("INSERT INTO items VALUES ('bolt', 1)", "duplicate key value"),
        ("SELECT * FROM nowhere", "relation \"nowhere\" does not exist"),
        ("LISTEN items", "LISTEN, UNLISTEN, or NOTIFY"),
        (
            "SET LOCAL statement_timeout = 10; SELECT pg_sleep(1)",
            "statement timeout",
        ),
        (
            "DO $$ BEGIN RAISE EXCEPTION 'no luck' USING ERRCODE = '40001'; END $$",
            "no luck",
        ),
    ] {
        let txn = participant.begin();
        let mut tx = txn.begin(&shop).await.unwrap();
        run(&mut tx, SELL).await.unwrap();
        let worked = run(&mut tx, work).await.map(move |()| tx.end());
        let mut rejection = txn.commit().await.expect_err(work).to_string();
        assert!(
            rejection.contains("the branch on rejections"),
            "{work}: {rejection}"
        );
        if let Err(error) = worked {
            rejection = error.to_string();
        }
        assert!(rejection.contains(expected), "{work}: {rejection}");
    }
    let mut admin = connect(&url).await;
    assert_eq!(text(&mut admin, "SELECT count FROM items").await, "3");
    participant.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_branch_works_with_user_supplied_pool() {
    let (_directory, _cluster, participant) = coordinator("pool").await;
    let url = SERVER.create_database("pool").unwrap();
    let pool = PgPool::connect(&url).await.unwrap();
    let items = "CREATE TABLE items (name TEXT PRIMARY KEY, count BIGINT)";
    sqlx::query(items).execute(&pool).await.unwrap();
    let store = PostgresOptions::default().open_pool(&pool).await.unwrap();
    let shop = participant.attach(store).await.unwrap();
    let txn = participant.begin();
    for work in ["INSERT INTO items VALUES ('bolt', 3)", SELL] {
        let mut tx = txn.begin_shared(&shop).await.unwrap();
        run(&mut tx, work).await.unwrap();
        tx.end();
    }
    let committed = txn.commit().await.unwrap();
    committed.completed(Duration::from_secs(10)).await.unwrap();
    let count: i64 = sqlx::query_scalar("SELECT count FROM items")
        .fetch_one(&pool)
        .await
        .unwrap();
    assert_eq!(count, 2);
    participant.shutdown().await;
}

/// T15: the log has the outcome, although there is only one branch.
#[tokio::test(flavor = "multi_thread")] // Covers T7.
async fn handle_keeps_the_outcome_of_a_cancelled_commit() {
    let (_directory, _cluster, participant) = coordinator("outcomes").await;
    let url = SERVER.create_database("outcomes").unwrap();
    let mut admin = connect(&url).await;
    run(
        &mut admin,
        "CREATE TABLE orders (id INT UNIQUE DEFERRABLE INITIALLY DEFERRED)",
    )
    .await
    .unwrap();
    let store = PostgresOptions::default().open(&url).await.unwrap();
    let orders = participant.attach(store).await.unwrap();
    let insert = "INSERT INTO orders VALUES (1)";
    for expected in [TransactionOutcome::Committed, TransactionOutcome::Aborted] {
        // The prepare waits for this lock when it inserts its marker. The second one then finds a duplicate.
        run(&mut admin, "BEGIN; LOCK synod.synod_branch").await.unwrap();
        let txn = participant.begin();
        let handle = TransactionHandle::clone(&txn);
        let mut tx = txn.begin(&orders).await.unwrap();
        run(&mut tx, insert).await.unwrap();
        tx.end();
        assert_eq!(handle.outcome(), None);

        tokio::time::timeout(Duration::from_millis(1), txn.commit())
            .await
            .unwrap_err();
        let in_doubt = TransactionOutcome::InDoubt { gtid: handle.gtid() };
        assert_eq!(handle.outcome(), Some(in_doubt));
        run(&mut admin, "COMMIT").await.unwrap();
        let known = async || handle.outcome().filter(|outcome| *outcome != in_doubt);
        assert_eq!(eventually("the outcome is known", known).await, expected);
        let logged = participant.outcome(handle.gtid()).await.unwrap();
        assert_eq!(
            matches!(logged, TransactionStatus::Committed { .. }),
            expected == TransactionOutcome::Committed
        );
    }

    let dropped = TransactionHandle::clone(&participant.begin());
    assert_eq!(dropped.outcome(), Some(TransactionOutcome::Aborted));
    participant.shutdown().await;
}
