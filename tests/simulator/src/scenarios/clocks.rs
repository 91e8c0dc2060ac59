//! Scenarios about time: clocks that were ahead once.

use crate::checkers::{Check, require};
use crate::clocks::true_wall;
use crate::faults::Fault;
use crate::run::converge_after;
use crate::script::{Desk, ELECTION_US, abort, gtid, settled};
use crate::store::UnsyncedWrite;
use crate::world::{Setup, World};
use synod_proto::ids::{LeaseId, ReplicaId};
use synod_proto::locks::{Answer, Ask, Change, Grant};
use synod_proto::session::{Decision, Intervention, Refusal, Request, Response};
use synod_proto::text::Signature;

const YEAR_MS: i64 = 365 * 86_400_000;
const HOUR_MS: i64 = 3_600_000;

/// All replicas but the last, and so the leader, which is the first.
fn most(world: &World) -> Vec<ReplicaId> {
    let mut replicas = world.replicas();
    replicas.pop();
    replicas
}

/// Most clocks show so much more than the truth.
fn set_most(world: &mut World, ahead_ms: i64) -> Check {
    let most = most(world);
    most.into_iter()
        .try_for_each(|id| world.on_fault(Fault::WallClock(id, ahead_ms)))
}

/// A transaction that begins now, by the true clock, gets the outcome that is proposed.
fn decide_now(world: &mut World, number: u8, when: &str) -> Check {
    let decide = abort(world, gtid(world, number, 0));
    let decision = Desk::at_leader(world).decision(world, &decide)?;
    require(matches!(decision, Decision::Aborted(_)), || {
        format!("{when}, a new transaction is answered {decision:?}")
    })
}

/// T14: while the replicas run, most clocks may be ahead for a while: that moves neither the log's time nor its
/// watermark. After a start under such clocks, the replicas do not believe them until an operator confirms them.
pub(super) fn clocks_ahead_for_a_moment() -> Check {
    let (mut world, _) = settled(Setup::scripted(34, 3), 1)?;
    decide_now(&mut world, 1, "at first")?;
    for (ahead_ms, seconds) in [(YEAR_MS, 2), (HOUR_MS, 1_500)] {
        set_most(&mut world, ahead_ms)?;
        for number in 0..10 {
            world.run_for(seconds * 100_000)?;
            decide_now(&mut world, 10 + number, "while most clocks are ahead")?;
        }
        set_most(&mut world, 0)?;
        world.run_for(1_000_000)?;
        decide_now(&mut world, 30, "when the clocks are right again")?;
    }

    set_most(&mut world, YEAR_MS)?;
    for id in world.replicas() {
        world.on_fault(Fault::Crash(id, UnsyncedWrite::Kept))?;
    }
    // The last replica, whose clock is right, stays down: it would vote, and perhaps lead.
    for id in most(&world) {
        world.on_fault(Fault::Start(id))?;
    }
    world.run_while_not(ELECTION_US, "a leader", |world| world.serving().is_some())?;
    world.run_for(1_000_000)?;
    let ahead = abort(&world, gtid(&world, 40, YEAR_MS));
    let mut desk = Desk::at_leader(&mut world);
    let answer = desk.decide(&mut world, &ahead)?;
    let is_unconfirmed = matches!(
        &answer,
        Response::Refused {
            refusal: Refusal::ClocksUnconfirmed { .. },
            ..
        }
    );
    require(is_unconfirmed, || {
        format!("clocks that are a year ahead are believed: {answer:?}")
    })?;
    set_most(&mut world, 0)?;
    world.run_for(1_000_000)?;
    decide_now(&mut world, 41, "after a start under wrong clocks")?;

    // If the clocks had been right, an operator would have confirmed them.
    confirm(&mut world)?;
    converge_after(&mut world, 1_000_000)
}

fn confirm(world: &mut World) -> Check {
    let confirmed = Desk::at_leader(world).ask(world, |request| Request::Intervene {
        request,
        intervention: Intervention::ConfirmClocks,
        signature: Signature::new("ada", "the test"),
    })?;
    let is_settled = matches!(
        &confirmed,
        Response::Recorded {
            decision: Decision::Done,
            ..
        }
    );
    require(is_settled, || {
        format!("an operator's word is answered {confirmed:?}")
    })
}

/// T14: an operator has confirmed clocks that were a year ahead, and the log's time followed them. Once the clocks are
/// right, an operator can set the log's time back, and the coordinator goes on as before.
pub(super) fn log_set_back() -> Check {
    let (mut world, _) = settled(Setup::scripted(35, 3), 1)?;
    set_most(&mut world, YEAR_MS)?;
    for id in world.replicas() {
        world.on_fault(Fault::Crash(id, UnsyncedWrite::Kept))?;
    }
    for id in most(&world) {
        world.on_fault(Fault::Start(id))?;
    }
    world.run_while_not(ELECTION_US, "a leader", |world| world.serving().is_some())?;
    confirm(&mut world)?;
    let ahead = |world: &World| {
        let known = world.checkers.log.reference().watermark();
        known > true_wall(world.now()).plus(1_000_000)
    };
    // The watermark goes on as time passes at first.
    for number in 0..200 {
        world.run_for(10_000_000)?;
        let decide = abort(&world, gtid(&world, number, YEAR_MS));
        Desk::at_leader(&mut world).decide(&mut world, &decide)?;
        if ahead(&world) {
            break;
        }
    }
    require(ahead(&world), || "the log went with the clocks".to_string())?;
    set_most(&mut world, 0)?;
    world.run_for(1_000_000)?;
    let now = abort(&world, gtid(&world, 201, 0));
    let decision = Desk::at_leader(&mut world).decision(&mut world, &now)?;
    require(decision == Decision::Expired, || {
        format!("what begins now is too old for the log: {decision:?}")
    })?;
    confirm(&mut world)?;
    world.run_for(1_000_000)?;
    decide_now(&mut world, 202, "once the log's time is set back")?;
    require(!ahead(&world), || "and stays so".to_string())?;
    converge_after(&mut world, 1_000_000)
}

/// I5: a lease lives as long as its holder was promised, and no longer, whatever the leader's wall clock shows.
pub(super) fn lease_under_leaping_clock() -> Check {
    let (mut world, _) = settled(Setup::scripted(38, 3), 1)?;
    let leader = world.serving().expect("a settled world has a leader");
    let mut desk = Desk::open(&mut world, leader);
    let mut expect = |world: &mut World, ask: Ask, expected: Answer| {
        let answer = desk.ask(world, |request| Request::Locks { request, ask })?;
        let is_so = matches!(&answer, Response::Locks { answer, .. } if *answer == expected);
        require(is_so, || {
            format!("the holder of a lease is told {answer:?}, and not {expected:?}")
        })
    };
    let lease = LeaseId([1; 16]);
    let grant = Grant {
        lease,
        ttl_ms: 10_000,
        lock_delay_ms: 0,
        holder: "the test".to_string(),
    };
    expect(&mut world, Ask::Change(Change::Grant(grant)), Answer::Done)?;
    world.on_fault(Fault::WallClock(leader, HOUR_MS))?;
    world.run_for(5_000_000)?;
    let kept = Answer::Kept { taken: Vec::new() };
    expect(&mut world, Ask::KeepAlive(lease), kept)?;
    world.on_fault(Fault::WallClock(leader, 0))?;
    world.run_for(11_000_000)?;
    expect(&mut world, Ask::KeepAlive(lease), Answer::LeaseOver)?;
    converge_after(&mut world, 1_000_000)
}
