//! Background scrubbing: reads the log continuously to find corrupt records while other replicas still have
//! them.
//!
//! It reads at most 1 MB every 5 s, about 17 GB a day. Unreadable records are rewritten from memory or from
//! peers ([`repair`](crate::paxos::repair)). Each pass over the log also verifies the checkpoints, at 1 MB/s.

use super::Replica;
use super::catch_up::MAX_CATCH_UP_SLOTS;
use crate::effects::{CheckpointTask, Effects, Fetch, Notice, Unsynced};
use crate::paxos::Slot;
use crate::time::{Now, Timestamp};

/// Interval between two reads, in microseconds.
const SCRUB_INTERVAL_US: u64 = 5_000_000;

/// Progress of the scrubber.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Scrubber {
    read_up_to: Slot,
    /// End of the current pass, regardless of later decisions.
    round_up_to: Slot,
    /// `None` until the replica has started.
    next_at: Option<Timestamp>,
}

impl Replica {
    /// Issues the next read if it is due. Called at every step; heartbeats ensure that steps are frequent.
    pub(super) fn scrub(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        let next_at = *self
            .scrub
            .next_at
            .get_or_insert(now.monotonic.plus(SCRUB_INTERVAL_US));
        if now.monotonic < next_at || !self.is_writable() {
            return;
        }
        self.scrub.next_at = Some(now.monotonic.plus(SCRUB_INTERVAL_US));
        // Under load, slots are compacted faster than they are scrubbed.
        let compacted_up_to = self.acceptor.compacted_up_to();
        self.scrub.read_up_to = self.scrub.read_up_to.max(compacted_up_to);
        if self.scrub.read_up_to >= self.scrub.round_up_to {
            let decided_up_to = self.acceptor.meta().decided_up_to;
            (self.scrub.read_up_to, self.scrub.round_up_to) = (compacted_up_to, decided_up_to);
            if !core::mem::replace(&mut self.checkpoints.is_verifying, true) {
                effects.push_checkpoint_task(CheckpointTask::Verify);
            }
        }
        let (first, round_up_to) = (self.scrub.read_up_to.next(), self.scrub.round_up_to);
        if first <= round_up_to {
            effects.fetch(Fetch {
                to: self.config.replica,
                first,
                up_to: Slot(round_up_to.0.min(first.0 + MAX_CATCH_UP_SLOTS - 1)),
                is_for_repair: false,
            });
        }
    }

    /// Handles a scrub read that returned `count` slots from `first` on. Zero means that `first` is
    /// unreadable.
    pub(super) fn on_scrubbed(&mut self, first: Slot, count: usize, effects: &mut Effects<Unsynced>) {
        self.scrub.read_up_to = Slot(first.0 + (count as u64).max(1) - 1);
        if count > 0 || !self.is_writable() {
            return;
        }
        if self.acceptor.rewrite(first) {
            return effects.notice(Notice::SlotRepaired { slot: first });
        }
        self.start_repair(self.config.replica, first, effects);
    }
}
