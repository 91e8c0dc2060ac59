//! Outcome table scenarios: requests and inquiries that arrive late.

use crate::checkers::{CheckKind, Violation, require};
use crate::disk_model::UnsyncedWrite;
use crate::faults::Fault;
use crate::run::{converge_after, resource};
use crate::script::{
    ELECTION_US, TestSession, abort, branch, cluster_id, gtid, prepared_commit, started, started_with,
};
use crate::world::{World, WorldSetup};
use synod_proto::ids::{Gtid, ResourceId};
use synod_proto::limits::DEFAULT_WATERMARK_LAG_MS;
use synod_proto::session::{Decision, InquiryResult, Outcome, Rejection, SessionRequest, SessionResponse};

/// The database of a service that is unavailable for a long time.
const ABSENT_RESOURCE: ResourceId = ResourceId([0x51; 16]);

/// Opens a session and attaches that database.
fn attached(world: &mut World) -> Result<TestSession, Violation> {
    let cluster_id = cluster_id(world);
    let mut client = TestSession::at_leader(world);
    let reply = client.call(world, |request| SessionRequest::Attach {
        request,
        cluster_id: Some(cluster_id),
        instance: None,
        resources: vec![ABSENT_RESOURCE.into()],
        for_recovery: false,
    })?;
    require(matches!(reply, SessionResponse::Attached { .. }), || {
        format!("an attach request got the response {reply:?}")
    })?;
    Ok(client)
}

/// Runs until the watermark has passed a transaction, and the finished records of its age have been dropped.
fn run_until_expired(world: &mut World, gtid: Gtid) -> CheckKind {
    // Records are dropped in batches, some time after the watermark has passed them. This later one shows when.
    world.run_for(10_000)?;
    let later = self::gtid(world, 2, 0);
    let abort = abort(world, later);
    TestSession::at_leader(world).decide(world, &abort)?;
    world.run_for((DEFAULT_WATERMARK_LAG_MS + 30_000) * 1_000)?;
    let machine = world.checkers.log.reference();
    let is_expired = machine.watermark() > gtid.began_at() && machine.outcomes().record(later).is_none();
    require(is_expired, || {
        "scenario precondition failed: the watermark has not passed the transaction".to_string()
    })
}

/// T9: a fully delivered commit is discarded once the watermark passes it, but not before services that were
/// cut off from the coordinator have had time to ask for it; they would otherwise get `Expired`. If the first
/// leader fails early, its successor must keep the commit too.
pub(super) fn commit_retried_after_long_outage() -> CheckKind {
    let (mut world, _) = started(WorldSetup::scripted(32, 3), 1)?;
    let mut client = attached(&mut world)?;
    let (named, decide) = prepared_commit(&mut world, 1, ABSENT_RESOURCE);
    let gtid = decide.gtid;
    client.decide(&mut world, &decide)?;
    let branch = branch(gtid, &named);
    world
        .databases
        .finish(ABSENT_RESOURCE, branch, Outcome::Committed);
    let resource = ABSENT_RESOURCE;
    world.send_request(client.session, SessionRequest::Acknowledge { branch, resource });
    world.run_for(1_000_000)?;

    let unavailable = &world.replicas()[1..];
    for &id in unavailable {
        world.on_fault(Fault::Crash(id, UnsyncedWrite::Kept))?;
    }
    world.run_for((DEFAULT_WATERMARK_LAG_MS + 60_000) * 1_000)?;
    for &id in unavailable {
        world.on_fault(Fault::Start(id))?;
    }
    world.wait_until(ELECTION_US, "a leader", |world| world.serving().is_some())?;
    // Other outcomes are recorded in the meantime.
    let other = abort(&world, self::gtid(&world, 2, 0));
    TestSession::at_leader(&mut world).decide(&mut world, &other)?;
    world.run_for(5_000_000)?;
    world.on_fault(Fault::CrashLeader(UnsyncedWrite::Kept))?;
    world.wait_until(ELECTION_US, "a new leader", |world| world.serving().is_some())?;
    let other = abort(&world, self::gtid(&world, 3, 0));
    TestSession::at_leader(&mut world).decide(&mut world, &other)?;
    let decision = TestSession::at_leader(&mut world).decision(&mut world, &decide)?;
    require(decision == Decision::Committed, || {
        format!("a commit request retried after a long outage got the response {decision:?}")
    })?;
    converge_after(&mut world, 1_000_000)
}

/// T9: a commit with an unacknowledged branch is kept forever, and the record is looked up before the
/// watermark is checked. The branch is unavailable until the watermark has passed its transaction, and still
/// receives `Committed`.
pub(super) fn branch_returns_after_watermark() -> CheckKind {
    let (mut world, _) = started(WorldSetup::scripted(31, 3), 1)?;
    let mut client = attached(&mut world)?;
    let (named, decide) = prepared_commit(&mut world, 1, ABSENT_RESOURCE);
    let gtid = decide.gtid;
    let reply = client.decide(&mut world, &decide)?;
    let is_committed = matches!(
        &reply,
        SessionResponse::Recorded {
            decision: Decision::Committed,
            ..
        } | SessionResponse::Deliver { .. }
    );
    require(is_committed, || {
        format!("a commit request got the response {reply:?}")
    })?;
    world.close_session(client.session);
    run_until_expired(&mut world, gtid)?;

    let client = attached(&mut world)?;
    let branch = branch(gtid, &named);
    let cluster_id = cluster_id(&world);
    let inquiry = SessionRequest::Inquire {
        branch,
        resource: ABSENT_RESOURCE,
        cluster_id,
        deadline: decide.deadline,
    };
    world.send_request(client.session, inquiry);
    world.run_for(500_000)?;
    let responses = world.take_responses(client.session);
    let has_response = responses.iter().any(|one| {
        matches!(one, SessionResponse::InquiryResponse { branch: inquired, result: InquiryResult::Committed } if *inquired == branch)
    });
    let is_delivered = responses
        .iter()
        .any(|one| matches!(one, SessionResponse::Deliver { branch: of, .. } if *of == branch));
    require(has_response && is_delivered, || {
        format!("a branch that returned after the watermark had passed received {responses:?}")
    })?;
    world
        .databases
        .finish(ABSENT_RESOURCE, branch, Outcome::Committed);
    let resource = ABSENT_RESOURCE;
    world.send_request(client.session, SessionRequest::Acknowledge { branch, resource });
    converge_after(&mut world, 1_000_000)
}

/// T9: an initiator requests the commit after the record of its transaction's abort has been dropped. A branch may have
/// rolled back, so the transaction cannot get a new outcome.
pub(super) fn commit_requested_after_watermark() -> CheckKind {
    let (mut world, _) = started(WorldSetup::scripted(34, 3), 1)?;
    let (_, decide) = prepared_commit(&mut world, 1, resource(0));
    let abort = abort(&world, decide.gtid);
    TestSession::at_leader(&mut world).decide(&mut world, &abort)?;
    run_until_expired(&mut world, decide.gtid)?;
    let decision = TestSession::at_leader(&mut world).decision(&mut world, &decide)?;
    require(decision == Decision::Expired, || {
        format!("a commit request below the watermark got the response {decision:?}")
    })?;
    converge_after(&mut world, 1_000_000)
}

/// T6, T9, T14: a transaction that cannot commit because the outcome table is full is aborted within seconds.
/// The abort needs no capacity, and still holds once capacity is available.
pub(super) fn full_outcome_table() -> CheckKind {
    const OUTCOME_COUNT: u8 = 8;
    let (mut world, _) = started_with(WorldSetup::scripted(33, 3), 1, |config| {
        config.limits.max_outcomes = usize::from(OUTCOME_COUNT);
    })?;
    for number in 1..=OUTCOME_COUNT {
        let abort = abort(&world, gtid(&world, number, 0));
        TestSession::at_leader(&mut world).decide(&mut world, &abort)?;
    }
    world.run_for((DEFAULT_WATERMARK_LAG_MS - 15_000) * 1_000)?;

    let mut rejected = Vec::new();
    for number in 100..120 {
        let (_, decide) = prepared_commit(&mut world, number, resource(0));
        let reply = TestSession::at_leader(&mut world).decide(&mut world, &decide)?;
        let is_overloaded = matches!(
            &reply,
            SessionResponse::Rejected {
                rejection: Rejection::Overloaded { .. },
                ..
            }
        );
        require(is_overloaded, || {
            format!("a full outcome table responded with {reply:?}")
        })?;
        rejected.push(decide);
        world.run_for(200_000)?;
    }
    // The last of these transactions has just begun.
    world.run_for(8_000_000)?;
    let locked_count = world.databases.prepared().count();
    require(locked_count == 0, || {
        format!("{locked_count} branches that cannot commit still hold their locks")
    })?;

    let has_capacity = |world: &World| world.checkers.log.reference().outcomes().count() == 0;
    world.wait_until(20_000_000, "the watermark frees capacity", has_capacity)?;
    let (_, fresh) = prepared_commit(&mut world, 121, resource(0));
    for (decide, is_to_commit) in [(&rejected[19], false), (&fresh, true)] {
        let decision = TestSession::at_leader(&mut world).decision(&mut world, decide)?;
        let is_so = match is_to_commit {
            true => decision == Decision::Committed,
            false => matches!(decision, Decision::Aborted(_)),
        };
        require(is_so, || {
            format!("after capacity was freed, a commit request got the response {decision:?}")
        })?;
    }
    converge_after(&mut world, 1_000_000)
}
