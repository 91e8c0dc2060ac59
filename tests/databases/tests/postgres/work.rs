//! Statements allowed in a branch, and their effect on its vote.

use std::time::{Duration, Instant};

use synod::Retryable as _;
use synod::resource::{FinishResult, PrepareResult, ResourceError, ResourceManager as _, RetryAdvice};
use synod::stores::postgres::Isolation;

use synod_conformance::PrivateServer;

use super::{PostgresShop, SELL, SERVER, connect, run, text};
use crate::{branch, retry_until_ok, savepoints};

#[tokio::test(flavor = "multi_thread")]
async fn nested_transaction_is_savepoint() {
    let mut shop = PostgresShop::new(&SERVER).await;
    savepoints::check_cancelled_savepoint_commits_nothing(&shop.store).await;
    assert_eq!(shop.count_of("bolt").await, "3");
    savepoints::check_nested_transaction_is_savepoint(&shop.store).await;
    assert_eq!(shop.count_of("bolt").await, "2");
}

/// D1: in each of these cases `PREPARE TRANSACTION` itself would report success.
#[tokio::test(flavor = "multi_thread")]
async fn d1_failed_or_ended_transaction_is_not_prepared() {
    let shop = PostgresShop::new(&SERVER).await;
    let (context, mut tx) = shop.begin().await;
    run(&mut tx, "INSERT INTO items VALUES ('bolt', 1)")
        .await
        .expect_err("the key already exists");
    let rejection = shop
        .store
        .prepare(&context, tx)
        .await
        .expect_err("the transaction has failed");
    assert!(
        rejection.to_string().contains("transaction is aborted"),
        "{rejection}"
    );
    for end in [
        "COMMIT",
        "ROLLBACK",
        "COMMIT; BEGIN; INSERT INTO items VALUES ('nut', 1)",
        "ROLLBACK AND CHAIN; INSERT INTO items VALUES ('nut', 1)",
        "PREPARE TRANSACTION 'by hand'",
    ] {
        let (_, vote) = shop.branch(&format!("{SELL}; {end}")).await;
        let rejection = vote.expect_err(end).to_string();
        assert!(
            rejection.contains("ended its local transaction with COMMIT or ROLLBACK"),
            "{end}: {rejection}"
        );
    }
    assert_eq!(shop.store.in_doubt().await.unwrap(), []);
    shop.prepared("INSERT INTO items VALUES ('nut', 1)").await;
}

/// C12: session settings of one branch must not leak into the next branch on the same connection.
#[tokio::test(flavor = "multi_thread")]
async fn session_settings_are_reset_after_branch() {
    let mut shop = PostgresShop::new(&SERVER).await;
    run(&mut shop.admin, "CREATE ROLE clerk; GRANT ALL ON items TO clerk")
        .await
        .unwrap();
    let settings_query = "SELECT current_setting('search_path') || ' ' || current_setting('statement_timeout') || ' ' || current_user";
    let (_, mut tx) = shop.begin().await;
    let before = text(&mut tx, settings_query).await;
    drop(tx);

    let set = "SET search_path = nowhere, public; SET statement_timeout = '7s'; SET ROLE clerk";
    let (branch, _) = shop.prepared(&format!("{set}; {SELL}")).await;
    shop.store.abort(&branch).await.unwrap();
    // One of these branches reuses the first branch's connection.
    let mut others = Vec::new();
    for _ in 0..4 {
        let (_, mut tx) = shop.begin().await;
        assert_eq!(text(&mut tx, settings_query).await, before);
        others.push(tx);
    }
}

/// D4: the login role owns the prepared branch, and its marker is found, whatever the work has set.
#[tokio::test(flavor = "multi_thread")]
async fn d4_branch_is_prepared_regardless_of_its_role_and_settings() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let owner = "SELECT owner FROM pg_prepared_xacts WHERE database = current_database()";
    for set in [
        "SET ROLE pg_monitor",
        "SET LOCAL ROLE pg_monitor",
        "SET SESSION AUTHORIZATION pg_monitor; SET ROLE pg_read_all_stats",
        "SET SESSION AUTHORIZATION pg_monitor; SET LOCAL SESSION AUTHORIZATION postgres",
        // PostgreSQL 19 no longer allows nonstandard strings.
        "SET search_path = nowhere; SELECT set_config('standard_conforming_strings', 'off', false) \
         WHERE current_setting('server_version_num')::int < 190000",
    ] {
        let (branch, proof) = shop.prepared(&format!("{SELL}; {set}")).await;
        assert_eq!(text(&mut shop.admin, owner).await, "postgres", "{set}");
        for expected in [FinishResult::Applied, FinishResult::AlreadyApplied] {
            assert_eq!(
                shop.store.commit(&branch, proof).await.unwrap(),
                expected,
                "{set}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_is_closed_after_deallocate_all() {
    let shop = PostgresShop::new(&SERVER).await;
    let (_, vote) = shop.branch(&format!("{SELL}; DEALLOCATE ALL")).await;
    let advice = vote.expect_err("prepare fails").retry_advice();
    assert_eq!(advice, RetryAdvice::RetryTransaction);
    shop.prepared(SELL).await;
}

/// D5: some statements make a transaction impossible to prepare, and the error gives the reason.
#[tokio::test(flavor = "multi_thread")]
async fn d5_unpreparable_transaction_reports_reason() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let (host, port) = {
        let server = SERVER.url().rsplit_once('@').unwrap().1;
        server.split_once(':').unwrap()
    };
    let foreign = format!(
        "CREATE EXTENSION postgres_fdw; CREATE SERVER other FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '{host}', port '{port}', dbname 'postgres'); \
         CREATE USER MAPPING FOR postgres SERVER other; CREATE FOREIGN TABLE others (datname NAME) SERVER other OPTIONS (schema_name 'pg_catalog', table_name 'pg_database')"
    );
    run(&mut shop.admin, &foreign).await.unwrap();
    for (work, expected) in [
        ("CREATE TEMPORARY TABLE basket (name TEXT)", "temporary objects"),
        ("LISTEN items", "LISTEN, UNLISTEN, or NOTIFY"),
        ("NOTIFY items", "LISTEN, UNLISTEN, or NOTIFY"),
        (
            "DECLARE all_items CURSOR WITH HOLD FOR SELECT * FROM items",
            "WITH HOLD",
        ),
        ("SELECT count(*) FROM others", "postgres_fdw"),
    ] {
        let (_, vote) = shop.branch(&format!("{SELL}; {work}")).await;
        let rejection = vote.expect_err(work);
        assert!(rejection.to_string().contains(expected), "{work}: {rejection}");
        assert_eq!(rejection.retry_advice(), RetryAdvice::Permanent, "{work}");
    }
    let (branch, _) = shop.prepared(SELL).await;
    assert_eq!(shop.store.in_doubt().await.unwrap().len(), 1);
    shop.store.commit(&branch, 0).await.unwrap();
    assert_eq!(shop.count_of("bolt").await, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn branch_without_writes_or_locks_is_read_only() {
    let mut shop = PostgresShop::new(&SERVER).await;
    for work in [
        "SELECT * FROM items",
        "SET TRANSACTION READ ONLY; SELECT * FROM items",
        "SET ROLE pg_monitor",
        "UPDATE items SET count = 0 WHERE name = 'nut'",
        "INSERT INTO items VALUES ('bolt', 9) ON CONFLICT DO NOTHING",
    ] {
        let (_, vote) = shop.branch(work).await;
        assert!(matches!(vote, Ok(PrepareResult::ReadOnly)), "{work}: {vote:?}");
    }
    // Even a marker that is rolled back would extend the table.
    assert_eq!(
        text(&mut shop.admin, "pg_relation_size('synod_branch')").await,
        "0"
    );
    for lock in ["UPDATE", "NO KEY UPDATE", "SHARE", "KEY SHARE"] {
        let (branch, _) = shop.prepared(&format!("SELECT * FROM items FOR {lock}")).await;
        if lock != "KEY SHARE" {
            let (_, mut tx) = shop.begin().await;
            let rejection = run(&mut tx, SELL).await.expect_err("the row is locked");
            assert!(rejection.is_retryable(), "{rejection}");
        }
        shop.store.abort(&branch).await.unwrap();
    }
}

/// H9: a transient error advises a retry in a new transaction. Other errors are permanent.
#[tokio::test(flavor = "multi_thread")]
async fn transient_errors_advise_new_transaction() {
    let shop = PostgresShop::new(&SERVER).await;
    for (code, advice) in [
        ("40001", RetryAdvice::RetryTransaction),
        ("55P03", RetryAdvice::RetryTransaction),
        // In order: statement timeout, no free prepared-transaction slot, temporarily read-only.
        ("57014", RetryAdvice::RetryTransaction),
        ("53200", RetryAdvice::RetryTransaction),
        ("25006", RetryAdvice::RetryTransaction),
        ("23505", RetryAdvice::Permanent),
        ("42P01", RetryAdvice::Permanent),
    ] {
        let (_, mut tx) = shop.begin().await;
        let raise = format!("DO $$ BEGIN RAISE EXCEPTION USING ERRCODE = '{code}'; END $$");
        let error = run(&mut tx, &raise).await.expect_err(code);
        assert_eq!(
            error.is_retryable(),
            advice == RetryAdvice::RetryTransaction,
            "{code}"
        );
        assert_eq!(ResourceError::from(error).retry_advice(), advice, "{code}");
    }
}

/// Fekete, O'Neil and O'Neil, "A Read-Only Transaction Anomaly Under Snapshot Isolation". The reader sees the
/// delivery but not the sale, so the sale must be serialized after the delivery. The sale, however, did not
/// see the delivery.
#[tokio::test(flavor = "multi_thread")]
async fn serializable_branch_prevents_read_only_anomaly() {
    let mut shop = PostgresShop::new(&SERVER).await;
    run(&mut shop.admin, "INSERT INTO items VALUES ('nut', 3)")
        .await
        .unwrap();
    shop.store = shop.store.clone().isolation(Isolation::Serializable);
    let (sale, mut sells) = shop.begin().await;
    assert_eq!(text(&mut sells, "SELECT sum(count) FROM items").await, "6");

    let (delivery, _) = shop
        .prepared("UPDATE items SET count = count + 9 WHERE name = 'nut'")
        .await;
    shop.store.commit(&delivery, 0).await.unwrap();
    let (reader, mut reads) = shop.begin().await;
    assert_eq!(text(&mut reads, "SELECT sum(count) FROM items").await, "15");
    if let PrepareResult::Durable { proof } = shop.store.prepare(&reader, reads).await.unwrap() {
        shop.store.commit(&reader.branch, proof).await.unwrap();
    }

    let advice = match run(&mut sells, SELL).await {
        Ok(()) => shop
            .store
            .prepare(&sale, sells)
            .await
            .map_err(|error| error.retry_advice()),
        Err(error) => Err(ResourceError::from(error).retry_advice()),
    };
    assert_eq!(advice, Err(RetryAdvice::RetryTransaction));
}

/// D11: cancelling the caller at any point leaves no transaction open.
#[tokio::test(flavor = "multi_thread")]
async fn d11_cancelled_branch_releases_its_locks() {
    let mut shop = PostgresShop::new(&SERVER).await;
    for cancel_after in (0..2000).step_by(20) {
        let context = branch(Duration::from_secs(60));
        let cancel_after = async {
            for _ in 0..cancel_after {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            () = cancel_after => {}
            begun = shop.store.begin(&context) => drop(begun.unwrap()),
        }
    }
    let open =
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND state LIKE 'idle in%'";
    retry_until_ok(async || match &*text(&mut shop.admin, open).await {
        "0" => Ok(()),
        count => Err(count.to_owned()),
    })
    .await;

    let (_, mut tx) = shop.begin().await;
    run(&mut tx, SELL).await.unwrap();
    let waits = tokio::time::timeout(Duration::from_millis(50), run(&mut tx, "SELECT pg_sleep(60)"));
    waits.await.expect_err("the statement is still sleeping");
    drop(tx);
    let since = Instant::now();
    run(&mut shop.admin, SELL).await.unwrap();
    assert!(
        since.elapsed() < Duration::from_secs(5),
        "the lock was released only after {:?}",
        since.elapsed()
    );
    assert_eq!(shop.count_of("bolt").await, "2");
}

/// The server's own timeouts do not interrupt a `PREPARE` that waits for a synchronous standby, so the
/// library enforces the deadline.
#[tokio::test(flavor = "multi_thread")]
async fn prepare_blocked_by_standby_fails_at_deadline() {
    let server = PrivateServer::postgres().unwrap();
    let shop = PostgresShop::new(&server).await;
    let mut admin = connect(server.url()).await;
    let mut standby = async |name: &str| {
        run(
            &mut admin,
            &format!("ALTER SYSTEM SET synchronous_standby_names = '{name}'"),
        )
        .await
        .unwrap();
        run(&mut admin, "SELECT pg_reload_conf()").await.unwrap();
    };
    let context = branch(Duration::from_secs(2));
    let mut tx = shop.store.begin(&context).await.unwrap();
    run(&mut tx, SELL).await.unwrap();
    standby("nobody").await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    let vote = tokio::time::timeout(Duration::from_secs(10), shop.store.prepare(&context, tx)).await;
    vote.expect("prepare returns at the deadline")
        .expect_err("the standby has not acknowledged the prepare");

    standby("").await;
    // The branch is nevertheless prepared, and can be aborted.
    retry_until_ok(async || match shop.store.in_doubt().await {
        Ok(listed) if listed.len() == 1 => shop.store.abort(&context.branch).await,
        Ok(_) => Err(ResourceError::Closed),
        Err(error) => Err(error),
    })
    .await;
    assert_eq!(shop.store.in_doubt().await.unwrap(), []);
}
