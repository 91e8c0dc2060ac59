//! Malformed single calls are refused with the name of their field, before anything is done with them (A20).

use crate::malformed::{gtid, id, limit, malformed, missing, unknown};
use synod_proto::command::{Decide, Proposal};
use synod_proto::ids::{CallId, ExecutionId, Lineage, RequestId};
use synod_proto::limits::{BRANCH_COUNT_MAX, LIST_COUNT_MAX, TEXT_BYTES_MAX};
use synod_proto::session::{AbortCause, AbortKind, Request, Selection};
use synod_proto::wire::{Malformed, Reason};
use synod_proto::{v1, wire};

fn named(call: u64, execution: u64) -> v1::NamedBranch {
    v1::NamedBranch {
        call,
        execution,
        resource: id(),
        proof: 0,
    }
}

fn commit(branches: Vec<v1::NamedBranch>, read_only_count: u32) -> Result<Decide, Malformed> {
    Decide::try_from(v1::CommitRequest {
        gtid: gtid(),
        lineage: id(),
        deadline_unix_ms: 1,
        branches,
        read_only_count,
        locks: Vec::new(),
    })
}

#[test]
fn a_commit_names_each_branch_once_and_at_most_sixty_four() {
    let field = "CommitRequest.branches";
    let sixty_four: Vec<_> = (0..64).rev().map(|call| named(call, 1)).collect();
    let Proposal::Commit { branches, .. } = commit(sixty_four, 0).expect("within the limit").proposal else {
        panic!("a commit is a commit")
    };
    assert!(branches.iter().map(|branch| branch.call.0).eq(0..64), "sorted");

    let sixty_five = (0..65).map(|call| named(call, 1)).collect();
    assert_eq!(
        commit(sixty_five, 0),
        Err(limit(field, "branches", BRANCH_COUNT_MAX))
    );
    assert_eq!(
        commit(vec![named(1, 2), named(3, 4), named(1, 2)], 0),
        Err(malformed(
            field,
            Reason::Repeated {
                call: CallId(1),
                execution: ExecutionId(2)
            }
        ))
    );
    // T2: the work would take effect twice.
    assert_eq!(
        commit(vec![named(1, 2), named(1, 3)], 0),
        Err(malformed(field, Reason::TwoExecutions { call: CallId(1) }))
    );
}

/// T5: "no branches" never means success; a count of read-only votes does.
#[test]
fn a_commit_of_nothing_is_refused() {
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
fn an_abort_may_tell_two_executions_of_a_call() {
    let abort = |branches| {
        Decide::try_from(v1::AbortRequest {
            gtid: gtid(),
            lineage: id(),
            deadline_unix_ms: 1,
            reason: String::new(),
            branches,
        })
    };
    let two = abort(vec![named(1, 3), named(1, 2)]).expect("an abort tells both");
    assert!(
        two.branches().iter().map(|branch| branch.execution.0).eq(2..=3),
        "sorted"
    );
    assert_eq!(
        abort(vec![named(1, 2), named(1, 2)]),
        Err(malformed(
            "AbortRequest.branches",
            Reason::Repeated {
                call: CallId(1),
                execution: ExecutionId(2)
            }
        ))
    );
}

/// J7: an operator's word has an author and a reason, and neither is ever cut. An abort is a proposal that names both.
#[test]
fn an_operator_says_who_and_why() {
    let call = v1::ResolveRequest {
        gtid: gtid(),
        author: "ann".into(),
        reason: "gone".into(),
        action: Some(v1::resolve_request::Action::Abort(v1::Empty {})),
    };
    let resolve = |call| wire::resolve(call, RequestId(7), Lineage([3; 16]));
    let Ok(Request::Decide { request, command }) = resolve(call.clone()) else {
        panic!("an abort is a proposal")
    };
    let decide = Decide::decode(&command).expect("the coordinator reads it");
    let cause = AbortCause::new(AbortKind::Operator, "ann: gone");
    let branches = Vec::new();
    assert_eq!((request, decide.lineage), (RequestId(7), Lineage([3; 16])));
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
    // The abort's record has one text for "ann: " and the reason.
    let reason = "x".repeat(TEXT_BYTES_MAX - "ann: ".len() + 1);
    assert_eq!(
        resolve(v1::ResolveRequest { reason, ..call }),
        Err(limit(
            "ResolveRequest.reason",
            "bytes (with its author)",
            TEXT_BYTES_MAX
        ))
    );
    let confirmed = v1::ConfirmClocksRequest {
        author: String::new(),
        reason: "set by hand".into(),
    };
    assert_eq!(
        wire::confirm_clocks(confirmed, RequestId(7)),
        Err(missing("ConfirmClocksRequest.author"))
    );
    let nobody = v1::ChangeMembersRequest {
        verb: v1::MemberVerb::Readmit.into(),
        replica: 0,
        author: "ann".into(),
        reason: "new disk".into(),
    };
    assert_eq!(
        wire::change_members(nobody.clone(), RequestId(7)),
        Err(missing("ChangeMembersRequest.replica"))
    );
    let undecided = v1::ChangeMembersRequest { verb: 0, ..nobody };
    assert_eq!(
        wire::change_members(undecided, RequestId(7)),
        Err(unknown("ChangeMembersRequest.verb", 0))
    );
}

#[test]
fn a_page_has_a_length_and_a_limit() {
    let list = |selection, count_max| {
        let call = v1::ListRequest {
            after: None,
            selection,
            count_max,
        };
        wire::list(&call, RequestId(7))
    };
    let expected = Request::List {
        request: RequestId(7),
        after: None,
        selection: Selection::Unfinished,
        count_max: 0,
    };
    assert_eq!(list(1, 0), Ok(expected));
    assert_eq!(
        list(1, LIST_COUNT_MAX + 1),
        Err(limit(
            "ListRequest.count_max",
            "transactions",
            LIST_COUNT_MAX as usize
        ))
    );
    assert_eq!(list(9, 1), Err(unknown("ListRequest.selection", 9)));
}
