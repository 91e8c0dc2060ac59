//! Golden tests for the delivery protocol and for shared-branch messages. Services are upgraded one at a
//! time, so an older one must read what a newer one sends (J9).

use crate::fixture;
use bytes::Bytes;
use prost::Message as _;
use std::collections::BTreeMap;
use synod_proto::history::EncodedReport;
use synod_proto::ids::{CallId, ExecutionId, Gtid, InstanceId, RequestId, ResourceId, SharedBranchToken};
use synod_proto::message::{Delivery, SendError, SendErrorKind};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{BranchVote, Outcome, SessionRequest, SessionResponse, SharedBranch, Vote};
use synod_proto::v1;
use synod_proto::wire::{DeliverRequest, DeliverResponse, MalformedMessage, RunResult};

/// A message from any of the streams.
#[derive(Clone, Debug, PartialEq)]
enum GoldenFrame {
    Relay(DeliverRequest),
    Inbox(DeliverResponse),
    Request(SessionRequest),
    Response(SessionResponse),
}

impl GoldenFrame {
    fn encode(self) -> Bytes {
        match self {
            Self::Relay(frame) => v1::DeliverRequest::from(frame).encode_to_vec(),
            Self::Inbox(frame) => v1::DeliverResponse::from(frame).encode_to_vec(),
            Self::Request(request) => v1::SessionRequest::from(request).encode_to_vec(),
            Self::Response(response) => v1::SessionResponse::from(response).encode_to_vec(),
        }
        .into()
    }

    fn decode(name: &str, bytes: Bytes) -> Result<Self, MalformedMessage> {
        const READABLE: &str = "the fixture is valid protobuf";
        Ok(match name.split(':').next() {
            Some("relay") => Self::Relay(v1::DeliverRequest::decode(bytes).expect(READABLE).try_into()?),
            Some("inbox") => Self::Inbox(v1::DeliverResponse::decode(bytes).expect(READABLE).try_into()?),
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
    let minimal = |id: &str| Delivery::new("s", id, "orders").with_attempt(0);
    let keyed = |id| minimal(id).with_key(Bytes::from_static(b"a"));
    let full = keyed("1")
        .with_headers([("n".to_owned(), "v".to_owned())].into())
        .with_body(Bytes::from_static(b"hi"))
        .with_time(Some(gtid().began_at()))
        .with_attempt(2)
        .with_forced(true);
    let request = |runs| {
        GoldenFrame::Relay(DeliverRequest {
            inbox: "billing".into(),
            topic: "orders".into(),
            runs,
        })
    };
    let results = [
        Ok(()),
        Err(SendError::unavailable("full")),
        Err(SendError::new(SendErrorKind::Interrupted, "")),
        Err(SendError::rejected("no").after(7)),
        Err(SendError::permanent("")),
    ];
    let results = results.into_iter().enumerate();
    let results = results
        .map(|(index, result)| RunResult { index, result })
        .collect();
    vec![
        ("relay: readiness check", request(Vec::new())),
        (
            "relay: runs",
            request(vec![vec![full, keyed("2")], vec![minimal("3")]]),
        ),
        ("inbox: results", GoldenFrame::Inbox(DeliverResponse { results })),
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
                for_recovery: false,
            }),
        ),
        (
            "request: prepare and decide",
            GoldenFrame::Request(SessionRequest::PrepareAndDecide {
                request: RequestId(21),
                command: Bytes::from_static(&[0xa5, 0xa5]),
                shared: vec![open],
                hints: RoutingHints::from_iter([None, Some(InstanceId([0x66; 16]))]),
                report: EncodedReport::NONE,
            }),
        ),
        ("request: voted commit", voted(Vote::Commit)),
        ("request: voted read-only", voted(Vote::ReadOnly)),
        ("request: voted abort", voted(abort)),
        (
            "response: deliver",
            GoldenFrame::Response(SessionResponse::Deliver {
                branch,
                resource: RESOURCE,
                outcome: Outcome::Committed,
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
    for name in ["relay:", "request:", "response:"] {
        let unknown = GoldenFrame::decode(name, Bytes::from_static(&[0xc0, 0x3e, 0x01]));
        assert!(unknown.is_err(), "{name}");
    }
}
