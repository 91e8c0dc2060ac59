//! Malformed unary requests are rejected with the field's name, before any processing (A20).

use crate::malformed::{gtid, id, limit, malformed, missing, unknown};
use synod_proto::command::{Decide, Proposal};
use synod_proto::ids::{CallId, ClusterId, ExecutionId, RequestId};
use synod_proto::limits::{MAX_BRANCHES, MAX_PAGE_SIZE, MAX_TEXT_BYTES};
use synod_proto::session::{AbortCause, AbortKind, SessionRequest, TransactionFilter};
use synod_proto::wire::{MalformedMessage, MalformedReason};
use synod_proto::{v1, wire};

fn named(call: u64, execution: u64) -> v1::BranchRef {
    v1::BranchRef {
        call,
        execution,
        resource: id(),
        instance: None,
    }
}

fn commit(branches: Vec<v1::BranchRef>, read_only_count: u32) -> Result<Decide, MalformedMessage> {
    Decide::try_from(v1::CommitRequest {
        gtid: gtid(),
        cluster_id: id(),
        deadline_unix_ms: 1,
        branches,
        read_only_count,
        locks: Vec::new(),
    })
}

#[test]
fn commit_lists_at_most_64_unique_branches() {
    let field = "CommitRequest.branches";
    let sixty_four: Vec<_> = (0..64).rev().map(|call| named(call, 1)).collect();
    let Proposal::Commit { branches, .. } = commit(sixty_four, 0).expect("within the limit").proposal else {
        panic!("expected a commit proposal")
    };
    assert!(branches.iter().map(|branch| branch.call.0).eq(0..64), "sorted");

    let sixty_five = (0..65).map(|call| named(call, 1)).collect();
    assert_eq!(commit(sixty_five, 0), Err(limit(field, "branches", MAX_BRANCHES)));
    assert_eq!(
        commit(vec![named(1, 2), named(3, 4), named(1, 2)], 0),
        Err(malformed(
            field,
            MalformedReason::Duplicate {
                call: CallId(1),
                execution: ExecutionId(2)
            }
        ))
    );
    // T2: the work would be applied twice.
    assert_eq!(
        commit(vec![named(1, 2), named(1, 3)], 0),
        Err(malformed(
            field,
            MalformedReason::TwoExecutions { call: CallId(1) }
        ))
    );
}

/// T5: a commit without branches is valid only with read-only votes.
#[test]
fn empty_commit_is_rejected() {
    assert_eq!(commit(Vec::new(), 0), Err(missing("CommitRequest.branches")));
    let read_only = commit(Vec::new(), 1).expect("every branch was read-only");
    assert_eq!(
        read_only.proposal,
        Proposal::Commit {
            branches: Vec::new(),
            read_only_count: 1
        }
    );
}

#[test]
fn abort_may_list_two_executions_of_a_call() {
    let abort = |branches| {
        Decide::try_from(v1::AbortRequest {
            gtid: gtid(),
            cluster_id: id(),
            deadline_unix_ms: 1,
            reason: String::new(),
            branches,
        })
    };
    let two = abort(vec![named(1, 3), named(1, 2)]).expect("an abort may list both");
    assert!(
        two.branches().iter().map(|branch| branch.execution.0).eq(2..=3),
        "sorted"
    );
    assert_eq!(
        abort(vec![named(1, 2), named(1, 2)]),
        Err(malformed(
            "AbortRequest.branches",
            MalformedReason::Duplicate {
                call: CallId(1),
                execution: ExecutionId(2)
            }
        ))
    );
}

/// J7: an operator action has a reason, and neither it nor the author is truncated. An abort is a proposal that
/// contains both. The core requires the author, since only it knows whether the client has an identity.
#[test]
fn operator_action_requires_a_reason() {
    let call = v1::ResolveRequest {
        gtid: gtid(),
        author: "ann".into(),
        reason: "gone".into(),
        action: Some(v1::resolve_request::Action::Abort(v1::Empty {})),
    };
    let resolve = |call| wire::resolve(call, RequestId(7), ClusterId([3; 16]));
    let Ok(SessionRequest::Decide { request, command, .. }) = resolve(call.clone()) else {
        panic!("expected an abort proposal")
    };
    let decide = Decide::decode(&command).expect("the proposal decodes");
    let cause = AbortCause::new(AbortKind::Operator, "ann: gone");
    let branches = Vec::new();
    assert_eq!((request, decide.cluster_id), (RequestId(7), ClusterId([3; 16])));
    assert_eq!(decide.proposal, Proposal::Abort { cause, branches });
    let without_reason = v1::ResolveRequest {
        reason: String::new(),
        ..call.clone()
    };
    assert_eq!(resolve(without_reason), Err(missing("ResolveRequest.reason")));
    let without_action = v1::ResolveRequest {
        action: None,
        ..call.clone()
    };
    assert_eq!(resolve(without_action), Err(missing("ResolveRequest.action")));
    // The abort record stores "ann: " and the reason in one string.
    let reason = "x".repeat(MAX_TEXT_BYTES - "ann: ".len() + 1);
    assert_eq!(
        resolve(v1::ResolveRequest { reason, ..call }),
        Err(limit(
            "ResolveRequest.reason",
            "bytes (including the author)",
            MAX_TEXT_BYTES
        ))
    );
    let confirmed = v1::ConfirmClocksRequest {
        author: String::new(),
        reason: String::new(),
    };
    assert_eq!(
        wire::confirm_clocks(confirmed, RequestId(7)),
        Err(missing("ConfirmClocksRequest.reason"))
    );
    let not_an_identity = v1::SetOwnerRequest {
        resource: vec![1; 16].into(),
        owner: "https://orders".into(),
        author: "ann".into(),
        reason: "renamed".into(),
    };
    assert_eq!(
        wire::set_owner(not_an_identity, RequestId(7)),
        Err(malformed(
            "SetOwnerRequest.owner",
            MalformedReason::InvalidIdentity
        ))
    );
    let without_replica = v1::ChangeMembersRequest {
        action: v1::MemberAction::Readmit.into(),
        replica: 0,
        author: "ann".into(),
        reason: "new disk".into(),
    };
    assert_eq!(
        wire::change_members(without_replica.clone(), RequestId(7)),
        Err(missing("ChangeMembersRequest.replica"))
    );
    let undecided = v1::ChangeMembersRequest {
        action: 0,
        ..without_replica
    };
    assert_eq!(
        wire::change_members(undecided, RequestId(7)),
        Err(unknown("ChangeMembersRequest.action", 0))
    );
}

#[test]
fn page_size_and_filter_are_validated() {
    let list = |filter, max_count| {
        let call = v1::ListRequest {
            after: None,
            filter,
            max_count,
        };
        wire::list(&call, RequestId(7))
    };
    let expected = SessionRequest::List {
        request: RequestId(7),
        after: None,
        filter: TransactionFilter::Unfinished,
        max_count: 0,
    };
    assert_eq!(list(1, 0), Ok(expected));
    assert_eq!(
        list(1, MAX_PAGE_SIZE + 1),
        Err(limit(
            "ListRequest.max_count",
            "transactions",
            MAX_PAGE_SIZE as usize
        ))
    );
    assert_eq!(list(9, 1), Err(unknown("ListRequest.filter", 9)));
}
