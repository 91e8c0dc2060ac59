//! The server's side of a transactional call (the work and prepare phases).

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::header::CACHE_CONTROL;
use http::{HeaderMap, HeaderValue, Method};
use synod_participant_core::call_context::{CallContext, ContextRejection};
use tracing::Instrument as _;

use super::headers::{CONTEXT_HEADER, ResponseVotes, VOTES_HEADER, encode_votes, read_context};
use crate::error::text::error_message;
use crate::panic::panic_message;
use crate::session::Participant;
use crate::trace::{self, TraceContext, spans};
use crate::transaction::{Error, Scope, TransactionHandle};

/// A handler's part in its caller's global transaction. Dereferences to [`TransactionHandle`].
///
/// In axum it is an extractor; in a gRPC method, call `IncomingCall::of(&request)`. Taking it makes the handler
/// transactional. If the handler succeeds, its branches are prepared, and their votes and those of its nested
/// calls are sent with the response. If it fails, panics or loses its caller, its branches are rolled back.
#[derive(Clone, Debug)]
pub struct IncomingCall {
    handle: TransactionHandle,
}

impl Deref for IncomingCall {
    type Target = TransactionHandle;

    fn deref(&self) -> &TransactionHandle {
        &self.handle
    }
}

impl Participant {
    /// Reads and checks a request's transaction context, for a server that has no adapter; see
    /// [`call`](crate::call). Returns `None` if the request is not part of a global transaction.
    ///
    /// # Errors
    /// After any error, the request must be rejected without running its handler.
    /// - [`Error::InvalidContext`] if the header is malformed or too new, or names another method.
    /// - [`Error::Unavailable`] if this process has not reached its coordinator yet, or has
    ///   [lost it](Self::is_ready).
    /// - [`Error::Invalid`] if the caller uses another coordinator, or its clock is too far ahead.
    /// - [`Error::DeadlineExceeded`] or [`Error::Closed`] if the request arrived too late.
    pub fn accept_call(&self, method: &Method, headers: &HeaderMap) -> Result<Option<AcceptedCall>, Error> {
        let context =
            read_context(headers, method).map_err(|error| Error::InvalidContext(error.to_string()))?;
        let Some(context) = context else {
            return Ok(None);
        };
        self.check(&context)?;
        let scope = Scope::for_incoming_call(self.clone(), &context);
        Ok(Some(AcceptedCall {
            extension: CallExtension {
                handle: TransactionHandle::new(scope),
                is_joined: Arc::default(),
            },
            context,
            name: method.to_string(),
            caller: trace::headers::read_from_request(headers),
            has_responded: false,
        }))
    }

    fn check(&self, context: &CallContext) -> Result<(), Error> {
        let (session, gtid) = (self.session(), context.gtid);
        let Some(own) = session.cluster_id() else {
            let text = format!("this service has not reached it yet ({})", session.last_seen());
            return Err(Error::Unavailable(text.into()));
        };
        let checked = context.check(own, self.now(), session.is_decided(gtid));
        checked.map_err(|rejected| match rejected {
            ContextRejection::DeadlineTooFar { .. } => {
                Error::InvalidContext(format!("invalid header `{CONTEXT_HEADER}`: {rejected}"))
            }
            ContextRejection::DeadlinePassed { .. } => Error::DeadlineExceeded { gtid },
            ContextRejection::AlreadyDecided { .. } => Error::Closed {
                gtid,
                message: "it was decided before the call arrived".to_owned(),
            },
            rejected => Error::Invalid(rejected.to_string()),
        })?;
        self.check_available()
    }
}

/// A request whose transaction context was accepted, and whose handler has not returned yet. Dropping it, or
/// the future of [`serve`](Self::serve), rolls back the call's unprepared work.
#[derive(Debug)]
#[must_use = "run the handler with `serve`"]
pub struct AcceptedCall {
    extension: CallExtension,
    context: CallContext,
    /// Names the span.
    name: String,
    caller: Option<TraceContext>,
    has_responded: bool,
}

/// The request extension through which a layer passes the call to the handler.
#[derive(Clone, Debug)]
struct CallExtension {
    handle: TransactionHandle,
    is_joined: Arc<AtomicBool>,
}

impl CallExtension {
    fn join(&self) -> IncomingCall {
        self.is_joined.store(true, Ordering::Release);
        let handle = self.handle.clone();
        IncomingCall { handle }
    }
}

impl IncomingCall {
    /// Joins the call that a layer has [attached](AcceptedCall::attach) to a request, like
    /// [`AcceptedCall::join`]. Returns `None` if there is none.
    #[must_use]
    pub fn from_extensions(extensions: &http::Extensions) -> Option<Self> {
        extensions.get().map(CallExtension::join)
    }
}

impl AcceptedCall {
    /// Returns the handle for the handler, and marks the handler as transactional. The response to a call
    /// that was never joined carries no vote, so that work done outside the transaction cannot pass as part
    /// of it.
    #[must_use]
    pub fn join(&self) -> IncomingCall {
        self.extension.join()
    }

    /// Stores the call in a request's extensions, where the handler can [join](IncomingCall::from_extensions) it.
    pub fn attach(&self, extensions: &mut http::Extensions) {
        extensions.insert(self.extension.clone());
    }

    /// Returns the handle without marking the handler as transactional.
    #[cfg(any(feature = "axum", feature = "grpc"))]
    pub(crate) fn handle(&self) -> TransactionHandle {
        self.extension.handle.clone()
    }

    /// Names the call's span after a gRPC method instead of the HTTP method.
    #[cfg(feature = "grpc")]
    pub(crate) fn with_name(mut self, name: &str) -> Self {
        name.clone_into(&mut self.name);
        self
    }

    /// Runs the handler, and prepares its branches in parallel if it succeeds. `failure` inspects the
    /// handler's response, and returns an error message unless the response reports success.
    ///
    /// Returns the handler's response, or an error to send in its place, and the headers to add to either.
    /// There is an error if the handler panicked, if it was cancelled because it held a guard at the
    /// deadline, or if it reported success although the call cannot commit. A handler that holds no guard is
    /// not cancelled.
    pub async fn serve<T>(
        self,
        handler: impl Future<Output = T>,
        failure: impl FnOnce(&T) -> Option<String>,
    ) -> (Result<T, Error>, HeaderMap) {
        let scope = self.extension.handle.scope().clone();
        let handler = std::pin::pin!(scope.run(handler));
        self.serve_to_completion(handler, failure).await
    }

    /// Like [`serve`](Self::serve), but never cancels the handler.
    pub(crate) async fn serve_to_completion<T>(
        mut self,
        handler: impl Future<Output = Result<T, Error>>,
        failure: impl FnOnce(&T) -> Option<String>,
    ) -> (Result<T, Error>, HeaderMap) {
        let scope = self.extension.handle.scope().clone();
        // Not created with the call, because a middleware's span may be current only while the future is polled.
        let span = spans::incoming_call(scope.gtid(), &self.name, self.caller.as_ref());
        scope.span().start(span.clone());
        let caught = crate::panic::catch(handler).instrument(span.clone()).await;
        let mut result = caught.unwrap_or_else(|panic| Err(Error::Panicked(panic)));
        let mut message = result.as_ref().ok().and_then(failure);
        if result.is_ok() && message.is_none() {
            result = prepare(scope.clone()).instrument(span).await.and(result);
        }
        message = message.or_else(|| result.as_ref().err().map(|error| error_message(error)));
        if let Some(message) = &message {
            scope.fail(message);
        }
        let votes = scope.take_votes();
        // For example, the call has more branches than a transaction may have.
        if let (None, Some(cause)) = (&message, &votes.failure) {
            scope.fail(&cause.text);
            result = Err(Error::Invalid(cause.text.clone()));
        }
        self.has_responded = true;
        // A cached vote would be returned to other calls, and a cached body could show aborted changes.
        let mut headers = HeaderMap::from_iter([(CACHE_CONTROL, HeaderValue::from_static("no-store"))]);
        if self.extension.is_joined.load(Ordering::Acquire) {
            let is_retryable = scope.has_retryable_failure()
                || scope.has_asked_for_retry()
                || result.as_ref().is_err_and(crate::error::is_retryable);
            let timeline = scope.timeline();
            let votes = encode_votes(
                &self.context,
                ResponseVotes {
                    votes,
                    is_retryable,
                    has_run_step: scope.may_have_run_step(),
                    timeline,
                },
            );
            headers.insert(VOTES_HEADER, votes);
        }
        (result, headers)
    }
}

/// Prepares in a separate task, so that a caller that disconnects cannot leave a prepared branch that the
/// session does not know about.
async fn prepare(scope: Arc<Scope>) -> Result<(), Error> {
    let batch = scope.close();
    let preparing = tokio::spawn(async move { scope.prepare(batch).await }.in_current_span());
    preparing
        .await
        .map_err(|error| Error::Panicked(panic_message(error)))?
}

impl Drop for AcceptedCall {
    fn drop(&mut self) {
        if !self.has_responded {
            let scope = self.extension.handle.scope();
            scope.fail("the caller disconnected before the response was ready");
        }
    }
}
