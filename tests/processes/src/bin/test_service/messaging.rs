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
use synod::BoxError;
use synod::grpc::{AdminAccess, InboxAccess, InboxSink};
use synod::inbox::Inbox;
use synod::outbox::{Consumer, Delivery, Message, Outbox, SendError, Sink};
use synod::resource::ResourceError;
use synod::stores::redb::{RedbDatabase, RedbTransaction};
use synod_rigs::Failpoint;
use synod_rigs::message_service::{
    CRASH_TEXT, DELAYED_PREFIX, RECEIVED, RECEIVER, SENDER_HEADER, SENT, TOPIC, journal_key,
};
use synod_rigs::messaging::messaging_server::{Messaging, MessagingServer};
use synod_rigs::messaging::{
    AcceptPoisonRequest, AcceptPoisonResponse, ReadRequest, ReadResponse, SendRequest, SendResponse,
};
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::failpoints::Failpoints;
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
    /// Address of the receiver. Without it, an inbox in this process and database applies the messages.
    #[arg(long)]
    to: Option<SocketAddr>,
    /// Consumer name of the receiver.
    #[arg(long, default_value = RECEIVER)]
    consumer: String,
    /// Number of failed attempts after which a message is dead-lettered.
    #[arg(long)]
    attempts: u32,
    #[arg(long, default_value_t = 400)]
    max_backoff_ms: u64,
    /// Number of relays that compete for the outbox.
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

async fn append(
    tx: &mut RedbTransaction,
    journal: &str,
    line: &str,
    text: &str,
) -> Result<(), ResourceError> {
    let before = tx.get_for_update(journal, line).await?.unwrap_or_default();
    let mut texts = before.to_vec();
    if !texts.is_empty() {
        texts.push(b' ');
    }
    texts.extend_from_slice(text.as_bytes());
    tx.put(journal, line, texts).await
}

struct MessagingHandler {
    store: RedbDatabase,
    /// A sender's name and outbox.
    sender: Option<(String, Outbox<RedbDatabase>)>,
    accepts_poison: Arc<AtomicBool>,
}

#[tonic::async_trait]
impl Messaging for MessagingHandler {
    async fn send(&self, request: Request<SendRequest>) -> Result<Response<SendResponse>, Status> {
        let (name, outbox) = self
            .sender
            .as_ref()
            .ok_or(Status::unimplemented("not a sender"))?;
        let SendRequest { key, text } = request.into_inner();
        let mut tx = self.store.begin_local()?;
        append(&mut tx, SENT, &journal_key(name, &key), &text).await?;
        let is_late = text.starts_with(DELAYED_PREFIX);
        let mut message = Message::new(TOPIC, text).key(&key).header(SENDER_HEADER, name);
        if is_late {
            message = message.delay(Duration::from_secs(3600));
        }
        let id = outbox.publish(&mut tx, message).await?;
        tx.commit().await?;
        Ok(Response::new(SendResponse { id: id.0.to_vec() }))
    }

    async fn read(&self, request: Request<ReadRequest>) -> Result<Response<ReadResponse>, Status> {
        let ReadRequest { sender, key } = request.into_inner();
        let texts = self.store.snapshot()?.get(RECEIVED, journal_key(&sender, &key))?;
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

/// A sink that pauses at [`Failpoint::AfterConsumerAck`].
struct PausingSink {
    inner: InboxSink,
    failpoints: Failpoints,
}

impl Sink for PausingSink {
    async fn send(&self, run: Vec<Delivery>) -> Result<(), SendError> {
        self.inner.send(run).await?;
        self.failpoints
            .pause_at(Failpoint::AfterConsumerAck, RECEIVER)
            .await;
        Ok(())
    }

    async fn ready(&self, topic: &str) -> Result<(), BoxError> {
        self.inner.ready(topic).await
    }

    fn max_concurrent_runs(&self) -> usize {
        self.inner.max_concurrent_runs()
    }
}

pub(crate) async fn send(args: &SenderArgs) -> Result<(), Box<dyn Error>> {
    let (failpoints, stdin_closed) = crate::init_logging_and_failpoints();
    let store = RedbDatabase::open(&args.database)?;
    let accepts_poison = Arc::<AtomicBool>::default();
    let consumer = match args.to {
        Some(address) => {
            let inner = InboxSink::new(address.to_string(), RECEIVER)?;
            Consumer::new(&args.consumer, PausingSink { inner, failpoints })
        }
        None => Consumer::new(&args.consumer, open_inbox(&store, accepts_poison.clone()).await?),
    };
    let consumer = consumer.topic(TOPIC).max_attempts(args.attempts).backoff(
        Duration::from_millis(20),
        Duration::from_millis(args.max_backoff_ms),
    );
    let outbox = Outbox::builder(&store)
        .consumer(consumer)
        .open_without_relay()
        .await?;
    // Announce the address first, because an in-process handler may crash this process at once.
    let incoming = listen(args.listen).await?;
    for _ in 0..args.relays {
        tokio::spawn(outbox.run_relay());
    }
    let sender = MessagingHandler {
        store: store.clone(),
        sender: Some((args.name.clone(), outbox)),
        accepts_poison,
    };
    Server::builder()
        .add_service(store.admin_server(AdminAccess::Insecure))
        .add_service(MessagingServer::new(sender))
        .serve_with_incoming_shutdown(incoming, shutdown(stdin_closed)?)
        .await?;
    Ok(())
}

/// HTTP/2 keep-alive interval and timeout that the receiver uses to detect unresponsive senders.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

pub(crate) async fn receive(args: &ReceiverArgs) -> Result<(), Box<dyn Error>> {
    let stdin_closed = crate::init_logging_and_failpoints().1;
    let store = RedbDatabase::open(&args.database)?;
    let accepts_poison = Arc::new(AtomicBool::new(false));
    let inbox = open_inbox(&store, accepts_poison.clone()).await?;
    let receiver = MessagingHandler {
        store: store.clone(),
        sender: None,
        accepts_poison,
    };
    let incoming = listen(args.listen).await?;
    Server::builder()
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
        .add_service(inbox.server(InboxAccess::Insecure))
        .add_service(store.admin_server(AdminAccess::Insecure))
        .add_service(MessagingServer::new(receiver))
        .serve_with_incoming_shutdown(incoming, shutdown(stdin_closed)?)
        .await?;
    Ok(())
}

async fn open_inbox(store: &RedbDatabase, accepts_poison: Arc<AtomicBool>) -> Result<Inbox, Box<dyn Error>> {
    let builder = Inbox::builder(store, RECEIVER).handle(TOPIC, move |delivery, mut tx| {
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
            append(&mut tx, RECEIVED, &journal_key(sender, &key), &text).await?;
            Ok(())
        }
    });
    Ok(builder.open().await?)
}
