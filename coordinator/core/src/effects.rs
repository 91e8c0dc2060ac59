//! The outputs of a step, and the gate that enforces persist-before-send.
//!
//! | kind | contents | released |
//! |---|---|---|
//! | [`early`](Effects::take_early) | requests that promise nothing: `Accept`, `Heartbeat`, ... | immediately |
//! | gated | `Prepare`, `Promise`, `Accepted` (to peers, and to this replica for counting), `HelloResponse` | after all records so far are synced |
//! | responses | responses and deliveries to sessions | immediately: they derive from decided slots, which a quorum has synced |
//! | fetches | log reads for lagging peers | with the gated messages: a value evicted from memory may not be on disk yet |
//! | checkpoint tasks | checkpoint I/O | with the gated messages: a peer that has a checkpoint may request the records after it |
//! | compaction | removal of files that a checkpoint supersedes | immediately: that checkpoint is on disk |
//!
//! `Effects<Unsynced>` gives no access to the gated messages. [`GroupCommit`] converts it to
//! `Effects<Synced>` when the driver reports the sync, and merges the effects of the steps that run meanwhile
//! into the next write (group commit).
//!
//! Gated messages are released only through the gate and, if there is anything to write, only after
//! [`GroupCommit::on_synced`]:
//!
//! ```
//! use synod_coordinator_core::effects::{Effects, GroupCommit, Synced, Unsynced};
//! use synod_coordinator_core::paxos::Envelope;
//!
//! fn send_all(group: &mut GroupCommit, effects: Effects<Unsynced>) -> Vec<Envelope> {
//!     let free: Option<Effects<Synced>> = group.push(effects);
//!     free.into_iter().flat_map(Effects::into_gated).collect()
//! }
//! ```
//!
//! The following do not compile: taking gated messages or fetches before the sync, reading their field, using
//! unsynced effects as synced ones, and constructing synced effects from parts.
//!
//! ```compile_fail,E0599
//! # use synod_coordinator_core::effects::{Effects, Unsynced};
//! fn leak(effects: Effects<Unsynced>) {
//!     drop(effects.into_gated());
//! }
//! ```
//! ```compile_fail,E0599
//! # use synod_coordinator_core::effects::{Effects, Unsynced};
//! fn leak(mut effects: Effects<Unsynced>) {
//!     drop(effects.take_fetches());
//! }
//! ```
//! ```compile_fail,E0616
//! # use synod_coordinator_core::effects::{Effects, Unsynced};
//! fn leak(effects: Effects<Unsynced>) {
//!     drop(effects.gated);
//! }
//! ```
//! ```compile_fail,E0624
//! # use synod_coordinator_core::effects::{Effects, Unsynced};
//! fn leak(effects: Effects<Unsynced>) {
//!     drop(effects.into_synced());
//! }
//! ```
//! ```compile_fail,E0308
//! # use synod_coordinator_core::effects::{Effects, Synced, Unsynced};
//! fn leak(effects: Effects<Unsynced>) -> Effects<Synced> {
//!     effects
//! }
//! ```
//! ```compile_fail
//! # use synod_coordinator_core::effects::{Effects, Synced, Unsynced};
//! fn leak(effects: Effects<Unsynced>) -> Effects<Synced> {
//!     Effects { ..effects }
//! }
//! ```

use crate::authorization::Denial;
use crate::paxos::durable::WriteBatch;
use crate::paxos::{AcceptedValue, CheckpointChunk, CheckpointPosition, Envelope, PeerMessage, Slot};
use crate::state_machine::StateMachine;
use alloc::boxed::Box;
use alloc::vec::Vec;
use bytes::Bytes;
use core::hash::{Hash, Hasher};
use core::marker::PhantomData;
use synod_proto::ids::{ProcessNonce, ReplicaId, SessionId};
use synod_proto::session::{Rejection, SessionResponse};

/// Identifies the process and step that produced a set of effects. Effects may depend on the writes of
/// earlier steps, so those of all steps must pass through one gate, in order. The gate uses this id to detect
/// a missing step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StepId {
    pub(crate) replica: ReplicaId,
    pub(crate) process: ProcessNonce,
    /// Sequence number of the step within the process, starting at 1.
    pub(crate) number: u64,
}

/// Marks effects that depend on a write that may not be durable yet.
#[derive(Clone, Debug, Default)]
pub struct Unsynced;

/// Marks effects whose writes are all durable.
#[derive(Clone, Debug, Default)]
pub struct Synced;

/// A response addressed to a session. It derives from applied state or is a rejection that promises nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutgoingResponse {
    pub session: SessionId,
    pub response: SessionResponse,
}

/// A request to read decided slots that are no longer in memory from the log and send them to a peer as
/// `Decided`. The driver completes it with [`ReplicaInput::Fetched`](crate::replica::ReplicaInput::Fetched).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Fetch {
    pub to: ReplicaId,
    pub first: Slot,
    pub up_to: Slot,
    /// Whether the peer is repairing a slot that it lost ([`Repair`](crate::paxos::PeerMessage::Repair)). If
    /// this replica has lost it too, it neither responds nor asks others: two such replicas would query each
    /// other forever.
    pub is_for_repair: bool,
}

impl Fetch {
    /// Truncates the fetch to the slots before an unreadable one. Returns `None` if there are none; the peer
    /// then gets no response and tries another replica. An unreadable slot is never reported as empty.
    #[must_use]
    pub fn before(self, unreadable: Slot) -> Option<Self> {
        let is_within = self.first < unreadable && unreadable <= self.up_to;
        is_within.then(|| Self {
            up_to: Slot(unreadable.0 - 1),
            ..self
        })
    }

    /// Returns the contiguous values in `read` from the first slot on, or `None` if `read` does not start
    /// there.
    #[must_use]
    pub fn contiguous_values(self, read: impl IntoIterator<Item = AcceptedValue>) -> Option<Vec<Bytes>> {
        let slots = (self.first.0..).map(Slot);
        let run = slots.zip(read).take_while(|(slot, one)| one.slot == *slot);
        let values: Vec<Bytes> = run.map(|(_, one)| one.value).collect();
        (!values.is_empty()).then_some(values)
    }
}

/// Checkpoint I/O that the driver performs concurrently with log writes. It may be slow.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CheckpointTask {
    /// Write a checkpoint of this state. Completed by
    /// [`ReplicaInput::Checkpointed`](crate::replica::ReplicaInput::Checkpointed).
    Checkpoint(Box<StateMachine>),
    /// Remove the files that the newest checkpoint supersedes. Has no completion.
    Compact,
    /// Verify that the checkpoints are readable. Completed by
    /// [`ReplicaInput::Verified`](crate::replica::ReplicaInput::Verified).
    Verify,
    /// Read the chunk at this position, or the first chunk of the newest checkpoint, for a peer. Completed by
    /// [`ReplicaInput::ChunkRead`](crate::replica::ReplicaInput::ChunkRead).
    Read {
        to: ReplicaId,
        from: Option<CheckpointPosition>,
    },
    /// Store this chunk of a peer's checkpoint, and install the checkpoint after the last chunk. Completed by
    /// [`ReplicaInput::ChunkStored`](crate::replica::ReplicaInput::ChunkStored).
    Store(CheckpointChunk),
}

/// An event for the driver to log. It does not affect the protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// This replica is the leader and is serving requests.
    Leading(crate::paxos::Ballot),
    SteppedDown {
        reason: &'static str,
    },
    Following(ReplicaId),
    /// A majority found no contradiction in this replica's data directory, so it participates in consensus.
    Admitted,
    /// This replica's data directory contradicts what a peer knows. It learns, but neither promises nor
    /// accepts.
    NotAdmitted {
        contradiction: alloc::string::String,
    },
    /// A peer is still connected to another process of this replica. This process does not participate until
    /// that connection closes.
    DuplicateProcess {
        by: ReplicaId,
    },
    /// A second process claims to be a peer while the first is still connected. The second must wait.
    DuplicatePeerProcess {
        peer: ReplicaId,
    },
    /// A non-member replica connected. It is new or was removed, and can be added.
    NonMemberConnected {
        peer: ReplicaId,
    },
    /// A peer's data directory contradicts what this replica knows, and the peer was notified. It is also
    /// logged here: if two processes claim to be the peer, only the one at the peer's address receives the
    /// response.
    PeerContradicted {
        contradiction: alloc::string::String,
    },
    /// A decided entry cannot be decoded by this binary. The replica stops applying and must be upgraded.
    CannotApply {
        slot: Slot,
        text: alloc::string::String,
    },
    /// All members support this protocol version and the log is about to switch to it. Older binaries then
    /// cannot follow.
    RaisingVersion(synod_proto::version::ProtocolVersion),
    /// A peer's state after this slot diverges from this replica's. It is not yet known which is correct.
    PeerDiverged {
        peer: ReplicaId,
        slot: Slot,
    },
    /// An operator command was applied.
    Intervention {
        slot: Slot,
        text: alloc::string::String,
    },
    /// A peer sent a second value for a slot and ballot, or for a decided slot in a later ballot: its disk or
    /// binary is faulty. Nothing was accepted.
    Conflict {
        from: ReplicaId,
        slot: Slot,
        ballot: crate::paxos::Ballot,
    },
    /// The unreadable record of a decided slot was repaired from peers.
    SlotRepaired {
        slot: Slot,
    },
    /// A checkpoint on disk is unreadable, and a new one is being written.
    CheckpointCorrupt,
    /// A peer has compacted the slots that this replica lacks, and is sending a snapshot of its state after
    /// this slot.
    ReceivingSnapshot {
        from: ReplicaId,
        slot: Slot,
    },
    /// This replica installed the peer's snapshot.
    SnapshotInstalled {
        slot: Slot,
    },
    /// The election timeouts have grown after repeated elections, or have decayed (L11).
    ElectionTimeoutChanged {
        min_ms: u64,
    },
    /// This machine's clock jumped ahead while the process was running, and is not trusted yet.
    ClockJumped {
        ahead_ms: u64,
    },
    /// This machine's clock is so far ahead of the log that an operator must confirm it.
    ClocksUnconfirmed {
        ahead_ms: u64,
    },
    Hazard {
        branch: synod_proto::ids::BranchId,
        text: alloc::string::String,
    },
    /// A database has gone back in time.
    Loss(synod_proto::loss::DatabaseLoss),
    /// A request of this session was denied.
    Denied {
        session: SessionId,
        denial: Denial,
    },
}

/// The outputs of one step, or of several merged steps.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Effects<S> {
    /// `None` for empty effects that no step produced.
    step: Option<StepId>,
    batch: Option<WriteBatch>,
    early: Vec<Envelope>,
    gated: Vec<Envelope>,
    responses: Vec<OutgoingResponse>,
    closed_sessions: Vec<SessionId>,
    fetches: Vec<Fetch>,
    checkpoint_tasks: Vec<CheckpointTask>,
    needs_compaction: bool,
    notices: Vec<Notice>,
    state: PhantomData<S>,
}

/// For the model checker: hashes only the gated effects, since the others have already been taken. Duplicate
/// messages count once, as if the network had duplicated them.
impl<S> Hash for Effects<S> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for (index, envelope) in self.gated.iter().enumerate() {
            if !self.gated[..index].contains(envelope) {
                envelope.hash(state);
            }
        }
        (&self.batch, &self.fetches, &self.checkpoint_tasks).hash(state);
    }
}

impl<S> Effects<S> {
    /// Takes the messages that promise nothing and may be sent before any sync.
    pub fn take_early(&mut self) -> Vec<Envelope> {
        core::mem::take(&mut self.early)
    }

    /// Returns [`CheckpointTask::Compact`] if files superseded by the newest checkpoint should be removed.
    /// This is not gated, because a write may be waiting for the disk space that it frees.
    pub fn take_compaction(&mut self) -> Option<CheckpointTask> {
        core::mem::take(&mut self.needs_compaction).then_some(CheckpointTask::Compact)
    }

    /// Takes the responses and deliveries, in order. They derive from decided slots and do not wait for local
    /// writes.
    pub fn take_responses(&mut self) -> Vec<OutgoingResponse> {
        core::mem::take(&mut self.responses)
    }

    /// Takes the sessions to close after their last responses, because this replica is no longer the leader or
    /// one of their databases has a new owner.
    pub fn take_closed_sessions(&mut self) -> Vec<SessionId> {
        core::mem::take(&mut self.closed_sessions)
    }

    pub fn take_notices(&mut self) -> Vec<Notice> {
        core::mem::take(&mut self.notices)
    }
}

impl Effects<Unsynced> {
    /// `responses` is an empty vector whose allocation is reused.
    pub(crate) fn of_step(step: StepId, responses: Vec<OutgoingResponse>) -> Self {
        Self {
            step: Some(step),
            responses,
            ..Self::default()
        }
    }

    pub(crate) fn write(&mut self, batch: WriteBatch) {
        match &mut self.batch {
            None => self.batch = Some(batch),
            Some(earlier) => {
                earlier.meta = batch.meta;
                earlier.accepted.extend(batch.accepted);
            }
        }
    }

    pub(crate) fn send_early(&mut self, to: ReplicaId, message: PeerMessage) {
        let envelope = self.envelope(to, message);
        self.early.push(envelope);
    }

    pub(crate) fn send_gated(&mut self, to: ReplicaId, message: PeerMessage) {
        let envelope = self.envelope(to, message);
        self.gated.push(envelope);
    }

    fn envelope(&self, to: ReplicaId, message: PeerMessage) -> Envelope {
        let sender = self.step.expect("only a step sends messages");
        Envelope {
            from: sender.replica,
            process: sender.process,
            to,
            message,
        }
    }

    /// Drops the effects that wait for a write that will never complete.
    pub(crate) fn drop_gated(&mut self) {
        self.gated.clear();
        self.fetches.clear();
        self.checkpoint_tasks.clear();
    }

    pub(crate) fn respond(&mut self, session: SessionId, response: SessionResponse) {
        self.responses.push(OutgoingResponse { session, response });
    }

    pub(crate) fn close_session(&mut self, session: SessionId) {
        self.closed_sessions.push(session);
    }

    pub(crate) fn fetch(&mut self, fetch: Fetch) {
        self.fetches.push(fetch);
    }

    pub(crate) fn push_checkpoint_task(&mut self, task: CheckpointTask) {
        self.checkpoint_tasks.push(task);
    }

    pub(crate) fn request_compaction(&mut self) {
        self.needs_compaction = true;
    }

    pub(crate) fn notice(&mut self, notice: Notice) {
        self.notices.push(notice);
    }

    /// Passes a denial to the driver for logging, and returns the rejection for the client.
    pub(crate) fn deny(&mut self, session: SessionId, denial: Denial) -> Rejection {
        let text = denial.text.clone();
        self.notice(Notice::Denied { session, denial });
        Rejection::Denied { text }
    }

    fn merge(&mut self, later: Self) {
        if let Some(batch) = later.batch {
            self.write(batch);
        }
        self.early.extend(later.early);
        self.gated.extend(later.gated);
        self.responses.extend(later.responses);
        self.closed_sessions.extend(later.closed_sessions);
        self.fetches.extend(later.fetches);
        self.checkpoint_tasks.extend(later.checkpoint_tasks);
        self.needs_compaction |= later.needs_compaction;
        self.notices.extend(later.notices);
    }

    /// Returns the batch that must be synced before the gated messages are sent.
    #[must_use]
    pub fn batch(&self) -> Option<&WriteBatch> {
        self.batch.as_ref()
    }

    #[cfg(test)]
    pub(crate) fn override_process(&mut self, process: ProcessNonce) {
        if let Some(step) = &mut self.step {
            step.process = process;
        }
    }

    fn is_gated(&self) -> bool {
        self.batch.is_some()
            || !self.gated.is_empty()
            || !self.fetches.is_empty()
            || !self.checkpoint_tasks.is_empty()
    }

    fn into_synced(self) -> Effects<Synced> {
        Effects {
            step: self.step,
            batch: None,
            early: self.early,
            gated: self.gated,
            responses: self.responses,
            closed_sessions: self.closed_sessions,
            fetches: self.fetches,
            checkpoint_tasks: self.checkpoint_tasks,
            needs_compaction: self.needs_compaction,
            notices: self.notices,
            state: PhantomData,
        }
    }
}

impl Effects<Synced> {
    /// Takes the log reads for the driver to perform. Fetches are gated too: before the sync, the log may
    /// hold an older record of a slot from a losing ballot, and that value would be sent as decided.
    pub fn take_fetches(&mut self) -> Vec<Fetch> {
        core::mem::take(&mut self.fetches)
    }

    /// Takes the checkpoint tasks, in order.
    pub fn take_checkpoint_tasks(&mut self) -> Vec<CheckpointTask> {
        core::mem::take(&mut self.checkpoint_tasks)
    }

    /// Returns the gated messages. Those addressed to this replica must be fed back into `step`.
    #[must_use]
    pub fn into_gated(self) -> Vec<Envelope> {
        self.gated
    }
}

/// Batches the effects of steps for the disk. At most one write is in flight, and the next one includes
/// everything queued.
///
/// The driver calls [`push`](Self::push) with the effects of every step (after taking those that need no
/// sync), starts a write with [`next_write`](Self::next_write) whenever none is in flight, and reports its
/// completion with [`on_synced`](Self::on_synced).
///
/// Each replica process has exactly one `GroupCommit`, because effects without a batch depend on earlier
/// batches. Steps are numbered, and [`push`](Self::push) panics if one is missing.
///
/// A failed write is never reported here: the driver steps
/// [`ReplicaInput::WriteFailed`](crate::replica::ReplicaInput::WriteFailed), and the queued effects are
/// discarded. A write that ran out of disk space stays in flight until it completes.
#[derive(Clone, Debug, Default)]
pub struct GroupCommit {
    in_flight: Option<Effects<Unsynced>>,
    waiting: Option<Effects<Unsynced>>,
    waiting_bytes: usize,
    pushed_up_to: Option<StepId>,
}

/// For the model checker: hashes the queued effects. The step count is not protocol state.
impl Hash for GroupCommit {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self {
            in_flight,
            waiting,
            waiting_bytes: _,
            pushed_up_to: _,
        } = self;
        (in_flight, waiting).hash(state);
    }
}

impl GroupCommit {
    /// Queues a step's effects, or returns them as synced if they depend on no pending write.
    ///
    /// # Panics
    /// Panics if a step is missing between these effects and the previous ones, so that their durability is
    /// unknown. This is a bug in the driver.
    pub fn push(&mut self, effects: Effects<Unsynced>) -> Option<Effects<Synced>> {
        if let Some(step) = effects.step {
            let expected = self.pushed_up_to.map_or(1, |last| last.number + 1);
            let is_same_process = |last: StepId| (last.replica, last.process) == (step.replica, step.process);
            assert!(
                step.number == expected && self.pushed_up_to.is_none_or(is_same_process),
                "effects must pass through one gate in step order: {step:?} came after {:?}",
                self.pushed_up_to
            );
            self.pushed_up_to = Some(step);
        }
        if !effects.is_gated() || self.is_idle() && effects.batch.is_none() {
            return Some(effects.into_synced());
        }
        let values = effects.batch.iter().flat_map(|batch| &batch.accepted);
        self.waiting_bytes += values.map(|accepted| accepted.value.len()).sum::<usize>();
        match &mut self.waiting {
            None => self.waiting = Some(effects),
            Some(waiting) => waiting.merge(effects),
        }
        None
    }

    /// Returns the next batch to write and sync, unless a write is in flight or nothing is queued.
    pub fn next_write(&mut self) -> Option<WriteBatch> {
        if self.in_flight.is_some() {
            return None;
        }
        let mut effects = self.waiting.take()?;
        let batch = effects
            .batch
            .take()
            .expect("effects are queued only with or behind a batch");
        self.in_flight = Some(effects);
        self.waiting_bytes = 0;
        Some(batch)
    }

    /// Returns the bytes of values queued behind the write in flight.
    #[must_use]
    pub fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Reports that the batch from [`next_write`](Self::next_write) is durable, and returns the released
    /// effects.
    ///
    /// # Panics
    /// Panics if no write is in flight. This is a bug in the driver.
    pub fn on_synced(&mut self) -> Vec<Effects<Synced>> {
        let written = self.in_flight.take();
        let written = written.expect("a sync is reported only for a write in flight");
        // Queued effects without a batch depended only on the write that just completed.
        let without_batch = self.waiting.take_if(|waiting| waiting.batch.is_none());
        [written]
            .into_iter()
            .chain(without_batch)
            .map(Effects::into_synced)
            .collect()
    }

    /// Returns an idle gate that has seen every step before the one that produced `effects`.
    #[cfg(test)]
    pub(crate) fn just_before(effects: &Effects<Unsynced>) -> Self {
        let before = |step: StepId| StepId {
            number: step.number - 1,
            ..step
        };
        Self {
            pushed_up_to: effects.step.map(before).filter(|step| step.number > 0),
            ..Self::default()
        }
    }

    /// Returns whether no write is in flight or queued.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_none() && self.waiting.is_none()
    }

    #[must_use]
    pub fn is_writing(&self) -> bool {
        self.in_flight.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::Fetch;
    use crate::paxos::{AcceptedValue, Ballot, Slot};
    use alloc::vec;
    use alloc::vec::Vec;
    use bytes::Bytes;
    use synod_proto::ids::ReplicaId;

    const FETCH: Fetch = Fetch {
        to: ReplicaId(2),
        first: Slot(3),
        up_to: Slot(6),
        is_for_repair: false,
    };

    fn contiguous_values(slots: &[u8]) -> Option<Vec<u8>> {
        let read = slots.iter().map(|slot| AcceptedValue {
            slot: Slot(u64::from(*slot)),
            ballot: Ballot::ZERO,
            value: Bytes::from(vec![*slot]),
        });
        let values = FETCH.contiguous_values(read)?;
        Some(values.iter().map(|value| value[0]).collect())
    }

    /// L3: a gap is not skipped, and an unreadable slot is not reported as empty.
    #[test] // Covers L3.
    fn fetch_returns_only_contiguous_slots() {
        assert_eq!(contiguous_values(&[3, 4, 6]), Some(vec![3, 4]));
        assert_eq!(contiguous_values(&[4]), None);
        assert_eq!(contiguous_values(&[]), None);
        let left = |unreadable| {
            FETCH
                .before(Slot(unreadable))
                .map(|left| (left.first, left.up_to))
        };
        assert_eq!(left(5), Some((Slot(3), Slot(4))));
        assert_eq!(left(3), None);
        assert_eq!(left(7), None, "the slot is outside the requested range");
    }
}
