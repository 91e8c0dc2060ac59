//! Synod's vocabulary, shared by the coordinator and its participants.
//!
//! [`ids`] holds identifiers, and [`database`] names of databases. [`session`] is what a participant and the
//! coordinator say to each other, [`message`] what relays and inboxes do, and [`locks`] is about leases, locks and
//! values. [`command`] is the form of the log's commands, and [`version`] the version of the protocol. [`time`] and
//! [`random`] are arguments of the cores. The feature `grpc` adds the generated code ([`v1`]), its conversion to domain
//! values ([`wire`]), and what a process takes from its machine ([`environment`]).
//!
//! Without the feature `grpc` the crate is `no_std`; the two cores depend on it in that form.
//!
//! Ids such as T11 in tests: see `tests/FAILURE_MODES.md`.
#![cfg_attr(not(feature = "grpc"), no_std)]

extern crate alloc;

pub mod codec;
pub mod command;
pub mod database;
#[cfg(feature = "grpc")]
pub mod environment;
pub mod ids;
pub mod limits;
pub mod locks;
pub mod message;
pub mod random;
pub mod session;
pub mod text;
pub mod time;
pub mod version;

#[cfg(feature = "grpc")]
pub mod wire;

/// Generated code of the package `synod.v1`.
#[cfg(feature = "grpc")]
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::disallowed_types)]
pub mod v1 {
    include!("generated/synod.v1.rs");
    /// The encoded file descriptors, for gRPC reflection.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/synod.v1.bin");
}
