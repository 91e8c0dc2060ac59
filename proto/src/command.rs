//! The log's commands and their byte form.
//!
//! A [`Decide`] is encoded once, by the participant that proposes it. The coordinator validates those bytes and
//! copies them into a log entry; every replica decodes the same bytes in `apply`. Integers are
//! big-endian; every length is checked against a limit before anything is allocated. A decoder refuses
//! what an encoder would not have written, so that one command has one byte form.

use crate::codec;
use crate::database::{Database, DatabaseName};
use crate::ids::{
    BranchId, CallId, ExecutionId, FencingToken, Gtid, Incarnation, Lineage, ReplicaId, ResourceId,
    UnixMillis,
};
use crate::limits::{
    BRANCH_COUNT_MAX, COMMAND_BYTES_MAX, GUARD_COUNT_MAX, NAME_BYTES_MAX, RESOURCE_COUNT_MAX, TEXT_BYTES_MAX,
};
use crate::locks::{Change, ForceRelease, Name};
use crate::session::{AbortCause, AbortKind};
use crate::text::{Signature, clip_text};
use crate::version::ProtocolVersion;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use core::fmt;
use serde::{Deserialize, Serialize};

/// One command of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Command {
    /// Changes nothing. A leader with nothing else to write moves the log's stamp and watermark with it.
    Noop,
    /// Gives the coordinator its lineage. The first one in the log wins.
    Establish(Lineage),
    /// Proposes an outcome. The first one for a gtid is the outcome.
    Decide(Decide),
    /// Every branch of these committed transactions has acknowledged.
    Delivered(Vec<Gtid>),
    /// An operator takes the delivery to this branch as settled.
    Settle(BranchId, Signature),
    /// These databases belong to this coordinator: a commit record may name their branches. A new name replaces an old.
    Attach(Vec<Database>),
    /// Aborts every transaction that began before this time and has no outcome. So one number replaces many records.
    AbortBefore(UnixMillis),
    /// An operator confirms this time, however far it is ahead of the log. The leader may do so itself after a restore.
    ConfirmClocks(UnixMillis, Signature),
    /// An operator changes the members for the slots above. Alone in its entry.
    ChangeMembers(ChangeMembers, Signature),
    Locks(Change),
    /// An operator ends a restore. Transactions whose outcome may be lost expire now, unless they have one.
    EndRestore(Signature),
    /// An operator says that a transaction was committed, whose outcome a restore has lost. Names the branches that
    /// still wait for it, in the order of (call, execution). Branches that have committed need not be told.
    CommitLost(Gtid, Vec<NamedBranch>, Signature),
    /// From here on the log may hold everything that this version of the protocol has added. Alone in its entry.
    RaiseVersion(ProtocolVersion),
    /// An operator has made this replica the leader. Changes only the audit log.
    Lead(ReplicaId, Signature),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Decide {
    /// The coordinator that the branches were prepared under.
    pub lineage: Lineage,
    pub gtid: Gtid,
    pub deadline: UnixMillis,
    pub proposal: Proposal,
    /// Locks that a commit requires: if one of them is not held when the commit enters the log, the transaction aborts.
    pub guards: Vec<Guard>,
}

/// The outcome that a [`Decide`] proposes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Proposal {
    /// Commit exactly these branches, in the order of their ids, each once.
    Commit {
        /// The branches that voted to commit.
        branches: Vec<NamedBranch>,
        /// How many more voted read-only. A commit without branches has at least one.
        read_only_count: u32,
    },
    Abort {
        cause: AbortCause,
        /// The branches that the proposer knows of, for the coordinator to tell at once. Other branches may exist.
        branches: Vec<NamedBranch>,
    },
}

/// A branch as a commit record names it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NamedBranch {
    pub call: CallId,
    /// The execution of the call that the record counts.
    pub execution: ExecutionId,
    pub resource: ResourceId,
    /// A number by which the database recognises the branch's local transaction later, such as PostgreSQL's transaction
    /// id; 0 where the database needs none.
    pub proof: u64,
}

impl NamedBranch {
    #[must_use]
    pub const fn id(&self, gtid: Gtid) -> BranchId {
        gtid.branch(self.call, self.execution)
    }
}

/// A lock that a commit requires.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Guard {
    pub name: Name,
    /// The token under which the lock must be held.
    pub token: FencingToken,
}

/// An operator's change of one replica's membership, with all members after it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ChangeMembers {
    pub replica: ReplicaId,
    /// The replica is admitted on this directory, which has given no promise yet. `None`: it is promoted, or removed.
    pub incarnation: Option<Incarnation>,
    /// All voters after the change. Never empty.
    pub voters: BTreeSet<ReplicaId>,
    /// All replicas that learn without a vote.
    pub learners: BTreeSet<ReplicaId>,
}

/// Bytes that are not a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandError {
    /// The bytes end too early, or go on too long.
    Length,
    /// A tag or version that this program does not know. A newer program wrote the entry: upgrade.
    Unknown { what: &'static str, tag: u8 },
    /// A count or a length above its limit.
    Limit { what: &'static str, max: usize },
    /// Not a gtid, or a text that is not UTF-8.
    Malformed { what: &'static str },
    /// Branches out of order, or one named twice.
    Order,
    /// A commit that names two executions of one call: the work would take effect twice.
    TwoExecutions,
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Length => f.write_str("the command's bytes end early or go on too long"),
            Self::Unknown { what, tag } => write!(f, "unknown {what} {tag}"),
            Self::Limit { what, max } => write!(f, "more than {max} {what}"),
            Self::Malformed { what } => write!(f, "malformed {what}"),
            Self::Order => f.write_str("branches are not in the order of (call, execution), each once"),
            Self::TwoExecutions => f.write_str("a commit names two executions of one call"),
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
const DECIDE_VERSION: u8 = 1;
const VERDICT_COMMIT: u8 = 1;
const VERDICT_ABORT: u8 = 2;

pub const DELIVERED_COUNT_MAX: usize = 1024;

impl Command {
    /// The version of the protocol that introduced this kind of command. An older program can read neither the command
    /// nor what follows it. A new variant inside a command, of [`Change`] for example, needs its own version here too.
    #[must_use]
    pub const fn since(&self) -> ProtocolVersion {
        match self {
            Self::Noop
            | Self::Establish(_)
            | Self::Decide(_)
            | Self::Delivered(_)
            | Self::Settle(..)
            | Self::Attach(_)
            | Self::AbortBefore(_)
            | Self::ConfirmClocks(..)
            | Self::ChangeMembers(..)
            | Self::Locks(_)
            | Self::EndRestore(_)
            | Self::CommitLost(..)
            | Self::Lead(..) => ProtocolVersion::FIRST,
            // Every binary decodes this command, but only one that supports the named version can apply it.
            Self::RaiseVersion(version) => *version,
        }
    }

    /// The branches that a proposed outcome names. Other commands name none.
    #[must_use]
    pub fn branches(&self) -> &[NamedBranch] {
        match self {
            Self::Decide(decide) => decide.branches(),
            Self::CommitLost(_, branches, _) => branches,
            _ => &[],
        }
    }

    /// The signature of an operator's command. An operator's abort has it in its cause instead.
    #[must_use]
    pub const fn signature(&self) -> Option<&Signature> {
        match self {
            Self::Settle(_, signature)
            | Self::ConfirmClocks(_, signature)
            | Self::ChangeMembers(_, signature)
            | Self::EndRestore(signature)
            | Self::CommitLost(_, _, signature)
            | Self::Lead(_, signature)
            | Self::Locks(Change::ForceRelease(ForceRelease { signature, .. })) => Some(signature),
            Self::Noop
            | Self::Establish(_)
            | Self::Decide(_)
            | Self::Delivered(_)
            | Self::Attach(_)
            | Self::AbortBefore(_)
            | Self::Locks(_)
            | Self::RaiseVersion(_) => None,
        }
    }

    /// The byte form.
    ///
    /// # Panics
    /// A list or a text of a command other than `Decide` is above its limit. The leader makes these commands. An entry
    /// that no replica can decode would stop every replica, at every start, so the bug must show before the log.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(128);
        match self {
            Self::Noop => out.put_u8(TAG_NOOP),
            Self::Establish(lineage) => {
                out.put_u8(TAG_ESTABLISH);
                out.put_slice(&lineage.0);
            }
            Self::Decide(decide) => return decide.encode(),
            Self::Delivered(gtids) => {
                assert!(
                    gtids.len() <= DELIVERED_COUNT_MAX,
                    "a command that no replica could read"
                );
                out.put_u8(TAG_DELIVERED);
                put_count(&mut out, gtids.len());
                for gtid in gtids {
                    out.put_slice(&gtid.to_bytes());
                }
            }
            Self::Settle(branch, signature) => {
                out.put_u8(TAG_SETTLE);
                out.put_slice(&branch.gtid.to_bytes());
                out.put_u64(branch.call.0);
                out.put_u64(branch.execution.0);
                put_signature(&mut out, signature);
            }
            Self::Attach(databases) => {
                assert!(
                    databases.len() <= RESOURCE_COUNT_MAX,
                    "a command that no replica could read"
                );
                out.put_u8(TAG_ATTACH);
                put_count(&mut out, databases.len());
                for database in databases {
                    out.put_slice(&database.id.0);
                    put_bytes(&mut out, database.name.as_str().as_bytes());
                }
            }
            Self::AbortBefore(time) => {
                out.put_u8(TAG_ABORT_BEFORE);
                out.put_u64(time.0);
            }
            Self::ConfirmClocks(time, signature) => {
                out.put_u8(TAG_CONFIRM_CLOCKS);
                out.put_u64(time.0);
                put_signature(&mut out, signature);
            }
            Self::ChangeMembers(change, signature) => {
                assert!(!change.voters.is_empty(), "a command that no replica could read");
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
                put_signature(&mut out, signature);
            }
            Self::Locks(change) => {
                assert_eq!(change.check(), Ok(()), "a command that no replica could read");
                out.put_u8(TAG_LOCKS);
                codec::append(change, &mut out);
            }
            Self::EndRestore(signature) => {
                out.put_u8(TAG_END_RESTORE);
                put_signature(&mut out, signature);
            }
            Self::CommitLost(gtid, branches, signature) => {
                assert!(
                    branches.len() <= BRANCH_COUNT_MAX,
                    "a command that no replica could read"
                );
                out.put_u8(TAG_COMMIT_LOST);
                out.put_slice(&gtid.to_bytes());
                put_branches(&mut out, branches);
                put_signature(&mut out, signature);
            }
            Self::RaiseVersion(version) => {
                out.put_u8(TAG_RAISE_VERSION);
                out.put_u32(version.0);
            }
            Self::Lead(replica, signature) => {
                out.put_u8(TAG_LEAD);
                out.put_u8(replica.0);
                put_signature(&mut out, signature);
            }
        }
        out.freeze()
    }

    /// Reads a command.
    ///
    /// # Errors
    /// The bytes are not exactly one command within the [limits](crate::limits).
    pub fn decode(bytes: &[u8]) -> Result<Self, CommandError> {
        let mut reader = Reader::new(bytes)?;
        let command = match reader.u8()? {
            TAG_NOOP => Self::Noop,
            TAG_ESTABLISH => Self::Establish(Lineage(reader.array()?)),
            TAG_DECIDE => Self::Decide(reader.decide()?),
            TAG_DELIVERED => {
                let all = reader.chunks("gtids", DELIVERED_COUNT_MAX)?;
                let mut gtids = Vec::with_capacity(all.len());
                for bytes in all {
                    gtids.push(gtid(*bytes)?);
                }
                Self::Delivered(gtids)
            }
            TAG_SETTLE => {
                let gtid = reader.gtid()?;
                let (call, execution) = reader.call()?;
                Self::Settle(gtid.branch(call, execution), reader.signature()?)
            }
            TAG_ATTACH => {
                let count = reader.count("resources", RESOURCE_COUNT_MAX)?;
                let databases = reader.list(count, |reader| {
                    let id = ResourceId(reader.array()?);
                    let name = reader.database_name()?;
                    Ok(Database { id, name })
                })?;
                Self::Attach(databases)
            }
            TAG_ABORT_BEFORE => Self::AbortBefore(UnixMillis(reader.u64()?)),
            TAG_CONFIRM_CLOCKS => Self::ConfirmClocks(UnixMillis(reader.u64()?), reader.signature()?),
            TAG_CHANGE_MEMBERS => {
                let change = ChangeMembers {
                    replica: ReplicaId(reader.u8()?),
                    incarnation: reader.optional(|reader| Ok(Incarnation(reader.array()?)))?,
                    voters: Some(reader.replicas()?)
                        .filter(|voters| !voters.is_empty())
                        .ok_or(CommandError::Malformed { what: "voters" })?,
                    learners: reader.replicas()?,
                };
                Self::ChangeMembers(change, reader.signature()?)
            }
            TAG_LOCKS => Self::Locks(reader.change()?),
            TAG_END_RESTORE => Self::EndRestore(reader.signature()?),
            TAG_COMMIT_LOST => Self::CommitLost(reader.gtid()?, reader.branches()?, reader.signature()?),
            TAG_RAISE_VERSION => Self::RaiseVersion(ProtocolVersion(reader.u32()?)),
            TAG_LEAD => Self::Lead(ReplicaId(reader.u8()?), reader.signature()?),
            tag => return Err(unknown("command", tag)),
        };
        reader.finish()?;
        Ok(command)
    }
}

impl Decide {
    /// The byte form. The caller keeps within the [limits](crate::limits); `decode` at the coordinator refuses what
    /// does not. Only the text of a cause is cut here: it explains, and an abort must not fail on a long explanation.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(160);
        out.put_u8(TAG_DECIDE);
        out.put_u8(DECIDE_VERSION);
        out.put_slice(&self.lineage.0);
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
                put_bytes(&mut out, clip_text(cause.text.clone()).as_bytes());
                branches
            }
        };
        put_branches(&mut out, branches);
        put_count(&mut out, self.guards.len());
        for guard in &self.guards {
            put_bytes(&mut out, guard.name.as_str().as_bytes());
            out.put_u64(guard.token.0);
        }
        out.freeze()
    }

    /// Reads a `Decide`, and nothing else.
    ///
    /// # Errors
    /// The bytes are another command, or none.
    pub fn decode(bytes: &[u8]) -> Result<Self, CommandError> {
        let mut reader = Reader::new(bytes)?;
        let decide = match reader.u8()? {
            TAG_DECIDE => reader.decide()?,
            tag => return Err(unknown("proposal", tag)),
        };
        reader.finish()?;
        Ok(decide)
    }

    #[must_use]
    pub fn branches(&self) -> &[NamedBranch] {
        match &self.proposal {
            Proposal::Commit { branches, .. } | Proposal::Abort { branches, .. } => branches,
        }
    }
}

fn put_branches(out: &mut BytesMut, branches: &[NamedBranch]) {
    put_count(out, branches.len());
    for branch in branches {
        out.put_u64(branch.call.0);
        out.put_u64(branch.execution.0);
        out.put_slice(&branch.resource.0);
        out.put_u64(branch.proof);
    }
}

impl AbortCause {
    /// A cause without a branch; the text is cut to its limit.
    #[must_use]
    pub fn new(kind: AbortKind, text: impl Into<String>) -> Self {
        Self {
            kind,
            branch: None,
            text: clip_text(text.into()),
        }
    }

    /// The same cause, with the branch that is to blame.
    #[must_use]
    pub fn with_branch(self, call: CallId, execution: ExecutionId) -> Self {
        Self {
            branch: Some((call, execution)),
            ..self
        }
    }
}

fn put_count(out: &mut BytesMut, count: usize) {
    out.put_u16(u16::try_from(count).expect("counts are limited far below 65,536"));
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
/// A text is too long.
fn put_signature(out: &mut BytesMut, signature: &Signature) {
    assert!(signature.is_short(), "a command that no replica could read");
    put_bytes(out, signature.author.as_bytes());
    put_bytes(out, signature.reason.as_bytes());
}

const fn unknown(what: &'static str, tag: u8) -> CommandError {
    CommandError::Unknown { what, tag }
}

fn gtid(bytes: [u8; 16]) -> Result<Gtid, CommandError> {
    Gtid::read(bytes).ok_or(CommandError::Malformed { what: "gtid" })
}

/// The bytes of one command that are not read yet.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn new(bytes: &'a [u8]) -> Result<Self, CommandError> {
        if bytes.len() > COMMAND_BYTES_MAX {
            return Err(CommandError::Limit {
                what: "bytes of command",
                max: COMMAND_BYTES_MAX,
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

    /// A count, and so many items of `N` bytes each. Every replica reads every branch and gtid: this checks the length once.
    fn chunks<const N: usize>(
        &mut self,
        what: &'static str,
        max: usize,
    ) -> Result<&'a [[u8; N]], CommandError> {
        let count = self.count(what, max)?;
        Ok(self.take(count * N)?.as_chunks().0)
    }

    fn text(&mut self, what: &'static str) -> Result<String, CommandError> {
        let bytes = self.sized(what, TEXT_BYTES_MAX)?;
        core::str::from_utf8(bytes)
            .map(String::from)
            .map_err(|_| CommandError::Malformed { what })
    }

    fn signature(&mut self) -> Result<Signature, CommandError> {
        Ok(Signature {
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

    /// In ascending order, each once.
    fn replicas(&mut self) -> Result<BTreeSet<ReplicaId>, CommandError> {
        let count = self.count("replicas", u8::MAX.into())?;
        let replicas = self.take(count)?;
        if replicas.is_sorted_by(|left, right| left < right) {
            Ok(replicas.iter().copied().map(ReplicaId).collect())
        } else {
            Err(CommandError::Malformed { what: "replicas" })
        }
    }

    fn database_name(&mut self) -> Result<DatabaseName, CommandError> {
        DatabaseName::read(self.text("database name")?).ok_or(CommandError::Malformed {
            what: "database name",
        })
    }

    /// As many as `count`, which has been checked.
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
        // One check of the length for all of them.
        let mut fixed = self.take(16 + 16 + 8 + 1)?;
        let lineage = Lineage(fixed.get_u128().to_be_bytes());
        let gtid = gtid(fixed.get_u128().to_be_bytes())?;
        let deadline = UnixMillis(fixed.get_u64());
        let proposal = match fixed.get_u8() {
            VERDICT_COMMIT => {
                let read_only_count = self.u32()?;
                let branches = self.branches()?;
                // Sorted by call, so two executions of one call are neighbours. An abort may name both: it tells them.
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
                let kind = AbortKind::of(kind).ok_or(unknown("abort cause", kind))?;
                let branch = self.optional(Self::call)?;
                let text = self.text("cause")?;
                Proposal::Abort {
                    cause: AbortCause { kind, branch, text },
                    branches: self.branches()?,
                }
            }
            tag => return Err(unknown("verdict", tag)),
        };
        let guard_count = self.count("guards", GUARD_COUNT_MAX)?;
        let guards = self.list(guard_count, |reader| {
            let name = reader.sized("bytes of a lock's name", NAME_BYTES_MAX)?;
            let name = core::str::from_utf8(name).ok().and_then(|name| name.parse().ok());
            Ok(Guard {
                name: name.ok_or(CommandError::Malformed { what: "lock's name" })?,
                token: FencingToken(reader.u64()?),
            })
        })?;
        Ok(Decide {
            lineage,
            gtid,
            deadline,
            proposal,
            guards,
        })
    }

    /// Reads the rest as a change, and accepts only the form that an encoder writes.
    fn change(&mut self) -> Result<Change, CommandError> {
        const WHAT: CommandError = CommandError::Malformed {
            what: "change of leases, locks or values",
        };
        let rest = core::mem::take(&mut self.0);
        let change: Change = codec::decode(rest).map_err(|_| WHAT)?;
        let is_whole = change.check().is_ok() && codec::encode(&change) == *rest;
        is_whole.then_some(change).ok_or(WHAT)
    }

    fn branches(&mut self) -> Result<Vec<NamedBranch>, CommandError> {
        let all = self.chunks::<{ 8 + 8 + 16 + 8 }>("branches", BRANCH_COUNT_MAX)?;
        // A branch begins with its call and its execution, big-endian.
        if !all.is_sorted_by(|one, next| (&one[..]).get_u128() < (&next[..]).get_u128()) {
            return Err(CommandError::Order);
        }
        let branches = all.iter().map(|bytes| {
            let mut fixed = &bytes[..];
            NamedBranch {
                call: CallId(fixed.get_u64()),
                execution: ExecutionId(fixed.get_u64()),
                resource: ResourceId(fixed.get_u128().to_be_bytes()),
                proof: fixed.get_u64(),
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
