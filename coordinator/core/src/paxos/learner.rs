//! The Paxos learner, which runs on every replica, voting or not. It extends a gap-free prefix of decided
//! values up to the point that the leader announces.
//!
//! A leader's announcement confirms a local record only if that record has the leader's own ballot. A
//! record from any other ballot may hold a losing value, so that slot is fetched. One catch-up request is
//! outstanding at a time, and it is retried after a timeout.

use super::acceptor::Acceptor;
use super::{Ballot, Slot};
use crate::time::Timestamp;
use synod_proto::ids::ReplicaId;

/// Initial timeout of a catch-up request, in microseconds.
pub(crate) const CATCH_UP_TIMEOUT_US: u64 = 200_000;

/// Maximum number of times the timeout doubles (to 3.2 s). On a slow connection, a premature retry causes a
/// duplicate response, which delays the next one.
const MAX_BACKOFF_DOUBLINGS: usize = 4;

/// Maximum bytes of values in one catch-up response. Well below the peer message limit, and small enough that
/// a lagging replica does not delay heartbeats.
pub const MAX_CATCH_UP_BYTES: usize = 512 << 10;

/// The learner's catch-up state.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Learner {
    requested_at: Option<Timestamp>,
    /// Number of consecutive requests without a response.
    timeout_count: usize,
    /// Slots up to here were decided, with their recorded values, before this process started. Only
    /// unreadable ones among them hold up the prefix.
    known_from_disk_up_to: Slot,
}

impl Learner {
    pub(crate) fn new(known_from_disk_up_to: Slot) -> Self {
        Self {
            known_from_disk_up_to,
            ..Self::default()
        }
    }

    /// Returns whether the decided prefix is below what a previous run recorded, because a slot is
    /// unreadable.
    pub(crate) fn is_behind_disk(&self, decided_up_to: Slot) -> bool {
        decided_up_to < self.known_from_disk_up_to
    }

    /// Returns the next slot to mark as decided, given that the leader of `ballot` announced the prefix
    /// `up_to`, if the local record allows it.
    pub(crate) fn next_decided(
        &self,
        acceptor: &Acceptor,
        ballot: Option<Ballot>,
        up_to: Slot,
    ) -> Option<Slot> {
        let next = acceptor.meta().decided_up_to.next();
        let (held, _) = acceptor.value(next)?;
        let is_known = next <= self.known_from_disk_up_to || held == Ballot::DECIDED;
        let is_announced = next <= up_to && Some(held) == ballot;
        (is_known || is_announced).then_some(next)
    }

    /// Returns the replica to ask for missing slots, if a request is due. `peer` announced the decided prefix
    /// `up_to` and is asked first. If it does not respond (it may be unable to read the slot), the others are
    /// asked in turn.
    pub(crate) fn next_peer(
        &mut self,
        peer: ReplicaId,
        up_to: Slot,
        decided_up_to: Slot,
        others: &[ReplicaId],
        now: Timestamp,
    ) -> Option<ReplicaId> {
        if up_to <= decided_up_to {
            return None;
        }
        match self.requested_at {
            Some(_) if self.is_request_pending(now) => return None,
            Some(_) => self.timeout_count += 1,
            None => {}
        }
        self.requested_at = Some(now);
        match self.timeout_count {
            0 => Some(peer),
            count => others.get(count % others.len().max(1)).copied(),
        }
    }

    /// Returns whether a catch-up request is outstanding and has not timed out.
    pub(crate) fn is_request_pending(&self, now: Timestamp) -> bool {
        let timeout_us = CATCH_UP_TIMEOUT_US << self.timeout_count.min(MAX_BACKOFF_DOUBLINGS);
        self.requested_at.is_some_and(|at| now.since(at) < timeout_us)
    }

    /// Records an unusable response, so that another replica is asked.
    pub(crate) fn on_unusable_response(&mut self) {
        self.requested_at = None;
        self.timeout_count += 1;
    }

    /// Records the arrival of a snapshot chunk. The timeout count is kept: only the complete snapshot shows
    /// whether its sender is useful, and the next chunk will take as long.
    pub(crate) fn on_chunk(&mut self) {
        self.requested_at = None;
    }

    /// Records that a request was sent.
    pub(crate) fn on_request_sent(&mut self, now: Timestamp) {
        self.requested_at = Some(now);
    }

    /// Records a response, so that the next request may be sent immediately.
    pub(crate) fn on_response(&mut self) {
        self.requested_at = None;
        self.timeout_count = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::Learner;
    use crate::paxos::acceptor::Acceptor;
    use crate::paxos::durable::RecoveredState;
    use crate::paxos::{Slot, ballot};
    use bytes::Bytes;

    /// L4: `decided_up_to` refers to the sender's ballot; a value accepted in an older ballot may have lost.
    #[test] // Covers L4.
    fn a_value_accepted_in_another_ballot_is_not_taken_as_decided() {
        let mut acceptor = Acceptor::new(RecoveredState::default());
        acceptor.on_accept(ballot(1, 1), Slot(1), &Bytes::from_static(b"stale"));
        let learner = Learner::new(Slot::ZERO);
        assert_eq!(learner.next_decided(&acceptor, Some(ballot(2, 1)), Slot(1)), None);
        assert_eq!(
            learner.next_decided(&acceptor, Some(ballot(1, 1)), Slot(1)),
            Some(Slot(1))
        );
    }

    /// A13: the decided prefix never skips a gap.
    #[test] // Covers A13.
    fn nothing_above_a_gap_is_decided() {
        let mut acceptor = Acceptor::new(RecoveredState::default());
        acceptor.on_accept(ballot(1, 1), Slot(2), &Bytes::from_static(b"above"));
        let learner = Learner::new(Slot::ZERO);
        assert_eq!(learner.next_decided(&acceptor, Some(ballot(1, 1)), Slot(2)), None);
    }
}
