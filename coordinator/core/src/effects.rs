//! What a step asks its driver to do, and the gate that holds back what must wait for the disk.
//!
//! | kind | holds | leaves |
//! |---|---|---|
//! | [`early`](Effects::take_early) | requests that promise nothing: `Accept`, `Heartbeat`, ... | at once |
//! | gated | `Prepare`, `Promise`, `Accepted` (to peers and itself, for counting), `HelloAnswer` | after the sync of all records so far |
//! | told | answers and deliveries to sessions | at once: they follow from decided slots, which a quorum has synced |
//! | fetches | reads of the log for lagging peers | with the gated messages: a value that was dropped from memory may not be on disk yet |
//! | checkpoint tasks | work on checkpoints | with the gated messages: a peer with a checkpoint may ask for the records after it |
//! | giving up | the removal of files that a checkpoint replaces | at once: that checkpoint is on disk |
//!
//! From `Effects<Unsynced>` nobody can take the gated messages. [`GroupCommit`] turns it into `Effects<Synced>` when
//! the driver reports the sync, and merges the effects of the steps that arrive meanwhile into the next write: that is
//! the group commit.
//!
//! Gated messages leave only through the gate, and if there is something to write, after [`GroupCommit::on_synced`]:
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
//! What does not compile: taking gated messages or fetches before the sync, reading their field, passing off unsynced
//! effects as synced, and building synced effects from parts.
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

use crate::machine::Machine;
use crate::paxos::durable::Batch;
use crate::paxos::{Accepted, Envelope, Message, Piece, Place, Slot};
use alloc::boxed::Box;
use alloc::vec::Vec;
use bytes::Bytes;
use core::hash::{Hash, Hasher};
use core::marker::PhantomData;
use synod_proto::ids::{ProcessNonce, ReplicaId, SessionId};
use synod_proto::session::Response;

/// The process and the step that effects come from. Effects may rest on the writes of earlier steps, so the effects of
/// all steps must go through one gate, in order. By this id the gate notices a missing step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StepId {
    pub(crate) replica: ReplicaId,
    pub(crate) process: ProcessNonce,
    /// Counts the process's steps, from 1.
    pub(crate) number: u64,
}

/// These effects rest on a write that may not be on disk yet.
#[derive(Clone, Debug, Default)]
pub struct Unsynced;

/// All that these effects rest on is on disk.
#[derive(Clone, Debug, Default)]
pub struct Synced;

/// A message to a session. Made only from applied state or as a refusal that promises nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Told {
    pub session: SessionId,
    pub response: Response,
}

/// "Read these decided slots from the log and send them to this peer, as `Decided`." The values no longer lie in
/// memory. The driver answers with [`Input::Fetched`](crate::replica::Input::Fetched).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Fetch {
    pub to: ReplicaId,
    pub first: Slot,
    pub up_to: Slot,
    /// Whether the peer has lost its own record of the slot ([`Recall`](crate::paxos::Message::Recall)). If this
    /// replica has lost it, too, it neither answers nor asks others: two such replicas would ask each other for ever.
    pub is_for_recall: bool,
}

impl Fetch {
    /// The slots before one that proved unreadable, which can still be sent. `None` if there are none: then the peer
    /// gets no answer, and asks another replica. Unreadable is not empty.
    #[must_use]
    pub fn before(self, unreadable: Slot) -> Option<Self> {
        let is_within = self.first < unreadable && unreadable <= self.up_to;
        is_within.then(|| Self {
            up_to: Slot(unreadable.0 - 1),
            ..self
        })
    }

    /// The values from the first slot on, up to the first gap in what was read; `None` if it does not begin there.
    #[must_use]
    pub fn unbroken(self, read: impl IntoIterator<Item = Accepted>) -> Option<Vec<Bytes>> {
        let slots = (self.first.0..).map(Slot);
        let run = slots.zip(read).take_while(|(slot, one)| one.slot == *slot);
        let values: Vec<Bytes> = run.map(|(_, one)| one.value).collect();
        (!values.is_empty()).then_some(values)
    }
}

/// Work on checkpoints, which the driver does beside the writes of the log. It may take long.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CheckpointTask {
    /// "Write this state beside the log." Answered with [`Input::Checkpointed`](crate::replica::Input::Checkpointed).
    Checkpoint(Box<Machine>),
    /// "Remove the files that the newest checkpoint replaces." Not answered.
    Forget,
    /// "Check whether the checkpoints can be read." Answered with [`Input::Verified`](crate::replica::Input::Verified).
    Verify,
    /// "Read what follows at this place, or the newest checkpoint from its beginning, for this peer." Answered with
    /// [`Input::PieceRead`](crate::replica::Input::PieceRead).
    Read { to: ReplicaId, from: Option<Place> },
    /// "Keep this piece of a peer's checkpoint. Behind the last one, make the whole this replica's own." Answered with
    /// [`Input::Kept`](crate::replica::Input::Kept).
    Keep(Piece),
}

/// Something worth a line in the trace. Decides nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// This replica leads and serves.
    Leading(crate::paxos::Ballot),
    SteppedDown {
        reason: &'static str,
    },
    Following(ReplicaId),
    /// A majority knows nothing that contradicts this replica's directory: it takes part.
    Admitted,
    /// Its directory contradicts what a peer knows: it learns, and neither promises nor accepts.
    NotAdmitted {
        contradiction: alloc::string::String,
    },
    /// A peer still has a link to another process of this replica. Until that has ended, this one takes no part.
    KeptOut {
        by: ReplicaId,
    },
    /// A second process claims to be a peer, but another one still has a link. The second was told to wait.
    PeerKeptOut {
        peer: ReplicaId,
    },
    /// A replica that is no member came: it is new, or was removed, and may be added.
    NoMember {
        peer: ReplicaId,
    },
    /// A peer's directory contradicts what this replica knows of it. The peer was told. This replica's trace says so,
    /// too: if two processes claim to be the peer, only the one at the peer's address hears the answer.
    PeerContradicted {
        contradiction: alloc::string::String,
    },
    /// An entry that this program cannot read was decided: the replica stops applying and must be upgraded.
    CannotApply {
        slot: Slot,
        text: alloc::string::String,
    },
    /// Every member knows this version of the protocol. The log is about to reach it, and older programs then cannot
    /// follow.
    RaisingVersion(synod_proto::version::ProtocolVersion),
    /// A peer's state after this slot differs from this replica's, and it is not known yet which one is right.
    PeerDiffers {
        peer: ReplicaId,
        slot: Slot,
    },
    /// A command of an operator was applied.
    Intervention {
        slot: Slot,
        text: alloc::string::String,
    },
    /// A peer sent a second value for a slot and ballot, or for a decided slot in a later ballot: its disk or its
    /// program is broken. Nothing was accepted.
    Conflict {
        from: ReplicaId,
        slot: Slot,
        ballot: crate::paxos::Ballot,
    },
    /// The record of a decided slot could not be read, and was written anew with what the peers have.
    Restored {
        slot: Slot,
    },
    /// A checkpoint on disk cannot be read, and another one is made.
    CheckpointDamaged,
    /// A peer's log no longer holds the slots that this replica lacks, so the peer sends its state after this slot.
    TakingOver {
        from: ReplicaId,
        slot: Slot,
    },
    /// This replica has taken over the peer's state.
    TookOver {
        slot: Slot,
    },
    /// This machine's clock has leapt ahead while the process ran, and is not believed yet.
    ClockLeapt {
        ahead_ms: u64,
    },
    /// This machine's clock is so far ahead of the log that an operator has to confirm it.
    ClocksUnconfirmed {
        ahead_ms: u64,
    },
    Hazard {
        branch: synod_proto::ids::BranchId,
        text: alloc::string::String,
    },
}

/// What one step, or several merged ones, ask for.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Effects<S> {
    /// `None`: made by no step, and empty.
    step: Option<StepId>,
    batch: Option<Batch>,
    early: Vec<Envelope>,
    gated: Vec<Envelope>,
    told: Vec<Told>,
    ended: Vec<SessionId>,
    fetches: Vec<Fetch>,
    checkpoint_tasks: Vec<CheckpointTask>,
    gives_up: bool,
    notices: Vec<Notice>,
    state: PhantomData<S>,
}

/// For checkers: only what waits for a sync, since the other effects have been taken by then. A message that waits twice
/// counts once, as if the network had repeated it.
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
    /// Messages that promise nothing and may leave before any sync.
    pub fn take_early(&mut self) -> Vec<Envelope> {
        core::mem::take(&mut self.early)
    }

    /// [`CheckpointTask::Forget`], if files that the newest checkpoint replaces are to be removed. This waits for no write,
    /// because a write may be waiting for the room that it frees.
    pub fn take_giving_up(&mut self) -> Option<CheckpointTask> {
        core::mem::take(&mut self.gives_up).then_some(CheckpointTask::Forget)
    }

    /// Answers and deliveries, in order. They follow from decided slots and wait for no write of this replica.
    pub fn take_told(&mut self) -> Vec<Told> {
        core::mem::take(&mut self.told)
    }

    /// Sessions to end after their last answers: this replica no longer leads, and they belong at the new leader.
    pub fn take_ended(&mut self) -> Vec<SessionId> {
        core::mem::take(&mut self.ended)
    }

    pub fn take_notices(&mut self) -> Vec<Notice> {
        core::mem::take(&mut self.notices)
    }
}

impl Effects<Unsynced> {
    /// `told` is an empty vector whose memory is used again.
    pub(crate) fn of_step(step: StepId, told: Vec<Told>) -> Self {
        Self {
            step: Some(step),
            told,
            ..Self::default()
        }
    }

    pub(crate) fn write(&mut self, batch: Batch) {
        match &mut self.batch {
            None => self.batch = Some(batch),
            Some(earlier) => {
                earlier.meta = batch.meta;
                earlier.accepted.extend(batch.accepted);
            }
        }
    }

    pub(crate) fn send_early(&mut self, to: ReplicaId, message: Message) {
        let envelope = self.envelope(to, message);
        self.early.push(envelope);
    }

    pub(crate) fn send_gated(&mut self, to: ReplicaId, message: Message) {
        let envelope = self.envelope(to, message);
        self.gated.push(envelope);
    }

    fn envelope(&self, to: ReplicaId, message: Message) -> Envelope {
        let sender = self.step.expect("only a step says anything");
        Envelope {
            from: sender.replica,
            process: sender.process,
            to,
            message,
        }
    }

    /// Drops what waits for a write that will never end.
    pub(crate) fn drop_gated(&mut self) {
        self.gated.clear();
        self.fetches.clear();
        self.checkpoint_tasks.clear();
    }

    pub(crate) fn tell(&mut self, session: SessionId, response: Response) {
        self.told.push(Told { session, response });
    }

    pub(crate) fn end(&mut self, session: SessionId) {
        self.ended.push(session);
    }

    pub(crate) fn fetch(&mut self, fetch: Fetch) {
        self.fetches.push(fetch);
    }

    pub(crate) fn send_on(&mut self, task: CheckpointTask) {
        self.checkpoint_tasks.push(task);
    }

    pub(crate) fn give_up(&mut self) {
        self.gives_up = true;
    }

    pub(crate) fn notice(&mut self, notice: Notice) {
        self.notices.push(notice);
    }

    fn merge(&mut self, later: Self) {
        if let Some(batch) = later.batch {
            self.write(batch);
        }
        self.early.extend(later.early);
        self.gated.extend(later.gated);
        self.told.extend(later.told);
        self.ended.extend(later.ended);
        self.fetches.extend(later.fetches);
        self.checkpoint_tasks.extend(later.checkpoint_tasks);
        self.gives_up |= later.gives_up;
        self.notices.extend(later.notices);
    }

    /// What must be written before the gated messages may leave.
    #[must_use]
    pub fn batch(&self) -> Option<&Batch> {
        self.batch.as_ref()
    }

    #[cfg(test)]
    pub(crate) fn pretend_process(&mut self, process: ProcessNonce) {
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
            told: self.told,
            ended: self.ended,
            fetches: self.fetches,
            checkpoint_tasks: self.checkpoint_tasks,
            gives_up: self.gives_up,
            notices: self.notices,
            state: PhantomData,
        }
    }
}

impl Effects<Synced> {
    /// Slots that the driver reads from the log. Fetches wait for the sync, too: until then the log may hold an older
    /// record of a slot, from a ballot that lost, and that value would be sent as decided.
    pub fn take_fetches(&mut self) -> Vec<Fetch> {
        core::mem::take(&mut self.fetches)
    }

    /// What is to be done with checkpoints, in order.
    pub fn take_checkpoint_tasks(&mut self) -> Vec<CheckpointTask> {
        core::mem::take(&mut self.checkpoint_tasks)
    }

    /// The messages that waited for the sync: to peers, and to this replica itself (feed those back into `step`).
    #[must_use]
    pub fn into_gated(self) -> Vec<Envelope> {
        self.gated
    }
}

/// Queues the effects of steps for the disk. At most one write is under way, and the next one takes all that waits.
///
/// The driver's loop: [`push`](Self::push) the effects of every step (after taking those that need no sync), start a write with
/// [`next_write`](Self::next_write) whenever none is under way, and report it with [`on_synced`](Self::on_synced).
///
/// Every process of a replica has exactly one `GroupCommit`, because effects without a batch rest on the batches before
/// them. Steps are numbered, and [`push`](Self::push) panics when one is missing.
///
/// A failed write is never reported here: the driver calls [`Input::WriteFailed`](crate::replica::Input::WriteFailed),
/// and the effects that wait are dropped for ever. A write that found no room stays under way until it is done.
#[derive(Clone, Debug, Default)]
pub struct GroupCommit {
    under_way: Option<Effects<Unsynced>>,
    waiting: Option<Effects<Unsynced>>,
    waiting_bytes: usize,
    pushed_up_to: Option<StepId>,
}

/// For checkers: what waits. The count of steps is no state of the protocol.
impl Hash for GroupCommit {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self {
            under_way,
            waiting,
            waiting_bytes: _,
            pushed_up_to: _,
        } = self;
        (under_way, waiting).hash(state);
    }
}

impl GroupCommit {
    /// Takes a step's effects. Returns them as synced at once if they rest on no write.
    ///
    /// # Panics
    /// A step is missing between these effects and the last ones pushed, so nobody knows whether what they rest on is
    /// on disk. A bug in the driver.
    pub fn push(&mut self, effects: Effects<Unsynced>) -> Option<Effects<Synced>> {
        if let Some(step) = effects.step {
            let expected = self.pushed_up_to.map_or(1, |last| last.number + 1);
            let is_same_process = |last: StepId| (last.replica, last.process) == (step.replica, step.process);
            assert!(
                step.number == expected && self.pushed_up_to.is_none_or(is_same_process),
                "the effects of all steps of one process go through one gate, in order: {step:?} came after {:?}",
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

    /// The next batch to write and sync, if none is under way and there is one.
    pub fn next_write(&mut self) -> Option<Batch> {
        if self.under_way.is_some() {
            return None;
        }
        let mut effects = self.waiting.take()?;
        let batch = effects
            .batch
            .take()
            .expect("effects wait only for a batch that waits with them or before them");
        self.under_way = Some(effects);
        self.waiting_bytes = 0;
        Some(batch)
    }

    /// The bytes of the values that wait until the write under way has ended.
    #[must_use]
    pub fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// The batch that [`next_write`](Self::next_write) gave is on disk. Returns what may leave now.
    ///
    /// # Panics
    /// No write is under way: a bug in the driver.
    pub fn on_synced(&mut self) -> Vec<Effects<Synced>> {
        let written = self.under_way.take();
        let written = written.expect("a sync is reported only for the write under way");
        // What waited without a batch of its own rested on the write that has just ended.
        let rested = self.waiting.take_if(|waiting| waiting.batch.is_none());
        [written]
            .into_iter()
            .chain(rested)
            .map(Effects::into_synced)
            .collect()
    }

    /// A gate that has taken every step before the one with these effects, and in which nothing waits.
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

    /// Whether nothing waits for the disk.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.under_way.is_none() && self.waiting.is_none()
    }

    #[must_use]
    pub fn is_writing(&self) -> bool {
        self.under_way.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::Fetch;
    use crate::paxos::{Accepted, Ballot, Slot};
    use alloc::vec;
    use alloc::vec::Vec;
    use bytes::Bytes;
    use synod_proto::ids::ReplicaId;

    const FETCH: Fetch = Fetch {
        to: ReplicaId(2),
        first: Slot(3),
        up_to: Slot(6),
        is_for_recall: false,
    };

    fn unbroken(slots: &[u8]) -> Option<Vec<u8>> {
        let read = slots.iter().map(|slot| Accepted {
            slot: Slot(u64::from(*slot)),
            ballot: Ballot::ZERO,
            value: Bytes::from(vec![*slot]),
        });
        let values = FETCH.unbroken(read)?;
        Some(values.iter().map(|value| value[0]).collect())
    }

    /// L3: a gap is not skipped, and an unreadable slot is not reported as empty.
    #[test]
    fn l3_only_an_unbroken_run_is_told() {
        assert_eq!(unbroken(&[3, 4, 6]), Some(vec![3, 4]));
        assert_eq!(unbroken(&[4]), None);
        assert_eq!(unbroken(&[]), None);
        let left = |unreadable| {
            FETCH
                .before(Slot(unreadable))
                .map(|left| (left.first, left.up_to))
        };
        assert_eq!(left(5), Some((Slot(3), Slot(4))));
        assert_eq!(left(3), None);
        assert_eq!(left(7), None, "it was not asked for");
    }
}
