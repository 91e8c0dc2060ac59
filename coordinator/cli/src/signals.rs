//! The signals that end a subcommand: SIGTERM, SIGINT and SIGHUP.

use crate::exit::{CliError, ExitKind};
use futures::stream::{self, BoxStream, SelectAll, StreamExt as _};
use rustix::process::Signal;
use std::future::pending;
use std::process::{self, ExitCode};
use synod_coordinator::stderr;
use tokio::signal::unix::{self, SignalKind};
use tokio_util::sync::CancellationToken;

/// Listeners for the termination signals. One that the process inherited as ignored, for example from `nohup`, gets
/// no handler, so that it stays ignored here and in child processes.
pub(crate) struct TerminationSignals(SelectAll<BoxStream<'static, Signal>>);

impl TerminationSignals {
    pub(crate) fn listen() -> Result<Self, CliError> {
        Self::listen_for(&[Signal::TERM, Signal::INT, Signal::HUP])
    }

    fn listen_for(signals: &[Signal]) -> Result<Self, CliError> {
        let mut listeners = SelectAll::new();
        for &signal in signals {
            if !is_ignored(signal) {
                let mut listener = listen(signal)?;
                let received = stream::poll_fn(move |cx| listener.poll_recv(cx));
                listeners.push(received.map(move |()| signal).boxed());
            }
        }
        Ok(Self(listeners))
    }

    /// Waits for the next signal. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Signal {
        match self.0.next().await {
            Some(signal) => signal,
            None => pending().await,
        }
    }
}

/// Starts a graceful shutdown at the first termination signal. A second one exits immediately, which is safe for
/// the replicated log.
pub(crate) fn shut_down_on_signal(shutdown: CancellationToken) -> Result<(), CliError> {
    shut_down_on(TerminationSignals::listen()?, shutdown);
    Ok(())
}

/// Like [`shut_down_on_signal`], for a process that reloads its configuration at SIGHUP. Returns the listener for that.
pub(crate) fn reload_on_hangup(shutdown: CancellationToken) -> Result<unix::Signal, CliError> {
    shut_down_on(
        TerminationSignals::listen_for(&[Signal::TERM, Signal::INT])?,
        shutdown,
    );
    listen(Signal::HUP)
}

fn shut_down_on(mut signals: TerminationSignals, shutdown: CancellationToken) {
    tokio::spawn(async move {
        signals.next().await;
        tracing::info!("shutting down");
        shutdown.cancel();
        // When a terminal closes, both the shell and the kernel send SIGHUP.
        while signals.next().await == Signal::HUP {}
        stderr::finish();
        process::exit(i32::from(ExitKind::Failed as u8));
    });
}

/// Installs a handler for a signal, even if it is ignored.
pub(crate) fn listen(signal: Signal) -> Result<unix::Signal, CliError> {
    unix::signal(SignalKind::from_raw(signal.as_raw())).map_err(|error| {
        CliError::new(
            ExitKind::Failed,
            format!("cannot install signal handlers: {error}"),
        )
    })
}

/// Returns the exit code that a shell reports for this signal.
pub(crate) fn signal_exit_code(signal: i32) -> ExitCode {
    u8::try_from(128 + signal).unwrap_or(1).into()
}

/// Reads the disposition from `/proc`, since `sigaction` needs unsafe code. Where that is unavailable, SIGHUP
/// counts as ignored, which leaves it as inherited.
fn is_ignored(signal: Signal) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok());
    mask.map_or(signal == Signal::HUP, |mask| {
        mask & (1 << (signal.as_raw() - 1)) != 0
    })
}
