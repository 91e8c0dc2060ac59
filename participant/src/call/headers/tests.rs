//! Tests of the headers' encoding, validation and size limit.

use proptest::prelude::*;
use prost_reflect::{DescriptorPool, DynamicMessage};
use synod_participant_core::access::{Access, AccessKind, KeyDigest};
use synod_proto::command::BranchRef;
use synod_proto::history::{SpanKind, TimelineSpan};
use synod_proto::ids::{InstanceId, ResourceId, SharedBranchToken};
use synod_proto::limits::MAX_TEXT_BYTES;
use synod_proto::routing::RoutedBranch;
use synod_proto::session::{AbortKind, SharedBranch};

use super::*;

const VECTORS: &str = include_str!("../../../../proto/tests/fixtures/call_headers.txt");

/// An entry of [`VECTORS`], whose format is described in the file.
#[derive(Clone, Debug, Default)]
struct TestVector {
    name: &'static str,
    header: &'static str,
    values: Vec<&'static str>,
    result: &'static str,
    error: &'static str,
    fields: String,
}

impl TestVector {
    fn headers(&self) -> HeaderMap {
        let name = HeaderName::from_static(self.header);
        let header = |&value| (name.clone(), HeaderValue::from_static(value));
        self.values.iter().map(header).collect()
    }

    /// Encodes the fields according to the `.proto` file, without the code under test.
    fn encode_fields(&self) -> String {
        let pool = DescriptorPool::decode(v1::FILE_DESCRIPTOR_SET).unwrap();
        let descriptor = pool.get_message_by_name(match self.header == CONTEXT_HEADER {
            true => "synod.v1.CallContext",
            false => "synod.v1.CallVotes",
        });
        let message = DynamicMessage::parse_text_format(descriptor.unwrap(), &self.fields).unwrap();
        base64::engine::general_purpose::STANDARD_NO_PAD.encode(message.encode_to_vec())
    }
}

fn vectors() -> Vec<TestVector> {
    let mut vectors = Vec::<TestVector>::new();
    for line in VECTORS
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        if line.starts_with('[') {
            vectors.push(TestVector::default());
        }
        let vector = vectors.last_mut().unwrap();
        match line.split_once(':').map(|(key, value)| (key, value.trim())) {
            _ if line.starts_with('[') => vector.name = line.trim_matches(['[', ']']),
            _ if line.starts_with(' ') => vector.fields += line,
            Some(("header", header)) => vector.header = header,
            Some(("value", value)) => vector.values.push(value),
            Some(("result", result)) => vector.result = result,
            Some(("error", error)) => vector.error = error,
            _ => panic!("unexpected line: {line}"),
        }
    }
    vectors
}

/// Returns the context of the test vectors.
fn context() -> CallContext {
    CallContext {
        cluster_id: ClusterId(*b"cluster-id-16-by"),
        gtid: "017f22e2-79b0-7cc3-98c4-dc0c0c07398f".parse().unwrap(),
        call: CallId(0xfffe_fdfc_fbfa_f9f8),
        deadline: UnixMillis(1_645_557_772_000),
        upstream: UpstreamState::default(),
    }
}

/// Reads whichever header is present, and encodes its content again.
fn read_and_encode(headers: &HeaderMap) -> Result<Option<HeaderValue>, InvalidHeader> {
    let read = read_context(headers, &Method::POST)?.map(|read| encode_context(&read, &Method::POST));
    Ok(read.or(read_votes(headers, &context())?.map(|read| encode_votes(&context(), read))))
}

fn decode_votes(value: HeaderValue) -> CallVotes {
    let headers = HeaderMap::from_iter([(VOTES_HEADER, value)]);
    read_votes(&headers, &context()).unwrap().unwrap().votes
}

/// J9: services of different versions, and in other languages, exchange these headers.
#[test]
fn test_vectors_are_accepted_or_rejected() {
    for vector in vectors() {
        let name = vector.name;
        match (vector.result, read_and_encode(&vector.headers())) {
            ("canonical" | "accept", Ok(Some(value))) => assert_eq!(value, vector.encode_fields(), "{name}"),
            ("reject", Err(error)) if !vector.error.is_empty() => {
                assert_eq!(error.name, vector.header, "{name}");
                assert!(error.reason.contains(vector.error), "{name}: {error}");
            }
            (expected, actual) => panic!("{name}: expected `{expected}`, got {actual:?}"),
        }
        if !vector.fields.is_empty() {
            let is_exact = vector.values == [vector.encode_fields()];
            assert_eq!(is_exact, vector.result != "accept", "{name}");
        }
    }
    assert_eq!(read_and_encode(&HeaderMap::new()), Ok(None));
}

/// J9: a round trip would not detect two fields that both the reader and the writer swap.
#[test]
fn fields_have_their_specified_meaning() {
    let vectors = vectors();
    let headers = |name| {
        vectors
            .iter()
            .find(|vector| vector.name == name)
            .unwrap()
            .headers()
    };
    assert_eq!(
        read_context(&headers("context"), &Method::POST),
        Ok(Some(context()))
    );
    let branch = |call, execution, resource: &[u8; 16]| RoutedBranch {
        branch: BranchRef {
            call: CallId(call),
            execution: ExecutionId(execution),
            resource: ResourceId(*resource),
        },
        instance: None,
    };
    let shared = SharedBranchCalls {
        branch: SharedBranch {
            call: CallId(12),
            execution: ExecutionId(13),
            resource: ResourceId(*b"resource-id-0002"),
            instance: InstanceId(*b"instance-id-0001"),
            token: SharedBranchToken(14),
            call_count: 2,
        },
        count_seen: 3,
    };
    let votes = CallVotes {
        execution: ExecutionId(9),
        branches: vec![branch(context().call.0, 9, b"resource-id-0001")],
        read_only: vec![(CallId(10), ExecutionId(11))],
        shared: vec![shared],
        excluded: vec![branch(15, 16, b"resource-id-0003")],
        ..CallVotes::default()
    };
    assert_eq!(
        read_votes(&headers("votes_nested"), &context()),
        Ok(Some(ResponseVotes {
            votes,
            failure: PartFailure::Final,
            has_run_step: false,
            route: String::new(),
            timeline: Timeline::default()
        }))
    );
}

/// A20: the failure message and the excluded branches are truncated, and the rest fits the limit.
#[test]
fn votes_size_is_bounded() {
    let (call, execution) = (CallId(u64::MAX), ExecutionId(u64::MAX));
    let shared = SharedBranchCalls {
        branch: SharedBranch {
            call,
            execution,
            resource: ResourceId([0xff; 16]),
            instance: InstanceId([0xff; 16]),
            token: SharedBranchToken(u64::MAX),
            call_count: u32::MAX,
        },
        count_seen: u32::MAX,
    };
    let branch = BranchRef {
        call,
        execution,
        resource: ResourceId([0xff; 16]),
    };
    let instance = Some(shared.branch.instance);
    let branch = RoutedBranch { branch, instance };
    let cause = AbortCause::new(AbortKind::VotedAbort, "ä".repeat(1000)).with_branch(call, execution);
    let accesses = Vec::from_iter((0..).take(MAX_BRANCHES).map(|number| Access {
        resource: ResourceId([number; 16]),
        kind: AccessKind::Shared(shared.branch.instance),
        route: "POST /path".to_owned(),
        key: Some(KeyDigest::of("key")),
    }));
    for (prepared_count, read_only_count, shared_count, excluded_count) in [
        (MAX_BRANCHES, 0, 0, 0),
        (0, MAX_BRANCHES, 0, 0),
        (0, 0, MAX_BRANCHES, 0),
        (0, 0, 0, MAX_BRANCHES),
        (1, 2, 3, MAX_BRANCHES - 6),
    ] {
        let mut expected = CallVotes {
            execution,
            branches: vec![branch.clone(); prepared_count],
            read_only: vec![(call, execution); read_only_count],
            shared: vec![shared; shared_count],
            excluded: vec![branch.clone(); 2 * MAX_BRANCHES],
            failure: Some(cause.clone()),
            accesses: accesses.clone(),
            // Votes with an overlap list only excluded branches.
            overlap: (excluded_count == MAX_BRANCHES).then(|| "x".repeat(MAX_TEXT_BYTES)),
        };
        let value = encode_votes(
            &context(),
            ResponseVotes {
                votes: expected.clone(),
                has_run_step: true,
                route: "x".repeat(MAX_ROUTE_BYTES),
                failure: match expected.overlap {
                    Some(_) => PartFailure::Transient,
                    None => PartFailure::Deadlock("x".repeat(MAX_TEXT_BYTES)),
                },
                timeline: Timeline::default(),
            },
        );
        assert!(BASE64.decode(&value).unwrap().len() <= MAX_VOTES_BYTES);
        expected.excluded.truncate(excluded_count);
        expected.failure.as_mut().unwrap().text = truncate_to(cause.text.clone(), MAX_FAILURE_MESSAGE_BYTES);
        assert_eq!(decode_votes(value), expected);
    }
}

#[test]
fn paths_of_a_large_cart_share_one_name_and_keep_their_keys() {
    let cart = |item_count, route: fn(u8) -> String| {
        Vec::from_iter((0..item_count).map(|item| Access {
            resource: ResourceId([1; 16]),
            kind: AccessKind::Write,
            route: route(item),
            key: Some(KeyDigest::of(&item.to_string())),
        }))
    };
    let path = |item| format!("POST /reserve/{item}");
    assert_eq!(
        accesses::decode(accesses::encode(cart(4, path))),
        Ok(cart(4, path))
    );
    let groups = accesses::encode(cart(32, path));
    assert_eq!(groups.len(), 1);
    assert_eq!(
        accesses::decode(groups),
        Ok(cart(32, |_| "POST /reserve/…".to_owned()))
    );
}

/// A20: another implementation's long message is truncated, so that the rest of its vote is not lost.
#[test]
fn long_failure_message_is_truncated_when_read() {
    let votes = decode_votes(encode(&v1::CallVotes {
        min_reader_version: VERSION,
        gtid: context().gtid.into(),
        call: context().call.0,
        failure: Some(v1::AbortCause {
            text: "x".repeat(2 * MAX_TEXT_BYTES),
            ..v1::AbortCause::default()
        }),
        ..v1::CallVotes::default()
    }));
    assert_eq!(votes.failure.unwrap().text.len(), MAX_TEXT_BYTES);
}

#[test]
fn timeline_is_shortened_to_fit_and_ignored_if_malformed() {
    let votes = CallVotes {
        read_only: vec![(CallId(1), ExecutionId(2))],
        ..CallVotes::default()
    };
    let span = TimelineSpan {
        name: "x".repeat(100),
        ..TimelineSpan::new(SpanKind::Call, u32::MAX, u32::MAX)
    };
    let response = ResponseVotes {
        votes: votes.clone(),
        failure: PartFailure::Final,
        has_run_step: false,
        route: String::new(),
        timeline: Timeline {
            spans: vec![span; 20],
            omitted_count: 0,
        },
    };
    let bytes = BASE64.decode(encode_votes(&context(), response)).unwrap();
    assert!(bytes.len() <= MAX_VOTES_WITH_TIMELINE_BYTES);
    let mut wire = v1::CallVotes::decode(&bytes[..]).unwrap();
    let timeline = v1::Timeline::decode(wire.timeline).unwrap();
    assert_eq!((timeline.spans.len(), timeline.omitted_count), (6, 14));
    wire.timeline = Bytes::from_static(b"\xff\xff");
    assert_eq!(decode_votes(encode(&wire)), votes);
}

proptest! {
    /// A20: arbitrary input yields a value or an error, never a panic. The bytes replace part of a valid header,
    /// because purely random ones would rarely get past the version.
    #[test]
    fn arbitrary_bytes_never_panic(
        vector in prop::sample::select(Vec::from_iter(vectors().into_iter().filter(|one| one.result != "reject"))),
        range in any::<[prop::sample::Index; 2]>(),
        noise in prop_oneof![prop::collection::vec(any::<u8>(), 0..3), any::<Vec<u8>>()],
    ) {
        let mut bytes = BASE64.decode(vector.values[0]).unwrap();
        let [start, end] = range.map(|index| index.index(bytes.len() + 1));
        bytes.splice(start..end.max(start), noise.clone());
        let name = HeaderName::from_static(vector.header);
        let values = [HeaderValue::try_from(BASE64.encode(bytes)), HeaderValue::try_from(noise)];
        for value in values.into_iter().flatten() {
            if let Ok(Some(value)) = read_and_encode(&HeaderMap::from_iter([(name.clone(), value)])) {
                prop_assert!(read_and_encode(&HeaderMap::from_iter([(name.clone(), value)])).is_ok());
            }
        }
    }
}
