//! Commits with unacknowledged branches: their retry schedule, and the requests that await their last
//! acknowledgement. Part of outcome delivery.

use super::window::{DeliveryTarget, DeliveryWindow};
use crate::effects::{Effects, Unsynced};
use crate::random::Random;
use crate::time::Timestamp;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use synod_proto::ids::{BranchId, Gtid, RequestId, SessionId};
use synod_proto::session::{Outcome, SessionResponse};

/// Initial backoff before a delivery is retried, in microseconds. It is long because a delivery is resent
/// immediately when its database's session reconnects; this timer only covers lost messages.
const MIN_RETRY_US: u64 = 1_000_000;
/// Maximum backoff, in microseconds. See [`MIN_RETRY_US`].
const MAX_RETRY_US: u64 = 30_000_000;

/// Backoff of a database's heuristic hazards, per hazard, in microseconds. Any service can commit branches that do
/// not exist, so their number must not determine the load on the database.
const RETRY_PER_HAZARD_US: u64 = 500_000;

const _: () = assert!(MIN_RETRY_US < MAX_RETRY_US);

/// Retries due within the same 2^16 us share a bucket, which is processed when the last is due. By then
/// nearly all are acknowledged, and skipping those is cheaper than removing each from an exact order.
const DUE_US_BITS: u32 = 16;

const _: () = assert!(1 << DUE_US_BITS < MIN_RETRY_US / 4);

/// A commit with unacknowledged branches. They are stored together, since they are few and are sent and
/// acknowledged together.
#[derive(Clone, Debug)]
pub(super) struct CommitDelivery {
    /// The unacknowledged branches. Never empty.
    pub(super) targets: Vec<DeliveryTarget>,
    /// Time of the next check, no later than the earliest `resend_at`. `None` if no delivery is in flight.
    pub(super) check_at: Option<Timestamp>,
}

impl CommitDelivery {
    pub(super) fn index_of(&self, branch: BranchId) -> Option<usize> {
        self.targets
            .iter()
            .position(|target| (target.call, target.execution) == (branch.call, branch.execution))
    }
}

/// Timer queue for delivery retries.
#[derive(Clone, Debug)]
pub(super) struct RetrySchedule {
    random: Random,
    /// Transactions by the due time of their bucket. Finished and rescheduled ones are removed lazily.
    due: BTreeMap<Timestamp, Vec<Gtid>>,
}

impl RetrySchedule {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            random: Random::new(seed),
            due: BTreeMap::new(),
        }
    }

    /// Takes the next bucket that is due. Most of its transactions have finished.
    pub(super) fn pop_due(&mut self, now: Timestamp) -> Option<Vec<Gtid>> {
        let first = self.due.first_entry()?;
        (*first.key() <= now).then(|| first.remove())
    }

    /// Schedules the next check of a transaction that has a delivery in flight.
    pub(super) fn reschedule(&mut self, gtid: Gtid, unfinished: &mut CommitDelivery) {
        if let Some(next) = unfinished.targets.iter().filter_map(|one| one.resend_at).min() {
            self.schedule_check(gtid, unfinished, next);
        }
    }

    /// Returns the retry time of a delivery sent now. Branches of one transaction share it where possible, so
    /// that one check suffices.
    fn retry_time(&mut self, unfinished: &CommitDelivery, ceiling: u64, now: Timestamp) -> Timestamp {
        let (earliest, latest) = (now.plus(ceiling / 2), now.plus(ceiling));
        unfinished
            .check_at
            .filter(|at| (earliest..=latest).contains(at))
            .unwrap_or_else(|| now.plus(self.random.between(ceiling / 2, ceiling)))
    }

    /// Sends a delivery through the database's next session and schedules the retry.
    pub(super) fn send(
        &mut self,
        unfinished: &mut CommitDelivery,
        index: usize,
        branch: BranchId,
        window: &DeliveryWindow,
        now: Timestamp,
        effects: &mut Effects<Unsynced>,
    ) {
        let attempts = unfinished.targets[index].attempts.saturating_add(1);
        let mut ceiling = (MIN_RETRY_US << attempts.min(5)).min(MAX_RETRY_US);
        if window.hazards.contains_key(&branch) {
            ceiling = ceiling.max(RETRY_PER_HAZARD_US * window.hazards.len() as u64);
        }
        let at = self.retry_time(unfinished, ceiling, now);
        self.schedule_check(branch.gtid, unfinished, at);
        let target = &mut unfinished.targets[index];
        let session = window
            .route(target.instance, target.attempts)
            .expect("a delivery is sent only if its database has a session");
        target.attempts = attempts;
        target.resend_at = Some(at);
        let response = SessionResponse::Deliver {
            branch,
            resource: target.resource,
            outcome: Outcome::Committed,
        };
        effects.respond(session, response);
    }

    /// Schedules a check of the transaction no later than `at`.
    fn schedule_check(&mut self, gtid: Gtid, unfinished: &mut CommitDelivery, at: Timestamp) {
        if unfinished.check_at.is_some_and(|set| set <= at) {
            return;
        }
        unfinished.check_at = Some(at);
        let all_due = Timestamp(((at.0 >> DUE_US_BITS) + 1) << DUE_US_BITS);
        self.due.entry(all_due).or_default().push(gtid);
    }
}

/// The requests that await a transaction's last acknowledgement, in arrival order. Usually only the
/// initiator's.
#[derive(Clone, Debug, Hash)]
pub(super) struct DeliveryWaiters {
    first: (SessionId, RequestId),
    others: Vec<(SessionId, RequestId)>,
}

impl DeliveryWaiters {
    pub(super) fn new(session: SessionId, request: RequestId) -> Self {
        Self {
            first: (session, request),
            others: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, session: SessionId, request: RequestId) {
        self.others.push((session, request));
    }

    pub(super) fn into_all(self) -> impl Iterator<Item = (SessionId, RequestId)> {
        core::iter::once(self.first).chain(self.others)
    }

    /// Retains the requests for which `is_kept` holds. Returns whether any remain.
    pub(super) fn retain(&mut self, is_kept: impl Fn((SessionId, RequestId)) -> bool) -> bool {
        self.others.retain(|one| is_kept(*one));
        if !is_kept(self.first) {
            if self.others.is_empty() {
                return false;
            }
            self.first = self.others.remove(0);
        }
        true
    }
}
