//! The worker of one consumer: moves messages and answers between the store, the streams and the core, which decides.
//!
//! All relays of the process share the worker of a consumer, so that a message is on one stream at a time. Two tasks
//! read rows for the core and write its results. Answers from a stream go into the core, under a lock, and its orders
//! to the streams.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use synod_participant_core::Timestamp;
use synod_participant_core::relay::{MAX_WAITING_KEYS, Relay, RelayStream, SendCommand};
use synod_proto::ids::{Position, ResourceId, SendId};
use synod_proto::message::{DeliveryResponse, InboxWelcome, OutboxWatermark};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::admin_ops::AdminAction;
use super::queue::{ConsumerQueue, row, wrong_database_error};
use super::readmission::{Readmission, ReadmissionGeneration};
use super::store::QueuedMessage;
use super::supervisor::supervise;
use super::worker_storage;
use super::{Consumer, RelayOwnership, SharedQueueWriter};
use crate::error::BoxError;
use crate::resource::ResourceIdentity;

/// What a worker orders a stream to send.
#[derive(Debug)]
pub(super) enum StreamCommand {
    Send(SendCommand),
    Watermark(OutboxWatermark),
}

/// A stream, as its relay holds it.
pub(super) struct StreamReceivers {
    pub(super) stream: RelayStream,
    pub(super) commands: mpsc::UnboundedReceiver<StreamCommand>,
    /// Says why the stream is to end. Separate from the orders, which are not read while the transport is full.
    pub(super) end: oneshot::Receiver<&'static str>,
}

/// A stream, as its worker holds it.
pub(super) struct StreamSenders {
    commands: mpsc::UnboundedSender<StreamCommand>,
    end: Option<oneshot::Sender<&'static str>>,
}

impl StreamSenders {
    fn end(&mut self, reason: &'static str) {
        if let Some(end) = self.end.take() {
            // A stream that has just ended says so itself.
            let _ = end.send(reason);
        }
    }
}

pub(super) struct ConsumerWorker {
    pub(super) queue: ConsumerQueue,
    pub(super) identity: ResourceIdentity,
    pub(super) consumer: Consumer,
    state: Mutex<WorkerState>,
    pub(super) writer: SharedQueueWriter,
    pub(super) ownership: RelayOwnership,
    /// While this is `false` the core is not used: it is to be built from the store, see `restart.rs`.
    pub(super) is_initialized: watch::Sender<bool>,
    pub(super) started: Instant,
    pub(super) to_read: Notify,
    pub(super) to_settle: Notify,
}

pub(super) struct WorkerState {
    pub(super) relay: Relay,
    pub(super) streams: BTreeMap<RelayStream, StreamSenders>,
    stream_count: u64,
    /// The consumer's database, once it is known.
    pub(super) resource: Option<ResourceId>,
    pub(super) readmission: Readmission,
    /// Why there is no stream; empty while there is one.
    pub(super) last_error: String,
    /// Why the store cannot be read, and why it cannot be written; empty while it can.
    pub(super) read_error: String,
    pub(super) write_error: String,
}

const NO_RELAY: &str = "no relay is connected";

impl WorkerState {
    /// Ends all streams, and returns them, for the core to be told.
    pub(super) fn end_streams(&mut self, reason: &'static str) -> Vec<RelayStream> {
        let mut ended = std::mem::take(&mut self.streams);
        for stream in ended.values_mut() {
            stream.end(reason);
        }
        if !ended.is_empty() {
            NO_RELAY.clone_into(&mut self.last_error);
        }
        ended.into_keys().collect()
    }
}

impl ConsumerWorker {
    /// Its core begins when this process relays.
    pub(super) fn new(
        queue: ConsumerQueue,
        writer: &SharedQueueWriter,
        identity: ResourceIdentity,
        consumer: &Consumer,
        ownership: RelayOwnership,
    ) -> Self {
        Self {
            queue,
            identity,
            consumer: consumer.clone(),
            state: Mutex::new(WorkerState {
                relay: Relay::new(
                    consumer.options.clone(),
                    0,
                    SendId(0),
                    Position(0),
                    OutboxWatermark::default(),
                ),
                streams: BTreeMap::new(),
                stream_count: 0,
                resource: None,
                readmission: Readmission::default(),
                last_error: NO_RELAY.to_owned(),
                read_error: String::new(),
                write_error: String::new(),
            }),
            writer: writer.clone(),
            ownership,
            is_initialized: watch::Sender::new(false),
            started: Instant::now(),
            to_read: Notify::new(),
            to_settle: Notify::new(),
        }
    }

    pub(super) fn start(worker: &Arc<Self>) -> [JoinHandle<()>; 2] {
        [
            Self::spawn(worker, worker_storage::read_rows, |state| &mut state.read_error),
            Self::spawn(worker, worker_storage::settle, |state| &mut state.write_error),
        ]
    }

    fn spawn<Fut: Future<Output = ()> + std::marker::Send + 'static>(
        worker: &Arc<Self>,
        task: fn(Arc<Self>) -> Fut,
        last_error: fn(&mut WorkerState) -> &mut String,
    ) -> JoinHandle<()> {
        let (run, observer) = (worker.clone(), worker.clone());
        let notify = move |panic| observer.on_task_panicked(last_error, panic);
        tokio::spawn(supervise(move || task(run.clone()), notify))
    }

    pub(super) fn is_subscribed(&self, topic: &str) -> bool {
        self.consumer.topics.contains(topic)
    }

    fn now(&self) -> Timestamp {
        Timestamp::default().plus_duration(self.started.elapsed())
    }

    pub(super) fn state(&self) -> MutexGuard<'_, WorkerState> {
        self.state.lock().unwrap_or_else(|poisoned| {
            self.state.clear_poison();
            self.reset();
            poisoned.into_inner()
        })
    }

    /// Steps the core, and passes its orders on to the streams.
    pub(super) fn step(&self, step: impl FnOnce(&mut Relay, Timestamp)) {
        let now = self.now();
        let mut state = self.state();
        if !*self.is_initialized.borrow() {
            return;
        }
        let WorkerState { relay, streams, .. } = &mut *state;
        step(relay, now);
        let notify = |stream: RelayStream, what: StreamCommand| {
            // A stream that has just ended says so itself.
            if let Some(stream) = streams.get(&stream) {
                let _ = stream.commands.send(what);
            }
        };
        while let Some(send) = relay.poll_send(now) {
            notify(send.stream, StreamCommand::Send(send));
        }
        while let Some((stream, watermark)) = relay.poll_watermark() {
            notify(stream, StreamCommand::Watermark(watermark));
        }
        while let Some(stream) = relay.poll_timed_out() {
            if let Some(stream) = streams.get_mut(&stream) {
                stream.end("the consumer has answered nothing for too long");
            }
        }
        drop(state);
        self.to_read.notify_one();
        self.to_settle.notify_one();
    }

    // ---- what streams tell ----

    /// Keeps an open stream, unless another database than this one is known for the consumer, or an operator has
    /// readmitted the consumer since the stream `began`.
    pub(super) fn open_stream(
        &self,
        began: ReadmissionGeneration,
        welcome: &InboxWelcome,
    ) -> Result<StreamReceivers, BoxError> {
        // The core bounds what is in flight on one stream, and with that this channel.
        let (commands, receiver) = mpsc::unbounded_channel();
        let (end, ended) = oneshot::channel();
        let stream = {
            let mut state = self.state();
            if !state.readmission.admits(began) {
                return Err("the consumer was readmitted while it was asked for its database".into());
            }
            match state.resource {
                Some(known) if known != welcome.resource => {
                    return Err(wrong_database_error(&self.consumer.name, welcome, known));
                }
                Some(_) => {}
                None => {
                    state.resource = Some(welcome.resource);
                    state.relay.on_consumer_identified(welcome.resource);
                }
            }
            state.stream_count += 1;
            let stream = RelayStream(state.stream_count);
            let end = Some(end);
            state.streams.insert(stream, StreamSenders { commands, end });
            state.last_error.clear();
            stream
        };
        self.step(|relay, now| relay.on_stream_opened(now, stream));
        Ok(StreamReceivers {
            stream,
            commands: receiver,
            end: ended,
        })
    }

    pub(super) fn close_stream(&self, stream: RelayStream) {
        {
            let mut state = self.state();
            state.streams.remove(&stream);
            if state.streams.is_empty() && state.last_error.is_empty() {
                NO_RELAY.clone_into(&mut state.last_error);
            }
        }
        self.step(|relay, now| relay.on_stream_closed(now, stream));
    }

    pub(super) fn on_responses(&self, stream: RelayStream, responses: Vec<DeliveryResponse>) {
        self.step(|relay, now| {
            for response in responses {
                let DeliveryResponse {
                    position,
                    send_id,
                    result,
                } = response;
                if let Err(ignored) = relay.on_response(now, stream, position, send_id, result) {
                    tracing::debug!(%position, ?ignored, "an answer came too late");
                }
            }
        });
    }

    pub(super) fn on_watermark_reached(&self, stream: RelayStream, watermark: Position) {
        self.step(|relay, _| relay.on_watermark_acked(stream, watermark));
    }

    pub(super) fn on_published(&self) {
        self.step(|relay, _| relay.on_published());
    }

    /// What an operator did to these messages, which is on disk.
    pub(super) fn on_admin_action(
        &self,
        action: AdminAction,
        messages: &[QueuedMessage],
        watermark: &OutboxWatermark,
    ) {
        self.step(|relay, now| {
            for row in messages.iter().map(row) {
                match action {
                    AdminAction::Requeue => relay.on_requeued(now, &row, watermark.clone()),
                    _ if row.is_dead => relay.on_discarded(now, &row, watermark.clone()),
                    // The core learns this from the store when the message is to be sent.
                    _ => {}
                }
            }
        });
    }

    /// These messages are not in the queue any more.
    pub(super) fn on_dropped(&self, sends: &[SendCommand]) {
        self.step(|relay, now| {
            for send in sends {
                if let Err(ignored) = relay.on_dropped(now, send.stream, send.position, send.send_id) {
                    tracing::debug!(position = %send.position, ?ignored, "it was not in flight any more");
                }
            }
        });
    }

    /// Notes for the operator why the store fails; an empty text when it works again.
    pub(super) fn set_store_error(
        &self,
        last_error: impl FnOnce(&mut WorkerState) -> &mut String,
        now: String,
    ) {
        let mut state = self.state();
        let last_error = last_error(&mut state);
        if *last_error != now {
            if !now.is_empty() {
                tracing::warn!(consumer = %self.consumer.name, last_error = %now, "the outbox's store fails");
            }
            *last_error = now;
        }
    }

    /// Notes for the operator why no stream is open.
    pub(super) fn set_last_error(&self, last_error: String) {
        let mut state = self.state();
        if state.streams.is_empty() && state.last_error != last_error {
            tracing::warn!(consumer = %self.consumer.name, %last_error, "the consumer gets no messages");
            state.last_error = last_error;
        }
    }

    /// Why nothing is sent, or not all.
    pub(super) fn last_error(&self) -> String {
        let state = self.state();
        for last_error in [&state.write_error, &state.read_error, &state.last_error] {
            if !last_error.is_empty() {
                return last_error.clone();
            }
        }
        let full = state.relay.full_topics();
        if full.is_empty() {
            return String::new();
        }
        let full: Vec<_> = full.iter().map(|topic| String::from_utf8_lossy(topic)).collect();
        format!(
            "no new keys of the topic {} are sent: {MAX_WAITING_KEYS} of its keys wait for their next attempt or an operator; see \
             the reasons of its messages",
            full.join(", ")
        )
    }

    /// The first message that has failed or was rejected for long.
    pub(super) fn failing(&self) -> Option<Position> {
        self.state().relay.failing()
    }
}
