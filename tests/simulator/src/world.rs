//! The simulated world: hosts, network, services, time, and the checkers that watch them.

mod ambush;
mod doubles;
mod effects;
mod faulty;
mod held;
mod known;
mod links;
mod operator;
mod partition;
mod replicas;
mod rot;
mod rush;
mod services;
mod sufficient;

use crate::actors::databases::Databases;
use crate::actors::{Actor, ActorId, Carriage, Speech};
use crate::checkers::log::LogChecker;
use crate::checkers::{Check, Checkers, Violation, require};
use crate::faults::Fault;
use crate::host::{Disk, Host};
use crate::log_disk::LogDisk;
use crate::network::{Network, Weather};
use crate::schedule::{Micros, Schedule};
use crate::store::{Store, UnsyncedWrite};
use crate::trace::{Detail, Trace};
use crate::workloads::Workload;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::effects::{CheckpointTask, Fetch};
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::paxos::{Envelope, Slot};
use synod_coordinator_core::random::Random;
use synod_coordinator_core::replica::{Config, Input, RoleName, Status};
use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId, SessionId};
use synod_proto::session::{Request, Response};
use synod_proto::version::ProtocolVersion;

/// A protocol version that exists only in tests. Simulated replicas support it, so every run that lasts long enough
/// upgrades the log under faults.
pub const TEST_VERSION: ProtocolVersion = ProtocolVersion(ProtocolVersion::NEWEST.0 + 1);

/// Something that happens at a moment.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    Envelope(Envelope),
    Wake {
        replica: ReplicaId,
        life: u64,
        at: Micros,
    },
    Synced {
        replica: ReplicaId,
        life: u64,
    },
    Fetched {
        replica: ReplicaId,
        life: u64,
        fetch: Fetch,
    },
    CheckpointTask {
        replica: ReplicaId,
        life: u64,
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
    Double(ReplicaId, doubles::Moment),
    Request {
        session: SessionId,
        request: Request,
    },
    SessionClosed {
        session: SessionId,
    },
    Response {
        session: SessionId,
        response: Response,
    },
    SessionLost {
        session: SessionId,
    },
    Speech {
        from: ActorId,
        to: ActorId,
        speech: Speech,
    },
    ActorWake {
        actor: ActorId,
        life: u64,
        token: u64,
    },
    Fault(crate::faults::Fault),
    Released(held::Way),
    Look,
}

/// How services' traffic behaves.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Lines {
    /// The shortest and the longest delay between a service and a replica, or between two services.
    pub delay_us: (Micros, Micros),
    /// How many of a million are lost.
    pub loss_ppm: u64,
}

/// How long a service usually takes at most to notice that the other end of its session is gone: a machine that ends
/// closes its connections, or a router answers that the machine is unreachable.
pub const NOTICE_US_USUAL: Micros = 300_000;

/// How long a healed service may take for one transaction, and what follows from it.
const SERVICE_PATIENCE_US: Micros = 90_000_000;

/// More events than this at one moment are an endless loop: far fewer arrive together after the longest absence.
const EVENTS_AT_ONCE_MAX: u64 = 100_000;

/// The drift of a quartz clock at replicas, and none at services.
pub const DRIFT_PPM_USUAL: (u32, u32) = (200, 0);

/// How a world is set up.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Setup {
    /// Determines everything that is random.
    pub seed: u64,
    /// How many replicas found the cluster, numbered from 1.
    pub replica_count: u8,
    /// How many spare machines there are, with empty directories and the numbers after those.
    pub spare_count: u8,
    /// Between replicas.
    pub weather: Weather,
    /// Between services, and between services and replicas.
    pub lines: Lines,
    /// How long mail waits at a replica, at most.
    pub mail_us_max: Micros,
    /// How long a sync takes, at first.
    pub sync_us: Micros,
    /// How long a service takes at most to find that its session's other end is gone.
    pub notice_us_max: Micros,
    /// How many microseconds a second monotonic clocks gain or lose at most: of replicas, and of services.
    pub drift_ppm_max: (u32, u32),
    /// How much of the run is kept.
    #[serde(skip)]
    pub detail: Detail,
}

impl Setup {
    /// A quiet world in which nothing is left to chance but what the replicas draw themselves.
    pub fn scripted(seed: u64, replica_count: u8) -> Self {
        Self {
            seed,
            replica_count,
            spare_count: 0,
            weather: Weather::EVEN,
            lines: Lines {
                delay_us: (300, 300),
                loss_ppm: 0,
            },
            mail_us_max: 0,
            sync_us: 200,
            notice_us_max: NOTICE_US_USUAL,
            drift_ppm_max: DRIFT_PPM_USUAL,
            detail: Detail::Hash,
        }
    }

    /// Every machine on which a replica may run.
    pub fn machines(&self) -> BTreeSet<ReplicaId> {
        (1..=self.replica_count + self.spare_count)
            .map(ReplicaId)
            .collect()
    }
}

#[derive(Debug)]
struct Cast {
    actor: Box<dyn Actor>,
    life: u64,
    wall_offset_ms: i64,
    drift_ppm: i32,
}

#[derive(Clone, Copy, Debug)]
struct Session {
    /// `None`: the test itself.
    owner: Option<ActorId>,
    replica: ReplicaId,
    is_open: bool,
    carriage: Carriage,
    /// Whether a stream has lost something and carries nothing more: to the replica, and from it.
    is_severed: (bool, bool),
    /// The life of the replica's process that the session was opened with.
    life: u64,
    /// When the last event that was sent on a stream arrives: at the replica, and at the service.
    busy_until: (Micros, Micros),
}

#[derive(Debug)]
pub struct World {
    setup: Setup,
    schedule: Schedule<Event>,
    pub hosts: BTreeMap<ReplicaId, Host>,
    pub network: Network,
    pub databases: Databases,
    pub checkers: Checkers,
    pub trace: Trace,
    actors: BTreeMap<ActorId, Cast>,
    workloads: Vec<Box<dyn Workload>>,
    sessions: BTreeMap<SessionId, Session>,
    next_session: u64,
    mailboxes: BTreeMap<SessionId, Vec<Response>>,
    rush: rush::Rush,
    held: held::Held,
    lurking: Option<ambush::Lurking>,
    random: Random,
    actors_random: Random,
    /// For streams, and for calls between services over the library.
    streams_random: Random,
    links_random: Random,
    doubles_random: Random,
    backups: BTreeMap<ReplicaId, (Store, Option<LogDisk>)>,
    /// Copies of directories that run beside their originals.
    doubles: BTreeMap<ReplicaId, Host>,
    incarnation_count: u64,
    event_count: u64,
    /// How many events happened since the time last moved on.
    event_count_now: u64,
    drained: BTreeSet<ReplicaId>,
    /// Directories that lost something which peers remember, and are not refused yet.
    awaiting_refusal: BTreeSet<ReplicaId>,
    /// Replicas whose directories have changed places.
    swapped: Option<(ReplicaId, ReplicaId)>,
    /// How long a machine stays down that stops as planned.
    down_us: BTreeMap<ReplicaId, Micros>,
    /// When all faults were ended: twice if some replicas were left broken at first.
    healings: Vec<Micros>,
    /// Replicas that the last healing left broken.
    left_out: BTreeMap<ReplicaId, sufficient::Broken>,
    /// Replicas whose directories may have lost something, at any time.
    doubtful: BTreeSet<ReplicaId>,
    /// How often slots were read from a disk for a lagging replica.
    pub fetch_count: u64,
    /// Sessions that the coordinator ended, for tests that ask.
    pub ended_sessions: BTreeSet<SessionId>,
}

impl World {
    /// A world in which every founder has an empty directory and runs.
    pub fn new(setup: Setup) -> Result<Self, Violation> {
        Self::with_config(setup, |_| {})
    }

    /// A world whose replicas are configured otherwise.
    pub fn with_config(setup: Setup, adapt: impl Fn(&mut Config)) -> Result<Self, Violation> {
        let replicas: BTreeSet<ReplicaId> = (1..=setup.replica_count).map(ReplicaId).collect();
        let mut world = Self {
            setup,
            schedule: Schedule::default(),
            hosts: BTreeMap::new(),
            network: Network::new(setup.seed ^ 0x6e65_7477, setup.weather),
            databases: Databases::default(),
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
            rush: rush::Rush::default(),
            held: held::Held::default(),
            lurking: None,
            random: Random::new(setup.seed ^ 0x776f_726c),
            actors_random: Random::new(setup.seed ^ 0x6163_746f),
            streams_random: Random::new(setup.seed ^ 0x7374_7265),
            links_random: Random::new(setup.seed ^ 0x6c69_6e6b),
            doubles_random: Random::new(setup.seed ^ 0x646f_7562),
            backups: BTreeMap::new(),
            doubles: BTreeMap::new(),
            incarnation_count: 0,
            event_count: 0,
            event_count_now: 0,
            drained: BTreeSet::new(),
            awaiting_refusal: BTreeSet::new(),
            swapped: None,
            down_us: BTreeMap::new(),
            healings: Vec::new(),
            left_out: BTreeMap::new(),
            doubtful: BTreeSet::new(),
            fetch_count: 0,
            ended_sessions: BTreeSet::new(),
        };
        world.checkers.clocks.drift_ppm_max = setup.drift_ppm_max.0;
        for id in &replicas {
            let incarnation = world.new_incarnation();
            let mut config = Config::new(*id, replicas.clone(), incarnation);
            config.newest_version = TEST_VERSION;
            adapt(&mut config);
            let mut host = Host::new(config, Store::new(incarnation));
            host.disk = Disk::Healthy(setup.sync_us);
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

    /// One more machine with an empty directory, which does not run yet. Its configuration names all that are there.
    pub fn add_machine(&mut self) -> ReplicaId {
        let last = self.hosts.values().next_back().expect("a world has replicas");
        let id = ReplicaId(last.id().0 + 1);
        let mut config = last.config.clone();
        config.replica = id;
        config.founders.insert(id);
        config.incarnation = self.new_incarnation();
        let store = Store::new(config.incarnation);
        let mut host = Host::new(config, store);
        host.disk = Disk::Healthy(self.setup.sync_us);
        self.hosts.insert(id, host);
        id
    }

    /// Replaces the cluster by one that was restored from a backup, with clocks ahead. Only before anything is written.
    pub fn restore(&mut self, backup: &Machine, ahead_ms: i64) -> Check {
        let replicas: BTreeSet<ReplicaId> = self.hosts.keys().copied().collect();
        let restored = backup.clone().restored(&replicas);
        self.checkers.log = LogChecker::restored(restored.clone());
        for id in &replicas {
            self.on_fault(Fault::Crash(*id, UnsyncedWrite::Lost))?;
            let mut store = Store::new(self.new_incarnation());
            store.keep_state(restored.clone(), false);
            self.host(*id).replace(store, None);
            self.on_fault(Fault::WallClock(*id, ahead_ms))?;
        }
        replicas
            .into_iter()
            .try_for_each(|id| self.on_fault(Fault::Start(id)))
    }

    /// Gives every replica the product's log, on a simulated disk of its own. Only before anything is written.
    pub fn attach_logs(&mut self, segment_bytes: u64) {
        for host in self.hosts.values_mut() {
            assert_eq!(host.store.meta().start, 0, "nothing was written");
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
            Cast {
                actor: Box::new(actor),
                life: 1,
                wall_offset_ms: 0,
                drift_ppm,
            },
        );
        self.with_actor(id, |actor, scene| actor.on_start(scene))
            .expect("a start says nothing that is checked");
        id
    }

    /// Adds the services of a workload, and keeps the workload for its checks at the end.
    pub fn add_workload(&mut self, mut workload: Box<dyn Workload>) {
        workload.populate(self);
        self.workloads.push(workload);
    }

    pub fn workloads(&self) -> impl Iterator<Item = &dyn Workload> {
        self.workloads.iter().map(AsRef::as_ref)
    }

    /// Adds what the workloads counted to the run's points.
    pub fn take_points(&mut self) {
        for (group, counts) in self.workloads.iter().map(|one| one.counts()) {
            for (name, count) in counts {
                self.checkers.points.count(group, name, count);
            }
        }
    }

    /// How many services there are; the next one has this number.
    pub fn actor_count(&self) -> u32 {
        u32::try_from(self.actors.len()).expect("few actors")
    }

    pub fn now(&self) -> Micros {
        self.schedule.now()
    }

    pub fn event_count(&self) -> u64 {
        self.event_count
    }

    /// The moments at which all faults were ended.
    pub fn healings(&self) -> &[Micros] {
        &self.healings
    }

    pub fn replicas(&self) -> Vec<ReplicaId> {
        self.hosts.keys().copied().collect()
    }

    /// What a replica says of itself, if it runs.
    pub fn status(&self, id: ReplicaId) -> Option<Status> {
        Some(self.hosts[&id].replica()?.status())
    }

    /// The replica that serves, in the highest ballot if several believe they do.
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

    pub fn plan(&mut self, at: Micros, fault: crate::faults::Fault) {
        self.schedule.at(at, Event::Fault(fault));
    }

    /// Whether every service has nothing left to do.
    pub fn is_idle(&self) -> bool {
        self.unfinished().next().is_none()
    }

    /// The services that have something left to do, and what.
    pub fn unfinished(&self) -> impl Iterator<Item = (ActorId, &'static str)> {
        let left = |(id, cast): (&ActorId, &Cast)| Some((*id, cast.actor.unfinished()?));
        self.actors.iter().filter_map(left)
    }

    /// Tells every service to begin nothing new.
    pub fn rest(&mut self) {
        for cast in self.actors.values_mut() {
            cast.actor.on_rest();
        }
    }

    /// Has every service do one more piece of work, one after the other. The workloads check whether it succeeded.
    pub fn call_upon_services(&mut self) -> Check {
        let all: Vec<ActorId> = self.actors.keys().copied().collect();
        all.into_iter().try_for_each(|id| {
            self.with_actor(id, |actor, scene| actor.on_called_upon(scene))?;
            self.run_while_not(SERVICE_PATIENCE_US, "a healed service does its work", |world| {
                world.is_idle() && world.databases.prepared().next().is_none()
            })
        })
    }

    pub fn run_until(&mut self, end: Micros) -> Check {
        while self.schedule.next_at().is_some_and(|at| at <= end) {
            self.run_one()?;
        }
        self.schedule.advance_to(end);
        Ok(())
    }

    pub fn run_for(&mut self, length: Micros) -> Check {
        self.run_until(self.now() + length)
    }

    /// Runs until `condition` holds, and checks it after every event.
    pub fn run_while_not(&mut self, length: Micros, what: &str, condition: impl Fn(&Self) -> bool) -> Check {
        let end = self.now() + length;
        while !condition(self) {
            let is_due = self.schedule.next_at().is_some_and(|at| at <= end);
            require(is_due, || {
                format!("{what}: not within {length} us of {}", end - length)
            })?;
            self.run_one()?;
        }
        Ok(())
    }

    pub fn run_one(&mut self) -> Check {
        let before = self.now();
        let Some(event) = self.schedule.pop() else {
            return Ok(());
        };
        self.event_count += 1;
        let now = self.now();
        self.event_count_now = if now > before { 1 } else { self.event_count_now + 1 };
        self.trace.note(now, kind(&event), format_args!("{event:?}"));
        require(self.event_count_now <= EVENTS_AT_ONCE_MAX, || {
            format!("the time stands still at {now} us; after {EVENTS_AT_ONCE_MAX} events comes {event:?}")
        })?;
        self.on_event(event)
    }

    fn on_event(&mut self, event: Event) -> Check {
        let Some(event) = self.pass(event) else {
            return Ok(());
        };
        match event {
            Event::Envelope(envelope) => {
                if self.network.is_open(envelope.from, envelope.to) {
                    self.overhear(&envelope)?;
                    self.post(envelope.to, Input::Envelope(envelope));
                }
                Ok(())
            }
            Event::Wake { replica, life, at } => self.on_wake(replica, life, at),
            Event::Synced { replica, life } => self.on_synced(replica, life),
            Event::Fetched { replica, life, fetch } => {
                // A process that has ended reads nothing more.
                let host = &self.hosts[&replica];
                if host.life == life && host.process.is_some() {
                    let values = host.fetch(fetch)?;
                    let slots = fetch.first.0..=fetch.up_to.0;
                    if slots.map(Slot).any(|slot| host.store.is_rotten(slot)) {
                        self.checkers
                            .points
                            .on_disk_fault("a read for a peer came upon rot");
                    }
                    self.post(replica, Input::Fetched { fetch, values });
                }
                Ok(())
            }
            Event::CheckpointTask { replica, life, task } => self.on_checkpoint_task(replica, life, task),
            Event::Connected { replica, peer } => {
                self.on_connected(replica, peer);
                Ok(())
            }
            Event::Disconnected {
                replica,
                peer,
                process,
            } => {
                self.on_disconnected(replica, peer, process);
                Ok(())
            }
            Event::Double(id, moment) => self.on_double(id, moment),
            Event::Request { session, request } => {
                if let Some(one) = self
                    .sessions
                    .get(&session)
                    .copied()
                    .filter(|one| self.reaches(one))
                {
                    self.post(one.replica, Input::Request { session, request });
                }
                Ok(())
            }
            Event::SessionClosed { session } => {
                let replica = self.sessions[&session].replica;
                if self.hosts[&replica]
                    .process
                    .as_ref()
                    .is_some_and(|one| one.sessions.contains(&session))
                {
                    self.post(replica, Input::SessionClosed(session));
                }
                Ok(())
            }
            Event::Response { session, response } => self.on_response(session, response),
            Event::SessionLost { session } => self.on_session_lost(session),
            Event::Speech { from, to, speech } => {
                self.with_actor(to, |actor, scene| actor.on_speech(scene, from, speech))
            }
            Event::ActorWake { actor, life, token } if self.actors[&actor].life == life => {
                self.with_actor(actor, |actor, scene| actor.on_wake(scene, token))
            }
            Event::ActorWake { .. } => Ok(()),
            Event::Fault(fault) => self.on_fault(fault),
            Event::Released(way) => self.on_released(way),
            Event::Look => self.on_look(),
        }
    }

    fn new_incarnation(&mut self) -> Incarnation {
        self.incarnation_count += 1;
        Incarnation(u128::from(self.incarnation_count).to_be_bytes())
    }
}

fn kind(event: &Event) -> u64 {
    match event {
        Event::Envelope(envelope) => u64::from(envelope.from.0) << 8 | u64::from(envelope.to.0),
        Event::Wake { replica, .. } => 1 << 16 | u64::from(replica.0),
        Event::Synced { replica, .. } => 2 << 16 | u64::from(replica.0),
        Event::Fetched { replica, .. } => 3 << 16 | u64::from(replica.0),
        Event::Connected { replica, .. } => 4 << 16 | u64::from(replica.0),
        Event::Request { session, .. } => 5 << 16 | session.0 << 24,
        Event::SessionClosed { session } => 6 << 16 | session.0 << 24,
        Event::Response { session, .. } => 7 << 16 | session.0 << 24,
        Event::SessionLost { session } => 8 << 16 | session.0 << 24,
        Event::Speech { to, .. } => 9 << 16 | u64::from(to.0),
        Event::ActorWake { actor, .. } => 10 << 16 | u64::from(actor.0),
        Event::Fault(_) => 11 << 16,
        Event::Released(_) => 12 << 16,
        Event::Look => 13 << 16,
        Event::Disconnected { replica, .. } => 14 << 16 | u64::from(replica.0),
        Event::Double(replica, _) => 15 << 16 | u64::from(replica.0),
        Event::CheckpointTask { replica, .. } => 16 << 16 | u64::from(replica.0),
    }
}
