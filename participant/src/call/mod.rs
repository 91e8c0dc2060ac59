//! Propagation of a global transaction across a call between services, independent of the transport.
//!
//! Applications normally use an adapter: the features `axum`, `actix-web`, `reqwest` and `grpc`. This module is for
//! writing another one. The request carries the transaction context in the header [`CONTEXT_HEADER`], and the
//! response carries the votes in [`VOTES_HEADER`]. `proto/proto/synod/v1/call.proto` specifies both.
//!
//! ```
//! use http::{Method, StatusCode};
//! use synod::stores::redb::RedbDatabase;
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), synod::BoxError> {
//! # let coordinator = synod::testing::Coordinator::start().await?;
//! # let (client, server) = (coordinator.participant().await?, coordinator.participant().await?);
//! # let directory = tempfile::tempdir()?;
//! # let stock = server.attach(RedbDatabase::open(directory.path().join("stock.redb"))?).await?;
//! // The caller starts a call and sends its headers with the request.
//! let txn = client.begin();
//! let call = txn.start_call(&Method::POST, "the inventory service")?;
//! let request_headers = call.headers();
//!
//! // The server runs its handler, and sends the returned headers with the response.
//! let accepted = server.accept_call(&Method::POST, &request_headers)?.ok_or("no context")?;
//! let incoming = accepted.join();
//! let handler = async {
//!     let mut tx = incoming.begin(&stock).await?;
//!     tx.put_u64("stock", "bolt", 8).await?;
//!     tx.end();
//!     Ok::<_, synod::Error>(())
//! };
//! let (result, response_headers) = accepted.serve(handler, |result| result.as_ref().err().map(ToString::to_string)).await;
//! let status = match result {
//!     Ok(Ok(())) => StatusCode::OK,
//!     _ => StatusCode::INTERNAL_SERVER_ERROR,
//! };
//!
//! // The caller hands in the response.
//! call.complete(status, &response_headers)?;
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # An adapter for an HTTP framework
//! The adapter for actix-web uses only public items, so it serves as an example. Such an adapter has these parts:
//!
//! - **A middleware** keeps the application's [`JoiningRoutes`], and passes each request to [`JoiningRoutes::accept`]. If that
//!   returns a call, the middleware runs the rest of the application in [`AcceptedCall::serve`], where
//!   [`AcceptedCall::succeeds_with`] tells success from failure. It gives the response the status from
//!   [`response_status`](crate::TransactionHandle::response_status), removes any [`VOTES_HEADER`] that the handler has set, and adds
//!   the returned headers.
//! - **An extractor** calls [`IncomingCall::extract`].
//! - **Errors** become responses through [`Problem`].
//! - **An inbox's route** calls `InboxRoute::respond`, with the feature `inbox-route`.

#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod fuzz;
mod headers;
mod incoming;
mod outgoing;
mod problem;
mod routes;

#[cfg(feature = "grpc")]
pub(crate) use headers::MAX_VOTES_BYTES;
pub use headers::{CONTEXT_HEADER, VOTES_HEADER};
pub use incoming::{AcceptedCall, IncomingCall, RouteMode};
pub use outgoing::OutgoingCall;
pub use problem::Problem;
pub use routes::JoiningRoutes;
