//! What an inbox needs of its database: a row for each message that took effect, and the watermark of each sender. The
//! inbox decides what they mean, in the same way for all databases.

use std::ops::DerefMut;
use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::inbox::Origin;
use synod_proto::ids::{MessageId, Position};
use synod_proto::message::{MessageDelivery, OutboxWatermark};

use super::SenderStatus;
use crate::resource::Connection;
use crate::resource::{ResourceError, ResourceIdentity, ResourceManager};

/// A database that can hold an inbox.
pub trait InboxStore: ResourceManager + Clone {
    /// A local transaction outside any global one. Rolled back when dropped.
    type Local: DerefMut<Target = Connection<Self>> + Send + 'static;

    /// Opens the inbox's tables, until [`close`](InboxTables::close); `None` if this process has them open already.
    fn inbox(&self) -> Option<Arc<dyn InboxTables>>;

    /// Opens a local transaction for the effects of deliveries, at least one, in the order of their positions. Locks
    /// the row of each, and writes it if there is none. What it finds is one committed state, read after the locks were
    /// taken: if a watermark has deleted a row, that watermark is found. After `timeout`, the database or another
    /// process may roll the transaction back.
    ///
    /// # Errors
    /// Nothing was begun.
    fn begin_deliveries(
        &self,
        origin: &Origin,
        deliveries: &[MessageDelivery],
        timeout: Duration,
    ) -> impl Future<Output = Result<(Self::Local, Vec<DedupState>), ResourceError>> + Send;

    /// Called between two handlers in one local transaction. If a handler has ended the transaction, the deliveries
    /// before it MUST have taken effect either together with their rows or not at all, and those after it not at all. A
    /// database whose handlers cannot end the transaction needs nothing here. Any other one notes here, in the
    /// delivery's row, that it took effect.
    ///
    /// # Errors
    /// The local transaction has ended.
    fn between_deliveries(tx: &mut Self::Local) -> impl Future<Output = Result<(), ResourceError>> + Send {
        let _ = tx;
        async { Ok(()) }
    }

    /// Commits the local transaction, which is durable when this returns.
    ///
    /// # Errors
    /// It may or may not have committed.
    fn commit_deliveries(tx: Self::Local) -> impl Future<Output = Result<(), ResourceError>> + Send;
}

/// What a database says of a delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DedupState {
    /// The message that took effect at this position.
    pub row: Option<MessageId>,
    /// The sender's watermark.
    pub watermark: OutboxWatermark,
    /// The previous message of its key has a row.
    pub has_previous: bool,
}

/// The tables of one inbox. Each call is one local transaction, or reads one committed state.
#[tonic::async_trait]
pub trait InboxTables: Send + Sync {
    /// The database's identity.
    async fn identity(&self) -> Result<ResourceIdentity, ResourceError>;

    /// The origins after `after`, ordered by source, then by the length of the name.
    async fn senders(
        &self,
        after: Option<&Origin>,
        max_count: usize,
    ) -> Result<Vec<SenderStatus>, ResourceError>;

    /// Stores a sender's watermark, as [`merge_watermark`](synod_participant_core::inbox::merge_watermark) says, and deletes the rows that
    /// it settles, in the same local transaction. Deletes a part of many rows, and returns whether there are more.
    async fn raise_watermark(
        &self,
        origin: &Origin,
        watermark: &OutboxWatermark,
    ) -> Result<bool, ResourceError>;

    /// Deletes a part of what is known of an origin, with a record of that. The last messages go first and the
    /// watermark at the end: if this is interrupted, the database is as it was at an earlier time. Returns how many
    /// messages these were, and whether there are more; `None` where nothing is known.
    async fn forget(&self, forget: &ForgetRequest) -> Result<Option<(u64, bool)>, ResourceError>;

    /// See [`OutboxTables::audit_log`](crate::outbox::store::OutboxTables::audit_log).
    async fn audit_log(
        &self,
        before: Option<u64>,
        max_count: usize,
    ) -> Result<Vec<(u64, String)>, ResourceError>;

    /// The inbox is not open any more.
    fn close(&self);
}

/// An operator's order to forget a sender that is gone for good.
#[derive(Clone, Debug)]
pub struct ForgetRequest {
    pub origin: Origin,
    pub author: String,
    pub reason: String,
}

impl ForgetRequest {
    /// The record of a part: how many messages were deleted, and the positions of the first and the last.
    pub(crate) fn audit_record(&self, count: usize, positions: Option<(Position, Position)>) -> String {
        let positions = positions.map(|(first, last)| format!(" (positions {first} to {last})"));
        let Origin { source, consumer } = &self.origin;
        format!(
            "{} forgot {count} messages{} that had come from outbox {source} for consumer {consumer}: {}",
            self.author,
            positions.unwrap_or_default(),
            self.reason
        )
    }
}
