//! Crash tests of the redb store: the disk fails or loses power at each operation in turn.

use std::time::Duration;

use crate::redb_support;
use crate::redb_support::{
    CLUSTER_ID, bound, branch, context, formatted, load, on_disk, prepare_put, row, row_count, until_waiting,
};
use synod::resource::{
    BranchState, FinishResult, PrepareResult, ResourceError, ResourceManager, RetryAdvice,
};
use synod::stores::redb::{MAX_VALUE_BYTES, RedbDatabase, RedbOptions};
use synod_conformance::{MemoryDisk as Disk, PowerLoss};

/// Returns options with a short lock timeout, because waiting for a lock never succeeds in these tests.
fn options() -> RedbOptions {
    redb_support::options().lock_timeout(Duration::from_millis(1))
}

/// Last step that was confirmed to the caller before the disk failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum LastConfirmedStep {
    Nothing,
    Loaded,
    FirstPrepared,
    FirstCommitted,
    SecondPrepared,
    SecondAborted,
}

/// Starts with a stock of 10. The first branch takes 3 and commits; the second takes 2 and aborts. Each
/// writes two tables.
async fn script(store: &RedbDatabase, confirmed: &mut LastConfirmedStep) -> Result<(), ResourceError> {
    store.identity(Some(CLUSTER_ID)).await?;
    let mut tx = store.begin_local()?;
    tx.put("stock", "bolt", "10").await?;
    tx.commit().await?;
    *confirmed = LastConfirmedStep::Loaded;
    let first = context(branch(1));
    let mut tx = store.begin(&first).await?;
    tx.put("stock", "bolt", "7").await?;
    tx.put("orders", "o1", "3 bolts").await?;
    assert_eq!(store.prepare(&first, tx).await?, PrepareResult::Durable);
    *confirmed = LastConfirmedStep::FirstPrepared;
    assert_eq!(store.commit(&first.branch).await?, FinishResult::Applied);
    *confirmed = LastConfirmedStep::FirstCommitted;
    let second = context(branch(2));
    let mut tx = store.begin(&second).await?;
    tx.put("stock", "bolt", "5").await?;
    tx.delete("orders", "o1").await?;
    tx.put("orders", "o2", "2 bolts").await?;
    store.prepare(&second, tx).await?;
    *confirmed = LastConfirmedStep::SecondPrepared;
    assert_eq!(store.abort(&second.branch).await?, FinishResult::Applied);
    *confirmed = LastConfirmedStep::SecondAborted;
    Ok(())
}

/// Checks the invariants after recovery from disk, then finishes the remaining branches.
async fn check_and_finish(store: &RedbDatabase, confirmed: LastConfirmedStep) {
    let (first, second) = (branch(1), branch(2));
    let orders = |store: &RedbDatabase| {
        (
            row(store, "stock", "bolt"),
            row(store, "orders", "o1"),
            row(store, "orders", "o2"),
        )
    };
    let expected = |stock: &str, o1: Option<&str>| (Some(stock.to_owned()), o1.map(str::to_owned), None);
    if confirmed < LastConfirmedStep::Loaded {
        // Each change is atomic, so the script can be run from the start.
        let mut confirmed = LastConfirmedStep::Nothing;
        script(store, &mut confirmed).await.unwrap();
        assert_eq!(orders(store), expected("7", Some("3 bolts")));
        return;
    }
    let prepared: Vec<_> = store
        .in_doubt()
        .await
        .unwrap()
        .into_iter()
        .map(|branch| branch.context.branch)
        .collect();
    match store.status(&first).await.unwrap() {
        BranchState::Unknown => {
            assert!(
                confirmed < LastConfirmedStep::FirstPrepared,
                "C1: the branch voted but was lost"
            );
            assert_eq!((prepared, orders(store)), (vec![], expected("10", None)));
            assert!(
                matches!(store.commit(&first).await.unwrap(), FinishResult::Unknown { .. }),
                "C5"
            );
            return;
        }
        BranchState::Prepared => {
            assert!(
                confirmed < LastConfirmedStep::FirstCommitted,
                "T8: an acknowledged commit was lost"
            );
            assert_eq!((prepared, orders(store)), (vec![first], expected("10", None)));
            // The branch still holds its locks, so the row is unavailable until the outcome.
            let mut tx = store.begin_local().unwrap();
            let rejected = tx.get_for_update("stock", "bolt").await.unwrap_err();
            assert!(
                matches!(rejected, ResourceError::LockTimeout { .. }),
                "{rejected}"
            );
            drop(tx);
            assert_eq!(store.commit(&first).await.unwrap(), FinishResult::Applied);
        }
        BranchState::Committed => {
            assert_eq!(
                store.commit(&first).await.unwrap(),
                FinishResult::AlreadyApplied,
                "F5"
            );
            match store.status(&second).await.unwrap() {
                BranchState::Unknown => {
                    assert!(confirmed < LastConfirmedStep::SecondPrepared && prepared.is_empty());
                }
                BranchState::Prepared => {
                    assert!(confirmed < LastConfirmedStep::SecondAborted);
                    assert_eq!(prepared, [second]);
                    assert_eq!(store.abort(&second).await.unwrap(), FinishResult::Applied);
                }
                BranchState::Aborted => {
                    assert_eq!(store.abort(&second).await.unwrap(), FinishResult::AlreadyApplied);
                }
                other => panic!("{other:?}"),
            }
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(orders(store), expected("7", Some("3 bolts")));
    assert_eq!(store.in_doubt().await.unwrap(), []);
    load(store, "stock", "bolt", "6").await;
}

/// Returns the number of disk operations in the whole script, from open to close.
async fn operation_count(options: RedbOptions) -> u64 {
    let disk = formatted();
    let before = disk.operation_count();
    let store = on_disk(&disk, options).unwrap();
    script(&store, &mut LastConfirmedStep::Nothing).await.unwrap();
    drop(store);
    disk.operation_count() - before
}

/// Failure modes B12, B17, C1, C4, F2, F3, F5; rules T8, L8. Power is lost at each disk operation in turn,
/// and none, all, a subset, or only some sectors of the unsynced writes survive.
#[tokio::test] // Covers B12, B17, C1, C4, F2, F3, F5.
async fn power_loss_at_every_operation_of_the_disk() {
    for quick_repair in [true, false] {
        let options = || options().quick_repair(quick_repair);
        let operations = operation_count(options()).await;
        assert!(operations > 40, "the script has too few operations: {operations}");
        for operation in 1..=operations {
            for power_loss in [
                PowerLoss::Lost,
                PowerLoss::Kept,
                PowerLoss::Subset(operation),
                PowerLoss::Torn(operation),
            ] {
                let disk = formatted();
                disk.fail_from(disk.operation_count() + operation);
                let mut confirmed = LastConfirmedStep::Nothing;
                if let Ok(store) = on_disk(&disk, options()) {
                    // The script can succeed, because the last operations belong to closing the store.
                    if let Err(error) = script(&store, &mut confirmed).await {
                        assert_eq!(error.retry_advice(), RetryAdvice::Reopen, "{error}");
                    }
                }
                assert!(disk.has_failed() || confirmed == LastConfirmedStep::SecondAborted);
                disk.lose_power(power_loss);
                let store = on_disk(&disk, options()).unwrap_or_else(|error| {
                    panic!(
                        "power loss at operation {operation}, {power_loss:?}, last confirmed {confirmed:?}: \
                         {error:?}"
                    )
                });
                check_and_finish(&store, confirmed).await;
            }
        }
    }
}

/// Failure modes F4, C12: after a failed write, every call from any task returns an error until the store has
/// been reopened from disk.
#[tokio::test] // Covers C12, F4.
async fn failed_write_disables_the_store_until_reopen() {
    let operations = operation_count(options()).await;
    for operation in 1..=operations {
        let disk = formatted();
        disk.fail_from(disk.operation_count() + operation);
        let Ok(store) = on_disk(&disk, options()) else {
            continue;
        };
        let mut confirmed = LastConfirmedStep::Nothing;
        if script(&store, &mut confirmed).await.is_ok() {
            continue;
        }
        let branch = branch(1);
        let failed = |result: Result<(), ResourceError>| matches!(result, Err(ResourceError::Failed(_)));
        assert!(failed(store.commit(&branch).await.map(drop)));
        assert!(failed(store.abort(&branch).await.map(drop)));
        assert!(failed(store.status(&branch).await.map(drop)));
        assert!(
            failed(store.in_doubt().await.map(drop)),
            "C11: an unknown list must not be reported as empty"
        );
        assert!(failed(store.identity(None).await.map(drop)));
        assert!(failed(store.begin(&context(branch)).await.map(drop)));
        assert!(failed(store.snapshot().map(drop)));
        assert!(failed(store.begin_local().map(drop)));
        // Reopening can be retried until the disk works again.
        let _ = store.reopen().await;
        disk.repair();
        store.reopen().await.unwrap();
        check_and_finish(&store, confirmed).await;
    }
}

/// A store whose disk was full resumes once space is freed, without a restart and with its prepared branches
/// intact.
#[tokio::test]
async fn store_resumes_when_disk_space_is_freed() {
    let disk = Disk::default();
    let store = bound(on_disk(&disk, redb_support::options()).unwrap()).await;
    prepare_put(&store, branch(1), "t", "k", "1").await;
    disk.set_capacity(Some(disk.byte_count()));
    let large = "x".repeat(MAX_VALUE_BYTES);
    let second = context(branch(2));
    let mut tx = store.begin(&second).await.unwrap();
    tx.put("t", "large", large).await.unwrap();
    let rejected = store.prepare(&second, tx).await.unwrap_err();
    assert!(matches!(rejected, ResourceError::Failed(_)), "{rejected}");

    disk.repair();
    while store.status(&branch(1)).await.is_err() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(store.commit(&branch(1)).await.unwrap(), FinishResult::Applied);
    assert_eq!(row(&store, "t", "k"), Some("1".into()));
}

/// Failure mode A11: after a failed sync, the page cache can show data that is not on disk. The state that a
/// reopened store reports must survive the next power loss, because votes and acknowledgements may depend on
/// it.
#[tokio::test] // Covers A11.
async fn state_after_reopen_survives_power_loss() {
    for quick_repair in [true, false] {
        let options = || options().quick_repair(quick_repair);
        let operations = operation_count(options()).await;
        for operation in 1..=operations {
            let disk = formatted();
            disk.fail_from(disk.operation_count() + operation);
            let Ok(store) = on_disk(&disk, options()) else {
                continue;
            };
            let mut confirmed = LastConfirmedStep::Nothing;
            if script(&store, &mut confirmed).await.is_ok() {
                continue;
            }
            disk.repair();
            store.reopen().await.unwrap();
            let before_power_loss = observable_state(&store).await;
            disk.lose_power(PowerLoss::Lost);
            drop(store);
            let store = on_disk(&disk, options()).unwrap();
            assert_eq!(
                observable_state(&store).await,
                before_power_loss,
                "failure at operation {operation}, last confirmed {confirmed:?}"
            );
            check_and_finish(&store, confirmed).await;
        }
    }
}

/// Returns all reported state that callers may rely on.
async fn observable_state(store: &RedbDatabase) -> impl PartialEq + std::fmt::Debug + use<> {
    (
        store.identity(None).await.unwrap(),
        store.status(&branch(1)).await.unwrap(),
        store.status(&branch(2)).await.unwrap(),
        store.in_doubt().await.unwrap(),
        ["o1", "o2"].map(|order| row(store, "orders", order)),
        row(store, "stock", "bolt"),
    )
}

/// A failure invalidates open local transactions and immediately wakes lock waiters with an error.
#[tokio::test]
async fn failure_aborts_open_transactions_and_lock_waits() {
    let disk = Disk::default();
    let store = bound(on_disk(&disk, redb_support::options()).unwrap()).await;
    prepare_put(&store, branch(1), "t", "k", "1").await;
    let mut before = store.begin(&context(branch(2))).await.unwrap();
    before.put("t", "other", "x").await.unwrap();
    let waiter = tokio::spawn({
        let store = store.clone();
        async move { store.begin_local().unwrap().get_for_update("t", "k").await }
    });
    until_waiting(&store, 1).await;
    disk.fail_from(disk.operation_count() + 1);
    assert!(matches!(
        store.commit(&branch(1)).await,
        Err(ResourceError::Failed(_))
    ));
    assert!(matches!(waiter.await.unwrap(), Err(ResourceError::Failed(_))));
    disk.repair();
    store.reopen().await.unwrap();
    let late = store.prepare(&context(branch(2)), before).await.unwrap_err();
    assert_eq!(late.retry_advice(), RetryAdvice::RetryTransaction, "{late}");
    assert_eq!(store.status(&branch(2)).await.unwrap(), BranchState::Unknown);
    // Reopening a healthy store is a no-op.
    store.reopen().await.unwrap();
    assert!(matches!(
        store.commit(&branch(1)).await.unwrap(),
        FinishResult::Applied | FinishResult::AlreadyApplied
    ));
    assert_eq!(row(&store, "t", "k"), Some("1".into()));
}

/// Group commit: requests that queue up during a sync share the next commit.
#[tokio::test]
// The guard is held to stall the disk while the calls are polled.
#[expect(clippy::await_holding_lock)]
async fn concurrent_branches_share_syncs() {
    const BRANCH_COUNT: u64 = 64;
    let disk = Disk::default();
    let store = bound(on_disk(&disk, options()).unwrap()).await;
    let before = disk.sync_count();
    for step in ["prepare", "commit"] {
        let held = disk.hold_syncs();
        let mut calls: Vec<_> = (1..=BRANCH_COUNT)
            .map(|number| {
                let store = store.clone();
                Box::pin(async move {
                    match step {
                        "prepare" => prepare_put(&store, branch(number), "t", &number.to_string(), "x").await,
                        _ => assert_eq!(
                            store.commit(&branch(number)).await.unwrap(),
                            FinishResult::Applied
                        ),
                    }
                })
            })
            .collect();
        for call in &mut calls {
            assert!(
                futures::poll!(call).is_pending(),
                "the call returned before the sync"
            );
        }
        drop(held);
        futures::future::join_all(calls).await;
    }
    // In each step the writer performs two commits of two syncs each: one for the first request, and one for
    // all the others. redb also syncs when a commit grows the file, which depends on where the first batch ends.
    let syncs = disk.sync_count() - before;
    assert!(syncs <= 4 * 3, "{syncs} syncs for {BRANCH_COUNT} branches");
    assert_eq!(row_count(&store, "t") as u64, BRANCH_COUNT);
}

/// A duplicate delivery writes nothing.
#[tokio::test]
async fn no_op_requests_do_not_sync() {
    let disk = Disk::default();
    let store = bound(on_disk(&disk, options()).unwrap()).await;
    prepare_put(&store, branch(1), "t", "k", "v").await;
    store.commit(&branch(1)).await.unwrap();
    let before = disk.operation_count();
    assert_eq!(
        store.commit(&branch(1)).await.unwrap(),
        FinishResult::AlreadyApplied
    );
    assert!(matches!(
        store.commit(&branch(2)).await.unwrap(),
        FinishResult::Unknown { .. }
    ));
    store.identity(Some(CLUSTER_ID)).await.unwrap();
    // A read-only branch votes without writing (T15).
    let reader = context(branch(3));
    let mut tx = store.begin(&reader).await.unwrap();
    tx.get("t", "k").await.unwrap();
    tx.scan("t", "").await.unwrap();
    assert_eq!(store.prepare(&reader, tx).await.unwrap(), PrepareResult::ReadOnly);
    assert_eq!(disk.operation_count(), before);
}
