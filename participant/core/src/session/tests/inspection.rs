//! T34: the inspection of a database's server, and its held branches.

use super::*;
use crate::loss::{FoundLoss, Inspection, ServerId};
use crate::store::FinishResult;
use synod_proto::loss::{LossReport, LossVerdicts, LostSpan, Witness};
use synod_proto::session::UNKNOWN_TIME;

const SERVER: ServerId = ServerId(7);
const SPAN: LostSpan = LostSpan {
    from: UnixMillis(WALL_AT_START),
    up_to: UnixMillis(WALL_AT_START + 5),
};

fn witness() -> Witness {
    Witness {
        branch: branch(5),
        up_to: SPAN.up_to,
    }
}

fn accepted(request: u64, lost_up_to: Option<UnixMillis>) -> SessionInput {
    let response = SessionResponse::Attached {
        request: RequestId(request),
        cluster_id: CLUSTER_ID,
        restore_count: 0,
        lost_up_to,
        witnesses: vec![(RESOURCE, witness())],
    };
    received(1, response)
}

fn seen(server: ServerId) -> SessionInput {
    let resource = RESOURCE;
    SessionInput::ServerSeen { resource, server }
}

fn inspect(server: ServerId, inspection: Inspection) -> SessionEffect {
    SessionEffect::Inspect {
        resource: RESOURCE,
        server,
        inspection,
    }
}

fn inspected(server: ServerId, inspection: Inspection, held: Option<Vec<BranchId>>) -> SessionInput {
    SessionInput::Inspected {
        resource: RESOURCE,
        server,
        inspection,
        found: Ok(held.map(|held| FoundLoss { span: SPAN, held })),
    }
}

fn commit(number: u8) -> SessionInput {
    received(1, deliver_to(RESOURCE, branch(number), Outcome::Committed))
}

fn finish(number: u8, outcome: Outcome) -> SessionEffect {
    SessionEffect::Finish {
        branch: branch(number),
        resource: RESOURCE,
        outcome,
    }
}

fn verdicts(verdicts: Vec<(BranchId, Outcome)>, is_released: bool) -> SessionInput {
    let verdicts = LossVerdicts {
        resource: RESOURCE,
        span: SPAN,
        verdicts,
        is_released,
    };
    received(1, SessionResponse::LossVerdicts(verdicts))
}

/// Returns a session that is verifying [`SERVER`], and the inspection.
fn verifying() -> (Session, Inspection) {
    let (mut session, verify) = (serving(), Inspection::Verify(Some(witness())));
    assert_eq!(
        session.step(at(1), seen(SERVER)),
        [offer(2, Some(CLUSTER_ID), &[RESOURCE])]
    );
    assert_eq!(session.step(at(2), accepted(2, None)), [inspect(SERVER, verify)]);
    (session, verify)
}

#[test] // Covers T34.
fn outcomes_and_pruning_wait_for_the_inspection() {
    let (mut session, verify) = verifying();
    assert_eq!(session.step(at(3), commit(1)), []);
    let watermark = SessionResponse::Watermark {
        resource: RESOURCE,
        up_to: UnixMillis(1),
        unfinished: Vec::new(),
    };
    assert_eq!(
        session.step(at(3), received(1, watermark)),
        [SessionEffect::Ignored(SessionIgnoreReason::Held)]
    );
    assert_eq!(
        session.step(at(4), inspected(SERVER, verify, None)),
        [finish(1, Outcome::Committed)]
    );
}

#[test] // Covers T34.
fn witness_and_result_from_before_a_change_of_the_server_do_not_count() {
    let (mut session, verify) = verifying();
    session.step(at(3), seen(ServerId(8)));
    assert_eq!(session.step(at(3), seen(ServerId(9))), []);
    assert_eq!(
        session.step(at(4), accepted(3, None)),
        [offer(4, Some(CLUSTER_ID), &[RESOURCE])]
    );
    assert_eq!(session.step(at(5), accepted(4, None)), []);
    assert_eq!(
        session.step(at(6), inspected(SERVER, verify, None)),
        [inspect(ServerId(9), verify)]
    );
    assert_eq!(session.clearance(RESOURCE), None);
}

#[test] // Covers T34.
fn held_branch_follows_only_a_verdict() {
    let (mut session, verify) = verifying();
    session.step(at(3), commit(1));
    session.step(at(3), commit(6));
    let (resource, held) = (RESOURCE, vec![branch(1), gtid(2).placeholder_branch()]);
    let effects = session.step(at(4), inspected(SERVER, verify, Some(held.clone())));
    let report = SessionRequest::Loss(LossReport {
        resource,
        span: SPAN,
        held: held.clone(),
    });
    let notice = SessionEffect::Notice(SessionNotice::Loss { resource, span: SPAN });
    assert_eq!(
        effects,
        [SessionEffect::Send(report), notice, finish(6, Outcome::Committed)]
    );
    assert_eq!(
        session.step(at(5), commit(1)),
        [SessionEffect::Ignored(SessionIgnoreReason::Held)]
    );
    let steps = |session: &Session| {
        [2, 6].map(|number| session.clearance(resource)?.outcome_of_open_steps(gtid(number)))
    };
    assert_eq!(steps(&session), [None, Some(Outcome::Aborted)]);

    let decided = vec![(held[0], Outcome::Aborted), (held[1], Outcome::Committed)];
    assert_eq!(
        session.step(at(6), verdicts(decided, true)),
        [finish(1, Outcome::Aborted)]
    );
    assert_eq!(
        steps(&session),
        [Some(Outcome::Committed), Some(Outcome::Aborted)]
    );

    // The release takes effect once nothing is held.
    assert_eq!(
        effects_until(&mut session, 2_004),
        [inspect(SERVER, Inspection::Refresh)]
    );
    session.step(
        at(2_005),
        inspected(SERVER, Inspection::Refresh, Some(Vec::new())),
    );
    let release = Inspection::Release(SPAN);
    assert_eq!(
        session.step(at(2_006), verdicts(Vec::new(), true)),
        [inspect(SERVER, release)]
    );
    session.step(at(2_007), inspected(SERVER, release, None));
    assert_eq!(session.clearance(resource).unwrap().loss, None);
}

#[test] // Covers T35.
fn commit_that_a_rollback_finds_is_reported_to_a_leader() {
    let mut session = serving();
    session.step(
        at(1),
        received(1, deliver_to(RESOURCE, branch(1), Outcome::Aborted)),
    );
    let found_committed = || SessionInput::Finished {
        branch: branch(1),
        outcome: Outcome::Aborted,
        finished: Ok(FinishResult::Unknown("committed".into())),
    };
    lose(&mut session, at(2), 1);
    assert_eq!(session.step(at(2), found_committed()), []);
    assert!(effects_until(&mut session, 200).contains(&finish(1, Outcome::Aborted)));
    open_and_attach(&mut session, at(200), 2);
    let hazard = SessionRequest::Hazard {
        branch: branch(1),
        resource: RESOURCE,
        text: "committed".into(),
    };
    assert_eq!(
        session.step(at(201), found_committed()),
        [SessionEffect::Send(hazard)]
    );
    assert_eq!(session.queue_sizes().branch_count, 0);
}

#[test] // Covers T6.
fn session_asks_until_the_lost_range_has_an_end() {
    let mut session = session();
    session.step(at(0), SessionInput::Tick);
    session.step(at(0), opened(1));
    session.step(at(0), accepted(1, Some(UNKNOWN_TIME)));
    assert!(session.is_in_lost_range(at(60_000).wall));
    assert_eq!(
        effects_until(&mut session, 500),
        [offer(2, Some(CLUSTER_ID), &[])]
    );
    session.step(at(501), accepted(2, Some(at(10_000).wall)));
    assert_eq!(
        [9_999, 10_000].map(|ms| session.is_in_lost_range(at(ms).wall)),
        [true, false]
    );
    assert_eq!(session.next_timeout(), None);
}
