//! The claims and branches whose waits a scope reports to the leader.

use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use synod_proto::history::Blocker;
use synod_proto::ids::{BranchId, Gtid, ResourceId};
use tokio::time::Instant;

use crate::resource::{LockHolder, ResourceManager, WaitSource};
use crate::session::ClaimStatus;

pub(super) struct WatchedClaim {
    /// Gone once the claim is released.
    pub(super) status: Weak<ClaimStatus>,
    /// Whether the last report was made after the grant. The leader learns the holder only from such a report.
    pub(super) is_grant_reported: bool,
    pub(super) report_at: Instant,
}

/// A branch that may wait for a lock or a connection.
#[derive(Clone)]
pub(super) struct WatchedBranch {
    pub(super) id: BranchId,
    pub(super) resource: ResourceId,
    pub(super) database: Arc<dyn BlockerSource>,
    pub(super) waits: Option<Arc<dyn WaitSource>>,
    /// Whether an agent's application runs its statements, which this process does not see.
    pub(super) is_external: bool,
    pub(super) external_pool_wait: Option<ExternalPoolWait>,
    /// Whether the session has a wait of this branch, which must be withdrawn when it ends.
    pub(super) is_reported: bool,
    /// Whether it was waiting for its own transaction when [`ResourceManager::blocker`] last found it waiting.
    pub(super) has_waited_for_itself: bool,
}

/// An application's report that a branch is waiting for a connection from a stalled pool.
#[derive(Clone)]
#[cfg_attr(not(feature = "agent"), allow(dead_code))]
pub(super) struct ExternalPoolWait {
    pub(super) holders: Vec<Gtid>,
    /// The holders that had a scope in this process. Once one of those ends, the pool is no longer stalled.
    pub(super) local_holders: Vec<Gtid>,
    pub(super) expires_at: Instant,
}

impl WatchedBranch {
    /// See [`WaitSource::pool_holders`].
    pub(super) fn pool_holders(&self) -> Option<Vec<Gtid>> {
        match &self.external_pool_wait {
            // A branch that waits for a lock has got its connection.
            Some(wait) if Instant::now() < wait.expires_at && self.lock_holder().is_none() => {
                Some(wait.holders.clone())
            }
            _ => self.waits.as_ref()?.pool_holders(self.id),
        }
    }

    pub(super) fn lock_holder(&self) -> Option<LockHolder> {
        self.waits.as_ref()?.lock_holder(self.id)
    }
}

/// The object-safe form of [`ResourceManager::blocker`].
pub(super) trait BlockerSource: Send + Sync {
    fn find(&self, branch: BranchId) -> BoxFuture<'_, Option<Blocker>>;
}

impl<R: ResourceManager> BlockerSource for R {
    fn find(&self, branch: BranchId) -> BoxFuture<'_, Option<Blocker>> {
        Box::pin(async move { self.blocker(&branch).await })
    }
}
