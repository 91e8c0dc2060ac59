//! The inbox's rules. The simulator tests it with real transactions.

use super::*;
use SendErrorKind::{Permanent, Rejected, Unavailable};
use alloc::string::{String, ToString};
use alloc::vec;

/// Returns one message per letter, which is its id.
fn run(ids: &str) -> Vec<Delivery> {
    let message = |id: char| Delivery::new("", id.to_string(), "");
    ids.chars().map(message).collect()
}

fn ids(batch: &Batch<&str>) -> String {
    batch.deliveries().iter().map(|delivery| &*delivery.id).collect()
}

fn failure(index: Option<usize>, kind: SendErrorKind) -> Result<(), BatchError> {
    let error = SendError::new(kind, "a reason");
    Err(BatchError { index, error })
}

/// A run's handle is its ids.
#[derive(Default)]
struct Driver {
    scheduler: Scheduler<&'static str>,
    now: Timestamp,
}

impl Driver {
    /// Returns a scheduler whose batches have reached their full size, and submits the runs.
    fn warm(runs: &[&'static str]) -> Self {
        let mut driver = Self::default();
        driver.scheduler.submit("", run(&"x".repeat(2 * MAX_BATCH_LEN)));
        driver.drain(|_| Ok(()));
        runs.iter().for_each(|ids| driver.submit(ids));
        driver
    }

    fn submit(&mut self, ids: &'static str) {
        self.scheduler.submit(ids, run(ids));
    }

    fn start(&mut self) -> Option<Batch<&'static str>> {
        self.scheduler.poll_batch(self.now)
    }

    /// Applies batches one at a time until none is left. Returns them, and a description of the runs' results.
    fn drain(&mut self, apply: impl Fn(&str) -> Result<(), BatchError>) -> (Vec<String>, String) {
        let mut batches = Vec::new();
        while let Some(batch) = self.start() {
            let ids = ids(&batch);
            self.scheduler.on_applied(self.now, batch, apply(&ids));
            batches.push(ids);
        }
        assert!(self.scheduler.is_idle());
        let results =
            core::iter::from_fn(|| self.scheduler.poll_result()).map(|(run, result)| match result {
                Ok(()) => format!("{run} applied"),
                Err(error) => format!("{run} {:?} after {}", error.kind, error.delivered_count),
            });
        (batches, results.collect::<Vec<_>>().join(", "))
    }

    /// Submits a full batch at a time, and returns how many of them start at once.
    fn concurrency(&mut self) -> usize {
        let len = self.scheduler.max_batch_len;
        (0..=MAX_CONCURRENT_BATCHES).for_each(|_| self.scheduler.submit("", run(&"x".repeat(len))));
        core::iter::from_fn(|| self.start()).count()
    }
}

/// Returns a transaction in which the handler of `id` fails.
fn rejects(id: char) -> impl Fn(&str) -> Result<(), BatchError> {
    move |ids| {
        ids.find(id)
            .map_or(Ok(()), |index| failure(Some(index), Rejected))
    }
}

#[test] // Covers H8.
fn message_from_before_the_horizon_or_with_a_defect_is_applied_only_if_forced() {
    for (time, defect, cause) in [
        (Some(100), None, None),
        (None, None, None),
        (Some(99), None, Some("before the inbox's deduplication horizon")),
        (Some(100), Some("it has no id"), Some("it has no id")),
    ] {
        let mut delivery = Delivery::new("", "", "")
            .with_time(time.map(UnixMillis))
            .with_headers(
                defect
                    .iter()
                    .map(|text| (DEFECT_HEADER.into(), text.to_string()))
                    .collect(),
            );
        match (admit(&delivery, UnixMillis(100), false), cause) {
            (Ok(()), None) => {}
            (Err(error), Some(cause)) if error.kind == Permanent && error.reason.contains(cause) => {}
            (result, _) => panic!("{delivery:?}: {result:?}"),
        }
        delivery.is_forced = true;
        assert_eq!(admit(&delivery, UnixMillis(100), false), Ok(()));
    }
}

#[test]
fn other_content_is_a_conflict_unless_the_id_is_trusted() {
    use DeduplicationRow::{Missing, OtherContent, SameContent};
    let mut delivery = run("a").remove(0);
    let decide = |delivery: &Delivery, row, is_variant| decide(delivery, row, UnixMillis(0), is_variant);
    assert_eq!(decide(&delivery, Missing, false), Ok(InboxAction::Apply));
    assert_eq!(decide(&delivery, SameContent, false), Ok(InboxAction::Skip));
    assert_eq!(
        decide(&delivery, OtherContent, false),
        Ok(InboxAction::LookUpVariant)
    );
    assert_eq!(decide(&delivery, SameContent, true), Ok(InboxAction::Skip));
    assert!(decide(&delivery, Missing, true).is_err_and(|error| error.reason.contains(ID_CONFLICT)));

    delivery.is_forced = true;
    assert_eq!(decide(&delivery, Missing, true), Ok(InboxAction::Apply));
    delivery.is_id_trusted = true;
    assert_eq!(decide(&delivery, OtherContent, false), Ok(InboxAction::Skip));
}

#[test] // Covers H10.
fn run_is_in_one_batch_at_a_time_and_batches_double() {
    let mut driver = Driver::default();
    driver.submit("abcdefgh");
    let first = driver.start().unwrap();
    assert_eq!(ids(&first), "a");
    assert!(driver.start().is_none());
    driver.scheduler.on_applied(driver.now, first, Ok(()));
    let (batches, results) = driver.drain(|_| Ok(()));
    assert_eq!(batches, ["bc", "defg", "h"]);
    assert_eq!(results, "abcdefgh applied");
}

#[test]
fn runs_share_a_transaction_unless_they_are_retries() {
    let mut driver = Driver::warm(&["ab", ""]);
    let mut retry = run("cd");
    retry[0].attempt = 2;
    driver.scheduler.submit("cd", retry);
    driver.submit("ef");
    let (batches, results) = driver.drain(|_| Ok(()));
    assert_eq!(batches, ["abef", "c", "d"]);
    assert_eq!(results, " applied, ab applied, ef applied, cd applied");
}

#[test] // Covers H9.
fn failure_is_reported_only_for_a_message_that_failed_alone() {
    let (batches, results) = Driver::warm(&["ab", "cde", "f"]).drain(rejects('d'));
    assert_eq!(batches, ["abcdef", "abcf", "d"]);
    assert_eq!(results, "ab applied, f applied, cde Rejected after 1");

    // The handler of `b` fails only because of what that of `a` did to their shared transaction.
    let conflicts = |ids: &str| if ids == "ab" { rejects('b')(ids) } else { Ok(()) };
    assert_eq!(
        Driver::warm(&["a", "b"]).drain(conflicts).1,
        "a applied, b applied"
    );
}

#[test] // Covers H9.
fn rejected_commit_isolates_every_message() {
    let violates = |ids: &str| {
        if ids.contains('b') {
            failure(None, Rejected)
        } else {
            Ok(())
        }
    };
    let (batches, results) = Driver::warm(&["abc", "d"]).drain(violates);
    assert_eq!(batches, ["abcd", "a", "d", "b"]);
    assert_eq!(results, "d applied, abc Rejected after 1");
}

#[test]
fn unavailable_database_fails_a_whole_batch_without_retries() {
    let (batches, results) = Driver::warm(&["ab", "c"]).drain(|_| failure(None, Unavailable));
    assert_eq!(batches, ["abc"]);
    assert_eq!(results, "ab Unavailable after 0, c Unavailable after 0");
}

#[test]
fn slow_handlers_get_small_concurrent_batches() {
    let mut driver = Driver::warm(&["ab"]);
    let batch = driver.start().unwrap();
    driver.now = driver.now.plus_duration(2 * TARGET_BATCH_DURATION);
    driver.scheduler.on_applied(driver.now, batch, Ok(()));
    assert_eq!(driver.scheduler.max_batch_len, 1);
    assert_eq!(driver.concurrency(), MAX_CONCURRENT_BATCHES);
}

#[test]
fn batches_of_a_batch_handler_grow_if_its_time_is_a_fixed_cost() {
    for (fixed_ms, each_ms, expected_len) in [
        (120, 0, MAX_BATCH_LEN),
        (350, 0, MAX_BATCH_LEN),
        (0, 120, 2),
        (0, 400, 1),
    ] {
        let mut driver = Driver {
            scheduler: Scheduler::default().with_input(HandlerInput::Batch),
            ..Driver::default()
        };
        driver.scheduler.submit("", run(&"x".repeat(4 * MAX_BATCH_LEN)));
        let mut longest_len = 0;
        while let Some(batch) = driver.start() {
            longest_len = longest_len.max(batch.len());
            let duration = Duration::from_millis(fixed_ms + each_ms * batch.len() as u64);
            driver.now = driver.now.plus_duration(duration);
            driver.scheduler.on_applied(driver.now, batch, Ok(()));
        }
        assert_eq!(longest_len, expected_len, "{fixed_ms} + {each_ms} ms");
    }
}

#[test] // Covers H9.
fn stalled_batches_let_others_start_up_to_a_limit() {
    let mut driver = Driver::warm(&[]);
    assert_eq!(driver.concurrency(), MIN_CONCURRENT_BATCHES);
    let mut started_count = MIN_CONCURRENT_BATCHES;
    while let Some(at) = driver.scheduler.next_timeout() {
        assert_eq!(at.duration_since(driver.now), STALL_TIMEOUT);
        driver.now = at;
        started_count += core::iter::from_fn(|| driver.start()).count();
    }
    assert_eq!(started_count, MAX_CONCURRENT_BATCHES);
}

#[test]
fn lock_conflict_makes_batches_serial_for_a_while() {
    for (elapsed, expected) in [(Duration::ZERO, 1), (SERIAL_PERIOD, MIN_CONCURRENT_BATCHES)] {
        let mut driver = Driver::warm(&["a", "b"]);
        driver.drain(|ids| {
            if ids == "ab" {
                failure(Some(1), Unavailable)
            } else {
                Ok(())
            }
        });
        driver.now = driver.now.plus_duration(elapsed);
        assert_eq!(driver.concurrency(), expected);
    }
}

#[test] // Covers A20.
fn full_queue_is_unavailable() {
    let mut large = run("x");
    large[0].body = vec![0; MAX_QUEUED_BYTES].into();
    for filler in [large, run(&"x".repeat(MAX_QUEUED_COUNT))] {
        let mut driver = Driver::default();
        driver.scheduler.submit("filler", filler);
        driver.submit("a");
        assert_eq!(
            driver.drain(|_| Ok(())).1,
            "a Unavailable after 0, filler applied"
        );
        driver.submit("a");
        assert_eq!(driver.drain(|_| Ok(())).1, "a applied");
    }
}

#[test]
fn lowered_limit_applies_to_the_next_batch() {
    let (mut scheduler, now) = (Scheduler::new(MAX_BATCH_LEN), Timestamp::default());
    let run = (0..20).map(|id| Delivery::new("source", format!("{id}"), "topic"));
    scheduler.submit((), run.collect());
    let mut lens = Vec::new();
    for limit in [8, 8, 8, 1, 1, 8, 8] {
        scheduler.set_batch_len_limit(limit);
        let batch = scheduler.poll_batch(now).unwrap();
        lens.push(batch.deliveries().len());
        scheduler.on_applied(now, batch, Ok(()));
    }
    assert_eq!(lens, [1, 2, 4, 1, 1, 1, 2]);
}
