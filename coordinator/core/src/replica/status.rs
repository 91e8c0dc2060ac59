//! What a replica reports about itself: to operators, and to the simulator's checkers.

use super::{Admission, DatabaseStatus, Queues, Replica, Role, Storage};
use crate::machine::outcomes::Lost;
use crate::paxos::proposer::PhaseOne;
use crate::paxos::{Ballot, Slot};
use crate::peers::Acknowledged;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::hash::{Hash, Hasher};
use synod_proto::ids::{Lineage, ProcessNonce, ReplicaId, UnixMillis};
use synod_proto::version::ProtocolVersion;

/// What a replica says of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub role: RoleName,
    pub leader: Option<ReplicaId>,
    pub ballot: Ballot,
    pub decided_up_to: Slot,
    /// Its applied prefix; behind the decided one only if it cannot apply.
    pub applied_up_to: Slot,
    pub lineage: Option<Lineage>,
    /// The version of the protocol that the log has reached: an older program cannot follow it.
    pub version: ProtocolVersion,
    /// The newest one that this program knows.
    pub newest_version: ProtocolVersion,
    /// The highest stamp applied.
    pub stamp: UnixMillis,
    pub watermark: UnixMillis,
    /// By how many milliseconds this machine's clock is ahead of the log, if so far that an operator has to confirm it.
    pub clock_unconfirmed_ms: Option<u64>,
    /// By how many milliseconds this clock has leapt ahead while the process ran, and is not believed yet.
    pub clock_leap_ms: u64,
    /// By how many milliseconds the watermark is ahead of this clock: what begins now is refused as expired for so long.
    pub watermark_ahead_ms: u64,
    /// What an operator has still to settle, after a restore.
    pub lost: Option<Lost>,
    pub outcome_count: usize,
    /// How much room they take in the register: an unfinished one takes that of [`WHOLE_ROOM`](crate::machine::outcomes::WHOLE_ROOM).
    pub room_taken: usize,
    /// How much room the register has.
    pub outcome_count_max: usize,
    /// In how many milliseconds the watermark makes room in the register; `None` if it will not.
    pub room_in_ms: Option<u64>,
    pub unfinished_count: usize,
    /// Branches under a reported hazard; known to the leader only.
    pub hazard_count: usize,
    /// Attached sessions; at the leader only.
    pub session_count: usize,
    /// Whether it may promise and accept.
    pub admission: Admission,
    /// Whether it was refused, and the log may admit it on the directory that it has.
    pub is_applicant: bool,
    /// Whether it is no member: new, or removed.
    pub is_newcomer: bool,
    /// The members as far as this replica has learned them, itself included, and replicas that ask to join.
    pub members: Vec<MemberStatus>,
    /// Why it cannot write, or cannot apply.
    pub failure: Option<String>,
    /// Slots of its log that it cannot read.
    pub unreadable_count: usize,
    /// The newest checkpoint holds the state after this slot.
    pub checkpoint_up_to: Slot,
    /// Why the last one could not be written.
    pub checkpoint_failure: Option<String>,
    /// Members whose state differs from this replica's, while no majority says which one is right.
    pub differing: BTreeSet<ReplicaId>,
    /// Peers with a link.
    pub connected: BTreeSet<ReplicaId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub replica: ReplicaId,
    pub place: MemberPlace,
    /// Up to where it knows the log as decided: of this replica itself, or at a leader that has heard it lately.
    pub decided_up_to: Option<Slot>,
    /// The newest version of the protocol that it and this replica know, if it has a link.
    pub version: Option<ProtocolVersion>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberPlace {
    Voter,
    Learner,
    /// A member whose directory was refused. It waits for the log to admit another one.
    Refused,
    /// No member yet. It waits for the log to make it one.
    Applicant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleName {
    /// Follows, or waits for a leader.
    Follower,
    /// In phase 1.
    Candidate,
    /// In phase 2, but still applying what was decided before.
    Leading,
    Serving,
}

impl Replica {
    #[must_use]
    pub fn queues(&self) -> Queues {
        match &self.role {
            Role::Leader(leadership) => leadership.queues(),
            Role::Follower { .. } | Role::Candidate(_) => Queues::default(),
        }
    }

    /// The slot that a candidate with a quorum of promises still lacks: it waits for another replica that can read it.
    #[must_use]
    pub fn lacks_readable(&self) -> Option<Slot> {
        let Role::Candidate(candidate) = &self.role else {
            return None;
        };
        match candidate.phase_one(self.acceptor.meta().decided_up_to, &self.members) {
            PhaseOne::NeedsReadable(slot) => Some(slot),
            _ => None,
        }
    }

    /// The databases that have a session with this replica or wait for a delivery of it: none if it does not lead.
    #[must_use]
    pub fn databases(&self) -> Vec<DatabaseStatus> {
        match &self.role {
            Role::Leader(leadership) => leadership.databases(&self.machine),
            Role::Follower { .. } | Role::Candidate(_) => Vec::new(),
        }
    }

    #[must_use]
    pub fn status(&self) -> Status {
        let (role, hazard_count, session_count) = match &self.role {
            Role::Follower { .. } => (RoleName::Follower, 0, 0),
            Role::Candidate(_) => (RoleName::Candidate, 0, 0),
            Role::Leader(leadership) => {
                let role = match leadership.is_serving() {
                    true => RoleName::Serving,
                    false => RoleName::Leading,
                };
                (role, leadership.hazard_count(), leadership.session_count())
            }
        };
        let (machine, outcomes) = (&self.machine, self.machine.outcomes());
        // A new log's watermark starts from zero, and follows the stamps only once the log is as old as the lag.
        let watermark = machine
            .watermark()
            .max(machine.stamp().minus(self.config.watermark_lag_ms));
        let failure = match &self.storage {
            Storage::Failed { text, .. } => Some(text.clone()),
            Storage::Writable => self.cannot_apply.clone(),
        };
        Status {
            role,
            leader: self.leader(),
            ballot: self.acceptor.promised(),
            decided_up_to: self.acceptor.meta().decided_up_to,
            applied_up_to: machine.applied_up_to(),
            lineage: machine.lineage(),
            version: machine.version(),
            newest_version: self.config.newest_version,
            stamp: machine.stamp(),
            watermark: machine.watermark(),
            clock_unconfirmed_ms: self.clock.unconfirmed_ms(machine.latest()),
            clock_leap_ms: self.clock.leap_ms(),
            watermark_ahead_ms: machine.watermark().0.saturating_sub(self.clock.shown().0),
            lost: outcomes.lost(),
            outcome_count: outcomes.count(),
            room_taken: outcomes.room_taken(),
            outcome_count_max: self.config.limits.register_count_max,
            room_in_ms: outcomes.first_forgotten_in(watermark),
            unfinished_count: outcomes.unfinished_count(),
            hazard_count,
            session_count,
            admission: self.admission.clone(),
            is_applicant: self.is_applicant(),
            is_newcomer: self.is_newcomer || !self.members.contains(self.config.replica),
            members: self.member_status(),
            failure,
            unreadable_count: self.acceptor.unreadable_count(),
            checkpoint_up_to: self.checkpoints.up_to,
            checkpoint_failure: self.checkpoints.failure.clone(),
            differing: self
                .states
                .differing
                .iter()
                .copied()
                .filter(|one| self.members.contains(*one))
                .collect(),
            connected: self.peers.connected().collect(),
        }
    }

    fn member_status(&self) -> Vec<MemberStatus> {
        let own = self.config.replica;
        let decided_up_to = |replica| match &self.role {
            _ if replica == own => Some(self.acceptor.meta().decided_up_to),
            Role::Leader(leadership) => leadership
                .paxos
                .heard
                .get(&replica)
                .map(|heard| heard.decided_up_to),
            _ => None,
        };
        let applicants: BTreeSet<ReplicaId> = self.peers.applicants(&self.members).collect();
        let members = self.members.voters().union(self.members.learners());
        let all: BTreeSet<ReplicaId> = members.chain(&applicants).copied().collect();
        let status = |replica| MemberStatus {
            replica,
            place: match () {
                () if !self.members.contains(replica) => MemberPlace::Applicant,
                () if applicants.contains(&replica) => MemberPlace::Refused,
                () if self.members.voters().contains(&replica) => MemberPlace::Voter,
                () => MemberPlace::Learner,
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

    /// The value decided in a slot, while it lies in memory. For checkers.
    #[must_use]
    pub fn decided_value(&self, slot: Slot) -> Option<&Bytes> {
        if slot > self.acceptor.meta().decided_up_to {
            return None;
        }
        self.acceptor.value(slot).map(|(_, value)| value)
    }

    /// Hashes all that determines what the replica does next, for checkers that look whether they have met a state
    /// before. Instants and the random stream are left out: to such a checker, any timer may fire at any moment.
    pub fn hash_state<H: Hasher>(&self, state: &mut H) {
        let Self {
            acceptor,
            learner,
            election,
            role,
            admission,
            process,
            peers,
            answered,
            members,
            is_newcomer,
            recalls,
            postponed,
            machine,
            ..
        } = self;
        (acceptor, learner, election, role, admission, recalls).hash(state);
        (process, peers, answered, members, is_newcomer, postponed, machine).hash(state);
        (&self.cannot_apply, &self.states, &self.storage, self.is_draining).hash(state);
        (&self.asked_to_lead, self.is_relearning).hash(state);
    }

    /// Like [`hash_state`](Self::hash_state), but only what agreement on the log rests on. Also left out are what
    /// triggers an election, which leader clients are sent to, and what peers acknowledged to this process. The last is
    /// compared with what they say after a restart, and can contradict it only if a directory has lost something.
    pub fn hash_log_state<H: Hasher>(&self, state: &mut H) {
        let Self {
            acceptor,
            learner,
            role,
            admission,
            recalls,
            postponed,
            machine,
            ..
        } = self;
        (acceptor, learner, admission, recalls, postponed, machine).hash(state);
        match role {
            Role::Follower { leader: _ } => 0u8.hash(state),
            Role::Candidate(candidate) => (1u8, candidate).hash(state),
            Role::Leader(leadership) => (2u8, leadership).hash(state),
        }
        (&self.cannot_apply, &self.states, &self.storage, self.is_draining).hash(state);
    }

    /// The highest ballot and slot that `peer` acknowledged to this process. For checkers.
    #[must_use]
    pub fn acknowledged_by(&self, peer: ReplicaId) -> (Ballot, Slot) {
        let Acknowledged { ballot, slot } = self.peers.acknowledged(peer);
        (ballot, slot)
    }

    #[must_use]
    pub fn newest_version(&self) -> ProtocolVersion {
        self.config.newest_version
    }

    /// The number that this process goes by among its peers.
    #[must_use]
    pub fn process(&self) -> ProcessNonce {
        self.process
    }
}
