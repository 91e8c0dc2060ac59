//! PostgreSQL servers that block or stall, and transaction retries.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use sqlx::Connection as _;
use synod::outbox::{Consumer, Message, Outbox, sink_fn};
use synod::resource::{FinishResult, ResourceManager as _};
use synod::stores::postgres::PostgresDatabase;
use synod::{BoxError, RetryOptions};
use synod_conformance::PrivateServer;
use synod_rigs::proxy::Proxy;

use super::{PostgresShop, PostgresTransaction, SELL, SERVER, connect, open, run, text};
use crate::messages::coordinator;
use crate::proxy::disconnect_at_every_message;
use crate::retry_until_ok;

#[tokio::test(flavor = "multi_thread")]
async fn branch_is_atomic_when_connection_drops_at_any_message() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let proxy = Proxy::to(&shop.url).await;
    let proxied = open(&proxy.url).await.unwrap();
    let work = async |tx: &mut PostgresTransaction| run(tx, SELL).await;
    let direct = shop.store.clone();
    let sold = async || 3 - shop.count_of("bolt").await.parse::<i64>().unwrap();
    disconnect_at_every_message(&proxy, &proxied, &direct, work, sold).await;
}

/// A commit that times out has not failed: the caller retries and learns that it was applied.
#[tokio::test(flavor = "multi_thread")]
async fn commit_blocked_by_standby_is_eventually_applied() {
    let server = PrivateServer::postgres().unwrap();
    let mut shop = PostgresShop::new(&server).await;
    let mut admin = connect(server.url()).await;
    let mut standby = async |name: &str| {
        let set = format!("ALTER SYSTEM SET synchronous_standby_names = '{name}'");
        run(&mut admin, &set).await.unwrap();
        run(&mut admin, "SELECT pg_reload_conf()").await.unwrap();
    };
    let hasty = shop.prepared("INSERT INTO items VALUES ('washer', 1)").await;
    let mut application = connect(&shop.url).await;
    let gid = sqlx::query_scalar("SELECT gid FROM pg_prepared_xacts").fetch_one(&mut application);
    let gid: String = gid.await.unwrap();
    let in_doubt = shop.prepared(SELL).await;
    standby("nobody").await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    let committing = shop.store.commit(&in_doubt);
    let waits = tokio::time::timeout(Duration::from_millis(300), committing).await;
    waits.expect_err("the standby has not acknowledged");
    shop.store
        .commit(&in_doubt)
        .await
        .expect_err("the branch is busy");

    // T8: a marker is no proof either, if its commit has not waited for the standby.
    run(&mut application, "SET synchronous_commit = off")
        .await
        .unwrap();
    run(&mut application, &format!("COMMIT PREPARED '{gid}'"))
        .await
        .unwrap();
    let waits = tokio::time::timeout(Duration::from_millis(300), shop.store.commit(&hasty)).await;
    waits.expect_err("the standby does not have the marker");

    standby("").await;
    let effect = retry_until_ok(async || shop.store.commit(&hasty).await).await;
    assert_eq!(effect, FinishResult::AlreadyApplied);
    let effect = retry_until_ok(async || shop.store.commit(&in_doubt).await).await;
    assert_eq!(effect, FinishResult::AlreadyApplied);
    assert_eq!(shop.count_of("bolt").await, "2");
}

/// With thousands of prepared branches, the first checkpoint delays every prepare and commit by seconds.
#[tokio::test(flavor = "multi_thread")]
async fn checkpoint_with_many_prepared_branches_only_delays_commits() {
    const COUNT: usize = 1000;
    let server = PrivateServer::postgres().unwrap();
    let slots = [("max_prepared_transactions", "1200")];
    server.start_with(&slots).unwrap();
    let mut shop = PostgresShop::new(&server).await;
    let prepare = async |number: usize| {
        let sql = format!("INSERT INTO items VALUES ('nut-{number}', 1)");
        shop.prepared(&sql).await
    };
    let in_doubt: Vec<_> = futures::stream::iter(0..COUNT)
        .map(&prepare)
        .buffer_unordered(16)
        .collect()
        .await;
    let mut admin = connect(&shop.url).await;
    let since = Instant::now();
    let checkpoint = run(&mut admin, "CHECKPOINT");
    let outcomes = async {
        let more = prepare(COUNT).await;
        for branch in in_doubt.iter().chain([&more]) {
            let effect = retry_until_ok(async || shop.store.commit(branch).await).await;
            assert_eq!(effect, FinishResult::Applied);
        }
    };
    let (checkpoint, ()) = tokio::join!(checkpoint, outcomes);
    checkpoint.unwrap();
    println!("a checkpoint and {COUNT} outcomes: {:?}", since.elapsed());
    let count = text(
        &mut shop.admin,
        "SELECT count(*) FROM items WHERE name LIKE 'nut%'",
    )
    .await;
    assert_eq!(count, (COUNT + 1).to_string());
    assert_eq!(shop.store.in_doubt().await.unwrap(), []);
}

/// Two databases in one transaction. After a conflict in one of them, the work is retried on both, and no
/// prepared branch remains.
#[tokio::test(flavor = "multi_thread")]
async fn conflict_in_one_database_retries_both() {
    let (_directory, _cluster, participant) = coordinator("retried").await;
    let (mut orders, mut stock) = (PostgresShop::new(&SERVER).await, PostgresShop::new(&SERVER).await);
    let attach = async |url: &str| {
        let store = PostgresDatabase::open(url).await.unwrap();
        participant.attach(store).await
    };
    for shop in [&mut orders, &mut stock] {
        // The database is bound to the cluster id that the other tests use. Unbind it so that this
        // coordinator can attach it.
        run(&mut shop.admin, "UPDATE synod.synod_resource SET cluster_id = ''")
            .await
            .unwrap();
    }
    let one = attach(&orders.url).await.unwrap();
    let other = attach(&stock.url).await.unwrap();
    let attempt_count = AtomicU32::new(0);
    let done = participant.transaction_with(RetryOptions::default(), async |txn| {
        let is_first = attempt_count.fetch_add(1, Ordering::Relaxed) == 0;
        let conflict = "DO $$ BEGIN RAISE EXCEPTION USING ERRCODE = '40001'; END $$";
        for (database, work) in [(&one, SELL), (&other, if is_first { conflict } else { SELL })] {
            let mut tx = txn.begin(database).await?;
            run(&mut tx, work).await?;
            tx.end();
        }
        Ok::<_, BoxError>(())
    });
    let ((), committed) = done.await.unwrap();
    committed.completed(Duration::from_secs(10)).await.unwrap();
    participant.shutdown().await;
    assert_eq!(attempt_count.into_inner(), 2);
    for shop in [&mut orders, &mut stock] {
        assert_eq!(shop.count_of("bolt").await, "2");
        let prepared = "SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()";
        assert_eq!(text(&mut shop.admin, prepared).await, "0");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn publish_to_in_doubt_key_obeys_lock_timeout() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let consumer = Consumer::new("billing", sink_fn(async |_| Ok(()))).topic("sold");
    let outbox = Outbox::builder(&shop.store)
        .consumer(consumer)
        .open_without_relay()
        .await;
    let outbox = outbox.unwrap();
    let (context, mut tx) = shop.begin().await;
    let message = |body: &'static str| Message::new("sold", body).key("bolt");
    outbox.publish(&mut tx, message("1")).await.unwrap();
    shop.store.prepare(&context, tx).await.unwrap();
    // PostgreSQL's default.
    run(&mut shop.admin, "SET lock_timeout = 0").await.unwrap();
    let mut tx = shop.admin.begin().await.unwrap();
    let second = tokio::time::timeout(Duration::from_secs(20), outbox.publish(&mut tx, message("2"))).await;
    second
        .expect("publish times out without help")
        .expect_err("the first message's transaction is still in doubt");
    tx.rollback().await.unwrap();
    shop.store.commit(&context.branch).await.unwrap();
    let mut tx = shop.admin.begin().await.unwrap();
    outbox.publish(&mut tx, message("2")).await.unwrap();
    assert_eq!(text(&mut tx, "SELECT current_setting('lock_timeout')").await, "0");
    tx.commit().await.unwrap();
}
