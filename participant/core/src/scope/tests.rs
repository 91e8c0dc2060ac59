//! Unit tests of the scope: the life cycle of a guard, and what a closed scope prepares and reports.

use super::*;
use crate::call_context::UpstreamState;
use crate::store::PrepareResult;
use crate::transaction::{CommitRejection, MAX_CALLS};
use BranchMode::Dedicated;
use alloc::collections::BTreeSet;
use proptest::prelude::*;
use synod_proto::command::{BranchRef, Proposal};
use synod_proto::ids::{InstanceId, SharedBranchToken};
use synod_proto::routing::RoutedBranch;
use synod_proto::session::SharedBranch;

const INSTANCE: InstanceId = InstanceId([4; 16]);
const SHARED: BranchMode = BranchMode::Shared(INSTANCE);
const CLUSTER_ID: ClusterId = ClusterId([1; 16]);
const ORDERS: ResourceId = ResourceId([2; 16]);
const STOCK: ResourceId = ResourceId([3; 16]);
const NOW: UnixMillis = UnixMillis(1_000);
const DEADLINE: UnixMillis = UnixMillis(2_000);
/// The incoming call and its execution.
const CALL: CallId = CallId(1);
const EXECUTION: ExecutionId = ExecutionId(5);
/// The execution id of every branch that does not take the incoming call's id.
const FRESH: ExecutionId = ExecutionId(9);

fn gtid() -> Gtid {
    Gtid::new(NOW, [0; 10])
}

fn initiator() -> TransactionScope {
    TransactionScope::for_initiator(Some(CLUSTER_ID), gtid(), DEADLINE, 7)
}

fn handler() -> TransactionScope {
    let context = CallContext {
        cluster_id: CLUSTER_ID,
        gtid: gtid(),
        call: CALL,
        deadline: DEADLINE,
        upstream: UpstreamState::default(),
    };
    TransactionScope::incoming(&context, EXECUTION, 7)
}

fn try_begin(
    scope: &mut TransactionScope,
    resource: ResourceId,
    mode: BranchMode,
) -> Result<BranchStart, CallRejection> {
    scope.begin(resource, mode, || FRESH)
}

/// Begins a new dedicated branch and keeps its guard.
fn in_use(scope: &mut TransactionScope, resource: ResourceId) -> BranchId {
    match try_begin(scope, resource, Dedicated) {
        Ok(BranchStart::New(id)) => id,
        other => panic!("expected a new branch: {other:?}"),
    }
}

/// Begins a new dedicated branch and ends its guard.
fn idle(scope: &mut TransactionScope, resource: ResourceId) -> BranchId {
    let id = in_use(scope, resource);
    assert!(scope.end(id));
    id
}

/// Closes the scope, and lets every branch that it prepares vote to commit. Returns those branches.
fn close_and_vote(scope: &mut TransactionScope, wall: UnixMillis) -> Vec<BranchId> {
    let prepares = scope.close(wall);
    let vote = |pending: PendingPrepare| {
        let branch = pending.branch();
        scope
            .on_vote(pending.complete(PrepareResult::Durable), INSTANCE)
            .unwrap();
        branch
    };
    prepares.into_iter().map(vote).collect()
}

fn named(id: BranchId, resource: ResourceId) -> RoutedBranch {
    let branch = BranchRef {
        call: id.call,
        execution: id.execution,
        resource,
    };
    let instance = Some(INSTANCE);
    RoutedBranch { branch, instance }
}

/// Returns the `ordinal`-th call on the shared branch that `first` opened.
fn shared_call(first: BranchId, resource: ResourceId, ordinal: u32) -> SharedBranchCalls {
    let branch = SharedBranch {
        call: first.call,
        execution: first.execution,
        resource,
        instance: INSTANCE,
        token: SharedBranchToken(5),
        call_count: 1,
    };
    SharedBranchCalls {
        branch,
        count_seen: ordinal,
    }
}

/// Returns the scope's reply without its accesses, which the tests of [`crate::access`] cover.
fn votes_of(scope: &mut TransactionScope) -> Option<CallVotes> {
    scope.take_votes().map(|votes| CallVotes {
        accesses: Vec::new(),
        ..votes
    })
}

fn empty_reply() -> CallVotes {
    CallVotes {
        execution: EXECUTION,
        ..CallVotes::default()
    }
}

fn failed_reply(cause: AbortCause) -> Option<CallVotes> {
    Some(CallVotes {
        failure: Some(cause),
        ..empty_reply()
    })
}

fn voted_abort(id: BranchId, text: &str) -> AbortCause {
    AbortCause::new(AbortKind::VotedAbort, text).with_branch(id.call, id.execution)
}

/// T2, T3: exactly one branch takes the incoming call's id, and the reply carries the votes of all branches.
#[test]
fn first_branch_takes_the_call_id() {
    let mut scope = handler();
    let (first, second) = (idle(&mut scope, ORDERS), idle(&mut scope, STOCK));
    assert_eq!((first.call, first.execution), (CALL, EXECUTION));
    assert_eq!((second.call == CALL, second.execution), (false, FRESH));
    assert_eq!(close_and_vote(&mut scope, NOW), [first, second]);
    let branches = vec![named(first, ORDERS), named(second, STOCK)];
    assert_eq!(
        votes_of(&mut scope),
        Some(CallVotes {
            branches,
            ..empty_reply()
        })
    );
    assert_eq!(initiator().take_votes(), None);
}

/// A database has one guard at a time. The next one continues the branch, which is prepared once.
#[test]
fn second_begin_continues_the_branch() {
    for mut scope in [initiator(), handler()] {
        let id = in_use(&mut scope, ORDERS);
        for _ in 0..2 {
            assert!(scope.is_in_use());
            assert_eq!(
                try_begin(&mut scope, ORDERS, Dedicated),
                Err(CallRejection::InUse)
            );
            assert_eq!(try_begin(&mut scope, ORDERS, SHARED), Err(CallRejection::InUse));
            assert!(scope.end(id) && !scope.is_in_use());
            assert_eq!(
                try_begin(&mut scope, ORDERS, Dedicated),
                Ok(BranchStart::Continue(id))
            );
        }
        assert!(scope.end(id));
        assert_eq!(close_and_vote(&mut scope, NOW), [id]);
        assert_eq!(close_and_vote(&mut scope, NOW), []);
    }
}

/// T4: a dropped guard is a vote to abort for the whole branch, including the work of earlier guards.
#[test]
fn rolled_back_branch_cannot_be_continued() {
    let mut scope = handler();
    let id = idle(&mut scope, ORDERS);
    idle(&mut scope, STOCK);
    try_begin(&mut scope, ORDERS, Dedicated).unwrap();
    scope.roll_back(id, "dropped");
    scope.roll_back(id, "dropped again");
    assert!(!scope.end(id));
    assert_eq!(
        try_begin(&mut scope, ORDERS, Dedicated),
        Err(CallRejection::RolledBack)
    );
    assert_eq!(close_and_vote(&mut scope, NOW), []);
    assert_eq!(votes_of(&mut scope), failed_reply(voted_abort(id, "dropped")));
}

/// An expiry rolls back branches that are idle as well as those in use.
#[test]
fn expiry_rolls_back_every_branch() {
    let mut scope = handler();
    let (first, second) = (idle(&mut scope, ORDERS), in_use(&mut scope, STOCK));
    scope.roll_back_all("expired");
    assert!(!scope.end(second));
    assert_eq!(
        try_begin(&mut scope, ORDERS, Dedicated),
        Err(CallRejection::RolledBack)
    );
    assert_eq!(close_and_vote(&mut scope, NOW), []);
    assert_eq!(votes_of(&mut scope), failed_reply(voted_abort(first, "expired")));
}

/// T4, T14: a scope that cannot commit prepares nothing, and reports the original cause.
#[test]
fn scope_that_cannot_commit_prepares_nothing() {
    let check = |wall, spoil: fn(&mut TransactionScope, BranchId) -> AbortCause| {
        let mut scope = handler();
        let own = idle(&mut scope, ORDERS);
        let cause = spoil(&mut scope, own);
        assert_eq!(close_and_vote(&mut scope, wall), [], "{cause}");
        assert_eq!(votes_of(&mut scope), failed_reply(cause));
    };
    check(NOW, |scope, _| voted_abort(in_use(scope, STOCK), STILL_IN_USE));
    check(NOW, |scope, _| {
        scope.call().unwrap();
        AbortCause::new(AbortKind::RollbackOnly, "the call did not complete")
    });
    check(NOW, |scope, _| {
        let call = scope.call().unwrap();
        scope.votes.on_failure(call, "reset").unwrap();
        AbortCause::new(AbortKind::RollbackOnly, "reset")
    });
    check(DEADLINE, |_, own| {
        voted_abort(own, "the deadline passed before the branch was prepared")
    });
}

/// T4: however a scope closes, it accepts no further work, and a guard that outlives it changes nothing.
#[test]
fn closed_scope_accepts_nothing() {
    let closings: [fn(&mut TransactionScope); 4] = [
        |scope| drop(scope.close(NOW)),
        |scope| scope.fail("no"),
        |scope| drop(scope.take_votes()),
        |scope| drop(scope.abort(None)),
    ];
    for close in closings {
        let mut scope = handler();
        let (id, call) = (in_use(&mut scope, ORDERS), scope.call().unwrap());
        close(&mut scope);
        assert_eq!(scope.call(), Err(CallRejection::Closed));
        assert_eq!(
            try_begin(&mut scope, STOCK, Dedicated),
            Err(CallRejection::Closed)
        );
        assert_eq!(scope.discard(call), Err(VoteIgnoreReason::Closed));
        assert_eq!(scope.discard_branch(ORDERS), Err(CallRejection::Closed));
        let _is_idle = scope.end(id);
        assert_eq!(close_and_vote(&mut scope, NOW), []);
        assert!(scope.take_votes().unwrap().failure.is_some());
    }
}

/// T4: a branch whose prepare has failed or is still running fails the call. The reply names the other
/// prepared branches, so that the abort reaches them.
#[test]
fn reply_requires_every_prepare_to_succeed() {
    let mut scope = handler();
    let (first, second) = (idle(&mut scope, ORDERS), idle(&mut scope, STOCK));
    let [one, two] = scope.close(NOW).try_into().unwrap();
    scope
        .on_vote(one.complete(PrepareResult::Durable), INSTANCE)
        .unwrap();
    let expected = |cause| {
        Some(CallVotes {
            excluded: vec![named(first, ORDERS)],
            failure: Some(cause),
            ..empty_reply()
        })
    };
    let incomplete = AbortCause::new(AbortKind::RollbackOnly, "the call did not complete");
    assert_eq!(votes_of(&mut scope.clone()), expected(incomplete));
    scope.on_vote(two.fail("disk full".into()), INSTANCE).unwrap();
    assert_eq!(votes_of(&mut scope), expected(voted_abort(second, "disk full")));
}

/// T4: a handler's error fails the call even without a branch, and replaces the message of a dropped guard.
/// A successful handler without a branch votes read-only.
#[test]
fn reply_reports_the_result_of_the_handler() {
    let read_only = vec![(CALL, EXECUTION)];
    assert_eq!(
        handler().take_votes(),
        Some(CallVotes {
            read_only,
            ..empty_reply()
        })
    );

    let mut scope = handler();
    scope.fail("out of stock");
    scope.fail("the caller disconnected");
    assert_eq!(
        votes_of(&mut scope),
        failed_reply(AbortCause::new(AbortKind::RollbackOnly, "out of stock"))
    );

    let mut scope = handler();
    let id = in_use(&mut scope, ORDERS);
    scope.roll_back(id, "dropped");
    scope.fail("out of stock");
    assert_eq!(
        votes_of(&mut scope),
        failed_reply(voted_abort(id, "out of stock"))
    );
}

/// T2, T4: a discarded branch, idle or rolled back, is replaced by one with another id.
#[test]
fn discarded_branch_is_replaced_by_a_new_one() {
    for is_ended in [true, false] {
        let mut scope = handler();
        assert_eq!(scope.discard_branch(ORDERS), Ok(()));
        let old = in_use(&mut scope, ORDERS);
        assert_eq!(scope.discard_branch(ORDERS), Err(CallRejection::InUse));
        assert_eq!(scope.discard(old.call), Err(VoteIgnoreReason::UnknownCall));
        match is_ended {
            true => assert!(scope.end(old)),
            false => scope.roll_back(old, "dropped"),
        }
        assert_eq!(scope.discard_branch(ORDERS), Ok(()));
        let new = in_use(&mut scope, ORDERS);
        assert_ne!(new.call, old.call);
        // A guard of the old branch does not affect the new one.
        scope.roll_back(old, "dropped");
        assert!(!scope.end(old) && scope.end(new));
        assert_eq!(close_and_vote(&mut scope, NOW), [new]);
        let branches = vec![named(new, ORDERS)];
        assert_eq!(
            votes_of(&mut scope),
            Some(CallVotes {
                branches,
                ..empty_reply()
            })
        );
    }
}

/// T3: the first `begin` on a database fixes its mode. Every guard on a shared branch counts as a call, and
/// the branch is not prepared when the scope closes.
#[test]
fn first_begin_fixes_the_mode() {
    let mut scope = handler();
    let Ok(BranchStart::Shared(first)) = try_begin(&mut scope, ORDERS, SHARED) else {
        panic!("expected a shared branch")
    };
    assert!(scope.end_shared(first, shared_call(first, ORDERS, 1)));
    let Ok(BranchStart::Shared(second)) = try_begin(&mut scope, ORDERS, Dedicated) else {
        panic!("expected the shared branch to continue")
    };
    assert!(scope.end_shared(second, shared_call(first, ORDERS, 2)));
    assert_eq!(scope.discard_branch(ORDERS), Err(CallRejection::Shared));

    let dedicated = idle(&mut scope, STOCK);
    assert_eq!(
        try_begin(&mut scope, STOCK, SHARED),
        Err(CallRejection::NotShared)
    );
    assert_eq!(close_and_vote(&mut scope, NOW), [dedicated]);
    let mut both = shared_call(first, ORDERS, 2);
    both.branch.call_count = 2;
    let expected = CallVotes {
        branches: vec![named(dedicated, STOCK)],
        shared: vec![both],
        ..empty_reply()
    };
    assert_eq!(votes_of(&mut scope), Some(expected));
}

/// An abort is proposed only if the transaction did anything, and lists only prepared branches.
#[test]
fn abort_is_proposed_only_after_work() {
    let requested = AbortCause::new(AbortKind::Requested, "no");
    let dropped = AbortCause::new(AbortKind::Dropped, "dropped without commit");
    for (given, cause) in [(Some(requested.clone()), requested), (None, dropped)] {
        assert_eq!(initiator().abort(given.clone()), None);
        for is_prepared in [false, true] {
            let mut scope = initiator();
            let id = idle(&mut scope, ORDERS);
            let mut branches = Vec::new();
            if is_prepared {
                close_and_vote(&mut scope, NOW);
                branches.push(named(id, ORDERS).branch);
            }
            let proposal = scope.abort(given.clone()).map(|abort| abort.decide.proposal);
            assert_eq!(
                proposal,
                Some(Proposal::Abort {
                    cause: cause.clone(),
                    branches
                })
            );
            assert_eq!(scope.votes.submit_commit(), Err(CommitRejection::Closed));
        }
    }
}

/// T4, A20: a branch that exceeds the limit on calls prevents the commit, even if its error is ignored.
#[test]
fn branch_beyond_the_limit_prevents_the_commit() {
    let mut scope = initiator();
    idle(&mut scope, ORDERS);
    for _ in 1..MAX_CALLS {
        let call = scope.call().unwrap();
        scope.discard(call).unwrap();
    }
    assert_eq!(
        try_begin(&mut scope, STOCK, Dedicated),
        Err(CallRejection::TooManyCalls)
    );
    close_and_vote(&mut scope, NOW);
    assert_eq!(
        scope.votes.submit_commit(),
        Err(CommitRejection::Incomplete(CallRejection::TooManyCalls))
    );
}

/// Begins a step and leaves its try in progress.
fn trying(scope: &mut TransactionScope, resource: ResourceId) -> StepStart {
    scope.begin_step(resource, || FRESH).unwrap()
}

/// Begins a step whose try succeeds.
fn tried(scope: &mut TransactionScope, resource: ResourceId) -> StepId {
    let step = trying(scope, resource);
    assert_eq!(scope.end_step(step), Ok(()));
    step.id
}

/// T2, T3: the steps on one database are numbered within one branch, which is independent of the application's.
#[test]
fn steps_on_a_database_share_a_branch_of_their_own() {
    let mut scope = handler();
    let (first, second) = (trying(&mut scope, ORDERS), trying(&mut scope, ORDERS));
    assert!(!scope.is_in_use());
    assert_eq!([scope.end_step(second), scope.end_step(first)], [Ok(()); 2]);
    idle(&mut scope, ORDERS);
    assert_eq!(scope.discard_branch(ORDERS), Ok(()));
    let work = in_use(&mut scope, ORDERS);
    let (third, other) = (tried(&mut scope, ORDERS), tried(&mut scope, STOCK));
    assert!(scope.end(work));

    let branch = first.id.branch;
    assert_eq!((branch.call, branch.execution), (CALL, EXECUTION));
    assert_eq!(
        [first.id, second.id, third],
        [1, 2, 3].map(|number| StepId { branch, number })
    );
    assert_eq!((other.branch.execution, other.number), (FRESH, 1));
    assert_eq!(scope.discard(branch.call), Err(VoteIgnoreReason::UnknownCall));
    assert_eq!(close_and_vote(&mut scope, NOW), [work, branch, other.branch]);
    let reply = scope.take_votes().unwrap();
    let expected = [
        named(work, ORDERS),
        named(branch, ORDERS),
        named(other.branch, STOCK),
    ];
    assert_eq!(
        (BTreeSet::from_iter(reply.branches), reply.failure),
        (BTreeSet::from(expected), None)
    );
}

/// T4: a required try that has failed prevents the commit, and so does any try that is still in progress.
#[test]
fn failed_or_unfinished_try_prevents_the_commit() {
    for (failure, cause) in [
        (Some("declined"), "declined"),
        (None, "the call did not complete"),
    ] {
        let mut scope = handler();
        idle(&mut scope, ORDERS);
        let step = trying(&mut scope, ORDERS);
        if let Some(text) = failure {
            scope.fail_step(step, text, true);
        }
        tried(&mut scope, ORDERS);
        assert_eq!(close_and_vote(&mut scope, NOW), []);
        // Too late to exclude it.
        scope.fail_step(step, "dropped", false);
        assert_eq!(
            votes_of(&mut scope),
            failed_reply(AbortCause::new(AbortKind::RollbackOnly, cause))
        );
    }
}

/// A branch without a successful try is not prepared, and the number of a failed step is not reused.
#[test]
fn failed_optional_try_is_excluded() {
    let mut scope = handler();
    let declined = trying(&mut scope, ORDERS);
    scope.fail_step(declined, "declined", false);

    let mut alone = scope.clone();
    assert_eq!(close_and_vote(&mut alone, NOW), []);
    let read_only = vec![(CALL, EXECUTION)];
    assert_eq!(
        alone.take_votes(),
        Some(CallVotes {
            read_only,
            ..empty_reply()
        })
    );

    let branch = declined.id.branch;
    assert_eq!(tried(&mut scope, ORDERS), StepId { branch, number: 2 });
    assert_eq!(close_and_vote(&mut scope, NOW), [branch]);
    let branches = vec![named(branch, ORDERS)];
    assert_eq!(
        votes_of(&mut scope),
        Some(CallVotes {
            branches,
            ..empty_reply()
        })
    );
}

/// A try that succeeds after its scope has expired or closed is rejected, so that the driver cancels it.
#[test]
fn late_try_joins_no_branch() {
    let endings: [(fn(&mut TransactionScope), _); 4] = [
        (|scope| scope.roll_back_all("expired"), CallRejection::RolledBack),
        (|scope| drop(scope.close(NOW)), CallRejection::Closed),
        (|scope| scope.fail("no"), CallRejection::Closed),
        (|scope| drop(scope.abort(None)), CallRejection::Closed),
    ];
    for (end, rejection) in endings {
        let mut scope = handler();
        let step = trying(&mut scope, ORDERS);
        end(&mut scope);
        assert_eq!(scope.end_step(step), Err(rejection));
        assert_eq!(scope.begin_step(ORDERS, || FRESH), Err(rejection));
        assert_eq!(close_and_vote(&mut scope, NOW), []);
        assert!(scope.take_votes().unwrap().failure.is_some());
    }
}

/// An operation of the application or the driver. An index selects a database, or one of the live guards.
#[derive(Clone, Debug)]
enum ScopeStep {
    Begin(u8, BranchMode),
    End(usize),
    DropGuard(usize),
    Discard(u8),
    Expire,
    Close(UnixMillis),
    /// Completes the next prepare, successfully or not.
    Vote(bool),
    Fail,
}

fn steps() -> impl Strategy<Value = Vec<Vec<ScopeStep>>> {
    let mode = prop_oneof![3 => Just(Dedicated), 1 => Just(SHARED)];
    let single = prop_oneof![
        4 => (0..3u8, mode.clone()).prop_map(|(database, mode)| ScopeStep::Begin(database, mode)),
        6 => (0..3usize).prop_map(ScopeStep::End),
        2 => (0..3usize).prop_map(ScopeStep::DropGuard),
        6 => (0..3u8).prop_map(ScopeStep::Discard),
        1 => Just(ScopeStep::Expire),
        2 => prop_oneof![Just(NOW), Just(DEADLINE)].prop_map(ScopeStep::Close),
        2 => any::<bool>().prop_map(ScopeStep::Vote),
        1 => Just(ScopeStep::Fail),
    ];
    // Half of the entries are correct uses of a guard, so that many sequences commit.
    let ended =
        (0..3u8, mode).prop_map(|(database, mode)| vec![ScopeStep::Begin(database, mode), ScopeStep::End(0)]);
    prop::collection::vec(prop_oneof![ended, single.prop_map(|step| vec![step])], 0..12)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// T4: after any sequence of operations, a commit or a successful reply includes exactly the branches and
    /// shared calls that were begun and not discarded, and every guard of those was ended before the close.
    #[test]
    fn success_includes_all_work(steps in steps(), is_initiator: bool) {
        let mut scope = if is_initiator { initiator() } else { handler() };
        let mut guards: Vec<(ResourceId, BranchStart)> = Vec::new();
        let mut dedicated: BTreeMap<ResourceId, BranchId> = BTreeMap::new();
        let mut shared: BTreeMap<ResourceId, (BranchId, u32)> = BTreeMap::new();
        let mut unended: BTreeSet<BranchId> = BTreeSet::new();
        let mut prepares = Vec::new();
        let ending = [ScopeStep::Close(NOW), ScopeStep::Vote(true), ScopeStep::Vote(true), ScopeStep::Vote(true)];
        for step in steps.into_iter().flatten().chain(ending) {
            match step {
                ScopeStep::Begin(database, mode) => {
                    let resource = ResourceId([database; 16]);
                    let Ok(start) = try_begin(&mut scope, resource, mode) else { continue };
                    match start {
                        BranchStart::New(id) => prop_assert_eq!(dedicated.insert(resource, id), None),
                        BranchStart::Continue(id) => prop_assert_eq!(dedicated.get(&resource), Some(&id)),
                        BranchStart::Shared(id) => shared.entry(resource).or_insert((id, 0)).1 += 1,
                    }
                    prop_assert!(unended.insert(id_of(start)), "a lost guard's branch was continued");
                    guards.push((resource, start));
                }
                ScopeStep::End(index) if index < guards.len() => {
                    let (resource, start) = guards.remove(index);
                    let is_counted = match start {
                        BranchStart::Shared(id) => {
                            let (first, count) = shared[&resource];
                            scope.end_shared(id, shared_call(first, resource, count))
                        }
                        BranchStart::New(id) | BranchStart::Continue(id) => scope.end(id),
                    };
                    if is_counted && !scope.is_closed() {
                        unended.remove(&id_of(start));
                    }
                }
                ScopeStep::DropGuard(index) if index < guards.len() => {
                    scope.roll_back(id_of(guards.remove(index).1), "dropped");
                }
                ScopeStep::End(_) | ScopeStep::DropGuard(_) => {}
                ScopeStep::Discard(database) => {
                    let resource = ResourceId([database; 16]);
                    if scope.discard_branch(resource).is_ok() && let Some(id) = dedicated.remove(&resource) {
                        unended.remove(&id);
                    }
                }
                ScopeStep::Expire => scope.roll_back_all("expired"),
                ScopeStep::Close(wall) => prepares.extend(scope.close(wall)),
                ScopeStep::Vote(succeeds) => {
                    let Some(pending) = prepares.pop() else { continue };
                    let voted = match succeeds {
                        true => pending.complete(PrepareResult::Durable),
                        false => pending.fail("disk full".into()),
                    };
                    prop_assert_eq!(scope.on_vote(voted, INSTANCE), Ok(()));
                }
                ScopeStep::Fail => scope.fail("no"),
            }
        }
        let (branches, calls): (_, Vec<SharedBranch>) = match scope.take_votes() {
            Some(reply) if reply.failure.is_some() => return Ok(()),
            Some(reply) => (reply.branches, reply.shared.iter().map(|calls| calls.branch).collect()),
            None if scope.votes.is_trivial() => (Vec::new(), Vec::new()),
            None => match scope.votes.submit_commit().map(|commit| (commit.decide.proposal, commit.shared, commit.hints)) {
                Ok((Proposal::Commit { branches, .. }, shared, hints)) => (hints.join(&branches).collect(), shared),
                _ => return Ok(()),
            },
        };
        prop_assert_eq!(unended, BTreeSet::new());
        let expected = dedicated.into_iter().map(|(resource, id)| named(id, resource));
        prop_assert_eq!(BTreeSet::from_iter(branches), expected.collect::<BTreeSet<_>>());
        let counted: BTreeMap<_, _> = calls.iter().map(|calls| (calls.resource, calls.call_count)).collect();
        let expected: BTreeMap<_, _> = shared.into_iter().map(|(resource, (_, count))| (resource, count)).collect();
        prop_assert_eq!(counted, expected);
    }
}

fn id_of(start: BranchStart) -> BranchId {
    let (BranchStart::New(id) | BranchStart::Continue(id) | BranchStart::Shared(id)) = start;
    id
}

#[test] // Covers T28.
fn scope_can_become_a_victim_until_its_last_vote() {
    for has_voted in [false, true] {
        let mut scope = handler();
        let Ok(BranchStart::New(id)) = try_begin(&mut scope, ORDERS, Dedicated) else {
            panic!("the branch is new")
        };
        assert!(scope.end(id));
        let vote = scope.close(NOW).remove(0).complete(PrepareResult::Durable);
        if !has_voted {
            assert!(
                scope
                    .fail_as_victim(crate::verdict::EndlessWait::SiblingLock, "blocked")
                    .is_some()
            );
        }
        scope.on_vote(vote, INSTANCE).unwrap();
        assert_eq!(
            scope.fail_as_victim(crate::verdict::EndlessWait::SiblingLock, "blocked"),
            None
        );
        assert_eq!(scope.take_votes().unwrap().failure.is_none(), has_voted);
    }
}

/// Makes a call whose callee has a branch on `STOCK`, which votes as given.
fn call_with_vote(scope: &mut TransactionScope, result: PrepareResult) -> CallId {
    let call = scope.call().unwrap();
    let mut callee = TransactionScope::incoming(&scope.votes.context(call), EXECUTION, 8);
    idle(&mut callee, STOCK);
    for pending in callee.close(NOW) {
        callee.on_vote(pending.complete(result), INSTANCE).unwrap();
    }
    scope.votes.on_reply(call, callee.take_votes().unwrap()).unwrap();
    call
}

#[test] // Covers T29.
fn call_in_an_undone_savepoint_commits_only_if_it_has_read_or_is_discarded() {
    for (result, is_discarded, commits) in [
        (PrepareResult::Durable, false, false),
        (PrepareResult::Durable, true, true),
        (PrepareResult::ReadOnly, false, true),
    ] {
        let mut scope = initiator();
        idle(&mut scope, ORDERS);
        let call = call_with_vote(&mut scope, result);
        scope.on_savepoint_rollback(SavepointWork::Call(call));
        if is_discarded {
            scope.discard(call).unwrap();
        }
        assert_eq!(close_and_vote(&mut scope, NOW).len(), usize::from(commits));
        assert_eq!(
            scope.votes.failure().map(|failed| failed.call),
            (!commits).then_some(call)
        );
        assert_eq!(scope.votes.submit_commit().is_ok(), commits);
    }
}

#[test] // Covers T29.
fn callee_votes_to_abort_if_its_other_branch_in_an_undone_savepoint_has_written() {
    let mut scope = handler();
    idle(&mut scope, ORDERS);
    let other = idle(&mut scope, STOCK);
    scope.on_savepoint_rollback(SavepointWork::Call(other.call));
    close_and_vote(&mut scope, NOW);
    let votes = scope.take_votes().unwrap();
    assert_eq!((votes.branches.len(), votes.excluded.len()), (0, 2));
    assert!(votes.failure.unwrap().text.contains("savepoint"));
}

#[test] // Covers T29.
fn step_in_an_undone_savepoint_prevents_the_commit_if_its_try_has_succeeded() {
    for has_succeeded in [true, false] {
        let mut scope = initiator();
        let step = scope.begin_step(ORDERS, || FRESH).unwrap();
        match has_succeeded {
            true => scope.end_step(step).unwrap(),
            false => scope.fail_step(step, "declined", false),
        }
        scope.on_savepoint_rollback(SavepointWork::Step(step.id));
        close_and_vote(&mut scope, NOW);
        assert_eq!(scope.votes.submit_commit().is_err(), has_succeeded);
    }
}

#[test] // Covers T32.
fn lock_must_precede_the_first_snapshot_of_each_branch_that_is_kept() {
    let at = Duration::from_micros;
    let mut scope = initiator();
    let branch = idle(&mut scope, ORDERS).call;
    let require = |scope: &mut TransactionScope, granted_at| scope.require([].into_iter(), at(granted_at));
    assert_eq!(require(&mut scope, 5), Ok(()));
    scope.on_snapshot(branch, at(10));
    scope.on_snapshot(branch, at(30));
    assert_eq!(require(&mut scope, 10), Ok(()));
    assert_eq!(require(&mut scope, 20), Err(LockRejection::AfterSnapshot));
    scope.discard_branch(ORDERS).unwrap();
    assert_eq!(require(&mut scope, 20), Ok(()));
}

#[test] // Covers T26.
fn lookup_without_a_branch_reads_all_databases_of_its_service() {
    let lookup = |caller: &mut TransactionScope, call, database| {
        let mut callee = TransactionScope::incoming(&caller.votes.context(call), EXECUTION, 8);
        callee.set_read_only();
        callee.assume_reads(|| [database].into_iter());
        assert_eq!(callee.close(NOW).len(), 0);
        caller.votes.on_reply(call, callee.take_votes().unwrap()).unwrap();
    };
    for (database, overlaps) in [(ORDERS, true), (STOCK, false)] {
        let mut after_write = initiator();
        idle(&mut after_write, ORDERS);
        let call = after_write.call().unwrap();
        lookup(&mut after_write, call, database);
        assert_eq!(after_write.votes.overlap().is_some(), overlaps);

        let mut before_write = initiator();
        let call = before_write.call().unwrap();
        lookup(&mut before_write, call, database);
        idle(&mut before_write, ORDERS);
        assert_eq!(before_write.votes.check_for_overlap(), None);
    }
}
