//! Learning decided slots: from the leader's announcements, by catching up from peers, and by repairing
//! unreadable records from what peers accepted.

use super::{IgnoreReason, PaxosRole, Replica};
use crate::effects::{Effects, Fetch, Notice, Unsynced};
use crate::paxos::learner::MAX_CATCH_UP_BYTES;
use crate::paxos::{Ballot, PeerMessage, Slot};
use crate::time::Now;
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::ids::ReplicaId;

/// Maximum number of slots in one catch-up response.
pub(super) const MAX_CATCH_UP_SLOTS: u64 = 1024;

impl Replica {
    /// Defers the decided prefix announced with an `Accept` to the next step, as if a later message had
    /// carried it. Applying takes as long as a fast disk needs to write the entry, and nothing waits for it.
    pub(super) fn defer_decided(&mut self, ballot: Ballot, up_to: Slot) {
        if up_to > self.acceptor.meta().decided_up_to {
            self.deferred = self.deferred.max(Some((ballot, up_to)));
        }
    }

    pub(super) fn apply_deferred(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        if let Some((ballot, up_to)) = self.deferred.take() {
            self.on_leader_decided_prefix(now, ballot, up_to, effects);
        }
    }

    pub(super) fn on_leader_decided_prefix(
        &mut self,
        now: Now,
        ballot: Ballot,
        up_to: Slot,
        effects: &mut Effects<Unsynced>,
    ) {
        if matches!(self.role, PaxosRole::Leader(_)) {
            return;
        }
        self.announced_up_to = up_to;
        self.advance_following(ballot, up_to, effects);
        self.follow_members(now, effects);
        self.on_peer_decided_prefix(now, ballot.replica, up_to, effects);
    }

    /// Requests missing slots if a peer has a longer decided prefix.
    pub(super) fn on_peer_decided_prefix(
        &mut self,
        now: Now,
        peer: ReplicaId,
        up_to: Slot,
        effects: &mut Effects<Unsynced>,
    ) {
        let above = self.acceptor.meta().decided_up_to;
        if peer == self.config.replica || !self.is_writable() || self.checkpoints.is_storing_chunk() {
            return;
        }
        let others: Vec<ReplicaId> = self.others().collect();
        if let Some(target) = self.learner.next_peer(peer, up_to, above, &others, now.monotonic) {
            let (target, request) = self.checkpoints.next_request(target, above);
            effects.send_early(target, request);
        }
    }

    /// Asks all peers for decided slots while there is no leader. A voter learns the decided prefix from
    /// pre-vote responses, but a learner must ask, since it may have been removed. So must a replica that
    /// cannot read its own admission, since no leader may be electable without it.
    ///
    /// During a snapshot transfer, retries an overdue chunk instead, as a leader's heartbeat would.
    pub(super) fn poll_for_decided(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        if let Some((sender, slot)) = self.checkpoints.awaited_snapshot() {
            return self.on_peer_decided_prefix(now, sender, slot, effects);
        }
        let must_ask = self.is_relearning || self.members.learners().contains(&self.config.replica);
        if must_ask && !self.checkpoints.is_storing_chunk() {
            let above = self.acceptor.meta().decided_up_to;
            for peer in self.others() {
                effects.send_early(peer, PeerMessage::CatchUp { above });
            }
        }
    }

    pub(super) fn on_catch_up(&mut self, from: ReplicaId, above: Slot, effects: &mut Effects<Unsynced>) {
        let decided_up_to = self.acceptor.meta().decided_up_to;
        if above >= decided_up_to {
            return self.ignore(IgnoreReason::StaleSlot);
        }
        let first = above.next();
        if self.acceptor.is_compacted(first) && self.acceptor.value(first).is_none() {
            return self.send_chunk(from, None, effects);
        }
        self.send_decided(from, first, decided_up_to, effects);
    }

    fn send_decided(&self, to: ReplicaId, first: Slot, up_to: Slot, effects: &mut Effects<Unsynced>) {
        let up_to = Slot(up_to.0.min(first.0 + MAX_CATCH_UP_SLOTS - 1));
        let is_for_repair = false;
        self.send_or_fetch(
            Fetch {
                to,
                first,
                up_to,
                is_for_repair,
            },
            effects,
        );
    }

    /// Sends a peer as many decided values as fit in one response, from memory or else from disk.
    fn send_or_fetch(&self, fetch: Fetch, effects: &mut Effects<Unsynced>) {
        let Fetch { to, first, up_to, .. } = fetch;
        let mut values = Vec::new();
        let mut bytes = 0;
        let mut slot = first;
        while slot <= up_to && bytes < MAX_CATCH_UP_BYTES {
            let Some((_, value)) = self.acceptor.value(slot) else {
                break;
            };
            bytes += value.len();
            values.push(value.clone());
            slot = slot.next();
        }
        if values.is_empty() {
            return effects.fetch(fetch);
        }
        let decided_up_to = self.acceptor.meta().decided_up_to;
        let message = PeerMessage::Decided {
            first,
            values,
            decided_up_to,
        };
        effects.send_early(to, message);
    }

    pub(super) fn on_fetched(
        &mut self,
        fetch: Fetch,
        values: Option<Vec<Bytes>>,
        effects: &mut Effects<Unsynced>,
    ) {
        if values.is_none() && self.acceptor.is_compacted(fetch.first) {
            // The slot has been compacted meanwhile. A peer that still needs it retries and gets a snapshot.
            return;
        }
        if fetch.to == self.config.replica {
            return self.on_scrubbed(fetch.first, values.map_or(0, |values| values.len()), effects);
        }
        let decided_up_to = self.acceptor.meta().decided_up_to;
        let Some(mut values) = values else {
            if !fetch.is_for_repair {
                self.start_repair(fetch.to, fetch.first, effects);
            }
            return;
        };
        // These slots are readable after all, so cancel their repair.
        let read = fetch.first..Slot(fetch.first.0 + values.len() as u64);
        self.repairs.retain(|slot, _| !read.contains(slot));
        let mut bytes = 0;
        values.retain(|value| {
            let fits = bytes < MAX_CATCH_UP_BYTES;
            bytes += value.len();
            fits
        });
        let message = PeerMessage::Decided {
            first: fetch.first,
            values,
            decided_up_to,
        };
        effects.send_early(fetch.to, message);
    }

    pub(super) fn on_decided(
        &mut self,
        now: Now,
        from: ReplicaId,
        first: Slot,
        values: Vec<Bytes>,
        decided_up_to: Slot,
        effects: &mut Effects<Unsynced>,
    ) {
        if !self.is_writable() {
            return self.ignore(IgnoreReason::NotWritable);
        }
        let repaired = self.repairs.keys().filter_map(|slot| {
            let index = usize::try_from(slot.0.checked_sub(first.0)?).ok()?;
            Some((*slot, values.get(index)?.clone()))
        });
        for (slot, value) in repaired.collect::<Vec<_>>() {
            self.finish_repair(slot, value, effects);
        }
        // A leader knows every decided slot or has it in flight.
        if matches!(self.role, PaxosRole::Leader(_)) {
            return self.ignore(IgnoreReason::StaleSlot);
        }
        let known_up_to = self.acceptor.meta().decided_up_to;
        let mut slot = first;
        for value in values {
            let next = self.acceptor.meta().decided_up_to.next();
            if slot > next {
                return self.ignore(IgnoreReason::Discontinuous);
            }
            if slot == next {
                self.acceptor.learn(slot, value);
                self.advance_known(effects);
                self.follow_members(now, effects);
            }
            slot = slot.next();
        }
        // Two peers may respond to one request. Only a response that makes progress triggers the next
        // request; otherwise each would start its own chain.
        if self.acceptor.meta().decided_up_to > known_up_to {
            self.learner.on_response();
        }
        self.on_peer_decided_prefix(now, from, decided_up_to, effects);
        self.check_phase_one(now, effects);
    }

    // ---- repair of records corrupted at runtime ----

    /// Starts repairing an unreadable decided slot that `wanted_by` needs, by querying the other replicas.
    /// They are queried again only when `wanted_by` retries or one of them reconnects.
    pub(super) fn start_repair(&mut self, wanted_by: ReplicaId, slot: Slot, effects: &mut Effects<Unsynced>) {
        if !self.is_writable() {
            return self.ignore(IgnoreReason::NotWritable);
        }
        let is_retry = (self.repairs.get(&slot)).is_some_and(|repair| repair.wanted_by.contains(&wanted_by));
        if is_retry && wanted_by != self.config.replica {
            // Possibly no other replica has the value. A snapshot of the state after the slot works too.
            match slot <= self.checkpoints.up_to {
                true => self.send_chunk(wanted_by, None, effects),
                false => self.checkpoints.is_wanted = true,
            }
        }
        // A peer catches up from one slot at a time, so it no longer needs what it requested earlier.
        self.repairs.retain(|other, repair| {
            *other == slot || !repair.wanted_by.remove(&wanted_by) || !repair.wanted_by.is_empty()
        });
        self.repairs.entry(slot).or_default().wanted_by.insert(wanted_by);
        for peer in self.others() {
            effects.send_early(peer, PeerMessage::Repair { slot });
        }
    }

    /// Resends the repair requests to a peer that reconnected and may have missed them.
    pub(super) fn resend_repairs(&self, peer: ReplicaId, effects: &mut Effects<Unsynced>) {
        for slot in self.repairs.keys().copied() {
            effects.send_early(peer, PeerMessage::Repair { slot });
        }
    }

    pub(super) fn on_repair_request(&mut self, from: ReplicaId, slot: Slot, effects: &mut Effects<Unsynced>) {
        // A replica that cannot read its record must not respond as if it had accepted nothing.
        if self.acceptor.has_lost(slot)
            || self.acceptor.is_compacted(slot)
            || self.repairs.contains_key(&slot)
        {
            return self.ignore(IgnoreReason::LostSlot);
        }
        if slot <= self.acceptor.meta().decided_up_to {
            let fetch = Fetch {
                to: from,
                first: slot,
                up_to: slot,
                is_for_repair: true,
            };
            return self.send_or_fetch(fetch, effects);
        }
        // A replica that may have lost accepted values must not report that it accepted nothing.
        if !self.may_participate() {
            return;
        }
        let held = self.acceptor.value(slot);
        let accepted = held.map(|(ballot, value)| (ballot, value.clone()));
        effects.send_gated(from, PeerMessage::RepairResponse { slot, accepted });
    }

    pub(super) fn on_repair_response(
        &mut self,
        from: ReplicaId,
        slot: Slot,
        accepted: Option<(Ballot, Bytes)>,
        effects: &mut Effects<Unsynced>,
    ) {
        let Some(repair) = self.repairs.get_mut(&slot) else {
            return self.ignore(IgnoreReason::StaleResponse);
        };
        if let Some(value) = repair.on_response(from, slot, accepted, &self.members) {
            self.finish_repair(slot, value, effects);
        }
    }

    /// Completes the slot's repair, if one is pending: rewrites the value and sends it to the waiting peers.
    fn finish_repair(&mut self, slot: Slot, value: Bytes, effects: &mut Effects<Unsynced>) {
        if !self.is_writable() {
            return;
        }
        let Some(repair) = self.repairs.remove(&slot) else {
            return;
        };
        self.acceptor.repair(slot, value);
        effects.notice(Notice::SlotRepaired { slot });
        let decided_up_to = self.acceptor.meta().decided_up_to;
        let own = self.config.replica;
        for peer in repair.wanted_by.into_iter().filter(|peer| *peer != own) {
            self.send_decided(peer, slot, decided_up_to, effects);
        }
    }
}
