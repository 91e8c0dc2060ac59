//! Reservations, which keep another relay from repeating a run that is still in flight.
//!
//! The next holder of the lease would repeat a handler that is only slow. While its lease is offered or lost, a relay that
//! [reserves runs](super::RelayOptions::reserves_runs) therefore keeps postponing the first message of each run in flight, like
//! a visibility timeout in SQS. So does a relay that hands a partition over. Otherwise, a relay writes nothing for this.

use alloc::vec::Vec;
use core::time::Duration;
use synod_proto::time::Timestamp;

use super::{
    ActiveOperation, Failure, NO_RESULT, Operation, QueuedMessage, RESERVATION_RENEWAL_INTERVAL, ReadAhead,
    Relay, RelayResults, Run, RunId, Turn,
};

impl Run {
    pub(super) fn has_confirmed_reservation(&self) -> bool {
        self.reserve_at > self.sent_at
    }
}

impl Relay {
    pub(super) fn next_reservation_at(&self) -> Option<Timestamp> {
        if !self.options.reserves_runs && !self.options.is_shareable {
            return None;
        }
        let failing_at = self.failing_at();
        let runs = self.in_flight.values();
        let needed_at = runs
            .filter_map(|run| self.reservation_at(run, failing_at))
            .min()?;
        Some(needed_at.max(self.retry_at))
    }

    /// Returns when a run needs to be reserved next, unless a delivery comes first.
    fn reservation_at(&self, run: &Run, failing_at: Option<Timestamp>) -> Option<Timestamp> {
        if !self.options.reserves_runs {
            return run.is_handed_over.then_some(run.reserve_at);
        }
        if !self.assigned.contains(run.lane.partition) || run.reserve_at < self.yield_until {
            return Some(run.reserve_at);
        }
        let turn = self
            .turn
            .map(Turn::period)
            .filter(|period| run.reserve_at < period.end);
        let offered_at = turn
            .map(|period| period.start)
            .into_iter()
            .chain(failing_at)
            .min()?;
        Some(run.reserve_at.max(offered_at))
    }

    pub(super) fn reserve(&mut self, now: Timestamp) -> Operation {
        let mut results = RelayResults::default();
        let failing_at = self.failing_at();
        let is_due = |run: &Run| self.reservation_at(run, failing_at).is_some_and(|at| at <= now);
        let due = self.in_flight.iter().filter(|(_, run)| is_due(run));
        let reserved = Vec::from_iter(due.map(|(id, _)| *id));
        for id in &reserved {
            let run = self.in_flight.get_mut(id).expect("the run is in flight");
            run.is_reserved = true;
            let head = &run.lane.messages[0];
            // A probe's attempt stays counted until it has a result.
            let failed_count = head.failed_count.saturating_add(run.lane.is_probe.into());
            let reservation = Failure::reservation(head.delivery.attempt, failed_count, head.requeue_count);
            results.failed.push((head.row_id(), reservation));
        }
        self.read_ahead = ReadAhead::Off;
        self.operation = Some(ActiveOperation::Reserve(reserved));
        Operation::Write(results)
    }

    pub(super) fn on_reserved(&mut self, now: Timestamp, reserved: &[RunId]) {
        // The interval begins now, so that slow renewals leave time for the other operations.
        for id in reserved {
            if let Some(run) = self.in_flight.get_mut(id) {
                run.reserve_at = now.plus_duration(RESERVATION_RENEWAL_INTERVAL);
            }
        }
    }

    /// Makes an interrupted message due at once, so that the next probe can find it.
    pub(super) fn end_reservation(&mut self, message: &QueuedMessage) {
        let failure = Failure {
            attempt_count: message.delivery.attempt,
            failed_count: message.failed_count,
            reason: NO_RESULT.into(),
            retry_after: Some(Duration::ZERO),
            requeue_count: message.requeue_count,
        };
        self.results.failed.push((message.row_id(), failure));
    }
}
