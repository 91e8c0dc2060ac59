//! Scenarios with wall clocks that are temporarily ahead.

use crate::checkers::{CheckKind, require};
use crate::clocks::true_wall;
use crate::disk_model::UnsyncedWrite;
use crate::faults::Fault;
use crate::run::converge_after;
use crate::script::{ELECTION_US, TestSession, abort, gtid, started};
use crate::world::{World, WorldSetup};
use synod_proto::ids::{LeaseId, ReplicaId};
use synod_proto::locks::{LeaseGrant, LockCommand, LockServiceRequest, LockServiceResponse};
use synod_proto::session::{Decision, OperatorAction, Rejection, SessionRequest, SessionResponse};
use synod_proto::text::AuditInfo;

const YEAR_MS: i64 = 365 * 86_400_000;
const HOUR_MS: i64 = 3_600_000;

/// Returns a majority: all replicas except the last. It includes the leader, which is the first.
fn majority(world: &World) -> Vec<ReplicaId> {
    let mut replicas = world.replicas();
    replicas.pop();
    replicas
}

/// Sets the wall clocks of a majority ahead of the true time.
fn skew_majority(world: &mut World, ahead_ms: i64) -> CheckKind {
    let majority = majority(world);
    majority
        .into_iter()
        .try_for_each(|id| world.on_fault(Fault::WallClock(id, ahead_ms)))
}

/// Checks that a transaction that begins at the true current time gets the proposed outcome.
fn decide_now(world: &mut World, number: u8, when: &str) -> CheckKind {
    let decide = abort(world, gtid(world, number, 0));
    let decision = TestSession::at_leader(world).decision(world, &decide)?;
    require(matches!(decision, Decision::Aborted(_)), || {
        format!("{when}, a new transaction got the response {decision:?}")
    })
}

/// T14: while the replicas are running, a majority's clocks can be temporarily ahead without moving log time
/// or the watermark. After a restart with such clocks, the replicas do not trust them until an operator
/// confirms them.
pub(super) fn clocks_temporarily_ahead() -> CheckKind {
    let (mut world, _) = started(WorldSetup::scripted(34, 3), 1)?;
    decide_now(&mut world, 1, "initially")?;
    for (ahead_ms, seconds) in [(YEAR_MS, 2), (HOUR_MS, 1_500)] {
        skew_majority(&mut world, ahead_ms)?;
        for number in 0..10 {
            world.run_for(seconds * 100_000)?;
            decide_now(&mut world, 10 + number, "while a majority's clocks are ahead")?;
        }
        skew_majority(&mut world, 0)?;
        world.run_for(1_000_000)?;
        decide_now(&mut world, 30, "after the clocks are corrected")?;
    }

    skew_majority(&mut world, YEAR_MS)?;
    for id in world.replicas() {
        world.on_fault(Fault::Crash(id, UnsyncedWrite::Kept))?;
    }
    // The last replica, whose clock is correct, stays down; otherwise it would vote and might become leader.
    for id in majority(&world) {
        world.on_fault(Fault::Start(id))?;
    }
    world.wait_until(ELECTION_US, "a leader", |world| world.serving().is_some())?;
    world.run_for(1_000_000)?;
    let ahead = abort(&world, gtid(&world, 40, YEAR_MS));
    let mut client = TestSession::at_leader(&mut world);
    let reply = client.decide(&mut world, &ahead)?;
    let is_unconfirmed = matches!(
        &reply,
        SessionResponse::Rejected {
            rejection: Rejection::ClocksUnconfirmed { .. },
            ..
        }
    );
    require(is_unconfirmed, || {
        format!("clocks that are a year ahead were trusted: {reply:?}")
    })?;
    skew_majority(&mut world, 0)?;
    world.run_for(1_000_000)?;
    decide_now(&mut world, 41, "after a restart with wrong clocks")?;

    // If the clocks had been correct, an operator would have confirmed them.
    confirm(&mut world)?;
    converge_after(&mut world, 1_000_000)
}

fn confirm(world: &mut World) -> CheckKind {
    let confirmed = TestSession::at_leader(world).call(world, |request| SessionRequest::Intervene {
        request,
        action: OperatorAction::ConfirmClocks,
        audit_info: AuditInfo::new("ada", "the test"),
    })?;
    let is_expected = matches!(
        &confirmed,
        SessionResponse::Recorded {
            decision: Decision::Done,
            ..
        }
    );
    require(is_expected, || {
        format!("an operator's confirmation got the response {confirmed:?}")
    })
}

/// T14: an operator confirmed clocks that were a year ahead, and log time followed them. Once the clocks are
/// corrected, an operator can set log time back, and the coordinator continues normally.
pub(super) fn log_time_set_back() -> CheckKind {
    let (mut world, _) = started(WorldSetup::scripted(35, 3), 1)?;
    skew_majority(&mut world, YEAR_MS)?;
    for id in world.replicas() {
        world.on_fault(Fault::Crash(id, UnsyncedWrite::Kept))?;
    }
    for id in majority(&world) {
        world.on_fault(Fault::Start(id))?;
    }
    world.wait_until(ELECTION_US, "a leader", |world| world.serving().is_some())?;
    confirm(&mut world)?;
    let ahead = |world: &World| {
        let known = world.checkers.log.reference().watermark();
        known > true_wall(world.now()).plus(1_000_000)
    };
    // Initially the watermark advances only with elapsed time.
    for number in 0..200 {
        world.run_for(10_000_000)?;
        let decide = abort(&world, gtid(&world, number, YEAR_MS));
        TestSession::at_leader(&mut world).decide(&mut world, &decide)?;
        if ahead(&world) {
            break;
        }
    }
    require(ahead(&world), || "log time did not follow the clocks".to_string())?;
    skew_majority(&mut world, 0)?;
    world.run_for(1_000_000)?;
    let now = abort(&world, gtid(&world, 201, 0));
    let decision = TestSession::at_leader(&mut world).decision(&mut world, &now)?;
    require(decision == Decision::Expired, || {
        format!("a new transaction should be below the watermark, but got {decision:?}")
    })?;
    confirm(&mut world)?;
    world.run_for(1_000_000)?;
    decide_now(&mut world, 202, "after log time is set back")?;
    require(!ahead(&world), || "log time did not stay set back".to_string())?;
    converge_after(&mut world, 1_000_000)
}

/// I5: a lease lasts exactly as long as its holder was promised, regardless of the leader's wall clock.
pub(super) fn lease_during_clock_jump() -> CheckKind {
    let (mut world, _) = started(WorldSetup::scripted(38, 3), 1)?;
    let leader = world.serving().expect("a started world has a leader");
    let mut client = TestSession::open(&mut world, leader);
    let mut expect = |world: &mut World, lock_request: LockServiceRequest, expected: LockServiceResponse| {
        let body = client.call(world, |request| SessionRequest::Locks {
            request,
            body: lock_request,
        })?;
        let is_so = matches!(&body, SessionResponse::Locks { body, .. } if *body == expected);
        require(is_so, || {
            format!("the lease holder received {body:?}, expected {expected:?}")
        })
    };
    let lease = LeaseId([1; 16]);
    let grant = LeaseGrant {
        lease,
        ttl_ms: 10_000,
        lock_delay_ms: 0,
        holder: "the test".to_string(),
        owner: None,
    };
    expect(
        &mut world,
        LockServiceRequest::Command(LockCommand::Grant(grant)),
        LockServiceResponse::Done,
    )?;
    world.on_fault(Fault::WallClock(leader, HOUR_MS))?;
    world.run_for(5_000_000)?;
    let kept = LockServiceResponse::Renewed {
        force_released: Vec::new(),
    };
    expect(&mut world, LockServiceRequest::KeepAlive(lease), kept)?;
    world.on_fault(Fault::WallClock(leader, 0))?;
    world.run_for(11_000_000)?;
    expect(
        &mut world,
        LockServiceRequest::KeepAlive(lease),
        LockServiceResponse::LeaseEnded,
    )?;
    converge_after(&mut world, 1_000_000)
}
