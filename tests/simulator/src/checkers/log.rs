//! Agreement per slot, for all replicas and all time; a gap-free applied prefix; equal state at equal slots.

use super::ballots::BallotChecker;
use super::locks::LockChecker;
use super::{Violation, require};
use crate::host::Host;
use crate::world::TEST_VERSION;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::entry;
use synod_coordinator_core::machine::outcomes::{Record, Verdict};
use synod_coordinator_core::machine::{Applied, Machine};
use synod_coordinator_core::paxos::members::Members;
use synod_coordinator_core::paxos::{Ballot, Slot};
use synod_coordinator_core::replica::RoleName;
use synod_proto::command::{Command, Decide, Proposal};
use synod_proto::ids::{Gtid, ReplicaId};
use synod_proto::session::Decision;

/// Every so many slots the checker keeps a copy of its state, and compares replicas that stop there with the copy.
const CHECKPOINT_SLOTS: u64 = 16;

/// How many copies are kept.
const CHECKPOINT_COUNT_MAX: usize = 16;

/// What a replica has shown so far.
#[derive(Clone, Debug, Default)]
struct Seen {
    life: u64,
    decided_up_to: Slot,
    /// In which ballot it led at the end of its last turn.
    led: Option<Ballot>,
    /// Decided, but not compared yet: the value left memory before it was on disk.
    open: BTreeSet<Slot>,
}

/// The one log that every replica must hold a prefix of, and the state that follows from it.
#[derive(Debug, Default)]
pub struct LogChecker {
    values: BTreeMap<Slot, Bytes>,
    /// The members that decide the next slot.
    members: Members,
    reference: Machine,
    checkpoints: BTreeMap<Slot, Machine>,
    seen: BTreeMap<ReplicaId, Seen>,
    locks: LockChecker,
}

impl LogChecker {
    /// The checker of a coordinator with these replicas.
    pub fn new(founders: BTreeSet<ReplicaId>) -> Self {
        Self {
            members: Members::new(founders),
            ..Self::default()
        }
    }

    /// The checker of a coordinator that goes on from this state.
    pub fn restored(machine: Machine) -> Self {
        Self {
            members: machine.members().clone(),
            reference: machine,
            ..Self::default()
        }
    }

    /// The state after every slot that any replica has decided.
    pub fn reference(&self) -> &Machine {
        &self.reference
    }

    /// The members that decide the next slot.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// The value of a slot, once any replica has decided it.
    pub fn value(&self, slot: Slot) -> Option<&Bytes> {
        self.values.get(&slot)
    }

    /// The last slot that any replica has decided.
    pub fn decided_up_to(&self) -> Slot {
        self.reference.applied_up_to()
    }

    /// Looks at what the replica has decided since the last look. Returns the outcomes that are new to the world.
    ///
    /// # Errors
    /// Two values for one slot, a decided value without a quorum of disks, a prefix that shrank, or another state than
    /// the log gives.
    pub fn after_turn(
        &mut self,
        hosts: &BTreeMap<ReplicaId, Host>,
        host: &Host,
        ballots: &BallotChecker,
    ) -> Result<Vec<(Gtid, Record)>, Violation> {
        let Some(replica) = host.replica() else {
            return Ok(Vec::new());
        };
        if replica.machine().restore_count() != self.reference.restore_count() {
            // The directory belongs to the cluster that was lost before the restore.
            return Ok(Vec::new());
        }
        let id = host.id();
        let mut seen = self.seen.remove(&id).unwrap_or_default();
        if seen.life != host.life {
            seen = Seen {
                life: host.life,
                ..Seen::default()
            };
        }
        let from = seen.decided_up_to;
        let status = replica.status();
        require(status.decided_up_to >= from, || {
            format!(
                "replica {id}: the decided prefix fell from {from} to {}",
                status.decided_up_to
            )
        })?;
        seen.decided_up_to = status.decided_up_to;
        let is_leader = matches!(status.role, RoleName::Leading | RoleName::Serving);
        // One turn may bring the last acceptance, and then a higher ballot: the slot was still decided by a leader.
        let led = seen.led;
        seen.led = is_leader.then_some(status.ballot);
        let mut fresh = Vec::new();
        // What a checkpoint covers is compared as a state.
        let first = from.max(host.store.forgotten_up_to()).next();
        seen.open.extend((first.0..=status.decided_up_to.0).map(Slot));
        for slot in seen.open.clone() {
            // A value that has left the memory is on disk, once the disk has caught up. The checker saw what a leader
            // proposed when it left.
            let proposed = || ballots.proposed(status.ballot, slot).filter(|_| is_leader);
            let held = replica.decided_value(slot).or_else(proposed);
            let on_disk = || {
                // A leader decides what it has accepted itself, so no other value can be on its way to this slot. The
                // only voter of a cluster tells nobody.
                let is_final = |ballot: Ballot| host.is_synced() || is_leader && ballot == status.ballot;
                let record = host.store.record(slot);
                record
                    .filter(|(ballot, _)| is_final(*ballot))
                    .map(|(_, value)| value)
            };
            let proposed_before = || {
                // The checker knows the members only for the first slot that is new.
                let ballot = led.filter(|_| !self.values.contains_key(&slot))?;
                let told_count = ballots.accepted_count(ballot, slot, self.members.voters()) + 1;
                let is_decided = told_count >= self.quorum_count();
                ballots.proposed(ballot, slot).filter(|_| is_decided)
            };
            let Some(value) = held.or_else(on_disk).or_else(proposed_before) else {
                // If another replica decided it, the slot is compared later. Else nothing behind it can be taken yet.
                if self.values.contains_key(&slot) {
                    continue;
                } else {
                    break;
                }
            };
            seen.open.remove(&slot);
            match self.values.get(&slot) {
                Some(known) => require(known == value, || {
                    format!("slot {slot}: replica {id} decided another value than was decided before")
                })?,
                None => {
                    self.check_quorum(hosts, host, slot, value)?;
                    // P2b: a leader that decides first has been told by enough others that they accepted in its ballot.
                    let told_count = ballots.accepted_count(status.ballot, slot, self.members.voters()) + 1;
                    require(!is_leader || told_count >= self.quorum_count(), || {
                        format!(
                            "slot {slot}: replica {id} decided in ballot {} on the word of {told_count}",
                            status.ballot
                        )
                    })?;
                    let value = value.clone();
                    fresh.extend(self.take(slot, &value)?);
                    self.values.insert(slot, value);
                }
            }
        }
        seen.open = seen.open.split_off(&host.store.forgotten_up_to().next());
        self.seen.insert(id, seen);
        let machine = replica.machine();
        require(
            status.failure.is_some() || machine.applied_up_to() == status.decided_up_to,
            || {
                format!(
                    "replica {id} decided up to {} but applied up to {}",
                    status.decided_up_to,
                    machine.applied_up_to()
                )
            },
        )?;
        // Comparing takes time: once per slot at which the replica stops.
        if status.decided_up_to > from
            && let Some(expected) = self.checkpoints.get(&machine.applied_up_to())
        {
            require(machine == expected, || {
                format!(
                    "replica {id}: another state after slot {}",
                    machine.applied_up_to()
                )
            })?;
        }
        Ok(fresh)
    }

    /// Compares the replica's state with the state after the whole log.
    pub fn check_final(&self, host: &Host) -> super::Check {
        let Some(replica) = host.replica() else {
            return Ok(());
        };
        require(replica.machine() == &self.reference, || {
            format!(
                "replica {} ended at slot {} with another state than the log gives at slot {}",
                host.id(),
                replica.machine().applied_up_to(),
                self.reference.applied_up_to()
            )
        })
    }

    /// Traps B1: when a value is first taken as decided, a quorum holds it on disk, or held it until a fault took it.
    fn check_quorum(
        &self,
        hosts: &BTreeMap<ReplicaId, Host>,
        host: &Host,
        slot: Slot,
        value: &Bytes,
    ) -> Result<(), Violation> {
        let voters = hosts
            .values()
            .filter(|one| self.members.voters().contains(&one.id()));
        let count = voters.filter(|one| one.has_synced(slot, value)).count();
        require(count >= self.quorum_count(), || {
            format!(
                "slot {slot}: replica {} decided a value that {count} disks hold",
                host.id()
            )
        })
    }

    /// By the members that the log names, and not by what a replica says.
    pub fn quorum_count(&self) -> usize {
        self.members.voters().len() / 2 + 1
    }

    fn take(&mut self, slot: Slot, value: &Bytes) -> Result<Vec<(Gtid, Record)>, Violation> {
        let aborted_before = self.reference.outcomes().aborted_before();
        let applied = self.reference.apply_with_version(slot, value, TEST_VERSION);
        let applied = applied.map_err(|error| {
            Violation(format!(
                "slot {slot}: a value that is no entry was decided: {error}"
            ))
        })?;
        if self.reference.members().changed_at() == slot {
            self.members = self.reference.members().or_founders(self.members.voters());
        }
        let commands = entry::decode(value).ok().flatten().map(|entry| entry.commands);
        let commands = commands.unwrap_or_default();
        let named = |command: &Command| (command.branches().to_vec(), read_only_count(command));
        let named: Vec<_> = commands.iter().map(named).collect();
        let locks = self.locks.on_entry(commands, &applied, &self.reference);
        locks.map_err(|violation| Violation(format!("slot {slot}: {violation}")).by("locks"))?;
        let mut fresh = Vec::new();
        for (one, (branches, read_only_count)) in applied.into_iter().zip(named) {
            // A record may be finished, and gone below the watermark, within the entry that made it.
            if let Applied::Outcome {
                gtid,
                first: true,
                decision,
            } = one
                && self.reference.outcomes().record(gtid).is_some()
            {
                // T9: found where `AbortWithoutRecordForgotten` is planted.
                require(gtid.began_at() >= aborted_before, || {
                    format!("slot {slot}: {gtid} got an outcome after it had been aborted without a record")
                })?;
                // The register itself forgets most of a commit once that is delivered.
                let verdict = match decision {
                    Decision::Aborted(cause) => Verdict::Aborted(cause),
                    _ => Verdict::Committed {
                        branches,
                        read_only_count,
                        settled: BTreeSet::new(),
                    },
                };
                let recorded_at = self.reference.stamp();
                fresh.push((gtid, Record { verdict, recorded_at }));
            }
        }
        if slot.0.is_multiple_of(CHECKPOINT_SLOTS) {
            self.checkpoints.insert(slot, self.reference.clone());
            while self.checkpoints.len() > CHECKPOINT_COUNT_MAX {
                self.checkpoints.pop_first();
            }
        }
        Ok(fresh)
    }
}

fn read_only_count(command: &Command) -> u32 {
    match command {
        Command::Decide(Decide {
            proposal: Proposal::Commit { read_only_count, .. },
            ..
        }) => *read_only_count,
        _ => 0,
    }
}
