//! Malformed session messages are rejected with the field's name, in one place, before any processing (A20).
//! Unary RPCs are tested in `rejections_unary.rs`.

use crate::malformed::{gtid, id, length, limit, malformed, missing, unknown};
use bytes::Bytes;
use synod_proto::ids::{CallId, ExecutionId, ReplicaId, ResourceId};
use synod_proto::limits::{
    MAX_BRANCHES, MAX_COMMAND_BYTES, MAX_DATABASE_NAME_BYTES, MAX_PAGE_SIZE, MAX_RESOURCES, MAX_TEXT_BYTES,
};
use synod_proto::session::{
    BranchStatus, CompletionStatus, Rejection, SessionRequest, SessionResponse, TransactionStatus,
    TransactionSummary,
};
use synod_proto::text::truncate_text;
use synod_proto::v1;
use synod_proto::v1::session_request::Request as WireRequest;
use synod_proto::v1::session_response::Response as WireResponse;
use synod_proto::wire::{MalformedMessage, MalformedReason};

fn branch() -> Option<v1::BranchId> {
    Some(v1::BranchId {
        gtid: gtid(),
        call: 1,
        execution: 2,
    })
}

fn rejected(request: WireRequest) -> MalformedMessage {
    SessionRequest::try_from(v1::SessionRequest {
        request: Some(request),
    })
    .expect_err("rejected")
}

fn rejected_response(response: WireResponse) -> MalformedMessage {
    SessionResponse::try_from(v1::SessionResponse {
        response: Some(response),
    })
    .expect_err("rejected")
}

#[test]
fn ids_are_sixteen_bytes_and_gtids_are_uuids_of_version_7() {
    let query = |gtid: &[u8]| {
        rejected(WireRequest::Outcome(v1::QueryOutcome {
            request: 1,
            gtid: Bytes::copy_from_slice(gtid),
        }))
    };
    let field = "QueryOutcome.gtid";
    assert_eq!(query(&[]), missing(field));
    assert_eq!(query(&[1; 15]), length(field, 15));
    assert_eq!(query(&[1; 17]), length(field, 17));
    assert_eq!(query(&[1; 16]), malformed(field, MalformedReason::InvalidGtid));

    let attach = |cluster_id, resources| {
        rejected(WireRequest::Attach(v1::Attach {
            api_version: 1,
            request: 1,
            cluster_id,
            instance: None,
            resources,
            names: Vec::new(),
            for_recovery: false,
        }))
    };
    assert_eq!(
        attach(Some(Bytes::from_static(b"short")), Vec::new()),
        length("Attach.cluster_id", 5)
    );
    // Absent means unbound; present but empty is a bug.
    assert_eq!(
        attach(Some(Bytes::new()), Vec::new()),
        missing("Attach.cluster_id")
    );
    assert_eq!(
        attach(None, vec![id(), Bytes::new()]),
        missing("Attach.resources")
    );
}

#[test]
fn request_with_missing_fields_is_rejected() {
    let empty = SessionRequest::try_from(v1::SessionRequest::default());
    assert_eq!(empty, Err(missing("SessionRequest.request")));

    let inquire = v1::Inquire {
        branch: branch(),
        resource: id(),
        cluster_id: id(),
        deadline_unix_ms: 1,
    };
    let without = |leave_out: fn(&mut v1::Inquire)| {
        let mut inquire = inquire.clone();
        leave_out(&mut inquire);
        rejected(WireRequest::Inquire(inquire))
    };
    assert_eq!(without(|one| one.branch = None), missing("Inquire.branch"));
    let nameless = without(|one| one.branch = Some(v1::BranchId::default()));
    assert_eq!(nameless, missing("BranchId.gtid"));
    assert_eq!(without(|one| one.resource.clear()), missing("Inquire.resource"));
    // T11: an inquiry without a cluster id is rejected.
    assert_eq!(
        without(|one| one.cluster_id.clear()),
        missing("Inquire.cluster_id")
    );
    assert_eq!(
        rejected(WireRequest::Acknowledge(v1::Acknowledge {
            branch: branch(),
            resource: Bytes::new()
        })),
        missing("Acknowledge.resource")
    );
}

/// J9: a build from before 0.1.0 encodes votes and commit records differently.
#[test] // Covers J9.
fn client_without_api_version_cannot_attach() {
    assert_eq!(
        rejected(WireRequest::Attach(v1::Attach::default())),
        malformed("Attach.api_version", MalformedReason::Unversioned)
    );
}

#[test]
fn lists_and_strings_are_limited() {
    let resources = vec![id(); MAX_RESOURCES + 1];
    assert_eq!(
        rejected(WireRequest::Attach(v1::Attach {
            api_version: 1,
            request: 1,
            cluster_id: None,
            instance: None,
            resources,
            names: Vec::new(),
            for_recovery: false,
        })),
        limit("Attach.resources", "resources", MAX_RESOURCES)
    );
    let named = |names| {
        rejected(WireRequest::Attach(v1::Attach {
            api_version: 1,
            request: 1,
            cluster_id: None,
            instance: None,
            resources: vec![id()],
            names,
            for_recovery: false,
        }))
    };
    assert_eq!(named(vec![String::new(); 2]), limit("Attach.names", "names", 1));
    let long = "x".repeat(MAX_DATABASE_NAME_BYTES + 1);
    assert_eq!(
        named(vec![long]),
        malformed("Attach.resources", MalformedReason::InvalidName)
    );
    let command = Bytes::from(vec![0; MAX_COMMAND_BYTES + 1]);
    assert_eq!(
        rejected(WireRequest::Decide(v1::Decide {
            request: 1,
            command,
            hints: Bytes::new(),
            report: Bytes::new(),
        })),
        limit("Decide.command", "bytes", MAX_COMMAND_BYTES)
    );
    let text = "x".repeat(MAX_TEXT_BYTES + 1);
    assert_eq!(
        rejected(WireRequest::Hazard(v1::Hazard {
            branch: branch(),
            resource: id(),
            text: text.clone()
        })),
        limit("Hazard.text", "bytes", MAX_TEXT_BYTES)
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
        rejected_response(WireResponse::Recorded(v1::Recorded {
            request: 1,
            decision: Some(decision)
        })),
        limit("AbortCause.text", "bytes", MAX_TEXT_BYTES)
    );
    let one = v1::BranchStatus {
        call: Some(1),
        execution: Some(1),
        resource: id(),
        resource_name: String::new(),
        delivery: Some(v1::branch_status::Delivery::Pending(v1::Empty {})),
    };
    let committed = v1::CommittedStatus {
        branches: vec![one; MAX_BRANCHES + 1],
        read_only_count: 0,
    };
    let status = v1::TransactionStatus {
        status: Some(v1::transaction_status::Status::Committed(committed)),
    };
    assert_eq!(
        TransactionStatus::try_from(status),
        Err(limit("CommittedStatus.branches", "branches", MAX_BRANCHES))
    );
    let transactions = vec![v1::TransactionSummary::default(); MAX_PAGE_SIZE as usize + 1];
    assert_eq!(
        Vec::<TransactionSummary>::try_from(v1::ListResponse { transactions }),
        Err(limit(
            "ListResponse.transactions",
            "transactions",
            MAX_PAGE_SIZE as usize
        ))
    );
}

/// An unknown or unspecified value has no default, because that would invent an outcome.
#[test]
fn unknown_outcomes_are_rejected() {
    for value in [0, 3, -1, 99] {
        let deliver = v1::Deliver {
            branch: branch(),
            resource: id(),
            outcome: value,
        };
        let expected = unknown("Deliver.outcome", value.into());
        assert_eq!(rejected_response(WireResponse::Deliver(deliver)), expected);
    }
    for value in [0, 4] {
        let response = v1::InquiryResponse {
            branch: branch(),
            result: value,
        };
        let expected = unknown("InquiryResponse.result", value.into());
        assert_eq!(
            rejected_response(WireResponse::InquiryResponse(response)),
            expected
        );
    }
    let no_decision = v1::Recorded {
        request: 1,
        decision: Some(v1::Decision { decision: None }),
    };
    assert_eq!(
        rejected_response(WireResponse::Recorded(no_decision)),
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
        rejected_response(WireResponse::Recorded(v1::Recorded { request: 1, decision }))
    };
    assert_eq!(cause(9, None), unknown("AbortCause.kind", 9));
    assert_eq!(cause(1, Some(1)), missing("AbortCause.execution"));
    let not_leader = v1::NotLeader {
        leader: 256,
        address: String::new(),
    };
    let rejection = v1::Rejection {
        rejection: Some(v1::rejection::Rejection::NotLeader(not_leader)),
    };
    assert_eq!(
        Rejection::try_from(rejection),
        Err(unknown("NotLeader.leader", 256))
    );
}

/// The error message gives the field, its actual value and the allowed one.
#[test]
fn rejection_messages_are_readable() {
    let sentence = |malformed: MalformedMessage| match Rejection::from(malformed) {
        Rejection::Invalid { text } => text,
        other => panic!("{other:?}"),
    };
    let sentences = [
        missing("Inquire.branch"),
        length("QueryOutcome.gtid", 3),
        malformed("QueryOutcome.gtid", MalformedReason::InvalidGtid),
        unknown("Deliver.outcome", 9),
        limit("CommitRequest.branches", "branches", 64),
        malformed(
            "CommitRequest.branches",
            MalformedReason::Duplicate {
                call: CallId(1),
                execution: ExecutionId(2),
            },
        ),
        malformed(
            "CommitRequest.branches",
            MalformedReason::TwoExecutions { call: CallId(1) },
        ),
    ]
    .map(sentence);
    assert_eq!(
        sentences,
        [
            "`Inquire.branch` is missing or has a type unknown to this version",
            "`QueryOutcome.gtid` has 3 bytes instead of 16",
            "`QueryOutcome.gtid` is not a gtid (UUID version 7)",
            "`Deliver.outcome` has the unknown value 9",
            "`CommitRequest.branches` has 65 branches, more than 64",
            "`CommitRequest.branches` lists the branch 0000000000000001/0000000000000002 twice",
            "`CommitRequest.branches` lists two executions of the call 0000000000000001",
        ]
    );
}

/// The sender truncates long messages, so that a rejection is never itself rejected.
#[test]
fn long_messages_are_truncated() {
    let long = "é".repeat(MAX_TEXT_BYTES);
    let cut = truncate_text(long.clone());
    let full = |what: &String| Rejection::Overloaded { what: what.clone() };
    let wire = v1::Rejection::from(full(&long));
    assert_eq!(Rejection::try_from(wire), Ok(full(&cut)));
    let found = |text: &String| SessionRequest::Hazard {
        branch: branch().expect("given").try_into().expect("valid"),
        resource: ResourceId([0x42; 16]),
        text: text.clone(),
    };
    let wire = v1::SessionRequest::from(found(&long));
    assert_eq!(SessionRequest::try_from(wire), Ok(found(&cut)));

    let status = |text: &String| {
        BranchStatus::new(
            Some((CallId(1), ExecutionId(2))),
            ResourceId([0x42; 16]).into(),
            CompletionStatus::Hazard(text.clone()),
        )
    };
    let wire = v1::BranchStatus::from(status(&long));
    assert_eq!(BranchStatus::try_from(wire), Ok(status(&cut)));
}

/// The core knows replica ids but not addresses; a rejection without an address still identifies the leader.
#[test]
fn not_leader_without_an_address_keeps_the_replica_id() {
    let leader = Some(ReplicaId(3));
    let rejection = Rejection::NotLeader { leader };
    assert_eq!(
        Rejection::try_from(v1::Rejection::from(rejection.clone())),
        Ok(rejection)
    );
}

/// T3, B5: a commit's shared branches must be nonempty, sorted and unique, and each must have a call count.
#[test]
fn shared_branches_must_be_sorted_counted_and_unique() {
    let shared = |call, execution| v1::SharedBranch {
        call,
        execution,
        resource: id(),
        instance: id(),
        token: 1,
        call_count: 2,
    };
    let error_for = |shared| {
        let command = Bytes::new();
        rejected(WireRequest::PrepareAndDecide(v1::PrepareAndDecide {
            request: 1,
            command,
            shared,
            hints: Bytes::new(),
            report: Bytes::new(),
        }))
    };
    let field = "PrepareAndDecide.shared";
    assert_eq!(error_for(vec![]), missing(field));
    assert_eq!(
        error_for(vec![shared(2, 1), shared(1, 1)]),
        malformed(field, MalformedReason::Unsorted)
    );
    let (call, execution) = (CallId(1), ExecutionId(1));
    assert_eq!(
        error_for(vec![shared(1, 1), shared(1, 1)]),
        malformed(field, MalformedReason::Duplicate { call, execution })
    );
    assert_eq!(
        error_for(vec![shared(1, 1), shared(1, 2)]),
        malformed(field, MalformedReason::TwoExecutions { call })
    );
    let uncounted = v1::SharedBranch {
        call_count: 0,
        ..shared(1, 1)
    };
    assert_eq!(error_for(vec![uncounted]), missing("SharedBranch.call_count"));
    let many = (0..=MAX_BRANCHES as u64).map(|call| shared(call, 1)).collect();
    assert_eq!(error_for(many), limit(field, "branches", MAX_BRANCHES));
    let unidentified = v1::SharedBranch {
        instance: Bytes::new(),
        ..shared(1, 1)
    };
    assert_eq!(error_for(vec![unidentified]), missing("SharedBranch.instance"));
}

/// A vote message must contain a vote.
#[test]
fn vote_is_required() {
    let voted = |vote| {
        rejected(WireRequest::Voted(v1::BranchVote {
            branch: branch(),
            resource: id(),
            vote,
        }))
    };
    assert_eq!(voted(None), missing("BranchVote.vote"));
    let text = "x".repeat(MAX_TEXT_BYTES + 1);
    assert_eq!(
        voted(Some(v1::branch_vote::Vote::Abort(text))),
        limit("BranchVote.abort", "bytes", MAX_TEXT_BYTES)
    );
}
