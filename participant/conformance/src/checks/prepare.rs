//! Checks of MUST 4 to 7 and 12: votes and the state of prepared branches.

use crate::fixture::{
    Abort, AlreadyApplied, Applied, CLUSTER_ID, CheckFixture, CheckResult, Commit, EarlyExit, FinishAction,
    Must, expect_durable, expect_equal, now, sleep_past_deadline, violation,
};
use crate::{ContractRule, Harness};
use synod::resource::{
    BranchContext, BranchState, PrepareResult, ResourceError, ResourceManager, RetryAdvice,
};
use synod::{BranchId, CallId, ExecutionId, Gtid};

/// The operations that a branch performs before it votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BranchWorkload {
    Nothing,
    Reads,
    Locks,
    Writes,
    ReadsThenWrites,
}

pub(super) async fn read_only_votes_are_accurate<H: Harness>(fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(6);
    let all = [
        BranchWorkload::Nothing,
        BranchWorkload::Reads,
        BranchWorkload::Locks,
        BranchWorkload::Writes,
        BranchWorkload::ReadsThenWrites,
    ];
    let mut effect = 0;
    for (number, workload) in (1..).zip(all) {
        let context = fixture.context(number);
        let mut tx = fixture.begin(&context).await?;
        let done = async {
            Ok(match workload {
                BranchWorkload::Nothing => true,
                BranchWorkload::Reads => fixture.harness.read(&mut tx, "item").await.map(|_| true)?,
                BranchWorkload::Locks => fixture.harness.lock(&mut tx, "item").await?.is_some(),
                BranchWorkload::Writes => fixture.harness.work(&mut tx, "item").await.map(|()| true)?,
                BranchWorkload::ReadsThenWrites => {
                    fixture.harness.read(&mut tx, "item").await?;
                    fixture.harness.work(&mut tx, "item").await.map(|()| true)?
                }
            })
        };
        let step = format!("a branch with workload {workload:?}");
        let done = done.await;
        if !done
            .map_err(|error: ResourceError| violation(ContractRule::Ordinary, &*step, "success", error))?
        {
            // The resource manager has no locking read.
            continue;
        }
        let vote = fixture.vote(&context, tx).await;
        let vote = vote.map_err(|error| violation(ContractRule::Ordinary, &*step, "a vote", error))?;
        let must_commit = matches!(
            workload,
            BranchWorkload::Locks | BranchWorkload::Writes | BranchWorkload::ReadsThenWrites
        );
        if must_commit {
            expect_durable(RULE, &step, vote)?;
        } else if fixture.harness.claims().plain_reads_vote_read_only {
            let rule = ContractRule::Claim("a branch with only non-locking reads votes read-only");
            expect_equal(rule, &step, &PrepareResult::ReadOnly, &vote)?;
        }
        if vote == PrepareResult::ReadOnly {
            fixture
                .expect_in_doubt(RULE, &format!("{step}, after a read-only vote"), [])
                .await?;
        } else {
            let rule = Must(4);
            fixture
                .expect_in_doubt(rule, &format!("{step}, after a vote to commit"), [&context])
                .await?;
            fixture.commit(&step, &context.branch).await?;
        }
        effect += u64::from(matches!(
            workload,
            BranchWorkload::Writes | BranchWorkload::ReadsThenWrites
        ));
        fixture.expect_effect(Must(8), &step, "item", effect).await?;
    }
    Ok(())
}

/// After a failed statement, a server may have rolled back the whole local transaction and still report a
/// successful prepare.
pub(super) async fn prepare_after_an_error_is_atomic<H: Harness>(
    fixture: CheckFixture<'_, H>,
) -> CheckResult {
    let mut effect = 0;
    for (number, continues) in [(1, false), (2, true)] {
        let context = fixture.context(number);
        let mut tx = fixture.work(&context, "item").await?;
        match fixture.harness.fail(&mut tx).await {
            None => return Err(EarlyExit::Skipped("the harness cannot provoke a database error")),
            Some(Err(_)) => {}
            Some(Ok(())) => {
                let step = "harness: provoke a database error";
                return Err(violation(ContractRule::Ordinary, step, "an error", "success"));
            }
        }
        // Simulate application code that ignores the error.
        let mut worked_count = 1;
        let mut step = "prepare after a failed statement".to_owned();
        if continues {
            worked_count += u64::from(fixture.harness.work(&mut tx, "item").await.is_ok());
            step += ", and more work";
        }
        match fixture.vote(&context, tx).await {
            Err(_) => fixture.expect_in_doubt(Must(7), &step, []).await?,
            Ok(vote) => {
                expect_durable(Must(6), &step, vote)?;
                let rule = Must(4);
                fixture.expect_in_doubt(rule, &step, [&context]).await?;
                fixture.commit(&step, &context.branch).await?;
                effect += worked_count;
            }
        }
        fixture.expect_effect(Must(8), &step, "item", effect).await?;
    }
    Ok(())
}

pub(super) async fn late_work_is_rejected<H: Harness>(mut fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(7);
    // The abort arrives before the prepare.
    let working = fixture.context(1);
    let tx = fixture.work(&working, "item").await?;
    let step = "abort an active branch";
    fixture
        .expect_finish(Must(9), step, &working.branch, Abort, Applied)
        .await?;
    let vote = fixture.vote(&working, tx).await;
    expect_rejected(&fixture, "prepare after the abort", &working, vote).await?;
    fixture
        .expect_finish(Must(9), step, &working.branch, Abort, AlreadyApplied)
        .await?;
    // The abort arrives before the branch begins (an *empty abort*).
    let late = fixture.context(2);
    let step = "abort a branch that never existed";
    fixture
        .expect_finish(Must(9), step, &late.branch, Abort, Applied)
        .await?;
    for step in [
        "work after an empty abort",
        "work after an empty abort and a crash",
    ] {
        let vote = fixture.attempt(&late, "item").await;
        expect_rejected(&fixture, step, &late, vote).await?;
        fixture.expect_in_doubt(RULE, step, []).await?;
        fixture.expect_effect(RULE, step, "item", 0).await?;
        let (rule, branch) = (Must(9), &late.branch);
        fixture
            .expect_finish(rule, step, branch, Abort, AlreadyApplied)
            .await?;
        fixture
            .expect_state(rule, step, branch, BranchState::Aborted)
            .await?;
        fixture.crash(()).await?;
    }
    // The item is unlocked for the next branch.
    let next = fixture.prepared(3, "item").await?;
    fixture.commit("the next branch", &next.branch).await
}

/// Checks the vote of a branch that has already been aborted.
pub(super) async fn expect_rejected<H: Harness>(
    fixture: &CheckFixture<'_, H>,
    step: &str,
    context: &BranchContext,
    vote: Result<PrepareResult, ResourceError>,
) -> CheckResult {
    const RULE: ContractRule = Must(7);
    match vote {
        // The branch is now in doubt: it inquires about its outcome and is aborted again.
        Ok(PrepareResult::Durable) if !fixture.harness.claims().remembers_outcomes => {
            fixture.expect_in_doubt(RULE, step, [context]).await?;
            let (branch, finish) = (&context.branch, Abort);
            fixture.expect_finish(RULE, step, branch, finish, Applied).await
        }
        Ok(vote) => Err(violation(RULE, step, "Aborted", format!("{vote:?}"))),
        Err(error) if error.retry_advice() == RetryAdvice::RetryTransaction => Ok(()),
        Err(error) => Err(violation(
            RULE,
            step,
            "Aborted, an error that advises a new transaction",
            error,
        )),
    }
}

pub(super) async fn an_execution_runs_once<H: Harness>(mut fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(7);
    let context = fixture.prepared(1, "item").await?;
    // Reuse the branch id with a shorter deadline, so that waiting for its own lock times out.
    let again = async |fixture: &CheckFixture<'_, H>, step: &str| -> CheckResult {
        let again = fixture.context_of(context.branch, 1_000);
        match fixture.attempt(&again, "item").await {
            Ok(vote) => Err(violation(RULE, step, "an error", format!("{vote:?}"))),
            Err(_) => Ok(()),
        }
    };
    again(&fixture, "reuse the id of a prepared branch").await?;
    fixture
        .expect_in_doubt(Must(12), "after a rejected duplicate", [&context])
        .await?;
    fixture.crash(()).await?;
    again(&fixture, "reuse the id of a prepared branch after a crash").await?;
    fixture
        .expect_in_doubt(Must(12), "after a rejected duplicate", [&context])
        .await?;
    let step = "after rejected duplicates";
    fixture.commit(step, &context.branch).await?;
    if fixture.harness.claims().remembers_outcomes {
        again(&fixture, "reuse the id of a committed branch").await?;
        fixture.crash(()).await?;
        again(&fixture, "reuse the id of a committed branch after a crash").await?;
    }
    fixture.expect_in_doubt(RULE, step, []).await?;
    fixture
        .expect_finish(Must(9), step, &context.branch, Commit, AlreadyApplied)
        .await?;
    fixture.expect_effect(RULE, step, "item", 1).await
}

pub(super) async fn in_doubt_lists_every_branch<H: Harness>(mut fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(12);
    fixture.expect_in_doubt(RULE, "a new database", []).await?;
    // Boundary values: call and execution ids use all 64 bits, and a gtid has 74 random bits.
    let branch_of = |gtid: Gtid, call: u64, execution: u64| BranchId {
        gtid,
        call: CallId(call),
        execution: ExecutionId(execution),
    };
    let (one, two) = (
        Gtid::new(fixture.began_at(5), [0xff; 10]),
        Gtid::new(fixture.began_at(5), [0; 10]),
    );
    let mut branches = vec![
        branch_of(one, 0, u64::MAX),
        branch_of(one, u64::MAX, 0),
        branch_of(one, 1 << 63, 1 << 63),
        branch_of(two, u64::MAX, u64::MAX),
        branch_of(two, 0, 0),
    ];
    branches.extend((10..20).map(|number| fixture.branch(number)));
    if !fixture.harness.claims().items_are_independent {
        branches.truncate(1);
    }
    let begun = now();
    let mut contexts = Vec::new();
    for (number, branch) in (0..).zip(branches) {
        let context = BranchContext {
            branch,
            cluster_id: CLUSTER_ID,
            deadline: begun.plus(300_000 + 1_001 * number),
        };
        let tx = fixture.work(&context, &format!("item {number}")).await?;
        fixture.prepare(&context, tx).await?;
        contexts.push(context);
    }
    // Active and finished branches are not in doubt.
    let working = fixture.context(30);
    let open = if fixture.harness.claims().items_are_independent {
        let done = fixture.prepared(31, "done").await?;
        fixture.commit("a finished branch", &done.branch).await?;
        Some(fixture.work(&working, "open").await?)
    } else {
        None
    };
    fixture
        .expect_contexts(RULE, "with prepared branches", &contexts)
        .await?;
    prepared_at_is_plausible(&fixture, begun).await?;
    fixture.crash(open).await?;
    fixture
        .expect_contexts(RULE, "with prepared branches, after a crash", &contexts)
        .await?;
    prepared_at_is_plausible(&fixture, begun).await?;
    let step = "after some outcomes";
    while let Some(context) = contexts.pop() {
        let finish = FinishAction::BOTH[contexts.len() % 2];
        fixture.expect_applied(step, &context.branch, finish).await?;
        fixture.expect_in_doubt(RULE, step, &contexts).await?;
    }
    fixture.crash(()).await?;
    fixture
        .expect_in_doubt(RULE, "after all outcomes and a crash", [])
        .await
}

/// The timestamp may come from the database's clock, so some skew is allowed.
async fn prepared_at_is_plausible<H: Harness>(
    fixture: &CheckFixture<'_, H>,
    begun: synod::UnixMillis,
) -> CheckResult {
    const RULE: ContractRule = Must(12);
    let listed = fixture.store().in_doubt().await;
    let listed = listed.map_err(|error| violation(RULE, "in_doubt", "a list", error))?;
    let (from, to) = (begun.minus(10_000), now().plus(10_000));
    match listed
        .iter()
        .find(|branch| branch.prepared_at.is_some_and(|at| at < from || at > to))
    {
        None => Ok(()),
        Some(branch) => {
            let expected = format!("prepared_at from {from:?} to {to:?}");
            Err(violation(
                RULE,
                "in_doubt",
                expected,
                format!("{:?}", branch.prepared_at),
            ))
        }
    }
}

pub(super) async fn no_heuristic_decisions<H: Harness>(mut fixture: CheckFixture<'_, H>) -> CheckResult {
    /// Long enough to prepare on a loaded machine.
    const DEADLINE_MS: u64 = 2_000;
    const RULE: ContractRule = Must(5);
    let mut effect = 0;
    for (number, finish) in [(1, Commit), (2, Abort)] {
        let context = fixture.context_of(fixture.branch(number), DEADLINE_MS);
        let tx = fixture.work(&context, "item").await?;
        fixture.prepare(&context, tx).await?;
        sleep_past_deadline(&context).await;
        for step in ["past its deadline", "past its deadline, after a crash"] {
            fixture.expect_in_doubt(RULE, step, [&context]).await?;
            fixture
                .expect_state(RULE, step, &context.branch, BranchState::Prepared)
                .await?;
            fixture.expect_effect(RULE, step, "item", effect).await?;
            fixture.crash(()).await?;
        }
        fixture
            .expect_finish(RULE, "past its deadline", &context.branch, finish, Applied)
            .await?;
        effect += finish.effect();
        fixture
            .expect_effect(Must(8), "finished past its deadline", "item", effect)
            .await?;
    }
    Ok(())
}
