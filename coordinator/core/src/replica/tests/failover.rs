//! Tests of a failover that waits for no timeout (L12).

use super::*;

const REFUSED: ReplicaInput = ReplicaInput::PeerRefused(ReplicaId(2));

/// Returns a follower of replica 2, which has just sent a heartbeat.
fn following() -> ReplicaFixture {
    let mut bench = ReplicaFixture::fresh(3);
    bench.receive(2, heartbeat(ballot(1, 2), 0, 1));
    bench
}

fn stands(out: &StepOutput) -> bool {
    let is_pre_vote = |envelope: &Envelope| matches!(envelope.message, PeerMessage::PreVote { .. });
    out.early.iter().any(is_pre_vote)
}

fn redirected(request: u64, leader: Option<u8>) -> OutgoingResponse {
    let leader = leader.map(ReplicaId);
    rejected(request, Rejection::NotLeader { leader })
}

#[test] // Covers L12.
fn follower_stands_early_only_if_its_leader_is_disconnected_and_refuses() {
    let process = ProcessNonce(2);
    for (inputs, is_early) in [
        (vec![disconnect(2, process), REFUSED], true),
        (vec![disconnect(2, process)], false),
        (vec![disconnect(2, process), connect(2, process), REFUSED], false),
        (vec![ReplicaInput::PeerRefused(ReplicaId(3))], false),
    ] {
        let mut bench = following();
        for input in inputs.clone() {
            assert!(!stands(&bench.step(input)));
        }
        assert_eq!(stands(&bench.wait(1_000)), is_early, "{inputs:?}");
        assert!(!stands(&bench.wait(240_000)), "{inputs:?}");
    }
}

#[test] // Covers L12.
fn follower_that_grants_a_pre_vote_postpones_its_turn() {
    let mut bench = following();
    bench.step(REFUSED);
    let out = bench.receive(3, PeerMessage::PreVote { attempt: 1 });
    assert!(matches!(
        out.early[0].message,
        PeerMessage::PreVoteResponse { granted: true, .. }
    ));
    assert!(!stands(&bench.wait(49_000)));
    assert!(stands(&bench.wait(1_000)));
}

#[test] // Covers L12.
fn attach_is_held_until_the_next_leader_is_known() {
    let losses: [fn(&mut ReplicaFixture); 3] = [
        |bench| _ = bench.step(REFUSED),
        |bench| _ = bench.receive(2, resignation(ballot(1, 2), 0, 2)),
        |bench| _ = bench.wait(100_000),
    ];
    for lose_leader in losses {
        let mut bench = following();
        assert_eq!(
            bench.send_request(attach(1, DATABASE)).responses,
            [redirected(1, Some(2))]
        );
        lose_leader(&mut bench);
        assert_eq!(bench.send_request(attach(2, DATABASE)).responses, []);
        bench.send_request_as(SessionId(9), attach(1, DATABASE));
        bench.step(ReplicaInput::SessionClosed(SessionId(9)));
        let out = bench.receive(3, heartbeat(ballot(2, 3), 0, 1));
        assert_eq!(out.responses, [redirected(2, Some(3))]);
    }
}

#[test] // Covers L12.
fn held_attach_is_served_if_this_replica_wins() {
    let (recovered, values) = disk(log(&[]), 2);
    let mut bench = ReplicaFixture::admitted(3, recovered, values);
    bench.receive(2, heartbeat(ballot(1, 2), 2, 1));
    bench.step(REFUSED);
    bench.send_request(attach(1, DATABASE));
    let (own, campaigning) = bench.campaign();
    bench.sync(&campaigning);
    let leading = bench.receive(2, promise_after(2, own, vec![]));
    bench.sync(&leading);
    assert_eq!(bench.receive(2, has_accepted(own, 3)).responses, [attached(1)]);
}

#[test] // Covers L12.
fn replica_without_a_leader_for_long_holds_no_attach() {
    let mut bench = following();
    bench.step(REFUSED);
    bench.send_request(attach(1, DATABASE));
    assert_eq!(bench.wait(749_000).responses, []);
    assert_eq!(
        bench.replica.next_timeout(),
        Some(bench.now.monotonic.plus(1_000))
    );
    assert_eq!(bench.wait(1_000).responses, [redirected(1, None)]);
    assert_eq!(
        bench.send_request(attach(2, DATABASE)).responses,
        [redirected(2, None)]
    );
}

#[test] // Covers L12.
fn each_scan_waits_for_a_heartbeat_round_of_its_own_and_delays_no_other_read() {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    let mut out = bench.send_request(query_outcome(0));
    for request in (1..=3).map(RequestId) {
        let (after, max_count) = (None, 0);
        bench.send_request(SessionRequest::ListInDoubt {
            request,
            after,
            max_count,
        });
    }
    bench.send_request(query_outcome(4));
    let request_of = |sent: &OutgoingResponse| match sent.response {
        SessionResponse::Status { request, .. } | SessionResponse::ListedInDoubt { request, .. } => request.0,
        _ => panic!("{sent:?}"),
    };
    for expected in [&[0][..], &[1, 4], &[2], &[3]] {
        out = bench.receive(2, heartbeat_response(own, round_of(&out), WALL));
        assert_eq!(Vec::from_iter(out.responses.iter().map(request_of)), expected);
    }
}
