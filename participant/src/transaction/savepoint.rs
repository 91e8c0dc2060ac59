//! What a task does while one of its savepoints is open, so that a rollback can drop its hooks, and the core can reject the
//! rest (T29). The work of other tasks does not count.

use std::collections::{BTreeMap, BTreeSet};
#[cfg(any(feature = "postgres", feature = "mysql"))]
use std::sync::Arc;

use synod_participant_core::scope::SavepointWork;
use synod_proto::ids::CallId;
use tokio::task;

#[cfg(any(feature = "postgres", feature = "mysql"))]
use super::Scope;

/// The open savepoints of a scope.
#[derive(Default)]
pub(super) struct OpenSavepoints {
    by_number: BTreeMap<u64, SavepointContent>,
    #[cfg(any(feature = "postgres", feature = "mysql"))]
    opened_count: u64,
}

struct SavepointContent {
    /// `None` in a runtime's `block_on`.
    task: Option<task::Id>,
    branch: CallId,
    work: BTreeSet<SavepointWork>,
    /// Their positions among the scope's hooks.
    hooks: Vec<usize>,
}

impl OpenSavepoints {
    pub(super) fn on_work(&mut self, work: SavepointWork) {
        for savepoint in self.of_current_task() {
            if work != SavepointWork::Call(savepoint.branch) {
                savepoint.work.insert(work);
            }
        }
    }

    pub(super) fn on_hook(&mut self, position: usize) {
        self.of_current_task()
            .for_each(|savepoint| savepoint.hooks.push(position));
    }

    fn of_current_task(&mut self) -> impl Iterator<Item = &mut SavepointContent> {
        let open = self.by_number.values_mut();
        open.filter(|savepoint| savepoint.task == task::try_id())
    }
}

/// Stands for an open savepoint. Dropping it without [`release`](Self::release) counts as a rollback, as in sqlx.
#[cfg(any(feature = "postgres", feature = "mysql"))]
#[derive(Debug)]
pub(crate) struct SavepointTracker {
    scope: Arc<Scope>,
    branch: CallId,
    number: u64,
}

#[cfg(any(feature = "postgres", feature = "mysql"))]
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

#[cfg(any(feature = "postgres", feature = "mysql"))]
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
