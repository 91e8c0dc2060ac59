//! Branches that voted: inquiries, outcomes, and acknowledgements, which need the store's proof (T8).

use super::*;
use crate::session::branches::ABSENT_COUNT_MIN;
use crate::store::{self, BranchContext, InDoubtBranch, Watermark};
use synod_proto::session::Answer;

const OTHER: ResourceId = ResourceId([3; 16]);
/// The proof in every branch's vote.
const PROOF: u64 = 762;
const FAR_DEADLINE: UnixMillis = UnixMillis(WALL_AT_START + 300_000);

fn context(number: u8) -> BranchContext {
    BranchContext {
        branch: branch(number),
        lineage: LINEAGE,
        deadline: FAR_DEADLINE,
    }
}

fn prepared(number: u8) -> Input {
    prepared_as(context(number))
}

fn prepared_as(context: BranchContext) -> Input {
    Input::Prepared {
        resource: RESOURCE,
        context,
        proof: PROOF,
    }
}

fn deliver(connection: u64, number: u8, outcome: Outcome) -> Input {
    let proof = match outcome {
        Outcome::Committed => PROOF,
        Outcome::Aborted => 0,
    };
    received(connection, deliver_to(RESOURCE, branch(number), outcome, proof))
}

fn answered(number: u8, answer: Answer) -> Input {
    let branch = branch(number);
    received(1, Response::Answered { branch, answer })
}

fn finish(number: u8, outcome: Outcome) -> Effect {
    Effect::Finish {
        branch: branch(number),
        resource: RESOURCE,
        outcome,
        proof: PROOF,
    }
}

fn finished(number: u8, outcome: Outcome, finished: Result<store::Effect, String>) -> Input {
    Input::Finished {
        branch: branch(number),
        outcome,
        finished,
    }
}

fn committed(number: u8, effect: store::Effect) -> Input {
    finished(number, Outcome::Committed, Ok(effect))
}

fn unknown() -> Input {
    committed(1, store::Effect::Unknown("no row".to_string()))
}

fn acknowledge(number: u8) -> Effect {
    Effect::Send(Request::Acknowledge {
        branch: branch(number),
        resource: RESOURCE,
    })
}

fn inquire(number: u8) -> Effect {
    let (branch, resource) = (branch(number), RESOURCE);
    Effect::Send(Request::Inquire {
        branch,
        resource,
        lineage: LINEAGE,
        deadline: FAR_DEADLINE,
    })
}

fn listed(number: u8) -> InDoubtBranch {
    InDoubtBranch {
        context: context(number),
        prepared_at: Some(UnixMillis(WALL_AT_START - 5_000)),
        proof: PROOF,
    }
}

fn list(branches: Vec<InDoubtBranch>) -> Input {
    Input::Listed {
        resource: RESOURCE,
        branches: Some(branches),
    }
}

/// The plain way: prepared, delivered, committed, acknowledged, forgotten.
#[test]
fn a_delivered_commit_is_acknowledged_after_the_store_has_it() {
    let mut session = serving();
    assert_eq!(session.step(at(1), Input::Started { branch: branch(1) }), vec![]);
    assert_eq!(session.step(at(2), prepared(1)), vec![]);
    assert_eq!(
        session.step(at(2), Input::Ended { branch: branch(1) }),
        vec![Effect::Ignored(Ignored::InDoubt)]
    );
    assert_eq!(
        session.step(at(3), deliver(1, 1, Outcome::Committed)),
        vec![finish(1, Outcome::Committed)]
    );
    assert_eq!(
        session.step(at(4), committed(1, store::Effect::Applied)),
        vec![acknowledge(1)]
    );
    assert_eq!(session.unfinished(at(4).wall), vec![]);
}

/// T16: a process that applies all branches of a transaction knows when it has taken effect, without asking the
/// coordinator. It asks if another process has some of them, or if its own take too long.
#[test]
fn the_last_own_branch_answers_who_waits_for_a_delivery() {
    let second = BranchId {
        call: CallId(99),
        ..branch(1)
    };
    let deliver_second = deliver_to(RESOURCE, second, Outcome::Committed, PROOF);
    let is_done = |branch| Input::Finished {
        branch,
        outcome: Outcome::Committed,
        finished: Ok(store::Effect::Applied),
    };
    let delivered = |session: &mut Session| {
        session.step(at(1), deliver(1, 1, Outcome::Committed));
        session.step(at(1), received(1, deliver_second.clone()));
    };
    let asked = |request| {
        Effect::Send(Request::AwaitDelivery {
            request: RequestId(request),
            gtid: gtid(1),
        })
    };
    let question = |branch_count| Question::AwaitDelivery {
        gtid: gtid(1),
        branch_count,
    };

    let mut session = serving();
    delivered(&mut session);
    assert_eq!(ask(&mut session, at(2), 7, question(2)), vec![]);
    // The coordinator answers a second caller that waits.
    assert_eq!(ask(&mut session, at(2), 8, question(2)), vec![asked(3)]);
    assert_eq!(session.step(at(3), is_done(branch(1))), vec![acknowledge(1)]);
    let acknowledged = Effect::Send(Request::Acknowledge {
        branch: second,
        resource: RESOURCE,
    });
    assert_eq!(
        session.step(at(4), is_done(second)),
        vec![reply(7, Reply::Delivered), acknowledged]
    );

    let mut session = serving();
    delivered(&mut session);
    assert_eq!(ask(&mut session, at(2), 7, question(3)), vec![asked(2)]);

    let mut session = serving();
    delivered(&mut session);
    assert_eq!(ask(&mut session, at(2), 7, question(2)), vec![]);
    session.step(at(3), is_done(branch(1)));
    assert_eq!(run_until(&mut session, 200), vec![(102, asked(2))]);
}

/// C5: a store may recognise a branch only by the proof in its vote. So each commit brings that proof back to the
/// store, whether a delivery or an answer told the outcome.
#[test]
fn a_commit_brings_the_proof_of_the_vote_back() {
    let commits = vec![finish(1, Outcome::Committed)];
    let delivered = |proof| received(1, deliver_to(RESOURCE, branch(1), Outcome::Committed, proof));
    let unproven = || InDoubtBranch {
        proof: 0,
        ..listed(1)
    };
    for (known, told) in [
        (Input::Tick, delivered(PROOF)),
        (prepared(1), delivered(0)),
        (list(vec![unproven()]), delivered(PROOF)),
        (list(vec![listed(1)]), answered(1, Answer::Committed)),
    ] {
        let mut session = serving();
        session.step(at(1), known);
        assert_eq!(session.step(at(2), told), commits);
        session.step(at(3), finished(1, Outcome::Committed, Err("locked".to_string())));
        assert_eq!(effects_until(&mut session, 150), commits);
    }
}

/// B11: a repeated delivery is ignored while the first is being applied, and later acknowledged by the store's proof.
#[test]
fn duplicate_deliveries_collapse_and_later_ones_are_acknowledged_again() {
    let mut session = serving();
    assert_eq!(
        session.step(at(1), deliver(1, 1, Outcome::Committed)),
        vec![finish(1, Outcome::Committed)]
    );
    assert_eq!(
        session.step(at(2), deliver(1, 1, Outcome::Committed)),
        vec![Effect::Ignored(Ignored::FinishInFlight)]
    );
    session.step(at(3), committed(1, store::Effect::Applied));
    assert_eq!(
        session.step(at(4), deliver(1, 1, Outcome::Committed)),
        vec![finish(1, Outcome::Committed)]
    );
    assert_eq!(
        session.step(at(5), committed(1, store::Effect::AlreadyApplied)),
        vec![acknowledge(1)]
    );
}

/// C2, B20: a store's error is retried with a growing delay, acknowledges nothing, and delays no other branch.
#[test]
fn a_failing_store_is_tried_again_and_holds_nothing_else_up() {
    let mut session = serving();
    session.step(at(1), deliver(1, 1, Outcome::Committed));
    let failed = Err("locked".to_string());
    let effects = session.step(at(2), finished(1, Outcome::Committed, failed));
    let again_at = session.next_timeout().unwrap();
    assert!(again_at > at(2).monotonic.plus_duration(Duration::from_millis(49)));
    let text = "locked".to_string();
    assert_eq!(
        effects,
        vec![Effect::Notice(Notice::FinishFailed {
            branch: branch(1),
            resource: RESOURCE,
            text,
            again_at
        })]
    );
    assert_eq!(
        session.step(at(3), deliver(1, 1, Outcome::Committed)),
        vec![Effect::Ignored(Ignored::FinishScheduled)]
    );

    session.step(at(3), deliver(1, 2, Outcome::Committed));
    assert_eq!(
        session.step(at(4), committed(2, store::Effect::Applied)),
        vec![acknowledge(2)]
    );

    let again = vec![finish(1, Outcome::Committed)];
    assert_eq!(effects_until(&mut session, 150), again);
    assert_eq!(
        session.step(at(151), committed(1, store::Effect::Applied)),
        vec![acknowledge(1)]
    );
}

/// T8, C5, C11: "unknown" of a branch that must commit is never an acknowledgement and never a rollback. It is a hazard
/// only after the patience and two listings without the branch, and it is tried again even then.
#[test]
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
        for effect in session.step(now, Input::Tick) {
            let answers = match effect {
                Effect::List { .. } => {
                    list_count += 1;
                    session.step(now, list(vec![]))
                }
                Effect::Finish { .. } => {
                    attempts.push(next);
                    session.step(now, unknown())
                }
                other => panic!("{other:?}"),
            };
            hazards.extend(answers);
        }
    }
    let text = || "no row".to_string();
    let hazard = Request::Hazard {
        branch: branch(1),
        resource: RESOURCE,
        text: text(),
    };
    assert_eq!(
        hazards,
        vec![
            Effect::Notice(Notice::Hazard {
                branch: branch(1),
                resource: RESOURCE,
                text: text()
            }),
            Effect::Send(hazard)
        ]
    );
    assert!(list_count >= ABSENT_COUNT_MIN && attempts.last() >= Some(&Timestamp(10_000_000)));
    assert_eq!(session.unfinished(at(20_000).wall)[0].hazard, Some(text()));

    // If the row comes back, since the database was restored to a later point, the commit is applied as usual.
    let again = effects_until(&mut session, 60_000);
    assert_eq!(again[0], finish(1, Outcome::Committed));
    assert_eq!(
        session.step(at(60_001), committed(1, store::Effect::Applied)),
        vec![acknowledge(1)]
    );
}

/// T8: "unknown" is no hazard while the store lists the branch. Some databases say so while the preparing connection is
/// open.
#[test]
fn unknown_while_the_store_lists_the_branch_is_no_hazard() {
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
        for effect in session.step(now, Input::Tick) {
            seen.extend(match effect {
                Effect::List { .. } => session.step(now, list(vec![listed(1)])),
                Effect::Finish { .. } => session.step(now, unknown()),
                other => vec![other],
            });
        }
    }
    assert_eq!(seen, vec![]);
}

/// T6, T8: the session asks for a branch's outcome after one to two seconds, then less and less often, and for ever.
#[test]
fn a_branch_in_doubt_asks_with_backoff() {
    let mut session = serving();
    session.step(at(0), prepared(1));
    let asked = run_until(&mut session, 120_000);
    assert!(asked.iter().all(|(_, effect)| *effect == inquire(1)), "{asked:?}");
    let times: Vec<u64> = asked.iter().map(|(ms, _)| *ms).collect();
    assert!((1_000..=2_000).contains(&times[0]), "{times:?}");
    let gaps: Vec<u64> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(
        gaps[3..].iter().all(|gap| (7_499..=15_000).contains(gap)),
        "{gaps:?}"
    );
    let count = u32::try_from(times.len()).unwrap();
    let shown = Unfinished {
        branch: branch(1),
        resource: RESOURCE,
        age_ms: 120_000,
        told: None,
        inquiry_count: count,
        hazard: None,
    };
    assert_eq!(session.unfinished(at(120_000).wall), vec![shown]);
}

/// T6: the first inquiry after the deadline is an abort proposal, so it comes soon after the deadline.
#[test]
fn a_branch_asks_right_after_its_deadline() {
    let mut session = serving();
    let deadline = UnixMillis(WALL_AT_START + 300);
    let context = BranchContext {
        deadline,
        ..context(1)
    };
    session.step(at(0), prepared_as(context));
    let asked = run_until(&mut session, 600);
    assert!(
        matches!(asked[..], [(300..=550, Effect::Send(Request::Inquire { .. }))]),
        "{asked:?}"
    );
}

/// T8: only the outcome ends a branch that voted. "Undecided" is no outcome.
#[test]
fn an_answer_ends_a_branch_and_undecided_does_not() {
    let mut session = serving();
    session.step(at(0), prepared(1));
    session.step(at(0), prepared(2));
    assert_eq!(
        session.step(at(1), answered(1, Answer::Undecided)),
        vec![Effect::Ignored(Ignored::Undecided)]
    );
    assert_eq!(
        session.step(at(2), answered(1, Answer::Committed)),
        vec![finish(1, Outcome::Committed)]
    );
    assert_eq!(
        session.step(at(2), answered(2, Answer::Aborted)),
        vec![finish(2, Outcome::Aborted)]
    );
    // An abort needs no acknowledgement.
    let applied = Ok(store::Effect::Applied);
    assert_eq!(
        session.step(at(3), finished(2, Outcome::Aborted, applied)),
        vec![]
    );
    assert_eq!(
        session.step(at(3), committed(1, store::Effect::Applied)),
        vec![acknowledge(1)]
    );
    assert_eq!(session.unfinished(at(4).wall), vec![]);
}

/// C9: after its start a process asks at once for the outcomes of branches that other processes have prepared.
#[test]
fn what_a_store_lists_at_the_start_asks_at_once() {
    let mut session = session();
    session.step(at(0), attach(RESOURCE));
    assert_eq!(session.step(at(0), list(vec![listed(1), listed(2)])), vec![]);
    let attached = Effect::Attached { resource: RESOURCE };
    assert_eq!(
        open_and_attach(&mut session, at(5), 1),
        vec![attached, inquire(1), inquire(2)]
    );

    // Later listings also show branches of running processes. Inquiries about these wait as usual.
    run_until(&mut session, 0);
    assert_eq!(
        session.step(at(6), list(vec![listed(1), listed(2), listed(3)])),
        vec![]
    );
}

/// T11, C10: the session does not ask for the outcome of another coordinator's branch.
#[test]
fn a_listed_branch_of_another_lineage_is_left_alone() {
    let mut session = serving();
    let mut foreign = listed(1);
    foreign.context.lineage = Lineage([9; 16]);
    assert_eq!(session.step(at(1), list(vec![foreign])), vec![]);
    assert_eq!(session.unfinished(at(1).wall), vec![]);
}

/// T8, C11: another process's branch is forgotten when its store no longer lists it, an own one after its outcome.
#[test]
fn a_branch_that_another_process_finished_is_forgotten() {
    let mut session = serving();
    session.step(at(1), list(vec![listed(1)]));
    session.step(at(1), prepared(2));
    session.step(at(2), list(vec![listed(2)]));
    assert_eq!(
        session.unfinished(at(2).wall).len(),
        2,
        "one absence proves nothing"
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

/// C3, T13: when a transaction has its outcome, its other work is cancelled, and so is work that begins later. That
/// only saves time: nothing relies on it.
#[test]
fn work_of_a_decided_transaction_is_cancelled() {
    let mut session = serving();
    let sibling = BranchId {
        execution: ExecutionId(101),
        ..branch(1)
    };
    session.step(at(1), Input::Started { branch: sibling });
    session.step(at(1), prepared(1));
    assert_eq!(
        session.step(at(2), deliver(1, 1, Outcome::Aborted)),
        vec![finish(1, Outcome::Aborted), Effect::Cancel { branch: sibling }]
    );
    assert!(session.is_settled(gtid(1)));
    let late = BranchId {
        execution: ExecutionId(102),
        ..branch(1)
    };
    assert_eq!(
        session.step(at(3), Input::Started { branch: late }),
        vec![Effect::Cancel { branch: late }]
    );
    // The branch had prepared before it was cancelled. It is in doubt, and the session asks for its outcome at once.
    let inquire = Request::Inquire {
        branch: late,
        resource: RESOURCE,
        lineage: LINEAGE,
        deadline: FAR_DEADLINE,
    };
    let context = BranchContext {
        branch: late,
        ..context(1)
    };
    assert_eq!(
        session.step(at(4), prepared_as(context)),
        vec![Effect::Send(inquire)]
    );
}

/// The answer to the initiator's proposal tells the abort to the branches in its own process.
#[test]
fn an_aborted_proposal_finishes_the_branches_of_this_process() {
    let mut session = serving();
    session.step(at(1), prepared(1));
    ask(&mut session, at(2), 7, decide(1));
    let decided = Response::Recorded {
        request: RequestId(2),
        decision: aborted(),
    };
    assert_eq!(
        session.step(at(3), received(1, decided)),
        vec![reply(7, Reply::Recorded(aborted())), finish(1, Outcome::Aborted)]
    );
}

/// B6: the first outcome that was told stands, and a second one is reported.
#[test]
fn a_second_outcome_is_a_contradiction() {
    let mut session = serving();
    session.step(at(1), prepared(1));
    session.step(at(2), deliver(1, 1, Outcome::Committed));
    let notice = Notice::Contradiction {
        branch: branch(1),
        resource: RESOURCE,
        first: Outcome::Committed,
    };
    assert_eq!(
        session.step(at(3), deliver(1, 1, Outcome::Aborted)),
        vec![Effect::Notice(notice)]
    );
}

/// B11: an acknowledgement without a stream is lost. Then the delivery comes again, and is acknowledged.
#[test]
fn an_acknowledgement_without_a_stream_is_made_good_by_the_next_delivery() {
    let mut session = serving();
    session.step(at(1), deliver(1, 1, Outcome::Committed));
    lose(&mut session, at(2), 1);
    assert_eq!(session.step(at(3), committed(1, store::Effect::Applied)), vec![]);
    run_until(&mut session, 20);
    open_and_attach(&mut session, at(20), 2);
    assert_eq!(
        session.step(at(21), deliver(2, 1, Outcome::Committed)),
        vec![finish(1, Outcome::Committed)]
    );
    assert_eq!(
        session.step(at(22), committed(1, store::Effect::AlreadyApplied)),
        vec![acknowledge(1)]
    );
}

/// An inquiry that falls due without a stream is made as soon as there is one.
#[test]
fn inquiries_wait_for_a_stream() {
    let mut session = serving();
    session.step(at(1), prepared(1));
    lose(&mut session, at(2), 1);
    session.step(at(20), Input::Tick);
    let offered = offer(2, Some(LINEAGE), &[RESOURCE]);
    assert_eq!(session.step(at(21), opened(2)), vec![offered]);
    session.step(at(1_990), Input::Tick);
    let mut effects = session.step(at(1_999), received(2, attached(2, LINEAGE, 0)));
    effects.extend(effects_until(&mut session, 2_002));
    assert_eq!(effects, vec![Effect::Ready(LINEAGE), inquire(1)]);
}

#[test]
fn deliveries_to_an_unknown_database_and_above_the_bound_are_named() {
    let config = Config {
        branch_count_max: 1,
        ..Config::new(addresses())
    };
    let mut session = Session::new(config, 1);
    session.step(at(0), attach(RESOURCE));
    open_and_attach(&mut session, at(0), 1);
    let stray = deliver_to(OTHER, branch(1), Outcome::Committed, 0);
    assert_eq!(
        session.step(at(1), received(1, stray)),
        vec![Effect::Ignored(Ignored::UnknownResource)]
    );
    session.step(at(1), deliver(1, 1, Outcome::Committed));
    assert_eq!(
        session.step(at(1), deliver(1, 2, Outcome::Committed)),
        vec![Effect::Ignored(Ignored::TooManyBranches)]
    );
    // A branch that this process has prepared is tracked whatever the bound: it holds locks.
    session.step(at(2), prepared(3));
    assert_eq!(session.unfinished(at(2).wall).len(), 2);
}

/// C11: a listing that failed proves nothing, and is asked for again.
#[test]
fn a_failed_listing_is_repeated() {
    let mut session = serving();
    let failed = Input::Listed {
        resource: RESOURCE,
        branches: None,
    };
    assert_eq!(
        session.step(at(1), failed),
        vec![Effect::Ignored(Ignored::ListFailed)]
    );
    let next = session.next_timeout().unwrap();
    let now = Now {
        monotonic: next,
        wall: UnixMillis(0),
    };
    assert_eq!(
        session.step(now, Input::Tick),
        vec![Effect::List { resource: RESOURCE }]
    );
    assert!((2_500..=5_001).contains(&(next.0 / 1000)));
}

/// E4: MariaDB's list of prepared branches shows no times.
#[test]
fn e4_a_branch_without_a_time_is_as_old_as_its_transaction() {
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
    // It began one millisecond after the start.
    assert_eq!(ages.collect::<Vec<_>>(), [99]);
}

/// D2: a branch in doubt blocks other work, so the trace warns of it, but not at each listing.
#[test]
fn d2_a_branch_that_waits_for_long_is_told_once_a_minute() {
    let mut session = serving();
    // The branches were prepared five seconds before the start.
    let mut told_after = |ms| {
        let effects = session.step(at(ms), list(vec![listed(1), listed(2)]));
        let notices = effects
            .into_iter()
            .filter(|effect| matches!(effect, Effect::Notice(_)));
        notices.collect::<Vec<_>>()
    };
    assert_eq!(told_after(54_999), []);
    let told = |age_ms| {
        Effect::Notice(Notice::LongInDoubt {
            resource: RESOURCE,
            branch: branch(2),
            age_ms,
            count: 2,
        })
    };
    assert_eq!(told_after(55_000), [told(60_000)]);
    assert_eq!(told_after(114_999), []);
    assert_eq!(told_after(115_000), [told(120_000)]);
}

/// T13: a store deletes proofs by the coordinator's watermark, never by age. The watermark lists the commits that are
/// still to be delivered. One for a database that this process does not serve is ignored.
#[test]
fn t13_a_watermark_goes_to_the_store_that_it_names() {
    let mut session = serving();
    let watermark = |resource| {
        let response = Response::Watermark {
            resource,
            up_to: UnixMillis(500),
            unfinished: vec![gtid(1)],
        };
        received(1, response)
    };
    let forget = Effect::Forget {
        resource: RESOURCE,
        watermark: Watermark {
            up_to: UnixMillis(500),
            unfinished: vec![gtid(1)],
        },
    };
    assert_eq!(session.step(at(1), watermark(RESOURCE)), vec![forget]);
    assert_eq!(
        session.step(at(2), watermark(OTHER)),
        vec![Effect::Ignored(Ignored::UnknownResource)]
    );
}

/// After a restore of the coordinator: a database acknowledges what it has committed, and says when it is done.
#[test]
fn lost_outcomes_are_proven_by_who_has_committed() {
    let mut session = serving();
    let prove = |resource| {
        let response = Response::Prove {
            resource,
            question: 7,
            gtids: vec![gtid(1), gtid(2)],
        };
        received(1, response)
    };
    let ask = Effect::Prove {
        resource: RESOURCE,
        question: 7,
        gtids: vec![gtid(1), gtid(2)],
    };
    assert_eq!(session.step(at(1), prove(RESOURCE)), vec![ask]);
    assert_eq!(
        session.step(at(1), prove(OTHER)),
        vec![Effect::Ignored(Ignored::UnknownResource)]
    );
    let proved = Input::Proved {
        resource: RESOURCE,
        question: 7,
        branches: vec![branch(2)],
    };
    let done = Request::Proved {
        resource: RESOURCE,
        question: 7,
    };
    assert_eq!(
        session.step(at(2), proved),
        vec![acknowledge(2), Effect::Send(done)]
    );
}
