//! Unit tests of the inbox.

use super::*;
use alloc::vec;
use alloc::vec::Vec;

const A: InboxStream = InboxStream(1);
const B: InboxStream = InboxStream(2);

fn origin() -> Origin {
    Origin {
        source: ResourceId([1; 16]),
        consumer: "billing".into(),
    }
}

fn key(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn deliver(inbox: &mut Inbox, stream: InboxStream, key: &Bytes, fence: Fence) -> Result<Ticket, Refused> {
    let topic = Bytes::from_static(b"orders");
    inbox.on_delivery(stream, &origin(), &topic, key, fence, 10)
}

fn starts(inbox: &mut Inbox) -> Vec<Ticket> {
    groups(inbox).concat()
}

fn groups(inbox: &mut Inbox) -> Vec<Vec<Ticket>> {
    let groups = core::iter::from_fn(|| Some(inbox.poll_start()).filter(|group| !group.is_empty()));
    groups.collect()
}

fn finish(inbox: &mut Inbox, ticket: Ticket) {
    inbox.on_finished(ticket, false);
}

fn message(number: u8) -> MessageId {
    MessageId([number; 16])
}

fn watermark(up_to: u64, unsettled: &[u64]) -> Watermark {
    Watermark {
        up_to: Position(up_to),
        unsettled: unsettled.iter().copied().map(Position).collect(),
    }
}

/// H7, H8, G1: a delivery is compared with its row, then with the watermark, then with the message before it.
#[test]
fn a_delivery_is_next_duplicate_gap_or_below_the_watermark() {
    let at = Position(7);
    let decide = |previous: Option<u64>, row, watermark: &Watermark, has_previous| {
        super::decide(
            message(1),
            at,
            previous.map(Position),
            row,
            watermark,
            has_previous,
        )
    };
    let none = watermark(0, &[]);
    assert_eq!(decide(None, None, &none, true), Decision::Next);
    assert_eq!(decide(None, Some(message(1)), &none, true), Decision::Duplicate);
    assert_eq!(
        decide(None, Some(message(2)), &none, true),
        Decision::Conflict { found: message(2) }
    );
    assert_eq!(decide(None, None, &watermark(8, &[]), true), Decision::Duplicate);
    assert_eq!(decide(None, None, &watermark(7, &[]), true), Decision::Next);
    assert_eq!(
        decide(None, None, &watermark(9, &[7]), true),
        Decision::Next,
        "requeued"
    );
    assert_eq!(
        decide(Some(5), None, &none, false),
        Decision::Gap { missing: Position(5) }
    );
    assert_eq!(decide(Some(5), None, &none, true), Decision::Next);
    assert_eq!(
        decide(Some(5), None, &watermark(6, &[]), false),
        Decision::Next,
        "its row was deleted, as it should be"
    );
}

/// H10: one delivery of a key runs at a time, on whatever streams they come. Other keys run beside it.
#[test]
fn deliveries_of_one_key_run_one_after_the_other() {
    let mut inbox = Inbox::new();
    let first = deliver(&mut inbox, A, &key("k"), Fence(1)).unwrap();
    let second = deliver(&mut inbox, B, &key("k"), Fence(2)).unwrap();
    let other = deliver(&mut inbox, A, &key("l"), Fence(3)).unwrap();
    assert_eq!(starts(&mut inbox), [first, other]);
    finish(&mut inbox, first);
    assert_eq!(starts(&mut inbox), [second]);
    finish(&mut inbox, second);
    finish(&mut inbox, other);
    assert_eq!(inbox.counts(), (0, 0));
    assert!(inbox.gates.is_empty() && inbox.tickets.is_empty() && inbox.shares.is_empty());
    assert!(inbox.turns.is_empty());
}

/// H9, H10: a handler that runs past its time keeps its key and its part of the share. No delivery waits for it.
#[test]
fn h9_a_key_whose_handler_does_not_end_takes_nothing_until_it_has() {
    let mut inbox = Inbox::new();
    let hanging = deliver(&mut inbox, A, &key("k"), Fence(1)).unwrap();
    let behind = deliver(&mut inbox, B, &key("k"), Fence(2)).unwrap();
    assert_eq!(starts(&mut inbox), [hanging]);
    assert_eq!(inbox.on_overdue(behind), [], "it does not run");
    assert_eq!(inbox.on_overdue(hanging), [behind]);
    assert_eq!(deliver(&mut inbox, A, &key("k"), Fence(3)), Err(Refused::Overdue));
    assert_eq!(deliver(&mut inbox, A, &key("k"), Fence(2)), Err(Refused::Stale));
    assert_eq!((inbox.counts(), inbox.waiting_bytes), ((1, 0), 0));
    let other = deliver(&mut inbox, A, &key("l"), Fence(4)).unwrap();
    assert_eq!(starts(&mut inbox), [other]);
    finish(&mut inbox, other);
    // Its stream may end meanwhile.
    inbox.on_stream_closed(A);
    finish(&mut inbox, hanging);
    assert!(inbox.gates.is_empty() && inbox.tickets.is_empty() && inbox.shares.is_empty());
    let next = deliver(&mut inbox, B, &key("k"), Fence(5)).unwrap();
    assert_eq!(starts(&mut inbox), [next]);
}

/// H5, H17: a late delivery from a relay that is gone is refused once the next relay has sent one.
#[test]
fn h17_a_sending_that_was_overtaken_is_refused() {
    let mut inbox = Inbox::new();
    deliver(&mut inbox, B, &key("k"), Fence(9)).unwrap();
    assert_eq!(deliver(&mut inbox, A, &key("k"), Fence(4)), Err(Refused::Stale));
    assert_eq!(deliver(&mut inbox, A, &key("k"), Fence(9)), Err(Refused::Stale));
    deliver(&mut inbox, A, &key("other"), Fence(4)).unwrap();
    // The same holds when the fences of single keys are forgotten.
    inbox.on_origin_idle(&origin());
    assert_eq!(
        deliver(&mut inbox, A, &key("third"), Fence(9)),
        Err(Refused::Stale)
    );
    deliver(&mut inbox, A, &key("third"), Fence(10)).unwrap();
}

/// The memory of fences is bounded. A delivery that may be older than a forgotten fence is refused.
#[test]
fn forgotten_keys_lie_below_the_floor() {
    let mut inbox = Inbox::new();
    for number in 0..FENCE_COUNT_MAX as u64 + 10 {
        let name = Bytes::copy_from_slice(&number.to_be_bytes());
        let ticket = deliver(&mut inbox, A, &name, Fence(number + 1)).unwrap();
        assert_eq!(starts(&mut inbox), [ticket]);
        finish(&mut inbox, ticket);
    }
    let known = &inbox.origins[&origin()];
    assert_eq!(
        (known.keys.len(), known.by_fence.len()),
        (FENCE_COUNT_MAX, FENCE_COUNT_MAX)
    );
    assert_eq!(known.floor, Fence(10));
    assert_eq!(
        deliver(&mut inbox, A, &key("new"), Fence(10)),
        Err(Refused::Stale)
    );
}

/// When a stream ends, its waiting deliveries are dropped. Those that run go on, and keep their keys until they end.
#[test]
fn a_closed_stream_takes_back_what_waits() {
    let mut inbox = Inbox::new();
    let running = deliver(&mut inbox, A, &key("k"), Fence(1)).unwrap();
    assert_eq!(starts(&mut inbox), [running]);
    let void = deliver(&mut inbox, A, &key("k"), Fence(2)).unwrap();
    let waiting = deliver(&mut inbox, A, &key("l"), Fence(3)).unwrap();
    assert_eq!(inbox.on_stream_closed(A), vec![void, waiting]);
    let next = deliver(&mut inbox, B, &key("k"), Fence(4)).unwrap();
    let beside = deliver(&mut inbox, B, &key("l"), Fence(5)).unwrap();
    assert_eq!(starts(&mut inbox), [beside]);
    finish(&mut inbox, running);
    assert_eq!(starts(&mut inbox), [next]);
    finish(&mut inbox, next);
    finish(&mut inbox, beside);
    assert_eq!(inbox.counts(), (0, 0));
}

/// Streams that come and go while a topic's handlers hang leave nothing behind, however often.
#[test]
fn closed_streams_leave_nothing_behind_a_full_share() {
    let mut inbox = Inbox::new();
    let mut fence = 0;
    let mut deliver = |inbox: &mut Inbox, stream, number: u64| {
        fence += 1;
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        super::tests::deliver(inbox, stream, &key, Fence(fence)).unwrap()
    };
    let share = SHARE_RUNNING_COUNT_MAX as u64;
    for number in 0..share {
        deliver(&mut inbox, A, number);
    }
    let hanging = starts(&mut inbox);
    for stream in 10..20 {
        for number in share..share + 5 {
            deliver(&mut inbox, InboxStream(stream), number);
        }
        assert_eq!(inbox.on_stream_closed(InboxStream(stream)).len(), 5);
    }
    let ready: usize = inbox.shares.values().map(|shared| shared.ready.len()).sum();
    assert_eq!(
        (ready, inbox.turns.len(), inbox.gates.len()),
        (0, 0, hanging.len())
    );
    let next = deliver(&mut inbox, B, share);
    finish(&mut inbox, hanging[0]);
    assert_eq!(starts(&mut inbox), [next]);
}

#[test]
fn what_runs_and_what_waits_is_bounded() {
    let mut inbox = Inbox::new();
    let mut fence = 0;
    let mut deliver = |inbox: &mut Inbox, number: u64| {
        fence += 1;
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        super::tests::deliver(inbox, A, &key, Fence(fence))
    };
    for number in 0..TOPIC_WAITING_COUNT_MAX as u64 {
        deliver(&mut inbox, number).unwrap();
    }
    assert_eq!(deliver(&mut inbox, 0), Err(Refused::Busy));
    assert_eq!(starts(&mut inbox).len(), SHARE_RUNNING_COUNT_MAX);
    deliver(&mut inbox, 1 << 40).unwrap();
}

#[test]
fn the_bytes_that_wait_are_bounded() {
    let mut inbox = Inbox::new();
    let byte_count = synod_proto::limits::MESSAGE_BODY_BYTES_MAX;
    let topic = Bytes::from_static(b"orders");
    let deliver = |inbox: &mut Inbox, number: u64| {
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        inbox.on_delivery(A, &origin(), &topic, &key, Fence(number), byte_count)
    };
    let count = (1..)
        .take_while(|number| deliver(&mut inbox, *number).is_ok())
        .count();
    assert_eq!(count, TOPIC_WAITING_BYTES_MAX / byte_count);
    assert!(
        count < WAITING_COUNT_MAX / 8,
        "the bytes stopped it, not the count"
    );
    let ticket = inbox.poll_start()[0];
    deliver(&mut inbox, 1 << 40).unwrap();
    finish(&mut inbox, ticket);
    assert_eq!(inbox.on_stream_closed(A).len(), count);
    assert_eq!((inbox.waiting_count, inbox.waiting_bytes), (0, 0));
}

/// H9: handlers that hang in one topic hold up neither another topic nor another sender.
#[test]
fn h9_a_topic_that_hangs_has_its_share_and_no_more() {
    let mut inbox = Inbox::new();
    let (hangs, runs) = (Bytes::from_static(b"hangs"), Bytes::from_static(b"runs"));
    let other = Origin {
        source: ResourceId([2; 16]),
        consumer: "billing".into(),
    };
    for number in 1..=2 * RUNNING_COUNT_MAX as u64 {
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        inbox
            .on_delivery(A, &origin(), &hangs, &key, Fence(number), 10)
            .unwrap();
    }
    assert_eq!(starts(&mut inbox).len(), SHARE_RUNNING_COUNT_MAX);
    let beside = inbox
        .on_delivery(A, &origin(), &runs, &key("k"), Fence(1 << 20), 10)
        .unwrap();
    let elsewhere = inbox
        .on_delivery(B, &other, &hangs, &key("k"), Fence(1), 10)
        .unwrap();
    assert_eq!(starts(&mut inbox), [beside, elsewhere]);
    finish(&mut inbox, beside);
    assert_eq!(starts(&mut inbox), [], "the share is still full");
    finish(&mut inbox, elsewhere);
    assert_eq!(inbox.shares.len(), 1);
}

/// H9: many senders to a topic that hangs do not take all places either.
#[test]
fn h9_a_topic_that_hangs_for_every_sender_has_half_of_the_places() {
    let mut inbox = Inbox::new();
    let (hangs, runs) = (Bytes::from_static(b"hangs"), Bytes::from_static(b"runs"));
    let (mut hanging, mut refused_count) = (Vec::new(), 0);
    for sender in 1..=64 {
        let origin = Origin {
            source: ResourceId([sender; 16]),
            consumer: "billing".into(),
        };
        for number in 1..=RUNNING_COUNT_MAX as u64 {
            let key = Bytes::copy_from_slice(&number.to_be_bytes());
            let taken = inbox.on_delivery(A, &origin, &hangs, &key, Fence(number), 10);
            refused_count += usize::from(taken.is_err());
        }
        hanging.extend(starts(&mut inbox));
    }
    assert_eq!(hanging.len(), TOPIC_RUNNING_COUNT_MAX);
    assert_eq!(
        inbox.counts().1,
        TOPIC_WAITING_COUNT_MAX,
        "nor every place to wait in"
    );
    assert!(refused_count > 0);
    let beside = inbox.on_delivery(A, &origin(), &runs, &key("k"), Fence(1 << 20), 10);
    assert_eq!(starts(&mut inbox), [beside.expect("there is room to wait")]);
    finish(&mut inbox, hanging[0]);
    assert_eq!(starts(&mut inbox).len(), 1, "its place is free again");
}

/// The memory of origins is bounded. A new origin replaces one without a stream, but not a connected one.
#[test]
fn an_origin_without_a_stream_makes_room_for_a_new_one() {
    let mut inbox = Inbox::new();
    let topic = Bytes::from_static(b"orders");
    let deliver = |inbox: &mut Inbox, number: usize| {
        let origin = Origin {
            source: ResourceId((number as u128).to_be_bytes()),
            consumer: "billing".into(),
        };
        let ticket = inbox.on_delivery(A, &origin, &topic, &key("k"), Fence(1), 10)?;
        assert_eq!(starts(inbox), [ticket]);
        finish(inbox, ticket);
        Ok::<_, Refused>(origin)
    };
    let origins: Vec<_> = (0..ORIGIN_COUNT_MAX)
        .map(|number| deliver(&mut inbox, number).unwrap())
        .collect();
    assert_eq!(deliver(&mut inbox, ORIGIN_COUNT_MAX), Err(Refused::Busy));
    inbox.on_origin_idle(&origins[7]);
    deliver(&mut inbox, ORIGIN_COUNT_MAX).unwrap();
    assert_eq!(inbox.origins.len(), ORIGIN_COUNT_MAX);
    assert!(!inbox.origins.contains_key(&origins[7]) && inbox.origins.contains_key(&origins[8]));
}

/// H8: a delivery may run on after the last stream. Its origin cannot be forgotten before its row is written.
#[test]
fn an_origin_is_forgotten_when_nothing_of_it_runs() {
    let mut inbox = Inbox::new();
    let running = deliver(&mut inbox, A, &key("k"), Fence(9)).unwrap();
    assert_eq!(starts(&mut inbox), [running]);
    deliver(&mut inbox, A, &key("l"), Fence(10)).unwrap();
    inbox.on_stream_closed(A);
    inbox.on_origin_idle(&origin());
    assert!(!inbox.forget_origin(&origin()));
    assert_eq!(deliver(&mut inbox, B, &key("k"), Fence(9)), Err(Refused::Stale));
    finish(&mut inbox, running);
    assert!(inbox.forget_origin(&origin()));
    assert!(inbox.origins.is_empty());
    // The origin may come back, and begins anew.
    deliver(&mut inbox, B, &key("k"), Fence(1)).unwrap();
}

/// Quick deliveries share a local transaction and its cost. Slow ones would wait for each other.
#[test]
fn deliveries_share_a_transaction_once_their_topic_is_known_to_be_quick() {
    let mut inbox = Inbox::new();
    let mut fence = 0;
    let mut deliver = |inbox: &mut Inbox, keys: core::ops::Range<u32>| {
        for key in keys {
            fence += 1;
            let key = Bytes::copy_from_slice(&key.to_be_bytes());
            super::tests::deliver(inbox, A, &key, Fence(fence)).unwrap();
        }
        groups(inbox)
    };
    let alone = deliver(&mut inbox, 0..QUICK_COUNT);
    assert!(alone.iter().all(|group| group.len() == 1));
    for ticket in alone.concat() {
        inbox.on_finished(ticket, true);
    }
    let shared = deliver(&mut inbox, 0..16);
    assert_eq!(shared.len(), 1);
    assert_eq!(
        deliver(&mut inbox, 16..18).len(),
        0,
        "they gather while others run"
    );
    for ticket in shared.concat() {
        inbox.on_finished(ticket, true);
    }
    let gathered = starts(&mut inbox);
    inbox.on_finished(gathered[0], true);
    inbox.on_finished(gathered[1], false);
    assert_eq!(deliver(&mut inbox, 0..2).len(), 2, "one took long");
}
