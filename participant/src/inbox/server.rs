//! The inbox's gRPC service: streams from relays, the core that orders what they bring, and the tasks that apply it.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use synod_participant_core::inbox as core;
use synod_participant_core::inbox::{InboxStream, Origin, Refused, Ticket};
use synod_proto::ids::Position;
use synod_proto::limits::{DELIVERY_COUNT_MAX, MESSAGE_BYTES_MAX};
use synod_proto::message::{Answer, Answered, Delivery, Hello, InboxFrame, RelayFrame, Welcome};
use synod_proto::v1;
use synod_proto::v1::messages_server::{Messages, MessagesServer};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::Inbox;
use super::apply::{Applied, Overdue};
use super::store::InboxTables;
use crate::outbox::store::{header_bytes, name, split_name};

/// How many answers may wait for the transport of one stream. Above that handlers' tasks wait.
const ANSWER_COUNT_MAX: usize = 1024;

/// The most streams at once.
const STREAM_COUNT_MAX: usize = 1024;

/// How long a cancelled handler may take to reach an await point, before new deliveries of its key are refused.
const ABORT_TIME: Duration = Duration::from_secs(1);

/// A delivery that took at most this long was quick.
const QUICK: Duration = Duration::from_millis(50);

/// Applies deliveries of one origin, unless they took effect before. The handler of each may run for the given time.
pub(super) type Apply =
    Arc<dyn Fn(Origin, Vec<Delivery>, Duration) -> BoxFuture<'static, Applied> + Send + Sync>;

pub(super) struct Shared {
    pub(super) tables: Arc<dyn InboxTables>,
    /// The names of this consumer; if empty, any name is right.
    names: BTreeSet<String>,
    pub(super) handlers: BTreeMap<String, Apply>,
    handler_timeout: Duration,
    state: Mutex<State>,
    closing: CancellationToken,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) core: core::Inbox,
    waiting: BTreeMap<Ticket, Waiting>,
    pub(super) streams: BTreeMap<InboxStream, Origin>,
    stream_count: u64,
    /// Origins whose rows are being deleted: no stream of them may open.
    pub(super) forgotten: BTreeSet<Origin>,
}

struct Waiting {
    origin: Origin,
    apply: Apply,
    delivery: Delivery,
    answers: mpsc::Sender<InboxFrame>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.tables.close();
    }
}

impl Shared {
    /// `tables` were opened for this inbox.
    pub(super) fn new(
        tables: Arc<dyn InboxTables>,
        names: BTreeSet<String>,
        handlers: BTreeMap<String, Apply>,
        handler_timeout: Duration,
    ) -> Self {
        Self {
            tables,
            names,
            handlers,
            handler_timeout,
            state: Mutex::default(),
            closing: CancellationToken::new(),
        }
    }

    pub(super) fn close(&self) {
        self.closing.cancel();
    }

    pub(super) fn counts(&self) -> (usize, usize) {
        self.state().core.counts()
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state
            .lock()
            .expect("no code panics while it holds the inbox")
    }

    /// Takes a delivery, which runs after [`start_ready`](Self::start_ready), or answers why not.
    fn take(
        self: &Arc<Self>,
        stream: InboxStream,
        origin: &Origin,
        delivery: Delivery,
        answers: &mpsc::Sender<InboxFrame>,
    ) -> Option<Answered> {
        let Some(apply) = self.handlers.get(&delivery.topic) else {
            let text = format!(
                "no handler for the topic `{}`: add one to the inbox",
                delivery.topic
            );
            return Some(answered(&delivery, Answer::busy(text)));
        };
        let key = name(&delivery.topic, &delivery.key);
        let (topic, _) = split_name(&key);
        let byte_count = delivery.body.len() + delivery.key.len() + header_bytes(&delivery.headers);
        let mut state = self.state();
        let taken = state
            .core
            .on_delivery(stream, origin, &topic, &key, delivery.fence, byte_count);
        match taken {
            Err(Refused::Stale) => Some(answered(&delivery, Answer::Stale)),
            Err(Refused::Busy) => Some(answered(&delivery, Answer::busy("too many messages are waiting"))),
            Err(Refused::Overdue) => Some(answered(&delivery, still_runs())),
            Ok(ticket) => {
                let waiting = Waiting {
                    origin: origin.clone(),
                    apply: apply.clone(),
                    delivery,
                    answers: answers.clone(),
                };
                state.waiting.insert(ticket, waiting);
                None
            }
        }
    }

    /// Starts what may run.
    fn start_ready(self: &Arc<Self>) {
        loop {
            let mut group: Vec<_> = {
                let mut state = self.state();
                let tickets = state.core.poll_start().into_iter();
                let running = tickets.map(|ticket| {
                    let running = Running {
                        shared: self.clone(),
                        ticket,
                        is_quick: false,
                    };
                    (
                        running,
                        state.waiting.remove(&ticket).expect("what has a ticket waits"),
                    )
                });
                running.collect()
            };
            if group.is_empty() {
                return;
            }
            group.sort_unstable_by_key(|(_, waiting)| waiting.delivery.position);
            // Not under the lock: a runtime that shuts down drops the task at once, which takes the lock.
            start(group);
        }
    }
}

/// Whether this outbox may deliver here at all.
pub(super) async fn admit(
    tables: &dyn InboxTables,
    names: &BTreeSet<String>,
    hello: &Hello,
) -> Result<Welcome, Status> {
    if !names.is_empty() && !names.contains(&hello.consumer) {
        let ours: Vec<_> = names.iter().map(String::as_str).collect();
        return Err(Status::failed_precondition(format!(
            "this is the inbox of {}, and the messages are for `{}`: mend the consumer's address",
            ours.join(", "),
            hello.consumer
        )));
    }
    let identity = tables.identity().await?;
    if let (Some(ours), Some(theirs)) = (identity.lineage, hello.lineage)
        && ours != theirs
    {
        return Err(Status::failed_precondition(format!(
            "the outbox belongs to coordinator {theirs}, and this consumer to {ours}: mend the address, or bind the database that was left \
             behind to the other one's coordinator, with `synod-rebind`"
        )));
    }
    let (mut watermark, mut highest_applied, mut other) = (Position(0), Position(0), None);
    let mut after = Origin {
        source: hello.source,
        consumer: String::new(),
    };
    while let Some(origin) = tables.origins(Some(&after), 1).await?.pop()
        && origin.source == hello.source
    {
        after.consumer.clone_from(&origin.consumer);
        if origin.consumer == hello.consumer {
            (watermark, highest_applied) = (origin.watermark, origin.highest_applied);
        } else if origin.highest_applied > Position(0) {
            other = Some(origin.consumer);
        }
    }
    if let Some(other) = other.filter(|_| names.is_empty() && highest_applied == Position(0)) {
        return Err(is_second_name(&other, &hello.consumer));
    }
    Ok(Welcome {
        resource: identity.resource,
        watermark,
        highest_applied,
    })
}

fn is_second_name(first: &str, second: &str) -> Status {
    Status::failed_precondition(format!(
        "this inbox takes messages of this outbox as `{first}`, and these are for `{second}`: a message for both would take effect twice. \
         Name the inbox, with `InboxBuilder::name`; with both names if both are its own"
    ))
}

/// A delivery that runs. Dropping this lets the next delivery of its key run.
struct Running {
    shared: Arc<Shared>,
    ticket: Ticket,
    is_quick: bool,
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        state.core.on_finished(self.ticket, self.is_quick);
    }
}

impl Running {
    /// Ends the delivery, and starts those that may run now.
    fn end(self) {
        let shared = self.shared.clone();
        drop(self);
        shared.start_ready();
    }

    /// Keeps the key closed until a handler that has run out of its time has ended: it must not run beside the next
    /// attempt. If that takes long, the waiting deliveries of the key are refused.
    async fn end_after(self, mut task: Overdue) {
        if tokio::time::timeout(ABORT_TIME, &mut task).await.is_ok() {
            return self.end();
        }
        let void: Vec<_> = {
            let mut state = self.shared.state();
            let void = state.core.on_overdue(self.ticket);
            void.iter()
                .filter_map(|ticket| state.waiting.remove(ticket))
                .collect()
        };
        for Waiting {
            delivery, answers, ..
        } in void
        {
            let answered = answered(&delivery, still_runs());
            let _ = answers.send(InboxFrame::Answers(vec![answered])).await;
        }
        let _ = task.await;
        self.end();
    }
}

/// Runs deliveries in a task that goes on if the stream breaks.
fn start(group: Vec<(Running, Waiting)>) {
    // Boxed, since `run` starts what is left over of a group by this function again.
    let running: BoxFuture<'static, ()> = Box::pin(run(group));
    tokio::spawn(running);
}

/// Runs deliveries in one local transaction. Those without an answer after that run again, each in one of its own.
async fn run(group: Vec<(Running, Waiting)>) {
    let (running, first) = &group[0];
    let (shared, origin, apply) = (running.shared.clone(), first.origin.clone(), first.apply.clone());
    let deliveries: Vec<_> = group
        .iter()
        .map(|(_, waiting)| waiting.delivery.clone())
        .collect();
    let (count, begun) = (u32::try_from(group.len()).unwrap_or(u32::MAX), Instant::now());
    let Applied { answers, mut overdue } = apply(origin, deliveries, shared.handler_timeout).await;
    let is_quick = begun.elapsed() <= QUICK * count;
    let mut all_answered = Vec::with_capacity(group.len());
    for ((mut running, waiting), answer) in group.into_iter().zip(answers) {
        let Some(answer) = answer else {
            start(vec![(running, waiting)]);
            continue;
        };
        let Waiting {
            origin,
            delivery,
            answers,
            ..
        } = waiting;
        if let Answer::Failed { text } = &answer {
            tracing::warn!(position = %delivery.position, source = %origin.source, reason = %text, "a message was not applied");
        }
        running.is_quick = is_quick && matches!(answer, Answer::Applied | Answer::Duplicate);
        match overdue.take() {
            None => drop(running),
            // The answer does not wait for it.
            Some(task) => drop(tokio::spawn(running.end_after(task))),
        }
        all_answered.push((answers, answered(&delivery, answer)));
    }
    shared.start_ready();
    for (answers, answer) in all_answered {
        // If the stream is gone, the relay sends the message again on the next one.
        let _ = answers.send(InboxFrame::Answers(vec![answer])).await;
    }
}

fn answered(delivery: &Delivery, answer: Answer) -> Answered {
    Answered {
        position: delivery.position,
        fence: delivery.fence,
        answer,
    }
}

/// The answer to a message whose key is closed by an overdue handler.
fn still_runs() -> Answer {
    Answer::busy("an earlier attempt's handler was told to end and still runs: does it block its thread?")
}

/// A stream that is open.
struct OpenStream {
    shared: Arc<Shared>,
    id: InboxStream,
    origin: Origin,
}

impl OpenStream {
    #[allow(clippy::result_large_err, reason = "gRPC's own error type")]
    fn open(shared: &Arc<Shared>, origin: Origin) -> Result<Self, Status> {
        let mut state = shared.state();
        if state.streams.len() >= STREAM_COUNT_MAX {
            return Err(Status::resource_exhausted(format!(
                "the inbox serves at most {STREAM_COUNT_MAX} streams"
            )));
        }
        if state.forgotten.contains(&origin) {
            return Err(Status::unavailable(
                "an operator's `forget` of this outbox still runs: try again",
            ));
        }
        state.stream_count += 1;
        let id = InboxStream(state.stream_count);
        state.streams.insert(id, origin.clone());
        drop(state);
        Ok(Self {
            shared: shared.clone(),
            id,
            origin,
        })
    }

    /// Another name under which the same outbox had connected before this stream.
    fn earlier_name(&self) -> Option<String> {
        let state = self.shared.state();
        let mut earlier = state.streams.range(..self.id).map(|(_, origin)| origin);
        let other = earlier
            .find(|origin| origin.source == self.origin.source && origin.consumer != self.origin.consumer);
        other.map(|origin| origin.consumer.clone())
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        for void in state.core.on_stream_closed(self.id) {
            state.waiting.remove(&void);
        }
        state.streams.remove(&self.id);
        if !state.streams.values().any(|origin| *origin == self.origin) {
            state.core.on_origin_idle(&self.origin);
        }
    }
}

/// The service that relays connect to.
#[derive(Clone)]
pub struct InboxService {
    shared: Arc<Shared>,
}

impl std::fmt::Debug for InboxService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("InboxService")
    }
}

impl Inbox {
    /// The gRPC service, to be added to the consumer's server.
    #[must_use]
    pub fn server(&self) -> MessagesServer<InboxService> {
        MessagesServer::new(InboxService {
            shared: self.shared.clone(),
        })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }
}

#[allow(clippy::result_large_err, reason = "gRPC's own error type")]
fn read(frame: v1::RelayFrame) -> Result<RelayFrame, Status> {
    RelayFrame::try_from(frame).map_err(|malformed| Status::invalid_argument(malformed.to_string()))
}

#[tonic::async_trait]
impl Messages for InboxService {
    type DeliverStream = Pin<Box<dyn Stream<Item = Result<v1::InboxFrame, Status>> + Send>>;

    async fn deliver(
        &self,
        request: Request<Streaming<v1::RelayFrame>>,
    ) -> Result<Response<Self::DeliverStream>, Status> {
        let mut incoming = request.into_inner();
        let closing = self.shared.closing.clone();
        let first = tokio::select! {
            biased;
            () = closing.cancelled() => return Err(Status::unavailable("the inbox is closed: its service ends")),
            first = incoming.message() => first?,
        };
        let Some(first) = first else {
            return Err(Status::invalid_argument("the stream ended before its hello"));
        };
        let RelayFrame::Hello(hello) = read(first)? else {
            return Err(Status::invalid_argument("the first frame is no hello"));
        };
        let origin = Origin {
            source: hello.source,
            consumer: hello.consumer.clone(),
        };
        // This comes before its rows are read: from now on no operator can have them deleted.
        let stream = OpenStream::open(&self.shared, origin)?;
        let welcome = admit(&*self.shared.tables, &self.shared.names, &hello).await?;
        if self.shared.names.is_empty()
            && welcome.highest_applied == Position(0)
            && let Some(other) = stream.earlier_name()
        {
            return Err(is_second_name(&other, &hello.consumer));
        }
        let (answers, outgoing) = mpsc::channel(ANSWER_COUNT_MAX);
        let (errors, failed) = mpsc::channel(1);
        let _ = answers.send(InboxFrame::Welcome(welcome)).await;
        // The stream ends when the last sender of answers is dropped: by this task, or by a handler's task.
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = closing.cancelled() => {}
                received = receive(&stream, incoming, &answers) => if let Err(status) = received {
                    let _ = errors.send(Err(status)).await;
                },
            }
        });
        // Whatever has gathered is one frame.
        let frames = ReceiverStream::new(outgoing)
            .ready_chunks(DELIVERY_COUNT_MAX)
            .flat_map(|frames| futures::stream::iter(merge(frames)))
            .map(|frame| Ok(frame.into()));
        Ok(Response::new(Box::pin(futures::stream::select(
            frames,
            ReceiverStream::new(failed),
        ))))
    }
}

/// Joins neighbouring answers.
fn merge(frames: Vec<InboxFrame>) -> Vec<InboxFrame> {
    let mut merged: Vec<InboxFrame> = Vec::new();
    for frame in frames {
        match (merged.last_mut(), frame) {
            (Some(InboxFrame::Answers(last)), InboxFrame::Answers(mut next)) => last.append(&mut next),
            (_, frame) => merged.push(frame),
        }
    }
    merged
}

async fn receive(
    stream: &OpenStream,
    mut incoming: Streaming<v1::RelayFrame>,
    answers: &mpsc::Sender<InboxFrame>,
) -> Result<(), Status> {
    let shared = &stream.shared;
    loop {
        let frame = tokio::select! {
            frame = incoming.message() => frame?,
            () = answers.closed() => return Ok(()),
        };
        let Some(frame) = frame else { return Ok(()) };
        match read(frame)? {
            RelayFrame::Hello(_) => return Err(Status::invalid_argument("a second hello")),
            RelayFrame::Deliver(deliveries) => {
                for delivery in deliveries {
                    if let Some(refused) = shared.take(stream.id, &stream.origin, delivery, answers) {
                        let _ = answers.send(InboxFrame::Answers(vec![refused])).await;
                    }
                }
                shared.start_ready();
            }
            RelayFrame::Watermark(watermark) => {
                let up_to = watermark.up_to;
                // In parts, so that deliveries get their turn in between. If this is interrupted, the next watermark
                // continues. Meanwhile the stream waits, since what follows was sent later.
                while shared.tables.raise(&stream.origin, &watermark).await? {}
                let _ = answers.send(InboxFrame::WatermarkReached(up_to)).await;
            }
        }
    }
}
