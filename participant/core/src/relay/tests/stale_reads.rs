//! Late news from the store: rows that are older than an operator's change, and writes that failed but may be on disk.

use super::*;

fn one_attempt() -> Relay {
    let mut relay = relay(RelayOptions {
        max_attempts: 1,
        ..options()
    });
    relay.on_stream_opened(NOW, S);
    relay
}

/// H9: an operator discards a dead letter during a read, whose rows still show it. The key is not held.
#[test]
fn h9_dead_letter_discarded_during_a_read_does_not_block() {
    let mut relay = relay(options());
    relay.on_stream_opened(NOW, S);
    start_read(&mut relay);
    relay.on_discarded(NOW, &row(1, "a"), watermark(1));
    relay.on_rows(&rows(vec![dead(1, "a"), row(2, "a")]));
    assert!(!relay.is_held(&row(1, "a").key));
    assert_eq!(positions(&mut relay), [2]);
}

/// H9: the same with a dead letter that is requeued, and with one that is requeued and then discarded.
#[test]
fn h9_dead_letter_requeued_during_a_read_is_retried() {
    let mut relay = relay(options());
    relay.on_stream_opened(NOW, S);
    start_read(&mut relay);
    for position in [1, 3] {
        relay.on_requeued(NOW, &row(position, "a"), watermark(1));
    }
    relay.on_discarded(NOW, &row(3, "a"), watermark(1));
    relay.on_rows(&rows(vec![dead(1, "a"), row(2, "a"), dead(3, "a"), row(4, "b")]));
    let first = sends(&mut relay);
    assert_eq!(
        first.iter().map(|send| send.position.0).collect::<Vec<_>>(),
        [1, 4]
    );
    respond(&mut relay, &first[0], DeliveryResult::Applied);
    let second = sends(&mut relay);
    assert_eq!(second[0].position, Position(2));
    respond(&mut relay, &second[0], DeliveryResult::Applied);
    assert_eq!(positions(&mut relay), [0u64; 0]);
    // The operator's change corrects only that read: a dead letter in a later read is one.
    start_read(&mut relay);
    relay.on_rows(&rows(vec![dead(5, "a")]));
    assert!(relay.is_held(&row(5, "a").key));
}

/// H9: a message is requeued before the relay has read its key. An earlier dead letter still holds it back.
#[test]
fn h9_requeued_dead_letter_does_not_overtake_unread_messages() {
    let mut relay = relay(options());
    relay.on_stream_opened(NOW, S);
    relay.on_requeued(NOW, &row(3, "a"), watermark(1));
    assert_eq!(positions(&mut relay), [0u64; 0]);
    assert_eq!(relay.poll_read().map(|read| read.filter), Some(RowFilter::All));
    relay.on_rows(&rows(vec![dead(1, "a"), row(3, "a")]));
    assert_eq!(positions(&mut relay), [0u64; 0]);
    assert!(relay.is_held(&row(1, "a").key));
}

/// H9: a message becomes a dead letter during a read, whose rows still show it as pending. It is not taken into memory
/// again, where it would be in the way of its own requeue.
#[test]
fn h9_message_being_dead_lettered_is_not_reloaded() {
    let mut relay = one_attempt();
    read(&mut relay, vec![row(1, "a")]);
    let sent = sends(&mut relay);
    start_read(&mut relay);
    respond(&mut relay, &sent[0], failed("poison"));
    relay.on_rows(&rows(vec![row(1, "a")]));
    let written = relay.poll_acks().expect("a dead letter");
    relay.on_acks_written(NOW, &written, watermark(1));
    assert_eq!(relay.counts(), (0, 0));
    relay.on_requeued(NOW, &row(1, "a"), watermark(1));
    assert_eq!(positions(&mut relay), [1]);
}

/// J7: a failed write of dead letters may be on disk, and an operator may have requeued one of them. The repeated write
/// leaves that letter out, whether the relay hears of the failure or of the requeue first.
#[test]
fn j7_retried_write_does_not_undo_a_requeue() {
    for is_operator_first in [true, false] {
        let mut relay = one_attempt();
        read(&mut relay, vec![row(1, "a"), row(2, "b")]);
        for sent in sends(&mut relay) {
            respond(&mut relay, &sent, failed("poison"));
        }
        let written = relay.poll_acks().expect("two dead letters");
        if is_operator_first {
            relay.on_requeued(NOW, &row(1, "a"), watermark(1));
            relay.on_acks_write_failed(written);
        } else {
            relay.on_acks_write_failed(written);
            relay.on_requeued(NOW, &row(1, "a"), watermark(1));
        }
        let again = relay.poll_acks().expect("the other one");
        let dead: Vec<u64> = again.dead.iter().map(|failure| failure.position.0).collect();
        assert_eq!(dead, [2]);
    }
}

/// A relay whose key has a message in flight, and after that a dead letter.
fn with_dead_letter_behind_in_flight(policy: DeadLetterPolicy) -> (Relay, SendCommand) {
    let options = RelayOptions { policy, ..options() };
    let mut relay = Relay::new(options, 7, SendId(1 << 40), Position(9), watermark(9));
    relay.on_stream_opened(NOW, S);
    read(&mut relay, vec![row(1, "a"), dead(2, "a")]);
    let mut sent = sends(&mut relay);
    assert_eq!(sent.len(), 1);
    (relay, sent.remove(0))
}

/// H9: a dead letter that is requeued while an earlier message of its key is in flight is sent after that.
#[test]
fn h9_dead_letter_requeued_while_its_key_is_busy_is_sent() {
    for policy in [DeadLetterPolicy::HoldKey, DeadLetterPolicy::Skip] {
        let (mut relay, first) = with_dead_letter_behind_in_flight(policy);
        relay.on_requeued(NOW, &row(2, "a"), watermark(9));
        respond(&mut relay, &first, DeliveryResult::Applied);
        assert_eq!(positions(&mut relay), [2], "{policy:?}");
        assert!(!relay.is_held(&row(2, "a").key));
    }
}

/// H9: the same with a dead letter that was read after an earlier message had waited for its next attempt.
#[test]
fn h9_dead_letter_requeued_after_backoff_is_sent() {
    let mut relay = serving(skipping(), vec![row(1, "a"), row(2, "a"), row(3, "a")]);
    let first = sends(&mut relay).remove(0);
    respond(&mut relay, &first, failed("no"));
    let at = relay.next_timeout().expect("waits");
    relay.on_timeout(at);
    let again = sends(&mut relay).remove(0);
    respond(&mut relay, &again, DeliveryResult::Applied);
    start_key_read(&mut relay);
    relay.on_rows(&rows(vec![row(2, "a"), dead(3, "a")]));
    let second = sends(&mut relay).remove(0);
    assert_eq!(second.position, Position(2));
    relay.on_requeued(NOW, &row(3, "a"), watermark(1));
    respond(&mut relay, &second, DeliveryResult::Applied);
    assert_eq!(positions(&mut relay), [3]);
}

/// H9: a dead letter that is discarded while an earlier message of its key is in flight is not sent, and holds no key.
#[test]
fn h9_dead_letter_discarded_while_its_key_is_busy_does_not_block() {
    for policy in [DeadLetterPolicy::HoldKey, DeadLetterPolicy::Skip] {
        let (mut relay, first) = with_dead_letter_behind_in_flight(policy);
        relay.on_discarded(NOW, &row(2, "a"), watermark(9));
        respond(&mut relay, &first, DeliveryResult::Applied);
        assert_eq!(positions(&mut relay), [0u64; 0], "{policy:?}");
        assert!(!relay.is_held(&row(2, "a").key), "{policy:?}");
        assert_eq!(relay.counts(), (0, 0), "{policy:?}");
    }
}

/// H8: several watermarks may have the same position but different lists, and an acknowledgement carries only
/// the position. So only one watermark is in flight at a time, and it is resent if its stream closes.
/// Otherwise the inbox could keep rows forever that a later list no longer contains.
#[test]
fn h8_acknowledgement_refers_to_the_watermark_in_flight() {
    let mut relay = relay(options());
    let list = |unsettled: &[u64]| OutboxWatermark {
        up_to: Position(10),
        unsettled: unsettled.iter().copied().map(Position).collect(),
    };
    relay.on_stream_opened(NOW, S);
    relay.on_acks_written(NOW, &AckBatch::default(), list(&[5]));
    relay.on_timeout(NOW.plus_duration(WATERMARK_DELAY));
    assert_eq!(relay.poll_watermark(), Some((S, list(&[5]))));
    relay.on_acks_written(NOW, &AckBatch::default(), list(&[]));
    relay.on_timeout(NOW.plus_duration(2 * WATERMARK_DELAY));
    assert_eq!(relay.poll_watermark(), None, "the first one is not confirmed");
    // A confirmation on another stream does not count.
    relay.on_stream_opened(NOW, T);
    relay.on_watermark_acked(T, Position(10));
    assert_eq!(relay.poll_watermark(), None);
    relay.on_watermark_acked(S, Position(10));
    assert_eq!(relay.poll_watermark(), Some((S, list(&[]))));
    relay.on_stream_closed(NOW, S);
    assert_eq!(
        relay.poll_watermark(),
        Some((T, list(&[]))),
        "nobody has confirmed it"
    );
    relay.on_watermark_acked(T, Position(10));
    relay.on_timeout(NOW.plus_duration(3 * WATERMARK_DELAY));
    assert_eq!(relay.poll_watermark(), None);
}

/// H9: two messages are requeued during a read of their key that began after them. The first one fails, so the second
/// one leaves memory. It is read again all the same.
#[test]
fn h9_requeued_message_evicted_during_a_read_is_reloaded() {
    let mut relay = relay(skipping());
    relay.on_stream_opened(NOW, S);
    let end = 3 + MAX_QUEUED_PER_KEY as u64;
    read(&mut relay, (3..=end).map(|position| row(position, "a")).collect());
    for _ in 3..end {
        let sent = sends(&mut relay);
        respond(&mut relay, &sent[0], DeliveryResult::Applied);
    }
    start_key_read(&mut relay);
    relay.on_requeued(NOW, &row(1, "a"), watermark(1));
    relay.on_requeued(NOW, &row(2, "a"), watermark(1));
    let first = sends(&mut relay);
    respond(&mut relay, &first[0], failed("not yet"));
    relay.on_rows(&rows(Vec::new()));
    let now = NOW.plus_duration(Duration::from_secs(2));
    relay.on_timeout(now);
    let again = relay.poll_send(now).expect("its next attempt");
    assert_eq!(again.position, Position(1));
    respond(&mut relay, &again, DeliveryResult::Applied);
    assert_eq!(start_key_read(&mut relay), Position(1));
}

/// H9: a dead letter that is read after its key went on without it is not sent.
#[test]
fn h9_skipped_dead_letter_read_late_is_not_sent() {
    let mut relay = relay(skipping());
    read(&mut relay, vec![row(5, "a")]);
    read(&mut relay, vec![dead(3, "a")]);
    relay.on_stream_opened(NOW, S);
    assert_eq!(positions(&mut relay), [5]);
}

/// H9: nor is a message that becomes a dead letter during a read whose rows show it as pending.
#[test]
fn h9_dead_letter_skipped_during_a_read_is_not_resent() {
    let options = RelayOptions {
        max_attempts: 1,
        ..skipping()
    };
    let mut relay = serving(options, vec![row(1, "a")]);
    let sent = sends(&mut relay);
    start_read(&mut relay);
    respond(&mut relay, &sent[0], failed("poison"));
    let written = relay.poll_acks().expect("a dead letter");
    relay.on_acks_written(NOW, &written, watermark(1));
    relay.on_rows(&rows(vec![row(1, "a"), row(2, "a")]));
    assert_eq!(positions(&mut relay), [2]);
}
