//! The process between a lock holder and its command, which keeps the command's process tree from outliving
//! the lock.
//!
//! A process group cannot do that: a descendant may leave it, and at a terminal the command must share the
//! holder's. The supervisor is a *subreaper* (`PR_SET_CHILD_SUBREAPER`) instead. It adopts orphaned
//! descendants, so the tree is gone exactly when it has no children left. The holder is a subreaper too, and
//! takes over if only the supervisor is killed.

use super::process_tree::ProcessTree;
use crate::client;
use crate::exit::{CliError, ExitKind};
use crate::signals::{TerminationSignals, listen, signal_exit_code};
use rustix::process::{Pid, Signal, WaitOptions, getpgrp, getppid, kill_process, wait};
use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// Makes the supervisor terminate the tree. The holder sends it, or the kernel when the holder dies.
const TERMINATE_TREE: Signal = Signal::USR1;

/// The holder's handle to its supervisor.
pub(super) struct Supervisor {
    process: Child,
    tree: ProcessTree,
    grace: Duration,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SuperviseArgs {
    /// The holder's process id.
    holder: i32,
    /// The process group for the command, or 0 for a new one.
    group: i32,
    /// Time between SIGTERM and SIGKILL.
    grace_ms: u64,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Supervisor {
    /// Starts the supervisor, which starts the command. `grace` is the time between SIGTERM and SIGKILL.
    pub(super) fn start(
        command: &[OsString],
        environment: [(&str, String); 2],
        grace: Duration,
    ) -> Result<Self, CliError> {
        let tree = ProcessTree::adopt().map_err(|error| failed(&error))?;
        // Only the foreground process group may read from a terminal.
        let group = Pid::as_raw(io::stdin().is_terminal().then(getpgrp));
        // This path still works after an upgrade has replaced the binary.
        let process = Command::new("/proc/self/exe")
            .arg0("synod")
            .arg("supervise")
            .args([std::process::id().to_string(), group.to_string()])
            .args([&grace.as_millis().to_string(), "--"])
            .args(command)
            .envs(environment)
            // Shells and `timeout` kill the holder's whole process group.
            .process_group(0)
            .spawn()
            .map_err(|error| failed(&error))?;
        Ok(Self { process, tree, grace })
    }

    /// Sends a signal to the supervisor, which forwards termination signals to the tree.
    pub(super) fn signal(&self, signal: Signal) {
        if let Some(id) = self.process.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _has_exited = kill_process(id, signal);
        }
    }

    /// Waits until the tree is gone, and returns the command's exit code. This method is cancel safe.
    pub(super) async fn wait(&mut self) -> Result<ExitCode, CliError> {
        let status = self.process.wait().await;
        // The tree is empty unless the supervisor was killed.
        self.tree.terminate(self.grace).await;
        status.map(exit_code).map_err(|error| failed(&error))
    }

    /// Terminates the tree and waits until it is gone, even if the supervisor is paused.
    pub(super) async fn terminate(mut self) {
        self.signal(TERMINATE_TREE);
        let _is_killed_below = timeout(self.grace, self.process.wait()).await;
        self.tree.kill().await;
    }
}

/// Runs the supervisor process, which exits with the command's exit code once the tree is gone.
pub(crate) fn supervise(args: &SuperviseArgs) -> Result<ExitCode, CliError> {
    client::block_on(async {
        let mut forwarded = TerminationSignals::listen()?;
        let (mut terminate, mut exited) = (listen(TERMINATE_TREE)?, listen(Signal::CHILD)?);
        let tree = ProcessTree::adopt().map_err(|error| failed(&error))?;
        #[cfg(target_os = "linux")]
        rustix::process::set_parent_process_death_signal(Some(TERMINATE_TREE))
            .map_err(|error| failed(&error.into()))?;
        if getppid() != Pid::from_raw(args.holder) {
            let text = "the lock holder was killed before its command started";
            return Err(CliError::new(ExitKind::LockLost, text));
        }
        let program = &args.command[0];
        let mut command = std::process::Command::new(program);
        let command = command.args(&args.command[1..]).process_group(args.group).spawn();
        let command = Pid::from_child(&command.map_err(|error| {
            let text = format!("cannot run `{}`: {error}", program.display());
            CliError::new(ExitKind::Failed, text)
        })?);
        let exit = 'running: loop {
            tokio::select! {
                _ = terminate.recv() => break ExitKind::LockLost.into(),
                signal = forwarded.next() => match signal {
                    // The terminal has interrupted the descendants, and many take a second SIGINT as "quit now".
                    Signal::INT if args.group != 0 => drop(kill_process(command, signal)),
                    _ => tree.signal(signal),
                },
                // Reaps adopted processes too.
                _ = exited.recv() => while let Ok(Some((id, status))) = wait(WaitOptions::NOHANG) {
                    if id == command {
                        break 'running exit_code(ExitStatus::from_raw(status.as_raw()));
                    }
                },
            }
        };
        tree.terminate(Duration::from_millis(args.grace_ms)).await;
        Ok(exit)
    })
}

fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    status.signal().map_or(code.unwrap_or(1).into(), signal_exit_code)
}

fn failed(error: &io::Error) -> CliError {
    CliError::new(ExitKind::Failed, format!("cannot supervise the command: {error}"))
}
