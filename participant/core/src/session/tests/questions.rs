//! Questions: they are repeated with the same content, and a missing answer is reported correctly (T7).

use super::*;
use synod_proto::ids::{InstanceId, OpenToken};
use synod_proto::session::{OpenBranch, TransactionStatus};

fn sent(request: u64, number: u8) -> Effect {
    Effect::Send(Request::Decide {
        request: RequestId(request),
        command: Bytes::from(vec![number]),
    })
}

fn decided(request: u64, decision: Decision) -> Response {
    Response::Recorded {
        request: RequestId(request),
        decision,
    }
}

fn refused(request: u64, refusal: Refusal) -> Response {
    Response::Refused {
        request: RequestId(request),
        refusal,
    }
}

fn overloaded() -> Refusal {
    Refusal::Overloaded {
        what: "register".to_string(),
    }
}

fn unanswered(last: &str) -> Reply {
    Reply::Failed(Failure::Unanswered {
        last: last.to_string(),
    })
}

/// The replies to callers until then, each with its time.
fn replies_until(session: &mut Session, until_ms: u64) -> Vec<(u64, Effect)> {
    let mut seen = run_until(session, until_ms);
    seen.retain(|(_, effect)| matches!(effect, Effect::Reply { .. }));
    seen
}

fn is_unanswered(replies: &[(u64, Effect)]) -> bool {
    let [(10_001, Effect::Reply { reply, .. })] = replies else {
        return false;
    };
    matches!(reply, Reply::Failed(Failure::Unanswered { .. }))
}

#[test]
fn a_proposal_is_sent_at_once_and_its_answer_goes_to_the_caller() {
    let mut session = serving();
    assert_eq!(ask(&mut session, at(1), 7, decide(1)), vec![sent(2, 1)]);
    assert_eq!(
        session.step(at(2), received(1, decided(2, Decision::Committed))),
        vec![reply(7, Reply::Recorded(Decision::Committed))]
    );
    assert_eq!(
        session.step(at(3), received(1, decided(2, Decision::Committed))),
        vec![Effect::Ignored(Ignored::UnknownRequest)]
    );
    assert!(session.is_settled(gtid(1)));
}

/// T1, T7: a leader change aborts nothing; the same request, under the same number, goes to the new leader.
#[test]
fn a_broken_stream_sends_the_same_request_to_the_next_leader() {
    let mut session = serving();
    ask(&mut session, at(1), 7, decide(1));
    assert_eq!(lose(&mut session, at(2), 1), vec![lost("http://a:1", "broken")]);
    run_until(&mut session, 20);
    assert_eq!(open_and_attach(&mut session, at(20), 2), vec![sent(2, 1)]);
    assert_eq!(
        session.step(at(21), received(2, decided(2, aborted()))),
        vec![reply(7, Reply::Recorded(aborted()))]
    );
}

/// T7: a proposal that was sent and not answered is in doubt. A proposal that was never sent is not.
#[test]
fn whether_it_was_handed_over_decides_between_unavailable_and_in_doubt() {
    let mut handed_over = serving();
    ask(&mut handed_over, at(1), 7, decide(1));
    lose(&mut handed_over, at(2), 1);
    let replies = replies_until(&mut handed_over, 10_001);
    assert!(is_unanswered(&replies), "{replies:?}");

    let mut never = session();
    never.step(at(0), Input::Tick);
    let asked = Input::Ask {
        ticket: Ticket(8),
        question: decide(1),
        patience: Duration::from_millis(2_500),
    };
    never.step(at(1), asked);
    lose(&mut never, at(2), 1);
    let last = "http://b:1: the replica did not attach the session in time".to_string();
    let failed = reply(8, Reply::Failed(Failure::NotHandedOver { last }));
    assert_eq!(replies_until(&mut never, 3_000), vec![(2_501, failed)]);
}

/// T7: after a refusal nothing was done only if every other send of the request was refused, too.
#[test]
fn a_refusal_after_a_lost_send_proves_nothing() {
    let mut certain = serving();
    ask(&mut certain, at(1), 7, decide(1));
    assert_eq!(
        certain.step(at(2), received(1, refused(2, overloaded()))),
        vec![reply(7, Reply::Failed(Failure::Refused(overloaded())))]
    );

    let mut uncertain = serving();
    ask(&mut uncertain, at(1), 7, decide(1));
    lose(&mut uncertain, at(2), 1);
    run_until(&mut uncertain, 20);
    open_and_attach(&mut uncertain, at(20), 2);
    assert_eq!(
        uncertain.step(at(21), received(2, refused(2, overloaded()))),
        vec![]
    );
    // The request is sent again, and the log has the outcome.
    assert_eq!(effects_until(&mut uncertain, 100), vec![sent(2, 1)]);
    assert_eq!(
        uncertain.step(at(101), received(2, decided(2, Decision::Committed))),
        vec![reply(7, Reply::Recorded(Decision::Committed))]
    );
}

/// T7, B13: a leader that resigns refuses its requests in flight as "not the leader", but the next leader may still put
/// them into the log. So such a request is in doubt.
#[test]
fn a_request_that_a_resigning_leader_refused_is_in_doubt() {
    let mut session = serving();
    ask(&mut session, at(1), 7, decide(1));
    assert_eq!(
        session.step(at(2), redirect(1, 2, None)),
        vec![disconnect(1), lost("http://a:1", "the replica does not lead"),]
    );
    let replies = replies_until(&mut session, 10_001);
    assert!(is_unanswered(&replies), "{replies:?}");
}

/// A leader that steps down refuses its requests one by one. Responses on a stream that was just left still count.
#[test]
fn the_last_words_of_a_stream_that_was_left_count() {
    let mut session = serving();
    ask(&mut session, at(1), 7, decide(1));
    ask(&mut session, at(1), 8, decide(2));
    ask(&mut session, at(1), 9, decide(3));
    let effects = session.step(at(2), redirect(1, 2, Some("b:1")));
    assert_eq!(effects.last(), Some(&connect(2, "http://b:1")));
    assert_eq!(session.step(at(2), redirect(1, 3, Some("b:1"))), vec![]);
    assert_eq!(
        session.step(at(2), received(1, decided(4, Decision::Committed))),
        vec![reply(9, Reply::Recorded(Decision::Committed))]
    );
    assert_eq!(
        open_and_attach(&mut session, at(3), 2),
        vec![sent(2, 1), sent(3, 2)]
    );
    // T7: the old leader may have had the request in flight, so this refusal does not prove that nothing was done.
    assert_eq!(session.step(at(4), received(2, refused(3, overloaded()))), vec![]);
}

/// A leader whose disk is full is about to be replaced: a proposal waits for the next one.
#[test]
fn a_read_only_leader_is_asked_again() {
    let mut session = serving();
    ask(&mut session, at(1), 7, decide(1));
    let read_only = Refusal::ReadOnly {
        text: "disk full".to_string(),
    };
    assert_eq!(
        session.step(at(2), received(1, refused(2, read_only.clone()))),
        vec![]
    );
    assert_eq!(effects_until(&mut session, 60), vec![sent(2, 1)]);
    session.step(at(61), received(1, refused(2, read_only.clone())));
    let mut ended = session.step(at(10_001), Input::Tick);
    ended.retain(|effect| matches!(effect, Effect::Reply { .. }));
    assert_eq!(ended, vec![reply(7, Reply::Failed(Failure::Refused(read_only)))]);
}

/// Above the process's own limit a question is refused as `Overloaded`, before anything is sent.
#[test]
fn too_many_questions_are_refused_locally() {
    let config = Config {
        question_count_max: 1,
        ..Config::new(addresses())
    };
    let mut session = Session::new(config, 1);
    ask(&mut session, at(0), 1, decide(1));
    assert_eq!(
        ask(&mut session, at(1), 2, decide(2)),
        vec![reply(2, Reply::Failed(Failure::Overloaded { limit: 1 }))]
    );
}

/// An open stream on which nothing comes while an answer is awaited is given up.
#[test]
fn a_silent_replica_is_given_up() {
    let mut session = serving();
    // An idle stream is not silent.
    ask(&mut session, at(60_000), 7, decide(1));
    assert_eq!(effects_until(&mut session, 62_999), vec![]);
    assert_eq!(
        session.step(at(63_000), Input::Tick)[..2],
        [disconnect(1), lost("http://a:1", "the replica has fallen silent")]
    );
}

/// An awaited delivery may take long: a branch's service may be down. The stream is not to blame.
#[test]
fn an_awaited_delivery_is_no_silence() {
    let mut session = serving();
    let question = Question::AwaitDelivery {
        gtid: gtid(1),
        branch_count: 1,
    };
    ask(&mut session, at(1), 7, question);
    let failed = unanswered("connected to http://a:1");
    assert_eq!(run_until(&mut session, 20_000), vec![(10_001, reply(7, failed))]);
}

/// T7: when a caller goes away, its question ends if it only reads. A proposal goes on.
#[test]
fn an_abandoned_proposal_goes_on() {
    let mut session = serving();
    ask(&mut session, at(1), 7, Question::Outcome(gtid(1)));
    ask(&mut session, at(1), 8, decide(2));
    assert_eq!(session.step(at(2), Input::Abandon { ticket: Ticket(7) }), vec![]);
    assert_eq!(session.step(at(2), Input::Abandon { ticket: Ticket(8) }), vec![]);
    lose(&mut session, at(3), 1);
    run_until(&mut session, 20);
    assert_eq!(open_and_attach(&mut session, at(20), 2), vec![sent(3, 2)]);
}

#[test]
fn an_answer_of_another_kind_changes_nothing() {
    let mut session = serving();
    ask(&mut session, at(1), 7, decide(1));
    let status = Response::Status {
        request: RequestId(2),
        status: TransactionStatus::Undecided,
    };
    assert_eq!(
        session.step(at(2), received(1, status)),
        vec![Effect::Ignored(Ignored::WrongAnswer)]
    );
}

/// T7: at the end of a process every caller gets an answer, and a true one.
#[test]
fn closing_answers_every_question_with_what_is_known() {
    let mut session = serving();
    ask(&mut session, at(1), 7, decide(1));
    lose(&mut session, at(2), 1);
    ask(&mut session, at(2), 8, decide(2));
    let last = || "the session is being shut down".to_string();
    assert_eq!(
        session.step(at(3), Input::Close),
        vec![
            reply(7, Reply::Failed(Failure::Unanswered { last: last() })),
            reply(8, Reply::Failed(Failure::NotHandedOver { last: last() })),
        ]
    );
    assert_eq!(
        ask(&mut session, at(4), 9, decide(3)),
        vec![reply(9, Reply::Failed(Failure::NotHandedOver { last: last() }))]
    );
}

/// T3: the session tells every new leader its instance before it sends questions. A commit with open branches is
/// repeated unchanged, and may take longer than the silence timeout.
#[test]
fn t3_a_new_leader_is_introduced_before_it_is_asked() {
    let mut session = session();
    session.step(at(0), Input::Tick);
    let instance = InstanceId([4; 16]);
    assert_eq!(session.step(at(0), Input::Introduce { instance }), vec![]);
    let introduce = Effect::Send(Request::Introduce { instance });
    assert_eq!(open_and_attach(&mut session, at(1), 1), vec![introduce.clone()]);
    let open = vec![OpenBranch {
        call: CallId(1),
        execution: ExecutionId(2),
        resource: RESOURCE,
        instance,
        token: OpenToken(5),
        call_count: 2,
    }];
    let command = Bytes::from_static(b"the branches that have voted");
    let question = Question::PrepareAndDecide {
        gtid: gtid(1),
        command: command.clone(),
        open: open.clone(),
    };
    let asked = ask(&mut session, at(2), 7, question);
    let [Effect::Send(Request::PrepareAndDecide { request, .. })] = asked[..] else {
        panic!("{asked:?}")
    };
    let sent = Effect::Send(Request::PrepareAndDecide {
        request,
        command,
        open,
    });
    assert_eq!(asked, vec![sent.clone()]);
    // This is longer than the silence timeout of other questions.
    let quiet = session.step(at(9_000), Input::Tick);
    assert_eq!(quiet, vec![]);
    lose(&mut session, at(9_001), 1);
    session.step(at(9_200), Input::Tick);
    assert_eq!(open_and_attach(&mut session, at(9_201), 2), vec![introduce, sent]);
    let decision = Decision::Committed;
    let told = session.step(at(9_300), received(2, Response::Recorded { request, decision }));
    assert_eq!(told, vec![reply(7, Reply::Recorded(Decision::Committed))]);
}
