//! One service's part of one transaction, with the real ledger: calls, branches, commit. Plays `scope.rs`, `branch.rs`
//! and `transaction.rs` of the library.

use super::desk::{Answered, Desk};
use super::{Message, Work};
use crate::actors::ActorId;
use crate::schedule::Micros;
use futures::channel::mpsc;
use futures::future::{Either, select};
use futures::{FutureExt, StreamExt};
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use synod::resource::{BranchContext, Prepared, ResourceManager};
use synod::stores::redb::RedbTransaction;
use synod_coordinator_core::random::Random;
use synod_participant_core::arrival::CallContext;
use synod_participant_core::branch::{Caller, GivenUp, Voted, may_prepare};
use synod_participant_core::part::Part;
use synod_participant_core::session::{Failure, Input, Question};
use synod_participant_core::transaction::{Commit, Reply};
use synod_proto::command::Decide;
use synod_proto::ids::{BranchId, CallId, Gtid, Lineage, ResourceId, UnixMillis};
use synod_proto::session::Decision;

/// The call that was made, if any was, and how it went.
pub(super) type Worked = (Option<CallId>, Result<(), String>);

/// How long a proposal waits for its answer before it is in doubt, in milliseconds.
const DECIDE_PATIENCE_MS: (u64, u64) = (100, 5_000);

pub(super) struct Scope {
    pub(super) desk: Rc<Desk>,
    pub(super) gtid: Gtid,
    pub(super) deadline: UnixMillis,
    pub(super) lineage: Lineage,
    pub(super) part: RefCell<Part>,
    pub(super) caller_waits: Rc<Cell<bool>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Patience {
    pub(super) attempts: u32,
    pub(super) timeout_us: Micros,
}

impl Scope {
    /// The scope of a transaction that begins here.
    pub(super) fn begun(desk: &Rc<Desk>, lineage: Lineage, gtid: Gtid, deadline: UnixMillis) -> Rc<Self> {
        let part = Part::begun(Some(lineage), gtid, deadline, desk.random(Random::next_u64));
        Self::new(desk, lineage, part, Rc::new(Cell::new(true)))
    }

    /// The scope of a call that arrived here: a fresh execution of that call (T2).
    pub(super) fn arrived(desk: &Rc<Desk>, context: &CallContext, caller_waits: Rc<Cell<bool>>) -> Rc<Self> {
        let execution = desk.execution();
        let part = Part::arrived(context, execution, desk.random(Random::next_u64));
        Self::new(desk, context.lineage, part, caller_waits)
    }

    fn new(desk: &Rc<Desk>, lineage: Lineage, part: Part, caller_waits: Rc<Cell<bool>>) -> Rc<Self> {
        Rc::new(Self {
            desk: desk.clone(),
            gtid: part.ledger.gtid(),
            deadline: part.ledger.deadline(),
            lineage,
            part: RefCell::new(part),
            caller_waits,
        })
    }

    fn remaining_us(&self) -> Micros {
        self.deadline
            .0
            .saturating_sub(self.desk.clock.wall().0)
            .saturating_mul(1_000)
    }

    /// Calls another service, again and again under the same id. The call's id comes back in any case.
    pub(super) async fn call(self: &Rc<Self>, to: ActorId, work: &Work, patience: Patience) -> Worked {
        let call = match self.part.borrow_mut().call() {
            Ok(call) => call,
            Err(refused) => return (None, Err(refused.to_string())),
        };
        let context = self.part.borrow().ledger.context(call);
        let (sender, mut answers) = mpsc::unbounded();
        let mut numbers = Vec::new();
        let mut answered = None;
        for attempt in 0..patience.attempts {
            if attempt > 0 {
                self.desk.count("a call made again");
            }
            numbers.push(self.desk.request(to, context, work.clone(), sender.clone()));
            let timeout = self
                .desk
                .clock
                .sleep(patience.timeout_us.min(self.remaining_us()));
            if let Either::Left((Some(answer), _)) = select(answers.next(), timeout).await {
                answered = Some(answer);
                break;
            }
        }
        self.desk.forget_requests(&numbers);
        for number in numbers {
            self.desk.say(to, Message::Gone { number });
        }
        let ledger = &mut self.part.borrow_mut().ledger;
        let (noted, result) = match answered {
            Some(Answered {
                result: Ok(()),
                votes: Some(votes),
            }) => {
                let failed = votes.failed.first().map(|failed| failed.cause.to_string());
                (ledger.on_reply(call, votes), failed.map_or(Ok(()), Err))
            }
            Some(Answered {
                result: Ok(()),
                votes: None,
            }) => {
                let text = "the reply carries no vote".to_string();
                (ledger.on_failure(call, text.clone()), Err(text))
            }
            Some(Answered {
                result: Err(text),
                votes: Some(votes),
            }) => (ledger.on_failed_reply(call, votes, text.clone()), Err(text)),
            Some(Answered {
                result: Err(text),
                votes: None,
            }) => (ledger.on_failure(call, text.clone()), Err(text)),
            None => {
                let text = "no answer came".to_string();
                (ledger.on_failure(call, text.clone()), Err(text))
            }
        };
        let _late_answers_change_nothing = noted;
        (Some(call), result)
    }

    /// A branch on this process's own database.
    pub(super) async fn branch(
        self: &Rc<Self>,
        work: impl AsyncFnOnce(&mut RedbTransaction, BranchId) -> Result<(), String>,
    ) -> Worked {
        let (store, branch) = match self.begin_branch() {
            Ok(begun) => begun,
            Err(refused) => return refused,
        };
        let (voted, result) = match self.work_and_prepare(branch, work).await {
            Ok(voted) => (voted, Ok(())),
            Err(text) => (Voted::to_abort(branch, store, text.clone()), Err(text)),
        };
        let _is_first = self.part.borrow_mut().on_vote(voted);
        (Some(branch.call), result)
    }

    /// A call's work in the open branch of its transaction on this process's own database (T3).
    pub(super) async fn open_branch(self: &Rc<Self>, work: &Work) -> Worked {
        let (store, branch) = match self.begin_branch() {
            Ok(begun) => begun,
            Err(refused) => return refused,
        };
        let ids = (branch.call, branch.execution);
        let called = self.desk.opens.call(self, ids, store, work).await;
        let mut part = self.part.borrow_mut();
        let (_is_first, result) = match called {
            Ok(calls) => (part.on_left_open(branch, calls), Ok(())),
            Err(text) => {
                let voted = Voted::to_abort(branch, store, text.clone());
                (part.on_vote(voted), Err(text))
            }
        };
        (Some(branch.call), result)
    }

    fn begin_branch(&self) -> Result<(ResourceId, BranchId), Worked> {
        let begun = self.part.borrow_mut().branch(|| self.desk.execution());
        let branch = begun.map_err(|refused| (None, Err(refused.to_string())))?;
        let Some(store) = &self.desk.store else {
            return Err((Some(branch.call), Err("this service has no database".to_string())));
        };
        self.desk.books.borrow_mut().note_begun(branch);
        Ok((store.resource, branch))
    }

    async fn work_and_prepare(
        &self,
        branch: BranchId,
        work: impl AsyncFnOnce(&mut RedbTransaction, BranchId) -> Result<(), String>,
    ) -> Result<Voted, String> {
        let desk = &self.desk;
        let store = desk.store.as_ref().expect("looked at by the caller");
        if desk.core.borrow().is_settled(self.gtid) {
            return Err("it has its outcome already".to_string());
        }
        let context = BranchContext {
            branch,
            lineage: self.lineage,
            deadline: self.deadline,
        };
        let (guard, cancelled) = desk.branch_started(branch);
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
            match select(cancelled, desk.clock.sleep(self.remaining_us())).await {
                Either::Left((Ok(()), _)) => "the transaction has its outcome, without this branch",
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
        if let Some(failed) = self.part.borrow().failure_below() {
            desk.count("work given up because of a call below it");
            return Err(failed.cause.to_string());
        }
        let caller = match self.caller_waits.get() {
            true => Caller::Waits,
            false => Caller::IsGone,
        };
        let ids = (branch, store.resource);
        let preparing = may_prepare(ids, caller, self.deadline, desk.clock.wall());
        let preparing = preparing.map_err(|given_up| {
            let why = match given_up {
                GivenUp::Abandoned => "given up: the caller has gone",
                GivenUp::DeadlinePassed => "given up: the deadline has passed",
            };
            desk.count(why);
            why.to_string()
        })?;
        desk.work_on_disk().await;
        let prepared = store.prepare(&context, tx).await.map_err(|error| {
            desk.count("a prepare that failed");
            error.to_string()
        })?;
        desk.count(match prepared {
            Prepared::ReadOnly => "vote: read-only",
            Prepared::Durable { .. } => "vote: commit",
        });
        desk.work_on_disk().await;
        if let Prepared::Durable { proof } = prepared {
            desk.input(Input::Prepared {
                resource: store.resource,
                context: context.clone(),
                proof,
            });
        }
        drop(guard);
        Ok(preparing.answered(prepared))
    }

    /// The votes that go up with the reply.
    pub(super) fn hand_up(&self) -> Option<Reply> {
        self.part.borrow_mut().hand_up()
    }

    fn patience(&self) -> Duration {
        let (low, high) = DECIDE_PATIENCE_MS;
        Duration::from_millis(self.desk.random(|random| random.between(low, high)))
    }

    /// Asks for the commit, and waits for the answer.
    pub(super) async fn commit(&self, commit: &Commit) -> Result<Decision, Failure> {
        let Commit { decide, open } = commit;
        if open.is_empty() {
            return self.decide(decide).await;
        }
        let (gtid, command, open) = (self.gtid, decide.encode(), open.clone());
        self.propose(Question::PrepareAndDecide { gtid, command, open })
            .await
    }

    /// Proposes, and waits for the answer.
    pub(super) async fn decide(&self, decide: &Decide) -> Result<Decision, Failure> {
        let (gtid, command) = (self.gtid, decide.encode());
        self.propose(Question::Decide { gtid, command }).await
    }

    async fn propose(&self, question: Question) -> Result<Decision, Failure> {
        match self.desk.ask(question, self.patience()).await {
            Ok(reply) => reply.decision(),
            Err(_process_is_gone) => futures::future::pending().boxed_local().await,
        }
    }

    /// Proposes, and waits for nothing.
    pub(super) fn decide_in_background(&self, decide: Option<Decide>) {
        if let Some(decide) = decide {
            let question = Question::Decide {
                gtid: self.gtid,
                command: decide.encode(),
            };
            drop(self.desk.ask(question, self.patience()));
        }
    }
}
