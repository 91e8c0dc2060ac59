//! The initiator's side of a global transaction, from begin (step 1) to delivery of the outcome (step 5).

use std::error::Error;
use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::session::RequestError;
use synod_participant_core::transaction::CommitSubmission;
use synod_proto::ids::{CallId, Gtid};
use synod_proto::limits::{DEFAULT_DEADLINE_MS, MAX_DEADLINE_MS, MAX_GUARDS};
use synod_proto::random::Random;
use synod_proto::session::{Decision, Rejection};

use super::branch::{self, BranchTransaction, Resource};
use super::{CommitError, Scope, shared_branch};
use crate::error::text::impl_debug_as_display;
use crate::error::{AbortError, BoxError, BranchError, DeliveryError, UnknownCall};
use crate::locks::{Lock, LockError};
use crate::random::{fill_random, random_u64};
use crate::resource::ResourceManager;
use crate::session::Participant;
use crate::spawn_on_drop::spawn_on_drop;

/// Options for [`Participant::begin_with`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionOptions {
    deadline: Duration,
}

impl Default for TransactionOptions {
    fn default() -> Self {
        Self {
            deadline: Duration::from_millis(DEFAULT_DEADLINE_MS),
        }
    }
}

impl TransactionOptions {
    /// Sets how long after the transaction begins its branches may work and vote. Defaults to 30 s; the
    /// maximum is 5 minutes.
    ///
    /// A branch that has voted waits for the outcome even after the deadline. If such a branch inquires after
    /// the deadline and the transaction is still undecided, the coordinator aborts it.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }
}

impl Participant {
    /// Begins a global transaction with the default options. The gtid is generated locally, so no round trip
    /// is needed. If this process has not yet reached the coordinator, the transaction rejects all work;
    /// begin a new one later.
    pub fn begin(&self) -> Transaction {
        self.begin_with(TransactionOptions::default())
    }

    /// Begins a global transaction with the given options.
    pub fn begin_with(&self, options: TransactionOptions) -> Transaction {
        let now = self.now();
        let mut random = [0; 10];
        fill_random(&mut random);
        let deadline_ms = u64::try_from(options.deadline.as_millis())
            .unwrap_or(u64::MAX)
            .clamp(1, MAX_DEADLINE_MS);
        Transaction::new(Scope::for_initiator(
            self.clone(),
            Gtid::new(now, random),
            now.plus(deadline_ms),
        ))
    }
}

/// The initiator's handle to a global transaction, created by [`Participant::begin`].
///
/// Add work with calls through a [bound client](Self::client) and with [branches](Self::branch) on the
/// initiator's own databases. [`commit`](Self::commit) commits all of it atomically.
///
/// Dropping an uncommitted transaction aborts it in the background. If the process exits before the abort is
/// sent, rows stay locked until the deadline. [`abort`](Self::abort), [`retry`](crate::retry) and
/// [`Participant::shutdown`] wait for the abort.
#[derive(Debug)]
#[must_use = "dropping a transaction aborts it"]
pub struct Transaction {
    scope: Arc<Scope>,
}

impl Transaction {
    pub(crate) fn new(scope: Arc<Scope>) -> Self {
        Self { scope }
    }

    pub(crate) fn scope(&self) -> &Arc<Scope> {
        &self.scope
    }

    /// Returns the global transaction id, which is the same in all services and their logs.
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        self.scope.gtid()
    }

    /// Runs a branch on one of the initiator's own databases. The branch is prepared if `work` returns `Ok`,
    /// and rolled back if it returns `Err`.
    ///
    /// The closure owns the local transaction `tx` (see [`BranchTransaction`]) and everything else it uses
    /// (`async move`). It must not start a second branch on the same rows, because the two would deadlock.
    ///
    /// # Errors
    /// On error the branch is rolled back, and the closure's error is in the source chain. The transaction
    /// cannot commit unless `error.call` is discarded.
    pub async fn branch<R, T, F, Fut>(&self, resource: &Resource<R>, work: F) -> Result<T, BranchError>
    where
        R: ResourceManager,
        T: Send + 'static,
        F: FnOnce(BranchTransaction<R>) -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
    {
        branch::run(&self.scope, resource, work).await
    }

    /// Runs `work` in the transaction's shared branch on one of the initiator's own databases. Further such
    /// calls on this database continue the same local transaction, which is prepared by
    /// [`commit`](Self::commit). See [`Resource::shared_branch`].
    ///
    /// # Errors
    /// Same as [`branch`](Self::branch). An error rolls back the whole shared branch.
    pub async fn shared_branch<R, T, F, Fut>(&self, resource: &Resource<R>, work: F) -> Result<T, BranchError>
    where
        R: ResourceManager,
        T: Send + 'static,
        F: FnOnce(BranchTransaction<R>) -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
    {
        shared_branch::run(&self.scope, resource, work).await
    }

    /// Makes the commit conditional on `lock`. If the lock is no longer held when the commit enters the
    /// coordinator's replicated log, the transaction aborts with
    /// [`AbortKind::LockLost`](crate::AbortKind::LockLost). The lock is not granted to another holder until
    /// all branches have committed, even if this process exits first.
    ///
    /// # Errors
    /// - [`LockError::Lost`] if the lock is already known to be lost.
    /// - [`LockError::Invalid`] if the transaction would require more than 16 locks.
    pub fn require(&self, lock: &Lock) -> Result<(), LockError> {
        if !lock.is_held() {
            return Err(LockError::Lost(lock.lost_error()));
        }
        match self.scope.require(lock.guards()) {
            true => Ok(()),
            false => Err(LockError::Invalid(format!(
                "a transaction can require at most {MAX_GUARDS} locks, and only before it is \
                 committed"
            ))),
        }
    }

    /// Excludes a call from the transaction. None of its work, including nested calls, will commit, and its
    /// failure no longer prevents the rest from committing. Get the call id from the response or status with
    /// [`call_id`](crate::call_id), or from [`BranchError::call`].
    ///
    /// # Errors
    /// Returns an error if no such call was made in this transaction.
    pub fn discard(&self, call: CallId) -> Result<(), UnknownCall> {
        self.scope.discard(call)
    }

    /// Commits the transaction. Returns once the outcome is durable on a quorum of replicas. The outcome is
    /// then final and every branch will commit; use [`Committed::delivered`] to wait for that.
    ///
    /// Dropping the future after its first poll does not cancel the request. From then on, only the
    /// replicated log determines the outcome.
    ///
    /// # Errors
    /// See [`CommitError`]. `Aborted` is final, and `InDoubt` must be resolved.
    pub async fn commit(self) -> Result<Committed, CommitError> {
        self.commit_by_ref().await
    }

    /// Commits through a shared reference. The vote set still allows only one commit request.
    pub(crate) async fn commit_by_ref(&self) -> Result<Committed, CommitError> {
        let commit = self
            .scope
            .commit_request()
            .inspect_err(|_| self.scope.release())?;
        let scope = self.scope.clone();
        // The request continues even if the caller's future is dropped.
        let deciding = spawn_on_drop(async move {
            let result = scope.participant().session().commit(&commit).await;
            match &result {
                Ok(decision) => scope.on_decision(decision),
                Err(RequestError::NoResponse { .. }) => {}
                Err(_) => scope.on_commit_not_accepted(),
            }
            (result, commit)
        });
        let participant = self.scope.participant();
        match deciding.await {
            (Ok(decision), commit) => commit_result(participant, &commit, decision),
            (Err(RequestError::NoResponse { last_status }), commit) => Err(CommitError::InDoubt(InDoubt {
                gtid: self.gtid(),
                commit: Box::new(commit),
                participant: participant.clone(),
                last: last_status,
            })),
            (Err(failure), _) => Err(not_accepted_error(failure)),
        }
    }

    /// Aborts the transaction and waits until the abort is in the replicated log. Branches known to be
    /// prepared are notified immediately.
    ///
    /// # Errors
    /// See [`AbortError`]. The transaction does not commit even if this fails.
    pub async fn abort(self, reason: &str) -> Result<(), AbortError> {
        self.abort_by_ref(reason).await
    }

    pub(crate) async fn abort_by_ref(&self, reason: &str) -> Result<(), AbortError> {
        let gtid = self.gtid();
        let Some(decide) = self.scope.propose_abort(reason) else {
            return Ok(());
        };
        let scope = self.scope.clone();
        let deciding = spawn_on_drop(async move {
            let result = scope.participant().session().decide(decide).await;
            if let Ok(decision) = &result {
                scope.on_decision(decision);
            }
            result
        });
        match deciding.await {
            // Expired: the transaction has no outcome record and can never commit.
            Ok(Decision::Aborted(_) | Decision::Expired) => Ok(()),
            Ok(Decision::Committed | Decision::Mismatch | Decision::Done) => {
                Err(AbortError::Committed { gtid })
            }
            Err(error) => Err(AbortError::Unconfirmed {
                gtid,
                source: error.into(),
            }),
        }
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        self.scope.release();
    }
}

/// Converts the coordinator's decision into the result of a commit.
fn commit_result(
    participant: &Participant,
    commit: &CommitSubmission,
    decision: Decision,
) -> Result<Committed, CommitError> {
    let gtid = commit.decide.gtid;
    let unknown = |text: &str| CommitError::Unknown {
        gtid,
        message: text.to_owned(),
    };
    match decision {
        Decision::Committed => Ok(Committed {
            gtid,
            branch_count: commit.branch_count(),
            participant: participant.clone(),
        }),
        Decision::Aborted(cause) => Err(CommitError::Aborted { gtid, cause }),
        Decision::Mismatch => Err(CommitError::Mismatch { gtid }),
        Decision::Expired => Err(unknown(
            "the transaction has expired at the coordinator, which keeps outcomes for ten minutes. If \
             it began only recently, this machine's clock is more than ten minutes behind the \
             coordinator's, or the coordinator's clocks were ahead; see `synod status`",
        )),
        Decision::Done => Err(unknown("the coordinator sent an unexpected response")),
    }
}

/// Builds the error for a commit request that was rejected or not sent.
fn not_accepted_error(failure: RequestError) -> CommitError {
    let rejection = match failure {
        RequestError::Rejected(rejection) => rejection,
        RequestError::Overloaded { .. } => return CommitError::Overloaded(failure.to_string()),
        failure => return CommitError::Unavailable(failure.into()),
    };
    match rejection {
        Rejection::Overloaded { what } => CommitError::Overloaded(what),
        Rejection::Invalid { text } => CommitError::Invalid(text),
        Rejection::FromFuture { ahead_ms } => CommitError::Invalid(format!(
            "this machine's clock is {ahead_ms} ms ahead of the coordinator's"
        )),
        Rejection::ClocksUnconfirmed { .. } => CommitError::Unavailable(rejection.to_string().into()),
        Rejection::ForeignClusterId { expected } => CommitError::Invalid(format!(
            "the coordinator has been replaced; its cluster id is now {expected}"
        )),
        Rejection::NotFound { text } => CommitError::Invalid(text),
        Rejection::NotLeader { .. } => CommitError::Unavailable("there is no leader".into()),
        Rejection::ReadOnly { text } => {
            CommitError::Unavailable(format!("the coordinator cannot write: {text}").into())
        }
    }
}

/// A committed transaction. Every branch will commit as soon as its service is available.
#[derive(Clone, Debug)]
pub struct Committed {
    gtid: Gtid,
    /// Upper bound on the number of branches to commit.
    branch_count: usize,
    participant: Participant,
}

impl Committed {
    /// Returns the global transaction id.
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        self.gtid
    }

    /// Waits until every branch has committed and acknowledged it, so that subsequent reads on any of the
    /// databases see the changes. Does not wait for branches that an operator has settled.
    ///
    /// # Errors
    /// Fails if not every branch acknowledges within `timeout`. The transaction remains committed.
    pub async fn delivered(&self, timeout: Duration) -> Result<(), DeliveryError> {
        let pending = |source| DeliveryError::Pending {
            gtid: self.gtid,
            waited: timeout,
            source,
        };
        let session = self.participant.session();
        match session
            .await_delivery(self.gtid, self.branch_count, timeout)
            .await
        {
            // The coordinator deletes a commit record only after every branch has acknowledged it.
            Ok(()) | Err(RequestError::Rejected(Rejection::NotFound { .. })) => Ok(()),
            Err(error) => Err(pending(error.into())),
        }
    }
}

/// A commit request that was sent but got no response. The transaction may have committed; call
/// [`resolve`](Self::resolve) to get the outcome.
#[derive(Clone)]
pub struct InDoubt {
    gtid: Gtid,
    commit: Box<CommitSubmission>,
    participant: Participant,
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
        self.gtid
    }

    /// Resends the commit request until the outcome is known. The request is idempotent.
    ///
    /// This waits indefinitely while no coordinator quorum is reachable. Wrap it in a timeout, and call it
    /// again if that expires.
    ///
    /// # Errors
    /// Returns [`CommitError::Aborted`] if the transaction aborted. May also return [`CommitError::Mismatch`]
    /// or [`CommitError::Unknown`].
    pub async fn resolve(&self) -> Result<Committed, CommitError> {
        let gtid = self.gtid;
        let mut attempt = 0;
        loop {
            match self.participant.session().commit(&self.commit).await {
                Ok(Decision::Done) => {}
                Ok(decision) => return commit_result(&self.participant, &self.commit, decision),
                Err(
                    failure @ (RequestError::Closed
                    | RequestError::Rejected(
                        Rejection::Invalid { .. }
                        | Rejection::ForeignClusterId { .. }
                        | Rejection::NotFound { .. },
                    )),
                ) => {
                    let message = failure.to_string();
                    return Err(CommitError::Unknown { gtid, message });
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
        write!(f, "the outcome of {} is not known yet: {}", self.gtid, self.last)
    }
}

impl Error for InDoubt {}
