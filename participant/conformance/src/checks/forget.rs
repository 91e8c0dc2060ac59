//! MUST 2, 5 and 11: proof, and the watermark.

use crate::trial::{Abort, AlreadyApplied, Applied, Checked, Commit, Must, Stop, Trial, broken};
use crate::{Harness, Rule};
use synod::UnixMillis;
use synod::resource::{BranchContext, Effect, ResourceError, ResourceManager, Watermark};

pub(super) async fn proof_is_kept_until_forgotten<H: Harness>(mut trial: Trial<'_, H>) -> Checked {
    const RULE: Rule = Must(11);
    for number in 1..=4 {
        let context = trial.prepared(number, "item").await?;
        trial.commit("a branch", &context.branch).await?;
    }
    trial.crash(()).await?;
    for number in 1..=4 {
        let step = "nothing was forgotten yet";
        trial
            .expect_finish(RULE, step, &trial.branch(number), Commit, AlreadyApplied)
            .await?;
    }
    // Transactions 1, 2 and 3 are below the watermark, and 2 is unfinished.
    let watermark = trial.watermark(trial.began_at(4), &[2]);
    let back = Watermark {
        up_to: UnixMillis(0),
        unfinished: vec![],
    };
    for step in [
        "after forget",
        "after forget and a crash",
        "after a watermark that goes back",
    ] {
        match step {
            "after forget" => trial.forget(step, &watermark).await?,
            "after forget and a crash" => trial.crash(()).await?,
            _ => trial.forget(step, &back).await?,
        }
        for number in [2, 4] {
            let step = format!("{step}: number {number} is listed, or above the watermark");
            let branch = trial.branch(number);
            trial
                .expect_finish(RULE, &step, &branch, Commit, AlreadyApplied)
                .await?;
        }
        for number in [1, 3] {
            match trial.finish(&trial.branch(number), Commit).await {
                Ok(Effect::AlreadyApplied | Effect::Unknown { .. }) => {}
                Ok(Effect::Applied) => return Err(broken(Must(9), step, "not again", "Applied")),
                Err(error) => return Err(broken(Must(9), step, "an answer", error)),
            }
        }
        trial.expect_effect(Must(8), step, "item", 4).await?;
    }
    Ok(())
}

pub(super) async fn work_below_the_watermark_is_refused<H: Harness>(mut trial: Trial<'_, H>) -> Checked {
    const RULE: Rule = Must(2);
    if !trial.harness.claims().remembers_outcomes {
        return Err(Stop::Skipped(
            "the store keeps no rows about aborts, which a watermark would let go",
        ));
    }
    // It begins before the watermark moves, and prepares after it.
    let slow = trial.context(2);
    let tx = trial.work(&slow, "item").await?;
    trial
        .forget("while a branch works", &trial.watermark(trial.began_at(10), &[3]))
        .await?;
    let step = "prepare of what began below the watermark";
    refused_below_the_watermark(step, trial.vote(&slow, tx).await.err())?;
    trial.expect_in_doubt(Must(7), step, []).await?;
    for step in ["begin below the watermark", "begin below it, after a crash"] {
        for number in [1, 3, 9] {
            let begun = trial.store().begin(&trial.context(number)).await;
            refused_below_the_watermark(&format!("{step}, number {number}"), begun.err())?;
        }
        trial.crash(()).await?;
    }
    trial.expect_effect(Must(1), "after all of it", "item", 0).await?;
    let at_the_watermark = trial.prepared(10, "item").await?;
    trial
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
pub(super) fn refused_below_the_watermark(step: &str, answer: Option<ResourceError>) -> Checked {
    const RULE: Rule = Must(2);
    match answer {
        Some(ResourceError::BelowWatermark { .. }) => Ok(()),
        Some(error) => Err(broken(RULE, step, "BelowWatermark", error)),
        None => Err(broken(RULE, step, "BelowWatermark", "it succeeds")),
    }
}

pub(super) async fn leaves_what_is_prepared<H: Harness>(mut trial: Trial<'_, H>) -> Checked {
    const RULE: Rule = Must(5);
    let contexts: Vec<BranchContext> = if trial.harness.claims().items_are_independent {
        vec![trial.prepared(1, "one").await?, trial.prepared(2, "two").await?]
    } else {
        vec![trial.prepared(1, "one").await?]
    };
    for step in ["forget above prepared branches", "and a crash after it"] {
        trial
            .forget(step, &trial.watermark(trial.began_at(10), &[1]))
            .await?;
        trial.expect_in_doubt(RULE, step, &contexts).await?;
        trial.crash(()).await?;
        trial.expect_in_doubt(RULE, step, &contexts).await?;
    }
    let mut finishes = [Commit, Abort].into_iter();
    for (context, item) in contexts.iter().zip(["one", "two"]) {
        let finish = finishes.next().unwrap_or(Commit);
        let step = format!("a branch below the watermark, on {item:?}");
        trial
            .expect_finish(RULE, &step, &context.branch, finish, Applied)
            .await?;
        trial.expect_effect(Must(8), &step, item, finish.effect()).await?;
    }
    // The commit's proof: the transaction is listed as unfinished, so it is kept.
    trial
        .forget("forget again", &trial.watermark(trial.began_at(10), &[1]))
        .await?;
    let (rule, branch) = (Must(11), &contexts[0].branch);
    trial
        .expect_finish(
            rule,
            "its proof is still waited for",
            branch,
            Commit,
            AlreadyApplied,
        )
        .await
}
