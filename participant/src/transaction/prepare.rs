//! The prepare phase of a scope's own branches (T3).

use futures::future::join_all;
use synod_participant_core::branch::PendingPrepare;
use synod_participant_core::verdict::{Cause, WorkResult};
use synod_proto::history::SpanKind;

use super::scope::Expiry;
use super::{Error, IdleBranch, Scope};
use crate::resource::PrepareResult;

/// The local transactions of a closed scope, ready to be prepared.
#[must_use]
pub(crate) struct PrepareBatch(Vec<(PendingPrepare, Box<dyn IdleBranch>)>);

impl Scope {
    /// Closes the scope after successful work. See [`TransactionScope::close`](synod_participant_core::scope::TransactionScope::close).
    pub(crate) fn close(&self) -> PrepareBatch {
        let now = self.participant().now();
        let mut state = self.state();
        if now >= self.deadline {
            state.expiry.get_or_insert(Expiry::Deadline);
        }
        let prepares = state.core.close(now);
        let mut idle = std::mem::take(&mut state.idle);
        for pending in &prepares {
            let call = pending.branch().call;
            let kind = idle.get(&call).map_or(SpanKind::Prepare, |tx| tx.span_kind());
            state.recorder.start_on_database(call, kind, pending.resource());
        }
        let with_transaction =
            |pending: PendingPrepare| idle.remove(&pending.branch().call).map(|tx| (pending, tx));
        PrepareBatch(prepares.into_iter().filter_map(with_transaction).collect())
    }

    /// Prepares the branches concurrently and records their votes. The future must not be dropped.
    ///
    /// # Errors
    /// Returns the first failure in the scope, if there is one.
    pub(crate) async fn prepare(&self, batch: PrepareBatch) -> Result<(), Error> {
        // The application's branch on a database precedes that of the steps.
        let mut branches = batch.0.into_iter().peekable();
        let preparing = std::iter::from_fn(|| {
            let (pending, mut tx) = branches.next()?;
            let is_delegated = |(next, steps): &mut (PendingPrepare, Box<dyn IdleBranch>)| {
                next.resource() == pending.resource() && steps.delegate_to(&mut *tx)
            };
            let delegated = branches
                .peek_mut()
                .is_some_and(is_delegated)
                .then(|| branches.next())
                .flatten();
            if let Some((steps, _)) = &delegated {
                self.state().recorder.forget(steps.branch().call);
            }
            Some(async move {
                let mut result = self.prepare_one(pending, tx).await;
                if let Some((pending, steps)) = delegated {
                    result = result.and(self.prepare_one(pending, steps).await);
                }
                result
            })
        });
        let results = join_all(preparing).await;
        self.on_closed(&mut self.state());
        let verdict = self.judge(WorkResult::Succeeded);
        if let None | Some(Cause::Part) = verdict.cause {
            // A branch's own error has its source, and so says more than its vote.
            results.into_iter().collect::<Result<(), _>>()?;
        }
        self.error_for(&verdict).map_or(Ok(()), Err)
    }

    async fn prepare_one(&self, pending: PendingPrepare, tx: Box<dyn IdleBranch>) -> Result<(), Error> {
        let mut prepared = match crate::panic::catch(tx.prepare()).await {
            Ok(prepared) => prepared.map_err(Error::from),
            Err(panic) => Err(Error::Panicked(panic)),
        };
        let mut state = self.state();
        let call = pending.branch().call;
        if let Ok(PrepareResult::Durable) = prepared {
            state.committable.insert(pending.branch(), pending.resource());
        }
        let voted = match &mut prepared {
            Ok(prepared) => pending.complete(*prepared),
            Err(error) => pending.fail(state.record_branch_failure(call, error)),
        };
        state.recorder.finish(call, None);
        if let Err(ignored) = state.core.on_vote(voted, self.participant().session().instance()) {
            tracing::debug!(gtid = %self.gtid(), %call, %ignored, "ignoring a vote");
        }
        prepared.map(drop)
    }
}
