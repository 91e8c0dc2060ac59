//! The bugs that the patches in this directory plant, and which of them this process has selected. `tests/mutations/run` makes this file
//! the module `synod_proto::planted` of its copy of the tree; no other build has it.

#![allow(missing_docs)]

use Means::{Exploration, Scenario, Seeds};
use core::sync::atomic::{AtomicU8, Ordering};

/// Whether this process has selected the bug of this name.
#[macro_export]
macro_rules! planted {
    ($bug:ident) => {
        $crate::planted::is_selected($crate::planted::Bug::$bug)
    };
}

/// The number of the bug that is selected; 0 for none.
static SELECTED: AtomicU8 = AtomicU8::new(0);

/// Selects a bug for the rest of the process.
///
/// # Panics
/// One was selected before: what a run finds would be due to either.
pub fn select(bug: Bug) {
    let before = SELECTED.swap(number(bug), Ordering::SeqCst);
    assert_eq!(before, 0, "one bug in one process");
}

/// Whether this is the bug that the process has selected.
#[must_use]
pub fn is_selected(bug: Bug) -> bool {
    SELECTED.load(Ordering::Relaxed) == number(bug)
}

const fn number(bug: Bug) -> u8 {
    bug as u8 + 1
}

/// By what a bug must be found.
#[derive(Clone, Copy, Debug)]
pub enum Means {
    /// Whole clusters with everything that goes wrong: within so many seeds.
    Seeds(u64),
    /// Every order of everything in a small world; `synod-simulator` has it by this name.
    Exploration(&'static str),
    /// A script of what must go wrong together, which chance seldom brings; `synod-simulator` has it by this name.
    Scenario(&'static str),
}

/// What is known of a bug.
#[derive(Debug)]
pub struct Planted {
    pub bug: Bug,
    pub name: &'static str,
    /// The rule of the design, or the trap, that it breaks.
    pub rule: &'static str,
    pub sentence: &'static str,
    /// Each of these must find it.
    pub means: &'static [Means],
}

macro_rules! bugs {
    ($($name:ident: $rule:literal, $sentence:literal, $($means:expr),+;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub enum Bug {
            $($name,)*
        }

        pub const PLANTED: &[Planted] = &[$(Planted {
            bug: Bug::$name,
            name: stringify!($name),
            rule: $rule,
            sentence: $sentence,
            means: &[$($means),+],
        }),*];
    };
}

// By what they break.
bugs! {
    // The log of slots.
    ReplyBeforeSync: "L2", "what rests on a write leaves before the write is synced", Seeds(20);
    PromiseNotPersisted: "L2", "a promise is given and not written", Seeds(20);
    AcceptedNotPersisted: "L2", "a value is accepted and not written", Seeds(20);
    BallotReusedAfterRestart: "L1", "a replica that starts again counts the same start again", Seeds(20);
    AcceptedBelowPromise: "P1a", "a value is accepted in a ballot below the promised one", Seeds(60);
    AcceptsCountedOverBallots: "P2b", "what was accepted in one ballot is counted for another", Exploration("restart-in-office");
    MinorityDecides: "P2b", "one acceptance less than a quorum decides", Seeds(20);
    HighestNotProposedAgain: "P2c", "a new leader puts a no-op where it heard of an accepted value", Seeds(60);
    LowestProposedAgain: "P2c", "a new leader proposes the accepted value of the lowest ballot again", Seeds(500);
    NoopOverUnreadable: "L3", "a new leader puts a no-op over a slot of which too few reports can be read", Scenario("last-record-lost");
    LowerValueOverUnreadable: "L3", "a new leader proposes what it heard of a slot of which too few reports can be read", Seeds(200), Scenario("lower-value-beside-lost-record");
    UnreadableReportedEmpty: "L3", "an unreadable slot is reported as one in which nothing was accepted", Seeds(60), Scenario("last-record-lost");
    StaleValueTakenAsDecided: "L4", "a leader's word of a decided prefix is believed of a value of another ballot", Seeds(60);
    LateAcceptOverLostRecord: "L4", "a late proposal of a deposed leader takes the place of a lost record that was decided", Scenario("late-accept-over-lost-record");
    OneRecordBelieved: "L4", "what one peer accepted in a slot is taken for the decided value that can no longer be read", Scenario("rot-under-the-only-one-who-knows");
    RecalledByOthers: "L4", "what the members of today accepted is taken for the decided value of a slot that others decided", Scenario("rot-behind-a-change-of-members");
    FollowsWhoWaitsForIt: "L4", "a replica keeps a leader in office that waits for the vote which it does not give", Scenario("lost-record-in-a-chain");
    CandidateDoesNotCatchUp: "L5", "a candidate proposes in slots that one of its promises calls decided", Seeds(300);
    WipedReplicaVotes: "L10", "a wiped or older directory votes, though a peer contradicts it", Seeds(40);
    StartNotWrittenDown: "L10", "a replica finds nothing wrong with a directory, and does not write down which life of it that was", Seeds(5);
    MajorityAdmitsNewDirectory: "L10", "a directory that was never admitted votes on the word of a majority", Scenario("two-directories-wiped");
    ReadmittedBeforeApplied: "L10", "a readmitted replica votes before it has applied the slot that readmits it", Scenario("readmitted-before-it-knows");
    RestoredTakenForWiped: "L10", "a replica of the cluster from before a restore has those of the restored one refuse their directories", Scenario("restored-beside-a-lost-replica");
    PromisesOutliveMembers: "L6", "a candidate goes on with promises that it was given before a replica was readmitted", Scenario("promise-of-a-former-life");
    MembersBeforeApplied: "L6", "a leader counts the members of a change before its slot is applied", Scenario("members-come-and-go");
    LearnerCounted: "L6", "a replica that has no vote yet is counted", Scenario("members-come-and-go");
    RaisedBeforeAllKnow: "J9", "the log reaches a version of the protocol that a member does not know yet", Scenario("upgraded-one-after-the-other");
    // The log on disk.
    TruncatedAtFirstBad: "L7", "the log is cut at the first bad record, whatever follows it", Seeds(200);
    ChecksumNotChecked: "L7", "a record is taken whatever its checksum says", Seeds(40);
    SyncRetried: "L9", "a sync that failed is tried again", Seeds(40);
    FullDiskForgets: "L9", "what was taken together with the news of a full disk is not written once there is room", Scenario("full-disk-beside-a-proposal");
    CheckpointLacksOutcomes: "A15", "a checkpoint leaves out some of the outcomes", Seeds(20);
    GivenUpTooEarly: "L8", "the log gives up what the last checkpoint covers, and not only the one before it", Seeds(20);
    AppliedSlotLowered: "L8", "a replica takes over a peer's checkpoint that is older than what it has applied", Seeds(100);
    // The coordinator.
    SecondOutcomeOverwrites: "T9", "a second outcome takes the place of the first", Seeds(100);
    WatermarkNotChecked: "T9", "an outcome is taken for a gtid below the watermark", Seeds(200);
    UnfinishedForgotten: "T9", "a commit with an unacknowledged branch is forgotten below the watermark", Scenario("branch-sleeps-past-watermark");
    WatermarkAskedBeforeRecord: "T9", "below the watermark a branch is told aborted before its record is looked up", Scenario("branch-sleeps-past-watermark");
    LostDecidedAgain: "T9", "after a restore a commit is decided that the lost log may have decided otherwise", Scenario("restored-after-a-month");
    ReleasedDespiteProof: "T5", "a restore ends while one database has committed what another one waits for", Scenario("restored-with-proofs");
    AbortWithoutRecordForgotten: "T9", "an outcome is taken for a transaction that was aborted without a record", Scenario("client-at-a-full-register");
    AbortsNeedRecords: "T14", "a full register has no room for the aborts of what it refuses", Scenario("client-at-a-full-register");
    AbortToldBeforeDecided: "T6", "a branch is told aborted when an abort is proposed", Seeds(20);
    AnsweredPerGtid: "T5", "a branch is told what became of its gtid, whether or not the record names it", Seeds(20);
    MismatchToldCommitted: "T5", "a commit of other branches than the recorded ones is called committed", Seeds(20);
    UndecidedToldUnconfirmed: "T10", "a leader says that there is no outcome without asking a quorum", Seeds(20);
    FollowerAppliesLess: "A2", "followers leave out what only a leader needs to know", Seeds(20);
    StampedByOneClock: "T14", "an entry's stamp is the leader's clock, whatever the others show", Seeds(300);
    LeapBelieved: "T14", "a clock that leaps ahead while its process runs is believed at once", Scenario("clocks-ahead-for-a-moment");
    WatermarkAheadOfLag: "T9", "the watermark passes transactions a minute after their begin", Seeds(5);
    LeapForgets: "T9", "the watermark passes at once what began before a long outage", Seeds(100), Scenario("commit-asked-for-after-long-outage");
    ServesBeforeBarrier: "A4", "a new leader serves before it has applied all that was chosen before it", Seeds(250);
    DeliveryForgottenEarly: "B10", "a delivery is forgotten once one branch has acknowledged", Seeds(20);
    DeliveryToldOnce: "T8", "a delivery is not repeated", Seeds(20);
    ProofNotDelivered: "C5", "a commit is delivered without the proof that its branch voted with", Seeds(20);
    // Locks.
    TokensBeginAnew: "I1", "a lock's token does not count what was granted before this entry", Seeds(20);
    TokensTied: "I1", "two grants of one entry have one token", Seeds(500);
    WaiterOutlivesLease: "I2", "a claim waits on, and gets the lock, after its lease has ended", Seeds(200);
    ExpiryByWallClock: "I5", "leases end by the time of day", Scenario("lease-under-a-leaping-clock");
    DeposedLeaderConfirms: "I4", "a leader confirms a lease's holder without asking whether another one leads", Seeds(20);
    GuardWithoutPin: "I14", "a lock that a commit required is free before the commit has taken effect", Seeds(100);
    // The participant.
    UnknownAcknowledged: "T8", "a store that does not know a branch is taken as having committed it", Seeds(60);
    AcknowledgedBeforeEffect: "T8", "a commit is acknowledged before it has happened", Seeds(20);
    RecoveryRollsBack: "C2", "a process that starts rolls back what it finds prepared", Seeds(20);
    UndecidedTakenAsAborted: "T6", "a branch that is told that there is no outcome yet rolls back", Seeds(20);
    ProofForgotten: "C5", "a branch in doubt forgets the proof that it voted with", Seeds(60);
    RolledBackAtDeadline: "T8", "a branch in doubt rolls back at its deadline", Seeds(20);
    CommitWithCallUnanswered: "T4", "a commit is proposed while a call is unanswered", Seeds(100);
    RepeatRunsUnderSameId: "T2", "a repeated request runs under the same branch id", Seeds(100);
    StoreAnswersBeforeSync: "C1", "the store says prepared or committed before its write is synced", Seeds(20);
    ProofNotWritten: "T8", "a commit leaves no proof of itself in the store", Seeds(20);
    OpenCallsNotCounted: "T4", "an open branch is prepared with other calls than the commit counts", Seeds(400);
    SentTakenAsDelivered: "H6", "a message whose stream broke before its answer counts as delivered", Seeds(20);
    DuplicateRunsAgain: "H7", "a message that the inbox knows takes effect again", Seeds(20);
    DeadLetterOvertaken: "H9", "a dead letter lets its key go on where it must hold it", Seeds(300);
    LateWorkPrepared: "C3", "work is prepared after its branch was rolled back", Scenario("late-work-in-a-store");
}
