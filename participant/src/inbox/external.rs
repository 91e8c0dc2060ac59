//! A topic whose handlers run in another process, on connections of their own.

use std::time::Duration;

use synod_participant_core::inbox::BatchError;
use tokio_util::sync::CancellationToken;

use super::Delivery;
use crate::error::BoxError;

/// The workers of one topic. The agent implements this.
#[tonic::async_trait]
pub(crate) trait ExternalHandler: Send + Sync {
    /// Deduplicates and applies deliveries in one transaction, within the handler's own timeout. Returns the number of
    /// duplicates.
    async fn apply(&self, deliveries: &[&Delivery]) -> Result<usize, BatchError>;

    /// Announces a delivery that will probably be applied soon, so that one query can look for the duplicates of many.
    fn expect(&self, delivery: &Delivery);

    /// Returns how many deliveries the workers accept in one call of [`apply`](Self::apply).
    fn batch_len_limit(&self) -> usize;

    /// Fails while no worker is connected.
    fn check_connected(&self) -> Result<(), BoxError>;

    /// Returns how many concurrent calls of [`apply`](Self::apply) keep all workers busy.
    fn capacity(&self) -> usize;

    /// Returns once, for a whole `period`, a worker has been waiting for a message or none has been working.
    async fn underused_for(&self, period: Duration);

    /// If this message is being applied, returns a token that is cancelled when that ends.
    fn completion(&self, delivery: &Delivery) -> Option<CancellationToken>;
}
