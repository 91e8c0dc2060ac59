//! Checkpoints and snapshot transfer: when a replica writes a checkpoint of its state, and how it installs a
//! peer's when the entries that it lacks have been compacted.
//!
//! The last two checkpoints are kept (only one after installing a snapshot), along with all log entries after
//! the older. The newer one can thus be lost to corruption, and a slightly lagging peer receives entries,
//! which are smaller than the state. A peer that lags further receives the checkpoint in chunks, and replaces
//! its own state only once the whole checkpoint is on its disk.

use super::{IgnoreReason, PaxosRole, Replica, StoreChunkResult, WrittenCheckpoint};
use crate::effects::{CheckpointTask, Effects, Notice, Unsynced};
use crate::entry::too_old;
use crate::paxos::{CheckpointChunk, CheckpointPosition, PeerMessage, Slot};
use crate::state_machine::StateMachine;
use crate::time::Now;
use alloc::boxed::Box;
use alloc::string::String;
use synod_proto::ids::ReplicaId;
use synod_proto::version::ProtocolVersion;

/// Number of requests for the same chunk before switching to another peer's checkpoint. That takes 6 s, or
/// more on a slow connection.
const MAX_CHUNK_ATTEMPTS: u32 = 4;

/// Disk block size, in bytes. An entry occupies whole blocks.
const BLOCK_BYTES: usize = 4 << 10;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct CheckpointState {
    /// Log growth since the last checkpoint was started, in bytes.
    grown_bytes: u64,
    /// Size of the last checkpoint that this process wrote or installed.
    last_bytes: u64,
    /// Last slot covered by the newest checkpoint.
    pub(super) up_to: Slot,
    /// Last slot covered by the checkpoint being written.
    in_progress: Option<Slot>,
    /// Error of the last checkpoint attempt.
    pub(super) failure: Option<String>,
    download: Option<SnapshotDownload>,
    /// Sender of the last transfer, if that failed. Its next offer is declined, so that another peer gets a
    /// turn. The one after that is accepted, since no other peer may have a checkpoint.
    failed_sender: Option<ReplicaId>,
    /// Forces a checkpoint, because one on disk is corrupt or a peer needs one in place of an unreadable
    /// record.
    pub(super) is_wanted: bool,
    /// Whether the checkpoints on disk are being verified.
    pub(super) is_verifying: bool,
}

/// Progress of a snapshot transfer from a peer.
#[derive(Clone, Copy, Debug, Hash)]
enum SnapshotDownload {
    /// Waiting for the next chunk. Only `from` has it, since other peers may encode the same state
    /// differently.
    AwaitingChunk {
        from: ReplicaId,
        position: CheckpointPosition,
        /// Number of consecutive requests without a response.
        timeout_count: u32,
    },
    /// A chunk is being written; after the last, the whole checkpoint is loaded. The next chunk starts at
    /// `next`.
    StoringChunk {
        from: ReplicaId,
        next: Option<CheckpointPosition>,
    },
}

impl CheckpointState {
    pub(super) fn on_applied(&mut self, value: &[u8]) {
        self.grown_bytes += value.len().next_multiple_of(BLOCK_BYTES) as u64;
    }

    fn is_due(&self, min_bytes: u64) -> bool {
        let is_free = self.in_progress.is_none() && self.download.is_none();
        // Retry sooner after a failure, since the log keeps growing until a checkpoint succeeds.
        let min_grown_bytes = match self.failure {
            Some(_) => min_bytes,
            None => min_bytes.max(self.last_bytes),
        };
        is_free && (self.is_wanted || self.grown_bytes >= min_grown_bytes)
    }

    /// Returns whether a chunk is being written, during which nothing should be requested.
    pub(super) fn is_storing_chunk(&self) -> bool {
        matches!(self.download, Some(SnapshotDownload::StoringChunk { .. }))
    }

    /// Returns the sender and the slot of the snapshot whose next chunk is outstanding.
    pub(super) fn awaited_snapshot(&self) -> Option<(ReplicaId, Slot)> {
        match self.download? {
            SnapshotDownload::AwaitingChunk { from, position, .. } => Some((from, position.slot)),
            SnapshotDownload::StoringChunk { .. } => None,
        }
    }

    /// Returns the request for the slots above `above` and its recipient: `peer`, or the sender of an
    /// incomplete snapshot.
    pub(super) fn next_request(&mut self, peer: ReplicaId, above: Slot) -> (ReplicaId, PeerMessage) {
        if let Some(SnapshotDownload::AwaitingChunk {
            from,
            position,
            timeout_count,
        }) = &mut self.download
        {
            if *timeout_count < MAX_CHUNK_ATTEMPTS {
                *timeout_count += 1;
                return (*from, PeerMessage::NextChunk(*position));
            }
            self.failed_sender = Some(*from);
        }
        self.download = None;
        (peer, PeerMessage::CatchUp { above })
    }

    /// Abandons the snapshot transfer in progress.
    pub(super) fn cancel_download(&mut self) {
        self.download = None;
    }

    /// Abandons a snapshot transfer whose slots have all been learned from log entries meanwhile.
    pub(super) fn cancel_obsolete_download(&mut self, decided_up_to: Slot) {
        if self
            .awaited_snapshot()
            .is_some_and(|(_, slot)| slot <= decided_up_to)
        {
            self.cancel_download();
        }
    }

    /// Allows at most one more request to a disconnected peer that was sending its snapshot, in case only the
    /// connection failed.
    pub(super) fn on_peer_gone(&mut self, peer: ReplicaId) {
        if let Some(SnapshotDownload::AwaitingChunk {
            from, timeout_count, ..
        }) = &mut self.download
            && *from == peer
        {
            *timeout_count = (*timeout_count).max(MAX_CHUNK_ATTEMPTS - 1);
        }
    }
}

impl Replica {
    // ---- local checkpoints ----

    pub(super) fn make_checkpoint(&mut self, effects: &mut Effects<Unsynced>) {
        // A replica without a readable checkpoint must first learn its compacted slots from its peers.
        let is_whole = self.machine.applied_up_to() >= self.acceptor.compacted_up_to();
        let is_able = is_whole && !self.loading && self.is_writable() && self.cannot_apply.is_none();
        if is_able && self.checkpoints.is_due(self.config.limits.min_checkpoint_bytes) {
            self.checkpoints.in_progress = Some(self.machine.applied_up_to());
            self.checkpoints.grown_bytes = 0;
            self.checkpoints.is_wanted = false;
            effects.push_checkpoint_task(CheckpointTask::Checkpoint(Box::new(self.machine.clone())));
        }
    }

    pub(super) fn on_checkpointed(
        &mut self,
        checkpointed: Result<WrittenCheckpoint, String>,
        effects: &mut Effects<Unsynced>,
    ) {
        let up_to = self.checkpoints.in_progress.take();
        match checkpointed {
            Ok(WrittenCheckpoint {
                bytes,
                compacted_up_to,
            }) => {
                self.checkpoints.up_to = up_to.unwrap_or(self.checkpoints.up_to);
                self.checkpoints.failure = None;
                self.checkpoints.last_bytes = bytes;
                self.compact(compacted_up_to, effects);
            }
            Err(text) => self.checkpoints.failure = Some(text),
        }
    }

    /// Replaces a corrupt checkpoint while the state is still in memory.
    pub(super) fn on_verified(&mut self, is_intact: bool, effects: &mut Effects<Unsynced>) {
        self.checkpoints.is_verifying = false;
        if !is_intact && !self.checkpoints.is_wanted {
            self.checkpoints.is_wanted = true;
            effects.notice(Notice::CheckpointCorrupt);
        }
    }

    /// Compacts the slots up to this one: first in memory, so that nothing reads them anymore, then on disk.
    fn compact(&mut self, up_to: Slot, effects: &mut Effects<Unsynced>) {
        self.acceptor.compact(up_to);
        self.repairs.retain(|slot, _| *slot > up_to);
        effects.request_compaction();
    }

    // ---- snapshot transfer ----

    /// Sends a peer the first or next chunk of a checkpoint. A diverged state is not sent, since it would
    /// spread. A peer whose binary is too old for the state gets `TooOld`, or it would retry forever.
    pub(super) fn send_chunk(
        &mut self,
        to: ReplicaId,
        from: Option<CheckpointPosition>,
        effects: &mut Effects<Unsynced>,
    ) {
        let needed = self.machine.version();
        match self.has_diverged {
            true => self.ignore(IgnoreReason::NotWritable),
            false if self.peers.version(to).is_some_and(|known| known < needed) => {
                effects.send_early(to, PeerMessage::TooOld(needed));
            }
            false => effects.push_checkpoint_task(CheckpointTask::Read { to, from }),
        }
    }

    /// Handles `TooOld`: a peer has compacted the missing slots, and this binary cannot read its state.
    pub(super) fn on_too_old(&mut self, needed: ProtocolVersion, effects: &mut Effects<Unsynced>) {
        let newest = self.config.newest_version;
        if needed <= newest || self.cannot_apply.is_some() {
            return self.ignore(IgnoreReason::StaleResponse);
        }
        let slot = self.machine.applied_up_to().next();
        self.stop_applying(slot, too_old(needed, newest), effects);
    }

    pub(super) fn on_next_chunk(
        &mut self,
        from: ReplicaId,
        position: CheckpointPosition,
        effects: &mut Effects<Unsynced>,
    ) {
        if position.slot > self.acceptor.meta().decided_up_to {
            return self.ignore(IgnoreReason::StaleSlot);
        }
        self.send_chunk(from, Some(position), effects);
    }

    pub(super) fn on_chunk(
        &mut self,
        from: ReplicaId,
        chunk: CheckpointChunk,
        effects: &mut Effects<Unsynced>,
    ) {
        if !self.is_writable() {
            return self.ignore(IgnoreReason::NotWritable);
        }
        // A leader knows every decided slot or has it in flight.
        let is_needed =
            chunk.at.slot > self.acceptor.meta().decided_up_to && !matches!(self.role, PaxosRole::Leader(_));
        if !is_needed || self.checkpoints.in_progress.is_some() {
            return self.ignore(IgnoreReason::StaleSlot);
        }
        let is_first = chunk.at.offset == 0;
        let is_next = match self.checkpoints.download {
            Some(SnapshotDownload::StoringChunk { .. }) => false,
            Some(SnapshotDownload::AwaitingChunk {
                from: sender,
                position,
                ..
            }) => {
                // The sender restarts the transfer if its checkpoint is gone. Other peers must not, or their
                // responses could keep it from completing.
                let is_restart = is_first && chunk.at.slot != position.slot;
                from == sender && (chunk.at == position || is_restart)
            }
            None => is_first && self.checkpoints.failed_sender.take() != Some(from),
        };
        if !is_next || chunk.bytes.is_empty() {
            return self.ignore(IgnoreReason::StaleResponse);
        }
        if is_first {
            let slot = chunk.at.slot;
            effects.notice(Notice::ReceivingSnapshot { from, slot });
        }
        self.learner.on_chunk();
        let next = chunk.next();
        if next.is_none() {
            self.checkpoints.last_bytes = chunk.length;
        }
        self.checkpoints.download = Some(SnapshotDownload::StoringChunk { from, next });
        effects.push_checkpoint_task(CheckpointTask::Store(chunk));
    }

    /// Handles a stored chunk. Chunks are requested one at a time, which bounds memory on a slow disk.
    pub(super) fn on_chunk_stored(
        &mut self,
        now: Now,
        result: StoreChunkResult,
        effects: &mut Effects<Unsynced>,
    ) {
        let download = self.checkpoints.download.take();
        match (result, download) {
            (StoreChunkResult::Complete(machine), _) => self.install_snapshot(now, *machine, effects),
            (
                StoreChunkResult::Partial,
                Some(SnapshotDownload::StoringChunk {
                    from,
                    next: Some(position),
                }),
            ) => {
                self.learner.on_request_sent(now.monotonic);
                effects.send_early(from, PeerMessage::NextChunk(position));
                self.checkpoints.download = Some(SnapshotDownload::AwaitingChunk {
                    from,
                    position,
                    timeout_count: 0,
                });
            }
            // The snapshot is unusable. Another peer's may be intact.
            (StoreChunkResult::Failed, download) => {
                if let Some(SnapshotDownload::StoringChunk { from, .. }) = download {
                    self.checkpoints.failed_sender = Some(from);
                }
                self.learner.on_unusable_response();
            }
            // The chunk belongs to a transfer that was abandoned.
            (StoreChunkResult::Partial, _) => {}
        }
    }

    fn install_snapshot(&mut self, now: Now, machine: StateMachine, effects: &mut Effects<Unsynced>) {
        let slot = machine.applied_up_to();
        if slot <= self.acceptor.meta().decided_up_to {
            // Catch-up overtook the snapshot. Still compact the log up to the checkpoint.
            return self.compact(slot, effects);
        }
        if matches!(self.role, PaxosRole::Leader(_)) {
            self.step_down(
                now,
                "a snapshot is ahead of this replica's decided prefix",
                effects,
            );
        }
        self.machine = machine;
        self.checkpoints.up_to = slot;
        self.checkpoints.failure = None;
        self.learner.on_response();
        self.acceptor.install(slot);
        self.checkpoints.grown_bytes = 0;
        self.compact(slot, effects);
        if !self.has_diverged {
            self.cannot_apply = None;
        }
        effects.notice(Notice::SnapshotInstalled { slot });
        self.advance_known(effects);
        self.follow_members(now, effects);
        self.check_phase_one(now, effects);
    }
}
