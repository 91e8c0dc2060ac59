//! Tests of RPCs in a global transaction: context and vote propagation, and the calls that a server rejects.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::support::coordinator::{TestCoordinator, now};
use crate::support::shop::{Item, ShopClient, handler, item};
use crate::support::{
    TestService, adding, before_deadline, call, code_and_message, commit, numbers, rollback_only, serve_bare,
    serve_under, transactional,
};
use prost::Message as _;
use synod::{AbortKind, ClusterId, Error, Gtid, TransactionOptions, UnixMillis};
use synod_proto::v1::CallContext;
use synod_snapshots::{assert_snapshot, transcript};
use tonic::metadata::BinaryMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

/// A transactional method rejects a call without a transaction context instead of silently running outside a
/// transaction.
#[tokio::test]
async fn a_call_without_context_is_rejected() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let channel = service.serve(adding(&service)).await;
    let rejected = ShopClient::new(channel).call(item("bolt", 1)).await;
    let expected = "this method must be called inside a global transaction; create the client with `txn.client(&channel, ..)`; \
                    see https://synod.example/blob/main/coordinator/docs/develop/calls.md#what-a-call-needs";
    assert_eq!(
        code_and_message(&rejected.unwrap_err()),
        (Code::FailedPrecondition, expected)
    );
    service.assert_untouched();
}

/// A server without the layer cannot return votes, so its transactional methods reject calls. A plain
/// method's response carries no vote.
#[tokio::test]
async fn response_without_votes_prevents_commit() {
    let transcript = transcript!();
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let txn = service.participant.begin();
    let bare = serve_bare(adding(&service)).await;
    let status = call(&txn, &bare, "bolt", 1).await.expect_err("no layer");
    assert_eq!(status.code(), Code::FailedPrecondition);
    transcript.add("a server without the layer", status.message());
    drop(txn);

    let plain = handler(async |request: Request<Item>| Ok(Response::new(request.into_inner())));
    let plain = service.serve(plain).await;
    let txn = service.participant.begin();
    let status = call(&txn, &plain, "bolt", 1).await.expect_err("no vote");
    assert_eq!(status.code(), Code::FailedPrecondition);
    transcript.add("a plain method", rollback_only(txn).await);
}

#[tokio::test]
async fn transaction_is_rejected_before_a_method_that_is_not_listed() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let serve = |method| {
        serve_under(
            service.participant.grpc_layer().joining(&[method]),
            adding(&service),
        )
    };

    let unlisted = serve("/test.Shop/Other").await;
    let status = call(&service.participant.begin(), &unlisted, "bolt", 1)
        .await
        .unwrap_err();
    assert!(status.message().contains("does not join"), "{status}");
    service.assert_untouched();

    let listed = serve("/test.Shop/Call").await;
    call(&service.participant.begin(), &listed, "bolt", 1)
        .await
        .unwrap();
}

/// T14, T11, A20: the server rejects each kind of invalid context with a distinct error before the method
/// runs.
#[tokio::test]
async fn bad_contexts_are_rejected() {
    let transcript = transcript!();
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let channel = service.serve(adding(&service)).await;
    let now = now();
    let context = |cluster_id, began_at, deadline| {
        wire_context(cluster_id, Gtid::new(began_at, [0; 10]), deadline).encode_to_vec()
    };
    let good = context(1, now, now.plus(5_000));
    let (foreign, early) = (
        context(9, now, now.plus(5_000)),
        context(1, now.plus(60_000), now.plus(65_000)),
    );
    let (long, late) = (
        context(1, now, now.plus(900_000)),
        context(1, now.minus(9_000), now.minus(1)),
    );
    let (truncated, longer) = (good[..20].to_vec(), [&good[..], &[0]].concat());
    let of_version_3 = CallContext {
        min_reader_version: 3,
        ..CallContext::decode(&good[..]).unwrap()
    };
    for (case, bytes, code) in [
        ("another coordinator", foreign, Code::FailedPrecondition),
        ("a future begin", early, Code::FailedPrecondition),
        ("a distant deadline", long, Code::InvalidArgument),
        ("a past deadline", late, Code::DeadlineExceeded),
        ("truncated", truncated, Code::InvalidArgument),
        ("a trailing byte", longer, Code::InvalidArgument),
        ("version 3", of_version_3.encode_to_vec(), Code::InvalidArgument),
    ] {
        let status = rejected(&channel, &bytes).await;
        assert_eq!(status.code(), code, "{case}: {status}");
        transcript.add(case, status.message());
    }
    service.assert_untouched();
}

async fn rejected(channel: &Channel, context: &[u8]) -> Status {
    let mut request = Request::new(item("bolt", 1));
    let context = BinaryMetadataValue::from_bytes(context);
    request.metadata_mut().insert_bin("synod-context-bin", context);
    let called = ShopClient::new(channel.clone()).call(request).await;
    called.expect_err("the context is rejected")
}

fn wire_context(cluster_id: u8, gtid: Gtid, deadline: UnixMillis) -> CallContext {
    CallContext {
        min_reader_version: 2,
        cluster_id: ClusterId([cluster_id; 16]).into(),
        gtid: gtid.into(),
        call: 7,
        deadline_unix_ms: deadline.0,
        method: "POST".to_owned(),
        ..CallContext::default()
    }
}

#[tokio::test]
async fn a_panic_is_a_vote_to_abort() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let panicking = transactional(service.resource.clone(), async |txn, resource, item| {
        let mut tx = txn.begin(&resource).await?;
        tx.add(&item.name, item.amount);
        panic!("out of cheese")
    });
    let channel = service.serve(panicking).await;
    for _ in 0..2 {
        let txn = service.participant.begin();
        let gtid = txn.gtid();
        let status = call(&txn, &channel, "bolt", 1)
            .await
            .expect_err("the handler panics");
        let expected = "the work panicked and was rolled back: out of cheese";
        assert_eq!(code_and_message(&status), (Code::Internal, expected));
        rollback_only(txn).await;
        before_deadline("the abort is proposed", || {
            !coordinator.abort_causes(gtid).is_empty()
        })
        .await;
        assert_eq!(coordinator.abort_causes(gtid)[0].kind, AbortKind::VotedAbort);
    }
    service.assert_untouched();
}

/// T14: a call that gets no response fails at the deadline, and its branch is rolled back.
#[tokio::test]
async fn call_fails_at_the_deadline() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let stuck = transactional(service.resource.clone(), async |txn, resource, item| {
        let mut tx = txn.begin(&resource).await?;
        tx.add(&item.name, item.amount);
        std::future::pending().await
    });
    let channel = service.serve(stuck).await;
    let options = TransactionOptions::default().deadline(Duration::from_millis(200));
    let txn = service.participant.begin_with(options).unwrap();
    let ended = call(&txn, &channel, "bolt", 1).await;
    assert!(ended.is_err(), "{ended:?}");
    before_deadline("the deadline has passed", || {
        now() > txn.gtid().began_at().plus(200)
    })
    .await;
    let error = txn.commit().await.expect_err("the call has failed");
    assert!(matches!(error, Error::DeadlineExceeded { .. }), "{error}");
    assert_eq!(
        (service.store.prepare_count(), service.store.numbers()),
        (0, numbers(&[]))
    );
}

/// C3, *late work*: a request that arrives after its transaction has aborted does not run.
#[tokio::test] // Covers C3.
async fn late_work_is_rejected() {
    let coordinator = TestCoordinator::start().await;
    let (initiator, service) = TestService::two(&coordinator).await;
    let channel = service.serve(adding(&service)).await;
    let txn = initiator.participant.begin();
    let gtid = txn.gtid();
    call(&txn, &channel, "bolt", 1).await.unwrap();
    txn.abort("not needed").await.expect("the outcome is aborted");
    service.idle().await;
    let context = wire_context(1, gtid, gtid.began_at().plus(30_000)).encode_to_vec();
    let status = rejected(&channel, &context).await;
    let expected = format!("{gtid} accepts no more work: it was decided before the call arrived");
    assert_eq!(code_and_message(&status), (Code::FailedPrecondition, &*expected));
    assert_eq!(service.store.prepare_count(), 1);
}

/// Streaming calls cannot join a transaction, and both ends report this.
#[tokio::test]
async fn streaming_response_is_rejected() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let channel = service.serve(adding(&service)).await;
    let txn = service.participant.begin();
    let mut client = txn.client(&channel, ShopClient::new);
    let mut replies = client.stream(item("bolt", 1)).await.unwrap().into_inner();
    let status = loop {
        match replies.message().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("both messages were received"),
            Err(status) => break status,
        }
    };
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert_snapshot!(status.message());
    rollback_only(txn).await;
    service.idle().await;
    assert_eq!(service.store.numbers(), numbers(&[]));
}

/// B3: no call can join a transaction once its commit request has been sent.
#[tokio::test] // Covers B3.
async fn a_call_after_the_commit_is_rejected() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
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
    let status = client
        .call(item("bolt", 1))
        .await
        .expect_err("the transaction has committed");
    let expected = format!(
        "{gtid} accepts no more work: the handler has returned, or the transaction was committed or aborted"
    );
    assert_eq!(code_and_message(&status), (Code::FailedPrecondition, &*expected));
    assert_eq!(
        (calls.load(Ordering::Relaxed), service.store.numbers()),
        (1, numbers(&[("bolt", 1)]))
    );
}

/// A call to an unreachable service makes the transaction rollback-only, with a retryable error.
#[tokio::test]
async fn unreachable_service_prevents_commit() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let nowhere = Endpoint::from_static("http://127.0.0.1:9").connect_lazy();
    let txn = service.participant.begin();
    let status = call(&txn, &nowhere, "bolt", 1)
        .await
        .expect_err("no server is listening");
    let expected = "cannot connect to the service at 127.0.0.1:9: Connection refused (os error 111)";
    assert_eq!(code_and_message(&status), (Code::Unavailable, expected));
    assert!(synod::grpc::call_id(status.metadata()).is_some());
    let error = rollback_only(txn).await;
    assert!(
        synod::is_retryable(&error) && error.to_string().ends_with(expected),
        "{error}"
    );
}
