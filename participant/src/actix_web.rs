//! The adapter for actix-web servers (feature `actix-web`): a middleware, [`IncomingCall`] as an extractor, and an inbox's route.
//!
//! ```
//! use actix_web::{App, HttpResponse, HttpServer, web};
//! use synod::stores::redb::RedbDatabase;
//! use synod::{Attached, IncomingCall, Participant};
//!
//! async fn restock(
//!     stock: web::Data<Attached<RedbDatabase>>,
//!     txn: IncomingCall,
//!     sku: web::Path<String>,
//! ) -> Result<HttpResponse, synod::Error> {
//!     let mut tx = txn.begin(&stock).await?;
//!     tx.put_u64("stock", sku.as_str(), 100).await?;
//!     tx.end();
//!     Ok(HttpResponse::Ok().finish())
//! }
//!
//! async fn serve(participant: Participant, stock: Attached<RedbDatabase>) -> std::io::Result<()> {
//!     let application = move || {
//!         App::new()
//!             .app_data(web::Data::new(stock.clone()))
//!             .route("/stock/{sku}", web::post().to(restock))
//!             .wrap(participant.actix_middleware().joining(&["POST /stock/{sku}"]))
//!     };
//!     HttpServer::new(application).bind("127.0.0.1:9001")?.run().await
//! }
//! ```
//!
//! A handler succeeds if it responds with a 2xx status. Any other status rolls back its branches. [`Error`] responds with a
//! [`Problem`], and [`error_response`] does the same for an error of your own type. After a step, the middleware
//! [replaces the statuses](crate::TransactionHandle::response_status) that proxies repeat.
//!
//! **Do not expose routes that join to the public.** The context is not authenticated, so any client that reaches them can
//! prepare branches and keep their rows locked until the deadline. Routes outside the middleware ignore the header, so wrap the
//! whole `App`, and list the routes that [join](TransactionMiddleware::joining).

// This adapter is the example for others, so it uses only public items.

use std::future::{Ready, ready};

use ::actix_web::body::{BoxBody, MessageBody};
use ::actix_web::dev::{Payload, Service, ServiceRequest, ServiceResponse, Transform, forward_ready};
use ::actix_web::error::{ErrorBadRequest, InternalError};
use ::actix_web::http::{StatusCode, header};
use ::actix_web::{FromRequest, HttpMessage as _, HttpRequest, HttpResponse, ResponseError, Route, web};
use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use synod_proto::limits::MAX_TEXT_BYTES;

use crate::call::{
    AcceptedCall, CONTEXT_HEADER, IncomingCall, JoiningRoutes, Problem, RouteMode, VOTES_HEADER,
};
use crate::cloudevents::InboxRoute;
use crate::error::{AsError, http_status};
use crate::session::Participant;
use crate::transaction::Error;

impl Participant {
    /// Returns the middleware for an actix-web application. See the [module](crate::actix_web).
    #[must_use]
    pub fn actix_middleware(&self) -> TransactionMiddleware {
        TransactionMiddleware {
            participant: self.clone(),
            routes: JoiningRoutes::default(),
        }
    }
}

/// Checks each request's transaction context, prepares the handler's branches, and adds their votes to the response. Other
/// requests pass through, unless their route is optional or read-only. Created by [`Participant::actix_middleware`].
#[derive(Clone, Debug)]
pub struct TransactionMiddleware {
    participant: Participant,
    routes: JoiningRoutes,
}

impl TransactionMiddleware {
    /// Lists the routes that join. A request that carries a transaction to any other route gets the status 400 before its
    /// handler, which would commit on its own.
    ///
    /// Each route is a method and a whole path, including its scopes. `{name}` matches any one segment, whatever its regular
    /// expression, and a tail such as `{name:.*}` matches the rest.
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
        let routes = Vec::from_iter(routes.iter().copied().map(with_wildcard));
        let routes = Vec::from_iter(routes.iter().map(String::as_str));
        self.routes = self.routes.with(&routes, mode);
        self
    }

    fn accept(
        &self,
        request: &mut ServiceRequest,
        is_callee: bool,
    ) -> actix_web::Result<Option<AcceptedCall>> {
        let (mut parts, ()) = to_http(request.request(), (), is_of_transaction)?.into_parts();
        parts.extensions = request.extensions_mut().remove().unwrap_or_default();
        let accepted = self
            .routes
            .accept(&self.participant, &mut parts, request.match_pattern().as_deref());
        request.extensions_mut().insert(parts.extensions);
        if !parts.headers.contains_key(CONTEXT_HEADER) {
            request.headers_mut().remove(CONTEXT_HEADER.as_str());
        }
        accepted.map_err(|error| as_error(respond(Problem::new(&error, is_callee))))
    }
}

/// Rewrites the tail of an actix-web pattern as the wildcard of [`JoiningRoutes`].
fn with_wildcard(route: &str) -> String {
    let tails = [":.*}", ":.+}", "}*"];
    let up_to_name = tails.iter().find_map(|tail| route.strip_suffix(tail));
    match up_to_name.and_then(|start| start.rsplit_once('{')) {
        Some((path, name)) => format!("{path}{{*{name}}}"),
        None => route.to_owned(),
    }
}

impl<S, B> Transform<S, ServiceRequest> for TransactionMiddleware
where
    S: Service<ServiceRequest, Response = ServiceResponse<B>, Error = actix_web::Error, Future: 'static>,
    B: MessageBody + 'static,
{
    type Response = ServiceResponse;
    type Error = actix_web::Error;
    type Transform = TransactionService<S>;
    type InitError = ();
    type Future = Ready<Result<TransactionService<S>, ()>>;

    fn new_transform(&self, inner: S) -> Self::Future {
        let middleware = self.clone();
        ready(Ok(TransactionService { inner, middleware }))
    }
}

/// The service produced by [`TransactionMiddleware`].
#[derive(Debug)]
pub struct TransactionService<S> {
    inner: S,
    middleware: TransactionMiddleware,
}

impl<S, B> Service<ServiceRequest> for TransactionService<S>
where
    S: Service<ServiceRequest, Response = ServiceResponse<B>, Error = actix_web::Error, Future: 'static>,
    B: MessageBody + 'static,
{
    type Response = ServiceResponse;
    type Error = actix_web::Error;
    type Future = LocalBoxFuture<'static, actix_web::Result<ServiceResponse>>;

    forward_ready!(inner);

    fn call(&self, mut request: ServiceRequest) -> Self::Future {
        let is_callee = request.headers().contains_key(CONTEXT_HEADER.as_str());
        let call = match self.middleware.accept(&mut request, is_callee) {
            Ok(call) => call,
            Err(rejection) => return ready(Ok(request.error_response(rejection))).boxed_local(),
        };
        let handler = self
            .inner
            .call(request)
            .map_ok(ServiceResponse::map_into_boxed_body);
        match call {
            Some(call) => serve(call, handler, is_callee).boxed_local(),
            None => handler.boxed_local(),
        }
    }
}

async fn serve(
    call: AcceptedCall,
    handler: impl Future<Output = actix_web::Result<ServiceResponse>>,
    is_callee: bool,
) -> actix_web::Result<ServiceResponse> {
    let (txn, is_success) = (call.handle(), call.succeeds_with());
    let with_safe_status = |mut response: HttpResponse| {
        *response.status_mut() = from_http_status(txn.response_status(to_http_status(response.status())));
        response
    };
    // The router needs the only reference to the request, so a handler that fails or is cancelled takes that with it.
    let mut request = None;
    let handler = handler.map(|result| {
        let response = match result.map(ServiceResponse::into_parts) {
            Ok((returned, response)) => {
                request = Some(returned);
                response
            }
            Err(error) => HttpResponse::from_error(error),
        };
        match is_success(to_http_status(response.status())) {
            true => (response, None),
            false => with_failure(with_safe_status(response)),
        }
    });
    let (result, headers) = call.serve(handler, |(_, failure)| failure.clone()).await;
    let mut response = match result {
        Ok((response, _)) => response,
        Err(error) => with_safe_status(respond(Problem::new(&error, is_callee))),
    };
    response.headers_mut().remove(VOTES_HEADER.as_str());
    insert_headers(&mut response, &headers);
    match request {
        Some(request) => Ok(ServiceResponse::new(request, response)),
        None => Err(as_error(response)),
    }
}

/// Adds why the handler has failed: the response's message if it is short, or else its status.
fn with_failure(response: HttpResponse) -> (HttpResponse, Option<String>) {
    let mut message = response
        .extensions()
        .get()
        .map(|ProblemDetail(text)| text.clone());
    let media_type = response.headers().get(header::CONTENT_TYPE);
    let is_text = media_type.is_some_and(|name| name.as_bytes().starts_with(b"text/plain"));
    let response = response.map_body(|_, body| match body.try_into_bytes() {
        Ok(bytes) => {
            if is_text && (1..=MAX_TEXT_BYTES).contains(&bytes.len()) {
                message = String::from_utf8(bytes.to_vec()).ok();
            }
            BoxBody::new(bytes)
        }
        Err(stream) => stream,
    });
    let message = message.unwrap_or_else(|| response.status().to_string());
    (response, Some(message))
}

/// Rejects a request that is not part of a global transaction. `Option<IncomingCall>` yields `None` for it.
impl FromRequest for IncomingCall {
    type Error = Error;
    type Future = Ready<Result<Self, Error>>;

    fn from_request(request: &HttpRequest, _: &mut Payload) -> Self::Future {
        let extensions = request.extensions();
        ready(Self::extract(
            extensions.get().unwrap_or(&http::Extensions::new()),
        ))
    }
}

/// Responds with a [`Problem`].
impl ResponseError for Error {
    fn status_code(&self) -> StatusCode {
        from_http_status(http_status(self))
    }

    fn error_response(&self) -> HttpResponse {
        error_response(self)
    }
}

/// Responds with an error's [`http_status`]. A caller in the transaction gets the error's text. Any other client gets only a
/// reference, under which the error is logged, because the text can name hosts, tables and other users' transactions.
///
/// Use it in your own `ResponseError`, for the errors of Synod and of database libraries. Respond to a refusal, such as "out of
/// stock", with your own message.
pub fn error_response<M>(error: &(impl AsError<M> + ?Sized)) -> HttpResponse {
    respond(Problem::in_handler(error))
}

/// Converts an error like [`error_response`], for a handler that returns `actix_web::Result`, as in `.map_err(into_error)?`.
///
/// `ErrorInternalServerError` would instead hide that a conflict can be retried, and would send the error's text to any client.
#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
pub fn into_error<M>(error: impl AsError<M>) -> actix_web::Error {
    as_error(error_response(&error))
}

/// Returns a route for all methods that passes CloudEvents to an inbox, as in `App::new().route("/events", inbox_route(events))`.
///
/// actix-web does not pass client certificates on, so [`HttpAccess`](crate::cloudevents::HttpAccess)`::Senders` denies every request.
pub fn inbox_route(route: InboxRoute) -> Route {
    web::to(move |request: HttpRequest, body: web::Payload| {
        let route = route.clone();
        async move {
            let (parts, text) = route
                .respond(to_http(&request, body, |_| true)?)
                .await
                .into_parts();
            let mut response = HttpResponse::build(from_http_status(parts.status));
            // actix-web writes this header itself.
            if parts.headers.contains_key(http::header::CONNECTION) {
                response.force_close();
            }
            let mut response = response.body(text);
            insert_headers(&mut response, &parts.headers);
            actix_web::Result::<_>::Ok(response)
        }
    })
}

/// Response extension with the whole message of an error.
struct ProblemDetail(String);

fn respond(problem: Problem) -> HttpResponse {
    let mut response = HttpResponse::build(from_http_status(problem.status));
    for header in Problem::HEADERS {
        response.insert_header(header);
    }
    response.extensions_mut().insert(ProblemDetail(problem.message));
    response.body(problem.body)
}

fn as_error(response: HttpResponse) -> actix_web::Error {
    InternalError::from_response(response.status(), response).into()
}

// actix-web has the types of `http` 0.2, so the rest converts between the two versions.

fn is_of_transaction(header: &str) -> bool {
    header == CONTEXT_HEADER || ["traceparent", "tracestate"].contains(&header)
}

/// Copies a request's method, its path and the selected headers.
fn to_http<B>(
    request: &HttpRequest,
    body: B,
    is_wanted: fn(&str) -> bool,
) -> actix_web::Result<http::Request<B>> {
    let mut copy = http::Request::builder()
        .method(request.method().as_str())
        .uri(request.path());
    for (name, value) in request
        .headers()
        .iter()
        .filter(|(name, _)| is_wanted(name.as_str()))
    {
        copy = copy.header(name.as_str(), value.as_bytes());
    }
    copy.body(body).map_err(ErrorBadRequest)
}

fn insert_headers(response: &mut HttpResponse, headers: &http::HeaderMap) {
    for (name, value) in headers {
        let name = header::HeaderName::try_from(name.as_str()).expect("both versions accept the same names");
        let value =
            header::HeaderValue::try_from(value.as_bytes()).expect("both versions accept the same values");
        response.headers_mut().insert(name, value);
    }
}

fn to_http_status(status: StatusCode) -> http::StatusCode {
    http::StatusCode::from_u16(status.as_u16()).expect("both versions accept the same statuses")
}

fn from_http_status(status: http::StatusCode) -> StatusCode {
    StatusCode::from_u16(status.as_u16()).expect("both versions accept the same statuses")
}
