//! Runs command lines as a user types them.

use crate::cli::{STEP_TIMEOUT, directory};
use crate::database::printed;
use std::env;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use synod_rigs::eventually;
use synod_rigs::process::ChildProcess;
use synod_snapshots::Transcript;
use tempfile::TempDir;
use tokio::process::Command;

/// A temporary working directory, with `synod` in the path and none of its variables set.
pub(crate) struct Shell(TempDir, Option<Transcript>);

impl Shell {
    pub(crate) fn new() -> Self {
        Self(directory(), None)
    }

    pub(crate) fn recording(transcript: Transcript) -> Self {
        Self(directory(), Some(transcript))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).expect(name)
    }

    /// Runs a script up to its first failure. Returns the exit code, and stdout followed by stderr.
    pub(crate) async fn run(&self, script: &str) -> (Option<i32>, String) {
        printed(self.output(script).await)
    }

    /// Runs a script that must succeed.
    pub(crate) async fn prepare(&self, script: &str) {
        self.expect(script, 0, "").await;
    }

    /// Asserts a script's exit code, and adds its output to the transcript.
    pub(crate) async fn record(&self, script: &str, code: i32) {
        let transcript = self.1.as_ref().expect("the shell is recording");
        transcript.command(script, &self.output(script).await, code);
    }

    pub(crate) fn note(&self, case: &str, text: &str) {
        self.1.as_ref().expect("the shell is recording").add(case, text);
    }

    /// Asserts a script's exit code and a part of its output, for output that differs between runs.
    pub(crate) async fn expect(&self, script: &str, code: i32, expected: &str) {
        let (exit, text) = self.run(script).await;
        assert!(
            exit == Some(code) && text.contains(expected),
            "{script}: {exit:?}: {text}\nexpected: {code}: {expected}"
        );
    }

    /// Repeats a script until it succeeds with an output that `is_ready` accepts, and returns that output.
    pub(crate) async fn wait_for(&self, script: &str, is_ready: impl Fn(&str) -> bool) -> String {
        eventually(script, async || {
            let (exit, text) = self.run(script).await;
            (exit == Some(0) && is_ready(&text)).then_some(text)
        })
        .await
    }

    /// Starts a replica, and returns it with the address that it listens on.
    pub(crate) async fn start(&self, line: &str) -> (ChildProcess, String) {
        let mut replica = self.spawn(line);
        let address = replica.line("listening ").await;
        (replica, address)
    }

    /// Starts a command in the background.
    pub(crate) fn spawn(&self, line: &str) -> ChildProcess {
        ChildProcess::start("background", self.command(&format!("exec {line}")), self.0.path())
    }

    async fn output(&self, script: &str) -> Output {
        let mut command = self.command(script);
        command.stderr(Stdio::piped());
        ChildProcess::spawn(script, command).output(STEP_TIMEOUT).await
    }

    fn command(&self, script: &str) -> Command {
        let binaries = Path::new(env!("CARGO_BIN_EXE_synod"))
            .parent()
            .expect("a directory");
        let path = format!("{}:{}", binaries.display(), env::var("PATH").unwrap_or_default());
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(&self.0);
        command.env_clear().env("PATH", path).kill_on_drop(true);
        command.envs(env::vars_os().filter(|(name, _)| name == "LLVM_PROFILE_FILE"));
        command
    }
}
