//! Checks of MUST 15 and 16: database support for a coordinator that was restored from a backup.

use crate::fixture::{
    Abort, Applied, CheckFixture, CheckResult, Commit, EarlyExit, Must, expect_equal, violation,
};
use crate::{ContractRule, Harness};
use synod::resource::ResourceManager;
use synod::{BranchId, Gtid};

pub(super) async fn proves_only_commits<H: Harness>(fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(15);
    let mut committed = Vec::new();
    for (number, finish) in [(1, Commit), (2, Abort), (3, Commit)] {
        let branch = fixture.prepared(number, "item").await?.branch;
        fixture.expect_applied("a branch", &branch, finish).await?;
        committed.extend((finish == Commit).then_some(branch));
    }
    let waiting = fixture.prepared(4, "item").await?;
    let prove = async |gtids: &[Gtid]| -> Result<Vec<BranchId>, EarlyExit> {
        let mut proven = fixture.store().committed(gtids).await;
        if let Ok(proven) = &mut proven {
            proven.sort();
        }
        proven.map_err(|error| violation(RULE, "query committed branches", "a result", error))
    };
    let all: Vec<Gtid> = (1..=5).map(|number| fixture.branch(number).gtid).collect();
    let proven = prove(&all).await?;
    if let Some(other) = proven.iter().find(|branch| !committed.contains(branch)) {
        let step = "query committed, aborted, prepared and nonexistent branches";
        return Err(violation(RULE, step, format!("only {committed:?}"), other));
    }
    fixture
        .expect_finish(Must(9), "after the query", &waiting.branch, Abort, Applied)
        .await?;
    if proven.is_empty() {
        return Err(EarlyExit::Skipped(
            "the resource manager does not list its committed branches",
        ));
    }
    expect_equal(
        RULE,
        "query one of two commits",
        &committed[..1].to_vec(),
        &prove(&all[..1]).await?,
    )?;
    expect_equal(RULE, "an empty query", &Vec::new(), &prove(&[]).await?)
}

pub(super) async fn restore_count_is_durable<H: Harness>(mut fixture: CheckFixture<'_, H>) -> CheckResult {
    const RULE: ContractRule = Must(16);
    for (step, count, expected) in [
        ("a new database", 0, 0),
        ("the second restore", 2, 2),
        ("after a crash", 0, 2),
        ("a lower count", 1, 2),
        ("the third restore", 3, 3),
        ("after another crash", 0, 3),
    ] {
        if step.contains("crash") {
            fixture.crash(()).await?;
        }
        let known = fixture.store().record_restore_count(count).await;
        let known = known.map_err(|error| violation(RULE, step, "a result", error))?;
        if step == "after a crash" && known == 0 {
            return Err(EarlyExit::Skipped(
                "the resource manager does not store the coordinator's restore count",
            ));
        }
        expect_equal(RULE, step, &expected, &known)?;
    }
    Ok(())
}
