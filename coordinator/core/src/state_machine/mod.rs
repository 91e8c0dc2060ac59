//! The replicated state machine: a deterministic function of the decided values, in slot order.
//!
//! It consists of components, each a plain value that owns part of the state and the commands that change it:
//!
//! | component | contents | changed by |
//! |---|---|---|
//! | [`outcomes`] | the outcome of each transaction | `Decide`, `Delivered`, `Settle`, `AbortBefore`, `CommitLost`, `EndRestore`, the watermark |
//! | [`databases`] | the databases that may take part, and their owners | `Attach`, `SetOwner` |
//! | [`locks`] | leases, locks and values | `Locks`; a commit that requires locks, and its `Delivered` |
//! | [`losses`] | what detects and resolves a database's lost commits | `Loss`, `Settle`; an operator's abort during a restore |
//! | [`members`](crate::paxos::members) | cluster membership | `ChangeMembers` |
//! | [`audit`] | the audit log | operator commands |
//!
//! The state also holds the cluster id (`Establish`), log time (every entry, and `ConfirmClocks`), and the
//! log's protocol [version](synod_proto::version) (`RaiseVersion`). A command's semantics may change only
//! with that version: replicas running older and newer binaries apply the same entries and must reach the
//! same state.
//!
//! `queries` serves queries from any replica's state. [`checkpoint`] defines the state's encoding.

pub mod audit;
pub mod checkpoint;
mod compressed;
pub mod databases;
mod digest;
pub mod locks;
pub mod losses;
mod outcome_table;
pub mod outcomes;
pub(crate) mod queries;
mod record;
mod retained;

pub use queries::page_length;

use crate::entry::{self, EntryError};
use crate::paxos::Slot;
use crate::paxos::members::Membership;
use crate::paxos::proposer::LogBarrier;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use audit::AuditLog;
use bytes::Bytes;
use core::hash::{Hash, Hasher};
use databases::DatabaseRegistry;
use digest::{mix, mix_bytes};
use locks::LockTable;
use losses::LossState;
use outcomes::OutcomeState;
use serde::{Deserialize, Serialize};
use synod_proto::command::{Command, Decide, Proposal};
use synod_proto::ids::{BranchId, ClaimId, ClusterId, Gtid, LeaseId, ReplicaId, ResourceId, UnixMillis};
use synod_proto::locks::LockServiceResponse;
use synod_proto::session::{AbortCause, AbortKind, Decision, Outcome};
use synod_proto::version::ProtocolVersion;

/// Slots skipped by a restore: more than a cluster can fill between a backup and its loss (115 days at 10,000
/// per second). Allows 2,800 restores.
const RESTORED_SLOTS: u64 = 100_000_000_000;

/// Upper bound on a checkpoint's counters. No cluster reaches it, and one that continues from it does not overflow.
const MAX_COUNTER: u64 = u64::MAX - (1 << 48);

/// Interval, in slots, at which replicas compare their state digests.
const MILESTONE_SLOTS: u64 = 64;

/// The replicated state after a prefix of the log. Cloning is cheap, regardless of the size of the outcome
/// table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StateMachine {
    applied_up_to: Slot,
    cluster_id: Option<ClusterId>,
    timestamp: UnixMillis,
    latest: UnixMillis,
    /// Digest of all entries and of the outcome count after each. Equal on replicas that applied the same
    /// log.
    digest: u64,
    members: Membership,
    databases: DatabaseRegistry,
    outcomes: OutcomeState,
    locks: LockTable,
    diagnostics: Diagnostics,
    /// In a checkpoint, this follows the other fields, in the formats that have it.
    #[serde(skip)]
    losses: LossState,
    /// Not serialized: it follows from the checkpoint format.
    #[serde(skip)]
    version: ProtocolVersion,
}

/// Diagnostic state; excluded from equality.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Diagnostics {
    /// The last slot at which replicas compare states, with the digest at that slot.
    milestone: (Slot, u64),
    audit_log: AuditLog,
}

impl PartialEq for Diagnostics {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Diagnostics {}

impl Hash for Diagnostics {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

/// The result of applying one command, for its proposer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyResult {
    Nothing,
    /// Result of a `Decide`: the transaction's outcome.
    Outcome {
        gtid: Gtid,
        decision: Decision,
        /// Whether this command created the record.
        first: bool,
    },
    /// A `Decide` with another cluster's id, which was ignored.
    ForeignClusterId,
    /// Result of a `Settle`; `false` if the branch is not part of an unfinished commit.
    Settled(BranchId, bool),
    Attached,
    /// Result of a `SetOwner`; `false` if the database was never attached.
    OwnerSet(ResourceId, bool),
    ClocksConfirmed,
    RestoreEnded,
    /// Result of a `Loss`.
    LossRecorded,
    MembersChanged,
    Locks(LockServiceResponse),
    /// A lock claim was queued.
    ClaimQueued(LeaseId, ClaimId),
}

/// Returns how many times a cluster whose log has reached this slot was restored from a backup.
pub(crate) fn restore_count_at(slot: Slot) -> u32 {
    u32::try_from(slot.0 / RESTORED_SLOTS).unwrap_or(u32::MAX)
}

impl StateMachine {
    /// Converts a backup's state into the initial state of a restored cluster with these replicas, each on a
    /// new data directory.
    ///
    /// Slot numbers continue far above the backup's, and with them fencing tokens and value versions, so that
    /// these exceed any issued after the backup.
    #[must_use]
    pub fn restored(mut self, replicas: &BTreeSet<ReplicaId>) -> Self {
        self.applied_up_to.0 += RESTORED_SLOTS;
        self.members = Membership::new(replicas.clone());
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

    /// Returns the cluster id, once a leader has established it.
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// Returns the log's protocol version. No entry requires a newer one.
    #[must_use]
    pub fn version(&self) -> ProtocolVersion {
        self.version
    }

    /// Returns the last entry's timestamp. It is lower than an earlier one if clocks were ahead then.
    #[must_use]
    pub fn timestamp(&self) -> UnixMillis {
        self.timestamp
    }

    /// Returns the latest time that the log has seen or an operator has confirmed.
    #[must_use]
    pub fn latest(&self) -> UnixMillis {
        self.latest
    }

    /// Returns the watermark. Transactions that began before it are finished or expired.
    #[must_use]
    pub fn watermark(&self) -> UnixMillis {
        self.outcomes.watermark()
    }

    #[must_use]
    pub fn outcomes(&self) -> &OutcomeState {
        &self.outcomes
    }

    /// Returns a digest of the applied log, for comparison with another replica at the same slot.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest
    }

    pub(crate) fn milestone(&self) -> (Slot, u64) {
        self.diagnostics.milestone
    }

    #[must_use]
    pub fn audit_log(&self) -> &AuditLog {
        &self.diagnostics.audit_log
    }

    #[must_use]
    pub fn databases(&self) -> &DatabaseRegistry {
        &self.databases
    }

    #[must_use]
    pub fn locks(&self) -> &LockTable {
        &self.locks
    }

    #[must_use]
    pub fn losses(&self) -> &LossState {
        &self.losses
    }

    /// Returns the membership for subsequent slots, as far as the log defines it.
    #[must_use]
    pub fn members(&self) -> &Membership {
        &self.members
    }

    /// Applies the next slot's value and returns the result of each command.
    ///
    /// # Errors
    /// Fails if this binary cannot decode the value. The state is unchanged and cannot advance.
    ///
    /// # Panics
    /// Panics if `slot` is not the next slot.
    pub fn apply(&mut self, slot: Slot, value: &Bytes) -> Result<Vec<ApplyResult>, EntryError> {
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
    ) -> Result<Vec<ApplyResult>, EntryError> {
        let mut commands = Vec::new();
        self.begin_entry(slot, value, newest, &mut commands)?;
        let applied = commands
            .into_iter()
            .map(|command| self.apply_command(command))
            .collect();
        self.end_entry();
        Ok(applied)
    }

    /// Starts applying an entry, for callers that respond after each command. Decodes the commands into the
    /// empty vector `commands` and advances log time and the watermark. `newest` is the newest protocol
    /// version that this binary supports. To complete the equivalent of [`apply`](Self::apply), call
    /// [`apply_command`](Self::apply_command) for each command and then [`end_entry`](Self::end_entry).
    ///
    /// # Errors
    /// Same as `apply`. The state is unchanged, but `commands` may be partly filled.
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
            "slots are applied in order, exactly once"
        );
        let header = entry::decode_into(value, commands)?;
        if let Some(needed) = commands.iter().map(Command::since).find(|since| *since > newest) {
            return Err(EntryError::Newer { needed, newest });
        }
        self.applied_up_to = slot;
        self.locks.begin_entry(slot);
        self.digest = mix_bytes(mix(self.digest, slot.0), value);
        if let Some(header) = header {
            self.timestamp = header.timestamp;
            self.latest = self.latest.max(header.timestamp);
            // A watermark ahead of its own timestamp comes from clocks that were ahead, and may arrive after
            // an operator has moved log time back.
            if header.watermark <= header.timestamp {
                self.outcomes.raise_watermark(header.watermark);
            }
        }
        Ok(())
    }

    pub(crate) fn apply_command(&mut self, command: Command) -> ApplyResult {
        self.diagnostics
            .audit_log
            .note(self.applied_up_to, self.timestamp, &command);
        match command {
            Command::Noop => ApplyResult::Nothing,
            Command::Establish(cluster_id) => {
                self.cluster_id.get_or_insert(cluster_id);
                self.locks.begin_leadership();
                ApplyResult::Nothing
            }
            Command::ConfirmClocks(time, _) => {
                if time < self.outcomes.watermark() {
                    self.outcomes.rewind_watermark(time);
                    (self.timestamp, self.latest) = (time, time);
                }
                self.latest = self.latest.max(time);
                self.outcomes.close_lost_range(self.latest);
                ApplyResult::ClocksConfirmed
            }
            Command::Decide(decide) if Some(decide.cluster_id) != self.cluster_id => {
                ApplyResult::ForeignClusterId
            }
            Command::Decide(decide) if audit::is_operator_abort(&decide) => self.apply_operator_abort(decide),
            Command::Decide(decide) if decide.required_locks.is_empty() => {
                self.outcomes
                    .apply_decide(decide.gtid, decide.proposal, self.timestamp)
            }
            Command::Decide(decide) => self.apply_with_locks(decide),
            Command::Delivered(gtids) => {
                gtids.iter().for_each(|gtid| self.locks.unpin(*gtid));
                self.outcomes.apply_delivered(&gtids)
            }
            Command::Locks(change) => self.locks.apply(change),
            Command::Settle(branch, _) => {
                ApplyResult::Settled(branch, self.losses.settle(branch) || self.outcomes.settle(branch))
            }
            Command::Loss(command) => {
                self.losses.apply(command, self.timestamp);
                ApplyResult::LossRecorded
            }
            Command::AbortBefore(time) => self.outcomes.apply_abort_before(time),
            Command::Attach(databases, claimant) => self.databases.apply_attach(databases, claimant.as_ref()),
            Command::SetOwner(resource, owner, _) => self.databases.apply_set_owner(resource, owner),
            Command::CommitLost(gtid, branches, _) => {
                let commit = Proposal::Commit {
                    branches,
                    read_only_count: 0,
                };
                self.outcomes.apply_decide(gtid, commit, self.timestamp)
            }
            Command::EndRestore(_) => self.outcomes.apply_end_restore(),
            Command::ChangeMembers(change, _) => {
                self.members.apply_change(self.applied_up_to, change);
                ApplyResult::MembersChanged
            }
            Command::Lead(..) => ApplyResult::MembersChanged,
            Command::RaiseVersion(version) => {
                self.version = self.version.max(version);
                ApplyResult::Nothing
            }
        }
    }

    /// Applies an operator's abort. If a restore may have lost the real outcome, a database can still contradict it (T35).
    fn apply_operator_abort(&mut self, Decide { gtid, proposal, .. }: Decide) -> ApplyResult {
        let applied = self.outcomes.apply_decide(gtid, proposal, self.timestamp);
        let is_first = matches!(applied, ApplyResult::Outcome { first: true, .. });
        if is_first && self.outcomes.may_be_lost(gtid) && self.version >= ProtocolVersion::LOSSES {
            self.losses.resolve(gtid, Outcome::Aborted, self.timestamp);
        }
        applied
    }

    /// Applies a proposal that requires locks. A commit becomes an abort if one is not held; otherwise it
    /// pins its locks until it is fully delivered.
    fn apply_with_locks(&mut self, mut decide: Decide) -> ApplyResult {
        let required_locks = core::mem::take(&mut decide.required_locks);
        // A duplicate commit gets the recorded outcome.
        if self.outcomes.record(decide.gtid).is_none()
            && let Proposal::Commit { branches, .. } = &mut decide.proposal
            && let Some(text) = self.locks.check_required(&required_locks)
        {
            decide.proposal = Proposal::Abort {
                cause: AbortCause::new(AbortKind::LockLost, text),
                branches: core::mem::take(branches),
            };
        }
        let gtid = decide.gtid;
        let applied = self.outcomes.apply_decide(gtid, decide.proposal, self.timestamp);
        if self.outcomes.is_unfinished(gtid) && matches!(applied, ApplyResult::Outcome { first: true, .. }) {
            self.locks.pin(gtid, required_locks);
        }
        applied
    }

    /// Completes an entry after all its commands are applied, dropping the records below the watermark.
    pub(crate) fn end_entry(&mut self) {
        self.outcomes.drop_expired();
        let counts = [self.outcomes.count(), self.outcomes.unfinished_count()];
        self.digest = counts
            .into_iter()
            .fold(self.digest, |digest, count| mix(digest, count as u64));
        if self.applied_up_to.0.is_multiple_of(MILESTONE_SLOTS) {
            self.diagnostics.milestone = (self.applied_up_to, self.digest);
        }
    }
}

/// Returns the entry's barrier if it is a membership change.
pub(crate) fn barrier(value: &Bytes) -> Option<LogBarrier> {
    match &entry::decode(value).ok()??.commands[..] {
        [Command::ChangeMembers(change, _)] => Some(LogBarrier::of(change)),
        _ => None,
    }
}
