//! The branch that confirms a scope's steps on one database.
//!
//! It is separate from the application's branch, and its local transaction begins only when it is prepared. So it
//! occupies no connection during a try, sees the intents whatever the application's isolation level, and is out of reach
//! of the application's savepoints.

use bytes::Bytes;
use futures::future::BoxFuture;

use super::canceller::StepGuard;
use super::intents;
use super::store::StepStore;
use crate::resource::{BranchContext, PrepareResult, ResourceError};
use crate::session::WorkGuard;
use crate::transaction::{Attached, IdleBranch};

pub(super) struct StepBranch<S: StepStore> {
    pub(super) database: Attached<S>,
    pub(super) context: BranchContext,
    pub(super) work: WorkGuard,
    /// The steps whose try has succeeded, each with the body of its confirm message.
    pub(super) steps: Vec<(StepGuard<S>, Bytes)>,
}

impl<S: StepStore> IdleBranch for StepBranch<S> {
    fn prepare(self: Box<Self>) -> BoxFuture<'static, Result<PrepareResult, ResourceError>> {
        let Self {
            database,
            context,
            work,
            steps,
        } = *self;
        Box::pin(async move {
            let store = &*database;
            let mut tx = store.begin(&context).await?;
            // The driver does not probe these statements, so a silent connection would hold them forever.
            let confirming = async {
                for (step, body) in &steps {
                    intents::confirm(store, &mut tx, &step.canceller.topic, step.id, body.clone()).await?;
                }
                Ok::<(), ResourceError>(())
            };
            let left = database.participant().time_until(context.deadline);
            tokio::time::timeout(left, confirming)
                .await
                .map_err(|_| ResourceError::DeadlineExceeded)??;
            let prepared = database.prepare(&context, tx).await?;
            drop(work);
            for (step, _) in &steps {
                step.canceller.relay.on_published(&step.canceller.topic);
            }
            Ok(prepared)
        })
    }
}
