//! Tests of a global transaction from the initiator's side: commit, abort, drop and in-doubt outcomes. Two
//! services, each with its own store, use real gRPC and an in-memory coordinator.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use crate::support::coordinator::TestCoordinator;
use crate::support::shop::{ShopClient, item};
use crate::support::store::MemoryStore;
use crate::support::{
    DELIVERY_TIMEOUT, TestService, adding, before_deadline, call, code_and_message, commit, numbers,
    rollback_only,
};
use futures::FutureExt as _;
use synod::grpc::call_id;
use synod::resource::ResourceError;
use synod::{AbortCause, AbortKind, ClusterId, Error, RetryOptions, TransactionOptions, TransactionStatus};
use synod_proto::command::{BranchRef, Proposal};
use synod_snapshots::assert_snapshot;
use tonic::Code;

/// The basic case: the initiator's own branch and another service's branch commit atomically.
#[tokio::test]
async fn two_branches_commit_together() {
    let coordinator = TestCoordinator::start().await;
    let (orders, inventory) = TestService::two(&coordinator).await;
    let channel = inventory.serve(adding(&inventory)).await;

    let txn = orders.participant.begin();
    let gtid = txn.gtid();
    let reply = call(&txn, &channel, "bolt", 5).await.unwrap();
    assert_eq!(reply.into_inner(), item("bolt", 5));
    assert_eq!(orders.add(&txn, "order", 1).await, 1);
    assert_eq!(
        (orders.store.numbers(), inventory.store.numbers()),
        (numbers(&[]), numbers(&[]))
    );

    let committed = txn.commit().await.unwrap();
    assert_eq!(committed.gtid(), gtid);
    committed.completed(DELIVERY_TIMEOUT).await.unwrap();
    assert_eq!(
        (orders.store.numbers(), inventory.store.numbers()),
        (numbers(&[("order", 1)]), numbers(&[("bolt", 5)]))
    );

    // T5: the commit record names exactly the committed branches, in order, with the data from their votes.
    let mut branches = [&orders, &inventory].map(|service| {
        let branch = service.store.committed()[0];
        BranchRef {
            call: branch.call,
            execution: branch.execution,
            resource: service.resource.id(),
        }
    });
    branches.sort();
    let proposed = Proposal::Commit {
        branches: branches.to_vec(),
        read_only_count: 0,
    };
    assert_eq!(coordinator.proposals_for(gtid), [proposed]);
    assert!(matches!(
        orders.participant.outcome(gtid).await,
        Ok(TransactionStatus::Committed { .. })
    ));
}

/// T4: an application error reaches the caller as the method's own status and makes the transaction
/// rollback-only.
#[tokio::test]
async fn rejected_call_prevents_commit() {
    let coordinator = TestCoordinator::start().await;
    let (orders, inventory) = TestService::two(&coordinator).await;
    let channel = inventory.serve(adding(&inventory)).await;

    let txn = orders.participant.begin();
    let gtid = txn.gtid();
    orders.add_prepared(&txn, "order", 1).await;
    let status = call(&txn, &channel, "bolt", -1).await.expect_err("out of stock");
    assert_eq!(code_and_message(&status), (Code::OutOfRange, "out of stock"));
    assert!(
        call_id(status.metadata()).is_some(),
        "the channel attaches the call id"
    );

    match txn.commit().await {
        Err(Error::RollbackOnly {
            gtid: rejected,
            target,
            is_retryable: false,
            message,
        }) => {
            assert_eq!((rejected, &*target), (gtid, "/test.Shop/Call"));
            assert!(message.contains("out of stock"), "{message}");
        }
        other => panic!("{other:?}"),
    }
    orders.idle().await;
    assert_eq!(
        (orders.store.numbers(), inventory.store.numbers()),
        (numbers(&[]), numbers(&[]))
    );
    let kinds = coordinator.abort_causes(gtid).into_iter().map(|cause| cause.kind);
    assert_eq!(kinds.collect::<Vec<_>>(), [AbortKind::VotedAbort]);
}

/// T4: an explicitly discarded call does not prevent the commit and is excluded from it.
#[tokio::test]
async fn discarded_call_does_not_prevent_commit() {
    let coordinator = TestCoordinator::start().await;
    let (orders, inventory) = TestService::two(&coordinator).await;
    let channel = inventory.serve(adding(&inventory)).await;

    let txn = orders.participant.begin();
    let mut client = txn.client(&channel, ShopClient::new);
    let rejected = client.call(item("bolt", -1)).await.expect_err("out of stock");
    txn.discard(call_id(rejected.metadata()).unwrap()).unwrap();
    // A successful call can be discarded too. Its branch is prepared but must not commit.
    let unwanted = client.call(item("nut", 3)).await.unwrap();
    txn.discard(call_id(unwanted.metadata()).unwrap()).unwrap();
    drop(txn.begin(&orders.resource).await.unwrap());
    txn.discard_branch(&orders.resource).unwrap();
    orders.add(&txn, "order", 1).await;

    commit(txn).await;
    assert_eq!(
        (orders.store.numbers(), inventory.store.numbers()),
        (numbers(&[("order", 1)]), numbers(&[]))
    );
    // The discarded branch inquires and receives `Aborted` (T5).
    inventory.idle().await;
    assert_eq!(inventory.store.numbers(), numbers(&[]));
}

/// A dropped transaction is aborted in the background, and its branches are notified immediately.
#[tokio::test]
async fn dropping_aborts() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let txn = orders.participant.begin();
    let gtid = txn.gtid();
    orders.add_prepared(&txn, "order", 1).await;
    assert_eq!(orders.store.prepared().len(), 1);
    drop(txn);
    orders.idle().await;
    assert_eq!(orders.store.numbers(), numbers(&[]));
    let kinds = coordinator.abort_causes(gtid).into_iter().map(|cause| cause.kind);
    assert_eq!(kinds.collect::<Vec<_>>(), [AbortKind::Dropped]);
    // This transaction did no work, so there is nothing to abort.
    drop(orders.participant.begin());
}

#[tokio::test]
async fn abort_waits_for_the_log() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let txn = orders.participant.begin();
    let gtid = txn.gtid();
    orders.add_prepared(&txn, "order", 1).await;
    txn.abort("changed my mind")
        .await
        .expect("the outcome is aborted");
    let cause = AbortCause::new(AbortKind::Requested, "changed my mind");
    assert_eq!(coordinator.abort_causes(gtid), [cause]);
    orders.idle().await;
}

/// T7: the commit request is in flight from the first poll, and dropping the future does not cancel it.
#[tokio::test]
async fn a_dropped_commit_future_still_commits() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let txn = orders.participant.begin();
    let gtid = txn.gtid();
    orders.add(&txn, "order", 1).await;
    {
        let mut commit = Box::pin(txn.commit());
        assert!(futures::poll!(&mut commit).is_pending());
    }
    before_deadline("the transaction is applied", || {
        orders.store.numbers() == numbers(&[("order", 1)])
    })
    .await;
    assert_eq!(coordinator.abort_causes(gtid), []);
}

/// T7: a commit request without a response is in doubt, never aborted. `resolve` returns the recorded outcome
/// (B8, B16).
#[tokio::test] // Covers B16.
async fn commit_without_response_is_in_doubt_and_resolves() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::with_outcome_timeout(&coordinator, Duration::from_millis(300)).await;
    let txn = orders.participant.begin();
    let gtid = txn.gtid();
    orders.add(&txn, "order", 1).await;
    coordinator.set_silent(true);
    let error = txn.commit().await.expect_err("the coordinator does not respond");
    assert!(!synod::is_retryable(&error), "the transaction may have committed");
    let Error::InDoubt(in_doubt) = error else {
        panic!("{error}")
    };
    assert_eq!(in_doubt.gtid(), gtid);
    coordinator.set_silent(false);
    let committed = in_doubt.resolve().await.expect("the outcome is committed");
    committed.completed(DELIVERY_TIMEOUT).await.unwrap();
    assert_eq!(orders.store.numbers(), numbers(&[("order", 1)]));
    assert_eq!(coordinator.abort_causes(gtid), []);
}

/// B7: if an abort is first in the log, a later commit request returns that abort.
#[tokio::test]
async fn the_first_proposal_wins() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let txn = orders.participant.begin();
    let gtid = txn.gtid();
    orders.add(&txn, "order", 1).await;
    coordinator.abort_first(gtid, AbortKind::Deadline);
    match txn.commit().await {
        Err(error @ Error::Aborted { .. }) => {
            assert_eq!(error.to_string(), format!("{gtid} aborted: deadline: first"));
            assert!(synod::is_retryable(&error));
        }
        other => panic!("{other:?}"),
    }
    orders.idle().await;
    assert_eq!(orders.store.numbers(), numbers(&[]));
}

/// T5, B5: a commit whose calls were all discarded, or that has only read-only votes, lists no branch and
/// records a count of read-only votes.
#[tokio::test]
async fn nothing_to_commit_and_only_read_only() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let txn = orders.participant.begin();
    let call = txn.start_call(&http::Method::POST, "a service").unwrap();
    txn.discard(call.id()).unwrap();
    let discarded = txn.gtid();
    commit(txn).await;
    let txn = orders.participant.begin();
    let gtid = txn.gtid();
    let tx = txn.begin(&orders.resource).await.unwrap();
    assert_eq!(tx.get("order"), 0);
    tx.end();
    commit(txn).await;
    assert_eq!(
        coordinator.proposals_for(gtid),
        [Proposal::Commit {
            branches: vec![],
            read_only_count: 1
        }]
    );
    assert_eq!(
        coordinator.proposals_for(discarded),
        coordinator.proposals_for(gtid)
    );
}

#[tokio::test]
async fn more_than_64_branches_are_invalid() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let txn = orders.participant.begin();
    // Parallel calls cannot know of each other, so only the commit can count them.
    let names = Vec::from_iter((0..65).map(|n| n.to_string()));
    futures::future::join_all(names.iter().map(|name| orders.add_prepared(&txn, name, 1))).await;
    match txn.commit().await {
        Err(Error::Invalid(text)) => assert_snapshot!(text),
        other => panic!("{other:?}"),
    }
    before_deadline("the notified branches are rolled back", || {
        orders.store.prepared().len() <= 1
    })
    .await;
    assert_eq!(orders.store.numbers(), numbers(&[]));
}

/// A branch that cannot begin or prepare, or whose work panics, rolls back and prevents the commit. A store's
/// error is returned unchanged.
#[tokio::test]
async fn failures_of_a_local_branch() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;

    let txn = orders.participant.begin();
    orders.store.fail_next_begin(ResourceError::Closed);
    let error = txn.begin(&orders.resource).await.unwrap_err();
    assert!(
        matches!(
            error,
            Error::Resource {
                source: ResourceError::Closed,
                ..
            }
        ),
        "{error}"
    );
    assert!(synod::is_retryable(&rollback_only(txn).await));

    let txn = orders.participant.begin();
    let panicking = AssertUnwindSafe(async {
        let mut tx = txn.begin(&orders.resource).await.unwrap();
        tx.add("order", 1);
        panic!("boom")
    });
    panicking.catch_unwind().await.unwrap_err();
    assert!(!synod::is_retryable(&rollback_only(txn).await));

    // The other database has prepared by the time that the failure is known.
    let other = TestService::with(orders.participant.clone(), MemoryStore::default()).await;
    let txn = orders.participant.begin();
    orders.add(&txn, "order", 1).await;
    other.add(&txn, "order", 1).await;
    orders.store.fail_next_prepare(ResourceError::DeadlineExceeded);
    let error = txn.commit().await.unwrap_err();
    assert!(
        matches!(
            error,
            Error::Resource {
                source: ResourceError::DeadlineExceeded,
                ..
            }
        ),
        "{error}"
    );
    other.idle().await;
    assert_eq!(other.store.prepare_count(), 1);
    orders.assert_untouched();
    other.assert_untouched();
}

/// T14: work that runs past the deadline is cancelled and votes to abort.
#[tokio::test]
async fn work_is_cancelled_at_the_deadline() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let options = TransactionOptions::default().deadline(Duration::from_millis(50));
    let options = RetryOptions::default().transaction(options);
    let stuck = orders.participant.transaction_with(options, async |txn| {
        let mut tx = txn.begin(&orders.resource).await?;
        tx.add("order", 1);
        std::future::pending::<Result<(), Error>>().await
    });
    let error = stuck.await.unwrap_err();
    assert!(matches!(error, Error::DeadlineExceeded { .. }), "{error}");
    orders.assert_untouched();
}

/// T11: a database that is bound to another coordinator is rejected and left unchanged.
#[tokio::test]
async fn a_foreign_database_is_rejected() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let foreign = MemoryStore::bound_to(ClusterId([9; 16]));
    match orders.participant.attach(foreign).await {
        Err(synod::AttachError::ForeignClusterId { expected, found, .. }) => {
            assert_eq!((expected, found), (ClusterId([1; 16]), ClusterId([9; 16])));
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn connect_reports_invalid_and_unreachable_coordinators() {
    let nothing = synod::Participant::builder().connect().await;
    assert!(
        matches!(nothing, Err(synod::ConnectError::Invalid { .. })),
        "{nothing:?}"
    );
    let silent = synod::Participant::builder()
        .coordinators(["http://127.0.0.1:9"])
        .connect_timeout(Duration::from_millis(100))
        .connect()
        .await;
    assert!(
        matches!(silent, Err(synod::ConnectError::Unavailable { .. })),
        "{silent:?}"
    );
}
