//! What may enter the register: the rules of a proposal, bounds, clocks (T11, T14).

use super::*;
use crate::leadership::inquiries::INQUIRY_COUNT_MAX;

/// What a proposal must be to enter the log: of this lineage (T11), not of the future (T14), with a deadline
/// in reach, and of databases that this coordinator knows.
#[test]
fn what_breaks_a_rule_does_not_enter_the_log() {
    let mut bench = serving();
    let slots = bench.replica.status().decided_up_to;
    let unknown = ResourceId([4; 16]);
    let elsewhere = NamedBranch {
        resource: unknown,
        ..named(1)
    };
    let invalid = |text: &str| Refusal::Invalid {
        text: text.to_string(),
    };
    let not_attached = format!(
        "branch {:016x}/{:016x} is of resource {unknown}, which was never attached to this coordinator",
        1, 101
    );
    let cases: [(Decide, Refusal); 4] = [
        (
            Decide {
                lineage: Lineage([8; 16]),
                ..abort()
            },
            Refusal::ForeignLineage { expected: LINEAGE },
        ),
        (
            of(at(620_000, 1), abort()),
            Refusal::FromFuture { ahead_ms: 619_400 },
        ),
        (
            Decide {
                deadline: WALL.plus(300_001),
                ..abort()
            },
            invalid("the deadline is more than 300000 ms after the begin"),
        ),
        (commit_of(vec![elsewhere], 0), invalid(&not_attached)),
    ];
    for (decide, refusal) in cases {
        assert_eq!(bench.decide(1, &decide), [refused(1, refusal)], "{decide:?}");
    }
    let text = "malformed proposal: the command's bytes end early or go on too long";
    let out = bench.ask(Request::Decide {
        request: RequestId(1),
        command: abort().encode().slice(..20),
    });
    assert_eq!(out, Out::told(vec![refused(1, invalid(text))]));
    assert_eq!(bench.replica.status().decided_up_to, slots);
}

/// A replica that serves, with a register that has room for 8 outcomes and is full.
fn crowded() -> Bench {
    let mut bench = serving();
    bench.replica.config.limits.register_count_max = 8;
    for number in 1..=8 {
        bench.decide(1, &of(at(0, number), abort()));
    }
    bench
}

/// T14, A20: at its bound the register takes no new gtid, and still answers for the known ones.
#[test]
fn t14_a_full_register_refuses_new_gtids_and_answers_known_ones() {
    let mut bench = crowded();
    let room_in_ms = bench.replica.status().room_in_ms;
    let lag_ms = bench.replica.config.watermark_lag_ms;
    assert!(
        room_in_ms.is_some_and(|room_in_ms| room_in_ms.abs_diff(lag_ms) < 10_000),
        "{room_in_ms:?}"
    );
    let refusal = Refusal::Overloaded {
        what: "outcomes in the register".to_string(),
    };
    assert_eq!(
        bench.decide(2, &of(at(0, 9), commit(&[1]))),
        [refused(2, refusal)]
    );
    assert_eq!(bench.decide(3, &of(at(0, 8), abort())), [aborted(3)]);
}

/// T6, T14: an abort needs no room in the register. What a full register refuses is aborted within seconds, by one
/// number in the log. Initiators, branches past their deadline, and branches that asked before are told. (The aborts
/// needed records, and beyond a small reserve, rows stayed locked until the watermark made room.)
#[test]
fn t14_what_a_full_register_refuses_is_aborted_soon_and_takes_no_room() {
    let mut bench = crowded();
    let [late, early] = [10, 11].map(|number| branch_of(at(0, number), 1));
    bench.decide(2, &of(at(0, 9), commit(&[1])));
    assert_eq!(bench.decide(3, &of(at(0, 12), abort())), vec![]);
    assert_eq!(bench.ask(inquire(late, WALL)).told, vec![]);
    assert_eq!(
        bench.ask(inquire(early, WALL.plus(30_000))).told,
        [answered(early, Answer::Undecided)]
    );
    assert_eq!(bench.run_for(4), vec![], "others have that time to commit");

    let text = "the coordinator had no room for another outcome, and aborted what had none";
    let aborted = || Decision::Aborted(AbortCause::new(AbortKind::Deadline, text));
    let expected = [
        rolled_back(late),
        rolled_back(early),
        decided(3, aborted()),
        answered(late, Answer::Aborted),
    ];
    assert_eq!(bench.run_for(2), expected);
    assert_eq!(bench.replica.status().outcome_count, 8);

    // The transaction stays aborted when there is room again, and a late branch of it is told at once.
    bench.replica.config.limits.register_count_max = 100;
    let refused = branch_of(at(0, 9), 1);
    assert_eq!(
        bench.decide(4, &of(at(0, 9), commit(&[1]))),
        [rolled_back(refused), decided(4, aborted())]
    );
    let now = Gtid::new(bench.now.wall, [9; 10]);
    assert!(bench.decide(5, &of(now, commit(&[1]))).contains(&committed(5)));
}

/// T14: a full register takes an operator's abort, with its reason: nothing else aborts what began in the future.
#[test]
fn t14_a_full_register_takes_an_operators_abort() {
    let mut bench = crowded();
    let cause = AbortCause::new(AbortKind::Operator, "ada: its clock had jumped");
    let by_hand = |number| Decide {
        gtid: at(3_600_000, number),
        deadline: at(3_600_000, number).began_at(),
        proposal: Proposal::Abort {
            cause: cause.clone(),
            branches: vec![],
        },
        ..abort()
    };
    for number in 1..=2 {
        let answer = vec![decided(2, Decision::Aborted(cause.clone()))];
        assert_eq!(bench.decide(2, &by_hand(number)), answer);
    }
    let what = "outcomes in the register".to_string();
    assert_eq!(
        bench.decide(3, &by_hand(3)),
        [refused(3, Refusal::Overloaded { what })],
        "the reserve is bounded, too"
    );
}

/// T14: no deadline lies before its transaction's begin. An inquiry for a gtid of the far future, whatever deadline it
/// carries, puts nothing into the register, where no watermark would free it. (It used to.)
#[test]
fn t14_an_inquiry_for_a_gtid_of_the_future_is_undecided() {
    let mut bench = serving();
    let branch = branch_of(at(1_000_000_000, 1), 1);
    let out = bench.ask(inquire(branch, UnixMillis(0)));
    assert_eq!(out, Out::told(vec![answered(branch, Answer::Undecided)]));
}

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// The stamp and the watermark of a leader's entry, by its own clock and those of the first of its followers.
fn stamp_with(replica_count: u8, own: UnixMillis, others: &[UnixMillis]) -> (UnixMillis, UnixMillis) {
    let (recovered, values) = disk(log(&[]), 2);
    let mut bench = Bench::admitted(replica_count, recovered, values);
    let (ballot, standing) = bench.stand();
    bench.sync(&standing);
    let followers = 2..=replica_count / 2 + 1;
    for follower in followers.clone() {
        let out = bench.hear(follower, promise_after(2, ballot, vec![]));
        bench.sync(&out);
    }
    for follower in followers {
        bench.hear(follower, has_accepted(ballot, 3));
    }
    bench.now.wall = own;
    for (follower, wall) in (2..).zip(others) {
        bench.hear(follower, heard(ballot, 1, *wall));
    }
    let out = bench.ask(propose_as(1, &abort()));
    let entry = entry_in(&out);
    (entry.stamp, entry.watermark)
}

/// T14: stamp = min(own clock, what a quorum's clocks have reached). One clock that runs a year ahead moves
/// neither the stamp nor the watermark, whoever it belongs to; with one that lags, time goes on at the lower of the two.
#[test]
fn t14_one_lying_clock_moves_no_stamp() {
    let expected = (WALL, UnixMillis(0));
    let ahead = WALL.plus(YEAR_MS);
    assert_eq!(stamp_with(3, WALL, &[WALL]), expected);
    assert_eq!(stamp_with(3, ahead, &[WALL]), expected, "the leader's own clock");
    assert_eq!(stamp_with(3, WALL, &[ahead]), expected, "a follower's");
    assert_eq!(
        stamp_with(3, WALL, &[UnixMillis(5)]),
        (UnixMillis(5), UnixMillis(0)),
        "two clocks: the lower one"
    );
}

/// T14: of five replicas two may lie, the leader among them, while the leader has heard two others only. The median of those three
/// clocks is a lie. (It was taken; seed 73 of the simulator found it.)
#[test]
fn t14_a_lying_minority_of_those_heard_moves_no_stamp() {
    let expected = (WALL, UnixMillis(0));
    let ahead = WALL.plus(YEAR_MS);
    assert_eq!(stamp_with(5, ahead, &[ahead, WALL]), expected);
    assert_eq!(stamp_with(5, ahead, &[ahead, WALL, WALL]), expected);
    assert_eq!(
        stamp_with(5, WALL, &[UnixMillis(5), WALL, WALL]),
        expected,
        "one that lags holds up nobody"
    );
}

/// T11: a branch that was prepared under another coordinator gets no answer here, not even "ask again".
#[test]
fn t11_a_foreign_inquiry_is_ignored() {
    let mut bench = serving();
    let foreign = Request::Inquire {
        branch: branch(1),
        resource: DATABASE,
        lineage: Lineage([8; 16]),
        deadline: WALL,
    };
    assert_eq!(bench.ask(foreign), Out::default());
    assert_eq!(bench.replica.ignored(), &[Ignored::ForeignLineage]);
}

/// A20: inquiries are never refused, so no session's limit counts them. A session that makes up thousands of executions
/// of one call is told to ask again beyond a limit. All other branches get the answer of the log.
#[test]
fn a20_the_inquiries_that_wait_for_one_abort_are_bounded() {
    let mut bench = serving();
    bench.wait(31_000_000);
    let execution = |number: usize| BranchId {
        execution: ExecutionId(number as u64),
        ..branch(1)
    };
    let first = bench.ask(inquire(execution(0), WALL));
    for number in 1..INQUIRY_COUNT_MAX {
        assert_eq!(bench.ask(inquire(execution(number), WALL)).told, vec![]);
    }
    let beyond = execution(INQUIRY_COUNT_MAX);
    assert_eq!(
        bench.ask(inquire(beyond, WALL)).told,
        [answered(beyond, Answer::Undecided)]
    );
    let expected: Vec<_> = (0..INQUIRY_COUNT_MAX)
        .map(|number| answered(execution(number), Answer::Aborted))
        .collect();
    assert_eq!(bench.sync(&first).told, expected);
}

/// A20: what waits for a new leader to serve is bounded in bytes, too, and a session that goes makes room.
#[test]
fn a20_what_waits_for_a_new_leader_is_bounded_in_bytes() {
    let mut bench = Bench::fresh(3);
    let command = abort().encode();
    bench.replica.config.limits.queue_bytes_max = 2 * command.len();
    bench.lead();
    let mut ask = |number, session| {
        let request = Request::Decide {
            request: RequestId(number),
            command: command.clone(),
        };
        bench.ask_as(session, request).told
    };
    assert_eq!(ask(1, SESSION), vec![]);
    assert_eq!(ask(2, SessionId(6)), vec![]);
    let refusal = Refusal::Overloaded {
        what: "requests that wait at the leader".to_string(),
    };
    assert_eq!(ask(3, SESSION), [refused(3, refusal)]);
    bench.step(Input::SessionClosed(SessionId(6)));
    let request = Request::Decide {
        request: RequestId(4),
        command,
    };
    assert_eq!(bench.ask(request).told, vec![]);
}
