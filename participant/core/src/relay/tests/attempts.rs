//! T37: which failures count against a message, and when other instances get their turn.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Sends a message that has failed twice, and returns the description of its result.
fn attempt(driver: &mut Driver, sequence: u64, result: Result<(), SendError>) -> String {
    let is_unavailable = result.as_ref().is_err_and(|error| error.kind == Unavailable);
    driver.read(vec![with_failures(message(sequence, &sequence.to_string()), 2)]);
    assert_eq!(driver.runs(), [[sequence]]);
    driver.finish(sequence, result);
    let written = driver.write_results();
    if is_unavailable {
        driver.check_sink();
    }
    written
}

fn reject(driver: &mut Driver, sequence: u64) -> String {
    attempt(driver, sequence, error(Rejected, 0))
}

#[test] // Covers T37.
fn rejections_are_free_while_several_keys_fail_and_none_succeeds() {
    let mut driver = warm();
    assert_eq!(reject(&mut driver, 1), "1 retried 3/3");
    assert_eq!(
        reject(&mut driver, 1),
        "1 retried 3/3",
        "a single key is no outage"
    );
    assert_eq!(reject(&mut driver, 2), "2 retried 2/3");
    assert_eq!(reject(&mut driver, 1), "1 retried 2/3");

    assert_eq!(attempt(&mut driver, 3, Ok(())), "3 delivered");
    assert_eq!(reject(&mut driver, 1), "1 retried 3/3");
    assert_eq!(
        reject(&mut driver, 2),
        "2 retried 3/3",
        "it has failed both before and after a success"
    );
    assert_eq!(reject(&mut driver, 1), "1 retried 3/3", "both are suspect");

    assert_eq!(reject(&mut driver, 4), "4 retried 2/3", "a further key fails");
    for sequence in [1, 2, 1] {
        assert_eq!(reject(&mut driver, sequence), format!("{sequence} retried 2/3"));
    }
}

#[test] // Covers T37.
fn timeouts_and_permanent_errors_count_during_an_outage() {
    let mut driver = warm();
    assert_eq!(attempt(&mut driver, 1, error(Unavailable, 0)), "1 retried 2/3");
    assert_eq!(reject(&mut driver, 2), "2 retried 2/3");
    assert_eq!(
        attempt(&mut driver, 3, Err(SendError::timed_out("slow"))),
        "3 retried 3/3"
    );
    assert_eq!(attempt(&mut driver, 4, error(Permanent, 0)), "4 dead 3/3");
}

#[test] // Covers T37.
fn dead_and_forgotten_messages_are_no_evidence_of_an_outage() {
    let mut driver = warm();
    reject(&mut driver, 1);
    attempt(&mut driver, 1, error(Permanent, 0));
    assert_eq!(reject(&mut driver, 2), "2 retried 3/3");
    // An operator has discarded it.
    driver.now = driver.now.plus_duration(301 * SECOND);
    assert_eq!(reject(&mut driver, 3), "3 retried 3/3");
}

fn shareable() -> Driver {
    Driver::warm(RelayOptions {
        max_attempts: 4,
        is_shareable: true,
        ..RelayOptions::default()
    })
}

/// Rejects a message's third attempt while another key succeeds. Returns how long its last attempt is postponed.
fn wait_for_turn(driver: &mut Driver, sequence: u64) -> Duration {
    reject(driver, sequence);
    attempt(driver, 99, Ok(()));
    driver.read(vec![with_failures(message(sequence, "a"), 3)]);
    assert!(driver.runs().is_empty());
    let Operation::Write(results) = driver.operation() else {
        panic!("expected a write");
    };
    driver.relay.on_written(driver.now);
    let [(_, failure)] = &results.failed[..] else {
        panic!("expected one postponement");
    };
    assert_eq!((failure.attempt_count, failure.failed_count), (3, 3));
    failure.retry_after.unwrap()
}

#[test] // Covers T37.
fn last_attempt_waits_once_while_the_lease_is_offered() {
    let mut driver = shareable();
    assert_eq!(wait_for_turn(&mut driver, 1), 5 * SECOND);
    let is_offered = |seconds| {
        driver
            .relay
            .is_failing(driver.now.plus_duration(seconds * SECOND))
    };
    assert_eq!([0, 5, 9, 10].map(is_offered), [true, true, true, false]);

    driver.now = driver.now.plus_duration(5 * SECOND);
    driver.read(vec![with_failures(message(1, "a"), 3)]);
    assert_eq!(driver.runs(), [[1]]);
    driver.finish(1, error(Rejected, 0));
    assert_eq!(driver.write_results(), "1 dead 4/4");
    assert_eq!(
        wait_for_turn(&mut driver, 2),
        5 * SECOND,
        "no other relay has taken the turn"
    );
}

#[test] // Covers T37.
fn turns_that_are_taken_are_spaced_out() {
    let mut driver = shareable();
    wait_for_turn(&mut driver, 1);
    driver.relay.on_assigned(driver.now, Partitions::NONE);
    driver.now = driver.now.plus_duration(15 * SECOND);
    driver.relay.on_assigned(driver.now, Partitions::ALL);
    driver.check_sink();
    while driver.read(vec![]).max_count < MAX_READ_COUNT {}
    let delay = wait_for_turn(&mut driver, 2);
    assert!((34 * SECOND..=35 * SECOND).contains(&delay), "{delay:?}");
    assert!(!driver.relay.is_failing(driver.now));
    assert!(driver.relay.is_failing(driver.now.plus_duration(delay)));
}
