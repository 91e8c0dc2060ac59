//! The metadata's form: what it says, its bounds, and what is refused.

use super::*;
use proptest::prelude::*;
use synod_participant_core::transaction::{FailedCall, OpenCalls};
use synod_proto::command::NamedBranch;
use synod_proto::ids::{ExecutionId, Gtid, InstanceId, Lineage, OpenToken, ResourceId, UnixMillis};
use synod_proto::session::{AbortCause, AbortKind, OpenBranch};

/// The call whose reply is read.
const ANSWERED: CallId = CallId(77);

fn headers(key: &HeaderName, bytes: &[u8]) -> HeaderMap {
    HeaderMap::from_iter([(key.clone(), binary(bytes))])
}

fn bytes(headers: &HeaderMap, key: &HeaderName) -> Vec<u8> {
    let map = MetadataMap::from_headers(headers.clone());
    let value = map.get_bin(key.as_str()).expect("it is there");
    value.to_bytes().expect("base64").to_vec()
}

fn context() -> CallContext {
    CallContext {
        lineage: Lineage([1; 16]),
        gtid: Gtid::new(UnixMillis(0x0102_0304_0506), [0xff; 10]),
        call: CallId(2),
        deadline: UnixMillis(3),
    }
}

/// What is written, and read again.
fn passed_on(reply: Reply) -> Reply {
    let mut headers = HeaderMap::from_iter([(VOTES_KEY, votes(reply).expect("within the limits"))]);
    let votes = take_votes(&mut headers, ANSWERED).expect("well-formed");
    assert!(headers.is_empty());
    votes.expect("there")
}

/// As wide as a reply can be, with numbers and texts of the greatest length.
fn widest() -> Reply {
    let (call, execution) = (CallId(u64::MAX), ExecutionId(u64::MAX));
    let branch = NamedBranch {
        call,
        execution,
        resource: ResourceId([0xff; 16]),
        proof: u64::MAX,
    };
    let open = OpenCalls {
        branch: OpenBranch {
            call,
            execution,
            resource: ResourceId([0xff; 16]),
            instance: InstanceId([0xff; 16]),
            token: OpenToken(u64::MAX),
            call_count: u32::MAX,
        },
        count_seen: u32::MAX,
    };
    let text = "x".repeat(REPLY_TEXT_BYTES_MAX);
    let cause = AbortCause::new(AbortKind::VotedAbort, text).with_branch(call, execution);
    Reply {
        execution,
        branches: vec![branch.clone()],
        read_only: vec![(call, execution)],
        failed: vec![FailedCall { call, cause }; FAILED_COUNT_MAX],
        open: vec![open; BRANCH_COUNT_MAX - 3],
        unnamed: vec![branch],
    }
}

#[test]
fn the_widest_reply_is_read_as_it_was_written() {
    assert_eq!(passed_on(widest()), widest());
}

/// A20: too many branches are an error; texts, and branches that an abort need not tell, are cut.
#[test]
fn a_reply_is_bounded() {
    let mut many = widest();
    many.read_only = vec![(CallId(1), ExecutionId(1)); 3];
    assert_eq!(votes(many), Err(TooManyVotes { branch_count: 65 }));
    let mut long = widest();
    long.failed[0].cause.text = "ä".repeat(1000);
    long.unnamed = vec![long.branches[0].clone(); 9];
    let mut expected = widest();
    expected.failed[0].cause.text = clip("ä".repeat(1000), REPLY_TEXT_BYTES_MAX);
    assert_eq!(passed_on(long), expected);
}

/// The coordinator would refuse the commit.
#[test]
fn an_open_branch_without_a_call_is_refused() {
    let mut reply = widest();
    reply.open[0].branch.call_count = 0;
    let mut headers = HeaderMap::from_iter([(VOTES_KEY, value_of(&reply))]);
    assert!(take_votes(&mut headers, ANSWERED).is_err());
}

/// T4: of many failed calls a few are told by name. Whoever discards those has not discarded the others.
#[test]
fn failed_calls_that_are_not_told_fail_the_call_that_was_answered() {
    let failed = |call| FailedCall {
        call: CallId(call),
        cause: AbortCause::new(AbortKind::RollbackOnly, "away"),
    };
    let reply = |calls: &[u64]| Reply {
        failed: calls.iter().copied().map(failed).collect(),
        ..Reply::default()
    };
    assert_eq!(
        passed_on(reply(&[1, 2, 3, 4, 5, 6])),
        reply(&[1, 2, 3, ANSWERED.0])
    );
}

/// J9: services of two versions talk to each other. Whoever changes these bytes counts up the version.
#[test]
fn the_form_is_pinned() {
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
    let reply = Reply {
        execution: ExecutionId(5),
        read_only: vec![(CallId(6), ExecutionId(7))],
        ..Reply::default()
    };
    let map = HeaderMap::from_iter([(VOTES_KEY, votes(reply).expect("within the limits"))]);
    assert_eq!(bytes(&map, &VOTES_KEY), [1, 5, 0, 1, 6, 7, 0, 0, 0]);
}

#[test]
fn what_is_cut_longer_twice_or_of_another_version_is_refused() {
    let mut map = HeaderMap::new();
    write_context(&context(), &mut map);
    let whole = bytes(&map, &CONTEXT_KEY);
    let refused = |map: &HeaderMap| read_context(map).expect_err("refused").to_string();
    for cut in 1..whole.len() {
        assert!(refused(&headers(&CONTEXT_KEY, &whole[..cut])).contains("damaged"));
    }
    let longer = [&whole[..], &[0]].concat();
    assert!(refused(&headers(&CONTEXT_KEY, &longer)).contains("damaged"));
    let newer = [&[VERSION + 1], &whole[1..]].concat();
    assert!(refused(&headers(&CONTEXT_KEY, &newer)).contains("version"));
    map.append(CONTEXT_KEY, HeaderValue::from_static("AQ"));
    assert_eq!(
        refused(&map),
        "malformed metadata `synod-context-bin`: it is there twice"
    );
    map.insert(CONTEXT_KEY, HeaderValue::from_static("?"));
    assert!(refused(&map).contains("base64"));
    assert_eq!(read_context(&HeaderMap::new()), Ok(None));
}

proptest! {
    /// A20: whatever a peer sends is a value or an error, never a panic or a large allocation.
    #[test]
    fn arbitrary_bytes_are_refused_or_read(mut bytes in prop::collection::vec(any::<u8>(), 1..200)) {
        bytes[0] = VERSION;
        let _value_or_error = read_context(&headers(&CONTEXT_KEY, &bytes));
        if let Ok(Some(reply)) = take_votes(&mut headers(&VOTES_KEY, &bytes), ANSWERED) {
            let _passed_on_or_too_many = votes(reply);
        }
    }
}
