//! Replicated log scenarios: unreadable records, failed writes and lost data directories.

use crate::actors::initiator::{Initiator, InitiatorProfile};
use crate::checkers::{CheckKind, Violation, require};
use crate::disk_model::UnsyncedWrite;
use crate::faults::{Fault, topology};
use crate::run::{converge_after, resource};
use crate::schedule::Micros;
use crate::script::{ELECTION_US, TestSession, prepared_commit, started_with};
use crate::world::{World, WorldSetup};
use synod_coordinator_core::paxos::{Ballot, Slot};
use synod_coordinator_core::replica::{AdmissionState, Config, RoleName, WriteFailure};
use synod_proto::command::Decide;
use synod_proto::ids::ReplicaId;
use synod_proto::session::Decision;

/// Number of proposals sent to an isolated leader; more than the entries that its successor writes before its
/// first commit.
pub(super) const CUT_OFF_COUNT: u8 = 4;

/// Pause of a follower with a full disk, so that it processes the error in the same step as new proposals.
const PAUSE_US: Micros = 5_000;

/// Delay of a deposed leader's proposal.
const LATE_US: Micros = 20_000_000;

/// Returns a stable world that has run one transaction, its leader and the followers.
fn fixture(seed: u64) -> Result<(World, ReplicaId, [ReplicaId; 2]), Violation> {
    fixture_with(seed, |_| {})
}

/// Like [`fixture`], but with an adapted replica configuration.
pub(super) fn fixture_with(
    seed: u64,
    adapt: impl Fn(&mut Config),
) -> Result<(World, ReplicaId, [ReplicaId; 2]), Violation> {
    let (mut world, participants) = started_with(WorldSetup::scripted(seed, 3), 2, adapt)?;
    let replicas = world.replicas();
    let leader = world.serving().expect("a started world has a leader");
    world.add_actor(Initiator::new(
        replicas.clone(),
        participants,
        InitiatorProfile::single(),
    ));
    world.run_for(500_000)?;
    let followers: Vec<ReplicaId> = replicas.into_iter().filter(|one| *one != leader).collect();
    Ok((world, leader, [followers[0], followers[1]]))
}

/// Prepares one branch in the first database and returns its commit proposal.
pub(super) fn one_branch(world: &mut World, number: u8) -> Decide {
    prepared_commit(world, number, resource(0)).1
}

pub(super) fn expect_committed(world: &mut World, client: &mut TestSession, decide: &Decide) -> CheckKind {
    let decision = client.decision(world, decide)?;
    require(decision == Decision::Committed, || {
        format!("a commit request got the response {decision:?}")
    })
}

/// Crashes the machine and corrupts the last record of its log. Returns that record's slot.
fn lose_last_record(world: &mut World, id: ReplicaId) -> Result<Slot, Violation> {
    let slots: Vec<Slot> = world.hosts[&id].store.readable().collect();
    let last = slots.last().copied().unwrap_or_default();
    world.on_fault(Fault::CorruptRecord(id, slots.len() as u64 - 1))?;
    Ok(last)
}

/// Checks that the slot stays undecided while the leader is down and a record is lost, and that the log
/// contains the reported commit once the leader is back.
fn expect_waiting(
    world: &mut World,
    [holder, other]: [ReplicaId; 2],
    leader: ReplicaId,
    slot: Slot,
    reported: &Decide,
) -> CheckKind {
    world.on_fault(Fault::Heal)?;
    world.on_fault(Fault::Start(holder))?;
    world.run_for(5_000_000)?;
    require(world.serving().is_none(), || {
        "a replica is serving without knowing the last decided value".to_string()
    })?;
    for id in [holder, other] {
        let decided_up_to = decided_up_to(world, id);
        require(decided_up_to < Some(slot), || {
            format!(
                "replica {id} has decided up to {decided_up_to:?}, although the value of slot {slot} \
                 cannot be known"
            )
        })?;
    }
    world.on_fault(Fault::Start(leader))?;
    converge_after(world, 1_000_000)?;
    let is_there = world
        .checkers
        .outcomes
        .committed_branches(reported.gtid)
        .is_some();
    require(is_there, || "a reported commit is not in the log".to_string())
}

/// L3: the leader and one follower accepted the last slot. The leader is down, the follower's record is
/// corrupt, and the third replica never received it. Nothing, not even a no-op, may be decided in that slot
/// until the leader is back.
pub(super) fn last_record_lost() -> CheckKind {
    let (mut world, leader, [holder, lagging]) = fixture(6)?;
    world.on_fault(Fault::Topology(topology(&[(leader.0, holder.0)])))?;
    let decide = one_branch(&mut world, 1);
    let mut client = TestSession::open(&mut world, leader);
    expect_committed(&mut world, &mut client, &decide)?;
    world.on_fault(Fault::Crash(leader, UnsyncedWrite::Kept))?;
    let last = lose_last_record(&mut world, holder)?;
    expect_waiting(&mut world, [holder, lagging], leader, last, &decide)
}

/// L3: as above, but the third replica is an earlier leader that was isolated and holds its own undecided
/// values in the same slots, from lower ballots.
pub(super) fn lost_record_with_lower_value() -> CheckKind {
    let (mut world, [old, leader, holder], decide) = two_values_in_last_slot()?;
    let last = lose_last_record(&mut world, holder)?;
    expect_waiting(&mut world, [holder, old], leader, last, &decide)
}

/// P2c: the two remaining replicas have accepted different values in the last slot, and neither knows that the one from
/// the higher ballot is decided. The next leader must propose that one.
pub(super) fn two_values_in_one_slot() -> CheckKind {
    let (mut world, [old, leader, holder], _) = two_values_in_last_slot()?;
    world.on_fault(Fault::Crash(holder, UnsyncedWrite::Kept))?;
    let store = &world.hosts[&holder].store;
    let last = store.readable().last().unwrap_or_default();
    require(store.meta().decided_up_to < last, || {
        format!("scenario precondition failed: replica {holder} knows that slot {last} is decided")
    })?;
    world.on_fault(Fault::Heal)?;
    world.on_fault(Fault::Start(holder))?;
    let is_decided = |world: &World| decided_up_to(world, old) >= Some(last);
    world.wait_until(2 * ELECTION_US, "the slot is decided again", is_decided)?;
    world.on_fault(Fault::Start(leader))?;
    converge_after(&mut world, 1_000_000)
}

/// Isolates a leader with undecided values. Its successor decides a commit in one of their slots, and crashes. Returns the
/// isolated leader, its successor and the follower that has accepted the commit, followed by that commit.
fn two_values_in_last_slot() -> Result<(World, [ReplicaId; 3], Decide), Violation> {
    let (mut world, old, others) = fixture(7)?;
    world.on_fault(Fault::Topology(topology(&[(others[0].0, others[1].0)])))?;
    let mut client = TestSession::open(&mut world, old);
    for number in 1..=CUT_OFF_COUNT {
        let decide = one_branch(&mut world, number);
        client.propose(&mut world, &decide);
        // Give each proposal its own entry.
        world.run_for(5_000)?;
    }
    let is_elected = |world: &World| world.serving().is_some_and(|one| one != old);
    world.wait_until(ELECTION_US, "a new leader", is_elected)?;
    let leader = world.serving().expect("a leader is serving");
    let holder = if leader == others[0] { others[1] } else { others[0] };
    let decide = one_branch(&mut world, CUT_OFF_COUNT + 1);
    let mut client = TestSession::open(&mut world, leader);
    expect_committed(&mut world, &mut client, &decide)?;
    world.on_fault(Fault::Crash(leader, UnsyncedWrite::Kept))?;
    let last = world.hosts[&holder].store.readable().last().unwrap_or_default();
    let holds_another = world.hosts[&old].store.record(last).is_some();
    require(holds_another, || {
        format!("scenario precondition failed: replica {old} has no record in slot {last}")
    })?;
    Ok((world, [old, leader, holder], decide))
}

/// L3: one replica is down, and each of the others lacks a record that the other has. They repair each other
/// and continue.
pub(super) fn each_lacks_a_record() -> CheckKind {
    let (mut world, leader, others) = fixture(10)?;
    let mut client = TestSession::open(&mut world, leader);
    for number in 1..=4 {
        let decide = one_branch(&mut world, number);
        expect_committed(&mut world, &mut client, &decide)?;
    }
    for id in world.replicas() {
        world.on_fault(Fault::Crash(id, UnsyncedWrite::Kept))?;
    }
    for (id, index) in others.into_iter().zip([1, 3]) {
        world.on_fault(Fault::CorruptRecord(id, index))?;
    }
    let lacking = others.map(|id| world.hosts[&id].store.unreadable().clone());
    require(
        lacking[0].len() == 1 && lacking[0].is_disjoint(&lacking[1]),
        || format!("scenario precondition failed: the two replicas lack {lacking:?}"),
    )?;
    for id in others {
        world.on_fault(Fault::Start(id))?;
    }
    world.wait_until(2 * ELECTION_US, "the two replicas elect a leader", |world| {
        world.serving().is_some()
    })?;
    let decide = one_branch(&mut world, 5);
    let mut client = TestSession::at_leader(&mut world);
    expect_committed(&mut world, &mut client, &decide)?;
    let is_whole = |world: &World| {
        others
            .iter()
            .all(|id| world.hosts[id].store.unreadable().is_empty())
    };
    world.wait_until(ELECTION_US, "the lost records are repaired", is_whole)?;
    world.on_fault(Fault::Start(leader))?;
    converge_after(&mut world, 1_000_000)
}

/// L4: one of five replicas is unreachable while a slot is decided, learns the value from the others, and
/// then loses that record. It has promised no ballot above the previous leader's. That leader's own proposal
/// for the slot arrives only now, and must not be taken as the decided value.
pub(super) fn late_accept_over_lost_record() -> CheckKind {
    let (mut world, _) = started_with(WorldSetup::scripted(11, 5), 2, |_| {})?;
    let old = world.serving().expect("a started world has a leader");
    let others = world.replicas().into_iter().filter(|one| *one != old);
    let [lagging, one, two, three] = others.collect::<Vec<_>>()[..] else {
        return Err(Violation("expected five replicas".to_string()));
    };
    let among_three = [(one, two), (one, three), (two, three), (old, lagging)];
    let with = |more: &[(ReplicaId, ReplicaId)]| {
        let links = among_three.iter().chain(more).map(|(from, to)| (from.0, to.0));
        Fault::Topology(topology(&links.collect::<Vec<_>>()))
    };
    let late_at = world.now() + LATE_US;
    world.on_fault(Fault::StallLink(old, lagging, LATE_US))?;
    world.on_fault(with(&[]))?;
    let known = decided_up_to(&world, old).unwrap_or_default();
    let promised = world.hosts[&lagging].store.meta().promised;
    let mut client = TestSession::open(&mut world, old);
    let decide = one_branch(&mut world, 1);
    client.propose(&mut world, &decide);
    let is_elected = |world: &World| world.serving().is_some_and(|one| one != old);
    world.wait_until(ELECTION_US, "a new leader", is_elected)?;
    let leader = world.serving().expect("a leader is serving");
    let mut client = TestSession::open(&mut world, leader);
    let decide = one_branch(&mut world, 2);
    expect_committed(&mut world, &mut client, &decide)?;
    world.run_for(500_000)?;
    // The replica learns decided values only from followers, so it is not asked to vote.
    let of_followers = [one, two, three].map(|peer| (peer, lagging));
    let of_followers: Vec<_> = of_followers
        .into_iter()
        .filter(|(peer, _)| *peer != leader)
        .collect();
    world.on_fault(with(&[(leader, lagging)]))?;
    let has_learned = |world: &World| {
        decided_up_to(world, lagging) == decided_up_to(world, leader) && world.hosts[&lagging].is_synced()
    };
    world.wait_until(ELECTION_US, "the lagging replica catches up", has_learned)?;
    let slot = known.next();
    let store = &world.hosts[&lagging].store;
    let index = store.readable().position(|one| one == slot);
    let is_as_planned = store.meta().promised == promised
        && store
            .record(slot)
            .is_some_and(|(ballot, _)| *ballot == Ballot::DECIDED)
        && world.hosts[&old].store.record(slot).is_some();
    let Some(index) = index.filter(|_| is_as_planned) else {
        return Err(Violation(format!(
            "scenario precondition failed: replica {lagging} has {:?} in slot {slot} and promised {:?}",
            store.record(slot),
            store.meta().promised
        )));
    };
    world.on_fault(Fault::CorruptRecord(lagging, index as u64))?;
    world.on_fault(with(&of_followers))?;
    world.on_fault(Fault::Start(lagging))?;
    let is_admitted = |world: &World| {
        let status = world.status(lagging);
        status.is_some_and(|status| status.admission == AdmissionState::Admitted)
    };
    world.wait_until(ELECTION_US, "the replica is admitted again", is_admitted)?;
    world.on_fault(with(&[]))?;
    let is_in_time = world.now() < late_at && decided_up_to(&world, lagging) < Some(slot);
    require(is_in_time, || {
        "scenario precondition failed: the setup finished too late".to_string()
    })?;
    world.wait_until(LATE_US, "the delayed proposal arrives", |world| {
        world.now() > late_at + 100_000
    })?;
    converge_after(&mut world, 1_000_000)
}

/// L4: a leader decides a slot, persists that fact, crashes and loses the record. Its successor re-proposes
/// the same value and from then on reaches only the previous leader, which does not vote in that slot. The
/// third replica also reaches the previous leader, and is the only one that reaches a quorum that can read
/// the slot.
pub(super) fn lost_record_in_a_chain() -> CheckKind {
    let (mut world, old, others) = fixture(12)?;
    let slot = decided_up_to(&world, old).unwrap_or_default().next();
    let mut client = TestSession::open(&mut world, old);
    let mut propose = |world: &mut World, number| {
        let decide = one_branch(world, number);
        client.propose(world, &decide);
    };
    propose(&mut world, 1);
    let has_decided = |world: &World| decided_up_to(world, old) >= Some(slot);
    world.wait_until(ELECTION_US, "the leader has decided the slot", has_decided)?;
    let pair = |from: ReplicaId, to: ReplicaId| Fault::Topology(topology(&[(from.0, to.0)]));
    world.on_fault(pair(others[0], others[1]))?;
    propose(&mut world, 2);
    let is_written = |world: &World| world.hosts[&old].store.meta().decided_up_to >= slot;
    world.wait_until(
        ELECTION_US,
        "the leader has persisted its decided prefix",
        is_written,
    )?;
    let index = world.hosts[&old].store.readable().position(|one| one == slot);
    let index =
        index.ok_or_else(|| Violation(format!("scenario precondition failed: no record of slot {slot}")))?;
    world.on_fault(Fault::CorruptRecord(old, index as u64))?;

    let leading = |world: &World| {
        let role = |id: &ReplicaId| world.status(*id).map(|status| status.role);
        others.into_iter().find(|id| role(id) == Some(RoleName::Leading))
    };
    world.wait_until(ELECTION_US, "a successor", |world| leading(world).is_some())?;
    let successor = leading(&world).expect("a successor is leading");
    let third = if successor == others[0] {
        others[1]
    } else {
        others[0]
    };
    let is_as_planned = decided_up_to(&world, successor) < Some(slot)
        && world.hosts[&old].store.unreadable().contains(&slot)
        && world.hosts[&third].store.record(slot).is_some();
    require(is_as_planned, || {
        format!(
            "scenario precondition failed: replica {successor} has decided up to {:?}, and slot {slot} \
             should be lost",
            decided_up_to(&world, successor)
        )
    })?;
    let chain = topology(&[(successor.0, old.0), (old.0, third.0)]);
    world.on_fault(Fault::Topology(chain))?;
    world.on_fault(Fault::Start(old))?;
    world.wait_until(4 * ELECTION_US, "a replica is serving", |world| {
        world.serving().is_some()
    })?;
    converge_after(&mut world, 1_000_000)
}

/// L10: a replica that has lost its data directory consults every replica before it votes. Otherwise two such
/// replicas would confirm to each other that they are new, and lose what the third one holds.
pub(super) fn two_directories_wiped() -> CheckKind {
    let (mut world, leader, followers) = fixture(8)?;
    let decide = one_branch(&mut world, 1);
    let mut client = TestSession::open(&mut world, leader);
    expect_committed(&mut world, &mut client, &decide)?;
    world.on_fault(Fault::Crash(leader, UnsyncedWrite::Kept))?;
    for id in followers {
        world.on_fault(Fault::Crash(id, UnsyncedWrite::Kept))?;
    }
    for id in followers {
        world.on_fault(Fault::Wipe(id))?;
    }
    world.run_for(5_000_000)?;
    require(world.serving().is_none(), || {
        "wiped replicas are serving".to_string()
    })?;
    // The third replica alone is not a quorum, and the wiped ones do not count towards one.
    world.on_fault(Fault::Start(leader))?;
    world.run_for(5_000_000)?;
    require(world.serving().is_none(), || {
        "wiped replicas count towards a quorum".to_string()
    })
}

pub(super) fn decided_up_to(world: &World, id: ReplicaId) -> Option<Slot> {
    world.status(id).map(|status| status.decided_up_to)
}

/// L5: a promise omits the slots that it reports as decided. The leader decides two slots at once. One
/// follower has not received them, and the other does not know that they are decided. The leader then steps
/// down and sends the first follower a promise. That follower must read the slots from the leader's disk,
/// which takes longer than the promise.
pub(super) fn candidate_behind_its_promises() -> CheckKind {
    let (mut world, leader, [holder, behind]) =
        fixture_with(9, |config| config.limits.max_retained_bytes = 1)?;
    world.on_fault(Fault::Cut(leader, behind))?;
    let before = decided_up_to(&world, leader).unwrap_or_default();
    let mut client = TestSession::open(&mut world, leader);
    let reported = [1, 2].map(|number| one_branch(&mut world, number));
    for decide in &reported {
        client.propose(&mut world, decide);
        // Each proposal gets its own entry, and the second is sent before the first is decided.
        world.run_for(100)?;
    }
    let last = Slot(before.0 + 2);
    let is_decided = |world: &World| decided_up_to(world, leader) >= Some(last);
    world.wait_until(ELECTION_US, "both slots are decided", is_decided)?;
    let links = topology(&[(leader.0, behind.0)]);
    world.on_fault(Fault::Topology(links))?;
    world.on_fault(Fault::Drain(leader))?;
    let of_others = [holder, behind].map(|id| decided_up_to(&world, id));
    require(of_others == [Some(before); 2], || {
        format!(
            "scenario precondition failed: the followers have decided up to {of_others:?}, expected \
             {before}"
        )
    })?;
    world.run_for(5_000_000)?;
    let role = world.status(behind).map(|status| status.role);
    require(
        matches!(role, Some(RoleName::Leading | RoleName::Serving)),
        || format!("scenario precondition failed: replica {behind} is {role:?}"),
    )?;
    converge_after(&mut world, 1_000_000)?;
    let is_there = |decide: &Decide| world.checkers.outcomes.committed_branches(decide.gtid).is_some();
    require(reported.iter().all(is_there), || {
        "a reported commit is not in the log".to_string()
    })
}

/// L9: a follower processes a disk-full error in the same step as a proposal for which the leader needs its
/// vote. Once space is available the leader retries, and the vote must not depend on data that is only in
/// memory.
pub(super) fn full_disk_during_proposal() -> CheckKind {
    let (mut world, leader, [follower, _]) = fixture(14)?;
    world.on_fault(Fault::Topology(topology(&[(leader.0, follower.0)])))?;
    let before = decided_up_to(&world, leader).unwrap_or_default();
    let mut client = TestSession::open(&mut world, leader);
    let mut propose = |world: &mut World, number| {
        let decide = one_branch(world, number);
        client.propose(world, &decide);
    };
    propose(&mut world, 1);
    let is_writing = |world: &World| {
        let batch = world.hosts[&follower].store.in_flight();
        batch.is_some_and(|batch| !batch.accepted.is_empty())
    };
    world.wait_until(ELECTION_US, "the follower writes the first proposal", is_writing)?;
    world.on_fault(Fault::FailDisk(follower, WriteFailure::Full))?;
    world.on_fault(Fault::Pause(follower, PAUSE_US))?;
    propose(&mut world, 2);
    world.wait_until(ELECTION_US, "the follower's disk is full", |world| {
        world.hosts[&follower].is_full()
    })?;
    world.on_fault(Fault::FreeDisk(follower))?;
    let both = Slot(before.0 + 2);
    let are_decided = |world: &World| decided_up_to(world, leader) >= Some(both);
    world.wait_until(ELECTION_US, "both slots are decided", are_decided)?;
    converge_after(&mut world, 1_000_000)
}
