//! Commands of the replicated log and their encoding.
//!
//! A [`Decide`] is encoded once, by the participant that proposes it. The coordinator validates the bytes and
//! copies them into a log entry, and every replica decodes the same bytes in `apply`. Integers are
//! big-endian, and every length is checked against a limit before allocating. The encoding is canonical: the
//! decoder rejects anything that the encoder would not produce.

use crate::auth::Identity;
use crate::codec;
use crate::database::{Database, DatabaseName};
use crate::ids::{
    BranchId, CallId, ClusterId, ExecutionId, FencingToken, Gtid, Incarnation, ReplicaId, ResourceId,
    UnixMillis,
};
use crate::limits::{
    MAX_BRANCHES, MAX_COMMAND_BYTES, MAX_NAME_BYTES, MAX_REQUIRED_LOCKS, MAX_RESOURCES, MAX_TEXT_BYTES,
};
use crate::locks::{ForceRelease, LockCommand, LockName};
use crate::loss::LossCommand;
use crate::session::{AbortCause, AbortKind};
use crate::text::{AuditInfo, truncate_text};
use crate::version::ProtocolVersion;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use core::fmt;
use serde::{Deserialize, Serialize};

/// A command in the replicated log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Command {
    /// Does nothing. An idle leader uses it to advance log time and the watermark.
    Noop,
    /// Sets the coordinator's cluster id. The first one in the log wins.
    Establish(ClusterId),
    /// Proposes an outcome. The first proposal for a gtid wins.
    Decide(Decide),
    /// Records that every branch of these committed transactions has acknowledged.
    Delivered(Vec<Gtid>),
    /// Operator action: stops waiting for this branch's acknowledgement.
    Settle(BranchId, AuditInfo),
    /// Registers databases with this coordinator, so that commit records may include their branches. A new
    /// name replaces the old one. The identity, if any, becomes the owner of those that have none.
    Attach(Vec<Database>, Option<Identity>),
    /// Aborts every undecided transaction that began before this time, replacing many abort records with one
    /// timestamp.
    AbortBefore(UnixMillis),
    /// Operator action: confirms this time, however far it is ahead of log time. After a restore, the leader
    /// may issue it automatically.
    ConfirmClocks(UnixMillis, AuditInfo),
    /// Operator action: changes the membership for all later slots. Must be the only command in its entry.
    ChangeMembers(MembershipChange, AuditInfo),
    Locks(LockCommand),
    /// Operator action: ends a restore. Undecided transactions whose outcome may have been lost expire.
    EndRestore(AuditInfo),
    /// Operator action: records as committed a transaction whose outcome was lost in a restore. Lists the
    /// branches that are still waiting, sorted by (call, execution); those that have already committed need
    /// no delivery.
    CommitLost(Gtid, Vec<BranchRef>, AuditInfo),
    /// Raises the log's protocol version, allowing everything that this version added. Must be the only
    /// command in its entry.
    RaiseVersion(ProtocolVersion),
    /// Records that an operator transferred leadership to this replica. Affects only the audit log.
    Lead(ReplicaId, AuditInfo),
    /// Operator action: makes this identity the owner of an attached database.
    SetOwner(ResourceId, Identity, AuditInfo),
    Loss(LossCommand),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Decide {
    /// Cluster id under which the branches were prepared.
    pub cluster_id: ClusterId,
    pub gtid: Gtid,
    pub deadline: UnixMillis,
    pub proposal: Proposal,
    /// Locks that must be held when the commit enters the log; otherwise the transaction aborts.
    pub required_locks: Vec<RequiredLock>,
}

/// The outcome that a [`Decide`] proposes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Proposal {
    /// Commit exactly these branches, which are sorted by id and unique.
    Commit {
        /// The branches that voted to commit.
        branches: Vec<BranchRef>,
        /// Number of additional branches that voted read-only. At least one if `branches` is empty.
        read_only_count: u32,
    },
    Abort {
        cause: AbortCause,
        /// The branches known to the proposer, which the coordinator notifies immediately. Others may exist.
        branches: Vec<BranchRef>,
    },
}

/// A branch as listed in a commit record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BranchRef {
    pub call: CallId,
    /// The execution of the call that the record refers to.
    pub execution: ExecutionId,
    pub resource: ResourceId,
}

impl BranchRef {
    #[must_use]
    pub const fn id(&self, gtid: Gtid) -> BranchId {
        gtid.branch(self.call, self.execution)
    }
}

/// A lock that must be held for a commit to succeed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequiredLock {
    pub name: LockName,
    /// The fencing token with which the lock must be held.
    pub token: FencingToken,
}

/// A change to one replica's membership, with the resulting configuration.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MembershipChange {
    pub replica: ReplicaId,
    /// The data directory with which the replica is admitted; it must not have made any promise. `None` for a
    /// promotion or removal.
    pub incarnation: Option<Incarnation>,
    /// All voters after the change. Never empty.
    pub voters: BTreeSet<ReplicaId>,
    /// The new set of non-voting learners.
    pub learners: BTreeSet<ReplicaId>,
    /// The `host:port` of each member that the leader knows, at most [`MAX_TEXT_BYTES`] long. A peer's certificate must
    /// be valid for the host of the replica that it claims to be.
    pub addresses: BTreeMap<ReplicaId, String>,
}

/// Error returned when a command cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandError {
    /// The input is truncated or has trailing bytes.
    Length,
    /// Unknown tag or version. The entry was written by a newer binary; upgrade this one.
    Unknown { what: &'static str, tag: u8 },
    /// A count or length exceeds its limit.
    Limit { what: &'static str, max: usize },
    /// A field is invalid, such as a malformed gtid or a string that is not UTF-8.
    Malformed { what: &'static str },
    /// Branches are unsorted or duplicated.
    Order,
    /// A commit lists two executions of one call, which would apply the work twice.
    TwoExecutions,
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Length => f.write_str("the command is truncated or has trailing bytes"),
            Self::Unknown { what, tag } => write!(f, "unknown {what} {tag}"),
            Self::Limit { what, max } => write!(f, "more than {max} {what}"),
            Self::Malformed { what } => write!(f, "malformed {what}"),
            Self::Order => f.write_str("branches must be sorted by (call, execution) and unique"),
            Self::TwoExecutions => f.write_str("a commit lists two executions of one call"),
        }
    }
}

impl core::error::Error for CommandError {}

const TAG_NOOP: u8 = 0;
const TAG_ESTABLISH: u8 = 1;
const TAG_DECIDE: u8 = 2;
const TAG_DELIVERED: u8 = 3;
const TAG_SETTLE: u8 = 4;
const TAG_ATTACH: u8 = 5;
const TAG_ABORT_BEFORE: u8 = 6;
const TAG_CONFIRM_CLOCKS: u8 = 7;
const TAG_CHANGE_MEMBERS: u8 = 8;
const TAG_LOCKS: u8 = 9;
const TAG_END_RESTORE: u8 = 10;
const TAG_COMMIT_LOST: u8 = 11;
const TAG_RAISE_VERSION: u8 = 12;
const TAG_LEAD: u8 = 13;
const TAG_SET_OWNER: u8 = 14;
const TAG_LOSS: u8 = 15;
const DECIDE_VERSION: u8 = 2;
const VERDICT_COMMIT: u8 = 1;
const VERDICT_ABORT: u8 = 2;

pub const MAX_DELIVERED_GTIDS: usize = 1024;

impl Command {
    /// Returns the protocol version that introduced this command. An older binary can read neither the
    /// command nor anything after it. A new variant nested in a command, for example of [`LockCommand`], also
    /// needs its own version here.
    #[must_use]
    pub const fn since(&self) -> ProtocolVersion {
        match self {
            Self::Noop
            | Self::Establish(_)
            | Self::Decide(_)
            | Self::Delivered(_)
            | Self::Settle(..)
            | Self::Attach(..)
            | Self::AbortBefore(_)
            | Self::ConfirmClocks(..)
            | Self::ChangeMembers(..)
            | Self::Locks(_)
            | Self::EndRestore(_)
            | Self::CommitLost(..)
            | Self::Lead(..)
            | Self::SetOwner(..) => ProtocolVersion::FIRST,
            Self::Loss(_) => ProtocolVersion::LOSSES,
            // Every binary decodes this command, but only one that supports the named version can apply it.
            Self::RaiseVersion(version) => *version,
        }
    }

    /// Returns the branches listed in a proposed outcome; empty for other commands.
    #[must_use]
    pub fn branches(&self) -> &[BranchRef] {
        match self {
            Self::Decide(decide) => decide.branches(),
            Self::CommitLost(_, branches, _) => branches,
            _ => &[],
        }
    }

    /// Returns the audit info of an operator's command. An operator's abort carries it in the abort cause
    /// instead.
    #[must_use]
    pub const fn audit_info(&self) -> Option<&AuditInfo> {
        match self {
            Self::Settle(_, audit_info)
            | Self::ConfirmClocks(_, audit_info)
            | Self::ChangeMembers(_, audit_info)
            | Self::EndRestore(audit_info)
            | Self::CommitLost(_, _, audit_info)
            | Self::Lead(_, audit_info)
            | Self::SetOwner(_, _, audit_info)
            | Self::Locks(LockCommand::ForceRelease(ForceRelease { audit_info, .. })) => Some(audit_info),
            Self::Loss(command) => command.audit_info(),
            Self::Noop
            | Self::Establish(_)
            | Self::Decide(_)
            | Self::Delivered(_)
            | Self::Attach(..)
            | Self::AbortBefore(_)
            | Self::Locks(_)
            | Self::RaiseVersion(_) => None,
        }
    }

    /// Encodes the command.
    ///
    /// # Panics
    ///
    /// Panics if a list or string in a command other than `Decide` exceeds its limit. The leader builds these
    /// commands, and an undecodable entry would stop every replica at every start, so the bug must surface
    /// before the command is logged.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(128);
        match self {
            Self::Noop => out.put_u8(TAG_NOOP),
            Self::Establish(cluster_id) => {
                out.put_u8(TAG_ESTABLISH);
                out.put_slice(&cluster_id.0);
            }
            Self::Decide(decide) => return decide.encode(),
            Self::Delivered(gtids) => {
                assert!(
                    gtids.len() <= MAX_DELIVERED_GTIDS,
                    "cannot encode a command that replicas could not decode"
                );
                out.put_u8(TAG_DELIVERED);
                put_count(&mut out, gtids.len());
                for gtid in gtids {
                    out.put_slice(&gtid.to_bytes());
                }
            }
            Self::Settle(branch, audit_info) => {
                out.put_u8(TAG_SETTLE);
                out.put_slice(&branch.gtid.to_bytes());
                out.put_u64(branch.call.0);
                out.put_u64(branch.execution.0);
                put_audit_info(&mut out, audit_info);
            }
            Self::Attach(databases, claimant) => {
                assert!(
                    databases.len() <= MAX_RESOURCES,
                    "cannot encode a command that replicas could not decode"
                );
                out.put_u8(TAG_ATTACH);
                put_count(&mut out, databases.len());
                for database in databases {
                    out.put_slice(&database.id.0);
                    put_bytes(&mut out, database.name.as_str().as_bytes());
                }
                out.put_u8(claimant.is_some().into());
                if let Some(claimant) = claimant {
                    put_bytes(&mut out, claimant.as_str().as_bytes());
                }
            }
            Self::AbortBefore(time) => {
                out.put_u8(TAG_ABORT_BEFORE);
                out.put_u64(time.0);
            }
            Self::ConfirmClocks(time, audit_info) => {
                out.put_u8(TAG_CONFIRM_CLOCKS);
                out.put_u64(time.0);
                put_audit_info(&mut out, audit_info);
            }
            Self::ChangeMembers(change, audit_info) => {
                assert!(
                    !change.voters.is_empty()
                        && change.addresses.values().all(|one| one.len() <= MAX_TEXT_BYTES),
                    "cannot encode a command that replicas could not decode"
                );
                out.put_u8(TAG_CHANGE_MEMBERS);
                out.put_u8(change.replica.0);
                out.put_u8(change.incarnation.is_some().into());
                out.put_slice(
                    change
                        .incarnation
                        .as_ref()
                        .map_or(&[], |incarnation| &incarnation.0),
                );
                put_replicas(&mut out, &change.voters);
                put_replicas(&mut out, &change.learners);
                put_count(&mut out, change.addresses.len());
                for (replica, address) in &change.addresses {
                    out.put_u8(replica.0);
                    put_bytes(&mut out, address.as_bytes());
                }
                put_audit_info(&mut out, audit_info);
            }
            Self::Locks(change) => {
                assert_eq!(
                    change.check(),
                    Ok(()),
                    "cannot encode a command that replicas could not decode"
                );
                out.put_u8(TAG_LOCKS);
                codec::append(change, &mut out);
            }
            Self::EndRestore(audit_info) => {
                out.put_u8(TAG_END_RESTORE);
                put_audit_info(&mut out, audit_info);
            }
            Self::CommitLost(gtid, branches, audit_info) => {
                assert!(
                    branches.len() <= MAX_BRANCHES,
                    "cannot encode a command that replicas could not decode"
                );
                out.put_u8(TAG_COMMIT_LOST);
                out.put_slice(&gtid.to_bytes());
                put_branches(&mut out, branches);
                put_audit_info(&mut out, audit_info);
            }
            Self::RaiseVersion(version) => {
                out.put_u8(TAG_RAISE_VERSION);
                out.put_u32(version.0);
            }
            Self::Lead(replica, audit_info) => {
                out.put_u8(TAG_LEAD);
                out.put_u8(replica.0);
                put_audit_info(&mut out, audit_info);
            }
            Self::SetOwner(resource, owner, audit_info) => {
                out.put_u8(TAG_SET_OWNER);
                out.put_slice(&resource.0);
                put_bytes(&mut out, owner.as_str().as_bytes());
                put_audit_info(&mut out, audit_info);
            }
            Self::Loss(command) => {
                assert!(
                    command.is_within_limits(),
                    "cannot encode a command that replicas could not decode"
                );
                out.put_u8(TAG_LOSS);
                codec::append(command, &mut out);
            }
        }
        out.freeze()
    }

    /// Decodes a command.
    ///
    /// # Errors
    ///
    /// Fails unless the bytes are exactly one command within the [limits](crate::limits).
    pub fn decode(bytes: &[u8]) -> Result<Self, CommandError> {
        let mut reader = CommandReader::new(bytes)?;
        let command = match reader.u8()? {
            TAG_NOOP => Self::Noop,
            TAG_ESTABLISH => Self::Establish(ClusterId(reader.array()?)),
            TAG_DECIDE => Self::Decide(reader.decide()?),
            TAG_DELIVERED => {
                let all = reader.chunks("gtids", MAX_DELIVERED_GTIDS)?;
                let mut gtids = Vec::with_capacity(all.len());
                for bytes in all {
                    gtids.push(gtid(*bytes)?);
                }
                Self::Delivered(gtids)
            }
            TAG_SETTLE => {
                let gtid = reader.gtid()?;
                let (call, execution) = reader.call()?;
                Self::Settle(gtid.branch(call, execution), reader.audit_info()?)
            }
            TAG_ATTACH => {
                let count = reader.count("resources", MAX_RESOURCES)?;
                let databases = reader.list(count, |reader| {
                    let id = ResourceId(reader.array()?);
                    let name = reader.database_name()?;
                    Ok(Database { id, name })
                })?;
                Self::Attach(databases, reader.optional(CommandReader::identity)?)
            }
            TAG_ABORT_BEFORE => Self::AbortBefore(UnixMillis(reader.u64()?)),
            TAG_CONFIRM_CLOCKS => Self::ConfirmClocks(UnixMillis(reader.u64()?), reader.audit_info()?),
            TAG_CHANGE_MEMBERS => {
                let change = MembershipChange {
                    replica: ReplicaId(reader.u8()?),
                    incarnation: reader.optional(|reader| Ok(Incarnation(reader.array()?)))?,
                    voters: Some(reader.replicas()?)
                        .filter(|voters| !voters.is_empty())
                        .ok_or(CommandError::Malformed { what: "voters" })?,
                    learners: reader.replicas()?,
                    addresses: reader.addresses()?,
                };
                Self::ChangeMembers(change, reader.audit_info()?)
            }
            TAG_LOCKS => {
                let is_valid = |change: &LockCommand| change.check().is_ok();
                Self::Locks(reader.rest("change of leases, locks or values", is_valid)?)
            }
            TAG_LOSS => Self::Loss(reader.rest("command about a loss", LossCommand::is_within_limits)?),
            TAG_END_RESTORE => Self::EndRestore(reader.audit_info()?),
            TAG_COMMIT_LOST => Self::CommitLost(reader.gtid()?, reader.branches()?, reader.audit_info()?),
            TAG_RAISE_VERSION => Self::RaiseVersion(ProtocolVersion(reader.u32()?)),
            TAG_LEAD => Self::Lead(ReplicaId(reader.u8()?), reader.audit_info()?),
            TAG_SET_OWNER => Self::SetOwner(
                ResourceId(reader.array()?),
                reader.identity()?,
                reader.audit_info()?,
            ),
            tag => return Err(unknown("command", tag)),
        };
        reader.finish()?;
        Ok(command)
    }
}

impl Decide {
    /// Encodes the proposal. The caller must respect the [limits](crate::limits), or `decode` rejects it at
    /// the coordinator. Only the abort message is truncated here, because an abort must not fail on a long
    /// explanation.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(160);
        out.put_u8(TAG_DECIDE);
        out.put_u8(DECIDE_VERSION);
        out.put_slice(&self.cluster_id.0);
        out.put_slice(&self.gtid.to_bytes());
        out.put_u64(self.deadline.0);
        let branches = match &self.proposal {
            Proposal::Commit {
                branches,
                read_only_count,
            } => {
                out.put_u8(VERDICT_COMMIT);
                out.put_u32(*read_only_count);
                branches
            }
            Proposal::Abort { cause, branches } => {
                out.put_u8(VERDICT_ABORT);
                out.put_u8(cause.kind as u8);
                match cause.branch {
                    None => out.put_u8(0),
                    Some((call, execution)) => {
                        out.put_u8(1);
                        out.put_u64(call.0);
                        out.put_u64(execution.0);
                    }
                }
                put_bytes(&mut out, truncate_text(cause.text.clone()).as_bytes());
                branches
            }
        };
        put_branches(&mut out, branches);
        put_count(&mut out, self.required_locks.len());
        for lock in &self.required_locks {
            put_bytes(&mut out, lock.name.as_str().as_bytes());
            out.put_u64(lock.token.0);
        }
        out.freeze()
    }

    /// Decodes a `Decide`.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are a different command or invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, CommandError> {
        let mut reader = CommandReader::new(bytes)?;
        let decide = match reader.u8()? {
            TAG_DECIDE => reader.decide()?,
            tag => return Err(unknown("proposal", tag)),
        };
        reader.finish()?;
        Ok(decide)
    }

    #[must_use]
    pub fn branches(&self) -> &[BranchRef] {
        match &self.proposal {
            Proposal::Commit { branches, .. } | Proposal::Abort { branches, .. } => branches,
        }
    }
}

fn put_branches(out: &mut BytesMut, branches: &[BranchRef]) {
    put_count(out, branches.len());
    for branch in branches {
        out.put_u64(branch.call.0);
        out.put_u64(branch.execution.0);
        out.put_slice(&branch.resource.0);
    }
}

impl AbortCause {
    /// Creates a cause without a branch. The message is truncated to its limit.
    #[must_use]
    pub fn new(kind: AbortKind, text: impl Into<String>) -> Self {
        Self {
            kind,
            branch: None,
            text: truncate_text(text.into()),
        }
    }

    /// Sets the branch that caused the abort.
    #[must_use]
    pub fn with_branch(self, call: CallId, execution: ExecutionId) -> Self {
        Self {
            branch: Some((call, execution)),
            ..self
        }
    }
}

fn put_count(out: &mut BytesMut, count: usize) {
    out.put_u16(u16::try_from(count).expect("all count limits are far below 65,536"));
}

fn put_replicas(out: &mut BytesMut, replicas: &BTreeSet<ReplicaId>) {
    put_count(out, replicas.len());
    out.extend(replicas.iter().map(|replica| replica.0));
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    put_count(out, bytes.len());
    out.put_slice(bytes);
}

/// # Panics
///
/// Panics if the author or reason is too long.
fn put_audit_info(out: &mut BytesMut, audit_info: &AuditInfo) {
    assert!(
        audit_info.is_within_limits(),
        "cannot encode a command that replicas could not decode"
    );
    put_bytes(out, audit_info.author.as_bytes());
    put_bytes(out, audit_info.reason.as_bytes());
}

const fn unknown(what: &'static str, tag: u8) -> CommandError {
    CommandError::Unknown { what, tag }
}

fn gtid(bytes: [u8; 16]) -> Result<Gtid, CommandError> {
    Gtid::read(bytes).ok_or(CommandError::Malformed { what: "gtid" })
}

/// A cursor over the unread bytes of a command.
struct CommandReader<'a>(&'a [u8]);

impl<'a> CommandReader<'a> {
    fn new(bytes: &'a [u8]) -> Result<Self, CommandError> {
        if bytes.len() > MAX_COMMAND_BYTES {
            return Err(CommandError::Limit {
                what: "bytes of command",
                max: MAX_COMMAND_BYTES,
            });
        }
        Ok(Self(bytes))
    }

    fn take(&mut self, count: usize) -> Result<&'a [u8], CommandError> {
        self.0.split_off(..count).ok_or(CommandError::Length)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], CommandError> {
        let (array, rest) = self.0.split_first_chunk().ok_or(CommandError::Length)?;
        self.0 = rest;
        Ok(*array)
    }

    fn u8(&mut self) -> Result<u8, CommandError> {
        Ok(self.array::<1>()?[0])
    }

    fn u16(&mut self) -> Result<u16, CommandError> {
        Ok(u16::from_be_bytes(self.array()?))
    }

    fn u32(&mut self) -> Result<u32, CommandError> {
        Ok(u32::from_be_bytes(self.array()?))
    }

    fn u64(&mut self) -> Result<u64, CommandError> {
        Ok(u64::from_be_bytes(self.array()?))
    }

    fn count(&mut self, what: &'static str, max: usize) -> Result<usize, CommandError> {
        let count = usize::from(self.u16()?);
        if count > max {
            Err(CommandError::Limit { what, max })
        } else {
            Ok(count)
        }
    }

    fn sized(&mut self, what: &'static str, max: usize) -> Result<&'a [u8], CommandError> {
        let count = self.count(what, max)?;
        self.take(count)
    }

    /// Reads a count followed by that many `N`-byte items. The length is checked only once, because every
    /// replica reads every branch and gtid.
    fn chunks<const N: usize>(
        &mut self,
        what: &'static str,
        max: usize,
    ) -> Result<&'a [[u8; N]], CommandError> {
        let count = self.count(what, max)?;
        Ok(self.take(count * N)?.as_chunks().0)
    }

    fn text(&mut self, what: &'static str) -> Result<String, CommandError> {
        let bytes = self.sized(what, MAX_TEXT_BYTES)?;
        core::str::from_utf8(bytes)
            .map(String::from)
            .map_err(|_| CommandError::Malformed { what })
    }

    fn audit_info(&mut self) -> Result<AuditInfo, CommandError> {
        Ok(AuditInfo {
            author: self.text("author")?,
            reason: self.text("reason")?,
        })
    }

    fn optional<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, CommandError>,
    ) -> Result<Option<T>, CommandError> {
        match self.u8()? {
            0 => Ok(None),
            1 => read(self).map(Some),
            tag => Err(unknown("optional", tag)),
        }
    }

    /// Reads a set of replica ids, which must be strictly ascending.
    fn replicas(&mut self) -> Result<BTreeSet<ReplicaId>, CommandError> {
        let count = self.count("replicas", u8::MAX.into())?;
        let replicas = self.take(count)?;
        if replicas.is_sorted_by(|left, right| left < right) {
            Ok(replicas.iter().copied().map(ReplicaId).collect())
        } else {
            Err(CommandError::Malformed { what: "replicas" })
        }
    }

    /// Reads the addresses of replicas, whose ids must be strictly ascending.
    fn addresses(&mut self) -> Result<BTreeMap<ReplicaId, String>, CommandError> {
        let count = self.count("addresses", u8::MAX.into())?;
        let addresses = self.list(count, |reader| {
            Ok((ReplicaId(reader.u8()?), reader.text("address")?))
        })?;
        match addresses.is_sorted_by(|left, right| left.0 < right.0) {
            true => Ok(addresses.into_iter().collect()),
            false => Err(CommandError::Malformed { what: "addresses" }),
        }
    }

    fn database_name(&mut self) -> Result<DatabaseName, CommandError> {
        DatabaseName::read(self.text("database name")?).ok_or(CommandError::Malformed {
            what: "database name",
        })
    }

    /// Reads an identity, accepting only its normalized form.
    fn identity(&mut self) -> Result<Identity, CommandError> {
        let text = self.text("identity")?;
        let identity = text.parse().ok().filter(|one: &Identity| one.as_str() == text);
        identity.ok_or(CommandError::Malformed { what: "identity" })
    }

    /// Reads `count` items. The caller has checked the count against its limit.
    fn list<T>(
        &mut self,
        count: usize,
        read: impl Fn(&mut Self) -> Result<T, CommandError>,
    ) -> Result<Vec<T>, CommandError> {
        let mut list = Vec::with_capacity(count);
        for _ in 0..count {
            list.push(read(self)?);
        }
        Ok(list)
    }

    fn gtid(&mut self) -> Result<Gtid, CommandError> {
        gtid(self.array()?)
    }

    fn call(&mut self) -> Result<(CallId, ExecutionId), CommandError> {
        Ok((CallId(self.u64()?), ExecutionId(self.u64()?)))
    }

    fn decide(&mut self) -> Result<Decide, CommandError> {
        let version = self.u8()?;
        if version != DECIDE_VERSION {
            return Err(unknown("version of Decide", version));
        }
        // One length check covers all fixed-size fields.
        let mut fixed = self.take(16 + 16 + 8 + 1)?;
        let cluster_id = ClusterId(fixed.get_u128().to_be_bytes());
        let gtid = gtid(fixed.get_u128().to_be_bytes())?;
        let deadline = UnixMillis(fixed.get_u64());
        let proposal = match fixed.get_u8() {
            VERDICT_COMMIT => {
                let read_only_count = self.u32()?;
                let branches = self.branches()?;
                // Branches are sorted by call, so two executions of one call are adjacent. An abort may list
                // both, to notify both.
                if branches.windows(2).any(|pair| pair[0].call == pair[1].call) {
                    return Err(CommandError::TwoExecutions);
                }
                Proposal::Commit {
                    branches,
                    read_only_count,
                }
            }
            VERDICT_ABORT => {
                let kind = self.u8()?;
                let kind = AbortKind::from_u8(kind).ok_or(unknown("abort cause", kind))?;
                let branch = self.optional(Self::call)?;
                let text = self.text("cause")?;
                Proposal::Abort {
                    cause: AbortCause { kind, branch, text },
                    branches: self.branches()?,
                }
            }
            tag => return Err(unknown("verdict", tag)),
        };
        let lock_count = self.count("required locks", MAX_REQUIRED_LOCKS)?;
        let required_locks = self.list(lock_count, |reader| {
            let name = reader.sized("bytes in a lock name", MAX_NAME_BYTES)?;
            let name = core::str::from_utf8(name).ok().and_then(|name| name.parse().ok());
            Ok(RequiredLock {
                name: name.ok_or(CommandError::Malformed { what: "lock name" })?,
                token: FencingToken(reader.u64()?),
            })
        })?;
        Ok(Decide {
            cluster_id,
            gtid,
            deadline,
            proposal,
            required_locks,
        })
    }

    /// Decodes the remaining bytes with [`codec`], accepting only the canonical encoding of a valid value.
    fn rest<T: Serialize + Deserialize<'a>>(
        &mut self,
        what: &'static str,
        is_valid: impl Fn(&T) -> bool,
    ) -> Result<T, CommandError> {
        let rest = core::mem::take(&mut self.0);
        let value = codec::decode(rest).ok();
        let value = value.filter(|value| is_valid(value) && codec::encode(value) == *rest);
        value.ok_or(CommandError::Malformed { what })
    }

    fn branches(&mut self) -> Result<Vec<BranchRef>, CommandError> {
        let all = self.chunks::<{ 8 + 8 + 16 }>("branches", MAX_BRANCHES)?;
        // A branch starts with its call and execution, big-endian.
        if !all.is_sorted_by(|one, next| (&one[..]).get_u128() < (&next[..]).get_u128()) {
            return Err(CommandError::Order);
        }
        let branches = all.iter().map(|bytes| {
            let mut fixed = &bytes[..];
            BranchRef {
                call: CallId(fixed.get_u64()),
                execution: ExecutionId(fixed.get_u64()),
                resource: ResourceId(fixed.get_u128().to_be_bytes()),
            }
        });
        Ok(branches.collect())
    }

    fn finish(self) -> Result<(), CommandError> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(CommandError::Length)
        }
    }
}
