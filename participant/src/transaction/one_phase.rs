//! One-phase commit (T15). The database decides the outcome, and the leader's history only learns of it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use synod_proto::history::SpanKind;
use synod_proto::ids::{CallId, OnePhaseId};
use synod_proto::session::{AbortCause, AbortKind, Progress};
use synod_proto::text::redact_urls;
use tokio::time::{Instant, sleep, timeout};

use super::initiator::resolve_backoff;
use super::{Committed, Error, IdleBranch, InDoubt, Scope};
use crate::error::text::error_message;
use crate::resource::{OnePhaseOutcome, OnePhaseResult, ResourceError};
use crate::session::{AttemptResult, ErasedResource, Timer};

/// A transaction whose outcome is left to its only database. Dropping it without a report reports an unknown outcome.
pub(crate) struct OnePhaseCommit {
    scope: Arc<Scope>,
    id: OnePhaseId,
    /// The call id of the branch.
    call: CallId,
    /// Whether another process runs the commit.
    is_external: bool,
    /// `None` after the first report.
    timer: Mutex<Option<Timer>>,
}

/// A one-phase commit that this process runs and resolves.
pub(super) struct LocalCommit {
    commit: OnePhaseCommit,
    database: Arc<dyn ErasedResource>,
}

#[cfg(feature = "agent")]
impl super::Transaction {
    /// Closes the transaction if the process that runs its branch may commit that in one phase. Otherwise changes nothing.
    pub(crate) fn close_for_one_phase(&self) -> Option<OnePhaseCommit> {
        let (id, call, _) = self.scope().take_only_branch()?;
        Some(OnePhaseCommit::new(self.scope(), id, call, true))
    }
}

impl Scope {
    /// Closes the scope if this process may commit its branch in one phase, and returns that commit.
    pub(super) fn commit_in_one_phase(
        self: &Arc<Self>,
    ) -> Option<impl Future<Output = Result<Committed, Error>> + use<>> {
        let database = self.state().idle.values().next()?.local_database()?;
        let (id, call, branch) = self.take_only_branch()?;
        let commit = OnePhaseCommit::new(self, id, call, false);
        Some(LocalCommit { commit, database }.run(branch))
    }

    fn take_only_branch(&self) -> Option<(OnePhaseId, CallId, Box<dyn IdleBranch>)> {
        // A shutdown no longer waits for the branch. The prepare reports that.
        if self.participant().session().is_closing() {
            return None;
        }
        let mut state = self.state();
        let (id, branch) = state.core.close_for_one_phase(self.participant().now())?;
        self.one_phase.get_or_init(|| id);
        let tx = state.idle.remove(&branch.call).expect("the branch is idle");
        state.on_closed();
        state
            .recorder
            .start_on_database(branch.call, SpanKind::OnePhaseCommit, id.resource());
        Some((id, branch.call, tx))
    }
}

impl OnePhaseCommit {
    fn new(scope: &Arc<Scope>, id: OnePhaseId, call: CallId, is_external: bool) -> Self {
        let timer = scope.participant().session().recorder().time_commit();
        Self {
            scope: scope.clone(),
            id,
            call,
            is_external,
            timer: Mutex::new(Some(timer)),
        }
    }

    pub(crate) fn id(&self) -> OnePhaseId {
        self.id
    }

    /// Reports the outcome to the history, and the first one to the metrics as well. `cause` explains any but a commit.
    pub(crate) fn report(&self, outcome: OnePhaseOutcome, cause: &str) {
        self.report_at(outcome, cause, Instant::now());
    }

    /// Like [`report`](Self::report), for a commit that has ended earlier.
    pub(crate) fn report_at(&self, outcome: OnePhaseOutcome, cause: &str, ended_at: Instant) {
        let (result, error, abort_reason) = match outcome {
            OnePhaseOutcome::Committed => (AttemptResult::Committed, None, ""),
            OnePhaseOutcome::Aborted => (AttemptResult::CommitFailed, Some(cause), cause),
            OnePhaseOutcome::Unknown => (AttemptResult::InDoubt, Some(cause), ""),
        };
        let report = {
            let recorder = &mut self.scope.state().recorder;
            recorder.ended_at = Some(ended_at);
            recorder.finish(self.call, error);
            recorder.report(&redact_urls(abort_reason))
        };
        let session = self.scope.participant().session();
        session.report_progress(Progress {
            gtid: self.scope.gtid(),
            report,
            lock_wait: None,
            one_phase: Some(outcome),
        });
        let Some(mut timer) = self.timer().take() else {
            return;
        };
        timer.stop_at(ended_at);
        session.recorder().count_attempt(result);
        // The caller of a local commit ends the span itself.
        if self.is_external {
            match error {
                None => self.scope.span().succeed(),
                Some(error) => self.scope.span().fail(&error),
            }
        }
    }

    fn timer(&self) -> MutexGuard<'_, Option<Timer>> {
        self.timer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for OnePhaseCommit {
    fn drop(&mut self) {
        if self.timer().is_some() {
            self.report(OnePhaseOutcome::Unknown, "its result never arrived");
        }
    }
}

impl LocalCommit {
    pub(super) fn id(&self) -> OnePhaseId {
        self.commit.id()
    }

    async fn run(self, branch: Box<dyn IdleBranch>) -> Result<Committed, Error> {
        let error = match branch.commit_one_phase().await {
            Ok(OnePhaseResult::Committed) => return self.finish(OnePhaseOutcome::Committed, ""),
            Ok(OnePhaseResult::InDoubt(error)) => error,
            Err(error) => return Err(self.fail(error)),
        };
        let cause = error_message(&error);
        let limit = self.commit.scope.participant().session().outcome_timeout();
        match timeout(limit, self.settle()).await {
            Ok(OnePhaseOutcome::Aborted) => Err(self.fail(match error {
                // Its message would leave the outcome open.
                ResourceError::Unavailable(source) => ResourceError::RolledBack {
                    cause: format!("its commit was lost: {}", error_message(&*source)),
                },
                error => error,
            })),
            Ok(outcome) => self.finish(outcome, &cause),
            Err(_) => {
                self.commit.report(OnePhaseOutcome::Unknown, &cause);
                Err(Error::InDoubt(InDoubt::in_database(self, cause)))
            }
        }
    }

    /// Obtains the outcome of a commit that was reported as in doubt.
    pub(super) async fn resolve(&self) -> Result<Committed, Error> {
        self.finish(self.settle().await, "its one-phase commit got no response")
    }

    async fn settle(&self) -> OnePhaseOutcome {
        let mut attempt = 0;
        loop {
            match self.database.settle(self.id()).await {
                Ok(outcome) => return outcome,
                Err(error) => {
                    tracing::warn!(id = %self.id(), %error, "cannot resolve a one-phase commit; retrying");
                }
            }
            sleep(resolve_backoff(attempt)).await;
            attempt += 1;
        }
    }

    fn finish(&self, outcome: OnePhaseOutcome, cause: &str) -> Result<Committed, Error> {
        self.commit.report(outcome, cause);
        let gtid = self.id().gtid();
        match outcome {
            OnePhaseOutcome::Committed => Ok(Committed::in_one_phase(gtid, self.commit.scope.participant())),
            OnePhaseOutcome::Aborted => Err(Error::Aborted {
                gtid,
                cause: AbortCause::new(AbortKind::VotedAbort, cause),
            }),
            OnePhaseOutcome::Unknown => Err(Error::Unknown {
                gtid,
                message: "its database may have pruned the commit marker; check the transaction's own rows"
                    .to_owned(),
            }),
        }
    }

    /// Reports an abort, with the error that a failed prepare would have.
    fn fail(&self, error: ResourceError) -> Error {
        let mut error = error.into();
        let cause = self
            .commit
            .scope
            .state()
            .record_branch_failure(self.commit.call, &mut error);
        self.commit.report(OnePhaseOutcome::Aborted, &cause);
        error
    }
}
