//! A worker that a test drives one request at a time.

use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::{Value, json};

use crate::sql::{Sql, join_script};
use crate::wire::{Wire, body};

/// More than the library's limit of 16 transactions per topic.
pub const WORKER_COUNT: usize = 20;

/// Covers a rebalance of Kafka on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub struct Worker(pub Wire);

impl Worker {
    /// `fields` are those of the request `subscribe`.
    pub async fn subscribe(socket: &Path, mut fields: Value) -> Self {
        let mut wire = Wire::connect(socket).await.unwrap();
        fields["op"] = "subscribe".into();
        assert_eq!(wire.request(&fields).await.unwrap(), json!({}));
        Self(wire)
    }

    /// Waits up to 5 s for a job, and returns a message's body or a step's input.
    pub async fn poll(&mut self) -> Option<String> {
        let job = self.0.request(&json!({ "op": "next" })).await.unwrap();
        match job["messages"].get(0) {
            Some(message) => Some(String::from_utf8(body(message)).unwrap()),
            None => job["step"]["input"].as_str().map(str::to_owned),
        }
    }

    pub async fn next(&mut self) -> String {
        let began_at = Instant::now();
        loop {
            assert!(began_at.elapsed() < TIMEOUT, "the worker got no job");
            if let Some(job) = self.poll().await {
                return job;
            }
        }
    }

    /// Commits the handler of a message in this database. On PostgreSQL, it reports the receipt.
    pub async fn commit(&mut self, url: &str) {
        let scripts = self.0.request(&json!({ "op": "branch" })).await.unwrap();
        let mut sql = Sql::connect(url).await.unwrap();
        let mut receipt = None;
        if scripts["engine"] == "postgres" {
            let [begin, end] = [("begin", false), ("end", true)]
                .map(|(script, with_receipt)| join_script(&scripts, &scripts[script], with_receipt));
            receipt = sql.run(&format!("BEGIN; {begin}; {end}")).await.unwrap().pop();
        } else {
            for statement in ["begin", "end"]
                .iter()
                .flat_map(|script| scripts[script].as_array().unwrap())
            {
                sql.run(statement.as_str().unwrap()).await.unwrap();
            }
        }
        let database = scripts["database"].as_str().unwrap();
        let end = json!({ "op": "end", "branches": { database: { "receipt": receipt } } });
        assert_eq!(self.0.request(&end).await.unwrap(), json!({}));
    }

    pub async fn end(&mut self, error: Value) {
        let reply = self.0.request(&json!({ "op": "end", "error": error })).await;
        assert_eq!(reply.unwrap(), json!({}));
    }
}

/// Checks that all workers run at once, in order per key. Both databases are PostgreSQL.
pub async fn check_concurrency(socket: &Path, url: &str, topic: &str, sender_url: &str, sender_topic: &str) {
    let fields = json!({ "topic": topic, "timeout_ms": 300_000 });
    let mut workers = join_all((0..WORKER_COUNT).map(|_| Worker::subscribe(socket, fields.clone()))).await;
    let publish = format!(
        "SELECT synod.publish('{sender_topic}', (n % 2)::text, key => (n / 2)::text) \
         FROM generate_series(0, 2 * {WORKER_COUNT} - 1) AS n"
    );
    Sql::connect(sender_url)
        .await
        .unwrap()
        .run(&publish)
        .await
        .unwrap();
    for position in ["0", "1"] {
        // No handler ends before all have begun.
        let bodies = join_all(workers.iter_mut().map(Worker::next)).await;
        assert_eq!(bodies, [position; WORKER_COUNT]);
        for worker in &mut workers {
            worker.commit(url).await;
        }
    }
}
