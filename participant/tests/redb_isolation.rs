//! Tests that concurrent branches on a redb store get exactly the isolation described in its module
//! documentation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::redb_support::{
    NOW, bound, branch, branch_of, context, in_memory, load, options, prepare_put, row, store, until_waiting,
    with_manual_clock,
};
use bytes::Bytes;
use proptest::prelude::*;
use synod::UnixMillis;
use synod::resource::{
    BranchContext, FinishResult, PrepareResult, ResourceError, ResourceManager, RetryAdvice,
};
use synod::stores::redb::{InsertResult, RedbDatabase};

/// The default lock timeout. A wait that should fail immediately ends well before it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

async fn add_one(store: &RedbDatabase, number: u64) -> Result<(), ResourceError> {
    let context = context(branch(number));
    let mut tx = store.begin(&context).await?;
    let count = tx.get_u64_for_update("counts", "a").await?.unwrap_or(0);
    tx.put_u64("counts", "a", count + 1).await?;
    store.prepare(&context, tx).await?;
    assert_eq!(store.commit(&context.branch).await?, FinishResult::Applied);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_increment_is_lost_under_contention() {
    let store = store().await;
    let adders = (1..=100).map(|number| {
        let store = store.clone();
        tokio::spawn(async move { add_one(&store, number).await.unwrap() })
    });
    for done in futures::future::join_all(adders).await {
        done.unwrap();
    }
    assert_eq!(
        row(&store, "counts", "a").unwrap().as_bytes(),
        100u64.to_be_bytes()
    );
    assert_eq!(store.lock_counts(), (0, 0));
}

/// When two transactions read a key without locking and then write it, the later write fails instead of
/// losing an update.
#[tokio::test]
async fn a_lost_update_is_a_conflict() {
    let store = store().await;
    load(&store, "t", "k", "10").await;
    let (first, second) = (context(branch(1)), context(branch(2)));
    let mut one = store.begin(&first).await.unwrap();
    let mut two = store.begin(&second).await.unwrap();
    assert_eq!(one.get("t", "k").await.unwrap(), Some("10".into()));
    assert_eq!(two.get("t", "k").await.unwrap(), Some("10".into()));
    one.put("t", "k", "11").await.unwrap();
    store.prepare(&first, one).await.unwrap();
    store.commit(&first.branch).await.unwrap();
    // The second transaction's read is repeatable, but it cannot write the row.
    assert_eq!(two.get("t", "k").await.unwrap(), Some("10".into()));
    let rejected = two.put("t", "k", "11").await.unwrap_err();
    assert!(matches!(rejected, ResourceError::Conflict { .. }), "{rejected}");
    assert_eq!(rejected.retry_advice(), RetryAdvice::RetryTransaction);
    // The error cannot be ignored: the branch can no longer be prepared.
    assert!(matches!(
        two.put("t", "other", "x").await,
        Err(ResourceError::RolledBack { .. })
    ));
    assert!(matches!(
        store.prepare(&second, two).await,
        Err(ResourceError::RolledBack { .. })
    ));
    assert_eq!(
        (row(&store, "t", "k"), row(&store, "t", "other")),
        (Some("11".into()), None)
    );
}

#[tokio::test]
async fn write_to_a_scanned_range_is_checked_for_conflicts() {
    let store = store().await;
    load(&store, "t", "a1", "old").await;
    for key in ["a1", "a2"] {
        let mut tx = store.begin_local().unwrap();
        let seen = tx.scan("t", "a").await.unwrap().len();
        load(&store, "t", key, &format!("changed behind it, {seen}")).await;
        assert!(
            matches!(tx.put("t", key, "new").await, Err(ResourceError::Conflict { .. })),
            "{key}"
        );
    }
    // Outside the scanned range nothing was read, so the write overwrites the latest value.
    let mut tx = store.begin_local().unwrap();
    tx.scan("t", "b").await.unwrap();
    load(&store, "t", "a1", "changed").await;
    tx.put("t", "a1", "new").await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(row(&store, "t", "a1"), Some("new".into()));
}

/// Demonstrates the documented limits of the isolation level.
#[tokio::test]
async fn write_skew_and_phantoms_are_possible_as_documented() {
    let store = store().await;
    load(&store, "duty", "ada", "on").await;
    load(&store, "duty", "bob", "on").await;
    let mut one = store.begin_local().unwrap();
    let mut two = store.begin_local().unwrap();
    assert_eq!(one.get("duty", "bob").await.unwrap(), Some("on".into()));
    assert_eq!(two.get("duty", "ada").await.unwrap(), Some("on".into()));
    one.put("duty", "ada", "off").await.unwrap();
    two.put("duty", "bob", "off").await.unwrap();
    one.commit().await.unwrap();
    two.commit().await.unwrap();
    let mut tx = store.begin_local().unwrap();
    assert_eq!(tx.scan("duty", "").await.unwrap().len(), 2);
    load(&store, "duty", "eve", "on").await;
    tx.put("summary", "count", "2").await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(row(&store, "summary", "count"), Some("2".into()));
}

/// A prepared branch's rows are invisible until it commits. Its locks block writers but not plain readers.
#[tokio::test]
async fn readers_never_wait_and_never_see_undecided_rows() {
    let store = store().await;
    load(&store, "t", "k", "old").await;
    prepare_put(&store, branch(1), "t", "k", "new").await;
    let mut tx = store.begin_local().unwrap();
    assert_eq!(tx.get("t", "k").await.unwrap(), Some("old".into()));
    assert_eq!(tx.scan("t", "").await.unwrap(), [("k".into(), "old".into())]);
    let writer = tokio::spawn(async move {
        let value = tx.get_for_update("t", "k").await;
        (value, tx)
    });
    until_waiting(&store, 1).await;
    assert!(!writer.is_finished());
    store.commit(&branch(1)).await.unwrap();
    // The transaction read the old value without a lock, so it must not write based on that value.
    assert!(matches!(
        writer.await.unwrap().0,
        Err(ResourceError::Conflict { .. })
    ));
    let mut tx = store.begin_local().unwrap();
    assert_eq!(tx.get_for_update("t", "k").await.unwrap(), Some("new".into()));
}

#[tokio::test]
async fn lock_wait_ends_at_the_earlier_of_timeout_and_deadline() {
    let lock_timeout = Duration::from_millis(200);
    let options = options().lock_timeout(lock_timeout);
    let store = bound(in_memory(options)).await;
    prepare_put(&store, branch(1), "t", "k", "v").await;
    let wait = async |deadline: u64| {
        let context = BranchContext {
            deadline: UnixMillis(deadline),
            ..context(branch(deadline))
        };
        let started = Instant::now();
        let mut tx = store.begin(&context).await.unwrap();
        let error = tx.put("t", "k", "mine").await.unwrap_err();
        (started.elapsed(), error)
    };
    let (waited, error) = wait(NOW.0 + 60_000).await;
    assert!(waited >= lock_timeout, "{waited:?}");
    assert!(matches!(error, ResourceError::LockTimeout { .. }), "{error}");
    let (waited, error) = wait(NOW.0 + 50).await;
    assert!(waited >= Duration::from_millis(50), "{waited:?}");
    assert!(matches!(error, ResourceError::DeadlineExceeded), "{error}");
    // A branch whose wait timed out does not delay others.
    store.commit(&branch(1)).await.unwrap();
    assert_eq!(store.lock_counts(), (0, 0));
}

/// T14: a branch whose deadline passes during its work votes to abort.
#[tokio::test]
async fn nothing_is_prepared_after_its_deadline() {
    let clock = Arc::new(AtomicU64::new(NOW.0));
    let store = bound(in_memory(with_manual_clock(options(), &clock))).await;
    let context = BranchContext {
        deadline: UnixMillis(NOW.0 + 10),
        ..context(branch(1))
    };
    let mut tx = store.begin(&context).await.unwrap();
    tx.put("t", "k", "v").await.unwrap();
    clock.store(NOW.0 + 10, Ordering::Relaxed);
    assert!(matches!(
        store.prepare(&context, tx).await,
        Err(ResourceError::DeadlineExceeded)
    ));
    assert!(matches!(
        store.begin(&context).await,
        Err(ResourceError::DeadlineExceeded)
    ));
    assert_eq!(
        (store.in_doubt().await.unwrap(), store.lock_counts()),
        (vec![], (0, 0))
    );
}

/// A deadlock is resolved immediately: one transaction is the victim, and the other continues.
#[tokio::test]
async fn deadlock_aborts_one_victim() {
    let store = store().await;
    let (first, second) = (context(branch(1)), context(branch(2)));
    let mut one = store.begin(&first).await.unwrap();
    let mut two = store.begin(&second).await.unwrap();
    one.put("t", "x", "1").await.unwrap();
    two.put("t", "y", "2").await.unwrap();
    let waiter = tokio::spawn(async move {
        one.put("t", "y", "1").await.unwrap();
        one
    });
    until_waiting(&store, 1).await;
    let started = Instant::now();
    let victim = two.put("t", "x", "2").await.unwrap_err();
    assert!(matches!(victim, ResourceError::Deadlock { .. }), "{victim}");
    // The victim's locks are released when it gets the error, not when it is dropped.
    let one = waiter.await.unwrap();
    assert!(started.elapsed() < LOCK_TIMEOUT);
    assert_eq!(store.prepare(&first, one).await.unwrap(), PrepareResult::Durable);
    store.commit(&first.branch).await.unwrap();
    assert!(store.prepare(&second, two).await.is_err());
    assert_eq!(
        (row(&store, "t", "x"), row(&store, "t", "y")),
        (Some("1".into()), Some("1".into()))
    );
}

/// T2: a request duplicated in transit runs into the locks of its first execution. This is not an application
/// bug, and retrying in a new transaction succeeds because those locks are then released.
#[tokio::test] // Covers T2.
async fn duplicate_call_blocked_by_its_own_locks_is_retryable() {
    let store = store().await;
    let first = context(branch_of(1, 1));
    let mut one = store.begin(&first).await.unwrap();
    one.put("t", "k", "1").await.unwrap();
    let mut again = first;
    again.branch.execution.0 += 1;
    let mut two = store.begin(&again).await.unwrap();
    let rejected = two.put("t", "k", "1").await.unwrap_err();
    assert!(
        matches!(rejected, ResourceError::RepeatedCall { .. }),
        "{rejected}"
    );
    assert_eq!(rejected.retry_advice(), RetryAdvice::RetryTransaction);
}

/// Failure mode C15: a conflict between two branches of one transaction fails immediately, whether the first
/// is active or prepared.
#[tokio::test] // Covers C15.
async fn branches_of_one_transaction_do_not_wait_for_each_other() {
    let store = store().await;
    let first = context(branch_of(1, 1));
    let mut one = store.begin(&first).await.unwrap();
    one.put("t", "k", "1").await.unwrap();
    let started = Instant::now();
    for number in 2..=3 {
        let mut two = store.begin(&context(branch_of(1, number))).await.unwrap();
        let rejected = two.put("t", "k", "2").await.unwrap_err();
        assert!(
            matches!(&rejected, ResourceError::LockedBySiblingBranch { holder, .. } if *holder == first.branch),
            "{rejected}"
        );
        assert_eq!(rejected.retry_advice(), RetryAdvice::Permanent);
        if number == 2 {
            // Other rows do not conflict.
            let mut three = store.begin(&context(branch_of(1, 9))).await.unwrap();
            three.put("t", "other", "3").await.unwrap();
            store
                .prepare(
                    &first,
                    std::mem::replace(&mut one, store.begin(&context(branch(7))).await.unwrap()),
                )
                .await
                .unwrap();
        }
    }
    assert!(started.elapsed() < LOCK_TIMEOUT);
}

/// Failure mode C16: other transactions depend on a lock, so a branch that only took locks votes to commit
/// and keeps them.
#[tokio::test] // Covers C16, T15.
async fn a_locking_read_is_not_read_only() {
    let store = store().await;
    let reader = context(branch(1));
    let mut tx = store.begin(&reader).await.unwrap();
    assert_eq!(tx.get_for_update("t", "k").await.unwrap(), None);
    assert_eq!(store.prepare(&reader, tx).await.unwrap(), PrepareResult::Durable);
    assert_eq!(store.lock_counts(), (1, 0));
    store.commit(&reader.branch).await.unwrap();
    assert_eq!((store.lock_counts(), row(&store, "t", "k")), ((0, 0), None));
    let plain = context(branch(2));
    let tx = store.begin(&plain).await.unwrap();
    assert_eq!(store.prepare(&plain, tx).await.unwrap(), PrepareResult::ReadOnly);
}

/// Cancelled waiters leave the queue. A waiter that is cancelled just after being granted the lock loses
/// neither the lock nor its wakeup (A19).
#[tokio::test] // Covers A19.
async fn cancelled_waits_leave_no_state() {
    let store = store().await;
    prepare_put(&store, branch(1), "t", "k", "1").await;
    let mut cancelled = store.begin_local().unwrap();
    {
        let mut wait = Box::pin(cancelled.put("t", "k", "2"));
        assert!(futures::poll!(wait.as_mut()).is_pending());
        assert_eq!(store.lock_counts(), (1, 1));
    }
    assert_eq!(store.lock_counts(), (1, 0));
    {
        let mut wait = Box::pin(cancelled.put("t", "k", "2"));
        assert!(futures::poll!(wait.as_mut()).is_pending());
        store.commit(&branch(1)).await.unwrap();
    }
    // The wait was cancelled after the grant but before it was polled. The transaction can retry and commit
    // normally.
    cancelled.put("t", "k", "2").await.unwrap();
    cancelled.commit().await.unwrap();
    assert_eq!(
        (row(&store, "t", "k"), store.lock_counts()),
        (Some("2".into()), (0, 0))
    );
}

/// An abort interrupts a branch that is waiting for a lock.
#[tokio::test]
async fn abort_interrupts_a_lock_wait() {
    let store = store().await;
    prepare_put(&store, branch(1), "t", "k", "1").await;
    let waiter = tokio::spawn({
        let store = store.clone();
        async move {
            store
                .begin(&context(branch(2)))
                .await
                .unwrap()
                .put("t", "k", "2")
                .await
        }
    });
    until_waiting(&store, 1).await;
    assert_eq!(store.abort(&branch(2)).await.unwrap(), FinishResult::Applied);
    let ended = waiter.await.unwrap();
    assert!(
        matches!(ended, Err(ResourceError::Aborted { branch: aborted }) if aborted == branch(2)),
        "{ended:?}"
    );
}

#[tokio::test]
async fn insert_and_delete_report_whether_the_row_existed() {
    let store = store().await;
    let mut tx = store.begin_local().unwrap();
    assert_eq!(tx.insert("t", "k", "1").await.unwrap(), InsertResult::Inserted);
    assert_eq!(
        tx.insert("t", "k", "2").await.unwrap(),
        InsertResult::AlreadyExists
    );
    assert!(tx.delete("t", "k").await.unwrap());
    assert!(!tx.delete("t", "k").await.unwrap());
    assert_eq!(tx.insert("t", "k", "3").await.unwrap(), InsertResult::Inserted);
    tx.put_u64("numbers", "n", 5).await.unwrap();
    assert_eq!(tx.get_u64("numbers", "n").await.unwrap(), Some(5));
    assert!(matches!(
        tx.get_u64("t", "k").await,
        Err(ResourceError::Invalid { .. })
    ));
    tx.commit().await.unwrap();
    assert_eq!(row(&store, "t", "k"), Some("3".into()));
}

#[derive(Clone, Debug)]
enum ModelStep {
    Put(u8, u8, u8),
    Delete(u8, u8),
    Lock(u8, u8),
    End(bool),
}

fn steps() -> impl Strategy<Value = Vec<ModelStep>> {
    let step = prop_oneof![
        4 => (0..2u8, 0..6u8, any::<u8>()).prop_map(|(table, key, value)| ModelStep::Put(table, key, value)),
        2 => (0..2u8, 0..6u8).prop_map(|(table, key)| ModelStep::Delete(table, key)),
        1 => (0..2u8, 0..6u8).prop_map(|(table, key)| ModelStep::Lock(table, key)),
        1 => any::<bool>().prop_map(ModelStep::End),
    ];
    proptest::collection::vec(step, 0..40)
}

type IsolationModel = BTreeMap<(u8, Vec<u8>), Bytes>;

/// Returns one of several keys with common prefixes, including prefixes that end in 0xff.
fn key(number: u8) -> Vec<u8> {
    [&b"a"[..], b"a\xff", b"a\xff\xff", b"ab", b"b", b"\xff"][usize::from(number)].to_vec()
}

async fn run_against_model(steps: Vec<ModelStep>) {
    let store = store().await;
    let tables = ["one", "two"];
    let mut committed = IsolationModel::new();
    let mut model = committed.clone();
    let mut tx = store.begin_local().unwrap();
    for step in steps {
        match step {
            ModelStep::Put(table, number, value) => {
                tx.put(tables[usize::from(table)], key(number), [value])
                    .await
                    .unwrap();
                model.insert((table, key(number)), Bytes::copy_from_slice(&[value]));
            }
            ModelStep::Delete(table, number) => {
                let existed = tx.delete(tables[usize::from(table)], key(number)).await.unwrap();
                assert_eq!(existed, model.remove(&(table, key(number))).is_some());
            }
            ModelStep::Lock(table, number) => {
                let value = tx
                    .get_for_update(tables[usize::from(table)], key(number))
                    .await
                    .unwrap();
                assert_eq!(value.as_ref(), model.get(&(table, key(number))));
            }
            ModelStep::End(is_committed) => {
                let ended = std::mem::replace(&mut tx, store.begin_local().unwrap());
                if is_committed {
                    ended.commit().await.unwrap();
                    committed = model.clone();
                } else {
                    drop(ended);
                    model = committed.clone();
                }
                // The new transaction began before that commit, but takes its snapshot at its first read.
            }
        }
        for (number, table) in (0..).zip(tables) {
            for prefix in [&b""[..], b"a", b"a\xff", b"\xff", b"c"] {
                let expected: Vec<_> = model
                    .iter()
                    .filter(|((of, key), _)| *of == number && key.starts_with(prefix))
                    .map(|((_, key), value)| (Bytes::from(key.clone()), value.clone()))
                    .collect();
                assert_eq!(tx.scan(table, prefix).await.unwrap(), expected);
                let mut paged = Vec::new();
                loop {
                    let after: Option<Bytes> = paged.last().map(|(key, _): &(Bytes, Bytes)| key.clone());
                    let page = tx.scan_page(table, prefix, after.as_deref(), 2).await.unwrap();
                    if page.is_empty() {
                        break;
                    }
                    paged.extend(page);
                }
                assert_eq!(paged, expected);
            }
            for number_of_key in 0..6 {
                let value = tx.get(table, key(number_of_key)).await.unwrap();
                assert_eq!(value.as_ref(), model.get(&(number, key(number_of_key))));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    /// Gets, scans and paged scans return the committed rows merged with the transaction's own writes,
    /// matching a map model.
    #[test]
    fn a_transaction_reads_its_own_writes_merged_with_committed_rows(steps in steps()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(run_against_model(steps));
    }
}
