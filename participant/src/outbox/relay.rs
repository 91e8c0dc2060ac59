//! The relay: keeps one stream open to each consumer, and moves messages and answers (step 6 of a transaction).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::relay::RelayStream;
use synod_proto::limits::{DELIVERY_COUNT_MAX, MESSAGE_BYTES_MAX};
use synod_proto::message::{Hello, InboxFrame, RelayFrame};
use synod_proto::random::Random;
use synod_proto::v1;
use synod_proto::v1::messages_client::MessagesClient;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::Queues;
use super::queue::Frames;
use super::supervisor::run_again;
use super::worker::{ConsumerWorker, Opened, ToStream};
use crate::error::BoxError;
use crate::error::text::reason_of;
use crate::random::random_u64;

/// The waits between two attempts to reach a consumer: doubled from the first to the last, jittered.
const RECONNECT_FIRST: Duration = Duration::from_millis(50);
/// See [`RECONNECT_FIRST`].
const RECONNECT_MAX: Duration = Duration::from_secs(5);

/// How long a consumer may take for its welcome.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(10);

/// The frames that may wait for the transport.
const FRAME_COUNT_MAX: usize = 4;

/// Sends an outbox's messages to its consumers. Several relays of one outbox share the work.
pub struct Relay {
    queues: Queues,
}

impl std::fmt::Debug for Relay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Relay")
    }
}

impl Relay {
    pub(super) fn new(queues: Queues) -> Self {
        Self { queues }
    }

    /// Serves every consumer until this future is dropped. Broken streams are opened again, after growing waits.
    /// Dropping the future loses nothing, since a message counts as delivered only when the consumer has answered.
    pub async fn run(self) -> Infallible {
        let mut consumers = JoinSet::new();
        for worker in self.queues.inner.workers.values() {
            let (served, told) = (worker.clone(), worker.clone());
            let serve = move || {
                let worker = served.clone();
                async move { match serve(worker).await {} }
            };
            consumers.spawn(run_again(serve, move |panic| told.on_relay_panicked(panic)));
        }
        // The tasks end when this future is dropped.
        std::future::pending().await
    }
}

/// Serves one consumer for ever.
async fn serve(worker: Arc<ConsumerWorker>) -> Infallible {
    let mut wait = RECONNECT_FIRST;
    loop {
        worker.begun().await;
        let begun = Instant::now();
        let mut has_answered = false;
        if let Err(error) = stream(&worker, &mut has_answered).await {
            worker.set_last_error(in_words(&worker.consumer.address, &error));
        }
        // A welcome alone does not reset the wait: the next message may break the stream each time.
        if has_answered || begun.elapsed() > RECONNECT_MAX {
            wait = RECONNECT_FIRST;
        }
        tokio::time::sleep(Random::new(random_u64()).jittered(wait)).await;
        wait = (wait * 2).min(RECONNECT_MAX);
    }
}

/// The error in words, for the operator.
fn in_words(address: &str, error: &BoxError) -> String {
    let text = reason_of(error.as_ref());
    match error.downcast_ref::<Status>() {
        Some(status) if status.code() == Code::Unimplemented => {
            format!(
                "{address}: the server there has no inbox: mend the address, or add the inbox to the server"
            )
        }
        None if !error.is::<tonic::transport::Error>() => text,
        _ => format!("{address}: {text}"),
    }
}

/// An open stream. Tells the core when it has ended, in whatever way.
struct Open<'a> {
    worker: &'a ConsumerWorker,
    stream: RelayStream,
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.worker.close_stream(self.stream);
    }
}

/// One stream, from its opening to its end.
async fn stream(worker: &Arc<ConsumerWorker>, has_answered: &mut bool) -> Result<(), BoxError> {
    let began = worker.begin_stream();
    let told = worker.queue.told().await?;
    let endpoint = worker.consumer.endpoint()?;
    let channel = worker.consumer.connector.connect(&endpoint).await?;
    let mut client = MessagesClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let (frames, outgoing) = mpsc::channel(FRAME_COUNT_MAX);
    let hello = RelayFrame::Hello(Hello {
        source: worker.identity.resource,
        lineage: worker.identity.lineage,
        consumer: worker.consumer.name.clone(),
    });
    frames.send(hello.into()).await?;
    let opening = async {
        let mut incoming = client.deliver(ReceiverStream::new(outgoing)).await?.into_inner();
        match next(&mut incoming).await? {
            Some(InboxFrame::Welcome(welcome)) => Ok::<_, BoxError>((incoming, welcome)),
            _ => Err("the consumer's first frame is no welcome: is this the address of an inbox?".into()),
        }
    };
    let (incoming, welcome) = tokio::time::timeout(WELCOME_TIMEOUT, opening)
        .await
        .map_err(|_| "the consumer did not answer in time")??;
    worker.queue.check(told, &welcome).await?;
    let Opened { stream, orders, end } = worker.open_stream(began, &welcome)?;
    let open = Open { worker, stream };
    tokio::select! {
        sent = send(open.worker, orders, frames) => sent,
        received = receive(open.worker, stream, incoming, has_answered) => received,
        Ok(reason) = end => Err(reason.into()),
    }
}

async fn next(incoming: &mut Streaming<v1::InboxFrame>) -> Result<Option<InboxFrame>, BoxError> {
    Ok(match incoming.message().await? {
        None => None,
        Some(frame) => Some(InboxFrame::try_from(frame)?),
    })
}

async fn receive(
    worker: &ConsumerWorker,
    stream: RelayStream,
    mut incoming: Streaming<v1::InboxFrame>,
    has_answered: &mut bool,
) -> Result<(), BoxError> {
    loop {
        let frame = next(&mut incoming).await?;
        *has_answered |= matches!(frame, Some(InboxFrame::Answers(_)));
        match frame {
            None => return Err("the consumer has ended the stream".into()),
            Some(InboxFrame::Answers(answers)) => worker.on_answers(stream, answers),
            Some(InboxFrame::WatermarkReached(watermark)) => worker.on_watermark_reached(stream, watermark),
            Some(InboxFrame::Welcome(_)) => return Err("the consumer has sent a second welcome".into()),
        }
    }
}

/// Sends messages in batches: all that were ordered while the last frame was on its way.
async fn send(
    worker: &ConsumerWorker,
    mut orders: mpsc::UnboundedReceiver<ToStream>,
    frames: mpsc::Sender<v1::RelayFrame>,
) -> Result<(), BoxError> {
    let mut batch = Vec::new();
    while let Some(order) = orders.recv().await {
        let mut other = None;
        match order {
            ToStream::Send(first) => {
                batch.push(first);
                while batch.len() < DELIVERY_COUNT_MAX && other.is_none() {
                    match orders.try_recv() {
                        Ok(ToStream::Send(send)) => batch.push(send),
                        Ok(order) => other = Some(order),
                        Err(_) => break,
                    }
                }
            }
            order => other = Some(order),
        }
        if !batch.is_empty() {
            let sends = std::mem::take(&mut batch);
            // No lock of the store is held while the frames wait for the transport.
            let Frames {
                frames: ready,
                dropped,
            } = worker.queue.frames(sends).await?;
            worker.on_dropped(&dropped);
            for frame in ready {
                frames.send(RelayFrame::Deliver(frame).into()).await?;
            }
        }
        match other {
            Some(ToStream::Watermark(watermark)) => {
                frames.send(RelayFrame::Watermark(watermark).into()).await?;
            }
            Some(ToStream::Send(_)) | None => {}
        }
    }
    Ok(())
}
