//! The recorder with the feature `prometheus`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use prometheus_client::metrics::histogram::Histogram;
use synod_proto::database::Database;
use synod_proto::ids::ResourceId;
use tokio::time::Instant;

use super::{AttemptResult, HookFailure};
use crate::risk::RiskMonitor;

/// From a local fsync to the default deadline. The alert `SynodSlowBranches` depends on the bound of 1 s.
const BUCKETS_SECONDS: [f64; 14] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0,
];

pub(crate) struct MetricsRecorder {
    /// Indexed by [`AttemptResult`].
    attempt_counts: [AtomicU64; 4],
    /// Indexed by [`HookFailure`].
    hook_failure_counts: [AtomicU64; 2],
    requests_without_context: AtomicU64,
    commit_durations: Histogram,
    databases: Mutex<BTreeMap<ResourceId, DatabaseSeries>>,
}

/// Names are not unique, so databases with the same label share their series.
#[derive(Clone)]
pub(crate) struct DatabaseSeries {
    pub(crate) label: String,
    pub(crate) branch_durations: Histogram,
    /// Unlike the rest, this belongs to one database.
    pub(crate) risks: RiskMonitor,
}

/// Adds its lifetime to a histogram when it is dropped.
#[derive(Debug)]
pub(crate) struct Timer {
    started_at: Instant,
    histogram: Option<Histogram>,
}

impl MetricsRecorder {
    pub(crate) fn new() -> Self {
        Self {
            attempt_counts: Default::default(),
            hook_failure_counts: Default::default(),
            requests_without_context: AtomicU64::new(0),
            commit_durations: Histogram::new(BUCKETS_SECONDS),
            databases: Mutex::default(),
        }
    }

    pub(crate) fn add_database(&self, database: &Database) {
        let label = database.name_or_id();
        let mut databases = self.lock_databases();
        let known = databases.values().find(|series| series.label == label).cloned();
        let series = known.unwrap_or_else(|| DatabaseSeries {
            label,
            branch_durations: Histogram::new(BUCKETS_SECONDS),
            risks: RiskMonitor::default(),
        });
        databases.insert(database.id, series);
    }

    pub(crate) fn set_risks(&self, resource: ResourceId, risks: &RiskMonitor) {
        if let Some(series) = self.lock_databases().get_mut(&resource) {
            series.risks = risks.clone();
        }
    }

    pub(crate) fn count_attempt(&self, result: AttemptResult) {
        self.attempt_counts[result as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_hook_failure(&self, failure: HookFailure) {
        self.hook_failure_counts[failure as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_request_without_context(&self) {
        self.requests_without_context.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn time_commit(&self) -> Timer {
        Timer::start(Some(&self.commit_durations))
    }

    pub(crate) fn time_branch(&self, resource: ResourceId) -> Timer {
        let databases = self.lock_databases();
        Timer::start(databases.get(&resource).map(|series| &series.branch_durations))
    }

    pub(crate) fn attempt_count(&self, result: AttemptResult) -> u64 {
        self.attempt_counts[result as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn hook_failure_count(&self, failure: HookFailure) -> u64 {
        self.hook_failure_counts[failure as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn requests_without_context(&self) -> u64 {
        self.requests_without_context.load(Ordering::Relaxed)
    }

    pub(crate) fn commit_durations(&self) -> &Histogram {
        &self.commit_durations
    }

    pub(crate) fn databases(&self) -> BTreeMap<ResourceId, DatabaseSeries> {
        self.lock_databases().clone()
    }

    fn lock_databases(&self) -> MutexGuard<'_, BTreeMap<ResourceId, DatabaseSeries>> {
        self.databases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Timer {
    fn start(histogram: Option<&Histogram>) -> Self {
        Self {
            started_at: Instant::now(),
            histogram: histogram.cloned(),
        }
    }

    #[cfg(feature = "agent")]
    pub(crate) fn backdate(&mut self, age: std::time::Duration) {
        self.started_at -= age;
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        if let Some(histogram) = &self.histogram {
            histogram.observe(self.started_at.elapsed().as_secs_f64());
        }
    }
}
