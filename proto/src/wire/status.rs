//! What the stream and the single calls share: decisions, refusals, causes, and what the register says of a gtid.

use super::{EMPTY, Malformed, branches, database, gtid, lineage, present, replica, text, unknown};
use crate::ids::{CallId, ExecutionId, ReplicaId, UnixMillis};
use crate::session::{
    AbortCause, AbortKind, BranchStatus, Decision, DeliveryStatus, Refusal, TransactionStatus,
    TransactionSummary,
};
use crate::text::clip_text;
use crate::v1;
use crate::v1::branch_status::Delivery as WireDelivery;
use crate::v1::decision::Decision as WireDecision;
use crate::v1::refusal::Refusal as WireRefusal;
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
    type Error = Malformed;

    fn try_from(wire: v1::Decision) -> Result<Self, Malformed> {
        Ok(match present("Decision.decision", wire.decision)? {
            WireDecision::Committed(_) => Self::Committed,
            WireDecision::Aborted(cause) => Self::Aborted(cause.try_into()?),
            WireDecision::Mismatch(_) => Self::Mismatch,
            WireDecision::Expired(_) => Self::Expired,
            WireDecision::Done(_) => Self::Done,
        })
    }
}

/// Writes a refusal. `address` gives the host:port of a replica; a core knows only its number.
#[must_use]
pub fn refusal(refusal: Refusal, address: impl Fn(ReplicaId) -> Option<String>) -> v1::Refusal {
    let refusal = match refusal {
        Refusal::NotLeader { leader } => WireRefusal::NotLeader(v1::NotLeader {
            leader: leader.map_or(0, |leader| u32::from(leader.0)),
            address: leader.and_then(address).unwrap_or_default(),
        }),
        Refusal::Overloaded { what } => WireRefusal::Overloaded(clip_text(what)),
        Refusal::Invalid { text } => WireRefusal::Invalid(clip_text(text)),
        Refusal::FromFuture { ahead_ms } => WireRefusal::FromFutureMs(ahead_ms),
        Refusal::ClocksUnconfirmed { ahead_ms } => WireRefusal::ClocksUnconfirmedMs(ahead_ms),
        Refusal::ForeignLineage { expected } => WireRefusal::ForeignLineage(expected.into()),
        Refusal::NotFound { text } => WireRefusal::NotFound(clip_text(text)),
        Refusal::ReadOnly { text } => WireRefusal::ReadOnly(clip_text(text)),
    };
    v1::Refusal {
        refusal: Some(refusal),
    }
}

/// Where to send the request instead: the host:port in a `NotLeader`, where the refusing replica knew one.
#[must_use]
pub fn leader_address(refusal: &v1::Refusal) -> Option<&str> {
    match refusal.refusal.as_ref()? {
        WireRefusal::NotLeader(not_leader) if !not_leader.address.is_empty() => Some(&not_leader.address),
        _ => None,
    }
}

/// Without the leader's address: for senders that know none. A coordinator uses [`refusal`].
impl From<Refusal> for v1::Refusal {
    fn from(value: Refusal) -> Self {
        refusal(value, |_| None)
    }
}

impl TryFrom<v1::Refusal> for Refusal {
    type Error = Malformed;

    fn try_from(wire: v1::Refusal) -> Result<Self, Malformed> {
        Ok(match present("Refusal.refusal", wire.refusal)? {
            WireRefusal::NotLeader(wire) => Self::NotLeader {
                leader: replica("NotLeader.leader", wire.leader)?,
            },
            WireRefusal::Overloaded(what) => Self::Overloaded {
                what: text("Refusal.overloaded", what)?,
            },
            WireRefusal::Invalid(why) => Self::Invalid {
                text: text("Refusal.invalid", why)?,
            },
            WireRefusal::FromFutureMs(ahead_ms) => Self::FromFuture { ahead_ms },
            WireRefusal::ClocksUnconfirmedMs(ahead_ms) => Self::ClocksUnconfirmed { ahead_ms },
            WireRefusal::ForeignLineage(id) => Self::ForeignLineage {
                expected: lineage("Refusal.foreign_lineage", &id)?,
            },
            WireRefusal::NotFound(what) => Self::NotFound {
                text: text("Refusal.not_found", what)?,
            },
            WireRefusal::ReadOnly(why) => Self::ReadOnly {
                text: text("Refusal.read_only", why)?,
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
            text: clip_text(cause.text),
        }
    }
}

impl TryFrom<v1::AbortCause> for AbortCause {
    type Error = Malformed;

    fn try_from(wire: v1::AbortCause) -> Result<Self, Malformed> {
        let kind = u8::try_from(wire.kind).ok().and_then(AbortKind::of);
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

/// A branch of a transaction, which is named whole or not at all.
fn branch(
    fields: [&'static str; 2],
    call: Option<u64>,
    execution: Option<u64>,
) -> Result<Option<(CallId, ExecutionId)>, Malformed> {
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
    type Error = Malformed;

    fn try_from(wire: v1::TransactionStatus) -> Result<Self, Malformed> {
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
            delivery: Some(match branch.delivery {
                DeliveryStatus::Pending => WireDelivery::Pending(EMPTY),
                DeliveryStatus::Acknowledged => WireDelivery::Acknowledged(EMPTY),
                DeliveryStatus::Hazard(text) => WireDelivery::Hazard(clip_text(text)),
                DeliveryStatus::Settled => WireDelivery::Settled(EMPTY),
            }),
        }
    }
}

impl TryFrom<v1::BranchStatus> for BranchStatus {
    type Error = Malformed;

    fn try_from(wire: v1::BranchStatus) -> Result<Self, Malformed> {
        Ok(Self {
            id: branch(
                ["BranchStatus.call", "BranchStatus.execution"],
                wire.call,
                wire.execution,
            )?,
            resource: database("BranchStatus.resource", &wire.resource, wire.resource_name)?,
            delivery: match present("BranchStatus.delivery", wire.delivery)? {
                WireDelivery::Pending(_) => DeliveryStatus::Pending,
                WireDelivery::Acknowledged(_) => DeliveryStatus::Acknowledged,
                WireDelivery::Hazard(found) => DeliveryStatus::Hazard(text("BranchStatus.hazard", found)?),
                WireDelivery::Settled(_) => DeliveryStatus::Settled,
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
    type Error = Malformed;

    fn try_from(wire: v1::TransactionSummary) -> Result<Self, Malformed> {
        Ok(Self {
            gtid: gtid("TransactionSummary.gtid", &wire.gtid)?,
            status: present("TransactionSummary.status", wire.status)?.try_into()?,
            recorded_at: UnixMillis(wire.recorded_at_unix_ms),
        })
    }
}
