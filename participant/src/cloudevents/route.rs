//! Passes the CloudEvents of HTTP requests to an inbox.

use std::fmt::Display;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http::header::{ALLOW, CONNECTION, CONTENT_LENGTH, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use synod_participant_core::inbox::{FORCE_ADVICE, ID_CONFLICT};
use synod_proto::limits::MAX_MESSAGE_BODY_BYTES;

use super::wire::{self, BrokerMessage, CONTENT_TYPE};
use super::{HttpAccess, SourceOptions};
use crate::inbox::{DEFECT_HEADER, Delivery, Inbox, InboxError};
use crate::outbox::{SendErrorKind, Sink as _, check_name};

/// The fields of a [`Delivery`] that are not part of the event, because they differ between attempts.
pub(super) const ATTEMPT_HEADER: &str = "synod-attempt";
pub(super) const FORCED_HEADER: &str = "synod-forced";

/// Marks an inbox's 422, which no retry can fix. Another webhook may mean anything by that status.
pub(super) const PERMANENT_HEADER: &str = "synod-permanent";

/// Marks a 500 whose cause is the handler's timeout.
pub(super) const TIMEOUT_HEADER: &str = "synod-timeout";

/// The headers that describe a request or its sender, and not the message.
pub(super) const TRANSPORT_HEADERS: [&str; 10] = [
    "authorization",
    "connection",
    "content-length",
    "cookie",
    "expect",
    "host",
    "proxy-authorization",
    "te",
    "transfer-encoding",
    "upgrade",
];

/// Leaves space for the largest message in structured mode, as base64 or as a string with escapes.
const MAX_REQUEST_BYTES: usize = 4 * MAX_MESSAGE_BODY_BYTES;

/// An HTTP route that passes [CloudEvents](super) in binary or structured mode to an [`Inbox`], following the HTTP binding
/// and the webhook specification 1.0. It is a service for axum, and `actix_web::inbox_route` takes it too. Cheap to clone.
///
/// ```
/// use synod::cloudevents::{HttpAccess, InboxRoute};
///
/// # fn run(inbox: synod::inbox::Inbox, token: String) -> Result<(), synod::BoxError> {
/// let events = InboxRoute::new(&inbox, "orders.placed", HttpAccess::BearerToken(token))?;
/// let routes: axum::Router = axum::Router::new().route_service("/events", events);
/// # Ok(())
/// # }
/// ```
/// | status | meaning |
/// |---|---|
/// | 204 | The message's effect has committed, now or earlier. |
/// | 400, 413, 415 | The request is not a CloudEvent with an id, exceeds 2 MiB, or is a batch or in another format than JSON. |
/// | 401, 403 | The sender is not authorized. |
/// | 422, with `synod-permanent` | The message needs an operator, for example because its handler's error is permanent, or it repeats an id with another body; see [`trust_id`](Self::trust_id). |
/// | 500 | The handler has failed. |
/// | 503, with `Retry-After` | The inbox's database is unavailable, or its queue is full. |
///
/// The sender keeps a message until it gets 204, and retries it; nothing is parked. A key's messages are in order if the
/// sender awaits each response. `OPTIONS` is answered as the specification's abuse protection asks. The header
/// `synod-forced: true` carries `requeue --force`, and any authorized sender can set it.
#[derive(Clone, Debug)]
pub struct InboxRoute {
    inbox: Inbox,
    topic: String,
    access: HttpAccess,
    options: SourceOptions,
    trusts_id: bool,
}

type Rejection = (StatusCode, String);

impl InboxRoute {
    /// Creates a route whose messages go to the handler for `topic`.
    ///
    /// # Errors
    /// [`InboxError::Invalid`] if the inbox has no such handler, or the bearer token is empty.
    pub fn new(inbox: &Inbox, topic: &str, access: HttpAccess) -> Result<Self, InboxError> {
        Self::with_options(inbox, topic, access, SourceOptions::default())
    }

    /// Like [`new`](Self::new), with options.
    ///
    /// # Errors
    /// Same as `new`.
    pub fn with_options(
        inbox: &Inbox,
        topic: &str,
        access: HttpAccess,
        options: SourceOptions,
    ) -> Result<Self, InboxError> {
        check_name("topic", topic)
            .and(access.check())
            .map_err(InboxError::Invalid)?;
        options.check_handler(inbox, topic)?;
        let (inbox, topic) = (inbox.clone(), topic.to_owned());
        Ok(Self {
            inbox,
            topic,
            access,
            options,
            trusts_id: false,
        })
    }

    /// Takes every event that repeats a source and id in a topic for a duplicate, whatever its key and body. Use it for a
    /// sender that encodes an event again for each attempt. **If the sender reuses an id, the later event is dropped.**
    #[must_use]
    pub fn trust_id(mut self) -> Self {
        self.trusts_id = true;
        self
    }

    /// Handles a request whose body is a stream of chunks, for a server that has no adapter.
    pub async fn respond<E: Display>(
        &self,
        request: Request<impl Stream<Item = Result<Bytes, E>>>,
    ) -> Response<String> {
        let origin = request.headers().get("webhook-request-origin").cloned();
        let is_handshake = request.method() == Method::OPTIONS;
        let handled = match self.access.authorize(request.headers(), request.extensions()) {
            Ok(()) if is_handshake => Ok(no_content()),
            Ok(()) if request.method() == Method::POST => self.apply(request).await,
            Ok(()) => Err((StatusCode::METHOD_NOT_ALLOWED, "use POST".into())),
            Err(denial) => Err(denial),
        };
        let mut response = handled.unwrap_or_else(text_response);
        let (status, headers) = (response.status(), response.headers_mut());
        headers.insert(ALLOW, HeaderValue::from_static("OPTIONS, POST"));
        match (status, origin) {
            (StatusCode::UNAUTHORIZED, _) => {
                _ = headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
            }
            (StatusCode::UNPROCESSABLE_ENTITY, _) => {
                _ = headers.insert(PERMANENT_HEADER, HeaderValue::from_static("true"));
            }
            // The sender's next connection may lead to a newer version of this service.
            (StatusCode::INTERNAL_SERVER_ERROR, _) => {
                headers.insert(CONNECTION, HeaderValue::from_static("close"));
            }
            (StatusCode::SERVICE_UNAVAILABLE, _) => _ = headers.insert(RETRY_AFTER, 1.into()),
            (StatusCode::NO_CONTENT, Some(origin)) if is_handshake => {
                headers.insert("webhook-allowed-origin", origin);
                headers.insert("webhook-allowed-rate", HeaderValue::from_static("*"));
            }
            _ => {}
        }
        response
    }

    async fn apply<E: Display>(
        &self,
        request: Request<impl Stream<Item = Result<Bytes, E>>>,
    ) -> Result<Response<String>, Rejection> {
        let is_from_outbox = request.headers().contains_key(ATTEMPT_HEADER);
        let Err(error) = self.inbox.send(vec![self.decode(request).await?]).await else {
            return Ok(no_content());
        };
        let status = match error.kind {
            SendErrorKind::Unavailable | SendErrorKind::Interrupted => StatusCode::SERVICE_UNAVAILABLE,
            SendErrorKind::Rejected => StatusCode::INTERNAL_SERVER_ERROR,
            SendErrorKind::Permanent => StatusCode::UNPROCESSABLE_ENTITY,
        };
        let reason = match is_from_outbox {
            true => error.reason,
            false => advise_other_sender(error.reason),
        };
        let mut response = text_response((status, reason));
        if error.is_timeout {
            response
                .headers_mut()
                .insert(TIMEOUT_HEADER, HeaderValue::from_static("true"));
        }
        Ok(response)
    }

    async fn decode<E: Display>(
        &self,
        request: Request<impl Stream<Item = Result<Bytes, E>>>,
    ) -> Result<Delivery, Rejection> {
        let (parts, body) = request.into_parts();
        let text = |name: &str| parts.headers.get(name).and_then(|value| value.to_str().ok());
        let media_type = wire::media_type(text(CONTENT_TYPE).unwrap_or_default());
        if media_type.starts_with("application/cloudevents") && media_type != "application/cloudevents+json" {
            let reason = "send one event per request, in binary mode or as `application/cloudevents+json`";
            return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, reason.into()));
        }
        let too_large = || {
            (
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("the limit is {MAX_REQUEST_BYTES} bytes"),
            )
        };
        let declared_bytes = text(CONTENT_LENGTH.as_str()).and_then(|length| length.parse::<u64>().ok());
        if declared_bytes.is_some_and(|length| length > MAX_REQUEST_BYTES as u64) {
            return Err(too_large());
        }
        let (mut chunks, mut body) = (std::pin::pin!(body), Vec::new());
        while let Some(chunk) = chunks.next().await {
            body.extend_from_slice(&chunk.map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))?);
            if body.len() > MAX_REQUEST_BYTES {
                return Err(too_large());
            }
        }
        let headers = parts
            .headers
            .iter()
            .filter_map(|(name, value)| match name.as_str() {
                ATTEMPT_HEADER | FORCED_HEADER | "accept" | "accept-encoding" => None,
                name if TRANSPORT_HEADERS.contains(&name) => None,
                name if name.starts_with("ce-") => {
                    Some((name.to_owned(), wire::decode_header_value(value.as_bytes())))
                }
                name => Some((name.to_owned(), value.as_bytes().to_vec())),
            });
        let message = BrokerMessage {
            origin: self.topic.clone(),
            headers: headers.collect(),
            body: Some(body.into()),
            ..BrokerMessage::default()
        };
        let mut delivery = wire::decode(message, &self.options);
        if let Some(defect) = delivery.headers.remove(DEFECT_HEADER) {
            return Err((StatusCode::BAD_REQUEST, defect));
        }
        delivery.is_id_trusted = self.trusts_id;
        let attempt = text(ATTEMPT_HEADER).and_then(|attempt| attempt.parse().ok());
        Ok(delivery
            .with_attempt(attempt.unwrap_or(1))
            .with_forced(text(FORCED_HEADER) == Some("true")))
    }
}

fn no_content() -> Response<String> {
    let mut response = Response::new(String::new());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

fn text_response((status, text): Rejection) -> Response<String> {
    let mut response = Response::new(text);
    *response.status_mut() = status;
    let media_type = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, media_type);
    response
}

/// Replaces the advice for a dead letter, which only Synod's outbox has.
fn advise_other_sender(reason: String) -> String {
    match reason.strip_suffix(FORCE_ADVICE) {
        Some(cause) if cause.starts_with(ID_CONFLICT) => format!(
            "{cause}give each event its own id, or if this is the same event in another encoding, turn on the receiver's \
             option `trust_id`"
        ),
        Some(cause) => format!("{cause}to apply it anyway, send it with the header `{FORCED_HEADER}: true`"),
        None => reason,
    }
}

#[cfg(feature = "axum")]
impl tower::Service<axum_core::extract::Request> for InboxRoute {
    type Response = axum_core::response::Response;
    type Error = std::convert::Infallible;
    type Future = futures::future::BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> std::task::Poll<Result<(), Self::Error>> {
        std::task::Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: axum_core::extract::Request) -> Self::Future {
        let (route, request) = (self.clone(), request.map(axum_core::body::Body::into_data_stream));
        Box::pin(async move { Ok(route.respond(request).await.map(Into::into)) })
    }
}
