//! The branch that confirms a scope's steps on one database.
//!
//! It is separate from the application's branch, and its local transaction begins only when it is prepared. So it
//! occupies no connection during a try, sees the intents whatever the application's isolation level, and is out of reach
//! of the application's savepoints.

use futures::future::BoxFuture;

use super::canceller::StepGuard;
use super::intents;
use super::store::StepStore;
use crate::outbox::Message;
use crate::resource::{BranchContext, PrepareResult, ResourceError};
use crate::session::WorkGuard;
use crate::transaction::{Attached, IdleBranch};

pub(super) struct StepBranch<S: StepStore> {
    pub(super) database: Attached<S>,
    pub(super) context: BranchContext,
    pub(super) work: WorkGuard,
    /// The steps whose try has succeeded, each with its confirm message, if it needs one.
    pub(super) steps: Vec<(StepGuard<S>, Option<Message>)>,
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
                for (step, message) in &steps {
                    intents::confirm(store, &mut tx, step.id, message.clone()).await?;
                }
                Ok::<(), ResourceError>(())
            };
            let left = database.participant().time_until(context.deadline);
            tokio::time::timeout(left, confirming)
                .await
                .map_err(|_| ResourceError::DeadlineExceeded)??;
            let prepared = database.prepare(&context, tx).await?;
            drop(work);
            for (step, message) in &steps {
                message
                    .iter()
                    .for_each(|message| step.canceller.relay.on_published(&message.topic));
            }
            Ok(prepared)
        })
    }
}
