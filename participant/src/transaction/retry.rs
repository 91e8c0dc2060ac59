//! Running a whole transaction again, where that may help.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tonic::{Code, Status};

use super::error::{CommitError, is_retryable, work_code};
use super::{Committed, Transaction, TransactionOptions};
use crate::error::BoxError;
use crate::error::text::{debug_for_people, reason_of};
use crate::random::random_u64;
use crate::session::Participant;

/// How often and how long [`retry`] tries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryOptions {
    attempt_count_max: u32,
    pause: Duration,
    pause_max: Duration,
    resolve_timeout: Duration,
    transaction: TransactionOptions,
}

impl Default for RetryOptions {
    fn default() -> Self {
        Self {
            attempt_count_max: 20,
            pause: Duration::from_millis(20),
            pause_max: Duration::from_secs(1),
            resolve_timeout: Duration::from_secs(30),
            transaction: TransactionOptions::default(),
        }
    }
}

impl RetryOptions {
    /// The most attempts, the first one included; 20 by default. Their pauses take some seven seconds in all, in which
    /// a called service may restart.
    #[must_use]
    pub fn attempt_count_max(mut self, count: u32) -> Self {
        self.attempt_count_max = count;
        self
    }

    /// The longest pause before the second attempt, which is doubled for each further one, and the longest pause of all; 20 ms and 1 s by
    /// default.
    #[must_use]
    pub fn pauses(mut self, pause: Duration, pause_max: Duration) -> Self {
        self.pause = pause;
        self.pause_max = pause_max;
        self
    }

    /// How long the log is asked for the outcome of a commit whose answer was lost; 30 s by default. A dead leader is
    /// replaced in less than a second.
    #[must_use]
    pub fn resolve_timeout(mut self, timeout: Duration) -> Self {
        self.resolve_timeout = timeout;
        self
    }

    /// The options of each transaction.
    #[must_use]
    pub fn transaction(mut self, options: TransactionOptions) -> Self {
        self.transaction = options;
        self
    }
}

debug_for_people!(RetryError);

/// [`retry`] gave up.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum RetryError {
    /// The closure returned an error that another attempt would meet again, or the last attempt has failed. The transaction is aborted.
    #[error("attempt {attempt_count} failed: {}", reason_of(.source.as_ref()))]
    Work {
        /// How many attempts were made.
        attempt_count: u32,
        /// The closure's error.
        source: BoxError,
    },
    /// The commit was refused for good, or by the last attempt; or it is still [in doubt](CommitError::InDoubt), and then the work must not
    /// run again before that is resolved.
    #[error("attempt {attempt_count} did not commit: {source}")]
    Commit {
        /// How many attempts were made.
        attempt_count: u32,
        /// The commit's error.
        source: CommitError,
    },
}

/// For `?` in a gRPC method that begins a transaction. A refusal keeps its code and its words. `ABORTED` and
/// `UNAVAILABLE` say that nothing took effect, and that the caller may try again. `UNKNOWN` says that the transaction may
/// have committed.
impl From<RetryError> for Status {
    fn from(error: RetryError) -> Self {
        let source = match error {
            RetryError::Work { source, .. } => {
                return Self::new(work_code(source.as_ref()), reason_of(source.as_ref()));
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

/// Runs `work` under a new transaction and commits it. After a conflict or an outage it does so again, with a new gtid
/// each time: if [`CommitError::is_retryable`] says so, or if the error's chain has a status `ABORTED` or `UNAVAILABLE`
/// or a broken connection. A refusal by the business is not tried again. The pause between two attempts is random, up
/// to a bound that doubles, so that conflicting transactions do not meet again.
///
/// If the answer to a commit is lost, the log is [asked](crate::InDoubt::resolve) for it, for as long as
/// [`resolve_timeout`](RetryOptions::resolve_timeout) says. The work runs again only after the answer *aborted*.
///
/// `work` is called once per attempt: `async |txn| {..}` with borrowed values, or `|txn| { let mine = mine.clone();
/// async move {..} }` with owned ones. It does not commit; `retry` does.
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
            Ok(value) => match decide(&txn, options.resolve_timeout).await {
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
                // The next attempt would wait for this one's locks, so they are released first.
                let reason = reason_of(source.as_ref());
                let told = txn.abort_shared(&reason).await;
                tracing::debug!(gtid = %txn.gtid(), attempt_count, %reason, ?told, "an attempt failed");
                let is_retryable = is_retryable(source.as_ref());
                let error = RetryError::Work {
                    attempt_count,
                    source,
                };
                (error, is_retryable)
            }
        };
        if !is_retryable || attempt_count >= options.attempt_count_max {
            return Err(error);
        }
        tokio::time::sleep(jittered(options, attempt_count)).await;
        attempt_count += 1;
    }
}

/// Commits, and asks for the outcome if the answer is lost.
async fn decide(txn: &Transaction, resolve_timeout: Duration) -> Result<Committed, CommitError> {
    let in_doubt = match txn.commit_shared().await {
        Err(CommitError::InDoubt(in_doubt)) => in_doubt,
        answer => return answer,
    };
    let resolved = tokio::time::timeout(resolve_timeout, in_doubt.resolve()).await;
    resolved.unwrap_or(Err(CommitError::InDoubt(in_doubt)))
}

fn jittered(options: RetryOptions, attempt_count: u32) -> Duration {
    let bound = options
        .pause
        .saturating_mul(1 << (attempt_count - 1).min(16))
        .min(options.pause_max);
    let micros = u64::try_from(bound.as_micros()).unwrap_or(u64::MAX).max(1);
    Duration::from_micros(random_u64() % micros)
}
