//! Unit tests of the vote set. Each performs one step and compares the whole output.

use super::*;
use crate::branch::may_prepare;
use crate::store::PrepareResult;
use alloc::string::ToString;
use alloc::vec;
use proptest::prelude::*;
use std::collections::BTreeSet;
use synod_proto::ids::{FencingToken, InstanceId, ResourceId, SharedBranchToken};

const CLUSTER_ID: ClusterId = ClusterId([1; 16]);
const RESOURCE: ResourceId = ResourceId([2; 16]);
const DEADLINE: UnixMillis = UnixMillis(31_000);

fn gtid() -> Gtid {
    Gtid::new(UnixMillis(1_000), [7; 10])
}

fn vote_set(seed: u64) -> VoteSet {
    VoteSet::new(Some(CLUSTER_ID), gtid(), DEADLINE, seed)
}

fn vote(call: CallId, execution: u64, vote: Vote) -> LocalVote {
    let branch = BranchId {
        gtid: gtid(),
        call,
        execution: ExecutionId(execution),
    };
    let prepared = match vote {
        Vote::Commit => PrepareResult::Durable,
        Vote::ReadOnly => PrepareResult::ReadOnly,
        Vote::Abort { cause } => return LocalVote::to_abort(branch, RESOURCE, cause),
    };
    let preparing = may_prepare(branch, RESOURCE, DEADLINE, UnixMillis(1_000));
    preparing.expect("before the deadline").complete(prepared)
}

fn to_commit() -> Vote {
    Vote::Commit
}

fn to_abort() -> Vote {
    let cause = "no".to_string();
    Vote::Abort { cause }
}

/// Every call runs in another instance, so that swapped hints are detected.
fn instance_of(call: CallId) -> InstanceId {
    InstanceId((u128::from(call.0) + 1).to_be_bytes())
}

fn named(call: CallId, execution: u64) -> RoutedBranch {
    voted(call, execution).branches.remove(0)
}

fn reply(execution: u64, votes: Vec<LocalVote>) -> CallVotes {
    reply_of(vote_set(0), execution, votes)
}

/// Returns the reply of an execution that made the calls in `nested`, and whose branches cast these votes.
fn reply_of(mut nested: VoteSet, execution: u64, votes: Vec<LocalVote>) -> CallVotes {
    for vote in votes {
        let call = vote.branch().call;
        nested.register(call);
        nested
            .on_reply(call, CallVotes::from_vote(vote, Some(instance_of(call))))
            .unwrap();
    }
    nested.reply(ExecutionId(execution))
}

fn voted(call: CallId, execution: u64) -> CallVotes {
    reply(execution, vec![vote(call, execution, to_commit())])
}

fn commit_of(branches: Vec<RoutedBranch>, read_only_count: u32) -> CommitSubmission {
    let (branches, hints) = RoutingHints::split(branches);
    let proposal = Proposal::Commit {
        branches,
        read_only_count,
    };
    CommitSubmission {
        decide: decide(proposal),
        shared: vec![],
        hints,
        report: EncodedReport::NONE,
    }
}

fn abort_of(cause: AbortCause, branches: Vec<RoutedBranch>) -> AbortSubmission {
    let (branches, hints) = RoutingHints::split(branches);
    let decide = decide(Proposal::Abort { cause, branches });
    AbortSubmission {
        decide,
        hints,
        report: EncodedReport::NONE,
    }
}

fn decide(proposal: Proposal) -> Decide {
    Decide {
        cluster_id: CLUSTER_ID,
        gtid: gtid(),
        deadline: DEADLINE,
        proposal,
        required_locks: vec![],
    }
}

/// T5: the commit lists every branch that voted to commit, in order, and counts the read-only ones.
#[test]
fn commit_lists_every_branch_in_order() {
    let mut vote_set = vote_set(1);
    let calls: Vec<CallId> = (0..3).map(|_| vote_set.call().unwrap()).collect();
    vote_set.on_reply(calls[2], voted(calls[2], 12)).unwrap();
    vote_set.on_reply(calls[0], voted(calls[0], 10)).unwrap();
    vote_set
        .on_reply(calls[1], reply(11, vec![vote(calls[1], 11, Vote::ReadOnly)]))
        .unwrap();

    let mut branches = vec![named(calls[0], 10), named(calls[2], 12)];
    branches.sort();
    assert_eq!(vote_set.submit_commit(), Ok(commit_of(branches, 1)));
    assert_eq!(*vote_set.state(), TransactionState::CommitSubmitted);
}

/// T5, B5: if all votes are read-only, the commit lists no branch. The same holds if all calls were
/// discarded. Without any call there is nothing to commit.
#[test]
fn commit_requires_at_least_one_vote() {
    assert_eq!(vote_set(1).submit_commit(), Err(CommitRejection::Empty));

    let mut read_only = vote_set(1);
    let call = read_only.call().unwrap();
    read_only
        .on_reply(call, reply(1, vec![vote(call, 1, Vote::ReadOnly)]))
        .unwrap();
    assert_eq!(read_only.submit_commit(), Ok(commit_of(vec![], 1)));

    let mut discarded = vote_set(1);
    let call = discarded.call().unwrap();
    discarded.on_reply(call, voted(call, 1)).unwrap();
    discarded.discard(call).unwrap();
    assert_eq!(discarded.submit_commit(), Ok(commit_of(vec![], 1)));
}

/// T4: a pending or failed call prevents the commit until the application discards it explicitly.
#[test] // Covers T4.
fn every_call_must_vote_or_be_discarded() {
    let mut vote_set = vote_set(2);
    let (good, late) = (vote_set.call().unwrap(), vote_set.call().unwrap());
    vote_set.on_reply(good, voted(good, 1)).unwrap();
    assert_eq!(
        vote_set.submit_commit(),
        Err(CommitRejection::PendingCall { call: late })
    );

    vote_set.on_failure(late, "connection reset").unwrap();
    let cause = AbortCause::new(AbortKind::RollbackOnly, "connection reset");
    assert_eq!(
        vote_set.submit_commit(),
        Err(CommitRejection::RollbackOnly(FailedCall { call: late, cause }))
    );

    // A late reply is ignored because the application has already seen the failure.
    assert_eq!(
        vote_set.on_reply(late, voted(late, 2)),
        Err(VoteIgnoreReason::AfterFailure)
    );
    vote_set.discard(late).unwrap();
    assert_eq!(vote_set.submit_commit(), Ok(commit_of(vec![named(good, 1)], 0)));
}

/// T2: a duplicate reply counts once. Of two executions of a call, only the first and its nested calls are
/// committed.
#[test] // Covers T2.
fn only_one_execution_of_a_call_is_committed() {
    let mut vote_set = vote_set(3);
    let call = vote_set.call().unwrap();
    let nested = |id| vote(CallId(id), id, to_commit());
    let first = reply(1, vec![vote(call, 1, to_commit()), nested(501)]);
    let hedged = reply(2, vec![vote(call, 2, to_commit()), nested(502)]);
    assert_eq!(vote_set.on_reply(call, first.clone()), Ok(()));
    assert_eq!(
        vote_set.on_reply(call, first),
        Err(VoteIgnoreReason::DuplicateReply)
    );
    assert_eq!(
        vote_set.on_reply(call, hedged),
        Err(VoteIgnoreReason::OtherExecution)
    );

    let mut branches = vec![named(call, 1), named(CallId(501), 501)];
    branches.sort();
    assert_eq!(vote_set.submit_commit(), Ok(commit_of(branches, 0)));
}

/// A vote to abort prevents the commit and becomes the cause of the abort, which is sent to the prepared
/// branches.
#[test]
fn a_vote_to_abort_is_the_cause_of_the_abort() {
    let mut vote_set = vote_set(4);
    let (good, bad) = (vote_set.call().unwrap(), vote_set.call().unwrap());
    vote_set.on_reply(good, voted(good, 1)).unwrap();
    let rejected = reply(2, vec![vote(bad, 2, to_abort())]);
    vote_set.on_reply(bad, rejected).unwrap();

    let cause = AbortCause::new(AbortKind::VotedAbort, "no").with_branch(bad, ExecutionId(2));
    let failed = FailedCall {
        call: bad,
        cause: cause.clone(),
    };
    assert_eq!(
        vote_set.submit_commit(),
        Err(CommitRejection::RollbackOnly(failed))
    );
    assert_eq!(vote_set.on_drop(), Some(abort_of(cause, vec![named(good, 1)])));
    assert_eq!(*vote_set.state(), TransactionState::AbortProposed);
}

/// T4: a call that fails votes to abort whatever its reply says. A vote's message travels in a header and may
/// be truncated, so the error that the caller received is reported, with the branch that voted to abort.
#[test]
fn failed_call_reports_the_error_that_the_caller_received() {
    let text = "ada has only 5 cents";
    for cast in [to_abort(), to_commit()] {
        let mut vote_set = vote_set(4);
        let call = vote_set.call().unwrap();
        let votes = reply(1, vec![vote(call, 1, cast.clone())]);
        vote_set.on_failed_reply(call, votes, text).unwrap();
        let expected = match cast {
            Vote::Abort { .. } => abort_of(
                AbortCause::new(AbortKind::VotedAbort, text).with_branch(call, ExecutionId(1)),
                vec![],
            ),
            _ => abort_of(
                AbortCause::new(AbortKind::RollbackOnly, text),
                vec![named(call, 1)],
            ),
        };
        assert!(matches!(
            vote_set.submit_commit(),
            Err(CommitRejection::RollbackOnly(_))
        ));
        assert_eq!(vote_set.on_drop(), Some(expected));
    }
}

/// The reported failure is the earliest one that was not discarded, whatever the order of the call ids.
#[test]
fn failures_are_reported_in_the_order_in_which_they_occurred() {
    let mut vote_set = vote_set(4);
    let mut calls: Vec<CallId> = (0..3).map(|_| vote_set.call().unwrap()).collect();
    calls.sort();
    let order = [calls[1], calls[2], calls[0]];
    for call in order {
        vote_set.on_failure(call, call.to_string()).unwrap();
    }
    for call in order {
        let cause = AbortCause::new(AbortKind::RollbackOnly, call.to_string());
        assert_eq!(vote_set.reply(ExecutionId(1)).failure, Some(cause.clone()));
        assert_eq!(vote_set.failure(), Some(FailedCall { call, cause }));
        vote_set.discard(call).unwrap();
    }
    assert_eq!(vote_set.failure(), None);
}

/// T4: a failure at any depth fails every call above it, even if those handlers succeed. The root can discard
/// only its own call, and the commit then excludes everything nested in that call.
#[test]
fn failures_propagate_through_nested_replies() {
    let mut root = vote_set(5);
    let (middle_call, sibling) = (root.call().unwrap(), root.call().unwrap());
    root.on_reply(sibling, voted(sibling, 4)).unwrap();
    let mut middle = vote_set(6);
    let leaf_call = middle.call().unwrap();
    let below = vote(CallId(77), 5, to_commit());
    let leaf_reply = reply(3, vec![vote(leaf_call, 3, to_abort()), below]);
    middle.on_reply(leaf_call, leaf_reply).unwrap();

    let up = reply_of(middle, 2, vec![vote(middle_call, 2, to_commit())]);
    let cause = AbortCause::new(AbortKind::VotedAbort, "no").with_branch(leaf_call, ExecutionId(3));
    let expected = CallVotes {
        failure: Some(cause.clone()),
        excluded: vec![named(middle_call, 2), named(CallId(77), 5)],
        ..reply(2, vec![])
    };
    assert_eq!(up, expected);

    root.on_reply(middle_call, up).unwrap();
    assert_eq!(root.discard(leaf_call), Err(VoteIgnoreReason::UnknownCall));
    let failed = FailedCall {
        call: middle_call,
        cause,
    };
    assert_eq!(root.submit_commit(), Err(CommitRejection::RollbackOnly(failed)));
    root.discard(middle_call).unwrap();
    assert_eq!(root.submit_commit(), Ok(commit_of(vec![named(sibling, 4)], 0)));
}

/// T4: a handler two levels down discards its failed call, and all other work stays in the transaction.
/// (Regression: the branch that made the failed call used to be excluded, so only half of a transfer
/// committed.)
#[test]
fn discarding_a_nested_call_keeps_other_branches() {
    let (mut root, mut credit, mut debit) = (vote_set(5), vote_set(6), vote_set(7));
    let credit_call = root.call().unwrap();
    let debit_call = credit.call().unwrap();
    let optional_call = debit.call().unwrap();
    debit.on_failure(optional_call, "away").unwrap();
    debit.discard(optional_call).unwrap();
    let debited = reply_of(debit, 2, vec![vote(debit_call, 2, to_commit())]);
    credit.on_reply(debit_call, debited).unwrap();
    let credited = reply_of(credit, 1, vec![vote(credit_call, 1, to_commit())]);
    root.on_reply(credit_call, credited).unwrap();
    let mut branches = vec![named(credit_call, 1), named(debit_call, 2)];
    branches.sort();
    assert_eq!(root.submit_commit(), Ok(commit_of(branches, 0)));
}

/// T4: a call failed because a nested call did. Its caller sees only the outer call and discards that.
#[test]
fn discarding_a_call_discards_its_nested_failures() {
    let (mut root, mut first, mut second) = (vote_set(5), vote_set(6), vote_set(7));
    let first_call = root.call().unwrap();
    let second_call = first.call().unwrap();
    let third_call = second.call().unwrap();
    second.on_failure(third_call, "away").unwrap();
    let failed = reply_of(second, 2, vec![vote(second_call, 2, to_commit())]);
    first.on_failed_reply(second_call, failed, "no").unwrap();
    first.discard(second_call).unwrap();
    let up = reply_of(first, 1, vec![vote(first_call, 1, to_commit())]);
    root.on_reply(first_call, up).unwrap();
    assert_eq!(root.submit_commit(), Ok(commit_of(vec![named(first_call, 1)], 0)));
}

/// T4: if a handler replies while a nested call is still pending, that call counts as failed.
#[test]
fn pending_nested_call_counts_as_failed() {
    let mut middle = vote_set(6);
    middle.call().unwrap();
    let up = middle.reply(ExecutionId(2));
    let expected = CallVotes {
        failure: Some(incomplete_call()),
        ..reply(2, vec![])
    };
    assert_eq!(up, expected);
}

/// T7: after the commit is submitted, its branches cannot change and dropping the transaction does not abort
/// it.
#[test]
fn submitted_commit_is_immutable() {
    let mut vote_set = vote_set(7);
    let (call, other) = (vote_set.call().unwrap(), vote_set.call().unwrap());
    vote_set.on_reply(call, voted(call, 1)).unwrap();
    vote_set.discard(other).unwrap();
    vote_set.submit_commit().unwrap();

    assert_eq!(vote_set.call(), Err(CallRejection::Closed));
    assert_eq!(
        vote_set.on_reply(other, voted(other, 1)),
        Err(VoteIgnoreReason::Closed)
    );
    assert_eq!(vote_set.on_failure(call, "late"), Err(VoteIgnoreReason::Closed));
    assert_eq!(vote_set.discard(call), Err(VoteIgnoreReason::Closed));
    assert_eq!(vote_set.submit_commit(), Err(CommitRejection::Closed));
    assert_eq!(vote_set.on_drop(), None);

    // The initiator may still propose to abort. The state is unchanged because the commit was sent.
    let cause = AbortCause::new(AbortKind::Requested, "changed my mind");
    assert_eq!(
        vote_set.propose_abort(cause.clone()),
        abort_of(cause, vec![named(call, 1)])
    );
    assert_eq!(*vote_set.state(), TransactionState::CommitSubmitted);

    // B6: the first decision is final.
    assert_eq!(vote_set.on_decision(Decision::Committed), Ok(()));
    assert_eq!(vote_set.on_decision(Decision::Committed), Ok(()));
    assert_eq!(
        vote_set.on_decision(Decision::Mismatch),
        Err(VoteIgnoreReason::Closed)
    );
    assert_eq!(*vote_set.state(), TransactionState::Recorded(Decision::Committed));
}

/// T7: a commit request that was not sent can be retracted, and resubmitting produces the same request.
#[test]
fn unsent_commit_can_be_retracted() {
    let mut vote_set = vote_set(8);
    let call = vote_set.call().unwrap();
    vote_set.on_reply(call, voted(call, 1)).unwrap();
    let first = vote_set.submit_commit().unwrap();
    vote_set.retract_commit();
    assert_eq!(*vote_set.state(), TransactionState::Open);
    assert_eq!(vote_set.submit_commit(), Ok(first));
}

/// A transaction without calls can be dropped without an abort.
#[test]
fn an_untouched_transaction_needs_no_abort() {
    assert_eq!(vote_set(9).on_drop(), None);
    let mut called = vote_set(9);
    called.call().unwrap();
    let cause = AbortCause::new(AbortKind::Dropped, "dropped without commit");
    assert_eq!(called.on_drop(), Some(abort_of(cause, vec![])));
    assert_eq!(called.submit_commit(), Err(CommitRejection::Closed));
}

/// T5: only work that attempted no call and required no lock may succeed without a log entry.
#[test]
fn transaction_is_trivial_until_it_attempts_anything() {
    assert!(vote_set(9).is_trivial());

    let mut discarded = vote_set(9);
    let call = discarded.call().unwrap();
    discarded.discard(call).unwrap();
    assert!(!discarded.is_trivial());

    let mut with_lock = vote_set(9);
    let (name, token) = ("stock".parse().unwrap(), FencingToken(1));
    assert!(with_lock.require([RequiredLock { name, token }].into_iter()));
    assert!(!with_lock.is_trivial());

    let mut rejected = VoteSet::new(None, gtid(), DEADLINE, 1);
    assert!(rejected.is_trivial());
    rejected.call().unwrap_err();
    assert!(!rejected.is_trivial());
}

/// Without an outcome, the history would show it as a transaction whose initiator has crashed.
#[test]
fn trivial_transaction_has_an_outcome_to_propose_once_it_is_reported() {
    let [mut committed, mut dropped] = [vote_set(9), vote_set(9)];
    assert_eq!(committed.submit_commit(), Err(CommitRejection::Empty));
    assert!(committed.mark_reported() && dropped.mark_reported());
    assert!(committed.is_trivial() && committed.submit_commit().is_ok());
    assert!(dropped.on_drop().is_some());

    let mut offline = VoteSet::new(None, gtid(), DEADLINE, 1);
    assert!(!offline.mark_reported());
    assert_eq!(offline.on_drop(), None);
}

/// B4: contradictory replies about one call indicate a bug and prevent the commit.
#[test]
fn contradicting_replies_are_rejected() {
    let mut vote_set = vote_set(10);
    let (one, two) = (vote_set.call().unwrap(), vote_set.call().unwrap());
    let nested = CallId(99);
    vote_set
        .on_reply(one, reply(1, vec![vote(nested, 5, to_commit())]))
        .unwrap();
    vote_set
        .on_reply(two, reply(2, vec![vote(nested, 6, to_commit())]))
        .unwrap();
    assert_eq!(
        vote_set.submit_commit(),
        Err(CommitRejection::Contradiction { call: nested })
    );
}

/// A20: branches and calls are bounded.
#[test]
fn branches_and_calls_are_bounded() {
    let mut wide = vote_set(11);
    for execution in 0..=MAX_BRANCHES as u64 {
        let call = wide.call().unwrap();
        wide.on_reply(call, voted(call, execution)).unwrap();
    }
    assert_eq!(
        wide.submit_commit(),
        Err(CommitRejection::TooManyBranches {
            count: MAX_BRANCHES + 1
        })
    );
    let too_many = CommitRejection::TooManyBranches {
        count: MAX_BRANCHES + 1,
    };
    assert_eq!(
        wide.reply(ExecutionId(1)).failure,
        Some(AbortCause::new(AbortKind::RollbackOnly, too_many.to_string()))
    );
    let Some(Decide {
        proposal: Proposal::Abort { branches, .. },
        ..
    }) = wide.on_drop().map(|abort| abort.decide)
    else {
        panic!("no abort")
    };
    assert_eq!(
        branches.len(),
        MAX_BRANCHES,
        "an abort lists as many branches as a record can hold"
    );

    let mut long = vote_set(12);
    for _ in 0..MAX_CALLS {
        let call = long.call().unwrap();
        long.discard(call).unwrap();
    }
    assert_eq!(long.call(), Err(CallRejection::TooManyCalls));
    // T4: the rejected call is missing from the work, even if the application ignores the error.
    let incomplete = CommitRejection::Incomplete(CallRejection::TooManyCalls);
    let cause = AbortCause::new(AbortKind::RollbackOnly, incomplete.to_string());
    assert_eq!(long.reply(ExecutionId(1)).failure, Some(cause));
    assert_eq!(long.submit_commit(), Err(incomplete));
}

/// A transaction that began before its coordinator was known allows no calls, so nothing is ever proposed for
/// it.
#[test]
fn calls_require_a_known_coordinator() {
    let mut vote_set = VoteSet::new(None, gtid(), DEADLINE, 1);
    assert_eq!(vote_set.call(), Err(CallRejection::NoCoordinator));
    assert_eq!(
        vote_set.submit_commit(),
        Err(CommitRejection::Incomplete(CallRejection::NoCoordinator))
    );
    assert_eq!(vote_set.on_drop(), None);
}

#[derive(Clone, Debug)]
enum VoteSetStep {
    Call,
    Reply { call: usize, execution: u64, vote: Vote },
    Failure { call: usize },
    Discard { call: usize },
}

fn steps() -> impl Strategy<Value = Vec<VoteSetStep>> {
    let vote = prop_oneof![
        6 => Just(to_commit()),
        2 => Just(Vote::ReadOnly),
        1 => Just(to_abort()),
    ];
    let step = prop_oneof![
        3 => Just(VoteSetStep::Call),
        5 => (0..8usize, 0..3u64, vote).prop_map(|(call, execution, vote)| VoteSetStep::Reply { call, execution, vote }),
        1 => (0..8usize).prop_map(|call| VoteSetStep::Failure { call }),
        1 => (0..8usize).prop_map(|call| VoteSetStep::Discard { call }),
    ];
    prop::collection::vec(step, 0..40)
}

/// The state of a call in the model.
#[derive(Clone, Debug, PartialEq)]
enum ModelCallState {
    Open,
    Voted(u64, Vote),
    Failed,
    Discarded,
}

proptest! {
    /// Checks T2, T4 and T5 against a model: a commit is submitted if and only if every call that was not
    /// discarded voted to commit or read-only, and it lists exactly their first executions. Every reply is
    /// delivered twice.
    #[test]
    fn vote_set_agrees_with_its_model(steps in steps(), seed: u64) {
        let mut vote_set = vote_set(seed);
        let mut calls: Vec<CallId> = Vec::new();
        let mut states: Vec<ModelCallState> = Vec::new();
        for step in steps {
            match step {
                VoteSetStep::Call if calls.len() < 8 => {
                    calls.push(vote_set.call().unwrap());
                    states.push(ModelCallState::Open);
                }
                VoteSetStep::Call => {}
                VoteSetStep::Reply { call, execution, vote: cast_vote } => {
                    let Some(id) = calls.get(call) else { continue };
                    let message = reply(execution, vec![vote(*id, execution, cast_vote.clone())]);
                    let first = vote_set.on_reply(*id, message.clone());
                    prop_assert_eq!(first.is_ok(), states[call] == ModelCallState::Open);
                    prop_assert!(vote_set.on_reply(*id, message).is_err(), "a reply was counted twice");
                    if states[call] == ModelCallState::Open {
                        states[call] = ModelCallState::Voted(execution, cast_vote);
                    }
                }
                VoteSetStep::Failure { call } => {
                    let Some(id) = calls.get(call) else { continue };
                    prop_assert_eq!(vote_set.on_failure(*id, "lost").is_ok(), states[call] == ModelCallState::Open);
                    if states[call] == ModelCallState::Open {
                        states[call] = ModelCallState::Failed;
                    }
                }
                VoteSetStep::Discard { call } => {
                    let Some(id) = calls.get(call) else { continue };
                    prop_assert_eq!(vote_set.discard(*id).is_ok(), states[call] != ModelCallState::Discarded);
                    states[call] = ModelCallState::Discarded;
                }
            }
        }
        let mut branches = Vec::new();
        let mut read_only_count = 0;
        let mut has_vote = false;
        for (call, state) in calls.iter().zip(&states) {
            match state {
                ModelCallState::Voted(execution, Vote::Commit) => branches.push(named(*call, *execution)),
                ModelCallState::Voted(_, Vote::ReadOnly) => read_only_count += 1,
                ModelCallState::Discarded | ModelCallState::Open | ModelCallState::Failed | ModelCallState::Voted(_, Vote::Abort { .. }) => {}
            }
            has_vote |= matches!(state, ModelCallState::Voted(..));
        }
        let is_rollback_only = states
            .iter()
            .any(|state| matches!(state, ModelCallState::Open | ModelCallState::Failed | ModelCallState::Voted(_, Vote::Abort { .. })));
        branches.sort();
        let submitted = vote_set.submit_commit();
        if !has_vote {
            // An initiator that discarded every call votes read-only.
            read_only_count = 1;
        }
        if !calls.is_empty() && !is_rollback_only {
            let expected = commit_of(branches, read_only_count);
            // The submitted commit is a valid command (J9: encoded once, decoded by every replica).
            prop_assert_eq!(Decide::decode(&expected.decide.encode()), Ok(expected.decide.clone()));
            prop_assert_eq!(submitted, Ok(expected));
            prop_assert_eq!(vote_set.on_drop(), None);
        } else {
            prop_assert!(submitted.is_err());
            prop_assert_eq!(vote_set.state(), &TransactionState::Open);
        }
    }

    /// T4 over a tree of nested calls: the root commits if and only if no call in the tree failed, and then
    /// lists every branch. Each node is (whether it votes to commit, whether each child succeeds).
    #[test]
    fn call_tree_commits_atomically(
        tree in prop::collection::vec((prop::bool::weighted(0.9), prop::collection::vec(prop::bool::weighted(0.9), 0..4)), 1..5),
        seed: u64,
    ) {
        let mut root = vote_set(seed);
        let mut execution = 0;
        let mut expected = BTreeSet::new();
        let mut is_whole = true;
        for (votes_commit, leaves) in tree {
            let call = root.call().unwrap();
            execution += 1;
            let mut middle = vote_set(seed.wrapping_add(1_000 + execution));
            let own_execution = execution;
            for succeeds in leaves {
                let leaf = middle.call().unwrap();
                execution += 1;
                if succeeds {
                    middle.on_reply(leaf, voted(leaf, execution)).unwrap();
                    expected.insert(named(leaf, execution));
                } else {
                    middle.on_failure(leaf, "lost").unwrap();
                    is_whole = false;
                }
            }
            let cast_vote = if votes_commit { to_commit() } else { to_abort() };
            is_whole &= votes_commit;
            expected.insert(named(call, own_execution));
            root.on_reply(call, reply_of(middle, own_execution, vec![vote(call, own_execution, cast_vote)])).unwrap();
        }
        match root.submit_commit() {
            Ok(commit) => {
                prop_assert!(is_whole);
                prop_assert_eq!(commit, commit_of(expected.into_iter().collect(), 0));
            }
            Err(CommitRejection::RollbackOnly(_)) => prop_assert!(!is_whole),
            Err(other) => prop_assert!(false, "{other}"),
        }
    }
}

fn shared_calls(call: CallId, execution: u64, count_seen: u32) -> SharedBranchCalls {
    SharedBranchCalls {
        branch: SharedBranch {
            call,
            execution: ExecutionId(execution),
            resource: RESOURCE,
            instance: InstanceId([3; 16]),
            token: SharedBranchToken(5),
            call_count: 1,
        },
        count_seen,
    }
}

fn shared_reply(execution: u64, calls: SharedBranchCalls) -> CallVotes {
    CallVotes {
        shared: vec![calls],
        ..reply(execution, vec![])
    }
}

/// T3, T4: all calls on one shared branch are counted together, including nested ones. The commit lists that
/// branch in addition to the branches that voted.
#[test]
fn calls_on_a_shared_branch_are_counted_together() {
    let mut root = vote_set(11);
    let first = root.call().unwrap();
    root.on_reply(first, shared_reply(1, shared_calls(first, 1, 1)))
        .unwrap();
    let agent = root.call().unwrap();
    let mut middle = vote_set(12);
    for (execution, count_seen) in [(20, 2), (21, 3)] {
        let below = middle.call().unwrap();
        middle
            .on_reply(below, shared_reply(execution, shared_calls(first, 1, count_seen)))
            .unwrap();
    }
    root.on_reply(agent, middle.reply(ExecutionId(2))).unwrap();
    let sibling = root.call().unwrap();
    root.on_reply(sibling, voted(sibling, 3)).unwrap();
    let expected = CommitSubmission {
        shared: vec![SharedBranch {
            call_count: 3,
            ..shared_calls(first, 1, 3).branch
        }],
        ..commit_of(vec![named(sibling, 3)], 0)
    };
    assert_eq!(root.submit_commit(), Ok(expected));
}

/// T4: a shared branch still contains the work of a discarded call, so the commit is rejected. An abort lists
/// the branch.
#[test]
fn missing_call_of_a_shared_branch_is_detected() {
    let mut vote_set = vote_set(13);
    let (first, second) = (vote_set.call().unwrap(), vote_set.call().unwrap());
    vote_set
        .on_reply(first, shared_reply(1, shared_calls(first, 1, 1)))
        .unwrap();
    vote_set
        .on_reply(second, shared_reply(2, shared_calls(first, 1, 2)))
        .unwrap();
    vote_set.discard(first).unwrap();
    let rejected = CommitRejection::CallCount {
        call: first,
        counted: 1,
        seen: 2,
    };
    assert_eq!(vote_set.submit_commit(), Err(rejected));
    let cause = AbortCause::new(AbortKind::Requested, "so");
    let expected_branch = RoutedBranch::from(&shared_calls(first, 1, 2).branch);
    assert_eq!(
        vote_set.propose_abort(cause.clone()),
        abort_of(cause, vec![expected_branch])
    );
}

/// T2, B4: a call has one branch, which either has voted or is shared.
#[test]
fn contradicting_replies_about_a_shared_branch_are_rejected() {
    let contradicting = |second: fn(CallId) -> CallVotes| {
        let mut vote_set = vote_set(14);
        let (first, other) = (vote_set.call().unwrap(), vote_set.call().unwrap());
        vote_set
            .on_reply(first, shared_reply(1, shared_calls(first, 1, 1)))
            .unwrap();
        vote_set.on_reply(other, second(first)).unwrap();
        assert_eq!(
            vote_set.submit_commit(),
            Err(CommitRejection::Contradiction { call: first })
        );
    };
    contradicting(|first| shared_reply(2, shared_calls(first, 9, 1)));
    contradicting(|first| {
        let mut elsewhere = shared_calls(first, 1, 1);
        elsewhere.branch.token = SharedBranchToken(6);
        shared_reply(2, elsewhere)
    });
    contradicting(|first| reply(2, vec![vote(first, 1, to_commit())]));
    // A reply covers exactly one execution of its call.
    let mut vote_set = vote_set(15);
    let call = vote_set.call().unwrap();
    vote_set
        .on_reply(call, shared_reply(2, shared_calls(call, 1, 1)))
        .unwrap();
    assert_eq!(
        vote_set.submit_commit(),
        Err(CommitRejection::Contradiction { call })
    );
}
