//! Statements allowed in a branch, and their effect on its vote.

use std::time::{Duration, Instant};

use synod::locks::FencingToken;
use synod::outbox::{Consumer, Message, Outbox, PublishError, sink_fn};
use synod::resource::{
    Continuation, FencingStore as _, FinishResult, PrepareResult, ResourceError, ResourceManager as _,
    RetryAdvice,
};
use synod::stores::postgres::{Isolation, PostgresDatabase, PostgresOptions};

use synod_conformance::PrivateServer;
use synod_snapshots::{assert_snapshot, without_numbers};

use super::{PostgresShop, SELL, SERVER, connect, open, run, text};
use crate::{branch, poll_at_most, retry_until_ok, savepoints};

#[tokio::test(flavor = "multi_thread")]
async fn nested_transaction_is_savepoint() {
    let mut shop = PostgresShop::new(&SERVER).await;
    savepoints::check_cancelled_savepoint_commits_nothing(&shop.store).await;
    assert_eq!(shop.count_of("bolt").await, "3");
    savepoints::check_nested_transaction_is_savepoint(&shop.store).await;
    assert_eq!(shop.count_of("bolt").await, "2");
}

/// D1: in each of these cases `PREPARE TRANSACTION` itself would report success.
#[tokio::test(flavor = "multi_thread")] // Covers D1.
async fn failed_or_ended_transaction_is_not_prepared() {
    let mut shop = PostgresShop::new(&SERVER).await;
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
        "COMMIT AND CHAIN",
        "ROLLBACK; BEGIN",
        "ROLLBACK AND CHAIN",
        "PREPARE TRANSACTION 'by hand'",
    ] {
        // The work ignores all errors.
        let (context, mut tx) = shop.begin().await;
        for statement in [SELL, end, "INSERT INTO items VALUES ('nut', 1)"] {
            run(&mut tx, statement).await.ok();
        }
        let rejection = shop.store.prepare(&context, tx).await.expect_err(end).to_string();
        let reason = match end {
            "ROLLBACK; BEGIN" => "transaction is aborted",
            _ => "ended its local transaction with COMMIT or ROLLBACK",
        };
        assert!(rejection.contains(reason), "{end}: {rejection}");
        assert_eq!(
            text(&mut shop.admin, "SELECT sum(count) FROM items").await,
            "3",
            "{end}"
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
    let branch = shop.prepared(&format!("{set}; {SELL}")).await;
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
#[tokio::test(flavor = "multi_thread")] // Covers D4.
async fn branch_is_prepared_regardless_of_its_role_and_settings() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let owner = "SELECT owner FROM pg_prepared_xacts WHERE database = current_database()";
    for set in [
        "SET ROLE pg_monitor",
        "SET LOCAL ROLE pg_monitor",
        "SET ROLE pg_monitor; SET LOCAL ROLE postgres",
        "SET SESSION AUTHORIZATION pg_monitor; SET ROLE pg_read_all_stats",
        "SET SESSION AUTHORIZATION pg_monitor; SET LOCAL SESSION AUTHORIZATION postgres",
        // PostgreSQL 19 no longer allows nonstandard strings.
        "SET search_path = nowhere; SELECT set_config('standard_conforming_strings', 'off', false) \
         WHERE current_setting('server_version_num')::int < 190000",
    ] {
        // The first branch on a connection prepares with another script.
        shop.store = open(&shop.url).await.unwrap();
        for _ in 0..2 {
            let branch = shop
                .prepared(&format!("UPDATE items SET count = count; {set}"))
                .await;
            assert_eq!(text(&mut shop.admin, owner).await, "postgres", "{set}");
            for expected in [FinishResult::Applied, FinishResult::AlreadyApplied] {
                assert_eq!(shop.store.commit(&branch).await.unwrap(), expected, "{set}");
            }
            let (_, mut tx) = shop.begin().await;
            let roles = text(&mut tx, "SELECT current_user || ' ' || session_user").await;
            assert_eq!(roles, "postgres postgres", "{set}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn division_by_zero_in_a_deferred_trigger_aborts_the_branch() {
    let mut shop = PostgresShop::new(&SERVER).await;
    run(&mut shop.admin, &deferred_trigger("PERFORM 1 / 0"))
        .await
        .unwrap();
    let error = shop.branch(SELL).await.1.unwrap_err().to_string();
    assert!(error.contains("division by zero"), "{error}");
    assert_eq!(shop.store.in_doubt().await.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_is_closed_after_deallocate_all() {
    let mut shop = PostgresShop::new(&SERVER).await;
    // The first branch on a connection defines the library's statement.
    shop.prepared("SELECT").await;
    let (_, vote) = shop.branch(&format!("{SELL}; DEALLOCATE ALL")).await;
    let advice = vote.expect_err("prepare fails").retry_advice();
    assert_eq!(advice, RetryAdvice::RetryTransaction);
    // The driver caches the query, and does not notice that the server has dropped it.
    let (_, mut tx) = shop.begin().await;
    let victim = text(&mut tx, "pg_backend_pid()").await;
    run(&mut tx, "DEALLOCATE ALL").await.unwrap();
    drop(tx);
    let count = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {victim}");
    let is_closed = async || (text(&mut shop.admin, &count).await == "0").then_some(());
    synod_rigs::eventually("the connection is closed", is_closed).await;
    shop.prepared(SELL).await;
}

/// D5: some statements make a transaction impossible to prepare, and the error gives the reason.
#[tokio::test(flavor = "multi_thread")] // Covers D5.
async fn unpreparable_transaction_reports_reason() {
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
        ("SET TRANSACTION READ ONLY", "read-only"),
    ] {
        let (_, vote) = shop.branch(&format!("{SELL}; {work}")).await;
        let rejection = vote.expect_err(work);
        assert!(rejection.to_string().contains(expected), "{work}: {rejection}");
        assert_eq!(rejection.retry_advice(), RetryAdvice::Permanent, "{work}");
    }
    let branch = shop.prepared(SELL).await;
    assert_eq!(shop.store.in_doubt().await.unwrap().len(), 1);
    shop.store.commit(&branch).await.unwrap();
    assert_eq!(shop.count_of("bolt").await, "2");
}

/// T15: a write to a foreign partition gives the local transaction no id, so it looks like one that only read.
#[tokio::test(flavor = "multi_thread")] // Covers T15.
async fn branch_that_wrote_only_a_foreign_partition_votes_to_abort() {
    let (mut shop, mut remote) = (PostgresShop::new(&SERVER).await, PostgresShop::new(&SERVER).await);
    let (address, database) = remote.url.rsplit_once('@').unwrap().1.split_once('/').unwrap();
    let (host, port) = address.split_once(':').unwrap();
    let partition = format!(
        "CREATE EXTENSION postgres_fdw; \
         CREATE SERVER other FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '{host}', port '{port}', dbname '{database}'); \
         CREATE USER MAPPING FOR postgres SERVER other; \
         CREATE TABLE stock (name TEXT, count BIGINT) PARTITION BY LIST (name); \
         CREATE FOREIGN TABLE nuts PARTITION OF stock FOR VALUES IN ('nut') SERVER other OPTIONS (table_name 'items')"
    );
    run(&mut shop.admin, &partition).await.unwrap();
    let (_, vote) = shop.branch("INSERT INTO stock VALUES ('nut', 1)").await;
    let rejection = vote.expect_err("the branch cannot be prepared");
    assert!(rejection.to_string().contains("postgres_fdw"), "{rejection}");
    assert_eq!(remote.count_of("nut").await, "");
}

/// Returns the SQL that runs a PL/pgSQL statement at the commit, for each updated item.
fn deferred_trigger(statement: &str) -> String {
    format!(
        "CREATE FUNCTION at_commit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {statement}; RETURN NULL; END $$; \
         CREATE CONSTRAINT TRIGGER at_commit AFTER UPDATE ON items INITIALLY DEFERRED FOR EACH ROW \
         EXECUTE FUNCTION at_commit()"
    )
}

#[tokio::test(flavor = "multi_thread")] // Covers T15.
async fn text_of_an_error_does_not_decide_the_vote() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let trigger = deferred_trigger("RAISE EXCEPTION 'rejected: %', NEW.name");
    run(&mut shop.admin, &trigger).await.unwrap();
    for name in ["synod: read only", "synod: ended"] {
        let (_, vote) = shop.branch(&format!("UPDATE items SET name = '{name}'")).await;
        let rejection = vote.expect_err(name).to_string();
        assert!(rejection.contains(&format!("rejected: {name}")), "{rejection}");
    }
}

/// As under row-level security, the login role sees no rows, and therefore no negative count.
#[tokio::test(flavor = "multi_thread")] // Covers T23.
async fn deferred_trigger_runs_under_the_role_of_the_work() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let trigger =
        deferred_trigger("IF EXISTS (SELECT FROM own WHERE count < 0) THEN RAISE 'oversold'; END IF");
    let view = "CREATE VIEW own AS SELECT * FROM items WHERE current_user = 'pg_monitor'; GRANT ALL ON items, own TO PUBLIC";
    run(&mut shop.admin, &format!("{view}; {trigger}")).await.unwrap();
    let (_, vote) = shop
        .branch("SET LOCAL ROLE pg_monitor; UPDATE items SET count = -1")
        .await;
    assert!(vote.unwrap_err().to_string().contains("oversold"));
}

#[tokio::test(flavor = "multi_thread")] // Covers T23.
async fn deferred_trigger_may_violate_a_deferred_constraint_for_a_while() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let trigger = deferred_trigger("INSERT INTO sales VALUES ('nut'); INSERT INTO items VALUES ('nut', 0)");
    let sales = "CREATE TABLE sales (name TEXT REFERENCES items INITIALLY DEFERRED)";
    run(&mut shop.admin, &format!("{sales}; {trigger}"))
        .await
        .unwrap();
    shop.prepared(SELL).await;
}

/// Runs each script as another call of a shared branch, and returns the error of the first that fails.
async fn run_calls(store: &PostgresDatabase, scripts: &[&str]) -> Result<(), synod::BoxError> {
    let context = branch(Duration::from_secs(60));
    let mut tx = store.begin(&context).await?;
    for script in scripts {
        run(&mut tx, script).await?;
        store
            .continue_branch(store, &mut tx, Continuation::OtherCall)
            .await?;
    }
    store.prepare(&context, tx).await?;
    Ok(store.abort(&context.branch).await.map(drop)?)
}

#[tokio::test(flavor = "multi_thread")] // Covers T23.
async fn each_call_of_a_shared_branch_has_the_initial_constraint_modes() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let tables = "CREATE TABLE sales (name TEXT CONSTRAINT item REFERENCES items INITIALLY DEFERRED); \
                  CREATE TABLE returns (name TEXT CONSTRAINT item REFERENCES items); \
                  CREATE TABLE offers (name TEXT CONSTRAINT offered REFERENCES items DEFERRABLE)";
    run(&mut shop.admin, tables).await.unwrap();
    let child_first =
        |table| format!("INSERT INTO {table} VALUES ('nut'); INSERT INTO items VALUES ('nut', 1)");
    run_calls(
        &shop.store,
        &["SET CONSTRAINTS ALL IMMEDIATE", &child_first("sales")],
    )
    .await
    .unwrap();
    let immediate = run_calls(
        &shop.store,
        &["SET CONSTRAINTS ALL DEFERRED", &child_first("offers")],
    )
    .await;
    assert!(immediate.unwrap_err().to_string().contains("\"offered\""));

    run(
        &mut shop.admin,
        "ALTER TABLE offers RENAME CONSTRAINT offered TO item",
    )
    .await
    .unwrap();
    assert_snapshot!(without_numbers(
        run_calls(&shop.store, &[SELL]).await.unwrap_err()
    ));
}

#[tokio::test(flavor = "multi_thread")] // Covers T23.
async fn each_call_of_a_shared_branch_has_the_settings_of_after_connect() {
    let shop = PostgresShop::new(&SERVER).await;
    let open_with = async |script: &'static str| {
        let options =
            PostgresOptions::default().after_connect(move |connection| Box::pin(run(connection, script)));
        options.open(&shop.url).await.unwrap()
    };
    let check = "SELECT 1 / (current_setting('app.tenant') = 'none')::int";
    run_calls(
        &open_with("SET app.tenant = 'none'").await,
        &["SET LOCAL app.tenant = 'a'", check],
    )
    .await
    .unwrap();
    let error = run_calls(&open_with("PREPARE once AS SELECT").await, &[SELL])
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("`after_connect` must be repeatable"),
        "{error}"
    );
}

/// Creates a role that is no superuser, and returns the URL with which it connects.
async fn create_login(shop: &mut PostgresShop, name: &str) -> String {
    let grant = format!(
        "CREATE ROLE {name} LOGIN IN ROLE pg_monitor; GRANT ALL ON ALL TABLES IN SCHEMA public, synod TO {name}; \
                         GRANT ALL ON ALL SEQUENCES IN SCHEMA public, synod TO {name}; GRANT USAGE ON SCHEMA synod TO {name}"
    );
    run(&mut shop.admin, &grant).await.unwrap();
    shop.url.replace("//postgres@", &format!("//{name}@"))
}

#[tokio::test(flavor = "multi_thread")] // Covers D4.
async fn branch_is_finished_although_a_deferred_trigger_has_changed_its_role() {
    let mut shop = PostgresShop::new(&SERVER).await;
    run(&mut shop.admin, &deferred_trigger("SET LOCAL ROLE pg_monitor"))
        .await
        .unwrap();
    let url = create_login(&mut shop, "audited").await;
    shop.store = open(&url).await.unwrap();
    let branch = shop.prepared(SELL).await;
    let restarted = open(&url).await.unwrap();
    assert_eq!(restarted.commit(&branch).await.unwrap(), FinishResult::Applied);
    assert_eq!(shop.count_of("bolt").await, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn role_that_cannot_run_the_librarys_statements_is_rejected_with_a_remedy() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let url = create_login(&mut shop, "limited").await;
    for limit in [
        "CREATE ROLE team ROLE limited; ALTER ROLE limited SET role = team",
        "REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC",
    ] {
        run(&mut shop.admin, limit).await.unwrap();
        let error = open(&url).await.unwrap_err().to_string();
        run(&mut shop.admin, error.split('`').nth(1).expect(&error))
            .await
            .unwrap();
        open(&url).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")] // Covers T23.
async fn branch_that_is_prepared_on_a_connection_out_of_sync_is_rolled_back_at_once() {
    let shop = PostgresShop::new(&SERVER).await;
    let (context, mut tx) = shop.begin().await;
    run(&mut tx, SELL).await.unwrap();
    let copy = tx.copy_out_raw("COPY (SELECT pg_sleep(0.3)) TO STDOUT");
    assert!(poll_at_most(1, copy).await.is_none());
    shop.store.prepare(&context, tx).await.unwrap_err();
    assert_eq!(shop.store.in_doubt().await.unwrap(), []);
    shop.prepared(SELL).await;
}

/// sqlx does not keep track of the response to a `COPY`, and takes it for that of the next statement.
#[tokio::test(flavor = "multi_thread")] // Covers T23.
async fn response_to_an_abandoned_copy_is_not_taken_for_a_vote() {
    let mut shop = PostgresShop::new(&SERVER).await;
    run(&mut shop.admin, super::dialect::DEFERRED_UNIQUE_COUNT)
        .await
        .unwrap();
    let outbox = outbox(&shop).await;
    for last_call in ["prepare", "publish", "fence"] {
        // Caches the statements, so that each takes one round trip.
        let (context, mut tx) = shop.begin().await;
        outbox.publish(&mut tx, Message::new("sales", "")).await.unwrap();
        shop.store
            .record_token(&mut tx, "lock", FencingToken(1))
            .await
            .unwrap();
        run(&mut tx, "INSERT INTO items VALUES ('nut', 3)").await.unwrap();
        let copy = tx.copy_out_raw("COPY (SELECT pg_sleep(0.3)) TO STDOUT");
        assert!(poll_at_most(1, copy).await.is_none());
        while run(&mut tx, "SELECT").await.is_err() {}
        let is_ok = match last_call {
            "prepare" => shop.store.prepare(&context, tx).await.is_ok(),
            "publish" => !matches!(
                outbox.publish(&mut tx, Message::new("sales", "")).await,
                Err(PublishError::Resource(_))
            ),
            _ => shop
                .store
                .record_token(&mut tx, "lock", FencingToken(1))
                .await
                .is_ok(),
        };
        assert!(!is_ok, "{last_call}");
    }
}

async fn outbox(shop: &PostgresShop) -> Outbox<PostgresDatabase> {
    let consumer = Consumer::new("billing", sink_fn(async |_| Ok(()))).topic("sales");
    Outbox::builder(&shop.store)
        .consumer(consumer)
        .open_without_relay()
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn publish_and_fence_under_another_role_name_the_grants_that_they_need() {
    let mut shop = PostgresShop::new(&SERVER).await;
    let outbox = outbox(&shop).await;
    for is_publish in [true, false] {
        let call = async |shop: &PostgresShop| -> Result<(), synod::BoxError> {
            let (_, mut tx) = shop.begin().await;
            run(&mut tx, "SET LOCAL ROLE pg_monitor").await?;
            match is_publish {
                true => drop(
                    outbox
                        .publish(&mut tx, Message::new("sales", "").key("key"))
                        .await?,
                ),
                false => drop(shop.store.record_token(&mut tx, "lock", FencingToken(1)).await?),
            }
            Ok(())
        };
        let error = call(&shop).await.unwrap_err().to_string();
        let grants = &error[error.find("GRANT").expect(&error)..];
        run(&mut shop.admin, &grants.replace("<role>", "pg_monitor"))
            .await
            .unwrap();
        call(&shop).await.unwrap();
    }
}

/// T15, C16: no branch votes read-only, so each keeps its locks until the outcome.
#[tokio::test(flavor = "multi_thread")] // Covers T15.
async fn every_branch_is_prepared_and_keeps_its_locks() {
    let shop = PostgresShop::new(&SERVER).await;
    for work in [
        "SELECT * FROM items",
        "SET ROLE pg_monitor",
        "SELECT pg_advisory_xact_lock(1)",
    ] {
        shop.prepared(work).await;
    }
    let (_, mut tx) = shop.begin().await;
    assert_eq!(text(&mut tx, "pg_try_advisory_xact_lock(1)").await, "false");
    for lock in ["UPDATE", "NO KEY UPDATE", "SHARE", "KEY SHARE"] {
        let branch = shop.prepared(&format!("SELECT * FROM items FOR {lock}")).await;
        if lock != "KEY SHARE" {
            let (_, mut tx) = shop.begin().await;
            let rejection = run(&mut tx, SELL).await.expect_err("the row is locked");
            assert!(synod::is_retryable(&rejection), "{rejection}");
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
            synod::is_retryable(&error),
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

    let delivery = shop
        .prepared("UPDATE items SET count = count + 9 WHERE name = 'nut'")
        .await;
    shop.store.commit(&delivery).await.unwrap();
    let (reader, mut reads) = shop.begin().await;
    assert_eq!(text(&mut reads, "SELECT sum(count) FROM items").await, "15");
    if let PrepareResult::Durable = shop.store.prepare(&reader, reads).await.unwrap() {
        shop.store.commit(&reader.branch).await.unwrap();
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
#[tokio::test(flavor = "multi_thread")] // Covers D11.
async fn cancelled_branch_releases_its_locks() {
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
