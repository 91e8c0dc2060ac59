//! After a restore: what databases prove of the transactions whose outcome the backup did not hold.
//!
//! A prepared branch asks for an outcome that the restore has lost. Another database of the same transaction may have
//! committed its branch before the loss, and can prove that. The log no longer says which databases took part, so the
//! leader asks every connected database. No proof does not mean aborted: the database may have deleted its proof.

use super::inquiries::UNRESOLVED_COUNT_MAX;
use super::requests::invalid;
use super::{Context, Leadership};
use crate::machine::outcomes::Lost;
use crate::time::Timestamp;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use synod_proto::ids::{BranchId, Gtid, ResourceId};
use synod_proto::limits::{LIST_COUNT_MAX, PROVE_COUNT_MAX};
use synod_proto::session::{OpenRestore, Refusal, Response, UnheardDatabase};

const _: () = assert!(UNRESOLVED_COUNT_MAX <= PROVE_COUNT_MAX);

/// The least time between two questions to a database: right after a start, more and more branches inquire.
const PAUSE_US: u64 = 1_000_000;

/// How long a database may take to answer before it is asked again, through another session. Services with an older library do not answer.
const PATIENCE_US: u64 = 15_000_000;

/// How long after a leader began to serve every service that can reach it has found it, and has asked for its branches.
const GATHERING_US: u64 = 10_000_000;

#[derive(Clone, Debug)]
pub(super) struct Proofs {
    serving_since: Timestamp,
    /// The number of the last question: it rises with every further transaction that databases have to be asked about.
    question: u64,
    databases: BTreeMap<ResourceId, Asked>,
}

/// How far a database has been asked.
#[derive(Clone, Copy, Debug, Default)]
struct Asked {
    question: u64,
    answered: u64,
    at: Timestamp,
    count: usize,
}

/// For checkers: without the instants, and the counts that only choose a session.
impl Hash for Proofs {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.question.hash(state);
        for (id, asked) in &self.databases {
            (id, asked.question, asked.answered).hash(state);
        }
    }
}

impl Proofs {
    pub(super) fn new(now: Timestamp) -> Self {
        Self {
            serving_since: now,
            question: 1,
            databases: BTreeMap::new(),
        }
    }

    /// A branch has asked for an outcome that may be lost, the first of its transaction.
    pub(super) fn ask_for_more(&mut self) {
        self.question += 1;
    }

    pub(super) fn on_proved(&mut self, resource: ResourceId, question: u64) {
        if let Some(asked) = self.databases.get_mut(&resource) {
            asked.answered = asked.answered.max(question.min(asked.question));
        }
    }

    fn has_heard(&self, resource: ResourceId) -> bool {
        let asked = self.databases.get(&resource);
        asked.is_some_and(|asked| asked.answered == self.question)
    }

    /// Whether the database is to be asked now; and if so, how often it was before.
    fn take_due(&mut self, now: Timestamp, resource: ResourceId) -> Option<usize> {
        let asked = self.databases.entry(resource).or_default();
        let pause = match asked.question < self.question {
            true => PAUSE_US,
            false => PATIENCE_US,
        };
        let has_time = asked.count > 0 && now.since(asked.at) < pause;
        if asked.answered == self.question || has_time {
            return None;
        }
        (asked.question, asked.at) = (self.question, now);
        asked.count += 1;
        Some(asked.count - 1)
    }
}

impl Leadership {
    /// Asks every database that has not answered yet.
    pub(super) fn ask_for_proofs(&mut self, cx: &mut Context<'_>) {
        let outcomes = cx.machine.outcomes();
        if !self.is_serving || outcomes.lost().is_none() {
            return;
        }
        let mut due = Vec::new();
        for (resource, sessions) in self.deliveries.served() {
            if let Some(count) = self.proofs.take_due(cx.now.monotonic, resource) {
                due.push((resource, sessions[count % sessions.len()]));
            }
        }
        if due.is_empty() {
            return;
        }
        let undecided = self.inquiries.unresolved.gtids();
        let lost = undecided.filter(|gtid| outcomes.may_be_lost(*gtid) && outcomes.record(*gtid).is_none());
        let gtids: Vec<Gtid> = lost.collect();
        for (resource, session) in due {
            let prove = Response::Prove {
                resource,
                question: self.proofs.question,
                gtids: gtids.clone(),
            };
            cx.effects.tell(session, prove);
        }
    }

    /// A database acknowledges a commit that this leader does not deliver. Returns whether that proves a lost outcome.
    pub(super) fn note_proof(&mut self, cx: &Context<'_>, branch: BranchId, resource: ResourceId) -> bool {
        let outcomes = cx.machine.outcomes();
        outcomes.may_be_lost(branch.gtid)
            && outcomes.record(branch.gtid).is_none()
            && self.inquiries.unresolved.note_committed(branch, resource)
    }

    /// What an operator has to know to settle lost outcomes.
    pub(super) fn open_restore(&self, cx: &Context<'_>) -> Option<OpenRestore> {
        let Lost { from, up_to } = cx.machine.outcomes().lost()?;
        let databases = cx.machine.databases().all();
        let unheard = databases.filter(|database| !self.proofs.has_heard(database.id));
        let unheard = unheard.take(LIST_COUNT_MAX as usize);
        let unheard = unheard.map(|database| UnheardDatabase {
            is_connected: self.deliveries.is_served(database.id),
            database,
        });
        Some(OpenRestore {
            from,
            up_to,
            unheard: unheard.collect(),
        })
    }

    /// An operator's command settles the branches that have asked this leader, and none that ask later. So all of them
    /// must have had time to ask.
    pub(super) fn check_gathered(&self, cx: &Context<'_>) -> Result<(), Refusal> {
        if cx.now.monotonic.since(self.proofs.serving_since) >= GATHERING_US {
            return Ok(());
        }
        Err(invalid(
            "this leader is new, and services still tell it which branches wait: try again in ten seconds",
        ))
    }

    /// The end of a restore aborts what has no outcome. No database may have committed its part of that.
    pub(super) fn check_release(&self, cx: &Context<'_>) -> Result<(), Refusal> {
        if cx.machine.outcomes().is_loss_open() {
            return Err(invalid(
                "the clocks have to be confirmed first, so that the log knows up to when outcomes may be lost: look at `synod status`",
            ));
        }
        self.check_gathered(cx)?;
        match self.inquiries.unresolved.proven_count() {
            0 => Ok(()),
            count => Err(invalid(format!(
                "{count} transactions have committed in one database and wait in another: `synod restore check` shows them, and `synod txn \
                 resolve GTID --commit` settles each"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{PATIENCE_US, PAUSE_US, Proofs};
    use crate::leadership::inquiries::Unresolved;
    use crate::time::Timestamp;
    use alloc::vec::Vec;
    use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, ResourceId, UnixMillis};

    const STOCK: ResourceId = ResourceId([1; 16]);
    const ORDERS: ResourceId = ResourceId([2; 16]);

    /// One question at a time, about all that is known by then. Without an answer, another session is asked.
    #[test]
    fn a_database_is_asked_until_it_has_answered_the_last_question() {
        let mut proofs = Proofs::new(Timestamp(0));
        assert_eq!(proofs.take_due(Timestamp(0), STOCK), Some(0));
        proofs.ask_for_more();
        assert_eq!(proofs.take_due(Timestamp(PAUSE_US - 1), STOCK), None);
        assert_eq!(proofs.take_due(Timestamp(PAUSE_US), STOCK), Some(1));
        proofs.on_proved(STOCK, 1);
        assert!(!proofs.has_heard(STOCK), "that was the first one");
        let late = Timestamp(PAUSE_US + PATIENCE_US);
        assert_eq!(proofs.take_due(Timestamp(late.0 - 1), STOCK), None);
        assert_eq!(proofs.take_due(late, STOCK), Some(2));
        proofs.on_proved(STOCK, 2);
        assert!(proofs.has_heard(STOCK) && !proofs.has_heard(ORDERS));
        assert_eq!(proofs.take_due(Timestamp(u64::MAX), STOCK), None);
    }

    /// T2: a repeated call is a branch of its own, which no commit names beside the one that it counts.
    #[test]
    fn t2_of_a_call_that_has_committed_no_other_execution_is_committed() {
        let gtid = Gtid::new(UnixMillis(5), [1; 10]);
        let branch = |call, execution| BranchId {
            gtid,
            call: CallId(call),
            execution: ExecutionId(execution),
        };
        let mut unresolved = Unresolved::default();
        let now = UnixMillis(9);
        for waiting in [branch(1, 11), branch(2, 21)] {
            unresolved.note(now, UnixMillis(0), waiting, STOCK, now);
        }
        assert_eq!(
            (unresolved.proven_count(), unresolved.is_proven(gtid)),
            (0, false)
        );
        assert!(unresolved.note_committed(branch(1, 12), ORDERS));
        let named = unresolved.to_commit(gtid).into_iter();
        let calls: Vec<CallId> = named.map(|named| named.call).collect();
        assert_eq!((unresolved.proven_count(), calls), (1, [CallId(2)].into()));
        assert!(unresolved.note_committed(branch(2, 22), ORDERS));
        assert_eq!((unresolved.proven_count(), unresolved.is_proven(gtid)), (0, true));
    }
}
