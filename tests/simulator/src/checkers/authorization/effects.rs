//! Checks that forbidden requests leave no trace in a leader, by comparing a copy that receives them with one
//! that does not. This covers what the log and the responses show late or never, such as a forged `Proved`.

use crate::checkers::{CheckKind, require};
use std::hash::{DefaultHasher, Hasher as _};
use synod_coordinator_core::effects::{Notice, OutgoingResponse};
use synod_coordinator_core::replica::{Replica, ReplicaInput};
use synod_coordinator_core::time::Now;
use synod_proto::auth::Principal;
use synod_proto::ids::{RequestId, SessionId};
use synod_proto::session::SessionRequest;

/// Checks the `forbidden` requests of a new session, which first sends the `permitted` ones.
pub fn check_no_effect(
    leader: &Replica,
    now: Now,
    (session, principal): (SessionId, &Principal),
    permitted: &[SessionRequest],
    forbidden: &[SessionRequest],
) -> CheckKind {
    let result_of = |requests: &[SessionRequest]| {
        let input = |principal: &Principal, request: &SessionRequest| ReplicaInput::Request {
            session,
            principal: principal.clone(),
            request: request.clone(),
        };
        let requests = permitted.iter().chain(requests);
        let mut inputs: Vec<_> = requests.map(|request| input(principal, request)).collect();
        // A denial may wait for a quorum round. A read makes both copies want one, and closing the session
        // discards whatever waits.
        let read = SessionRequest::ListInDoubt {
            request: RequestId(0),
            after: None,
            max_count: 1,
        };
        inputs.extend([
            input(&Principal::Insecure, &read),
            ReplicaInput::SessionClosed(session),
        ]);
        step_copy(leader, now, session, inputs)
    };
    let (with, without) = (result_of(forbidden), result_of(&[]));
    require(with == without, || {
        format!(
            "forbidden requests had an effect on the leader; {principal:?} sent {forbidden:?}, with the result {with:?} instead of {without:?}"
        )
    })
}

/// Returns the hash of the resulting state, the responses to other sessions, and the notices other than denials.
fn step_copy(
    leader: &Replica,
    now: Now,
    session: SessionId,
    inputs: Vec<ReplicaInput>,
) -> (u64, Vec<OutgoingResponse>, Vec<Notice>) {
    let mut copy = leader.clone();
    let mut effects = copy.step_many(now, inputs);
    let (mut responses, mut notices) = (effects.take_responses(), effects.take_notices());
    responses.retain(|sent| sent.session != session);
    notices.retain(|notice| !matches!(notice, Notice::Denied { .. }));
    let mut state = DefaultHasher::new();
    copy.hash_log_state(&mut state);
    (state.finish(), responses, notices)
}
