//! The audit log: what operators did by hand, and why. It outlives the log entries with the operators' commands.

use crate::paxos::Slot;
use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::{String, ToString};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synod_proto::command::{ChangeMembers, Command, Decide, Proposal};
use synod_proto::ids::UnixMillis;
use synod_proto::locks::Change;
use synod_proto::session::AbortKind;
use synod_proto::text::Signature;

const RECORD_COUNT_MAX: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AuditLog {
    /// How many records there have been.
    count: u64,
    latest: VecDeque<AuditRecord>,
}

/// What an operator did.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AuditRecord {
    /// The entry of the log that it came in, and that entry's stamp.
    pub slot: Slot,
    pub at: UnixMillis,
    /// The command, as the log has it.
    command: Bytes,
    /// How many branches directly before this one the same author settled for the same reason. There may be thousands:
    /// they share a record.
    alike_count: u64,
}

impl AuditLog {
    /// Records the command if it is an operator's.
    pub(super) fn note(&mut self, slot: Slot, at: UnixMillis, command: &Command) {
        if !is_operators(command) {
            return;
        }
        let alike_count = match (command, self.latest.back()) {
            (Command::Settle(_, signature), Some(last)) if last.settles_as(signature) => last.alike_count + 1,
            _ => 0,
        };
        if alike_count > 0 {
            self.latest.pop_back();
        } else {
            self.count += 1;
        }
        if self.latest.len() == RECORD_COUNT_MAX {
            self.latest.pop_front();
        }
        self.latest.push_back(AuditRecord {
            slot,
            at,
            command: command.encode(),
            alike_count,
        });
    }

    /// The records with a number below `before`, or all, the latest first, each with its number.
    pub fn page(&self, before: Option<u64>) -> impl Iterator<Item = (u64, &AuditRecord)> {
        let first = self.count + 1 - self.latest.len() as u64;
        let numbered = self.latest.iter().enumerate().rev();
        let numbered = numbered.map(move |(index, record)| (first + index as u64, record));
        numbered.skip_while(move |(number, _)| before.is_some_and(|before| *number >= before))
    }

    /// The records of this entry, which is the last one of the log.
    pub(crate) fn in_last_entry(&self, slot: Slot) -> impl Iterator<Item = &AuditRecord> {
        self.latest
            .iter()
            .rev()
            .take_while(move |record| record.slot == slot)
    }
}

impl AuditRecord {
    fn settles_as(&self, signature: &Signature) -> bool {
        matches!(Command::decode(&self.command), Ok(Command::Settle(_, own)) if own == *signature)
    }

    /// Who did what, and why.
    #[must_use]
    pub fn text(&self) -> String {
        let unknown = || "something that a newer program knows".to_string();
        let Ok(command) = Command::decode(&self.command) else {
            return unknown();
        };
        let did = match &command {
            Command::Settle(branch, _) => match self.alike_count {
                0 => format!("took the delivery to branch {branch} as settled"),
                count => format!("took the deliveries to branch {branch} and {count} before it as settled"),
            },
            Command::Decide(Decide {
                gtid,
                proposal: Proposal::Abort { cause, .. },
                ..
            }) => {
                let signed = cause.text.split_once(": ");
                let (author, reason) = signed.unwrap_or(("an operator", &cause.text));
                return format!("{author} aborted {gtid}: {reason}");
            }
            Command::CommitLost(gtid, ..) => format!("committed {gtid}, whose outcome a restore had lost"),
            Command::EndRestore(_) => "ended the restore".to_string(),
            Command::ConfirmClocks(time, _) => format!("confirmed the clocks at {} ms since 1970", time.0),
            Command::ChangeMembers(change, _) => format!("{} replica {}", verb_of(change), change.replica),
            Command::Lead(replica, _) => format!("had replica {replica} lead"),
            Command::Locks(Change::ForceRelease(take)) => {
                format!("took the lock {} from its holder", take.name)
            }
            _ => return unknown(),
        };
        let signature = command.signature();
        signature.map_or_else(unknown, |Signature { author, reason }| {
            format!("{author} {did}: {reason}")
        })
    }
}

fn verb_of(change: &ChangeMembers) -> &'static str {
    let is_voter = change.voters.contains(&change.replica);
    match change.incarnation {
        Some(_) if is_voter => "readmitted",
        Some(_) => "added",
        None if is_voter => "promoted",
        None => "removed",
    }
}

fn is_operators(command: &Command) -> bool {
    command.signature().is_some() || matches!(command, Command::Decide(decide) if is_operators_abort(decide))
}

pub(crate) fn is_operators_abort(decide: &Decide) -> bool {
    matches!(&decide.proposal, Proposal::Abort { cause, .. } if cause.kind == AbortKind::Operator)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;
    use alloc::vec::Vec;
    use synod_proto::ids::{CallId, ExecutionId, Gtid, ReplicaId};

    fn end(number: u64) -> Command {
        Command::EndRestore(Signature::new("ada", number.to_string()))
    }

    /// J7: "manual resolve verbs are log entries with author and reason"; what is not an operator's takes no room.
    #[test]
    fn j7_the_latest_words_of_operators_are_kept() {
        let mut log = AuditLog::default();
        let count = RECORD_COUNT_MAX as u64 + 2;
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
        assert_eq!(page(Some(3)), vec![], "older ones are gone");
        assert_eq!(log.in_last_entry(Slot(count)).count(), 1);
        assert_eq!(log.in_last_entry(Slot(count + 1)).count(), 0);
    }

    /// `synod txn forget` settles thousands of branches with one reason. They share one record, and push out no other.
    #[test]
    fn many_branches_that_are_settled_for_one_reason_are_one_word() {
        let mut log = AuditLog::default();
        let settle = |call, reason: &str| {
            let branch = Gtid::new(UnixMillis(5), [1; 10]).branch(CallId(call), ExecutionId(1));
            Command::Settle(branch, Signature::new("ada", reason))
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
    fn a_change_of_members_is_called_by_the_verb_that_made_it() {
        let change = |incarnation, voters: &[u8], learners: &[u8]| ChangeMembers {
            replica: ReplicaId(4),
            incarnation,
            voters: voters.iter().copied().map(ReplicaId).collect(),
            learners: learners.iter().copied().map(ReplicaId).collect(),
        };
        let new = Some(synod_proto::ids::Incarnation([1; 16]));
        let verbs = [
            change(new, &[1, 2, 3], &[4]),
            change(None, &[1, 2, 3, 4], &[]),
            change(None, &[1, 2, 3], &[]),
            change(new, &[1, 2, 4], &[]),
        ];
        assert_eq!(
            verbs.each_ref().map(verb_of),
            ["added", "promoted", "removed", "readmitted"]
        );
    }
}
