//! Checks that every queue stays within its limit.
//!
//! Entries in flight have two limits. A leader proposes nothing new beyond its pipeline depth, but it starts
//! with the entries recovered in phase 1, plus its barrier. Phase 1 cannot recover more than was ever
//! proposed above the leader's decided prefix. The inputs waiting for a process are in the simulator's own
//! queue, which has no limit in the real system. The limit here is far above what arrives during any pause,
//! so that it detects a message storm.

use super::{CheckKind, require};
use crate::actors::ActorId;
use crate::host::{Host, HostOutput};
use std::collections::BTreeMap;
use synod_coordinator_core::paxos::{Ballot, PeerMessage, Slot};
use synod_coordinator_core::replica::{CoreStatus, LeaderQueueLengths, Limits, MAX_PARKED, RoleName};
use synod_participant_core::session;
use synod_proto::ids::ReplicaId;

/// Limit on a process's queued inputs; more than accumulate during any pause.
pub const MAX_QUEUED_INPUTS: usize = 100_000;

#[derive(Debug, Default)]
pub struct QueueChecker {
    /// Largest number of inputs ever queued for one process, typically after a pause.
    peak_queued_inputs: usize,
    /// The highest slot in which any replica has proposed.
    proposed_up_to: Slot,
    /// Each leader's ballot, and its limit on entries in flight.
    leading: BTreeMap<ReplicaId, (Ballot, usize)>,
}

impl QueueChecker {
    /// Records the length of a process's input queue. An excess is reported at the next turn.
    pub fn on_input_queued(&mut self, count: usize) {
        self.peak_queued_inputs = self.peak_queued_inputs.max(count);
    }

    /// Checks a replica's queues after its turn.
    pub fn after_turn(&mut self, host: &Host, status: Option<&CoreStatus>, output: &HostOutput) -> CheckKind {
        // A sole voter sends no accept requests.
        self.proposed_up_to = self.proposed_up_to.max(host.store.meta().accepted_up_to);
        if let Some((replica, status)) = host.replica().zip(status) {
            let leads = matches!(status.role, RoleName::Leading | RoleName::Serving);
            let leading = leads.then_some((status.ballot, status.decided_up_to));
            self.check(host.id(), leading, replica.queues(), &host.config.limits)?;
        }
        for envelope in &output.envelopes {
            if let PeerMessage::Accept { slot, .. } = &envelope.message {
                self.proposed_up_to = self.proposed_up_to.max(*slot);
            }
        }
        Ok(())
    }

    /// Checks the queue lengths. For a leader, `leading` holds its ballot and decided prefix.
    fn check(
        &mut self,
        id: ReplicaId,
        leading: Option<(Ballot, Slot)>,
        queues: LeaderQueueLengths,
        limits: &Limits,
    ) -> CheckKind {
        let input_count = self.peak_queued_inputs;
        require(input_count <= MAX_QUEUED_INPUTS, || {
            format!("{input_count} inputs were queued for one process")
        })?;
        let max_in_flight = match leading {
            Some((ballot, decided_up_to)) => self.max_in_flight(id, ballot, decided_up_to, queues, limits),
            None => 0,
        };
        let is_bounded = queues.command_count <= limits.max_queued_commands
            && queues.command_bytes <= limits.max_queue_bytes
            && queues.parked_count <= MAX_PARKED
            && queues.history_bytes <= limits.max_history_bytes
            && queues.in_flight_count <= max_in_flight;
        require(is_bounded, || {
            format!(
                "replica {id}: a queue exceeds its limit: {queues:?}, {limits:?}; at most \
                 {max_in_flight} in flight"
            )
        })
    }

    /// Returns the limit on entries in flight. The first observation of a ballot shows how many phase 1
    /// recovered.
    fn max_in_flight(
        &mut self,
        id: ReplicaId,
        ballot: Ballot,
        decided_up_to: Slot,
        queues: LeaderQueueLengths,
        limits: &Limits,
    ) -> usize {
        if let Some((known, max_count)) = self.leading.get(&id)
            && *known == ballot
        {
            return *max_count;
        }
        let proposed_count = self.proposed_up_to.0.saturating_sub(decided_up_to.0);
        let max_recovered = usize::try_from(proposed_count)
            .unwrap_or(usize::MAX)
            .saturating_add(1);
        let max_count = queues
            .in_flight_count
            .min(max_recovered)
            .max(limits.pipeline_depth);
        self.leading.insert(id, (ballot, max_count));
        max_count
    }
}

/// Checks the queues of a service's session after the service's turn.
pub fn check_session(
    id: ActorId,
    queues: session::SessionQueueSizes,
    most: session::SessionQueueSizes,
) -> CheckKind {
    let session::SessionQueueSizes {
        request_count,
        branch_count,
        decided_count,
    } = queues;
    let is_bounded = request_count <= most.request_count
        && branch_count <= most.branch_count
        && decided_count <= most.decided_count;
    require(is_bounded, || {
        format!(
            "service {}: a session queue exceeds its limit: {queues:?}, {most:?}",
            id.0
        )
    })
}

#[cfg(test)]
mod tests {
    use super::{MAX_QUEUED_INPUTS, QueueChecker, check_session};
    use crate::actors::ActorId;
    use synod_coordinator_core::paxos::{Ballot, Slot};
    use synod_coordinator_core::replica::{LeaderQueueLengths, Limits, MAX_PARKED};
    use synod_participant_core::session;
    use synod_proto::ids::ReplicaId;

    const ID: ReplicaId = ReplicaId(1);

    fn ballot(round: u64) -> Ballot {
        Ballot {
            round,
            replica: ID,
            start: 1,
        }
    }

    fn limits() -> Limits {
        Limits {
            pipeline_depth: 4,
            ..Limits::default()
        }
    }

    /// Checks a leader whose decided prefix ends at slot 10.
    fn check(checker: &mut QueueChecker, queues: LeaderQueueLengths) -> bool {
        let leading = Some((ballot(1), Slot(10)));
        checker.check(ID, leading, queues, &limits()).is_ok()
    }

    fn in_flight(in_flight_count: usize) -> LeaderQueueLengths {
        LeaderQueueLengths {
            in_flight_count,
            ..LeaderQueueLengths::default()
        }
    }

    #[test] // Covers A20.
    fn each_queue_limit_is_checked() {
        let Limits {
            max_queued_commands,
            max_queue_bytes,
            max_history_bytes,
            ..
        } = limits();
        let full = LeaderQueueLengths {
            command_count: max_queued_commands,
            command_bytes: max_queue_bytes,
            parked_count: MAX_PARKED,
            in_flight_count: 4,
            history_bytes: max_history_bytes,
        };
        assert!(check(&mut QueueChecker::default(), full));
        for beyond in [
            LeaderQueueLengths {
                command_count: max_queued_commands + 1,
                ..full
            },
            LeaderQueueLengths {
                command_bytes: max_queue_bytes + 1,
                ..full
            },
            LeaderQueueLengths {
                parked_count: MAX_PARKED + 1,
                ..full
            },
            LeaderQueueLengths {
                history_bytes: max_history_bytes + 1,
                ..full
            },
            in_flight(5),
        ] {
            assert!(!check(&mut QueueChecker::default(), beyond), "{beyond:?}");
        }
    }

    /// The entries recovered in phase 1 may exceed the pipeline depth, but no new ones are added to them.
    #[test] // Covers A20.
    fn leader_adds_nothing_to_recovered_entries_beyond_pipeline_depth() {
        let mut checker = QueueChecker {
            proposed_up_to: Slot(16),
            ..QueueChecker::default()
        };
        assert!(check(&mut checker, in_flight(7)));
        assert!(check(&mut checker, in_flight(6)));
        assert!(!check(&mut checker, in_flight(8)));
    }

    /// Phase 1 recovers nothing that was never proposed: at most six slots, plus the barrier.
    #[test] // Covers A20.
    fn more_recovered_entries_than_proposed_is_detected() {
        let mut checker = QueueChecker {
            proposed_up_to: Slot(16),
            ..QueueChecker::default()
        };
        assert!(!check(&mut checker, in_flight(8)));
    }

    #[test] // Covers A20.
    fn non_leader_has_nothing_in_flight() {
        let mut checker = QueueChecker::default();
        assert!(checker.check(ID, None, in_flight(1), &limits()).is_err());
    }

    #[test] // Covers A20.
    fn session_queue_limits_are_checked() {
        let most = session::SessionQueueSizes {
            request_count: 3,
            branch_count: 5,
            decided_count: 7,
        };
        let check = |queues| check_session(ActorId(1), queues, most);
        assert_eq!(check(most), Ok(()));
        let beyond = [
            session::SessionQueueSizes {
                request_count: 4,
                ..most
            },
            session::SessionQueueSizes {
                branch_count: 6,
                ..most
            },
            session::SessionQueueSizes {
                decided_count: 8,
                ..most
            },
        ];
        for queues in beyond {
            assert!(check(queues).is_err(), "{queues:?}");
        }
    }

    #[test] // Covers A20.
    fn message_storm_is_detected() {
        let mut checker = QueueChecker::default();
        checker.on_input_queued(MAX_QUEUED_INPUTS);
        assert!(check(&mut checker, in_flight(1)));
        checker.on_input_queued(MAX_QUEUED_INPUTS + 1);
        assert!(!check(&mut checker, in_flight(1)));
    }
}
