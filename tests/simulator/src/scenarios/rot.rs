//! Scenarios about records that rot under a running process.

use super::log::{CUT_OFF_COUNT, decided_up_to, one_branch, stage_with};
use crate::checkers::{Check, Violation, require};
use crate::faults::{Fault, topology};
use crate::run::converge_after;
use crate::script::{Desk, ELECTION_US};
use crate::world::World;
use bytes::Bytes;
use synod_coordinator_core::paxos::Slot;
use synod_proto::ids::ReplicaId;
use synod_proto::session::MemberVerb;

/// A leader has decided two slots at once and resigned before anybody heard of it. Its record of the first has rotted.
struct Rotten {
    world: World,
    /// The replica that decided the slot. It leads again, beside a former leader that holds another value there.
    leader: ReplicaId,
    /// Holds the decided value, and hears nobody.
    holder: ReplicaId,
    slot: Slot,
    value: Bytes,
}

fn value(world: &World, id: ReplicaId, slot: Slot) -> Option<Bytes> {
    let record = world.hosts[&id].store.record(slot);
    record.map(|(_, value)| value.clone())
}

fn rot_under_the_only_one() -> Result<Rotten, Violation> {
    let (mut world, old, others) = stage_with(13, |config| config.limits.retained_bytes_max = 1)?;
    let pair = |one: ReplicaId, other: ReplicaId| Fault::Topology(topology(&[(one.0, other.0)]));
    world.on_fault(pair(others[0], others[1]))?;
    let mut desk = Desk::open(&mut world, old);
    let propose = |world: &mut World, desk: &mut Desk, number, pause_us| {
        let decide = one_branch(world, number);
        desk.propose(world, &decide);
        world.run_for(pause_us)
    };
    for number in 1..=CUT_OFF_COUNT {
        // Each becomes an entry of its own.
        propose(&mut world, &mut desk, number, 5_000)?;
    }
    let is_elected = |world: &World| world.serving().is_some_and(|one| one != old);
    world.run_while_not(ELECTION_US, "another leader", is_elected)?;
    let leader = world.serving().expect("just seen");
    let holder = if leader == others[0] { others[1] } else { others[0] };

    let before = decided_up_to(&world, leader).unwrap_or_default();
    let (rotten, last) = (before.next(), before.next().next());
    let mut desk = Desk::open(&mut world, leader);
    // The second one leaves before the first is decided.
    for number in [CUT_OFF_COUNT + 1, CUT_OFF_COUNT + 2] {
        propose(&mut world, &mut desk, number, 100)?;
    }
    let is_decided =
        |world: &World| decided_up_to(world, leader) >= Some(last) && world.hosts[&leader].is_synced();
    world.run_while_not(ELECTION_US, "both are decided", is_decided)?;
    let values = [leader, holder, old].map(|id| value(&world, id, rotten));
    let is_as_planned = values[0].is_some()
        && values[0] == values[1]
        && values[2]
            .as_ref()
            .is_some_and(|other| Some(other) != values[0].as_ref())
        && decided_up_to(&world, holder) < Some(rotten);
    require(is_as_planned, || {
        format!("the script is out of step: slot {rotten} holds {values:?}")
    })?;
    world.rot_record(leader, rotten)?;

    // In its next ballot, the leader's own word for what was accepted in this one does not count.
    world.on_fault(Fault::Topology(topology(&[])))?;
    world.run_while_not(ELECTION_US, "the leader resigns", |world| {
        world.serving().is_none()
    })?;
    world.on_fault(pair(leader, old))?;
    world.run_for(5_000_000)?;
    let known = decided_up_to(&world, old);
    let is_lost = value(&world, leader, rotten).is_none();
    require(known < Some(rotten) && is_lost, || {
        format!(
            "replica {old} knows {known:?}, and nobody could have told it slot {rotten}; it is lost: {is_lost}"
        )
    })?;
    let [_, decided, _] = values;
    Ok(Rotten {
        world,
        leader,
        holder,
        slot: rotten,
        value: decided.expect("just seen"),
    })
}

/// L4, P2c: the leader can ask only a former leader, which holds another value there: that is not enough. With the
/// third replica back, the decided value is known, and the record is written anew. (Found by seed 1346815971288033116:
/// the others stayed behind until the leader was started again.)
pub(super) fn rot_under_the_only_one_who_knows() -> Check {
    let Rotten {
        mut world,
        leader,
        slot,
        value: decided,
        ..
    } = rot_under_the_only_one()?;
    world.on_fault(Fault::Mend)?;
    let is_whole = |world: &World| value(world, leader, slot).as_ref() == Some(&decided);
    world.run_while_not(ELECTION_US, "what has rotted is written anew", is_whole)?;
    converge_after(&mut world, 1_000_000)
}

/// L6: the same, but the third replica is removed: the two voters left still cannot know what was decided.
pub(super) fn rot_behind_a_change_of_members() -> Check {
    let mut rotten = rot_under_the_only_one()?;
    let world = &mut rotten.world;
    world.change_members(MemberVerb::Remove, rotten.holder);
    world.run_for(5_000_000)?;
    let members = world.checkers.log.members();
    require(!members.contains(rotten.holder), || {
        "the script is out of step: nobody was removed".into()
    })?;
    let known = value(world, rotten.leader, rotten.slot);
    require(known.is_none_or(|known| known == rotten.value), || {
        format!("slot {} was written anew with a value that had lost", rotten.slot)
    })
}
