//! The deadlock detector (T28) and the pool's queue. This file is a submodule of both `postgres` and `mysql`.
//!
//! All timeouts outlast the tests, so only the detector can end a deadlock.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use reqwest::header::HeaderMap;
use reqwest::{Method, StatusCode};
use synod::resource::ResourceError;
use synod::testing::Coordinator;
use synod::{
    Attached, BoxError, Error, Participant, RetryOptions, Transaction, TransactionHandle, TransactionOptions,
    is_retryable,
};
use synod_conformance::PrivateServer;
use synod_rigs::proxy::{Proxy, RequestFault};
use synod_rigs::{STEP_TIMEOUT, eventually};
use tokio::sync::Barrier;
use tokio::time::{Instant, sleep, timeout};

use super::dialect::{COUNT_BLOCKED, Options, Store};
use super::{SERVER, connect, run};
use crate::{COUNT, query};

const LONG_TIMEOUT: Duration = Duration::from_secs(300);

fn is_postgres() -> bool {
    SERVER.url().starts_with("postgres:")
}

/// MariaDB has only the timeout for row locks, which `blocking.rs` tests.
pub(crate) fn has_lock_views() -> bool {
    is_postgres() || !crate::is_mariadb()
}

pub(crate) fn sell(item: &str) -> String {
    format!("UPDATE items SET count = count - 1 WHERE name = '{item}'")
}

/// Creates a database with 100 bolts and 100 nuts, and returns its URL.
pub(crate) async fn create_stock(server: &PrivateServer) -> String {
    let name = format!("deadlocks_{}", COUNT.fetch_add(1, Ordering::Relaxed));
    let url = server.create_database(&name).unwrap();
    let items = "CREATE TABLE items (name VARCHAR(40) PRIMARY KEY, count BIGINT); \
                 INSERT INTO items VALUES ('bolt', 100), ('nut', 100)";
    query(&url, [items]).await.unwrap();
    url
}

/// Returns the numbers of bolts and nuts, once their rows are free.
async fn stock(url: &str) -> Vec<String> {
    let [counts] = query(url, ["SELECT count FROM items ORDER BY name FOR UPDATE"])
        .await
        .unwrap();
    counts
}

async fn await_blocked(url: &str) {
    let is_blocked = async || (query(url, [COUNT_BLOCKED]).await.ok()? != [["0"]]).then_some(());
    eventually("a statement waits for a lock", is_blocked).await;
}

async fn resolved<A, B>(first: impl Future<Output = A>, second: impl Future<Output = B>) -> (A, B) {
    let both = Box::pin(futures::future::join(first, second));
    timeout(STEP_TIMEOUT, both)
        .await
        .expect("the deadlock is resolved")
}

#[track_caller]
fn assert_deadlock(error: &Error) {
    assert!(
        matches!(error, Error::Deadlock(_)) && is_retryable(error),
        "{error}"
    );
}

/// A process of a service.
pub(crate) struct StockService {
    participant: Participant,
    database: Attached<Store>,
    is_shared: bool,
}

impl StockService {
    pub(crate) async fn start(coordinator: &Coordinator, url: &str, options: Options) -> Self {
        let participant = coordinator.participant().await.unwrap();
        let options = options.lock_timeout(LONG_TIMEOUT).acquire_timeout(LONG_TIMEOUT);
        let database = participant
            .attach(options.open(url).await.unwrap())
            .await
            .unwrap();
        Self {
            participant,
            database,
            is_shared: false,
        }
    }

    /// Begins transactions, and returns the oldest first.
    pub(crate) fn begin<const N: usize>(&self) -> [Transaction; N] {
        let options = TransactionOptions::default().deadline(LONG_TIMEOUT);
        let mut all = [(); N].map(|()| self.participant.begin_with(options).unwrap());
        all.sort_by_key(|txn| txn.gtid());
        all
    }

    /// Runs a statement in a scope of this process. The branch continues even if the statement fails.
    pub(crate) async fn run(&self, txn: &TransactionHandle, sql: &str) -> Result<(), BoxError> {
        let mut tx = match self.is_shared {
            true => txn.begin_shared(&self.database).await?,
            false => txn.begin(&self.database).await?,
        };
        let result = run(&mut tx, sql).await;
        tx.end();
        Ok(result?)
    }

    /// Calls a handler that sells the item.
    async fn call(&self, txn: &TransactionHandle, key: &str, item: &str) -> Result<(), Error> {
        self.call_sql(txn, key, &sell(item)).await
    }

    /// Calls a handler that is independent by `key`, runs the statement, and reports success whatever happens.
    async fn call_sql(&self, txn: &TransactionHandle, key: &str, sql: &str) -> Result<(), Error> {
        let call = txn.start_call(&Method::POST, "stock")?;
        let (result, headers) = self.serve(&call.headers(), key, sql).await;
        let status = result
            .as_ref()
            .map_or_else(synod::http_status, |()| StatusCode::OK);
        result.and(call.complete(status, &headers))
    }

    async fn serve(&self, headers: &HeaderMap, key: &str, sql: &str) -> (Result<(), Error>, HeaderMap) {
        let accepted = self
            .participant
            .accept_call(&Method::POST, headers)
            .unwrap()
            .unwrap();
        let call = accepted.join();
        call.independent_by(key).unwrap();
        let handler = async { _ = self.run(&call, sql).await };
        Box::pin(accepted.serve(handler, |()| None)).await
    }
}

/// Returns a database with two processes. The second finds it already bound to the coordinator.
async fn start_instances() -> (Coordinator, String, [StockService; 2]) {
    let (coordinator, url) = (Coordinator::start().await.unwrap(), create_stock(&SERVER).await);
    let start = async || StockService::start(&coordinator, &url, Options::default()).await;
    let instances = [start().await, start().await];
    (coordinator, url, instances)
}

#[tokio::test(flavor = "multi_thread")] // Covers T28.
async fn victim_is_told_the_other_transaction_and_the_databases() {
    let coordinator = Coordinator::start().await.unwrap();
    for (wait, max_connections, is_shared) in [
        ("a lock in", 4, false),
        ("a lock in", 4, true),
        ("a connection to", 1, false),
        ("a connection to", 1, true),
    ] {
        if max_connections > 1 && !has_lock_views() {
            continue;
        }
        let urls = [create_stock(&SERVER).await, create_stock(&SERVER).await];
        let start = async |url, name| {
            let options = Options::default().name(name).max_connections(max_connections);
            StockService {
                is_shared,
                ..StockService::start(&coordinator, url, options).await
            }
        };
        let (left, right) = (start(&urls[0], "left").await, start(&urls[1], "right").await);
        let [older] = left.begin();
        left.run(&older, &sell("bolt")).await.unwrap();
        sleep(Duration::from_millis(2)).await;
        let [younger] = right.begin();
        right.run(&younger, &sell("bolt")).await.unwrap();

        let losing = async {
            assert_deadlock(&left.call(&younger, "bolt", "bolt").await.unwrap_err());
            younger.commit().await.unwrap_err()
        };
        let (survived, error) = resolved(right.call(&older, "bolt", "bolt"), losing).await;
        survived.unwrap();
        let expected = format!(
            "deadlock: this transaction waited for {wait} left, behind the transaction {}, which waited for {wait} right, \
             behind this transaction; run the transaction again",
            older.gtid()
        );
        assert_eq!(error.to_string(), expected);
        older.commit().await.unwrap();
        for url in &urls {
            assert_eq!(stock(url).await, ["99", "100"]);
        }
    }
}

/// A row of the stock, or a fenced lock.
#[derive(Clone, Copy)]
enum Resource {
    Row,
    Lock(&'static str),
}

#[tokio::test(flavor = "multi_thread")] // Covers T28.
async fn cycle_through_fenced_locks_has_one_victim_which_is_retried() {
    let (_coordinator, url, [first, second]) = start_instances().await;
    for [one, other] in [
        [Resource::Lock("a"), Resource::Lock("b")],
        [Resource::Lock("c"), Resource::Row],
    ] {
        if matches!(other, Resource::Row) && !has_lock_views() {
            continue;
        }
        let (both_hold_one, attempt_count, errors) =
            (Barrier::new(2), AtomicU32::new(0), Mutex::new(Vec::new()));
        let take_both = async |service: &StockService, resources: [Resource; 2]| {
            let lease = service.participant.lease(LONG_TIMEOUT).await.unwrap();
            let options = RetryOptions::default().max_attempts(1);
            let attempt = || {
                service.participant.transaction_with(options, async |txn| {
                    let is_first_attempt = attempt_count.fetch_add(1, Ordering::Relaxed) < 2;
                    for (index, resource) in resources.into_iter().enumerate() {
                        if index == 1 && is_first_attempt {
                            both_hold_one.wait().await;
                        }
                        match resource {
                            Resource::Row => service.run(&txn, &sell("bolt")).await?,
                            Resource::Lock(name) => txn.require(&lease.lock(name).await?)?,
                        }
                    }
                    Ok::<_, BoxError>(())
                })
            };
            while let Err(error) = attempt().await {
                assert_deadlock(error.downcast_ref().unwrap_or_else(|| panic!("{error}")));
                errors.lock().unwrap().push(error.to_string());
                // The survivor takes what the victim has released.
                sleep(Duration::from_millis(500)).await;
            }
        };
        resolved(take_both(&first, [one, other]), take_both(&second, [other, one])).await;
        let errors = errors.into_inner().unwrap();
        assert!(
            matches!(&errors[..], [error] if error.contains("this transaction waited for the lock `")),
            "{errors:?}"
        );
    }
    assert_eq!(stock(&url).await[0], if has_lock_views() { "98" } else { "100" });
}

/// The holder would keep its lock through every retry, so the waiter must be the victim although it is older.
#[tokio::test(flavor = "multi_thread")] // Covers T28.
async fn holder_of_a_lock_from_before_its_transaction_is_not_the_victim() {
    if !has_lock_views() {
        return;
    }
    let (_coordinator, url, [first, second]) = start_instances().await;
    let lease = first.participant.lease(LONG_TIMEOUT).await.unwrap();
    let lock = lease.lock("billing").await.unwrap();
    let has_row = Barrier::new(2);
    let waiting = second
        .participant
        .transaction_with(RetryOptions::default().max_attempts(1), async |txn| {
            second.run(&txn, &sell("bolt")).await?;
            has_row.wait().await;
            Ok::<_, BoxError>(lease.lock("billing").await?)
        });
    let holding = async {
        has_row.wait().await;
        let [txn] = first.begin();
        txn.require(&lock).unwrap();
        first.run(&txn, &sell("bolt")).await.unwrap();
        txn.commit().await.unwrap();
    };
    assert_deadlock(
        resolved(waiting, holding)
            .await
            .0
            .unwrap_err()
            .downcast_ref()
            .unwrap(),
    );
    assert_eq!(stock(&url).await, ["99", "100"]);
}

/// The chain of waits leads from the younger transaction back to its own prepared branch, but no sibling is to blame.
#[tokio::test(flavor = "multi_thread")] // Covers T28.
async fn victim_cannot_commit_by_ignoring_its_error_or_discarding_its_branch() {
    if !has_lock_views() {
        return;
    }
    let (_coordinator, url, [first, second]) = start_instances().await;
    let [older, younger] = second.begin();
    first.call(&younger, "bolt", "bolt").await.unwrap();
    second.run(&older, &sell("nut")).await.unwrap();

    let losing = async {
        younger.independent_by("nut").unwrap();
        assert!(is_retryable(
            &second.run(&younger, &sell("nut")).await.unwrap_err()
        ));
        younger.discard_branch(&second.database).unwrap();
        assert_deadlock(&younger.commit().await.unwrap_err());
    };
    resolved(second.run(&older, &sell("bolt")), losing)
        .await
        .0
        .unwrap();
    older.commit().await.unwrap();
    assert_eq!(stock(&url).await, ["99", "99"]);
}

#[tokio::test(flavor = "multi_thread")] // Covers T28.
async fn waiting_for_the_own_transaction_is_final_only_behind_another_call() {
    if !has_lock_views() {
        return;
    }
    let (_coordinator, url, [first, second]) = start_instances().await;
    let [with_sibling, with_duplicate, with_local] = first.begin();

    first.call(&with_sibling, "one", "bolt").await.unwrap();
    let failed = timeout(STEP_TIMEOUT, second.call(&with_sibling, "other", "bolt")).await;
    let error = failed.unwrap().unwrap_err();
    assert!(matches!(error, Error::SiblingLock), "{error}");
    assert!(!is_retryable(&error) && !is_retryable(&with_sibling.commit().await.unwrap_err()));

    let call = with_duplicate.start_call(&Method::POST, "stock").unwrap();
    let (_, votes) = first.serve(&call.headers(), "bolt", &sell("bolt")).await;
    let repeated = timeout(STEP_TIMEOUT, second.serve(&call.headers(), "bolt", &sell("bolt"))).await;
    assert_deadlock(&repeated.unwrap().0.unwrap_err());
    call.complete(StatusCode::OK, &votes).unwrap();
    with_duplicate.commit().await.unwrap();

    first.call(&with_local, "bolt", "bolt").await.unwrap();
    let mut local = connect(&url).await;
    run(&mut local, &format!("BEGIN; {}", sell("nut"))).await.unwrap();
    let losing = async {
        assert_deadlock(&second.call(&with_local, "nut", "nut").await.unwrap_err());
        drop(with_local);
    };
    resolved(run(&mut local, &format!("{}; COMMIT", sell("bolt"))), losing)
        .await
        .0
        .unwrap();
    assert_eq!(stock(&url).await, ["98", "99"]);
}

/// PostgreSQL reports every prepared blocker with the same pid.
#[tokio::test(flavor = "multi_thread")] // Covers T28.
async fn sibling_with_a_compatible_table_lock_is_not_the_blocker() {
    if !is_postgres() {
        return;
    }
    let (_coordinator, url, [first, second]) = start_instances().await;
    let [writer, reader] = first.begin();
    first.call(&writer, "bolt", "bolt").await.unwrap();
    // The server lists locks in no particular order, so several siblings make a wrong choice likely.
    for key in 0..8 {
        let read = format!("CREATE TABLE copy_{key} AS SELECT * FROM items");
        first.call_sql(&reader, &key.to_string(), &read).await.unwrap();
    }
    let locking = second.call_sql(&reader, "all", "LOCK TABLE items IN SHARE MODE");
    let holding = async {
        await_blocked(&url).await;
        sleep(Duration::from_millis(500)).await;
        writer.commit().await.unwrap();
    };
    resolved(locking, holding).await.0.unwrap();
    reader.commit().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")] // Covers T28.
async fn victim_is_not_retried_if_its_work_may_have_committed_another_transaction() {
    if !has_lock_views() {
        return;
    }
    let (_coordinator, _, [first, second]) = start_instances().await;
    let [other] = first.begin();
    let running = first.participant.transaction(async |txn| {
        let call = txn.start_call(&Method::POST, "stock")?;
        first.serve(&call.headers(), "bolt", &sell("bolt")).await.0?;
        let (repeated, votes) = second.serve(&call.headers(), "bolt", &sell("bolt")).await;
        assert_deadlock(&repeated.unwrap_err());
        call.fail("the victim's response", true, Some(&votes));
        Err::<(), _>(Error::Unknown {
            gtid: other.gtid(),
            message: "its response was lost".to_owned(),
        })
    });
    let error = Box::pin(running).await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread")] // Covers T28.
async fn queue_behind_a_slow_holder_has_no_victim() {
    let (coordinator, url) = (Coordinator::start().await.unwrap(), create_stock(&SERVER).await);
    let service = StockService::start(&coordinator, &url, Options::default().max_connections(4)).await;
    let [waiters @ .., holder] = service.begin::<13>();
    service.call(&holder, "bolt", "bolt").await.unwrap();
    let waiting = join_all(waiters.map(async |txn| {
        service.call(&txn, "bolt", "bolt").await.unwrap();
        sleep(Duration::from_millis(60)).await;
        txn.commit().await.unwrap();
    }));
    let holding = async {
        await_blocked(&url).await;
        sleep(Duration::from_millis(500)).await;
        holder.commit().await.unwrap();
    };
    resolved(waiting, holding).await;
    assert_eq!(stock(&url).await, ["87", "100"]);
}

/// Holds back the next cancellation that passes the proxy, and keeps its statement.
pub(crate) fn intercept_cancellation(proxy: &Proxy) -> Arc<OnceLock<String>> {
    let statement = Arc::new(OnceLock::new());
    let captured = statement.clone();
    proxy.arm(RequestFault::Silence, move |request| {
        let text = String::from_utf8_lossy(request);
        let start = text
            .find("SELECT pg_cancel_backend")
            .or_else(|| text.find("KILL QUERY"));
        start.is_some_and(|start| {
            captured
                .set(text[start..].trim_end_matches('\0').to_owned())
                .is_ok()
        })
    });
    statement
}

#[tokio::test(flavor = "multi_thread")] // Covers T28.
async fn late_cancellation_neither_saves_its_victim_nor_hits_the_next_transaction() {
    if !has_lock_views() {
        return;
    }
    let (coordinator, url) = (Coordinator::start().await.unwrap(), create_stock(&SERVER).await);
    let proxy = Proxy::to(&url).await;
    let proxied_url = format!(
        "{}{}",
        proxy.url,
        if is_postgres() { "" } else { "?ssl-mode=disabled" }
    );
    let direct = StockService::start(&coordinator, &url, Options::default()).await;
    let proxied = StockService::start(&coordinator, &proxied_url, Options::default()).await;
    let [older, victim, holder, next] = proxied.begin();
    direct.call(&older, "nut", "nut").await.unwrap();
    proxied.run(&victim, &sell("bolt")).await.unwrap();

    let cancellation = intercept_cancellation(&proxy);
    let giving_up = async {
        tokio::select! {
            ended = direct.call(&older, "bolt", "bolt") => panic!("the victim still has the lock: {ended:?}"),
            () = eventually("the victim is chosen", async || cancellation.get().map(drop)) => {}
        }
        drop(older);
    };
    resolved(proxied.run(&victim, &sell("nut")), giving_up)
        .await
        .0
        .unwrap();
    assert_deadlock(&victim.commit().await.unwrap_err());

    direct.call(&holder, "bolt", "bolt").await.unwrap();
    let cancelling = async {
        await_blocked(&url).await;
        // MySQL reports that the connection is gone.
        let cancelled = query(&url, [cancellation.get().unwrap()]).await;
        assert!(!is_postgres() || cancelled.unwrap()[0].is_empty());
        holder.commit().await.unwrap();
    };
    resolved(proxied.run(&next, &sell("bolt")), cancelling)
        .await
        .0
        .unwrap();
    next.commit().await.unwrap();
    assert_eq!(stock(&url).await, ["98", "100"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn pool_serves_the_oldest_transaction_first_and_refuses_one_that_would_wait_too_long() {
    let (coordinator, url) = (Coordinator::start().await.unwrap(), create_stock(&SERVER).await);
    let service = StockService::start(&coordinator, &url, Options::default().max_connections(1)).await;
    let [first, second, third, holder] = service.begin();
    let expected = [first.gtid(), second.gtid(), third.gtid()];
    service.run(&holder, &sell("bolt")).await.unwrap();

    let served = Mutex::new(Vec::new());
    let waiting = join_all([third, first, second].map(async |txn| {
        service.run(&txn, &sell("nut")).await.unwrap();
        served.lock().unwrap().push(txn.gtid());
    }));
    let refusing = async {
        let error = eventually("a hurried transaction is refused without a wait", async || {
            let options = TransactionOptions::default().deadline(Duration::from_secs(2));
            let txn = service.participant.begin_with(options).unwrap();
            let error = txn.begin(&service.database).now_or_never()?.unwrap_err();
            matches!(
                error,
                Error::Resource {
                    source: ResourceError::Overloaded,
                    ..
                }
            )
            .then_some(error)
        });
        assert!(is_retryable(&error.await));
        holder.commit().await.unwrap();
    };
    resolved(waiting, refusing).await;
    assert_eq!(served.into_inner().unwrap(), expected);
}

/// Without the reserved connection, a backlog of initiators would fill both pools again after each victim.
#[tokio::test(flavor = "multi_thread")] // Covers T28.
async fn initiators_leave_a_connection_for_5_s_after_a_callee_has_deadlocked_in_the_pool() {
    const READ: &str = "SELECT 1";
    let coordinator = Coordinator::start().await.unwrap();
    let start = async |max_connections| {
        let options = Options::default().max_connections(max_connections);
        StockService::start(&coordinator, &create_stock(&SERVER).await, options).await
    };
    let (east, west) = (start(2).await, start(1).await);
    let [first, second, third] = east.begin();
    sleep(Duration::from_millis(2)).await;
    let [youngest] = west.begin();
    for (service, txn) in [(&east, &first), (&east, &second), (&west, &youngest)] {
        service.run(txn, READ).await.unwrap();
    }

    let began_at = Instant::now();
    let surviving = join_all([&first, &second].map(|txn| west.call_sql(txn, "key", READ)));
    let losing = async {
        assert_deadlock(&east.call_sql(&youngest, "key", READ).await.unwrap_err());
        drop(youngest);
    };
    let (results, ()) = resolved(surviving, losing).await;
    results.into_iter().for_each(Result::unwrap);

    second.commit().await.unwrap();
    let admitted = timeout(STEP_TIMEOUT, east.run(&third, READ)).await;
    admitted.expect("the reservation ends").unwrap();
    assert!(began_at.elapsed() >= Duration::from_secs(5));
}
