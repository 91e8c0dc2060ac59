//! Records the counters and histograms that the module `metrics` exports. Without the feature `prometheus`, the
//! recorder has no state and reads no clock.

#[cfg(not(feature = "prometheus"))]
mod disabled;
#[cfg(feature = "prometheus")]
mod enabled;

#[cfg(not(feature = "prometheus"))]
pub(crate) use disabled::{MetricsRecorder, Timer};
#[cfg(feature = "prometheus")]
pub(crate) use enabled::{MetricsRecorder, Timer};

/// How a transaction ended for its initiator. Each transaction is counted once.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AttemptResult {
    Committed,
    /// Aborted or dropped without a call to `commit`.
    Aborted,
    /// The commit returned an error, and the transaction has no effect.
    CommitFailed,
    /// The commit returned an error, and the transaction may have committed.
    InDoubt,
}

/// Why an after-commit hook has not completed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum HookFailure {
    /// Its branch was not seen to commit or roll back in time.
    Expired,
    Failed,
}
