//! The driver over real streams. Each test plays the coordinator, with the streams that it gets from `fake.rs`.

mod fake;

use super::driver::BIND_PAUSE;
use super::handle::{SessionHandle, SessionOptions};
use crate::error::{AttachError, ConnectError};
use crate::resource::{BranchContext, Effect, InDoubtBranch, Watermark};
use fake::{Fake, LINEAGE, RESOURCE, Store, branch, database, decide, gtid, within};
use std::sync::Arc;
use std::time::Duration;
use synod_participant_core::session::{Config, Failure};
use synod_proto::environment::{Connector, WallClock};
use synod_proto::ids::{BranchId, ExecutionId, Lineage, RequestId, UnixMillis};
use synod_proto::session::{
    AbortCause, AbortKind, Answer, Decision, Outcome, Refusal, Request, Response, TransactionStatus,
};
use tokio::task::JoinHandle;

const PATIENCE: Duration = Duration::from_secs(20);

const OTHER: Lineage = Lineage([9; 16]);

fn config(addresses: &[&str]) -> Config {
    let addresses = addresses
        .iter()
        .map(|address| format!("http://{address}"))
        .collect();
    Config {
        finish_backoff: Duration::from_millis(10),
        ..Config::new(addresses)
    }
}

fn options(outcome_timeout: Duration) -> SessionOptions {
    SessionOptions {
        outcome_timeout,
        clock: WallClock::system(),
        connector: Connector::tcp(),
        open_idle_timeout: PATIENCE,
    }
}

fn start(addresses: &[&str]) -> SessionHandle {
    SessionHandle::start_with(config(addresses), options(PATIENCE)).expect("a session starts")
}

fn committed(request: RequestId) -> Response {
    Response::Recorded {
        request,
        decision: Decision::Committed,
    }
}

fn deliver(branch: BranchId, outcome: Outcome) -> Response {
    Response::Deliver {
        branch,
        resource: RESOURCE,
        outcome,
        proof: 0,
    }
}

fn acknowledge(branch: BranchId) -> Request {
    Request::Acknowledge {
        branch,
        resource: RESOURCE,
    }
}

fn context(branch: BranchId) -> BranchContext {
    BranchContext {
        branch,
        lineage: LINEAGE,
        deadline: UnixMillis(u64::MAX),
    }
}

/// Starts a session, and plays its attachment.
async fn connected(fake: &mut Fake) -> (SessionHandle, fake::Stream) {
    let session = start(&[&fake.address]);
    let mut stream = fake.stream().await;
    assert_eq!(stream.attach().await, (None, vec![]));
    assert_eq!(within(session.ready(PATIENCE)).await, Ok(LINEAGE));
    (session, stream)
}

/// Asks for a decision, in a task of its own.
fn deciding(session: &SessionHandle, number: u8) -> JoinHandle<Result<Decision, Failure>> {
    let session = session.clone();
    tokio::spawn(async move { within(session.decide(decide(number))).await })
}

/// Starts a session that has attached, and attaches the store.
async fn serving(fake: &mut Fake, store: &Arc<Store>) -> (SessionHandle, fake::Stream) {
    let (session, mut stream) = connected(fake).await;
    let (attached, attachment) = tokio::join!(session.attach(store.clone()), stream.attach());
    assert_eq!(
        (attached.expect("attaches"), attachment),
        (RESOURCE, (Some(LINEAGE), vec![database()]))
    );
    (session, stream)
}

#[tokio::test]
async fn a_decision_comes_back_to_its_caller() {
    let mut fake = Fake::start().await;
    let (session, mut stream) = connected(&mut fake).await;
    assert_eq!(session.lineage(), Some(LINEAGE));

    let deciding = deciding(&session, 1);
    let (request, command) = stream.proposal().await;
    assert_eq!(command, decide(1).encode());
    stream.say(committed(request)).await;
    assert_eq!(deciding.await.unwrap(), Ok(Decision::Committed));

    let asking = tokio::spawn({
        let session = session.clone();
        async move { session.outcome(gtid(2)).await }
    });
    let Request::Outcome { request, gtid: asked } = stream.request().await else {
        panic!("not a question")
    };
    assert_eq!(asked, gtid(2));
    stream
        .say(Response::Status {
            request,
            status: TransactionStatus::Expired,
        })
        .await;
    assert_eq!(within(asking).await.unwrap(), Ok(TransactionStatus::Expired));
    assert!(session.is_settled(gtid(2)));
}

/// Requests that are made together travel in few messages, since each message has its cost.
#[tokio::test]
async fn requests_are_batched_without_timers() {
    let mut fake = Fake::start().await;
    let (session, mut stream) = connected(&mut fake).await;
    let message_count = stream.message_count();
    for number in 0..100 {
        session.decide_in_background(&decide(number));
    }
    for number in 0..100 {
        let (_, command) = stream.proposal().await;
        assert_eq!(command, decide(number).encode(), "in the order of asking");
    }
    let spent = stream.message_count() - message_count;
    assert!(
        spent < 10,
        "{spent} messages for 100 requests that were asked at once"
    );
}

/// T1, T7: a stream breaks while a proposal waits for its answer. The same request goes to the next leader.
#[tokio::test]
async fn a_stream_that_breaks_in_the_middle_of_a_decision() {
    let (mut first, mut second) = (Fake::start().await, Fake::start().await);
    let session = start(&[&first.address, &second.address]);
    let mut stream = first.stream().await;
    stream.attach().await;
    within(session.ready(PATIENCE)).await.unwrap();
    let deciding = deciding(&session, 1);
    let sent = stream.proposal().await;
    stream.break_off();

    let mut stream = second.stream().await;
    assert_eq!(stream.attach().await, (Some(LINEAGE), vec![]));
    let again = stream.proposal().await;
    assert_eq!(
        again, sent,
        "the same number, and byte for byte the same proposal"
    );
    let (request, _) = again;
    let cause = AbortCause::new(AbortKind::Deadline, "too late");
    stream
        .say(Response::Recorded {
            request,
            decision: Decision::Aborted(cause.clone()),
        })
        .await;
    assert_eq!(deciding.await.unwrap(), Ok(Decision::Aborted(cause)));
}

/// Followers answer with the leader's address, also one that the configuration does not name (J1).
#[tokio::test]
async fn a_redirect_leads_to_the_leader() {
    let (mut follower, mut leader) = (Fake::start().await, Fake::start().await);
    let session = start(&[&follower.address]);
    let mut stream = follower.stream().await;
    let Request::Attach { request, .. } = stream.request().await else {
        panic!("not an attachment")
    };
    stream.redirect(request, &leader.address).await;
    let mut stream = leader.stream().await;
    stream.attach().await;
    assert_eq!(within(session.ready(PATIENCE)).await, Ok(LINEAGE));

    // A leader may also step down while a proposal waits for its answer.
    let deciding = deciding(&session, 1);
    let (request, _) = stream.proposal().await;
    stream.redirect(request, &follower.address).await;
    let mut stream = follower.stream().await;
    stream.attach().await;
    assert_eq!(stream.proposal().await.0, request);
    stream.say(committed(request)).await;
    assert_eq!(deciding.await.unwrap(), Ok(Decision::Committed));
}

/// T7, J8: a proposal that was never sent is unavailable, and one that was sent and not answered is in doubt.
#[tokio::test]
async fn the_end_of_the_patience_says_whether_it_was_handed_over() {
    let mut fake = Fake::start().await;
    let impatient = Duration::from_millis(300);
    let session = SessionHandle::start_with(config(&[&fake.address]), options(impatient)).unwrap();
    let waiting = within(session.decide(decide(1))).await;
    assert!(
        matches!(&waiting, Err(Failure::NotHandedOver { .. })),
        "{waiting:?}"
    );

    let mut stream = fake.stream().await;
    stream.attach().await;
    within(session.ready(PATIENCE)).await.unwrap();
    let waiting = within(session.decide(decide(2))).await;
    assert!(matches!(&waiting, Err(Failure::Unanswered { .. })), "{waiting:?}");
    stream.proposal().await;

    let deciding = deciding(&session, 3);
    let (request, _) = stream.proposal().await;
    let refusal = Refusal::Invalid {
        text: "65 branches".to_owned(),
    };
    stream
        .say(Response::Refused {
            request,
            refusal: refusal.clone(),
        })
        .await;
    assert_eq!(deciding.await.unwrap(), Err(Failure::Refused(refusal)));
}

/// T16.
#[tokio::test]
async fn an_awaited_delivery_ends_with_its_timeout_or_its_answer() {
    let mut fake = Fake::start().await;
    let (session, mut stream) = connected(&mut fake).await;
    let early = within(session.await_delivery(gtid(1), 1, Duration::from_millis(50))).await;
    assert!(matches!(early, Err(Failure::Unanswered { .. })), "{early:?}");
    stream.request().await;

    let waiting = tokio::spawn({
        let session = session.clone();
        async move { session.await_delivery(gtid(1), 1, PATIENCE).await }
    });
    let Request::AwaitDelivery { request, gtid } = stream.request().await else {
        panic!("not a wait")
    };
    stream.say(Response::Delivered { request, gtid }).await;
    assert_eq!(within(waiting).await.unwrap(), Ok(()));
}

/// B11: deliveries that repeat meanwhile are one commit. A later one is acknowledged by the store's proof.
#[tokio::test]
async fn duplicate_deliveries_commit_once() {
    let mut fake = Fake::start().await;
    let store = Store::new();
    let (_session, mut stream) = serving(&mut fake, &store).await;
    let hold = store.hold().await;
    for _ in 0..3 {
        stream.say(deliver(branch(1), Outcome::Committed)).await;
    }
    assert_eq!(store.call().await, (branch(1), Outcome::Committed));
    // When the store is called for this one, the driver has seen the deliveries before it.
    stream.say(deliver(branch(2), Outcome::Aborted)).await;
    assert_eq!(store.call().await, (branch(2), Outcome::Aborted));
    drop(hold);
    assert_eq!(stream.request().await, acknowledge(branch(1)));

    store.answer(Ok(Effect::AlreadyApplied));
    stream.say(deliver(branch(1), Outcome::Committed)).await;
    assert_eq!(store.call().await, (branch(1), Outcome::Committed));
    assert_eq!(stream.request().await, acknowledge(branch(1)));
}

/// T13: the watermark reaches the store as the coordinator said it.
#[tokio::test]
async fn t13_a_watermark_reaches_the_store() {
    let mut fake = Fake::start().await;
    let store = Store::new();
    let (_session, stream) = serving(&mut fake, &store).await;
    let (watermark, unfinished) = (UnixMillis(500), vec![gtid(1)]);
    stream
        .say(Response::Watermark {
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

/// C2, C5: an error, an "unknown" and a panic of the store are tried again, and acknowledge nothing.
#[tokio::test]
async fn a_store_that_fails_first_and_then_succeeds() {
    let mut fake = Fake::start().await;
    let store = Store::new();
    let (session, mut stream) = serving(&mut fake, &store).await;
    store.answer(Err("locked".to_owned()));
    store.answer(Ok(Effect::Unknown("no row".to_owned())));
    store.panic_next();
    store.answer(Ok(Effect::Applied));
    session.branch_prepared(&context(branch(1)), RESOURCE, 0);
    stream.say(deliver(branch(1), Outcome::Committed)).await;
    for _ in 0..4 {
        assert_eq!(store.call().await, (branch(1), Outcome::Committed));
    }
    assert_eq!(stream.request().await, acknowledge(branch(1)));
    assert_eq!(session.in_doubt(), vec![]);
}

/// On a new stream the session attaches every database again, and the new leader's deliveries are applied.
#[tokio::test]
async fn a_reconnect_attaches_every_database_again() {
    let mut fake = Fake::start().await;
    let store = Store::new();
    let (_session, stream) = serving(&mut fake, &store).await;
    stream.break_off();
    let mut stream = fake.stream().await;
    assert_eq!(stream.attach().await, (Some(LINEAGE), vec![database()]));
    stream.say(deliver(branch(1), Outcome::Committed)).await;
    store.call().await;
    assert_eq!(stream.request().await, acknowledge(branch(1)));
}

/// C9: at the start the session asks for the outcomes of all branches that the database lists, whoever prepared them.
#[tokio::test]
async fn branches_of_an_earlier_life_are_resolved() {
    let mut fake = Fake::start().await;
    let store = Store::new();
    let deadline = UnixMillis(5);
    let context = BranchContext {
        deadline,
        ..context(branch(1))
    };
    let listed = InDoubtBranch {
        context,
        prepared_at: None,
        proof: 0,
    };
    store.list(vec![listed]);
    let (session, mut stream) = serving(&mut fake, &store).await;
    let inquiry = Request::Inquire {
        branch: branch(1),
        resource: RESOURCE,
        lineage: LINEAGE,
        deadline,
    };
    assert_eq!(stream.request().await, inquiry);
    let shown = session.in_doubt();
    assert_eq!((shown[0].0, shown[0].1), (branch(1), RESOURCE));
    store.list(vec![]);
    stream
        .say(Response::Answered {
            branch: branch(1),
            answer: Answer::Committed,
        })
        .await;
    assert_eq!(store.call().await, (branch(1), Outcome::Committed));
    assert_eq!(stream.request().await, acknowledge(branch(1)));
    assert_eq!(session.in_doubt(), vec![]);
}

/// C3: work of a transaction that was aborted meanwhile is cancelled, and late work is known to be late.
#[tokio::test]
async fn work_of_an_aborted_transaction_is_cancelled() {
    let mut fake = Fake::start().await;
    let store = Store::new();
    let (session, stream) = serving(&mut fake, &store).await;
    let sibling = BranchId {
        execution: ExecutionId(9),
        ..branch(1)
    };
    let working = session.branch_started(sibling);
    assert!(!session.is_settled(gtid(1)));
    stream.say(deliver(branch(1), Outcome::Aborted)).await;
    within(working.cancelled()).await;
    assert!(session.is_settled(gtid(1)));
}

/// T11: a database of another coordinator than the session's is refused, whoever named the session's.
#[tokio::test]
async fn a_database_of_another_lineage_is_refused() {
    let mut fake = Fake::start().await;
    let (session, _stream) = connected(&mut fake).await;
    let refused = within(session.attach(Store::bound_to(Some(OTHER)))).await;
    let is_foreign = |refused: &Result<_, AttachError>, ours, theirs| match refused {
        Err(AttachError::ForeignLineage { expected, found, .. }) => (*expected, *found) == (ours, theirs),
        _ => false,
    };
    assert!(is_foreign(&refused, LINEAGE, OTHER), "{refused:?}");

    let early = start(&["127.0.0.1:9"]);
    let attached = within(early.attach(Store::bound_to(Some(OTHER)))).await;
    assert_eq!(attached.expect("nobody contradicts"), RESOURCE);
    let refused = within(early.attach(Store::new())).await;
    assert!(is_foreign(&refused, OTHER, LINEAGE), "{refused:?}");
}

/// T11: if another process has bound a new database to another coordinator meanwhile, the session does not try again.
#[tokio::test]
async fn a_database_that_was_bound_elsewhere_meanwhile_is_left_alone() {
    let mut fake = Fake::start().await;
    let session = start(&[&fake.address]);
    let mut stream = fake.stream().await;
    let store = Store::bound_to(None);
    let attached = within(session.attach(store.clone())).await;
    assert_eq!(attached.expect("nobody contradicts"), RESOURCE);
    store.bind_meanwhile(OTHER);
    assert_eq!(stream.attach().await, (None, vec![]));
    let refused = async {
        while store.refused_bind_count() == 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    within(refused).await;
    tokio::time::sleep(BIND_PAUSE * 3 / 2).await;
    assert_eq!(store.refused_bind_count(), 1);
    assert!(session.admit(gtid(1), RESOURCE).is_err());
}

/// B20, J2: a shutdown waits only for commits that are being applied, and for their acknowledgements.
#[tokio::test]
async fn a_shutdown_finishes_what_is_in_flight() {
    let mut fake = Fake::start().await;
    let store = Store::new();
    let (session, mut stream) = serving(&mut fake, &store).await;
    let hold = store.hold().await;
    stream.say(deliver(branch(1), Outcome::Committed)).await;
    store.call().await;
    let deciding = deciding(&session, 2);
    stream.proposal().await;
    let ending = tokio::spawn({
        let session = session.clone();
        async move { session.shutdown().await }
    });
    let decided = deciding.await.unwrap();
    assert!(matches!(decided, Err(Failure::Unanswered { .. })), "{decided:?}");
    assert!(!ending.is_finished(), "a commit is still being applied");
    drop(hold);
    assert_eq!(stream.request().await, acknowledge(branch(1)));
    stream.finish().await;
    within(ending).await.unwrap();

    let closed = within(session.decide(decide(3))).await;
    assert_eq!(closed, Err(Failure::Closed));
    within(session.shutdown()).await;
}

#[tokio::test]
async fn an_address_that_is_none_is_refused_at_the_start() {
    for address in ["", "localhost", "http://", "ftp://a:1"] {
        let started = SessionHandle::start(vec![address.to_owned()], options(PATIENCE));
        assert!(
            matches!(started, Err(ConnectError::Invalid { .. })),
            "{address}: {started:?}"
        );
    }
    assert!(matches!(
        SessionHandle::start(vec![], options(PATIENCE)),
        Err(ConnectError::Invalid { .. })
    ));
}

/// If no coordinator can be reached, `ready` says so, with the last error.
#[tokio::test]
async fn without_a_coordinator_ready_says_what_was_seen() {
    let unused = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    let session = start(&[&unused.to_string()]);
    let Err(Failure::NotHandedOver { last }) = within(session.ready(Duration::from_millis(300))).await else {
        panic!("there is nobody to be ready")
    };
    assert!(last.contains(&unused.to_string()), "{last}");
}
