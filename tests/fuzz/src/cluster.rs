//! Replicas' cores with an instant network and instant disks, on which decoded input takes effect.

use std::collections::VecDeque;
use synod_coordinator_core::durable::RecoveredState;
use synod_coordinator_core::effects::{Effects, GroupCommit, Unsynced};
use synod_coordinator_core::paxos::Envelope;
use synod_coordinator_core::replica::{Config, Replica, ReplicaInput, RoleName};
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId, UnixMillis};
use synod_proto::session::SessionResponse;
use synod_proto::time::{Now, Timestamp};

/// When the transaction of the golden fixtures began.
pub(crate) const START: UnixMillis = UnixMillis(0x017f_22e2_79b0);

/// Far more messages than any input causes.
const MAX_MESSAGES: usize = 10_000;

#[derive(Clone)]
pub(crate) struct Cluster {
    /// Replica 1 is first.
    replicas: Vec<(Replica, GroupCommit)>,
    now: Now,
    in_flight: VecDeque<Envelope>,
    /// If set, only the messages of a replica to itself arrive.
    pub(crate) is_partitioned: bool,
    /// The messages that have arrived from other replicas.
    pub(crate) received: Vec<Envelope>,
    responses: Vec<SessionResponse>,
}

impl Cluster {
    /// Starts replicas on new data directories with this state, and gives them time to elect a leader.
    pub(crate) fn start(count: u8, machine: &StateMachine) -> Self {
        let now = Now {
            monotonic: Timestamp(1_000_000),
            wall: START,
        };
        let mut cluster = Self {
            replicas: Vec::new(),
            now,
            in_flight: VecDeque::new(),
            is_partitioned: false,
            received: Vec::new(),
            responses: Vec::new(),
        };
        for id in 1..=count {
            let config = Config::new(
                ReplicaId(id),
                (1..=count).map(ReplicaId).collect(),
                Incarnation([id; 16]),
            );
            let recovered = RecoveredState {
                compacted_up_to: machine.applied_up_to(),
                ..RecoveredState::default()
            };
            let mut replica = Replica::new(config, recovered, process_of(ReplicaId(id)), id.into());
            replica.resume(machine.clone());
            let effects = replica.start(now);
            cluster.replicas.push((replica, GroupCommit::default()));
            cluster.execute(ReplicaId(id), effects);
        }
        cluster.elect();
        cluster
    }

    /// Waits until an election can have ended.
    pub(crate) fn elect(&mut self) {
        (0..8).for_each(|_| self.wait(100));
    }

    pub(crate) fn replica(&self, id: ReplicaId) -> &Replica {
        &self.replicas[usize::from(id.0 - 1)].0
    }

    pub(crate) fn leader(&self) -> Option<ReplicaId> {
        self.ids()
            .find(|id| self.replica(*id).status().role == RoleName::Serving)
    }

    /// Returns the responses so far, except for those that only unary RPCs get and that hold no reports.
    pub(crate) fn take_session_responses(&mut self) -> impl Iterator<Item = SessionResponse> {
        use SessionResponse::{Listed, ListedInDoubt, MembersChanged};
        let responses = self.responses.drain(..);
        responses.filter(|one| !matches!(one, Listed { .. } | ListedInDoubt { .. } | MembersChanged { .. }))
    }

    /// Advances the clocks and ticks every replica.
    pub(crate) fn wait(&mut self, millis: u64) {
        self.now.monotonic = self.now.monotonic.plus(millis * 1_000);
        self.now.wall = self.now.wall.plus(millis);
        for id in self.ids() {
            self.step(id, ReplicaInput::Tick);
        }
    }

    /// Passes an input to a replica, and delivers messages until none is in flight.
    pub(crate) fn step(&mut self, id: ReplicaId, input: ReplicaInput) {
        self.step_once(id, input);
        for _ in 0..MAX_MESSAGES {
            let Some(envelope) = self.in_flight.pop_front() else {
                return;
            };
            if envelope.from != envelope.to {
                if self.is_partitioned || !self.ids().any(|id| id == envelope.to) {
                    continue;
                }
                self.received.push(envelope.clone());
            }
            self.step_once(envelope.to, ReplicaInput::Envelope(envelope));
        }
        panic!("the replicas do not stop sending messages");
    }

    fn ids(&self) -> impl Iterator<Item = ReplicaId> + use<> {
        (1..).map(ReplicaId).take(self.replicas.len())
    }

    fn step_once(&mut self, id: ReplicaId, input: ReplicaInput) {
        let effects = self.replicas[usize::from(id.0 - 1)].0.step(self.now, input);
        self.execute(id, effects);
    }

    fn execute(&mut self, id: ReplicaId, mut effects: Effects<Unsynced>) {
        self.in_flight.extend(effects.take_early());
        let responses = effects.take_responses().into_iter();
        self.responses.extend(responses.map(|outgoing| outgoing.response));
        let (_, writes) = &mut self.replicas[usize::from(id.0 - 1)];
        let mut synced = Vec::from_iter(writes.push(effects));
        if writes.next_write().is_some() {
            synced.extend(writes.on_synced());
        }
        for effects in synced {
            self.in_flight.extend(effects.into_gated());
        }
    }
}

pub(crate) fn process_of(replica: ReplicaId) -> ProcessNonce {
    ProcessNonce(replica.0.into())
}
