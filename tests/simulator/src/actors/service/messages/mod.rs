//! A service's outbox and inbox: the real cores over the real rows of the store, with frames that travel like
//! everything else that services say.
//!
//! | file | plays |
//! |---|---|
//! | here | `outbox/mod.rs`: opening, scheduled messages, the operator |
//! | `worker` | `outbox/worker.rs`, `outbox/relay.rs`: the relay to one consumer |
//! | `inbox` | `inbox/server.rs`: streams from relays, and what runs when |
//! | `stream` | gRPC: frames in order, or the stream breaks |
//! | `work` | a user's code: what is published, and its handlers |
//! | `books` | nothing: what the checkers know of it |

mod books;
mod inbox;
mod stream;
mod work;
mod worker;

pub use books::{Handled, MessageBooks, SharedMessageBooks};
pub use stream::Frame;
pub(crate) use work::{APPLIED, NOTED, PUBLISHED, TOPICS};

use super::Message;
use super::desk::Desk;
use crate::actors::ActorId;
use crate::actors::databases::{Databases, RowState};
use crate::schedule::Micros;
use futures::FutureExt as _;
use inbox::InboxSide;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;
use synod::outbox::simulation::{Action, OpenStore, Operation};
use synod::outbox::store::Find;
use synod::stores::redb::{RedbResource, RedbTransaction};
use synod_participant_core::relay::RelayOptions;
use synod_proto::ids::{BranchId, Position, ResourceId};
use worker::ConsumerWorker;

/// How long the opening of an outbox, or of a store that fails, is left alone.
const RETRY_US: Micros = 200_000;

/// The longest sleep until a scheduled message is due, as the library has it.
const DUE_SLEEP_MAX: Duration = Duration::from_secs(1);

/// Dead letters that an operator looks at in one go.
const LETTERS_MAX: usize = 16;

/// A consumer of a service's messages.
#[derive(Clone, Debug)]
pub struct ConsumerSetup {
    /// Its name, which is that of its inbox.
    pub name: String,
    pub to: ActorId,
    pub topics: Vec<&'static str>,
    /// How patiently it is served.
    pub options: RelayOptions,
}

/// What a service has to do with messages.
#[derive(Clone, Debug)]
pub struct MessageSetup {
    pub name: String,
    /// The consumers of what the service publishes.
    pub consumers: Vec<ConsumerSetup>,
    /// How many local transactions of its own publish, and the longest pause before each.
    pub local: (u64, Micros),
    /// How many of a million messages meet a handler that fails for a while, or for good.
    pub poison_ppm: u64,
    pub books: SharedMessageBooks,
}

/// The outbox and the inbox of one life of a process.
pub(super) struct Messages {
    setup: MessageSetup,
    resource: ResourceId,
    /// Counts over all lives of the service.
    begun_count: Rc<Cell<u64>>,
    is_resting: Rc<Cell<bool>>,
    outbox: RefCell<Option<Rc<OpenStore<RedbResource>>>>,
    workers: RefCell<BTreeMap<String, Rc<ConsumerWorker>>>,
    inbox: InboxSide,
    /// When to look for scheduled messages next.
    due_look_at: Cell<Micros>,
    is_numbering: Cell<bool>,
    /// What the tables still held, if nothing was done since.
    left_in_store: Cell<Option<Option<&'static str>>>,
}

impl fmt::Debug for Messages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Messages")
            .field("name", &self.setup.name)
            .finish_non_exhaustive()
    }
}

impl Messages {
    pub(super) fn new(
        setup: &MessageSetup,
        resource: ResourceId,
        begun_count: &Rc<Cell<u64>>,
        is_resting: &Rc<Cell<bool>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            setup: setup.clone(),
            resource,
            begun_count: begun_count.clone(),
            is_resting: is_resting.clone(),
            outbox: RefCell::default(),
            workers: RefCell::default(),
            inbox: InboxSide::new(&setup.name),
            due_look_at: Cell::new(0),
            is_numbering: Cell::new(false),
            left_in_store: Cell::new(None),
        })
    }

    fn count(&self, what: &'static str) {
        self.setup.books.borrow_mut().count(what);
    }

    /// Opens the outbox, and begins to publish.
    pub(super) fn begin(self: &Rc<Self>, desk: &Rc<Desk>) {
        let (own, desk_of_task) = (self.clone(), desk.clone());
        desk.spawn(async move {
            while own.open(&desk_of_task).await.is_none() {
                desk_of_task.clock.sleep(RETRY_US).await;
            }
            work::publish_locally(&own, &desk_of_task).await;
        });
    }

    async fn open(&self, desk: &Desk) -> Option<()> {
        let store = &desk.store.as_ref()?.redb;
        desk.work_on_disk().await;
        let named = self.setup.consumers.iter().map(|one| {
            let topics = one.topics.iter().map(ToString::to_string).collect();
            (one.name.clone(), topics)
        });
        let outbox = Rc::new(OpenStore::open(store, named.collect()).await.ok()?);
        let mut workers = BTreeMap::new();
        for consumer in &self.setup.consumers {
            let seed = desk.random(synod_coordinator_core::random::Random::next_u64);
            let begun = outbox.relay(&consumer.name, consumer.options.clone(), seed).await;
            let Ok(begun) = begun else {
                outbox.tables().close();
                return None;
            };
            workers.insert(consumer.name.clone(), ConsumerWorker::new(consumer, begun));
        }
        *self.workers.borrow_mut() = workers;
        *self.outbox.borrow_mut() = Some(outbox);
        Some(())
    }

    fn workers(&self) -> Vec<Rc<ConsumerWorker>> {
        self.workers.borrow().values().cloned().collect()
    }

    /// Does what can be done now.
    pub(super) fn pump(self: &Rc<Self>, desk: &Rc<Desk>) {
        self.left_in_store.set(None);
        self.inbox.pump(self, desk);
        let Some(outbox) = self.outbox.borrow().clone() else {
            return;
        };
        for worker in self.workers() {
            worker.pump(self, desk, &outbox);
        }
        self.number(desk, &outbox);
    }

    /// Gives messages their positions, when some may have become visible or the time of one has come.
    fn number(self: &Rc<Self>, desk: &Rc<Desk>, outbox: &Rc<OpenStore<RedbResource>>) {
        let is_published = outbox.tables().published().now_or_never().is_some();
        if self.is_numbering.get() || !is_published && self.due_look_at.get() > desk.clock.now() {
            return;
        }
        self.is_numbering.set(true);
        let (own, desk_of_task, outbox) = (self.clone(), desk.clone(), outbox.clone());
        desk.spawn(async move {
            let wait = match outbox.tables().number().await {
                Ok(numbered) => {
                    if numbered.has_new {
                        own.workers().iter().for_each(|worker| worker.on_published());
                    }
                    if numbered.next_due == Some(Duration::ZERO) {
                        own.count("a scheduled message released");
                        desk_of_task.work_on_disk().await;
                    }
                    let due = numbered.next_due.map(|due| due.min(DUE_SLEEP_MAX).as_micros());
                    due.map(|due| Micros::try_from(due).expect("short"))
                }
                Err(_) => {
                    desk_of_task.clock.sleep(RETRY_US).await;
                    Some(0)
                }
            };
            own.due_look_at
                .set(wait.map_or(Micros::MAX, |wait| desk_of_task.clock.now() + wait));
            own.is_numbering.set(false);
        });
    }

    pub(super) fn next_timeout(&self) -> Option<Micros> {
        let outbox = self.outbox.borrow();
        let due = Some(self.due_look_at.get()).filter(|at| {
            // The numbering itself looks at it again when it is done.
            outbox.is_some() && !self.is_numbering.get() && *at < Micros::MAX
        });
        let workers = self.workers.borrow();
        let workers = workers.values().filter_map(|worker| worker.next_timeout()).min();
        due.into_iter()
            .chain(workers)
            .chain(self.inbox.next_timeout())
            .min()
    }

    pub(super) fn on_message(self: &Rc<Self>, desk: &Rc<Desk>, from: ActorId, message: Message) {
        match message {
            Message::Frame {
                stream,
                number,
                frame: Frame::ToInbox(frame),
            } => self.inbox.on_frame(self, desk, from, (stream, number), frame),
            Message::Frame {
                stream,
                number,
                frame: Frame::ToRelay(frame),
            } => {
                let workers = self.workers();
                let worker = workers.iter().find(|worker| worker.is_of(stream));
                match worker {
                    Some(worker) => worker.on_frame(self, desk, (stream, number), frame),
                    None => desk.say(
                        from,
                        Message::StreamLost {
                            stream,
                            is_to_inbox: true,
                        },
                    ),
                }
            }
            Message::StreamAlive {
                stream,
                count,
                is_to_inbox: true,
            } => self.inbox.on_alive(desk, (from, stream), count),
            Message::StreamAlive {
                stream,
                count,
                is_to_inbox: false,
            } => {
                for worker in self.workers().iter().filter(|worker| worker.is_of(stream)) {
                    worker.on_alive(desk, count);
                }
            }
            Message::StreamLost {
                stream,
                is_to_inbox: true,
            } => self.inbox.on_lost(self, desk, from, stream),
            Message::StreamLost {
                stream,
                is_to_inbox: false,
            } => {
                for worker in self.workers().iter().filter(|worker| worker.is_of(stream)) {
                    worker.lose_stream(self, desk);
                }
            }
            Message::Operate => self.operate(desk),
            Message::Request { .. } | Message::Answer { .. } | Message::Gone { .. } => {}
        }
    }

    /// An operator looks at dead letters, and sends them again or gives them up.
    fn operate(self: &Rc<Self>, desk: &Rc<Desk>) {
        let Some(outbox) = self.outbox.borrow().clone() else {
            return;
        };
        for worker in self.workers() {
            let (own, desk_of_task, outbox) = (self.clone(), desk.clone(), outbox.clone());
            desk.spawn(async move {
                let dead = Find {
                    is_dead: true,
                    count_max: LETTERS_MAX,
                    ..Find::default()
                };
                let letters = outbox.tables().find(worker.consumer(), &dead).await;
                for letter in letters.map_or(Vec::new(), |page| page.rows) {
                    let requeues = desk_of_task.happens(500_000);
                    if requeues && desk_of_task.happens(700_000) {
                        // The cause of the handler's failure is mended first.
                        let mut books = own.setup.books.borrow_mut();
                        books.mend(own.resource, worker.consumer(), letter.position);
                    }
                    let operation = Operation {
                        find: Find {
                            after: Position(letter.position.0 - 1),
                            id: Some(letter.message.id),
                            count_max: 1,
                            ..dead.clone()
                        },
                        action: if requeues {
                            Action::Requeue
                        } else {
                            Action::Discard
                        },
                        author: "an operator".to_owned(),
                        reason: "a look".to_owned(),
                    };
                    desk_of_task.work_on_disk().await;
                    match worker.operate(&desk_of_task, &operation).await {
                        Ok(0) => {}
                        Ok(_) if requeues => own.count("a dead letter requeued"),
                        Ok(_) => own.count("a dead letter discarded"),
                        Err(_) => own.count("an operator's call that the store could not answer"),
                    }
                }
            });
        }
    }

    /// A branch's work publishes, now and then.
    pub(super) async fn publish_in_branch(
        &self,
        desk: &Desk,
        tx: &mut RedbTransaction,
        branch: BranchId,
    ) -> Result<(), String> {
        let Some(outbox) = self.outbox.borrow().clone() else {
            return Ok(());
        };
        work::publish_in_branch(self, desk, &outbox, tx, branch).await
    }

    /// What is left to publish, to deliver or to forget, if anything.
    pub(super) fn unfinished(&self, desk: &Desk) -> Option<&'static str> {
        let is_begun_out = self.is_resting.get() || self.begun_count.get() >= self.setup.local.0;
        if !is_begun_out {
            return Some("messages to publish");
        }
        if self.outbox.borrow().is_none() {
            return Some("an outbox to open");
        }
        if !self.inbox.is_at_rest() {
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
        let found = Self::look_for_rest(desk);
        self.left_in_store.set(Some(found));
        found
    }

    fn look_for_rest(desk: &Desk) -> Option<&'static str> {
        let store = desk.store.as_ref().expect("it has an outbox");
        let is_empty = |table: &str| {
            let page = store
                .redb
                .snapshot()
                .and_then(|snapshot| snapshot.scan_page(table, [], None, 1));
            page.is_ok_and(|page| page.is_empty())
        };
        let tables = [
            ("synod:outbox", "rows of the outbox"),
            ("synod:inbox", "rows of the inbox"),
        ];
        let left = tables.into_iter().find(|(table, _)| !is_empty(table));
        left.map(|(_, what)| what)
    }

    /// Nothing that a branch published may be seen before the branch has committed (H2).
    pub(super) fn look(&self, databases: &mut Databases) {
        let mut books = self.setup.books.borrow_mut();
        for Handled { source, branch, id } in std::mem::take(&mut books.handled) {
            let state = branch.and_then(|branch| databases.state(source, branch));
            if branch.is_some() && state != Some(RowState::Committed) {
                let text = format!("message {id} was delivered, and its branch {branch:?} is {state:?}");
                books.violations.push(text);
            }
            let in_doubt = databases.in_doubt(source);
            if in_doubt.iter().any(|(branch, _)| books.has_published(*branch)) {
                books.count("a message delivered while a branch in doubt held its own back");
            }
        }
        for text in books.violations.drain(..) {
            databases.note_violation(text);
        }
    }

    /// Counts what the process was in the middle of when it ended.
    pub(super) fn count_end(&self) {
        if self.workers().iter().any(|worker| worker.has_unwritten()) {
            self.count("a relay killed between an acknowledgement and its record");
        }
        if self.inbox.has_unanswered() {
            self.count("a consumer killed between an effect and its answer");
        }
    }
}
