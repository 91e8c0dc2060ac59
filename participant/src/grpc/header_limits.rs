//! Truncation of error response headers. grpc-java accepts 8 KiB of headers, and other clients 16 KiB. Beyond that, a client resets
//! the stream. A reset looks like an outage, so a permanent error with a long message would be retried repeatedly.

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};
use synod_proto::text::truncate_to;
use tonic::{Code, Status};

use crate::call::{MAX_VOTES_BYTES, VOTES_HEADER};

const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// Maximum size of headers or trailers: 1 KiB below most clients' limit, to allow for headers added in
/// transit.
const MAX_HEADER_BYTES: usize = 15 << 10;

/// The size to which an error's headers are truncated, unless its votes leave too little of that. It suits every client.
const MAX_ERROR_HEADER_BYTES: usize = 7 << 10;

/// Minimum space reserved for the encoded error message.
const MIN_MESSAGE_BYTES: usize = 2 << 10;

/// Overhead of each header in addition to its name and value (RFC 9113, section 6.5.2).
const OVERHEAD_BYTES: usize = 32;

const _: () = assert!(
    MAX_VOTES_BYTES.div_ceil(3) * 4 + MIN_MESSAGE_BYTES + 512 < MAX_HEADER_BYTES,
    "an error message must fit alongside the largest votes"
);

/// Suffix of a message whose details or metadata were dropped.
const METADATA_DROPPED: &str = " [metadata cut]";

/// Error returned when a successful response has more metadata than the client accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the response has {byte_count} bytes of metadata, but the client accepts at most \
     {MAX_HEADER_BYTES}; move the data into the response message"
)]
pub(crate) struct TooMuchMetadata {
    byte_count: usize,
}

fn byte_count(headers: &HeaderMap) -> usize {
    let header_size =
        |(name, value): (&HeaderName, &HeaderValue)| name.as_str().len() + value.len() + OVERHEAD_BYTES;
    headers.iter().map(header_size).sum()
}

/// Truncates the headers of an error response to the client's limit.
///
/// # Errors
/// Returns an error, and changes nothing, if the headers of a successful response are too large. They cannot
/// be truncated.
pub(crate) fn truncate_to_limit(headers: &mut HeaderMap) -> Result<(), TooMuchMetadata> {
    let byte_count_before = byte_count(headers);
    if byte_count_before <= MAX_ERROR_HEADER_BYTES {
        return Ok(());
    }
    let is_status_header = |(name, _): &(&HeaderName, &HeaderValue)| **name == STATUS || **name == MESSAGE;
    let status_headers: HeaderMap = headers
        .iter()
        .filter(is_status_header)
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    let Some(status) = Status::from_header_map(&status_headers).filter(|status| status.code() != Code::Ok)
    else {
        return match byte_count_before {
            ..=MAX_HEADER_BYTES => Ok(()),
            byte_count => Err(TooMuchMetadata { byte_count }),
        };
    };
    headers.remove(MESSAGE);
    let space_left = |headers: &HeaderMap| {
        MAX_ERROR_HEADER_BYTES.saturating_sub(byte_count(headers) + MESSAGE.as_str().len() + OVERHEAD_BYTES)
    };
    let mut suffix = "";
    // Details and metadata are machine-readable, so drop them whole instead of truncating them.
    while space_left(headers) < MIN_MESSAGE_BYTES {
        let is_droppable =
            |(name, _): &(&HeaderName, &HeaderValue)| ![&STATUS, &VOTES_HEADER, &CONTENT_TYPE].contains(name);
        let longest = headers
            .iter()
            .filter(is_droppable)
            .max_by_key(|(_, value)| value.len());
        let Some(longest) = longest.map(|(name, _)| name.clone()) else {
            break;
        };
        headers.remove(longest);
        suffix = METADATA_DROPPED;
    }
    // Percent-encoding can turn one byte into three.
    let text = truncate_to(
        status.message().to_owned(),
        space_left(headers).max(MIN_MESSAGE_BYTES) / 3 - METADATA_DROPPED.len(),
    );
    Status::new(status.code(), text + suffix)
        .add_header(headers)
        .expect("an encoded message is a valid header value");
    Ok(())
}
