//! The replicated state machine: a function of the decided values, in order, and of nothing else.
//!
//! It is a sum of machines. Each is a plain value that owns a part of the state and the commands that change it:
//!
//! | machine | holds | changed by |
//! |---|---|---|
//! | [`outcomes`] | what became of each transaction | `Decide`, `Delivered`, `Settle`, `AbortBefore`, `CommitLost`, `EndRestore`, the watermark |
//! | [`databases`] | the databases that may take part | `Attach` |
//! | [`locks`] | leases, locks and values | `Locks`; a commit that requires locks, and its `Delivered` |
//! | [`members`](crate::paxos::members) | which replicas count | `ChangeMembers` |
//! | [`audit`] | what operators did, and why | their commands |
//!
//! Beside them stand the lineage (`Establish`), the log's time (every entry, and `ConfirmClocks`), and
//! the [version](synod_proto::version) of the protocol that the log has reached, which
//! `RaiseVersion` changes. A command may change its effect only with that version: replicas on older and newer programs
//! apply the same entries, and must reach the same state.
//!
//! [`answers`] answers questions from any replica's state. [`checkpoint`] is the byte form of the state.

pub(crate) mod answers;
pub mod audit;
pub mod checkpoint;
mod compressed;
pub mod databases;
mod digest;
mod lasting;
pub mod locks;
pub mod outcomes;
mod record;
mod records;

pub use answers::page_length;

use crate::entry::{self, EntryError};
use crate::paxos::Slot;
use crate::paxos::members::Members;
use crate::paxos::proposer::Barrier;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use audit::AuditLog;
use bytes::Bytes;
use core::hash::{Hash, Hasher};
use databases::Databases;
use digest::{mix, mix_bytes};
use locks::Locks;
use outcomes::Outcomes;
use serde::{Deserialize, Serialize};
use synod_proto::command::{Command, Decide, Proposal};
use synod_proto::ids::{BranchId, ClaimId, Gtid, LeaseId, Lineage, ReplicaId, UnixMillis};
use synod_proto::locks::Answer;
use synod_proto::session::{AbortCause, AbortKind, Decision};
use synod_proto::version::ProtocolVersion;

/// More slots than a cluster fills between a backup and its loss: at 10,000 a second, 115 days. Allows 2,800 restores.
const RESTORED_SLOTS: u64 = 100_000_000_000;

/// Replicas compare the digests of their states whenever the log has grown by so many slots.
const MILESTONE_SLOTS: u64 = 64;

/// The state after a prefix of the log. A clone costs little, whatever the register holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Machine {
    applied_up_to: Slot,
    lineage: Option<Lineage>,
    stamp: UnixMillis,
    latest: UnixMillis,
    /// A digest of all entries, and of the number of outcomes after each: equal at replicas that applied the same log.
    digest: u64,
    members: Members,
    databases: Databases,
    outcomes: Outcomes,
    locks: Locks,
    told: Told,
    /// Not serialised: it follows from the format of the checkpoint.
    #[serde(skip)]
    version: ProtocolVersion,
}

/// Diagnostic state; excluded from equality.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Told {
    /// The last slot that replicas compare their states at, with the digest there.
    milestone: (Slot, u64),
    audit_log: AuditLog,
}

impl PartialEq for Told {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Told {}

impl Hash for Told {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

/// What one command did, for whoever proposed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Applied {
    Nothing,
    /// A `Decide`: what the register says now.
    Outcome {
        gtid: Gtid,
        decision: Decision,
        /// Whether this command made the record.
        first: bool,
    },
    /// A `Decide` of another coordinator: no change.
    ForeignLineage,
    /// A `Settle`; `false` where the branch is not among the unfinished.
    Settled(BranchId, bool),
    Attached,
    ClocksConfirmed,
    RestoreEnded,
    MembersChanged,
    Locks(Answer),
    /// A claim that stands in line.
    Waits(LeaseId, ClaimId),
}

/// How often a cluster whose log has reached this slot was restored from a backup.
pub(crate) fn restore_count_at(slot: Slot) -> u32 {
    u32::try_from(slot.0 / RESTORED_SLOTS).unwrap_or(u32::MAX)
}

impl Machine {
    /// Makes the state of a backup the first one of a restored cluster, with these replicas, each on a new directory.
    ///
    /// Slots go on far above the backup's, and with them the tokens of locks and the versions of values. So they are
    /// higher than any that were given out after the backup.
    #[must_use]
    pub fn restored(mut self, replicas: &BTreeSet<ReplicaId>) -> Self {
        self.applied_up_to.0 += RESTORED_SLOTS;
        self.members = Members::new(replicas.clone());
        self.outcomes.begin_restored();
        self.locks.begin_restored(self.applied_up_to);
        self
    }

    #[must_use]
    pub fn restore_count(&self) -> u32 {
        restore_count_at(self.applied_up_to)
    }

    #[must_use]
    pub fn applied_up_to(&self) -> Slot {
        self.applied_up_to
    }

    /// The coordinator's lineage, once a leader has established it.
    #[must_use]
    pub fn lineage(&self) -> Option<Lineage> {
        self.lineage
    }

    /// The version of the protocol that the log has reached: nothing in it is newer.
    #[must_use]
    pub fn version(&self) -> ProtocolVersion {
        self.version
    }

    /// The stamp of the last entry. It is lower than an earlier stamp if clocks were ahead then.
    #[must_use]
    pub fn stamp(&self) -> UnixMillis {
        self.stamp
    }

    /// The latest time that the log has seen, or an operator has confirmed.
    #[must_use]
    pub fn latest(&self) -> UnixMillis {
        self.latest
    }

    /// The watermark: what began before this time is finished, or expired.
    #[must_use]
    pub fn watermark(&self) -> UnixMillis {
        self.outcomes.watermark()
    }

    #[must_use]
    pub fn outcomes(&self) -> &Outcomes {
        &self.outcomes
    }

    /// A digest of the log up to here, to compare with that of another replica at the same slot.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest
    }

    pub(crate) fn milestone(&self) -> (Slot, u64) {
        self.told.milestone
    }

    #[must_use]
    pub fn audit_log(&self) -> &AuditLog {
        &self.told.audit_log
    }

    #[must_use]
    pub fn databases(&self) -> &Databases {
        &self.databases
    }

    #[must_use]
    pub fn locks(&self) -> &Locks {
        &self.locks
    }

    /// The members for the slots above, as far as the log names them.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Applies the value of the next slot and returns, for each command, what it did.
    ///
    /// # Errors
    /// The value is not an entry that this program understands; the state is unchanged, and stays so.
    ///
    /// # Panics
    /// `slot` is not the next one: applied is a gap-free prefix.
    pub fn apply(&mut self, slot: Slot, value: &Bytes) -> Result<Vec<Applied>, EntryError> {
        self.apply_with_version(slot, value, ProtocolVersion::NEWEST)
    }

    /// Like [`apply`](Self::apply), for a binary that supports protocol versions up to `newest`.
    ///
    /// # Errors
    /// The same as [`apply`](Self::apply).
    pub fn apply_with_version(
        &mut self,
        slot: Slot,
        value: &Bytes,
        newest: ProtocolVersion,
    ) -> Result<Vec<Applied>, EntryError> {
        let mut commands = Vec::new();
        self.begin_entry(slot, value, newest, &mut commands)?;
        let applied = commands
            .into_iter()
            .map(|command| self.apply_command(command))
            .collect();
        self.end_entry();
        Ok(applied)
    }

    /// The first of the three parts of [`apply`](Self::apply), for a caller that answers after each command. Reads the
    /// entry's commands into the empty vector `commands`, and moves the clock and the watermark. `newest`: the newest
    /// version of the protocol that this program knows. [`apply_command`](Self::apply_command) for each and
    /// [`end_entry`](Self::end_entry) follow.
    ///
    /// # Errors
    /// As `apply`: the state is unchanged, but `commands` may hold some commands.
    pub(crate) fn begin_entry(
        &mut self,
        slot: Slot,
        value: &Bytes,
        newest: ProtocolVersion,
        commands: &mut Vec<Command>,
    ) -> Result<(), EntryError> {
        assert_eq!(
            slot,
            self.applied_up_to.next(),
            "slots are applied in order, each once"
        );
        let header = entry::decode_into(value, commands)?;
        if let Some(needed) = commands.iter().map(Command::since).find(|since| *since > newest) {
            return Err(EntryError::Newer { needed, newest });
        }
        self.applied_up_to = slot;
        self.locks.begin_entry(slot);
        self.digest = mix_bytes(mix(self.digest, slot.0), value);
        if let Some(header) = header {
            self.stamp = header.stamp;
            self.latest = self.latest.max(header.stamp);
            // A watermark ahead of its own stamp comes from clocks that were ahead, and may arrive after an operator
            // has set the log's time back.
            if header.watermark <= header.stamp {
                self.outcomes.raise_watermark(header.watermark);
            }
        }
        Ok(())
    }

    pub(crate) fn apply_command(&mut self, command: Command) -> Applied {
        self.told.audit_log.note(self.applied_up_to, self.stamp, &command);
        match command {
            Command::Noop => Applied::Nothing,
            Command::Establish(lineage) => {
                self.lineage.get_or_insert(lineage);
                self.locks.begin_leadership();
                Applied::Nothing
            }
            Command::ConfirmClocks(time, _) => {
                if time < self.outcomes.watermark() {
                    self.outcomes.set_back(time);
                    (self.stamp, self.latest) = (time, time);
                }
                self.latest = self.latest.max(time);
                self.outcomes.end_of_loss(self.latest);
                Applied::ClocksConfirmed
            }
            Command::Decide(decide) if Some(decide.lineage) != self.lineage => Applied::ForeignLineage,
            Command::Decide(decide) if decide.guards.is_empty() => {
                self.outcomes
                    .apply_decide(decide.gtid, decide.proposal, self.stamp)
            }
            Command::Decide(decide) => self.apply_guarded(decide),
            Command::Delivered(gtids) => {
                gtids.iter().for_each(|gtid| self.locks.unpin(*gtid));
                self.outcomes.apply_delivered(&gtids)
            }
            Command::Locks(change) => self.locks.apply(change),
            Command::Settle(branch, _) => Applied::Settled(branch, self.outcomes.settle(branch)),
            Command::AbortBefore(time) => self.outcomes.apply_abort_before(time),
            Command::Attach(databases) => self.databases.apply_attach(databases),
            Command::CommitLost(gtid, branches, _) => {
                let commit = Proposal::Commit {
                    branches,
                    read_only_count: 0,
                };
                self.outcomes.apply_decide(gtid, commit, self.stamp)
            }
            Command::EndRestore(_) => self.outcomes.apply_end_restore(),
            Command::ChangeMembers(change, _) => {
                self.members.apply_change(self.applied_up_to, change);
                Applied::MembersChanged
            }
            Command::Lead(..) => Applied::MembersChanged,
            Command::RaiseVersion(version) => {
                self.version = self.version.max(version);
                Applied::Nothing
            }
        }
    }

    /// A commit becomes an abort if a lock that it requires is not held. Else it keeps the lock closed until it has
    /// taken effect.
    fn apply_guarded(&mut self, mut decide: Decide) -> Applied {
        let guards = core::mem::take(&mut decide.guards);
        // A repeated commit is told what the record says.
        if self.outcomes.record(decide.gtid).is_none()
            && let Proposal::Commit { branches, .. } = &mut decide.proposal
            && let Some(text) = self.locks.missing(&guards)
        {
            decide.proposal = Proposal::Abort {
                cause: AbortCause::new(AbortKind::LockLost, text),
                branches: core::mem::take(branches),
            };
        }
        let gtid = decide.gtid;
        let applied = self.outcomes.apply_decide(gtid, decide.proposal, self.stamp);
        if self.outcomes.is_unfinished(gtid) && matches!(applied, Applied::Outcome { first: true, .. }) {
            self.locks.pin(gtid, guards);
        }
        applied
    }

    /// Ends an entry whose commands are all applied: drops the records that the watermark has passed.
    pub(crate) fn end_entry(&mut self) {
        self.outcomes.forget_passed();
        let counts = [self.outcomes.count(), self.outcomes.unfinished_count()];
        self.digest = counts
            .into_iter()
            .fold(self.digest, |digest, count| mix(digest, count as u64));
        if self.applied_up_to.0.is_multiple_of(MILESTONE_SLOTS) {
            self.told.milestone = (self.applied_up_to, self.digest);
        }
    }
}

/// The barrier that this entry is, if it changes members.
pub(crate) fn barrier(value: &Bytes) -> Option<Barrier> {
    match &entry::decode(value).ok()??.commands[..] {
        [Command::ChangeMembers(change, _)] => Some(Barrier::of(change)),
        _ => None,
    }
}
