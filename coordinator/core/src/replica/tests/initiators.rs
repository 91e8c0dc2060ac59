//! Tests of the detection of lost initiators (T17).

use super::*;
use synod_proto::ids::InstanceId;

const INITIATOR: InstanceId = InstanceId([0x51; 16]);
const FIRST: SessionId = SessionId(20);
const SECOND: SessionId = SessionId(21);

fn transaction() -> Gtid {
    Gtid::for_initiator(WALL, INITIATOR.tag(), 0, 0)
}

fn attach_as(bench: &mut ReplicaFixture, session: SessionId, instance: InstanceId) {
    let request = SessionRequest::Attach {
        request: RequestId(1),
        cluster_id: Some(CLUSTER_ID),
        resources: vec![DATABASE.into()],
        instance: Some(instance),
        for_recovery: false,
    };
    bench.request_and_sync(session, request);
}

/// Returns a leader with the initiator on `FIRST`, and another instance of its service on `SESSION`.
fn with_two_instances() -> ReplicaFixture {
    let mut bench = serving();
    attach_as(&mut bench, SESSION, InstanceId([0x52; 16]));
    attach_as(&mut bench, FIRST, INITIATOR);
    bench
}

/// Runs every heartbeat of this period, and returns the reports of lost initiators.
fn run_ms(bench: &mut ReplicaFixture, ms: u64) -> Vec<OutgoingResponse> {
    let responses = (0..ms / 50).flat_map(|_| bench.wait_and_sync(50_000));
    let is_report = |sent: &OutgoingResponse| matches!(sent.response, SessionResponse::InitiatorLost { .. });
    responses.filter(is_report).collect()
}

#[track_caller]
fn assert_inquiry(bench: &mut ReplicaFixture, gtid: Gtid, result: InquiryResult) {
    let branch = branch_of(gtid, 1);
    assert_eq!(
        bench.request_and_sync(SESSION, inquire(branch, WALL.plus(300_000))),
        [inquiry_response(branch, result)]
    );
}

#[test] // Covers T17.
fn transactions_of_a_lost_initiator_abort_through_the_log() {
    let mut bench = with_two_instances();
    bench.step(ReplicaInput::SessionClosed(FIRST));
    assert_eq!(run_ms(&mut bench, 2_450), []);
    assert_inquiry(&mut bench, transaction(), InquiryResult::Undecided);
    let report = SessionResponse::InitiatorLost {
        initiator: INITIATOR.tag(),
        resources: vec![DATABASE],
    };
    assert_eq!(run_ms(&mut bench, 1_000), [sent(report)]);
    assert_inquiry(&mut bench, transaction(), InquiryResult::Aborted);
    let text = "the initiator's session ended before an outcome was decided, and it did not reconnect";
    let aborted = Decision::Aborted(AbortCause::new(AbortKind::InitiatorLost, text));
    let late = of(transaction(), commit(&[1]));
    let responses = bench.decide(2, &late);
    assert_eq!(responses[0], decided(2, aborted));
    let is_abort = |sent: &OutgoingResponse| {
        matches!(
            sent.response,
            SessionResponse::Deliver {
                outcome: synod_proto::session::Outcome::Aborted,
                ..
            }
        )
    };
    assert!(responses.len() == 2 && is_abort(&responses[1]), "{responses:?}");
    // This transaction's initiator never had a session.
    assert_inquiry(&mut bench, gtid(), InquiryResult::Undecided);
}

#[test] // Covers T17.
fn initiator_that_reconnects_keeps_its_transactions() {
    for absent_ms in [1_000, 5_000] {
        let mut bench = with_two_instances();
        bench.step(ReplicaInput::SessionClosed(FIRST));
        run_ms(&mut bench, absent_ms);
        attach_as(&mut bench, SECOND, INITIATOR);
        assert_eq!(run_ms(&mut bench, 5_000), []);
        assert_inquiry(&mut bench, transaction(), InquiryResult::Undecided);
    }
}

/// The other session is the initiator's own, or that of an instance with the same tag.
#[test] // Covers T17.
fn initiator_is_not_lost_while_any_session_has_its_tag() {
    let mut colliding = INITIATOR;
    colliding.0[0] = 0;
    assert_eq!(colliding.tag(), INITIATOR.tag());
    for instance in [INITIATOR, colliding] {
        let mut bench = with_two_instances();
        attach_as(&mut bench, SECOND, instance);
        bench.step(ReplicaInput::SessionClosed(FIRST));
        assert_eq!(run_ms(&mut bench, 5_000), []);
        assert_inquiry(&mut bench, transaction(), InquiryResult::Undecided);
    }
}

#[test] // Covers T17.
fn pause_of_the_leader_does_not_use_up_the_grace_period() {
    let mut bench = with_two_instances();
    bench.step(ReplicaInput::SessionClosed(FIRST));
    bench.wait_and_sync(10_000_000);
    assert_inquiry(&mut bench, transaction(), InquiryResult::Undecided);
}
