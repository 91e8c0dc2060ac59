//! A step follows the outcome of its transaction, wherever in the transaction it runs.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::try_join_all;
use synod::grpc::call_id;
use synod::outbox::{Consumer, Message, Outbox, sink_fn};
use synod::steps::{Step, StepContext};
use synod::{BoxError, RetryOptions, TransactionOptions};
use synod_rigs::provider::Provider;
use tonic::Status;
use tonic::transport::Channel;

use super::{DEADLINE, Orders, begin};
use crate::support::duplicating::DuplicatingChannel;
use crate::support::shop::{Item, ShopClient, item};
use crate::support::{call, commit, deadlock, rollback_only, serve, transactional};

#[tokio::test]
async fn step_is_confirmed_after_a_commit_and_cancelled_after_an_abort_or_a_drop() {
    let orders = Orders::start().await;
    for name in ["a", "b", "c"] {
        let txn = orders.begin();
        let output = orders.pay(&txn, name).await.unwrap();
        assert!(output.starts_with(&txn.gtid().to_string()), "{output}");
        orders.record_order(&txn, name).await;
        match name {
            "a" => commit(txn).await,
            "b" => txn.abort("out of stock").await.unwrap(),
            _ => drop(txn),
        }
        orders.idle().await;
    }
    let expected = "try a, confirm a, try b, cancel b, try c, cancel c";
    assert_eq!((&*orders.idle().await, orders.order_count()), (expected, 1));
}

/// A step without a confirm.
struct Booking(Provider);

impl Step for Booking {
    const NAME: &str = "booking";
    type Input = String;
    type Output = ();
    type Error = BoxError;

    async fn on_try(&self, step: StepContext, input: &String) -> Result<(), BoxError> {
        self.0.on_try(step, input).await.map(drop)
    }

    async fn on_cancel(&self, step: StepContext, input: String) -> Result<(), BoxError> {
        self.0.on_cancel(step, input).await
    }
}

#[tokio::test]
async fn saga_step_is_compensated_only_after_an_abort() {
    let mut orders = Orders::start().await;
    let steps = Provider::builder(&orders.database).step(Booking(orders.provider.clone()));
    orders.steps = steps.open().await.unwrap();
    let (committed, aborted) = (orders.begin(), orders.begin());
    orders
        .steps
        .run::<Booking>(&committed, &"a".into())
        .await
        .unwrap();
    orders.steps.run::<Booking>(&aborted, &"b".into()).await.unwrap();
    commit(committed).await;
    drop(aborted);
    assert_eq!(orders.idle().await, "try a, try b, cancel b");
}

/// Serves a handler that runs the step that the item names, and then fails if the amount is negative.
async fn serve_payments(orders: &Orders) -> Channel {
    let paying = transactional(orders.steps.clone(), async |txn, steps, Item { name, amount }| {
        let paid = steps.run::<Provider>(&txn, &name).await;
        let id = paid.map_err(Status::from_error)?;
        match amount < 0 {
            true => Err(Status::out_of_range("out of stock")),
            false => Ok(item(&id, amount)),
        }
    });
    serve(&orders.participant, paying).await
}

/// B18: both executions prepare, and the commit record names the one whose response the caller received.
#[tokio::test] // Covers B18.
async fn step_of_a_duplicated_call_is_confirmed_in_one_execution_and_cancelled_in_the_other() {
    let orders = Orders::start().await;
    let channel = DuplicatingChannel(serve_payments(&orders).await);
    let txn = begin(&orders.coordinator.participant().await.unwrap());
    let response = txn.client(&channel, ShopClient::new).call(item("a", 1)).await;
    commit(txn).await;
    orders.idle().await;

    let ids = |name| BTreeSet::from_iter(orders.provider.requests(name).iter().map(|step| step.id));
    let (mut tried, answered) = (ids("try a"), response.unwrap().into_inner().name.parse().unwrap());
    assert!(tried.remove(&answered) && tried.len() == 1, "{tried:?}");
    assert_eq!((ids("confirm a"), ids("cancel a")), ([answered].into(), tried));
}

#[tokio::test]
async fn step_of_a_failed_or_discarded_call_is_cancelled() {
    let orders = Orders::start().await;
    let channel = serve_payments(&orders).await;
    let initiator = orders.coordinator.participant().await.unwrap();
    let txn = begin(&initiator);
    call(&txn, &channel, "a", -1).await.unwrap_err();
    rollback_only(txn).await;
    assert_eq!(orders.idle().await, "try a, cancel a");

    let txn = begin(&initiator);
    let failed = call(&txn, &channel, "b", -1).await.unwrap_err();
    txn.discard(call_id(failed.metadata()).unwrap()).unwrap();
    orders.idle().await;
    let prepared = call(&txn, &channel, "c", 1).await.unwrap();
    txn.discard(call_id(prepared.metadata()).unwrap()).unwrap();
    call(&txn, &channel, "d", 1).await.unwrap();
    commit(txn).await;
    let expected = "try a, cancel a, try b, cancel b, try c, try d, confirm d, cancel c";
    assert_eq!(sorted(&orders.idle().await), sorted(expected));
}

/// G6: nothing of the first attempt is replayed or reused.
#[tokio::test] // Covers G6.
async fn each_attempt_of_retry_has_its_own_step() {
    let orders = &Orders::start().await;
    let options = RetryOptions::default().timeout(DEADLINE);
    let options = options.transaction(TransactionOptions::default().deadline(DEADLINE));
    let retried = orders.participant.transaction_with(options, |txn| async move {
        orders.pay(&txn, "a").await?;
        match orders.provider.requests("try a").len() {
            1 => Err(BoxError::from(deadlock())),
            _ => Ok(()),
        }
    });
    retried.await.unwrap();
    assert_eq!(
        sorted(&orders.idle().await),
        ["cancel a", "confirm a", "try a", "try a"]
    );

    let [tried, cancelled, confirmed] =
        ["try a", "cancel a", "confirm a"].map(|name| orders.provider.requests(name));
    assert_eq!((cancelled[0].id, confirmed[0].id), (tried[0].id, tried[1].id));
    let keys = [&tried[0], &tried[1], &cancelled[0], &confirmed[0]].map(|step| &step.idempotency_key);
    assert_eq!(BTreeSet::from(keys).len(), 4);
}

/// The application's branch also publishes, so both branches write to the outbox.
#[tokio::test]
async fn steps_run_concurrently_with_each_other_and_with_a_dedicated_or_shared_branch() {
    for is_shared in [false, true] {
        let orders = Orders::start().await;
        let consumer = Consumer::new("warehouse", sink_fn(async |_| Ok(()))).topic("orders");
        let outbox = Outbox::builder(&orders.database).consumer(consumer);
        let outbox = outbox.open_without_relay().await.unwrap();
        let txn = orders.begin();
        let mut tx = match is_shared {
            true => txn.begin_shared(&orders.database).await.unwrap(),
            false => txn.begin(&orders.database).await.unwrap(),
        };
        let placed = Message::new("orders", "placed").key("a");
        outbox.publish(&mut tx, placed).await.unwrap();
        let paying = ["a", "b", "c"].map(|name| orders.pay(&txn, name));
        try_join_all(paying).await.unwrap();
        tx.put("orders", "a", "placed").await.unwrap();
        tx.end();
        commit(txn).await;
        let expected = sorted("try a, try b, try c, confirm a, confirm b, confirm c");
        assert_eq!(
            (sorted(&orders.idle().await), orders.order_count()),
            (expected, 1)
        );
    }
}

#[tokio::test]
async fn discarding_the_applications_branch_keeps_the_step() {
    let orders = Orders::start().await;
    let txn = orders.begin();
    orders.record_order(&txn, "a").await;
    orders.pay(&txn, "a").await.unwrap();
    txn.discard_branch(&orders.database).unwrap();
    commit(txn).await;
    assert_eq!(
        (&*orders.idle().await, orders.order_count()),
        ("try a, confirm a", 0)
    );
}

#[tokio::test]
async fn after_a_restart_an_intent_is_cancelled_at_its_deadline_unless_it_is_in_doubt() {
    let orders = Orders::start().await;
    let initiator = orders.coordinator.participant().await.unwrap();
    let (committed, aborted, interrupted) = (begin(&initiator), begin(&initiator), orders.begin());
    orders.pay_in_call(&committed, "a").await;
    orders.pay_in_call(&aborted, "b").await;
    orders.pay(&interrupted, "c").await.unwrap();

    let orders = orders.restart().await;
    orders.pass_deadlines();
    orders.provider.wait_for_requests("cancel c", 1).await;
    commit(committed).await;
    orders.provider.wait_for_requests("confirm a", 1).await;
    aborted.abort("out of stock").await.unwrap();
    assert_eq!(
        orders.idle().await,
        "try a, try b, try c, cancel c, confirm a, cancel b"
    );
}

/// The clock jumps past the deadline and back, so the cancellation wins although the branch may still prepare.
#[tokio::test]
async fn cancelled_step_makes_its_branch_vote_to_abort() {
    let orders = Orders::start().await;
    let txn = orders.begin();
    orders.pay(&txn, "a").await.unwrap();
    orders.record_order(&txn, "a").await;
    // Lets the transaction's watchdog start its timer, for which it reads the clock.
    tokio::time::sleep(Duration::from_millis(1)).await;
    orders.pass_deadlines();
    assert_eq!(orders.idle().await, "try a, cancel a");
    orders.skew_ms.store(0, Ordering::SeqCst);

    let error = txn.commit().await.unwrap_err();
    let is_explained = error
        .to_string()
        .contains("was cancelled before its branch was prepared");
    assert!(is_explained && synod::is_retryable(&error), "{error:?}");
    assert_eq!(
        (&*orders.idle().await, orders.order_count()),
        ("try a, cancel a", 0)
    );
}

fn sorted(effects: &str) -> Vec<String> {
    let mut effects = Vec::from_iter(effects.split(", ").map(str::to_owned));
    effects.sort();
    effects
}
