//! The adapter for tonic clients and servers (feature `grpc`).
//!
//! The server adds [`Participant::grpc_layer`](crate::Participant::grpc_layer), and each transactional method
//! joins its caller's transaction with [`IncomingCall::of`](crate::IncomingCall::of). The caller creates its
//! client with [`TransactionHandle::client`](crate::TransactionHandle::client). Only unary methods can be
//! transactional.
//!
//! ```no_run
//! # #[derive(prost::Message)]
//! # struct ReserveRequest { #[prost(string)] sku: String, #[prost(uint64)] quantity: u64 }
//! # struct ReserveReply { left: u64 }
//! use synod::{Attached, IncomingCall, stores::redb::RedbDatabase};
//! use tonic::{Request, Response, Status};
//!
//! async fn reserve(
//!     stock: &Attached<RedbDatabase>,
//!     request: Request<ReserveRequest>,
//! ) -> Result<Response<ReserveReply>, Status> {
//!     let txn = IncomingCall::of(&request)?;
//!     let ReserveRequest { sku, quantity } = request.get_ref();
//!     let mut tx = txn.begin(stock).await?;
//!     let available = tx.get_u64_for_update("stock", sku).await?.unwrap_or(0);
//!     let left = available.checked_sub(*quantity).ok_or_else(|| Status::out_of_range("out of stock"))?;
//!     tx.put_u64("stock", sku, left).await?;
//!     tx.end();
//!     Ok(Response::new(ReserveReply { left }))
//! }
//! ```
//!
//! With this feature, an outbox delivers through an [`InboxSink`] to another process's
//! [`Inbox::server`](crate::inbox::Inbox::server). Tools call the coordinator's own RPCs through a
//! [`LeaderClient`].
//!
//! # Status codes
//! `?` converts this library's errors to a `Status`, and [`status()`] converts other errors.
//!
//! | code | cause |
//! |---|---|
//! | `ABORTED`, `UNAVAILABLE` | a conflict or an outage; a new transaction may succeed. Do not use these codes for business rules |
//! | `FAILED_PRECONDITION` | a new transaction would also fail: a permanent error, a bug or a faulty deployment |
//! | `INVALID_ARGUMENT` | the context is malformed, or requires a newer version of the library |
//! | `DEADLINE_EXCEEDED` | the transaction's deadline expired |
//! | `INTERNAL` | the method panicked, or the transaction has [overlapping branches](crate::Error::Overlap) |
//! | `UNKNOWN` | the method began a transaction of its own, which may have committed |

mod admin;
mod client;
mod header_limits;
mod inbox;
mod inbox_sink;
mod leader;
mod server;
mod status;

pub use crate::access::{AdminAccess, InboxAccess};
pub use admin::AdminService;
pub use client::{BoundChannel, ResponseBody, call_id};
pub use inbox::InboxService;
pub use inbox_sink::InboxSink;
pub use leader::{LeaderClient, LeaderConnection, LeaderError};
pub use server::{TransactionBody, TransactionLayer, TransactionService};
pub use status::status;
