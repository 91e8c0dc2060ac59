//! The outcome that a transaction keeps for its initiator.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use synod_proto::ids::Gtid;

/// What an initiator knows about a transaction whose work has ended. See
/// [`TransactionHandle::outcome`](crate::TransactionHandle::outcome).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionOutcome {
    /// The transaction has committed.
    Committed,
    /// The transaction has not committed, and neither it nor a retry ever will.
    Aborted,
    /// The commit has begun, and its result is not known yet. Do not repeat the work.
    InDoubt {
        /// The attempt that is committing. After a retry, this differs from the gtid of an earlier attempt's handle.
        gtid: Gtid,
    },
}

/// Shared by all attempts of a transaction, the task that commits one, and its in-doubt error.
#[derive(Clone, Default)]
pub(super) struct OutcomeCell(Arc<Mutex<OutcomeState>>);

#[derive(Default)]
struct OutcomeState {
    latest_attempt: Option<TransactionOutcome>,
    may_retry: bool,
}

impl OutcomeCell {
    pub(super) fn get(&self) -> Option<TransactionOutcome> {
        let state = self.state();
        match state.latest_attempt {
            Some(TransactionOutcome::Aborted) if state.may_retry => None,
            outcome => outcome,
        }
    }

    /// Records the outcome of the latest attempt. A known one is kept, even if a later resolution finds that the coordinator
    /// has forgotten it.
    pub(super) fn set(&self, outcome: TransactionOutcome) {
        let known = &mut self.state().latest_attempt;
        if matches!(known, None | Some(TransactionOutcome::InDoubt { .. })) {
            *known = Some(outcome);
        }
    }

    fn state(&self) -> MutexGuard<'_, OutcomeState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The outcome of a transaction that may be retried. An attempt's abort becomes final only when this is dropped.
#[derive(Default)]
pub(super) struct RetryOutcome(OutcomeCell);

impl RetryOutcome {
    /// Returns the cell for a new attempt. The previous one must have aborted.
    pub(super) fn start_attempt(&self) -> OutcomeCell {
        *self.0.state() = OutcomeState {
            latest_attempt: None,
            may_retry: true,
        };
        self.0.clone()
    }
}

impl Drop for RetryOutcome {
    fn drop(&mut self) {
        self.0.state().may_retry = false;
    }
}
