//! The outcome register: a write-once cell per gtid, the heart of the coordinator.
//!
//! Invariant: a record never changes its outcome or its branches. An *unfinished* record is a commit with an
//! unacknowledged branch, and stays however old it is. Once all branches have acknowledged, it is *finished*, and
//! leaves when the watermark has passed its gtid. If an operator has given up one of them instead, it is *settled*, and
//! stays.

pub use super::record::{DeliveredBranch, Record, Verdict};

use super::Applied;
use super::lasting::Lasting;
use super::records::{self, Chapter, Records, merged};
use alloc::borrow::Cow;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::ops::Bound::{Excluded, Unbounded};
use serde::{Deserialize, Serialize};
use synod_proto::command::Proposal;
use synod_proto::ids::{BranchId, Gtid, UnixMillis};
use synod_proto::limits::CLOCK_SKEW_MS_MAX;
use synod_proto::session::{AbortCause, AbortKind, Decision, Selection};

/// A commit that waits for its databases takes the memory of so many finished ones: it is kept whole, here and among
/// the leader's deliveries. Settled commits are kept whole, too.
pub const WHOLE_ROOM: usize = 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Outcomes {
    watermark: UnixMillis,
    aborted_before: UnixMillis,
    lost: Option<Lost>,
    /// Nearly all records. In a checkpoint they follow the rest of the state.
    #[serde(skip)]
    pub(super) records: Records,
    /// Unfinished commits that the watermark has passed, or of which an operator has settled a branch.
    lasting: Lasting,
    /// Commits with a branch that never acknowledged and that an operator settled. They are delivered to no branch any
    /// more, and never forgotten: a branch whose database comes back after all must be told Committed, however late.
    settled: Lasting,
}

/// The transactions whose outcomes a restore may have lost: these were told to somebody after the backup was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lost {
    /// Those that began at this time or later,
    pub from: UnixMillis,
    /// and before this one; `None` until the log knows the time again.
    pub up_to: Option<UnixMillis>,
}

impl Lost {
    /// Whether the outcome of this transaction may be among them.
    #[must_use]
    pub fn may_hold(&self, gtid: Gtid) -> bool {
        let began_at = gtid.began_at();
        began_at >= self.from && self.up_to.is_none_or(|up_to| began_at < up_to)
    }
}

impl Outcomes {
    /// What an operator has still to settle, after a restore.
    #[must_use]
    pub fn lost(&self) -> Option<Lost> {
        self.lost
    }

    /// Whether it is not known yet up to when outcomes may be lost.
    pub(crate) fn is_loss_open(&self) -> bool {
        self.lost.is_some_and(|lost| lost.up_to.is_none())
    }

    /// Whether the transaction may have had an outcome that is lost: then only an operator may say that it is aborted.
    #[must_use]
    pub fn may_be_lost(&self, gtid: Gtid) -> bool {
        self.lost.is_some_and(|lost| lost.may_hold(gtid))
    }

    /// This state comes from a backup. Until an operator ends the restore, nothing expires whose outcome may be lost:
    /// without a record it would count as aborted.
    pub(super) fn begin_restored(&mut self) {
        let from = self.lost.map_or(self.watermark, |lost| lost.from);
        self.lost = Some(Lost { from, up_to: None });
    }

    /// The log knows the time again, from a quorum's clocks or an operator: what begins from now on loses no outcome.
    pub(super) fn end_of_loss(&mut self, now: UnixMillis) {
        if let Some(lost) = &mut self.lost {
            lost.up_to.get_or_insert(now.plus(CLOCK_SKEW_MS_MAX));
        }
    }

    /// Transactions whose outcome may be lost expire now, unless they have a record: a branch that asks is told
    /// Aborted, and an initiator Expired.
    pub(super) fn apply_end_restore(&mut self) -> Applied {
        if let Some(up_to) = self.lost.take().and_then(|lost| lost.up_to) {
            self.raise_watermark(up_to);
        }
        Applied::RestoreEnded
    }

    /// What began before this time is finished, or expired.
    #[must_use]
    pub fn watermark(&self) -> UnixMillis {
        self.watermark
    }

    #[must_use]
    pub fn is_below_watermark(&self, gtid: Gtid) -> bool {
        gtid.began_at() < self.watermark
    }

    /// What began before this time, and has no record, is aborted.
    #[must_use]
    pub fn aborted_before(&self) -> UnixMillis {
        self.aborted_before
    }

    /// What became of a transaction without a record (look that up first); `None` while it may still get a record.
    pub(crate) fn outcome_without_record(&self, gtid: Gtid) -> Option<Decision> {
        if self.may_be_lost(gtid) {
            return None;
        }
        if self.is_below_watermark(gtid) {
            return Some(Decision::Expired);
        }
        // Every record above the watermark is still here. So without a record, no other outcome was ever told.
        (gtid.began_at() < self.aborted_before).then(|| {
            let text = "the coordinator had no room for another outcome, and aborted what had none";
            Decision::Aborted(AbortCause::new(AbortKind::Deadline, text))
        })
    }

    /// The record of a gtid. A finished one is unpacked for it.
    #[must_use]
    pub fn record(&self, gtid: Gtid) -> Option<Cow<'_, Record>> {
        let whole = || self.lasting.get(gtid).or_else(|| self.settled.get(gtid));
        whole().map(Cow::Borrowed).or_else(|| self.records.get(gtid))
    }

    /// Commits with an unacknowledged branch, in the order of their gtids.
    pub fn unfinished(&self) -> impl Iterator<Item = (Gtid, &Record)> {
        self.unfinished_above(None)
    }

    pub fn unfinished_above(&self, after: Option<Gtid>) -> impl Iterator<Item = (Gtid, &Record)> {
        let bounds = (after.map_or(Unbounded, Excluded), Unbounded);
        let all = merged(
            self.records.unfinished_above(after),
            self.lasting.range(bounds),
            Gtid::lt,
        );
        all.map(|(gtid, record)| (*gtid, record))
    }

    /// The unfinished commits below `before`, the newest first.
    pub(crate) fn unfinished_below(&self, before: Option<Gtid>) -> impl Iterator<Item = (Gtid, &Record)> {
        let bounds = (Unbounded, before.map_or(Unbounded, Excluded));
        let all = merged(
            self.records.unfinished_below(before),
            self.lasting.range(bounds).rev(),
            Gtid::gt,
        );
        all.map(|(gtid, record)| (*gtid, record))
    }

    /// Whether the gtid is a commit with an unacknowledged branch.
    #[must_use]
    pub fn is_unfinished(&self, gtid: Gtid) -> bool {
        self.records.is_unfinished(gtid) || self.lasting.contains(gtid)
    }

    /// The selected records after `after` in their order, at most `count_max`.
    #[must_use]
    pub fn page(
        &self,
        after: Option<Gtid>,
        selection: Selection,
        count_max: usize,
    ) -> Vec<(Gtid, Cow<'_, Record>)> {
        let owned = |(gtid, record)| (gtid, Cow::Owned(record));
        match selection {
            Selection::Unfinished => {
                let unfinished = self.unfinished_above(after).take(count_max);
                let borrowed = |(gtid, record)| (gtid, Cow::Borrowed(record));
                unfinished.map(borrowed).collect()
            }
            // `lasting` and `settled` hold only commits.
            Selection::Aborted => {
                let aborted = self.records.aborted_below(after);
                aborted.take(count_max).map(owned).collect()
            }
            Selection::All => {
                let mut page: Vec<_> = self.records.below(after).take(count_max).map(owned).collect();
                for apart in [&self.lasting, &self.settled] {
                    let below = apart.range((Unbounded, after.map_or(Unbounded, Excluded)));
                    let borrowed = |(gtid, record): (&Gtid, _)| (*gtid, Cow::Borrowed(record));
                    page.extend(below.rev().take(count_max).map(borrowed));
                }
                page.sort_by_key(|(gtid, _)| Reverse(*gtid));
                page.truncate(count_max);
                page
            }
        }
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.records.count() + self.lasting.count() + self.settled.count()
    }

    #[must_use]
    pub fn unfinished_count(&self) -> usize {
        self.records.unfinished_count() + self.lasting.count()
    }

    /// How much room they take, in finished outcomes.
    #[must_use]
    pub fn room_taken(&self) -> usize {
        let whole_count = self.unfinished_count() + self.settled.count();
        self.count() + (WHOLE_ROOM - 1) * whole_count
    }

    /// By how many milliseconds `watermark` has to rise until the first records leave; `None` if none will.
    pub(crate) fn first_forgotten_in(&self, watermark: UnixMillis) -> Option<u64> {
        if self.lost.is_some() {
            return None;
        }
        self.records.first_forgotten_in(watermark)
    }

    /// Whether a watermark at this time would drop or move any record.
    pub(crate) fn would_forget_below(&self, watermark: UnixMillis) -> bool {
        self.records.would_forget_below(watermark)
    }

    /// Only this function makes records. If there is a record, or an outcome without one, the proposal changes nothing.
    pub(super) fn apply_decide(&mut self, gtid: Gtid, proposal: Proposal, now: UnixMillis) -> Applied {
        let outcome = |decision, first| Applied::Outcome {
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
        // Nearly every proposal is the first one: the search that adds its record is the only one.
        let added = match self.lasting.contains(gtid) || self.settled.contains(gtid) {
            true => Err(proposal),
            false => self
                .records
                .add(gtid, proposal, |proposal| Record::new(proposal, now)),
        };
        let Err(proposal) = added else {
            return outcome(proposed, true);
        };
        let record = self
            .record(gtid)
            .expect("only a record keeps a proposal from making one");
        outcome(record.decision_for(&proposal, &[]), false)
    }

    /// Every named branch of these commits has acknowledged, or an operator has settled it. No change if repeated, or
    /// if a record is gone.
    pub(super) fn apply_delivered(&mut self, gtids: &[Gtid]) -> Applied {
        for gtid in self.records.finish(gtids) {
            match self.lasting.remove(gtid) {
                Some(record) if record.is_settled() => self.settled.insert(gtid, record),
                Some(mut record) => {
                    record.deliver();
                    self.records.insert(gtid, record);
                }
                None => {}
            }
        }
        Applied::Nothing
    }

    /// An operator takes one branch as settled. Returns whether the branch is settled now: it was among the unfinished,
    /// or the same was said before and the answer got lost. The record finishes through `Delivered` like any
    /// other, once the leader knows of no branch left to tell.
    pub(super) fn settle(&mut self, branch: BranchId) -> bool {
        let key = (branch.call, branch.execution);
        if let Some(Record {
            verdict: Verdict::Committed { settled, .. },
            ..
        }) = self.settled.get(branch.gtid)
        {
            return settled.contains(&key);
        }
        if let Some(record) = self.records.take_unfinished(branch.gtid) {
            self.lasting.insert(branch.gtid, record);
        }
        let Some(Record {
            verdict: Verdict::Committed {
                branches, settled, ..
            },
            ..
        }) = self.lasting.get_mut(branch.gtid)
        else {
            return false;
        };
        let is_named = branches.iter().any(|named| (named.call, named.execution) == key);
        if is_named {
            settled.insert(key);
        }
        is_named
    }

    pub(super) fn apply_abort_before(&mut self, time: UnixMillis) -> Applied {
        self.aborted_before = self.aborted_before.max(time);
        Applied::Nothing
    }

    /// The watermark never falls here: only an operator sets it back. While outcomes may be lost, it stands still until
    /// it can pass all transactions that may have lost theirs.
    pub(super) fn raise_watermark(&mut self, watermark: UnixMillis) {
        if let Some(Lost { up_to, .. }) = self.lost {
            let has_passed = up_to.is_some_and(|up_to| watermark > up_to);
            if !has_passed {
                return;
            }
        }
        self.watermark = self.watermark.max(watermark);
    }

    /// What began before this time is finished, or expired, whatever a restore has lost.
    pub(crate) fn settled_before(&self) -> UnixMillis {
        self.lost.map_or(self.watermark, |lost| lost.from)
    }

    /// Sets back a watermark that clocks which were ahead had moved too far. Transactions that began below it counted
    /// as expired, and got no outcome. Those that begin from `now` on can get one again.
    pub(super) fn set_back(&mut self, now: UnixMillis) {
        self.watermark = now;
        self.aborted_before = self.aborted_before.min(now);
    }

    /// For a checkpoint: takes the unfinished commits below the watermark apart, as chapters that precede the others.
    /// They may be as many as all the rest. [`forget_passed`](Self::forget_passed) puts each back in its place.
    pub(super) fn apart(&self) -> (Self, impl Iterator<Item = Chapter>) {
        let first = records::first_above(self.watermark);
        // While outcomes may be lost, there are chapters below the watermark.
        let first = self.records.first().map_or(first, |kept| kept.min(first));
        let is_apart = move |(gtid, record): &(&Gtid, &Record)| **gtid < first && !record.is_settled();
        let all = || self.lasting.range((Unbounded, Unbounded));
        let others = all().filter(move |one| !is_apart(one));
        let rest = Self {
            lasting: others.map(|(gtid, record)| (*gtid, record.clone())).collect(),
            ..self.clone()
        };
        (rest, records::chapters_of(all().filter(is_apart)))
    }

    /// Drops finished records below the watermark. Unfinished and settled commits stay, however old. After a restore,
    /// so does everything that began before the end of the time in which outcomes may be lost.
    pub(super) fn forget_passed(&mut self) {
        let kept = self.lost.map(|lost| lost.up_to.unwrap_or(UnixMillis(u64::MAX)));
        let left = self
            .records
            .forget_below(self.watermark, kept.unwrap_or_default());
        left.into_iter().for_each(|records| self.lasting.add(records));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gtid(began_at: u64) -> Gtid {
        Gtid::new(UnixMillis(began_at), [1; 10])
    }

    fn abort(outcomes: &mut Outcomes, began_at: u64) {
        let cause = AbortCause::new(AbortKind::Requested, "");
        let branches = Vec::new();
        let proposal = Proposal::Abort { cause, branches };
        let applied = outcomes.apply_decide(gtid(began_at), proposal, UnixMillis(began_at));
        assert!(
            matches!(applied, Applied::Outcome { first: true, .. }),
            "{applied:?}"
        );
    }

    fn move_watermark(outcomes: &mut Outcomes, watermark: u64) {
        outcomes.raise_watermark(UnixMillis(watermark));
        outcomes.forget_passed();
    }

    /// T9: a restored cluster serves for days before an operator ends its restore.
    #[test]
    fn t9_only_what_may_be_lost_stays_until_the_end_of_a_restore() {
        let mut outcomes = Outcomes::default();
        move_watermark(&mut outcomes, 10_000);
        abort(&mut outcomes, 11_000);
        outcomes.begin_restored();
        outcomes.end_of_loss(UnixMillis(90_000));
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
        assert_eq!(outcomes.settled_before(), UnixMillis(10_000));
        outcomes.apply_end_restore();
        outcomes.forget_passed();
        assert_eq!(
            outcomes.outcome_without_record(gtid(50_000)),
            Some(Decision::Expired)
        );
        assert_eq!(outcomes.count(), 1);
    }
}
