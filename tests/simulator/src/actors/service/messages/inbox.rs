//! The inbox of one process: streams from relays, the real core that orders deliveries, and the tasks that apply them.

use super::stream::{Frame, Incoming};
use super::{Message, Messages, work};
use crate::actors::ActorId;
use crate::actors::service::desk::Desk;
use crate::schedule::Micros;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use synod::inbox::simulation;
use synod::inbox::store::{InboxStore as _, InboxTables};
use synod::resource::ResourceError;
use synod_participant_core::inbox::{Inbox, InboxStream, Origin, RUNNING_COUNT_MAX, Refused, Ticket};
use synod_proto::message::{Answer, Answered, Delivery, InboxFrame, RelayFrame};

/// How long a service takes at most to notice that a stream is dead whose relay has come back on another one.
const NOTICE_US_MAX: Micros = 8_000_000;

/// A stream, at its service.
type StreamKey = (ActorId, u64);

#[derive(Default)]
struct Stream {
    incoming: Incoming<RelayFrame>,
    sent_count: u64,
    /// After the hello.
    id: Option<(InboxStream, Origin)>,
    queue: VecDeque<RelayFrame>,
    is_busy: bool,
}

struct Waiting {
    stream: StreamKey,
    origin: Origin,
    delivery: Delivery,
}

#[derive(Default)]
struct State {
    core: Inbox,
    streams: BTreeMap<StreamKey, Stream>,
    /// Streams that have ended: what comes late is not the beginning of another.
    ended: BTreeSet<StreamKey>,
    waiting: BTreeMap<Ticket, Waiting>,
    stream_count: u64,
}

pub(super) struct InboxSide {
    names: BTreeSet<String>,
    tables: OnceCell<Arc<dyn InboxTables>>,
    state: RefCell<State>,
    /// Effects that are on disk, and not answered yet.
    unanswered_count: Cell<usize>,
}

impl InboxSide {
    pub(super) fn new(name: &str) -> Self {
        Self {
            names: BTreeSet::from([name.to_string()]),
            tables: OnceCell::new(),
            state: RefCell::default(),
            unanswered_count: Cell::new(0),
        }
    }

    pub(super) fn has_unanswered(&self) -> bool {
        self.unanswered_count.get() > 0
    }

    pub(super) fn is_at_rest(&self) -> bool {
        let state = self.state.borrow();
        state.core.counts() == (0, 0)
            && state
                .streams
                .values()
                .all(|one| one.queue.is_empty() && !one.is_busy)
    }

    pub(super) fn next_timeout(&self) -> Option<Micros> {
        let state = self.state.borrow();
        let times = state.streams.values().filter_map(|one| one.incoming.breaks_at());
        times.min()
    }

    /// Does what can be done now.
    pub(super) fn pump(&self, messages: &Rc<Messages>, desk: &Rc<Desk>) {
        let now = desk.clock.now();
        let (late, ready) = {
            let state = self.state.borrow();
            let is_late = |one: &Stream| one.incoming.breaks_at().is_some_and(|at| at <= now);
            let late: Vec<StreamKey> = state
                .streams
                .iter()
                .filter(|(_, one)| is_late(one))
                .map(|(key, _)| *key)
                .collect();
            let ready: Vec<StreamKey> = state
                .streams
                .iter()
                .filter(|(_, one)| !one.is_busy && !one.queue.is_empty())
                .map(|(key, _)| *key)
                .collect();
            (late, ready)
        };
        for key in late {
            messages.count("a stream of messages broke");
            self.end(messages, desk, key);
        }
        for key in ready {
            if let Some(stream) = self.state.borrow_mut().streams.get_mut(&key) {
                stream.is_busy = true;
                let (messages, desk_of_task) = (messages.clone(), desk.clone());
                desk.spawn(async move { receive(&messages, &desk_of_task, key).await });
            }
        }
    }

    pub(super) fn on_frame(
        &self,
        messages: &Rc<Messages>,
        desk: &Desk,
        from: ActorId,
        (stream, number): (u64, u64),
        frame: RelayFrame,
    ) {
        let key = (from, stream);
        let mut state = self.state.borrow_mut();
        let is_known = state.streams.contains_key(&key);
        if !is_known && (number > 0 || state.ended.contains(&key)) {
            // The stream belongs to an earlier life of this process, or was given up.
            state.ended.insert(key);
            drop(state);
            return say_lost(desk, key);
        }
        let one = state.streams.entry(key).or_default();
        let ready = one.incoming.take(desk.clock.now(), number, frame);
        one.queue.extend(ready);
        let count = one.queue.len();
        if count > RUNNING_COUNT_MAX * 16 {
            let text = format!("{count} frames wait on one stream");
            messages.setup.books.borrow_mut().violations.push(text);
        }
    }

    /// A relay asks whether its stream is heard.
    pub(super) fn on_alive(&self, desk: &Desk, key: StreamKey, count: u64) {
        let mut state = self.state.borrow_mut();
        let Some(one) = state.streams.get_mut(&key) else {
            return say_lost(desk, key);
        };
        one.incoming.expect(desk.clock.now(), count);
        let alive = Message::StreamAlive {
            stream: key.1,
            count: one.sent_count,
            is_to_inbox: false,
        };
        desk.say(key.0, alive);
    }

    /// The other end says that the stream is gone.
    pub(super) fn on_lost(&self, messages: &Rc<Messages>, desk: &Desk, from: ActorId, stream: u64) {
        self.end(messages, desk, (from, stream));
    }

    fn end(&self, messages: &Messages, desk: &Desk, key: StreamKey) {
        let mut state = self.state.borrow_mut();
        state.ended.insert(key);
        let Some(stream) = state.streams.remove(&key) else {
            return;
        };
        if let Some((id, origin)) = stream.id {
            for void in state.core.on_stream_closed(id) {
                state.waiting.remove(&void);
            }
            let is_idle = !state
                .streams
                .values()
                .any(|one| one.id.as_ref().is_some_and(|(_, open)| *open == origin));
            if is_idle {
                state.core.on_origin_idle(&origin);
                messages.count("an origin without a stream");
            }
        }
        drop(state);
        say_lost(desk, key);
    }

    fn say(&self, desk: &Desk, key: StreamKey, frame: InboxFrame) {
        let mut state = self.state.borrow_mut();
        // If the stream is gone, the relay asks again on the next one.
        let Some(stream) = state.streams.get_mut(&key) else {
            return;
        };
        let message = Message::Frame {
            stream: key.1,
            number: stream.sent_count,
            frame: Frame::ToRelay(frame),
        };
        stream.sent_count += 1;
        desk.say(key.0, message);
    }

    fn next_frame(&self, key: StreamKey) -> Option<RelayFrame> {
        let mut state = self.state.borrow_mut();
        let stream = state.streams.get_mut(&key)?;
        let next = stream.queue.pop_front();
        stream.is_busy = next.is_some();
        next
    }

    fn open(&self, key: StreamKey, origin: Origin) -> Vec<StreamKey> {
        let mut state = self.state.borrow_mut();
        state.stream_count += 1;
        let id = InboxStream(state.stream_count);
        let older = state
            .streams
            .iter()
            .filter(|(_, one)| one.id.as_ref().is_some_and(|(_, open)| *open == origin))
            .map(|(key, _)| *key)
            .collect();
        if let Some(stream) = state.streams.get_mut(&key) {
            stream.id = Some((id, origin));
        }
        older
    }

    /// Takes a delivery, or says why not.
    fn take(&self, messages: &Messages, key: StreamKey, delivery: Delivery) -> Option<Answered> {
        let mut state = self.state.borrow_mut();
        let (id, origin) = state.streams.get(&key)?.id.clone()?;
        let (name, topic) = simulation::names_of(&delivery);
        let (position, fence) = (delivery.position, delivery.fence);
        let taken = state
            .core
            .on_delivery(id, &origin, &topic, &name, fence, delivery.body.len());
        let answer = match taken {
            Ok(ticket) => {
                let waiting = Waiting {
                    stream: key,
                    origin,
                    delivery,
                };
                state.waiting.insert(ticket, waiting);
                return None;
            }
            Err(Refused::Stale) => {
                messages.count("a delivery that a later one had overtaken");
                Answer::Stale
            }
            Err(Refused::Busy) => Answer::Busy {
                text: "too many messages are waiting".to_string(),
            },
            Err(Refused::Overdue) => unreachable!("no handler here blocks its thread"),
        };
        Some(Answered {
            position,
            fence,
            answer,
        })
    }

    fn start_ready(&self, messages: &Rc<Messages>, desk: &Rc<Desk>) {
        loop {
            let mut group: Vec<_> = {
                let state = &mut *self.state.borrow_mut();
                let tickets = state.core.poll_start().into_iter();
                let mut waiting = |ticket| state.waiting.remove(&ticket).expect("what has a ticket waits");
                tickets.map(|ticket| (ticket, waiting(ticket))).collect()
            };
            if group.is_empty() {
                return;
            }
            group.sort_unstable_by_key(|(_, waiting)| waiting.delivery.position);
            start(messages, desk, group);
        }
    }
}

fn say_lost(desk: &Desk, (from, stream): StreamKey) {
    let lost = Message::StreamLost {
        stream,
        is_to_inbox: false,
    };
    desk.say(from, lost);
}

/// Reads what has come on a stream, one frame after the other.
async fn receive(messages: &Rc<Messages>, desk: &Rc<Desk>, key: StreamKey) {
    let inbox = &messages.inbox;
    let Some(store) = &desk.store else { return };
    let tables = inbox
        .tables
        .get_or_init(|| store.redb.inbox().expect("one for each life"));
    while let Some(frame) = inbox.next_frame(key) {
        match frame {
            RelayFrame::Hello(hello) => {
                let pause = desk.random(|random| random.between(1, 2_000));
                desk.clock.sleep(pause).await;
                match simulation::admit(&**tables, &inbox.names, &hello).await {
                    Ok(welcome) => {
                        let origin = Origin {
                            source: hello.source,
                            consumer: hello.consumer,
                        };
                        for older in inbox.open(key, origin) {
                            end_later(messages, desk, older);
                        }
                        inbox.say(desk, key, InboxFrame::Welcome(welcome));
                    }
                    Err(text) => {
                        if text.contains("mend the") {
                            let text = format!("an inbox refuses its own outbox: {text}");
                            messages.setup.books.borrow_mut().violations.push(text);
                        }
                        return inbox.end(messages, desk, key);
                    }
                }
            }
            RelayFrame::Deliver(deliveries) => {
                for delivery in deliveries {
                    if let Some(refused) = inbox.take(messages, key, delivery) {
                        inbox.say(desk, key, InboxFrame::Answers(vec![refused]));
                    }
                }
                inbox.start_ready(messages, desk);
            }
            RelayFrame::Watermark(watermark) => {
                let open = inbox.state.borrow().streams.get(&key).map(|one| one.id.clone());
                let Some(Some((_, origin))) = open else { return };
                let up_to = watermark.up_to;
                desk.work_on_disk().await;
                let done = async {
                    while tables.raise(&origin, &watermark).await? {}
                    Ok::<_, ResourceError>(())
                };
                let done = done.await;
                desk.work_on_disk().await;
                match done {
                    Ok(()) => inbox.say(desk, key, InboxFrame::WatermarkReached(up_to)),
                    Err(_) => return inbox.end(messages, desk, key),
                }
            }
        }
    }
}

/// The other end of an older stream is gone, which this end notices after a while. Until then it works on what came.
fn end_later(messages: &Rc<Messages>, desk: &Rc<Desk>, key: StreamKey) {
    let (messages, desk_of_task) = (messages.clone(), desk.clone());
    desk.spawn(async move {
        let notice = desk_of_task.random(|random| random.between(1, NOTICE_US_MAX));
        desk_of_task.clock.sleep(notice).await;
        messages.inbox.end(&messages, &desk_of_task, key);
    });
}

fn start(messages: &Rc<Messages>, desk: &Rc<Desk>, group: Vec<(Ticket, Waiting)>) {
    let (messages, desk_of_task) = (messages.clone(), desk.clone());
    desk.spawn(async move { run(&messages, &desk_of_task, group).await });
}

/// Applies deliveries in one local transaction, whatever becomes of their streams meanwhile.
async fn run(messages: &Rc<Messages>, desk: &Rc<Desk>, group: Vec<(Ticket, Waiting)>) {
    let inbox = &messages.inbox;
    let Some(store) = &desk.store else { return };
    desk.work_on_disk().await;
    let origin = group[0].1.origin.clone();
    for (_, Waiting { delivery, .. }) in &group {
        let place = (origin.source, origin.consumer.clone(), delivery.position);
        let mut books = messages.setup.books.borrow_mut();
        books.positions.insert(place, delivery.id);
    }
    let deliveries = group
        .iter()
        .map(|(_, waiting)| waiting.delivery.clone())
        .collect();
    let handle = |delivery, tx| work::handle(messages, desk, delivery, tx);
    let answers = simulation::apply(&store.redb, &origin, deliveries, handle).await;
    let applied = answers.iter().filter(|answer| **answer == Some(Answer::Applied));
    let applied_count = applied.count();
    if applied_count > 1 {
        messages.count("deliveries applied together");
    }
    inbox
        .unanswered_count
        .set(inbox.unanswered_count.get() + applied_count);
    desk.work_on_disk().await;
    inbox
        .unanswered_count
        .set(inbox.unanswered_count.get() - applied_count);
    for ((ticket, waiting), answer) in group.into_iter().zip(answers) {
        let Some(answer) = answer else {
            messages.count("a delivery left over by others");
            start(messages, desk, vec![(ticket, waiting)]);
            continue;
        };
        messages.count(match &answer {
            Answer::Applied => "applied",
            Answer::Duplicate => "a duplicate answered from the inbox",
            Answer::Failed { .. } => "a handler failed",
            Answer::Busy { .. } => "a delivery that its store could not serve",
            Answer::Gap { .. } => "a gap answered",
            Answer::Stale => "a delivery that a later one had overtaken",
        });
        if let Answer::Gap { missing } = answer {
            let text = format!("an inbox that lost nothing misses message {missing}");
            messages.setup.books.borrow_mut().violations.push(text);
        }
        // Reports every delivery as quick, so that most share their local transactions, whatever goes wrong.
        inbox.state.borrow_mut().core.on_finished(ticket, true);
        let answered = Answered {
            position: waiting.delivery.position,
            fence: waiting.delivery.fence,
            answer,
        };
        inbox.say(desk, waiting.stream, InboxFrame::Answers(vec![answered]));
    }
    inbox.start_ready(messages, desk);
}
