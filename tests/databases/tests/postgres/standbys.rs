//! The library reports only what the synchronous standbys have (T25).

use synod::inbox::store::{BaseStore as _, InboxStore as _};
use synod::resource::{FinishResult, ResourceError, ResourceManager as _};
use synod::steps::{Barrier, BarrierError, StepId, StepStore as _};
use synod::stores::postgres::{PostgresDatabase, PostgresOptions};
use synod::testing::Coordinator;
use synod_conformance::PrivateServer;
use synod_participant_core::step::Intent;
use synod_rigs::proxy::Proxy;
use synod_rigs::{STEP_TIMEOUT, eventually};
use synod_sdk_tests::standby;

use super::shared::deadlocks::{StockService, create_stock, intercept_cancellation};
use super::{PostgresShop, SELL, SERVER, open, run, text};
use crate::message_tables::delivery;
use crate::{CLUSTER_ID, branch, retry_until_ok};

#[tokio::test(flavor = "multi_thread")] // Covers T25.
async fn cancelled_wait_for_the_standby_is_no_success() {
    let server = PrivateServer::postgres().unwrap();
    let standby = standby::start_synchronous(&server).await;
    let mut shop = PostgresShop::new(&server).await;
    let store = shop.store.clone();
    let decided = shop.prepared(SELL).await;
    let barrier = Barrier::builder(&store, "payments").open().await.unwrap();
    let step = new_intent().id;
    let try_step = async || match barrier.on_try(step, &1, async |_| Ok(())).await {
        Ok(()) => Ok(()),
        Err(BarrierError::Resource(error)) => Err(error),
        Err(error) => panic!("{error}"),
    };
    let apply_message = async || {
        let (tx, found) = store
            .begin_deliveries("billing", &[&delivery("1", None)], STEP_TIMEOUT)
            .await?;
        PostgresDatabase::commit_local(tx).await.map(|()| found.is_new)
    };
    let check_nothing_succeeds = async || {
        let ((_, vote), commit, message, step, intent) = tokio::join!(
            shop.branch("SELECT 1"),
            store.commit(&decided),
            apply_message(),
            try_step(),
            store.insert_intent("steps", new_intent(), "{}".into()),
        );
        assert_unconfirmed("a prepare", vote);
        assert_unconfirmed("phase 2", commit);
        assert_unconfirmed("a message", message);
        assert_unconfirmed("a barrier", step);
        assert_unconfirmed("an intent", intent);
    };

    standby.kill().unwrap();
    standby::with_cancelled_waits(&server, check_nothing_succeeds()).await;

    // The repetitions find the rows of the first attempts. One standby has those, but two must.
    standby::set_names(&server, "ANY 2 (*)");
    standby.start().unwrap();
    standby::await_state(&server, "quorum").await;
    standby::with_cancelled_waits(&server, check_nothing_succeeds()).await;

    standby::set_names(&server, "*");
    standby::await_state(&server, "sync").await;
    assert_eq!(
        store.commit(&decided).await.unwrap(),
        FinishResult::AlreadyApplied
    );
    assert_eq!(apply_message().await.unwrap(), [false]);
    try_step().await.unwrap();
    assert_eq!(shop.count_of("bolt").await, "2");
    assert_eq!(
        store.in_doubt().await.unwrap().len(),
        2,
        "recovery finds the unconfirmed prepares"
    );

    // An ordinary role sees no positions.
    server.sql("CREATE USER clerk", None).unwrap();
    let url = server
        .create_database("ordinary")
        .unwrap()
        .replace("postgres@", "clerk@");
    let rejection = open(&url).await.unwrap_err().to_string();
    assert!(
        rejection.contains("GRANT pg_read_all_stats TO clerk"),
        "{rejection}"
    );
    server
        .sql(&PostgresOptions::default().ddl(Some("clerk")), Some("ordinary"))
        .unwrap();
    open(&url).await.unwrap();

    server.kill().unwrap();
    standby.sql("SELECT pg_promote()", None).unwrap();
    let promoted_url = shop.url.replace(server.url(), standby.url());
    let promoted = retry_until_ok(async || open(&promoted_url).await).await;
    assert_eq!(
        promoted.commit(&decided).await.unwrap(),
        FinishResult::AlreadyApplied
    );
}

#[tokio::test(flavor = "multi_thread")] // Covers T25.
async fn synchronous_commit_is_raised_whatever_the_url_and_the_work_have_set() {
    let mut shop = PostgresShop::new(&SERVER).await;
    // A deferred trigger runs as part of the prepare or the commit.
    let record_level = "CREATE TABLE levels (level TEXT); \
         CREATE FUNCTION record_level() RETURNS TRIGGER LANGUAGE plpgsql AS $$ BEGIN \
         INSERT INTO levels VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$; \
         CREATE CONSTRAINT TRIGGER record_level AFTER UPDATE ON items INITIALLY DEFERRED \
         FOR EACH ROW EXECUTE FUNCTION record_level()";
    run(&mut shop.admin, record_level).await.unwrap();
    let work = format!("SET synchronous_commit = off; {SELL}");
    let current_level = "current_setting('synchronous_commit')";
    for (level, expected) in [
        ("local", "on"),
        ("off", "on"),
        ("remote_write", "on"),
        ("remote_apply", "remote_apply"),
    ] {
        let url = format!("{}?options=-c%20synchronous_commit%3D{level}", shop.url);
        let store = PostgresDatabase::open(&url).await.unwrap();
        store.identity(Some(CLUSTER_ID)).await.unwrap();
        // Phase 2 has the level of its session, which the previous transaction must have restored.
        for _ in 0..2 {
            let context = branch(STEP_TIMEOUT);
            let mut tx = store.begin(&context).await.unwrap();
            assert_eq!(text(&mut tx, current_level).await, expected);
            run(&mut tx, &work).await.unwrap();
            store.prepare(&context, tx).await.unwrap();
            store.commit(&context.branch).await.unwrap();

            let mut tx = store.begin_local_within(STEP_TIMEOUT).await.unwrap();
            assert_eq!(text(&mut tx, current_level).await, expected);
            run(&mut tx, &work).await.unwrap();
            PostgresDatabase::commit_local(tx).await.unwrap();
        }
        let levels = text(&mut shop.admin, "SELECT string_agg(level, ' ') FROM levels").await;
        assert_eq!(levels, [expected; 4].join(" "), "{level}");
        run(&mut shop.admin, "DELETE FROM levels").await.unwrap();
    }
}

/// The victim waits in its prepare, for a deferred constraint. That wait ends just before the signal arrives, which therefore
/// makes the server report a prepare that the standby does not have.
#[tokio::test(flavor = "multi_thread")] // Covers T28.
async fn cancellation_that_reaches_a_victims_wait_for_the_standby_is_no_success() {
    let server = PrivateServer::postgres().unwrap();
    let standby = standby::start_synchronous(&server).await;
    let (coordinator, url) = (Coordinator::start().await.unwrap(), create_stock(&server).await);
    // The server's own detector would see this cycle too.
    let setup = "CREATE TABLE orders (id INT UNIQUE DEFERRABLE INITIALLY DEFERRED); ALTER ROLE ALL SET deadlock_timeout = '1h'";
    crate::query(&url, [setup]).await.unwrap();
    let proxy = Proxy::to(&url).await;
    let service = StockService::start(&coordinator, &proxy.url, PostgresOptions::default()).await;
    let [older, victim] = service.begin();
    for txn in [&older, &victim] {
        service.run(txn, "INSERT INTO orders VALUES (1)").await.unwrap();
    }
    service.run(&victim, SELL).await.unwrap();
    standby.kill().unwrap();

    let cancellation = intercept_cancellation(&proxy);
    let giving_up = async {
        tokio::select! {
            ended = service.run(&older, SELL) => panic!("the victim still has the lock: {ended:?}"),
            () = eventually("the victim is chosen", async || cancellation.get().map(drop)) => {}
        }
    };
    let both = async { tokio::join!(victim.commit(), giving_up) };
    let (committed, ()) = standby::with_cancelled_waits(&server, Box::pin(both)).await;
    assert!(
        matches!(committed, Err(synod::Error::Deadlock(_))),
        "{committed:?}"
    );
    assert_eq!(
        crate::query(&url, ["SELECT count(*) FROM orders"]).await.unwrap(),
        [["0"]]
    );
}

fn new_intent() -> Intent {
    let context = branch(STEP_TIMEOUT);
    Intent {
        id: StepId {
            branch: context.branch,
            number: 1,
        },
        deadline: context.deadline,
    }
}

#[track_caller]
fn assert_unconfirmed<T: std::fmt::Debug>(what: &str, result: Result<T, ResourceError>) {
    let error = result.expect_err(what);
    assert!(matches!(error, ResourceError::Unavailable(_)), "{what}: {error}");
    assert!(
        error.to_string().contains("standbys have not confirmed"),
        "{what}: {error}"
    );
}
