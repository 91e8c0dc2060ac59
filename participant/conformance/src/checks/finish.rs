//! Checks of MUST 8 to 10 and 14: commit and abort under repetition, concurrency and cancellation.

use std::future::Future;
use std::time::Duration;

use crate::fixture::{
    Abort, AlreadyApplied, Applied, CheckFixture, CheckResult, Commit, Done, FinishAction, Must, Unknown,
    violation, within,
};
use crate::{ContractRule, Harness};
use synod::resource::{BranchState, FinishResult, ResourceManager, RetryAdvice};

pub(super) async fn outcomes_are_idempotent<H: Harness>(fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(9);
    let mut effect = 0;
    for (round, finish) in FinishAction::BOTH.into_iter().enumerate() {
        let number = round as u64 * 10;
        // Sequential duplicates.
        let context = fixture.prepared(number + 1, "item").await?;
        let branch = &context.branch;
        effect += finish.effect();
        fixture.expect_applied("first attempt", branch, finish).await?;
        for step in ["second attempt", "third attempt"] {
            fixture
                .expect_finish(RULE, step, branch, finish, AlreadyApplied)
                .await?;
            fixture.expect_effect(RULE, step, "item", effect).await?;
        }
        let step = "the opposite outcome";
        fixture
            .expect_finish(RULE, step, branch, finish.opposite(), Unknown)
            .await?;
        fixture.expect_state(RULE, step, branch, finish.state()).await?;
        fixture
            .expect_finish(RULE, "the original outcome again", branch, finish, AlreadyApplied)
            .await?;
        fixture.expect_effect(RULE, step, "item", effect).await?;
        // Concurrent duplicates.
        let context = fixture.prepared(number + 2, "item").await?;
        effect += finish.effect();
        let all = (0..8).map(|_| fixture.finish(&context.branch, finish));
        let mut applied_count = 0;
        for result in futures::future::join_all(all).await {
            match result {
                Ok(FinishResult::Applied) => applied_count += 1,
                Ok(FinishResult::AlreadyApplied) => {}
                result => {
                    return Err(violation(
                        RULE,
                        "eight concurrent calls",
                        "Applied",
                        format!("{result:?}"),
                    ));
                }
            }
        }
        let must_apply_once = finish == Commit || fixture.harness.claims().remembers_outcomes;
        if applied_count != 1 && must_apply_once {
            let found = format!("Applied {applied_count} times");
            return Err(violation(
                RULE,
                "eight concurrent calls",
                "one Applied, the rest AlreadyApplied",
                found,
            ));
        }
        fixture
            .expect_effect(RULE, "eight concurrent calls", "item", effect)
            .await?;
    }
    Ok(())
}

pub(super) async fn commit_without_proof_is_unknown<H: Harness>(fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(9);
    let never = fixture.branch(1);
    let step = "a branch that never existed";
    fixture
        .expect_state(RULE, step, &never, BranchState::Unknown)
        .await?;
    fixture.expect_finish(RULE, step, &never, Commit, Unknown).await?;
    fixture
        .expect_finish(RULE, "the same commit again", &never, Commit, Unknown)
        .await?;
    // A different execution of a committed call is a different branch.
    let context = fixture.prepared(2, "item").await?;
    fixture.commit("a branch", &context.branch).await?;
    let mut other = context.branch;
    other.execution.0 += 1;
    let step = "a different execution of a committed call";
    fixture.expect_finish(RULE, step, &other, Commit, Unknown).await?;
    fixture.expect_effect(RULE, step, "item", 1).await
}

pub(super) async fn commit_waits_for_its_prepare<H: Harness>(fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(10);
    for number in 1..=20 {
        let context = fixture.context(number);
        let tx = fixture.work(&context, "item").await?;
        let commit = async {
            let step = "commit during prepare";
            loop {
                match fixture.store().commit(&context.branch).await {
                    Ok(FinishResult::Applied) => return Ok(()),
                    Err(error) if error.retry_advice() == RetryAdvice::RetryCall => {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                    result => return Err(violation(RULE, step, "Applied or Busy", format!("{result:?}"))),
                }
            }
        };
        // `biased` polls in order, so the prepare is in flight when the commit starts.
        let (voted, committed) = tokio::join!(biased; fixture.prepare(&context, tx), commit);
        committed?;
        voted?;
        fixture
            .expect_effect(Must(8), "after prepare and commit", "item", number)
            .await?;
    }
    Ok(())
}

/// Active branches may hold every connection while they wait for a prepared branch's lock. Finishing that
/// branch must not wait for a connection.
pub(super) async fn outcomes_are_not_blocked_by_work<H: Harness>(
    fixture: CheckFixture<'_, H>,
) -> CheckResult {
    /// Larger than any resource manager's connection pool.
    const CONTENDER_COUNT: u64 = 120;
    const RULE: ContractRule = Must(10);
    let holder = fixture.prepared(1, "item").await?;
    let contenders: Vec<_> = (0..CONTENDER_COUNT)
        .map(|number| fixture.context_of(fixture.branch(100 + number), 4_000))
        .collect();
    let votes = futures::future::join_all(
        contenders
            .iter()
            .map(|contender| fixture.attempt(contender, "item")),
    );
    let outcome = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        within(Duration::from_secs(2), fixture.finish(&holder.branch, Commit)).await
    };
    let (votes, outcome) = tokio::join!(votes, outcome);
    let step = "commit while 120 branches wait for its lock";
    match outcome {
        Some(Ok(FinishResult::Applied)) => {}
        Some(result) => return Err(violation(RULE, step, "Applied", format!("{result:?}"))),
        None => return Err(violation(RULE, step, "Applied within 2 s", "still blocked")),
    }
    for (contender, vote) in contenders.iter().zip(votes) {
        if vote.is_ok() {
            let (branch, finish) = (&contender.branch, Abort);
            fixture
                .expect_finish(RULE, "a conflicting branch", branch, finish, Applied)
                .await?;
        }
    }
    fixture
        .expect_effect(Must(8), "after all branches", "item", 1)
        .await
}

/// Polls the future at most `poll_count` times, then drops it.
async fn poll_and_drop<T>(work: impl Future<Output = T>, poll_count: u32) {
    let mut work = Box::pin(work);
    for _ in 0..poll_count {
        if futures::poll!(work.as_mut()).is_ready() {
            return;
        }
        tokio::task::yield_now().await;
    }
}

pub(super) async fn calls_are_cancel_safe<H: Harness>(fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(14);
    let (mut number, mut effect) = (0, 0);
    for poll_count in 0..6 {
        number += 1;
        let context = fixture.context_of(fixture.branch(number), 20_000);
        let tx = fixture.work(&context, "item").await?;
        poll_and_drop(fixture.vote(&context, tx), poll_count).await;
        // The vote was never received, so the coordinator aborts the branch whether or not it is prepared.
        let step = format!("a prepare that was dropped after {poll_count} poll(s)");
        fixture
            .expect_finish(RULE, &step, &context.branch, Abort, Done)
            .await?;
        expect_final_state(&fixture, &step, &context.branch, Abort).await?;
        fixture.expect_in_doubt(RULE, &step, []).await?;
        fixture.expect_effect(RULE, &step, "item", effect).await?;

        for finish in FinishAction::BOTH {
            number += 1;
            let context = fixture.context_of(fixture.branch(number), 20_000);
            let step = format!("a {finish:?} that was dropped after {poll_count} poll(s)");
            let vote = fixture.attempt(&context, "item").await;
            vote.map_err(|error| {
                violation(RULE, format!("work before {step}"), "the item is unlocked", error)
            })?;
            match finish {
                Commit => poll_and_drop(fixture.store().commit(&context.branch), poll_count).await,
                Abort => poll_and_drop(fixture.store().abort(&context.branch), poll_count).await,
            }
            effect += finish.effect();
            fixture
                .expect_finish(RULE, &step, &context.branch, finish, Done)
                .await?;
            expect_final_state(&fixture, &step, &context.branch, finish).await?;
            fixture.expect_in_doubt(RULE, &step, []).await?;
            fixture.expect_effect(RULE, &step, "item", effect).await?;
        }
    }
    Ok(())
}

/// Checks that any operation still running in the background reaches the same final state.
async fn expect_final_state<H: Harness>(
    fixture: &CheckFixture<'_, H>,
    step: &str,
    branch: &synod::BranchId,
    finish: FinishAction,
) -> CheckResult {
    let expected = finish.state();
    let mut found = fixture.store().status(branch).await;
    for _ in 0..200 {
        if !matches!(found, Ok(BranchState::Working)) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
        found = fixture.store().status(branch).await;
    }
    match found {
        Ok(found) if fixture.is_valid_status(found, expected) => Ok(()),
        // The abort arrived before the prepare completed.
        Ok(BranchState::Prepared) if finish == Abort && !fixture.harness.claims().remembers_outcomes => {
            let rule = Must(7);
            fixture.expect_finish(rule, step, branch, finish, Applied).await
        }
        found => Err(violation(
            Must(14),
            step,
            format!("{expected:?}"),
            format!("{found:?}"),
        )),
    }
}
