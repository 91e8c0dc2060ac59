//! `synod status`: prints the status of every replica in one table.

use super::client::{self, ClientArgs, REPLICA_TIMEOUT};
use super::databases::{DatabaseLabel, DatabaseNames};
use super::exit::{CliError, ExitKind};
use super::output::{present, table};
use super::service::uuid;
use serde_json::{Value, json};
use synod_console::text::missing_leader;
use synod_proto::v1::{DatabaseStatus, PeerStatus, StatusResponse};

/// A replica's status, or the reason why it is unavailable.
type StatusResult = Result<StatusResponse, CliError>;

/// Exits with 1 if replicas respond but none is the leader. Warnings do not change the exit code.
pub(super) fn run(client_args: &ClientArgs) -> Result<ExitKind, CliError> {
    let addresses = client_args.endpoints.addresses()?;
    let connector = client_args.endpoints.tls.connector()?;
    let results: Vec<StatusResult> = client::block_on(async {
        let within = client_args.endpoints.timeout_or(REPLICA_TIMEOUT);
        let results = addresses
            .iter()
            .map(|address| client::fetch_status(&connector, address, within));
        Ok(futures::future::join_all(results).await)
    })?;
    let replicas: Vec<_> = addresses.iter().map(String::as_str).zip(results).collect();
    let found = replicas
        .iter()
        .map(|(address, result)| replica(address, result))
        .collect();
    client_args.show(&found, &render_text(&replicas))?;
    let results = replicas.iter().filter_map(|(_, result)| result.as_ref().ok());
    if replicas.iter().all(|(_, result)| result.is_err()) {
        for (address, result) in &replicas {
            if let Err(CliError {
                exit: ExitKind::Failed,
                message,
            }) = result
            {
                return Err(CliError::new(ExitKind::Failed, format!("{address}: {message}")));
            }
        }
        let text = format!(
            "no replica responded at {}; check that the coordinator is running",
            addresses.join(", ")
        );
        return Err(CliError::new(ExitKind::Unreachable, text));
    }
    if results.clone().any(|status| status.role == "leader") {
        return Ok(ExitKind::Success);
    }
    Err(CliError::new(ExitKind::Failed, missing_leader(results)))
}

fn replica(address: &str, result: &StatusResult) -> Value {
    let mut replica = result.as_ref().map_or_else(|_| json!({}), status);
    replica["address"] = json!(address);
    replica["reachable"] = json!(result.is_ok());
    replica["error"] = json!(result.as_ref().err().map(|error| &error.message));
    replica
}

/// Converts a status to JSON. Missing values become null rather than 0.
fn status(reply: &StatusResponse) -> Value {
    // The timestamp is 0 before the first entry.
    let time = |unix_ms: u64| (reply.log_time_unix_ms != 0).then_some(unix_ms);
    let ballot = reply.ballot.unwrap_or_default();
    let peer = |peer: &PeerStatus| {
        json!({
            "replica": peer.replica,
            "address": peer.address,
            "connected": peer.connected,
        })
    };
    let database = |database: &DatabaseStatus| {
        json!({
            "resource": uuid(&database.resource),
            "resource_name": present(&database.resource_name),
            "owner": present(&database.owner),
            "session_count": database.session_count,
            "unacknowledged_count": database.unacknowledged_count,
            "hazard_count": database.hazard_count,
        })
    };
    json!({
        "cluster": reply.cluster,
        "replica": reply.replica,
        "incarnation": uuid(&reply.incarnation),
        "cluster_id": present(&uuid(&reply.cluster_id)),
        "role": reply.role,
        "leader": Some(reply.leader).filter(|leader| *leader != 0),
        "ballot": {
            "round": ballot.round,
            "replica": ballot.replica,
            "start": ballot.start,
        },
        "decided_up_to": reply.decided_up_to,
        "applied_up_to": reply.applied_up_to,
        "timestamp_unix_ms": time(reply.log_time_unix_ms),
        "watermark_unix_ms": time(reply.watermark_unix_ms),
        "outcome_count": reply.outcome_count,
        "unfinished_count": reply.unfinished_count,
        "hazard_count": reply.hazard_count,
        "session_count": reply.session_count,
        "admission": reply.admission,
        "admission_text": present(&reply.admission_text),
        "read_only": present(&reply.read_only),
        "peers": reply.peers.iter().map(peer).collect::<Value>(),
        "version": reply.version,
        "process_id": reply.process_id,
        "log_write_count": reply.log_write_count,
        "checkpoint_up_to": reply.checkpoint_up_to,
        "warnings": reply.warnings,
        "databases": reply.databases.iter().map(database).collect::<Value>(),
        "database_count": reply.database_count,
        "protocol_version": reply.protocol_version,
        "redacted": reply.redacted,
    })
}

fn render_databases(status: &StatusResponse) -> String {
    let named: Vec<_> = status.databases.iter().map(DatabaseLabel::from).collect();
    let names = DatabaseNames::of(&named);
    // Without TLS, no database has an owner.
    let has_owners = status.databases.iter().any(|database| !database.owner.is_empty());
    let row = |(database, named): (&DatabaseStatus, &DatabaseLabel)| {
        let mut row = vec![
            names.label(named),
            database.session_count.to_string(),
            database.unacknowledged_count.to_string(),
            database.hazard_count.to_string(),
        ];
        row.extend(has_owners.then(|| present(&database.owner).unwrap_or("-").to_owned()));
        row
    };
    let rows = status.databases.iter().zip(&named).map(row);
    let mut header = vec!["DATABASE", "SESSIONS", "UNACKNOWLEDGED", "HAZARDS"];
    header.extend(has_owners.then_some("OWNER"));
    let mut text = table(&header, rows);
    let more = status.database_count.saturating_sub(named.len() as u64);
    if more > 0 {
        text.push_str(&format!(
            "and {more} more, with no more hazards or unacknowledged commits\n"
        ));
    }
    text
}

fn render_text(replicas: &[(&str, StatusResult)]) -> String {
    let header = [
        "ADDRESS",
        "REPLICA",
        "ROLE",
        "LEADER",
        "BALLOT",
        "DECIDED",
        "APPLIED",
        "OUTCOMES",
        "UNFINISHED",
        "HAZARDS",
        "SESSIONS",
        "STATE",
    ];
    // Messages go below the table, which they would make too wide.
    let mut messages = Vec::new();
    let mut rows = Vec::new();
    for (address, result) in replicas {
        let status = match result {
            Ok(status) => status,
            Err(error) => {
                let mut row = vec!["-".to_owned(); header.len()];
                row[0] = (*address).to_owned();
                row[header.len() - 1] = "unreachable".to_owned();
                rows.push(row);
                messages.push(format!("{address}: {}\n", error.message));
                continue;
            }
        };
        let ballot = status.ballot.unwrap_or_default();
        let mut row = vec![
            (*address).to_owned(),
            status.replica.to_string(),
            status.role.clone(),
            match status.leader {
                0 => "-".to_owned(),
                leader => leader.to_string(),
            },
            format!("{}.{}.{}", ballot.round, ballot.replica, ballot.start),
            status.decided_up_to.to_string(),
            status.applied_up_to.to_string(),
            status.outcome_count.to_string(),
            status.unfinished_count.to_string(),
            status.hazard_count.to_string(),
            status.session_count.to_string(),
            match present(&status.read_only) {
                Some(_) => "read-only".to_owned(),
                None => status.admission.clone(),
            },
        ];
        if status.redacted {
            // From BALLOT to SESSIONS.
            row[4..header.len() - 1].fill("-".to_owned());
            messages.push(format!(
                "{address}: details need a certificate with the role operator or read-only\n"
            ));
        }
        rows.push(row);
        let texts = [&status.read_only, &status.admission_text];
        let texts = texts.into_iter().chain(&status.warnings);
        let texts = texts.filter_map(|text| present(text));
        messages.extend(texts.map(|text| format!("{address}: {text}\n")));
    }
    let mut text = table(&header, rows);
    text.extend(messages);
    for status in replicas.iter().filter_map(|(_, result)| result.as_ref().ok()) {
        if !status.databases.is_empty() {
            text.push('\n');
            text.push_str(&render_databases(status));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_printed_below_the_table() {
        let good = StatusResponse {
            replica: 1,
            role: "leader".to_owned(),
            leader: 1,
            admission: "admitted".to_owned(),
            warnings: vec!["too many".to_owned()],
            databases: vec![DatabaseStatus {
                resource_name: "wallets".to_owned(),
                session_count: 2,
                owner: "spiffe://shop/wallets".to_owned(),
                ..Default::default()
            }],
            database_count: 3,
            ..Default::default()
        };
        let pending = StatusResponse {
            replica: 2,
            role: "follower".to_owned(),
            admission: "pending".to_owned(),
            admission_text: "waits".to_owned(),
            read_only: "disk full".to_owned(),
            ..Default::default()
        };
        let replicas = [
            ("a:1", Ok(good)),
            ("b:1", Ok(pending)),
            (
                "c:1",
                Err(CliError::new(ExitKind::Unreachable, "connection refused")),
            ),
        ];
        assert_eq!(
            render_text(&replicas),
            "\
ADDRESS  REPLICA  ROLE      LEADER  BALLOT  DECIDED  APPLIED  OUTCOMES  UNFINISHED  HAZARDS  SESSIONS  STATE
a:1      1        leader    1       0.0.0   0        0        0         0           0        0         admitted
b:1      2        follower  -       0.0.0   0        0        0         0           0        0         read-only
c:1      -        -         -       -       -        -        -         -           -        -         unreachable
a:1: too many
b:1: disk full
b:1: waits
c:1: connection refused

DATABASE  SESSIONS  UNACKNOWLEDGED  HAZARDS  OWNER
wallets   2         0               0        spiffe://shop/wallets
and 2 more, with no more hazards or unacknowledged commits
"
        );
    }

    #[test]
    fn missing_values_are_null() {
        let json = status(&StatusResponse::default());
        for key in [
            "cluster_id",
            "leader",
            "timestamp_unix_ms",
            "watermark_unix_ms",
            "admission_text",
            "read_only",
        ] {
            assert_eq!(json[key], Value::Null, "{key}");
        }
        let with_timestamp = StatusResponse {
            log_time_unix_ms: 5,
            ..Default::default()
        };
        let json = status(&with_timestamp);
        assert_eq!(
            (&json["timestamp_unix_ms"], &json["watermark_unix_ms"]),
            (&5.into(), &0.into())
        );
    }
}
