//! Handlers of single messages and of batches: each message takes effect exactly once, in order per key.

use std::time::Duration;

use serde_json::{Value, json};
use synod_rigs::{STEP_TIMEOUT, eventually, eventually_within};
use tokio::time::sleep;

use crate::World;
use crate::faults::Party;
use crate::rules::{count, insert};

const KEY_COUNT: usize = 4;

/// Checks that a backlog is applied in batches, and that only a message that fails alone spends an attempt.
pub async fn check_batches(world: &World) {
    let counter = async || -> u64 {
        let values = world.query("a", "SELECT count FROM counters WHERE id = 0").await;
        values[0].parse().unwrap()
    };
    let copies =
        json!({ "publish": [count(0)], "topic": "batches", "key": "copies", "count": 20, "database": "a" });
    let take_batches = || Vec::from_iter(world.taps.iter().flat_map(|tap| tap.take_batches()));
    // Batches begin with one message, and grow only once a handler has been quick.
    eventually_within(4 * STEP_TIMEOUT, "a handler gets a batch", async || {
        world.expect("committed", json!([copies])).await;
        wait_until_applied(world).await;
        take_batches().iter().any(|batch| batch.len() > 1)
    })
    .await;

    let before = counter().await;
    world
        .expect("aborted", json!([copies, { "fail": "permanent" }]))
        .await;
    let mut ops = vec![copies];
    ops.extend((0..40).map(|position| {
        let flaky = (position == 25).then(|| json!({ "fail": "first_attempt" }));
        publish("batches", "backlog", position, flaky)
    }));
    world.expect("committed", ops.into()).await;

    verify(world, "backlog", 40).await;
    assert_eq!(counter().await, before + 20);
    let batches = take_batches();
    let is_retried = |message: &&Value| message["attempt"] != 1 && message["topic"] == "batches";
    let retried = batches.iter().flatten().filter(is_retried);
    assert_eq!(Vec::from_iter(retried.map(|message| &message["attempt"])), [2]);
}

/// Kills the applications, the agents and the database while both kinds of handler work through a backlog.
pub async fn check_under_kills(world: &mut World) {
    const MESSAGE_COUNT: usize = 240;
    for topic in ["events", "batches"] {
        let ops =
            (0..MESSAGE_COUNT).map(|position| publish(topic, topic, position, Some(json!({ "sleep": 20 }))));
        world.expect("committed", ops.collect()).await;
    }
    for party in [Party::Application, Party::Agent, Party::Database] {
        // Either instance may be the one that has the messages.
        for index in [0, 1] {
            sleep(Duration::from_millis(fastrand::u64(50..300))).await;
            world.disrupt(party, index, true, || {}).await;
        }
    }
    world.recover().await;
    for topic in ["events", "batches"] {
        verify(world, topic, MESSAGE_COUNT).await;
    }
}

/// Returns the operation that publishes a message. Its handler adds it to the ledger if the previous one of its key is there,
/// and then runs `last`.
fn publish(topic: &str, name: &str, position: usize, last: Option<Value>) -> Value {
    let id = ledger_id(name, position);
    let record = match position
        .checked_sub(KEY_COUNT)
        .map(|previous| ledger_id(name, previous))
    {
        None => insert("a", &id),
        Some(previous) => {
            let sql = format!("INSERT INTO ledger (id) SELECT '{id}' FROM ledger WHERE id = '{previous}'");
            json!({ "sql": sql, "database": "a" })
        }
    };
    let ops = Value::from_iter([record].into_iter().chain(last));
    json!({ "publish": ops, "topic": topic, "key": (position % KEY_COUNT).to_string(), "database": "a" })
}

fn ledger_id(name: &str, position: usize) -> String {
    format!("{name}-{position:03}")
}

async fn wait_until_applied(world: &World) {
    let pending = format!("SELECT id FROM {}", world.system_table("synod_outbox"));
    // The ledger's primary key rejects a message that is applied again, which would then stay here.
    eventually("every message is applied", async || {
        world.query("a", &pending).await.is_empty()
    })
    .await;
}

async fn verify(world: &World, name: &str, message_count: usize) {
    wait_until_applied(world).await;
    let expected = Vec::from_iter((0..message_count).map(|position| ledger_id(name, position)));
    assert_eq!(world.ledgers(name).await[0], expected);
}
