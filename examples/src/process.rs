//! Child processes of an example: the driver's side ([`Process`]) and the child's side ([`announce`],
//! [`read_driver_line`], [`shutdown_token`]).
//!
//! A child binds port 0, which avoids a race between choosing and binding a port, and writes its address to
//! stdout. Its stdin is a pipe that the driver holds open, and the child shuts down gracefully when the pipe
//! closes. The kernel also closes the pipe if the driver is killed, so no child outlives the driver.

use std::ffi::OsString;
use std::io::{BufRead as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::Layer as _;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// Maximum time for a child to report its address. It is generous because the machine may be busy compiling.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time for a graceful shutdown. The driver waits slightly longer than the child's own limit.
const STOP_TIMEOUT: Duration = Duration::from_secs(12);
const OWN_STOP_TIMEOUT: Duration = Duration::from_secs(10);
const _: () = assert!(OWN_STOP_TIMEOUT.as_secs() < STOP_TIMEOUT.as_secs());

/// Maximum time that a restarted process waits for its previous port.
const PORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of log lines shown for a failed process.
const LOG_TAIL_LINES: usize = 12;

/// Error for a failed child process. The message ends with the tail of the process's log.
#[derive(Debug, thiserror::Error)]
#[error("{name} {what}\n{log_tail}")]
pub struct ProcessError {
    name: String,
    what: String,
    log_tail: String,
}

/// Handle to a child process. Dropping it kills the process.
#[derive(Debug)]
pub struct Process {
    /// Name used in messages.
    pub name: String,
    /// Listen address.
    pub address: SocketAddr,
    /// Operating system process id.
    pub id: u32,
    child: Child,
    stdin: Option<ChildStdin>,
    log_file: PathBuf,
    is_killed: bool,
}

impl Process {
    /// Spawns the current executable with a hidden subcommand and waits for its address. The child's stderr
    /// goes to a file in `log_dir`.
    pub async fn start(name: &str, args: Vec<OsString>, log_dir: &Path) -> Result<Self, ProcessError> {
        Self::start_with(name, args, &[], log_dir).await
    }

    /// Like [`start`](Self::start), but also sets environment variables, which, unlike arguments, are hidden
    /// from other users.
    pub async fn start_with(
        name: &str,
        args: Vec<OsString>,
        environment: &[(&str, OsString)],
        log_dir: &Path,
    ) -> Result<Self, ProcessError> {
        let log_file = log_dir.join(format!("{}.txt", name.replace(' ', "-")));
        let fail = |what: String| ProcessError {
            name: name.to_owned(),
            what,
            log_tail: last_lines(&log_file),
        };
        let spawn = || {
            let stderr = std::fs::File::options()
                .create(true)
                .append(true)
                .open(&log_file)?;
            Command::new(std::env::current_exe()?)
                .args(&args)
                .envs(environment.iter().map(|(name, value)| (name, value)))
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(stderr)
                .kill_on_drop(true)
                // Use a separate process group, so that Ctrl-C reaches only the driver, which then stops its
                // children.
                .process_group(0)
                .spawn()
        };
        let mut child = spawn().map_err(|error| fail(format!("failed to start: {error}")))?;
        let stdin = child.stdin.take();
        let stdout = child.stdout.take().ok_or_else(|| fail("has no stdout".into()))?;
        let mut line = String::new();
        let mut stdout = BufReader::new(stdout);
        let read = tokio::time::timeout(START_TIMEOUT, stdout.read_line(&mut line)).await;
        match (read, line.trim_end().parse()) {
            (Ok(Ok(_)), Ok(address)) => {
                let id = child.id().unwrap_or_default();
                Ok(Self {
                    name: name.to_owned(),
                    address,
                    id,
                    child,
                    stdin,
                    log_file,
                    is_killed: false,
                })
            }
            (Err(_), _) => Err(fail(format!(
                "did not report an address within {START_TIMEOUT:?}"
            ))),
            // EOF arrives as the process exits, slightly before its exit status is available.
            _ => match tokio::time::timeout(STOP_TIMEOUT, child.wait()).await {
                Ok(Ok(status)) => Err(fail(format!("exited before it was ready: {}", ended(status)))),
                _ => Err(fail(format!(
                    "printed `{}` instead of its address",
                    line.trim_end()
                ))),
            },
        }
    }

    pub async fn send_line(&mut self, line: &str) -> Result<(), ProcessError> {
        let Some(stdin) = self.stdin.as_mut() else {
            return Err(self.error("is already stopped".into()));
        };
        match stdin.write_all(format!("{line}\n").as_bytes()).await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.error(format!("is not reading its stdin: {error}"))),
        }
    }

    /// Sends SIGKILL, which terminates the process without any cleanup.
    pub fn send_kill(&mut self) -> Result<(), ProcessError> {
        self.is_killed = true;
        self.child
            .start_kill()
            .map_err(|error| self.error(format!("could not be killed: {error}")))
    }

    /// Pauses the process with SIGSTOP, as if its host were suspended.
    pub fn pause(&self) -> Result<(), ProcessError> {
        self.signal(Signal::STOP)
    }

    /// Resumes the process with SIGCONT. It can detect the pause only by reading a clock.
    pub fn resume(&self) -> Result<(), ProcessError> {
        self.signal(Signal::CONT)
    }

    fn signal(&self, signal: Signal) -> Result<(), ProcessError> {
        let process = i32::try_from(self.id).ok().and_then(Pid::from_raw);
        let sent = process.map_or(Err(Errno::SRCH), |process| kill_process(process, signal));
        sent.map_err(|error| self.error(format!("could not be signaled: {error}")))
    }

    /// Resolves with an error when the process exits on its own. Never resolves for a process that was
    /// killed.
    pub async fn unexpected_exit(&mut self) -> ProcessError {
        if self.is_killed {
            return std::future::pending().await;
        }
        let status = self.child.wait().await;
        self.error(format!(
            "exited unexpectedly: {}",
            status.map_or_else(|error| error.to_string(), ended)
        ))
    }

    /// Waits until a killed process has exited and released its port.
    pub async fn wait_for_exit(&mut self) -> Result<(), ProcessError> {
        match tokio::time::timeout(STOP_TIMEOUT, self.child.wait()).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(self.error(error.to_string())),
            Err(_) => Err(self.error(format!("is still running {STOP_TIMEOUT:?} after SIGKILL"))),
        }
    }

    /// Closes the process's stdin and waits for a graceful shutdown. A non-zero exit code is an error.
    pub async fn stop(&mut self) -> Result<(), ProcessError> {
        self.stop_with(|status| status.success()).await
    }

    /// Like [`stop`](Self::stop), with the caller's definition of a clean exit.
    pub async fn stop_with(&mut self, is_clean: impl Fn(ExitStatus) -> bool) -> Result<(), ProcessError> {
        self.stdin = None;
        match tokio::time::timeout(STOP_TIMEOUT, self.child.wait()).await {
            Ok(Ok(status)) if is_clean(status) => Ok(()),
            Ok(Ok(status)) => Err(self.error(format!("did not stop cleanly: {}", ended(status)))),
            Ok(Err(error)) => Err(self.error(error.to_string())),
            Err(_) => Err(self.error(format!("did not stop within {STOP_TIMEOUT:?}"))),
        }
    }

    /// Builds an error for this process that includes the tail of its log.
    pub fn error(&self, what: String) -> ProcessError {
        ProcessError {
            name: self.name.clone(),
            what,
            log_tail: last_lines(&self.log_file),
        }
    }
}

fn ended(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "unknown status".to_owned(),
    }
}

fn last_lines(log_file: &Path) -> String {
    let text = std::fs::read(log_file).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<_> = text.lines().collect();
    let shown = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
    let shown: String = shown.iter().map(|line| format!("  | {line}\n")).collect();
    format!(
        "  last lines of {}:\n{}",
        log_file.display(),
        if shown.is_empty() {
            "  | (nothing)\n"
        } else {
            &shown
        }
    )
}

/// Binds a non-blocking listener in a child process. Retries while the address is in use, because the kernel
/// may release a killed process's port with a delay.
pub fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    let begun_at = Instant::now();
    let listener = loop {
        match TcpListener::bind(address) {
            Err(error)
                if error.kind() == std::io::ErrorKind::AddrInUse && begun_at.elapsed() < PORT_TIMEOUT =>
            {
                std::thread::sleep(Duration::from_millis(20));
            }
            bound => break bound?,
        }
    };
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Reports the child's listen address to the driver.
pub fn announce(address: SocketAddr) -> std::io::Result<()> {
    let mut stdout = std::io::stdout();
    writeln!(stdout, "{address}")?;
    stdout.flush()
}

/// Blocks the child until the driver sends a line, and returns that line.
pub fn read_driver_line() -> std::io::Result<String> {
    let mut line = String::new();
    if std::io::stdin().lock().read_line(&mut line)? == 0 {
        return Err(std::io::Error::new(
            std::io::ErrorKind::UnexpectedEof,
            "the driver has exited",
        ));
    }
    Ok(line.trim_end().to_owned())
}

/// Returns a token that is cancelled when the driver closes the child's stdin or exits. If the child then
/// fails to shut down in time, it exits with code 1, since the driver may no longer be there to kill it.
pub fn shutdown_token() -> CancellationToken {
    let token = CancellationToken::new();
    let ended = token.clone();
    std::thread::spawn(move || {
        // Treat a read error like EOF: the pipe has no writer.
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        ended.cancel();
        std::thread::sleep(OWN_STOP_TIMEOUT);
        crate::progress!("shutdown did not complete within {OWN_STOP_TIMEOUT:?}; exiting");
        synod_coordinator::stderr::finish();
        std::process::exit(1);
    });
    token
}

/// Initializes logging for this process. A service logs to stderr, which the driver redirects to a file.
/// `SYNOD_LOG` sets the filter, such as `synod=debug,info`; the default is `info`.
pub fn init_logging(writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static) {
    let from_env = std::env::var("SYNOD_LOG").ok();
    let filter = from_env.and_then(|filter| filter.parse().ok());
    let filter: Targets = filter.unwrap_or_else(|| Targets::new().with_default(tracing::Level::INFO));
    // sqlx logs a malformed line of `~/.pgpass` with its password.
    let filter = filter.with_target("sqlx_postgres::options::pgpass", tracing::Level::ERROR);
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        .with_ansi(false)
        .log_internal_errors(false);
    tracing_subscriber::registry()
        .with(lines.with_filter(filter))
        .init();
}
