//! How long the deadlocks last that the detector cannot see. Each test is an entry of the list in
//! `coordinator/docs/develop/contention.md`. This file is a submodule of both `postgres` and `mysql`.

use std::future::pending;
use std::time::Duration;

use futures::future::join;
use reqwest::Method;
use synod::steps::{Barrier, Step, StepContext, Steps};
use synod::stores::redb::RedbOptions;
use synod::testing::Coordinator;
use synod::{
    Attached, BoxError, Error, Participant, RetryOptions, Transaction, TransactionOptions, is_retryable,
};
use synod_rigs::STEP_TIMEOUT;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::blocking::create_shop;
use super::deadlocks::{create_stock, has_lock_views, sell};
use super::dialect::{Options, Store};
use super::{SERVER, run};
use crate::barrier::new_step;

/// The timeout that is expected to end a deadlock. Every other one outlasts the test.
const SHORT: Duration = Duration::from_secs(1);
const LONG: Duration = Duration::from_secs(300);

/// Runs a deadlock, and checks that it lasts until the short timeout.
async fn until_the_short_timeout<T>(deadlock: impl Future<Output = T>) -> T {
    let began_at = Instant::now();
    let result = timeout(STEP_TIMEOUT, Box::pin(deadlock))
        .await
        .expect("the short timeout ends the deadlock");
    assert!(
        began_at.elapsed() >= SHORT * 9 / 10,
        "it ended after {:?}",
        began_at.elapsed()
    );
    result
}

struct Service {
    participant: Participant,
    database: Attached<Store>,
    _coordinator: Coordinator,
}

impl Service {
    async fn start(url: &str, configure: impl FnOnce(Options) -> Options) -> Self {
        let coordinator = Coordinator::start().await.unwrap();
        let participant = coordinator.participant().await.unwrap();
        let options = configure(Options::default().lock_timeout(LONG).acquire_timeout(LONG));
        Self {
            database: participant
                .attach(options.open(url).await.unwrap())
                .await
                .unwrap(),
            participant,
            _coordinator: coordinator,
        }
    }

    async fn with_stock(configure: impl FnOnce(Options) -> Options) -> Self {
        Self::start(&create_stock(&SERVER).await, configure).await
    }

    fn begin(&self) -> Transaction {
        self.participant
            .begin_with(TransactionOptions::default().deadline(LONG))
            .unwrap()
    }

    /// Runs the work once, with the short timeout as its deadline, and checks that it fails then.
    async fn fail_at_the_deadline(&self, work: impl AsyncFn(&Transaction) -> Result<(), BoxError>) {
        let options = RetryOptions::from(TransactionOptions::default().deadline(SHORT)).max_attempts(1);
        let running = self
            .participant
            .transaction_with(options, async |txn| work(&txn).await);
        let error = until_the_short_timeout(running).await.unwrap_err();
        assert!(
            matches!(error.downcast_ref(), Some(Error::DeadlineExceeded { .. })),
            "{error}"
        );
    }
}

async fn sell_in(txn: &Transaction, database: &Attached<Store>) -> Result<(), BoxError> {
    let mut tx = txn.begin(database).await?;
    run(&mut tx, &sell("bolt")).await?;
    tx.end();
    Ok(())
}

async fn sell_outside(database: &Attached<Store>) -> Result<(), BoxError> {
    Ok(run(&mut *database.pool().acquire().await?, &sell("bolt")).await?)
}

/// Ends the transaction whose wait has failed, so that the other one continues.
async fn abort_after(
    txn: Transaction,
    wait: impl AsyncFnOnce(&Transaction) -> Result<(), BoxError>,
) -> Option<BoxError> {
    wait(&txn).await.err()
}

#[track_caller]
fn assert_retryable_loser(errors: (Option<BoxError>, Option<BoxError>)) {
    let errors = Vec::from_iter(errors.0.into_iter().chain(errors.1));
    assert!(
        !errors.is_empty() && errors.iter().all(is_retryable),
        "{errors:?}"
    );
}

/// The role lacks the privileges for MySQL's lock views. PostgreSQL's need none.
#[tokio::test(flavor = "multi_thread")]
async fn rows_without_lock_views_wait_for_the_lock_timeout() {
    if SERVER.url().starts_with("postgres:") {
        return;
    }
    let service = Service::start(&create_shop(&SERVER).await, |options| options.lock_timeout(SHORT)).await;
    let other = Options::default()
        .lock_timeout(SHORT)
        .open(&create_shop(&SERVER).await)
        .await;
    let (left, right) = (
        &service.database,
        &service.participant.attach(other.unwrap()).await.unwrap(),
    );
    let (first, second) = (service.begin(), service.begin());
    sell_in(&first, left).await.unwrap();
    sell_in(&second, right).await.unwrap();
    let deadlock = join(
        abort_after(first, async |txn| sell_in(txn, right).await),
        abort_after(second, async |txn| sell_in(txn, left).await),
    );
    assert_retryable_loser(until_the_short_timeout(deadlock).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn row_in_redb_waits_for_the_lock_timeout() {
    let service = Service::with_stock(|options| options).await;
    let directory = tempfile::tempdir().unwrap();
    let file = RedbOptions::default()
        .lock_timeout(SHORT)
        .open(directory.path().join("stock.redb"));
    let file = service.participant.attach(file.unwrap()).await.unwrap();
    let put = async |txn: &Transaction| {
        let mut tx = txn.begin(&file).await?;
        tx.put("items", "bolt", "sold").await?;
        tx.end();
        Ok(())
    };
    let (first, second) = (service.begin(), service.begin());
    put(&first).await.unwrap();
    sell_in(&second, &service.database).await.unwrap();
    let deadlock = join(
        abort_after(first, async |txn| sell_in(txn, &service.database).await),
        abort_after(second, put),
    );
    assert_retryable_loser(until_the_short_timeout(deadlock).await);
}

/// A transaction from `begin` has no work to which the wait for a lock could belong.
#[tokio::test(flavor = "multi_thread")]
async fn fenced_lock_that_is_awaited_outside_any_work_waits_for_the_lock_timeout_of_the_row() {
    if !has_lock_views() {
        return;
    }
    let service = Service::with_stock(|options| options.lock_timeout(SHORT)).await;
    let lease = service.participant.lease(LONG).await.unwrap();
    let lock = lease.lock("billing").await.unwrap();
    let (first, second) = (service.begin(), service.begin());
    sell_in(&second, &service.database).await.unwrap();
    let holding = async |txn: &Transaction| {
        let lock = lock;
        txn.require(&lock)?;
        sell_in(txn, &service.database).await
    };
    let deadlock = join(
        abort_after(first, holding),
        abort_after(
            second,
            async |txn| Ok(txn.require(&lease.lock("billing").await?)?),
        ),
    );
    assert_retryable_loser(until_the_short_timeout(deadlock).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn fenced_lock_that_the_work_takes_twice_waits_for_the_deadline() {
    let service = Service::with_stock(|options| options).await;
    let lease = service.participant.lease(LONG).await.unwrap();
    let work = async |_: &Transaction| {
        let _held = lease.lock("billing").await?;
        Ok(lease.lock("billing").await.map(drop)?)
    };
    service.fail_at_the_deadline(work).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn side_work_behind_its_own_transaction_waits_for_the_deadline() {
    let service = Service::with_stock(|options| options).await;
    let work = async |txn: &Transaction| {
        sell_in(txn, &service.database).await?;
        synod::outside(sell_outside(&service.database)).await
    };
    service.fail_at_the_deadline(work).await;
}

struct Sale(Attached<Store>);

impl Step for Sale {
    const NAME: &str = "sale";
    type Input = ();
    type Output = ();
    type Error = BoxError;

    async fn on_try(&self, _: StepContext, (): &()) -> Result<(), BoxError> {
        sell_outside(&self.0).await
    }

    async fn on_cancel(&self, _: StepContext, (): ()) -> Result<(), BoxError> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cycle_through_a_try_waits_for_the_lock_timeout_of_its_branch() {
    let service = Service::with_stock(|options| options).await;
    let other = Options::default()
        .lock_timeout(SHORT)
        .open(&create_stock(&SERVER).await)
        .await;
    let other = service.participant.attach(other.unwrap()).await.unwrap();
    let steps = Steps::builder(&service.database, "shop").step(Sale(service.database.clone()));
    let steps = steps.open().await.unwrap();
    let (first, second) = (service.begin(), service.begin());
    sell_in(&first, &other).await.unwrap();
    sell_in(&second, &service.database).await.unwrap();
    let deadlock = join(
        abort_after(first, async |txn| steps.run::<Sale>(txn, &()).await),
        abort_after(second, async |txn| sell_in(txn, &other).await),
    );
    assert_retryable_loser(until_the_short_timeout(deadlock).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn pool_that_a_handler_holds_waits_for_the_acquire_timeout() {
    let service = Service::with_stock(|options| options.max_connections(1).acquire_timeout(SHORT)).await;
    let barrier = Barrier::builder(&service.database, "shop").open().await.unwrap();
    let (has_connection, txn) = (Notify::new(), service.begin());
    let handling = barrier.on_try(new_step(), &(), async |_tx| {
        has_connection.notify_one();
        pending::<Result<(), BoxError>>().await
    });
    let waiting = async {
        has_connection.notified().await;
        until_the_short_timeout(sell_in(&txn, &service.database)).await
    };
    tokio::select! {
        handled = handling => panic!("the handler has ended: {handled:?}"),
        sold = waiting => assert!(is_retryable(&sold.unwrap_err())),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn call_behind_its_callers_connection_waits_for_the_acquire_timeout() {
    let service = Service::with_stock(|options| options.max_connections(1).acquire_timeout(SHORT)).await;
    let txn = service.begin();
    txn.independent_by("bolt").unwrap();
    sell_in(&txn, &service.database).await.unwrap();
    let call = txn.start_call(&Method::POST, "stock").unwrap();
    let accepted = service
        .participant
        .accept_call(&Method::POST, &call.headers())
        .unwrap()
        .unwrap();
    let callee = accepted.join();
    callee.independent_by("nut").unwrap();
    let error = until_the_short_timeout(callee.begin(&service.database))
        .await
        .unwrap_err();
    assert!(is_retryable(&error), "{error}");
}
