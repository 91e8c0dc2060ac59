//! Handle to a message sender or receiver: a `test_service` process that keeps a journal of texts.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::path::Path;

use bytes::Bytes;
use synod::outbox::{Admin, MessageFilter, MessageState};
use synod::stores::redb::{RedbDatabase, RedbFile};
use synod_proto::v1::message_admin_client::MessageAdminClient;
use synod_proto::v1::{ListQueuesRequest, QueueStatus};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

use super::messaging::messaging_client::MessagingClient;
use super::messaging::{AcceptPoisonRequest, ReadRequest, SendRequest};
use super::process::command;
use super::service::ServiceProcess;
use super::{STEP_TIMEOUT, eventually};

/// The journal table of a sender.
pub const SENT: &str = "sent";

/// The journal table of an inbox.
pub const RECEIVED: &str = "received";

pub const TOPIC: &str = "texts";

/// Name of the header that carries the sender's name.
pub const SENDER_HEADER: &str = "sender";

/// Inbox name and default consumer name of the receiver.
pub const RECEIVER: &str = "receiver";

/// Number of failed attempts after which a message is dead-lettered.
pub const ATTEMPTS: u32 = 3;

/// A text that kills its handler's process, as the OOM killer would.
pub const CRASH_TEXT: &str = "deadly";

/// Prefix of texts whose delivery is delayed by an hour.
pub const DELAYED_PREFIX: &str = "late";

/// Returns the key of the journal row that holds the texts of a sender's key.
pub fn journal_key(sender: &str, key: &str) -> String {
    format!("{sender}/{key}")
}

/// A message sender or receiver, running or not.
#[derive(Debug)]
pub struct MessageService {
    service: ServiceProcess,
    /// The subcommand and options for this kind of service.
    arguments: Vec<String>,
}

impl Deref for MessageService {
    type Target = ServiceProcess;

    fn deref(&self) -> &ServiceProcess {
        &self.service
    }
}

impl DerefMut for MessageService {
    fn deref_mut(&mut self) -> &mut ServiceProcess {
        &mut self.service
    }
}

impl MessageService {
    fn new(name: &'static str, directory: &Path, arguments: Vec<String>) -> Self {
        Self {
            service: ServiceProcess::new(name, directory),
            arguments,
        }
    }

    pub fn receiver(directory: &Path) -> Self {
        Self::new(RECEIVER, directory, vec!["receive".into()])
    }

    /// Creates a sender to the receiver `to`, without starting it. `relays` relays compete for its outbox.
    pub fn sender(name: &'static str, directory: &Path, to: &Self, relays: u32) -> Self {
        let arguments = format!(
            "send --name {name} --attempts {ATTEMPTS} --relays {relays} --to {}",
            to.address()
        );
        Self::new(name, directory, arguments.split(' ').map(str::to_owned).collect())
    }

    /// Sets this sender's longest backoff, from its next start.
    pub fn set_max_backoff_ms(&mut self, milliseconds: u64) {
        self.arguments.push(format!("--max-backoff-ms={milliseconds}"));
    }

    /// Makes this sender deliver to an inbox in its own process, from its next start.
    pub fn deliver_in_process(&mut self) {
        let index = self.arguments.iter().position(|argument| argument == "--to");
        let index = index.expect("a sender with a remote receiver");
        self.arguments.drain(index..index + 2);
    }

    /// Starts or restarts the process and waits until it is ready.
    pub async fn start(&mut self) {
        let mut service_command = command("test_service");
        service_command.args(&self.arguments);
        self.service.start_with(service_command).await;
    }

    /// Sets the consumer name that the sender uses from its next start. The address is unchanged.
    pub fn rename_consumer(&mut self, name: &str) {
        let option = "--consumer";
        let given = self.arguments.iter().position(|argument| argument == option);
        match given {
            Some(index) => name.clone_into(&mut self.arguments[index + 1]),
            None => self.arguments.extend([option.to_owned(), name.to_owned()]),
        }
    }

    fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address())).unwrap();
        endpoint
            .connect_timeout(STEP_TIMEOUT)
            .timeout(STEP_TIMEOUT)
            .connect_lazy()
    }

    /// Returns a client that connects lazily and reconnects after a restart.
    pub fn client(&self) -> MessagingClient<Channel> {
        MessagingClient::new(self.channel())
    }

    /// Returns a client of this service's admin API that connects lazily and reconnects after a restart.
    pub fn admin_client(&self) -> MessageAdminClient<Channel> {
        MessageAdminClient::new(self.channel())
    }

    pub async fn send(&self, key: &str, text: &str) {
        let (key, text) = (key.to_owned(), text.to_owned());
        let sent = self.client().send(SendRequest { key, text }).await;
        sent.unwrap_or_else(|status| panic!("{}: {status}", self.name()));
    }

    /// Returns the queues of the sender's outbox, or `None` if the sender does not respond.
    pub async fn outbox(&self) -> Option<Vec<QueueStatus>> {
        let response = self
            .admin_client()
            .list_queues(ListQueuesRequest::default())
            .await;
        Some(response.ok()?.into_inner().queues)
    }

    /// Waits until every message of this sender has been acknowledged, except the scheduled ones.
    pub async fn wait_until_drained(&self) {
        // The limit is on a stall, because the whole backlog's duration depends on the machine.
        let mut remaining = u64::MAX;
        while remaining > 0 {
            remaining = eventually(&format!("{}'s outbox shrinks", self.name()), async || {
                let stored = |queue: &QueueStatus| queue.pending_count + queue.dead_count;
                let count = self.outbox().await?.iter().map(stored).sum();
                (count < remaining).then_some(count)
            })
            .await;
        }
    }

    /// Returns the texts that this receiver has applied for a sender's key, or `None` if it does not respond.
    pub async fn texts(&self, sender: &Self, key: &str) -> Option<String> {
        let (sender, key) = (sender.name().to_owned(), key.to_owned());
        let reply = self.client().read(ReadRequest { sender, key }).await;
        Some(reply.ok()?.into_inner().texts)
    }

    /// Waits until this receiver has applied exactly these texts.
    pub async fn wait_for_texts(&self, sender: &Self, key: &str, texts: &str) {
        eventually(&format!("{} has applied `{texts}`", self.name()), async || {
            (self.texts(sender, key).await? == texts).then_some(())
        })
        .await;
    }

    /// Sets whether this receiver accepts poison messages.
    pub async fn accept_poison(&self, accepts_poison: bool) {
        self.client()
            .accept_poison(AcceptPoisonRequest { accepts_poison })
            .await
            .unwrap_or_else(|status| panic!("{}: {status}", self.name()));
    }

    /// Returns the key and state of the first messages in the outbox. No process may have the file open.
    pub async fn stored_messages(&self) -> Vec<(Bytes, MessageState)> {
        let store = RedbDatabase::open(self.database()).unwrap();
        let messages = Admin::outbox(&store)
            .list(&MessageFilter::default())
            .await
            .unwrap();
        store.close().await.unwrap();
        messages
            .into_iter()
            .map(|message| (message.key, message.state))
            .collect()
    }

    /// Returns the rows of the journal [`SENT`] or [`RECEIVED`], by sender and key. No process may have the file
    /// open.
    pub fn journal(&self, table: &str) -> BTreeMap<String, String> {
        let text = |bytes: Bytes| String::from_utf8(bytes.into()).unwrap();
        let rows = rows(&self.database(), table).into_iter();
        rows.map(|(journal_key, texts)| (text(journal_key), text(texts)))
            .collect()
    }
}

/// Starts a receiver and these senders to it. Returns them with their directory.
pub async fn start_message_services<const N: usize>(
    names: [&'static str; N],
    relays: u32,
) -> (TempDir, MessageService, [MessageService; N]) {
    let directory = tempfile::tempdir().unwrap();
    let mut receiver = MessageService::receiver(directory.path());
    let mut senders = names.map(|name| MessageService::sender(name, directory.path(), &receiver, relays));
    receiver.start().await;
    for sender in &mut senders {
        sender.start().await;
    }
    (directory, receiver, senders)
}

fn rows(path: &Path, table: &str) -> Vec<(Bytes, Bytes)> {
    let file = RedbFile::open(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let rows = file.snapshot().and_then(|rows| rows.scan(table, ""));
    rows.expect("a store's file")
}
