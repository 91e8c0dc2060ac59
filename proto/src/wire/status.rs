//! Conversions for types shared by the stream and the unary RPCs: decisions, rejections, abort causes and
//! transaction status.

use super::{EMPTY, MalformedMessage, branches, cluster_id, database, gtid, present, replica, text, unknown};
use crate::ids::{CallId, ExecutionId, ReplicaId, UnixMillis};
use crate::session::{
    AbortCause, AbortKind, BranchStatus, CompletionStatus, Decision, Rejection, TransactionStatus,
    TransactionSummary,
};
use crate::text::truncate_text;
use crate::v1;
use crate::v1::branch_status::Delivery as WireDelivery;
use crate::v1::decision::Decision as WireDecision;
use crate::v1::rejection::Rejection as WireRejection;
use crate::v1::transaction_status::Status as WireStatus;

impl From<Decision> for v1::Decision {
    fn from(decision: Decision) -> Self {
        let decision = match decision {
            Decision::Committed => WireDecision::Committed(EMPTY),
            Decision::Aborted(cause) => WireDecision::Aborted(cause.into()),
            Decision::Mismatch => WireDecision::Mismatch(EMPTY),
            Decision::Expired => WireDecision::Expired(EMPTY),
            Decision::Done => WireDecision::Done(EMPTY),
        };
        Self {
            decision: Some(decision),
        }
    }
}

impl TryFrom<v1::Decision> for Decision {
    type Error = MalformedMessage;

    fn try_from(wire: v1::Decision) -> Result<Self, MalformedMessage> {
        Ok(match present("Decision.decision", wire.decision)? {
            WireDecision::Committed(_) => Self::Committed,
            WireDecision::Aborted(cause) => Self::Aborted(cause.try_into()?),
            WireDecision::Mismatch(_) => Self::Mismatch,
            WireDecision::Expired(_) => Self::Expired,
            WireDecision::Done(_) => Self::Done,
        })
    }
}

/// Encodes a rejection. `address` resolves a replica's host:port, since the core knows only replica ids.
#[must_use]
pub fn rejection(rejection: Rejection, address: impl Fn(ReplicaId) -> Option<String>) -> v1::Rejection {
    let rejection = match rejection {
        Rejection::NotLeader { leader } => WireRejection::NotLeader(v1::NotLeader {
            leader: leader.map_or(0, |leader| u32::from(leader.0)),
            address: leader.and_then(address).unwrap_or_default(),
        }),
        Rejection::Overloaded { what } => WireRejection::Overloaded(truncate_text(what)),
        Rejection::Invalid { text } => WireRejection::Invalid(truncate_text(text)),
        Rejection::FromFuture { ahead_ms } => WireRejection::FromFutureMs(ahead_ms),
        Rejection::ClocksUnconfirmed { ahead_ms } => WireRejection::ClocksUnconfirmedMs(ahead_ms),
        Rejection::ForeignClusterId { expected } => WireRejection::ForeignClusterId(expected.into()),
        Rejection::NotFound { text } => WireRejection::NotFound(truncate_text(text)),
        Rejection::ReadOnly { text } => WireRejection::ReadOnly(truncate_text(text)),
        Rejection::Denied { text } => WireRejection::Denied(truncate_text(text)),
    };
    v1::Rejection {
        rejection: Some(rejection),
    }
}

/// Returns the leader's host:port from a `NotLeader` rejection, if the replica knew it.
#[must_use]
pub fn leader_address(rejection: &v1::Rejection) -> Option<&str> {
    match rejection.rejection.as_ref()? {
        WireRejection::NotLeader(not_leader) if !not_leader.address.is_empty() => Some(&not_leader.address),
        _ => None,
    }
}

/// Converts without the leader's address. A coordinator uses [`rejection`] instead.
impl From<Rejection> for v1::Rejection {
    fn from(value: Rejection) -> Self {
        rejection(value, |_| None)
    }
}

impl TryFrom<v1::Rejection> for Rejection {
    type Error = MalformedMessage;

    fn try_from(wire: v1::Rejection) -> Result<Self, MalformedMessage> {
        Ok(match present("Rejection.rejection", wire.rejection)? {
            WireRejection::NotLeader(wire) => Self::NotLeader {
                leader: replica("NotLeader.leader", wire.leader)?,
            },
            WireRejection::Overloaded(what) => Self::Overloaded {
                what: text("Rejection.overloaded", what)?,
            },
            WireRejection::Invalid(reason) => Self::Invalid {
                text: text("Rejection.invalid", reason)?,
            },
            WireRejection::FromFutureMs(ahead_ms) => Self::FromFuture { ahead_ms },
            WireRejection::ClocksUnconfirmedMs(ahead_ms) => Self::ClocksUnconfirmed { ahead_ms },
            WireRejection::ForeignClusterId(id) => Self::ForeignClusterId {
                expected: cluster_id("Rejection.foreign_cluster_id", &id)?,
            },
            WireRejection::NotFound(what) => Self::NotFound {
                text: text("Rejection.not_found", what)?,
            },
            WireRejection::ReadOnly(reason) => Self::ReadOnly {
                text: text("Rejection.read_only", reason)?,
            },
            WireRejection::Denied(reason) => Self::Denied {
                text: text("Rejection.denied", reason)?,
            },
        })
    }
}

impl From<AbortCause> for v1::AbortCause {
    fn from(cause: AbortCause) -> Self {
        Self {
            kind: i32::from(cause.kind as u8),
            call: cause.branch.map(|(call, _)| call.0),
            execution: cause.branch.map(|(_, execution)| execution.0),
            text: truncate_text(cause.text),
        }
    }
}

impl TryFrom<v1::AbortCause> for AbortCause {
    type Error = MalformedMessage;

    fn try_from(wire: v1::AbortCause) -> Result<Self, MalformedMessage> {
        let kind = u8::try_from(wire.kind).ok().and_then(AbortKind::from_u8);
        Ok(Self {
            kind: kind.ok_or_else(|| unknown("AbortCause.kind", wire.kind))?,
            branch: branch(
                ["AbortCause.call", "AbortCause.execution"],
                wire.call,
                wire.execution,
            )?,
            text: text("AbortCause.text", wire.text)?,
        })
    }
}

/// Reads an optional branch id, whose call and execution must be both present or both absent.
fn branch(
    fields: [&'static str; 2],
    call: Option<u64>,
    execution: Option<u64>,
) -> Result<Option<(CallId, ExecutionId)>, MalformedMessage> {
    if (call, execution) == (None, None) {
        return Ok(None);
    }
    let (call, execution) = (present(fields[0], call)?, present(fields[1], execution)?);
    Ok(Some((CallId(call), ExecutionId(execution))))
}

impl From<TransactionStatus> for v1::TransactionStatus {
    fn from(status: TransactionStatus) -> Self {
        let status = match status {
            TransactionStatus::Undecided => WireStatus::Undecided(EMPTY),
            TransactionStatus::Committed {
                branches,
                read_only_count,
            } => WireStatus::Committed(v1::CommittedStatus {
                branches: branches.into_iter().map(Into::into).collect(),
                read_only_count,
            }),
            TransactionStatus::Aborted(cause) => WireStatus::Aborted(cause.into()),
            TransactionStatus::Expired => WireStatus::Expired(EMPTY),
        };
        Self { status: Some(status) }
    }
}

impl TryFrom<v1::TransactionStatus> for TransactionStatus {
    type Error = MalformedMessage;

    fn try_from(wire: v1::TransactionStatus) -> Result<Self, MalformedMessage> {
        Ok(match present("TransactionStatus.status", wire.status)? {
            WireStatus::Undecided(_) => Self::Undecided,
            WireStatus::Committed(wire) => Self::Committed {
                branches: branches("CommittedStatus.branches", wire.branches)?,
                read_only_count: wire.read_only_count,
            },
            WireStatus::Aborted(cause) => Self::Aborted(cause.try_into()?),
            WireStatus::Expired(_) => Self::Expired,
        })
    }
}

impl From<BranchStatus> for v1::BranchStatus {
    fn from(branch: BranchStatus) -> Self {
        Self {
            call: branch.id.map(|(call, _)| call.0),
            execution: branch.id.map(|(_, execution)| execution.0),
            resource: branch.resource.id.into(),
            resource_name: branch.resource.name.to_string(),
            delivery: Some(match branch.completion {
                CompletionStatus::Pending => WireDelivery::Pending(EMPTY),
                CompletionStatus::Acknowledged => WireDelivery::Acknowledged(EMPTY),
                CompletionStatus::Hazard(text) => WireDelivery::Hazard(truncate_text(text)),
                CompletionStatus::Settled => WireDelivery::Settled(EMPTY),
            }),
        }
    }
}

impl TryFrom<v1::BranchStatus> for BranchStatus {
    type Error = MalformedMessage;

    fn try_from(wire: v1::BranchStatus) -> Result<Self, MalformedMessage> {
        Ok(Self {
            id: branch(
                ["BranchStatus.call", "BranchStatus.execution"],
                wire.call,
                wire.execution,
            )?,
            resource: database("BranchStatus.resource", &wire.resource, wire.resource_name)?,
            completion: match present("BranchStatus.delivery", wire.delivery)? {
                WireDelivery::Pending(_) => CompletionStatus::Pending,
                WireDelivery::Acknowledged(_) => CompletionStatus::Acknowledged,
                WireDelivery::Hazard(found) => CompletionStatus::Hazard(text("BranchStatus.hazard", found)?),
                WireDelivery::Settled(_) => CompletionStatus::Settled,
            },
        })
    }
}

impl From<TransactionSummary> for v1::TransactionSummary {
    fn from(summary: TransactionSummary) -> Self {
        Self {
            gtid: summary.gtid.into(),
            status: Some(summary.status.into()),
            recorded_at_unix_ms: summary.recorded_at.0,
        }
    }
}

impl TryFrom<v1::TransactionSummary> for TransactionSummary {
    type Error = MalformedMessage;

    fn try_from(wire: v1::TransactionSummary) -> Result<Self, MalformedMessage> {
        Ok(Self {
            gtid: gtid("TransactionSummary.gtid", &wire.gtid)?,
            status: present("TransactionSummary.status", wire.status)?.try_into()?,
            recorded_at: UnixMillis(wire.recorded_at_unix_ms),
        })
    }
}
