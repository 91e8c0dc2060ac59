//! Checks of MUST 2, 5 and 11: proof of commit and the watermark.

use crate::fixture::{
    Abort, AlreadyApplied, Applied, CheckFixture, CheckResult, Commit, EarlyExit, Must, violation,
};
use crate::{ContractRule, Harness};
use synod::UnixMillis;
use synod::resource::{BranchContext, FinishResult, ResourceError, ResourceManager, Watermark};

pub(super) async fn proof_is_kept_until_forgotten<H: Harness>(
    mut fixture: CheckFixture<'_, H>,
) -> CheckResult {
    const RULE: ContractRule = Must(11);
    for number in 1..=4 {
        let context = fixture.prepared(number, "item").await?;
        fixture.commit("a branch", &context.branch).await?;
    }
    fixture.crash(()).await?;
    for number in 1..=4 {
        let step = "before any forget";
        fixture
            .expect_finish(RULE, step, &fixture.branch(number), Commit, AlreadyApplied)
            .await?;
    }
    // Transactions 1, 2 and 3 are below the watermark, and 2 is unfinished.
    let watermark = fixture.watermark(fixture.began_at(4), &[2]);
    let back = Watermark {
        up_to: UnixMillis(0),
        unfinished: vec![],
    };
    for step in [
        "after forget",
        "after forget and a crash",
        "after a lower watermark",
    ] {
        match step {
            "after forget" => fixture.forget(step, &watermark).await?,
            "after forget and a crash" => fixture.crash(()).await?,
            _ => fixture.forget(step, &back).await?,
        }
        for number in [2, 4] {
            let step = format!("{step}: transaction {number} is unfinished or above the watermark");
            let branch = fixture.branch(number);
            fixture
                .expect_finish(RULE, &step, &branch, Commit, AlreadyApplied)
                .await?;
        }
        for number in [1, 3] {
            match fixture.finish(&fixture.branch(number), Commit).await {
                Ok(FinishResult::AlreadyApplied | FinishResult::Unknown { .. }) => {}
                Ok(FinishResult::Applied) => {
                    return Err(violation(Must(9), step, "AlreadyApplied or Unknown", "Applied"));
                }
                Err(error) => return Err(violation(Must(9), step, "a result", error)),
            }
        }
        fixture.expect_effect(Must(8), step, "item", 4).await?;
    }
    Ok(())
}

pub(super) async fn work_below_the_watermark_is_rejected<H: Harness>(
    mut fixture: CheckFixture<'_, H>,
) -> CheckResult {
    const RULE: ContractRule = Must(2);
    if !fixture.harness.claims().remembers_outcomes {
        return Err(EarlyExit::Skipped(
            "the resource manager keeps no abort records for a watermark to delete",
        ));
    }
    // This branch begins before the watermark advances and prepares afterwards.
    let slow = fixture.context(2);
    let tx = fixture.work(&slow, "item").await?;
    fixture
        .forget(
            "while a branch is active",
            &fixture.watermark(fixture.began_at(10), &[3]),
        )
        .await?;
    let step = "prepare a branch that began below the watermark";
    expect_below_watermark(step, fixture.vote(&slow, tx).await.err())?;
    fixture.expect_in_doubt(Must(7), step, []).await?;
    for step in [
        "begin below the watermark",
        "begin below the watermark after a crash",
    ] {
        for number in [1, 3, 9] {
            let begun = fixture.store().begin(&fixture.context(number)).await;
            expect_below_watermark(&format!("{step}, transaction {number}"), begun.err())?;
        }
        fixture.crash(()).await?;
    }
    fixture.expect_effect(Must(1), "at the end", "item", 0).await?;
    let at_the_watermark = fixture.prepared(10, "item").await?;
    fixture
        .expect_finish(
            RULE,
            "at the watermark",
            &at_the_watermark.branch,
            Commit,
            Applied,
        )
        .await
}

/// Expects the error [`ResourceError::BelowWatermark`].
pub(super) fn expect_below_watermark(step: &str, result: Option<ResourceError>) -> CheckResult {
    const RULE: ContractRule = Must(2);
    match result {
        Some(ResourceError::BelowWatermark { .. }) => Ok(()),
        Some(error) => Err(violation(RULE, step, "BelowWatermark", error)),
        None => Err(violation(RULE, step, "BelowWatermark", "success")),
    }
}

pub(super) async fn keeps_prepared_branches<H: Harness>(mut fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(5);
    let contexts: Vec<BranchContext> = if fixture.harness.claims().items_are_independent {
        vec![
            fixture.prepared(1, "one").await?,
            fixture.prepared(2, "two").await?,
        ]
    } else {
        vec![fixture.prepared(1, "one").await?]
    };
    for step in [
        "forget with prepared branches below the watermark",
        "crash after forget",
    ] {
        fixture
            .forget(step, &fixture.watermark(fixture.began_at(10), &[1]))
            .await?;
        fixture.expect_in_doubt(RULE, step, &contexts).await?;
        fixture.crash(()).await?;
        fixture.expect_in_doubt(RULE, step, &contexts).await?;
    }
    let mut finishes = [Commit, Abort].into_iter();
    for (context, item) in contexts.iter().zip(["one", "two"]) {
        let finish = finishes.next().unwrap_or(Commit);
        let step = format!("a branch below the watermark, on {item:?}");
        fixture
            .expect_finish(RULE, &step, &context.branch, finish, Applied)
            .await?;
        fixture
            .expect_effect(Must(8), &step, item, finish.effect())
            .await?;
    }
    // The transaction is listed as unfinished, so its proof of commit must be retained.
    fixture
        .forget("forget again", &fixture.watermark(fixture.began_at(10), &[1]))
        .await?;
    let (rule, branch) = (Must(11), &contexts[0].branch);
    fixture
        .expect_finish(
            rule,
            "repeat the commit of an unfinished transaction",
            branch,
            Commit,
            AlreadyApplied,
        )
        .await
}
