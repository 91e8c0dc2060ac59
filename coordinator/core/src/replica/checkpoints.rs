//! Checkpoints: when a replica writes its state beside the log, and how it takes over the state of a peer whose log no
//! longer holds the entries that it lacks.
//!
//! The last two checkpoints are kept (after a takeover from a peer, only that one), and all entries of the log after
//! the older one. So the newer one may rot, and a peer that lags a little is sent entries, which are smaller than the
//! state. A peer that lags further is sent the checkpoint, piece by piece. The checkpoint replaces the peer's own state
//! only once all of it is on the peer's disk.

use super::{Checkpointed, Ignored, Kept, Replica, Role};
use crate::effects::{CheckpointTask, Effects, Notice, Unsynced};
use crate::entry::too_old;
use crate::machine::Machine;
use crate::paxos::{Message, Piece, Place, Slot};
use crate::time::Now;
use alloc::boxed::Box;
use alloc::string::String;
use synod_proto::ids::ReplicaId;
use synod_proto::version::ProtocolVersion;

/// How often one peer is asked for the same piece, before another peer is asked for its checkpoint. That takes 6 s, and more on a slow link.
const QUESTION_COUNT_MAX: u32 = 4;

/// An entry takes whole blocks of the disk, in bytes.
const BLOCK_BYTES: usize = 4 << 10;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Checkpoints {
    /// By how much the log has grown since the last one was begun, in bytes.
    grown_bytes: u64,
    /// The length of the last one that this process has written or taken over.
    last_bytes: u64,
    /// The newest one holds the state after this slot.
    pub(super) up_to: Slot,
    /// A checkpoint of the state after this slot is being written.
    under_way: Option<Slot>,
    /// Why the last one could not be written.
    pub(super) failure: Option<String>,
    taking: Option<Taking>,
    /// The next checkpoint is due at once: one on disk is damaged, or a peer needs it in place of an unreadable record.
    pub(super) is_wanted: bool,
    /// The checkpoints on disk are being verified.
    pub(super) is_verifying: bool,
}

/// How far a peer's checkpoint has come.
#[derive(Clone, Copy, Debug, Hash)]
enum Taking {
    /// The next piece is missing. Only `from` has it: others may write the same state in other bytes.
    Lacks {
        from: ReplicaId,
        place: Place,
        /// How often in a row it was asked for in vain.
        unanswered_count: u32,
    },
    /// A piece is being written. After the last one, the whole checkpoint is read. The next piece begins at `next`.
    Keeping { from: ReplicaId, next: Option<Place> },
}

impl Checkpoints {
    pub(super) fn on_applied(&mut self, value: &[u8]) {
        self.grown_bytes += value.len().next_multiple_of(BLOCK_BYTES) as u64;
    }

    fn is_due(&self, bytes_min: u64) -> bool {
        let is_free = self.under_way.is_none() && self.taking.is_none();
        // After a failure the next attempt comes sooner, since the log goes on growing until a checkpoint succeeds.
        let grown_bytes_min = match self.failure {
            Some(_) => bytes_min,
            None => bytes_min.max(self.last_bytes),
        };
        is_free && (self.is_wanted || self.grown_bytes >= grown_bytes_min)
    }

    /// Whether a piece is being written: there is nothing to ask for meanwhile.
    pub(super) fn is_keeping(&self) -> bool {
        matches!(self.taking, Some(Taking::Keeping { .. }))
    }

    /// What to ask if the slots above `above` are missing, and whom: `peer`, or the sender of an unfinished checkpoint.
    pub(super) fn question(&mut self, peer: ReplicaId, above: Slot) -> (ReplicaId, Message) {
        if let Some(Taking::Lacks {
            from,
            place,
            unanswered_count,
        }) = &mut self.taking
            && *unanswered_count < QUESTION_COUNT_MAX
        {
            *unanswered_count += 1;
            return (*from, Message::NextPiece(*place));
        }
        self.taking = None;
        (peer, Message::CatchUp { above })
    }

    /// Gives up the peer's checkpoint that is on its way.
    pub(super) fn let_go(&mut self) {
        self.taking = None;
    }

    /// A peer is gone. If it was sending its checkpoint, it is asked once more: perhaps only the connection broke.
    pub(super) fn on_peer_gone(&mut self, peer: ReplicaId) {
        if let Some(Taking::Lacks {
            from,
            unanswered_count,
            ..
        }) = &mut self.taking
            && *from == peer
        {
            *unanswered_count = QUESTION_COUNT_MAX - 1;
        }
    }
}

impl Replica {
    // ---- its own ----

    pub(super) fn make_checkpoint(&mut self, effects: &mut Effects<Unsynced>) {
        // A replica that found no readable checkpoint must first learn from its peers what its log no longer holds.
        let is_whole = self.machine.applied_up_to() >= self.acceptor.forgotten_up_to();
        let is_able = is_whole && !self.loading && self.is_writable() && self.cannot_apply.is_none();
        if is_able && self.checkpoints.is_due(self.config.limits.checkpoint_bytes_min) {
            self.checkpoints.under_way = Some(self.machine.applied_up_to());
            self.checkpoints.grown_bytes = 0;
            self.checkpoints.is_wanted = false;
            effects.send_on(CheckpointTask::Checkpoint(Box::new(self.machine.clone())));
        }
    }

    pub(super) fn on_checkpointed(
        &mut self,
        checkpointed: Result<Checkpointed, String>,
        effects: &mut Effects<Unsynced>,
    ) {
        let up_to = self.checkpoints.under_way.take();
        match checkpointed {
            Ok(Checkpointed {
                bytes,
                forgotten_up_to,
            }) => {
                self.checkpoints.up_to = up_to.unwrap_or(self.checkpoints.up_to);
                self.checkpoints.failure = None;
                self.checkpoints.last_bytes = bytes;
                self.forget(forgotten_up_to, effects);
            }
            Err(text) => self.checkpoints.failure = Some(text),
        }
    }

    /// A damaged checkpoint is replaced while the state still lies in memory.
    pub(super) fn on_verified(&mut self, is_sound: bool, effects: &mut Effects<Unsynced>) {
        self.checkpoints.is_verifying = false;
        if !is_sound && !self.checkpoints.is_wanted {
            self.checkpoints.is_wanted = true;
            effects.notice(Notice::CheckpointDamaged);
        }
    }

    /// Drops the slots up to this one: first in memory, so that nothing asks for them any more, and then on disk.
    fn forget(&mut self, up_to: Slot, effects: &mut Effects<Unsynced>) {
        self.acceptor.forget(up_to);
        self.recalls.retain(|slot, _| *slot > up_to);
        effects.give_up();
    }

    // ---- a peer's ----

    /// Sends a peer the next piece of a checkpoint, or the first one. A state that differs from the others' is not
    /// sent, since it would spread. A peer whose program is too old for the state is told so, or it would ask again and
    /// again.
    pub(super) fn send_piece(&mut self, to: ReplicaId, from: Option<Place>, effects: &mut Effects<Unsynced>) {
        let needed = self.machine.version();
        match self.state_differs {
            true => self.ignore(Ignored::NotWritable),
            false if self.peers.version(to).is_some_and(|known| known < needed) => {
                effects.send_early(to, Message::TooOld(needed));
            }
            false => effects.send_on(CheckpointTask::Read { to, from }),
        }
    }

    /// A peer's log no longer holds what this replica lacks, and this program is too old for the peer's state.
    pub(super) fn on_too_old(&mut self, needed: ProtocolVersion, effects: &mut Effects<Unsynced>) {
        let newest = self.config.newest_version;
        if needed <= newest || self.cannot_apply.is_some() {
            return self.ignore(Ignored::StaleAnswer);
        }
        let slot = self.machine.applied_up_to().next();
        self.stop_applying(slot, too_old(needed, newest), effects);
    }

    pub(super) fn on_next_piece(&mut self, from: ReplicaId, place: Place, effects: &mut Effects<Unsynced>) {
        if place.slot > self.acceptor.meta().decided_up_to {
            return self.ignore(Ignored::StaleSlot);
        }
        self.send_piece(from, Some(place), effects);
    }

    pub(super) fn on_piece(&mut self, from: ReplicaId, piece: Piece, effects: &mut Effects<Unsynced>) {
        if !self.is_writable() {
            return self.ignore(Ignored::NotWritable);
        }
        // A leader knows every decided slot, or has it in flight.
        let is_needed =
            piece.at.slot > self.acceptor.meta().decided_up_to && !matches!(self.role, Role::Leader(_));
        if !is_needed && !self.checkpoints.is_keeping() {
            // This replica has learned the missing entries in the meantime.
            self.checkpoints.let_go();
        }
        if !is_needed || self.checkpoints.under_way.is_some() {
            return self.ignore(Ignored::StaleSlot);
        }
        let is_first = piece.at.offset == 0;
        let is_next = match self.checkpoints.taking {
            Some(Taking::Keeping { .. }) => false,
            Some(Taking::Lacks {
                from: sender, place, ..
            }) if piece.at.slot == place.slot => (sender, place) == (from, piece.at),
            // A first piece begins anew: the checkpoint before is gone at its sender, or its sender is gone.
            Some(Taking::Lacks { .. }) | None => is_first,
        };
        if !is_next || piece.bytes.is_empty() {
            return self.ignore(Ignored::StaleAnswer);
        }
        if is_first {
            let slot = piece.at.slot;
            effects.notice(Notice::TakingOver { from, slot });
        }
        self.learner.piece_came();
        let next = piece.next();
        if next.is_none() {
            self.checkpoints.last_bytes = piece.length;
        }
        self.checkpoints.taking = Some(Taking::Keeping { from, next });
        effects.send_on(CheckpointTask::Keep(piece));
    }

    /// One piece at a time: however slow the disk is, no more lies in memory.
    pub(super) fn on_kept(&mut self, now: Now, kept: Kept, effects: &mut Effects<Unsynced>) {
        let taking = self.checkpoints.taking.take();
        match (kept, taking) {
            (Kept::Whole(machine), _) => self.take_over(now, *machine, effects),
            (
                Kept::Piece,
                Some(Taking::Keeping {
                    from,
                    next: Some(place),
                }),
            ) => {
                self.learner.asked(now.monotonic);
                effects.send_early(from, Message::NextPiece(place));
                self.checkpoints.taking = Some(Taking::Lacks {
                    from,
                    place,
                    unanswered_count: 0,
                });
            }
            // The checkpoint is of no use. Another peer's may be sound.
            (Kept::Nothing, _) => self.learner.answered_in_vain(),
            // The piece belongs to a checkpoint that was given up meanwhile.
            (Kept::Piece, _) => {}
        }
    }

    fn take_over(&mut self, now: Now, machine: Machine, effects: &mut Effects<Unsynced>) {
        let slot = machine.applied_up_to();
        if slot <= self.acceptor.meta().decided_up_to {
            // Entries came faster. The log gives up what lies before the checkpoint all the same.
            return self.forget(slot, effects);
        }
        if matches!(self.role, Role::Leader(_)) {
            self.step_down(
                now,
                "a checkpoint holds more than this replica has decided",
                effects,
            );
        }
        self.machine = machine;
        self.checkpoints.up_to = slot;
        self.checkpoints.failure = None;
        self.learner.answered();
        self.acceptor.install(slot);
        self.checkpoints.grown_bytes = 0;
        self.forget(slot, effects);
        if !self.state_differs {
            self.cannot_apply = None;
        }
        effects.notice(Notice::TookOver { slot });
        self.advance_known(effects);
        self.follow_members(now, effects);
        self.look_at_phase_one(now, effects);
    }
}
