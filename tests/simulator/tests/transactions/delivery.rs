//! Delivery: the outcome is sent to every named branch until it acknowledges, across leader changes (T6, T8,
//! T16, B10, J7).

use super::{attach_silent, decide, fixture, status, two_branches};
use synod_proto::command::Proposal;
use synod_proto::ids::ExecutionId;
use synod_proto::session::{
    CompletionStatus, Decision, OperatorAction, Outcome, Rejection, SessionRequest, SessionResponse,
    TransactionStatus,
};
use synod_proto::text::AuditInfo;
use synod_simulator::actors::databases::RowState;
use synod_simulator::checkers::CheckKind;
use synod_simulator::faults::Fault;
use synod_simulator::run::converge_after;
use synod_simulator::script::{
    ELECTION_US, TestSession, abort, branch, cluster_id, commit, gtid, named, prepare, propose,
};

/// T6: an abort that names branches is delivered to them immediately, without waiting for the deadline.
#[test] // Covers T6.
fn abort_is_delivered_to_named_branches() -> CheckKind {
    let (mut world, mut client) = fixture(3);
    let gtid = gtid(&world, 1, 0);
    let branches = two_branches(&mut world, gtid);
    let Proposal::Abort { cause, .. } = abort(&world, gtid).proposal else {
        panic!("expected an abort proposal")
    };
    let proposal = propose(
        &world,
        gtid,
        Proposal::Abort {
            cause,
            branches: branches.clone(),
        },
    );
    assert!(matches!(
        decide(&mut world, &mut client, &proposal),
        Decision::Aborted(_)
    ));
    world.run_for(5_000)?;
    for one in &branches {
        assert_eq!(
            world.databases.state(one.resource, branch(gtid, one)),
            Some(RowState::Aborted)
        );
    }
    Ok(())
}

/// T8, B10, J7: a heuristic hazard is not an acknowledgement. The branch stays unfinished until its database
/// acknowledges or a named operator settles it.
#[test] // Covers J7.
fn an_operator_settles_a_branch_that_never_acknowledges() -> CheckKind {
    let (mut world, mut client) = fixture(9);
    let silent = attach_silent(&mut world, &mut client);
    let gtid = gtid(&world, 1, 0);
    let named = named(1, silent);
    let id = branch(gtid, &named);
    let proposal = commit(&world, gtid, vec![named]);
    let request = client.propose(&mut world, &proposal);
    world.run_for(50_000)?;
    let responses = world.take_responses(client.session);
    let delivery = SessionResponse::Deliver {
        branch: id,
        resource: silent,
        outcome: Outcome::Committed,
    };
    assert_eq!(
        responses,
        vec![
            delivery,
            SessionResponse::Recorded {
                request,
                decision: Decision::Committed
            }
        ]
    );

    world.send_request(
        client.session,
        SessionRequest::Hazard {
            branch: id,
            resource: silent,
            text: "row lock lost".to_string(),
        },
    );
    let TransactionStatus::Committed { branches, .. } = status(&mut world, &mut client, gtid) else {
        panic!("committed")
    };
    assert_eq!(
        branches[0].completion,
        CompletionStatus::Hazard("row lock lost".to_string())
    );

    let settle = |author: &str, branch| {
        let audit_info = AuditInfo::new(author, "checked the database");
        move |request| SessionRequest::Intervene {
            request,
            action: OperatorAction::Settle(branch),
            audit_info,
        }
    };
    let anonymous = client.call(&mut world, settle(" ", id))?;
    assert!(
        matches!(
            anonymous,
            SessionResponse::Rejected {
                rejection: Rejection::Invalid { .. },
                ..
            }
        ),
        "{anonymous:?}"
    );
    let other = synod_proto::ids::BranchId {
        execution: ExecutionId(0),
        ..id
    };
    let unknown = client.call(&mut world, settle("ann", other))?;
    assert!(
        matches!(
            unknown,
            SessionResponse::Rejected {
                rejection: Rejection::NotFound { .. },
                ..
            }
        ),
        "{unknown:?}"
    );

    let waiting = client.next_request_id();
    world.send_request(
        client.session,
        SessionRequest::AwaitDelivery {
            request: waiting,
            gtid,
        },
    );
    world.databases.note_settled(id);
    let settling = client.next_request_id();
    world.send_request(client.session, settle("ann", id)(settling));
    world.run_for(200_000)?;
    let responses = world.take_responses(client.session);
    assert!(
        responses.contains(&SessionResponse::Delivered {
            request: waiting,
            gtid
        }),
        "{responses:?}"
    );
    assert!(
        responses.contains(&SessionResponse::Recorded {
            request: settling,
            decision: Decision::Done
        }),
        "{responses:?}"
    );
    let TransactionStatus::Committed { branches, .. } = status(&mut world, &mut client, gtid) else {
        panic!("committed")
    };
    assert_eq!(branches[0].completion, CompletionStatus::Settled);
    converge_after(&mut world, 500_000)
}

/// T16, Gray and Lamport: the new leader resumes every unfinished delivery, and a waiting session is
/// redirected to it.
#[test] // Covers T16.
fn delivery_wait_resumes_at_next_leader() -> CheckKind {
    let (mut world, mut client) = fixture(10);
    let silent = attach_silent(&mut world, &mut client);
    let gtid = gtid(&world, 1, 0);
    let named = named(1, silent);
    let id = branch(gtid, &named);
    prepare(&mut world, gtid, &named);
    let proposal = commit(&world, gtid, vec![named]);
    client.propose(&mut world, &proposal);
    world.run_for(50_000)?;
    let waiting = client.next_request_id();
    world.send_request(
        client.session,
        SessionRequest::AwaitDelivery {
            request: waiting,
            gtid,
        },
    );
    world.run_for(50_000)?;
    world.take_responses(client.session);
    let old = world.serving().expect("a leader");
    world.on_fault(Fault::Drain(old))?;
    world.run_for(50_000)?;
    let rejected = SessionResponse::Rejected {
        request: waiting,
        rejection: Rejection::NotLeader { leader: None },
    };
    assert_eq!(world.take_responses(client.session), vec![rejected]);
    assert!(world.ended_sessions.contains(&client.session));

    world.wait_until(ELECTION_US, "a new leader", |world| world.serving().is_some())?;
    let mut client = TestSession::at_leader(&mut world);
    let waiting = client.next_request_id();
    world.send_request(
        client.session,
        SessionRequest::AwaitDelivery {
            request: waiting,
            gtid,
        },
    );
    let attaching = client.next_request_id();
    let cluster_id = Some(cluster_id(&world));
    world.send_request(
        client.session,
        SessionRequest::Attach {
            request: attaching,
            cluster_id,
            instance: None,
            resources: vec![silent.into()],
            for_recovery: false,
        },
    );
    world.run_for(50_000)?;
    let responses = world.take_responses(client.session);
    assert!(
        responses.contains(&SessionResponse::Deliver {
            branch: id,
            resource: silent,
            outcome: Outcome::Committed,
        }),
        "{responses:?}"
    );
    world.databases.finish(silent, id, Outcome::Committed);
    world.send_request(
        client.session,
        SessionRequest::Acknowledge {
            branch: id,
            resource: silent,
        },
    );
    assert_eq!(
        client.wait(&mut world),
        Ok(SessionResponse::Delivered {
            request: waiting,
            gtid
        })
    );
    converge_after(&mut world, 500_000)
}
