//! Malformed relay and inbox frames and in-doubt lists are rejected with the field's name, before any
//! processing (A20).

use crate::malformed::{gtid, id, length, limit, malformed, missing, unknown};
use bytes::Bytes;
use synod_proto::ids::Position;
use synod_proto::limits::{
    MAX_BRANCHES, MAX_DELIVERIES_PER_FRAME, MAX_HEADER_BYTES, MAX_HEADERS, MAX_MESSAGE_BODY_BYTES,
    MAX_MESSAGE_KEY_BYTES, MAX_PAGE_SIZE, MAX_TEXT_BYTES, MAX_TOPIC_BYTES, MAX_UNSETTLED,
};
use synod_proto::message::{DeliveryResponse, DeliveryResult, InboxFrame, OutboxWatermark, RelayFrame};
use synod_proto::session::InDoubtPage;
use synod_proto::v1;
use synod_proto::v1::delivery_response::Result as WireResult;
use synod_proto::v1::in_doubt_transaction::State;
use synod_proto::v1::inbox_frame::Frame as FromInbox;
use synod_proto::v1::relay_frame::Frame as FromRelay;
use synod_proto::wire::{MalformedMessage, MalformedReason};

fn from_relay(frame: FromRelay) -> MalformedMessage {
    RelayFrame::try_from(v1::RelayFrame { frame: Some(frame) }).expect_err("rejected")
}

fn from_inbox(frame: FromInbox) -> MalformedMessage {
    InboxFrame::try_from(v1::InboxFrame { frame: Some(frame) }).expect_err("rejected")
}

#[test]
fn empty_frame_is_rejected() {
    let empty = RelayFrame::try_from(v1::RelayFrame::default());
    assert_eq!(empty, Err(missing("RelayFrame.frame")));
    let empty = InboxFrame::try_from(v1::InboxFrame::default());
    assert_eq!(empty, Err(missing("InboxFrame.frame")));
}

/// T11: the handshake must carry complete ids for sender and receiver.
#[test]
fn handshake_requires_valid_ids() {
    let hello = v1::RelayHello {
        source: id(),
        cluster_id: None,
        consumer: "billing".into(),
    };
    let rejected = |hello| from_relay(FromRelay::Hello(hello));
    let without_source = v1::RelayHello {
        source: Bytes::new(),
        ..hello.clone()
    };
    assert_eq!(rejected(without_source), missing("RelayHello.source"));
    let half = v1::RelayHello {
        source: Bytes::from_static(&[1; 3]),
        ..hello.clone()
    };
    assert_eq!(rejected(half), length("RelayHello.source", 3));
    // Absent means unbound; present but empty is a bug.
    let empty = v1::RelayHello {
        cluster_id: Some(Bytes::new()),
        ..hello.clone()
    };
    assert_eq!(rejected(empty), missing("RelayHello.cluster_id"));
    let unnamed = v1::RelayHello {
        consumer: String::new(),
        ..hello.clone()
    };
    assert_eq!(rejected(unnamed), missing("RelayHello.consumer"));
    let long = v1::RelayHello {
        consumer: "c".repeat(MAX_TOPIC_BYTES + 1),
        ..hello
    };
    assert_eq!(
        rejected(long),
        limit("RelayHello.consumer", "bytes", MAX_TOPIC_BYTES)
    );

    let welcome = |resource| {
        let watermark = 1;
        let highest_applied = 0;
        from_inbox(FromInbox::Welcome(v1::InboxWelcome {
            resource,
            watermark,
            highest_applied,
        }))
    };
    assert_eq!(welcome(Bytes::new()), missing("InboxWelcome.resource"));
    assert_eq!(
        welcome(Bytes::from_static(&[1; 3])),
        length("InboxWelcome.resource", 3)
    );
}

fn delivery() -> v1::MessageDelivery {
    v1::MessageDelivery {
        id: id(),
        position: 1,
        topic: "orders".into(),
        ..v1::MessageDelivery::default()
    }
}

#[test]
fn delivery_fields_are_limited() {
    let rejected = |delivery| {
        let deliveries = vec![delivery];
        from_relay(FromRelay::Batch(v1::DeliveryBatch { deliveries }))
    };
    let header = |count: usize, bytes: usize| {
        let header = |n: usize| (format!("{n:02}"), "v".repeat(bytes));
        (0..count).map(header).collect()
    };
    let key = vec![0; MAX_MESSAGE_KEY_BYTES + 1].into();
    let body = vec![0; MAX_MESSAGE_BODY_BYTES + 1].into();
    // A two-byte name and a value that is one byte too long.
    let long = MAX_HEADER_BYTES - 1;
    for (delivery, expected) in [
        (
            v1::MessageDelivery {
                id: Bytes::new(),
                ..delivery()
            },
            missing("MessageDelivery.id"),
        ),
        (
            v1::MessageDelivery {
                id: Bytes::from_static(&[1; 3]),
                ..delivery()
            },
            length("MessageDelivery.id", 3),
        ),
        (
            v1::MessageDelivery {
                position: 0,
                ..delivery()
            },
            unknown("MessageDelivery.position", 0),
        ),
        (
            v1::MessageDelivery {
                previous: Some(0),
                ..delivery()
            },
            unknown("MessageDelivery.previous", 0),
        ),
        (
            v1::MessageDelivery {
                topic: String::new(),
                ..delivery()
            },
            missing("MessageDelivery.topic"),
        ),
        (
            v1::MessageDelivery {
                topic: "t".repeat(MAX_TOPIC_BYTES + 1),
                ..delivery()
            },
            limit("MessageDelivery.topic", "bytes", MAX_TOPIC_BYTES),
        ),
        (
            v1::MessageDelivery { key, ..delivery() },
            limit("MessageDelivery.key", "bytes", MAX_MESSAGE_KEY_BYTES),
        ),
        (
            v1::MessageDelivery { body, ..delivery() },
            limit("MessageDelivery.body", "bytes", MAX_MESSAGE_BODY_BYTES),
        ),
        (
            v1::MessageDelivery {
                headers: header(MAX_HEADERS + 1, 0),
                ..delivery()
            },
            limit("MessageDelivery.headers", "headers", MAX_HEADERS),
        ),
        (
            v1::MessageDelivery {
                headers: header(1, long),
                ..delivery()
            },
            limit("MessageDelivery.headers", "bytes", MAX_HEADER_BYTES),
        ),
    ] {
        assert_eq!(rejected(delivery), expected);
    }
    let deliveries = vec![delivery(); MAX_DELIVERIES_PER_FRAME + 1];
    assert_eq!(
        from_relay(FromRelay::Batch(v1::DeliveryBatch { deliveries })),
        limit("DeliveryBatch.deliveries", "deliveries", MAX_DELIVERIES_PER_FRAME)
    );
}

/// T13: a watermark is a position and a bounded list, which may arrive unsorted.
#[test]
fn watermark_is_a_position_and_a_bounded_list() {
    let watermark = |up_to, unsettled| FromRelay::Watermark(v1::OutboxWatermark { up_to, unsettled });
    assert_eq!(
        from_relay(watermark(0, Vec::new())),
        unknown("OutboxWatermark.up_to", 0)
    );
    assert_eq!(
        from_relay(watermark(9, vec![1; MAX_UNSETTLED + 1])),
        limit("OutboxWatermark.unsettled", "positions", MAX_UNSETTLED)
    );
    let frame = Some(watermark(9, vec![7, 2, 5]));
    let expected = RelayFrame::Watermark(OutboxWatermark {
        up_to: Position(9),
        unsettled: [2, 5, 7].map(Position).into(),
    });
    assert_eq!(RelayFrame::try_from(v1::RelayFrame { frame }), Ok(expected));
}

fn response(response: Option<WireResult>) -> v1::DeliveryResponse {
    v1::DeliveryResponse {
        position: 1,
        send_id: 1,
        result: response,
    }
}

#[test]
fn delivery_response_requires_position_and_result() {
    let rejected = |responses| from_inbox(FromInbox::Responses(v1::DeliveryResponses { responses }));
    assert_eq!(rejected(vec![response(None)]), missing("DeliveryResponse.result"));
    let applied = response(Some(WireResult::Applied(v1::EmptyResult {})));
    let nowhere = v1::DeliveryResponse {
        position: 0,
        ..applied.clone()
    };
    let zero = MalformedReason::Unknown { value: 0 };
    assert_eq!(
        rejected(vec![nowhere]),
        malformed("DeliveryResponse.position", zero)
    );
    let gap = response(Some(WireResult::Gap(0)));
    assert_eq!(rejected(vec![gap]), malformed("DeliveryResponse.gap", zero));
    let long = || "x".repeat(MAX_TEXT_BYTES + 1);
    assert_eq!(
        rejected(vec![response(Some(WireResult::Failed(long())))]),
        limit("DeliveryResponse.failed", "bytes", MAX_TEXT_BYTES)
    );
    assert_eq!(
        rejected(vec![response(Some(WireResult::Busy(long())))]),
        limit("DeliveryResponse.busy", "bytes", MAX_TEXT_BYTES)
    );
    assert_eq!(
        rejected(vec![applied; MAX_DELIVERIES_PER_FRAME + 1]),
        limit(
            "DeliveryResponses.responses",
            "responses",
            MAX_DELIVERIES_PER_FRAME
        )
    );
}

/// A handler's error is truncated rather than rejected, so that a long error chain cannot break the stream.
#[test]
fn long_reason_is_truncated_at_a_char_boundary() {
    // 511 bytes, then two-byte characters.
    let text = format!("{}{}", "x".repeat(511), "ä".repeat(1000));
    for (sent, received) in [
        (
            DeliveryResult::Failed { text: text.clone() },
            DeliveryResult::failed(text.clone()),
        ),
        (
            DeliveryResult::Busy { text: text.clone() },
            DeliveryResult::busy(text),
        ),
    ] {
        let frame = |response| {
            InboxFrame::Responses(vec![DeliveryResponse {
                position: Position(1),
                send_id: synod_proto::ids::SendId(1),
                result: response,
            }])
        };
        let wire = v1::InboxFrame::from(frame(sent));
        assert_eq!(InboxFrame::try_from(wire), Ok(frame(received)));
    }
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
