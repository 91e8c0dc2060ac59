//! A replica: a member of the Paxos group, and the transaction coordinator while it is the leader.
//!
//! [`Replica::step`] is the entry point. The Paxos roles are in `messages` (elections, phase 1, the
//! acceptor), `replication` (phase 2 and applying decided slots), `failover`, `leader_transfer`, `catch_up`
//! and `checkpoints`. `admission` and `handshake` determine which data directories may participate. `scrub` and
//! `divergence` detect corruption. Leader-only work is in `leader`.

mod admission;
mod catch_up;
mod checkpoints;
mod divergence;
mod failover;
mod handshake;
mod leader_transfer;
mod messages;
mod replication;
mod scrub;
mod status;
#[cfg(test)]
mod tests;

pub use crate::config::{Config, Limits};
pub use crate::ignored::IgnoreReason;
pub use crate::leader::{DatabaseStatus, LeaderQueueLengths, MAX_DELIVERY_BURST, MAX_PARKED};
pub use crate::paxos::election::Timing;
pub use admission::AdmissionState;
pub use status::{CoreStatus, MemberRole, MemberStatus, RoleName};

use checkpoints::CheckpointState;
use divergence::DivergenceDetector;
use scrub::Scrubber;

use crate::authorization::{Action, Caller, authorize, stamp_author};
use crate::clocks::SteadyClock;
use crate::effects::{Effects, Fetch, Notice, OutgoingResponse, StepId, Unsynced};
use crate::leader::{DeferredDrop, History, LeaderContext, LeaderState, check_database};
use crate::paxos::acceptor::Acceptor;
use crate::paxos::durable::RecoveredState;
use crate::paxos::election::ElectionState;
use crate::paxos::learner::Learner;
use crate::paxos::members::Membership;
use crate::paxos::proposer::Candidate;
use crate::paxos::repair::SlotRepair;
use crate::paxos::{AcceptedValue, Ballot, CheckpointChunk, Envelope, PeerMessage, Slot};
use crate::peers::PeerTable;
use crate::random::Random;
use crate::state_machine::StateMachine;
use crate::stats::CoreStats;
use crate::time::{Now, Timestamp};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::auth::Principal;
use synod_proto::command::Command;
use synod_proto::ids::{ProcessNonce, ReplicaId, SessionId};
use synod_proto::session::{CompletionStatus, MemberAction, OperatorAction, Rejection, SessionRequest};
use synod_proto::version::ProtocolVersion;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaInput {
    Tick,
    /// A message from another replica, or from this replica to itself after a sync.
    Envelope(Envelope),
    PeerConnected {
        peer: ReplicaId,
        /// The peer's process. Another process may run on a copy of the peer's data directory, with its own
        /// connection.
        process: ProcessNonce,
        /// Newest protocol version that both sides support.
        version: ProtocolVersion,
        /// The peer's address, which the log records if it admits this process.
        address: String,
    },
    /// The connection to this peer process closed or timed out, so a new process of the peer may replace it.
    PeerDisconnected {
        peer: ReplicaId,
        process: ProcessNonce,
    },
    /// After a connection to this peer had closed, its address refused a new one.
    PeerRefused(ReplicaId),
    Request {
        session: SessionId,
        /// The sender, as authenticated by the transport. The same for all requests of a session.
        principal: Principal,
        request: SessionRequest,
    },
    SessionClosed(SessionId),
    /// A fetch completed with the values that were read, in order from its first slot, or `None` if that slot
    /// was unreadable.
    Fetched {
        fetch: Fetch,
        values: Option<Vec<Bytes>>,
    },
    /// The requested checkpoint is on disk, or failed with this error.
    Checkpointed(Result<WrittenCheckpoint, String>),
    /// Whether all checkpoints on disk are readable.
    Verified(bool),
    ChunkRead {
        to: ReplicaId,
        chunk: CheckpointChunk,
    },
    /// The result of storing a chunk of a peer's checkpoint.
    ChunkStored(StoreChunkResult),
    /// A log write failed.
    WriteFailed {
        text: String,
        kind: WriteFailure,
    },
    /// The write that stalled or ran out of disk space has completed, and later writes continue.
    WritesResumed,
    /// The process is shutting down. The replica steps down so that another one takes over quickly.
    Drain,
}

/// A checkpoint that was written to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct WrittenCheckpoint {
    /// File size, in bytes.
    pub bytes: u64,
    /// The log may be compacted up to this slot.
    pub compacted_up_to: Slot,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreChunkResult {
    /// The chunk is on disk, and more follow.
    Partial,
    /// The last chunk is on disk, and the state is now a local checkpoint.
    Complete(Box<StateMachine>),
    /// The chunk could not be written, or the chunks do not form a valid state.
    Failed,
}

/// The kind of a log write failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WriteFailure {
    /// The disk is full or the write is stalled. Everything that depends on the batch waits until it is
    /// synced; meanwhile the replica stays up, read-only.
    Full,
    /// Any other failure. The disk's contents are unknown, so the write is not retried and the process exits.
    Broken,
}

/// Maximum capacity retained between steps by the reused response buffer.
const MAX_RESPONSE_BUFFER_CAPACITY: usize = 8_192;

/// A replica's Paxos role.
#[derive(Clone, Debug, Hash)]
enum PaxosRole {
    Follower { leader: Option<Ballot> },
    Candidate(Candidate),
    Leader(Box<LeaderState>),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum StorageState {
    Writable,
    Failed { text: String, kind: WriteFailure },
}

#[derive(Clone, Debug)]
pub struct Replica {
    config: Config,
    random: Random,
    clock: SteadyClock,
    acceptor: Acceptor,
    learner: Learner,
    election: ElectionState,
    role: PaxosRole,
    machine: StateMachine,
    admission: AdmissionState,
    /// When to resend `Hello` to the peers that have not responded.
    hello_at: Timestamp,
    /// Peers that have confirmed this process's data directory, each with its process that responded.
    confirmed_by: BTreeMap<ReplicaId, ProcessNonce>,
    peers: PeerTable,
    /// Random nonce of this process.
    process: ProcessNonce,
    /// Number of steps taken by this process, including its start. See
    /// [`GroupCommit`](crate::effects::GroupCommit).
    step_count: u64,
    /// Repairs of decided slots that became unreadable at runtime. Each replica waits for at most one.
    repairs: BTreeMap<Slot, SlotRepair>,
    /// The membership as of the applied log.
    members: Membership,
    /// Whether peers report that this replica is not a member, because it is new or was removed.
    is_newcomer: bool,
    /// Whether the replica is relearning slots that it knew before this start. Its admission is reevaluated
    /// afterward.
    is_relearning: bool,
    /// A leader's ballot and announced decided prefix, which the next step applies.
    deferred: Option<(Ballot, Slot)>,
    /// The decided prefix that a leader announced last. Only for the status.
    announced_up_to: Slot,
    cannot_apply: Option<String>,
    checkpoints: CheckpointState,
    scrub: Scrubber,
    divergence: DivergenceDetector,
    /// Whether the state has diverged from the majority's. If so, no queries are served from it.
    has_diverged: bool,
    storage: StorageState,
    is_draining: bool,
    /// A pending leader transfer request, which gets its response once this replica leads.
    transfer_request: Option<(SessionId, Principal, SessionRequest)>,
    /// The `Attach` requests that wait for the end of an election, at most one per session.
    held: BTreeMap<SessionId, (Principal, SessionRequest)>,
    ignored: Vec<IgnoreReason>,
    stats: CoreStats,
    deferred_drop: DeferredDrop,
    /// The history of this replica's previous leadership, whose end a console may not have fetched yet.
    former_history: Option<History>,
    /// Reused buffer for an entry's commands. Empty between entries.
    commands: Vec<Command>,
    /// Reused buffer for a step's responses. Empty between steps.
    responses: Vec<OutgoingResponse>,
    /// Whether values are still being loaded from disk, during which no step is allowed.
    loading: bool,
}

impl Replica {
    /// Creates a replica from the state recovered from disk. Call [`load`](Self::load) and
    /// [`start`](Self::start) next. Each process must draw a fresh `process` nonce from the operating system,
    /// by which peers distinguish processes on copies of one data directory. `seed` is for choices that only
    /// need to differ between replicas.
    ///
    /// # Panics
    /// Panics if the configuration is inconsistent.
    #[must_use]
    pub fn new(config: Config, recovered: RecoveredState, process: ProcessNonce, seed: u64) -> Self {
        config.check();
        let mut random = Random::new(seed);
        let election = ElectionState::new(config.timing, &mut random, recovered.meta.promised.round);
        let known_from_disk_up_to = recovered.meta.decided_up_to;
        let mut acceptor = Acceptor::new(recovered);
        acceptor.set_decided_at_start(Slot::ZERO);
        Self {
            admission: AdmissionState::pending(config.replica),
            members: Membership::new(config.initial_members.clone()),
            is_newcomer: false,
            is_relearning: false,
            machine: StateMachine::default(),
            config,
            random,
            clock: SteadyClock::default(),
            acceptor,
            learner: Learner::new(known_from_disk_up_to),
            election,
            role: PaxosRole::Follower { leader: None },
            hello_at: Timestamp(0),
            process,
            step_count: 0,
            confirmed_by: BTreeMap::new(),
            peers: PeerTable::default(),
            repairs: BTreeMap::new(),
            deferred: None,
            announced_up_to: Slot::ZERO,
            cannot_apply: None,
            checkpoints: CheckpointState::default(),
            scrub: Scrubber::default(),
            divergence: DivergenceDetector::default(),
            has_diverged: false,
            storage: StorageState::Writable,
            is_draining: false,
            transfer_request: None,
            held: BTreeMap::new(),
            ignored: Vec::new(),
            stats: CoreStats::default(),
            deferred_drop: DeferredDrop::default(),
            former_history: None,
            commands: Vec::new(),
            responses: Vec::new(),
            loading: true,
        }
    }

    /// Initializes the state from the newest readable checkpoint.
    ///
    /// # Panics
    /// Panics if anything was already loaded.
    pub fn resume(&mut self, machine: StateMachine) {
        assert!(
            self.loading && self.machine.applied_up_to() == Slot::ZERO,
            "the checkpoint must be loaded first"
        );
        self.acceptor.set_decided_at_start(machine.applied_up_to());
        self.checkpoints.up_to = machine.applied_up_to();
        self.machine = machine;
    }

    /// Loads a value from disk. Call it once for each readable slot after the checkpoint, in ascending order.
    /// Values known to be decided are applied and may be evicted from memory.
    ///
    /// # Panics
    /// Panics if the replica has started.
    pub fn load(&mut self, accepted: AcceptedValue) {
        assert!(self.loading, "values must be loaded before `start`");
        self.acceptor.load(accepted);
        let mut effects = Effects::default();
        self.advance_known(&mut effects);
        self.acceptor.trim(self.config.limits.max_retained_bytes);
    }

    /// Starts the replica. It sends nothing until the new start counter is synced.
    pub fn start(&mut self, now: Now) -> Effects<Unsynced> {
        assert!(self.loading, "a replica starts only once");
        self.loading = false;
        self.clock = SteadyClock::new(now);
        let mut effects = self.begin_step();
        self.acceptor.begin_start();
        self.begin_admission();
        self.record_initial_digest();
        self.election.reset_timer(now.monotonic, &mut self.random);
        let is_pending = matches!(self.admission, AdmissionState::Pending { .. });
        if is_pending && self.members.is_quorum([&self.config.replica]) {
            self.admit(&mut effects);
        }
        self.send_hello(now, &mut effects);
        if let Some(text) = &self.cannot_apply {
            let slot = self.machine.applied_up_to().next();
            effects.notice(Notice::CannotApply {
                slot,
                text: text.clone(),
            });
        }
        self.finish_step(&mut effects);
        effects
    }

    /// Processes one input, without deferring any work.
    pub fn step(&mut self, now: Now, input: ReplicaInput) -> Effects<Unsynced> {
        let defers = false;
        self.run_step(now, [input], defers)
    }

    /// Processes the inputs in order and then batches all queued commands into entries, so that commands that
    /// arrive together share one.
    ///
    /// Each new entry carries the leader's decided prefix. Applying it is deferred to the next step, so that
    /// the new entry is written and acknowledged first. See [`has_deferred_work`](Self::has_deferred_work).
    pub fn step_many(
        &mut self,
        now: Now,
        inputs: impl IntoIterator<Item = ReplicaInput>,
    ) -> Effects<Unsynced> {
        let defers = true;
        self.run_step(now, inputs, defers)
    }

    /// Returns whether the last step deferred work. If so, step again after executing its effects, even
    /// without an input.
    #[must_use]
    pub fn has_deferred_work(&self) -> bool {
        self.deferred.is_some()
    }

    fn run_step(
        &mut self,
        now: Now,
        inputs: impl IntoIterator<Item = ReplicaInput>,
        defers: bool,
    ) -> Effects<Unsynced> {
        assert!(!self.loading, "`start` must be called before `step`");
        self.ignored.clear();
        self.deferred_drop.free_some();
        let now = self.clock.read(now, self.machine.latest());
        let mut effects = self.begin_step();
        if let Some(ahead_ms) = self.clock.take_jump_report() {
            effects.notice(Notice::ClockJumped { ahead_ms });
        }
        if self.election.scale_timeouts(now.monotonic, &self.config.timing) {
            let min_ms = self.election.timing.min_election_timeout_us / 1_000;
            effects.notice(Notice::ElectionTimeoutChanged { min_ms });
        }
        self.apply_deferred(now, &mut effects);
        for input in inputs {
            self.on_input(now, input, &mut effects);
        }
        if !defers {
            self.apply_deferred(now, &mut effects);
        }
        self.on_time(now, &mut effects);
        self.release_held(now, &mut effects);
        self.propose_waiting(now, &mut effects);
        self.finish_step(&mut effects);
        effects
    }

    fn on_input(&mut self, now: Now, input: ReplicaInput, effects: &mut Effects<Unsynced>) {
        match input {
            ReplicaInput::Tick => {}
            ReplicaInput::Envelope(envelope) => self.on_envelope(now, envelope, effects),
            ReplicaInput::PeerConnected {
                peer,
                process,
                version,
                address,
            } => self.on_peer_connected(now, peer, process, version, address, effects),
            ReplicaInput::PeerDisconnected { peer, process } => {
                self.on_peer_disconnected(peer, process, effects);
            }
            ReplicaInput::PeerRefused(peer) => self.on_peer_refused(now, peer),
            ReplicaInput::Request {
                session,
                principal,
                request,
            } => self.on_request(now, (session, &principal), request, effects),
            ReplicaInput::SessionClosed(session) => {
                self.held.remove(&session);
                if let PaxosRole::Leader(leadership) = &mut self.role {
                    leadership.close_session(session);
                }
            }
            ReplicaInput::Fetched { fetch, values } => self.on_fetched(fetch, values, effects),
            ReplicaInput::Checkpointed(checkpointed) => self.on_checkpointed(checkpointed, effects),
            ReplicaInput::Verified(is_intact) => self.on_verified(is_intact, effects),
            ReplicaInput::ChunkRead { to, chunk } => effects.send_early(to, PeerMessage::Chunk(chunk)),
            ReplicaInput::ChunkStored(result) => self.on_chunk_stored(now, result, effects),
            ReplicaInput::WriteFailed { text, kind } => self.on_write_failed(now, text, kind, effects),
            ReplicaInput::WritesResumed => {
                self.storage = StorageState::Writable;
                self.election.reset_timer(now.monotonic, &mut self.random);
            }
            ReplicaInput::Drain => {
                self.is_draining = true;
                self.step_down(now, "the process is shutting down", effects);
            }
        }
    }

    /// Returns when to call [`step`](Self::step) with [`ReplicaInput::Tick`] if no other input arrives first.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        let own = match &self.role {
            PaxosRole::Follower { .. } => self.election.deadline,
            PaxosRole::Candidate(candidate) => candidate.deadline,
            PaxosRole::Leader(leadership) => {
                let heartbeat_at = leadership.paxos.heartbeat_at;
                leadership
                    .queue
                    .held_until()
                    .map_or(heartbeat_at, |at| at.min(heartbeat_at))
            }
        };
        let hello_at = self.has_pending_handshake().then_some(self.hello_at);
        let release_at = self.hold_deadline().filter(|_| !self.held.is_empty());
        [Some(own), hello_at, release_at].into_iter().flatten().min()
    }

    /// Recycles a step's response buffer after its contents were sent, so that a later step need not
    /// allocate. This is only an optimization.
    pub fn recycle_responses(&mut self, mut responses: Vec<OutgoingResponse>) {
        responses.clear();
        responses.shrink_to(MAX_RESPONSE_BUFFER_CAPACITY);
        self.responses = responses;
    }

    /// Returns the reasons why inputs of the last step were ignored.
    #[must_use]
    pub fn ignored(&self) -> &[IgnoreReason] {
        &self.ignored
    }

    /// Returns the applied state, which is equal on all replicas at the same slot. For checkers.
    #[must_use]
    pub fn machine(&self) -> &StateMachine {
        &self.machine
    }

    #[must_use]
    pub fn leader(&self) -> Option<ReplicaId> {
        match &self.role {
            PaxosRole::Follower { leader } => leader.map(|ballot| ballot.replica),
            PaxosRole::Candidate(_) => None,
            PaxosRole::Leader(_) => Some(self.config.replica),
        }
    }

    fn others(&self) -> impl Iterator<Item = ReplicaId> {
        self.members.others(self.config.replica)
    }

    /// Returns the leader state and its context, if this replica is the leader.
    fn leading<'a>(
        &'a mut self,
        now: Now,
        effects: &'a mut Effects<Unsynced>,
    ) -> Option<(&'a mut LeaderState, LeaderContext<'a>)> {
        let PaxosRole::Leader(leadership) = &mut self.role else {
            return None;
        };
        let cx = LeaderContext {
            now,
            config: &self.config,
            timing: self.election.timing,
            machine: &self.machine,
            members: &self.members,
            clock: &self.clock,
            peers: &self.peers,
            decided_up_to: self.acceptor.meta().decided_up_to,
            effects,
            ignored: &mut self.ignored,
            stats: &mut self.stats,
        };
        Some((leadership, cx))
    }

    /// Handles a session request. A replica that is not the leader serves only what its applied state
    /// determines.
    fn on_request(
        &mut self,
        now: Now,
        caller @ (session, principal): Caller<'_>,
        mut request: SessionRequest,
        effects: &mut Effects<Unsynced>,
    ) {
        if let Err(denial) = authorize(principal, Action::of(&request)) {
            let rejection = effects.deny(session, denial);
            return leader_transfer::reject(session, &request, rejection, effects);
        }
        stamp_author(principal, &mut request);
        if let Some((leadership, mut cx)) = self.leading(now, effects) {
            return leadership.on_request(&mut cx, caller, request);
        }
        if let SessionRequest::Intervene {
            action: OperatorAction::ChangeMember(MemberAction::Lead, replica),
            audit_info,
            ..
        } = &request
            && *replica == self.config.replica
        {
            let audit_info = audit_info.clone();
            return self.on_transfer_request(now, caller, request, audit_info, effects);
        }
        if matches!(request, SessionRequest::Attach { .. })
            && self.awaits_successor(now)
            && !self.held.contains_key(&session)
        {
            self.held.insert(session, (principal.clone(), request));
            return;
        }
        // This replica may not know the latest owner, so it leaves the denial to the leader.
        let is_foreign = matches!(&request, SessionRequest::Inquire { resource, .. }
            if check_database(&self.machine, principal, Action::Inquire, *resource, || false).is_err());
        if !self.has_diverged
            && !is_foreign
            && let Some(response) = self.machine.query(&request, &|_| CompletionStatus::Pending)
        {
            return effects.respond(session, response);
        }
        let leader = self.leader();
        let rejection = match &self.storage {
            StorageState::Failed { text, .. } if leader.is_none() => {
                Rejection::ReadOnly { text: text.clone() }
            }
            _ => Rejection::NotLeader { leader },
        };
        leader_transfer::reject(session, &request, rejection, effects);
    }

    fn ignore(&mut self, reason: IgnoreReason) {
        self.ignored.push(reason);
    }

    fn is_writable(&self) -> bool {
        self.storage == StorageState::Writable
    }

    /// Returns whether a write failed permanently, so that the process is about to exit and writes nothing
    /// more.
    fn has_broken_log(&self) -> bool {
        matches!(
            self.storage,
            StorageState::Failed {
                kind: WriteFailure::Broken,
                ..
            }
        )
    }

    fn may_participate(&mut self) -> bool {
        if self.admission != AdmissionState::Admitted {
            self.ignore(IgnoreReason::NotAdmitted);
            return false;
        }
        if !self.is_writable() {
            self.ignore(IgnoreReason::NotWritable);
            return false;
        }
        true
    }

    /// Handles a failed write. A full disk loses nothing: changes from earlier inputs in this step are
    /// written after the stalled batch, so memory and disk agree again once space is available.
    fn on_write_failed(
        &mut self,
        now: Now,
        text: String,
        kind: WriteFailure,
        effects: &mut Effects<Unsynced>,
    ) {
        self.storage = StorageState::Failed { text, kind };
        self.checkpoints.cancel_download();
        let batch = self.acceptor.take_batch();
        if kind == WriteFailure::Full {
            batch.into_iter().for_each(|batch| effects.write(batch));
            return self.step_down(now, "log writes are stalled", effects);
        }
        effects.drop_gated();
        // Nothing that this step sends may depend on the lost write, so step down without notifying peers.
        self.become_follower(None, "the log is not writable", effects);
    }

    fn begin_step(&mut self) -> Effects<Unsynced> {
        self.step_count += 1;
        let step = StepId {
            replica: self.config.replica,
            process: self.process,
            number: self.step_count,
        };
        Effects::of_step(step, core::mem::take(&mut self.responses))
    }

    /// Completes every step by moving the acceptor's changes into the step's batch.
    fn finish_step(&mut self, effects: &mut Effects<Unsynced>) {
        self.acceptor.trim(self.config.limits.max_retained_bytes);
        if !self.is_writable() {
            // Messages would accumulate behind a write that waits for disk space. The protocol tolerates
            // their loss.
            effects.drop_gated();
            self.checkpoints.is_verifying = false;
        }
        if let Some(batch) = self.acceptor.take_batch() {
            assert!(
                self.is_writable() || (!self.has_broken_log() && batch.accepted.is_empty()),
                "durable state must not change after a failed write, and no values may be accepted \
                 while the disk is full"
            );
            effects.write(batch);
        }
        self.checkpoints
            .cancel_obsolete_download(self.acceptor.meta().decided_up_to);
        self.make_checkpoint(effects);
    }
}
