//! Persist before send. L1, L2: a replica sends nothing that depends on an unsynced write, and breaks no
//! promise. L4: a replica never reports an undecided slot as decided, or a wrong value for a decided slot.

use super::log::LogChecker;
use super::{CheckKind, require};
use crate::disk_model::DiskModel;
use crate::host::{Host, HostOutput};
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_coordinator_core::paxos::{
    Ballot, CheckpointChunk, CheckpointPosition, HandshakeResult, PeerMessage, Slot,
};
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::ids::{Incarnation, ReplicaId};

#[derive(Clone, Copy, Debug, Default)]
struct DurableFloor {
    promised: Ballot,
    start: u64,
}

/// Compares outgoing messages with the contents of the sender's disk.
#[derive(Debug, Default)]
pub struct GateChecker {
    held: BTreeMap<(ReplicaId, Incarnation), DurableFloor>,
    /// For each ballot, the highest slot above which its candidate has requested reports.
    requested_above: BTreeMap<Ballot, Slot>,
}

impl GateChecker {
    /// Records that the data directory was rolled back or lost its tail, and now holds the contents of
    /// `store`.
    pub fn on_rolled_back(&mut self, id: ReplicaId, store: &DiskModel) {
        let meta = store.meta();
        let held = DurableFloor {
            promised: meta.promised,
            start: meta.start,
        };
        self.held.insert((id, store.incarnation), held);
    }

    /// Checks one turn of a replica.
    ///
    /// # Errors
    ///
    /// Fails if a message is not backed by the disk, or if the promise or start counter on disk decreased.
    pub fn after_turn(&mut self, host: &Host, output: &HostOutput, log: &LogChecker) -> CheckKind {
        let (id, store) = (host.id(), &host.store);
        let held = self.held.entry((id, store.incarnation)).or_default();
        let meta = store.meta();
        require(meta.promised >= held.promised && meta.start >= held.start, || {
            format!("replica {id}: its promise or start counter on disk decreased: {held:?}, now {meta:?}")
        })?;
        // P1a: the values being written were accepted after the promise that is on disk.
        let below = store
            .in_flight()
            .and_then(|batch| batch.accepted.iter().find(|one| one.ballot < meta.promised));
        require(below.is_none(), || {
            format!(
                "replica {id} accepted {below:?} below its promise of {}",
                meta.promised
            )
        })?;
        *held = DurableFloor {
            promised: meta.promised,
            start: meta.start,
        };
        for envelope in &output.envelopes {
            let above = match &envelope.message {
                PeerMessage::Prepare { ballot, above, .. } => {
                    let highest = self.requested_above.entry(*ballot).or_default();
                    *highest = (*highest).max(*above);
                    None
                }
                PeerMessage::Promise { ballot, .. } => self.requested_above.get(ballot).copied(),
                _ => None,
            };
            require(
                is_backed(store, envelope.to, &envelope.message, above, log),
                || {
                    format!(
                        "replica {id} sent {:?}, which is not backed by its disk ({:?})",
                        envelope.message,
                        store.meta()
                    )
                },
            )?;
            require(is_decided(&envelope.message, log), || {
                format!(
                    "replica {id} wrongly reports a slot as decided: {:?}; decided up to {}",
                    envelope.message,
                    log.decided_up_to()
                )
            })?;
        }
        Ok(())
    }
}

/// Returns whether a message reports only what is on disk, and omits nothing. For `above`, see
/// [`GateChecker`].
fn is_backed(
    store: &DiskModel,
    to: ReplicaId,
    message: &PeerMessage,
    above: Option<Slot>,
    log: &LogChecker,
) -> bool {
    let meta = store.meta();
    let covered = store.machine().map_or(Slot::ZERO, StateMachine::applied_up_to);
    // A record from a lower ballot backs a higher one once its value is decided, since no higher ballot can
    // hold another.
    let is_recorded = |slot: Slot, ballot: Ballot| {
        slot <= meta.decided_up_to.max(covered)
            || store
                .record_in_memory(slot)
                .is_some_and(|(held, value)| *held >= ballot || log.value(slot) == Some(value))
    };
    match message {
        PeerMessage::Promise {
            ballot,
            accepted,
            unreadable,
            decided_up_to,
            ..
        } => {
            // L3: a promise lists the unreadable slots above the prefix that either side knows to be decided
            // (L5). The decided prefix need not be on disk; [`is_decided`] checks it.
            let from = above.unwrap_or(Slot(u64::MAX)).max(*decided_up_to);
            let is_reported = |slot: &Slot| accepted.iter().any(|one| one.slot == *slot);
            let is_named = |slot: &Slot| *slot <= from || unreadable.contains(slot) || is_reported(slot);
            // P1b: a value accepted in a lower ballot was accepted before the promise, and must be reported
            // with it. Slots that a checkpoint covers are not reported (L5).
            let is_covered = |(slot, (held, _)): (&Slot, &(Ballot, Bytes))| {
                *held >= *ballot || store.unreadable().contains(slot) || is_reported(slot)
            };
            meta.promised >= *ballot
                && accepted.iter().all(|one| is_recorded(one.slot, one.ballot))
                && store.unreadable().iter().all(is_named)
                && store.records().range(from.next()..).all(is_covered)
        }
        PeerMessage::Accepted { ballot, slot } => meta.promised >= *ballot && is_recorded(*slot, *ballot),
        PeerMessage::Prepare { ballot, .. } => meta.start >= ballot.start,
        PeerMessage::Hello {
            start,
            accepted_up_to,
            ..
        } => meta.start >= *start && meta.accepted_up_to >= *accepted_up_to,
        // [`is_decided`] checks what these messages claim about decided slots.
        PeerMessage::Heartbeat { ballot, .. } | PeerMessage::Accept { ballot, .. } => {
            meta.start >= ballot.start
        }
        PeerMessage::Decided { .. }
        | PeerMessage::CatchUp { .. }
        | PeerMessage::Repair { .. }
        | PeerMessage::StateDigest { .. }
        | PeerMessage::Chunk(_)
        | PeerMessage::NextChunk(_)
        | PeerMessage::TooOld(_)
        | PeerMessage::PreVoteResponse { .. } => true,
        PeerMessage::RepairResponse {
            slot,
            accepted: Some((ballot, value)),
        } => {
            let is_another = |(held, recorded): &(Ballot, Bytes)| held == ballot && recorded != value;
            is_recorded(*slot, *ballot) && !store.record_in_memory(*slot).is_some_and(is_another)
        }
        // L3: unreadable is not empty.
        PeerMessage::RepairResponse { slot, accepted: None } => !store.unreadable().contains(slot),
        // L10: a replica that reports a data directory as consistent has persisted its start counter, and
        // will therefore recognize an older copy.
        PeerMessage::HelloResponse {
            start,
            process,
            result: HandshakeResult::Consistent,
            ..
        } => meta
            .peers
            .get(&to)
            .is_some_and(|seen| seen.start > *start || seen.start == *start && seen.process == *process),
        // These messages bind no one: a request, warnings, and statements that hold only for the sending
        // process.
        PeerMessage::PreVote { .. }
        | PeerMessage::Nack { .. }
        | PeerMessage::HeartbeatResponse { .. }
        | PeerMessage::HelloResponse { .. } => true,
    }
}

/// Returns whether every slot that a message reports as decided is decided, with the reported value.
fn is_decided(message: &PeerMessage, log: &LogChecker) -> bool {
    let decided_up_to = log.decided_up_to();
    match message {
        PeerMessage::Heartbeat {
            decided_up_to: claimed,
            ..
        }
        | PeerMessage::Accept {
            decided_up_to: claimed,
            ..
        }
        | PeerMessage::Promise {
            decided_up_to: claimed,
            ..
        }
        | PeerMessage::PreVoteResponse {
            decided_up_to: claimed,
            ..
        }
        | PeerMessage::Prepare { above: claimed, .. }
        | PeerMessage::CatchUp { above: claimed }
        | PeerMessage::Chunk(CheckpointChunk {
            at: CheckpointPosition { slot: claimed, .. },
            ..
        })
        | PeerMessage::NextChunk(CheckpointPosition { slot: claimed, .. })
        | PeerMessage::Repair { slot: claimed } => *claimed <= decided_up_to,
        PeerMessage::Decided {
            first,
            values,
            decided_up_to: claimed,
        } => {
            let slots = (first.0..).map(Slot);
            *claimed <= decided_up_to
                && slots
                    .zip(values)
                    .all(|(slot, reported)| log.value(slot) == Some(reported))
        }
        PeerMessage::PreVote { .. }
        | PeerMessage::StateDigest { .. }
        | PeerMessage::TooOld(_)
        | PeerMessage::Accepted { .. }
        | PeerMessage::RepairResponse { .. }
        | PeerMessage::Nack { .. }
        | PeerMessage::HeartbeatResponse { .. }
        | PeerMessage::Hello { .. }
        | PeerMessage::HelloResponse { .. } => true,
    }
}

#[cfg(test)]
mod tests {
    use super::is_backed;
    use crate::checkers::log::LogChecker;
    use crate::disk_model::DiskModel;
    use bytes::Bytes;
    use synod_coordinator_core::durable::{DurableMeta, WriteBatch};
    use synod_coordinator_core::paxos::{AcceptedValue, Ballot, PeerMessage, Slot};
    use synod_proto::ids::{Incarnation, ReplicaId};

    fn ballot(round: u64) -> Ballot {
        let (replica, start) = (ReplicaId(1), 1);
        Ballot {
            round,
            replica,
            start,
        }
    }

    /// P1b: a promise reports "the proposal with the highest number less than n that it has accepted, if
    /// any". An omission used to be detected only for unreadable records.
    #[test]
    fn p1b_promise_omitting_accepted_value_is_detected() {
        let accepted = [(1, 1), (2, 2), (3, 3)].map(|(slot, round)| AcceptedValue {
            slot: Slot(slot),
            ballot: ballot(round),
            value: Bytes::from_static(b"v"),
        });
        let mut store = DiskModel::new(Incarnation([1; 16]));
        store.begin(WriteBatch {
            meta: DurableMeta {
                promised: ballot(3),
                accepted_up_to: Slot(3),
                ..DurableMeta::default()
            },
            accepted: accepted.to_vec(),
        });
        store.complete();
        let is_true = |reported: &[AcceptedValue]| {
            let promise = PeerMessage::Promise {
                ballot: ballot(3),
                decided_up_to: Slot::ZERO,
                first_retained: Slot(1),
                accepted: reported.to_vec(),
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
            "the candidate knows the first slot, and the last was accepted after the promise"
        );
        assert!(!is_true(&accepted[2..]));
    }

    /// L5: when it repeats a promise, a replica may know a longer decided prefix than it has written since
    /// the first one.
    #[test] // Covers L5.
    fn promise_may_omit_decided_slots() {
        let (ballots, value) = ([ballot(1), ballot(2)], Bytes::from_static(b"v"));
        let mut store = DiskModel::new(Incarnation([1; 16]));
        store.begin(WriteBatch {
            meta: DurableMeta {
                promised: ballots[1],
                accepted_up_to: Slot(1),
                ..DurableMeta::default()
            },
            accepted: vec![AcceptedValue {
                slot: Slot(1),
                ballot: ballots[0],
                value,
            }],
        });
        store.complete();
        let is_true = |decided_up_to| {
            let promise = PeerMessage::Promise {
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
        assert!(is_true(Slot(1)), "the candidate catches up to the decided prefix");
        assert!(
            !is_true(Slot::ZERO),
            "the candidate would never learn of the accepted value"
        );
    }
}
