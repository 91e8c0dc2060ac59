//! Server side of a transactional gRPC call.

use std::error::Error as _;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue};
use http_body::{Body, Frame};
use tonic::{Code, Request, Status};
use tower::{Layer, Service};

use super::client::MessageCounter;
use super::header_limits::truncate_to_limit;
use crate::call::{CONTEXT_HEADER, IncomingCall, JoiningRoutes, RouteMode, VOTES_HEADER};
use crate::error::public::{is_addressed_to_client, public_message};
use crate::error::text::error_message;
use crate::session::Participant;

impl Participant {
    /// Returns the layer for a tonic server: `Server::builder().layer(participant.grpc_layer())`.
    ///
    /// The layer checks each request's transaction context, prepares the method's branches, and adds their
    /// votes to the response. A request without a context passes through, but if its status was converted from an error,
    /// the message becomes a reference, under which the error is logged. An error response whose message,
    /// details and metadata exceed the header limit of grpc-java (8 KiB) is truncated and marked as
    /// such, because the client would otherwise see a broken stream.
    #[must_use]
    pub fn grpc_layer(&self) -> TransactionLayer {
        TransactionLayer {
            participant: self.clone(),
            routes: JoiningRoutes::default(),
        }
    }
}

const NO_CONTEXT: &str = "this method must be called inside a global transaction; create the client with \
     `txn.client(&channel, ..)`; \
     see https://synod.example/blob/main/coordinator/docs/develop/calls.md#what-a-call-needs";
const NO_LAYER: &str =
    "this server lacks `Server::builder().layer(participant.grpc_layer())`, so it cannot return votes";

impl IncomingCall {
    /// Joins the global transaction of a gRPC request, which makes the method transactional.
    ///
    /// Streaming methods cannot be transactional. A request stream is not a `prost::Message`, so this does
    /// not compile for one, and a streamed response is terminated with `FAILED_PRECONDITION` after its first
    /// message.
    ///
    /// # Errors
    /// Returns `FAILED_PRECONDITION` if the request is not part of a global transaction.
    pub fn of<M: prost::Message>(request: &Request<M>) -> Result<Self, Status> {
        Self::from_extensions(request.extensions()).ok_or_else(|| {
            let has_context = request.metadata().as_ref().contains_key(CONTEXT_HEADER);
            Status::failed_precondition(if has_context { NO_LAYER } else { NO_CONTEXT })
        })
    }
}

/// Tower layer that makes a gRPC server transaction-aware. Created by [`Participant::grpc_layer`].
#[derive(Clone, Debug)]
pub struct TransactionLayer {
    participant: Participant,
    routes: JoiningRoutes,
}

impl TransactionLayer {
    /// Lists the methods that join, such as `/shop.v1.Inventory/Reserve`. A call that carries a transaction to any other
    /// method is rejected before that runs, because it would commit on its own.
    #[must_use]
    pub fn joining(mut self, methods: &[&str]) -> Self {
        self.routes.add(methods, RouteMode::Required);
        self
    }

    /// Lists [optional](RouteMode::Optional) methods, which must be unary.
    #[must_use]
    pub fn optional(mut self, methods: &[&str]) -> Self {
        self.routes.add(methods, RouteMode::Optional);
        self
    }

    /// Lists [read-only](RouteMode::ReadOnly) methods, which must be unary.
    #[must_use]
    pub fn read_only(mut self, methods: &[&str]) -> Self {
        self.routes.add(methods, RouteMode::ReadOnly);
        self
    }
}

impl<S> Layer<S> for TransactionLayer {
    type Service = TransactionService<S>;

    fn layer(&self, inner: S) -> TransactionService<S> {
        let layer = self.clone();
        TransactionService { inner, layer }
    }
}

/// The tower service produced by [`TransactionLayer`].
#[derive(Clone, Debug)]
pub struct TransactionService<S> {
    inner: S,
    layer: TransactionLayer,
}

// Limited to tonic's request type, so that the layer does not compile on an HTTP router, where its rejections
// would look like successes.
impl<S, B> Service<http::Request<tonic::body::Body>> for TransactionService<S>
where
    S: Service<http::Request<tonic::body::Body>, Response = http::Response<B>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
{
    type Response = http::Response<TransactionBody<B>>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let path = request.uri().path();
        // The clients of Synod's own services are relays and operators.
        let is_internal = request.headers().contains_key(CONTEXT_HEADER) || path.starts_with("/synod.v1.");
        let serving = self.serve(request);
        match is_internal {
            true => serving,
            false => Box::pin(serving.map_ok(without_internal_text)),
        }
    }
}

impl<S> TransactionService<S> {
    #[allow(clippy::type_complexity)]
    fn serve<B>(
        &mut self,
        mut request: http::Request<tonic::body::Body>,
    ) -> BoxFuture<'static, Result<http::Response<TransactionBody<B>>, S::Error>>
    where
        S: Service<http::Request<tonic::body::Body>, Response = http::Response<B>>,
        S::Future: Send + 'static,
        S::Error: Send + 'static,
        B: Body<Data = Bytes> + Send + 'static,
    {
        let path = request.uri().path();
        let TransactionLayer { participant, routes } = &self.layer;
        let route = routes.find(path, path, request.headers());
        let accepted = route.and_then(|(route, mode)| {
            participant.accept_route(route, mode, request.method(), request.headers())
        });
        let call = match accepted {
            Ok(Some(call)) => call.with_name(request.uri().path()),
            Ok(None) => {
                let method = self.inner.call(request);
                return Box::pin(async move { Ok(without_votes(method.await?)) });
            }
            Err(rejected) => return Box::pin(async move { Ok(Status::from(rejected).into_http()) }),
        };
        call.attach(request.extensions_mut());
        // A service to which the handler passed this on would join too, and its vote would be lost.
        request.headers_mut().remove(CONTEXT_HEADER);
        let method = self.inner.call(request);
        Box::pin(async move {
            let txn = call.handle();
            let (result, headers) = call.serve(method, failure).await;
            let is_transactional = txn.scope().is_initiator() || headers.contains_key(VOTES_HEADER);
            let mut response = match result {
                Ok(response) if !is_transactional => return Ok(without_votes(response?)),
                Ok(response) => {
                    response?.map(|body| TransactionBody::new(body, Some(MessageCounter::default())))
                }
                Err(error) => Status::from(error).into_http(),
            };
            if txn.scope().may_have_run_step() {
                prevent_transparent_retry(response.headers_mut());
            }
            response.headers_mut().extend(headers.clone());
            if let Err(too_much) = truncate_to_limit(response.headers_mut()) {
                response = Status::failed_precondition(too_much.to_string()).into_http();
                response.headers_mut().extend(headers);
            }
            Ok(response)
        })
    }
}

/// Replaces the message of a status that was converted from an error, for a client that is not part of the transaction.
fn without_internal_text<B>(mut response: http::Response<B>) -> http::Response<B> {
    let cause = response.extensions().get::<Status>().and_then(Status::source);
    if let Some(cause) = cause.filter(|&cause| !is_addressed_to_client(cause)) {
        let message = HeaderValue::try_from(public_message(cause)).expect("the message is printable ASCII");
        response.headers_mut().insert(Status::GRPC_MESSAGE, message);
    }
    response
}

/// Replaces `UNAVAILABLE`, after which proxies and retry policies repeat a request, with `ABORTED`.
fn prevent_transparent_retry(headers: &mut HeaderMap) {
    if Status::from_header_map(headers).is_some_and(|status| status.code() == Code::Unavailable) {
        headers.insert(Status::GRPC_STATUS, i32::from(Code::Aborted).into());
    }
}

/// Returns the error message of a failed method. tonic sends a unary method's error in the headers.
fn failure<B, E>(response: &Result<http::Response<B>, E>) -> Option<String> {
    let Ok(response) = response else {
        return Some("a middleware failed".to_owned());
    };
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() != Code::Ok => Some(error_message(&status)),
        _ => (!response.status().is_success()).then(|| response.status().to_string()),
    }
}

/// Wraps a response that carries no votes. Error responses are truncated to the header limit of HTTP/2
/// clients; others pass through unchanged.
fn without_votes<B>(mut response: http::Response<B>) -> http::Response<TransactionBody<B>> {
    let _not_truncatable = truncate_to_limit(response.headers_mut());
    response.map(|body| TransactionBody::new(body, None))
}

/// Response body produced by [`TransactionLayer`]. A response with votes is limited to one message: the votes
/// are sent first, in the headers, so they would not cover work done for a second message.
#[derive(Debug)]
pub struct TransactionBody<B> {
    inner: Option<Pin<Box<B>>>,
    messages: Option<MessageCounter>,
}

impl<B> TransactionBody<B> {
    fn new(inner: B, messages: Option<MessageCounter>) -> Self {
        let inner = Some(Box::pin(inner));
        Self { inner, messages }
    }
}

impl<B> Default for TransactionBody<B> {
    fn default() -> Self {
        Self {
            inner: None,
            messages: None,
        }
    }
}

impl<B: Body<Data = Bytes>> Body for TransactionBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = &mut *self;
        let Some(inner) = &mut this.inner else {
            return Poll::Ready(None);
        };
        let mut frame = inner.as_mut().poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &mut frame
            && let Some(trailers) = frame.trailers_mut()
        {
            let _not_truncatable = truncate_to_limit(trailers);
        }
        if let (Poll::Ready(Some(Ok(frame))), Some(messages)) = (&frame, &mut this.messages)
            && let Some(data) = frame.data_ref()
        {
            messages.push(data.clone());
            if messages.count > 1 {
                this.inner = None;
                let status = Status::failed_precondition("a transactional method cannot stream its response");
                let mut trailers = HeaderMap::new();
                return match status.add_header(&mut trailers) {
                    Ok(()) => Poll::Ready(Some(Ok(Frame::trailers(trailers)))),
                    Err(_) => Poll::Ready(None),
                };
            }
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(|inner| inner.is_end_stream())
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.inner
            .as_ref()
            .map_or_else(|| http_body::SizeHint::with_exact(0), |inner| inner.size_hint())
    }
}
