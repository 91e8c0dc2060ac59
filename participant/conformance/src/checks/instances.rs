//! Checks of MUST 2, 4, 7 and 9 across processes that share a database. No process may rely on its in-memory
//! state alone.

use std::time::Duration;

use super::forget::expect_below_watermark;
use super::prepare::expect_rejected;
use crate::fixture::{
    Abort, AlreadyApplied, Applied, CheckFixture, CheckResult, Commit, Done, EarlyExit, Must, Unknown,
    expect_durable, violation, within,
};
use crate::{ContractRule, Harness, InstanceSupport};
use synod::resource::{
    BranchContext, FinishResult, PrepareResult, ResourceError, ResourceManager, RetryAdvice,
};

/// Time after which an operation is considered blocked by another process.
const BLOCKED_AFTER: Duration = Duration::from_millis(200);

pub(super) async fn another_finishes<H: Harness>(mut fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(9);
    let instances = fixture.harness.claims().instances;
    if instances == InstanceSupport::NotTested {
        return Err(EarlyExit::Skipped("the harness cannot open a database twice"));
    }
    let prepared = fixture.prepared(1, "item").await?;
    let opened = fixture.harness.open(&fixture.database).await;
    if instances == InstanceSupport::One {
        let rule = ContractRule::Claim("a database cannot be opened twice");
        match opened {
            Err(ResourceError::AlreadyOpen { .. }) => {}
            Err(error) => return Err(violation(rule, "open the database twice", "AlreadyOpen", error)),
            Ok(_) => {
                return Err(violation(
                    rule,
                    "open the database twice",
                    "AlreadyOpen",
                    "a second handle",
                ));
            }
        }
        // A second process starts after the first has exited.
        fixture.reopen().await?;
        let step = "the next process";
        fixture
            .expect_finish(RULE, step, &prepared.branch, Commit, Applied)
            .await?;
        return fixture.expect_effect(RULE, step, "item", 1).await;
    }
    let step = "a second instance while the preparing instance is running";
    let other = opened.map_err(|error| violation(RULE, step, "the database opens", error))?;
    let listed = other.in_doubt().await;
    let listed = listed.map_err(|error| violation(RULE, step, "a list", error))?;
    if !listed.iter().any(|branch| branch.context == prepared) {
        return Err(violation(
            Must(12),
            step,
            format!("{prepared:?} listed"),
            format!("{listed:?}"),
        ));
    }
    // While the preparing connection is open, the commit succeeds or returns `Busy`, but never `Unknown`.
    let mut is_applied = false;
    for _ in 0..20 {
        match other.commit(&prepared.branch).await {
            Ok(FinishResult::Applied | FinishResult::AlreadyApplied) => {
                is_applied = true;
                break;
            }
            Err(error) if error.retry_advice() == RetryAdvice::RetryCall => {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            result => return Err(violation(RULE, step, "Applied or Busy", format!("{result:?}"))),
        }
    }
    fixture
        .expect_effect(RULE, step, "item", u64::from(is_applied))
        .await?;
    // The preparing instance exits and the other one takes over.
    fixture.replace(other);
    let step = "a second instance after the preparing instance has exited";
    fixture
        .expect_finish(RULE, step, &prepared.branch, Commit, Done)
        .await?;
    fixture
        .expect_finish(RULE, step, &prepared.branch, Commit, AlreadyApplied)
        .await?;
    fixture.expect_effect(RULE, step, "item", 1).await?;
    // An instance can also abort a branch that another one prepared.
    let aborted = fixture.prepared(2, "item").await?;
    let other = fixture.harness.open(&fixture.database).await;
    let other = other.map_err(|error| violation(RULE, step, "the database opens", error))?;
    fixture.replace(other);
    fixture
        .expect_finish(RULE, step, &aborted.branch, Abort, Applied)
        .await?;
    fixture.expect_effect(RULE, step, "item", 1).await
}

pub(super) async fn are_consistent<H: Harness>(one: CheckFixture<'_, H>) -> CheckResult {
    if one.harness.claims().instances != InstanceSupport::Many {
        return Err(EarlyExit::Skipped("the harness cannot open a database twice"));
    }
    let other = one.second_instance().await?;
    let mut effect = 0;
    for (round, has_voted) in [false, true].into_iter().enumerate() {
        let number = 10 * (round as u64 + 1);
        compete(&one, &other, number, has_voted, &mut effect).await?;
        compete(&other, &one, number + 5, has_voted, &mut effect).await?;
    }
    abort_applies_across_instances(&one, &other, 50, effect).await?;
    if one.harness.claims().remembers_outcomes {
        watermark_applies_across_instances(&one, &other, 60, effect).await?;
    }
    Ok(())
}

/// Two instances update one item, the second before the first has committed. If both commit, the later one
/// must have seen the earlier one's update.
async fn compete<H: Harness>(
    first: &CheckFixture<'_, H>,
    second: &CheckFixture<'_, H>,
    number: u64,
    has_voted: bool,
    effect: &mut u64,
) -> CheckResult {
    let step = if has_voted {
        "update an item changed by another instance's prepared branch"
    } else {
        "update an item that another instance is updating"
    };
    let context = first.context(number);
    let mut open = Some(first.work(&context, "item").await?);
    if has_voted && let Some(tx) = open.take() {
        first.prepare(&context, tx).await?;
    }
    let contender = second.context_of(second.branch(number + 1), 10_000);
    let mut waiting = Box::pin(second.attempt(&contender, "item"));
    let early = within(BLOCKED_AFTER, &mut waiting).await;
    let is_waiting = early.is_none();
    if let Some(result) = early {
        *effect += commit_if_prepared(second, step, &contender, result).await?;
    }
    let vote = match open {
        Some(tx) => first.vote(&context, tx).await,
        None => Ok(PrepareResult::Durable),
    };
    *effect += commit_if_prepared(first, step, &context, vote).await?;
    if is_waiting {
        *effect += commit_if_prepared(second, step, &contender, waiting.await).await?;
    }
    for instance in [first, second] {
        instance.expect_effect(Must(4), step, "item", *effect).await?;
    }
    Ok(())
}

/// Commits the branch if it voted to commit. Returns the number of updates committed.
async fn commit_if_prepared<H: Harness>(
    fixture: &CheckFixture<'_, H>,
    step: &str,
    context: &BranchContext,
    vote: Result<PrepareResult, ResourceError>,
) -> Result<u64, EarlyExit> {
    match vote {
        Ok(vote) => {
            expect_durable(Must(6), step, vote)?;
            fixture.commit(step, &context.branch).await?;
            Ok(1)
        }
        Err(error) if error.retry_advice() == RetryAdvice::RetryTransaction => Ok(0),
        Err(error) => {
            let expected = "a vote, or an error that advises a new transaction";
            Err(violation(Must(4), step, expected, error))
        }
    }
}

/// An outcome can be delivered to any process, even while the branch is still active in another one.
async fn abort_applies_across_instances<H: Harness>(
    worker: &CheckFixture<'_, H>,
    other: &CheckFixture<'_, H>,
    number: u64,
    effect: u64,
) -> CheckResult {
    const RULE: ContractRule = Must(7);
    let context = worker.context(number);
    let branch = &context.branch;
    let tx = worker.work(&context, "item").await?;
    let step = "abort a branch that is active in another instance";
    let is_acknowledged = match within(BLOCKED_AFTER, other.finish(branch, Abort)).await {
        Some(Ok(FinishResult::Applied | FinishResult::AlreadyApplied)) => true,
        // The resource manager may reject the abort while the branch is active. The abort is then retried.
        None => false,
        Some(result) => return Err(violation(Must(9), step, "Applied or Busy", format!("{result:?}"))),
    };
    let vote = worker.vote(&context, tx).await;
    if is_acknowledged {
        let step = "prepare after another instance has aborted the branch";
        expect_rejected(worker, step, &context, vote).await?;
    }
    worker.expect_finish(Must(9), step, branch, Abort, Done).await?;
    for instance in [worker, other] {
        instance.expect_in_doubt(RULE, step, []).await?;
        instance
            .expect_finish(RULE, step, branch, Commit, Unknown)
            .await?;
        instance.expect_effect(RULE, step, "item", effect).await?;
    }
    Ok(())
}

/// The coordinator sends the watermark to one process, but the commit markers below it are deleted for all of
/// them.
async fn watermark_applies_across_instances<H: Harness>(
    notified: &CheckFixture<'_, H>,
    other: &CheckFixture<'_, H>,
    number: u64,
    effect: u64,
) -> CheckResult {
    let slow = other.context(number);
    let tx = other.work(&slow, "item").await?;
    let watermark = notified.watermark(notified.began_at(number + 10), &[]);
    notified
        .forget("while a branch is active in another instance", &watermark)
        .await?;
    let step = "prepare a branch that began below the watermark set by another instance";
    expect_below_watermark(step, other.vote(&slow, tx).await.err())?;
    let step = "begin below the watermark set by another instance";
    expect_below_watermark(step, other.store().begin(&other.context(number + 1)).await.err())?;
    let next = other.prepared(number + 10, "item").await?;
    let step = "at the watermark";
    other.commit(step, &next.branch).await?;
    notified.expect_effect(Must(8), step, "item", effect + 1).await
}
