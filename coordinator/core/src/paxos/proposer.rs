//! The Paxos proposer: phase 1 as [`Candidate`] and phase 2 as [`Leader`]. It re-proposes every value that
//! may have been decided in an earlier ballot.

use super::acceptor::ACCEPT_WINDOW_SLOTS;
use super::members::Membership;
use super::{AcceptedValue, Ballot, PeerMessage, Slot, noop};
use crate::ignored::IgnoreReason;
use crate::time::Timestamp;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use bytes::Bytes;
use core::hash::{Hash, Hasher};
use synod_proto::command::MembershipChange;
use synod_proto::ids::{ReplicaId, UnixMillis};

/// The contents of one acceptor's promise.
#[derive(Clone, Debug, Hash)]
pub(crate) struct PromiseReport {
    pub(crate) decided_up_to: Slot,
    pub(crate) first_retained: Slot,
    pub(crate) accepted: BTreeMap<Slot, (Ballot, Bytes)>,
    pub(crate) unreadable: BTreeSet<Slot>,
}

/// Proposer state during phase 1.
#[derive(Clone, Debug, Hash)]
pub(crate) struct Candidate {
    pub(crate) ballot: Ballot,
    pub(crate) deadline: Timestamp,
    /// Slot of the last membership change applied when phase 1 began. Promises are counted against that
    /// membership.
    pub(crate) members_at: Slot,
    reports: BTreeMap<ReplicaId, PromiseReport>,
}

/// Progress of phase 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PhaseOneStatus {
    /// A quorum has not promised yet.
    NeedsPromises,
    /// This replica has decided slots that the candidate lacks.
    NeedsSlots(ReplicaId, Slot),
    /// Fewer than a quorum can read their record of this slot, so another promise is needed.
    NeedsReadable(Slot),
    /// The values to propose, for every slot from the candidate's decided prefix to the highest reported one.
    Done(Vec<Bytes>),
}

impl Candidate {
    pub(crate) fn new(ballot: Ballot, deadline: Timestamp, members_at: Slot) -> Self {
        Self {
            ballot,
            deadline,
            members_at,
            reports: BTreeMap::new(),
        }
    }

    pub(crate) fn on_promise(&mut self, from: ReplicaId, report: PromiseReport) {
        self.reports.insert(from, report);
    }

    /// Evaluates the promises so far. `decided_up_to` is the candidate's current decided prefix.
    pub(crate) fn phase_one(&self, decided_up_to: Slot, members: &Membership) -> PhaseOneStatus {
        if !members.is_quorum(self.reports.keys()) {
            return PhaseOneStatus::NeedsPromises;
        }
        let ahead = self.reports.iter().max_by_key(|(_, report)| report.decided_up_to);
        if let Some((replica, report)) = ahead
            && report.decided_up_to > decided_up_to
        {
            return PhaseOneStatus::NeedsSlots(*replica, report.decided_up_to);
        }
        // A replica that lost its checkpoint knows nothing about the slots that it covered.
        let mut reports = self.reports.clone();
        reports.retain(|_, report| report.first_retained <= decided_up_to.next());
        if !members.is_quorum(reports.keys()) {
            return PhaseOneStatus::NeedsReadable(decided_up_to.next());
        }
        let last = reports
            .values()
            .filter_map(PromiseReport::last_slot)
            .max()
            .unwrap_or(Slot::ZERO);
        let mut values = Vec::new();
        let mut slot = decided_up_to.next();
        while slot <= last {
            match choose(&reports, slot, members) {
                Some(value) => values.push(value),
                None => return PhaseOneStatus::NeedsReadable(slot),
            }
            slot = slot.next();
        }
        PhaseOneStatus::Done(values)
    }
}

/// Chooses "the value of the highest-numbered proposal among the responses" (*Paxos Made Simple*, P2c), or a
/// no-op if a quorum accepted nothing. Returns `None` without a quorum of readable reports.
fn choose(reports: &BTreeMap<ReplicaId, PromiseReport>, slot: Slot, members: &Membership) -> Option<Bytes> {
    let readable = reports.iter();
    let readable = readable.filter(|(_, report)| !report.unreadable.contains(&slot));
    let accepted = readable
        .clone()
        .filter_map(|(_, report)| report.accepted.get(&slot));
    let highest = accepted.max_by_key(|(ballot, _)| *ballot);
    // A value recorded as decided needs no quorum of reports.
    if let Some((Ballot::DECIDED, value)) = highest {
        return Some(value.clone());
    }
    if !members.is_quorum(readable.map(|(replica, _)| replica)) {
        return None;
    }
    Some(highest.map_or_else(noop, |(_, value)| value.clone()))
}

impl PromiseReport {
    pub(crate) fn new(
        decided_up_to: Slot,
        first_retained: Slot,
        accepted: Vec<AcceptedValue>,
        unreadable: Vec<Slot>,
    ) -> Self {
        Self {
            decided_up_to,
            first_retained,
            accepted: accepted
                .into_iter()
                .map(|one| (one.slot, (one.ballot, one.value)))
                .collect(),
            unreadable: unreadable.into_iter().collect(),
        }
    }

    /// Returns whether a correct acceptor could have sent this report: it has a record of every slot up to
    /// its decided prefix and accepts nothing beyond its window. Only slots above the candidate's prefix are
    /// checked. A single distant slot would make the candidate fill all slots below it with no-ops.
    pub(crate) fn is_plausible(&self, decided_up_to: Slot) -> bool {
        let compacted_up_to = Slot(self.first_retained.0.saturating_sub(1));
        let mut last = self.decided_up_to.max(decided_up_to).max(compacted_up_to);
        let slots: BTreeSet<Slot> = self.accepted.keys().chain(&self.unreadable).copied().collect();
        slots.range(last.next()..).all(|slot| {
            let is_near = slot.0 - last.0 <= ACCEPT_WINDOW_SLOTS;
            last = *slot;
            is_near
        })
    }

    fn last_slot(&self) -> Option<Slot> {
        self.accepted
            .keys()
            .next_back()
            .max(self.unreadable.iter().next_back())
            .copied()
    }
}

/// A proposed value that is not decided yet.
#[derive(Clone, Debug, Hash)]
struct InFlightProposal {
    value: Bytes,
    accepted_by: BTreeSet<ReplicaId>,
    sent_at: Timestamp,
}

/// The leader's view of a follower, from its last heartbeat response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FollowerProgress {
    pub(crate) at: Timestamp,
    pub(crate) sequence: u64,
    pub(crate) wall: UnixMillis,
    /// The follower's decided prefix.
    pub(crate) decided_up_to: Slot,
}

/// Marks an entry that changes the membership or the log's version. Nothing is proposed above it until it is
/// applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct LogBarrier {
    /// The replica that this entry admits on a new data directory. That directory does not know what the old
    /// one accepted, so the replica does not count toward this entry's quorum.
    admits: Option<ReplicaId>,
}

impl LogBarrier {
    pub(crate) fn of(change: &MembershipChange) -> Self {
        Self {
            admits: change.incarnation.map(|_| change.replica),
        }
    }
}

/// Proposer state during phase 2.
#[derive(Clone, Debug)]
pub(crate) struct Leader {
    pub(crate) ballot: Ballot,
    next_slot: Slot,
    in_flight: BTreeMap<Slot, InFlightProposal>,
    barrier: Option<(Slot, LogBarrier)>,
    since: Timestamp,
    /// When the next heartbeat round is due.
    pub(crate) heartbeat_at: Timestamp,
    sequence: u64,
    pub(crate) followers: BTreeMap<ReplicaId, FollowerProgress>,
}

impl Leader {
    pub(crate) fn new(ballot: Ballot, first: Slot, now: Timestamp) -> Self {
        Self {
            ballot,
            next_slot: first,
            in_flight: BTreeMap::new(),
            barrier: None,
            since: now,
            heartbeat_at: now,
            sequence: 0,
            followers: BTreeMap::new(),
        }
    }

    // ---- values ----

    pub(crate) fn next_slot(&self) -> Slot {
        self.next_slot
    }

    /// Returns whether another value may be proposed.
    pub(crate) fn can_propose(&self, pipeline_depth: usize) -> bool {
        self.in_flight.len() < pipeline_depth && self.barrier.is_none()
    }

    pub(crate) fn in_flight_count(&self) -> usize {
        self.in_flight.len()
    }

    /// Starts phase 2 for the next slot.
    pub(crate) fn propose(&mut self, now: Timestamp, value: &Bytes, barrier: Option<LogBarrier>) -> Slot {
        let slot = self.next_slot;
        self.next_slot = slot.next();
        let in_flight = InFlightProposal {
            value: value.clone(),
            accepted_by: BTreeSet::new(),
            sent_at: now,
        };
        self.in_flight.insert(slot, in_flight);
        if let Some(barrier) = barrier {
            self.barrier = Some((slot, barrier));
        }
        slot
    }

    pub(crate) fn on_accepted(
        &mut self,
        from: ReplicaId,
        ballot: Ballot,
        slot: Slot,
    ) -> Result<(), IgnoreReason> {
        if self.ballot != ballot {
            return Err(IgnoreReason::StaleBallot);
        }
        let in_flight = self.in_flight.get_mut(&slot).ok_or(IgnoreReason::StaleSlot)?;
        if self
            .barrier
            .is_some_and(|(at, barrier)| at == slot && barrier.admits == Some(from))
        {
            return Err(IgnoreReason::OwnAdmission);
        }
        in_flight.accepted_by.insert(from);
        Ok(())
    }

    /// Takes the value of a slot that a quorum has accepted in this ballot.
    pub(crate) fn take_decided(&mut self, slot: Slot, members: &Membership) -> Option<Bytes> {
        let accepted_by = &self.in_flight.get(&slot)?.accepted_by;
        if !members.is_quorum(accepted_by) {
            return None;
        }
        self.in_flight.remove(&slot).map(|one| one.value)
    }

    /// Clears the barrier if it is in this slot, which was just applied. Returns whether it was.
    pub(crate) fn end_barrier(&mut self, slot: Slot) -> bool {
        let ended = self.barrier.take_if(|(at, _)| *at == slot);
        ended.is_some()
    }

    pub(crate) fn has_barrier(&self) -> bool {
        self.barrier.is_some()
    }

    pub(crate) fn slots_in_flight(&self) -> impl Iterator<Item = Slot> {
        self.in_flight.keys().copied()
    }

    /// Returns the slots last sent at least `late_us` ago, and marks them as sent now.
    pub(crate) fn take_overdue(&mut self, now: Timestamp, late_us: u64) -> Vec<Slot> {
        let late = self.in_flight.iter_mut();
        let late = late.filter(|(_, one)| now.since(one.sent_at) >= late_us);
        let sent_again = late.map(|(slot, one)| {
            one.sent_at = now;
            *slot
        });
        sent_again.collect()
    }

    /// Returns the `Accept` for a slot in flight, unless the peer has already accepted it.
    pub(crate) fn accept_for(&self, peer: ReplicaId, slot: Slot, decided_up_to: Slot) -> Option<PeerMessage> {
        let in_flight = self.in_flight.get(&slot)?;
        (!in_flight.accepted_by.contains(&peer)).then(|| PeerMessage::Accept {
            ballot: self.ballot,
            slot,
            value: in_flight.value.clone(),
            decided_up_to,
        })
    }

    // ---- heartbeats ----

    pub(crate) fn begin_round(&mut self) {
        self.sequence += 1;
    }

    pub(crate) fn heartbeat(&self, decided_up_to: Slot, has_quorum: bool) -> PeerMessage {
        PeerMessage::Heartbeat {
            ballot: self.ballot,
            decided_up_to,
            sequence: self.sequence,
            has_quorum,
        }
    }

    pub(crate) fn on_heartbeat_response(
        &mut self,
        from: ReplicaId,
        ballot: Ballot,
        response: FollowerProgress,
    ) -> Result<(), IgnoreReason> {
        if self.ballot != ballot {
            return Err(IgnoreReason::StaleBallot);
        }
        // A response to a round that was never sent would confirm reads that have not arrived yet.
        if response.sequence > self.sequence {
            return Err(IgnoreReason::Malformed);
        }
        let progress = self.followers.entry(from).or_insert(response);
        if response.sequence < progress.sequence {
            return Err(IgnoreReason::StaleResponse);
        }
        *progress = response;
        Ok(())
    }

    /// Discards a follower's progress because another process now runs that replica.
    pub(crate) fn forget_follower(&mut self, replica: ReplicaId) {
        self.followers.remove(&replica);
    }

    /// Returns whether a quorum, including the leader, responded within `timeout_us`. A newly elected leader
    /// counts as having one, since its promises are fresh.
    pub(crate) fn has_quorum(&self, now: Timestamp, timeout_us: u64, members: &Membership) -> bool {
        let responsive = self.responsive_within(now, timeout_us);
        members.is_quorum(responsive.chain([&self.ballot.replica])) || now.since(self.since) <= timeout_us
    }

    pub(crate) fn responsive_within(
        &self,
        now: Timestamp,
        timeout_us: u64,
    ) -> impl Iterator<Item = &ReplicaId> {
        let followers = self.followers.iter();
        let followers = followers.filter(move |(_, progress)| now.since(progress.at) <= timeout_us);
        followers.map(|(replica, _)| replica)
    }

    pub(crate) fn voter_progress(&self, members: &Membership) -> impl Iterator<Item = &FollowerProgress> {
        let voters = self
            .followers
            .iter()
            .filter(|(replica, _)| members.voters().contains(replica));
        voters.map(|(_, progress)| progress)
    }

    /// Returns the heartbeat round that will confirm reads arriving now.
    pub(crate) fn next_round(&self) -> u64 {
        self.sequence + 1
    }

    /// Returns whether a quorum has responded to the latest round.
    pub(crate) fn is_round_confirmed(&self, members: &Membership) -> bool {
        self.confirmed_round(members) == self.sequence
    }

    /// Returns the latest round to which a quorum, including the leader, has responded.
    pub(crate) fn confirmed_round(&self, members: &Membership) -> u64 {
        let mut sequences: Vec<u64> = self
            .voter_progress(members)
            .map(|progress| progress.sequence)
            .collect();
        sequences.sort_unstable_by(|left, right| right.cmp(left));
        match members.quorum_count() {
            1 => self.sequence,
            quorum_count => sequences.get(quorum_count - 2).copied().unwrap_or(0),
        }
    }
}

/// For the model checker: only differences between heartbeat rounds matter.
impl Hash for Leader {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self {
            ballot,
            next_slot,
            in_flight,
            barrier,
            since: _,
            heartbeat_at: _,
            sequence,
            followers,
        } = self;
        for (replica, progress) in followers {
            (replica, sequence - progress.sequence, progress.wall).hash(state);
        }
        (ballot, next_slot, in_flight, barrier, followers.len()).hash(state);
    }
}

#[cfg(test)]
mod tests {
    use super::{Candidate, PhaseOneStatus, PromiseReport};
    use crate::paxos::members::Membership;
    use crate::paxos::{AcceptedValue, Slot, ballot};
    use crate::time::Timestamp;
    use alloc::vec;
    use alloc::vec::Vec;
    use bytes::Bytes;
    use synod_proto::ids::ReplicaId;

    fn members() -> Membership {
        Membership::new([1, 2, 3].map(ReplicaId).into())
    }

    fn accepted(slot: u64, round: u64, value: &'static [u8]) -> AcceptedValue {
        AcceptedValue {
            slot: Slot(slot),
            ballot: ballot(round, 1),
            value: Bytes::from_static(value),
        }
    }

    fn candidate(reports: Vec<(u8, u64, Vec<AcceptedValue>, Vec<Slot>)>) -> Candidate {
        let mut candidate = Candidate::new(ballot(9, 1), Timestamp(0), Slot::ZERO);
        for (replica, decided, accepted, unreadable) in reports {
            candidate.on_promise(
                ReplicaId(replica),
                PromiseReport::new(Slot(decided), Slot(1), accepted, unreadable),
            );
        }
        candidate
    }

    /// P2c: "v is the value of the highest-numbered proposal among all proposals numbered less than n
    /// accepted by the acceptors in S". Gaps below a reported slot are filled with no-ops.
    #[test]
    fn p2c_highest_accepted_value_is_reproposed_and_gaps_become_noops() {
        let candidate = candidate(vec![
            (
                1,
                0,
                vec![accepted(1, 2, b"low"), accepted(3, 2, b"three")],
                vec![],
            ),
            (2, 0, vec![accepted(1, 4, b"high")], vec![]),
        ]);
        let values = vec![
            Bytes::from_static(b"high"),
            Bytes::new(),
            Bytes::from_static(b"three"),
        ];
        assert_eq!(
            candidate.phase_one(Slot::ZERO, &members()),
            PhaseOneStatus::Done(values)
        );
    }

    #[test]
    fn a_minority_of_promises_decides_nothing() {
        let candidate = candidate(vec![(1, 0, vec![accepted(1, 2, b"x")], vec![])]);
        assert_eq!(
            candidate.phase_one(Slot::ZERO, &members()),
            PhaseOneStatus::NeedsPromises
        );
    }

    /// L3: without a quorum of readable reports for a slot, neither a no-op nor a lower value is proposed.
    #[test] // Covers L3.
    fn an_unreadable_report_does_not_count() {
        let two = vec![
            (1, 0, vec![], vec![Slot(1)]),
            (2, 0, vec![accepted(1, 1, b"lower")], vec![]),
        ];
        assert_eq!(
            candidate(two.clone()).phase_one(Slot::ZERO, &members()),
            PhaseOneStatus::NeedsReadable(Slot(1))
        );
        let mut three = two;
        three.push((3, 0, vec![accepted(1, 5, b"higher")], vec![]));
        assert_eq!(
            candidate(three).phase_one(Slot::ZERO, &members()),
            PhaseOneStatus::Done(vec![Bytes::from_static(b"higher")])
        );
    }

    /// L5: a candidate catches up to the highest decided prefix among its promises before it proposes.
    #[test] // Covers L5.
    fn a_candidate_behind_its_promises_catches_up_first() {
        let reports = vec![(1, 0, vec![], vec![]), (2, 7, vec![accepted(8, 1, b"x")], vec![])];
        let candidate = candidate(reports);
        assert_eq!(
            candidate.phase_one(Slot(3), &members()),
            PhaseOneStatus::NeedsSlots(ReplicaId(2), Slot(7))
        );
        assert_eq!(
            candidate.phase_one(Slot(7), &members()),
            PhaseOneStatus::Done(vec![Bytes::from_static(b"x")])
        );
    }
}
