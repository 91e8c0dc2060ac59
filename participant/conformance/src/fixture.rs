//! The fixture of one check: its database, and the steps and assertions that checks are built from.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::{Debug, Display};
use std::future::Future;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use synod::{BranchId, CallId, ClusterId, ExecutionId, Gtid, UnixMillis};

pub(super) use self::ExpectedFinish::{AlreadyApplied, Applied, Done, Unknown};
pub(super) use self::FinishAction::{Abort, Commit};
pub(super) use super::ContractRule::Must;
use super::{ContractRule, ContractViolation, Harness, OpenTransaction};
use synod::BoxError;
use synod::resource::{
    BranchContext, BranchState, FinishResult, PrepareResult, ResourceError, ResourceManager, RetryAdvice,
    Watermark,
};

/// Cluster id to which every test database is bound.
pub(super) const CLUSTER_ID: ClusterId = ClusterId([7; 16]);

/// Age of a check's transaction number 0. Transactions begin in the past because a watermark must not be
/// ahead of the clock.
const BASE_AGE_MS: u64 = 10 * 60 * 1000;

/// Default branch timeout; longer than the timeout of a check.
const DEADLINE_MS: u64 = 5 * 60 * 1000;

/// Maximum time for retrying a call while the resource manager advises a retry.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Time by which a wait may exceed its deadline on a loaded machine.
pub(super) const GRACE: Duration = Duration::from_secs(5);

/// The reason that a check ends early.
#[derive(Debug)]
pub(super) enum EarlyExit {
    Failed(ContractViolation),
    Skipped(&'static str),
}

pub(super) type CheckResult = Result<(), EarlyExit>;

pub(super) fn violation(
    rule: ContractRule,
    step: impl Into<String>,
    expected: impl Display,
    found: impl Display,
) -> EarlyExit {
    EarlyExit::Failed(ContractViolation {
        rule,
        step: step.into(),
        expected: expected.to_string(),
        found: found.to_string(),
    })
}

pub(super) fn expect_equal<T: PartialEq + Debug>(
    rule: ContractRule,
    step: &str,
    expected: &T,
    found: &T,
) -> CheckResult {
    if expected == found {
        return Ok(());
    }
    Err(violation(
        rule,
        step,
        format!("{expected:?}"),
        format!("{found:?}"),
    ))
}

pub(super) fn expect_durable(rule: ContractRule, step: &str, prepared: PrepareResult) -> CheckResult {
    match prepared {
        PrepareResult::Durable => Ok(()),
        PrepareResult::ReadOnly => Err(violation(rule, step, "Durable", format!("{prepared:?}"))),
    }
}

pub(super) fn now() -> UnixMillis {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixMillis(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

/// The expected result of a commit or abort.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpectedFinish {
    Applied,
    AlreadyApplied,
    /// Either `Applied` or `AlreadyApplied`.
    Done,
    Unknown,
}

impl ExpectedFinish {
    fn allows(self, effect: &FinishResult) -> bool {
        match (self, effect) {
            (Self::Applied | Self::Done, FinishResult::Applied)
            | (Self::AlreadyApplied | Self::Done, FinishResult::AlreadyApplied)
            | (Self::Unknown, FinishResult::Unknown { .. }) => true,
            (_, FinishResult::Applied | FinishResult::AlreadyApplied | FinishResult::Unknown { .. }) => false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FinishAction {
    Commit,
    Abort,
}

impl FinishAction {
    pub(super) const BOTH: [Self; 2] = [Self::Commit, Self::Abort];

    pub(super) fn opposite(self) -> Self {
        match self {
            Self::Commit => Self::Abort,
            Self::Abort => Self::Commit,
        }
    }

    /// Returns the number of updates that one branch contributes with this outcome.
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

pub(super) struct CheckFixture<'harness, H: Harness> {
    pub(super) harness: &'harness H,
    pub(super) database: Rc<H::Database>,
    store: Option<H::Store>,
    /// Begin time of transaction 0.
    base: UnixMillis,
    aborted: Rc<RefCell<BTreeSet<BranchId>>>,
}

impl<'harness, H: Harness> CheckFixture<'harness, H> {
    /// Creates, opens and binds a database.
    pub(super) async fn bound(harness: &'harness H, check: &str) -> Result<Self, EarlyExit> {
        let fixture = Self::unbound(harness, check).await?;
        let identity = fixture.store().identity(Some(CLUSTER_ID)).await;
        identity.map_err(|error| violation(Must(13), "bind a new database", "success", error))?;
        Ok(fixture)
    }

    pub(super) async fn unbound(harness: &'harness H, check: &str) -> Result<Self, EarlyExit> {
        let database = harness.create(check).await;
        let database = database.map_err(|error| harness_error("create a database", &error))?;
        let mut fixture = Self {
            harness,
            database: Rc::new(database),
            store: None,
            base: now().minus(BASE_AGE_MS),
            aborted: Rc::default(),
        };
        fixture.open().await?;
        Ok(fixture)
    }

    /// Opens the same database concurrently, as a second process would.
    pub(super) async fn second_instance(&self) -> Result<Self, EarlyExit> {
        let mut fixture = Self {
            harness: self.harness,
            database: Rc::clone(&self.database),
            store: None,
            base: self.base,
            aborted: Rc::clone(&self.aborted),
        };
        fixture.open().await?;
        Ok(fixture)
    }

    async fn open(&mut self) -> CheckResult {
        let store = self.harness.open(&self.database).await;
        let store = store
            .map_err(|error| violation(ContractRule::Ordinary, "open the database", "success", error))?;
        self.store = Some(store);
        Ok(())
    }

    pub(super) fn store(&self) -> &H::Store {
        self.store
            .as_ref()
            .expect("the resource manager is open except during a reopen")
    }

    /// Simulates a crash that loses `in_memory`, then reopens the database. An abort need not be durable: a
    /// branch that reappears as prepared is aborted again.
    pub(super) async fn crash<T>(&mut self, in_memory: T) -> CheckResult {
        let crashed = self.harness.crash(&self.database).await;
        crashed.map_err(|error| harness_error("crash", &error))?;
        drop(in_memory);
        self.store = None;
        self.open().await?;
        let step = "recover after a crash";
        let listed = self.store().in_doubt().await;
        let listed = listed.map_err(|error| violation(Must(12), step, "a list", error))?;
        for branch in listed.iter().map(|one| one.context.branch) {
            if self.aborted.borrow().contains(&branch) {
                let again = self.finish(&branch, FinishAction::Abort).await;
                again.map_err(|error| violation(Must(9), step, "a successful abort", error))?;
            }
        }
        Ok(())
    }

    /// Closes the database cleanly and reopens it.
    pub(super) async fn reopen(&mut self) -> CheckResult {
        self.store = None;
        self.open().await
    }

    /// Closes this instance cleanly and continues with `other`, which is already open.
    pub(super) fn replace(&mut self, other: H::Store) {
        self.store = Some(other);
    }

    /// Returns the begin time of the numbered transaction.
    pub(super) fn began_at(&self, number: u64) -> UnixMillis {
        self.base.plus(number)
    }

    pub(super) fn branch(&self, number: u64) -> BranchId {
        self.branch_of(number, number)
    }

    /// Returns the branch id for one call of the numbered transaction.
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
            cluster_id: CLUSTER_ID,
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

    // The steps of a branch, each expected to succeed.

    pub(super) async fn begin(&self, context: &BranchContext) -> Result<OpenTransaction<H>, EarlyExit> {
        let begun = self.store().begin(context).await;
        begun.map_err(|error| violation(ContractRule::Ordinary, "begin a branch", "success", error))
    }

    pub(super) async fn work(
        &self,
        context: &BranchContext,
        item: &str,
    ) -> Result<OpenTransaction<H>, EarlyExit> {
        let mut tx = self.begin(context).await?;
        let worked = self.harness.work(&mut tx, item).await;
        worked.map_err(|error| {
            violation(
                ContractRule::Ordinary,
                format!("update {item:?}"),
                "success",
                error,
            )
        })?;
        Ok(tx)
    }

    pub(super) async fn prepare(&self, context: &BranchContext, tx: OpenTransaction<H>) -> CheckResult {
        let step = "prepare a branch that has written";
        match self.vote(context, tx).await {
            Ok(vote) => expect_durable(Must(6), step, vote),
            Err(error) => Err(violation(ContractRule::Ordinary, step, "a vote to commit", error)),
        }
    }

    /// Runs a branch with one update and prepares it.
    pub(super) async fn prepared(&self, number: u64, item: &str) -> Result<BranchContext, EarlyExit> {
        let context = self.context(number);
        let tx = self.work(&context, item).await?;
        self.prepare(&context, tx).await?;
        Ok(context)
    }

    /// Begins, updates and prepares. Returns the resource manager's error if any step fails.
    pub(super) async fn attempt(
        &self,
        context: &BranchContext,
        item: &str,
    ) -> Result<PrepareResult, ResourceError> {
        let mut tx = self.store().begin(context).await?;
        self.harness.work(&mut tx, item).await?;
        self.vote(context, tx).await
    }

    pub(super) async fn vote(
        &self,
        context: &BranchContext,
        tx: OpenTransaction<H>,
    ) -> Result<PrepareResult, ResourceError> {
        self.store().prepare(context, tx).await
    }

    /// Commits or aborts, retrying while the resource manager advises it.
    pub(super) async fn finish(
        &self,
        branch: &BranchId,
        finish: FinishAction,
    ) -> Result<FinishResult, ResourceError> {
        let begun = Instant::now();
        loop {
            let result = match finish {
                FinishAction::Commit => self.store().commit(branch).await,
                FinishAction::Abort => self.store().abort(branch).await,
            };
            match result {
                Err(error)
                    if error.retry_advice() == RetryAdvice::RetryCall && begun.elapsed() < RETRY_TIMEOUT =>
                {
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                result => {
                    if finish == FinishAction::Abort && result.is_ok() {
                        self.aborted.borrow_mut().insert(*branch);
                    }
                    return result;
                }
            }
        }
    }

    pub(super) async fn expect_finish(
        &self,
        rule: ContractRule,
        step: &str,
        branch: &BranchId,
        finish: FinishAction,
        expected: ExpectedFinish,
    ) -> CheckResult {
        let step = format!("{step}, {finish:?}");
        // Without abort records, a resource manager returns the same result for every abort.
        let is_any_abort = finish == FinishAction::Abort && !self.harness.claims().remembers_outcomes;
        match self.finish(branch, finish).await {
            Ok(effect) if expected.allows(&effect) => Ok(()),
            Ok(FinishResult::Applied | FinishResult::AlreadyApplied) if is_any_abort => Ok(()),
            Ok(effect) => Err(violation(
                rule,
                step,
                format!("{expected:?}"),
                format!("{effect:?}"),
            )),
            Err(error) => Err(violation(rule, step, format!("{expected:?}"), error)),
        }
    }

    /// Finishes a branch that voted to commit. This must always succeed.
    pub(super) async fn expect_applied(
        &self,
        step: &str,
        branch: &BranchId,
        finish: FinishAction,
    ) -> CheckResult {
        self.expect_finish(Must(4), step, branch, finish, Applied).await
    }

    pub(super) async fn commit(&self, step: &str, branch: &BranchId) -> CheckResult {
        self.expect_applied(step, branch, Commit).await
    }

    pub(super) async fn expect_effect(
        &self,
        rule: ContractRule,
        step: &str,
        item: &str,
        expected: u64,
    ) -> CheckResult {
        let found = self.harness.effect(self.store(), item).await;
        let found = found.map_err(|error| harness_error("read the committed count", &error))?;
        let times = |count: u64| format!("{count} committed update(s) of {item:?}");
        if found == expected {
            return Ok(());
        }
        Err(violation(rule, step, times(expected), times(found)))
    }

    pub(super) async fn expect_state(
        &self,
        rule: ContractRule,
        step: &str,
        branch: &BranchId,
        expected: BranchState,
    ) -> CheckResult {
        let found = self.store().status(branch).await;
        let found = found.map_err(|error| violation(rule, step, format!("status {expected:?}"), error))?;
        if self.is_valid_status(found, expected) {
            return Ok(());
        }
        expect_equal(rule, &format!("{step}: status"), &expected, &found)
    }

    /// Returns whether `found` is a valid status for a branch in `state`.
    pub(super) fn is_valid_status(&self, found: BranchState, state: BranchState) -> bool {
        let is_over = matches!(state, BranchState::Committed | BranchState::Aborted);
        let is_forgotten = is_over && !self.harness.claims().remembers_outcomes;
        found == state || (is_forgotten && found == BranchState::Unknown)
    }

    /// Checks that exactly these branches are in doubt, in id order.
    pub(super) async fn expect_in_doubt(
        &self,
        rule: ContractRule,
        step: &str,
        expected: impl IntoIterator<Item = &BranchContext>,
    ) -> CheckResult {
        let found = self.in_doubt(rule, step).await?;
        let found: Vec<_> = found.into_iter().map(|context| context.branch).collect();
        let mut expected: Vec<_> = expected.into_iter().map(|context| context.branch).collect();
        expected.sort();
        expect_equal(rule, &format!("{step}: in_doubt"), &expected, &found)
    }

    /// Like [`expect_in_doubt`](Self::expect_in_doubt), but compares the full contexts.
    pub(super) async fn expect_contexts(
        &self,
        rule: ContractRule,
        step: &str,
        expected: impl IntoIterator<Item = &BranchContext>,
    ) -> CheckResult {
        let found = self.in_doubt(rule, step).await?;
        let mut expected: Vec<_> = expected.into_iter().cloned().collect();
        expected.sort_by_key(|context| context.branch);
        expect_equal(rule, &format!("{step}: contexts of in_doubt"), &expected, &found)
    }

    async fn in_doubt(&self, rule: ContractRule, step: &str) -> Result<Vec<BranchContext>, EarlyExit> {
        let found = self.store().in_doubt().await;
        let found = found.map_err(|error| violation(rule, step, "a list of in-doubt branches", error))?;
        Ok(found.into_iter().map(|branch| branch.context).collect())
    }

    pub(super) async fn forget(&self, step: &str, watermark: &Watermark) -> CheckResult {
        let forgotten = self.store().forget(watermark).await;
        let forgotten = forgotten.map_err(|error| violation(Must(11), step, "forget succeeds", error));
        forgotten.map(drop)
    }
}

/// Waits until the branch's deadline has passed on the local clock.
pub(super) async fn sleep_past_deadline(context: &BranchContext) {
    /// The database's clock may lag slightly.
    const MARGIN_MS: u64 = 50;
    loop {
        let left_ms = context.deadline.plus(MARGIN_MS).0.saturating_sub(now().0);
        if left_ms == 0 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(left_ms)).await;
    }
}

/// Returns the result of `work`, or `None` if it takes longer than `limit`.
pub(super) async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(limit, work).await.ok()
}

pub(super) fn harness_error(step: &str, error: &BoxError) -> EarlyExit {
    violation(
        ContractRule::Ordinary,
        format!("harness: {step}"),
        "success",
        error,
    )
}
