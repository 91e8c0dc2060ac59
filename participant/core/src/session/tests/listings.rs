//! Tests of the listings that one process runs for all, and of detaching a database.

use super::*;
use crate::store::{BranchContext, InDoubtBranch};

fn prepared_until(deadline_ms: u64) -> InDoubtBranch {
    let context = BranchContext {
        branch: branch(1),
        cluster_id: CLUSTER_ID,
        deadline: at(deadline_ms).wall,
    };
    InDoubtBranch {
        context,
        prepared_at: None,
    }
}

fn listed(branch: InDoubtBranch) -> SessionInput {
    SessionInput::Listed {
        resource: RESOURCE,
        branches: Some(vec![branch]),
    }
}

#[test]
fn process_lists_for_others_only_with_a_leader_and_far_from_every_deadline() {
    let (mut session, until) = (serving(), at(5_000).wall);
    assert!(session.may_list_for_others(RESOURCE, &[prepared_until(5_001)], until));
    assert!(!session.may_list_for_others(RESOURCE, &[prepared_until(5_000)], until));
    lose(&mut session, at(1), 1);
    run_until(&mut session, 10_000);
    assert!(!session.may_list_for_others(RESOURCE, &[], until));
}

#[test]
fn overdue_branch_of_another_process_inquires_at_once_and_is_listed_until_it_is_gone() {
    let mut session = serving();
    session.step(at(2_000), SessionInput::Tick);
    let effects = session.step(at(2_001), listed(prepared_until(2_000)));
    assert!(
        matches!(effects[..], [SessionEffect::Send(SessionRequest::Inquire { .. })]),
        "{effects:?}"
    );
    let listing = SessionEffect::List {
        resource: RESOURCE,
        is_routine: false,
    };
    assert!(session.step(at(4_001), SessionInput::Tick).contains(&listing));
}

#[test]
fn detached_database_is_neither_listed_nor_offered_on_the_next_stream() {
    let mut session = serving();
    session.step(at(1), listed(prepared_until(30_000)));
    assert_eq!(
        session.step(at(2), SessionInput::Detach { resource: RESOURCE }),
        [disconnect(1), lost("http://a:1", "a database was detached")]
    );
    assert_eq!(session.unfinished(at(2).wall), []);
    assert_eq!(
        session.step(at(100), SessionInput::Tick),
        [connect(2, "http://b:1")]
    );
    assert_eq!(
        session.step(at(101), opened(2)),
        [offer(2, Some(CLUSTER_ID), &[])]
    );
}
