//! Conversions for the list of in-doubt transactions.

use super::{MalformedMessage, branches, database, gtid, present, read_list, transactions};
use crate::ids::{CallId, ExecutionId, UnixMillis};
use crate::limits::MAX_PAGE_SIZE;
use crate::session::{
    InDoubtPage, InDoubtState, InDoubtTransaction, InquiringBranch, PendingRestore, UnreportedDatabase,
};
use crate::v1;
use crate::v1::in_doubt_transaction::State as WireState;

impl From<InDoubtPage> for v1::ListInDoubtResponse {
    fn from(page: InDoubtPage) -> Self {
        Self {
            transactions: page.transactions.into_iter().map(Into::into).collect(),
            inquiries_since_unix_ms: page.inquiries_since.0,
            inquiries_dropped_count: page.inquiries_dropped_count,
            restore: page.restore.map(Into::into),
            losses: page.losses.map(|losses| (*losses).into()),
        }
    }
}

impl TryFrom<v1::ListInDoubtResponse> for InDoubtPage {
    type Error = MalformedMessage;

    fn try_from(wire: v1::ListInDoubtResponse) -> Result<Self, MalformedMessage> {
        Ok(Self {
            transactions: transactions("ListInDoubtResponse.transactions", wire.transactions)?,
            inquiries_since: UnixMillis(wire.inquiries_since_unix_ms),
            inquiries_dropped_count: wire.inquiries_dropped_count,
            restore: wire.restore.map(TryInto::try_into).transpose()?,
            losses: wire.losses.map(TryInto::try_into).transpose()?.map(Box::new),
        })
    }
}

impl From<PendingRestore> for v1::PendingRestore {
    fn from(restore: PendingRestore) -> Self {
        Self {
            from_unix_ms: restore.from.0,
            up_to_unix_ms: restore.up_to.map(|up_to| up_to.0),
            unreported: restore.unreported.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::PendingRestore> for PendingRestore {
    type Error = MalformedMessage;

    fn try_from(wire: v1::PendingRestore) -> Result<Self, MalformedMessage> {
        let max_count = MAX_PAGE_SIZE as usize;
        Ok(Self {
            from: UnixMillis(wire.from_unix_ms),
            up_to: wire.up_to_unix_ms.map(UnixMillis),
            unreported: read_list(
                "PendingRestore.unreported",
                "databases",
                wire.unreported,
                max_count,
            )?,
        })
    }
}

impl From<UnreportedDatabase> for v1::UnreportedDatabase {
    fn from(unreported: UnreportedDatabase) -> Self {
        Self {
            resource: unreported.database.id.into(),
            resource_name: unreported.database.name.to_string(),
            connected: unreported.is_connected,
        }
    }
}

impl TryFrom<v1::UnreportedDatabase> for UnreportedDatabase {
    type Error = MalformedMessage;

    fn try_from(wire: v1::UnreportedDatabase) -> Result<Self, MalformedMessage> {
        Ok(Self {
            database: database("UnreportedDatabase.resource", &wire.resource, wire.resource_name)?,
            is_connected: wire.connected,
        })
    }
}

impl From<InDoubtTransaction> for v1::InDoubtTransaction {
    fn from(transaction: InDoubtTransaction) -> Self {
        let state = match transaction.state {
            InDoubtState::Unfinished {
                recorded_at,
                branches,
            } => WireState::Unfinished(v1::UnfinishedCommit {
                recorded_at_unix_ms: recorded_at.0,
                branches: branches.into_iter().map(Into::into).collect(),
            }),
            InDoubtState::Undecided {
                inquired_since,
                deadline,
                branches,
                committed,
            } => WireState::Undecided(v1::UndecidedTransaction {
                inquired_since_unix_ms: inquired_since.0,
                deadline_unix_ms: deadline.0,
                branches: branches.into_iter().map(Into::into).collect(),
                committed: committed.into_iter().map(Into::into).collect(),
            }),
            InDoubtState::Held {
                outcome,
                branches,
                committed,
            } => WireState::Held(v1::HeldTransaction {
                outcome: Some(outcome.into()),
                branches: branches.into_iter().map(Into::into).collect(),
                committed: committed.into_iter().map(Into::into).collect(),
            }),
        };
        Self {
            gtid: transaction.gtid.into(),
            state: Some(state),
        }
    }
}

impl TryFrom<v1::InDoubtTransaction> for InDoubtTransaction {
    type Error = MalformedMessage;

    fn try_from(wire: v1::InDoubtTransaction) -> Result<Self, MalformedMessage> {
        let state = match present("InDoubtTransaction.state", wire.state)? {
            WireState::Unfinished(wire) => InDoubtState::Unfinished {
                recorded_at: UnixMillis(wire.recorded_at_unix_ms),
                branches: branches("UnfinishedCommit.branches", wire.branches)?,
            },
            WireState::Undecided(wire) => InDoubtState::Undecided {
                inquired_since: UnixMillis(wire.inquired_since_unix_ms),
                deadline: UnixMillis(wire.deadline_unix_ms),
                branches: branches("UndecidedTransaction.branches", wire.branches)?,
                committed: branches("UndecidedTransaction.committed", wire.committed)?,
            },
            WireState::Held(wire) => InDoubtState::Held {
                outcome: present("HeldTransaction.outcome", wire.outcome)?.into(),
                branches: branches("HeldTransaction.branches", wire.branches)?,
                committed: branches("HeldTransaction.committed", wire.committed)?,
            },
        };
        Ok(Self {
            gtid: gtid("InDoubtTransaction.gtid", &wire.gtid)?,
            state,
        })
    }
}

impl From<InquiringBranch> for v1::InquiringBranch {
    fn from(branch: InquiringBranch) -> Self {
        Self {
            call: branch.call.0,
            execution: branch.execution.0,
            resource: branch.resource.id.into(),
            resource_name: branch.resource.name.to_string(),
        }
    }
}

impl TryFrom<v1::InquiringBranch> for InquiringBranch {
    type Error = MalformedMessage;

    fn try_from(wire: v1::InquiringBranch) -> Result<Self, MalformedMessage> {
        Ok(Self {
            call: CallId(wire.call),
            execution: ExecutionId(wire.execution),
            resource: database("InquiringBranch.resource", &wire.resource, wire.resource_name)?,
        })
    }
}
