//! The adapter for axum servers (feature `axum`): a layer, and [`IncomingCall`] as an extractor.
//!
//! ```
//! use axum::extract::{Path, State};
//! use axum::{Router, routing::post};
//! use synod::stores::redb::RedbDatabase;
//! use synod::{Attached, IncomingCall, Participant};
//!
//! async fn restock(
//!     State(stock): State<Attached<RedbDatabase>>,
//!     txn: IncomingCall,
//!     Path(sku): Path<String>,
//! ) -> Result<(), synod::Error> {
//!     let mut tx = txn.begin(&stock).await?;
//!     tx.put_u64("stock", &sku, 100).await?;
//!     tx.end();
//!     Ok(())
//! }
//!
//! fn internal_routes(participant: &Participant, stock: Attached<RedbDatabase>) -> Router {
//!     Router::new()
//!         .route("/stock/{sku}", post(restock))
//!         .layer(participant.axum_layer().joining(&["POST /stock/{sku}"]))
//!         .with_state(stock)
//! }
//! ```
//!
//! A handler succeeds if it responds with a 2xx status. Any other status rolls back its branches. Report an
//! error with [`error_response`], whose status after a deadlock, for example, asks the caller to retry the whole
//! transaction. If the response is a short `text/plain` message, operators see it as the cause of the abort.
//! After a step, the layer [replaces the statuses](crate::TransactionHandle::response_status) that proxies repeat.
//! A route that also serves requests outside a transaction is listed as [optional](TransactionLayer::optional) or
//! [read-only](TransactionLayer::read_only).
//!
//! **Do not expose routes that join to the public.** The context is not authenticated, so any client
//! that reaches them can prepare branches and keep their rows locked until the deadline. Routes outside the
//! layer ignore the header, so put it around all of them, and list those that [join](TransactionLayer::joining).
//!
//! # Rejections
//! The layer, the extractor and [`Error`] respond with `application/problem+json` (RFC 9457), and with the status that
//! [`http_status`](crate::http_status) returns. Only a caller in the transaction gets the error's text. Any other client gets
//! a reference, under which the service logs the error. [`error_response`] does the same for an error of your own type.

use std::convert::Infallible;
use std::task::{Context, Poll};

use ::axum::extract::MatchedPath;
use axum_core::body::Body;
use axum_core::extract::{FromRequestParts, OptionalFromRequestParts, Request};
use axum_core::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _, TryStreamExt as _};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http_body::Body as _;
use synod_proto::limits::MAX_TEXT_BYTES;
use tower::{Layer, Service};

use crate::call::{CONTEXT_HEADER, IncomingCall, JoiningRoutes, Problem, RouteMode, VOTES_HEADER};
use crate::error::AsError;
use crate::session::Participant;
use crate::transaction::Error;

impl Participant {
    /// Returns the layer for an axum server's transactional routes. See the [module](crate::axum).
    ///
    /// ```
    /// fn transactional(routes: axum::Router, participant: &synod::Participant) -> axum::Router {
    ///     routes.layer(participant.axum_layer().joining(&["POST /reservations"]))
    /// }
    /// ```
    ///
    /// The gRPC layer reports its rejections with HTTP status 200, so it does not compile on a router:
    ///
    /// ```compile_fail,E0277
    /// fn transactional(routes: axum::Router, participant: &synod::Participant) -> axum::Router {
    ///     routes.route_layer(participant.grpc_layer())
    /// }
    /// ```
    #[must_use]
    pub fn axum_layer(&self) -> TransactionLayer {
        TransactionLayer {
            participant: self.clone(),
            routes: JoiningRoutes::default(),
        }
    }
}

/// Checks each request's transaction context, prepares the handler's branches, and adds their votes to the
/// response. Other requests pass through, unless their route is optional or read-only.
/// Created by [`Participant::axum_layer`].
#[derive(Clone, Debug)]
pub struct TransactionLayer {
    participant: Participant,
    routes: JoiningRoutes,
}

impl TransactionLayer {
    /// Lists the routes that join, for a layer around the whole application. A request that carries a transaction to any
    /// other route gets the status 400 before its handler, which would commit on its own.
    ///
    /// Each route is a method and a whole path, in which `{name}` matches any one segment and `{*name}` the rest. The layer
    /// does not know the router, so `POST /stock/{sku}` also admits a separate route `/stock/reset`.
    ///
    /// ```
    /// fn protect(application: axum::Router, participant: &synod::Participant) -> axum::Router {
    ///     application.layer(participant.axum_layer().joining(&["POST /stock/{sku}"]))
    /// }
    /// ```
    ///
    /// # Panics
    /// Panics if a route lacks its method.
    #[must_use]
    pub fn joining(self, routes: &[&str]) -> Self {
        self.with_routes(routes, RouteMode::Required)
    }

    /// Lists [optional](RouteMode::Optional) routes, in the format of [`joining`](Self::joining).
    ///
    /// # Panics
    /// Panics if a route lacks its method.
    #[must_use]
    pub fn optional(self, routes: &[&str]) -> Self {
        self.with_routes(routes, RouteMode::Optional)
    }

    /// Lists [read-only](RouteMode::ReadOnly) routes, in the format of [`joining`](Self::joining).
    ///
    /// # Panics
    /// Panics if a route lacks its method.
    #[must_use]
    pub fn read_only(self, routes: &[&str]) -> Self {
        self.with_routes(routes, RouteMode::ReadOnly)
    }

    fn with_routes(mut self, routes: &[&str], mode: RouteMode) -> Self {
        self.routes = self.routes.with(routes, mode);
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

impl<S> Service<Request> for TransactionService<S>
where
    S: Service<Request, Response: IntoResponse + 'static, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let (mut parts, body) = request.into_parts();
        let pattern = parts.extensions.get::<MatchedPath>().cloned();
        let is_callee = parts.headers.contains_key(CONTEXT_HEADER);
        let accepted = self.layer.routes.accept(
            &self.layer.participant,
            &mut parts,
            pattern.as_ref().map(MatchedPath::as_str),
        );
        let request = Request::from_parts(parts, body);
        let call = match accepted {
            Ok(Some(call)) => call,
            Ok(None) => return Box::pin(self.inner.call(request).map_ok(IntoResponse::into_response)),
            Err(rejected) => {
                return Box::pin(std::future::ready(Ok(respond(Problem::new(
                    &rejected, is_callee,
                )))));
            }
        };
        let handler = self.inner.call(request);
        Box::pin(async move {
            let (txn, is_success) = (call.handle(), call.succeeds_with());
            let with_safe_status = |mut response: Response| {
                *response.status_mut() = txn.response_status(response.status());
                response
            };
            let handler = handler
                .map(IntoResponse::into_response)
                .map(with_safe_status)
                .then(|response| with_failure(response, is_success));
            let (result, headers) = call.serve(handler, |(_, failure)| failure.clone()).await;
            let mut response = match result {
                Ok((response, _)) => response,
                Err(error) => with_safe_status(respond(Problem::new(&error, is_callee))),
            };
            response.headers_mut().remove(VOTES_HEADER);
            response.headers_mut().extend(headers);
            Ok(response)
        })
    }
}

/// Adds why the handler has failed, unless it has succeeded: the response's message if it is short, or else its status.
async fn with_failure(
    response: Response,
    is_success: impl Fn(StatusCode) -> bool,
) -> (Response, Option<String>) {
    let status = response.status();
    if is_success(status) {
        return (response, None);
    }
    let (parts, mut body) = response.into_parts();
    let mut message = parts.extensions.get().map(|ProblemDetail(text)| text.clone());
    let is_text = parts
        .headers
        .get(CONTENT_TYPE)
        .is_some_and(|name| name.as_bytes().starts_with(b"text/plain"));
    let is_short = body
        .size_hint()
        .exact()
        .is_some_and(|size| size <= MAX_TEXT_BYTES as u64);
    if is_text && is_short {
        body = match body.into_data_stream().try_collect::<Vec<_>>().await {
            Ok(chunks) => {
                message = String::from_utf8(chunks.concat())
                    .ok()
                    .filter(|text| !text.is_empty());
                Body::from(chunks.concat())
            }
            Err(error) => Body::from_stream(futures::stream::iter([Err::<Vec<u8>, _>(error)])),
        };
    }
    (
        Response::from_parts(parts, body),
        message.or_else(|| Some(status.to_string())),
    )
}

/// Response extension with the message of an [`Error`].
#[derive(Clone, Debug)]
struct ProblemDetail(String);

/// Rejects a request that is not part of a global transaction.
impl<S: Sync> FromRequestParts<S> for IncomingCall {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Error> {
        Self::extract(&parts.extensions)
    }
}

/// Yields `None` for a request that is not part of a global transaction.
impl<S: Sync> OptionalFromRequestParts<S> for IncomingCall {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Option<Self>, Error> {
        Self::extract_optional(&parts.extensions)
    }
}

/// See [Rejections](crate::axum#rejections).
impl IntoResponse for Error {
    fn into_response(self) -> Response {
        error_response(&self)
    }
}

/// Responds with an error's [`http_status`](crate::http_status). A caller in the transaction gets the error's text. Any other
/// client gets only a reference, under which the error is logged, because the text can name hosts, tables and other users'
/// transactions.
///
/// Use it for the errors of Synod, sqlx and reqwest. Respond to a refusal, such as "out of stock", with your own message.
pub fn error_response<M>(error: &impl AsError<M>) -> Response {
    respond(Problem::in_handler(error))
}

fn respond(problem: Problem) -> Response {
    let mut response = (problem.status, Problem::HEADERS, problem.body).into_response();
    response.extensions_mut().insert(ProblemDetail(problem.message));
    response
}
