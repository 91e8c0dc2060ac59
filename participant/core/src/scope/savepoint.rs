//! The rule that the rollback of a savepoint is never partial (T29).
//!
//! A savepoint covers one database, but an application that catches a block's error expects the whole block to be undone.
//! So a scope cannot commit a step, a call or another branch that was part of a savepoint which has been rolled back. A call or
//! a branch that votes read-only leaves nothing to undo, and neither does one that is discarded.

use super::TransactionScope;
use crate::step::StepId;
use synod_proto::ids::CallId;

/// Work that the rollback of a savepoint does not undo.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SavepointWork {
    /// A call to another service, or the scope's branch on another database.
    Call(CallId),
    Step(StepId),
}

impl TransactionScope {
    /// Records that the application has rolled back a savepoint that contained `work`.
    pub fn on_savepoint_rollback(&mut self, work: SavepointWork) {
        match work {
            SavepointWork::Call(call) => self.votes.mark_undone(call),
            // A try that has not succeeded is cancelled in any case.
            SavepointWork::Step(id) => {
                if let Some(&call) = self.successful_tries.get(&id) {
                    self.votes.fail_undone_try(call);
                }
            }
        }
    }
}
