//! The initiator's side of a global transaction, from the begin phase to the completion phase.

use std::fmt;
use std::ops::Deref;
use std::time::Duration;

use synod_participant_core::scope::LockRejection;
use synod_proto::history::{Label, MAX_LABELS};
#[cfg(feature = "agent")]
use synod_proto::ids::Gtid;
use synod_proto::limits::MAX_REQUIRED_LOCKS;
use synod_proto::session::{AbortCause, AbortKind, Decision};
use synod_proto::text::redact_urls;
use tracing::Instrument as _;

use super::commit::{prepare_and_decide, record_commit};
use super::committed::Committed;
use super::options::TransactionOptions;
use super::outcome::{OutcomeCell, TransactionOutcome};
use super::{Error, Scope, TransactionHandle};
use crate::confinement;
use crate::error::{AbortError, BoxError};
use crate::locks::{Lock, LockError};
use crate::panic::panic_message;
use crate::session::{AttemptResult, Participant};
use crate::spawn_on_drop::spawn_on_drop;
use crate::trace::{PendingSpan, spans};

pub(crate) const LOCK_AFTER_SNAPSHOT: &str = "a branch above READ COMMITTED may have taken its snapshot before this lock was \
     granted, so it would not see the previous holder's writes; take the lock before the transaction uses a database; \
     see https://synod.example/blob/main/coordinator/docs/concepts/locks.md#take-the-lock-before-you-read";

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
        use synod_proto::limits::MAX_DEADLINE_MS;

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
