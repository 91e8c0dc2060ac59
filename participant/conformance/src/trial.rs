//! One check's database, and the steps that checks are made of. Each step says what it expects.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};
use std::future::Future;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use synod::{BranchId, CallId, ExecutionId, Gtid, Lineage, UnixMillis};

pub(super) use self::Answer::{AlreadyApplied, Applied, Done, Unknown};
pub(super) use self::Finish::{Abort, Commit};
pub(super) use super::Rule::Must;
use super::{Failure, Harness, OpenTransaction, Rule};
use synod::BoxError;
use synod::resource::{
    BranchContext, BranchState, Effect, Prepared, Remedy, ResourceError, ResourceManager, Watermark,
};

/// The coordinator that all databases of the kit belong to.
pub(super) const LINEAGE: Lineage = Lineage([7; 16]);

/// A check numbers its transactions, and number 0 began this long ago: watermarks must not lie ahead of clocks.
const NUMBERS_BEFORE_NOW_MS: u64 = 10 * 60 * 1000;

/// How long a branch may work, unless its check is about that: longer than a check may take.
const DEADLINE_MS: u64 = 5 * 60 * 1000;

/// How long a call is repeated while the store answers *call again*.
const PATIENCE: Duration = Duration::from_secs(10);

/// How much later than its deadline a wait may end, since the machine may be busy.
pub(super) const GRACE: Duration = Duration::from_secs(5);

/// Why a check stops early.
#[derive(Debug)]
pub(super) enum Stop {
    Failed(Failure),
    Skipped(&'static str),
}

pub(super) type Checked = Result<(), Stop>;

pub(super) fn broken(
    rule: Rule,
    step: impl Into<String>,
    expected: impl Display,
    found: impl Display,
) -> Stop {
    Stop::Failed(Failure {
        rule,
        step: step.into(),
        expected: expected.to_string(),
        found: found.to_string(),
    })
}

pub(super) fn expect_equal<T: PartialEq + Debug>(rule: Rule, step: &str, expected: &T, found: &T) -> Checked {
    if expected == found {
        return Ok(());
    }
    Err(broken(rule, step, format!("{expected:?}"), format!("{found:?}")))
}

pub(super) fn expect_durable(rule: Rule, step: &str, prepared: Prepared) -> Checked {
    match prepared {
        Prepared::Durable { .. } => Ok(()),
        Prepared::ReadOnly => Err(broken(rule, step, "Durable", format!("{prepared:?}"))),
    }
}

pub(super) fn now() -> UnixMillis {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixMillis(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

/// What a repeated answer must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Applied,
    AlreadyApplied,
    /// Either of them.
    Done,
    Unknown,
}

impl Answer {
    fn allows(self, effect: &Effect) -> bool {
        match (self, effect) {
            (Self::Applied | Self::Done, Effect::Applied)
            | (Self::AlreadyApplied | Self::Done, Effect::AlreadyApplied)
            | (Self::Unknown, Effect::Unknown { .. }) => true,
            (_, Effect::Applied | Effect::AlreadyApplied | Effect::Unknown { .. }) => false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finish {
    Commit,
    Abort,
}

impl Finish {
    pub(super) const BOTH: [Self; 2] = [Self::Commit, Self::Abort];

    pub(super) fn contrary(self) -> Self {
        match self {
            Self::Commit => Self::Abort,
            Self::Abort => Self::Commit,
        }
    }

    /// How often the work of one branch shows afterwards.
    pub(super) fn effect(self) -> u64 {
        match self {
            Self::Commit => 1,
            Self::Abort => 0,
        }
    }

    pub(super) fn state(self) -> BranchState {
        match self {
            Self::Commit => BranchState::Committed,
            Self::Abort => BranchState::Aborted,
        }
    }
}

pub(super) struct Trial<'harness, H: Harness> {
    pub(super) harness: &'harness H,
    pub(super) database: Rc<H::Database>,
    store: Option<H::Store>,
    /// The instant of transaction 0.
    base: UnixMillis,
    /// The proofs in the branches' votes, which the coordinator would keep.
    proofs: Rc<RefCell<BTreeMap<BranchId, u64>>>,
    aborted: Rc<RefCell<BTreeSet<BranchId>>>,
}

impl<'harness, H: Harness> Trial<'harness, H> {
    /// A new database, open and bound.
    pub(super) async fn bound(harness: &'harness H, check: &str) -> Result<Self, Stop> {
        let trial = Self::unbound(harness, check).await?;
        let identity = trial.store().identity(Some(LINEAGE)).await;
        identity.map_err(|error| broken(Must(13), "bind a new database", "it is bound", error))?;
        Ok(trial)
    }

    pub(super) async fn unbound(harness: &'harness H, check: &str) -> Result<Self, Stop> {
        let database = harness.create(check).await;
        let database = database.map_err(|error| of_harness("create a database", &error))?;
        let mut trial = Self {
            harness,
            database: Rc::new(database),
            store: None,
            base: now().minus(NUMBERS_BEFORE_NOW_MS),
            proofs: Rc::default(),
            aborted: Rc::default(),
        };
        trial.open().await?;
        Ok(trial)
    }

    /// Another process, which has the same database open at the same time.
    pub(super) async fn beside(&self) -> Result<Self, Stop> {
        let mut trial = Self {
            harness: self.harness,
            database: Rc::clone(&self.database),
            store: None,
            base: self.base,
            proofs: Rc::clone(&self.proofs),
            aborted: Rc::clone(&self.aborted),
        };
        trial.open().await?;
        Ok(trial)
    }

    async fn open(&mut self) -> Checked {
        let store = self.harness.open(&self.database).await;
        let store = store.map_err(|error| broken(Rule::Ordinary, "open the database", "it opens", error))?;
        self.store = Some(store);
        Ok(())
    }

    pub(super) fn store(&self) -> &H::Store {
        self.store.as_ref().expect("open, but while it is opened anew")
    }

    /// The process dies with what `in_memory` holds, and another one starts. An abort need not survive that: if the
    /// branch is prepared again, it is aborted again.
    pub(super) async fn crash<T>(&mut self, in_memory: T) -> Checked {
        let crashed = self.harness.crash(&self.database).await;
        crashed.map_err(|error| of_harness("crash", &error))?;
        drop(in_memory);
        self.store = None;
        self.open().await?;
        let step = "recover after a crash";
        let listed = self.store().in_doubt().await;
        let listed = listed.map_err(|error| broken(Must(12), step, "a list", error))?;
        for branch in listed.iter().map(|one| one.context.branch) {
            if self.aborted.borrow().contains(&branch) {
                let again = self.finish(&branch, Finish::Abort).await;
                again.map_err(|error| broken(Must(9), step, "an abort", error))?;
            }
        }
        Ok(())
    }

    /// The process ends in good order, and another one starts.
    pub(super) async fn reopen(&mut self) -> Checked {
        self.store = None;
        self.open().await
    }

    /// The process ends in good order; another one is there already.
    pub(super) fn replace(&mut self, other: H::Store) {
        self.store = Some(other);
    }

    /// When the numbered transaction began.
    pub(super) fn began_at(&self, number: u64) -> UnixMillis {
        self.base.plus(number)
    }

    pub(super) fn branch(&self, number: u64) -> BranchId {
        self.branch_of(number, number)
    }

    /// The branch of one call of the numbered transaction.
    pub(super) fn branch_of(&self, number: u64, call: u64) -> BranchId {
        let mut random = [0; 10];
        random[2..].copy_from_slice(&number.to_be_bytes());
        BranchId {
            gtid: Gtid::new(self.began_at(number), random),
            call: CallId(call),
            execution: ExecutionId(call.wrapping_add(1_000_000)),
        }
    }

    pub(super) fn context(&self, number: u64) -> BranchContext {
        self.context_of(self.branch(number), DEADLINE_MS)
    }

    pub(super) fn context_of(&self, branch: BranchId, deadline_in_ms: u64) -> BranchContext {
        BranchContext {
            branch,
            lineage: LINEAGE,
            deadline: now().plus(deadline_in_ms),
        }
    }

    pub(super) fn watermark(&self, up_to: UnixMillis, unfinished: &[u64]) -> Watermark {
        Watermark {
            up_to,
            unfinished: unfinished
                .iter()
                .map(|number| self.branch(*number).gtid)
                .collect(),
        }
    }

    // The steps of a branch: what a healthy store does.

    pub(super) async fn begin(&self, context: &BranchContext) -> Result<OpenTransaction<H>, Stop> {
        let begun = self.store().begin(context).await;
        begun.map_err(|error| broken(Rule::Ordinary, "begin a branch", "it begins", error))
    }

    pub(super) async fn work(&self, context: &BranchContext, item: &str) -> Result<OpenTransaction<H>, Stop> {
        let mut tx = self.begin(context).await?;
        let worked = self.harness.work(&mut tx, item).await;
        worked.map_err(|error| broken(Rule::Ordinary, format!("work on {item:?}"), "it works", error))?;
        Ok(tx)
    }

    pub(super) async fn prepare(&self, context: &BranchContext, tx: OpenTransaction<H>) -> Checked {
        let step = "prepare a branch that has written";
        match self.vote(context, tx).await {
            Ok(vote) => expect_durable(Must(6), step, vote),
            Err(error) => Err(broken(Rule::Ordinary, step, "a vote to commit", error)),
        }
    }

    /// A branch that did one piece of work and is prepared.
    pub(super) async fn prepared(&self, number: u64, item: &str) -> Result<BranchContext, Stop> {
        let context = self.context(number);
        let tx = self.work(&context, item).await?;
        self.prepare(&context, tx).await?;
        Ok(context)
    }

    /// Begins, works and prepares; `Err` is the store's refusal at any of these steps.
    pub(super) async fn attempt(
        &self,
        context: &BranchContext,
        item: &str,
    ) -> Result<Prepared, ResourceError> {
        let mut tx = self.store().begin(context).await?;
        self.harness.work(&mut tx, item).await?;
        self.vote(context, tx).await
    }

    /// Prepares the branch, and remembers its proof.
    pub(super) async fn vote(
        &self,
        context: &BranchContext,
        tx: OpenTransaction<H>,
    ) -> Result<Prepared, ResourceError> {
        let prepared = self.store().prepare(context, tx).await?;
        if let Prepared::Durable { proof } = prepared {
            self.proofs.borrow_mut().insert(context.branch, proof);
        }
        Ok(prepared)
    }

    /// The proof in the branch's vote; 0 if nobody got the vote.
    pub(super) fn proof(&self, branch: &BranchId) -> u64 {
        self.proofs.borrow().get(branch).copied().unwrap_or(0)
    }

    /// Commits or aborts, again while the store asks for it.
    pub(super) async fn finish(&self, branch: &BranchId, finish: Finish) -> Result<Effect, ResourceError> {
        let begun = Instant::now();
        loop {
            let answer = match finish {
                Finish::Commit => self.store().commit(branch, self.proof(branch)).await,
                Finish::Abort => self.store().abort(branch).await,
            };
            match answer {
                Err(error) if error.remedy() == Remedy::CallAgain && begun.elapsed() < PATIENCE => {
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                answer => {
                    if finish == Finish::Abort && answer.is_ok() {
                        self.aborted.borrow_mut().insert(*branch);
                    }
                    return answer;
                }
            }
        }
    }

    pub(super) async fn expect_finish(
        &self,
        rule: Rule,
        step: &str,
        branch: &BranchId,
        finish: Finish,
        answer: Answer,
    ) -> Checked {
        let step = format!("{step}, {finish:?}");
        // A store without rows about aborts gives the same answer to every abort.
        let is_any_abort = finish == Finish::Abort && !self.harness.claims().remembers_outcomes;
        match self.finish(branch, finish).await {
            Ok(effect) if answer.allows(&effect) => Ok(()),
            Ok(Effect::Applied | Effect::AlreadyApplied) if is_any_abort => Ok(()),
            Ok(effect) => Err(broken(rule, step, format!("{answer:?}"), format!("{effect:?}"))),
            Err(error) => Err(broken(rule, step, format!("{answer:?}"), error)),
        }
    }

    /// Finishes a branch that voted to commit, which must succeed whatever has happened since.
    pub(super) async fn end(&self, step: &str, branch: &BranchId, finish: Finish) -> Checked {
        self.expect_finish(Must(4), step, branch, finish, Applied).await
    }

    pub(super) async fn commit(&self, step: &str, branch: &BranchId) -> Checked {
        self.end(step, branch, Commit).await
    }

    pub(super) async fn expect_effect(&self, rule: Rule, step: &str, item: &str, expected: u64) -> Checked {
        let found = self.harness.effect(self.store(), item).await;
        let found = found.map_err(|error| of_harness("read an effect", &error))?;
        let times = |count: u64| format!("work on {item:?} in effect {count} time(s)");
        if found == expected {
            return Ok(());
        }
        Err(broken(rule, step, times(expected), times(found)))
    }

    pub(super) async fn expect_state(
        &self,
        rule: Rule,
        step: &str,
        branch: &BranchId,
        expected: BranchState,
    ) -> Checked {
        let found = self.store().status(branch).await;
        let found = found.map_err(|error| broken(rule, step, format!("status {expected:?}"), error))?;
        if self.may_say(found, expected) {
            return Ok(());
        }
        expect_equal(rule, &format!("{step}: status"), &expected, &found)
    }

    /// Whether the store may say this of a branch that is in that state.
    pub(super) fn may_say(&self, found: BranchState, state: BranchState) -> bool {
        let is_over = matches!(state, BranchState::Committed | BranchState::Aborted);
        let is_forgotten = is_over && !self.harness.claims().remembers_outcomes;
        found == state || (is_forgotten && found == BranchState::Unknown)
    }

    /// The list is of exactly these branches, in the order of ids.
    pub(super) async fn expect_in_doubt(
        &self,
        rule: Rule,
        step: &str,
        expected: impl IntoIterator<Item = &BranchContext>,
    ) -> Checked {
        let found = self.in_doubt(rule, step).await?;
        let found: Vec<_> = found.into_iter().map(|context| context.branch).collect();
        let mut expected: Vec<_> = expected.into_iter().map(|context| context.branch).collect();
        expected.sort();
        expect_equal(rule, &format!("{step}: in_doubt"), &expected, &found)
    }

    /// As [`expect_in_doubt`](Self::expect_in_doubt), but compares the whole contexts.
    pub(super) async fn expect_contexts(
        &self,
        rule: Rule,
        step: &str,
        expected: impl IntoIterator<Item = &BranchContext>,
    ) -> Checked {
        let found = self.in_doubt(rule, step).await?;
        let mut expected: Vec<_> = expected.into_iter().cloned().collect();
        expected.sort_by_key(|context| context.branch);
        expect_equal(rule, &format!("{step}: contexts of in_doubt"), &expected, &found)
    }

    async fn in_doubt(&self, rule: Rule, step: &str) -> Result<Vec<BranchContext>, Stop> {
        let found = self.store().in_doubt().await;
        let found = found.map_err(|error| broken(rule, step, "a list of what is in doubt", error))?;
        for one in &found {
            let mut proofs = self.proofs.borrow_mut();
            let voted = *proofs.entry(one.context.branch).or_insert(one.proof);
            expect_equal(rule, &format!("{step}: a proof in in_doubt"), &voted, &one.proof)?;
        }
        Ok(found.into_iter().map(|branch| branch.context).collect())
    }

    pub(super) async fn forget(&self, step: &str, watermark: &Watermark) -> Checked {
        let forgotten = self.store().forget(watermark).await;
        let forgotten = forgotten.map_err(|error| broken(Must(11), step, "forget succeeds", error));
        forgotten.map(drop)
    }
}

/// Waits until a branch's deadline has passed, by the clock that it was made with.
pub(super) async fn until_past(context: &BranchContext) {
    /// The store's clock may be a little behind.
    const MARGIN_MS: u64 = 50;
    loop {
        let left_ms = context.deadline.plus(MARGIN_MS).0.saturating_sub(now().0);
        if left_ms == 0 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(left_ms)).await;
    }
}

/// The result of `work`; `None` if it takes longer than `limit`.
pub(super) async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(limit, work).await.ok()
}

pub(super) fn of_harness(step: &str, error: &BoxError) -> Stop {
    broken(Rule::Ordinary, format!("harness: {step}"), "it succeeds", error)
}
