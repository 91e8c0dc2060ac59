//! One replica with its directory, as a process of the pool: the real core, driven by its contract.

use crate::explore::fingerprint::Fingerprint;
use crate::explore::paxos::Bounds;
use crate::explore::paxos::event::Event;
use crate::explore::pool::Process;
use crate::store::{Store, UnsyncedWrite};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};
use synod_coordinator_core::effects::{Effects, GroupCommit, Synced, Told, Unsynced};
use synod_coordinator_core::paxos::{Ballot, Envelope, Finding, Message, Slot};
use synod_coordinator_core::replica::{Admission, Config, Input, Replica, RoleName};
use synod_coordinator_core::time::{Now, Timestamp};
use synod_proto::ids::{Incarnation, Lineage, ProcessNonce, ReplicaId, RequestId, SessionId, UnixMillis};
use synod_proto::session::{Decision, Outcome, Request, Response, Selection};

/// The time of day, which never changes: the log depends only on ballots.
pub const WALL: UnixMillis = UnixMillis(1_800_000_000_000);

/// When a write is on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syncs {
    /// At once, unless the process dies in the same step. What could happen in between is the same as with a slower
    /// envelope, except for what a replica does in memory ahead of its disk.
    AtOnce,
    /// Whenever the explorer says so; what is done meanwhile waits for the next write.
    AtAnyTime,
}

/// Which round the new ballot of a candidate exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rounds {
    /// The highest there is: the granter of the pre-vote knew it. The candidate wins unless another stands later.
    Highest,
    /// The highest that the candidate itself knows. Its peers may refuse it.
    Own,
}

/// What a checker sees of a host.
#[derive(Clone, Debug)]
pub struct Facts {
    pub role: RoleName,
    pub is_admitted: bool,
    /// Whether a write is under way.
    pub is_writing: bool,
    /// The highest ballot promised, in memory.
    pub promised: Ballot,
    /// The value ever taken as decided here, by slot from 1, as a fingerprint; crashes do not take it away.
    pub decided: Vec<Option<u64>>,
    /// What is on disk, by slot from 1.
    pub on_disk: Vec<Option<(Ballot, u64)>>,
    /// The applied slot and a fingerprint of the state there.
    pub applied: (Slot, u64),
    /// What sessions were ever told of the transaction.
    pub told: BTreeSet<Outcome>,
    /// What the register says of it.
    pub recorded: Option<Outcome>,
}

#[derive(Clone, Debug)]
pub struct Host {
    config: Config,
    syncs: Syncs,
    rounds: Rounds,
    replica: Replica,
    group: GroupCommit,
    store: Store,
    now: Timestamp,
    /// For checkers: what was ever decided and told here. No crash takes it away.
    decided: BTreeMap<Slot, Bytes>,
    told: BTreeSet<Outcome>,
}

/// All lives of a replica share a nonce: the handshake is not explored, and equal envelopes of two lives count as one.
fn process_of(replica: ReplicaId) -> ProcessNonce {
    ProcessNonce(u64::from(replica.0))
}

/// A value in a few bytes. Checkers compare it.
pub(super) fn short(value: &impl Hash) -> u64 {
    let mut fingerprint = Fingerprint::new();
    value.hash(&mut fingerprint);
    fingerprint.finish()
}

/// What one event sends, and what is to be handled before it is over.
#[derive(Debug, Default)]
struct Output {
    sent: Vec<Event>,
    inputs: VecDeque<Input>,
    /// Heartbeats leave only when their timer fires.
    is_beat: bool,
}

impl Host {
    /// A host with an empty directory, started; and what it sends.
    pub fn start(id: ReplicaId, replicas: &BTreeSet<ReplicaId>, bounds: &Bounds) -> (Self, Vec<Event>) {
        let Bounds { syncs, rounds, .. } = *bounds;
        let config = Config::new(id, replicas.clone(), Incarnation([id.0; 16]));
        let store = Store::new(config.incarnation);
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
            told: BTreeSet::new(),
        };
        let mut output = Output::default();
        let effects = host.replica.start(host.read_clocks());
        host.route(effects, &mut output);
        host.settle(&mut output);
        (host, output.sent)
    }

    /// The coordinator's lineage as this replica knows it.
    pub fn lineage(&self) -> Option<Lineage> {
        self.replica.machine().lineage()
    }

    fn read_clocks(&self) -> Now {
        Now {
            monotonic: self.now,
            wall: WALL,
        }
    }

    /// Steps until nothing is left to do but to wait.
    fn settle(&mut self, output: &mut Output) {
        loop {
            while let Some(input) = output.inputs.pop_front() {
                let effects = self.replica.step(self.read_clocks(), input);
                self.route(effects, output);
            }
            if let Some(batch) = self.group.next_write() {
                self.store.begin(batch);
                if self.syncs == Syncs::AtOnce {
                    self.on_synced(output);
                }
            }
            if output.inputs.is_empty() {
                return;
            }
        }
    }

    fn on_synced(&mut self, output: &mut Output) {
        self.store.complete();
        for synced in self.group.on_synced() {
            self.send_gated(synced, output);
        }
    }

    fn route(&mut self, mut effects: Effects<Unsynced>, output: &mut Output) {
        self.take_free(&mut effects, output);
        if let Some(synced) = self.group.push(effects) {
            self.send_gated(synced, output);
        }
    }

    /// Takes the effects that wait for no sync.
    fn take_free(&mut self, effects: &mut Effects<Unsynced>, output: &mut Output) {
        for envelope in effects.take_early() {
            self.send(envelope, output);
        }
        for Told { response, .. } in effects.take_told() {
            if let Response::Recorded { decision, .. } = response {
                self.told.insert(match decision {
                    Decision::Committed | Decision::Mismatch => Outcome::Committed,
                    Decision::Aborted(_) | Decision::Expired | Decision::Done => Outcome::Aborted,
                });
            }
        }
    }

    fn send_gated(&mut self, mut synced: Effects<Synced>, output: &mut Output) {
        for fetch in synced.take_fetches() {
            let values = self.store.fetch(fetch);
            output.inputs.push_back(Input::Fetched { fetch, values });
        }
        for envelope in synced.into_gated() {
            self.send(envelope, output);
        }
    }

    fn send(&mut self, envelope: Envelope, output: &mut Output) {
        if envelope.to == self.config.replica {
            return output.inputs.push_back(Input::Envelope(envelope));
        }
        match envelope.message {
            // The clock's part of the protocol is played by the explorer: see the world's simplifications.
            Message::PreVote { .. } | Message::PreVoteAnswer { .. } | Message::HeartbeatAnswer { .. } => {}
            Message::Heartbeat { .. } if !output.is_beat => {}
            Message::Hello { start, process, .. } => output.inputs.push_back(Input::Envelope(Envelope {
                from: envelope.to,
                process: process_of(envelope.to),
                to: envelope.from,
                message: Message::HelloAnswer {
                    start,
                    process,
                    finding: Finding::Consistent,
                    ballot: Ballot::ZERO,
                    slot: Slot::ZERO,
                    promised: Ballot::ZERO,
                },
            })),
            _ => output.sent.push(Event::Arrival(envelope)),
        }
    }

    /// What an event gives to the core. Time passes where the event is a timer.
    fn input_of(&mut self, event: &Event, output: &mut Output) -> Option<Input> {
        match event {
            Event::Arrival(envelope) => Some(Input::Envelope(envelope.clone())),
            Event::Stand { round, .. } => self.stand(*round),
            Event::Beat(_) => {
                self.now = self.now.max(self.replica.next_timeout()?);
                output.is_beat = true;
                Some(Input::Tick)
            }
            Event::Submit { command, .. } => {
                let request = Request::Decide {
                    request: RequestId(1),
                    command: command.clone(),
                };
                Some(Input::Request {
                    session: SessionId(1),
                    request,
                })
            }
            Event::Synced(_) | Event::Crash { .. } | Event::Rot { .. } | Event::CrashIn(_) => None,
        }
    }

    /// The election timer fires until a pre-vote has begun, and a peer says yes. A candidate first gives up.
    fn stand(&mut self, round: u64) -> Option<Input> {
        let peer = self
            .config
            .founders
            .iter()
            .copied()
            .find(|one| *one != self.config.replica)?;
        // Twice for a candidate, once more while a handshake is repeated.
        for _ in 0..4 {
            self.now = self.now.max(self.replica.next_timeout()?);
            let mut effects = self.replica.step(self.read_clocks(), Input::Tick);
            let asked = effects
                .take_early()
                .into_iter()
                .find_map(|envelope| match envelope.message {
                    Message::PreVote { attempt } => Some(attempt),
                    _ => None,
                });
            // A greeting that is repeated meanwhile is lost; what is to be written is not.
            drop(self.group.push(effects));
            if let Some(attempt) = asked {
                let message = Message::PreVoteAnswer {
                    attempt,
                    granted: true,
                    round,
                    decided_up_to: Slot::ZERO,
                };
                return Some(Input::Envelope(Envelope {
                    from: peer,
                    process: process_of(peer),
                    to: self.config.replica,
                    message,
                }));
            }
        }
        None
    }

    /// A new process on the same directory.
    fn restart(&mut self, unsynced: UnsyncedWrite, output: &mut Output) {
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
        // A second crash, in the start, is not among the bounds: the count of starts is on disk at once.
        while let Some(batch) = self.group.next_write() {
            self.store.begin(batch);
            self.on_synced(output);
        }
    }

    /// The step that dies half way: what waits for no sync has left, and nothing is written.
    fn die_in(&mut self, input: Input, output: &mut Output) {
        let mut effects = self.replica.step(self.read_clocks(), input);
        self.take_free(&mut effects, output);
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
                return Err(format!(
                    "slot {slot} was decided here, and later with another value"
                ));
            }
        }
        Ok(())
    }
}

impl Process for Host {
    type Event = Event;
    type Facts = Facts;

    fn fingerprint(&self) -> u128 {
        let mut fingerprint = Fingerprint::new();
        self.config.replica.hash(&mut fingerprint);
        if self.rounds == Rounds::Own {
            self.replica.hash_state(&mut fingerprint);
        } else {
            self.replica.hash_log_state(&mut fingerprint);
        }
        (&self.group, &self.store, &self.decided, &self.told).hash(&mut fingerprint);
        fingerprint.value()
    }

    fn facts(&self) -> Facts {
        let status = self.replica.status();
        let machine = self.replica.machine();
        let slot_count = self.store.meta().accepted_up_to.max(status.decided_up_to).0;
        // A rotten record was there once: the invariants are about all that was ever accepted.
        let on_disk = |slot| {
            let record = self.store.records().get(&slot);
            record.map(|(ballot, value)| (*ballot, short(value)))
        };
        let page = machine.outcomes().page(None, Selection::All, 1);
        let recorded = page.first().map(|(_, record)| match record.is_committed() {
            true => Outcome::Committed,
            false => Outcome::Aborted,
        });
        Facts {
            role: status.role,
            is_admitted: status.admission == Admission::Admitted,
            is_writing: self.group.is_writing(),
            promised: status.ballot,
            decided: (1..=slot_count)
                .map(|slot| self.decided.get(&Slot(slot)).map(short))
                .collect(),
            on_disk: (1..=slot_count).map(|slot| on_disk(Slot(slot))).collect(),
            applied: (machine.applied_up_to(), short(machine)),
            told: self.told.clone(),
            recorded,
        }
    }

    fn react(&mut self, event: &Event) -> Result<Vec<Event>, String> {
        let promised_before = self.store.meta().promised;
        let mut output = Output::default();
        match event {
            Event::Synced(_) => self.on_synced(&mut output),
            Event::Crash { is_kept: true, .. } => self.restart(UnsyncedWrite::Kept, &mut output),
            Event::Crash { is_kept: false, .. } => self.restart(UnsyncedWrite::Lost, &mut output),
            Event::Rot { slot, .. } => {
                self.store.corrupt(*slot);
                self.restart(UnsyncedWrite::Kept, &mut output);
            }
            Event::CrashIn(event) => match self.input_of(event, &mut output) {
                Some(input) => self.die_in(input, &mut output),
                None => return Ok(Vec::new()),
            },
            event => {
                let input = self.input_of(event, &mut output);
                output.inputs.extend(input);
            }
        }
        self.settle(&mut output);
        self.note_decided()?;
        let promised = self.store.meta().promised;
        if promised < promised_before {
            return Err(format!(
                "the promise on disk fell from {promised_before} to {promised}"
            ));
        }
        Ok(output.sent)
    }
}
