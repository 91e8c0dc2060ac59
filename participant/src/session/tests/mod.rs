//! Tests of the session driver over real gRPC streams. Each test acts as the coordinator, using the streams
//! from `fake.rs`.

mod fake;

use super::attachments::AttachOptions;
use super::driver::SessionOptions;
use super::handle::SessionHandle;
use super::store_calls::BIND_RETRY_DELAY;
use super::stream::RequestQueue;
use crate::error::{AttachError, ConnectError};
use crate::resource::{BranchContext, FinishResult, InDoubtBranch, Watermark};
use fake::{CLUSTER_ID, FakeReplica, FakeStore, RESOURCE, branch, database, decide, gtid, within};
use std::sync::Arc;
use std::time::Duration;
use synod_participant_core::session::{RequestError, SessionConfig};
use synod_proto::environment::WallClock;
use synod_proto::ids::{BranchId, ClusterId, ExecutionId, Gtid, InstanceTag, RequestId, UnixMillis};
use synod_proto::net::Connector;
use synod_proto::session::{
    AbortCause, AbortKind, Decision, InquiryResult, Outcome, Rejection, SessionRequest, SessionResponse,
    TransactionStatus,
};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const TIMEOUT: Duration = Duration::from_secs(20);

const OTHER: ClusterId = ClusterId([9; 16]);

fn config(addresses: &[&str]) -> SessionConfig {
    let addresses = addresses
        .iter()
        .map(|address| format!("http://{address}"))
        .collect();
    SessionConfig {
        finish_backoff: Duration::from_millis(10),
        // On a slow machine, a ping could come between the requests that a test expects.
        ping_interval: None,
        ..SessionConfig::new(addresses)
    }
}

fn options(outcome_timeout: Duration) -> SessionOptions {
    SessionOptions {
        startup_grace: Duration::ZERO,
        outcome_timeout,
        shutdown_timeout: Duration::ZERO,
        clock: WallClock::system(),
        connector: Connector::tcp(),
        shared_branch_idle_timeout: TIMEOUT,
    }
}

fn start(addresses: &[&str]) -> SessionHandle {
    SessionHandle::start(config(addresses), options(TIMEOUT)).expect("a session starts")
}

fn committed(request: RequestId) -> SessionResponse {
    SessionResponse::Recorded {
        request,
        decision: Decision::Committed,
    }
}

fn deliver(branch: BranchId, outcome: Outcome) -> SessionResponse {
    SessionResponse::Deliver {
        branch,
        resource: RESOURCE,
        outcome,
    }
}

fn acknowledge(branch: BranchId) -> SessionRequest {
    SessionRequest::Acknowledge {
        branch,
        resource: RESOURCE,
    }
}

fn context(branch: BranchId) -> BranchContext {
    BranchContext {
        branch,
        cluster_id: CLUSTER_ID,
        deadline: UnixMillis(u64::MAX),
    }
}

/// Starts a session and accepts its attach request.
async fn connected(fake: &mut FakeReplica) -> (SessionHandle, fake::FakeStream) {
    let session = start(&[&fake.address]);
    let mut stream = fake.stream().await;
    assert_eq!(stream.attach().await, (None, vec![]));
    assert_eq!(within(session.ready(TIMEOUT)).await, Ok(CLUSTER_ID));
    (session, stream)
}

/// Proposes an outcome in a spawned task.
fn deciding(session: &SessionHandle, number: u8) -> JoinHandle<Result<Decision, RequestError>> {
    let session = session.clone();
    tokio::spawn(async move { within(session.decide(decide(number))).await })
}

/// Starts a connected session and attaches the store.
async fn serving(fake: &mut FakeReplica, store: &Arc<FakeStore>) -> (SessionHandle, fake::FakeStream) {
    let (session, mut stream) = connected(fake).await;
    let (attached, attachment) = tokio::join!(
        session.attach(store.clone(), AttachOptions::default()),
        stream.attach()
    );
    assert_eq!(
        (attached.expect("attaches"), attachment),
        (RESOURCE, (Some(CLUSTER_ID), vec![database()]))
    );
    (session, stream)
}

#[tokio::test]
async fn decision_is_returned_to_its_caller() {
    let mut fake = FakeReplica::start().await;
    let (session, mut stream) = connected(&mut fake).await;
    assert_eq!(session.cluster_id(), Some(CLUSTER_ID));

    let deciding = deciding(&session, 1);
    let (request, command) = stream.proposal().await;
    assert_eq!(command, decide(1).decide.encode());
    stream.send(committed(request)).await;
    assert_eq!(deciding.await.unwrap(), Ok(Decision::Committed));

    let query = tokio::spawn({
        let session = session.clone();
        async move { session.outcome(gtid(2)).await }
    });
    let SessionRequest::Outcome {
        request,
        gtid: queried,
    } = stream.request().await
    else {
        panic!("expected an outcome query")
    };
    assert_eq!(queried, gtid(2));
    stream
        .send(SessionResponse::Status {
            request,
            status: TransactionStatus::Expired,
        })
        .await;
    assert_eq!(within(query).await.unwrap(), Ok(TransactionStatus::Expired));
    assert!(session.is_decided(gtid(2)));
}

/// Concurrent requests are batched, because each message has a fixed cost.
#[tokio::test]
async fn requests_are_batched_without_timers() {
    let mut fake = FakeReplica::start().await;
    let (session, mut stream) = connected(&mut fake).await;
    let message_count = stream.message_count();
    for number in 0..100 {
        session.decide_in_background(decide(number).request());
    }
    for number in 0..100 {
        let (_, command) = stream.proposal().await;
        assert_eq!(
            command,
            decide(number).decide.encode(),
            "requests arrive in submission order"
        );
    }
    let spent = stream.message_count() - message_count;
    assert!(spent < 10, "{spent} messages for 100 requests submitted at once");
}

/// The acknowledgement of an instance's own transaction leaves with its next request, or when the stream closes.
#[test]
fn own_acknowledgement_waits_for_the_next_request() {
    let instance = InstanceTag(7);
    let own = acknowledge(BranchId {
        gtid: Gtid::for_initiator(UnixMillis(1_000), instance, 0, 0),
        ..branch(1)
    });
    let (mut queue, mut receiver) = RequestQueue::new(instance);
    let mut sent = || Vec::from_iter(std::iter::from_fn(|| receiver.try_recv().ok()));
    queue.send(own.clone());
    assert_eq!(sent(), []);
    queue.send(acknowledge(branch(2)));
    assert_eq!(
        (sent(), queue.flush_at()),
        (vec![own.clone(), acknowledge(branch(2))], None)
    );
    queue.send(own.clone());
    drop(queue);
    assert_eq!(sent(), [own]);
}

#[test] // Covers T16.
fn acknowledgement_that_a_commit_awaits_is_not_delayed() {
    let instance = InstanceTag(7);
    let gtid = Gtid::for_initiator(UnixMillis(1_000), instance, 0, 0);
    let (mut queue, receiver) = RequestQueue::new(instance);
    queue.send(SessionRequest::AwaitDelivery {
        request: synod_proto::ids::RequestId(1),
        gtid,
    });
    queue.send(acknowledge(BranchId { gtid, ..branch(1) }));
    assert_eq!((receiver.len(), queue.flush_at()), (2, None));
}

#[tokio::test]
async fn own_acknowledgement_is_sent_if_no_request_follows() {
    let mut fake = FakeReplica::start().await;
    let store = FakeStore::new();
    let (session, mut stream) = serving(&mut fake, &store).await;
    let own = BranchId {
        gtid: session.new_gtid(session.now()),
        ..branch(1)
    };
    stream.send(deliver(own, Outcome::Committed)).await;
    assert_eq!(stream.request().await, acknowledge(own));
}

/// T1, T7: if the stream breaks while a proposal is pending, the same request is sent to the next leader.
#[tokio::test]
async fn pending_proposal_is_resent_to_the_next_leader() {
    let (mut first, mut second) = (FakeReplica::start().await, FakeReplica::start().await);
    let session = start(&[&first.address, &second.address]);
    let mut stream = first.stream().await;
    stream.attach().await;
    within(session.ready(TIMEOUT)).await.unwrap();
    let deciding = deciding(&session, 1);
    let sent = stream.proposal().await;
    stream.disconnect();

    let mut stream = second.stream().await;
    assert_eq!(stream.attach().await, (Some(CLUSTER_ID), vec![]));
    let again = stream.proposal().await;
    assert_eq!(
        again, sent,
        "the request id and the proposal's bytes are unchanged"
    );
    let (request, _) = again;
    let cause = AbortCause::new(AbortKind::Deadline, "too late");
    stream
        .send(SessionResponse::Recorded {
            request,
            decision: Decision::Aborted(cause.clone()),
        })
        .await;
    assert_eq!(deciding.await.unwrap(), Ok(Decision::Aborted(cause)));
}

/// J1: followers redirect to the leader, even if its address is not in the configuration.
#[tokio::test]
async fn session_follows_redirects_to_the_leader() {
    let (mut follower, mut leader) = (FakeReplica::start().await, FakeReplica::start().await);
    let session = start(&[&follower.address]);
    let mut stream = follower.stream().await;
    let SessionRequest::Attach { request, .. } = stream.request().await else {
        panic!("expected an attach request")
    };
    stream.redirect(request, &leader.address).await;
    let mut stream = leader.stream().await;
    stream.attach().await;
    assert_eq!(within(session.ready(TIMEOUT)).await, Ok(CLUSTER_ID));

    // A leader can also step down while a proposal is pending.
    let deciding = deciding(&session, 1);
    let (request, _) = stream.proposal().await;
    stream.redirect(request, &follower.address).await;
    let mut stream = follower.stream().await;
    stream.attach().await;
    assert_eq!(stream.proposal().await.0, request);
    stream.send(committed(request)).await;
    assert_eq!(deciding.await.unwrap(), Ok(Decision::Committed));
}

/// T7, J8: a proposal that was never sent is reported as unavailable; one that was sent without a response is
/// in doubt.
#[tokio::test]
async fn timeout_reports_whether_the_proposal_was_sent() {
    let mut fake = FakeReplica::start().await;
    let short_timeout = Duration::from_millis(300);
    let session = SessionHandle::start(config(&[&fake.address]), options(short_timeout)).unwrap();
    let waiting = within(session.decide(decide(1))).await;
    assert!(
        matches!(&waiting, Err(RequestError::NotSent { .. })),
        "{waiting:?}"
    );

    let mut stream = fake.stream().await;
    stream.attach().await;
    within(session.ready(TIMEOUT)).await.unwrap();
    let waiting = within(session.decide(decide(2))).await;
    assert!(
        matches!(&waiting, Err(RequestError::NoResponse { .. })),
        "{waiting:?}"
    );
    stream.proposal().await;

    let deciding = deciding(&session, 3);
    let (request, _) = stream.proposal().await;
    let rejection = Rejection::Invalid {
        text: "65 branches".to_owned(),
    };
    stream
        .send(SessionResponse::Rejected {
            request,
            rejection: rejection.clone(),
        })
        .await;
    assert_eq!(deciding.await.unwrap(), Err(RequestError::Rejected(rejection)));
}

/// T16.
#[tokio::test]
async fn await_delivery_ends_on_timeout_or_response() {
    let mut fake = FakeReplica::start().await;
    let (session, mut stream) = connected(&mut fake).await;
    let early = within(session.await_delivery(gtid(1), 1, Duration::from_millis(50))).await;
    assert!(matches!(early, Err(RequestError::NoResponse { .. })), "{early:?}");
    stream.request().await;

    let waiting = tokio::spawn({
        let session = session.clone();
        async move { session.await_delivery(gtid(1), 1, TIMEOUT).await }
    });
    let SessionRequest::AwaitDelivery { request, gtid } = stream.request().await else {
        panic!("expected an await-delivery request")
    };
    stream.send(SessionResponse::Delivered { request, gtid }).await;
    assert_eq!(within(waiting).await.unwrap(), Ok(()));
}

/// B11: duplicate deliveries during a commit cause only one commit. A later duplicate is acknowledged from
/// the store's proof of commit.
#[tokio::test]
async fn duplicate_deliveries_commit_once() {
    let mut fake = FakeReplica::start().await;
    let store = FakeStore::new();
    let (_session, mut stream) = serving(&mut fake, &store).await;
    let hold = store.hold().await;
    for _ in 0..3 {
        stream.send(deliver(branch(1), Outcome::Committed)).await;
    }
    assert_eq!(store.call().await, (branch(1), Outcome::Committed));
    // Once the store is called for this branch, the driver has processed the earlier deliveries.
    stream.send(deliver(branch(2), Outcome::Aborted)).await;
    assert_eq!(store.call().await, (branch(2), Outcome::Aborted));
    drop(hold);
    assert_eq!(stream.request().await, acknowledge(branch(1)));

    store.push_result(Ok(FinishResult::AlreadyApplied));
    stream.send(deliver(branch(1), Outcome::Committed)).await;
    assert_eq!(store.call().await, (branch(1), Outcome::Committed));
    assert_eq!(stream.request().await, acknowledge(branch(1)));
}

/// T13: the coordinator's watermark is passed to the store unchanged.
#[tokio::test] // Covers T13.
async fn a_watermark_reaches_the_store() {
    let mut fake = FakeReplica::start().await;
    let store = FakeStore::new();
    let (_session, stream) = serving(&mut fake, &store).await;
    let (watermark, unfinished) = (UnixMillis(500), vec![gtid(1)]);
    stream
        .send(SessionResponse::Watermark {
            resource: RESOURCE,
            up_to: watermark,
            unfinished: unfinished.clone(),
        })
        .await;
    within(async {
        while store.forgotten().is_empty() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert_eq!(
        store.forgotten(),
        vec![Watermark {
            up_to: watermark,
            unfinished
        }]
    );
}

/// C2, C5: an error, an unknown result or a panic in the store is retried and not acknowledged.
#[tokio::test] // Covers C2.
async fn failed_commit_is_retried_until_it_succeeds() {
    let mut fake = FakeReplica::start().await;
    let store = FakeStore::new();
    let (session, mut stream) = serving(&mut fake, &store).await;
    store.push_result(Err("locked".to_owned()));
    store.push_result(Ok(FinishResult::Unknown("no row".to_owned())));
    store.panic_next();
    store.push_result(Ok(FinishResult::Applied));
    session.branch_prepared(&context(branch(1)), RESOURCE);
    stream.send(deliver(branch(1), Outcome::Committed)).await;
    for _ in 0..4 {
        assert_eq!(store.call().await, (branch(1), Outcome::Committed));
    }
    assert_eq!(stream.request().await, acknowledge(branch(1)));
    assert_eq!(session.in_doubt(), vec![]);
}

/// After reconnecting, the session reattaches every database and applies the new leader's deliveries.
#[tokio::test]
async fn a_reconnect_attaches_every_database_again() {
    let mut fake = FakeReplica::start().await;
    let store = FakeStore::new();
    let (_session, stream) = serving(&mut fake, &store).await;
    stream.disconnect();
    let mut stream = fake.stream().await;
    assert_eq!(stream.attach().await, (Some(CLUSTER_ID), vec![database()]));
    stream.send(deliver(branch(1), Outcome::Committed)).await;
    store.call().await;
    assert_eq!(stream.request().await, acknowledge(branch(1)));
}

/// C9: on startup, the session inquires about all in-doubt branches in the database, from any process.
#[tokio::test]
async fn branches_from_a_previous_run_are_resolved() {
    let mut fake = FakeReplica::start().await;
    let store = FakeStore::new();
    let deadline = UnixMillis(5);
    let context = BranchContext {
        deadline,
        ..context(branch(1))
    };
    let listed = InDoubtBranch {
        context,
        prepared_at: None,
    };
    store.list(vec![listed]);
    let (session, mut stream) = serving(&mut fake, &store).await;
    let inquiry = SessionRequest::Inquire {
        branch: branch(1),
        resource: RESOURCE,
        cluster_id: CLUSTER_ID,
        deadline,
    };
    assert_eq!(stream.request().await, inquiry);
    let shown = session.in_doubt();
    assert_eq!((shown[0].0, shown[0].1), (branch(1), RESOURCE));
    store.list(vec![]);
    stream
        .send(SessionResponse::InquiryResponse {
            branch: branch(1),
            result: InquiryResult::Committed,
        })
        .await;
    assert_eq!(store.call().await, (branch(1), Outcome::Committed));
    assert_eq!(stream.request().await, acknowledge(branch(1)));
    assert_eq!(session.in_doubt(), vec![]);
}

/// C3: running work of an aborted transaction is cancelled, and late work is detected.
#[tokio::test]
async fn work_of_an_aborted_transaction_is_cancelled() {
    let mut fake = FakeReplica::start().await;
    let store = FakeStore::new();
    let (session, stream) = serving(&mut fake, &store).await;
    let sibling = BranchId {
        execution: ExecutionId(9),
        ..branch(1)
    };
    let decided = CancellationToken::new();
    let _work = session.branch_started(sibling, RESOURCE, decided.clone());
    assert!(!session.is_decided(gtid(1)));
    stream.send(deliver(branch(1), Outcome::Aborted)).await;
    within(decided.cancelled()).await;
    assert!(session.is_decided(gtid(1)));
}

/// T11: a database with a different cluster id is rejected, whether the session's id came from a leader or
/// from another database.
#[tokio::test]
async fn database_with_another_cluster_id_is_rejected() {
    let mut fake = FakeReplica::start().await;
    let (session, _stream) = connected(&mut fake).await;
    let rejected = within(session.attach(FakeStore::bound_to(Some(OTHER)), AttachOptions::default())).await;
    let is_foreign = |rejected: &Result<_, AttachError>, ours, theirs| match rejected {
        Err(AttachError::ForeignClusterId { expected, found, .. }) => (*expected, *found) == (ours, theirs),
        _ => false,
    };
    assert!(is_foreign(&rejected, CLUSTER_ID, OTHER), "{rejected:?}");

    let early = start(&["127.0.0.1:9"]);
    let attached = within(early.attach(FakeStore::bound_to(Some(OTHER)), AttachOptions::default())).await;
    assert_eq!(
        attached.expect("no conflicting cluster id is known yet"),
        RESOURCE
    );
    let rejected = within(early.attach(FakeStore::new(), AttachOptions::default())).await;
    assert!(is_foreign(&rejected, OTHER, CLUSTER_ID), "{rejected:?}");
}

/// T11: if another process concurrently binds a new database to a different coordinator, the session does not
/// retry.
#[tokio::test]
async fn binding_is_not_retried_after_a_concurrent_foreign_bind() {
    let mut fake = FakeReplica::start().await;
    let session = start(&[&fake.address]);
    let mut stream = fake.stream().await;
    let store = FakeStore::bound_to(None);
    let attached = within(session.attach(store.clone(), AttachOptions::default())).await;
    assert_eq!(
        attached.expect("no conflicting cluster id is known yet"),
        RESOURCE
    );
    store.bind_concurrently(OTHER);
    assert_eq!(stream.attach().await, (None, vec![]));
    let rejected = async {
        while store.rejected_bind_count() == 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    within(rejected).await;
    tokio::time::sleep(BIND_RETRY_DELAY * 3 / 2).await;
    assert_eq!(store.rejected_bind_count(), 1);
    assert_eq!(session.attached_cluster_id(RESOURCE), None);
}

/// B20, J2: after its timeout, a shutdown waits only for in-progress commits and their acknowledgements.
#[tokio::test] // Covers J2.
async fn shutdown_completes_in_flight_commits() {
    let mut fake = FakeReplica::start().await;
    let store = FakeStore::new();
    let (session, mut stream) = serving(&mut fake, &store).await;
    let hold = store.hold().await;
    stream.send(deliver(branch(1), Outcome::Committed)).await;
    store.call().await;
    let deciding = deciding(&session, 2);
    stream.proposal().await;
    let ending = tokio::spawn({
        let session = session.clone();
        async move { session.shutdown().await }
    });
    let decided = deciding.await.unwrap();
    assert!(
        matches!(decided, Err(RequestError::NoResponse { .. })),
        "{decided:?}"
    );
    assert!(!ending.is_finished(), "a commit is still being applied");
    drop(hold);
    assert_eq!(stream.request().await, acknowledge(branch(1)));
    stream.finish().await;
    within(ending).await.unwrap();

    let closed = within(session.decide(decide(3))).await;
    assert_eq!(closed, Err(RequestError::Closed));
    within(session.shutdown()).await;
}

#[tokio::test]
async fn invalid_address_is_rejected_at_startup() {
    for address in ["", "localhost", "http://", "ftp://a:1"] {
        let started = SessionHandle::start(SessionConfig::new(vec![address.to_owned()]), options(TIMEOUT));
        assert!(
            matches!(started, Err(ConnectError::Invalid { .. })),
            "{address}: {started:?}"
        );
    }
    assert!(matches!(
        SessionHandle::start(config(&[]), options(TIMEOUT)),
        Err(ConnectError::Invalid { .. })
    ));
}

/// If no coordinator is reachable, `ready` fails with the last connection error.
#[tokio::test]
async fn ready_reports_the_last_connection_error() {
    let unused = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    let session = start(&[&unused.to_string()]);
    let Err(RequestError::NotSent { last_status }) = within(session.ready(Duration::from_millis(300))).await
    else {
        panic!("ready should fail without a coordinator")
    };
    assert!(last_status.contains(&unused.to_string()), "{last_status}");
}
