use super::{SlotQueue, SlotTicket, pool_blocker};
use alloc::vec::Vec;
use core::time::Duration;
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

#[test]
fn oldest_transaction_gets_the_next_slot() {
    let mut queue = SlotQueue::new(1);
    let [.., cancelled] = [50, 40, 10, 30, 5].map(|began_at_ms| request(&mut queue, 60, began_at_ms));
    let handler = queue.issue_ticket(UnixMillis(35), None);
    queue.request(at(60), handler, 35);
    assert_eq!(queue.release(at(60), cancelled), None);

    let served: Vec<u64> = core::iter::from_fn(|| release(&mut queue, 70)).collect();
    assert_eq!(served, [10, 30, 35, 40]);
    assert!(queue.has_free_slot());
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
fn neither_a_burst_nor_a_short_queue_behind_slow_holders_is_refused() {
    for (request_count, now_ms) in [(1_000, 100), (7, 4_000)] {
        let mut queue = SlotQueue::new(4);
        for _ in 0..request_count {
            request(&mut queue, 0, 0);
        }
        let new = ticket(&mut queue, now_ms);
        assert!(!queue.is_overloaded(at(now_ms), new, TIME_LIMIT));
    }
}

#[test]
fn queue_is_standing_from_its_200th_request_until_it_is_empty() {
    let mut queue = SlotQueue::new(1);
    let count_admitted = |queue: &mut SlotQueue<u64>, start_ms| {
        request(queue, start_ms, start_ms);
        let arrivals_ms = (1..=240).map(|number| start_ms + 5 * number);
        let admitted = arrivals_ms.filter(|&now_ms| {
            let new = ticket(queue, now_ms);
            let is_admitted = !queue.is_overloaded(at(now_ms), new, TIME_LIMIT);
            if is_admitted {
                queue.request(at(now_ms), new, now_ms);
            }
            is_admitted
        });
        admitted.count()
    };
    assert_eq!(count_admitted(&mut queue, 0), 200);
    while release(&mut queue, 2_000).is_some() {}
    assert_eq!(count_admitted(&mut queue, 2_000), 200);
}

#[test]
fn burst_that_is_draining_does_not_become_a_standing_queue() {
    let mut queue = SlotQueue::new(1);
    for _ in 0..150 {
        request(&mut queue, 0, 0);
    }
    for now_ms in (10..1_200).step_by(10) {
        release(&mut queue, now_ms);
        release(&mut queue, now_ms);
        let new = ticket(&mut queue, now_ms);
        assert!(!queue.is_overloaded(at(now_ms), new, TIME_LIMIT), "{now_ms}");
        queue.request(at(now_ms), new, now_ms);
    }
}

#[test]
fn expected_wait_includes_one_whole_turn_per_waiter_ahead() {
    let mut queue = SlotQueue::new(1);
    for began_at_ms in 1..=4 {
        request(&mut queue, 0, began_at_ms);
    }
    release(&mut queue, 2_000);
    release(&mut queue, 3_000);
    let new = ticket(&mut queue, 3_000);
    let refusals = [3_250, 3_251].map(|ms| queue.is_overloaded(at(ms), new, TIME_LIMIT));
    assert_eq!(refusals, [false, true]);
}

#[test]
fn queue_that_is_older_than_the_time_limit_admits_only_short_waits() {
    let mut queue = SlotQueue::new(1);
    for began_at_ms in 1..=4 {
        request(&mut queue, 0, began_at_ms);
    }
    release(&mut queue, 5_000);
    release(&mut queue, 5_100);
    let new = ticket(&mut queue, 5_100);
    let refusals = [5_250, 5_251].map(|ms| queue.is_overloaded(at(ms), new, TIME_LIMIT));
    assert_eq!(refusals, [false, true]);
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

#[test]
fn initiators_leave_one_slot_for_5_s_after_a_deadlock_unless_it_is_the_only_one() {
    let initiate = |queue: &mut SlotQueue<u64>, began_at_ms| {
        let ticket = ticket(queue, began_at_ms).of_initiator(true);
        queue.request(at(0), ticket, began_at_ms);
    };
    let mut queue = SlotQueue::new(2);
    queue.reserve_for_callees(at(0));
    (1..=3).for_each(|began_at_ms| initiate(&mut queue, began_at_ms));
    let callees = [8, 9].map(|began_at_ms| request(&mut queue, 0, began_at_ms));
    let successors = callees.map(|callee| queue.release(at(10), callee).copied());
    assert_eq!(successors, [Some(9), None]);
    assert_eq!(release(&mut queue, 20), Some(2));
    let granted = [4_999, 5_000].map(|ms| queue.grant_next(at(ms)).copied());
    assert_eq!(granted, [None, Some(3)]);

    let mut queue = SlotQueue::new(1);
    queue.reserve_for_callees(at(0));
    initiate(&mut queue, 1);
    assert!(!queue.has_free_slot());
}

#[test]
fn initiators_that_a_callee_will_pass_do_not_get_it_refused() {
    let mut queue = SlotQueue::new(2);
    queue.reserve_for_callees(at(0));
    for began_at_ms in 1..=3 {
        let initiator = ticket(&mut queue, began_at_ms).of_initiator(true);
        queue.request(at(0), initiator, began_at_ms);
    }
    let callee = ticket(&mut queue, 9);
    let are_refused =
        [callee, callee.of_initiator(true)].map(|new| queue.is_overloaded(at(2_000), new, TIME_LIMIT));
    assert_eq!(are_refused, [false, true]);
}

#[test]
fn t28_pool_has_a_blocker_only_if_no_holder_is_working() {
    let holders = [1, 3, 2].map(gtid);
    assert_eq!(pool_blocker(gtid(9), &holders, |_| true), Some(gtid(3)));
    assert_eq!(pool_blocker(gtid(3), &holders, |_| true), Some(gtid(2)));
    assert_eq!(pool_blocker(gtid(9), &holders, |holder| holder != gtid(1)), None);
}
