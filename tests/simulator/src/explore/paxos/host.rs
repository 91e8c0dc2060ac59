//! One replica and its data directory as a model process: the real core, driven according to its contract.

use crate::disk_model::{DiskModel, UnsyncedWrite};
use crate::explore::fingerprint::Fingerprint;
use crate::explore::paxos::PaxosBounds;
use crate::explore::paxos::event::PaxosEvent;
use crate::explore::pool::ModelProcess;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};
use synod_coordinator_core::effects::{Effects, GroupCommit, OutgoingResponse, Synced, Unsynced};
use synod_coordinator_core::paxos::{Ballot, Envelope, HandshakeResult, PeerMessage, Slot};
use synod_coordinator_core::replica::{AdmissionState, Config, Replica, ReplicaInput, RoleName};
use synod_coordinator_core::time::{Now, Timestamp};
use synod_proto::auth::Principal;
use synod_proto::history::EncodedReport;
use synod_proto::ids::{ClusterId, Incarnation, ProcessNonce, ReplicaId, RequestId, SessionId, UnixMillis};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{Decision, Outcome, SessionRequest, SessionResponse, TransactionFilter};

/// The wall-clock time, which is constant so that the log depends only on ballots.
pub const WALL: UnixMillis = UnixMillis(1_800_000_000_000);

/// Determines when a write becomes durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncTiming {
    /// Immediately, unless the process crashes in the same step. Interleavings before the sync are equivalent
    /// to slower messages, except for what a replica does in memory ahead of its disk.
    Immediate,
    /// At a separate event that the explorer schedules; changes in the meantime wait for the next write.
    AtAnyTime,
}

/// Determines the round that a candidate's new ballot exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoundChoice {
    /// The highest existing round, which the peer that granted the pre-vote knew. The candidate wins unless
    /// another one starts later.
    Highest,
    /// The highest round that the candidate itself knows. Its peers may reject the ballot.
    Own,
}

/// The observable state of a host, for invariant checks.
#[derive(Clone, Debug)]
pub struct ReplicaObservation {
    pub role: RoleName,
    pub is_admitted: bool,
    /// Whether a write is in flight.
    pub is_writing: bool,
    /// The highest ballot promised, in memory.
    pub promised: Ballot,
    /// Fingerprint of the value ever decided here in each slot, starting at slot 1; preserved across crashes.
    pub decided: Vec<Option<u64>>,
    /// Ballot and value fingerprint on disk for each slot, starting at slot 1.
    pub on_disk: Vec<Option<(Ballot, u64)>>,
    /// The applied slot and a fingerprint of the state at that slot.
    pub applied: (Slot, u64),
    /// Every outcome of the transaction that was ever reported to a session.
    pub reported: BTreeSet<Outcome>,
    /// The transaction's outcome in the outcome table.
    pub recorded: Option<Outcome>,
}

#[derive(Clone, Debug)]
pub struct PaxosHost {
    config: Config,
    syncs: SyncTiming,
    rounds: RoundChoice,
    replica: Replica,
    group: GroupCommit,
    store: DiskModel,
    now: Timestamp,
    /// History for the checkers: everything ever decided and reported here, preserved across crashes.
    decided: BTreeMap<Slot, Bytes>,
    reported: BTreeSet<Outcome>,
}

/// All runs of a replica share one nonce: the handshake is not explored, and equal messages from two runs
/// count as one.
fn process_of(replica: ReplicaId) -> ProcessNonce {
    ProcessNonce(u64::from(replica.0))
}

/// Returns a 64-bit hash of a value, for comparison by the checkers.
pub(super) fn short_hash(value: &impl Hash) -> u64 {
    let mut fingerprint = Fingerprint::new();
    value.hash(&mut fingerprint);
    fingerprint.finish()
}

/// The messages that one event sends, and the inputs to handle before it completes.
#[derive(Debug, Default)]
struct PaxosStepOutput {
    sent: Vec<PaxosEvent>,
    inputs: VecDeque<ReplicaInput>,
    /// Heartbeats are sent only when their timer fires.
    is_heartbeat: bool,
}

impl PaxosHost {
    /// Starts a host on an empty data directory. Returns it with the messages that it sends.
    pub fn start(
        id: ReplicaId,
        replicas: &BTreeSet<ReplicaId>,
        bounds: &PaxosBounds,
    ) -> (Self, Vec<PaxosEvent>) {
        let PaxosBounds { syncs, rounds, .. } = *bounds;
        let config = Config::new(id, replicas.clone(), Incarnation([id.0; 16]));
        let store = DiskModel::new(config.incarnation);
        let (recovered, _) = store.recover();
        let replica = Replica::new(config.clone(), recovered, process_of(id), u64::from(id.0));
        let mut host = Self {
            config,
            syncs,
            rounds,
            replica,
            group: GroupCommit::default(),
            store,
            now: Timestamp(0),
            decided: BTreeMap::new(),
            reported: BTreeSet::new(),
        };
        let mut output = PaxosStepOutput::default();
        let effects = host.replica.start(host.read_clocks());
        host.route(effects, &mut output);
        host.run_until_idle(&mut output);
        (host, output.sent)
    }

    /// Returns the cluster id as this replica knows it.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.replica.machine().cluster_id()
    }

    fn read_clocks(&self) -> Now {
        Now {
            monotonic: self.now,
            wall: WALL,
        }
    }

    /// Steps the replica until it is idle.
    fn run_until_idle(&mut self, output: &mut PaxosStepOutput) {
        loop {
            while let Some(input) = output.inputs.pop_front() {
                let effects = self.replica.step(self.read_clocks(), input);
                self.route(effects, output);
            }
            if let Some(batch) = self.group.next_write() {
                self.store.begin(batch);
                if self.syncs == SyncTiming::Immediate {
                    self.on_synced(output);
                }
            }
            if output.inputs.is_empty() {
                return;
            }
        }
    }

    fn on_synced(&mut self, output: &mut PaxosStepOutput) {
        self.store.complete();
        for synced in self.group.on_synced() {
            self.send_gated(synced, output);
        }
    }

    fn route(&mut self, mut effects: Effects<Unsynced>, output: &mut PaxosStepOutput) {
        self.take_ungated(&mut effects, output);
        if let Some(synced) = self.group.push(effects) {
            self.send_gated(synced, output);
        }
    }

    /// Takes the effects that are not gated on a sync.
    fn take_ungated(&mut self, effects: &mut Effects<Unsynced>, output: &mut PaxosStepOutput) {
        for envelope in effects.take_early() {
            self.send(envelope, output);
        }
        for OutgoingResponse { response, .. } in effects.take_responses() {
            if let SessionResponse::Recorded { decision, .. } = response {
                self.reported.insert(match decision {
                    Decision::Committed | Decision::Mismatch => Outcome::Committed,
                    Decision::Aborted(_) | Decision::Expired | Decision::Done => Outcome::Aborted,
                });
            }
        }
    }

    fn send_gated(&mut self, mut synced: Effects<Synced>, output: &mut PaxosStepOutput) {
        for fetch in synced.take_fetches() {
            let values = self.store.fetch(fetch);
            output.inputs.push_back(ReplicaInput::Fetched { fetch, values });
        }
        for envelope in synced.into_gated() {
            self.send(envelope, output);
        }
    }

    fn send(&mut self, envelope: Envelope, output: &mut PaxosStepOutput) {
        if envelope.to == self.config.replica {
            return output.inputs.push_back(ReplicaInput::Envelope(envelope));
        }
        match envelope.message {
            // The explorer simulates the timing-related part of the protocol; see the model's
            // simplifications.
            PeerMessage::PreVote { .. }
            | PeerMessage::PreVoteResponse { .. }
            | PeerMessage::HeartbeatResponse { .. } => {}
            PeerMessage::Heartbeat { .. } if !output.is_heartbeat => {}
            PeerMessage::Hello {
                incarnation,
                start,
                process,
                ..
            } => {
                output.inputs.push_back(ReplicaInput::Envelope(Envelope {
                    from: envelope.to,
                    process: process_of(envelope.to),
                    to: envelope.from,
                    message: PeerMessage::HelloResponse {
                        incarnation,
                        start,
                        process,
                        result: HandshakeResult::Consistent,
                        ballot: Ballot::ZERO,
                        slot: Slot::ZERO,
                        promised: Ballot::ZERO,
                    },
                }));
            }
            _ => output.sent.push(PaxosEvent::Arrival(envelope)),
        }
    }

    /// Converts an event to an input of the core, advancing time if the event is a timer.
    fn input_of(&mut self, event: &PaxosEvent, output: &mut PaxosStepOutput) -> Option<ReplicaInput> {
        match event {
            PaxosEvent::Arrival(envelope) => Some(ReplicaInput::Envelope(envelope.clone())),
            PaxosEvent::Campaign { round, .. } => self.campaign(*round),
            PaxosEvent::Heartbeat(_) => {
                self.now = self.now.max(self.replica.next_timeout()?);
                output.is_heartbeat = true;
                Some(ReplicaInput::Tick)
            }
            PaxosEvent::Submit { command, .. } => {
                let request = SessionRequest::Decide {
                    request: RequestId(1),
                    command: command.clone(),
                    hints: RoutingHints::NONE,
                    report: EncodedReport::NONE,
                };
                Some(ReplicaInput::Request {
                    session: SessionId(1),
                    principal: Principal::Insecure,
                    request,
                })
            }
            PaxosEvent::Synced(_)
            | PaxosEvent::Crash { .. }
            | PaxosEvent::Corrupt { .. }
            | PaxosEvent::CrashDuring(_) => None,
        }
    }

    /// Fires the election timer until a pre-vote starts, and returns a peer's grant. A candidate first
    /// abandons its election.
    fn campaign(&mut self, round: u64) -> Option<ReplicaInput> {
        let peer = self
            .config
            .initial_members
            .iter()
            .copied()
            .find(|one| *one != self.config.replica)?;
        // A candidate needs two timeouts, and one more while a handshake is being retried.
        for _ in 0..4 {
            self.now = self.now.max(self.replica.next_timeout()?);
            let mut effects = self.replica.step(self.read_clocks(), ReplicaInput::Tick);
            let requested = effects
                .take_early()
                .into_iter()
                .find_map(|envelope| match envelope.message {
                    PeerMessage::PreVote { attempt } => Some(attempt),
                    _ => None,
                });
            // A handshake retried in the meantime is dropped; pending writes are kept.
            drop(self.group.push(effects));
            if let Some(attempt) = requested {
                let message = PeerMessage::PreVoteResponse {
                    attempt,
                    granted: true,
                    round,
                    decided_up_to: Slot::ZERO,
                };
                return Some(ReplicaInput::Envelope(Envelope {
                    from: peer,
                    process: process_of(peer),
                    to: self.config.replica,
                    message,
                }));
            }
        }
        None
    }

    /// Starts a new process on the same data directory.
    fn restart(&mut self, unsynced: UnsyncedWrite, output: &mut PaxosStepOutput) {
        self.store.crash(unsynced);
        let (recovered, values) = self.store.recover();
        let seed = u64::from(self.config.replica.0) + 100 * (recovered.meta.start + 1);
        self.replica = Replica::new(
            self.config.clone(),
            recovered,
            process_of(self.config.replica),
            seed,
        );
        self.group = GroupCommit::default();
        for value in values {
            self.replica.load(value);
        }
        let effects = self.replica.start(self.read_clocks());
        self.route(effects, output);
        // The bounds exclude a second crash during startup, so the start counter is synced immediately.
        while let Some(batch) = self.group.next_write() {
            self.store.begin(batch);
            self.on_synced(output);
        }
    }

    /// Runs a step that crashes midway: ungated effects are sent, and nothing is written.
    fn crash_during(&mut self, input: ReplicaInput, output: &mut PaxosStepOutput) {
        let mut effects = self.replica.step(self.read_clocks(), input);
        self.take_ungated(&mut effects, output);
        output.inputs.clear();
        self.restart(UnsyncedWrite::Lost, output);
    }

    fn note_decided(&mut self) -> Result<(), String> {
        let up_to = self.replica.status().decided_up_to;
        for slot in (1..=up_to.0).map(Slot) {
            let Some(value) = self.replica.decided_value(slot) else {
                continue;
            };
            let first = self.decided.entry(slot).or_insert_with(|| value.clone());
            if first != value {
                return Err(format!("slot {slot} was decided here with two different values"));
            }
        }
        Ok(())
    }
}

impl ModelProcess for PaxosHost {
    type Event = PaxosEvent;
    type Observation = ReplicaObservation;

    fn fingerprint(&self) -> u128 {
        let mut fingerprint = Fingerprint::new();
        self.config.replica.hash(&mut fingerprint);
        if self.rounds == RoundChoice::Own {
            self.replica.hash_state(&mut fingerprint);
        } else {
            self.replica.hash_log_state(&mut fingerprint);
        }
        (&self.group, &self.store, &self.decided, &self.reported).hash(&mut fingerprint);
        fingerprint.value()
    }

    fn observe(&self) -> ReplicaObservation {
        let status = self.replica.status();
        let machine = self.replica.machine();
        let slot_count = self.store.meta().accepted_up_to.max(status.decided_up_to).0;
        // Include corrupt records, since the invariants cover everything that was ever accepted.
        let on_disk = |slot| {
            let record = self.store.records().get(&slot);
            record.map(|(ballot, value)| (*ballot, short_hash(value)))
        };
        let page = machine.outcomes().page(None, TransactionFilter::All, 1);
        let recorded = page.first().map(|(_, record)| match record.is_committed() {
            true => Outcome::Committed,
            false => Outcome::Aborted,
        });
        ReplicaObservation {
            role: status.role,
            is_admitted: status.admission == AdmissionState::Admitted,
            is_writing: self.group.is_writing(),
            promised: status.ballot,
            decided: (1..=slot_count)
                .map(|slot| self.decided.get(&Slot(slot)).map(short_hash))
                .collect(),
            on_disk: (1..=slot_count).map(|slot| on_disk(Slot(slot))).collect(),
            applied: (machine.applied_up_to(), short_hash(machine)),
            reported: self.reported.clone(),
            recorded,
        }
    }

    fn on_event(&mut self, event: &PaxosEvent) -> Result<Vec<PaxosEvent>, String> {
        let promised_before = self.store.meta().promised;
        let mut output = PaxosStepOutput::default();
        match event {
            PaxosEvent::Synced(_) => self.on_synced(&mut output),
            PaxosEvent::Crash { is_kept: true, .. } => self.restart(UnsyncedWrite::Kept, &mut output),
            PaxosEvent::Crash { is_kept: false, .. } => self.restart(UnsyncedWrite::Lost, &mut output),
            PaxosEvent::Corrupt { slot, .. } => {
                self.store.corrupt(*slot);
                self.restart(UnsyncedWrite::Kept, &mut output);
            }
            PaxosEvent::CrashDuring(event) => match self.input_of(event, &mut output) {
                Some(input) => self.crash_during(input, &mut output),
                None => return Ok(Vec::new()),
            },
            event => {
                let input = self.input_of(event, &mut output);
                output.inputs.extend(input);
            }
        }
        self.run_until_idle(&mut output);
        self.note_decided()?;
        let promised = self.store.meta().promised;
        if promised < promised_before {
            return Err(format!(
                "the promise on disk decreased from {promised_before} to {promised}"
            ));
        }
        Ok(output.sent)
    }
}
