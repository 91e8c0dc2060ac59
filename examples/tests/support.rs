//! Helpers that run an example binary with a timeout.

use std::process::{Output, Stdio};
use std::time::Duration;

use serde_json::Value;
use synod_rigs::process::ChildProcess;
use tokio::process::Command;

/// Builds the example's command, with stdout and stderr piped.
pub(crate) fn command(binary: &str, args: &[&str]) -> Command {
    let mut command = Command::new(binary);
    command.args(args).stderr(Stdio::piped());
    command
}

/// Runs the command to completion.
pub(crate) async fn finish(command: Command, run_timeout: Duration) -> Output {
    ChildProcess::spawn("the example", command)
        .output(run_timeout)
        .await
}

/// Runs the example with `--json` and returns its exit code and summary. Its stderr is inherited.
pub(crate) async fn summary(binary: &str, args: &[&str], run_timeout: Duration) -> (Option<i32>, Value) {
    let mut command = command(binary, args);
    command.arg("--json").stderr(Stdio::inherit());
    let output = finish(command, run_timeout).await;
    let summary = serde_json::from_slice(&output.stdout).unwrap();
    (output.status.code(), summary)
}
