//! T38: a message waits until its transaction has committed in all of its databases.

use super::*;
use CompletionQuery::{Check, Watch};
use synod_proto::ids::{Gtid, UnixMillis};

fn gtid(number: u8) -> Gtid {
    Gtid::new(UnixMillis(1), [number; 10])
}

fn published_by(number: u8, message: QueuedMessage) -> QueuedMessage {
    QueuedMessage {
        gtid: Some(gtid(number)),
        ..message
    }
}

fn queries(driver: &mut Driver) -> Vec<CompletionQuery> {
    Vec::from_iter(core::iter::from_fn(|| driver.relay.poll_completion_query()))
}

fn complete(driver: &mut Driver, query: CompletionQuery) {
    driver.relay.on_completion(driver.now, query, &Ok(()));
}

fn deny(driver: &mut Driver, query: CompletionQuery, has_coordinator: bool) {
    let incomplete = Incomplete {
        reason: "waiting for stock".into(),
        age: Duration::from_secs(7),
        has_coordinator,
    };
    driver.relay.on_completion(driver.now, query, &Err(incomplete));
}

#[test] // Covers T38.
fn key_waits_for_its_transactions_and_other_keys_continue() {
    let mut driver = warm();
    driver.read(vec![
        published_by(1, message(1, "a")),
        message(2, "a"),
        published_by(1, message(3, "b")),
        published_by(2, message(4, "b")),
        message(5, "c"),
    ]);
    assert_eq!(queries(&mut driver), [Check(gtid(1)), Check(gtid(2))]);
    assert_eq!(driver.runs(), [[5]]);
    driver.finish(5, Ok(()));
    assert_eq!(driver.write_results(), "5 delivered");
    assert_eq!(driver.read(vec![]).excluded_keys, ["a", "b"]);
    complete(&mut driver, Check(gtid(1)));
    assert_eq!(driver.runs(), [[1, 2]]);
    complete(&mut driver, Check(gtid(2)));
    assert_eq!(driver.runs(), [[3, 4]]);
}

#[test] // Covers T38.
fn message_of_an_incomplete_transaction_is_postponed_until_it_completes() {
    let mut driver = warm();
    driver.read(vec![
        message(1, "a"),
        published_by(1, message(2, "a")),
        message(3, "a"),
    ]);
    queries(&mut driver);
    deny(&mut driver, Check(gtid(1)), true);
    assert_eq!(driver.runs(), [[1]]);
    driver.finish(1, Ok(()));
    let postponed = |reason: &str, seconds| {
        let message = message(2, "a");
        [(
            message.row_id(),
            message.postponement(reason.into(), Duration::from_secs(seconds)),
        )]
    };
    let write = |driver: &mut Driver| match driver.operation() {
        Operation::Write(results) => {
            driver.relay.on_written(driver.now);
            results.failed
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(write(&mut driver), postponed("waiting for stock", 7));
    assert!(driver.relay.is_drained() && !driver.relay.is_failing(driver.now));

    assert_eq!(queries(&mut driver), [Watch(gtid(1))]);
    complete(&mut driver, Watch(gtid(1)));
    assert_eq!(write(&mut driver), postponed("", 0));
}

#[test] // Covers T38.
fn probe_that_waits_spends_no_attempt() {
    let mut driver = Driver::started(RelayOptions::default());
    driver.read(vec![published_by(1, message(1, "a"))]);
    queries(&mut driver);
    deny(&mut driver, Check(gtid(1)), false);
    assert_eq!(driver.write_results(), "1 retried 0/0");
    assert_eq!(queries(&mut driver), [], "there is no coordinator to watch");
    assert!(
        driver.relay.is_failing(driver.now),
        "the lease is offered to a relay that has one"
    );
}

#[test] // Covers T38.
fn confirms_do_not_wait() {
    let mut driver = Driver::warm(RelayOptions {
        awaits_completion: false,
        ..RelayOptions::default()
    });
    driver.read(vec![published_by(1, message(1, ""))]);
    assert_eq!((queries(&mut driver), driver.runs()), (vec![], vec![vec![1]]));
}
