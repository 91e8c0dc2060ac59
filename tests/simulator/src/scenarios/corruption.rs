//! Scenarios in which records are corrupted while the process is running.

use super::log::{CUT_OFF_COUNT, decided_up_to, fixture_with, one_branch};
use crate::checkers::{CheckKind, Violation, require};
use crate::faults::{Fault, topology};
use crate::run::converge_after;
use crate::script::{ELECTION_US, TestSession};
use crate::world::World;
use bytes::Bytes;
use synod_coordinator_core::paxos::Slot;
use synod_proto::ids::ReplicaId;
use synod_proto::session::MemberAction;

/// A world in which a leader decided two slots at once and stepped down before any peer learned of it. Its
/// record of the first slot is corrupt.
struct CorruptionFixture {
    world: World,
    /// The replica that decided the slot. It is leader again, connected to a previous leader that holds a
    /// different value in that slot.
    leader: ReplicaId,
    /// The isolated replica that holds the decided value.
    holder: ReplicaId,
    slot: Slot,
    value: Bytes,
}

fn value(world: &World, id: ReplicaId, slot: Slot) -> Option<Bytes> {
    let record = world.hosts[&id].store.record(slot);
    record.map(|(_, value)| value.clone())
}

fn corruption_fixture() -> Result<CorruptionFixture, Violation> {
    let (mut world, old, others) = fixture_with(13, |config| config.limits.max_retained_bytes = 1)?;
    let pair = |one: ReplicaId, other: ReplicaId| Fault::Topology(topology(&[(one.0, other.0)]));
    world.on_fault(pair(others[0], others[1]))?;
    let mut client = TestSession::open(&mut world, old);
    let propose = |world: &mut World, client: &mut TestSession, number, pause_us| {
        let decide = one_branch(world, number);
        client.propose(world, &decide);
        world.run_for(pause_us)
    };
    for number in 1..=CUT_OFF_COUNT {
        // Give each proposal its own entry.
        propose(&mut world, &mut client, number, 5_000)?;
    }
    let is_elected = |world: &World| world.serving().is_some_and(|one| one != old);
    world.wait_until(ELECTION_US, "a new leader", is_elected)?;
    let leader = world.serving().expect("a leader is serving");
    let holder = if leader == others[0] { others[1] } else { others[0] };

    let before = decided_up_to(&world, leader).unwrap_or_default();
    let (corrupted, last) = (before.next(), before.next().next());
    let mut client = TestSession::open(&mut world, leader);
    // The second entry is sent before the first is decided.
    for number in [CUT_OFF_COUNT + 1, CUT_OFF_COUNT + 2] {
        propose(&mut world, &mut client, number, 100)?;
    }
    let is_decided =
        |world: &World| decided_up_to(world, leader) >= Some(last) && world.hosts[&leader].is_synced();
    world.wait_until(ELECTION_US, "both slots are decided", is_decided)?;
    let values = [leader, holder, old].map(|id| value(&world, id, corrupted));
    let is_as_planned = values[0].is_some()
        && values[0] == values[1]
        && values[2]
            .as_ref()
            .is_some_and(|other| Some(other) != values[0].as_ref())
        && decided_up_to(&world, holder) < Some(corrupted);
    require(is_as_planned, || {
        format!("scenario precondition failed: slot {corrupted} holds {values:?}")
    })?;
    world.corrupt_record(leader, corrupted)?;

    // In its next ballot, the leader cannot rely on its own knowledge of what was accepted in this one.
    world.on_fault(Fault::Topology(topology(&[])))?;
    world.wait_until(ELECTION_US, "the leader steps down", |world| {
        world.serving().is_none()
    })?;
    world.on_fault(pair(leader, old))?;
    world.run_for(5_000_000)?;
    let known = decided_up_to(&world, old);
    let is_lost = value(&world, leader, corrupted).is_none();
    require(known < Some(corrupted) && is_lost, || {
        format!(
            "replica {old} has decided up to {known:?}, although no peer could have sent it slot \
             {corrupted}; record lost: {is_lost}"
        )
    })?;
    let [_, decided, _] = values;
    Ok(CorruptionFixture {
        world,
        leader,
        holder,
        slot: corrupted,
        value: decided.expect("the holder has the value"),
    })
}

/// L4, P2c: the leader can reach only a previous leader that holds a different value in the slot, which is
/// not enough for a repair. Once the third replica is back, the decided value is known and the record is
/// rewritten. (Found by seed 1346815971288033116: the others lagged until the leader was restarted.)
pub(super) fn corruption_at_only_learner() -> CheckKind {
    let CorruptionFixture {
        mut world,
        leader,
        slot,
        value: decided,
        ..
    } = corruption_fixture()?;
    world.on_fault(Fault::Heal)?;
    let is_whole = |world: &World| value(world, leader, slot).as_ref() == Some(&decided);
    world.wait_until(ELECTION_US, "the corrupt record is rewritten", is_whole)?;
    converge_after(&mut world, 1_000_000)
}

/// L6: the same, but the third replica is removed. The two remaining voters still cannot determine the
/// decided value.
pub(super) fn corruption_across_membership_change() -> CheckKind {
    let mut corrupted = corruption_fixture()?;
    let world = &mut corrupted.world;
    world.change_members(MemberAction::Remove, corrupted.holder);
    world.run_for(5_000_000)?;
    let members = world.checkers.log.members();
    require(!members.contains(corrupted.holder), || {
        "scenario precondition failed: the replica was not removed".into()
    })?;
    let known = value(world, corrupted.leader, corrupted.slot);
    require(known.is_none_or(|known| known == corrupted.value), || {
        format!(
            "slot {} was rewritten with a value that was not decided",
            corrupted.slot
        )
    })
}
