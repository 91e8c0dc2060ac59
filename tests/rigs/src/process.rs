//! The process harness: starts, signals, reads and reaps child processes.
//!
//! The process, database, CLI and example tests and the benchmarks all use it. Every wait has a timeout.

use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpSocket;
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use super::STEP_TIMEOUT;

pub use rustix::process::Signal;

/// Returns the path of a workspace binary, located relative to the running test.
pub fn binary(name: &str) -> PathBuf {
    let mut profile = std::env::current_exe().expect("the test binary's path is available");
    // A program is in target/<profile>, and a test in target/<profile>/build/<package>/<hash>/out.
    profile.pop();
    if profile.ends_with("out") {
        profile = profile
            .ancestors()
            .nth(4)
            .expect("a test is below its profile")
            .to_owned();
    }
    let mut path = profile.join(name);
    if !path.is_file() {
        // With a separate build directory (`build.build-dir`), cargo still puts the binaries here.
        let target = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target");
        path = target
            .join(profile.file_name().expect("the profile directory has a name"))
            .join(name);
    }
    assert!(
        path.is_file(),
        "{} is missing: build it first, with `cargo build --bins`",
        path.display()
    );
    path
}

/// Returns a command whose process is killed when this test exits for any reason. See `test_service guard`.
pub fn command(name: &str) -> Command {
    let mut command = Command::new(binary("test_service"));
    command
        .arg("guard")
        .arg("--")
        .arg(binary(name))
        .env_remove("SYNOD_LOG")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

/// Like [`command`], for a third-party program in `PATH`.
pub fn command_in_path(name: &str) -> Command {
    command(&find_in_path(name))
}

pub fn find_in_path(name: &str) -> String {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = std::env::split_paths(&path).map(|directory| directory.join(name));
    match candidates.find(|candidate| candidate.is_file()) {
        Some(program) => program.display().to_string(),
        None => panic!("{name} is not in PATH; `./tests/run --integration` installs it"),
    }
}

/// Runs a command to completion and captures its output. Panics after [`STEP_TIMEOUT`].
pub async fn run(mut command: Command) -> Output {
    command.stderr(Stdio::piped());
    let name = format!("{:?}", command.as_std());
    ChildProcess::spawn(&name, command).output(STEP_TIMEOUT).await
}

/// A loopback port that is reserved for as long as this value lives.
///
/// The socket is bound but never listens. A process that sets `SO_REUSEADDR`, as servers do, can bind and
/// listen on the same port, be killed, and bind it again. The kernel never assigns the port to a bind to port
/// 0 or to an outgoing connection.
#[derive(Debug)]
pub struct ReservedPort {
    socket: TcpSocket,
}

impl ReservedPort {
    /// Reserves a free port.
    pub fn take() -> Self {
        Self::take_on("127.0.0.1")
    }

    /// Reserves a free port on a loopback IPv4 address.
    pub fn take_on(host: &str) -> Self {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket
            .set_reuseaddr(true)
            .expect("every socket supports SO_REUSEADDR");
        socket.bind(format!("{host}:0").parse().unwrap()).unwrap();
        Self { socket }
    }

    /// Returns the address as `HOST:PORT`.
    pub fn address(&self) -> String {
        self.socket
            .local_addr()
            .expect("a bound socket has an address")
            .to_string()
    }
}

/// A running child process that is killed on drop.
#[derive(Debug)]
pub struct ChildProcess {
    name: String,
    id: u32,
    child: Child,
    stdin: Option<ChildStdin>,
    lines: Lines<BufReader<ChildStdout>>,
    /// The log file, if stderr goes to one.
    log_output: Option<PathBuf>,
}

impl ChildProcess {
    /// Starts a process. Its stderr is appended to `NAME.txt` in the directory `log_dir`.
    pub fn start(name: &str, mut command: Command, log_dir: &Path) -> Self {
        let log_output = log_dir.join(format!("{name}.txt"));
        let stderr = File::options()
            .create(true)
            .append(true)
            .open(&log_output)
            .expect("the log directory is writable");
        command.stderr(stderr);
        let mut process = Self::spawn(name, command);
        process.log_output = Some(log_output);
        process
    }

    /// Starts a process with stdin and stdout piped. Its stderr goes where `command` sends it.
    pub fn spawn(name: &str, mut command: Command) -> Self {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {name}: {error}"));
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let stdin = child.stdin.take();
        Self {
            name: name.to_owned(),
            id: child.id().expect("a new child has not been reaped"),
            child,
            stdin,
            lines,
            log_output: None,
        }
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Takes the stderr pipe, to read it while the process runs. Panics if stderr is not piped.
    pub fn take_stderr(&mut self) -> BufReader<ChildStderr> {
        BufReader::new(self.child.stderr.take().expect("stderr is piped"))
    }

    /// Waits for the next line, which must start with `prefix`, and returns the remainder.
    pub async fn line(&mut self, prefix: &str) -> String {
        self.line_within(STEP_TIMEOUT, prefix).await
    }

    /// Like [`line`](Self::line), with another time limit.
    pub async fn line_within(&mut self, limit: Duration, prefix: &str) -> String {
        let line = match timeout(limit, self.lines.next_line()).await {
            Ok(line) => line.expect("stdout is UTF-8"),
            Err(_) => panic!(
                "{} printed nothing within {limit:?}; expected `{prefix}`. Its log:\n{}",
                self.name,
                self.log_output()
            ),
        };
        let Some(line) = line else {
            panic!(
                "{} exited; expected `{prefix}`. Its log:\n{}",
                self.name,
                self.log_output()
            )
        };
        match line.strip_prefix(prefix) {
            Some(rest) => rest.trim_start().to_owned(),
            None => panic!("{} printed `{line}`; expected `{prefix}`", self.name),
        }
    }

    /// Writes a line to the process's stdin.
    pub async fn write_line(&mut self, line: &str) {
        let stdin = self
            .stdin
            .as_mut()
            .expect("stdin stays open until the process exits");
        stdin
            .write_all(format!("{line}\n").as_bytes())
            .await
            .unwrap_or_else(|error| panic!("{}: {error}", self.name));
    }

    pub fn signal(&self, signal: Signal) {
        assert!(self.child.id().is_some(), "{} has already exited", self.name);
        send_signal(self.id, signal);
    }

    /// Whether the process has exited. Does not block.
    pub fn has_exited(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Closes stdin and waits for the process to exit. Returns its status, the rest of stdout, and stderr if it is
    /// piped. Panics after `limit`.
    pub async fn output(&mut self, limit: Duration) -> Output {
        self.stdin = None;
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        let mut stderr_pipe = self.child.stderr.take();
        let read_stderr = async {
            match &mut stderr_pipe {
                Some(pipe) => pipe.read_to_end(&mut stderr).await,
                None => Ok(0),
            }
        };
        let read_stdout = self.lines.get_mut().read_to_end(&mut stdout);
        let exited = async { tokio::try_join!(self.child.wait(), read_stdout, read_stderr) };
        let Ok(exited) = timeout(limit, exited).await else {
            let [stdout, stderr] = [&stdout, &stderr].map(|bytes| String::from_utf8_lossy(bytes));
            panic!(
                "{} did not exit within {limit:?}\nstdout: {stdout}\nstderr: {stderr}",
                self.name
            )
        };
        let (status, ..) = exited.unwrap_or_else(|error| panic!("{}: {error}", self.name));
        Output {
            status,
            stdout,
            stderr,
        }
    }

    /// Waits for the process to exit and returns its exit code, or `None` after SIGKILL.
    pub async fn wait(&mut self) -> Option<i32> {
        let status: ExitStatus = timeout(STEP_TIMEOUT, self.child.wait())
            .await
            .unwrap_or_else(|_| panic!("{} did not exit within {STEP_TIMEOUT:?}", self.name))
            .unwrap();
        assert!(
            matches!(status.signal(), None | Some(9)),
            "{} terminated with {status}",
            self.name
        );
        status.code()
    }

    /// Waits for the process to exit, without a timeout.
    pub(super) async fn wait_without_timeout(&mut self) {
        self.child.wait().await.unwrap();
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub async fn kill(mut self) {
        self.signal(Signal::KILL);
        let code = self.wait().await;
        assert_eq!(
            code,
            None,
            "{} exited before it was killed. Its log:\n{}",
            self.name,
            self.log_output()
        );
    }

    /// Stops the process with SIGTERM and returns its exit code.
    pub async fn terminate(mut self) -> Option<i32> {
        self.signal(Signal::TERM);
        self.wait().await
    }

    /// Returns everything that this process and earlier processes of the same name wrote to stderr.
    pub fn log_output(&self) -> String {
        let bytes = self.log_output.as_ref().and_then(|path| fs::read(path).ok());
        String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
    }
}

impl Drop for ChildProcess {
    /// Also reaps the process, so that its port and files are released before the caller continues.
    fn drop(&mut self) {
        if self.child.start_kill().is_ok() {
            while !self.has_exited() {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    }
}

/// Pauses processes with SIGSTOP, and returns once none of their threads runs. Until one thread has received the signal,
/// the others keep serving requests.
pub fn pause_processes(ids: &[u32]) {
    for id in ids {
        send_signal(*id, Signal::STOP);
    }
    let deadline = Instant::now() + STEP_TIMEOUT;
    while let Some(id) = ids.iter().find(|id| has_running_thread(**id)) {
        assert!(Instant::now() < deadline, "process {id} does not stop");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn has_running_thread(id: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{id}/task")).expect("the process exists");
    // A thread that has just exited has no status.
    threads
        .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("status")).ok())
        .any(|status| !status.contains("State:\tT"))
}

/// Sends a signal to any process, such as a child of a [`ChildProcess`].
pub fn send_signal(id: u32, signal: Signal) {
    let pid = i32::try_from(id)
        .ok()
        .and_then(Pid::from_raw)
        .expect("a valid process id");
    kill_process(pid, signal)
        .unwrap_or_else(|error| panic!("cannot send {signal:?} to process {id}: {error}"));
}
