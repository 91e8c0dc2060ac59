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

fn deliver(
    inbox: &mut InboxCore,
    stream: InboxStream,
    key: &Bytes,
    send_id: SendId,
) -> Result<DeliveryTicket, DeliveryRejection> {
    let topic = Bytes::from_static(b"orders");
    inbox.on_delivery(stream, &origin(), &topic, key, send_id, 10)
}

fn starts(inbox: &mut InboxCore) -> Vec<DeliveryTicket> {
    groups(inbox).concat()
}

fn groups(inbox: &mut InboxCore) -> Vec<Vec<DeliveryTicket>> {
    let groups = core::iter::from_fn(|| Some(inbox.poll_start()).filter(|group| !group.is_empty()));
    groups.collect()
}

fn finish(inbox: &mut InboxCore, ticket: DeliveryTicket) {
    inbox.on_finished(ticket, false);
}

fn message(number: u8) -> MessageId {
    MessageId([number; 16])
}

fn watermark(up_to: u64, unsettled: &[u64]) -> OutboxWatermark {
    OutboxWatermark {
        up_to: Position(up_to),
        unsettled: unsettled.iter().copied().map(Position).collect(),
    }
}

/// H7, H8, G1: a delivery is compared with its row, then with the watermark, then with the message before it.
#[test]
fn delivery_is_classified_as_next_duplicate_gap_or_conflict() {
    let at = Position(7);
    let decide = |previous: Option<u64>, row, watermark: &OutboxWatermark, has_previous| {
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
    assert_eq!(decide(None, None, &none, true), DeliveryDecision::Next);
    assert_eq!(
        decide(None, Some(message(1)), &none, true),
        DeliveryDecision::Duplicate
    );
    assert_eq!(
        decide(None, Some(message(2)), &none, true),
        DeliveryDecision::Conflict { found: message(2) }
    );
    assert_eq!(
        decide(None, None, &watermark(8, &[]), true),
        DeliveryDecision::Duplicate
    );
    assert_eq!(
        decide(None, None, &watermark(7, &[]), true),
        DeliveryDecision::Next
    );
    assert_eq!(
        decide(None, None, &watermark(9, &[7]), true),
        DeliveryDecision::Next,
        "requeued"
    );
    assert_eq!(
        decide(Some(5), None, &none, false),
        DeliveryDecision::Gap { missing: Position(5) }
    );
    assert_eq!(decide(Some(5), None, &none, true), DeliveryDecision::Next);
    assert_eq!(
        decide(Some(5), None, &watermark(6, &[]), false),
        DeliveryDecision::Next,
        "its row was deleted, as it should be"
    );
}

/// H10: one delivery of a key runs at a time, on whatever streams they come. Other keys run beside it.
#[test]
fn h10_deliveries_of_one_key_run_serially() {
    let mut inbox = InboxCore::new();
    let first = deliver(&mut inbox, A, &key("k"), SendId(1)).unwrap();
    let second = deliver(&mut inbox, B, &key("k"), SendId(2)).unwrap();
    let other = deliver(&mut inbox, A, &key("l"), SendId(3)).unwrap();
    assert_eq!(starts(&mut inbox), [first, other]);
    finish(&mut inbox, first);
    assert_eq!(starts(&mut inbox), [second]);
    finish(&mut inbox, second);
    finish(&mut inbox, other);
    assert_eq!(inbox.counts(), (0, 0));
    assert!(inbox.key_queues.is_empty() && inbox.tickets.is_empty() && inbox.flows.is_empty());
    assert!(inbox.turns.is_empty());
}

/// H9, H10: a handler that runs past its time keeps its key and its part of the share. No delivery waits for it.
#[test]
fn h9_overdue_handler_blocks_its_key() {
    let mut inbox = InboxCore::new();
    let hanging = deliver(&mut inbox, A, &key("k"), SendId(1)).unwrap();
    let behind = deliver(&mut inbox, B, &key("k"), SendId(2)).unwrap();
    assert_eq!(starts(&mut inbox), [hanging]);
    assert_eq!(inbox.on_overdue(behind), [], "it does not run");
    assert_eq!(inbox.on_overdue(hanging), [behind]);
    assert_eq!(
        deliver(&mut inbox, A, &key("k"), SendId(3)),
        Err(DeliveryRejection::Overdue)
    );
    assert_eq!(
        deliver(&mut inbox, A, &key("k"), SendId(2)),
        Err(DeliveryRejection::Stale)
    );
    assert_eq!((inbox.counts(), inbox.waiting_bytes), ((1, 0), 0));
    let other = deliver(&mut inbox, A, &key("l"), SendId(4)).unwrap();
    assert_eq!(starts(&mut inbox), [other]);
    finish(&mut inbox, other);
    // Its stream may end meanwhile.
    inbox.on_stream_closed(A);
    finish(&mut inbox, hanging);
    assert!(inbox.key_queues.is_empty() && inbox.tickets.is_empty() && inbox.flows.is_empty());
    let next = deliver(&mut inbox, B, &key("k"), SendId(5)).unwrap();
    assert_eq!(starts(&mut inbox), [next]);
}

/// H5, H17: a late delivery from a relay that is gone is rejected once the next relay has sent one.
#[test]
fn h17_stale_send_is_rejected() {
    let mut inbox = InboxCore::new();
    deliver(&mut inbox, B, &key("k"), SendId(9)).unwrap();
    assert_eq!(
        deliver(&mut inbox, A, &key("k"), SendId(4)),
        Err(DeliveryRejection::Stale)
    );
    assert_eq!(
        deliver(&mut inbox, A, &key("k"), SendId(9)),
        Err(DeliveryRejection::Stale)
    );
    deliver(&mut inbox, A, &key("other"), SendId(4)).unwrap();
    // The same holds when the send ids of single keys are forgotten.
    inbox.on_origin_idle(&origin());
    assert_eq!(
        deliver(&mut inbox, A, &key("third"), SendId(9)),
        Err(DeliveryRejection::Stale)
    );
    deliver(&mut inbox, A, &key("third"), SendId(10)).unwrap();
}

/// The memory of send ids is bounded. A delivery that may be older than a forgotten send id is rejected.
#[test]
fn evicted_keys_raise_the_floor() {
    let mut inbox = InboxCore::new();
    for number in 0..MAX_TRACKED_KEYS as u64 + 10 {
        let name = Bytes::copy_from_slice(&number.to_be_bytes());
        let ticket = deliver(&mut inbox, A, &name, SendId(number + 1)).unwrap();
        assert_eq!(starts(&mut inbox), [ticket]);
        finish(&mut inbox, ticket);
    }
    let known = &inbox.origins[&origin()];
    assert_eq!(
        (known.keys.len(), known.by_send_id.len()),
        (MAX_TRACKED_KEYS, MAX_TRACKED_KEYS)
    );
    assert_eq!(known.floor, SendId(10));
    assert_eq!(
        deliver(&mut inbox, A, &key("new"), SendId(10)),
        Err(DeliveryRejection::Stale)
    );
}

/// When a stream ends, its waiting deliveries are dropped. Those that run go on, and keep their keys until they end.
#[test]
fn closing_a_stream_cancels_queued_deliveries() {
    let mut inbox = InboxCore::new();
    let running = deliver(&mut inbox, A, &key("k"), SendId(1)).unwrap();
    assert_eq!(starts(&mut inbox), [running]);
    let void = deliver(&mut inbox, A, &key("k"), SendId(2)).unwrap();
    let waiting = deliver(&mut inbox, A, &key("l"), SendId(3)).unwrap();
    assert_eq!(inbox.on_stream_closed(A), vec![void, waiting]);
    let next = deliver(&mut inbox, B, &key("k"), SendId(4)).unwrap();
    let concurrent = deliver(&mut inbox, B, &key("l"), SendId(5)).unwrap();
    assert_eq!(starts(&mut inbox), [concurrent]);
    finish(&mut inbox, running);
    assert_eq!(starts(&mut inbox), [next]);
    finish(&mut inbox, next);
    finish(&mut inbox, concurrent);
    assert_eq!(inbox.counts(), (0, 0));
}

/// Streams that come and go while a topic's handlers hang leave nothing behind, however often.
#[test]
fn closed_streams_leak_no_state_in_a_saturated_flow() {
    let mut inbox = InboxCore::new();
    let mut send_id = 0;
    let mut deliver = |inbox: &mut InboxCore, stream, number: u64| {
        send_id += 1;
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        super::tests::deliver(inbox, stream, &key, SendId(send_id)).unwrap()
    };
    let share = MAX_RUNNING_PER_FLOW as u64;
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
    let ready: usize = inbox.flows.values().map(|shared| shared.ready.len()).sum();
    assert_eq!(
        (ready, inbox.turns.len(), inbox.key_queues.len()),
        (0, 0, hanging.len())
    );
    let next = deliver(&mut inbox, B, share);
    finish(&mut inbox, hanging[0]);
    assert_eq!(starts(&mut inbox), [next]);
}

#[test]
fn running_and_queued_deliveries_are_bounded() {
    let mut inbox = InboxCore::new();
    let mut send_id = 0;
    let mut deliver = |inbox: &mut InboxCore, number: u64| {
        send_id += 1;
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        super::tests::deliver(inbox, A, &key, SendId(send_id))
    };
    for number in 0..MAX_QUEUED_PER_TOPIC as u64 {
        deliver(&mut inbox, number).unwrap();
    }
    assert_eq!(deliver(&mut inbox, 0), Err(DeliveryRejection::Busy));
    assert_eq!(starts(&mut inbox).len(), MAX_RUNNING_PER_FLOW);
    deliver(&mut inbox, 1 << 40).unwrap();
}

#[test]
fn queued_bytes_are_bounded() {
    let mut inbox = InboxCore::new();
    let byte_count = synod_proto::limits::MAX_MESSAGE_BODY_BYTES;
    let topic = Bytes::from_static(b"orders");
    let deliver = |inbox: &mut InboxCore, number: u64| {
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        inbox.on_delivery(A, &origin(), &topic, &key, SendId(number), byte_count)
    };
    let count = (1..)
        .take_while(|number| deliver(&mut inbox, *number).is_ok())
        .count();
    assert_eq!(count, MAX_QUEUED_BYTES_PER_TOPIC / byte_count);
    assert!(count < MAX_QUEUED / 8, "the bytes stopped it, not the count");
    let ticket = inbox.poll_start()[0];
    deliver(&mut inbox, 1 << 40).unwrap();
    finish(&mut inbox, ticket);
    assert_eq!(inbox.on_stream_closed(A).len(), count);
    assert_eq!((inbox.waiting_count, inbox.waiting_bytes), (0, 0));
}

/// H9: handlers that hang in one topic hold up neither another topic nor another sender.
#[test]
fn h9_hung_topic_is_limited_to_its_quota() {
    let mut inbox = InboxCore::new();
    let (hangs, runs) = (Bytes::from_static(b"hangs"), Bytes::from_static(b"runs"));
    let other = Origin {
        source: ResourceId([2; 16]),
        consumer: "billing".into(),
    };
    for number in 1..=2 * MAX_RUNNING as u64 {
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        inbox
            .on_delivery(A, &origin(), &hangs, &key, SendId(number), 10)
            .unwrap();
    }
    assert_eq!(starts(&mut inbox).len(), MAX_RUNNING_PER_FLOW);
    let concurrent = inbox
        .on_delivery(A, &origin(), &runs, &key("k"), SendId(1 << 20), 10)
        .unwrap();
    let elsewhere = inbox
        .on_delivery(B, &other, &hangs, &key("k"), SendId(1), 10)
        .unwrap();
    assert_eq!(starts(&mut inbox), [concurrent, elsewhere]);
    finish(&mut inbox, concurrent);
    assert_eq!(starts(&mut inbox), [], "the share is still full");
    finish(&mut inbox, elsewhere);
    assert_eq!(inbox.flows.len(), 1);
}

/// H9: many senders to a topic that hangs do not take all places either.
#[test]
fn h9_hung_topic_uses_at_most_half_the_capacity() {
    let mut inbox = InboxCore::new();
    let (hangs, runs) = (Bytes::from_static(b"hangs"), Bytes::from_static(b"runs"));
    let (mut hanging, mut rejected_count) = (Vec::new(), 0);
    for sender in 1..=64 {
        let origin = Origin {
            source: ResourceId([sender; 16]),
            consumer: "billing".into(),
        };
        for number in 1..=MAX_RUNNING as u64 {
            let key = Bytes::copy_from_slice(&number.to_be_bytes());
            let taken = inbox.on_delivery(A, &origin, &hangs, &key, SendId(number), 10);
            rejected_count += usize::from(taken.is_err());
        }
        hanging.extend(starts(&mut inbox));
    }
    assert_eq!(hanging.len(), MAX_RUNNING_PER_TOPIC);
    assert_eq!(
        inbox.counts().1,
        MAX_QUEUED_PER_TOPIC,
        "nor every place to wait in"
    );
    assert!(rejected_count > 0);
    let concurrent = inbox.on_delivery(A, &origin(), &runs, &key("k"), SendId(1 << 20), 10);
    assert_eq!(starts(&mut inbox), [concurrent.expect("there is room to wait")]);
    finish(&mut inbox, hanging[0]);
    assert_eq!(starts(&mut inbox).len(), 1, "its place is free again");
}

/// The memory of origins is bounded. A new origin replaces one without a stream, but not a connected one.
#[test]
fn idle_origin_is_evicted_for_a_new_one() {
    let mut inbox = InboxCore::new();
    let topic = Bytes::from_static(b"orders");
    let deliver = |inbox: &mut InboxCore, number: usize| {
        let origin = Origin {
            source: ResourceId((number as u128).to_be_bytes()),
            consumer: "billing".into(),
        };
        let ticket = inbox.on_delivery(A, &origin, &topic, &key("k"), SendId(1), 10)?;
        assert_eq!(starts(inbox), [ticket]);
        finish(inbox, ticket);
        Ok::<_, DeliveryRejection>(origin)
    };
    let origins: Vec<_> = (0..MAX_ORIGINS)
        .map(|number| deliver(&mut inbox, number).unwrap())
        .collect();
    assert_eq!(deliver(&mut inbox, MAX_ORIGINS), Err(DeliveryRejection::Busy));
    inbox.on_origin_idle(&origins[7]);
    deliver(&mut inbox, MAX_ORIGINS).unwrap();
    assert_eq!(inbox.origins.len(), MAX_ORIGINS);
    assert!(!inbox.origins.contains_key(&origins[7]) && inbox.origins.contains_key(&origins[8]));
}

/// H8: a delivery may run on after the last stream. Its origin cannot be forgotten before its row is written.
#[test]
fn origin_is_forgotten_only_without_running_deliveries() {
    let mut inbox = InboxCore::new();
    let running = deliver(&mut inbox, A, &key("k"), SendId(9)).unwrap();
    assert_eq!(starts(&mut inbox), [running]);
    deliver(&mut inbox, A, &key("l"), SendId(10)).unwrap();
    inbox.on_stream_closed(A);
    inbox.on_origin_idle(&origin());
    assert!(!inbox.forget_origin(&origin()));
    assert_eq!(
        deliver(&mut inbox, B, &key("k"), SendId(9)),
        Err(DeliveryRejection::Stale)
    );
    finish(&mut inbox, running);
    assert!(inbox.forget_origin(&origin()));
    assert!(inbox.origins.is_empty());
    // The origin may reconnect and starts from scratch.
    deliver(&mut inbox, B, &key("k"), SendId(1)).unwrap();
}

/// Quick deliveries share a local transaction and its cost. Slow ones would wait for each other.
#[test]
fn deliveries_of_a_fast_topic_are_batched() {
    let mut inbox = InboxCore::new();
    let mut send_id = 0;
    let mut deliver = |inbox: &mut InboxCore, keys: core::ops::Range<u32>| {
        for key in keys {
            send_id += 1;
            let key = Bytes::copy_from_slice(&key.to_be_bytes());
            super::tests::deliver(inbox, A, &key, SendId(send_id)).unwrap();
        }
        groups(inbox)
    };
    let alone = deliver(&mut inbox, 0..GROUPING_THRESHOLD);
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
