//! The mutations (deliberate bugs) that the patches in this directory introduce, and the one that this
//! process has selected. `tests/mutations/run` installs this file as the module `synod_proto::mutation` in its
//! copy of the tree; no other build contains it.

#![allow(missing_docs)]

use DetectionMethod::{Exploration, Scenario, Seeds};
use core::sync::atomic::{AtomicU8, Ordering};

/// Evaluates to `true` if this process has selected the named mutation.
#[macro_export]
macro_rules! mutation {
    ($bug:ident) => {
        $crate::mutation::is_selected($crate::mutation::Bug::$bug)
    };
}

/// Number of the selected mutation, or 0 if none is selected.
static SELECTED: AtomicU8 = AtomicU8::new(0);

/// Activates a mutation for the rest of the process.
///
/// # Panics
///
/// Panics if a mutation is already selected, because a failure could then be due to either one.
pub fn select(bug: Bug) {
    let before = SELECTED.swap(number(bug), Ordering::SeqCst);
    assert_eq!(before, 0, "only one mutation can be selected per process");
}

/// Returns whether this process has selected `bug`.
#[must_use]
pub fn is_selected(bug: Bug) -> bool {
    SELECTED.load(Ordering::Relaxed) == number(bug)
}

const fn number(bug: Bug) -> u8 {
    bug as u8 + 1
}

/// The method that must detect a mutation.
#[derive(Clone, Copy, Debug)]
pub enum DetectionMethod {
    /// Randomized simulation of whole clusters with fault injection, within this many seeds.
    Seeds(u64),
    /// Exhaustive exploration of the bounded model with this name in `synod-simulator`.
    Exploration(&'static str),
    /// The scripted scenario with this name in `synod-simulator`, for fault combinations that random runs
    /// rarely produce.
    Scenario(&'static str),
}

/// Description of a mutation.
#[derive(Debug)]
pub struct Mutation {
    pub bug: Bug,
    pub name: &'static str,
    /// Id of the protocol rule or failure mode that the mutation violates.
    pub rule: &'static str,
    pub description: &'static str,
    /// Detection methods, each of which must detect the mutation.
    pub methods: &'static [DetectionMethod],
}

macro_rules! bugs {
    ($($name:ident: $rule:literal, $description:literal, $($methods:expr),+;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub enum Bug {
            $($name,)*
        }

        pub const MUTATIONS: &[Mutation] = &[$(Mutation {
            bug: Bug::$name,
            name: stringify!($name),
            rule: $rule,
            description: $description,
            methods: &[$($methods),+],
        }),*];
    };
}

// Grouped by the component that they break.
bugs! {
    // Multi-Paxos.
    ReplyBeforeSync: "L2", "a message that depends on a write is sent before the write is synced", Seeds(20);
    PromiseNotPersisted: "L2", "a promise is sent but not persisted", Seeds(20);
    AcceptedNotPersisted: "L2", "a value is accepted but not persisted", Seeds(20);
    BallotReusedAfterRestart: "L1", "a restarted replica reuses its start counter", Seeds(20);
    AcceptedBelowPromise: "P1a", "a value is accepted in a ballot below the promised one", Seeds(60);
    AcceptsCountedOverBallots: "P2b", "an acceptance in one ballot is counted for another", Exploration("leader-restart");
    MinorityDecides: "P2b", "a slot is decided with one acceptance less than a quorum", Seeds(20);
    HighestNotProposedAgain: "P2c", "a new leader proposes a no-op in a slot with a reported accepted value", Seeds(60);
    LowestProposedAgain: "P2c", "a new leader re-proposes the accepted value with the lowest ballot", Seeds(500), Scenario("two-values-in-one-slot");
    NoopOverUnreadable: "L3", "a new leader proposes a no-op in a slot without a quorum of readable reports", Scenario("last-record-lost");
    LowerValueOverUnreadable: "L3", "a new leader re-proposes a reported value without a quorum of readable reports", Seeds(200), Scenario("lost-record-with-lower-value");
    UnreadableReportedEmpty: "L3", "an unreadable slot is reported as empty", Seeds(60), Scenario("last-record-lost");
    StaleValueTakenAsDecided: "L4", "a leader's decided prefix is applied to a value accepted in another ballot", Seeds(60);
    LateAcceptOverLostRecord: "L4", "a deposed leader's late proposal replaces a lost record that was decided", Scenario("late-accept-over-lost-record");
    SingleRecordTrusted: "L4", "one peer's accepted value is taken as the decided value of an unreadable slot", Scenario("corruption-at-only-learner");
    RepairedFromWrongMembers: "L4", "a value accepted by the current members is taken as decided in a slot of an earlier membership", Scenario("corruption-across-membership-change");
    FollowsBlockedLeader: "L4", "a replica keeps following a leader that is blocked on the vote that this replica withholds", Scenario("lost-record-in-a-chain");
    CandidateDoesNotCatchUp: "L5", "a candidate proposes in slots that one of its promises reports as decided", Seeds(300);
    WipedReplicaVotes: "L10", "a wiped or rolled-back data directory votes although a peer contradicts it", Seeds(40);
    PeerStartNotPersisted: "L10", "a replica accepts a peer's data directory without persisting that peer's start counter", Seeds(5);
    MajorityAdmitsNewDirectory: "L10", "a data directory that was never admitted votes because a majority does not contradict it", Scenario("two-directories-wiped");
    ReadmittedBeforeApplied: "L10", "a readmitted replica votes before it has applied the slot that readmits it", Scenario("readmitted-before-catch-up");
    IncarnationNotCompared: "L10", "a response to the handshake of a previous incarnation is applied to the current one", Scenario("hello-from-previous-incarnation");
    RestoredTakenForWiped: "L10", "a replica from before a restore makes the restored replicas reject their data directories", Scenario("restored-with-stale-replica");
    PromisesOutliveMembers: "L6", "a candidate keeps promises that it received before a replica was readmitted", Scenario("promise-from-previous-incarnation");
    MembersBeforeApplied: "L6", "a leader uses a new membership before its slot is applied", Scenario("membership-churn");
    LearnerCounted: "L6", "a learner is counted towards a quorum", Scenario("membership-churn");
    ClosedTakenForRefused: "L12", "a follower forgets a running leader because their connection has closed", Scenario("connections-of-a-healthy-leader-close");
    VersionRaisedEarly: "J9", "the protocol version is raised before every member supports it", Scenario("rolling-upgrade");
    // The on-disk log.
    TruncatedAtFirstBad: "L7", "the log is truncated at the first corrupt record even if valid records follow", Seeds(200);
    ChecksumNotChecked: "L7", "a record's checksum is not verified", Seeds(40);
    SyncRetried: "L9", "a failed sync is retried", Seeds(40);
    FullDiskDropsWrite: "L9", "inputs processed in the same step as a disk-full error are not written once space is available", Scenario("full-disk-during-proposal");
    CheckpointLacksOutcomes: "A15", "a checkpoint omits some outcomes", Seeds(20);
    CompactedTooEarly: "L8", "the log is compacted up to the latest checkpoint instead of the previous one", Seeds(20);
    AppliedSlotLowered: "L8", "a replica installs a peer's snapshot that is older than its applied state", Seeds(100);
    // The coordinator.
    SecondOutcomeOverwrites: "T9", "a second outcome overwrites the first", Seeds(100);
    WatermarkNotChecked: "T9", "an outcome is recorded for a gtid below the watermark", Seeds(200), Scenario("commit-requested-after-watermark");
    UnfinishedForgotten: "T9", "a commit with an unacknowledged branch is discarded below the watermark", Scenario("branch-returns-after-watermark");
    WatermarkCheckedBeforeRecord: "T9", "below the watermark, an inquiry returns aborted before the record is looked up", Scenario("branch-returns-after-watermark");
    LostDecidedAgain: "T9", "after a restore, a transaction is committed that the lost log may have decided differently", Scenario("restored-after-a-month");
    ReleasedDespiteProof: "T5", "restore recovery ends while one database has committed a transaction that is in doubt in another", Scenario("restored-with-proofs");
    AbortedBeforeProofs: "T5", "after a restore, a new leader accepts an operator's abort before it has collected the proofs of commits", Scenario("restored-with-proofs");
    WitnessNotChecked: "T34", "a server that lacks its database's last acknowledged commit finishes its branches", Scenario("server-restored-after-expiry");
    HeldBranchFollowsRecord: "T34", "a held branch commits because the log has a commit, without a database's proof", Scenario("server-restored");
    AbortWithoutRecordForgotten: "T9", "an outcome is recorded for a transaction that was aborted without a record", Scenario("full-outcome-table");
    AbortsNeedRecords: "T14", "a full outcome table cannot abort the transactions that it rejects", Scenario("full-outcome-table");
    AbortSentBeforeDecided: "T6", "a branch is notified of an abort as soon as it is proposed", Seeds(20);
    ReconnectedInitiatorLost: "T17", "an initiator is treated as lost although it has reconnected", Seeds(60);
    OutcomePerGtid: "T5", "a branch receives its gtid's outcome even if the commit record does not name it", Seeds(20);
    MismatchReportedCommitted: "T5", "a commit request whose branches differ from the recorded ones is reported as committed", Seeds(20);
    UndecidedWithoutQuorum: "T10", "a leader reports that there is no outcome without a quorum round", Seeds(20);
    FollowerAppliesLess: "A2", "followers skip applying state that only a leader needs", Seeds(20);
    TimestampFromOneClock: "T14", "an entry's timestamp is the leader's clock, regardless of the other clocks", Seeds(300);
    ClockJumpTrusted: "T14", "a forward clock jump in a running process is trusted immediately", Scenario("clocks-temporarily-ahead");
    WatermarkAheadOfLag: "T9", "the watermark passes transactions one minute after they begin", Seeds(5);
    WatermarkJumpsAfterOutage: "T9", "after a long outage, the watermark immediately passes transactions that began before it", Seeds(100), Scenario("commit-retried-after-long-outage");
    ServesBeforeBarrier: "A4", "a new leader serves requests before it has applied all earlier decided slots", Seeds(250);
    DeliveryForgottenEarly: "B10", "a delivery is dropped once one branch has acknowledged it", Seeds(20);
    DeliveryNotRetried: "T8", "a delivery is not retried", Seeds(20);
    // Locks.
    TokensBeginAgain: "I1", "a fencing token ignores grants made before this entry", Seeds(20);
    TokensTied: "I1", "two grants in one entry have the same fencing token", Seeds(500);
    WaiterOutlivesLease: "I2", "a waiter stays queued and acquires the lock after its lease has expired", Seeds(200);
    ExpiryByWallClock: "I5", "leases expire by the wall clock", Scenario("lease-during-clock-jump");
    DeposedLeaderConfirms: "I4", "a leader confirms a lease without checking that it is still the leader", Seeds(20);
    RequiredLockNotPinned: "I14", "a lock that a commit requires is released before the commit is delivered", Seeds(100);
    // Authorization.
    ServiceListsTransactions: "T19", "a service may list transactions", Seeds(40);
    ProposalNotAuthorized: "T19", "the role is not checked against a decoded proposal, such as an operator's abort", Seeds(40);
    ForeignAcknowledgement: "T20", "a service acknowledges a branch of another service's database", Seeds(100);
    ForeignProved: "T20", "after a restore, a service reports the commit markers of another service's database", Scenario("restored-with-intruder");
    FollowerAnswersForeignInquiry: "T20", "a follower responds to an inquiry about another service's database", Seeds(40);
    LastAttachOwns: "T20", "of two racing first attaches, the later one gets the database", Seeds(150);
    AttachNotRechecked: "T20", "the loser of two racing first attaches is attached too", Seeds(150);
    PreviousOwnerStaysAttached: "T20", "a database's previous owner keeps receiving its deliveries", Seeds(40);
    DetachedSessionStaysOpen: "T20", "a service is detached silently, and stays so when its database is returned to it", Seeds(100);
    PendingGrantIgnored: "T21", "another identity uses a lease whose grant is not applied yet", Seeds(300);
    ForeignTokenAccepted: "T21", "a value or a commit relies on another identity's fencing token", Seeds(150);
    ClaimedAuthorRecorded: "T22", "the audit log records the author that a request names", Seeds(40);
    // The participant.
    UnknownAcknowledged: "T8", "a branch that the resource manager does not know is treated as committed", Seeds(60);
    AcknowledgedBeforeEffect: "T8", "a commit is acknowledged before the local commit", Seeds(20);
    RecoveryRollsBack: "C2", "a restarted process rolls back the prepared branches that it finds", Seeds(20);
    UndecidedTakenAsAborted: "T6", "a branch rolls back when its inquiry returns undecided", Seeds(20);
    RolledBackAtDeadline: "T8", "an in-doubt branch rolls back at its deadline", Seeds(20);
    CommitWithCallUnanswered: "T4", "a commit is proposed while a call has no response", Seeds(100);
    LiveGuardIgnored: "T4", "a scope closes without the branch whose guard is still alive", Seeds(60);
    DroppedGuardIgnored: "T4", "a dropped guard discards its branch instead of voting to abort", Seeds(60);
    UndoneCallCommitted: "T29", "a call commits although its savepoint was rolled back", Seeds(60);
    VisibleBeforeApplied: "T16", "a commit is reported as visible while the initiator's database is still applying it", Seeds(20);
    RepeatRunsUnderSameId: "T2", "a retried request runs under the same branch id", Seeds(100);
    StoreReturnsBeforeSync: "C1", "the resource manager reports prepared or committed before its write is synced", Seeds(20);
    ProofNotWritten: "T8", "a commit writes no commit marker", Seeds(20);
    SharedCallsNotCounted: "T4", "a shared branch is prepared although its call count differs from the commit request's", Seeds(400);
    SentTakenAsDelivered: "H6", "a run counts as delivered although its connection broke before the response", Seeds(40);
    PrefixMiscounted: "H6", "the message that failed counts as part of its run's delivered prefix", Seeds(40);
    DuplicateRunsAgain: "H7", "the inbox applies a message that has a deduplication row", Seeds(20);
    DuplicateInOneBatch: "H5", "the inbox applies both copies of a message that arrive in one batch", Seeds(100);
    HorizonNotChecked: "H8", "the inbox applies a message from before its horizon", Seeds(60);
    PrunedAtHorizon: "H8", "a deduplication row is pruned although the committed horizon does not exceed its time", Seeds(100);
    DeadLetterOvertaken: "H9", "a dead letter does not block later messages with its key when it must", Seeds(100);
    SharedFailureReported: "H9", "a handler's failure is charged to every run in its shared transaction", Seeds(60);
    RunContinuesAfterFailure: "H10", "the rest of a run is sent after one of its messages has failed", Seeds(60);
    RetryOvertaken: "H10", "a message that waits for a retry does not block later messages with its key", Seeds(40);
    PartitionedById: "H10", "the messages of one key are in different partitions of a shared queue", Seeds(400);
    DeletedBySequenceAlone: "H18", "a relay deletes whichever row has the sequence number of a delivered message", Seeds(100);
    CompletionNotAwaited: "T38", "a message is sent while another branch of its transaction is still prepared", Seeds(40);
    RecordLeftOut: "T39", "the transaction of a handler commits without the message's deduplication row", Seeds(40);
    LateWorkPrepared: "C3", "work is prepared after its branch was rolled back", Scenario("late-work-in-a-store");
    // Steps.
    FailedTryIgnored: "T4", "a transaction commits although the try of a required step has failed", Seeds(100);
    StepNumberReused: "T2", "the steps of one branch have the same id", Seeds(100);
    MissingIntentConfirmed: "B22", "a branch confirms a step whose intent a canceller has taken", Seeds(400);
    LockedIntentTaken: "B22", "a step is cancelled although its in-doubt branch has locked the intent", Seeds(100);
    OrphanedIntentKept: "B22", "the step of a crashed process is never cancelled", Seeds(100);
    CancelledInForwardOrder: "B22", "steps are cancelled in the order of their tries", Seeds(100);
    RunningStepOvertaken: "B22", "a step is cancelled while a later one is still running", Seeds(200);
    CancelsWithoutKey: "B22", "the cancels of one transaction are delivered concurrently", Seeds(100);
}
