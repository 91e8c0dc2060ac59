//! Propagates a global transaction over gRPC: requests carry its context, and responses carry the votes.

mod client;
mod header_limits;
mod headers;
mod server;
mod status;

pub use client::{BoundChannel, call_id};
pub use server::{IncomingCall, TransactionLayer};
