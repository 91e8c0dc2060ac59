//! Runs the conformance kit on twenty deliberately broken resource managers. Each fault must fail the check
//! that targets it, and no unrelated check.

use crate::redb_support::broken::{FaultyStoreHarness, StoreFault};
use synod_conformance::{Check, ContractRule};

/// Expected failure of the check that targets a fault, and the other checks that fail with it.
struct ExpectedFailure {
    check: Check,
    rule: ContractRule,
    /// Substring of the failing step.
    step: &'static str,
    /// Substring of the observed result.
    found: &'static str,
    also: &'static [Check],
    /// Checks that may also fail, depending on the store's page layout.
    perhaps: &'static [Check],
}

async fn assert_detected(fault: StoreFault, expected: ExpectedFailure) {
    let report = synod_conformance::run(&FaultyStoreHarness(fault)).await;
    let own = report.failed().find(|(check, _)| *check == expected.check);
    let (_, failure) = own.unwrap_or_else(|| panic!("{fault:?} was not detected\n{report}"));
    let matches_expected = failure.rule == expected.rule
        && failure.step.contains(expected.step)
        && failure.found.contains(expected.found);
    assert!(
        matches_expected,
        "{fault:?} was detected for the wrong reason\n{report}"
    );
    let failed: Vec<_> = report.failed().map(|(check, _)| check).collect();
    let mut all = expected.also.to_vec();
    all.push(expected.check);
    all.extend(expected.perhaps.iter().filter(|one| failed.contains(one)));
    all.sort();
    assert_eq!(
        failed, all,
        "{fault:?} fails an unexpected set of checks\n{report}"
    );
}

macro_rules! found {
    ($name:ident, $fault:ident, $check:ident, $rule:expr, $step:literal, $found:literal, [$($also:ident),*] $(, perhaps [$($perhaps:ident),*])?) => {
        #[tokio::test]
        #[ignore = "long"]
        async fn $name() {
            let found = ExpectedFailure {
                check: Check::$check,
                rule: $rule,
                step: $step,
                found: $found,
                also: &[$(Check::$also),*],
                perhaps: &[$($(Check::$perhaps),*)?],
            };
            assert_detected(StoreFault::$fault, found).await;
        }
    };
}

found!(
    a_vote_before_it_is_durable,
    VotesBeforeItIsDurable,
    CrashAtEveryStep,
    ContractRule::Must(4),
    "currently after Prepare",
    "Unknown",
    [
        AnExecutionRunsOnce,
        NoHeuristicDecisions,
        LocksSurviveACrash,
        UnusualAndLargeInput
    ],
    perhaps[ManyBranches]
);

found!(
    a_commit_before_it_is_durable,
    CommitsBeforeItIsDurable,
    CrashAtEveryStep,
    ContractRule::Must(8),
    "currently after Finish",
    "Prepared",
    [
        AnExecutionRunsOnce,
        InDoubtListsEveryBranch,
        ProofIsKeptUntilForgotten,
        UnusualAndLargeInput
    ],
    perhaps[ManyBranches]
);

found!(
    non_idempotent_commits,
    RepeatedCommitsAddUp,
    OutcomesAreIdempotent,
    ContractRule::Must(9),
    "second attempt",
    "2 committed update(s)",
    [CallsAreCancelSafe, CrashAtEveryStep]
);

found!(
    empty_abort_without_marker,
    EmptyAbortsLeaveNothing,
    LateWorkIsRejected,
    ContractRule::Must(7),
    "work after an empty abort",
    "Durable",
    [CallsAreCancelSafe]
);

found!(
    unknown_that_is_acknowledged,
    UnknownIsAcknowledged,
    CommitWithoutProofIsUnknown,
    ContractRule::Must(9),
    "never existed",
    "AlreadyApplied",
    [DroppedWorkLeavesNothing, OutcomesAreIdempotent, CrashAtEveryStep]
);

found!(
    process_local_in_doubt_list,
    ListsOnlyItsOwn,
    InDoubtListsEveryBranch,
    ContractRule::Must(12),
    "after a crash",
    "[]",
    [
        AnExecutionRunsOnce,
        NoHeuristicDecisions,
        CrashAtEveryStep,
        ForgetKeepsPreparedBranches,
        UnusualAndLargeInput,
        ManyBranches
    ]
);

found!(
    a_list_without_deadlines,
    ListsNoDeadlines,
    InDoubtListsEveryBranch,
    ContractRule::Must(12),
    "contexts of in_doubt",
    "UnixMillis(0)",
    []
);

found!(
    dirty_reads,
    ReadsAreDirty,
    WorkIsInvisibleUntilCommit,
    ContractRule::Must(1),
    "after the vote",
    "1 committed update(s)",
    [ConflictsWaitOrAreRejected, NoHeuristicDecisions, CrashAtEveryStep]
);

found!(
    forget_that_aborts_prepared_branches,
    ForgetEndsWhatIsPrepared,
    ForgetKeepsPreparedBranches,
    ContractRule::Must(5),
    "forget with prepared branches below the watermark",
    "BranchId",
    []
);

found!(
    identity_generated_at_open,
    IdentityIsMadeAtOpen,
    IdentityIsDurable,
    ContractRule::Must(13),
    "after a crash",
    "ResourceId",
    [BindingIsPermanent]
);

found!(
    readers_that_write_and_vote_read_only,
    ReadersThatWriteAreReadOnly,
    ReadOnlyVotesAreAccurate,
    ContractRule::Must(6),
    "ReadsThenWrites",
    "ReadOnly",
    []
);

found!(
    locks_that_vote_read_only,
    LocksAreReadOnly,
    ReadOnlyVotesAreAccurate,
    ContractRule::Must(6),
    "Locks",
    "ReadOnly",
    []
);

found!(
    heuristic_abort_at_the_deadline,
    AbortsAtTheDeadline,
    NoHeuristicDecisions,
    ContractRule::Must(5),
    "past its deadline",
    "[]",
    []
);

found!(
    proof_in_memory,
    ProofIsInMemory,
    ProofIsKeptUntilForgotten,
    ContractRule::Must(11),
    "before any forget",
    "Unknown",
    [AnExecutionRunsOnce, CallsAreCancelSafe, CrashAtEveryStep]
);

found!(
    dropped_commits_that_stay_busy,
    DroppedCommitsStayBusy,
    CallsAreCancelSafe,
    ContractRule::Must(14),
    "a Commit that was dropped",
    "is busy",
    []
);

found!(
    unknown_while_preparing,
    UnknownWhilePreparing,
    CommitWaitsForItsPrepare,
    ContractRule::Must(10),
    "commit during prepare",
    "Unknown",
    []
);

found!(
    work_of_any_cluster_id,
    TakesAnyClusterId,
    ForeignAndExpiredWorkIsRejected,
    ContractRule::Must(2),
    "begin for another coordinator",
    "a local transaction",
    []
);

found!(
    a_vote_past_the_deadline,
    PreparesPastTheDeadline,
    ForeignAndExpiredWorkIsRejected,
    ContractRule::Must(2),
    "prepare after the deadline",
    "success",
    []
);

// Failure mode D1.
found!(
    a_vote_with_nothing_prepared,
    VotesWithNothingPrepared,
    PrepareAfterAnErrorIsAtomic,
    ContractRule::Must(4),
    "prepare after a failed statement: in_doubt",
    "[]",
    []
);

found!(
    prepared_branch_reported_as_committed,
    ProvesWhatIsPrepared,
    ProvesOnlyCommits,
    ContractRule::Must(15),
    "aborted, prepared and nonexistent branches",
    "",
    []
);
