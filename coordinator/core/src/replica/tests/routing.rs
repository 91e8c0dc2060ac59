//! Outcome routing (B23): an outcome goes to the instance that voted, and other instances are the fallback.

use super::*;
use synod_proto::ids::InstanceId;

const VOTER: InstanceId = InstanceId([4; 16]);
const VOTER_SESSION: SessionId = SessionId(8);

fn attach_instance(
    bench: &mut ReplicaFixture,
    session: SessionId,
    instance: InstanceId,
) -> Vec<OutgoingResponse> {
    let attach = SessionRequest::Attach {
        request: RequestId(0),
        cluster_id: None,
        resources: vec![DATABASE.into()],
        instance: Some(instance),
        for_recovery: false,
    };
    bench.request_and_sync(session, attach).split_off(1)
}

/// Returns a leader whose database is attached first by [`SESSION`], then by [`VOTER_SESSION`].
fn with_two_instances() -> ReplicaFixture {
    let mut bench = serving();
    assert_eq!(attach_instance(&mut bench, VOTER_SESSION, VOTER), vec![]);
    bench
}

fn propose_hinted(
    bench: &mut ReplicaFixture,
    decide: &Decide,
    hints: &[Option<InstanceId>],
) -> Vec<OutgoingResponse> {
    let request = SessionRequest::Decide {
        request: RequestId(1),
        command: decide.encode(),
        hints: hints.iter().copied().collect(),
        report: EncodedReport::NONE,
    };
    bench.request_and_sync(SESSION, request)
}

fn abort_naming(call: u64) -> Decide {
    let (cause, branches) = (cause(), vec![named(call)]);
    propose(Proposal::Abort { cause, branches })
}

fn to_voter(sent: OutgoingResponse) -> OutgoingResponse {
    sent_to(VOTER_SESSION, sent.response)
}

/// A hint that is absent, omitted at the end or names an instance without a session selects the first session.
#[test] // Covers B23.
fn commit_goes_to_the_voter_if_it_has_a_session() {
    let mut bench = with_two_instances();
    let hints = [None, Some(VOTER), Some(InstanceId([9; 16]))];
    assert_eq!(
        propose_hinted(&mut bench, &commit(&[1, 2, 3, 4]), &hints),
        vec![
            deliver(1),
            to_voter(deliver(2)),
            deliver(3),
            deliver(4),
            committed(1)
        ]
    );
}

#[test] // Covers B23.
fn unacknowledged_commit_goes_to_another_instance() {
    let mut bench = with_two_instances();
    propose_hinted(&mut bench, &commit(&[1]), &[Some(VOTER)]);
    let resent = (0..30)
        .map(|_| bench.wait_and_sync(100_000))
        .find(|sent| !sent.is_empty());
    assert_eq!(resent, Some(vec![deliver(1)]));
}

#[test] // Covers B23.
fn new_session_receives_only_the_first_deliveries_of_its_own_instance() {
    let mut bench = with_two_instances();
    propose_hinted(&mut bench, &commit(&[1]), &[Some(VOTER)]);
    assert_eq!(
        attach_instance(&mut bench, SessionId(20), InstanceId([9; 16])),
        vec![]
    );
    let resent = sent_to(SessionId(21), deliver(1).response);
    assert_eq!(attach_instance(&mut bench, SessionId(21), VOTER), vec![resent]);
}

#[test] // Covers B23.
fn abort_goes_to_the_voter_if_it_has_a_session() {
    let mut bench = with_two_instances();
    let sent = propose_hinted(&mut bench, &abort_naming(1), &[Some(VOTER)]);
    assert_eq!(sent, vec![to_voter(rolled_back(branch(1))), aborted(1)]);

    let mut bench = with_two_instances();
    bench.step(ReplicaInput::SessionClosed(VOTER_SESSION));
    let sent = propose_hinted(&mut bench, &abort_naming(1), &[Some(VOTER)]);
    assert_eq!(sent, vec![rolled_back(branch(1)), aborted(1)]);
}

/// An abort by an operator or at the deadline lists no branches, and an unprepared shared branch never inquires.
#[test] // Covers B23.
fn proposal_after_an_abort_notifies_its_branches() {
    let mut bench = with_two_instances();
    bench.decide(1, &abort());
    let sent = propose_hinted(&mut bench, &abort_naming(1), &[Some(VOTER)]);
    assert_eq!(sent, vec![aborted(1), to_voter(rolled_back(branch(1)))]);
}
