//! What a participant and the coordinator exchange about a database that has lost acknowledged commits, because it was restored
//! or has failed over to a lagging replica (T34).

use crate::database::Database;
use crate::ids::{BranchId, Gtid, ResourceId, UnixMillis};
use crate::session::{Outcome, UnreportedDatabase};
use crate::text::AuditInfo;
use alloc::vec::Vec;
use core::fmt;
use serde::{Deserialize, Serialize};

/// Maximum number of branches in a [`LossReport`]. The others are reported once these are finished.
pub const MAX_HELD_BRANCHES: usize = 1024;

/// Maximum number of databases in a [`LossCommand`] or a list of losses.
pub const MAX_LOSS_DATABASES: usize = 256;

/// The branch that a database has acknowledged last. A server without its commit marker has gone back in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Witness {
    pub branch: BranchId,
    /// The time of the acknowledgement. No transaction that the database has acknowledged began later.
    pub up_to: UnixMillis,
}

/// The time in which a database has lost commits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LostSpan {
    /// The begin of the last transaction that the database is known to have; 0 if there is none.
    pub from: UnixMillis,
    /// That of the missing [`Witness`], or the time at which the server was replaced again.
    pub up_to: UnixMillis,
}

impl LostSpan {
    /// Returns whether the transaction may have ended on the lost server, so that its branches and steps are held.
    #[must_use]
    pub fn holds(self, gtid: Gtid) -> bool {
        gtid.began_at() <= self.up_to
    }
}

impl fmt::Display for LostSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Unix time {} ms to {} ms", self.from.0, self.up_to.0)
    }
}

/// Describes a database's loss. Each of its processes repeats the report until an operator has released the database.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LossReport {
    pub resource: ResourceId,
    pub span: LostSpan,
    /// The prepared branches that wait for a verdict. A `Gtid::placeholder_branch` stands for a transaction's steps.
    pub held: Vec<BranchId>,
}

/// The response to a [`LossReport`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LossVerdicts {
    pub resource: ResourceId,
    /// That of the report.
    pub span: LostSpan,
    /// What those held branches must do that need not wait any longer.
    pub verdicts: Vec<(BranchId, Outcome)>,
    /// Whether an operator has accepted the loss.
    pub is_released: bool,
}

/// The log commands about losses. The order of the variants is part of the format.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LossCommand {
    /// Replaces the witnesses of these databases.
    Witness(Vec<(ResourceId, Witness)>),
    /// Operator action: decides what a transaction's held branches do. Its recorded outcome does not change.
    Resolve(Gtid, Outcome, AuditInfo),
    /// Operator action: accepts these losses.
    Release(Vec<(ResourceId, LostSpan)>, AuditInfo),
    /// Records that a database has committed a branch of a transaction that was rolled back elsewhere.
    Contradict(BranchId, ResourceId),
    /// Records a loss, so that it remains a hazard while the database has no process that reports it.
    Report(ResourceId, LostSpan),
}

impl LossCommand {
    #[must_use]
    pub const fn audit_info(&self) -> Option<&AuditInfo> {
        match self {
            Self::Resolve(_, _, audit_info) | Self::Release(_, audit_info) => Some(audit_info),
            Self::Witness(_) | Self::Contradict(..) | Self::Report(..) => None,
        }
    }

    pub(crate) fn is_within_limits(&self) -> bool {
        let database_count = match self {
            Self::Witness(witnesses) => witnesses.len(),
            Self::Release(losses, _) => losses.len(),
            Self::Resolve(..) | Self::Contradict(..) | Self::Report(..) => 0,
        };
        database_count <= MAX_LOSS_DATABASES && self.audit_info().is_none_or(AuditInfo::is_within_limits)
    }
}

/// A loss that no operator has released yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DatabaseLoss {
    pub database: Database,
    pub span: LostSpan,
}

/// The unreleased losses, for an operator.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PendingLosses {
    pub losses: Vec<DatabaseLoss>,
    /// The databases that have not said yet whether they have committed the held transactions.
    pub unreported: Vec<UnreportedDatabase>,
}

/// What the log knows about a held transaction. A recorded abort holds nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HeldOutcome {
    Undecided,
    Committed {
        branch_count: u32,
    },
    /// The record is gone, and the databases may have pruned their commit markers.
    Expired,
}
