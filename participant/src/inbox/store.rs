//! The storage contract of the inbox: a deduplication row for each applied message, keyed by inbox name, source and id,
//! and a *horizon* for each inbox.
//!
//! # Contract
//! 1. A row stores its message's time. A forced message's row stores the current time instead, so that it is not pruned
//!    at once. The row of a message without a time stores the current time and is marked as untimed.
//! 2. The horizon starts at 0 and never decreases. A timed row is deleted only after a horizon above its time has been
//!    committed.
//! 3. A transaction reads the latest committed horizon after it has inserted its rows, at every isolation level. If an
//!    insert succeeded only because the row had been pruned, the transaction therefore sees that.

use std::ops::DerefMut;
use std::time::Duration;

use synod_proto::ids::UnixMillis;

use super::Delivery;
use crate::outbox::store::OutboxStore;
use crate::resource::{Connection, ResourceError};

/// A database that can hold an [`Inbox`](super::Inbox). Use it as a bound in code that works with any of them.
///
/// This trait is sealed: only the [built-in databases](crate::stores) implement it, and its members are not part of the
/// public API.
pub trait InboxStore: OutboxStore {
    /// A local transaction outside any global one. Rolls back when dropped.
    #[doc(hidden)]
    type Local: DerefMut<Target = Connection<Self>> + Send + 'static;

    /// Maximum number of deliveries in one transaction.
    #[doc(hidden)]
    const MAX_BATCH_LEN: usize = synod_participant_core::inbox::MAX_BATCH_LEN;

    /// Begins a local transaction. After `timeout`, the database or another process may roll it back.
    ///
    /// # Errors
    /// No transaction was begun.
    #[doc(hidden)]
    fn begin_local_within(
        &self,
        timeout: Duration,
    ) -> impl Future<Output = Result<Self::Local, ResourceError>> + Send;

    /// Begins the local transaction for one or more deliveries with distinct identities, and inserts their missing
    /// deduplication rows. Waits for a concurrent transaction that has inserted one of them. After `timeout`, the
    /// database or another process may roll the transaction back.
    ///
    /// # Errors
    /// No transaction was begun.
    #[doc(hidden)]
    fn begin_deliveries(
        &self,
        inbox: &str,
        deliveries: &[&Delivery],
        timeout: Duration,
    ) -> impl Future<Output = Result<(Self::Local, DedupState), ResourceError>> + Send;

    /// Called before the first of several handlers. Returns whether they can share the transaction, and each still behaves
    /// as in one of its own (T23). If not, each delivery gets its own.
    ///
    /// # Errors
    /// The database is unavailable.
    #[doc(hidden)]
    fn share(tx: &mut Self::Local) -> impl Future<Output = Result<bool, ResourceError>> + Send {
        let _ = tx;
        async { Ok(true) }
    }

    /// Called between two handlers of one transaction. Handlers run for exactly the new deliveries, in order.
    ///
    /// If a handler has ended the transaction, each earlier delivery must have taken effect together with its row or
    /// not at all, and no later one may count as applied. No role, setting or savepoint may pass to the next
    /// handler.
    ///
    /// # Errors
    /// The handler has ended the transaction, or has undone earlier work.
    #[doc(hidden)]
    fn between_deliveries(tx: &mut Self::Local) -> impl Future<Output = Result<(), ResourceError>> + Send {
        let _ = tx;
        async { Ok(()) }
    }

    /// Commits a local transaction durably, after its last handler, if it had any.
    ///
    /// # Errors
    /// It may or may not have committed.
    #[doc(hidden)]
    fn commit_local(tx: Self::Local) -> impl Future<Output = Result<(), ResourceError>> + Send;

    /// Deletes up to a few thousand of the oldest rows that have exceeded their retention, and returns their number.
    ///
    /// First raises the horizon to 1 ms after the newest timed row among them, and no further: a database clock that
    /// jumps ahead then cannot expire future messages.
    ///
    /// # Errors
    /// Some rows may have been deleted.
    #[doc(hidden)]
    fn prune(
        &self,
        inbox: &str,
        retention: Retention,
    ) -> impl Future<Output = Result<u64, ResourceError>> + Send;
}

/// What [`InboxStore::begin_deliveries`] found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DedupState {
    /// For each delivery, whether it had no row.
    pub is_new: Vec<bool>,
    /// The rows of messages with an earlier time may have been pruned.
    pub horizon: UnixMillis,
}

/// How long deduplication rows are kept, measured from their stored time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// For messages with a time.
    pub timed: Duration,
    /// For messages without one. `None` keeps the rows forever.
    pub untimed: Option<Duration>,
}
