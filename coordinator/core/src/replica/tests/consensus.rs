//! The Paxos roles of a replica: promises, accepts, ballots, elections and learning.

use super::*;
use crate::replica::WrittenCheckpoint;

/// "Each proposer remembers (in stable storage) the highest-numbered proposal it has tried to issue" (PMS,
/// 2.5). Here the start counter serves that purpose: it is synced before the first message is sent (L1).
#[test] // Covers L1.
fn start_counter_is_synced_before_any_message() {
    let (_, out) = ReplicaFixture::started(3, RecoveredState::default(), vec![]);
    let meta = DurableMeta {
        start: 1,
        ..DurableMeta::default()
    };
    let expected = StepOutput {
        batch: writes(meta),
        gated: to_both(&hello(1, 1, PROCESS)),
        ..StepOutput::default()
    };
    assert_eq!(out, expected);
}

/// L10: until a majority has checked its data directory, a replica sends no promise, not even a `Nack`.
#[test] // Covers L10.
fn unadmitted_replica_does_not_participate() {
    let (mut bench, _) = ReplicaFixture::started(3, RecoveredState::default(), vec![]);
    for message in [
        prepare(ballot(1, 2), 0),
        PeerMessage::PreVote { attempt: 1 },
        accept(ballot(1, 2), 1, entry::noop()),
    ] {
        let out = bench.receive(2, message.clone());
        assert_eq!(
            (out, bench.replica.ignored()),
            (StepOutput::default(), &[IgnoreReason::NotAdmitted][..]),
            "{message:?}"
        );
    }
    let response = hello_response(1, HandshakeResult::Consistent);
    bench.receive(2, response.clone());
    assert_eq!(bench.receive(3, response).notices, vec![Notice::Admitted]);
}

/// L10: a handshake response to a previous process does not count for this one.
#[test] // Covers L10.
fn response_to_a_previous_start_does_not_count() {
    let (recovered, values) = disk(vec![accepted(1, ballot(1, 2), establish(1))], 1);
    let (mut bench, _) = ReplicaFixture::started(3, recovered, values);
    assert_eq!(
        bench.receive(2, hello_response(1, HandshakeResult::Consistent)),
        StepOutput::default()
    );
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::StaleResponse]);
    let text = "an older copy".to_string();
    let out = bench.receive(2, hello_response(2, HandshakeResult::Contradiction(text.clone())));
    let contradiction = text.clone();
    assert_eq!(out.notices, [Notice::NotAdmitted { contradiction }]);
    let admission = bench.replica.status().admission;
    assert_eq!(admission, AdmissionState::Rejected { contradiction: text });
}

/// "An acceptor records its intended response in stable storage before actually sending the response." (PMS, 2.5; L2)
#[test]
fn phase_1b_promise_is_sent_after_its_sync() {
    let mut bench = ReplicaFixture::fresh(3);
    let out = bench.receive(2, prepare(ballot(4, 2), 0));
    let meta = DurableMeta {
        promised: ballot(4, 2),
        ..bench.meta()
    };
    let expected = StepOutput {
        batch: writes(meta),
        gated: vec![to(2, promise(ballot(4, 2), vec![]))],
        ..StepOutput::default()
    };
    assert_eq!(out, expected);
}

/// "It accepts the proposal unless it has already responded to a prepare request having a number greater than n."
/// (PMS, 2.2, phase 2b)
#[test]
fn phase_2b_lower_ballot_is_rejected_without_a_write() {
    let mut bench = ReplicaFixture::fresh(3);
    bench.receive(2, prepare(ballot(4, 2), 0));
    let accept = |ballot| accept(ballot, 1, establish(1));
    let out = bench.receive(3, accept(ballot(3, 3)));
    assert_eq!(
        out,
        StepOutput::gated(vec![to(3, nack(ballot(3, 3), ballot(4, 2)))])
    );

    let out = bench.receive(2, accept(ballot(4, 2)));
    let meta = DurableMeta {
        accepted_up_to: Slot(1),
        ..bench.meta()
    };
    let expected = StepOutput {
        batch: Some(WriteBatch {
            meta,
            accepted: vec![accepted(1, ballot(4, 2), establish(1))],
        }),
        gated: vec![to(2, has_accepted(ballot(4, 2), 1))],
        notices: vec![Notice::Following(ReplicaId(2))],
        ..StepOutput::default()
    };
    assert_eq!(out, expected);

    // A duplicate gets another response, but no second write.
    let out = bench.receive(2, accept(ballot(4, 2)));
    let response = has_accepted(ballot(4, 2), 1);
    assert_eq!(out, StepOutput::gated(vec![to(2, response)]));
}

/// "A candidate only increments its term if it first learns from a majority of the cluster that they would be willing to
/// grant the candidate their votes." (Ongaro, *Consensus: Bridging Theory and Practice*, 9.6)
#[test]
fn a_pre_vote_changes_nothing_and_a_grant_begins_phase_1() {
    let mut bench = ReplicaFixture::fresh(3);
    let before = bench.meta();
    let attempt = bench.begin_pre_vote();
    assert_eq!(bench.meta(), before);
    let response = |granted| PeerMessage::PreVoteResponse {
        attempt,
        granted,
        round: 6,
        decided_up_to: Slot::ZERO,
    };
    assert_eq!(bench.receive(3, response(false)), StepOutput::default());
    let out = bench.receive(2, response(true));
    // The next round exceeds the highest one seen, so that it is not rejected immediately.
    let own = ballot(7, 1);
    let expected = StepOutput {
        batch: writes(DurableMeta {
            promised: own,
            ..before
        }),
        gated: [to_both(&prepare(own, 0)), vec![to(1, promise(own, vec![]))]].concat(),
        ..StepOutput::default()
    };
    assert_eq!(out, expected);
}

/// Replicas deny a pre-vote while their leader has a quorum, and grant it once that leader reports that it
/// has none (Omni-Paxos, section 3: following a leader that cannot make progress must not block another).
#[test]
fn pre_vote_is_denied_while_the_leader_has_a_quorum() {
    let mut bench = ReplicaFixture::fresh(3);
    let response = |granted| {
        let response = PeerMessage::PreVoteResponse {
            attempt: 9,
            granted,
            round: 1,
            decided_up_to: Slot::ZERO,
        };
        StepOutput::early(vec![to(3, response)])
    };
    bench.receive(2, heartbeat(ballot(1, 2), 0, 1));
    assert_eq!(
        bench.receive(3, PeerMessage::PreVote { attempt: 9 }),
        response(false)
    );
    bench.receive(2, resignation(ballot(1, 2), 0, 1));
    assert_eq!(
        bench.receive(3, PeerMessage::PreVote { attempt: 9 }),
        response(true)
    );
    bench.receive(2, heartbeat(ballot(1, 2), 0, 1));
    bench.wait(250_000);
    assert_eq!(
        bench.receive(3, PeerMessage::PreVote { attempt: 9 }),
        response(true),
        "the leader has timed out"
    );
}

/// L2: a replica's own promise counts only after its sync, so a quorum of two needs it on disk.
#[test] // Covers L2.
fn own_promise_counts_only_after_its_sync() {
    let mut bench = ReplicaFixture::fresh(3);
    let (own, campaigning) = bench.campaign();
    assert_eq!(bench.receive(2, promise(own, vec![])), StepOutput::default());
    assert_eq!(bench.replica.status().role, RoleName::Candidate);
    let out = bench.sync(&campaigning);
    assert_eq!(bench.replica.status().role, RoleName::Leading);
    assert!(
        out.batch.is_some_and(|batch| batch.accepted.len() == 1),
        "its first entry is in flight"
    );
}

/// "v is the value of the highest-numbered proposal among the responses" (PMS, 2.2, phase 2a), and a gap is filled with
/// "a special 'no-op' command that leaves the state unchanged" (PMS, 3).
#[test]
fn phase_2a_reported_values_are_proposed_again_and_gaps_become_noops() {
    let (recovered, values) = disk(vec![accepted(1, ballot(1, 2), establish(1))], 0);
    let mut bench = ReplicaFixture::admitted(3, recovered, values);
    let (own, campaigning) = bench.campaign();
    bench.sync(&campaigning);
    let reported = vec![
        accepted(1, ballot(2, 3), establish(2)),
        accepted(3, ballot(2, 3), value(&Command::Noop)),
    ];
    let out = bench.receive(2, promise(own, reported));
    let accepts = [establish(2), entry::noop(), value(&Command::Noop)];
    let accepts = (1..)
        .zip(accepts)
        .map(|(slot, value)| to(3, accept(own, slot, value)));
    let to_3 = out.early.iter().filter(|envelope| envelope.to == ReplicaId(3));
    assert!(to_3.take(3).cloned().eq(accepts), "{out:?}");
    let written = out.batch.map(|batch| batch.accepted.len());
    assert_eq!(written, Some(4), "followed by its own first entry");
}

/// A follower acknowledges a new entry before it applies the earlier ones that the same message announces as
/// decided. The next step applies them, whatever its input.
#[test]
fn decided_entries_are_applied_after_the_new_entry_is_acknowledged() {
    let accept = |slot, decided_up_to| PeerMessage::Accept {
        ballot: ballot(1, 2),
        slot,
        value: establish(1),
        decided_up_to,
    };
    let mut bench = ReplicaFixture::fresh(3);
    bench.receive(2, accept(Slot(1), Slot::ZERO));
    let input = message_from(2, ProcessNonce(2), accept(Slot(2), Slot(1)));
    let out = collect_output(bench.replica.step_many(bench.now, [input]));
    let accepted = has_accepted(ballot(1, 2), 2);
    assert_eq!(out.gated, [to(2, accepted)]);
    assert!(out.batch.is_some() && bench.replica.has_deferred_work());
    assert_eq!(bench.replica.machine().applied_up_to(), Slot::ZERO);

    let out = collect_output(bench.replica.step_many(bench.now, []));
    assert_eq!(
        out,
        StepOutput::default(),
        "the decided prefix is written with the next entry"
    );
    assert_eq!(bench.replica.machine().applied_up_to(), Slot(1));
    assert!(!bench.replica.has_deferred_work());
}

/// L2: `Accept` may be sent before the leader's own sync, but its own acceptance counts only afterward. Until
/// then, one follower is not a quorum.
#[test] // Covers L2.
fn own_accepted_counts_only_after_its_sync() {
    let mut bench = ReplicaFixture::fresh(3);
    let (own, leading) = bench.lead();
    assert!(
        leading
            .early
            .iter()
            .any(|one| matches!(one.message, PeerMessage::Accept { slot: Slot(1), .. }))
    );
    let accepted = has_accepted(own, 1);
    assert_eq!(bench.receive(2, accepted.clone()), StepOutput::default());
    assert_eq!(
        bench.receive(2, accepted),
        StepOutput::default(),
        "a duplicate `Accepted` counts once"
    );
    assert_eq!(bench.replica.status().decided_up_to, Slot::ZERO);
    let out = bench.sync(&leading);
    assert_eq!(bench.replica.status().decided_up_to, Slot(1));
    assert_eq!(out, StepOutput::notices(vec![Notice::Leading(own)]));
}

/// "A value is chosen when a single proposal with that value has been accepted by a majority of the
/// acceptors." (PMS, 2.1) Acceptances from different ballots are never combined.
#[test]
fn accepts_of_another_ballot_do_not_count() {
    let mut bench = ReplicaFixture::fresh(3);
    let (own, leading) = bench.lead();
    bench.sync(&leading);
    for other in [
        ballot(own.round, 2),
        ballot(own.round + 1, 1),
        Ballot { start: 9, ..own },
    ] {
        assert_eq!(bench.receive(3, has_accepted(other, 1)), StepOutput::default());
        assert_eq!(bench.replica.ignored(), &[IgnoreReason::StaleBallot]);
    }
    assert_eq!(bench.replica.status().decided_up_to, Slot::ZERO);
}

/// L4: `decided_up_to` refers to the leader's ballot. A value accepted in an older one may have lost, so the
/// slot is fetched.
#[test] // Covers L4.
fn slot_accepted_in_an_older_ballot_is_fetched() {
    let (recovered, values) = disk(vec![accepted(1, ballot(1, 2), establish(1))], 0);
    let mut bench = ReplicaFixture::admitted(3, recovered, values);
    let out = bench.receive(3, heartbeat(ballot(2, 3), 1, 4));
    let response = heartbeat_response(ballot(2, 3), 4, bench.now.wall);
    let expected = StepOutput {
        early: vec![to(3, response), to(3, PeerMessage::CatchUp { above: Slot::ZERO })],
        notices: vec![Notice::Following(ReplicaId(3))],
        ..StepOutput::default()
    };
    assert_eq!(out, expected);
    let out = bench.receive(3, learn(1, vec![establish(2)]));
    let learned = accepted(1, Ballot::DECIDED, establish(2));
    assert_eq!(out.batch.map(|batch| batch.accepted), Some(vec![learned]));
    assert_eq!(bench.replica.decided_value(Slot(1)), Some(&establish(2)));
}

/// The fetch for replica 3, which has no slots yet.
const FETCH: Fetch = Fetch {
    to: ReplicaId(3),
    first: Slot(1),
    up_to: Slot(3),
    is_for_repair: false,
};

/// Returns a replica with three decided slots on disk and only the last in memory.
fn with_last_in_memory() -> ReplicaFixture {
    let (recovered, values) = disk(noops(3), 3);
    let mut bench = ReplicaFixture::admitted(3, recovered, values);
    bench.replica.config.limits.max_retained_bytes = 0;
    bench.wait(1);
    bench
}

/// Values evicted from memory are read from the log by the driver.
#[test]
fn evicted_slots_are_fetched_for_a_lagging_peer() {
    let mut bench = with_last_in_memory();
    let out = bench.receive(3, PeerMessage::CatchUp { above: Slot::ZERO });
    assert_eq!(out.fetches, [FETCH]);
    let values = vec![value(&Command::Noop); 3];
    let out = bench.step(ReplicaInput::Fetched {
        fetch: FETCH,
        values: Some(values.clone()),
    });
    assert_eq!(out, StepOutput::early(vec![to(3, learn(1, values))]));
}

/// Returns that replica after it failed to read the first slot for replica 3.
fn with_corrupt_slot() -> (ReplicaFixture, StepOutput) {
    let mut bench = with_last_in_memory();
    let (fetch, values) = (FETCH, None);
    let out = bench.step(ReplicaInput::Fetched { fetch, values });
    (bench, out)
}

fn repair_response(accepted: Option<(Ballot, Bytes)>) -> PeerMessage {
    let slot = Slot(1);
    PeerMessage::RepairResponse { slot, accepted }
}

/// P2c: if a decided slot is unreadable, the peers are asked what they accepted in it. The record is
/// rewritten and sent to the waiting peer.
#[test]
fn p2c_corrupt_record_is_repaired_from_a_quorum() {
    let (mut bench, out) = with_corrupt_slot();
    let repair = PeerMessage::Repair { slot: Slot(1) };
    assert_eq!(out.early, to_both(&repair));
    let older = repair_response(Some((ballot(1, 1), establish(1))));
    assert_eq!(
        bench.receive(3, older),
        StepOutput::default(),
        "this value may have lost"
    );
    let out = bench.receive(2, repair_response(Some((ballot(1, 2), value(&Command::Noop)))));
    let written = accepted(1, Ballot::DECIDED, value(&Command::Noop));
    assert_eq!(out.batch.map(|batch| batch.accepted), Some(vec![written]));
    let decided = PeerMessage::Decided {
        first: Slot(1),
        values: vec![value(&Command::Noop)],
        decided_up_to: Slot(3),
    };
    assert_eq!(out.early, vec![to(3, decided)]);
    assert_eq!(out.notices, vec![Notice::SlotRepaired { slot: Slot(1) }]);
    bench.receive(2, repair_response(None));
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::StaleResponse]);
}

/// If no peer can supply the value, a replica that requests it again gets a snapshot that covers the slot.
#[test]
fn unrepairable_slot_falls_back_to_a_snapshot() {
    let (mut bench, _) = with_corrupt_slot();
    let again = || ReplicaInput::Fetched {
        fetch: FETCH,
        values: None,
    };
    let out = bench.step(again());
    assert!(
        matches!(&out.checkpoint_tasks[..], [CheckpointTask::Checkpoint(_)]),
        "{out:?}"
    );
    let written = WrittenCheckpoint {
        bytes: 1,
        compacted_up_to: Slot::ZERO,
    };
    bench.step(ReplicaInput::Checkpointed(Ok(written)));
    let (to, from) = (ReplicaId(3), None);
    assert_eq!(
        bench.step(again()).checkpoint_tasks,
        vec![CheckpointTask::Read { to, from }]
    );
}

/// One response from a peer that knows the slot to be decided suffices.
#[test]
fn corrupt_record_is_repaired_from_a_decided_value() {
    let (mut bench, _) = with_corrupt_slot();
    let out = bench.receive(2, learn(1, vec![value(&Command::Noop)]));
    assert_eq!(out.batch.map(|batch| batch.accepted.len()), Some(1));
    assert_eq!(out.early.len(), 1, "the value is sent to replica 3");
}

/// L3, L10: a replica reports what it accepted once that is synced. If its own record is unreadable, it does
/// not respond, so that two such replicas do not query each other forever.
#[test] // Covers L3.
fn lost_record_is_not_reported_as_empty() {
    let (mut bench, _) = with_corrupt_slot();
    let repair = |slot| PeerMessage::Repair { slot: Slot(slot) };
    assert_eq!(bench.receive(2, repair(1)), StepOutput::default());
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::LostSlot]);
    assert_eq!(
        bench.receive(2, repair(2)).fetches.len(),
        1,
        "this slot is decided locally too"
    );
    bench.receive(2, accept(ballot(2, 2), 4, establish(4)));
    for (slot, accepted) in [(4, Some((ballot(2, 2), establish(4)))), (5, None)] {
        let slot = Slot(slot);
        let out = bench.receive(3, PeerMessage::Repair { slot });
        assert_eq!(
            out.gated,
            vec![to(3, PeerMessage::RepairResponse { slot, accepted })]
        );
    }
}

/// A slot evicted from memory may not be on disk yet, where an older record from a losing ballot may remain,
/// so the read waits for the sync. (Regression: the older value was sent as decided.)
#[test]
fn fetch_waits_until_evicted_slots_are_synced() {
    let (recovered, values) = disk(vec![accepted(1, ballot(1, 2), establish(1))], 0);
    let mut bench = ReplicaFixture::admitted(3, recovered, values);
    bench.replica.config.limits.max_retained_bytes = 0;
    let accept = |slot, decided_up_to| PeerMessage::Accept {
        ballot: ballot(2, 3),
        slot: Slot(slot),
        value: establish(2),
        decided_up_to: Slot(decided_up_to),
    };
    let mut group = GroupCommit::default();
    for message in [accept(1, 0), accept(2, 1), accept(3, 2)] {
        let input = message_from(3, ProcessNonce(3), message);
        let effects = bench.replica.step(bench.now, input);
        if group.is_idle() {
            group = GroupCommit::just_before(&effects);
        }
        assert!(group.push(effects).is_none());
    }
    let catch_up = message_from(2, ProcessNonce(2), PeerMessage::CatchUp { above: Slot::ZERO });
    assert!(group.push(bench.replica.step(bench.now, catch_up)).is_none());
    assert_eq!(group.next_write().map(|batch| batch.accepted.len()), Some(3));
    let synced = group.on_synced().into_iter();
    let fetches = synced.flat_map(|mut synced| synced.take_fetches());
    let expected = Fetch {
        to: ReplicaId(2),
        up_to: Slot(2),
        ..FETCH
    };
    assert!(fetches.eq([expected]));
}

/// A8: a decided entry from a newer binary stops the state machine and is reported. The replica keeps
/// accepting, but never leads.
#[test] // Covers A8.
fn replica_that_cannot_apply_reports_it_and_does_not_campaign() {
    let foreign = Bytes::from_static(&[200, 1, 2]);
    let (recovered, values) = disk(vec![accepted(1, ballot(1, 2), foreign)], 1);
    let (mut bench, out) = ReplicaFixture::started(3, recovered, values);
    assert!(
        matches!(&out.notices[..], [Notice::CannotApply { slot: Slot(1), .. }]),
        "{:?}",
        out.notices
    );
    for peer in [2, 3] {
        bench.receive(peer, hello_response(2, HandshakeResult::Consistent));
    }
    assert_eq!(bench.wait(600_000), StepOutput::default(), "no pre-vote");
    assert_eq!(
        bench
            .receive(3, accept(ballot(2, 3), 2, entry::noop()))
            .gated
            .len(),
        1
    );
}

/// A8: a value from a newer binary was accepted but not decided. This replica is elected, re-proposes it, and
/// cannot apply it. It steps down before serving any request, reports why, and never campaigns again.
#[test] // Covers A8.
fn leader_that_cannot_apply_steps_down_without_serving() {
    let foreign = Bytes::from_static(&[200, 1, 2]);
    let (recovered, values) = disk(vec![accepted(1, ballot(1, 1), foreign)], 0);
    let mut bench = ReplicaFixture::admitted(1, recovered, values);
    let (mut out, mut notices) = (bench.wait(600_000), vec![]);
    while !out.gated.is_empty() {
        out = bench.sync(&out);
        notices.append(&mut out.notices);
    }
    let reason = "a decided entry cannot be applied";
    assert!(
        matches!(
            &notices[..],
            [Notice::CannotApply { slot: Slot(1), .. }, Notice::SteppedDown { reason: found }] if *found == reason
        ),
        "{notices:?}"
    );
    for second in 1..10 {
        let out = bench.wait(1_000_000);
        assert_eq!((out.notices, out.responses), (vec![], vec![]));
        let rejection = Rejection::NotLeader { leader: None };
        assert_eq!(
            bench.send_request(query_outcome(second)).responses,
            [rejected(second, rejection)]
        );
    }
    let status = bench.replica.status();
    assert_eq!(
        (status.role, status.decided_up_to, status.applied_up_to),
        (RoleName::Follower, Slot(1), Slot::ZERO),
        "the status shows the lag"
    );
    assert!(status.failure.is_some(), "the status shows the cause");
}
