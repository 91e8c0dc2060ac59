//! Tests of global transactions on the embedded store. Like `transactions.rs`, but with real redb files.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::support::coordinator::TestCoordinator;
use crate::support::{DELIVERY_TIMEOUT, before_deadline, call_in_process, commit, rollback_only};
use synod::resource::ResourceError;
use synod::stores::redb::{RedbDatabase, RedbFile, RedbOptions};
use synod::{Attached, BoxError, Participant, RetryOptions, Transaction, TransactionHandle};

async fn connect(coordinator: &TestCoordinator) -> Participant {
    let builder = Participant::builder().coordinators([coordinator.address()]);
    builder.shutdown_timeout(Duration::ZERO).connect().await.unwrap()
}

async fn open(participant: &Participant, path: &Path) -> Attached<RedbDatabase> {
    let store = RedbOptions::default()
        .lock_timeout(Duration::from_secs(5))
        .open(path)
        .unwrap();
    participant.attach(store).await.unwrap()
}

async fn add(
    txn: &TransactionHandle,
    to: &Attached<RedbDatabase>,
    key: &str,
    amount: i64,
) -> Result<u64, BoxError> {
    let mut tx = txn.begin(to).await?;
    let before = tx.get_u64_for_update("accounts", key).await?.unwrap_or(100);
    let after = before.checked_add_signed(amount).ok_or("the account is empty")?;
    tx.put_u64("accounts", key, after).await?;
    tx.end();
    Ok(after)
}

fn balance(resource: &Attached<RedbDatabase>, key: &str) -> Option<u64> {
    let bytes = resource
        .snapshot()
        .and_then(|snapshot| snapshot.get("accounts", key))
        .unwrap()?;
    Some(u64::from_be_bytes(bytes.as_ref().try_into().unwrap()))
}

/// A transaction with branches in two files commits, and both files hold the result after they are closed.
#[tokio::test]
async fn two_files_commit_together() {
    let folder = tempfile::tempdir().unwrap();
    let (left, right) = (folder.path().join("left.redb"), folder.path().join("right.redb"));
    let coordinator = TestCoordinator::start().await;
    let participant = connect(&coordinator).await;
    let (a, b) = (open(&participant, &left).await, open(&participant, &right).await);
    let txn = participant.begin();
    assert_eq!(add(&txn, &a, "x", -30).await.unwrap(), 70);
    assert_eq!(add(&txn, &b, "x", 30).await.unwrap(), 130);
    assert_eq!(
        (balance(&a, "x"), balance(&b, "x")),
        (None, None),
        "writes are invisible before the commit"
    );
    commit(txn).await;
    assert_eq!((balance(&a, "x"), balance(&b, "x")), (Some(70), Some(130)));
    assert_eq!(participant.in_doubt(), []);
    participant.shutdown().await;
    a.close().await.unwrap();
    b.close().await.unwrap();
    for (path, expected) in [(left, 70u64), (right, 130)] {
        let snapshot = RedbFile::open(path).and_then(|file| file.snapshot()).unwrap();
        let row = snapshot.get("accounts", "x").unwrap().unwrap();
        assert_eq!(
            (row.as_ref(), snapshot.in_doubt().unwrap()),
            (&expected.to_be_bytes()[..], vec![])
        );
    }
}

/// T8, C9: the process that prepared a branch has exited, and the transaction is decided. The next process to
/// open the file inquires about the outcome and finishes the branch.
#[tokio::test] // Covers C9.
async fn restarted_service_recovers_in_doubt_branches() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("accounts.redb");
    let coordinator = TestCoordinator::start().await;
    let initiator = connect(&coordinator).await;
    let service = connect(&coordinator).await;
    let a = open(&service, &path).await;

    // The service prepares the branch and closes its session before an outcome is decided.
    let txn = service.begin();
    call_in_process(&txn, &service, async |txn| add(&txn, &a, "x", -30).await)
        .await
        .unwrap();
    let gtid = txn.gtid();
    service.shutdown().await;
    a.close().await.unwrap();
    // The initiator has exited with its process. The coordinator records a commit that names the branch.
    assert_eq!(coordinator.proposals_for(gtid), []);
    let found = RedbFile::open(&path)
        .and_then(|file| file.snapshot()?.in_doubt())
        .unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].context.branch.gtid, gtid);
    coordinator.commit_first(found[0].context.branch, a.id());

    let restarted = open(&initiator, &path).await;
    assert_eq!(restarted.id(), a.id());
    before_deadline("the branch is finished", || balance(&restarted, "x") == Some(70)).await;
    before_deadline("nothing is in doubt", || initiator.in_doubt().is_empty()).await;
    drop(txn);
}

/// No lost updates: row locks serialize concurrent transactions, and deadlock victims are retried.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_transfers_conserve_the_sum() {
    let folder = tempfile::tempdir().unwrap();
    let coordinator = TestCoordinator::start().await;
    let participant = connect(&coordinator).await;
    let a = open(&participant, &folder.path().join("a.redb")).await;
    let tasks = (0..16).map(|n| {
        let (participant, a) = (participant.clone(), a.clone());
        tokio::spawn(async move {
            // Half of the transactions lock the two rows in reverse order.
            let (first, second) = if n % 2 == 0 { ("x", "y") } else { ("y", "x") };
            let options = RetryOptions::default().max_attempts(100);
            let moved = participant.transaction_with(options, async |txn: Arc<Transaction>| {
                add(&txn, &a, first, 1).await?;
                add(&txn, &a, second, -1).await
            });
            let (_, committed) = moved.await.expect("eventually commits");
            committed.completed(DELIVERY_TIMEOUT).await.unwrap();
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        task.await.unwrap();
    }
    assert_eq!((balance(&a, "x"), balance(&a, "y")), (Some(100), Some(100)));
    assert_eq!(a.lock_counts(), (0, 0));
}

/// C15: a branch that needs a row locked by another branch of the same transaction fails immediately instead
/// of deadlocking.
#[tokio::test]
async fn a_transaction_does_not_wait_for_itself() {
    let folder = tempfile::tempdir().unwrap();
    let coordinator = TestCoordinator::start().await;
    let participant = connect(&coordinator).await;
    let a = open(&participant, &folder.path().join("a.redb")).await;
    let txn = participant.begin();
    txn.independent_by("first").unwrap();
    add(&txn, &a, "x", 1).await.unwrap();
    let conflicting = call_in_process(&txn, &participant, async |txn| {
        txn.independent_by("second")?;
        let error = add(&txn, &a, "x", 1)
            .await
            .expect_err("locked by the first branch");
        assert!(
            matches!(
                error.downcast_ref(),
                Some(ResourceError::LockedBySiblingBranch { .. })
            ),
            "{error}"
        );
        Err::<(), _>(error)
    });
    conflicting.await.unwrap_err();
    assert!(
        !synod::is_retryable(&rollback_only(txn).await),
        "a retry would hit the same conflict"
    );
    before_deadline("the locks are released", || a.lock_counts() == (0, 0)).await;
}

/// Dropping a transaction releases the locks of its idle and prepared branches, so the next transaction does
/// not wait for the deadline.
#[tokio::test]
async fn a_dropped_transaction_frees_its_locks() {
    let folder = tempfile::tempdir().unwrap();
    let coordinator = TestCoordinator::start().await;
    let participant = connect(&coordinator).await;
    let a = open(&participant, &folder.path().join("a.redb")).await;
    let first = participant.begin();
    first.independent_by("x").unwrap();
    add(&first, &a, "x", -30).await.unwrap();
    call_in_process(&first, &participant, async |txn| {
        txn.independent_by("y")?;
        add(&txn, &a, "y", -30).await
    })
    .await
    .unwrap();
    drop(first);
    let second = participant.begin();
    assert_eq!(add(&second, &a, "x", 5).await.unwrap(), 105);
    assert_eq!(add(&second, &a, "y", 5).await.unwrap(), 105);
    commit(second).await;
    assert_eq!(balance(&a, "x"), Some(105));
}
