//! The checks, in the order of a branch's life, and what each proves.

mod crash;
mod finish;
mod forget;
mod identity;
mod instances;
mod isolation;
mod load;
mod prepare;
mod restore;
mod work;

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt as _;

use super::trial::{Checked, Stop, Trial, broken};
use super::{Harness, Rule, Verdict};

/// How long a check may take. Hangs are failures. The longest check restarts its store some seventy times, on a machine that may have other
/// work as well.
const CHECK_LIMIT: Duration = Duration::from_secs(240);

/// A check that the kit runs on every store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Check {
    /// MUST 13: every database has an id of its own, and the same one after a crash.
    IdentityIsKept,
    /// MUST 2, 13: a database is bound once, durably, and to one coordinator.
    OneLineageForEver,
    /// MUST 1: nobody sees a branch's work before its commit, and nobody ever sees it after its abort.
    WorkIsInvisibleUntilCommit,
    /// MUST 1: work that is dropped, also by a panic, has no effect and holds no lock.
    DroppedWorkLeavesNothing,
    /// MUST 2: work of another coordinator, or past its deadline, is refused, and by an error that says so.
    ForeignAndPassedWorkIsRefused,
    /// MUST 3: a branch that waits for a locked item gets an error by its deadline, also if its own transaction holds
    /// the lock.
    WaitingEnds,
    /// MUST 1, 4: work on an item that a prepared branch changed waits for the outcome, or is told to try again.
    RivalsWaitOrAreRefused,
    /// MUST 4: branches on different items run side by side, whatever is in doubt.
    DifferentItemsDoNotWait,
    /// MUST 1, 8: of concurrent work on one item, exactly what committed is in effect.
    NoUpdateIsLost,
    /// MUST 1: a transaction sees its own work, and its repeated reads do not change.
    ReadsRepeat,
    /// MUST 6: a branch that wrote or locked anything votes to commit; a read-only branch is over with its vote.
    ReadOnlyVotesAreHonest,
    /// MUST 4, 7, 8: a branch that goes on after an error of the store is not prepared, or is prepared with all of its work.
    VotesAfterAnErrorAreWhole,
    /// MUST 7: an abort that overtakes its branch, or the branch's prepare, wins, also over a crash.
    LateWorkIsRefused,
    /// MUST 7: a second prepare under the id of a branch that was prepared, or is over, is refused.
    AnExecutionRunsOnce,
    /// MUST 12: the list has every prepared branch with lineage, gtid, call, execution and deadline, nothing else, also after a crash.
    InDoubtListsEveryBranch,
    /// MUST 5: a prepared branch waits for its outcome beyond its deadline.
    NothingIsSettledByItself,
    /// MUST 8, 9: commits and aborts that come twice, or at once, take effect once, and the contrary is never acknowledged.
    OutcomesAreIdempotent,
    /// MUST 9: without proof the answer to a commit is Unknown.
    UnknownIsNoAcknowledgement,
    /// MUST 10: a commit that meets the running prepare waits or answers Busy.
    CommitWaitsForItsPrepare,
    /// MUST 10: a commit is applied while many branches work, all of which wait for the lock that it frees.
    OutcomesWaitForNoWork,
    /// MUST 14: a caller that goes away leaves no half-done prepare, commit or abort.
    DroppedCallsRunToTheirEnd,
    /// MUST 1, 4, 8, 9, 11: a crash between any two steps of a branch, or between all, changes nothing that was promised.
    CrashAtEveryStep,
    /// MUST 4, 8, 9: a crash between any two writes of prepare, commit, abort and forget leaves the branch as it was
    /// before or after that step.
    CrashWithinEveryStep,
    /// MUST 4: after a restart a prepared branch has its items locked before anybody works on them.
    LocksSurviveACrash,
    /// MUST 9: any process that reaches the database finishes a branch, also beside the process that prepared it; or
    /// the store admits only one process.
    AnotherInstanceFinishes,
    /// MUST 2, 4, 7: of processes that have one database open, none overwrites another's update, and an abort or a watermark that one is told
    /// binds all.
    InstancesHeedEachOther,
    /// MUST 11: a commit can be proven until the coordinator lets the proof go.
    ProofIsKeptUntilForgotten,
    /// MUST 2: what began below the watermark neither begins nor prepares, also after a crash.
    WorkBelowTheWatermarkIsRefused,
    /// MUST 5, 12: a prepared branch below the watermark stays, and can be finished.
    ForgetLeavesWhatIsPrepared,
    /// MUST 15: to a coordinator that has lost its outcomes a store names branches that have committed, and no others.
    ProvesOnlyCommits,
    /// MUST 16: how often the coordinator was restored is known after a crash, and never becomes less.
    RestoresAreKept,
    /// MUST 4, 8: odd names and large branches take effect exactly, or are refused.
    OddAndLargeInput,
    /// MUST 4, 8, 12: many branches, a crash among them, and every branch ends with its outcome.
    ManyBranches,
}

impl Check {
    /// All of them, in the order in which they run.
    pub const ALL: [Self; 33] = [
        Self::IdentityIsKept,
        Self::OneLineageForEver,
        Self::WorkIsInvisibleUntilCommit,
        Self::DroppedWorkLeavesNothing,
        Self::ForeignAndPassedWorkIsRefused,
        Self::WaitingEnds,
        Self::RivalsWaitOrAreRefused,
        Self::DifferentItemsDoNotWait,
        Self::NoUpdateIsLost,
        Self::ReadsRepeat,
        Self::ReadOnlyVotesAreHonest,
        Self::VotesAfterAnErrorAreWhole,
        Self::LateWorkIsRefused,
        Self::AnExecutionRunsOnce,
        Self::InDoubtListsEveryBranch,
        Self::NothingIsSettledByItself,
        Self::OutcomesAreIdempotent,
        Self::UnknownIsNoAcknowledgement,
        Self::CommitWaitsForItsPrepare,
        Self::OutcomesWaitForNoWork,
        Self::DroppedCallsRunToTheirEnd,
        Self::CrashAtEveryStep,
        Self::CrashWithinEveryStep,
        Self::LocksSurviveACrash,
        Self::AnotherInstanceFinishes,
        Self::InstancesHeedEachOther,
        Self::ProofIsKeptUntilForgotten,
        Self::WorkBelowTheWatermarkIsRefused,
        Self::ForgetLeavesWhatIsPrepared,
        Self::ProvesOnlyCommits,
        Self::RestoresAreKept,
        Self::OddAndLargeInput,
        Self::ManyBranches,
    ];

    /// Its name in reports and of its database, such as `identity_is_kept`.
    #[must_use]
    pub fn name(self) -> String {
        let mut name = String::new();
        for letter in format!("{self:?}").chars() {
            if letter.is_uppercase() && !name.is_empty() {
                name.push('_');
            }
            name.extend(letter.to_lowercase());
        }
        name
    }

    /// The check of this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|check| check.name() == name)
    }
}

pub(super) async fn verdict<H: Harness>(harness: &H, check: Check) -> Verdict {
    let work = AssertUnwindSafe(run(harness, check)).catch_unwind();
    let ended = match tokio::time::timeout(CHECK_LIMIT, work).await {
        Ok(Ok(checked)) => checked,
        Ok(Err(panic)) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            Err(broken(
                Rule::Ordinary,
                "somewhere in the check",
                "no panic",
                text.unwrap_or("a panic"),
            ))
        }
        Err(_) => Err(broken(
            Rule::Ordinary,
            "somewhere in the check",
            format!("an end within {CHECK_LIMIT:?}"),
            "it hangs",
        )),
    };
    match ended {
        Ok(()) => Verdict::Passed,
        Err(Stop::Failed(failure)) => Verdict::Failed(failure),
        Err(Stop::Skipped(why)) => Verdict::Skipped(why),
    }
}

async fn run<H: Harness>(harness: &H, check: Check) -> Checked {
    let bound = async || Trial::bound(harness, &check.name()).await;
    match check {
        Check::IdentityIsKept => identity::is_kept(harness).await,
        Check::OneLineageForEver => identity::one_lineage_for_ever(harness).await,
        Check::WorkIsInvisibleUntilCommit => work::is_invisible_until_commit(bound().await?).await,
        Check::DroppedWorkLeavesNothing => work::dropped_leaves_nothing(bound().await?).await,
        Check::ForeignAndPassedWorkIsRefused => work::foreign_and_passed_is_refused(bound().await?).await,
        Check::WaitingEnds => isolation::waiting_ends(bound().await?).await,
        Check::RivalsWaitOrAreRefused => isolation::rivals_wait_or_are_refused(bound().await?).await,
        Check::DifferentItemsDoNotWait => isolation::different_items_do_not_wait(bound().await?).await,
        Check::NoUpdateIsLost => isolation::no_update_is_lost(bound().await?).await,
        Check::ReadsRepeat => isolation::reads_repeat(bound().await?).await,
        Check::ReadOnlyVotesAreHonest => prepare::read_only_votes_are_honest(bound().await?).await,
        Check::VotesAfterAnErrorAreWhole => prepare::votes_after_an_error_are_whole(bound().await?).await,
        Check::LateWorkIsRefused => prepare::late_work_is_refused(bound().await?).await,
        Check::AnExecutionRunsOnce => prepare::an_execution_runs_once(bound().await?).await,
        Check::InDoubtListsEveryBranch => prepare::in_doubt_lists_every_branch(bound().await?).await,
        Check::NothingIsSettledByItself => prepare::nothing_is_settled_by_itself(bound().await?).await,
        Check::OutcomesAreIdempotent => finish::outcomes_are_idempotent(bound().await?).await,
        Check::UnknownIsNoAcknowledgement => finish::unknown_is_no_acknowledgement(bound().await?).await,
        Check::CommitWaitsForItsPrepare => finish::commit_waits_for_its_prepare(bound().await?).await,
        Check::OutcomesWaitForNoWork => finish::outcomes_wait_for_no_work(bound().await?).await,
        Check::DroppedCallsRunToTheirEnd => finish::dropped_calls_run_to_their_end(bound().await?).await,
        Check::CrashAtEveryStep => crash::at_every_step(bound().await?).await,
        Check::CrashWithinEveryStep => crash::within_every_step(bound().await?).await,
        Check::LocksSurviveACrash => crash::locks_survive(bound().await?).await,
        Check::AnotherInstanceFinishes => instances::another_finishes(bound().await?).await,
        Check::InstancesHeedEachOther => instances::heed_each_other(bound().await?).await,
        Check::ProofIsKeptUntilForgotten => forget::proof_is_kept_until_forgotten(bound().await?).await,
        Check::WorkBelowTheWatermarkIsRefused => {
            forget::work_below_the_watermark_is_refused(bound().await?).await
        }
        Check::ForgetLeavesWhatIsPrepared => forget::leaves_what_is_prepared(bound().await?).await,
        Check::ProvesOnlyCommits => restore::proves_only_commits(bound().await?).await,
        Check::RestoresAreKept => restore::restores_are_kept(bound().await?).await,
        Check::OddAndLargeInput => load::odd_and_large_input(bound().await?).await,
        Check::ManyBranches => load::many_branches(bound().await?).await,
    }
}
