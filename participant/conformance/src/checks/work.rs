//! Checks of MUST 1 and 2: local transactions.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::time::Duration;

use futures::FutureExt as _;

use crate::fixture::{
    Abort, Applied, CheckFixture, CheckResult, Commit, Must, Unknown, expect_equal, now, sleep_past_deadline,
    violation, within,
};
use crate::{ContractRule, Harness};
use synod::ClusterId;
use synod::resource::{BranchContext, BranchState, ResourceError, ResourceManager, RetryAdvice};

const RULE: ContractRule = Must(1);

/// A read that takes longer is assumed to be blocked on a lock, and so is not a dirty read.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn is_invisible_until_commit<H: Harness>(fixture: CheckFixture<'_, H>) -> CheckResult {
    for (number, finish, before) in [(1, Commit, 0), (2, Abort, 1)] {
        let context = fixture.context(number);
        let tx = fixture.work(&context, "item").await?;
        fixture
            .expect_state(RULE, "after the update", &context.branch, BranchState::Working)
            .await?;
        expect_invisible(&fixture, 10 * number, "after the update", before).await?;
        fixture.prepare(&context, tx).await?;
        fixture
            .expect_state(Must(4), "after the vote", &context.branch, BranchState::Prepared)
            .await?;
        expect_invisible(&fixture, 10 * number + 1, "after the vote", before).await?;
        fixture
            .expect_applied("a prepared branch", &context.branch, finish)
            .await?;
        fixture
            .expect_state(RULE, "after the outcome", &context.branch, finish.state())
            .await?;
        fixture
            .expect_effect(Must(8), "after the outcome", "item", 1)
            .await?;
    }
    // Abort a branch that is still active.
    let context = fixture.context(3);
    let tx = fixture.work(&context, "item").await?;
    fixture
        .expect_finish(Must(9), "an active branch", &context.branch, Abort, Applied)
        .await?;
    drop(tx);
    fixture
        .expect_effect(RULE, "after aborting an active branch", "item", 1)
        .await
}

/// Checks that the update is visible neither outside a transaction nor in another transaction.
async fn expect_invisible<H: Harness>(
    fixture: &CheckFixture<'_, H>,
    number: u64,
    step: &str,
    before: u64,
) -> CheckResult {
    fixture.expect_effect(RULE, step, "item", before).await?;
    let context = fixture.context(1000 + number);
    let read = async {
        let mut tx = fixture.store().begin(&context).await?;
        fixture.harness.read(&mut tx, "item").await
    };
    match within(READ_TIMEOUT, read).await {
        // A blocked or rejected read sees nothing.
        None | Some(Err(_)) => Ok(()),
        Some(Ok(seen)) => expect_equal(RULE, &format!("{step}: read from another branch"), &before, &seen),
    }
}

pub(super) async fn dropped_leaves_nothing<H: Harness>(fixture: CheckFixture<'_, H>) -> CheckResult {
    let dropped = fixture.context(1);
    drop(fixture.work(&dropped, "item").await?);
    expect_no_trace(&fixture, "after a dropped transaction", &dropped, 0).await?;

    let panicked = fixture.context(2);
    let tx = fixture.work(&panicked, "item").await?;
    let panic = AssertUnwindSafe(async move {
        let _tx = tx;
        // Unlike `panic!`, this prints nothing to stderr.
        resume_unwind(Box::new("simulated application panic"));
    });
    let _ = panic.catch_unwind().await;
    expect_no_trace(&fixture, "after a panic", &panicked, 1).await
}

/// Checks that the branch left no trace and that the next branch can lock the item immediately.
async fn expect_no_trace<H: Harness>(
    fixture: &CheckFixture<'_, H>,
    step: &str,
    context: &BranchContext,
    before: u64,
) -> CheckResult {
    fixture.expect_effect(RULE, step, "item", before).await?;
    fixture.expect_in_doubt(RULE, step, []).await?;
    fixture
        .expect_state(RULE, step, &context.branch, BranchState::Unknown)
        .await?;
    fixture
        .expect_finish(Must(9), step, &context.branch, Commit, Unknown)
        .await?;
    let mut next = fixture.context(100 + before);
    next.deadline = now().plus(3_000);
    if let Err(error) = fixture.attempt(&next, "item").await {
        let step = format!("{step}: the next branch on the same item");
        return Err(violation(RULE, step, "the lock is released", error));
    }
    fixture.commit(step, &next.branch).await?;
    fixture.expect_effect(Must(8), step, "item", before + 1).await
}

pub(super) async fn foreign_and_expired_is_rejected<H: Harness>(fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(2);
    let foreign = BranchContext {
        cluster_id: ClusterId([8; 16]),
        ..fixture.context(1)
    };
    let step = "begin for another coordinator";
    match fixture.store().begin(&foreign).await {
        Ok(_) => return Err(violation(RULE, step, "ForeignClusterId", "a local transaction")),
        Err(ResourceError::ForeignClusterId { .. }) => {}
        Err(error) => return Err(violation(RULE, step, "ForeignClusterId", error)),
    }
    let step = "begin after the deadline";
    let begun = fixture
        .store()
        .begin(&fixture.context_of(fixture.branch(2), 0))
        .await;
    expect_deadline_exceeded(step, begun.err())?;
    // The branch begins in time but prepares too late. If the update itself misses the deadline on a loaded
    // machine, retry with a longer timeout.
    let mut limit_ms = 250;
    let (slow, tx) = loop {
        let context = fixture.context_of(fixture.branch(limit_ms), limit_ms);
        match fixture.work(&context, "item").await {
            Ok(tx) => break (context, tx),
            Err(_) if context.deadline <= now() && limit_ms < 8_000 => limit_ms *= 2,
            Err(stop) => return Err(stop),
        }
    };
    sleep_past_deadline(&slow).await;
    let step = "prepare after the deadline";
    expect_deadline_exceeded(step, fixture.vote(&slow, tx).await.err())?;
    fixture.expect_in_doubt(Must(7), step, []).await?;
    // Prepare a transaction with a different context than it began with.
    let own = fixture.context(3);
    let tx = fixture.work(&own, "item").await?;
    let foreign = BranchContext {
        cluster_id: ClusterId([8; 16]),
        ..own.clone()
    };
    let step = "prepare with a different cluster id than begin";
    match fixture.vote(&foreign, tx).await {
        Err(ResourceError::ForeignClusterId { .. } | ResourceError::Invalid { .. }) => {}
        result => {
            return Err(violation(
                RULE,
                step,
                "ForeignClusterId or Invalid",
                format!("{result:?}"),
            ));
        }
    }
    fixture.expect_in_doubt(Must(7), step, []).await?;
    fixture.expect_effect(Must(1), step, "item", 0).await
}

fn expect_deadline_exceeded(step: &str, result: Option<ResourceError>) -> CheckResult {
    const RULE: ContractRule = Must(2);
    match result {
        Some(error) if error.retry_advice() == RetryAdvice::RetryTransaction => Ok(()),
        Some(error) => Err(violation(RULE, step, "DeadlineExceeded", error)),
        None => Err(violation(RULE, step, "DeadlineExceeded", "success")),
    }
}
