//! Summarizes the health of a cluster, and of the services' databases that the console reads.

use synod_proto::v1::{DatabaseStatus, StatusResponse};

use crate::poller::ClusterView;
use crate::problem::{OVERDUE_MS, Problem};
use crate::text::duration;
use crate::widgets::{Tone, counted, database_name};

pub(crate) struct Health {
    pub(crate) tone: Tone,
    /// The coordinator's most serious problem, followed by those of each database. If there is none, a summary.
    pub(crate) statements: Vec<Problem>,
}

impl Health {
    pub(crate) fn of(cluster: &ClusterView) -> Self {
        let mut statements = cluster.outboxes.problems();
        let (tone, text) = match cluster
            .leader()
            .map(|(_, leader)| (leader, problem(cluster, leader)))
        {
            Err(reason) => (Tone::Critical, Some(reason)),
            Ok((leader, None)) if statements.is_empty() => (Tone::Good, Some(summary(cluster, leader))),
            Ok((_, problem)) => (Tone::Warning, problem),
        };
        statements.splice(..0, text.map(|text| Problem { text, link: None }));
        Self { tone, statements }
    }

    pub(crate) fn label(&self) -> &'static str {
        match self.tone {
            Tone::Good => "Healthy",
            Tone::Critical => "Unavailable",
            _ => "Degraded",
        }
    }
}

/// Returns whether commits are waiting for a database that no service serves.
pub(crate) fn is_stalled(database: &DatabaseStatus) -> bool {
    database.session_count == 0 && database.unacknowledged_count > 0
}

fn summary(cluster: &ClusterView, leader: &StatusResponse) -> String {
    let (replicas, id) = (
        counted(cluster.statuses().count() as u64, "replica"),
        leader.replica,
    );
    let text = format!("the cluster is healthy, with {replicas} up and replica {id} leading");
    match leader
        .databases
        .iter()
        .filter(|one| !cluster.outboxes.is_checked(&one.resource))
        .count()
    {
        0 => text,
        count => format!(
            "{text}. The console does not check the steps and messages of {}; add them with `--database` or `--service`",
            counted(count as u64, "database")
        ),
    }
}

fn problem(cluster: &ClusterView, leader: &StatusResponse) -> Option<String> {
    if leader.redacted {
        return Some("the console needs a certificate with the role operator or read-only".to_owned());
    }
    let name = |database: &DatabaseStatus| database_name(&database.resource, &database.resource_name);
    if let Some(database) = leader.databases.iter().find(|database| database.hazard_count > 0) {
        let (name, hazards) = (name(database), counted(database.hazard_count, "heuristic hazard"));
        return Some(format!(
            "the database {name} has reported {hazards}, so a commit may be incomplete"
        ));
    }
    if let Some(database) = leader.databases.iter().find(|database| is_stalled(database)) {
        let (name, commits) = (name(database), counted(database.unacknowledged_count, "commit"));
        return Some(format!(
            "no service is connected to the database {name}, which has {commits} to apply"
        ));
    }
    let mut unreachable = cluster.replicas.iter().filter(|replica| replica.status.is_err());
    if let Some(replica) = unreachable.find(|replica| !cluster.is_obsolete(replica)) {
        let (name, id) = (
            replica
                .id
                .map_or_else(|| replica.address.clone(), |id| id.to_string()),
            leader.replica,
        );
        return Some(format!(
            "replica {name} is unreachable, and replica {id} is leading"
        ));
    }
    if leader.oldest_unfinished_age_ms >= OVERDUE_MS {
        let age = duration(leader.oldest_unfinished_age_ms);
        return Some(format!(
            "a transaction that began {age} ago has committed, and waits for a database's acknowledgement"
        ));
    }
    let warning_count = cluster.warnings().count() as u64;
    (warning_count > 0).then(|| {
        format!(
            "the cluster is available, with {}",
            counted(warning_count, "warning")
        )
    })
}
