//! Tests that an unprepared transaction cannot block others indefinitely: deadlines, fencing tokens and
//! deadlocks. This file is a submodule of both `postgres` and `mysql`, so each test runs against both.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use synod::inbox::Inbox;
use synod::locks::FencingToken;
use synod::resource::{FencingStore as _, PrepareResult, ResourceError, ResourceManager as _};
use synod::testing::Coordinator;
use synod::{Attached, BoxError, BranchId, RetryOptions};
use synod_conformance::PrivateServer;
use synod_rigs::process::{ChildProcess, Signal, command};
use synod_rigs::{STEP_TIMEOUT, eventually};
use tokio::sync::Barrier;
use tokio::time::{sleep, timeout};

use super::connections::start_bystander;
use super::dialect::{Connection, Options, Store};
use super::{SELL, SERVER, connect, run};
use crate::{CLUSTER_ID, COUNT, branch, retry_until_ok};

const LONG_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a test watches a transaction that must not be terminated.
const OBSERVATION: Duration = Duration::from_secs(3);

fn is_postgres() -> bool {
    SERVER.url().starts_with("postgres:")
}

/// Creates a database with 3 bolts. Returns its URL for a role that has only the documented privileges.
pub(crate) async fn create_shop(server: &PrivateServer) -> String {
    let name = format!("blocking_{}", COUNT.fetch_add(1, Ordering::Relaxed));
    let url = server.create_database(&name).unwrap();
    Store::open(&url).await.unwrap();
    let role = match is_postgres() {
        true => format!(
            "CREATE ROLE {name} LOGIN; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public, synod TO {name}; \
             GRANT USAGE ON ALL SEQUENCES IN SCHEMA public, synod TO {name}; GRANT USAGE ON SCHEMA synod TO {name}"
        ),
        false => format!("CREATE USER {name}; {}", crate::mysql_grant(&name, "*")),
    };
    let items = "CREATE TABLE items (name VARCHAR(40) PRIMARY KEY, count BIGINT); INSERT INTO items VALUES ('bolt', 3)";
    run(&mut connect(&url).await, &format!("{items}; {role}"))
        .await
        .unwrap();
    let (scheme, address) = (url.split_once("//").unwrap().0, url.split_once('@').unwrap().1);
    format!("{scheme}//{name}@{address}")
}

async fn open(url: &str) -> Store {
    let store = Options::default()
        .lock_timeout(LONG_TIMEOUT)
        .open(url)
        .await
        .unwrap();
    store.identity(Some(CLUSTER_ID)).await.unwrap();
    store
}

async fn number(connection: &mut Connection, query: &'static str) -> Result<i64, sqlx::Error> {
    sqlx::query_scalar(query).fetch_one(connection).await
}

/// Instances of `locking_service` on one database.
struct LockingService {
    url: String,
    mode: &'static str,
    coordinator: Coordinator,
    logs: tempfile::TempDir,
}

impl LockingService {
    async fn new(mode: &'static str) -> Self {
        Self {
            url: create_shop(&SERVER).await,
            mode,
            coordinator: Coordinator::start().await.unwrap(),
            logs: tempfile::tempdir().unwrap(),
        }
    }

    async fn start(&self, name: &str, deadline_seconds: u64) -> ChildProcess {
        let mut service = command("locking_service");
        service.args([&self.url, self.mode, &deadline_seconds.to_string()]);
        service.env("COORDINATOR", self.coordinator.address());
        let mut process = ChildProcess::start(name, service, self.logs.path());
        process.line("ready").await;
        process
    }

    /// Waits until the row is unlocked, and checks that the sale was rolled back.
    async fn wait_for_row(&self, limit: Duration) {
        let mut connection = connect(&self.url).await;
        let locking = number(&mut connection, "SELECT count FROM items FOR UPDATE");
        let count = timeout(limit, locking).await.expect("the row is still locked");
        assert_eq!(count.unwrap(), 3);
    }
}

async fn check_server_timeout(mode: &'static str) {
    let service = LockingService::new(mode).await;
    let paused = service.start("paused", 6).await;
    paused.signal(Signal::STOP);
    service.wait_for_row(STEP_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_ends_the_branch_of_the_only_instance_when_it_is_paused() {
    check_server_timeout("branch").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_ends_the_handler_of_the_only_instance_when_it_is_paused() {
    check_server_timeout("inbox").await;
}

/// The server's idle timeout restarts at the last statement, and would end 15 s after the deadline.
async fn check_pause_just_before_the_deadline(mode: &'static str) {
    let service = LockingService::new(mode).await;
    let other = service.start("other", 0).await;
    let _bystander = start_bystander(&service.url).await;
    let since = Instant::now();
    let paused = service.start("paused", 15).await;
    let pause = async {
        sleep(Duration::from_secs(13)).await;
        paused.signal(Signal::STOP);
    };
    let wait = async {
        service.wait_for_row(Duration::from_secs(15 + 10)).await;
        assert!(
            since.elapsed() >= Duration::from_secs(15),
            "ended before its deadline"
        );
    };
    tokio::join!(pause, wait);
    // PostgreSQL 17 and later enforce the deadline themselves.
    if run(&mut connect(&service.url).await, "SHOW transaction_timeout")
        .await
        .is_err()
    {
        let is_warning = |line: &str| line.contains("WARN") && line.contains("outlived its deadline");
        eventually("the other instance logs a warning", async || {
            other.log_output().lines().any(is_warning)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_instance_ends_a_branch_that_is_paused_just_before_its_deadline() {
    check_pause_just_before_the_deadline("branch").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_instance_ends_a_handler_that_is_paused_just_before_its_deadline() {
    check_pause_just_before_the_deadline("inbox").await;
}

async fn connection_id(connection: &mut Connection) -> i64 {
    let query = match is_postgres() {
        true => "SELECT pg_backend_pid()::bigint",
        false => "SELECT CAST(CONNECTION_ID() AS SIGNED)",
    };
    number(connection, query).await.unwrap()
}

async fn is_connected(url: &str, id: i64) -> bool {
    if !is_postgres() {
        let mut connection = <sqlx::MySqlConnection as sqlx::Connection>::connect(url)
            .await
            .unwrap();
        let found = crate::mysql_connections(&mut connection, "Id", &id.to_string()).await;
        return !found.unwrap().is_empty();
    }
    let count = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM pg_stat_activity WHERE pid = $1");
    count.bind(id).fetch_one(&mut connect(url).await).await.unwrap() == 1
}

/// T8: an expired deadline ends neither a prepared branch nor whatever its connection does next.
#[tokio::test(flavor = "multi_thread")]
async fn deadline_spares_prepared_branches_and_reused_connections() {
    let url = create_shop(&SERVER).await;
    let _other_instance = Inbox::builder(&open(&url).await, "shop")
        .handle("sales", async |_, _| Ok(()))
        .open()
        .await
        .unwrap();
    let (preparing, idle, reused) = (open(&url).await, open(&url).await, open(&url).await);
    let deadline = Duration::from_secs(4);

    let context = branch(deadline);
    let mut tx = preparing.begin(&context).await.unwrap();
    run(&mut tx, SELL).await.unwrap();
    let mut ids = vec![connection_id(&mut tx).await];
    let Ok(PrepareResult::Durable) = preparing.prepare(&context, tx).await else {
        panic!("the branch was not prepared");
    };
    for store in [&idle, &reused] {
        let context = branch(deadline);
        let mut tx = store.begin(&context).await.unwrap();
        ids.push(connection_id(&mut tx).await);
        store.prepare(&context, tx).await.unwrap();
        store.abort(&context.branch).await.unwrap();
    }
    // A read-only branch returns its connection in the background.
    sleep(Duration::from_secs(1)).await;
    let mut next = reused.begin(&branch(LONG_TIMEOUT)).await.unwrap();
    let mut connected = Vec::new();
    for id in ids {
        connected.extend(is_connected(&url, id).await.then_some(id));
    }

    sleep(deadline + 2 * OBSERVATION).await;
    for id in connected {
        assert!(is_connected(&url, id).await);
    }
    preparing.commit(&context.branch).await.unwrap();
    assert_eq!(number(&mut next, "SELECT count FROM items").await.unwrap(), 2);
}

/// Begins a local transaction on a new connection, and records a fencing token in it.
async fn fence(store: &Store, url: &str, token: u64) -> Result<Connection, ResourceError> {
    let mut connection = connect(url).await;
    run(&mut connection, "BEGIN").await?;
    store
        .record_token(&mut connection, "stock", FencingToken(token))
        .await?;
    Ok(connection)
}

/// Prepares a branch that has recorded a fencing token. Returns it with its connection's id.
async fn prepare_fenced(store: &Store, token: u64) -> (BranchId, i64) {
    let context = branch(LONG_TIMEOUT);
    let mut tx = store.begin(&context).await.unwrap();
    store
        .record_token(&mut tx, "stock", FencingToken(token))
        .await
        .unwrap();
    run(&mut tx, SELL).await.unwrap();
    let id = connection_id(&mut tx).await;
    match store.prepare(&context, tx).await {
        Ok(PrepareResult::Durable) => (context.branch, id),
        vote => panic!("{vote:?}"),
    }
}

/// I1: the blocker first inserts the lock's row, then updates it, and finally has a token that is already stale.
#[tokio::test(flavor = "multi_thread")] // Covers I1.
async fn newer_token_ends_the_unprepared_transaction_that_blocks_it() {
    let url = create_shop(&SERVER).await;
    let store = open(&url).await;
    let large = 1 << 40;
    for (older, newer) in [(1, 2), (u64::from(u32::MAX), large), (3, large)] {
        let mut paused = fence(&store, &url, older).await.unwrap();
        run(&mut paused, SELL).await.unwrap();
        let successor = timeout(STEP_TIMEOUT, fence(&store, &url, newer)).await;
        let mut successor = successor.expect("the successor is still blocked").unwrap();
        run(&mut successor, "COMMIT").await.unwrap();
        run(&mut paused, "COMMIT")
            .await
            .expect_err("the connection was terminated");
        assert_eq!(
            number(&mut successor, "SELECT count FROM items").await.unwrap(),
            3
        );
    }
}

#[tokio::test(flavor = "multi_thread")] // Covers I1.
async fn token_waits_for_a_transaction_with_an_equal_or_newer_token() {
    let url = create_shop(&SERVER).await;
    let store = open(&url).await;
    let mut previous = fence(&store, &url, 1).await.unwrap();
    run(&mut previous, "COMMIT; BEGIN").await.unwrap();
    let mut holder = fence(&store, &url, 5).await.unwrap();
    let waiters = async { tokio::join!(fence(&store, &url, 4), fence(&store, &url, 5)) };
    timeout(OBSERVATION, waiters).await.expect_err("both are blocked");
    run(&mut holder, "COMMIT").await.unwrap();
    run(&mut previous, "COMMIT").await.unwrap();
}

/// T8, I1: only its outcome finishes a prepared branch.
#[tokio::test(flavor = "multi_thread")] // Covers I1.
async fn newer_token_waits_for_a_prepared_branch() {
    let url = create_shop(&SERVER).await;
    let store = open(&url).await;
    let (prepared, id) = prepare_fenced(&store, 1).await;
    let mut successor = std::pin::pin!(fence(&store, &url, 2));
    timeout(OBSERVATION, &mut successor)
        .await
        .expect_err("the successor is blocked");
    assert!(is_connected(&url, id).await);
    store.commit(&prepared).await.unwrap();
    let mut successor = successor.await.unwrap();
    assert_eq!(
        number(&mut successor, "SELECT count FROM items").await.unwrap(),
        2
    );
}

/// I1: when MariaDB restarts, a prepared branch keeps only the locks of rows that it changed.
#[tokio::test(flavor = "multi_thread")] // Covers I1.
async fn prepared_branch_that_repeated_its_token_blocks_a_newer_one_after_a_restart() {
    let server = if is_postgres() {
        PrivateServer::postgres()
    } else {
        crate::start_mysql()
    };
    let server = server.unwrap();
    let url = create_shop(&server).await;
    let store = open(&url).await;
    let (first, _) = prepare_fenced(&store, 1).await;
    store.commit(&first).await.unwrap();
    let (second, _) = prepare_fenced(&store, 1).await;
    server.stop().unwrap();
    server.start().unwrap();

    let mut successor = std::pin::pin!(fence(&store, &url, 2));
    timeout(OBSERVATION, &mut successor)
        .await
        .expect_err("the successor is blocked");
    retry_until_ok(async || store.commit(&second).await).await;
    let mut successor = successor.await.unwrap();
    assert_eq!(
        number(&mut successor, "SELECT count FROM items").await.unwrap(),
        1
    );
}

/// Each transaction waits on a different connection than the one that holds its lock, so no server sees a cycle.
/// On MariaDB, and on MySQL without the optional privileges as here, the lock timeout ends the deadlock.
#[tokio::test(flavor = "multi_thread")] // Covers C15.
async fn both_transactions_of_a_deadlock_across_two_databases_commit_after_a_retry() {
    let coordinator = Coordinator::start().await.unwrap();
    let participant = coordinator.participant().await.unwrap();
    let attach = async || {
        let options = Options::default().lock_timeout(Duration::from_secs(1));
        let url = create_shop(&SERVER).await;
        (
            participant
                .attach(options.open(&url).await.unwrap())
                .await
                .unwrap(),
            url,
        )
    };
    let ((left, left_url), (right, right_url)) = (attach().await, attach().await);
    let (both_hold_a_lock, attempt_count) = (Barrier::new(2), AtomicU32::new(0));
    let sell = async |first: &Attached<Store>, second: &Attached<Store>| {
        let work = participant.transaction_with(RetryOptions::default(), async |txn| {
            let is_first_attempt = attempt_count.fetch_add(1, Ordering::Relaxed) < 2;
            let mut tx = txn.begin(first).await?;
            run(&mut tx, SELL).await?;
            tx.end();
            if is_first_attempt {
                both_hold_a_lock.wait().await;
            }
            let mut tx = txn.begin(second).await?;
            run(&mut tx, SELL).await?;
            tx.end();
            Ok::<_, BoxError>(())
        });
        work.await.unwrap();
    };
    let sales = async { tokio::join!(sell(&left, &right), sell(&right, &left)) };
    timeout(STEP_TIMEOUT, sales)
        .await
        .expect("both transactions commit");
    assert!(attempt_count.into_inner() > 2);
    for url in [left_url, right_url] {
        let mut connection = connect(&url).await;
        let count = number(&mut connection, "SELECT count FROM items FOR UPDATE").await;
        assert_eq!(count.unwrap(), 1);
    }
}
