//! Types and wire formats shared by the Synod coordinator and its participants.
//!
//! [`ids`] defines identifiers and [`database`] database names. [`session`] is the protocol between a
//! participant and the coordinator, [`message`] what a relay and a sink exchange, and [`locks`] covers
//! leases, locks and values. [`command`] encodes the commands of the replicated log, and [`version`] defines
//! the protocol version. [`history`] has the reports on transactions that the leader keeps for operators.
//! [`auth`] defines identities and roles. [`time`] and [`random`] supply time and
//! randomness to the sans-I/O cores. The `grpc` feature adds the generated code ([`v1`]), its conversion to
//! domain types ([`wire`]), clocks ([`environment`]), connections ([`net`]), text [`files`], and the handling of
//! [`secrets`] in URLs.
//!
//! Without the `grpc` feature the crate is `no_std`, which is how the two cores use it.
//!
//! Rule ids such as T11 in tests refer to `tests/FAILURE_MODES.md`.
#![cfg_attr(not(feature = "grpc"), no_std)]

extern crate alloc;

pub mod auth;
pub mod codec;
pub mod command;
pub mod database;
pub mod deadlock;
#[cfg(feature = "grpc")]
pub mod environment;
#[cfg(feature = "grpc")]
pub mod files;
pub mod history;
pub mod ids;
pub mod limits;
pub mod locks;
pub mod loss;
pub mod message;
#[cfg(feature = "grpc")]
pub mod net;
pub mod random;
pub mod routing;
#[cfg(feature = "grpc")]
pub mod secrets;
pub mod session;
pub mod text;
pub mod time;
pub mod version;

#[cfg(feature = "grpc")]
pub mod wire;

/// Generated code for the protobuf package `synod.v1`.
#[cfg(feature = "grpc")]
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::disallowed_types)]
pub mod v1 {
    include!("generated/synod.v1.rs");
    /// The encoded file descriptors, for gRPC reflection.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/synod.v1.bin");
}
