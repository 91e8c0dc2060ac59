//! Leader election: timeouts and pre-vote.
//!
//! A replica that has not heard from a leader within its randomized timeout asks whether a quorum would
//! promise. Replicas deny the pre-vote while they are in contact with a leader that has a quorum. A denial
//! changes no state, so a partitioned replica does not raise ballots. The candidate's log need not be up to
//! date: the winner fetches missing decided slots before it proposes. The cluster thus makes progress even if
//! only a lagging replica can reach a quorum (Omni-Paxos, section 3).
//!
//! On a slow machine, fixed timeouts would depose one live leader after the other. They therefore grow with every
//! round of ballots that no lost connection explains, and decay when the leader is punctual again (L11).

use super::members::Membership;
use crate::random::Random;
use crate::time::Timestamp;
use alloc::collections::BTreeSet;
use core::hash::{Hash, Hasher};
use synod_proto::ids::ReplicaId;
use synod_proto::time::TimeoutScale;

/// Limit on the growth of the election timeouts. By default they then are 2 to 4 s, so that a failover still ends
/// before participants reject new work.
const MAX_TIMEOUT_FACTOR: u32 = 8;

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
#[derive(Clone, Debug)]
pub(crate) struct ElectionState {
    /// The configured timing, with the election timeouts scaled.
    pub(crate) timing: Timing,
    scale: TimeoutScale<MAX_TIMEOUT_FACTOR>,
    /// Highest round that `scale` accounts for.
    scaled_round: u64,
    /// Whether the start of this process or the loss of a peer explains the next round.
    is_round_expected: bool,
    /// When to start an election, unless a leader makes contact first.
    pub(crate) deadline: Timestamp,
    /// Time of the last message from a leader that has a quorum, unless that leader is gone.
    leader_contact_at: Option<Timestamp>,
    /// The same, but it outlasts the leader.
    led_at: Option<Timestamp>,
    /// Pre-vote counter. It starts at a random value, so that responses to a previous process do not count.
    attempt: u64,
    granted: BTreeSet<ReplicaId>,
    /// Highest round seen. The next ballot exceeds it.
    pub(crate) max_round: u64,
}

/// For the model checker, in which any timer may fire at any time: excludes the lengths of the timeouts.
impl Hash for ElectionState {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (
            self.leader_contact_at,
            self.attempt,
            &self.granted,
            self.max_round,
        )
            .hash(state);
    }
}

impl ElectionState {
    pub(crate) fn new(timing: Timing, random: &mut Random, max_round: u64) -> Self {
        Self {
            timing,
            scale: TimeoutScale::default(),
            scaled_round: max_round,
            is_round_expected: true,
            deadline: Timestamp(u64::MAX),
            leader_contact_at: None,
            led_at: None,
            attempt: random.next_u64() >> 1,
            granted: BTreeSet::new(),
            max_round,
        }
    }

    /// Adapts the timeouts to the rounds seen so far. Returns whether they have changed.
    pub(crate) fn scale_timeouts(&mut self, now: Timestamp, configured: &Timing) -> bool {
        if self.max_round > self.scaled_round {
            self.scaled_round = self.max_round;
            if !core::mem::take(&mut self.is_round_expected) {
                self.scale.grow(now);
            }
        }
        let factor = u64::from(self.scale.factor(now));
        let scaled = Timing {
            min_election_timeout_us: configured.min_election_timeout_us * factor,
            max_election_timeout_us: configured.max_election_timeout_us * factor,
            ..*configured
        };
        core::mem::replace(&mut self.timing, scaled) != scaled
    }

    /// Excuses the next round: a crashed leader says nothing about the timeouts.
    pub(crate) fn on_peer_gone(&mut self) {
        self.is_round_expected = true;
    }

    /// Postpones the decay if half the timeouts would have ended the current leadership. `has_contact` returns
    /// whether the leader and its followers have heard from each other within a timeout.
    pub(crate) fn hold_timeouts(&mut self, now: Timestamp, has_contact: impl FnOnce(u64) -> bool) {
        if !has_contact(self.timing.min_election_timeout_us / 2) {
            self.scale.hold(now);
        }
    }

    /// Restarts the timer with a new random timeout. Also called at startup, so that downtime does not count.
    pub(crate) fn reset_timer(&mut self, now: Timestamp, random: &mut Random) {
        self.granted.clear();
        self.deadline = now.plus(random.between(
            self.timing.min_election_timeout_us,
            self.timing.max_election_timeout_us,
        ));
    }

    /// Forgets a leader that is gone, and starts an election at `turn_at` at the latest.
    pub(crate) fn expedite(&mut self, turn_at: Timestamp) {
        self.leader_contact_at = None;
        self.deadline = self.deadline.min(turn_at);
    }

    /// Gives the replica whose pre-vote this one has granted the time to sync its ballot, so that the two do not collide.
    pub(crate) fn give_way(&mut self, now: Timestamp) {
        self.deadline = self.deadline.max(now.plus(self.timing.heartbeat_us));
    }

    pub(crate) fn on_leader_contact(&mut self, now: Timestamp, is_same_leader: bool, random: &mut Random) {
        if let Some(at) = self.leader_contact_at.replace(now)
            && is_same_leader
        {
            self.hold_timeouts(now, |timeout_us| now.since(at) < timeout_us);
        }
        self.led_at = Some(now);
        self.reset_timer(now, random);
    }

    pub(crate) fn has_leader_contact(&self, now: Timestamp, timeout_us: u64) -> bool {
        self.leader_contact_at
            .is_some_and(|at| now.since(at) < timeout_us)
    }

    pub(crate) fn led_at(&self) -> Option<Timestamp> {
        self.led_at
    }

    /// Returns whether to grant a pre-vote.
    pub(crate) fn would_promise(&self, now: Timestamp) -> bool {
        !self.has_leader_contact(now, self.timing.min_election_timeout_us)
    }

    pub(crate) fn observe_round(&mut self, round: u64) {
        self.max_round = self.max_round.max(round);
    }

    /// Starts a pre-vote, granted by this replica itself, and returns its number.
    pub(crate) fn begin_attempt(&mut self, own: ReplicaId, now: Timestamp, random: &mut Random) -> u64 {
        self.reset_timer(now, random);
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
