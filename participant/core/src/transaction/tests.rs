//! The ledger: set up, one step, compare the whole output.

use super::*;
use crate::branch::{Caller, may_prepare};
use crate::store::Prepared;
use alloc::string::ToString;
use alloc::vec;
use proptest::prelude::*;
use std::collections::BTreeSet;
use synod_proto::ids::{InstanceId, OpenToken, ResourceId};
use synod_proto::text::clip;

const LINEAGE: Lineage = Lineage([1; 16]);
const RESOURCE: ResourceId = ResourceId([2; 16]);
const DEADLINE: UnixMillis = UnixMillis(31_000);

fn gtid() -> Gtid {
    Gtid::new(UnixMillis(1_000), [7; 10])
}

fn ledger(seed: u64) -> Ledger {
    Ledger::new(Some(LINEAGE), gtid(), DEADLINE, seed)
}

fn vote(call: CallId, execution: u64, vote: Vote) -> Voted {
    let branch = BranchId {
        gtid: gtid(),
        call,
        execution: ExecutionId(execution),
    };
    let prepared = match vote {
        Vote::Commit { proof } => Prepared::Durable { proof },
        Vote::ReadOnly => Prepared::ReadOnly,
        Vote::Abort { cause } => return Voted::to_abort(branch, RESOURCE, cause),
    };
    let preparing = may_prepare((branch, RESOURCE), Caller::Waits, DEADLINE, UnixMillis(1_000));
    preparing.expect("in time").answered(prepared)
}

fn to_commit() -> Vote {
    Vote::Commit { proof: 9 }
}

fn to_abort() -> Vote {
    let cause = "no".to_string();
    Vote::Abort { cause }
}

fn named(call: CallId, execution: u64) -> NamedBranch {
    voted(call, execution).branches.remove(0)
}

fn reply(execution: u64, votes: Vec<Voted>) -> Reply {
    let mut reply = Reply {
        execution: ExecutionId(execution),
        ..Reply::default()
    };
    votes.into_iter().for_each(|vote| reply.add_vote(vote));
    reply
}

fn voted(call: CallId, execution: u64) -> Reply {
    reply(execution, vec![vote(call, execution, to_commit())])
}

fn commit_of(branches: Vec<NamedBranch>, read_only_count: u32) -> Commit {
    let proposal = Proposal::Commit {
        branches,
        read_only_count,
    };
    Commit {
        decide: decide(proposal),
        open: vec![],
    }
}

fn abort_of(cause: AbortCause, branches: Vec<NamedBranch>) -> Decide {
    decide(Proposal::Abort { cause, branches })
}

fn decide(proposal: Proposal) -> Decide {
    Decide {
        lineage: LINEAGE,
        gtid: gtid(),
        deadline: DEADLINE,
        proposal,
        guards: vec![],
    }
}

/// T5: the commit names every branch that voted to commit, in order, and counts the read-only ones.
#[test]
fn a_commit_names_every_branch_in_order() {
    let mut ledger = ledger(1);
    let calls: Vec<CallId> = (0..3).map(|_| ledger.call().unwrap()).collect();
    ledger.on_reply(calls[2], voted(calls[2], 12)).unwrap();
    ledger.on_reply(calls[0], voted(calls[0], 10)).unwrap();
    ledger
        .on_reply(calls[1], reply(11, vec![vote(calls[1], 11, Vote::ReadOnly)]))
        .unwrap();

    let mut branches = vec![named(calls[0], 10), named(calls[2], 12)];
    branches.sort();
    assert_eq!(ledger.hand_over(), Ok(commit_of(branches, 1)));
    assert_eq!(*ledger.state(), State::HandedOver);
}

/// T5, B5: if all votes are read-only, the commit names no branch. Without any vote there is nothing to commit.
#[test]
fn no_branches_is_never_success() {
    assert_eq!(ledger(1).hand_over(), Err(CommitRefused::Empty));

    let mut read_only = ledger(1);
    let call = read_only.call().unwrap();
    read_only
        .on_reply(call, reply(1, vec![vote(call, 1, Vote::ReadOnly)]))
        .unwrap();
    assert_eq!(read_only.hand_over(), Ok(commit_of(vec![], 1)));

    let mut discarded = ledger(1);
    let call = discarded.call().unwrap();
    discarded.on_reply(call, voted(call, 1)).unwrap();
    discarded.discard(call).unwrap();
    assert_eq!(discarded.hand_over(), Err(CommitRefused::Empty));
}

/// T4: an unanswered or failed call keeps the transaction from committing, until the user discards it by name.
#[test]
fn every_call_is_answered_for() {
    let mut ledger = ledger(2);
    let (good, late) = (ledger.call().unwrap(), ledger.call().unwrap());
    ledger.on_reply(good, voted(good, 1)).unwrap();
    assert_eq!(ledger.hand_over(), Err(CommitRefused::Unanswered { call: late }));

    ledger.on_failure(late, "connection reset").unwrap();
    let cause = AbortCause::new(AbortKind::RollbackOnly, "connection reset");
    assert_eq!(
        ledger.hand_over(),
        Err(CommitRefused::RollbackOnly(FailedCall { call: late, cause }))
    );

    // A late reply does not count, since the user has already seen the failure.
    assert_eq!(ledger.on_reply(late, voted(late, 2)), Err(Ignored::AfterFailure));
    ledger.discard(late).unwrap();
    assert_eq!(ledger.hand_over(), Ok(commit_of(vec![named(good, 1)], 0)));
}

/// T2: the same reply twice is one vote. Of two executions of a call only the first is named, with its nested calls.
#[test]
fn one_execution_of_a_call_is_named() {
    let mut ledger = ledger(3);
    let call = ledger.call().unwrap();
    let nested = |id| vote(CallId(id), id, to_commit());
    let first = reply(1, vec![vote(call, 1, to_commit()), nested(501)]);
    let hedged = reply(2, vec![vote(call, 2, to_commit()), nested(502)]);
    assert_eq!(ledger.on_reply(call, first.clone()), Ok(()));
    assert_eq!(ledger.on_reply(call, first), Err(Ignored::SameReply));
    assert_eq!(ledger.on_reply(call, hedged), Err(Ignored::OtherExecution));

    let mut branches = vec![named(call, 1), named(CallId(501), 501)];
    branches.sort();
    assert_eq!(ledger.hand_over(), Ok(commit_of(branches, 0)));
}

/// A vote to abort prevents the commit, is the cause of the abort, and is told to the branches that have prepared.
#[test]
fn a_vote_to_abort_is_the_cause_of_the_abort() {
    let mut ledger = ledger(4);
    let (good, bad) = (ledger.call().unwrap(), ledger.call().unwrap());
    ledger.on_reply(good, voted(good, 1)).unwrap();
    let refused = reply(2, vec![vote(bad, 2, to_abort())]);
    ledger.on_reply(bad, refused).unwrap();

    let cause = AbortCause::new(AbortKind::VotedAbort, "no").with_branch(bad, ExecutionId(2));
    let failed = FailedCall {
        call: bad,
        cause: cause.clone(),
    };
    assert_eq!(ledger.hand_over(), Err(CommitRefused::RollbackOnly(failed)));
    assert_eq!(ledger.on_drop(), Some(abort_of(cause, vec![named(good, 1)])));
    assert_eq!(*ledger.state(), State::AbortProposed);
}

/// A vote's text travels in a header, and may be cut. If the caller has read the whole text, that is told.
#[test]
fn a_refusal_that_was_cut_for_its_vote_is_told_as_the_caller_read_it() {
    let words = "ada has only 5 cents";
    let cut = clip(words.repeat(9), 120);
    for (read, expected) in [
        (words.repeat(9), words.repeat(9)),
        // Another text.
        ("the reply ended early".to_string(), cut.clone()),
    ] {
        let mut ledger = ledger(4);
        let call = ledger.call().unwrap();
        let abort = Vote::Abort { cause: cut.clone() };
        let failed = reply(1, vec![vote(call, 1, abort)]);
        ledger.on_failed_reply(call, failed, read).unwrap();
        assert_eq!(ledger.first_failed().unwrap().cause.text, expected);
    }
}

/// T4: a failed call keeps the root from committing, also if it was made further down, until the user discards it by
/// name. Then the commit names nothing that ran beneath that call.
#[test]
fn failures_go_up_through_nested_replies() {
    let mut root = ledger(5);
    let middle_call = root.call().unwrap();
    let mut middle = ledger(6);
    let leaf_call = middle.call().unwrap();
    let below = vote(CallId(77), 5, to_commit());
    let answer = reply(3, vec![vote(leaf_call, 3, to_abort()), below]);
    middle.on_reply(leaf_call, answer).unwrap();

    let up = middle.reply(ExecutionId(2), Some(vote(middle_call, 2, to_commit())));
    let cause = AbortCause::new(AbortKind::VotedAbort, "no").with_branch(leaf_call, ExecutionId(3));
    let failed = FailedCall {
        call: leaf_call,
        cause,
    };
    let expected = Reply {
        failed: vec![failed.clone()],
        unnamed: vec![named(CallId(77), 5)],
        ..voted(middle_call, 2)
    };
    assert_eq!(up, expected);

    root.on_reply(middle_call, up).unwrap();
    assert_eq!(root.hand_over(), Err(CommitRefused::RollbackOnly(failed)));
    assert_eq!(root.discard(CallId(1)), Err(Ignored::UnknownCall));
    root.discard(leaf_call).unwrap();
    assert_eq!(root.hand_over(), Ok(commit_of(vec![named(middle_call, 2)], 0)));
}

/// T4: the root discards a failed call three levels down, and all other work stays in the transaction. (Once the branch
/// that had made the failed call was left out, and half of the money moved.)
#[test]
fn a_call_discarded_from_above_takes_nobody_else_along() {
    let (mut root, mut credit, mut debit) = (ledger(5), ledger(6), ledger(7));
    let credit_call = root.call().unwrap();
    let debit_call = credit.call().unwrap();
    let optional_call = debit.call().unwrap();
    debit.on_failure(optional_call, "away").unwrap();
    let debited = debit.reply(ExecutionId(2), Some(vote(debit_call, 2, to_commit())));
    credit.on_reply(debit_call, debited).unwrap();
    let credited = credit.reply(ExecutionId(1), Some(vote(credit_call, 1, to_commit())));
    root.on_reply(credit_call, credited).unwrap();
    root.discard(optional_call).unwrap();
    let mut branches = vec![named(credit_call, 1), named(debit_call, 2)];
    branches.sort();
    assert_eq!(root.hand_over(), Ok(commit_of(branches, 0)));
}

/// T4: a call failed because one beneath it did. Callers above know only of the upper one, and discard that.
#[test]
fn a_call_discarded_from_above_takes_along_what_failed_beneath_it() {
    let (mut root, mut first, mut second) = (ledger(5), ledger(6), ledger(7));
    let first_call = root.call().unwrap();
    let second_call = first.call().unwrap();
    let third_call = second.call().unwrap();
    second.on_failure(third_call, "away").unwrap();
    let failed = second.reply(ExecutionId(2), Some(vote(second_call, 2, to_commit())));
    first.on_failed_reply(second_call, failed, "no").unwrap();
    let up = first.reply(ExecutionId(1), Some(vote(first_call, 1, to_commit())));
    root.on_reply(first_call, up).unwrap();
    root.discard(second_call).unwrap();
    assert_eq!(root.hand_over(), Ok(commit_of(vec![named(first_call, 1)], 0)));
}

/// T4: a method failed because a call of its own did. To discard only the lower call is not enough.
#[test]
fn a_method_that_failed_counts_whatever_is_discarded_below_it() {
    let (mut root, mut middle) = (ledger(5), ledger(6));
    let middle_call = root.call().unwrap();
    let leaf_call = middle.call().unwrap();
    middle.on_failure(leaf_call, "away").unwrap();
    let up = middle.reply(ExecutionId(2), Some(vote(middle_call, 2, to_commit())));
    root.on_failed_reply(middle_call, up, "no").unwrap();
    root.discard(leaf_call).unwrap();
    assert!(
        matches!(root.hand_over(), Err(CommitRefused::RollbackOnly(failed)) if failed.call == middle_call)
    );
    root.discard(middle_call).unwrap();
    assert_eq!(root.hand_over(), Err(CommitRefused::Empty));
}

/// T4: if a handler replies before a call of its own has been answered, that call counts as failed.
#[test]
fn a_nested_call_left_open_counts_as_failed() {
    let mut middle = ledger(6);
    let open = middle.call().unwrap();
    let up = middle.reply(ExecutionId(2), None);
    let expected = Reply {
        failed: vec![FailedCall {
            call: open,
            cause: unanswered(),
        }],
        ..reply(2, vec![])
    };
    assert_eq!(up, expected);
}

/// T7: after the hand-over nothing changes what was named, and dropping aborts nothing.
#[test]
fn after_the_hand_over_there_is_no_way_back() {
    let mut ledger = ledger(7);
    let (call, other) = (ledger.call().unwrap(), ledger.call().unwrap());
    ledger.on_reply(call, voted(call, 1)).unwrap();
    ledger.discard(other).unwrap();
    ledger.hand_over().unwrap();

    assert_eq!(ledger.call(), Err(CallRefused::Closed));
    assert_eq!(ledger.on_reply(other, voted(other, 1)), Err(Ignored::Closed));
    assert_eq!(ledger.on_failure(call, "late"), Err(Ignored::Closed));
    assert_eq!(ledger.discard(call), Err(Ignored::Closed));
    assert_eq!(ledger.hand_over(), Err(CommitRefused::Closed));
    assert_eq!(ledger.on_drop(), None);

    // The initiator may still propose to abort. The state stays, since the commit was sent.
    let cause = AbortCause::new(AbortKind::Requested, "changed my mind");
    assert_eq!(
        ledger.propose_abort(cause.clone()),
        abort_of(cause, vec![named(call, 1)])
    );
    assert_eq!(*ledger.state(), State::HandedOver);

    // B6: the first outcome that is told stands.
    assert_eq!(ledger.on_decision(Decision::Committed), Ok(()));
    assert_eq!(ledger.on_decision(Decision::Committed), Ok(()));
    assert_eq!(ledger.on_decision(Decision::Mismatch), Err(Ignored::Closed));
    assert_eq!(*ledger.state(), State::Recorded(Decision::Committed));
}

/// T7: a Commit request that was not sent can be taken back. The open transaction then gives the same one.
#[test]
fn what_was_not_handed_over_can_be_taken_back() {
    let mut ledger = ledger(8);
    let call = ledger.call().unwrap();
    ledger.on_reply(call, voted(call, 1)).unwrap();
    let first = ledger.hand_over().unwrap();
    ledger.take_back();
    assert_eq!(*ledger.state(), State::Open);
    assert_eq!(ledger.hand_over(), Ok(first));
}

/// A transaction without calls can be dropped without an abort.
#[test]
fn an_untouched_transaction_needs_no_abort() {
    assert_eq!(ledger(9).on_drop(), None);
    let mut called = ledger(9);
    called.call().unwrap();
    assert_eq!(called.on_drop(), Some(abort_of(unanswered(), vec![])));
    assert_eq!(called.hand_over(), Err(CommitRefused::Closed));
}

/// B4: if two replies contradict each other about one call, which is a bug, nothing commits.
#[test]
fn contradicting_replies_are_refused() {
    let mut ledger = ledger(10);
    let (one, two) = (ledger.call().unwrap(), ledger.call().unwrap());
    let nested = CallId(99);
    ledger
        .on_reply(one, reply(1, vec![vote(nested, 5, to_commit())]))
        .unwrap();
    ledger
        .on_reply(two, reply(2, vec![vote(nested, 6, to_commit())]))
        .unwrap();
    assert_eq!(
        ledger.hand_over(),
        Err(CommitRefused::Contradiction { call: nested })
    );
}

/// A20: branches and calls are bounded.
#[test]
fn branches_and_calls_are_bounded() {
    let mut wide = ledger(11);
    for execution in 0..=BRANCH_COUNT_MAX as u64 {
        let call = wide.call().unwrap();
        wide.on_reply(call, voted(call, execution)).unwrap();
    }
    assert_eq!(
        wide.hand_over(),
        Err(CommitRefused::TooManyBranches {
            count: BRANCH_COUNT_MAX + 1
        })
    );
    let Some(Decide {
        proposal: Proposal::Abort { branches, .. },
        ..
    }) = wide.on_drop()
    else {
        panic!("no abort")
    };
    assert_eq!(
        branches.len(),
        BRANCH_COUNT_MAX,
        "an abort tells as many as a record may name"
    );

    let mut long = ledger(12);
    for _ in 0..CALL_COUNT_MAX {
        long.call().unwrap();
    }
    assert_eq!(long.call(), Err(CallRefused::TooManyCalls));
}

/// A transaction that began before its coordinator was known takes no calls, so nothing is ever proposed for it.
#[test]
fn without_a_coordinator_no_call_is_opened() {
    let mut ledger = Ledger::new(None, gtid(), DEADLINE, 1);
    assert_eq!(ledger.call(), Err(CallRefused::NoCoordinator));
    assert_eq!(ledger.hand_over(), Err(CommitRefused::Empty));
    assert_eq!(ledger.on_drop(), None);
}

#[derive(Clone, Debug)]
enum Step {
    Call,
    Reply { call: usize, execution: u64, vote: Vote },
    Failure { call: usize },
    Discard { call: usize },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let vote = prop_oneof![
        6 => Just(to_commit()),
        2 => Just(Vote::ReadOnly),
        1 => Just(to_abort()),
    ];
    let step = prop_oneof![
        3 => Just(Step::Call),
        5 => (0..8usize, 0..3u64, vote).prop_map(|(call, execution, vote)| Step::Reply { call, execution, vote }),
        1 => (0..8usize).prop_map(|call| Step::Failure { call }),
        1 => (0..8usize).prop_map(|call| Step::Discard { call }),
    ];
    prop::collection::vec(step, 0..40)
}

/// The state of a call in the model.
#[derive(Clone, Debug, PartialEq)]
enum Fate {
    Open,
    Voted(u64, Vote),
    Failed,
    Discarded,
}

proptest! {
    /// T2, T4, T5 against a model: a commit is handed over exactly when every call that was not discarded has voted to
    /// commit or read-only, and it names exactly their first executions. Every reply is delivered twice.
    #[test]
    fn the_ledger_agrees_with_its_model(steps in steps(), seed: u64) {
        let mut ledger = ledger(seed);
        let mut calls: Vec<CallId> = Vec::new();
        let mut fates: Vec<Fate> = Vec::new();
        for step in steps {
            match step {
                Step::Call if calls.len() < 8 => {
                    calls.push(ledger.call().unwrap());
                    fates.push(Fate::Open);
                }
                Step::Call => {}
                Step::Reply { call, execution, vote: answer } => {
                    let Some(id) = calls.get(call) else { continue };
                    let message = reply(execution, vec![vote(*id, execution, answer.clone())]);
                    let first = ledger.on_reply(*id, message.clone());
                    prop_assert_eq!(first.is_ok(), fates[call] == Fate::Open);
                    prop_assert!(ledger.on_reply(*id, message).is_err(), "a reply counted twice");
                    if fates[call] == Fate::Open {
                        fates[call] = Fate::Voted(execution, answer);
                    }
                }
                Step::Failure { call } => {
                    let Some(id) = calls.get(call) else { continue };
                    prop_assert_eq!(ledger.on_failure(*id, "lost").is_ok(), fates[call] == Fate::Open);
                    if fates[call] == Fate::Open {
                        fates[call] = Fate::Failed;
                    }
                }
                Step::Discard { call } => {
                    let Some(id) = calls.get(call) else { continue };
                    prop_assert_eq!(ledger.discard(*id).is_ok(), fates[call] != Fate::Discarded);
                    fates[call] = Fate::Discarded;
                }
            }
        }
        let mut branches = Vec::new();
        let mut read_only_count = 0;
        let mut may_commit = false;
        for (call, fate) in calls.iter().zip(&fates) {
            match fate {
                Fate::Voted(execution, Vote::Commit { .. }) => branches.push(named(*call, *execution)),
                Fate::Voted(_, Vote::ReadOnly) => read_only_count += 1,
                Fate::Discarded | Fate::Open | Fate::Failed | Fate::Voted(_, Vote::Abort { .. }) => {}
            }
            may_commit |= matches!(fate, Fate::Voted(..));
        }
        let is_rollback_only = fates
            .iter()
            .any(|fate| matches!(fate, Fate::Open | Fate::Failed | Fate::Voted(_, Vote::Abort { .. })));
        branches.sort();
        let handed_over = ledger.hand_over();
        if may_commit && !is_rollback_only {
            let expected = commit_of(branches, read_only_count);
            // What was handed over is a valid command (J9: encoded once, decoded by every replica).
            prop_assert_eq!(Decide::decode(&expected.decide.encode()), Ok(expected.decide.clone()));
            prop_assert_eq!(handed_over, Ok(expected));
            prop_assert_eq!(ledger.on_drop(), None);
        } else {
            prop_assert!(handed_over.is_err());
            prop_assert_eq!(ledger.state(), &State::Open);
        }
    }

    /// T4 over a tree of nested calls: the root commits exactly if no call anywhere in the tree failed, and names every
    /// branch of it. Each node is (its vote is to commit, its children's failures).
    #[test]
    fn a_tree_of_calls_commits_whole_or_not_at_all(
        tree in prop::collection::vec((prop::bool::weighted(0.9), prop::collection::vec(prop::bool::weighted(0.9), 0..4)), 1..5),
        seed: u64,
    ) {
        let mut root = ledger(seed);
        let mut execution = 0;
        let mut expected = BTreeSet::new();
        let mut is_whole = true;
        for (votes_commit, leaves) in tree {
            let call = root.call().unwrap();
            execution += 1;
            let mut middle = ledger(seed.wrapping_add(1_000 + execution));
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
            let answer = if votes_commit { to_commit() } else { to_abort() };
            is_whole &= votes_commit;
            expected.insert(named(call, own_execution));
            root.on_reply(call, middle.reply(ExecutionId(own_execution), Some(vote(call, own_execution, answer)))).unwrap();
        }
        match root.hand_over() {
            Ok(commit) => {
                prop_assert!(is_whole);
                prop_assert_eq!(commit, commit_of(expected.into_iter().collect(), 0));
            }
            Err(CommitRefused::RollbackOnly(_)) => prop_assert!(!is_whole),
            Err(other) => prop_assert!(false, "{other}"),
        }
    }
}

fn opened(call: CallId, execution: u64, count_seen: u32) -> OpenCalls {
    OpenCalls {
        branch: OpenBranch {
            call,
            execution: ExecutionId(execution),
            resource: RESOURCE,
            instance: InstanceId([3; 16]),
            token: OpenToken(5),
            call_count: 1,
        },
        count_seen,
    }
}

fn left_open(execution: u64, calls: OpenCalls) -> Reply {
    Reply {
        open: vec![calls],
        ..reply(execution, vec![])
    }
}

/// T3, T4: all calls on one open branch are counted together, also those made further down. The commit names that
/// branch beside the branches that voted.
#[test]
fn calls_on_an_open_branch_are_counted_together() {
    let mut root = ledger(11);
    let first = root.call().unwrap();
    root.on_reply(first, left_open(1, opened(first, 1, 1))).unwrap();
    let agent = root.call().unwrap();
    let mut middle = ledger(12);
    for (execution, count_seen) in [(20, 2), (21, 3)] {
        let below = middle.call().unwrap();
        middle
            .on_reply(below, left_open(execution, opened(first, 1, count_seen)))
            .unwrap();
    }
    root.on_reply(agent, middle.reply(ExecutionId(2), None)).unwrap();
    let beside = root.call().unwrap();
    root.on_reply(beside, voted(beside, 3)).unwrap();
    let expected = Commit {
        open: vec![OpenBranch {
            call_count: 3,
            ..opened(first, 1, 3).branch
        }],
        ..commit_of(vec![named(beside, 3)], 0)
    };
    assert_eq!(root.hand_over(), Ok(expected));
}

/// T4: an open branch still has the work of a discarded call, so the commit is refused. An abort names the branch.
#[test]
fn a_missing_call_of_an_open_branch_is_noticed() {
    let mut ledger = ledger(13);
    let (first, second) = (ledger.call().unwrap(), ledger.call().unwrap());
    ledger.on_reply(first, left_open(1, opened(first, 1, 1))).unwrap();
    ledger
        .on_reply(second, left_open(2, opened(first, 1, 2)))
        .unwrap();
    ledger.discard(first).unwrap();
    let refused = CommitRefused::CallCount {
        call: first,
        counted: 1,
        seen: 2,
    };
    assert_eq!(ledger.hand_over(), Err(refused));
    let cause = AbortCause::new(AbortKind::Requested, "so");
    let told = opened(first, 1, 2).named();
    assert_eq!(ledger.propose_abort(cause.clone()), abort_of(cause, vec![told]));
}

/// T2, B4: a call has one branch, which either has voted or is open.
#[test]
fn contradicting_replies_about_an_open_branch_are_refused() {
    let contradicting = |second: fn(CallId) -> Reply| {
        let mut ledger = ledger(14);
        let (first, other) = (ledger.call().unwrap(), ledger.call().unwrap());
        ledger.on_reply(first, left_open(1, opened(first, 1, 1))).unwrap();
        ledger.on_reply(other, second(first)).unwrap();
        assert_eq!(
            ledger.hand_over(),
            Err(CommitRefused::Contradiction { call: first })
        );
    };
    contradicting(|first| left_open(2, opened(first, 9, 1)));
    contradicting(|first| {
        let mut elsewhere = opened(first, 1, 1);
        elsewhere.branch.token = OpenToken(6);
        left_open(2, elsewhere)
    });
    contradicting(|first| reply(2, vec![vote(first, 1, to_commit())]));
    // A reply answers for one execution of its call.
    let mut ledger = ledger(15);
    let call = ledger.call().unwrap();
    ledger.on_reply(call, left_open(2, opened(call, 1, 1))).unwrap();
    assert_eq!(ledger.hand_over(), Err(CommitRefused::Contradiction { call }));
}
