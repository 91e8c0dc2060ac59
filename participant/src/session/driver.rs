//! The session driver: the task that owns the stream and the clock, steps the core and executes its effects.

use super::attachments::Attachments;
use super::handle::{SessionOptions, unpoisoned};
use super::logging::NoticeLog;
use super::recorder::MetricsRecorder;
use super::resource::ErasedResource;
use super::retry_budget::RetryBudget;
use super::shared_branch::SharedBranchRegistry;
use super::stream::{self, RequestQueue};
use super::waiters::WaiterRegistry;
use crate::error::AttachError;
use crate::gate::{AddressDigest, Standing, digest_of};
use crate::pruning::Pruner;
use crate::random::{random_id, random_u64};
use crate::resource::{InDoubtBranch, ResourceError, Watermark};
use crate::task_lease::{SHORT_TTL, new_holder_name};
use crate::trace::PrepareSpans;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use synod_participant_core::session::{
    CallerReply, CallerRequest, ConnectionId, RequestTicket, Session, SessionConfig, SessionEffect,
    SessionInput, SessionNotice, UnfinishedBranch,
};
use synod_proto::database::Database;
use synod_proto::environment::Clocks;
use synod_proto::ids::{BranchId, ClusterId, Gtid, InstanceId, ResourceId};
use synod_proto::net::Connector;
use synod_proto::session::{Outcome, Rejection};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Maximum number of inputs taken from each channel per loop iteration.
const MAX_INPUTS_PER_ITERATION: usize = 256;

/// Number of coordinator messages queued for the driver before backpressure applies to the transport.
const MAX_QUEUED_EVENTS: usize = 64;

/// Time that a closing session waits for in-progress commits and rollbacks, so that a hung store cannot block it.
const FINISH_GRACE: Duration = Duration::from_secs(5);

/// Delay before retrying to bind a new database.
pub(super) const BIND_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Time that a shutdown waits for the last acknowledgements to be sent.
const FLUSH_GRACE: Duration = Duration::from_secs(1);

/// A command from a handle to the driver.
#[derive(Debug)]
pub(super) enum SessionCommand {
    Input(SessionInput),
    Attach {
        resource: Database,
        /// The coordinator restore count recorded in the database.
        restore_count: u32,
        /// Whether the database is known to be bound to this session's coordinator.
        is_bound: bool,
        attached: oneshot::Sender<Result<(), Rejection>>,
    },
    Request {
        ticket: RequestTicket,
        query: CallerRequest,
        timeout: Duration,
        response: oneshot::Sender<CallerReply>,
    },
    Started {
        branch: BranchId,
        cancelled: CancellationToken,
    },
    Ended {
        branch: BranchId,
    },
    Shutdown {
        timeout: Duration,
        done: oneshot::Sender<()>,
    },
}

/// State that handles read directly, without a round trip to the driver.
pub(super) struct SharedSessionState {
    pub(super) instance: InstanceId,
    /// Of the configured addresses. `None` in a tool, whose addresses are not those of a database's service.
    pub(super) addresses: Option<AddressDigest>,
    /// Only the driver steps the core; handles inspect it.
    core: Mutex<Session>,
    attachments: Mutex<Attachments>,
    pub(super) clocks: Arc<Clocks>,
    ticket_count: AtomicU64,
    pub(super) prepare_spans: PrepareSpans,
    /// Notified when a coordinator outage begins.
    pub(super) outage_began: Notify,
    pub(super) shared_branches: SharedBranchRegistry,
    pub(super) waiters: WaiterRegistry,
    pub(super) retry_budget: RetryBudget,
    pub(super) recorder: MetricsRecorder,
    /// Of each database's commit markers.
    pruners: Mutex<BTreeMap<ResourceId, Arc<Pruner>>>,
}

impl SharedSessionState {
    pub(super) fn core(&self) -> MutexGuard<'_, Session> {
        unpoisoned(self.core.lock())
    }

    pub(super) fn ticket(&self) -> RequestTicket {
        RequestTicket(self.ticket_count.fetch_add(1, Ordering::Relaxed))
    }

    pub(super) fn attachments(&self) -> MutexGuard<'_, Attachments> {
        unpoisoned(self.attachments.lock())
    }

    /// Returns whether the coordinator has accepted every registered database. The core alone cannot tell, because it
    /// learns of a new database only once that is bound.
    pub(super) fn are_all_attached(&self) -> bool {
        self.attachments().ids().all(|id| self.core().is_attached(id))
    }

    /// Returns a database's id and display name.
    fn database(&self, id: ResourceId) -> Database {
        let name = self.resource(id).map(|store| store.database_name());
        let name = name.unwrap_or_default();
        Database { id, name }
    }

    /// Notes that a database belongs to the coordinator `found`, whereas this process has reached `expected`.
    fn on_foreign_coordinator(&self, id: ResourceId, expected: ClusterId, found: ClusterId) -> AttachError {
        let error = AttachError::ForeignClusterId {
            database: self.database(id),
            expected,
            found,
        };
        self.attachments()
            .update_standing(id, |standing| standing.on_foreign_coordinator(error.to_string()));
        error
    }

    pub(super) fn pruner(&self, id: ResourceId) -> Arc<Pruner> {
        unpoisoned(self.pruners.lock()).entry(id).or_default().clone()
    }

    pub(super) fn resource(&self, id: ResourceId) -> Option<Arc<dyn ErasedResource>> {
        self.attachments().get(id)
    }

    pub(super) fn resource_ids(&self) -> Vec<ResourceId> {
        self.attachments().ids().collect()
    }
}

type SessionChannels = (
    mpsc::UnboundedSender<SessionCommand>,
    Arc<SharedSessionState>,
    watch::Receiver<Option<ClusterId>>,
);

/// Spawns the driver task. It exits on `Shutdown` or when all command senders are dropped.
pub(super) fn spawn(config: SessionConfig, options: SessionOptions) -> SessionChannels {
    let SessionOptions {
        startup_grace: _,
        outcome_timeout: _,
        shutdown_timeout: _,
        clock,
        connector,
        shared_branch_idle_timeout,
    } = options;
    let (commands, command_receiver) = mpsc::unbounded_channel();
    let (events, event_receiver) = mpsc::channel(MAX_QUEUED_EVENTS);
    let (results, result_receiver) = mpsc::unbounded_channel();
    let (connected, connected_receiver) = watch::channel(None);
    let clocks = Arc::new(Clocks::new(clock));
    let instance = InstanceId(random_id());
    let shared = Arc::new(SharedSessionState {
        instance,
        addresses: (!config.is_tool).then(|| digest_of(&config.addresses)),
        core: Mutex::new(Session::new(config, instance, random_u64())),
        attachments: Mutex::default(),
        shared_branches: SharedBranchRegistry::new(
            instance,
            results.clone(),
            clocks.clone(),
            shared_branch_idle_timeout,
        ),
        clocks,
        ticket_count: AtomicU64::new(1),
        prepare_spans: PrepareSpans::default(),
        outage_began: Notify::new(),
        waiters: WaiterRegistry::default(),
        retry_budget: RetryBudget::default(),
        recorder: MetricsRecorder::new(),
        pruners: Mutex::default(),
    });
    let driver = SessionDriver {
        shared: shared.clone(),
        connector,
        commands: command_receiver,
        event_receiver,
        events,
        result_receiver,
        results,
        connected,
        notice_log: NoticeLog::default(),
        lease_holder: new_holder_name(),
        stream: None,
        probe: None,
        responders: BTreeMap::new(),
        working: BTreeMap::new(),
        unbound: Vec::new(),
        attaching: BTreeMap::new(),
        finishing_count: 0,
        shutdown: None,
        awaiting_exit: Vec::new(),
    };
    tokio::spawn(async move {
        if let Err(panic) = crate::panic::catch(driver.run()).await {
            tracing::error!(
                panic,
                "the coordinator session panicked, which is a bug; restart this process, or its \
                 in-doubt branches will keep their locks"
            );
        }
    });
    (commands, shared, connected_receiver)
}

struct ActiveStream {
    connection: ConnectionId,
    requests: RequestQueue,
    task: JoinHandle<()>,
}

#[derive(Clone, Copy)]
enum ShutdownPhase {
    /// Only new work is rejected.
    Draining { until: Instant },
    /// Commands are no longer read.
    Closing { until: Instant },
}

struct SessionDriver {
    shared: Arc<SharedSessionState>,
    connector: Connector,
    commands: mpsc::UnboundedReceiver<SessionCommand>,
    event_receiver: mpsc::Receiver<Vec<SessionInput>>,
    /// Responses and disconnections reported by stream tasks.
    events: mpsc::Sender<Vec<SessionInput>>,
    /// Results of store operations, and votes of shared branches.
    result_receiver: mpsc::UnboundedReceiver<SessionInput>,
    results: mpsc::UnboundedSender<SessionInput>,
    connected: watch::Sender<Option<ClusterId>>,
    notice_log: NoticeLog,
    /// This session's name in the leases of its databases.
    lease_holder: String,
    stream: Option<ActiveStream>,
    probe: Option<ActiveStream>,
    responders: BTreeMap<RequestTicket, oneshot::Sender<CallerReply>>,
    working: BTreeMap<BranchId, CancellationToken>,
    /// The databases that wait for the first leader's cluster id, with their restore counts.
    unbound: Vec<(Database, u32)>,
    /// Callers waiting for a database to be attached.
    attaching: BTreeMap<ResourceId, Vec<oneshot::Sender<Result<(), Rejection>>>>,
    finishing_count: usize,
    shutdown: Option<ShutdownPhase>,
    /// Callers waiting for the shutdown.
    awaiting_exit: Vec<oneshot::Sender<()>>,
}

impl SessionDriver {
    async fn run(mut self) {
        let mut commands = Vec::with_capacity(MAX_INPUTS_PER_ITERATION);
        let mut events = Vec::with_capacity(MAX_INPUTS_PER_ITERATION);
        let mut results = Vec::with_capacity(MAX_INPUTS_PER_ITERATION);
        let mut inputs = Vec::with_capacity(MAX_INPUTS_PER_ITERATION);
        let timer = tokio::time::sleep_until(Instant::now());
        tokio::pin!(timer);
        while !self.should_exit() {
            let wake_at = self.wake_at();
            // An early wakeup is cheaper than resetting the timer on every iteration.
            if timer.is_elapsed() || wake_at < timer.deadline() {
                timer.as_mut().reset(wake_at);
            }
            let is_closing = matches!(self.shutdown, Some(ShutdownPhase::Closing { .. }));
            tokio::select! {
                count = self.commands.recv_many(&mut commands, MAX_INPUTS_PER_ITERATION), if !is_closing => {
                    if count == 0 {
                        // The last handle was dropped.
                        self.close(&mut inputs);
                    }
                }
                _count = self.event_receiver.recv_many(&mut events, MAX_INPUTS_PER_ITERATION) => {}
                _count = self.result_receiver.recv_many(&mut results, MAX_INPUTS_PER_ITERATION) => {}
                () = &mut timer => inputs.push(SessionInput::Tick),
            }
            for result in results.drain(..) {
                self.finishing_count -= usize::from(matches!(result, SessionInput::Finished { .. }));
                inputs.push(result);
            }
            inputs.extend(events.drain(..).flatten());
            for command in commands.drain(..) {
                self.take_command(command, &mut inputs);
            }
            self.step(&mut inputs);
            if let Some(ShutdownPhase::Draining { until }) = self.shutdown
                && (Instant::now() >= until || self.shared.core().is_drained())
            {
                self.close(&mut inputs);
                self.step(&mut inputs);
            }
            if let Some(stream) = &mut self.stream {
                stream.requests.flush_if_due();
            }
        }
        self.end().await;
    }

    fn should_exit(&self) -> bool {
        matches!(self.shutdown, Some(ShutdownPhase::Closing { until })
            if self.finishing_count == 0 || Instant::now() >= until)
    }

    fn wake_at(&self) -> Instant {
        let next = self.shared.core().next_timeout();
        let next = next.map_or_else(
            || Instant::now() + Duration::from_secs(3600),
            |next| self.shared.clocks.instant(next),
        );
        let flush_at = self.stream.as_ref().and_then(|stream| stream.requests.flush_at());
        let exit_at = self
            .shutdown
            .map(|(ShutdownPhase::Draining { until } | ShutdownPhase::Closing { until })| until);
        flush_at.into_iter().chain(exit_at).fold(next, Instant::min)
    }

    fn take_command(&mut self, command: SessionCommand, inputs: &mut Vec<SessionInput>) {
        match command {
            SessionCommand::Input(input) => {
                if let SessionInput::Abandon { ticket } = input {
                    // The caller stopped waiting, and the core will not respond.
                    self.responders.remove(&ticket);
                }
                inputs.push(input);
            }
            SessionCommand::Attach {
                resource,
                restore_count,
                is_bound,
                attached,
            } => {
                self.attaching.entry(resource.id).or_default().push(attached);
                if is_bound {
                    inputs.push(SessionInput::Attach {
                        resource,
                        restore_count,
                    });
                } else {
                    self.unbound.push((resource, restore_count));
                    self.bind_new_databases();
                }
            }
            SessionCommand::Request {
                ticket,
                query,
                timeout,
                response: responder,
            } => {
                self.responders.insert(ticket, responder);
                inputs.push(SessionInput::Request {
                    ticket,
                    body: query,
                    timeout,
                });
            }
            SessionCommand::Started { branch, cancelled } => {
                self.working.insert(branch, cancelled);
                inputs.push(SessionInput::Started { branch });
            }
            SessionCommand::Ended { branch } => {
                self.working.remove(&branch);
                inputs.push(SessionInput::Ended { branch });
            }
            SessionCommand::Shutdown { timeout, done } => {
                let until = Instant::now() + timeout;
                self.shutdown.get_or_insert(ShutdownPhase::Draining { until });
                self.awaiting_exit.push(done);
                inputs.push(SessionInput::Drain);
            }
        }
    }

    fn close(&mut self, inputs: &mut Vec<SessionInput>) {
        let until = Instant::now() + FINISH_GRACE;
        self.shutdown = Some(ShutdownPhase::Closing { until });
        inputs.push(SessionInput::Close);
    }

    /// Steps the core once per input, then executes the effects in order.
    fn step(&mut self, inputs: &mut Vec<SessionInput>) {
        let now = self.shared.clocks.now();
        let mut effects = Vec::new();
        {
            let mut core = self.shared.core();
            for input in inputs.drain(..) {
                effects.extend(core.step(now, input));
            }
        }
        for effect in effects {
            self.apply(effect);
        }
    }

    fn apply(&mut self, effect: SessionEffect) {
        match effect {
            SessionEffect::Connect { connection, address } => self.connect(connection, address),
            SessionEffect::Probe {
                connection,
                address,
                request,
            } => {
                tracing::debug!(%address, "the leader is silent; probing another replica");
                let mut probe = self.open_stream(connection, address);
                probe.requests.send(request);
                self.probe = Some(probe);
            }
            SessionEffect::Disconnect { connection } => {
                for stream in [&mut self.stream, &mut self.probe] {
                    if let Some(stream) = stream.take_if(|stream| stream.connection == connection) {
                        stream.task.abort();
                    }
                }
            }
            SessionEffect::Send(request) => {
                if let Some(stream) = &mut self.stream {
                    stream.requests.send(request);
                }
            }
            SessionEffect::Reply { ticket, reply } => {
                if let Some(responder) = self.responders.remove(&ticket) {
                    let _caller_is_gone = responder.send(reply);
                }
            }
            SessionEffect::Finish {
                branch,
                resource,
                outcome,
            } => self.finish(branch, resource, outcome),
            SessionEffect::Prepare {
                branch,
                resource,
                token,
                call_count,
            } => self
                .shared
                .shared_branches
                .prepare(branch, resource, token, call_count),
            SessionEffect::Cancel { branch } => {
                if let Some(cancelled) = self.working.get(&branch) {
                    cancelled.cancel();
                }
            }
            SessionEffect::FailVictim { branch, cycle } => self.shared.waiters.fail_victim(branch, &cycle),
            SessionEffect::List { resource, is_routine } => self.list(resource, is_routine),
            SessionEffect::Forget { resource, watermark } => self.forget(resource, watermark),
            SessionEffect::Prove {
                resource,
                query_id: query,
                gtids,
            } => self.prove(resource, query, gtids),
            SessionEffect::RecordRestore {
                resource,
                restore_count,
            } => self.record_restore_count(resource, restore_count),
            SessionEffect::Ready(cluster_id) => {
                self.connected.send_replace(Some(cluster_id));
                self.bind_new_databases();
                self.notice_log.connected(cluster_id);
            }
            SessionEffect::Attached { resource } => {
                self.on_accepted(resource);
                self.complete_attach(resource, &Ok(()));
            }
            SessionEffect::AttachmentRejected { resource, rejection } => {
                let database = self.shared.database(resource);
                tracing::warn!(%database, %rejection, "the coordinator rejected the database for now");
                if let Rejection::Denied { text } = &rejection {
                    let reject = |standing: &mut _| *standing = Standing::Rejected(text.clone());
                    self.shared.attachments().update_standing(resource, reject);
                }
                self.complete_attach(resource, &Err(rejection));
            }
            SessionEffect::Notice(notice) => {
                if let SessionNotice::Outage(_) = notice {
                    self.shared.outage_began.notify_waiters();
                } else if let SessionNotice::ForeignCoordinator { expected, found, .. } = notice {
                    for id in self.shared.resource_ids() {
                        self.shared.on_foreign_coordinator(id, found, expected);
                    }
                }
                self.notice_log.log(notice, |id| self.shared.database(id));
            }
            SessionEffect::Ignored(ignored) => tracing::trace!(?ignored, "ignored"),
        }
    }

    fn connect(&mut self, connection: ConnectionId, address: String) {
        self.disconnect();
        tracing::debug!(%address, "connecting to the coordinator");
        self.stream = Some(self.open_stream(connection, address));
    }

    fn open_stream(&self, connection: ConnectionId, address: String) -> ActiveStream {
        let (requests, request_receiver) = RequestQueue::new(self.shared.instance.tag());
        let task = tokio::spawn(stream::run(
            self.connector.clone(),
            connection,
            address,
            self.shared.core().timeout_factor(self.shared.clocks.now()),
            request_receiver,
            self.events.clone(),
        ));
        ActiveStream {
            connection,
            requests,
            task,
        }
    }

    fn disconnect(&mut self) {
        if let Some(stream) = self.stream.take() {
            stream.task.abort();
        }
    }

    /// Binds new databases to the first coordinator that this process connects to.
    fn bind_new_databases(&mut self) {
        let Some(cluster_id) = *self.connected.borrow() else {
            return;
        };
        for (resource, restore_count) in self.unbound.drain(..) {
            let Some(store) = self.shared.resource(resource.id) else {
                continue;
            };
            let (shared, results) = (self.shared.clone(), self.results.clone());
            tokio::spawn(async move {
                while let Err(error) = store.identity_bound_to(Some(cluster_id)).await {
                    if let ResourceError::ForeignClusterId { expected, found } = error {
                        // `attach` has already returned, so the error can only be logged.
                        let error = shared.on_foreign_coordinator(resource.id, expected, found);
                        tracing::error!(%error, "an attached database cannot take part in transactions");
                        return;
                    }
                    tracing::warn!(database = %resource, %error, "failed to bind the new database to the coordinator; retrying");
                    tokio::time::sleep(BIND_RETRY_DELAY).await;
                    if results.is_closed() || shared.resource(resource.id).is_none() {
                        return;
                    }
                }
                if shared.resource(resource.id).is_some() {
                    let _driver_is_gone = results.send(SessionInput::Attach {
                        resource,
                        restore_count,
                    });
                }
            });
        }
    }

    /// Opens the database's gate, and lets the next process with these addresses act at once (T33).
    fn on_accepted(&self, resource: ResourceId) {
        let accept = |standing: &mut _| *standing = Standing::Accepted;
        self.shared.attachments().update_standing(resource, accept);
        let Some(addresses) = self.shared.addresses else {
            return;
        };
        let database = self.shared.database(resource);
        self.spawn_store_call(resource, move |store| async move {
            if let Err(error) = store.recorded_addresses(Some(addresses)).await {
                tracing::warn!(%database, %error, "cannot record the coordinator's addresses in the database; after the next \
                     start, its messages wait until the coordinator responds");
            }
            None
        });
    }

    fn complete_attach(&mut self, resource: ResourceId, result: &Result<(), Rejection>) {
        for waiting in self.attaching.remove(&resource).into_iter().flatten() {
            let _caller_is_gone = waiting.send(result.clone());
        }
    }

    /// Runs a store operation in its own task, so that a slow store does not delay other branches and the
    /// operation cannot be cancelled partway.
    fn spawn_store_call<Fut>(&self, resource: ResourceId, call: impl FnOnce(Arc<dyn ErasedResource>) -> Fut)
    where
        Fut: Future<Output = Option<SessionInput>> + Send + 'static,
    {
        let Some(store) = self.shared.resource(resource) else {
            return;
        };
        let (operation, results) = (call(store), self.results.clone());
        tokio::spawn(async move {
            if let Some(input) = operation.await {
                let _driver_is_gone = results.send(input);
            }
        });
    }

    fn finish(&mut self, branch: BranchId, resource: ResourceId, outcome: Outcome) {
        // A database that is being detached is no longer there.
        self.finishing_count += usize::from(self.shared.resource(resource).is_some());
        let shared = self.shared.clone();
        let database = fmt::from_fn(|f| write!(f, "{}", self.shared.database(resource).name));
        let span = shared.prepare_spans.start_delivery(branch, &database, outcome);
        self.spawn_store_call(resource, move |store| async move {
            let finishing = crate::panic::catch(span.run(store.finish(branch, outcome)));
            let panicked = |_| Err("the resource manager panicked".to_owned());
            let finished = finishing.await.unwrap_or_else(panicked);
            if finished.is_ok() {
                shared.prepare_spans.remove(branch);
            }
            Some(SessionInput::Finished {
                branch,
                outcome,
                finished,
            })
        });
    }

    fn list(&self, resource: ResourceId, is_routine: bool) {
        let (shared, holder) = (self.shared.clone(), self.lease_holder.clone());
        self.spawn_store_call(resource, move |store| async move {
            let lease = store.listing_lease().held_as(&holder);
            if is_routine && !lease.is_due().await {
                return Some(SessionInput::ListingSkipped { resource });
            }
            let began_at = Instant::now();
            let until = shared.clocks.now().wall.plus(SHORT_TTL.as_secs() * 1000);
            let branches = list_in_doubt(resource, store).await;
            if let Some(listed) = &branches
                && is_routine
                && shared.core().may_list_for_others(resource, listed, until)
            {
                lease.renew(began_at);
            }
            Some(SessionInput::Listed { resource, branches })
        });
    }

    fn forget(&self, resource: ResourceId, watermark: Watermark) {
        let pruner = self.shared.pruner(resource);
        self.spawn_store_call(resource, move |store| async move {
            match pruner.run(store.forget_below(watermark)).await? {
                Ok(count) => tracing::debug!(%resource, count, "deleted commit markers below the watermark"),
                // The coordinator resends the watermark. Until then, the rows only use disk space.
                Err(error) => {
                    tracing::warn!(%resource, %error, "failed to delete commit markers below the watermark");
                }
            }
            None
        });
    }

    fn prove(&self, resource: ResourceId, query: u64, gtids: Vec<Gtid>) {
        self.spawn_store_call(resource, move |store| async move {
            let proven = store.committed_branches(gtids).await.inspect_err(|error| {
                tracing::warn!(%resource, %error, "failed to query the store for committed branches; the coordinator will retry");
            });
            Some(SessionInput::Proved {
                resource,
                query_id: query,
                branches: proven.ok()?,
            })
        });
    }

    fn record_restore_count(&self, resource: ResourceId, restore_count: u32) {
        let database = self.shared.database(resource);
        self.spawn_store_call(resource, move |store| async move {
            match store.raise_restore_count(restore_count).await {
                Ok(restore_count) => {
                    tracing::info!(%database, restore_count, "recorded in the database that the coordinator was restored from a backup");
                    Some(SessionInput::RestoreRecorded {
                        resource,
                        restore_count,
                    })
                }
                Err(error) => {
                    tracing::warn!(%database, %error, "failed to record that the coordinator was restored from a backup; this \
                         service waits until that succeeds");
                    None
                }
            }
        });
    }

    /// Logs the branches that remain, flushes the queued requests and closes the stream.
    async fn end(&mut self) {
        let left_prepared = self.shared.core().left_prepared(self.shared.clocks.now().wall);
        for UnfinishedBranch { branch, resource, .. } in left_prepared {
            let database = self.shared.database(resource);
            tracing::warn!(%branch, %database, "shutting down with a prepared branch; its rows stay locked until \
                 another instance or `synod database recover` finishes it");
        }
        for branch in self.working.keys() {
            tracing::warn!(%branch, "shutting down with a branch that has not voted; if it is already preparing, its \
                 rows stay locked until another instance or `synod database recover` finishes it");
        }
        if let Some(probe) = self.probe.take() {
            probe.task.abort();
        }
        if let Some(ActiveStream {
            requests, mut task, ..
        }) = self.stream.take()
        {
            drop(requests);
            let flushed = async {
                // Drain and ignore further coordinator messages, so that the stream can close.
                loop {
                    tokio::select! {
                        _ended = &mut task => break,
                        _event = self.event_receiver.recv() => {}
                    }
                }
            };
            if tokio::time::timeout(FLUSH_GRACE, flushed).await.is_err() {
                task.abort();
            }
        }
        for done in self.awaiting_exit.drain(..) {
            let _caller_is_gone = done.send(());
        }
    }
}

async fn list_in_doubt(resource: ResourceId, store: Arc<dyn ErasedResource>) -> Option<Vec<InDoubtBranch>> {
    match crate::panic::catch(store.list()).await {
        Ok(Ok(branches)) => Some(branches),
        Ok(Err(error)) => {
            tracing::warn!(%resource, %error, "failed to list the store's prepared branches; retrying");
            None
        }
        Err(_panic) => {
            tracing::error!(%resource, "the resource manager panicked while listing its prepared branches");
            None
        }
    }
}
