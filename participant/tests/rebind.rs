//! Tests of rebinding a database to a different coordinator.

use std::time::Duration;

use crate::redb_support::{CLUSTER_ID, branch, context, prepare_put, row, store};
use crate::support::DELIVERY_TIMEOUT;
use crate::support::coordinator::TestCoordinator;
use synod::resource::{BranchState, Outcome, ResourceError, ResourceManager, Watermark};
use synod::stores::Rebind;
use synod::stores::redb::RedbDatabase;
use synod::{BoxError, ClusterId, Participant, UnixMillis};
use synod_snapshots::transcript;

const NEXT: ClusterId = ClusterId([8; 16]);

fn rebind(outcomes: impl IntoIterator<Item = (synod::BranchId, Outcome)>) -> Rebind {
    let mut request = Rebind::new(CLUSTER_ID, NEXT, "ann", "a new cluster");
    request.outcomes.extend(outcomes);
    request
}

/// Opens the file, waiting until the service that had it open has released it.
async fn open(file: &std::path::Path) -> RedbDatabase {
    loop {
        match RedbDatabase::open(file) {
            Err(ResourceError::AlreadyOpen { .. }) => tokio::time::sleep(Duration::from_millis(5)).await,
            opened => return opened.unwrap(),
        }
    }
}

/// Places one order through a service connected to `coordinator`.
async fn place(coordinator: &TestCoordinator, file: &std::path::Path, order: &str) -> Result<(), BoxError> {
    let connecting = Participant::builder().coordinators([coordinator.address()]);
    let participant = connecting.connect().await?;
    let orders = participant.attach(open(file).await).await?;
    let txn = participant.begin();
    let mut tx = txn.begin(&orders).await?;
    tx.put("orders", order, "placed").await?;
    tx.end();
    txn.commit().await?.completed(DELIVERY_TIMEOUT).await?;
    participant.shutdown().await;
    Ok(())
}

/// Moves a database from one coordinator to another by following the instructions in the error message.
#[tokio::test]
async fn database_can_be_rebound_to_another_coordinator() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("orders.redb");
    let first = TestCoordinator::start_as(CLUSTER_ID).await;
    let next = TestCoordinator::start_as(NEXT).await;
    place(&first, &file, "1").await.unwrap();

    let rejected = place(&next, &file, "2")
        .await
        .expect_err("the database is bound to the first coordinator");
    let shown = format!("{rejected:?}");
    let command = format!("`synod database rebind DATABASE --from {CLUSTER_ID} --to {NEXT} ");
    assert!(
        shown.starts_with("the database ") && shown.contains(&command),
        "{shown}"
    );

    open(&file).await.rebind(rebind([])).await.unwrap();
    place(&next, &file, "2").await.unwrap();
    place(&first, &file, "3")
        .await
        .expect_err("the database is bound to the second coordinator");
    let orders = open(&file).await.snapshot().unwrap().scan("orders", "").unwrap();
    assert_eq!(orders.len(), 2);
}

/// The new coordinator can never learn the outcomes of the old coordinator's transactions.
#[tokio::test]
async fn rebind_requires_an_outcome_for_each_in_doubt_branch() {
    let transcript = transcript!();
    let store = store().await;
    let watermark = Watermark {
        up_to: UnixMillis(500),
        unfinished: Vec::new(),
    };
    store.forget(&watermark).await.unwrap();
    prepare_put(&store, branch(1), "t", "1", "x").await;
    prepare_put(&store, branch(2), "t", "2", "x").await;
    let (commit, abort) = ((branch(1), Outcome::Committed), (branch(2), Outcome::Aborted));
    let unknown = (branch(3), Outcome::Aborted);

    for (case, outcomes, named) in [
        ("no outcome", vec![], 2),
        ("one outcome of two", vec![commit], 2),
        ("an unknown branch", vec![commit, abort, unknown], 3),
    ] {
        let rejected = store.rebind(rebind(outcomes)).await.expect_err(case).to_string();
        assert!(rejected.contains(&branch(named).to_string()), "{rejected}");
        transcript.add(case, rejected);
    }
    let mut elsewhere = rebind([commit, abort]);
    elsewhere.from = NEXT;
    let rejected = store
        .rebind(elsewhere)
        .await
        .expect_err("the database is bound to another coordinator");
    assert!(
        matches!(
            rejected,
            ResourceError::ForeignClusterId {
                found: CLUSTER_ID,
                ..
            }
        ),
        "{rejected}"
    );
    let mut without_author = rebind([commit, abort]);
    without_author.author = " ".to_owned();
    store
        .rebind(without_author)
        .await
        .expect_err("the author is blank");
    assert_eq!(store.in_doubt().await.unwrap().len(), 2, "nothing has changed");
    assert_eq!(store.identity(None).await.unwrap().cluster_id, Some(CLUSTER_ID));

    // In-progress work for the old coordinator can no longer be prepared.
    let late = context(branch(4));
    let mut tx = store.begin(&late).await.unwrap();
    tx.put("t", "4", "x").await.unwrap();
    store.rebind(rebind([commit, abort])).await.unwrap();
    let rejected = store
        .prepare(&late, tx)
        .await
        .expect_err("the branch belongs to the old coordinator");
    assert!(
        matches!(rejected, ResourceError::ForeignClusterId { found: NEXT, .. }),
        "{rejected}"
    );

    let states = [
        store.status(&branch(1)).await.unwrap(),
        store.status(&branch(2)).await.unwrap(),
    ];
    assert_eq!(states, [BranchState::Committed, BranchState::Aborted]);
    assert_eq!(
        (row(&store, "t", "1"), row(&store, "t", "2")),
        (Some("x".into()), None)
    );
    assert_eq!(store.lock_counts(), (0, 0));
    assert_eq!(
        store.snapshot().unwrap().watermark().unwrap(),
        UnixMillis(0),
        "the watermark came from the old coordinator's clock"
    );
    let bound = store.identity(Some(NEXT)).await.unwrap();
    assert_eq!(bound.cluster_id, Some(NEXT));
}

/// The old coordinator's restore count does not apply to the new coordinator.
#[tokio::test]
async fn rebind_resets_the_restore_count() {
    let store = store().await;
    assert_eq!(store.record_restore_count(2).await.unwrap(), 2);
    store.rebind(rebind([])).await.unwrap();
    assert_eq!(store.record_restore_count(0).await.unwrap(), 0);
}
