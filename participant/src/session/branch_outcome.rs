//! Waits until particular branches have committed in their databases, whichever process commits them (T27).

use std::time::Duration;

use synod_proto::ids::{BranchId, ResourceId};
use synod_proto::session::{Outcome, TransactionStatus};
use tokio::time::{sleep, timeout};

use super::SessionHandle;
use super::resource::ErasedResource;

/// The longest time between two checks. A branch that this session finishes is checked at once.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(10);

impl SessionHandle {
    /// Returns `Committed` once all the branches of one execution have their commit markers, or `Aborted` once the log
    /// excludes them. Returns `None` after the limit, after a shutdown, or if one of the databases is not attached.
    pub(crate) async fn await_branch_outcome(
        &self,
        branches: &[(BranchId, ResourceId)],
        limit: Duration,
    ) -> Option<Outcome> {
        let waiting = async {
            for &(branch, resource) in branches {
                if self.await_one(branch, &*self.resource(resource)?).await? == Outcome::Aborted {
                    return Some(Outcome::Aborted);
                }
            }
            Some(Outcome::Committed)
        };
        timeout(limit, waiting).await.ok()?
    }

    async fn await_one(&self, branch: BranchId, database: &dyn ErasedResource) -> Option<Outcome> {
        let mut interval = MIN_CHECK_INTERVAL;
        let mut is_marker_conclusive = false;
        loop {
            let pause = sleep(interval);
            self.await_applied(branch.gtid, MAX_CHECK_INTERVAL).await;
            let is_last_check = self.is_closing();
            match database.committed_branches(vec![branch.gtid]).await {
                Ok(committed) if committed.contains(&branch) => return Some(Outcome::Committed),
                Ok(_) if is_marker_conclusive => return Some(Outcome::Aborted),
                _ if is_last_check => return None,
                _ => {}
            }
            // A missing marker alone proves nothing: the commit may be under way.
            match self.outcome(branch.gtid).await {
                Ok(TransactionStatus::Aborted(_)) => return Some(Outcome::Aborted),
                // A record drops its ids only after all its branches have committed.
                Ok(TransactionStatus::Committed { branches, .. }) => {
                    let id = Some((branch.call, branch.execution));
                    is_marker_conclusive = branches.iter().all(|listed| listed.id != id);
                }
                _ => {}
            }
            pause.await;
            interval = MAX_CHECK_INTERVAL.min(interval * 2);
        }
    }
}
