//! A service's outbox and inbox: the real cores on the resource manager's real tables, with runs that travel over the
//! simulated network.
//!
//! | file | simulates |
//! |---|---|
//! | this one | `outbox/poller.rs`: subscribing and polling |
//! | `relay` | `outbox/worker.rs` and a sink: one relay of one queue |
//! | `inbox` | `inbox`: scheduling, applying and pruning |
//! | `transactional` | `inbox/transactional.rs`: a handler that begins a transaction |
//! | `operator` | an operator who resolves dead letters |
//! | `work` | application code: publishing and handlers |
//! | `message_history` | nothing: it records the history for the checkers |

mod inbox;
mod message_history;
mod operator;
mod relay;
mod transactional;
mod work;

pub use message_history::{MessageHistory, PublishedMessage, SharedMessageHistory};
pub(crate) use operator::DISCARD_REASON;
pub(crate) use work::{APPLIED, TOPICS, committed_messages};

use super::ServiceMessage;
use super::process_state::ProcessState;
use crate::actors::ActorId;
use crate::actors::databases::{ModelDatabases, RowState};
use crate::schedule::Micros;
use futures::channel::oneshot;
use inbox::SimInbox;
use relay::{SharedQueue, SimRelay};
use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use synod::outbox::SendError;
use synod::outbox::store::{OutboxStore as _, Queue};
use synod::resource::ResourceError;
use synod::stores::redb::RedbDatabase;
use synod_conformance::MemoryDisk;
use synod_participant_core::relay::RelayOptions;
use synod_proto::ids::ResourceId;

/// As in the library. Also the retry delay of a failed subscription.
const POLL_INTERVAL_US: Micros = 200_000;

/// Configuration of a consumer of a service's messages.
#[derive(Clone, Debug)]
pub struct ConsumerSetup {
    /// Name of the consumer and of its inbox.
    pub name: String,
    pub to: ActorId,
    pub topics: &'static [&'static str],
    pub options: RelayOptions,
    /// Time limit for a response from the inbox.
    pub timeout_us: Micros,
    /// Number of relays per queue. Unless the queue is shareable, each believes that it holds the lease.
    pub relay_count: usize,
    /// The relays compete for the lease instead, and the first one can never reach the consumer.
    pub has_cut_off_relay: bool,
    /// Whether the operator may discard its dead letters.
    pub may_discard: bool,
}

impl ConsumerSetup {
    /// Lets two relays divide the partitions of their queues, in half of the setups.
    #[must_use]
    pub fn sometimes_shareable(mut self) -> Self {
        self.options.is_shareable = self.relay_count == 2 && self.timeout_us % 4 >= 2;
        self
    }
}

/// Messaging configuration of a service.
#[derive(Clone, Debug)]
pub struct MessageSetup {
    pub name: String,
    /// The id of its database.
    pub resource: ResourceId,
    /// The consumers of the messages that the service publishes.
    pub consumers: Vec<ConsumerSetup>,
    /// Number of local transactions that publish, and the maximum delay before each.
    pub local: (u64, Micros),
    /// Share of messages whose handler fails temporarily or permanently, in parts per million.
    pub poison_ppm: u64,
    /// How long its inbox keeps deduplication rows; `None` keeps them forever.
    pub retention: Option<Micros>,
    /// If it is set, the handler of the second topic is transactional, and calls this service.
    pub callee: Option<ActorId>,
    pub history: SharedMessageHistory,
}

/// The outbox and inbox of one run of a process.
pub(super) struct Messaging {
    setup: MessageSetup,
    /// A failover replaces both.
    store: RefCell<RedbDatabase>,
    disk: RefCell<MemoryDisk>,
    has_failed_over: Cell<bool>,
    /// Counted across all runs of the service.
    begun_count: Rc<Cell<u64>>,
    is_quiescing: Rc<Cell<bool>>,
    /// Empty until the consumers have subscribed.
    relays: RefCell<Vec<Rc<SimRelay>>>,
    shared_queues: RefCell<BTreeMap<Queue, SharedQueue>>,
    /// The relays' calls that await a response.
    calls: RefCell<BTreeMap<u64, oneshot::Sender<Result<(), SendError>>>>,
    inbox: SimInbox,
    is_polling: Cell<bool>,
    /// The disk's operation count when the outbox was found empty. Polls are skipped until it changes, to save time.
    empty_at: Cell<Option<u64>>,
    is_operator_busy: Cell<bool>,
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
        store: RedbDatabase,
        disk: &MemoryDisk,
        begun_count: &Rc<Cell<u64>>,
        is_quiescing: &Rc<Cell<bool>>,
    ) -> Rc<Self> {
        let mut history = setup.history.borrow_mut();
        history.stores.insert(setup.resource, store.clone());
        Rc::new(Self {
            setup: setup.clone(),
            store: RefCell::new(store),
            disk: RefCell::new(disk.clone()),
            has_failed_over: Cell::new(false),
            begun_count: begun_count.clone(),
            is_quiescing: is_quiescing.clone(),
            relays: RefCell::default(),
            shared_queues: RefCell::default(),
            calls: RefCell::default(),
            inbox: SimInbox::default(),
            is_polling: Cell::new(false),
            empty_at: Cell::new(None),
            is_operator_busy: Cell::new(false),
        })
    }

    pub(super) fn store(&self) -> RedbDatabase {
        self.store.borrow().clone()
    }

    /// Switches to another database without notifying the relays.
    pub(super) fn set_store(&self, store: RedbDatabase, disk: &MemoryDisk) {
        self.history().stores.insert(self.setup.resource, store.clone());
        self.has_failed_over.set(true);
        self.store.replace(store);
        self.disk.replace(disk.clone());
        self.empty_at.set(None);
    }

    pub(super) fn history(&self) -> RefMut<'_, MessageHistory> {
        self.setup.history.borrow_mut()
    }

    pub(super) fn count(&self, what: &'static str) {
        self.history().count(what);
    }

    pub(super) fn is_open(&self) -> bool {
        !self.relays.borrow().is_empty()
    }

    /// Returns whether a run is in flight.
    pub(super) fn is_sending(&self) -> bool {
        self.relays.borrow().iter().any(|relay| relay.is_sending())
    }

    /// Subscribes the consumers, starts their relays, and starts publishing.
    pub(super) fn begin(self: &Rc<Self>, process: &Rc<ProcessState>) {
        self.spawn(process, async |own, process| {
            let queues: Vec<Queue> = own.queues().map(|(_, queue)| queue).collect();
            process.disk_latency().await;
            while own.store().outbox_tables().subscribe(&queues).await.is_err() {
                process.clock.sleep(POLL_INTERVAL_US).await;
            }
            for (consumer, queue) in own.queues() {
                let relays =
                    (0..consumer.relay_count).map(|number| SimRelay::new(&process, consumer, &queue, number));
                own.relays.borrow_mut().extend(relays);
            }
            own.publish_periodically(&process).await;
        });
    }

    /// Starts an additional local transaction that publishes.
    pub(super) fn publish_now(self: &Rc<Self>, process: &Rc<ProcessState>) {
        self.spawn(process, async |own, process| own.publish_locally(&process).await);
    }

    /// Makes all progress that is possible now.
    pub(super) fn pump(self: &Rc<Self>, process: &Rc<ProcessState>) {
        self.inbox.pump(self, process);
        for relay in self.relays.borrow().iter() {
            relay.pump(self, process);
        }
        if self.is_open() && !self.is_known_empty() && !self.is_polling.replace(true) {
            self.spawn(process, async |own, process| {
                process.clock.sleep(POLL_INTERVAL_US).await;
                // The next poll retries.
                let _is_done = own.poll(&process).await;
                own.is_polling.set(false);
            });
        }
    }

    pub(super) fn next_timeout(&self) -> Option<Micros> {
        let relays = self.relays.borrow();
        let timeouts = relays.iter().filter_map(|relay| relay.next_timeout());
        timeouts.chain(self.inbox.next_timeout()).min().map(|at| at.0)
    }

    pub(super) fn on_message(
        self: &Rc<Self>,
        process: &Rc<ProcessState>,
        from: ActorId,
        message: ServiceMessage,
    ) {
        match message {
            ServiceMessage::Deliver { number, run } => self.inbox.on_run(self, process, (from, number), run),
            ServiceMessage::Delivered { number, result } => {
                if let Some(call) = self.calls.borrow_mut().remove(&number) {
                    let _has_timed_out = call.send(result);
                }
            }
            ServiceMessage::ProcessDeadLetters => self.process_dead_letters(process),
            ServiceMessage::Request { .. }
            | ServiceMessage::Response { .. }
            | ServiceMessage::CallerGone { .. }
            | ServiceMessage::Try { .. }
            | ServiceMessage::Tried { .. } => {}
        }
    }

    /// Describes what remains to be published, delivered or deleted, if anything.
    pub(super) fn unfinished(&self) -> Option<&'static str> {
        if !self.is_quiescing.get() && self.begun_count.get() < self.setup.local.0 {
            Some("messages to publish")
        } else if !self.inbox.is_idle() {
            Some("messages to apply")
        } else if !self.relays.borrow().iter().all(|relay| relay.is_drained()) {
            Some("messages to deliver")
        } else {
            (!self.is_known_empty()).then_some("outbox rows")
        }
    }

    /// Checks that no message is delivered before its transaction is complete (H2, T38), and likewise for the
    /// acknowledgement of a transactional handler (T39).
    pub(super) fn check(&self, databases: &mut ModelDatabases) {
        let mut history = self.history();
        for id in std::mem::take(&mut history.handled) {
            let source = history.published[&id].source;
            if let Some(branch) = history.scripts[&id].branch {
                let what = format!("T38: message {id} was delivered");
                history.expect_complete(databases, branch.gtid, &what);
                let state = databases.state(source, branch);
                if state != Some(RowState::Committed) {
                    let text = format!("message {id} was delivered, but its branch {branch} is {state:?}");
                    history.violations.push(text);
                }
            }
            let has_published = |branch| {
                history
                    .scripts
                    .values()
                    .any(|script| script.branch == Some(branch))
            };
            if databases
                .in_doubt(source)
                .iter()
                .any(|(branch, _)| has_published(*branch))
            {
                history.count("message delivered while an in-doubt branch withheld others");
            }
        }
        for (inbox, id) in std::mem::take(&mut history.acknowledged) {
            let what = format!("T39: message {id} was acknowledged");
            let rows = databases.branches(inbox).into_iter();
            let applied = rows.filter(|branch| databases.state(inbox, *branch) == Some(RowState::Committed));
            for branch in applied {
                if history.handler_transactions.get(&branch.gtid) == Some(&(inbox, id.clone())) {
                    history.expect_complete(databases, branch.gtid, &what);
                }
            }
        }
        history.check_left_behind(databases);
        for text in history.violations.drain(..) {
            databases.note_violation(text);
        }
    }

    /// Counts the operations that a crash interrupted.
    pub(super) fn count_interrupted(&self) {
        if self.is_sending() {
            self.count("relay crashed with a run in flight");
        }
        if self.inbox.has_unacknowledged() {
            self.count("consumer crashed between commit and acknowledgement");
        }
    }

    async fn poll(&self, process: &ProcessState) -> Result<(), ResourceError> {
        let store = self.store();
        if store
            .snapshot()?
            .scan_page("synod:outbox", [], None, 1)?
            .is_empty()
        {
            self.empty_at.set(Some(self.disk.borrow().operation_count()));
            return Ok(());
        }
        let tables = store.outbox_tables();
        let relays = self.relays.borrow().clone();
        for relay in relays {
            relay.claim(self, process, &*tables).await?;
        }
        let queues = self
            .queues()
            .map(|(consumer, queue)| (queue, consumer.options.policy));
        let ready = tables.poll(&Vec::from_iter(queues)).await?;
        for relay in self
            .relays
            .borrow()
            .iter()
            .filter(|relay| ready.contains(&relay.queue))
        {
            relay.on_ready(process);
        }
        Ok(())
    }

    fn is_known_empty(&self) -> bool {
        self.empty_at.get() == Some(self.disk.borrow().operation_count())
    }

    fn queues(&self) -> impl Iterator<Item = (&ConsumerSetup, Queue)> {
        self.setup.consumers.iter().flat_map(|consumer| {
            consumer.topics.iter().map(move |&topic| {
                let queue = Queue {
                    consumer: consumer.name.clone(),
                    topic: topic.to_owned(),
                };
                (consumer, queue)
            })
        })
    }

    fn spawn<F: Future<Output = ()> + 'static>(
        self: &Rc<Self>,
        process: &Rc<ProcessState>,
        task: impl FnOnce(Rc<Self>, Rc<ProcessState>) -> F,
    ) {
        process.spawn(task(self.clone(), process.clone()));
    }
}
