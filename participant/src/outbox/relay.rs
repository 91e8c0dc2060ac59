//! The relay: keeps one stream open to each consumer, and moves messages and answers (step 6 of a transaction).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::relay::RelayStream;
use synod_proto::limits::{MAX_DELIVERIES_PER_FRAME, MAX_MESSAGE_BYTES};
use synod_proto::message::{InboxFrame, RelayFrame, RelayHello};
use synod_proto::random::Random;
use synod_proto::v1;
use synod_proto::v1::messages_client::MessagesClient;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::OutboxHandle;
use super::queue::OutgoingFrames;
use super::supervisor::supervise;
use super::worker::{ConsumerWorker, StreamCommand, StreamReceivers};
use crate::error::BoxError;
use crate::error::text::error_message;
use crate::random::random_u64;

/// The waits between two attempts to reach a consumer: doubled from the first to the last, jittered.
const RECONNECT_INITIAL: Duration = Duration::from_millis(50);
/// See [`RECONNECT_INITIAL`].
const MAX_RECONNECT: Duration = Duration::from_secs(5);

/// How long a consumer may take for its welcome.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(10);

/// The frames that may wait for the transport.
const MAX_FRAMES: usize = 4;

/// Sends an outbox's messages to its consumers. Several relays of one outbox share the work.
pub struct Relay {
    handle: OutboxHandle,
}

impl std::fmt::Debug for Relay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Relay")
    }
}

impl Relay {
    pub(super) fn new(handle: OutboxHandle) -> Self {
        Self { handle }
    }

    /// Serves every consumer until this future is dropped. Broken streams are opened again, after growing waits.
    /// Dropping the future loses nothing, since a message counts as delivered only when the consumer has answered.
    pub async fn run(self) -> Infallible {
        let mut consumers = JoinSet::new();
        for worker in self.handle.inner.workers.values() {
            let (served, supervised) = (worker.clone(), worker.clone());
            let serve = move || {
                let worker = served.clone();
                async move { match serve(worker).await {} }
            };
            consumers.spawn(supervise(serve, move |panic| supervised.on_relay_panicked(panic)));
        }
        // The tasks end when this future is dropped.
        std::future::pending().await
    }
}

/// Serves one consumer forever.
async fn serve(worker: Arc<ConsumerWorker>) -> Infallible {
    let mut wait = RECONNECT_INITIAL;
    loop {
        worker.initialized().await;
        let begun = Instant::now();
        let mut has_responded = false;
        if let Err(error) = stream(&worker, &mut has_responded).await {
            worker.set_last_error(format_error(&worker.consumer.address, &error));
        }
        // A welcome alone does not reset the wait: the next message may break the stream each time.
        if has_responded || begun.elapsed() > MAX_RECONNECT {
            wait = RECONNECT_INITIAL;
        }
        tokio::time::sleep(Random::new(random_u64()).jittered(wait)).await;
        wait = (wait * 2).min(MAX_RECONNECT);
    }
}

/// Formats the error as a message for the operator.
fn format_error(address: &str, error: &BoxError) -> String {
    let text = error_message(error.as_ref());
    match error.downcast_ref::<Status>() {
        Some(status) if status.code() == Code::Unimplemented => {
            format!(
                "{address}: the server there has no inbox: check the address, or add the inbox to the \
                 server"
            )
        }
        None if !error.is::<tonic::transport::Error>() => text,
        _ => format!("{address}: {text}"),
    }
}

/// An open stream. Tells the core when it has ended, in whatever way.
struct RelayStreamGuard<'a> {
    worker: &'a ConsumerWorker,
    stream: RelayStream,
}

impl Drop for RelayStreamGuard<'_> {
    fn drop(&mut self) {
        self.worker.close_stream(self.stream);
    }
}

/// One stream, from its opening to its end.
async fn stream(worker: &Arc<ConsumerWorker>, has_responded: &mut bool) -> Result<(), BoxError> {
    let began = worker.begin_stream();
    let progress = worker.queue.progress().await?;
    let endpoint = worker.consumer.endpoint()?;
    let channel = worker.consumer.connector.connect(&endpoint).await?;
    let mut client = MessagesClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let (frames, outgoing) = mpsc::channel(MAX_FRAMES);
    let hello = RelayFrame::Hello(RelayHello {
        source: worker.identity.resource,
        cluster_id: worker.identity.cluster_id,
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
    worker.queue.check(progress, &welcome).await?;
    let StreamReceivers {
        stream,
        commands,
        end,
    } = worker.open_stream(began, &welcome)?;
    let open = RelayStreamGuard { worker, stream };
    tokio::select! {
        sent = send(open.worker, commands, frames) => sent,
        received = receive(open.worker, stream, incoming, has_responded) => received,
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
    has_responded: &mut bool,
) -> Result<(), BoxError> {
    loop {
        let frame = next(&mut incoming).await?;
        *has_responded |= matches!(frame, Some(InboxFrame::Responses(_)));
        match frame {
            None => return Err("the consumer has ended the stream".into()),
            Some(InboxFrame::Responses(responses)) => worker.on_responses(stream, responses),
            Some(InboxFrame::WatermarkAcked(watermark)) => worker.on_watermark_reached(stream, watermark),
            Some(InboxFrame::Welcome(_)) => return Err("the consumer has sent a second welcome".into()),
        }
    }
}

/// Sends messages in batches: all that were ordered while the last frame was on its way.
async fn send(
    worker: &ConsumerWorker,
    mut commands: mpsc::UnboundedReceiver<StreamCommand>,
    frames: mpsc::Sender<v1::RelayFrame>,
) -> Result<(), BoxError> {
    let mut batch = Vec::new();
    while let Some(command) = commands.recv().await {
        let mut other = None;
        match command {
            StreamCommand::Send(first) => {
                batch.push(first);
                while batch.len() < MAX_DELIVERIES_PER_FRAME && other.is_none() {
                    match commands.try_recv() {
                        Ok(StreamCommand::Send(send)) => batch.push(send),
                        Ok(command) => other = Some(command),
                        Err(_) => break,
                    }
                }
            }
            command => other = Some(command),
        }
        if !batch.is_empty() {
            let sends = std::mem::take(&mut batch);
            // No lock of the store is held while the frames wait for the transport.
            let OutgoingFrames {
                frames: ready,
                dropped,
            } = worker.queue.frames(sends).await?;
            worker.on_dropped(&dropped);
            for frame in ready {
                frames.send(RelayFrame::Deliver(frame).into()).await?;
            }
        }
        match other {
            Some(StreamCommand::Watermark(watermark)) => {
                frames.send(RelayFrame::Watermark(watermark).into()).await?;
            }
            Some(StreamCommand::Send(_)) | None => {}
        }
    }
    Ok(())
}
