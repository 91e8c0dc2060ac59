//! Keys and topics that fail, wait or hang do not hold up others.

use super::*;

/// A store that has what the test puts into it, and answers every read.
#[derive(Default)]
struct FakeOutboxStore {
    rows: BTreeMap<u64, OutboxRow>,
    put_count: u64,
    read_count: usize,
}

impl FakeOutboxStore {
    fn put(&mut self, topic: &'static str, key: u64) {
        self.put_count += 1;
        let position = self.put_count;
        let key = alloc::format!("{topic} {key}");
        let row = OutboxRow {
            topic: Bytes::from_static(topic.as_bytes()),
            key: Bytes::from(key.into_bytes()),
            ..row(position, "")
        };
        self.rows.insert(position, row);
    }

    fn settle(&mut self, relay: &mut Relay) {
        while let Some(settlement) = relay.poll_acks() {
            for position in &settlement.delivered {
                self.rows.remove(&position.0);
            }
            relay.on_acks_written(NOW, &settlement, watermark(1));
        }
    }

    /// Answers reads until the relay has no room for more.
    fn serve(&mut self, relay: &mut Relay) {
        relay.on_published();
        while let Some(request) = relay.poll_read() {
            self.read_count += 1;
            let found = self.rows.range(request.after.0 + 1..).map(|(_, row)| row);
            let found = found.filter(|row| matches_read(&request, row));
            let rows: Vec<OutboxRow> = found.take(request.limit).cloned().collect();
            relay.on_rows(&RowPage {
                is_end: rows.len() < request.limit,
                up_to: rows.last().map_or(request.after, |row| row.position),
                rows,
            });
        }
    }
}

fn busy() -> DeliveryResult {
    DeliveryResult::Busy {
        text: "no handler".into(),
    }
}

/// Answers every delivery until none is sent any more. Returns the messages that were applied.
fn exchange(
    relay: &mut Relay,
    store: &mut FakeOutboxStore,
    mut respond_to: impl FnMut(u64) -> DeliveryResult,
) -> Vec<u64> {
    let mut applied = Vec::new();
    loop {
        store.serve(relay);
        let sent = sends(relay);
        if sent.is_empty() {
            return applied;
        }
        for send in sent {
            let reply = respond_to(send.position.0);
            if reply == DeliveryResult::Applied {
                applied.push(send.position.0);
            }
            respond(relay, &send, reply);
        }
        store.settle(relay);
    }
}

/// H9: however many keys wait for their next attempt, all others go on. (When waiting keys counted in the window, the
/// others stopped at 3,585 of them.)
#[test]
fn h9_keys_in_backoff_do_not_fill_the_window() {
    let mut relay = relay(options());
    let mut store = FakeOutboxStore::default();
    relay.on_stream_opened(NOW, S);
    for key in 0..2 * MAX_WINDOW_SIZE as u64 {
        store.put("orders", key);
    }
    let last_rejected = store.put_count;
    for key in 0..100 {
        store.put("orders", 1_000_000 + key);
    }
    let applied = exchange(&mut relay, &mut store, |position| {
        if position <= last_rejected {
            busy()
        } else {
            DeliveryResult::Applied
        }
    });
    assert_eq!(
        applied,
        (last_rejected + 1..=last_rejected + 100).collect::<Vec<_>>()
    );
    assert!(relay.full_topics().is_empty());
}

/// H9, G5: a topic without a handler does not stop other topics, and takes bounded memory, however many messages wait.
/// When it has a handler, all its messages are sent, in order.
#[test]
fn h9_topic_with_too_many_waiting_keys_is_deferred() {
    let mut relay = relay(options());
    let mut store = FakeOutboxStore::default();
    relay.on_stream_opened(NOW, S);
    let key_count = (MAX_WAITING_KEYS + 2 * MAX_WINDOW_SIZE) as u64;
    for key in 0..key_count {
        store.put("missing", key);
        if key.is_multiple_of(100) {
            store.put("orders", key);
        }
    }
    // Later messages of a key that waits, and of a key that was left in the store.
    store.put("missing", 0);
    store.put("missing", key_count - 1);
    let is_missing: Vec<bool> = store
        .rows
        .values()
        .map(|row| &row.topic[..] == b"missing")
        .collect();
    let of = |position: u64| is_missing[usize::try_from(position - 1).unwrap()];
    let applied = exchange(&mut relay, &mut store, |position| {
        if of(position) {
            busy()
        } else {
            DeliveryResult::Applied
        }
    });
    assert_eq!(
        applied.len() as u64,
        key_count.div_ceil(100),
        "all of the other topic"
    );
    assert_eq!(relay.full_topics(), [Bytes::from_static(b"missing")]);
    assert!(relay.counts().0 <= MAX_WAITING_KEYS + MAX_WINDOW_SIZE);
    let reads = store.read_count;
    store.serve(&mut relay);
    assert!(store.read_count <= reads + 1, "it is not read again and again");
    // Now the topic has a handler.
    let mut applied = Vec::new();
    for _ in 0..100 {
        let now = NOW.plus_duration(Duration::from_secs(3600));
        relay.on_timeout(now);
        if let Some(stream) = relay.poll_timed_out() {
            relay.on_stream_closed(now, stream);
            relay.on_stream_opened(NOW, stream);
        }
        applied.extend(exchange(&mut relay, &mut store, |_| DeliveryResult::Applied));
    }
    assert_eq!(applied.len() as u64, key_count + 2);
    let at = |position: u64| applied.iter().position(|applied| *applied == position);
    let last = is_missing.len() as u64;
    assert!(at(1) < at(last - 1), "the key that waited is in order");
    assert!(at(last - 2) < at(last), "the key that was left is in order");
    assert_eq!(relay.counts(), (0, 0));
    assert!(relay.full_topics().is_empty());
}

/// G5: a rejection without an attempt is no failure. Each new reason is written once.
#[test]
fn g5_rejection_is_recorded_but_not_counted() {
    let mut relay = serving(options(), vec![row(1, "a")]);
    let mut written = Vec::new();
    for text in ["no handler", "no handler", "the disk is full", "the disk is full"] {
        let sent = sends(&mut relay);
        respond(&mut relay, &sent[0], DeliveryResult::Busy { text: text.into() });
        if let Some(settlement) = relay.poll_acks() {
            assert!(settlement.dead.is_empty() && settlement.delivered.is_empty());
            relay.on_acks_written(NOW, &settlement, watermark(1));
            written.extend(settlement.failed);
        }
        let at = relay.timers.next().expect("waits");
        relay.on_timeout(at.plus_duration(Duration::from_secs(2)));
    }
    let failure = |reason: &str| FailedAttempt {
        position: Position(1),
        failed_count: 0,
        reason: reason.into(),
    };
    assert_eq!(written, [failure("no handler"), failure("the disk is full")]);
}

/// H9: a message that was stored before this process began may end the process that sends it. So each attempt is
/// written before it is made. A rejection takes it back, and the next attempt is written again.
#[test]
fn h9_attempts_of_recovered_messages_are_written_ahead() {
    let mut relay = Relay::new(options(), 7, SendId(0), Position(2), watermark(1));
    relay.on_stream_opened(NOW, S);
    read(&mut relay, vec![row(1, "old"), row(2, "new")]);
    for _ in 0..3 {
        let sent = sends(&mut relay);
        assert_eq!((sent[0].position, sent[0].written_ahead), (Position(1), Some(1)));
        assert!(sent[1..].iter().all(|send| send.written_ahead.is_none()));
        for send in &sent {
            let reply = if send.position == Position(1) {
                busy()
            } else {
                DeliveryResult::Applied
            };
            respond(&mut relay, send, reply);
        }
        let settlement = relay.poll_acks().expect("the attempt is taken back");
        let failed = settlement.failed.iter();
        let failed: Vec<_> = failed
            .map(|failure| (failure.position, failure.failed_count))
            .collect();
        assert_eq!(failed, [(Position(1), 0)]);
        relay.on_acks_written(NOW, &settlement, watermark(1));
        relay.on_timeout(NOW.plus_duration(Duration::from_secs(3600)));
    }
}

/// H9: by default a message is tried for more than five minutes, so that a restart, or a short outage of what its
/// handler calls, makes no dead letters.
#[test]
fn h9_short_outage_causes_no_dead_letters_by_default() {
    let mut relay = serving(RelayOptions::default(), vec![row(1, "a")]);
    let mut now = NOW;
    let mut longest = Duration::ZERO;
    loop {
        let send = relay.poll_send(now).expect("is tried");
        relay
            .on_response(now, S, send.position, send.send_id, failed("not now"))
            .expect("in flight");
        let written = relay.poll_acks().expect("something to write");
        if !written.dead.is_empty() {
            break;
        }
        relay.on_acks_written(now, &written, watermark(1));
        // The watermark is told in between.
        while relay.timers.get(&RelayTimer::Watermark) == relay.next_timeout() {
            now = relay.next_timeout().expect("waits");
            relay.on_timeout(now);
            let _ = relay.poll_watermark();
        }
        let at = relay.next_timeout().expect("waits");
        longest = longest.max(at.duration_since(now));
        now = at;
        relay.on_timeout(now);
    }
    let tried = now.duration_since(NOW);
    assert!(
        tried > Duration::from_secs(300) && tried < Duration::from_secs(700),
        "{tried:?}"
    );
    assert!(
        longest > Duration::from_secs(30),
        "the longest wait is reached: {longest:?}"
    );
}

/// While the store cannot write results, sending stops. When it can again, it gets full batches.
#[test]
fn unwritten_acks_apply_backpressure() {
    let mut relay = relay(options());
    let mut store = FakeOutboxStore::default();
    relay.on_stream_opened(NOW, S);
    for key in 0..3 * MAX_UNWRITTEN_ACKS as u64 {
        store.put("orders", key);
    }
    let mut response_count = 0;
    loop {
        store.serve(&mut relay);
        let sent = sends(&mut relay);
        if sent.is_empty() {
            break;
        }
        response_count += sent.len();
        for send in sent {
            respond(&mut relay, &send, DeliveryResult::Applied);
        }
    }
    assert!(
        response_count < MAX_UNWRITTEN_ACKS + MAX_STREAM_MESSAGES,
        "{response_count}"
    );
    let batch = relay.poll_acks().expect("something to write");
    assert_eq!(batch.delivered.len(), MAX_ACK_BATCH_SIZE);
    relay.on_acks_written(NOW, &batch, watermark(1));
    assert!(!sends(&mut relay).is_empty(), "there is room again");
}

/// H9: a topic whose handlers hang leaves room on the stream for another.
#[test]
fn h9_hung_topic_does_not_fill_a_stream() {
    let mut relay = relay(options());
    let mut store = FakeOutboxStore::default();
    relay.on_stream_opened(NOW, S);
    // More messages than the window takes: the topic does not fill that either.
    for key in 0..2 * MAX_WINDOW_SIZE as u64 {
        store.put("hangs", key);
    }
    store.put("orders", 0);
    store.serve(&mut relay);
    let sent = sends(&mut relay);
    assert_eq!(sent.len(), MAX_TOPIC_IN_FLIGHT + 1);
    assert!(sent.iter().any(|send| send.position.0 == store.put_count));
    relay.on_stream_closed(NOW, S);
    relay.on_stream_opened(NOW, T);
    relay.on_timeout(NOW.plus_duration(options().initial_backoff));
    assert_eq!(
        sends(&mut relay).len(),
        MAX_TOPIC_IN_FLIGHT + 1,
        "nothing is counted twice"
    );
}

/// H9: after an outage thousands of keys of a topic go on at once, each with several messages. They take no more memory
/// than while they waited, and leave room for other topics.
#[test]
fn h9_keys_resuming_together_do_not_starve_other_topics() {
    let mut relay = relay(options());
    let mut store = FakeOutboxStore::default();
    relay.on_stream_opened(NOW, S);
    let key_count = 2 * MAX_WINDOW_SIZE as u64;
    for _ in 0..4 {
        (0..key_count).for_each(|key| store.put("late", key));
    }
    assert_eq!(exchange(&mut relay, &mut store, |_| busy()), [0u64; 0]);
    let now = NOW.plus_duration(Duration::from_secs(3600));
    relay.on_timeout(now);
    relay.on_stream_closed(now, S);
    relay.on_stream_opened(now, T);
    let mut position = 0;
    for turn in 0..20 {
        store.serve(&mut relay);
        assert!(relay.counts().0 as u64 <= key_count + MAX_WINDOW_SIZE as u64);
        if turn == 10 {
            store.put("orders", 1);
            position = store.put_count;
            relay.on_published();
            store.serve(&mut relay);
        }
        let sent = sends(&mut relay);
        assert_eq!(turn == 10, sent.iter().any(|send| send.position.0 == position));
        sent.iter()
            .for_each(|send| respond(&mut relay, send, DeliveryResult::Applied));
        store.settle(&mut relay);
    }
}

/// H9: operators can requeue any number of skipped dead letters at once. The relay keeps to its window, and sends each
/// letter once, even if it was reading meanwhile.
#[test]
fn h9_requeued_dead_letters_respect_the_window() {
    let letter_count = 3 * MAX_WINDOW_SIZE as u64;
    for is_reading in [false, true] {
        let mut relay = relay(skipping());
        let mut store = FakeOutboxStore::default();
        relay.on_stream_opened(NOW, S);
        for key in 0..letter_count {
            store.put("orders", key);
        }
        let letters = core::mem::take(&mut store.rows);
        // These messages are dead letters, which the cursor has passed.
        store.put("orders", 0);
        assert_eq!(
            exchange(&mut relay, &mut store, |_| DeliveryResult::Applied),
            [letter_count + 1]
        );
        if is_reading {
            relay.on_published();
            relay.poll_read().expect("there is room");
        }
        for (position, row) in &letters {
            store.rows.insert(*position, row.clone());
            relay.on_requeued(NOW, row, watermark(1));
            assert!(relay.counts().0 <= MAX_WINDOW_SIZE);
        }
        if is_reading {
            relay.on_rows(&rows(Vec::new()));
        }
        let mut applied = exchange(&mut relay, &mut store, |_| DeliveryResult::Applied);
        applied.sort_unstable();
        assert_eq!(applied, (1..=letter_count).collect::<Vec<_>>());
        assert_eq!(relay.counts(), (0, 0));
    }
}
