//! The leader role. A [`LeaderState`] exists from the end of Paxos phase 1 until the replica steps down.
//!
//! This state is volatile and decides nothing; only the log does. A new leader rebuilds it from the log and
//! from the requests that sessions resend. Each submodule holds one part of the state and the leader's
//! methods for it:
//!
//! | module | contents |
//! |---|---|
//! | `ownership` | checks that a database or lease is the sender's |
//! | `queue` | commands queued for the log and their proposers; parked requests |
//! | `reads` | linearizable reads, served once a quorum has confirmed leadership |
//! | `voting` | commits whose shared branches are asked to prepare |
//! | `initiators` | initiators that have lost their session |
//! | `inquiries` | in-doubt branches that query their outcome |
//! | `restore_recovery` | recovery of lost outcomes from commit markers after a restore |
//! | `witnesses` | each database's last acknowledged branch |
//! | `losses` | the held branches of databases that have lost commits |
//! | `contradictions` | branches that have committed against an abort |
//! | `bulk_abort` | transactions to abort while the outcome table is full |
//! | `deliveries` | delivery of outcomes to branches until they are acknowledged |
//! | `wait_graph` | which transactions wait for which |
//! | `deadlocks` | the choice of victims in that graph |
//! | `history` | recent transactions and their initiators' reports, for operators |
//! | `locks` | lease timers, and requests waiting for a lock or a change |
//!
//! `requests` dispatches session requests, passing proposed outcomes to `proposals` and membership changes to
//! `members`. `applied` responds once they are applied. `time` derives the leader's wall-clock time, and
//! `version` upgrades the log's protocol version.

mod applied;
mod bulk_abort;
mod contradictions;
mod deadlocks;
mod deliveries;
mod history;
mod initiators;
pub(crate) mod inquiries;
mod locks;
mod losses;
mod members;
mod ownership;
mod proposals;
mod queue;
mod reads;
mod rejections;
mod requests;
mod restore_recovery;
mod time;
mod version;
mod voting;
mod wait_graph;
mod witnesses;

pub(crate) use deliveries::DeferredDrop;
#[cfg(test)]
pub(crate) use deliveries::RESUME_BATCH_SIZE;
pub use deliveries::{DatabaseStatus, MAX_DELIVERY_BURST};
pub(crate) use ownership::check_database;
pub(crate) use queue::CommandOrigin;
pub use queue::MAX_PARKED;
pub(crate) use rejections::validate_audit_info;
#[cfg(test)]
pub(crate) use wait_graph::MAX_REPORTS_PER_SESSION;

use crate::clocks::{LogClock, SteadyClock, is_stale};
use crate::config::Config;
use crate::effects::{Effects, Unsynced};
use crate::entry;
use crate::ignored::IgnoreReason;
use crate::paxos::election::Timing;
use crate::paxos::members::Membership;
use crate::paxos::proposer::{Leader, LogBarrier};
use crate::paxos::{PeerMessage, Slot};
use crate::peers::PeerTable;
use crate::state_machine::StateMachine;
use crate::stats::CoreStats;
use crate::time::{Now, Timestamp};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use bulk_abort::BulkAbort;
use bytes::Bytes;
use core::hash::{Hash, Hasher};
use deliveries::Deliveries;
pub(crate) use history::History;
use initiators::Initiators;
use inquiries::Inquiries;
use locks::LeaderLockState;
use losses::Losses;
use ownership::PendingGrants;
use queue::{ParkedRequests, ProposalQueue};
use reads::ReadQueue;
use restore_recovery::RestoreRecovery;
use synod_proto::auth::Principal;
use synod_proto::ids::{ClusterId, InstanceId, ReplicaId, ResourceId, SessionId};
use synod_proto::loss::{DatabaseLoss, Witness};
use synod_proto::session::{Rejection, SessionResponse};
use synod_proto::version::ProtocolVersion;
use voting::VoteCollector;
use wait_graph::WaitForGraph;

/// Idle time after which a leader proposes a no-op, in microseconds. It does so only if the watermark would
/// then expire an outcome, or if log time is far behind the clocks.
const IDLE_ENTRY_US: u64 = 5_000_000;

/// Number of heartbeats after which a value is resent to the replicas that have not accepted it.
const RESENT_AFTER_HEARTBEATS: u64 = 4;

/// Current lengths of the leader's queues, all of which are bounded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaderQueueLengths {
    /// Commands queued for the log: at most [`max_queued_commands`](crate::replica::Limits::max_queued_commands).
    pub command_count: usize,
    /// Bytes of queued commands: at most [`max_queue_bytes`](crate::replica::Limits::max_queue_bytes).
    pub command_bytes: usize,
    /// Parked requests, which the leader cannot handle yet: at most [`MAX_PARKED`].
    pub parked_count: usize,
    /// Entries in flight: at most [`pipeline_depth`](crate::replica::Limits::pipeline_depth), except for
    /// those recovered in phase 1.
    pub in_flight_count: usize,
    /// Bytes of history: at most [`max_history_bytes`](crate::replica::Limits::max_history_bytes).
    pub history_bytes: usize,
}

/// The replica state that the leader's methods read, and the sinks for their effects.
pub(crate) struct LeaderContext<'a> {
    pub(crate) now: Now,
    pub(crate) config: &'a Config,
    /// The timing in effect, whose election timeouts may exceed the configured ones.
    pub(crate) timing: Timing,
    pub(crate) machine: &'a StateMachine,
    pub(crate) members: &'a Membership,
    pub(crate) clock: &'a SteadyClock,
    pub(crate) peers: &'a PeerTable,
    pub(crate) decided_up_to: Slot,
    pub(crate) effects: &'a mut Effects<Unsynced>,
    pub(crate) ignored: &'a mut Vec<IgnoreReason>,
    pub(crate) stats: &'a mut CoreStats,
}

impl LeaderContext<'_> {
    /// Returns the cluster id. The leader must be serving.
    fn cluster_id(&self) -> ClusterId {
        let cluster_id = self.machine.cluster_id();
        cluster_id.expect("a serving leader has applied the entry that sets the cluster id")
    }

    fn ignore(&mut self, reason: IgnoreReason) {
        self.ignored.push(reason);
    }
}

/// The client behind a session.
#[derive(Clone, Debug, Hash)]
struct SessionClient {
    principal: Principal,
    /// The first instance that the session announced: one run of a participant process, which outlives its
    /// sessions. A client can announce any id, so it only selects among the sessions of one database.
    instance: Option<InstanceId>,
}

#[derive(Clone, Debug)]
pub(crate) struct LeaderState {
    /// The leader's Paxos state.
    pub(crate) paxos: Leader,
    pub(crate) queue: ProposalQueue,
    clock: LogClock,
    /// Slot of the leader's own first entry. The leader serves nothing until it has applied this slot, and
    /// with it everything recovered in phase 1.
    first_own_slot: Slot,
    is_serving: bool,
    parked: ParkedRequests,
    reads: ReadQueue,
    voting: VoteCollector,
    inquiries: Inquiries,
    restore_recovery: RestoreRecovery,
    witnesses: BTreeMap<ResourceId, Witness>,
    losses: Losses,
    bulk_abort: BulkAbort,
    initiators: Initiators,
    deliveries: Deliveries,
    waits: WaitForGraph,
    history: History,
    locks: LeaderLockState,
    pending_grants: PendingGrants,
    /// The open sessions that have sent an `Attach`. A session that closes before its `Attach` is applied must
    /// not receive deliveries.
    clients: BTreeMap<SessionId, SessionClient>,
    watermark_sent_at: Timestamp,
    /// Set when an operator asks to remove this replica. It steps down, and the next leader removes it.
    should_step_down: bool,
    /// The protocol version that all members support, if newer than the log's, and since when they have.
    newer_since: Option<(ProtocolVersion, Timestamp)>,
    /// Whether this is the first leader of a new or a restored cluster.
    is_founder: bool,
}

/// For the model checker: excludes instants. See
/// [`Replica::hash_state`](crate::replica::Replica::hash_state).
impl Hash for LeaderState {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self {
            paxos,
            queue,
            clock,
            first_own_slot,
            is_serving,
            parked,
            reads,
            voting,
            inquiries,
            restore_recovery,
            witnesses,
            losses,
            bulk_abort,
            initiators,
            deliveries,
            waits: _,
            history: _,
            locks,
            pending_grants,
            clients,
            watermark_sent_at: _,
            should_step_down,
            newer_since: _,
            is_founder: _,
        } = self;
        (paxos, queue, clock, first_own_slot, is_serving, parked, reads).hash(state);
        (
            voting,
            inquiries,
            restore_recovery,
            bulk_abort,
            deliveries,
            locks,
            pending_grants,
            clients,
        )
            .hash(state);
        (initiators, should_step_down, witnesses, losses).hash(state);
    }
}

impl LeaderState {
    /// `seed` provides the jitter for delivery retries.
    pub(crate) fn new(paxos: Leader, now: Timestamp, machine: &StateMachine, seed: u64) -> Self {
        Self {
            paxos,
            queue: ProposalQueue::default(),
            clock: LogClock::new(now, machine.timestamp(), machine.watermark()),
            first_own_slot: Slot(u64::MAX),
            is_serving: false,
            parked: ParkedRequests::default(),
            reads: ReadQueue::default(),
            voting: VoteCollector::default(),
            inquiries: Inquiries::default(),
            restore_recovery: RestoreRecovery::new(now),
            witnesses: BTreeMap::new(),
            losses: Losses::default(),
            bulk_abort: BulkAbort::default(),
            initiators: Initiators::default(),
            deliveries: Deliveries::new(seed),
            waits: WaitForGraph::default(),
            history: History::default(),
            locks: LeaderLockState::default(),
            pending_grants: PendingGrants::default(),
            clients: BTreeMap::new(),
            watermark_sent_at: now,
            should_step_down: false,
            newer_since: None,
            is_founder: machine.cluster_id().is_none() || machine.outcomes().is_loss_open(),
        }
    }

    // ---- entries ----

    /// Marks the next slot as the leader's own first entry.
    pub(crate) fn note_first_own_slot(&mut self) {
        self.first_own_slot = self.paxos.next_slot();
    }

    pub(crate) fn propose(&mut self, now: Timestamp, value: &Bytes, barrier: Option<LogBarrier>) -> Slot {
        self.clock.note_entry(now);
        self.paxos.propose(now, value, barrier)
    }

    /// Returns whether a membership or version change is queued or in flight. Only one is allowed at a time.
    fn has_barrier(&self) -> bool {
        self.queue.has_barrier() || self.paxos.has_barrier()
    }

    /// Batches the queued commands into an entry if the pipeline has capacity, and they are not held back.
    pub(crate) fn next_entry(&mut self, cx: &LeaderContext<'_>) -> Option<(Bytes, Option<LogBarrier>)> {
        let limits = &cx.config.limits;
        if self.queue.is_held(cx.now.monotonic)
            || !self.is_serving
            || !self.paxos.can_propose(limits.pipeline_depth)
        {
            return None;
        }
        let slot = self.paxos.next_slot();
        let next = self
            .queue
            .take_entry(cx.now.monotonic, slot, limits.max_entry_bytes)?;
        let (now, time, reached) = (cx.now.monotonic, self.log_time(cx), cx.machine.watermark());
        self.clock.detect_pause(now, self.paxos.heartbeat_at, reached);
        self.clock.record_timestamp(now, time, reached);
        let lag_ms = cx.config.watermark_lag_ms;
        let watermark = self.clock.watermark_at(now, time, reached, lag_ms);
        Some((entry::encode(time, watermark, &next.commands), next.barrier))
    }

    // ---- heartbeats ----

    /// Runs the leader's periodic work. Returns `false` if a quorum is unreachable and the leader must step
    /// down.
    pub(crate) fn on_heartbeat(&mut self, cx: &mut LeaderContext<'_>) -> bool {
        let (now, timing, machine) = (cx.now.monotonic, cx.timing, cx.machine);
        if !self
            .paxos
            .has_quorum(now, timing.max_election_timeout_us, cx.members)
        {
            return false;
        }
        self.clock
            .detect_pause(now, self.paxos.heartbeat_at, machine.watermark());
        self.paxos.heartbeat_at = now.plus(timing.heartbeat_us);
        self.queue.on_heartbeat();
        self.deliveries.retry_due(now, cx.effects);
        self.resume_next_batch(cx);
        if self.clock.idle_us(now) >= IDLE_ENTRY_US {
            let (time, lag_ms) = (self.log_time(cx), cx.config.watermark_lag_ms);
            let watermark = self.clock.watermark_at(now, time, machine.watermark(), lag_ms);
            if machine.outcomes().would_expire_below(watermark) || is_stale(machine.latest(), time) {
                self.queue.push_noop();
            }
        }
        self.advance_voting(cx);
        self.initiators.on_heartbeat(timing.heartbeat_us, cx.effects);
        self.waits.expire(now);
        self.abort_without_records(cx);
        self.close_loss_interval(cx);
        self.query_commit_markers(cx);
        self.expire_leases(cx);
        self.send_watermark(cx);
        self.raise_version(cx);
        self.send_heartbeats(cx);
        let late_us = RESENT_AFTER_HEARTBEATS * timing.heartbeat_us;
        for slot in self.paxos.take_overdue(now, late_us) {
            for peer in cx.members.others(self.paxos.ballot.replica) {
                if let Some(accept) = self.paxos.accept_for(peer, slot, cx.decided_up_to) {
                    cx.effects.send_early(peer, accept);
                }
            }
        }
        true
    }

    /// Starts a heartbeat round, whose responses also confirm the pending reads.
    fn send_heartbeats(&mut self, cx: &mut LeaderContext<'_>) {
        self.paxos.begin_round();
        let heartbeat = self.heartbeat(cx);
        for peer in cx.members.others(self.paxos.ballot.replica) {
            cx.effects.send_early(peer, heartbeat.clone());
        }
        self.serve_confirmed_reads(cx);
    }

    fn heartbeat(&self, cx: &LeaderContext<'_>) -> PeerMessage {
        let timeout_us = cx.timing.min_election_timeout_us;
        let members = cx.members;
        let has_quorum = self.paxos.has_quorum(cx.now.monotonic, timeout_us, members);
        self.paxos.heartbeat(cx.decided_up_to, has_quorum)
    }

    /// Handles a follower's heartbeat response, which confirms that this replica was the leader when the
    /// round began.
    pub(crate) fn on_heartbeat_response(&mut self, cx: &mut LeaderContext<'_>) {
        self.serve_confirmed_reads(cx);
        self.begin_waiting_round(cx);
    }

    /// Sends a heartbeat and the entries in flight to a newly connected peer.
    pub(crate) fn on_peer_connected(&mut self, cx: &mut LeaderContext<'_>, peer: ReplicaId) {
        let heartbeat = self.heartbeat(cx);
        cx.effects.send_early(peer, heartbeat);
        for slot in self.paxos.slots_in_flight() {
            if let Some(accept) = self.paxos.accept_for(peer, slot, cx.decided_up_to) {
                cx.effects.send_early(peer, accept);
            }
        }
    }

    // ---- closing sessions and stepping down ----

    pub(crate) fn close_session(&mut self, session: SessionId) {
        self.deliveries.close_session(session);
        self.voting.close_session(session);
        self.clients.remove(&session);
        self.parked.close_session(session);
        self.reads.close_session(session);
        self.inquiries.close_session(session);
        self.initiators.close_session(session);
        self.waits.close_session(session);
        self.losses.close_session(session);
        self.locks.close_session(session);
    }

    /// Closes the sessions and rejects pending requests, so that clients retry at the next leader. Their
    /// commands may still have entered the log.
    pub(crate) fn step_down(mut self, effects: &mut Effects<Unsynced>) -> DeferredDrop {
        let rejection = Rejection::NotLeader { leader: None };
        let mut reject = |session, request| {
            let rejection = rejection.clone();
            effects.respond(session, SessionResponse::Rejected { request, rejection });
        };
        for origin in self.queue.take_all() {
            if let CommandOrigin::Session(session, request)
            | CommandOrigin::Proposal(session, request, ..)
            | CommandOrigin::Grant(session, request, _)
            | CommandOrigin::Attach(session, request, _) = origin
            {
                reject(session, request);
            }
        }
        for (session, _, request) in self.parked.take() {
            if let Some(request) = request.id() {
                reject(session, request);
            }
        }
        let reads = self.reads.take_all();
        let waiting = reads
            .chain(self.deliveries.take_awaiting())
            .chain(self.locks.take_all());
        for (session, request) in waiting.chain(self.voting.take_waiting()) {
            reject(session, request);
        }
        self.inquiries.respond_undecided(effects);
        for session in self.deliveries.sessions() {
            effects.close_session(session);
        }
        DeferredDrop::of(self.deliveries)
    }

    // ---- status ----

    pub(crate) fn should_step_down(&self) -> bool {
        self.should_step_down
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.is_serving
    }

    pub(crate) fn queues(&self) -> LeaderQueueLengths {
        LeaderQueueLengths {
            command_count: self.queue.waiting_count(),
            command_bytes: self.queue.waiting_bytes(),
            parked_count: self.parked.count(),
            in_flight_count: self.paxos.in_flight_count(),
            history_bytes: self.history.size_bytes(),
        }
    }

    pub(crate) fn databases(&self, machine: &StateMachine) -> Vec<DatabaseStatus> {
        let mut other_hazards = BTreeMap::new();
        for resource in self.other_hazards(machine) {
            *other_hazards.entry(resource).or_default() += 1;
        }
        self.deliveries.databases(machine.databases(), &other_hazards)
    }

    pub(crate) fn hazard_count(&self, machine: &StateMachine) -> usize {
        self.deliveries.hazard_count() + self.other_hazards(machine).count()
    }

    /// Returns the database of each hazard that concerns no delivery.
    fn other_hazards(&self, machine: &StateMachine) -> impl Iterator<Item = ResourceId> {
        let contradictions = machine.losses().contradictions().values();
        self.losses
            .resources()
            .chain(contradictions.map(|one| one.resource))
    }

    pub(crate) fn losses(&self, machine: &StateMachine) -> Vec<DatabaseLoss> {
        self.losses.list(machine)
    }

    pub(crate) fn lock_waiter_count(&self) -> usize {
        self.locks.waiter_count()
    }

    pub(crate) fn session_count(&self) -> usize {
        self.deliveries.session_count()
    }

    /// Returns whether the outcome table has capacity for one more outcome, assuming that every pending
    /// command needs one too.
    fn has_outcome_capacity(&self, cx: &LeaderContext<'_>, reserve: usize) -> bool {
        let pending_count = self.queue.command_count() + self.voting.count();
        cx.machine.outcomes().used_capacity() + pending_count < cx.config.limits.max_outcomes + reserve
    }
}
