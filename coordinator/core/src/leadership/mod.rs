//! The leader's own state and work. A [`Leadership`] lives from the end of phase 1 until the replica resigns.
//!
//! Nothing here is on disk, and nothing here decides: only the log does. A new leader rebuilds this state from the log
//! and from what sessions repeat. Each part has a file, with its state and the leader's methods for it:
//!
//! | part | holds |
//! |---|---|
//! | `queue` | commands on their way into the log, and who waits for them; requests that the leader cannot handle yet |
//! | `reads` | questions that are answered once a quorum has confirmed that nobody else leads |
//! | `voting` | commits whose branches are asked to prepare (step 3) |
//! | `inquiries` | prepared branches that ask for an outcome |
//! | `proofs` | after a restore: which of the lost outcomes databases can prove |
//! | `bulk_abort` | transactions to be aborted while the register is full |
//! | `deliveries` | branches that are told an outcome until they acknowledge it (step 5) |
//! | `locks` | until when leases live, and who waits for a lock or a change |
//!
//! `requests` takes what sessions ask. It hands proposed outcomes to `proposals`, and changes of members to `members`.
//! `applied` answers once the log has applied them. `time` is the time of day that the leader believes, and `version`
//! says when the log moves to a newer version of the protocol.

mod applied;
mod bulk_abort;
mod deliveries;
pub(crate) mod inquiries;
mod locks;
mod members;
mod proofs;
mod proposals;
mod queue;
mod reads;
mod requests;
mod time;
mod version;
mod voting;

pub(crate) use deliveries::Remains;
#[cfg(test)]
pub(crate) use deliveries::TAKEN_UP_COUNT;
pub use deliveries::{DatabaseStatus, TOLD_COUNT_MAX};
pub(crate) use queue::Origin;
pub use queue::PARKED_COUNT_MAX;

use crate::clocks::{LogClock, SteadyClock, is_stale};
use crate::config::Config;
use crate::effects::{Effects, Unsynced};
use crate::entry;
use crate::ignored::Ignored;
use crate::machine::Machine;
use crate::paxos::members::Members;
use crate::paxos::proposer::{Barrier, Leader};
use crate::paxos::{Message, Slot};
use crate::peers::Peers;
use crate::time::{Now, Timestamp};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use bulk_abort::BulkAbort;
use bytes::Bytes;
use core::hash::{Hash, Hasher};
use deliveries::Deliveries;
use inquiries::Inquiries;
use locks::Locks;
use proofs::Proofs;
use queue::{Parked, Queue};
use reads::Reads;
use synod_proto::ids::{Lineage, ReplicaId, SessionId};
use synod_proto::session::{Refusal, Response};
use synod_proto::version::ProtocolVersion;
use voting::Voting;

/// After how long without an entry an idle leader writes an empty one, in microseconds: only if the watermark then
/// passes an outcome, which so leaves the register, or if the log's time is far behind the clocks.
const IDLE_ENTRY_US: u64 = 5_000_000;

/// After how many heartbeats a value is sent again to the replicas that have not accepted it.
const RESENT_AFTER_HEARTBEATS: u64 = 4;

/// How much waits at a leader. Each has its bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Queues {
    /// Commands that wait to enter the log: at most [`queue_count_max`](crate::replica::Limits::queue_count_max).
    pub command_count: usize,
    /// Their bytes: at most [`queue_bytes_max`](crate::replica::Limits::queue_bytes_max).
    pub command_bytes: usize,
    /// Requests that the leader cannot handle yet: at most [`PARKED_COUNT_MAX`].
    pub parked_count: usize,
    /// Entries in flight: at most [`pipeline_depth`](crate::replica::Limits::pipeline_depth), but for those of phase 1.
    pub in_flight_count: usize,
}

/// What the leader's methods read beside the leadership itself, and where they put their effects.
pub(crate) struct Context<'a> {
    pub(crate) now: Now,
    pub(crate) config: &'a Config,
    pub(crate) machine: &'a Machine,
    pub(crate) members: &'a Members,
    pub(crate) clock: &'a SteadyClock,
    pub(crate) peers: &'a Peers,
    pub(crate) decided_up_to: Slot,
    pub(crate) effects: &'a mut Effects<Unsynced>,
    pub(crate) ignored: &'a mut Vec<Ignored>,
}

impl Context<'_> {
    /// The coordinator's lineage, at a serving leader.
    fn lineage(&self) -> Lineage {
        let lineage = self.machine.lineage();
        lineage.expect("a serving leader has applied the entry that established the lineage")
    }

    fn ignore(&mut self, reason: Ignored) {
        self.ignored.push(reason);
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Leadership {
    /// The leader's part in Paxos.
    pub(crate) paxos: Leader,
    pub(crate) queue: Queue,
    clock: LogClock,
    /// The slot of the leader's own first entry. The leader serves nothing before it has applied this slot, and so
    /// everything that phase 1 found.
    first_own_slot: Slot,
    is_serving: bool,
    parked: Parked,
    reads: Reads,
    voting: Voting,
    inquiries: Inquiries,
    proofs: Proofs,
    bulk_abort: BulkAbort,
    deliveries: Deliveries,
    locks: Locks,
    /// Open sessions whose databases are on their way into the log. If one closes first, it must get no deliveries.
    attaching: BTreeSet<SessionId>,
    watermark_told_at: Timestamp,
    /// An operator wants this very replica removed. It resigns, and the next leader removes it.
    is_to_resign: bool,
    /// The version of the protocol that every member knows, if it is newer than the log's, and since when that has been so.
    newer_since: Option<(ProtocolVersion, Timestamp)>,
}

/// For checkers: without the instants, see [`Replica::hash_state`](crate::replica::Replica::hash_state).
impl Hash for Leadership {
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
            proofs,
            bulk_abort,
            deliveries,
            locks,
            attaching,
            watermark_told_at: _,
            is_to_resign,
            newer_since: _,
        } = self;
        (paxos, queue, clock, first_own_slot, is_serving, parked, reads).hash(state);
        (
            voting, inquiries, proofs, bulk_abort, deliveries, locks, attaching,
        )
            .hash(state);
        is_to_resign.hash(state);
    }
}

impl Leadership {
    /// `seed` spreads the repeats of deliveries.
    pub(crate) fn new(paxos: Leader, now: Timestamp, machine: &Machine, seed: u64) -> Self {
        Self {
            paxos,
            queue: Queue::default(),
            clock: LogClock::new(now, machine.stamp(), machine.watermark()),
            first_own_slot: Slot(u64::MAX),
            is_serving: false,
            parked: Parked::default(),
            reads: Reads::default(),
            voting: Voting::default(),
            inquiries: Inquiries::default(),
            proofs: Proofs::new(now),
            bulk_abort: BulkAbort::default(),
            deliveries: Deliveries::new(seed),
            locks: Locks::default(),
            attaching: BTreeSet::new(),
            watermark_told_at: now,
            is_to_resign: false,
            newer_since: None,
        }
    }

    // ---- entries ----

    /// The next entry is the leader's own first one.
    pub(crate) fn note_first_own_slot(&mut self) {
        self.first_own_slot = self.paxos.next_slot();
    }

    pub(crate) fn propose(&mut self, now: Timestamp, value: &Bytes, barrier: Option<Barrier>) -> Slot {
        self.clock.note_entry(now);
        self.paxos.propose(now, value, barrier)
    }

    /// Whether a change of members or of the version waits or is in flight. There is one at a time.
    fn has_barrier(&self) -> bool {
        self.queue.has_barrier() || self.paxos.has_barrier()
    }

    /// Forms an entry of the commands that wait, if the pipeline has room. No timer holds them back.
    pub(crate) fn next_entry(&mut self, cx: &Context<'_>) -> Option<(Bytes, Option<Barrier>)> {
        let limits = &cx.config.limits;
        if !self.is_serving || !self.paxos.has_room(limits.pipeline_depth) {
            return None;
        }
        let slot = self.paxos.next_slot();
        let next = self.queue.take_entry(slot, limits.entry_bytes_max)?;
        let (now, time, reached) = (cx.now.monotonic, self.log_time(cx), cx.machine.watermark());
        self.clock.note_sleep(now, self.paxos.heartbeat_at, reached);
        self.clock.take_stamp(now, time, reached);
        let lag_ms = cx.config.watermark_lag_ms;
        let watermark = self.clock.watermark_at(now, time, reached, lag_ms);
        Some((entry::encode(time, watermark, &next.commands), next.barrier))
    }

    // ---- heartbeats ----

    /// Returns whether a quorum was heard. If not, the leader must resign.
    pub(crate) fn on_heartbeat(&mut self, cx: &mut Context<'_>) -> bool {
        let (now, timing, machine) = (cx.now.monotonic, cx.config.timing, cx.machine);
        if !self
            .paxos
            .has_quorum(now, timing.election_timeout_us_max, cx.members)
        {
            return false;
        }
        self.clock
            .note_sleep(now, self.paxos.heartbeat_at, machine.watermark());
        self.paxos.heartbeat_at = now.plus(timing.heartbeat_us);
        self.queue.on_heartbeat();
        self.deliveries.repeat_due(now, cx.effects);
        self.take_up_more(cx);
        if self.clock.idle_us(now) >= IDLE_ENTRY_US {
            let (time, lag_ms) = (self.log_time(cx), cx.config.watermark_lag_ms);
            let watermark = self.clock.watermark_at(now, time, machine.watermark(), lag_ms);
            if machine.outcomes().would_forget_below(watermark) || is_stale(machine.latest(), time) {
                self.queue.push_noop();
            }
        }
        self.advance_voting(cx);
        self.abort_without_records(cx);
        self.end_loss(cx);
        self.ask_for_proofs(cx);
        self.end_leases(cx);
        self.tell_watermark(cx);
        self.raise_version(cx);
        self.send_heartbeats(cx);
        let late_us = RESENT_AFTER_HEARTBEATS * timing.heartbeat_us;
        for slot in self.paxos.take_late(now, late_us) {
            for peer in cx.members.others(self.paxos.ballot.replica) {
                if let Some(accept) = self.paxos.accept_for(peer, slot, cx.decided_up_to) {
                    cx.effects.send_early(peer, accept);
                }
            }
        }
        true
    }

    /// Begins a round of heartbeats. Its answers also confirm the reads that wait.
    fn send_heartbeats(&mut self, cx: &mut Context<'_>) {
        self.paxos.begin_round();
        let heartbeat = self.heartbeat(cx);
        for peer in cx.members.others(self.paxos.ballot.replica) {
            cx.effects.send_early(peer, heartbeat.clone());
        }
        self.answer_confirmed_reads(cx);
    }

    fn heartbeat(&self, cx: &Context<'_>) -> Message {
        let patience_us = cx.config.timing.election_timeout_us_min;
        let members = cx.members;
        let has_quorum = self.paxos.has_quorum(cx.now.monotonic, patience_us, members);
        self.paxos.heartbeat(cx.decided_up_to, has_quorum)
    }

    /// A follower has answered a round of heartbeats, and so confirmed that this replica led when the round began.
    pub(crate) fn on_round_answered(&mut self, cx: &mut Context<'_>) {
        self.answer_confirmed_reads(cx);
        self.begin_waiting_round(cx);
    }

    /// A peer has a new link: tells it who leads, and sends it the entries in flight.
    pub(crate) fn greet(&mut self, cx: &mut Context<'_>, peer: ReplicaId) {
        let heartbeat = self.heartbeat(cx);
        cx.effects.send_early(peer, heartbeat);
        for slot in self.paxos.slots_in_flight() {
            if let Some(accept) = self.paxos.accept_for(peer, slot, cx.decided_up_to) {
                cx.effects.send_early(peer, accept);
            }
        }
    }

    // ---- its end, and that of a session ----

    pub(crate) fn close_session(&mut self, session: SessionId) {
        self.deliveries.close_session(session);
        self.voting.close_session(session);
        self.attaching.remove(&session);
        self.parked.close_session(session);
        self.reads.close_session(session);
        self.inquiries.close_session(session);
        self.locks.close_session(session);
    }

    /// Ends the sessions, and refuses the waiting requests, so that clients send them to the next leader. Their
    /// commands may have entered the log all the same.
    pub(crate) fn resign(mut self, effects: &mut Effects<Unsynced>) -> Remains {
        let refusal = Refusal::NotLeader { leader: None };
        let mut refuse = |session, request| {
            let refusal = refusal.clone();
            effects.tell(session, Response::Refused { request, refusal });
        };
        for origin in self.queue.take_all() {
            if let Origin::Session(session, request) | Origin::Attach(session, request, _) = origin {
                refuse(session, request);
            }
        }
        for (session, request) in self.parked.take() {
            if let Some(request) = request.number() {
                refuse(session, request);
            }
        }
        let reads = self.reads.take_all();
        let waiting = reads
            .chain(self.deliveries.take_awaiting())
            .chain(self.locks.take_all());
        for (session, request) in waiting.chain(self.voting.take_waiting()) {
            refuse(session, request);
        }
        self.inquiries.answer_undecided(effects);
        for session in self.deliveries.sessions() {
            effects.end(session);
        }
        Remains::of(self.deliveries)
    }

    // ---- what it says of itself ----

    pub(crate) fn is_to_resign(&self) -> bool {
        self.is_to_resign
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.is_serving
    }

    pub(crate) fn queues(&self) -> Queues {
        Queues {
            command_count: self.queue.waiting_count(),
            command_bytes: self.queue.waiting_bytes(),
            parked_count: self.parked.count(),
            in_flight_count: self.paxos.in_flight_count(),
        }
    }

    pub(crate) fn databases(&self, machine: &Machine) -> Vec<DatabaseStatus> {
        self.deliveries.databases(|id| machine.databases().get(id))
    }

    pub(crate) fn hazard_count(&self) -> usize {
        self.deliveries.hazard_count()
    }

    pub(crate) fn session_count(&self) -> usize {
        self.deliveries.session_count()
    }

    /// Whether the register has room for one more outcome, if all commands on their way here need room, too.
    fn has_room(&self, cx: &Context<'_>, reserve: usize) -> bool {
        let on_their_way = self.queue.command_count() + self.voting.count();
        cx.machine.outcomes().room_taken() + on_their_way < cx.config.limits.register_count_max + reserve
    }
}
