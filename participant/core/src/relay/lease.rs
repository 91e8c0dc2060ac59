//! The relay's side of the queue's lease: when to offer it, what a change of it drops, and what is still in use.

use core::time::Duration;
use synod_proto::time::Timestamp;

use super::{ActiveOperation, Partitions, ReadAhead, Relay, YIELD_PAUSE};

/// A relay offers its lease after this long with failures and without a delivery.
const YIELD_AFTER: Duration = Duration::from_secs(2);

/// The same with runs in flight and without a delivery. It is longer, because the next holder repeats calls that may only be
/// slow.
pub(super) const YIELD_AFTER_SILENCE: Duration = Duration::from_secs(10);

impl Relay {
    pub(super) fn has_lease(&self) -> bool {
        !self.assigned.is_empty()
    }

    /// Returns the partitions in which another relay could now repeat one of this relay's messages.
    #[must_use]
    pub fn partitions_in_use(&self) -> Partitions {
        let runs = self.in_flight.values();
        let unreserved = runs.filter(|run| !run.has_confirmed_reservation());
        let sets = unreserved.map(|run| run.lane.partition);
        // An interrupted run leaves no result.
        let unwritten = (!self.results.is_empty()).then_some(self.unwritten);
        sets.chain(unwritten)
            .chain([self.assigned, self.writing])
            .collect()
    }

    /// Returns whether no message is in memory and no result is unwritten.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let is_writing = matches!(self.operation, Some(ActiveOperation::Write(_)));
        self.buffered_count == 0 && self.results.is_empty() && !is_writing
    }

    /// Returns whether the relay should offer its lease to other processes.
    #[must_use]
    pub fn is_failing(&self, now: Timestamp) -> bool {
        let is_others_turn = self.turn.is_some_and(|turn| turn.period().contains(&now));
        is_others_turn || now < self.yield_until || self.failing_at().is_some_and(|at| at <= now)
    }

    /// Returns when the relay will have failed or waited for too long, unless it delivers a message first.
    pub(super) fn failing_at(&self) -> Option<Timestamp> {
        let checking_since = match self.operation {
            Some(ActiveOperation::CheckSink { started_at }) => Some(started_at),
            _ => None,
        };
        let since = self.failing_since.or(checking_since);
        let waiting_since = self
            .in_flight
            .values()
            .next()
            .map(|run| run.sent_at.max(self.delivered_at));
        let after_failures = since.map(|since| since.plus_duration(YIELD_AFTER));
        let after_silence = waiting_since.map(|since| since.plus_duration(YIELD_AFTER_SILENCE));
        after_failures.into_iter().chain(after_silence).min()
    }

    /// The process has acquired or lost the queue's lease, or some of its partitions. The relay finishes the runs in flight,
    /// since a slow call that was cancelled at each change of the lease would never complete.
    pub fn on_assigned(&mut self, now: Timestamp, assigned: Partitions) {
        if core::mem::replace(&mut self.assigned, assigned) == assigned {
            return;
        }
        if let Some(turn) = &mut self.turn {
            turn.on_reassigned(now);
        }
        self.completions.forget_rows();
        let is_handover = self.options.is_shareable && !self.is_failing(now);
        for run in self.in_flight.values_mut() {
            run.is_handed_over = is_handover && !assigned.contains(run.lane.partition);
        }
        if let Some(probe) = self.probe.take_if(|probe| !assigned.contains(probe.partition)) {
            self.drop_unsent(&probe);
        }
        // A message may have crashed the previous holder, so the relay starts with a probe.
        (self.needs_check, self.window, self.suspect) = (true, 1, None);
        self.read_ahead = ReadAhead::Off;
        self.recheck_at = now.plus_duration(YIELD_PAUSE);
        self.drop_waiting();
        self.read_by(now);
    }
}
