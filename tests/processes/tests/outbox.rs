//! Messages between real processes, each with its own redb file. A relay is killed after a consumer's acknowledgement,
//! a message kills its consumer, and many writers go on while a relay is killed again and again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use synod_processes::post::SendRequest;
use synod_processes::station::{DEADLY, RECEIVER, Station, line, stations};
use synod_processes::{Point, eventually};
use tokio::task::JoinSet;
use tokio::time::sleep;

const WRITER_COUNT: usize = 32;

const KEY_COUNT: usize = 10;

/// How often a sender is killed.
const KILL_COUNT: usize = 12;

/// Between two kills, each sender sends so many messages, and the one that is killed delivers so many.
const SENT_BETWEEN: usize = 60;

/// The pause after a call that found no sender.
const PAUSE: Duration = Duration::from_millis(20);

/// H6, H7: the relay is killed after the consumer's acknowledgement, before it has recorded it. The message is
/// delivered again, and takes effect once.
#[tokio::test]
async fn a_relay_killed_between_acknowledgement_and_record_repeats_nothing() {
    let (_directory, mut receiver, [mut sender]) = stations(["orders"], 1).await;
    sender.arm(Point::Answered).await;
    sender.send("a", "1").await;
    assert_eq!(sender.paused(Point::Answered).await, RECEIVER);
    receiver.has(&sender, "a", "1").await;
    sender.kill().await;
    // The sender's file does not show the delivery.
    assert_eq!(sender.row_count("synod:outbox"), 1);

    sender.start().await;
    sender.send("a", "2").await;
    // Only an acknowledgement removes a message from the outbox, so the first message was delivered again.
    sender.is_through().await;
    receiver.has(&sender, "a", "1 2").await;
    // The receiver can end although the sender is still connected.
    receiver.terminate().await;
    sender.terminate().await;
    assert_eq!(receiver.book(), sender.book());
    assert_eq!(sender.row_count("synod:outbox"), 0);
}

/// How many keys have messages on their way together with the deadly one.
const INNOCENT_COUNT: usize = 8;

/// How often the message kills its consumer here. More deaths would make it a dead letter.
const DEATH_COUNT: usize = 12;

/// H9: a message kills its consumer's process whenever its handler begins, and the deliveries under way fail with it.
/// If the process is only started again and again, every other message still takes effect.
#[tokio::test]
async fn h9_a_message_that_kills_its_consumers_process_holds_up_no_other() {
    let directory = tempfile::tempdir().unwrap();
    let mut receiver = Station::receiver(directory.path());
    let mut sender = Station::sender("orders", directory.path(), &receiver, 1);
    sender.start().await;
    let innocent: Vec<String> = (0..INNOCENT_COUNT).map(|key| format!("key-{key}")).collect();
    for key in &innocent {
        sender.send(key, "1").await;
    }
    sender.send("last", DEADLY).await;
    for key in &innocent {
        sender.send(key, "2").await;
    }
    for _ in 0..DEATH_COUNT {
        receiver.start().await;
        receiver.died().await;
    }
    sender.terminate().await;
    let expected: BTreeMap<String, String> = innocent
        .iter()
        .map(|key| (line("orders", key), "1 2".to_owned()))
        .collect();
    assert_eq!(receiver.book(), expected, "once each, and in order");
    assert_eq!(sender.row_count("synod:outbox"), 1);
}

#[derive(Debug, Default)]
struct Counts {
    sent: AtomicUsize,
    is_over: AtomicBool,
}

/// Writes texts, each to the next key. Returns the lines and texts that were acknowledged.
async fn write(
    sender: usize,
    post: Post,
    name: &'static str,
    writer: usize,
    counts: Arc<[Counts; 2]>,
) -> Vec<(String, String)> {
    let mut post = post;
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
        if post.send(request).await.is_ok() {
            counts[sender].sent.fetch_add(1, Ordering::SeqCst);
            acknowledged.push((line(name, &key), text));
        } else {
            sleep(PAUSE).await;
        }
    }
    acknowledged
}

type Post = synod_processes::post::post_client::PostClient<tonic::transport::Channel>;

/// H4, H5, H7, H10: 32 writers send messages with ten keys through two processes, each with two relays, to one
/// consumer. One process is killed again and again. Every committed message takes effect once, in the order of its key,
/// and every acknowledged message was committed.
#[tokio::test]
async fn many_writers_while_a_relay_is_killed_again_and_again() {
    let (_directory, mut receiver, mut senders) = stations(["left", "right"], 2).await;
    let counts: Arc<[Counts; 2]> = Arc::default();
    let mut writers = JoinSet::new();
    for writer in 0..WRITER_COUNT {
        let sender = writer % senders.len();
        let (post, name) = (senders[sender].post(), senders[sender].name());
        writers.spawn(write(sender, post, name, writer, counts.clone()));
    }
    let killed = &mut senders[0];
    for _ in 0..KILL_COUNT {
        let sent = [0, 1].map(|sender| counts[sender].sent.load(Ordering::SeqCst));
        let before = delivered(killed).await;
        eventually("both senders send, and the relay delivers", async || {
            let is_sent =
                |sender: usize| counts[sender].sent.load(Ordering::SeqCst) >= sent[sender] + SENT_BETWEEN;
            let is_delivered = delivered(killed).await >= before + SENT_BETWEEN as u64;
            (is_sent(0) && is_sent(1) && is_delivered).then_some(())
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
        sender.is_through().await;
        sender.terminate().await;
    }
    receiver.terminate().await;

    let mut sent: BTreeMap<String, String> = BTreeMap::new();
    for sender in &senders {
        sent.extend(sender.book());
        assert_eq!(sender.row_count("synod:outbox"), 0, "nothing was given up");
    }
    assert_eq!(sent.len(), 2 * KEY_COUNT);
    assert_eq!(receiver.book(), sent, "once each, and in order");
    for (line, text) in &acknowledged {
        assert!(
            sent[line].split(' ').any(|sent| sent == text),
            "{line}: {text} is lost"
        );
    }
    eprintln!("{} messages acknowledged, {KILL_COUNT} kills", acknowledged.len());
}

/// The sender's watermark, which counts the messages that are settled.
async fn delivered(sender: &Station) -> u64 {
    eventually("the outbox answers", async || {
        Some(sender.outbox().await?.consumers.first()?.watermark)
    })
    .await
}
