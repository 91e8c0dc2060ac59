//! The storage contract of steps: one row per [`Intent`], which holds the body of the step's cancel message.
//!
//! # Contract
//! 1. At most one transaction that takes a row commits. The row stays locked until that transaction ends, even if it is
//!    in doubt across a restart.
//! 2. No method waits for the lock on a row.
//! 3. Rows are never deleted in any other way.

use bytes::Bytes;
use synod_participant_core::step::{Intent, StepId};
use synod_proto::ids::Gtid;

use crate::inbox::store::BaseStore;
use crate::outbox::Message;
use crate::resource::{Connection, ResourceError};

/// A database that can record [`Steps`](super::Steps). Use it as a bound in code that works with any of them.
///
/// This trait is sealed: only the [built-in databases](crate::stores) implement it, and its members are not part of the
/// public API.
pub trait StepStore: BaseStore {
    /// Returns the handle for the transactions that take rows. They get a connection even if the application's branches
    /// occupy all theirs, since those may be waiting for the step's transaction. They run at `READ COMMITTED`: a
    /// stricter level adds nothing to a row lock, and would cause serialization failures.
    #[must_use]
    #[doc(hidden)]
    fn for_steps(self) -> Self {
        self
    }

    /// Arranges that preparing the application's branch `tx` also takes each row and publishes its confirm message, after
    /// all the application's statements. The prepare fails if a row is missing or locked. Returns `false`, and changes
    /// nothing, if the steps need a branch of their own.
    #[doc(hidden)]
    fn confirm_at_prepare(&self, _tx: &mut Self::Transaction, _steps: &[(StepId, Option<Message>)]) -> bool {
        false
    }

    /// Inserts a row durably, in a local transaction. Does not wait for a connection that a branch can occupy, since
    /// the caller may hold one. `topic` is that of the step's messages.
    ///
    /// # Errors
    /// The row may or may not have been inserted.
    #[doc(hidden)]
    fn insert_intent(
        &self,
        topic: &str,
        intent: Intent,
        cancel: Bytes,
    ) -> impl Future<Output = Result<(), ResourceError>> + Send;

    /// Returns the committed rows of a topic, including locked ones, or only those of one transaction. A transaction's rows
    /// are in the order of their insertion.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    #[doc(hidden)]
    fn list_intents(
        &self,
        topic: &str,
        gtid: Option<Gtid>,
    ) -> impl Future<Output = Result<Vec<Intent>, ResourceError>> + Send;

    /// Deletes a row in `tx`, and returns its cancel message. Returns `None` if the row is missing or locked.
    ///
    /// # Errors
    /// Roll `tx` back.
    #[doc(hidden)]
    fn take_intent(
        &self,
        tx: &mut Connection<Self>,
        id: StepId,
    ) -> impl Future<Output = Result<Option<Bytes>, ResourceError>> + Send;
}
