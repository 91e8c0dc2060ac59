//! The protocol between an outbox relay and a consumer's inbox (steps 6 and 7 of a transaction).
//!
//! The relay opens a stream with [`RelayHello`], and the inbox responds with [`InboxWelcome`] or rejects the
//! stream. The relay then sends deliveries, and the inbox returns one response for each.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, MessageId, Position, ResourceId, SendId, Sequence, UnixMillis};
use crate::text::truncate_text;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayHello {
    /// Resource id of the outbox's database.
    pub source: ResourceId,
    /// Cluster id of the coordinator to which that database is bound, if any.
    pub cluster_id: Option<ClusterId>,
    /// The outbox's name for this consumer.
    pub consumer: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InboxWelcome {
    pub resource: ResourceId,
    /// The highest watermark that the inbox has persisted for this source. An outbox with a lower one has
    /// lost data.
    pub watermark: Position,
    /// The highest position applied in this database, or the one just below the watermark; 0 if none. If it
    /// is lower than a position that the database once acknowledged, the database has lost messages.
    pub highest_applied: Position,
}

/// One delivery of a message to a consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageDelivery {
    /// The message id, unchanged across redeliveries.
    pub id: MessageId,
    pub position: Position,
    /// Identifies this send.
    pub send_id: SendId,
    /// Attempt number, starting at 1, as far as the sender has recorded.
    pub attempt: u32,
    /// The last message of this key that the consumer acknowledged, if the sender knows it.
    pub previous: Option<Position>,
    pub topic: String,
    /// Ordering key: messages with the same key are delivered in order.
    pub key: Bytes,
    /// Sequence number within the key.
    pub sequence: Sequence,
    /// Headers as published.
    pub headers: BTreeMap<String, String>,
    pub body: Bytes,
    /// Publication time, by the clock of the outbox's database.
    pub published_at: UnixMillis,
}

/// The prefix of an outbox that is settled for one consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboxWatermark {
    /// Every message below this position, except those in `unsettled`, is settled and will never be sent
    /// again.
    pub up_to: Position,
    /// Positions below the watermark that may still be sent, in ascending order.
    pub unsettled: Vec<Position>,
}

impl OutboxWatermark {
    /// Returns whether this position is settled, so that a delivery of it must not be applied.
    #[must_use]
    pub fn is_settled(&self, position: Position) -> bool {
        position < self.up_to && self.unsettled.binary_search(&position).is_err()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeliveryResult {
    /// This delivery durably applied the effect and wrote the inbox row.
    Applied,
    /// The message was already applied, or is below the watermark.
    Duplicate,
    /// The handler failed and nothing was applied. Retry later.
    Failed { text: String },
    /// The key's previous message was never applied here, so this one was not applied either.
    Gap { missing: Position },
    /// Rejected because a later send for this key has been seen.
    Stale,
    /// The inbox is full or its database is closed. Retry later; the message itself is not at fault.
    Busy { text: String },
}

impl DeliveryResult {
    /// Creates [`Failed`](Self::Failed), truncating the message to the limit.
    #[must_use]
    pub fn failed(text: impl Into<String>) -> Self {
        Self::Failed {
            text: truncate_text(text.into()),
        }
    }

    #[must_use]
    pub fn busy(text: impl Into<String>) -> Self {
        Self::Busy {
            text: truncate_text(text.into()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveryResponse {
    pub position: Position,
    pub send_id: SendId,
    pub result: DeliveryResult,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RelayFrame {
    /// Must be sent exactly once, as the first frame.
    Hello(RelayHello),
    Deliver(Vec<MessageDelivery>),
    /// Tells the inbox which deduplication rows it may delete.
    Watermark(OutboxWatermark),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InboxFrame {
    /// Must be sent exactly once, as the first frame.
    Welcome(InboxWelcome),
    /// Responses to deliveries, in any order.
    Responses(Vec<DeliveryResponse>),
    /// The consumer has persisted this watermark.
    WatermarkAcked(Position),
}
