//! The exit codes of `synod`.

use crate::config::ConfigError;
use std::io;
use std::process::ExitCode;
use synod_coordinator::log::LogError;
use synod_coordinator::server::RunError;
use synod_tls::TlsError;

/// Process exit code. The numbers are stable, since scripts rely on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ExitKind {
    /// 0: the command succeeded and its result is positive.
    Success = 0,
    /// 1: the command failed or its result is negative: there is no leader, the outcome differs from the
    /// requested one, a request or a certificate was rejected, or a data directory is corrupt.
    Failed = 1,
    /// 2: invalid command line.
    Usage = 2,
    /// 3: the configuration, a TLS file or the data directory is invalid, or the directory belongs to another
    /// replica, cluster or replica set. Nothing was started.
    Configuration = 3,
    /// 4: the listen address is in use or is not local.
    Address = 4,
    /// 5: a write to the replicated log, or to the console's history, failed. The replica stopped acknowledging and
    /// exited. Check the disk before restarting it.
    Storage = 5,
    /// 6: no replica, leader or service was reachable before the timeout.
    Unreachable = 6,
    /// 7: no outcome is available: the transaction is undecided, or its record has expired.
    NoOutcome = 7,
    /// 120: `synod lock` or `synod elect` lost the lock and terminated the command. Any other code comes from
    /// the command itself, or from a failure before it started.
    LockLost = 120,
    /// 121: the lock was not acquired in time, and the command was not run.
    LockTaken = 121,
}

impl From<ExitKind> for ExitCode {
    fn from(exit: ExitKind) -> Self {
        Self::from(exit as u8)
    }
}

/// Error returned by a subcommand: an exit code and an actionable message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CliError {
    pub(super) exit: ExitKind,
    pub(super) message: String,
}

impl CliError {
    pub(super) fn new(exit: ExitKind, text: impl Into<String>) -> Self {
        Self {
            exit,
            message: text.into(),
        }
    }
}

impl From<ConfigError> for CliError {
    fn from(error: ConfigError) -> Self {
        Self::new(ExitKind::Configuration, error.to_string())
    }
}

impl From<TlsError> for CliError {
    fn from(error: TlsError) -> Self {
        Self::new(ExitKind::Configuration, error.to_string())
    }
}

impl From<RunError> for CliError {
    fn from(error: RunError) -> Self {
        let exit = match &error {
            RunError::Log(LogError::Full { .. } | LogError::Io { .. }) => ExitKind::Storage,
            RunError::DataDir(..) | RunError::Log(_) => ExitKind::Configuration,
            RunError::Server(_) | RunError::Thread(_) | RunError::Random(_) => ExitKind::Failed,
            RunError::Storage(_) | RunError::Read(_) => ExitKind::Storage,
        };
        Self::new(exit, error.to_string())
    }
}

pub(super) fn cannot_listen(address: &str, error: &io::Error) -> CliError {
    let advice = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "another process is listening there; stop it or choose another port (`listen` or `metrics_listen`; \
             in `synod dev`, `--ports` for the replicas and `--listen` for the agent)"
        }
        io::ErrorKind::AddrNotAvailable => {
            "the address is not local to this machine; choose a local address or 0.0.0.0"
        }
        _ => "check the address",
    };
    CliError::new(
        ExitKind::Address,
        format!("cannot listen on {address}: {error}; {advice}"),
    )
}
