//! Tests of the guard that `begin` returns, with a participant and a coordinator. This file is a submodule of
//! both `postgres` and `mysql`, so each test runs against both databases.

use std::error::Error as _;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::TryStreamExt as _;
use sqlx::{AssertSqlSafe, Connection as _};
use synod::resource::ResourceManager as _;
use synod::testing::Coordinator;
use synod::{Attached, BoxError, Error, Participant, RetryOptions, Transaction, TransactionOptions};
use synod_rigs::{STEP_TIMEOUT, eventually};
use synod_snapshots::{assert_snapshot, without_numbers};
use tokio::sync::Barrier;
use tokio::time::timeout;

use super::dialect::{self, Connection, Options, Store};
use super::{SELL, SERVER, connect, run};
use crate::{COUNT, poll_at_most};

const SELL_NUT: &str = "UPDATE items SET count = count - 1 WHERE name = 'nut'";
const STOCK: i64 = 1_000_000;

/// Exceeds [`STEP_TIMEOUT`], so that neither the deadline nor the lock timeout can hide a leak.
const LONG_TIMEOUT: Duration = Duration::from_secs(300);

/// The deadline in tests that wait for it.
const SHORT_DEADLINE: Duration = Duration::from_secs(2);

/// A participant whose database has the items `bolt` and `nut`.
struct AttachedShop {
    coordinator: Coordinator,
    participant: Participant,
    database: Attached<Store>,
    url: String,
    /// A connection that belongs to no branch.
    admin: Connection,
}

impl AttachedShop {
    async fn new(max_connections: u32) -> Self {
        let name = format!("guards_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let url = SERVER.create_database(&name).unwrap();
        let mut admin = connect(&url).await;
        let items = format!(
            "CREATE TABLE items (name VARCHAR(40) PRIMARY KEY, count BIGINT); \
             INSERT INTO items VALUES ('bolt', {STOCK}), ('nut', 0)"
        );
        run(&mut admin, &items).await.unwrap();
        let coordinator = Coordinator::start().await.unwrap();
        let (participant, database) = attach(&coordinator, &url, max_connections).await;
        Self {
            coordinator,
            participant,
            database,
            url,
            admin,
        }
    }

    fn begin(&self, deadline: Duration) -> Transaction {
        let options = TransactionOptions::default().deadline(deadline);
        self.participant
            .begin_with(options.visibility_timeout(STEP_TIMEOUT))
            .unwrap()
    }

    /// Sells a bolt in a new transaction that has a short deadline, and returns it with its guard.
    async fn begin_expiring_sale(&self) -> (Transaction, synod::BranchTransaction<Store>) {
        eventually("a sale finishes before its deadline", async || {
            let txn = self.begin(SHORT_DEADLINE);
            let mut tx = txn.begin(&self.database).await.ok()?;
            run(&mut tx, SELL).await.ok()?;
            Some((txn, tx))
        })
        .await
    }

    /// Checks that exactly `sold_count` bolts are sold, and then sells another one in a new transaction. That
    /// needs a free connection, on which the branch is atomic, and the row's lock.
    async fn check_next_sale(&mut self, sold_count: &mut i64) {
        let txn = self.begin(LONG_TIMEOUT);
        let sale = async {
            let mut tx = txn.begin(&self.database).await.unwrap();
            run(&mut tx, SELL).await.unwrap();
            assert_eq!(sold(&mut tx).await, *sold_count + 1);
            tx.end();
        };
        timeout(STEP_TIMEOUT, sale)
            .await
            .expect("the connection and the lock are free");
        assert_eq!(sold(&mut self.admin).await, *sold_count);
        assert!(txn.commit().await.unwrap().is_visible());
        *sold_count += 1;
        assert_eq!(sold(&mut self.admin).await, *sold_count);
    }

    /// Checks that a pool of one connection has left no prepared branch and no other connections behind.
    async fn check_no_leaks(mut self) {
        // One for the branch, one pinned to a prepared branch, two for phase 2, and `admin`.
        const MAX_CONNECTIONS: i64 = 5;
        assert_eq!(self.database.in_doubt().await.unwrap(), []);
        eventually("the abandoned connections are closed", async || {
            number(&mut self.admin, dialect::COUNT_CONNECTIONS).await <= MAX_CONNECTIONS
        })
        .await;
    }

    /// Drives `work` until one of its statements waits for a lock, and then drops it.
    async fn drop_when_blocked<T: std::fmt::Debug>(&self, work: impl Future<Output = T>) {
        let mut observer = connect(&self.url).await;
        let blocked = eventually("a statement is blocked", async || {
            number(&mut observer, dialect::COUNT_BLOCKED).await > 0
        });
        tokio::select! {
            result = work => panic!("the work was not blocked: {result:?}"),
            () = blocked => {}
        }
    }

    /// Returns a connection whose transaction holds the lock on the row `nut`.
    async fn lock_nut(&self) -> Connection {
        let mut holder = connect(&self.url).await;
        run(&mut holder, &format!("BEGIN; {SELL_NUT}")).await.unwrap();
        holder
    }
}

async fn attach(
    coordinator: &Coordinator,
    url: &str,
    max_connections: u32,
) -> (Participant, Attached<Store>) {
    let participant = coordinator.participant().await.unwrap();
    let options = Options::default().max_connections(max_connections);
    let store = options
        .acquire_timeout(LONG_TIMEOUT)
        .lock_timeout(LONG_TIMEOUT)
        .open(url)
        .await
        .unwrap();
    let database = participant.attach(store).await.unwrap();
    (participant, database)
}

async fn number(connection: &mut Connection, query: &'static str) -> i64 {
    sqlx::query_scalar(query).fetch_one(connection).await.unwrap()
}

/// Returns the number of bolts sold, as this connection sees it.
async fn sold(connection: &mut Connection) -> i64 {
    STOCK - number(connection, "SELECT count FROM items WHERE name = 'bolt'").await
}

/// Runs a query that has a parameter and the given number of columns. Its text is unique, so that the driver
/// prepares it in a separate round trip.
async fn run_uncached_query(connection: &mut Connection, column_count: usize) -> Result<(), sqlx::Error> {
    let (columns, parameter) = (vec!["count"; column_count].join(", "), dialect::PARAMETER);
    let unique = COUNT.fetch_add(1, Ordering::Relaxed);
    let text = format!("SELECT {columns} FROM items WHERE name = {parameter} /* {unique} */");
    sqlx::query(AssertSqlSafe(text))
        .bind("bolt")
        .fetch_one(connection)
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn second_begin_continues_the_branch() {
    let mut shop = AttachedShop::new(1).await;
    let txn = shop.begin(LONG_TIMEOUT);
    for sold_count in 0..3 {
        let mut tx = txn.begin(&shop.database).await.unwrap();
        assert_eq!(sold(&mut tx).await, 2 * sold_count);
        let overlapping = txn.begin(&shop.database).await;
        assert!(matches!(overlapping, Err(Error::Invalid(_))), "{overlapping:?}");
        run(&mut tx, SELL).await.unwrap();

        let mut committed = tx.begin().await.unwrap();
        run(&mut committed, SELL).await.unwrap();
        committed.commit().await.unwrap();
        let mut failed = tx.begin().await.unwrap();
        run(&mut failed, SELL).await.unwrap();
        run(&mut failed, "INSERT INTO items VALUES ('bolt', 1)")
            .await
            .expect_err("the key exists");
        // sqlx sends this rollback with the next statement, which belongs to the next guard or the prepare.
        drop(failed);
        tx.end();
    }
    assert_eq!(sold(&mut shop.admin).await, 0);
    assert!(txn.commit().await.unwrap().is_visible());
    shop.check_next_sale(&mut 6).await;
}

/// Drops the commit of a nested transaction after it was sent. sqlx then also rolls back to the savepoint of that name.
async fn drop_nested_commit(connection: &mut Connection) {
    while poll_at_most(1, connection.begin().await.unwrap().commit())
        .await
        .is_some()
    {}
}

#[tokio::test(flavor = "multi_thread")] // Covers T23.
async fn dropped_nested_commit_undoes_no_write_of_its_own_guard() {
    let mut shop = AttachedShop::new(1).await;
    for is_first_bare in [false, true] {
        let txn = shop.begin(LONG_TIMEOUT);
        let mut tx = txn.begin(&shop.database).await.unwrap();
        match is_first_bare {
            true => drop(Connection::begin(&mut tx).await.unwrap()),
            false => tx.begin().await.unwrap().rollback().await.unwrap(),
        }
        run(&mut tx, SELL).await.unwrap();
        while poll_at_most(1, tx.begin().await.unwrap().commit())
            .await
            .is_some()
        {}
        tx.end();
        txn.commit().await.expect_err("the sale may have been undone");
    }
    shop.check_next_sale(&mut 0).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers T23.
async fn dropped_nested_callback_undoes_no_write_of_its_own_guard() {
    let mut shop = AttachedShop::new(1).await;
    let mut sold_count = 0;
    for poll_count in 1..=6 {
        let txn = shop.begin(LONG_TIMEOUT);
        let mut tx = txn.begin(&shop.database).await.unwrap();
        tx.begin().await.unwrap().rollback().await.unwrap();
        run(&mut tx, SELL).await.unwrap();
        let nested = tx.transaction(|_| Box::pin(async { Ok::<_, sqlx::Error>(()) }));
        poll_at_most(poll_count, nested).await;
        tx.end();
        sold_count += i64::from(txn.commit().await.is_ok());
        shop.check_next_sale(&mut sold_count).await;
    }
}

#[tokio::test(flavor = "multi_thread")] // Covers T23.
async fn guard_cannot_undo_the_work_of_an_earlier_one() {
    let mut shop = AttachedShop::new(1).await;
    for (is_shared, is_named) in [(false, false), (false, true), (true, false), (true, true)] {
        let txn = shop.begin(LONG_TIMEOUT);
        let begin = async || match is_shared {
            true => txn.begin_shared(&shop.database).await.unwrap(),
            false => txn.begin(&shop.database).await.unwrap(),
        };
        let mut tx = begin().await;
        // A nested transaction that is rolled back leaves its savepoint.
        tx.begin().await.unwrap().rollback().await.unwrap();
        run(&mut tx, &format!("SAVEPOINT named; {SELL}")).await.unwrap();
        tx.end();
        let mut tx = begin().await;
        match is_named {
            true => run(&mut tx, "ROLLBACK TO named").await.unwrap(),
            false => drop_nested_commit(&mut tx).await,
        }
        tx.end();
        let error = txn.commit().await.expect_err("the sale is undone");
        assert!(error.to_string().contains("savepoint"), "{error}");
    }
    shop.check_next_sale(&mut 0).await;
}

/// D11: the work is dropped after one poll, after two, and so on, until it completes.
#[tokio::test(flavor = "multi_thread")] // Covers D11.
async fn work_dropped_at_any_await_point_votes_to_abort() {
    let (mut shop, mut sold_count) = (AttachedShop::new(1).await, 0);
    for must_connect in [false, true] {
        for poll_count in 1.. {
            if must_connect {
                // A `begin` that is dropped closes its connection. At most four are idle.
                for _ in 0..4 {
                    drop(poll_at_most(1, shop.begin(LONG_TIMEOUT).begin(&shop.database)).await);
                }
            }
            let txn = shop.begin(LONG_TIMEOUT);
            let work = async {
                let mut tx = txn.begin(&shop.database).await?;
                run(&mut tx, SELL).await?;
                if !must_connect {
                    tx.end();
                    tx = txn.begin(&shop.database).await?;
                    let mut savepoint = tx.begin().await?;
                    run_uncached_query(&mut savepoint, 3).await?;
                    savepoint.commit().await?;
                    run(&mut tx, dialect::LARGE_RESULT).await?;
                }
                tx.end();
                Ok::<_, BoxError>(())
            };
            let is_complete = poll_at_most(poll_count, work).await.map(Result::unwrap).is_some();
            match txn.commit().await {
                Ok(_) if is_complete => sold_count += 1,
                Err(Error::RollbackOnly { .. }) if !is_complete => {}
                result => panic!("after {poll_count} polls: {result:?}"),
            }
            shop.check_next_sale(&mut sold_count).await;
            if is_complete {
                break;
            }
        }
    }
    shop.check_no_leaks().await;
}

/// D11: the locks are released although the server is still running the statement, and although the
/// application still holds the transaction.
#[tokio::test(flavor = "multi_thread")] // Covers D11.
async fn guard_dropped_during_a_statement_releases_its_locks() {
    let (mut shop, mut sold_count) = (AttachedShop::new(1).await, 0);
    let holder = shop.lock_nut().await;
    for is_blocked in [true, false] {
        let txn = shop.begin(LONG_TIMEOUT);
        let mut tx = txn.begin(&shop.database).await.unwrap();
        run(&mut tx, SELL).await.unwrap();
        if is_blocked {
            shop.drop_when_blocked(run(&mut tx, SELL_NUT)).await;
        } else {
            let mut rows = sqlx::query(dialect::LARGE_RESULT).fetch(&mut *tx);
            rows.try_next().await.unwrap();
        }
        // This `begin` is dropped while it waits for the only connection.
        let waiting = shop.begin(LONG_TIMEOUT);
        assert!(poll_at_most(1, waiting.begin(&shop.database)).await.is_none());
        drop(tx);
        shop.check_next_sale(&mut sold_count).await;
        for txn in [txn, waiting] {
            let result = txn.commit().await;
            assert!(matches!(result, Err(Error::RollbackOnly { .. })), "{result:?}");
        }
    }
    drop(holder);
    shop.check_no_leaks().await;
}

/// The application times out on a statement, and ends the guard anyway. The transaction may commit or abort,
/// but the database must agree with the result.
#[tokio::test(flavor = "multi_thread")]
async fn end_after_a_dropped_statement_yields_a_correct_vote() {
    let (mut shop, mut sold_count) = (AttachedShop::new(1).await, 0);
    // How a driver misreads an abandoned response depends on the number of columns.
    for statement in 0..8 {
        for poll_count in [1, 2, 4] {
            let (txn, mut tx) = shop.begin_expiring_sale().await;
            let running = async {
                match statement {
                    0 => run(&mut tx, dialect::LARGE_RESULT).await,
                    1 => run(&mut tx, "INSERT INTO items VALUES ('bolt', 1)").await,
                    2 => tx.begin().await?.commit().await,
                    _ => run_uncached_query(&mut tx, statement - 2).await,
                }
            };
            poll_at_most(poll_count, running).await;
            tx.end();
            let result = txn.commit().await;
            let is_expected = matches!(
                result,
                Ok(_) | Err(Error::Resource { .. } | Error::DeadlineExceeded { .. } | Error::Aborted { .. })
            );
            assert!(
                is_expected,
                "statement {statement} after {poll_count} polls: {result:?}"
            );
            sold_count += i64::from(result.is_ok());
            shop.check_next_sale(&mut sold_count).await;
        }
    }
    shop.check_no_leaks().await;
}

/// Dropping a statement's future does not cancel it on the server, so the prepare waits for it, but only until
/// the deadline.
#[tokio::test(flavor = "multi_thread")]
async fn prepare_waits_for_a_dropped_statement_until_the_deadline() {
    let mut shop = AttachedShop::new(1).await;
    let mut holder = shop.lock_nut().await;
    let txn = shop.begin(LONG_TIMEOUT);
    let mut tx = txn.begin(&shop.database).await.unwrap();
    shop.drop_when_blocked(run(&mut tx, SELL_NUT)).await;
    tx.end();
    let (committed, released) = tokio::join!(txn.commit(), run(&mut holder, "ROLLBACK"));
    released.unwrap();
    assert!(committed.unwrap().is_visible());
    assert_eq!(
        number(&mut holder, "SELECT count FROM items WHERE name = 'nut'").await,
        -1
    );
    drop(holder);

    let (txn, mut tx) = shop.begin_expiring_sale().await;
    let sleeping = timeout(Duration::from_millis(50), run(&mut tx, dialect::SLEEP));
    sleeping.await.expect_err("the statement is still sleeping");
    tx.end();
    let error = txn.commit().await.expect_err("the statement is still sleeping");
    assert!(error.to_string().contains("deadline"), "{error}");
    shop.check_next_sale(&mut 0).await;
    shop.check_no_leaks().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_branch_releases_its_rows_at_the_deadline() {
    let mut shop = AttachedShop::new(1).await;
    let (txn, tx) = shop.begin_expiring_sale().await;
    tx.end();
    shop.check_next_sale(&mut 0).await;
    let continued = txn.begin(&shop.database).await.map(drop);
    for result in [continued, txn.commit().await.map(drop)] {
        assert!(
            matches!(result, Err(Error::DeadlineExceeded { .. })),
            "{result:?}"
        );
    }
    shop.check_no_leaks().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deferred_constraint_violation_is_returned_by_commit() {
    let mut shop = AttachedShop::new(1).await;
    run(&mut shop.admin, dialect::DEFERRED_UNIQUE_COUNT)
        .await
        .unwrap();
    let txn = shop.begin(LONG_TIMEOUT);
    let mut tx = txn.begin(&shop.database).await.unwrap();
    run(&mut tx, "UPDATE items SET count = 0").await.unwrap();
    tx.end();
    let error = txn.commit().await.expect_err("two items have the same count");
    assert!(!synod::is_retryable(&error), "{error}");
    let mut sources = std::iter::successors(error.source(), |&error| error.source());
    let cause = sources.find_map(|source| source.downcast_ref::<sqlx::Error>()?.as_database_error());
    assert!(cause.is_some_and(|cause| cause.is_unique_violation()), "{error}");
    shop.check_next_sale(&mut 0).await;
    shop.check_no_leaks().await;
}

#[derive(Debug, thiserror::Error)]
enum ShopError {
    #[error(transparent)]
    Database(#[from] sqlx::Error),
    #[error(transparent)]
    Transaction(#[from] Error),
}

#[tokio::test(flavor = "multi_thread")]
async fn deadlock_victim_is_retried_through_the_applications_error_type() {
    let mut shop = AttachedShop::new(2).await;
    let (both_hold_a_lock, attempt_count) = (Barrier::new(2), AtomicU32::new(0));
    let options = TransactionOptions::default().visibility_timeout(STEP_TIMEOUT);
    let sell = async |first: &str, second: &str| {
        let options = RetryOptions::default().transaction(options);
        shop.participant
            .transaction_with(options, async |txn| {
                let mut tx = txn.begin(&shop.database).await?;
                run(&mut tx, first).await?;
                if attempt_count.fetch_add(1, Ordering::Relaxed) < 2 {
                    both_hold_a_lock.wait().await;
                }
                run(&mut tx, second).await?;
                tx.end();
                Ok::<_, ShopError>(())
            })
            .await
    };
    tokio::try_join!(sell(SELL, SELL_NUT), sell(SELL_NUT, SELL)).unwrap();
    assert!(attempt_count.swap(2, Ordering::Relaxed) > 2);

    let duplicate = sell(SELL, "INSERT INTO items VALUES ('bolt', 1)").await;
    assert!(matches!(duplicate, Err(ShopError::Database(_))), "{duplicate:?}");
    assert_eq!(attempt_count.into_inner(), 3, "a permanent error is not retried");
    assert_eq!(sold(&mut shop.admin).await, 2);
}

/// T16: the coordinator may deliver the outcome to the other process that is attached to the database. On
/// MariaDB that process kills the branch's connection, which must not hit the initiator's next branch.
#[tokio::test(flavor = "multi_thread")] // Covers T16.
async fn initiator_reads_its_writes_when_another_process_shares_the_database() {
    let mut shop = AttachedShop::new(4).await;
    // The first participant is registered with the coordinator once it has committed.
    let mut sold_count = 0;
    shop.check_next_sale(&mut sold_count).await;
    let _first = (shop.participant, shop.database);
    (shop.participant, shop.database) = attach(&shop.coordinator, &shop.url, 4).await;
    for _ in 0..200 {
        shop.check_next_sale(&mut sold_count).await;
    }
}

/// Two transactions each hold the only connection to one database, and wait for the other's. No server can
/// detect this deadlock.
#[tokio::test(flavor = "multi_thread")] // Covers T28.
async fn deadlock_on_connections_has_one_victim_which_is_retried() {
    let coordinator = Coordinator::start().await.unwrap();
    let participant = coordinator.participant().await.unwrap();
    let mut databases = Vec::new();
    for _ in 0..2 {
        let name = format!("guards_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let options = Options::default()
            .max_connections(1)
            .acquire_timeout(LONG_TIMEOUT);
        let store = options
            .open(&SERVER.create_database(&name).unwrap())
            .await
            .unwrap();
        databases.push(participant.attach(store).await.unwrap());
    }
    let (both_begun, attempts) = (Barrier::new(2), AtomicU32::new(0));
    let options = TransactionOptions::default().deadline(LONG_TIMEOUT);
    let transfer = async |first: usize, second: usize| {
        let work = async |txn: std::sync::Arc<Transaction>| {
            txn.begin(&databases[first]).await?.end();
            if attempts.fetch_add(1, Ordering::Relaxed) < 2 {
                both_begun.wait().await;
            }
            txn.begin(&databases[second]).await?.end();
            Ok::<_, Error>(())
        };
        participant.transaction_with(options, work).await.unwrap();
    };
    let both = async { tokio::join!(transfer(0, 1), transfer(1, 0)) };
    timeout(STEP_TIMEOUT, both)
        .await
        .expect("both transactions commit");
    assert_eq!(attempts.into_inner(), 3);
}

/// Work that asks for an isolation level must not silently run at a weaker one.
#[tokio::test(flavor = "multi_thread")]
async fn branch_cannot_continue_at_a_stricter_isolation_level() {
    let shop = AttachedShop::new(2).await;
    let (weak, strict) = (
        &shop.database,
        &shop
            .database
            .with(|store| store.isolation(dialect::Isolation::Serializable)),
    );
    for is_shared in [false, true] {
        let begin = async |txn: &Transaction, database| match is_shared {
            true => txn.begin_shared(database).await,
            false => txn.begin(database).await,
        };
        let txn = shop.begin(LONG_TIMEOUT);
        for database in [strict, weak, strict] {
            begin(&txn, database).await.unwrap().end();
        }
        txn.commit().await.unwrap();

        let txn = shop.begin(LONG_TIMEOUT);
        begin(&txn, weak).await.unwrap().end();
        assert_snapshot!(without_numbers(begin(&txn, strict).await.unwrap_err()));
        txn.commit().await.unwrap_err();
    }
}
