//! L2, persist before send: effects that depend on a write are released after it, through the process's
//! single gate.

use super::*;

/// Returns the effects of an `Accept` and its duplicate. The second response depends on the first one's
/// write.
fn two_steps() -> [Effects<Unsynced>; 2] {
    let mut bench = ReplicaFixture::fresh(3);
    let input = message_from(2, ProcessNonce(2), accept(ballot(1, 2), 1, establish(1)));
    let mut step = || bench.replica.step(bench.now, input.clone());
    [step(), step()]
}

#[test] // Covers L2.
fn response_without_a_write_waits_for_the_previous_write() {
    let [first, second] = two_steps();
    assert!(second.batch().is_none(), "nothing new to write");
    let mut group = GroupCommit::just_before(&first);
    assert!(group.push(first).is_none());
    assert!(group.push(second).is_none());
    assert!(group.next_write().is_some());
    let left = group.on_synced().into_iter().flat_map(Effects::into_gated);
    assert_eq!(left.count(), 2);
}

/// A second gate does not know about the pending write, and would release the response before it is synced.
#[test] // Covers L2.
#[should_panic(expected = "must pass through one gate")]
fn second_gate_panics() {
    let [first, second] = two_steps();
    let mut group = GroupCommit::just_before(&first);
    assert!(group.push(first).is_none());
    let _ = GroupCommit::default().push(second);
}

#[test] // Covers L2.
#[should_panic(expected = "must pass through one gate")]
fn gate_that_missed_a_step_panics() {
    let [first, second] = two_steps();
    let mut group = GroupCommit::just_before(&first);
    let _ = group.push(second);
}

/// Effects cannot pass through another process's gate, even if their step numbers are consecutive.
#[test] // Covers L2.
#[should_panic(expected = "must pass through one gate")]
fn gate_of_another_process_panics() {
    let [first, mut second] = two_steps();
    let mut group = GroupCommit::just_before(&first);
    assert!(group.push(first).is_none());
    second.override_process(ProcessNonce(0xfeed));
    let _ = group.push(second);
}
