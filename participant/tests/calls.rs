//! Business calls under a global transaction: what travels with them, and what a server refuses.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::support::coordinator::{TestCoordinator, now};
use crate::support::shop::{Item, ShopClient, handler, item};
use crate::support::store::MemoryStore;
use crate::support::{Service, adding, call, commit, eventually, numbers, rollback_only, said, serve_bare};
use synod::{AbortKind, BoxError, CallId, Gtid, Lineage, TransactionOptions, UnixMillis};
use synod_participant_core::arrival::CallContext;
use tonic::metadata::BinaryMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

/// A transactional method does not silently work outside: nothing runs without a context.
#[tokio::test]
async fn a_call_without_context_is_refused() {
    let coordinator = TestCoordinator::start().await;
    let service = Service::start(&coordinator).await;
    let channel = service.serve(adding(&service)).await;
    let refused = ShopClient::new(channel).call(item("bolt", 1)).await;
    let told = "this method must be called inside a global transaction: make the client with `txn.client(&channel, ..)`";
    assert_eq!(said(&refused.unwrap_err()), (Code::FailedPrecondition, told));
    service.assert_untouched();
}

/// A server without the layer could return no vote, so its transactional methods refuse; a plain method's
/// reply carries none.
#[tokio::test]
async fn a_reply_without_votes_keeps_the_transaction_from_committing() {
    let coordinator = TestCoordinator::start().await;
    let service = Service::start(&coordinator).await;
    let txn = service.participant.begin();
    let bare = serve_bare(adding(&service)).await;
    let status = call(&txn, &bare, "bolt", 1).await.expect_err("no layer");
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert!(status.message().contains("participant.layer()"), "{status}");
    drop(txn);

    let plain = handler(async |request: Request<Item>| Ok(Response::new(request.into_inner())));
    let plain = service.serve(plain).await;
    let txn = service.participant.begin();
    call(&txn, &plain, "bolt", 1).await.unwrap();
    let error = rollback_only(txn).await.to_string();
    assert!(
        error.contains("/test.Shop/Call") && error.contains("not transactional"),
        "{error}"
    );
}

/// T14, T11 and A20 at the server's edge: what must not run is refused before the method is reached, each
/// with its own error.
#[tokio::test]
async fn bad_contexts_are_refused() {
    let coordinator = TestCoordinator::start().await;
    let service = Service::start(&coordinator).await;
    let channel = service.serve(adding(&service)).await;
    let now = now();
    let context =
        |lineage, began_at, deadline| context_bytes(lineage, Gtid::new(began_at, [0; 10]), deadline);
    let good = context(1, now, now.plus(5_000));
    let (foreign, early) = (
        context(9, now, now.plus(5_000)),
        context(1, now.plus(60_000), now.plus(65_000)),
    );
    let (long, late) = (
        context(1, now, now.plus(900_000)),
        context(1, now.minus(9_000), now.minus(1)),
    );
    let (longer, of_version_2) = ([&good[..], &[0]].concat(), [&[2], &good[1..]].concat());
    for (bytes, code, text) in [
        (foreign, Code::FailedPrecondition, "runs under coordinator"),
        (early, Code::FailedPrecondition, "ms in this service's future"),
        (long, Code::InvalidArgument, "ms after its begin"),
        (late, Code::DeadlineExceeded, "has passed"),
        (good.slice(..20), Code::InvalidArgument, "is damaged"),
        (longer.into(), Code::InvalidArgument, "is damaged"),
        (
            of_version_2.into(),
            Code::InvalidArgument,
            "run one version of Synod",
        ),
    ] {
        let status = refused(&channel, &bytes).await;
        assert!(
            status.code() == code && status.message().contains(text),
            "{text}: {status}"
        );
    }
    service.assert_untouched();
}

async fn refused(channel: &Channel, context: &[u8]) -> Status {
    let mut request = Request::new(item("bolt", 1));
    let context = BinaryMetadataValue::from_bytes(context);
    request.metadata_mut().insert_bin("synod-context-bin", context);
    let called = ShopClient::new(channel.clone()).call(request).await;
    called.expect_err("the context is refused")
}

fn context_bytes(lineage: u8, gtid: Gtid, deadline: UnixMillis) -> bytes::Bytes {
    let context = CallContext {
        lineage: Lineage([lineage; 16]),
        gtid,
        call: CallId(7),
        deadline,
    };
    synod_proto::codec::encode(&(1u8, context))
}

#[tokio::test]
async fn a_panic_is_a_vote_to_abort() {
    let coordinator = TestCoordinator::start().await;
    let service = Service::start(&coordinator).await;
    let resource = service.resource.clone();
    let panicking = handler(move |request| {
        let resource = resource.clone();
        async move {
            let work =
                async |mut tx: synod::BranchTransaction<MemoryStore>, item: Item| -> Result<Item, BoxError> {
                    tx.add(&item.name, item.amount);
                    panic!("out of cheese")
                };
            resource.branch(request, work).await
        }
    });
    let channel = service.serve(panicking).await;
    for _ in 0..2 {
        let txn = service.participant.begin();
        let gtid = txn.gtid();
        let status = call(&txn, &channel, "bolt", 1).await.expect_err("it panics");
        let told = "the branch panicked and was rolled back: out of cheese";
        assert_eq!(said(&status), (Code::Internal, told));
        rollback_only(txn).await;
        eventually("the abort is proposed", || {
            !coordinator.abort_causes(gtid).is_empty()
        })
        .await;
        assert_eq!(coordinator.abort_causes(gtid)[0].kind, AbortKind::VotedAbort);
    }
    service.assert_untouched();
}

/// T14: the deadline ends a call that nobody answers, and the branch behind it is rolled back.
#[tokio::test]
async fn a_call_ends_at_the_deadline() {
    let coordinator = TestCoordinator::start().await;
    let service = Service::start(&coordinator).await;
    let resource = service.resource.clone();
    let stuck = handler(move |request| {
        let resource = resource.clone();
        async move {
            resource
                .branch(request, async |mut tx, item: Item| {
                    tx.add(&item.name, item.amount);
                    std::future::pending().await
                })
                .await
        }
    });
    let channel = service.serve(stuck).await;
    let options = TransactionOptions::default().deadline(Duration::from_millis(200));
    let txn = service.participant.begin_with(options);
    let ended = call(&txn, &channel, "bolt", 1).await;
    assert!(ended.is_err(), "{ended:?}");
    rollback_only(txn).await;
    assert_eq!(
        (service.store.prepare_count(), service.store.numbers()),
        (0, numbers(&[]))
    );
}

/// C3, *late work*: a request that arrives after its transaction was aborted does not run.
#[tokio::test]
async fn late_work_is_refused() {
    let coordinator = TestCoordinator::start().await;
    let (initiator, service) = Service::two(&coordinator).await;
    let channel = service.serve(adding(&service)).await;
    let txn = initiator.participant.begin();
    let gtid = txn.gtid();
    call(&txn, &channel, "bolt", 1).await.unwrap();
    txn.abort("not needed").await.expect("the log says aborted");
    service.settled().await;
    let context = context_bytes(1, gtid, gtid.began_at().plus(30_000));
    let status = refused(&channel, &context).await;
    let told = format!("{gtid} has its outcome already: this is late work");
    assert_eq!(said(&status), (Code::FailedPrecondition, &*told));
    assert_eq!(service.store.prepare_count(), 1);
}

/// Streaming calls cannot take part, and say so, at both ends.
#[tokio::test]
async fn a_streamed_reply_is_refused() {
    let coordinator = TestCoordinator::start().await;
    let service = Service::start(&coordinator).await;
    let channel = service.serve(adding(&service)).await;
    let txn = service.participant.begin();
    let mut client = txn.client(&channel, ShopClient::new);
    let mut replies = client.stream(item("bolt", 1)).await.unwrap().into_inner();
    let status = loop {
        match replies.message().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("both messages came through"),
            Err(status) => break status,
        }
    };
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert!(status.message().contains("stream"), "{status}");
    rollback_only(txn).await;
    service.settled().await;
    assert_eq!(service.store.numbers(), numbers(&[]));
}

/// After the hand-over no call can become part of the transaction any more (B3).
#[tokio::test]
async fn a_call_after_the_commit_is_refused() {
    let coordinator = TestCoordinator::start().await;
    let service = Service::start(&coordinator).await;
    let calls = Arc::new(AtomicU32::new(0));
    let counting = {
        let (calls, adding) = (calls.clone(), adding(&service));
        handler(move |request| {
            calls.fetch_add(1, Ordering::Relaxed);
            adding(request)
        })
    };
    let channel = service.serve(counting).await;
    let txn = service.participant.begin();
    let gtid = txn.gtid();
    let mut client = txn.client(&channel, ShopClient::new);
    client.call(item("bolt", 1)).await.unwrap();
    commit(txn).await;
    let status = client.call(item("bolt", 1)).await.expect_err("too late");
    let told = format!(
        "{gtid} takes no more work: the transaction was already committed or aborted: begin a new one"
    );
    assert_eq!(said(&status), (Code::FailedPrecondition, &*told));
    assert_eq!(
        (calls.load(Ordering::Relaxed), service.store.numbers()),
        (1, numbers(&[("bolt", 1)]))
    );
}

/// After a call to a service that cannot be reached, the transaction cannot commit, and a new one may.
#[tokio::test]
async fn an_unreachable_service_keeps_the_transaction_from_committing() {
    let coordinator = TestCoordinator::start().await;
    let service = Service::start(&coordinator).await;
    let nowhere = Endpoint::from_static("http://127.0.0.1:9").connect_lazy();
    let txn = service.participant.begin();
    let status = call(&txn, &nowhere, "bolt", 1).await.expect_err("nobody listens");
    let told = "no service answers at 127.0.0.1:9: Connection refused (os error 111)";
    assert_eq!(said(&status), (Code::Unavailable, told));
    assert!(synod::call_id(status.metadata()).is_some());
    let error = rollback_only(txn).await;
    assert!(
        error.is_retryable() && error.to_string().ends_with(told),
        "{error}"
    );
}
