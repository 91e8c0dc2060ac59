//! Stale messages, faulty peers and invalid requests: each is rejected with a named reason, without effect or
//! panic.

use super::*;
use crate::paxos::acceptor::ACCEPT_WINDOW_SLOTS;
use synod_proto::limits::MAX_RESOURCES;

/// A deposed leader's delayed `Accept` carries another value for a slot that this replica learned as decided
/// without promising the winning ballot. It is stale, not invalid, and is ignored. (Regression: it crashed
/// the process.)
#[test]
fn stale_accept_for_a_learned_slot_is_ignored() {
    let mut bench = ReplicaFixture::fresh(3);
    bench.receive(2, prepare(ballot(1, 2), 0));
    bench.receive(3, learn(1, vec![establish(3)]));
    let before = bench.meta();
    assert_eq!(
        bench.receive(2, accept(ballot(1, 2), 1, establish(2))),
        StepOutput::default()
    );
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::StaleSlot]);
    assert_eq!(
        (bench.meta(), bench.replica.decided_value(Slot(1))),
        (before, Some(&establish(3)))
    );
}

/// PMMC, invariant A4: for one ballot and slot "there can be at most one proposed command under consideration
/// by the set of acceptors". A second one is rejected and reported, both before and after the first is
/// decided.
#[test]
fn a_second_value_in_one_ballot_is_rejected_and_reported() {
    let mut bench = ReplicaFixture::fresh(3);
    bench.receive(2, accept(ballot(1, 2), 1, establish(2)));
    let conflict = StepOutput::notices(vec![Notice::Conflict {
        from: ReplicaId(2),
        slot: Slot(1),
        ballot: ballot(1, 2),
    }]);
    assert_eq!(bench.receive(2, accept(ballot(1, 2), 1, establish(3))), conflict);
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::Conflict]);
    bench.receive(2, heartbeat(ballot(1, 2), 1, 1));
    assert_eq!(bench.receive(2, accept(ballot(1, 2), 1, establish(3))), conflict);
    assert_eq!(bench.replica.decided_value(Slot(1)), Some(&establish(2)));
}

/// A later ballot cannot carry another value for a decided slot (PMMC, invariant A5), and is not promised
/// either.
#[test]
fn a_later_ballot_with_another_value_for_a_decided_slot_gets_no_promise() {
    let mut bench = ReplicaFixture::fresh(3);
    bench.receive(2, accept(ballot(1, 2), 1, establish(2)));
    bench.receive(2, heartbeat(ballot(1, 2), 1, 1));
    let out = bench.receive(3, accept(ballot(2, 3), 1, establish(3)));
    let notices = vec![Notice::Conflict {
        from: ReplicaId(3),
        slot: Slot(1),
        ballot: ballot(2, 3),
    }];
    assert_eq!(out, StepOutput::notices(notices));
    assert_eq!(bench.meta().promised, ballot(1, 2));
}

/// No correct replica sends a ballot that it does not own, or a round that allows no higher one.
#[test]
fn malformed_messages_are_ignored() {
    let messages = [
        prepare(ballot(1, 3), 0),
        prepare(ballot(u64::MAX, 2), 0),
        prepare(ballot(0, 2), 0),
        accept(ballot(1, 3), 1, establish(1)),
        accept(Ballot::DECIDED, 1, establish(1)),
        heartbeat(ballot(1, 1), 9, 1),
        PeerMessage::Nack {
            ballot: ballot(1, 1),
            promised: Ballot::DECIDED,
        },
        PeerMessage::PreVoteResponse {
            attempt: 0,
            granted: true,
            round: u64::MAX,
            decided_up_to: Slot::ZERO,
        },
        promise(Ballot::DECIDED, vec![]),
    ];
    let mut bench = ReplicaFixture::fresh(3);
    let before = bench.meta();
    for message in messages {
        assert_eq!(
            bench.receive(2, message.clone()),
            StepOutput::default(),
            "{message:?}"
        );
        assert_eq!(bench.replica.ignored(), &[IgnoreReason::Malformed], "{message:?}");
    }
    assert_eq!(bench.meta(), before);
}

/// T10: a response to a heartbeat round that was never sent confirms no read, now or later.
#[test] // Covers T10.
fn response_to_an_unsent_round_confirms_no_read() {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    assert_eq!(
        bench.receive(2, heartbeat_response(own, u64::MAX, WALL)),
        StepOutput::default()
    );
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::Malformed]);
    assert_eq!(bench.send_request(query_outcome(1)).responses, vec![]);
}

/// If a promise could report a distant slot, the candidate would fill all slots below it with no-ops.
#[test]
fn promise_with_a_slot_beyond_the_window_is_ignored() {
    let mut bench = ReplicaFixture::fresh(3);
    let (own, campaigning) = bench.campaign();
    bench.sync(&campaigning);
    for slot in [ACCEPT_WINDOW_SLOTS + 1, u64::MAX] {
        let out = bench.receive(2, promise(own, vec![accepted(slot, ballot(1, 2), establish(2))]));
        assert_eq!(
            (out, bench.replica.ignored()),
            (StepOutput::default(), &[IgnoreReason::Malformed][..])
        );
    }
    assert_eq!(bench.replica.status().role, RoleName::Candidate);
}

/// A new leader re-proposes everything from phase 1, even a whole window, and then its own first entry.
/// (Regression: its acceptor rejected that entry as too far ahead, which crashed the process.)
#[test]
fn full_window_is_reproposed() {
    let mut bench = ReplicaFixture::fresh(3);
    let (own, campaigning) = bench.campaign();
    bench.sync(&campaigning);
    let report = (1..=ACCEPT_WINDOW_SLOTS)
        .map(|slot| accepted(slot, ballot(1, 2), value(&Command::Noop)))
        .collect();
    let out = bench.receive(2, promise(own, report));
    assert_eq!(bench.replica.status().role, RoleName::Leading);
    let accepted = out.batch.expect("a batch").accepted;
    let slots = accepted.iter().map(|one| one.slot.0);
    assert!(slots.eq(1..=ACCEPT_WINDOW_SLOTS + 1));
}

/// A message may name the maximum slot without causing an overflow.
#[test]
fn maximum_slot_does_not_overflow() {
    let mut bench = ReplicaFixture::fresh(3);
    let above = Slot(u64::MAX);
    assert_eq!(
        bench.receive(2, PeerMessage::CatchUp { above }),
        StepOutput::default()
    );
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::StaleSlot]);
    let out = bench.receive(2, prepare(ballot(1, 2), u64::MAX));
    assert_eq!(out.gated, vec![to(2, promise(ballot(1, 2), vec![]))]);
    let accept = accept(ballot(1, 2), u64::MAX, establish(1));
    assert_eq!(bench.receive(2, accept), StepOutput::default());
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::TooFarAhead]);
}

/// A20: the core bounds every list that determines an entry's size, regardless of earlier checks.
#[test] // Covers A20.
fn a_request_for_too_many_databases_is_rejected() {
    let mut bench = serving();
    let resources = (0..=MAX_RESOURCES)
        .map(|one| ResourceId([u8::try_from(one).expect("small"); 16]).into())
        .collect();
    let out = bench.send_request(SessionRequest::Attach {
        request: RequestId(1),
        cluster_id: Some(CLUSTER_ID),
        instance: None,
        resources,
        for_recovery: false,
    });
    let text = "more than 64 databases in one request".to_string();
    assert_eq!(
        out,
        StepOutput::responses(vec![rejected(1, Rejection::Invalid { text })])
    );
}

/// A stale `Accept` arrives for a decided slot above an unreadable one. (Regression: it crashed the process.)
#[test]
fn stale_accept_above_an_unreadable_slot_is_ignored() {
    let learned: Vec<AcceptedValue> = vec![accepted(2, Ballot::DECIDED, establish(3))];
    let (mut recovered, _) = disk(vec![accepted(2, ballot(1, 2), establish(3))], 2);
    recovered.readable.insert(Slot(2), Ballot::DECIDED);
    recovered.unreadable.insert(Slot(1));
    let mut bench = ReplicaFixture::admitted(3, recovered, learned);
    assert_eq!(
        bench.replica.status().decided_up_to,
        Slot::ZERO,
        "slot 1 is unreadable"
    );
    assert_eq!(
        bench.receive(2, accept(ballot(1, 2), 2, establish(2))),
        StepOutput::default()
    );
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::StaleSlot]);
}

/// T10, L10: a replica is not its own peer. Responding to its own heartbeat would form a quorum of two from
/// one replica, and its own `Hello` would be persisted as an admission. A driver that connects it to itself
/// has no effect.
#[test] // Covers T10.
fn a_replica_that_is_connected_to_itself_confirms_nothing() {
    let mut bench = ReplicaFixture::fresh(3);
    let own = bench.serve();
    let before = bench.meta();
    assert_eq!(bench.step(connect(1, PROCESS)), StepOutput::default());
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::UnknownReplica]);
    let queried = bench.send_request(query_outcome(1));
    let response = heartbeat_response(own, round_of(&queried), WALL);
    for message in [
        queried.early[0].message.clone(),
        response,
        hello(9, 9, ProcessNonce(9)),
    ] {
        assert_eq!(bench.receive(1, message), StepOutput::default());
        assert_eq!(bench.replica.ignored(), &[IgnoreReason::Malformed]);
    }
    assert_eq!(bench.meta(), before);
}
