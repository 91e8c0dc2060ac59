//! Conversions for the `Locks` service, used by the CLI and other languages: requests to [`LockServiceRequest`] and
//! responses from [`LockServiceResponse`].

use super::{MalformedMessage, MalformedReason, audit_info, malformed, uuid_bytes};
use crate::ids::{ClaimId, FencingToken, LeaseId, Version};
use crate::locks::{
    ForceRelease, LeaseGrant, LeaseStatus, ListKind, LockClaim, LockCommand, LockHolder, LockMode, LockName,
    LockServiceRequest, LockServiceResponse, LockStatus, PutValue, ValueChange, VersionedValue,
};
use crate::v1;
use bytes::Bytes;

pub(super) fn lease(field: &'static str, bytes: &Bytes) -> Result<LeaseId, MalformedMessage> {
    uuid_bytes(field, bytes).map(LeaseId)
}

pub(super) fn name(field: &'static str, text: String) -> Result<LockName, MalformedMessage> {
    LockName::try_from(text).map_err(|_| malformed(field, MalformedReason::InvalidName))
}

/// An empty cursor selects the first page.
fn after(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

impl TryFrom<v1::GrantRequest> for LockServiceRequest {
    type Error = MalformedMessage;

    fn try_from(wire: v1::GrantRequest) -> Result<Self, MalformedMessage> {
        Ok(Self::Command(LockCommand::Grant(LeaseGrant {
            lease: lease("GrantRequest.lease", &wire.lease)?,
            ttl_ms: wire.ttl_ms,
            lock_delay_ms: wire.lock_delay_ms,
            holder: wire.holder,
            owner: None,
        })))
    }
}

impl TryFrom<v1::KeepAliveRequest> for LockServiceRequest {
    type Error = MalformedMessage;

    fn try_from(wire: v1::KeepAliveRequest) -> Result<Self, MalformedMessage> {
        lease("KeepAliveRequest.lease", &wire.lease).map(Self::KeepAlive)
    }
}

impl TryFrom<v1::RevokeRequest> for LockServiceRequest {
    type Error = MalformedMessage;

    fn try_from(wire: v1::RevokeRequest) -> Result<Self, MalformedMessage> {
        let lease = lease("RevokeRequest.lease", &wire.lease)?;
        Ok(Self::Command(LockCommand::Revoke(lease)))
    }
}

impl TryFrom<v1::LockRequest> for LockServiceRequest {
    type Error = MalformedMessage;

    fn try_from(wire: v1::LockRequest) -> Result<Self, MalformedMessage> {
        const NAMES: &str = "LockRequest.names";
        let names = wire.names.into_iter().map(|text| name(NAMES, text));
        let mut names = names.collect::<Result<Vec<_>, _>>()?;
        names.sort_unstable();
        names.dedup();
        Ok(Self::Command(LockCommand::Claim(LockClaim {
            lease: lease("LockRequest.lease", &wire.lease)?,
            id: ClaimId(wire.claim),
            names,
            mode: match (wire.permits, wire.shared) {
                (0, false) => LockMode::Exclusive,
                (0, true) => LockMode::Shared,
                (of, _) => LockMode::Permit { of },
            },
            waits: !wire.r#try,
            value: wire.value,
        })))
    }
}

impl TryFrom<v1::UnlockRequest> for LockServiceRequest {
    type Error = MalformedMessage;

    fn try_from(wire: v1::UnlockRequest) -> Result<Self, MalformedMessage> {
        let lease = lease("UnlockRequest.lease", &wire.lease)?;
        Ok(Self::Command(LockCommand::Release(lease, ClaimId(wire.claim))))
    }
}

impl TryFrom<v1::GetValueRequest> for LockServiceRequest {
    type Error = MalformedMessage;

    fn try_from(wire: v1::GetValueRequest) -> Result<Self, MalformedMessage> {
        name("GetValueRequest.name", wire.name).map(Self::Get)
    }
}

impl TryFrom<v1::PutValueRequest> for LockServiceRequest {
    type Error = MalformedMessage;

    fn try_from(wire: v1::PutValueRequest) -> Result<Self, MalformedMessage> {
        Ok(Self::Command(LockCommand::Put(PutValue {
            name: name("PutValueRequest.name", wire.name)?,
            value: wire.value,
            expected: wire.expected.map(Version),
            token: wire.token.map(FencingToken),
            id: wire.id,
        })))
    }
}

impl From<v1::WatchValuesRequest> for LockServiceRequest {
    fn from(wire: v1::WatchValuesRequest) -> Self {
        Self::Watch {
            prefix: wire.prefix,
            after: Version(wire.after),
        }
    }
}

impl From<v1::ListLocksRequest> for LockServiceRequest {
    fn from(wire: v1::ListLocksRequest) -> Self {
        Self::List {
            what: ListKind::Locks,
            prefix: wire.prefix,
            after: after(wire.after),
        }
    }
}

impl From<v1::ListValuesRequest> for LockServiceRequest {
    fn from(wire: v1::ListValuesRequest) -> Self {
        Self::List {
            what: ListKind::Values,
            prefix: wire.prefix,
            after: after(wire.after),
        }
    }
}

impl TryFrom<v1::ListLeasesRequest> for LockServiceRequest {
    type Error = MalformedMessage;

    fn try_from(wire: v1::ListLeasesRequest) -> Result<Self, MalformedMessage> {
        let after = match wire.after.is_empty() {
            true => None,
            false => Some(lease("ListLeasesRequest.after", &wire.after)?.to_string()),
        };
        Ok(Self::List {
            what: ListKind::Leases,
            prefix: String::new(),
            after,
        })
    }
}

impl TryFrom<v1::ForceReleaseRequest> for LockServiceRequest {
    type Error = MalformedMessage;

    fn try_from(wire: v1::ForceReleaseRequest) -> Result<Self, MalformedMessage> {
        const AUDIT_FIELDS: [&str; 2] = ["ForceReleaseRequest.author", "ForceReleaseRequest.reason"];
        Ok(Self::Command(LockCommand::ForceRelease(ForceRelease {
            name: name("ForceReleaseRequest.name", wire.name)?,
            audit_info: audit_info(AUDIT_FIELDS, wire.author, wire.reason)?,
        })))
    }
}

// ---- responses ----

impl From<VersionedValue> for v1::VersionedValue {
    fn from(value: VersionedValue) -> Self {
        Self {
            name: value.name.to_string(),
            version: value.version.0,
            value: value.bytes,
            token: value.token.map_or(0, |token| token.0),
        }
    }
}

impl From<ValueChange> for v1::ValueChange {
    fn from(changed: ValueChange) -> Self {
        Self {
            name: changed.name.to_string(),
            version: changed.version.0,
            value: changed.value,
        }
    }
}

impl From<LockStatus> for v1::LockStatus {
    fn from(status: LockStatus) -> Self {
        let holder = |one: LockHolder| {
            let (shared, permits) = match one.mode {
                LockMode::Exclusive => (false, 0),
                LockMode::Shared => (true, 0),
                LockMode::Permit { of } => (false, of),
            };
            v1::LockHolder {
                token: one.token.0,
                lease: one.lease.map(Into::into).unwrap_or_default(),
                holder: one.holder,
                shared,
                permits,
                pin_count: one.pin_count,
            }
        };
        Self {
            name: status.name.to_string(),
            holders: status.holders.into_iter().map(holder).collect(),
            waiting_count: status.waiting_count,
        }
    }
}

impl From<LeaseStatus> for v1::LeaseStatus {
    fn from(status: LeaseStatus) -> Self {
        Self {
            lease: status.lease.into(),
            holder: status.holder,
            ttl_ms: status.ttl_ms,
            remaining_ms: status.remaining_ms,
            expired: status.is_expired,
            claim_count: status.claim_count,
        }
    }
}

/// Implements the conversion to each response message from its matching variant. Any other variant is
/// returned as the error.
macro_rules! replies {
    ($($reply:ident: $pattern:pat => $value:expr;)*) => {
        $(impl TryFrom<LockServiceResponse> for v1::$reply {
            type Error = LockServiceResponse;

            fn try_from(response: LockServiceResponse) -> Result<Self, LockServiceResponse> {
                match response {
                    $pattern => Ok($value),
                    other => Err(other),
                }
            }
        })*
    };
}

replies! {
    GrantResponse: LockServiceResponse::Done => Self {};
    RevokeResponse: LockServiceResponse::Done => Self {};
    UnlockResponse: LockServiceResponse::Done => Self {};
    ForceReleaseResponse: LockServiceResponse::Done => Self {};
    KeepAliveResponse: LockServiceResponse::Renewed { force_released } => Self { force_released: force_released.into_iter().map(|claim| claim.0).collect() };
    GetValueResponse: LockServiceResponse::Value(value) => Self { value: value.map(Into::into) };
    WatchValuesResponse: LockServiceResponse::Changes { changes, up_to } => Self {
        changes: changes.into_iter().map(Into::into).collect(),
        up_to: up_to.0,
    };
    ListLocksResponse: LockServiceResponse::Locks(locks) => Self { locks: locks.into_iter().map(Into::into).collect() };
    ListLeasesResponse: LockServiceResponse::Leases(leases) => Self { leases: leases.into_iter().map(Into::into).collect() };
    ListValuesResponse: LockServiceResponse::Values(values, version) => Self {
        values: values.into_iter().map(Into::into).collect(),
        version: version.0,
    };
}

impl TryFrom<LockServiceResponse> for v1::LockResponse {
    type Error = LockServiceResponse;

    fn try_from(response: LockServiceResponse) -> Result<Self, LockServiceResponse> {
        match response {
            LockServiceResponse::Acquired(token) => Ok(Self { token: token.0 }),
            LockServiceResponse::Busy => Ok(Self { token: 0 }),
            other => Err(other),
        }
    }
}

impl TryFrom<LockServiceResponse> for v1::PutValueResponse {
    type Error = LockServiceResponse;

    fn try_from(response: LockServiceResponse) -> Result<Self, LockServiceResponse> {
        use v1::put_value_response::Result as WireResult;
        let result = match response {
            LockServiceResponse::Put(version) => WireResult::Version(version.0),
            LockServiceResponse::Conflict(value) => {
                WireResult::Conflict(value.map(Into::into).unwrap_or_default())
            }
            other => return Err(other),
        };
        Ok(Self { result: Some(result) })
    }
}
