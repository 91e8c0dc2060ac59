//! The branch that confirms a scope's steps on one database.
//!
//! Its work is done only when it is prepared, so it occupies no connection during a try, and is out of reach of the
//! application's savepoints. If possible, the application's branch on that database does the work as part of its own
//! prepare, and this one votes read-only. Otherwise it has its own local transaction, which sees the intents whatever the
//! application's isolation level.

use std::any::Any;

use futures::future::BoxFuture;
use synod_participant_core::step::StepId;
use synod_proto::history::SpanKind;

use super::canceller::StepGuard;
use super::intents;
use super::store::StepStore;
use crate::outbox::Message;
use crate::resource::{BranchContext, PrepareResult, ResourceError};
use crate::session::WorkGuard;
use crate::transaction::{Attached, IdleBranch, IdleTransaction};

pub(super) struct StepBranch<S: StepStore> {
    pub(super) database: Attached<S>,
    pub(super) context: BranchContext,
    pub(super) work: WorkGuard,
    /// The steps whose try has succeeded, each with its confirm message, if it needs one.
    pub(super) steps: Vec<(StepId, Option<Message>)>,
    /// One for each step. They must outlive the prepare that locks the intents.
    pub(super) guards: Vec<StepGuard<S>>,
    pub(super) is_delegated: bool,
}

impl<S: StepStore> IdleBranch for StepBranch<S> {
    fn delegate_to(&mut self, other: &mut dyn IdleBranch) -> bool {
        let other = (other as &mut dyn Any).downcast_mut::<IdleTransaction<S>>();
        self.is_delegated =
            other.is_some_and(|other| self.database.confirm_at_prepare(&mut other.tx, &self.steps));
        self.is_delegated
    }

    fn span_kind(&self) -> SpanKind {
        SpanKind::PrepareSteps
    }

    fn prepare(self: Box<Self>) -> BoxFuture<'static, Result<PrepareResult, ResourceError>> {
        Box::pin(async move {
            let prepared = match self.is_delegated {
                true => PrepareResult::ReadOnly,
                false => prepare_alone(&self.database, &self.context, &self.steps).await?,
            };
            drop(self.work);
            for (guard, (_, message)) in self.guards.iter().zip(&self.steps) {
                if let Some(message) = message {
                    guard.canceller.relay.on_published(&message.topic);
                }
            }
            Ok(prepared)
        })
    }
}

async fn prepare_alone<S: StepStore>(
    database: &Attached<S>,
    context: &BranchContext,
    steps: &[(StepId, Option<Message>)],
) -> Result<PrepareResult, ResourceError> {
    let store = &**database;
    let mut tx = store.begin(context).await?;
    // The driver does not probe these statements, so a silent connection would hold them forever.
    let confirming = async {
        for (id, message) in steps {
            intents::confirm(store, &mut tx, *id, message.clone()).await?;
        }
        Ok::<(), ResourceError>(())
    };
    let left = database.participant().time_until(context.deadline);
    tokio::time::timeout(left, confirming)
        .await
        .map_err(|_| ResourceError::DeadlineExceeded)??;
    database.prepare(context, tx).await
}
