//! The recorder without the feature `prometheus`.

use synod_proto::database::Database;
use synod_proto::ids::ResourceId;

use super::AttemptResult;

pub(crate) struct MetricsRecorder;

#[derive(Debug)]
pub(crate) struct Timer;

impl MetricsRecorder {
    pub(crate) fn new() -> Self {
        Self
    }

    pub(crate) fn add_database(&self, _: &Database) {}

    pub(crate) fn count_attempt(&self, _: AttemptResult) {}

    pub(crate) fn time_commit(&self) -> Timer {
        Timer
    }

    pub(crate) fn time_branch(&self, _: ResourceId) -> Timer {
        Timer
    }
}
