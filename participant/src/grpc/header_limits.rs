//! Cuts the headers of error replies. HTTP/2 clients accept 16 KiB of headers and reset the stream at more, which looks like an outage: a
//! refusal with a long text would be tried again and again.

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};
use synod_proto::text::clip;
use tonic::{Code, Status};

use super::headers::{VOTES_BYTES_MAX, VOTES_KEY};

const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// The most bytes of headers, or of trailers: 1 KiB less than clients take, for what is added on the way.
const HEADER_BYTES_MAX: usize = 15 << 10;

/// The least room that is left for an error's text, in its encoded form.
const MESSAGE_BYTES_MIN: usize = 2 << 10;

/// What each header costs beside its name and its value (RFC 9113, section 6.5.2).
const OVERHEAD_BYTES: usize = 32;

const _: () = assert!(
    VOTES_BYTES_MAX.div_ceil(3) * 4 + MESSAGE_BYTES_MIN + 512 < HEADER_BYTES_MAX,
    "a refusal's text fits beside the most votes"
);

/// Is added to a text whose details or metadata were left out.
const LEFT_OUT: &str = " [metadata cut]";

/// A successful reply with more metadata than its caller accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the reply has {byte_count} bytes of metadata, and its caller takes {HEADER_BYTES_MAX}: put them into the message"
)]
pub(crate) struct TooMuchMetadata {
    byte_count: usize,
}

fn byte_count(headers: &HeaderMap) -> usize {
    let of_one =
        |(name, value): (&HeaderName, &HeaderValue)| name.as_str().len() + value.len() + OVERHEAD_BYTES;
    headers.iter().map(of_one).sum()
}

/// Cuts an error reply to what its caller accepts.
///
/// # Errors
/// The headers of a successful reply are too long: nothing can be left out of them. Nothing was changed.
pub(crate) fn fit(headers: &mut HeaderMap) -> Result<(), TooMuchMetadata> {
    let byte_count_before = byte_count(headers);
    if byte_count_before <= HEADER_BYTES_MAX {
        return Ok(());
    }
    let of_status = |(name, _): &(&HeaderName, &HeaderValue)| **name == STATUS || **name == MESSAGE;
    let told: HeaderMap = headers
        .iter()
        .filter(of_status)
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    let Some(status) = Status::from_header_map(&told).filter(|status| status.code() != Code::Ok) else {
        return Err(TooMuchMetadata {
            byte_count: byte_count_before,
        });
    };
    headers.remove(MESSAGE);
    let room = |headers: &HeaderMap| {
        HEADER_BYTES_MAX.saturating_sub(byte_count(headers) + MESSAGE.as_str().len() + OVERHEAD_BYTES)
    };
    let mut left_out = "";
    // Details and metadata are for programs: whole, or not at all.
    while room(headers) < MESSAGE_BYTES_MIN {
        let can_go =
            |(name, _): &(&HeaderName, &HeaderValue)| ![&STATUS, &VOTES_KEY, &CONTENT_TYPE].contains(name);
        let longest = headers.iter().filter(can_go).max_by_key(|(_, value)| value.len());
        let Some(longest) = longest.map(|(name, _)| name.clone()) else {
            break;
        };
        headers.remove(longest);
        left_out = LEFT_OUT;
    }
    // One byte may take three as it is encoded.
    let text = clip(status.message().to_owned(), room(headers) / 3 - LEFT_OUT.len());
    Status::new(status.code(), text + left_out)
        .add_header(headers)
        .expect("an encoded text is a valid header value");
    Ok(())
}
