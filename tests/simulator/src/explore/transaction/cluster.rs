//! The coordinator as a single process of the transaction model: one or three real replicas that complete all
//! work among themselves within one step.
//!
//! The Paxos model explores the order of messages between replicas. Here a request is decided in the step in
//! which it arrives, unless the leader crashes while handling it. The entry is then on no disk, on the
//! leader's disk only, or also on one follower's, and the next leader may or may not find it.

use super::event::{BEGIN, EntryDurability, LATE, ProcessRole, TransactionEvent};
use crate::disk_model::{DiskModel, UnsyncedWrite};
use crate::explore::fingerprint::Fingerprint;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};
use synod_coordinator_core::effects::{Effects, GroupCommit, OutgoingResponse, Synced, Unsynced};
use synod_coordinator_core::paxos::Envelope;
use synod_coordinator_core::replica::{AdmissionState, Config, Replica, ReplicaInput, RoleName};
use synod_coordinator_core::state_machine::outcomes::RecordedOutcome;
use synod_coordinator_core::time::{Now, Timestamp};
use synod_proto::auth::Principal;
use synod_proto::command::BranchRef;
use synod_proto::ids::{ClusterId, Gtid, Incarnation, ProcessNonce, ReplicaId, SessionId};
use synod_proto::session::{Outcome, SessionRequest, SessionResponse};

/// Maximum number of timers fired while waiting for a result. An election takes a few dozen.
const MAX_TIMERS: usize = 4000;
/// Maximum number of connections per process. Its session ids start at this times its index.
const MAX_CONNECTIONS: u64 = 1000;

/// The transaction's outcome in the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LoggedOutcome {
    Committed(Vec<BranchRef>),
    Aborted,
}

impl LoggedOutcome {
    /// Returns the outcome without the branches.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Committed(_) => Outcome::Committed,
            Self::Aborted => Outcome::Aborted,
        }
    }
}

#[derive(Clone, Debug)]
struct ClusterHost {
    replica: Replica,
    group: GroupCommit,
    store: DiskModel,
    is_up: bool,
}

#[derive(Clone, Debug)]
pub struct ModelCluster {
    gtid: Gtid,
    hosts: Vec<ClusterHost>,
    now: Timestamp,
    is_late: bool,
    /// For each process, the stream that the leader serves, and the last one that was closed.
    open: BTreeMap<ProcessRole, u64>,
    closed: BTreeMap<ProcessRole, u64>,
    /// History for the checkers: the outcome that the log has ever held.
    recorded: Option<LoggedOutcome>,
}

/// The events and messages that one step of the coordinator produces.
#[derive(Debug, Default)]
struct ClusterOutput {
    events: Vec<TransactionEvent>,
    envelopes: VecDeque<Envelope>,
}

impl ModelCluster {
    /// Creates a cluster that has elected a serving leader.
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
        let mut output = ClusterOutput::default();
        for id in &replicas {
            let config = Config::new(*id, replicas.clone(), Incarnation([id.0; 16]));
            let store = DiskModel::new(config.incarnation);
            let replica = Replica::new(
                config,
                store.recover().0,
                ProcessNonce(u64::from(id.0)),
                u64::from(id.0),
            );
            cluster.hosts.push(ClusterHost {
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
        cluster.run_until_idle(&mut output);
        cluster.elect(&mut output);
        cluster
    }

    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.hosts.first()?.replica.machine().cluster_id()
    }

    /// Returns the outcome that the log has ever held for the transaction.
    pub fn recorded(&self) -> Option<&LoggedOutcome> {
        self.recorded.as_ref()
    }

    /// Returns whether every named branch of a commit, if there is one, is known to have acknowledged.
    pub fn is_finished(&self) -> bool {
        self.leader()
            .is_some_and(|leader| self.hosts[leader].replica.machine().outcomes().unfinished_count() == 0)
    }

    pub fn is_late(&self) -> bool {
        self.is_late
    }

    /// Returns an event for each closed stream, whether or not the client has noticed.
    pub fn ended(&self) -> Vec<TransactionEvent> {
        let lost = |(to, connection): (&ProcessRole, &u64)| TransactionEvent::Lost {
            to: *to,
            connection: *connection,
        };
        self.closed.iter().map(lost).collect()
    }

    /// Hashes everything that distinguishes states.
    pub fn hash_state(&self, fingerprint: &mut Fingerprint) {
        for host in &self.hosts {
            host.replica.hash_log_state(fingerprint);
            (&host.store, host.is_up).hash(fingerprint);
        }
        (self.is_late, &self.open, &self.closed, &self.recorded).hash(fingerprint);
        fingerprint.write_u8(u8::try_from(self.leader().unwrap_or(self.hosts.len())).unwrap_or(u8::MAX));
    }

    /// Handles an event. Returns the messages that it sends.
    pub fn on_event(&mut self, event: &TransactionEvent) -> Result<Vec<TransactionEvent>, String> {
        let mut output = ClusterOutput::default();
        match event {
            TransactionEvent::Request {
                from,
                connection,
                request,
            } => self.on_request(*from, *connection, request, &mut output),
            TransactionEvent::RequestWithCrash {
                request_event,
                durability,
            } => {
                if let TransactionEvent::Request {
                    from,
                    connection,
                    request,
                } = &**request_event
                    && self.open.get(from) == Some(connection)
                {
                    self.on_request_with_crash(*from, *connection, request, *durability, &mut output);
                }
            }
            TransactionEvent::LeaderCrash => self.kill_leader(UnsyncedWrite::Lost, &mut output),
            TransactionEvent::DeadlinePasses => {
                self.is_late = true;
                // Run a heartbeat round, so that the leader learns its peers' clocks.
                self.advance(&mut output, |_, output, fired| {
                    fired > 3 || !output.events.is_empty()
                });
            }
            TransactionEvent::CoordinatorTimers => {
                let min_fired = 2 * self.hosts.len();
                self.advance(&mut output, |cluster, output, fired| {
                    !output.events.is_empty() || (fired >= min_fired && cluster.is_finished())
                });
            }
            _ => {}
        }
        self.note_recorded()?;
        Ok(output.events)
    }

    fn on_request(
        &mut self,
        from: ProcessRole,
        connection: u64,
        request: &SessionRequest,
        output: &mut ClusterOutput,
    ) {
        let last = self
            .open
            .get(&from)
            .or(self.closed.get(&from))
            .copied()
            .unwrap_or(0);
        match request {
            SessionRequest::Attach { .. } if connection > last => {
                if let Some(earlier) = self.open.insert(from, connection) {
                    self.closed.insert(from, earlier);
                    self.step_leader(ReplicaInput::SessionClosed(session_of(from, earlier)), output);
                }
            }
            _ if self.open.get(&from) == Some(&connection) => {}
            // The stream is closed, so its messages are lost.
            _ => return,
        }
        self.step_leader(
            ReplicaInput::Request {
                session: session_of(from, connection),
                principal: Principal::Insecure,
                request: request.clone(),
            },
            output,
        );
    }

    fn on_request_with_crash(
        &mut self,
        from: ProcessRole,
        connection: u64,
        request: &SessionRequest,
        reach: EntryDurability,
        output: &mut ClusterOutput,
    ) {
        let Some(leader) = self.leader() else { return };
        let clocks = self.read_clocks();
        let input = ReplicaInput::Request {
            session: session_of(from, connection),
            principal: Principal::Insecure,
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
        if reach == EntryDurability::OneFollower {
            let follower = (leader + 1) % self.hosts.len();
            let mut discarded = ClusterOutput::default();
            for envelope in early
                .into_iter()
                .filter(|envelope| usize::from(envelope.to.0) == follower + 1)
            {
                self.step(follower, ReplicaInput::Envelope(envelope), &mut discarded);
            }
        }
        let unsynced = if reach == EntryDurability::Nowhere {
            UnsyncedWrite::Lost
        } else {
            UnsyncedWrite::Kept
        };
        self.kill_leader(unsynced, output);
    }

    /// Crashes the leader, elects another, and restarts the crashed replica, which catches up. A sole replica
    /// restarts first.
    fn kill_leader(&mut self, unsynced: UnsyncedWrite, output: &mut ClusterOutput) {
        let Some(leader) = self.leader() else { return };
        self.hosts[leader].is_up = false;
        self.hosts[leader].store.crash(unsynced);
        for (to, connection) in std::mem::take(&mut self.open) {
            self.closed.insert(to, connection);
            output.events.push(TransactionEvent::Lost { to, connection });
        }
        if self.hosts.len() > 1 {
            self.elect(output);
        }
        self.restart(leader, output);
        self.elect(output);
    }

    fn restart(&mut self, index: usize, output: &mut ClusterOutput) {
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
        self.run_until_idle(output);
    }

    /// Advances time until one replica is serving and all running replicas have applied the same slot.
    fn elect(&mut self, output: &mut ClusterOutput) {
        self.advance(output, |cluster, _, fired| {
            let up = || cluster.hosts.iter().filter(|host| host.is_up);
            let applied: BTreeSet<_> = up().map(|host| host.replica.machine().applied_up_to()).collect();
            let is_admitted = up().all(|host| host.replica.status().admission == AdmissionState::Admitted);
            fired > 0 && cluster.leader().is_some() && applied.len() == 1 && is_admitted
        });
        assert!(self.leader().is_some(), "the election did not complete");
    }

    fn leader(&self) -> Option<usize> {
        self.hosts
            .iter()
            .position(|host| host.is_up && host.replica.status().role == RoleName::Serving)
    }

    /// Fires timers in order until `is_enough` holds.
    fn advance(
        &mut self,
        output: &mut ClusterOutput,
        is_enough: impl Fn(&Self, &ClusterOutput, usize) -> bool,
    ) {
        for fired in 0..MAX_TIMERS {
            if is_enough(self, output, fired) {
                return;
            }
            let up = self.hosts.iter().enumerate().filter(|(_, host)| host.is_up);
            let next = up
                .filter_map(|(index, host)| Some((host.replica.next_timeout()?, index)))
                .min();
            let Some((at, index)) = next else { return };
            self.now = self.now.max(at);
            self.step(index, ReplicaInput::Tick, output);
            self.run_until_idle(output);
        }
    }

    fn read_clocks(&self) -> Now {
        Now {
            monotonic: self.now,
            wall: if self.is_late { LATE } else { BEGIN },
        }
    }

    fn step_leader(&mut self, input: ReplicaInput, output: &mut ClusterOutput) {
        if let Some(leader) = self.leader() {
            self.step(leader, input, output);
            self.run_until_idle(output);
        }
    }

    fn run_until_idle(&mut self, output: &mut ClusterOutput) {
        while let Some(envelope) = output.envelopes.pop_front() {
            self.step(
                usize::from(envelope.to.0) - 1,
                ReplicaInput::Envelope(envelope),
                output,
            );
        }
    }

    fn step(&mut self, index: usize, input: ReplicaInput, output: &mut ClusterOutput) {
        if self.hosts[index].is_up {
            let clocks = self.read_clocks();
            let effects = self.hosts[index].replica.step(clocks, input);
            self.route(index, effects, output);
        }
    }

    fn route(&mut self, index: usize, mut effects: Effects<Unsynced>, output: &mut ClusterOutput) {
        output.envelopes.extend(effects.take_early());
        let (responses, ended) = (effects.take_responses(), effects.take_closed_sessions());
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
                self.step(index, ReplicaInput::Fetched { fetch, values }, output);
            }
            output.envelopes.extend(synced.into_gated());
        }
        for OutgoingResponse { session, response } in responses {
            self.respond(session, response, output);
        }
        for session in ended {
            if let Some((to, connection)) = role_of(session)
                && self.open.get(&to) == Some(&connection)
            {
                self.open.remove(&to);
                self.closed.insert(to, connection);
                output.events.push(TransactionEvent::Lost { to, connection });
            }
        }
    }

    fn respond(&mut self, session: SessionId, response: SessionResponse, output: &mut ClusterOutput) {
        let Some((to, connection)) = role_of(session) else {
            return;
        };
        if self.open.get(&to) != Some(&connection) {
            return;
        }
        output.events.push(TransactionEvent::Response {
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
                (RecordedOutcome::Committed { branches, .. }, _) => {
                    LoggedOutcome::Committed(branches.clone())
                }
                // The compacted record still shows whether the branches are the same.
                (RecordedOutcome::Delivered { branches, .. }, Some(LoggedOutcome::Committed(first)))
                    if branches.len() == first.len()
                        && first.iter().all(|named| branches.contains(&named.into())) =>
                {
                    LoggedOutcome::Committed(first.clone())
                }
                (RecordedOutcome::Delivered { branches, .. }, None) if branches.is_empty() => {
                    LoggedOutcome::Committed(Vec::new())
                }
                (RecordedOutcome::Delivered { .. }, first) => {
                    return Err(format!(
                        "the outcome changed: the log had {first:?}, and now has {record:?}"
                    ));
                }
                (RecordedOutcome::Aborted(_), _) => LoggedOutcome::Aborted,
            };
            match &self.recorded {
                None => self.recorded = Some(recorded),
                Some(first) if *first == recorded => {}
                Some(first) => {
                    return Err(format!(
                        "the outcome changed: the log had {first:?}, and now has {recorded:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}

fn session_of(role: ProcessRole, connection: u64) -> SessionId {
    SessionId(role as u64 * MAX_CONNECTIONS + connection)
}

fn role_of(session: SessionId) -> Option<(ProcessRole, u64)> {
    let role = usize::try_from(session.0 / MAX_CONNECTIONS).ok()?;
    Some((*ProcessRole::ALL.get(role)?, session.0 % MAX_CONNECTIONS))
}
