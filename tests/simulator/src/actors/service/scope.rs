//! One service's part of a transaction (calls, branches and commit), on top of the real vote tracking.
//! Simulates the library's `scope.rs`, `branch.rs` and `transaction.rs`.

use super::process_state::{CallResponse, ProcessState};
use super::{CallWork, ServiceMessage};
use crate::actors::ActorId;
use crate::schedule::Micros;
use futures::channel::mpsc;
use futures::future::{Either, select};
use futures::{FutureExt, StreamExt};
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use synod::resource::{BranchContext, PrepareResult, ResourceManager};
use synod::stores::redb::RedbTransaction;
use synod_coordinator_core::random::Random;
use synod_participant_core::branch::{CallerStatus, LocalVote, PrepareRejection, may_prepare};
use synod_participant_core::call_context::CallContext;
use synod_participant_core::scope::TransactionScope;
use synod_participant_core::session::{CallerRequest, RequestError, SessionInput};
use synod_participant_core::transaction::{CallVotes, CommitSubmission};
use synod_proto::command::Decide;
use synod_proto::ids::{BranchId, CallId, ClusterId, Gtid, ResourceId, UnixMillis};
use synod_proto::session::Decision;

/// The id of the call, if one was made, and its result.
pub(super) type WorkResult = (Option<CallId>, Result<(), String>);

/// Range of the timeout after which a proposal is in doubt, in milliseconds.
const DECIDE_TIMEOUT_MS: (u64, u64) = (100, 5_000);

pub(super) struct SimScope {
    pub(super) state: Rc<ProcessState>,
    pub(super) gtid: Gtid,
    pub(super) deadline: UnixMillis,
    pub(super) cluster_id: ClusterId,
    pub(super) part: RefCell<TransactionScope>,
    pub(super) caller_waits: Rc<Cell<bool>>,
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
        Self::new(state, cluster_id, part, Rc::new(Cell::new(true)))
    }

    /// Creates the scope of an incoming call, which is a new execution of that call (T2).
    pub(super) fn arrived(
        state: &Rc<ProcessState>,
        context: &CallContext,
        caller_waits: Rc<Cell<bool>>,
    ) -> Rc<Self> {
        let execution = state.execution();
        let part = TransactionScope::incoming(context, execution, state.random(Random::next_u64));
        Self::new(state, context.cluster_id, part, caller_waits)
    }

    fn new(
        state: &Rc<ProcessState>,
        cluster_id: ClusterId,
        part: TransactionScope,
        caller_waits: Rc<Cell<bool>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            state: state.clone(),
            gtid: part.votes.gtid(),
            deadline: part.votes.deadline(),
            cluster_id,
            part: RefCell::new(part),
            caller_waits,
        })
    }

    fn remaining_us(&self) -> Micros {
        self.deadline
            .0
            .saturating_sub(self.state.clock.wall().0)
            .saturating_mul(1_000)
    }

    /// Calls another service, retrying under the same call id. The id is returned even if the call fails.
    pub(super) async fn call(
        self: &Rc<Self>,
        to: ActorId,
        work: &CallWork,
        retry_policy: CallRetryPolicy,
    ) -> WorkResult {
        let call = match self.part.borrow_mut().call() {
            Ok(call) => call,
            Err(rejected) => return (None, Err(rejected.to_string())),
        };
        let context = self.part.borrow().votes.context(call);
        let (sender, mut responses) = mpsc::unbounded();
        let mut numbers = Vec::new();
        let mut received = None;
        for attempt in 0..retry_policy.attempts {
            if attempt > 0 {
                self.state.count("call retried");
            }
            numbers.push(self.state.request(to, context, work.clone(), sender.clone()));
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
                let failed = votes.failed.first().map(|failed| failed.cause.to_string());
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

    /// Runs a branch on this process's own database.
    pub(super) async fn branch(
        self: &Rc<Self>,
        work: impl AsyncFnOnce(&mut RedbTransaction, BranchId) -> Result<(), String>,
    ) -> WorkResult {
        let (store, branch) = match self.begin_branch() {
            Ok(begun) => begun,
            Err(rejected) => return rejected,
        };
        let (voted, result) = match self.work_and_prepare(branch, work).await {
            Ok(voted) => (voted, Ok(())),
            Err(text) => (LocalVote::to_abort(branch, store, text.clone()), Err(text)),
        };
        let _is_first = self.part.borrow_mut().on_vote(voted);
        (Some(branch.call), result)
    }

    /// Runs a call's work on the transaction's shared branch in this process's own database (T3).
    pub(super) async fn shared_branch(self: &Rc<Self>, work: &CallWork) -> WorkResult {
        let (store, branch) = match self.begin_branch() {
            Ok(begun) => begun,
            Err(rejected) => return rejected,
        };
        let ids = (branch.call, branch.execution);
        let called = self.state.shared_branches.call(self, ids, store, work).await;
        let mut part = self.part.borrow_mut();
        let (_is_first, result) = match called {
            Ok(calls) => (part.on_shared_branch(branch, calls), Ok(())),
            Err(text) => {
                let voted = LocalVote::to_abort(branch, store, text.clone());
                (part.on_vote(voted), Err(text))
            }
        };
        (Some(branch.call), result)
    }

    fn begin_branch(&self) -> Result<(ResourceId, BranchId), WorkResult> {
        let begun = self.part.borrow_mut().branch(|| self.state.execution());
        let branch = begun.map_err(|rejected| (None, Err(rejected.to_string())))?;
        let Some(store) = &self.state.store else {
            return Err((Some(branch.call), Err("this service has no database".to_string())));
        };
        self.state.history.borrow_mut().note_begun(branch);
        Ok((store.resource, branch))
    }

    async fn work_and_prepare(
        &self,
        branch: BranchId,
        work: impl AsyncFnOnce(&mut RedbTransaction, BranchId) -> Result<(), String>,
    ) -> Result<LocalVote, String> {
        let state = &self.state;
        let store = state
            .store
            .as_ref()
            .expect("the caller checked that there is a database");
        if state.core.borrow().is_decided(self.gtid) {
            return Err("the transaction is already decided".to_string());
        }
        let context = BranchContext {
            branch,
            cluster_id: self.cluster_id,
            deadline: self.deadline,
        };
        let (guard, cancelled) = state.branch_started(branch);
        let working = async {
            let mut tx = store
                .redb
                .begin(&context)
                .await
                .map_err(|error| error.to_string())?;
            work(&mut tx, branch).await?;
            Ok::<_, String>(tx)
        };
        let ended = async {
            match select(cancelled, state.clock.sleep(self.remaining_us())).await {
                Either::Left((Ok(()), _)) => "the transaction was decided without this branch",
                Either::Left((Err(_), sleep)) => {
                    sleep.await;
                    "the deadline has passed"
                }
                Either::Right(_) => "the deadline has passed",
            }
        };
        let tx = match select(pin!(working), pin!(ended)).await {
            Either::Left((worked, _)) => worked?,
            Either::Right((text, _)) => return Err(text.to_string()),
        };
        if let Some(failed) = self.part.borrow().nested_failure() {
            state.count("work abandoned: nested call failed");
            return Err(failed.cause.to_string());
        }
        let caller = match self.caller_waits.get() {
            true => CallerStatus::Waiting,
            false => CallerStatus::Disconnected,
        };
        let ids = (branch, store.resource);
        let preparing = may_prepare(ids, caller, self.deadline, state.clock.wall());
        let preparing = preparing.map_err(|given_up| {
            let reason = match given_up {
                PrepareRejection::Abandoned => "abandoned: caller disconnected",
                PrepareRejection::DeadlinePassed => "abandoned: deadline passed",
            };
            state.count(reason);
            reason.to_string()
        })?;
        state.disk_latency().await;
        let prepared = store.prepare(&context, tx).await.map_err(|error| {
            state.count("prepare failed");
            error.to_string()
        })?;
        state.count(match prepared {
            PrepareResult::ReadOnly => "vote: read-only",
            PrepareResult::Durable { .. } => "vote: commit",
        });
        state.disk_latency().await;
        if let PrepareResult::Durable { proof } = prepared {
            state.input(SessionInput::Prepared {
                resource: store.resource,
                context: context.clone(),
                proof,
            });
        }
        drop(guard);
        Ok(preparing.complete(prepared))
    }

    /// Takes the votes to return with the response.
    pub(super) fn take_votes(&self) -> Option<CallVotes> {
        self.part.borrow_mut().take_votes()
    }

    fn decide_timeout(&self) -> Duration {
        let (low, high) = DECIDE_TIMEOUT_MS;
        Duration::from_millis(self.state.random(|random| random.between(low, high)))
    }

    /// Requests the commit and waits for the response.
    pub(super) async fn commit(&self, commit: &CommitSubmission) -> Result<Decision, RequestError> {
        let CommitSubmission { decide, shared } = commit;
        if shared.is_empty() {
            return self.decide(decide).await;
        }
        let (gtid, command, shared) = (self.gtid, decide.encode(), shared.clone());
        self.propose(CallerRequest::PrepareAndDecide {
            gtid,
            command,
            shared,
        })
        .await
    }

    /// Proposes an outcome and waits for the response.
    pub(super) async fn decide(&self, decide: &Decide) -> Result<Decision, RequestError> {
        let (gtid, command) = (self.gtid, decide.encode());
        self.propose(CallerRequest::Decide { gtid, command }).await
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

    /// Proposes an outcome without waiting.
    pub(super) fn decide_in_background(&self, decide: Option<Decide>) {
        if let Some(decide) = decide {
            let request = CallerRequest::Decide {
                gtid: self.gtid,
                command: decide.encode(),
            };
            drop(self.state.request_coordinator(request, self.decide_timeout()));
        }
    }
}
