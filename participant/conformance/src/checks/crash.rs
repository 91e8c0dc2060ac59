//! Checks of MUST 1, 4, 8, 9 and 11 across crashes, both between the steps of a branch and during each step.

use crate::fixture::{
    Abort, AlreadyApplied, Applied, CheckFixture, CheckResult, Commit, EarlyExit, FinishAction, Must,
    Unknown, violation,
};
use crate::{ContractRule, Harness};
use synod::resource::{BranchContext, BranchState, ResourceManager};

/// The steps of a branch, in order. Sending a vote or an acknowledgement is not a step: to the resource
/// manager, a crash before the send is a crash after the preceding step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum BranchStep {
    Begin,
    Work,
    Prepare,
    Finish,
    FinishAgain,
    Forget,
}

const STEPS: [BranchStep; 6] = [
    BranchStep::Begin,
    BranchStep::Work,
    BranchStep::Prepare,
    BranchStep::Finish,
    BranchStep::FinishAgain,
    BranchStep::Forget,
];

/// Crashes the resource manager after every possible subset of steps, for both commit and abort. A crash
/// before the vote ends the branch, so it is never combined with other crashes.
pub(super) async fn at_every_step<H: Harness>(mut fixture: CheckFixture<'_, H>) -> CheckResult {
    let mut number = 0;
    for finish in FinishAction::BOTH {
        for crashes in 0..1_u32 << STEPS.len() {
            let is_after = |step: BranchStep| crashes & (1 << step as u32) != 0;
            if (is_after(BranchStep::Begin) || is_after(BranchStep::Work)) && crashes.count_ones() > 1 {
                continue;
            }
            number += 10;
            run_branch(&mut fixture, number, finish, is_after).await?;
        }
    }
    Ok(())
}

async fn run_branch<H: Harness>(
    fixture: &mut CheckFixture<'_, H>,
    number: u64,
    finish: FinishAction,
    crashes_after: impl Fn(BranchStep) -> bool,
) -> CheckResult {
    let context = fixture.context(number);
    let (branch, item) = (&context.branch, &format!("item {number}"));
    let crashes: Vec<_> = STEPS.into_iter().filter(|step| crashes_after(*step)).collect();
    let at =
        |step: BranchStep| format!("{finish:?} with crashes after {crashes:?}; currently after {step:?}");
    let (step, text) = (BranchStep::Begin, at(BranchStep::Begin));
    let mut tx = fixture.begin(&context).await?;
    if crashes_after(step) {
        fixture.crash(tx).await?;
        return expect_no_trace(fixture, &text, &context, item, finish).await;
    }
    let (step, text) = (BranchStep::Work, at(BranchStep::Work));
    let worked = fixture.harness.work(&mut tx, item).await;
    worked.map_err(|error| violation(ContractRule::Ordinary, &*text, "success", error))?;
    if crashes_after(step) {
        fixture.crash(tx).await?;
        return expect_no_trace(fixture, &text, &context, item, finish).await;
    }
    let (step, text) = (BranchStep::Prepare, at(BranchStep::Prepare));
    fixture.prepare(&context, tx).await?;
    if crashes_after(step) {
        fixture.crash(()).await?;
    }
    fixture
        .expect_state(Must(4), &text, branch, BranchState::Prepared)
        .await?;
    fixture.expect_in_doubt(Must(4), &text, [&context]).await?;
    fixture.expect_effect(Must(1), &text, item, 0).await?;

    for (step, expected_result) in [
        (BranchStep::Finish, Applied),
        (BranchStep::FinishAgain, AlreadyApplied),
    ] {
        let text = at(step);
        let rule = if step == BranchStep::Finish {
            Must(4)
        } else {
            Must(9)
        };
        fixture
            .expect_finish(rule, &text, branch, finish, expected_result)
            .await?;
        if crashes_after(step) {
            fixture.crash(()).await?;
        }
        fixture
            .expect_state(Must(8), &text, branch, finish.state())
            .await?;
        fixture
            .expect_effect(Must(8), &text, item, finish.effect())
            .await?;
        fixture.expect_in_doubt(Must(12), &text, []).await?;
        fixture
            .expect_finish(Must(9), &text, branch, finish.opposite(), Unknown)
            .await?;
    }
    let (step, text) = (BranchStep::Forget, at(BranchStep::Forget));
    fixture
        .forget(&text, &fixture.watermark(fixture.began_at(number + 1), &[]))
        .await?;
    if crashes_after(step) {
        fixture.crash(()).await?;
    }
    fixture
        .expect_effect(Must(8), &text, item, finish.effect())
        .await?;
    // Once its commit marker is deleted the branch may be unknown, but it must not be reapplied or undone.
    let again = fixture.finish(branch, finish.opposite()).await;
    if finish == Abort && !matches!(again, Ok(synod::resource::FinishResult::Unknown { .. })) {
        return Err(violation(
            Must(9),
            format!("{text}, Commit"),
            "Unknown",
            format!("{again:?}"),
        ));
    }
    fixture.expect_effect(Must(8), &text, item, finish.effect()).await
}

/// Checks that a crash before the vote leaves no trace of the branch.
async fn expect_no_trace<H: Harness>(
    fixture: &CheckFixture<'_, H>,
    text: &str,
    context: &BranchContext,
    item: &str,
    finish: FinishAction,
) -> CheckResult {
    fixture
        .expect_state(Must(1), text, &context.branch, BranchState::Unknown)
        .await?;
    fixture.expect_in_doubt(Must(1), text, []).await?;
    let expected_result = match finish {
        Commit => Unknown,
        Abort => Applied,
    };
    fixture
        .expect_finish(Must(9), text, &context.branch, finish, expected_result)
        .await?;
    fixture.expect_effect(Must(1), text, item, 0).await
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InterruptedStep {
    Prepare,
    Finish(FinishAction),
    Forget,
}

/// Upper bound on the number of writes in one step.
const MAX_WRITES: u64 = 10_000;

pub(super) async fn within_every_step<H: Harness>(mut fixture: CheckFixture<'_, H>) -> CheckResult {
    if fixture
        .harness
        .crash_after_writes(&fixture.database, u64::MAX)
        .is_none()
    {
        return Err(EarlyExit::Skipped(
            "the harness cannot inject a crash during a step",
        ));
    }
    let mut number = 0;
    for interrupted in [
        InterruptedStep::Prepare,
        InterruptedStep::Finish(Commit),
        InterruptedStep::Finish(Abort),
        InterruptedStep::Forget,
    ] {
        for write_count in 0..MAX_WRITES {
            number += 10;
            if completes_before_crash(&mut fixture, number, interrupted, write_count).await? {
                break;
            }
        }
    }
    Ok(())
}

/// Crashes after `write_count` writes of the step and checks the resulting state. Returns whether the step
/// completed before the crash.
async fn completes_before_crash<H: Harness>(
    fixture: &mut CheckFixture<'_, H>,
    number: u64,
    interrupted: InterruptedStep,
    write_count: u64,
) -> Result<bool, EarlyExit> {
    let context = fixture.context(number);
    let (branch, item) = (&context.branch, &format!("item {number}"));
    let text = format!("a crash in {interrupted:?} after {write_count} write(s)");
    let arm = |fixture: &CheckFixture<'_, H>| {
        let trigger = fixture.harness.crash_after_writes(&fixture.database, write_count);
        trigger.ok_or_else(|| {
            violation(
                ContractRule::Ordinary,
                "harness: arm a crash",
                "a crash trigger, as before",
                "none",
            )
        })
    };
    let tx = fixture.work(&context, item).await?;
    if interrupted == InterruptedStep::Prepare {
        let trigger = arm(fixture)?;
        let vote = fixture.vote(&context, tx).await;
        let is_complete = !trigger.has_fired();
        fixture.crash(()).await?;
        let state = state(fixture, &text, branch).await?;
        let is_prepared = state == BranchState::Prepared;
        if is_complete && !(vote.is_ok() && is_prepared) {
            return Err(violation(
                Must(4),
                text,
                "prepared",
                format!("{vote:?}, then {state:?}"),
            ));
        }
        fixture
            .expect_in_doubt(Must(12), &text, is_prepared.then_some(&context))
            .await?;
        fixture.expect_effect(Must(1), &text, item, 0).await?;
        // A prepared branch can be committed even if its vote was never returned.
        let (finish, expected_result) = match (is_prepared, state) {
            (true, _) => (Commit, Applied),
            (false, BranchState::Unknown) => (Abort, Applied),
            (false, state) => {
                return Err(violation(
                    Must(4),
                    text,
                    "Prepared or Unknown",
                    format!("{state:?}"),
                ));
            }
        };
        fixture
            .expect_finish(Must(4), &text, branch, finish, expected_result)
            .await?;
        fixture
            .expect_effect(Must(8), &text, item, finish.effect())
            .await?;
        return Ok(is_complete);
    }
    fixture.prepare(&context, tx).await?;
    let finish = match interrupted {
        InterruptedStep::Finish(finish) => finish,
        InterruptedStep::Prepare | InterruptedStep::Forget => Commit,
    };
    if interrupted == InterruptedStep::Forget {
        fixture.expect_applied(&text, branch, finish).await?;
        let trigger = arm(fixture)?;
        let _ = fixture
            .store()
            .forget(&fixture.watermark(fixture.began_at(number + 1), &[]))
            .await;
        let is_complete = !trigger.has_fired();
        fixture.crash(()).await?;
        fixture.expect_effect(Must(8), &text, item, 1).await?;
        fixture.expect_in_doubt(Must(12), &text, []).await?;
        return Ok(is_complete);
    }
    let trigger = arm(fixture)?;
    let _ = fixture.finish(branch, finish).await;
    let is_complete = !trigger.has_fired();
    fixture.crash(()).await?;
    let state = state(fixture, &text, branch).await?;
    let is_done = match state {
        BranchState::Prepared if !is_complete => false,
        state if fixture.is_valid_status(state, finish.state()) => true,
        state => {
            return Err(violation(
                Must(8),
                text,
                format!("{:?}", finish.state()),
                format!("{state:?}"),
            ));
        }
    };
    // The effect and its commit marker must be atomic.
    fixture
        .expect_effect(Must(8), &text, item, if is_done { finish.effect() } else { 0 })
        .await?;
    fixture
        .expect_in_doubt(Must(12), &text, (!is_done).then_some(&context))
        .await?;
    let expected_result = if is_done { AlreadyApplied } else { Applied };
    fixture
        .expect_finish(Must(9), &text, branch, finish, expected_result)
        .await?;
    fixture
        .expect_effect(Must(8), &text, item, finish.effect())
        .await?;
    Ok(is_complete)
}

async fn state<H: Harness>(
    fixture: &CheckFixture<'_, H>,
    text: &str,
    branch: &synod::BranchId,
) -> Result<BranchState, EarlyExit> {
    let state = fixture.store().status(branch).await;
    state.map_err(|error| violation(Must(9), text, "a status", error))
}

pub(super) async fn locks_survive<H: Harness>(mut fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(4);
    let holder = fixture.prepared(1, "item").await?;
    fixture.crash(()).await?;
    let step = "update an in-doubt item after a restart";
    if let Ok(vote) = fixture
        .attempt(&fixture.context_of(fixture.branch(2), 1_000), "item")
        .await
    {
        return Err(violation(
            RULE,
            step,
            "an error by the deadline, because the lock is held",
            format!("{vote:?}"),
        ));
    }
    fixture.commit(step, &holder.branch).await?;
    let next = fixture.prepared(3, "item").await?;
    fixture.commit("the next branch", &next.branch).await?;
    fixture
        .expect_effect(Must(8), "after both branches", "item", 2)
        .await
}
