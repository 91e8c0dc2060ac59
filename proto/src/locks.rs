//! Requests, responses and log commands for leases, locks and small values.
//!
//! A *lease* expires after its TTL unless its holder renews it. A *claim* under a lease queues for the locks
//! of its names, and holds them until it is released or the lease ends. Each grant carries a *fencing token*,
//! which increases with every grant of the name. A *value* is a small piece of data stored under a name,
//! optionally tied to the lock of that name.

use crate::auth::Identity;
use crate::ids::{ClaimId, FencingToken, LeaseId, Version};
use crate::limits::{
    MAX_CLAIM_NAMES, MAX_LEASE_TTL_MS, MAX_NAME_BYTES, MAX_TEXT_BYTES, MAX_VALUE_BYTES, MIN_LEASE_TTL_MS,
};
use crate::text::AuditInfo;
use crate::time::Timestamp;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
use core::str::FromStr;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The name of a lock or value: 1 to [`MAX_NAME_BYTES`] bytes of UTF-8 without control characters. Slashes
/// have no special meaning. Names can be listed and watched by prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct LockName(Arc<str>);

/// Error returned when a string is not a valid [`LockName`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidLockName;

impl fmt::Display for InvalidLockName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "a lock or value name must have 1 to {MAX_NAME_BYTES} bytes and no control characters"
        )
    }
}

impl core::error::Error for InvalidLockName {}

impl LockName {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for LockName {
    type Error = InvalidLockName;

    fn try_from(text: String) -> Result<Self, InvalidLockName> {
        let is_name = (1..=MAX_NAME_BYTES).contains(&text.len()) && !text.chars().any(char::is_control);
        is_name.then(|| Self(text.into())).ok_or(InvalidLockName)
    }
}

impl FromStr for LockName {
    type Err = InvalidLockName;

    fn from_str(text: &str) -> Result<Self, InvalidLockName> {
        Self::try_from(String::from(text))
    }
}

impl fmt::Display for LockName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The mode in which a lock is held, which determines how many claims may hold it concurrently.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockMode {
    #[default]
    Exclusive,
    Shared,
    /// A semaphore: at most `of` claims hold it concurrently.
    Permit {
        of: u32,
    },
}

impl fmt::Display for LockMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exclusive => f.write_str("exclusive"),
            Self::Shared => f.write_str("shared"),
            Self::Permit { of } => write!(f, "one of {of}"),
        }
    }
}

/// A request to acquire the locks of one or more names.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LockClaim {
    pub lease: LeaseId,
    /// Chosen by the holder and unique within the lease, so that a retried claim is queued only once.
    pub id: ClaimId,
    /// Sorted and unique. All are granted atomically, so claims on several names never deadlock.
    pub names: Vec<LockName>,
    pub mode: LockMode,
    /// Whether the claim queues. If not, it fails immediately when a lock is held or has waiters.
    pub waits: bool,
    /// Only with a single name: a value published under that name while the lock is held, so that others can
    /// see who was elected.
    pub value: Option<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PutValue {
    pub name: LockName,
    /// The new value; `None` deletes it.
    pub value: Option<Bytes>,
    /// Compare-and-swap: the required current version, or [`Version::NONE`] if the value must not exist.
    /// `None` writes unconditionally.
    pub expected: Option<Version>,
    /// If set, the lock of this name must be held with this token, and the value is deleted when the lock is
    /// released.
    pub token: Option<FencingToken>,
    /// Random idempotency key, which detects a retry after a lost response.
    pub id: u64,
}

/// An operator's forced release of a lock from all its holders.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ForceRelease {
    pub name: LockName,
    pub audit_info: AuditInfo,
}

/// A request for a lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseGrant {
    /// Chosen randomly by the client, which makes the request idempotent.
    pub lease: LeaseId,
    /// Time to live without renewal, in milliseconds.
    pub ttl_ms: u32,
    /// Time for which the lease's locks stay unavailable after it expires, in milliseconds. Protects
    /// resources that cannot check fencing tokens.
    pub lock_delay_ms: u32,
    pub holder: String,
    /// The only identity that may use the lease; `None` without TLS. The leader overwrites the client's value
    /// with the authenticated identity.
    pub owner: Option<Identity>,
}

/// A log command that changes leases, locks or values.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LockCommand {
    Grant(LeaseGrant),
    /// Ends the lease at its holder's request and releases all its locks.
    Revoke(LeaseId),
    /// Expires a lease that was not renewed in time. Proposed only by the coordinator, and effective only for
    /// this version of the lease.
    Expire(LeaseId, Version),
    Claim(LockClaim),
    /// Releases the claim's locks, or removes it from the queue.
    Release(LeaseId, ClaimId),
    ForceRelease(ForceRelease),
    Put(PutValue),
}

impl LockCommand {
    /// Validates the command against the limits.
    ///
    /// # Errors
    ///
    /// Returns a human-readable description of the violated limit.
    pub fn check(&self) -> Result<(), &'static str> {
        let is_value =
            |value: &Option<Bytes>| value.as_ref().is_none_or(|value| value.len() <= MAX_VALUE_BYTES);
        let (holds, text) = match self {
            Self::Grant(grant) => (
                (MIN_LEASE_TTL_MS..=MAX_LEASE_TTL_MS).contains(&grant.ttl_ms)
                    && grant.lock_delay_ms <= MAX_LEASE_TTL_MS
                    && grant.holder.len() <= MAX_TEXT_BYTES,
                "a lease must have a TTL of 1 second to 24 hours, a lock delay of at most 24 hours, \
                 and a holder of at most 512 bytes",
            ),
            Self::Claim(claim) => (
                (1..=MAX_CLAIM_NAMES).contains(&claim.names.len())
                    && claim.names.is_sorted_by(|one, next| one < next)
                    && claim.mode != LockMode::Permit { of: 0 }
                    && (claim.value.is_none() || claim.names.len() == 1 && claim.mode == LockMode::Exclusive)
                    && is_value(&claim.value),
                "a claim must have 1 to 16 sorted, unique names and at least one permit; only an \
                 exclusive claim on a single name may have a value, of at most 64 KiB",
            ),
            Self::ForceRelease(take) => (
                take.audit_info.is_within_limits(),
                "the author and the reason must each be at most 512 bytes",
            ),
            Self::Put(put) => (is_value(&put.value), "a value must be at most 64 KiB"),
            Self::Revoke(_) | Self::Expire(..) | Self::Release(..) => (true, ""),
        };
        holds.then_some(()).ok_or(text)
    }
}

/// A request to the lock service.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LockServiceRequest {
    /// Appends this command to the log. A retry receives the same response.
    Command(LockCommand),
    /// Renews the lease. The holder measures the new TTL from just before sending.
    KeepAlive(LeaseId),
    Get(LockName),
    /// Long-polls for changes to values whose names start with `prefix`. Returns at the first change, or
    /// after a few seconds without one.
    Watch {
        /// Name prefix; empty matches all names.
        prefix: String,
        /// Return only changes after this version, taken from the previous response.
        after: Version,
    },
    /// Lists a page of locks, leases or values, sorted by name or lease id.
    List {
        what: ListKind,
        /// Name prefix; ignored for leases.
        prefix: String,
        /// Pagination cursor: the last entry of the previous page.
        after: Option<String>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ListKind {
    /// Locks that are held or have waiters.
    Locks,
    Leases,
    Values,
}

/// A response from the lock service.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LockServiceResponse {
    /// The lease was granted or revoked, the claim was released, or the lock was forcibly released.
    Done,
    Renewed {
        /// Claims that an operator forcibly released and the holder has not yet released.
        force_released: Vec<ClaimId>,
    },
    Acquired(FencingToken),
    /// A non-waiting claim failed because a lock is unavailable.
    Busy,
    /// The lease no longer exists and holds no locks.
    LeaseEnded,
    /// The value's new version; [`Version::NONE`] after a deletion.
    Put(Version),
    /// The expected version or fencing token did not match, and nothing was changed.
    Conflict(Option<VersionedValue>),
    Value(Option<VersionedValue>),
    Changes {
        /// May be empty.
        changes: Vec<ValueChange>,
        /// The response is complete up to this version; resume the watch from it.
        up_to: Version,
    },
    /// Some changes after the requested version have been compacted. Read the values, then watch from
    /// `up_to`.
    Compacted {
        /// All changes after this version are retained.
        up_to: Version,
    },
    Locks(Vec<LockStatus>),
    Leases(Vec<LeaseStatus>),
    /// A page of values and the version at which it was read.
    Values(Vec<VersionedValue>, Version),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VersionedValue {
    pub name: LockName,
    /// Increases with every change, even across a deletion.
    pub version: Version,
    pub bytes: Bytes,
    /// The lock's fencing token, if the value is tied to a lock.
    pub token: Option<FencingToken>,
}

impl VersionedValue {
    #[must_use]
    pub fn new(name: LockName, version: Version, bytes: Bytes, token: Option<FencingToken>) -> Self {
        Self {
            name,
            version,
            bytes,
            token,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ValueChange {
    pub name: LockName,
    pub version: Version,
    /// The new value; `None` if it was deleted or its lock was released.
    pub value: Option<Bytes>,
}

impl ValueChange {
    #[must_use]
    pub fn new(name: LockName, version: Version, value: Option<Bytes>) -> Self {
        Self { name, version, value }
    }
}

/// The status of a lock that is held or has waiters.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LockStatus {
    pub name: LockName,
    pub holders: Vec<LockHolder>,
    pub waiting_count: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LockHolder {
    pub token: FencingToken,
    pub mode: LockMode,
    /// `None` if the claim has ended and only committed transactions still pin the lock.
    pub lease: Option<LeaseId>,
    pub holder: String,
    /// Number of committed transactions that required the lock and still have unacknowledged branches.
    pub pin_count: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseStatus {
    pub lease: LeaseId,
    pub holder: String,
    /// Time to live without renewal, in milliseconds.
    pub ttl_ms: u32,
    /// Remaining time to live according to the leader, in milliseconds.
    pub remaining_ms: u32,
    /// Whether the lease has expired and is only waiting out its lock delay.
    pub is_expired: bool,
    /// Number of claims, including queued ones.
    pub claim_count: u32,
}

impl LockServiceRequest {
    /// Returns the length of the value in this request, which is its only potentially large field.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        let value = match self {
            Self::Command(LockCommand::Put(put)) => &put.value,
            Self::Command(LockCommand::Claim(claim)) => &claim.value,
            _ => &None,
        };
        value.as_ref().map_or(0, Bytes::len)
    }
}

/// Maximum interval between lease renewals.
const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// Tracks how long a holder may rely on its lease, by the holder's own clock.
///
/// The coordinator measures the TTL from when a renewal arrives and the holder from just before sending it,
/// so the holder's view expires first. The holder also stops an eighth of the TTL early, to allow for that
/// much clock drift.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseClock {
    ttl: Duration,
    renewed_at: Timestamp,
}

impl LeaseClock {
    /// Starts tracking a lease that was requested at `requested_at`.
    #[must_use]
    pub const fn new(ttl: Duration, requested_at: Timestamp) -> Self {
        let renewed_at = requested_at;
        Self { ttl, renewed_at }
    }

    /// Records that the coordinator confirmed a renewal sent at this time.
    pub fn confirm(&mut self, renewed_at: Timestamp) {
        self.renewed_at = self.renewed_at.max(renewed_at);
    }

    /// Returns when to send the next renewal. The interval tolerates two lost renewals, and is capped so that
    /// the holder learns of forced releases within seconds.
    #[must_use]
    pub fn next_renewal_at(&self) -> Timestamp {
        self.renewed_at
            .plus_duration((self.ttl / 4).min(MAX_RENEWAL_INTERVAL))
    }

    /// Returns the time after which the holder must not rely on the lease.
    #[must_use]
    pub fn expires_at(&self) -> Timestamp {
        self.renewed_at.plus_duration(self.ttl - self.ttl / 8)
    }
}
