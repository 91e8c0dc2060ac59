//! The order of cancels, and confirms and cancels that fail.

use std::time::Duration;

use synod::BoxError;
use synod::outbox::{Admin, MessageFilter, MessageState, StoredMessage};
use synod::steps::{Step, StepContext, Steps};
use synod_rigs::eventually;
use synod_rigs::provider::{Fault, MAX_ATTEMPTS, Provider};

use super::Orders;
use crate::support::commit;

#[tokio::test] // Covers B22.
async fn steps_are_cancelled_in_reverse_order_across_calls_and_each_after_the_previous_one() {
    let orders = Orders::start().await;
    orders.provider.fail("cancel d", Fault::Retryable);
    let txn = orders.begin();
    orders.pay(&txn, "a").await.unwrap();
    orders.pay_in_call(&txn, "b c").await;
    orders.pay_in_call(&txn, "d").await;
    orders.pay(&txn, "e").await.unwrap();
    txn.abort("out of stock").await.unwrap();
    orders
        .provider
        .wait_for_requests("cancel d", 2 * MAX_ATTEMPTS)
        .await;

    // Other transactions do not wait.
    orders.pay(&orders.begin(), "other").await.unwrap();
    orders.provider.wait_for_requests("cancel other", 1).await;
    orders.provider.repair();
    assert_eq!(
        orders.idle().await,
        "try a, try b, try c, try d, try e, cancel e, try other, cancel other, cancel d, cancel c, cancel b, cancel a"
    );
}

#[tokio::test] // Covers G4.
async fn confirm_that_fails_or_hangs_is_retried_without_limit_and_with_one_key() {
    let mut orders = Orders::start().await;
    let steps = Steps::builder(&orders.database, "orders").delivery(|consumer| {
        let delay = Duration::from_millis(10);
        consumer.max_attempts(1).backoff(delay, delay).timeout(delay)
    });
    orders.steps = steps.step(orders.provider.clone()).open().await.unwrap();
    orders.provider.fail("confirm a", Fault::Unclassified);
    orders.provider.fail("confirm b", Fault::Hang);
    let txn = orders.begin();
    orders.pay_in_call(&txn, "a b c").await;
    // Waits for the branch, and not for the confirms.
    commit(txn).await;
    for name in ["confirm a", "confirm b"] {
        orders.provider.wait_for_requests(name, 2 * MAX_ATTEMPTS).await;
        let mut requests = orders.provider.requests(name);
        requests.dedup();
        assert_eq!(requests.len(), 1, "{requests:?}");
    }
    let status = admin(&orders).status().await.unwrap();
    let (_, reason) = status[0].first_failure.as_ref().unwrap();
    assert_eq!(reason, "404 from https://provider/pay");
    orders.provider.wait_for_requests("confirm c", 1).await;
    orders.provider.repair();
    let effects = orders.idle().await;
    let rest = effects.strip_prefix("try a, try b, try c, confirm c, ");
    assert!(
        matches!(rest, Some("confirm a, confirm b" | "confirm b, confirm a")),
        "{effects}"
    );
}

#[tokio::test] // Covers G3, G4.
async fn rejected_confirm_becomes_a_dead_letter_and_never_a_cancel() {
    let cases = [
        (Fault::Permanent, 1, "the authorization has expired"),
        (Fault::Rejected, MAX_ATTEMPTS, "the amount is invalid"),
        (Fault::Panic, MAX_ATTEMPTS, "the sink panicked: a bug in the step"),
    ];
    for (fault, attempt_count, reason) in cases {
        let orders = Orders::start().await;
        orders.provider.fail("confirm a", fault);
        let txn = orders.begin();
        let id = orders.pay(&txn, "a").await.unwrap();
        commit(txn).await;
        let dead = dead_letter(&orders).await;
        let requests = orders.provider.requests("confirm a");
        assert_eq!(
            (&*dead.queue.consumer, &dead.id, &*dead.reason, requests.len()),
            ("steps", &requests[0].idempotency_key, reason, attempt_count)
        );
        let content = admin(&orders).content(&dead.id).await.unwrap().unwrap();
        let body =
            format!(r#"{{"step":"payment","id":"{id}","phase":"confirm","input":"a","output":"{id}"}}"#);
        assert_eq!(content.body, body);

        orders.pass_deadlines();
        assert_eq!(orders.idle().await, "try a");
        repair_and_requeue(&orders).await;
        assert_eq!(orders.idle().await, "try a, confirm a");
    }
}

#[tokio::test] // Covers B22.
async fn cancel_that_panics_becomes_a_dead_letter_and_blocks_the_earlier_steps() {
    let orders = Orders::start().await;
    orders.provider.fail("cancel b", Fault::Panic);
    let txn = orders.begin();
    orders.pay_in_call(&txn, "a b").await;
    drop(txn);
    dead_letter(&orders).await;
    repair_and_requeue(&orders).await;
    assert_eq!(orders.idle().await, "try a, try b, cancel b, cancel a");
}

#[tokio::test] // Covers G5.
async fn messages_of_a_step_that_a_deployment_removed_wait_for_its_return() {
    let mut orders = Orders::start().await;
    let (committed, aborted) = (orders.begin(), orders.begin());
    orders.pay(&committed, "a").await.unwrap();
    orders.pay(&aborted, "b").await.unwrap();
    orders.steps = Provider::builder(&orders.database).open().await.unwrap();
    commit(committed).await;
    orders.pass_deadlines();
    eventually("both messages wait for a relay", async || {
        let status = admin(&orders).status().await.unwrap().remove(0);
        status.pending_count == 2 && status.relay.is_none()
    })
    .await;

    orders.steps = orders.provider.open(&orders.database).await;
    let effects = orders.idle().await;
    let rest = effects.strip_prefix("try a, try b, ");
    assert!(
        matches!(rest, Some("confirm a, cancel b" | "cancel b, confirm a")),
        "{effects}"
    );
}

/// A saga step on its own provider. `KIND` 1 is an older version of [`Provider`], with another input.
struct Saga<const KIND: u8>(Provider);

impl<const KIND: u8> Step for Saga<KIND> {
    const NAME: &str = if KIND == 1 { Provider::NAME } else { "seat" };
    type Input = u32;
    type Output = ();
    type Error = BoxError;

    async fn on_try(&self, _: StepContext, _: &u32) -> Result<(), BoxError> {
        Ok(())
    }

    async fn on_cancel(&self, step: StepContext, seat: u32) -> Result<(), BoxError> {
        self.0.on_cancel(step, seat.to_string()).await
    }
}

#[tokio::test] // Covers B22.
async fn hung_provider_delays_only_its_own_step_and_earlier_ones_of_its_transactions() {
    let (mut orders, seats) = (Orders::start().await, Provider::default());
    // No call of the hung provider ends during the test.
    let steps =
        Steps::builder(&orders.database, "orders").delivery(|consumer| consumer.timeout(super::DEADLINE));
    orders.steps = steps
        .step(orders.provider.clone())
        .step(Saga::<0>(seats.clone()))
        .open()
        .await
        .unwrap();
    orders.provider.fail("cancel a", Fault::Hang);
    for _ in 0..40 {
        let txn = orders.begin();
        orders.steps.run::<Saga<0>>(&txn, &1).await.unwrap();
        orders.pay(&txn, "a").await.unwrap();
    }
    orders.provider.wait_for_requests("cancel a", 16).await;
    orders.steps.run::<Saga<0>>(&orders.begin(), &2).await.unwrap();
    seats.wait_for_requests("cancel 2", 1).await;
    assert_eq!(seats.effects(), "cancel 2");
}

#[tokio::test]
async fn saga_step_writes_no_confirm() {
    let (mut orders, seats) = (Orders::start().await, Provider::default());
    let open = async || {
        Provider::builder(&orders.database)
            .step(Saga::<0>(seats.clone()))
            .open()
            .await
            .unwrap()
    };
    let (steps, txn) = (open().await, orders.begin());
    steps.run::<Saga<0>>(&txn, &1).await.unwrap();
    // Without a relay, a confirm would stay.
    drop(steps);
    orders.steps = Provider::builder(&orders.database).open().await.unwrap();
    commit(txn).await;
    assert_eq!(admin(&orders).list(&MessageFilter::default()).await.unwrap(), []);
    assert_eq!(seats.idle(&orders.database).await, "");
}

/// The old version holds the lease.
#[tokio::test] // Covers G5.
async fn message_that_one_version_cannot_decode_goes_to_another() {
    let mut orders = Orders::start().await;
    let txn = orders.begin();
    orders.pay(&txn, "a").await.unwrap();
    orders.steps = Provider::builder(&orders.database)
        .step(Saga::<1>(Provider::default()))
        .open()
        .await
        .unwrap();
    commit(txn).await;
    eventually("the old version has failed repeatedly", async || {
        let message = admin(&orders)
            .list(&MessageFilter::default())
            .await
            .unwrap()
            .pop()?;
        assert_eq!(message.state, MessageState::Pending);
        (message.attempt_count as usize > 2 * MAX_ATTEMPTS && message.reason.starts_with("cannot decode"))
            .then_some(())
    })
    .await;
    let _new = orders.provider.open(&orders.database).await;
    assert_eq!(orders.idle().await, "try a, confirm a");
}

#[tokio::test]
async fn services_that_share_a_database_finish_only_their_own_steps() {
    let (orders, other) = (Orders::start().await, Provider::default());
    let steps = Steps::builder(&orders.database, "refunds").step(other.clone());
    let steps = steps.open().await.unwrap();
    for name in ["a", "b"] {
        let txn = orders.begin();
        orders.pay(&txn, name).await.unwrap();
        steps.run::<Provider>(&txn, &name.into()).await.unwrap();
        match name {
            "a" => commit(txn).await,
            _ => drop(txn),
        }
        orders.idle().await;
        other.wait_for_requests("confirm a", 1).await;
    }
    other.wait_for_requests("cancel b", 1).await;
    assert_eq!(
        [orders.idle().await, other.effects()],
        ["try a, confirm a, try b, cancel b"; 2]
    );
}

fn admin(orders: &Orders) -> Admin {
    Admin::outbox(&orders.database)
}

async fn dead_letter(orders: &Orders) -> StoredMessage {
    let dead = MessageFilter::default().state(MessageState::Dead);
    eventually("there is a dead letter", async || {
        admin(orders).list(&dead).await.unwrap().pop()
    })
    .await
}

async fn repair_and_requeue(orders: &Orders) {
    orders.provider.repair();
    let requeued = admin(orders)
        .requeue(&MessageFilter::default(), false, "ops", "repaired")
        .await;
    assert_eq!(requeued.unwrap(), 1);
}
