//! Unit tests of shared branches. Each applies one input and compares the whole output.

use super::*;
use alloc::vec;
use proptest::prelude::*;

const RESOURCE: ResourceId = ResourceId([2; 16]);
const INSTANCE: InstanceId = InstanceId([3; 16]);
const WALL_AT_START: u64 = 1_000_000;

/// Returns the time `ms` after the start, on both clocks.
fn at(ms: u64) -> Now {
    Now {
        monotonic: Timestamp(ms * 1000),
        wall: UnixMillis(WALL_AT_START + ms),
    }
}

fn gtid() -> Gtid {
    Gtid::new(UnixMillis(WALL_AT_START), [7; 10])
}

/// Every call brings a fresh execution id and token, but only the first call's are used.
fn arrival(call: u64) -> SharedBranchCall {
    SharedBranchCall {
        gtid: gtid(),
        resource: RESOURCE,
        call: CallId(call),
        deadline: UnixMillis(WALL_AT_START + 30_000),
        execution: ExecutionId(call + 100),
        token: SharedBranchToken(call + 1000),
    }
}

fn branch() -> BranchId {
    BranchId {
        gtid: gtid(),
        call: CallId(1),
        execution: ExecutionId(101),
    }
}

const DURABLE: PrepareResult = PrepareResult::Durable;
const COMMIT: Vote = Vote::Commit;

fn vote(vote: Vote) -> SharedBranchEffect {
    vote_of(branch(), RESOURCE, vote)
}

fn vote_abort(cause: &str) -> SharedBranchEffect {
    vote(abort(cause))
}

const ROLL_BACK: fn() -> SharedBranchEffect = || SharedBranchEffect::RollBack { branch: branch() };

struct SharedBranchHost(SharedBranches);

impl SharedBranchHost {
    fn new() -> Self {
        Self(SharedBranches::new(INSTANCE, SharedBranchLimits::default()))
    }

    /// Returns a host whose branch has completed this many calls.
    fn after(calls: u64) -> Self {
        let mut host = Self::new();
        for call in 1..=calls {
            host.call(0, call).0.expect("admitted");
            assert_eq!(host.ended(0, Ok(())), vec![]);
        }
        host
    }

    fn call(
        &mut self,
        ms: u64,
        call: u64,
    ) -> (
        Result<CallAdmission, SharedBranchRejection>,
        Vec<SharedBranchEffect>,
    ) {
        let mut effects = Vec::new();
        let admitted = self.0.on_call(at(ms), arrival(call), &mut effects);
        (admitted, effects)
    }

    fn ended(&mut self, ms: u64, ended: Result<(), &str>) -> Vec<SharedBranchEffect> {
        let mut effects = Vec::new();
        self.0
            .on_call_ended(at(ms), branch(), ended.map_err(ToString::to_string), &mut effects);
        effects
    }

    fn prepare(&mut self, ms: u64, call_count: u32) -> Vec<SharedBranchEffect> {
        self.prepare_as(ms, SharedBranchToken(1001), call_count)
    }

    fn prepare_as(&mut self, ms: u64, token: SharedBranchToken, call_count: u32) -> Vec<SharedBranchEffect> {
        let mut effects = Vec::new();
        self.0
            .on_prepare(at(ms), branch(), RESOURCE, token, call_count, &mut effects);
        effects
    }

    fn prepared(&mut self, ms: u64, prepared: Result<PrepareResult, &str>) -> Vec<SharedBranchEffect> {
        let mut effects = Vec::new();
        let prepared = prepared.map_err(ToString::to_string);
        self.0.on_prepared(at(ms), branch(), prepared, &mut effects);
        effects
    }

    fn time(&mut self, ms: u64) -> Vec<SharedBranchEffect> {
        let mut effects = Vec::new();
        self.0.on_time(at(ms), &mut effects);
        effects
    }
}

/// T3: all calls of a transaction on one database share a branch, which takes the first call's id. Each reply
/// counts one call and reports its position.
#[test]
fn calls_share_the_branch_that_the_first_one_opened() {
    let mut host = SharedBranchHost::new();
    let shared = SharedBranch {
        call: CallId(1),
        execution: ExecutionId(101),
        resource: RESOURCE,
        instance: INSTANCE,
        token: SharedBranchToken(1001),
        call_count: 1,
    };
    for (call, ordinal) in [(1, 1), (2, 2), (3, 3)] {
        let admission = CallAdmission {
            shared,
            ordinal,
            is_first: ordinal == 1,
        };
        assert_eq!(host.call(0, call), (Ok(admission), vec![]));
    }
    let elsewhere = SharedBranchCall {
        resource: ResourceId([9; 16]),
        ..arrival(4)
    };
    let other = host
        .0
        .on_call(at(0), elsewhere, &mut Vec::new())
        .expect("admitted");
    assert_eq!((other.shared.call, other.is_first), (CallId(4), true));
    assert_eq!(host.0.open_count(), 2);
}

/// C1, T3: a vote to commit comes from the resource manager, and every Prepare receives the same vote.
#[test]
fn every_prepare_receives_the_same_vote() {
    let mut host = SharedBranchHost::after(2);
    assert_eq!(
        host.prepare(1, 2),
        vec![SharedBranchEffect::Prepare { branch: branch() }]
    );
    // A new leader may resend Prepare while the first one is in progress.
    assert_eq!(host.prepare(2, 2), vec![]);
    assert_eq!(host.prepared(3, Ok(DURABLE)), vec![vote(COMMIT)]);
    assert_eq!(host.prepare(4, 2), vec![vote(COMMIT)]);
    // T8: a branch that has voted waits for its outcome, so a Prepare with a different count receives the
    // same vote.
    assert_eq!(host.prepare(5, 3), vec![vote(COMMIT)]);
    let mut reading = SharedBranchHost::after(1);
    reading.prepare(1, 1);
    assert_eq!(
        reading.prepared(2, Ok(PrepareResult::ReadOnly)),
        vec![vote(Vote::ReadOnly)]
    );
    assert_eq!(reading.prepare(3, 1), vec![vote(Vote::ReadOnly)]);
    let mut failing = SharedBranchHost::after(1);
    failing.prepare(1, 1);
    assert_eq!(
        failing.prepared(2, Err("disk full")),
        vec![vote_abort("disk full")]
    );
    assert_eq!(failing.prepare(3, 1), vec![vote_abort("disk full")]);
}

/// T3: any mismatch results in a vote to abort.
#[test]
fn any_mismatch_is_a_vote_to_abort() {
    let mut fewer = SharedBranchHost::after(2);
    let cause = "the shared branch ran 2 calls, but the commit request counts 1";
    assert_eq!(fewer.prepare(1, 1), vec![ROLL_BACK(), vote_abort(cause)]);
    assert_eq!(fewer.prepare(2, 2), vec![vote_abort(cause)], "the vote is final");

    let mut running = SharedBranchHost::after(1);
    running.call(0, 2).0.expect("admitted");
    let cause = "1 calls of the shared branch were still running at prepare";
    assert_eq!(running.prepare(1, 2), vec![ROLL_BACK(), vote_abort(cause)]);

    let mut late = SharedBranchHost::after(1);
    let cause = "the deadline passed before the shared branch was prepared";
    assert_eq!(late.prepare(30_000, 1), vec![ROLL_BACK(), vote_abort(cause)]);

    // A Prepare with a different token does not affect the shared branch.
    let mut other = SharedBranchHost::after(1);
    let cause = "the shared branch does not match the one in the commit request";
    assert_eq!(
        other.prepare_as(1, SharedBranchToken(7), 1),
        vec![vote_abort(cause)]
    );
    assert_eq!(
        other.prepare(2, 1),
        vec![SharedBranchEffect::Prepare { branch: branch() }]
    );
    let cause = "unknown shared branch on this instance";
    assert_eq!(SharedBranchHost::new().prepare(1, 1), vec![vote_abort(cause)]);
}

/// T2: a call id runs once. A duplicate or failed call rolls the branch back.
#[test]
fn duplicate_or_failed_call_rolls_back_the_branch() {
    let mut host = SharedBranchHost::after(2);
    assert_eq!(
        host.call(1, 2),
        (Err(SharedBranchRejection::Duplicate), vec![ROLL_BACK()])
    );
    let cause = "duplicate call in the shared branch".to_string();
    let rolled_back = SharedBranchRejection::RolledBack { cause: cause.clone() };
    assert_eq!(host.call(2, 3), (Err(rolled_back), vec![]));
    assert_eq!(host.prepare(3, 2), vec![vote_abort(&cause)]);

    let mut failing = SharedBranchHost::new();
    failing.call(0, 1).0.expect("admitted");
    assert_eq!(failing.ended(1, Err("out of stock")), vec![ROLL_BACK()]);
    assert_eq!(failing.prepare(2, 1), vec![vote_abort("out of stock")]);
    assert_eq!(failing.0.cause(branch()), Some("out of stock".to_string()));
}

/// T3, T4: a call that the commit does not count forces a vote to abort, unless the vote was already sent.
#[test]
fn call_during_prepare_forces_an_abort_vote() {
    let cause = "a call arrived while the shared branch was being prepared";
    for prepared in [DURABLE, PrepareResult::ReadOnly] {
        let mut host = SharedBranchHost::after(1);
        host.prepare(1, 1);
        assert_eq!(
            host.call(2, 2),
            (Err(SharedBranchRejection::AfterPrepare), vec![])
        );
        assert_eq!(host.prepare(3, 1), vec![]);
        assert_eq!(host.prepared(4, Ok(prepared)), vec![vote_abort(cause)]);
        assert_eq!(host.prepare(5, 1), vec![vote_abort(cause)]);
        let cause = cause.to_string();
        assert_eq!(
            host.call(6, 3),
            (Err(SharedBranchRejection::RolledBack { cause }), vec![])
        );
    }
}

/// T8, B3: a call that arrives after the vote is rejected and does not change the vote.
#[test]
fn a_call_after_the_vote_is_rejected() {
    let mut host = SharedBranchHost::after(1);
    host.prepare(1, 1);
    host.prepared(3, Ok(DURABLE));
    assert_eq!(
        host.call(4, 2),
        (Err(SharedBranchRejection::AfterPrepare), vec![])
    );
    assert_eq!(host.prepare(5, 1), vec![vote(COMMIT)]);
    // A rollback request does not change the vote either.
    let mut effects = Vec::new();
    host.0.roll_back(at(6), branch(), "decided", &mut effects);
    assert_eq!(effects, vec![]);
    assert_eq!(host.prepare(7, 1), vec![vote(COMMIT)]);
}

/// A20: an idle branch is rolled back after the idle timeout; a branch with a running call only at its
/// deadline.
#[test]
fn idle_and_expired_branches_are_rolled_back() {
    let mut idle = SharedBranchHost::after(1);
    assert_eq!(idle.0.next_timeout(), Some(at(10_000).monotonic));
    assert_eq!(idle.time(9_999), vec![]);
    assert_eq!(idle.time(10_000), vec![ROLL_BACK()]);
    assert_eq!(idle.0.open_count(), 0);

    let mut busy = SharedBranchHost::new();
    busy.call(0, 1).0.expect("admitted");
    assert_eq!(busy.time(29_999), vec![]);
    assert_eq!(busy.time(30_000), vec![ROLL_BACK()]);
    // The vote is retained only while a leader may still request it.
    let cause = "the deadline passed before the commit";
    assert_eq!(busy.prepare(39_999, 1), vec![vote_abort(cause)]);
    assert_eq!(busy.time(40_000), vec![]);
    assert_eq!(busy.0.next_timeout(), None);
    let unknown = "unknown shared branch on this instance";
    assert_eq!(busy.prepare(40_001, 1), vec![vote_abort(unknown)]);
}

/// A20: the numbers of active branches, calls per branch and retained votes are bounded.
#[test]
fn shared_branches_are_bounded() {
    let limits = SharedBranchLimits {
        max_branches: 2,
        max_calls: 2,
        max_ended_branches: 3,
        idle_timeout: Duration::from_secs(10),
    };
    let mut host = SharedBranches::new(INSTANCE, limits);
    let mut effects = Vec::new();
    let of = |number: u8, call: u64| SharedBranchCall {
        gtid: Gtid::new(UnixMillis(WALL_AT_START), [number; 10]),
        ..arrival(call)
    };
    for number in [1, 2] {
        host.on_call(at(0), of(number, 1), &mut effects)
            .expect("admitted");
    }
    assert_eq!(
        host.on_call(at(0), of(3, 1), &mut effects),
        Err(SharedBranchRejection::TooManyOpen)
    );
    host.on_call(at(0), of(1, 2), &mut effects).expect("admitted");
    assert_eq!(
        host.on_call(at(0), of(1, 3), &mut effects),
        Err(SharedBranchRejection::TooManyCalls)
    );
    for number in 3..20 {
        let admitted = host.on_call(at(0), of(number, 1), &mut effects).expect("room");
        let branch = BranchId {
            gtid: of(number, 1).gtid,
            call: admitted.shared.call,
            execution: admitted.shared.execution,
        };
        host.roll_back(at(0), branch, "why", &mut effects);
    }
    assert_eq!(host.entries.len(), 1 + 3, "one active, three retained");
    assert_eq!(
        (host.current.len(), host.ended.len(), host.open_count()),
        (4, 3, 1)
    );
}

#[derive(Clone, Debug)]
enum SharedBranchStep {
    Call(u64),
    Ended(bool),
    Prepare(u32),
    Prepared(bool),
    RollBack,
    Wait(u64),
}

fn step() -> impl Strategy<Value = SharedBranchStep> {
    prop_oneof![
        4 => (1..6_u64).prop_map(SharedBranchStep::Call),
        4 => prop::bool::weighted(0.9).prop_map(SharedBranchStep::Ended),
        2 => (0..5_u32).prop_map(SharedBranchStep::Prepare),
        2 => any::<bool>().prop_map(SharedBranchStep::Prepared),
        1 => Just(SharedBranchStep::RollBack),
        1 => (0..12_000_u64).prop_map(SharedBranchStep::Wait),
    ]
}

proptest! {
    /// For any sequence of inputs, a branch always returns the same vote. It votes to commit only if it was
    /// prepared exactly once, with exactly the admitted calls, all completed, and no call arrived before the
    /// vote. No call is admitted afterwards.
    #[test]
    fn branch_votes_once_for_any_input_sequence(steps in prop::collection::vec(step(), 0..40)) {
        let mut host = SharedBranchHost::new();
        let (mut ms, mut running, mut admitted) = (0, 0_u32, 0_u32);
        let (mut prepare_count, mut is_at_store, mut first_vote) = (0, false, None::<Vote>);
        let (mut is_rolled_back, mut has_late_call) = (false, false);
        for step in steps {
            let effects = match step {
                SharedBranchStep::Call(call) => {
                    // Only the branch opened by call 1 is checked.
                    let (result, effects) = host.call(ms, call);
                    if let Ok(admission) = result {
                        prop_assert!(first_vote.is_none() && prepare_count == 0 && !is_rolled_back);
                        if branch_of(&admission) != branch() { return Ok(()); }
                        admitted += 1;
                        running += 1;
                        prop_assert_eq!(admission.ordinal, admitted);
                    }
                    has_late_call |= is_at_store;
                    effects
                }
                SharedBranchStep::Ended(succeeded) if running > 0 => {
                    running -= 1;
                    host.ended(ms, if succeeded { Ok(()) } else { Err("failed") })
                }
                SharedBranchStep::Prepare(count) => {
                    let effects = host.prepare(ms, count);
                    if effects.contains(&(SharedBranchEffect::Prepare { branch: branch() })) {
                        prop_assert_eq!((count, running), (admitted, 0));
                    }
                    effects
                }
                SharedBranchStep::Prepared(succeeded) if is_at_store => {
                    is_at_store = false;
                    host.prepared(ms, if succeeded { Ok(DURABLE) } else { Err("full") })
                }
                SharedBranchStep::RollBack => {
                    let mut effects = Vec::new();
                    host.0.roll_back(at(ms), branch(), "decided", &mut effects);
                    effects
                }
                SharedBranchStep::Wait(wait) => {
                    ms += wait;
                    host.time(ms)
                }
                SharedBranchStep::Ended(_) | SharedBranchStep::Prepared(_) => vec![],
            };
            if ms >= 30_000 { return Ok(()); }
            for effect in effects {
                match effect {
                    SharedBranchEffect::Prepare { .. } => {
                        prepare_count += 1;
                        is_at_store = true;
                        prop_assert!(prepare_count == 1 && !is_rolled_back);
                    }
                    SharedBranchEffect::RollBack { .. } => {
                        prop_assert!(!is_rolled_back && prepare_count == 0);
                        is_rolled_back = true;
                    }
                    SharedBranchEffect::Vote(BranchVote { vote, .. }) if admitted > 0 => {
                        if vote == COMMIT {
                            prop_assert!(prepare_count == 1 && !is_rolled_back && !has_late_call);
                        }
                        let first = first_vote.get_or_insert_with(|| vote.clone());
                        prop_assert_eq!(&vote, first);
                    }
                    SharedBranchEffect::Vote(BranchVote { vote, .. }) => prop_assert!(vote != COMMIT),
                }
            }
        }
    }
}

fn branch_of(admission: &CallAdmission) -> BranchId {
    BranchId {
        gtid: gtid(),
        call: admission.shared.call,
        execution: admission.shared.execution,
    }
}
