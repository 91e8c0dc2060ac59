//! The adapter for reqwest clients (feature `reqwest`): [`TransactionHandle::send`].

use http::header::CONTENT_TYPE;
use http::response::Parts;
use http::{HeaderMap, Method};
use reqwest::{RequestBuilder, Response, ResponseBuilderExt as _};
use synod_proto::ids::CallId;
use synod_proto::limits::MAX_TEXT_BYTES;
use synod_proto::text::redact_urls;
use tokio::time::{Instant, timeout_at};

use crate::call::{OutgoingCall, VOTES_HEADER};
use crate::error::text::error_message;
use crate::error::{is_retryable, is_retryable_http_status};
use crate::transaction::{Error, TransactionHandle};

const TIMED_OUT: &str = "no response before the transaction's deadline";

impl TransactionHandle {
    /// Sends an HTTP request as a call in this transaction, and reads the whole response. The request times
    /// out at the transaction's deadline, or earlier if it or its client has a timeout.
    ///
    /// ```no_run
    /// # async fn reserve(txn: &synod::Transaction, http: &reqwest::Client) -> Result<(), synod::BoxError> {
    /// let request = http.post("http://inventory.internal/stock/bolt/reservations").body("2");
    /// let left = txn.send(request).await?.error_for_status()?.text().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// As with reqwest, a response with an error status is returned as `Ok`. **Any status but 2xx prevents the
    /// commit**, even if the application ignores it, unless the call is [discarded](Self::discard) by its
    /// [`call_id`]. The route must be transactional; send other requests with reqwest directly.
    ///
    /// A redirect that leads back to the original URL cannot be detected here. If it changes the method, the
    /// server responds with 400. Otherwise it is a repeated request, of which only the last execution commits.
    /// A redirect to an unreachable address looks like a request that was not sent, so its steps do not limit the
    /// retries. Build the client with `redirect::Policy::none()` to avoid both.
    ///
    /// # Errors
    /// Returns [`Error::CallFailed`], which also prevents the commit unless the call is discarded, if the
    /// request fails or times out, the client follows a redirect, or a 2xx response has no valid vote. Returns
    /// [`Error::Overlap`] in place of any response that reports one. See [`start_call`](Self::start_call) for the errors of
    /// a request that was not sent.
    pub async fn send(&self, request: RequestBuilder) -> Result<Response, Error> {
        let (client, mut request) = match request.build_split() {
            (client, Ok(request)) => (client, request),
            (_, Err(error)) => {
                return Err(fail(
                    self.start_call(&Method::GET, "an HTTP request")?,
                    error,
                    None,
                ));
            }
        };
        let url = request.url().clone();
        let target = redact_urls(&format!("{} {url}", request.method()));
        let call = self.start_call(request.method(), &target)?;
        call.write_headers(request.headers_mut());
        let deadline = Instant::now() + call.remaining();
        let response = match timeout_at(deadline, client.execute(request)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(fail(call, error, None)),
            Err(_) => return Err(call.fail(TIMED_OUT, false, None)),
        };
        let final_url = response.url().clone();
        let (mut parts, body) = http::Response::from(response).into_parts();
        // A truncated response is a failed call for the application, so it must also be one for the transaction.
        let body = match timeout_at(deadline, Response::from(http::Response::new(body)).bytes()).await {
            Ok(Ok(body)) => body,
            Ok(Err(error)) => return Err(fail(call, error, Some(&parts.headers))),
            Err(_) => return Err(call.fail(TIMED_OUT, false, Some(&parts.headers))),
        };
        if (final_url.origin(), final_url.path(), final_url.query())
            != (url.origin(), url.path(), url.query())
        {
            let message = format!("redirected to {final_url}; call that URL directly");
            return Err(call.fail(&message, false, Some(&parts.headers)));
        }
        parts.extensions.insert(call.id());
        if parts.status.is_success() {
            call.complete(parts.status, &parts.headers)?;
        } else {
            let is_retryable = is_retryable_http_status(parts.status);
            call.fail(&describe(&parts, &body), is_retryable, Some(&parts.headers));
            self.scope().check_overlap()?;
        }
        // A handler that forwards this response must not forward the votes as its own.
        parts.headers.remove(VOTES_HEADER);
        let located = http::Response::builder().url(final_url).body(());
        let (located, ()) = located.expect("the builder has no fallible input").into_parts();
        parts.extensions.extend(located.extensions);
        Ok(http::Response::from_parts(parts, body).into())
    }
}

/// Returns the id of the call that [`TransactionHandle::send`] returned this response for, so that it can be
/// [discarded](TransactionHandle::discard). Returns `None` for any other response.
#[must_use]
pub fn call_id(response: &Response) -> Option<CallId> {
    response.extensions().get().copied()
}

fn fail(call: OutgoingCall, error: reqwest::Error, headers: Option<&HeaderMap>) -> Error {
    let error = error.without_url();
    match error.is_connect() || error.is_builder() {
        true => call.fail_unsent(&error_message(&error), is_retryable(&error)),
        false => call.fail(&error_message(&error), is_retryable(&error), headers),
    }
}

/// Returns an error response's status, and its message if it is plain text or a problem detail (RFC 9457).
fn describe(parts: &Parts, body: &[u8]) -> String {
    let content_type = parts
        .headers
        .get(CONTENT_TYPE)
        .map_or(&[][..], |value| value.as_bytes());
    let message = if content_type.starts_with(b"text/plain") {
        String::from_utf8_lossy(&body[..body.len().min(MAX_TEXT_BYTES)]).into_owned()
    } else if content_type.starts_with(b"application/problem+json") {
        let problem = serde_json::from_slice::<serde_json::Value>(body).unwrap_or_default();
        problem["detail"].as_str().unwrap_or_default().to_owned()
    } else {
        String::new()
    };
    match message.trim() {
        "" => parts.status.to_string(),
        message => format!("{}: {message}", parts.status),
    }
}
