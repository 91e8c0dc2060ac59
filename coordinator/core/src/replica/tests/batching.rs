//! When the leader holds outcomes back for a larger entry.

use super::*;

/// Proposes an abort of a transaction that began `age_ms` ago.
fn propose_aged(bench: &mut ReplicaFixture, number: u8, age_ms: u64) -> StepOutput {
    let decide = abort_at(bench.now.wall.minus(age_ms), number);
    bench.send_request(propose_as(number.into(), &decide))
}

/// Returns the number of commands that the step has put into the log.
fn command_count(out: &StepOutput) -> usize {
    out.batch.as_ref().map_or(0, |_| entry_in(out).commands.len())
}

/// The transactions on a hot row are old and follow each other closely, but each waits for the previous one.
#[test]
fn lone_outcome_is_never_delayed() {
    let mut bench = serving();
    for number in 1..5 {
        let out = propose_aged(&mut bench, number, 100);
        assert_eq!(bench.sync_all(out).len(), 1);
    }
}

#[test]
fn concurrent_outcomes_share_an_entry_after_3_ms() {
    let mut bench = serving();
    let counts = [1, 2, 3].map(|number| command_count(&propose_aged(&mut bench, number, 100)));
    assert_eq!(counts, [1, 0, 0]);
    assert_eq!(
        bench.replica.next_timeout(),
        Some(bench.now.monotonic.plus(3_000))
    );
    assert_eq!(
        [2_999, 1].map(|micros| command_count(&bench.wait(micros))),
        [0, 2]
    );
}

#[test]
fn short_transaction_or_full_batch_ends_the_wait() {
    let mut bench = serving();
    let counts = [(1, 100), (2, 100), (3, 0)]
        .map(|(number, age_ms)| command_count(&propose_aged(&mut bench, number, age_ms)));
    assert_eq!(counts, [1, 0, 2]);
    let counts = Vec::from_iter((10..26).map(|number| command_count(&propose_aged(&mut bench, number, 100))));
    assert_eq!(counts, [&[0; 15][..], &[16]].concat());
}
