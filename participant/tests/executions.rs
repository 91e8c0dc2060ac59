//! Tests of calls that execute more often, or for longer, than their caller knows.

use std::sync::Arc;

use crate::support::coordinator::TestCoordinator;
use crate::support::duplicating::DuplicatingChannel;
use crate::support::shop::{ShopClient, item};
use crate::support::{TestService, adding, commit, numbers, rollback_only, transactional};
use synod_snapshots::assert_snapshot;
use tokio::sync::Notify;

/// C13: the handler is cancelled when its caller disconnects, and even work that it has ended is not prepared,
/// because the vote could not be delivered. T4: the caller received no response, so the transaction cannot
/// commit.
#[tokio::test] // Covers C13.
async fn branch_is_not_prepared_after_caller_disconnects() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let [begun, gone] = [(); 2].map(|()| Arc::new(Notify::new()));
    let state = (service.resource.clone(), begun.clone(), gone.clone());
    let slow = transactional(state, async |txn, (resource, begun, gone), item| {
        // Dropped with the handler's future, which is how a server detects that the caller has disconnected.
        let _gone = NotifyOnDrop(gone);
        let mut tx = txn.begin(&resource).await?;
        tx.add(&item.name, item.amount);
        tx.end();
        begun.notify_one();
        std::future::pending().await
    });
    let channel = service.serve(slow).await;
    let txn = service.participant.begin();
    let mut client = txn.client(&channel, ShopClient::new);
    tokio::select! {
        reply = client.call(item("bolt", 1)) => panic!("the handler never returns: {reply:?}"),
        () = begun.notified() => {}
    }
    gone.notified().await;
    assert_snapshot!(rollback_only(txn).await);
    assert_eq!(
        (service.store.prepare_count(), service.store.numbers()),
        (0, numbers(&[]))
    );
}

struct NotifyOnDrop(Arc<Notify>);

impl Drop for NotifyOnDrop {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

/// T2, B18: a duplicated request is a second execution of the same call, and both prepare. The commit record
/// names one; the other inquires about its outcome and is rolled back. The work is applied exactly once.
#[tokio::test] // Covers B18.
async fn duplicated_request_is_applied_exactly_once() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let channel = service.serve(adding(&service)).await;
    let txn = service.participant.begin();
    let gtid = txn.gtid();
    let mut client = txn.client(&DuplicatingChannel(channel), ShopClient::new);
    client.call(item("bolt", 1)).await.unwrap();
    let prepared = service.store.prepared();
    assert_eq!(prepared.len(), 2);
    assert_eq!(prepared[0].call, prepared[1].call);
    commit(txn).await;
    service.idle().await;
    assert_eq!(
        (service.store.committed().len(), service.store.numbers()),
        (1, numbers(&[("bolt", 1)]))
    );
    assert_eq!(coordinator.proposals_for(gtid).len(), 1);
}
