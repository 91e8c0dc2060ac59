//! Tests of `Participant::shutdown` while transactions are in progress.

use std::sync::Arc;
use std::time::Duration;

use synod::Participant;
use synod::testing::Coordinator;
use tokio::sync::Barrier;
use tokio::task::JoinHandle;

use crate::support::log_capture::LogCapture;
use crate::support::store::MemoryStore;
use crate::support::{TestService, before_deadline, call_in_process, commit, numbers};

/// A shutdown timeout that a test must not reach.
const PATIENCE: Duration = Duration::from_secs(120);

async fn start(coordinator: &Coordinator, shutdown_timeout: Duration) -> TestService {
    let builder = Participant::builder().coordinators([coordinator.address()]);
    let builder = builder
        .shutdown_timeout(shutdown_timeout)
        .shared_branch_idle_timeout(PATIENCE);
    TestService::with(builder.connect().await.unwrap(), MemoryStore::default()).await
}

async fn begin_shutdown(participant: &Participant) -> JoinHandle<()> {
    let stopping = participant.clone();
    let shutdown = tokio::spawn(async move { stopping.shutdown().await });
    before_deadline("the shutdown has begun", || !participant.is_ready()).await;
    shutdown
}

#[tokio::test]
async fn shutdown_rejects_new_work_and_waits_for_the_outcomes_of_its_branches() {
    let coordinator = Coordinator::start().await.unwrap();
    let (orders, stock) = (
        start(&coordinator, PATIENCE).await,
        start(&coordinator, PATIENCE).await,
    );
    let [committed, aborted, shared, late] = [(); 4].map(|()| orders.participant.begin());
    stock.add_prepared(&committed, "committed", 1).await;
    stock.add_prepared(&aborted, "aborted", 1).await;
    let sharing = call_in_process(&shared, &stock.participant, async |call| {
        let mut tx = call.begin_shared(&stock.resource).await?;
        tx.add("shared", 1);
        tx.end();
        Ok(())
    });
    sharing.await.unwrap();

    let shutdown = begin_shutdown(&stock.participant).await;
    let call = call_in_process(&late, &stock.participant, async |_| Ok(())).await;
    let branch = stock.participant.begin().begin(&stock.resource).await.map(drop);
    for error in [call.unwrap_err(), branch.unwrap_err()] {
        let is_explained = error.to_string().contains("shutting down");
        assert!(synod::is_retryable(&error) && is_explained, "{error}");
    }
    commit(committed).await;
    aborted.abort("out of stock").await.unwrap();
    commit(shared).await;
    shutdown.await.unwrap();
    assert_eq!(
        (stock.store.numbers(), stock.store.prepared()),
        (numbers(&[("committed", 1), ("shared", 1)]), vec![])
    );
}

#[tokio::test]
async fn commit_that_is_preparing_completes_during_a_shutdown() {
    let coordinator = Coordinator::start().await.unwrap();
    let (orders, barrier) = (start(&coordinator, PATIENCE).await, Arc::new(Barrier::new(2)));
    let txn = orders.participant.begin();
    orders.add(&txn, "order", 1).await;
    orders.store.pause_next_prepare(&barrier);
    let committing = tokio::spawn(txn.commit());
    before_deadline("the prepare has begun", || orders.store.prepare_count() == 1).await;
    let shutdown = begin_shutdown(&orders.participant).await;
    barrier.wait().await;
    shutdown.await.unwrap();
    assert_eq!(orders.store.numbers(), numbers(&[("order", 1)]));
    committing.await.unwrap().unwrap();
}

#[tokio::test] // Covers T8.
async fn after_its_timeout_a_shutdown_names_the_prepared_branches_and_prepares_no_more() {
    let (logs, _guard) = LogCapture::start();
    let coordinator = Coordinator::start().await.unwrap();
    let stock = start(&coordinator, Duration::from_millis(50)).await;
    let (voted, working) = (stock.participant.begin(), stock.participant.begin());
    stock.add_prepared(&voted, "voted", 1).await;
    stock.add(&working, "working", 1).await;
    stock.participant.shutdown().await;

    let error = working.commit().await.unwrap_err();
    assert!(synod::is_retryable(&error), "{error}");
    let remaining = Vec::from_iter(
        stock
            .participant
            .in_doubt()
            .into_iter()
            .map(|(branch, ..)| branch),
    );
    assert_eq!((remaining.len(), &remaining), (1, &stock.store.prepared()));
    let warnings = logs.lines_with("shutting down with a prepared branch");
    assert!(
        matches!(&warnings[..], [line] if line.contains(&remaining[0].to_string())),
        "{warnings:?}"
    );
}
