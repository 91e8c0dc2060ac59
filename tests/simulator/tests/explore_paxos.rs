//! Exhaustive exploration of three replicas: every order of events within small bounds.

use std::collections::BTreeSet;
use synod_simulator::explore::models::TAKE_OVER;
use synod_simulator::explore::paxos::host::SyncTiming;
use synod_simulator::explore::paxos::{InitialState, PaxosBounds, PaxosModel};
use synod_simulator::explore::search::{ExplorationReport, SearchLimits, explore};

fn run(bounds: PaxosBounds, max_states: usize) -> ExplorationReport {
    explore(&mut PaxosModel::new(bounds), SearchLimits::states(max_states))
}

/// Explores the complete state space of a leader with a value in flight and a second replica that takes over.
#[test]
fn leader_change_is_explored_completely() {
    let report = run(TAKE_OVER, 100_000);
    assert_eq!(report.violation, None);
    assert!(report.is_complete);
    assert!(report.state_count > 10_000, "{report:?}");
}

/// The exploration reaches the states that the invariants concern: overlapping leaders, competing values,
/// lagging replicas and responses to sessions.
#[test]
fn exploration_reaches_relevant_states() {
    let mut observations = BTreeSet::new();
    let rivals = PaxosBounds {
        initial_state: InitialState::Fresh,
        election_count: [1, 1, 0],
        value_count: 0,
        ..TAKE_OVER
    };
    for bounds in [TAKE_OVER, rivals] {
        let mut world = PaxosModel::new(bounds);
        let report = explore(&mut world, SearchLimits::states(60_000));
        assert_eq!(report.violation, None);
        observations.extend(world.observations().clone());
    }
    let expected = BTreeSet::from([
        "a replica two slots behind",
        "a second leader that decides",
        "a commit reported to a session",
        "two leaders at a time",
        "two values accepted in a slot",
    ]);
    assert_eq!(observations, expected);
}

/// Exploring a model twice gives the same counts: the search depends on neither randomness nor memory
/// addresses.
#[test]
fn exploration_is_deterministic() {
    let sizes = [(); 2].map(|()| {
        let report = run(TAKE_OVER, 20_000);
        (report.state_count, report.transition_count, report.depth)
    });
    assert_eq!(sizes[0], sizes[1]);
}

/// L1, L2: any replica crashes at any step, and its unsynced write is lost or kept.
#[test]
fn crash_during_leader_change() {
    let crash = PaxosBounds {
        crash_count: 1,
        ..TAKE_OVER
    };
    for bounds in [
        crash,
        PaxosBounds {
            syncs: SyncTiming::AtAnyTime,
            ..crash
        },
    ] {
        let report = run(bounds, 30_000);
        assert_eq!(report.violation, None);
        assert!(report.state_count >= 30_000, "{report:?}");
    }
}
