//! Scenarios about the outcome register: questions that come late.

use crate::checkers::{Check, Violation, require};
use crate::faults::Fault;
use crate::run::{converge_after, resource};
use crate::script::{
    Desk, ELECTION_US, abort, branch, gtid, lineage, prepared_commit, settled, settled_with,
};
use crate::store::UnsyncedWrite;
use crate::world::{Setup, World};
use synod_proto::ids::ResourceId;
use synod_proto::limits::WATERMARK_LAG_MS_DEFAULT;
use synod_proto::session::{Answer, Decision, Outcome, Refusal, Request, Response};

/// The database of a service that sleeps.
const SLEEPER: ResourceId = ResourceId([0x51; 16]);

/// A session in which the sleeper's database is attached.
fn attached(world: &mut World) -> Result<Desk, Violation> {
    let lineage = lineage(world);
    let mut desk = Desk::at_leader(world);
    let answer = desk.ask(world, |request| Request::Attach {
        request,
        lineage: Some(lineage),
        resources: vec![SLEEPER.into()],
    })?;
    require(matches!(answer, Response::Attached { .. }), || {
        format!("a service that attaches was answered {answer:?}")
    })?;
    Ok(desk)
}

/// T9: a commit that took effect everywhere is forgotten when the watermark has passed it, but not before services that
/// were cut off from the coordinator meanwhile have asked for it: they would take `Expired` for the answer. A second
/// leader must keep it, too, if the first one did not last.
pub(super) fn commit_asked_for_after_long_outage() -> Check {
    let (mut world, _) = settled(Setup::scripted(32, 3), 1)?;
    let mut desk = attached(&mut world)?;
    let (named, decide) = prepared_commit(&mut world, 1, SLEEPER);
    let gtid = decide.gtid;
    desk.decide(&mut world, &decide)?;
    let branch = branch(gtid, &named);
    world.databases.finish(SLEEPER, branch, Outcome::Committed);
    let resource = SLEEPER;
    world.ask(desk.session, Request::Acknowledge { branch, resource });
    world.run_for(1_000_000)?;

    let away = &world.replicas()[1..];
    for &id in away {
        world.on_fault(Fault::Crash(id, UnsyncedWrite::Kept))?;
    }
    world.run_for((WATERMARK_LAG_MS_DEFAULT + 60_000) * 1_000)?;
    for &id in away {
        world.on_fault(Fault::Start(id))?;
    }
    world.run_while_not(ELECTION_US, "a leader", |world| world.serving().is_some())?;
    // Other outcomes are recorded meanwhile.
    let other = abort(&world, self::gtid(&world, 2, 0));
    Desk::at_leader(&mut world).decide(&mut world, &other)?;
    world.run_for(5_000_000)?;
    world.on_fault(Fault::CrashLeader(UnsyncedWrite::Kept))?;
    world.run_while_not(ELECTION_US, "another leader", |world| world.serving().is_some())?;
    let other = abort(&world, self::gtid(&world, 3, 0));
    Desk::at_leader(&mut world).decide(&mut world, &other)?;
    let decision = Desk::at_leader(&mut world).decision(&mut world, &decide)?;
    require(decision == Decision::Committed, || {
        format!("who asks for a commit again after a long outage was answered {decision:?}")
    })?;
    converge_after(&mut world, 1_000_000)
}

/// T9: a commit with an unacknowledged branch is kept for ever, and the record is looked up before the watermark. The
/// branch sleeps until the watermark has passed its transaction, and is told Committed all the same.
pub(super) fn branch_sleeps_past_watermark() -> Check {
    let (mut world, _) = settled(Setup::scripted(31, 3), 1)?;
    let mut desk = attached(&mut world)?;
    let (named, decide) = prepared_commit(&mut world, 1, SLEEPER);
    let gtid = decide.gtid;
    let answer = desk.decide(&mut world, &decide)?;
    let is_committed = matches!(
        &answer,
        Response::Recorded {
            decision: Decision::Committed,
            ..
        } | Response::Deliver { .. }
    );
    require(is_committed, || format!("a commit was answered {answer:?}"))?;
    // A later one, which is over at once: for its sake the watermark moves.
    world.run_for(10_000)?;
    let over = self::gtid(&world, 2, 0);
    let mut other = Desk::at_leader(&mut world);
    let abort = abort(&world, over);
    other.decide(&mut world, &abort)?;
    world.close_session(desk.session);
    world.run_for((WATERMARK_LAG_MS_DEFAULT + 30_000) * 1_000)?;
    let is_passed = world.checkers.log.reference().watermark() > gtid.began_at();
    require(is_passed, || {
        "the script is out of step: the watermark has not passed".to_string()
    })?;

    let desk = attached(&mut world)?;
    let branch = branch(gtid, &named);
    let lineage = lineage(&world);
    let inquiry = Request::Inquire {
        branch,
        resource: SLEEPER,
        lineage,
        deadline: decide.deadline,
    };
    world.ask(desk.session, inquiry);
    world.run_for(500_000)?;
    let told = world.take_responses(desk.session);
    let is_answered = told.iter().any(|one| {
        matches!(one, Response::Answered { branch: asked, answer: Answer::Committed } if *asked == branch)
    });
    let is_delivered = told
        .iter()
        .any(|one| matches!(one, Response::Deliver { branch: of, .. } if *of == branch));
    require(is_answered && is_delivered, || {
        format!("a branch that comes back after the watermark was told {told:?}")
    })?;
    world.databases.finish(SLEEPER, branch, Outcome::Committed);
    let resource = SLEEPER;
    world.ask(desk.session, Request::Acknowledge { branch, resource });
    converge_after(&mut world, 1_000_000)
}

/// T6, T9, T14: a transaction that cannot commit, since the register is full, is aborted within seconds. The abort
/// needs no room, and stands when there is room again.
pub(super) fn client_at_full_register() -> Check {
    const OUTCOME_COUNT: u8 = 8;
    let (mut world, _) = settled_with(Setup::scripted(33, 3), 1, |config| {
        config.limits.register_count_max = usize::from(OUTCOME_COUNT);
    })?;
    for number in 1..=OUTCOME_COUNT {
        let abort = abort(&world, gtid(&world, number, 0));
        Desk::at_leader(&mut world).decide(&mut world, &abort)?;
    }
    world.run_for((WATERMARK_LAG_MS_DEFAULT - 15_000) * 1_000)?;

    let mut refused = Vec::new();
    for number in 100..120 {
        let (_, decide) = prepared_commit(&mut world, number, resource(0));
        let answer = Desk::at_leader(&mut world).decide(&mut world, &decide)?;
        let is_overloaded = matches!(
            &answer,
            Response::Refused {
                refusal: Refusal::Overloaded { .. },
                ..
            }
        );
        require(is_overloaded, || format!("a full register answers {answer:?}"))?;
        refused.push(decide);
        world.run_for(200_000)?;
    }
    // The last of them began just now.
    world.run_for(8_000_000)?;
    let locked_count = world.databases.prepared().count();
    require(locked_count == 0, || {
        format!("{locked_count} branches that cannot commit keep their locks")
    })?;

    let has_room = |world: &World| world.checkers.log.reference().outcomes().count() == 0;
    world.run_while_not(20_000_000, "the watermark makes room", has_room)?;
    let (_, fresh) = prepared_commit(&mut world, 121, resource(0));
    for (decide, is_to_commit) in [(&refused[19], false), (&fresh, true)] {
        let decision = Desk::at_leader(&mut world).decision(&mut world, decide)?;
        let is_so = match is_to_commit {
            true => decision == Decision::Committed,
            false => matches!(decision, Decision::Aborted(_)),
        };
        require(is_so, || {
            format!("once there is room again, a commit is answered {decision:?}")
        })?;
    }
    converge_after(&mut world, 1_000_000)
}
