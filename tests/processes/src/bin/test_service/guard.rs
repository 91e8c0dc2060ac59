//! Ties a process's lifetime to its test, even if the test is killed and runs no destructors.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use rustix::process::{Signal, set_parent_process_death_signal};

/// Replaces this process with `command`, and returns only on failure. The kernel kills the new process when
/// its parent exits. It keeps this process's id, so signals reach it.
pub(crate) fn exec(command: &[String]) -> io::Error {
    let Some((program, arguments)) = command.split_first() else {
        return io::Error::other("no command given");
    };
    if let Err(error) = set_parent_process_death_signal(Some(Signal::KILL)) {
        return error.into();
    }
    Command::new(program).args(arguments).exec()
}
