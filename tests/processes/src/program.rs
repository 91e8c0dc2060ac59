//! The process harness: starts, signals, reads and reaps child processes.
//!
//! The process, database, CLI and example tests and the benchmarks all use it. Every wait has a timeout.

use std::fs::File;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpSocket;
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use super::STEP;

pub use rustix::process::Signal;

/// The path of a program of this workspace, which lies near the running test.
pub fn binary(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("the test knows its own file");
    // target/<profile>/deps/<test>
    let profile = test
        .parent()
        .and_then(Path::parent)
        .expect("a test lies in target/<profile>/deps");
    let mut path = profile.join(name);
    if !path.is_file() {
        // Where cargo is told to compile in a directory of its own (`build.build-dir`), it still puts the programs here.
        let target = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target");
        path = target.join(profile.file_name().expect("has a name")).join(name);
    }
    assert!(
        path.is_file(),
        "{} is missing: build it first, with `cargo build --bins`",
        path.display()
    );
    path
}

/// A command that dies with this test, however the test ends: see `test_service guard`.
pub fn command(name: &str) -> Command {
    let mut command = Command::new(binary("test_service"));
    command
        .arg("guard")
        .arg("--")
        .arg(binary(name))
        .env_remove("SYNOD_TRACE")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

/// Runs a command to completion and captures its output. Panics after [`STEP`].
pub async fn run(mut command: Command) -> Output {
    command.stderr(Stdio::piped());
    let name = format!("{:?}", command.as_std());
    Program::spawn(&name, command).output(STEP).await
}

/// A port of this machine that nobody else gets while this value lives.
///
/// The socket is bound and never listens. A process that sets `SO_REUSEADDR`, as servers do, can bind and listen beside
/// it, be killed, and come back; port 0 and outgoing connections never get such a port.
#[derive(Debug)]
pub struct ReservedPort {
    socket: TcpSocket,
}

impl ReservedPort {
    /// Takes any free port.
    pub fn take() -> Self {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket
            .set_reuseaddr(true)
            .expect("an option that every socket has");
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        Self { socket }
    }

    /// `127.0.0.1:PORT`.
    pub fn address(&self) -> String {
        self.socket
            .local_addr()
            .expect("a bound socket has an address")
            .to_string()
    }
}

/// A running process. Dropping it kills it.
#[derive(Debug)]
pub struct Program {
    name: String,
    id: u32,
    child: Child,
    stdin: Option<ChildStdin>,
    lines: Lines<BufReader<ChildStdout>>,
    /// The log file, if stderr goes to one.
    trace: Option<PathBuf>,
}

impl Program {
    /// Starts a process; its stderr is added to `NAME.txt` in the folder `traces`.
    pub fn start(name: &str, mut command: Command, traces: &Path) -> Self {
        let trace = traces.join(format!("{name}.txt"));
        let stderr = File::options()
            .create(true)
            .append(true)
            .open(&trace)
            .expect("the folder of traces can be written");
        command.stderr(stderr);
        let mut program = Self::spawn(name, command);
        program.trace = Some(trace);
        program
    }

    /// Starts a process with stdin and stdout piped. Its stderr goes where `command` sends it.
    pub fn spawn(name: &str, mut command: Command) -> Self {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("{name} cannot be started: {error}"));
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let stdin = child.stdin.take();
        Self {
            name: name.to_owned(),
            id: child.id().expect("a new child has not been reaped"),
            child,
            stdin,
            lines,
            trace: None,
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

    /// Waits for the next line, which must begin with `word`, and returns the rest.
    pub async fn line(&mut self, word: &str) -> String {
        let line = match timeout(STEP, self.lines.next_line()).await {
            Ok(line) => line.expect("its stdout is text"),
            Err(_) => panic!("{} says nothing within {STEP:?}; expected `{word}`", self.name),
        };
        let Some(line) = line else {
            panic!(
                "{} ended; expected `{word}`. Its trace:\n{}",
                self.name,
                self.trace()
            )
        };
        match line.strip_prefix(word) {
            Some(rest) => rest.trim_start().to_owned(),
            None => panic!("{} says `{line}`; expected `{word}`", self.name),
        }
    }

    /// Writes a line to the process's stdin.
    pub async fn tell(&mut self, line: &str) {
        let stdin = self.stdin.as_mut().expect("stdin is open until the end");
        stdin
            .write_all(format!("{line}\n").as_bytes())
            .await
            .unwrap_or_else(|error| panic!("{}: {error}", self.name));
    }

    pub fn signal(&self, signal: Signal) {
        assert!(self.child.id().is_some(), "{} has ended already", self.name);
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

    /// Waits for the end, and returns the exit code; `None` after SIGKILL.
    pub async fn end(&mut self) -> Option<i32> {
        let status: ExitStatus = timeout(STEP, self.child.wait())
            .await
            .unwrap_or_else(|_| panic!("{} does not end within {STEP:?}", self.name))
            .unwrap();
        assert!(
            matches!(status.signal(), None | Some(9)),
            "{} ended by {status}",
            self.name
        );
        status.code()
    }

    /// Waits for the end, however long that takes.
    pub(super) async fn died(&mut self) {
        self.child.wait().await.unwrap();
    }

    /// Kills the process with SIGKILL, and waits until it is gone.
    pub async fn kill(mut self) {
        self.signal(Signal::KILL);
        let code = self.end().await;
        assert_eq!(
            code,
            None,
            "{} ended by itself before it was killed. Its trace:\n{}",
            self.name,
            self.trace()
        );
    }

    /// Ends the process with SIGTERM, and returns its exit code.
    pub async fn terminate(mut self) -> Option<i32> {
        self.signal(Signal::TERM);
        self.end().await
    }

    /// All that this process wrote to stderr, and earlier processes of the same name.
    pub fn trace(&self) -> String {
        let bytes = self.trace.as_ref().and_then(|path| std::fs::read(path).ok());
        String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
    }
}

impl Drop for Program {
    /// Also reaps the process, so that its port and files are released before the caller continues.
    fn drop(&mut self) {
        if self.child.start_kill().is_ok() {
            while !self.has_exited() {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    }
}

/// Sends a signal to any process, such as a child of a [`Program`].
pub fn send_signal(id: u32, signal: Signal) {
    let pid = i32::try_from(id)
        .ok()
        .and_then(Pid::from_raw)
        .expect("a valid process id");
    kill_process(pid, signal)
        .unwrap_or_else(|error| panic!("cannot send {signal:?} to process {id}: {error}"));
}
