//! Prints the commands of one slot's log entry, field by field.

use crate::exit::{CliError, ExitKind};
use crate::output::{self, printable};
use crate::service::hex;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use synod_coordinator::log::FileDisk;
use synod_coordinator::log::inspect::LogInspection;
use synod_coordinator_core::entry;
use synod_coordinator_core::paxos::{AcceptedValue, Slot};
use synod_proto::command::{BranchRef, Command, Decide, Proposal};
use synod_proto::ids::ResourceId;
use synod_proto::locks::LockCommand;
use synod_proto::loss::{LossCommand, LostSpan, Witness};

/// Prints one slot. Exits with 1 if the slot is missing or unreadable.
pub(super) fn show(
    log: &mut LogInspection<FileDisk>,
    slot: Slot,
    is_json: bool,
) -> Result<ExitKind, CliError> {
    let failed = |text: String| CliError::new(ExitKind::Failed, text);
    if log.unreadable.contains(&slot) {
        return Err(failed(format!(
            "slot {slot} cannot be read: its record is lost; another replica may have a copy"
        )));
    }
    let Some(AcceptedValue { ballot, value, .. }) =
        log.read(slot).map_err(|error| failed(error.to_string()))?
    else {
        return Err(failed(format!(
            "this replica has no record of slot {slot}; its log ends at slot {}",
            log.meta.accepted_up_to
        )));
    };
    let is_decided = slot <= log.meta.decided_up_to;
    let hash = hex(&Sha256::digest(&value));
    let (entry, problem) = match entry::decode(&value) {
        Ok(entry) => (entry, None),
        Err(error) => (None, Some(error.to_string())),
    };
    let commands = entry.iter().flat_map(|entry| &entry.commands);
    let commands: Vec<_> = commands.map(command).collect();
    let found = json!({
        "slot": slot,
        "ballot": ballot,
        "decided": is_decided,
        "bytes": value.len(),
        "hash": hash,
        // Null if the value is unreadable or empty (a no-op that fills a gap in the log).
        "timestamp_unix_ms": entry.as_ref().map(|entry| entry.timestamp),
        "watermark_unix_ms": entry.as_ref().map(|entry| entry.watermark),
        "commands": commands,
        "problem": problem,
    });
    let mut lines = vec![
        format!("slot      {slot}"),
        format!("ballot    {ballot}"),
        format!("state     {}", if is_decided { "decided" } else { "accepted" }),
        format!("bytes     {}", value.len()),
        format!("hash      {hash}"),
    ];
    match (&entry, &problem) {
        (Some(entry), _) => lines.extend([
            format!("timestamp {} ms since 1970", entry.timestamp.0),
            format!("watermark {} ms since 1970", entry.watermark.0),
        ]),
        (None, Some(problem)) => lines.push(format!("problem   {problem}")),
        (None, None) => lines.push("empty     a no-op that fills a gap".to_owned()),
    }
    lines.extend(commands.iter().flat_map(render_text));
    output::show(is_json, &found, &format!("{}\n", lines.join("\n")))?;
    Ok(if problem.is_some() {
        ExitKind::Failed
    } else {
        ExitKind::Success
    })
}

fn command(command: &Command) -> Value {
    let mut value = match command {
        Command::Noop => json!({ "kind": "noop" }),
        Command::Establish(cluster_id) => json!({ "kind": "establish", "cluster_id": cluster_id }),
        Command::Decide(decide) => self::decide(decide),
        Command::Delivered(gtids) => json!({ "kind": "delivered", "gtids": gtids }),
        Command::Settle(branch, _) => json!({
            "kind": "settle",
            "gtid": branch.gtid,
            "call": number(branch.call.0),
            "execution": number(branch.execution.0),
        }),
        Command::Attach(databases, claimant) => json!({
            "kind": "attach",
            "resources": databases.iter().map(|database| database.id).collect::<Vec<_>>(),
            "names": texts(databases.iter().map(|database| &database.name)),
            "owner": claimant,
        }),
        Command::SetOwner(resource, owner, _) => {
            json!({ "kind": "set_owner", "resource": resource, "owner": owner })
        }
        Command::AbortBefore(time) => json!({ "kind": "abort_before", "unix_ms": time }),
        Command::ConfirmClocks(time, _) => json!({ "kind": "confirm_clocks", "unix_ms": time }),
        Command::ChangeMembers(change, _) => json!({
            "kind": "change_members",
            "replica": change.replica,
            "incarnation": change.incarnation,
            "voters": change.voters,
            "learners": change.learners,
            "addresses": change.addresses,
        }),
        Command::Locks(change) => locks(change),
        Command::CommitLost(gtid, branches, _) => json!({
            "kind": "commit_lost",
            "gtid": gtid,
            "branches": branches.iter().map(branch).collect::<Vec<_>>(),
        }),
        Command::Loss(command) => loss(command),
        Command::RaiseVersion(version) => json!({ "kind": "raise_version", "version": version }),
        Command::Lead(replica, _) => json!({ "kind": "lead", "replica": replica }),
        Command::EndRestore(_) => json!({ "kind": "end_restore" }),
    };
    if let Some(audit_info) = command.audit_info() {
        value["author"] = json!(audit_info.author);
        value["reason"] = json!(audit_info.reason);
    }
    value
}

fn loss(command: &LossCommand) -> Value {
    match command {
        LossCommand::Witness(witnesses) => {
            let witness = |(resource, witness): &(ResourceId, Witness)| json!({ "resource": resource.to_string(), "branch": witness.branch.to_string(), "up_to_unix_ms": witness.up_to });
            json!({ "kind": "witness", "witnesses": Vec::from_iter(witnesses.iter().map(witness)) })
        }
        LossCommand::Resolve(gtid, outcome, _) => {
            json!({ "kind": "resolve_held", "gtid": gtid, "outcome": outcome.to_string() })
        }
        LossCommand::Release(losses, _) => {
            let loss = |(resource, span): &(ResourceId, LostSpan)| json!({ "resource": resource.to_string(), "from_unix_ms": span.from, "up_to_unix_ms": span.up_to });
            json!({ "kind": "release_losses", "losses": Vec::from_iter(losses.iter().map(loss)) })
        }
        LossCommand::Report(resource, span) => {
            json!({ "kind": "report_loss", "resource": resource.to_string(), "from_unix_ms": span.from, "up_to_unix_ms": span.up_to })
        }
        LossCommand::Contradict(branch, resource) => {
            json!({ "kind": "contradict", "branch": branch.to_string(), "resource": resource.to_string() })
        }
    }
}

fn locks(change: &LockCommand) -> Value {
    match change {
        LockCommand::Grant(grant) => json!({
            "kind": "grant_lease",
            "lease": grant.lease,
            "ttl_ms": grant.ttl_ms,
            "lock_delay_ms": grant.lock_delay_ms,
            "holder": grant.holder,
            "owner": grant.owner,
        }),
        LockCommand::Revoke(lease) => json!({ "kind": "revoke_lease", "lease": lease }),
        LockCommand::Expire(lease, version) => {
            json!({ "kind": "expire_lease", "lease": lease, "version": version })
        }
        LockCommand::Claim(claim) => json!({
            "kind": "claim_locks",
            "lease": claim.lease,
            "claim": claim.id,
            "names": texts(&claim.names),
            "mode": claim.mode.to_string(),
            "waits": claim.waits,
        }),
        LockCommand::Release(lease, claim) => {
            json!({ "kind": "release_locks", "lease": lease, "claim": claim })
        }
        LockCommand::ForceRelease(take) => json!({
            "kind": "force_release",
            "name": take.name.to_string(),
        }),
        LockCommand::Put(put) => json!({
            "kind": "put_value",
            "name": put.name.to_string(),
            "bytes": put.value.as_ref().map(|value| value.len()),
        }),
    }
}

fn texts(values: impl IntoIterator<Item = impl ToString>) -> Value {
    values.into_iter().map(|value| value.to_string()).collect()
}

fn decide(decide: &Decide) -> Value {
    let mut fields = json!({
        "kind": "decide",
        "gtid": decide.gtid,
        "cluster_id": decide.cluster_id,
        "deadline_unix_ms": decide.deadline,
    });
    let (proposal, branches) = match &decide.proposal {
        Proposal::Commit {
            branches,
            read_only_count,
        } => {
            fields["read_only_count"] = json!(read_only_count);
            ("commit", branches)
        }
        Proposal::Abort { cause, branches } => {
            fields["cause"] = json!({ "kind": cause.kind.to_string(), "text": cause.text });
            ("abort", branches)
        }
    };
    fields["proposal"] = json!(proposal);
    if !decide.required_locks.is_empty() {
        let required_locks = decide.required_locks.iter();
        fields["locks"] =
            texts(required_locks.map(|lock| format!("{} with token {}", lock.name, lock.token)));
    }
    fields["branches"] = branches.iter().map(branch).collect();
    fields
}

fn branch(branch: &BranchRef) -> Value {
    json!({
        "call": number(branch.call.0),
        "execution": number(branch.execution.0),
        "resource": branch.resource,
    })
}

fn number(number: u64) -> String {
    format!("{number:016x}")
}

/// Renders a command as lines of text.
fn render_text(command: &Value) -> Vec<String> {
    let mut lines = vec![format!("command   {}", plain(&command["kind"]))];
    let fields = command.as_object().into_iter().flatten();
    for (name, value) in
        fields.filter(|(name, value)| *name != "kind" && (*name != "owner" || !value.is_null()))
    {
        let line = |value: &Value| format!("          {name}: {}", plain(value));
        match value {
            Value::Array(items) => lines.extend(items.iter().map(line)),
            value => lines.push(line(value)),
        }
    }
    lines
}

/// Renders a JSON value as text: strings without quotes, objects as `name value` pairs.
fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => printable(text),
        Value::Object(fields) => {
            let pairs: Vec<_> = fields
                .iter()
                .map(|(name, value)| format!("{name} {}", plain(value)))
                .collect();
            pairs.join(", ")
        }
        other => other.to_string(),
    }
}
