//! Exhaustive exploration of one transaction: every order of events within small bounds.

use std::collections::BTreeSet;
use synod_simulator::explore::models::TRANSACTION;
use synod_simulator::explore::search::{ExplorationReport, SearchLimits, explore};
use synod_simulator::explore::transaction::{TransactionBounds, TransactionModel};

fn run(bounds: TransactionBounds, max_states: usize) -> ExplorationReport {
    explore(
        &mut TransactionModel::new(bounds),
        SearchLimits::states(max_states),
    )
}

fn explore_completely(bounds: TransactionBounds, min_states: usize) {
    let report = run(bounds, 1_000_000);
    assert_eq!(report.violation, None);
    assert!(
        report.is_complete && report.state_count >= min_states,
        "{report:?}"
    );
}

/// T2, T5, T6: duplicate executions, commit or abort, and the deadline, with every message lost, duplicated
/// or delayed.
#[test]
fn message_faults_only() {
    explore_completely(TRANSACTION, 1_000);
}

/// T6, T7, T8: any session's timer fires at any point: inquiries before and after the deadline, a commit
/// request retried on another stream, an initiator in doubt.
#[test]
fn timer_fires_at_any_point() {
    explore_completely(
        TransactionBounds {
            timer_count: 1,
            wait_count: 1,
            ..TRANSACTION
        },
        100_000,
    );
}

/// The exploration reaches the states that the invariants concern: both outcomes, from each proposer, and an
/// execution that the commit record does not name.
#[test]
fn exploration_reaches_relevant_states() {
    let mut world = TransactionModel::new(TransactionBounds {
        timer_count: 1,
        ..TRANSACTION
    });
    let report = explore(&mut world, SearchLimits::states(1_000_000));
    assert_eq!(report.violation, None);
    let expected = BTreeSet::from([
        "a commit in the log after the deadline",
        "a commit delivered everywhere",
        "a commit in the log",
        "an abort by an inquiry",
        "an abort in the log",
        "an execution that the commit does not name, rolled back",
        "a commit reported to the initiator",
        "an abort reported to the initiator",
    ]);
    assert_eq!(*world.observations(), expected);
}

/// T1, B8, B11: the leader crashes at any point, including during a request; its successor finds whatever
/// reached the log.
#[test]
fn leader_crashes_at_any_point() {
    let death = TransactionBounds {
        leader_crash_count: 1,
        wait_count: 1,
        ..TRANSACTION
    };
    explore_completely(death, 10_000);
    explore_completely(
        TransactionBounds {
            replica_count: 3,
            ..death
        },
        10_000,
    );
}

/// T8, C1, C2: a participant crashes at any point and recovers from its database.
#[test]
fn participant_crashes_at_any_point() {
    let crash = TransactionBounds {
        max_executions: 1,
        crash_count: 1,
        wait_count: 1,
        ..TRANSACTION
    };
    explore_completely(crash, 1_000);
}

/// All faults combined, up to a state limit that suits a test; `explore` goes further.
#[test]
fn all_faults_up_to_state_limit() {
    let bounds = TransactionBounds {
        replica_count: 3,
        timer_count: 1,
        wait_count: 1,
        leader_crash_count: 1,
        crash_count: 1,
        ..TRANSACTION
    };
    let report = run(bounds, 60_000);
    assert_eq!(report.violation, None);
    assert_eq!(report.state_count, 60_000);
}
