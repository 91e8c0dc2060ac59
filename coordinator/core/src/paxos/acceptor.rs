//! The Paxos acceptor: a replica's durable promises and accepted values.
//!
//! Invariants: the promised ballot never decreases; a value is accepted only in a ballot at least as high as
//! the promise; every change is in the batch that the same step writes, and every message that depends on it
//! is gated behind that batch. See Lamport, *Paxos Made Simple*, section 2.2, P1a.

use super::durable::{DurableMeta, PeerIdentity, RecoveredState, WriteBatch};
use super::{AcceptedValue, Ballot, PeerMessage, Slot};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::ids::{Incarnation, ReplicaId};

/// Number of slots above its decided prefix in which a replica accepts values. This bounds the memory of a
/// lagging replica, which must catch up first. It is far above [`MAX_PIPELINE_DEPTH`], so it never slows a
/// leader.
pub const ACCEPT_WINDOW_SLOTS: u64 = 1024;

/// Maximum number of entries that a leader may have in flight.
pub const MAX_PIPELINE_DEPTH: usize = 64;

const _: () = assert!(ACCEPT_WINDOW_SLOTS >= 4 * MAX_PIPELINE_DEPTH as u64);

/// The result of handling an `Accept`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AcceptResult {
    /// Accepted, now or earlier. Respond after the sync.
    Accepted,
    /// A higher ballot was promised.
    Nack(Ballot),
    /// The slot is beyond the accept window; the replica must catch up first.
    TooFarAhead,
    /// The slot was decided before this process started and its record is lost; it must be learned.
    Lost,
    /// The slot was decided with another value in a later ballot, so the sender's ballot is obsolete.
    Superseded,
    /// The value differs from the one accepted in the same ballot or decided in an earlier one. This violates
    /// the protocol; nothing is accepted.
    Conflict,
}

#[derive(Clone, Debug, Hash)]
pub(crate) struct Acceptor {
    meta: DurableMeta,
    values: BTreeMap<Slot, (Ballot, Bytes)>,
    decided_bytes_held: usize,
    /// The decided prefix on disk. It is ahead of the prefix in `meta` while one of its slots is unreadable.
    /// Writes never lower it, so that a restart does not have to relearn what was already known.
    decided_on_disk_up_to: Slot,
    unreadable: BTreeSet<Slot>,
    /// Decided slots up to here may have been compacted.
    compacted_up_to: Slot,
    unwritten: Vec<AcceptedValue>,
    is_dirty: bool,
}

impl Acceptor {
    pub(crate) fn new(recovered: RecoveredState) -> Self {
        Self {
            decided_on_disk_up_to: recovered.meta.decided_up_to.max(recovered.compacted_up_to),
            meta: recovered.meta,
            values: BTreeMap::new(),
            decided_bytes_held: 0,
            unreadable: recovered.unreadable,
            compacted_up_to: recovered.compacted_up_to,
            unwritten: Vec::new(),
            is_dirty: false,
        }
    }

    /// Loads a value found on disk at startup.
    pub(crate) fn load(&mut self, accepted: AcceptedValue) {
        self.values
            .insert(accepted.slot, (accepted.ballot, accepted.value));
    }

    pub(crate) fn meta(&self) -> &DurableMeta {
        &self.meta
    }

    pub(crate) fn promised(&self) -> Ballot {
        self.meta.promised
    }

    pub(crate) fn unreadable_count(&self) -> usize {
        self.unreadable.len()
    }

    /// Returns whether the slot's record is unreadable, which is not the same as empty.
    pub(crate) fn has_lost(&self, slot: Slot) -> bool {
        self.unreadable.contains(&slot)
    }

    pub(crate) fn compacted_up_to(&self) -> Slot {
        self.compacted_up_to
    }

    /// Returns whether this decided slot may have been compacted.
    pub(crate) fn is_compacted(&self, slot: Slot) -> bool {
        slot <= self.compacted_up_to
    }

    /// Returns whether this slot was decided, but both its record and the state after it are lost locally.
    fn lacks_state_at(&self, slot: Slot) -> bool {
        self.meta.decided_up_to < slot && self.is_compacted(slot)
    }

    /// Returns whether a slot above `up_to` is lost locally, although the disk records it as decided.
    pub(crate) fn lacks_decided_above(&self, up_to: Slot) -> bool {
        let lost = self.unreadable.range(up_to.next()..).next();
        lost.is_some_and(|slot| *slot <= self.decided_on_disk_up_to) || self.lacks_state_at(up_to.next())
    }

    /// Returns a slot's in-memory value and the ballot of its record.
    pub(crate) fn value(&self, slot: Slot) -> Option<(Ballot, &Bytes)> {
        if self.unreadable.contains(&slot) {
            return None;
        }
        self.values.get(&slot).map(|(ballot, value)| (*ballot, value))
    }

    /// Increments the start counter for a new process and returns it.
    pub(crate) fn begin_start(&mut self) -> u64 {
        self.meta.start += 1;
        self.is_dirty = true;
        self.meta.start
    }

    /// Raises the start counter above `start`, a start of this replica that the data directory does not know
    /// about.
    pub(crate) fn advance_start_past(&mut self, start: u64) {
        self.meta.start = self.meta.start.max(start.saturating_add(1));
        self.is_dirty = true;
    }

    pub(crate) fn note_peer(&mut self, peer: ReplicaId, seen: PeerIdentity) {
        if self.meta.peers.insert(peer, seen) != Some(seen) {
            self.is_dirty = true;
        }
    }

    /// Records the new incarnation of a data directory that was rejected.
    pub(crate) fn renew(&mut self, incarnation: Incarnation) {
        self.meta.renewed = Some(incarnation);
        self.is_dirty = true;
    }

    /// Paxos phase 1b. Returns a `Promise` or a `Nack`.
    pub(crate) fn on_prepare(&mut self, ballot: Ballot, above: Slot) -> PeerMessage {
        if ballot < self.meta.promised {
            return PeerMessage::Nack {
                ballot,
                promised: self.meta.promised,
            };
        }
        self.promise(ballot);
        // The candidate catches up to the decided prefix, so it needs no reports below that.
        let from = above.max(self.meta.decided_up_to).next();
        let accepted = self
            .values
            .range(from..)
            .filter(|(slot, _)| !self.unreadable.contains(slot))
            .map(|(slot, (ballot, value))| AcceptedValue {
                slot: *slot,
                ballot: *ballot,
                value: value.clone(),
            })
            .collect();
        PeerMessage::Promise {
            ballot,
            decided_up_to: self.meta.decided_up_to,
            first_retained: self.compacted_up_to.next(),
            accepted,
            unreadable: self.unreadable.range(from..).copied().collect(),
        }
    }

    /// Paxos phase 2b, on a leader's request.
    ///
    /// If the record of a decided slot is lost, this replica accepts no value there and learns it from its
    /// peers instead. It may have learned the lost value without promising the ballot in which it was
    /// decided. A previously deposed leader could then propose another value, which this replica would treat
    /// as decided, now and after every restart. Its acceptance is not needed: a quorum could read the slot
    /// when the leader was elected, and suffices while it stays up.
    pub(crate) fn on_accept(&mut self, ballot: Ballot, slot: Slot, value: &Bytes) -> AcceptResult {
        if ballot < self.meta.promised {
            return AcceptResult::Nack(self.meta.promised);
        }
        if slot.0 > self.meta.decided_up_to.0 + ACCEPT_WINDOW_SLOTS {
            return AcceptResult::TooFarAhead;
        }
        let is_lost = slot <= self.decided_on_disk_up_to && self.unreadable.contains(&slot);
        if is_lost || self.lacks_state_at(slot) {
            return AcceptResult::Lost;
        }
        self.accept(ballot, slot, value)
    }

    /// Paxos phase 2b, on the leader's own acceptor. No window applies: the values that a new leader
    /// re-proposes may fill it, and its own first entry comes on top. A lost record is harmless: the leader's
    /// ballot is newer than every decision on this disk, so it proposes the decided value (P2c).
    pub(crate) fn accept(&mut self, ballot: Ballot, slot: Slot, value: &Bytes) -> AcceptResult {
        if ballot < self.meta.promised {
            return AcceptResult::Nack(self.meta.promised);
        }
        let is_decided = slot <= self.meta.decided_up_to.max(self.decided_on_disk_up_to);
        match self.value(slot) {
            Some((held, held_value)) if is_decided || held >= ballot => {
                if held_value != value {
                    // A learned value does not record the ballot in which it was decided.
                    let is_older = held == Ballot::DECIDED || ballot < held;
                    return if is_older {
                        AcceptResult::Superseded
                    } else {
                        AcceptResult::Conflict
                    };
                }
                self.promise(ballot);
            }
            // Decided and evicted from memory. This response cannot give another value a quorum: every quorum
            // has a member that promised the deciding ballot and rejects lower ones.
            None if slot <= self.meta.decided_up_to => self.promise(ballot),
            _ => {
                self.promise(ballot);
                self.record(slot, ballot, value.clone());
            }
        }
        AcceptResult::Accepted
    }

    /// Records a learned value for the slot after the decided prefix. Its ballot is above all others, so a
    /// candidate that sees this record cannot choose another value.
    pub(crate) fn learn(&mut self, slot: Slot, value: Bytes) {
        self.record(slot, Ballot::DECIDED, value);
    }

    /// Rewrites a decided slot whose record was corrupted since this process started, using a value from
    /// peers.
    pub(crate) fn repair(&mut self, slot: Slot, value: Bytes) {
        if slot > self.meta.decided_up_to || self.values.contains_key(&slot) {
            return;
        }
        self.decided_bytes_held += value.len();
        self.record(slot, Ballot::DECIDED, value);
    }

    /// Rewrites the corrupt record of a decided slot as a learned value. Returns `false` if the value is not
    /// in memory.
    pub(crate) fn rewrite(&mut self, slot: Slot) -> bool {
        let held = self.value(slot).filter(|_| slot <= self.meta.decided_up_to);
        let Some(value) = held.map(|(_, value)| value.clone()) else {
            return false;
        };
        self.record(slot, Ballot::DECIDED, value);
        true
    }

    /// Extends the decided prefix by one slot, whose recorded value is the decided one. This is persisted
    /// with the next batch: if the prefix on disk trails, it is simply learned again.
    pub(crate) fn mark_decided(&mut self, slot: Slot) {
        assert_eq!(
            slot,
            self.meta.decided_up_to.next(),
            "the decided prefix has no gaps"
        );
        self.meta.decided_up_to = slot;
        if let Some((_, value)) = self.values.get(&slot) {
            self.decided_bytes_held += value.len();
        }
    }

    /// Initializes the decided prefix to the slot of the loaded checkpoint. Call it before loading any value.
    pub(crate) fn set_decided_at_start(&mut self, up_to: Slot) {
        self.meta.decided_up_to = up_to;
        self.meta.accepted_up_to = self.meta.accepted_up_to.max(up_to);
    }

    /// Replaces all records up to this slot with an installed snapshot.
    pub(crate) fn install(&mut self, up_to: Slot) {
        assert!(
            up_to > self.meta.decided_up_to,
            "the decided prefix never shrinks"
        );
        self.set_decided_at_start(up_to);
        self.values = self.values.split_off(&up_to.next());
        self.unwritten.retain(|one| one.slot > up_to);
        self.decided_bytes_held = 0;
        self.compact(up_to);
        self.is_dirty = true;
    }

    /// Marks the decided slots up to this one as compacted.
    pub(crate) fn compact(&mut self, up_to: Slot) {
        self.compacted_up_to = self.compacted_up_to.max(up_to);
        self.unreadable = self.unreadable.split_off(&self.compacted_up_to.next());
    }

    /// Evicts the oldest decided values from memory, down to `max_bytes`. They stay on disk.
    pub(crate) fn trim(&mut self, max_bytes: usize) {
        while self.decided_bytes_held > max_bytes {
            let Some(oldest) = self.values.first_entry() else {
                break;
            };
            if *oldest.key() >= self.meta.decided_up_to {
                break;
            }
            self.decided_bytes_held -= oldest.remove().1.len();
        }
    }

    /// Takes the batch that this step must write, if any.
    pub(crate) fn take_batch(&mut self) -> Option<WriteBatch> {
        if !core::mem::take(&mut self.is_dirty) {
            return None;
        }
        let mut meta = self.meta.clone();
        meta.decided_up_to = meta.decided_up_to.max(self.decided_on_disk_up_to);
        Some(WriteBatch {
            meta,
            accepted: core::mem::take(&mut self.unwritten),
        })
    }

    /// Promises not to accept anything below this ballot.
    pub(crate) fn promise(&mut self, ballot: Ballot) {
        if ballot > self.meta.promised {
            self.meta.promised = ballot;
            self.is_dirty = true;
        }
    }

    fn record(&mut self, slot: Slot, ballot: Ballot, value: Bytes) {
        self.unreadable.remove(&slot);
        self.meta.accepted_up_to = self.meta.accepted_up_to.max(slot);
        self.values.insert(slot, (ballot, value.clone()));
        self.unwritten.push(AcceptedValue { slot, ballot, value });
        self.is_dirty = true;
    }
}

#[cfg(test)]
mod tests {
    use super::{AcceptResult, Acceptor};
    use crate::paxos::durable::{DurableMeta, RecoveredState, WriteBatch};
    use crate::paxos::{AcceptedValue, Ballot, PeerMessage, Slot, ballot};
    use alloc::collections::BTreeSet;
    use alloc::vec;
    use bytes::Bytes;

    fn value(byte: u8) -> Bytes {
        Bytes::from(vec![byte])
    }

    /// "An acceptor can accept a proposal numbered n iff it has not responded to a prepare request having a
    /// number greater than n." (Paxos Made Simple, P1a)
    #[test]
    fn p1a_nothing_is_accepted_below_the_promised_ballot() {
        let mut acceptor = Acceptor::new(RecoveredState::default());
        acceptor.on_prepare(ballot(5, 1), Slot::ZERO);
        assert!(acceptor.take_batch().is_some(), "the promise is written");
        let rejected = acceptor.on_accept(ballot(4, 1), Slot(1), &value(1));
        assert_eq!(rejected, AcceptResult::Nack(ballot(5, 1)));
        assert_eq!(acceptor.take_batch(), None, "a rejected value is not written");
        let taken = acceptor.on_accept(ballot(5, 1), Slot(1), &value(2));
        assert_eq!(taken, AcceptResult::Accepted);
    }

    /// "A promise ... with the proposal with the highest number less than n that it has accepted, if any."
    /// (section 2.2)
    #[test]
    fn a_promise_reports_every_accepted_value_above_the_candidates_prefix() {
        let mut acceptor = Acceptor::new(RecoveredState::default());
        for slot in 1..=3 {
            acceptor.on_accept(
                ballot(1, 1),
                Slot(slot),
                &value(u8::try_from(slot).expect("small")),
            );
        }
        acceptor.on_accept(ballot(2, 1), Slot(3), &value(9));
        let promise = acceptor.on_prepare(ballot(3, 1), Slot(1));
        let expected = PeerMessage::Promise {
            ballot: ballot(3, 1),
            decided_up_to: Slot::ZERO,
            first_retained: Slot(1),
            accepted: vec![
                AcceptedValue {
                    slot: Slot(2),
                    ballot: ballot(1, 1),
                    value: value(2),
                },
                AcceptedValue {
                    slot: Slot(3),
                    ballot: ballot(2, 1),
                    value: value(9),
                },
            ],
            unreadable: vec![],
        };
        assert_eq!(promise, expected);
    }

    /// L3, A10: unreadable is not empty. A lost record is reported as unreadable until a newer accept
    /// replaces it, even if an older record of the slot is readable.
    #[test] // Covers L3.
    fn unreadable_slot_is_reported_until_a_later_accept() {
        let recovered = RecoveredState {
            unreadable: BTreeSet::from([Slot(2)]),
            ..RecoveredState::default()
        };
        let mut acceptor = Acceptor::new(recovered);
        acceptor.load(AcceptedValue {
            slot: Slot(2),
            ballot: ballot(1, 1),
            value: value(1),
        });
        let PeerMessage::Promise {
            accepted, unreadable, ..
        } = acceptor.on_prepare(ballot(2, 1), Slot::ZERO)
        else {
            panic!("promises");
        };
        assert_eq!((accepted, unreadable), (vec![], vec![Slot(2)]));
        acceptor.on_accept(ballot(2, 1), Slot(2), &value(7));
        let PeerMessage::Promise {
            accepted, unreadable, ..
        } = acceptor.on_prepare(ballot(3, 1), Slot::ZERO)
        else {
            panic!("promises");
        };
        let repaired = AcceptedValue {
            slot: Slot(2),
            ballot: ballot(2, 1),
            value: value(7),
        };
        assert_eq!((accepted, unreadable), (vec![repaired], vec![]));
    }

    /// L3: an unreadable slot limits the decided prefix in memory, but not on disk: the records above it are
    /// still the decided values. (Regression: the prefix shrank, and the log rejected the write.)
    #[test] // Covers L3.
    fn the_decided_prefix_on_disk_never_shrinks() {
        let meta = DurableMeta {
            promised: ballot(1, 1),
            decided_up_to: Slot(3),
            accepted_up_to: Slot(3),
            ..DurableMeta::default()
        };
        let unreadable = BTreeSet::from([Slot(2)]);
        let mut acceptor = Acceptor::new(RecoveredState {
            meta: meta.clone(),
            unreadable,
            ..RecoveredState::default()
        });
        acceptor.set_decided_at_start(Slot::ZERO);
        acceptor.load(AcceptedValue {
            slot: Slot(1),
            ballot: ballot(1, 1),
            value: value(1),
        });
        acceptor.load(AcceptedValue {
            slot: Slot(3),
            ballot: ballot(1, 1),
            value: value(3),
        });
        acceptor.mark_decided(Slot(1));
        acceptor.begin_start();
        let started = DurableMeta {
            start: 1,
            ..meta.clone()
        };
        assert_eq!(
            acceptor.take_batch(),
            Some(WriteBatch {
                meta: started.clone(),
                accepted: vec![]
            })
        );
        // The unreadable slot is learned, not accepted from a leader. The readable slot above it is decided
        // and keeps its value.
        assert_eq!(
            acceptor.on_accept(ballot(2, 1), Slot(2), &value(9)),
            AcceptResult::Lost
        );
        acceptor.learn(Slot(2), value(2));
        assert_eq!(
            acceptor.on_accept(ballot(2, 1), Slot(3), &value(9)),
            AcceptResult::Conflict
        );
        let accepted = vec![AcceptedValue {
            slot: Slot(2),
            ballot: Ballot::DECIDED,
            value: value(2),
        }];
        assert_eq!(
            acceptor.take_batch(),
            Some(WriteBatch {
                meta: started,
                accepted
            })
        );
    }
}
