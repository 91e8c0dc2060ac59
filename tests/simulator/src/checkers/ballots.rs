//! Ballot invariants: one proposer and one value per ballot and slot, one serving leader per ballot, and few
//! ballots after healing.

use super::{CheckKind, require};
use crate::host::{Host, HostOutput};
use crate::schedule::Micros;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::effects::Notice;
use synod_coordinator_core::paxos::{Ballot, PeerMessage, Slot};
use synod_proto::ids::ReplicaId;

#[derive(Debug, Default)]
pub struct BallotChecker {
    proposed: BTreeMap<(Ballot, Slot), Bytes>,
    /// Start count of the process that ran for election in each ballot.
    owners: BTreeMap<Ballot, u64>,
    /// The replicas that reported accepting in each ballot and slot, which each does after its sync.
    accepted: BTreeMap<(Ballot, Slot), BTreeSet<ReplicaId>>,
    led: BTreeMap<Ballot, Micros>,
    started: BTreeMap<Ballot, Micros>,
}

impl BallotChecker {
    /// Returns the number of ballots started in `from..to`.
    pub fn begun_between(&self, from: Micros, to: Micros) -> usize {
        self.started.values().filter(|at| (from..to).contains(at)).count()
    }

    pub fn proposed(&self, ballot: Ballot, slot: Slot) -> Option<&Bytes> {
        self.proposed.get(&(ballot, slot))
    }

    /// Returns how many of `voters` reported accepting in a ballot and slot. A leader does not report to
    /// itself.
    pub fn accepted_count(&self, ballot: Ballot, slot: Slot, voters: &BTreeSet<ReplicaId>) -> usize {
        let accepted = self.accepted.get(&(ballot, slot));
        accepted.map_or(0, |accepted| accepted.intersection(voters).count())
    }

    /// Checks one turn of a replica.
    ///
    /// # Errors
    ///
    /// Fails on two values in one ballot and slot, a ballot that belongs to a previous process or another
    /// replica, a second leader in a ballot, or a leader that serves before it has applied `decided_up_to`,
    /// the prefix that some replica has learned (A4).
    pub fn after_turn(
        &mut self,
        now: Micros,
        host: &Host,
        output: &HostOutput,
        decided_up_to: Slot,
    ) -> CheckKind {
        let id = host.id();
        for envelope in &output.envelopes {
            match &envelope.message {
                PeerMessage::Prepare { ballot, .. } => {
                    self.started.entry(*ballot).or_insert(now);
                    self.check_owner(*ballot, host)?;
                }
                PeerMessage::Accepted { ballot, slot } => {
                    self.accepted.entry((*ballot, *slot)).or_default().insert(id);
                }
                PeerMessage::Accept {
                    ballot, slot, value, ..
                } => {
                    self.check_owner(*ballot, host)?;
                    let first = self
                        .proposed
                        .entry((*ballot, *slot))
                        .or_insert_with(|| value.clone());
                    require(first == value, || {
                        format!("replica {id} proposed two values in slot {slot}, ballot {ballot}")
                    })?;
                }
                _ => {}
            }
        }
        for notice in &output.notices {
            if let Notice::Leading(ballot) = notice {
                let is_new = self.led.insert(*ballot, now).is_none();
                require(is_new && ballot.replica == id, || {
                    format!("replica {id} is a second leader of ballot {ballot}")
                })?;
                let applied_up_to = host.replica().map(|replica| replica.machine().applied_up_to());
                let chosen_up_to = decided_up_to.min(self.chosen_before(*ballot));
                require(applied_up_to >= Some(chosen_up_to), || {
                    format!(
                        "replica {id} serves in ballot {ballot} having applied {applied_up_to:?}, but \
                         slot {chosen_up_to} was decided earlier"
                    )
                })?;
            }
        }
        Ok(())
    }

    /// Returns the last slot up to which everything was decided in this or a lower ballot. A paused replica
    /// can learn in a single turn that it won and that others have continued in a higher ballot; it need not
    /// know what they decided.
    fn chosen_before(&self, ballot: Ballot) -> Slot {
        let higher = self.proposed.keys().filter(|(one, _)| *one > ballot);
        let first = higher.map(|(_, slot)| slot.0).min();
        Slot(first.map_or(u64::MAX, |first| first.saturating_sub(1)))
    }

    fn check_owner(&mut self, ballot: Ballot, host: &Host) -> CheckKind {
        let start_count = *self.owners.entry(ballot).or_insert(host.start_count);
        require(
            ballot.replica == host.id() && start_count == host.start_count,
            || {
                format!(
                    "process {} of replica {} proposes in ballot {ballot} of process {start_count}",
                    host.start_count,
                    host.id()
                )
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk_model::DiskModel;
    use synod_coordinator_core::paxos::Envelope;
    use synod_coordinator_core::replica::Config;
    use synod_proto::ids::{Incarnation, ProcessNonce};

    /// Returns replica 1's host with the given start count.
    fn host(start_count: u64) -> Host {
        let (id, incarnation) = (ReplicaId(1), Incarnation([1; 16]));
        let replicas = BTreeSet::from([1, 2, 3].map(ReplicaId));
        let mut host = Host::new(
            Config::new(id, replicas, incarnation),
            DiskModel::new(incarnation),
        );
        host.start(0, 1, 0)
            .expect("a replica starts on an empty data directory");
        host.start_count = start_count;
        host
    }

    fn ballot(replica: u8) -> Ballot {
        let (replica, start) = (ReplicaId(replica), 1);
        Ballot {
            round: 1,
            replica,
            start,
        }
    }

    fn propose(checker: &mut BallotChecker, host: &Host, ballot: Ballot, value: &'static str) -> CheckKind {
        let message = PeerMessage::Accept {
            ballot,
            slot: Slot(1),
            value: Bytes::from_static(value.as_bytes()),
            decided_up_to: Slot::ZERO,
        };
        let (from, to) = (host.id(), ReplicaId(2));
        let output = HostOutput {
            envelopes: vec![Envelope {
                from,
                process: ProcessNonce(1),
                to,
                message,
            }],
            ..HostOutput::default()
        };
        checker.after_turn(0, host, &output, Slot::ZERO)
    }

    /// A ballot has one value per slot, on which P2b depends.
    #[test]
    fn two_values_in_one_ballot_and_slot_are_detected() {
        let (mut checker, host) = (BallotChecker::default(), host(1));
        assert_eq!(propose(&mut checker, &host, ballot(1), "one"), Ok(()));
        assert_eq!(propose(&mut checker, &host, ballot(1), "one"), Ok(()));
        assert!(propose(&mut checker, &host, ballot(1), "two").is_err());
    }

    /// L1: this check detects `BallotReusedAfterRestart`, unless another one fails first.
    #[test] // Covers L1.
    fn foreign_ballot_is_detected() {
        let mut checker = BallotChecker::default();
        assert!(propose(&mut checker, &host(1), ballot(2), "ballot of another replica").is_err());
        assert_eq!(propose(&mut checker, &host(1), ballot(1), "one"), Ok(()));
        assert!(
            propose(&mut checker, &host(2), ballot(1), "one").is_err(),
            "ballot of a previous process"
        );
    }
}
