//! What an old message, a broken peer or a careless client may send: refused by name, with no effect and no panic.

use super::*;
use crate::paxos::acceptor::ACCEPT_WINDOW_SLOTS;
use synod_proto::limits::RESOURCE_COUNT_MAX;

/// A leader that was deposed while its request was on the way proposes another value for a slot that this replica has
/// learned as decided without ever promising the ballot that won. The request is old, not wrong: it is ignored.
/// (It used to stop the process.)
#[test]
fn an_old_accept_for_a_slot_learned_as_decided_is_ignored() {
    let mut bench = Bench::fresh(3);
    bench.hear(2, prepare(ballot(1, 2), 0));
    bench.hear(3, learn(1, vec![establish(3)]));
    let before = bench.meta();
    assert_eq!(
        bench.hear(2, accept(ballot(1, 2), 1, establish(2))),
        Out::default()
    );
    assert_eq!(bench.replica.ignored(), &[Ignored::StaleSlot]);
    assert_eq!(
        (bench.meta(), bench.replica.decided_value(Slot(1))),
        (before, Some(&establish(3)))
    );
}

/// PMMC, invariant A4: for one ballot and slot "there can be at most one proposed command under consideration by the set of
/// acceptors". A second one is refused, loudly, before and after the first is decided.
#[test]
fn a_second_value_in_one_ballot_is_refused_and_reported() {
    let mut bench = Bench::fresh(3);
    bench.hear(2, accept(ballot(1, 2), 1, establish(2)));
    let conflict = Out::notices(vec![Notice::Conflict {
        from: ReplicaId(2),
        slot: Slot(1),
        ballot: ballot(1, 2),
    }]);
    assert_eq!(bench.hear(2, accept(ballot(1, 2), 1, establish(3))), conflict);
    assert_eq!(bench.replica.ignored(), &[Ignored::Conflict]);
    bench.hear(2, heartbeat(ballot(1, 2), 1, 1));
    assert_eq!(bench.hear(2, accept(ballot(1, 2), 1, establish(3))), conflict);
    assert_eq!(bench.replica.decided_value(Slot(1)), Some(&establish(2)));
}

/// A later ballot cannot bring another value for a decided slot (PMMC, invariant A5): nothing is promised to it either.
#[test]
fn a_later_ballot_with_another_value_for_a_decided_slot_gets_no_promise() {
    let mut bench = Bench::fresh(3);
    bench.hear(2, accept(ballot(1, 2), 1, establish(2)));
    bench.hear(2, heartbeat(ballot(1, 2), 1, 1));
    let out = bench.hear(3, accept(ballot(2, 3), 1, establish(3)));
    let notices = vec![Notice::Conflict {
        from: ReplicaId(3),
        slot: Slot(1),
        ballot: ballot(2, 3),
    }];
    assert_eq!(out, Out::notices(notices));
    assert_eq!(bench.meta().promised, ballot(1, 2));
}

/// Ballots of which the sender is not the proposer, and rounds that leave no room above them, come from no replica that
/// follows the protocol.
#[test]
fn what_no_replica_could_have_sent_is_ignored() {
    let messages = [
        prepare(ballot(1, 3), 0),
        prepare(ballot(u64::MAX, 2), 0),
        prepare(ballot(0, 2), 0),
        accept(ballot(1, 3), 1, establish(1)),
        accept(Ballot::DECIDED, 1, establish(1)),
        heartbeat(ballot(1, 1), 9, 1),
        Message::Nack {
            ballot: ballot(1, 1),
            promised: Ballot::DECIDED,
        },
        Message::PreVoteAnswer {
            attempt: 0,
            granted: true,
            round: u64::MAX,
            decided_up_to: Slot::ZERO,
        },
        promise(Ballot::DECIDED, vec![]),
    ];
    let mut bench = Bench::fresh(3);
    let before = bench.meta();
    for message in messages {
        assert_eq!(bench.hear(2, message.clone()), Out::default(), "{message:?}");
        assert_eq!(bench.replica.ignored(), &[Ignored::Malformed], "{message:?}");
    }
    assert_eq!(bench.meta(), before);
}

/// T10: an answer to a round of heartbeats that was never sent confirms nothing, neither now nor later.
#[test]
fn t10_an_answer_to_a_round_that_was_never_sent_confirms_no_read() {
    let mut bench = Bench::fresh(3);
    let own = bench.serve();
    assert_eq!(bench.hear(2, heard(own, u64::MAX, WALL)), Out::default());
    assert_eq!(bench.replica.ignored(), &[Ignored::Malformed]);
    assert_eq!(bench.ask(ask_outcome(1)).told, vec![]);
}

/// If a promise could report a slot far above all others, the candidate would fill everything below it with no-ops.
#[test]
fn a_promise_with_a_slot_beyond_every_window_is_no_promise() {
    let mut bench = Bench::fresh(3);
    let (own, standing) = bench.stand();
    bench.sync(&standing);
    for slot in [ACCEPT_WINDOW_SLOTS + 1, u64::MAX] {
        let out = bench.hear(2, promise(own, vec![accepted(slot, ballot(1, 2), establish(2))]));
        assert_eq!(
            (out, bench.replica.ignored()),
            (Out::default(), &[Ignored::Malformed][..])
        );
    }
    assert_eq!(bench.replica.status().role, RoleName::Candidate);
}

/// A new leader proposes again whatever phase 1 brought, even a whole window of it, and its own first entry on top.
/// (It used to stop the process: its own acceptor found that entry too far ahead.)
#[test]
fn a_full_window_is_proposed_again() {
    let mut bench = Bench::fresh(3);
    let (own, standing) = bench.stand();
    bench.sync(&standing);
    let report = (1..=ACCEPT_WINDOW_SLOTS)
        .map(|slot| accepted(slot, ballot(1, 2), value(&Command::Noop)))
        .collect();
    let out = bench.hear(2, promise(own, report));
    assert_eq!(bench.replica.status().role, RoleName::Leading);
    let accepted = out.batch.expect("a batch").accepted;
    let slots = accepted.iter().map(|one| one.slot.0);
    assert!(slots.eq(1..=ACCEPT_WINDOW_SLOTS + 1));
}

/// The highest slot there is may be named; nothing is added to it.
#[test]
fn the_last_slot_overflows_nothing() {
    let mut bench = Bench::fresh(3);
    let above = Slot(u64::MAX);
    assert_eq!(bench.hear(2, Message::CatchUp { above }), Out::default());
    assert_eq!(bench.replica.ignored(), &[Ignored::StaleSlot]);
    let out = bench.hear(2, prepare(ballot(1, 2), u64::MAX));
    assert_eq!(out.gated, vec![to(2, promise(ballot(1, 2), vec![]))]);
    let accept = accept(ballot(1, 2), u64::MAX, establish(1));
    assert_eq!(bench.hear(2, accept), Out::default());
    assert_eq!(bench.replica.ignored(), &[Ignored::TooFarAhead]);
}

/// A20: a list that sizes an entry is bounded where it is taken, whatever lies before.
#[test]
fn a20_a_request_for_too_many_databases_is_refused() {
    let mut bench = serving();
    let resources = (0..=RESOURCE_COUNT_MAX)
        .map(|one| ResourceId([u8::try_from(one).expect("small"); 16]).into())
        .collect();
    let out = bench.ask(Request::Attach {
        request: RequestId(1),
        lineage: Some(LINEAGE),
        resources,
    });
    let text = "more than 64 databases in one request".to_string();
    assert_eq!(out, Out::told(vec![refused(1, Refusal::Invalid { text })]));
}

/// The disk holds an unreadable slot with decided ones above it, and then an old accept comes for one of those. (It
/// used to stop the process.)
#[test]
fn an_old_accept_for_a_decided_slot_above_an_unreadable_one_is_ignored() {
    let learned: Vec<Accepted> = vec![accepted(2, Ballot::DECIDED, establish(3))];
    let (mut recovered, _) = disk(vec![accepted(2, ballot(1, 2), establish(3))], 2);
    recovered.readable.insert(Slot(2), Ballot::DECIDED);
    recovered.unreadable.insert(Slot(1));
    let mut bench = Bench::admitted(3, recovered, learned);
    assert_eq!(
        bench.replica.status().decided_up_to,
        Slot::ZERO,
        "slot 1 cannot be read"
    );
    assert_eq!(
        bench.hear(2, accept(ballot(1, 2), 2, establish(2))),
        Out::default()
    );
    assert_eq!(bench.replica.ignored(), &[Ignored::StaleSlot]);
}

/// T10, L10: a replica is no peer of its own. A heartbeat that it answered itself would make a quorum of two out of one, and its
/// own hello would be on its disk as an admission: a driver that connects it to itself changes nothing.
#[test]
fn t10_a_replica_that_is_connected_to_itself_confirms_nothing() {
    let mut bench = Bench::fresh(3);
    let own = bench.serve();
    let before = bench.meta();
    assert_eq!(bench.step(link(1, PROCESS)), Out::default());
    assert_eq!(bench.replica.ignored(), &[Ignored::UnknownReplica]);
    let asked = bench.ask(ask_outcome(1));
    let answer = heard(own, round_of(&asked), WALL);
    for message in [
        asked.early[0].message.clone(),
        answer,
        hello(9, 9, ProcessNonce(9)),
    ] {
        assert_eq!(bench.hear(1, message), Out::default());
        assert_eq!(bench.replica.ignored(), &[Ignored::Malformed]);
    }
    assert_eq!(bench.meta(), before);
}
