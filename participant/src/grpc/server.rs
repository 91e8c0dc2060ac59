//! The server's side of a business call (step 2 of a transaction). A tower layer reads the context of every request,
//! refuses calls that must not run, and puts the votes on the reply. Through [`Joined`] a method takes part in its
//! caller's transaction.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame};
use synod_participant_core::arrival::{ArrivalRefused, CallContext};
use synod_proto::ids::{CallId, Gtid, UnixMillis};
use tonic::{Request, Response, Status};
use tower::{Layer, Service};

use super::client::{BoundChannel, MessageCounter};
use super::header_limits::fit;
use super::headers::{VOTES_KEY, read_context, votes};
use crate::error::{BoxError, BranchError, UnknownCall};
use crate::resource::ResourceManager;
use crate::session::Participant;
use crate::transaction::{BranchTransaction, Resource, Scope, branch, shared_branch};

impl Participant {
    /// The server side's tower layer: `Server::builder().layer(participant.layer())`. It reads and checks the context of every call, and puts
    /// the votes on the replies. Calls without a context pass through. An error reply with more text, details and metadata than HTTP/2 clients
    /// accept (16 KiB) is cut, and says so: otherwise it would arrive as a broken stream.
    #[must_use]
    pub fn layer(&self) -> TransactionLayer {
        TransactionLayer::new(self.clone())
    }

    /// Whether work may be done under a call's context.
    #[allow(clippy::result_large_err, reason = "gRPC's own error type")]
    fn check(&self, context: &CallContext, now: UnixMillis) -> Result<(), Status> {
        let session = self.session();
        let Some(own) = session.lineage() else {
            let text = format!(
                "this service has not reached its coordinator yet ({})",
                session.last_seen()
            );
            return Err(Status::unavailable(text));
        };
        context
            .check(own, now, session.is_settled(context.gtid))
            .map_err(|refused| {
                let text = refused.to_string();
                match refused {
                    ArrivalRefused::DeadlineTooFar { .. } => Status::invalid_argument(text),
                    ArrivalRefused::DeadlinePassed { .. } => Status::deadline_exceeded(text),
                    _ => Status::failed_precondition(text),
                }
            })
    }
}

/// See [`Participant::layer`].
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

/// The service that [`TransactionLayer`] makes.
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
    type Response = http::Response<VotedBody<B>>;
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
                return Box::pin(async move { Ok(unvoted(reply.await?)) });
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
        let scope = Scope::arrived(self.participant.clone(), &context);
        request.extensions_mut().insert(Arrived { scope: scope.clone() });
        let reply = self.inner.call(request);
        Box::pin(async move {
            let mut response = reply.await?;
            let Some(reply) = scope.hand_up() else {
                return Ok(unvoted(response));
            };
            let votes = match votes(reply) {
                Ok(votes) => votes,
                // Without votes the caller cannot commit. Branches that were prepared here will learn by inquiry that they are aborted.
                Err(too_many) => return Ok(Status::failed_precondition(too_many.to_string()).into_http()),
            };
            response.headers_mut().insert(VOTES_KEY, votes.clone());
            if let Err(too_much) = fit(response.headers_mut()) {
                let mut refused = Status::failed_precondition(too_much.to_string()).into_http();
                refused.headers_mut().insert(VOTES_KEY, votes);
                return Ok(refused);
            }
            Ok(response.map(|body| VotedBody::new(body, Some(MessageCounter::default()))))
        })
    }
}

/// A reply without votes. A refusal is cut to the size that HTTP/2 clients take; every other reply passes as it is.
fn unvoted<B>(mut response: http::Response<B>) -> http::Response<VotedBody<B>> {
    let _is_no_refusal = fit(response.headers_mut());
    response.map(|body| VotedBody::new(body, None))
}

/// The body of a reply behind [`TransactionLayer`]. A reply that carries votes has one message. The votes travel in the
/// headers before it, so work for a second message would have no vote.
#[derive(Debug)]
pub struct VotedBody<B> {
    inner: Option<Pin<Box<B>>>,
    messages: Option<MessageCounter>,
}

impl<B> VotedBody<B> {
    fn new(inner: B, messages: Option<MessageCounter>) -> Self {
        let inner = Some(Box::pin(inner));
        Self { inner, messages }
    }
}

impl<B> Default for VotedBody<B> {
    fn default() -> Self {
        Self {
            inner: None,
            messages: None,
        }
    }
}

impl<B: Body<Data = Bytes>> Body for VotedBody<B> {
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
            let _is_no_refusal = fit(trailers);
        }
        if let (Poll::Ready(Some(Ok(frame))), Some(messages)) = (&frame, &mut this.messages)
            && let Some(data) = frame.data_ref()
        {
            messages.push(data.clone());
            if messages.count > 1 {
                this.inner = None;
                let status = Status::failed_precondition("a transactional method cannot stream its replies");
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

/// Lies among the request's extensions, where [`Joined::of`] finds the transaction.
#[derive(Clone, Debug)]
struct Arrived {
    scope: Arc<Scope>,
}

const NO_CONTEXT: &str = "this method must be called inside a global transaction: \
                          make the client with `txn.client(&channel, ..)`";
const NO_LAYER: &str =
    "this server lacks `Server::builder().layer(participant.layer())`, so no vote could be returned";

/// The caller's global transaction, for a method that does more or other work under it than one branch on one database. (For one branch,
/// [`Resource::branch`] is the whole method.)
///
/// Every branch and every call made through this value is part of the transaction. The votes travel with this call's
/// reply.
#[derive(Clone, Debug)]
pub struct Joined {
    scope: Arc<Scope>,
}

impl Joined {
    /// Marks the method transactional: it runs inside a global transaction, or not at all.
    ///
    /// Streaming methods cannot be transactional: a stream of messages is no `prost::Message`, so this does not compile
    /// for one, and a streamed reply is cut off with `FAILED_PRECONDITION` behind its first message.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` for a call outside a global transaction; nothing has run.
    pub fn of<M: prost::Message>(request: &Request<M>) -> Result<Self, Status> {
        if let Some(Arrived { scope }) = request.extensions().get() {
            scope.join();
            return Ok(Self { scope: scope.clone() });
        }
        Err(match read_context(request.metadata().as_ref()) {
            Ok(None) => Status::failed_precondition(NO_CONTEXT),
            _ => Status::failed_precondition(NO_LAYER),
        })
    }

    /// The global transaction.
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        self.scope.gtid()
    }

    /// A client whose calls run under the transaction.
    pub fn client<S: Clone, C>(&self, channel: &S, new: impl FnOnce(BoundChannel<S>) -> C) -> C {
        new(BoundChannel::new(channel.clone(), self.scope.clone()))
    }

    /// Lets the transaction go on without this call: see [`Transaction::discard`](crate::Transaction::discard).
    ///
    /// # Errors
    /// No such call was made from here.
    pub fn discard(&self, call: CallId) -> Result<(), UnknownCall> {
        self.scope.discard(call)
    }

    /// A branch on one of this service's databases, as [`Transaction::branch`](crate::Transaction::branch) makes it on those of the
    /// initiator. Two branches of one transaction must not touch the same rows: the second would wait for the first, which waits for
    /// the outcome.
    ///
    /// # Errors
    /// The branch was rolled back, with the closure's error in the chain; `?` makes of it the status that [`Resource::branch`] answers.
    /// The transaction cannot commit unless `discard(error.call)` says otherwise.
    pub async fn branch<R, T, F, Fut>(&self, resource: &Resource<R>, work: F) -> Result<T, BranchError>
    where
        R: ResourceManager,
        T: Send + 'static,
        F: FnOnce(BranchTransaction<R>) -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
    {
        branch::run(&self.scope, resource, work).await
    }

    /// A branch on one of this service's databases that stays open for further calls of the transaction: see
    /// [`Resource::open_branch`].
    ///
    /// # Errors
    /// As [`branch`](Self::branch); the whole open branch was rolled back.
    pub async fn open_branch<R, T, F, Fut>(&self, resource: &Resource<R>, work: F) -> Result<T, BranchError>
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
    /// The whole body of a transactional gRPC method: one branch of the caller's transaction on this database.
    ///
    /// `work` gets the [local transaction](BranchTransaction) and the request's message. `Ok` prepares it, and the vote travels
    /// with the reply; `Err` rolls it back, and the error goes to the caller, whose transaction then
    /// cannot commit. A panic, a caller that goes away, and a passed deadline are votes to abort.
    ///
    /// `work` may outlive the call, so it cannot borrow from `self`: copy what it uses into variables before, and write `async move |..|`.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` outside a global transaction (nothing ran). A [`Status`] that the closure returns goes to the caller as it
    /// is; any other error becomes `ABORTED` where a new attempt may succeed (lock conflict, deadlock), and `FAILED_PRECONDITION` where
    /// not. `DEADLINE_EXCEEDED`; `INTERNAL` after a panic.
    pub async fn branch<M, T, F, Fut>(&self, request: Request<M>, work: F) -> Result<Response<T>, Status>
    where
        M: prost::Message + 'static,
        T: prost::Message + 'static,
        F: FnOnce(BranchTransaction<R>, M) -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
    {
        let joined = Joined::of(&request)?;
        let message = request.into_inner();
        Ok(Response::new(
            joined.branch(self, move |tx| work(tx, message)).await?,
        ))
    }

    /// Like [`branch`](Self::branch), in a local transaction that stays open: all calls of one global transaction that
    /// this process serves by `open_branch` on this database share that local transaction and are one branch. The
    /// branch is prepared only when the initiator commits. So a later call sees what the earlier calls wrote, and does
    /// not wait for their locks.
    ///
    /// The calls run one after the other. A failed call rolls the whole branch back, since a part of its work may have
    /// been written. A call that arrives twice, a caller that goes away, and ten seconds without a call or a commit do
    /// the same. If the process restarts before the commit, the transaction aborts. A call that comes while the commit
    /// is under way is refused. A single call of the branch cannot be [discarded](crate::Transaction::discard).
    ///
    /// Compared with [`branch`](Self::branch), the commit takes one more round trip, during which the locks are held. Behind a load balancer,
    /// make sure that the calls of one transaction reach one process: two processes have two branches, which then wait for each other's locks.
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
    ///     /// Called once for every line of an order. Several lines may name the same item.
    ///     async fn reserve(&self, request: Request<ReserveRequest>) -> Result<Response<ReserveReply>, Status> {
    ///         self.database
    ///             .open_branch(request, async |mut tx, ReserveRequest { sku, quantity }| {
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
    /// As [`branch`](Self::branch); also `FAILED_PRECONDITION` if the open branch was rolled back before or is prepared
    /// already, and `UNAVAILABLE` if too many branches are open in this process.
    pub async fn open_branch<M, T, F, Fut>(&self, request: Request<M>, work: F) -> Result<Response<T>, Status>
    where
        M: prost::Message + 'static,
        T: prost::Message + 'static,
        F: FnOnce(BranchTransaction<R>, M) -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
    {
        let joined = Joined::of(&request)?;
        let message = request.into_inner();
        Ok(Response::new(
            joined.open_branch(self, move |tx| work(tx, message)).await?,
        ))
    }
}
