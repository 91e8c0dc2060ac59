//! Replicated log invariants: agreement per slot across all replicas and all time, a gap-free applied prefix,
//! and equal state at equal slots.

use super::ballots::BallotChecker;
use super::locks::LockChecker;
use super::{Violation, require};
use crate::host::Host;
use crate::identities::peer_address;
use crate::world::TEST_VERSION;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::entry;
use synod_coordinator_core::paxos::members::Membership;
use synod_coordinator_core::paxos::{Ballot, Slot};
use synod_coordinator_core::replica::{CoreStatus, RoleName};
use synod_coordinator_core::state_machine::outcomes::{OutcomeRecord, RecordedOutcome};
use synod_coordinator_core::state_machine::{ApplyResult, StateMachine};
use synod_proto::command::{Command, Decide, Proposal};
use synod_proto::ids::{Gtid, ReplicaId};
use synod_proto::session::Decision;

/// Interval in slots at which the checker saves a copy of its state, for comparison with replicas that stop
/// at that slot.
const CHECKPOINT_SLOTS: u64 = 16;

/// Maximum number of saved copies.
const MAX_CHECKPOINTS: usize = 16;

/// The progress observed so far for one replica.
#[derive(Clone, Debug, Default)]
struct ReplicaProgress {
    start_count: u64,
    decided_up_to: Slot,
    /// The ballot in which the replica was leader at the end of its last turn.
    led: Option<Ballot>,
    /// Slots that are decided but not yet compared, because the value left memory before it reached the disk.
    open: BTreeSet<Slot>,
}

/// The canonical log, of which every replica must hold a prefix, and the state that results from it.
#[derive(Debug, Default)]
pub struct LogChecker {
    values: BTreeMap<Slot, Bytes>,
    /// The members that decide the next slot.
    members: Membership,
    reference: StateMachine,
    checkpoints: BTreeMap<Slot, StateMachine>,
    seen: BTreeMap<ReplicaId, ReplicaProgress>,
    locks: LockChecker,
}

impl LogChecker {
    /// Creates a checker for a cluster with these initial replicas.
    pub fn new(founders: BTreeSet<ReplicaId>) -> Self {
        Self {
            members: Membership::new(founders),
            ..Self::default()
        }
    }

    /// Creates a checker for a cluster that was restored to this state.
    pub fn restored(machine: StateMachine) -> Self {
        Self {
            members: machine.members().clone(),
            reference: machine,
            ..Self::default()
        }
    }

    /// Returns the state after every slot that any replica has decided.
    pub fn reference(&self) -> &StateMachine {
        &self.reference
    }

    /// Returns the members that decide the next slot.
    pub fn members(&self) -> &Membership {
        &self.members
    }

    /// Returns the value of a slot if any replica has decided it.
    pub fn value(&self, slot: Slot) -> Option<&Bytes> {
        self.values.get(&slot)
    }

    /// Returns the decided values of the later slots. A restore skips slots.
    pub fn values_after(&self, slot: Slot) -> impl Iterator<Item = (Slot, &Bytes)> {
        self.values
            .range(slot.next()..)
            .map(|(slot, value)| (*slot, value))
    }

    /// Returns the last slot that any replica has decided.
    pub fn decided_up_to(&self) -> Slot {
        self.reference.applied_up_to()
    }

    /// Checks the slots that the replica has decided since the last call. Returns the outcomes that no
    /// replica had decided before.
    ///
    /// # Errors
    ///
    /// Fails on two values for one slot, a decided value that is not on a quorum of disks, a decided prefix
    /// that shrank, or a state that differs from the log's.
    pub fn after_turn(
        &mut self,
        hosts: &BTreeMap<ReplicaId, Host>,
        host: &Host,
        status: Option<&CoreStatus>,
        ballots: &BallotChecker,
    ) -> Result<Vec<(Gtid, OutcomeRecord)>, Violation> {
        let Some((replica, status)) = host.replica().zip(status) else {
            return Ok(Vec::new());
        };
        if replica.machine().restore_count() != self.reference.restore_count() {
            // The data directory belongs to the cluster that was lost before the restore.
            return Ok(Vec::new());
        }
        let id = host.id();
        let mut seen = self.seen.remove(&id).unwrap_or_default();
        if seen.start_count != host.start_count {
            seen = ReplicaProgress {
                start_count: host.start_count,
                ..ReplicaProgress::default()
            };
        }
        let from = seen.decided_up_to;
        require(status.decided_up_to >= from, || {
            format!(
                "replica {id}: the decided prefix shrank from {from} to {}",
                status.decided_up_to
            )
        })?;
        seen.decided_up_to = status.decided_up_to;
        let is_leader = matches!(status.role, RoleName::Leading | RoleName::Serving);
        // One turn can bring the final acceptance and then a higher ballot; the slot was still decided by a
        // leader.
        let led = seen.led;
        seen.led = is_leader.then_some(status.ballot);
        let mut fresh = Vec::new();
        // Slots that a checkpoint covers are compared through the state.
        let first = from.max(host.store.compacted_up_to()).next();
        seen.open.extend((first.0..=status.decided_up_to.0).map(Slot));
        for slot in seen.open.clone() {
            // A value evicted from memory is on disk once the disk has caught up. The checker also saw a
            // leader's proposal when it was sent.
            let proposed = || ballots.proposed(status.ballot, slot).filter(|_| is_leader);
            let held = replica.decided_value(slot).or_else(proposed);
            let on_disk = || {
                // A leader decides a value that it accepted itself, so no other value can be in flight for
                // this slot. A sole voter sends no messages.
                let is_final = |ballot: Ballot| host.is_synced() || is_leader && ballot == status.ballot;
                let record = host.store.record(slot);
                record
                    .filter(|(ballot, _)| is_final(*ballot))
                    .map(|(_, value)| value)
            };
            let proposed_before = || {
                // The checker knows the membership only for the first new slot.
                let ballot = led.filter(|_| !self.values.contains_key(&slot))?;
                let acceptance_count = ballots.accepted_count(ballot, slot, self.members.voters()) + 1;
                let is_decided = acceptance_count >= self.quorum_count();
                ballots.proposed(ballot, slot).filter(|_| is_decided)
            };
            let Some(value) = held.or_else(on_disk).or_else(proposed_before) else {
                // If another replica has decided the slot, compare it later. Otherwise no later slot can be
                // processed yet.
                if self.values.contains_key(&slot) {
                    continue;
                } else {
                    break;
                }
            };
            seen.open.remove(&slot);
            match self.values.get(&slot) {
                Some(known) => require(known == value, || {
                    format!(
                        "slot {slot}: replica {id} decided a value that differs from the one decided \
                         earlier"
                    )
                })?,
                None => {
                    self.check_quorum(hosts, host, slot, value)?;
                    // P2b: a leader that decides first has received enough acceptances in its own ballot.
                    let acceptance_count =
                        ballots.accepted_count(status.ballot, slot, self.members.voters()) + 1;
                    require(!is_leader || acceptance_count >= self.quorum_count(), || {
                        format!(
                            "slot {slot}: replica {id} decided in ballot {} with only {acceptance_count} \
                             acceptances",
                            status.ballot
                        )
                    })?;
                    let value = value.clone();
                    fresh.extend(self.apply_decided(slot, &value)?);
                    self.values.insert(slot, value);
                }
            }
        }
        seen.open = seen.open.split_off(&host.store.compacted_up_to().next());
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
        // Comparing states is expensive, so do it once per slot at which the replica stops.
        if status.decided_up_to > from
            && let Some(expected) = self.checkpoints.get(&machine.applied_up_to())
        {
            require(machine == expected, || {
                format!(
                    "replica {id}: state diverged after slot {}",
                    machine.applied_up_to()
                )
            })?;
        }
        Ok(fresh)
    }

    /// Compares the replica's state with the state after the whole log.
    pub fn check_final(&self, host: &Host) -> super::CheckKind {
        let Some(replica) = host.replica() else {
            return Ok(());
        };
        require(replica.machine() == &self.reference, || {
            format!(
                "replica {} ended at slot {} with a state that differs from the log's at slot {}",
                host.id(),
                replica.machine().applied_up_to(),
                self.reference.applied_up_to()
            )
        })
    }

    /// B1: when a value is first decided, a quorum has it on disk, or had it until a fault destroyed it.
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
                "slot {slot}: replica {} decided a value that is on only {count} disks",
                host.id()
            )
        })
    }

    /// Returns the quorum size according to the log's membership, not to any replica's view.
    pub fn quorum_count(&self) -> usize {
        self.members.voters().len() / 2 + 1
    }

    fn apply_decided(&mut self, slot: Slot, value: &Bytes) -> Result<Vec<(Gtid, OutcomeRecord)>, Violation> {
        let aborted_before = self.reference.outcomes().aborted_before();
        let applied = self.reference.apply_with_version(slot, value, TEST_VERSION);
        let applied = applied.map_err(|error| {
            Violation(format!(
                "slot {slot}: the decided value is not a valid entry: {error}"
            ))
        })?;
        if self.reference.members().changed_at() == slot {
            self.members = self.reference.members().or_initial_members(self.members.voters());
            // L6: the initial members are not configured with the addresses of later ones.
            for member in self.members.voters().union(self.members.learners()) {
                let address = self.members.address(*member);
                require(address == Some(&peer_address(*member)), || {
                    format!("slot {slot}: the change records {address:?} as the address of replica {member}")
                })?;
            }
        }
        let commands = entry::decode(value).ok().flatten().map(|entry| entry.commands);
        let commands = commands.unwrap_or_default();
        let named = |command: &Command| (command.branches().to_vec(), read_only_count(command));
        let named: Vec<_> = commands.iter().map(named).collect();
        let locks = self.locks.on_entry(commands, &applied, &self.reference);
        locks.map_err(|violation| Violation(format!("slot {slot}: {violation}")).by("locks"))?;
        let mut fresh = Vec::new();
        for (one, (branches, read_only_count)) in applied.into_iter().zip(named) {
            // A record can be finished and discarded below the watermark within the entry that created it.
            if let ApplyResult::Outcome {
                gtid,
                first: true,
                decision,
            } = one
                && self.reference.outcomes().record(gtid).is_some()
            {
                // T9: this check detects the mutation `AbortWithoutRecordForgotten`.
                require(gtid.began_at() >= aborted_before, || {
                    format!("slot {slot}: {gtid} got an outcome after it had been aborted without a record")
                })?;
                // The outcome table drops most of a commit record once it is delivered.
                let verdict = match decision {
                    Decision::Aborted(cause) => RecordedOutcome::Aborted(cause),
                    _ => RecordedOutcome::Committed {
                        branches,
                        read_only_count,
                        settled: BTreeSet::new(),
                    },
                };
                let recorded_at = self.reference.timestamp();
                fresh.push((gtid, OutcomeRecord { verdict, recorded_at }));
            }
        }
        if slot.0.is_multiple_of(CHECKPOINT_SLOTS) {
            self.checkpoints.insert(slot, self.reference.clone());
            while self.checkpoints.len() > MAX_CHECKPOINTS {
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
