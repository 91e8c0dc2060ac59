//! The session driver: the task that owns the stream and the clock, steps the core and executes its effects.

use super::logging::NoticeLog;
use super::state::SharedSessionState;
use super::store_calls::StoreCalls;
use super::stream::{self, RequestQueue};
use crate::gate::Standing;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use synod_participant_core::session::{
    CallerReply, CallerRequest, ConnectionId, RequestTicket, SessionConfig, SessionEffect, SessionInput,
    SessionNotice, UnfinishedBranch,
};
use synod_proto::database::Database;
use synod_proto::environment::WallClock;
use synod_proto::ids::{BranchId, ClusterId, ResourceId};
use synod_proto::net::Connector;
use synod_proto::session::Rejection;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Maximum number of inputs taken from each channel per loop iteration.
const MAX_INPUTS_PER_ITERATION: usize = 256;

/// Number of coordinator messages queued for the driver before backpressure applies to the transport.
const MAX_QUEUED_EVENTS: usize = 64;

/// Time that a closing session waits for in-progress commits and rollbacks, so that a hung store cannot block it.
const FINISH_GRACE: Duration = Duration::from_secs(5);

/// Time that a shutdown waits for the last acknowledgements to be sent.
const FLUSH_GRACE: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(crate) struct SessionOptions {
    /// Time from the session's start during which an attachment waits for the first leader.
    pub(crate) startup_grace: Duration,
    /// Time that a proposal waits for a response before its outcome is in doubt.
    pub(crate) outcome_timeout: Duration,
    /// Time that a shutdown waits for branches and proposals.
    pub(crate) shutdown_timeout: Duration,
    pub(crate) clock: WallClock,
    pub(crate) connector: Connector,
    /// Time that a shared branch waits for the next call or the commit.
    pub(crate) shared_branch_idle_timeout: Duration,
}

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
    let shared = Arc::new(SharedSessionState::new(
        config,
        clock,
        results.clone(),
        shared_branch_idle_timeout,
    ));
    let driver = SessionDriver {
        shared: shared.clone(),
        connector,
        commands: command_receiver,
        event_receiver,
        events,
        result_receiver,
        stores: StoreCalls::new(shared.clone(), results),
        connected,
        notice_log: NoticeLog::default(),
        stream: None,
        probes: Vec::new(),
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
    stores: StoreCalls,
    connected: watch::Sender<Option<ClusterId>>,
    notice_log: NoticeLog,
    stream: Option<ActiveStream>,
    probes: Vec<ActiveStream>,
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
                    inputs.push(self.shared.attach_input(resource, restore_count));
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
                self.probes.push(probe);
            }
            SessionEffect::Disconnect { connection } => {
                let is_selected = |stream: &mut ActiveStream| stream.connection == connection;
                let probes = self.probes.extract_if(.., is_selected);
                for stream in probes.chain(self.stream.take_if(is_selected)) {
                    stream.task.abort();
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
            SessionEffect::Inspect {
                resource,
                server,
                inspection,
            } => self.stores.inspect(resource, server, inspection),
            SessionEffect::Finish {
                branch,
                resource,
                outcome,
            } => {
                // A database that is being detached is no longer there.
                self.finishing_count += usize::from(self.stores.finish(branch, resource, outcome));
            }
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
            SessionEffect::List { resource, is_routine } => self.stores.list(resource, is_routine),
            SessionEffect::Forget { resource, watermark } => self.stores.forget(resource, watermark),
            SessionEffect::Prove {
                resource,
                query_id: query,
                gtids,
            } => self.stores.prove(resource, query, gtids),
            SessionEffect::RecordRestore {
                resource,
                restore_count,
            } => self.stores.record_restore_count(resource, restore_count),
            SessionEffect::Ready(cluster_id) => {
                self.connected.send_replace(Some(cluster_id));
                self.bind_new_databases();
                self.notice_log.connected(cluster_id);
            }
            SessionEffect::Attached { resource } => {
                let accept = |standing: &mut _| *standing = Standing::Accepted;
                self.shared.attachments().update_standing(resource, accept);
                self.stores.record_addresses(resource);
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
            self.stores.bind(resource, restore_count, cluster_id);
        }
    }

    fn complete_attach(&mut self, resource: ResourceId, result: &Result<(), Rejection>) {
        for waiting in self.attaching.remove(&resource).into_iter().flatten() {
            let _caller_is_gone = waiting.send(result.clone());
        }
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
        for probe in self.probes.drain(..) {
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
