//! The Paxos group member: promises, accepts, ballots, elections, learning.

use super::*;
use crate::replica::Checkpointed;

/// "Each proposer remembers (in stable storage) the highest-numbered proposal it has tried to issue" (PMS, 2.5). Here a
/// count of starts stands for it: it is written before the first message leaves (L1).
#[test]
fn l1_a_start_is_on_disk_before_anything_leaves() {
    let (_, out) = Bench::started(3, Recovered::default(), vec![]);
    let meta = Meta {
        start: 1,
        ..Meta::default()
    };
    let expected = Out {
        batch: writes(meta),
        gated: to_both(&hello(1, 1, PROCESS)),
        ..Out::default()
    };
    assert_eq!(out, expected);
}

/// L10: before its directory was compared with what a majority knows, a replica promises nothing, not even by a nack.
#[test]
fn l10_a_replica_that_is_not_admitted_stays_out() {
    let (mut bench, _) = Bench::started(3, Recovered::default(), vec![]);
    for message in [
        prepare(ballot(1, 2), 0),
        Message::PreVote { attempt: 1 },
        accept(ballot(1, 2), 1, entry::noop()),
    ] {
        let out = bench.hear(2, message.clone());
        assert_eq!(
            (out, bench.replica.ignored()),
            (Out::default(), &[Ignored::NotAdmitted][..]),
            "{message:?}"
        );
    }
    let answer = answer_to_hello(1, Finding::Consistent);
    bench.hear(2, answer.clone());
    assert_eq!(bench.hear(3, answer).notices, vec![Notice::Admitted]);
}

/// L10: an answer to a former process of the directory proves nothing for this one.
#[test]
fn l10_an_answer_to_a_former_start_does_not_count() {
    let (recovered, values) = disk(vec![accepted(1, ballot(1, 2), establish(1))], 1);
    let (mut bench, _) = Bench::started(3, recovered, values);
    assert_eq!(
        bench.hear(2, answer_to_hello(1, Finding::Consistent)),
        Out::default()
    );
    assert_eq!(bench.replica.ignored(), &[Ignored::StaleAnswer]);
    let text = "an older copy".to_string();
    let out = bench.hear(2, answer_to_hello(2, Finding::Contradiction(text.clone())));
    let contradiction = text.clone();
    assert_eq!(out.notices, [Notice::NotAdmitted { contradiction }]);
    let admission = bench.replica.status().admission;
    assert_eq!(admission, Admission::Refused { contradiction: text });
}

/// "An acceptor records its intended response in stable storage before actually sending the response." (PMS, 2.5; L2)
#[test]
fn phase_1b_a_promise_leaves_after_it_is_on_disk() {
    let mut bench = Bench::fresh(3);
    let out = bench.hear(2, prepare(ballot(4, 2), 0));
    let meta = Meta {
        promised: ballot(4, 2),
        ..bench.meta()
    };
    let expected = Out {
        batch: writes(meta),
        gated: vec![to(2, promise(ballot(4, 2), vec![]))],
        ..Out::default()
    };
    assert_eq!(out, expected);
}

/// "It accepts the proposal unless it has already responded to a prepare request having a number greater than n."
/// (PMS, 2.2, phase 2b)
#[test]
fn phase_2b_a_lower_ballot_is_refused_and_leaves_no_trace() {
    let mut bench = Bench::fresh(3);
    bench.hear(2, prepare(ballot(4, 2), 0));
    let accept = |ballot| accept(ballot, 1, establish(1));
    let out = bench.hear(3, accept(ballot(3, 3)));
    assert_eq!(out, Out::gated(vec![to(3, nack(ballot(3, 3), ballot(4, 2)))]));

    let out = bench.hear(2, accept(ballot(4, 2)));
    let meta = Meta {
        accepted_up_to: Slot(1),
        ..bench.meta()
    };
    let expected = Out {
        batch: Some(Batch {
            meta,
            accepted: vec![accepted(1, ballot(4, 2), establish(1))],
        }),
        gated: vec![to(2, has_accepted(ballot(4, 2), 1))],
        notices: vec![Notice::Following(ReplicaId(2))],
        ..Out::default()
    };
    assert_eq!(out, expected);

    // Repeated, it is answered again and written once.
    let out = bench.hear(2, accept(ballot(4, 2)));
    let answer = has_accepted(ballot(4, 2), 1);
    assert_eq!(out, Out::gated(vec![to(2, answer)]));
}

/// "A candidate only increments its term if it first learns from a majority of the cluster that they would be willing to
/// grant the candidate their votes." (Ongaro, *Consensus: Bridging Theory and Practice*, 9.6)
#[test]
fn a_pre_vote_changes_nothing_and_a_grant_begins_phase_1() {
    let mut bench = Bench::fresh(3);
    let before = bench.meta();
    let attempt = bench.begin_pre_vote();
    assert_eq!(bench.meta(), before);
    let answer = |granted| Message::PreVoteAnswer {
        attempt,
        granted,
        round: 6,
        decided_up_to: Slot::ZERO,
    };
    assert_eq!(bench.hear(3, answer(false)), Out::default());
    let out = bench.hear(2, answer(true));
    // The next round goes above the highest one heard of, so that it is not refused at once.
    let own = ballot(7, 1);
    let expected = Out {
        batch: writes(Meta {
            promised: own,
            ..before
        }),
        gated: [to_both(&prepare(own, 0)), vec![to(1, promise(own, vec![]))]].concat(),
        ..Out::default()
    };
    assert_eq!(out, expected);
}

/// Replicas deny while they hear a leader that hears a quorum, and grant once that leader says it hears none (Omni-Paxos,
/// section 3: a replica must not keep another from leading by following one that cannot).
#[test]
fn a_pre_vote_is_denied_while_a_leader_with_a_quorum_is_heard() {
    let mut bench = Bench::fresh(3);
    let answer = |granted| {
        let answer = Message::PreVoteAnswer {
            attempt: 9,
            granted,
            round: 1,
            decided_up_to: Slot::ZERO,
        };
        Out::early(vec![to(3, answer)])
    };
    bench.hear(2, heartbeat(ballot(1, 2), 0, 1));
    assert_eq!(bench.hear(3, Message::PreVote { attempt: 9 }), answer(false));
    bench.hear(2, farewell(ballot(1, 2), 0, 1));
    assert_eq!(bench.hear(3, Message::PreVote { attempt: 9 }), answer(true));
    bench.hear(2, heartbeat(ballot(1, 2), 0, 1));
    bench.wait(250_000);
    assert_eq!(
        bench.hear(3, Message::PreVote { attempt: 9 }),
        answer(true),
        "silence is no leader"
    );
}

/// L2: "a replica's own promise ... only after the sync". A quorum of two needs the own promise on disk.
#[test]
fn l2_the_own_promise_counts_only_after_its_sync() {
    let mut bench = Bench::fresh(3);
    let (own, standing) = bench.stand();
    assert_eq!(bench.hear(2, promise(own, vec![])), Out::default());
    assert_eq!(bench.replica.status().role, RoleName::Candidate);
    let out = bench.sync(&standing);
    assert_eq!(bench.replica.status().role, RoleName::Leading);
    assert!(
        out.batch.is_some_and(|batch| batch.accepted.len() == 1),
        "its first entry is on its way"
    );
}

/// "v is the value of the highest-numbered proposal among the responses" (PMS, 2.2, phase 2a), and a gap is filled with
/// "a special 'no-op' command that leaves the state unchanged" (PMS, 3).
#[test]
fn phase_2a_reported_values_are_proposed_again_and_gaps_become_noops() {
    let (recovered, values) = disk(vec![accepted(1, ballot(1, 2), establish(1))], 0);
    let mut bench = Bench::admitted(3, recovered, values);
    let (own, standing) = bench.stand();
    bench.sync(&standing);
    let reported = vec![
        accepted(1, ballot(2, 3), establish(2)),
        accepted(3, ballot(2, 3), value(&Command::Noop)),
    ];
    let out = bench.hear(2, promise(own, reported));
    let accepts = [establish(2), entry::noop(), value(&Command::Noop)];
    let accepts = (1..)
        .zip(accepts)
        .map(|(slot, value)| to(3, accept(own, slot, value)));
    let to_3 = out.early.iter().filter(|envelope| envelope.to == ReplicaId(3));
    assert!(to_3.take(3).cloned().eq(accepts), "{out:?}");
    let written = out.batch.map(|batch| batch.accepted.len());
    assert_eq!(written, Some(4), "then its own first entry");
}

/// A follower acknowledges a new entry before it applies the earlier ones that the same envelope calls decided. The
/// next step applies them, whatever brings it.
#[test]
fn what_is_decided_is_applied_after_the_new_entry_is_acknowledged() {
    let accept = |slot, decided_up_to| Message::Accept {
        ballot: ballot(1, 2),
        slot,
        value: establish(1),
        decided_up_to,
    };
    let mut bench = Bench::fresh(3);
    bench.hear(2, accept(Slot(1), Slot::ZERO));
    let input = said(2, ProcessNonce(2), accept(Slot(2), Slot(1)));
    let out = open(bench.replica.step_many(bench.now, [input]));
    let accepted = has_accepted(ballot(1, 2), 2);
    assert_eq!(out.gated, [to(2, accepted)]);
    assert!(out.batch.is_some() && bench.replica.has_postponed());
    assert_eq!(bench.replica.machine().applied_up_to(), Slot::ZERO);

    let out = open(bench.replica.step_many(bench.now, []));
    assert_eq!(
        out,
        Out::default(),
        "the decided prefix is written with the next entry"
    );
    assert_eq!(bench.replica.machine().applied_up_to(), Slot(1));
    assert!(!bench.replica.has_postponed());
}

/// L2: accept requests may leave before the leader's own sync; its own count waits for it. With one follower's word there
/// is no quorum until then.
#[test]
fn l2_the_own_accepted_counts_only_after_its_sync() {
    let mut bench = Bench::fresh(3);
    let (own, leading) = bench.lead();
    assert!(
        leading
            .early
            .iter()
            .any(|one| matches!(one.message, Message::Accept { slot: Slot(1), .. }))
    );
    let accepted = has_accepted(own, 1);
    assert_eq!(bench.hear(2, accepted.clone()), Out::default());
    assert_eq!(
        bench.hear(2, accepted),
        Out::default(),
        "one follower is one, however often it says so"
    );
    assert_eq!(bench.replica.status().decided_up_to, Slot::ZERO);
    let out = bench.sync(&leading);
    assert_eq!(bench.replica.status().decided_up_to, Slot(1));
    assert_eq!(out, Out::notices(vec![Notice::Leading(own)]));
}

/// "A value is chosen when a single proposal with that value has been accepted by a majority of the acceptors." (PMS, 2.1)
/// Accepts of different ballots are never added up.
#[test]
fn accepts_of_another_ballot_do_not_count() {
    let mut bench = Bench::fresh(3);
    let (own, leading) = bench.lead();
    bench.sync(&leading);
    for other in [
        ballot(own.round, 2),
        ballot(own.round + 1, 1),
        Ballot { start: 9, ..own },
    ] {
        assert_eq!(bench.hear(3, has_accepted(other, 1)), Out::default());
        assert_eq!(bench.replica.ignored(), &[Ignored::StaleBallot]);
    }
    assert_eq!(bench.replica.status().decided_up_to, Slot::ZERO);
}

/// L4: "decided up to here" speaks of the leader's ballot. A value accepted in an older one may have lost, so the slot is
/// asked for.
#[test]
fn l4_a_value_of_an_older_ballot_is_fetched_and_not_taken() {
    let (recovered, values) = disk(vec![accepted(1, ballot(1, 2), establish(1))], 0);
    let mut bench = Bench::admitted(3, recovered, values);
    let out = bench.hear(3, heartbeat(ballot(2, 3), 1, 4));
    let answer = heard(ballot(2, 3), 4, bench.now.wall);
    let expected = Out {
        early: vec![to(3, answer), to(3, Message::CatchUp { above: Slot::ZERO })],
        notices: vec![Notice::Following(ReplicaId(3))],
        ..Out::default()
    };
    assert_eq!(out, expected);
    let out = bench.hear(3, learn(1, vec![establish(2)]));
    let learned = accepted(1, Ballot::DECIDED, establish(2));
    assert_eq!(out.batch.map(|batch| batch.accepted), Some(vec![learned]));
    assert_eq!(bench.replica.decided_value(Slot(1)), Some(&establish(2)));
}

/// The fetch for replica 3, which has no slot yet.
const FETCH: Fetch = Fetch {
    to: ReplicaId(3),
    first: Slot(1),
    up_to: Slot(3),
    is_for_recall: false,
};

/// A replica that has three decided slots on disk, and only the last in memory.
fn with_last_in_memory() -> Bench {
    let (recovered, values) = disk(noops(3), 3);
    let mut bench = Bench::admitted(3, recovered, values);
    bench.replica.config.limits.retained_bytes_max = 0;
    bench.wait(1);
    bench
}

/// What no longer lies in memory is read from the log by the driver.
#[test]
fn slots_that_left_memory_are_fetched_for_a_lagging_peer() {
    let mut bench = with_last_in_memory();
    let out = bench.hear(3, Message::CatchUp { above: Slot::ZERO });
    assert_eq!(out.fetches, [FETCH]);
    let values = vec![value(&Command::Noop); 3];
    let out = bench.step(Input::Fetched {
        fetch: FETCH,
        values: Some(values.clone()),
    });
    assert_eq!(out, Out::early(vec![to(3, learn(1, values))]));
}

/// The same replica, after it could not read the first slot for replica 3.
fn rotten() -> (Bench, Out) {
    let mut bench = with_last_in_memory();
    let (fetch, values) = (FETCH, None);
    let out = bench.step(Input::Fetched { fetch, values });
    (bench, out)
}

fn recalled(accepted: Option<(Ballot, Bytes)>) -> Message {
    let slot = Slot(1);
    Message::Recalled { slot, accepted }
}

/// P2c: if a decided slot cannot be read any more, the peers are asked what they accepted in it. The record is written
/// anew, and sent to the peer that waits for it.
#[test]
fn p2c_a_rotten_record_is_written_anew_with_what_a_quorum_accepted() {
    let (mut bench, out) = rotten();
    let recall = Message::Recall { slot: Slot(1) };
    assert_eq!(out.early, to_both(&recall));
    let older = recalled(Some((ballot(1, 1), establish(1))));
    assert_eq!(bench.hear(3, older), Out::default(), "it may have lost");
    let out = bench.hear(2, recalled(Some((ballot(1, 2), value(&Command::Noop)))));
    let written = accepted(1, Ballot::DECIDED, value(&Command::Noop));
    assert_eq!(out.batch.map(|batch| batch.accepted), Some(vec![written]));
    let decided = Message::Decided {
        first: Slot(1),
        values: vec![value(&Command::Noop)],
        decided_up_to: Slot(3),
    };
    assert_eq!(out.early, vec![to(3, decided)]);
    assert_eq!(out.notices, vec![Notice::Restored { slot: Slot(1) }]);
    bench.hear(2, recalled(None));
    assert_eq!(bench.replica.ignored(), &[Ignored::StaleAnswer]);
}

/// If no peer can tell the value, the replica that asks for it again is sent a checkpoint of the state after the slot.
#[test]
fn a_peer_that_nobody_can_tell_a_slot_gets_the_state_behind_it() {
    let (mut bench, _) = rotten();
    let again = || Input::Fetched {
        fetch: FETCH,
        values: None,
    };
    let out = bench.step(again());
    assert!(
        matches!(&out.checkpoint_tasks[..], [CheckpointTask::Checkpoint(_)]),
        "{out:?}"
    );
    let written = Checkpointed {
        bytes: 1,
        forgotten_up_to: Slot::ZERO,
    };
    bench.step(Input::Checkpointed(Ok(written)));
    let (to, from) = (ReplicaId(3), None);
    assert_eq!(
        bench.step(again()).checkpoint_tasks,
        vec![CheckpointTask::Read { to, from }]
    );
}

/// A peer that knows the slot as decided answers with its value, and that is enough.
#[test]
fn a_rotten_record_is_written_anew_with_what_a_peer_knows_as_decided() {
    let (mut bench, _) = rotten();
    let out = bench.hear(2, learn(1, vec![value(&Command::Noop)]));
    assert_eq!(out.batch.map(|batch| batch.accepted.len()), Some(1));
    assert_eq!(out.early.len(), 1, "replica 3 is told");
}

/// L3, L10: a replica that is asked says what it accepted, once that is on disk. If it cannot read its own record, it
/// says nothing, so that two such replicas do not ask each other for ever.
#[test]
fn l3_who_has_lost_a_record_does_not_call_it_empty() {
    let (mut bench, _) = rotten();
    let recall = |slot| Message::Recall { slot: Slot(slot) };
    assert_eq!(bench.hear(2, recall(1)), Out::default());
    assert_eq!(bench.replica.ignored(), &[Ignored::LostSlot]);
    assert_eq!(
        bench.hear(2, recall(2)).fetches.len(),
        1,
        "it is decided here, too"
    );
    bench.hear(2, accept(ballot(2, 2), 4, establish(4)));
    for (slot, accepted) in [(4, Some((ballot(2, 2), establish(4)))), (5, None)] {
        let slot = Slot(slot);
        let out = bench.hear(3, Message::Recall { slot });
        assert_eq!(out.gated, vec![to(3, Message::Recalled { slot, accepted })]);
    }
}

/// A slot that leaves memory may not be on disk yet, and the disk may hold an older record of it, of a ballot that lost:
/// the read waits for the sync. (Found by the cluster test: the older value was sent as decided.)
#[test]
fn a_fetch_waits_until_what_left_memory_is_on_disk() {
    let (recovered, values) = disk(vec![accepted(1, ballot(1, 2), establish(1))], 0);
    let mut bench = Bench::admitted(3, recovered, values);
    bench.replica.config.limits.retained_bytes_max = 0;
    let accept = |slot, decided_up_to| Message::Accept {
        ballot: ballot(2, 3),
        slot: Slot(slot),
        value: establish(2),
        decided_up_to: Slot(decided_up_to),
    };
    let mut group = GroupCommit::default();
    for message in [accept(1, 0), accept(2, 1), accept(3, 2)] {
        let input = said(3, ProcessNonce(3), message);
        let effects = bench.replica.step(bench.now, input);
        if group.is_idle() {
            group = GroupCommit::just_before(&effects);
        }
        assert!(group.push(effects).is_none());
    }
    let question = said(2, ProcessNonce(2), Message::CatchUp { above: Slot::ZERO });
    assert!(group.push(bench.replica.step(bench.now, question)).is_none());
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

/// A8: a decided entry of a newer program stops the applying, loudly; the replica goes on accepting and never leads.
#[test]
fn a8_a_replica_that_cannot_apply_says_so_and_does_not_stand() {
    let foreign = Bytes::from_static(&[200, 1, 2]);
    let (recovered, values) = disk(vec![accepted(1, ballot(1, 2), foreign)], 1);
    let (mut bench, out) = Bench::started(3, recovered, values);
    assert!(
        matches!(&out.notices[..], [Notice::CannotApply { slot: Slot(1), .. }]),
        "{:?}",
        out.notices
    );
    for peer in [2, 3] {
        bench.hear(peer, answer_to_hello(2, Finding::Consistent));
    }
    assert_eq!(bench.wait(600_000), Out::default(), "no pre-vote");
    assert_eq!(
        bench.hear(3, accept(ballot(2, 3), 2, entry::noop())).gated.len(),
        1
    );
}

/// A8: a newer program's value was accepted and not decided. This replica is elected, proposes the value again, and
/// then cannot apply it. It steps down before it has served anybody, says why, and never stands again.
#[test]
fn a8_a_leader_that_cannot_apply_steps_down_and_serves_nobody() {
    let foreign = Bytes::from_static(&[200, 1, 2]);
    let (recovered, values) = disk(vec![accepted(1, ballot(1, 1), foreign)], 0);
    let mut bench = Bench::admitted(1, recovered, values);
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
        assert_eq!((out.notices, out.told), (vec![], vec![]));
        let refusal = Refusal::NotLeader { leader: None };
        assert_eq!(bench.ask(ask_outcome(second)).told, [refused(second, refusal)]);
    }
    let status = bench.replica.status();
    assert_eq!(
        (status.role, status.decided_up_to, status.applied_up_to),
        (RoleName::Follower, Slot(1), Slot::ZERO),
        "the lag shows in the status"
    );
    assert!(status.failure.is_some(), "and so does its cause");
}
