//! Automatic retry of whole transactions after transient errors.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tonic::{Code, Status};

use super::error::{CommitError, is_retryable, work_code};
use super::{Committed, Transaction, TransactionOptions};
use crate::error::BoxError;
use crate::error::text::{error_message, impl_debug_as_display};
use crate::random::random_u64;
use crate::session::Participant;

/// Retry limits and backoff for [`retry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryOptions {
    max_attempts: u32,
    initial_backoff: Duration,
    max_backoff: Duration,
    resolve_timeout: Duration,
    transaction: TransactionOptions,
}

impl Default for RetryOptions {
    fn default() -> Self {
        Self {
            max_attempts: 20,
            initial_backoff: Duration::from_millis(20),
            max_backoff: Duration::from_secs(1),
            resolve_timeout: Duration::from_secs(30),
            transaction: TransactionOptions::default(),
        }
    }
}

impl RetryOptions {
    /// Sets the maximum number of attempts, including the first. Defaults to 20, for which the backoff totals
    /// about 7 s: long enough for a called service to restart.
    #[must_use]
    pub fn max_attempts(mut self, count: u32) -> Self {
        self.max_attempts = count;
        self
    }

    /// Sets the initial and the maximum backoff. Defaults to 20 ms and 1 s. Each delay is random, up to a
    /// bound that starts at the initial backoff and doubles with each attempt.
    #[must_use]
    pub fn backoff(mut self, initial_backoff: Duration, max_backoff: Duration) -> Self {
        self.initial_backoff = initial_backoff;
        self.max_backoff = max_backoff;
        self
    }

    /// Sets how long to spend resolving a commit whose response was lost. Defaults to 30 s. Replacing a
    /// crashed leader takes less than a second.
    #[must_use]
    pub fn resolve_timeout(mut self, timeout: Duration) -> Self {
        self.resolve_timeout = timeout;
        self
    }

    /// Sets the options for each attempt's transaction.
    #[must_use]
    pub fn transaction(mut self, options: TransactionOptions) -> Self {
        self.transaction = options;
        self
    }
}

impl_debug_as_display!(RetryError);

/// Error returned by [`retry`].
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum RetryError {
    /// The closure returned a permanent error, or failed on the last attempt. The transaction is aborted.
    #[error("attempt {attempt_count} failed: {}", error_message(.source.as_ref()))]
    Work {
        /// Number of attempts made.
        attempt_count: u32,
        /// The closure's error.
        source: BoxError,
    },
    /// The commit failed permanently or on the last attempt, or is still [in doubt](CommitError::InDoubt). An
    /// in-doubt commit must be resolved before the work runs again.
    #[error("attempt {attempt_count} did not commit: {source}")]
    Commit {
        /// Number of attempts made.
        attempt_count: u32,
        /// The commit error.
        source: CommitError,
    },
}

/// Enables `?` in a gRPC method that begins a transaction. An application error keeps its code and message.
/// `ABORTED` and `UNAVAILABLE` mean that nothing was committed and the caller may retry. `UNKNOWN` means that
/// the transaction may have committed.
impl From<RetryError> for Status {
    fn from(error: RetryError) -> Self {
        let source = match error {
            RetryError::Work { source, .. } => {
                return Self::new(work_code(source.as_ref()), error_message(source.as_ref()));
            }
            RetryError::Commit { source, .. } => source,
        };
        let code = match &source {
            CommitError::InDoubt(_) | CommitError::Unknown { .. } | CommitError::Mismatch { .. } => {
                Code::Unknown
            }
            _ if source.is_retryable() => Code::Aborted,
            _ => Code::FailedPrecondition,
        };
        Self::new(code, source.to_string())
    }
}

/// Runs `work` in a new transaction and commits it, retrying after conflicts and outages.
///
/// Each attempt has a new gtid. An attempt is retried if [`CommitError::is_retryable`] returns `true`, or if
/// the error's source chain contains an `ABORTED` or `UNAVAILABLE` status or a broken connection. Application
/// errors are not retried. Attempts are separated by exponential backoff with jitter, so that conflicting
/// transactions do not collide again.
///
/// If the response to a commit is lost, the outcome is [resolved](crate::InDoubt::resolve) for up to
/// [`resolve_timeout`](RetryOptions::resolve_timeout). The work runs again only if the transaction is known
/// to have aborted.
///
/// `work` is called once per attempt. Write `async |txn| {..}` to borrow values, or
/// `|txn| { let mine = mine.clone(); async move {..} }` to own them. `work` does not commit; `retry` does.
///
/// # Errors
/// See [`RetryError`].
pub async fn retry<T, F, Fut>(
    participant: &Participant,
    options: RetryOptions,
    mut work: F,
) -> Result<(T, Committed), RetryError>
where
    F: FnMut(Arc<Transaction>) -> Fut,
    Fut: Future<Output = Result<T, BoxError>>,
{
    let mut attempt_count = 1;
    loop {
        let txn = Arc::new(participant.begin_with(options.transaction));
        let (error, is_retryable) = match work(txn.clone()).await {
            Ok(value) => match commit_and_resolve(&txn, options.resolve_timeout).await {
                Ok(committed) => return Ok((value, committed)),
                Err(source) => {
                    let is_retryable = source.is_retryable();
                    let error = RetryError::Commit {
                        attempt_count,
                        source,
                    };
                    (error, is_retryable)
                }
            },
            Err(source) => {
                // Abort first, because the next attempt would block on this one's locks.
                let reason = error_message(source.as_ref());
                let aborted = txn.abort_by_ref(&reason).await;
                tracing::debug!(gtid = %txn.gtid(), attempt_count, %reason, ?aborted, "an attempt failed");
                let is_retryable = is_retryable(source.as_ref());
                let error = RetryError::Work {
                    attempt_count,
                    source,
                };
                (error, is_retryable)
            }
        };
        if !is_retryable || attempt_count >= options.max_attempts {
            return Err(error);
        }
        tokio::time::sleep(backoff_delay(options, attempt_count)).await;
        attempt_count += 1;
    }
}

/// Commits, and resolves the outcome if the response is lost.
async fn commit_and_resolve(txn: &Transaction, resolve_timeout: Duration) -> Result<Committed, CommitError> {
    let in_doubt = match txn.commit_by_ref().await {
        Err(CommitError::InDoubt(in_doubt)) => in_doubt,
        result => return result,
    };
    let resolved = tokio::time::timeout(resolve_timeout, in_doubt.resolve()).await;
    resolved.unwrap_or(Err(CommitError::InDoubt(in_doubt)))
}

fn backoff_delay(options: RetryOptions, attempt_count: u32) -> Duration {
    let bound = options
        .initial_backoff
        .saturating_mul(1 << (attempt_count - 1).min(16))
        .min(options.max_backoff);
    let micros = u64::try_from(bound.as_micros()).unwrap_or(u64::MAX).max(1);
    Duration::from_micros(random_u64() % micros)
}
