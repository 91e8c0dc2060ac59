//! The entry point of a fuzz target in `tests/fuzz`.

use http::{HeaderMap, HeaderValue, Method};
use synod_participant_core::call_context::{CallContext, UpstreamState};
use synod_proto::ids::{CallId, ClusterId, UnixMillis};

use super::headers::{self, CONTEXT_HEADER, VOTES_HEADER};

/// Reads a value as each of the two headers, and returns whether it is valid as either. Votes must belong to the call
/// of the golden fixtures.
///
/// # Panics
/// Panics if a valid header does not round-trip.
#[must_use]
pub fn read_header(value: &[u8]) -> bool {
    let Ok(value) = HeaderValue::from_bytes(value) else {
        return false;
    };
    let read_context =
        |value| headers::read_context(&HeaderMap::from_iter([(CONTEXT_HEADER, value)]), &Method::POST);
    if let Ok(Some(context)) = read_context(value.clone()) {
        assert_eq!(
            read_context(headers::encode_context(&context, &Method::POST)),
            Ok(Some(context))
        );
        return true;
    }
    let call = CallContext {
        cluster_id: ClusterId([0; 16]),
        gtid: "017f22e2-79b0-7cc3-98c4-dc0c0c07398f".parse().expect("a gtid"),
        call: CallId(0xfffe_fdfc_fbfa_f9f8),
        deadline: UnixMillis(0),
        upstream: UpstreamState::default(),
    };
    let read_votes = |value| headers::read_votes(&HeaderMap::from_iter([(VOTES_HEADER, value)]), &call);
    let Ok(Some(mut response)) = read_votes(value) else {
        return false;
    };
    let forwarded = read_votes(headers::encode_votes(&call, response.clone()));
    let forwarded = forwarded.ok().flatten().expect("the encoding is valid");
    // A writer shortens the timeline and the failure's message.
    response.timeline.clone_from(&forwarded.timeline);
    if let (Some(cause), Some(shortened)) = (&mut response.votes.failure, &forwarded.votes.failure) {
        cause.text.clone_from(&shortened.text);
    }
    assert_eq!(forwarded, response);
    true
}
