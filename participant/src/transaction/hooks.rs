//! A handler's after-commit hooks (T27). They wait in a task of their own, which holds no database connection.

use std::time::Duration;

use synod_participant_core::transaction::CallRejection;
use synod_proto::ids::{BranchId, ResourceId};
use synod_proto::session::Outcome;
use tokio::sync::OwnedSemaphorePermit;

use super::Error;
use super::scope::{Hook, Scope};
use crate::error::text::error_message;
use crate::session::{HookFailure, MAX_WAITING_HOOK_CALLS};

/// How long after the deadline hooks still wait. It must end before the commit markers expire, which is no sooner than
/// twice the longest deadline after the transaction began.
const HOOK_GRACE_MS: u64 = 60_000;

/// The hooks of a handler that has succeeded, with their place among the waiting ones.
pub(crate) struct AdmittedHooks {
    hooks: Vec<Hook>,
    permit: OwnedSemaphorePermit,
}

impl Scope {
    pub(crate) fn add_hook(&self, hook: Hook) -> Result<(), Error> {
        let mut state = self.state();
        if state.core.is_closed() {
            return Err(self.rejection_error(CallRejection::Closed));
        }
        let position = state.hooks.len();
        state.savepoints.on_hook(position);
        state.hooks.push(Some(hook));
        Ok(())
    }

    /// Removes the hooks. One that holds a handle would otherwise keep its own scope alive.
    pub(crate) fn take_hooks(&self) -> Vec<Hook> {
        let hooks = std::mem::take(&mut self.state().hooks);
        hooks.into_iter().flatten().collect()
    }

    /// Reserves a place for the hooks, if there are any. That must precede the prepare, after which the call cannot fail.
    pub(crate) fn admit_hooks(&self) -> Result<Option<AdmittedHooks>, Error> {
        let hooks = self.take_hooks();
        if hooks.is_empty() {
            return Ok(None);
        }
        let permit = self.participant().session().admit_hooks().ok_or_else(|| {
            Error::Overloaded(format!(
                "{MAX_WAITING_HOOK_CALLS} calls already have after-commit hooks that are waiting or running"
            ))
        })?;
        Ok(Some(AdmittedHooks { hooks, permit }))
    }

    /// Returns the branches whose commit shows that this execution has committed.
    pub(crate) fn committable_branches(&self) -> Vec<(BranchId, ResourceId)> {
        self.state().committable.clone().into_iter().collect()
    }

    /// Returns the time until the scope's hooks expire.
    pub(crate) fn hook_timeout(&self) -> Duration {
        self.participant().time_until(self.deadline.plus(HOOK_GRACE_MS))
    }
}

impl AdmittedHooks {
    /// Runs the hooks in the background, once the scope's branches have committed.
    pub(crate) fn spawn(self, scope: &Scope) {
        let Self { hooks, permit } = self;
        let session = scope.participant().session().clone();
        let branches = scope.committable_branches();
        let gtid = scope.gtid();
        let timeout = scope.hook_timeout();
        tokio::spawn(async move {
            let _permit = permit;
            match session.await_branch_outcome(&branches, timeout).await {
                Some(Outcome::Committed) => {}
                Some(Outcome::Aborted) => return,
                None => {
                    tracing::warn!(%gtid, "dropping after-commit hooks, because their branch was not seen to commit in time");
                    return session.recorder().count_hook_failure(HookFailure::Expired);
                }
            }
            for hook in hooks {
                let result = crate::panic::catch(hook).await;
                if let Err(error) = result.unwrap_or_else(|panic| Err(panic.into())) {
                    tracing::warn!(%gtid, error = error_message(&*error), "an after-commit hook failed");
                    session.recorder().count_hook_failure(HookFailure::Failed);
                }
            }
        });
    }
}
