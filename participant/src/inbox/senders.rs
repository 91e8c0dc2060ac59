//! Where an inbox's messages came from, and what an operator does about a sender that is gone for good.

use std::sync::Arc;

use synod_participant_core::inbox::Origin;
use synod_proto::ids::{Position, ResourceId};
use synod_proto::limits::MAX_PAGE_SIZE;

use super::server::SharedInboxState;
use super::store::ForgetRequest;
use super::{Inbox, InboxError};
use crate::admin::check_audit_info;
use crate::resource::ResourceError;

/// What an inbox knows of an outbox that has delivered to it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SenderStatus {
    /// The database with the outbox.
    pub source: ResourceId,
    /// The outbox's name for this consumer.
    pub consumer: String,
    /// The outbox is done with all messages below this position, except those that it lists as unsettled; 0 at first.
    pub watermark: Position,
    /// How many messages the inbox remembers. Each is forgotten when the outbox is done with it.
    pub row_count: u64,
    /// The highest position that took effect here; 0 before the first one.
    pub highest_applied: Position,
    /// Whether a stream from it is open.
    pub is_connected: bool,
}

/// An origin whose rows are being deleted. Until this is dropped no stream of it opens.
struct ForgetGuard {
    shared: Arc<SharedInboxState>,
    origin: Origin,
}

impl ForgetGuard {
    fn new(shared: &Arc<SharedInboxState>, origin: Origin) -> Result<Self, InboxError> {
        let Origin { source, consumer } = origin.clone();
        let mut state = shared.state();
        if state.streams.values().any(|open| *open == origin) {
            return Err(InboxError::Connected {
                outbox: source,
                consumer,
            });
        }
        if state.being_forgotten.contains(&origin) || !state.core.forget_origin(&origin) {
            return Err(InboxError::Busy {
                outbox: source,
                consumer,
            });
        }
        state.being_forgotten.insert(origin.clone());
        drop(state);
        Ok(Self {
            shared: shared.clone(),
            origin,
        })
    }
}

impl Drop for ForgetGuard {
    fn drop(&mut self) {
        self.shared.state().being_forgotten.remove(&self.origin);
    }
}

impl Inbox {
    /// The outboxes after `after` that have delivered here and were not forgotten; at most `max_count`, and at most
    /// 1000.
    ///
    /// # Errors
    /// [`InboxError::Resource`].
    pub async fn senders(
        &self,
        after: Option<(ResourceId, &str)>,
        max_count: usize,
    ) -> Result<Vec<SenderStatus>, InboxError> {
        let after = after.map(|(source, consumer)| Origin {
            source,
            consumer: consumer.to_owned(),
        });
        let max_count = max_count.min(MAX_PAGE_SIZE as usize);
        let mut found = self.shared.tables.senders(after.as_ref(), max_count).await?;
        let state = self.shared.state();
        for status in &mut found {
            let is_same_sender =
                |open: &Origin| open.source == status.source && open.consumer == status.consumer;
            status.is_connected = state.streams.values().any(is_same_sender);
        }
        drop(state);
        Ok(found)
    }

    /// Forgets an outbox that is gone for good: deletes all rows about its messages for `consumer`, which is its name
    /// for this inbox, see [`senders`](Self::senders). Returns how many messages these were. Author and reason are
    /// recorded. If it is interrupted, a part was deleted, the latest messages first: call it again.
    ///
    /// **If that outbox comes back, its messages are new here**: those of which it has heard no confirmation take
    /// effect again. Nor does the inbox notice any more that the outbox's database was restored to an earlier state. An
    /// outbox that has heard any confirmation notices that this inbox knows less, and sends nothing until its operator
    /// [readmits](crate::outbox::OutboxHandle::readmit) this consumer. So forget only what was retired: with its database
    /// deleted, or this consumer [unsubscribed](crate::outbox::OutboxHandle::unsubscribe) there.
    ///
    /// # Errors
    /// [`InboxError::Connected`]; [`InboxError::Busy`]; [`InboxError::UnknownSender`]; [`InboxError::Invalid`] without
    /// author or reason; [`InboxError::Resource`].
    pub async fn forget(
        &self,
        source: ResourceId,
        consumer: &str,
        author: &str,
        reason: &str,
    ) -> Result<u64, InboxError> {
        check_audit_info(author, reason).map_err(InboxError::Invalid)?;
        let origin = Origin {
            source,
            consumer: consumer.to_owned(),
        };
        let guard = ForgetGuard::new(&self.shared, origin.clone())?;
        let request = ForgetRequest {
            origin,
            author: author.to_owned(),
            reason: reason.to_owned(),
        };
        // In a task of its own: even if the operator hangs up, no stream of this outbox may open before the end.
        let forgotten = tokio::spawn(forget(guard, request)).await;
        forgotten.unwrap_or_else(|_| Err(ResourceError::Closed.into()))
    }

    /// Returns the audit log of this database's inbox and outbox, newest first. The last 10,000 records are retained.
    ///
    /// # Errors
    /// [`InboxError::Resource`].
    pub async fn audit_log(&self, max_count: usize) -> Result<Vec<String>, InboxError> {
        let records = self.shared.tables.audit_log(None, max_count).await?;
        Ok(records.into_iter().map(|(_, text)| text).collect())
    }
}

async fn forget(guard: ForgetGuard, request: ForgetRequest) -> Result<u64, InboxError> {
    let mut count = None;
    // In parts, so that deliveries from others get their turn in between.
    while let Some((part_count, has_more)) = guard.shared.tables.forget(&request).await? {
        count = Some(count.unwrap_or(0) + part_count);
        if !has_more {
            break;
        }
    }
    let Origin { source, consumer } = request.origin;
    count.ok_or(InboxError::UnknownSender {
        outbox: source,
        consumer,
    })
}
