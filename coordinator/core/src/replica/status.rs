//! Replica status, for operators and for the simulator's checkers.

use super::{AdmissionState, DatabaseStatus, LeaderQueueLengths, PaxosRole, Replica, StorageState};
use crate::leader::LeaderState;
use crate::paxos::proposer::PhaseOneStatus;
use crate::paxos::{Ballot, Slot};
use crate::peers::PeerAck;
use crate::state_machine::outcomes::LostRange;
use crate::stats::CoreStats;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::hash::{Hash, Hasher};
use synod_proto::history::{HistoryPage, HistoryQuery};
use synod_proto::ids::{ClusterId, ProcessNonce, ReplicaId, UnixMillis};
use synod_proto::version::ProtocolVersion;

/// A snapshot of a replica's status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CoreStatus {
    pub role: RoleName,
    pub leader: Option<ReplicaId>,
    pub ballot: Ballot,
    pub decided_up_to: Slot,
    /// The applied prefix. It trails the decided prefix only if the replica cannot apply an entry.
    pub applied_up_to: Slot,
    /// Number of slots that are not applied, but known to be decided here or at the leader.
    pub apply_lag: u64,
    pub cluster_id: Option<ClusterId>,
    /// The log's protocol version, which older binaries cannot follow.
    pub version: ProtocolVersion,
    /// Newest protocol version that this binary supports.
    pub newest_version: ProtocolVersion,
    /// Timestamp of the last applied entry.
    pub timestamp: UnixMillis,
    pub watermark: UnixMillis,
    /// Lead of this machine's clock over log time, in milliseconds, if it requires operator confirmation.
    pub clock_unconfirmed_ms: Option<u64>,
    /// Size of a forward clock jump that is not trusted yet, in milliseconds.
    pub clock_jump_ms: u64,
    /// Lead of the watermark over this clock, in milliseconds. New transactions are rejected as expired for
    /// this long.
    pub watermark_ahead_ms: u64,
    /// The range of outcomes that an operator still has to resolve after a restore.
    pub lost: Option<LostRange>,
    pub outcome_count: usize,
    /// Used capacity of the outcome table. An unfinished commit counts as
    /// [`UNCOMPRESSED_WEIGHT`](crate::state_machine::outcomes::UNCOMPRESSED_WEIGHT) outcomes.
    pub used_capacity: usize,
    /// Capacity of the outcome table.
    pub max_outcomes: usize,
    /// Time until the watermark frees capacity in the outcome table, in milliseconds, or `None` if it will
    /// not.
    pub next_expiry_in_ms: Option<u64>,
    pub unfinished_count: usize,
    /// Number of branches with a reported heuristic hazard, and of `losses`. Known only to the leader.
    pub hazard_count: usize,
    /// The databases that have gone back in time. Known only to the leader.
    pub losses: Vec<synod_proto::loss::DatabaseLoss>,
    /// Number of attached sessions. Nonzero only on the leader.
    pub session_count: usize,
    pub lease_count: usize,
    /// Number of locks that have holders or waiters.
    pub lock_count: usize,
    /// Number of requests that wait for a lock. Nonzero only on the leader.
    pub lock_waiter_count: usize,
    /// Whether the replica may promise and accept.
    pub admission: AdmissionState,
    /// Whether the replica was rejected and the log may admit it on its current data directory.
    pub is_applicant: bool,
    /// Whether the replica is not a member, because it is new or was removed.
    pub is_newcomer: bool,
    /// The members known to this replica, including itself, and the replicas that await admission.
    pub members: Vec<MemberStatus>,
    pub voter_count: usize,
    /// The reason why the replica cannot write or apply.
    pub failure: Option<String>,
    /// Number of unreadable slots in the log.
    pub unreadable_count: usize,
    /// Last slot covered by the newest checkpoint.
    pub checkpoint_up_to: Slot,
    /// Error of the last checkpoint attempt.
    pub checkpoint_failure: Option<String>,
    /// Members whose state differs from this replica's, while no majority determines which is correct.
    pub differing: BTreeSet<ReplicaId>,
    /// Connected peers.
    pub connected: BTreeSet<ReplicaId>,
}

impl CoreStatus {
    /// Returns whether the replica is a serving leader, or follows a leader.
    #[must_use]
    pub fn has_leader(&self) -> bool {
        match self.role {
            RoleName::Serving => true,
            RoleName::Follower => self.leader.is_some(),
            RoleName::Candidate | RoleName::Leading => false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub replica: ReplicaId,
    pub role: MemberRole,
    /// The member's decided prefix. Known for this replica itself, and on a leader for followers that have
    /// responded.
    pub decided_up_to: Option<Slot>,
    /// Newest protocol version shared with the member, if it is connected.
    pub version: Option<ProtocolVersion>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    Voter,
    Learner,
    /// A member whose data directory was rejected and that awaits readmission.
    Rejected,
    /// A non-member that waits to be added.
    Applicant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleName {
    /// Following a leader, or waiting for one.
    Follower,
    /// In Paxos phase 1.
    Candidate,
    /// In Paxos phase 2, but still applying earlier decisions.
    Leading,
    Serving,
}

impl Replica {
    #[must_use]
    pub fn queues(&self) -> LeaderQueueLengths {
        match &self.role {
            PaxosRole::Leader(leadership) => leadership.queues(),
            PaxosRole::Follower { .. } | PaxosRole::Candidate(_) => LeaderQueueLengths::default(),
        }
    }

    /// Returns the slot for which a candidate with a quorum of promises still needs a readable report.
    #[must_use]
    pub fn lacks_readable(&self) -> Option<Slot> {
        let PaxosRole::Candidate(candidate) = &self.role else {
            return None;
        };
        match candidate.phase_one(self.acceptor.meta().decided_up_to, &self.members) {
            PhaseOneStatus::NeedsReadable(slot) => Some(slot),
            _ => None,
        }
    }

    /// Returns the databases that have a session or a pending delivery. Empty unless this replica is the
    /// leader.
    #[must_use]
    pub fn databases(&self) -> Vec<DatabaseStatus> {
        match &self.role {
            PaxosRole::Leader(leadership) => leadership.databases(&self.machine),
            PaxosRole::Follower { .. } | PaxosRole::Candidate(_) => Vec::new(),
        }
    }

    #[must_use]
    pub fn stats(&self) -> &CoreStats {
        &self.stats
    }

    /// Returns the time since the oldest unfinished commit began, in milliseconds, or 0 if there is none. It is
    /// not part of the [status](Self::status), because it scans the outcome table's time buckets.
    #[must_use]
    pub fn oldest_unfinished_age_ms(&self) -> u64 {
        let oldest = self.machine.outcomes().unfinished().next();
        oldest.map_or(0, |(gtid, _)| {
            self.clock.raw().0.saturating_sub(gtid.began_at().0)
        })
    }

    #[must_use]
    pub fn status(&self) -> CoreStatus {
        let (role, leadership) = match &self.role {
            PaxosRole::Follower { .. } => (RoleName::Follower, None),
            PaxosRole::Candidate(_) => (RoleName::Candidate, None),
            PaxosRole::Leader(leadership) if leadership.is_serving() => {
                (RoleName::Serving, Some(&**leadership))
            }
            PaxosRole::Leader(leadership) => (RoleName::Leading, Some(&**leadership)),
        };
        let known_up_to = self.announced_up_to.max(self.acceptor.meta().decided_up_to);
        let (machine, outcomes) = (&self.machine, self.machine.outcomes());
        // A new log's watermark starts at zero, and follows log time only once the log is as old as the lag.
        let watermark = machine
            .watermark()
            .max(machine.timestamp().minus(self.config.watermark_lag_ms));
        let failure = match &self.storage {
            StorageState::Failed { text, .. } => Some(text.clone()),
            StorageState::Writable => self.cannot_apply.clone(),
        };
        CoreStatus {
            role,
            leader: self.leader(),
            ballot: self.acceptor.promised(),
            decided_up_to: self.acceptor.meta().decided_up_to,
            applied_up_to: machine.applied_up_to(),
            apply_lag: known_up_to.0.saturating_sub(machine.applied_up_to().0),
            cluster_id: machine.cluster_id(),
            version: machine.version(),
            newest_version: self.config.newest_version,
            timestamp: machine.timestamp(),
            watermark: machine.watermark(),
            clock_unconfirmed_ms: self.clock.unconfirmed_ms(machine.latest()),
            clock_jump_ms: self.clock.jump_ms(),
            watermark_ahead_ms: machine.watermark().0.saturating_sub(self.clock.raw().0),
            lost: outcomes.lost(),
            outcome_count: outcomes.count(),
            used_capacity: outcomes.used_capacity(),
            max_outcomes: self.config.limits.max_outcomes,
            next_expiry_in_ms: outcomes.next_expiry_in(watermark),
            unfinished_count: outcomes.unfinished_count(),
            hazard_count: leadership.map_or(0, |leader| leader.hazard_count(machine)),
            losses: leadership.map_or_else(Vec::new, |leader| leader.losses(machine)),
            session_count: leadership.map_or(0, LeaderState::session_count),
            lease_count: machine.locks().lease_count(),
            lock_count: machine.locks().lock_count(),
            lock_waiter_count: leadership.map_or(0, LeaderState::lock_waiter_count),
            admission: self.admission.clone(),
            is_applicant: self.is_applicant(),
            is_newcomer: self.is_newcomer || !self.members.contains(self.config.replica),
            members: self.member_status(),
            voter_count: self.members.voters().len(),
            failure,
            unreadable_count: self.acceptor.unreadable_count(),
            checkpoint_up_to: self.checkpoints.up_to,
            checkpoint_failure: self.checkpoints.failure.clone(),
            differing: self
                .divergence
                .differing
                .iter()
                .copied()
                .filter(|one| self.members.contains(*one))
                .collect(),
            connected: self.peers.connected().collect(),
        }
    }

    /// Returns each member with the address that the applied log records for it.
    #[must_use]
    pub fn member_addresses(&self) -> BTreeMap<ReplicaId, Option<String>> {
        let members = self
            .machine
            .members()
            .or_initial_members(&self.config.initial_members);
        let all = members.voters().union(members.learners());
        all.map(|one| (*one, members.address(*one).map(String::from)))
            .collect()
    }

    fn member_status(&self) -> Vec<MemberStatus> {
        let own = self.config.replica;
        let decided_up_to = |replica| match &self.role {
            _ if replica == own => Some(self.acceptor.meta().decided_up_to),
            PaxosRole::Leader(leadership) => leadership
                .paxos
                .followers
                .get(&replica)
                .map(|progress| progress.decided_up_to),
            _ => None,
        };
        let applicants: BTreeSet<ReplicaId> = self.peers.applicants(&self.members).collect();
        let members = self.members.voters().union(self.members.learners());
        let all: BTreeSet<ReplicaId> = members.chain(&applicants).copied().collect();
        let status = |replica| MemberStatus {
            replica,
            role: match () {
                () if !self.members.contains(replica) => MemberRole::Applicant,
                () if applicants.contains(&replica) => MemberRole::Rejected,
                () if self.members.voters().contains(&replica) => MemberRole::Voter,
                () => MemberRole::Learner,
            },
            decided_up_to: decided_up_to(replica),
            version: match replica == own {
                true => Some(self.config.newest_version),
                false => self.peers.version(replica),
            },
        };
        all.into_iter().map(status).collect()
    }

    // ---- for checkers ----

    /// Returns a slot's decided value while it is in memory. For checkers.
    #[must_use]
    pub fn decided_value(&self, slot: Slot) -> Option<&Bytes> {
        if slot > self.acceptor.meta().decided_up_to {
            return None;
        }
        self.acceptor.value(slot).map(|(_, value)| value)
    }

    /// Hashes everything that determines the replica's next actions, so that a model checker can deduplicate
    /// states. Instants and the random stream are excluded, since any timer may fire at any time in the
    /// model.
    pub fn hash_state<H: Hasher>(&self, state: &mut H) {
        let Self {
            acceptor,
            learner,
            election,
            role,
            admission,
            process,
            peers,
            confirmed_by,
            members,
            is_newcomer,
            repairs,
            deferred,
            machine,
            ..
        } = self;
        (acceptor, learner, election, role, admission, repairs).hash(state);
        (
            process,
            peers,
            confirmed_by,
            members,
            is_newcomer,
            deferred,
            machine,
        )
            .hash(state);
        (
            &self.cannot_apply,
            &self.divergence,
            &self.storage,
            self.is_draining,
        )
            .hash(state);
        (&self.transfer_request, &self.held, self.is_relearning).hash(state);
    }

    /// Like [`hash_state`](Self::hash_state), but covers only what consensus depends on. It also excludes
    /// election triggers, the leader that clients are redirected to, and peers' acknowledgements. Those are
    /// only compared with a peer's state after its restart, and can contradict it only if a data directory
    /// lost data.
    pub fn hash_log_state<H: Hasher>(&self, state: &mut H) {
        let Self {
            acceptor,
            learner,
            role,
            admission,
            repairs,
            deferred,
            machine,
            ..
        } = self;
        (acceptor, learner, admission, repairs, deferred, machine).hash(state);
        match role {
            PaxosRole::Follower { leader: _ } => 0u8.hash(state),
            PaxosRole::Candidate(candidate) => (1u8, candidate).hash(state),
            PaxosRole::Leader(leadership) => (2u8, leadership).hash(state),
        }
        (
            &self.cannot_apply,
            &self.divergence,
            &self.storage,
            self.is_draining,
        )
            .hash(state);
    }

    /// Answers a [`HistoryQuery::Follow`], or returns `None` if the reader should continue at the leader. A replica that
    /// has stepped down still returns the rest of its own history.
    #[must_use]
    pub fn follow_history(&self, since: UnixMillis, after: u64) -> Option<HistoryPage> {
        let history = match (&self.former_history, &self.role) {
            (Some(former), _) if former.continues_after(since, after) => former,
            (_, PaxosRole::Leader(leadership)) => leadership.history()?,
            _ => return None,
        };
        Some(history.query(&HistoryQuery::Follow { since, after }, self.machine.databases()))
    }

    /// Returns the highest ballot and slot that `peer` acknowledged to this process. For checkers.
    #[must_use]
    pub fn acknowledged_by(&self, peer: ReplicaId) -> (Ballot, Slot) {
        let PeerAck { ballot, slot } = self.peers.acknowledged(peer);
        (ballot, slot)
    }

    #[must_use]
    pub fn newest_version(&self) -> ProtocolVersion {
        self.config.newest_version
    }

    /// Returns the nonce that identifies this process to its peers.
    #[must_use]
    pub fn process(&self) -> ProcessNonce {
        self.process
    }
}
