//! Finds out whether a committed transaction is *complete*, which means that all of its databases have committed (T38).
//!
//! An initiator normally waits for that itself, so the process already knows it of its own transactions. The requests for the
//! others share the batches of the session's stream.

use std::time::Duration;

use synod_participant_core::relay::{CompletionQuery, Incomplete, MAX_COMPLETION_DELAY};
use synod_participant_core::session::{RequestError, proves_completion};
use synod_proto::history::PublishedMessage;
use synod_proto::ids::{Gtid, ResourceId};
use synod_proto::session::{BranchStatus, CompletionStatus, TransactionStatus};
use tokio::time::timeout;

use super::handle::{SessionHandle, WeakSessionHandle};
use crate::resource::{CoordinatorLink, LinkedSession};

/// How long a relay's check waits for a completion, and then for the names of the missing databases.
const CHECK_TIMEOUT: Duration = Duration::from_millis(200);

impl SessionHandle {
    /// Returns the link for a database's relays. It does not keep the session alive.
    pub(crate) fn coordinator_link(&self, resource: ResourceId) -> CoordinatorLink {
        let session = self.downgrade();
        CoordinatorLink::new(DatabaseSession { session, resource })
    }

    /// Waits until a committed transaction is complete. `branch_count` is an upper bound on the number of its branches, or 0
    /// if that is unknown.
    pub(crate) async fn await_completion(
        &self,
        gtid: Gtid,
        branch_count: usize,
        timeout: Duration,
    ) -> Result<(), RequestError> {
        let completed = self.completions().register(gtid);
        let asking = self.await_delivery(gtid, branch_count, timeout);
        if let Some(Err(error)) = completed.run_until_cancelled(asking).await
            && !proves_completion(&error)
        {
            return Err(error);
        }
        completed.cancel();
        Ok(())
    }

    /// Like [`await_completion`](Self::await_completion), but the error says what the transaction's messages wait for.
    pub(crate) async fn require_completion(&self, gtid: Gtid, patience: Duration) -> Result<(), Incomplete> {
        let known = self.completions().known().get(&gtid).cloned();
        if let Some(completed) = known
            && timeout(CHECK_TIMEOUT, completed.cancelled()).await.is_ok()
        {
            return Ok(());
        }
        if let Some(outage) = self.outage() {
            return Err(self.unknown_completion(gtid, &outage));
        }
        let Err(error) = self.await_completion(gtid, 0, patience).await else {
            return Ok(());
        };
        let Ok(Ok(TransactionStatus::Committed { branches, .. })) =
            timeout(CHECK_TIMEOUT, self.outcome(gtid)).await
        else {
            return Err(self.unknown_completion(gtid, &error));
        };
        let missing = Vec::from_iter(branches.iter().filter_map(describe_unless_complete));
        if missing.is_empty() {
            return Ok(());
        }
        let reason = format!(
            "waiting for transaction {gtid} to commit in {}",
            missing.join(" and ")
        );
        Err(self.incomplete(gtid, reason))
    }

    fn unknown_completion(&self, gtid: Gtid, cause: &dyn std::fmt::Display) -> Incomplete {
        let reason = format!(
            "waiting for the coordinator to confirm that transaction {gtid} has committed in all of its databases: {cause}"
        );
        self.incomplete(gtid, reason)
    }

    fn incomplete(&self, gtid: Gtid, reason: String) -> Incomplete {
        Incomplete {
            reason: synod_proto::text::truncate_text(reason),
            age: Duration::from_millis(self.now().0.saturating_sub(gtid.began_at().0)),
            has_coordinator: true,
        }
    }
}

fn describe_unless_complete(branch: &BranchStatus) -> Option<String> {
    match branch.completion {
        CompletionStatus::Pending | CompletionStatus::Hazard(_) => {
            Some(format!("the database {}", branch.resource))
        }
        CompletionStatus::Acknowledged | CompletionStatus::Settled => None,
    }
}

struct DatabaseSession {
    session: WeakSessionHandle,
    resource: ResourceId,
}

#[tonic::async_trait]
impl LinkedSession for DatabaseSession {
    fn report_delivered(&self, messages: Vec<PublishedMessage>) {
        if let Some(session) = self.session.upgrade() {
            session.report_delivered(self.resource, messages);
        }
    }

    async fn query_completion(&self, query: CompletionQuery) -> Option<Result<(), Incomplete>> {
        let session = self.session.upgrade().filter(|session| !session.is_closing())?;
        let completions = session.completions();
        Some(match query {
            CompletionQuery::Check(gtid) => {
                let _permit = completions.checks.acquire().await;
                session.require_completion(gtid, CHECK_TIMEOUT).await
            }
            CompletionQuery::Watch(gtid) => {
                let _permit = completions.watches.acquire().await;
                let completed = session.await_completion(gtid, 0, MAX_COMPLETION_DELAY).await;
                completed.map_err(|error| session.unknown_completion(gtid, &error))
            }
        })
    }
}
