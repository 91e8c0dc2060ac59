//! What the history knows about one transaction, and how its parts are merged.

use super::{Label, SLOW_US, SpanKind, Timeline, TimelineSpan, TransactionReport};
use crate::auth::Identity;
use crate::database::Database;
use crate::deadlock::Cycle;
use crate::ids::{Gtid, UnixMillis};
use crate::session::{AbortCause, AbortKind, Outcome};
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

/// Maximum number of attempts that are shown for one request, and of records for one transaction.
/// `Participant::transaction` makes 20 attempts by default.
pub const MAX_ATTEMPTS: usize = 64;

/// Maximum number of lock waits in a record.
pub const MAX_LOCK_WAITS: usize = 8;

/// A transaction that is decided, or slow. It began at its gtid's timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HistoryRecord {
    pub gtid: Gtid,
    pub is_decided: bool,
    /// The number of branches in the commit record; 0 if there is none.
    pub branch_count: u32,
    /// The cause in the replicated log; `None` unless the transaction aborted.
    pub cause: Option<AbortCause>,
    /// The database of the branch that the cause names, if the leader knows it.
    pub cause_database: Option<Database>,
    /// The time of the decision, or else of the latest progress, by the leader's clock.
    pub recorded_at: UnixMillis,
    /// Microseconds from the begin until the leader could respond to the initiator, or so far. Without a report, it is
    /// the difference of two machines' clocks.
    pub duration_us: u64,
    /// The databases in the timeline and, after an abort, those that the leader knows a branch of.
    pub databases: Vec<Database>,
    /// The attempt that names this one as its previous attempt.
    pub next: Option<Gtid>,
    /// `None` if the initiator sent no readable report to this leader. The leader has named the databases in the
    /// timeline, and appended its own spans.
    pub report: Option<TransactionReport>,
    /// The sender of the report; `None` without TLS.
    pub reporter: Option<Identity>,
    /// In the order in which they were last seen.
    pub lock_waits: Vec<LockWait>,
    /// The latest deadlock in which the leader chose this transaction as the victim.
    pub deadlock: Option<Cycle>,
}

/// A branch's wait for a lock in its database.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LockWait {
    pub database: Database,
    pub blocker: Blocker,
    /// When the branch was last seen waiting, by the leader's clock.
    pub seen_at: UnixMillis,
}

/// The holder of a lock that a branch is waiting for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Blocker {
    /// A branch of this global transaction.
    Transaction(Gtid),
    /// Any other holder, as a phrase such as "the local session 4711".
    Other(String),
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Transaction(gtid) => write!(f, "the transaction {gtid}"),
            Self::Other(text) => f.write_str(text),
        }
    }
}

impl HistoryRecord {
    /// Returns `None` if the history knows no decision.
    #[must_use]
    pub fn outcome(&self) -> Option<Outcome> {
        self.is_decided.then_some(match self.cause {
            Some(_) => Outcome::Aborted,
            None => Outcome::Committed,
        })
    }

    #[must_use]
    pub fn labels(&self) -> &[Label] {
        self.report.as_ref().map_or(&[], |report| &report.labels)
    }

    /// Returns the report's timeline, if there is a report.
    #[must_use]
    pub fn timeline(&self) -> Option<&Timeline> {
        self.report.as_ref().map(|report| &report.timeline)
    }

    /// Returns whether the initiator has reported the end of its work. In an earlier report, a span without an error may
    /// still be running.
    #[must_use]
    pub fn has_final_report(&self) -> bool {
        let last = self.timeline().and_then(|timeline| timeline.spans.last());
        last.is_some_and(|last| last.kind == SpanKind::Decision)
    }

    /// Returns the gtid of the previous attempt.
    #[must_use]
    pub fn previous(&self) -> Option<Gtid> {
        self.report.as_ref()?.previous
    }

    /// Returns the microseconds since the first attempt began.
    #[must_use]
    pub fn total_us(&self) -> u64 {
        let earlier_us = self.report.as_ref().map_or(0, |one| one.earlier_attempts_us);
        self.duration_us.saturating_add(earlier_us)
    }

    /// See [`SLOW_US`].
    #[must_use]
    pub fn is_slow(&self) -> bool {
        self.total_us() >= SLOW_US
    }

    /// Returns the longest span that did not wait for another, and the branches that overlap it. Returns nothing if the
    /// initiator spent most of the time between spans.
    #[must_use]
    pub fn bottlenecks(&self) -> Vec<&TimelineSpan> {
        let timeline = self.timeline().filter(|one| one.covers_half_of(self.duration_us));
        timeline.map(Timeline::bottlenecks).unwrap_or_default()
    }

    /// Returns the failure behind a call that made the initiator abort, unless the cause already has its name and message.
    #[must_use]
    pub fn root_cause(&self) -> Option<&TimelineSpan> {
        let cause = self.cause.as_ref()?;
        let is_initiators = matches!(
            cause.kind,
            AbortKind::Requested | AbortKind::VotedAbort | AbortKind::RollbackOnly
        );
        let span = self.timeline()?.root_failure()?;
        let is_in_cause = cause.text.contains(span.error.as_deref()?) && cause.text.contains(&span.name);
        (is_initiators && !is_in_cause).then_some(span)
    }

    /// Notes an attempt that names this one as its previous attempt, unless another identity has reported this one.
    pub fn link_to(&mut self, next: Gtid, reporter: Option<&Identity>) {
        if self.report.is_none() || self.reporter.as_ref() == reporter {
            self.next.get_or_insert(next);
        }
    }

    /// Adds this to the records of the same transaction, of which there is one for each reporter.
    ///
    /// Any service that knows a gtid can report on it. A forged report becomes a further record under the forger's
    /// name, and cannot replace or hide the initiator's.
    pub fn merge_into(self, records: &mut Vec<Self>) {
        records.iter_mut().for_each(|known| known.learn_from(&self));
        let Some(first) = records.first() else {
            return records.push(self);
        };
        if self.report.is_none() {
            return;
        }
        let mut merged = Self {
            duration_us: self.duration_us,
            databases: self.databases,
            report: self.report,
            reporter: self.reporter,
            ..first.clone()
        };
        let is_own = |known: &Self| known.report.is_none() || known.reporter == merged.reporter;
        match records.iter().position(is_own) {
            Some(index) if merged.progress() >= records[index].progress() => {
                merged.add_databases(&records[index].databases);
                records[index] = merged;
            }
            None if records.len() < MAX_ATTEMPTS => records.push(merged),
            _ => {}
        }
    }

    /// Takes over what does not depend on the reporter.
    fn learn_from(&mut self, other: &Self) {
        self.branch_count = self.branch_count.max(other.branch_count);
        if !self.is_decided {
            self.is_decided = other.is_decided;
            self.cause.clone_from(&other.cause);
            self.cause_database.clone_from(&other.cause_database);
            self.recorded_at = other.recorded_at;
            if other.report.is_none() {
                self.duration_us = self.duration_us.max(other.duration_us);
            }
        }
        if other.report.is_none() {
            self.add_databases(&other.databases);
        }
        if other.deadlock.is_some() {
            self.deadlock.clone_from(&other.deadlock);
        }
        for wait in &other.lock_waits {
            let waits = &mut self.lock_waits;
            waits.retain(|known| (known.database.id, &known.blocker) != (wait.database.id, &wait.blocker));
            waits.push(wait.clone());
            waits.drain(..waits.len().saturating_sub(MAX_LOCK_WAITS));
        }
    }

    fn add_databases(&mut self, databases: &[Database]) {
        for database in databases {
            let is_new = self.databases.iter().all(|known| known.id != database.id);
            if is_new && self.databases.len() < crate::limits::MAX_BRANCHES {
                self.databases.push(database.clone());
            }
        }
    }

    /// Orders the reports of one sender: the one with its proposal is the last. Of a proposal that was sent again, the
    /// longest copy has the initiator's whole wait.
    fn progress(&self) -> Option<u64> {
        self.has_final_report().then_some(self.duration_us)
    }
}
