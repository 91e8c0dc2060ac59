//! Tests of the deadlock detector (T28).

use super::locks::{LEASE, grant, lock_request};
use super::*;
use crate::leader::MAX_REPORTS_PER_SESSION;
use synod_proto::deadlock::{
    ClaimReport, Cycle, CycleWait, MAX_CYCLE_WAITS, Wait, WaitKind, WaitReport, WaitTarget,
};
use synod_proto::ids::ClaimId;
use synod_proto::locks::{LockClaim, LockCommand, LockMode, LockServiceRequest};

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
        target: WaitTarget::Database(DATABASE.into(), WaitKind::Lock),
        blocker: txn(blocker),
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

#[test] // Covers T28.
fn youngest_transaction_of_a_cycle_is_its_only_victim_and_nothing_is_logged() {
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

#[test] // Covers T28.
fn wait_that_has_ended_closes_no_cycle() {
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

#[test] // Covers T28.
fn deadlock_that_outlasts_its_notification_is_detected_again() {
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

#[test] // Covers T28.
fn each_cycle_through_parallel_calls_has_a_victim() {
    let mut bench = serving();
    for other in [3, 4] {
        bench.send_request_as(SessionId(2), report(branch_of(txn(2), other), Some(txn(other))));
        waits_for(&mut bench, other, 1);
    }
    let victims = [3, 4].map(|number| victim(number, cycle([1, 2, number])));
    assert_eq!(waits_for(&mut bench, 1, 2), StepOutput::responses(victims.into()));
}

#[test] // Covers T28.
fn cycles_of_one_and_of_a_hundred_transactions_are_found() {
    for length in [1, 100] {
        let mut bench = serving();
        for waiter in 1..length {
            waits_for(&mut bench, waiter, waiter + 1);
        }
        let described = cycle((1..=length).take(MAX_CYCLE_WAITS));
        assert_eq!(waits_for(&mut bench, length, 1), only(victim(length, described)));
    }
}

#[test] // Covers T28.
fn session_can_neither_withdraw_nor_crowd_out_the_waits_of_another() {
    let mut bench = serving();
    waits_for(&mut bench, 1, 2);
    bench.send_request_as(SessionId(9), report(branch_of(txn(1), 1), None));
    for call in (2..).take(MAX_REPORTS_PER_SESSION) {
        bench.send_request_as(SessionId(9), report(branch_of(txn(9), call), Some(txn(1))));
    }
    assert_eq!(waits_for(&mut bench, 9, 9), StepOutput::default());
    assert_eq!(waits_for(&mut bench, 2, 1), only(victim(2, cycle([1, 2]))));
}

// ---- fenced locks ----

const EXCLUSIVE: LockMode = LockMode::Exclusive;

/// Makes a claim, whose id is the transaction's number followed by one more digit, and returns the victims of its report.
fn claims(bench: &mut ReplicaFixture, id: u64, names: &str, mode: LockMode) -> Vec<OutgoingResponse> {
    let claim = LockClaim {
        lease: LEASE,
        id: ClaimId(id),
        names: names
            .split(' ')
            .map(|name| name.parse().expect("a name"))
            .collect(),
        mode,
        waits: true,
        value: None,
    };
    change_locks(bench, LockCommand::Claim(claim));
    report_claim(bench, id)
}

fn change_locks(bench: &mut ReplicaFixture, command: LockCommand) {
    bench.request_and_sync(
        SessionId(0),
        lock_request(1, LockServiceRequest::Command(command)),
    );
}

fn report_claim(bench: &mut ReplicaFixture, id: u64) -> Vec<OutgoingResponse> {
    let report = ClaimReport {
        gtid: txn(id / 10),
        lease: LEASE,
        claim: ClaimId(id),
    };
    bench
        .send_request_as(SessionId(id / 10), SessionRequest::Claimed(report))
        .responses
}

/// Returns the notification of a victim that waits for a fenced lock. A wait without a name is for a row.
fn lock_victim(number: u64, waits: &[(&str, u64)]) -> Vec<OutgoingResponse> {
    let wait = |&(name, blocker): &(&str, u64)| CycleWait {
        target: name.parse().map_or(
            WaitTarget::Database(DATABASE.into(), WaitKind::Lock),
            WaitTarget::FencedLock,
        ),
        blocker: txn(blocker),
    };
    let (branch, cycle) = (
        txn(number).placeholder_branch(),
        Cycle(waits.iter().map(wait).collect()),
    );
    vec![sent_to(
        SessionId(number),
        SessionResponse::Deadlock { branch, cycle },
    )]
}

fn with_lease() -> ReplicaFixture {
    serving_after(&[grant()]).0
}

#[test] // Covers T28.
fn locks_in_opposite_order_have_one_victim() {
    let mut bench = with_lease();
    for (id, name) in [(10, "a"), (20, "b"), (21, "a"), (30, "a")] {
        assert_eq!(claims(&mut bench, id, name, EXCLUSIVE), []);
    }
    assert_eq!(
        claims(&mut bench, 11, "b", EXCLUSIVE),
        lock_victim(2, &[("a", 1), ("b", 2)])
    );
    for id in [10, 11, 20, 21, 30] {
        assert_eq!(report_claim(&mut bench, id), []);
    }
}

#[test] // Covers T28.
fn waiter_for_the_lock_is_the_victim_of_a_cycle_with_a_row_even_if_it_is_older() {
    let mut bench = with_lease();
    claims(&mut bench, 20, "a", EXCLUSIVE);
    claims(&mut bench, 10, "a", EXCLUSIVE);
    assert_eq!(
        waits_for(&mut bench, 2, 1).responses,
        lock_victim(1, &[("a", 2), ("", 1)])
    );
}

#[test] // Covers T28.
fn wait_for_a_lock_follows_it_to_its_next_holder() {
    let mut bench = with_lease();
    for id in [10, 20, 30] {
        claims(&mut bench, id, "a", EXCLUSIVE);
    }
    assert_eq!(
        waits_for(&mut bench, 2, 3).responses,
        [],
        "the lock's queue alone is no cycle"
    );
    change_locks(&mut bench, LockCommand::Release(LEASE, ClaimId(10)));
    assert_eq!(
        waits_for(&mut bench, 1, 3).responses,
        [],
        "the previous holder blocks no waiter"
    );
    assert_eq!(report_claim(&mut bench, 20), lock_victim(3, &[("a", 2), ("", 3)]));
}

#[test] // Covers T28.
fn claim_waits_for_every_shared_holder_and_for_what_blocks_the_first_in_its_queue() {
    let mut bench = with_lease();
    claims(&mut bench, 10, "a", LockMode::Shared);
    claims(&mut bench, 20, "a", LockMode::Shared);
    claims(&mut bench, 30, "a b", EXCLUSIVE);
    claims(&mut bench, 40, "b", EXCLUSIVE);
    assert_eq!(
        waits_for(&mut bench, 2, 4).responses,
        lock_victim(4, &[("a", 2), ("", 4)])
    );
}

#[test] // Covers T28.
fn semaphore_blocks_only_while_all_of_its_holders_wait() {
    let mut bench = with_lease();
    for id in [10, 20, 30] {
        claims(&mut bench, id, "a", LockMode::Permit { of: 2 });
    }
    assert_eq!(waits_for(&mut bench, 1, 3).responses, []);
    assert_eq!(
        waits_for(&mut bench, 2, 3).responses,
        lock_victim(3, &[("a", 2), ("", 3)])
    );
}

#[test] // Covers T28.
fn parts_of_one_transaction_may_take_turns_with_a_lock() {
    let mut bench = with_lease();
    claims(&mut bench, 10, "a", EXCLUSIVE);
    assert_eq!(claims(&mut bench, 11, "a", EXCLUSIVE), []);
}
