//! Tests of `synod::retry`, which reruns a whole transaction after a retryable error.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::support::coordinator::TestCoordinator;
use crate::support::{DELIVERY_TIMEOUT, TestService, deadlock, eventually, numbers};
use futures::FutureExt as _;
use synod::{AbortKind, BoxError, Error, RetryOptions, Retryable};
use synod_proto::v1::StatusRequest;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

/// After a conflict, `retry` reruns the closure under a new gtid and commits when it succeeds.
#[tokio::test]
async fn retry_after_a_conflict() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let attempts = AtomicU32::new(0);
    let gtids = Mutex::new(std::collections::BTreeSet::new());
    let (value, committed) = synod::retry(&orders.participant, RetryOptions::default(), async |txn| {
        gtids.lock().unwrap().insert(txn.gtid());
        if attempts.fetch_add(1, Ordering::Relaxed) < 2 {
            orders.store.fail_next_prepare(deadlock());
        }
        Ok::<_, Error>(orders.add(&txn, "order", 1).await)
    })
    .await
    .unwrap();
    committed.completed(DELIVERY_TIMEOUT).await.unwrap();
    assert_eq!(
        (value, gtids.lock().unwrap().len(), orders.store.numbers()),
        (1, 3, numbers(&[("order", 1)]))
    );
    let first = *gtids.lock().unwrap().first().expect("three");
    eventually("the abort cause contains the store's error", || {
        let causes = coordinator.abort_causes(first);
        causes.iter().any(|cause| cause.text.contains("`stock`/bolt"))
    })
    .await;
}

/// A service that crashes in mid-call counts as an outage, even though the resulting status is not
/// `UNAVAILABLE`.
#[tokio::test]
async fn retry_after_a_service_crashes_in_mid_call() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let dying = tokio::spawn(async move {
        // Closes the connection with the request unread, and stops listening.
        let (mut connection, _) = listener.accept().await.expect("a connection");
        let mut some = [0; 64];
        connection.read_exact(&mut some).await.expect("a call");
    });
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let channel = endpoint.connect_lazy();
    let codes = Mutex::new(Vec::new());
    let ((), committed) = synod::retry(&orders.participant, RetryOptions::default(), async |txn| {
        if codes.lock().unwrap().len() < 2 {
            let mut client = txn.client(&channel, CoordinatorClient::new);
            let died = client
                .status(StatusRequest {})
                .await
                .expect_err("the service is down");
            codes.lock().unwrap().push(died.code());
            return Err(died);
        }
        orders.add(&txn, "order", 1).await;
        Ok(())
    })
    .await
    .unwrap();
    committed.completed(DELIVERY_TIMEOUT).await.unwrap();
    dying.await.unwrap();
    let codes = codes.into_inner().unwrap();
    assert!(codes[0] != Code::Unavailable, "crashed in mid-call: {codes:?}");
    assert_eq!(codes[1], Code::Unavailable, "not listening: {codes:?}");
}

#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct AlwaysRetryable(#[from] Error);

impl Retryable for AlwaysRetryable {
    fn is_retryable(&self) -> bool {
        true
    }
}

/// T7: an in-doubt commit is resolved first. If it committed, `retry` returns the closure's value. The
/// closure runs again only after an abort, never while the outcome is unknown, whatever its error type says.
#[tokio::test]
async fn retry_resolves_a_commit_in_doubt() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::with_outcome_timeout(&coordinator, Duration::from_millis(100)).await;
    let TestService {
        participant, store, ..
    } = &orders;
    let gtids = Mutex::new(Vec::new());
    // The closure returns the attempt number.
    let work = async |txn: Arc<synod::Transaction>| {
        orders.add(&txn, "order", 1).await;
        let mut gtids = gtids.lock().unwrap();
        gtids.push(txn.gtid());
        if gtids.len() == 2 {
            coordinator.abort_first(txn.gtid(), AbortKind::Deadline);
        }
        coordinator.set_silent(true);
        Ok::<_, AlwaysRetryable>(gtids.len())
    };
    // The coordinator resumes responding once this attempt's outcome has been requested.
    let resume_responses = async |attempt: usize| {
        eventually("the outcome is requested", || {
            let gtids = gtids.lock().unwrap();
            let gtid = gtids.get(attempt - 1);
            gtid.is_some_and(|gtid| coordinator.proposals_for(*gtid).len() > 1)
        })
        .await;
        coordinator.set_silent(false);
    };

    let options = RetryOptions::default();
    let (placed, ()) = tokio::join!(synod::retry(participant, options, &work), resume_responses(1));
    let (value, committed) = placed.expect("the outcome is committed");
    committed.completed(DELIVERY_TIMEOUT).await.unwrap();
    assert_eq!((value, store.numbers()), (1, numbers(&[("order", 1)])));

    let both = async {
        resume_responses(2).await;
        resume_responses(3).await;
    };
    let (placed, ()) = tokio::join!(synod::retry(participant, options, &work), both);
    let (value, committed) = placed.unwrap();
    committed.completed(DELIVERY_TIMEOUT).await.unwrap();
    assert_eq!((value, store.numbers()), (3, numbers(&[("order", 2)])));

    let options = options.resolve_timeout(Duration::from_millis(200));
    match synod::retry(participant, options, &work).await {
        Err(AlwaysRetryable(Error::InDoubt(in_doubt))) => {
            assert_eq!(gtids.lock().unwrap().len(), 4);
            coordinator.set_silent(false);
            in_doubt.resolve().await.expect("the outcome is committed");
        }
        other => panic!("{other:?}"),
    }
}

/// B19, G4: an application error is final, and the number of attempts is bounded.
#[tokio::test]
async fn retry_stops_on_permanent_errors_and_after_max_attempts() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let options = RetryOptions::default().max_attempts(3);
    let attempts = AtomicU32::new(0);
    for (code, attempt_count) in [(Code::ResourceExhausted, 1), (Code::Aborted, 3)] {
        let failing = synod::retry(&orders.participant, options, async |_txn| {
            attempts.fetch_add(1, Ordering::Relaxed);
            Err::<(), BoxError>(Status::new(code, "no").into())
        });
        let status = failing.await.unwrap_err().downcast::<Status>().unwrap();
        assert_eq!(
            (status.code(), attempts.swap(0, Ordering::Relaxed)),
            (code, attempt_count)
        );
    }

    // A panic is not reported as an application error: it unwinds through `retry`, which aborts.
    let gtids = Mutex::new(Vec::new());
    let panicking = synod::retry::<(), Error, _, _>(&orders.participant, options, async |txn| {
        gtids.lock().unwrap().push(txn.gtid());
        orders.add_prepared(&txn, "order", 1).await;
        panic!("a bug")
    });
    AssertUnwindSafe(panicking).catch_unwind().await.unwrap_err();
    orders.idle().await;
    orders.assert_untouched();
    assert_eq!(gtids.lock().unwrap().len(), 1);
}

/// A caller that receives `ABORTED` retries, so a transaction that may have committed must not map to that
/// code.
#[test]
fn retry_errors_map_to_grpc_status_codes() {
    let work = |source: BoxError| synod::grpc::status(source);
    let rejected = work(Status::out_of_range("ada has only 5 cents").into());
    assert_eq!(
        (rejected.code(), rejected.message()),
        (Code::OutOfRange, "ada has only 5 cents")
    );
    assert_eq!(work("sold out".into()).code(), Code::FailedPrecondition);
    assert_eq!(work(deadlock().into()).code(), Code::Aborted);
    assert_eq!(
        work(Status::unavailable("restarts").into()).code(),
        Code::Unavailable
    );

    let gtid = synod::Gtid::new(synod::UnixMillis(1), [1; 10]);
    let message = String::new();
    for (error, expected) in [
        (Error::Unknown { gtid, message }, (Code::Unknown, false)),
        (Error::Mismatch { gtid }, (Code::Unknown, false)),
        (Error::Panicked(String::new()), (Code::Internal, false)),
        (Error::Overloaded(String::new()), (Code::Unavailable, true)),
    ] {
        let status = Status::from(error);
        assert_eq!((status.code(), status.is_retryable()), expected, "{status}");
    }

    /// Hides the wrapped error from the source chain, and claims that everything can be retried.
    #[derive(Debug, thiserror::Error)]
    #[error(transparent)]
    struct Transparent(Error);

    impl Retryable for Transparent {
        fn is_retryable(&self) -> bool {
            true
        }
    }
    let errors = [Error::Mismatch { gtid }, Error::Overloaded(String::new())];
    let codes = errors.map(|error| synod::grpc::status(Transparent(error)).code());
    assert_eq!(codes, [Code::Unknown, Code::Aborted]);
}
