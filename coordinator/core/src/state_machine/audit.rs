//! The audit log: operator commands with their authors and reasons. It is part of the state, so it survives
//! log compaction.

use super::MAX_COUNTER;
use crate::paxos::Slot;
use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synod_proto::command::{Command, Decide, MembershipChange, Proposal};
use synod_proto::ids::UnixMillis;
use synod_proto::locks::LockCommand;
use synod_proto::loss::LossCommand;
use synod_proto::session::{AbortKind, Outcome};
use synod_proto::text::AuditInfo;

const MAX_RECORDS: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AuditLog {
    /// Total number of records ever added.
    count: u64,
    latest: VecDeque<AuditRecord>,
}

/// The audit record of one operator command.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AuditRecord {
    /// Slot of the log entry that held the command; `at` is that entry's timestamp.
    pub slot: Slot,
    pub at: UnixMillis,
    /// The encoded command.
    command: Bytes,
    /// Number of branches that the same author settled immediately before this one for the same reason. There
    /// may be thousands, so they share a record.
    merged_count: u64,
}

impl AuditLog {
    /// Returns whether a decoded log is consistent.
    pub(super) fn is_valid(&self) -> bool {
        (self.latest.len() as u64..=MAX_COUNTER).contains(&self.count)
            && self.latest.len() <= MAX_RECORDS
            && self
                .latest
                .iter()
                .all(|record| record.merged_count <= MAX_COUNTER)
    }

    /// Records the command if it is an operator command.
    pub(super) fn note(&mut self, slot: Slot, at: UnixMillis, command: &Command) {
        if !is_operator_command(command) {
            return;
        }
        let merged_count = match (command, self.latest.back()) {
            (Command::Settle(_, audit_info), Some(last)) if last.is_settle_with(audit_info) => {
                last.merged_count + 1
            }
            _ => 0,
        };
        if merged_count > 0 {
            self.latest.pop_back();
        } else {
            self.count += 1;
        }
        if self.latest.len() == MAX_RECORDS {
            self.latest.pop_front();
        }
        self.latest.push_back(AuditRecord {
            slot,
            at,
            command: command.encode(),
            merged_count,
        });
    }

    /// Returns the records numbered below `before` (or all) with their numbers, newest first.
    pub fn page(&self, before: Option<u64>) -> impl Iterator<Item = (u64, &AuditRecord)> {
        let first = self.count + 1 - self.latest.len() as u64;
        let numbered = self.latest.iter().enumerate().rev();
        let numbered = numbered.map(move |(index, record)| (first + index as u64, record));
        numbered.skip_while(move |(number, _)| before.is_some_and(|before| *number >= before))
    }

    /// Returns the records of `slot`, which must be the last applied entry.
    pub(crate) fn in_last_entry(&self, slot: Slot) -> impl Iterator<Item = &AuditRecord> {
        self.latest
            .iter()
            .rev()
            .take_while(move |record| record.slot == slot)
    }
}

impl AuditRecord {
    fn is_settle_with(&self, audit_info: &AuditInfo) -> bool {
        matches!(Command::decode(&self.command), Ok(Command::Settle(_, own)) if own == *audit_info)
    }

    /// Returns a human-readable description: author, action and reason.
    #[must_use]
    pub fn text(&self) -> String {
        let unknown = || "a command that requires a newer binary".to_string();
        let Ok(command) = Command::decode(&self.command) else {
            return unknown();
        };
        let action = match &command {
            Command::Settle(branch, _) => match self.merged_count {
                0 => format!("marked the delivery to branch {branch} as settled"),
                count => format!("marked the deliveries to branch {branch} and {count} before it as settled"),
            },
            Command::Decide(Decide {
                gtid,
                proposal: Proposal::Abort { cause, .. },
                ..
            }) => {
                let author_and_reason = cause.text.split_once(": ");
                let (author, reason) = author_and_reason.unwrap_or(("an operator", &cause.text));
                return format!("{author} aborted {gtid}: {reason}");
            }
            Command::CommitLost(gtid, ..) => format!("committed {gtid}, whose outcome was lost in a restore"),
            Command::Loss(LossCommand::Resolve(gtid, outcome, _)) => match outcome {
                Outcome::Committed => format!("committed the held branches of {gtid}"),
                Outcome::Aborted => format!("rolled back the held branches of {gtid}"),
            },
            Command::Loss(LossCommand::Release(losses, _)) => {
                let describe = |(resource, span): &(_, _)| format!("database {resource} from {span}");
                let losses: Vec<String> = losses.iter().map(describe).collect();
                format!("accepted the lost commits of {}", losses.join(", and "))
            }
            Command::EndRestore(_) => "ended the restore".to_string(),
            Command::ConfirmClocks(time, _) => format!("confirmed the clocks at Unix time {} ms", time.0),
            Command::ChangeMembers(change, _) => {
                format!("{} replica {}", action_name(change), change.replica)
            }
            Command::Lead(replica, _) => format!("transferred leadership to replica {replica}"),
            Command::SetOwner(resource, owner, _) => format!("assigned database {resource} to {owner}"),
            Command::Locks(LockCommand::ForceRelease(take)) => {
                format!("force-released lock {}", take.name)
            }
            _ => return unknown(),
        };
        let audit_info = command.audit_info();
        audit_info.map_or_else(unknown, |AuditInfo { author, reason }| {
            format!("{author} {action}: {reason}")
        })
    }
}

fn action_name(change: &MembershipChange) -> &'static str {
    let is_voter = change.voters.contains(&change.replica);
    match change.incarnation {
        Some(_) if is_voter => "readmitted",
        Some(_) => "added",
        None if is_voter => "promoted",
        None => "removed",
    }
}

fn is_operator_command(command: &Command) -> bool {
    command.audit_info().is_some() || matches!(command, Command::Decide(decide) if is_operator_abort(decide))
}

pub(crate) fn is_operator_abort(decide: &Decide) -> bool {
    matches!(&decide.proposal, Proposal::Abort { cause, .. } if cause.kind == AbortKind::Operator)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;
    use synod_proto::ids::{CallId, ExecutionId, Gtid, ReplicaId};

    fn end(number: u64) -> Command {
        Command::EndRestore(AuditInfo::new("ada", number.to_string()))
    }

    /// J7: operator commands are logged with author and reason. Other commands add no audit record.
    #[test] // Covers J7.
    fn latest_audit_records_are_kept() {
        let mut log = AuditLog::default();
        let count = MAX_RECORDS as u64 + 2;
        for number in 1..=count {
            log.note(Slot(number), UnixMillis(5), &end(number));
            log.note(Slot(number), UnixMillis(5), &Command::Noop);
        }
        let page = |before| -> Vec<(u64, String)> {
            let page = log.page(before);
            page.map(|(number, record)| (number, record.text()))
                .take(2)
                .collect()
        };
        let text = |number| (number, format!("ada ended the restore: {number}"));
        assert_eq!(page(None), vec![text(count), text(count - 1)]);
        assert_eq!(page(Some(5)), vec![text(4), text(3)]);
        assert_eq!(page(Some(3)), vec![], "older records are evicted");
        assert_eq!(log.in_last_entry(Slot(count)).count(), 1);
        assert_eq!(log.in_last_entry(Slot(count + 1)).count(), 0);
    }

    /// `synod txn forget` settles thousands of branches with one reason. They share one record and evict no
    /// others.
    #[test]
    fn branches_settled_for_one_reason_share_a_record() {
        let mut log = AuditLog::default();
        let settle = |call, reason: &str| {
            let branch = Gtid::new(UnixMillis(5), [1; 10]).branch(CallId(call), ExecutionId(1));
            Command::Settle(branch, AuditInfo::new("ada", reason))
        };
        for (call, reason) in [(1, "burnt"), (2, "burnt"), (3, "burnt"), (4, "found")] {
            log.note(Slot(call), UnixMillis(5), &settle(call, reason));
        }
        let texts: Vec<String> = log.page(None).map(|(_, record)| record.text()).collect();
        assert_eq!(texts.len(), 2);
        assert!(texts[0].ends_with("as settled: found"));
        assert!(
            texts[1].ends_with("/0000000000000003/0000000000000001 and 2 before it as settled: burnt"),
            "{texts:?}"
        );
    }

    #[test]
    fn membership_change_is_named_after_its_subcommand() {
        let change = |incarnation, voters: &[u8], learners: &[u8]| MembershipChange {
            replica: ReplicaId(4),
            incarnation,
            voters: voters.iter().copied().map(ReplicaId).collect(),
            learners: learners.iter().copied().map(ReplicaId).collect(),
            addresses: [].into(),
        };
        let new = Some(synod_proto::ids::Incarnation([1; 16]));
        let changes = [
            change(new, &[1, 2, 3], &[4]),
            change(None, &[1, 2, 3, 4], &[]),
            change(None, &[1, 2, 3], &[]),
            change(new, &[1, 2, 4], &[]),
        ];
        assert_eq!(
            changes.each_ref().map(action_name),
            ["added", "promoted", "removed", "readmitted"]
        );
    }
}
