//! A topic whose handlers run in another process, on connections of their own.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Delivery;
use crate::error::BoxError;
use crate::outbox::SendError;

/// The workers of one topic. The agent implements this.
#[tonic::async_trait]
pub(crate) trait ExternalHandler: Send + Sync {
    /// Deduplicates and applies a delivery, within the handler's own timeout. Returns whether it was a duplicate.
    async fn apply(&self, delivery: Delivery) -> Result<bool, SendError>;

    /// Fails while no worker is connected.
    fn check_connected(&self) -> Result<(), BoxError>;

    /// Returns how many concurrent calls of [`apply`](Self::apply) keep all workers busy.
    fn capacity(&self) -> usize;

    /// Returns once, for a whole `period`, a worker has been waiting for a message or none has been working.
    async fn underused_for(&self, period: Duration);

    /// If this message is being applied, returns a token that is cancelled when that ends.
    fn completion(&self, delivery: &Delivery) -> Option<CancellationToken>;
}
