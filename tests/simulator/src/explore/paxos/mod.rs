//! The Paxos model: three replicas, two of which may lead, and two values.
//!
//! The replicas are real cores with the driver's real group commit on an explicit disk. A global state
//! consists of the replicas' states, the consumed part of the bounds, and every message ever sent. A message
//! can arrive at any later time, never, or repeatedly (as in Lamport's TLA+ specification of Paxos, where the
//! messages are a growing set).
//!
//! **Invariants**, checked after every step: no slot is ever decided with two values, by any replica at any
//! time, across crashes; a decided value is on the disks of a quorum; the promise on a disk never decreases;
//! no ballot has two values in a slot, on disk or in flight; no two replicas lead in the same ballot; the
//! state machines are equal at equal slots; sessions receive a single outcome, which is the one in the log.
//! The types allow a message to be sent before its sync only if the core itself marked it as early.
//!
//! **Simplifications.** Loss, duplication and replay have no bounds of their own. A crashed process restarts
//! immediately, since downtime is equivalent to slow messages. Time is abstract: an election timer may fire
//! at any point. A pre-vote is always granted, without messages (safety must not depend on it). Heartbeats
//! are sent only when their timer fires, and their responses are dropped (they only keep a leader from
//! stepping down). The startup handshake finds no contradiction: other tests cover it, and there is none to
//! find unless a data directory is lost (L10). Only single records are corrupted, each in a crash. A replica
//! requests missing slots again only after a timer has fired. With [`SyncTiming::Immediate`], a write is synced in
//! the step that made it, or is lost if the process crashes in that step.
//!
//! **Ways to break it**: `tests/mutations/README.md` lists the mutations that this model detects. Other
//! changes worth trying in the core: count an `Accepted` in `begin_leading`, accept below the promise, learn
//! a value under the ballot of the replica that reported it, or propose before the candidate has caught up
//! with its promises (L5).

pub mod event;
pub mod host;

use super::fingerprint::Fingerprint;
use super::pool::TransitionCache;
use super::search::{ActionViolation, Model, Successors};
use bytes::Bytes;
use event::PaxosEvent;
use host::{PaxosHost, ReplicaObservation, RoundChoice, SyncTiming, WALL};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use synod_coordinator_core::paxos::{Ballot, Envelope, PeerMessage, Slot};
use synod_coordinator_core::replica::RoleName;
use synod_proto::command::{Decide, Proposal};
use synod_proto::ids::{ClusterId, Gtid, ReplicaId};
use synod_proto::session::{AbortCause, AbortKind, Outcome};

const REPLICA_COUNT: usize = 3;
/// Quorum size.
const QUORUM_COUNT: usize = 2;
/// Number of words in a state before its messages: the replicas, then the consumed bounds.
const HEAD: usize = REPLICA_COUNT + 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitialState {
    /// Admitted replicas with an empty log. The first leader writes an entry that no other leader would
    /// write.
    Fresh,
    /// The first replica is the serving leader, and all replicas have decided its first entry.
    WithLeader,
}

/// Limits on how often each kind of event may occur. Each must be below 16.
#[derive(Clone, Copy, Debug)]
pub struct PaxosBounds {
    pub initial_state: InitialState,
    /// Determines when writes become durable.
    pub syncs: SyncTiming,
    /// Determines the round that a candidate's new ballot exceeds.
    pub rounds: RoundChoice,
    /// Number of elections that each replica may start.
    pub election_count: [u32; REPLICA_COUNT],
    /// Total number of heartbeat timeouts.
    pub heartbeat_count: u32,
    /// Number of values that sessions propose, each once. At most two: a commit and an abort of one
    /// transaction.
    pub value_count: usize,
    /// Total number of crashes, of any replica.
    pub crash_count: u32,
    /// Number of crashes that leave a record unreadable.
    pub corruption_count: u32,
}

/// The consumed part of each bound, packed into one word with four bits each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PaxosBudget(u32);

impl PaxosBudget {
    const HEARTBEAT: u32 = 3;
    const CRASH: u32 = 4;
    const VALUES: u32 = 5;
    const CORRUPTION: u32 = 6;

    fn count(self, what: u32) -> u32 {
        (self.0 >> (4 * what)) & 15
    }

    fn one_more(self, what: u32) -> Self {
        Self(self.0 + (1 << (4 * what)))
    }

    /// Returns the total number of elections started. Each raises the highest round by one.
    fn elections(self) -> u32 {
        (0..Self::HEARTBEAT).map(|replica| self.count(replica)).sum()
    }

    fn with_value(self, value: usize) -> Self {
        Self(self.0 | (1 << (4 * Self::VALUES + u32::try_from(value).unwrap_or(0))))
    }

    fn has_value(self, value: usize) -> bool {
        self.count(Self::VALUES) & (1 << value) != 0
    }
}

/// An accept request: slot, ballot and the value's fingerprint.
type AcceptRequest = (Slot, Ballot, u128);

#[derive(Debug)]
pub struct PaxosModel {
    bounds: PaxosBounds,
    transitions: TransitionCache<PaxosHost>,
    values: Vec<Bytes>,
    /// The accept request, if any, of each message in flight, by message id.
    accepts: BTreeMap<u32, Option<AcceptRequest>>,
    observations: BTreeSet<&'static str>,
}

impl PaxosModel {
    pub fn new(bounds: PaxosBounds) -> Self {
        Self {
            bounds,
            transitions: TransitionCache::new(),
            values: Vec::new(),
            accepts: BTreeMap::new(),
            observations: BTreeSet::new(),
        }
    }

    /// Returns the situations that were reached at least once. They guard against invariants that hold only
    /// vacuously.
    pub fn observations(&self) -> &BTreeSet<&'static str> {
        &self.observations
    }

    fn record_observations(&mut self, state: &[u32]) {
        let mut seen = Vec::new();
        let hosts = [0, 1, 2].map(|index| self.facts(state, index));
        let leads =
            |facts: &&&ReplicaObservation| matches!(facts.role, RoleName::Leading | RoleName::Serving);
        if hosts.iter().filter(leads).count() == 2 {
            seen.push("two leaders at a time");
        }
        let values = |slot: usize| {
            let held = hosts
                .iter()
                .filter_map(move |facts| facts.on_disk.get(slot).copied().flatten());
            held.map(|(_, value)| value).collect::<BTreeSet<u64>>()
        };
        if (0..4).any(|slot| values(slot).len() > 1) {
            seen.push("two values accepted in a slot");
        }
        let is_behind = |facts: &ReplicaObservation| {
            hosts
                .iter()
                .any(|other| other.applied.0.0 >= facts.applied.0.0 + 2)
        };
        if hosts
            .iter()
            .any(|facts| leads(&facts) && facts.promised.round > 1 && facts.applied.0.0 > 1)
        {
            seen.push("a second leader that decides");
        }
        if hosts.iter().any(|facts| is_behind(facts)) {
            seen.push("a replica two slots behind");
        }
        seen.extend(
            hosts
                .iter()
                .flat_map(|facts| &facts.reported)
                .map(|outcome| match outcome {
                    Outcome::Committed => "a commit reported to a session",
                    Outcome::Aborted => "an abort reported to a session",
                }),
        );
        self.observations.extend(seen);
    }

    /// Adds the successor state for this event.
    fn add_successor(
        &mut self,
        state: &[u32],
        event: u32,
        used: PaxosBudget,
        next: &mut Successors,
    ) -> Result<(), ActionViolation> {
        let index = usize::from(self.transitions.event_of(event).replica().0) - 1;
        if let Some(mut successor) = self.transitions.successor(state, HEAD, index, event)? {
            successor[HEAD - 1] = used.0;
            next.push(event, successor);
        }
        Ok(())
    }

    fn facts(&self, state: &[u32], index: usize) -> &ReplicaObservation {
        self.transitions.observe(state[index])
    }

    /// Adds the successors for an event, with and without a crash during it.
    fn add_successor_with_crash(
        &mut self,
        state: &[u32],
        event: u32,
        used: PaxosBudget,
        next: &mut Successors,
    ) -> Result<(), ActionViolation> {
        self.add_successor(state, event, used, next)?;
        // With delayed syncs, a crash is a separate event.
        if used.count(PaxosBudget::CRASH) < self.bounds.crash_count
            && self.bounds.syncs == SyncTiming::Immediate
        {
            let crash = PaxosEvent::CrashDuring(Box::new(self.transitions.event_of(event).clone()));
            let crash = self.transitions.event(&crash);
            self.add_successor(state, crash, used.one_more(PaxosBudget::CRASH), next)?;
        }
        Ok(())
    }

    fn add_local_successors(
        &mut self,
        state: &[u32],
        used: PaxosBudget,
        index: usize,
        next: &mut Successors,
    ) -> Result<(), ActionViolation> {
        let replica = ReplicaId(u8::try_from(index + 1).unwrap_or(u8::MAX));
        let facts = self.facts(state, index);
        let (role, is_admitted, is_writing) = (facts.role, facts.is_admitted, facts.is_writing);
        let is_leader = matches!(role, RoleName::Leading | RoleName::Serving);
        let election_counter = u32::try_from(index).unwrap_or(0);
        if is_admitted && !is_leader && used.count(election_counter) < self.bounds.election_count[index] {
            let round = match self.bounds.rounds {
                RoundChoice::Highest => u64::from(
                    used.elections() + u32::from(self.bounds.initial_state == InitialState::WithLeader),
                ),
                RoundChoice::Own => 0,
            };
            let event = self.transitions.event(&PaxosEvent::Campaign { replica, round });
            self.add_successor_with_crash(state, event, used.one_more(election_counter), next)?;
        }
        if is_leader && used.count(PaxosBudget::HEARTBEAT) < self.bounds.heartbeat_count {
            let event = self.transitions.event(&PaxosEvent::Heartbeat(replica));
            self.add_successor(state, event, used.one_more(PaxosBudget::HEARTBEAT), next)?;
        }
        // The order of the two values makes no difference to the log.
        if role == RoleName::Serving
            && let Some(value) = (0..self.bounds.value_count).find(|value| !used.has_value(*value))
        {
            let command = self.values[value].clone();
            let event = self.transitions.event(&PaxosEvent::Submit { replica, command });
            self.add_successor_with_crash(state, event, used.with_value(value), next)?;
        }
        if is_writing {
            let event = self.transitions.event(&PaxosEvent::Synced(replica));
            self.add_successor(state, event, used, next)?;
        }
        if used.count(PaxosBudget::CORRUPTION) < self.bounds.corruption_count {
            let on_disk = self.facts(state, index).on_disk.iter().zip(1..);
            let slots: Vec<Slot> = on_disk
                .filter(|(record, _)| record.is_some())
                .map(|(_, slot)| Slot(slot))
                .collect();
            for slot in slots {
                let event = self.transitions.event(&PaxosEvent::Corrupt { replica, slot });
                self.add_successor(state, event, used.one_more(PaxosBudget::CORRUPTION), next)?;
            }
        }
        if used.count(PaxosBudget::CRASH) < self.bounds.crash_count {
            let event = self.transitions.event(&PaxosEvent::Crash {
                replica,
                is_kept: false,
            });
            self.add_successor(state, event, used.one_more(PaxosBudget::CRASH), next)?;
            if is_writing {
                let event = self.transitions.event(&PaxosEvent::Crash {
                    replica,
                    is_kept: true,
                });
                self.add_successor(state, event, used.one_more(PaxosBudget::CRASH), next)?;
            }
        }
        Ok(())
    }

    /// Runs without faults until no message is in flight.
    fn run_quiet(&mut self, hosts: &mut [u32], messages: &mut VecDeque<u32>) {
        while let Some(message_id) = messages.pop_front() {
            let index = usize::from(self.transitions.event_of(message_id).replica().0) - 1;
            let step = self.transitions.step(hosts[index], message_id);
            assert_eq!(step.violation, None, "the scripted setup violated an invariant");
            hosts[index] = step.local;
            messages.extend(&step.sent);
            // The setup is not explored, so writes complete immediately.
            while self.transitions.observe(hosts[index]).is_writing {
                let replica = ReplicaId(u8::try_from(index + 1).unwrap_or(u8::MAX));
                let synced = self.transitions.event(&PaxosEvent::Synced(replica));
                let step = self.transitions.step(hosts[index], synced);
                hosts[index] = step.local;
                messages.extend(&step.sent);
            }
        }
    }

    fn propose_both(&mut self, cluster_id: ClusterId) {
        let gtid = Gtid::new(WALL, [7; 10]);
        let cause = AbortCause::new(AbortKind::Requested, "the other value");
        let proposals = [
            Proposal::Commit {
                branches: Vec::new(),
                read_only_count: 1,
            },
            Proposal::Abort {
                cause,
                branches: Vec::new(),
            },
        ];
        let encode = |proposal| {
            Decide {
                cluster_id,
                gtid,
                deadline: WALL.plus(30_000),
                proposal,
                required_locks: Vec::new(),
            }
            .encode()
        };
        self.values = proposals.map(encode).to_vec();
    }

    fn accept_of(&mut self, message_id: u32) -> Option<AcceptRequest> {
        let Self {
            accepts, transitions, ..
        } = self;
        *accepts
            .entry(message_id)
            .or_insert_with(|| match transitions.event_of(message_id) {
                PaxosEvent::Arrival(Envelope {
                    message:
                        PeerMessage::Accept {
                            ballot, slot, value, ..
                        },
                    ..
                }) => Some((*slot, *ballot, Fingerprint::of(value))),
                _ => None,
            })
    }
}

impl Model for PaxosModel {
    fn initial(&mut self) -> Vec<u32> {
        let replicas: BTreeSet<ReplicaId> = (1..=3).map(ReplicaId).collect();
        let mut hosts = Vec::new();
        let mut messages = VecDeque::new();
        for replica in &replicas {
            let (host, sent) = PaxosHost::start(*replica, &replicas, &self.bounds);
            hosts.push(self.transitions.local(&host));
            for event in sent {
                messages.push_back(self.transitions.event(&event));
            }
        }
        for replica in &replicas {
            messages.push_front(self.transitions.event(&PaxosEvent::Synced(*replica)));
        }
        if self.bounds.syncs == SyncTiming::Immediate {
            messages.drain(..REPLICA_COUNT);
        }
        self.run_quiet(&mut hosts, &mut messages);
        let first = ReplicaId(1);
        if self.bounds.initial_state == InitialState::WithLeader {
            for event in [
                PaxosEvent::Campaign {
                    replica: first,
                    round: 0,
                },
                PaxosEvent::Heartbeat(first),
            ] {
                messages.push_back(self.transitions.event(&event));
                self.run_quiet(&mut hosts, &mut messages);
            }
        }
        let cluster_id = self
            .transitions
            .process(hosts[0])
            .cluster_id()
            .unwrap_or(ClusterId([0; 16]));
        self.propose_both(cluster_id);
        hosts.push(PaxosBudget::default().0);
        hosts
    }

    fn expand(&mut self, state: &[u32], next: &mut Successors) -> Result<(), ActionViolation> {
        let used = PaxosBudget(state[REPLICA_COUNT]);
        for message_id in &state[HEAD..] {
            self.add_successor_with_crash(state, *message_id, used, next)?;
        }
        for index in 0..REPLICA_COUNT {
            self.add_local_successors(state, used, index, next)?;
        }
        Ok(())
    }

    fn check(&mut self, state: &[u32]) -> Result<(), String> {
        self.record_observations(state);
        let hosts = [0, 1, 2].map(|index| self.facts(state, index));
        let slot_count = hosts.iter().map(|facts| facts.decided.len()).max().unwrap_or(0);
        for slot in 0..slot_count {
            let mut decided = hosts
                .iter()
                .filter_map(|facts| facts.decided.get(slot).copied().flatten());
            let Some(value) = decided.next() else { continue };
            if decided.any(|other| other != value) {
                return Err(format!(
                    "agreement: slot {} was decided with two values",
                    slot + 1
                ));
            }
            let is_on_disk = |facts: &&&ReplicaObservation| {
                facts
                    .on_disk
                    .get(slot)
                    .copied()
                    .flatten()
                    .is_some_and(|(_, held)| held == value)
            };
            if hosts.iter().filter(is_on_disk).count() < QUORUM_COUNT {
                return Err(format!(
                    "slot {} is decided, but its value is not on a quorum of disks",
                    slot + 1
                ));
            }
        }
        let mut reported = hosts
            .iter()
            .flat_map(|facts| facts.reported.iter().map(|outcome| (*outcome, facts.recorded)));
        if let Some((first, recorded)) = reported.next() {
            let recorded: BTreeSet<_> = hosts
                .iter()
                .filter_map(|facts| facts.recorded)
                .chain(recorded)
                .collect();
            if reported.any(|(other, _)| other != first) || recorded.iter().any(|one| *one != first) {
                return Err(format!(
                    "{first} was reported, but another session or replica has a different outcome"
                ));
            }
        }
        for (one, left) in hosts.iter().enumerate() {
            for right in &hosts[one + 1..] {
                if left.applied.0 == right.applied.0 && left.applied.1 != right.applied.1 {
                    return Err(format!("state machines differ at slot {}", left.applied.0));
                }
                let leads =
                    |facts: &ReplicaObservation| matches!(facts.role, RoleName::Leading | RoleName::Serving);
                if leads(left) && leads(right) && left.promised == right.promised {
                    return Err(format!("two replicas lead in ballot {}", left.promised));
                }
                for (slot, (left, right)) in left.on_disk.iter().zip(&right.on_disk).enumerate() {
                    if let (Some((ballot, value)), Some((other_ballot, other))) = (left, right)
                        && ballot == other_ballot
                        && value != other
                    {
                        return Err(format!("ballot {ballot} has two values in slot {}", slot + 1));
                    }
                }
            }
        }
        self.check_accepts(state)
    }

    fn check_terminal(&mut self, _state: &[u32]) -> Result<(), String> {
        Ok(())
    }

    fn describe(&self, action: u32) -> String {
        self.transitions.event_of(action).to_string()
    }
}

impl PaxosModel {
    /// Checks that each ballot has one value per slot among the requests in flight too (L1).
    fn check_accepts(&mut self, state: &[u32]) -> Result<(), String> {
        let mut proposed: Vec<AcceptRequest> = Vec::new();
        for message_id in &state[HEAD..] {
            let Some((slot, ballot, value)) = self.accept_of(*message_id) else {
                continue;
            };
            if proposed
                .iter()
                .any(|one| (one.0, one.1) == (slot, ballot) && one.2 != value)
            {
                return Err(format!("ballot {ballot} proposes two values in slot {slot}"));
            }
            proposed.push((slot, ballot, value));
        }
        Ok(())
    }
}
