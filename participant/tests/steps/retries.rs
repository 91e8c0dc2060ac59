//! Every attempt of `Participant::transaction` runs its steps again.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use synod::{BoxError, RetryOptions, TransactionHandle};

use super::Orders;
use crate::support::{call_in_process, deadlock};

/// Retries work that always ends in a conflict, and returns the intervals between its attempts.
async fn intervals(
    options: RetryOptions,
    work: impl AsyncFn(&Orders, &TransactionHandle, usize),
) -> Vec<Duration> {
    let (orders, starts) = (Orders::start().await, Mutex::new(Vec::new()));
    let retrying = orders.participant.transaction_with(options, async |txn| {
        let earlier_count = starts.lock().unwrap().len();
        starts.lock().unwrap().push(Instant::now());
        work(&orders, &txn, earlier_count).await;
        Err::<(), BoxError>(deadlock().into())
    });
    retrying.await.unwrap_err();
    let starts = starts.into_inner().unwrap();
    starts.windows(2).map(|pair| pair[1] - pair[0]).collect()
}

#[tokio::test]
async fn attempts_are_few_and_far_apart_once_a_step_has_run() {
    let defaults = RetryOptions::default();
    let pay = async |orders: &Orders, txn: &TransactionHandle, _| drop(orders.pay(txn, "a").await.unwrap());
    let (own, first_only, nested, configured) = tokio::join!(
        intervals(defaults, pay),
        intervals(defaults, async |orders, txn, earlier_count| {
            if earlier_count == 0 {
                orders.pay(txn, "a").await.unwrap();
            }
        }),
        intervals(defaults, async |orders, txn, _| {
            let calling = call_in_process(txn, &orders.participant, async |call| {
                orders.pay_in_call(&call, "a").await;
                Err::<(), _>(deadlock().into())
            });
            calling.await.unwrap_err();
        }),
        intervals(
            defaults.max_attempts(5).backoff(Duration::ZERO, Duration::ZERO),
            pay
        ),
    );
    for intervals in [own, first_only, nested] {
        let are_long = intervals.iter().map(|&one| one >= Duration::from_secs(1));
        assert_eq!(Vec::from_iter(are_long), [true; 2], "{intervals:?}");
    }
    assert_eq!(configured.len(), 4);
}
