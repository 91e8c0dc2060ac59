//! The backlog of commits that previous leaders did not finish delivering. A new leader resumes them in
//! batches, newest first, because those include the branches that were in doubt when the last leader failed.
//! It redelivers to all branches, since the log does not record which branches of a commit have acknowledged.

use crate::leader::{LeaderContext, LeaderState};
use crate::state_machine::outcomes::{OutcomeRecord, RecordedOutcome};
use alloc::collections::BTreeSet;
use synod_proto::ids::Gtid;
use synod_proto::routing::RoutedBranch;

/// Number of commits resumed per heartbeat, which takes about 2 ms. New requests are served in between.
pub(crate) const RESUME_BATCH_SIZE: usize = 2048;

/// Cursor over the commits still to be resumed: the unfinished ones below a gtid, or initially all.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct DeliveryBacklog {
    below: Option<Gtid>,
    /// Commits to skip: they were committed under this leader or resumed out of order.
    known: BTreeSet<Gtid>,
}

impl DeliveryBacklog {
    pub(super) fn contains(&self, gtid: Gtid) -> bool {
        self.below.is_none_or(|below| gtid < below) && !self.known.contains(&gtid)
    }

    /// Excludes this commit from the backlog.
    pub(super) fn note_known(&mut self, gtid: Gtid) {
        if self.contains(gtid) {
            self.known.insert(gtid);
        }
    }
}

impl LeaderState {
    /// Puts all unfinished commits in the backlog when the leader starts serving.
    pub(in crate::leader) fn start_backlog(&mut self, cx: &mut LeaderContext<'_>) {
        self.deliveries.backlog = Some(DeliveryBacklog::default());
        self.resume_next_batch(cx);
    }

    pub(in crate::leader) fn resume_next_batch(&mut self, cx: &mut LeaderContext<'_>) {
        let Some(mut inherited) = self.deliveries.backlog.take() else {
            return;
        };
        let machine = cx.machine;
        let mut left = machine.outcomes().unfinished_below(inherited.below);
        for (gtid, record) in left.by_ref().take(RESUME_BATCH_SIZE) {
            inherited.below = Some(gtid);
            if !inherited.known.remove(&gtid) {
                self.resume(cx, gtid, record);
            }
        }
        if left.next().is_some() {
            self.deliveries.backlog = Some(inherited);
        }
    }

    /// Resumes a commit immediately if a request refers to it while it is in the backlog.
    pub(in crate::leader) fn resume_early(&mut self, cx: &mut LeaderContext<'_>, gtid: Gtid) {
        let outcomes = cx.machine.outcomes();
        if self.deliveries.is_in_backlog(gtid)
            && outcomes.is_unfinished(gtid)
            && let Some(record) = outcomes.record(gtid)
        {
            self.resume(cx, gtid, &record);
        }
    }

    fn resume(&mut self, cx: &mut LeaderContext<'_>, gtid: Gtid, record: &OutcomeRecord) {
        if let RecordedOutcome::Committed {
            branches, settled, ..
        } = &record.verdict
        {
            let unsettled = branches
                .iter()
                .filter(|named| !settled.contains(&(named.call, named.execution)));
            // The log has no routing hints.
            let unsettled = unsettled.cloned().map(|branch| RoutedBranch {
                branch,
                instance: None,
            });
            self.deliveries.add(gtid, unsettled, cx.now.monotonic, cx.effects);
            if !self.deliveries.is_open(gtid) {
                self.queue.push_delivered(gtid);
            }
        }
    }
}
