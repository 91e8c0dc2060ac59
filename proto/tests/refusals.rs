//! Malformed input is refused with the name of its field, in one place, before anything is done with it (A20): the
//! session stream. The single calls are in `refusals_unary.rs`.

use crate::malformed::{gtid, id, length, limit, malformed, missing, unknown};
use bytes::Bytes;
use synod_proto::ids::{CallId, ExecutionId, ReplicaId, ResourceId};
use synod_proto::limits::{
    BRANCH_COUNT_MAX, COMMAND_BYTES_MAX, DATABASE_NAME_BYTES_MAX, LIST_COUNT_MAX, RESOURCE_COUNT_MAX,
    TEXT_BYTES_MAX,
};
use synod_proto::session::{
    BranchStatus, DeliveryStatus, Refusal, Request, Response, TransactionStatus, TransactionSummary,
};
use synod_proto::text::clip_text;
use synod_proto::v1;
use synod_proto::v1::session_request::Request as WireRequest;
use synod_proto::v1::session_response::Response as WireResponse;
use synod_proto::wire::{Malformed, Reason};

fn branch() -> Option<v1::Branch> {
    Some(v1::Branch {
        gtid: gtid(),
        call: 1,
        execution: 2,
    })
}

fn refused(request: WireRequest) -> Malformed {
    Request::try_from(v1::SessionRequest {
        request: Some(request),
    })
    .expect_err("refused")
}

fn refused_response(response: WireResponse) -> Malformed {
    Response::try_from(v1::SessionResponse {
        response: Some(response),
    })
    .expect_err("refused")
}

#[test]
fn ids_are_sixteen_bytes_and_gtids_are_uuids_of_version_7() {
    let query = |gtid: &[u8]| {
        refused(WireRequest::Outcome(v1::QueryOutcome {
            request: 1,
            gtid: Bytes::copy_from_slice(gtid),
        }))
    };
    let field = "QueryOutcome.gtid";
    assert_eq!(query(&[]), missing(field));
    assert_eq!(query(&[1; 15]), length(field, 15));
    assert_eq!(query(&[1; 17]), length(field, 17));
    assert_eq!(query(&[1; 16]), malformed(field, Reason::NotGtid));

    let attach = |lineage, resources| {
        refused(WireRequest::Attach(v1::Attach {
            request: 1,
            lineage,
            resources,
            names: Vec::new(),
        }))
    };
    assert_eq!(
        attach(Some(Bytes::from_static(b"short")), Vec::new()),
        length("Attach.lineage", 5)
    );
    // Absent is "never met a coordinator"; present and empty is a bug.
    assert_eq!(attach(Some(Bytes::new()), Vec::new()), missing("Attach.lineage"));
    assert_eq!(
        attach(None, vec![id(), Bytes::new()]),
        missing("Attach.resources")
    );
}

#[test]
fn a_request_without_its_parts_is_refused() {
    let empty = Request::try_from(v1::SessionRequest::default());
    assert_eq!(empty, Err(missing("SessionRequest.request")));

    let inquire = v1::Inquire {
        branch: branch(),
        resource: id(),
        lineage: id(),
        deadline_unix_ms: 1,
    };
    let without = |leave_out: fn(&mut v1::Inquire)| {
        let mut inquire = inquire.clone();
        leave_out(&mut inquire);
        refused(WireRequest::Inquire(inquire))
    };
    assert_eq!(without(|one| one.branch = None), missing("Inquire.branch"));
    let nameless = without(|one| one.branch = Some(v1::Branch::default()));
    assert_eq!(nameless, missing("Branch.gtid"));
    assert_eq!(without(|one| one.resource.clear()), missing("Inquire.resource"));
    // T11: nobody answers a branch that does not name its lineage.
    assert_eq!(without(|one| one.lineage.clear()), missing("Inquire.lineage"));
    assert_eq!(
        refused(WireRequest::Acknowledge(v1::Acknowledge {
            branch: branch(),
            resource: Bytes::new()
        })),
        missing("Acknowledge.resource")
    );
}

#[test]
fn every_list_text_and_length_has_its_limit() {
    let resources = vec![id(); RESOURCE_COUNT_MAX + 1];
    assert_eq!(
        refused(WireRequest::Attach(v1::Attach {
            request: 1,
            lineage: None,
            resources,
            names: Vec::new(),
        })),
        limit("Attach.resources", "resources", RESOURCE_COUNT_MAX)
    );
    let named = |names| {
        refused(WireRequest::Attach(v1::Attach {
            request: 1,
            lineage: None,
            resources: vec![id()],
            names,
        }))
    };
    assert_eq!(named(vec![String::new(); 2]), limit("Attach.names", "names", 1));
    let long = "x".repeat(DATABASE_NAME_BYTES_MAX + 1);
    assert_eq!(named(vec![long]), malformed("Attach.resources", Reason::NotName));
    let command = Bytes::from(vec![0; COMMAND_BYTES_MAX + 1]);
    assert_eq!(
        refused(WireRequest::Decide(v1::Decide { request: 1, command })),
        limit("Decide.command", "bytes", COMMAND_BYTES_MAX)
    );
    let text = "x".repeat(TEXT_BYTES_MAX + 1);
    assert_eq!(
        refused(WireRequest::Hazard(v1::Hazard {
            branch: branch(),
            resource: id(),
            text: text.clone()
        })),
        limit("Hazard.text", "bytes", TEXT_BYTES_MAX)
    );
    let cause = v1::AbortCause {
        kind: v1::AbortKind::RollbackOnly.into(),
        call: None,
        execution: None,
        text,
    };
    let decision = v1::Decision {
        decision: Some(v1::decision::Decision::Aborted(cause)),
    };
    assert_eq!(
        refused_response(WireResponse::Recorded(v1::Recorded {
            request: 1,
            decision: Some(decision)
        })),
        limit("AbortCause.text", "bytes", TEXT_BYTES_MAX)
    );
    let one = v1::BranchStatus {
        call: Some(1),
        execution: Some(1),
        resource: id(),
        resource_name: String::new(),
        delivery: Some(v1::branch_status::Delivery::Pending(v1::Empty {})),
    };
    let committed = v1::CommittedStatus {
        branches: vec![one; BRANCH_COUNT_MAX + 1],
        read_only_count: 0,
    };
    let status = v1::TransactionStatus {
        status: Some(v1::transaction_status::Status::Committed(committed)),
    };
    assert_eq!(
        TransactionStatus::try_from(status),
        Err(limit("CommittedStatus.branches", "branches", BRANCH_COUNT_MAX))
    );
    let transactions = vec![v1::TransactionSummary::default(); LIST_COUNT_MAX as usize + 1];
    assert_eq!(
        Vec::<TransactionSummary>::try_from(v1::ListReply { transactions }),
        Err(limit(
            "ListReply.transactions",
            "transactions",
            LIST_COUNT_MAX as usize
        ))
    );
}

/// An unknown or unspecified value is never guessed: the guess would be an outcome.
#[test]
fn unknown_outcomes_are_refused() {
    for value in [0, 3, -1, 99] {
        let deliver = v1::Deliver {
            branch: branch(),
            resource: id(),
            outcome: value,
            proof: 0,
        };
        let expected = unknown("Deliver.outcome", value.into());
        assert_eq!(refused_response(WireResponse::Deliver(deliver)), expected);
    }
    for value in [0, 4] {
        let answered = v1::Answered {
            branch: branch(),
            answer: value,
        };
        let expected = unknown("Answered.answer", value.into());
        assert_eq!(refused_response(WireResponse::Answered(answered)), expected);
    }
    let no_decision = v1::Recorded {
        request: 1,
        decision: Some(v1::Decision { decision: None }),
    };
    assert_eq!(
        refused_response(WireResponse::Recorded(no_decision)),
        missing("Decision.decision")
    );
    let cause = |kind, call| {
        let cause = v1::AbortCause {
            kind,
            call,
            execution: None,
            text: String::new(),
        };
        let aborted = v1::decision::Decision::Aborted(cause);
        let decision = Some(v1::Decision {
            decision: Some(aborted),
        });
        refused_response(WireResponse::Recorded(v1::Recorded { request: 1, decision }))
    };
    assert_eq!(cause(8, None), unknown("AbortCause.kind", 8));
    assert_eq!(cause(1, Some(1)), missing("AbortCause.execution"));
    let not_leader = v1::NotLeader {
        leader: 256,
        address: String::new(),
    };
    let refusal = v1::Refusal {
        refusal: Some(v1::refusal::Refusal::NotLeader(not_leader)),
    };
    assert_eq!(Refusal::try_from(refusal), Err(unknown("NotLeader.leader", 256)));
}

/// The sentence that the caller reads names the field, what it holds and what it may hold.
#[test]
fn refusals_read_as_sentences() {
    let sentence = |malformed: Malformed| match Refusal::from(malformed) {
        Refusal::Invalid { text } => text,
        other => panic!("{other:?}"),
    };
    let sentences = [
        missing("Inquire.branch"),
        length("QueryOutcome.gtid", 3),
        malformed("QueryOutcome.gtid", Reason::NotGtid),
        unknown("Deliver.outcome", 9),
        limit("CommitRequest.branches", "branches", 64),
        malformed(
            "CommitRequest.branches",
            Reason::Repeated {
                call: CallId(1),
                execution: ExecutionId(2),
            },
        ),
        malformed(
            "CommitRequest.branches",
            Reason::TwoExecutions { call: CallId(1) },
        ),
    ]
    .map(sentence);
    assert_eq!(
        sentences,
        [
            "`Inquire.branch` is missing, or of a kind that this version does not know",
            "`QueryOutcome.gtid` has 3 bytes instead of 16",
            "`QueryOutcome.gtid` is not a gtid (UUID version 7)",
            "`Deliver.outcome` has the unknown value 9",
            "`CommitRequest.branches` has 65 branches, more than 64",
            "`CommitRequest.branches` names the branch 0000000000000001/0000000000000002 twice",
            "`CommitRequest.branches` names two executions of the call 0000000000000001",
        ]
    );
}

/// Long explanations are cut by their sender, so that a refusal is never itself refused.
#[test]
fn long_explanations_arrive_cut() {
    let long = "é".repeat(TEXT_BYTES_MAX);
    let cut = clip_text(long.clone());
    let full = |what: &String| Refusal::Overloaded { what: what.clone() };
    let wire = v1::Refusal::from(full(&long));
    assert_eq!(Refusal::try_from(wire), Ok(full(&cut)));
    let found = |text: &String| Request::Hazard {
        branch: branch().expect("given").try_into().expect("valid"),
        resource: ResourceId([0x42; 16]),
        text: text.clone(),
    };
    let wire = v1::SessionRequest::from(found(&long));
    assert_eq!(Request::try_from(wire), Ok(found(&cut)));

    let status = |text: &String| BranchStatus {
        id: Some((CallId(1), ExecutionId(2))),
        resource: ResourceId([0x42; 16]).into(),
        delivery: DeliveryStatus::Hazard(text.clone()),
    };
    let wire = v1::BranchStatus::from(status(&long));
    assert_eq!(BranchStatus::try_from(wire), Ok(status(&cut)));
}

/// A core knows numbers, not addresses: a refusal without one still says who leads.
#[test]
fn a_leader_without_an_address_keeps_its_number() {
    let leader = Some(ReplicaId(3));
    let refusal = Refusal::NotLeader { leader };
    assert_eq!(Refusal::try_from(v1::Refusal::from(refusal.clone())), Ok(refusal));
}

/// T3, B5: a commit has at least one open branch, each is there once and has a count of calls, and they come in the
/// order of the record.
#[test]
fn open_branches_come_in_order_counted_and_once() {
    let open = |call, execution| v1::OpenBranch {
        call,
        execution,
        resource: id(),
        instance: id(),
        token: 1,
        call_count: 2,
    };
    let asked = |open| {
        let command = Bytes::new();
        refused(WireRequest::PrepareAndDecide(v1::PrepareAndDecide {
            request: 1,
            command,
            open,
        }))
    };
    let field = "PrepareAndDecide.open";
    assert_eq!(asked(vec![]), missing(field));
    assert_eq!(
        asked(vec![open(2, 1), open(1, 1)]),
        malformed(field, Reason::Disordered)
    );
    let (call, execution) = (CallId(1), ExecutionId(1));
    assert_eq!(
        asked(vec![open(1, 1), open(1, 1)]),
        malformed(field, Reason::Repeated { call, execution })
    );
    assert_eq!(
        asked(vec![open(1, 1), open(1, 2)]),
        malformed(field, Reason::TwoExecutions { call })
    );
    let uncounted = v1::OpenBranch {
        call_count: 0,
        ..open(1, 1)
    };
    assert_eq!(asked(vec![uncounted]), missing("OpenBranch.call_count"));
    let many = (0..=BRANCH_COUNT_MAX as u64).map(|call| open(call, 1)).collect();
    assert_eq!(asked(many), limit(field, "branches", BRANCH_COUNT_MAX));
    let unidentified = v1::OpenBranch {
        instance: Bytes::new(),
        ..open(1, 1)
    };
    assert_eq!(asked(vec![unidentified]), missing("OpenBranch.instance"));
}

/// A vote must say how the branch votes.
#[test]
fn a_vote_says_which() {
    let voted = |vote| {
        refused(WireRequest::Voted(v1::Voted {
            branch: branch(),
            resource: id(),
            vote,
        }))
    };
    assert_eq!(voted(None), missing("Voted.vote"));
    let text = "x".repeat(TEXT_BYTES_MAX + 1);
    assert_eq!(
        voted(Some(v1::voted::Vote::Abort(text))),
        limit("Voted.abort", "bytes", TEXT_BYTES_MAX)
    );
}
