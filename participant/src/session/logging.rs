//! Writes the core's notices to the trace.

use synod_participant_core::session::Notice;
use synod_proto::database::Database;
use synod_proto::ids::{Lineage, ResourceId};

/// The most lines about failed connections, until one succeeds.
const FAILED_COUNT_MAX: usize = 32;

/// While the coordinator cannot be reached, there are ten attempts a second, which mostly fail in the same way. Each
/// kind of failure is written once.
#[derive(Default)]
pub(super) struct Trace {
    /// What was written about failed connections since the last successful one.
    failed: Vec<Notice>,
}

impl Trace {
    pub(super) fn connected(&mut self, lineage: Lineage) {
        if !std::mem::take(&mut self.failed).is_empty() {
            tracing::info!(%lineage, "connected to the coordinator");
        }
    }

    pub(super) fn note(&mut self, notice: Notice, database: impl Fn(ResourceId) -> Database) {
        let is_of_connection = matches!(
            notice,
            Notice::Lost { .. } | Notice::Refused { .. } | Notice::ForeignCoordinator { .. }
        );
        if !is_of_connection {
            return write(&notice, database);
        }
        if !self.failed.contains(&notice) && self.failed.len() < FAILED_COUNT_MAX {
            write(&notice, database);
            self.failed.push(notice);
        }
    }
}

fn write(notice: &Notice, database: impl Fn(ResourceId) -> Database) {
    match notice {
        Notice::Lost { address, reason } => {
            tracing::info!(%address, %reason, "not connected to the coordinator");
        }
        Notice::Refused { address, refusal } => {
            tracing::warn!(%address, %refusal, "the coordinator refused the session");
        }
        Notice::ForeignCoordinator {
            address,
            expected,
            found,
        } => {
            tracing::error!(%address, "this replica belongs to coordinator {found}, and this process's databases to {expected}: no transaction reaches them. Mend the addresses. If the databases are to go on with this coordinator, end the service, and run `synod-rebind DATABASE --from {expected} --to {found} --author NAME --reason TEXT` for each, where DATABASE is its redb file, or its URL");
        }
        Notice::FinishFailed {
            branch,
            resource,
            text,
            ..
        } => {
            let database = database(*resource);
            tracing::warn!(%branch, %database, error = %text, "an outcome could not be applied; it is tried again");
        }
        Notice::LongInDoubt {
            resource,
            branch,
            age_ms,
            count,
        } => {
            let (database, seconds) = (database(*resource), age_ms / 1000);
            tracing::warn!(%database, count, "{} has waited for its outcome for {seconds} s: its rows stay locked, and the database cannot clean up behind it. Is the coordinator reachable? `synod txn get {}` says what became of it", branch, branch.gtid);
        }
        Notice::Hazard {
            branch,
            resource,
            text,
        } => {
            let database = database(*resource);
            tracing::error!(%branch, %database, %text, "HAZARD: this branch did not end as its transaction did: `synod txn get {}` shows its outcome; an operator must look", branch.gtid);
        }
        Notice::Contradiction {
            branch,
            resource,
            first,
        } => {
            let database = database(*resource);
            tracing::error!(%branch, %database, %first, "the coordinator told two outcomes for one branch; the first stands");
        }
    }
}
