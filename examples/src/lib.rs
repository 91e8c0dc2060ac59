//! What the examples share: processes, a coordinator of three such processes that can be killed, and how a program
//! begins and ends. Each example's documentation is in its own program.

/// Writes a line to stderr. Unlike `eprintln!`, it neither waits for a slow reader nor fails on a full disk.
#[macro_export]
macro_rules! say {
    ($($text:tt)*) => {
        synod_coordinator::stderr::say(&format!($($text)*))
    };
}

pub mod cluster;
pub mod process;
pub mod program;
pub mod replica;
