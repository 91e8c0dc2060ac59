//! The initiator's side of a global transaction, from begin (step 1) to the effects' delivery (step 5).

use std::error::Error;
use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::session::Failure;
use synod_participant_core::transaction::Commit;
use synod_proto::ids::{CallId, Gtid};
use synod_proto::limits::{DEADLINE_MS_DEFAULT, DEADLINE_MS_MAX, GUARD_COUNT_MAX};
use synod_proto::random::Random;
use synod_proto::session::{Decision, Refusal};

use super::branch::{self, BranchTransaction, Resource};
use super::{CommitError, Scope, shared_branch};
use crate::error::text::debug_for_people;
use crate::error::{AbortError, BoxError, BranchError, DeliveryError, UnknownCall};
use crate::locks::{Lock, LockError};
use crate::random::{fill_random, random_u64};
use crate::resource::ResourceManager;
use crate::session::Participant;
use crate::spawn_on_drop::to_its_end;

/// How one transaction differs from the default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionOptions {
    deadline: Duration,
}

impl Default for TransactionOptions {
    fn default() -> Self {
        Self {
            deadline: Duration::from_millis(DEADLINE_MS_DEFAULT),
        }
    }
}

impl TransactionOptions {
    /// How long after begin the branches may still work and vote; 30 s by default, at most 5 minutes. A branch that has
    /// voted waits for the outcome, also after the deadline. From then on the coordinator aborts the transaction if
    /// such a branch asks and there is no outcome yet.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }
}

impl Participant {
    /// Begins a global transaction with the default options. This costs no round trip, since the id is made here. If
    /// this process has not reached the coordinator yet, the transaction refuses all work: begin another one later.
    pub fn begin(&self) -> Transaction {
        self.begin_with(TransactionOptions::default())
    }

    /// Begins a global transaction.
    pub fn begin_with(&self, options: TransactionOptions) -> Transaction {
        let now = self.now();
        let mut random = [0; 10];
        fill_random(&mut random);
        let deadline_ms = u64::try_from(options.deadline.as_millis())
            .unwrap_or(u64::MAX)
            .clamp(1, DEADLINE_MS_MAX);
        Transaction::new(Scope::begun(
            self.clone(),
            Gtid::new(now, random),
            now.plus(deadline_ms),
        ))
    }
}

/// A global transaction, at its initiator. Begun by [`Participant::begin`].
///
/// Work joins it by calls through a [bound client](Self::client) and by [branches](Self::branch) on the
/// initiator's own databases. [`commit`](Self::commit) makes all of it take effect, or none. Dropping it
/// without that aborts it, in the background. A process that ends right after that may not get to it, and then rows stay
/// locked until the deadline: [`abort`](Self::abort), [`retry`](crate::retry) and [`Participant::shutdown`] wait.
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

    /// The transaction's id, the same in every service and every trace.
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        self.scope.gtid()
    }

    /// A branch on one of the initiator's own databases. `Ok` prepares it, `Err` rolls it back.
    ///
    /// The closure owns the local transaction `tx`, see [`BranchTransaction`], and whatever else it uses (`async move`). It must not
    /// start a second branch on the same rows: the two would wait for each other.
    ///
    /// # Errors
    /// The branch was rolled back, with the closure's error in the chain; the transaction cannot commit unless
    /// `discard(error.call)` says otherwise.
    pub async fn branch<R, T, F, Fut>(&self, resource: &Resource<R>, work: F) -> Result<T, BranchError>
    where
        R: ResourceManager,
        T: Send + 'static,
        F: FnOnce(BranchTransaction<R>) -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
    {
        branch::run(&self.scope, resource, work).await
    }

    /// A branch on one of the initiator's own databases that stays open: every further such branch of this
    /// transaction on this database continues the same local transaction, which is prepared by
    /// [`commit`](Self::commit). See [`Resource::open_branch`].
    ///
    /// # Errors
    /// As [`branch`](Self::branch); the whole open branch was rolled back.
    pub async fn open_branch<R, T, F, Fut>(&self, resource: &Resource<R>, work: F) -> Result<T, BranchError>
    where
        R: ResourceManager,
        T: Send + 'static,
        F: FnOnce(BranchTransaction<R>) -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
    {
        shared_branch::run(&self.scope, resource, work).await
    }

    /// Commits only if this lock is still held when the commit enters the coordinator's log; else the transaction aborts, with
    /// [`AbortKind::LockLost`](crate::AbortKind::LockLost). Nobody else gets the lock before the transaction has taken effect everywhere, even if
    /// this process is gone by then.
    ///
    /// # Errors
    /// [`LockError::Lost`]: the lock is known to be lost already. [`LockError::Invalid`]: more than 16 locks.
    pub fn require(&self, lock: &Lock) -> Result<(), LockError> {
        if !lock.is_held() {
            return Err(LockError::Lost(lock.why()));
        }
        match self.scope.require(lock.guards()) {
            true => Ok(()),
            false => Err(LockError::Invalid(format!(
                "a transaction requires at most {GUARD_COUNT_MAX} locks, before it is committed"
            ))),
        }
    }

    /// Takes a call out of the transaction by name: nothing below it will take effect, and its failure no
    /// longer keeps the rest from committing. The id of a call is in its reply or status
    /// ([`call_id`](crate::call_id)) and in [`BranchError::call`].
    ///
    /// # Errors
    /// No such call was made under this transaction.
    pub fn discard(&self, call: CallId) -> Result<(), UnknownCall> {
        self.scope.discard(call)
    }

    /// Asks the coordinator to commit. Returns when a quorum of replicas has the outcome on disk. From then on the
    /// outcome is final, and every branch will take effect; [`Committed::delivered`] waits for that.
    ///
    /// Dropping the returned future does not take the request back: from its first poll on, only the log
    /// says what became of the transaction.
    ///
    /// # Errors
    /// See [`CommitError`]: `Aborted` is final, and `InDoubt` must be resolved.
    pub async fn commit(self) -> Result<Committed, CommitError> {
        self.commit_shared().await
    }

    /// The ledger allows one commit request, also if the transaction is shared.
    pub(crate) async fn commit_shared(&self) -> Result<Committed, CommitError> {
        let commit = self.scope.hand_over().inspect_err(|_| self.scope.let_go())?;
        let scope = self.scope.clone();
        // The request goes on if the user's future is dropped.
        let deciding = to_its_end(async move {
            let answer = scope.participant().session().commit(&commit).await;
            match &answer {
                Ok(decision) => scope.on_decision(decision),
                Err(Failure::Unanswered { .. }) => {}
                Err(_) => scope.on_undone(),
            }
            (answer, commit)
        });
        let participant = self.scope.participant();
        match deciding.await {
            (Ok(decision), commit) => told(participant, &commit, decision),
            (Err(Failure::Unanswered { last }), commit) => Err(CommitError::InDoubt(InDoubt {
                gtid: self.gtid(),
                commit: Box::new(commit),
                participant: participant.clone(),
                last,
            })),
            (Err(failure), _) => Err(undone(failure)),
        }
    }

    /// Aborts, and waits until the log says so; the branches that are known to have prepared are told at once.
    ///
    /// # Errors
    /// See [`AbortError`]; nothing will take effect all the same.
    pub async fn abort(self, reason: &str) -> Result<(), AbortError> {
        self.abort_shared(reason).await
    }

    pub(crate) async fn abort_shared(&self, reason: &str) -> Result<(), AbortError> {
        let gtid = self.gtid();
        let Some(decide) = self.scope.propose_abort(reason) else {
            return Ok(());
        };
        let scope = self.scope.clone();
        let deciding = to_its_end(async move {
            let answer = scope.participant().session().decide(decide).await;
            if let Ok(decision) = &answer {
                scope.on_decision(decision);
            }
            answer
        });
        match deciding.await {
            // Expired: without a record, the transaction can never commit.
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
        self.scope.let_go();
    }
}

/// What the log's answer to a commit request says.
fn told(participant: &Participant, commit: &Commit, decision: Decision) -> Result<Committed, CommitError> {
    let gtid = commit.decide.gtid;
    let unknown = |text: &str| CommitError::Unknown {
        gtid,
        text: text.to_owned(),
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
            "the coordinator has forgotten the transaction, as it does after ten minutes. If it had just begun, this machine's clock is more \
             than ten minutes behind the coordinator's, or the coordinator's were ahead: see `synod status`",
        )),
        Decision::Done => Err(unknown("the coordinator answered another question")),
    }
}

/// The error for a commit request that was not sent or was refused.
fn undone(failure: Failure) -> CommitError {
    let refusal = match failure {
        Failure::Refused(refusal) => refusal,
        Failure::Overloaded { .. } => return CommitError::Overloaded(failure.to_string()),
        failure => return CommitError::Unavailable(failure.into()),
    };
    match refusal {
        Refusal::Overloaded { what } => CommitError::Overloaded(what),
        Refusal::Invalid { text } => CommitError::Invalid(text),
        Refusal::FromFuture { ahead_ms } => CommitError::Invalid(format!(
            "this machine's clock is {ahead_ms} ms ahead of the coordinator's"
        )),
        Refusal::ClocksUnconfirmed { .. } => CommitError::Unavailable(refusal.to_string().into()),
        Refusal::ForeignLineage { expected } => CommitError::Invalid(format!(
            "the coordinator is another one by now: its lineage is {expected}"
        )),
        Refusal::NotFound { text } => CommitError::Invalid(text),
        Refusal::NotLeader { .. } => CommitError::Unavailable("no replica leads".into()),
        Refusal::ReadOnly { text } => {
            CommitError::Unavailable(format!("the coordinator cannot write: {text}").into())
        }
    }
}

/// A committed transaction. It takes effect everywhere, at the latest when every service is back.
#[derive(Clone, Debug)]
pub struct Committed {
    gtid: Gtid,
    /// The most branches that have to take effect.
    branch_count: usize,
    participant: Participant,
}

impl Committed {
    /// The transaction.
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        self.gtid
    }

    /// Waits until every branch has taken effect and said so, so that the next read anywhere sees it. A branch that an operator has marked as
    /// settled is not waited for.
    ///
    /// # Errors
    /// Not every branch had acknowledged in time. The transaction stays committed.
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
            // The coordinator deletes the record of a commit only when every branch has acknowledged.
            Ok(()) | Err(Failure::Refused(Refusal::NotFound { .. })) => Ok(()),
            Err(error) => Err(pending(error.into())),
        }
    }
}

/// A commit request that was sent and not answered. The coordinator's log has the outcome, or will have it.
#[derive(Clone)]
pub struct InDoubt {
    gtid: Gtid,
    commit: Box<Commit>,
    participant: Participant,
    /// What the session saw last.
    last: String,
}

/// The first pause between two questions, and the longest.
const RESOLVE_PAUSE: Duration = Duration::from_millis(100);
const RESOLVE_PAUSE_MAX: Duration = Duration::from_secs(5);

impl InDoubt {
    /// The transaction.
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        self.gtid
    }

    /// Repeats the commit request until there is an answer, which is always the same. Waits for ever while no quorum of the coordinator can be
    /// reached: put a timeout around it, and call it again.
    ///
    /// # Errors
    /// [`CommitError::Aborted`], which is an answer too; [`CommitError::Mismatch`]; [`CommitError::Unknown`].
    pub async fn resolve(&self) -> Result<Committed, CommitError> {
        let gtid = self.gtid;
        let mut attempt = 0;
        loop {
            match self.participant.session().commit(&self.commit).await {
                Ok(Decision::Done) => {}
                Ok(decision) => return told(&self.participant, &self.commit, decision),
                Err(
                    failure @ (Failure::Closed
                    | Failure::Refused(
                        Refusal::Invalid { .. } | Refusal::ForeignLineage { .. } | Refusal::NotFound { .. },
                    )),
                ) => {
                    let text = failure.to_string();
                    return Err(CommitError::Unknown { gtid, text });
                }
                Err(_) => {}
            }
            let pause = Random::new(random_u64()).backoff(attempt, RESOLVE_PAUSE, RESOLVE_PAUSE_MAX);
            tokio::time::sleep(pause).await;
            attempt += 1;
        }
    }
}

debug_for_people!(InDoubt);

impl fmt::Display for InDoubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the outcome of {} is not known yet: {}", self.gtid, self.last)
    }
}

impl Error for InDoubt {}
