//! A replica's metrics: their names, labels and sources. A test compares them with the table in
//! `coordinator/docs/metrics.md`.

use super::health::HealthProbes;
use super::host::HostSample;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, NoLabelSet};
use prometheus_client::metrics::MetricType;
use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use synod_coordinator::monitor::MonitorSnapshot;
use synod_coordinator::status::ReplicaStatus;
use synod_coordinator_core::replica::{AdmissionState, DatabaseStatus, MemberRole, RoleName};
use synod_coordinator_core::stats::{LATENCY_BOUNDS_US, LatencyHistogram};
use synod_proto::ids::{ClusterName, ReplicaId};
use synod_tls::Tls;
use tokio::sync::watch;

/// Encodes the latest samples of one replica and its process.
#[derive(Debug)]
pub(super) struct ReplicaCollector {
    pub(super) cluster: ClusterName,
    pub(super) replica: ReplicaId,
    pub(super) tls: Option<Tls>,
    pub(super) started_at: SystemTime,
    pub(super) probes: HealthProbes,
    pub(super) host: watch::Receiver<HostSample>,
}

impl Collector for ReplicaCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let out = &mut MetricWriter(encoder);
        self.encode_identity(out)?;
        if let Some(snapshot) = self.probes.snapshot() {
            encode_health(out, &snapshot)?;
            encode_replication(out, &snapshot.status, self.replica)?;
            encode_transactions(out, &snapshot.status)?;
            encode_clients(out, &snapshot)?;
        }
        let host = *self.host.borrow();
        encode_host(out, &host, self.started_at)
    }
}

impl ReplicaCollector {
    fn encode_identity(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        let version = [("version", env!("CARGO_PKG_VERSION").to_owned())];
        out.gauges("synod_build_info", "The binary's version.", [(version, 1)])?;
        let identity = [("replica", self.replica.to_string())];
        out.gauges("synod_replica_info", "The replica's id.", [(identity, 1)])?;
        out.flag(
            "synod_ready",
            "Whether /readyz succeeds.",
            self.probes.check_ready().is_ok(),
        )?;
        let expiries = self.tls.iter().flat_map(|tls| {
            [
                ("replica", tls.certificate().expires_at()),
                ("ca", tls.ca_expires_at()),
            ]
        });
        out.gauges(
            "synod_certificate_expiry_timestamp_seconds",
            "Expiry of the replica's certificate and of the newest CA, as Unix time.",
            expiries.map(|(name, at)| ([("certificate", name.to_owned())], unix_seconds(at))),
        )
    }
}

fn encode_health(out: &mut MetricWriter<'_>, snapshot: &MonitorSnapshot) -> fmt::Result {
    let ReplicaStatus { core, stats, .. } = &snapshot.status;
    out.flag(
        "synod_is_leader",
        "Whether the replica is the leader and serves requests.",
        core.role == RoleName::Serving,
    )?;
    out.flag(
        "synod_has_leader",
        "Whether the replica is or follows a leader.",
        core.has_leader(),
    )?;
    out.counters(
        "synod_deadlocks",
        "Deadlocks for which the replica has chosen a victim.",
        [([], stats.deadlock_count)],
    )?;
    out.counters(
        "synod_leader_changes",
        "Election winners that the replica has seen.",
        [([], stats.leader_change_count)],
    )?;
    out.flag(
        "synod_admitted",
        "Whether the peers have verified the data directory.",
        core.admission == AdmissionState::Admitted,
    )?;
    out.flag(
        "synod_read_only",
        "Whether the replica cannot write or apply the log.",
        core.failure.is_some(),
    )?;
    out.gauge(
        "synod_warnings",
        "Warnings in the replica's status.",
        snapshot.warning_count,
    )
}

fn encode_replication(out: &mut MetricWriter<'_>, status: &ReplicaStatus, own: ReplicaId) -> fmt::Result {
    let core = &status.core;
    out.gauge(
        "synod_voters",
        "Members that count toward quorums.",
        core.voter_count,
    )?;
    let members = core.members.iter();
    let peers = members.filter(|member| member.replica != own && member.role != MemberRole::Applicant);
    let label = |peer: ReplicaId| [("peer", peer.to_string())];
    out.gauges(
        "synod_peer_connected",
        "Whether the replica has a connection to the member.",
        peers.clone().map(|peer| {
            (
                label(peer.replica),
                u32::from(core.connected.contains(&peer.replica)),
            )
        }),
    )?;
    out.gauge(
        "synod_applied_slot",
        "The last applied slot of the log.",
        core.applied_up_to.0,
    )?;
    out.gauge(
        "synod_apply_lag_entries",
        "Entries that are known to be decided and are not applied.",
        core.apply_lag,
    )?;
    out.gauges(
        "synod_replication_lag_entries",
        "Decided entries that the member has not confirmed to the leader.",
        peers.filter_map(|peer| {
            let lag = core.decided_up_to.0.saturating_sub(peer.decided_up_to?.0);
            Some((label(peer.replica), lag))
        }),
    )?;
    out.histogram(
        "synod_fsync_duration_seconds",
        "Time to write and sync one batch of the log.",
        &status.driver.sync_latency,
    )
}

fn encode_transactions(out: &mut MetricWriter<'_>, status: &ReplicaStatus) -> fmt::Result {
    let ReplicaStatus { core, stats, .. } = status;
    let labels = |result: &str, cause: String| [("result", result.to_owned()), ("cause", cause)];
    let committed = (labels("committed", "none".to_owned()), stats.committed_count);
    let aborted = stats
        .aborted_counts()
        .map(|(kind, count)| (labels("aborted", kind.to_string()), count));
    out.counters(
        "synod_outcomes",
        "Transactions that the replica decided as the leader.",
        [committed].into_iter().chain(aborted),
    )?;
    out.histogram(
        "synod_commit_duration_seconds",
        "Time from queueing a commit for the log until it is applied.",
        &stats.commit_latency,
    )?;
    out.gauge(
        "synod_unfinished_transactions",
        "Commits with a branch that has not acknowledged.",
        core.unfinished_count,
    )?;
    out.gauge(
        "synod_oldest_unfinished_age_seconds",
        "Time since the oldest unfinished commit began.",
        Duration::from_millis(status.oldest_unfinished_age_ms).as_secs_f64(),
    )?;
    out.gauge(
        "synod_hazards",
        "Committed branches that a database lost or resolved by hand.",
        core.hazard_count,
    )?;
    out.gauge(
        "synod_outcome_table_used",
        "Used capacity of the outcome table.",
        core.used_capacity,
    )?;
    out.gauge(
        "synod_outcome_table_capacity",
        "Capacity of the outcome table.",
        core.max_outcomes,
    )
}

fn encode_clients(out: &mut MetricWriter<'_>, snapshot: &MonitorSnapshot) -> fmt::Result {
    let ReplicaStatus {
        core,
        driver,
        databases,
        ..
    } = &snapshot.status;
    out.gauge(
        "synod_sessions",
        "Open sessions and unary RPCs.",
        driver.session_count,
    )?;
    out.gauges(
        "synod_database_sessions",
        "Sessions that serve the database.",
        sum_by_name(databases, |database| database.session_count),
    )?;
    out.gauges(
        "synod_database_unacknowledged_branches",
        "Committed branches that the database has not acknowledged.",
        sum_by_name(databases, |database| database.unacknowledged_count),
    )?;
    out.gauges(
        "synod_database_stalled_branches",
        "Unacknowledged branches of a database that no session serves.",
        sum_by_name(databases, stalled_count),
    )?;
    out.gauges(
        "synod_database_hazards",
        "Committed branches that the database lost or resolved by hand.",
        sum_by_name(databases, |database| database.hazard_count),
    )?;
    out.gauge("synod_leases", "Leases in the lock table.", core.lease_count)?;
    out.gauge(
        "synod_locks",
        "Locks that are held or waited for.",
        core.lock_count,
    )?;
    out.gauge(
        "synod_lock_waiters",
        "Requests that wait for a lock.",
        core.lock_waiter_count,
    )?;
    let denials = [
        ("connection", snapshot.denied_connection_count),
        ("request", snapshot.denied_request_count),
    ];
    out.counters(
        "synod_denials",
        "Connections and requests that were denied.",
        denials.map(|(kind, count)| ([("kind", kind.to_owned())], count)),
    )
}

fn encode_host(out: &mut MetricWriter<'_>, host: &HostSample, started_at: SystemTime) -> fmt::Result {
    out.optional_gauge(
        "synod_data_directory_bytes",
        "Size of the files in the data directory.",
        host.data_bytes,
    )?;
    out.optional_gauge(
        "synod_disk_available_bytes",
        "Available space on the data directory's file system.",
        host.disk_available_bytes,
    )?;
    out.optional_gauge(
        "synod_disk_size_bytes",
        "Size of the data directory's file system.",
        host.disk_size_bytes,
    )?;
    out.counters(
        "process_cpu_seconds",
        "User and system CPU time.",
        host.cpu_time.map(|time| ([], time.as_secs_f64())),
    )?;
    out.optional_gauge(
        "process_resident_memory_bytes",
        "Resident memory.",
        host.resident_bytes,
    )?;
    out.optional_gauge(
        "process_open_fds",
        "Open file descriptors.",
        host.open_descriptor_count,
    )?;
    out.optional_gauge(
        "process_max_fds",
        "The limit on open file descriptors.",
        host.max_descriptors,
    )?;
    out.gauge(
        "process_start_time_seconds",
        "Start of the process, as Unix time.",
        unix_seconds(started_at),
    )
}

/// An alert cannot derive this from the other series, where the sessions of a database hide another with its name.
fn stalled_count(database: &DatabaseStatus) -> usize {
    match database.session_count {
        0 => database.unacknowledged_count,
        _ => 0,
    }
}

/// Adds up the databases that have the same name, whose series would otherwise collide.
fn sum_by_name(
    databases: &[DatabaseStatus],
    value: impl Fn(&DatabaseStatus) -> usize,
) -> BTreeMap<Labels<1>, usize> {
    let mut sums = BTreeMap::new();
    for status in databases {
        let name = match status.database.name.as_str() {
            "" => "unnamed",
            name => name,
        };
        *sums.entry([("database", name.to_owned())]).or_default() += value(status);
    }
    sums
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// The names and values of a series' labels.
type Labels<const N: usize> = [(&'static str, String); N];

/// Encodes one metric per call.
struct MetricWriter<'a>(DescriptorEncoder<'a>);

impl MetricWriter<'_> {
    fn flag(&mut self, name: &str, help: &str, is_set: bool) -> fmt::Result {
        self.gauge(name, help, u32::from(is_set))
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl EncodeGaugeValue) -> fmt::Result {
        self.optional_gauge(name, help, Some(value))
    }

    fn optional_gauge(
        &mut self,
        name: &str,
        help: &str,
        value: Option<impl EncodeGaugeValue>,
    ) -> fmt::Result {
        self.gauges(name, help, value.map(|value| ([], value)))
    }

    fn gauges<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels<N>, impl EncodeGaugeValue)>,
    ) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (labels, value) in series {
            metric.encode_family(&labels)?.encode_gauge(&value)?;
        }
        Ok(())
    }

    /// The encoder appends `_total` to the name.
    fn counters<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels<N>, impl EncodeCounterValue)>,
    ) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (labels, value) in series {
            metric
                .encode_family(&labels)?
                .encode_counter::<NoLabelSet, _, f64>(&value, None)?;
        }
        Ok(())
    }

    fn histogram(&mut self, name: &str, help: &str, histogram: &LatencyHistogram) -> fmt::Result {
        let seconds = |us: u64| us as f64 / 1e6;
        let bounds = LATENCY_BOUNDS_US.map(seconds).into_iter().chain([f64::INFINITY]);
        let buckets: Vec<_> = bounds.zip(histogram.counts).collect();
        let mut metric = self
            .0
            .encode_descriptor(name, help, None, MetricType::Histogram)?;
        metric.encode_histogram::<NoLabelSet>(seconds(histogram.sum_us), histogram.count(), &buckets, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_proto::database::{Database, DatabaseName};
    use synod_proto::ids::ResourceId;

    /// A scraper keeps only one of several samples with the same labels, or rejects the scrape.
    #[test]
    fn databases_with_the_same_name_share_a_series() {
        let databases = [(1, "orders"), (2, ""), (4, "orders")].map(|(number, name)| DatabaseStatus {
            database: Database {
                id: ResourceId([number; 16]),
                name: DatabaseName::new(name),
            },
            owner: None,
            session_count: usize::from(number == 1),
            unacknowledged_count: usize::from(number),
            hazard_count: 0,
        });
        let series = |orders, unnamed| {
            let sums = [("orders", orders), ("unnamed", unnamed)];
            BTreeMap::from(sums.map(|(name, sum)| ([("database", name.to_owned())], sum)))
        };
        assert_eq!(
            sum_by_name(&databases, |one| one.unacknowledged_count),
            series(5, 2)
        );
        assert_eq!(sum_by_name(&databases, stalled_count), series(4, 2));
    }
}
