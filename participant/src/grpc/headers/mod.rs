//! gRPC metadata of transactional calls (step 2 of a transaction): the transaction context on requests and
//! the votes on responses. All parsing and validation of this metadata happens here.
//!
//! | key | on | content |
//! |---|---|---|
//! | `synod-context-bin` | request | version, [`CallContext`] |
//! | `synod-votes-bin` | response, including errors | version, [`CallVotes`] |
//! | `synod-call-bin` | response, added by the caller's bound channel | call id |
//!
//! Metadata with an unknown version or trailing bytes is rejected: a service that ignored fields of a newer
//! version could cause a partial commit.

use http::{HeaderMap, HeaderName, HeaderValue};
use serde::Serialize;
use serde::de::DeserializeOwned;
use synod_participant_core::call_context::CallContext;
use synod_participant_core::transaction::CallVotes;
use synod_proto::codec;
use synod_proto::ids::CallId;
use synod_proto::limits::MAX_BRANCHES;
use synod_proto::text::truncate_to;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};

const CONTEXT_KEY: HeaderName = HeaderName::from_static("synod-context-bin");
pub(crate) const VOTES_KEY: HeaderName = HeaderName::from_static("synod-votes-bin");
/// Key under which the bound channel stores the call id, for `discard`.
pub(crate) const CALL_KEY: &str = "synod-call-bin";

/// Version of the context and votes formats.
const VERSION: u8 = 1;

/// Maximum number of failed calls listed in one response. One is enough to prevent the commit.
const MAX_FAILED_CALLS: usize = 4;

/// Placeholder in a response's failed calls for the call being responded to, whose id the server does not
/// know. No real call has this id.
const CURRENT_CALL: CallId = CallId(0);

/// Maximum length of a failed call's message in a response, in bytes.
const MAX_FAILURE_MESSAGE_BYTES: usize = 120;

/// Maximum size of the votes metadata before base64 encoding. HTTP/2 stacks accept 16 KiB of headers by
/// default; this encodes to 10.7 KiB, which leaves a third for the user's headers.
pub(crate) const MAX_VOTES_BYTES: usize = 8 << 10;

/// Maximum encoded size of a random 64-bit number.
const NUMBER_BYTES: usize = 10;

const _: () = assert!(
    // Shared branches have the longest encoding.
    MAX_BRANCHES * (3 * NUMBER_BYTES + 2 * 17 + 2 * 5)
        + MAX_FAILED_CALLS * (3 * NUMBER_BYTES + 3 + MAX_FAILURE_MESSAGE_BYTES)
        + 32
        < MAX_VOTES_BYTES,
    "the votes of the largest transaction must fit"
);

/// Error returned when a metadata value cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed metadata `{key}`: {reason}")]
pub(crate) struct MalformedMetadata {
    key: HeaderName,
    reason: &'static str,
}

pub(crate) fn write_context(context: &CallContext, headers: &mut HeaderMap) {
    headers.insert(CONTEXT_KEY, encode_value(context));
}

/// Reads the transaction context. Returns `None` if the request has none.
pub(crate) fn read_context(headers: &HeaderMap) -> Result<Option<CallContext>, MalformedMetadata> {
    read(headers, &CONTEXT_KEY)
}

/// Error returned when a response would carry more branches than a transaction may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{branch_count} branches under one call; at most {MAX_BRANCHES} may commit together")]
pub(crate) struct TooManyVotes {
    branch_count: usize,
}

/// Encodes the votes of a call subtree as the [`VOTES_KEY`] value of a successful or failed response.
pub(crate) fn votes(mut reply: CallVotes) -> Result<HeaderValue, TooManyVotes> {
    let branch_count = reply.branches.len() + reply.read_only.len() + reply.shared.len();
    if branch_count > MAX_BRANCHES {
        return Err(TooManyVotes { branch_count });
    }
    // If the list is truncated, mark the current call itself as failed. Otherwise the caller could discard
    // all listed calls and commit despite the omitted ones.
    if reply.failed.len() > MAX_FAILED_CALLS {
        reply.failed.truncate(MAX_FAILED_CALLS);
        reply.failed[MAX_FAILED_CALLS - 1].call = CURRENT_CALL;
    }
    for failed in &mut reply.failed {
        failed.cause.text = truncate_to(std::mem::take(&mut failed.cause.text), MAX_FAILURE_MESSAGE_BYTES);
    }
    // The coordinator notifies these branches of an abort immediately. Omitted branches learn the outcome
    // later through an inquiry.
    reply.excluded.truncate(MAX_BRANCHES - branch_count);
    Ok(encode_value(&reply))
}

/// Removes the votes from a response and decodes them. Returns `None` if the server did not participate.
/// Removing them prevents a method that forwards its callee's status from forwarding these votes as its own.
pub(crate) fn take_votes(
    headers: &mut HeaderMap,
    current_call: CallId,
) -> Result<Option<CallVotes>, MalformedMetadata> {
    let votes = read::<CallVotes>(headers, &VOTES_KEY);
    headers.remove(VOTES_KEY);
    let mut votes = votes?;
    let mut shared = votes.iter().flat_map(|reply| &reply.shared);
    if shared.any(|calls| calls.branch.call_count == 0) {
        return Err(MalformedMetadata {
            key: VOTES_KEY,
            reason: "a shared branch has no calls",
        });
    }
    let calls = votes.iter_mut().flat_map(|reply| &mut reply.failed);
    for failed in calls.filter(|failed| failed.call == CURRENT_CALL) {
        failed.call = current_call;
    }
    Ok(votes)
}

fn encode_value(content: &impl Serialize) -> HeaderValue {
    let bytes = codec::encode(&(VERSION, content));
    assert!(
        bytes.len() <= MAX_VOTES_BYTES,
        "the limits above bound the metadata"
    );
    binary_value(&bytes)
}

/// Encodes binary metadata as a header value.
pub(crate) fn binary_value(bytes: &[u8]) -> HeaderValue {
    HeaderValue::from_bytes(BinaryMetadataValue::from_bytes(bytes).as_encoded_bytes())
        .expect("base64 is a valid header value")
}

fn read<T: DeserializeOwned>(headers: &HeaderMap, key: &HeaderName) -> Result<Option<T>, MalformedMetadata> {
    let malformed = |reason| MalformedMetadata {
        key: key.clone(),
        reason,
    };
    let mut values = headers.get_all(key).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() {
        return Err(malformed("duplicate key"));
    }
    let single = MetadataMap::from_headers(HeaderMap::from_iter([(key.clone(), value.clone())]));
    let bytes = single
        .get_bin(key.as_str())
        .and_then(|value| value.to_bytes().ok());
    let bytes = bytes.ok_or_else(|| malformed("invalid base64"))?;
    match bytes.split_first() {
        Some((&VERSION, content)) if bytes.len() <= MAX_VOTES_BYTES => match codec::decode(content) {
            Ok(content) => Ok(Some(content)),
            Err(_) => Err(malformed("corrupt value")),
        },
        Some((&VERSION, _)) => Err(malformed("value too long")),
        _ => Err(malformed(
            "unknown version; run the same version of Synod in all services",
        )),
    }
}

#[cfg(test)]
mod tests;
