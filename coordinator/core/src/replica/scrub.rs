//! Scrubbing: reads the log again and again, to find records that rot while the other replicas still have them.
//!
//! Every five seconds it reads a megabyte at most: some 17 GB a day. What it cannot read is written anew, from memory
//! or from the peers ([`recall`](crate::paxos::recall)). With each round through the log it also reads the checkpoints,
//! a megabyte a second.

use super::Replica;
use super::catching_up::CATCH_UP_SLOTS_MAX;
use crate::effects::{CheckpointTask, Effects, Fetch, Notice, Unsynced};
use crate::paxos::Slot;
use crate::time::{Now, Timestamp};

/// The pause between two reads, in microseconds.
const PAUSE_US: u64 = 5_000_000;

/// How far the scrub has come.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Scrub {
    read_up_to: Slot,
    /// Where this round ends, whatever is decided meanwhile.
    round_up_to: Slot,
    /// `None` until the replica has started.
    next_at: Option<Timestamp>,
}

impl Replica {
    /// Called at every step. Heartbeats make sure that steps are frequent.
    pub(super) fn scrub(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        let next_at = *self.scrub.next_at.get_or_insert(now.monotonic.plus(PAUSE_US));
        if now.monotonic < next_at || !self.is_writable() {
            return;
        }
        self.scrub.next_at = Some(now.monotonic.plus(PAUSE_US));
        // Under load the log drops slots faster than they are read.
        let forgotten_up_to = self.acceptor.forgotten_up_to();
        self.scrub.read_up_to = self.scrub.read_up_to.max(forgotten_up_to);
        if self.scrub.read_up_to >= self.scrub.round_up_to {
            let decided_up_to = self.acceptor.meta().decided_up_to;
            (self.scrub.read_up_to, self.scrub.round_up_to) = (forgotten_up_to, decided_up_to);
            if !core::mem::replace(&mut self.checkpoints.is_verifying, true) {
                effects.send_on(CheckpointTask::Verify);
            }
        }
        let (first, round_up_to) = (self.scrub.read_up_to.next(), self.scrub.round_up_to);
        if first <= round_up_to {
            effects.fetch(Fetch {
                to: self.config.replica,
                first,
                up_to: Slot(round_up_to.0.min(first.0 + CATCH_UP_SLOTS_MAX - 1)),
                is_for_recall: false,
            });
        }
    }

    /// `count` slots from `first` on could be read. If there are none, the first is lost.
    pub(super) fn on_scrubbed(&mut self, first: Slot, count: usize, effects: &mut Effects<Unsynced>) {
        self.scrub.read_up_to = Slot(first.0 + (count as u64).max(1) - 1);
        if count > 0 || !self.is_writable() {
            return;
        }
        if self.acceptor.rewrite(first) {
            return effects.notice(Notice::Restored { slot: first });
        }
        self.recall(self.config.replica, first, effects);
    }
}
