//! Tests of calls that execute more often, or for longer, than their caller knows.

use std::sync::Arc;

use crate::support::coordinator::TestCoordinator;
use crate::support::duplicating::DuplicatingChannel;
use crate::support::shop::{Item, ShopClient, handler, item};
use crate::support::{TestService, adding, commit, numbers, rollback_only};
use tokio::sync::Notify;

/// C13: the handler runs to completion when its caller disconnects, but the branch is not prepared, because
/// its vote could not be delivered. T4: the caller received no response, so the transaction cannot commit.
#[tokio::test]
async fn c13_branch_is_not_prepared_after_caller_disconnects() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let [begun, gone, proceed, ended] = [(); 4].map(|()| Arc::new(Notify::new()));
    let slow = {
        let resource = service.resource.clone();
        let signals = [begun.clone(), gone.clone(), proceed.clone(), ended.clone()];
        handler(move |request| {
            let resource = resource.clone();
            let [begun, gone, proceed, ended] = signals.clone();
            async move {
                // Dropped with the handler's future, which is how a server detects that the caller has
                // disconnected.
                let _gone = NotifyOnDrop(gone);
                resource
                    .branch(request, async move |mut tx, item: Item| {
                        tx.add(&item.name, item.amount);
                        begun.notify_one();
                        proceed.notified().await;
                        ended.notify_one();
                        Ok(item)
                    })
                    .await
            }
        })
    };
    let channel = service.serve(slow).await;
    let txn = service.participant.begin();
    let mut client = txn.client(&channel, ShopClient::new);
    tokio::select! {
        reply = client.call(item("bolt", 1)) => panic!("the handler was not released yet: {reply:?}"),
        () = begun.notified() => {}
    }
    gone.notified().await;
    proceed.notify_one();
    ended.notified().await;
    let error = rollback_only(txn).await.to_string();
    assert!(error.contains("dropped before its response"), "{error}");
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
#[tokio::test]
async fn b18_duplicated_request_is_applied_exactly_once() {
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
    service.settled().await;
    assert_eq!(
        (service.store.committed().len(), service.store.numbers()),
        (1, numbers(&[("bolt", 1)]))
    );
    assert_eq!(coordinator.proposals_for(gtid).len(), 1);
}
