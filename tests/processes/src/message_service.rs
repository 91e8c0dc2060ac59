//! Handle to a message sender or receiver: a `test_service` process that keeps a journal of texts.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::path::Path;

use bytes::Bytes;
use synod::stores::redb::RedbFile;
use synod_proto::v1::outbox_admin_client::OutboxAdminClient;
use synod_proto::v1::{OutboxStatusRequest, OutboxStatusResponse};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

use super::messaging::message_receiver_client::MessageReceiverClient;
use super::messaging::message_sender_client::MessageSenderClient;
use super::messaging::{AcceptPoisonRequest, ReadRequest, SendRequest};
use super::process::command;
use super::service::ServiceProcess;
use super::{STEP_TIMEOUT, eventually};

/// Name of the journal table.
pub const JOURNAL: &str = "book";

pub const TOPIC: &str = "texts";

/// Name of the header that carries the sender's name.
pub const SENDER_HEADER: &str = "sender";

/// Consumer name of the receiver.
pub const RECEIVER: &str = "receiver";

/// Number of failed attempts after which a message is dead-lettered.
pub const ATTEMPTS: u32 = 3;

/// A text that kills the receiver's process, as the OOM killer would.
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

    /// Creates a sender to the receiver `to`, without starting it. `relays` relays share its outbox.
    pub fn sender(name: &'static str, directory: &Path, to: &Self, relays: u32) -> Self {
        let (attempts, relays) = (ATTEMPTS.to_string(), relays.to_string());
        let options = [
            ("--name", name),
            ("--to", &to.address()),
            ("--attempts", &attempts),
            ("--relays", &relays),
        ];
        let options = options.into_iter().flat_map(|(option, value)| [option, value]);
        Self::new(
            name,
            directory,
            std::iter::once("send")
                .chain(options)
                .map(str::to_owned)
                .collect(),
        )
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

    /// Returns a client of this sender that connects lazily and reconnects after a restart.
    pub fn sender_client(&self) -> MessageSenderClient<Channel> {
        MessageSenderClient::new(self.channel())
    }

    pub async fn send(&self, key: &str, text: &str) {
        let (key, text) = (key.to_owned(), text.to_owned());
        let sent = self.sender_client().send(SendRequest { key, text }).await;
        sent.unwrap_or_else(|status| panic!("{}: {status}", self.name()));
    }

    /// Returns the status of the sender's outbox, or `None` if the sender does not respond.
    pub async fn outbox(&self) -> Option<OutboxStatusResponse> {
        let mut admin = OutboxAdminClient::new(self.channel());
        Some(admin.status(OutboxStatusRequest {}).await.ok()?.into_inner())
    }

    /// Waits until every message of this sender has been acknowledged.
    pub async fn wait_until_drained(&self) {
        eventually(&format!("{}'s outbox is empty", self.name()), async || {
            (self.outbox().await?.stored_count == 0).then_some(())
        })
        .await;
    }

    /// Returns the texts that this receiver has applied for a sender's key, or `None` if it does not respond.
    pub async fn texts(&self, sender: &Self, key: &str) -> Option<String> {
        let (sender, key) = (sender.name().to_owned(), key.to_owned());
        let mut client = MessageReceiverClient::new(self.channel());
        let reply = client.read(ReadRequest { sender, key }).await;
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
        let mut client = MessageReceiverClient::new(self.channel());
        client
            .accept_poison(AcceptPoisonRequest { accepts_poison })
            .await
            .unwrap_or_else(|status| panic!("{}: {status}", self.name()));
    }

    /// Returns the number of rows in a table of the service's file. No process may have the file open.
    pub fn row_count(&self, table: &str) -> usize {
        rows(&self.database(), table).len()
    }

    /// Returns the rows of the service's journal, by sender and key. No process may have the file open.
    pub fn journal(&self) -> BTreeMap<String, String> {
        let text = |bytes: Bytes| String::from_utf8(bytes.into()).unwrap();
        let rows = rows(&self.database(), JOURNAL).into_iter();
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
