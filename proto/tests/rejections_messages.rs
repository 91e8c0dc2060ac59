//! Malformed deliveries, delivery results and in-doubt lists are rejected with the field's name, before any
//! processing (A20).

use crate::malformed::{gtid, id, limit, malformed, missing, unknown};
use bytes::Bytes;
use synod_proto::limits::{
    MAX_BRANCHES, MAX_DELIVERIES_PER_REQUEST, MAX_HEADER_BYTES, MAX_HEADERS, MAX_MESSAGE_BODY_BYTES,
    MAX_MESSAGE_ID_BYTES, MAX_MESSAGE_KEY_BYTES, MAX_MESSAGE_TIME_MS, MAX_PAGE_SIZE, MAX_TEXT_BYTES,
    MAX_TOPIC_BYTES,
};
use synod_proto::message::SendError;
use synod_proto::session::InDoubtPage;
use synod_proto::v1;
use synod_proto::v1::in_doubt_transaction::State;
use synod_proto::wire::{DeliverRequest, DeliverResponse, MalformedMessage, MalformedReason, RunResult};

/// Returns the error for a valid request of one message after `change`.
fn rejected_request(change: impl FnOnce(&mut v1::DeliverRequest)) -> MalformedMessage {
    let message = v1::MessageDelivery {
        source: "s".into(),
        id: "1".into(),
        ..v1::MessageDelivery::default()
    };
    let mut request = v1::DeliverRequest {
        inbox: "billing".into(),
        topic: "orders".into(),
        runs: vec![v1::MessageRun {
            key: Bytes::new(),
            messages: vec![message],
        }],
    };
    change(&mut request);
    DeliverRequest::try_from(request).expect_err("rejected")
}

fn message(request: &mut v1::DeliverRequest) -> &mut v1::MessageDelivery {
    &mut request.runs[0].messages[0]
}

#[test]
fn names_and_ids_are_required_and_limited() {
    type Select = fn(&mut v1::DeliverRequest) -> &mut String;
    let fields: [(_, Select, _); 4] = [
        (
            "DeliverRequest.inbox",
            |request| &mut request.inbox,
            MAX_TOPIC_BYTES,
        ),
        (
            "DeliverRequest.topic",
            |request| &mut request.topic,
            MAX_TOPIC_BYTES,
        ),
        (
            "MessageDelivery.source",
            |request| &mut message(request).source,
            MAX_MESSAGE_ID_BYTES,
        ),
        (
            "MessageDelivery.id",
            |request| &mut message(request).id,
            MAX_MESSAGE_ID_BYTES,
        ),
    ];
    for (field, select, max_bytes) in fields {
        let rejected = |value: &str| rejected_request(|request| *select(request) = value.to_owned());
        assert_eq!(rejected(""), missing(field));
        assert_eq!(rejected("a\0"), malformed(field, MalformedReason::InvalidName));
        assert_eq!(
            rejected(&"x".repeat(max_bytes + 1)),
            limit(field, "bytes", max_bytes)
        );
    }
}

#[test]
fn delivery_fields_are_limited() {
    assert_eq!(
        rejected_request(|request| request.runs[0].key = vec![0; MAX_MESSAGE_KEY_BYTES + 1].into()),
        limit("MessageRun.key", "bytes", MAX_MESSAGE_KEY_BYTES)
    );
    assert_eq!(
        rejected_request(|request| message(request).body = vec![0; MAX_MESSAGE_BODY_BYTES + 1].into()),
        limit("MessageDelivery.body", "bytes", MAX_MESSAGE_BODY_BYTES)
    );
    let with_headers = |count: usize, bytes: usize| {
        let header = |n: usize| (format!("{n:02}"), "v".repeat(bytes));
        rejected_request(|request| message(request).headers = (0..count).map(header).collect())
    };
    assert_eq!(
        with_headers(MAX_HEADERS + 1, 0),
        limit("MessageDelivery.headers", "headers", MAX_HEADERS)
    );
    // A two-byte name and a value that is one byte too long.
    assert_eq!(
        with_headers(1, MAX_HEADER_BYTES - 1),
        limit("MessageDelivery.headers", "bytes", MAX_HEADER_BYTES)
    );
    let late = MAX_MESSAGE_TIME_MS + 1;
    assert_eq!(
        rejected_request(|request| message(request).time_unix_ms = Some(late)),
        unknown("MessageDelivery.time_unix_ms", late.cast_signed())
    );
}

#[test]
fn runs_are_not_empty_and_limited_together() {
    assert_eq!(
        rejected_request(|request| request.runs[0].messages.clear()),
        missing("MessageRun.messages")
    );
    let too_many = rejected_request(|request| {
        request.runs.push(request.runs[0].clone());
        request.runs[1].messages = vec![message(request).clone(); MAX_DELIVERIES_PER_REQUEST];
    });
    assert_eq!(
        too_many,
        limit("DeliverRequest.runs", "messages", MAX_DELIVERIES_PER_REQUEST)
    );
}

#[test]
fn results_are_validated_and_bounded() {
    let rejected =
        |results| DeliverResponse::try_from(v1::DeliverResponse { results }).expect_err("rejected");
    let failed = |kind, reason| {
        let error = Some(v1::RunError {
            delivered_count: 0,
            kind,
            reason,
            is_timeout: false,
        });
        vec![v1::RunResult { index: 0, error }]
    };
    for kind in [0, 9] {
        assert_eq!(
            rejected(failed(kind, String::new())),
            unknown("RunError.kind", kind.into())
        );
    }
    assert_eq!(
        rejected(failed(1, "x".repeat(MAX_TEXT_BYTES + 1))),
        limit("RunError.reason", "bytes", MAX_TEXT_BYTES)
    );
    assert_eq!(
        rejected(vec![v1::RunResult::default(); MAX_DELIVERIES_PER_REQUEST + 1]),
        limit("DeliverResponse.results", "results", MAX_DELIVERIES_PER_REQUEST)
    );
}

/// A handler's error is truncated rather than rejected, so that a long error chain cannot invalidate a response.
#[test]
fn long_reason_is_truncated_at_a_char_boundary() {
    // 511 bytes, then two-byte characters.
    let reason = format!("{}{}", "x".repeat(511), "ä".repeat(1000));
    let truncated = SendError::rejected(&reason);
    let response = |error| DeliverResponse {
        results: vec![RunResult {
            index: 0,
            result: Err(error),
        }],
    };
    let mut long = truncated.clone();
    long.reason = reason;
    let wire = v1::DeliverResponse::from(response(long));
    assert_eq!(DeliverResponse::try_from(wire), Ok(response(truncated)));
}

// ---- in-doubt lists ----

fn page(transactions: Vec<v1::InDoubtTransaction>) -> MalformedMessage {
    let page = v1::ListInDoubtResponse {
        transactions,
        ..v1::ListInDoubtResponse::default()
    };
    InDoubtPage::try_from(page).expect_err("rejected")
}

#[test]
fn in_doubt_list_is_validated_and_bounded() {
    let transaction = |state| v1::InDoubtTransaction { gtid: gtid(), state };
    let unfinished = |branches| {
        let recorded_at_unix_ms = 1;
        Some(State::Unfinished(v1::UnfinishedCommit {
            recorded_at_unix_ms,
            branches,
        }))
    };
    let undecided = |branches| {
        Some(State::Undecided(v1::UndecidedTransaction {
            branches,
            ..v1::UndecidedTransaction::default()
        }))
    };
    assert_eq!(page(vec![transaction(None)]), missing("InDoubtTransaction.state"));
    let unnamed = v1::InDoubtTransaction {
        gtid: Bytes::new(),
        state: undecided(Vec::new()),
    };
    assert_eq!(page(vec![unnamed]), missing("InDoubtTransaction.gtid"));
    let no_version_seven = v1::InDoubtTransaction {
        gtid: id(),
        state: undecided(Vec::new()),
    };
    assert_eq!(
        page(vec![no_version_seven]),
        malformed("InDoubtTransaction.gtid", MalformedReason::InvalidGtid)
    );
    let many = vec![v1::BranchStatus::default(); MAX_BRANCHES + 1];
    assert_eq!(
        page(vec![transaction(unfinished(many))]),
        limit("UnfinishedCommit.branches", "branches", MAX_BRANCHES)
    );
    let many = vec![v1::InquiringBranch::default(); MAX_BRANCHES + 1];
    assert_eq!(
        page(vec![transaction(undecided(many))]),
        limit("UndecidedTransaction.branches", "branches", MAX_BRANCHES)
    );
    let anonymous = vec![v1::InquiringBranch::default()];
    assert_eq!(
        page(vec![transaction(undecided(anonymous))]),
        missing("InquiringBranch.resource")
    );
    let long = vec![transaction(undecided(Vec::new())); MAX_PAGE_SIZE as usize + 1];
    assert_eq!(
        page(long),
        limit(
            "ListInDoubtResponse.transactions",
            "transactions",
            MAX_PAGE_SIZE as usize
        )
    );
}
