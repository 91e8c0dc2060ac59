//! The coordinator as one process of this world: one or three real replicas, which finish all work among them at once.
//!
//! The first world explores the order of envelopes between replicas. Here a request is decided in the step in which it
//! arrives, unless the leader dies over it. Then the entry is on no disk, on the leader's own, or also on that of a
//! follower, and the next leader may find it there or not.

use super::event::{BEGIN, Event, LATE, Place, Reach};
use crate::explore::fingerprint::Fingerprint;
use crate::store::{Store, UnsyncedWrite};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};
use synod_coordinator_core::effects::{Effects, GroupCommit, Synced, Told, Unsynced};
use synod_coordinator_core::machine::outcomes::Verdict;
use synod_coordinator_core::paxos::Envelope;
use synod_coordinator_core::replica::{Admission, Config, Input, Replica, RoleName};
use synod_coordinator_core::time::{Now, Timestamp};
use synod_proto::command::NamedBranch;
use synod_proto::ids::{Gtid, Incarnation, Lineage, ProcessNonce, ReplicaId, SessionId};
use synod_proto::session::{Outcome, Request, Response};

/// The most timers that fire until there must be a result. An election takes a few dozen.
const TIMER_COUNT_MAX: usize = 4000;
/// Connections of one place; its sessions' numbers begin at this times the place.
const CONNECTION_COUNT_MAX: u64 = 1000;

/// What the log says of the transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Recorded {
    Committed(Vec<NamedBranch>),
    Aborted,
}

impl Recorded {
    /// Without the branches.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Committed(_) => Outcome::Committed,
            Self::Aborted => Outcome::Aborted,
        }
    }
}

#[derive(Clone, Debug)]
struct Host {
    replica: Replica,
    group: GroupCommit,
    store: Store,
    is_up: bool,
}

#[derive(Clone, Debug)]
pub struct Cluster {
    gtid: Gtid,
    hosts: Vec<Host>,
    now: Timestamp,
    is_late: bool,
    /// The stream of each place that the leader serves, and the last one that ended.
    open: BTreeMap<Place, u64>,
    closed: BTreeMap<Place, u64>,
    /// For checkers: what the log ever said.
    recorded: Option<Recorded>,
}

/// What a step of the coordinator sets off.
#[derive(Debug, Default)]
struct Output {
    events: Vec<Event>,
    envelopes: VecDeque<Envelope>,
}

impl Cluster {
    /// Replicas that have elected a leader which serves.
    pub fn new(replica_count: u8, gtid: Gtid) -> Self {
        let replicas: BTreeSet<ReplicaId> = (1..=replica_count).map(ReplicaId).collect();
        let mut cluster = Self {
            gtid,
            hosts: Vec::new(),
            now: Timestamp(0),
            is_late: false,
            open: BTreeMap::new(),
            closed: BTreeMap::new(),
            recorded: None,
        };
        let mut output = Output::default();
        for id in &replicas {
            let config = Config::new(*id, replicas.clone(), Incarnation([id.0; 16]));
            let store = Store::new(config.incarnation);
            let replica = Replica::new(
                config,
                store.recover().0,
                ProcessNonce(u64::from(id.0)),
                u64::from(id.0),
            );
            cluster.hosts.push(Host {
                replica,
                group: GroupCommit::default(),
                store,
                is_up: true,
            });
        }
        for index in 0..cluster.hosts.len() {
            let clocks = cluster.read_clocks();
            let effects = cluster.hosts[index].replica.start(clocks);
            cluster.route(index, effects, &mut output);
        }
        cluster.settle(&mut output);
        cluster.elect(&mut output);
        cluster
    }

    pub fn lineage(&self) -> Option<Lineage> {
        self.hosts.first()?.replica.machine().lineage()
    }

    /// What the log ever said of the transaction.
    pub fn recorded(&self) -> Option<&Recorded> {
        self.recorded.as_ref()
    }

    /// Whether every named branch is known to have acknowledged, where there is a commit.
    pub fn is_finished(&self) -> bool {
        self.leader()
            .is_some_and(|leader| self.hosts[leader].replica.machine().outcomes().unfinished_count() == 0)
    }

    pub fn is_late(&self) -> bool {
        self.is_late
    }

    /// The streams that have ended, whether or not the other side has heard of it.
    pub fn ended(&self) -> Vec<Event> {
        let lost = |(to, connection): (&Place, &u64)| Event::Lost {
            to: *to,
            connection: *connection,
        };
        self.closed.iter().map(lost).collect()
    }

    /// Feeds what tells states apart.
    pub fn hash_state(&self, fingerprint: &mut Fingerprint) {
        for host in &self.hosts {
            host.replica.hash_log_state(fingerprint);
            (&host.store, host.is_up).hash(fingerprint);
        }
        (self.is_late, &self.open, &self.closed, &self.recorded).hash(fingerprint);
        fingerprint.write_u8(u8::try_from(self.leader().unwrap_or(self.hosts.len())).unwrap_or(u8::MAX));
    }

    /// Something happens. Returns what is on its way because of it.
    pub fn react(&mut self, event: &Event) -> Result<Vec<Event>, String> {
        let mut output = Output::default();
        match event {
            Event::Ask {
                from,
                connection,
                request,
            } => self.on_ask(*from, *connection, request, &mut output),
            Event::AskAndDie { ask, reach } => {
                if let Event::Ask {
                    from,
                    connection,
                    request,
                } = &**ask
                    && self.open.get(from) == Some(connection)
                {
                    self.on_ask_and_die(*from, *connection, request, *reach, &mut output);
                }
            }
            Event::LeaderDies => self.kill_leader(UnsyncedWrite::Lost, &mut output),
            Event::DeadlinePasses => {
                self.is_late = true;
                // A round of heartbeats, so that the leader has heard of its peers' clocks.
                self.advance(&mut output, |_, output, fired| {
                    fired > 3 || !output.events.is_empty()
                });
            }
            Event::Wait => {
                let fired_min = 2 * self.hosts.len();
                self.advance(&mut output, |cluster, output, fired| {
                    !output.events.is_empty() || (fired >= fired_min && cluster.is_finished())
                });
            }
            _ => {}
        }
        self.note_recorded()?;
        Ok(output.events)
    }

    fn on_ask(&mut self, from: Place, connection: u64, request: &Request, output: &mut Output) {
        let last = self
            .open
            .get(&from)
            .or(self.closed.get(&from))
            .copied()
            .unwrap_or(0);
        match request {
            Request::Attach { .. } if connection > last => {
                if let Some(earlier) = self.open.insert(from, connection) {
                    self.closed.insert(from, earlier);
                    self.give(Input::SessionClosed(session_of(from, earlier)), output);
                }
            }
            _ if self.open.get(&from) == Some(&connection) => {}
            // The stream is gone, and what it carried with it.
            _ => return,
        }
        self.give(
            Input::Request {
                session: session_of(from, connection),
                request: request.clone(),
            },
            output,
        );
    }

    fn on_ask_and_die(
        &mut self,
        from: Place,
        connection: u64,
        request: &Request,
        reach: Reach,
        output: &mut Output,
    ) {
        let Some(leader) = self.leader() else { return };
        let clocks = self.read_clocks();
        let input = Input::Request {
            session: session_of(from, connection),
            request: request.clone(),
        };
        let host = &mut self.hosts[leader];
        let mut effects = host.replica.step(clocks, input);
        let early = effects.take_early();
        if host.group.push(effects).is_none()
            && let Some(batch) = host.group.next_write()
        {
            host.store.begin(batch);
        }
        if reach == Reach::OneFollower {
            let follower = (leader + 1) % self.hosts.len();
            let mut unheard = Output::default();
            for envelope in early
                .into_iter()
                .filter(|envelope| usize::from(envelope.to.0) == follower + 1)
            {
                self.step(follower, Input::Envelope(envelope), &mut unheard);
            }
        }
        let unsynced = if reach == Reach::Nowhere {
            UnsyncedWrite::Lost
        } else {
            UnsyncedWrite::Kept
        };
        self.kill_leader(unsynced, output);
    }

    /// The leader dies, another leads, and the dead one comes back and catches up. A lone replica comes back first.
    fn kill_leader(&mut self, unsynced: UnsyncedWrite, output: &mut Output) {
        let Some(leader) = self.leader() else { return };
        self.hosts[leader].is_up = false;
        self.hosts[leader].store.crash(unsynced);
        for (to, connection) in std::mem::take(&mut self.open) {
            self.closed.insert(to, connection);
            output.events.push(Event::Lost { to, connection });
        }
        if self.hosts.len() > 1 {
            self.elect(output);
        }
        self.restart(leader, output);
        self.elect(output);
    }

    fn restart(&mut self, index: usize, output: &mut Output) {
        let id = ReplicaId(u8::try_from(index + 1).unwrap_or(u8::MAX));
        let replicas = (1..=self.hosts.len())
            .map(|id| ReplicaId(u8::try_from(id).unwrap_or(u8::MAX)))
            .collect();
        let clocks = self.read_clocks();
        let host = &mut self.hosts[index];
        let (recovered, values) = host.store.recover();
        let config = Config::new(id, replicas, host.store.incarnation);
        let seed = u64::from(id.0) + 100 * (recovered.meta.start + 1);
        host.replica = Replica::new(config, recovered, ProcessNonce(seed), seed);
        host.group = GroupCommit::default();
        host.is_up = true;
        for value in values {
            host.replica.load(value);
        }
        let effects = host.replica.start(clocks);
        self.route(index, effects, output);
        self.settle(output);
    }

    /// Time passes until one replica serves, and all that are up have applied what it has.
    fn elect(&mut self, output: &mut Output) {
        self.advance(output, |cluster, _, fired| {
            let up = || cluster.hosts.iter().filter(|host| host.is_up);
            let applied: BTreeSet<_> = up().map(|host| host.replica.machine().applied_up_to()).collect();
            let is_admitted = up().all(|host| host.replica.status().admission == Admission::Admitted);
            fired > 0 && cluster.leader().is_some() && applied.len() == 1 && is_admitted
        });
        assert!(self.leader().is_some(), "an election ends");
    }

    fn leader(&self) -> Option<usize> {
        self.hosts
            .iter()
            .position(|host| host.is_up && host.replica.status().role == RoleName::Serving)
    }

    /// Timers fire in their order until it is enough.
    fn advance(&mut self, output: &mut Output, is_enough: impl Fn(&Self, &Output, usize) -> bool) {
        for fired in 0..TIMER_COUNT_MAX {
            if is_enough(self, output, fired) {
                return;
            }
            let up = self.hosts.iter().enumerate().filter(|(_, host)| host.is_up);
            let next = up
                .filter_map(|(index, host)| Some((host.replica.next_timeout()?, index)))
                .min();
            let Some((at, index)) = next else { return };
            self.now = self.now.max(at);
            self.step(index, Input::Tick, output);
            self.settle(output);
        }
    }

    fn read_clocks(&self) -> Now {
        Now {
            monotonic: self.now,
            wall: if self.is_late { LATE } else { BEGIN },
        }
    }

    fn give(&mut self, input: Input, output: &mut Output) {
        if let Some(leader) = self.leader() {
            self.step(leader, input, output);
            self.settle(output);
        }
    }

    fn settle(&mut self, output: &mut Output) {
        while let Some(envelope) = output.envelopes.pop_front() {
            self.step(usize::from(envelope.to.0) - 1, Input::Envelope(envelope), output);
        }
    }

    fn step(&mut self, index: usize, input: Input, output: &mut Output) {
        if self.hosts[index].is_up {
            let clocks = self.read_clocks();
            let effects = self.hosts[index].replica.step(clocks, input);
            self.route(index, effects, output);
        }
    }

    fn route(&mut self, index: usize, mut effects: Effects<Unsynced>, output: &mut Output) {
        output.envelopes.extend(effects.take_early());
        let (told, ended) = (effects.take_told(), effects.take_ended());
        let host = &mut self.hosts[index];
        let mut open: Vec<Effects<Synced>> = host.group.push(effects).into_iter().collect();
        while let Some(batch) = host.group.next_write() {
            host.store.begin(batch);
            host.store.complete();
            open.extend(host.group.on_synced());
        }
        for mut synced in open {
            for fetch in synced.take_fetches() {
                let values = self.hosts[index].store.fetch(fetch);
                self.step(index, Input::Fetched { fetch, values }, output);
            }
            output.envelopes.extend(synced.into_gated());
        }
        for Told { session, response } in told {
            self.tell(session, response, output);
        }
        for session in ended {
            if let Some((to, connection)) = place_of(session)
                && self.open.get(&to) == Some(&connection)
            {
                self.open.remove(&to);
                self.closed.insert(to, connection);
                output.events.push(Event::Lost { to, connection });
            }
        }
    }

    fn tell(&mut self, session: SessionId, response: Response, output: &mut Output) {
        let Some((to, connection)) = place_of(session) else {
            return;
        };
        if self.open.get(&to) != Some(&connection) {
            return;
        }
        output.events.push(Event::Hear {
            to,
            connection,
            response,
        });
    }

    fn note_recorded(&mut self) -> Result<(), String> {
        for host in &self.hosts {
            let record = host.replica.machine().outcomes().record(self.gtid);
            let Some(record) = record else { continue };
            let recorded = match (&record.verdict, &self.recorded) {
                (Verdict::Committed { branches, .. }, _) => Recorded::Committed(branches.clone()),
                // The shortened record still shows whether the branches are the same.
                (Verdict::Delivered { branches, .. }, Some(Recorded::Committed(first)))
                    if branches.len() == first.len()
                        && first.iter().all(|named| branches.contains(&named.into())) =>
                {
                    Recorded::Committed(first.clone())
                }
                (Verdict::Delivered { branches, .. }, None) if branches.is_empty() => {
                    Recorded::Committed(Vec::new())
                }
                (Verdict::Delivered { .. }, first) => {
                    return Err(format!("one outcome: the log said {first:?}, and now {record:?}"));
                }
                (Verdict::Aborted(_), _) => Recorded::Aborted,
            };
            match &self.recorded {
                None => self.recorded = Some(recorded),
                Some(first) if *first == recorded => {}
                Some(first) => {
                    return Err(format!(
                        "one outcome: the log said {first:?}, and now {recorded:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}

fn session_of(place: Place, connection: u64) -> SessionId {
    SessionId(place as u64 * CONNECTION_COUNT_MAX + connection)
}

fn place_of(session: SessionId) -> Option<(Place, u64)> {
    let place = usize::try_from(session.0 / CONNECTION_COUNT_MAX).ok()?;
    Some((*Place::ALL.get(place)?, session.0 % CONNECTION_COUNT_MAX))
}
