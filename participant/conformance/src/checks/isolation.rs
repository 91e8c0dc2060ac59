//! Checks of MUST 3 and 4 (locking), and of the isolation that a resource manager claims.

use std::time::{Duration, Instant};

use crate::fixture::{
    Applied, CheckFixture, CheckResult, Commit, EarlyExit, FinishAction, GRACE, Must, expect_durable,
    expect_equal, violation, within,
};
use crate::{ContractRule, Harness};
use synod::resource::{BranchContext, ResourceError, RetryAdvice};

/// Timeout of branches whose lock wait is expected to expire.
const SHORT_MS: u64 = 1_500;

pub(super) async fn lock_waits_time_out<H: Harness>(fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(3);
    let holder = fixture.context(1);
    let tx = fixture.work(&holder, "item").await?;
    let contender = fixture.context_of(fixture.branch(2), SHORT_MS);
    rejected_in_time(&fixture, RULE, "an item locked by an active branch", &contender).await?;
    fixture.prepare(&holder, tx).await?;
    let contender = fixture.context_of(fixture.branch(3), SHORT_MS);
    rejected_in_time(&fixture, RULE, "an item locked by a prepared branch", &contender).await?;
    // A second call in the same transaction would deadlock: it waits for an outcome that depends on that
    // call.
    let sibling = fixture.context_of(fixture.branch_of(1, 77), SHORT_MS);
    rejected_in_time(
        &fixture,
        RULE,
        "an item locked by a branch of the same transaction",
        &sibling,
    )
    .await?;
    let step = "after three rejected conflicting branches";
    fixture.expect_in_doubt(Must(7), step, [&holder]).await?;
    fixture.commit(step, &holder.branch).await?;
    fixture.expect_effect(Must(8), step, "item", 1).await
}

async fn rejected_in_time<H: Harness>(
    fixture: &CheckFixture<'_, H>,
    rule: ContractRule,
    step: &str,
    contender: &BranchContext,
) -> CheckResult {
    let limit = Duration::from_millis(SHORT_MS) + GRACE;
    match within(limit, fixture.attempt(contender, "item")).await {
        None => Err(violation(
            rule,
            step,
            format!("an error within {SHORT_MS} ms"),
            "still blocked",
        )),
        Some(Ok(vote)) => Err(violation(
            Must(4),
            step,
            "an error, because the lock is held",
            format!("{vote:?}"),
        )),
        Some(Err(error)) => match error.retry_advice() {
            RetryAdvice::RetryTransaction | RetryAdvice::Permanent => Ok(()),
            // Retrying the call would block again, in a transaction that has already expired.
            _ => Err(violation(
                rule,
                step,
                "an error that advises a new transaction",
                error,
            )),
        },
    }
}

pub(super) async fn conflicts_wait_or_are_rejected<H: Harness>(fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(4);
    let mut effect = 0;
    for (round, finish) in FinishAction::BOTH.into_iter().enumerate() {
        let number = 10 * (round as u64 + 1);
        let holder = fixture.prepared(number, "item").await?;
        effect += finish.effect();
        let contender = fixture.context(number + 1);
        let mut waiting = Box::pin(fixture.attempt(&contender, "item"));
        let early = within(Duration::from_millis(200), &mut waiting).await;
        let step = format!("update an in-doubt item whose outcome is {finish:?}");
        if let Some(Ok(vote)) = early {
            return Err(violation(
                RULE,
                step,
                "the update blocks or is rejected",
                format!("{vote:?}"),
            ));
        }
        fixture.expect_applied(&step, &holder.branch, finish).await?;
        let result = match early {
            Some(result) => result,
            None => waiting.await,
        };
        let (next, vote) = match result {
            Ok(vote) => (contender.branch, vote),
            Err(error) if error.retry_advice() == RetryAdvice::RetryTransaction => {
                // The error advised a new transaction, and the item is now unlocked.
                let again = fixture.context(number + 2);
                let vote = fixture.attempt(&again, "item").await;
                let vote =
                    vote.map_err(|error| violation(RULE, step.clone(), "the item is now unlocked", error))?;
                (again.branch, vote)
            }
            Err(error) => {
                return Err(violation(
                    RULE,
                    step,
                    "an error that advises a new transaction",
                    error,
                ));
            }
        };
        expect_durable(RULE, &step, vote)?;
        fixture.expect_effect(Must(1), &step, "item", effect).await?;
        fixture.commit(&step, &next).await?;
        effect += 1;
        fixture
            .expect_effect(Must(8), "after both branches on one item", "item", effect)
            .await?;
    }
    Ok(())
}

pub(super) async fn different_items_do_not_wait<H: Harness>(fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = ContractRule::Claim("branches on different items do not block each other");
    if !fixture.harness.claims().items_are_independent {
        return Err(EarlyExit::Skipped("the harness claims one lock for all items"));
    }
    let in_doubt = fixture.prepared(1, "one").await?;
    let working = fixture.context(2);
    let open = fixture.work(&working, "two").await?;
    for number in 3..=5 {
        let context = fixture.context_of(fixture.branch(number), SHORT_MS);
        let item = format!("item {number}");
        let step = format!("{item}, while other branches are in doubt or active");
        match within(Duration::from_millis(SHORT_MS), fixture.attempt(&context, &item)).await {
            Some(Ok(vote)) => expect_durable(RULE, &step, vote)?,
            Some(Err(error)) => return Err(violation(RULE, step, "a vote to commit", error)),
            None => return Err(violation(RULE, step, "a vote to commit", "blocked")),
        }
        fixture
            .expect_finish(RULE, &step, &context.branch, Commit, Applied)
            .await?;
        fixture.expect_effect(RULE, &step, &item, 1).await?;
    }
    fixture.prepare(&working, open).await?;
    for branch in [in_doubt.branch, working.branch] {
        fixture.commit("at the end", &branch).await?;
    }
    Ok(())
}

pub(super) async fn no_update_is_lost<H: Harness>(fixture: CheckFixture<'_, H>) -> CheckResult {
    const WORKERS: u64 = 6;
    const UPDATES_PER_WORKER: u64 = 5;
    const RULE: ContractRule = Must(8);
    let begun = Instant::now();
    let worker = async |worker: u64| -> CheckResult {
        let (mut number, mut done) = (worker * 10_000, 0);
        while done < UPDATES_PER_WORKER {
            number += 1;
            let context = fixture.context_of(fixture.branch(number), 10_000);
            let step = "concurrent updates of one item";
            match fixture.attempt(&context, "item").await {
                Ok(vote) => {
                    expect_durable(Must(6), step, vote)?;
                    fixture.commit(step, &context.branch).await?;
                    done += 1;
                }
                Err(error) if error.retry_advice() == RetryAdvice::RetryTransaction => {
                    if begun.elapsed() > Duration::from_secs(60) {
                        return Err(violation(RULE, step, "eventual success", error));
                    }
                }
                Err(error) => {
                    return Err(violation(
                        RULE,
                        step,
                        "an error that advises a new transaction",
                        error,
                    ));
                }
            }
        }
        Ok(())
    };
    futures::future::try_join_all((0..WORKERS).map(worker)).await?;
    fixture
        .expect_effect(RULE, "at the end", "item", WORKERS * UPDATES_PER_WORKER)
        .await
}

pub(super) async fn reads_are_repeatable<H: Harness>(fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = ContractRule::Claim("non-locking reads are repeatable");
    let failed = |step: &'static str| {
        move |error: ResourceError| violation(ContractRule::Ordinary, step, "a count", error)
    };
    // Every transaction sees its own writes.
    let context = fixture.context(1);
    let mut tx = fixture.work(&context, "item").await?;
    let seen = fixture
        .harness
        .read(&mut tx, "item")
        .await
        .map_err(failed("read the transaction's own write"))?;
    expect_equal(Must(1), "read the transaction's own write", &1, &seen)?;
    fixture.prepare(&context, tx).await?;
    fixture.commit("the update", &context.branch).await?;

    let claims = fixture.harness.claims();
    if !claims.repeatable_reads {
        return Ok(());
    }
    let reader = fixture.context(2);
    let mut tx = fixture.begin(&reader).await?;
    let first = fixture
        .harness
        .read(&mut tx, "item")
        .await
        .map_err(failed("first read"))?;
    expect_equal(RULE, "first read", &1, &first)?;
    if claims.items_are_independent {
        // With a single lock for all items, no writer can proceed, so reads are trivially repeatable.
        let writer = fixture.context_of(fixture.branch(3), SHORT_MS);
        // If reads take locks, the writer is rejected.
        if fixture.attempt(&writer, "item").await.is_ok() {
            fixture
                .commit("a writer concurrent with a reader", &writer.branch)
                .await?;
        }
    }
    let second = fixture
        .harness
        .read(&mut tx, "item")
        .await
        .map_err(failed("second read"))?;
    expect_equal(RULE, "second read, after a concurrent commit", &first, &second)?;
    drop(tx);
    fixture.expect_in_doubt(Must(12), "at the end", []).await
}
