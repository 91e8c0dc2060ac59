//! The session's task. It owns the stream and the clock, steps the core and does what the core says.

use super::handle::{SessionOptions, unpoisoned};
use super::logging::Trace;
use super::resource::ErasedResource;
use super::shared_branch::OpenHost;
use super::stream;
use crate::error::AttachError;
use crate::panic::payload_text;
use crate::random::random_u64;
use crate::resource::{InDoubtBranch, ResourceError, Watermark};
use futures::FutureExt;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use synod_participant_core::session::{
    Config, ConnectionId, Effect, Input, Question, Reply, Session, Ticket,
};
use synod_proto::database::Database;
use synod_proto::environment::{Clocks, Connector};
use synod_proto::ids::{BranchId, Gtid, Lineage, ResourceId};
use synod_proto::limits::RESOURCE_COUNT_MAX;
use synod_proto::session::{Outcome, Refusal, Request};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The most inputs that are taken in one turn of the loop.
const TURN_COUNT_MAX: usize = 256;

/// How many messages of the coordinator wait for the driver before the transport holds the rest back.
const EVENT_COUNT_MAX: usize = 64;

/// How long a shutdown waits for branches that are being finished; a stuck store must not hold it up.
const FINISH_GRACE: Duration = Duration::from_secs(5);

/// The pause before a store is asked again to bind its new database.
pub(super) const BIND_PAUSE: Duration = Duration::from_secs(1);

/// How long a shutdown waits for the stream to take the last acknowledgements.
const FLUSH_GRACE: Duration = Duration::from_secs(1);

/// What a handle tells the driver.
#[derive(Debug)]
pub(super) enum Command {
    Input(Input),
    Attach {
        resource: Database,
        /// How many restores of the coordinator it knows of.
        restore_count: u32,
        /// Whether the database belongs to this session's coordinator already.
        is_bound: bool,
        attached: oneshot::Sender<Result<(), Refusal>>,
    },
    Ask {
        ticket: Ticket,
        question: Question,
        patience: Duration,
        answer: oneshot::Sender<Reply>,
    },
    Started {
        branch: BranchId,
        cancelled: CancellationToken,
    },
    Ended {
        branch: BranchId,
    },
    Shutdown {
        done: oneshot::Sender<()>,
    },
}

/// What handles read without asking the driver.
pub(super) struct Shared {
    /// Stepped by the driver only; handles look at it.
    core: Mutex<Session>,
    resources: Mutex<BTreeMap<ResourceId, Arc<dyn ErasedResource>>>,
    pub(super) clocks: Arc<Clocks>,
    ticket_count: AtomicU64,
    pub(super) open: OpenHost,
}

impl Shared {
    pub(super) fn core(&self) -> MutexGuard<'_, Session> {
        unpoisoned(self.core.lock())
    }

    pub(super) fn ticket(&self) -> Ticket {
        Ticket(self.ticket_count.fetch_add(1, Ordering::Relaxed))
    }

    /// `Err` if the session has as many databases as it may attach.
    pub(super) fn add_resource(&self, id: ResourceId, resource: Arc<dyn ErasedResource>) -> Result<(), ()> {
        let mut resources = unpoisoned(self.resources.lock());
        if resources.len() >= RESOURCE_COUNT_MAX && !resources.contains_key(&id) {
            return Err(());
        }
        resources.insert(id, resource);
        Ok(())
    }

    /// The database with its name.
    fn database(&self, id: ResourceId) -> Database {
        let name = self.resource(id).map(|store| store.database_name());
        let name = name.unwrap_or_default();
        Database { id, name }
    }

    fn resource(&self, id: ResourceId) -> Option<Arc<dyn ErasedResource>> {
        unpoisoned(self.resources.lock()).get(&id).cloned()
    }
}

type Spawned = (
    mpsc::UnboundedSender<Command>,
    Arc<Shared>,
    watch::Receiver<Option<Lineage>>,
);

/// Starts the task. It ends with a `Shutdown`, or when every sender of commands is dropped.
pub(super) fn spawn(config: Config, options: SessionOptions) -> Spawned {
    let SessionOptions {
        outcome_timeout: _,
        clock,
        connector,
        open_idle_timeout,
    } = options;
    let (commands, command_receiver) = mpsc::unbounded_channel();
    let (events, event_receiver) = mpsc::channel(EVENT_COUNT_MAX);
    let (results, result_receiver) = mpsc::unbounded_channel();
    let (met, met_receiver) = watch::channel(None);
    let clocks = Arc::new(Clocks::new(clock));
    let shared = Arc::new(Shared {
        core: Mutex::new(Session::new(config, random_u64())),
        resources: Mutex::default(),
        open: OpenHost::new(results.clone(), clocks.clone(), open_idle_timeout),
        clocks,
        ticket_count: AtomicU64::new(1),
    });
    let driver = Driver {
        shared: shared.clone(),
        connector,
        commands: command_receiver,
        event_receiver,
        events,
        result_receiver,
        results,
        met,
        trace: Trace::default(),
        stream: None,
        answers: BTreeMap::new(),
        working: BTreeMap::new(),
        unbound: Vec::new(),
        attaching: BTreeMap::new(),
        finishing_count: 0,
        shutdown: None,
    };
    tokio::spawn(async move {
        if let Err(panic) = AssertUnwindSafe(driver.run()).catch_unwind().await {
            tracing::error!(
                panic = payload_text(panic),
                "the session with the coordinator has panicked, which is a bug: restart this process, or its branches in doubt keep their locks"
            );
        }
    });
    (commands, shared, met_receiver)
}

struct OpenStream {
    connection: ConnectionId,
    requests: mpsc::UnboundedSender<Request>,
    task: JoinHandle<()>,
}

struct Shutdown {
    until: Instant,
    done: Vec<oneshot::Sender<()>>,
}

struct Driver {
    shared: Arc<Shared>,
    connector: Connector,
    commands: mpsc::UnboundedReceiver<Command>,
    event_receiver: mpsc::Receiver<Vec<Input>>,
    /// Responses from streams, and how streams end.
    events: mpsc::Sender<Vec<Input>>,
    /// What stores answered, and what open branches voted.
    result_receiver: mpsc::UnboundedReceiver<Input>,
    results: mpsc::UnboundedSender<Input>,
    met: watch::Sender<Option<Lineage>>,
    trace: Trace,
    stream: Option<OpenStream>,
    answers: BTreeMap<Ticket, oneshot::Sender<Reply>>,
    working: BTreeMap<BranchId, CancellationToken>,
    /// New databases, which belong to no coordinator yet.
    unbound: Vec<Database>,
    /// The callers that wait until a database is attached.
    attaching: BTreeMap<ResourceId, Vec<oneshot::Sender<Result<(), Refusal>>>>,
    finishing_count: usize,
    shutdown: Option<Shutdown>,
}

impl Driver {
    async fn run(mut self) {
        let mut commands = Vec::with_capacity(TURN_COUNT_MAX);
        let mut events = Vec::with_capacity(TURN_COUNT_MAX);
        let mut results = Vec::with_capacity(TURN_COUNT_MAX);
        let mut inputs = Vec::with_capacity(TURN_COUNT_MAX);
        let timer = tokio::time::sleep_until(Instant::now());
        tokio::pin!(timer);
        while !self.is_over() {
            let wake_at = self.wake_at();
            // A timer that fires too early costs little. Resetting it in every turn would cost more.
            if timer.is_elapsed() || wake_at < timer.deadline() {
                timer.as_mut().reset(wake_at);
            }
            tokio::select! {
                count = self.commands.recv_many(&mut commands, TURN_COUNT_MAX), if self.shutdown.is_none() => {
                    if count == 0 {
                        // The last handle was dropped.
                        self.begin_shutdown(Vec::new(), &mut inputs);
                    }
                }
                _count = self.event_receiver.recv_many(&mut events, TURN_COUNT_MAX) => {}
                _count = self.result_receiver.recv_many(&mut results, TURN_COUNT_MAX) => {}
                () = &mut timer => inputs.push(Input::Tick),
            }
            for result in results.drain(..) {
                self.finishing_count -= usize::from(matches!(result, Input::Finished { .. }));
                inputs.push(result);
            }
            inputs.extend(events.drain(..).flatten());
            for command in commands.drain(..) {
                self.take_command(command, &mut inputs);
            }
            self.step(&mut inputs);
        }
        self.end().await;
    }

    fn is_over(&self) -> bool {
        self.shutdown
            .as_ref()
            .is_some_and(|shutdown| self.finishing_count == 0 || Instant::now() >= shutdown.until)
    }

    fn wake_at(&self) -> Instant {
        let next = self.shared.core().next_timeout();
        let next = next.map_or_else(
            || Instant::now() + Duration::from_secs(3600),
            |next| self.shared.clocks.instant(next),
        );
        self.shutdown
            .as_ref()
            .map_or(next, |shutdown| next.min(shutdown.until))
    }

    fn take_command(&mut self, command: Command, inputs: &mut Vec<Input>) {
        match command {
            Command::Input(input) => {
                if let Input::Abandon { ticket } = input {
                    // Nobody waits for the answer, and none will come.
                    self.answers.remove(&ticket);
                }
                inputs.push(input);
            }
            Command::Attach {
                resource,
                restore_count,
                is_bound,
                attached,
            } => {
                self.attaching.entry(resource.id).or_default().push(attached);
                if is_bound {
                    inputs.push(Input::Attach {
                        resource,
                        restore_count,
                    });
                } else {
                    self.unbound.push(resource);
                    self.bind_new_databases();
                }
            }
            Command::Ask {
                ticket,
                question,
                patience,
                answer,
            } => {
                self.answers.insert(ticket, answer);
                inputs.push(Input::Ask {
                    ticket,
                    question,
                    patience,
                });
            }
            Command::Started { branch, cancelled } => {
                self.working.insert(branch, cancelled);
                inputs.push(Input::Started { branch });
            }
            Command::Ended { branch } => {
                self.working.remove(&branch);
                inputs.push(Input::Ended { branch });
            }
            Command::Shutdown { done } => match &mut self.shutdown {
                Some(shutdown) => shutdown.done.push(done),
                None => self.begin_shutdown(vec![done], inputs),
            },
        }
    }

    fn begin_shutdown(&mut self, done: Vec<oneshot::Sender<()>>, inputs: &mut Vec<Input>) {
        self.shutdown = Some(Shutdown {
            until: Instant::now() + FINISH_GRACE,
            done,
        });
        inputs.push(Input::Close);
    }

    /// Steps the core once per input, then does all the effects in their order.
    fn step(&mut self, inputs: &mut Vec<Input>) {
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

    fn apply(&mut self, effect: Effect) {
        match effect {
            Effect::Connect { connection, address } => self.connect(connection, address),
            Effect::Disconnect { connection } => {
                if self
                    .stream
                    .as_ref()
                    .is_some_and(|stream| stream.connection == connection)
                {
                    self.disconnect();
                }
            }
            Effect::Send(request) => {
                if let Some(stream) = &self.stream {
                    // A stream that has just ended says so itself. Until then this counts as sent, which is safe.
                    let _is_lost = stream.requests.send(request);
                }
            }
            Effect::Reply { ticket, reply } => {
                if let Some(answer) = self.answers.remove(&ticket) {
                    let _caller_is_gone = answer.send(reply);
                }
            }
            Effect::Finish {
                branch,
                resource,
                outcome,
                proof,
            } => self.finish(branch, resource, outcome, proof),
            Effect::Prepare {
                branch,
                resource,
                token,
                call_count,
            } => self.shared.open.prepare(branch, resource, token, call_count),
            Effect::Cancel { branch } => {
                if let Some(cancelled) = self.working.get(&branch) {
                    cancelled.cancel();
                }
            }
            Effect::List { resource } => self.list(resource),
            Effect::Forget { resource, watermark } => self.forget(resource, watermark),
            Effect::Prove {
                resource,
                question,
                gtids,
            } => self.prove(resource, question, gtids),
            Effect::NoteRestore {
                resource,
                restore_count,
            } => self.note_restore(resource, restore_count),
            Effect::Ready(lineage) => {
                self.met.send_replace(Some(lineage));
                self.bind_new_databases();
                self.trace.connected(lineage);
            }
            Effect::Attached { resource } => self.answer_attach(resource, &Ok(())),
            Effect::AttachmentRefused { resource, refusal } => {
                let database = self.shared.database(resource);
                tracing::warn!(%database, %refusal, "the coordinator does not take this database now");
                self.answer_attach(resource, &Err(refusal));
            }
            Effect::Notice(notice) => self.trace.note(notice, |id| self.shared.database(id)),
            Effect::Ignored(ignored) => tracing::trace!(?ignored, "ignored"),
        }
    }

    fn connect(&mut self, connection: ConnectionId, address: String) {
        self.disconnect();
        tracing::debug!(%address, "connecting to the coordinator");
        let (requests, request_receiver) = mpsc::unbounded_channel();
        let task = tokio::spawn(stream::run(
            self.connector.clone(),
            connection,
            address,
            request_receiver,
            self.events.clone(),
        ));
        self.stream = Some(OpenStream {
            connection,
            requests,
            task,
        });
    }

    fn disconnect(&mut self) {
        if let Some(stream) = self.stream.take() {
            stream.task.abort();
        }
    }

    /// A new database belongs to the coordinator that its process meets first.
    fn bind_new_databases(&mut self) {
        let Some(lineage) = *self.met.borrow() else {
            return;
        };
        for resource in self.unbound.drain(..) {
            let Some(store) = self.shared.resource(resource.id) else {
                continue;
            };
            let results = self.results.clone();
            tokio::spawn(async move {
                while let Err(error) = store.identity_bound_to(Some(lineage)).await {
                    if let ResourceError::ForeignLineage { expected, found } = error {
                        // Another process was faster. `attach` has returned already, so only the trace can tell.
                        let database = resource;
                        let error = AttachError::ForeignLineage {
                            database,
                            expected,
                            found,
                        };
                        tracing::error!(%error, "an attached database takes no part in transactions");
                        return;
                    }
                    tracing::warn!(database = %resource, %error, "the new database could not be bound to the coordinator; it is tried again");
                    tokio::time::sleep(BIND_PAUSE).await;
                    if results.is_closed() {
                        return;
                    }
                }
                let _driver_is_gone = results.send(Input::Attach {
                    resource,
                    restore_count: 0,
                });
            });
        }
    }

    fn answer_attach(&mut self, resource: ResourceId, answer: &Result<(), Refusal>) {
        for waiting in self.attaching.remove(&resource).into_iter().flatten() {
            let _caller_is_gone = waiting.send(answer.clone());
        }
    }

    /// Asks a store in a task of its own: one slow store delays no other branch, and nothing cancels it half way.
    fn ask<Fut>(&self, resource: ResourceId, ask: impl FnOnce(Arc<dyn ErasedResource>) -> Fut)
    where
        Fut: Future<Output = Option<Input>> + Send + 'static,
    {
        let Some(store) = self.shared.resource(resource) else {
            return;
        };
        let (asking, results) = (ask(store), self.results.clone());
        tokio::spawn(async move {
            if let Some(answer) = asking.await {
                let _driver_is_gone = results.send(answer);
            }
        });
    }

    fn finish(&mut self, branch: BranchId, resource: ResourceId, outcome: Outcome, proof: u64) {
        self.finishing_count += 1;
        self.ask(resource, move |store| async move {
            let finishing = AssertUnwindSafe(store.finish(branch, outcome, proof)).catch_unwind();
            let panicked = |_| Err("the resource manager panicked".to_owned());
            Some(Input::Finished {
                branch,
                outcome,
                finished: finishing.await.unwrap_or_else(panicked),
            })
        });
    }

    fn list(&self, resource: ResourceId) {
        self.ask(resource, move |store| async move {
            let branches = listed(resource, store).await;
            Some(Input::Listed { resource, branches })
        });
    }

    fn forget(&self, resource: ResourceId, watermark: Watermark) {
        self.ask(resource, move |store| async move {
            match store.forget_below(watermark).await {
                Ok(count) => tracing::debug!(%resource, count, "deleted proofs below the watermark"),
                // The coordinator repeats the watermark. Until then the rows only take space.
                Err(error) => {
                    tracing::warn!(%resource, %error, "proofs below the watermark were not deleted");
                }
            }
            None
        });
    }

    fn prove(&self, resource: ResourceId, question: u64, gtids: Vec<Gtid>) {
        self.ask(resource, move |store| async move {
            let proven = store.proven(gtids).await.inspect_err(|error| {
                tracing::warn!(%resource, %error, "the store cannot say what has committed; the coordinator asks again");
            });
            Some(Input::Proved {
                resource,
                question,
                branches: proven.ok()?,
            })
        });
    }

    fn note_restore(&self, resource: ResourceId, restore_count: u32) {
        let database = self.shared.database(resource);
        self.ask(resource, move |store| async move {
            match store.restore_noted(restore_count).await {
                Ok(restore_count) => {
                    tracing::info!(%database, restore_count, "the coordinator was restored from a backup, and the database has noted that");
                    Some(Input::RestoreNoted {
                        resource,
                        restore_count,
                    })
                }
                Err(error) => {
                    tracing::warn!(%database, %error, "this service waits until the database has noted that the coordinator was restored from a backup");
                    None
                }
            }
        });
    }

    /// Lets the stream take what is queued, then closes it.
    async fn end(&mut self) {
        if let Some(OpenStream {
            requests, mut task, ..
        }) = self.stream.take()
        {
            drop(requests);
            let flushed = async {
                // Later messages of the coordinator are ignored, but must be read so that the stream can end.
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
        for done in self
            .shutdown
            .take()
            .into_iter()
            .flat_map(|shutdown| shutdown.done)
        {
            let _caller_is_gone = done.send(());
        }
    }
}

async fn listed(resource: ResourceId, store: Arc<dyn ErasedResource>) -> Option<Vec<InDoubtBranch>> {
    match AssertUnwindSafe(store.list()).catch_unwind().await {
        Ok(Ok(branches)) => Some(branches),
        Ok(Err(error)) => {
            tracing::warn!(%resource, %error, "the store cannot list its prepared branches; it is asked again");
            None
        }
        Err(_panic) => {
            tracing::error!(%resource, "the resource manager panicked while listing its prepared branches");
            None
        }
    }
}
