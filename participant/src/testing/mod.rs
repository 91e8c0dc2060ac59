//! An in-process coordinator for an application's tests (feature `testing`). With this coordinator or with
//! `synod dev`, [`vote`] lets a stub vote, and [`call_route`] lets a test call a route that joins.
//!
//! [`PublishedMessages`] lists what the code has published, [`consume`] runs a handler, and [`run_due`] waits for messages, confirms and
//! cancels. [`abort_next_commit`] and [`leave_next_commit_in_doubt`] make a commit fail.
//!
//! ```
//! use synod::stores::redb::RedbDatabase;
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), synod::BoxError> {
//! let coordinator = synod::testing::Coordinator::start().await?;
//! let participant = coordinator.participant().await?;
//! let directory = tempfile::tempdir()?;
//! let orders = participant.attach(RedbDatabase::open(directory.path().join("orders.redb"))?).await?;
//!
//! let txn = participant.begin();
//! let mut tx = txn.begin(&orders).await?;
//! tx.put("orders", "order-1", "2 bolts").await?;
//! tx.end();
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```

mod messages;

use std::collections::BTreeMap;
use std::time::Duration;

use http::{HeaderMap, Method, Request, Response};
use synod_coordinator::config::ReplicaSettings;
use synod_coordinator::security::Security;
use synod_coordinator::server;
use synod_proto::ids::ReplicaId;
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};
use tower::{Service, ServiceExt as _};

use crate::error::{BoxError, ConnectError};
use crate::session::{CommitFault, Participant};
use crate::transaction::Error;

pub use messages::{PublishedMessages, consume, run_due, run_due_within};

/// How long [`call_route`] waits for the route's writes to become visible, if the commit has returned before.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(10);

/// A real coordinator with one replica, which runs on the current tokio runtime and listens on a free loopback
/// port. Dropping it stops the replica and deletes its data.
///
/// Every coordinator has its own cluster id, and a database is bound to the first one that it is attached to.
/// Give each coordinator new databases.
#[derive(Debug)]
#[must_use = "dropping the coordinator stops it"]
pub struct Coordinator {
    address: String,
    _stop_on_drop: DropGuard,
}

impl Coordinator {
    /// Starts a coordinator in a temporary directory.
    ///
    /// # Errors
    /// Fails if the directory or the listener cannot be created.
    pub async fn start() -> Result<Self, BoxError> {
        let directory = tempfile::tempdir()?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (id, address) = (ReplicaId(1), listener.local_addr()?.to_string());
        let peers = BTreeMap::from([(id, address.clone())]);
        let settings = ReplicaSettings::new("testing".parse()?, id, peers, directory.path().join("replica"));
        let replica = server::open(settings).await?;
        let shutdown = CancellationToken::new();
        let _stop_on_drop = shutdown.clone().drop_guard();
        tokio::spawn(async move {
            if let Err(error) = replica
                .run(
                    listener,
                    Security::Loopback,
                    tonic::service::Routes::default(),
                    shutdown,
                )
                .await
            {
                tracing::error!(%error, "the test coordinator stopped");
            }
            drop(directory);
        });
        let address = format!("http://{address}");
        Ok(Self {
            address,
            _stop_on_drop,
        })
    }

    /// Returns the address to pass to [`ParticipantBuilder::coordinators`](crate::ParticipantBuilder::coordinators).
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Connects a new participant with the default options. Use one for each service under test.
    ///
    /// # Errors
    /// Fails if the coordinator does not respond within 10 s.
    pub async fn participant(&self) -> Result<Participant, ConnectError> {
        Participant::builder()
            .coordinators([self.address()])
            .connect()
            .await
    }
}

/// Makes the next commit of this participant fail with [`Error::Aborted`]. That error is not retryable, so it reaches the
/// code that has called [`Participant::transaction`]. Steps are then cancelled.
pub fn abort_next_commit(participant: &Participant) {
    participant.next_commit.set(CommitFault::Abort);
}

/// Lets the next commit of this participant succeed, but report [`Error::InDoubt`], as if its response had been lost.
/// [`Participant::transaction`] returns that error without resolving it. A transaction that has done nothing is not affected.
pub fn leave_next_commit_in_doubt(participant: &Participant) {
    participant.next_commit.set(CommitFault::LostResponse);
}

/// Returns the headers with which a stub's 2xx response votes to commit, given the method and the headers of the request.
/// Without a vote, the caller's transaction aborts. The result is empty if the request carries no transaction.
///
/// ```
/// use axum::http::{HeaderMap, Method};
/// use axum::{Router, routing::post};
///
/// fn inventory_stub(participant: synod::Participant) -> Router {
///     let reserve = async move |method: Method, headers: HeaderMap| {
///         let vote = synod::testing::vote(&participant, &method, &headers).await;
///         (vote.expect("a valid transaction"), "reserved")
///     };
///     Router::new().route("/reservations", post(reserve))
/// }
/// ```
///
/// # Errors
/// Same as [`Participant::accept_call`].
pub async fn vote(
    participant: &Participant,
    method: &Method,
    headers: &HeaderMap,
) -> Result<HeaderMap, Error> {
    let Some(call) = participant.accept_call(method, headers)? else {
        return Ok(HeaderMap::new());
    };
    let _joined = call.join();
    let (result, votes) = call.serve(async {}, |()| None).await;
    result.map(|()| votes)
}

/// Sends a request to a route that joins, inside a new transaction, and returns the response. `service` is an axum
/// `Router`, or any other tower service.
///
/// After a 2xx response, the transaction commits, and its writes are visible when this returns. After any other, it aborts
/// without an error.
///
/// ```
/// # async fn test(participant: &synod::Participant, app: axum::Router) -> Result<(), synod::BoxError> {
/// let request = axum::http::Request::post("/reservations").body("bolt".to_owned())?;
/// let response = synod::testing::call_route(participant, app, request).await?;
/// assert_eq!(response.status(), 200);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Returns the service's error, or an [`Error`] if the transaction does not commit after a 2xx response, for example
/// because the route does not join.
pub async fn call_route<S, RequestBody, ResponseBody>(
    participant: &Participant,
    service: S,
    mut request: Request<RequestBody>,
) -> Result<Response<ResponseBody>, BoxError>
where
    S: Service<Request<RequestBody>, Response = Response<ResponseBody>>,
    S::Error: Into<BoxError>,
{
    let txn = participant.begin();
    let call = txn.start_call(
        request.method(),
        &format!("{} {}", request.method(), request.uri()),
    )?;
    call.write_headers(request.headers_mut());
    let response = service.oneshot(request).await.map_err(Into::into)?;
    match call.complete(response.status(), response.headers()) {
        Ok(()) => txn.commit().await?.completed(COMPLETION_TIMEOUT).await?,
        Err(error) if response.status().is_success() => return Err(error.into()),
        Err(error) => txn.abort(&error.to_string()).await?,
    }
    Ok(response)
}
