//! The metadata that travels with business calls (step 2 of a transaction): the context on the request, the votes on the reply.
//! This is the one place where such metadata is read or refused.
//!
//! | key | on | content |
//! |---|---|---|
//! | `synod-context-bin` | request | version, [`CallContext`] |
//! | `synod-votes-bin` | reply, also an error | version, [`Reply`] |
//! | `synod-call-bin` | reply, added by the caller's own bound channel | the call's id |
//!
//! Metadata of an unknown version is refused: a service that ignored what a newer version says could commit half a transaction. So is metadata
//! with bytes after its end.

use http::{HeaderMap, HeaderName, HeaderValue};
use serde::Serialize;
use serde::de::DeserializeOwned;
use synod_participant_core::arrival::CallContext;
use synod_participant_core::transaction::Reply;
use synod_proto::codec;
use synod_proto::ids::CallId;
use synod_proto::limits::BRANCH_COUNT_MAX;
use synod_proto::text::clip;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};

const CONTEXT_KEY: HeaderName = HeaderName::from_static("synod-context-bin");
pub(crate) const VOTES_KEY: HeaderName = HeaderName::from_static("synod-votes-bin");
/// Where the bound channel leaves a call's id, for `discard`.
pub(crate) const CALL_KEY: &str = "synod-call-bin";

/// The version of both formats.
const VERSION: u8 = 1;

/// The most failed calls that one reply lists. A single one is enough to keep the transaction from committing.
const FAILED_COUNT_MAX: usize = 4;

/// In a reply's failed calls this id stands for the call that the reply answers: the server does not know the call's own id. No call has this
/// id.
const ANSWERED_CALL: CallId = CallId(0);

/// The longest text of a failed call in a reply, in bytes.
const REPLY_TEXT_BYTES_MAX: usize = 120;

/// The longest vote metadata before base64. HTTP/2 stacks accept 16 KiB of headers by default; base64 makes
/// this 10.7 KiB, and leaves a third for the user's own.
pub(crate) const VOTES_BYTES_MAX: usize = 8 << 10;

/// A random number may take ten bytes.
const NUMBER_BYTES: usize = 10;

const _: () = assert!(
    // An open branch is the longest.
    BRANCH_COUNT_MAX * (3 * NUMBER_BYTES + 2 * 17 + 2 * 5)
        + FAILED_COUNT_MAX * (3 * NUMBER_BYTES + 3 + REPLY_TEXT_BYTES_MAX)
        + 32
        < VOTES_BYTES_MAX,
    "the votes of the widest transaction must fit"
);

/// Metadata that is not what its key says.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed metadata `{key}`: {reason}")]
pub(crate) struct Malformed {
    key: HeaderName,
    reason: &'static str,
}

pub(crate) fn write_context(context: &CallContext, headers: &mut HeaderMap) {
    headers.insert(CONTEXT_KEY, value_of(context));
}

/// `None` where the call carries no context.
pub(crate) fn read_context(headers: &HeaderMap) -> Result<Option<CallContext>, Malformed> {
    read(headers, &CONTEXT_KEY)
}

/// More branches than one transaction may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{branch_count} branches under one call; at most {BRANCH_COUNT_MAX} may commit together")]
pub(crate) struct TooManyVotes {
    branch_count: usize,
}

/// A subtree's votes, for [`VOTES_KEY`] on a reply, successful or not.
pub(crate) fn votes(mut reply: Reply) -> Result<HeaderValue, TooManyVotes> {
    let branch_count = reply.branches.len() + reply.read_only.len() + reply.open.len();
    if branch_count > BRANCH_COUNT_MAX {
        return Err(TooManyVotes { branch_count });
    }
    // If failed calls are left out, the last one in the list stands for the answered call itself. Otherwise a caller
    // could discard all listed calls and commit in spite of the calls that were left out.
    if reply.failed.len() > FAILED_COUNT_MAX {
        reply.failed.truncate(FAILED_COUNT_MAX);
        reply.failed[FAILED_COUNT_MAX - 1].call = ANSWERED_CALL;
    }
    for failed in &mut reply.failed {
        failed.cause.text = clip(std::mem::take(&mut failed.cause.text), REPLY_TEXT_BYTES_MAX);
    }
    // The coordinator tells an abort to these branches at once. Branches that are cut off here ask for the outcome
    // later.
    reply.unnamed.truncate(BRANCH_COUNT_MAX - branch_count);
    Ok(value_of(&reply))
}

/// Removes the votes from a reply; `None` where the server did not take part. They are removed because a method that forwards its callee's
/// status must not forward these votes as its own.
pub(crate) fn take_votes(headers: &mut HeaderMap, answered: CallId) -> Result<Option<Reply>, Malformed> {
    let votes = read::<Reply>(headers, &VOTES_KEY);
    headers.remove(VOTES_KEY);
    let mut votes = votes?;
    let mut open = votes.iter().flat_map(|reply| &reply.open);
    if open.any(|calls| calls.branch.call_count == 0) {
        return Err(Malformed {
            key: VOTES_KEY,
            reason: "an open branch without a call",
        });
    }
    let calls = votes.iter_mut().flat_map(|reply| &mut reply.failed);
    for failed in calls.filter(|failed| failed.call == ANSWERED_CALL) {
        failed.call = answered;
    }
    Ok(votes)
}

fn value_of(content: &impl Serialize) -> HeaderValue {
    let bytes = codec::encode(&(VERSION, content));
    assert!(
        bytes.len() <= VOTES_BYTES_MAX,
        "the limits above bound the metadata"
    );
    binary(&bytes)
}

/// The header value of binary metadata.
pub(crate) fn binary(bytes: &[u8]) -> HeaderValue {
    HeaderValue::from_bytes(BinaryMetadataValue::from_bytes(bytes).as_encoded_bytes())
        .expect("base64 is a valid header value")
}

fn read<T: DeserializeOwned>(headers: &HeaderMap, key: &HeaderName) -> Result<Option<T>, Malformed> {
    let malformed = |reason| Malformed {
        key: key.clone(),
        reason,
    };
    let mut values = headers.get_all(key).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() {
        return Err(malformed("it is there twice"));
    }
    let single = MetadataMap::from_headers(HeaderMap::from_iter([(key.clone(), value.clone())]));
    let bytes = single
        .get_bin(key.as_str())
        .and_then(|value| value.to_bytes().ok());
    let bytes = bytes.ok_or_else(|| malformed("it is not base64"))?;
    match bytes.split_first() {
        Some((&VERSION, content)) if bytes.len() <= VOTES_BYTES_MAX => match codec::decode(content) {
            Ok(content) => Ok(Some(content)),
            Err(_) => Err(malformed("it is damaged")),
        },
        Some((&VERSION, _)) => Err(malformed("it is too long")),
        _ => Err(malformed(
            "its version is not known here: run one version of Synod in all services",
        )),
    }
}

#[cfg(test)]
mod tests;
