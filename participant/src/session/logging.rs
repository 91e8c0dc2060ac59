//! Logging of the session core's notices.

use synod_participant_core::session::SessionNotice;
use synod_proto::database::Database;
use synod_proto::ids::{ClusterId, ResourceId};
use synod_proto::session::Rejection;

/// Maximum number of connection failures logged between two successful connections.
const MAX_LOGGED_FAILURES: usize = 32;

/// A branch is briefly busy while another instance finishes it or releases its connection, as during a deployment.
const MAX_ROUTINE_ATTEMPTS: u32 = 3;

/// Logs notices and deduplicates connection failures. While the coordinator is unreachable there are ten
/// attempts per second, so each distinct failure is logged only once.
#[derive(Default)]
pub(super) struct NoticeLog {
    /// Connection failures logged since the last successful connection.
    failed: Vec<SessionNotice>,
}

impl NoticeLog {
    pub(super) fn connected(&mut self, cluster_id: ClusterId) {
        if !std::mem::take(&mut self.failed).is_empty() {
            tracing::info!(%cluster_id, "connected to the coordinator");
        }
    }

    pub(super) fn log(&mut self, notice: SessionNotice, database: impl Fn(ResourceId) -> Database) {
        let is_connection_failure = matches!(
            notice,
            SessionNotice::Lost { .. }
                | SessionNotice::Rejected { .. }
                | SessionNotice::ForeignCoordinator { .. }
        );
        if !is_connection_failure {
            return write(&notice, database);
        }
        if !self.failed.contains(&notice) && self.failed.len() < MAX_LOGGED_FAILURES {
            write(&notice, database);
            self.failed.push(notice);
        }
    }
}

fn write(notice: &SessionNotice, database: impl Fn(ResourceId) -> Database) {
    match notice {
        SessionNotice::Lost { address, reason } => {
            tracing::info!(%address, %reason, "not connected to the coordinator");
        }
        SessionNotice::Outage(outage) => {
            tracing::warn!(%outage, "the coordinator is unavailable; rejecting new transactions, branches and calls until it is back");
        }
        SessionNotice::Rejected {
            address,
            rejection: Rejection::Denied { text },
        } => {
            tracing::warn!(%address, reason = %text, "authentication or authorization failed for the coordinator session; retrying");
        }
        SessionNotice::Rejected { address, rejection } => {
            tracing::warn!(%address, %rejection, "the coordinator rejected the session");
        }
        SessionNotice::ForeignCoordinator {
            address,
            expected,
            found,
        } => {
            tracing::error!(%address, "this replica belongs to coordinator {found}, but this process's databases belong to \
                 {expected}, so they run no transactions, messages or cancels; check the addresses. If they are copies, stop the \
                 service and run `synod database identify DATABASE --as copy --force --author NAME --reason TEXT`. To move \
                 the originals to this coordinator instead, run `synod database rebind DATABASE --from \
                 {expected} --to {found} --author NAME --reason TEXT` for each, where DATABASE is its \
                 redb file or URL");
        }
        SessionNotice::FinishFailed {
            branch,
            resource,
            text,
            attempt_count,
            ..
        } => {
            let (database, message) = (database(*resource), "failed to apply an outcome; retrying");
            match *attempt_count > MAX_ROUTINE_ATTEMPTS {
                true => tracing::warn!(%branch, %database, error = %text, "{message}"),
                false => tracing::info!(%branch, %database, error = %text, "{message}"),
            }
        }
        SessionNotice::InspectionFailed {
            resource,
            text,
            attempt_count,
        } => {
            let (database, message) = (
                database(*resource),
                "cannot check the database for lost commits; retrying",
            );
            match *attempt_count > MAX_ROUTINE_ATTEMPTS {
                true => tracing::warn!(%database, error = %text, "{message}"),
                false => tracing::info!(%database, error = %text, "{message}"),
            }
        }
        SessionNotice::Loss { resource, span } => {
            let database = database(*resource);
            tracing::error!(%database, %span, "HAZARD: the database has lost commits that it had acknowledged, through a restore \
                 or a failover; its older prepared branches and steps wait for an operator; run `synod restore check`");
        }
        SessionNotice::LongInDoubt {
            resource,
            branch,
            age_ms,
            count,
        } => {
            let (database, seconds) = (database(*resource), age_ms / 1000);
            tracing::warn!(%database, count, "{} has been in doubt for {seconds} s; its rows stay locked and the database cannot \
                 purge old row versions. Check that the coordinator is reachable; `synod txn get {}` \
                 shows the outcome", branch, branch.gtid);
        }
        SessionNotice::Hazard {
            branch,
            resource,
            text,
        } => {
            let database = database(*resource);
            tracing::error!(%branch, %database, %text, "HAZARD: this branch did not follow its transaction's outcome (heuristic hazard) and \
                 needs an operator; `synod txn get {}` shows the outcome", branch.gtid);
        }
        SessionNotice::Contradiction {
            branch,
            resource,
            first,
        } => {
            let database = database(*resource);
            tracing::error!(%branch, %database, %first, "the coordinator reported two different outcomes for one branch; keeping the first");
        }
    }
}
