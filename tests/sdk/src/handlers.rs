//! What a failing handler costs its message, and the other messages of its topic.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use synod_rigs::eventually;

use crate::World;
use crate::rules::insert;
use crate::safety::new_id;

/// More than the two instances have workers for the topic `hanging`, and as many as their pools have slots.
const HUNG_COUNT: usize = 4;

/// A message's failures that make it a dead letter.
const MAX_ATTEMPTS: u32 = 20;

/// A message that is identified by its key, in the outbox of the database `a`.
pub(crate) struct Published<'a> {
    world: &'a World,
    pub(crate) key: String,
}

/// What the outbox has recorded about a message. A relay may add an attempt to both counts while that is running.
#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) attempt_count: u32,
    /// The attempts that count against it.
    pub(crate) failed_count: u32,
    pub(crate) is_dead: bool,
    pub(crate) reason: String,
}

impl<'a> Published<'a> {
    /// Publishes a message whose handler runs these operations.
    pub(crate) async fn new(world: &'a World, topic: &str, key: &str, ops: Value) -> Self {
        let publish = json!({ "publish": ops, "topic": topic, "key": key, "database": "a" });
        let response = world
            .initiate(0, &json!({ "ops": [publish], "max_attempts": 20 }))
            .await;
        assert_eq!(response["outcome"], "committed", "{response}");
        Self {
            world,
            key: key.to_owned(),
        }
    }

    /// Returns `None` once the message has been applied.
    pub(crate) async fn progress(&self) -> Option<Progress> {
        let columns = "CONCAT(attempt_count, ' ', failed_count, ' ', \
                       CASE WHEN is_dead THEN 'dead' ELSE 'pending' END, ' ', COALESCE(reason, ''))";
        let row = self.select(columns).await?;
        let [attempt_count, failed_count, state, reason] = Vec::from_iter(row.splitn(4, ' '))[..] else {
            panic!("unexpected row: {row}");
        };
        Some(Progress {
            attempt_count: attempt_count.parse().unwrap(),
            failed_count: failed_count.parse().unwrap(),
            is_dead: state == "dead",
            reason: reason.to_owned(),
        })
    }

    /// Waits for several attempts, and checks that they do not count against the message.
    pub(crate) async fn expect_free_attempts(&self) {
        let progress = self.after_attempts(3).await;
        assert!(progress.failed_count <= 1, "{progress:?}");
    }

    /// Waits until this many attempts have failed, whether or not they count.
    pub(crate) async fn after_attempts(&self, count: u32) -> Progress {
        eventually("the message fails", async || {
            self.skip_backoff().await;
            let progress = self.progress().await.expect("the message is not applied");
            (progress.attempt_count > count || progress.is_dead).then_some(progress)
        })
        .await
    }

    pub(crate) async fn until_applied(&self) {
        eventually("the message is applied", async || {
            self.skip_backoff().await;
            self.progress().await.is_none()
        })
        .await;
    }

    /// Removes the message, because other cases wait for an empty outbox.
    pub(crate) async fn discard(&self) {
        self.write("DELETE FROM", "").await;
    }

    async fn skip_backoff(&self) {
        self.update("retry_at = CASE WHEN retry_at IS NOT NULL THEN message_time END")
            .await;
    }

    async fn update(&self, assignments: &str) {
        self.write("UPDATE", &format!("SET {assignments}")).await;
    }

    async fn select(&self, column: &str) -> Option<String> {
        let table = self.world.system_table("synod_outbox");
        let sql = format!("SELECT {column} FROM {table} WHERE message_key = '{}'", self.key);
        self.world.query("a", &sql).await.pop()
    }

    /// Runs a statement on the message's row, given its parts before and after the table's name. It names the primary key,
    /// because InnoDB locks every row that a statement scans, and the statement would then deadlock with a relay.
    async fn write(&self, before: &str, after: &str) {
        if let Some(sequence) = self.select("CONCAT(sequence)").await {
            let table = self.world.system_table("synod_outbox");
            let sql = format!("{before} {table} {after} WHERE sequence = {sequence}");
            self.world.query("a", &sql).await;
        }
    }
}

/// Checks rule 26 with handlers that write, and then never return.
pub(crate) async fn check_hung_handlers(world: &World) {
    let id = new_id();
    // A note has the message's key and the instance's address.
    let assert_no_repetition = || {
        let notes = Vec::from_iter(
            world
                .peer
                .notes()
                .into_iter()
                .filter(|note| note.starts_with(&id)),
        );
        assert_eq!(BTreeSet::from_iter(&notes).len(), notes.len(), "{notes:?}");
    };
    let mut messages = Vec::new();
    for number in 0..HUNG_COUNT {
        let key = format!("{id}-{number}");
        let ops = json!([insert("a", &key), { "hang": key }]);
        messages.push(Published::new(world, "hanging", &key, ops).await);
    }
    eventually("each message has hung a handler", async || {
        assert_no_repetition();
        let has_hung = |message: &Published<'_>| world.peer.count_notes(&message.key) > 0;
        messages.iter().all(has_hung)
    })
    .await;

    let healthy = format!("{id}-healthy");
    Published::new(world, "hanging", &healthy, json!([insert("a", &healthy)]))
        .await
        .until_applied()
        .await;

    let (first, others) = messages.split_first().unwrap();
    for message in others {
        message.discard().await;
    }
    eventually("an attempt names the handler that is still running", async || {
        assert_no_repetition();
        first.skip_backoff().await;
        let reason = first.progress().await.unwrap().reason;
        reason.contains("still running in this process") && reason.contains("a timeout")
    })
    .await;
    let dead = eventually("the message becomes a dead letter", async || {
        let last_attempt = MAX_ATTEMPTS - 1;
        first
            .update(&format!("failed_count = GREATEST(failed_count, {last_attempt})"))
            .await;
        first.skip_backoff().await;
        first.progress().await.filter(|progress| progress.is_dead)
    })
    .await;
    // The last attempt may be the first one in the other instance.
    let names_cause = dead.reason.contains("still running") || dead.reason.contains("timed out");
    assert!(names_cause, "{dead:?}");
    first.discard().await;
    assert_no_repetition();
    assert_eq!(world.ledgers(&id).await[0], [healthy]);
}

/// Checks rule 27 with a handler that fails while the peer is unavailable.
pub(crate) async fn check_retryable_errors(world: &World) {
    let id = new_id();
    world.peer.set_available(false);
    let message = Published::new(world, "events", &id, json!([insert("a", &id), { "probe": true }])).await;
    message.expect_free_attempts().await;
    let progress = eventually("the message fails more often than it may", async || {
        message
            .update(&format!(
                "attempt_count = GREATEST(attempt_count, {MAX_ATTEMPTS})"
            ))
            .await;
        message.skip_backoff().await;
        let progress = message.progress().await.unwrap();
        (progress.attempt_count > MAX_ATTEMPTS + 1 || progress.is_dead).then_some(progress)
    })
    .await;
    assert!(progress.failed_count <= 1 && !progress.is_dead, "{progress:?}");

    world.peer.set_available(true);
    message.until_applied().await;
    assert_eq!(world.ledgers(&id).await[0], [id]);
    let mut logs = world.apps.iter().flatten().map(|app| app.log_output());
    assert!(logs.any(|log| log.contains("the peer is unavailable")));
}
