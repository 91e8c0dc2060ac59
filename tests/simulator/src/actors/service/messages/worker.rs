//! Drives the real relay core for one consumer: its reads, writes and stream. This module makes no decisions.

use super::stream::{KEEPALIVE_TIMEOUT_US, KEEPALIVE_US, ReassemblyBuffer, StreamFrame};
use super::{ConsumerSetup, Messaging, RETRY_US, ServiceMessage};
use crate::actors::service::process_state::ProcessState;
use crate::actors::service::tasks::poll_ready;
use crate::schedule::Micros;
use futures::lock::Mutex;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use synod::outbox::simulation::{
    AdminAction, AdminOperation, ConsumerProgress, ConsumerQueue, QueueWriter, SimulatedOutbox, row,
};
use synod::resource::ResourceError;
use synod::stores::redb::RedbResource;
use synod_coordinator_core::random::Random;
use synod_participant_core::Timestamp;
use synod_participant_core::relay::{MAX_QUEUED_PER_KEY, Relay, RelayStream, SendCommand};
use synod_proto::ids::Position;
use synod_proto::message::{
    DeliveryResponse, DeliveryResult, InboxFrame, InboxWelcome, OutboxWatermark, RelayFrame,
};

/// Timeout for the consumer's welcome.
const WELCOME_US: Micros = 3_000_000;

/// Minimum and maximum backoff between connection attempts.
const RECONNECT_US: (Micros, Micros) = (50_000, 2_000_000);

enum OutboundItem {
    Send(SendCommand),
    Watermark(OutboxWatermark),
}

struct OutboundStream {
    id: u64,
    sent_count: u64,
    incoming: ReassemblyBuffer<InboxFrame>,
    /// The consumer's progress as it was known before this stream.
    progress: ConsumerProgress,
    /// Set once the welcome has been accepted.
    opened: Option<RelayStream>,
    outbound: VecDeque<OutboundItem>,
    is_sending: bool,
    /// Deadline for the next message from the peer.
    timeout_at: Micros,
    /// Time of the next keep-alive.
    keepalive_at: Micros,
}

struct RelayWorkerState {
    relay: Relay,
    stream: Option<OutboundStream>,
    stream_count: u64,
    reconnect_at: Micros,
    reconnect_us: Micros,
    is_reading: bool,
    is_settling: bool,
    /// An operator's call failed, but may still have taken effect.
    is_broken: bool,
    /// The highest watermark that the inbox has acknowledged in this run.
    confirmed_watermark: Position,
    /// Number of acknowledgements that are not yet on disk.
    unwritten_count: usize,
}

pub(super) struct SimConsumerWorker {
    consumer: ConsumerSetup,
    queue: ConsumerQueue,
    writer: Mutex<QueueWriter>,
    state: RefCell<RelayWorkerState>,
}

impl SimConsumerWorker {
    pub(super) fn new(
        consumer: &ConsumerSetup,
        (queue, writer, relay): (ConsumerQueue, QueueWriter, Relay),
    ) -> Rc<Self> {
        Rc::new(Self {
            consumer: consumer.clone(),
            queue,
            writer: Mutex::new(writer),
            state: RefCell::new(RelayWorkerState {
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

    pub(super) fn owns_stream(&self, stream: u64) -> bool {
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
        (!is_confirmed).then_some("an unacknowledged watermark")
    }

    pub(super) fn next_timeout(&self) -> Option<Micros> {
        let state = self.state.borrow();
        let of_stream = match &state.stream {
            None => Some(state.reconnect_at),
            Some(one) => {
                let breaks_at = one.incoming.breaks_at();
                breaks_at
                    .into_iter()
                    .chain([one.timeout_at, one.keepalive_at])
                    .min()
            }
        };
        let core = state.relay.next_timeout().map(|at| at.0);
        core.into_iter().chain(of_stream).min()
    }

    /// Makes all progress that is possible now.
    pub(super) fn pump(
        self: &Rc<Self>,
        messages: &Rc<Messaging>,
        process: &Rc<ProcessState>,
        outbox: &Rc<SimulatedOutbox<RedbResource>>,
    ) {
        let now = process.clock.now();
        let is_late = {
            let mut state = self.state.borrow_mut();
            if state.relay.next_timeout().is_some_and(|at| at.0 <= now) {
                state.relay.on_timeout(Timestamp(now));
            }
            match &state.stream {
                None => false,
                Some(one) => one.timeout_at <= now || one.incoming.breaks_at().is_some_and(|at| at <= now),
            }
        };
        if is_late {
            messages.count("relay stream broken");
            self.lose_stream(messages, process);
        }
        self.reload_if_broken(messages, process);
        self.connect(process, outbox);
        self.keep_alive(process);
        self.queue_outbound(messages, process);
        self.send(process);
        self.read(process);
        self.settle(messages, process);
        let count = self.state.borrow().relay.counts().0;
        if count > self.max_count() {
            let text = format!("a relay holds {count} messages in memory");
            messages.setup.history.borrow_mut().violations.push(text);
        }
    }

    /// Returns the maximum number of messages that the relay may hold in memory (A20). Per topic, these are
    /// its window, one message per waiting key, and those from one read or requeued out of order.
    fn max_count(&self) -> usize {
        let options = &self.consumer.options;
        let of_topic = options.max_topic_window_size + options.max_waiting_keys + MAX_QUEUED_PER_KEY;
        self.consumer.topics.len() * of_topic
    }

    // ---- stream ----

    fn connect(&self, process: &ProcessState, outbox: &SimulatedOutbox<RedbResource>) {
        let mut state = self.state.borrow_mut();
        let now = process.clock.now();
        if state.stream.is_some() || state.reconnect_at > now {
            return;
        }
        let Ok(progress) = poll_ready(self.queue.progress()) else {
            state.reconnect_at = now + RETRY_US;
            return;
        };
        let id = process.next();
        let mut stream = OutboundStream {
            id,
            sent_count: 0,
            incoming: ReassemblyBuffer::default(),
            progress,
            opened: None,
            outbound: VecDeque::new(),
            is_sending: false,
            timeout_at: now + WELCOME_US,
            keepalive_at: now + KEEPALIVE_US,
        };
        let hello = outbox.hello(&self.consumer.name);
        self.send_frame(process, &mut stream, RelayFrame::Hello(hello));
        state.stream = Some(stream);
    }

    fn keep_alive(&self, process: &ProcessState) {
        let mut state = self.state.borrow_mut();
        let now = process.clock.now();
        let Some(stream) = state.stream.as_mut().filter(|one| one.keepalive_at <= now) else {
            return;
        };
        stream.keepalive_at = now + KEEPALIVE_US;
        if stream.opened.is_some() {
            let alive = ServiceMessage::StreamAlive {
                stream: stream.id,
                count: stream.sent_count,
                is_to_inbox: true,
            };
            process.send(self.consumer.to, alive);
        }
    }

    pub(super) fn on_alive(&self, process: &ProcessState, count: u64) {
        let mut state = self.state.borrow_mut();
        let now = process.clock.now();
        if let Some(stream) = state.stream.as_mut().filter(|one| one.opened.is_some()) {
            stream.incoming.expect(now, count);
            stream.timeout_at = now + KEEPALIVE_TIMEOUT_US;
        }
    }

    fn send_frame(&self, process: &ProcessState, stream: &mut OutboundStream, frame: RelayFrame) {
        let message = ServiceMessage::Frame {
            stream: stream.id,
            number: stream.sent_count,
            frame: StreamFrame::ToInbox(frame),
        };
        stream.sent_count += 1;
        process.send(self.consumer.to, message);
    }

    /// Closes the stream and notifies the peer, if the network permits.
    pub(super) fn lose_stream(&self, messages: &Messaging, process: &ProcessState) {
        let mut state = self.state.borrow_mut();
        let Some(stream) = state.stream.take() else { return };
        if let Some(id) = stream.opened {
            let now = Timestamp(process.clock.now());
            state.relay.on_stream_closed(now, id);
            messages.count("relay stream closed");
        }
        let lost = ServiceMessage::StreamLost {
            stream: stream.id,
            is_to_inbox: true,
        };
        process.send(self.consumer.to, lost);
        let wait = state.reconnect_us / 2 + process.random(|random| random.between(0, RECONNECT_US.0));
        state.reconnect_at = process.clock.now() + wait;
        state.reconnect_us = (state.reconnect_us * 2).min(RECONNECT_US.1);
    }

    pub(super) fn on_frame(
        &self,
        messages: &Messaging,
        process: &ProcessState,
        (stream, number): (u64, u64),
        frame: InboxFrame,
    ) {
        let ready = {
            let mut state = self.state.borrow_mut();
            let Some(one) = state.stream.as_mut().filter(|one| one.id == stream) else {
                return;
            };
            one.incoming.take(process.clock.now(), number, frame)
        };
        for frame in ready {
            match frame {
                InboxFrame::Welcome(welcome) => self.on_welcome(messages, process, &welcome),
                InboxFrame::Responses(responses) => self.on_responses(messages, process, responses),
                InboxFrame::WatermarkAcked(watermark) => {
                    messages.count("watermark acknowledged");
                    let mut state = self.state.borrow_mut();
                    state.confirmed_watermark = watermark;
                    let id = state.stream.as_ref().and_then(|one| one.opened);
                    if let Some(id) = id {
                        state.relay.on_watermark_acked(id, watermark);
                    }
                }
            }
        }
    }

    fn on_welcome(&self, messages: &Messaging, process: &ProcessState, welcome: &InboxWelcome) {
        let progress = self.state.borrow().stream.as_ref().map(|one| one.progress);
        let Some(progress) = progress else { return };
        if let Err(error) = poll_ready(self.queue.check(progress, welcome)) {
            if error.downcast_ref::<ResourceError>().is_none() {
                messages.setup.history.borrow_mut().violations.push(format!(
                    "an outbox rejected its consumer, which lost no data: {error}"
                ));
            }
            return self.lose_stream(messages, process);
        }
        let mut state = self.state.borrow_mut();
        state.stream_count += 1;
        let id = RelayStream(state.stream_count);
        state.relay.on_consumer_identified(welcome.resource);
        state.reconnect_us = RECONNECT_US.0;
        if let Some(stream) = &mut state.stream {
            stream.opened = Some(id);
            stream.timeout_at = process.clock.now() + KEEPALIVE_TIMEOUT_US;
        }
        let now = Timestamp(process.clock.now());
        state.relay.on_stream_opened(now, id);
    }

    fn on_responses(&self, messages: &Messaging, process: &ProcessState, responses: Vec<DeliveryResponse>) {
        let mut state = self.state.borrow_mut();
        let Some(id) = state.stream.as_ref().and_then(|one| one.opened) else {
            return;
        };
        for response in responses {
            let is_done = matches!(
                response.result,
                DeliveryResult::Applied | DeliveryResult::Duplicate
            );
            let DeliveryResponse {
                position,
                send_id,
                result,
            } = response;
            let now = Timestamp(process.clock.now());
            match state.relay.on_response(now, id, position, send_id, result) {
                Ok(()) if is_done => state.unwritten_count += 1,
                Ok(()) => {}
                Err(_) => messages.count("late response"),
            }
        }
    }

    /// Moves the core's pending sends to the stream's queue.
    fn queue_outbound(&self, messages: &Messaging, process: &ProcessState) {
        let now = Timestamp(process.clock.now());
        let mut is_lost = false;
        {
            let mut state = self.state.borrow_mut();
            let RelayWorkerState { relay, stream, .. } = &mut *state;
            let mut enqueue = |id: RelayStream, order: OutboundItem| {
                if let Some(one) = stream.as_mut().filter(|one| one.opened == Some(id)) {
                    one.outbound.push_back(order);
                }
            };
            while let Some(send) = relay.poll_send(now) {
                enqueue(send.stream, OutboundItem::Send(send));
            }
            while let Some((id, watermark)) = relay.poll_watermark() {
                enqueue(id, OutboundItem::Watermark(watermark));
            }
            while let Some(id) = relay.poll_timed_out() {
                is_lost |= stream.as_ref().is_some_and(|one| one.opened == Some(id));
            }
        }
        if is_lost {
            messages.count("consumer unresponsive");
            self.lose_stream(messages, process);
        }
    }

    /// Sends the queued items in order.
    fn send(self: &Rc<Self>, process: &Rc<ProcessState>) {
        let mut state = self.state.borrow_mut();
        let Some(stream) = state
            .stream
            .as_mut()
            .filter(|one| !one.is_sending && !one.outbound.is_empty())
        else {
            return;
        };
        stream.is_sending = true;
        let id = stream.id;
        let (own, task_process) = (self.clone(), process.clone());
        process.spawn(async move {
            while let Some((sends, watermark)) = own.take_outbound(id) {
                let found = own.queue.frames(sends).await;
                // Time passes between the read and the sending.
                let pause = task_process.random(|random| random.between(1, 2_000));
                task_process.clock.sleep(pause).await;
                let mut state = own.state.borrow_mut();
                let RelayWorkerState { relay, stream, .. } = &mut *state;
                let Some(one) = stream.as_mut().filter(|one| one.id == id) else {
                    return;
                };
                let Ok(found) = found else {
                    // As in the library, close the stream and reconnect.
                    one.timeout_at = 0;
                    if let Some(id) = one.opened.take() {
                        let now = Timestamp(task_process.clock.now());
                        relay.on_stream_closed(now, id);
                    }
                    return;
                };
                for send in &found.dropped {
                    let now = Timestamp(task_process.clock.now());
                    let _late = relay.on_dropped(now, send.stream, send.position, send.send_id);
                }
                for frame in found.frames {
                    own.send_frame(&task_process, one, RelayFrame::Deliver(frame));
                }
                if let Some(watermark) = watermark {
                    own.send_frame(&task_process, one, RelayFrame::Watermark(watermark));
                }
            }
        });
    }

    fn take_outbound(&self, stream: u64) -> Option<(Vec<SendCommand>, Option<OutboxWatermark>)> {
        let mut state = self.state.borrow_mut();
        let one = state.stream.as_mut().filter(|one| one.id == stream)?;
        let mut sends = Vec::new();
        loop {
            match one.outbound.pop_front() {
                Some(OutboundItem::Send(send)) => sends.push(send),
                Some(OutboundItem::Watermark(watermark)) => return Some((sends, Some(watermark))),
                None if sends.is_empty() => {
                    one.is_sending = false;
                    return None;
                }
                None => return Some((sends, None)),
            }
        }
    }

    // ---- database ----

    /// Reloads the relay from the database after an operator's call has failed, since the call may still have
    /// taken effect.
    fn reload_if_broken(&self, messages: &Messaging, process: &ProcessState) {
        let is_due = {
            let state = self.state.borrow();
            state.is_broken && !state.is_reading && !state.is_settling
        };
        let Some(mut writer) = self.writer.try_lock().filter(|_| is_due) else {
            return;
        };
        let seed = process.random(Random::next_u64);
        // The database has failed and will be reopened.
        let Ok((relay, _)) = poll_ready(writer.begin(self.consumer.options.clone(), seed)) else {
            return;
        };
        messages.count("relay reloaded after a failed operator call");
        self.lose_stream(messages, process);
        let mut state = self.state.borrow_mut();
        state.relay = relay;
        state.is_broken = false;
        state.unwritten_count = 0;
    }

    fn read(self: &Rc<Self>, process: &Rc<ProcessState>) {
        let mut state = self.state.borrow_mut();
        if state.is_reading {
            return;
        }
        let Some(query) = state.relay.poll_read() else {
            return;
        };
        state.is_reading = true;
        let (own, task_process) = (self.clone(), process.clone());
        process.spawn(async move {
            let found = own.queue.find(&query).await;
            let pause = task_process.random(|random| random.between(1, 2_000));
            task_process.clock.sleep(pause).await;
            match found {
                Ok(found) => own.state.borrow_mut().relay.on_rows(&found),
                Err(_) => {
                    own.state.borrow_mut().relay.on_read_failed();
                    task_process.clock.sleep(RETRY_US).await;
                }
            }
            own.state.borrow_mut().is_reading = false;
        });
    }

    /// Writes the results of all delivery attempts that accumulated during the previous sync.
    fn settle(self: &Rc<Self>, messages: &Rc<Messaging>, process: &Rc<ProcessState>) {
        let mut state = self.state.borrow_mut();
        if state.is_settling {
            return;
        }
        let Some(settlement) = state.relay.poll_acks() else {
            return;
        };
        state.is_settling = true;
        let (own, messages, task_process) = (self.clone(), messages.clone(), process.clone());
        process.spawn(async move {
            let mut writer = own.writer.lock().await;
            task_process.disk_latency().await;
            let written = writer.settle(&settlement).await;
            task_process.disk_latency().await;
            match written {
                Ok(watermark) => {
                    let mut state = own.state.borrow_mut();
                    state.unwritten_count = state.unwritten_count.saturating_sub(settlement.delivered.len());
                    if !settlement.dead.is_empty() {
                        messages.count("dead letter");
                    }
                    let now = Timestamp(task_process.clock.now());
                    state.relay.on_acks_written(now, &settlement, watermark);
                }
                Err(_) => {
                    messages.count("relay results write failed");
                    own.state.borrow_mut().relay.on_acks_write_failed(settlement);
                    task_process.clock.sleep(RETRY_US).await;
                }
            }
            own.state.borrow_mut().is_settling = false;
        });
    }

    /// Executes an operator's command. Returns the number of affected messages.
    pub(super) async fn operate(
        &self,
        process: &ProcessState,
        operation: &AdminOperation,
    ) -> Result<usize, ResourceError> {
        let mut writer = self.writer.lock().await;
        let done = writer.operate(operation).await;
        process.disk_latency().await;
        let mut state = self.state.borrow_mut();
        state.is_broken |= done.is_err();
        let (page, watermark) = done?;
        for (row, watermark) in page.rows.iter().map(row).zip(watermark) {
            let now = Timestamp(process.clock.now());
            match operation.action {
                AdminAction::Requeue => state.relay.on_requeued(now, &row, watermark),
                _ => state.relay.on_discarded(now, &row, watermark),
            }
        }
        Ok(page.rows.len())
    }
}
