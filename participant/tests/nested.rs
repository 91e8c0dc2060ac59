//! Tests of vote propagation for nested calls and for methods with several branches.

use crate::support::coordinator::TestCoordinator;
use crate::support::shop::{Handler, Item, ShopClient, item};
use crate::support::store::MemoryStore;
use crate::support::{
    TestService, adding, call, code_and_message, commit, deadlock, numbers, rollback_only, transactional,
};
use tonic::Code;
use tonic::transport::Channel;

/// Returns a handler that runs a branch and calls the next service from within it.
pub(crate) fn forwarding(service: &TestService, next: &Channel, swallows_failure: bool) -> Handler {
    let state = (service.resource.clone(), next.clone(), swallows_failure);
    transactional(state, async |txn, (resource, next, swallows_failure), item| {
        let mut tx = txn.begin(&resource).await?;
        tx.add("forwarded", 1);
        let reply = match txn.client(&next, ShopClient::new).call(item.clone()).await {
            Ok(reply) => reply.into_inner(),
            Err(_) if swallows_failure => item,
            Err(status) => return Err(status),
        };
        tx.end();
        Ok(reply)
    })
}

/// T3: nested votes propagate with the response, and the initiator's commit names all of them.
#[tokio::test] // Covers T3.
async fn nested_votes_propagate_to_the_initiator() {
    let coordinator = TestCoordinator::start().await;
    let initiator = TestService::start(&coordinator).await;
    let (front, back) = TestService::two(&coordinator).await;
    let back_channel = back.serve(adding(&back)).await;
    let front_channel = front.serve(forwarding(&front, &back_channel, false)).await;
    let txn = initiator.participant.begin();
    let gtid = txn.gtid();
    let reply = call(&txn, &front_channel, "bolt", 4).await.unwrap();
    assert_eq!(reply.into_inner(), item("bolt", 4));
    commit(txn).await;
    assert_eq!(front.store.numbers(), numbers(&[("forwarded", 1)]));
    assert_eq!(back.store.numbers(), numbers(&[("bolt", 4)]));
    assert_eq!(coordinator.proposals_for(gtid)[..].len(), 1);
}

/// T4: a nested failure prevents the commit, even if the intermediate method swallows the error.
#[tokio::test]
async fn nested_failure_prevents_commit() {
    let coordinator = TestCoordinator::start().await;
    let initiator = TestService::start(&coordinator).await;
    let (front, back) = TestService::two(&coordinator).await;
    let back_channel = back.serve(adding(&back)).await;
    let front_channel = front.serve(forwarding(&front, &back_channel, true)).await;
    let txn = initiator.participant.begin();
    let status = call(&txn, &front_channel, "bolt", -1).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert!(status.message().contains("out of stock"), "{status}");
    assert!(!synod::is_retryable(&rollback_only(txn).await));
    assert_eq!((front.store.prepared(), back.store.prepared()), (vec![], vec![]));
}

/// A conflict two services downstream is still retryable for the initiator.
#[tokio::test]
async fn a_nested_conflict_stays_retryable() {
    let coordinator = TestCoordinator::start().await;
    let initiator = TestService::start(&coordinator).await;
    let (front, back) = TestService::two(&coordinator).await;
    let back_channel = back.serve(adding(&back)).await;
    let front_channel = front.serve(forwarding(&front, &back_channel, false)).await;
    back.store.fail_next_prepare(deadlock());
    let txn = initiator.participant.begin();
    let status = call(&txn, &front_channel, "bolt", 1).await.unwrap_err();
    assert_eq!(status.code(), Code::Aborted);
    assert!(synod::is_retryable(&rollback_only(txn).await));
}

/// A method with branches on two databases returns both votes, each with its own branch id.
#[tokio::test]
async fn method_with_two_databases_returns_both_votes() {
    let coordinator = TestCoordinator::start().await;
    let (initiator, a) = TestService::two(&coordinator).await;
    let b = TestService::with(a.participant.clone(), MemoryStore::default()).await;
    let state = (a.resource.clone(), b.resource.clone());
    let both = transactional(state, async |txn, (a, b), Item { name, amount }| {
        let (mut left, mut right) = tokio::try_join!(txn.begin(&a), txn.begin(&b))?;
        let sum = left.add(&name, amount) + right.add(&name, amount);
        left.end();
        right.end();
        Ok(item(&name, sum))
    });
    let channel = a.serve(both).await;
    let txn = initiator.participant.begin();
    let reply = call(&txn, &channel, "bolt", 2).await.unwrap();
    assert_eq!(reply.into_inner(), item("bolt", 4));
    commit(txn).await;
    assert_eq!(
        (a.store.numbers(), b.store.numbers()),
        (numbers(&[("bolt", 2)]), numbers(&[("bolt", 2)]))
    );
}

/// A failed call that the method explicitly discards does not prevent the commit, and the response's other
/// votes are kept.
#[tokio::test]
async fn method_can_discard_a_nested_call() {
    let coordinator = TestCoordinator::start().await;
    let (front, back) = TestService::two(&coordinator).await;
    let back_channel = back.serve(adding(&back)).await;
    let state = (front.resource.clone(), back_channel);
    let trying = transactional(state, async |txn, (resource, next), item| {
        let mut tx = txn.begin(&resource).await?;
        tx.add("tried", 1);
        if let Err(status) = txn.client(&next, ShopClient::new).call(item.clone()).await {
            txn.discard(synod::grpc::call_id(status.metadata()).unwrap())?;
        }
        tx.end();
        Ok(item)
    });
    let channel = front.serve(trying).await;
    let txn = front.participant.begin();
    call(&txn, &channel, "bolt", -1).await.unwrap();
    commit(txn).await;
    assert_eq!(
        (front.store.numbers(), back.store.numbers()),
        (numbers(&[("tried", 1)]), numbers(&[]))
    );
}

/// A response cannot carry more branches than a transaction may have. The caller gets an error and cannot
/// commit.
#[tokio::test]
async fn response_with_too_many_branches_is_rejected() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let state = (service.resource.clone(), service.serve(adding(&service)).await);
    let many = transactional(state, async |txn, (resource, next), request| {
        for n in 0..64 {
            txn.client(&next, ShopClient::new)
                .call(item(&n.to_string(), 1))
                .await?;
        }
        txn.independent_by("own")?;
        let mut tx = txn.begin(&resource).await?;
        tx.add("own", 1);
        tx.end();
        Ok(request)
    });
    let channel = service.serve(many).await;
    let txn = service.participant.begin();
    let status = call(&txn, &channel, "bolt", 1)
        .await
        .expect_err("too many branches");
    let expected = "the transaction already has the maximum of 64 branches; do more of the work in each call";
    assert_eq!(code_and_message(&status), (Code::FailedPrecondition, expected));
    rollback_only(txn).await;
    assert_eq!(service.store.numbers(), numbers(&[]));
}
