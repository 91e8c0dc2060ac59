//! The storage contract of the barrier: one row per barrier and step, and a *horizon* for each barrier. It is kept with
//! those of the [inboxes](crate::inbox::store), and follows the same rules.
//!
//! # Contract
//! 1. At most one transaction at a time holds the lock on a step, even if the step has no row.
//! 2. A row is deleted only after a horizon above the time in its gtid has been committed.
//! 3. At every isolation level, a transaction that finds no row reads a horizon that is at least as recent.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synod_participant_core::step::StepId;
use synod_participant_core::step::barrier::StepState;
use synod_proto::ids::{Gtid, UnixMillis};

use crate::inbox::store::InboxStore;
use crate::resource::ResourceError;

/// A database that can hold a [`Barrier`](super::Barrier). Use it as a bound in code that works with any of them.
///
/// This trait is sealed: only the [built-in databases](crate::stores) implement it, and its members are not part of the
/// public API.
pub trait BarrierStore: InboxStore {
    /// Begins a local transaction like [`begin_local_within`](crate::inbox::store::BaseStore::begin_local_within), and waits
    /// for the lock on a step. Returns its row and the horizon.
    ///
    /// # Errors
    /// No transaction was begun.
    #[doc(hidden)]
    fn lock_step(
        &self,
        barrier: &str,
        id: StepId,
        timeout: Duration,
    ) -> impl Future<Output = Result<(Self::Local, Option<BarrierRow>, UnixMillis), ResourceError>> + Send;

    /// Writes the row of the step that `tx` has locked, and commits durably. The row is not written if the handler has
    /// ended the transaction.
    ///
    /// # Errors
    /// It may or may not have committed.
    #[doc(hidden)]
    fn commit_step(
        &self,
        tx: Self::Local,
        barrier: &str,
        id: StepId,
        row: BarrierRow,
    ) -> impl Future<Output = Result<(), ResourceError>> + Send;

    /// Deletes about a thousand of the oldest rows that have exceeded the retention, and returns their number.
    ///
    /// First raises the horizon to 1 ms after the newest among them, and no further: a clock that jumps ahead then
    /// cannot expire future steps.
    ///
    /// # Errors
    /// Some rows may have been deleted.
    #[doc(hidden)]
    fn prune_steps(
        &self,
        barrier: &str,
        retention: Duration,
    ) -> impl Future<Output = Result<u64, ResourceError>> + Send;
}

/// What a barrier has recorded about a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BarrierRow {
    /// The last phase.
    pub state: StepState,
    /// The result of the try, as JSON. Empty if there was no try.
    pub output: Bytes,
    /// The digest of the try's input. Empty if there was no try.
    pub try_digest: Bytes,
    /// The digest of the confirm's or cancel's input. Empty if there was neither.
    pub end_digest: Bytes,
}

/// Returns the text that sorts after the ids of exactly those steps that began before `time`. Ids start with their time,
/// so pruning needs no index of its own.
pub(crate) fn first_id_at(time: UnixMillis) -> String {
    Gtid::new(time, [0; 10]).to_string()
}

/// Returns the horizon that permits deleting the row with this id.
pub(crate) fn horizon_after(id: &[u8]) -> Option<UnixMillis> {
    let id: StepId = str::from_utf8(id).ok()?.parse().ok()?;
    Some(UnixMillis(id.branch.gtid.began_at().0 + 1))
}
