//! L1, L2: a replica sends nothing that rests on a write which has not reached its disk, and breaks no promise. L4: no
//! replica calls a slot decided that is not, or tells another value for a decided slot.

use super::log::LogChecker;
use super::{Check, require};
use crate::host::{Host, Output};
use crate::store::Store;
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::paxos::{Ballot, Finding, Message, Piece, Place, Slot};
use synod_proto::ids::{Incarnation, ReplicaId};

#[derive(Clone, Copy, Debug, Default)]
struct Held {
    promised: Ballot,
    start: u64,
}

/// Compares what leaves with what is on disk.
#[derive(Debug, Default)]
pub struct GateChecker {
    held: BTreeMap<(ReplicaId, Incarnation), Held>,
    /// Above which slot the candidate of each ballot asks for reports, at most.
    asked_above: BTreeMap<Ballot, Slot>,
}

impl GateChecker {
    /// The directory was replaced by an older copy of itself, or has lost its end: it holds what `store` holds.
    pub fn on_rolled_back(&mut self, id: ReplicaId, store: &Store) {
        let meta = store.meta();
        let held = Held {
            promised: meta.promised,
            start: meta.start,
        };
        self.held.insert((id, store.incarnation), held);
    }

    /// Looks at a turn.
    ///
    /// # Errors
    /// A message rests on nothing that is on disk, or the promise or the count of starts on disk fell.
    pub fn after_turn(&mut self, host: &Host, output: &Output, log: &LogChecker) -> Check {
        let (id, store) = (host.id(), &host.store);
        let held = self.held.entry((id, store.incarnation)).or_default();
        let meta = store.meta();
        require(meta.promised >= held.promised && meta.start >= held.start, || {
            format!("replica {id}: its promise or start on disk fell: {held:?}, now {meta:?}")
        })?;
        // P1a: what is being written was accepted after the promise that is on disk.
        let below = store
            .under_way()
            .and_then(|batch| batch.accepted.iter().find(|one| one.ballot < meta.promised));
        require(below.is_none(), || {
            format!(
                "replica {id} accepted {below:?} below its promise of {}",
                meta.promised
            )
        })?;
        *held = Held {
            promised: meta.promised,
            start: meta.start,
        };
        for envelope in &output.envelopes {
            let above = match &envelope.message {
                Message::Prepare { ballot, above, .. } => {
                    let highest = self.asked_above.entry(*ballot).or_default();
                    *highest = (*highest).max(*above);
                    None
                }
                Message::Promise { ballot, .. } => self.asked_above.get(ballot).copied(),
                _ => None,
            };
            require(
                is_backed(store, envelope.to, &envelope.message, above, log),
                || {
                    format!(
                        "replica {id} sent {:?}, which its disk does not back ({:?})",
                        envelope.message,
                        store.meta()
                    )
                },
            )?;
            require(is_decided(&envelope.message, log), || {
                format!(
                    "replica {id} calls decided what is not: {:?}; decided up to {}",
                    envelope.message,
                    log.decided_up_to()
                )
            })?;
        }
        Ok(())
    }
}

/// Whether a message says only what the disk holds, and leaves out nothing. `above`: see [`GateChecker`].
fn is_backed(store: &Store, to: ReplicaId, message: &Message, above: Option<Slot>, log: &LogChecker) -> bool {
    let meta = store.meta();
    let covered = store.machine().map_or(Slot::ZERO, Machine::applied_up_to);
    // A record of a lower ballot backs a higher one once its value is decided: no ballot above can hold another.
    let is_recorded = |slot: Slot, ballot: Ballot| {
        slot <= meta.decided_up_to.max(covered)
            || store
                .remembered(slot)
                .is_some_and(|(held, value)| *held >= ballot || log.value(slot) == Some(value))
    };
    match message {
        Message::Promise {
            ballot,
            accepted,
            unreadable,
            decided_up_to,
            ..
        } => {
            // L3: a promise names the slots that cannot be read, above what either side knows as decided (L5). How much
            // is decided need not be on disk: [`is_decided`] checks that.
            let from = above.unwrap_or(Slot(u64::MAX)).max(*decided_up_to);
            let is_reported = |slot: &Slot| accepted.iter().any(|one| one.slot == *slot);
            let is_named = |slot: &Slot| *slot <= from || unreadable.contains(slot) || is_reported(slot);
            // P1b: what was accepted in a lower ballot, was accepted before the promise, and is told with it.
            // Nor is anything said of what a checkpoint covers (L5).
            let is_told = |(slot, (held, _)): (&Slot, &(Ballot, Bytes))| {
                *held >= *ballot || store.unreadable().contains(slot) || is_reported(slot)
            };
            meta.promised >= *ballot
                && accepted.iter().all(|one| is_recorded(one.slot, one.ballot))
                && store.unreadable().iter().all(is_named)
                && store.records().range(from.next()..).all(is_told)
        }
        Message::Accepted { ballot, slot } => meta.promised >= *ballot && is_recorded(*slot, *ballot),
        Message::Prepare { ballot, .. } => meta.start >= ballot.start,
        Message::Hello {
            start,
            promised,
            accepted_up_to,
            ..
        } => meta.start >= *start && meta.promised >= *promised && meta.accepted_up_to >= *accepted_up_to,
        // [`is_decided`] compares with the log what these say of decided slots.
        Message::Heartbeat { ballot, .. } | Message::Accept { ballot, .. } => meta.start >= ballot.start,
        Message::Decided { .. }
        | Message::CatchUp { .. }
        | Message::Recall { .. }
        | Message::State { .. }
        | Message::Piece(_)
        | Message::NextPiece(_)
        | Message::TooOld(_)
        | Message::PreVoteAnswer { .. } => true,
        Message::Recalled {
            slot,
            accepted: Some((ballot, value)),
        } => {
            let is_another = |(held, recorded): &(Ballot, Bytes)| held == ballot && recorded != value;
            is_recorded(*slot, *ballot) && !store.remembered(*slot).is_some_and(is_another)
        }
        // L3: unreadable is not empty.
        Message::Recalled { slot, accepted: None } => !store.unreadable().contains(slot),
        // L10: a replica that finds nothing wrong with a directory has written down the directory's start, and so will
        // recognise an older copy.
        Message::HelloAnswer {
            start,
            process,
            finding: Finding::Consistent,
            ..
        } => meta
            .peers
            .get(&to)
            .is_some_and(|seen| seen.start > *start || seen.start == *start && seen.process == *process),
        // These bind nobody: a question, warnings, and what only counts for the process that says it.
        Message::PreVote { .. }
        | Message::Nack { .. }
        | Message::HeartbeatAnswer { .. }
        | Message::HelloAnswer { .. } => true,
    }
}

/// Whether all that a message calls decided is decided, with these values.
fn is_decided(message: &Message, log: &LogChecker) -> bool {
    let decided_up_to = log.decided_up_to();
    match message {
        Message::Heartbeat {
            decided_up_to: said, ..
        }
        | Message::Accept {
            decided_up_to: said, ..
        }
        | Message::Promise {
            decided_up_to: said, ..
        }
        | Message::PreVoteAnswer {
            decided_up_to: said, ..
        }
        | Message::Prepare { above: said, .. }
        | Message::CatchUp { above: said }
        | Message::Piece(Piece {
            at: Place { slot: said, .. },
            ..
        })
        | Message::NextPiece(Place { slot: said, .. })
        | Message::Recall { slot: said } => *said <= decided_up_to,
        Message::Decided {
            first,
            values,
            decided_up_to: said,
        } => {
            let slots = (first.0..).map(Slot);
            *said <= decided_up_to
                && slots
                    .zip(values)
                    .all(|(slot, told)| log.value(slot) == Some(told))
        }
        Message::PreVote { .. }
        | Message::State { .. }
        | Message::TooOld(_)
        | Message::Accepted { .. }
        | Message::Recalled { .. }
        | Message::Nack { .. }
        | Message::HeartbeatAnswer { .. }
        | Message::Hello { .. }
        | Message::HelloAnswer { .. } => true,
    }
}

#[cfg(test)]
mod tests {
    use super::is_backed;
    use crate::checkers::log::LogChecker;
    use crate::store::Store;
    use bytes::Bytes;
    use synod_coordinator_core::durable::{Batch, Meta};
    use synod_coordinator_core::paxos::{Accepted, Ballot, Message, Slot};
    use synod_proto::ids::{Incarnation, ReplicaId};

    fn ballot(round: u64) -> Ballot {
        let (replica, start) = (ReplicaId(1), 1);
        Ballot {
            round,
            replica,
            start,
        }
    }

    /// P1b, "the proposal with the highest number less than n that it has accepted, if any": one that was left out was
    /// noticed only where it could not be read.
    #[test]
    fn p1b_a_promise_that_leaves_out_what_was_accepted_is_found() {
        let accepted = [(1, 1), (2, 2), (3, 3)].map(|(slot, round)| Accepted {
            slot: Slot(slot),
            ballot: ballot(round),
            value: Bytes::from_static(b"v"),
        });
        let mut store = Store::new(Incarnation([1; 16]));
        store.begin(Batch {
            meta: Meta {
                promised: ballot(3),
                accepted_up_to: Slot(3),
                ..Meta::default()
            },
            accepted: accepted.to_vec(),
        });
        store.complete();
        let is_true = |told: &[Accepted]| {
            let promise = Message::Promise {
                ballot: ballot(3),
                decided_up_to: Slot::ZERO,
                first_retained: Slot(1),
                accepted: told.to_vec(),
                unreadable: Vec::new(),
            };
            is_backed(
                &store,
                ReplicaId(2),
                &promise,
                Some(Slot(1)),
                &LogChecker::default(),
            )
        };
        assert!(is_true(&accepted));
        assert!(
            is_true(&accepted[1..2]),
            "the first is known to the candidate, and the last was accepted after the promise"
        );
        assert!(!is_true(&accepted[2..]));
    }

    /// L5: asked for the second time, a replica may know more to be decided than it has written since the first.
    #[test]
    fn l5_a_promise_may_leave_out_what_it_calls_decided() {
        let (ballots, value) = ([ballot(1), ballot(2)], Bytes::from_static(b"v"));
        let mut store = Store::new(Incarnation([1; 16]));
        store.begin(Batch {
            meta: Meta {
                promised: ballots[1],
                accepted_up_to: Slot(1),
                ..Meta::default()
            },
            accepted: vec![Accepted {
                slot: Slot(1),
                ballot: ballots[0],
                value,
            }],
        });
        store.complete();
        let is_true = |decided_up_to| {
            let promise = Message::Promise {
                ballot: ballots[1],
                decided_up_to,
                first_retained: Slot(1),
                accepted: Vec::new(),
                unreadable: Vec::new(),
            };
            is_backed(
                &store,
                ReplicaId(2),
                &promise,
                Some(Slot::ZERO),
                &LogChecker::default(),
            )
        };
        assert!(is_true(Slot(1)), "the candidate catches up to it");
        assert!(!is_true(Slot::ZERO), "nobody would tell the candidate of it");
    }
}
