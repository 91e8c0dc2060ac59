//! Tries that fail, and steps that cannot begin.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use serde_json::Value;
use synod::outbox::OutboxError;
use synod::steps::{Step, StepContext, Steps};
use synod::{BoxError, Error};
use synod_proto::limits::MAX_MESSAGE_BODY_BYTES;
use synod_rigs::provider::{Fault, Provider};
use synod_snapshots::transcript;

use super::{DEADLINE, Orders};
use crate::support::{call_in_process, commit, rollback_only};

/// B22, G4: no failure proves that the try had no effect. The application ignores the failure, and tries to commit.
#[tokio::test] // Covers B22, G4.
async fn try_that_fails_panics_or_is_dropped_prevents_the_commit_and_is_cancelled() {
    let transcript = transcript!();
    for fault in [Fault::Unclassified, Fault::Retryable, Fault::Panic, Fault::Hang] {
        let orders = Orders::start().await;
        orders.provider.fail("try b", fault);
        let txn = orders.begin();
        orders.record_order(&txn, "a").await;
        orders.pay(&txn, "a").await.unwrap();
        tokio::select! {
            biased;
            paid = AssertUnwindSafe(orders.pay(&txn, "b")).catch_unwind() => assert!(!matches!(paid, Ok(Ok(_)))),
            () = orders.provider.wait_for_requests("try b", 1) => assert_eq!(fault, Fault::Hang),
        }
        let error = rollback_only(txn).await;
        assert_eq!(synod::is_retryable(&error), fault == Fault::Retryable, "{error}");
        transcript.add(format!("{fault:?}"), error);
        let expected = "try a, try b, cancel b, cancel a";
        assert_eq!((&*orders.idle().await, orders.order_count()), (expected, 0));
    }
}

#[tokio::test] // Covers B22.
async fn try_is_dropped_and_cancelled_at_the_deadline() {
    let orders = Orders::start().await;
    orders.provider.fail("try a", Fault::Hang);
    let txn = orders.begin();
    let (paid, ()) = tokio::join!(orders.pay(&txn, "a"), async {
        orders.provider.wait_for_requests("try a", 1).await;
        tokio::time::pause();
        tokio::time::advance(DEADLINE).await;
        tokio::time::resume();
    });
    let error = paid.unwrap_err();
    assert!(
        matches!(error.downcast_ref(), Some(Error::DeadlineExceeded { .. })),
        "{error:?}"
    );
    assert_eq!(orders.idle().await, "try a, cancel a");
    txn.commit().await.unwrap_err();
}

/// A cancel that overtook its try would leave the try's effect behind.
#[tokio::test]
async fn running_try_prevents_the_commit_and_delays_the_cancels_of_its_transaction() {
    let orders = Orders::start().await;
    orders.provider.fail("try b", Fault::Hang);
    let txn = orders.begin();
    let handle = (*txn).clone();
    orders.pay(&txn, "a").await.unwrap();
    let meanwhile = async {
        orders.provider.wait_for_requests("try b", 1).await;
        rollback_only(txn).await;
        orders.pay(&orders.begin(), "other").await.unwrap();
        orders.provider.wait_for_requests("cancel other", 1).await;
    };
    tokio::select! {
        paid = orders.pay(&handle, "b") => panic!("the try never returns: {paid:?}"),
        () = meanwhile => {}
    }
    orders.pay(&handle, "late").await.unwrap_err();
    let expected = "try a, try b, try other, cancel other, cancel b, cancel a";
    assert_eq!(orders.idle().await, expected);
}

#[tokio::test]
async fn failed_optional_step_is_cancelled_while_the_rest_commits() {
    let orders = Orders::start().await;
    orders.provider.fail("try card", Fault::Unclassified);
    let card = &"card".to_owned();
    let txn = orders.begin();
    orders
        .steps
        .run_optional::<Provider>(&txn, card)
        .await
        .unwrap_err();
    assert_eq!(orders.idle().await, "try card, cancel card");
    orders
        .steps
        .run_optional::<Provider>(&txn, &"invoice".into())
        .await
        .unwrap();
    commit(txn).await;
    orders.idle().await;

    // The call's id goes to a step branch that stays empty.
    let txn = orders.begin();
    let called = call_in_process(&txn, &orders.participant, async |call| {
        orders
            .steps
            .run_optional::<Provider>(&call, card)
            .await
            .unwrap_err();
        orders.record_order(&call, "a").await;
        Ok(())
    });
    called.await.unwrap();
    commit(txn).await;
    orders.idle().await;

    // Nothing is left to commit.
    let txn = orders.begin();
    orders
        .steps
        .run_optional::<Provider>(&txn, card)
        .await
        .unwrap_err();
    commit(txn).await;
    let expected =
        "try card, cancel card, try invoice, confirm invoice, try card, cancel card, try card, cancel card";
    assert_eq!((&*orders.idle().await, orders.order_count()), (expected, 1));
}

/// A step whose output is the second part of its input.
struct Echo(Provider);

impl Step for Echo {
    const NAME: &str = "echo";
    type Input = (f64, Value);
    type Output = Value;
    type Error = BoxError;

    async fn on_try(&self, step: StepContext, input: &Self::Input) -> Result<Value, BoxError> {
        self.0.on_try(step, &"echo".into()).await?;
        Ok(input.1.clone())
    }

    async fn on_confirm(&self, _: StepContext, _: Self::Input, _: Value) -> Result<(), BoxError> {
        Ok(())
    }

    async fn on_cancel(&self, step: StepContext, _: Self::Input) -> Result<(), BoxError> {
        self.0.on_cancel(step, "echo".into()).await
    }
}

#[tokio::test]
async fn step_that_is_unregistered_or_cannot_be_stored_prevents_the_commit() {
    let mut orders = Orders::start().await;
    let run = async |orders: &Orders, input, cause| {
        let txn = orders.begin();
        let error = orders.steps.run::<Echo>(&txn, &input).await.unwrap_err();
        assert!(error.to_string().contains::<&str>(cause), "{error}");
        rollback_only(txn).await;
        orders.idle().await
    };
    assert_eq!(
        run(&orders, (1.0, Value::Null), "`echo` is not registered").await,
        ""
    );

    let steps = Provider::builder(&orders.database).step(Echo(orders.provider.clone()));
    orders.steps = steps.open().await.unwrap();
    let text = |len| Value::from("x".repeat(len));
    assert_eq!(run(&orders, (f64::NAN, Value::Null), "cannot store").await, "");
    assert_eq!(
        run(&orders, (1.0, text(MAX_MESSAGE_BODY_BYTES)), "the limit is").await,
        ""
    );
    // Only the confirm, which holds the output as well, is too large.
    let effects = run(&orders, (1.0, text(MAX_MESSAGE_BODY_BYTES / 2)), "the limit is").await;
    assert_eq!(effects, "try echo, cancel echo");

    let twice = Provider::builder(&orders.database).step(Provider::default());
    for invalid in [
        twice.step(Provider::default()),
        Steps::builder(&orders.database, ""),
    ] {
        let opened = invalid.open().await;
        assert!(matches!(opened, Err(OutboxError::Invalid(_))), "{opened:?}");
    }
}
