//! Readmission scenarios: the votes and handshakes of a replica's previous incarnation, and the point at
//! which the new one starts voting.

use super::log::{decided_up_to, expect_committed, fixture_with, one_branch};
use crate::checkers::{CheckKind, require};
use crate::disk_model::UnsyncedWrite;
use crate::faults::{Fault, topology};
use crate::run::converge_after;
use crate::schedule::Micros;
use crate::script::{ELECTION_US, TestSession, started_with};
use crate::world::{World, WorldSetup};
use synod_coordinator_core::replica::{AdmissionState, RoleName, Timing};
use synod_proto::ids::ReplicaId;

/// Time in which a rejected replica sends two handshakes to its peers.
const HANDSHAKES_US: Micros = 450_000;

/// Delay of a candidate's phase 1 request; shorter than the candidate's timeout.
const LATE_US: Micros = 2_000_000;

/// Timing for a replica that loses the first election, and that remains a candidate for long.
const CANDIDATE_TIMING: Timing = Timing {
    heartbeat_us: 50_000,
    min_election_timeout_us: 600_000,
    max_election_timeout_us: 2 * LATE_US,
};

fn admission(world: &World, id: ReplicaId) -> Option<AdmissionState> {
    world.status(id).map(|status| status.admission)
}

fn is_rejected(world: &World, id: ReplicaId) -> bool {
    matches!(admission(world, id), Some(AdmissionState::Rejected { .. })) && world.hosts[&id].is_synced()
}

fn is_admitted(world: &World, id: ReplicaId) -> bool {
    admission(world, id) == Some(AdmissionState::Admitted)
}

fn is_readmitted(world: &World, id: ReplicaId) -> bool {
    world.checkers.log.reference().members().admitted(id).is_some()
}

/// L10: the log readmits a replica whose data directory was wiped. The others learn this first, and accept
/// its handshakes. It must not participate until it has learned the log up to that slot.
pub(super) fn readmitted_before_catch_up() -> CheckKind {
    let (mut world, leader, [wiped, other]) =
        fixture_with(15, |config| config.limits.max_retained_bytes = 1)?;
    world.on_fault(Fault::Wipe(wiped))?;
    world.wait_until(ELECTION_US, "the replica is rejected", |world| {
        is_rejected(world, wiped)
    })?;
    // After another restart its start counter exceeds that of the lost data directory, without a peer having
    // to correct it.
    world.on_fault(Fault::Crash(wiped, UnsyncedWrite::Kept))?;
    world.on_fault(Fault::Start(wiped))?;
    world.run_for(HANDSHAKES_US)?;
    for peer in [leader, other] {
        world.on_fault(Fault::StallLink(wiped, peer, HANDSHAKES_US))?;
    }
    world.on_fault(Fault::Admit(wiped))?;
    world.wait_until(HANDSHAKES_US, "the replica is readmitted", |world| {
        is_readmitted(world, wiped)
    })?;
    // Evict the readmission slot from memory, so that sending it takes longer than responding to a handshake.
    let mut client = TestSession::open(&mut world, leader);
    for number in 1..=2 {
        let decide = one_branch(&mut world, number);
        expect_committed(&mut world, &mut client, &decide)?;
    }
    require(is_rejected(&world, wiped), || {
        format!("scenario precondition failed: replica {wiped} has already learned of its readmission")
    })?;
    world.run_for(HANDSHAKES_US)?;
    converge_after(&mut world, 1_000_000)
}

/// L10: the `Hello` of a wiped data directory reaches one peer only after the log has readmitted the replica.
/// That peer contradicts the previous incarnation, which must not affect the new one.
pub(super) fn hello_from_previous_incarnation() -> CheckKind {
    let (mut world, leader, [wiped, other]) = fixture_with(17, |_| {})?;
    let late_us = 4 * HANDSHAKES_US;
    let late_at = world.now() + late_us;
    world.on_fault(Fault::StallLink(wiped, other, late_us))?;
    // Restart it before it is rejected, so that its start counter exceeds that of the lost data directory.
    // Otherwise the readmission raises the counter, which alone makes the late response stale.
    world.on_fault(Fault::StallLink(wiped, leader, HANDSHAKES_US))?;
    world.on_fault(Fault::Wipe(wiped))?;
    world.run_for(HANDSHAKES_US / 2)?;
    world.on_fault(Fault::Crash(wiped, UnsyncedWrite::Kept))?;
    world.on_fault(Fault::Start(wiped))?;
    world.wait_until(HANDSHAKES_US, "the replica is rejected", |world| {
        is_rejected(world, wiped)
    })?;
    world.run_for(HANDSHAKES_US)?;
    world.on_fault(Fault::Admit(wiped))?;
    world.wait_until(HANDSHAKES_US, "the replica learns of its readmission", |world| {
        matches!(admission(world, wiped), Some(AdmissionState::Pending { .. }))
    })?;
    world.run_until(late_at)?;
    world.wait_until(HANDSHAKES_US, "the new incarnation votes", |world| {
        is_admitted(world, wiped)
    })?;
    converge_after(&mut world, 1_000_000)
}

/// L6: a replica sends a promise to a candidate, loses its data directory and is readmitted, all without the
/// candidate's knowledge. Its new incarnation votes for a leader with a lower ballot. Only then does another
/// promise reach the candidate. Together with the old incarnation's promise, it would form a quorum of the
/// previous membership that is unaware of later decisions.
pub(super) fn promise_from_previous_incarnation() -> CheckKind {
    let candidate = ReplicaId(5);
    let (mut world, _) = started_with(WorldSetup::scripted(16, 5), 2, |config| {
        if config.replica == candidate {
            config.timing = CANDIDATE_TIMING;
        }
    })?;
    let previous = world.serving().expect("a started world has a leader");
    let others = world.replicas().into_iter();
    let others: Vec<ReplicaId> = others
        .filter(|one| ![previous, candidate].contains(one))
        .collect();
    // Connects these replicas to each other, plus at most one other pair.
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

    world.on_fault(Fault::TransferLeadership(candidate))?;
    let is_candidate = |world: &World| role(world, candidate) == Some(RoleName::Candidate);
    // Its phase 1 requests are sent once its own promise is on disk.
    let has_sent_prepare = |world: &World| is_candidate(world) && world.hosts[&candidate].is_synced();
    world.wait_until(ELECTION_US, "a candidate", has_sent_prepare)?;
    let late_at = world.now() + LATE_US;
    for one in &others {
        world.on_fault(Fault::StallLink(candidate, *one, LATE_US))?;
    }
    world.on_fault(among(&others, Some((candidate, previous))))?;
    world.run_for(5_000)?;
    world.on_fault(Fault::Wipe(previous))?;
    let mut members = [&others[..], &[previous]].concat();
    world.on_fault(among(&members, None))?;
    world.wait_until(ELECTION_US, "a leader that can readmit the replica", |world| {
        world.serving().is_some() && is_rejected(world, previous)
    })?;
    world.run_for(HANDSHAKES_US)?;
    world.on_fault(Fault::Admit(previous))?;
    world.wait_until(ELECTION_US, "the new incarnation votes", |world| {
        is_admitted(world, previous)
    })?;

    let leader = world.serving().expect("a leader readmitted the replica");
    let late = others.into_iter().find(|one| *one != leader);
    let late = late.expect("there are three other replicas");
    members.retain(|one| *one != late);
    world.on_fault(among(&members, None))?;
    let decide = one_branch(&mut world, 1);
    let mut client = TestSession::open(&mut world, leader);
    expect_committed(&mut world, &mut client, &decide)?;
    world.on_fault(among(&members, Some((candidate, late))))?;
    let ballot = |id| world.status(id).map(|status| status.ballot);
    let is_as_planned = world.now() < late_at
        && is_candidate(&world)
        && ballot(candidate) > ballot(leader)
        && decided_up_to(&world, late) < decided_up_to(&world, leader);
    require(is_as_planned, || {
        format!(
            "scenario precondition failed: replica {candidate} is {:?} in ballot {:?}, and replica \
             {leader} leads in {:?}",
            role(&world, candidate),
            ballot(candidate),
            ballot(leader)
        )
    })?;
    world.run_until(late_at + 50_000)?;
    converge_after(&mut world, 1_000_000)
}
