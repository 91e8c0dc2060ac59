//! Golden tests for relay and inbox frames and for shared-branch messages. Services are upgraded one at a
//! time, so an older one must read what a newer one sends (J9).

use crate::fixture;
use bytes::Bytes;
use prost::Message as _;
use std::collections::BTreeMap;
use synod_proto::ids::{
    CallId, ClusterId, ExecutionId, Gtid, InstanceId, MessageId, Position, RequestId, ResourceId, SendId,
    Sequence, SharedBranchToken, UnixMillis,
};
use synod_proto::message::{
    DeliveryResponse, DeliveryResult, InboxFrame, InboxWelcome, MessageDelivery, OutboxWatermark, RelayFrame,
    RelayHello,
};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{BranchVote, Outcome, SessionRequest, SessionResponse, SharedBranch, Vote};
use synod_proto::v1;
use synod_proto::wire::MalformedMessage;

/// A message from any of the streams.
#[derive(Clone, Debug, PartialEq)]
enum GoldenFrame {
    Relay(RelayFrame),
    Inbox(InboxFrame),
    Request(SessionRequest),
    Response(SessionResponse),
}

impl GoldenFrame {
    fn encode(self) -> Bytes {
        match self {
            Self::Relay(frame) => v1::RelayFrame::from(frame).encode_to_vec(),
            Self::Inbox(frame) => v1::InboxFrame::from(frame).encode_to_vec(),
            Self::Request(request) => v1::SessionRequest::from(request).encode_to_vec(),
            Self::Response(response) => v1::SessionResponse::from(response).encode_to_vec(),
        }
        .into()
    }

    fn decode(name: &str, bytes: Bytes) -> Result<Self, MalformedMessage> {
        const READABLE: &str = "the fixture is valid protobuf";
        Ok(match name.split(':').next() {
            Some("relay") => Self::Relay(v1::RelayFrame::decode(bytes).expect(READABLE).try_into()?),
            Some("inbox") => Self::Inbox(v1::InboxFrame::decode(bytes).expect(READABLE).try_into()?),
            Some("request") => Self::Request(v1::SessionRequest::decode(bytes).expect(READABLE).try_into()?),
            Some("response") => {
                Self::Response(v1::SessionResponse::decode(bytes).expect(READABLE).try_into()?)
            }
            other => panic!("unknown message type {other:?}"),
        })
    }
}

fn fixtures() -> BTreeMap<&'static str, Bytes> {
    fixture::read(include_str!("fixtures/frames.txt"))
}

fn gtid() -> Gtid {
    "017f22e2-79b0-7cc3-98c4-dc0c0c07398f".parse().expect("a gtid")
}

const RESOURCE: ResourceId = ResourceId([0x22; 16]);

/// Returns the expected values of the relay and inbox fixtures.
fn messages() -> Vec<(&'static str, GoldenFrame)> {
    let first = MessageDelivery {
        id: MessageId([0x33; 16]),
        position: Position(5),
        send_id: SendId(1 << 40),
        attempt: 2,
        previous: Some(Position(4)),
        topic: "orders".into(),
        key: Bytes::from_static(b"a"),
        sequence: Sequence(3),
        headers: [("n".to_owned(), "v".to_owned())].into(),
        body: Bytes::from_static(b"hi"),
        published_at: gtid().began_at(),
    };
    let least = MessageDelivery {
        id: MessageId([0x34; 16]),
        position: Position(6),
        send_id: SendId(0),
        attempt: 0,
        previous: None,
        topic: "t".into(),
        key: Bytes::new(),
        sequence: Sequence(0),
        headers: BTreeMap::new(),
        body: Bytes::new(),
        published_at: UnixMillis(0),
    };
    let hello = |cluster_id, consumer: &str| {
        GoldenFrame::Relay(RelayFrame::Hello(RelayHello {
            source: ResourceId([0x11; 16]),
            cluster_id,
            consumer: consumer.into(),
        }))
    };
    let results = [
        DeliveryResult::Applied,
        DeliveryResult::Duplicate,
        DeliveryResult::Failed { text: "no".into() },
        DeliveryResult::Gap { missing: Position(4) },
        DeliveryResult::Stale,
        DeliveryResult::Busy { text: "full".into() },
    ];
    let results = results
        .into_iter()
        .zip(1..)
        .map(|(result, number)| DeliveryResponse {
            position: Position(number),
            send_id: SendId(number + 10),
            result,
        });
    vec![
        ("relay: hello", hello(Some(ClusterId([0x22; 16])), "billing")),
        ("relay: hello without cluster id", hello(None, "c")),
        (
            "relay: deliveries",
            GoldenFrame::Relay(RelayFrame::Deliver(vec![first, least])),
        ),
        (
            "relay: watermark",
            GoldenFrame::Relay(RelayFrame::Watermark(OutboxWatermark {
                up_to: Position(1000),
                unsettled: vec![Position(5), Position(7), Position(300)],
            })),
        ),
        (
            "inbox: welcome",
            GoldenFrame::Inbox(InboxFrame::Welcome(InboxWelcome {
                resource: ResourceId([0x44; 16]),
                watermark: Position(99),
                highest_applied: Position(103),
            })),
        ),
        (
            "inbox: answers",
            GoldenFrame::Inbox(InboxFrame::Responses(results.collect())),
        ),
        (
            "inbox: watermark reached",
            GoldenFrame::Inbox(InboxFrame::WatermarkAcked(Position(1000))),
        ),
    ]
}

/// Returns the expected values of the session fixtures.
fn session() -> Vec<(&'static str, GoldenFrame)> {
    let branch = gtid().branch(CallId(7), ExecutionId(9));
    let voted = |vote| {
        GoldenFrame::Request(SessionRequest::Voted(BranchVote {
            branch,
            resource: RESOURCE,
            vote,
        }))
    };
    let open = SharedBranch {
        call: CallId(7),
        execution: ExecutionId(9),
        resource: RESOURCE,
        instance: InstanceId([0x55; 16]),
        token: SharedBranchToken(3),
        call_count: 2,
    };
    let abort = Vote::Abort { cause: "no".into() };
    vec![
        (
            "request: attach",
            GoldenFrame::Request(SessionRequest::Attach {
                request: RequestId(7),
                cluster_id: None,
                resources: Vec::new(),
                instance: Some(InstanceId([0x55; 16])),
            }),
        ),
        (
            "request: prepare and decide",
            GoldenFrame::Request(SessionRequest::PrepareAndDecide {
                request: RequestId(21),
                command: Bytes::from_static(&[0xa5, 0xa5]),
                shared: vec![open],
                hints: RoutingHints::from_iter([None, Some(InstanceId([0x66; 16]))]),
            }),
        ),
        ("request: voted commit", voted(Vote::Commit { proof: 762 })),
        ("request: voted read-only", voted(Vote::ReadOnly)),
        ("request: voted abort", voted(abort)),
        (
            "response: deliver",
            GoldenFrame::Response(SessionResponse::Deliver {
                branch,
                resource: RESOURCE,
                outcome: Outcome::Committed,
                proof: 762,
            }),
        ),
        (
            "response: prepare",
            GoldenFrame::Response(SessionResponse::Prepare {
                branch,
                resource: RESOURCE,
                token: SharedBranchToken(3),
                call_count: 2,
            }),
        ),
    ]
}

fn frames() -> BTreeMap<&'static str, GoldenFrame> {
    messages().into_iter().chain(session()).collect()
}

#[test]
fn frames_encode_to_the_fixtures() {
    let encoded: BTreeMap<_, _> = frames()
        .into_iter()
        .map(|(name, frame)| (name, frame.encode()))
        .collect();
    assert_eq!(encoded, fixtures());
}

#[test]
fn fixtures_decode_to_the_frames() {
    let decoded: BTreeMap<_, _> = fixtures()
        .into_iter()
        .map(|(name, bytes)| (name, GoldenFrame::decode(name, bytes)))
        .collect();
    let expected: BTreeMap<_, _> = frames()
        .into_iter()
        .map(|(name, frame)| (name, Ok(frame)))
        .collect();
    assert_eq!(decoded, expected);
}

/// Forward compatibility: unknown fields are skipped, and an unknown frame type is rejected.
#[test]
fn unknown_fields_are_skipped_and_unknown_frames_rejected() {
    for (name, bytes) in fixtures() {
        // Field 1000 of the outer message, a varint.
        let longer = Bytes::from([&bytes[..], &[0xc0, 0x3e, 0x01][..]].concat());
        assert_eq!(
            GoldenFrame::decode(name, longer),
            Ok(frames()[name].clone()),
            "{name}"
        );
    }
    for name in ["relay:", "inbox:", "request:", "response:"] {
        let unknown = GoldenFrame::decode(name, Bytes::from_static(&[0xc0, 0x3e, 0x01]));
        assert!(unknown.is_err(), "{name}");
    }
}

/// Every frame type needs a fixture. Adding a type makes this match fail to compile, as a reminder.
#[test]
fn every_relay_and_inbox_frame_has_a_fixture() {
    let tag = |frame: &GoldenFrame| match frame {
        GoldenFrame::Relay(RelayFrame::Hello(_)) => 0,
        GoldenFrame::Relay(RelayFrame::Deliver(_)) => 1,
        GoldenFrame::Relay(RelayFrame::Watermark(_)) => 2,
        GoldenFrame::Inbox(InboxFrame::Welcome(_)) => 3,
        GoldenFrame::Inbox(InboxFrame::Responses(_)) => 4,
        GoldenFrame::Inbox(InboxFrame::WatermarkAcked(_)) => 5,
        GoldenFrame::Request(_) | GoldenFrame::Response(_) => 6,
    };
    let tags: std::collections::BTreeSet<u8> = frames().values().map(tag).collect();
    assert!(tags.into_iter().eq(0..=6));
}
