//! The coordinator's responses and their timing in a whole cluster: the parts of rules T5 to T16 that a
//! single replica cannot demonstrate.

mod delivery;
mod record;
mod rejections;
mod time;

use synod_proto::command::{BranchRef, Decide};
use synod_proto::ids::{Gtid, ResourceId};
use synod_proto::session::{
    Decision, InquiryResult, Rejection, SessionRequest, SessionResponse, TransactionStatus,
};
use synod_simulator::run::resource;
use synod_simulator::script::{TestSession, branch, cluster_id, named, prepare, started};
use synod_simulator::world::{World, WorldSetup};

pub(crate) fn fixture(seed: u64) -> (World, TestSession) {
    let (mut world, _) = started(WorldSetup::scripted(seed, 3), 2).expect("starts");
    let client = TestSession::at_leader(&mut world);
    (world, client)
}

pub(crate) fn decide(world: &mut World, client: &mut TestSession, proposal: &Decide) -> Decision {
    client.decision(world, proposal).expect("the proposal is decided")
}

pub(crate) fn rejection(world: &mut World, client: &mut TestSession, proposal: &Decide) -> Rejection {
    match client.decide(world, proposal).expect("a response") {
        SessionResponse::Rejected { rejection, .. } => rejection,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn status(world: &mut World, client: &mut TestSession, gtid: Gtid) -> TransactionStatus {
    match client
        .call(world, |request| SessionRequest::Outcome { request, gtid })
        .expect("a response")
    {
        SessionResponse::Status { status, .. } => status,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn inquire(
    world: &mut World,
    client: &TestSession,
    gtid: Gtid,
    named: &BranchRef,
) -> InquiryResult {
    let (branch, cluster_id) = (branch(gtid, named), cluster_id(world));
    let deadline = gtid.began_at().plus(3_000);
    world.send_request(
        client.session,
        SessionRequest::Inquire {
            branch,
            resource: named.resource,
            cluster_id,
            deadline,
        },
    );
    match client.wait(world).expect("a response") {
        SessionResponse::InquiryResponse { result, .. } => result,
        other => panic!("{other:?}"),
    }
}

/// Prepares two branches, one in each participant's database.
pub(crate) fn two_branches(world: &mut World, gtid: Gtid) -> Vec<BranchRef> {
    let branches = vec![named(1, resource(0)), named(2, resource(1))];
    branches.iter().for_each(|one| prepare(world, gtid, one));
    branches
}

pub(crate) fn is_invalid(rejection: &Rejection, part: &str) -> bool {
    matches!(rejection, Rejection::Invalid { text } if text.contains(part))
}

/// Attaches, through the test's own session, a database that never acknowledges.
pub(crate) fn attach_silent(world: &mut World, client: &mut TestSession) -> ResourceId {
    let silent = resource(99);
    let reply = client
        .call(world, |request| SessionRequest::Attach {
            request,
            cluster_id: None,
            instance: None,
            resources: vec![silent.into()],
            for_recovery: false,
        })
        .expect("a response");
    assert!(matches!(reply, SessionResponse::Attached { .. }), "{reply:?}");
    silent
}
