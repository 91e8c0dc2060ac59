//! Server side of a transactional call (step 2 of a transaction). A tower layer reads the transaction context
//! of each request, rejects calls that must not run, and adds the votes to the response. A method takes part
//! in its caller's transaction through [`IncomingCall`].

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame};
use synod_participant_core::call_context::{CallContext, ContextRejection};
use synod_proto::ids::{CallId, Gtid, UnixMillis};
use tonic::{Request, Response, Status};
use tower::{Layer, Service};

use super::client::{BoundChannel, MessageCounter};
use super::header_limits::truncate_to_limit;
use super::headers::{VOTES_KEY, read_context, votes};
use crate::error::{BoxError, BranchError, UnknownCall};
use crate::resource::ResourceManager;
use crate::session::Participant;
use crate::transaction::{BranchTransaction, Resource, Scope, branch, shared_branch};

impl Participant {
    /// Returns the server-side tower layer: `Server::builder().layer(participant.layer())`.
    ///
    /// The layer validates the transaction context of each request and adds the votes to the response.
    /// Requests without a context pass through. An error response whose message, details and metadata exceed
    /// the header limit of HTTP/2 clients (16 KiB) is truncated and marked as such, because the client would
    /// otherwise see a broken stream.
    #[must_use]
    pub fn layer(&self) -> TransactionLayer {
        TransactionLayer::new(self.clone())
    }

    /// Checks whether this process may do work in the given transaction context.
    #[allow(clippy::result_large_err, reason = "`Status` is tonic's error type")]
    fn check(&self, context: &CallContext, now: UnixMillis) -> Result<(), Status> {
        let session = self.session();
        let Some(own) = session.cluster_id() else {
            let text = format!(
                "this service has not reached its coordinator yet ({})",
                session.last_seen()
            );
            return Err(Status::unavailable(text));
        };
        context
            .check(own, now, session.is_decided(context.gtid))
            .map_err(|rejected| {
                let text = rejected.to_string();
                match rejected {
                    ContextRejection::DeadlineTooFar { .. } => Status::invalid_argument(text),
                    ContextRejection::DeadlinePassed { .. } => Status::deadline_exceeded(text),
                    _ => Status::failed_precondition(text),
                }
            })
    }
}

/// Tower layer that makes a gRPC server transaction-aware. Created by [`Participant::layer`].
#[derive(Clone, Debug)]
pub struct TransactionLayer {
    participant: Participant,
}

impl TransactionLayer {
    pub(crate) fn new(participant: Participant) -> Self {
        Self { participant }
    }
}

impl<S> Layer<S> for TransactionLayer {
    type Service = TransactionService<S>;

    fn layer(&self, inner: S) -> TransactionService<S> {
        TransactionService {
            inner,
            participant: self.participant.clone(),
        }
    }
}

/// The tower service produced by [`TransactionLayer`].
#[derive(Clone, Debug)]
pub struct TransactionService<S> {
    inner: S,
    participant: Participant,
}

impl<S, Q, B> Service<http::Request<Q>> for TransactionService<S>
where
    S: Service<http::Request<Q>, Response = http::Response<B>>,
    S::Future: Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
{
    type Response = http::Response<TransactionBody<B>>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Q>) -> Self::Future {
        let context = match read_context(request.headers()) {
            Ok(Some(context)) => context,
            Ok(None) => {
                let reply = self.inner.call(request);
                return Box::pin(async move { Ok(without_votes(reply.await?)) });
            }
            Err(malformed) => {
                return Box::pin(
                    async move { Ok(Status::invalid_argument(malformed.to_string()).into_http()) },
                );
            }
        };
        if let Err(status) = self.participant.check(&context, self.participant.now()) {
            return Box::pin(async move { Ok(status.into_http()) });
        }
        let scope = Scope::for_incoming_call(self.participant.clone(), &context);
        request
            .extensions_mut()
            .insert(ScopeExtension { scope: scope.clone() });
        let reply = self.inner.call(request);
        Box::pin(async move {
            let mut response = reply.await?;
            let Some(reply) = scope.take_votes() else {
                return Ok(without_votes(response));
            };
            let votes = match votes(reply) {
                Ok(votes) => votes,
                // Without votes the caller cannot commit. Branches prepared here learn of the abort through
                // an inquiry.
                Err(too_many) => return Ok(Status::failed_precondition(too_many.to_string()).into_http()),
            };
            response.headers_mut().insert(VOTES_KEY, votes.clone());
            if let Err(too_much) = truncate_to_limit(response.headers_mut()) {
                let mut rejected = Status::failed_precondition(too_much.to_string()).into_http();
                rejected.headers_mut().insert(VOTES_KEY, votes);
                return Ok(rejected);
            }
            Ok(response.map(|body| TransactionBody::new(body, Some(MessageCounter::default()))))
        })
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

/// Request extension from which [`IncomingCall::of`] gets the transaction.
#[derive(Clone, Debug)]
struct ScopeExtension {
    scope: Arc<Scope>,
}

const NO_CONTEXT: &str = "this method must be called inside a global transaction; create the client with \
     `txn.client(&channel, ..)`";
const NO_LAYER: &str =
    "this server lacks `Server::builder().layer(participant.layer())`, so it cannot return votes";

/// An incoming call's handle to the caller's global transaction. Use it in methods that do anything other
/// than run a single branch on one database. For a single branch, [`Resource::branch`] is enough.
///
/// Every branch and call made through this handle is part of the transaction, and its vote is sent with this
/// call's response.
#[derive(Clone, Debug)]
pub struct IncomingCall {
    scope: Arc<Scope>,
}

impl IncomingCall {
    /// Joins the request's global transaction, which makes the method transactional.
    ///
    /// Streaming methods cannot be transactional. A request stream is not a `prost::Message`, so this does
    /// not compile for one, and a streamed response is terminated with `FAILED_PRECONDITION` after its first
    /// message.
    ///
    /// # Errors
    /// Returns `FAILED_PRECONDITION` if the request is not part of a global transaction.
    pub fn of<M: prost::Message>(request: &Request<M>) -> Result<Self, Status> {
        if let Some(ScopeExtension { scope }) = request.extensions().get() {
            scope.join();
            return Ok(Self { scope: scope.clone() });
        }
        Err(match read_context(request.metadata().as_ref()) {
            Ok(None) => Status::failed_precondition(NO_CONTEXT),
            _ => Status::failed_precondition(NO_LAYER),
        })
    }

    /// Returns the id of the global transaction.
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        self.scope.gtid()
    }

    /// Creates a client whose calls run in this transaction.
    pub fn client<S: Clone, C>(&self, channel: &S, new: impl FnOnce(BoundChannel<S>) -> C) -> C {
        new(BoundChannel::new(channel.clone(), self.scope.clone()))
    }

    /// Allows the transaction to commit without the given call. See
    /// [`Transaction::discard`](crate::Transaction::discard).
    ///
    /// # Errors
    /// Returns an error if no such call was made in this scope.
    pub fn discard(&self, call: CallId) -> Result<(), UnknownCall> {
        self.scope.discard(call)
    }

    /// Runs a branch on one of this service's databases, like
    /// [`Transaction::branch`](crate::Transaction::branch) at the initiator. Two branches of one transaction
    /// must not lock the same rows: the second would wait for the first, which waits for the outcome.
    ///
    /// # Errors
    /// On error the branch is rolled back, and the closure's error is in the source chain. `?` converts it to
    /// the status that [`Resource::branch`] would return. The transaction cannot commit unless `error.call`
    /// is discarded.
    pub async fn branch<R, T, F, Fut>(&self, resource: &Resource<R>, work: F) -> Result<T, BranchError>
    where
        R: ResourceManager,
        T: Send + 'static,
        F: FnOnce(BranchTransaction<R>) -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
    {
        branch::run(&self.scope, resource, work).await
    }

    /// Runs `work` in the transaction's shared branch on one of this service's databases. See
    /// [`Resource::shared_branch`].
    ///
    /// # Errors
    /// Same as [`branch`](Self::branch). An error rolls back the whole shared branch.
    pub async fn shared_branch<R, T, F, Fut>(&self, resource: &Resource<R>, work: F) -> Result<T, BranchError>
    where
        R: ResourceManager,
        T: Send + 'static,
        F: FnOnce(BranchTransaction<R>) -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
    {
        shared_branch::run(&self.scope, resource, work).await
    }
}

impl<R: ResourceManager> Resource<R> {
    /// Runs the body of a transactional gRPC method as one branch of the caller's transaction on this
    /// database.
    ///
    /// `work` receives the [local transaction](BranchTransaction) and the request message. If it returns
    /// `Ok`, the local transaction is prepared and the vote is sent with the response. If it returns `Err`,
    /// the local transaction is rolled back and the error is returned to the caller, whose transaction then
    /// cannot commit. The branch also votes to abort if `work` panics, the caller disconnects or the deadline
    /// expires.
    ///
    /// `work` may outlive the call, so it cannot borrow from `self`. Clone what it needs and write
    /// `async move |..|`.
    ///
    /// # Errors
    /// - `FAILED_PRECONDITION` if the request is not part of a global transaction. `work` is not run.
    /// - A [`Status`] returned by the closure, unchanged. Any other error becomes `ABORTED` if a retry may
    ///   succeed (lock conflict, deadlock) and `FAILED_PRECONDITION` otherwise.
    /// - `DEADLINE_EXCEEDED` if the deadline expires.
    /// - `INTERNAL` if the closure panics.
    pub async fn branch<M, T, F, Fut>(&self, request: Request<M>, work: F) -> Result<Response<T>, Status>
    where
        M: prost::Message + 'static,
        T: prost::Message + 'static,
        F: FnOnce(BranchTransaction<R>, M) -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
    {
        let joined = IncomingCall::of(&request)?;
        let message = request.into_inner();
        Ok(Response::new(
            joined.branch(self, move |tx| work(tx, message)).await?,
        ))
    }

    /// Like [`branch`](Self::branch), but runs `work` in a shared branch. All calls of one global transaction
    /// that this process serves with `shared_branch` on this database use the same local transaction, which is
    /// prepared only when the initiator commits. A later call therefore sees the writes of earlier calls and
    /// does not block on their locks.
    ///
    /// The calls run sequentially. A failed call rolls back the whole branch, because some of its writes may
    /// have been made. So do a duplicate call, a caller that disconnects, and 10 s without a call or a
    /// commit. If the process restarts before the commit, the transaction aborts. A call that arrives while
    /// the commit is in progress is rejected. Individual calls of the branch cannot be
    /// [discarded](crate::Transaction::discard).
    ///
    /// Compared with [`branch`](Self::branch), the commit takes one more round trip, during which the locks
    /// are held. Behind a load balancer, route all calls of a transaction to the same process: two processes
    /// would run two branches, which block on each other's locks.
    ///
    /// ```no_run
    /// # mod shop { include!("../doctest/shop.rs"); }
    /// # use shop::{ReserveReply, ReserveRequest};
    /// use synod::{Resource, stores::redb::RedbResource};
    /// use tonic::{Request, Response, Status};
    ///
    /// struct InventoryService {
    ///     database: Resource<RedbResource>,
    /// }
    ///
    /// impl InventoryService {
    ///     /// Called once per order line. Several lines may refer to the same item.
    ///     async fn reserve(&self, request: Request<ReserveRequest>) -> Result<Response<ReserveReply>, Status> {
    ///         self.database
    ///             .shared_branch(request, async |mut tx, ReserveRequest { sku, quantity }| {
    ///                 let stock = tx.get_u64_for_update("stock", &sku).await?.unwrap_or(0);
    ///                 let left = stock.checked_sub(quantity).ok_or_else(|| Status::out_of_range("out of stock"))?;
    ///                 tx.put_u64("stock", &sku, left).await?;
    ///                 Ok(ReserveReply { left })
    ///             })
    ///             .await
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    /// Same as [`branch`](Self::branch). Also returns `FAILED_PRECONDITION` if the shared branch is already
    /// rolled back or prepared, and `UNAVAILABLE` if this process has too many shared branches.
    pub async fn shared_branch<M, T, F, Fut>(
        &self,
        request: Request<M>,
        work: F,
    ) -> Result<Response<T>, Status>
    where
        M: prost::Message + 'static,
        T: prost::Message + 'static,
        F: FnOnce(BranchTransaction<R>, M) -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
    {
        let joined = IncomingCall::of(&request)?;
        let message = request.into_inner();
        Ok(Response::new(
            joined.shared_branch(self, move |tx| work(tx, message)).await?,
        ))
    }
}
