//! Which combinations of branches a transaction accepts, through the scopes of an initiator and its callees.

use super::*;
use crate::scope::{BranchMode, BranchStart, TransactionScope};
use crate::store::PrepareResult;
use crate::transaction::{CallRejection, SharedBranchCalls, VoteIgnoreReason};
use Role::{Keyed, KeyedRead, Read, SharedIn, StaleRead, Step, Write};
use alloc::string::ToString;
use synod_proto::ids::{ClusterId, ExecutionId, Gtid, SharedBranchToken, UnixMillis};
use synod_proto::session::SharedBranch;

const STOCK: ResourceId = ResourceId([3; 16]);
const NOW: UnixMillis = UnixMillis(1_000);
const EXECUTION: ExecutionId = ExecutionId(5);

/// How a scope uses the database.
#[derive(Clone, Copy, Debug)]
enum Role {
    Write,
    Keyed(usize),
    /// A shared branch in the process with this number.
    SharedIn(u8),
    Read,
    KeyedRead(usize),
    StaleRead,
    Step,
}

struct Callee {
    call: CallId,
    scope: TransactionScope,
}

fn initiator() -> TransactionScope {
    TransactionScope::for_initiator(
        Some(ClusterId([1; 16])),
        Gtid::new(NOW, [0; 10]),
        NOW.plus(1_000),
        7,
    )
}

fn send(caller: &mut TransactionScope) -> Callee {
    let call = caller.call().unwrap();
    let scope = TransactionScope::incoming(&caller.votes.context(call), EXECUTION, call.0);
    Callee { call, scope }
}

fn work(scope: &mut TransactionScope, role: Role) -> Result<(), CallRejection> {
    scope.set_route_name(&format!("{role:?}"));
    if let Read | KeyedRead(_) | StaleRead = role {
        scope.set_read_only();
    }
    let mut mode = BranchMode::Dedicated;
    match role {
        Keyed(key) | KeyedRead(key) => scope.set_key(&key.to_string())?,
        StaleRead => scope.accept_stale_reads()?,
        SharedIn(process) => mode = BranchMode::Shared(InstanceId([process; 16])),
        Step => {
            return scope
                .begin_step(STOCK, || EXECUTION)
                .and_then(|step| scope.end_step(step));
        }
        Write | Read => {}
    }
    let (BranchStart::New(id) | BranchStart::Continue(id) | BranchStart::Shared(id)) =
        scope.begin(STOCK, mode, || EXECUTION)?;
    assert!(match mode {
        BranchMode::Dedicated => scope.end(id),
        BranchMode::Shared(instance) => {
            let branch = SharedBranch {
                call: CallId(instance.0[0].into()),
                execution: EXECUTION,
                resource: STOCK,
                instance,
                token: SharedBranchToken(1),
                call_count: 1,
            };
            scope.end_shared(
                id,
                SharedBranchCalls {
                    branch,
                    count_seen: 1,
                },
            )
        }
    });
    Ok(())
}

fn prepare(scope: &mut TransactionScope) {
    let result = if scope.is_read_only() {
        PrepareResult::ReadOnly
    } else {
        PrepareResult::Durable
    };
    for pending in scope.close(NOW) {
        scope
            .on_vote(pending.complete(result), InstanceId([0; 16]))
            .unwrap();
    }
}

/// Returns the votes to the caller, as if the handler had ignored any error.
fn respond(caller: &mut TransactionScope, mut callee: Callee) {
    prepare(&mut callee.scope);
    caller
        .votes
        .on_reply(callee.call, callee.scope.take_votes().unwrap())
        .unwrap();
}

fn call(caller: &mut TransactionScope, role: Role) -> Result<(), CallRejection> {
    let mut callee = send(caller);
    let worked = work(&mut callee.scope, role);
    respond(caller, callee);
    worked
}

fn commits(scope: &mut TransactionScope) -> bool {
    prepare(scope);
    scope.votes.submit_commit().is_ok()
}

/// Two uses of one database, and whether they are accepted in this order, and in parallel.
const PAIRS: [(Role, Role, bool, bool); 18] = [
    (Write, Write, false, false),
    (Write, Keyed(1), false, false),
    (Keyed(1), Write, false, false),
    (Keyed(1), Keyed(1), false, false),
    (Keyed(1), Keyed(2), true, true),
    (SharedIn(1), SharedIn(1), true, true),
    (SharedIn(1), SharedIn(2), false, false),
    (SharedIn(1), Write, false, false),
    (SharedIn(1), Read, false, false),
    (Read, Read, true, true),
    (Read, Write, true, false),
    (Write, Read, false, false),
    (Keyed(1), KeyedRead(1), false, false),
    (Keyed(1), KeyedRead(2), true, true),
    (Write, StaleRead, true, true),
    (Step, Step, true, true),
    (Step, Write, true, true),
    (Write, Step, true, true),
];

#[test] // Covers T26.
fn later_branch_is_rejected_when_it_begins() {
    type Placement = fn(&mut TransactionScope, Role) -> Result<(), CallRejection>;
    let nested: Placement = |caller, role| {
        let mut middle = send(caller);
        let worked = call(&mut middle.scope, role);
        respond(caller, middle);
        worked
    };
    let own: Placement = |scope, role| match role {
        Read | KeyedRead(_) | StaleRead => call(scope, role),
        _ => work(scope, role),
    };
    for (first, second, is_accepted, _) in PAIRS {
        for [run_first, run_second] in [
            [call as Placement, call],
            [nested, nested],
            [own, nested],
            [nested, own],
        ] {
            let mut scope = initiator();
            run_first(&mut scope, first).unwrap();
            let expected = if is_accepted {
                Ok(())
            } else {
                Err(CallRejection::Overlap)
            };
            assert_eq!(run_second(&mut scope, second), expected, "{first:?}, {second:?}");
            assert_eq!(commits(&mut scope), is_accepted, "{first:?}, {second:?}");
        }
    }
}

#[test] // Covers T26.
fn parallel_calls_are_compared_by_their_caller() {
    for (first, second, _, is_accepted) in PAIRS {
        let mut scope = initiator();
        let callees = [send(&mut scope), send(&mut scope)];
        for (mut callee, role) in callees.into_iter().zip([first, second]) {
            work(&mut callee.scope, role).unwrap();
            respond(&mut scope, callee);
        }
        assert_eq!(commits(&mut scope), is_accepted, "{first:?}, {second:?}");
    }
}

#[test] // Covers T26.
fn own_branch_overlaps_a_read_that_is_in_flight() {
    let mut scope = initiator();
    let mut lookup = send(&mut scope);
    work(&mut lookup.scope, Read).unwrap();
    work(&mut scope, Write).unwrap();
    respond(&mut scope, lookup);
    assert!(!commits(&mut scope));
}

#[test] // Covers T26.
fn overlap_names_both_routes_and_cannot_be_discarded() {
    let mut scope = initiator();
    call(&mut scope, Keyed(1)).unwrap();
    let mut middle = send(&mut scope);
    let id = middle.call;
    call(&mut middle.scope, Write).unwrap_err();
    middle.scope.fail("sold out");
    respond(&mut scope, middle);
    assert_eq!(scope.discard(id), Err(VoteIgnoreReason::Overlap));
    assert_eq!(scope.call(), Err(CallRejection::Overlap));
    assert_eq!(
        scope.votes.overlap().unwrap(),
        "overlapping branches: `Keyed(1)` and `Write` use the same database in one transaction, and cannot see each other's \
         writes; do the work in one call, declare both independent by different keys, or declare a lookup read-only and call \
         it first; see https://synod.example/blob/main/coordinator/docs/develop/calls.md#one-branch-per-database"
    );
}

#[test] // Covers T26.
fn failed_and_discarded_calls_do_not_count() {
    let mut scope = initiator();
    let mut failed = send(&mut scope);
    let failed_id = failed.call;
    work(&mut failed.scope, Write).unwrap();
    failed.scope.fail("sold out");
    respond(&mut scope, failed);

    let hedged = [send(&mut scope), send(&mut scope)];
    let loser = hedged[0].call;
    for mut callee in hedged {
        work(&mut callee.scope, Write).unwrap();
        respond(&mut scope, callee);
    }
    scope.discard(loser).unwrap();
    assert_eq!(scope.clone().votes.check_for_overlap(), None);
    scope.discard(failed_id).unwrap();
    assert!(commits(&mut scope));
}

#[test] // Covers T15.
fn read_only_route_and_its_callees_cannot_write() {
    for role in [Write, SharedIn(1), Step] {
        let mut lookup = initiator();
        lookup.set_read_only();
        call(&mut lookup, Read).unwrap();
        assert!(lookup.votes.is_trivial());
        let mut middle = send(&mut lookup);
        assert_eq!(call(&mut middle.scope, role), Err(CallRejection::ReadOnly));
    }
}

#[test]
fn branch_beyond_the_maximum_is_rejected_when_it_begins() {
    let mut scope = initiator();
    for key in 0..MAX_BRANCHES {
        call(&mut scope, Keyed(key)).unwrap();
    }
    call(&mut scope, KeyedRead(MAX_BRANCHES)).unwrap();
    assert!(commits(&mut scope.clone()));
    for role in [Keyed(MAX_BRANCHES), Step] {
        assert_eq!(call(&mut scope, role), Err(CallRejection::TooManyBranches));
    }
    assert!(!commits(&mut scope));
}

#[test]
fn callee_can_make_more_lookups_than_fit_in_its_votes() {
    for has_parallel_write in [false, true] {
        let mut scope = initiator();
        let mut cart = send(&mut scope);
        for key in 0..2 * MAX_BRANCHES {
            call(&mut cart.scope, KeyedRead(key)).unwrap();
        }
        call(&mut cart.scope, Keyed(0)).unwrap();
        if has_parallel_write {
            call(&mut scope, Keyed(99)).unwrap();
        }
        respond(&mut scope, cart);
        assert_eq!(commits(&mut scope), !has_parallel_write);
    }
}

#[test]
fn key_precedes_the_first_branch_and_never_changes() {
    let mut scope = initiator();
    work(&mut scope, Write).unwrap();
    assert_eq!(scope.set_key("1"), Err(CallRejection::LateDeclaration));
    let mut scope = initiator();
    work(&mut scope, Keyed(1)).unwrap();
    assert_eq!(scope.set_key("1"), Ok(()));
    assert_eq!(scope.set_key("2"), Err(CallRejection::LateDeclaration));
}

#[test]
fn digest_is_fnv_1a() {
    assert_eq!(KeyDigest::of("foobar").0.get(), 0x8594_4171_f739_67e8);
}
