//! Failed log writes and temporarily full disks.

use super::*;

fn accept_in(slot: u64) -> PeerMessage {
    accept(ballot(1, 2), slot, establish(1))
}

/// Delivers an `Accept` for slot 1 and a write failure in the same step.
fn fail_with_an_accept(bench: &mut ReplicaFixture, kind: WriteFailure) -> StepOutput {
    let message = message_from(2, ProcessNonce(2), accept_in(1));
    let text = "no space".to_string();
    let failed = ReplicaInput::WriteFailed { text, kind };
    collect_output(bench.replica.step_many(bench.now, [message, failed]))
}

/// L9: a value that arrives with a write failure is not written, and nothing that depends on it is sent.
#[test] // Covers L9.
fn after_a_failed_write_nothing_is_acknowledged() {
    let mut bench = ReplicaFixture::fresh(3);
    let out = fail_with_an_accept(&mut bench, WriteFailure::Broken);
    assert_eq!((out.batch, out.gated), (None, vec![]));
    assert_eq!(bench.receive(2, accept_in(2)), StepOutput::default());
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::NotWritable]);
    assert_eq!(bench.replica.status().failure, Some("no space".to_string()));
}

/// A full disk is treated like a slow one: earlier values are written once there is space, so that memory and
/// disk agree. Meanwhile the replica accepts nothing that needs space and sends nothing that depends on a
/// write.
#[test] // Covers L9.
fn replica_resumes_after_a_full_disk() {
    let mut bench = ReplicaFixture::fresh(3);
    let out = fail_with_an_accept(&mut bench, WriteFailure::Full);
    let written = out.batch.expect("the batch waits for disk space").accepted;
    assert_eq!(written, vec![accepted(1, ballot(1, 2), establish(1))]);
    assert_eq!(out.gated, vec![]);
    assert_eq!(bench.receive(2, accept_in(2)), StepOutput::default());
    assert_eq!(bench.replica.ignored(), &[IgnoreReason::NotWritable]);

    assert_eq!(bench.step(ReplicaInput::WritesResumed), StepOutput::default());
    assert_eq!(bench.replica.status().failure, None);
    for (slot, is_new) in [(1, false), (2, true)] {
        let out = bench.receive(2, accept_in(slot));
        let acknowledged = has_accepted(ballot(1, 2), slot);
        assert_eq!(
            (out.batch.is_some(), out.gated),
            (is_new, vec![to(2, acknowledged)]),
            "slot {slot}"
        );
    }
}

/// L10: the admission is persisted even while the disk is full, since metadata needs no extra space.
#[test] // Covers L10.
fn admission_is_persisted_despite_a_full_disk() {
    let (mut bench, _) = ReplicaFixture::started(3, RecoveredState::default(), vec![]);
    let (text, kind) = ("no space".to_string(), WriteFailure::Full);
    bench.step(ReplicaInput::WriteFailed { text, kind });
    let mut last = StepOutput::default();
    for peer in [2, 3] {
        last = bench.receive(peer, hello_response(1, HandshakeResult::Consistent));
    }
    let meta = last.batch.expect("the batch waits for disk space").meta;
    assert!(meta.was_admitted(ReplicaId(1), Incarnation([1; 16])));
}
