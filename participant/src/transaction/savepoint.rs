//! What a task does while one of its savepoints is open, so that a rollback can drop its hooks, and the core can reject the
//! rest (T29). The work of other tasks does not count.

use std::collections::{BTreeMap, BTreeSet};

use synod_participant_core::scope::SavepointWork;
use synod_proto::ids::CallId;
use tokio::task;

/// The open savepoints of a scope.
#[derive(Default)]
pub(super) struct OpenSavepoints {
    pub(super) by_number: BTreeMap<u64, SavepointContent>,
    #[cfg(any(feature = "postgres", feature = "mysql"))]
    pub(super) opened_count: u64,
}

pub(super) struct SavepointContent {
    /// `None` in a runtime's `block_on`.
    pub(super) task: Option<task::Id>,
    pub(super) branch: CallId,
    pub(super) work: BTreeSet<SavepointWork>,
    /// Their positions among the scope's hooks.
    pub(super) hooks: Vec<usize>,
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
