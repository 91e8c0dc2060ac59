//! Checkpoints: when one is due, which slots the log may drop, and how a peer's state replaces a replica's own.

use super::*;
use crate::machine::Machine;
use crate::paxos::{Piece, Place};
use crate::replica::{Checkpointed, Kept};
use alloc::boxed::Box;

/// The state after so many entries.
fn state(up_to: u64) -> Machine {
    let mut machine = Machine::default();
    for slot in 1..=up_to {
        machine.apply(Slot(slot), &establish(2)).expect("an entry");
    }
    machine
}

fn decided(first: u64, up_to: u64) -> Message {
    Message::Decided {
        first: Slot(first),
        values: (first..=up_to).map(|_| establish(2)).collect(),
        decided_up_to: Slot(up_to),
    }
}

/// The first half of a checkpoint after this slot, or the second.
fn half(slot: u64, offset: u64) -> Piece {
    Piece {
        at: Place {
            slot: Slot(slot),
            offset,
        },
        length: 10,
        bytes: Bytes::from_static(b"state"),
    }
}

/// L8: "segments go only below a durable checkpoint". A checkpoint is written when the log has grown enough, one at a
/// time. The log drops only the slots up to the checkpoint before it.
#[test]
fn l8_a_checkpoint_is_due_when_the_log_has_grown() {
    let mut bench = Bench::fresh(3);
    bench.replica.config.limits.checkpoint_bytes_min = 3 * 4096;
    let checkpoint_tasks = |out: Out| out.checkpoint_tasks;
    assert_eq!(checkpoint_tasks(bench.hear(2, decided(1, 2))), vec![]);
    let due = vec![CheckpointTask::Checkpoint(Box::new(state(3)))];
    assert_eq!(checkpoint_tasks(bench.hear(2, decided(3, 3))), due);
    assert_eq!(
        checkpoint_tasks(bench.hear(2, decided(4, 9))),
        vec![],
        "one at a time"
    );
    let written = |bytes, forgotten_up_to| {
        let forgotten_up_to = Slot(forgotten_up_to);
        Input::Checkpointed(Ok(Checkpointed {
            bytes,
            forgotten_up_to,
        }))
    };
    let due = vec![
        CheckpointTask::Forget,
        CheckpointTask::Checkpoint(Box::new(state(9))),
    ];
    assert_eq!(checkpoint_tasks(bench.step(written(10, 0))), due);
    assert_eq!(
        checkpoint_tasks(bench.step(written(100 * 4096, 3))),
        vec![CheckpointTask::Forget]
    );
    let small_beside_the_state = bench.hear(2, decided(10, 19));
    assert_eq!(checkpoint_tasks(small_beside_the_state), vec![]);
}

/// After a failure the log goes on growing, so the next attempt comes sooner than after a success.
#[test]
fn a_checkpoint_that_failed_is_told_and_tried_again_soon() {
    let mut bench = Bench::fresh(3);
    bench.replica.config.limits.checkpoint_bytes_min = 2 * 4096;
    let is_due = |out: &Out| matches!(out.checkpoint_tasks[..], [CheckpointTask::Checkpoint(_)]);
    assert!(is_due(&bench.hear(2, decided(1, 2))));
    let written = Checkpointed {
        bytes: 50 * 4096,
        forgotten_up_to: Slot::ZERO,
    };
    bench.step(Input::Checkpointed(Ok(written)));
    assert_eq!(bench.replica.status().checkpoint_up_to, Slot(2));
    assert!(!is_due(&bench.hear(2, decided(3, 51))));
    assert!(is_due(&bench.hear(2, decided(52, 52))));
    let failure = |bench: &Bench| bench.replica.status().checkpoint_failure;
    bench.step(Input::Checkpointed(Err("no space".to_string())));
    assert_eq!(failure(&bench).as_deref(), Some("no space"));
    assert!(is_due(&bench.hear(2, decided(53, 54))));
    bench.step(Input::Checkpointed(Ok(written)));
    assert_eq!(failure(&bench), None);
}

/// Under load the log drops slots before they are read again. (There used to be no second round then.)
#[test]
fn a_scrub_that_the_log_has_left_behind_begins_its_next_round() {
    let mut bench = Bench::fresh(3);
    let round = |out: Out| {
        let first = out.fetches.first().map(|fetch| fetch.first);
        (first, out.checkpoint_tasks.contains(&CheckpointTask::Verify))
    };
    bench.hear(2, decided(1, 5));
    assert_eq!(round(bench.wait(5_000_000)), (Some(Slot(1)), true));
    bench.step(Input::Verified(true));
    bench.hear(2, decided(6, 9));
    bench.step(Input::Checkpointed(Ok(Checkpointed {
        bytes: 10,
        forgotten_up_to: Slot(7),
    })));
    assert_eq!(round(bench.wait(5_000_000)), (Some(Slot(8)), true));
}

/// L5: "a promise names its decided prefix and its first retained slot". A peer that asks for less gets a checkpoint.
#[test]
fn l5_what_has_left_the_log_is_sent_as_a_checkpoint() {
    let mut bench = Bench::fresh(3);
    bench.replica.config.limits.retained_bytes_max = 0;
    bench.hear(2, decided(1, 5));
    bench.step(Input::Checkpointed(Ok(Checkpointed {
        bytes: 10,
        forgotten_up_to: Slot(3),
    })));
    let out = bench.hear(3, Message::CatchUp { above: Slot(2) });
    let read = |from| {
        let to = ReplicaId(3);
        vec![CheckpointTask::Read { to, from }]
    };
    assert_eq!((out.checkpoint_tasks, out.fetches), (read(None), vec![]));
    let out = bench.hear(3, Message::CatchUp { above: Slot(3) });
    assert_eq!(
        (out.checkpoint_tasks.len(), out.fetches.len()),
        (0, 1),
        "entries are fewer"
    );
    let place = half(5, 5).at;
    let out = bench.hear(3, Message::NextPiece(place));
    assert_eq!(out.checkpoint_tasks, read(Some(place)));
    let piece = half(5, 5);
    let out = bench.step(Input::PieceRead {
        to: ReplicaId(3),
        piece: piece.clone(),
    });
    assert_eq!(out.early, vec![to(3, Message::Piece(piece))]);
    let (ballot, above) = (ballot(1, 2), Slot(5));
    let out = bench.hear(2, Message::Prepare { ballot, above });
    let said = &out.gated[0].message;
    assert!(
        matches!(said, Message::Promise { first_retained, .. } if *first_retained == Slot(4)),
        "{said:?}"
    );
}

/// L8, A15: a peer's state arrives piece by piece, counts once all of it is on disk, and never takes a replica back.
#[test]
fn l8_a_lagging_replica_takes_a_state_over() {
    let mut bench = Bench::fresh(3);
    let [first, second] = [half(7, 0), half(7, 5)];
    let early = bench.hear(3, Message::Piece(second.clone()));
    assert_eq!(
        (early, bench.replica.ignored()),
        (Out::default(), &[Ignored::StaleAnswer][..])
    );
    let out = bench.hear(2, Message::Piece(first.clone()));
    assert_eq!(out.checkpoint_tasks, vec![CheckpointTask::Keep(first)]);
    let out = bench.step(Input::Kept(Kept::Piece));
    assert_eq!(out.early, vec![to(2, Message::NextPiece(second.at))]);
    bench.hear(3, Message::Piece(second.clone()));
    assert_eq!(
        bench.replica.ignored(),
        [Ignored::StaleAnswer],
        "another replica writes the same state in other bytes"
    );
    let out = bench.hear(2, Message::Piece(second.clone()));
    assert_eq!(out.checkpoint_tasks, vec![CheckpointTask::Keep(second)]);
    assert_eq!(bench.replica.machine().applied_up_to(), Slot::ZERO);

    let out = bench.step(Input::Kept(Kept::Whole(Box::new(state(7)))));
    assert_eq!(out.notices, vec![Notice::TookOver { slot: Slot(7) }]);
    let status = bench.replica.status();
    assert_eq!((status.applied_up_to, status.decided_up_to), (Slot(7), Slot(7)));
    assert_eq!(bench.replica.machine(), &state(7));
    bench.hear(2, decided(8, 8));
    assert_eq!(bench.replica.machine(), &state(8), "the log goes on behind it");
    bench.step(Input::Kept(Kept::Whole(Box::new(state(7)))));
    assert_eq!(bench.replica.machine(), &state(8), "and never back");
}

/// A10: a replica that has lost its checkpoints knows nothing of the slots that they covered. It says so, and votes for
/// nothing there.
#[test]
fn a10_a_lost_state_is_not_an_empty_one() {
    let recovered = Recovered {
        forgotten_up_to: Slot(4),
        ..Recovered::default()
    };
    let mut bench = Bench::admitted(3, recovered, vec![accepted(5, ballot(1, 2), establish(2))]);
    let vote = |slot| accept(ballot(2, 2), slot, establish(3));
    let out = bench.hear(2, vote(4));
    assert_eq!(
        (out.gated, bench.replica.ignored()),
        (vec![], &[Ignored::LostSlot][..])
    );

    // A candidate counts its promise only for slots of which it knows something.
    let mut candidate = Bench::fresh(3);
    let (own, standing) = candidate.stand();
    candidate.sync(&standing);
    let mut lost = promise(own, vec![accepted(5, ballot(1, 2), establish(2))]);
    if let Message::Promise { first_retained, .. } = &mut lost {
        *first_retained = Slot(5);
    }
    candidate.hear(2, lost);
    assert_eq!(candidate.replica.status().role, RoleName::Candidate);
    assert_eq!(candidate.replica.lacks_readable(), Some(Slot(1)));
    let told: Vec<_> = vec![accepted(1, ballot(1, 2), establish(2))];
    candidate.hear(3, promise(own, told));
    assert_eq!(candidate.replica.status().role, RoleName::Leading);
}
