//! Tests of the metadata encoding, its size limits and its validation.

use super::*;
use proptest::prelude::*;
use synod_participant_core::transaction::{FailedCall, SharedBranchCalls};
use synod_proto::command::BranchRef;
use synod_proto::ids::{ClusterId, ExecutionId, Gtid, InstanceId, ResourceId, SharedBranchToken, UnixMillis};
use synod_proto::session::{AbortCause, AbortKind, SharedBranch};

/// Id of the call whose response is decoded.
const CALL: CallId = CallId(77);

fn headers(key: &HeaderName, bytes: &[u8]) -> HeaderMap {
    HeaderMap::from_iter([(key.clone(), binary_value(bytes))])
}

fn bytes(headers: &HeaderMap, key: &HeaderName) -> Vec<u8> {
    let map = MetadataMap::from_headers(headers.clone());
    let value = map.get_bin(key.as_str()).expect("the key is present");
    value.to_bytes().expect("base64").to_vec()
}

fn context() -> CallContext {
    CallContext {
        cluster_id: ClusterId([1; 16]),
        gtid: Gtid::new(UnixMillis(0x0102_0304_0506), [0xff; 10]),
        call: CallId(2),
        deadline: UnixMillis(3),
    }
}

/// Encodes and decodes the votes.
fn round_trip(reply: CallVotes) -> CallVotes {
    let mut headers = HeaderMap::from_iter([(VOTES_KEY, votes(reply).expect("within the limits"))]);
    let votes = take_votes(&mut headers, CALL).expect("well-formed");
    assert!(headers.is_empty());
    votes.expect("there")
}

/// Returns the largest possible votes, with numbers and messages of maximum length.
fn largest() -> CallVotes {
    let (call, execution) = (CallId(u64::MAX), ExecutionId(u64::MAX));
    let branch = BranchRef {
        call,
        execution,
        resource: ResourceId([0xff; 16]),
        proof: u64::MAX,
    };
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
    let text = "x".repeat(MAX_FAILURE_MESSAGE_BYTES);
    let cause = AbortCause::new(AbortKind::VotedAbort, text).with_branch(call, execution);
    CallVotes {
        execution,
        branches: vec![branch.clone()],
        read_only: vec![(call, execution)],
        failed: vec![FailedCall { call, cause }; MAX_FAILED_CALLS],
        shared: vec![shared; MAX_BRANCHES - 3],
        excluded: vec![branch],
    }
}

#[test]
fn largest_votes_round_trip() {
    assert_eq!(round_trip(largest()), largest());
}

/// A20: too many branches are an error; messages and the branches to notify of an abort are truncated.
#[test]
fn votes_size_is_bounded() {
    let mut many = largest();
    many.read_only = vec![(CallId(1), ExecutionId(1)); 3];
    assert_eq!(votes(many), Err(TooManyVotes { branch_count: 65 }));
    let mut long = largest();
    long.failed[0].cause.text = "ä".repeat(1000);
    long.excluded = vec![long.branches[0].clone(); 9];
    let mut expected = largest();
    expected.failed[0].cause.text = truncate_to("ä".repeat(1000), MAX_FAILURE_MESSAGE_BYTES);
    assert_eq!(round_trip(long), expected);
}

/// The coordinator would reject the commit request.
#[test]
fn shared_branch_without_calls_is_rejected() {
    let mut reply = largest();
    reply.shared[0].branch.call_count = 0;
    let mut headers = HeaderMap::from_iter([(VOTES_KEY, encode_value(&reply))]);
    assert!(take_votes(&mut headers, CALL).is_err());
}

/// T4: only a few failed calls are listed. Discarding those must not discard the omitted ones.
#[test]
fn truncating_failed_calls_fails_the_current_call() {
    let failed = |call| FailedCall {
        call: CallId(call),
        cause: AbortCause::new(AbortKind::RollbackOnly, "away"),
    };
    let reply = |calls: &[u64]| CallVotes {
        failed: calls.iter().copied().map(failed).collect(),
        ..CallVotes::default()
    };
    assert_eq!(round_trip(reply(&[1, 2, 3, 4, 5, 6])), reply(&[1, 2, 3, CALL.0]));
}

/// J9: services of different versions exchange this metadata. Increment the version when these bytes change.
#[test]
fn encoding_is_stable() {
    let mut map = HeaderMap::new();
    write_context(&context(), &mut map);
    assert_eq!(read_context(&map), Ok(Some(context())));
    let expected = [
        &[1, 16][..],
        &[1; 16],
        &[16, 1, 2, 3, 4, 5, 6, 0x7f, 0xff, 0xbf],
        &[0xff; 7],
        &[2, 3],
    ];
    assert_eq!(bytes(&map, &CONTEXT_KEY), expected.concat());
    let reply = CallVotes {
        execution: ExecutionId(5),
        read_only: vec![(CallId(6), ExecutionId(7))],
        ..CallVotes::default()
    };
    let map = HeaderMap::from_iter([(VOTES_KEY, votes(reply).expect("within the limits"))]);
    assert_eq!(bytes(&map, &VOTES_KEY), [1, 5, 0, 1, 6, 7, 0, 0, 0]);
}

#[test]
fn truncated_padded_duplicate_or_newer_metadata_is_rejected() {
    let mut map = HeaderMap::new();
    write_context(&context(), &mut map);
    let whole = bytes(&map, &CONTEXT_KEY);
    let rejected = |map: &HeaderMap| read_context(map).expect_err("rejected").to_string();
    for cut in 1..whole.len() {
        assert!(rejected(&headers(&CONTEXT_KEY, &whole[..cut])).contains("corrupt"));
    }
    let longer = [&whole[..], &[0]].concat();
    assert!(rejected(&headers(&CONTEXT_KEY, &longer)).contains("corrupt"));
    let newer = [&[VERSION + 1], &whole[1..]].concat();
    assert!(rejected(&headers(&CONTEXT_KEY, &newer)).contains("version"));
    map.append(CONTEXT_KEY, HeaderValue::from_static("AQ"));
    assert_eq!(
        rejected(&map),
        "malformed metadata `synod-context-bin`: duplicate key"
    );
    map.insert(CONTEXT_KEY, HeaderValue::from_static("?"));
    assert!(rejected(&map).contains("base64"));
    assert_eq!(read_context(&HeaderMap::new()), Ok(None));
}

proptest! {
    /// A20: arbitrary input yields a value or an error, never a panic or a large allocation.
    #[test]
    fn arbitrary_bytes_never_panic(mut bytes in prop::collection::vec(any::<u8>(), 1..200)) {
        bytes[0] = VERSION;
        let _value_or_error = read_context(&headers(&CONTEXT_KEY, &bytes));
        if let Ok(Some(reply)) = take_votes(&mut headers(&VOTES_KEY, &bytes), CALL) {
            let _passed_on_or_too_many = votes(reply);
        }
    }
}
