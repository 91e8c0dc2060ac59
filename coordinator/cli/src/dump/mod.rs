//! `synod dump`: read-only inspection of a replica's data directory.
//!
//! Dumps of two replicas are comparable: a slot that both have decided has the same hash in both, as does the
//! state after a given slot. Only the ballots may differ, since a value may have been proposed again.

mod entry;

use super::exit::{CliError, ExitKind};
use super::output::{join, show, table};
use super::service::hex;
use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::path::PathBuf;
use synod_coordinator::data_dir::ReadOnlyDataDir;
use synod_coordinator::log::inspect::{LogInspection, inspect};
use synod_coordinator::log::report::LogCorruption;
use synod_coordinator::log::{FileDisk, LogIdentity};
use synod_coordinator::server::RunError;
use synod_coordinator_core::durable::PeerIdentity;
use synod_coordinator_core::entry::{LogEntry, decode};
use synod_coordinator_core::paxos::{Ballot, Slot};
use synod_coordinator_core::state_machine::StateMachine;
use synod_coordinator_core::state_machine::outcomes::{OutcomeRecord, RecordedOutcome};
use synod_proto::command::{Command, Proposal};
use synod_proto::ids::{Gtid, ReplicaId, UnixMillis};
use synod_proto::session::TransactionFilter;

#[derive(Debug, clap::Args)]
pub(super) struct DumpArgs {
    /// The replica's data directory, or a copy of it. The directory of a running replica is rejected.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Show only the contents of this slot.
    #[arg(long, value_name = "SLOT")]
    slot: Option<u64>,
    /// First slot to list.
    #[arg(long, value_name = "SLOT", default_value_t = 1, conflicts_with = "slot")]
    from: u64,
    /// Last slot to list.
    #[arg(long, value_name = "SLOT", default_value_t = u64::MAX, conflicts_with = "slot")]
    up_to: u64,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

struct Dump<'a> {
    args: &'a DumpArgs,
    directory: &'a ReadOnlyDataDir,
    log: &'a LogInspection<FileDisk>,
    problems: Vec<String>,
    /// The state after applying the readable, contiguous prefix of the decided entries.
    machine: StateMachine,
    /// The reason why `machine` does not include all decided entries.
    stopped_by: Option<String>,
    /// The outcomes that are proposed in slots after those of `machine`. A replica records that a slot is decided only with a
    /// later write, so its last commits are often among these.
    proposals: Vec<ProposalRow>,
    /// Slot of the checkpoint that was read. Earlier slots may have been compacted.
    checkpoint_up_to: Slot,
    readable_count: usize,
    slots: Vec<SlotRow>,
}

#[derive(Serialize)]
struct SlotRow {
    slot: Slot,
    ballot: Ballot,
    decided: bool,
    bytes: usize,
    hash: String,
}

#[derive(Serialize)]
struct OutcomeRow {
    gtid: Gtid,
    status: &'static str,
    recorded_at_unix_ms: UnixMillis,
    unfinished: bool,
    branch_count: usize,
    cause: Option<String>,
}

#[derive(Serialize)]
struct ProposalRow {
    gtid: Gtid,
    proposal: &'static str,
    slot: Slot,
}

#[derive(Serialize)]
struct SlotRange {
    first: Slot,
    up_to: Slot,
}

/// Prints everything that is readable. Exits with 1 if anything is unreadable.
pub(super) fn run(args: &DumpArgs) -> Result<ExitKind, CliError> {
    let configuration = |text: String| CliError::new(ExitKind::Configuration, text);
    let first = args.data.join("replica-1");
    if first.is_dir() {
        return Err(configuration(format!(
            "`{}` contains the data directories of several replicas; specify one of them, such as `{}`",
            args.data.display(),
            first.display()
        )));
    }
    let rejected = |error| RunError::DataDir(args.data.clone(), error);
    let directory = ReadOnlyDataDir::open(&args.data).map_err(rejected)?;
    let Some(identity) = &directory.identity else {
        return Err(configuration(format!(
            "`{}` contains no readable identity and no readable segment: {}",
            args.data.display(),
            directory.problems.join("; ")
        )));
    };
    let cannot_list = |error| configuration(format!("cannot list `{}`: {error}", args.data.display()));
    let mut log = inspect(&directory.disk, identity).map_err(cannot_list)?;
    if let Some(slot) = args.slot {
        return entry::show(&mut log, Slot(slot), args.json);
    }
    let dump = Dump::read(args, &directory, &mut log);
    show(args.json, &dump.json(identity), &dump.render_text(identity))?;
    let is_intact =
        dump.problems.is_empty() && dump.log.report.corrupt.is_empty() && dump.log.unreadable.is_empty();
    Ok(if is_intact {
        ExitKind::Success
    } else {
        ExitKind::Failed
    })
}

impl<'a> Dump<'a> {
    fn read(
        args: &'a DumpArgs,
        directory: &'a ReadOnlyDataDir,
        log: &'a mut LogInspection<FileDisk>,
    ) -> Self {
        let mut problems = [&directory.problems[..], &log.problems[..]].concat();
        let decided_up_to = log.meta.decided_up_to;
        let mut machine = log.machine.take().unwrap_or_default();
        let checkpoint_up_to = machine.applied_up_to();
        let mut stopped_by = None;
        let mut slots = Vec::new();
        let mut proposals = Vec::new();
        let indexed: Vec<_> = log.slots().collect();
        for (slot, ballot) in &indexed {
            let value = match log.read(*slot) {
                Ok(Some(accepted)) => accepted.value,
                // The slot was readable a moment ago.
                Ok(None) => continue,
                Err(error) => {
                    problems.push(error.to_string());
                    log.unreadable.insert(*slot);
                    continue;
                }
            };
            if (args.from..=args.up_to).contains(&slot.0) {
                slots.push(SlotRow {
                    slot: *slot,
                    ballot: *ballot,
                    decided: *slot <= decided_up_to,
                    bytes: value.len(),
                    hash: hex(&Sha256::digest(&value)),
                });
            }
            if *slot <= decided_up_to
                && *slot == machine.applied_up_to().next()
                && stopped_by.is_none()
                && let Err(error) = machine.apply(*slot, &value)
            {
                stopped_by = Some(format!("slot {slot}: {error}"));
            }
            if *slot > machine.applied_up_to() {
                match decode(&value) {
                    Ok(entry) => proposals.extend(entry.iter().flat_map(|entry| proposals_in(entry, *slot))),
                    Err(error) => problems.push(format!("slot {slot}: {error}")),
                }
            }
        }
        if machine.applied_up_to() < decided_up_to && stopped_by.is_none() {
            stopped_by = Some(format!("slot {} cannot be read", machine.applied_up_to().next()));
        }
        Self {
            args,
            directory,
            log,
            problems,
            machine,
            stopped_by,
            proposals,
            checkpoint_up_to,
            readable_count: indexed.len(),
            slots,
        }
    }

    /// Returns the outcomes, oldest first.
    fn outcomes(&self) -> Vec<OutcomeRow> {
        let outcomes = self.machine.outcomes();
        let outcome = |(gtid, record): (Gtid, Cow<'_, OutcomeRecord>)| {
            let (status, cause) = match &record.verdict {
                RecordedOutcome::Committed { .. } | RecordedOutcome::Delivered { .. } => ("committed", None),
                RecordedOutcome::Aborted(cause) => {
                    ("aborted", Some(format!("{}: {}", cause.kind, cause.text)))
                }
            };
            OutcomeRow {
                gtid,
                status,
                recorded_at_unix_ms: record.recorded_at,
                unfinished: outcomes.is_unfinished(gtid),
                branch_count: record.branch_count(),
                cause,
            }
        };
        let page = outcomes.page(None, TransactionFilter::All, usize::MAX);
        page.into_iter().rev().map(outcome).collect()
    }

    fn state_hash(&self) -> String {
        format!("{:0HASH_DIGITS$x}", self.machine.digest())
    }

    fn json(&self, identity: &LogIdentity) -> Value {
        let (meta, machine, report) = (&self.log.meta, &self.machine, &self.log.report);
        let corrupt = |corruption: &LogCorruption| {
            json!({
                "segment": corruption.segment,
                "offset": corruption.offset,
                "corruption": corruption.kind.to_string(),
            })
        };
        let peer = |(replica, seen): (&ReplicaId, &PeerIdentity)| {
            json!({
                "replica": replica,
                "incarnation": seen.incarnation,
                "start": seen.start,
            })
        };
        json!({
            "directory": self.args.data.display().to_string(),
            "identity": {
                "cluster": identity.cluster.as_str(),
                "replica": identity.replica,
                "replicas": self.directory.replicas,
                "incarnation": identity.incarnation,
            },
            "problems": self.problems,
            "corrupt": report.corrupt.iter().map(corrupt).collect::<Value>(),
            "torn": report.torn,
            "unfinished": report.unfinished,
            "start": meta.start,
            "promised": meta.promised,
            "decided_up_to": meta.decided_up_to,
            "accepted_up_to": meta.accepted_up_to,
            "peers": meta.peers.iter().map(peer).collect::<Value>(),
            "new_incarnation": meta.renewed,
            "readable_count": self.readable_count,
            "unreadable": ranges(&self.log.unreadable),
            "checkpoint_up_to": self.checkpoint_up_to,
            "applied_up_to": machine.applied_up_to(),
            "applied_stopped_by": self.stopped_by,
            "applied_hash": self.state_hash(),
            "cluster_id": machine.cluster_id(),
            "timestamp_unix_ms": machine.timestamp(),
            "watermark_unix_ms": machine.watermark(),
            "outcomes": self.outcomes(),
            "proposals": self.proposals,
            "slots": self.slots,
        })
    }

    fn render_text(&self, identity: &LogIdentity) -> String {
        let (meta, machine, report) = (&self.log.meta, &self.machine, &self.log.report);
        let applied_up_to = machine.applied_up_to();
        let replicas = self.directory.replicas.as_ref();
        let among = replicas.map_or_else(String::new, |replicas| {
            format!(" of {}", join(replicas.iter().map(ToString::to_string)))
        });
        let mut lines = vec![
            format!("directory    {}", self.args.data.display()),
            format!("cluster      {}", identity.cluster),
            format!("replica      {}{among}", identity.replica),
            format!("incarnation  {}", identity.incarnation),
            format!("start        {}", meta.start),
            format!("promised     {}", meta.promised),
            format!("decided      up to {} at least", meta.decided_up_to),
            format!("accepted     up to {}", meta.accepted_up_to),
        ];
        if let Some(renewed) = &meta.renewed {
            lines.push(format!("rejected     new incarnation is {renewed}"));
        }
        for (replica, seen) in &meta.peers {
            lines.push(format!(
                "peer         replica {replica}, incarnation {}, start {}",
                seen.incarnation, seen.start
            ));
        }
        if let Some(cluster_id) = machine.cluster_id() {
            lines.push(format!("cluster id   {cluster_id}"));
        }
        if self.checkpoint_up_to > Slot::ZERO {
            lines.push(format!("checkpoint   state after slot {}", self.checkpoint_up_to));
        }
        lines.push(format!(
            "applied      slots 1 to {applied_up_to}, hash {}",
            self.state_hash()
        ));
        if let Some(stopped_by) = &self.stopped_by {
            lines.push(format!("             stopped: {stopped_by}"));
        }
        if machine.timestamp() > UnixMillis(0) {
            lines.push(format!(
                "retained     transactions that began from {} to {} (watermark and log time, Unix ms), \
                 and older unfinished ones",
                machine.watermark().0,
                machine.timestamp().0
            ));
        }
        if let Some(torn) = &report.torn {
            lines.push(format!(
                "torn         {} bytes at offset {} of segment {}: an unacknowledged write, \
                 interrupted when the replica last stopped",
                torn.bytes, torn.offset, torn.segment
            ));
        }
        for name in &report.unfinished {
            lines.push(format!(
                "unfinished   {name}: a partially created segment without records"
            ));
        }
        for range in ranges(&self.log.unreadable) {
            lines.push(format!("unreadable   slots {} to {}", range.first, range.up_to));
        }
        for corruption in &report.corrupt {
            lines.push(format!(
                "corrupt      at offset {} of segment {}: {}",
                corruption.offset, corruption.segment, corruption.kind
            ));
        }
        for problem in &self.problems {
            lines.push(format!("problem      {problem}"));
        }
        let outcomes = self.outcomes();
        let outcome = |outcome: &OutcomeRow| {
            vec![
                outcome.gtid.to_string(),
                outcome.status.to_owned(),
                outcome.branch_count.to_string(),
                if outcome.unfinished { "unfinished" } else { "" }.to_owned(),
                outcome.cause.clone().unwrap_or_default(),
            ]
        };
        let slot = |slot: &SlotRow| {
            vec![
                slot.slot.to_string(),
                slot.ballot.to_string(),
                if slot.decided { "decided" } else { "accepted" }.to_owned(),
                slot.bytes.to_string(),
                slot.hash[..HASH_DIGITS].to_owned(),
            ]
        };
        format!(
            "{}\n\nOutcome table after slots 1 to {applied_up_to}, {}:\n{}\n{}Slots, {} of {} \
             readable:\n{}",
            lines.join("\n"),
            outcomes.len(),
            table(
                &["GTID", "STATUS", "BRANCHES", "DELIVERY", "CAUSE"],
                outcomes.iter().map(outcome)
            ),
            self.render_proposals(),
            self.slots.len(),
            self.readable_count,
            table(
                &["SLOT", "BALLOT", "STATE", "BYTES", "HASH"],
                self.slots.iter().map(slot)
            ),
        )
    }

    fn render_proposals(&self) -> String {
        if self.proposals.is_empty() {
            return String::new();
        }
        let row = |one: &ProposalRow| {
            vec![
                one.gtid.to_string(),
                one.proposal.to_owned(),
                one.slot.to_string(),
            ]
        };
        format!(
            "Outcomes proposed in later slots, which may have been decided, {}:\n{}\n",
            self.proposals.len(),
            table(&["GTID", "PROPOSAL", "SLOT"], self.proposals.iter().map(row)),
        )
    }
}

fn proposals_in(entry: &LogEntry, slot: Slot) -> impl Iterator<Item = ProposalRow> {
    entry.commands.iter().filter_map(move |command| {
        let (gtid, proposal) = match command {
            Command::Decide(decide) => match decide.proposal {
                Proposal::Commit { .. } => (decide.gtid, "commit"),
                Proposal::Abort { .. } => (decide.gtid, "abort"),
            },
            Command::CommitLost(gtid, ..) => (*gtid, "commit"),
            _ => return None,
        };
        Some(ProposalRow { gtid, proposal, slot })
    })
}

fn ranges(slots: &BTreeSet<Slot>) -> Vec<SlotRange> {
    let mut ranges: Vec<SlotRange> = Vec::new();
    for slot in slots {
        match ranges.last_mut() {
            Some(range) if range.up_to.next() == *slot => range.up_to = *slot,
            _ => ranges.push(SlotRange {
                first: *slot,
                up_to: *slot,
            }),
        }
    }
    ranges
}

/// Number of hash digits in human-readable output.
const HASH_DIGITS: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_slots_merge_into_one_range() {
        let slots = [1, 2, 3, 7, 9, 10].map(Slot).into();
        let ranges: Vec<_> = ranges(&slots)
            .iter()
            .map(|range| (range.first.0, range.up_to.0))
            .collect();
        assert_eq!(ranges, [(1, 3), (7, 7), (9, 10)]);
    }
}
