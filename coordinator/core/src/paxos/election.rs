//! Leader election: timeouts and pre-vote.
//!
//! A replica that has not heard from a leader within its randomized timeout asks whether a quorum would
//! promise. Replicas deny the pre-vote while they are in contact with a leader that has a quorum. A denial
//! changes no state, so a partitioned replica does not raise ballots. The candidate's log need not be up to
//! date: the winner fetches missing decided slots before it proposes. The cluster thus makes progress even if
//! only a lagging replica can reach a quorum (Omni-Paxos, section 3).

use super::members::Membership;
use crate::random::Random;
use crate::time::Timestamp;
use alloc::collections::BTreeSet;
use synod_proto::ids::ReplicaId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Interval between the leader's heartbeats, in microseconds.
    pub heartbeat_us: u64,
    /// Minimum time without a leader before a follower starts an election, in microseconds.
    pub min_election_timeout_us: u64,
    /// Maximum election timeout, in microseconds. A leader that cannot reach a quorum for this long steps
    /// down.
    pub max_election_timeout_us: u64,
}

impl Default for Timing {
    /// A heartbeat every 50 ms, and an election timeout of 250 to 500 ms.
    fn default() -> Self {
        Self {
            heartbeat_us: 50_000,
            min_election_timeout_us: 250_000,
            max_election_timeout_us: 500_000,
        }
    }
}

/// A replica's election state.
#[derive(Clone, Debug, Hash)]
pub(crate) struct ElectionState {
    /// When to start an election, unless a leader makes contact first.
    pub(crate) deadline: Timestamp,
    /// Time of the last message from a leader that has a quorum.
    leader_contact_at: Option<Timestamp>,
    /// Pre-vote counter. It starts at a random value, so that responses to a previous process do not count.
    attempt: u64,
    granted: BTreeSet<ReplicaId>,
    /// Highest round seen. The next ballot exceeds it.
    pub(crate) max_round: u64,
}

impl ElectionState {
    pub(crate) fn new(random: &mut Random, max_round: u64) -> Self {
        Self {
            deadline: Timestamp(u64::MAX),
            leader_contact_at: None,
            attempt: random.next_u64() >> 1,
            granted: BTreeSet::new(),
            max_round,
        }
    }

    /// Restarts the timer with a new random timeout. Also called at startup, so that downtime does not count.
    pub(crate) fn reset_timer(&mut self, now: Timestamp, timing: &Timing, random: &mut Random) {
        self.granted.clear();
        self.deadline =
            now.plus(random.between(timing.min_election_timeout_us, timing.max_election_timeout_us));
    }

    /// Schedules an early election after the leader stepped down, with jitter so that replicas do not
    /// collide.
    pub(crate) fn expedite_election(&mut self, now: Timestamp, timing: &Timing, random: &mut Random) {
        self.leader_contact_at = None;
        let soon = now.plus(random.between(0, timing.heartbeat_us));
        self.deadline = self.deadline.min(soon);
    }

    pub(crate) fn on_leader_contact(&mut self, now: Timestamp, timing: &Timing, random: &mut Random) {
        self.leader_contact_at = Some(now);
        self.reset_timer(now, timing, random);
    }

    /// Returns whether to grant a pre-vote.
    pub(crate) fn would_promise(&self, now: Timestamp, timing: &Timing) -> bool {
        self.leader_contact_at
            .is_none_or(|at| now.since(at) >= timing.min_election_timeout_us)
    }

    pub(crate) fn observe_round(&mut self, round: u64) {
        self.max_round = self.max_round.max(round);
    }

    /// Starts a pre-vote, granted by this replica itself, and returns its number.
    pub(crate) fn begin_attempt(
        &mut self,
        own: ReplicaId,
        now: Timestamp,
        timing: &Timing,
        random: &mut Random,
    ) -> u64 {
        self.reset_timer(now, timing, random);
        self.attempt += 1;
        self.granted = BTreeSet::from([own]);
        self.attempt
    }

    /// Counts a granted pre-vote. Returns whether it completes a quorum.
    pub(crate) fn on_granted(&mut self, attempt: u64, from: ReplicaId, members: &Membership) -> bool {
        if attempt != self.attempt || self.granted.is_empty() || self.has_quorum(members) {
            return false;
        }
        self.granted.insert(from);
        self.has_quorum(members)
    }

    /// Returns whether a quorum would promise. This replica's own grant may suffice.
    pub(crate) fn has_quorum(&self, members: &Membership) -> bool {
        members.is_quorum(&self.granted)
    }
}
