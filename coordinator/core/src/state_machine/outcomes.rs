//! Transaction outcomes: one write-once register per gtid. The first proposal in the log wins.
//!
//! Invariant: a record's outcome and branches never change. An *unfinished* record is a commit with an
//! unacknowledged branch, and is retained regardless of age. Once all branches have acknowledged, it is
//! *finished*, and is dropped when the watermark passes its gtid. If an operator stopped waiting for a branch
//! instead, the record is *settled*, and is retained.

pub use super::record::{DeliveredBranch, OutcomeRecord, RecordedOutcome};

use super::ApplyResult;
use super::outcome_table::{self, OutcomeTable, TimeBucket, merged};
use super::retained::RetainedRecords;
use alloc::borrow::Cow;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::ops::Bound::{Excluded, Unbounded};
use serde::{Deserialize, Serialize};
use synod_proto::command::Proposal;
use synod_proto::ids::{BranchId, Gtid, UnixMillis};
use synod_proto::limits::MAX_CLOCK_SKEW_MS;
use synod_proto::session::{AbortCause, AbortKind, Decision, TransactionFilter};

/// Memory cost of an unfinished commit, in finished records. It is stored uncompressed, both here and in the
/// leader's delivery state. Settled commits are also uncompressed.
pub const UNCOMPRESSED_WEIGHT: usize = 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct OutcomeState {
    watermark: UnixMillis,
    aborted_before: UnixMillis,
    lost: Option<LostRange>,
    /// Nearly all records. In a checkpoint, they follow the rest of the state.
    #[serde(skip)]
    pub(super) records: OutcomeTable,
    /// Unfinished commits that are below the watermark or have a settled branch.
    retained: RetainedRecords,
    /// Commits with an unacknowledged branch that an operator settled. They are no longer delivered and are
    /// never dropped: if the database does come back, its branch must still learn that it committed.
    settled: RetainedRecords,
}

/// The range of start times of transactions whose outcomes a restore may have lost, because they were
/// reported after the backup was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LostRange {
    /// Start of the range, inclusive.
    pub from: UnixMillis,
    /// End of the range, exclusive. `None` until log time is established again.
    pub up_to: Option<UnixMillis>,
}

impl LostRange {
    /// Returns whether the transaction began within the range.
    #[must_use]
    pub fn contains(&self, gtid: Gtid) -> bool {
        let began_at = gtid.began_at();
        began_at >= self.from && self.up_to.is_none_or(|up_to| began_at < up_to)
    }
}

impl OutcomeState {
    /// Returns the range of outcomes that an operator still has to resolve after a restore.
    #[must_use]
    pub fn lost(&self) -> Option<LostRange> {
        self.lost
    }

    /// Returns whether the end of the lost range is still unknown.
    pub(crate) fn is_loss_open(&self) -> bool {
        self.lost.is_some_and(|lost| lost.up_to.is_none())
    }

    /// Returns whether the transaction's outcome may have been lost. If so, only an operator may abort it.
    #[must_use]
    pub fn may_be_lost(&self, gtid: Gtid) -> bool {
        self.lost.is_some_and(|lost| lost.contains(gtid))
    }

    /// Marks the state as restored from a backup. Until an operator ends the restore, no transaction in the
    /// lost range expires, since it would count as aborted without a record.
    pub(super) fn begin_restored(&mut self) {
        let from = self.lost.map_or(self.watermark, |lost| lost.from);
        self.lost = Some(LostRange { from, up_to: None });
    }

    /// Closes the lost range once a quorum's clocks or an operator have established the time. Later
    /// transactions are unaffected by the restore.
    pub(super) fn close_lost_range(&mut self, now: UnixMillis) {
        if let Some(lost) = &mut self.lost {
            lost.up_to.get_or_insert(now.plus(MAX_CLOCK_SKEW_MS));
        }
    }

    /// Ends the restore. Transactions in the lost range expire unless they have a record: an inquiring branch
    /// gets `Aborted`, and an initiator `Expired`.
    pub(super) fn apply_end_restore(&mut self) -> ApplyResult {
        if let Some(up_to) = self.lost.take().and_then(|lost| lost.up_to) {
            self.raise_watermark(up_to);
        }
        ApplyResult::RestoreEnded
    }

    /// Returns the watermark. Transactions that began before it are finished or expired.
    #[must_use]
    pub fn watermark(&self) -> UnixMillis {
        self.watermark
    }

    #[must_use]
    pub fn is_below_watermark(&self, gtid: Gtid) -> bool {
        gtid.began_at() < self.watermark
    }

    /// Returns the bulk abort cutoff. Transactions that began before it and have no record are aborted.
    #[must_use]
    pub fn aborted_before(&self) -> UnixMillis {
        self.aborted_before
    }

    /// Returns the outcome of a transaction without a record, or `None` if it may still get one. The caller
    /// must look up the record first.
    pub(crate) fn outcome_without_record(&self, gtid: Gtid) -> Option<Decision> {
        if self.may_be_lost(gtid) {
            return None;
        }
        if self.is_below_watermark(gtid) {
            return Some(Decision::Expired);
        }
        // All records above the watermark are still present, so no other outcome was ever reported for this
        // one.
        (gtid.began_at() < self.aborted_before).then(|| {
            let text = "the outcome table was full, so the coordinator aborted undecided transactions";
            Decision::Aborted(AbortCause::new(AbortKind::Deadline, text))
        })
    }

    /// Returns the record of a gtid, decompressing it if it is finished.
    #[must_use]
    pub fn record(&self, gtid: Gtid) -> Option<Cow<'_, OutcomeRecord>> {
        let whole = || self.retained.get(gtid).or_else(|| self.settled.get(gtid));
        whole().map(Cow::Borrowed).or_else(|| self.records.get(gtid))
    }

    /// Returns the commits with an unacknowledged branch, in gtid order.
    pub fn unfinished(&self) -> impl Iterator<Item = (Gtid, &OutcomeRecord)> {
        self.unfinished_above(None)
    }

    pub fn unfinished_above(&self, after: Option<Gtid>) -> impl Iterator<Item = (Gtid, &OutcomeRecord)> {
        let bounds = (after.map_or(Unbounded, Excluded), Unbounded);
        let all = merged(
            self.records.unfinished_above(after),
            self.retained.range(bounds),
            Gtid::lt,
        );
        all.map(|(gtid, record)| (*gtid, record))
    }

    /// Returns the unfinished commits below `before`, newest first.
    pub(crate) fn unfinished_below(
        &self,
        before: Option<Gtid>,
    ) -> impl Iterator<Item = (Gtid, &OutcomeRecord)> {
        let bounds = (Unbounded, before.map_or(Unbounded, Excluded));
        let all = merged(
            self.records.unfinished_below(before),
            self.retained.range(bounds).rev(),
            Gtid::gt,
        );
        all.map(|(gtid, record)| (*gtid, record))
    }

    /// Returns whether the gtid is a commit with an unacknowledged branch.
    #[must_use]
    pub fn is_unfinished(&self, gtid: Gtid) -> bool {
        self.records.is_unfinished(gtid) || self.retained.contains(gtid)
    }

    /// Returns up to `max_count` selected records that follow `after` in list order.
    #[must_use]
    pub fn page(
        &self,
        after: Option<Gtid>,
        selection: TransactionFilter,
        max_count: usize,
    ) -> Vec<(Gtid, Cow<'_, OutcomeRecord>)> {
        let owned = |(gtid, record)| (gtid, Cow::Owned(record));
        match selection {
            TransactionFilter::Unfinished => {
                let unfinished = self.unfinished_above(after).take(max_count);
                let borrowed = |(gtid, record)| (gtid, Cow::Borrowed(record));
                unfinished.map(borrowed).collect()
            }
            // `retained` and `settled` hold only commits.
            TransactionFilter::Aborted => {
                let aborted = self.records.aborted_below(after);
                aborted.take(max_count).map(owned).collect()
            }
            TransactionFilter::All => {
                let mut page: Vec<_> = self.records.below(after).take(max_count).map(owned).collect();
                for records in [&self.retained, &self.settled] {
                    let below = records.range((Unbounded, after.map_or(Unbounded, Excluded)));
                    let borrowed = |(gtid, record): (&Gtid, _)| (*gtid, Cow::Borrowed(record));
                    page.extend(below.rev().take(max_count).map(borrowed));
                }
                page.sort_by_key(|(gtid, _)| Reverse(*gtid));
                page.truncate(max_count);
                page
            }
        }
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.records.count() + self.retained.count() + self.settled.count()
    }

    #[must_use]
    pub fn unfinished_count(&self) -> usize {
        self.records.unfinished_count() + self.retained.count()
    }

    /// Returns the capacity in use, in units of finished records.
    #[must_use]
    pub fn used_capacity(&self) -> usize {
        let uncompressed_count = self.unfinished_count() + self.settled.count();
        self.count() + (UNCOMPRESSED_WEIGHT - 1) * uncompressed_count
    }

    /// Returns how far `watermark` must advance before the first records are dropped, in milliseconds, or
    /// `None` if none will be.
    pub(crate) fn next_expiry_in(&self, watermark: UnixMillis) -> Option<u64> {
        if self.lost.is_some() {
            return None;
        }
        self.records.next_expiry_in(watermark)
    }

    /// Returns whether this watermark would drop or move any record.
    pub(crate) fn would_expire_below(&self, watermark: UnixMillis) -> bool {
        self.records.would_expire_below(watermark)
    }

    /// Applies a proposal; the only place where records are created. Has no effect if the transaction already
    /// has an outcome, with or without a record.
    pub(super) fn apply_decide(&mut self, gtid: Gtid, proposal: Proposal, now: UnixMillis) -> ApplyResult {
        let outcome = |decision, first| ApplyResult::Outcome {
            gtid,
            decision,
            first,
        };
        if let Some(decision) = self.outcome_without_record(gtid)
            && self.record(gtid).is_none()
        {
            return outcome(decision, false);
        }
        let proposed = match &proposal {
            Proposal::Commit { .. } => Decision::Committed,
            Proposal::Abort { cause, .. } => Decision::Aborted(cause.clone()),
        };
        // Nearly every proposal is the first, so the lookup that inserts the record is the only one.
        let added = match self.retained.contains(gtid) || self.settled.contains(gtid) {
            true => Err(proposal),
            false => self
                .records
                .add(gtid, proposal, |proposal| OutcomeRecord::new(proposal, now)),
        };
        let Err(proposal) = added else {
            return outcome(proposed, true);
        };
        let record = self
            .record(gtid)
            .expect("insertion fails only if a record exists");
        outcome(record.decision_for(&proposal, &[]), false)
    }

    /// Marks these commits as delivered: all their branches are acknowledged or settled. Idempotent, and
    /// ignores missing records.
    pub(super) fn apply_delivered(&mut self, gtids: &[Gtid]) -> ApplyResult {
        for gtid in self.records.finish(gtids) {
            match self.retained.remove(gtid) {
                Some(record) if record.is_settled() => self.settled.insert(gtid, record),
                Some(mut record) => {
                    record.mark_delivered();
                    self.records.insert(gtid, record);
                }
                None => {}
            }
        }
        ApplyResult::Nothing
    }

    /// Settles one branch on an operator's command. Returns `true` if it belongs to an unfinished commit or
    /// was already settled (a retry). The record finishes through `Delivered` as usual, once the leader has
    /// no branch left to deliver to.
    pub(super) fn settle(&mut self, branch: BranchId) -> bool {
        let key = (branch.call, branch.execution);
        if let Some(OutcomeRecord {
            verdict: RecordedOutcome::Committed { settled, .. },
            ..
        }) = self.settled.get(branch.gtid)
        {
            return settled.contains(&key);
        }
        if let Some(record) = self.records.take_unfinished(branch.gtid) {
            self.retained.insert(branch.gtid, record);
        }
        let Some(OutcomeRecord {
            verdict: RecordedOutcome::Committed {
                branches, settled, ..
            },
            ..
        }) = self.retained.get_mut(branch.gtid)
        else {
            return false;
        };
        let is_named = branches.iter().any(|named| (named.call, named.execution) == key);
        if is_named {
            settled.insert(key);
        }
        is_named
    }

    pub(super) fn apply_abort_before(&mut self, time: UnixMillis) -> ApplyResult {
        self.aborted_before = self.aborted_before.max(time);
        ApplyResult::Nothing
    }

    /// Advances the watermark; only an operator can move it back. While outcomes may be lost, it does not
    /// move until it can pass the whole lost range.
    pub(super) fn raise_watermark(&mut self, watermark: UnixMillis) {
        if let Some(LostRange { up_to, .. }) = self.lost {
            let has_passed = up_to.is_some_and(|up_to| watermark > up_to);
            if !has_passed {
                return;
            }
        }
        self.watermark = self.watermark.max(watermark);
    }

    /// Returns the time before which transactions are finished or expired, even if a restore lost outcomes.
    pub(crate) fn finished_before(&self) -> UnixMillis {
        self.lost.map_or(self.watermark, |lost| lost.from)
    }

    /// Moves back a watermark that fast clocks advanced too far. Transactions that began below it were
    /// expired without an outcome; those that begin from `now` on can be decided again.
    pub(super) fn rewind_watermark(&mut self, now: UnixMillis) {
        self.watermark = now;
        self.aborted_before = self.aborted_before.min(now);
    }

    /// Splits off the unfinished commits below the watermark for a checkpoint, as time buckets that precede
    /// the others. They may be as numerous as all other records. [`drop_expired`](Self::drop_expired) moves
    /// them back.
    pub(super) fn split_for_checkpoint(&self) -> (Self, impl Iterator<Item = TimeBucket>) {
        let first = outcome_table::first_above(self.watermark);
        // While outcomes may be lost, there are time buckets below the watermark.
        let first = self.records.first().map_or(first, |kept| kept.min(first));
        let is_apart = move |(gtid, record): &(&Gtid, &OutcomeRecord)| **gtid < first && !record.is_settled();
        let all = || self.retained.range((Unbounded, Unbounded));
        let others = all().filter(move |one| !is_apart(one));
        let rest = Self {
            retained: others.map(|(gtid, record)| (*gtid, record.clone())).collect(),
            ..self.clone()
        };
        (rest, outcome_table::buckets_of(all().filter(is_apart)))
    }

    /// Returns whether the records outside the outcome table are valid, after decoding.
    pub(super) fn is_valid(&self) -> bool {
        let all = (Unbounded, Unbounded);
        let mut records = self.retained.range(all).chain(self.settled.range(all));
        records.all(|(_, record)| record.is_valid_uncompressed())
    }

    /// Drops finished records below the watermark. Unfinished and settled commits are retained regardless of
    /// age. After a restore, so is everything that began before the end of the lost range.
    pub(super) fn drop_expired(&mut self) {
        let kept = self.lost.map(|lost| lost.up_to.unwrap_or(UnixMillis(u64::MAX)));
        let left = self
            .records
            .expire_below(self.watermark, kept.unwrap_or_default());
        left.into_iter().for_each(|records| self.retained.add(records));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gtid(began_at: u64) -> Gtid {
        Gtid::new(UnixMillis(began_at), [1; 10])
    }

    fn abort(outcomes: &mut OutcomeState, began_at: u64) {
        let cause = AbortCause::new(AbortKind::Requested, "");
        let branches = Vec::new();
        let proposal = Proposal::Abort { cause, branches };
        let applied = outcomes.apply_decide(gtid(began_at), proposal, UnixMillis(began_at));
        assert!(
            matches!(applied, ApplyResult::Outcome { first: true, .. }),
            "{applied:?}"
        );
    }

    fn move_watermark(outcomes: &mut OutcomeState, watermark: u64) {
        outcomes.raise_watermark(UnixMillis(watermark));
        outcomes.drop_expired();
    }

    /// T9: a restored cluster may serve for days before an operator ends the restore.
    #[test] // Covers T9.
    fn only_the_lost_range_is_retained_until_the_restore_ends() {
        let mut outcomes = OutcomeState::default();
        move_watermark(&mut outcomes, 10_000);
        abort(&mut outcomes, 11_000);
        outcomes.begin_restored();
        outcomes.close_lost_range(UnixMillis(90_000));
        for began_at in [99_000, 101_000, 300_000] {
            abort(&mut outcomes, began_at);
        }
        move_watermark(&mut outcomes, 50_000);
        assert_eq!((outcomes.watermark(), outcomes.count()), (UnixMillis(10_000), 4));
        move_watermark(&mut outcomes, 200_000);
        let is_there = |began_at| outcomes.record(gtid(began_at)).is_some();
        assert_eq!(
            [11_000, 99_000, 101_000, 300_000].map(is_there),
            [true, true, false, true]
        );
        let without_record = |began_at| outcomes.outcome_without_record(gtid(began_at));
        assert_eq!(without_record(50_000), None);
        assert_eq!(without_record(101_000), Some(Decision::Expired));
        assert_eq!(outcomes.finished_before(), UnixMillis(10_000));
        outcomes.apply_end_restore();
        outcomes.drop_expired();
        assert_eq!(
            outcomes.outcome_without_record(gtid(50_000)),
            Some(Decision::Expired)
        );
        assert_eq!(outcomes.count(), 1);
    }
}
