//! Unit tests of the relay: set up, one step, compare the whole output. `failures.rs` tests keys and topics that fail or
//! wait, `late.rs` late news from the store, and `random.rs` runs the relay in a model of its surroundings.

mod failures;
mod late;
mod random;

use super::*;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;
use synod_proto::message::Answer;

const NOW: Timestamp = Timestamp(1_000_000);

fn options() -> RelayOptions {
    RelayOptions {
        attempt_count_max: 3,
        backoff_first: Duration::from_millis(100),
        backoff_max: Duration::from_secs(1),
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
    Relay::new(options, 7, Fence(0), Position(0), watermark(1))
}

/// A relay with an open stream, which has read these rows.
fn serving(options: RelayOptions, found: Vec<Row>) -> Relay {
    let mut relay = relay(options);
    relay.on_stream_opened(NOW, S);
    read(&mut relay, found);
    relay
}

fn watermark(up_to: u64) -> Watermark {
    Watermark {
        up_to: Position(up_to),
        unsettled: Vec::new(),
    }
}

fn row(position: u64, key: &'static str) -> Row {
    Row {
        position: Position(position),
        topic: Bytes::from_static(b"t"),
        key: Bytes::from_static(key.as_bytes()),
        byte_count: 10,
        failed_count: 0,
        is_dead: false,
    }
}

fn dead(position: u64, key: &'static str) -> Row {
    Row {
        is_dead: true,
        ..row(position, key)
    }
}

fn rows(rows: Vec<Row>) -> Rows {
    Rows {
        up_to: rows.last().map_or(Position(0), |row| row.position),
        rows,
        is_end: true,
    }
}

fn begin_to_read(relay: &mut Relay) {
    relay.on_published();
    assert_eq!(relay.poll_read().map(|read| read.of), Some(Of::All));
}

fn read(relay: &mut Relay, found: Vec<Row>) {
    begin_to_read(relay);
    relay.on_rows(&rows(found));
}

/// Begins to read the messages of one key, and returns the position after which they are read.
fn begin_to_read_a_key(relay: &mut Relay) -> Position {
    let read = relay.poll_read().expect("something to read");
    assert!(matches!(read.of, Of::Key(_)), "{read:?}");
    read.after
}

fn is_asked(asked: &Read, row: &Row) -> bool {
    match &asked.of {
        Of::All => true,
        Of::Topic(topic) => row.topic == *topic,
        Of::Key(key) => row.key == *key,
    }
}

fn sends(relay: &mut Relay) -> Vec<Send> {
    core::iter::from_fn(|| relay.poll_send(NOW)).collect()
}

fn positions(relay: &mut Relay) -> Vec<u64> {
    sends(relay).iter().map(|send| send.position.0).collect()
}

fn answer(relay: &mut Relay, send: &Send, answer: Answer) {
    relay
        .on_answer(NOW, send.stream, send.position, send.fence, answer)
        .expect("in flight");
}

fn failed(text: &str) -> Answer {
    Answer::Failed { text: text.into() }
}

/// The first attempt with a message that was published since the relay's process began.
fn first_send(position: u64, fence: u64, previous: Option<u64>) -> Send {
    Send {
        stream: S,
        position: Position(position),
        fence: Fence(fence),
        attempt: 1,
        written_ahead: None,
        previous: previous.map(Position),
    }
}

const S: RelayStream = RelayStream(1);
const T: RelayStream = RelayStream(2);

/// H4, H10: one message of a key is in flight at a time, in the order of positions. Keys do not wait for each other.
#[test]
fn a_key_sends_its_next_message_when_the_one_before_is_acknowledged() {
    let mut relay = serving(options(), vec![row(1, "a"), row(2, "a"), row(3, "b")]);
    let first = sends(&mut relay);
    assert_eq!(first, [first_send(1, 1, None), first_send(3, 2, None)]);
    answer(&mut relay, &first[0], Answer::Applied);
    assert_eq!(sends(&mut relay), [first_send(2, 3, Some(1))]);
    let settled = relay.poll_settlement().expect("something to write");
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

/// A stream that breaks loses nothing: messages in flight are sent again after a short wait, with a higher fence.
#[test]
fn a_lost_stream_puts_its_messages_back() {
    let mut relay = serving(options(), vec![row(1, "a"), row(2, "a")]);
    let before = sends(&mut relay);
    relay.on_stream_closed(NOW, S);
    assert!(sends(&mut relay).is_empty(), "there is no stream");
    relay.on_timeout(NOW.plus_duration(Duration::from_secs(3600)));
    relay.on_stream_opened(NOW, T);
    assert!(sends(&mut relay).is_empty(), "it may be what ended the stream");
    relay.on_timeout(NOW.plus_duration(options().backoff_first));
    let again = Send {
        stream: T,
        attempt: 2,
        ..first_send(1, 2, None)
    };
    assert_eq!(sends(&mut relay), [again]);
    let late = relay.on_answer(NOW, S, Position(1), before[0].fence, Answer::Applied);
    assert_eq!(late, Err(Ignored::UnknownStream));
    let stale = relay.on_answer(NOW, T, Position(1), before[0].fence, Answer::Applied);
    assert_eq!(stale, Err(Ignored::NotInFlight));
    let written = relay
        .poll_settlement()
        .expect("the attempt, for a relay that begins after a crash");
    assert_eq!((written.failed.len(), written.failed[0].failed_count), (1, 1));
}

/// H9: a consumer that is away makes no dead letter. Nor does one that always ends before it is sent anything.
#[test]
fn h9_a_consumer_that_is_away_makes_no_dead_letter() {
    let mut relay = relay(options());
    read(&mut relay, vec![row(1, "a")]);
    for number in 1..100 {
        relay.on_stream_opened(NOW, RelayStream(number));
        relay.on_stream_closed(NOW, RelayStream(number));
        relay.on_timeout(NOW.plus_duration(Duration::from_secs(number)));
    }
    assert_eq!(relay.poll_settlement(), None);
}

/// H9: a message that kills its consumer's process, so that no answer comes, becomes a dead letter. The messages that
/// were in flight with it take effect: each waits for a time of its own, so they meet the deadly one less and less.
#[test]
fn h9_a_message_that_kills_its_consumer_becomes_a_dead_letter_and_no_other() {
    const DEADLY: Position = Position(100);
    let mut relay = relay(options());
    let of_its_own_key = |position: u64| Row {
        key: Bytes::copy_from_slice(&position.to_be_bytes()),
        ..row(position, "")
    };
    read(&mut relay, (1..=150).map(of_its_own_key).collect());
    let (mut now, mut applied, mut dead) = (NOW, 0, vec![]);
    for life in (1..=30).map(RelayStream) {
        relay.on_stream_opened(now, life);
        let mut is_alive = true;
        while is_alive && dead.is_empty() {
            let sent: Vec<Send> = core::iter::from_fn(|| relay.poll_send(now)).collect();
            // At first all are sent together. When the deadly message is among them, none is answered.
            is_alive = sent.iter().all(|send| send.position != DEADLY);
            for send in sent.iter().filter(|_| is_alive) {
                let answered = relay.on_answer(now, life, send.position, send.fence, Answer::Applied);
                answered.expect("in flight");
                applied += 1;
            }
            while let Some(settlement) = relay.poll_settlement() {
                dead.extend(settlement.dead.iter().map(|failure| failure.position));
                relay.on_settled(now, &settlement, watermark(1));
            }
            if is_alive {
                now = relay.next_timeout().map_or(now, |at| now.max(at));
                relay.on_timeout(now);
            }
        }
        relay.on_stream_closed(now, life);
        while let Some(settlement) = relay.poll_settlement() {
            dead.extend(settlement.dead.iter().map(|failure| failure.position));
            relay.on_settled(now, &settlement, watermark(1));
        }
    }
    assert_eq!((applied, dead), (149, vec![DEADLY]));
}

/// B19: a failed message waits, with jittered backoff. Other keys go on meanwhile.
#[test]
fn b19_a_failed_message_waits_and_holds_back_its_key_alone() {
    let mut relay = serving(
        options(),
        vec![row(1, "a"), row(2, "a"), row(3, "b"), row(4, "b")],
    );
    let first = sends(&mut relay);
    answer(&mut relay, &first[0], failed("no"));
    answer(&mut relay, &first[1], Answer::Applied);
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
    let settled = relay.poll_settlement().expect("something to write");
    let failure = Failure {
        position: Position(1),
        failed_count: 1,
        reason: "no".into(),
    };
    assert_eq!(
        settled,
        Settlement {
            delivered: vec![Position(3)],
            failed: vec![failure],
            ..Settlement::default()
        }
    );
}

fn fail_until_dead(relay: &mut Relay) -> Settlement {
    let mut written = Settlement::default();
    for _ in 0..3 {
        let sent = sends(relay);
        let send = sent
            .iter()
            .find(|send| send.position == Position(1))
            .expect("is tried");
        answer(relay, send, failed("poison"));
        if let Some(at) = relay
            .next_timeout()
            .filter(|at| at.duration_since(NOW) < Duration::from_secs(1))
        {
            relay.on_timeout(at);
        }
        written = relay.poll_settlement().expect("something to write");
        if written.dead.is_empty() {
            relay.on_settled(NOW, &written, watermark(1));
        }
    }
    assert_eq!(
        written.dead,
        [Failure {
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
fn h9_a_dead_letter_holds_its_own_key() {
    for is_requeued in [true, false] {
        let mut relay = serving(options(), vec![row(1, "a"), row(2, "a")]);
        let written = fail_until_dead(&mut relay);
        relay.on_settled(NOW, &written, watermark(1));
        assert!(relay.is_held(&row(1, "a").key));
        read(&mut relay, vec![row(3, "b"), row(4, "a")]);
        assert_eq!(positions(&mut relay), [3]);
        if is_requeued {
            relay.on_requeued(NOW, &row(1, "a"), watermark(1));
            assert_eq!(positions(&mut relay), [1]);
        } else {
            relay.on_discarded(NOW, &row(1, "a"), watermark(1));
            assert_eq!(begin_to_read_a_key(&mut relay), Position(1));
            relay.on_rows(&rows(vec![row(2, "a"), row(4, "a")]));
            assert_eq!(positions(&mut relay), [2]);
        }
    }
}

/// H9, with `DeadLetterPolicy::Skip`: the key goes on without the dead letter, but not before that is on disk.
#[test]
fn a_skipped_dead_letter_lets_its_key_go_on() {
    let mut relay = serving(skipping(), vec![row(1, "a"), row(2, "a")]);
    let written = fail_until_dead(&mut relay);
    relay.on_settled(NOW, &written, watermark(1));
    // The second message left memory while the first one failed, and is read again.
    begin_to_read_a_key(&mut relay);
    relay.on_rows(&rows(vec![row(2, "a")]));
    let second = sends(&mut relay);
    assert_eq!(second.iter().map(|send| send.position.0).collect::<Vec<_>>(), [2]);
    relay.on_requeued(NOW, &row(1, "a"), watermark(1));
    answer(&mut relay, &second[0], Answer::Applied);
    assert_eq!(positions(&mut relay), [1]);
}

/// The relay may hear of an operator's requeue before it hears that its own write of the dead letter is done.
#[test]
fn an_operator_who_is_faster_than_the_write_is_heard() {
    let mut relay = serving(options(), vec![row(1, "a")]);
    let written = fail_until_dead(&mut relay);
    relay.on_requeued(NOW, &row(1, "a"), watermark(1));
    assert_eq!(positions(&mut relay), [1]);
    relay.on_settled(NOW, &written, watermark(1));
    assert!(!relay.is_held(&row(1, "a").key));
}

/// H9: attempts by an earlier relay count. Their message waits as long as if this relay had made them, once the
/// consumer is connected. A message that had its last attempt when the earlier process ended is a dead letter at once.
#[test]
fn h9_the_attempts_of_an_earlier_relay_count() {
    let mut relay = relay(options());
    let tried = |position, key, failed_count| Row {
        failed_count,
        ..row(position, key)
    };
    read(
        &mut relay,
        vec![
            tried(1, "a", 2),
            row(2, "a"),
            tried(3, "b", UNANSWERED_COUNT_MAX),
            row(4, "c"),
        ],
    );
    assert_eq!(relay.next_timeout(), None);
    relay.on_stream_opened(NOW, S);
    assert_eq!(positions(&mut relay), [4]);
    let written = relay.poll_settlement().expect("a dead letter");
    let dead: Vec<_> = written.dead.iter().map(|failure| failure.position.0).collect();
    assert_eq!((dead, written.failed.len()), (vec![3], 0));
    let at = relay.next_timeout().expect("waits");
    assert!(at.duration_since(NOW) >= options().backoff_first, "{at:?}");
    relay.on_timeout(at);
    assert_eq!(positions(&mut relay), [1]);
}

/// A key with very many messages leaves room for other keys, and all of its messages are sent.
#[test]
fn a_long_key_does_not_fill_the_window() {
    let mut relay = relay(options());
    let found: Vec<Row> = (1..=500)
        .map(|n| row(n, "long"))
        .chain([row(501, "short")])
        .collect();
    read(&mut relay, found);
    assert_eq!(relay.counts().0, KEY_QUEUE_COUNT_MAX + 1);
    relay.on_stream_opened(NOW, S);
    let mut applied = Vec::new();
    loop {
        while let Some(asked) = relay.poll_read() {
            let after = match asked.of {
                Of::Key(_) => asked.after.0,
                Of::All => 501,
                Of::Topic(_) => panic!("nothing of the topic was left"),
            };
            let found = (after + 1..=500)
                .take(KEY_QUEUE_COUNT_MAX)
                .map(|n| row(n, "long"))
                .collect::<Vec<_>>();
            let up_to = found.last().map_or(Position(after), |row| row.position);
            relay.on_rows(&Rows {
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
            answer(&mut relay, &send, Answer::Applied);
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
    assert_eq!(count, WINDOW_COUNT_MAX);
    assert_eq!(sent_count, STREAM_BYTES_MAX / 100_000);
}

/// H9: one topic, however many messages it has, leaves room for others.
#[test]
fn h9_one_topic_takes_its_share_of_the_window_and_of_a_stream() {
    let (count, sent_count) = take_backlog(1);
    assert_eq!(count, TOPIC_WINDOW_COUNT_MAX);
    assert_eq!(sent_count, TOPIC_SHARE_BYTES_MAX / 100_000);
}

/// Offers twice as many large messages as the window takes, each with its own key, of `topic_count` topics. Returns how
/// many are in memory then, and how many of them a stream gets.
fn take_backlog(topic_count: u64) -> (usize, usize) {
    let mut relay = relay(options());
    let end = 2 * WINDOW_COUNT_MAX as u64;
    while let Some(read) = relay.poll_read() {
        assert_eq!(read.of, Of::All, "no topic has room for more");
        let up_to = end.min(read.after.0 + read.count_max as u64);
        let found = (read.after.0 + 1..=up_to).map(|position| Row {
            topic: Bytes::copy_from_slice(&(position % topic_count).to_be_bytes()),
            key: Bytes::copy_from_slice(&position.to_be_bytes()),
            byte_count: 100_000,
            ..row(position, "")
        });
        relay.on_rows(&Rows {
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
fn keys_take_turns() {
    let mut relay = serving(
        options(),
        vec![row(1, "a"), row(2, "a"), row(3, "b"), row(4, "c")],
    );
    let mut order = Vec::new();
    let mut waiting: VecDeque<Send> = sends(&mut relay).into();
    while let Some(send) = waiting.pop_front() {
        order.push(send.position.0);
        answer(&mut relay, &send, Answer::Applied);
        waiting.extend(sends(&mut relay));
    }
    assert_eq!(order, [1, 3, 4, 2]);
}

/// H15: the stream to a silent consumer is given up, but not that to a slow one.
#[test]
fn a_silent_stream_is_given_up() {
    let mut relay = relay(options());
    let timeout = options().answer_timeout;
    relay.on_stream_opened(NOW, S);
    read(&mut relay, vec![row(1, "a"), row(2, "b")]);
    let sent = sends(&mut relay);
    let later = NOW.plus_duration(timeout / 2);
    relay
        .on_answer(later, S, Position(1), sent[0].fence, Answer::Applied)
        .expect("in flight");
    relay.on_timeout(NOW.plus_duration(timeout));
    assert_eq!(relay.poll_lost(), None);
    relay.on_timeout(later.plus_duration(timeout));
    assert_eq!(relay.poll_lost(), Some(S));
}

/// H8: the inbox is told a watermark that is on disk, not for each message, and again until it has confirmed.
#[test]
fn h8_the_watermark_is_told_until_it_is_confirmed() {
    let mut relay = relay(options());
    relay.on_stream_opened(NOW, S);
    relay.on_timeout(NOW.plus_duration(WATERMARK_DELAY));
    assert_eq!(relay.poll_watermark(), Some((S, watermark(1))));
    relay.on_watermark_reached(S, Position(1));
    relay.on_settled(NOW, &Settlement::default(), watermark(5));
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
    relay.on_watermark_reached(T, Position(5));
    relay.on_settled(NOW, &Settlement::default(), watermark(5 + WATERMARK_COUNT));
    assert_eq!(
        relay.poll_watermark(),
        Some((T, watermark(5 + WATERMARK_COUNT))),
        "many at once"
    );
}

/// A write that failed is written again, whole and in order.
#[test]
fn a_failed_write_is_repeated() {
    let mut relay = serving(options(), vec![row(1, "a"), row(2, "a")]);
    let first = sends(&mut relay);
    answer(&mut relay, &first[0], Answer::Applied);
    let written = relay.poll_settlement().expect("something to write");
    let second = sends(&mut relay);
    answer(&mut relay, &second[0], Answer::Duplicate);
    assert_eq!(relay.poll_settlement(), None, "one at a time");
    relay.on_settle_failed(written);
    let again = relay.poll_settlement().expect("something to write");
    assert_eq!(again.delivered, [Position(1), Position(2)]);
}

/// "Stale" from a consumer that has seen a later sending is no failed attempt, and its reason is written once.
#[test]
fn stale_is_no_failure_and_has_a_reason() {
    let mut relay = serving(options(), vec![row(1, "a")]);
    for _ in 0..20 {
        let sent = sends(&mut relay);
        answer(&mut relay, &sent[0], Answer::Stale);
        let at = relay.timers.next().expect("waits");
        relay.on_timeout(at.plus_duration(Duration::from_secs(2)));
    }
    let settled = relay.poll_settlement().expect("why it waits");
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
fn a_message_that_was_dropped_frees_its_key() {
    let mut relay = serving(options(), vec![row(1, "a"), row(2, "a")]);
    let send = &sends(&mut relay)[0];
    let dropped = |relay: &mut Relay, fence| relay.on_dropped(NOW, S, send.position, fence);
    assert_eq!(dropped(&mut relay, Fence(99)), Err(Ignored::NotInFlight));
    assert_eq!(dropped(&mut relay, send.fence), Ok(()));
    assert_eq!(dropped(&mut relay, send.fence), Err(Ignored::NotInFlight));
    assert_eq!(relay.poll_settlement(), None);
    assert_eq!(positions(&mut relay), [2]);
}

/// T11: a readmitted database need not have what the earlier one acknowledged, and is told the watermark anew.
#[test]
fn a_readmitted_consumer_owes_nothing_of_an_earlier_one() {
    let mut relay = serving(options(), vec![row(1, "a"), row(2, "a")]);
    let first = sends(&mut relay).remove(0);
    answer(&mut relay, &first, Answer::Applied);
    let settlement = relay.poll_settlement().expect("one is delivered");
    relay.on_settled(NOW, &settlement, watermark(300));
    assert_eq!(relay.poll_watermark(), Some((S, watermark(300))));
    relay.on_watermark_reached(S, Position(300));
    relay.on_stream_closed(NOW, S);

    relay.on_readmitted(NOW);
    relay.on_stream_opened(NOW, T);
    let second = sends(&mut relay).remove(0);
    assert_eq!((second.position, second.previous), (Position(2), None));
    assert_eq!(relay.poll_watermark(), Some((T, watermark(300))));
}
