//! The coordinator: when a leader serves, what it answers, and what a change of leader does to both.

use super::*;
use synod_proto::session::{InDoubt, InDoubtState, InquiringBranch};

/// B1, T6: nobody hears of an outcome before a quorum holds it on disk; alone, a replica is its own quorum.
#[test]
fn b1_an_outcome_is_told_after_its_sync_with_its_deliveries_first() {
    let mut bench = serving();
    let out = bench.ask(propose_as(1, &commit(&[1, 2])));
    assert_eq!(out.told, vec![]);
    assert_eq!(
        out.batch.as_ref().map(|batch| batch.accepted.len()),
        Some(1),
        "one entry"
    );
    let out = bench.sync(&out);
    assert_eq!(out.told, vec![deliver(1), deliver(2), committed(1)]);
}

/// "Once an RM has entered the committed or aborted state, it remains in that state forever." (CTC, section 2,
/// stability) The first proposal in the log wins, and everybody else is told it (B4, B7, B8).
#[test]
fn the_first_proposal_wins_and_all_others_are_told_it() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    let slots = bench.replica.status().decided_up_to;
    assert_eq!(bench.decide(2, &abort()), vec![committed(2)]);
    assert_eq!(bench.decide(3, &commit(&[1])), vec![committed(3)]);
    assert_eq!(
        bench.decide(4, &commit(&[1, 2])),
        vec![decided(4, Decision::Mismatch)]
    );
    assert_eq!(
        bench.decide(5, &commit(&[2])),
        vec![decided(5, Decision::Mismatch)]
    );
    assert_eq!(
        bench.replica.status().decided_up_to,
        slots,
        "none of them needed an entry"
    );

    let mut bench = serving();
    assert_eq!(bench.decide(1, &abort()), [aborted(1)]);
    assert_eq!(bench.decide(2, &commit(&[1])), [aborted(2)]);
}

/// Two proposals are on their way at once: their order in the log decides, not the order of arrival.
#[test]
fn two_proposals_in_one_entry_get_one_outcome() {
    let mut bench = serving();
    let ask = |number, decide: Decide| Input::Request {
        session: SESSION,
        request: propose_as(number, &decide),
    };
    let both = [ask(1, abort()), ask(2, commit(&[1]))];
    let out = open(bench.replica.step_many(bench.now, both));
    // The branch that only the commit named need not ask.
    let to_branch = rolled_back(branch(1));
    assert_eq!(bench.sync(&out).told, [aborted(1), to_branch, aborted(2)]);
}

/// T6: nothing is concluded from absence. Before the deadline the answer is "ask again"; after it the inquiry proposes the
/// abort and is answered once that is in the log (presumed nothing: contrast Mohan, Lindsay and Obermarck, *Transaction
/// Management in the R\* Distributed Database Management System*, 1986, where absence means abort).
#[test]
fn t6_an_inquiry_is_answered_by_the_log_and_never_by_absence() {
    let mut bench = serving();
    let inquire = inquire(branch(1), WALL.plus(5_000));
    let out = bench.ask(inquire.clone());
    assert_eq!(out.told, vec![answered(branch(1), Answer::Undecided)]);
    assert_eq!(out.batch, None);
    for _ in 0..100 {
        bench.wait(50_000);
    }
    let out = bench.ask(inquire);
    assert_eq!(out.told, vec![]);
    assert!(out.batch.is_some(), "an abort is proposed");
    let out = bench.sync(&out);
    assert_eq!(out.told, vec![answered(branch(1), Answer::Aborted)]);
}

/// T5: the answer is per branch. An execution that the record does not name is told Aborted.
#[test]
fn t5_only_a_named_branch_is_told_committed() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    let ask = |bench: &mut Bench, branch| bench.ask(inquire(branch, WALL)).told;
    let answer = |branch, answer| vec![answered(branch, answer)];
    assert_eq!(ask(&mut bench, branch(1)), answer(branch(1), Answer::Committed));
    assert_eq!(ask(&mut bench, branch(2)), answer(branch(2), Answer::Aborted));
    let other = BranchId {
        execution: ExecutionId(0),
        ..branch(1)
    };
    assert_eq!(ask(&mut bench, other), answer(other, Answer::Aborted));
}

/// A4: a new leader serves nothing until it has applied everything chosen before its ballot. What is asked meanwhile
/// waits, and is answered then.
#[test]
fn a4_no_answer_before_the_barrier_is_applied() {
    let (recovered, values) = disk(log(&[]), 2);
    let mut bench = Bench::admitted(3, recovered, values);
    let (own, standing) = bench.stand();
    bench.sync(&standing);
    let before = accepted(3, ballot(1, 2), value(&Command::Decide(commit(&[1]))));
    let leading = bench.hear(2, promise_after(2, own, vec![before]));
    assert_eq!(bench.replica.status().role, RoleName::Leading);
    let out = bench.ask(ask_outcome(1));
    assert_eq!(out, Out::default());
    bench.sync(&leading);
    // The former leader's value is applied, but the leader serves only after its own first entry.
    assert_eq!(bench.hear(2, has_accepted(own, 4)), Out::default());
    let out = bench.hear(2, has_accepted(own, 3));
    assert_eq!(out.notices, vec![Notice::Leading(own)]);
    assert_eq!(branches_told(&out).len(), 1);
}

/// A new leader finishes what the old one began (CTC, section 4, on the failure of the leader): it takes every unfinished
/// delivery from the register, and none that is finished.
#[test]
fn a_new_leader_resumes_every_unfinished_delivery() {
    let finished = Gtid::new(WALL, [4; 10]);
    let done = of(finished, commit(&[7]));
    let commands = [
        Command::Decide(commit(&[1, 2])),
        Command::Decide(done),
        Command::Delivered(vec![finished]),
    ];
    let (mut bench, out) = serving_after(&commands);
    assert_eq!(out.told, [attached(0), deliver(1), deliver(2)]);

    // B10, B11: forgotten only after all have acknowledged; an acknowledgement that comes twice changes nothing.
    assert_eq!(bench.ask(acknowledge(branch(1))), Out::default());
    bench.ask(acknowledge(branch(1)));
    assert_eq!(bench.replica.ignored(), &[Ignored::UnknownDelivery]);
    assert_eq!(bench.replica.status().unfinished_count, 1);
    let out = bench.ask(acknowledge(branch(2)));
    assert_eq!(entry_in(&out).commands, [Command::Delivered(vec![gtid()])]);
    bench.sync(&out);
    assert_eq!(bench.replica.status().unfinished_count, 0);
}

/// T16: a waiting session hears of the last acknowledgement before it is in the log: the effects are there.
#[test]
fn t16_the_last_acknowledgement_ends_the_wait() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1, 2]));
    assert_eq!(bench.ask(await_delivery(2)), Out::default());
    assert_eq!(bench.ask(acknowledge(branch(2))).told, vec![]);
    assert_eq!(bench.ask(acknowledge(branch(1))).told, vec![delivered(2)]);
    assert_eq!(bench.ask(await_delivery(3)).told, vec![delivered(3)]);
}

/// A leader that hears no quorum resigns, refuses waiting requests, and keeps no replica from promising to another one.
#[test]
fn a_leader_without_a_quorum_resigns_and_answers_whoever_waits() {
    let mut bench = Bench::fresh(3);
    let own = bench.serve();
    let request = |number| propose_as(number, &bench.own(abort()));
    let (first, second) = (request(1), request(2));
    bench.ask(first);
    bench.ask(second);
    let mut out = Out::default();
    for _ in 0..12 {
        out = bench.wait(50_000);
        if bench.replica.status().role == RoleName::Follower {
            break;
        }
    }
    let farewell = farewell(own, 1, 11);
    let refused = |number| {
        let refusal = Refusal::NotLeader { leader: None };
        refused(number, refusal)
    };
    let expected = Out {
        early: to_both(&farewell),
        told: vec![refused(1), refused(2)],
        notices: vec![Notice::SteppedDown {
            reason: "no quorum was heard",
        }],
        ..Out::default()
    };
    assert_eq!(out, expected);
}

/// A5: a follower says who leads, and never "not found".
#[test]
fn a5_a_follower_sends_to_the_leader_it_knows() {
    let (recovered, values) = disk(log(&[]), 2);
    let mut bench = Bench::admitted(3, recovered, values);
    let refused = |leader| Out::told(vec![refused(1, Refusal::NotLeader { leader })]);
    assert_eq!(bench.ask(ask_outcome(1)), refused(None));
    bench.hear(3, heartbeat(ballot(2, 3), 2, 1));
    assert_eq!(bench.ask(ask_outcome(1)), refused(Some(ReplicaId(3))));
}

/// T10: "no outcome yet" is told only once a quorum has confirmed, later than the question, that nobody else leads.
#[test]
fn t10_undecided_is_told_after_a_quorum_round() {
    let mut bench = Bench::fresh(3);
    let own = bench.serve();
    let out = bench.ask(ask_outcome(1));
    let sequence = round_of(&out);
    assert_eq!(out.told, vec![]);
    let answer = |sequence| heard(own, sequence, WALL);
    assert_eq!(
        bench.hear(2, answer(sequence - 1)),
        Out::default(),
        "an answer from before the question"
    );
    let expected = [status(1, TransactionStatus::Undecided)];
    assert_eq!(bench.hear(3, answer(sequence)).told, expected);
}

/// T10: questions that come while a round is under way are not answered by it, since a new leader may have been elected after
/// its heartbeats left. They share the next one, which does not wait for the heartbeats' timer.
#[test]
fn t10_questions_that_come_during_a_quorum_round_share_the_next_one_at_once() {
    let mut bench = Bench::fresh(3);
    let own = bench.serve();
    let ask = |bench: &mut Bench, request| bench.ask(ask_outcome(request));
    let undecided = |request| status(request, TransactionStatus::Undecided);
    let answer = |sequence| heard(own, sequence, WALL);
    let first_round = round_of(&ask(&mut bench, 1));
    for request in [2, 3] {
        assert_eq!(ask(&mut bench, request), Out::default(), "a round is under way");
    }
    let out = bench.hear(2, answer(first_round));
    assert_eq!(out.told, vec![undecided(1)]);
    let second_round = round_of(&out);
    assert_eq!(second_round, first_round + 1);
    assert_eq!(
        bench.hear(3, answer(first_round)),
        Out::default(),
        "the first round is over, the second one is under way"
    );
    let out = bench.hear(3, answer(second_round));
    let expected = Out::told(vec![undecided(2), undecided(3)]);
    assert_eq!(out, expected, "nobody waits: no third round");
}

/// T10, A5: the list of what is in doubt is told after a quorum round. It shows a transaction whose branch inquired
/// until the outcome comes, and a commit until its branch acknowledges.
#[test]
fn t10_what_is_in_doubt_is_told_after_a_quorum_round_and_until_it_is_resolved() {
    let mut bench = Bench::fresh(3);
    let own = bench.serve();
    let lineage = bench.own(abort()).lineage;
    let began_at = bench.now.wall;
    let inquire = Request::Inquire {
        branch: branch(1),
        resource: DATABASE,
        lineage,
        deadline: WALL.plus(30_000),
    };
    bench.ask(inquire.clone());
    bench.wait(1_000);
    bench.ask(inquire);

    let list = Request::ListInDoubt {
        request: RequestId(9),
        after: None,
        count_max: 0,
    };
    let out = bench.ask(list.clone());
    assert_eq!(out.told, vec![], "not before a quorum has confirmed the leader");
    let confirmed = |bench: &mut Bench, asked: &Out| {
        let out = bench.hear(2, heard(own, round_of(asked), bench.now.wall));
        match out.told.into_iter().next().map(|told| told.response) {
            Some(Response::ListedInDoubt { page, .. }) => page,
            other => panic!("{other:?}"),
        }
    };
    let page = confirmed(&mut bench, &out);
    assert_eq!(
        page.transactions,
        vec![InDoubt {
            gtid: gtid(),
            state: InDoubtState::Undecided {
                inquired_since: began_at,
                deadline: WALL.plus(30_000),
                branches: vec![InquiringBranch {
                    call: CallId(1),
                    execution: ExecutionId(101),
                    resource: DATABASE.into(),
                }],
                committed: vec![],
            },
        }],
        "once, since the first of its inquiries"
    );
    assert!(page.inquiries_since <= began_at);
    assert_eq!(page.inquiries_dropped_count, 0);

    // The outcome is in the log: nothing is in doubt any more.
    let out = bench.ask(propose_as(1, &bench.own(abort())));
    bench.sync(&out);
    let slot = bench.replica.status().decided_up_to.next();
    bench.hear(2, Message::Accepted { ballot: own, slot });
    let out = bench.ask(list);
    assert_eq!(confirmed(&mut bench, &out).transactions, vec![]);
}

/// The same list shows commits that wait for an acknowledgement, from the log, and pages follow each other.
#[test]
fn unfinished_commits_are_in_doubt_until_acknowledged() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1, 2]));
    let list = |bench: &mut Bench, after| {
        let mut out = bench.ask(Request::ListInDoubt {
            request: RequestId(9),
            after,
            count_max: 1,
        });
        if out.told.is_empty() {
            out = bench.wait(200_000);
        }
        let page = out.told.into_iter().find_map(|told| match told.response {
            Response::ListedInDoubt { page, .. } => Some(page.transactions),
            _ => None,
        });
        page.expect("alone, a replica confirms itself")
    };
    let waiting = |bench: &mut Bench| {
        let branches = list(bench, None).into_iter().map(|one| match one.state {
            InDoubtState::Unfinished { branches, .. } => {
                let ids = branches.iter().filter_map(|one| one.id);
                ids.map(|(call, _)| call.0).collect()
            }
            other => panic!("{other:?}"),
        });
        branches.collect::<Vec<Vec<u64>>>()
    };
    assert_eq!(waiting(&mut bench), vec![vec![1, 2]]);
    bench.ask(acknowledge(branch(1)));
    assert_eq!(waiting(&mut bench), vec![vec![2]]);
    assert_eq!(list(&mut bench, Some(gtid())), vec![], "the end of the list");
    bench.ask(acknowledge(branch(2)));
    assert_eq!(waiting(&mut bench), Vec::<Vec<u64>>::new());
}

/// A20: an inquiry may name any gtid. What the leader remembers of them is limited, and it says how much it dropped.
#[test]
fn a20_remembered_inquiries_are_bounded_and_told_to_be() {
    use crate::leadership::inquiries::{UNRESOLVED_COUNT_MAX, Unresolved};
    let mut inquiring = Unresolved::default();
    let note = |inquiring: &mut Unresolved, number: usize, watermark| {
        let began_at = WALL.plus(u64::try_from(number).expect("small"));
        let gtid = Gtid::new(began_at, [3; 10]);
        let branch = gtid.branch(CallId(1), ExecutionId(1));
        inquiring.note(WALL, watermark, branch, DATABASE, WALL);
    };
    for number in 0..UNRESOLVED_COUNT_MAX + 5 {
        note(&mut inquiring, number, WALL);
    }
    let counts = |inquiring: &Unresolved| {
        (
            inquiring.above(None, Into::into).count(),
            inquiring.dropped_count(),
        )
    };
    assert_eq!(counts(&inquiring), (UNRESOLVED_COUNT_MAX, 5));
    // What the watermark has passed makes room.
    note(&mut inquiring, UNRESOLVED_COUNT_MAX + 5, WALL.plus(10));
    assert_eq!(counts(&inquiring), (UNRESOLVED_COUNT_MAX - 9, 5));
}
