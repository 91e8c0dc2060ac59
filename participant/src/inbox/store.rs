//! The storage contract of the inbox: a deduplication row for each applied message, keyed by inbox name, topic, source
//! and id, and a *horizon* for each inbox.
//!
//! # Contract
//! 1. A row stores its message's [`digest`] and time, if it has one. Its retention starts at the later of that time and
//!    the time of the insert.
//! 2. The horizon starts at 0 and never decreases. A timed row is deleted only after a horizon above its message's time
//!    has been committed.
//! 3. A transaction reads the latest committed horizon after it has inserted its rows, at every isolation level. If an
//!    insert succeeded only because the row had been pruned, the transaction therefore sees that.

use std::ops::DerefMut;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use synod_participant_core::inbox::DeduplicationRow;
use synod_proto::ids::{Gtid, UnixMillis};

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

    /// This store, or the one that it wraps.
    #[doc(hidden)]
    type Base: BaseStore;

    /// Maximum number of handlers in one transaction.
    #[doc(hidden)]
    const MAX_BATCH_LEN: usize = synod_participant_core::inbox::MAX_BATCH_LEN;

    /// Returns the store for the library's own transactions.
    #[doc(hidden)]
    fn base(&self) -> &Self::Base;

    /// Returns the maximum number of concurrent local transactions. The default is for a database without connections.
    #[doc(hidden)]
    fn connection_count(&self) -> usize {
        1024
    }

    /// Begins the local transaction for one or more deliveries of one topic with distinct identities, and inserts their
    /// missing deduplication rows.
    ///
    /// Waits for a concurrent transaction that has inserted one of them. After `timeout`, the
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

    /// Returns the gtid in a message's committed row, if it has one.
    ///
    /// # Errors
    /// The database is unavailable.
    #[doc(hidden)]
    fn transaction_of(
        &self,
        inbox: &str,
        delivery: &Delivery,
    ) -> impl Future<Output = Result<Option<Gtid>, ResourceError>> + Send;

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

    /// Commits a local transaction durably, after its last handler, if it had any. That has applied all remaining deliveries.
    ///
    /// # Errors
    /// It may or may not have committed.
    #[doc(hidden)]
    fn commit_local(tx: Self::Local) -> impl Future<Output = Result<(), ResourceError>> + Send;

    /// Deletes up to a few thousand of the oldest rows that have exceeded their retention, and returns their number.
    ///
    /// First raises the horizon to 1 ms after the newest message time among them, and no further: a database clock that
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

/// A store on whose connections the library also runs transactions of its own, for steps and for the rows of transactional
/// handlers.
pub trait BaseStore: InboxStore<Base = Self> {
    /// Begins a local transaction. After `timeout`, the database or another process may roll it back.
    ///
    /// # Errors
    /// No transaction was begun.
    fn begin_local_within(
        &self,
        timeout: Duration,
    ) -> impl Future<Output = Result<Self::Local, ResourceError>> + Send;

    /// Returns the handle whose branches suit [`record_in_branch`](Self::record_in_branch).
    #[must_use]
    fn for_records(self) -> Self {
        self
    }

    /// Like [`begin_deliveries`](InboxStore::begin_deliveries), for one delivery and in a branch. A new row stores the gtid.
    ///
    /// # Errors
    /// The branch must be rolled back.
    fn record_in_branch(
        &self,
        tx: &mut Self::Transaction,
        inbox: &str,
        delivery: &Delivery,
        gtid: Gtid,
    ) -> impl Future<Output = Result<DedupState, ResourceError>> + Send;
}

/// What [`InboxStore::begin_deliveries`] found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DedupState {
    /// For each delivery, whether it had no row.
    pub is_new: Vec<bool>,
    /// The index of the first delivery whose row has another [`digest`].
    pub conflict: Option<usize>,
    /// The rows of messages with an earlier time may have been pruned.
    pub horizon: UnixMillis,
}

/// How long deduplication rows are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// For messages with a time.
    pub timed: Duration,
    /// For messages without one. `None` keeps the rows forever.
    pub untimed: Option<Duration>,
}

impl DedupState {
    /// Returns what was found for the first delivery.
    #[must_use]
    pub fn first_row(&self) -> DeduplicationRow {
        match (self.is_new[0], self.conflict) {
            (true, _) => DeduplicationRow::Missing,
            (false, Some(0)) => DeduplicationRow::OtherContent,
            (false, _) => DeduplicationRow::SameContent,
        }
    }

    /// `stored` holds the digest in each delivery's row, or `None` if it had no row.
    #[cfg(any(feature = "redb", feature = "postgres", feature = "mysql"))]
    pub(crate) fn new(deliveries: &[&Delivery], stored: &[Option<u64>], horizon: UnixMillis) -> Self {
        let mut rows = deliveries.iter().zip(stored);
        Self {
            is_new: stored.iter().map(Option::is_none).collect(),
            conflict: rows
                .position(|(delivery, stored)| stored.is_some_and(|stored| stored != digest(delivery))),
            horizon,
        }
    }
}

/// Returns 64 bits of the SHA-256 of a message's key and body, which tell a duplicate from another message with the same
/// id. The headers and the time are left out, because libraries that forward a message change them.
#[must_use]
pub fn digest(delivery: &Delivery) -> u64 {
    let hash = Sha256::new_with_prefix((delivery.key.len() as u64).to_be_bytes());
    let hash = hash
        .chain_update(&delivery.key)
        .chain_update(&delivery.body)
        .finalize();
    u64::from_be_bytes(*hash.first_chunk().expect("SHA-256 has 32 bytes"))
}
