//! The simulated world: hosts, network, services, virtual time and the checkers that observe them.

mod burst;
mod cloned_replicas;
mod corruption;
mod delayed;
mod fault_coverage;
mod injection;
mod intruder;
mod majority_heal;
mod operator;
mod partition;
mod peer_connections;
mod replicas;
mod services;
mod survivable_loss;
mod triggered_faults;

use crate::actors::databases::ModelDatabases;
use crate::actors::{Actor, ActorId, ActorMessage, SessionTransport};
use crate::checkers::log::LogChecker;
use crate::checkers::{CheckKind, Checkers, Violation, require};
use crate::disk_model::{DiskModel, UnsyncedWrite};
use crate::faults::Fault;
use crate::host::{DiskHealth, Host};
use crate::identities::peer_address;
use crate::log_disk::LogDisk;
use crate::network::{Network, NetworkConditions};
use crate::schedule::{EventQueue, Micros};
use crate::trace::{Trace, TraceDetail};
use crate::workloads::Workload;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::effects::{CheckpointTask, Fetch};
use synod_coordinator_core::paxos::{Envelope, Slot};
use synod_coordinator_core::random::Random;
use synod_coordinator_core::replica::{Config, CoreStatus, ReplicaInput, RoleName};
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::auth::Principal;
use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId, SessionId};
use synod_proto::session::{SessionRequest, SessionResponse};
use synod_proto::version::ProtocolVersion;

/// A protocol version that exists only in tests. Simulated replicas support it, so every run that lasts long enough
/// upgrades the log under faults.
pub const TEST_VERSION: ProtocolVersion = ProtocolVersion(ProtocolVersion::NEWEST.0 + 1);

/// A scheduled simulation event.
#[derive(Clone, Debug)]
pub(crate) enum SimEvent {
    Envelope(Envelope),
    Wake {
        replica: ReplicaId,
        start_count: u64,
        at: Micros,
    },
    Synced {
        replica: ReplicaId,
        start_count: u64,
    },
    Fetched {
        replica: ReplicaId,
        start_count: u64,
        fetch: Fetch,
    },
    CheckpointTask {
        replica: ReplicaId,
        start_count: u64,
        task: CheckpointTask,
    },
    Connected {
        replica: ReplicaId,
        peer: ReplicaId,
    },
    Disconnected {
        replica: ReplicaId,
        peer: ReplicaId,
        process: ProcessNonce,
    },
    /// A replica has dialed a peer after their connection closed.
    Redialed {
        replica: ReplicaId,
        peer: ReplicaId,
    },
    Clone(ReplicaId, cloned_replicas::CloneEvent),
    Request {
        session: SessionId,
        request: SessionRequest,
    },
    SessionClosed {
        session: SessionId,
    },
    Response {
        session: SessionId,
        response: SessionResponse,
    },
    SessionLost {
        session: SessionId,
    },
    ServiceMessage {
        from: ActorId,
        to: ActorId,
        message: ActorMessage,
    },
    ActorWake {
        actor: ActorId,
        start_count: u64,
        token: u64,
    },
    Fault(crate::faults::Fault),
    Released(delayed::DeliveryPath),
    PollTrigger,
    Intrusion(intruder::Intrusion),
}

/// Network conditions for the traffic of services.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ClientNetwork {
    /// Minimum and maximum delay between a service and a replica, or between two services.
    pub delay_us: (Micros, Micros),
    /// Message loss rate, in parts per million.
    pub loss_ppm: u64,
}

/// Default limit on the time that a service needs to detect a dead session: a terminating process closes its
/// connections, or a router reports the machine as unreachable.
pub const DEFAULT_DETECTION_US: Micros = 300_000;

/// Time limit for a healed service to complete one transaction and its follow-up work.
const SERVICE_TIMEOUT_US: Micros = 90_000_000;

/// More events than this at one instant indicate an infinite loop; far fewer arrive together even after the
/// longest outage.
const MAX_EVENTS_PER_INSTANT: u64 = 100_000;

/// Default clock drift: that of a quartz clock on replicas, and none on services.
pub const DEFAULT_DRIFT_PPM: (u32, u32) = (200, 0);

/// Configuration of a world.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorldSetup {
    /// Seed for all randomness.
    pub seed: u64,
    /// Number of initial replicas, with ids starting at 1.
    pub replica_count: u8,
    /// Number of spare machines, which have empty data directories and the subsequent ids.
    pub spare_count: u8,
    /// Network conditions between replicas.
    pub peer_network: NetworkConditions,
    /// Network conditions between services, and between services and replicas.
    pub client_network: ClientNetwork,
    /// Maximum time that an input waits at a replica.
    pub max_input_delay_us: Micros,
    /// Initial sync latency.
    pub sync_us: Micros,
    /// Maximum time that a service needs to detect a dead session.
    pub max_detection_us: Micros,
    /// Maximum drift of monotonic clocks in microseconds per second, for replicas and for services.
    pub max_drift_ppm: (u32, u32),
    /// Level of detail of the trace.
    #[serde(skip)]
    pub detail: TraceDetail,
}

impl WorldSetup {
    /// Returns a fault-free configuration in which the only randomness is the replicas' own.
    pub fn scripted(seed: u64, replica_count: u8) -> Self {
        Self {
            seed,
            replica_count,
            spare_count: 0,
            peer_network: NetworkConditions::CONSTANT_LATENCY,
            client_network: ClientNetwork {
                delay_us: (300, 300),
                loss_ppm: 0,
            },
            max_input_delay_us: 0,
            sync_us: 200,
            max_detection_us: DEFAULT_DETECTION_US,
            max_drift_ppm: DEFAULT_DRIFT_PPM,
            detail: TraceDetail::Hash,
        }
    }

    /// Returns the ids of all machines that can run a replica.
    pub fn machines(&self) -> BTreeSet<ReplicaId> {
        (1..=self.replica_count + self.spare_count)
            .map(ReplicaId)
            .collect()
    }
}

#[derive(Debug)]
struct ActorHost {
    actor: Box<dyn Actor>,
    start_count: u64,
    wall_offset_ms: i64,
    drift_ppm: i32,
}

#[derive(Clone, Copy, Debug)]
struct SimSession {
    /// `None` if the test itself owns the session.
    owner: Option<ActorId>,
    replica: ReplicaId,
    is_open: bool,
    transport: SessionTransport,
    /// Whether each direction (to the replica, from the replica) has lost a message and delivers nothing
    /// more.
    is_severed: (bool, bool),
    /// The run of the replica's process to which the session was opened.
    start_count: u64,
    /// Arrival time of the last event sent on the stream: at the replica, and at the service.
    busy_until: (Micros, Micros),
}

#[derive(Debug)]
pub struct World {
    setup: WorldSetup,
    schedule: EventQueue<SimEvent>,
    pub hosts: BTreeMap<ReplicaId, Host>,
    pub network: Network,
    pub databases: ModelDatabases,
    pub checkers: Checkers,
    pub trace: Trace,
    actors: BTreeMap<ActorId, ActorHost>,
    workloads: Vec<Box<dyn Workload>>,
    sessions: BTreeMap<SessionId, SimSession>,
    next_session: u64,
    mailboxes: BTreeMap<SessionId, Vec<SessionResponse>>,
    burst: burst::BurstState,
    delayed: delayed::DelayedEvents,
    intruder: Option<intruder::Intruder>,
    armed_trigger: Option<triggered_faults::ArmedTrigger>,
    random: Random,
    actors_random: Random,
    /// Randomness for streams, and for calls between services that use the participant library.
    streams_random: Random,
    links_random: Random,
    /// The time until which each direction of a link has no connection, although the network works.
    closed_until: BTreeMap<(ReplicaId, ReplicaId), Micros>,
    clones_random: Random,
    backups: BTreeMap<ReplicaId, (DiskModel, Option<LogDisk>)>,
    /// Clones of data directories that run alongside their originals.
    clones: BTreeMap<ReplicaId, Host>,
    incarnation_count: u64,
    event_count: u64,
    /// Number of events since time last advanced.
    event_count_now: u64,
    drained: BTreeSet<ReplicaId>,
    /// Data directories that lost data that peers know of, and that have not been rejected yet.
    awaiting_rejection: BTreeSet<ReplicaId>,
    /// Replicas whose data directories are swapped.
    swapped: Option<(ReplicaId, ReplicaId)>,
    /// Downtime of each machine after a planned crash.
    down_us: BTreeMap<ReplicaId, Micros>,
    /// Times at which faults were stopped; two if some replicas were left faulty at first.
    healings: Vec<Micros>,
    /// Replicas that the last healing left faulty.
    unhealed: BTreeMap<ReplicaId, majority_heal::ResidualFault>,
    /// Replicas whose data directories may have lost data at some point.
    lossy_replicas: BTreeSet<ReplicaId>,
    /// Number of times that slots were read from disk for a lagging replica.
    pub fetch_count: u64,
    /// Sessions that the coordinator closed, for inspection by tests.
    pub ended_sessions: BTreeSet<SessionId>,
}

impl World {
    /// Creates a world in which every initial replica runs on an empty data directory.
    pub fn new(setup: WorldSetup) -> Result<Self, Violation> {
        Self::with_config(setup, |_| {})
    }

    /// Creates a world with an adapted replica configuration.
    pub fn with_config(setup: WorldSetup, adapt: impl Fn(&mut Config)) -> Result<Self, Violation> {
        let replicas: BTreeSet<ReplicaId> = (1..=setup.replica_count).map(ReplicaId).collect();
        let mut world = Self {
            setup,
            schedule: EventQueue::default(),
            hosts: BTreeMap::new(),
            network: Network::new(setup.seed ^ 0x6e65_7477, setup.peer_network),
            databases: ModelDatabases::default(),
            checkers: Checkers {
                log: LogChecker::new(replicas.clone()),
                ..Checkers::default()
            },
            trace: Trace::new(setup.detail),
            actors: BTreeMap::new(),
            workloads: Vec::new(),
            sessions: BTreeMap::new(),
            next_session: 0,
            mailboxes: BTreeMap::new(),
            burst: burst::BurstState::default(),
            delayed: delayed::DelayedEvents::default(),
            intruder: None,
            armed_trigger: None,
            random: Random::new(setup.seed ^ 0x776f_726c),
            actors_random: Random::new(setup.seed ^ 0x6163_746f),
            streams_random: Random::new(setup.seed ^ 0x7374_7265),
            links_random: Random::new(setup.seed ^ 0x6c69_6e6b),
            closed_until: BTreeMap::new(),
            clones_random: Random::new(setup.seed ^ 0x646f_7562),
            backups: BTreeMap::new(),
            clones: BTreeMap::new(),
            incarnation_count: 0,
            event_count: 0,
            event_count_now: 0,
            drained: BTreeSet::new(),
            awaiting_rejection: BTreeSet::new(),
            swapped: None,
            down_us: BTreeMap::new(),
            healings: Vec::new(),
            unhealed: BTreeMap::new(),
            lossy_replicas: BTreeSet::new(),
            fetch_count: 0,
            ended_sessions: BTreeSet::new(),
        };
        world.checkers.clocks.max_drift_ppm = setup.max_drift_ppm.0;
        for id in &replicas {
            let incarnation = world.new_incarnation();
            let mut config = Config::new(*id, replicas.clone(), incarnation);
            config.addresses = replicas.iter().map(|one| (*one, peer_address(*one))).collect();
            config.newest_version = TEST_VERSION;
            adapt(&mut config);
            let mut host = Host::new(config, DiskModel::new(incarnation));
            host.disk = DiskHealth::Healthy(setup.sync_us);
            world.hosts.insert(*id, host);
        }
        for id in &replicas {
            world.start(*id)?;
        }
        for _ in 0..setup.spare_count {
            world.add_machine();
        }
        Ok(world)
    }

    /// Adds a stopped machine with an empty data directory. Its configuration lists all existing machines.
    pub fn add_machine(&mut self) -> ReplicaId {
        let last = self.hosts.values().next_back().expect("a world has replicas");
        let id = ReplicaId(last.id().0 + 1);
        let mut config = last.config.clone();
        config.replica = id;
        config.initial_members.insert(id);
        config.addresses.insert(id, peer_address(id));
        config.incarnation = self.new_incarnation();
        let store = DiskModel::new(config.incarnation);
        let mut host = Host::new(config, store);
        host.disk = DiskHealth::Healthy(self.setup.sync_us);
        self.hosts.insert(id, host);
        id
    }

    /// Replaces the cluster with one restored from a backup, with clocks that are ahead by `ahead_ms`. Must
    /// be called before anything is written.
    pub fn restore(&mut self, backup: &StateMachine, ahead_ms: i64) -> CheckKind {
        let replicas: BTreeSet<ReplicaId> = self.hosts.keys().copied().collect();
        let restored = backup.clone().restored(&replicas);
        self.checkers.log = LogChecker::restored(restored.clone());
        for id in &replicas {
            self.on_fault(Fault::Crash(*id, UnsyncedWrite::Lost))?;
            let mut store = DiskModel::new(self.new_incarnation());
            store.add_checkpoint(restored.clone(), false);
            self.host(*id).replace(store, None);
            self.on_fault(Fault::WallClock(*id, ahead_ms))?;
        }
        replicas
            .into_iter()
            .try_for_each(|id| self.on_fault(Fault::Start(id)))
    }

    /// Gives every replica the real log on its own simulated disk. Must be called before anything is written.
    pub fn attach_logs(&mut self, segment_bytes: u64) {
        for host in self.hosts.values_mut() {
            assert_eq!(
                host.store.meta().start,
                0,
                "logs must be attached before anything is written"
            );
            let seed = self.setup.seed ^ (u64::from(host.id().0) << 32);
            host.log = Some(LogDisk::new(
                host.id(),
                host.store.incarnation,
                segment_bytes,
                seed,
            ));
        }
    }

    /// Adds a service and starts it.
    pub fn add_actor(&mut self, actor: impl Actor + 'static) -> ActorId {
        let id = ActorId(self.actor_count());
        let drift_ppm = self.draw_service_drift(id);
        self.actors.insert(
            id,
            ActorHost {
                actor: Box::new(actor),
                start_count: 1,
                wall_offset_ms: 0,
                drift_ppm,
            },
        );
        self.with_actor(id, |actor, context| actor.on_start(context))
            .expect("starting an actor cannot violate an invariant");
        id
    }

    /// Adds a workload's services, and keeps the workload for its final checks.
    pub fn add_workload(&mut self, mut workload: Box<dyn Workload>) {
        workload.populate(self);
        self.workloads.push(workload);
    }

    pub fn workloads(&self) -> impl Iterator<Item = &dyn Workload> {
        self.workloads.iter().map(AsRef::as_ref)
    }

    /// Adds the workloads' counters to the run's coverage points.
    pub fn collect_coverage(&mut self) {
        for (group, counts) in self.workloads.iter().map(|one| one.counts()) {
            for (name, count) in counts {
                self.checkers.coverage.count(group, name, count);
            }
        }
    }

    /// Returns the number of services, which is also the next service's id.
    pub fn actor_count(&self) -> u32 {
        u32::try_from(self.actors.len()).expect("the number of actors fits in u32")
    }

    pub fn now(&self) -> Micros {
        self.schedule.now()
    }

    pub fn event_count(&self) -> u64 {
        self.event_count
    }

    /// Returns the times at which faults were stopped.
    pub fn healings(&self) -> &[Micros] {
        &self.healings
    }

    pub fn replicas(&self) -> Vec<ReplicaId> {
        self.hosts.keys().copied().collect()
    }

    /// Returns a replica's status if it is running.
    pub fn status(&self, id: ReplicaId) -> Option<CoreStatus> {
        Some(self.hosts[&id].replica()?.status())
    }

    /// Returns the serving leader; if several replicas believe that they are, the one with the highest
    /// ballot.
    pub fn serving(&self) -> Option<ReplicaId> {
        let running = self
            .hosts
            .values()
            .filter_map(|host| Some((host.id(), host.replica()?.status())));
        running
            .filter(|(_, status)| status.role == RoleName::Serving)
            .max_by_key(|(_, status)| status.ballot)
            .map(|(id, _)| id)
    }

    pub fn schedule_fault(&mut self, at: Micros, fault: crate::faults::Fault) {
        self.schedule.at(at, SimEvent::Fault(fault));
    }

    /// Returns whether no service has unfinished work.
    pub fn is_idle(&self) -> bool {
        self.unfinished().next().is_none()
    }

    /// Returns the services that have unfinished work, with a description of it.
    pub fn unfinished(&self) -> impl Iterator<Item = (ActorId, &'static str)> {
        let left = |(id, actor_host): (&ActorId, &ActorHost)| Some((*id, actor_host.actor.unfinished()?));
        self.actors.iter().filter_map(left)
    }

    /// Stops every service from starting new work.
    pub fn quiesce(&mut self) {
        for actor_host in self.actors.values_mut() {
            actor_host.actor.on_quiesce();
        }
    }

    /// Makes each service in turn perform one more operation. The workloads check that it succeeds.
    pub fn probe_services(&mut self) -> CheckKind {
        let all: Vec<ActorId> = self.actors.keys().copied().collect();
        all.into_iter().try_for_each(|id| {
            self.with_actor(id, |actor, context| actor.on_probe(context))?;
            self.wait_until_idle(SERVICE_TIMEOUT_US, "a healed service completes its work", |_| {
                true
            })
        })
    }

    /// Like [`wait_until`](Self::wait_until), but also waits until no service has unfinished work and no branch is
    /// prepared. A timeout names the services that are not idle.
    pub fn wait_until_idle(
        &mut self,
        length: Micros,
        what: &str,
        condition: impl Fn(&Self) -> bool,
    ) -> CheckKind {
        let is_done =
            |world: &Self| world.is_idle() && world.databases.prepared().next().is_none() && condition(world);
        self.wait_until(length, what, is_done).map_err(|violation| {
            let left = self.unfinished();
            let left = left.map(|(actor, what)| format!("; service {} has {what}", actor.0));
            Violation(format!("{violation}{}", left.collect::<String>()))
        })
    }

    pub fn run_until(&mut self, end: Micros) -> CheckKind {
        while self.schedule.next_at().is_some_and(|at| at <= end) {
            self.run_one()?;
        }
        self.schedule.advance_to(end);
        Ok(())
    }

    pub fn run_for(&mut self, length: Micros) -> CheckKind {
        self.run_until(self.now() + length)
    }

    /// Runs until `condition` holds, evaluating it after every event. Fails if it does not hold within
    /// `length`.
    pub fn wait_until(&mut self, length: Micros, what: &str, condition: impl Fn(&Self) -> bool) -> CheckKind {
        let end = self.now() + length;
        while !condition(self) {
            let is_due = self.schedule.next_at().is_some_and(|at| at <= end);
            require(is_due, || {
                format!("{what}: timed out {length} us after {}", end - length)
            })?;
            self.run_one()?;
        }
        Ok(())
    }

    pub fn run_one(&mut self) -> CheckKind {
        let before = self.now();
        let Some(event) = self.schedule.pop() else {
            return Ok(());
        };
        self.event_count += 1;
        let now = self.now();
        self.event_count_now = if now > before { 1 } else { self.event_count_now + 1 };
        self.trace.record(now, kind(&event), format_args!("{event:?}"));
        require(self.event_count_now <= MAX_EVENTS_PER_INSTANT, || {
            format!(
                "time is not advancing at {now} us; after {MAX_EVENTS_PER_INSTANT} events, the next is \
                 {event:?}"
            )
        })?;
        self.on_event(event)
    }

    fn on_event(&mut self, event: SimEvent) -> CheckKind {
        let Some(event) = self.filter_event(event) else {
            return Ok(());
        };
        match event {
            SimEvent::Envelope(envelope) => {
                if self.network.is_open(envelope.from, envelope.to)
                    && !self.is_closed(envelope.from, envelope.to)
                {
                    self.deliver_to_clone(&envelope)?;
                    self.enqueue_input(envelope.to, ReplicaInput::Envelope(envelope));
                }
                Ok(())
            }
            SimEvent::Wake {
                replica,
                start_count,
                at,
            } => self.on_wake(replica, start_count, at),
            SimEvent::Synced { replica, start_count } => self.on_synced(replica, start_count),
            SimEvent::Fetched {
                replica,
                start_count,
                fetch,
            } => {
                // A process that has exited reads nothing.
                let host = &self.hosts[&replica];
                if host.start_count == start_count && host.process.is_some() {
                    let values = host.fetch(fetch)?;
                    let slots = fetch.first.0..=fetch.up_to.0;
                    if slots.map(Slot).any(|slot| host.store.has_latent_corruption(slot)) {
                        self.checkers
                            .coverage
                            .on_disk_fault("read for a peer hit corruption");
                    }
                    self.enqueue_input(replica, ReplicaInput::Fetched { fetch, values });
                }
                Ok(())
            }
            SimEvent::CheckpointTask {
                replica,
                start_count,
                task,
            } => self.on_checkpoint_task(replica, start_count, task),
            SimEvent::Connected { replica, peer } => {
                self.on_connected(replica, peer);
                Ok(())
            }
            SimEvent::Disconnected {
                replica,
                peer,
                process,
            } => {
                self.on_disconnected(replica, peer, process);
                Ok(())
            }
            SimEvent::Redialed { replica, peer } => {
                self.on_redialed(replica, peer);
                Ok(())
            }
            SimEvent::Clone(id, moment) => self.on_clone_event(id, moment),
            SimEvent::Request { session, request } => {
                if let Some(one) = self
                    .sessions
                    .get(&session)
                    .copied()
                    .filter(|one| self.reaches(one))
                {
                    let checker = self.checkers.authorization.as_ref();
                    let principal = checker.map_or(Principal::Insecure, |checker| checker.principal(session));
                    let input = ReplicaInput::Request {
                        session,
                        principal,
                        request,
                    };
                    self.enqueue_input(one.replica, input);
                }
                Ok(())
            }
            SimEvent::SessionClosed { session } => {
                let replica = self.sessions[&session].replica;
                if self.hosts[&replica]
                    .process
                    .as_ref()
                    .is_some_and(|one| one.sessions.contains(&session))
                {
                    self.enqueue_input(replica, ReplicaInput::SessionClosed(session));
                }
                Ok(())
            }
            SimEvent::Response { session, response } => self.on_response(session, response),
            SimEvent::SessionLost { session } => self.on_session_lost(session),
            SimEvent::ServiceMessage { from, to, message } => {
                self.with_actor(to, |actor, context| actor.on_message(context, from, message))
            }
            SimEvent::ActorWake {
                actor,
                start_count,
                token,
            } if self.actors[&actor].start_count == start_count => {
                self.with_actor(actor, |actor, context| actor.on_wake(context, token))
            }
            SimEvent::ActorWake { .. } => Ok(()),
            SimEvent::Fault(fault) => self.on_fault(fault),
            SimEvent::Released(way) => self.on_released(way),
            SimEvent::PollTrigger => self.on_poll_trigger(),
            SimEvent::Intrusion(intrusion) => self.on_intrusion(intrusion),
        }
    }

    fn new_incarnation(&mut self) -> Incarnation {
        self.incarnation_count += 1;
        Incarnation(u128::from(self.incarnation_count).to_be_bytes())
    }
}

fn kind(event: &SimEvent) -> u64 {
    match event {
        SimEvent::Envelope(envelope) => u64::from(envelope.from.0) << 8 | u64::from(envelope.to.0),
        SimEvent::Wake { replica, .. } => 1 << 16 | u64::from(replica.0),
        SimEvent::Synced { replica, .. } => 2 << 16 | u64::from(replica.0),
        SimEvent::Fetched { replica, .. } => 3 << 16 | u64::from(replica.0),
        SimEvent::Connected { replica, .. } => 4 << 16 | u64::from(replica.0),
        SimEvent::Request { session, .. } => 5 << 16 | session.0 << 24,
        SimEvent::SessionClosed { session } => 6 << 16 | session.0 << 24,
        SimEvent::Response { session, .. } => 7 << 16 | session.0 << 24,
        SimEvent::SessionLost { session } => 8 << 16 | session.0 << 24,
        SimEvent::ServiceMessage { to, .. } => 9 << 16 | u64::from(to.0),
        SimEvent::ActorWake { actor, .. } => 10 << 16 | u64::from(actor.0),
        SimEvent::Fault(_) => 11 << 16,
        SimEvent::Released(_) => 12 << 16,
        SimEvent::PollTrigger => 13 << 16,
        SimEvent::Disconnected { replica, .. } => 14 << 16 | u64::from(replica.0),
        SimEvent::Clone(replica, _) => 15 << 16 | u64::from(replica.0),
        SimEvent::CheckpointTask { replica, .. } => 16 << 16 | u64::from(replica.0),
        SimEvent::Intrusion(_) => 17 << 16,
        SimEvent::Redialed { replica, .. } => 18 << 16 | u64::from(replica.0),
    }
}
