//! Client side of a transactional call (the work phase): a tower service that wraps the user's
//! channel, adds the transaction context to every request and collects the votes from every response.
//!
//! Votes arrive in the response headers, but a call is complete only when the whole response has arrived. A
//! truncated response is a failed call for the user, so it must also be one for the transaction.

use std::error::Error;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use http_body::{Body, Frame};
use synod_proto::ids::CallId;
use tonic::metadata::MetadataMap;
use tonic::{Code, ConnectError, Status};
use tower::Service;
use tracing::Instrument as _;

use super::status::{CALL_KEY, write_call};
use crate::call::{OutgoingCall, VOTES_HEADER};
use crate::error::text::error_message;
use crate::error::{BoxError, caused_by, is_retryable};
use crate::transaction::TransactionHandle;

/// A gRPC channel bound to a global transaction. [`TransactionHandle::client`] creates
/// it and wraps it in a generated client.
///
/// Every call on the channel is part of the transaction. A call that fails, is dropped or returns no vote
/// prevents the commit, unless it is [discarded](TransactionHandle::discard) by its [`call_id`]. The called
/// method must be transactional; use the plain channel for other methods.
///
/// Put retry middleware *below* this layer, in the wrapped channel. A retried request is then another
/// execution of the same call, and only one execution can commit. An execution that needs rows locked by an
/// earlier one is rejected with `ABORTED`, so do not hedge calls that lock rows. Streaming calls are not
/// supported: a response with more than one message prevents the commit.
///
/// The `grpc-timeout` header is set from the transaction's deadline, unless the request already has one.
#[derive(Clone, Debug)]
pub struct BoundChannel<S> {
    inner: S,
    txn: TransactionHandle,
}

impl TransactionHandle {
    /// Creates a gRPC client whose calls run in this transaction:
    /// `txn.client(&channel, InventoryClient::new)`. See [`BoundChannel`] for details.
    pub fn client<S: Clone, C>(&self, channel: &S, new: impl FnOnce(BoundChannel<S>) -> C) -> C {
        new(BoundChannel {
            inner: channel.clone(),
            txn: self.clone(),
        })
    }
}

/// Returns the call id from the metadata of a `tonic::Response` or `tonic::Status`, for use with
/// [`TransactionHandle::discard`].
///
/// Returns `None` if the call was not made through a [`BoundChannel`].
#[must_use]
pub fn call_id(metadata: &MetadataMap) -> Option<CallId> {
    let bytes = metadata.get_bin(CALL_KEY)?.to_bytes().ok()?;
    Some(CallId(u64::from_be_bytes(bytes.as_ref().try_into().ok()?)))
}

impl<S, B> Service<http::Request<tonic::body::Body>> for BoundChannel<S>
where
    S: Service<http::Request<tonic::body::Body>, Response = http::Response<B>>,
    S::Error: Into<BoxError>,
    S::Future: Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = http::Response<ResponseBody<B>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, mut request: http::Request<tonic::body::Body>) -> Self::Future {
        let path = request.uri().path();
        let call = match self.txn.start_named_call(request.method(), path, path) {
            Ok(call) => call,
            Err(rejected) => {
                let status = Status::from(rejected);
                return Box::pin(std::future::ready(Err(status.into())));
            }
        };
        call.write_headers(request.headers_mut());
        request
            .headers_mut()
            .entry(HeaderName::from_static("grpc-timeout"))
            .or_insert_with(|| grpc_timeout(call.remaining()));
        // The spans of middleware in the wrapped channel belong under the call.
        let span = call.span().clone();
        let reply = span.in_scope(|| self.inner.call(request)).instrument(span);
        Box::pin(async move {
            match reply.await {
                Ok(response) => Ok(on_headers(call, response)),
                Err(error) => {
                    let error = error.into();
                    let status = match unreachable_service(error.as_ref()) {
                        Some(text) => fail_unsent(call, &text),
                        None => fail(call, Status::from_error(error), None),
                    };
                    Err(status.into())
                }
            }
        })
    }
}

/// If a call failed to connect, returns a message with the address and the cause. tonic only reports
/// `tcp connect error`.
fn unreachable_service(error: &(dyn Error + 'static)) -> Option<String> {
    let connecting: &ConnectError = caused_by(error)?;
    let mut cause: &dyn Error = connecting;
    while let Some(source) = cause.source() {
        cause = source;
    }
    // The address appears only in the `Debug` output, and is missing if the host name cannot be resolved.
    let debug_output = format!("{connecting:?}");
    let address = debug_output
        .split(['(', ')', ',', ' '])
        .find_map(|word| word.parse::<SocketAddr>().ok());
    Some(match address {
        Some(address) => format!("cannot connect to the service at {address}: {cause}"),
        None => format!("cannot connect to the service: {cause}"),
    })
}

/// Encodes the remaining time as a `grpc-timeout` value: at most 8 digits and a unit.
fn grpc_timeout(remaining: Duration) -> HeaderValue {
    let millis = remaining.as_millis().min(99_999_999);
    HeaderValue::from_str(&format!("{millis}m")).expect("digits and a letter are a valid header value")
}

/// Records a failed call, and returns the status with the call's id.
fn fail(call: OutgoingCall, mut status: Status, votes: Option<&HeaderMap>) -> Status {
    write_call(status.metadata_mut(), call.id());
    call.fail(&error_message(&status), is_retryable(&status), votes);
    status
}

/// Like [`fail`], for a service that accepted no connection.
fn fail_unsent(call: OutgoingCall, message: &str) -> Status {
    let mut status = Status::unavailable(message);
    write_call(status.metadata_mut(), call.id());
    call.fail_unsent(message, true);
    status
}

fn on_headers<B>(call: OutgoingCall, response: http::Response<B>) -> http::Response<ResponseBody<B>> {
    let (mut parts, inner) = response.into_parts();
    // Removed, so that a method that forwards this status does not forward these votes as its own.
    let votes = parts.headers.get_all(VOTES_HEADER).iter();
    let votes = votes.map(|value| (VOTES_HEADER, value.clone())).collect();
    parts.headers.remove(VOTES_HEADER);
    let mut metadata = MetadataMap::from_headers(parts.headers);
    write_call(&mut metadata, call.id());
    parts.headers = metadata.into_headers();
    let pending = match Status::from_header_map(&parts.headers) {
        // A trailers-only response: either an error or not a unary response.
        Some(status) => {
            fail(call, status, Some(&votes));
            None
        }
        None => Some(PendingResponse {
            call,
            status: parts.status,
            votes,
        }),
    };
    let body = ResponseBody {
        inner: Box::pin(inner),
        pending,
        messages: MessageCounter::default(),
    };
    http::Response::from_parts(parts, body)
}

/// A call whose response headers have arrived but whose trailers have not. Dropping it fails the call.
#[derive(Debug)]
struct PendingResponse {
    call: OutgoingCall,
    status: StatusCode,
    votes: HeaderMap,
}

/// Response body of a [`BoundChannel`]. Passes the message through and records the call's result when the
/// body ends.
#[derive(Debug)]
pub struct ResponseBody<B> {
    inner: Pin<Box<B>>,
    pending: Option<PendingResponse>,
    messages: MessageCounter,
}

impl<B> ResponseBody<B> {
    /// Records the call's result. Returns an error if the trailers report success but the call cannot commit.
    fn on_trailers(&mut self, trailers: &HeaderMap) -> Result<(), Status> {
        let Some(PendingResponse { call, status, votes }) = self.pending.take() else {
            return Ok(());
        };
        let failed = match Status::from_header_map(trailers) {
            Some(ok) if ok.code() == Code::Ok && self.messages.count == 1 => {
                return Ok(call.complete(status, &votes)?);
            }
            Some(failed) => failed,
            // A proxy's error page. tonic derives the caller's error from the HTTP status.
            None if !status.is_success() => {
                let _failed = call.complete(status, &votes);
                return Ok(());
            }
            None => Status::unknown("the response ended without a status"),
        };
        fail(call, failed, Some(&votes));
        Ok(())
    }
}

impl<B> Body for ResponseBody<B>
where
    B: Body<Data = Bytes>,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = match self.inner.as_mut().poll_frame(cx) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(frame) => frame,
        };
        let failed = match frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    self.messages.push(data.clone());
                } else if let Some(trailers) = frame.trailers_ref() {
                    self.on_trailers(trailers)?;
                }
                if self.messages.count <= 1 {
                    return Poll::Ready(Some(Ok(frame)));
                }
                Status::failed_precondition("a streaming call cannot take part in a global transaction")
            }
            Some(Err(error)) => Status::from_error(error.into()),
            None => {
                self.on_trailers(&HeaderMap::new())?;
                return Poll::Ready(None);
            }
        };
        Poll::Ready(Some(Err(match self.pending.take() {
            Some(PendingResponse { call, votes, .. }) => fail(call, failed, Some(&votes)),
            None => failed,
        })))
    }
}

/// Counts the messages in a gRPC body. Each has a five-byte prefix (compression flag and length) followed by
/// the payload.
#[derive(Debug, Default)]
pub(crate) struct MessageCounter {
    /// Number of messages started so far.
    pub(crate) count: usize,
    prefix: [u8; 5],
    prefix_count: usize,
    content_left: u64,
}

impl MessageCounter {
    pub(crate) fn push(&mut self, mut data: Bytes) {
        while data.has_remaining() {
            if self.content_left > 0 {
                let taken = data
                    .len()
                    .min(usize::try_from(self.content_left).unwrap_or(usize::MAX));
                data.advance(taken);
                self.content_left -= taken as u64;
                continue;
            }
            self.prefix[self.prefix_count] = data.get_u8();
            self.prefix_count += 1;
            if self.prefix_count == 1 {
                self.count += 1;
            } else if self.prefix_count == self.prefix.len() {
                self.prefix_count = 0;
                let [_, length @ ..] = self.prefix;
                self.content_left = u64::from(u32::from_be_bytes(length));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Streaming calls are detected by counting messages, so the count must not depend on frame boundaries.
    #[test]
    fn message_count_is_independent_of_frame_boundaries() {
        let body = [
            &[0, 0, 0, 0, 3, 7, 7, 7][..],
            &[0, 0, 0, 0, 0],
            &[1, 0, 0, 0, 1, 9],
        ]
        .concat();
        for cut in 1..body.len() {
            let mut counter = MessageCounter::default();
            for chunk in body.chunks(cut) {
                counter.push(Bytes::copy_from_slice(chunk));
            }
            assert_eq!(
                (counter.count, counter.content_left, counter.prefix_count),
                (3, 0, 0),
                "split every {cut} bytes"
            );
        }
    }

    #[test]
    fn timeouts_fit_the_header() {
        assert_eq!(grpc_timeout(Duration::from_millis(1_500)), "1500m");
        assert_eq!(grpc_timeout(Duration::from_secs(1_000_000)), "99999999m");
    }
}
