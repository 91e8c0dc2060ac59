//! One service's part of a transaction (calls, branches and commit), on top of the real [`TransactionScope`].
//! Simulates the library's scope and initiator in `transaction/`, and `call/incoming.rs`.

use super::branch::SimIdleBranch;
use super::process_state::{CallResponse, ProcessState, SimWorkGuard};
use super::steps::SimStepBranch;
use super::{CallWork, ServiceMessage};
use crate::actors::ActorId;
use crate::checkers::reports::report;
use crate::schedule::Micros;
use futures::channel::{mpsc, oneshot};
use futures::future::{Either, OptionFuture, join, select};
use futures::{FutureExt, StreamExt};
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use synod::resource::{BranchContext, PrepareResult};
use synod_coordinator_core::random::Random;
use synod_participant_core::call_context::CallContext;
use synod_participant_core::scope::TransactionScope;
use synod_participant_core::session::{CallerRequest, RequestError, SessionInput};
use synod_participant_core::step::StepId;
use synod_participant_core::transaction::{AbortSubmission, CommitSubmission};
use synod_participant_core::verdict::{Cause, WorkResult, judge};
use synod_proto::history::SLOW_US;
use synod_proto::ids::{BranchId, CallId, ClusterId, Gtid, UnixMillis};
use synod_proto::session::{AbortCause, Decision, Progress};

/// The id of the call, if one was made, and its result.
pub(super) type CallAttempt = (Option<CallId>, Result<(), String>);

/// Range of the timeout after which a proposal is in doubt, in milliseconds.
const DECIDE_TIMEOUT_MS: (u64, u64) = (100, 5_000);

/// Rollback reason for a branch whose transaction was decided before the branch could prepare.
pub(super) const ALREADY_DECIDED: &str = "the transaction was decided without this branch";

pub(super) struct SimScope {
    pub(super) state: Rc<ProcessState>,
    pub(super) gtid: Gtid,
    pub(super) deadline: UnixMillis,
    pub(super) cluster_id: ClusterId,
    pub(super) part: RefCell<TransactionScope>,
    /// The dedicated branch between its guards. A simulated service has at most one database.
    pub(super) idle: Cell<Option<SimIdleBranch>>,
    /// The shared branch, if it contains work of this scope.
    pub(super) shared: Cell<Option<BranchId>>,
    /// The steps that have begun, and the branch of those whose try has succeeded.
    pub(super) steps: RefCell<Vec<StepId>>,
    pub(super) step_branch: Cell<Option<SimStepBranch>>,
    /// The branch with a message's row, which is prepared before the work.
    pub(super) early_branch: Cell<Option<(BranchId, PrepareResult)>>,
    has_expired: Cell<bool>,
    pub(super) is_victim: Cell<bool>,
    /// Cancels the work that [`run`](Self::run) is running.
    interrupt: Cell<Option<oneshot::Sender<()>>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct CallRetryPolicy {
    pub(super) attempts: u32,
    pub(super) timeout_us: Micros,
}

impl SimScope {
    /// Creates the scope of a transaction that begins in this process.
    pub(super) fn begun(
        state: &Rc<ProcessState>,
        cluster_id: ClusterId,
        gtid: Gtid,
        deadline: UnixMillis,
    ) -> Rc<Self> {
        let part =
            TransactionScope::for_initiator(Some(cluster_id), gtid, deadline, state.random(Random::next_u64));
        Self::new(state, cluster_id, part)
    }

    /// Creates the scope of an incoming call, which is a new execution of that call (T2).
    pub(super) fn arrived(state: &Rc<ProcessState>, context: &CallContext) -> Rc<Self> {
        let execution = state.execution();
        let part = TransactionScope::incoming(context, execution, state.random(Random::next_u64));
        Self::new(state, context.cluster_id, part)
    }

    fn new(state: &Rc<ProcessState>, cluster_id: ClusterId, part: TransactionScope) -> Rc<Self> {
        Rc::new(Self {
            state: state.clone(),
            gtid: part.votes.gtid(),
            deadline: part.votes.deadline(),
            cluster_id,
            part: RefCell::new(part),
            idle: Cell::new(None),
            shared: Cell::new(None),
            steps: RefCell::default(),
            step_branch: Cell::new(None),
            early_branch: Cell::new(None),
            has_expired: Cell::new(false),
            is_victim: Cell::new(false),
            interrupt: Cell::new(None),
        })
    }

    pub(super) fn remaining_us(&self) -> Micros {
        self.deadline
            .0
            .saturating_sub(self.state.clock.wall().0)
            .saturating_mul(1_000)
    }

    // ---- work ----

    /// Calls another service, retrying under the same call id. The id is returned even if the call fails.
    /// Dropping the future leaves the call pending, like one that runs in a task that is never awaited.
    pub(super) async fn call(
        self: &Rc<Self>,
        to: ActorId,
        work: &CallWork,
        retry_policy: CallRetryPolicy,
    ) -> CallAttempt {
        let call = match self.part.borrow_mut().call() {
            Ok(call) => call,
            Err(rejected) => return (None, Err(rejected.to_string())),
        };
        if let Err(text) = self.state.check_available() {
            let _is_closed = self.part.borrow_mut().votes.on_failure(call, text.clone());
            return (Some(call), Err(text));
        }
        let context = self.part.borrow().votes.context(call);
        let (sender, mut responses) = mpsc::unbounded();
        let mut numbers = Vec::new();
        let mut received = None;
        for attempt in 0..retry_policy.attempts {
            if attempt > 0 {
                self.state.count("call retried");
            }
            numbers.push(
                self.state
                    .request(to, context.clone(), work.clone(), sender.clone()),
            );
            let timeout = self
                .state
                .clock
                .sleep(retry_policy.timeout_us.min(self.remaining_us()));
            if let Either::Left((Some(response), _)) = select(responses.next(), timeout).await {
                received = Some(response);
                break;
            }
        }
        self.state.forget_requests(&numbers);
        for number in numbers {
            self.state.send(to, ServiceMessage::CallerGone { number });
        }
        let ledger = &mut self.part.borrow_mut().votes;
        let (noted, result) = match received {
            Some(CallResponse {
                result: Ok(()),
                votes: Some(votes),
            }) => {
                let failed = votes.failure.as_ref().map(AbortCause::to_string);
                (ledger.on_reply(call, votes), failed.map_or(Ok(()), Err))
            }
            Some(CallResponse {
                result: Ok(()),
                votes: None,
            }) => {
                let text = "the response carries no vote".to_string();
                (ledger.on_failure(call, text.clone()), Err(text))
            }
            Some(CallResponse {
                result: Err(text),
                votes: Some(votes),
            }) => (ledger.on_failed_reply(call, votes, text.clone()), Err(text)),
            Some(CallResponse {
                result: Err(text),
                votes: None,
            }) => (ledger.on_failure(call, text.clone()), Err(text)),
            None => {
                let text = "no response".to_string();
                (ledger.on_failure(call, text.clone()), Err(text))
            }
        };
        let _late_answers_change_nothing = noted;
        (Some(call), result)
    }

    /// Checks that a branch, or a call on a shared branch, may begin.
    pub(super) fn admit(&self, branch: BranchId) -> Result<BranchContext, String> {
        self.state.history.borrow_mut().note_begun(branch);
        self.context_of(branch)
    }

    /// Returns a branch's context, if the transaction still accepts work.
    pub(super) fn context_of(&self, branch: BranchId) -> Result<BranchContext, String> {
        if self.has_expired.get() || self.state.core.borrow().is_decided(self.gtid) {
            return Err("the transaction has expired or is already decided".to_string());
        }
        self.state.check_available()?;
        Ok(BranchContext {
            branch,
            cluster_id: self.cluster_id,
            deadline: self.deadline,
        })
    }

    /// Excludes the dedicated branch from the transaction and rolls it back.
    pub(super) fn discard_branch(&self) -> Result<(), String> {
        let discarded = self
            .part
            .borrow_mut()
            .discard_branch(self.state.own_store().resource);
        discarded.map_err(|rejected| rejected.to_string())?;
        self.idle.take();
        Ok(())
    }

    // ---- expiry ----

    /// Registers a dedicated branch with the session. While the returned guard lives, the scope expires at
    /// the deadline, or when the transaction is decided without the branch.
    pub(super) fn watch(self: &Rc<Self>, branch: BranchId) -> SimWorkGuard {
        let (work, decided) = self.state.branch_started(branch);
        let (scope, deadline) = (self.clone(), self.state.clock.sleep(self.remaining_us()));
        self.state.spawn(async move {
            match select(decided, deadline).await {
                Either::Left((Ok(()), _)) => scope.expire(ALREADY_DECIDED),
                Either::Left((Err(_work_has_ended), _)) => {}
                Either::Right(_) => scope.expire("the deadline has passed"),
            }
        });
        work
    }

    /// Rolls back the branches that have not voted, and cancels work that holds a guard.
    pub(super) fn expire(&self, cause: &str) {
        let mut part = self.part.borrow_mut();
        if part.is_closed() {
            return;
        }
        self.has_expired.set(true);
        if part.is_in_use()
            && let Some(interrupt) = self.interrupt.take()
        {
            let _work_is_over = interrupt.send(());
        }
        part.roll_back_all(cause);
        self.step_branch.take();
        if self.idle.take().is_some() {
            self.state.count("idle branch expired");
        }
    }

    /// Runs the application's work, and cancels it if it holds a guard when the scope expires.
    pub(super) async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, String> {
        let (interrupt, interrupted) = oneshot::channel();
        self.interrupt.set(Some(interrupt));
        match select(pin!(work), interrupted).await {
            Either::Left((value, _)) => Ok(value),
            Either::Right(_) => {
                self.state.count("work interrupted while holding a guard");
                Err("the work was cancelled".to_string())
            }
        }
    }

    // ---- prepare ----

    /// Closes the scope after successful work, and prepares its branches. Returns the scope's first failure, if
    /// any. The future must not be dropped.
    pub(super) async fn close_and_prepare(&self) -> Result<(), String> {
        if self.part.borrow().is_in_use() {
            self.state.count("guard alive at close");
        }
        let mut prepares = self.part.borrow_mut().close(self.state.clock.wall());
        if let Some(steps) = &self.state.steps {
            steps.on_closed(self, &prepares);
        }
        let steps = self.step_branch.take().and_then(|branch| {
            let index = prepares
                .iter()
                .position(|pending| pending.branch() == branch.id())?;
            Some((branch, prepares.remove(index)))
        });
        let early = self.early_branch.take().and_then(|(id, prepared)| {
            let index = prepares.iter().position(|pending| pending.branch() == id)?;
            Some(prepares.remove(index).complete(prepared))
        });
        let mut work = prepares.pop().zip(self.idle.take());
        let steps = steps.map(|(branch, pending)| {
            // Only some databases and isolation levels can do this. The gtid is random.
            let host = work.take_if(|_| self.gtid.to_bytes()[15].is_multiple_of(2));
            branch.prepare(&self.state, pending, host)
        });
        let work = work.map(|(pending, idle)| idle.prepare(&self.state, pending));
        let (work, steps) = join(OptionFuture::from(work), OptionFuture::from(steps)).await;
        for voted in work.into_iter().chain(steps.into_iter().flatten()).chain(early) {
            let instance = self.state.core.borrow().instance();
            let _is_first = self.part.borrow_mut().on_vote(voted, instance);
        }
        let part = self.part.borrow();
        let verdict = judge(WorkResult::Succeeded, None, part.findings());
        assert!(
            verdict.cause.is_some() || !self.is_victim.get(),
            "the victim of a deadlock has voted to commit"
        );
        match verdict.cause {
            None => Ok(()),
            Some(Cause::Overlap(description)) => Err(description),
            Some(_) => Err(part
                .votes
                .failure()
                .expect("the votes have the cause")
                .cause
                .to_string()),
        }
    }

    // ---- server side ----

    /// Runs a handler, prepares its branch if it succeeds, and returns the response. Returns `None` if the
    /// caller has disconnected, which cancels the handler but not the prepare.
    pub(super) async fn serve(
        &self,
        handler: impl Future<Output = Result<(), String>>,
        disconnected: oneshot::Receiver<()>,
    ) -> Option<CallResponse> {
        let mut disconnected = pin!(async {
            // The signal is lost if the network duplicated the request.
            if disconnected.await.is_err() {
                futures::future::pending::<()>().await;
            }
        });
        let mut result = match select(disconnected.as_mut(), pin!(self.run(handler))).await {
            Either::Left(_) => None,
            Either::Right((worked, _)) => Some(worked.flatten()),
        };
        if result == Some(Ok(())) {
            let prepared = self.close_and_prepare().await;
            result = disconnected.now_or_never().is_none().then_some(prepared);
        }
        let Some(result) = result else {
            self.state.count("abandoned: caller disconnected");
            self.fail("the caller disconnected");
            return None;
        };
        if let Err(cause) = &result {
            self.fail(cause);
        }
        let votes = self.part.borrow_mut().take_votes();
        Some(CallResponse { result, votes })
    }

    /// Closes the scope of a call that failed, and rolls back its unprepared work.
    fn fail(&self, cause: &str) {
        self.part.borrow_mut().fail(cause);
        self.idle.take();
        self.step_branch.take();
        if let Some(branch) = self.shared.take() {
            self.state
                .shared_branches
                .call_ended(&self.state, branch, Err(cause.to_string()));
        }
    }

    // ---- initiator side ----

    /// Prepares the initiator's branch and builds the commit request. Returns `None` if there is nothing to
    /// decide.
    pub(super) async fn commit_request(&self) -> Result<Option<CommitSubmission>, String> {
        self.close_and_prepare().await?;
        self.report_if_slow();
        let votes = &mut self.part.borrow_mut().votes;
        if votes.is_trivial() {
            return Ok(None);
        }
        votes
            .submit_commit()
            .map(|commit| {
                Some(CommitSubmission {
                    report: report(),
                    ..commit
                })
            })
            .map_err(|rejected| rejected.to_string())
    }

    /// Rolls back the local work and builds the abort request, if one is needed.
    pub(super) fn abort(&self, cause: Option<AbortCause>) -> Option<AbortSubmission> {
        self.report_if_slow();
        self.idle.take();
        self.step_branch.take();
        let abort = self.part.borrow_mut().abort(cause)?;
        Some(AbortSubmission {
            report: report(),
            ..abort
        })
    }

    /// The library reports every second. The last report stands for them all, and races with the outcome.
    fn report_if_slow(&self) {
        if self.gtid.began_at().plus(SLOW_US / 1_000) <= self.state.clock.wall() {
            self.state.input(SessionInput::Progress(Progress {
                gtid: self.gtid,
                report: report(),
                lock_wait: None,
            }));
        }
    }

    fn decide_timeout(&self) -> Duration {
        let (low, high) = DECIDE_TIMEOUT_MS;
        Duration::from_millis(self.state.random(|random| random.between(low, high)))
    }

    /// Requests the commit and waits for the response.
    pub(super) async fn commit(&self, commit: &CommitSubmission) -> Result<Decision, RequestError> {
        self.propose(commit.request()).await
    }

    /// Proposes an abort and waits for the response.
    pub(super) async fn decide(&self, abort: &AbortSubmission) -> Result<Decision, RequestError> {
        self.propose(abort.request()).await
    }

    async fn propose(&self, request: CallerRequest) -> Result<Decision, RequestError> {
        match self
            .state
            .request_coordinator(request, self.decide_timeout())
            .await
        {
            Ok(reply) => reply.decision(),
            Err(_process_is_gone) => futures::future::pending().boxed_local().await,
        }
    }

    /// Aborts as a dropped transaction does, without waiting for the outcome.
    pub(super) fn abort_in_background(&self) {
        if let Some(abort) = self.abort(None) {
            drop(
                self.state
                    .request_coordinator(abort.request(), self.decide_timeout()),
            );
        }
    }
}
