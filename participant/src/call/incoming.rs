//! The server's side of a transactional call (the work and prepare phases).

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::header::CACHE_CONTROL;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use synod_participant_core::call_context::{CallContext, ContextRejection};
use synod_participant_core::verdict::{Verdict, WorkResult};
use tracing::Instrument as _;

use super::headers::{CONTEXT_HEADER, ResponseVotes, VOTES_HEADER, encode_votes, read_context};
use crate::error::BoxError;
use crate::error::text::error_message;
use crate::panic::panic_message;
use crate::session::Participant;
use crate::spawn_on_drop::spawn_on_drop;
use crate::trace::{self, TraceContext, spans};
use crate::transaction::retry::{DEFAULT_RESOLVE_TIMEOUT, MIN_ABORT_WAIT};
use crate::transaction::{Error, Scope, Transaction, TransactionHandle, TransactionOptions, WorkFailure};

const HOOK_WITHOUT_BRANCH: &str = "the handler has an after-commit hook, but no branch whose commit it could wait for; add the hook only after a write";

/// How a route treats requests with and without a transaction. An invalid or expired context is always rejected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RouteMode {
    /// The route joins its caller's transaction, and has none otherwise.
    #[default]
    Required,
    /// Without a caller's transaction, the route runs in one of its own, which commits before a 2xx or 3xx response is
    /// sent. It cannot detect a caller that has lost its context, so use this mode to convert a live route.
    Optional,
    /// The route serves callers with and without a transaction. Its databases reject writes, and its locks end with its
    /// response. It runs no step, and calls only read-only routes.
    ///
    /// It must end before the transaction's first write to the same database begins, unless both are
    /// [independent](TransactionHandle::independent_by), or it [accepts stale reads](TransactionHandle::accept_stale_reads).
    ReadOnly,
}

/// A handler's part in its caller's global transaction. Dereferences to [`TransactionHandle`].
///
/// In axum and actix-web it is an extractor; in a gRPC method, call `IncomingCall::of(&request)`. Taking it makes the handler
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
        let role = ServerRole::Callee {
            context,
            caller: trace::headers::read_from_request(headers),
        };
        Ok(Some(AcceptedCall::new(
            TransactionHandle::new(scope),
            role,
            method,
        )))
    }

    /// Like [`accept_call`](Self::accept_call), for a route with a mode, and a name such as `POST /stock/{sku}` for error
    /// messages. Returns `None` only for [`RouteMode::Required`].
    ///
    /// # Errors
    /// Same as `accept_call`.
    pub fn accept_route(
        &self,
        route: &str,
        mode: RouteMode,
        method: &Method,
        headers: &HeaderMap,
    ) -> Result<Option<AcceptedCall>, Error> {
        let accepted = match self.accept_call(method, headers)? {
            Some(accepted) => accepted,
            None if mode == RouteMode::Required => return Ok(None),
            None => {
                let txn = self.begin_with(self.admit_initiator(mode, TransactionOptions::default())?)?;
                AcceptedCall::new(TransactionHandle::clone(&txn), ServerRole::Initiator(txn), method)
            }
        };
        accepted.extension.declare(route, mode);
        Ok(Some(accepted))
    }

    /// Returns the options of the transaction that a route begins for a request without one.
    pub(crate) fn admit_initiator(
        &self,
        mode: RouteMode,
        mut options: TransactionOptions,
    ) -> Result<TransactionOptions, Error> {
        options.is_read_only = mode == RouteMode::ReadOnly;
        if !options.is_read_only {
            self.check_available()?;
        }
        if mode == RouteMode::Optional {
            self.session().recorder().count_request_without_context();
        }
        Ok(options)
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
    role: ServerRole,
    /// Names the span.
    name: String,
    guard: DisconnectGuard,
}

#[derive(Debug)]
enum ServerRole {
    Callee {
        context: CallContext,
        caller: Option<TraceContext>,
    },
    /// The request has no transaction, so its route has begun one.
    Initiator(Transaction),
}

/// Rolls back a callee's work if it is dropped before the response. An initiator's [`Transaction`] does that itself.
#[derive(Debug)]
struct DisconnectGuard {
    scope: Arc<Scope>,
    has_responded: bool,
}

/// The request extension through which a layer passes the call to the handler.
#[derive(Clone, Debug)]
struct CallExtension {
    handle: TransactionHandle,
    is_joined: Arc<AtomicBool>,
}

impl CallExtension {
    fn declare(&self, route: &str, mode: RouteMode) {
        self.handle.scope().set_route_name(route);
        if mode == RouteMode::ReadOnly {
            self.handle.scope().set_read_only();
        }
    }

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

    /// Makes the call vote to abort, although its handler responds with success. Use it for an API that reports a refusal
    /// in the body of a 2xx response. The caller receives that response, and cannot commit unless it discards the call.
    ///
    /// # Errors
    /// Returns [`Error::Closed`] if the handler has returned.
    pub fn set_rollback_only(&self, reason: &str) -> Result<(), Error> {
        self.scope().refuse(reason)
    }

    /// Runs `hook` in the background once this handler's branches have committed, for example to evict a cache entry. It
    /// runs at most once, after earlier hooks, and never for an aborted, discarded or duplicate execution. The rollback of a
    /// savepoint drops the hooks that were added in it. In a read-only
    /// route, it runs once the handler has succeeded.
    ///
    /// The hook is lost if this process exits, or if the branches have not committed one minute after the deadline. An
    /// expiry or an error is logged and counted. For work that must happen, [publish a message](crate::outbox) instead.
    ///
    /// The call fails if the handler has no branch to commit, or if the hooks of 256 calls are waiting or running.
    ///
    /// # Errors
    /// Returns [`Error::Closed`] if the handler has returned.
    pub fn after_commit(
        &self,
        hook: impl Future<Output = Result<(), BoxError>> + Send + 'static,
    ) -> Result<(), Error> {
        self.scope().add_hook(Box::pin(hook))
    }
}

impl AcceptedCall {
    fn new(handle: TransactionHandle, role: ServerRole, method: &Method) -> Self {
        Self {
            guard: DisconnectGuard {
                scope: handle.scope().clone(),
                has_responded: false,
            },
            extension: CallExtension {
                handle,
                is_joined: Arc::default(),
            },
            role,
            name: method.to_string(),
        }
    }

    /// Applies an inner layer's mode to the call that an outer layer has attached. Returns `false` if there is none.
    pub(super) fn declare_attached(extensions: &http::Extensions, route: &str, mode: RouteMode) -> bool {
        let attached = extensions.get::<CallExtension>();
        if let Some(attached) = attached
            && mode != RouteMode::Required
        {
            attached.declare(route, mode);
        }
        attached.is_some()
    }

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
    #[must_use]
    pub fn handle(&self) -> TransactionHandle {
        self.extension.handle.clone()
    }

    /// Returns the test of whether an HTTP status reports the handler's success. A browser takes the redirect after its POST for
    /// one, but a transaction's caller does not.
    pub fn succeeds_with(&self) -> impl Fn(StatusCode) -> bool + use<> {
        let is_initiator = matches!(self.role, ServerRole::Initiator(_));
        move |status| status.is_success() || (status.is_redirection() && is_initiator)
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
    /// There is an error if the handler panicked, if it was cancelled because it used a database's pool or held a guard
    /// at the deadline, if branches overlap, if it or its callee is a deadlock's victim, or if it reported success although the
    /// call cannot commit. A callee's 500 is replaced too if it follows a conflict or an outage. The deadline does not cancel a handler that holds no guard.
    pub async fn serve<T>(
        self,
        handler: impl Future<Output = T>,
        failure: impl FnOnce(&T) -> Option<String>,
    ) -> (Result<T, Error>, HeaderMap) {
        let scope = self.extension.handle.scope().clone();
        let handler = std::pin::pin!(scope.run(handler));
        let failure = |response: &T| failure(response).map(|message| scope.failure_of_response(message));
        self.serve_to_completion(handler, failure).await
    }

    /// Like [`serve`](Self::serve), but never cancels the handler.
    pub(crate) async fn serve_to_completion<T>(
        mut self,
        handler: impl Future<Output = Result<T, Error>>,
        failure: impl FnOnce(&T) -> Option<WorkFailure>,
    ) -> (Result<T, Error>, HeaderMap) {
        let scope = self.extension.handle.scope().clone();
        let span = match &self.role {
            ServerRole::Callee { caller, .. } => {
                // Not created with the call, because a middleware's span may be current only while the future is polled.
                let span = spans::incoming_call(scope.gtid(), &self.name, caller.as_ref());
                scope.span().start(span.clone());
                span
            }
            ServerRole::Initiator(_) => tracing::Span::none(),
        };
        let caught = crate::panic::catch(handler).instrument(span.clone()).await;
        let mut result = caught.unwrap_or_else(|panic| Err(Error::Panicked(panic)));
        scope.on_work_ended();
        let mut failure = match &result {
            Ok(response) => failure(response).or_else(|| scope.refusal()),
            Err(error) => Some(WorkFailure::of(error)),
        };
        if failure.is_none()
            && !scope.is_initiator()
            && let Err(error) = prepare(&scope).instrument(span).await
        {
            failure = Some(WorkFailure::of(&error));
            result = Err(error);
        }
        let verdict = scope.judge(
            failure
                .as_ref()
                .map_or(WorkResult::Succeeded, |failure| failure.result),
        );
        let mut cause = failure.map(|failure| failure.message);
        if let Some(error) = scope.replacement_for(&verdict) {
            cause = Some(error_message(&error));
            result = Err(error);
        }
        let context = match self.role {
            ServerRole::Callee { context, .. } => context,
            ServerRole::Initiator(txn) => {
                return (Box::pin(decide(txn, cause)).await.and(result), HeaderMap::new());
            }
        };
        if let Some(cause) = &cause {
            scope.fail(cause);
        }
        let response = response_votes(&scope, &verdict);
        // For example, the call has more branches than a transaction may have.
        if let (None, Some(rejection)) = (&cause, &response.votes.failure) {
            scope.fail(&rejection.text);
            result = Err(Error::Invalid(rejection.text.clone()));
        }
        self.guard.has_responded = true;
        // A cached vote would be returned to other calls, and a cached body could show aborted changes.
        let mut headers = HeaderMap::from_iter([(CACHE_CONTROL, HeaderValue::from_static("no-store"))]);
        if self.extension.is_joined.load(Ordering::Acquire) {
            headers.insert(VOTES_HEADER, encode_votes(&context, response));
        }
        (result, headers)
    }
}

fn response_votes(scope: &Scope, verdict: &Verdict) -> ResponseVotes {
    ResponseVotes {
        votes: scope.take_votes(),
        failure: verdict.for_caller(),
        has_run_step: verdict.may_have_run_step,
        route: scope.route_name(),
        timeline: scope.timeline(),
    }
}

/// Prepares in a separate task, so that a caller that disconnects cannot leave a prepared branch that the
/// session does not know about.
async fn prepare(scope: &Arc<Scope>) -> Result<(), Error> {
    let hooks = scope.admit_hooks()?;
    let batch = scope.close();
    let owned = scope.clone();
    let preparing = tokio::spawn(async move { owned.prepare(batch).await }.in_current_span());
    preparing
        .await
        .map_err(|error| Error::Panicked(panic_message(error)))??;
    if let Some(hooks) = hooks {
        if !scope.is_read_only() && scope.committable_branches().is_empty() {
            return Err(Error::Invalid(HOOK_WITHOUT_BRANCH.to_owned()));
        }
        hooks.spawn(scope);
    }
    Ok(())
}

/// Aborts a route's own transaction if its handler has failed, and otherwise commits it.
async fn decide(txn: Transaction, failure: Option<String>) -> Result<(), Error> {
    if let Some(cause) = failure {
        // The abort continues in the background.
        _ = tokio::time::timeout(MIN_ABORT_WAIT, txn.abort(&cause)).await;
        return Ok(());
    }
    let scope = txn.scope().clone();
    let hooks = scope.admit_hooks()?;
    // A client that disconnects does not stop the commit, so it must not drop the hooks either.
    let committing = spawn_on_drop(async move {
        let mut result = txn.commit().await;
        if let Err(Error::InDoubt(in_doubt)) = &result
            && !in_doubt.is_caused_by_test()
            && let Ok(resolved) = tokio::time::timeout(DEFAULT_RESOLVE_TIMEOUT, in_doubt.resolve()).await
        {
            result = resolved;
        }
        // After an error, the branches show whether the transaction has committed nevertheless.
        if let Some(hooks) = hooks
            && (result.is_ok() || !scope.committable_branches().is_empty())
        {
            hooks.spawn(&scope);
        }
        result.map(drop)
    });
    committing.await
}

impl Drop for DisconnectGuard {
    fn drop(&mut self) {
        if !self.has_responded && !self.scope.is_initiator() {
            self.scope
                .fail("the caller disconnected before the response was ready");
        }
        drop(self.scope.take_hooks());
    }
}
