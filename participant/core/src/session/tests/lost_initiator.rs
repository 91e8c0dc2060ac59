//! Tests of the session's reaction to a lost initiator (T17).

use super::*;
use crate::store::{BranchContext, InDoubtBranch};

const DEADLINE: UnixMillis = UnixMillis(WALL_AT_START + 300_000);

fn context(number: u8) -> BranchContext {
    BranchContext {
        branch: branch(number),
        cluster_id: CLUSTER_ID,
        deadline: DEADLINE,
    }
}

/// Reports the initiator of this transaction as lost. Every transaction in these tests has its own.
fn initiator_lost(number: u8, resources: &[ResourceId]) -> SessionInput {
    let response = SessionResponse::InitiatorLost {
        initiator: gtid(number).initiator(),
        resources: resources.to_vec(),
    };
    received(1, response)
}

fn inquiry(number: u8) -> SessionEffect {
    SessionEffect::Send(SessionRequest::Inquire {
        branch: branch(number),
        resource: RESOURCE,
        cluster_id: CLUSTER_ID,
        deadline: DEADLINE,
    })
}

#[test] // Covers T17.
fn prepared_branches_of_a_lost_initiator_inquire_and_unprepared_ones_are_cancelled() {
    let mut session = serving();
    for number in 1..=4 {
        let branch = branch(number);
        session.step(at(10), SessionInput::Started { branch });
    }
    for number in [1, 2] {
        let prepared = SessionInput::Prepared {
            resource: RESOURCE,
            context: context(number),
        };
        session.step(at(10), prepared);
    }
    assert_eq!(session.step(at(11), initiator_lost(1, &[])), [inquiry(1)]);
    let cancel = SessionEffect::Cancel { branch: branch(3) };
    assert_eq!(session.step(at(11), initiator_lost(3, &[])), [cancel]);
}

#[test] // Covers T17.
fn branches_that_a_lost_initiator_left_in_a_shared_database_inquire_at_once() {
    let mut session = serving();
    assert_eq!(
        session.step(at(10), initiator_lost(1, &[RESOURCE])),
        [SessionEffect::List {
            resource: RESOURCE,
            is_routine: false
        }]
    );
    let branches = [1, 2].map(|number| InDoubtBranch {
        context: context(number),
        prepared_at: None,
    });
    let listed = SessionInput::Listed {
        resource: RESOURCE,
        branches: Some(branches.to_vec()),
    };
    assert_eq!(session.step(at(11), listed), [inquiry(1)]);
}

#[test] // Covers T17.
fn listing_for_a_lost_initiator_is_never_left_to_another_process() {
    let mut session = serving();
    let list = |is_routine| {
        [SessionEffect::List {
            resource: RESOURCE,
            is_routine,
        }]
    };
    let skipped = || SessionInput::ListingSkipped { resource: RESOURCE };
    assert_eq!(session.step(at(2_000), SessionInput::Tick), list(true));
    assert_eq!(session.step(at(2_001), skipped()), []);
    assert_eq!(session.step(at(4_001), SessionInput::Tick), list(true));
    assert_eq!(session.step(at(4_002), initiator_lost(1, &[RESOURCE])), []);
    assert_eq!(session.step(at(4_003), skipped()), list(false));
}
