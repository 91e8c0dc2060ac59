//! The relay's rules. The simulator tests it with real tables, a second relay, crashes and failovers.

mod attempts;
mod completions;

use super::lease::YIELD_AFTER_SILENCE;
use super::operations::{MAX_OPERATION_BACKOFF, MAX_READ_PAUSE};
use super::*;
use SendErrorKind::{Interrupted, Permanent, Rejected, Unavailable};
use alloc::string::{String, ToString};
use alloc::{format, vec};
use bytes::Bytes;
use synod_proto::ids::Sequence;
use synod_proto::message::{Delivery, SendError, SendErrorKind};

/// The id is the sequence number.
fn message(sequence: u64, key: &str) -> QueuedMessage {
    QueuedMessage {
        gtid: None,
        sequence: Sequence(sequence),
        partition: partition_of(key),
        delivery: Delivery::new("", sequence.to_string(), "")
            .with_key(Bytes::copy_from_slice(key.as_bytes())),
        failed_count: 0,
        requeue_count: 0,
    }
}

fn partition_of(key: &str) -> Partitions {
    Partitions::of(key.bytes().map(u64::from).sum())
}

/// Returns one message per key, numbered from 1.
fn messages(keys: &[&str]) -> Vec<QueuedMessage> {
    (1..)
        .zip(keys)
        .map(|(sequence, key)| message(sequence, key))
        .collect()
}

fn with_failures(mut message: QueuedMessage, failed_count: u32) -> QueuedMessage {
    (message.delivery.attempt, message.failed_count) = (failed_count + 1, failed_count);
    message
}

fn error(kind: SendErrorKind, delivered_count: usize) -> Result<(), SendError> {
    Err(SendError::new(kind, "a reason").after(delivered_count))
}

struct Driver {
    relay: Relay,
    now: Timestamp,
    /// The runs in flight, by the id of their first message.
    in_flight: BTreeMap<u64, RunId>,
}

impl Driver {
    /// Returns a relay whose next read is a probe.
    fn started(options: RelayOptions) -> Self {
        let mut driver = Self {
            relay: Relay::new(Timestamp(0), options, 7),
            now: Timestamp(0),
            in_flight: BTreeMap::new(),
        };
        driver.check_sink();
        driver
    }

    /// Returns a relay whose reads have reached their full size.
    fn warm(options: RelayOptions) -> Self {
        let mut driver = Self::started(options);
        while driver.read(vec![]).max_count < MAX_READ_COUNT {}
        driver
    }

    /// Waits for the next operation.
    fn operation(&mut self) -> Operation {
        self.now = self
            .now
            .max(self.relay.next_timeout().expect("an operation is planned"));
        self.relay.poll_operation(self.now).expect("it is due")
    }

    fn check_sink(&mut self) {
        assert_eq!(self.operation(), Operation::CheckSink);
        self.relay.on_sink_ready();
    }

    #[track_caller]
    fn read(&mut self, messages: Vec<QueuedMessage>) -> ReadRequest {
        self.relay.on_ready(self.now);
        let Operation::Read(request) = self.operation() else {
            panic!("expected a read");
        };
        self.relay.on_read(self.now, messages);
        request
    }

    /// Completes a write and describes it. A failure shows the attempts and how many of them count.
    #[track_caller]
    fn write_results(&mut self) -> String {
        let Operation::Write(results) = self.operation() else {
            panic!("expected a write");
        };
        self.relay.on_written(self.now);
        let delivered = results
            .delivered
            .iter()
            .map(|row| format!("{} delivered", row.id));
        let failed = results.failed.iter().map(|(row, failure)| {
            let state = failure.retry_after.map_or("dead", |_| "retried");
            format!(
                "{} {state} {}/{}",
                row.id, failure.failed_count, failure.attempt_count
            )
        });
        delivered.chain(failed).collect::<Vec<_>>().join(", ")
    }

    /// Starts all runs that are ready, and returns their messages.
    fn runs(&mut self) -> Vec<Vec<u64>> {
        let mut runs = Vec::new();
        while let Some((id, run)) = self.relay.poll_run(self.now) {
            let ids: Vec<u64> = run.iter().map(|message| message.id.parse().unwrap()).collect();
            self.in_flight.insert(ids[0], id);
            runs.push(ids);
        }
        runs
    }

    fn finish(&mut self, first: u64, result: Result<(), SendError>) {
        let run = self.in_flight.remove(&first).expect("the run is in flight");
        self.relay.on_sent(self.now, run, result);
    }
}

fn warm() -> Driver {
    Driver::warm(RelayOptions::default())
}

#[test]
fn messages_of_a_key_form_one_run_and_messages_without_a_key_go_alone() {
    let mut driver = Driver::warm(RelayOptions {
        max_concurrent_runs: 3,
        ..RelayOptions::default()
    });
    driver.read(messages(&["a", "", "b", "a", "", "b"]));
    assert_eq!(driver.runs(), [vec![1, 4], vec![2], vec![3, 6]]);
    driver.finish(2, Ok(()));
    assert_eq!(driver.runs(), [[5]]);
}

#[test] // Covers H4, H10.
fn key_has_one_run_in_flight_whose_length_follows_the_sink_speed() {
    let mut driver = warm();
    driver.read(messages(&["a"; 100]));
    for (run, seconds) in [(1..=16, 0), (17..=48, 8), (49..=52, 0), (53..=60, 0)] {
        assert_eq!(driver.runs(), [Vec::from_iter(run.clone())]);
        driver.now = driver.now.plus_duration(Duration::from_secs(seconds));
        driver.finish(*run.start(), Ok(()));
    }
}

#[test] // Covers H6.
fn only_the_delivered_prefix_of_a_run_is_deleted() {
    for (result, expected) in [
        (Ok(()), "1 delivered, 2 delivered, 3 delivered"),
        (error(Rejected, 0), "1 retried 1/1"),
        (error(Rejected, 1), "1 delivered, 2 retried 1/1"),
        (error(Interrupted, 1), "1 delivered"),
        // A faulty sink reports an error and yet the whole run as delivered.
        (error(Rejected, 9), "1 delivered, 2 delivered, 3 retried 1/1"),
    ] {
        let mut driver = warm();
        driver.read(messages(&["a"; 3]));
        driver.runs();
        driver.finish(1, result);
        assert!(driver.runs().is_empty() && !driver.relay.is_drained());
        assert_eq!(driver.write_results(), expected);
        assert!(driver.relay.is_drained());
    }
}

#[test] // Covers H9.
fn only_rejections_count_towards_a_dead_letter() {
    for (failed_count, kind, expected) in [
        (18, Rejected, "1 retried 19/19"),
        (19, Rejected, "1 dead 20/20"),
        (19, Unavailable, "1 retried 19/20"),
        (1, Permanent, "1 dead 2/2"),
    ] {
        let mut driver = warm();
        driver.read(vec![
            with_failures(message(1, "a"), failed_count),
            message(2, "a"),
        ]);
        assert_eq!(driver.runs(), [[1]], "a message that has failed is retried alone");
        driver.finish(1, error(kind, 0));
        assert!(driver.runs().is_empty(), "its successor waits");
        assert_eq!(driver.write_results(), expected);
    }
}

#[test] // Covers H9.
fn slow_key_is_excluded_from_reads_instead_of_awaited() {
    let mut driver = warm();
    driver.read(messages(&["slow", "", "fast"]));
    let read_at = driver.now;
    driver.runs();
    driver.finish(3, Ok(()));
    assert_eq!(driver.write_results(), "3 delivered");
    assert_eq!(driver.now.duration_since(read_at), ROUND_TIMEOUT);
    let request = driver.read(vec![message(4, "fast")]);
    assert_eq!(request.excluded_keys, ["slow"]);
    assert_eq!(request.excluded_rows, [message(2, "").row_id()]);
    assert_eq!(driver.runs(), [[4]]);
    driver.finish(4, Ok(()));
    assert_eq!(driver.write_results(), "4 delivered");
    assert_eq!(
        driver.now.duration_since(read_at),
        ROUND_TIMEOUT,
        "only one round waits"
    );
}

#[test]
fn slow_read_past_a_busy_key_delays_only_further_reads_past_it() {
    let mut driver = warm();
    driver.read(messages(&["busy"]));
    driver.runs();
    assert!(matches!(driver.operation(), Operation::Read(request) if request.excluded_keys == ["busy"]));
    driver.now = driver.now.plus_duration(Duration::from_millis(100));
    driver.relay.on_read(driver.now, Vec::new());
    driver.relay.on_ready(driver.now);
    let read_at = driver.now;
    assert_eq!(
        driver.relay.next_timeout(),
        Some(read_at.plus_duration(Duration::from_millis(800)))
    );

    driver.finish(1, Ok(()));
    assert_eq!(driver.write_results(), "1 delivered");
    driver.read(Vec::new());
    assert_eq!(driver.now, read_at);
}

#[test] // Covers H10.
fn messages_that_were_read_ahead_are_sent_only_if_the_round_before_has_succeeded() {
    for (result, expected) in [
        (Ok(()), vec![vec![3]]),
        (error(Rejected, 1), vec![]),
        (error(Unavailable, 1), vec![]),
        (error(Interrupted, 1), vec![]),
    ] {
        let mut driver = Driver::started(RelayOptions::default());
        driver.read(vec![]);
        assert_eq!(driver.read(messages(&["a", "a"])).max_count, 2);
        assert_eq!(driver.runs(), [[1, 2]]);
        let ahead = driver.read(vec![message(3, "a")]);
        assert_eq!(
            ahead.excluded_rows,
            [1, 2].map(|sequence| message(sequence, "a").row_id())
        );
        assert!(ahead.excluded_keys.is_empty() && driver.runs().is_empty());
        driver.finish(1, result);
        assert_eq!(driver.runs(), expected);
        driver.write_results();
        assert!(driver.runs().is_empty());
    }
}

#[test]
fn failed_write_is_repeated_after_a_backoff_and_before_any_read() {
    let mut driver = warm();
    driver.read(messages(&["a", "b"]));
    driver.runs();
    driver.finish(1, Ok(()));
    assert!(matches!(driver.operation(), Operation::Write(_)));
    driver.finish(2, error(Rejected, 0));
    driver.relay.on_operation_failed(driver.now);
    driver.relay.on_ready(driver.now);
    assert_eq!(driver.relay.poll_operation(driver.now), None);
    assert_eq!(driver.write_results(), "1 delivered, 2 retried 1/1");
}

#[test] // Covers H15.
fn nothing_is_read_for_an_unavailable_sink_until_a_check_succeeds() {
    let mut driver = warm();
    driver.read(messages(&["a"]));
    driver.runs();
    driver.finish(1, error(Unavailable, 0));
    assert_eq!(driver.write_results(), "1 retried 0/1");
    for _ in 0..40 {
        let failed_at = driver.now;
        assert_eq!(driver.operation(), Operation::CheckSink);
        assert!(driver.now.duration_since(failed_at) <= MAX_OPERATION_BACKOFF);
        driver.relay.on_operation_failed(driver.now);
    }
    driver.check_sink();
    assert_eq!(driver.read(vec![]).max_count, MAX_READ_COUNT);
}

#[test] // Covers H9.
fn probe_is_recorded_as_failed_before_it_is_sent() {
    let mut driver = Driver::started(RelayOptions::default());
    assert_eq!(driver.read(messages(&["a"])).max_count, 1);
    assert!(driver.runs().is_empty());
    assert_eq!(driver.write_results(), "1 retried 1/1");
    assert_eq!(driver.runs(), [[1]]);
    driver.finish(1, error(Unavailable, 0));
    assert_eq!(driver.write_results(), "1 retried 0/1", "replaces the record");
    driver.check_sink();
    assert_eq!([(); 3].map(|()| driver.read(vec![]).max_count), [2, 4, 8]);
}

/// Otherwise a consumer that takes longer to restart than the backoff would always receive the same message first.
#[test] // Covers H9.
fn backoff_of_an_interrupted_probe_restarts_when_the_sink_has_recovered() {
    let mut driver = Driver::started(RelayOptions::default());
    driver.read(messages(&["a"]));
    assert_eq!(driver.write_results(), "1 retried 1/1");
    driver.runs();
    driver.finish(1, error(Interrupted, 0));
    driver.check_sink();
    assert_eq!(driver.write_results(), "1 retried 1/1");
    assert_eq!(driver.read(vec![]).max_count, 1);
}

#[test]
fn interruption_drops_unsent_messages_and_a_read_in_progress() {
    let mut driver = Driver::warm(RelayOptions {
        max_concurrent_runs: 1,
        ..RelayOptions::default()
    });
    driver.read(messages(&["a", "b"]));
    assert_eq!(driver.runs(), [[1]]);
    driver.finish(1, error(Interrupted, 0));
    assert!(driver.relay.is_drained());

    let mut driver = warm();
    driver.read(messages(&["a"]));
    driver.runs();
    assert!(matches!(driver.operation(), Operation::Read(_)));
    driver.finish(1, error(Interrupted, 0));
    driver.relay.on_read(driver.now, vec![message(2, "b")]);
    assert!(driver.relay.is_drained());
    driver.check_sink();
    assert_eq!(driver.read(vec![]).max_count, 1);
}

#[test] // Covers A20.
fn reads_stop_while_the_buffer_is_full() {
    let mut large = message(1, "a");
    large.delivery.body = vec![0; MAX_BUFFERED_BYTES].into();
    let full_read = |key| {
        (0..MAX_READ_COUNT as u64)
            .map(|number| message(number + 1, key))
            .collect()
    };
    for reads in [vec![vec![large]], ["a", "b", "c"].map(full_read).to_vec()] {
        let mut driver = warm();
        for messages in reads {
            driver.read(messages);
            driver.runs();
            // The runs hang, so whatever is read ahead is dropped.
            if driver.relay.is_ahead_step_due() {
                driver.read(vec![]);
            }
        }
        driver.relay.on_ready(driver.now);
        assert_eq!(driver.relay.next_timeout(), None);
    }
}

#[test]
fn relay_polls_with_growing_intervals_after_a_publication_and_then_stops() {
    let mut driver = warm();
    let mut intervals = Vec::new();
    driver.relay.on_published(driver.now);
    while let Some(at) = driver.relay.next_timeout() {
        intervals.push(at.duration_since(driver.now).as_millis());
        driver.operation();
        driver.relay.on_read(driver.now, vec![]);
    }
    assert_eq!(intervals, [1, 2, 4, 8, 16, 32, 64, 128]);
}

/// Relays 50 messages with distinct keys until each is delivered or dead. `sink` sees the ids in flight and returns
/// the result of each run, or `None` to crash the relay. Returns the dead letters and the elapsed time.
fn relay_all(sink: impl Fn(&[u64], u64) -> Option<Result<(), SendError>>) -> (Vec<u64>, Duration) {
    // Each row has the time from which it may be sent, or `None` if it is dead.
    let mut rows: BTreeMap<_, _> = (1..=50)
        .map(|id| (id, (message(id, &id.to_string()), Some(Timestamp(0)))))
        .collect();
    let mut driver = Driver::started(RelayOptions::default());
    while rows.values().any(|(_, ready_at)| ready_at.is_some()) {
        assert!(driver.now < Timestamp(3_600_000_000), "no progress: {rows:?}");
        if driver.relay.next_timeout().is_none() {
            driver.now = rows
                .values()
                .filter_map(|row| row.1)
                .min()
                .unwrap()
                .max(driver.now);
            driver.relay.on_ready(driver.now);
        }
        let (operation, now) = (driver.operation(), driver.now);
        match operation {
            Operation::CheckSink => driver.relay.on_sink_ready(),
            Operation::Read(request) => {
                let ready = rows.values().filter(|row| row.1.is_some_and(|at| at <= now));
                let found = ready.take(request.max_count).map(|row| row.0.clone());
                driver.relay.on_read(now, found.collect());
            }
            Operation::Write(results) => {
                rows.retain(|_, (message, _)| !results.delivered.contains(&message.row_id()));
                for (id, failure) in results.failed {
                    let (message, ready_at) = rows.get_mut(&id.sequence.0).unwrap();
                    message.delivery.attempt = failure.attempt_count + 1;
                    message.failed_count = failure.failed_count;
                    *ready_at = failure.retry_after.map(|delay| now.plus_duration(delay));
                }
                driver.relay.on_written(now);
            }
        }
        let in_flight = driver.runs().concat();
        for id in &in_flight {
            let Some(result) = sink(&in_flight, *id) else {
                driver.relay = Relay::new(now, RelayOptions::default(), now.0);
                break;
            };
            driver.finish(*id, result);
        }
    }
    (
        rows.into_keys().collect(),
        driver.now.duration_since(Timestamp(0)),
    )
}

#[test] // Covers H9.
fn only_the_poison_message_is_dead_lettered() {
    let (rejected, elapsed) = relay_all(|_, id| Some(if id == 30 { error(Rejected, 0) } else { Ok(()) }));
    assert_eq!(rejected, [30]);
    assert!(
        elapsed >= Duration::from_secs(300),
        "a short outage must cause no dead letters: {elapsed:?}"
    );

    let crashes = |in_flight: &[u64]| in_flight.contains(&30);
    let consumer_crashes = |ids: &[u64], _| {
        Some(if crashes(ids) {
            error(Interrupted, 0)
        } else {
            Ok(())
        })
    };
    assert_eq!(relay_all(consumer_crashes).0, [30]);
    let relay_crashes = |ids: &[u64], _| (!crashes(ids)).then_some(Ok(()));
    assert_eq!(relay_all(relay_crashes).0, [30]);
}

#[test]
fn process_that_was_paused_during_a_read_does_not_stall_for_as_long_again() {
    let mut driver = Driver::warm(RelayOptions::default());
    driver.relay.on_ready(driver.now);
    assert!(matches!(driver.operation(), Operation::Read(_)));
    let resumed_at = driver.now.plus_duration(Duration::from_secs(3_600));
    driver.relay.on_read(resumed_at, vec![]);
    driver.relay.on_ready(resumed_at);
    assert_eq!(
        driver.relay.next_timeout(),
        Some(resumed_at.plus_duration(MAX_READ_PAUSE))
    );
}

#[test]
fn slow_run_is_reserved_while_the_lease_is_offered_or_lost() {
    let mut driver = Driver::warm(RelayOptions {
        reserves_runs: true,
        ..RelayOptions::default()
    });
    driver.read(messages(&["a", "a"]));
    assert_eq!(driver.runs(), [[1, 2]]);
    let offered_at = driver.now.plus_duration(YIELD_AFTER_SILENCE);
    while driver.relay.next_timeout().unwrap() < offered_at {
        driver.read(vec![]);
    }
    assert_eq!(driver.write_results(), "1 retried 0/1");
    assert_eq!(driver.now, offered_at);
    assert!(driver.relay.is_failing(offered_at));

    // A run that starts during the offer is reserved at once.
    driver.read(vec![message(3, "b")]);
    assert_eq!(driver.runs(), [[3]]);
    assert_eq!(driver.write_results(), "3 retried 0/1");
    assert_eq!(driver.now, offered_at);

    driver.relay.on_assigned(driver.now, Partitions::NONE);
    assert_eq!(driver.write_results(), "1 retried 0/1, 3 retried 0/1");
    assert_eq!(driver.now, offered_at.plus_duration(RESERVATION_RENEWAL_INTERVAL));

    // A failed renewal is not repeated after the result, which it would overwrite.
    driver.operation();
    driver.finish(1, Ok(()));
    driver.finish(3, error(Rejected, 0));
    driver.relay.on_operation_failed(driver.now);
    assert_eq!(driver.write_results(), "1 delivered, 2 delivered, 3 retried 1/1");
    assert!(driver.relay.is_drained());
}

#[test] // Covers H9.
fn reservation_does_not_hide_an_interrupted_message_from_the_probe() {
    let mut driver = Driver::warm(RelayOptions {
        reserves_runs: true,
        ..RelayOptions::default()
    });
    driver.read(messages(&["a"]));
    driver.runs();
    driver.now = driver.now.plus_duration(YIELD_AFTER_SILENCE);
    assert_eq!(driver.write_results(), "1 retried 0/1");
    driver.finish(1, error(Interrupted, 0));
    let Operation::Write(results) = driver.operation() else {
        panic!("expected a write");
    };
    assert_eq!(results.failed[0].1.retry_after, Some(Duration::ZERO));
}

#[test]
fn partition_is_in_use_until_its_runs_are_reserved_and_its_results_are_written() {
    let mut driver = Driver::warm(RelayOptions {
        is_shareable: true,
        max_concurrent_runs: 3,
        ..RelayOptions::default()
    });
    let [a, b, c] = ["a", "b", "c"].map(partition_of);
    driver.read(messages(&["a", "b", "c", "d"]));
    assert_eq!(driver.runs(), [[1], [2], [3]]);
    driver.finish(3, Ok(()));

    driver.relay.on_assigned(driver.now, a);
    assert_eq!(
        driver.runs(),
        [[0; 0]; 0],
        "the waiting message is left to the next relay"
    );
    assert_eq!(driver.relay.partitions_in_use(), a | b | c);
    assert_eq!(driver.write_results(), "2 retried 0/1");
    assert_eq!(driver.relay.partitions_in_use(), a | c);
    assert_eq!(driver.write_results(), "3 delivered");
    assert_eq!(driver.relay.partitions_in_use(), a);
    driver.check_sink();
    assert_eq!(driver.read(vec![]).partitions, a);
}

#[test]
fn read_that_began_before_a_handover_is_discarded() {
    let mut driver = Driver::started(RelayOptions::default());
    assert!(matches!(driver.operation(), Operation::Read(_)));
    driver.relay.on_assigned(driver.now, partition_of("a"));
    driver.relay.on_read(driver.now, messages(&["b"]));
    assert!(driver.relay.is_drained());
}

#[test] // Covers H9.
fn probe_that_is_handed_over_before_it_is_sent_has_no_attempt() {
    let probing = || {
        let mut driver = Driver::started(RelayOptions::default());
        driver.read(vec![with_failures(message(1, "a"), 2)]);
        driver
    };
    let assert_withdrawn = |mut driver: Driver| {
        assert_eq!(driver.relay.partitions_in_use(), partition_of("a"));
        assert_eq!(driver.write_results(), "1 retried 2/2");
        assert!(driver.runs().is_empty() && driver.relay.is_drained());
    };

    let mut unrecorded = probing();
    unrecorded.relay.on_assigned(unrecorded.now, Partitions::NONE);
    assert_withdrawn(unrecorded);

    let mut recording = probing();
    recording.operation();
    recording.relay.on_assigned(recording.now, Partitions::NONE);
    recording.relay.on_operation_failed(recording.now);
    assert_withdrawn(recording);

    let mut recorded = probing();
    assert_eq!(recorded.write_results(), "1 retried 3/3");
    recorded.relay.on_assigned(recorded.now, Partitions::NONE);
    assert_withdrawn(recorded);
}
