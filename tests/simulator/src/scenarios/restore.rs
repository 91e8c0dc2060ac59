//! Restore scenarios: only an operator can resolve transactions that may have been decided after the backup.

use crate::actors::databases::RowState;
use crate::actors::participant::{ParticipantProfile, ScriptedParticipant};
use crate::actors::{SessionTransport, initiator, participant};
use crate::checkers::authorization::AuthorizationChecker;
use crate::checkers::{CheckKind, Violation, require};
use crate::disk_model::{DiskModel, UnsyncedWrite};
use crate::faults::Fault;
use crate::identities::{intruder, service_of, successor};
use crate::run::{converge_after, populate, resource};
use crate::script::{
    ELECTION_US, TestSession, abort, branch, commit, gtid, named, prepare, propose, start, started,
};
use crate::world::{World, WorldSetup};
use synod_proto::auth::Role;
use synod_proto::command::Proposal;
use synod_proto::ids::{BranchId, Gtid, ReplicaId, RequestId, ResourceId};
use synod_proto::session::{
    AbortCause, AbortKind, Decision, InDoubtState, InquiryResult, OperatorAction, Outcome, Rejection,
    SessionRequest, SessionResponse,
};
use synod_proto::text::AuditInfo;

const DAY_MS: i64 = 86_400_000;

/// The databases of a service that inquires before the operator intervenes, and of one that inquires
/// afterwards.
const DATABASES: [u32; 2] = [0, 1];

fn is_held_back(reply: &SessionResponse) -> bool {
    let rejection = match reply {
        SessionResponse::Rejected { rejection, .. } => rejection,
        _ => return false,
    };
    matches!(
        rejection,
        Rejection::ReadOnly { .. } | Rejection::ClocksUnconfirmed { .. }
    )
}

/// Sends an inquiry for a prepared branch long after its deadline, and returns the response.
fn inquire(world: &mut World, branch: BranchId, resource: ResourceId) -> Result<InquiryResult, Violation> {
    let cluster_id = crate::script::cluster_id(world);
    let client = TestSession::at_leader(world);
    let deadline = branch.gtid.began_at().plus(3_000);
    let inquiry = SessionRequest::Inquire {
        branch,
        resource,
        cluster_id,
        deadline,
    };
    world.send_request(client.session, inquiry);
    match client.wait(world)? {
        SessionResponse::InquiryResponse { result, .. } => Ok(result),
        other => Err(Violation(format!("an inquiry got the response {other:?}"))),
    }
}

pub(super) fn operator(world: &mut World, action: OperatorAction) -> Result<SessionResponse, Violation> {
    TestSession::at_leader(world).call(world, |request| SessionRequest::Intervene {
        request,
        action,
        audit_info: AuditInfo::new("ada", "the test"),
    })
}

/// Does what `synod txn resolve --abort` does.
pub(super) fn operator_abort(world: &mut World, gtid: Gtid) -> Result<SessionResponse, Violation> {
    let proposal = Proposal::Abort {
        cause: AbortCause::new(AbortKind::Operator, "ada: the test"),
        branches: Vec::new(),
    };
    let decide = propose(world, gtid, proposal);
    TestSession::at_leader(world).decide(world, &decide)
}

fn check_abort_rejected(world: &mut World, committed: Gtid, when: &str) -> CheckKind {
    let reply = operator_abort(world, committed)?;
    require(matches!(reply, SessionResponse::Rejected { .. }), || {
        format!("{when}, an operator's abort of a committed transaction got the response {reply:?}")
    })
}

/// A transaction that began after the backup may have been committed. Checks that neither its deadline nor a
/// retried proposal decides it, whether or not the clocks are confirmed.
fn check_held_back(world: &mut World, lost: Gtid, when: &str) -> CheckKind {
    let part = named(1, resource(DATABASES[0]));
    let decide = commit(world, lost, vec![part.clone()]);
    let reply = TestSession::at_leader(world).decide(world, &decide)?;
    require(is_held_back(&reply), || {
        format!("{when}, a commit request that may be a retry got the response {reply:?}")
    })?;
    let reply = inquire(world, branch(lost, &part), part.resource)?;
    require(reply == InquiryResult::Undecided, || {
        format!("{when}, a branch whose outcome may be lost received {reply:?}")
    })
}

/// A cluster is restored from a month-old backup, and services ask for outcomes that it has lost.
pub(super) fn restored_after_a_month() -> CheckKind {
    let (old, _) = started(WorldSetup::scripted(36, 3), 2)?;
    let backup = old.checkers.log.reference().clone();
    let mut world = World::new(WorldSetup::scripted(37, 3))?;
    world.restore(&backup, 30 * DAY_MS)?;
    world.wait_until(ELECTION_US, "a leader", |world| world.serving().is_some())?;
    world.run_for(5_000_000)?;
    let [lost, other] = [(1, 20), (2, 21)].map(|(number, days)| gtid(&world, number, days * DAY_MS));
    check_held_back(&mut world, lost, "with unconfirmed clocks")?;

    operator(&mut world, OperatorAction::ConfirmClocks)?;
    world.run_for(15_000_000)?;
    check_held_back(&mut world, lost, "with confirmed clocks")?;
    inquire(&mut world, branch(other, &named(1, resource(0))), resource(0))?;
    let new = abort(&world, gtid(&world, 3, 30 * DAY_MS));
    let decision = TestSession::at_leader(&mut world).decision(&mut world, &new)?;
    require(matches!(decision, Decision::Aborted(_)), || {
        format!("a new transaction got the response {decision:?}")
    })?;

    let reply = operator(&mut world, OperatorAction::CommitLost(lost))?;
    let is_committed = matches!(
        &reply,
        SessionResponse::Recorded {
            decision: Decision::Committed,
            ..
        }
    );
    require(is_committed, || {
        format!("an operator's commit got the response {reply:?}")
    })?;
    let (early, late) = (named(1, resource(DATABASES[0])), named(2, resource(DATABASES[1])));
    let replies = [
        inquire(&mut world, branch(lost, &early), early.resource)?,
        inquire(&mut world, branch(lost, &late), late.resource)?,
    ];
    require(
        replies == [InquiryResult::Committed, InquiryResult::Undecided],
        || format!("the branches of an operator's commit received {replies:?}"),
    )?;

    operator(&mut world, OperatorAction::EndRestore)?;
    let reply = inquire(&mut world, branch(other, &named(1, resource(0))), resource(0))?;
    require(reply == InquiryResult::Aborted, || {
        format!("after restore recovery ended, a branch without an outcome received {reply:?}")
    })
}

/// A replica of the lost cluster runs alongside the restored replicas, twice. Neither side rejects the
/// other's data directories.
pub(super) fn restored_with_stale_replica() -> CheckKind {
    let (old, _) = started(WorldSetup::scripted(40, 3), 2)?;
    let backup = old.checkers.log.reference().clone();
    let mut world = World::new(WorldSetup::scripted(41, 3))?;
    world.restore(&backup, 0)?;
    let back = ReplicaId(3);
    let lost = old.hosts[&back].store.clone();
    let swap = |world: &mut World, store: &DiskModel| {
        world.on_fault(Fault::Crash(back, UnsyncedWrite::Lost))?;
        let before = world.hosts[&back].store.clone();
        world.host(back).replace(store.clone(), None);
        world.on_fault(Fault::Start(back))?;
        Ok::<_, Violation>(before)
    };
    let restored = swap(&mut world, &lost)?;
    world.run_for(5 * ELECTION_US)?;
    let lost = swap(&mut world, &restored)?;
    world.wait_until(ELECTION_US, "a leader", |world| world.serving().is_some())?;
    world.run_for(15_000_000)?;
    let restored = swap(&mut world, &lost)?;
    for number in 1..=2 {
        world.run_for(ELECTION_US)?;
        let new = abort(&world, gtid(&world, number, 0));
        TestSession::at_leader(&mut world).decision(&mut world, &new)?;
    }
    swap(&mut world, &restored)?;
    converge_after(&mut world, ELECTION_US)
}

/// A commit was delivered to one database, and the cluster was lost before it reached the other. The first
/// database proves the commit to the restored cluster. Two other transactions have no proof of commit.
pub(super) fn restored_with_proofs() -> CheckKind {
    let (old, _) = started(WorldSetup::scripted(38, 3), 2)?;
    let backup = old.checkers.log.reference().clone();
    let mut world = World::new(WorldSetup::scripted(39, 3))?;
    world.restore(&backup, 0)?;
    let [proven, unknown, unwanted] = [1, 2, 3].map(|number| gtid(&world, number, 1_000));
    let (delivered, waiting) = (named(1, resource(DATABASES[0])), named(2, resource(DATABASES[1])));
    for (gtid, part) in [(proven, &delivered), (proven, &waiting), (unknown, &waiting)] {
        prepare(&mut world, gtid, part);
    }
    let committed = branch(proven, &delivered);
    world
        .databases
        .finish(delivered.resource, committed, Outcome::Committed);
    // That commit belongs to the lost cluster, so the checkers must not compare it with the new log.
    let _before = world.databases.take_effects();
    let profile = initiator::InitiatorProfile::single();
    populate(
        &mut world,
        (2, participant::ParticipantProfile::PLAIN),
        (0, &profile),
    );
    world.wait_until(ELECTION_US, "a leader", |world| world.serving().is_some())?;
    check_abort_rejected(&mut world, proven, "before any database has reported")?;
    world.run_for(15_000_000)?;
    check_abort_rejected(&mut world, proven, "after the proof")?;

    // Only the leader knows the proofs, so its successor must collect them again.
    let leader = world.serving().expect("a leader is serving");
    world.on_fault(Fault::Crash(leader, UnsyncedWrite::Lost))?;
    world.wait_until(ELECTION_US, "a new leader", |world| world.serving().is_some())?;
    check_abort_rejected(&mut world, proven, "right after a failover")?;
    world.on_fault(Fault::Start(leader))?;
    world.run_for(15_000_000)?;
    check_abort_rejected(&mut world, proven, "after the second proof")?;

    let reply = operator(&mut world, OperatorAction::EndRestore)?;
    // If the request was not rejected, this lets the checkers see the effect on the branch.
    world.run_for(3_000_000)?;
    require(matches!(reply, SessionResponse::Rejected { .. }), || {
        format!(
            "ending restore recovery, which would abort a committed transaction, got the response \
             {reply:?}"
        )
    })?;
    operator(&mut world, OperatorAction::CommitLost(proven))?;
    let reply = operator_abort(&mut world, unwanted)?;
    require(matches!(reply, SessionResponse::Recorded { .. }), || {
        format!("an operator's abort of a transaction without a proof got the response {reply:?}")
    })?;
    // Ending restore recovery moves the watermark past every transaction that may be lost; wait until log
    // time is beyond that.
    world.run_for(700_000_000)?;
    operator(&mut world, OperatorAction::EndRestore)?;
    let states = |world: &World| {
        [proven, unknown].map(|gtid| {
            let state = world.databases.state(waiting.resource, branch(gtid, &waiting));
            state.unwrap_or(RowState::Prepared)
        })
    };
    world.wait_until(ELECTION_US, "the branches receive their outcomes", |world| {
        !states(world).contains(&RowState::Prepared)
    })?;
    let states = states(&world);
    require(states == [RowState::Committed, RowState::Aborted], || {
        format!("the proven and the unproven transaction ended as {states:?}")
    })
}

/// T20: owners survive a restore. One database never reports its commit markers, and an intruder can neither
/// take its place, nor report for it, nor prove a commit, nor end the restore.
pub(super) fn restored_with_intruder() -> CheckKind {
    let mut old = World::new(WorldSetup::scripted(42, 3))?;
    old.authenticate(AuthorizationChecker::default());
    // Once the world is healed, the intruder no longer races first attaches.
    old.heal()?;
    let (old, _) = start(old, 2)?;
    let mut world = World::new(WorldSetup::scripted(43, 3))?;
    world.restore(old.checkers.log.reference(), 0)?;
    world.authenticate(old.authorization().restored());
    let [reporting, silent] = DATABASES.map(resource);
    let lost = gtid(&world, 1, 1_000);
    prepare(&mut world, lost, &named(1, reporting));
    let participant =
        |resource| ScriptedParticipant::new(resource, world.replicas(), ParticipantProfile::PLAIN);
    let services = [
        participant(reporting),
        participant(reporting).with_subject(successor()),
        participant(silent).with_subject(intruder(Role::Service)),
    ];
    for service in services {
        world.add_actor(service);
    }
    world.wait_until(ELECTION_US, "a leader", |world| world.serving().is_some())?;
    let leader = world.serving().expect("a leader is serving");
    let session = world.open_session_as(leader, service_of(silent), SessionTransport::Stream);
    let attach = SessionRequest::Attach {
        request: RequestId(1),
        cluster_id: None,
        resources: vec![silent.into()],
        instance: None,
        for_recovery: false,
    };
    world.send_request(session, attach);
    world.run_for(40_000_000)?;

    let reply = TestSession::of_operator(&mut world, leader).call(&mut world, |request| {
        SessionRequest::ListInDoubt {
            request,
            after: None,
            max_count: 10,
        }
    })?;
    let SessionResponse::ListedInDoubt { page, .. } = &reply else {
        return Err(Violation(format!("a listing got the response {reply:?}")));
    };
    let mut unreported = page.restore.iter().flat_map(|restore| &restore.unreported);
    let is_awaited = unreported.any(|one| one.database.id == silent);
    let is_unproven = matches!(&page.transactions[..], [one]
        if matches!(&one.state, InDoubtState::Undecided { committed, .. } if committed.is_empty()));
    require(is_awaited && is_unproven, || {
        format!("the intruder changed the state of the restore: {page:?}")
    })
}
