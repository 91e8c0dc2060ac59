//! The proposer: phase 1 as [`Candidate`], phase 2 as [`Leader`]. It proposes again what may have been decided before.

use super::acceptor::ACCEPT_WINDOW_SLOTS;
use super::members::Members;
use super::{Accepted, Ballot, Message, Slot, noop};
use crate::ignored::Ignored;
use crate::time::Timestamp;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use bytes::Bytes;
use core::hash::{Hash, Hasher};
use synod_proto::command::ChangeMembers;
use synod_proto::ids::{ReplicaId, UnixMillis};

/// One acceptor's answer to phase 1.
#[derive(Clone, Debug, Hash)]
pub(crate) struct Report {
    pub(crate) decided_up_to: Slot,
    pub(crate) first_retained: Slot,
    pub(crate) accepted: BTreeMap<Slot, (Ballot, Bytes)>,
    pub(crate) unreadable: BTreeSet<Slot>,
}

/// A replica in phase 1.
#[derive(Clone, Debug, Hash)]
pub(crate) struct Candidate {
    pub(crate) ballot: Ballot,
    pub(crate) deadline: Timestamp,
    /// The last change of members that was applied when this candidate began. Promises are counted among these members.
    pub(crate) members_at: Slot,
    reports: BTreeMap<ReplicaId, Report>,
}

/// What phase 1 has come to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PhaseOne {
    /// Fewer promises than a quorum.
    NeedsPromises,
    /// This replica has decided slots that the candidate lacks.
    NeedsSlots(ReplicaId, Slot),
    /// Fewer than a quorum can read their record of this slot: another replica must answer.
    NeedsReadable(Slot),
    /// The values to propose, for every slot above the candidate's decided prefix that anybody reported.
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

    pub(crate) fn on_promise(&mut self, from: ReplicaId, report: Report) {
        self.reports.insert(from, report);
    }

    /// Looks at the promises so far. `decided_up_to` is the candidate's own decided prefix now.
    pub(crate) fn phase_one(&self, decided_up_to: Slot, members: &Members) -> PhaseOne {
        if !members.is_quorum(self.reports.keys()) {
            return PhaseOne::NeedsPromises;
        }
        let ahead = self.reports.iter().max_by_key(|(_, report)| report.decided_up_to);
        if let Some((replica, report)) = ahead
            && report.decided_up_to > decided_up_to
        {
            return PhaseOne::NeedsSlots(*replica, report.decided_up_to);
        }
        // A replica that has lost its checkpoint knows nothing of the slots that the checkpoint covered.
        let mut reports = self.reports.clone();
        reports.retain(|_, report| report.first_retained <= decided_up_to.next());
        if !members.is_quorum(reports.keys()) {
            return PhaseOne::NeedsReadable(decided_up_to.next());
        }
        let last = reports
            .values()
            .filter_map(Report::last_slot)
            .max()
            .unwrap_or(Slot::ZERO);
        let mut values = Vec::new();
        let mut slot = decided_up_to.next();
        while slot <= last {
            match choose(&reports, slot, members) {
                Some(value) => values.push(value),
                None => return PhaseOne::NeedsReadable(slot),
            }
            slot = slot.next();
        }
        PhaseOne::Done(values)
    }
}

/// "The value of the highest-numbered proposal among the responses" (Paxos Made Simple, P2c), or a no-op where a
/// quorum has accepted nothing. `None`: fewer readable reports than a quorum.
fn choose(reports: &BTreeMap<ReplicaId, Report>, slot: Slot, members: &Members) -> Option<Bytes> {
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

impl Report {
    pub(crate) fn new(
        decided_up_to: Slot,
        first_retained: Slot,
        accepted: Vec<Accepted>,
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

    /// Whether an acceptor can have made this report: an acceptor has a record of every slot up to its decided prefix,
    /// and accepts nothing that lies further above than its window. Only slots above the candidate's own prefix are
    /// checked. A single slot far away would make the candidate fill all slots below it with no-ops.
    pub(crate) fn is_plausible(&self, decided_up_to: Slot) -> bool {
        let forgotten_up_to = Slot(self.first_retained.0.saturating_sub(1));
        let mut last = self.decided_up_to.max(decided_up_to).max(forgotten_up_to);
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

/// A value in phase 2.
#[derive(Clone, Debug, Hash)]
struct InFlight {
    value: Bytes,
    accepted_by: BTreeSet<ReplicaId>,
    sent_at: Timestamp,
}

/// What a leader heard from a follower.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Heard {
    pub(crate) at: Timestamp,
    pub(crate) sequence: u64,
    pub(crate) wall: UnixMillis,
    /// Its decided prefix.
    pub(crate) decided_up_to: Slot,
}

/// An entry that changes members, or the log's version. Nothing is proposed above it before it is applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Barrier {
    /// The replica that this entry admits on a new directory. That directory does not know what the old one has
    /// accepted, so the replica's vote for this entry does not count.
    admits: Option<ReplicaId>,
}

impl Barrier {
    pub(crate) fn of(change: &ChangeMembers) -> Self {
        Self {
            admits: change.incarnation.map(|_| change.replica),
        }
    }
}

/// A replica in phase 2.
#[derive(Clone, Debug)]
pub(crate) struct Leader {
    pub(crate) ballot: Ballot,
    next_slot: Slot,
    in_flight: BTreeMap<Slot, InFlight>,
    barrier: Option<(Slot, Barrier)>,
    since: Timestamp,
    /// When the next round of heartbeats is due.
    pub(crate) heartbeat_at: Timestamp,
    sequence: u64,
    pub(crate) heard: BTreeMap<ReplicaId, Heard>,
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
            heard: BTreeMap::new(),
        }
    }

    // ---- values ----

    pub(crate) fn next_slot(&self) -> Slot {
        self.next_slot
    }

    /// Whether one more value may be put in flight.
    pub(crate) fn has_room(&self, pipeline_depth: usize) -> bool {
        self.in_flight.len() < pipeline_depth && self.barrier.is_none()
    }

    pub(crate) fn in_flight_count(&self) -> usize {
        self.in_flight.len()
    }

    /// Starts phase 2 for the next slot.
    pub(crate) fn propose(&mut self, now: Timestamp, value: &Bytes, barrier: Option<Barrier>) -> Slot {
        let slot = self.next_slot;
        self.next_slot = slot.next();
        let in_flight = InFlight {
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

    pub(crate) fn on_accepted(&mut self, from: ReplicaId, ballot: Ballot, slot: Slot) -> Result<(), Ignored> {
        if self.ballot != ballot {
            return Err(Ignored::StaleBallot);
        }
        let in_flight = self.in_flight.get_mut(&slot).ok_or(Ignored::StaleSlot)?;
        if self
            .barrier
            .is_some_and(|(at, barrier)| at == slot && barrier.admits == Some(from))
        {
            return Err(Ignored::OwnPlace);
        }
        in_flight.accepted_by.insert(from);
        Ok(())
    }

    /// Takes the value of a slot that a quorum has accepted in this ballot.
    pub(crate) fn take_decided(&mut self, slot: Slot, members: &Members) -> Option<Bytes> {
        let accepted_by = &self.in_flight.get(&slot)?.accepted_by;
        if !members.is_quorum(accepted_by) {
            return None;
        }
        self.in_flight.remove(&slot).map(|one| one.value)
    }

    /// Whether this slot was the barrier, which is applied now.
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

    /// The slots whose values were last sent at least `late_us` ago. They count as sent now.
    pub(crate) fn take_late(&mut self, now: Timestamp, late_us: u64) -> Vec<Slot> {
        let late = self.in_flight.iter_mut();
        let late = late.filter(|(_, one)| now.since(one.sent_at) >= late_us);
        let sent_again = late.map(|(slot, one)| {
            one.sent_at = now;
            *slot
        });
        sent_again.collect()
    }

    /// What a peer is sent of a slot in flight, unless it has accepted the value.
    pub(crate) fn accept_for(&self, peer: ReplicaId, slot: Slot, decided_up_to: Slot) -> Option<Message> {
        let in_flight = self.in_flight.get(&slot)?;
        (!in_flight.accepted_by.contains(&peer)).then(|| Message::Accept {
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

    pub(crate) fn heartbeat(&self, decided_up_to: Slot, has_quorum: bool) -> Message {
        Message::Heartbeat {
            ballot: self.ballot,
            decided_up_to,
            sequence: self.sequence,
            has_quorum,
        }
    }

    pub(crate) fn on_heartbeat_answer(
        &mut self,
        from: ReplicaId,
        ballot: Ballot,
        answer: Heard,
    ) -> Result<(), Ignored> {
        if self.ballot != ballot {
            return Err(Ignored::StaleBallot);
        }
        // An answer to a round that was never sent would confirm reads that nobody has asked yet.
        if answer.sequence > self.sequence {
            return Err(Ignored::Malformed);
        }
        let heard = self.heard.entry(from).or_insert(answer);
        if answer.sequence < heard.sequence {
            return Err(Ignored::StaleAnswer);
        }
        *heard = answer;
        Ok(())
    }

    /// Another process now runs this replica: what the former one said does not count.
    pub(crate) fn forget_heard(&mut self, replica: ReplicaId) {
        self.heard.remove(&replica);
    }

    /// Whether followers that make a quorum with the leader were heard within `patience_us`. The leader's first
    /// moments count as heard: its promises are fresh.
    pub(crate) fn has_quorum(&self, now: Timestamp, patience_us: u64, members: &Members) -> bool {
        let heard = self.heard_within(now, patience_us);
        members.is_quorum(heard.chain([&self.ballot.replica])) || now.since(self.since) <= patience_us
    }

    pub(crate) fn heard_within(&self, now: Timestamp, patience_us: u64) -> impl Iterator<Item = &ReplicaId> {
        let heard = self.heard.iter();
        let heard = heard.filter(move |(_, heard)| now.since(heard.at) <= patience_us);
        heard.map(|(replica, _)| replica)
    }

    pub(crate) fn heard_voters(&self, members: &Members) -> impl Iterator<Item = &Heard> {
        let voters = self
            .heard
            .iter()
            .filter(|(replica, _)| members.voters().contains(replica));
        voters.map(|(_, heard)| heard)
    }

    /// The round of heartbeats that confirms reads which arrive from now on.
    pub(crate) fn next_round(&self) -> u64 {
        self.sequence + 1
    }

    /// Whether a quorum has answered the last round that was begun.
    pub(crate) fn is_round_confirmed(&self, members: &Members) -> bool {
        self.confirmed_round(members) == self.sequence
    }

    /// The last round that a quorum, with the leader, has answered.
    pub(crate) fn confirmed_round(&self, members: &Members) -> u64 {
        let mut sequences: Vec<u64> = self.heard_voters(members).map(|heard| heard.sequence).collect();
        sequences.sort_unstable_by(|left, right| right.cmp(left));
        match members.quorum_count() {
            1 => self.sequence,
            quorum_count => sequences.get(quorum_count - 2).copied().unwrap_or(0),
        }
    }
}

/// For checkers: rounds of heartbeats are only compared with each other.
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
            heard,
        } = self;
        for (replica, heard) in heard {
            (replica, sequence - heard.sequence, heard.wall).hash(state);
        }
        (ballot, next_slot, in_flight, barrier, heard.len()).hash(state);
    }
}

#[cfg(test)]
mod tests {
    use super::{Candidate, PhaseOne, Report};
    use crate::paxos::members::Members;
    use crate::paxos::{Accepted, Slot, ballot};
    use crate::time::Timestamp;
    use alloc::vec;
    use alloc::vec::Vec;
    use bytes::Bytes;
    use synod_proto::ids::ReplicaId;

    fn members() -> Members {
        Members::new([1, 2, 3].map(ReplicaId).into())
    }

    fn accepted(slot: u64, round: u64, value: &'static [u8]) -> Accepted {
        Accepted {
            slot: Slot(slot),
            ballot: ballot(round, 1),
            value: Bytes::from_static(value),
        }
    }

    fn candidate(reports: Vec<(u8, u64, Vec<Accepted>, Vec<Slot>)>) -> Candidate {
        let mut candidate = Candidate::new(ballot(9, 1), Timestamp(0), Slot::ZERO);
        for (replica, decided, accepted, unreadable) in reports {
            candidate.on_promise(
                ReplicaId(replica),
                Report::new(Slot(decided), Slot(1), accepted, unreadable),
            );
        }
        candidate
    }

    /// P2c: "v is the value of the highest-numbered proposal among all proposals numbered less than n accepted by the
    /// acceptors in S"; a slot below a reported one that nobody accepted is filled with a no-op.
    #[test]
    fn p2c_the_highest_accepted_value_is_proposed_again_and_holes_become_noops() {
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
            PhaseOne::Done(values)
        );
    }

    #[test]
    fn a_minority_of_promises_decides_nothing() {
        let candidate = candidate(vec![(1, 0, vec![accepted(1, 2, b"x")], vec![])]);
        assert_eq!(
            candidate.phase_one(Slot::ZERO, &members()),
            PhaseOne::NeedsPromises
        );
    }

    /// L3: neither a no-op nor a lower value goes over a slot of which too few reports can be read.
    #[test]
    fn l3_an_unreadable_report_does_not_count() {
        let two = vec![
            (1, 0, vec![], vec![Slot(1)]),
            (2, 0, vec![accepted(1, 1, b"lower")], vec![]),
        ];
        assert_eq!(
            candidate(two.clone()).phase_one(Slot::ZERO, &members()),
            PhaseOne::NeedsReadable(Slot(1))
        );
        let mut three = two;
        three.push((3, 0, vec![accepted(1, 5, b"higher")], vec![]));
        assert_eq!(
            candidate(three).phase_one(Slot::ZERO, &members()),
            PhaseOne::Done(vec![Bytes::from_static(b"higher")])
        );
    }

    /// L5: a candidate catches up to the highest decided prefix among its promises before it proposes.
    #[test]
    fn l5_a_candidate_behind_its_promises_catches_up_first() {
        let reports = vec![(1, 0, vec![], vec![]), (2, 7, vec![accepted(8, 1, b"x")], vec![])];
        let candidate = candidate(reports);
        assert_eq!(
            candidate.phase_one(Slot(3), &members()),
            PhaseOne::NeedsSlots(ReplicaId(2), Slot(7))
        );
        assert_eq!(
            candidate.phase_one(Slot(7), &members()),
            PhaseOne::Done(vec![Bytes::from_static(b"x")])
        );
    }
}
