//! The caller's side of a transactional call (the work phase).

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Method, StatusCode};
use synod_participant_core::transaction::CallVotes;
use synod_participant_core::verdict::PartFailure;
use synod_proto::ids::CallId;
use synod_proto::text::{redact_urls, truncate_text};

use super::headers::{CONTEXT_HEADER, InvalidHeader, ResponseVotes, encode_context, read_votes};
use crate::error::is_retryable_http_status;
use crate::trace::{self, PendingSpan, spans};
use crate::transaction::{Error, PendingCall, TransactionHandle};

const NO_VOTE: &str = "the response carries no vote, so the callee may have committed on its own: its route \
     does not join the transaction, its server lacks Synod's middleware, or a proxy removed the header; \
     see https://synod.example/blob/main/coordinator/docs/develop/calls.md#what-a-call-needs";

impl TransactionHandle {
    /// Starts a call to another service over a transport that has no adapter; see [`call`](crate::call).
    /// `method` is the HTTP method that the server will receive, and `target` names the call in error
    /// messages.
    ///
    /// # Errors
    /// - [`Error::Closed`] if the handler has returned, or the initiator has called `commit` or `abort`.
    /// - [`Error::Unavailable`] if the transaction began before the coordinator was first reached, or during
    ///   an [outage](crate::Participant::is_ready). The transaction then cannot commit.
    /// - [`Error::Invalid`] after 1,024 calls.
    pub fn start_call(&self, method: &Method, target: &str) -> Result<OutgoingCall, Error> {
        // The target reaches the history and traces, and a URL's query often holds personal data.
        let target = redact_urls(target.split_once('?').map_or(target, |(path, _)| path));
        self.start_named_call(method, method.as_str(), &target)
    }

    /// `name` names the call's span, and must come from a small set.
    pub(crate) fn start_named_call(
        &self,
        method: &Method,
        name: &str,
        target: &str,
    ) -> Result<OutgoingCall, Error> {
        let span = self
            .scope()
            .span()
            .child(|| spans::outgoing_call(self.gtid(), name, target));
        let mut span = PendingSpan::new(span);
        let target = Arc::<str>::from(target);
        Ok(OutgoingCall {
            pending: self
                .scope()
                .begin_call(target.clone())
                .inspect_err(|error| span.fail(error))?,
            span,
            method: method.clone(),
            target,
        })
    }
}

/// A call to another service that is waiting for its response. The transaction cannot commit until the call
/// has [completed](Self::complete) successfully or is [discarded](TransactionHandle::discard). Dropping this
/// value fails the call.
///
/// The request may be sent more than once, for example by a proxy. Only the execution whose response is
/// handed in can commit.
#[derive(Debug)]
#[must_use = "dropping a call prevents the commit"]
pub struct OutgoingCall {
    pending: PendingCall,
    span: PendingSpan,
    method: Method,
    target: Arc<str>,
}

impl OutgoingCall {
    /// Returns the id by which the call can be [discarded](TransactionHandle::discard).
    #[must_use]
    pub fn id(&self) -> CallId {
        self.pending.context().call
    }

    /// Returns the headers to send with the request: [`CONTEXT_HEADER`], which must replace any header of that name,
    /// and the [trace context](crate#tracing) if there is one.
    #[must_use]
    pub fn headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        self.write_headers(&mut headers);
        headers
    }

    /// Adds the [headers](Self::headers) to those of a request, which keeps a trace context that it already has.
    pub(crate) fn write_headers(&self, headers: &mut HeaderMap) {
        headers.insert(
            CONTEXT_HEADER,
            encode_context(self.pending.context(), &self.method),
        );
        trace::headers::write_to_request(self.span.span(), headers);
    }

    #[cfg(feature = "grpc")]
    pub(crate) fn span(&self) -> &tracing::Span {
        self.span.span()
    }

    /// Returns the time left until the transaction's deadline. Use it as the request's timeout.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.pending.scope().remaining()
    }

    /// Hands in the response, once all of it has arrived. It must be the response to the original request,
    /// not to a redirect.
    ///
    /// # Errors
    /// Returns [`Error::CallFailed`] if the status is not 2xx, whatever the response votes, or if the vote is
    /// missing, malformed or belongs to another call. Returns [`Error::Overlap`] if the votes report one.
    ///
    /// A 2xx response with a vote to abort is [a refusal](crate::IncomingCall::set_rollback_only) that the application
    /// should read. It prevents the commit, but is no error here.
    pub fn complete(mut self, status: StatusCode, headers: &HeaderMap) -> Result<(), Error> {
        if !status.is_success() {
            return Err(self.fail(
                &status.to_string(),
                is_retryable_http_status(status),
                Some(headers),
            ));
        }
        match self.read_response(headers) {
            Ok(Some(ResponseVotes { votes, failure, .. })) => match votes.failure.clone() {
                None => {
                    self.span.succeed();
                    self.pending.complete(votes);
                    Ok(())
                }
                Some(cause) => match self.record_failure(&cause.text, failure, Some(votes)) {
                    overlap @ Error::Overlap(_) => Err(overlap),
                    _ => Ok(()),
                },
            },
            Ok(None) => Err(self.record_failure(NO_VOTE, PartFailure::Final, None)),
            Err(malformed) => Err(self.record_failure(&malformed.to_string(), PartFailure::Final, None)),
        }
    }

    /// Records that the call failed, and returns [`Error::CallFailed`]. If it returns [`Error::Overlap`] instead, give the
    /// application that error, and not the response.
    ///
    /// `is_retryable` says whether the cause
    /// is a conflict or an outage. Pass the response's `headers` if they arrived, so that an abort reaches
    /// the callee's prepared branches immediately. Without its votes, the callee may have run a step, which limits the retries.
    pub fn fail(mut self, message: &str, is_retryable: bool, headers: Option<&HeaderMap>) -> Error {
        let response = headers.and_then(|headers| self.read_response(headers).ok()?);
        let (votes, reported) = response
            .map(|response| (response.votes, response.failure))
            .unzip();
        let failure = reported
            .filter(PartFailure::is_retryable)
            .unwrap_or(PartFailure::transient_if(is_retryable));
        self.record_failure(message, failure, votes)
    }

    /// Like [`fail`](Self::fail), if the request is known not to have left this process, for example because the connection
    /// was refused. It then cannot have run a step.
    pub fn fail_unsent(self, message: &str, is_retryable: bool) -> Error {
        self.pending.rule_out_step();
        self.record_failure(message, PartFailure::transient_if(is_retryable), None)
    }

    /// Reads the votes, and keeps the callee's timeline and whether it ran a step.
    fn read_response(&mut self, headers: &HeaderMap) -> Result<Option<ResponseVotes>, InvalidHeader> {
        let mut response = read_votes(headers, self.pending.context())?;
        if let Some(response) = &mut response {
            self.pending.timeline = std::mem::take(&mut response.timeline);
            self.pending.route = std::mem::take(&mut response.route);
            if !response.has_run_step {
                self.pending.rule_out_step();
            }
        }
        Ok(response)
    }

    fn record_failure(mut self, message: &str, failure: PartFailure, votes: Option<CallVotes>) -> Error {
        let message = redact_urls(message);
        self.span.fail(&message);
        let call = self.id();
        let scope = self.pending.scope().clone();
        let is_retryable = failure.is_retryable();
        self.pending.fail(&message, failure, votes);
        if let Err(overlap) = scope.check_overlap() {
            return overlap;
        }
        Error::CallFailed {
            call,
            target: self.target.to_string(),
            message: truncate_text(message),
            is_retryable,
        }
    }
}
