//! Decides which failures count against a message, so that it never becomes a dead letter for another's failure (T37).
//!
//! **Outages.** A handler whose dependency is down often reports an ordinary error. So a rejection is free while another key is
//! failing too, unless a message was delivered since this one last failed. A message that has failed both before and after such a
//! delivery is *suspect*, and suspects do not excuse each other. A timeout always counts.
//!
//! **Turns.** In a rollout, only the new version may understand a message. So the relay of a local sink offers its lease now and
//! then while a message keeps failing, and postpones the message's last attempt until another instance could have taken over.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;
use synod_proto::ids::Sequence;
use synod_proto::message::{SendError, SendErrorKind};
use synod_proto::time::Timestamp;

use super::{Failure, NO_RESULT, QueuedMessage, Relay, UNAVAILABLE_PAUSE, YIELD_ATTEMPT, YIELD_PERIOD};

/// Maximum number of failed messages that a relay remembers. It judges any other as if this were its first failure.
const MAX_REMEMBERED_COUNT: usize = 4096;

/// A failure shows for this many of the longest backoffs that its key is failing. An operator may have discarded the message
/// since, or other relays may have made the later attempts.
const EVIDENCE_BACKOFF_COUNT: u32 = 5;
const MIN_EVIDENCE_AGE: Duration = Duration::from_secs(60);

/// The lease is offered for this long before and after the time of a postponed attempt. It covers the holder's next renewal,
/// another process's next claim, and the holder's noticing that.
const TURN_MARGIN: Duration = Duration::from_secs(5);

/// The time between two turns. Each one interrupts the relay, so a stream of bad messages must not cause many.
const TURN_INTERVAL: Duration = Duration::from_secs(45);

/// What a relay remembers of its recent results.
#[derive(Clone, Debug, Default)]
pub(super) struct FailureHistory {
    /// Number of runs that have delivered a message.
    success_count: u64,
    failed: BTreeMap<Sequence, RememberedFailure>,
    /// The last two messages that have failed since the last success, each with its time. They have different keys, because a
    /// message that is retried holds back its key.
    latest: Vec<(Sequence, Timestamp)>,
    /// The last such message that is not suspect.
    latest_unsuspected: Option<(Sequence, Timestamp)>,
}

#[derive(Clone, Copy, Debug)]
struct RememberedFailure {
    /// The [`FailureHistory::success_count`] at that time.
    success_count: u64,
    is_suspect: bool,
    /// The failure has left the message one attempt, which another instance should make.
    needs_turn: bool,
}

impl FailureHistory {
    pub(super) fn on_delivered(&mut self, first: Sequence) {
        self.success_count += 1;
        self.latest.clear();
        self.latest_unsuspected = None;
        self.failed.remove(&first);
    }

    /// Returns whether a message's failure is probably that of a dependency. Failures before `since` are ignored.
    fn suggests_outage(&self, sequence: Sequence, since: Timestamp) -> bool {
        let is_evidence =
            |&(other, failed_at): &(Sequence, Timestamp)| other != sequence && failed_at >= since;
        match self.failed.get(&sequence) {
            Some(previous) if previous.success_count < self.success_count => false,
            Some(previous) if previous.is_suspect => self.latest_unsuspected.iter().any(is_evidence),
            _ => self.latest.iter().any(is_evidence),
        }
    }

    fn on_retried(&mut self, now: Timestamp, sequence: Sequence, needs_turn: bool) {
        let previous = self.failed.get(&sequence);
        let is_suspect = previous.is_some_and(|own| own.is_suspect || own.success_count < self.success_count);
        self.forget(sequence);
        if self.failed.len() == MAX_REMEMBERED_COUNT {
            self.failed.pop_first();
        }
        let failure = RememberedFailure {
            success_count: self.success_count,
            is_suspect,
            needs_turn,
        };
        self.failed.insert(sequence, failure);
        self.latest.insert(0, (sequence, now));
        self.latest.truncate(2);
        if !is_suspect {
            self.latest_unsuspected = Some((sequence, now));
        }
    }

    fn forget(&mut self, sequence: Sequence) {
        self.failed.remove(&sequence);
        self.latest.retain(|(other, _)| *other != sequence);
        self.latest_unsuspected.take_if(|(other, _)| *other == sequence);
    }

    fn take_need_for_turn(&mut self, sequence: Sequence) -> bool {
        let failure = self.failed.get_mut(&sequence);
        failure.is_some_and(|failure| core::mem::take(&mut failure.needs_turn))
    }
}

/// A period in which a healthy relay offers its lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    /// Its middle, when the attempts that wait for it are due.
    due_at: Timestamp,
    /// Whether another relay has taken partitions. If none has, there is probably none, and another turn costs little.
    was_taken: bool,
}

impl Turn {
    pub(super) fn period(self) -> Range<Timestamp> {
        before(self.due_at, TURN_MARGIN)..self.due_at.plus_duration(TURN_MARGIN)
    }

    pub(super) fn on_reassigned(&mut self, now: Timestamp) {
        self.was_taken |= self.period().contains(&now);
    }

    fn at(due_at: Timestamp) -> Self {
        Self {
            due_at,
            was_taken: false,
        }
    }
}

impl Relay {
    pub(super) fn on_send_error(&mut self, now: Timestamp, message: &QueuedMessage, error: SendError) {
        if error.kind != SendErrorKind::Permanent {
            self.failing_since.get_or_insert(now);
        }
        match error.kind {
            SendErrorKind::Unavailable => self.on_unavailable(now, message, error),
            SendErrorKind::Interrupted => {
                (self.needs_check, self.window) = (true, 1);
                self.read_by(now);
                self.drop_waiting();
            }
            SendErrorKind::Rejected => self.on_rejected(now, message, error),
            SendErrorKind::Permanent => self.record_dead_letter(message, error.reason),
        }
    }

    /// Postpones a message's last attempt if another instance should make it. Returns whether it has.
    pub(super) fn postpone_for_turn(&mut self, now: Timestamp, message: &QueuedMessage) -> bool {
        if !self.history.take_need_for_turn(message.sequence) {
            return false;
        }
        let earliest = now.plus_duration(TURN_MARGIN);
        let turn = match self.turn {
            Some(planned) if now < planned.due_at => planned,
            Some(past) if past.was_taken => Turn::at(earliest.max(past.due_at.plus_duration(TURN_INTERVAL))),
            _ => Turn::at(earliest),
        };
        self.turn = Some(turn);
        let postponement = message.postponement(String::new(), turn.due_at.duration_since(now));
        self.results.failed.push((message.row_id(), postponement));
        true
    }

    pub(super) fn record_no_result(&mut self, message: &QueuedMessage) {
        let delay = self.backoff(message);
        let failed_count = message.failed_count.saturating_add(1);
        self.record_failure(message, failed_count, NO_RESULT.into(), Some(delay));
    }

    fn on_unavailable(&mut self, now: Timestamp, message: &QueuedMessage, error: SendError) {
        if message.delivery.attempt >= YIELD_ATTEMPT {
            self.yield_until = self.yield_until.max(now.plus_duration(YIELD_PERIOD));
        }
        self.needs_check = true;
        self.pause_reads(now, UNAVAILABLE_PAUSE);
        self.history.on_retried(now, message.sequence, false);
        let delay = self
            .backoff(message)
            .min(error.max_backoff.unwrap_or(Duration::MAX));
        self.record_failure(message, message.failed_count, error.reason, Some(delay));
    }

    fn on_rejected(&mut self, now: Timestamp, message: &QueuedMessage, error: SendError) {
        let max_age = self.options.max_backoff.saturating_mul(EVIDENCE_BACKOFF_COUNT);
        let since = before(now, max_age.max(MIN_EVIDENCE_AGE));
        let counts = error.is_timeout || !self.history.suggests_outage(message.sequence, since);
        let failed_count = message.failed_count.saturating_add(counts.into());
        let attempts_left = self.options.max_attempts.saturating_sub(failed_count);
        if counts && attempts_left == 0 {
            return self.record_dead_letter(message, error.reason);
        }
        let may_suit_other_instance = counts && self.options.is_shareable;
        let needs_turn = may_suit_other_instance && attempts_left == 1;
        self.history.on_retried(now, message.sequence, needs_turn);
        // With several old instances, one turn would rarely reach a new one.
        let is_turn_due = self
            .turn
            .is_none_or(|past| past.due_at.plus_duration(TURN_INTERVAL) <= now);
        if may_suit_other_instance && failed_count >= YIELD_ATTEMPT && is_turn_due {
            self.turn = Some(Turn::at(now.plus_duration(TURN_MARGIN)));
        }
        let delay = self.backoff(message);
        self.record_failure(message, failed_count, error.reason, Some(delay));
    }

    fn record_dead_letter(&mut self, message: &QueuedMessage, reason: String) {
        self.history.forget(message.sequence);
        self.record_failure(message, message.failed_count.saturating_add(1), reason, None);
    }

    fn backoff(&mut self, message: &QueuedMessage) -> Duration {
        let (first, max) = (self.options.initial_backoff, self.options.max_backoff);
        self.random
            .backoff(message.delivery.attempt.saturating_sub(1), first, max)
    }

    fn record_failure(
        &mut self,
        message: &QueuedMessage,
        failed_count: u32,
        reason: String,
        retry_after: Option<Duration>,
    ) {
        let failure = Failure {
            attempt_count: message.delivery.attempt,
            failed_count,
            reason: match reason.is_empty() {
                true => "the error has no message".into(),
                false => reason,
            },
            retry_after,
            requeue_count: message.requeue_count,
        };
        self.results.failed.push((message.row_id(), failure));
    }
}

fn before(time: Timestamp, duration: Duration) -> Timestamp {
    let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
    Timestamp(time.0.saturating_sub(micros))
}
