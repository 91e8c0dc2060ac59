//! Handle to one `test_service`, running or not: its port, database file and failpoints.

use std::path::{Path, PathBuf};

use tokio::process::Command;

use super::Failpoint;
use super::process::{ChildProcess, ReservedPort, Signal};

/// A service's process, and the state that persists across its restarts.
#[derive(Debug)]
pub struct ServiceProcess {
    name: &'static str,
    directory: PathBuf,
    port: ReservedPort,
    process: Option<ChildProcess>,
}

impl ServiceProcess {
    pub(super) fn new(name: &'static str, directory: &Path) -> Self {
        Self {
            name,
            directory: directory.to_owned(),
            port: ReservedPort::take(),
            process: None,
        }
    }

    /// Starts or restarts the process and waits until it is ready.
    pub(super) async fn start_with(&mut self, mut command: Command) {
        assert!(self.process.is_none(), "{} is already running", self.name);
        command.args(["--listen", &self.address()]);
        command.arg("--database").arg(self.database());
        let mut process = ChildProcess::start(self.name, command, &self.directory);
        assert_eq!(process.line("listening").await, self.address());
        self.process = Some(process);
    }

    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the service's address, whether or not it is running.
    pub fn address(&self) -> String {
        self.port.address()
    }

    pub fn database(&self) -> PathBuf {
        self.directory.join(format!("{}.redb", self.name))
    }

    /// Returns the log output (stderr) of the running service.
    pub fn log_output(&self) -> String {
        self.process
            .as_ref()
            .map(ChildProcess::log_output)
            .unwrap_or_default()
    }

    /// Returns whether the test has started the service and not stopped it.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    fn process(&mut self) -> &mut ChildProcess {
        self.process
            .as_mut()
            .unwrap_or_else(|| panic!("{} is not running", self.name))
    }

    fn take_process(&mut self) -> ChildProcess {
        self.process
            .take()
            .unwrap_or_else(|| panic!("{} is not running", self.name))
    }

    pub async fn kill(&mut self) {
        self.take_process().kill().await;
    }

    /// Waits, without a timeout, for the process to exit on its own.
    pub async fn wait_for_exit(&mut self) {
        self.process().wait_without_timeout().await;
        self.process = None;
    }

    pub async fn terminate(&mut self) {
        let status = self.take_process().terminate().await;
        assert_eq!(status, Some(0), "{} exits successfully", self.name);
    }

    pub fn signal(&mut self, signal: Signal) {
        self.process().signal(signal);
    }

    /// Arms a failpoint. The next transaction or consumer that reaches it pauses there.
    pub async fn arm(&mut self, point: Failpoint) {
        self.process().write_line(&format!("arm {}", point.name())).await;
        assert_eq!(self.process().line("armed").await, point.name());
    }

    /// Waits until a transaction or consumer pauses at the armed failpoint, and returns its name.
    pub async fn paused(&mut self, point: Failpoint) -> String {
        let line = self.process().line("paused").await;
        let subject = line.strip_prefix(point.name());
        subject
            .unwrap_or_else(|| panic!("paused at `{line}` instead of {point:?}"))
            .trim_start()
            .to_owned()
    }

    /// Resumes the transaction or consumer that is paused at a failpoint.
    pub async fn resume(&mut self) {
        self.process().write_line("resume").await;
    }
}
