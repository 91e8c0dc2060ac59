use super::{SlotQueue, SlotTicket, pool_blocker};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;
use serde_json::Value;
use synod_proto::ids::{Gtid, UnixMillis};
use synod_proto::time::Timestamp;

const TIME_LIMIT: Duration = Duration::from_secs(5);

fn gtid(began_at_ms: u64) -> Gtid {
    Gtid::new(UnixMillis(began_at_ms), [0; 10])
}

fn at(ms: u64) -> Timestamp {
    Timestamp(ms * 1000)
}

fn ticket(queue: &mut SlotQueue<u64>, began_at_ms: u64) -> SlotTicket {
    queue.issue_ticket(UnixMillis(0), Some(gtid(began_at_ms)))
}

fn request(queue: &mut SlotQueue<u64>, now_ms: u64, began_at_ms: u64) -> SlotTicket {
    let ticket = ticket(queue, began_at_ms);
    queue.request(at(now_ms), ticket, began_at_ms);
    ticket
}

/// Releases the oldest holder's slot, and returns when the next holder began.
fn release(queue: &mut SlotQueue<u64>, now_ms: u64) -> Option<u64> {
    let (holder, _) = queue.holders().next()?;
    queue.release(at(now_ms), holder).copied()
}

/// Runs a scenario of the shared vectors. The value of a request is the number of its scope.
struct Scenario {
    queue: SlotQueue<u64>,
    tickets: BTreeMap<u64, SlotTicket>,
    now_ms: u64,
}

impl Scenario {
    fn check(&mut self, step: &Value) {
        let number = |field: &str| step[field].as_u64();
        self.now_ms = number("at_ms").unwrap_or(self.now_ms);
        let mut rejected_count = 0;
        for offset in 0..number("count").unwrap_or(1) {
            match (number("request"), number("release")) {
                (Some(first), _) => rejected_count += u64::from(!self.request(first + offset, step)),
                (_, Some(first)) => self.release(first + offset),
                _ => self.queue.reserve_for_callees(at(self.now_ms)),
            }
            self.now_ms += number("every_ms").unwrap_or(0);
        }
        assert_eq!(rejected_count, number("rejected").unwrap_or(0), "{step}");
        if let Some(expected) = step.get("holders") {
            let holders = Value::from_iter(self.queue.holders().map(|(_, &scope)| scope));
            assert_eq!(&holders, expected, "{step}");
        }
    }

    /// Returns whether the request was admitted.
    fn request(&mut self, scope: u64, step: &Value) -> bool {
        let (now, kind) = (at(self.now_ms), step["kind"].as_str().unwrap_or("initiator"));
        let gtid = (kind != "handler").then(|| gtid(scope));
        let ticket = self
            .queue
            .issue_ticket(UnixMillis(scope), gtid)
            .of_initiator(kind == "initiator");
        let time_limit = Duration::from_millis(step["limit_ms"].as_u64().unwrap_or(4_000));
        let is_admitted = gtid.is_none() || !self.queue.is_overloaded(now, ticket, time_limit);
        if is_admitted {
            self.queue.request(now, ticket, scope);
            self.tickets.insert(scope, ticket);
        }
        is_admitted
    }

    fn release(&mut self, scope: u64) {
        if let Some(ticket) = self.tickets.remove(&scope) {
            self.queue.release(at(self.now_ms), ticket);
        }
        // The driver does this when a reservation ends.
        self.queue.grant_next(at(self.now_ms));
    }
}

#[test]
fn queue_follows_the_shared_vectors() {
    let scenarios = crate::shared_vectors("queue");
    for scenario in scenarios
        .as_array()
        .unwrap()
        .iter()
        .filter(|one| one["only_sdks"].is_null())
    {
        let slot_count = scenario["max_connections"].as_u64().unwrap() - 1;
        let mut run = Scenario {
            queue: SlotQueue::new(slot_count.try_into().unwrap()),
            tickets: BTreeMap::new(),
            now_ms: 0,
        };
        for step in scenario["steps"].as_array().unwrap() {
            run.check(step);
        }
    }
}

#[test]
fn three_times_the_capacity_keeps_the_pool_busy_and_the_wait_short() {
    let mut queue = SlotQueue::new(4);
    let mut waits_ms = Vec::new();
    for now_ms in 1..=30_000 {
        let new = ticket(&mut queue, now_ms);
        if !queue.is_overloaded(at(now_ms), new, TIME_LIMIT) {
            queue.request(at(now_ms), new, now_ms);
        }
        if now_ms > 4 && now_ms % 3 == 0 {
            waits_ms.push(now_ms - release(&mut queue, now_ms).expect("a waiter takes every free slot"));
        }
    }
    assert!(waits_ms.iter().all(|&wait_ms| wait_ms < 650));
    assert!(waits_ms[1_000..].iter().all(|&wait_ms| wait_ms < 300));

    let callee_of_an_old_transaction = ticket(&mut queue, 29_000);
    assert!(!queue.is_overloaded(at(30_000), callee_of_an_old_transaction, TIME_LIMIT));
}

#[test]
fn pool_is_stalled_25_ms_after_its_last_grant() {
    let mut queue = SlotQueue::new(1);
    request(&mut queue, 0, 1);
    assert!(!queue.is_stalled(at(100)));
    request(&mut queue, 100, 2);
    request(&mut queue, 110, 3);
    assert_eq!([124, 125].map(|ms| queue.is_stalled(at(ms))), [false, true]);
    release(&mut queue, 130);
    assert_eq!([154, 155].map(|ms| queue.is_stalled(at(ms))), [false, true]);
}

#[test] // Covers T28.
fn pool_has_a_blocker_only_if_no_holder_is_working() {
    let holders = [1, 3, 2].map(gtid);
    assert_eq!(pool_blocker(gtid(9), &holders, |_| true), Some(gtid(3)));
    assert_eq!(pool_blocker(gtid(3), &holders, |_| true), Some(gtid(2)));
    assert_eq!(pool_blocker(gtid(9), &holders, |holder| holder != gtid(1)), None);
}
