//! Unit tests of the relay: set up, one step, compare the whole output. `failures.rs` tests keys and topics that fail or
//! wait, `stale_reads.rs` stale reads from the store, and `random/` runs the relay in a model of its surroundings.

mod failures;
mod random;
mod stale_reads;

use super::*;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;
use synod_proto::message::DeliveryResult;

const NOW: Timestamp = Timestamp(1_000_000);

fn options() -> RelayOptions {
    RelayOptions {
        max_attempts: 3,
        initial_backoff: Duration::from_millis(100),
        max_backoff: Duration::from_secs(1),
        ..RelayOptions::default()
    }
}

fn skipping() -> RelayOptions {
    RelayOptions {
        policy: DeadLetterPolicy::Skip,
        ..options()
    }
}

fn relay(options: RelayOptions) -> Relay {
    Relay::new(options, 7, SendId(0), Position(0), watermark(1))
}

/// A relay with an open stream, which has read these rows.
fn serving(options: RelayOptions, found: Vec<OutboxRow>) -> Relay {
    let mut relay = relay(options);
    relay.on_stream_opened(NOW, S);
    read(&mut relay, found);
    relay
}

fn watermark(up_to: u64) -> OutboxWatermark {
    OutboxWatermark {
        up_to: Position(up_to),
        unsettled: Vec::new(),
    }
}

fn row(position: u64, key: &'static str) -> OutboxRow {
    OutboxRow {
        position: Position(position),
        topic: Bytes::from_static(b"t"),
        key: Bytes::from_static(key.as_bytes()),
        byte_count: 10,
        failed_count: 0,
        is_dead: false,
    }
}

fn dead(position: u64, key: &'static str) -> OutboxRow {
    OutboxRow {
        is_dead: true,
        ..row(position, key)
    }
}

fn rows(rows: Vec<OutboxRow>) -> RowPage {
    RowPage {
        up_to: rows.last().map_or(Position(0), |row| row.position),
        rows,
        is_end: true,
    }
}

fn start_read(relay: &mut Relay) {
    relay.on_published();
    assert_eq!(relay.poll_read().map(|read| read.filter), Some(RowFilter::All));
}

fn read(relay: &mut Relay, found: Vec<OutboxRow>) {
    start_read(relay);
    relay.on_rows(&rows(found));
}

/// Begins to read the messages of one key, and returns the position after which they are read.
fn start_key_read(relay: &mut Relay) -> Position {
    let read = relay.poll_read().expect("something to read");
    assert!(matches!(read.filter, RowFilter::Key(_)), "{read:?}");
    read.after
}

fn matches_read(request: &ReadRequest, row: &OutboxRow) -> bool {
    match &request.filter {
        RowFilter::All => true,
        RowFilter::Topic(topic) => row.topic == *topic,
        RowFilter::Key(key) => row.key == *key,
    }
}

fn sends(relay: &mut Relay) -> Vec<SendCommand> {
    core::iter::from_fn(|| relay.poll_send(NOW)).collect()
}

fn positions(relay: &mut Relay) -> Vec<u64> {
    sends(relay).iter().map(|send| send.position.0).collect()
}

fn respond(relay: &mut Relay, send: &SendCommand, respond: DeliveryResult) {
    relay
        .on_response(NOW, send.stream, send.position, send.send_id, respond)
        .expect("in flight");
}

fn failed(text: &str) -> DeliveryResult {
    DeliveryResult::Failed { text: text.into() }
}

/// The first attempt with a message that was published since the relay's process began.
fn first_send(position: u64, send_id: u64, previous: Option<u64>) -> SendCommand {
    SendCommand {
        stream: S,
        position: Position(position),
        send_id: SendId(send_id),
        attempt: 1,
        written_ahead: None,
        previous: previous.map(Position),
    }
}

const S: RelayStream = RelayStream(1);
const T: RelayStream = RelayStream(2);

/// H4, H10: one message of a key is in flight at a time, in the order of positions. Keys do not wait for each other.
#[test]
fn h4_key_sends_next_message_after_acknowledgement() {
    let mut relay = serving(options(), vec![row(1, "a"), row(2, "a"), row(3, "b")]);
    let first = sends(&mut relay);
    assert_eq!(first, [first_send(1, 1, None), first_send(3, 2, None)]);
    respond(&mut relay, &first[0], DeliveryResult::Applied);
    assert_eq!(sends(&mut relay), [first_send(2, 3, Some(1))]);
    let settled = relay.poll_acks().expect("something to write");
    assert_eq!(settled.delivered, [Position(1)]);
    assert!(settled.failed.is_empty() && settled.dead.is_empty());
}

/// H5: two streams never have messages of one key at once, and each key goes to any stream with room.
#[test]
fn two_streams_share_the_keys() {
    let mut relay = relay(options());
    relay.on_stream_opened(NOW, S);
    relay.on_stream_opened(NOW, T);
    read(
        &mut relay,
        vec![row(1, "a"), row(2, "a"), row(3, "b"), row(4, "c")],
    );
    let sent: Vec<_> = sends(&mut relay)
        .iter()
        .map(|send| (send.stream, send.position.0))
        .collect();
    assert_eq!(sent, [(S, 1), (T, 3), (S, 4)]);
}

/// A stream that breaks loses nothing: messages in flight are sent again after a short wait, with a higher send id.
#[test]
fn messages_of_a_lost_stream_are_resent() {
    let mut relay = serving(options(), vec![row(1, "a"), row(2, "a")]);
    let before = sends(&mut relay);
    relay.on_stream_closed(NOW, S);
    assert!(sends(&mut relay).is_empty(), "there is no stream");
    relay.on_timeout(NOW.plus_duration(Duration::from_secs(3600)));
    relay.on_stream_opened(NOW, T);
    assert!(sends(&mut relay).is_empty(), "it may be what ended the stream");
    relay.on_timeout(NOW.plus_duration(options().initial_backoff));
    let again = SendCommand {
        stream: T,
        attempt: 2,
        ..first_send(1, 2, None)
    };
    assert_eq!(sends(&mut relay), [again]);
    let late = relay.on_response(NOW, S, Position(1), before[0].send_id, DeliveryResult::Applied);
    assert_eq!(late, Err(RelayIgnoreReason::UnknownStream));
    let stale = relay.on_response(NOW, T, Position(1), before[0].send_id, DeliveryResult::Applied);
    assert_eq!(stale, Err(RelayIgnoreReason::NotInFlight));
    let written = relay
        .poll_acks()
        .expect("the attempt, for a relay that begins after a crash");
    assert_eq!((written.failed.len(), written.failed[0].failed_count), (1, 1));
}

/// H9: a consumer that is away makes no dead letter. Nor does one that always ends before it is sent anything.
#[test]
fn h9_unavailable_consumer_causes_no_dead_letters() {
    let mut relay = relay(options());
    read(&mut relay, vec![row(1, "a")]);
    for number in 1..100 {
        relay.on_stream_opened(NOW, RelayStream(number));
        relay.on_stream_closed(NOW, RelayStream(number));
        relay.on_timeout(NOW.plus_duration(Duration::from_secs(number)));
    }
    assert_eq!(relay.poll_acks(), None);
}

/// H9: a message that kills its consumer's process, so that no answer comes, becomes a dead letter. The messages that
/// were in flight with it take effect: each waits for a time of its own, so they meet the deadly one less and less.
#[test]
fn h9_only_the_poison_message_is_dead_lettered() {
    const POISON: Position = Position(100);
    let mut relay = relay(options());
    let of_its_own_key = |position: u64| OutboxRow {
        key: Bytes::copy_from_slice(&position.to_be_bytes()),
        ..row(position, "")
    };
    read(&mut relay, (1..=150).map(of_its_own_key).collect());
    let (mut now, mut applied, mut dead) = (NOW, 0, vec![]);
    for stream in (1..=30).map(RelayStream) {
        relay.on_stream_opened(now, stream);
        let mut is_alive = true;
        while is_alive && dead.is_empty() {
            let sent: Vec<SendCommand> = core::iter::from_fn(|| relay.poll_send(now)).collect();
            // At first all are sent together. When the deadly message is among them, none is answered.
            is_alive = sent.iter().all(|send| send.position != POISON);
            for send in sent.iter().filter(|_| is_alive) {
                let handled =
                    relay.on_response(now, stream, send.position, send.send_id, DeliveryResult::Applied);
                handled.expect("in flight");
                applied += 1;
            }
            while let Some(settlement) = relay.poll_acks() {
                dead.extend(settlement.dead.iter().map(|failure| failure.position));
                relay.on_acks_written(now, &settlement, watermark(1));
            }
            if is_alive {
                now = relay.next_timeout().map_or(now, |at| now.max(at));
                relay.on_timeout(now);
            }
        }
        relay.on_stream_closed(now, stream);
        while let Some(settlement) = relay.poll_acks() {
            dead.extend(settlement.dead.iter().map(|failure| failure.position));
            relay.on_acks_written(now, &settlement, watermark(1));
        }
    }
    assert_eq!((applied, dead), (149, vec![POISON]));
}

/// B19: a failed message waits, with jittered backoff. Other keys go on meanwhile.
#[test]
fn b19_failed_message_backs_off_and_blocks_only_its_key() {
    let mut relay = serving(
        options(),
        vec![row(1, "a"), row(2, "a"), row(3, "b"), row(4, "b")],
    );
    let first = sends(&mut relay);
    respond(&mut relay, &first[0], failed("no"));
    respond(&mut relay, &first[1], DeliveryResult::Applied);
    assert_eq!(positions(&mut relay), [4]);
    let at = relay.next_timeout().expect("waits");
    let delay = at.duration_since(NOW);
    assert!(
        delay >= Duration::from_millis(50) && delay <= Duration::from_millis(100),
        "{delay:?}"
    );
    relay.on_timeout(at);
    let again = sends(&mut relay);
    assert_eq!((again[0].position, again[0].attempt), (Position(1), 2));
    let settled = relay.poll_acks().expect("something to write");
    let failure = FailedAttempt {
        position: Position(1),
        failed_count: 1,
        reason: "no".into(),
    };
    assert_eq!(
        settled,
        AckBatch {
            delivered: vec![Position(3)],
            failed: vec![failure],
            ..AckBatch::default()
        }
    );
}

fn fail_until_dead(relay: &mut Relay) -> AckBatch {
    let mut written = AckBatch::default();
    for _ in 0..3 {
        let sent = sends(relay);
        let send = sent
            .iter()
            .find(|send| send.position == Position(1))
            .expect("is tried");
        respond(relay, send, failed("poison"));
        if let Some(at) = relay
            .next_timeout()
            .filter(|at| at.duration_since(NOW) < Duration::from_secs(1))
        {
            relay.on_timeout(at);
        }
        written = relay.poll_acks().expect("something to write");
        if written.dead.is_empty() {
            relay.on_acks_written(NOW, &written, watermark(1));
        }
    }
    assert_eq!(
        written.dead,
        [FailedAttempt {
            position: Position(1),
            failed_count: 3,
            reason: "poison".into()
        }]
    );
    assert!(
        positions(relay).iter().all(|sent| *sent > 2),
        "waits for the disk"
    );
    written
}

/// H9: after N failures a message is dead, and holds back its own key only, until an operator decides.
#[test]
fn h9_dead_letter_blocks_only_its_key() {
    for is_requeued in [true, false] {
        let mut relay = serving(options(), vec![row(1, "a"), row(2, "a")]);
        let written = fail_until_dead(&mut relay);
        relay.on_acks_written(NOW, &written, watermark(1));
        assert!(relay.is_held(&row(1, "a").key));
        read(&mut relay, vec![row(3, "b"), row(4, "a")]);
        assert_eq!(positions(&mut relay), [3]);
        if is_requeued {
            relay.on_requeued(NOW, &row(1, "a"), watermark(1));
            assert_eq!(positions(&mut relay), [1]);
        } else {
            relay.on_discarded(NOW, &row(1, "a"), watermark(1));
            assert_eq!(start_key_read(&mut relay), Position(1));
            relay.on_rows(&rows(vec![row(2, "a"), row(4, "a")]));
            assert_eq!(positions(&mut relay), [2]);
        }
    }
}

/// H9, with `DeadLetterPolicy::Skip`: the key goes on without the dead letter, but not before that is on disk.
#[test]
fn skipped_dead_letter_unblocks_its_key() {
    let mut relay = serving(skipping(), vec![row(1, "a"), row(2, "a")]);
    let written = fail_until_dead(&mut relay);
    relay.on_acks_written(NOW, &written, watermark(1));
    // The second message left memory while the first one failed, and is read again.
    start_key_read(&mut relay);
    relay.on_rows(&rows(vec![row(2, "a")]));
    let second = sends(&mut relay);
    assert_eq!(second.iter().map(|send| send.position.0).collect::<Vec<_>>(), [2]);
    relay.on_requeued(NOW, &row(1, "a"), watermark(1));
    respond(&mut relay, &second[0], DeliveryResult::Applied);
    assert_eq!(positions(&mut relay), [1]);
}

/// The relay may hear of an operator's requeue before it hears that its own write of the dead letter is done.
#[test]
fn requeue_before_dead_letter_write_completes_is_honored() {
    let mut relay = serving(options(), vec![row(1, "a")]);
    let written = fail_until_dead(&mut relay);
    relay.on_requeued(NOW, &row(1, "a"), watermark(1));
    assert_eq!(positions(&mut relay), [1]);
    relay.on_acks_written(NOW, &written, watermark(1));
    assert!(!relay.is_held(&row(1, "a").key));
}

/// H9: attempts by an earlier relay count. Their message waits as long as if this relay had made them, once the
/// consumer is connected. A message that had its last attempt when the earlier process ended is a dead letter at once.
#[test]
fn h9_attempts_of_a_previous_relay_count() {
    let mut relay = relay(options());
    let tried = |position, key, failed_count| OutboxRow {
        failed_count,
        ..row(position, key)
    };
    read(
        &mut relay,
        vec![
            tried(1, "a", 2),
            row(2, "a"),
            tried(3, "b", MAX_UNACKED_ATTEMPTS),
            row(4, "c"),
        ],
    );
    assert_eq!(relay.next_timeout(), None);
    relay.on_stream_opened(NOW, S);
    assert_eq!(positions(&mut relay), [4]);
    let written = relay.poll_acks().expect("a dead letter");
    let dead: Vec<_> = written.dead.iter().map(|failure| failure.position.0).collect();
    assert_eq!((dead, written.failed.len()), (vec![3], 0));
    let at = relay.next_timeout().expect("waits");
    assert!(at.duration_since(NOW) >= options().initial_backoff, "{at:?}");
    relay.on_timeout(at);
    assert_eq!(positions(&mut relay), [1]);
}

/// A key with very many messages leaves room for other keys, and all of its messages are sent.
#[test]
fn hot_key_does_not_fill_the_window() {
    let mut relay = relay(options());
    let found: Vec<OutboxRow> = (1..=500)
        .map(|n| row(n, "long"))
        .chain([row(501, "short")])
        .collect();
    read(&mut relay, found);
    assert_eq!(relay.counts().0, MAX_QUEUED_PER_KEY + 1);
    relay.on_stream_opened(NOW, S);
    let mut applied = Vec::new();
    loop {
        while let Some(request) = relay.poll_read() {
            let after = match request.filter {
                RowFilter::Key(_) => request.after.0,
                RowFilter::All => 501,
                RowFilter::Topic(_) => panic!("nothing of the topic was left"),
            };
            let found = (after + 1..=500)
                .take(MAX_QUEUED_PER_KEY)
                .map(|n| row(n, "long"))
                .collect::<Vec<_>>();
            let up_to = found.last().map_or(Position(after), |row| row.position);
            relay.on_rows(&RowPage {
                is_end: up_to.0 >= 500,
                rows: found,
                up_to,
            });
        }
        let sent = sends(&mut relay);
        if sent.is_empty() {
            break;
        }
        for send in sent {
            applied.push(send.position.0);
            respond(&mut relay, &send, DeliveryResult::Applied);
        }
    }
    applied.retain(|position| *position != 501);
    assert_eq!(applied, (1..=500).collect::<Vec<_>>());
    assert_eq!(relay.counts(), (0, 0));
}

/// Memory is bounded: reading stops at a full window, and a stream's messages and bytes have their limits.
#[test]
fn the_window_and_the_streams_are_bounded() {
    let (count, sent_count) = take_backlog(8);
    assert_eq!(count, MAX_WINDOW_SIZE);
    assert_eq!(sent_count, MAX_STREAM_BYTES / 100_000);
}

/// H9: one topic, however many messages it has, leaves room for others.
#[test]
fn h9_topic_is_limited_to_its_window_and_stream_quota() {
    let (count, sent_count) = take_backlog(1);
    assert_eq!(count, MAX_TOPIC_WINDOW_SIZE);
    assert_eq!(sent_count, MAX_TOPIC_IN_FLIGHT_BYTES / 100_000);
}

/// Offers twice as many large messages as the window takes, each with its own key, of `topic_count` topics. Returns how
/// many are in memory then, and how many of them a stream gets.
fn take_backlog(topic_count: u64) -> (usize, usize) {
    let mut relay = relay(options());
    let end = 2 * MAX_WINDOW_SIZE as u64;
    while let Some(read) = relay.poll_read() {
        assert_eq!(read.filter, RowFilter::All, "no topic has room for more");
        let up_to = end.min(read.after.0 + read.limit as u64);
        let found = (read.after.0 + 1..=up_to).map(|position| OutboxRow {
            topic: Bytes::copy_from_slice(&(position % topic_count).to_be_bytes()),
            key: Bytes::copy_from_slice(&position.to_be_bytes()),
            byte_count: 100_000,
            ..row(position, "")
        });
        relay.on_rows(&RowPage {
            rows: found.collect(),
            up_to: Position(up_to),
            is_end: up_to == end,
        });
    }
    let count = relay.counts().0;
    relay.on_stream_opened(NOW, S);
    (count, sends(&mut relay).len())
}

/// Keys take turns: a key with many messages does not get a second turn before the others had one.
#[test]
fn keys_are_served_round_robin() {
    let mut relay = serving(
        options(),
        vec![row(1, "a"), row(2, "a"), row(3, "b"), row(4, "c")],
    );
    let mut order = Vec::new();
    let mut waiting: VecDeque<SendCommand> = sends(&mut relay).into();
    while let Some(send) = waiting.pop_front() {
        order.push(send.position.0);
        respond(&mut relay, &send, DeliveryResult::Applied);
        waiting.extend(sends(&mut relay));
    }
    assert_eq!(order, [1, 3, 4, 2]);
}

/// H15: the stream to a silent consumer is given up, but not that to a slow one.
#[test]
fn h15_unresponsive_stream_times_out() {
    let mut relay = relay(options());
    let timeout = options().response_timeout;
    relay.on_stream_opened(NOW, S);
    read(&mut relay, vec![row(1, "a"), row(2, "b")]);
    let sent = sends(&mut relay);
    let later = NOW.plus_duration(timeout / 2);
    relay
        .on_response(later, S, Position(1), sent[0].send_id, DeliveryResult::Applied)
        .expect("in flight");
    relay.on_timeout(NOW.plus_duration(timeout));
    assert_eq!(relay.poll_timed_out(), None);
    relay.on_timeout(later.plus_duration(timeout));
    assert_eq!(relay.poll_timed_out(), Some(S));
}

/// H8: the inbox is told a watermark that is on disk, not for each message, and again until it has confirmed.
#[test]
fn h8_watermark_is_resent_until_acknowledged() {
    let mut relay = relay(options());
    relay.on_stream_opened(NOW, S);
    relay.on_timeout(NOW.plus_duration(WATERMARK_DELAY));
    assert_eq!(relay.poll_watermark(), Some((S, watermark(1))));
    relay.on_watermark_acked(S, Position(1));
    relay.on_acks_written(NOW, &AckBatch::default(), watermark(5));
    assert_eq!(relay.poll_watermark(), None, "not for each message");
    relay.on_timeout(NOW.plus_duration(WATERMARK_DELAY));
    assert_eq!(relay.poll_watermark(), Some((S, watermark(5))));
    assert_eq!(relay.poll_watermark(), None);
    relay.on_stream_closed(NOW, S);
    relay.on_stream_opened(NOW, T);
    relay.on_timeout(NOW.plus_duration(WATERMARK_DELAY));
    assert_eq!(
        relay.poll_watermark(),
        Some((T, watermark(5))),
        "nobody has confirmed it"
    );
    relay.on_watermark_acked(T, Position(5));
    relay.on_acks_written(NOW, &AckBatch::default(), watermark(5 + WATERMARK_COUNT));
    assert_eq!(
        relay.poll_watermark(),
        Some((T, watermark(5 + WATERMARK_COUNT))),
        "many at once"
    );
}

/// A write that failed is written again, whole and in order.
#[test]
fn failed_write_is_retried() {
    let mut relay = serving(options(), vec![row(1, "a"), row(2, "a")]);
    let first = sends(&mut relay);
    respond(&mut relay, &first[0], DeliveryResult::Applied);
    let written = relay.poll_acks().expect("something to write");
    let second = sends(&mut relay);
    respond(&mut relay, &second[0], DeliveryResult::Duplicate);
    assert_eq!(relay.poll_acks(), None, "one at a time");
    relay.on_acks_write_failed(written);
    let again = relay.poll_acks().expect("something to write");
    assert_eq!(again.delivered, [Position(1), Position(2)]);
}

/// "Stale" from a consumer that has seen a later sending is no failed attempt, and its reason is written once.
#[test]
fn stale_response_is_recorded_but_not_counted() {
    let mut relay = serving(options(), vec![row(1, "a")]);
    for _ in 0..20 {
        let sent = sends(&mut relay);
        respond(&mut relay, &sent[0], DeliveryResult::Stale);
        let at = relay.timers.next().expect("waits");
        relay.on_timeout(at.plus_duration(Duration::from_secs(2)));
    }
    let settled = relay.poll_acks().expect("why it waits");
    let failures: Vec<_> = settled
        .failed
        .iter()
        .map(|failure| failure.failed_count)
        .collect();
    assert_eq!((failures, settled.dead), (vec![0], vec![]));
    assert!(settled.failed[0].reason.contains("a later sending"));
}

/// A message that an operator dropped while it was in flight frees its key, and nothing is written about it.
#[test]
fn dropped_message_unblocks_its_key() {
    let mut relay = serving(options(), vec![row(1, "a"), row(2, "a")]);
    let send = &sends(&mut relay)[0];
    let dropped = |relay: &mut Relay, send_id| relay.on_dropped(NOW, S, send.position, send_id);
    assert_eq!(
        dropped(&mut relay, SendId(99)),
        Err(RelayIgnoreReason::NotInFlight)
    );
    assert_eq!(dropped(&mut relay, send.send_id), Ok(()));
    assert_eq!(
        dropped(&mut relay, send.send_id),
        Err(RelayIgnoreReason::NotInFlight)
    );
    assert_eq!(relay.poll_acks(), None);
    assert_eq!(positions(&mut relay), [2]);
}

/// T11: a readmitted database need not contain what the previous one acknowledged, and receives the watermark
/// again.
#[test]
fn readmission_resets_consumer_progress() {
    let mut relay = serving(options(), vec![row(1, "a"), row(2, "a")]);
    let first = sends(&mut relay).remove(0);
    respond(&mut relay, &first, DeliveryResult::Applied);
    let settlement = relay.poll_acks().expect("one is delivered");
    relay.on_acks_written(NOW, &settlement, watermark(300));
    assert_eq!(relay.poll_watermark(), Some((S, watermark(300))));
    relay.on_watermark_acked(S, Position(300));
    relay.on_stream_closed(NOW, S);

    relay.on_readmitted(NOW);
    relay.on_stream_opened(NOW, T);
    let second = sends(&mut relay).remove(0);
    assert_eq!((second.position, second.previous), (Position(2), None));
    assert_eq!(relay.poll_watermark(), Some((T, watermark(300))));
}
