//! The outcome record of a transaction, and the responses that are derived from it (T5, T6, T10, A5, B4, B5,
//! B7 to B9).

use super::{decide, fixture, inquire, status, two_branches};
use synod_proto::command::{BranchRef, Proposal};
use synod_proto::ids::{ExecutionId, ResourceId};
use synod_proto::session::{
    AbortKind, Decision, InquiryResult, Rejection, SessionRequest, SessionResponse, TransactionFilter,
    TransactionStatus,
};
use synod_simulator::checkers::CheckKind;
use synod_simulator::disk_model::UnsyncedWrite;
use synod_simulator::faults::Fault;
use synod_simulator::run::{converge_after, resource};
use synod_simulator::script::{ELECTION_US, TestSession, abort, cluster_id, commit, gtid, named, propose};

/// T5, B4, B5: the record names every branch. A commit request with the same set is a retry; one with a
/// different set is a mismatch.
#[test] // Covers B4, T5.
fn commit_with_different_branches_is_a_mismatch() -> CheckKind {
    let (mut world, mut client) = fixture(1);
    let gtid = gtid(&world, 1, 0);
    let branches = two_branches(&mut world, gtid);
    let both = commit(&world, gtid, branches.clone());
    assert_eq!(decide(&mut world, &mut client, &both), Decision::Committed);
    assert_eq!(decide(&mut world, &mut client, &both), Decision::Committed);
    let one = commit(&world, gtid, branches[..1].to_vec());
    assert_eq!(decide(&mut world, &mut client, &one), Decision::Mismatch);
    let counted = propose(
        &world,
        gtid,
        Proposal::Commit {
            branches: branches.clone(),
            read_only_count: 1,
        },
    );
    assert_eq!(decide(&mut world, &mut client, &counted), Decision::Mismatch);
    // B7: an abort that is proposed second returns the outcome in the log.
    let late_abort = abort(&world, gtid);
    assert_eq!(decide(&mut world, &mut client, &late_abort), Decision::Committed);
    // T5: an execution that the record does not name receives `Aborted`.
    let unnamed = BranchRef {
        execution: ExecutionId(7),
        ..branches[0].clone()
    };
    assert_eq!(
        inquire(&mut world, &client, gtid, &unnamed),
        InquiryResult::Aborted
    );
    assert_eq!(
        inquire(&mut world, &client, gtid, &branches[0]),
        InquiryResult::Committed
    );
    converge_after(&mut world, 500_000)
}

/// B7, B8: the earliest logged proposal wins, and every caller receives its cause, also after a
/// leader change.
#[test] // Covers B8.
fn retried_proposal_gets_same_outcome_from_next_leader() -> CheckKind {
    let (mut world, mut client) = fixture(2);
    let gtid = gtid(&world, 1, 0);
    let branches = two_branches(&mut world, gtid);
    let first = abort(&world, gtid);
    let Decision::Aborted(cause) = decide(&mut world, &mut client, &first) else {
        panic!("aborted")
    };
    let late = commit(&world, gtid, branches);
    assert_eq!(
        decide(&mut world, &mut client, &late),
        Decision::Aborted(cause.clone())
    );
    world.on_fault(Fault::CrashLeader(UnsyncedWrite::Lost))?;
    world.wait_until(ELECTION_US, "a new leader", |world| world.serving().is_some())?;
    let mut client = TestSession::at_leader(&mut world);
    assert_eq!(decide(&mut world, &mut client, &late), Decision::Aborted(cause));
    converge_after(&mut world, 500_000)
}

/// T6, B9, B14: before its deadline an unknown transaction is undecided. After it, inquiries propose a single
/// abort, however many there are, and a late commit request finds that abort.
#[test] // Covers B14, T6.
fn an_inquiry_past_the_deadline_aborts_through_the_log() -> CheckKind {
    let (mut world, mut client) = fixture(4);
    let gtid = gtid(&world, 1, 0);
    let branch = named(1, ResourceId([9; 16]));
    assert_eq!(
        inquire(&mut world, &client, gtid, &branch),
        InquiryResult::Undecided
    );
    assert_eq!(
        status(&mut world, &mut client, gtid),
        TransactionStatus::Undecided
    );
    world.run_for(3_100_000)?;
    let cluster_id = cluster_id(&world);
    let slots = world.checkers.log.decided_up_to().0;
    for execution in 0..20 {
        let branch = synod_simulator::script::branch(
            gtid,
            &BranchRef {
                execution: ExecutionId(execution),
                ..branch.clone()
            },
        );
        let deadline = gtid.began_at().plus(3_000);
        world.send_request(
            client.session,
            SessionRequest::Inquire {
                branch,
                resource: ResourceId([9; 16]),
                cluster_id,
                deadline,
            },
        );
    }
    world.run_for(100_000)?;
    let replies = world.take_responses(client.session);
    assert_eq!(replies.len(), 20);
    assert!(
        replies.iter().all(|one| matches!(
            one,
            SessionResponse::InquiryResponse {
                result: InquiryResult::Aborted,
                ..
            }
        )),
        "{replies:?}"
    );
    assert_eq!(
        world.checkers.log.decided_up_to().0,
        slots + 1,
        "all inquiries share one proposal"
    );
    let late = commit(&world, gtid, vec![named(1, resource(0))]);
    let Decision::Aborted(cause) = decide(&mut world, &mut client, &late) else {
        panic!("aborted")
    };
    assert_eq!(cause.kind, AbortKind::Deadline);
    Ok(())
}

/// A5, T10: a follower reports outcomes that it has applied, and redirects every other query to the leader.
#[test] // Covers A5.
fn follower_reports_only_applied_outcomes() -> CheckKind {
    let (mut world, mut client) = fixture(8);
    let known = gtid(&world, 1, 0);
    let unknown = gtid(&world, 2, 0);
    let proposal = abort(&world, known);
    decide(&mut world, &mut client, &proposal);
    world.run_for(200_000)?;
    let leader = world.serving();
    let follower = world
        .replicas()
        .into_iter()
        .find(|one| Some(*one) != leader)
        .expect("a follower");
    let mut client = TestSession::open(&mut world, follower);
    assert!(matches!(
        status(&mut world, &mut client, known),
        TransactionStatus::Aborted(_)
    ));
    let reply = client.call(&mut world, |request| SessionRequest::Outcome {
        request,
        gtid: unknown,
    })?;
    assert!(
        matches!(&reply, SessionResponse::Rejected { rejection: Rejection::NotLeader { leader: hint }, .. } if *hint == leader)
    );
    let listed = client.call(&mut world, |request| SessionRequest::List {
        request,
        after: None,
        filter: TransactionFilter::All,
        max_count: 10,
    })?;
    assert!(
        matches!(
            &listed,
            SessionResponse::Rejected {
                rejection: Rejection::NotLeader { .. },
                ..
            }
        ),
        "a follower must not serve a list that may be incomplete: {listed:?}"
    );
    Ok(())
}
