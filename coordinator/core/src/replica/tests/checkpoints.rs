//! Checkpoint scheduling, log compaction and snapshot installation.

use super::*;
use crate::paxos::{CheckpointChunk, CheckpointPosition};
use crate::replica::{StoreChunkResult, WrittenCheckpoint};
use crate::state_machine::StateMachine;
use alloc::boxed::Box;

/// Returns the state after this many entries.
fn state(up_to: u64) -> StateMachine {
    let mut machine = StateMachine::default();
    for slot in 1..=up_to {
        machine.apply(Slot(slot), &establish(2)).expect("a valid entry");
    }
    machine
}

fn decided(first: u64, up_to: u64) -> PeerMessage {
    PeerMessage::Decided {
        first: Slot(first),
        values: (first..=up_to).map(|_| establish(2)).collect(),
        decided_up_to: Slot(up_to),
    }
}

/// Returns the first or second chunk of a two-chunk checkpoint at this slot.
fn chunk(slot: u64, offset: u64) -> CheckpointChunk {
    CheckpointChunk {
        at: CheckpointPosition {
            slot: Slot(slot),
            offset,
        },
        length: 10,
        bytes: Bytes::from_static(b"state"),
    }
}

/// L8: segments are removed only below a durable checkpoint. Checkpoints are written one at a time when the
/// log has grown enough, and the log is compacted only up to the previous one.
#[test] // Covers L8.
fn a_checkpoint_is_due_when_the_log_has_grown() {
    let mut bench = ReplicaFixture::fresh(3);
    bench.replica.config.limits.min_checkpoint_bytes = 3 * 4096;
    let checkpoint_tasks = |out: StepOutput| out.checkpoint_tasks;
    assert_eq!(checkpoint_tasks(bench.receive(2, decided(1, 2))), vec![]);
    let due = vec![CheckpointTask::Checkpoint(Box::new(state(3)))];
    assert_eq!(checkpoint_tasks(bench.receive(2, decided(3, 3))), due);
    assert_eq!(
        checkpoint_tasks(bench.receive(2, decided(4, 9))),
        vec![],
        "one at a time"
    );
    let written = |bytes, compacted_up_to| {
        let compacted_up_to = Slot(compacted_up_to);
        ReplicaInput::Checkpointed(Ok(WrittenCheckpoint {
            bytes,
            compacted_up_to,
        }))
    };
    let due = vec![
        CheckpointTask::Compact,
        CheckpointTask::Checkpoint(Box::new(state(9))),
    ];
    assert_eq!(checkpoint_tasks(bench.step(written(10, 0))), due);
    assert_eq!(
        checkpoint_tasks(bench.step(written(100 * 4096, 3))),
        vec![CheckpointTask::Compact]
    );
    let small_growth = bench.receive(2, decided(10, 19));
    assert_eq!(checkpoint_tasks(small_growth), vec![]);
}

/// The log keeps growing after a failure, so the next attempt comes sooner than after a success.
#[test]
fn failed_checkpoint_is_reported_and_retried_soon() {
    let mut bench = ReplicaFixture::fresh(3);
    bench.replica.config.limits.min_checkpoint_bytes = 2 * 4096;
    let is_due = |out: &StepOutput| matches!(out.checkpoint_tasks[..], [CheckpointTask::Checkpoint(_)]);
    assert!(is_due(&bench.receive(2, decided(1, 2))));
    let written = WrittenCheckpoint {
        bytes: 50 * 4096,
        compacted_up_to: Slot::ZERO,
    };
    bench.step(ReplicaInput::Checkpointed(Ok(written)));
    assert_eq!(bench.replica.status().checkpoint_up_to, Slot(2));
    assert!(!is_due(&bench.receive(2, decided(3, 51))));
    assert!(is_due(&bench.receive(2, decided(52, 52))));
    let failure = |bench: &ReplicaFixture| bench.replica.status().checkpoint_failure;
    bench.step(ReplicaInput::Checkpointed(Err("no space".to_string())));
    assert_eq!(failure(&bench).as_deref(), Some("no space"));
    assert!(is_due(&bench.receive(2, decided(53, 54))));
    bench.step(ReplicaInput::Checkpointed(Ok(written)));
    assert_eq!(failure(&bench), None);
}

/// Under load, slots are compacted before they are scrubbed. (Regression: no second pass started.)
#[test]
fn scrub_overtaken_by_compaction_starts_a_new_pass() {
    let mut bench = ReplicaFixture::fresh(3);
    let round = |out: StepOutput| {
        let first = out.fetches.first().map(|fetch| fetch.first);
        (first, out.checkpoint_tasks.contains(&CheckpointTask::Verify))
    };
    bench.receive(2, decided(1, 5));
    assert_eq!(round(bench.wait(5_000_000)), (Some(Slot(1)), true));
    bench.step(ReplicaInput::Verified(true));
    bench.receive(2, decided(6, 9));
    bench.step(ReplicaInput::Checkpointed(Ok(WrittenCheckpoint {
        bytes: 10,
        compacted_up_to: Slot(7),
    })));
    assert_eq!(round(bench.wait(5_000_000)), (Some(Slot(8)), true));
}

/// L5: a promise carries its decided prefix and first retained slot. A peer that requests compacted slots
/// gets a snapshot.
#[test] // Covers L5.
fn compacted_slots_are_sent_as_a_snapshot() {
    let mut bench = ReplicaFixture::fresh(3);
    bench.replica.config.limits.max_retained_bytes = 0;
    bench.receive(2, decided(1, 5));
    bench.step(ReplicaInput::Checkpointed(Ok(WrittenCheckpoint {
        bytes: 10,
        compacted_up_to: Slot(3),
    })));
    let out = bench.receive(3, PeerMessage::CatchUp { above: Slot(2) });
    let read = |from| {
        let to = ReplicaId(3);
        vec![CheckpointTask::Read { to, from }]
    };
    assert_eq!((out.checkpoint_tasks, out.fetches), (read(None), vec![]));
    let out = bench.receive(3, PeerMessage::CatchUp { above: Slot(3) });
    assert_eq!(
        (out.checkpoint_tasks.len(), out.fetches.len()),
        (0, 1),
        "entries are smaller than a snapshot"
    );
    let position = chunk(5, 5).at;
    let out = bench.receive(3, PeerMessage::NextChunk(position));
    assert_eq!(out.checkpoint_tasks, read(Some(position)));
    let last_chunk = chunk(5, 5);
    let out = bench.step(ReplicaInput::ChunkRead {
        to: ReplicaId(3),
        chunk: last_chunk.clone(),
    });
    assert_eq!(out.early, vec![to(3, PeerMessage::Chunk(last_chunk))]);
    let (ballot, above) = (ballot(1, 2), Slot(5));
    let out = bench.receive(2, PeerMessage::Prepare { ballot, above });
    let message = &out.gated[0].message;
    assert!(
        matches!(message, PeerMessage::Promise { first_retained, .. } if *first_retained == Slot(4)),
        "{message:?}"
    );
}

/// L8, A15: a snapshot arrives in chunks, is installed once it is completely on disk, and never moves a
/// replica backward.
#[test] // Covers L8.
fn lagging_replica_installs_a_snapshot() {
    let mut bench = ReplicaFixture::fresh(3);
    let [first, second] = [chunk(7, 0), chunk(7, 5)];
    let early = bench.receive(3, PeerMessage::Chunk(second.clone()));
    assert_eq!(
        (early, bench.replica.ignored()),
        (StepOutput::default(), &[IgnoreReason::StaleResponse][..])
    );
    let out = bench.receive(2, PeerMessage::Chunk(first.clone()));
    assert_eq!(out.checkpoint_tasks, vec![CheckpointTask::Store(first)]);
    let out = bench.step(ReplicaInput::ChunkStored(StoreChunkResult::Partial));
    assert_eq!(out.early, vec![to(2, PeerMessage::NextChunk(second.at))]);
    bench.receive(3, PeerMessage::Chunk(second.clone()));
    assert_eq!(
        bench.replica.ignored(),
        [IgnoreReason::StaleResponse],
        "another replica may encode the same state differently"
    );
    let out = bench.receive(2, PeerMessage::Chunk(second.clone()));
    assert_eq!(out.checkpoint_tasks, vec![CheckpointTask::Store(second)]);
    assert_eq!(bench.replica.machine().applied_up_to(), Slot::ZERO);

    let out = bench.step(ReplicaInput::ChunkStored(StoreChunkResult::Complete(Box::new(
        state(7),
    ))));
    assert_eq!(out.notices, vec![Notice::SnapshotInstalled { slot: Slot(7) }]);
    let status = bench.replica.status();
    assert_eq!((status.applied_up_to, status.decided_up_to), (Slot(7), Slot(7)));
    assert_eq!(bench.replica.machine(), &state(7));
    bench.receive(2, decided(8, 8));
    assert_eq!(
        bench.replica.machine(),
        &state(8),
        "the log continues after the snapshot"
    );
    bench.step(ReplicaInput::ChunkStored(StoreChunkResult::Complete(Box::new(
        state(7),
    ))));
    assert_eq!(bench.replica.machine(), &state(8), "an older snapshot is ignored");
}

/// Returns a replica that has requested the second chunk of replica 2's checkpoint at slot 7.
fn downloading(mut bench: ReplicaFixture) -> ReplicaFixture {
    bench.receive(2, PeerMessage::Chunk(chunk(7, 0)));
    bench.step(ReplicaInput::ChunkStored(StoreChunkResult::Partial));
    bench
}

/// Regression: the responses of other peers restarted a transfer forever.
#[test]
fn only_its_sender_restarts_a_snapshot_transfer() {
    let mut bench = downloading(ReplicaFixture::fresh(3));
    bench.receive(3, decided(1, 2));
    for other in [chunk(2, 0), chunk(9, 0)] {
        assert_eq!(bench.receive(3, PeerMessage::Chunk(other)), StepOutput::default());
    }
    let out = bench.receive(2, PeerMessage::Chunk(chunk(9, 0)));
    assert_eq!(out.checkpoint_tasks, vec![CheckpointTask::Store(chunk(9, 0))]);
}

/// Regression: only a leader's heartbeat made a learner request a lost chunk again.
#[test]
fn learner_without_a_leader_retries_a_chunk_before_it_polls_again() {
    let mut bench = ReplicaFixture::fresh(3);
    bench.receive(2, learn(1, vec![super::members::without_replica_1(&[1])]));
    let mut bench = downloading(bench);
    let sent = (0..30).flat_map(|_| bench.wait(600_000).early);
    let requests = sent.filter(|sent| !matches!(sent.message, PeerMessage::Hello { .. }));
    let mut expected = vec![to(2, PeerMessage::NextChunk(chunk(7, 5).at)); 4];
    expected.extend([3, 2, 3].map(|peer| to(peer, PeerMessage::CatchUp { above: Slot(1) })));
    assert_eq!(requests.take(7).collect::<Vec<_>>(), expected);
}

/// Returns whether the first chunk of this peer's checkpoint starts a transfer.
fn accepts_offer(bench: &mut ReplicaFixture, from: u8) -> bool {
    let out = bench.receive(from, PeerMessage::Chunk(chunk(7, 0)));
    out.checkpoint_tasks == [CheckpointTask::Store(chunk(7, 0))]
}

/// The peer that responds first would otherwise be chosen again and again.
#[test]
fn sender_of_an_unusable_snapshot_is_declined_once() {
    for next_sender in [2, 3] {
        let mut bench = downloading(ReplicaFixture::fresh(3));
        bench.receive(2, PeerMessage::Chunk(chunk(7, 5)));
        bench.step(ReplicaInput::ChunkStored(StoreChunkResult::Failed));
        assert!(!accepts_offer(&mut bench, 2));
        assert!(accepts_offer(&mut bench, next_sender));
    }
}

/// Regression: every disconnect allowed another retry.
#[test]
fn sender_that_keeps_disconnecting_is_abandoned() {
    let mut bench = downloading(ReplicaFixture::fresh(3));
    for sequence in 1..=2 {
        bench.replica.checkpoints.on_peer_gone(ReplicaId(2));
        bench.wait(450_000);
        bench.receive(3, heartbeat(ballot(1, 3), 7, sequence));
    }
    assert!(!accepts_offer(&mut bench, 2));
    assert!(accepts_offer(&mut bench, 3));
}

/// Regression: if its next chunk was lost, a transfer that was no longer needed prevented checkpoints.
#[test]
fn snapshot_transfer_ends_when_catch_up_overtakes_it() {
    let mut bench = downloading(ReplicaFixture::fresh(3));
    bench.replica.config.limits.min_checkpoint_bytes = 4096;
    assert_eq!(bench.receive(3, decided(1, 6)).checkpoint_tasks, vec![]);
    let due = vec![CheckpointTask::Checkpoint(Box::new(state(7)))];
    assert_eq!(bench.receive(3, decided(7, 7)).checkpoint_tasks, due);
}

/// A10: a replica that lost its checkpoints knows nothing about the slots that they covered. It reports that
/// and accepts nothing there.
#[test] // Covers A10.
fn lost_state_is_not_treated_as_empty() {
    let recovered = RecoveredState {
        compacted_up_to: Slot(4),
        ..RecoveredState::default()
    };
    let mut bench = ReplicaFixture::admitted(3, recovered, vec![accepted(5, ballot(1, 2), establish(2))]);
    let vote = |slot| accept(ballot(2, 2), slot, establish(3));
    let out = bench.receive(2, vote(4));
    assert_eq!(
        (out.gated, bench.replica.ignored()),
        (vec![], &[IgnoreReason::LostSlot][..])
    );

    // A candidate counts such a promise only for the slots that it covers.
    let mut candidate = ReplicaFixture::fresh(3);
    let (own, campaigning) = candidate.campaign();
    candidate.sync(&campaigning);
    let mut lost = promise(own, vec![accepted(5, ballot(1, 2), establish(2))]);
    if let PeerMessage::Promise { first_retained, .. } = &mut lost {
        *first_retained = Slot(5);
    }
    candidate.receive(2, lost);
    assert_eq!(candidate.replica.status().role, RoleName::Candidate);
    assert_eq!(candidate.replica.lacks_readable(), Some(Slot(1)));
    let reported: Vec<_> = vec![accepted(1, ballot(1, 2), establish(2))];
    candidate.receive(3, promise(own, reported));
    assert_eq!(candidate.replica.status().role, RoleName::Leading);
}
