//! One sender or receiver of messages: a `test_service` with a book of texts.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::path::Path;

use bytes::Bytes;
use synod::stores::redb::RedbFile;
use synod_proto::v1::outbox_admin_client::OutboxAdminClient;
use synod_proto::v1::{OutboxStatusReply, OutboxStatusRequest};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

use super::post::letterbox_client::LetterboxClient;
use super::post::post_client::PostClient;
use super::post::{MendRequest, ReadRequest, SendRequest};
use super::program::command;
use super::service::Service;
use super::{STEP, eventually};

/// The table of a station's book.
pub const BOOK: &str = "book";

pub const TOPIC: &str = "texts";

/// The header with the sender's name.
pub const SENDER_HEADER: &str = "sender";

/// The name under which senders know the receiver.
pub const RECEIVER: &str = "receiver";

/// After so many failed attempts a message is a dead letter.
pub const ATTEMPTS: u32 = 3;

/// A text that ends the receiver's process, as the kernel does when memory is short.
pub const DEADLY: &str = "deadly";

/// A text that begins with this is sent an hour later.
pub const LATE: &str = "late";

/// The line of a book that holds the texts of a sender's key.
pub fn line(sender: &str, key: &str) -> String {
    format!("{sender}/{key}")
}

/// A sender or a receiver, running or not.
#[derive(Debug)]
pub struct Station {
    service: Service,
    /// The sub-command, and the options of this kind of station.
    arguments: Vec<String>,
}

impl Deref for Station {
    type Target = Service;

    fn deref(&self) -> &Service {
        &self.service
    }
}

impl DerefMut for Station {
    fn deref_mut(&mut self) -> &mut Service {
        &mut self.service
    }
}

impl Station {
    fn new(name: &'static str, directory: &Path, arguments: Vec<String>) -> Self {
        Self {
            service: Service::new(name, directory),
            arguments,
        }
    }

    pub fn receiver(directory: &Path) -> Self {
        Self::new(RECEIVER, directory, vec!["receive".into()])
    }

    /// A sender to the receiver `to`, not started. `relays` relays share its outbox.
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

    /// Starts the process, or starts it again, and waits until it serves.
    pub async fn start(&mut self) {
        let mut station = command("test_service");
        station.args(&self.arguments);
        self.service.start_by(station).await;
    }

    /// From its next start on, the sender knows its receiver by this name only. The address stays the same.
    pub fn rename_consumer(&mut self, name: &str) {
        let option = "--consumer";
        let given = self.arguments.iter().position(|argument| argument == option);
        match given {
            Some(place) => name.clone_into(&mut self.arguments[place + 1]),
            None => self.arguments.extend([option.to_owned(), name.to_owned()]),
        }
    }

    fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address())).unwrap();
        endpoint.connect_timeout(STEP).timeout(STEP).connect_lazy()
    }

    /// A client of this sender. It connects when it is used, also after a restart of the sender.
    pub fn post(&self) -> PostClient<Channel> {
        PostClient::new(self.channel())
    }

    pub async fn send(&self, key: &str, text: &str) {
        let (key, text) = (key.to_owned(), text.to_owned());
        let sent = self.post().send(SendRequest { key, text }).await;
        sent.unwrap_or_else(|status| panic!("{}: {status}", self.name()));
    }

    /// The status of the sender's outbox; `None` while the sender does not answer.
    pub async fn outbox(&self) -> Option<OutboxStatusReply> {
        let mut admin = OutboxAdminClient::new(self.channel());
        Some(admin.status(OutboxStatusRequest {}).await.ok()?.into_inner())
    }

    /// Waits until every message of this sender has been acknowledged.
    pub async fn is_through(&self) {
        eventually(&format!("{}'s outbox is empty", self.name()), async || {
            (self.outbox().await?.stored_count == 0).then_some(())
        })
        .await;
    }

    /// The texts of a sender's key that took effect at this receiver; `None` while the receiver does not answer.
    pub async fn texts(&self, sender: &Self, key: &str) -> Option<String> {
        let (sender, key) = (sender.name().to_owned(), key.to_owned());
        let mut letterbox = LetterboxClient::new(self.channel());
        let reply = letterbox.read(ReadRequest { sender, key }).await;
        Some(reply.ok()?.into_inner().texts)
    }

    /// Waits until exactly these texts have taken effect at this receiver.
    pub async fn has(&self, sender: &Self, key: &str, texts: &str) {
        eventually(&format!("{} has `{texts}`", self.name()), async || {
            (self.texts(sender, key).await? == texts).then_some(())
        })
        .await;
    }

    /// Sets whether this receiver takes poisoned texts.
    pub async fn mend(&self, is_mended: bool) {
        let mut letterbox = LetterboxClient::new(self.channel());
        letterbox
            .mend(MendRequest { is_mended })
            .await
            .unwrap_or_else(|status| panic!("{}: {status}", self.name()));
    }

    /// How many rows a table of the station's file has. No process may have the file open.
    pub fn row_count(&self, table: &str) -> usize {
        rows(&self.database(), table).len()
    }

    /// The lines of the station's book, by sender and key. No process may have the file open.
    pub fn book(&self) -> BTreeMap<String, String> {
        let text = |bytes: Bytes| String::from_utf8(bytes.into()).unwrap();
        let rows = rows(&self.database(), BOOK).into_iter();
        rows.map(|(line, texts)| (text(line), text(texts))).collect()
    }
}

/// Starts a receiver and these senders to it. Returns them with their directory.
pub async fn stations<const N: usize>(
    names: [&'static str; N],
    relays: u32,
) -> (TempDir, Station, [Station; N]) {
    let directory = tempfile::tempdir().unwrap();
    let mut receiver = Station::receiver(directory.path());
    let mut senders = names.map(|name| Station::sender(name, directory.path(), &receiver, relays));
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
