//! Phase 2 on the initiator's own connections, which saves a hand-off while its rows are locked.
//!
//! The application is just one more process that may finish a decided branch (rule 9 of the
//! [`ResourceManager`](crate::resource::ResourceManager) contract). The session's own commit is held back briefly, and is
//! not needed if the commit marker has appeared by then. Either way, the acknowledgement rests on the agent's proof (T8).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use synod_proto::database::DatabaseName;
use synod_proto::ids::{BranchId, ClusterId, Gtid, OnePhaseId};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::resource::{
    FinishResult, InDoubtBranch, OnePhaseOutcome, Outcome, ResourceError, ResourceIdentity, Watermark,
};
use crate::session::ErasedResource;
use crate::stores::sql::scripts::ScriptStore;

/// The application has one to two of these intervals to commit, before its marker is read.
const READ_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of markers in one query.
const MAX_READ_COUNT: usize = 4096;

/// A slow query must not keep the agent from committing the branch of a dead application.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The commits that applications run on one database.
pub(super) struct ApplicationCommits {
    /// The branches whose phase 2 is left to an application, each with the token that takes it back.
    delegated: Mutex<BTreeMap<BranchId, CancellationToken>>,
    /// Unbounded, because each branch has at most one read pending.
    reads: mpsc::UnboundedSender<(BranchId, oneshot::Sender<bool>)>,
}

/// While this lives, a commit that is delivered for its branch waits for the application.
pub(super) struct Delegation {
    commits: Arc<ApplicationCommits>,
    pub(super) branch: BranchId,
    revoked: CancellationToken,
}

impl ApplicationCommits {
    pub(super) fn start(store: impl ScriptStore + 'static) -> Arc<Self> {
        let (reads, requests) = mpsc::unbounded_channel();
        tokio::spawn(read_markers(store, requests));
        Arc::new(Self {
            delegated: Mutex::default(),
            reads,
        })
    }

    /// Must precede the commit request, whose response brings the delivery.
    pub(super) fn delegate(self: &Arc<Self>, branch: BranchId) -> Delegation {
        let revoked = CancellationToken::new();
        self.delegated().insert(branch, revoked.clone());
        Delegation {
            commits: self.clone(),
            branch,
            revoked,
        }
    }

    /// Gives the application time to commit, and returns whether the marker was then found. `false` proves nothing.
    pub(super) async fn finds_marker(&self, marker: BranchId) -> bool {
        let (reply, is_found) = oneshot::channel();
        _ = self.reads.send((marker, reply));
        matches!(timeout(MAX_WAIT, is_found).await, Ok(Ok(true)))
    }

    async fn has_application_committed(&self, branch: BranchId) -> bool {
        let Some(revoked) = self.delegated().remove(&branch) else {
            return false;
        };
        revoked.run_until_cancelled(self.finds_marker(branch)).await == Some(true)
    }

    fn delegated(&self) -> MutexGuard<'_, BTreeMap<BranchId, CancellationToken>> {
        self.delegated.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Delegation {
    /// Has the agent commit the branch without further delay.
    pub(super) fn revoke(self) {
        self.revoked.cancel();
    }
}

impl Drop for Delegation {
    fn drop(&mut self) {
        self.commits.delegated().remove(&self.branch);
    }
}

async fn read_markers(
    store: impl ScriptStore,
    mut requests: mpsc::UnboundedReceiver<(BranchId, oneshot::Sender<bool>)>,
) {
    let mut batch = Vec::new();
    while requests.recv_many(&mut batch, MAX_READ_COUNT).await > 0 {
        sleep(READ_INTERVAL).await;
        batch.retain(|(_, reply)| !reply.is_closed());
        let gtids = Vec::from_iter(batch.iter().map(|(marker, _)| marker.gtid));
        let found = store.durable_markers(&gtids).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot read commit markers");
            Vec::new()
        });
        let found = BTreeSet::from_iter(found);
        for (marker, reply) in batch.drain(..) {
            _ = reply.send(found.contains(&marker));
        }
    }
}

/// A database as the agent's session sees it.
pub(super) struct DelegatingResource {
    pub(super) store: Arc<dyn ErasedResource>,
    pub(super) commits: Arc<ApplicationCommits>,
}

impl ErasedResource for DelegatingResource {
    fn finish(&self, branch: BranchId, outcome: Outcome) -> BoxFuture<'_, Result<FinishResult, String>> {
        Box::pin(async move {
            if outcome == Outcome::Committed && self.commits.has_application_committed(branch).await {
                return Ok(FinishResult::AlreadyApplied);
            }
            self.store.finish(branch, outcome).await
        })
    }

    fn settle(&self, id: OnePhaseId) -> BoxFuture<'_, Result<OnePhaseOutcome, ResourceError>> {
        self.store.settle(id)
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<InDoubtBranch>, ResourceError>> {
        self.store.list()
    }

    fn forget_below(&self, watermark: Watermark) -> BoxFuture<'_, Result<u64, ResourceError>> {
        self.store.forget_below(watermark)
    }

    fn committed_branches(&self, gtids: Vec<Gtid>) -> BoxFuture<'_, Result<Vec<BranchId>, ResourceError>> {
        self.store.committed_branches(gtids)
    }

    fn raise_restore_count(&self, count: u32) -> BoxFuture<'_, Result<u32, ResourceError>> {
        self.store.raise_restore_count(count)
    }

    fn identity_bound_to(
        &self,
        cluster_id: Option<ClusterId>,
    ) -> BoxFuture<'_, Result<ResourceIdentity, ResourceError>> {
        self.store.identity_bound_to(cluster_id)
    }

    fn locate(&self) -> BoxFuture<'_, Result<String, ResourceError>> {
        self.store.locate()
    }

    fn database_name(&self) -> DatabaseName {
        self.store.database_name()
    }
}
