//! Scenarios about the log: records that cannot be read or written, and lost directories.

use crate::actors::initiator::{Habits, Initiator};
use crate::checkers::{Check, Violation, require};
use crate::faults::{Fault, topology};
use crate::run::{converge_after, resource};
use crate::schedule::Micros;
use crate::script::{Desk, ELECTION_US, prepared_commit, settled_with};
use crate::store::UnsyncedWrite;
use crate::world::{Setup, World};
use synod_coordinator_core::paxos::{Ballot, Slot};
use synod_coordinator_core::replica::{Admission, Config, RoleName, WriteFailure};
use synod_proto::command::Decide;
use synod_proto::ids::ReplicaId;
use synod_proto::session::Decision;

/// How many proposals a leader that is cut off takes: more than the next one has entries before its first commit.
pub(super) const CUT_OFF_COUNT: u8 = 4;

/// How long a follower with a full disk stands still, so that it hears of that together with new proposals.
const STANDSTILL_US: Micros = 5_000;

/// How late the proposal of a deposed leader arrives.
const LATE_US: Micros = 20_000_000;

/// A settled world that has seen a transaction; its leader, and the others.
fn stage(seed: u64) -> Result<(World, ReplicaId, [ReplicaId; 2]), Violation> {
    stage_with(seed, |_| {})
}

/// As [`stage`], with another configuration of the replicas.
pub(super) fn stage_with(
    seed: u64,
    adapt: impl Fn(&mut Config),
) -> Result<(World, ReplicaId, [ReplicaId; 2]), Violation> {
    let (mut world, participants) = settled_with(Setup::scripted(seed, 3), 2, adapt)?;
    let replicas = world.replicas();
    let leader = world.serving().expect("a settled world has a leader");
    world.add_actor(Initiator::new(replicas.clone(), participants, Habits::single()));
    world.run_for(500_000)?;
    let followers: Vec<ReplicaId> = replicas.into_iter().filter(|one| *one != leader).collect();
    Ok((world, leader, [followers[0], followers[1]]))
}

/// A commit of one branch of the first database, prepared there.
pub(super) fn one_branch(world: &mut World, number: u8) -> Decide {
    prepared_commit(world, number, resource(0)).1
}

pub(super) fn expect_committed(world: &mut World, desk: &mut Desk, decide: &Decide) -> Check {
    let decision = desk.decision(world, decide)?;
    require(decision == Decision::Committed, || {
        format!("a commit was answered {decision:?}")
    })
}

/// The machine stops, and the last record of its log rots. Returns its slot.
fn lose_last_record(world: &mut World, id: ReplicaId) -> Result<Slot, Violation> {
    let slots: Vec<Slot> = world.hosts[&id].store.readable().collect();
    let last = slots.last().copied().unwrap_or_default();
    world.on_fault(Fault::Corrupt(id, slots.len() as u64 - 1))?;
    Ok(last)
}

/// While the leader and a record are gone, the slot stays undecided. With the leader back, the log has what was told.
fn expect_waiting(
    world: &mut World,
    [holder, other]: [ReplicaId; 2],
    leader: ReplicaId,
    slot: Slot,
    told: &Decide,
) -> Check {
    world.on_fault(Fault::Mend)?;
    world.on_fault(Fault::Start(holder))?;
    world.run_for(5_000_000)?;
    require(world.serving().is_none(), || {
        "a replica serves without knowing what was decided last".to_string()
    })?;
    for id in [holder, other] {
        let decided_up_to = decided_up_to(world, id);
        require(decided_up_to < Some(slot), || {
            format!("replica {id} has decided up to {decided_up_to:?}, and nobody could know slot {slot}")
        })?;
    }
    world.on_fault(Fault::Start(leader))?;
    converge_after(world, 1_000_000)?;
    let is_there = world.checkers.outcomes.committed_branches(told.gtid).is_some();
    require(is_there, || "what was told is not in the log".to_string())
}

/// L3: the last slot was accepted by the leader and one follower. The leader is gone, the follower's record is rotten,
/// the third never had it: neither a no-op nor anything else may be decided there until the leader is back.
pub(super) fn last_record_lost() -> Check {
    let (mut world, leader, [holder, away]) = stage(6)?;
    world.on_fault(Fault::Topology(topology(&[(leader.0, holder.0)])))?;
    let decide = one_branch(&mut world, 1);
    let mut desk = Desk::open(&mut world, leader);
    expect_committed(&mut world, &mut desk, &decide)?;
    world.on_fault(Fault::Crash(leader, UnsyncedWrite::Kept))?;
    let last = lose_last_record(&mut world, holder)?;
    expect_waiting(&mut world, [holder, away], leader, last, &decide)
}

/// L3: as above, but the third replica led before, was cut off, and holds values of its own in the same slots, under
/// lower ballots. Those were not decided.
pub(super) fn lower_value_beside_lost_record() -> Check {
    let (mut world, old, others) = stage(7)?;
    world.on_fault(Fault::Topology(topology(&[(others[0].0, others[1].0)])))?;
    let mut desk = Desk::open(&mut world, old);
    for number in 1..=CUT_OFF_COUNT {
        let decide = one_branch(&mut world, number);
        desk.propose(&mut world, &decide);
        // Each becomes an entry of its own.
        world.run_for(5_000)?;
    }
    let is_elected = |world: &World| world.serving().is_some_and(|one| one != old);
    world.run_while_not(ELECTION_US, "another leader", is_elected)?;
    let leader = world.serving().expect("just seen");
    let holder = if leader == others[0] { others[1] } else { others[0] };
    let decide = one_branch(&mut world, CUT_OFF_COUNT + 1);
    let mut desk = Desk::open(&mut world, leader);
    expect_committed(&mut world, &mut desk, &decide)?;
    world.on_fault(Fault::Crash(leader, UnsyncedWrite::Kept))?;
    let last = lose_last_record(&mut world, holder)?;
    let holds_another = world.hosts[&old].store.record(last).is_some();
    require(holds_another, || {
        format!("the script is out of step: replica {old} has nothing in slot {last}")
    })?;
    expect_waiting(&mut world, [holder, old], leader, last, &decide)
}

/// L3: one replica is gone, and each of the others lacks a record that the other has. They tell each other, and go on.
pub(super) fn each_lacks_a_record() -> Check {
    let (mut world, leader, others) = stage(10)?;
    let mut desk = Desk::open(&mut world, leader);
    for number in 1..=4 {
        let decide = one_branch(&mut world, number);
        expect_committed(&mut world, &mut desk, &decide)?;
    }
    for id in world.replicas() {
        world.on_fault(Fault::Crash(id, UnsyncedWrite::Kept))?;
    }
    for (id, place) in others.into_iter().zip([1, 3]) {
        world.on_fault(Fault::Corrupt(id, place))?;
    }
    let lacking = others.map(|id| world.hosts[&id].store.unreadable().clone());
    require(
        lacking[0].len() == 1 && lacking[0].is_disjoint(&lacking[1]),
        || format!("the script is out of step: the two lack {lacking:?}"),
    )?;
    for id in others {
        world.on_fault(Fault::Start(id))?;
    }
    world.run_while_not(2 * ELECTION_US, "the two go on", |world| {
        world.serving().is_some()
    })?;
    let decide = one_branch(&mut world, 5);
    let mut desk = Desk::at_leader(&mut world);
    expect_committed(&mut world, &mut desk, &decide)?;
    let is_whole = |world: &World| {
        others
            .iter()
            .all(|id| world.hosts[id].store.unreadable().is_empty())
    };
    world.run_while_not(ELECTION_US, "what was lost is written again", is_whole)?;
    world.on_fault(Fault::Start(leader))?;
    converge_after(&mut world, 1_000_000)
}

/// L4: one of five replicas was away while a slot was decided, learned the value from the others, and lost that record.
/// It has promised no ballot above that of the former leader. That leader's own proposal for the slot arrives only now,
/// and must not be taken for the decided value.
pub(super) fn late_accept_over_lost_record() -> Check {
    let (mut world, _) = settled_with(Setup::scripted(11, 5), 2, |_| {})?;
    let old = world.serving().expect("a settled world has a leader");
    let others = world.replicas().into_iter().filter(|one| *one != old);
    let [away, one, two, three] = others.collect::<Vec<_>>()[..] else {
        return Err(Violation("five replicas were asked for".to_string()));
    };
    let among_three = [(one, two), (one, three), (two, three), (old, away)];
    let with = |more: &[(ReplicaId, ReplicaId)]| {
        let links = among_three.iter().chain(more).map(|(from, to)| (from.0, to.0));
        Fault::Topology(topology(&links.collect::<Vec<_>>()))
    };
    let late_at = world.now() + LATE_US;
    world.on_fault(Fault::Clog(old, away, LATE_US))?;
    world.on_fault(with(&[]))?;
    let known = decided_up_to(&world, old).unwrap_or_default();
    let promised = world.hosts[&away].store.meta().promised;
    let mut desk = Desk::open(&mut world, old);
    let decide = one_branch(&mut world, 1);
    desk.propose(&mut world, &decide);
    let is_elected = |world: &World| world.serving().is_some_and(|one| one != old);
    world.run_while_not(ELECTION_US, "another leader", is_elected)?;
    let leader = world.serving().expect("just seen");
    let mut desk = Desk::open(&mut world, leader);
    let decide = one_branch(&mut world, 2);
    expect_committed(&mut world, &mut desk, &decide)?;
    world.run_for(500_000)?;
    // The replica learns what is decided only from followers: so nobody asks for its vote.
    let of_followers = [one, two, three].map(|peer| (peer, away));
    let of_followers: Vec<_> = of_followers
        .into_iter()
        .filter(|(peer, _)| *peer != leader)
        .collect();
    world.on_fault(with(&[(leader, away)]))?;
    let has_learned = |world: &World| {
        decided_up_to(world, away) == decided_up_to(world, leader) && world.hosts[&away].is_synced()
    };
    world.run_while_not(ELECTION_US, "who was away has learned", has_learned)?;
    let slot = known.next();
    let store = &world.hosts[&away].store;
    let place = store.readable().position(|one| one == slot);
    let is_as_planned = store.meta().promised == promised
        && store
            .record(slot)
            .is_some_and(|(ballot, _)| *ballot == Ballot::DECIDED)
        && world.hosts[&old].store.record(slot).is_some();
    let Some(place) = place.filter(|_| is_as_planned) else {
        return Err(Violation(format!(
            "the script is out of step: replica {away} has {:?} in slot {slot}, and promised {:?}",
            store.record(slot),
            store.meta().promised
        )));
    };
    world.on_fault(Fault::Corrupt(away, place as u64))?;
    world.on_fault(with(&of_followers))?;
    world.on_fault(Fault::Start(away))?;
    let is_admitted = |world: &World| {
        let status = world.status(away);
        status.is_some_and(|status| status.admission == Admission::Admitted)
    };
    world.run_while_not(ELECTION_US, "it is admitted again", is_admitted)?;
    world.on_fault(with(&[]))?;
    let is_in_time = world.now() < late_at && decided_up_to(&world, away) < Some(slot);
    require(is_in_time, || {
        "the script is out of step: it came too late".to_string()
    })?;
    world.run_while_not(LATE_US, "what was late has arrived", |world| {
        world.now() > late_at + 100_000
    })?;
    converge_after(&mut world, 1_000_000)
}

/// L4: a leader decides a slot, writes that down, crashes, and loses the record. Its successor proposes the same value
/// again, and from then on hears only the former leader, which does not vote in that slot. The third replica hears the
/// former leader, too: only the third reaches a quorum that can read the slot.
pub(super) fn lost_record_in_a_chain() -> Check {
    let (mut world, old, others) = stage(12)?;
    let slot = decided_up_to(&world, old).unwrap_or_default().next();
    let mut desk = Desk::open(&mut world, old);
    let mut ask = |world: &mut World, number| {
        let decide = one_branch(world, number);
        desk.propose(world, &decide);
    };
    ask(&mut world, 1);
    let has_decided = |world: &World| decided_up_to(world, old) >= Some(slot);
    world.run_while_not(ELECTION_US, "the leader has decided the slot", has_decided)?;
    let pair = |from: ReplicaId, to: ReplicaId| Fault::Topology(topology(&[(from.0, to.0)]));
    world.on_fault(pair(others[0], others[1]))?;
    ask(&mut world, 2);
    let is_written = |world: &World| world.hosts[&old].store.meta().decided_up_to >= slot;
    world.run_while_not(ELECTION_US, "the leader has written that it has", is_written)?;
    let place = world.hosts[&old].store.readable().position(|one| one == slot);
    let place = place.ok_or_else(|| Violation(format!("the script is out of step: no record of {slot}")))?;
    world.on_fault(Fault::Corrupt(old, place as u64))?;

    let leading = |world: &World| {
        let role = |id: &ReplicaId| world.status(*id).map(|status| status.role);
        others.into_iter().find(|id| role(id) == Some(RoleName::Leading))
    };
    world.run_while_not(ELECTION_US, "a successor", |world| leading(world).is_some())?;
    let successor = leading(&world).expect("just seen");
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
            "the script is out of step: replica {successor} has decided up to {:?}, and slot {slot} is to be lost",
            decided_up_to(&world, successor)
        )
    })?;
    let chain = topology(&[(successor.0, old.0), (old.0, third.0)]);
    world.on_fault(Fault::Topology(chain))?;
    world.on_fault(Fault::Start(old))?;
    world.run_while_not(4 * ELECTION_US, "somebody serves", |world| {
        world.serving().is_some()
    })?;
    converge_after(&mut world, 1_000_000)
}

/// L10: a replica that has lost its directory asks every replica before it votes. Otherwise two such replicas would
/// believe each other that they are new, and forget what the third one knows.
pub(super) fn two_directories_wiped() -> Check {
    let (mut world, leader, followers) = stage(8)?;
    let decide = one_branch(&mut world, 1);
    let mut desk = Desk::open(&mut world, leader);
    expect_committed(&mut world, &mut desk, &decide)?;
    world.on_fault(Fault::Crash(leader, UnsyncedWrite::Kept))?;
    for id in followers {
        world.on_fault(Fault::Crash(id, UnsyncedWrite::Kept))?;
    }
    for id in followers {
        world.on_fault(Fault::Wipe(id))?;
    }
    world.run_for(5_000_000)?;
    require(world.serving().is_none(), || {
        "replicas that know nothing serve".to_string()
    })?;
    // The third one alone is no quorum, and the two do not become one by it.
    world.on_fault(Fault::Start(leader))?;
    world.run_for(5_000_000)?;
    require(world.serving().is_none(), || {
        "replicas that have lost their directories count".to_string()
    })
}

pub(super) fn decided_up_to(world: &World, id: ReplicaId) -> Option<Slot> {
    world.status(id).map(|status| status.decided_up_to)
}

/// L5: a promise does not report slots that it calls decided. The leader decides two slots at once. One follower knows
/// nothing of them, the other not that they are decided. Then the leader resigns, and promises the first follower its
/// vote. That follower has to read the slots from the leader's disk, which takes longer than the promise.
pub(super) fn candidate_behind_its_promises() -> Check {
    let (mut world, leader, [holder, behind]) = stage_with(9, |config| config.limits.retained_bytes_max = 1)?;
    world.on_fault(Fault::Cut(leader, behind))?;
    let before = decided_up_to(&world, leader).unwrap_or_default();
    let mut desk = Desk::open(&mut world, leader);
    let told = [1, 2].map(|number| one_branch(&mut world, number));
    for decide in &told {
        desk.propose(&mut world, decide);
        // Each becomes an entry of its own, and the second one leaves before the first is decided.
        world.run_for(100)?;
    }
    let last = Slot(before.0 + 2);
    let is_decided = |world: &World| decided_up_to(world, leader) >= Some(last);
    world.run_while_not(ELECTION_US, "both are decided", is_decided)?;
    let links = topology(&[(leader.0, behind.0)]);
    world.on_fault(Fault::Topology(links))?;
    world.on_fault(Fault::Drain(leader))?;
    let of_others = [holder, behind].map(|id| decided_up_to(&world, id));
    require(of_others == [Some(before); 2], || {
        format!(
            "the script is out of step: the others have decided up to {of_others:?}, before that {before}"
        )
    })?;
    world.run_for(5_000_000)?;
    let role = world.status(behind).map(|status| status.role);
    require(
        matches!(role, Some(RoleName::Leading | RoleName::Serving)),
        || format!("the script is out of step: replica {behind} is {role:?}"),
    )?;
    converge_after(&mut world, 1_000_000)?;
    let is_there = |decide: &Decide| world.checkers.outcomes.committed_branches(decide.gtid).is_some();
    require(told.iter().all(is_there), || {
        "what was told is not in the log".to_string()
    })
}

/// L9: a follower hears that its disk is full together with a proposal of its leader, which needs the follower's vote.
/// Once there is room, the leader asks again: the vote must not rest on what only memory holds.
pub(super) fn full_disk_beside_a_proposal() -> Check {
    let (mut world, leader, [follower, _]) = stage(14)?;
    world.on_fault(Fault::Topology(topology(&[(leader.0, follower.0)])))?;
    let before = decided_up_to(&world, leader).unwrap_or_default();
    let mut desk = Desk::open(&mut world, leader);
    let mut propose = |world: &mut World, number| {
        let decide = one_branch(world, number);
        desk.propose(world, &decide);
    };
    propose(&mut world, 1);
    let is_writing = |world: &World| {
        let batch = world.hosts[&follower].store.under_way();
        batch.is_some_and(|batch| !batch.accepted.is_empty())
    };
    world.run_while_not(ELECTION_US, "the follower writes the first", is_writing)?;
    world.on_fault(Fault::FailDisk(follower, WriteFailure::Full))?;
    world.on_fault(Fault::Pause(follower, STANDSTILL_US))?;
    propose(&mut world, 2);
    world.run_while_not(ELECTION_US, "the follower's disk is full", |world| {
        world.hosts[&follower].is_full()
    })?;
    world.on_fault(Fault::FreeDisk(follower))?;
    let both = Slot(before.0 + 2);
    let are_decided = |world: &World| decided_up_to(world, leader) >= Some(both);
    world.run_while_not(ELECTION_US, "both are decided", are_decided)?;
    converge_after(&mut world, 1_000_000)
}
