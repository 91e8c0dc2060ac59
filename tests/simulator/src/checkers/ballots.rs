//! One proposer and one value per ballot and slot; one serving leader per ballot; and few ballots after healing.

use super::{Check, require};
use crate::host::{Host, Output};
use crate::schedule::Micros;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::effects::Notice;
use synod_coordinator_core::paxos::{Ballot, Message, Slot};
use synod_proto::ids::ReplicaId;

#[derive(Debug, Default)]
pub struct BallotChecker {
    proposed: BTreeMap<(Ballot, Slot), Bytes>,
    /// The process, by its count on its machine, that stood in a ballot.
    owners: BTreeMap<Ballot, u64>,
    /// The replicas that have said that they accepted in a ballot and slot; each says so after its sync.
    accepted: BTreeMap<(Ballot, Slot), BTreeSet<ReplicaId>>,
    led: BTreeMap<Ballot, Micros>,
    stood: BTreeMap<Ballot, Micros>,
}

impl BallotChecker {
    /// How many ballots were begun in `from..to`.
    pub fn begun_between(&self, from: Micros, to: Micros) -> usize {
        self.stood.values().filter(|at| (from..to).contains(at)).count()
    }

    pub fn proposed(&self, ballot: Ballot, slot: Slot) -> Option<&Bytes> {
        self.proposed.get(&(ballot, slot))
    }

    /// How many of these replicas have said that they accepted in a ballot and slot. A leader does not tell itself.
    pub fn accepted_count(&self, ballot: Ballot, slot: Slot, voters: &BTreeSet<ReplicaId>) -> usize {
        let accepted = self.accepted.get(&(ballot, slot));
        accepted.map_or(0, |accepted| accepted.intersection(voters).count())
    }

    /// Looks at a turn.
    ///
    /// # Errors
    /// Two values in one ballot and slot, a ballot of a former process or of another replica, a second leader, or one
    /// that serves before it has applied `decided_up_to`, which somebody has learned by now (A4).
    pub fn after_turn(&mut self, now: Micros, host: &Host, output: &Output, decided_up_to: Slot) -> Check {
        let id = host.id();
        for envelope in &output.envelopes {
            match &envelope.message {
                Message::Prepare { ballot, .. } => {
                    self.stood.entry(*ballot).or_insert(now);
                    self.check_owner(*ballot, host)?;
                }
                Message::Accepted { ballot, slot } => {
                    self.accepted.entry((*ballot, *slot)).or_default().insert(id);
                }
                Message::Accept {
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
                    format!("replica {id} leads in ballot {ballot} as a second one")
                })?;
                let applied_up_to = host.replica().map(|replica| replica.machine().applied_up_to());
                let chosen_up_to = decided_up_to.min(self.chosen_before(*ballot));
                require(applied_up_to >= Some(chosen_up_to), || {
                    format!(
                        "replica {id} serves in ballot {ballot}, has applied {applied_up_to:?}, and slot {chosen_up_to} \
                         was decided before"
                    )
                })?;
            }
        }
        Ok(())
    }

    /// The last slot up to which all was decided in this ballot or lower ones. A replica that slept may learn in one
    /// turn that it won, and that others have gone on in a higher ballot: it need not know what they decided.
    fn chosen_before(&self, ballot: Ballot) -> Slot {
        let higher = self.proposed.keys().filter(|(one, _)| *one > ballot);
        let first = higher.map(|(_, slot)| slot.0).min();
        Slot(first.map_or(u64::MAX, |first| first.saturating_sub(1)))
    }

    fn check_owner(&mut self, ballot: Ballot, host: &Host) -> Check {
        let life = *self.owners.entry(ballot).or_insert(host.life);
        require(ballot.replica == host.id() && life == host.life, || {
            format!(
                "process {} of replica {} proposes in ballot {ballot} of process {life}",
                host.life,
                host.id()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Store;
    use synod_coordinator_core::paxos::Envelope;
    use synod_coordinator_core::replica::Config;
    use synod_proto::ids::{Incarnation, ProcessNonce};

    /// The process that runs on replica 1's machine as the `life`th.
    fn host(life: u64) -> Host {
        let (id, incarnation) = (ReplicaId(1), Incarnation([1; 16]));
        let replicas = BTreeSet::from([1, 2, 3].map(ReplicaId));
        let mut host = Host::new(Config::new(id, replicas, incarnation), Store::new(incarnation));
        host.start(0, 1, 0).expect("an empty directory");
        host.life = life;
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

    fn propose(checker: &mut BallotChecker, host: &Host, ballot: Ballot, value: &'static str) -> Check {
        let message = Message::Accept {
            ballot,
            slot: Slot(1),
            value: Bytes::from_static(value.as_bytes()),
            decided_up_to: Slot::ZERO,
        };
        let (from, to) = (host.id(), ReplicaId(2));
        let output = Output {
            envelopes: vec![Envelope {
                from,
                process: ProcessNonce(1),
                to,
                message,
            }],
            ..Output::default()
        };
        checker.after_turn(0, host, &output, Slot::ZERO)
    }

    /// P2b rests on it: a ballot has one value in a slot.
    #[test]
    fn two_values_in_one_ballot_and_slot_are_found() {
        let (mut checker, host) = (BallotChecker::default(), host(1));
        assert_eq!(propose(&mut checker, &host, ballot(1), "one"), Ok(()));
        assert_eq!(propose(&mut checker, &host, ballot(1), "one"), Ok(()));
        assert!(propose(&mut checker, &host, ballot(1), "two").is_err());
    }

    /// L1: found where `BallotReusedAfterRestart` is planted, if nothing else goes wrong first.
    #[test]
    fn l1_a_ballot_of_somebody_else_is_found() {
        let mut checker = BallotChecker::default();
        assert!(propose(&mut checker, &host(1), ballot(2), "of another replica").is_err());
        assert_eq!(propose(&mut checker, &host(1), ballot(1), "one"), Ok(()));
        assert!(
            propose(&mut checker, &host(2), ballot(1), "one").is_err(),
            "of a former process"
        );
    }
}
