//! Checks of MUST 4, 8 and 12 with unusual item names, large branches and many branches.

use crate::fixture::{Abort, CheckFixture, CheckResult, Commit, Must, expect_durable, violation};
use crate::{ContractRule, Harness};
use synod::resource::{BranchContext, RetryAdvice};

/// Unusual or hostile item names.
const UNUSUAL_NAMES: [&str; 10] = [
    "a b",
    "Größe 尺码 🪑",
    "it's \"quoted\" `so`",
    "'; DROP TABLE items; --",
    "back\\slash%_*?",
    "tab\tand\nline",
    "nul\0nul",
    "NULL",
    " ",
    "",
];

pub(super) async fn unusual_and_large_input<H: Harness>(mut fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(8);
    let long = "long ".repeat(300);
    let mut done = Vec::new();
    for (number, item) in (1..).zip(UNUSUAL_NAMES.into_iter().chain([&*long])) {
        let context = fixture.context(number);
        let step = format!("update {item:?}");
        match fixture.attempt(&context, item).await {
            Ok(vote) => {
                expect_durable(Must(6), &step, vote)?;
                fixture.commit(&step, &context.branch).await?;
                done.push(item);
            }
            // A resource manager may reject a name with an error, but must not truncate it.
            Err(error) if error.retry_advice() == RetryAdvice::Permanent => {
                fixture.expect_in_doubt(Must(7), &step, []).await?;
            }
            Err(error) => {
                return Err(violation(RULE, step, "a vote or a permanent error", error));
            }
        }
    }
    fixture.crash(()).await?;
    for item in done {
        fixture.expect_effect(RULE, "unusual names", item, 1).await?;
    }
    // One large branch that updates many items, some of them twice.
    let context = fixture.context(100);
    let mut tx = fixture.begin(&context).await?;
    for update in 0..300 {
        let worked = fixture
            .harness
            .work(&mut tx, &format!("large {}", update % 200))
            .await;
        worked.map_err(|error| {
            violation(
                RULE,
                format!("update {update} of a large branch"),
                "success",
                error,
            )
        })?;
    }
    fixture.prepare(&context, tx).await?;
    fixture.crash(()).await?;
    let step = "a large branch, after a crash";
    fixture.expect_in_doubt(Must(12), step, [&context]).await?;
    fixture.commit(step, &context.branch).await?;
    for item in 0..200 {
        let expected = if item < 100 { 2 } else { 1 };
        fixture
            .expect_effect(RULE, step, &format!("large {item}"), expected)
            .await?;
    }
    Ok(())
}

pub(super) async fn many_branches<H: Harness>(mut fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(8);
    const COUNT: u64 = 120;
    /// Number of concurrent branches.
    const CONCURRENCY: u64 = 24;
    let concurrency = if fixture.harness.claims().items_are_independent {
        CONCURRENCY
    } else {
        1
    };
    let item = |number: u64| format!("item {}", number % 40);
    let finish = |number: u64| {
        if number.is_multiple_of(3) { Abort } else { Commit }
    };
    for first in (0..COUNT).step_by(usize::try_from(concurrency).unwrap_or(1)) {
        let numbers: Vec<u64> = (first..COUNT.min(first + concurrency)).collect();
        let prepared = numbers.iter().map(|&number| {
            let (fixture, item) = (&fixture, item(number));
            async move { fixture.prepared(number, &item).await }
        });
        let prepared: Vec<BranchContext> = futures::future::try_join_all(prepared).await?;
        let step = format!("the batch starting at branch {first}");
        if first / concurrency % 2 == 1 {
            fixture.crash(()).await?;
        }
        fixture.expect_in_doubt(Must(12), &step, &prepared).await?;
        let finished = numbers.iter().zip(&prepared).map(|(&number, context)| {
            let (fixture, step) = (&fixture, &step);
            let finish = finish(number);
            async move { fixture.expect_applied(step, &context.branch, finish).await }
        });
        futures::future::try_join_all(finished).await?;
    }
    fixture.crash(()).await?;
    fixture.expect_in_doubt(Must(12), "at the end", []).await?;
    for number in 0..40 {
        let of_item = (0..COUNT).filter(|other| other % 40 == number);
        let expected = of_item.map(|number| finish(number).effect()).sum();
        fixture
            .expect_effect(RULE, "at the end", &item(number), expected)
            .await?;
    }
    for number in 0..COUNT {
        let (state, branch) = (finish(number).state(), fixture.branch(number));
        fixture
            .expect_state(Must(11), "at the end", &branch, state)
            .await?;
    }
    Ok(())
}
