//! A step's try as a scope sees it: a call that must succeed before the transaction can commit. Its result is then added
//! to the scope's step branch on that database, which votes for it. See [`steps`](crate::steps).

use std::any::Any;
use std::sync::Arc;

use synod_participant_core::scope::{SavepointWork, StepStart};
use synod_participant_core::step::{Phase, StepId};
use synod_participant_core::transaction::CallRejection;
use synod_participant_core::verdict::PartFailure;
use synod_proto::ids::{ExecutionId, ResourceId};
use synod_proto::text::redact_urls;

use super::scope::{IdleBranch, TRY_DROPPED};
use super::{Attached, Error, Scope};
use crate::error::is_retryable;
use crate::error::text::error_message;
use crate::random::random_u64;
use crate::resource::{BranchContext, ResourceManager};
use crate::session::WorkGuard;

/// A try in progress. Dropping it marks the try as failed.
pub(crate) struct PendingTry {
    scope: Arc<Scope>,
    start: StepStart,
    resource: ResourceId,
    /// Whether a failure prevents the commit.
    is_required: bool,
    is_finished: bool,
}

impl PendingTry {
    pub(crate) fn begin<R: ResourceManager>(
        scope: &Arc<Scope>,
        database: &Attached<R>,
        name: &str,
        is_required: bool,
    ) -> Result<Self, Error> {
        let mut state = scope.state();
        let start = state.core.begin_step(database.id(), || ExecutionId(random_u64()));
        let start = start.map_err(|rejected| scope.branch_rejection_error(&state, rejected))?;
        state.record_call(start.id.branch.call, database.label().clone());
        state.record_call(start.call, format!("the step `{name}`").into());
        let key = start.id.message_id(Phase::Try);
        state.recorder.start_try(start.call, name, key, database.id());
        scope.start_watchdog(&mut state);
        Ok(Self {
            scope: scope.clone(),
            start,
            resource: database.id(),
            is_required,
            is_finished: false,
        })
    }

    pub(crate) fn id(&self) -> StepId {
        self.start.id
    }

    pub(crate) fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Checks that the transaction still accepts work, and returns the context of the step's branch.
    pub(crate) fn admit<R: ResourceManager>(&self, database: &Attached<R>) -> Result<BranchContext, Error> {
        let branch = self.start.id.branch;
        if self.scope.remaining().is_zero() {
            return Err(Error::DeadlineExceeded { gtid: branch.gtid });
        }
        if self.scope.is_closed() {
            return Err(self.scope.rejection_error(CallRejection::Closed));
        }
        self.scope.admit(branch, database.id(), database.participant())
    }

    /// Records that the try has succeeded, and lets `add` add the step to its branch, which `new` creates if necessary.
    ///
    /// # Errors
    /// Fails if the scope has ended in the meantime.
    pub(crate) fn complete<B: IdleBranch>(
        &mut self,
        has_confirm: bool,
        new: impl FnOnce(WorkGuard) -> B,
        add: impl FnOnce(&mut B),
    ) -> Result<(), Error> {
        let (scope, branch) = (&self.scope, self.start.id.branch);
        let mut guard = scope.state();
        let state = &mut *guard;
        if state
            .idle
            .get(&branch.call)
            .is_some_and(|idle| !(&**idle as &dyn Any).is::<B>())
        {
            return Err(Error::attached_twice());
        }
        let ended = state.core.end_step(self.start);
        ended.map_err(|rejected| scope.branch_rejection_error(state, rejected))?;
        self.is_finished = true;
        state.savepoints.on_work(SavepointWork::Step(self.start.id));
        state.recorder.finish_try(self.start.call, has_confirm);
        let idle = state.idle.entry(branch.call);
        let idle = idle.or_insert_with(|| Box::new(new(scope.work_started(branch, self.resource))));
        add((&mut **idle as &mut dyn Any)
            .downcast_mut()
            .expect("the type was checked"));
        Ok(())
    }

    pub(crate) fn fail(mut self, error: &(dyn std::error::Error + 'static)) {
        self.finish_with_failure(&redact_urls(&error_message(error)), is_retryable(error));
    }

    fn finish_with_failure(&mut self, cause: &str, is_retryable: bool) {
        self.is_finished = true;
        let mut state = self.scope.state();
        state
            .core
            .classify_failure(self.start.call, PartFailure::transient_if(is_retryable));
        state.recorder.finish(self.start.call, Some(cause));
        state.core.fail_step(self.start, cause, self.is_required);
    }
}

impl Drop for PendingTry {
    fn drop(&mut self) {
        if !self.is_finished {
            self.finish_with_failure(TRY_DROPPED, false);
        }
    }
}
