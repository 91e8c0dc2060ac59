//! The relay to one consumer: the real core, with its reads, its writes and its stream. This module decides nothing.

use super::stream::{ALIVE_US, Frame, Incoming, SILENCE_US_MAX};
use super::{ConsumerSetup, Message, Messages, RETRY_US};
use crate::actors::service::desk::Desk;
use crate::actors::service::tasks::at_once;
use crate::schedule::Micros;
use futures::lock::Mutex;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use synod::outbox::simulation::{Action, OpenStore, Operation, Queue, QueueWriter, Told, row};
use synod::resource::ResourceError;
use synod::stores::redb::RedbResource;
use synod_coordinator_core::random::Random;
use synod_participant_core::Timestamp;
use synod_participant_core::relay::{KEY_QUEUE_COUNT_MAX, Relay, RelayStream, Send};
use synod_proto::ids::Position;
use synod_proto::message::{Answer, Answered, InboxFrame, RelayFrame, Watermark, Welcome};

/// How long a consumer may take for its welcome.
const WELCOME_US: Micros = 3_000_000;

/// The waits between two attempts to reach a consumer.
const RECONNECT_US: (Micros, Micros) = (50_000, 2_000_000);

enum Order {
    Send(Send),
    Watermark(Watermark),
}

struct Stream {
    id: u64,
    sent_count: u64,
    incoming: Incoming<InboxFrame>,
    /// What the consumer had told before.
    told: Told,
    /// After the welcome.
    opened: Option<RelayStream>,
    orders: VecDeque<Order>,
    is_sending: bool,
    /// Until when the other end must have been heard.
    heard_by: Micros,
    /// When the other end is asked again whether it is there.
    alive_at: Micros,
}

struct State {
    relay: Relay,
    stream: Option<Stream>,
    stream_count: u64,
    reconnect_at: Micros,
    reconnect_us: Micros,
    is_reading: bool,
    is_settling: bool,
    /// An operator's call has failed, but may have taken effect all the same.
    is_broken: bool,
    /// The highest watermark that the inbox has confirmed in this life.
    confirmed_watermark: Position,
    /// Acknowledged, and not on disk yet.
    unwritten_count: usize,
}

pub(super) struct ConsumerWorker {
    consumer: ConsumerSetup,
    queue: Queue,
    writer: Mutex<QueueWriter>,
    state: RefCell<State>,
}

impl ConsumerWorker {
    pub(super) fn new(
        consumer: &ConsumerSetup,
        (queue, writer, relay): (Queue, QueueWriter, Relay),
    ) -> Rc<Self> {
        Rc::new(Self {
            consumer: consumer.clone(),
            queue,
            writer: Mutex::new(writer),
            state: RefCell::new(State {
                relay,
                stream: None,
                stream_count: 0,
                reconnect_at: 0,
                reconnect_us: RECONNECT_US.0,
                is_reading: false,
                is_settling: false,
                is_broken: false,
                confirmed_watermark: Position(0),
                unwritten_count: 0,
            }),
        })
    }

    pub(super) fn consumer(&self) -> &str {
        &self.consumer.name
    }

    pub(super) fn is_of(&self, stream: u64) -> bool {
        let state = self.state.borrow();
        state.stream.as_ref().is_some_and(|one| one.id == stream)
    }

    pub(super) fn has_unwritten(&self) -> bool {
        self.state.borrow().unwritten_count > 0
    }

    pub(super) fn on_published(&self) {
        self.state.borrow_mut().relay.on_published();
    }

    pub(super) fn unfinished(&self) -> Option<&'static str> {
        let state = self.state.borrow();
        if state.relay.counts() != (0, 0) {
            return Some("messages to deliver");
        }
        if state.is_settling || state.is_reading || state.unwritten_count > 0 {
            return Some("results to write");
        }
        let is_confirmed = state.confirmed_watermark == state.relay.watermark().up_to;
        (!is_confirmed).then_some("a watermark that the consumer has not confirmed")
    }

    pub(super) fn next_timeout(&self) -> Option<Micros> {
        let state = self.state.borrow();
        let of_stream = match &state.stream {
            None => Some(state.reconnect_at),
            Some(one) => {
                let breaks_at = one.incoming.breaks_at();
                breaks_at.into_iter().chain([one.heard_by, one.alive_at]).min()
            }
        };
        let core = state.relay.next_timeout().map(|at| at.0);
        core.into_iter().chain(of_stream).min()
    }

    /// Does what can be done now.
    pub(super) fn pump(
        self: &Rc<Self>,
        messages: &Rc<Messages>,
        desk: &Rc<Desk>,
        outbox: &Rc<OpenStore<RedbResource>>,
    ) {
        let now = desk.clock.now();
        let is_late = {
            let mut state = self.state.borrow_mut();
            if state.relay.next_timeout().is_some_and(|at| at.0 <= now) {
                state.relay.on_timeout(Timestamp(now));
            }
            match &state.stream {
                None => false,
                Some(one) => one.heard_by <= now || one.incoming.breaks_at().is_some_and(|at| at <= now),
            }
        };
        if is_late {
            messages.count("a stream of messages broke");
            self.lose_stream(messages, desk);
        }
        self.keep_up(messages, desk);
        self.connect(desk, outbox);
        self.keep_alive(desk);
        self.give_orders(messages, desk);
        self.send(desk);
        self.read(desk);
        self.settle(messages, desk);
        let count = self.state.borrow().relay.counts().0;
        if count > self.count_max() {
            let text = format!("a relay holds {count} messages in memory");
            messages.setup.books.borrow_mut().violations.push(text);
        }
    }

    /// The most that the relay may hold in memory (A20): of each topic its window, one message of each key that waits,
    /// and what came with one read or was taken again out of its turn.
    fn count_max(&self) -> usize {
        let options = &self.consumer.options;
        let of_topic = options.topic_window_count_max + options.waiting_count_max + KEY_QUEUE_COUNT_MAX;
        self.consumer.topics.len() * of_topic
    }

    // ---- the stream ----

    fn connect(&self, desk: &Desk, outbox: &OpenStore<RedbResource>) {
        let mut state = self.state.borrow_mut();
        let now = desk.clock.now();
        if state.stream.is_some() || state.reconnect_at > now {
            return;
        }
        let Ok(told) = at_once(self.queue.told()) else {
            state.reconnect_at = now + RETRY_US;
            return;
        };
        let id = desk.next();
        let mut stream = Stream {
            id,
            sent_count: 0,
            incoming: Incoming::default(),
            told,
            opened: None,
            orders: VecDeque::new(),
            is_sending: false,
            heard_by: now + WELCOME_US,
            alive_at: now + ALIVE_US,
        };
        let hello = outbox.hello(&self.consumer.name);
        self.say(desk, &mut stream, RelayFrame::Hello(hello));
        state.stream = Some(stream);
    }

    fn keep_alive(&self, desk: &Desk) {
        let mut state = self.state.borrow_mut();
        let now = desk.clock.now();
        let Some(stream) = state.stream.as_mut().filter(|one| one.alive_at <= now) else {
            return;
        };
        stream.alive_at = now + ALIVE_US;
        if stream.opened.is_some() {
            let alive = Message::StreamAlive {
                stream: stream.id,
                count: stream.sent_count,
                is_to_inbox: true,
            };
            desk.say(self.consumer.to, alive);
        }
    }

    pub(super) fn on_alive(&self, desk: &Desk, count: u64) {
        let mut state = self.state.borrow_mut();
        let now = desk.clock.now();
        if let Some(stream) = state.stream.as_mut().filter(|one| one.opened.is_some()) {
            stream.incoming.expect(now, count);
            stream.heard_by = now + SILENCE_US_MAX;
        }
    }

    fn say(&self, desk: &Desk, stream: &mut Stream, frame: RelayFrame) {
        let message = Message::Frame {
            stream: stream.id,
            number: stream.sent_count,
            frame: Frame::ToInbox(frame),
        };
        stream.sent_count += 1;
        desk.say(self.consumer.to, message);
    }

    /// The stream is gone, or is given up here; the other end hears of it, if the network lets it.
    pub(super) fn lose_stream(&self, messages: &Messages, desk: &Desk) {
        let mut state = self.state.borrow_mut();
        let Some(stream) = state.stream.take() else { return };
        if let Some(id) = stream.opened {
            let now = Timestamp(desk.clock.now());
            state.relay.on_stream_closed(now, id);
            messages.count("a stream of a relay ended");
        }
        let lost = Message::StreamLost {
            stream: stream.id,
            is_to_inbox: true,
        };
        desk.say(self.consumer.to, lost);
        let wait = state.reconnect_us / 2 + desk.random(|random| random.between(0, RECONNECT_US.0));
        state.reconnect_at = desk.clock.now() + wait;
        state.reconnect_us = (state.reconnect_us * 2).min(RECONNECT_US.1);
    }

    pub(super) fn on_frame(
        &self,
        messages: &Messages,
        desk: &Desk,
        (stream, number): (u64, u64),
        frame: InboxFrame,
    ) {
        let ready = {
            let mut state = self.state.borrow_mut();
            let Some(one) = state.stream.as_mut().filter(|one| one.id == stream) else {
                return;
            };
            one.incoming.take(desk.clock.now(), number, frame)
        };
        for frame in ready {
            match frame {
                InboxFrame::Welcome(welcome) => self.on_welcome(messages, desk, &welcome),
                InboxFrame::Answers(answers) => self.on_answers(messages, desk, answers),
                InboxFrame::WatermarkReached(watermark) => {
                    messages.count("a watermark passed");
                    let mut state = self.state.borrow_mut();
                    state.confirmed_watermark = watermark;
                    let id = state.stream.as_ref().and_then(|one| one.opened);
                    if let Some(id) = id {
                        state.relay.on_watermark_reached(id, watermark);
                    }
                }
            }
        }
    }

    fn on_welcome(&self, messages: &Messages, desk: &Desk, welcome: &Welcome) {
        let told = self.state.borrow().stream.as_ref().map(|one| one.told);
        let Some(told) = told else { return };
        if let Err(error) = at_once(self.queue.check(told, welcome)) {
            if error.downcast_ref::<ResourceError>().is_none() {
                messages.setup.books.borrow_mut().violations.push(format!(
                    "an outbox refuses its consumer, which lost nothing: {error}"
                ));
            }
            return self.lose_stream(messages, desk);
        }
        let mut state = self.state.borrow_mut();
        state.stream_count += 1;
        let id = RelayStream(state.stream_count);
        state.relay.on_database_met(welcome.resource);
        state.reconnect_us = RECONNECT_US.0;
        if let Some(stream) = &mut state.stream {
            stream.opened = Some(id);
            stream.heard_by = desk.clock.now() + SILENCE_US_MAX;
        }
        let now = Timestamp(desk.clock.now());
        state.relay.on_stream_opened(now, id);
    }

    fn on_answers(&self, messages: &Messages, desk: &Desk, answers: Vec<Answered>) {
        let mut state = self.state.borrow_mut();
        let Some(id) = state.stream.as_ref().and_then(|one| one.opened) else {
            return;
        };
        for answered in answers {
            let is_done = matches!(answered.answer, Answer::Applied | Answer::Duplicate);
            let Answered {
                position,
                fence,
                answer,
            } = answered;
            let now = Timestamp(desk.clock.now());
            match state.relay.on_answer(now, id, position, fence, answer) {
                Ok(()) if is_done => state.unwritten_count += 1,
                Ok(()) => {}
                Err(_) => messages.count("an answer that came too late"),
            }
        }
    }

    /// Takes from the core what it wants to send.
    fn give_orders(&self, messages: &Messages, desk: &Desk) {
        let now = Timestamp(desk.clock.now());
        let mut is_lost = false;
        {
            let mut state = self.state.borrow_mut();
            let State { relay, stream, .. } = &mut *state;
            let mut tell = |id: RelayStream, order: Order| {
                if let Some(one) = stream.as_mut().filter(|one| one.opened == Some(id)) {
                    one.orders.push_back(order);
                }
            };
            while let Some(send) = relay.poll_send(now) {
                tell(send.stream, Order::Send(send));
            }
            while let Some((id, watermark)) = relay.poll_watermark() {
                tell(id, Order::Watermark(watermark));
            }
            while let Some(id) = relay.poll_lost() {
                is_lost |= stream.as_ref().is_some_and(|one| one.opened == Some(id));
            }
        }
        if is_lost {
            messages.count("a consumer that answered nothing for too long");
            self.lose_stream(messages, desk);
        }
    }

    /// Sends what was ordered, in its order.
    fn send(self: &Rc<Self>, desk: &Rc<Desk>) {
        let mut state = self.state.borrow_mut();
        let Some(stream) = state
            .stream
            .as_mut()
            .filter(|one| !one.is_sending && !one.orders.is_empty())
        else {
            return;
        };
        stream.is_sending = true;
        let id = stream.id;
        let (own, desk_of_task) = (self.clone(), desk.clone());
        desk.spawn(async move {
            while let Some((sends, watermark)) = own.take_orders(id) {
                let found = own.queue.frames(sends).await;
                // Time passes between the read and the sending.
                let pause = desk_of_task.random(|random| random.between(1, 2_000));
                desk_of_task.clock.sleep(pause).await;
                let mut state = own.state.borrow_mut();
                let State { relay, stream, .. } = &mut *state;
                let Some(one) = stream.as_mut().filter(|one| one.id == id) else {
                    return;
                };
                let Ok(found) = found else {
                    // As the library does it: the stream ends, and another begins.
                    one.heard_by = 0;
                    if let Some(id) = one.opened.take() {
                        let now = Timestamp(desk_of_task.clock.now());
                        relay.on_stream_closed(now, id);
                    }
                    return;
                };
                for send in &found.dropped {
                    let now = Timestamp(desk_of_task.clock.now());
                    let _late = relay.on_dropped(now, send.stream, send.position, send.fence);
                }
                for frame in found.frames {
                    own.say(&desk_of_task, one, RelayFrame::Deliver(frame));
                }
                if let Some(watermark) = watermark {
                    own.say(&desk_of_task, one, RelayFrame::Watermark(watermark));
                }
            }
        });
    }

    fn take_orders(&self, stream: u64) -> Option<(Vec<Send>, Option<Watermark>)> {
        let mut state = self.state.borrow_mut();
        let one = state.stream.as_mut().filter(|one| one.id == stream)?;
        let mut sends = Vec::new();
        loop {
            match one.orders.pop_front() {
                Some(Order::Send(send)) => sends.push(send),
                Some(Order::Watermark(watermark)) => return Some((sends, Some(watermark))),
                None if sends.is_empty() => {
                    one.is_sending = false;
                    return None;
                }
                None => return Some((sends, None)),
            }
        }
    }

    // ---- the store ----

    /// Begins again with what the store has, if an operator's call has failed: it may be done all the same.
    fn keep_up(&self, messages: &Messages, desk: &Desk) {
        let is_due = {
            let state = self.state.borrow();
            state.is_broken && !state.is_reading && !state.is_settling
        };
        let Some(mut writer) = self.writer.try_lock().filter(|_| is_due) else {
            return;
        };
        let seed = desk.random(Random::next_u64);
        // The store has failed, and will be reopened.
        let Ok((relay, _)) = at_once(writer.begin(self.consumer.options.clone(), seed)) else {
            return;
        };
        messages.count("a relay that began again after an operator's call had failed");
        self.lose_stream(messages, desk);
        let mut state = self.state.borrow_mut();
        state.relay = relay;
        state.is_broken = false;
        state.unwritten_count = 0;
    }

    fn read(self: &Rc<Self>, desk: &Rc<Desk>) {
        let mut state = self.state.borrow_mut();
        if state.is_reading {
            return;
        }
        let Some(asked) = state.relay.poll_read() else {
            return;
        };
        state.is_reading = true;
        let (own, desk_of_task) = (self.clone(), desk.clone());
        desk.spawn(async move {
            let found = own.queue.find(&asked).await;
            let pause = desk_of_task.random(|random| random.between(1, 2_000));
            desk_of_task.clock.sleep(pause).await;
            match found {
                Ok(found) => own.state.borrow_mut().relay.on_rows(&found),
                Err(_) => {
                    own.state.borrow_mut().relay.on_read_failed();
                    desk_of_task.clock.sleep(RETRY_US).await;
                }
            }
            own.state.borrow_mut().is_reading = false;
        });
    }

    /// Writes the results of attempts: all that have gathered while the last write synced.
    fn settle(self: &Rc<Self>, messages: &Rc<Messages>, desk: &Rc<Desk>) {
        let mut state = self.state.borrow_mut();
        if state.is_settling {
            return;
        }
        let Some(settlement) = state.relay.poll_settlement() else {
            return;
        };
        state.is_settling = true;
        let (own, messages, desk_of_task) = (self.clone(), messages.clone(), desk.clone());
        desk.spawn(async move {
            let mut writer = own.writer.lock().await;
            desk_of_task.work_on_disk().await;
            let written = writer.settle(&settlement).await;
            desk_of_task.work_on_disk().await;
            match written {
                Ok(watermark) => {
                    let mut state = own.state.borrow_mut();
                    state.unwritten_count = state.unwritten_count.saturating_sub(settlement.delivered.len());
                    if !settlement.dead.is_empty() {
                        messages.count("a dead letter");
                    }
                    let now = Timestamp(desk_of_task.clock.now());
                    state.relay.on_settled(now, &settlement, watermark);
                }
                Err(_) => {
                    messages.count("results of a relay that could not be written at first");
                    own.state.borrow_mut().relay.on_settle_failed(settlement);
                    desk_of_task.clock.sleep(RETRY_US).await;
                }
            }
            own.state.borrow_mut().is_settling = false;
        });
    }

    /// Does what an operator says. Returns how many messages that concerned.
    pub(super) async fn operate(&self, desk: &Desk, operation: &Operation) -> Result<usize, ResourceError> {
        let mut writer = self.writer.lock().await;
        let done = writer.operate(operation).await;
        desk.work_on_disk().await;
        let mut state = self.state.borrow_mut();
        state.is_broken |= done.is_err();
        let (page, watermark) = done?;
        for (row, watermark) in page.rows.iter().map(row).zip(watermark) {
            let now = Timestamp(desk.clock.now());
            match operation.action {
                Action::Requeue => state.relay.on_requeued(now, &row, watermark),
                _ => state.relay.on_discarded(now, &row, watermark),
            }
        }
        Ok(page.rows.len())
    }
}
