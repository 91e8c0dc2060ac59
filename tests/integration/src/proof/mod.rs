//! The end-to-end test of a broker: every committed message takes effect exactly once and in key order, and no other
//! message does, while processes are killed.
//!
//! The test's own process runs the writers and the coordinator. Two relays and two or three consumers are
//! `proof_service` processes, with one PostgreSQL database on each side of the broker. Every kill is timed to hit a
//! message in flight.

pub mod service;
mod writers;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use sqlx::PgPool;
use synod::outbox::Admin;
use synod::stores::postgres::{PostgresDatabase, PostgresOptions};
use synod::testing::Coordinator;
use synod_conformance::PrivateServer;
use synod_rigs::STEP_TIMEOUT;
use synod_rigs::process::{ChildProcess, command};
use tokio::time::{Instant, sleep};

use writers::{Outcomes, Writers};

/// The topic of all messages.
pub const TOPIC: &str = "proof.events";

/// Each round kills the broker once, and a relay and a consumer twice.
const ROUND_COUNT: usize = 3;

/// Covers a broker's recovery and a rebalance on an overloaded machine.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(180);

/// A running broker that routes [`TOPIC`] to the consumers.
pub trait Broker {
    /// Returns the last arguments of `proof_service`: the broker's name, and whatever its client needs.
    fn service_arguments(&self) -> Vec<String>;

    /// Kills the broker with SIGKILL.
    fn kill(&mut self) -> impl Future<Output = ()>;

    /// Starts the broker again with the same data and address, and waits until it accepts connections.
    fn start(&mut self) -> impl Future<Output = ()>;
}

/// The instances of `proof_service` that have one role.
struct Instances {
    role: &'static str,
    arguments: Vec<String>,
    coordinator: String,
    /// Holds the logs, and the file in which the instances announce slow messages.
    directory: PathBuf,
    processes: Vec<ChildProcess>,
}

/// Runs the test, which takes one to two minutes. A failure leaves the processes' logs in a temporary directory.
pub async fn run(broker: &mut impl Broker) {
    let directory = tempfile::tempdir().unwrap().keep();
    println!("the logs are in {}", directory.display());
    let server = PrivateServer::postgres().unwrap();
    let limits = [("max_connections", "400"), ("max_prepared_transactions", "200")];
    server.start_with(&limits).unwrap();
    let [producer_url, consumer_url] =
        ["producer", "consumer"].map(|name| server.create_database(name).unwrap());
    let producer = open(&producer_url, writers::PRODUCER_TABLES).await;
    let consumer = open(&consumer_url, writers::CONSUMER_TABLES).await;
    let coordinator = Coordinator::start().await.unwrap();

    let mut relays = Instances::start("relay", &producer_url, broker, &coordinator, directory.clone()).await;
    let mut consumers =
        Instances::start("consumer", &consumer_url, broker, &coordinator, directory.clone()).await;
    let mut writers = Writers::start(&coordinator, &producer, &consumer).await;
    for _ in 0..ROUND_COUNT {
        for _ in 0..2 {
            relays.take_busy().await.kill().await;
            relays.add().await;
            consumers.take_busy().await.kill().await;
            consumers.add().await;
        }

        // A third consumer joins, and then a busy one shuts down cleanly.
        consumers.add().await;
        let output = consumers.take_busy().await.output(STEP_TIMEOUT).await;
        assert!(output.status.success(), "{output:?}");

        consumers.find_busy().await;
        broker.kill().await;
        broker.start().await;
    }
    relays.find_busy().await;
    let outcomes = writers.stop().await;

    wait_until_drained(&producer, &consumer, &mut relays, &mut consumers).await;
    let message_count = audit(producer.pool(), consumer.pool(), &outcomes).await;
    let (resent, rehandled) = (relays.repeat_count(), consumers.repeat_count());
    println!(
        "{message_count} messages; {:?}; slow messages that were sent again: {resent}, handled again: {rehandled}",
        outcomes.counts
    );
    assert!(
        resent >= ROUND_COUNT && rehandled >= ROUND_COUNT,
        "too few kills hit a message in flight"
    );
    drop((relays, consumers));
    fs::remove_dir_all(directory).unwrap();
}

async fn open(url: &str, tables: &'static str) -> PostgresDatabase {
    let pool = sqlx::pool::PoolOptions::new().max_connections(40);
    let pool: PgPool = pool.connect(url).await.unwrap();
    sqlx::raw_sql(tables).execute(&pool).await.unwrap();
    PostgresOptions::default().open_pool(&pool).await.unwrap()
}

/// Waits until no branch is in doubt, no message is in the outbox or parked, and all have had time to arrive.
async fn wait_until_drained(
    producer: &PostgresDatabase,
    consumer: &PostgresDatabase,
    relays: &mut Instances,
    consumers: &mut Instances,
) {
    let numbers = async |store: &PostgresDatabase, sql: &'static str| -> BTreeSet<i64> {
        let numbers = sqlx::query_scalar(sql).fetch_all(store.pool()).await.unwrap();
        numbers.into_iter().collect()
    };
    let deadline = Instant::now() + PROGRESS_TIMEOUT;
    loop {
        relays.assert_running();
        consumers.assert_running();
        let prepared = sqlx::query_scalar("SELECT gid FROM pg_prepared_xacts");
        let prepared: Vec<String> = prepared.fetch_all(producer.pool()).await.unwrap();
        let published = numbers(producer, "SELECT number FROM published").await;
        let missing = &published - &numbers(consumer, "SELECT number FROM applied").await;
        let mut queues = Admin::outbox(producer).status().await.unwrap();
        queues.extend(Admin::inbox(consumer).status().await.unwrap());
        queues.retain(|queue| queue.pending_count + queue.scheduled_count + queue.dead_count > 0);
        if prepared.is_empty() && missing.is_empty() && queues.is_empty() {
            break;
        }
        assert!(
            Instant::now() < deadline,
            "messages that were not applied: {missing:?}; branches in doubt: {prepared:?}; nonempty queues: {queues:#?}"
        );
        sleep(Duration::from_millis(500)).await;
    }
    // Lets the consumers receive any duplicates that the broker still holds.
    sleep(Duration::from_secs(2)).await;
}

/// Compares the two databases with each other and with what the writers observed. Returns the number of messages.
async fn audit(producer: &PgPool, consumer: &PgPool, outcomes: &Outcomes) -> usize {
    let published = numbers_by_key(producer, "SELECT key, number FROM published ORDER BY position").await;
    let applied = numbers_by_key(consumer, "SELECT key, number FROM applied ORDER BY position").await;
    for key in published.keys().chain(applied.keys()) {
        assert_eq!(applied.get(key), published.get(key), "the messages of {key}");
    }
    let numbers: BTreeSet<i64> = applied.into_values().flatten().collect();
    let differences: Vec<_> = numbers.symmetric_difference(&outcomes.committed).collect();
    assert!(
        differences.is_empty(),
        "the writers observed another outcome for {differences:?}"
    );
    assert_eq!(
        outcomes.counts.len(),
        writers::ENDINGS.len(),
        "a kind of transaction is missing: {:?}",
        outcomes.counts
    );
    numbers.len()
}

async fn numbers_by_key(pool: &PgPool, sql: &'static str) -> BTreeMap<String, Vec<i64>> {
    let mut numbers = BTreeMap::<String, Vec<i64>>::new();
    for (key, number) in sqlx::query_as::<_, (String, i64)>(sql)
        .fetch_all(pool)
        .await
        .unwrap()
    {
        numbers.entry(key).or_default().push(number);
    }
    numbers
}

impl Instances {
    /// Starts two instances.
    async fn start(
        role: &'static str,
        database: &str,
        broker: &impl Broker,
        coordinator: &Coordinator,
        directory: PathBuf,
    ) -> Self {
        let announcements = directory.join(role);
        fs::write(&announcements, "").unwrap();
        let arguments = [role, database, announcements.to_str().unwrap()].map(str::to_owned);
        let mut instances = Self {
            role,
            arguments: arguments.into_iter().chain(broker.service_arguments()).collect(),
            coordinator: coordinator.address().to_owned(),
            directory,
            processes: Vec::new(),
        };
        instances.add().await;
        instances.add().await;
        instances
    }

    async fn add(&mut self) {
        let mut service = command("proof_service");
        service
            .args(&self.arguments)
            .env("SYNOD_ENDPOINTS", &self.coordinator);
        let mut process = ChildProcess::start(self.role, service, &self.directory);
        process.line("ready").await;
        self.processes.push(process);
    }

    async fn take_busy(&mut self) -> ChildProcess {
        let index = self.find_busy().await;
        self.processes.remove(index)
    }

    /// Waits until an instance announces a slow message, and returns its index.
    async fn find_busy(&mut self) -> usize {
        let deadline = Instant::now() + PROGRESS_TIMEOUT;
        let size = |instances: &Self| {
            fs::metadata(instances.directory.join(instances.role))
                .unwrap()
                .len()
        };
        let initial_size = size(self);
        while size(self) == initial_size {
            self.assert_running();
            assert!(Instant::now() < deadline, "no {} makes progress", self.role);
            sleep(Duration::from_millis(10)).await;
        }
        let (id, _) = self.announcements().pop().unwrap();
        self.processes
            .iter()
            .position(|process| process.id() == id)
            .unwrap()
    }

    fn assert_running(&mut self) {
        for process in &mut self.processes {
            assert!(
                !process.has_exited(),
                "a {} exited: {}",
                self.role,
                process.log_output()
            );
        }
    }

    /// Returns the number of announcements that repeat an earlier one's message.
    fn repeat_count(&self) -> usize {
        let announcements = self.announcements();
        let numbers: BTreeSet<_> = announcements.iter().map(|(_, number)| number).collect();
        announcements.len() - numbers.len()
    }

    /// Returns the process id and the message number of each announcement.
    fn announcements(&self) -> Vec<(u32, i64)> {
        let text = fs::read_to_string(self.directory.join(self.role)).unwrap();
        let lines = text.lines().map(|line| line.split_once(' ').unwrap());
        lines
            .map(|(id, number)| (id.parse().unwrap(), number.parse().unwrap()))
            .collect()
    }
}
