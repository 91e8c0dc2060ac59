//! Shared scaffolding for the examples: child processes, a three-replica coordinator cluster with fault
//! injection, and common startup and reporting code. Each example is documented in its own binary.

/// Writes a line to stderr. Unlike `eprintln!`, it does not block on a slow reader or panic on a full disk.
#[macro_export]
macro_rules! progress {
    ($($text:tt)*) => {
        synod_coordinator::stderr::write_line(&format!($($text)*))
    };
}

pub mod cluster;
pub mod process;
pub mod replica;
pub mod runner;
