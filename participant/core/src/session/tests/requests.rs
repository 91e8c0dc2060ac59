//! Tests of requests: retries have the same content, and a missing response is reported correctly (T7).

use super::*;
use synod_proto::ids::SharedBranchToken;
use synod_proto::session::{SharedBranch, TransactionStatus};

fn sent(request: u64, number: u8) -> SessionEffect {
    SessionEffect::Send(SessionRequest::Decide {
        request: RequestId(request),
        command: Bytes::from(vec![number]),
        hints: RoutingHints::NONE,
        report: EncodedReport::NONE,
    })
}

fn decided(request: u64, decision: Decision) -> SessionResponse {
    SessionResponse::Recorded {
        request: RequestId(request),
        decision,
    }
}

fn rejected(request: u64, rejection: Rejection) -> SessionResponse {
    SessionResponse::Rejected {
        request: RequestId(request),
        rejection,
    }
}

fn overloaded() -> Rejection {
    Rejection::Overloaded {
        what: "register".to_string(),
    }
}

fn no_response(last: &str) -> CallerReply {
    CallerReply::Failed(RequestError::NoResponse {
        last_status: last.to_string(),
    })
}

/// Returns the replies to callers up to `until_ms`, with their timestamps.
fn replies_until(session: &mut Session, until_ms: u64) -> Vec<(u64, SessionEffect)> {
    let mut seen = run_until(session, until_ms);
    seen.retain(|(_, effect)| matches!(effect, SessionEffect::Reply { .. }));
    seen
}

fn is_no_response(replies: &[(u64, SessionEffect)]) -> bool {
    let [(10_001, SessionEffect::Reply { reply, .. })] = replies else {
        return false;
    };
    matches!(reply, CallerReply::Failed(RequestError::NoResponse { .. }))
}

#[test]
fn proposal_is_sent_immediately_and_its_response_returned() {
    let mut session = serving();
    assert_eq!(submit(&mut session, at(1), 7, decide(1)), vec![sent(2, 1)]);
    assert_eq!(
        session.step(at(2), received(1, decided(2, Decision::Committed))),
        vec![reply(7, CallerReply::Recorded(Decision::Committed))]
    );
    assert_eq!(
        session.step(at(3), received(1, decided(2, Decision::Committed))),
        vec![SessionEffect::Ignored(SessionIgnoreReason::UnknownRequest)]
    );
    assert!(session.is_decided(gtid(1)));
}

/// T1, T7: a leader change aborts nothing; the request is resent to the new leader with the same id.
#[test]
fn request_is_resent_to_the_next_leader() {
    let mut session = serving();
    submit(&mut session, at(1), 7, decide(1));
    assert_eq!(lose(&mut session, at(2), 1), vec![lost("http://a:1", "broken")]);
    run_until(&mut session, 20);
    assert_eq!(open_and_attach(&mut session, at(20), 2), vec![sent(2, 1)]);
    assert_eq!(
        session.step(at(21), received(2, decided(2, aborted()))),
        vec![reply(7, CallerReply::Recorded(aborted()))]
    );
}

/// T7: a proposal that was sent without a response is in doubt. One that was never sent is not.
#[test] // Covers T7.
fn only_a_sent_proposal_is_in_doubt() {
    let mut was_sent = serving();
    submit(&mut was_sent, at(1), 7, decide(1));
    lose(&mut was_sent, at(2), 1);
    let replies = replies_until(&mut was_sent, 10_001);
    assert!(is_no_response(&replies), "{replies:?}");

    let mut never = session();
    never.step(at(0), SessionInput::Tick);
    let submitted = SessionInput::Request {
        ticket: RequestTicket(8),
        body: decide(1),
        timeout: Duration::from_millis(2_500),
    };
    never.step(at(1), submitted);
    lose(&mut never, at(2), 1);
    let last_status = "http://b:1: timed out attaching the session to the replica".to_string();
    let failed = reply(8, CallerReply::Failed(RequestError::NotSent { last_status }));
    assert_eq!(replies_until(&mut never, 3_000), vec![(2_501, failed)]);
}

/// T7: a rejection proves that a request had no effect only if every other send was also rejected.
#[test]
fn rejection_after_a_lost_send_is_inconclusive() {
    let mut certain = serving();
    submit(&mut certain, at(1), 7, decide(1));
    assert_eq!(
        certain.step(at(2), received(1, rejected(2, overloaded()))),
        vec![reply(
            7,
            CallerReply::Failed(RequestError::Rejected(overloaded()))
        )]
    );

    let mut uncertain = serving();
    submit(&mut uncertain, at(1), 7, decide(1));
    lose(&mut uncertain, at(2), 1);
    run_until(&mut uncertain, 20);
    open_and_attach(&mut uncertain, at(20), 2);
    assert_eq!(
        uncertain.step(at(21), received(2, rejected(2, overloaded()))),
        vec![]
    );
    // The request is resent, and the outcome turns out to be in the log.
    assert_eq!(effects_until(&mut uncertain, 100), vec![sent(2, 1)]);
    assert_eq!(
        uncertain.step(at(101), received(2, decided(2, Decision::Committed))),
        vec![reply(7, CallerReply::Recorded(Decision::Committed))]
    );
}

/// T7, B13: a leader that steps down rejects its in-flight requests as "not leader", but the next leader may
/// still log them, so they are in doubt.
#[test] // Covers B13.
fn request_rejected_by_a_deposed_leader_is_in_doubt() {
    let mut session = serving();
    submit(&mut session, at(1), 7, decide(1));
    assert_eq!(
        session.step(at(2), redirect(1, 2, None)),
        vec![disconnect(1), lost("http://a:1", "the replica is not the leader"),]
    );
    let replies = replies_until(&mut session, 10_001);
    assert!(is_no_response(&replies), "{replies:?}");
}

/// A leader that steps down rejects its requests one by one. Responses on the previous stream are still
/// accepted.
#[test]
fn late_responses_on_the_previous_stream_are_accepted() {
    let mut session = serving();
    submit(&mut session, at(1), 7, decide(1));
    submit(&mut session, at(1), 8, decide(2));
    submit(&mut session, at(1), 9, decide(3));
    let effects = session.step(at(2), redirect(1, 2, Some("b:1")));
    assert_eq!(effects.last(), Some(&connect(2, "http://b:1")));
    assert_eq!(session.step(at(2), redirect(1, 3, Some("b:1"))), vec![]);
    assert_eq!(
        session.step(at(2), received(1, decided(4, Decision::Committed))),
        vec![reply(9, CallerReply::Recorded(Decision::Committed))]
    );
    assert_eq!(
        open_and_attach(&mut session, at(3), 2),
        vec![sent(2, 1), sent(3, 2)]
    );
    // T7: the request may have been in flight at the old leader, so this rejection is inconclusive.
    assert_eq!(
        session.step(at(4), received(2, rejected(3, overloaded()))),
        vec![]
    );
}

/// A leader with a full disk is about to be replaced, so a proposal is retried.
#[test]
fn proposal_to_a_read_only_leader_is_retried() {
    let mut session = serving();
    submit(&mut session, at(1), 7, decide(1));
    let read_only = Rejection::ReadOnly {
        text: "disk full".to_string(),
    };
    assert_eq!(
        session.step(at(2), received(1, rejected(2, read_only.clone()))),
        vec![]
    );
    assert_eq!(effects_until(&mut session, 60), vec![sent(2, 1)]);
    session.step(at(61), received(1, rejected(2, read_only.clone())));
    let mut ended = session.step(at(10_001), SessionInput::Tick);
    ended.retain(|effect| matches!(effect, SessionEffect::Reply { .. }));
    assert_eq!(
        ended,
        vec![reply(7, CallerReply::Failed(RequestError::Rejected(read_only)))]
    );
}

/// Above the per-process limit, a request fails with `Overloaded` before anything is sent.
#[test]
fn excess_requests_are_rejected_locally() {
    let config = SessionConfig {
        max_pending_requests: 1,
        ..SessionConfig::new(addresses())
    };
    let mut session = Session::new(config, INSTANCE, 1);
    submit(&mut session, at(0), 1, decide(1));
    assert_eq!(
        submit(&mut session, at(1), 2, decide(2)),
        vec![reply(
            2,
            CallerReply::Failed(RequestError::Overloaded { limit: 1 })
        )]
    );
}

/// A stream that stays silent while a response is expected is closed.
#[test]
fn unresponsive_replica_is_disconnected() {
    let mut session = serving();
    // An idle stream does not time out.
    submit(&mut session, at(60_000), 7, decide(1));
    assert_eq!(effects_until(&mut session, 62_999), vec![]);
    assert_eq!(
        session.step(at(63_000), SessionInput::Tick)[..2],
        [
            disconnect(1),
            lost("http://a:1", "the replica stopped responding")
        ]
    );
}

/// Awaiting delivery may take long because a branch's service may be down, so it does not time out the
/// stream.
#[test]
fn await_delivery_does_not_time_out_the_stream() {
    let mut session = serving();
    let body = CallerRequest::AwaitDelivery {
        gtid: gtid(1),
        branch_count: 1,
    };
    submit(&mut session, at(1), 7, body);
    let failed = no_response("connected to http://a:1");
    assert_eq!(run_until(&mut session, 20_000), vec![(10_001, reply(7, failed))]);
}

/// T7: when the caller stops waiting, a read request is cancelled but a proposal continues.
#[test]
fn abandoned_proposal_continues() {
    let mut session = serving();
    submit(&mut session, at(1), 7, CallerRequest::Outcome(gtid(1)));
    submit(&mut session, at(1), 8, decide(2));
    assert_eq!(
        session.step(
            at(2),
            SessionInput::Abandon {
                ticket: RequestTicket(7)
            }
        ),
        vec![]
    );
    assert_eq!(
        session.step(
            at(2),
            SessionInput::Abandon {
                ticket: RequestTicket(8)
            }
        ),
        vec![]
    );
    lose(&mut session, at(3), 1);
    run_until(&mut session, 20);
    assert_eq!(open_and_attach(&mut session, at(20), 2), vec![sent(3, 2)]);
}

#[test]
fn mismatched_response_is_ignored() {
    let mut session = serving();
    submit(&mut session, at(1), 7, decide(1));
    let status = SessionResponse::Status {
        request: RequestId(2),
        status: TransactionStatus::Undecided,
    };
    assert_eq!(
        session.step(at(2), received(1, status)),
        vec![SessionEffect::Ignored(SessionIgnoreReason::MismatchedResponse)]
    );
}

#[test]
fn shutdown_waits_for_a_proposal_until_an_outage() {
    let mut session = serving();
    session.step(at(1), SessionInput::Drain);
    submit(&mut session, at(1), 7, decide(1));
    lose(&mut session, at(2), 1);
    assert!(!session.is_drained());
    run_until(&mut session, 8_000);
    assert_eq!(
        (session.is_drained(), session.queue_sizes().request_count),
        (true, 1)
    );
}

/// T7: at shutdown, every caller receives an accurate result.
#[test]
fn close_completes_every_pending_request() {
    let mut session = serving();
    submit(&mut session, at(1), 7, decide(1));
    lose(&mut session, at(2), 1);
    submit(&mut session, at(2), 8, decide(2));
    let last = || "the session is shutting down".to_string();
    assert_eq!(
        session.step(at(3), SessionInput::Close),
        vec![
            reply(
                7,
                CallerReply::Failed(RequestError::NoResponse { last_status: last() })
            ),
            reply(
                8,
                CallerReply::Failed(RequestError::NotSent { last_status: last() })
            ),
        ]
    );
    assert_eq!(
        submit(&mut session, at(4), 9, decide(3)),
        vec![reply(
            9,
            CallerReply::Failed(RequestError::NotSent { last_status: last() })
        )]
    );
}

/// T3: a commit with shared branches is resent unchanged and may take longer than the response timeout.
#[test] // Covers T3.
fn commit_with_shared_branches_is_resent_to_a_new_leader() {
    let mut session = session();
    session.step(at(0), SessionInput::Tick);
    assert_eq!(open_and_attach(&mut session, at(1), 1), vec![]);
    let shared = vec![SharedBranch {
        call: CallId(1),
        execution: ExecutionId(2),
        resource: RESOURCE,
        instance: INSTANCE,
        token: SharedBranchToken(5),
        call_count: 2,
    }];
    let command = Bytes::from_static(b"the branches that have voted");
    let body = CallerRequest::PrepareAndDecide {
        gtid: gtid(1),
        command: command.clone(),
        shared: shared.clone(),
        hints: RoutingHints::NONE,
        report: EncodedReport::NONE,
    };
    let submitted = submit(&mut session, at(2), 7, body);
    let [SessionEffect::Send(SessionRequest::PrepareAndDecide { request, .. })] = submitted[..] else {
        panic!("{submitted:?}")
    };
    let sent = SessionEffect::Send(SessionRequest::PrepareAndDecide {
        request,
        command,
        shared,
        hints: RoutingHints::NONE,
        report: EncodedReport::NONE,
    });
    assert_eq!(submitted, vec![sent.clone()]);
    // Longer than the response timeout that applies to other requests.
    let quiet = session.step(at(9_000), SessionInput::Tick);
    assert_eq!(quiet, vec![]);
    lose(&mut session, at(9_001), 1);
    session.step(at(9_200), SessionInput::Tick);
    assert_eq!(open_and_attach(&mut session, at(9_201), 2), vec![sent]);
    let decision = Decision::Committed;
    let effects = session.step(
        at(9_300),
        received(2, SessionResponse::Recorded { request, decision }),
    );
    assert_eq!(
        effects,
        vec![reply(7, CallerReply::Recorded(Decision::Committed))]
    );
}
