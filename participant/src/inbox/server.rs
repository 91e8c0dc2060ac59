//! The inbox's gRPC service: streams from relays, the core that orders what they bring, and the tasks that apply it.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use synod_participant_core::inbox as core;
use synod_participant_core::inbox::{DeliveryRejection, DeliveryTicket, InboxStream, Origin};
use synod_proto::ids::Position;
use synod_proto::limits::MAX_DELIVERIES_PER_FRAME;
use synod_proto::message::{
    DeliveryResponse, DeliveryResult, InboxFrame, InboxWelcome, MessageDelivery, RelayFrame, RelayHello,
};
use synod_proto::v1;
use synod_proto::v1::messages_server::Messages;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::apply::{BatchResult, OverdueHandler};
use super::store::InboxTables;
use crate::error::status::resource_status;
use crate::outbox::store::{header_bytes, ordering_key, split_ordering_key};

/// How many answers may wait for the transport of one stream. Above that handlers' tasks wait.
const MAX_QUEUED_RESPONSES: usize = 1024;

/// The most streams at once.
const MAX_STREAMS: usize = 1024;

/// How long a cancelled handler may take to reach an await point, before new deliveries of its key are rejected.
const ABORT_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A delivery that took at most this long was quick.
const FAST_DELIVERY_THRESHOLD: Duration = Duration::from_millis(50);

/// Applies deliveries of one origin, unless they took effect before. The handler of each may run for the given time.
pub(super) type ApplyFn =
    Arc<dyn Fn(Origin, Vec<MessageDelivery>, Duration) -> BoxFuture<'static, BatchResult> + Send + Sync>;

pub(crate) struct SharedInboxState {
    pub(crate) tables: Arc<dyn InboxTables>,
    /// The names of this consumer; if empty, any name is right.
    names: BTreeSet<String>,
    pub(super) handlers: BTreeMap<String, ApplyFn>,
    handler_timeout: Duration,
    state: Mutex<InboxServerState>,
    closing: CancellationToken,
}

#[derive(Default)]
pub(super) struct InboxServerState {
    pub(super) core: core::InboxCore,
    waiting: BTreeMap<DeliveryTicket, InboxQueuedDelivery>,
    pub(super) streams: BTreeMap<InboxStream, Origin>,
    stream_count: u64,
    /// Origins whose rows are being deleted: no stream of them may open.
    pub(super) being_forgotten: BTreeSet<Origin>,
}

struct InboxQueuedDelivery {
    origin: Origin,
    apply: ApplyFn,
    delivery: MessageDelivery,
    responses: mpsc::Sender<InboxFrame>,
}

impl Drop for SharedInboxState {
    fn drop(&mut self) {
        self.tables.close();
    }
}

impl SharedInboxState {
    /// `tables` were opened for this inbox.
    pub(super) fn new(
        tables: Arc<dyn InboxTables>,
        names: BTreeSet<String>,
        handlers: BTreeMap<String, ApplyFn>,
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

    pub(super) fn state(&self) -> MutexGuard<'_, InboxServerState> {
        self.state
            .lock()
            .expect("no code panics while it holds the inbox")
    }

    /// Takes a delivery, which runs after [`start_ready`](Self::start_ready), or answers why not.
    fn enqueue(
        self: &Arc<Self>,
        stream: InboxStream,
        origin: &Origin,
        delivery: MessageDelivery,
        responses: &mpsc::Sender<InboxFrame>,
    ) -> Option<DeliveryResponse> {
        let Some(apply) = self.handlers.get(&delivery.topic) else {
            let text = format!(
                "no handler for the topic `{}`: add one to the inbox",
                delivery.topic
            );
            return Some(response(&delivery, DeliveryResult::busy(text)));
        };
        let key = ordering_key(&delivery.topic, &delivery.key);
        let (topic, _) = split_ordering_key(&key);
        let byte_count = delivery.body.len() + delivery.key.len() + header_bytes(&delivery.headers);
        let mut state = self.state();
        let taken = state
            .core
            .on_delivery(stream, origin, &topic, &key, delivery.send_id, byte_count);
        match taken {
            Err(DeliveryRejection::Stale) => Some(response(&delivery, DeliveryResult::Stale)),
            Err(DeliveryRejection::Busy) => Some(response(
                &delivery,
                DeliveryResult::busy("too many messages are waiting"),
            )),
            Err(DeliveryRejection::Overdue) => Some(response(&delivery, handler_still_running())),
            Ok(ticket) => {
                let waiting = InboxQueuedDelivery {
                    origin: origin.clone(),
                    apply: apply.clone(),
                    delivery,
                    responses: responses.clone(),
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
                    let running = RunningDelivery {
                        shared: self.clone(),
                        ticket,
                        is_fast: false,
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
    hello: &RelayHello,
) -> Result<InboxWelcome, Status> {
    if !names.is_empty() && !names.contains(&hello.consumer) {
        let ours: Vec<_> = names.iter().map(String::as_str).collect();
        return Err(Status::failed_precondition(format!(
            "this is the inbox of {}, and the messages are for `{}`: check the consumer's address",
            ours.join(", "),
            hello.consumer
        )));
    }
    let identity = tables.identity().await.map_err(resource_status)?;
    if let (Some(ours), Some(theirs)) = (identity.cluster_id, hello.cluster_id)
        && ours != theirs
    {
        return Err(Status::failed_precondition(format!(
            "the outbox belongs to coordinator {theirs}, and this consumer to {ours}: check the \
             address, or use `synod database rebind` to bind the outdated database to the other's coordinator"
        )));
    }
    let (mut watermark, mut highest_applied, mut other) = (Position(0), Position(0), None);
    let mut after = Origin {
        source: hello.source,
        consumer: String::new(),
    };
    while let Some(origin) = tables
        .senders(Some(&after), 1)
        .await
        .map_err(resource_status)?
        .pop()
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
        return Err(second_name_error(&other, &hello.consumer));
    }
    Ok(InboxWelcome {
        resource: identity.resource,
        watermark,
        highest_applied,
    })
}

fn second_name_error(first: &str, second: &str) -> Status {
    Status::failed_precondition(format!(
        "this inbox takes messages of this outbox as `{first}`, and these are for `{second}`: a message for both would take effect twice. \
         Name the inbox, with `InboxBuilder::name`; with both names if both are its own"
    ))
}

/// A delivery that runs. Dropping this lets the next delivery of its key run.
struct RunningDelivery {
    shared: Arc<SharedInboxState>,
    ticket: DeliveryTicket,
    is_fast: bool,
}

impl Drop for RunningDelivery {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        state.core.on_finished(self.ticket, self.is_fast);
    }
}

impl RunningDelivery {
    /// Ends the delivery, and starts those that may run now.
    fn finish(self) {
        let shared = self.shared.clone();
        drop(self);
        shared.start_ready();
    }

    /// Keeps the key closed until a handler that has run out of its time has ended: it must not run beside the next
    /// attempt. If that takes long, the waiting deliveries of the key are rejected.
    async fn finish_after(self, mut task: OverdueHandler) {
        if tokio::time::timeout(ABORT_GRACE_PERIOD, &mut task).await.is_ok() {
            return self.finish();
        }
        let cancelled: Vec<_> = {
            let mut state = self.shared.state();
            let cancelled = state.core.on_overdue(self.ticket);
            cancelled
                .iter()
                .filter_map(|ticket| state.waiting.remove(ticket))
                .collect()
        };
        for InboxQueuedDelivery {
            delivery, responses, ..
        } in cancelled
        {
            let response = response(&delivery, handler_still_running());
            let _ = responses.send(InboxFrame::Responses(vec![response])).await;
        }
        let _ = task.await;
        self.finish();
    }
}

/// Runs deliveries in a task that goes on if the stream breaks.
fn start(group: Vec<(RunningDelivery, InboxQueuedDelivery)>) {
    // Boxed, since `run` starts what is left over of a group by this function again.
    let running: BoxFuture<'static, ()> = Box::pin(run(group));
    tokio::spawn(running);
}

/// Runs deliveries in one local transaction. Those without an answer after that run again, each in one of its own.
async fn run(group: Vec<(RunningDelivery, InboxQueuedDelivery)>) {
    let (running, first) = &group[0];
    let (shared, origin, apply) = (running.shared.clone(), first.origin.clone(), first.apply.clone());
    let deliveries: Vec<_> = group
        .iter()
        .map(|(_, waiting)| waiting.delivery.clone())
        .collect();
    let (count, begun) = (u32::try_from(group.len()).unwrap_or(u32::MAX), Instant::now());
    let BatchResult {
        results: responses,
        mut overdue,
    } = apply(origin, deliveries, shared.handler_timeout).await;
    let is_fast = begun.elapsed() <= FAST_DELIVERY_THRESHOLD * count;
    let mut completed = Vec::with_capacity(group.len());
    for ((mut running, waiting), result) in group.into_iter().zip(responses) {
        let Some(result) = result else {
            start(vec![(running, waiting)]);
            continue;
        };
        let InboxQueuedDelivery {
            origin,
            delivery,
            responses,
            ..
        } = waiting;
        if let DeliveryResult::Failed { text } = &result {
            tracing::warn!(position = %delivery.position, source = %origin.source, reason = %text, "a message was not applied");
        }
        running.is_fast = is_fast && matches!(result, DeliveryResult::Applied | DeliveryResult::Duplicate);
        match overdue.take() {
            None => drop(running),
            // The answer does not wait for it.
            Some(task) => drop(tokio::spawn(running.finish_after(task))),
        }
        completed.push((responses, response(&delivery, result)));
    }
    shared.start_ready();
    for (responses, response) in completed {
        // If the stream is gone, the relay sends the message again on the next one.
        let _ = responses.send(InboxFrame::Responses(vec![response])).await;
    }
}

fn response(delivery: &MessageDelivery, result: DeliveryResult) -> DeliveryResponse {
    DeliveryResponse {
        position: delivery.position,
        send_id: delivery.send_id,
        result,
    }
}

/// The answer to a message whose key is closed by an overdue handler.
fn handler_still_running() -> DeliveryResult {
    DeliveryResult::busy(
        "an earlier attempt's handler was told to end and still runs: does it block its thread?",
    )
}

/// A stream that is open.
struct InboxStreamGuard {
    shared: Arc<SharedInboxState>,
    id: InboxStream,
    origin: Origin,
}

impl InboxStreamGuard {
    #[allow(clippy::result_large_err, reason = "gRPC's own error type")]
    fn open(shared: &Arc<SharedInboxState>, origin: Origin) -> Result<Self, Status> {
        let mut state = shared.state();
        if state.streams.len() >= MAX_STREAMS {
            return Err(Status::resource_exhausted(format!(
                "the inbox serves at most {MAX_STREAMS} streams"
            )));
        }
        if state.being_forgotten.contains(&origin) {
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

impl Drop for InboxStreamGuard {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        for cancelled in state.core.on_stream_closed(self.id) {
            state.waiting.remove(&cancelled);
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
    pub(crate) shared: Arc<SharedInboxState>,
}

impl std::fmt::Debug for InboxService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("InboxService")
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
        let stream = InboxStreamGuard::open(&self.shared, origin)?;
        let welcome = admit(&*self.shared.tables, &self.shared.names, &hello).await?;
        if self.shared.names.is_empty()
            && welcome.highest_applied == Position(0)
            && let Some(other) = stream.earlier_name()
        {
            return Err(second_name_error(&other, &hello.consumer));
        }
        let (responses, outgoing) = mpsc::channel(MAX_QUEUED_RESPONSES);
        let (errors, failed) = mpsc::channel(1);
        let _ = responses.send(InboxFrame::Welcome(welcome)).await;
        // The stream ends when the last sender of answers is dropped: by this task, or by a handler's task.
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = closing.cancelled() => {}
                received = receive(&stream, incoming, &responses) => if let Err(status) = received {
                    let _ = errors.send(Err(status)).await;
                },
            }
        });
        // Whatever has gathered is one frame.
        let frames = ReceiverStream::new(outgoing)
            .ready_chunks(MAX_DELIVERIES_PER_FRAME)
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
            (Some(InboxFrame::Responses(last)), InboxFrame::Responses(mut next)) => last.append(&mut next),
            (_, frame) => merged.push(frame),
        }
    }
    merged
}

async fn receive(
    stream: &InboxStreamGuard,
    mut incoming: Streaming<v1::RelayFrame>,
    responses: &mpsc::Sender<InboxFrame>,
) -> Result<(), Status> {
    let shared = &stream.shared;
    loop {
        let frame = tokio::select! {
            frame = incoming.message() => frame?,
            () = responses.closed() => return Ok(()),
        };
        let Some(frame) = frame else { return Ok(()) };
        match read(frame)? {
            RelayFrame::Hello(_) => return Err(Status::invalid_argument("a second hello")),
            RelayFrame::Deliver(deliveries) => {
                for delivery in deliveries {
                    if let Some(rejected) = shared.enqueue(stream.id, &stream.origin, delivery, responses) {
                        let _ = responses.send(InboxFrame::Responses(vec![rejected])).await;
                    }
                }
                shared.start_ready();
            }
            RelayFrame::Watermark(watermark) => {
                let up_to = watermark.up_to;
                // In parts, so that deliveries get their turn in between. If this is interrupted, the next watermark
                // continues. Meanwhile the stream waits, since what follows was sent later.
                while shared
                    .tables
                    .raise_watermark(&stream.origin, &watermark)
                    .await
                    .map_err(resource_status)?
                {}
                let _ = responses.send(InboxFrame::WatermarkAcked(up_to)).await;
            }
        }
    }
}
