//! The acceptor: the durable half of a replica. It promises and accepts, and forgets neither.
//!
//! Invariants: the promised ballot never falls; a value is accepted only in a ballot at least as high as the one
//! promised; what a step changes here is in the batch that the same step writes, and every message that rests on it is
//! gated behind that batch. Lamport, *Paxos Made Simple*, section 2.2, P1a.

use super::durable::{Batch, Meta, PeerSeen, Recovered};
use super::{Accepted, Ballot, Message, Slot};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::ids::{Incarnation, ReplicaId};

/// How far above its decided prefix a replica accepts values. It bounds the memory of a replica that lags: beyond it,
/// it catches up first. Far more than any leader has in flight ([`PIPELINE_DEPTH_MAX`]), so that it never slows one.
pub const ACCEPT_WINDOW_SLOTS: u64 = 1024;

/// The most entries that a leader may have in flight.
pub const PIPELINE_DEPTH_MAX: usize = 64;

const _: () = assert!(ACCEPT_WINDOW_SLOTS >= 4 * PIPELINE_DEPTH_MAX as u64);

/// What became of an `Accept`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AcceptVerdict {
    /// Accepted, now or before: answer after the sync.
    Accepted,
    /// A higher ballot was promised.
    Nack(Ballot),
    /// Beyond the window: catch up first.
    TooFarAhead,
    /// The slot was decided before this process started, and its record is lost: learn it first.
    Lost,
    /// The slot is decided with another value, in a later ballot: the sender's ballot is over.
    Superseded,
    /// Another value than the one on record in this very ballot, or than the one decided before it. No replica that
    /// follows the protocol sends this; nothing is accepted.
    Conflict,
}

#[derive(Clone, Debug, Hash)]
pub(crate) struct Acceptor {
    meta: Meta,
    values: BTreeMap<Slot, (Ballot, Bytes)>,
    decided_bytes_held: usize,
    /// The decided prefix on disk. It is ahead of the prefix in `meta` while one of its slots is unreadable. No write
    /// lowers it, so that a second start need not learn again what the first one knew.
    decided_on_disk_up_to: Slot,
    unreadable: BTreeSet<Slot>,
    /// What was decided up to here may have left the log.
    forgotten_up_to: Slot,
    unwritten: Vec<Accepted>,
    is_dirty: bool,
}

impl Acceptor {
    pub(crate) fn new(recovered: Recovered) -> Self {
        Self {
            decided_on_disk_up_to: recovered.meta.decided_up_to.max(recovered.forgotten_up_to),
            meta: recovered.meta,
            values: BTreeMap::new(),
            decided_bytes_held: 0,
            unreadable: recovered.unreadable,
            forgotten_up_to: recovered.forgotten_up_to,
            unwritten: Vec::new(),
            is_dirty: false,
        }
    }

    /// A value found on disk at start.
    pub(crate) fn load(&mut self, accepted: Accepted) {
        self.values
            .insert(accepted.slot, (accepted.ballot, accepted.value));
    }

    pub(crate) fn meta(&self) -> &Meta {
        &self.meta
    }

    pub(crate) fn promised(&self) -> Ballot {
        self.meta.promised
    }

    pub(crate) fn unreadable_count(&self) -> usize {
        self.unreadable.len()
    }

    /// Whether the record of this slot is lost. Unreadable is not empty.
    pub(crate) fn has_lost(&self, slot: Slot) -> bool {
        self.unreadable.contains(&slot)
    }

    pub(crate) fn forgotten_up_to(&self) -> Slot {
        self.forgotten_up_to
    }

    /// Whether this decided slot may have left the log.
    pub(crate) fn has_forgotten(&self, slot: Slot) -> bool {
        slot <= self.forgotten_up_to
    }

    /// Whether this slot was decided, and both its record and the state after it are lost here.
    fn lacks_state_at(&self, slot: Slot) -> bool {
        self.meta.decided_up_to < slot && self.has_forgotten(slot)
    }

    /// Whether a slot above this one is lost here, although the disk calls it decided.
    pub(crate) fn lacks_decided_above(&self, up_to: Slot) -> bool {
        let lost = self.unreadable.range(up_to.next()..).next();
        lost.is_some_and(|slot| *slot <= self.decided_on_disk_up_to) || self.lacks_state_at(up_to.next())
    }

    /// The value held in memory for a slot, with the ballot of its record.
    pub(crate) fn value(&self, slot: Slot) -> Option<(Ballot, &Bytes)> {
        if self.unreadable.contains(&slot) {
            return None;
        }
        self.values.get(&slot).map(|(ballot, value)| (*ballot, value))
    }

    /// A process starts on this directory. Returns its number.
    pub(crate) fn begin_start(&mut self) -> u64 {
        self.meta.start += 1;
        self.is_dirty = true;
        self.meta.start
    }

    /// The replica was started more often than this directory knows.
    pub(crate) fn outlive(&mut self, start: u64) {
        self.meta.start = self.meta.start.max(start.saturating_add(1));
        self.is_dirty = true;
    }

    pub(crate) fn note_peer(&mut self, peer: ReplicaId, seen: PeerSeen) {
        if self.meta.peers.insert(peer, seen) != Some(seen) {
            self.is_dirty = true;
        }
    }

    /// The directory was refused, and has this new incarnation from now on.
    pub(crate) fn renew(&mut self, incarnation: Incarnation) {
        self.meta.renewed = Some(incarnation);
        self.is_dirty = true;
    }

    /// Paxos phase 1b. Answers with a promise, or with a nack.
    pub(crate) fn on_prepare(&mut self, ballot: Ballot, above: Slot) -> Message {
        if ballot < self.meta.promised {
            return Message::Nack {
                ballot,
                promised: self.meta.promised,
            };
        }
        self.promise(ballot);
        // Up to the decided prefix the candidate catches up and needs no reports.
        let from = above.max(self.meta.decided_up_to).next();
        let accepted = self
            .values
            .range(from..)
            .filter(|(slot, _)| !self.unreadable.contains(slot))
            .map(|(slot, (ballot, value))| Accepted {
                slot: *slot,
                ballot: *ballot,
                value: value.clone(),
            })
            .collect();
        Message::Promise {
            ballot,
            decided_up_to: self.meta.decided_up_to,
            first_retained: self.forgotten_up_to.next(),
            accepted,
            unreadable: self.unreadable.range(from..).copied().collect(),
        }
    }

    /// Paxos phase 2b, on a leader's request.
    ///
    /// If the record of a decided slot is lost, this replica accepts no value there, but learns it from its peers. It
    /// may have learned the lost value without a promise to the ballot in which that was decided. A leader that was
    /// deposed before could then propose another value, which this replica would take for the decided one, now and
    /// after every later start. The vote is not needed: a quorum could read the slot when the leader was elected, and
    /// suffices while it stays up.
    pub(crate) fn on_accept(&mut self, ballot: Ballot, slot: Slot, value: &Bytes) -> AcceptVerdict {
        if ballot < self.meta.promised {
            return AcceptVerdict::Nack(self.meta.promised);
        }
        if slot.0 > self.meta.decided_up_to.0 + ACCEPT_WINDOW_SLOTS {
            return AcceptVerdict::TooFarAhead;
        }
        let is_lost = slot <= self.decided_on_disk_up_to && self.unreadable.contains(&slot);
        if is_lost || self.lacks_state_at(slot) {
            return AcceptVerdict::Lost;
        }
        self.accept(ballot, slot, value)
    }

    /// Paxos phase 2b, at a leader's own acceptor. No window applies: the values that a new leader proposes again may
    /// fill it, and its own first entry comes on top. A lost record does no harm: the leader's ballot is newer than
    /// every decision on this disk, so the leader proposes the value that was decided (P2c).
    pub(crate) fn accept(&mut self, ballot: Ballot, slot: Slot, value: &Bytes) -> AcceptVerdict {
        if ballot < self.meta.promised {
            return AcceptVerdict::Nack(self.meta.promised);
        }
        let is_decided = slot <= self.meta.decided_up_to.max(self.decided_on_disk_up_to);
        match self.value(slot) {
            Some((held, held_value)) if is_decided || held >= ballot => {
                if held_value != value {
                    // A value learned as decided says nothing of the ballot in which it was decided.
                    let is_older = held == Ballot::DECIDED || ballot < held;
                    return if is_older {
                        AcceptVerdict::Superseded
                    } else {
                        AcceptVerdict::Conflict
                    };
                }
                self.promise(ballot);
            }
            // Decided, and no longer in memory. This answer cannot give another value a quorum: every quorum has a
            // member that promised the ballot of the decision, and refuses a lower one.
            None if slot <= self.meta.decided_up_to => self.promise(ballot),
            _ => {
                self.promise(ballot);
                self.record(slot, ballot, value.clone());
            }
        }
        AcceptVerdict::Accepted
    }

    /// A value learned as decided, for the slot after the decided prefix. It is recorded above every ballot, so that
    /// no candidate that hears of this record can choose another value.
    pub(crate) fn learn(&mut self, slot: Slot, value: Bytes) {
        self.record(slot, Ballot::DECIDED, value);
    }

    /// The value of a decided slot whose record has rotted since this process started: it is written anew.
    pub(crate) fn restore(&mut self, slot: Slot, value: Bytes) {
        if slot > self.meta.decided_up_to || self.values.contains_key(&slot) {
            return;
        }
        self.decided_bytes_held += value.len();
        self.record(slot, Ballot::DECIDED, value);
    }

    /// The record of a decided slot has rotted: writes it anew, as one that was learned, if its value lies in memory.
    pub(crate) fn rewrite(&mut self, slot: Slot) -> bool {
        let held = self.value(slot).filter(|_| slot <= self.meta.decided_up_to);
        let Some(value) = held.map(|(_, value)| value.clone()) else {
            return false;
        };
        self.record(slot, Ballot::DECIDED, value);
        true
    }

    /// The slot after the decided prefix is decided with the value on record. Written with the next batch: a decided
    /// prefix that trails on disk is merely learned again.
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

    /// Starts the decided prefix at the slot of the checkpoint that was read. Before any value is loaded.
    pub(crate) fn set_decided_at_start(&mut self, up_to: Slot) {
        self.meta.decided_up_to = up_to;
        self.meta.accepted_up_to = self.meta.accepted_up_to.max(up_to);
    }

    /// A checkpoint of the state after this slot has replaced all records up to it.
    pub(crate) fn install(&mut self, up_to: Slot) {
        assert!(
            up_to > self.meta.decided_up_to,
            "the decided prefix never shrinks"
        );
        self.set_decided_at_start(up_to);
        self.values = self.values.split_off(&up_to.next());
        self.unwritten.retain(|one| one.slot > up_to);
        self.decided_bytes_held = 0;
        self.forget(up_to);
        self.is_dirty = true;
    }

    /// The log gives up what was decided up to this slot.
    pub(crate) fn forget(&mut self, up_to: Slot) {
        self.forgotten_up_to = self.forgotten_up_to.max(up_to);
        self.unreadable = self.unreadable.split_off(&self.forgotten_up_to.next());
    }

    /// Drops the oldest decided values from memory, down to `bytes_max`. They stay on disk.
    pub(crate) fn trim(&mut self, bytes_max: usize) {
        while self.decided_bytes_held > bytes_max {
            let Some(oldest) = self.values.first_entry() else {
                break;
            };
            if *oldest.key() >= self.meta.decided_up_to {
                break;
            }
            self.decided_bytes_held -= oldest.remove().1.len();
        }
    }

    /// What this step must write, if anything.
    pub(crate) fn take_batch(&mut self) -> Option<Batch> {
        if !core::mem::take(&mut self.is_dirty) {
            return None;
        }
        let mut meta = self.meta.clone();
        meta.decided_up_to = meta.decided_up_to.max(self.decided_on_disk_up_to);
        Some(Batch {
            meta,
            accepted: core::mem::take(&mut self.unwritten),
        })
    }

    /// Accepts nothing below this ballot any more.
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
        self.unwritten.push(Accepted { slot, ballot, value });
        self.is_dirty = true;
    }
}

#[cfg(test)]
mod tests {
    use super::{AcceptVerdict, Acceptor};
    use crate::paxos::durable::{Batch, Meta, Recovered};
    use crate::paxos::{Accepted, Ballot, Message, Slot, ballot};
    use alloc::collections::BTreeSet;
    use alloc::vec;
    use bytes::Bytes;

    fn value(byte: u8) -> Bytes {
        Bytes::from(vec![byte])
    }

    /// "An acceptor can accept a proposal numbered n iff it has not responded to a prepare request having a number
    /// greater than n." (Paxos Made Simple, P1a)
    #[test]
    fn p1a_nothing_is_accepted_below_the_promise() {
        let mut acceptor = Acceptor::new(Recovered::default());
        acceptor.on_prepare(ballot(5, 1), Slot::ZERO);
        assert!(acceptor.take_batch().is_some(), "the promise is written");
        let refused = acceptor.on_accept(ballot(4, 1), Slot(1), &value(1));
        assert_eq!(refused, AcceptVerdict::Nack(ballot(5, 1)));
        assert_eq!(acceptor.take_batch(), None, "a refused value leaves no trace");
        let taken = acceptor.on_accept(ballot(5, 1), Slot(1), &value(2));
        assert_eq!(taken, AcceptVerdict::Accepted);
    }

    /// "A promise ... with the proposal with the highest number less than n that it has accepted, if any." (section 2.2)
    #[test]
    fn a_promise_reports_every_accepted_value_above_the_candidates_prefix() {
        let mut acceptor = Acceptor::new(Recovered::default());
        for slot in 1..=3 {
            acceptor.on_accept(
                ballot(1, 1),
                Slot(slot),
                &value(u8::try_from(slot).expect("small")),
            );
        }
        acceptor.on_accept(ballot(2, 1), Slot(3), &value(9));
        let promise = acceptor.on_prepare(ballot(3, 1), Slot(1));
        let expected = Message::Promise {
            ballot: ballot(3, 1),
            decided_up_to: Slot::ZERO,
            first_retained: Slot(1),
            accepted: vec![
                Accepted {
                    slot: Slot(2),
                    ballot: ballot(1, 1),
                    value: value(2),
                },
                Accepted {
                    slot: Slot(3),
                    ballot: ballot(2, 1),
                    value: value(9),
                },
            ],
            unreadable: vec![],
        };
        assert_eq!(promise, expected);
    }

    /// L3, A10: unreadable is not empty. A slot whose record was lost is reported as such until a newer accept replaces
    /// it, even though an older record of it can still be read.
    #[test]
    fn l3_an_unreadable_slot_is_reported_and_a_later_accept_heals_it() {
        let recovered = Recovered {
            unreadable: BTreeSet::from([Slot(2)]),
            ..Recovered::default()
        };
        let mut acceptor = Acceptor::new(recovered);
        acceptor.load(Accepted {
            slot: Slot(2),
            ballot: ballot(1, 1),
            value: value(1),
        });
        let Message::Promise {
            accepted, unreadable, ..
        } = acceptor.on_prepare(ballot(2, 1), Slot::ZERO)
        else {
            panic!("promises");
        };
        assert_eq!((accepted, unreadable), (vec![], vec![Slot(2)]));
        acceptor.on_accept(ballot(2, 1), Slot(2), &value(7));
        let Message::Promise {
            accepted, unreadable, ..
        } = acceptor.on_prepare(ballot(3, 1), Slot::ZERO)
        else {
            panic!("promises");
        };
        let healed = Accepted {
            slot: Slot(2),
            ballot: ballot(2, 1),
            value: value(7),
        };
        assert_eq!((accepted, unreadable), (vec![healed], vec![]));
    }

    /// L3: an unreadable slot holds up the prefix in memory. The prefix on disk stays: the records above the slot are
    /// still the decided values. (The prefix used to shrink, and the log refused to write that.)
    #[test]
    fn l3_the_decided_prefix_on_disk_never_shrinks() {
        let meta = Meta {
            promised: ballot(1, 1),
            decided_up_to: Slot(3),
            accepted_up_to: Slot(3),
            ..Meta::default()
        };
        let unreadable = BTreeSet::from([Slot(2)]);
        let mut acceptor = Acceptor::new(Recovered {
            meta: meta.clone(),
            unreadable,
            ..Recovered::default()
        });
        acceptor.set_decided_at_start(Slot::ZERO);
        acceptor.load(Accepted {
            slot: Slot(1),
            ballot: ballot(1, 1),
            value: value(1),
        });
        acceptor.load(Accepted {
            slot: Slot(3),
            ballot: ballot(1, 1),
            value: value(3),
        });
        acceptor.mark_decided(Slot(1));
        acceptor.begin_start();
        let started = Meta {
            start: 1,
            ..meta.clone()
        };
        assert_eq!(
            acceptor.take_batch(),
            Some(Batch {
                meta: started.clone(),
                accepted: vec![]
            })
        );
        // The unreadable slot is learned, not accepted from a leader. The readable one above is decided: its value
        // stays.
        assert_eq!(
            acceptor.on_accept(ballot(2, 1), Slot(2), &value(9)),
            AcceptVerdict::Lost
        );
        acceptor.learn(Slot(2), value(2));
        assert_eq!(
            acceptor.on_accept(ballot(2, 1), Slot(3), &value(9)),
            AcceptVerdict::Conflict
        );
        let accepted = vec![Accepted {
            slot: Slot(2),
            ballot: Ballot::DECIDED,
            value: value(2),
        }];
        assert_eq!(
            acceptor.take_batch(),
            Some(Batch {
                meta: started,
                accepted
            })
        );
    }
}
