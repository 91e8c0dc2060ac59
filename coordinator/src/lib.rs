//! Synod's coordinator: the replica as a process.
//!
//! `synod-coordinator-core` makes every decision; this crate does the input, output and timers. One replica is one task
//! that owns the core (`driver`), one thread that owns the log on disk ([`log`]), streams to the other replicas
//! (`peer_transport`) and to participants (`service`, `sessions`). [`server::run`] puts them together, for the
//! program `synod` (`coordinator/cli`) and for tests alike.
//!
//! Ids such as T11 in tests: see `tests/FAILURE_MODES.md`.
#![forbid(unsafe_code)]
// `println!` waits for a slow reader, and panics if the reader has gone: see `stderr`.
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

// The queues between the gRPC service and the driver, and the status that they carry.
mod sessions;
mod status;

// The two ends of those queues.
mod driver;
mod service;

// The replica process.
pub mod server;
