//! Unit tests of the session. Each performs one step and compares the whole output.

use super::*;
use alloc::string::ToString;
use alloc::vec;
use bytes::Bytes;
use core::time::Duration;
use synod_proto::history::EncodedReport;
use synod_proto::ids::{CallId, ExecutionId, ReplicaId};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{AbortCause, AbortKind, Decision, Outcome, Rejection};

mod branches;
mod denials;
mod failover;
mod inspection;
mod listings;
mod lost_initiator;
mod random;
mod reports;
mod requests;
mod waits;

pub(super) const CLUSTER_ID: ClusterId = ClusterId([1; 16]);
pub(super) const RESOURCE: ResourceId = ResourceId([2; 16]);
pub(super) const WALL_AT_START: u64 = 1_000_000;
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the time `ms` after the start, on both clocks.
pub(super) fn at(ms: u64) -> Now {
    Now {
        monotonic: Timestamp(ms * 1000),
        wall: UnixMillis(WALL_AT_START + ms),
    }
}

pub(super) fn gtid(number: u8) -> Gtid {
    Gtid::new(UnixMillis(WALL_AT_START + u64::from(number)), [number; 10])
}

pub(super) fn branch(number: u8) -> BranchId {
    BranchId {
        gtid: gtid(number),
        call: CallId(u64::from(number)),
        execution: ExecutionId(100),
    }
}

pub(super) const INSTANCE: InstanceId = InstanceId([4; 16]);

pub(super) fn addresses() -> Vec<String> {
    vec![
        "http://a:1".to_string(),
        "http://b:1".to_string(),
        "http://c:1".to_string(),
    ]
}

/// Returns a session that sends no pings; `failover.rs` covers those.
pub(super) fn session() -> Session {
    let config = SessionConfig {
        ping_interval: None,
        ..SessionConfig::new(addresses())
    };
    Session::new(config, INSTANCE, 42)
}

pub(super) fn received(connection: u64, response: SessionResponse) -> SessionInput {
    SessionInput::Received {
        connection: ConnectionId(connection),
        response,
        leader: None,
    }
}

pub(super) fn opened(connection: u64) -> SessionInput {
    SessionInput::Opened {
        connection: ConnectionId(connection),
    }
}

pub(super) fn attach(resource: ResourceId) -> SessionInput {
    SessionInput::Attach {
        resource: resource.into(),
        restore_count: 0,
        server: None,
    }
}

pub(super) fn attached(request: u64, cluster_id: ClusterId, restore_count: u32) -> SessionResponse {
    SessionResponse::Attached {
        request: RequestId(request),
        cluster_id,
        restore_count,
        lost_up_to: None,
        witnesses: Vec::new(),
    }
}

pub(super) fn deliver_to(resource: ResourceId, branch: BranchId, outcome: Outcome) -> SessionResponse {
    SessionResponse::Deliver {
        branch,
        resource,
        outcome,
    }
}

pub(super) fn redirect(connection: u64, request: u64, leader: Option<&str>) -> SessionInput {
    let rejection = Rejection::NotLeader {
        leader: leader.map(|_| ReplicaId(2)),
    };
    let response = SessionResponse::Rejected {
        request: RequestId(request),
        rejection,
    };
    SessionInput::Received {
        connection: ConnectionId(connection),
        response,
        leader: leader.map(str::to_string),
    }
}

pub(super) fn lost(address: &str, reason: &str) -> SessionEffect {
    SessionEffect::Notice(SessionNotice::Lost {
        address: address.to_string(),
        reason: reason.to_string(),
    })
}

pub(super) fn disconnect(connection: u64) -> SessionEffect {
    SessionEffect::Disconnect {
        connection: ConnectionId(connection),
    }
}

/// Returns the effect that offers these databases to the coordinator.
pub(super) fn offer(request: u64, cluster_id: Option<ClusterId>, resources: &[ResourceId]) -> SessionEffect {
    SessionEffect::Send(SessionRequest::Attach {
        request: RequestId(request),
        cluster_id,
        resources: resources.iter().map(|resource| (*resource).into()).collect(),
        instance: Some(INSTANCE),
        for_recovery: false,
    })
}

pub(super) fn connect(connection: u64, address: &str) -> SessionEffect {
    SessionEffect::Connect {
        connection: ConnectionId(connection),
        address: address.to_string(),
    }
}

/// Opens and attaches a connection that the session has requested. Returns the remaining effects.
pub(super) fn open_and_attach(session: &mut Session, now: Now, connection: u64) -> Vec<SessionEffect> {
    let mut effects = attach_with(session, now, connection, 0);
    assert_eq!(effects.remove(0), SessionEffect::Ready(CLUSTER_ID));
    effects
}

/// Opens and attaches a connection to a cluster that was restored `restore_count` times.
fn attach_with(session: &mut Session, now: Now, connection: u64, restore_count: u32) -> Vec<SessionEffect> {
    let effects = session.step(now, opened(connection));
    let [SessionEffect::Send(SessionRequest::Attach { request, .. })] = effects[..] else {
        panic!("{effects:?}")
    };
    let response = attached(request.0, CLUSTER_ID, restore_count);
    session.step(now, received(connection, response))
}

/// Returns a session that is attached to the first address on connection 1 and serves [`RESOURCE`], which has
/// no prepared branches.
pub(super) fn serving() -> Session {
    let mut session = session();
    session.step(at(0), attach(RESOURCE));
    let (resource, branches) = (RESOURCE, Some(vec![]));
    session.step(at(0), SessionInput::Listed { resource, branches });
    open_and_attach(&mut session, at(0), 1);
    session
}

/// Steps the session through every timeout up to `until_ms`, completing listings as empty. Returns all other
/// effects.
pub(super) fn run_until(session: &mut Session, until_ms: u64) -> Vec<(u64, SessionEffect)> {
    let mut seen = Vec::new();
    while let Some(next) = session.next_timeout().filter(|next| next.0 <= until_ms * 1000) {
        let now = Now {
            monotonic: next,
            wall: UnixMillis(WALL_AT_START + next.0 / 1000),
        };
        for effect in session.step(now, SessionInput::Tick) {
            if let SessionEffect::List { resource, .. } = effect {
                let branches = Some(vec![]);
                let effects = session.step(now, SessionInput::Listed { resource, branches });
                let is_warning = |effects: &SessionEffect| {
                    matches!(effects, SessionEffect::Notice(SessionNotice::LongInDoubt { .. }))
                };
                assert!(effects.iter().all(is_warning), "{effects:?}");
            } else {
                seen.push((next.0 / 1000, effect));
            }
        }
    }
    seen
}

/// Like `run_until`, but without timestamps.
pub(super) fn effects_until(session: &mut Session, until_ms: u64) -> Vec<SessionEffect> {
    let seen = run_until(session, until_ms).into_iter();
    seen.map(|(_, effect)| effect).collect()
}

pub(super) fn lose(session: &mut Session, now: Now, connection: u64) -> Vec<SessionEffect> {
    let (connection, reason) = (ConnectionId(connection), "broken".to_string());
    session.step(now, SessionInput::Lost { connection, reason })
}

// ---- the connection ----

#[test]
fn session_connects_attaches_and_learns_the_cluster_id() {
    let mut session = session();
    assert_eq!(session.next_timeout(), Some(Timestamp(0)));
    assert_eq!(
        session.step(at(0), SessionInput::Tick),
        vec![connect(1, "http://a:1")]
    );
    assert_eq!(session.step(at(1), opened(1)), vec![offer(1, None, &[])]);
    let effects = session.step(at(2), received(1, attached(1, CLUSTER_ID, 0)));
    assert_eq!(effects, vec![SessionEffect::Ready(CLUSTER_ID)]);
    assert_eq!(session.cluster_id(), Some(CLUSTER_ID));
    assert_eq!(session.next_timeout(), None);
}

/// T11: if a database reports its cluster id before the session connects, the session accepts no other
/// coordinator.
#[test]
fn database_binding_determines_the_cluster_id() {
    let mut session = session();
    assert_eq!(session.bind(CLUSTER_ID), CLUSTER_ID);
    assert_eq!(session.bind(ClusterId([9; 16])), CLUSTER_ID);
    session.step(at(0), SessionInput::Tick);
    assert_eq!(
        session.step(at(1), opened(1)),
        vec![offer(1, Some(CLUSTER_ID), &[])]
    );
    let rejected = SessionResponse::Rejected {
        request: RequestId(1),
        rejection: Rejection::ForeignClusterId {
            expected: ClusterId([9; 16]),
        },
    };
    let foreign = SessionNotice::ForeignCoordinator {
        address: "http://a:1".to_string(),
        expected: CLUSTER_ID,
        found: ClusterId([9; 16]),
    };
    let effects = session.step(at(2), received(1, rejected));
    assert!(effects.contains(&SessionEffect::Notice(foreign)));
}

/// A follower returns the leader's address, and the session connects to it immediately.
#[test]
fn redirect_is_followed_immediately() {
    let mut session = session();
    session.step(at(0), SessionInput::Tick);
    session.step(at(1), opened(1));
    assert_eq!(
        session.step(at(2), redirect(1, 1, Some("d:9"))),
        vec![
            disconnect(1),
            lost("http://a:1", "the replica is not the leader"),
            connect(2, "http://d:9"),
        ]
    );
}

/// B19: if replicas know no leader or redirect in a loop, they are tried in turn with growing backoff.
#[test]
fn redirect_loops_back_off() {
    let mut session = session();
    session.step(at(0), SessionInput::Tick);
    let mut immediate_count = 0;
    for connection in 1..=4 {
        let now = at(connection);
        session.step(now, opened(connection));
        let address = if connection % 2 == 0 { "x:1" } else { "y:1" };
        let effects = session.step(now, redirect(connection, connection, Some(address)));
        immediate_count += usize::from(matches!(effects.last(), Some(SessionEffect::Connect { .. })));
    }
    assert_eq!(immediate_count, 3);

    // Without a hint, addresses are tried in turn and the backoff grows to its cap.
    let mut session = self::session();
    let mut tried = Vec::new();
    let mut delays = Vec::new();
    let mut now = Timestamp(0);
    for attempt in 1..=12u64 {
        let step_at = Now {
            monotonic: now,
            wall: UnixMillis(0),
        };
        let effects = session.step(step_at, SessionInput::Tick);
        let [SessionEffect::Connect { address, .. }] = &effects[..] else {
            panic!("{effects:?}")
        };
        tried.push(address.clone());
        lose(&mut session, step_at, attempt);
        let next = session.next_timeout().unwrap();
        delays.push(next.duration_since(now));
        now = next;
    }
    assert_eq!(tried[..4], [&addresses()[..], &addresses()[..1]].concat());
    let cap = SessionConfig::new(vec![]).max_connect_backoff;
    assert!(delays[0] <= Duration::from_millis(10), "{delays:?}");
    assert!(
        delays[8..].iter().all(|delay| *delay >= cap / 2 && *delay <= cap),
        "{delays:?}"
    );
}

/// T11: the session disconnects from another coordinator's replica at a known address and ignores its
/// deliveries.
#[test]
fn a_foreign_coordinator_is_rejected() {
    let mut session = serving();
    lose(&mut session, at(10), 1);
    let connecting = effects_until(&mut session, 30);
    assert_eq!(connecting.last(), Some(&connect(2, "http://b:1")));
    session.step(at(30), opened(2));
    let deliver = deliver_to(RESOURCE, branch(1), Outcome::Committed);
    assert_eq!(
        session.step(at(30), received(2, deliver)),
        vec![SessionEffect::Ignored(SessionIgnoreReason::StaleConnection)]
    );

    let other = ClusterId([9; 16]);
    assert_eq!(
        session.step(at(31), received(2, attached(2, other, 0))),
        vec![
            SessionEffect::Notice(SessionNotice::ForeignCoordinator {
                address: "http://b:1".to_string(),
                expected: CLUSTER_ID,
                found: other
            }),
            disconnect(2),
            lost(
                "http://b:1",
                &alloc::format!("the replica belongs to coordinator {other}")
            ),
        ]
    );
    assert_eq!(session.cluster_id(), Some(CLUSTER_ID));
}

/// Drops the stream, then reconnects to a cluster that was restored `restore_count` times.
fn reconnect_to(
    session: &mut Session,
    connection: u64,
    at_ms: u64,
    restore_count: u32,
) -> Vec<SessionEffect> {
    lose(session, at(at_ms), connection - 1);
    run_until(session, at_ms + 500);
    attach_with(session, at(at_ms + 500), connection, restore_count)
}

fn is_rejected(effects: &[SessionEffect], connection: u64) -> bool {
    effects.contains(&disconnect(connection)) && !effects.contains(&SessionEffect::Ready(CLUSTER_ID))
}

/// A lost cluster reappears alongside the one restored from its backup. A session that knows of the restore
/// rejects the old cluster, and every database records the restore before the session accepts anything else.
#[test]
fn a_cluster_from_before_a_restore_is_rejected() {
    let mut session = serving();
    let note = SessionEffect::RecordRestore {
        resource: RESOURCE,
        restore_count: 1,
    };
    assert_eq!(reconnect_to(&mut session, 2, 1_000, 1), vec![note]);
    let deliver = deliver_to(RESOURCE, branch(1), Outcome::Committed);
    let early = session.step(at(1_501), received(2, deliver));
    assert_eq!(
        early,
        vec![SessionEffect::Ignored(SessionIgnoreReason::StaleConnection)]
    );
    let noted = SessionInput::RestoreRecorded {
        resource: RESOURCE,
        restore_count: 1,
    };
    assert_eq!(
        session.step(at(1_502), noted)[0],
        SessionEffect::Ready(CLUSTER_ID)
    );
    assert!(is_rejected(&reconnect_to(&mut session, 3, 3_000, 0), 3));
    assert_eq!(
        reconnect_to(&mut session, 4, 5_000, 1)[0],
        SessionEffect::Ready(CLUSTER_ID),
        "the restore is recorded only once"
    );
}

/// If a database does not record the restore in time, the session retries on the next stream.
#[test]
fn session_waits_until_a_restore_is_recorded() {
    let mut session = serving();
    assert_eq!(reconnect_to(&mut session, 2, 1_000, 1).len(), 1);
    let later = effects_until(&mut session, 5_000);
    let is_connect = |effect: &SessionEffect| matches!(effect, SessionEffect::Connect { .. });
    assert!(later.iter().any(is_connect), "{later:?}");
    assert!(session.connection.serving().is_none());
}

/// A restarted service has forgotten the restore, but its database has not.
#[test]
fn restore_count_survives_a_service_restart() {
    let attach = SessionInput::Attach {
        resource: RESOURCE.into(),
        restore_count: 1,
        server: None,
    };
    let mut early = session();
    early.step(at(0), attach.clone());
    early.step(at(0), SessionInput::Tick);
    assert!(is_rejected(&reconnect_to(&mut early, 2, 1_000, 0), 2));

    // This service connects to the old cluster before it attaches the database.
    let mut late = session();
    late.step(at(0), SessionInput::Tick);
    open_and_attach(&mut late, at(0), 1);
    assert!(is_rejected(&late.step(at(1), attach), 1));
    assert!(is_rejected(&reconnect_to(&mut late, 2, 1_000, 0), 2));
    assert_eq!(
        reconnect_to(&mut late, 3, 3_000, 1)[0],
        SessionEffect::Ready(CLUSTER_ID)
    );
}

/// The replicas have moved, and the configuration still has their old addresses.
#[test]
fn moved_replicas_are_found_through_discovered_addresses() {
    let mut session = serving();
    let addresses = ["a:1", "d:1"].map(str::to_string).to_vec();
    session.step(at(1), SessionInput::AddressesUpdated(addresses));
    lose(&mut session, at(2), 1);
    let later = effects_until(&mut session, 20_000);
    let called = later.iter().filter_map(|effect| match effect {
        SessionEffect::Connect { address, .. } => Some(&address[..]),
        _ => None,
    });
    assert_eq!(
        called.collect::<BTreeSet<_>>(),
        ["http://a:1", "http://b:1", "http://c:1", "http://d:1"].into()
    );
}

#[test]
fn every_database_is_attached_again_on_every_stream() {
    let mut session = serving();
    let second = ResourceId([3; 16]);
    let offered = offer(2, Some(CLUSTER_ID), &[second]);
    assert_eq!(
        session.step(at(5), attach(second)),
        vec![
            SessionEffect::List {
                resource: second,
                is_routine: false
            },
            offered
        ]
    );
    let effects = SessionEffect::Attached { resource: second };
    let response = received(1, attached(2, CLUSTER_ID, 0));
    assert_eq!(session.step(at(6), response), vec![effects.clone()]);
    assert_eq!(
        session.step(at(6), attach(second)),
        vec![
            SessionEffect::Ignored(SessionIgnoreReason::DuplicateResource),
            effects
        ]
    );

    lose(&mut session, at(10), 1);
    run_until(&mut session, 30);
    let offered = offer(3, Some(CLUSTER_ID), &[RESOURCE, second]);
    assert_eq!(session.step(at(30), opened(2)), vec![offered]);
}

#[test]
fn attach_timeout_closes_the_connection() {
    let mut session = session();
    session.step(at(0), SessionInput::Tick);
    session.step(at(1), opened(1));
    assert_eq!(run_until(&mut session, 1_999), vec![]);
    let reason = "timed out attaching the session to the replica";
    assert_eq!(
        effects_until(&mut session, 2_000),
        vec![disconnect(1), lost("http://a:1", reason)]
    );
}

#[test] // Covers L11.
fn attach_timeout_grows_up_to_a_cap_and_decays() {
    let mut session = session();
    let (mut connection, mut connected_at, mut timeouts_s) = (0, 0, Vec::new());
    for (at_ms, effect) in run_until(&mut session, 30_000) {
        match effect {
            SessionEffect::Connect { connection: id, .. } => (connection, connected_at) = (id.0, at_ms),
            SessionEffect::Disconnect { .. } => timeouts_s.push((at_ms - connected_at) / 1_000),
            SessionEffect::Notice(SessionNotice::Outage(_)) => assert!(at_ms < 7_000, "{at_ms}"),
            _ => {}
        }
    }
    assert_eq!(timeouts_s, [2, 2, 4, 8, 8]);
    open_and_attach(&mut session, at(30_000), connection);
    let factors = [30_000, 90_000, 150_000].map(|ms| session.timeout_factor(at(ms)));
    assert_eq!(factors, [4, 2, 1]);
}

pub(super) fn aborted() -> Decision {
    Decision::Aborted(AbortCause::new(AbortKind::Requested, "no"))
}

pub(super) fn decide(number: u8) -> CallerRequest {
    CallerRequest::Decide {
        gtid: gtid(number),
        command: Bytes::from(vec![number]),
        hints: RoutingHints::NONE,
        report: EncodedReport::NONE,
    }
}

pub(super) fn submit(
    session: &mut Session,
    now: Now,
    ticket: u64,
    body: CallerRequest,
) -> Vec<SessionEffect> {
    let input = SessionInput::Request {
        ticket: RequestTicket(ticket),
        body,
        timeout: TIMEOUT,
    };
    session.step(now, input)
}

pub(super) fn reply(ticket: u64, reply: CallerReply) -> SessionEffect {
    SessionEffect::Reply {
        ticket: RequestTicket(ticket),
        reply,
    }
}

/// B20: a database that the coordinator rejects does not affect others, and is offered again separately.
#[test]
fn rejected_database_does_not_block_others() {
    let mut session = serving();
    let second = ResourceId([3; 16]);
    session.step(at(5), attach(second));
    let rejection = Rejection::Overloaded {
        what: "attached databases".to_string(),
    };
    let rejected = SessionResponse::Rejected {
        request: RequestId(2),
        rejection: rejection.clone(),
    };
    let effects = SessionEffect::AttachmentRejected {
        resource: second,
        rejection,
    };
    assert_eq!(session.step(at(6), received(1, rejected)), vec![effects]);

    let offer = |request, resource| offer(request, Some(CLUSTER_ID), &[resource]);
    let (resource, branches) = (second, Some(vec![]));
    session.step(at(6), SessionInput::Listed { resource, branches });
    assert_eq!(effects_until(&mut session, 6_000)[0], offer(3, second));

    lose(&mut session, at(6_001), 1);
    run_until(&mut session, 6_020);
    assert_eq!(session.step(at(6_020), opened(2)), vec![offer(4, RESOURCE)]);
    assert_eq!(
        session.step(at(6_021), received(2, attached(4, CLUSTER_ID, 0))),
        vec![SessionEffect::Ready(CLUSTER_ID), offer(5, second)]
    );
}
