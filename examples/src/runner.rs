//! Startup and exit code shared by the examples: the working directory, the final report and the exit status.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde::Serialize;
use synod::BoxError;
use synod_coordinator::stderr;
use synod_proto::secrets;
use tempfile::TempDir;

use crate::process;

/// Error returned when the working directory cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// The directory contains files, which are never overwritten.
    #[error("--keep {0}: the directory must be new or empty")]
    NotEmpty(String),
    /// A file system operation failed.
    #[error("{0}: {1}")]
    Io(String, #[source] std::io::Error),
}

/// Working directory of a run. A temporary directory is deleted on drop.
#[derive(Debug)]
pub struct RunDirectory {
    /// Directory for databases and replica data.
    pub data: PathBuf,
    /// Directory with one log file per process.
    pub log_dir: PathBuf,
    _temporary: Option<TempDir>,
}

impl RunDirectory {
    /// Uses the `--keep` directory, or else a temporary directory prefixed with the example's name, and
    /// directs this process's log output to the file `log_name` in it.
    pub fn choose(example: &str, keep: Option<&Path>, log_name: &str) -> Result<Self, DirectoryError> {
        let io_error = |path: &Path, error| DirectoryError::Io(path.display().to_string(), error);
        let (data, temporary) = match keep {
            Some(data) => {
                std::fs::create_dir_all(data).map_err(|error| io_error(data, error))?;
                let mut files = std::fs::read_dir(data).map_err(|error| io_error(data, error))?;
                if files.next().is_some() {
                    return Err(DirectoryError::NotEmpty(data.display().to_string()));
                }
                (
                    std::path::absolute(data).map_err(|error| io_error(data, error))?,
                    None,
                )
            }
            None => {
                let temporary = tempfile::Builder::new()
                    .prefix(&format!("{example}-"))
                    .tempdir()
                    .map_err(|error| io_error(&std::env::temp_dir(), error))?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };
        let log_dir = data.join("logs");
        std::fs::create_dir(&log_dir).map_err(|error| io_error(&log_dir, error))?;
        let log_file = log_dir.join(log_name);
        process::init_logging(std::fs::File::create(&log_file).map_err(|error| io_error(&log_file, error))?);
        Ok(Self {
            data,
            log_dir,
            _temporary: temporary,
        })
    }
}

/// Results of a run, printable as text or JSON.
pub trait ExampleReport: Serialize {
    /// Returns whether all checks passed.
    fn is_consistent(&self) -> bool;

    /// Formats the statistics as lines of text.
    fn stats(&self) -> String;

    /// Returns the property that a successful run demonstrates.
    fn verdict(&self) -> &'static str;

    /// Returns the failed checks.
    fn problems(&self) -> &[String];
}

/// Parses the command line of an example that takes database URLs. Warns about a password in it, and omits it
/// from a usage error.
#[must_use]
pub fn parse_arguments<P: clap::Parser>() -> P {
    if let Some(warning) = secrets::command_line_warning() {
        eprintln!("warning: {warning}");
    }
    P::try_parse().unwrap_or_else(|error| {
        if !error.use_stderr() {
            error.exit();
        }
        eprint!("{}", secrets::redact_arguments(&error.render().to_string()));
        std::process::exit(error.exit_code())
    })
}

/// Runs an example and prints its report, which is the only output on stdout. Returns whether all checks
/// passed.
pub fn drive<R: ExampleReport>(
    is_json: bool,
    run: impl Future<Output = Result<R, BoxError>>,
) -> Result<bool, BoxError> {
    let report = tokio::runtime::Runtime::new()?.block_on(run)?;
    // Flush the progress lines first, so that the report follows them.
    stderr::finish();
    let mut out = std::io::stdout();
    if is_json {
        writeln!(out, "{}", serde_json::to_string_pretty(&report)?)?;
        return Ok(report.is_consistent());
    }
    writeln!(out, "{}", report.stats())?;
    match report.problems() {
        [] => writeln!(out, "all checks passed: {}", report.verdict())?,
        problems => problems
            .iter()
            .try_for_each(|problem| writeln!(out, "FAILED: {problem}"))?,
    }
    Ok(report.is_consistent())
}

/// Converts a child process's result for [`exit`]. An error goes to stderr, which is the child's log, and the
/// driver prints the tail of that log.
pub fn child_result(result: Result<(), Box<dyn std::error::Error>>) -> Result<bool, BoxError> {
    result.map(|()| true).map_err(|error| error.to_string().into())
}

/// Returns the exit code, which is 0 only if all checks passed.
pub fn exit(result: Result<bool, BoxError>) -> ExitCode {
    let _finish = stderr::FlushGuard;
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            crate::progress!("error: {error}");
            ExitCode::FAILURE
        }
    }
}
