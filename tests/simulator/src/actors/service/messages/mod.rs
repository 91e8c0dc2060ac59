//! A service's outbox and inbox: the real cores on the resource manager's real tables, with frames that
//! travel over the simulated network.
//!
//! | file | simulates |
//! |---|---|
//! | this one | `outbox/mod.rs`: opening, scheduled messages, the operator |
//! | `worker` | `outbox/worker.rs`, `outbox/relay.rs`: the relay to one consumer |
//! | `inbox` | `inbox/server.rs`: streams from relays, and delivery scheduling |
//! | `stream` | gRPC: frames arrive in order, or the stream breaks |
//! | `work` | application code: publishing and handlers |
//! | `message_history` | nothing: it records the history for the checkers |

mod inbox;
mod message_history;
mod stream;
mod work;
mod worker;

pub use message_history::{HandlerInvocation, MessageHistory, SharedMessageHistory};
pub use stream::StreamFrame;
pub(crate) use work::{APPLIED, NOTED, PUBLISHED, TOPICS};

use super::ServiceMessage;
use super::process_state::ProcessState;
use crate::actors::ActorId;
use crate::actors::databases::{ModelDatabases, RowState};
use crate::schedule::Micros;
use futures::FutureExt as _;
use inbox::SimInbox;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;
use synod::outbox::simulation::{AdminAction, AdminOperation, SimulatedOutbox};
use synod::outbox::store::QueueFilter;
use synod::stores::redb::{RedbResource, RedbTransaction};
use synod_participant_core::relay::RelayOptions;
use synod_proto::ids::{BranchId, Position, ResourceId};
use worker::SimConsumerWorker;

/// Retry delay after opening the outbox or a database operation has failed.
const RETRY_US: Micros = 200_000;

/// Maximum sleep until a scheduled message is due, as in the library.
const MAX_DUE_SLEEP: Duration = Duration::from_secs(1);

/// Maximum number of dead letters that an operator processes at a time.
const MAX_DEAD_LETTERS: usize = 16;

/// Configuration of a consumer of a service's messages.
#[derive(Clone, Debug)]
pub struct ConsumerSetup {
    /// Name of the consumer and of its inbox.
    pub name: String,
    pub to: ActorId,
    pub topics: Vec<&'static str>,
    /// Timeouts and retry limits of its relay.
    pub options: RelayOptions,
}

/// Messaging configuration of a service.
#[derive(Clone, Debug)]
pub struct MessageSetup {
    pub name: String,
    /// The consumers of the messages that the service publishes.
    pub consumers: Vec<ConsumerSetup>,
    /// Number of local transactions that publish, and the maximum delay before each.
    pub local: (u64, Micros),
    /// Share of messages whose handler fails temporarily or permanently, in parts per million.
    pub poison_ppm: u64,
    pub history: SharedMessageHistory,
}

/// The outbox and inbox of one run of a process.
pub(super) struct Messaging {
    setup: MessageSetup,
    resource: ResourceId,
    /// Counted across all runs of the service.
    begun_count: Rc<Cell<u64>>,
    is_quiescing: Rc<Cell<bool>>,
    outbox: RefCell<Option<Rc<SimulatedOutbox<RedbResource>>>>,
    workers: RefCell<BTreeMap<String, Rc<SimConsumerWorker>>>,
    inbox: SimInbox,
    /// Time of the next check for scheduled messages.
    next_due_check_at: Cell<Micros>,
    is_numbering: Cell<bool>,
    /// Cached description of the rows left in the tables; cleared by any activity.
    left_in_store: Cell<Option<Option<&'static str>>>,
}

impl fmt::Debug for Messaging {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Messaging")
            .field("name", &self.setup.name)
            .finish_non_exhaustive()
    }
}

impl Messaging {
    pub(super) fn new(
        setup: &MessageSetup,
        resource: ResourceId,
        begun_count: &Rc<Cell<u64>>,
        is_quiescing: &Rc<Cell<bool>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            setup: setup.clone(),
            resource,
            begun_count: begun_count.clone(),
            is_quiescing: is_quiescing.clone(),
            outbox: RefCell::default(),
            workers: RefCell::default(),
            inbox: SimInbox::new(&setup.name),
            next_due_check_at: Cell::new(0),
            is_numbering: Cell::new(false),
            left_in_store: Cell::new(None),
        })
    }

    fn count(&self, what: &'static str) {
        self.setup.history.borrow_mut().count(what);
    }

    /// Opens the outbox and starts publishing.
    pub(super) fn begin(self: &Rc<Self>, process: &Rc<ProcessState>) {
        let (own, task_process) = (self.clone(), process.clone());
        process.spawn(async move {
            while own.open(&task_process).await.is_none() {
                task_process.clock.sleep(RETRY_US).await;
            }
            work::publish_locally(&own, &task_process).await;
        });
    }

    async fn open(&self, process: &ProcessState) -> Option<()> {
        let store = &process.store.as_ref()?.redb;
        process.disk_latency().await;
        let named = self.setup.consumers.iter().map(|one| {
            let topics = one.topics.iter().map(ToString::to_string).collect();
            (one.name.clone(), topics)
        });
        let outbox = Rc::new(SimulatedOutbox::open(store, named.collect()).await.ok()?);
        let mut workers = BTreeMap::new();
        for consumer in &self.setup.consumers {
            let seed = process.random(synod_coordinator_core::random::Random::next_u64);
            let begun = outbox.relay(&consumer.name, consumer.options.clone(), seed).await;
            let Ok(begun) = begun else {
                outbox.tables().close();
                return None;
            };
            workers.insert(consumer.name.clone(), SimConsumerWorker::new(consumer, begun));
        }
        *self.workers.borrow_mut() = workers;
        *self.outbox.borrow_mut() = Some(outbox);
        Some(())
    }

    fn workers(&self) -> Vec<Rc<SimConsumerWorker>> {
        self.workers.borrow().values().cloned().collect()
    }

    /// Makes all progress that is possible now.
    pub(super) fn pump(self: &Rc<Self>, process: &Rc<ProcessState>) {
        self.left_in_store.set(None);
        self.inbox.pump(self, process);
        let Some(outbox) = self.outbox.borrow().clone() else {
            return;
        };
        for worker in self.workers() {
            worker.pump(self, process, &outbox);
        }
        self.number(process, &outbox);
    }

    /// Assigns positions to messages when some may have become visible or a scheduled one is due.
    fn number(self: &Rc<Self>, process: &Rc<ProcessState>, outbox: &Rc<SimulatedOutbox<RedbResource>>) {
        let is_published = outbox.tables().published().now_or_never().is_some();
        if self.is_numbering.get() || !is_published && self.next_due_check_at.get() > process.clock.now() {
            return;
        }
        self.is_numbering.set(true);
        let (own, task_process, outbox) = (self.clone(), process.clone(), outbox.clone());
        process.spawn(async move {
            let wait = match outbox.tables().assign_positions().await {
                Ok(numbered) => {
                    if numbered.has_new {
                        own.workers().iter().for_each(|worker| worker.on_published());
                    }
                    if numbered.next_due == Some(Duration::ZERO) {
                        own.count("scheduled message released");
                        task_process.disk_latency().await;
                    }
                    let due = numbered.next_due.map(|due| due.min(MAX_DUE_SLEEP).as_micros());
                    due.map(|due| Micros::try_from(due).expect("short"))
                }
                Err(_) => {
                    task_process.clock.sleep(RETRY_US).await;
                    Some(0)
                }
            };
            own.next_due_check_at
                .set(wait.map_or(Micros::MAX, |wait| task_process.clock.now() + wait));
            own.is_numbering.set(false);
        });
    }

    pub(super) fn next_timeout(&self) -> Option<Micros> {
        let outbox = self.outbox.borrow();
        let due = Some(self.next_due_check_at.get()).filter(|at| {
            // A running numbering task reschedules the check when it finishes.
            outbox.is_some() && !self.is_numbering.get() && *at < Micros::MAX
        });
        let workers = self.workers.borrow();
        let workers = workers.values().filter_map(|worker| worker.next_timeout()).min();
        due.into_iter()
            .chain(workers)
            .chain(self.inbox.next_timeout())
            .min()
    }

    pub(super) fn on_message(
        self: &Rc<Self>,
        process: &Rc<ProcessState>,
        from: ActorId,
        message: ServiceMessage,
    ) {
        match message {
            ServiceMessage::Frame {
                stream,
                number,
                frame: StreamFrame::ToInbox(frame),
            } => self.inbox.on_frame(self, process, from, (stream, number), frame),
            ServiceMessage::Frame {
                stream,
                number,
                frame: StreamFrame::ToRelay(frame),
            } => {
                let workers = self.workers();
                let worker = workers.iter().find(|worker| worker.owns_stream(stream));
                match worker {
                    Some(worker) => worker.on_frame(self, process, (stream, number), frame),
                    None => process.send(
                        from,
                        ServiceMessage::StreamLost {
                            stream,
                            is_to_inbox: true,
                        },
                    ),
                }
            }
            ServiceMessage::StreamAlive {
                stream,
                count,
                is_to_inbox: true,
            } => self.inbox.on_alive(process, (from, stream), count),
            ServiceMessage::StreamAlive {
                stream,
                count,
                is_to_inbox: false,
            } => {
                for worker in self.workers().iter().filter(|worker| worker.owns_stream(stream)) {
                    worker.on_alive(process, count);
                }
            }
            ServiceMessage::StreamLost {
                stream,
                is_to_inbox: true,
            } => self.inbox.on_lost(self, process, from, stream),
            ServiceMessage::StreamLost {
                stream,
                is_to_inbox: false,
            } => {
                for worker in self.workers().iter().filter(|worker| worker.owns_stream(stream)) {
                    worker.lose_stream(self, process);
                }
            }
            ServiceMessage::ProcessDeadLetters => self.process_dead_letters(process),
            ServiceMessage::Request { .. }
            | ServiceMessage::Response { .. }
            | ServiceMessage::CallerGone { .. } => {}
        }
    }

    /// Acts as an operator that requeues or discards the dead letters.
    fn process_dead_letters(self: &Rc<Self>, process: &Rc<ProcessState>) {
        let Some(outbox) = self.outbox.borrow().clone() else {
            return;
        };
        for worker in self.workers() {
            let (own, task_process, outbox) = (self.clone(), process.clone(), outbox.clone());
            process.spawn(async move {
                let dead = QueueFilter {
                    is_dead: true,
                    max_count: MAX_DEAD_LETTERS,
                    ..QueueFilter::default()
                };
                let letters = outbox.tables().find(worker.consumer(), &dead).await;
                for letter in letters.map_or(Vec::new(), |page| page.rows) {
                    let requeues = task_process.happens(500_000);
                    if requeues && task_process.happens(700_000) {
                        // Fix the cause of the handler's failure first.
                        let mut history = own.setup.history.borrow_mut();
                        history.fix_handler(own.resource, worker.consumer(), letter.position);
                    }
                    let operation = AdminOperation {
                        filter: QueueFilter {
                            after: Position(letter.position.0 - 1),
                            id: Some(letter.message.id),
                            max_count: 1,
                            ..dead.clone()
                        },
                        action: if requeues {
                            AdminAction::Requeue
                        } else {
                            AdminAction::Discard
                        },
                        author: "an operator".to_owned(),
                        reason: "review".to_owned(),
                    };
                    task_process.disk_latency().await;
                    match worker.operate(&task_process, &operation).await {
                        Ok(0) => {}
                        Ok(_) if requeues => own.count("dead letter requeued"),
                        Ok(_) => own.count("dead letter discarded"),
                        Err(_) => own.count("operator call failed"),
                    }
                }
            });
        }
    }

    /// Occasionally publishes a message in a branch.
    pub(super) async fn publish_in_branch(
        &self,
        process: &ProcessState,
        tx: &mut RedbTransaction,
        branch: BranchId,
    ) -> Result<(), String> {
        let Some(outbox) = self.outbox.borrow().clone() else {
            return Ok(());
        };
        work::publish_in_branch(self, process, &outbox, tx, branch).await
    }

    /// Describes what remains to be published, delivered or deleted, if anything.
    pub(super) fn unfinished(&self, process: &ProcessState) -> Option<&'static str> {
        let is_begun_out = self.is_quiescing.get() || self.begun_count.get() >= self.setup.local.0;
        if !is_begun_out {
            return Some("messages to publish");
        }
        if self.outbox.borrow().is_none() {
            return Some("an outbox to open");
        }
        if !self.inbox.is_quiescent() {
            return Some("messages to apply");
        }
        if let Some(left) = self
            .workers
            .borrow()
            .values()
            .find_map(|worker| worker.unfinished())
        {
            return Some(left);
        }
        if let Some(known) = self.left_in_store.get() {
            return known;
        }
        let found = Self::find_leftover_rows(process);
        self.left_in_store.set(Some(found));
        found
    }

    fn find_leftover_rows(process: &ProcessState) -> Option<&'static str> {
        let store = process
            .store
            .as_ref()
            .expect("a service with an outbox has a database");
        let is_empty = |table: &str| {
            let page = store
                .redb
                .snapshot()
                .and_then(|snapshot| snapshot.scan_page(table, [], None, 1));
            page.is_ok_and(|page| page.is_empty())
        };
        let tables = [("synod:outbox", "outbox rows"), ("synod:inbox", "inbox rows")];
        let left = tables.into_iter().find(|(table, _)| !is_empty(table));
        left.map(|(_, what)| what)
    }

    /// Checks that no message is delivered before the branch that published it has committed (H2).
    pub(super) fn check(&self, databases: &mut ModelDatabases) {
        let mut history = self.setup.history.borrow_mut();
        for HandlerInvocation { source, branch, id } in std::mem::take(&mut history.handled) {
            let state = branch.and_then(|branch| databases.state(source, branch));
            if branch.is_some() && state != Some(RowState::Committed) {
                let text = format!("message {id} was delivered, but its branch {branch:?} is {state:?}");
                history.violations.push(text);
            }
            let in_doubt = databases.in_doubt(source);
            if in_doubt.iter().any(|(branch, _)| history.has_published(*branch)) {
                history.count("message delivered while an in-doubt branch withheld others");
            }
        }
        for text in history.violations.drain(..) {
            databases.note_violation(text);
        }
    }

    /// Counts the operations that a crash interrupted.
    pub(super) fn count_interrupted(&self) {
        if self.workers().iter().any(|worker| worker.has_unwritten()) {
            self.count("relay crashed before persisting an acknowledgement");
        }
        if self.inbox.has_unacknowledged() {
            self.count("consumer crashed between commit and acknowledgement");
        }
    }
}
