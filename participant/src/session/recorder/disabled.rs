//! The recorder without the feature `prometheus`.

use synod_proto::database::Database;
use synod_proto::ids::ResourceId;

use super::{AttemptResult, HookFailure};
use crate::risk::RiskMonitor;

pub(crate) struct MetricsRecorder;

#[derive(Debug)]
pub(crate) struct Timer;

impl MetricsRecorder {
    pub(crate) fn new() -> Self {
        Self
    }

    pub(crate) fn add_database(&self, _: &Database) {}

    pub(crate) fn set_risks(&self, _: ResourceId, _: &RiskMonitor) {}

    pub(crate) fn count_attempt(&self, _: AttemptResult) {}

    pub(crate) fn count_hook_failure(&self, _: HookFailure) {}

    pub(crate) fn count_request_without_context(&self) {}

    pub(crate) fn time_commit(&self) -> Timer {
        Timer
    }

    pub(crate) fn time_branch(&self, _: ResourceId) -> Timer {
        Timer
    }
}
