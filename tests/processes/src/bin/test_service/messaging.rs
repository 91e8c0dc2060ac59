//! The message sender and receiver. A sender appends each text to its own journal, and the receiver appends
//! it to its journal when it applies the message. Both journals have one row per key, so a test can compare
//! the two files.

use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::{Signal, getpid, kill_process};
use synod::inbox::Inbox;
use synod::outbox::{Consumer, Message, Outbox};
use synod::resource::ResourceError;
use synod::stores::redb::{RedbResource, RedbTransaction};
use synod_processes::message_service::{
    CRASH_TEXT, DELAYED_PREFIX, JOURNAL, RECEIVER, SENDER_HEADER, TOPIC, journal_key,
};
use synod_processes::messaging::message_receiver_server::{MessageReceiver, MessageReceiverServer};
use synod_processes::messaging::message_sender_server::{MessageSender, MessageSenderServer};
use synod_processes::messaging::{
    AcceptPoisonRequest, AcceptPoisonResponse, ReadRequest, ReadResponse, SendRequest, SendResponse,
};
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::{listen, shutdown};

#[derive(Debug, clap::Args)]
pub(crate) struct SenderArgs {
    /// Name of the sender, which prefixes its row keys in the receiver's journal.
    #[arg(long)]
    name: String,
    #[arg(long)]
    database: PathBuf,
    #[arg(long)]
    listen: SocketAddr,
    /// Address of the receiver.
    #[arg(long)]
    to: SocketAddr,
    /// Consumer name of the receiver.
    #[arg(long, default_value = RECEIVER)]
    consumer: String,
    /// Number of failed attempts after which a message is dead-lettered.
    #[arg(long)]
    attempts: u32,
    /// Number of relays that share the outbox.
    #[arg(long)]
    relays: u32,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ReceiverArgs {
    #[arg(long)]
    database: PathBuf,
    #[arg(long)]
    listen: SocketAddr,
}

async fn append(tx: &mut RedbTransaction, line: &str, text: &str) -> Result<(), ResourceError> {
    let before = tx.get_for_update(JOURNAL, line).await?.unwrap_or_default();
    let mut texts = before.to_vec();
    if !texts.is_empty() {
        texts.push(b' ');
    }
    texts.extend_from_slice(text.as_bytes());
    tx.put(JOURNAL, line, texts).await
}

struct SenderHandler {
    name: String,
    store: RedbResource,
    outbox: Outbox<RedbResource>,
}

#[tonic::async_trait]
impl MessageSender for SenderHandler {
    async fn send(&self, request: Request<SendRequest>) -> Result<Response<SendResponse>, Status> {
        let SendRequest { key, text } = request.into_inner();
        let mut tx = self.store.begin_local()?;
        append(&mut tx, &journal_key(&self.name, &key), &text).await?;
        let is_late = text.starts_with(DELAYED_PREFIX);
        let mut message = Message::new(TOPIC, &key, text).header(SENDER_HEADER, &self.name);
        if is_late {
            message = message.delay(Duration::from_secs(3600));
        }
        let id = self.outbox.publish(&mut tx, message).await?;
        tx.commit().await?;
        Ok(Response::new(SendResponse { id: id.0.to_vec() }))
    }
}

pub(crate) async fn send(args: &SenderArgs) -> Result<(), Box<dyn Error>> {
    let stdin_closed = crate::init_logging_and_failpoints().1;
    let store = RedbResource::open(&args.database)?;
    let consumer = Consumer::new(&args.consumer, format!("http://{}", args.to))
        .topic(TOPIC)
        .max_attempts(args.attempts)
        .backoff(Duration::from_millis(20), Duration::from_millis(400));
    let outbox = Outbox::builder(&store).consumer(consumer).open().await?;
    for _ in 0..args.relays {
        tokio::spawn(outbox.relay().run());
    }
    let sender = SenderHandler {
        name: args.name.clone(),
        store,
        outbox: outbox.clone(),
    };
    let incoming = listen(args.listen).await?;
    Server::builder()
        .add_service(outbox.admin_server())
        .add_service(MessageSenderServer::new(sender))
        .serve_with_incoming_shutdown(incoming, shutdown(stdin_closed)?)
        .await?;
    Ok(())
}

/// HTTP/2 keep-alive interval and timeout that the receiver uses to detect unresponsive senders.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

struct ReceiverHandler {
    store: RedbResource,
    accepts_poison: Arc<AtomicBool>,
}

#[tonic::async_trait]
impl MessageReceiver for ReceiverHandler {
    async fn read(&self, request: Request<ReadRequest>) -> Result<Response<ReadResponse>, Status> {
        let ReadRequest { sender, key } = request.into_inner();
        let texts = self.store.snapshot()?.get(JOURNAL, journal_key(&sender, &key))?;
        let texts = String::from_utf8_lossy(&texts.unwrap_or_default()).into_owned();
        Ok(Response::new(ReadResponse { texts }))
    }

    async fn accept_poison(
        &self,
        request: Request<AcceptPoisonRequest>,
    ) -> Result<Response<AcceptPoisonResponse>, Status> {
        self.accepts_poison
            .store(request.into_inner().accepts_poison, Ordering::SeqCst);
        Ok(Response::new(AcceptPoisonResponse {}))
    }
}

pub(crate) async fn receive(args: &ReceiverArgs) -> Result<(), Box<dyn Error>> {
    let stdin_closed = crate::init_logging_and_failpoints().1;
    let store = RedbResource::open(&args.database)?;
    let accepts_poison = Arc::new(AtomicBool::new(false));
    let inbox = Inbox::builder(&store)
        .handle(TOPIC, {
            let accepts_poison = accepts_poison.clone();
            move |delivery, mut tx| {
                let accepts_poison = accepts_poison.clone();
                async move {
                    let text = String::from_utf8(delivery.body.to_vec())?;
                    if text == CRASH_TEXT {
                        kill_process(getpid(), Signal::KILL)?;
                    }
                    if text.starts_with("poison") && !accepts_poison.load(Ordering::SeqCst) {
                        return Err(format!("{text} cannot be read").into());
                    }
                    let sender = delivery
                        .headers
                        .get(SENDER_HEADER)
                        .ok_or("the sender header is missing")?;
                    let key = String::from_utf8(delivery.key.to_vec())?;
                    append(&mut tx, &journal_key(sender, &key), &text).await?;
                    Ok(())
                }
            }
        })
        .build()?;
    let receiver = ReceiverHandler {
        store,
        accepts_poison,
    };
    let incoming = listen(args.listen).await?;
    let shutdown = shutdown(stdin_closed)?;
    Server::builder()
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
        .add_service(inbox.server())
        .add_service(inbox.admin_server())
        .add_service(MessageReceiverServer::new(receiver))
        .serve_with_incoming_shutdown(incoming, async {
            shutdown.await;
            inbox.close();
        })
        .await?;
    Ok(())
}
