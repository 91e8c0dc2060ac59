//! Automatic retry of whole transactions after transient errors.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::verdict::{Retry, safe_status};
use synod_proto::ids::Gtid;
use synod_proto::text::redact_urls;
use tokio::time::Instant;
use tracing::Instrument as _;

use super::outcome::RetryOutcome;
use super::report::EarlierAttempts;
use super::{Committed, Error, Transaction, TransactionOptions, WorkFailure};
use crate::error::text::error_message;
use crate::error::{AsError, http_status, is_retryable};
use crate::random::random_u64;
use crate::session::Participant;
use crate::trace::RetrySpan;

/// Time for which an abort is awaited even after the timeout, so that other services' rows are
/// normally free when the error is returned.
pub(crate) const MIN_ABORT_WAIT: Duration = Duration::from_secs(1);

pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const DEFAULT_RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_MAX_ATTEMPTS: u32 = 20;
const DEFAULT_BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// The defaults once an attempt has run a step. Each attempt repeats the try, such as the authorization of a card, and
/// the previous one's cancel needs time.
pub(crate) const MAX_ATTEMPTS_AFTER_STEP: u32 = 3;
pub(crate) const MIN_DELAY_AFTER_STEP: Duration = Duration::from_secs(1);

/// Added to the delay after an overloaded pool has refused an attempt. Its queue is about this long.
const DELAY_AFTER_OVERLOAD: Duration = Duration::from_secs(1);

/// Retry limits and backoff for [`Participant::transaction_with`].
#[derive(Clone, Copy, Debug)]
pub struct RetryOptions {
    max_attempts: Option<u32>,
    timeout: Duration,
    /// The initial and the maximum backoff.
    backoff: Option<(Duration, Duration)>,
    resolve_timeout: Duration,
    retry_if: fn(&(dyn std::error::Error + 'static), bool) -> bool,
    transaction: TransactionOptions,
}

impl Default for RetryOptions {
    fn default() -> Self {
        Self {
            max_attempts: None,
            timeout: DEFAULT_TIMEOUT,
            backoff: None,
            resolve_timeout: DEFAULT_RESOLVE_TIMEOUT,
            retry_if: |_, is_retryable| is_retryable,
            transaction: TransactionOptions::default(),
        }
    }
}

impl RetryOptions {
    /// Sets the maximum number of attempts, including the first. Defaults to 20, for which the backoff totals
    /// about 7 s: long enough for a called service to restart. Once an attempt has run a [step](crate::steps), the
    /// default is 3.
    #[must_use]
    pub fn max_attempts(mut self, count: u32) -> Self {
        self.max_attempts = Some(count);
        self
    }

    /// Sets the time for all attempts together. Defaults to 60 s. No attempt starts after it, and each
    /// attempt's [deadline](TransactionOptions::deadline) is shortened to end with it.
    ///
    /// It does not interrupt a commit, whose result is still committed, aborted or in doubt. That can take
    /// another [`outcome_timeout`](crate::ParticipantBuilder::outcome_timeout) and
    /// [`resolve_timeout`](Self::resolve_timeout).
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the initial and the maximum backoff. Defaults to 20 ms and 1 s. Each delay is random, up to a
    /// bound that starts at the initial backoff and doubles with each attempt. Unless this is set, each delay is
    /// 1 s longer once an attempt has run a [step](crate::steps).
    #[must_use]
    pub fn backoff(mut self, initial_backoff: Duration, max_backoff: Duration) -> Self {
        self.backoff = Some((initial_backoff, max_backoff));
        self
    }

    /// Sets how long to spend resolving a commit whose response was lost. Defaults to 30 s. Replacing a
    /// crashed leader takes less than a second.
    #[must_use]
    pub fn resolve_timeout(mut self, timeout: Duration) -> Self {
        self.resolve_timeout = timeout;
        self
    }

    /// Overrides which errors are retried. `decide` gets an attempt's error, and whether it would be retried by default.
    /// It is not asked about a transaction that may have committed, or that has overlapping branches.
    ///
    /// ```
    /// #[derive(Debug, thiserror::Error)]
    /// enum AppError {
    ///     #[error("the price changed")]
    ///     PriceChanged,
    ///     #[error(transparent)]
    ///     Transaction(#[from] synod::Error),
    /// }
    ///
    /// let options = synod::RetryOptions::default()
    ///     .retry_if(|error, by_default| by_default || matches!(error.downcast_ref(), Some(AppError::PriceChanged)));
    /// ```
    ///
    /// It does not affect [`http_status`], which sees only the error.
    #[must_use]
    pub fn retry_if(mut self, decide: fn(&(dyn std::error::Error + 'static), bool) -> bool) -> Self {
        self.retry_if = decide;
        self
    }

    /// Sets the options for each attempt's transaction. A deadline above 60 s also needs a longer
    /// [`timeout`](Self::timeout).
    #[must_use]
    pub fn transaction(mut self, options: TransactionOptions) -> Self {
        self.transaction = options;
        self
    }
}

impl From<TransactionOptions> for RetryOptions {
    fn from(options: TransactionOptions) -> Self {
        Self::default().transaction(options)
    }
}

impl Participant {
    /// Runs `work` in a new transaction and commits it, retrying after conflicts and outages. Returns the work's value,
    /// or the last attempt's error.
    ///
    /// ```
    /// use synod::stores::redb::RedbDatabase;
    /// use synod::{Attached, BoxError, Participant};
    ///
    /// async fn rename(participant: &Participant, users: &Attached<RedbDatabase>, name: &str) -> Result<(), BoxError> {
    ///     participant.transaction(async |txn| {
    ///         let mut tx = txn.begin(users).await?;
    ///         tx.put("users", "user-1", name).await?;
    ///         tx.end();
    ///         Ok(())
    ///     }).await
    /// }
    /// ```
    ///
    /// `work` is called once per attempt, with a new gtid, and does not commit. It borrows what it uses by shared
    /// reference, so it is not a `move` closure; to spawn it, move the values into the task instead. Each attempt
    /// inherits the [labels](Transaction::label) of the previous one, and `synod txn get` shows them all.
    ///
    /// # Retries
    /// An attempt is retried if its error [is retryable](crate::is_retryable), or if the first call, branch or step that
    /// failed in it did so because of a conflict or an outage, unless the error is [`Error::Invalid`].
    /// [`RetryOptions::retry_if`] overrides that. Attempts are
    /// separated by exponential backoff with jitter, so that conflicting transactions do not collide again. They end
    /// after [`max_attempts`](RetryOptions::max_attempts) or the [`timeout`](RetryOptions::timeout).
    ///
    /// Every attempt runs its [steps](crate::steps) again. So once one has run a step, here or in a called service,
    /// the default is at most 3 attempts, at least 1 s apart. A called service reports its steps with its votes, so a
    /// request that was sent and returned none, for example because of a gateway's error page, counts as a step.
    ///
    /// If an [overloaded](crate::resource::ResourceError::Overloaded) pool has refused the attempt, the delay is 1 s longer.
    /// After a burst of 100, a process makes only one such retry for every ten commits.
    ///
    /// If the response to a commit is lost, the outcome is [resolved](crate::InDoubt::resolve) for up to
    /// [`resolve_timeout`](RetryOptions::resolve_timeout). The work runs again only if the transaction is known
    /// to have aborted.
    ///
    /// # Cancellation
    /// If this future is dropped, for example by a timeout, the transaction may commit nevertheless. To find out, have the
    /// work keep a clone of its argument, and read its [`outcome`](crate::TransactionHandle::outcome), which covers all
    /// attempts. The transaction aborts if its commit has not begun.
    ///
    /// # Errors
    /// Returns the work's error unchanged, or an [`Error`] from the commit or the deadline, converted with `From`.
    /// [`Error::Overlap`] replaces any error of the work. So does [`Error::Deadlock`], unless that error reports an unknown outcome.
    /// If a step may have run, a conflict, an outage or an expired deadline is replaced by [`Error::AfterStep`].
    /// [`Error::InDoubt`] must be resolved before the work runs again. The type can be an enum that derives
    /// `thiserror::Error`, `anyhow::Error`, [`BoxError`](crate::BoxError) or [`Error`] itself.
    ///
    /// The work is cancelled with [`Error::Invalid`] if it uses a database's pool, other than in [`outside`](crate::outside).
    ///
    /// The error's message goes to the transaction's timeline, where operators can read it. URLs keep only their hosts there,
    /// and a database's error only its code, table and constraint.
    pub async fn transaction<T, E, M, Fut>(&self, work: impl FnMut(Arc<Transaction>) -> Fut) -> Result<T, E>
    where
        // With `AsyncFnMut`, Rust 1.95 cannot prove that the future is `Send` if the work captures a reference.
        Fut: Future<Output = Result<T, E>>,
        E: From<Error> + AsError<M>,
    {
        Ok(self.transaction_with(RetryOptions::default(), work).await?.0)
    }

    /// Like [`transaction`](Self::transaction), but takes [`RetryOptions`] or [`TransactionOptions`], and also returns
    /// the committed transaction.
    ///
    /// # Errors
    /// Same as `transaction`.
    pub async fn transaction_with<T, E, M, Fut>(
        &self,
        options: impl Into<RetryOptions>,
        mut work: impl FnMut(Arc<Transaction>) -> Fut,
    ) -> Result<(T, Committed), E>
    where
        Fut: Future<Output = Result<T, E>>,
        E: From<Error> + AsError<M>,
    {
        let options = options.into();
        options.transaction.validate()?;
        let mut attempt_count = 1;
        let mut has_run_step = false;
        let mut earlier = EarlierAttempts::default();
        let began_at = Instant::now();
        let remaining = || options.timeout.saturating_sub(began_at.elapsed());
        let mut span = RetrySpan::start();
        let outcome = RetryOutcome::default();
        loop {
            let attempt_options = options.transaction.limit_deadline(remaining());
            let txn = Arc::new(self.begin_without_span(attempt_options, outcome.start_attempt()));
            let _abort_on_drop = AttemptGuard(&txn);
            txn.scope().state().recorder.follow(earlier);
            let attempt = span.start_attempt(txn.scope().span(), txn.gtid(), attempt_count);
            let working = attempt.in_scope(|| work(txn.clone())).instrument(attempt.clone());
            let worked = txn.scope().run(working).await;
            let (error, verdict) = match worked.unwrap_or_else(|interrupted| Err(interrupted.into())) {
                Ok(value) => match commit_and_resolve(&txn, options.resolve_timeout)
                    .instrument(attempt)
                    .await
                {
                    Ok(committed) => {
                        let committed = committed.wait_until_visible().await;
                        span.succeed(txn.scope().span());
                        return Ok((value, committed));
                    }
                    Err(error) => {
                        // Judged before the conversion, which may lose the error.
                        let verdict = txn.scope().judge(WorkFailure::of(&error).result);
                        (error.into(), verdict)
                    }
                },
                Err(error) => {
                    txn.scope().on_work_ended();
                    let verdict = txn.scope().judge(WorkFailure::of(error.as_error()).result);
                    let error = txn.scope().error_for(&verdict).map_or(error, E::from);
                    // Abort first, because the next attempt would block on this one's locks.
                    let reason = redact_urls(&error_message(error.as_error()));
                    // After a timeout, the abort continues in the background.
                    let wait = remaining().max(MIN_ABORT_WAIT);
                    let aborted = tokio::time::timeout(wait, txn.abort_by_ref(&reason)).await;
                    tracing::debug!(gtid = %txn.gtid(), attempt_count, %reason, ?aborted, "an attempt failed");
                    (error, verdict)
                }
            };
            span.fail(
                txn.scope().span(),
                &fmt::from_fn(|f| f.write_str(&error_message(error.as_error()))),
            );
            let is_retryable = verdict.retry != Retry::Forbidden
                && (options.retry_if)(error.as_error(), verdict.retry.is_advised());
            has_run_step |= verdict.may_have_run_step;
            let mut delay = next_delay(options, attempt_count, has_run_step).filter(|_| is_retryable);
            if verdict.retry == Retry::AfterOverload {
                delay = delay.and_then(|delay| self.delay_after_overload(delay));
            }
            let delay = delay.filter(|&delay| delay < remaining());
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            if delay.is_none() || remaining().is_zero() {
                return Err(if has_run_step {
                    after_step(txn.gtid(), error)
                } else {
                    error
                });
            }
            attempt_count += 1;
            earlier = txn.scope().for_next_attempt();
        }
    }

    /// Lengthens the delay after an attempt that a pool has refused. Returns `None` if the retry budget is used up.
    pub(crate) fn delay_after_overload(&self, delay: Duration) -> Option<Duration> {
        let is_allowed = self.session().retry_budget().try_spend();
        is_allowed.then(|| delay.saturating_add(DELAY_AFTER_OVERLOAD))
    }
}

impl Transaction {
    /// Commits an attempt that its caller repeats, and resolves the outcome if the response is lost. It waits for no database.
    pub(crate) async fn commit_and_resolve(&self) -> Result<(), Error> {
        let span = self.scope().span();
        let committed = commit_and_resolve(self, DEFAULT_RESOLVE_TIMEOUT).await;
        committed.inspect_err(|error| span.fail(error))?;
        span.succeed();
        Ok(())
    }
}

/// Aborts an attempt whose future is dropped during the work. The transaction's own `Drop` would not, because the work may
/// have kept a clone of it.
struct AttemptGuard<'a>(&'a Transaction);

impl Drop for AttemptGuard<'_> {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

/// Replaces an error whose status would make a proxy run the steps again.
fn after_step<E: From<Error> + AsError<M>, M>(gtid: Gtid, error: E) -> E {
    let status = http_status(&error).as_u16();
    if safe_status(status, true) == status {
        return error;
    }
    E::from(Error::AfterStep {
        gtid,
        message: error_message(error.as_error()),
        is_retryable: is_retryable(&error),
    })
}

/// Commits, and resolves the outcome if the response is lost.
async fn commit_and_resolve(txn: &Transaction, resolve_timeout: Duration) -> Result<Committed, Error> {
    let in_doubt = match txn.decide().await {
        Err(Error::InDoubt(in_doubt)) if !in_doubt.is_caused_by_test() => in_doubt,
        result => return result,
    };
    let resolved = tokio::time::timeout(resolve_timeout, in_doubt.decide()).await;
    resolved.unwrap_or(Err(Error::InDoubt(in_doubt)))
}

/// Returns the delay before the next attempt, or `None` if this was the last.
pub(crate) fn next_delay(options: RetryOptions, attempt_count: u32, has_run_step: bool) -> Option<Duration> {
    let (max_attempts, min_delay) = match has_run_step {
        true => (MAX_ATTEMPTS_AFTER_STEP, MIN_DELAY_AFTER_STEP),
        false => (DEFAULT_MAX_ATTEMPTS, Duration::ZERO),
    };
    let (min_delay, (initial_backoff, max_backoff)) = match options.backoff {
        Some(backoff) => (Duration::ZERO, backoff),
        None => (min_delay, DEFAULT_BACKOFF),
    };
    let bound = initial_backoff
        .saturating_mul(1 << (attempt_count - 1).min(16))
        .min(max_backoff);
    let micros = u64::try_from(bound.as_micros()).unwrap_or(u64::MAX).max(1);
    let delay = min_delay + Duration::from_micros(random_u64() % micros);
    (attempt_count < options.max_attempts.unwrap_or(max_attempts)).then_some(delay)
}
