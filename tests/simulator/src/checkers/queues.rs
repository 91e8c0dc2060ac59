//! Every queue has a limit, and keeps it.
//!
//! Entries in flight have two limits. A leader proposes nothing new beyond the depth of its pipeline; but it begins
//! with the entries that phase 1 brought, and its barrier. Phase 1 can bring no more than was ever proposed above what
//! the leader knows as decided. The inputs that wait for a process are the simulator's own queue, without a limit in
//! the system. The limit here is far above what arrives during any pause, so that an avalanche of envelopes is found.

use super::{Check, require};
use crate::actors::ActorId;
use crate::host::{Host, Output};
use std::collections::BTreeMap;
use synod_coordinator_core::paxos::{Ballot, Message, Slot};
use synod_coordinator_core::replica::{Limits, PARKED_COUNT_MAX, Queues, RoleName};
use synod_participant_core::session;
use synod_proto::ids::ReplicaId;

/// More inputs than any process finds after a pause.
pub const MAIL_COUNT_MAX: usize = 100_000;

#[derive(Debug, Default)]
pub struct QueueChecker {
    /// The most inputs that ever waited for a process: what arrived while it was paused.
    mail_count_max: usize,
    /// The highest slot that anybody ever proposed in.
    proposed_up_to: Slot,
    /// Each leader's ballot, and the most that may be in flight while it leads.
    leading: BTreeMap<ReplicaId, (Ballot, usize)>,
}

impl QueueChecker {
    /// Mail waits for a process. More than any pause explains is found at the next turn.
    pub fn on_mail(&mut self, count: usize) {
        self.mail_count_max = self.mail_count_max.max(count);
    }

    /// Looks at a replica after its turn.
    pub fn after_turn(&mut self, host: &Host, output: &Output) -> Check {
        // The only voter of a cluster asks nobody to accept.
        self.proposed_up_to = self.proposed_up_to.max(host.store.meta().accepted_up_to);
        if let Some(replica) = host.replica() {
            let status = replica.status();
            let leads = matches!(status.role, RoleName::Leading | RoleName::Serving);
            let leading = leads.then_some((status.ballot, status.decided_up_to));
            self.look(host.id(), leading, replica.queues(), &host.config.limits)?;
        }
        for envelope in &output.envelopes {
            if let Message::Accept { slot, .. } = &envelope.message {
                self.proposed_up_to = self.proposed_up_to.max(*slot);
            }
        }
        Ok(())
    }

    /// `leading`: in which ballot, and what is decided, as the leader knows.
    fn look(
        &mut self,
        id: ReplicaId,
        leading: Option<(Ballot, Slot)>,
        queues: Queues,
        limits: &Limits,
    ) -> Check {
        let mail_count = self.mail_count_max;
        require(mail_count <= MAIL_COUNT_MAX, || {
            format!("{mail_count} inputs waited for one process")
        })?;
        let in_flight_count_max = match leading {
            Some((ballot, decided_up_to)) => {
                self.in_flight_count_max(id, ballot, decided_up_to, queues, limits)
            }
            None => 0,
        };
        let is_bounded = queues.command_count <= limits.queue_count_max
            && queues.command_bytes <= limits.queue_bytes_max
            && queues.parked_count <= PARKED_COUNT_MAX
            && queues.in_flight_count <= in_flight_count_max;
        require(is_bounded, || {
            format!(
                "replica {id}: more waits than may: {queues:?}, {limits:?}; at most {in_flight_count_max} in flight"
            )
        })
    }

    /// The first look at a ballot says what phase 1 brought.
    fn in_flight_count_max(
        &mut self,
        id: ReplicaId,
        ballot: Ballot,
        decided_up_to: Slot,
        queues: Queues,
        limits: &Limits,
    ) -> usize {
        if let Some((known, count_max)) = self.leading.get(&id)
            && *known == ballot
        {
            return *count_max;
        }
        let proposed_count = self.proposed_up_to.0.saturating_sub(decided_up_to.0);
        let brought_max = usize::try_from(proposed_count)
            .unwrap_or(usize::MAX)
            .saturating_add(1);
        let count_max = queues.in_flight_count.min(brought_max).max(limits.pipeline_depth);
        self.leading.insert(id, (ballot, count_max));
        count_max
    }
}

/// Looks at a service's session after the service's turn.
pub fn check_session(id: ActorId, queues: session::Queues, most: session::Queues) -> Check {
    let session::Queues {
        question_count,
        branch_count,
        settled_count,
    } = queues;
    let is_bounded = question_count <= most.question_count
        && branch_count <= most.branch_count
        && settled_count <= most.settled_count;
    require(is_bounded, || {
        format!(
            "service {}: its session holds more than it may: {queues:?}, {most:?}",
            id.0
        )
    })
}

#[cfg(test)]
mod tests {
    use super::{MAIL_COUNT_MAX, QueueChecker, check_session};
    use crate::actors::ActorId;
    use synod_coordinator_core::paxos::{Ballot, Slot};
    use synod_coordinator_core::replica::{Limits, PARKED_COUNT_MAX, Queues};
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

    /// Looks at a leader that knows everything up to slot 10 as decided.
    fn look(checker: &mut QueueChecker, queues: Queues) -> bool {
        let leading = Some((ballot(1), Slot(10)));
        checker.look(ID, leading, queues, &limits()).is_ok()
    }

    fn in_flight(in_flight_count: usize) -> Queues {
        Queues {
            in_flight_count,
            ..Queues::default()
        }
    }

    #[test]
    fn a20_each_queue_is_held_to_its_bound() {
        let Limits {
            queue_count_max,
            queue_bytes_max,
            ..
        } = limits();
        let full = Queues {
            command_count: queue_count_max,
            command_bytes: queue_bytes_max,
            parked_count: PARKED_COUNT_MAX,
            in_flight_count: 4,
        };
        assert!(look(&mut QueueChecker::default(), full));
        for beyond in [
            Queues {
                command_count: queue_count_max + 1,
                ..full
            },
            Queues {
                command_bytes: queue_bytes_max + 1,
                ..full
            },
            Queues {
                parked_count: PARKED_COUNT_MAX + 1,
                ..full
            },
            in_flight(5),
        ] {
            assert!(!look(&mut QueueChecker::default(), beyond), "{beyond:?}");
        }
    }

    /// What phase 1 brought may be more than the pipeline's depth, but nothing joins it.
    #[test]
    fn a20_a_leader_adds_nothing_to_what_phase_one_brought() {
        let mut checker = QueueChecker {
            proposed_up_to: Slot(16),
            ..QueueChecker::default()
        };
        assert!(look(&mut checker, in_flight(7)));
        assert!(look(&mut checker, in_flight(6)));
        assert!(!look(&mut checker, in_flight(8)));
    }

    /// Phase 1 brings nothing that was never proposed: six slots and the barrier.
    #[test]
    fn a20_a_leader_that_begins_with_more_than_was_proposed_is_found() {
        let mut checker = QueueChecker {
            proposed_up_to: Slot(16),
            ..QueueChecker::default()
        };
        assert!(!look(&mut checker, in_flight(8)));
    }

    #[test]
    fn a20_who_does_not_lead_has_nothing_in_flight() {
        let mut checker = QueueChecker::default();
        assert!(checker.look(ID, None, in_flight(1), &limits()).is_err());
    }

    #[test]
    fn a20_a_service_s_session_is_held_to_its_bounds() {
        let most = session::Queues {
            question_count: 3,
            branch_count: 5,
            settled_count: 7,
        };
        let look = |queues| check_session(ActorId(1), queues, most);
        assert_eq!(look(most), Ok(()));
        let beyond = [
            session::Queues {
                question_count: 4,
                ..most
            },
            session::Queues {
                branch_count: 6,
                ..most
            },
            session::Queues {
                settled_count: 8,
                ..most
            },
        ];
        for queues in beyond {
            assert!(look(queues).is_err(), "{queues:?}");
        }
    }

    #[test]
    fn a20_an_avalanche_of_messages_is_found() {
        let mut checker = QueueChecker::default();
        checker.on_mail(MAIL_COUNT_MAX);
        assert!(look(&mut checker, in_flight(1)));
        checker.on_mail(MAIL_COUNT_MAX + 1);
        assert!(!look(&mut checker, in_flight(1)));
    }
}
