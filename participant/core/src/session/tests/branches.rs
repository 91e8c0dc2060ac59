//! Tests of prepared branches: inquiries, outcomes, and acknowledgements, which require proof of commit (T8).

use super::*;
use crate::session::branches::MIN_ABSENT_LISTINGS;
use crate::store::{self, BranchContext, InDoubtBranch, Watermark};
use synod_proto::session::InquiryResult;

const OTHER: ResourceId = ResourceId([3; 16]);
const FAR_DEADLINE: UnixMillis = UnixMillis(WALL_AT_START + 300_000);

fn context(number: u8) -> BranchContext {
    BranchContext {
        branch: branch(number),
        cluster_id: CLUSTER_ID,
        deadline: FAR_DEADLINE,
    }
}

fn prepared(number: u8) -> SessionInput {
    prepared_as(context(number))
}

fn prepared_as(context: BranchContext) -> SessionInput {
    SessionInput::Prepared {
        resource: RESOURCE,
        context,
    }
}

fn deliver(connection: u64, number: u8, outcome: Outcome) -> SessionInput {
    received(connection, deliver_to(RESOURCE, branch(number), outcome))
}

fn inquiry_response(number: u8, result: InquiryResult) -> SessionInput {
    let branch = branch(number);
    received(1, SessionResponse::InquiryResponse { branch, result })
}

fn finish(number: u8, outcome: Outcome) -> SessionEffect {
    SessionEffect::Finish {
        branch: branch(number),
        resource: RESOURCE,
        outcome,
    }
}

fn finished(number: u8, outcome: Outcome, finished: Result<store::FinishResult, String>) -> SessionInput {
    SessionInput::Finished {
        branch: branch(number),
        outcome,
        finished,
    }
}

fn committed(number: u8, effect: store::FinishResult) -> SessionInput {
    finished(number, Outcome::Committed, Ok(effect))
}

fn unknown() -> SessionInput {
    committed(1, store::FinishResult::Unknown("no row".to_string()))
}

fn acknowledge(number: u8) -> SessionEffect {
    SessionEffect::Send(SessionRequest::Acknowledge {
        branch: branch(number),
        resource: RESOURCE,
    })
}

fn inquire(number: u8) -> SessionEffect {
    let (branch, resource) = (branch(number), RESOURCE);
    SessionEffect::Send(SessionRequest::Inquire {
        branch,
        resource,
        cluster_id: CLUSTER_ID,
        deadline: FAR_DEADLINE,
    })
}

fn listed(number: u8) -> InDoubtBranch {
    InDoubtBranch {
        context: context(number),
        prepared_at: Some(UnixMillis(WALL_AT_START - 5_000)),
    }
}

fn list(branches: Vec<InDoubtBranch>) -> SessionInput {
    SessionInput::Listed {
        resource: RESOURCE,
        branches: Some(branches),
    }
}

fn committed_in_database(branch: BranchId) -> SessionInput {
    SessionInput::Finished {
        branch,
        outcome: Outcome::Committed,
        finished: Ok(store::FinishResult::Applied),
    }
}

/// The normal path: prepared, delivered, committed, acknowledged, forgotten.
#[test]
fn commit_is_acknowledged_after_it_is_applied() {
    let mut session = serving();
    assert_eq!(
        session.step(at(1), SessionInput::Started { branch: branch(1) }),
        vec![]
    );
    assert_eq!(session.step(at(2), prepared(1)), vec![]);
    assert_eq!(
        session.step(at(2), SessionInput::Ended { branch: branch(1) }),
        vec![SessionEffect::Ignored(SessionIgnoreReason::InDoubt)]
    );
    assert_eq!(
        session.step(at(3), deliver(1, 1, Outcome::Committed)),
        vec![finish(1, Outcome::Committed)]
    );
    assert_eq!(
        session.step(at(4), committed(1, store::FinishResult::Applied)),
        vec![acknowledge(1)]
    );
    assert_eq!(session.unfinished(at(4).wall), vec![]);
}

/// T16: a process that applies all branches of a transaction detects delivery without querying the
/// coordinator. It queries if some branches are remote or the local ones take too long.
#[test]
fn last_local_branch_completes_await_delivery() {
    let second = BranchId {
        call: CallId(99),
        ..branch(1)
    };
    let deliver_second = deliver_to(RESOURCE, second, Outcome::Committed);
    let delivered = |session: &mut Session| {
        session.step(at(1), deliver(1, 1, Outcome::Committed));
        session.step(at(1), received(1, deliver_second.clone()));
    };
    let sent = |request| {
        SessionEffect::Send(SessionRequest::AwaitDelivery {
            request: RequestId(request),
            gtid: gtid(1),
        })
    };
    let await_delivery = |branch_count| CallerRequest::AwaitDelivery {
        gtid: gtid(1),
        branch_count,
    };

    let mut session = serving();
    delivered(&mut session);
    assert_eq!(submit(&mut session, at(2), 7, await_delivery(2)), vec![]);
    // A second waiter is served by the coordinator.
    assert_eq!(submit(&mut session, at(2), 8, await_delivery(2)), vec![sent(3)]);
    assert_eq!(
        session.step(at(3), committed_in_database(branch(1))),
        vec![acknowledge(1)]
    );
    let acknowledged = SessionEffect::Send(SessionRequest::Acknowledge {
        branch: second,
        resource: RESOURCE,
    });
    assert_eq!(
        session.step(at(4), committed_in_database(second)),
        vec![reply(7, CallerReply::Delivered), acknowledged]
    );

    let mut session = serving();
    delivered(&mut session);
    assert_eq!(submit(&mut session, at(2), 7, await_delivery(3)), vec![sent(2)]);

    let mut session = serving();
    delivered(&mut session);
    assert_eq!(submit(&mut session, at(2), 7, await_delivery(2)), vec![]);
    session.step(at(3), committed_in_database(branch(1)));
    assert_eq!(run_until(&mut session, 200), vec![(102, sent(2))]);
}

fn await_applied(session: &mut Session, at_ms: u64, ticket: u64) -> Vec<SessionEffect> {
    submit(session, at(at_ms), ticket, CallerRequest::AwaitApplied(gtid(1)))
}

/// Returns a session that is listing its database, while a commit waits for `branch(1)` and the returned branch.
fn awaiting_two_branches_during_a_listing() -> (Session, BranchId) {
    let second = BranchId {
        call: CallId(99),
        ..branch(1)
    };
    let mut session = serving();
    let effects = session.step(at(2_000), SessionInput::Tick);
    assert!(effects.contains(&SessionEffect::List {
        resource: RESOURCE,
        is_routine: true
    }));
    for branch in [branch(1), second] {
        session.step(
            at(2_000),
            received(1, deliver_to(RESOURCE, branch, Outcome::Committed)),
        );
    }
    assert_eq!(await_applied(&mut session, 2_000, 7), vec![]);
    (session, second)
}

/// The finished branch used to be adopted again, and the commit then waited a second for its inquiry.
#[test] // Covers T16.
fn outdated_listing_does_not_delay_a_commit() {
    let (mut session, second) = awaiting_two_branches_during_a_listing();
    session.step(at(2_001), committed_in_database(branch(1)));
    assert_eq!(session.step(at(2_002), list(vec![listed(1)])), vec![]);
    let effects = session.step(at(2_003), committed_in_database(second));
    assert_eq!(effects[0], reply(7, CallerReply::Delivered));
}

#[test] // Covers T16.
fn branch_of_another_process_inquires_at_once_if_a_commit_waits_for_it() {
    let (mut session, _) = awaiting_two_branches_during_a_listing();
    let mut foreign = listed(1);
    foreign.context.branch.call = CallId(98);
    let effects = session.step(at(2_001), list(vec![foreign]));
    assert!(
        matches!(effects[..], [SessionEffect::Send(SessionRequest::Inquire { .. })]),
        "{effects:?}"
    );
}

/// T16: all waiters complete when the transaction's last local branch has committed. Other transactions and
/// branches that never voted do not delay them, and the coordinator is not asked.
#[test]
fn last_local_branch_completes_await_applied() {
    let sibling = |call| BranchId {
        call: CallId(call),
        ..branch(1)
    };
    let mut session = serving();
    session.step(at(1), prepared(2));
    session.step(at(1), SessionInput::Started { branch: sibling(98) });
    assert_eq!(
        await_applied(&mut session, 1, 6),
        vec![reply(6, CallerReply::Delivered)]
    );

    session.step(at(1), deliver(1, 1, Outcome::Committed));
    session.step(
        at(1),
        received(1, deliver_to(RESOURCE, sibling(99), Outcome::Committed)),
    );
    for ticket in [7, 8, 9] {
        assert_eq!(await_applied(&mut session, 2, ticket), vec![]);
    }
    session.step(
        at(2),
        SessionInput::Abandon {
            ticket: RequestTicket(8),
        },
    );
    let (branch, resource) = (sibling(99), RESOURCE);
    assert_eq!(
        session.step(at(3), committed_in_database(branch)),
        vec![SessionEffect::Send(SessionRequest::Acknowledge {
            branch,
            resource
        })]
    );
    assert_eq!(
        session.step(at(4), committed(1, store::FinishResult::Applied)),
        vec![
            reply(7, CallerReply::Delivered),
            reply(9, CallerReply::Delivered),
            acknowledge(1)
        ]
    );
    assert!(session.awaiting_applied.is_empty());
}

/// T16: the outcome may have been delivered to another instance, so a branch in doubt inquires immediately.
#[test]
fn await_applied_inquires_about_branches_in_doubt() {
    let mut session = serving();
    session.step(at(1), prepared(1));
    assert_eq!(await_applied(&mut session, 2, 7), vec![inquire(1)]);
    assert_eq!(
        session.step(at(3), inquiry_response(1, InquiryResult::Committed)),
        vec![finish(1, Outcome::Committed)]
    );
    assert_eq!(
        session.step(at(4), committed(1, store::FinishResult::AlreadyApplied)),
        vec![reply(7, CallerReply::Delivered), acknowledge(1)]
    );
}

/// T8, T16: a commit that fails or finds no branch does not complete the wait, which times out. The request
/// stays local when the session reconnects.
#[test]
fn await_applied_times_out_without_proof_of_commit() {
    for attempt in [
        unknown(),
        finished(1, Outcome::Committed, Err("locked".to_string())),
    ] {
        let mut session = serving();
        session.step(at(1), deliver(1, 1, Outcome::Committed));
        await_applied(&mut session, 2, 7);
        let mut effects = session.step(at(3), attempt);
        effects.extend(lose(&mut session, at(4), 1));
        effects.extend(effects_until(&mut session, 30));
        assert_eq!(open_and_attach(&mut session, at(30), 2), vec![]);
        effects.extend(effects_until(&mut session, 10_001));
        let is_reply = |effect: &SessionEffect| matches!(effect, SessionEffect::Reply { .. });
        assert!(!effects.iter().any(is_reply), "{effects:?}");
        let effects = effects_until(&mut session, 10_002);
        assert!(
            matches!(
                effects[..],
                [SessionEffect::Reply {
                    reply: CallerReply::Failed(_),
                    ..
                }]
            ),
            "{effects:?}"
        );
        session.step(at(10_003), SessionInput::Tick);
        assert_eq!(
            session.step(at(10_003), committed(1, store::FinishResult::Applied)),
            vec![acknowledge(1)]
        );
        assert!(session.awaiting_applied.is_empty());
    }
}

/// A commit is applied whether its outcome came from a delivery or an inquiry, and whether the branch was known.
#[test]
fn commit_is_applied_after_a_delivery_or_an_inquiry() {
    let commits = vec![finish(1, Outcome::Committed)];
    let delivered = || deliver(1, 1, Outcome::Committed);
    for (known, notification) in [
        (SessionInput::Tick, delivered()),
        (prepared(1), delivered()),
        (list(vec![listed(1)]), delivered()),
        (
            list(vec![listed(1)]),
            inquiry_response(1, InquiryResult::Committed),
        ),
    ] {
        let mut session = serving();
        session.step(at(1), known);
        assert_eq!(session.step(at(2), notification), commits);
        session.step(at(3), finished(1, Outcome::Committed, Err("locked".to_string())));
        assert_eq!(effects_until(&mut session, 150), commits);
    }
}

/// B11: a duplicate delivery is ignored while the first is being applied; a later one is acknowledged from
/// the proof of commit.
#[test] // Covers B11.
fn duplicate_deliveries_collapse_and_later_ones_are_acknowledged_again() {
    let mut session = serving();
    assert_eq!(
        session.step(at(1), deliver(1, 1, Outcome::Committed)),
        vec![finish(1, Outcome::Committed)]
    );
    assert_eq!(
        session.step(at(2), deliver(1, 1, Outcome::Committed)),
        vec![SessionEffect::Ignored(SessionIgnoreReason::FinishInFlight)]
    );
    session.step(at(3), committed(1, store::FinishResult::Applied));
    assert_eq!(
        session.step(at(4), deliver(1, 1, Outcome::Committed)),
        vec![finish(1, Outcome::Committed)]
    );
    assert_eq!(
        session.step(at(5), committed(1, store::FinishResult::AlreadyApplied)),
        vec![acknowledge(1)]
    );
}

/// C2, B20: a resource manager error is retried with backoff, is not acknowledged, and does not delay other
/// branches.
#[test]
fn failed_finish_is_retried_without_blocking_others() {
    let mut session = serving();
    session.step(at(1), deliver(1, 1, Outcome::Committed));
    let failed = Err("locked".to_string());
    let effects = session.step(at(2), finished(1, Outcome::Committed, failed));
    let retry_at = session.next_timeout().unwrap();
    assert!(retry_at > at(2).monotonic.plus_duration(Duration::from_millis(49)));
    let text = "locked".to_string();
    assert_eq!(
        effects,
        vec![SessionEffect::Notice(SessionNotice::FinishFailed {
            branch: branch(1),
            resource: RESOURCE,
            text,
            retry_at,
            attempt_count: 1
        })]
    );
    assert_eq!(
        session.step(at(3), deliver(1, 1, Outcome::Committed)),
        vec![SessionEffect::Ignored(SessionIgnoreReason::FinishScheduled)]
    );

    session.step(at(3), deliver(1, 2, Outcome::Committed));
    assert_eq!(
        session.step(at(4), committed(2, store::FinishResult::Applied)),
        vec![acknowledge(2)]
    );

    let again = vec![finish(1, Outcome::Committed)];
    assert_eq!(effects_until(&mut session, 150), again);
    assert_eq!(
        session.step(at(151), committed(1, store::FinishResult::Applied)),
        vec![acknowledge(1)]
    );
}

/// T8, C5, C11: "unknown" for a branch that must commit never leads to an acknowledgement or a rollback. It
/// becomes a hazard only after the timeout and two listings without the branch, and is retried even then,
/// whenever it is redelivered.
#[test] // Covers C5, C11.
fn unknown_is_a_hazard_only_when_it_is_certain() {
    let mut session = serving();
    session.step(at(1), deliver(1, 1, Outcome::Committed));
    assert_eq!(session.step(at(2), unknown()), vec![]);

    let mut attempts = Vec::new();
    let mut hazards = Vec::new();
    let mut list_count = 0;
    while hazards.is_empty() {
        let next = session.next_timeout().unwrap();
        assert!(next.0 < 60_000_000, "no hazard within a minute");
        let now = Now {
            monotonic: next,
            wall: UnixMillis(WALL_AT_START + next.0 / 1000),
        };
        for effect in session.step(now, SessionInput::Tick) {
            let reported = match effect {
                SessionEffect::List { .. } => {
                    list_count += 1;
                    session.step(now, list(vec![]))
                }
                SessionEffect::Finish { .. } => {
                    attempts.push(next);
                    session.step(now, unknown())
                }
                other => panic!("{other:?}"),
            };
            hazards.extend(reported);
        }
    }
    let text = || "no row".to_string();
    let hazard = SessionRequest::Hazard {
        branch: branch(1),
        resource: RESOURCE,
        text: text(),
    };
    assert_eq!(
        hazards,
        vec![
            SessionEffect::Notice(SessionNotice::Hazard {
                branch: branch(1),
                resource: RESOURCE,
                text: text()
            }),
            SessionEffect::Send(hazard)
        ]
    );
    assert!(list_count >= MIN_ABSENT_LISTINGS && attempts.last() >= Some(&Timestamp(10_000_000)));
    assert_eq!(session.unfinished(at(20_000).wall)[0].hazard, Some(text()));

    // If the row reappears because the database was restored to a later point, the commit is applied
    // normally.
    assert_eq!(effects_until(&mut session, 60_000), vec![]);
    let again = session.step(at(60_000), deliver(1, 1, Outcome::Committed));
    assert_eq!(again, vec![finish(1, Outcome::Committed)]);
    assert_eq!(
        session.step(at(60_001), committed(1, store::FinishResult::Applied)),
        vec![acknowledge(1)]
    );
}

/// T8: however many branches another service makes up, few are tracked, and real ones are adopted.
#[test] // Covers T8.
fn made_up_branches_leave_room_for_listed_ones() {
    let mut session = serving();
    for call in 0..70_000 {
        let branch = gtid(9).branch(CallId(call), ExecutionId(0));
        let outcome = Outcome::Committed;
        session.step(at(1), received(1, deliver_to(RESOURCE, branch, outcome)));
        // The database has not responded about the later ones yet.
        if call < 2_000 {
            let finished = Ok(store::FinishResult::Unknown("no row".to_string()));
            session.step(
                at(1),
                SessionInput::Finished {
                    branch,
                    outcome,
                    finished,
                },
            );
            assert!(session.queue_sizes().branch_count <= 1_024);
        }
    }
    session.step(at(2), list(vec![listed(1)]));
    assert_eq!(
        session.step(at(3), inquiry_response(1, InquiryResult::Committed)),
        vec![finish(1, Outcome::Committed)]
    );
}

/// Returns a session that has reported branch 1 as a hazard within its first 20 s.
fn with_hazard(has_prepared: bool) -> Session {
    let mut session = serving();
    if has_prepared {
        session.step(at(1), prepared(1));
    }
    session.step(at(1), deliver(1, 1, Outcome::Committed));
    session.step(at(2), unknown());
    assert_eq!(
        effects_until(&mut session, 19_000),
        vec![finish(1, Outcome::Committed)]
    );
    assert_eq!(session.step(at(19_000), unknown()).len(), 2);
    session
}

/// T8: a branch that reappears holds locks, so it does not wait for the slow redelivery.
#[test] // Covers T8.
fn hazard_is_committed_as_soon_as_it_is_listed() {
    for has_prepared in [false, true] {
        let mut session = with_hazard(has_prepared);
        assert_eq!(
            session.step(at(19_001), list(vec![listed(1)])),
            vec![finish(1, Outcome::Committed)]
        );
    }
}

/// T8: once an operator has settled a delivery, the leader stops repeating it.
#[test] // Covers T8.
fn hazard_is_not_retried_without_a_redelivery() {
    for has_prepared in [false, true] {
        let mut session = with_hazard(has_prepared);
        assert_eq!(effects_until(&mut session, 700_000), vec![]);
        assert_eq!(session.queue_sizes().branch_count, usize::from(has_prepared));
    }
}

/// T8: "unknown" is not a hazard while the database lists the branch. Some databases report it while the
/// preparing connection is open.
#[test]
fn unknown_is_not_a_hazard_while_the_branch_is_listed() {
    let mut session = serving();
    session.step(at(1), deliver(1, 1, Outcome::Committed));
    session.step(at(2), unknown());
    let mut seen = Vec::new();
    while let Some(next) = session
        .next_timeout()
        .filter(|next| *next < Timestamp(120_000_000))
    {
        let now = Now {
            monotonic: next,
            wall: UnixMillis(0),
        };
        let mut effects = session.step(now, SessionInput::Tick);
        while let Some(effect) = effects.pop() {
            match effect {
                SessionEffect::List { .. } => effects.extend(session.step(now, list(vec![listed(1)]))),
                SessionEffect::Finish { .. } => effects.extend(session.step(now, unknown())),
                other => seen.push(other),
            }
        }
    }
    assert_eq!(seen, vec![]);
}

/// However long a database has been down, the session soon lists it and retries its outcomes. The rest of the 10 s
/// in which rows must be free is needed to detect silent connections.
#[test]
fn database_outage_does_not_delay_recovery() {
    let mut session = serving();
    let down = || finished(1, Outcome::Committed, Err("down".to_string()));
    session.step(at(0), prepared(1));
    session.step(at(0), deliver(1, 1, Outcome::Committed));
    session.step(at(0), down());
    let (mut listed_ms, mut finished_ms) = (0, 0);
    for ms in (0..120_000).step_by(100) {
        for effect in session.step(at(ms), SessionInput::Tick) {
            if let SessionEffect::List { resource, .. } = effect {
                let branches = None;
                session.step(at(ms), SessionInput::Listed { resource, branches });
                listed_ms = ms;
            } else if effect == finish(1, Outcome::Committed) {
                session.step(at(ms), down());
                finished_ms = ms;
            }
        }
        assert!(ms - listed_ms <= 2_000 && ms - finished_ms <= 3_000, "at {ms} ms");
    }
}

/// T6, T8: the session first inquires after one to two seconds, then indefinitely with backoff.
#[test]
fn in_doubt_branch_inquires_with_backoff() {
    let mut session = serving();
    session.step(at(0), prepared(1));
    let sent = run_until(&mut session, 120_000);
    assert!(sent.iter().all(|(_, effect)| *effect == inquire(1)), "{sent:?}");
    let times: Vec<u64> = sent.iter().map(|(ms, _)| *ms).collect();
    assert!((1_000..=2_000).contains(&times[0]), "{times:?}");
    let gaps: Vec<u64> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(
        gaps[3..].iter().all(|gap| (2_499..=5_000).contains(gap)),
        "{gaps:?}"
    );
    let count = u32::try_from(times.len()).unwrap();
    let shown = UnfinishedBranch {
        branch: branch(1),
        resource: RESOURCE,
        age_ms: 120_000,
        outcome: None,
        inquiry_count: count,
        hazard: None,
    };
    assert_eq!(session.unfinished(at(120_000).wall), vec![shown]);
}

/// T6: the first inquiry after the deadline proposes an abort, so it is sent soon after the deadline.
#[test]
fn branch_inquires_right_after_its_deadline() {
    let mut session = serving();
    let deadline = UnixMillis(WALL_AT_START + 300);
    let context = BranchContext {
        deadline,
        ..context(1)
    };
    session.step(at(0), prepared_as(context));
    let sent = run_until(&mut session, 600);
    assert!(
        matches!(
            sent[..],
            [(300..=550, SessionEffect::Send(SessionRequest::Inquire { .. }))]
        ),
        "{sent:?}"
    );
}

/// T8: only an outcome ends a branch that has voted, and "undecided" is not an outcome.
#[test]
fn only_an_outcome_ends_an_in_doubt_branch() {
    let mut session = serving();
    session.step(at(0), prepared(1));
    session.step(at(0), prepared(2));
    assert_eq!(
        session.step(at(1), inquiry_response(1, InquiryResult::Undecided)),
        vec![SessionEffect::Ignored(SessionIgnoreReason::Undecided)]
    );
    assert_eq!(
        session.step(at(2), inquiry_response(1, InquiryResult::Committed)),
        vec![finish(1, Outcome::Committed)]
    );
    assert_eq!(
        session.step(at(2), inquiry_response(2, InquiryResult::Aborted)),
        vec![finish(2, Outcome::Aborted)]
    );
    // An abort needs no acknowledgement.
    let applied = Ok(store::FinishResult::Applied);
    assert_eq!(
        session.step(at(3), finished(2, Outcome::Aborted, applied)),
        vec![]
    );
    assert_eq!(
        session.step(at(3), committed(1, store::FinishResult::Applied)),
        vec![acknowledge(1)]
    );
    assert_eq!(session.unfinished(at(4).wall), vec![]);
}

/// C9: at startup, a process immediately inquires about branches that other processes prepared.
#[test]
fn branches_listed_at_startup_inquire_immediately() {
    let mut session = session();
    session.step(at(0), attach(RESOURCE));
    assert_eq!(session.step(at(0), list(vec![listed(1), listed(2)])), vec![]);
    let attached = SessionEffect::Attached { resource: RESOURCE };
    assert_eq!(
        open_and_attach(&mut session, at(5), 1),
        vec![attached, inquire(1), inquire(2)]
    );

    // Later listings include branches of running processes, whose inquiries use the normal backoff.
    run_until(&mut session, 0);
    assert_eq!(
        session.step(at(6), list(vec![listed(1), listed(2), listed(3)])),
        vec![]
    );
}

/// T11, C10: the session does not inquire about another coordinator's branch.
#[test] // Covers C10.
fn listed_branch_of_another_cluster_is_ignored() {
    let mut session = serving();
    let mut foreign = listed(1);
    foreign.context.cluster_id = ClusterId([9; 16]);
    assert_eq!(session.step(at(1), list(vec![foreign])), vec![]);
    assert_eq!(session.unfinished(at(1).wall), vec![]);
}

/// T8, C11: another process's branch is forgotten once it is no longer listed; a local one only after its
/// outcome.
#[test]
fn a_branch_that_another_process_finished_is_forgotten() {
    let mut session = serving();
    session.step(at(1), list(vec![listed(1)]));
    session.step(at(1), prepared(2));
    session.step(at(2), list(vec![listed(2)]));
    assert_eq!(
        session.unfinished(at(2).wall).len(),
        2,
        "a single absence is inconclusive"
    );
    session.step(at(3), list(vec![]));
    let left: Vec<BranchId> = session
        .unfinished(at(3).wall)
        .iter()
        .map(|one| one.branch)
        .collect();
    assert_eq!(left, vec![branch(2)]);
    session.step(at(4), list(vec![]));
    assert_eq!(session.unfinished(at(4).wall).len(), 1);
}

/// C3, T13: once a transaction is decided, its remaining and later work is cancelled. This is only an
/// optimization.
#[test]
fn work_of_a_decided_transaction_is_cancelled() {
    let mut session = serving();
    let sibling = BranchId {
        execution: ExecutionId(101),
        ..branch(1)
    };
    session.step(at(1), SessionInput::Started { branch: sibling });
    session.step(at(1), prepared(1));
    assert_eq!(
        session.step(at(2), deliver(1, 1, Outcome::Aborted)),
        vec![
            finish(1, Outcome::Aborted),
            SessionEffect::Cancel { branch: sibling }
        ]
    );
    assert!(session.is_decided(gtid(1)));
    let late = BranchId {
        execution: ExecutionId(102),
        ..branch(1)
    };
    assert_eq!(
        session.step(at(3), SessionInput::Started { branch: late }),
        vec![SessionEffect::Cancel { branch: late }]
    );
    // The branch prepared before the cancellation, so it is in doubt and the session inquires immediately.
    let inquire = SessionRequest::Inquire {
        branch: late,
        resource: RESOURCE,
        cluster_id: CLUSTER_ID,
        deadline: FAR_DEADLINE,
    };
    let context = BranchContext {
        branch: late,
        ..context(1)
    };
    assert_eq!(
        session.step(at(4), prepared_as(context)),
        vec![SessionEffect::Send(inquire)]
    );
}

/// An abort response to the initiator's proposal also aborts the branches in its own process.
#[test]
fn an_aborted_proposal_finishes_the_branches_of_this_process() {
    let mut session = serving();
    session.step(at(1), prepared(1));
    submit(&mut session, at(2), 7, decide(1));
    let decided = SessionResponse::Recorded {
        request: RequestId(2),
        decision: aborted(),
    };
    assert_eq!(
        session.step(at(3), received(1, decided)),
        vec![
            reply(7, CallerReply::Recorded(aborted())),
            finish(1, Outcome::Aborted)
        ]
    );
}

/// B6: the first outcome is final, and a conflicting one is reported.
#[test]
fn a_second_outcome_is_a_contradiction() {
    let mut session = serving();
    session.step(at(1), prepared(1));
    session.step(at(2), deliver(1, 1, Outcome::Committed));
    let notice = SessionNotice::Contradiction {
        branch: branch(1),
        resource: RESOURCE,
        first: Outcome::Committed,
    };
    assert_eq!(
        session.step(at(3), deliver(1, 1, Outcome::Aborted)),
        vec![SessionEffect::Notice(notice)]
    );
}

/// B11: an acknowledgement is lost if there is no stream. The redelivery is then acknowledged.
#[test]
fn lost_acknowledgement_is_resent_on_redelivery() {
    let mut session = serving();
    session.step(at(1), deliver(1, 1, Outcome::Committed));
    lose(&mut session, at(2), 1);
    assert_eq!(
        session.step(at(3), committed(1, store::FinishResult::Applied)),
        vec![]
    );
    run_until(&mut session, 20);
    open_and_attach(&mut session, at(20), 2);
    assert_eq!(
        session.step(at(21), deliver(2, 1, Outcome::Committed)),
        vec![finish(1, Outcome::Committed)]
    );
    assert_eq!(
        session.step(at(22), committed(1, store::FinishResult::AlreadyApplied)),
        vec![acknowledge(1)]
    );
}

/// An inquiry that becomes due while disconnected is sent after reconnecting.
#[test]
fn inquiries_wait_for_a_stream() {
    let mut session = serving();
    session.step(at(1), prepared(1));
    lose(&mut session, at(2), 1);
    session.step(at(20), SessionInput::Tick);
    let offered = offer(2, Some(CLUSTER_ID), &[RESOURCE]);
    assert_eq!(session.step(at(21), opened(2)), vec![offered]);
    session.step(at(1_990), SessionInput::Tick);
    let mut effects = session.step(at(1_999), received(2, attached(2, CLUSTER_ID, 0)));
    effects.extend(effects_until(&mut session, 2_002));
    assert_eq!(effects, vec![SessionEffect::Ready(CLUSTER_ID), inquire(1)]);
}

#[test]
fn deliveries_to_unknown_databases_or_over_the_limit_are_ignored() {
    let config = SessionConfig {
        max_branches: 1,
        ..SessionConfig::new(addresses())
    };
    let mut session = Session::new(config, INSTANCE, 1);
    session.step(at(0), attach(RESOURCE));
    open_and_attach(&mut session, at(0), 1);
    let stray = deliver_to(OTHER, branch(1), Outcome::Committed);
    assert_eq!(
        session.step(at(1), received(1, stray)),
        vec![SessionEffect::Ignored(SessionIgnoreReason::UnknownResource)]
    );
    session.step(at(1), deliver(1, 1, Outcome::Committed));
    assert_eq!(
        session.step(at(1), deliver(1, 2, Outcome::Committed)),
        vec![SessionEffect::Ignored(SessionIgnoreReason::TooManyBranches)]
    );
    // A branch that this process prepared is tracked regardless of the limit, because it holds locks.
    session.step(at(2), prepared(3));
    assert_eq!(session.unfinished(at(2).wall).len(), 2);
}

/// C11: a failed listing is inconclusive and is retried.
#[test]
fn failed_listing_is_retried() {
    let mut session = serving();
    let failed = SessionInput::Listed {
        resource: RESOURCE,
        branches: None,
    };
    assert_eq!(
        session.step(at(1), failed),
        vec![SessionEffect::Ignored(SessionIgnoreReason::ListFailed)]
    );
    let next = session.next_timeout().unwrap();
    let now = Now {
        monotonic: next,
        wall: UnixMillis(0),
    };
    assert_eq!(
        session.step(now, SessionInput::Tick),
        vec![SessionEffect::List {
            resource: RESOURCE,
            is_routine: true
        }]
    );
    assert!((1_000..=2_001).contains(&(next.0 / 1000)));
}

/// E4: MariaDB's list of prepared branches has no timestamps.
#[test] // Covers E4.
fn branch_age_falls_back_to_transaction_age() {
    let mut session = serving();
    let without_time = InDoubtBranch {
        prepared_at: None,
        ..listed(1)
    };
    session.step(at(50), list(vec![without_time]));
    let ages = session
        .unfinished(at(100).wall)
        .into_iter()
        .map(|branch| branch.age_ms);
    // The transaction began 1 ms after the start.
    assert_eq!(ages.collect::<Vec<_>>(), [99]);
}

/// D2: an in-doubt branch blocks other work, so a warning is logged, but not on every listing.
#[test] // Covers D2.
fn long_in_doubt_warning_is_logged_once_a_minute() {
    let mut session = serving();
    // The branches were prepared five seconds before the start.
    let mut notices_at = |ms| {
        let effects = session.step(at(ms), list(vec![listed(1), listed(2)]));
        let notices = effects
            .into_iter()
            .filter(|effect| matches!(effect, SessionEffect::Notice(_)));
        notices.collect::<Vec<_>>()
    };
    assert_eq!(notices_at(54_999), []);
    let notification = |age_ms| {
        SessionEffect::Notice(SessionNotice::LongInDoubt {
            resource: RESOURCE,
            branch: branch(2),
            age_ms,
            count: 2,
        })
    };
    assert_eq!(notices_at(55_000), [notification(60_000)]);
    assert_eq!(notices_at(114_999), []);
    assert_eq!(notices_at(115_000), [notification(120_000)]);
}

/// T13: commit markers are deleted by the coordinator's watermark, never by age. The watermark lists the
/// commits still to be delivered. A watermark for a database that this process does not serve is ignored.
#[test] // Covers T13.
fn watermark_is_routed_to_its_database() {
    let mut session = serving();
    let watermark = |resource| {
        let response = SessionResponse::Watermark {
            resource,
            up_to: UnixMillis(500),
            unfinished: vec![gtid(1)],
        };
        received(1, response)
    };
    let forget = SessionEffect::Forget {
        resource: RESOURCE,
        watermark: Watermark {
            up_to: UnixMillis(500),
            unfinished: vec![gtid(1)],
        },
    };
    assert_eq!(session.step(at(1), watermark(RESOURCE)), vec![forget]);
    assert_eq!(
        session.step(at(2), watermark(OTHER)),
        vec![SessionEffect::Ignored(SessionIgnoreReason::UnknownResource)]
    );
}

/// After a coordinator restore, a database acknowledges its committed branches and then reports completion.
#[test]
fn lost_outcomes_are_proven_by_committed_branches() {
    let mut session = serving();
    let prove = |resource| {
        let response = SessionResponse::Prove {
            resource,
            query_id: 7,
            gtids: vec![gtid(1), gtid(2)],
        };
        received(1, response)
    };
    let query = SessionEffect::Prove {
        resource: RESOURCE,
        query_id: 7,
        gtids: vec![gtid(1), gtid(2)],
    };
    assert_eq!(session.step(at(1), prove(RESOURCE)), vec![query]);
    assert_eq!(
        session.step(at(1), prove(OTHER)),
        vec![SessionEffect::Ignored(SessionIgnoreReason::UnknownResource)]
    );
    let proved = SessionInput::Proved {
        resource: RESOURCE,
        query_id: 7,
        branches: vec![branch(2)],
    };
    let done = SessionRequest::Proved {
        resource: RESOURCE,
        query_id: 7,
    };
    assert_eq!(
        session.step(at(2), proved),
        vec![acknowledge(2), SessionEffect::Send(done)]
    );
}

#[test] // Covers T8.
fn shutdown_waits_until_its_own_branches_are_finished() {
    let mut session = serving();
    session.step(at(1), SessionInput::Started { branch: branch(1) });
    session.step(at(1), SessionInput::Drain);
    assert!(!session.is_ready() && !session.is_closing());
    let failed = finished(1, Outcome::Committed, Err("the database is down".to_string()));
    for input in [prepared(1), deliver(1, 1, Outcome::Committed), failed] {
        assert!(!session.is_drained(), "before {input:?}");
        session.step(at(2), input);
    }
    assert!(effects_until(&mut session, 1_000).contains(&finish(1, Outcome::Committed)));
    assert!(!session.is_drained());
    session.step(at(1_000), committed(1, store::FinishResult::Applied));
    assert!(session.is_drained());
}

#[test] // Covers B20.
fn shutdown_neither_waits_for_nor_reports_foreign_or_missing_branches() {
    let mut session = serving();
    let foreign = InDoubtBranch {
        context: context(2),
        prepared_at: None,
    };
    let (resource, branches) = (RESOURCE, Some(vec![foreign]));
    session.step(at(1), SessionInput::Listed { resource, branches });
    session.step(at(1), deliver(1, 1, Outcome::Committed));
    session.step(at(1), unknown());
    session.step(at(2), SessionInput::Drain);
    assert_eq!(
        (session.is_drained(), session.queue_sizes().branch_count),
        (true, 2)
    );
    assert_eq!(session.left_prepared(at(2).wall), vec![]);

    session.step(at(3), prepared(3));
    let left = session.left_prepared(at(3).wall);
    assert_eq!(Vec::from_iter(left.iter().map(|one| one.branch)), [branch(3)]);
}
