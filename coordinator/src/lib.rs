//! Synod's coordinator: the replica as a process.
//!
//! `synod-coordinator-core` makes every decision; this crate does the input, output and timers. One replica is one task
//! that owns the core (`driver`), one thread that owns the log on disk ([`log`]), streams to the other replicas
//! (`links`) and to participants (`service`, `sessions`). [`replica_process::run`] puts them together, for the
//! program `synod` (`coordinator/cli`) and for tests alike.
//!
//! Ids such as T11 in tests: see `tests/FAILURE_MODES.md`.
#![forbid(unsafe_code)]
// `println!` waits for a slow reader, and panics if the reader has gone: see `stderr`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod checkpoint;
pub mod config;
pub mod descriptors;
pub mod directory;
mod driver;
mod links;
pub mod listeners;
pub mod log;
pub mod replica_process;
mod service;
mod sessions;
pub mod stderr;
