//! Admission to the outcome table: proposal validation, limits and clocks (T11, T14).

use super::*;
use crate::leader::inquiries::MAX_INQUIRIES;

/// To enter the log, a proposal must have this cluster's id (T11), a start time that is not in the future
/// (T14), a deadline within the limit, and only attached databases.
#[test]
fn invalid_proposals_do_not_enter_the_log() {
    let mut bench = serving();
    let slots = bench.replica.status().decided_up_to;
    let unknown = ResourceId([4; 16]);
    let elsewhere = BranchRef {
        resource: unknown,
        ..named(1)
    };
    let invalid = |text: &str| Rejection::Invalid {
        text: text.to_string(),
    };
    let not_attached = format!(
        "branch {:016x}/{:016x} belongs to resource {unknown}, which was never attached to this \
         coordinator",
        1, 101
    );
    let cases: [(Decide, Rejection); 4] = [
        (
            Decide {
                cluster_id: ClusterId([8; 16]),
                ..abort()
            },
            Rejection::ForeignClusterId { expected: CLUSTER_ID },
        ),
        (
            of(at(620_000, 1), abort()),
            Rejection::FromFuture { ahead_ms: 619_400 },
        ),
        (
            Decide {
                deadline: WALL.plus(300_001),
                ..abort()
            },
            invalid("the deadline is more than 300000 ms after the start of the transaction"),
        ),
        (commit_of(vec![elsewhere], 0), invalid(&not_attached)),
    ];
    for (decide, rejection) in cases {
        assert_eq!(bench.decide(1, &decide), [rejected(1, rejection)], "{decide:?}");
    }
    let text = "malformed proposal: the command is truncated or has trailing bytes";
    let out = bench.send_request(SessionRequest::Decide {
        request: RequestId(1),
        command: abort().encode().slice(..20),
        hints: RoutingHints::NONE,
        report: EncodedReport::NONE,
    });
    assert_eq!(out, StepOutput::responses(vec![rejected(1, invalid(text))]));
    assert_eq!(bench.replica.status().decided_up_to, slots);
}

/// Returns a serving replica whose outcome table is full at 8 outcomes.
fn with_full_table() -> ReplicaFixture {
    let mut bench = serving();
    bench.replica.config.limits.max_outcomes = 8;
    for number in 1..=8 {
        bench.decide(1, &of(at(0, number), abort()));
    }
    bench
}

/// T14, A20: a full outcome table rejects new gtids, but still serves known ones.
#[test] // Covers T14.
fn full_table_rejects_new_gtids_and_serves_known_ones() {
    let mut bench = with_full_table();
    let next_expiry_in_ms = bench.replica.status().next_expiry_in_ms;
    let lag_ms = bench.replica.config.watermark_lag_ms;
    assert!(
        next_expiry_in_ms.is_some_and(|next_expiry_in_ms| next_expiry_in_ms.abs_diff(lag_ms) < 10_000),
        "{next_expiry_in_ms:?}"
    );
    let rejection = Rejection::Overloaded {
        what: "outcomes in the outcome table".to_string(),
    };
    assert_eq!(
        bench.decide(2, &of(at(0, 9), commit(&[1]))),
        [rejected(2, rejection)]
    );
    assert_eq!(bench.decide(3, &of(at(0, 8), abort())), [aborted(3)]);
}

/// T6, T14: an abort needs no capacity. Transactions that a full table rejects are bulk-aborted within
/// seconds by one cutoff in the log. Initiators, branches past their deadline and earlier inquirers are
/// notified. (Regression: aborts needed records, so beyond a small reserve, rows stayed locked until the
/// watermark freed capacity.)
#[test] // Covers T14.
fn full_table_bulk_aborts_rejected_transactions() {
    let mut bench = with_full_table();
    let [late, early] = [10, 11].map(|number| branch_of(at(0, number), 1));
    bench.decide(2, &of(at(0, 9), commit(&[1])));
    assert_eq!(bench.decide(3, &of(at(0, 12), abort())), vec![]);
    assert_eq!(bench.send_request(inquire(late, WALL)).responses, vec![]);
    assert_eq!(
        bench.send_request(inquire(early, WALL.plus(30_000))).responses,
        [inquiry_response(early, InquiryResult::Undecided)]
    );
    assert_eq!(
        bench.run_for(4),
        vec![],
        "other transactions get this long to commit"
    );

    let text = "the outcome table was full, so the coordinator aborted undecided transactions";
    let aborted = || Decision::Aborted(AbortCause::new(AbortKind::Deadline, text));
    let expected = [
        rolled_back(late),
        rolled_back(early),
        decided(3, aborted()),
        inquiry_response(late, InquiryResult::Aborted),
    ];
    assert_eq!(bench.run_for(2), expected);
    assert_eq!(bench.replica.status().outcome_count, 8);

    // The transaction stays aborted once there is capacity again, and a late branch is notified immediately.
    bench.replica.config.limits.max_outcomes = 100;
    let rejected = branch_of(at(0, 9), 1);
    assert_eq!(
        bench.decide(4, &of(at(0, 9), commit(&[1]))),
        [rolled_back(rejected), decided(4, aborted())]
    );
    let now = Gtid::new(bench.now.wall, [9; 10]);
    assert!(bench.decide(5, &of(now, commit(&[1]))).contains(&committed(5)));
}

/// T14: a full outcome table accepts an operator's abort with its reason. Nothing else can abort a
/// transaction from the future.
#[test] // Covers T14.
fn full_table_accepts_an_operator_abort() {
    let mut bench = with_full_table();
    let cause = AbortCause::new(AbortKind::Operator, "ada: its clock had jumped");
    let operator_abort = |number| Decide {
        gtid: at(3_600_000, number),
        deadline: at(3_600_000, number).began_at(),
        proposal: Proposal::Abort {
            cause: cause.clone(),
            branches: vec![],
        },
        ..abort()
    };
    for number in 1..=2 {
        let expected = vec![decided(2, Decision::Aborted(cause.clone()))];
        assert_eq!(bench.decide(2, &operator_abort(number)), expected);
    }
    let what = "outcomes in the outcome table".to_string();
    assert_eq!(
        bench.decide(3, &operator_abort(3)),
        [rejected(3, Rejection::Overloaded { what })],
        "the reserve is bounded too"
    );
}

/// T14: a deadline cannot precede its transaction's start. An inquiry for a far-future gtid, with any
/// deadline, creates no record, which the watermark would not free. (Regression.)
#[test] // Covers T14.
fn inquiry_for_a_future_gtid_is_undecided() {
    let mut bench = serving();
    let branch = branch_of(at(1_000_000_000, 1), 1);
    let out = bench.send_request(inquire(branch, UnixMillis(0)));
    assert_eq!(
        out,
        StepOutput::responses(vec![inquiry_response(branch, InquiryResult::Undecided)])
    );
}

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// Returns the timestamp and watermark of a leader's entry, given its own clock and those of its first
/// followers.
fn timestamp_with(replica_count: u8, own: UnixMillis, others: &[UnixMillis]) -> (UnixMillis, UnixMillis) {
    let (recovered, values) = disk(log(&[]), 2);
    let mut bench = ReplicaFixture::admitted(replica_count, recovered, values);
    let (ballot, campaigning) = bench.campaign();
    bench.sync(&campaigning);
    let followers = 2..=replica_count / 2 + 1;
    for follower in followers.clone() {
        let out = bench.receive(follower, promise_after(2, ballot, vec![]));
        bench.sync(&out);
    }
    for follower in followers {
        bench.receive(follower, has_accepted(ballot, 3));
    }
    bench.now.wall = own;
    for (follower, wall) in (2..).zip(others) {
        bench.receive(follower, heartbeat_response(ballot, 1, *wall));
    }
    let out = bench.send_request(propose_as(1, &abort()));
    let entry = entry_in(&out);
    (entry.timestamp, entry.watermark)
}

/// T14: timestamp = min(own clock, time reached by a quorum's clocks). One clock that is a year ahead moves
/// neither timestamp nor watermark, whichever replica has it. With one that lags, the lower of the two
/// applies.
#[test] // Covers T14.
fn one_wrong_clock_does_not_advance_log_time() {
    let expected = (WALL, UnixMillis(0));
    let ahead = WALL.plus(YEAR_MS);
    assert_eq!(timestamp_with(3, WALL, &[WALL]), expected);
    assert_eq!(
        timestamp_with(3, ahead, &[WALL]),
        expected,
        "the leader's own clock"
    );
    assert_eq!(timestamp_with(3, WALL, &[ahead]), expected, "a follower's");
    assert_eq!(
        timestamp_with(3, WALL, &[UnixMillis(5)]),
        (UnixMillis(5), UnixMillis(0)),
        "with two clocks, the lower one applies"
    );
}

/// T14: two of five clocks may be wrong, including the leader's, while only two followers have responded. The
/// median of those three is then wrong. (Regression, found by simulator seed 73.)
#[test] // Covers T14.
fn minority_of_wrong_clocks_does_not_advance_log_time() {
    let expected = (WALL, UnixMillis(0));
    let ahead = WALL.plus(YEAR_MS);
    assert_eq!(timestamp_with(5, ahead, &[ahead, WALL]), expected);
    assert_eq!(timestamp_with(5, ahead, &[ahead, WALL, WALL]), expected);
    assert_eq!(
        timestamp_with(5, WALL, &[UnixMillis(5), WALL, WALL]),
        expected,
        "one slow clock does not hold back log time"
    );
}

/// T11: a branch prepared under another coordinator gets no response, not even `Undecided`.
#[test] // Covers T11.
fn a_foreign_inquiry_is_ignored() {
    let mut bench = serving();
    let foreign = SessionRequest::Inquire {
        branch: branch(1),
        resource: DATABASE,
        cluster_id: ClusterId([8; 16]),
        deadline: WALL,
    };
    assert_eq!(bench.send_request(foreign), StepOutput::default());
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::ForeignClusterId]);
}

/// A20: inquiries are never rejected, so no session limit applies. Beyond a per-transaction limit, a session
/// that invents thousands of executions gets `Undecided`. All other branches get the logged outcome.
#[test] // Covers A20.
fn the_inquiries_that_wait_for_one_abort_are_bounded() {
    let mut bench = serving();
    bench.wait(31_000_000);
    let execution = |number: usize| BranchId {
        execution: ExecutionId(number as u64),
        ..branch(1)
    };
    let first = bench.send_request(inquire(execution(0), WALL));
    for number in 1..MAX_INQUIRIES {
        assert_eq!(
            bench.send_request(inquire(execution(number), WALL)).responses,
            vec![]
        );
    }
    let beyond = execution(MAX_INQUIRIES);
    assert_eq!(
        bench.send_request(inquire(beyond, WALL)).responses,
        [inquiry_response(beyond, InquiryResult::Undecided)]
    );
    let expected: Vec<_> = (0..MAX_INQUIRIES)
        .map(|number| inquiry_response(execution(number), InquiryResult::Aborted))
        .collect();
    assert_eq!(bench.sync(&first).responses, expected);
}

/// A20: requests parked at a new leader are bounded in bytes too, and closing a session frees its share.
#[test] // Covers A20.
fn parked_requests_are_bounded_in_bytes() {
    let mut bench = ReplicaFixture::fresh(3);
    let command = abort().encode();
    bench.replica.config.limits.max_queue_bytes = 2 * command.len();
    bench.lead();
    let mut send = |number, session| {
        let request = SessionRequest::Decide {
            request: RequestId(number),
            command: command.clone(),
            hints: RoutingHints::NONE,
            report: EncodedReport::NONE,
        };
        bench.send_request_as(session, request).responses
    };
    assert_eq!(send(1, SESSION), vec![]);
    assert_eq!(send(2, SessionId(6)), vec![]);
    let rejection = Rejection::Overloaded {
        what: "requests queued at the leader".to_string(),
    };
    assert_eq!(send(3, SESSION), [rejected(3, rejection)]);
    bench.step(ReplicaInput::SessionClosed(SessionId(6)));
    let request = SessionRequest::Decide {
        request: RequestId(4),
        command,
        hints: RoutingHints::NONE,
        report: EncodedReport::NONE,
    };
    assert_eq!(bench.send_request(request).responses, vec![]);
}
