//! Failover without waiting (L12): followers replace a leader that is known to be gone at once, and tell the sessions as soon
//! as they have.
//!
//! A leader is *gone* if it has announced that it steps down, or if its connection has closed and its address refuses a new one.
//! A closed connection alone proves nothing, because a proxy or an expired certificate can close it too. Even a refusal only
//! starts a pre-vote, which the replicas that still hear the leader deny.
//!
//! The followers learn of it at almost the same time, so they take *turns* to stand, in the order of their ids. A follower that
//! has not noticed yet denies the pre-vote. But whichever stands last finds that all others have forgotten the leader.
//!
//! Meanwhile the sessions look for the next leader. A replica *holds* their `Attach` until it knows that leader. Each session
//! thus needs one attempt, instead of polling replicas that are busy with an election.

use super::{PaxosRole, Replica};
use crate::effects::{Effects, Unsynced};
use crate::time::{Now, Timestamp};
use synod_proto::ids::ReplicaId;

/// Time before the first turn, in which the other followers usually notice too, in microseconds.
const FIRST_TURN_US: u64 = 1_000;

/// A turn needs only the time for a pre-vote to arrive, because a follower that grants one postpones its own.
const TURNS_PER_HEARTBEAT: u64 = 5;

/// Number of heartbeat intervals without a message, after which a follower no longer redirects an `Attach` to its leader.
const SUSPECT_AFTER_HEARTBEATS: u64 = 2;

/// Time after the last message of a leader until which an `Attach` is held, in microseconds. It covers an election with the
/// default timeouts, and ends before a session's probe times out. A replica that is cut off for longer delays no session.
const HOLD_US: u64 = 750_000;

impl Replica {
    pub(super) fn on_peer_refused(&mut self, now: Now, peer: ReplicaId) {
        if self.leader() == Some(peer) && peer != self.config.replica && !self.peers.has_connection(peer) {
            self.on_leader_gone(now, peer);
        }
    }

    /// Forgets the leader that this replica follows, and schedules its turn to stand.
    pub(super) fn on_leader_gone(&mut self, now: Now, leader: ReplicaId) {
        let voters = self.members.voters();
        let earlier = voters.range(..self.config.replica).filter(|one| **one != leader);
        // A replica that lags would have to catch up before it could serve.
        let passed_count = if self.is_catching_up(now) { voters.len() } else { 0 };
        let turn = (earlier.count() + passed_count) as u64;
        let delay_us = FIRST_TURN_US + turn * self.config.timing.heartbeat_us / TURNS_PER_HEARTBEAT;
        self.role = PaxosRole::Follower { leader: None };
        self.election.expedite(now.monotonic.plus(delay_us));
    }

    /// Returns whether this replica expects another leader soon, and therefore holds an `Attach`.
    pub(super) fn awaits_successor(&self, now: Now) -> bool {
        let suspect_after_us = SUSPECT_AFTER_HEARTBEATS * self.config.timing.heartbeat_us;
        let lacks_leader = match self.role {
            PaxosRole::Leader(_) => false,
            PaxosRole::Follower { leader: Some(_) } => {
                !self.election.has_leader_contact(now.monotonic, suspect_after_us)
            }
            PaxosRole::Follower { leader: None } | PaxosRole::Candidate(_) => true,
        };
        lacks_leader
            && self
                .hold_deadline()
                .is_some_and(|deadline| now.monotonic < deadline)
    }

    pub(super) fn hold_deadline(&self) -> Option<Timestamp> {
        Some(self.election.led_at()?.plus(HOLD_US))
    }

    /// Handles the held requests, once this replica knows a leader or no longer expects one.
    pub(super) fn release_held(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        if self.held.is_empty() || self.awaits_successor(now) {
            return;
        }
        for (session, (principal, request)) in core::mem::take(&mut self.held) {
            self.on_request(now, (session, &principal), request, effects);
        }
    }
}
