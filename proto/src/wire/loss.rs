//! Conversions for the messages about a database's lost commits.

use super::session::{branch, outcome};
use super::{MalformedMessage, database, limited, present, read_list, resource};
use crate::ids::{BranchId, ResourceId, UnixMillis};
use crate::limits::MAX_PAGE_SIZE;
use crate::loss::{
    DatabaseLoss, HeldOutcome, LossReport, LossVerdicts, LostSpan, MAX_HELD_BRANCHES, MAX_LOSS_DATABASES,
    PendingLosses, Witness,
};
use crate::session::Outcome;
use crate::v1;
use crate::v1::held_transaction::Outcome as WireOutcome;

impl From<(ResourceId, Witness)> for v1::Witness {
    fn from((resource, witness): (ResourceId, Witness)) -> Self {
        Self {
            resource: resource.into(),
            branch: Some(witness.branch.into()),
            up_to_unix_ms: witness.up_to.0,
        }
    }
}

impl TryFrom<v1::Witness> for (ResourceId, Witness) {
    type Error = MalformedMessage;

    fn try_from(wire: v1::Witness) -> Result<Self, MalformedMessage> {
        let witness = Witness {
            branch: branch("Witness.branch", wire.branch)?,
            up_to: UnixMillis(wire.up_to_unix_ms),
        };
        Ok((resource("Witness.resource", &wire.resource)?, witness))
    }
}

impl From<LostSpan> for v1::LostSpan {
    fn from(span: LostSpan) -> Self {
        Self {
            from_unix_ms: span.from.0,
            up_to_unix_ms: span.up_to.0,
        }
    }
}

fn span(field: &'static str, wire: Option<v1::LostSpan>) -> Result<LostSpan, MalformedMessage> {
    let wire = present(field, wire)?;
    Ok(LostSpan {
        from: UnixMillis(wire.from_unix_ms),
        up_to: UnixMillis(wire.up_to_unix_ms),
    })
}

impl From<LossReport> for v1::LossReport {
    fn from(report: LossReport) -> Self {
        Self {
            resource: report.resource.into(),
            span: Some(report.span.into()),
            held: report.held.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::LossReport> for LossReport {
    type Error = MalformedMessage;

    fn try_from(wire: v1::LossReport) -> Result<Self, MalformedMessage> {
        Ok(Self {
            resource: resource("LossReport.resource", &wire.resource)?,
            span: span("LossReport.span", wire.span)?,
            held: read_list("LossReport.held", "branches", wire.held, MAX_HELD_BRANCHES)?,
        })
    }
}

impl From<LossVerdicts> for v1::LossVerdicts {
    fn from(response: LossVerdicts) -> Self {
        let verdict = |(branch, outcome): (BranchId, Outcome)| v1::Verdict {
            branch: Some(branch.into()),
            outcome: v1::Outcome::from(outcome).into(),
        };
        Self {
            resource: response.resource.into(),
            span: Some(response.span.into()),
            verdicts: response.verdicts.into_iter().map(verdict).collect(),
            released: response.is_released,
        }
    }
}

impl TryFrom<v1::LossVerdicts> for LossVerdicts {
    type Error = MalformedMessage;

    fn try_from(wire: v1::LossVerdicts) -> Result<Self, MalformedMessage> {
        let count = wire.verdicts.len();
        limited("LossVerdicts.verdicts", "branches", count, MAX_HELD_BRANCHES)?;
        let verdicts = wire.verdicts.into_iter().map(|verdict| {
            Ok((
                branch("Verdict.branch", verdict.branch)?,
                outcome("Verdict.outcome", verdict.outcome)?,
            ))
        });
        Ok(Self {
            resource: resource("LossVerdicts.resource", &wire.resource)?,
            span: span("LossVerdicts.span", wire.span)?,
            verdicts: verdicts.collect::<Result<_, _>>()?,
            is_released: wire.released,
        })
    }
}

impl From<PendingLosses> for v1::PendingLosses {
    fn from(pending: PendingLosses) -> Self {
        let loss = |loss: DatabaseLoss| v1::DatabaseLoss {
            resource: loss.database.id.into(),
            resource_name: loss.database.name.to_string(),
            span: Some(loss.span.into()),
        };
        Self {
            losses: pending.losses.into_iter().map(loss).collect(),
            unreported: pending.unreported.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::PendingLosses> for PendingLosses {
    type Error = MalformedMessage;

    fn try_from(wire: v1::PendingLosses) -> Result<Self, MalformedMessage> {
        let max_unreported = MAX_PAGE_SIZE as usize;
        Ok(Self {
            losses: read_list(
                "PendingLosses.losses",
                "databases",
                wire.losses,
                MAX_LOSS_DATABASES,
            )?,
            unreported: read_list(
                "PendingLosses.unreported",
                "databases",
                wire.unreported,
                max_unreported,
            )?,
        })
    }
}

impl TryFrom<v1::DatabaseLoss> for DatabaseLoss {
    type Error = MalformedMessage;

    fn try_from(wire: v1::DatabaseLoss) -> Result<Self, MalformedMessage> {
        Ok(Self {
            database: database("DatabaseLoss.resource", &wire.resource, wire.resource_name)?,
            span: span("DatabaseLoss.span", wire.span)?,
        })
    }
}

impl From<HeldOutcome> for WireOutcome {
    fn from(outcome: HeldOutcome) -> Self {
        match outcome {
            HeldOutcome::Undecided => Self::Undecided(v1::Empty {}),
            HeldOutcome::Committed { branch_count } => Self::CommittedBranchCount(branch_count),
            HeldOutcome::Expired => Self::Expired(v1::Empty {}),
        }
    }
}

impl From<WireOutcome> for HeldOutcome {
    fn from(wire: WireOutcome) -> Self {
        match wire {
            WireOutcome::Undecided(_) => Self::Undecided,
            WireOutcome::CommittedBranchCount(branch_count) => Self::Committed { branch_count },
            WireOutcome::Expired(_) => Self::Expired,
        }
    }
}
