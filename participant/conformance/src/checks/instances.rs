//! MUST 2, 4, 7 and 9 between processes that have one database open: none may rely on its own memory alone.

use std::time::Duration;

use super::forget::refused_below_the_watermark;
use super::prepare::refused;
use crate::trial::{
    Abort, AlreadyApplied, Applied, Checked, Commit, Done, Must, Stop, Trial, Unknown, broken,
    expect_durable, within,
};
use crate::{Harness, Instances, Rule};
use synod::resource::{BranchContext, Effect, Prepared, Remedy, ResourceError, ResourceManager};

/// How long one process may take to be served while another one is in its way.
const GLIMPSE: Duration = Duration::from_millis(200);

pub(super) async fn another_finishes<H: Harness>(mut trial: Trial<'_, H>) -> Checked {
    const RULE: Rule = Must(9);
    let instances = trial.harness.claims().instances;
    if instances == Instances::NotTested {
        return Err(Stop::Skipped("the harness cannot open a database twice"));
    }
    let committed = trial.prepared(1, "item").await?;
    let opened = trial.harness.open(&trial.database).await;
    if instances == Instances::One {
        let rule = Rule::Claim("nobody may open a database that is open");
        match opened {
            Err(ResourceError::AlreadyOpen { .. }) => {}
            Err(error) => return Err(broken(rule, "open it twice", "AlreadyOpen", error)),
            Ok(_) => return Err(broken(rule, "open it twice", "AlreadyOpen", "a second handle")),
        }
        // Another process, after this one.
        trial.reopen().await?;
        let step = "the next process";
        trial
            .expect_finish(RULE, step, &committed.branch, Commit, Applied)
            .await?;
        return trial.expect_effect(RULE, step, "item", 1).await;
    }
    let step = "an instance beside the one that prepared";
    let other = opened.map_err(|error| broken(RULE, step, "it opens", error))?;
    let listed = other.in_doubt().await;
    let listed = listed.map_err(|error| broken(RULE, step, "a list", error))?;
    if !listed.iter().any(|branch| branch.context == committed) {
        return Err(broken(
            Must(12),
            step,
            format!("{committed:?} listed"),
            format!("{listed:?}"),
        ));
    }
    // While the connection that prepared the branch lives, the commit succeeds or is busy, but is never Unknown.
    let mut is_applied = false;
    for _ in 0..20 {
        match other
            .commit(&committed.branch, trial.proof(&committed.branch))
            .await
        {
            Ok(Effect::Applied | Effect::AlreadyApplied) => {
                is_applied = true;
                break;
            }
            Err(error) if error.remedy() == Remedy::CallAgain => {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            answer => return Err(broken(RULE, step, "Applied, or Busy", format!("{answer:?}"))),
        }
    }
    trial
        .expect_effect(RULE, step, "item", u64::from(is_applied))
        .await?;
    // The instance that prepared the branch ends, and the other one goes on.
    trial.replace(other);
    let step = "an instance after the one that prepared";
    trial
        .expect_finish(RULE, step, &committed.branch, Commit, Done)
        .await?;
    trial
        .expect_finish(RULE, step, &committed.branch, Commit, AlreadyApplied)
        .await?;
    trial.expect_effect(RULE, step, "item", 1).await?;
    // And it aborts what another one prepares now.
    let aborted = trial.prepared(2, "item").await?;
    let other = trial.harness.open(&trial.database).await;
    let other = other.map_err(|error| broken(RULE, step, "it opens", error))?;
    trial.replace(other);
    trial
        .expect_finish(RULE, step, &aborted.branch, Abort, Applied)
        .await?;
    trial.expect_effect(RULE, step, "item", 1).await
}

pub(super) async fn heed_each_other<H: Harness>(one: Trial<'_, H>) -> Checked {
    if one.harness.claims().instances != Instances::Many {
        return Err(Stop::Skipped("the harness cannot open a database twice"));
    }
    let other = one.beside().await?;
    let mut effect = 0;
    for (round, has_voted) in [false, true].into_iter().enumerate() {
        let number = 10 * (round as u64 + 1);
        compete(&one, &other, number, has_voted, &mut effect).await?;
        compete(&other, &one, number + 5, has_voted, &mut effect).await?;
    }
    an_abort_reaches_the_worker(&one, &other, 50, effect).await?;
    if one.harness.claims().remembers_outcomes {
        the_watermark_binds_both(&one, &other, 60, effect).await?;
    }
    Ok(())
}

/// Two instances work on one item, the second one before the first has committed. If both commit, the later one must
/// have seen the work of the earlier one.
async fn compete<H: Harness>(
    first: &Trial<'_, H>,
    second: &Trial<'_, H>,
    number: u64,
    has_voted: bool,
    effect: &mut u64,
) -> Checked {
    let step = if has_voted {
        "work on an item that another instance's prepared branch has changed"
    } else {
        "work on an item that another instance works on"
    };
    let context = first.context(number);
    let mut open = Some(first.work(&context, "item").await?);
    if has_voted && let Some(tx) = open.take() {
        first.prepare(&context, tx).await?;
    }
    let rival = second.context_of(second.branch(number + 1), 10_000);
    let mut waiting = Box::pin(second.attempt(&rival, "item"));
    let early = within(GLIMPSE, &mut waiting).await;
    let is_waiting = early.is_none();
    if let Some(answer) = early {
        *effect += committed(second, step, &rival, answer).await?;
    }
    let vote = match open {
        Some(tx) => first.vote(&context, tx).await,
        None => Ok(Prepared::Durable {
            proof: first.proof(&context.branch),
        }),
    };
    *effect += committed(first, step, &context, vote).await?;
    if is_waiting {
        *effect += committed(second, step, &rival, waiting.await).await?;
    }
    for instance in [first, second] {
        instance.expect_effect(Must(4), step, "item", *effect).await?;
    }
    Ok(())
}

/// Commits the branch if it voted to commit. Returns how many pieces of work were committed.
async fn committed<H: Harness>(
    trial: &Trial<'_, H>,
    step: &str,
    context: &BranchContext,
    vote: Result<Prepared, ResourceError>,
) -> Result<u64, Stop> {
    match vote {
        Ok(vote) => {
            expect_durable(Must(6), step, vote)?;
            trial.commit(step, &context.branch).await?;
            Ok(1)
        }
        Err(error) if error.remedy() == Remedy::NewTransaction => Ok(0),
        Err(error) => {
            let expected = "a vote, or an error that says: a new transaction";
            Err(broken(Must(4), step, expected, error))
        }
    }
}

/// The outcome may come to any process, also before the vote of a branch that works in another one.
async fn an_abort_reaches_the_worker<H: Harness>(
    worker: &Trial<'_, H>,
    other: &Trial<'_, H>,
    number: u64,
    effect: u64,
) -> Checked {
    const RULE: Rule = Must(7);
    let context = worker.context(number);
    let branch = &context.branch;
    let tx = worker.work(&context, "item").await?;
    let step = "the abort of a branch that another instance works on";
    let is_acknowledged = match within(GLIMPSE, other.finish(branch, Abort)).await {
        Some(Ok(Effect::Applied | Effect::AlreadyApplied)) => true,
        // The store may refuse the abort while the branch works. Then the abort is repeated.
        None => false,
        Some(answer) => return Err(broken(Must(9), step, "Applied, or Busy", format!("{answer:?}"))),
    };
    let vote = worker.vote(&context, tx).await;
    if is_acknowledged {
        let step = "prepare after another instance has aborted the branch";
        refused(worker, step, &context, vote).await?;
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

/// The coordinator tells the watermark to one process, and the proofs below it are gone for all.
async fn the_watermark_binds_both<H: Harness>(
    told: &Trial<'_, H>,
    other: &Trial<'_, H>,
    number: u64,
    effect: u64,
) -> Checked {
    let slow = other.context(number);
    let tx = other.work(&slow, "item").await?;
    let watermark = told.watermark(told.began_at(number + 10), &[]);
    told.forget("while another instance works", &watermark).await?;
    let step = "prepare of what began below the watermark that another instance was told";
    refused_below_the_watermark(step, other.vote(&slow, tx).await.err())?;
    let step = "begin below the watermark that another instance was told";
    refused_below_the_watermark(step, other.store().begin(&other.context(number + 1)).await.err())?;
    let next = other.prepared(number + 10, "item").await?;
    let step = "at the watermark";
    other.commit(step, &next.branch).await?;
    told.expect_effect(Must(8), step, "item", effect + 1).await
}
