//! What happens after a transaction's outcome: its branches commit, and its messages are delivered.
//!
//! Every event comes from a database's positive report. Reports may be lost, so a missing event proves nothing.

use crate::database::Database;
use crate::ids::{BranchId, Gtid, MessageId, UnixMillis};
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Maximum number of events in a page, and for one transaction.
pub const MAX_EVENTS: usize = 1000;

/// Maximum number of events of one transaction, database and purpose. A bulk of messages then hides no confirm.
pub const MAX_SIMILAR_EVENTS: usize = 100;

/// Maximum number of [`DeliveryReport`]s in a request, which is then smaller than the largest command.
pub const MAX_DELIVERY_REPORTS: usize = 128;

/// The consumer of confirms and cancels.
pub const STEPS_CONSUMER: &str = "steps";

/// A database's report of progress after a transaction's outcome.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HistoryEvent {
    pub database: Database,
    /// By the leader's clock.
    pub at: UnixMillis,
    pub kind: HistoryEventKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum HistoryEventKind {
    /// The database has acknowledged the commit (T8).
    BranchCommitted(BranchId),
    /// The consumer's sink has acknowledged the message. For a broker, that says nothing about its own consumers.
    Delivered(Box<PublishedMessage>),
}

/// One consumer's copy of a message that a global transaction has published. The databases' audit logs store it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PublishedMessage {
    pub gtid: Gtid,
    pub id: MessageId,
    pub consumer: String,
    pub topic: String,
    pub purpose: MessagePurpose,
}

/// Tells the application's messages from those that end a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MessagePurpose {
    Application,
    Confirm,
    Cancel,
}

/// A delivery, as a participant reports it to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DeliveryReport {
    pub message: PublishedMessage,
    /// Time from the sink's acknowledgement until the report was sent. Unlike a timestamp, it is free of clock skew.
    pub age_ms: u32,
}

impl HistoryEvent {
    /// Adds this to the known events, unless it repeats one or exceeds a limit. A redelivery keeps the first time.
    pub fn merge_into(self, events: &mut Vec<Self>) {
        let class = |event: &Self| {
            let purpose = event.kind.message().map(|message| message.purpose);
            (event.kind.gtid(), event.database.id, purpose)
        };
        let similar = || events.iter().filter(|known| class(known) == class(&self));
        let is_new = similar().all(|known| known.kind != self.kind);
        if is_new && similar().count() < MAX_SIMILAR_EVENTS && events.len() < MAX_EVENTS {
            events.push(self);
        }
    }
}

impl HistoryEventKind {
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        match self {
            Self::BranchCommitted(branch) => branch.gtid,
            Self::Delivered(message) => message.gtid,
        }
    }

    /// Returns the message that was delivered, if any.
    #[must_use]
    pub fn message(&self) -> Option<&PublishedMessage> {
        match self {
            Self::BranchCommitted(_) => None,
            Self::Delivered(message) => Some(message),
        }
    }
}

impl PublishedMessage {
    /// Describes a row of an outbox. Returns `None` if its id is not one of Synod's.
    #[must_use]
    pub fn of_row(gtid: Gtid, id: &str, consumer: &str, topic: &str, key: &[u8]) -> Option<Self> {
        Some(Self {
            gtid,
            id: id.parse().ok()?,
            consumer: consumer.into(),
            topic: topic.into(),
            purpose: MessagePurpose::of_row(consumer, topic, key),
        })
    }
}

impl MessagePurpose {
    /// Classifies a row of an outbox. Of a step's messages, only cancels have a key, because only they have an order.
    #[must_use]
    pub fn of_row(consumer: &str, topic: &str, key: &[u8]) -> Self {
        let is_of_step = consumer == STEPS_CONSUMER && step_of_topic(topic).is_some();
        match is_of_step {
            false => Self::Application,
            true if key.is_empty() => Self::Confirm,
            true => Self::Cancel,
        }
    }
}

/// Returns the name of the step in the topic of its confirms and cancels, which is `steps:SERVICE:STEP`.
#[must_use]
pub fn step_of_topic(topic: &str) -> Option<&str> {
    topic.splitn(3, ':').nth(2)
}
