//! Recovery of outcomes that were decided after the backup from which the cluster was restored.
//!
//! An in-doubt branch inquires about an outcome that the restore lost. Another database in the same
//! transaction may have committed its branch before the loss, and has a commit marker to prove it. The log no
//! longer records which databases took part, so the leader queries every connected database. A missing marker
//! does not imply an abort: the database may have deleted it.
//!
//! The same query finds proofs for the held branches of a restored database (T34), and contradictions of an operator's
//! aborts (T35).

use super::contradictions::is_presumed_aborted;
use super::inquiries::MAX_UNRESOLVED;
use super::rejections::invalid;
use super::{LeaderContext, LeaderState};
use crate::state_machine::outcomes::LostRange;
use crate::time::Timestamp;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use synod_proto::ids::{BranchId, Gtid, ResourceId};
use synod_proto::limits::{MAX_PAGE_SIZE, MAX_PROVE_GTIDS};
use synod_proto::loss::PendingLosses;
use synod_proto::session::{PendingRestore, Rejection, SessionResponse, UnreportedDatabase};

const _: () = assert!(MAX_UNRESOLVED <= MAX_PROVE_GTIDS);

/// Minimum interval between two queries to a database. Right after a start, new inquiries keep arriving.
const MIN_QUERY_INTERVAL_US: u64 = 1_000_000;

/// Timeout after which a database is queried again through another session. Services with an older library do
/// not respond.
const QUERY_TIMEOUT_US: u64 = 15_000_000;

/// Time after a leader starts serving by which every service that can reach it has reconnected and inquired
/// about its branches.
const INQUIRY_GRACE_US: u64 = 10_000_000;

#[derive(Clone, Debug)]
pub(super) struct RestoreRecovery {
    serving_since: Timestamp,
    /// Id of the current query. It increases with each further transaction that databases must be asked
    /// about.
    query_id: u64,
    databases: BTreeMap<ResourceId, QueryProgress>,
}

/// Query progress of one database.
#[derive(Clone, Copy, Debug, Default)]
struct QueryProgress {
    query_id: u64,
    completed_query_id: u64,
    at: Timestamp,
    count: usize,
}

/// For the model checker: excludes instants and the counters that only select a session.
impl Hash for RestoreRecovery {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.query_id.hash(state);
        for (id, progress) in &self.databases {
            (id, progress.query_id, progress.completed_query_id).hash(state);
        }
    }
}

impl RestoreRecovery {
    pub(super) fn new(now: Timestamp) -> Self {
        Self {
            serving_since: now,
            query_id: 1,
            databases: BTreeMap::new(),
        }
    }

    /// Starts a new query, because a branch inquired about another transaction whose outcome may be lost.
    pub(super) fn start_new_query(&mut self) {
        self.query_id += 1;
    }

    pub(super) fn on_proved(&mut self, resource: ResourceId, query_id: u64) {
        if let Some(progress) = self.databases.get_mut(&resource) {
            progress.completed_query_id = progress.completed_query_id.max(query_id.min(progress.query_id));
        }
    }

    fn has_responded(&self, resource: ResourceId) -> bool {
        let progress = self.databases.get(&resource);
        progress.is_some_and(|progress| progress.completed_query_id == self.query_id)
    }

    /// Returns the number of earlier attempts if the database is due for a query.
    fn take_due(&mut self, now: Timestamp, resource: ResourceId) -> Option<usize> {
        let progress = self.databases.entry(resource).or_default();
        let pause = match progress.query_id < self.query_id {
            true => MIN_QUERY_INTERVAL_US,
            false => QUERY_TIMEOUT_US,
        };
        let has_time = progress.count > 0 && now.since(progress.at) < pause;
        if progress.completed_query_id == self.query_id || has_time {
            return None;
        }
        (progress.query_id, progress.at) = (self.query_id, now);
        progress.count += 1;
        Some(progress.count - 1)
    }
}

impl LeaderState {
    /// Queries every database that has not responded to the current query.
    pub(super) fn query_commit_markers(&mut self, cx: &mut LeaderContext<'_>) {
        let outcomes = cx.machine.outcomes();
        let presumed_aborts = || cx.machine.losses().presumed_aborts(cx.machine.timestamp());
        let has_question =
            outcomes.lost().is_some() || !self.losses.is_empty() || presumed_aborts().next().is_some();
        if !self.is_serving || !has_question {
            return;
        }
        let mut due = Vec::new();
        for (resource, sessions) in self.deliveries.served() {
            if let Some(count) = self.restore_recovery.take_due(cx.now.monotonic, resource) {
                due.push((resource, sessions[count % sessions.len()]));
            }
        }
        if due.is_empty() {
            return;
        }
        let undecided = self.inquiries.unresolved.gtids();
        let lost = undecided.filter(|gtid| outcomes.may_be_lost(*gtid) && outcomes.record(*gtid).is_none());
        let gtids = lost.chain(self.losses.gtids()).chain(presumed_aborts());
        let gtids: Vec<Gtid> = gtids.take(MAX_PROVE_GTIDS).collect();
        for (resource, session) in due {
            let prove = SessionResponse::Prove {
                resource,
                query_id: self.restore_recovery.query_id,
                gtids: gtids.clone(),
            };
            cx.effects.respond(session, prove);
        }
    }

    /// Handles an acknowledgement as evidence of a commit. Returns whether it concerns a transaction that waits after a restore,
    /// or that an operator has aborted then.
    pub(super) fn note_proof(
        &mut self,
        cx: &mut LeaderContext<'_>,
        branch: BranchId,
        resource: ResourceId,
    ) -> bool {
        if is_presumed_aborted(cx.machine, branch.gtid) {
            return self.note_contradiction(cx, branch, resource);
        }
        let outcomes = cx.machine.outcomes();
        let is_held = self.losses.note_committed(branch, resource);
        let is_lost = outcomes.may_be_lost(branch.gtid)
            && outcomes.record(branch.gtid).is_none()
            && self.inquiries.unresolved.note_committed(branch, resource);
        is_held || is_lost
    }

    /// Returns the information that an operator needs to resolve lost outcomes.
    pub(super) fn open_restore(&self, cx: &LeaderContext<'_>) -> Option<PendingRestore> {
        let LostRange { from, up_to } = cx.machine.outcomes().lost()?;
        let unreported = self.unreported(cx);
        Some(PendingRestore {
            from,
            up_to,
            unreported,
        })
    }

    /// Returns the information that an operator needs to resolve held branches.
    pub(super) fn open_losses(&self, cx: &LeaderContext<'_>) -> Option<PendingLosses> {
        (!self.losses.is_empty()).then(|| PendingLosses {
            losses: self.losses.list(cx.machine),
            unreported: self.unreported(cx),
        })
    }

    fn unreported(&self, cx: &LeaderContext<'_>) -> Vec<UnreportedDatabase> {
        let databases = cx.machine.databases().all();
        let unresponsive = databases.filter(|database| !self.restore_recovery.has_responded(database.id));
        let unresponsive = unresponsive.take(MAX_PAGE_SIZE as usize);
        let unresponsive = unresponsive.map(|database| UnreportedDatabase {
            is_connected: !self.deliveries.sessions_of(database.id).is_empty(),
            database,
        });
        unresponsive.collect()
    }

    /// Checks that branches have had time to inquire. An operator command resolves only those that have
    /// already inquired at this leader.
    pub(super) fn check_inquiry_grace_elapsed(&self, cx: &LeaderContext<'_>) -> Result<(), Rejection> {
        if cx.now.monotonic.since(self.restore_recovery.serving_since) >= INQUIRY_GRACE_US {
            return Ok(());
        }
        Err(invalid(
            "the leader was just elected and services are still reporting in-doubt branches; retry in \
             10 s",
        ))
    }

    /// Checks that an operator may abort a transaction that has no record, or its held branches. Proofs are not in the log, so a new
    /// leader must first have had time to collect them again.
    pub(super) fn check_operator_abort(&self, cx: &LeaderContext<'_>, gtid: Gtid) -> Result<(), Rejection> {
        if self.inquiries.unresolved.is_proven(gtid) || self.losses.is_proven(gtid) {
            return Err(invalid(format!(
                "{gtid} has already committed in another database; use `--commit` to commit its in-doubt \
                 branches"
            )));
        }
        if cx.machine.outcomes().may_be_lost(gtid) {
            self.check_inquiry_grace_elapsed(cx)?;
        }
        Ok(())
    }

    /// Checks that the restore can end. Ending it aborts all undecided transactions, so none may be committed
    /// in any database.
    pub(super) fn check_release(&self, cx: &LeaderContext<'_>) -> Result<(), Rejection> {
        if cx.machine.outcomes().is_loss_open() {
            return Err(invalid(
                "confirm the clocks first, which determines up to when outcomes may be lost; see \
                 `synod status`",
            ));
        }
        self.check_inquiry_grace_elapsed(cx)?;
        match self.inquiries.unresolved.proven_count() {
            0 => Ok(()),
            count => Err(invalid(format!(
                "{count} transactions are committed in one database and in doubt in another; list them \
                 with `synod restore check` and resolve each with `synod txn resolve GTID --commit`"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MIN_QUERY_INTERVAL_US, QUERY_TIMEOUT_US, RestoreRecovery};
    use crate::leader::inquiries::UnresolvedTransactions;
    use crate::time::Timestamp;
    use alloc::vec::Vec;
    use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, ResourceId, UnixMillis};

    const STOCK: ResourceId = ResourceId([1; 16]);
    const ORDERS: ResourceId = ResourceId([2; 16]);

    /// One query at a time covers all transactions known by then. After a timeout, another session is
    /// queried.
    #[test]
    fn database_is_queried_until_it_responds_to_the_latest_query() {
        let mut recovery = RestoreRecovery::new(Timestamp(0));
        assert_eq!(recovery.take_due(Timestamp(0), STOCK), Some(0));
        recovery.start_new_query();
        assert_eq!(
            recovery.take_due(Timestamp(MIN_QUERY_INTERVAL_US - 1), STOCK),
            None
        );
        assert_eq!(
            recovery.take_due(Timestamp(MIN_QUERY_INTERVAL_US), STOCK),
            Some(1)
        );
        recovery.on_proved(STOCK, 1);
        assert!(
            !recovery.has_responded(STOCK),
            "only the first query was answered"
        );
        let late = Timestamp(MIN_QUERY_INTERVAL_US + QUERY_TIMEOUT_US);
        assert_eq!(recovery.take_due(Timestamp(late.0 - 1), STOCK), None);
        assert_eq!(recovery.take_due(late, STOCK), Some(2));
        recovery.on_proved(STOCK, 2);
        assert!(recovery.has_responded(STOCK) && !recovery.has_responded(ORDERS));
        assert_eq!(recovery.take_due(Timestamp(u64::MAX), STOCK), None);
    }

    /// T2: a retried call is a separate branch, and a commit never includes two executions of one call.
    #[test] // Covers T2.
    fn other_executions_of_a_committed_call_are_not_committed() {
        let gtid = Gtid::new(UnixMillis(5), [1; 10]);
        let branch = |call, execution| BranchId {
            gtid,
            call: CallId(call),
            execution: ExecutionId(execution),
        };
        let mut unresolved = UnresolvedTransactions::default();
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
