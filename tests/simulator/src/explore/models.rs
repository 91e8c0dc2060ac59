//! The bounded models that are explored. Each addresses one question; together they take two or three minutes
//! on one core. Those that are explored completely have deliberately small bounds. The widest are explored to
//! their full depth, but not their full width.

use super::paxos::host::{RoundChoice, SyncTiming};
use super::paxos::{self, InitialState, PaxosModel};
use super::search::{ExplorationReport, SearchLimits, explore};
use super::transaction::{self, TransactionModel};

/// Far above the size of any completely explored model; one that exceeds it has changed.
const MAX_COMPLETE: usize = 20_000_000;

#[derive(Clone, Copy, Debug)]
pub enum ModelBounds {
    /// Three replicas.
    Paxos(paxos::PaxosBounds),
    Transaction(transaction::TransactionBounds),
}

#[derive(Clone, Copy, Debug)]
pub struct BoundedModel {
    pub name: &'static str,
    pub description: &'static str,
    pub bounds: ModelBounds,
    /// Number of states expanded per level; `None` if the model is explored completely.
    pub max_width: Option<usize>,
    /// Whether the exploration takes a minute or more, and therefore runs only on request.
    pub is_long: bool,
}

impl BoundedModel {
    /// Explores the model. One with a width limit stops after at most `max_states` states.
    pub fn explore(&self, max_states: usize) -> ExplorationReport {
        let bound = match self.max_width {
            None => SearchLimits::states(MAX_COMPLETE),
            Some(max_width) => SearchLimits {
                max_states,
                max_width,
            },
        };
        match self.bounds {
            ModelBounds::Paxos(bounds) => explore(&mut PaxosModel::new(bounds), bound),
            ModelBounds::Transaction(bounds) => explore(&mut TransactionModel::new(bounds), bound),
        }
    }
}

/// A leader with a value in flight, and a second replica that takes over.
pub const TAKE_OVER: paxos::PaxosBounds = paxos::PaxosBounds {
    initial_state: InitialState::WithLeader,
    syncs: SyncTiming::Immediate,
    rounds: RoundChoice::Highest,
    election_count: [0, 1, 0],
    heartbeat_count: 0,
    value_count: 1,
    crash_count: 0,
    corruption_count: 0,
};

/// A leader change in which one record is corrupted and a heartbeat announces the decided prefix.
pub const LOST_RECORD: paxos::PaxosBounds = paxos::PaxosBounds {
    heartbeat_count: 1,
    crash_count: 1,
    corruption_count: 1,
    ..TAKE_OVER
};

/// One replica and message faults only: loss, duplication, reordering, and a retry of each call.
pub const TRANSACTION: transaction::TransactionBounds = transaction::TransactionBounds {
    replica_count: 1,
    max_executions: 2,
    timer_count: 0,
    wait_count: 0,
    leader_crash_count: 0,
    crash_count: 0,
    may_be_late: true,
    heal_every: 16,
};

pub fn all() -> Vec<BoundedModel> {
    let rivals = paxos::PaxosBounds {
        initial_state: InitialState::Fresh,
        election_count: [1, 1, 0],
        value_count: 0,
        ..TAKE_OVER
    };
    let transaction = transaction::TransactionBounds {
        timer_count: 1,
        wait_count: 1,
        ..TRANSACTION
    };
    let with_leader_crash = transaction::TransactionBounds {
        leader_crash_count: 1,
        ..transaction
    };
    let everything = paxos::PaxosBounds {
        election_count: [1, 1, 0],
        heartbeat_count: 1,
        value_count: 2,
        crash_count: 1,
        ..TAKE_OVER
    };
    let paxos = |name, description, bounds| BoundedModel {
        name,
        description,
        bounds: ModelBounds::Paxos(bounds),
        max_width: None,
        is_long: false,
    };
    let of_one = |name, description, bounds| BoundedModel {
        name,
        description,
        bounds: ModelBounds::Transaction(bounds),
        max_width: None,
        is_long: false,
    };
    vec![
        paxos(
            "take-over",
            "a leader with one value, and another replica that takes over",
            TAKE_OVER,
        ),
        paxos(
            "take-over-crash",
            "the same, plus one crash of any replica at any step",
            paxos::PaxosBounds {
                crash_count: 1,
                ..TAKE_OVER
            },
        ),
        paxos(
            "take-over-heartbeat",
            "the same, plus one heartbeat that announces the decided prefix",
            paxos::PaxosBounds {
                heartbeat_count: 1,
                ..TAKE_OVER
            },
        ),
        paxos(
            "leader-restart",
            "a leader that crashes and runs for election again while responses to its previous ballot \
             are in flight",
            paxos::PaxosBounds {
                election_count: [1, 0, 0],
                crash_count: 1,
                ..TAKE_OVER
            },
        ),
        // The complete model has 9.7 million states. Exploring them took a minute and found no violation.
        BoundedModel {
            max_width: Some(60_000),
            ..paxos(
                "take-over-corruption",
                "the same without a heartbeat, plus one corrupt record on any replica at any step",
                paxos::PaxosBounds {
                    corruption_count: 1,
                    ..TAKE_OVER
                },
            )
        },
        BoundedModel {
            max_width: Some(10_000),
            ..paxos(
                "lost-record",
                "a takeover, a heartbeat, one crash and one corrupt record",
                LOST_RECORD,
            )
        },
        paxos(
            "rivals-crash",
            "two candidates on empty logs, one crash",
            paxos::PaxosBounds {
                crash_count: 1,
                ..rivals
            },
        ),
        paxos(
            "rivals-unaware",
            "two candidates that know only their own rounds",
            paxos::PaxosBounds {
                rounds: RoundChoice::Own,
                ..rivals
            },
        ),
        BoundedModel {
            is_long: true,
            ..paxos(
                "take-over-two-values",
                "a leader with two values in the pipeline, and another replica that takes over",
                paxos::PaxosBounds {
                    value_count: 2,
                    ..TAKE_OVER
                },
            )
        },
        BoundedModel {
            max_width: Some(4_500),
            ..paxos(
                "everything",
                "two values, two proposers, a heartbeat, one crash",
                everything,
            )
        },
        BoundedModel {
            max_width: Some(6_500),
            ..paxos(
                "slow-syncs",
                "a takeover and a crash, with each write synced at any later time",
                paxos::PaxosBounds {
                    syncs: SyncTiming::AtAnyTime,
                    crash_count: 1,
                    ..TAKE_OVER
                },
            )
        },
        of_one("retries", "duplicate executions, two timers, the deadline", {
            transaction::TransactionBounds {
                timer_count: 2,
                ..transaction
            }
        }),
        of_one(
            "leader-crash",
            "duplicate executions, a timer, the deadline, a leader crash",
            with_leader_crash,
        ),
        of_one(
            "participant-crash",
            "a timer, the deadline, a leader crash, a participant crash",
            transaction::TransactionBounds {
                max_executions: 1,
                crash_count: 1,
                ..with_leader_crash
            },
        ),
        of_one(
            "three-replicas",
            "a timer, the deadline, a leader crash with three replicas",
            transaction::TransactionBounds {
                replica_count: 3,
                max_executions: 1,
                ..with_leader_crash
            },
        ),
        BoundedModel {
            max_width: Some(17_000),
            ..of_one(
                "three-replicas-all",
                "all of the above combined",
                transaction::TransactionBounds {
                    replica_count: 3,
                    crash_count: 1,
                    ..with_leader_crash
                },
            )
        },
    ]
}
