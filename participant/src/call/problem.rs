//! The response with which an HTTP server reports an error.

use http::StatusCode;

use super::routes::NO_LAYER;
use crate::confinement::{WorkKind, current_work};
use crate::error::public::{is_addressed_to_client, public_message};
use crate::error::text::error_message;
use crate::error::{AsError, http_status};

/// An error as `application/problem+json` (RFC 9457), for a framework's adapter.
///
/// Only a caller in the transaction gets the error's text, because that can name hosts, tables and other users' transactions. Any
/// other client gets a reference, under which the error is logged. An error with the status 500 is always logged.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Problem {
    /// The error's [`http_status`].
    pub status: StatusCode,
    /// The JSON document.
    pub body: String,
    /// The error's whole text. Return it from the `failure` function of [`serve`](super::AcceptedCall::serve).
    pub message: String,
}

impl Problem {
    /// The headers of the response.
    pub const HEADERS: [(&str, &str); 2] = [
        ("content-type", "application/problem+json"),
        ("cache-control", "no-store"),
    ];

    /// Describes an error to a client. `is_callee` says whether its request had the [`CONTEXT_HEADER`](super::CONTEXT_HEADER).
    pub fn new<M>(error: &(impl AsError<M> + ?Sized), is_callee: bool) -> Self {
        let error = error.as_error();
        let (status, message) = (http_status(error), error_message(error));
        // A caller often reads only the status.
        if is_callee && status == StatusCode::INTERNAL_SERVER_ERROR {
            tracing::warn!(error = message, "a call failed");
        }
        // Without the middleware, nothing has noticed that the request is a call.
        let detail = match is_callee || message == NO_LAYER || is_addressed_to_client(error) {
            true => message.clone(),
            false => public_message(error),
        };
        let document = serde_json::json!({
            "title": status.canonical_reason(),
            "status": status.as_u16(),
            "detail": detail,
        });
        Self {
            status,
            body: document.to_string(),
            message,
        }
    }

    /// Describes an error to the client of the handler that is running.
    pub fn in_handler<M>(error: &(impl AsError<M> + ?Sized)) -> Self {
        Self::new(error, current_work() == Some(WorkKind::Callee))
    }
}
