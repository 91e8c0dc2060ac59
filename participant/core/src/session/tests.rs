//! The session: set up, one step, compare the whole output.

use super::*;
use alloc::string::ToString;
use alloc::vec;
use bytes::Bytes;
use core::time::Duration;
use synod_proto::ids::{CallId, ExecutionId, ReplicaId};
use synod_proto::session::{AbortCause, AbortKind, Decision, Outcome, Refusal};

mod branches;
mod questions;
mod random;

pub(super) const LINEAGE: Lineage = Lineage([1; 16]);
pub(super) const RESOURCE: ResourceId = ResourceId([2; 16]);
pub(super) const WALL_AT_START: u64 = 1_000_000;
pub(super) const PATIENCE: Duration = Duration::from_secs(10);

/// `ms` after the start, on both clocks.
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

pub(super) fn addresses() -> Vec<String> {
    vec![
        "http://a:1".to_string(),
        "http://b:1".to_string(),
        "http://c:1".to_string(),
    ]
}

pub(super) fn session() -> Session {
    Session::new(Config::new(addresses()), 42)
}

pub(super) fn received(connection: u64, response: Response) -> Input {
    Input::Received {
        connection: ConnectionId(connection),
        response,
        leader: None,
    }
}

pub(super) fn opened(connection: u64) -> Input {
    Input::Opened {
        connection: ConnectionId(connection),
    }
}

pub(super) fn attach(resource: ResourceId) -> Input {
    Input::Attach {
        resource: resource.into(),
        restore_count: 0,
    }
}

pub(super) fn attached(request: u64, lineage: Lineage, restore_count: u32) -> Response {
    Response::Attached {
        request: RequestId(request),
        lineage,
        restore_count,
    }
}

pub(super) fn deliver_to(resource: ResourceId, branch: BranchId, outcome: Outcome, proof: u64) -> Response {
    Response::Deliver {
        branch,
        resource,
        outcome,
        proof,
    }
}

pub(super) fn redirect(connection: u64, request: u64, leader: Option<&str>) -> Input {
    let refusal = Refusal::NotLeader {
        leader: leader.map(|_| ReplicaId(2)),
    };
    let response = Response::Refused {
        request: RequestId(request),
        refusal,
    };
    Input::Received {
        connection: ConnectionId(connection),
        response,
        leader: leader.map(str::to_string),
    }
}

pub(super) fn lost(address: &str, reason: &str) -> Effect {
    Effect::Notice(Notice::Lost {
        address: address.to_string(),
        reason: reason.to_string(),
    })
}

pub(super) fn disconnect(connection: u64) -> Effect {
    Effect::Disconnect {
        connection: ConnectionId(connection),
    }
}

/// Offers these databases to the coordinator.
pub(super) fn offer(request: u64, lineage: Option<Lineage>, resources: &[ResourceId]) -> Effect {
    Effect::Send(Request::Attach {
        request: RequestId(request),
        lineage,
        resources: resources.iter().map(|resource| (*resource).into()).collect(),
    })
}

pub(super) fn connect(connection: u64, address: &str) -> Effect {
    Effect::Connect {
        connection: ConnectionId(connection),
        address: address.to_string(),
    }
}

/// Opens and attaches this connection, which the session has asked for. Returns the other effects.
pub(super) fn open_and_attach(session: &mut Session, now: Now, connection: u64) -> Vec<Effect> {
    let mut effects = attach_with(session, now, connection, 0);
    assert_eq!(effects.remove(0), Effect::Ready(LINEAGE));
    effects
}

/// The same, with a cluster that was restored `restore_count` times.
fn attach_with(session: &mut Session, now: Now, connection: u64, restore_count: u32) -> Vec<Effect> {
    let effects = session.step(now, opened(connection));
    let [Effect::Send(Request::Attach { request, .. })] = effects[..] else {
        panic!("{effects:?}")
    };
    let answer = attached(request.0, LINEAGE, restore_count);
    session.step(now, received(connection, answer))
}

/// A session that is attached with the first address on connection 1, and serves [`RESOURCE`], which lists nothing.
pub(super) fn serving() -> Session {
    let mut session = session();
    session.step(at(0), attach(RESOURCE));
    let (resource, branches) = (RESOURCE, Some(vec![]));
    session.step(at(0), Input::Listed { resource, branches });
    open_and_attach(&mut session, at(0), 1);
    session
}

/// Steps the session at every timeout up to `until_ms`, answering listings with nothing; returns everything else.
pub(super) fn run_until(session: &mut Session, until_ms: u64) -> Vec<(u64, Effect)> {
    let mut seen = Vec::new();
    while let Some(next) = session.next_timeout().filter(|next| next.0 <= until_ms * 1000) {
        let now = Now {
            monotonic: next,
            wall: UnixMillis(WALL_AT_START + next.0 / 1000),
        };
        for effect in session.step(now, Input::Tick) {
            if let Effect::List { resource } = effect {
                let branches = Some(vec![]);
                let told = session.step(now, Input::Listed { resource, branches });
                let is_for_people =
                    |told: &Effect| matches!(told, Effect::Notice(Notice::LongInDoubt { .. }));
                assert!(told.iter().all(is_for_people), "{told:?}");
            } else {
                seen.push((next.0 / 1000, effect));
            }
        }
    }
    seen
}

/// The same, without the times.
pub(super) fn effects_until(session: &mut Session, until_ms: u64) -> Vec<Effect> {
    let seen = run_until(session, until_ms).into_iter();
    seen.map(|(_, effect)| effect).collect()
}

pub(super) fn lose(session: &mut Session, now: Now, connection: u64) -> Vec<Effect> {
    let (connection, reason) = (ConnectionId(connection), "broken".to_string());
    session.step(now, Input::Lost { connection, reason })
}

// ---- the link ----

#[test]
fn a_session_connects_attaches_and_learns_the_lineage() {
    let mut session = session();
    assert_eq!(session.next_timeout(), Some(Timestamp(0)));
    assert_eq!(session.step(at(0), Input::Tick), vec![connect(1, "http://a:1")]);
    assert_eq!(session.step(at(1), opened(1)), vec![offer(1, None, &[])]);
    let told = session.step(at(2), received(1, attached(1, LINEAGE, 0)));
    assert_eq!(told, vec![Effect::Ready(LINEAGE)]);
    assert_eq!(session.lineage(), Some(LINEAGE));
    assert_eq!(session.next_timeout(), None);
}

/// T11: a database names its coordinator before the session has met one. Then the session accepts no other.
#[test]
fn a_database_names_its_coordinator() {
    let mut session = session();
    assert_eq!(session.belong_to(LINEAGE), LINEAGE);
    assert_eq!(session.belong_to(Lineage([9; 16])), LINEAGE);
    session.step(at(0), Input::Tick);
    assert_eq!(session.step(at(1), opened(1)), vec![offer(1, Some(LINEAGE), &[])]);
    let refused = Response::Refused {
        request: RequestId(1),
        refusal: Refusal::ForeignLineage {
            expected: Lineage([9; 16]),
        },
    };
    let foreign = Notice::ForeignCoordinator {
        address: "http://a:1".to_string(),
        expected: LINEAGE,
        found: Lineage([9; 16]),
    };
    let told = session.step(at(2), received(1, refused));
    assert!(told.contains(&Effect::Notice(foreign)));
}

/// Followers answer with the leader's address, and the session connects to it at once.
#[test]
fn a_redirect_is_followed_at_once() {
    let mut session = session();
    session.step(at(0), Input::Tick);
    session.step(at(1), opened(1));
    assert_eq!(
        session.step(at(2), redirect(1, 1, Some("d:9"))),
        vec![
            disconnect(1),
            lost("http://a:1", "the replica does not lead"),
            connect(2, "http://d:9"),
        ]
    );
}

/// B19: replicas that do not know the leader, or send a client in circles, are asked in turn, with growing delays.
#[test]
fn circles_of_redirects_are_slowed_down() {
    let mut session = session();
    session.step(at(0), Input::Tick);
    let mut immediate_count = 0;
    for connection in 1..=4 {
        let now = at(connection);
        session.step(now, opened(connection));
        let address = if connection % 2 == 0 { "x:1" } else { "y:1" };
        let effects = session.step(now, redirect(connection, connection, Some(address)));
        immediate_count += usize::from(matches!(effects.last(), Some(Effect::Connect { .. })));
    }
    assert_eq!(immediate_count, 3);

    // Without a hint: every address in turn, and the delays grow up to their cap.
    let mut session = self::session();
    let mut tried = Vec::new();
    let mut delays = Vec::new();
    let mut now = Timestamp(0);
    for attempt in 1..=12u64 {
        let step_at = Now {
            monotonic: now,
            wall: UnixMillis(0),
        };
        let effects = session.step(step_at, Input::Tick);
        let [Effect::Connect { address, .. }] = &effects[..] else {
            panic!("{effects:?}")
        };
        tried.push(address.clone());
        lose(&mut session, step_at, attempt);
        let next = session.next_timeout().unwrap();
        delays.push(next.duration_since(now));
        now = next;
    }
    assert_eq!(tried[..4], [&addresses()[..], &addresses()[..1]].concat());
    let cap = Config::new(vec![]).connect_backoff_max;
    assert!(delays[0] <= Duration::from_millis(10), "{delays:?}");
    assert!(
        delays[8..].iter().all(|delay| *delay >= cap / 2 && *delay <= cap),
        "{delays:?}"
    );
}

/// T11: a replica of another coordinator at a known address is left, and its deliveries are ignored.
#[test]
fn a_foreign_coordinator_is_refused() {
    let mut session = serving();
    lose(&mut session, at(10), 1);
    let connecting = effects_until(&mut session, 30);
    assert_eq!(connecting.last(), Some(&connect(2, "http://b:1")));
    session.step(at(30), opened(2));
    let deliver = deliver_to(RESOURCE, branch(1), Outcome::Committed, 0);
    assert_eq!(
        session.step(at(30), received(2, deliver)),
        vec![Effect::Ignored(Ignored::StaleConnection)]
    );

    let other = Lineage([9; 16]);
    assert_eq!(
        session.step(at(31), received(2, attached(2, other, 0))),
        vec![
            Effect::Notice(Notice::ForeignCoordinator {
                address: "http://b:1".to_string(),
                expected: LINEAGE,
                found: other
            }),
            disconnect(2),
            lost(
                "http://b:1",
                &alloc::format!("the replica belongs to coordinator {other}")
            ),
        ]
    );
    assert_eq!(session.lineage(), Some(LINEAGE));
}

/// Loses the stream, opens the next one, and attaches it with a cluster that was restored `restore_count` times.
fn meet(session: &mut Session, connection: u64, at_ms: u64, restore_count: u32) -> Vec<Effect> {
    lose(session, at(at_ms), connection - 1);
    run_until(session, at_ms + 500);
    attach_with(session, at(at_ms + 500), connection, restore_count)
}

fn is_refused(effects: &[Effect], connection: u64) -> bool {
    effects.contains(&disconnect(connection)) && !effects.contains(&Effect::Ready(LINEAGE))
}

/// A lost cluster comes back beside the one that was restored from its backup. A session that knows of the restore
/// leaves the old cluster, and every database notes the restore before the session takes anything else.
#[test]
fn a_cluster_from_before_a_restore_is_refused() {
    let mut session = serving();
    let note = Effect::NoteRestore {
        resource: RESOURCE,
        restore_count: 1,
    };
    assert_eq!(meet(&mut session, 2, 1_000, 1), vec![note]);
    let deliver = deliver_to(RESOURCE, branch(1), Outcome::Committed, 0);
    let early = session.step(at(1_501), received(2, deliver));
    assert_eq!(early, vec![Effect::Ignored(Ignored::StaleConnection)]);
    let noted = Input::RestoreNoted {
        resource: RESOURCE,
        restore_count: 1,
    };
    assert_eq!(session.step(at(1_502), noted)[0], Effect::Ready(LINEAGE));
    assert!(is_refused(&meet(&mut session, 3, 3_000, 0), 3));
    assert_eq!(
        meet(&mut session, 4, 5_000, 1)[0],
        Effect::Ready(LINEAGE),
        "it is noted once"
    );
}

/// A database that does not answer in time is asked again on the next stream.
#[test]
fn a_session_waits_until_a_restore_is_noted() {
    let mut session = serving();
    assert_eq!(meet(&mut session, 2, 1_000, 1).len(), 1);
    let later = effects_until(&mut session, 5_000);
    let is_connect = |effect: &Effect| matches!(effect, Effect::Connect { .. });
    assert!(later.iter().any(is_connect), "{later:?}");
    assert!(session.link.serving().is_none());
}

/// A service that restarts has forgotten the restore, but its database knows of it.
#[test]
fn a_database_remembers_a_restore_for_its_next_service() {
    let attach = Input::Attach {
        resource: RESOURCE.into(),
        restore_count: 1,
    };
    let mut early = session();
    early.step(at(0), attach.clone());
    early.step(at(0), Input::Tick);
    assert!(is_refused(&meet(&mut early, 2, 1_000, 0), 2));

    // This service meets the lost cluster before it attaches the database.
    let mut late = session();
    late.step(at(0), Input::Tick);
    open_and_attach(&mut late, at(0), 1);
    assert!(is_refused(&late.step(at(1), attach), 1));
    assert!(is_refused(&meet(&mut late, 2, 1_000, 0), 2));
    assert_eq!(meet(&mut late, 3, 3_000, 1)[0], Effect::Ready(LINEAGE));
}

/// The replicas have moved, and the configuration names their old addresses.
#[test]
fn replicas_that_moved_are_found_where_the_last_leader_said() {
    let mut session = serving();
    let addresses = ["a:1", "d:1"].map(str::to_string).to_vec();
    session.step(at(1), Input::Located(addresses));
    lose(&mut session, at(2), 1);
    let later = effects_until(&mut session, 20_000);
    let called = later.iter().filter_map(|effect| match effect {
        Effect::Connect { address, .. } => Some(&address[..]),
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
    let offered = offer(2, Some(LINEAGE), &[second]);
    assert_eq!(
        session.step(at(5), attach(second)),
        vec![Effect::List { resource: second }, offered]
    );
    let told = Effect::Attached { resource: second };
    let answer = received(1, attached(2, LINEAGE, 0));
    assert_eq!(session.step(at(6), answer), vec![told.clone()]);
    assert_eq!(
        session.step(at(6), attach(second)),
        vec![Effect::Ignored(Ignored::SameResource), told]
    );

    lose(&mut session, at(10), 1);
    run_until(&mut session, 30);
    let offered = offer(3, Some(LINEAGE), &[RESOURCE, second]);
    assert_eq!(session.step(at(30), opened(2)), vec![offered]);
}

#[test]
fn a_replica_that_does_not_attach_in_time_is_given_up() {
    let mut session = session();
    session.step(at(0), Input::Tick);
    session.step(at(1), opened(1));
    assert_eq!(run_until(&mut session, 1_999), vec![]);
    let reason = "the replica did not attach the session in time";
    assert_eq!(
        effects_until(&mut session, 2_000),
        vec![disconnect(1), lost("http://a:1", reason)]
    );
}

pub(super) fn aborted() -> Decision {
    Decision::Aborted(AbortCause::new(AbortKind::Requested, "no"))
}

pub(super) fn decide(number: u8) -> Question {
    Question::Decide {
        gtid: gtid(number),
        command: Bytes::from(vec![number]),
    }
}

pub(super) fn ask(session: &mut Session, now: Now, ticket: u64, question: Question) -> Vec<Effect> {
    let asked = Input::Ask {
        ticket: Ticket(ticket),
        question,
        patience: PATIENCE,
    };
    session.step(now, asked)
}

pub(super) fn reply(ticket: u64, reply: Reply) -> Effect {
    Effect::Reply {
        ticket: Ticket(ticket),
        reply,
    }
}

/// B20: a database that the coordinator refuses does not affect others. It is offered again, on its own.
#[test]
fn a_refused_database_does_not_keep_the_others_out() {
    let mut session = serving();
    let second = ResourceId([3; 16]);
    session.step(at(5), attach(second));
    let refusal = Refusal::Overloaded {
        what: "attached databases".to_string(),
    };
    let refused = Response::Refused {
        request: RequestId(2),
        refusal: refusal.clone(),
    };
    let told = Effect::AttachmentRefused {
        resource: second,
        refusal,
    };
    assert_eq!(session.step(at(6), received(1, refused)), vec![told]);

    let offer = |request, resource| offer(request, Some(LINEAGE), &[resource]);
    let (resource, branches) = (second, Some(vec![]));
    session.step(at(6), Input::Listed { resource, branches });
    assert_eq!(effects_until(&mut session, 6_000)[0], offer(3, second));

    lose(&mut session, at(6_001), 1);
    run_until(&mut session, 6_020);
    assert_eq!(session.step(at(6_020), opened(2)), vec![offer(4, RESOURCE)]);
    assert_eq!(
        session.step(at(6_021), received(2, attached(4, LINEAGE, 0))),
        vec![Effect::Ready(LINEAGE), offer(5, second)]
    );
}
