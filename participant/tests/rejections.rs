//! Tests of application errors: the caller receives the status code and message, and the coordinator records
//! the message.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::nested::forwarding;
use crate::support::coordinator::TestCoordinator;
use crate::support::log_capture::LogCapture;
use crate::support::shop::{Handler, ShopClient, handler, item};
use crate::support::{
    TestService, adding, before_deadline, call, code_and_message, rollback_only, serve_bare, transactional,
};
use synod::{AbortKind, BoxError, RetryOptions};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Returns a handler whose branch fails with the given error, and a count of its runs.
fn rejecting_handler<E: Into<BoxError> + 'static>(
    service: &TestService,
    rejection: impl Fn() -> E + Send + Sync + 'static,
) -> (Handler, Arc<AtomicU32>) {
    let run_count = Arc::new(AtomicU32::new(0));
    let state = (service.resource.clone(), Arc::new(rejection), run_count.clone());
    let method = transactional(state, async |txn, (resource, rejection, run_count), item| {
        run_count.fetch_add(1, Ordering::Relaxed);
        let mut tx = txn.begin(&resource).await?;
        tx.add(&item.name, item.amount);
        Err(synod::grpc::status(Into::<BoxError>::into(rejection())))
    });
    (method, run_count)
}

async fn rejected(txn: &synod::Transaction, channel: &Channel) -> Status {
    call(txn, channel, "ada", -9)
        .await
        .expect_err("the service rejects the call")
}

fn long_metadata() -> MetadataMap {
    let mut metadata = MetadataMap::new();
    let value = MetadataValue::try_from("m".repeat(20_000)).unwrap();
    metadata.insert("x-account", MetadataValue::from_static("ada"));
    metadata.insert("x-long", value);
    metadata
}

#[derive(Debug, thiserror::Error)]
enum SampleError {
    #[error("duplicate key")]
    Driver,
    #[error("the order was not placed")]
    NotPlaced(#[source] Status),
}

/// `grpc::status` lets a method return any error type. A `Status` reaches the caller
/// unchanged, and an error whose source is a `Status` inherits its code.
#[tokio::test]
async fn a_method_returns_errors_of_any_type() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let too_few = || Status::out_of_range("too few");
    let (driver, _) = rejecting_handler(&service, || SampleError::Driver);
    let (status, _) = rejecting_handler(&service, too_few);
    let (caused, _) = rejecting_handler(&service, move || SampleError::NotPlaced(too_few()));
    for (method, code, text) in [
        (driver, Code::FailedPrecondition, "duplicate key"),
        (status, Code::OutOfRange, "too few"),
        (caused, Code::OutOfRange, "the order was not placed: too few"),
    ] {
        let channel = service.serve(method).await;
        let rejection = rejected(&service.participant.begin(), &channel).await;
        assert_eq!(code_and_message(&rejection), (code, text));
    }
}

#[tokio::test]
async fn client_outside_the_transaction_gets_a_reference_in_place_of_an_errors_text() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let (logs, _guard) = LogCapture::start();
    let method = handler(async |request| match &*request.get_ref().name {
        "ada" => Err(synod::Error::Deadlock("another user's transaction".into()).into()),
        _ => Err(Status::out_of_range("too few")),
    });
    let mut client = ShopClient::new(service.serve(method).await);

    let failure = client.call(item("ada", 1)).await.unwrap_err();
    assert_eq!(failure.code(), Code::Aborted);
    let reference = failure
        .message()
        .strip_prefix("the request failed; reference ")
        .unwrap();
    assert!(logs.lines_with(reference)[0].contains("another user's transaction"));

    let refusal = client.call(item("bob", 1)).await.unwrap_err();
    assert_eq!(code_and_message(&refusal), (Code::OutOfRange, "too few"));
}

/// grpc-java accepts 8 KiB of headers. A larger error keeps its code and the start of its message, is
/// marked as truncated, and is not mistaken for an outage.
#[tokio::test]
async fn oversized_rejection_is_truncated_and_keeps_its_code() {
    type Rejection = fn() -> Status;
    let rejections: [(&str, Rejection); 7] = [
        ("xxxx", || Status::out_of_range("x".repeat(8_000))),
        ("xxxx", || Status::out_of_range("x".repeat(20_000))),
        ("5 € 5 €", || Status::out_of_range("5 € ".repeat(5_000))),
        ("no", || {
            Status::with_details(Code::OutOfRange, "no", vec![7; 20_000].into())
        }),
        ("no", || {
            Status::with_metadata(Code::OutOfRange, "no", long_metadata())
        }),
        ("xxxx", || {
            let (text, details) = ("x".repeat(20_000), vec![7; 20_000].into());
            Status::with_details_and_metadata(Code::OutOfRange, text, details, long_metadata())
        }),
        // Each part fits on its own, but not together with the others.
        ("xxxx", || {
            Status::with_details(Code::OutOfRange, "x".repeat(9_000), vec![7; 9_000].into())
        }),
    ];
    let coordinator = TestCoordinator::start().await;
    let (front, back) = &TestService::two(&coordinator).await;
    for (index, (begin, rejection)) in rejections.into_iter().enumerate() {
        let (method, run_count) = rejecting_handler(back, rejection);
        let direct = back.serve(method).await;
        let passed_on = front.serve(forwarding(front, &direct, false)).await;
        for channel in [&direct, &passed_on] {
            run_count.store(0, Ordering::Relaxed);
            let tried = front
                .participant
                .transaction_with(RetryOptions::default(), async |txn| {
                    let rejection = rejected(&txn, channel).await;
                    assert_eq!(rejection.code(), Code::OutOfRange, "{index}: {rejection:?}");
                    assert!(rejection.message().starts_with(begin), "{index}: {rejection:?}");
                    assert!(rejection.message().contains("cut]"), "{index}: {rejection:?}");
                    let is_long = |text: &str| text.len() > 16 << 10;
                    assert!(!is_long(rejection.message()));
                    Err::<(), _>(rejection)
                });
            tried.await.expect_err("the service rejects the call");
            assert_eq!(run_count.load(Ordering::Relaxed), 1, "{index}");
        }
    }
}

/// Without the layer, an oversized error is lost. It is still not treated as an outage.
#[tokio::test]
async fn lost_rejection_is_not_retried() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let plain = handler(async |_| Err(Status::out_of_range("x".repeat(20_000))));
    let channel = serve_bare(plain).await;
    let attempt_count = Cell::new(0);
    let tried = service
        .participant
        .transaction_with(RetryOptions::default(), async |_txn| {
            attempt_count.set(attempt_count.get() + 1);
            ShopClient::new(channel.clone()).call(item("ada", -9)).await
        });
    let error = tried.await.expect_err("the service rejects the call");
    assert_eq!(attempt_count.get(), 1, "{error}");
}

#[tokio::test]
async fn long_message_does_not_displace_short_metadata() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let (method, _) = rejecting_handler(&service, || {
        let mut status = Status::with_details(Code::OutOfRange, "x".repeat(20_000), vec![7; 9].into());
        let account = MetadataValue::from_static("ada");
        status.metadata_mut().insert("x-account", account);
        status
    });
    let channel = service.serve(method).await;
    let rejection = rejected(&service.participant.begin(), &channel).await;
    assert_eq!(rejection.details(), [7; 9]);
    assert_eq!(
        rejection
            .metadata()
            .get("x-account")
            .map(|value| value.as_bytes()),
        Some(&b"ada"[..])
    );
    assert!(
        rejection.message().len() > 2_000,
        "the message keeps as much as fits"
    );
}

/// The metadata of a successful response is never silently truncated. If it is too large, the call fails with
/// an explanation and is not retried.
#[tokio::test]
async fn response_with_oversized_metadata_is_rejected() {
    let coordinator = TestCoordinator::start().await;
    let service = TestService::start(&coordinator).await;
    let adding = adding(&service);
    let verbose = handler(move |request| {
        let reply = adding(request);
        async move {
            let mut reply = reply.await?;
            *reply.metadata_mut() = long_metadata();
            Ok(reply)
        }
    });
    let channel = service.serve(verbose).await;
    let txn = service.participant.begin();
    let rejection = call(&txn, &channel, "ada", 9).await.unwrap_err();
    assert_eq!(rejection.code(), Code::FailedPrecondition, "{rejection:?}");
    assert!(rejection.message().contains("metadata"), "{rejection:?}");
    assert!(!synod::is_retryable(&rollback_only(txn).await));
    service.idle().await;
}

const REJECTION_MESSAGE: &str = "ada has only 5 cents";

/// The recorded abort cause contains the rejecting service's message.
#[tokio::test]
async fn abort_cause_records_the_rejection_message() {
    let coordinator = TestCoordinator::start().await;
    let (front, back) = &TestService::two(&coordinator).await;
    let (method, _) = rejecting_handler(back, || Status::out_of_range(REJECTION_MESSAGE));
    let direct = back.serve(method).await;
    let passed_on = front.serve(forwarding(front, &direct, false)).await;
    let swallowed = front.serve(forwarding(front, &direct, true)).await;
    let recorded_cause = async |gtid| {
        let is_proposed = || !coordinator.abort_causes(gtid).is_empty();
        before_deadline("the abort is proposed", is_proposed).await;
        let cause = coordinator.abort_causes(gtid).remove(0);
        (cause.kind, cause.text)
    };
    for (channel, is_swallowed) in [(&direct, false), (&passed_on, false), (&swallowed, true)] {
        let txn = front.participant.begin();
        let gtid = txn.gtid();
        let text = match is_swallowed {
            false => REJECTION_MESSAGE.to_owned(),
            true => format!("{gtid} cannot commit: /test.Shop/Call failed: {REJECTION_MESSAGE}"),
        };
        rejected(&txn, channel).await;
        let error = txn.commit().await.expect_err("a call failed");
        let expected = format!("{gtid} cannot commit: /test.Shop/Call failed: {text}");
        assert_eq!(error.to_string(), expected);
        assert_eq!(recorded_cause(gtid).await, (AbortKind::VotedAbort, text));
    }

    // The same holds for the initiator's own branch under `Participant::transaction`.
    let (logs, _guard) = LogCapture::start();
    let gtid = Cell::new(None);
    let tried = front
        .participant
        .transaction_with(RetryOptions::default(), async |txn| {
            gtid.set(Some(txn.gtid()));
            let _tx = txn.begin(&front.resource).await?;
            Err::<(), BoxError>(REJECTION_MESSAGE.into())
        });
    let error = tried.await.map(drop).expect_err("the branch fails");
    assert_eq!(error.to_string(), REJECTION_MESSAGE);
    let gtid = gtid.get().expect("the closure ran");
    assert_eq!(
        recorded_cause(gtid).await,
        (AbortKind::Requested, REJECTION_MESSAGE.to_owned())
    );
    assert_eq!(logs.lines_with("an attempt failed").len(), 1);
    assert_eq!(logs.lines_with(REJECTION_MESSAGE).len(), 1);
}
