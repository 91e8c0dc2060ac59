//! Client side of a transactional call (step 2 of a transaction): a tower service that wraps the user's
//! channel, adds the transaction context to every request and collects the votes from every response.
//!
//! Votes arrive in the response headers, but a call is complete only when the whole response has arrived. A
//! truncated response is a failed call for the user, so it must also be one for the transaction.

use std::error::Error;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes};
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::{Body, Frame};
use synod_participant_core::transaction::CallVotes;
use synod_proto::ids::CallId;
use tonic::{Code, ConnectError, Status};
use tower::Service;

use super::headers::{CALL_KEY, binary_value, take_votes, write_context};
use super::status::write_call;
use crate::error::{BoxError, caused_by};
use crate::resource::ResourceManager;
use crate::transaction::{BranchTransaction, PendingCall, Scope, Transaction};

/// A gRPC channel bound to a global transaction. [`Transaction::client`](crate::Transaction::client) creates
/// it and wraps it in a generated client.
///
/// Every call on the channel is part of the transaction. A call that fails, is dropped or returns no vote
/// prevents the commit, unless it is [discarded](crate::Transaction::discard) by its [`call_id`]. The called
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
    scope: Arc<Scope>,
}

impl<S> BoundChannel<S> {
    pub(crate) fn new(inner: S, scope: Arc<Scope>) -> Self {
        Self { inner, scope }
    }
}

impl Transaction {
    /// Creates a client whose calls run in this transaction: `txn.client(&channel, InventoryClient::new)`.
    /// See [`BoundChannel`] for details.
    pub fn client<S: Clone, C>(&self, channel: &S, new: impl FnOnce(BoundChannel<S>) -> C) -> C {
        new(BoundChannel::new(channel.clone(), self.scope().clone()))
    }
}

impl<R: ResourceManager> BranchTransaction<R> {
    /// Creates a client whose calls run in the same global transaction. Their votes are forwarded with this
    /// method's response.
    pub fn client<S: Clone, C>(&self, channel: &S, new: impl FnOnce(BoundChannel<S>) -> C) -> C {
        new(BoundChannel::new(channel.clone(), self.scope().clone()))
    }
}

/// Returns the call id from the metadata of a `tonic::Response` or `tonic::Status`, for use with
/// [`Transaction::discard`](crate::Transaction::discard).
///
/// Returns `None` if the call was not made through a [`BoundChannel`].
#[must_use]
pub fn call_id(metadata: &tonic::metadata::MetadataMap) -> Option<CallId> {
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
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, mut request: http::Request<tonic::body::Body>) -> Self::Future {
        let call = match self.scope.begin_call(request.uri().path()) {
            Ok(call) => call,
            Err(rejected) => {
                let status = Status::from(rejected);
                return Box::pin(std::future::ready(Err(status.into())));
            }
        };
        write_context(&call.context(), request.headers_mut());
        request
            .headers_mut()
            .entry(HeaderName::from_static("grpc-timeout"))
            .or_insert_with(|| grpc_timeout(self.scope.remaining()));
        let reply = self.inner.call(request);
        Box::pin(async move {
            match reply.await {
                Ok(response) => Ok(on_headers(call, response)),
                Err(error) => {
                    let error = error.into();
                    let mut status = match unreachable_service(error.as_ref()) {
                        Some(text) => Status::unavailable(text),
                        None => Status::from_error(error),
                    };
                    let id = call.id();
                    call.fail(&status, None);
                    write_call(&mut status, id);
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

fn on_headers<B>(call: PendingCall, mut response: http::Response<B>) -> http::Response<ResponseBody<B>> {
    let id = call.id();
    let votes = take_votes(response.headers_mut(), id);
    let early_status = Status::from_header_map(response.headers());
    response
        .headers_mut()
        .insert(CALL_KEY, binary_value(&id.0.to_be_bytes()));
    let pending = match (votes, early_status) {
        (Err(malformed), _) => {
            call.fail(&Status::internal(malformed.to_string()), None);
            None
        }
        // A trailers-only response: either an error or not a unary response.
        (Ok(votes), Some(status)) => {
            call.fail(&status, votes);
            None
        }
        (Ok(votes), None) => Some(PendingResponse { call, votes }),
    };
    response.map(|inner| ResponseBody {
        inner: Box::pin(inner),
        pending,
        messages: MessageCounter::default(),
    })
}

/// A call whose response headers have arrived but whose trailers have not. Dropping it fails the call.
#[derive(Debug)]
struct PendingResponse {
    call: PendingCall,
    votes: Option<CallVotes>,
}

const NO_VOTE: &str = "the response carries no vote: the method is not transactional, or its server lacks \
     `participant.layer()`";

/// Response body of a [`BoundChannel`]. Passes the message through and records the call's result when the
/// body ends.
#[derive(Debug)]
pub struct ResponseBody<B> {
    inner: Pin<Box<B>>,
    pending: Option<PendingResponse>,
    messages: MessageCounter,
}

impl<B> ResponseBody<B> {
    fn on_trailers(&mut self, trailers: &HeaderMap) {
        let Some(PendingResponse { call, votes }) = self.pending.take() else {
            return;
        };
        match (Status::from_header_map(trailers), votes) {
            (Some(status), Some(votes)) if status.code() == Code::Ok && self.messages.count == 1 => {
                call.complete(votes);
            }
            (Some(status), None) if status.code() == Code::Ok => {
                call.fail(&Status::failed_precondition(NO_VOTE), None);
            }
            (Some(status), votes) => call.fail(&status, votes),
            (None, votes) => call.fail(&Status::unknown("the response ended without a status"), votes),
        }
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
                    self.on_trailers(trailers);
                }
                if self.messages.count <= 1 {
                    return Poll::Ready(Some(Ok(frame)));
                }
                Status::failed_precondition("a streaming call cannot take part in a global transaction")
            }
            Some(Err(error)) => Status::from_error(error.into()),
            None => {
                self.on_trailers(&HeaderMap::new());
                return Poll::Ready(None);
            }
        };
        if let Some(PendingResponse { call, votes }) = self.pending.take() {
            call.fail(&failed, votes);
        }
        Poll::Ready(Some(Err(failed)))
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
