//! Messages that a relay sets aside because they wait behind an earlier one of their key.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use sqlx::Connection as _;
use synod::outbox::DeadLetterPolicy::{self, HoldKey, Skip};
use synod::outbox::store::{
    AdminChange, Failure, OutboxStore as _, Partitions, ReadRequest, RelayResults, RowId,
};
use synod::outbox::{Message, MessageState, Outbox, Queue};
use synod_rigs::eventually;

use super::SCHEMA;
use super::fixture::{Database, connect, run, texts};
use crate::messages::{BILLING, TOPIC};

const KEYS: [&str; 3] = ["a", "b", "c"];
const MESSAGE_COUNT: usize = 3600;

/// Each key begins with a dead letter, so that polls hold the rest. Messages then fail, are discarded and are delivered at
/// random, and a read must always return a key's messages from its first.
async fn check_order_and_progress(policy: DeadLetterPolicy, seed: u64) {
    let (database, mut random) = (Database::new().await, fastrand::Rng::with_seed(seed));
    let queue = Queue {
        consumer: BILLING.into(),
        topic: TOPIC.into(),
    };
    let tables = database.store.outbox_tables();
    tables.subscribe(std::slice::from_ref(&queue)).await.unwrap();
    let mut connection = connect(&database.url).await;
    let mut tx = connection.begin().await.unwrap();
    let key_of = |number: usize| KEYS[number % KEYS.len()];
    let messages = (0..MESSAGE_COUNT).map(|number| Message::new(TOPIC, "").key(key_of(number)));
    let outbox = Outbox::builder(&database.store).open().await.unwrap();
    let ids = outbox.publish_many(&mut tx, messages).await.unwrap();
    tx.commit().await.unwrap();
    let mut pending = BTreeMap::<_, VecDeque<_>>::new();
    for (number, id) in ids.iter().enumerate() {
        pending
            .entry(key_of(number))
            .or_default()
            .push_back(id.to_string());
    }

    let read = async |max_count| {
        let request = ReadRequest {
            max_count,
            policy,
            partitions: Partitions::ALL,
            excluded_keys: Vec::new(),
            excluded_rows: Vec::new(),
        };
        tables.read(&queue, &request).await.unwrap()
    };
    let poll = async |policy| tables.poll(&[(queue.clone(), policy)]).await.unwrap();
    let heads = Vec::from_iter(read(KEYS.len()).await.iter().map(|head| head.row_id()));
    let results = RelayResults {
        failed: heads.iter().map(|head| (head.clone(), failure(None))).collect(),
        ..RelayResults::default()
    };
    tables.write_results(&queue, &results).await.unwrap();
    let active = format!("SELECT 'row' FROM {SCHEMA}synod_outbox WHERE NOT is_held");
    eventually("the blocked messages are held", async || {
        poll(HoldKey).await;
        texts(&mut connection, &active).await.len() < 100
    })
    .await;

    // The dead letters end in three ways. No release follows the last one, or a change of the policy.
    if policy == HoldKey {
        let (rows, state) = (heads[1..2].to_vec(), MessageState::Dead);
        tables
            .change(&AdminChange::Delete { rows, state }, "discard", &[])
            .await
            .unwrap();
        let (rows, force) = (heads[..1].to_vec(), false);
        tables
            .change(&AdminChange::Requeue { rows, force }, "requeue", &[])
            .await
            .unwrap();
        let delete = format!(
            "DELETE FROM {SCHEMA}synod_outbox WHERE sequence = {}",
            heads[2].sequence
        );
        run(&mut connection, &delete).await.unwrap();
    }
    for key in &KEYS[usize::from(policy == HoldKey)..] {
        pending.get_mut(key).unwrap().pop_front();
    }

    let mut pending_count: usize = pending.values().map(VecDeque::len).sum();
    let mut deliver_some = async || {
        poll(policy).await;
        let (mut results, mut failed_keys) = (RelayResults::default(), Vec::new());
        for message in read(random.usize(200..1024)).await {
            let key = str::from_utf8(&message.delivery.key).unwrap().to_owned();
            if failed_keys.contains(&key) {
                continue;
            }
            let (row, next): (RowId, _) = (message.row_id(), pending.get_mut(&*key).unwrap());
            assert_eq!(
                Some(&row.id),
                next.front(),
                "seed {seed}: key {key} is out of order"
            );
            if random.usize(..400) > 0 {
                next.pop_front();
                results.delivered.push(row);
            } else {
                let retry = Failure {
                    requeue_count: message.requeue_count,
                    ..failure(Some(Duration::from_millis(random.u64(..200))))
                };
                results.failed.push((row, retry));
                failed_keys.push(key);
            }
        }
        tables.write_results(&queue, &results).await.unwrap();
        Some(results.delivered.len()).filter(|count| *count > 0)
    };
    // The time limit applies to each step, because a busy machine can take longer than that for all messages.
    while pending_count > 0 {
        pending_count -= eventually("another message is delivered", &mut deliver_some).await;
    }
}

fn failure(retry_after: Option<Duration>) -> Failure {
    Failure {
        attempt_count: 1,
        failed_count: 1,
        reason: "rejected".into(),
        retry_after,
        requeue_count: 0,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn held_messages_follow_in_order_however_their_dead_letter_ends() {
    check_order_and_progress(HoldKey, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn held_messages_follow_in_order_when_the_consumer_begins_to_skip_dead_letters() {
    check_order_and_progress(Skip, 2).await;
}
