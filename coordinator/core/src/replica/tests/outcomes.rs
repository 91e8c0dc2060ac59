//! The outcome table, the watermark and operator commands (T5, T6, T9).

use super::*;
use crate::state_machine::StateMachine;
use synod_proto::ids::{InstanceId, SharedBranchToken};
use synod_proto::session::SharedBranch;

/// A state machine with the initial entries applied, and a helper to apply more.
struct StateMachineFixture {
    machine: StateMachine,
}

impl StateMachineFixture {
    fn new() -> Self {
        let mut machine = StateMachine::default();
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

/// T9: `apply` checks the record first and the watermark second. A record that the watermark passes in the
/// same entry still counts; without one, a `Decide` below the watermark has no effect.
#[test] // Covers T9.
fn decide_below_the_watermark_has_no_effect() {
    let mut log = StateMachineFixture::new();
    log.apply(UnixMillis(0), &[Command::Decide(commit(&[1]))]);
    let late = of(at(1, 4), commit(&[1]));
    log.apply(
        WALL.plus(10),
        &[Command::Decide(late.clone()), Command::Decide(abort())],
    );
    assert_eq!(log.machine.outcomes().record(late.gtid), None);
    let record = log.machine.outcomes().record(gtid()).expect("it is unfinished");
    assert_eq!(
        record.outcome_for_branch(named(1).call, named(1).execution),
        InquiryResult::Committed
    );
    assert_eq!(record.decision_for(&abort().proposal, &[]), Decision::Committed);
}

/// B10, T9: a commit is retained, however old, until every participant has acknowledged. The watermark then
/// frees it.
#[test] // Covers B10.
fn an_unacknowledged_commit_is_kept_forever() {
    let mut log = StateMachineFixture::new();
    log.apply(UnixMillis(0), &[Command::Decide(commit(&[1]))]);
    log.apply(WALL.plus(3_600_000), &[Command::Noop]);
    let unfinished = log.machine.outcomes().unfinished().map(|(gtid, _)| gtid);
    assert!(unfinished.eq([gtid()]));
    let delivered = Command::Delivered(vec![gtid()]);
    log.apply(WALL.plus(3_600_000), &[delivered.clone(), delivered]);
    assert_eq!(log.machine.outcomes().count(), 0, "finished below the watermark");
}

/// J7, T9: settling ends the delivery but keeps the record. A branch whose database returns years later gets
/// `Committed`; `Aborted` would break atomicity. (Regression: the record expired with the watermark.)
#[test] // Covers J7.
fn settled_commit_is_retained_forever() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1, 2]));
    bench.send_request(acknowledge(branch(1)));
    let settle = |number| operator_command(number, OperatorAction::Settle(branch(2)));
    let out = bench.send_request(settle(2));
    assert_eq!(bench.sync_all(out), [decided(2, Decision::Done)]);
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
        bench.send_request(inquire(branch(2), WALL)).responses,
        [inquiry_response(branch(2), InquiryResult::Committed)]
    );
    // B8: a retry gets the same response.
    let out = bench.send_request(settle(4));
    assert_eq!(bench.sync_all(out), [decided(4, Decision::Done)]);
}

/// J7: an operator command needs an author, a reason and an unfinished branch.
#[test] // Covers J7.
fn settle_without_an_author_or_a_branch_is_rejected() {
    let mut bench = serving();
    let text = "an operator command requires an author and a reason".to_string();
    let without_author = SessionRequest::Intervene {
        request: RequestId(1),
        action: OperatorAction::Settle(branch(1)),
        audit_info: AuditInfo::new(" ", "why"),
    };
    assert_eq!(
        bench.send_request(without_author).responses,
        [rejected(1, Rejection::Invalid { text })]
    );
    let out = bench.send_request(operator_command(1, OperatorAction::Settle(branch(1))));
    let text = format!("branch {} is not part of an unfinished commit", branch(1));
    assert_eq!(
        bench.sync(&out).responses,
        [rejected(1, Rejection::NotFound { text })]
    );
}

/// B9: an inquiry past the deadline records an abort, so that a delayed commit request gets `Aborted` and
/// cannot revive the transaction (B15: the outcome table serializes the two).
#[test] // Covers B9.
fn commit_after_an_inquiry_abort_is_aborted() {
    let mut bench = serving();
    bench.wait(31_000_000);
    let out = bench.send_request(inquire(branch(1), WALL.plus(30_000)));
    assert_eq!(out.responses, vec![]);
    assert_eq!(
        bench.sync(&out).responses,
        [inquiry_response(branch(1), InquiryResult::Aborted)]
    );
    let text = "a participant inquired, and no outcome was decided by the deadline";
    let aborted = Decision::Aborted(AbortCause::new(AbortKind::Deadline, text));
    assert_eq!(
        bench.decide(1, &commit(&[1])),
        [decided(1, aborted), rolled_back(branch(1))]
    );
}

/// B15, T6: when an inquiry's abort races with a commit, the log decides once, and the branch receives that
/// outcome.
#[test] // Covers B15.
fn commit_logged_before_an_inquiry_abort_wins() {
    let mut bench = serving();
    bench.wait(31_000_000);
    let entry = bench.send_request(propose_as(1, &commit(&[1])));
    let inquiry = bench.send_request(inquire(branch(1), WALL.plus(30_000)));
    assert_eq!(bench.sync(&entry).responses, vec![deliver(1), committed(1)]);
    assert_eq!(
        bench.sync(&inquiry).responses,
        [inquiry_response(branch(1), InquiryResult::Committed)]
    );
}

/// T5, B5: an empty commit never succeeds. A commit lists branches or counts read-only votes.
#[test] // Covers B5.
fn an_empty_commit_is_rejected_and_a_read_only_one_is_logged() {
    let mut bench = serving();
    let text = "a commit must have at least one branch or read-only vote".to_string();
    let empty = commit_of(vec![], 0);
    assert_eq!(
        bench.decide(1, &empty),
        [rejected(1, Rejection::Invalid { text })]
    );
    assert_eq!(bench.decide(2, &commit_of(vec![], 2)), [committed(2)]);
    assert_eq!(bench.decide(3, &commit_of(vec![], 3)), [mismatch(3)]);
    let known = TransactionStatus::Committed {
        branches: vec![],
        read_only_count: 2,
    };
    assert_eq!(bench.send_request(query_outcome(4)).responses, [status(4, known)]);
}

/// T5: another execution of the same call in the same transaction is not the work that was committed.
#[test] // Covers T5.
fn another_execution_of_a_call_is_a_mismatch() {
    let mut bench = serving();
    bench.decide(1, &commit(&[1]));
    let again = BranchRef {
        execution: ExecutionId(999),
        ..named(1)
    };
    let unnamed = again.id(gtid());
    assert_eq!(bench.decide(2, &commit_of(vec![again], 0)), [mismatch(2)]);
    assert_eq!(
        bench.send_request(inquire(unnamed, WALL)).responses,
        [inquiry_response(unnamed, InquiryResult::Aborted)]
    );
}

/// T5: a delivered commit keeps only digests of its branches, which still distinguish them from all others.
#[test] // Covers T5.
fn delivered_commit_still_identifies_its_branches() {
    let mut log = StateMachineFixture::new();
    let both = vec![named(1), named(2)];
    log.apply(UnixMillis(0), &[Command::Decide(commit_of(both.clone(), 3))]);
    let [mut other_execution, mut other_database] = [named(2), named(2)];
    other_execution.execution = ExecutionId(999);
    other_database.resource = ResourceId([8; 16]);
    for delivered in [vec![], vec![gtid()]] {
        log.apply(UnixMillis(0), &[Command::Delivered(delivered)]);
        let record = log
            .machine
            .outcomes()
            .record(gtid())
            .expect("the record is retained");
        let shared_branch = |branch: &BranchRef| SharedBranch {
            call: branch.call,
            execution: branch.execution,
            resource: branch.resource,
            instance: InstanceId([1; 16]),
            token: SharedBranchToken(1),
            call_count: 1,
        };
        let one = || vec![named(1)];
        for (branches, read_only_count, shared, is_the_same) in [
            (both.clone(), 3, vec![], true),
            (one(), 3, vec![shared_branch(&named(2))], true),
            (both.clone(), 2, vec![shared_branch(&named(4))], true),
            (both.clone(), 2, vec![], false),
            (one(), 3, vec![], false),
            (one(), 3, vec![shared_branch(&other_execution)], false),
            (vec![named(1), other_execution.clone()], 3, vec![], false),
            (vec![named(1), other_database.clone()], 3, vec![], false),
            (vec![named(1), named(2), named(4)], 3, vec![], false),
        ] {
            let proposal = commit_of(branches, read_only_count).proposal;
            let decision = record.decision_for(&proposal, &shared);
            assert_eq!(
                decision == Decision::Committed,
                is_the_same,
                "{proposal:?} and {shared:?}"
            );
        }
        for (branch, expected) in [
            (&both[0], InquiryResult::Committed),
            (&both[1], InquiryResult::Committed),
            (&other_execution, InquiryResult::Aborted),
            (&named(4), InquiryResult::Aborted),
        ] {
            assert_eq!(record.outcome_for_branch(branch.call, branch.execution), expected);
        }
    }
}

/// T9: below the watermark, a transaction is `Expired` and an inquiring branch `Aborted`, since a commit that
/// included it would still be retained.
#[test] // Covers T9.
fn missing_record_below_the_watermark_is_conclusive() {
    let mut bench = serving();
    bench.run_for(700);
    bench.decide(1, &abort_at(bench.now.wall, 5));
    assert_eq!(bench.decide(2, &commit(&[1])), [expired(2)]);
    assert_eq!(
        bench.send_request(inquire(branch(1), WALL)).responses,
        [inquiry_response(branch(1), InquiryResult::Aborted)]
    );
    assert_eq!(
        bench.send_request(query_outcome(3)).responses,
        [status(3, TransactionStatus::Expired)]
    );
}

/// T9, B8: a client that kept retrying through an outage longer than the watermark lag gets the outcome, not
/// `Expired`. (Regression: the first entry after the outage advanced the watermark.)
#[test] // Covers T9.
fn outcomes_survive_a_long_outage() {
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
        "the watermark has advanced"
    );
}

/// T9: the same holds after all replicas were suspended and the leader resumes without an election.
#[test] // Covers T9.
fn outcomes_survive_a_cluster_suspend() {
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

/// T9: the same holds after only the leader paused for seconds and no other was elected. (Found by the
/// simulator, `leader-paused.plan`.)
#[test] // Covers T9.
fn leader_pause_does_not_advance_the_watermark() {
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

/// T14: a branch prepared under a clock that jumped ahead holds its locks until that time, unless an operator
/// aborts it. Other proposers are rejected, since nothing is certain about the future.
#[test] // Covers T14.
fn operator_can_abort_a_future_transaction() {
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
    let rejection = Rejection::FromFuture { ahead_ms: 3_600_000 };
    assert_eq!(
        bench.decide(1, &abort_by(AbortKind::Dropped)),
        [rejected(1, rejection)]
    );
    let cause = AbortCause::new(AbortKind::Operator, "its clock had jumped");
    assert_eq!(
        bench.decide(2, &abort_by(AbortKind::Operator)),
        vec![decided(2, Decision::Aborted(cause.clone()))]
    );
    let prepared = branch_of(ahead, 1);
    assert_eq!(
        bench.send_request(inquire(prepared, ahead.began_at())).responses,
        [inquiry_response(prepared, InquiryResult::Aborted)]
    );
    let outcome = outcome_of(3, ahead);
    assert_eq!(
        bench.send_request(outcome).responses,
        [status(3, TransactionStatus::Aborted(cause))]
    );
}

/// T14: a query for a future gtid is rejected. An old gtid without an outcome expires when it is queried,
/// even if the log is idle.
#[test] // Covers T14.
fn future_query_is_rejected_and_old_query_advances_the_watermark() {
    let mut bench = serving();
    bench.run_for(610);
    let ahead = Gtid::new(bench.now.wall.plus(3_600_000), [1; 10]);
    let rejection = Rejection::FromFuture { ahead_ms: 3_600_000 };
    assert_eq!(
        bench.send_request(outcome_of(1, ahead)).responses,
        vec![rejected(1, rejection)]
    );
    let old = Gtid::new(bench.now.wall.minus(7_200_000), [1; 10]);
    let out = bench.send_request(outcome_of(1, old));
    bench.sync(&out);
    let expired = status(1, TransactionStatus::Expired);
    assert_eq!(bench.send_request(outcome_of(1, old)).responses, [expired]);
}

/// T14: a cluster first started with clocks a year ahead accepts new transactions as soon as they are
/// corrected. (Regression: it rejected them as expired for a year.)
#[test] // Covers T14.
fn clocks_ahead_at_first_start_have_no_lasting_effect() {
    let mut bench = serving();
    let decide_now = |bench: &mut ReplicaFixture, number| {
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

/// T14: clocks that were an hour ahead, as with a wrong time zone, leave the watermark 50 minutes ahead. An
/// operator can move it back, unless it is less than twice the lag ahead.
#[test] // Covers T14.
fn log_time_an_hour_ahead_can_be_moved_back() {
    for (ahead_ms, is_rejected) in [(50 * 60_000, false), (15 * 60_000, true)] {
        let watermark = WALL.plus(ahead_ms);
        let mut records = log(&[]);
        let entry = entry::encode(watermark.plus(600_000), watermark, &[Command::Noop.encode()]);
        records.push(accepted(3, ballot(1, 2), entry));
        let (mut bench, _) = serving_on(records);
        let out = bench.send_request(operator_command(1, OperatorAction::ConfirmClocks));
        let rejected =
            matches!(&out.responses[..], [sent] if matches!(sent.response, SessionResponse::Rejected { .. }));
        assert_eq!(rejected, is_rejected, "{out:?}");
        bench.sync_all(out);
        let is_back = bench.replica.status().watermark <= bench.now.wall;
        assert_eq!(is_back, !is_rejected);
    }
}
