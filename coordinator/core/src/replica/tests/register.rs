//! The register of outcomes, the watermark and operators' commands: T5, T6, T9.

use super::*;
use crate::machine::Machine;
use synod_proto::ids::{InstanceId, OpenToken};
use synod_proto::session::OpenBranch;

/// A machine after the log's beginning, and a way to put entries on it.
struct Log {
    machine: Machine,
}

impl Log {
    fn new() -> Self {
        let mut machine = Machine::default();
        for record in log(&[]) {
            machine.apply(record.slot, &record.value).expect("applies");
        }
        Self { machine }
    }

    fn apply(&mut self, watermark: UnixMillis, commands: &[Command]) {
        let encoded: Vec<_> = commands.iter().map(Command::encode).collect();
        let value = entry::encode(watermark.plus(600_000), watermark, &encoded);
        self.machine
            .apply(self.machine.applied_up_to().next(), &value)
            .expect("applies");
    }
}

/// T9: "look up the record first, the watermark second", and both in `apply`. A record that the watermark has passed in this very
/// entry still answers; without one, a decide below the watermark changes nothing.
#[test]
fn t9_a_decide_below_the_watermark_changes_nothing() {
    let mut log = Log::new();
    log.apply(UnixMillis(0), &[Command::Decide(commit(&[1]))]);
    let late = of(at(1, 4), commit(&[1]));
    log.apply(
        WALL.plus(10),
        &[Command::Decide(late.clone()), Command::Decide(abort())],
    );
    assert_eq!(log.machine.outcomes().record(late.gtid), None);
    let record = log.machine.outcomes().record(gtid()).expect("it is unfinished");
    assert_eq!(
        record.answer_for(named(1).call, named(1).execution),
        Answer::Committed
    );
    assert_eq!(record.decision_for(&abort().proposal, &[]), Decision::Committed);
}

/// B10, T9: a commit is forgotten only after every participant acknowledged, however old it is; then the watermark frees it.
#[test]
fn b10_an_unacknowledged_commit_is_kept_for_ever() {
    let mut log = Log::new();
    log.apply(UnixMillis(0), &[Command::Decide(commit(&[1]))]);
    log.apply(WALL.plus(3_600_000), &[Command::Noop]);
    let unfinished = log.machine.outcomes().unfinished().map(|(gtid, _)| gtid);
    assert!(unfinished.eq([gtid()]));
    let delivered = Command::Delivered(vec![gtid()]);
    log.apply(WALL.plus(3_600_000), &[delivered.clone(), delivered]);
    assert_eq!(log.machine.outcomes().count(), 0, "finished below the watermark");
}

/// J7, T9: an operator's command ends the delivery, not the record. A branch whose database comes back years later is
/// told Committed; "Aborted" would leave half a transaction. (It used to be forgotten with the watermark.)
#[test]
fn j7_a_settled_commit_is_never_forgotten() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1, 2]));
    bench.ask(acknowledge(branch(1)));
    let settle = |number| by_hand(number, Intervention::Settle(branch(2)));
    let out = bench.ask(settle(2));
    assert_eq!(bench.settled(out), [decided(2, Decision::Done)]);
    bench.wait(100_000);
    let out = bench.wait(100_000);
    bench.sync(&out);
    bench.run_for(3_600);
    bench.decide(3, &abort_at(bench.now.wall, 5));
    let status = bench.replica.status();
    assert!(
        status.watermark > WALL && status.unfinished_count == 0,
        "{status:?}"
    );
    assert_eq!(
        bench.ask(inquire(branch(2), WALL)).told,
        [answered(branch(2), Answer::Committed)]
    );
    // B8: the same command again gets the same answer.
    let out = bench.ask(settle(4));
    assert_eq!(bench.settled(out), [decided(4, Decision::Done)]);
}

/// J7: an operator's command needs an author and a reason, and names an unfinished branch.
#[test]
fn j7_a_word_without_a_name_or_a_branch_is_refused() {
    let mut bench = serving();
    let text = "an operator's command needs an author and a reason".to_string();
    let nameless = Request::Intervene {
        request: RequestId(1),
        intervention: Intervention::Settle(branch(1)),
        signature: Signature::new(" ", "why"),
    };
    assert_eq!(bench.ask(nameless).told, [refused(1, Refusal::Invalid { text })]);
    let out = bench.ask(by_hand(1, Intervention::Settle(branch(1))));
    let text = format!("no unfinished commit names branch {}", branch(1));
    assert_eq!(bench.sync(&out).told, [refused(1, Refusal::NotFound { text })]);
}

/// B9: an inquiry past the deadline leaves the abort in the register, so that a commit request that was delayed all the
/// while is told Aborted and cannot revive the transaction (B15: the register serialises the two).
#[test]
fn b9_a_commit_after_an_inquirys_abort_is_told_aborted() {
    let mut bench = serving();
    bench.wait(31_000_000);
    let out = bench.ask(inquire(branch(1), WALL.plus(30_000)));
    assert_eq!(out.told, vec![]);
    assert_eq!(bench.sync(&out).told, [answered(branch(1), Answer::Aborted)]);
    let text = "no outcome at the deadline; a prepared branch inquired";
    let aborted = Decision::Aborted(AbortCause::new(AbortKind::Deadline, text));
    assert_eq!(bench.decide(1, &commit(&[1])), [decided(1, aborted)]);
}

/// B15, T6: an inquiry's abort and a commit on their way together: the log decides once, and the branch is told that.
#[test]
fn b15_a_commit_before_an_inquirys_abort_in_the_log_wins() {
    let mut bench = serving();
    bench.wait(31_000_000);
    let entry = bench.ask(propose_as(1, &commit(&[1])));
    let inquiry = bench.ask(inquire(branch(1), WALL.plus(30_000)));
    assert_eq!(bench.sync(&entry).told, vec![deliver(1), committed(1)]);
    assert_eq!(
        bench.sync(&inquiry).told,
        [answered(branch(1), Answer::Committed)]
    );
}

/// T5, B5: "no branches" never means success: a commit names its branches or counts read-only votes.
#[test]
fn b5_an_empty_commit_is_refused_and_a_read_only_one_is_logged() {
    let mut bench = serving();
    let text = "a commit names at least one branch, or counts a read-only one".to_string();
    let empty = commit_of(vec![], 0);
    assert_eq!(bench.decide(1, &empty), [refused(1, Refusal::Invalid { text })]);
    assert_eq!(bench.decide(2, &commit_of(vec![], 2)), [committed(2)]);
    assert_eq!(bench.decide(3, &commit_of(vec![], 3)), [mismatch(3)]);
    let known = TransactionStatus::Committed {
        branches: vec![],
        read_only_count: 2,
    };
    assert_eq!(bench.ask(ask_outcome(4)).told, [status(4, known)]);
}

/// T5: the same gtid, the same calls, another execution: that work is not what was committed.
#[test]
fn t5_another_execution_of_a_call_is_a_mismatch() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    let again = NamedBranch {
        execution: ExecutionId(999),
        ..named(1)
    };
    let unnamed = again.id(gtid());
    assert_eq!(bench.decide(2, &commit_of(vec![again], 0)), [mismatch(2)]);
    assert_eq!(
        bench.ask(inquire(unnamed, WALL)).told,
        [answered(unnamed, Answer::Aborted)]
    );
}

/// T5: of a commit that is delivered the register keeps digests of the branches. They tell every branch from any other.
#[test]
fn t5_a_delivered_commit_answers_as_before() {
    let mut log = Log::new();
    let both = vec![named(1), named(2)];
    log.apply(UnixMillis(0), &[Command::Decide(commit_of(both.clone(), 3))]);
    let [mut other_execution, mut other_database] = [named(2), named(2)];
    other_execution.execution = ExecutionId(999);
    other_database.resource = ResourceId([8; 16]);
    for delivered in [vec![], vec![gtid()]] {
        log.apply(UnixMillis(0), &[Command::Delivered(delivered)]);
        let record = log.machine.outcomes().record(gtid()).expect("it is kept");
        let open = |branch: &NamedBranch| OpenBranch {
            call: branch.call,
            execution: branch.execution,
            resource: branch.resource,
            instance: InstanceId([1; 16]),
            token: OpenToken(1),
            call_count: 1,
        };
        let one = || vec![named(1)];
        for (branches, read_only_count, open, is_the_same) in [
            (both.clone(), 3, vec![], true),
            (one(), 3, vec![open(&named(2))], true),
            (both.clone(), 2, vec![open(&named(4))], true),
            (both.clone(), 2, vec![], false),
            (one(), 3, vec![], false),
            (one(), 3, vec![open(&other_execution)], false),
            (vec![named(1), other_execution.clone()], 3, vec![], false),
            (vec![named(1), other_database.clone()], 3, vec![], false),
            (vec![named(1), named(2), named(4)], 3, vec![], false),
        ] {
            let asked = commit_of(branches, read_only_count).proposal;
            let decision = record.decision_for(&asked, &open);
            assert_eq!(
                decision == Decision::Committed,
                is_the_same,
                "{asked:?} and {open:?}"
            );
        }
        for (branch, answer) in [
            (&both[0], Answer::Committed),
            (&both[1], Answer::Committed),
            (&other_execution, Answer::Aborted),
            (&named(4), Answer::Aborted),
        ] {
            assert_eq!(record.answer_for(branch.call, branch.execution), answer);
        }
    }
}

/// T9: below the watermark a whole transaction is told Expired, and an inquiring branch Aborted: a commit that named it
/// would still be there.
#[test]
fn t9_below_the_watermark_absence_is_known() {
    let mut bench = serving();
    bench.run_for(700);
    bench.decide(1, &abort_at(bench.now.wall, 5));
    assert_eq!(bench.decide(2, &commit(&[1])), [expired(2)]);
    assert_eq!(
        bench.ask(inquire(branch(1), WALL)).told,
        [answered(branch(1), Answer::Aborted)]
    );
    assert_eq!(
        bench.ask(ask_outcome(3)).told,
        [status(3, TransactionStatus::Expired)]
    );
}

/// T9, B8: a client that has asked all the while, but reached no leader for longer than the watermark's lag, is told
/// the outcome and not that it is forgotten. (It used to be: the first entry after the outage moved the watermark.)
#[test]
fn t9_a_new_leader_tells_what_was_decided_before_a_long_outage() {
    let before = Gtid::new(WALL.minus(3_600_000), [3; 10]);
    let commit = |calls| Decide {
        gtid: before,
        deadline: before.began_at(),
        ..commit(calls)
    };
    let mut records = log(&[Command::Decide(commit(&[1])), Command::Delivered(vec![before])]);
    let last = entry::encode(before.began_at(), UnixMillis(0), &[Command::Noop.encode()]);
    records.push(accepted(5, ballot(1, 2), last));
    let mut bench = serving_on(records).0;
    bench.decide(1, &abort_at(bench.now.wall, 5));
    assert_eq!(bench.decide(2, &commit(&[1])), vec![committed(2)]);
    bench.run_for(610);
    bench.decide(3, &abort_at(bench.now.wall, 6));
    assert_eq!(
        bench.decide(4, &commit(&[1])),
        [expired(4)],
        "the watermark has moved on"
    );
}

/// T9: the same after all replicas were asleep, and their leader goes on as if nothing had been.
#[test]
fn t9_a_leader_that_was_asleep_tells_what_was_decided_before() {
    let records = log(&[Command::Decide(commit(&[1])), Command::Delivered(vec![gtid()])]);
    let mut bench = serving_on(records).0;
    bench.decide(1, &abort_at(bench.now.wall, 5));
    bench.run_for(70);
    bench.decide(2, &abort_at(bench.now.wall, 6));
    bench.now.wall = bench.now.wall.plus(3_600_000);
    for number in 7..9 {
        bench.decide(3, &abort_at(bench.now.wall, number));
    }
    assert_eq!(bench.decide(4, &commit(&[1])), vec![committed(4)]);
}

/// T9: the same after the leader alone stood still for seconds, and no other was elected. (Found by the simulator,
/// `leader-sleeps-in-office.plan`.)
#[test]
fn t9_seconds_in_which_a_leader_stood_still_do_not_move_the_watermark() {
    let records = log(&[Command::Decide(commit(&[1])), Command::Delivered(vec![gtid()])]);
    let mut bench = serving_on(records).0;
    bench.decide(1, &abort_at(bench.now.wall, 5));
    bench.run_for(70);
    bench.decide(2, &abort_at(bench.now.wall, 6));
    let lag_ms = bench.replica.config.watermark_lag_ms;
    while bench.now.wall < WALL.plus(lag_ms - 2_000) {
        bench.run_for(1);
    }
    bench.wait(3_000_000);
    bench.decide(3, &abort_at(bench.now.wall, 7));
    assert_eq!(bench.decide(4, &commit(&[1])), vec![committed(4)]);
}

/// T14: a branch that was prepared under a clock that had jumped ahead keeps its locks until that time has come, unless
/// an operator aborts its transaction. Anybody else is refused, since nothing certain can be said of the future.
#[test]
fn t14_an_operator_aborts_what_began_in_the_future() {
    let mut bench = serving();
    let ahead = Gtid::new(bench.now.wall.plus(3_600_000), [1; 10]);
    let abort_by = |kind| Decide {
        gtid: ahead,
        deadline: ahead.began_at(),
        proposal: Proposal::Abort {
            cause: AbortCause::new(kind, "its clock had jumped"),
            branches: vec![],
        },
        ..abort()
    };
    let refusal = Refusal::FromFuture { ahead_ms: 3_600_000 };
    assert_eq!(
        bench.decide(1, &abort_by(AbortKind::Dropped)),
        [refused(1, refusal)]
    );
    let cause = AbortCause::new(AbortKind::Operator, "its clock had jumped");
    assert_eq!(
        bench.decide(2, &abort_by(AbortKind::Operator)),
        vec![decided(2, Decision::Aborted(cause.clone()))]
    );
    let prepared = branch_of(ahead, 1);
    assert_eq!(
        bench.ask(inquire(prepared, ahead.began_at())).told,
        [answered(prepared, Answer::Aborted)]
    );
    let outcome = outcome_of(3, ahead);
    assert_eq!(
        bench.ask(outcome).told,
        [status(3, TransactionStatus::Aborted(cause))]
    );
}

/// T14: a question about a gtid from the future is refused. An old gtid without an outcome expires when somebody asks
/// about it, even if the log is idle.
#[test]
fn t14_a_question_about_the_future_is_refused_and_one_about_the_past_moves_the_watermark() {
    let mut bench = serving();
    bench.run_for(610);
    let ahead = Gtid::new(bench.now.wall.plus(3_600_000), [1; 10]);
    let refusal = Refusal::FromFuture { ahead_ms: 3_600_000 };
    assert_eq!(bench.ask(outcome_of(1, ahead)).told, vec![refused(1, refusal)]);
    let old = Gtid::new(bench.now.wall.minus(7_200_000), [1; 10]);
    let out = bench.ask(outcome_of(1, old));
    bench.sync(&out);
    let expired = status(1, TransactionStatus::Expired);
    assert_eq!(bench.ask(outcome_of(1, old)).told, [expired]);
}

/// T14: a coordinator that was first started under clocks a year ahead takes new transactions as soon as they are right, and for ever. (It
/// refused them as expired for a year.)
#[test]
fn t14_clocks_that_were_ahead_at_the_beginning_cost_nothing_afterwards() {
    let mut bench = serving();
    let decide_now = |bench: &mut Bench, number| {
        let decide = abort_at(bench.now.wall, number);
        assert_eq!(bench.decide(1, &decide), [aborted(1)]);
    };
    decide_now(&mut bench, 1);
    bench.now.wall = WALL.minus(365 * 86_400_000);
    for number in 2..5 {
        decide_now(&mut bench, number);
        bench.run_for(620);
    }
}

/// T14: clocks that were an hour ahead, as by a wrong time zone, leave the watermark 50 minutes ahead. An operator sets
/// it back, unless it is less than twice its lag ahead.
#[test]
fn t14_a_log_that_was_an_hour_ahead_is_set_back() {
    for (ahead_ms, is_refused) in [(50 * 60_000, false), (15 * 60_000, true)] {
        let watermark = WALL.plus(ahead_ms);
        let mut records = log(&[]);
        let entry = entry::encode(watermark.plus(600_000), watermark, &[Command::Noop.encode()]);
        records.push(accepted(3, ballot(1, 2), entry));
        let (mut bench, _) = serving_on(records);
        let out = bench.ask(by_hand(1, Intervention::ConfirmClocks));
        let refused = matches!(&out.told[..], [told] if matches!(told.response, Response::Refused { .. }));
        assert_eq!(refused, is_refused, "{out:?}");
        bench.settled(out);
        let is_back = bench.replica.status().watermark <= bench.now.wall;
        assert_eq!(is_back, !is_refused);
    }
}
