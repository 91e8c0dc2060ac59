//! Synod's coordinator server: the runtime around one replica.
//!
//! `synod-coordinator-core` makes every protocol decision; this crate provides I/O and timers. A replica
//! consists of a task that owns the core (`driver`), a thread that owns the on-disk log ([`log`]),
//! connections to the other replicas (`peer_transport`), and streams to participants (`service`, `sessions`).
//! [`server::run`] assembles them, both for the `synod` binary (`coordinator/cli`) and for tests.
//!
//! For ids such as T11 in tests, see `tests/FAILURE_MODES.md`.
#![forbid(unsafe_code)]
// `println!` blocks on a slow reader and panics on a closed pipe; see `stderr`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

// The modules form layers, listed here from the lowest to the highest. A module imports only from lower layers and, without
// cycles, from its own. `participant/tests/layers.rs` checks this.

// Helpers.
pub mod connection_limit;
mod error_text;
pub mod stderr;

// Storage and settings.
pub mod checkpoint;
pub mod config;
pub mod data_dir;
pub mod log;

// Connections.
pub mod listeners;
mod peer_transport;
pub mod security;

// The queues between the gRPC service and the driver, and the status that they carry.
mod sessions;
pub mod status;

// The two ends of those queues.
mod driver;
pub mod monitor;
mod service;

// The replica process.
pub mod server;

#[cfg(feature = "simulation")]
#[doc(hidden)]
pub use peer_transport::fuzz;
