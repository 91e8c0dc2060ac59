//! The outcome that a transaction keeps for its initiator.

use std::sync::{Arc, Mutex, PoisonError};

/// What an initiator knows about a transaction whose work has ended. See
/// [`TransactionHandle::outcome`](crate::TransactionHandle::outcome).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionOutcome {
    /// The transaction has committed.
    Committed,
    /// The transaction has not committed, and never will.
    Aborted,
    /// The commit has begun, and its result is not known yet. Do not repeat the work.
    InDoubt,
}

/// Shared by a scope, the task that commits it, and its in-doubt error.
#[derive(Clone, Default)]
pub(super) struct OutcomeCell(Arc<Mutex<Option<TransactionOutcome>>>);

impl OutcomeCell {
    pub(super) fn get(&self) -> Option<TransactionOutcome> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A known outcome is kept, even if a later resolution finds that the coordinator has forgotten it.
    pub(super) fn set(&self, outcome: TransactionOutcome) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if matches!(*known, None | Some(TransactionOutcome::InDoubt)) {
            *known = Some(outcome);
        }
    }
}
