//! Scenarios about a restore: only an operator settles transactions that may have had an outcome after the backup.

use crate::actors::databases::RowState;
use crate::actors::{initiator, participant};
use crate::checkers::{Check, Violation, require};
use crate::faults::Fault;
use crate::run::{converge_after, populate, resource};
use crate::script::{Desk, ELECTION_US, abort, branch, commit, gtid, named, prepare, settled};
use crate::store::{Store, UnsyncedWrite};
use crate::world::{Setup, World};
use synod_proto::ids::{BranchId, Gtid, ReplicaId, ResourceId};
use synod_proto::session::{Answer, Decision, Intervention, Outcome, Refusal, Request, Response};
use synod_proto::text::Signature;

const DAY_MS: i64 = 86_400_000;

/// The databases of a service that asks before the operator says anything, and of one that comes later.
const DATABASES: [u32; 2] = [0, 1];

fn is_held_back(answer: &Response) -> bool {
    let refusal = match answer {
        Response::Refused { refusal, .. } => refusal,
        _ => return false,
    };
    matches!(
        refusal,
        Refusal::ReadOnly { .. } | Refusal::ClocksUnconfirmed { .. }
    )
}

/// What a prepared branch is told, long after its deadline.
fn inquire(world: &mut World, branch: BranchId, resource: ResourceId) -> Result<Answer, Violation> {
    let lineage = crate::script::lineage(world);
    let desk = Desk::at_leader(world);
    let deadline = branch.gtid.began_at().plus(3_000);
    let inquiry = Request::Inquire {
        branch,
        resource,
        lineage,
        deadline,
    };
    world.ask(desk.session, inquiry);
    match desk.wait(world)? {
        Response::Answered { answer, .. } => Ok(answer),
        other => Err(Violation(format!("an inquiry is answered {other:?}"))),
    }
}

fn operator(world: &mut World, intervention: Intervention) -> Result<Response, Violation> {
    Desk::at_leader(world).ask(world, |request| Request::Intervene {
        request,
        intervention,
        signature: Signature::new("ada", "the test"),
    })
}

/// A transaction that began since the backup may have been committed. So neither its deadline nor a repeated proposal
/// settles it, before the clocks are confirmed and after that.
fn check_held_back(world: &mut World, lost: Gtid, when: &str) -> Check {
    let part = named(1, resource(DATABASES[0]));
    let decide = commit(world, lost, vec![part.clone()]);
    let answer = Desk::at_leader(world).decide(world, &decide)?;
    require(is_held_back(&answer), || {
        format!("{when}, a commit that may be a repeated one is answered {answer:?}")
    })?;
    let answer = inquire(world, branch(lost, &part), part.resource)?;
    require(answer == Answer::Undecided, || {
        format!("{when}, a branch whose outcome may be lost is told {answer:?}")
    })
}

/// A cluster goes on from a backup that is a month old, and services ask for what it has lost.
pub(super) fn restored_after_a_month() -> Check {
    let (old, _) = settled(Setup::scripted(36, 3), 2)?;
    let backup = old.checkers.log.reference().clone();
    let mut world = World::new(Setup::scripted(37, 3))?;
    world.restore(&backup, 30 * DAY_MS)?;
    world.run_while_not(ELECTION_US, "a leader", |world| world.serving().is_some())?;
    world.run_for(5_000_000)?;
    let [lost, other] = [(1, 20), (2, 21)].map(|(number, days)| gtid(&world, number, days * DAY_MS));
    check_held_back(&mut world, lost, "under clocks that nobody has confirmed")?;

    operator(&mut world, Intervention::ConfirmClocks)?;
    world.run_for(15_000_000)?;
    check_held_back(&mut world, lost, "under confirmed clocks")?;
    inquire(&mut world, branch(other, &named(1, resource(0))), resource(0))?;
    let new = abort(&world, gtid(&world, 3, 30 * DAY_MS));
    let decision = Desk::at_leader(&mut world).decision(&mut world, &new)?;
    require(matches!(decision, Decision::Aborted(_)), || {
        format!("a new transaction is answered {decision:?}")
    })?;

    let answer = operator(&mut world, Intervention::CommitLost(lost))?;
    let is_committed = matches!(
        &answer,
        Response::Recorded {
            decision: Decision::Committed,
            ..
        }
    );
    require(is_committed, || {
        format!("an operator's commit is answered {answer:?}")
    })?;
    let (early, late) = (named(1, resource(DATABASES[0])), named(2, resource(DATABASES[1])));
    let answers = [
        inquire(&mut world, branch(lost, &early), early.resource)?,
        inquire(&mut world, branch(lost, &late), late.resource)?,
    ];
    require(answers == [Answer::Committed, Answer::Undecided], || {
        format!("the branches of a commit by an operator are told {answers:?}")
    })?;

    operator(&mut world, Intervention::EndRestore)?;
    let answer = inquire(&mut world, branch(other, &named(1, resource(0))), resource(0))?;
    require(answer == Answer::Aborted, || {
        format!("once the restore has ended, what has no outcome is told {answer:?}")
    })
}

/// A replica of the lost cluster runs beside the restored ones, twice. Neither side refuses the other's directories.
pub(super) fn restored_beside_a_lost_replica() -> Check {
    let (old, _) = settled(Setup::scripted(40, 3), 2)?;
    let backup = old.checkers.log.reference().clone();
    let mut world = World::new(Setup::scripted(41, 3))?;
    world.restore(&backup, 0)?;
    let back = ReplicaId(3);
    let lost = old.hosts[&back].store.clone();
    let swap = |world: &mut World, store: &Store| {
        world.on_fault(Fault::Crash(back, UnsyncedWrite::Lost))?;
        let before = world.hosts[&back].store.clone();
        world.host(back).replace(store.clone(), None);
        world.on_fault(Fault::Start(back))?;
        Ok::<_, Violation>(before)
    };
    let restored = swap(&mut world, &lost)?;
    world.run_for(5 * ELECTION_US)?;
    let lost = swap(&mut world, &restored)?;
    world.run_while_not(ELECTION_US, "a leader", |world| world.serving().is_some())?;
    world.run_for(15_000_000)?;
    let restored = swap(&mut world, &lost)?;
    for number in 1..=2 {
        world.run_for(ELECTION_US)?;
        let new = abort(&world, gtid(&world, number, 0));
        Desk::at_leader(&mut world).decision(&mut world, &new)?;
    }
    swap(&mut world, &restored)?;
    converge_after(&mut world, ELECTION_US)
}

/// One database was told of a commit, and the cluster was lost before the other one was. The first database proves the
/// commit to the restored cluster. For a second transaction there is no proof.
pub(super) fn restored_with_proofs() -> Check {
    let (old, _) = settled(Setup::scripted(38, 3), 2)?;
    let backup = old.checkers.log.reference().clone();
    let mut world = World::new(Setup::scripted(39, 3))?;
    world.restore(&backup, 0)?;
    let [proven, unknown] = [1, 2].map(|number| gtid(&world, number, 1_000));
    // The waiting branch has voted without a proof, since neither an inquiry nor an operator's commit names one.
    let (told, waiting) = (named(1, resource(DATABASES[0])), named(2, resource(DATABASES[1])));
    for (gtid, part) in [(proven, &told), (proven, &waiting), (unknown, &waiting)] {
        prepare(&mut world, gtid, part);
    }
    let committed = branch(proven, &told);
    world
        .databases
        .finish(told.resource, committed, Outcome::Committed);
    // That commit was the lost cluster's: the checkers must not compare it with the new log.
    let _before = world.databases.take_effects();
    let habits = initiator::Habits::single();
    populate(&mut world, (2, participant::Habits::PLAIN), (0, &habits));
    world.run_while_not(ELECTION_US, "a leader", |world| world.serving().is_some())?;
    world.run_for(15_000_000)?;

    let end = Intervention::EndRestore;
    let answer = operator(&mut world, end)?;
    // Were it not refused, the checkers would see what becomes of the branch.
    world.run_for(3_000_000)?;
    require(matches!(answer, Response::Refused { .. }), || {
        format!("the end of a restore that would abort a commit is answered {answer:?}")
    })?;
    operator(&mut world, Intervention::CommitLost(proven))?;
    // The end of the restore moves the watermark past all that may be lost: by now, the log's time is beyond that.
    world.run_for(700_000_000)?;
    operator(&mut world, end)?;
    let states = |world: &World| {
        [proven, unknown].map(|gtid| {
            let state = world.databases.state(waiting.resource, branch(gtid, &waiting));
            state.unwrap_or(RowState::Prepared)
        })
    };
    world.run_while_not(ELECTION_US, "the branches are told", |world| {
        !states(world).contains(&RowState::Prepared)
    })?;
    let states = states(&world);
    require(states == [RowState::Committed, RowState::Aborted], || {
        format!("what is proven and what is not has become {states:?}")
    })
}
