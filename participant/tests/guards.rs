//! Tests of the guard API: borrowing work, continued branches, the moment of the prepare, guards that are dropped
//! or kept too long, and the result of a commit. They use redb and the real coordinator, and a store double only
//! to inject faults.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::Poll;
use std::time::Duration;

use crate::redb_support::in_memory;
use crate::support::store::MemoryStore;
use crate::support::{
    DELIVERY_TIMEOUT, TestService, attach_and_settle, before_deadline, call_in_process, commit, deadlock,
    numbers, rollback_only,
};
use anyhow::Context as _;
use futures::FutureExt as _;
use synod::resource::ResourceError;
use synod::stores::redb::{RedbDatabase, RedbOptions};
use synod::testing::Coordinator;
use synod::{
    Attached, BoxError, BranchTransaction, Error, Gtid, IncomingCall, Participant, RetryOptions, Transaction,
    TransactionHandle, TransactionOptions, TransactionStatus,
};
use synod_proto::v1::admin_client::AdminClient;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_proto::v1::{Empty, ResolveRequest, StatusRequest, resolve_request};
use synod_snapshots::assert_snapshot;
use tokio::sync::Barrier;
use tokio::task::yield_now;
use tonic::transport::{Channel, Endpoint};
use tracing::{Instrument as _, Span};

type Db = Attached<RedbDatabase>;
type TestResult = Result<(), BoxError>;

/// A coordinator, and a participant with two databases. Each database holds one counter.
struct Shop {
    coordinator: Coordinator,
    participant: Participant,
    orders: Db,
    stock: Db,
}

/// Where a test's work runs.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Role {
    Initiator,
    Handler,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    Dedicated,
    Shared,
}

const ROLES: [Role; 2] = [Role::Initiator, Role::Handler];
const MODES: [Mode; 2] = [Mode::Dedicated, Mode::Shared];

impl Shop {
    async fn start() -> Self {
        let coordinator = Coordinator::start().await.unwrap();
        let participant = coordinator.participant().await.unwrap();
        Self {
            orders: attach_and_settle(&participant, in_memory(RedbOptions::default())).await,
            stock: attach_and_settle(&participant, in_memory(RedbOptions::default())).await,
            coordinator,
            participant,
        }
    }

    async fn run_as<T>(
        &self,
        role: Role,
        txn: &Transaction,
        work: impl AsyncFnOnce(&TransactionHandle) -> Result<T, BoxError>,
    ) -> Result<T, BoxError> {
        match role {
            Role::Initiator => work(txn).await,
            Role::Handler => {
                let handler = async |incoming: IncomingCall| work(&incoming).await;
                Ok(call_in_process(txn, &self.participant, handler).await?)
            }
        }
    }

    /// Attaches a store double.
    async fn faulty(&self) -> TestService {
        TestService::with(self.participant.clone(), MemoryStore::default()).await
    }

    fn coordinator_channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(self.coordinator.address().to_owned());
        endpoint.unwrap().connect_lazy()
    }

    fn counts(&self) -> [u64; 2] {
        [&self.orders, &self.stock].map(count)
    }

    /// Returns the number of branches named in the commit record, and its read-only count.
    async fn recorded(&self, gtid: Gtid) -> (usize, u32) {
        match self.participant.outcome(gtid).await.unwrap() {
            TransactionStatus::Committed {
                branches,
                read_only_count,
            } => (branches.len(), read_only_count),
            other => panic!("{other:?}"),
        }
    }

    async fn wait_until_idle(&self) {
        wait_until_idle(&self.participant, &self.orders).await;
        wait_until_idle(&self.participant, &self.stock).await;
    }
}

impl Mode {
    async fn begin(self, txn: &TransactionHandle, db: &Db) -> Result<BranchTransaction<RedbDatabase>, Error> {
        match self {
            Self::Dedicated => txn.begin(db).await,
            Self::Shared => txn.begin_shared(db).await,
        }
    }

    /// Increments the counter under a guard of its own, and returns the new value.
    async fn increment(self, txn: &TransactionHandle, db: &Db) -> Result<u64, Error> {
        let mut tx = self.begin(txn, db).await?;
        let value = increment(&mut tx).await?;
        tx.end();
        Ok(value)
    }
}

async fn attach(participant: &Participant) -> Db {
    participant
        .attach(in_memory(RedbOptions::default()))
        .await
        .unwrap()
}

async fn increment(tx: &mut BranchTransaction<RedbDatabase>) -> Result<u64, ResourceError> {
    let value = tx.get_u64_for_update("t", "count").await?.unwrap_or(0) + 1;
    tx.put_u64("t", "count", value).await?;
    Ok(value)
}

/// Returns the committed value of the counter.
fn count(db: &Db) -> u64 {
    let snapshot = db.snapshot().unwrap();
    snapshot.get_u64("t", "count").unwrap().unwrap_or(0)
}

fn prepared_count(db: &Db) -> usize {
    db.snapshot().unwrap().in_doubt().unwrap().len()
}

async fn wait_until_idle(participant: &Participant, db: &Db) {
    before_deadline("no lock is held and no branch is prepared", || {
        db.lock_counts() == (0, 0) && prepared_count(db) == 0 && participant.in_doubt().is_empty()
    })
    .await;
}

#[track_caller]
fn assert_mentions(error: impl std::fmt::Display, text: &str) {
    assert!(error.to_string().contains(text), "expected `{text}` in: {error}");
}

// ---- borrowing, error types and spans ----

#[derive(Debug, thiserror::Error)]
enum OrderError {
    #[error("the price changed")]
    PriceChanged,
    #[error("only {left} are left")]
    OutOfStock { left: u32 },
    #[error(transparent)]
    Transaction(#[from] Error),
}

/// The work borrows local variables, and still runs in a spawned task. The application decides which attempts are
/// retried, and its error is returned unchanged.
#[tokio::test]
async fn work_borrows_and_keeps_its_error_type() {
    let shop = Shop::start().await;
    let task = tokio::spawn(async move {
        let (sku, attempts) = (String::from("bolt"), AtomicU32::new(0));
        let sku = sku.as_str();
        let options = RetryOptions::default().retry_if(|error, by_default| {
            by_default || matches!(error.downcast_ref(), Some(OrderError::PriceChanged))
        });
        let work = async |txn: Arc<Transaction>| {
            let mut tx = txn.begin(&shop.orders).await?;
            increment(&mut tx).await.map_err(Error::from)?;
            match attempts.fetch_add(1, Ordering::Relaxed) {
                0 | 1 => return Err(OrderError::PriceChanged),
                2 => tx.end(),
                3 => return Err(OrderError::OutOfStock { left: 7 }),
                _ => drop(tx),
            }
            Ok(sku)
        };
        let (placed, _) = shop.participant.transaction_with(options, &work).await.unwrap();
        assert_eq!((placed, attempts.load(Ordering::Relaxed)), ("bolt", 3));
        let error = shop
            .participant
            .transaction_with(options, &work)
            .await
            .unwrap_err();
        assert!(matches!(error, OrderError::OutOfStock { left: 7 }), "{error}");
        let error = shop
            .participant
            .transaction_with(options, &work)
            .await
            .unwrap_err();
        assert!(
            matches!(error, OrderError::Transaction(Error::RollbackOnly { .. })),
            "{error}"
        );
        assert_eq!((attempts.load(Ordering::Relaxed), shop.counts()), (5, [1, 0]));
    });
    task.await.unwrap();
}

/// An `anyhow::Error` is classified by its source chain. An attempt is also retried if its first failure was a
/// conflict that the work reports with an unrelated error.
#[tokio::test]
async fn anyhow_errors_and_hidden_conflicts_are_retried() {
    let shop = Shop::start().await;
    let task = tokio::spawn(async move {
        let (faulty, attempts) = (shop.faulty().await, AtomicU32::new(0));
        let tried = shop
            .participant
            .transaction_with(RetryOptions::default(), async |txn| {
                Mode::Dedicated.increment(&txn, &shop.orders).await?;
                match attempts.fetch_add(1, Ordering::Relaxed) {
                    0 => Err(deadlock()).context("cannot reserve"),
                    1 => {
                        faulty.store.fail_next_begin(deadlock());
                        let _ = txn.begin(&faulty.resource).await.unwrap_err();
                        anyhow::bail!("something went wrong")
                    }
                    _ => Err::<(), _>(std::fmt::Error).context("cannot print the invoice"),
                }
            });
        let error = tried.await.unwrap_err();
        assert!(error.is::<std::fmt::Error>(), "{error}");
        assert_eq!((attempts.load(Ordering::Relaxed), shop.counts()), (3, [0, 0]));
    });
    task.await.unwrap();
}

/// At the default level, the library adds no span of its own. `spans.rs` tests those.
#[tokio::test]
async fn work_runs_in_the_callers_span() -> TestResult {
    let _subscriber = tracing::subscriber::set_default(tracing_subscriber::fmt().with_test_writer().finish());
    let shop = Shop::start().await;
    let span = tracing::info_span!("request");
    assert!(span.id().is_some());
    for (role, mode) in cases() {
        let tried = shop
            .participant
            .transaction_with(RetryOptions::default(), async |txn| {
                shop.run_as(role, &txn, async |txn| {
                    let tx = mode.begin(txn, &shop.orders).await?;
                    yield_now().await;
                    let current = Span::current().id();
                    tx.end();
                    Ok(current)
                })
                .await
            });
        assert_eq!(tried.instrument(span.clone()).await?.0, span.id());
    }
    Ok(())
}

fn cases() -> impl Iterator<Item = (Role, Mode)> {
    ROLES.into_iter().flat_map(|role| MODES.map(|mode| (role, mode)))
}

// ---- one branch per database ----

/// A second `begin` continues the branch and sees its rows, even through another handle to the database. Only a
/// handler's dedicated branch is prepared before the commit.
#[tokio::test]
async fn second_begin_continues_the_branch() -> TestResult {
    for (role, mode) in cases() {
        let shop = Shop::start().await;
        let txn = shop.participant.begin();
        let gtid = txn.gtid();
        shop.run_as(role, &txn, async |txn| {
            assert_eq!(mode.increment(txn, &shop.orders).await?, 1);
            assert_eq!(mode.increment(txn, &shop.stock).await?, 1);
            assert_eq!(mode.increment(&txn.clone(), &shop.orders.clone()).await?, 2);
            assert_eq!(prepared_count(&shop.orders), 0);
            Ok(())
        })
        .await?;
        let is_prepared = (role, mode) == (Role::Handler, Mode::Dedicated);
        assert_eq!(
            (prepared_count(&shop.orders), shop.counts()),
            (usize::from(is_prepared), [0, 0])
        );
        commit(txn).await;
        assert_eq!(
            (shop.counts(), shop.recorded(gtid).await),
            ([2, 1], (2, 0)),
            "{role:?}, {mode:?}"
        );
    }
    Ok(())
}

/// `begin` continues a shared branch, but a dedicated branch cannot become shared. The attempt does not harm it.
#[tokio::test]
async fn first_begin_decides_whether_a_branch_is_shared() -> TestResult {
    for role in ROLES {
        let shop = Shop::start().await;
        let txn = shop.participant.begin();
        shop.run_as(role, &txn, async |txn| {
            Mode::Shared.increment(txn, &shop.orders).await?;
            assert_eq!(Mode::Dedicated.increment(txn, &shop.orders).await?, 2);
            Mode::Dedicated.increment(txn, &shop.stock).await?;
            let error = txn.begin_shared(&shop.stock).await.unwrap_err();
            assert!(matches!(error, Error::Invalid(_)), "{error}");
            assert_snapshot!(error);
            Ok(())
        })
        .await?;
        let later = async |txn: IncomingCall| Ok(Mode::Shared.increment(&txn, &shop.orders).await?);
        assert_eq!(call_in_process(&txn, &shop.participant, later).await?, 3);
        commit(txn).await;
        assert_eq!(shop.counts(), [3, 1], "{role:?}");
    }
    Ok(())
}

/// T2, T3: separate calls have separate branches, which do not see each other's rows.
#[tokio::test]
async fn separate_calls_have_separate_branches() -> TestResult {
    let shop = Shop::start().await;
    let txn = shop.participant.begin();
    let gtid = txn.gtid();
    for (role, key) in [(Role::Initiator, "a"), (Role::Handler, "b"), (Role::Handler, "c")] {
        shop.run_as(role, &txn, async |txn| {
            txn.independent_by(key)?;
            let mut tx = txn.begin(&shop.orders).await?;
            assert_eq!(tx.scan("t", "").await?.len(), 0);
            tx.put("t", key, "placed").await?;
            tx.end();
            Ok(())
        })
        .await?;
    }
    commit(txn).await;
    assert_eq!(shop.recorded(gtid).await, (3, 0));
    Ok(())
}

/// The error does not wait for anything, and leaves the first guard and its branch intact.
#[tokio::test]
async fn begin_with_a_live_guard_fails_immediately() -> TestResult {
    for (role, mode) in cases() {
        let shop = Shop::start().await;
        let txn = shop.participant.begin();
        shop.run_as(role, &txn, async |txn| {
            let mut tx = mode.begin(txn, &shop.orders).await?;
            for second in MODES {
                let begun = second.begin(txn, &shop.orders).now_or_never();
                let error = begun.expect("ready at the first poll").unwrap_err();
                assert!(matches!(error, Error::Invalid(_)), "{error}");
                assert_snapshot!(error);
            }
            increment(&mut tx).await?;
            tx.end();
            Ok(())
        })
        .await?;
        commit(txn).await;
        assert_eq!(shop.counts(), [1, 0], "{role:?}, {mode:?}");
    }
    Ok(())
}

/// Mixing participants is a bug in the application, and must not look like an outage that a retry could outlast.
#[tokio::test]
async fn database_of_another_participant_is_rejected() -> TestResult {
    let shop = Shop::start().await;
    let other = shop.coordinator.participant().await?;
    for mode in MODES {
        let txn = other.begin();
        let error = mode.begin(&txn, &shop.orders).await.unwrap_err();
        assert_snapshot!(error);
        assert!(!synod::is_retryable(&rollback_only(txn).await));
    }
    Ok(())
}

/// T4: discarding rolls back a branch at once, whether its guard was ended or dropped, and the next `begin` starts
/// a new one. A branch that is in use or shared cannot be discarded.
#[tokio::test]
async fn discarded_branch_is_rolled_back_and_can_begin_again() -> TestResult {
    for role in ROLES {
        let shop = Shop::start().await;
        let txn = shop.participant.begin();
        shop.run_as(role, &txn, async |txn| {
            txn.discard_branch(&shop.orders)?;
            Mode::Dedicated.increment(txn, &shop.orders).await?;
            txn.discard_branch(&shop.orders)?;
            assert_eq!(shop.orders.lock_counts(), (0, 0));

            let mut tx = txn.begin(&shop.orders).await?;
            assert_eq!(increment(&mut tx).await?, 1);
            assert_mentions(txn.discard_branch(&shop.orders).unwrap_err(), "still in use");
            drop(tx);
            assert_mentions(txn.begin(&shop.orders).await.unwrap_err(), "was rolled back");
            txn.discard_branch(&shop.orders)?;
            assert_eq!(Mode::Dedicated.increment(txn, &shop.orders).await?, 1);

            Mode::Shared.increment(txn, &shop.stock).await?;
            assert_mentions(txn.discard_branch(&shop.stock).unwrap_err(), "shared");
            Ok(())
        })
        .await?;
        commit(txn).await;
        assert_eq!(shop.counts(), [1, 1], "{role:?}");
    }
    Ok(())
}

// ---- the prepare ----

/// Attaches two stores whose next prepares wait for each other, and for the test to reach the returned barrier.
async fn pause_prepares(shop: &Shop) -> ([TestService; 2], Arc<Barrier>) {
    let (services, barrier) = (
        [shop.faulty().await, shop.faulty().await],
        Arc::new(Barrier::new(3)),
    );
    for service in &services {
        service.store.pause_next_prepare(&barrier);
    }
    (services, barrier)
}

/// Polls `future` until all stores are preparing, and then drops it.
async fn drop_during_prepare(services: &[TestService], future: impl Future) {
    let are_preparing = || services.iter().all(|service| service.store.prepare_count() == 1);
    tokio::select! {
        _ = future => panic!("the prepares are paused"),
        () = before_deadline("all databases are preparing", are_preparing) => {}
    }
}

/// C13, T7: the initiator's databases are prepared in parallel, and dropping the future cancels neither the
/// prepares nor the commit.
#[tokio::test] // Covers C13.
async fn parallel_prepares_survive_a_dropped_commit() {
    let shop = Shop::start().await;
    let (services, barrier) = pause_prepares(&shop).await;
    let txn = shop.participant.begin();
    for service in &services {
        service.add(&txn, "order", 1).await;
    }
    drop_during_prepare(&services, txn.commit()).await;
    barrier.wait().await;
    for service in &services {
        before_deadline("the branch is committed", || {
            service.store.numbers() == numbers(&[("order", 1)])
        })
        .await;
    }
}

/// C13: a handler's databases are prepared in parallel. If its caller disconnects meanwhile, the prepares
/// complete, and the branches are rolled back when the transaction aborts.
#[tokio::test] // Covers C13.
async fn parallel_prepares_survive_a_disconnected_caller() {
    let shop = Shop::start().await;
    let (services, barrier) = pause_prepares(&shop).await;
    let txn = shop.participant.begin();
    let call = call_in_process(&txn, &shop.participant, async |txn| {
        for service in &services {
            service.add(&txn, "order", 1).await;
        }
        Ok(())
    });
    drop_during_prepare(&services, call).await;
    barrier.wait().await;
    before_deadline("the session knows both branches", || {
        shop.participant.in_doubt().len() == 2
    })
    .await;
    rollback_only(txn).await;
    for service in &services {
        service.idle().await;
        service.assert_untouched();
    }
}

// ---- guards that are dropped or kept too long ----

/// Polls `future`, and drops it when it has been suspended more than `limit` times.
async fn drop_after<T>(mut limit: u32, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(value) => Poll::Ready(Some(value)),
        Poll::Pending if limit == 0 => Poll::Ready(None),
        Poll::Pending => {
            limit -= 1;
            Poll::Pending
        }
    })
    .await
}

/// Increments `orders` twice, and `stock` and a database of another service once. Holds a guard at every await
/// point, one of which is a wait for a row lock.
async fn place_order(
    txn: &TransactionHandle,
    mode: Mode,
    shop: &Shop,
    (server, remote): &(Participant, Db),
) -> TestResult {
    let mut orders = mode.begin(txn, &shop.orders).await?;
    increment(&mut orders).await?;
    yield_now().await;
    let mut stock = mode.begin(txn, &shop.stock).await?;
    orders.end();
    let mut blocker = shop.stock.begin_local()?;
    blocker.get_for_update("t", "count").await?;
    let unblock = async move {
        yield_now().await;
        drop(blocker);
    };
    futures::join!(increment(&mut stock), unblock).0?;
    call_in_process(txn, server, async |txn| {
        let mut tx = mode.begin(&txn, remote).await?;
        increment(&mut tx).await?;
        yield_now().await;
        tx.end();
        yield_now().await;
        Ok(())
    })
    .await?;
    let mut orders = mode.begin(txn, &shop.orders).await?;
    stock.end();
    yield_now().await;
    increment(&mut orders).await?;
    orders.end();
    Ok(())
}

/// C13: work that is dropped at any await point votes to abort, and leaves no lock, branch or task behind.
#[tokio::test] // Covers C13.
async fn work_dropped_at_every_await_point_votes_to_abort() -> TestResult {
    for mode in MODES {
        let shop = Shop::start().await;
        let server = shop.coordinator.participant().await?;
        let remote = (server.clone(), attach(&server).await);
        let task_count = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
        let initial_task_count = task_count();
        for limit in 0.. {
            let txn = shop.participant.begin();
            if let Some(placed) = drop_after(limit, place_order(&txn, mode, &shop, &remote)).await {
                placed?;
                assert!(limit >= 6, "{mode:?}: only {limit} await points");
                commit(txn).await;
                break;
            }
            rollback_only(txn).await;
            shop.wait_until_idle().await;
            wait_until_idle(&server, &remote.1).await;
            before_deadline("all tasks have ended", || task_count() <= initial_task_count).await;
        }
        assert_eq!((shop.counts(), count(&remote.1)), ([2, 1], 1), "{mode:?}");
    }
    Ok(())
}

/// C13, T7: a dropped `Participant::transaction` aborts if its work was unfinished, and commits otherwise.
#[tokio::test] // Covers C13.
async fn retry_dropped_at_every_await_point_is_atomic() -> TestResult {
    for mode in MODES {
        let shop = Shop::start().await;
        let server = shop.coordinator.participant().await?;
        let remote = (server.clone(), attach(&server).await);
        let mut placed_count = 0;
        for limit in 0.. {
            let is_finished = AtomicBool::new(false);
            let placing = shop
                .participant
                .transaction_with(RetryOptions::default(), async |txn| {
                    place_order(&txn, mode, &shop, &remote).await?;
                    is_finished.store(true, Ordering::Relaxed);
                    Ok::<_, BoxError>(())
                });
            let placed = drop_after(limit, placing).await.transpose()?;
            placed_count += u64::from(is_finished.into_inner());
            shop.wait_until_idle().await;
            wait_until_idle(&server, &remote.1).await;
            let expected = ([2 * placed_count, placed_count], placed_count);
            assert_eq!(
                (shop.counts(), count(&remote.1)),
                expected,
                "{mode:?}, await point {limit}"
            );
            if placed.is_some() {
                break;
            }
        }
    }
    Ok(())
}

/// A guard that outlives the handler or the initiator's work votes to abort, even if it is ended afterwards.
#[tokio::test]
async fn live_guard_at_the_end_of_the_work_votes_to_abort() -> TestResult {
    for (role, mode) in cases() {
        let shop = Shop::start().await;
        let txn = shop.participant.begin();
        let mut kept = None;
        let worked = shop
            .run_as(role, &txn, async |txn| {
                mode.increment(txn, &shop.stock).await?;
                mode.increment(txn, &shop.orders).await?;
                kept = Some(mode.begin(txn, &shop.orders).await?);
                Ok(())
            })
            .await;
        assert_eq!(worked.is_ok(), role == Role::Initiator);
        let error = rollback_only(txn).await;
        assert!(!synod::is_retryable(&error));
        assert_mentions(error, "still in use when the work finished");
        wait_until_idle(&shop.participant, &shop.stock).await;
        kept.unwrap().end();
        shop.wait_until_idle().await;
        assert_eq!(shop.counts(), [0, 0], "{role:?}, {mode:?}");
    }
    Ok(())
}

/// T4: a call that fails cannot leave work in a shared branch, even if it is discarded and has ended its guard
/// before or after it returned.
#[tokio::test]
async fn discarded_call_cannot_leave_work_in_a_shared_branch() -> TestResult {
    for (is_ended_late, cause) in [
        (false, "out of stock"),
        (true, "still in use when the work finished"),
    ] {
        let shop = Shop::start().await;
        let txn = shop.participant.begin();
        Mode::Shared.increment(&txn, &shop.orders).await?;
        let mut kept = None;
        let call = call_in_process(&txn, &shop.participant, async |txn| {
            let mut tx = txn.begin_shared(&shop.orders).await?;
            increment(&mut tx).await?;
            if is_ended_late {
                kept = Some(tx);
                return Ok(());
            }
            tx.end();
            Err("out of stock".into())
        });
        txn.discard(call.await.unwrap_err().call().unwrap())?;
        if let Some(tx) = kept {
            tx.end();
        }
        assert_mentions(txn.commit().await.unwrap_err(), cause);
        shop.wait_until_idle().await;
        assert_eq!(shop.counts(), [0, 0]);
    }
    Ok(())
}

/// B3: a handle that outlives its handler, or the start of the commit, adds no work and does not affect the outcome.
#[tokio::test] // Covers B3.
async fn begin_after_the_end_of_the_work_is_an_error() -> TestResult {
    for (role, mode) in cases() {
        let shop = Shop::start().await;
        let txn = shop.participant.begin();
        let late = shop
            .run_as(role, &txn, async |txn| {
                mode.increment(txn, &shop.orders).await?;
                Ok(txn.clone())
            })
            .await?;
        let mut committing = pin!(txn.commit());
        if role == Role::Initiator {
            assert!(futures::poll!(&mut committing).is_pending());
        }
        for error in [
            mode.begin(&late, &shop.orders).await.unwrap_err(),
            mode.begin(&late, &shop.stock).await.unwrap_err(),
            late.discard_branch(&shop.orders).unwrap_err(),
            late.start_call(&http::Method::POST, "a service").unwrap_err(),
        ] {
            assert!(matches!(error, Error::Closed { .. }), "{error}");
        }
        committing.await?.completed(DELIVERY_TIMEOUT).await?;
        assert_eq!(shop.counts(), [1, 0], "{role:?}, {mode:?}");
    }
    Ok(())
}

/// T14: an application that holds a transaction past its deadline does not hold the locks of its idle branches.
#[tokio::test] // Covers T14.
async fn idle_branches_are_rolled_back_at_the_deadline() -> TestResult {
    let shop = Shop::start().await;
    let txn = shop
        .participant
        .begin_with(TransactionOptions::default().deadline(Duration::from_secs(2)))
        .unwrap();
    Mode::Dedicated.increment(&txn, &shop.orders).await?;
    Mode::Shared.increment(&txn, &shop.stock).await?;
    shop.wait_until_idle().await;
    for error in [
        txn.begin(&shop.orders).await.unwrap_err(),
        txn.commit().await.unwrap_err(),
    ] {
        assert!(matches!(error, Error::DeadlineExceeded { .. }), "{error}");
    }
    assert_eq!(shop.counts(), [0, 0]);
    Ok(())
}

/// The coordinator does not know idle branches, so it cannot notify them of an operator's abort. They are rolled
/// back as soon as their process learns of it: from a query, or from the inquiry of a prepared branch.
#[tokio::test]
async fn idle_branches_are_rolled_back_after_an_operators_abort() -> TestResult {
    for (mode, is_queried) in [
        (Mode::Dedicated, true),
        (Mode::Dedicated, false),
        (Mode::Shared, true),
    ] {
        let shop = Shop::start().await;
        let txn = shop.participant.begin();
        mode.increment(&txn, &shop.orders).await?;
        if !is_queried {
            let prepared = async |txn: IncomingCall| Ok(mode.increment(&txn, &shop.stock).await?);
            call_in_process(&txn, &shop.participant, prepared).await?;
        }
        let request = ResolveRequest {
            gtid: txn.gtid().into(),
            author: "ann".to_owned(),
            reason: "it blocks the shop".to_owned(),
            action: Some(resolve_request::Action::Abort(Empty {})),
        };
        AdminClient::new(shop.coordinator_channel())
            .resolve(request)
            .await?;
        if is_queried {
            shop.participant.outcome(txn.gtid()).await?;
        }
        shop.wait_until_idle().await;
        assert_mentions(txn.begin(&shop.orders).await.unwrap_err(), "already decided");
        assert_mentions(txn.commit().await.unwrap_err(), "already decided");
        assert_eq!(shop.counts(), [0, 0]);
    }
    Ok(())
}

// ---- the result of a commit ----

/// T16: the initiator's databases show the changes when `commit` or `Participant::transaction` returns.
#[tokio::test] // Covers T16.
async fn initiator_reads_its_own_writes() -> TestResult {
    let shop = Shop::start().await;
    let options = TransactionOptions::default().visibility_timeout(Duration::from_secs(60));
    let work = async |txn: &TransactionHandle| {
        Mode::Dedicated.increment(txn, &shop.orders).await?;
        Mode::Shared.increment(txn, &shop.stock).await
    };
    for round in 1..=20 {
        let committed = if round % 2 == 0 {
            let txn = shop.participant.begin_with(options).unwrap();
            work(&txn).await?;
            txn.commit().await?
        } else {
            let options = RetryOptions::default().transaction(options);
            shop.participant
                .transaction_with(options, async |txn| work(&txn).await)
                .await?
                .1
        };
        assert_eq!((committed.is_visible(), shop.counts()), (true, [round; 2]));
    }
    Ok(())
}

/// T16: after the decision, a database that hangs does not fail the commit, which reports that the changes are
/// not visible yet. That includes the database of another service.
#[tokio::test] // Covers T16.
async fn commit_succeeds_although_a_database_hangs() -> TestResult {
    let shop = Shop::start().await;
    let remote = TestService::with(shop.coordinator.participant().await?, MemoryStore::default()).await;
    let default = TransactionOptions::default();
    for (service, options, is_remote) in [
        (shop.faulty().await, default, false),
        (
            shop.faulty().await,
            default.visibility_timeout(Duration::ZERO),
            false,
        ),
        (remote, default, true),
    ] {
        let barrier = Arc::new(Barrier::new(2));
        service.store.pause_next_commit(&barrier);
        let txn = shop.participant.begin_with(options).unwrap();
        Mode::Dedicated.increment(&txn, &shop.orders).await?;
        match is_remote {
            false => service.add(&txn, "order", 1).await,
            true => service.add_prepared(&txn, "order", 1).await,
        };
        let committed = txn.commit().await?;
        assert_eq!(
            (committed.is_visible(), service.store.numbers()),
            (false, numbers(&[]))
        );
        barrier.wait().await;
        committed.completed(DELIVERY_TIMEOUT).await?;
        assert_eq!(service.store.numbers(), numbers(&[("order", 1)]));
    }
    Ok(())
}

/// Returns a participant that never reaches its coordinator.
fn disconnected() -> Participant {
    Participant::builder()
        .coordinators(["http://127.0.0.1:9"])
        .connect_lazy()
        .unwrap()
}

/// T5: work without a branch, a call or a lock returns its result without involving the coordinator.
#[tokio::test] // Covers T5.
async fn trivial_work_leaves_no_log_entry() -> TestResult {
    let shop = Shop::start().await;
    for participant in [&shop.participant, &disconnected()] {
        let options = RetryOptions::default();
        let (value, committed) = participant
            .transaction_with(options, async |_| Ok::<_, Error>(7))
            .await?;
        assert_eq!((value, committed.is_visible()), (7, true));
        committed.completed(Duration::ZERO).await?;
        let failing = participant.transaction_with(options, async |_| Err::<(), BoxError>("sold out".into()));
        assert_mentions(failing.await.unwrap_err(), "sold out");
        participant.begin().commit().await?;
        participant.begin().abort("not needed").await?;
        drop(participant.begin());
    }
    // The session is ordered, so this commit follows anything that was sent above.
    let txn = shop.participant.begin();
    Mode::Dedicated.increment(&txn, &shop.orders).await?;
    commit(txn).await;
    let status = CoordinatorClient::new(shop.coordinator_channel())
        .status(StatusRequest {})
        .await?;
    assert_eq!(status.into_inner().outcome_count, 1);
    Ok(())
}

/// T5: work that ignores a failed `begin` or call, or that requires a lock, does not succeed as trivial work.
#[tokio::test] // Covers T5.
async fn failed_begin_or_required_lock_is_not_trivial() -> TestResult {
    let participant = disconnected();
    let db = attach(&participant).await;
    for is_call in [false, true] {
        let txn = participant.begin();
        let ignored = match is_call {
            false => txn.begin(&db).await.unwrap_err(),
            true => txn.start_call(&http::Method::POST, "a service").unwrap_err(),
        };
        for error in [ignored, txn.commit().await.unwrap_err()] {
            assert!(matches!(error, Error::Unavailable(_)), "{error}");
        }
    }

    let shop = Shop::start().await;
    let faulty = shop.faulty().await;
    for mode in MODES {
        let txn = shop.participant.begin();
        faulty.store.fail_next_begin(deadlock());
        let begun = match mode {
            Mode::Dedicated => txn.begin(&faulty.resource).await,
            Mode::Shared => txn.begin_shared(&faulty.resource).await,
        };
        assert!(synod::is_retryable(&begun.unwrap_err()), "{mode:?}");
        assert!(synod::is_retryable(&rollback_only(txn).await), "{mode:?}");
    }

    let lease = shop.participant.lease(Duration::from_secs(60)).await?;
    let lock = lease.lock("closing").await?;
    let txn = shop.participant.begin();
    txn.require(&lock)?;
    let status = shop.participant.outcome(txn.commit().await?.gtid()).await?;
    assert!(
        matches!(status, TransactionStatus::Committed { .. }),
        "{status:?}"
    );
    let txn = shop.participant.begin();
    txn.require(&lock)?;
    lock.release().await?;
    assert!(
        matches!(txn.commit().await, Err(Error::Aborted { cause, .. }) if cause.kind == synod::AbortKind::LockLost)
    );
    Ok(())
}

/// T5, T15: a successful call that began no branch, or discarded its only one, votes read-only.
#[tokio::test]
async fn call_without_a_branch_commits_as_read_only() -> TestResult {
    let shop = Shop::start().await;
    let txn = shop.participant.begin();
    let gtid = txn.gtid();
    call_in_process(&txn, &shop.participant, async |_| Ok(())).await?;
    call_in_process(&txn, &shop.participant, async |txn| {
        Mode::Dedicated.increment(&txn, &shop.orders).await?;
        Ok(txn.discard_branch(&shop.orders)?)
    })
    .await?;
    assert!(txn.commit().await?.is_visible());
    assert_eq!((shop.recorded(gtid).await, shop.counts()), ((0, 2), [0, 0]));
    Ok(())
}
