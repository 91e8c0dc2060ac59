//! The conformance checks, in the order of a branch's lifecycle.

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

use super::fixture::{CheckFixture, CheckResult, EarlyExit, violation};
use super::{CheckVerdict, ContractRule, Harness};

/// Timeout for one check; a hang is a failure. The longest check restarts its resource manager about 70
/// times, possibly on a loaded machine.
const CHECK_TIMEOUT: Duration = Duration::from_secs(240);

/// A conformance check that runs against every resource manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Check {
    /// MUST 13: each database has a unique id that survives a crash.
    IdentityIsDurable,
    /// MUST 2, 13: a database is bound durably and permanently to one coordinator.
    BindingIsPermanent,
    /// MUST 1: a branch's writes are invisible before it commits, and never become visible if it aborts.
    WorkIsInvisibleUntilCommit,
    /// MUST 1: a dropped local transaction, including one dropped by a panic, has no effect and holds no
    /// locks.
    DroppedWorkLeavesNothing,
    /// MUST 2: a branch from another coordinator or past its deadline is rejected with the matching error.
    ForeignAndExpiredWorkIsRejected,
    /// MUST 3: a lock wait fails by the branch's deadline, even if the same global transaction holds the
    /// lock.
    LockWaitsTimeOut,
    /// MUST 1, 4: an update that conflicts with a prepared branch waits for its outcome or fails with a
    /// retryable error.
    ConflictsWaitOrAreRejected,
    /// MUST 4: branches on different items run concurrently, even while others are in doubt.
    DifferentItemsDoNotWait,
    /// MUST 1, 8: of concurrent updates to one item, exactly the committed ones take effect.
    NoUpdateIsLost,
    /// MUST 1: a transaction sees its own writes, and its reads are repeatable.
    ReadsAreRepeatable,
    /// MUST 6: a branch that wrote or locked anything votes to commit; a read-only vote ends the branch.
    ReadOnlyVotesAreAccurate,
    /// MUST 4, 7, 8: a branch that continues after a database error either fails to prepare or is prepared
    /// with all of its writes.
    PrepareAfterAnErrorIsAtomic,
    /// MUST 7: an abort that arrives before the branch begins or prepares takes precedence, even across a
    /// crash.
    LateWorkIsRejected,
    /// MUST 7: a second prepare with the id of a prepared or finished branch is rejected.
    AnExecutionRunsOnce,
    /// MUST 12: the in-doubt list contains exactly the prepared branches, each with its cluster id, gtid,
    /// call, execution and deadline, even after a crash.
    InDoubtListsEveryBranch,
    /// MUST 5: a prepared branch waits for its outcome even after its deadline.
    NoHeuristicDecisions,
    /// MUST 8, 9: repeated or concurrent commits and aborts are idempotent, and the opposite outcome is never
    /// acknowledged.
    OutcomesAreIdempotent,
    /// MUST 9: without proof of commit, a commit returns `Unknown`.
    CommitWithoutProofIsUnknown,
    /// MUST 10: a commit that races with the branch's prepare waits or returns `Busy`.
    CommitWaitsForItsPrepare,
    /// MUST 10: a commit is applied even while many active branches wait for the lock that it releases.
    OutcomesAreNotBlockedByWork,
    /// MUST 14: cancelling a prepare, commit or abort never leaves it partially done.
    CallsAreCancelSafe,
    /// MUST 1, 4, 8, 9, 11: all guarantees hold across crashes between any steps of a branch.
    CrashAtEveryStep,
    /// MUST 4, 8, 9: prepare, commit, abort and forget are atomic across a crash between any two of their
    /// writes.
    CrashWithinEveryStep,
    /// MUST 4: after a restart, a prepared branch holds its locks before any new branch runs.
    LocksSurviveACrash,
    /// MUST 9: any process with access to the database can finish a branch, even while the preparing process
    /// is running, unless the resource manager admits only one process.
    AnotherInstanceFinishes,
    /// MUST 2, 4, 7: processes that share a database lose no updates, and an abort or watermark delivered to
    /// one applies to all.
    InstancesAreConsistent,
    /// MUST 11: proof of commit is retained until the coordinator allows its deletion.
    ProofIsKeptUntilForgotten,
    /// MUST 2: a branch below the watermark can neither begin nor prepare, even after a crash.
    WorkBelowTheWatermarkIsRejected,
    /// MUST 5, 12: a prepared branch below the watermark is retained and can still be finished.
    ForgetKeepsPreparedBranches,
    /// MUST 15: a resource manager reports only committed branches to a coordinator that has lost its
    /// outcomes.
    ProvesOnlyCommits,
    /// MUST 16: the coordinator's restore count survives a crash and never decreases.
    RestoreCountIsDurable,
    /// MUST 4, 8: unusual names and large branches are either applied exactly or rejected.
    UnusualAndLargeInput,
    /// MUST 4, 8, 12: each of many branches reaches its outcome despite crashes.
    ManyBranches,
}

impl Check {
    /// All checks, in execution order.
    pub const ALL: [Self; 33] = [
        Self::IdentityIsDurable,
        Self::BindingIsPermanent,
        Self::WorkIsInvisibleUntilCommit,
        Self::DroppedWorkLeavesNothing,
        Self::ForeignAndExpiredWorkIsRejected,
        Self::LockWaitsTimeOut,
        Self::ConflictsWaitOrAreRejected,
        Self::DifferentItemsDoNotWait,
        Self::NoUpdateIsLost,
        Self::ReadsAreRepeatable,
        Self::ReadOnlyVotesAreAccurate,
        Self::PrepareAfterAnErrorIsAtomic,
        Self::LateWorkIsRejected,
        Self::AnExecutionRunsOnce,
        Self::InDoubtListsEveryBranch,
        Self::NoHeuristicDecisions,
        Self::OutcomesAreIdempotent,
        Self::CommitWithoutProofIsUnknown,
        Self::CommitWaitsForItsPrepare,
        Self::OutcomesAreNotBlockedByWork,
        Self::CallsAreCancelSafe,
        Self::CrashAtEveryStep,
        Self::CrashWithinEveryStep,
        Self::LocksSurviveACrash,
        Self::AnotherInstanceFinishes,
        Self::InstancesAreConsistent,
        Self::ProofIsKeptUntilForgotten,
        Self::WorkBelowTheWatermarkIsRejected,
        Self::ForgetKeepsPreparedBranches,
        Self::ProvesOnlyCommits,
        Self::RestoreCountIsDurable,
        Self::UnusualAndLargeInput,
        Self::ManyBranches,
    ];

    /// Returns the name used in reports and for the check's database, such as `identity_is_durable`.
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

    /// Returns the check with the given name, if any.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|check| check.name() == name)
    }
}

pub(super) async fn verdict<H: Harness>(harness: &H, check: Check) -> CheckVerdict {
    let work = AssertUnwindSafe(run(harness, check)).catch_unwind();
    let ended = match tokio::time::timeout(CHECK_TIMEOUT, work).await {
        Ok(Ok(checked)) => checked,
        Ok(Err(panic)) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            Err(violation(
                ContractRule::Ordinary,
                "any step of the check",
                "no panic",
                text.unwrap_or("a panic"),
            ))
        }
        Err(_) => Err(violation(
            ContractRule::Ordinary,
            "any step of the check",
            format!("completion within {CHECK_TIMEOUT:?}"),
            "timed out",
        )),
    };
    match ended {
        Ok(()) => CheckVerdict::Passed,
        Err(EarlyExit::Failed(failure)) => CheckVerdict::Failed(failure),
        Err(EarlyExit::Skipped(reason)) => CheckVerdict::Skipped(reason),
    }
}

async fn run<H: Harness>(harness: &H, check: Check) -> CheckResult {
    let bound = async || CheckFixture::bound(harness, &check.name()).await;
    match check {
        Check::IdentityIsDurable => identity::is_durable(harness).await,
        Check::BindingIsPermanent => identity::binding_is_permanent(harness).await,
        Check::WorkIsInvisibleUntilCommit => work::is_invisible_until_commit(bound().await?).await,
        Check::DroppedWorkLeavesNothing => work::dropped_leaves_nothing(bound().await?).await,
        Check::ForeignAndExpiredWorkIsRejected => work::foreign_and_expired_is_rejected(bound().await?).await,
        Check::LockWaitsTimeOut => isolation::lock_waits_time_out(bound().await?).await,
        Check::ConflictsWaitOrAreRejected => isolation::conflicts_wait_or_are_rejected(bound().await?).await,
        Check::DifferentItemsDoNotWait => isolation::different_items_do_not_wait(bound().await?).await,
        Check::NoUpdateIsLost => isolation::no_update_is_lost(bound().await?).await,
        Check::ReadsAreRepeatable => isolation::reads_are_repeatable(bound().await?).await,
        Check::ReadOnlyVotesAreAccurate => prepare::read_only_votes_are_accurate(bound().await?).await,
        Check::PrepareAfterAnErrorIsAtomic => prepare::prepare_after_an_error_is_atomic(bound().await?).await,
        Check::LateWorkIsRejected => prepare::late_work_is_rejected(bound().await?).await,
        Check::AnExecutionRunsOnce => prepare::an_execution_runs_once(bound().await?).await,
        Check::InDoubtListsEveryBranch => prepare::in_doubt_lists_every_branch(bound().await?).await,
        Check::NoHeuristicDecisions => prepare::no_heuristic_decisions(bound().await?).await,
        Check::OutcomesAreIdempotent => finish::outcomes_are_idempotent(bound().await?).await,
        Check::CommitWithoutProofIsUnknown => finish::commit_without_proof_is_unknown(bound().await?).await,
        Check::CommitWaitsForItsPrepare => finish::commit_waits_for_its_prepare(bound().await?).await,
        Check::OutcomesAreNotBlockedByWork => finish::outcomes_are_not_blocked_by_work(bound().await?).await,
        Check::CallsAreCancelSafe => finish::calls_are_cancel_safe(bound().await?).await,
        Check::CrashAtEveryStep => crash::at_every_step(bound().await?).await,
        Check::CrashWithinEveryStep => crash::within_every_step(bound().await?).await,
        Check::LocksSurviveACrash => crash::locks_survive(bound().await?).await,
        Check::AnotherInstanceFinishes => instances::another_finishes(bound().await?).await,
        Check::InstancesAreConsistent => instances::are_consistent(bound().await?).await,
        Check::ProofIsKeptUntilForgotten => forget::proof_is_kept_until_forgotten(bound().await?).await,
        Check::WorkBelowTheWatermarkIsRejected => {
            forget::work_below_the_watermark_is_rejected(bound().await?).await
        }
        Check::ForgetKeepsPreparedBranches => forget::keeps_prepared_branches(bound().await?).await,
        Check::ProvesOnlyCommits => restore::proves_only_commits(bound().await?).await,
        Check::RestoreCountIsDurable => restore::restore_count_is_durable(bound().await?).await,
        Check::UnusualAndLargeInput => load::unusual_and_large_input(bound().await?).await,
        Check::ManyBranches => load::many_branches(bound().await?).await,
    }
}
