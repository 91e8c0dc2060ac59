//! Builds the replica status that `synod status` shows, including warnings and advice for the operator.

use crate::peer_transport::{PeerRegistry, list};
use bytes::Bytes;
use std::cmp::{Ordering, Reverse};
use synod_coordinator_core::replica::{
    AdmissionState, CoreStatus, DatabaseStatus, MemberRole, MemberStatus, Replica, RoleName,
};
use synod_coordinator_core::state_machine::outcomes::UNCOMPRESSED_WEIGHT;
use synod_coordinator_core::stats::{CoreStats, LATENCY_BOUNDS_US, LatencyHistogram};
use synod_proto::ids::{ClusterId, ClusterName, Incarnation, ReplicaId};
use synod_proto::limits::MIN_SET_BACK_MS;
use synod_proto::v1;
use synod_proto::version::ProtocolVersion;

/// Clock jumps up to this size are not reported.
const MIN_CLOCK_JUMP_MS: u64 = 60_000;

/// Maximum number of databases in a status.
const MAX_DATABASES: usize = 100;

/// A snapshot of the replica's status and counters.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    pub core: CoreStatus,
    pub stats: CoreStats,
    pub driver: DriverStats,
    /// Time since the oldest unfinished commit began; 0 if there is none.
    pub oldest_unfinished_age_ms: u64,
    /// At most 100 of the leader's databases. Those with hazards or unacknowledged commits come first.
    pub databases: Vec<DatabaseStatus>,
    database_count: usize,
}

/// The driver's part of the status.
#[derive(Clone, Debug, Default)]
pub struct DriverStats {
    /// Number of open sessions, including unary RPCs.
    pub session_count: usize,
    /// Time to write and sync each batch of the log.
    pub sync_latency: LatencyHistogram,
    /// Number of requests that the core has denied.
    pub denial_count: u64,
}

impl ReplicaStatus {
    #[must_use]
    pub fn new(replica: &Replica, driver: DriverStats) -> Self {
        let mut databases = replica.databases();
        let database_count = databases.len();
        if database_count > MAX_DATABASES {
            databases.select_nth_unstable_by(MAX_DATABASES, listing_order);
            databases.truncate(MAX_DATABASES);
        }
        databases.sort_unstable_by(listing_order);
        Self {
            core: replica.status(),
            stats: replica.stats().clone(),
            driver,
            oldest_unfinished_age_ms: replica.oldest_unfinished_age_ms(),
            databases,
            database_count,
        }
    }

    pub(crate) fn warning_count(&self) -> usize {
        warnings(&self.core).len()
    }

    /// Returns the cluster id, once this replica has applied the entry that established it.
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.core.cluster_id
    }

    pub(crate) fn into_response(
        self,
        cluster: &ClusterName,
        replica: ReplicaId,
        incarnation: Incarnation,
        peers: &PeerRegistry,
    ) -> v1::StatusResponse {
        let status = self.core;
        let peer = |(id, address): (&ReplicaId, &String)| v1::PeerStatus {
            replica: u32::from(id.0),
            address: address.clone(),
            connected: status.connected.contains(id),
        };
        let addresses = peers.addresses();
        let member = |member: &MemberStatus| v1::MemberStatus {
            replica: u32::from(member.replica.0),
            address: addresses.get(&member.replica).cloned().unwrap_or_default(),
            role: member_role(member.role).to_owned(),
            decided_up_to: member.decided_up_to.unwrap_or_default().0,
        };
        let members = status.members.iter().map(member).collect();
        let warnings = warnings(&status);
        let advice = advice(&status, replica);
        let (admission, admission_text) = admission(status.admission, advice, &status.members);
        v1::StatusResponse {
            cluster: cluster.to_string(),
            replica: u32::from(replica.0),
            incarnation: Bytes::copy_from_slice(&incarnation.0),
            cluster_id: status
                .cluster_id
                .map(|cluster_id| Bytes::copy_from_slice(&cluster_id.0))
                .unwrap_or_default(),
            role: role(status.role).to_owned(),
            leader: status.leader.map_or(0, |leader| u32::from(leader.0)),
            ballot: Some(v1::Ballot {
                round: status.ballot.round,
                replica: status.ballot.replica.0.into(),
                start: status.ballot.start,
            }),
            decided_up_to: status.decided_up_to.0,
            applied_up_to: status.applied_up_to.0,
            log_time_unix_ms: status.timestamp.0,
            watermark_unix_ms: status.watermark.0,
            outcome_count: status.outcome_count as u64,
            unfinished_count: status.unfinished_count as u64,
            hazard_count: status.hazard_count as u64,
            session_count: self.driver.session_count as u64,
            admission: admission.to_owned(),
            admission_text,
            read_only: status.failure.unwrap_or_default(),
            peers: addresses
                .iter()
                .filter(|(id, _)| **id != replica)
                .map(peer)
                .collect(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            process_id: std::process::id(),
            log_write_count: self.driver.sync_latency.count(),
            warnings,
            databases: self.databases.iter().map(database).collect(),
            database_count: self.database_count as u64,
            members,
            checkpoint_up_to: status.checkpoint_up_to.0,
            protocol_version: status.version.0,
            redacted: false,
            committed_count: self.stats.committed_count,
            aborted_count: self.stats.aborted_counts().map(|(_, count)| count).sum(),
            commit_latency: Some(v1::LatencyHistogram {
                bounds_us: LATENCY_BOUNDS_US.into(),
                counts: self.stats.commit_latency.counts.into(),
                sum_us: self.stats.commit_latency.sum_us,
            }),
            oldest_unfinished_age_ms: self.oldest_unfinished_age_ms,
        }
    }
}

fn listing_order(one: &DatabaseStatus, other: &DatabaseStatus) -> Ordering {
    let urgency = |status: &DatabaseStatus| Reverse((status.hazard_count, status.unacknowledged_count));
    (urgency(one), &one.database.name, one.database.id).cmp(&(
        urgency(other),
        &other.database.name,
        other.database.id,
    ))
}

/// Reduces a status to what a service needs to find the leader.
pub(crate) fn redact(status: v1::StatusResponse) -> v1::StatusResponse {
    v1::StatusResponse {
        cluster: status.cluster,
        replica: status.replica,
        cluster_id: status.cluster_id,
        role: status.role,
        leader: status.leader,
        admission: status.admission,
        peers: status.peers,
        version: status.version,
        redacted: true,
        ..v1::StatusResponse::default()
    }
}

fn member_role(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Voter => "voter",
        MemberRole::Learner => "learner",
        MemberRole::Rejected => "rejected",
        MemberRole::Applicant => "applicant",
    }
}

/// Returns the warnings for the operator.
fn warnings(status: &CoreStatus) -> Vec<String> {
    let mut all: Vec<_> = own_warnings(status).collect();
    if status.role == RoleName::Serving {
        all.extend(cluster_warnings(status));
    }
    all
}

/// Returns the warnings about this replica.
fn own_warnings(status: &CoreStatus) -> impl Iterator<Item = String> {
    let checkpoint = status.checkpoint_failure.as_ref().map(|text| {
        format!(
            "the last checkpoint could not be written, and the log grows until one succeeds: {text}. A \
             checkpoint needs free disk space for one more copy of the state"
        )
    });
    let unreadable = (status.unreadable_count > 0).then(|| {
        format!(
            "{} log entries are unreadable on this replica and are being repaired from its peers; the \
             disk may be failing",
            status.unreadable_count
        )
    });
    // A replica that differs from the majority reports that as its failure instead.
    let is_open = status.failure.is_none() && !status.differing.is_empty();
    let differing = is_open.then(|| {
        format!(
            "replica {} has diverged from this one on the same log, and it is not yet known which \
             state is correct; start all replicas, and any that differs from the majority will stop \
             serving and report what to do",
            list(&status.differing)
        )
    });
    [checkpoint, unreadable, differing].into_iter().flatten()
}

/// Returns the cluster-wide warnings. Only the leader reports them, so that each appears once.
fn cluster_warnings(status: &CoreStatus) -> impl Iterator<Item = String> {
    let full = status.used_capacity >= status.max_outcomes;
    let full = full.then(|| outcome_table_full(status));
    let restored = status.lost.is_some().then(|| {
        "this cluster was restored from a backup: undecided transactions whose outcomes may have \
         been lost are held for an operator; list them with `synod restore check`, and finish with `synod \
         restore release --reason WHY`"
            .to_owned()
    });
    let all = full.into_iter().chain(clocks(status));
    let losses = status.losses.iter().map(|loss| {
        format!(
            "database {} has lost commits that it had acknowledged, from {}: its older prepared branches and steps are \
             held for an operator; list them with `synod restore check`, and finish with `synod restore release --reason WHY`",
            loss.database, loss.span
        )
    });
    all.chain(restored).chain(losses).chain(outdated_replicas(status))
}

/// Returns a warning about replicas that have not been upgraded.
fn outdated_replicas(status: &CoreStatus) -> Option<String> {
    let older = |than: ProtocolVersion| {
        let members = status.members.iter();
        let older = members.filter(|one| one.version.is_some_and(|known| known < than));
        let older: Vec<_> = older.map(|one| one.replica).collect();
        (!older.is_empty()).then(|| list(older))
    };
    if let Some(replicas) = older(status.version) {
        return Some(format!(
            "replica {replicas} runs a version that is too old to apply the log; upgrade it to the \
             version that this replica runs"
        ));
    }
    older(status.newest_version).map(|replicas| {
        format!(
            "replica {replicas} runs an older version than this one; upgrade it too. Until then, a \
             downgrade is still possible"
        )
    })
}

/// Returns a warning if the clocks and log time differ enough to need operator action.
fn clocks(status: &CoreStatus) -> Option<String> {
    let confirm = "`synod clock confirm --reason WHY`";
    if status.watermark_ahead_ms > 0 {
        let then = match status.watermark_ahead_ms < MIN_SET_BACK_MS {
            true => "then wait for that long".to_owned(),
            false => format!("then run {confirm} to set log time back"),
        };
        return Some(format!(
            "log time is {} ahead of this machine's clock, so new transactions are rejected as too \
             old: either the clock is behind, or the clocks were ahead for a long time. Correct the \
             clocks; {then}",
            format_duration(status.watermark_ahead_ms)
        ));
    }
    if let Some(ahead_ms) = status.clock_unconfirmed_ms {
        return Some(format!(
            "this machine's clock is {} ahead of log time, which is implausible, so transactions with \
             such a begin time are rejected. Correct the clocks or, if they are right, confirm them: \
             {confirm}",
            format_duration(ahead_ms)
        ));
    }
    (status.clock_jump_ms > MIN_CLOCK_JUMP_MS).then(|| {
        format!(
            "this machine's clock jumped forward by {} while the replica was running. Log time follows \
             within an hour, or immediately after {confirm}; if the clock is wrong, correct it before \
             then",
            format_duration(status.clock_jump_ms)
        )
    })
}

/// Formats a duration in minutes, hours or days.
fn format_duration(length_ms: u64) -> String {
    match length_ms.div_ceil(60_000) {
        minutes @ ..120 => format!("{minutes} min"),
        minutes @ ..2_880 => format!("{} h", minutes / 60),
        minutes => format!("{} days", minutes / 1_440),
    }
}

fn outcome_table_full(status: &CoreStatus) -> String {
    let CoreStatus {
        outcome_count,
        unfinished_count,
        next_expiry_in_ms,
        ..
    } = status;
    let rejected = "and new transactions are rejected as overloaded";
    // If unfinished commits use most of the capacity, a larger table would soon fill up too.
    if unfinished_count * UNCOMPRESSED_WEIGHT > status.max_outcomes / 2 {
        return format!(
            "the outcome table is full, {rejected}: {unfinished_count} commits are waiting for a \
             database, and each counts as {UNCOMPRESSED_WEIGHT} outcomes until it is acknowledged. Start the \
             service that `synod txn list --in-doubt` shows"
        );
    }
    let eviction = match next_expiry_in_ms {
        Some(next_expiry_in_ms) => format!(
            "the oldest are evicted in {} min",
            next_expiry_in_ms.div_ceil(60_000)
        ),
        None => "none will be evicted soon".to_owned(),
    };
    format!(
        "the outcome table is full with {outcome_count} outcomes, {rejected}: {eviction}; raise \
         `max_outcomes` if this load is normal. {unfinished_count} are commits that a database has not \
         acknowledged (`synod txn list --unfinished`); each counts as {UNCOMPRESSED_WEIGHT} outcomes and is \
         retained until it is acknowledged"
    )
}

fn database(status: &DatabaseStatus) -> v1::DatabaseStatus {
    v1::DatabaseStatus {
        resource: Bytes::copy_from_slice(&status.database.id.0),
        resource_name: status.database.name.to_string(),
        owner: status.owner.as_ref().map(ToString::to_string).unwrap_or_default(),
        session_count: status.session_count as u64,
        unacknowledged_count: status.unacknowledged_count as u64,
        hazard_count: status.hazard_count as u64,
    }
}

/// Returns advice for a replica that was rejected or is not a member.
pub(crate) fn advice(status: &CoreStatus, replica: ReplicaId) -> Option<String> {
    let text = match status.is_newcomer {
        true => format!("to add the replica, run `synod member add {replica} --reason WHY`"),
        false => format!(
            "to continue with this data directory, run `synod member readmit {replica} \
             --reason WHY`"
        ),
    };
    status.is_applicant.then_some(text)
}

/// Returns the name of the admission state, and an explanation.
fn admission(
    admission: AdmissionState,
    advice: Option<String>,
    members: &[MemberStatus],
) -> (&'static str, String) {
    match admission {
        AdmissionState::Admitted => ("admitted", String::new()),
        AdmissionState::Pending { blocked_by, .. } if !blocked_by.is_empty() => {
            let text = format!(
                "waiting because replica {} is still connected to another process of this replica; if \
                 two are running on copies of one data directory, stop one; if the other has just \
                 exited, this one is admitted within seconds",
                list(blocked_by)
            );
            ("pending", text)
        }
        AdmissionState::Pending { consistent, .. } => {
            let voters = members.iter().filter(|one| one.role != MemberRole::Learner);
            let silent = voters
                .map(|one| one.replica)
                .filter(|id| !consistent.contains(id));
            let text = format!(
                "waiting for replica {} to confirm this data directory; a directory that was never \
                 admitted needs all replicas, any other needs a majority",
                list(silent)
            );
            ("pending", text)
        }
        AdmissionState::Rejected { contradiction } => {
            let texts = [Some(contradiction), advice];
            let texts: Vec<_> = texts.into_iter().flatten().collect();
            ("rejected", texts.join("; "))
        }
    }
}

/// Returns the role's name. A new leader that is still applying earlier entries does not serve yet, and is
/// shown as a candidate.
fn role(role: RoleName) -> &'static str {
    match role {
        RoleName::Serving => "leader",
        RoleName::Leading | RoleName::Candidate => "candidate",
        RoleName::Follower => "follower",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_snapshots::{assert_snapshot, transcript};

    /// Returns the status of a healthy follower.
    fn healthy() -> CoreStatus {
        CoreStatus {
            role: RoleName::Follower,
            leader: Some(ReplicaId(1)),
            ballot: Default::default(),
            decided_up_to: Default::default(),
            applied_up_to: Default::default(),
            apply_lag: 0,
            cluster_id: None,
            version: ProtocolVersion::NEWEST,
            newest_version: ProtocolVersion::NEWEST,
            timestamp: Default::default(),
            watermark: Default::default(),
            clock_unconfirmed_ms: None,
            clock_jump_ms: 0,
            watermark_ahead_ms: 0,
            lost: None,
            outcome_count: 0,
            used_capacity: 0,
            max_outcomes: 10_000,
            next_expiry_in_ms: Some(539_000),
            unfinished_count: 3,
            hazard_count: 0,
            losses: Vec::new(),
            session_count: 0,
            lease_count: 0,
            lock_count: 0,
            lock_waiter_count: 0,
            admission: AdmissionState::Admitted,
            is_applicant: false,
            is_newcomer: false,
            members: Vec::new(),
            voter_count: 3,
            failure: None,
            unreadable_count: 0,
            checkpoint_up_to: Default::default(),
            checkpoint_failure: None,
            differing: Default::default(),
            connected: Default::default(),
        }
    }

    #[test]
    fn warnings_state_the_problem_and_the_fix() {
        let transcript = transcript!();
        let check = |case: &str, status: &CoreStatus| transcript.add(case, warnings(status).join("\n"));
        let full = CoreStatus {
            role: RoleName::Serving,
            outcome_count: 9_943,
            used_capacity: 10_000,
            ..healthy()
        };
        check("a full outcome table", &full);
        let database_unavailable = CoreStatus {
            unfinished_count: 990,
            ..full.clone()
        };
        check("an unavailable database", &database_unavailable);
        let leader = CoreStatus {
            used_capacity: 9_999,
            ..full
        };
        assert_eq!(warnings(&leader), Vec::<String>::new());
        let clocks = CoreStatus {
            clock_unconfirmed_ms: Some(400 * 86_400_000),
            ..leader.clone()
        };
        check("a clock jump", &clocks);
        let ahead = |watermark_ahead_ms| CoreStatus {
            watermark_ahead_ms,
            ..clocks.clone()
        };
        check("log time can be set back", &ahead(MIN_SET_BACK_MS));
        // The state machine would reject setting log time back.
        check("log time cannot be set back", &ahead(MIN_SET_BACK_MS - 1));
        let member = |id, version| MemberStatus {
            replica: ReplicaId(id),
            role: MemberRole::Voter,
            decided_up_to: None,
            version: Some(version),
        };
        let older = ProtocolVersion::NEWEST;
        let newer = ProtocolVersion(older.0 + 1);
        let upgraded_in_part = CoreStatus {
            version: older,
            newest_version: newer,
            members: vec![member(1, newer), member(2, older)],
            ..leader
        };
        check("a partial upgrade", &upgraded_in_part);
        let upgraded = CoreStatus {
            version: newer,
            ..upgraded_in_part
        };
        check("a replica that missed the upgrade", &upgraded);
    }

    /// A follower reports its own warnings and leaves cluster-wide ones to the leader.
    #[test]
    fn follower_reports_only_its_own_warnings() {
        let mut status = healthy();
        assert_eq!(warnings(&status), Vec::<String>::new());
        status.checkpoint_failure = Some("no space left on device".to_owned());
        status.unreadable_count = 3;
        status.differing = [ReplicaId(2)].into();
        assert_eq!(warnings(&status).len(), 3);
        assert_snapshot!(warnings(&status).join("\n"));
    }

    #[test]
    fn unadmitted_replica_reports_the_reason() {
        let transcript = transcript!();
        let members = [1, 2, 3].map(|id| MemberStatus {
            replica: ReplicaId(id),
            role: MemberRole::Voter,
            decided_up_to: None,
            version: None,
        });
        assert_eq!(
            admission(AdmissionState::Admitted, None, &members),
            ("admitted", String::new())
        );
        let (state, text) = admission(
            AdmissionState::Pending {
                consistent: [ReplicaId(1)].into(),
                blocked_by: [].into(),
            },
            None,
            &members,
        );
        assert_eq!(state, "pending");
        transcript.add("no peer has responded", text);
        let (state, text) = admission(
            AdmissionState::Pending {
                consistent: [ReplicaId(1), ReplicaId(3)].into(),
                blocked_by: [ReplicaId(2)].into(),
            },
            None,
            &members,
        );
        assert_eq!(state, "pending");
        transcript.add("a peer blocks it", text);
        let rejected = AdmissionState::Rejected {
            contradiction: "the directory was wiped".to_owned(),
        };
        let (state, text) = admission(rejected.clone(), None, &members);
        assert_eq!((state, text.as_str()), ("rejected", "the directory was wiped"));
        let (_, text) = admission(rejected, Some("`synod member readmit 3`".to_owned()), &members);
        transcript.add("rejected", text);
    }
}
