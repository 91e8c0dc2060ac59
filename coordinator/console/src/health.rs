//! Summarizes a cluster's health in one sentence, which names its most serious problem.

use synod_proto::v1::{DatabaseStatus, StatusResponse};

use crate::poller::ClusterView;
use crate::text::duration;
use crate::widgets::{Tone, counted, database_name, sentence};

/// Time since its begin after which an unacknowledged commit is a problem although its database has a session. A
/// whole transaction normally takes milliseconds.
const OVERDUE_DELIVERY_MS: u64 = 10_000;

pub(crate) struct Health {
    pub(crate) tone: Tone,
    pub(crate) sentence: String,
}

impl Health {
    pub(crate) fn of(cluster: &ClusterView) -> Self {
        let (tone, text) = match cluster.leader() {
            Err(reason) => (Tone::Critical, reason),
            Ok((_, leader)) => match problem(cluster, leader) {
                Some(problem) => (Tone::Warning, problem),
                None => {
                    let replicas = counted(cluster.statuses().count() as u64, "replica");
                    let id = leader.replica;
                    (
                        Tone::Good,
                        format!("the cluster is healthy, with {replicas} up and replica {id} leading"),
                    )
                }
            },
        };
        let sentence = sentence(&text);
        Self { tone, sentence }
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
    if leader.oldest_unfinished_age_ms >= OVERDUE_DELIVERY_MS {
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
