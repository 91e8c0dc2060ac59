//! Tests of a leader that goes silent, and of an outage of the whole coordinator.

use super::*;

/// Returns a session that is attached to `a`, and has sent it a proposal (request 2) at time 0.
fn waiting() -> Session {
    let mut session = Session::new(SessionConfig::new(addresses()), INSTANCE, 42);
    session.step(at(0), SessionInput::Tick);
    open_and_attach(&mut session, at(0), 1);
    submit(&mut session, at(0), 7, decide(1));
    session
}

/// Returns a session whose probe of `b` (connection 2, request 4) began at 225 ms.
fn probing() -> Session {
    let mut session = waiting();
    assert_eq!(
        run_until(&mut session, 225),
        vec![(150, ping(3)), (225, probe(2, "http://b:1", 4))]
    );
    assert_eq!(session.step(at(225), opened(2)), vec![]);
    session
}

fn empty_attach(request: u64) -> SessionRequest {
    SessionRequest::Attach {
        request: RequestId(request),
        cluster_id: Some(CLUSTER_ID),
        resources: vec![],
        instance: None,
        for_recovery: false,
    }
}

fn ping(request: u64) -> SessionEffect {
    SessionEffect::Send(empty_attach(request))
}

fn probe(connection: u64, address: &str, request: u64) -> SessionEffect {
    SessionEffect::Probe {
        connection: ConnectionId(connection),
        address: address.to_string(),
        request: empty_attach(request),
    }
}

fn committed(connection: u64) -> SessionInput {
    let (request, decision) = (RequestId(2), Decision::Committed);
    received(connection, SessionResponse::Recorded { request, decision })
}

fn tried_addresses(effects: Vec<SessionEffect>) -> Vec<String> {
    let address = |effect| match effect {
        SessionEffect::Connect { address, .. } => Some(address),
        _ => None,
    };
    effects.into_iter().filter_map(address).collect()
}

#[test]
fn session_moves_to_the_replica_that_accepts_a_probe() {
    let mut session = probing();
    assert_eq!(
        session.step(at(226), redirect(2, 4, Some("c:1"))),
        vec![disconnect(2), probe(3, "http://c:1", 5)]
    );
    assert_eq!(
        session.step(at(227), received(3, attached(5, CLUSTER_ID, 0))),
        vec![
            disconnect(3),
            disconnect(1),
            lost(
                "http://a:1",
                "the replica stopped responding, and http://c:1 is the leader"
            ),
            connect(4, "http://c:1"),
        ]
    );
    let resent = SessionRequest::Decide {
        request: RequestId(2),
        command: Bytes::from(vec![1]),
        hints: RoutingHints::NONE,
        report: EncodedReport::NONE,
    };
    assert_eq!(
        open_and_attach(&mut session, at(228), 4),
        vec![SessionEffect::Send(resent)]
    );
}

/// T1: a slow leader keeps the session while its peers follow it, are unreachable or are silent.
#[test]
fn probes_leave_the_stream_to_a_slow_leader_open() {
    let mut session = probing();
    assert_eq!(
        session.step(at(226), redirect(2, 4, Some("a:1"))),
        vec![disconnect(2)]
    );
    assert_eq!(effects_until(&mut session, 300), vec![probe(3, "http://c:1", 5)]);
    assert_eq!(lose(&mut session, at(301), 3), vec![disconnect(3)]);
    assert_eq!(
        run_until(&mut session, 2_250),
        vec![
            (450, probe(4, "http://b:1", 6)),
            (600, probe(5, "http://c:1", 7)),
            (1_800, disconnect(4)),
            (1_800, disconnect(5)),
            (1_800, probe(6, "http://b:1", 8)),
        ]
    );
    assert_eq!(
        session.step(at(2_251), committed(1)),
        vec![
            disconnect(6),
            reply(7, CallerReply::Recorded(Decision::Committed))
        ]
    );
    assert_eq!(effects_until(&mut session, 3_000), vec![]);
    assert_eq!(session.next_timeout(), None, "an idle session sends no pings");
}

/// L12: `b` may be dead too, or another address of the silent leader.
#[test] // Covers L12.
fn silent_probe_does_not_delay_the_next_one() {
    let mut session = probing();
    assert_eq!(effects_until(&mut session, 300), vec![probe(3, "http://c:1", 5)]);
    let effects = session.step(at(340), received(3, attached(5, CLUSTER_ID, 0)));
    assert!(
        effects.contains(&disconnect(2)) && effects.contains(&connect(4, "http://c:1")),
        "{effects:?}"
    );
}

#[test] // Covers L12.
fn hint_names_the_silent_leader_also_if_the_addresses_have_no_scheme() {
    let addresses = ["a:1", "b:1", "c:1"].map(String::from);
    let mut session = Session::new(SessionConfig::new(addresses.to_vec()), INSTANCE, 42);
    session.step(at(0), SessionInput::Tick);
    open_and_attach(&mut session, at(0), 1);
    session.step(at(0), SessionInput::AddressesUpdated(addresses.to_vec()));
    submit(&mut session, at(0), 7, decide(1));
    assert_eq!(
        effects_until(&mut session, 225),
        vec![ping(3), probe(2, "b:1", 4)]
    );
    assert_eq!(
        session.step(at(226), redirect(2, 4, Some("a:1"))),
        vec![disconnect(2)]
    );
    assert_eq!(
        effects_until(&mut session, 450),
        vec![probe(3, "c:1", 5), probe(4, "b:1", 6)]
    );
}

/// T11: neither another coordinator nor a loop of hints affects the session.
#[test]
fn only_a_leader_of_the_same_cluster_ends_the_probing() {
    let foreign = received(2, attached(4, ClusterId([9; 16]), 0));
    for input in [foreign, committed(2)] {
        assert_eq!(probing().step(at(226), input), vec![disconnect(2)]);
    }
    let mut session = probing();
    session.step(at(226), redirect(2, 4, Some("c:1")));
    assert_eq!(
        session.step(at(227), redirect(3, 5, Some("b:1"))),
        vec![disconnect(3)]
    );
}

#[test]
fn responses_to_pings_prevent_probes_but_not_the_response_timeout() {
    let mut session = waiting();
    for number in 1..20 {
        assert_eq!(effects_until(&mut session, 150 * number), vec![ping(2 + number)]);
        let response = received(1, attached(2 + number, CLUSTER_ID, 0));
        assert_eq!(session.step(at(150 * number), response), vec![]);
    }
    assert!(effects_until(&mut session, 3_000).contains(&disconnect(1)));
}

#[test]
fn deposed_leader_redirects_a_ping() {
    let mut session = waiting();
    run_until(&mut session, 150);
    let effects = session.step(at(151), redirect(1, 3, Some("c:1")));
    assert_eq!(effects.last(), Some(&connect(2, "http://c:1")));
}

/// The session reached `b` through a hint, so `b` would be next in turn.
#[test]
fn silent_address_is_tried_last() {
    for has_attached in [true, false] {
        let mut session = session();
        session.step(at(0), SessionInput::Tick);
        session.step(at(0), opened(1));
        session.step(at(0), redirect(1, 1, Some("b:1")));
        if has_attached {
            open_and_attach(&mut session, at(0), 2);
        }
        lose(&mut session, at(1), 2);
        assert_eq!(
            tried_addresses(effects_until(&mut session, 5_000)),
            ["http://c:1", "http://a:1", "http://b:1"]
        );
    }
}

#[test]
fn outage_lasts_from_the_end_of_the_grace_period_until_the_next_leader() {
    let mut session = serving();
    lose(&mut session, at(1_000), 1);
    run_until(&mut session, 5_999);
    assert_eq!((session.is_ready(), session.outage()), (true, None));

    let outage = CoordinatorOutage {
        grace: Duration::from_secs(5),
        last_status: "http://c:1: timed out attaching the session to the replica".to_string(),
    };
    let notice = SessionEffect::Notice(SessionNotice::Outage(outage.clone()));
    assert_eq!(session.step(at(6_000), SessionInput::Tick), vec![notice]);
    assert_eq!((session.is_ready(), session.outage()), (false, Some(outage)));
    let later = session.step(at(6_001), SessionInput::Tick);
    assert!(
        later
            .iter()
            .all(|effect| matches!(effect, SessionEffect::List { .. })),
        "{later:?}"
    );

    open_and_attach(&mut session, at(6_002), 4);
    assert_eq!((session.is_ready(), session.outage()), (true, None));
}

#[test]
fn new_session_is_not_ready_and_has_a_grace_period() {
    let mut session = session();
    session.step(at(60_000), SessionInput::Tick);
    assert_eq!((session.is_ready(), session.outage()), (false, None));
    session.step(at(65_000), SessionInput::Tick);
    assert!(session.outage().is_some());
}
