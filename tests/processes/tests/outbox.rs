//! Messaging between real processes, each with its own redb file: a relay is killed after a consumer's
//! acknowledgement, a message crashes its handler's process, and many writers continue while a relay is killed
//! repeatedly.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use synod::outbox::MessageState;
use synod_proto::v1::ListQueuesRequest;
use synod_rigs::message_service::{
    CRASH_TEXT, MessageService, RECEIVED, RECEIVER, SENT, journal_key, start_message_services,
};
use synod_rigs::messaging::SendRequest;
use synod_rigs::{Failpoint, eventually};
use tokio::task::JoinSet;
use tokio::time::sleep;

const WRITER_COUNT: usize = 32;

const KEY_COUNT: usize = 10;

/// Number of times that a sender is killed.
const KILL_COUNT: usize = 12;

/// Number of messages that each sender publishes, and that the killed sender delivers, between two kills.
const SENT_BETWEEN: usize = 60;

/// Backoff after a failed call to a sender.
const BACKOFF: Duration = Duration::from_millis(20);

/// H6, H7: the relay is killed after receiving the consumer's acknowledgement and before recording it. The
/// message is redelivered and applied exactly once.
#[tokio::test]
async fn redelivery_after_relay_crash_is_deduplicated() {
    let (_directory, mut receiver, [mut sender]) = start_message_services(["orders"], 1).await;
    sender.arm(Failpoint::AfterConsumerAck).await;
    sender.send("a", "1").await;
    assert_eq!(sender.paused(Failpoint::AfterConsumerAck).await, RECEIVER);
    receiver.wait_for_texts(&sender, "a", "1").await;
    sender.kill().await;
    // The sender has not recorded the delivery.
    assert_eq!(
        sender.stored_messages().await,
        [("a".into(), MessageState::Pending)]
    );

    sender.start().await;
    sender.send("a", "2").await;
    // Only an acknowledgement removes a message from the outbox, so the first message was redelivered.
    sender.wait_until_drained().await;
    receiver.wait_for_texts(&sender, "a", "1 2").await;
    // The receiver can shut down while the sender is still connected.
    receiver.terminate().await;
    sender.terminate().await;
    assert_eq!(receiver.journal(RECEIVED), sender.journal(SENT));
    assert_eq!(sender.stored_messages().await, []);
}

/// Number of other keys whose messages are in flight together with the crashing message.
const BYSTANDER_COUNT: usize = 8;

/// Number of crashes that the message must survive without becoming a dead letter.
const MIN_CRASH_COUNT: usize = 12;

/// H9: a message crashes its consumer's process whenever its handler starts, and the deliveries in flight
/// fail with it. As long as the process keeps being restarted, every other message is applied
/// before the crashing one becomes a dead letter.
#[tokio::test] // Covers H9.
async fn message_that_crashes_consumer_blocks_no_other_key() {
    let directory = tempfile::tempdir().unwrap();
    let mut receiver = MessageService::receiver(directory.path());
    let mut sender = MessageService::sender("orders", directory.path(), &receiver, 1);
    // The other keys are delivered during the crashing message's backoffs, which must suffice on a busy machine.
    sender.set_max_backoff_ms(4_000);
    sender.start().await;
    let expected = send_around_crash_text(&sender).await;
    for crash_count in 1.. {
        receiver.start().await;
        receiver.wait_for_exit().await;
        let queues = sender
            .admin_client()
            .list_queues(ListQueuesRequest::default())
            .await;
        if crash_count >= MIN_CRASH_COUNT && queues.unwrap().get_ref().queues[0].pending_count == 1 {
            break;
        }
    }
    sender.terminate().await;
    assert_eq!(
        receiver.journal(RECEIVED),
        expected,
        "each message is applied once, in order"
    );
    assert_eq!(
        sender.stored_messages().await,
        [("last".into(), MessageState::Pending)]
    );
}

/// H9: a message crashes the process that runs both its handler and its relay, which therefore cannot record the
/// failure afterwards. It becomes a dead letter nevertheless, and every other message is applied.
#[tokio::test] // Covers H9.
async fn message_that_crashes_its_own_relay_becomes_a_dead_letter() {
    let directory = tempfile::tempdir().unwrap();
    let absent = MessageService::receiver(directory.path());
    let mut sender = MessageService::sender("orders", directory.path(), &absent, 1);
    sender.start().await;
    let expected = send_around_crash_text(&sender).await;
    sender.terminate().await;
    sender.deliver_in_process();
    let mut crash_count = 0;
    loop {
        sender.start().await;
        let mut admin = sender.admin_client();
        let is_done = eventually("a crash or a dead letter", async || {
            let queues = admin.list_queues(ListQueuesRequest::default()).await.ok()?;
            (queues.get_ref().queues[0].pending_count == 0).then_some(())
        });
        tokio::select! {
            () = is_done => break,
            () = sender.wait_for_exit() => crash_count += 1,
        }
        assert!(crash_count < 50, "the message never becomes a dead letter");
    }
    sender.terminate().await;
    assert!(
        crash_count >= 20,
        "{crash_count} restarts must not cause a dead letter"
    );
    assert_eq!(
        sender.journal(RECEIVED),
        expected,
        "each message is applied once, in order"
    );
    assert_eq!(
        sender.stored_messages().await,
        [("last".into(), MessageState::Dead)]
    );
}

/// Publishes the crashing message between two messages of each other key. Returns the journal of those keys.
async fn send_around_crash_text(sender: &MessageService) -> BTreeMap<String, String> {
    let bystanders: Vec<String> = (0..BYSTANDER_COUNT).map(|key| format!("key-{key}")).collect();
    for key in &bystanders {
        sender.send(key, "1").await;
    }
    sender.send("last", CRASH_TEXT).await;
    for key in &bystanders {
        sender.send(key, "2").await;
    }
    let row = |key: &String| (journal_key(sender.name(), key), "1 2".to_owned());
    bystanders.iter().map(row).collect()
}

#[derive(Debug, Default)]
struct MessageCounts {
    sent: AtomicUsize,
    is_over: AtomicBool,
}

/// Publishes texts to the keys in round-robin order. Returns the journal keys and texts that were
/// acknowledged.
async fn write(
    sender: usize,
    client: SenderClient,
    name: &'static str,
    writer: usize,
    counts: Arc<[MessageCounts; 2]>,
) -> Vec<(String, String)> {
    let mut client = client;
    let mut acknowledged = Vec::new();
    for number in writer.. {
        if counts[sender].is_over.load(Ordering::SeqCst) {
            break;
        }
        let key = format!("key-{}", number % KEY_COUNT);
        let text = format!("{writer}.{number}");
        let request = SendRequest {
            key: key.clone(),
            text: text.clone(),
        };
        if client.send(request).await.is_ok() {
            counts[sender].sent.fetch_add(1, Ordering::SeqCst);
            acknowledged.push((journal_key(name, &key), text));
        } else {
            sleep(BACKOFF).await;
        }
    }
    acknowledged
}

type SenderClient = synod_rigs::messaging::messaging_client::MessagingClient<tonic::transport::Channel>;

/// H4, H5, H7, H10: 32 writers send messages with ten keys through two processes, each with two relays, to
/// one consumer. One process is killed repeatedly. Every committed message is applied exactly once, in
/// per-key order, and every acknowledged message was committed.
#[tokio::test]
async fn exactly_once_with_many_writers_and_repeated_relay_kills() {
    let (_directory, mut receiver, mut senders) = start_message_services(["left", "right"], 2).await;
    let counts: Arc<[MessageCounts; 2]> = Arc::default();
    let mut writers = JoinSet::new();
    for writer in 0..WRITER_COUNT {
        let sender = writer % senders.len();
        let (client, name) = (senders[sender].client(), senders[sender].name());
        writers.spawn(write(sender, client, name, writer, counts.clone()));
    }
    let killed = &mut senders[0];
    for _ in 0..KILL_COUNT {
        let sent = [0, 1].map(|sender| counts[sender].sent.load(Ordering::SeqCst));
        let before = delivered(killed, &counts[0]).await;
        eventually("both senders publish and the relay delivers", async || {
            let is_sent =
                |sender: usize| counts[sender].sent.load(Ordering::SeqCst) >= sent[sender] + SENT_BETWEEN;
            let is_delivered = delivered(killed, &counts[0]).await >= before + SENT_BETWEEN as u64;
            is_sent(0) && is_sent(1) && is_delivered
        })
        .await;
        killed.kill().await;
        killed.start().await;
    }
    counts
        .iter()
        .for_each(|counts| counts.is_over.store(true, Ordering::SeqCst));
    let mut acknowledged = Vec::new();
    while let Some(written) = writers.join_next().await {
        acknowledged.extend(written.unwrap());
    }
    for sender in &mut senders {
        sender.wait_until_drained().await;
        sender.terminate().await;
    }
    receiver.terminate().await;

    let mut sent: BTreeMap<String, String> = BTreeMap::new();
    for sender in &senders {
        sent.extend(sender.journal(SENT));
        assert_eq!(
            sender.stored_messages().await,
            [],
            "no message was left undelivered"
        );
    }
    assert_eq!(sent.len(), 2 * KEY_COUNT);
    assert_eq!(
        receiver.journal(RECEIVED),
        sent,
        "each message is applied once, in order"
    );
    for (line, text) in &acknowledged {
        assert!(
            sent[line].split(' ').any(|sent| sent == text),
            "{line}: {text} is lost"
        );
    }
    eprintln!("{} messages acknowledged, {KILL_COUNT} kills", acknowledged.len());
}

/// Returns the approximate number of messages that the sender has delivered.
async fn delivered(sender: &MessageService, counts: &MessageCounts) -> u64 {
    eventually("the outbox responds", async || {
        let sent_count = counts.sent.load(Ordering::SeqCst) as u64;
        Some(sent_count.saturating_sub(sender.outbox().await?.first()?.pending_count))
    })
    .await
}
