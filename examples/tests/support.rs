//! Runs an example as a user does, with a deadline.

use std::process::{Output, Stdio};
use std::time::Duration;

use serde_json::Value;
use synod_processes::program::Program;
use tokio::process::Command;

/// The example's command line, with its streams in pipes.
pub(crate) fn command(program: &str, args: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(args).stderr(Stdio::piped());
    command
}

/// Runs the command to completion.
pub(crate) async fn finish(command: Command, run_timeout: Duration) -> Output {
    Program::spawn("the example", command).output(run_timeout).await
}

/// The exit code and the summary of a run with `--json`. What the example says on stderr is shown.
pub(crate) async fn summary(program: &str, args: &[&str], run_timeout: Duration) -> (Option<i32>, Value) {
    let mut command = command(program, args);
    command.arg("--json").stderr(Stdio::inherit());
    let output = finish(command, run_timeout).await;
    let summary = serde_json::from_slice(&output.stdout).unwrap();
    (output.status.code(), summary)
}
