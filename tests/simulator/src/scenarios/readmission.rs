//! Scenarios about readmission: the votes of a replica's old life, and when its new life begins to vote.

use super::log::{decided_up_to, expect_committed, one_branch, stage_with};
use crate::checkers::{Check, require};
use crate::faults::{Fault, topology};
use crate::run::converge_after;
use crate::schedule::Micros;
use crate::script::{Desk, ELECTION_US, settled_with};
use crate::store::UnsyncedWrite;
use crate::world::{Setup, World};
use synod_coordinator_core::replica::{Admission, RoleName, Timing};
use synod_proto::ids::ReplicaId;

/// In this time, a refused replica greets its peers twice.
const GREETINGS_US: Micros = 450_000;

/// How late a candidate's question arrives. The candidate waits for longer than that.
const LATE_US: Micros = 2_000_000;

/// A candidate that stands before all others once a leader has resigned, and is patient.
const PATIENT: Timing = Timing {
    heartbeat_us: 1_000,
    election_timeout_us_min: 600_000,
    election_timeout_us_max: 2 * LATE_US,
};

fn admission(world: &World, id: ReplicaId) -> Option<Admission> {
    world.status(id).map(|status| status.admission)
}

fn is_refused(world: &World, id: ReplicaId) -> bool {
    matches!(admission(world, id), Some(Admission::Refused { .. })) && world.hosts[&id].is_synced()
}

fn is_admitted(world: &World, id: ReplicaId) -> bool {
    admission(world, id) == Some(Admission::Admitted)
}

fn is_readmitted(world: &World, id: ReplicaId) -> bool {
    world.checkers.log.reference().members().admitted(id).is_some()
}

/// L10: the log readmits a replica whose directory was wiped. The others know that first, and find nothing wrong with
/// its directory when its greetings arrive. It must take no part before it has learned the log that far.
pub(super) fn readmitted_before_it_knows() -> Check {
    let (mut world, leader, [wiped, other]) = stage_with(15, |config| config.limits.retained_bytes_max = 1)?;
    world.on_fault(Fault::Wipe(wiped))?;
    world.run_while_not(ELECTION_US, "it is refused", |world| is_refused(world, wiped))?;
    // In its next start it is ahead of the lost directory, and need not be told so first.
    world.on_fault(Fault::Crash(wiped, UnsyncedWrite::Kept))?;
    world.on_fault(Fault::Start(wiped))?;
    world.run_for(GREETINGS_US)?;
    for peer in [leader, other] {
        world.on_fault(Fault::Clog(wiped, peer, GREETINGS_US))?;
    }
    world.on_fault(Fault::Admit(wiped))?;
    world.run_while_not(GREETINGS_US, "it is readmitted", |world| {
        is_readmitted(world, wiped)
    })?;
    // No memory holds the slot of the readmission any more: to tell it takes longer than to answer a greeting.
    let mut desk = Desk::open(&mut world, leader);
    for number in 1..=2 {
        let decide = one_branch(&mut world, number);
        expect_committed(&mut world, &mut desk, &decide)?;
    }
    require(is_refused(&world, wiped), || {
        format!("the script is out of step: replica {wiped} has heard that it is readmitted")
    })?;
    world.run_for(GREETINGS_US)?;
    converge_after(&mut world, 1_000_000)
}

/// L6: a replica promises its vote to a candidate, loses its directory and is readmitted, all without the candidate.
/// Its new life votes for a leader with a lower ballot. Only then another promise reaches the candidate. With that of
/// the old life it would make a quorum of former members, which knows nothing of later decisions.
pub(super) fn promise_of_a_former_life() -> Check {
    let candidate = ReplicaId(5);
    let (mut world, _) = settled_with(Setup::scripted(16, 5), 2, |config| {
        if config.replica == candidate {
            config.timing = PATIENT;
        }
    })?;
    let former = world.serving().expect("a settled world has a leader");
    let others = world.replicas().into_iter();
    let others: Vec<ReplicaId> = others.filter(|one| ![former, candidate].contains(one)).collect();
    // These replicas hear each other. Of all others, only one pair does.
    let among = |replicas: &[ReplicaId], pair: Option<(ReplicaId, ReplicaId)>| {
        let all = || replicas.iter().map(|one| one.0);
        let links = all().flat_map(|one| {
            all()
                .filter(move |other| *other > one)
                .map(move |other| (one, other))
        });
        let pair = pair.map(|(one, other)| (one.0, other.0));
        Fault::Topology(topology(&links.chain(pair).collect::<Vec<_>>()))
    };
    let role = |world: &World, id| world.status(id).map(|status| status.role);

    world.on_fault(Fault::Drain(former))?;
    let stands = |world: &World| role(world, candidate) == Some(RoleName::Candidate);
    // Its questions leave once its own promise is on disk.
    let has_asked = |world: &World| stands(world) && world.hosts[&candidate].is_synced();
    world.run_while_not(ELECTION_US, "a candidate", has_asked)?;
    let late_at = world.now() + LATE_US;
    for one in &others {
        world.on_fault(Fault::Clog(candidate, *one, LATE_US))?;
    }
    world.on_fault(among(&others, Some((candidate, former))))?;
    world.run_for(5_000)?;
    world.on_fault(Fault::Wipe(former))?;
    let mut members = [&others[..], &[former]].concat();
    world.on_fault(among(&members, None))?;
    world.run_while_not(ELECTION_US, "a leader that readmits", |world| {
        world.serving().is_some() && is_refused(world, former)
    })?;
    world.run_for(GREETINGS_US)?;
    world.on_fault(Fault::Admit(former))?;
    world.run_while_not(ELECTION_US, "the new life votes", |world| {
        is_admitted(world, former)
    })?;

    let leader = world.serving().expect("it was readmitted by a leader");
    let late = others.into_iter().find(|one| *one != leader);
    let late = late.expect("there are three others");
    members.retain(|one| *one != late);
    world.on_fault(among(&members, None))?;
    let decide = one_branch(&mut world, 1);
    let mut desk = Desk::open(&mut world, leader);
    expect_committed(&mut world, &mut desk, &decide)?;
    world.on_fault(among(&members, Some((candidate, late))))?;
    let ballot = |id| world.status(id).map(|status| status.ballot);
    let is_as_planned = world.now() < late_at
        && stands(&world)
        && ballot(candidate) > ballot(leader)
        && decided_up_to(&world, late) < decided_up_to(&world, leader);
    require(is_as_planned, || {
        format!(
            "the script is out of step: replica {candidate} is {:?} in ballot {:?}, and replica {leader} leads in {:?}",
            role(&world, candidate),
            ballot(candidate),
            ballot(leader)
        )
    })?;
    world.run_until(late_at + 50_000)?;
    converge_after(&mut world, 1_000_000)
}
