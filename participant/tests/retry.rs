//! Tests of `Participant::transaction`, which reruns a whole transaction after a retryable error.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use crate::support::coordinator::TestCoordinator;
use crate::support::{DELIVERY_TIMEOUT, TestService, before_deadline, deadlock, numbers};
use futures::FutureExt as _;
use synod::outbox::PublishError;
use synod::resource::ResourceError;
use synod::steps::BarrierError;
use synod::{AbortKind, AsError, BoxError, Error, RetryOptions, TransactionOutcome};
use synod_proto::v1::StatusRequest;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

/// After a conflict, `Participant::transaction` reruns the closure under a new gtid and commits when it succeeds.
#[tokio::test]
async fn retry_after_a_conflict() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let attempts = AtomicU32::new(0);
    let gtids = Mutex::new(std::collections::BTreeSet::new());
    let (value, committed) = orders
        .participant
        .transaction_with(RetryOptions::default(), async |txn| {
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
    before_deadline("the abort cause contains the store's error", || {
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
    let ((), committed) = orders
        .participant
        .transaction_with(RetryOptions::default(), async |txn| {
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

/// Hides the wrapped error from the source chain.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct Transparent<E>(#[from] E);

/// T7: an in-doubt commit is resolved first. If it committed, `Participant::transaction` returns the closure's value.
/// The closure runs again only after an abort, never while the outcome is unknown, whatever the application says.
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
        Ok::<_, Transparent<Error>>(gtids.len())
    };
    // The coordinator resumes responding once this attempt's outcome has been requested.
    let resume_responses = async |attempt: usize| {
        before_deadline("the outcome is requested", || {
            let gtids = gtids.lock().unwrap();
            let gtid = gtids.get(attempt - 1);
            gtid.is_some_and(|gtid| coordinator.proposals_for(*gtid).len() > 1)
        })
        .await;
        coordinator.set_silent(false);
    };

    let options = RetryOptions::default().retry_if(|_, _| true);
    let (placed, ()) = tokio::join!(participant.transaction_with(options, &work), resume_responses(1));
    let (value, committed) = placed.expect("the outcome is committed");
    committed.completed(DELIVERY_TIMEOUT).await.unwrap();
    assert_eq!((value, store.numbers()), (1, numbers(&[("order", 1)])));

    let both = async {
        resume_responses(2).await;
        resume_responses(3).await;
    };
    let (placed, ()) = tokio::join!(participant.transaction_with(options, &work), both);
    let (value, committed) = placed.unwrap();
    committed.completed(DELIVERY_TIMEOUT).await.unwrap();
    assert_eq!((value, store.numbers()), (3, numbers(&[("order", 2)])));

    let options = options.resolve_timeout(Duration::from_millis(200));
    match participant.transaction_with(options, &work).await {
        Err(Transparent(Error::InDoubt(in_doubt))) => {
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
        let failing = orders.participant.transaction_with(options, async |_txn| {
            attempts.fetch_add(1, Ordering::Relaxed);
            Err::<(), BoxError>(Status::new(code, "no").into())
        });
        let status = failing.await.unwrap_err().downcast::<Status>().unwrap();
        assert_eq!(
            (status.code(), attempts.swap(0, Ordering::Relaxed)),
            (code, attempt_count)
        );
    }

    // A panic is not reported as an application error: it unwinds through `Participant::transaction`, which aborts.
    let gtids = Mutex::new(Vec::new());
    let panicking = orders
        .participant
        .transaction_with::<(), Error, _, _>(options, async |txn| {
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
        assert_eq!(
            (status.code(), synod::is_retryable(&status)),
            expected,
            "{status}"
        );
    }
}

/// T7: an error means the same however an application wraps it.
#[test]
fn wrapped_errors_keep_their_meaning() {
    fn check<E: std::error::Error + Send + Sync + 'static>(error: impl Fn() -> E, status: u16) {
        #[derive(Debug, thiserror::Error)]
        #[error("cannot place the order")]
        struct Caused<E>(#[source] E);

        fn read<M>(error: impl AsError<M> + Into<BoxError>) -> (u16, bool, bool) {
            let (status, is_retryable) = (synod::http_status(&error).as_u16(), synod::is_retryable(&error));
            (
                status,
                is_retryable,
                synod::is_retryable(&synod::grpc::status(error)),
            )
        }
        let seen = [
            read(error()),
            read(Transparent(error())),
            read(Transparent(Transparent(error()))),
            read(Caused(error())),
            read(Box::new(error())),
            read(BoxError::from(Transparent(error()))),
            read(anyhow::Error::from(error())),
            read(anyhow::Error::from(Transparent(error())).context("cannot place the order")),
            read(std::io::Error::other(error())),
        ];
        assert_eq!(seen, [(status, status == 503, status == 503); 9], "{}", error());
    }
    let (gtid, message) = (synod::Gtid::new(synod::UnixMillis(1), [1; 10]), String::new);
    let reset = || std::io::Error::from(std::io::ErrorKind::ConnectionReset);
    let open = || ResourceError::Open {
        what: message(),
        source: reset().into(),
    };
    check(|| Error::Mismatch { gtid }, 500);
    check(
        || Error::Unknown {
            gtid,
            message: message(),
        },
        500,
    );
    check(|| Error::Invalid(message()), 500);
    check(|| Error::InvalidContext(message()), 400);
    check(
        || Error::Closed {
            gtid,
            message: message(),
        },
        409,
    );
    check(|| Error::DeadlineExceeded { gtid }, 504);
    check(|| Error::Overloaded(message()), 503);
    check(|| Error::Unavailable("no replica leads".into()), 503);
    check(|| Error::from(PublishError::from(deadlock())), 503);
    check(|| Error::from(PublishError::Invalid(message())), 500);
    check(|| Error::from(BarrierError::Cancelled), 500);
    check(deadlock, 503);
    check(|| ResourceError::Unavailable("the disk hangs".into()), 503);
    check(|| ResourceError::DeadlineExceeded, 504);
    check(open, 500);
    check(|| PublishError::from(deadlock()), 503);
    check(|| BarrierError::from(deadlock()), 503);

    // An outer error that is retryable does not hide a possible commit.
    let mut unavailable = Status::unavailable("");
    unavailable.set_source(Arc::new(Transparent(Error::Mismatch { gtid })));
    let driver = ResourceError::Unavailable(Error::Mismatch { gtid }.into());
    assert_eq!(
        [synod::http_status(&unavailable), synod::http_status(&driver)],
        [500, 500]
    );
}

/// T7: the work's error can come from a transaction of its own, which a retry would run again.
#[tokio::test]
async fn work_that_may_have_committed_is_never_retried() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let attempts = AtomicU32::new(0);
    let options = RetryOptions::default().retry_if(|_, _| true);
    let failing = orders.participant.transaction_with(options, async |txn| {
        attempts.fetch_add(1, Ordering::Relaxed);
        orders.store.fail_next_begin(deadlock());
        txn.begin(&orders.resource).await.map(drop).unwrap_err();
        Err::<(), _>(anyhow::Error::from(Transparent(Error::Mismatch {
            gtid: txn.gtid(),
        })))
    });
    failing.await.unwrap_err();
    assert_eq!(attempts.into_inner(), 1);
}

/// T7: a caller that saw the first attempt's abort would repeat work that the retry commits.
#[tokio::test]
async fn first_attempt_reports_the_outcome_of_the_last() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    for (conflict_count, expected) in [
        (1, TransactionOutcome::Committed),
        (2, TransactionOutcome::Aborted),
    ] {
        let first = OnceLock::new();
        let attempts = AtomicU32::new(0);
        let options = RetryOptions::default().max_attempts(2);
        let placing = orders.participant.transaction_with(options, async |txn| {
            assert_eq!(first.get_or_init(|| txn.clone()).outcome(), None);
            if attempts.fetch_add(1, Ordering::Relaxed) < conflict_count {
                orders.store.fail_next_prepare(deadlock());
            }
            Ok::<_, Error>(orders.add(&txn, "order", 1).await)
        });
        assert_eq!(placing.await.is_ok(), expected == TransactionOutcome::Committed);
        assert_eq!(first.get().unwrap().outcome(), Some(expected));
    }
}

/// T7: the abort of an attempt is not the outcome until the retry is cancelled.
#[tokio::test]
async fn transaction_has_no_outcome_during_its_backoff() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let kept = OnceLock::new();
    let options = RetryOptions::default().retry_if(|_, _| true);
    // The work begins no branch, so its abort needs no request, and the first poll reaches the backoff.
    let mut placing = Box::pin(orders.participant.transaction_with(options, async |txn| {
        kept.get_or_init(|| txn.clone());
        Err::<(), BoxError>("the price has changed".into())
    }));
    assert!(placing.as_mut().now_or_never().is_none());
    assert_eq!(kept.get().unwrap().outcome(), None);
    drop(placing);
    assert_eq!(kept.get().unwrap().outcome(), Some(TransactionOutcome::Aborted));
}

/// T7: the clone through which a caller reads the outcome must not keep the transaction and its locks alive.
#[tokio::test]
async fn cancelled_work_aborts_although_it_has_kept_its_transaction() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let kept = OnceLock::new();
    let placing = orders.participant.transaction(async |txn| {
        orders.add(&txn, "order", 1).await;
        kept.get_or_init(|| txn.clone());
        std::future::pending::<Result<(), Error>>().await
    });
    tokio::select! {
        placed = placing => panic!("the work has ended: {placed:?}"),
        () = before_deadline("the work has written", || kept.get().is_some()) => {}
    }
    let kept = kept.get().unwrap();
    assert_eq!(kept.outcome(), Some(TransactionOutcome::Aborted));
    before_deadline("the abort is proposed", || {
        !coordinator.abort_causes(kept.gtid()).is_empty()
    })
    .await;
}
