//! A database of the agent, with its type erased.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use serde_json::value::RawValue;
use synod_proto::ids::BranchId;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use super::protocol::AppError;
use super::reply::millis;
use crate::error::BoxError;
use crate::inbox::{ExternalHandler, Inbox, InboxError};
use crate::metrics::MessageMetrics;
use crate::outbox::store::{OutboxStore, Queue};
use crate::outbox::{Consumer, Outbox};
use crate::random::random_u64;
use crate::resource::{BranchContext, PrepareResult, ResourceError};
use crate::session::{Participant, WorkGuard};
use crate::steps::external::{BarrierPlan, FinishTry, TryRequest};
use crate::steps::{Barrier, BarrierError, BarrierStore, Phase, StepId, StepStore, Steps};
use crate::stores::mysql::OTHER_SERVER;
use crate::stores::sql::Enlistment;
use crate::stores::sql::scripts::{ScriptStore, Scripts};
use crate::transaction::{Attached, Error, IdleBranch, TransactionHandle};

/// After a restart or failover of the server, the application's transactions fail for at most this long.
const FINGERPRINT_TTL: Duration = Duration::from_secs(1);

/// For this long after the agent has moved to another server, an application on a different one is not misconfigured.
const SWITCHOVER_PERIOD: Duration = Duration::from_secs(60);

/// How often an idle agent looks for handlers that a crash of the server has left prepared.
const HANDLER_RECOVERY_INTERVAL: Duration = Duration::from_secs(2);

/// How long an application that has not sent `end` keeps its connection after a deadline or disconnect. Its SDK rolls
/// back at that very moment, so an immediate signal could hit the connection when it is back in the pool, and fail an
/// unrelated request.
pub(super) const TERMINATION_GRACE: Duration = Duration::from_secs(1);

/// How often, and at what interval, a rollback waits for a terminated connection to end.
const EXIT_POLL_COUNT: u32 = 100;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Something that works in the background until it is dropped.
pub type Running = Box<dyn Send + Sync>;

/// A branch that the application runs.
pub(super) struct ExternalBranch {
    pub(super) id: BranchId,
    tag: u64,
    /// Until it is set, only this agent could vote for the branch, and may therefore roll it back (T8).
    has_voted: AtomicBool,
}

#[tonic::async_trait]
pub(super) trait Database: Send + Sync {
    fn scripts(&self) -> &dyn ScriptStore;

    /// Draws a tag for a transaction on the application's connection.
    async fn enlist(&self, left: Duration) -> Result<Enlistment, ResourceError>;

    /// Returns whether a `begin` script has found another server than the agent's only because one of them has moved first.
    async fn is_caused_by_switchover(&self, error: &AppError) -> bool;

    /// Adds a branch to a scope. `released` is cancelled when the scope no longer holds it.
    async fn begin_branch(
        &self,
        txn: &TransactionHandle,
        released: CancellationToken,
    ) -> Result<(Arc<ExternalBranch>, Scripts), Error>;

    /// Frees the locks of a branch, whatever the application has done, unless it has voted.
    async fn roll_back(&self, branch: &ExternalBranch) -> Result<(), ResourceError>;

    /// Returns the branches that are prepared at some moment during this call.
    async fn prepared(&self) -> Result<Arc<BTreeSet<BranchId>>, ResourceError>;

    async fn begin_try(
        &self,
        txn: &TransactionHandle,
        request: TryRequest,
    ) -> Result<(StepId, FinishTry), Error>;

    async fn plan_request(
        &self,
        id: StepId,
        phase: Phase,
        input: &RawValue,
    ) -> Result<BarrierPlan, BarrierError>;

    /// Stores a subscription, so that messages are kept even while no relay runs.
    async fn subscribe(&self, queue: Queue) -> Result<(), ResourceError>;

    async fn relay(&self, consumers: Vec<Consumer>) -> Result<Running, BoxError>;

    async fn inbox(&self, topic: &str, handler: Arc<dyn ExternalHandler>) -> Result<Inbox, InboxError>;

    fn add_metrics(&self, metrics: Option<Box<MessageMetrics>>) -> Box<MessageMetrics>;
}

pub(super) trait Store: StepStore + BarrierStore + ScriptStore {}

impl<S: StepStore + BarrierStore + ScriptStore> Store for S {}

pub(super) struct SqlDatabase<S: Store> {
    store: S,
    service: String,
    /// `None` without a coordinator.
    attached: Option<(Attached<S>, Steps<S>)>,
    barrier: Barrier<S>,
    fingerprint: Mutex<Option<KnownFingerprint>>,
    listing: Arc<BranchListing>,
    _handler_recovery: AbortOnDropHandle<()>,
}

#[derive(Clone, Copy)]
struct KnownFingerprint {
    value: [i64; 2],
    read_at: Instant,
    changed_at: Option<Instant>,
}

/// The latest list of prepared branches, and when its query began. Votes that wait for one query share the next.
#[derive(Default)]
struct BranchListing(Mutex<Option<(Instant, Arc<BTreeSet<BranchId>>)>>);

impl BranchListing {
    async fn read(&self, store: &impl OutboxStore) -> Result<Arc<BTreeSet<BranchId>>, ResourceError> {
        let asked_at = Instant::now();
        let mut latest = self.0.lock().await;
        if let Some((_, listed)) = latest.as_ref().filter(|(began_at, _)| *began_at > asked_at) {
            return Ok(listed.clone());
        }
        let began_at = Instant::now();
        let listed = store
            .in_doubt()
            .await?
            .into_iter()
            .map(|listed| listed.context.branch);
        Ok(latest.insert((began_at, Arc::new(listed.collect()))).1.clone())
    }
}

impl<S: Store> SqlDatabase<S> {
    pub(super) async fn open(
        store: S,
        service: &str,
        participant: Option<&Participant>,
    ) -> Result<Self, BoxError> {
        let mut attached = None;
        if let Some(participant) = participant {
            let database = participant.attach(store.clone()).await?;
            let steps = Steps::builder(&database, service).open().await?;
            attached = Some((database, steps));
        }
        Ok(Self {
            barrier: Barrier::builder(&store, service).open().await?,
            _handler_recovery: AbortOnDropHandle::new(tokio::spawn(recover_handlers(store.clone()))),
            store,
            service: service.to_owned(),
            attached,
            fingerprint: Mutex::default(),
            listing: Arc::default(),
        })
    }

    async fn fingerprint(&self, max_age: Duration) -> Result<KnownFingerprint, ResourceError> {
        let mut known = self.fingerprint.lock().await;
        if let Some(recent) = known.filter(|known| known.read_at.elapsed() < max_age) {
            return Ok(recent);
        }
        let read_at = Instant::now();
        // If the server has restarted, new work must see the writes of the handlers before it.
        self.store.recover_handlers().await?;
        let value = self.store.fingerprint().await?;
        let changed_at = known.and_then(|previous| match previous.value == value {
            true => previous.changed_at,
            false => Some(read_at),
        });
        Ok(*known.insert(KnownFingerprint {
            value,
            read_at,
            changed_at,
        }))
    }

    fn attached(&self) -> &(Attached<S>, Steps<S>) {
        self.attached
            .as_ref()
            .expect("there are no transactions without a coordinator")
    }
}

async fn recover_handlers(store: impl Store) {
    loop {
        if let Err(error) = store.recover_handlers().await {
            tracing::debug!(%error, "cannot look for prepared handlers; retrying");
        }
        sleep(HANDLER_RECOVERY_INTERVAL).await;
    }
}

/// Stands for an [`ExternalBranch`] in its scope.
struct UnverifiedBranch<S: Store> {
    branch: Arc<ExternalBranch>,
    database: Attached<S>,
    listing: Arc<BranchListing>,
    context: BranchContext,
    work: WorkGuard,
    _released: DropGuard,
}

impl<S: Store> IdleBranch for UnverifiedBranch<S> {
    /// Votes only for a branch that the agent's own connection lists as prepared (T24).
    fn prepare(self: Box<Self>) -> BoxFuture<'static, Result<PrepareResult, ResourceError>> {
        Box::pin(async move {
            let verifying = async {
                let left = self.database.participant().time_until(self.context.deadline);
                let listed = tokio::time::timeout(left, self.listing.read(&*self.database)).await;
                if !listed
                    .map_err(|_| ResourceError::DeadlineExceeded)??
                    .contains(&self.branch.id)
                {
                    let text = "the application reported success, but its branch is not prepared; its SDK must run the `end` \
                                script on the connection that ran `begin`";
                    return Err(ResourceError::Invalid(text.to_owned()));
                }
                self.branch.has_voted.store(true, Ordering::Release);
                Ok(PrepareResult::Durable)
            };
            let prepared = self.database.prepare_with(&self.context, verifying).await;
            drop(self.work);
            prepared
        })
    }
}

#[tonic::async_trait]
impl<S: Store> Database for SqlDatabase<S> {
    fn scripts(&self) -> &dyn ScriptStore {
        &self.store
    }

    async fn enlist(&self, left: Duration) -> Result<Enlistment, ResourceError> {
        let began_at = Instant::now();
        let fingerprint = tokio::time::timeout(left, self.fingerprint(FINGERPRINT_TTL)).await;
        Ok(Enlistment {
            // 15 hexadecimal digits fit in PostgreSQL's `application_name`, beside the deadline and the gtid.
            tag: random_u64() >> 4,
            fingerprint: fingerprint.map_err(|_| ResourceError::DeadlineExceeded)??.value,
            // A server takes 0 for no limit.
            left_ms: millis(left.saturating_sub(began_at.elapsed())).max(1),
        })
    }

    async fn is_caused_by_switchover(&self, error: &AppError) -> bool {
        if !error.precedes_work() || !error.message.contains(OTHER_SERVER) {
            return false;
        }
        match tokio::time::timeout(FINGERPRINT_TTL, self.fingerprint(Duration::ZERO)).await {
            Ok(Ok(known)) => known
                .changed_at
                .is_some_and(|at| at.elapsed() < SWITCHOVER_PERIOD),
            // The agent is still looking for the new primary.
            _ => true,
        }
    }

    async fn begin_branch(
        &self,
        txn: &TransactionHandle,
        released: CancellationToken,
    ) -> Result<(Arc<ExternalBranch>, Scripts), Error> {
        let (database, _) = self.attached();
        let start = |context: BranchContext, work| async move {
            let enlistment = self.enlist(txn.scope().remaining()).await?;
            let scripts = self.store.branch_scripts(enlistment, &context)?;
            let branch = Arc::new(ExternalBranch {
                id: context.branch,
                tag: enlistment.tag,
                has_voted: AtomicBool::new(false),
            });
            let unverified: Box<dyn IdleBranch> = Box::new(UnverifiedBranch {
                branch: branch.clone(),
                database: database.clone(),
                listing: self.listing.clone(),
                context,
                work,
                _released: released.drop_guard(),
            });
            Ok((unverified, (branch, scripts)))
        };
        txn.begin_external(database, start).await
    }

    async fn roll_back(&self, branch: &ExternalBranch) -> Result<(), ResourceError> {
        if branch.has_voted.load(Ordering::Acquire) {
            return Ok(());
        }
        // A prepare that is under way must end before the rollback can find it.
        for _ in 0..EXIT_POLL_COUNT {
            if !self.store.terminate(branch.tag).await? {
                match self.store.abort(&branch.id).await {
                    Err(ResourceError::Busy { .. }) => {}
                    aborted => return aborted.map(drop),
                }
            }
            sleep(EXIT_POLL_INTERVAL).await;
        }
        Err(ResourceError::Busy { branch: branch.id })
    }

    async fn prepared(&self) -> Result<Arc<BTreeSet<BranchId>>, ResourceError> {
        self.listing.read(&self.store).await
    }

    async fn begin_try(
        &self,
        txn: &TransactionHandle,
        request: TryRequest,
    ) -> Result<(StepId, FinishTry), Error> {
        self.attached().1.begin_external(txn, request).await
    }

    async fn plan_request(
        &self,
        id: StepId,
        phase: Phase,
        input: &RawValue,
    ) -> Result<BarrierPlan, BarrierError> {
        self.barrier.plan(id, phase, input).await
    }

    async fn subscribe(&self, queue: Queue) -> Result<(), ResourceError> {
        self.store.outbox_tables().subscribe(&[queue]).await
    }

    async fn relay(&self, consumers: Vec<Consumer>) -> Result<Running, BoxError> {
        let outbox = consumers
            .into_iter()
            .fold(Outbox::builder(&self.store), |outbox, one| outbox.consumer(one));
        Ok(Box::new(outbox.open().await?))
    }

    async fn inbox(&self, topic: &str, handler: Arc<dyn ExternalHandler>) -> Result<Inbox, InboxError> {
        Inbox::builder(&self.store, &self.service)
            .handle_externally(topic, handler)
            .open()
            .await
    }

    fn add_metrics(&self, metrics: Option<Box<MessageMetrics>>) -> Box<MessageMetrics> {
        let metrics = metrics.map_or_else(
            || MessageMetrics::of(&self.store),
            |metrics| metrics.and(&self.store),
        );
        metrics.barrier(&self.barrier)
    }
}
