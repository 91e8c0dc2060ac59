//! Tests of vote propagation for nested calls and for methods with several branches.

use crate::support::coordinator::TestCoordinator;
use crate::support::shop::{Handler, Item, ShopClient, handler, item};
use crate::support::{TestService, adding, call, code_and_message, commit, numbers, rollback_only};
use synod::IncomingCall;
use synod::resource::ResourceError;
use tonic::transport::Channel;
use tonic::{Code, Response};

/// Returns a handler that runs a branch and calls the next service from within it.
pub(crate) fn forwarding(service: &TestService, next: &Channel, swallows_failure: bool) -> Handler {
    let (resource, next) = (service.resource.clone(), next.clone());
    handler(move |request| {
        let (resource, next) = (resource.clone(), next.clone());
        async move {
            resource
                .branch(request, async move |mut tx, item: Item| {
                    tx.add("forwarded", 1);
                    match tx.client(&next, ShopClient::new).call(item.clone()).await {
                        Ok(reply) => Ok(reply.into_inner()),
                        Err(_) if swallows_failure => Ok(item),
                        Err(status) => Err(status.into()),
                    }
                })
                .await
        }
    })
}

/// T3: nested votes propagate with the response, and the initiator's commit names all of them.
#[tokio::test]
async fn t3_nested_votes_propagate_to_the_initiator() {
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
    assert!(!rollback_only(txn).await.is_retryable());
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
    back.store.fail_next_prepare(ResourceError::Deadlock {
        table: "stock".to_owned(),
        key: "bolt".to_owned(),
    });
    let txn = initiator.participant.begin();
    let status = call(&txn, &front_channel, "bolt", 1).await.unwrap_err();
    assert_eq!(status.code(), Code::Aborted);
    assert!(rollback_only(txn).await.is_retryable());
}

/// A method with branches on two databases returns both votes, each with its own branch id.
#[tokio::test]
async fn method_with_two_databases_returns_both_votes() {
    let coordinator = TestCoordinator::start().await;
    let (a, b) = TestService::two(&coordinator).await;
    let both = {
        let (a, b) = (a.resource.clone(), b.resource.clone());
        handler(move |request| {
            let (a, b) = (a.clone(), b.clone());
            async move {
                let incoming = IncomingCall::of(&request)?;
                let Item { name, amount } = request.into_inner();
                let (for_a, for_b) = (name.clone(), name.clone());
                let (left, right) = tokio::try_join!(
                    incoming.branch(&a, async move |mut tx| Ok(tx.add(&for_a, amount))),
                    incoming.branch(&b, async move |mut tx| Ok(tx.add(&for_b, amount))),
                )?;
                Ok(Response::new(item(&name, left + right)))
            }
        })
    };
    let channel = a.serve(both).await;
    let txn = b.participant.begin();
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
    let trying = {
        let (resource, next) = (front.resource.clone(), back_channel.clone());
        handler(move |request| {
            let (resource, next) = (resource.clone(), next.clone());
            async move {
                resource
                    .branch(request, async move |mut tx, item: Item| {
                        tx.add("tried", 1);
                        if let Err(status) = tx.client(&next, ShopClient::new).call(item.clone()).await {
                            let call = synod::call_id(status.metadata()).unwrap();
                            tx.discard(call)?;
                        }
                        Ok(item)
                    })
                    .await
            }
        })
    };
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
    let resource = service.resource.clone();
    let many = handler(move |request| {
        let resource = resource.clone();
        async move {
            let incoming = IncomingCall::of(&request)?;
            for n in 0..65 {
                incoming
                    .branch(&resource, async move |mut tx| Ok(tx.add(&n.to_string(), 1)))
                    .await?;
            }
            Ok(Response::new(request.into_inner()))
        }
    });
    let channel = service.serve(many).await;
    let txn = service.participant.begin();
    let status = call(&txn, &channel, "bolt", 1)
        .await
        .expect_err("too many branches");
    let expected = "65 branches under one call; at most 64 may commit together";
    assert_eq!(code_and_message(&status), (Code::FailedPrecondition, expected));
    rollback_only(txn).await;
    assert_eq!(service.store.numbers(), numbers(&[]));
}
