//! Opens and closes a savepoint in its scope's [record of them](super::savepoint).

use std::collections::BTreeSet;
use std::sync::Arc;

use synod_participant_core::scope::SavepointWork;
use synod_proto::ids::CallId;
use tokio::task;

use super::Scope;
use super::savepoint::SavepointContent;

/// Stands for an open savepoint. Dropping it without [`release`](Self::release) counts as a rollback, as in sqlx.
#[derive(Debug)]
pub(crate) struct SavepointTracker {
    scope: Arc<Scope>,
    branch: CallId,
    number: u64,
}

impl SavepointTracker {
    pub(super) fn open(scope: &Arc<Scope>, branch: CallId) -> Self {
        let content = SavepointContent {
            task: task::try_id(),
            branch,
            work: BTreeSet::new(),
            hooks: Vec::new(),
        };
        let savepoints = &mut scope.state().savepoints;
        savepoints.opened_count += 1;
        let number = savepoints.opened_count;
        savepoints.by_number.insert(number, content);
        Self {
            scope: scope.clone(),
            branch,
            number,
        }
    }

    pub(crate) fn open_nested(&self) -> Self {
        self.on_statement();
        Self::open(&self.scope, self.branch)
    }

    /// Notes that the application may run a statement in the savepoint, which may itself be inside one on another database.
    pub(crate) fn on_statement(&self) {
        let work = SavepointWork::Call(self.branch);
        self.scope.state().savepoints.on_work(work);
    }

    pub(crate) fn release(self) {
        self.scope.state().savepoints.by_number.remove(&self.number);
    }
}

impl Drop for SavepointTracker {
    fn drop(&mut self) {
        let mut state = self.scope.state();
        let Some(content) = state.savepoints.by_number.remove(&self.number) else {
            return;
        };
        for work in content.work {
            state.core.on_savepoint_rollback(work);
        }
        let hooks = content.hooks.into_iter();
        let hooks = Vec::from_iter(hooks.filter_map(|position| state.hooks.get_mut(position)?.take()));
        // Dropping a hook runs the application's code, which may use the scope.
        drop(state);
        drop(hooks);
    }
}
