//! Tests of the deadlock detector (T28).

use super::*;
use crate::leader::MAX_EDGES_PER_SESSION;
use synod_proto::deadlock::{Cycle, CycleWait, MAX_CYCLE_WAITS, Wait, WaitKind, WaitReport};

/// A higher number is a younger transaction. Each reports through the session with its own number.
fn txn(number: u64) -> Gtid {
    at(number, 0)
}

fn lock_of(blocker: Gtid) -> Wait {
    Wait {
        kind: WaitKind::Lock,
        blocker,
    }
}

pub(super) fn report(branch: BranchId, blocker: Option<Gtid>) -> SessionRequest {
    SessionRequest::Waiting(WaitReport {
        branch,
        resource: DATABASE,
        wait: blocker.map(lock_of),
    })
}

fn waits_for(bench: &mut ReplicaFixture, waiter: u64, blocker: u64) -> StepOutput {
    bench.send_request_as(
        SessionId(waiter),
        report(branch_of(txn(waiter), 1), Some(txn(blocker))),
    )
}

fn cycle(blockers: impl IntoIterator<Item = u64>) -> Cycle {
    let wait = |blocker| CycleWait {
        database: DATABASE.into(),
        wait: lock_of(txn(blocker)),
    };
    Cycle(blockers.into_iter().map(wait).collect())
}

fn victim(number: u64, cycle: Cycle) -> OutgoingResponse {
    let branch = branch_of(txn(number), 1);
    sent_to(SessionId(number), SessionResponse::Deadlock { branch, cycle })
}

fn only(response: OutgoingResponse) -> StepOutput {
    StepOutput::responses(vec![response])
}

#[test]
fn t28_youngest_transaction_of_a_cycle_is_its_only_victim_and_nothing_is_logged() {
    let mut bench = serving();
    for (waiter, blocker) in [(4, 1), (3, 1), (1, 2)] {
        assert_eq!(waits_for(&mut bench, waiter, blocker), StepOutput::default());
    }
    assert_eq!(waits_for(&mut bench, 2, 3), only(victim(3, cycle([1, 2, 3]))));
    for (waiter, blocker) in [(3, 1), (1, 2), (2, 3), (4, 1)] {
        assert_eq!(waits_for(&mut bench, waiter, blocker), StepOutput::default());
    }

    // The victim's process decides whether it is too late.
    assert_eq!(
        bench.decide(1, &of(txn(3), commit(&[1]))).last(),
        Some(&committed(1))
    );
    assert_eq!(bench.attempts(txn(3))[0].deadlock, Some(cycle([1, 2, 3])));
}

#[test]
fn t28_wait_that_has_ended_closes_no_cycle() {
    let endings: [fn(&mut ReplicaFixture); 5] = [
        |bench| _ = bench.send_request_as(SessionId(1), report(branch_of(txn(1), 1), None)),
        |bench| _ = waits_for(bench, 1, 3),
        |bench| _ = bench.wait_and_sync(1_000_000),
        |bench| _ = bench.step(ReplicaInput::SessionClosed(SessionId(1))),
        |bench| _ = bench.decide(1, &of(txn(1), abort())),
    ];
    for end in endings {
        let mut bench = serving();
        waits_for(&mut bench, 1, 2);
        end(&mut bench);
        assert_eq!(waits_for(&mut bench, 2, 1), StepOutput::default());
    }
}

#[test]
fn t28_deadlock_that_outlasts_its_notification_is_detected_again() {
    let mut bench = serving();
    let mut detected_at = Vec::new();
    for round in 0..8 {
        waits_for(&mut bench, 1, 2);
        if waits_for(&mut bench, 2, 1) != StepOutput::default() {
            detected_at.push(round);
        }
        bench.wait_and_sync(250_000);
    }
    assert_eq!(detected_at, [0, 4]);
}

#[test]
fn t28_each_cycle_through_parallel_calls_has_a_victim() {
    let mut bench = serving();
    for other in [3, 4] {
        bench.send_request_as(SessionId(2), report(branch_of(txn(2), other), Some(txn(other))));
        waits_for(&mut bench, other, 1);
    }
    let victims = [3, 4].map(|number| victim(number, cycle([1, 2, number])));
    assert_eq!(waits_for(&mut bench, 1, 2), StepOutput::responses(victims.into()));
}

#[test]
fn t28_cycles_of_one_and_of_a_hundred_transactions_are_found() {
    for length in [1, 100] {
        let mut bench = serving();
        for waiter in 1..length {
            waits_for(&mut bench, waiter, waiter + 1);
        }
        let described = cycle((1..=length).take(MAX_CYCLE_WAITS));
        assert_eq!(waits_for(&mut bench, length, 1), only(victim(length, described)));
    }
}

#[test]
fn t28_session_can_neither_withdraw_nor_crowd_out_the_waits_of_another() {
    let mut bench = serving();
    waits_for(&mut bench, 1, 2);
    bench.send_request_as(SessionId(9), report(branch_of(txn(1), 1), None));
    for call in (2..).take(MAX_EDGES_PER_SESSION) {
        bench.send_request_as(SessionId(9), report(branch_of(txn(9), call), Some(txn(1))));
    }
    assert_eq!(waits_for(&mut bench, 9, 9), StepOutput::default());
    assert_eq!(waits_for(&mut bench, 2, 1), only(victim(2, cycle([1, 2]))));
}
