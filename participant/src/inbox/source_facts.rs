//! Facts that a source must remember for longer than its broker does.
//!
//! Each is a deduplication row, whose digest stands for the fact's value. Its message has the latest possible time, so no
//! retention prunes it.

use std::sync::Arc;
use std::time::Duration;

use synod_proto::ids::UnixMillis;
use synod_proto::limits::MAX_MESSAGE_TIME_MS;

use super::{Delivery, InboxStore};
use crate::resource::ResourceError;

/// The topic of the rows. It has no messages.
const TOPIC: &str = "synod.source-fact";

const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The facts of one inbox.
#[tonic::async_trait]
pub(crate) trait SourceFacts: Send + Sync {
    /// Records a fact durably, unless it has a value already. Returns whether its first value equals this one. `source` and `id`
    /// name the fact, and have the limits of a message's.
    async fn record_first(&self, source: &str, id: &str, value: String) -> Result<bool, ResourceError>;
}

struct StoredFacts<S> {
    store: S,
    inbox: String,
}

pub(super) fn stored_in(store: impl InboxStore, inbox: String) -> Arc<dyn SourceFacts> {
    Arc::new(StoredFacts { store, inbox })
}

#[tonic::async_trait]
impl<S: InboxStore> SourceFacts for StoredFacts<S> {
    async fn record_first(&self, source: &str, id: &str, value: String) -> Result<bool, ResourceError> {
        let fact = Delivery::new(source, id, TOPIC)
            .with_body(value)
            .with_time(Some(UnixMillis(MAX_MESSAGE_TIME_MS)));
        let (tx, found) = self
            .store
            .begin_deliveries(&self.inbox, &[&fact], TRANSACTION_TIMEOUT)
            .await?;
        S::commit_local(tx).await?;
        Ok(found.conflict.is_none())
    }
}
