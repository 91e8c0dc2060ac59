//! The metrics of a participant: its transactions, its branches and its connection to the coordinator.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;

use super::encode_family;
use crate::session::{AttemptResult, HookFailure, Participant};

const NO_LABELS: [(&str, &str); 0] = [];

const ATTEMPT_RESULTS: [(AttemptResult, &str); 4] = [
    (AttemptResult::Committed, "committed"),
    (AttemptResult::Aborted, "aborted"),
    (AttemptResult::CommitFailed, "commit_failed"),
    (AttemptResult::InDoubt, "in_doubt"),
];

const HOOK_FAILURES: [(HookFailure, &str); 2] =
    [(HookFailure::Expired, "expired"), (HookFailure::Failed, "failed")];

impl Participant {
    /// Returns a collector of the [metrics](crate::metrics) whose names start with `synod_participant_`. They cover
    /// the participant's whole lifetime, and databases that are attached later.
    ///
    /// The collector holds a clone of the participant, so the session lasts until the registry is dropped or
    /// [`shutdown`](Self::shutdown) is called.
    #[must_use]
    pub fn metrics(&self) -> Box<dyn Collector> {
        Box::new(ParticipantMetrics(self.clone()))
    }
}

#[derive(Debug)]
struct ParticipantMetrics(Participant);

/// The state of the databases that have one label.
struct DatabaseSample {
    is_attached: bool,
    branch_durations: Histogram,
    prepared_count: u64,
    oldest_prepared_age: Duration,
    pruning_lag: Duration,
    risk_count: u64,
}

impl Collector for ParticipantMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let recorder = self.0.session().recorder();
        encode_family(
            &mut encoder,
            "synod_participant_connected",
            "1 if the participant has a leader, or lost it less than 5 s ago.",
            [(
                NO_LABELS,
                ConstGauge::new(u64::from(self.0.session().is_connected())),
            )],
        )?;
        encode_family(
            &mut encoder,
            "synod_participant_attempts",
            "Transactions that this process began and that have ended. Each attempt of a retry is one.",
            ATTEMPT_RESULTS.map(|(result, label)| {
                (
                    [("result", label)],
                    ConstCounter::new(recorder.attempt_count(result)),
                )
            }),
        )?;
        encode_family(
            &mut encoder,
            "synod_participant_commit_duration_seconds",
            "Time from the start of a commit to its result, including the prepare of the initiator's branches.",
            [(NO_LABELS, recorder.commit_durations().clone())],
        )?;
        encode_family(
            &mut encoder,
            "synod_participant_requests_without_context",
            "Requests that reached an optional route without a transaction, so that it began its own.",
            [(NO_LABELS, ConstCounter::new(recorder.requests_without_context()))],
        )?;
        encode_family(
            &mut encoder,
            "synod_participant_hook_failures",
            "After-commit hooks of callees that failed, and calls whose hooks expired.",
            HOOK_FAILURES.map(|(failure, label)| {
                (
                    [("reason", label)],
                    ConstCounter::new(recorder.hook_failure_count(failure)),
                )
            }),
        )?;

        let samples = self.sample_databases();
        let databases = || {
            samples
                .iter()
                .map(|(label, sample)| ([("database", &**label)], sample))
        };
        encode_family(
            &mut encoder,
            "synod_participant_database_attached",
            "1 if the coordinator has accepted the database from this process.",
            databases().map(|(labels, sample)| (labels, ConstGauge::new(u64::from(sample.is_attached)))),
        )?;
        encode_family(
            &mut encoder,
            "synod_participant_branch_duration_seconds",
            "Time from the begin of a branch until it is prepared or rolled back.",
            databases().map(|(labels, sample)| (labels, sample.branch_durations.clone())),
        )?;
        encode_family(
            &mut encoder,
            "synod_participant_prepared_branches",
            "Prepared branches whose outcome is unknown or not yet applied.",
            databases().map(|(labels, sample)| (labels, ConstGauge::new(sample.prepared_count))),
        )?;
        encode_family(
            &mut encoder,
            "synod_participant_oldest_prepared_branch_age_seconds",
            "Age of the oldest prepared branch, or 0 if there is none.",
            databases()
                .map(|(labels, sample)| (labels, ConstGauge::new(sample.oldest_prepared_age.as_secs_f64()))),
        )?;
        encode_family(
            &mut encoder,
            "synod_participant_risks",
            "Settings of the database's server that can split a transaction, and that no operator has accepted.",
            databases().map(|(labels, sample)| (labels, ConstGauge::new(sample.risk_count))),
        )?;
        encode_family(
            &mut encoder,
            "synod_participant_pruning_lag_seconds",
            "Time for which this process has been deleting expired commit markers, or failing to; 0 if it has caught up.",
            databases().map(|(labels, sample)| (labels, ConstGauge::new(sample.pruning_lag.as_secs_f64()))),
        )
    }
}

impl ParticipantMetrics {
    fn sample_databases(&self) -> BTreeMap<String, DatabaseSample> {
        let session = self.0.session();
        let in_doubt = session.in_doubt();
        let mut samples = BTreeMap::new();
        for (id, series) in session.recorder().databases() {
            let sample = samples.entry(series.label).or_insert(DatabaseSample {
                is_attached: true,
                branch_durations: series.branch_durations,
                prepared_count: 0,
                oldest_prepared_age: Duration::ZERO,
                pruning_lag: Duration::ZERO,
                risk_count: 0,
            });
            sample.risk_count += series.risks.transaction_risk_count();
            sample.is_attached &= session.attached_cluster_id(id).is_some();
            sample.pruning_lag = sample.pruning_lag.max(session.pruning_lag(id));
            for (.., age) in in_doubt.iter().filter(|(_, resource, _)| *resource == id) {
                sample.prepared_count += 1;
                sample.oldest_prepared_age = sample.oldest_prepared_age.max(*age);
            }
        }
        samples
    }
}
