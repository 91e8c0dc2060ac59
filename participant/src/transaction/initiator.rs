//! The initiator's side of a global transaction, from the begin phase to the completion phase.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::scope::LockRejection;
use synod_participant_core::session::RequestError;
use synod_participant_core::transaction::CommitSubmission;
use synod_proto::history::{Label, MAX_LABELS};
use synod_proto::ids::{Gtid, UnixMillis};
use synod_proto::limits::{DEFAULT_DEADLINE_MS, MAX_DEADLINE_MS, MAX_REQUIRED_LOCKS};
use synod_proto::random::Random;
use synod_proto::session::{AbortCause, AbortKind, Decision, Rejection};
use synod_proto::text::redact_urls;
use tokio::time::Instant;
use tracing::Instrument as _;

use super::outcome::{OutcomeCell, TransactionOutcome};
use super::prepare::PrepareBatch;
use super::{Error, Scope, TransactionHandle};
use crate::confinement;
use crate::error::text::impl_debug_as_display;
use crate::error::{AbortError, BoxError, CompletionError, ErrorClass};
use crate::locks::{Lock, LockError};
use crate::panic::panic_message;
use crate::random::random_u64;
#[cfg(feature = "testing")]
use crate::session::CommitFault;
use crate::session::{AttemptResult, Participant};
use crate::spawn_on_drop::spawn_on_drop;
use crate::trace::{PendingSpan, spans};

/// Default time that a commit waits for its databases. A healthy database needs milliseconds. This outlasts a leader's
/// failover and the takeover by a callee's other instance, and stays below a gateway's usual timeout.
const DEFAULT_VISIBILITY_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) const LOCK_AFTER_SNAPSHOT: &str = "a branch above READ COMMITTED may have taken its snapshot before this lock was \
     granted, so it would not see the previous holder's writes; take the lock before the transaction uses a database; \
     see https://synod.example/blob/main/coordinator/docs/concepts/locks.md#take-the-lock-before-you-read";

const LOST_BY_TEST: &str = "the test has dropped the response to this commit";

/// Options for [`Participant::begin_with`] and [`Participant::transaction_with`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionOptions {
    deadline: Duration,
    visibility_timeout: Duration,
    /// Set for a request that reaches a read-only route without a transaction.
    pub(crate) is_read_only: bool,
    /// The id under which an SDK has run such a request before it needed its agent.
    pub(crate) proposed_gtid: Option<Gtid>,
}

impl Default for TransactionOptions {
    fn default() -> Self {
        Self {
            deadline: Duration::from_millis(DEFAULT_DEADLINE_MS),
            visibility_timeout: DEFAULT_VISIBILITY_TIMEOUT,
            is_read_only: false,
            proposed_gtid: None,
        }
    }
}

impl TransactionOptions {
    /// Sets how long after the transaction begins its branches may work and vote. Defaults to 30 s. A
    /// transaction with a deadline above 5 minutes fails to begin.
    ///
    /// A branch that has voted waits for the outcome even after the deadline. If such a branch inquires after
    /// the deadline and the transaction is still undecided, the coordinator aborts it.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Sets how long [`commit`](Transaction::commit) waits, after the decision, until the databases of all
    /// services show the changes. Defaults to 10 s. With zero, it returns at the decision.
    #[must_use]
    pub fn visibility_timeout(mut self, timeout: Duration) -> Self {
        self.visibility_timeout = timeout;
        self
    }

    pub(crate) fn validate(self) -> Result<(), Error> {
        if self.deadline <= Duration::from_millis(MAX_DEADLINE_MS) {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "a deadline of {} ms exceeds the maximum of {MAX_DEADLINE_MS} ms; split the work into several transactions",
            self.deadline.as_millis()
        )))
    }

    /// Returns the proposed gtid, unless callees could reject the time in it. A transaction that may write always gets a
    /// gtid that names this process, so that the leader can abort it when the process is lost (T17).
    fn usable_gtid(self, now: UnixMillis) -> Option<Gtid> {
        const MAX_AHEAD_MS: u64 = 1000;
        let is_recent = |gtid: &Gtid| {
            gtid.began_at() <= now.plus(MAX_AHEAD_MS) && now <= gtid.began_at().plus(DEFAULT_DEADLINE_MS)
        };
        self.proposed_gtid
            .filter(|gtid| self.is_read_only && is_recent(gtid))
    }

    pub(super) fn limit_deadline(self, limit: Duration) -> Self {
        self.deadline(self.deadline.min(limit))
    }
}

impl Participant {
    /// Fails during a coordinator outage, just after its restore, or during a shutdown, when new work would only hold locks.
    pub(crate) fn check_available(&self) -> Result<(), Error> {
        if self.session().is_shutting_down() {
            return Err(Error::Unavailable(
                "this process is shutting down its session".into(),
            ));
        }
        if self.session().is_in_lost_range(self.session().now()) {
            return Err(Error::Unavailable(
                "it has just been restored from a backup, and accepts new transactions a few seconds after its replicas agree \
                 on the time; check `synod status`"
                    .into(),
            ));
        }
        let outage = self.session().outage();
        outage.map_or(Ok(()), |outage| Err(Error::Unavailable(outage.into())))
    }

    /// Begins a global transaction with the default options. The gtid is generated locally, so no round trip
    /// is needed. If this process has not yet reached the coordinator or has [lost it](Self::is_ready), the
    /// transaction rejects all branches and calls; begin a new one later.
    ///
    /// Prefer [`transaction`](Self::transaction), which also commits, retries and resolves.
    pub fn begin(&self) -> Transaction {
        self.begin_validated(TransactionOptions::default())
    }

    /// Begins a global transaction with the given options.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the deadline is above 5 minutes.
    pub fn begin_with(&self, options: TransactionOptions) -> Result<Transaction, Error> {
        options.validate()?;
        Ok(self.begin_validated(options))
    }

    fn begin_validated(&self, options: TransactionOptions) -> Transaction {
        let txn = self.begin_without_span(options, OutcomeCell::default());
        txn.scope().span().start(spans::transaction(Some(txn.gtid())));
        txn
    }

    pub(super) fn begin_without_span(
        &self,
        options: TransactionOptions,
        outcome: OutcomeCell,
    ) -> Transaction {
        confinement::on_begin();
        let now = self.now();
        let gtid = options
            .usable_gtid(now)
            .unwrap_or_else(|| self.session().new_gtid(now));
        let deadline_ms = u64::try_from(options.deadline.as_millis())
            .expect("the deadline was validated")
            .max(1);
        let scope = Scope::for_initiator(
            self.clone(),
            gtid,
            now.plus(deadline_ms),
            outcome,
            options.is_read_only,
        );
        Transaction {
            handle: TransactionHandle::new(scope),
            visibility_timeout: options.visibility_timeout,
        }
    }
}

#[cfg(feature = "agent")]
impl Participant {
    /// Begins another attempt of a transaction that an SDK retries.
    pub(crate) fn begin_attempt(
        &self,
        options: TransactionOptions,
        earlier: super::EarlierAttempts,
    ) -> Transaction {
        let txn = self.begin_validated(options);
        txn.scope().state().recorder.follow(earlier);
        txn
    }

    /// Decides a transaction whose initiator is gone: proposes an abort, and returns whether a commit came first (T7).
    pub(crate) async fn resolve(&self, gtid: Gtid) -> Result<bool, Error> {
        use synod_proto::command::{Decide, Proposal};

        let unknown = |message: String| Error::Unknown { gtid, message };
        let session = self.session();
        let cluster_id = session.cluster_id().ok_or_else(|| unknown(session.last_seen()))?;
        let abort = synod_participant_core::transaction::AbortSubmission {
            decide: Decide {
                cluster_id,
                gtid,
                deadline: gtid.began_at().plus(MAX_DEADLINE_MS),
                proposal: Proposal::Abort {
                    cause: AbortCause::new(
                        AbortKind::Requested,
                        "the application lost the response to its commit",
                    ),
                    branches: Vec::new(),
                },
                required_locks: Vec::new(),
            },
            hints: synod_proto::routing::RoutingHints::default(),
            report: synod_proto::history::EncodedReport::default(),
        };
        match session.decide(abort).await {
            Ok(Decision::Committed | Decision::Mismatch) => Ok(true),
            Ok(Decision::Aborted(_)) => Ok(false),
            Ok(Decision::Expired | Decision::Done) => Err(unknown("its outcome has expired".to_owned())),
            Err(error) => Err(unknown(error.to_string())),
        }
    }
}

/// A global transaction at its initiator, created by [`Participant::begin`] or
/// [`transaction`](crate::Participant::transaction).
///
/// It dereferences to [`TransactionHandle`], which adds branches and calls. [`commit`](Self::commit) commits
/// all of them atomically.
///
/// Dropping an uncommitted transaction aborts it in the background. If the process exits before the abort is
/// sent, rows in other services stay locked until the leader considers this process lost, after 2.5 s, or at
/// most until the deadline. [`abort`](Self::abort),
/// [`transaction`](crate::Participant::transaction) and [`Participant::shutdown`] wait for the abort.
#[derive(Debug)]
#[must_use = "dropping a transaction aborts it"]
pub struct Transaction {
    handle: TransactionHandle,
    visibility_timeout: Duration,
}

impl Deref for Transaction {
    type Target = TransactionHandle;

    fn deref(&self) -> &TransactionHandle {
        &self.handle
    }
}

impl Transaction {
    /// Labels the transaction, so that an operator can find it with `synod txn list --label order=o-17` and see
    /// where its time went or why it aborted. A second value for a key replaces the first. In
    /// [`transaction`](crate::Participant::transaction), the later attempts inherit the label.
    ///
    /// Labels are sent with the proposal, and also once per second while the transaction is slow. They stay out of the
    /// replicated log, and are kept in the leader's bounded history and in a console's, where every operator and
    /// read-only client can read them.
    ///
    /// A value is truncated to 128 bytes. A key must have 1 to 32 bytes and no `=`, and a transaction can
    /// have 8 labels; any other label is ignored with a warning in the log.
    pub fn label(&self, key: &str, value: impl fmt::Display) {
        let label = Label::new(key, value.to_string());
        let is_added = label.is_some_and(|label| {
            let mut state = self.scope().state();
            self.scope().start_reporting(&mut state);
            state.recorder.label(label)
        });
        if !is_added {
            tracing::warn!(gtid = %self.gtid(), key, "ignoring a label: its key is invalid, or the transaction \
                 already has {MAX_LABELS}");
        }
    }

    /// Makes the commit conditional on `lock`. If the lock is no longer held when the commit enters the
    /// coordinator's replicated log, the transaction aborts with
    /// [`AbortKind::LockLost`]. The lock is not granted to another holder until
    /// all branches have committed, even if this process exits first.
    ///
    /// A lock that the work of [`transaction`](crate::Participant::transaction) has taken itself is kept until the outcome, so the
    /// work need not return it.
    ///
    /// # Errors
    /// - [`LockError::Lost`] if the lock is already known to be lost.
    /// - [`LockError::Invalid`] if the transaction would require more than 16 locks. Also if the lock was granted after
    ///   a branch above `READ COMMITTED` may have taken its snapshot: on PostgreSQL at its begin, and on MySQL and MariaDB at
    ///   the first use of its connection.
    pub fn require(&self, lock: &Lock) -> Result<(), LockError> {
        if !lock.is_held() {
            return Err(LockError::Lost(lock.lost_error()));
        }
        let (scope, locks) = (self.scope(), lock.required_locks());
        let required = scope.state().core.require(locks, scope.age_at(lock.granted_at()));
        required.map(|()| scope.on_required(lock)).map_err(|rejection| {
            LockError::Invalid(match rejection {
                LockRejection::AfterSnapshot => LOCK_AFTER_SNAPSHOT.to_owned(),
                LockRejection::TooManyOrClosed => format!(
                    "a transaction can require at most {MAX_REQUIRED_LOCKS} locks, and only before it is committed"
                ),
            })
        })
    }

    /// Prepares the initiator's own branches in parallel, and commits the transaction. Once the outcome is
    /// durable on a quorum of replicas, it is final, and the result is `Ok`.
    ///
    /// Before returning, this waits [up to 10 s](TransactionOptions::visibility_timeout) until all branches have
    /// committed, so that the next read sees their writes in any service. [`Committed::is_visible`] says whether they
    /// have, and [`Committed::completed`] waits longer.
    ///
    /// A transaction that began no branch, made no call and required no lock succeeds without waiting for the
    /// coordinator, which has a record of it only if it had a label and took more than 1 s.
    ///
    /// Dropping the future after its first poll does not cancel the commit. [`TransactionHandle::outcome`] then has the
    /// result.
    ///
    /// # Errors
    /// See [`Error`]. [`Error::InDoubt`] must be resolved.
    pub async fn commit(self) -> Result<Committed, Error> {
        let span = self.scope().span();
        let committed = self.decide().await.inspect_err(|error| span.fail(error))?;
        let committed = committed.wait_until_visible().await;
        span.succeed();
        Ok(committed)
    }

    /// Commits without waiting for any database. Must be called at most once.
    pub(super) async fn decide(&self) -> Result<Committed, Error> {
        confinement::stop_if_escaping().await;
        let (scope, batch) = (self.scope().clone(), self.scope().close());
        scope
            .outcome
            .set(TransactionOutcome::InDoubt { gtid: self.gtid() });
        let deciding = prepare_and_decide(scope, batch, self.visibility_timeout);
        let deciding = record_commit(self.scope().clone(), deciding);
        let span = PendingSpan::new(self.scope().span().child(|| spans::commit(self.gtid())));
        let decided = tokio::spawn(span.run(deciding).in_current_span()).await;
        decided.map_err(|error| Error::Unknown {
            gtid: self.gtid(),
            message: panic_message(error),
        })?
    }

    /// Aborts the transaction and waits until the abort is in the replicated log. Branches known to be
    /// prepared are notified immediately. During a coordinator [outage](Participant::is_ready) it fails
    /// without waiting, and the abort continues in the background.
    ///
    /// `reason` goes to the transaction's timeline, without the paths of its URLs. The replicated log gets only the kind
    /// of the abort.
    ///
    /// # Errors
    /// See [`AbortError`]. The transaction does not commit even if this fails.
    pub async fn abort(self, reason: &str) -> Result<(), AbortError> {
        let aborted = self.abort_by_ref(reason).await;
        self.scope().span().fail(&reason);
        aborted
    }

    pub(crate) async fn abort_by_ref(&self, reason: &str) -> Result<(), AbortError> {
        let gtid = self.gtid();
        self.record_abort();
        let cause = AbortCause::new(AbortKind::Requested, redact_urls(reason));
        let Some(decide) = self.scope().abort(Some(cause)) else {
            return Ok(());
        };
        let scope = self.scope().clone();
        let deciding = spawn_on_drop(async move {
            let result = scope.participant().session().decide(decide).await;
            if let Ok(decision) = &result {
                scope.on_decision(decision);
            }
            result
        });
        let decided = tokio::select! {
            biased;
            decided = deciding => decided.map_err(BoxError::from),
            outage = self.scope().participant().session().await_outage() => Err(outage.into()),
        };
        match decided {
            // Expired: the transaction has no outcome record and can never commit.
            Ok(Decision::Aborted(_) | Decision::Expired) => Ok(()),
            Ok(Decision::Committed | Decision::Mismatch | Decision::Done) => {
                Err(AbortError::Committed { gtid })
            }
            Err(source) => Err(AbortError::Unconfirmed { gtid, source }),
        }
    }

    /// Aborts in the background, unless a commit or an abort has begun.
    pub(super) fn abandon(&self) {
        // A closed scope belongs to the task that commits or aborts it.
        if !self.scope().is_closed() {
            self.scope()
                .span()
                .fail(&"the transaction was dropped without a commit");
            self.record_abort();
            self.scope().abort_dropped();
        }
    }

    fn record_abort(&self) {
        self.scope().outcome.set(TransactionOutcome::Aborted);
        self.scope().state().kept_locks.clear();
        let recorder = self.scope().participant().session().recorder();
        recorder.count_attempt(AttemptResult::Aborted);
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        self.abandon();
    }
}

async fn prepare_and_decide(
    scope: Arc<Scope>,
    batch: PrepareBatch,
    visibility_timeout: Duration,
) -> Result<Committed, Error> {
    // Before the prepare, because a test may end next, and its database cannot be dropped while a branch is prepared.
    #[cfg(feature = "testing")]
    if scope.participant().next_commit.take(CommitFault::Abort) {
        scope.abort_in_background();
        let cause = AbortCause::new(AbortKind::Requested, "the test has aborted this commit");
        return Err(Error::Aborted {
            gtid: scope.gtid(),
            cause,
        });
    }
    let request = scope.prepare(batch).await.and_then(|()| scope.commit_request());
    let request = request.inspect_err(|_| scope.abort_in_background())?;
    let committed = Committed {
        gtid: scope.gtid(),
        branch_count: request.as_ref().map_or(0, CommitSubmission::branch_count),
        is_visible: false,
        visibility_timeout,
        participant: scope.participant().clone(),
    };
    let Some(commit) = request else {
        return Ok(committed);
    };
    let submitted_at = Instant::now();
    let decided = scope.participant().session().commit(&commit).await;
    #[cfg(feature = "testing")]
    let decided = match decided {
        Ok(Decision::Committed) if scope.participant().next_commit.take(CommitFault::LostResponse) => {
            scope.on_decision(&Decision::Committed);
            let last_status = LOST_BY_TEST.to_owned();
            Err(RequestError::NoResponse { last_status })
        }
        decided => decided,
    };
    match decided {
        Ok(decision) => {
            scope.on_decision(&decision);
            commit_result(committed, decision)
        }
        Err(RequestError::NoResponse { last_status }) => Err(Error::InDoubt(InDoubt {
            commit: Box::new(commit),
            submitted_at,
            if_committed: committed,
            outcome: scope.outcome.clone(),
            last: last_status,
        })),
        Err(failure) => {
            scope.on_commit_not_accepted();
            Err(not_accepted_error(failure))
        }
    }
}

/// Records the duration and the result of a commit.
async fn record_commit(
    scope: Arc<Scope>,
    commit: impl Future<Output = Result<Committed, Error>>,
) -> Result<Committed, Error> {
    let recorder = scope.participant().session().recorder();
    let _timer = recorder.time_commit();
    let result = commit.await;
    let outcome = outcome_of(scope.gtid(), &result);
    scope.outcome.set(outcome);
    scope.state().kept_locks.clear();
    if result.is_ok() {
        scope.participant().session().retry_budget().on_commit();
    }
    recorder.count_attempt(match outcome {
        TransactionOutcome::Committed => AttemptResult::Committed,
        TransactionOutcome::InDoubt { .. } => AttemptResult::InDoubt,
        TransactionOutcome::Aborted => AttemptResult::CommitFailed,
    });
    result
}

fn outcome_of(gtid: Gtid, commit: &Result<Committed, Error>) -> TransactionOutcome {
    match commit {
        Ok(_) => TransactionOutcome::Committed,
        Err(Error::InDoubt(_) | Error::Unknown { .. } | Error::Mismatch { .. }) => {
            TransactionOutcome::InDoubt { gtid }
        }
        Err(_) => TransactionOutcome::Aborted,
    }
}

/// Converts the coordinator's decision into the result of a commit.
fn commit_result(committed: Committed, decision: Decision) -> Result<Committed, Error> {
    let gtid = committed.gtid;
    let unknown = |text: &str| Error::Unknown {
        gtid,
        message: text.to_owned(),
    };
    match decision {
        Decision::Committed => Ok(committed),
        Decision::Aborted(cause) => Err(Error::Aborted { gtid, cause }),
        Decision::Mismatch => Err(Error::Mismatch { gtid }),
        Decision::Expired => Err(unknown(
            "the transaction has expired at the coordinator, which keeps outcomes for ten minutes. If \
             it began only recently, this machine's clock is more than ten minutes behind the \
             coordinator's, or the coordinator's clocks were ahead; see `synod status`",
        )),
        Decision::Done => Err(unknown("the coordinator sent an unexpected response")),
    }
}

/// Builds the error for a commit request that was rejected or not sent.
fn not_accepted_error(failure: RequestError) -> Error {
    let rejection = match failure {
        RequestError::Rejected(rejection) => rejection,
        RequestError::Overloaded { .. } => return Error::Overloaded(failure.to_string()),
        failure => return Error::Unavailable(failure.into()),
    };
    match rejection {
        Rejection::Overloaded { what } => {
            Error::Overloaded(format!("the coordinator is at capacity: {what}"))
        }
        Rejection::Invalid { text } => Error::Invalid(format!("the coordinator rejected the commit: {text}")),
        Rejection::FromFuture { ahead_ms } => Error::Invalid(format!(
            "this machine's clock is {ahead_ms} ms ahead of the coordinator's"
        )),
        Rejection::ClocksUnconfirmed { .. } => Error::Unavailable(rejection.to_string().into()),
        Rejection::ForeignClusterId { expected } => Error::Invalid(format!(
            "the coordinator has been replaced; its cluster id is now {expected}"
        )),
        Rejection::NotFound { text } | Rejection::Denied { text } => Error::Invalid(text),
        Rejection::NotLeader { .. } => Error::Unavailable("there is no leader".into()),
        Rejection::ReadOnly { text } => Error::Unavailable(format!("it cannot write: {text}").into()),
    }
}

/// A committed transaction. Every branch will commit as soon as its service is available.
#[derive(Clone, Debug)]
pub struct Committed {
    gtid: Gtid,
    /// Upper bound on the number of branches to commit.
    branch_count: usize,
    is_visible: bool,
    visibility_timeout: Duration,
    participant: Participant,
}

impl Committed {
    /// Returns the global transaction id.
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        self.gtid
    }

    /// Returns whether all branches, in every service, had committed when the commit returned.
    /// It is `false` if a database took longer than the [limit](TransactionOptions::visibility_timeout), and
    /// will commit later. After-commit hooks and messages are not covered.
    #[must_use]
    pub fn is_visible(&self) -> bool {
        self.is_visible
    }

    pub(super) async fn wait_until_visible(mut self) -> Self {
        self.is_visible = match self.visibility_timeout {
            Duration::ZERO => self.branch_count == 0,
            timeout => self.completed(timeout).await.is_ok(),
        };
        self
    }

    /// Waits until every branch has committed and acknowledged it, so that subsequent reads on any of the
    /// databases see the changes. Does not wait for branches that an operator has settled.
    ///
    /// # Errors
    /// Fails if not every branch acknowledges within `timeout`. The transaction remains committed.
    pub async fn completed(&self, timeout: Duration) -> Result<(), CompletionError> {
        if self.branch_count == 0 {
            return Ok(());
        }
        let pending = |source| CompletionError::Pending {
            gtid: self.gtid,
            waited: timeout,
            source,
        };
        let session = self.participant.session();
        let completed = session
            .await_completion(self.gtid, self.branch_count, timeout)
            .await;
        completed.map_err(|error| pending(error.into()))
    }
}

/// A commit request that was sent but got no response. The transaction may have committed; call
/// [`resolve`](Self::resolve) to get the outcome.
#[derive(Clone)]
pub struct InDoubt {
    commit: Box<CommitSubmission>,
    submitted_at: Instant,
    if_committed: Committed,
    outcome: OutcomeCell,
    /// The session's most recent error.
    last: String,
}

/// Initial and maximum backoff between attempts to resolve.
const RESOLVE_BACKOFF_INITIAL: Duration = Duration::from_millis(100);
const MAX_RESOLVE_BACKOFF: Duration = Duration::from_secs(5);

impl InDoubt {
    /// Returns the global transaction id.
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        self.if_committed.gtid
    }

    /// Resends the commit request until the outcome is known. The request is idempotent.
    ///
    /// This waits indefinitely while no coordinator quorum is reachable. Wrap it in a timeout, and call it
    /// again if that expires.
    ///
    /// # Errors
    /// Returns [`Error::Aborted`] if the transaction aborted. May also return [`Error::Mismatch`]
    /// or [`Error::Unknown`].
    pub async fn resolve(&self) -> Result<Committed, Error> {
        Ok(self.decide().await?.wait_until_visible().await)
    }

    /// Returns whether the application's test wants to see this error, so that the library must not resolve it.
    pub(crate) fn is_caused_by_test(&self) -> bool {
        self.last == LOST_BY_TEST
    }

    /// Resolves without waiting for any database.
    pub(super) async fn decide(&self) -> Result<Committed, Error> {
        let span = PendingSpan::new(spans::resolve(self.gtid()));
        let result = span.run(self.resend_commit()).await;
        self.outcome.set(outcome_of(self.gtid(), &result));
        result
    }

    async fn resend_commit(&self) -> Result<Committed, Error> {
        let gtid = self.gtid();
        let mut attempt = 0;
        loop {
            let wait_us = u64::try_from(self.submitted_at.elapsed().as_micros()).unwrap_or(u64::MAX);
            let mut commit = CommitSubmission::clone(&self.commit);
            commit.report = commit.report.delayed_by(wait_us);
            match self.if_committed.participant.session().commit(&commit).await {
                Ok(Decision::Done) => {}
                Ok(decision) => return commit_result(self.if_committed.clone(), decision),
                Err(
                    failure @ (RequestError::Closed
                    | RequestError::Rejected(
                        Rejection::Invalid { .. }
                        | Rejection::ForeignClusterId { .. }
                        | Rejection::NotFound { .. }
                        | Rejection::Denied { .. },
                    )),
                ) => {
                    let message = failure.to_string();
                    return Err(Error::Unknown { gtid, message });
                }
                Err(_) => {}
            }
            let delay =
                Random::new(random_u64()).backoff(attempt, RESOLVE_BACKOFF_INITIAL, MAX_RESOLVE_BACKOFF);
            tokio::time::sleep(delay).await;
            attempt += 1;
        }
    }
}

impl_debug_as_display!(InDoubt);

impl fmt::Display for InDoubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the outcome of {} is not known yet: {}",
            self.gtid(),
            self.last
        )
    }
}

impl std::error::Error for InDoubt {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        ErrorClass::MayHaveCommitted.as_source()
    }
}
