//! Conversions between protobuf messages and domain types. This is the only place where malformed input from
//! a client or the coordinator is rejected.
//!
//! Domain types convert to generated ones with `From`, which cannot fail, and back with `TryFrom`, which
//! returns [`MalformedMessage`]. Every length and count is checked against a [limit](crate::limits) here, so other
//! code need not check again. Explanatory strings (causes, rejections, hazards) are truncated when written,
//! because losing their end is better than losing the message. An operator's author and reason are rejected
//! instead of truncated.
//!
//! Three things are opaque here: the bytes of [`SessionRequest::Decide`](crate::session::SessionRequest::Decide), which the
//! coordinator validates and logs unchanged; the address in a `NotLeader`, which the cores do not know
//! ([`rejection`], [`leader_address`]); and `StatusResponse`, which has no domain type.
//!
//! Submodules: `session` converts the stream, `packed` its most frequent messages, `message` the delivery
//! protocol, `unary` the unary RPCs, `status` the types common to those and the stream, `history` the
//! leader's history, and `locks` the lock service.

mod deadlock;
mod history;
mod history_event;
mod in_doubt;
mod locks;
mod loss;
mod message;
mod packed;
mod session;
mod shared_branch;
mod status;
mod unary;

use crate::database::{Database, DatabaseName};
use crate::ids::{CallId, ClusterId, ExecutionId, Gtid, InstanceId, ReplicaId, ResourceId};
use crate::limits::{MAX_BRANCHES, MAX_PAGE_SIZE, MAX_TEXT_BYTES};
use crate::session::Rejection;
use crate::text::AuditInfo;
use crate::v1;
use bytes::Bytes;
use std::fmt;

pub use message::{DeliverRequest, DeliverResponse, RunResult, check_delivery, max_encoded_bytes};
pub use packed::{BranchPacker, responses, unpack_branches};
pub use session::{request_id, response};
pub use status::{leader_address, rejection};
pub use unary::{change_members, confirm_clocks, end_restore, list, list_in_doubt, resolve, set_owner};

/// Metadata key in which a non-leader returns the leader's `host:port` when it rejects a unary RPC.
pub const LEADER_METADATA_KEY: &str = "synod-leader";

/// Error returned for a message that no client or coordinator of this version would send. Retrying does not
/// help: the sender has a bug or is newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MalformedMessage {
    /// The offending field, as `Message.field` in the .proto file.
    pub field: &'static str,
    pub reason: MalformedReason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MalformedReason {
    /// The field is absent, empty, or a variant added in a later version.
    Missing,
    /// The client states no API version, as builds before the first release did not.
    Unversioned,
    /// An id has the wrong length.
    Length { expected: usize, actual: usize },
    /// The 16 bytes are not a version 7 UUID.
    InvalidGtid,
    /// A name is too long or contains control characters.
    InvalidName,
    /// The string is neither a SPIFFE ID nor a DNS name.
    InvalidIdentity,
    /// A label's key is empty, too long or contains `=`.
    InvalidLabelKey,
    /// An enum value or number is not recognized.
    Unknown { value: i64 },
    Limit {
        /// The unit of the limit, such as "bytes" or "branches".
        unit: &'static str,
        max: usize,
        actual: usize,
    },
    /// A branch is listed twice.
    Duplicate { call: CallId, execution: ExecutionId },
    /// Branches are not sorted by (call, execution).
    Unsorted,
    /// A commit lists two executions of one call, which would apply the work twice.
    TwoExecutions { call: CallId },
}

impl fmt::Display for MalformedMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` {}", self.field, self.reason)
    }
}

impl std::error::Error for MalformedMessage {}

impl fmt::Display for MalformedReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Missing => f.write_str("is missing or has a type unknown to this version"),
            Self::Unversioned => f.write_str("is missing; upgrade the client to Synod 0.1.0 or later"),
            Self::Length { expected, actual } => write!(f, "has {actual} bytes instead of {expected}"),
            Self::InvalidName => f.write_str("has a name that is too long or contains control characters"),
            Self::InvalidIdentity => f.write_str("is neither a SPIFFE ID nor a DNS name"),
            Self::InvalidLabelKey => f.write_str("is empty, too long or contains `=`"),
            Self::InvalidGtid => f.write_str("is not a gtid (UUID version 7)"),
            Self::Unknown { value } => write!(f, "has the unknown value {value}"),
            Self::Limit { unit, max, actual } => write!(f, "has {actual} {unit}, more than {max}"),
            Self::Duplicate { call, execution } => {
                write!(f, "lists the branch {:016x}/{:016x} twice", call.0, execution.0)
            }
            Self::Unsorted => f.write_str("is not sorted by (call, execution)"),
            Self::TwoExecutions { call } => write!(f, "lists two executions of the call {:016x}", call.0),
        }
    }
}

/// The coordinator's response to a malformed request.
impl From<MalformedMessage> for Rejection {
    fn from(malformed: MalformedMessage) -> Self {
        Self::Invalid {
            text: malformed.to_string(),
        }
    }
}

const fn malformed(field: &'static str, reason: MalformedReason) -> MalformedMessage {
    MalformedMessage { field, reason }
}

// ---- field readers ----

fn present<T>(field: &'static str, value: Option<T>) -> Result<T, MalformedMessage> {
    value.ok_or(malformed(field, MalformedReason::Missing))
}

fn limited(
    field: &'static str,
    unit: &'static str,
    actual: usize,
    max: usize,
) -> Result<(), MalformedMessage> {
    if actual > max {
        Err(malformed(field, MalformedReason::Limit { unit, max, actual }))
    } else {
        Ok(())
    }
}

fn bytes_limited(field: &'static str, actual: usize, max: usize) -> Result<(), MalformedMessage> {
    limited(field, "bytes", actual, max)
}

fn uuid_bytes(field: &'static str, bytes: &Bytes) -> Result<[u8; 16], MalformedMessage> {
    // Protobuf cannot distinguish an empty field from an absent one, and absent is the likelier mistake.
    if bytes.is_empty() {
        return Err(malformed(field, MalformedReason::Missing));
    }
    let (expected, actual) = (16, bytes.len());
    let id = <[u8; 16]>::try_from(&bytes[..]);
    id.map_err(|_| malformed(field, MalformedReason::Length { expected, actual }))
}

fn gtid(field: &'static str, bytes: &Bytes) -> Result<Gtid, MalformedMessage> {
    Gtid::from_bytes(uuid_bytes(field, bytes)?).map_err(|_| malformed(field, MalformedReason::InvalidGtid))
}

fn cluster_id(field: &'static str, bytes: &Bytes) -> Result<ClusterId, MalformedMessage> {
    uuid_bytes(field, bytes).map(ClusterId)
}

/// Reads a database's cluster id, which is absent if the database is unbound.
fn optional_cluster_id(
    field: &'static str,
    bytes: Option<&Bytes>,
) -> Result<Option<ClusterId>, MalformedMessage> {
    bytes.map(|bytes| cluster_id(field, bytes)).transpose()
}

fn resource(field: &'static str, bytes: &Bytes) -> Result<ResourceId, MalformedMessage> {
    uuid_bytes(field, bytes).map(ResourceId)
}

/// Reads a database; its name may be empty.
fn database(field: &'static str, id: &Bytes, name: String) -> Result<Database, MalformedMessage> {
    let id = resource(field, id)?;
    let name = DatabaseName::read(name).ok_or(malformed(field, MalformedReason::InvalidName))?;
    Ok(Database { id, name })
}

fn instance(field: &'static str, bytes: &Bytes) -> Result<InstanceId, MalformedMessage> {
    uuid_bytes(field, bytes).map(InstanceId)
}

fn optional_instance(
    field: &'static str,
    bytes: Option<&Bytes>,
) -> Result<Option<InstanceId>, MalformedMessage> {
    bytes.map(|bytes| instance(field, bytes)).transpose()
}

/// Reads a string that may be empty.
fn text(field: &'static str, text: String) -> Result<String, MalformedMessage> {
    bytes_limited(field, text.len(), MAX_TEXT_BYTES)?;
    Ok(text)
}

/// Reads a string that must not be empty.
fn required_text(field: &'static str, value: String) -> Result<String, MalformedMessage> {
    if value.is_empty() {
        Err(malformed(field, MalformedReason::Missing))
    } else {
        text(field, value)
    }
}

/// Reads a replica id; 0 means unknown.
fn replica(field: &'static str, number: u32) -> Result<Option<ReplicaId>, MalformedMessage> {
    match u8::try_from(number) {
        Ok(0) => Ok(None),
        Ok(id) => Ok(Some(ReplicaId(id))),
        Err(_) => Err(unknown(field, number)),
    }
}

fn unknown(field: &'static str, value: impl Into<i64>) -> MalformedMessage {
    let value = value.into();
    malformed(field, MalformedReason::Unknown { value })
}

/// Reads a list, checking its length before converting any element.
fn read_list<W, D>(
    field: &'static str,
    unit: &'static str,
    wire: Vec<W>,
    max: usize,
) -> Result<Vec<D>, MalformedMessage>
where
    D: TryFrom<W, Error = MalformedMessage>,
{
    limited(field, unit, wire.len(), max)?;
    wire.into_iter().map(D::try_from).collect()
}

fn branches<W, D>(field: &'static str, wire: Vec<W>) -> Result<Vec<D>, MalformedMessage>
where
    D: TryFrom<W, Error = MalformedMessage>,
{
    read_list(field, "branches", wire, MAX_BRANCHES)
}

fn transactions<W, D>(field: &'static str, wire: Vec<W>) -> Result<Vec<D>, MalformedMessage>
where
    D: TryFrom<W, Error = MalformedMessage>,
{
    read_list(field, "transactions", wire, MAX_PAGE_SIZE as usize)
}

fn gtids(field: &'static str, wire: &[Bytes], max: usize) -> Result<Vec<Gtid>, MalformedMessage> {
    limited(field, "gtids", wire.len(), max)?;
    wire.iter().map(|bytes| gtid(field, bytes)).collect()
}

/// Reads an operator's author and reason, which are never truncated. The author may be empty: the core
/// replaces it with the authenticated identity, and requires it only if there is none.
fn audit_info(
    fields: [&'static str; 2],
    author: String,
    reason: String,
) -> Result<AuditInfo, MalformedMessage> {
    Ok(AuditInfo {
        author: text(fields[0], author)?,
        reason: required_text(fields[1], reason)?,
    })
}

// ---- writers ----

const EMPTY: v1::Empty = v1::Empty {};
