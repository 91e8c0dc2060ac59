//! A database of the agent, with its type erased.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use serde_json::value::RawValue;
use synod_proto::ids::{BranchId, Gtid, ResourceId};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::app_error::AppError;
use super::receipt::{Receipt, ReceiptTerms};
use super::reply::ScriptSet;
use crate::error::BoxError;
use crate::inbox::transactional::{self, Recording};
use crate::inbox::{Delivery, ExternalHandler, Inbox, InboxError};
use crate::metrics::MessageMetrics;
use crate::outbox::store::Queue;
use crate::outbox::{Consumer, Outbox, SendError};
use crate::resource::{BranchContext, Gate, PrepareResult, ResourceError};
use crate::session::{AttachOptions, Participant, WorkGuard};
use crate::steps::external::{BarrierPlan, FinishTry, TryRequest};
use crate::steps::{Barrier, BarrierError, BarrierStore, Phase, StepId, StepStore, Steps};
use crate::stores::mysql::OTHER_SERVER;
use crate::stores::sql::Enlistment;
use crate::stores::sql::enlistment::{Fingerprints, roll_back_branch};
use crate::stores::sql::scripts::{ScriptStore, Scripts};
use crate::transaction::{Attached, Error, IdleBranch, TransactionHandle, TransactionOptions};

/// How long an application that has not sent `end` keeps its connection after a deadline or disconnect. Its SDK rolls
/// back at that very moment, so an immediate signal could hit the connection when it is back in the pool, and fail an
/// unrelated request.
pub(super) const TERMINATION_GRACE: Duration = Duration::from_secs(1);

/// Something that works in the background until it is dropped.
pub type Running = Box<dyn Send + Sync>;

/// A branch that the application runs.
pub(super) struct ExternalBranch {
    pub(super) context: BranchContext,
    pub(super) enlistment: Enlistment,
    pub(super) is_read_only: bool,
    pub(super) receipt_terms: ReceiptTerms,
    /// Set if the SDK has reported a receipt.
    receipt: OnceLock<Receipt>,
    /// Until it is set, only this agent could vote for the branch, and may therefore roll it back (T8).
    has_voted: AtomicBool,
}

impl ExternalBranch {
    fn new(txn: &TransactionHandle, context: BranchContext, enlistment: Enlistment) -> Arc<Self> {
        let enlistment = enlistment.of_branch(context.branch);
        Arc::new(Self {
            context,
            enlistment,
            is_read_only: txn.scope().is_read_only(),
            receipt_terms: ReceiptTerms::draw(),
            receipt: OnceLock::new(),
            has_voted: AtomicBool::new(false),
        })
    }

    pub(super) fn on_receipt(&self, receipt: &str) {
        _ = self.receipt.set(self.receipt_terms.check(receipt));
    }
}

#[tonic::async_trait]
pub(super) trait AgentDatabase: Send + Sync {
    fn name(&self) -> String;

    fn resource(&self) -> ResourceId;

    fn scripts(&self) -> &dyn ScriptStore;

    fn describe(&self, scripts: Scripts) -> ScriptSet {
        ScriptSet {
            database: self.name(),
            engine: self.scripts().engine(),
            compound: self.scripts().has_compound_statements(),
            scripts,
            receipt: None,
        }
    }

    /// Draws a tag for a transaction on the application's connection.
    async fn enlist(&self, left: Duration) -> Result<Enlistment, ResourceError>;

    /// Like [`enlist`](Self::enlist), but returns `None` instead of waiting for the server.
    fn try_enlist(&self, left: Duration) -> Option<Enlistment>;

    /// Returns whether a `begin` script has found another server than the agent's only because one of them has moved first.
    async fn is_caused_by_switchover(&self, error: &AppError) -> bool;

    /// See [`TransactionHandle::offer_external`]. Returns `None` if a branch could not begin at once.
    fn offer_branch(&self, txn: &TransactionHandle) -> Option<(Arc<ExternalBranch>, WorkGuard)>;

    /// See [`TransactionHandle::would_reject`].
    fn would_reject(&self, txn: &TransactionHandle) -> bool;

    /// See [`TransactionHandle::report_pool_wait`].
    fn report_pool_wait(&self, txn: &TransactionHandle, holders: Vec<Gtid>, ttl: Duration);

    /// See [`TransactionHandle::add_marker`].
    async fn add_marker(&self, txn: &TransactionHandle) -> Result<(), Error>;

    /// Adds an offered or a new branch to a scope. See [`TransactionHandle::begin_external`].
    async fn begin_branch(
        &self,
        txn: &TransactionHandle,
        offered: Option<Arc<ExternalBranch>>,
        age: Option<Duration>,
    ) -> Result<Arc<ExternalBranch>, Error>;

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

    /// See [`transactional::record`].
    async fn record(&self, delivery: &Delivery, options: TransactionOptions) -> Result<Recording, SendError>;

    /// See [`transactional::await_applied`]. Without a coordinator, no handler is transactional.
    async fn await_applied(&self, applied: &Delivery) -> Result<(), SendError>;

    async fn await_completion(&self, gtid: Gtid) -> Result<(), SendError>;

    /// Wakes the relays of a topic.
    fn on_published(&self, topic: &str);

    /// Starts sampling the metrics of its messages.
    fn metrics(&self) -> Box<MessageMetrics>;

    /// Returns whether this agent knows a prepared branch whose outcome it has not applied.
    fn has_unfinished_branches(&self) -> bool;

    /// Returns whether the outbox has a pending message, or a step has been neither confirmed nor cancelled.
    async fn has_pending_work(&self) -> Result<bool, ResourceError>;

    fn gate(&self) -> Gate;
}

pub(super) trait Store: StepStore + BarrierStore + ScriptStore {}

impl<S: StepStore + BarrierStore + ScriptStore> Store for S {}

pub(super) struct SqlDatabase<S: Store> {
    store: S,
    resource: ResourceId,
    service: String,
    /// `None` without a coordinator.
    attached: Option<Attachment<S>>,
    barrier: Barrier<S>,
    fingerprints: Arc<Fingerprints<S>>,
    listing: Arc<BranchListing>,
    _refreshing: AbortOnDropHandle<()>,
}

struct Attachment<S: Store> {
    database: Attached<S>,
    steps: Steps<S>,
}

/// The latest list of prepared branches, and when its query began. Votes that wait for one query share the next.
#[derive(Default)]
struct BranchListing(Mutex<Option<(Instant, Arc<BTreeSet<BranchId>>)>>);

impl BranchListing {
    async fn read(&self, store: &impl ScriptStore) -> Result<Arc<BTreeSet<BranchId>>, ResourceError> {
        let asked_at = Instant::now();
        let mut latest = self.0.lock().await;
        if let Some((_, listed)) = latest.as_ref().filter(|(began_at, _)| *began_at > asked_at) {
            return Ok(listed.clone());
        }
        let began_at = Instant::now();
        let listed = store.prepared_branches().await?.into_iter();
        Ok(latest.insert((began_at, Arc::new(listed.collect()))).1.clone())
    }
}

impl<S: Store> SqlDatabase<S> {
    pub(super) async fn open(
        store: S,
        service: &str,
        participant: Option<&Participant>,
        options: AttachOptions,
    ) -> Result<Self, BoxError> {
        let mut attached = None;
        if let Some(participant) = participant {
            let database = participant.attach_with(store.clone(), options).await?;
            let steps = Steps::builder(&database, service).open().await?;
            attached = Some(Attachment { database, steps });
        }
        let (fingerprints, refreshing) = Fingerprints::start(store.clone());
        Ok(Self {
            barrier: Barrier::builder(&store, service).open().await?,
            _refreshing: refreshing,
            resource: store.identity(None).await?.resource,
            store,
            service: service.to_owned(),
            attached,
            fingerprints,
            listing: Arc::default(),
        })
    }

    fn attached(&self) -> &Attachment<S> {
        self.attached
            .as_ref()
            .expect("there are no transactions without a coordinator")
    }
}

/// Stands for an [`ExternalBranch`] in its scope.
struct UnverifiedBranch<S: Store> {
    branch: Arc<ExternalBranch>,
    database: Attached<S>,
    listing: Arc<BranchListing>,
    work: WorkGuard,
}

impl<S: Store> UnverifiedBranch<S> {
    /// Votes only for a branch that has its receipt, or that the agent's own connection lists as prepared (T24).
    async fn verify(&self) -> Result<PrepareResult, ResourceError> {
        let branch = &self.branch;
        let left = self.database.participant().time_until(branch.context.deadline);
        let proven = tokio::time::timeout(left, self.prove_prepared()).await;
        proven.map_err(|_| ResourceError::DeadlineExceeded)??;
        self.database
            .remember_prepared(branch.enlistment, &branch.context);
        branch.has_voted.store(true, Ordering::Release);
        Ok(PrepareResult::Durable)
    }

    async fn prove_prepared(&self) -> Result<(), ResourceError> {
        let branch = &self.branch;
        let invalid =
            |problem| ResourceError::Invalid(format!("the application reported success, but {problem}"));
        match branch.receipt.get() {
            Some(Receipt::Durable) => Ok(()),
            Some(Receipt::DurableOnPrimary) => self.database.confirm_prepare(branch.enlistment).await,
            Some(Receipt::Invalid) => Err(invalid(
                "its receipt is not the result of the `end` script; the driver may be out of sync",
            )),
            None => {
                let listed = self.listing.read(&*self.database).await?;
                // Also if it is not listed: a branch that a failover has lost is not the SDK's fault.
                self.database.confirm_prepare(branch.enlistment).await?;
                match listed.contains(&branch.context.branch) {
                    true => Ok(()),
                    false => Err(invalid(
                        "its branch is not prepared; its SDK must run the `end` script on the connection that ran `begin`",
                    )),
                }
            }
        }
    }
}

impl<S: Store> IdleBranch for UnverifiedBranch<S> {
    fn prepare(self: Box<Self>) -> BoxFuture<'static, Result<PrepareResult, ResourceError>> {
        Box::pin(async move {
            // No outcome depends on its `end` script, which only rolls back.
            if self.branch.is_read_only {
                return Ok(PrepareResult::ReadOnly);
            }
            let prepared = self
                .database
                .prepare_with(&self.branch.context, self.verify())
                .await;
            drop(self.work);
            prepared
        })
    }
}

#[tonic::async_trait]
impl<S: Store> AgentDatabase for SqlDatabase<S> {
    fn name(&self) -> String {
        self.store.name()
    }

    fn resource(&self) -> ResourceId {
        self.resource
    }

    fn scripts(&self) -> &dyn ScriptStore {
        &self.store
    }

    async fn enlist(&self, left: Duration) -> Result<Enlistment, ResourceError> {
        let began_at = Instant::now();
        let fingerprint = tokio::time::timeout(left, self.fingerprints.get()).await;
        let fingerprint = fingerprint.map_err(|_| ResourceError::DeadlineExceeded)??;
        Ok(Enlistment::new(
            fingerprint,
            left.saturating_sub(began_at.elapsed()),
        ))
    }

    fn try_enlist(&self, left: Duration) -> Option<Enlistment> {
        self.fingerprints.mark_used();
        Some(Enlistment::new(self.fingerprints.recent()?, left))
    }

    async fn is_caused_by_switchover(&self, error: &AppError) -> bool {
        error.precedes_work()
            && error.message.contains(OTHER_SERVER)
            && self.fingerprints.is_switching_over().await
    }

    fn offer_branch(&self, txn: &TransactionHandle) -> Option<(Arc<ExternalBranch>, WorkGuard)> {
        let enlistment = Enlistment::new(self.fingerprints.recent()?, txn.scope().remaining());
        let (context, work) = txn.offer_external(&self.attached().database)?;
        Some((ExternalBranch::new(txn, context, enlistment), work))
    }

    async fn begin_branch(
        &self,
        txn: &TransactionHandle,
        offered: Option<Arc<ExternalBranch>>,
        age: Option<Duration>,
    ) -> Result<Arc<ExternalBranch>, Error> {
        let database = &self.attached().database;
        self.fingerprints.mark_used();
        let start = |context: BranchContext, work| async move {
            let branch = match offered {
                Some(offered) => {
                    assert_eq!(offered.context, context, "a branch has the id that was offered");
                    offered
                }
                None => ExternalBranch::new(txn, context, self.enlist(txn.scope().remaining()).await?),
            };
            let unverified: Box<dyn IdleBranch> = Box::new(UnverifiedBranch {
                branch: branch.clone(),
                database: database.clone(),
                listing: self.listing.clone(),
                work,
            });
            Ok((unverified, branch))
        };
        txn.begin_external(database, age, start).await
    }

    fn would_reject(&self, txn: &TransactionHandle) -> bool {
        txn.would_reject(&self.attached().database)
    }

    fn report_pool_wait(&self, txn: &TransactionHandle, holders: Vec<Gtid>, ttl: Duration) {
        txn.report_pool_wait(&self.attached().database, holders, ttl);
    }

    async fn add_marker(&self, txn: &TransactionHandle) -> Result<(), Error> {
        txn.add_marker(&self.attached().database).await
    }

    async fn roll_back(&self, branch: &ExternalBranch) -> Result<(), ResourceError> {
        if branch.has_voted.load(Ordering::Acquire) {
            return Ok(());
        }
        roll_back_branch(&self.store, branch.context.branch).await
    }

    async fn prepared(&self) -> Result<Arc<BTreeSet<BranchId>>, ResourceError> {
        self.listing.read(&self.store).await
    }

    async fn begin_try(
        &self,
        txn: &TransactionHandle,
        request: TryRequest,
    ) -> Result<(StepId, FinishTry), Error> {
        self.attached().steps.begin_external(txn, request).await
    }

    async fn plan_request(
        &self,
        id: StepId,
        phase: Phase,
        input: &RawValue,
    ) -> Result<BarrierPlan, BarrierError> {
        self.store.admit_handlers().await?;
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
        self.store.admit_handlers().await?;
        Inbox::builder(&self.store, &self.service)
            .handle_externally(topic, handler)
            .open()
            .await
    }

    async fn record(&self, delivery: &Delivery, options: TransactionOptions) -> Result<Recording, SendError> {
        transactional::record(&self.attached().database, &self.service, delivery, options).await
    }

    async fn await_applied(&self, applied: &Delivery) -> Result<(), SendError> {
        match &self.attached {
            Some(Attachment { database, .. }) => {
                transactional::await_applied(database, &self.service, applied).await
            }
            None => Ok(()),
        }
    }

    async fn await_completion(&self, gtid: Gtid) -> Result<(), SendError> {
        transactional::await_completion(self.attached().database.participant(), gtid).await
    }

    fn on_published(&self, topic: &str) {
        crate::outbox::on_published(&self.store.outbox_tables(), topic);
    }

    fn metrics(&self) -> Box<MessageMetrics> {
        MessageMetrics::of(&self.store).barrier(&self.barrier)
    }

    fn has_unfinished_branches(&self) -> bool {
        self.attached.as_ref().is_some_and(|Attachment { database, .. }| {
            let unfinished = database.participant().in_doubt();
            unfinished
                .iter()
                .any(|(_, resource, _)| *resource == database.id())
        })
    }

    async fn has_pending_work(&self) -> Result<bool, ResourceError> {
        let tables = self.store.outbox_tables();
        let queues = tables.status().await?;
        let has_messages = queues
            .iter()
            .any(|queue| queue.pending_count + queue.scheduled_count > 0);
        Ok(has_messages || !tables.open_tries(None).await?.is_empty())
    }

    fn gate(&self) -> Gate {
        self.store.gate()
    }
}
