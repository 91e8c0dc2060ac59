//! Tests of a session that is denied, as a whole or for one database or request.

use super::*;
use crate::store::BranchContext;

const OTHER: ResourceId = ResourceId([3; 16]);

fn denial() -> Rejection {
    let text = "denied".to_string();
    Rejection::Denied { text }
}

fn denied(connection: u64, request: u64) -> SessionInput {
    let (request, rejection) = (RequestId(request), denial());
    received(connection, SessionResponse::Rejected { request, rejection })
}

/// T20: the owner of one of two databases changes, and is later changed back.
#[test] // Covers T20.
fn denied_database_keeps_its_branches_and_does_not_affect_others() {
    let mut session = serving();
    let offer = |request, resources: &[ResourceId]| offer(request, Some(CLUSTER_ID), resources);
    let accept = |connection, request| received(connection, attached(request, CLUSTER_ID, 0));
    session.step(at(1), attach(OTHER));
    session.step(at(1), accept(1, 2));
    let (resource, branches) = (OTHER, Some(vec![]));
    session.step(at(1), SessionInput::Listed { resource, branches });
    let context = BranchContext {
        branch: branch(1),
        cluster_id: CLUSTER_ID,
        deadline: at(1_000).wall,
    };
    session.step(at(1), SessionInput::Prepared { resource, context });

    lose(&mut session, at(2), 1);
    run_until(&mut session, 20);
    assert_eq!(session.step(at(20), opened(2)), [offer(3, &[RESOURCE, OTHER])]);
    assert_eq!(session.step(at(20), denied(2, 3)), [offer(4, &[])]);
    assert_eq!(
        session.step(at(20), accept(2, 4))[..3],
        [
            SessionEffect::Ready(CLUSTER_ID),
            offer(5, &[RESOURCE]),
            offer(6, &[OTHER])
        ]
    );
    assert_eq!(session.step(at(20), accept(2, 5)), []);
    let rejection = denial();
    assert_eq!(
        session.step(at(20), denied(2, 6)),
        [SessionEffect::AttachmentRejected { resource, rejection }]
    );
    assert!(session.is_ready() && session.is_attached(RESOURCE) && !session.is_attached(OTHER));
    assert_eq!(session.rejection(OTHER), Some(&denial()));

    // Long after its deadline, the branch has only inquired.
    let mut effects = effects_until(&mut session, 30_000);
    effects.retain(|effect| !matches!(effect, SessionEffect::Send(SessionRequest::Inquire { .. })));
    assert_eq!(effects, [offer(7, &[OTHER])]);
    assert_eq!(
        session.step(at(30_000), accept(2, 7)),
        [SessionEffect::Attached { resource }]
    );
    let (branch, outcome) = (branch(1), Outcome::Committed);
    assert_eq!(
        session.step(at(30_000), received(2, deliver_to(OTHER, branch, outcome))),
        [SessionEffect::Finish {
            branch,
            resource,
            outcome,
        }]
    );
}

/// T7: a denial says nothing about an earlier send, which may have been decided.
#[test] // Covers T7.
fn denied_commit_is_in_doubt_after_an_earlier_send() {
    let mut session = serving();
    submit(&mut session, at(1), 7, decide(1));
    let failed = |error| reply(7, CallerReply::Failed(error));
    assert_eq!(
        session.clone().step(at(2), denied(1, 2)),
        [failed(RequestError::Rejected(denial()))]
    );

    lose(&mut session, at(2), 1);
    run_until(&mut session, 20);
    open_and_attach(&mut session, at(20), 2);
    assert_eq!(session.step(at(21), denied(2, 2)), []);
    let last_status = "the request was denied when it was sent again: denied".to_string();
    let mut effects = effects_until(&mut session, 10_001);
    effects.retain(|effect| matches!(effect, SessionEffect::Reply { .. }));
    assert_eq!(effects, [failed(RequestError::NoResponse { last_status })]);
}

#[test]
fn denial_is_retried_slowly_and_stays_in_the_status() {
    let mut session = session();
    let mut fail_next = |connection, is_denied| {
        let monotonic = session.next_timeout().unwrap();
        let now = Now { monotonic, ..at(0) };
        session.step(now, SessionInput::Tick);
        let (connection, reason) = (ConnectionId(connection), |text: &str| text.to_string());
        let input = match is_denied {
            true => SessionInput::Denied {
                connection,
                reason: reason("no role"),
            },
            false => SessionInput::Lost {
                connection,
                reason: reason("refused"),
            },
        };
        session.step(now, input);
        let delay = session.next_timeout().unwrap().duration_since(monotonic);
        (session.last_status().to_string(), delay)
    };
    assert_eq!(fail_next(1, true).0, "http://a:1: no role");
    assert_eq!(fail_next(2, false).0, "http://a:1: no role; http://b:1: refused");
    assert_eq!(fail_next(3, false).0, "http://a:1: no role; http://c:1: refused");
    assert_eq!(fail_next(4, false).0, "http://a:1: refused");
    let delays: Vec<_> = (5..12).map(|connection| fail_next(connection, true).1).collect();
    assert!((500..=1_000).contains(&delays[6].as_millis()), "{delays:?}");
}
