//! The session's interface to the rest of the library. A handle sends commands to the driver and awaits the
//! responses; it makes no protocol decisions.

use super::attachments::{AttachOptions, AttachmentOwner};
use super::driver::{self, SessionCommand, SessionOptions};
use super::known_completions::Completions;
use super::recorder::{MetricsRecorder, Timer};
use super::resource::ErasedResource;
use super::retry_budget::RetryBudget;
use super::shared_branch::SharedBranchRegistry;
use super::state::SharedSessionState;
use super::waiters::WaiterRegistry;
use crate::error::{AttachError, ConnectError};
use crate::random::fill_random;
use crate::resource::{BranchContext, ResourceError};
use crate::trace::PrepareSpans;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use synod_participant_core::loss::Clearance;
use synod_participant_core::session::{
    CallerReply, CallerRequest, CoordinatorOutage, RequestError, RequestTicket, SessionConfig, SessionInput,
};
use synod_participant_core::transaction::{AbortSubmission, CommitSubmission};
use synod_proto::database::Database;
use synod_proto::deadlock::{ClaimReport, WaitReport};
use synod_proto::history::PublishedMessage;
use synod_proto::ids::{BranchId, ClusterId, Gtid, InstanceId, ResourceId, UnixMillis};
use synod_proto::limits::MAX_RESOURCES;
use synod_proto::locks::{LockServiceRequest, LockServiceResponse};
use synod_proto::session::{Decision, Progress, Rejection, TransactionStatus};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Timeout of an outcome query, after which the coordinator is reported as unavailable.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(5);

/// Time to wait for a database to be attached. Long enough to cover a failover.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for an attached database to report its location, when another one with its identity is attached.
const LOCATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of calls whose after-commit hooks are waiting or running. Each may query its database once per second.
pub(crate) const MAX_WAITING_HOOK_CALLS: u32 = 256;

/// Time for which a shutdown waits for after-commit hooks, once their branches are finished.
const HOOK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Handle to the coordinator session. Cheap to clone. The session ends on [`shutdown`](Self::shutdown) or
/// when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct SessionHandle {
    commands: mpsc::UnboundedSender<SessionCommand>,
    shared: Arc<SharedSessionState>,
    common: Arc<HandleState>,
}

/// A handle that keeps neither the session nor its databases alive.
pub(super) struct WeakSessionHandle {
    commands: mpsc::WeakUnboundedSender<SessionCommand>,
    shared: Weak<SharedSessionState>,
    common: Arc<HandleState>,
}

/// What the handles have in common, and the driver does not need.
struct HandleState {
    /// Cluster id reported by the first leader that accepted this session.
    connected: watch::Receiver<Option<ClusterId>>,
    hook_permits: Arc<Semaphore>,
    startup_ends_at: Instant,
    outcome_timeout: Duration,
    shutdown_timeout: Duration,
    completions: Completions,
}

impl WeakSessionHandle {
    pub(super) fn upgrade(&self) -> Option<SessionHandle> {
        Some(SessionHandle {
            commands: self.commands.upgrade()?,
            shared: self.shared.upgrade()?,
            common: self.common.clone(),
        })
    }
}

impl SessionHandle {
    /// Starts the session driver, which connects in the background.
    ///
    /// # Errors
    /// Returns [`ConnectError::Invalid`] without starting the driver if there is no address or one is
    /// malformed.
    pub(crate) fn start(config: SessionConfig, options: SessionOptions) -> Result<Self, ConnectError> {
        let invalid = |text| Err(ConnectError::Invalid(text));
        if config.addresses.is_empty() {
            return invalid(
                "no coordinator address; call `coordinators`, or set SYNOD_ENDPOINTS for `from_env`"
                    .to_owned(),
            );
        }
        for address in &config.addresses {
            if let Err(reason) = super::stream::endpoint(&options.connector, address) {
                return invalid(format!("invalid replica address `{address}`: {reason}"));
            }
        }
        let (outcome_timeout, shutdown_timeout) = (options.outcome_timeout, options.shutdown_timeout);
        let startup_ends_at = Instant::now() + options.startup_grace;
        let (commands, shared, connected) = driver::spawn(config, options);
        let common = Arc::new(HandleState {
            connected,
            hook_permits: Arc::new(Semaphore::new(MAX_WAITING_HOOK_CALLS as usize)),
            startup_ends_at,
            outcome_timeout,
            shutdown_timeout,
            completions: Completions::default(),
        });
        Ok(Self {
            commands,
            shared,
            common,
        })
    }

    /// Proposes a commit, like [`decide`](Self::decide). The transaction's shared branches are prepared
    /// first.
    pub(crate) async fn commit(&self, commit: &CommitSubmission) -> Result<Decision, RequestError> {
        self.request(commit.request(), self.common.outcome_timeout)
            .await
            .decision()
    }

    /// Proposes an abort and waits, up to the outcome timeout, for the decided one. Once submitted, the
    /// proposal continues even if the future is dropped.
    pub(crate) async fn decide(&self, abort: AbortSubmission) -> Result<Decision, RequestError> {
        self.request(abort.request(), self.common.outcome_timeout)
            .await
            .decision()
    }

    /// Proposes an outcome without waiting: an abort, or the commit of a transaction without branches. If the proposal is
    /// lost, the branches inquire.
    pub(crate) fn decide_in_background(&self, proposal: CallerRequest) {
        let _unawaited = self.submit(proposal, self.common.outcome_timeout);
    }

    pub(crate) fn report_progress(&self, progress: Progress) {
        self.send(SessionCommand::Input(SessionInput::Progress(progress)));
    }

    /// See [`SessionInput::Waiting`].
    pub(crate) fn report_wait(&self, report: WaitReport) {
        self.send(SessionCommand::Input(SessionInput::Waiting(report)));
    }

    /// See [`SessionInput::Claimed`].
    pub(crate) fn report_claim(&self, report: ClaimReport) {
        self.send(SessionCommand::Input(SessionInput::Claimed(report)));
    }

    pub(super) fn report_delivered(&self, resource: ResourceId, messages: Vec<PublishedMessage>) {
        self.send(SessionCommand::Input(SessionInput::MessagesDelivered {
            resource,
            messages,
        }));
    }

    pub(super) fn downgrade(&self) -> WeakSessionHandle {
        WeakSessionHandle {
            commands: self.commands.downgrade(),
            shared: Arc::downgrade(&self.shared),
            common: self.common.clone(),
        }
    }

    /// Has the session inquire about the transaction after its deadline, so that the log gets an outcome.
    pub(crate) fn step_cancelled(&self, gtid: Gtid, resource: ResourceId, deadline: UnixMillis) {
        self.send(SessionCommand::Input(SessionInput::StepCancelled {
            gtid,
            resource,
            deadline,
        }));
    }

    /// Returns a transaction's status according to the coordinator's replicated log.
    pub(crate) async fn outcome(&self, gtid: Gtid) -> Result<TransactionStatus, RequestError> {
        self.request(CallerRequest::Outcome(gtid), OUTCOME_TIMEOUT)
            .await
            .status()
    }

    /// Waits until all branches of a committed transaction have committed. `branch_count` is an upper bound
    /// on their number.
    pub(super) async fn await_delivery(
        &self,
        gtid: Gtid,
        branch_count: usize,
        timeout: Duration,
    ) -> Result<(), RequestError> {
        let query = CallerRequest::AwaitDelivery { gtid, branch_count };
        self.request(query, timeout).await.delivered()
    }

    /// Waits until this process has applied a transaction's outcome to all its branches, or the timeout expires.
    pub(super) async fn await_applied(&self, gtid: Gtid, timeout: Duration) {
        self.request(CallerRequest::AwaitApplied(gtid), timeout).await;
    }

    /// Returns a place for one call's after-commit hooks, unless all are taken.
    pub(crate) fn admit_hooks(&self) -> Option<OwnedSemaphorePermit> {
        self.common.hook_permits.clone().try_acquire_owned().ok()
    }

    pub(super) fn resource(&self, id: ResourceId) -> Option<Arc<dyn ErasedResource>> {
        self.shared.resource(id)
    }

    /// Returns the databases that this process has attached.
    pub(crate) fn resource_ids(&self) -> Vec<ResourceId> {
        self.shared.resource_ids()
    }

    /// Sends a request about leases, locks or values.
    pub(crate) async fn locks(
        &self,
        request: LockServiceRequest,
        timeout: Duration,
    ) -> Result<LockServiceResponse, RequestError> {
        self.request(CallerRequest::Locks(request), timeout).await.locks()
    }

    /// Like [`locks`](Self::locks), without waiting for the response.
    pub(crate) fn locks_in_background(&self, request: LockServiceRequest, timeout: Duration) {
        let _unawaited = self.submit(CallerRequest::Locks(request), timeout);
    }

    /// Returns the id of this run of the process.
    pub(crate) fn instance(&self) -> InstanceId {
        self.shared.instance
    }

    /// Returns the cluster id, once it is known from a leader or an attached database.
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.shared.core().cluster_id()
    }

    /// Returns a human-readable description of the last contact with the coordinator.
    pub(crate) fn last_seen(&self) -> String {
        self.shared.core().last_status().to_owned()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.shared.core().is_ready() && !self.commands.is_closed()
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.is_connected() && self.shared.are_all_attached()
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shared.core().is_shutting_down()
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.shared.core().is_closing()
    }

    /// Returns the current coordinator outage, during which new work must be rejected.
    pub(crate) fn outage(&self) -> Option<CoordinatorOutage> {
        self.shared.core().outage()
    }

    /// Returns whether a transaction that begins at this time must be rejected, because the coordinator has just been restored.
    pub(crate) fn is_in_lost_range(&self, began_at: UnixMillis) -> bool {
        self.shared.core().is_in_lost_range(began_at)
    }

    /// Returns what may be finished in the database, or `None` until its current server has been inspected.
    pub(crate) fn clearance(&self, resource: ResourceId) -> Option<Clearance> {
        self.shared.core().clearance(resource).cloned()
    }

    /// Waits until there is a coordinator outage.
    pub(crate) async fn await_outage(&self) -> CoordinatorOutage {
        loop {
            let began = self.shared.outage_began.notified();
            if let Some(outage) = self.outage() {
                return outage;
            }
            began.await;
        }
    }

    /// Waits until a leader first accepts the session.
    pub(crate) async fn ready(&self, timeout: Duration) -> Result<ClusterId, RequestError> {
        let mut connected = self.common.connected.clone();
        let known = tokio::time::timeout(timeout, connected.wait_for(Option::is_some)).await;
        match known {
            Ok(Ok(known)) => known.ok_or(RequestError::Closed),
            Ok(Err(_closed)) => Err(RequestError::Closed),
            Err(_elapsed) => Err(RequestError::NotSent {
                last_status: self.last_seen(),
            }),
        }
    }

    /// Attaches a database: binds it to the coordinator if it is new, registers it for deliveries, and
    /// resolves all its prepared branches, now and later. If the coordinator is unreachable, this is retried
    /// in the background indefinitely. If a leader is reached within the startup grace, waits for the
    /// attachment so that the first branch is not rejected.
    pub(crate) async fn attach(
        &self,
        store: Arc<dyn ErasedResource>,
        options: AttachOptions,
    ) -> Result<ResourceId, AttachError> {
        let connected = *self.common.connected.borrow();
        store.locate().await?;
        let mut identity = store.identity_bound_to(None).await?;
        if identity.cluster_id.is_none() && connected.is_some() {
            identity = store.identity_bound_to(connected).await?;
        }
        let id = identity.resource;
        let name = store.database_name();
        let database = Database { id, name };
        let is_deferred = options.waits_for_leader && self.cluster_id().is_none();
        let mut restore_count = 0;
        if let Some(found) = identity.cluster_id {
            let gate = store.shared_gate();
            if let (Some(configured), Some(ledger)) = (self.shared.addresses, store.shared_ledger()) {
                let recorded = ledger.addresses().await?;
                gate.update(|standing| standing.on_attaching(recorded, configured));
            }
            if !is_deferred {
                let expected = self.shared.core().bind(found);
                if expected != found {
                    let error = AttachError::ForeignClusterId {
                        database,
                        expected,
                        found,
                    };
                    gate.update(|standing| standing.on_foreign_coordinator(error.to_string()));
                    return Err(error);
                }
                restore_count = self.shared.core().restore_count();
            }
            // Binding is when a store checks its server for two-phase commit, and the server may have changed since.
            store.identity_bound_to(Some(found)).await?;
            restore_count = store.raise_restore_count(restore_count).await?;
        }
        self.add_attachment(id, options.owner, store).await?;
        self.recorder().add_database(&database);
        let (responder, attached) = oneshot::channel();
        self.send(SessionCommand::Attach {
            resource: database,
            restore_count,
            is_bound: identity.cluster_id.is_some() && !is_deferred,
            attached: responder,
        });
        let grace = self
            .common
            .startup_ends_at
            .saturating_duration_since(Instant::now());
        if self.ready(grace).await.is_err() {
            return Ok(id);
        }
        // On timeout, the attachment continues in the background.
        if let Ok(received) = tokio::time::timeout(ATTACH_TIMEOUT, attached).await {
            let reply = received.map_err(|_ended| AttachError::Rejected(RequestError::Closed.to_string()))?;
            reply.map_err(|rejection| AttachError::Rejected(rejection.to_string()))?;
        }
        Ok(id)
    }

    /// No lock is held while two databases are compared, because an unreachable one would delay all the others.
    async fn add_attachment(
        &self,
        id: ResourceId,
        owner: AttachmentOwner,
        store: Arc<dyn ErasedResource>,
    ) -> Result<(), AttachError> {
        loop {
            let compared = self.shared.resource(id);
            if let Some(compared) = &compared {
                check_is_same_database(&**compared, &*store).await?;
            }
            let mut attachments = self.shared.attachments();
            if !attachments.has_capacity_for(id) {
                let text = format!("more than {MAX_RESOURCES} databases in one process");
                return Err(AttachError::Rejected(text));
            }
            let was_compared = |current| compared.is_some_and(|compared| Arc::ptr_eq(&compared, &current));
            if attachments.get(id).is_none_or(was_compared) {
                attachments.add(id, owner, store);
                return Ok(());
            }
        }
    }

    /// Leaves the prepared branches of the owner's databases to other owners and processes. No branch may begin on its
    /// resource managers afterwards.
    #[cfg(feature = "agent")]
    pub(crate) fn detach(&self, owner: AttachmentOwner) {
        // The lock orders these commands before that of the database's next attachment.
        let mut attachments = self.shared.attachments();
        for resource in attachments.remove(owner) {
            self.send(SessionCommand::Input(SessionInput::Detach { resource }));
        }
    }

    pub(crate) fn now(&self) -> UnixMillis {
        self.shared.clocks.now().wall
    }

    /// Generates the id of a transaction that this instance begins at `now`.
    pub(crate) fn new_gtid(&self, now: UnixMillis) -> Gtid {
        static SEQUENCE: AtomicU16 = AtomicU16::new(0);
        let sequence = SEQUENCE.fetch_add(1, Ordering::Relaxed);
        let mut random = [0; 4];
        fill_random(&mut random);
        let initiator = self.shared.core().instance().tag();
        Gtid::for_initiator(now, initiator, sequence, u32::from_be_bytes(random))
    }

    pub(crate) fn shared_branches(&self) -> &SharedBranchRegistry {
        &self.shared.shared_branches
    }

    pub(crate) fn waiters(&self) -> &WaiterRegistry {
        &self.shared.waiters
    }

    pub(super) fn completions(&self) -> &Completions {
        &self.common.completions
    }

    pub(crate) fn retry_budget(&self) -> &RetryBudget {
        &self.shared.retry_budget
    }

    pub(crate) fn recorder(&self) -> &MetricsRecorder {
        &self.shared.recorder
    }

    #[cfg(feature = "prometheus")]
    pub(crate) fn pruning_lag(&self, resource: ResourceId) -> Duration {
        self.shared.pruner(resource).lag()
    }

    /// Registers the start of a branch's work. `decided` is cancelled if the transaction is decided without
    /// this branch. Dropping the guard marks the end of the work, which does not affect a prepared branch.
    pub(crate) fn branch_started(
        &self,
        branch: BranchId,
        resource: ResourceId,
        decided: CancellationToken,
    ) -> WorkGuard {
        let mut guard = self.watch_for_decision(branch, decided);
        guard.timer = Some(self.recorder().time_branch(resource));
        guard
    }

    /// Like [`branch_started`](Self::branch_started), but not counted in the metrics.
    pub(crate) fn watch_for_decision(&self, branch: BranchId, decided: CancellationToken) -> WorkGuard {
        self.send(SessionCommand::Started {
            branch,
            cancelled: decided,
        });
        WorkGuard {
            branch,
            commands: self.commands.clone(),
            timer: None,
        }
    }

    pub(crate) fn prepare_spans(&self) -> &PrepareSpans {
        &self.shared.prepare_spans
    }

    /// Registers a durably prepared branch, whose outcome the session then obtains.
    pub(crate) fn branch_prepared(&self, context: &BranchContext, resource: ResourceId) {
        self.send(SessionCommand::Input(SessionInput::Prepared {
            resource,
            context: context.clone(),
        }));
    }

    /// Returns whether the transaction is known to be decided, so that new work can never be part of it. This
    /// is only an optimization: `false` proves nothing.
    pub(crate) fn is_decided(&self, gtid: Gtid) -> bool {
        self.shared.core().is_decided(gtid)
    }

    /// Returns the cluster id of the coordinator if it has registered this database.
    pub(crate) fn attached_cluster_id(&self, resource: ResourceId) -> Option<ClusterId> {
        let core = self.shared.core();
        core.cluster_id().filter(|_| core.is_attached(resource))
    }

    /// Returns the reason why the coordinator currently rejects this database, if it does.
    pub(crate) fn rejection(&self, resource: ResourceId) -> Option<Rejection> {
        self.shared.core().rejection(resource).cloned()
    }

    /// Returns the prepared branches whose outcome is unknown or not yet applied, with their ages.
    pub(crate) fn in_doubt(&self) -> Vec<(BranchId, ResourceId, Duration)> {
        let unfinished = self.shared.core().unfinished(self.now());
        unfinished
            .into_iter()
            .map(|one| (one.branch, one.resource, Duration::from_millis(one.age_ms)))
            .collect()
    }

    /// Drains the session up to the shutdown timeout. Then closes it: stops accepting requests, waits a few seconds at
    /// most for in-progress commits and rollbacks, and flushes acknowledgements.
    pub(crate) async fn shutdown(&self) {
        let (done, is_done) = oneshot::channel();
        let timeout = self.common.shutdown_timeout;
        self.send(SessionCommand::Shutdown { timeout, done });
        let _closed = is_done.await;
        let hooks_ended = self.common.hook_permits.acquire_many(MAX_WAITING_HOOK_CALLS);
        _ = tokio::time::timeout(HOOK_SHUTDOWN_TIMEOUT, hooks_ended).await;
    }

    fn send(&self, command: SessionCommand) {
        // After a shutdown, commands are dropped. Prepared branches remain in their databases for the next
        // session.
        let _is_shut_down = self.commands.send(command);
    }

    /// Submits a request to the driver. Returns `None` without sending if the session was shut down.
    fn submit(
        &self,
        query: CallerRequest,
        timeout: Duration,
    ) -> Option<(RequestTicket, oneshot::Receiver<CallerReply>)> {
        let ticket = self.shared.ticket();
        let (responder, response) = oneshot::channel();
        let command = SessionCommand::Request {
            ticket,
            query,
            timeout,
            response: responder,
        };
        self.commands.send(command).ok()?;
        Some((ticket, response))
    }

    async fn request(&self, query: CallerRequest, timeout: Duration) -> CallerReply {
        let Some((ticket, response)) = self.submit(query, timeout) else {
            return CallerReply::Failed(RequestError::Closed);
        };
        let mut pending = SessionRequestGuard {
            handle: self,
            ticket,
            is_complete: false,
        };
        let reply = response.await;
        pending.is_complete = true;
        reply.unwrap_or_else(|_closed| {
            let last_status = "the session ended".to_owned();
            CallerReply::Failed(RequestError::NoResponse { last_status })
        })
    }
}

/// Checks that `new` may replace `attached`, which has the same resource id (T11).
async fn check_is_same_database(
    attached: &dyn ErasedResource,
    new: &dyn ErasedResource,
) -> Result<(), ResourceError> {
    let located = tokio::time::timeout(LOCATION_TIMEOUT, attached.locate()).await;
    let located = located.unwrap_or_else(|_| {
        let text = format!(
            "the attached database `{}`, which has the same identity, does not respond",
            attached.database_name()
        );
        Err(ResourceError::Unavailable(text.into()))
    });
    let location = match located {
        Err(ResourceError::Closed | ResourceError::Failed(_)) => return Ok(()),
        location => location?,
    };
    if location == new.locate().await? {
        return Ok(());
    }
    Err(ResourceError::Invalid(format!(
        "the database `{}` has the identity of `{}`, which is already attached, so one is a copy of the other; give \
         the copy its own with `synod database identify DATABASE --as copy --force --author NAME --reason TEXT`, \
         where DATABASE is its redb file or URL",
        new.database_name(),
        attached.database_name()
    )))
}

impl std::fmt::Debug for SessionHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SessionHandle")
            .field("cluster_id", &self.cluster_id())
            .finish_non_exhaustive()
    }
}

/// Guard that notifies the session when the caller stops waiting. It does not cancel a proposal.
struct SessionRequestGuard<'a> {
    handle: &'a SessionHandle,
    ticket: RequestTicket,
    is_complete: bool,
}

impl Drop for SessionRequestGuard<'_> {
    fn drop(&mut self) {
        if !self.is_complete {
            self.handle.send(SessionCommand::Input(SessionInput::Abandon {
                ticket: self.ticket,
            }));
        }
    }
}

/// Guard for a branch's work in progress. See [`SessionHandle::branch_started`].
#[derive(Debug)]
pub(crate) struct WorkGuard {
    branch: BranchId,
    commands: mpsc::UnboundedSender<SessionCommand>,
    timer: Option<Timer>,
}

#[cfg(feature = "agent")]
impl WorkGuard {
    /// Records that the work began this long ago.
    pub(crate) fn backdate(&mut self, age: Duration) {
        if let Some(timer) = &mut self.timer {
            timer.backdate(age);
        }
    }
}

impl Drop for WorkGuard {
    fn drop(&mut self) {
        let _is_shut_down = self.commands.send(SessionCommand::Ended { branch: self.branch });
    }
}
