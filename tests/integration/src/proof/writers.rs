//! The load: concurrent transactions that publish numbered messages on shared keys, a third of them from SQL.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use sqlx::PgConnection;
use synod::outbox::{Message, Outbox};
use synod::stores::postgres::PostgresDatabase;
use synod::testing::Coordinator;
use synod::{Attached, BoxError, Participant, TransactionOptions};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::TOPIC;

const WRITER_COUNT: u64 = 32;

/// Few enough that writers often wait for each other's keys.
const KEY_COUNT: u32 = 48;

/// A row is inserted while its message's key is locked, so `position` gives the commit order of each key.
pub(super) const PRODUCER_TABLES: &str =
    "CREATE TABLE published (position BIGSERIAL, key TEXT, number BIGINT)";

/// `applied` has no constraint that could hide a duplicate. A duplicate in `ledger` fails only at the prepare.
pub(super) const CONSUMER_TABLES: &str = "CREATE TABLE applied (position BIGSERIAL, key TEXT, number BIGINT);
    CREATE TABLE ledger (number BIGINT UNIQUE DEFERRABLE INITIALLY DEFERRED)";

/// The kinds of transactions, with their relative frequencies.
pub(super) const ENDINGS: [(TransactionEnd, usize); 5] = [
    (TransactionEnd::LocalCommit, 10),
    (TransactionEnd::LocalRollback, 2),
    (TransactionEnd::TwoPhaseCommit, 6),
    (TransactionEnd::Abort, 1),
    (TransactionEnd::AbortAtPrepare, 1),
];

/// How a transaction ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TransactionEnd {
    LocalCommit,
    LocalRollback,
    TwoPhaseCommit,
    Abort,
    /// The branch that published can prepare, but the other one cannot.
    AbortAtPrepare,
}

/// What the writers observed.
#[derive(Debug, Default)]
pub(super) struct Outcomes {
    /// The numbers of the messages whose transactions committed.
    pub(super) committed: BTreeSet<i64>,
    /// The number of transactions that ended as planned.
    pub(super) counts: BTreeMap<TransactionEnd, usize>,
}

/// The running writers.
pub(super) struct Writers {
    shared: Arc<SharedState>,
    tasks: JoinSet<()>,
}

struct SharedState {
    store: PostgresDatabase,
    outbox: Outbox<PostgresDatabase>,
    participant: Participant,
    producer: Attached<PostgresDatabase>,
    consumer: Attached<PostgresDatabase>,
    next_number: AtomicI64,
    is_stopping: AtomicBool,
    outcomes: Mutex<Outcomes>,
}

/// The plan of one transaction.
struct Plan {
    /// Keys and numbers, sorted by key to prevent deadlocks.
    messages: Vec<(String, i64)>,
    /// The pauses before and after publishing, which add up to at most 2 s.
    pauses: [Duration; 2],
    ending: TransactionEnd,
}

impl Writers {
    pub(super) async fn start(
        coordinator: &Coordinator,
        producer: &PostgresDatabase,
        consumer: &PostgresDatabase,
    ) -> Self {
        let participant = coordinator.participant().await.unwrap();
        let shared = Arc::new(SharedState {
            store: producer.clone(),
            outbox: Outbox::builder(producer).open().await.unwrap(),
            producer: participant.attach(producer.clone()).await.unwrap(),
            consumer: participant.attach(consumer.clone()).await.unwrap(),
            participant,
            next_number: AtomicI64::new(1),
            is_stopping: AtomicBool::new(false),
            outcomes: Mutex::default(),
        });
        let tasks = (0..WRITER_COUNT).map(|seed| shared.clone().write(seed)).collect();
        Self { shared, tasks }
    }

    /// Lets each writer finish its transaction. Keep `self` afterwards: its participant finishes the last branches.
    pub(super) async fn stop(&mut self) -> Outcomes {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        std::mem::take(&mut self.tasks).join_all().await;
        std::mem::take(&mut self.shared.outcomes.lock().unwrap())
    }
}

impl SharedState {
    async fn write(self: Arc<Self>, seed: u64) {
        let mut random = fastrand::Rng::with_seed(seed);
        while !self.is_stopping.load(Ordering::Relaxed) {
            let plan = self.plan(&mut random);
            let ended = match plan.ending {
                TransactionEnd::LocalCommit | TransactionEnd::LocalRollback => self.run_local(&plan).await,
                _ => self.run_global(&plan).await,
            };
            // A lock timeout, for example. The audit checks that the transaction's messages have no effect.
            if let Err(error) = ended {
                println!("a transaction failed: {error}");
                continue;
            }
            let mut outcomes = self.outcomes.lock().unwrap();
            *outcomes.counts.entry(plan.ending).or_default() += 1;
            if matches!(
                plan.ending,
                TransactionEnd::LocalCommit | TransactionEnd::TwoPhaseCommit
            ) {
                outcomes
                    .committed
                    .extend(plan.messages.iter().map(|(_, number)| number));
            }
        }
    }

    fn plan(&self, random: &mut fastrand::Rng) -> Plan {
        let mut messages = Vec::new();
        for _ in 0..random.u32(1..=2) {
            let key = format!("key-{}", random.u32(..KEY_COUNT));
            for _ in 0..random.u32(1..=4) {
                messages.push((key.clone(), self.next_number.fetch_add(1, Ordering::Relaxed)));
            }
        }
        messages.sort();
        let duration_ms = random.u64(..=2000);
        let before_ms = random.u64(..=duration_ms);
        let endings = ENDINGS
            .iter()
            .flat_map(|&(ending, weight)| std::iter::repeat_n(ending, weight));
        Plan {
            messages,
            pauses: [before_ms, duration_ms - before_ms].map(Duration::from_millis),
            ending: random.choice(endings.collect::<Vec<_>>()).unwrap(),
        }
    }

    async fn run_local(&self, plan: &Plan) -> Result<(), BoxError> {
        let mut tx = self.store.pool().begin().await?;
        self.publish(&mut tx, plan).await?;
        match plan.ending {
            TransactionEnd::LocalCommit => Ok(tx.commit().await?),
            _ => Ok(tx.rollback().await?),
        }
    }

    async fn run_global(&self, plan: &Plan) -> Result<(), BoxError> {
        let options = TransactionOptions::default().deadline(Duration::from_secs(60));
        let txn = self.participant.begin_with(options).unwrap();
        let mut tx = txn.begin(&self.producer).await?;
        self.publish(&mut tx, plan).await?;
        tx.end();

        let mut tx = txn.begin(&self.consumer).await?;
        let row_count: i32 = if plan.ending == TransactionEnd::AbortAtPrepare {
            2
        } else {
            1
        };
        let insert = sqlx::query("INSERT INTO ledger SELECT $1 FROM generate_series(1, $2)");
        insert
            .bind(plan.messages[0].1)
            .bind(row_count)
            .execute(&mut *tx)
            .await?;
        tx.end();

        match plan.ending {
            TransactionEnd::Abort => txn.abort("as planned").await?,
            TransactionEnd::AbortAtPrepare => assert!(txn.commit().await.is_err()),
            _ => match txn.commit().await {
                Err(synod::Error::InDoubt(in_doubt)) => drop(in_doubt.resolve().await?),
                committed => drop(committed?),
            },
        }
        Ok(())
    }

    async fn publish(&self, tx: &mut PgConnection, plan: &Plan) -> Result<(), BoxError> {
        sleep(plan.pauses[0]).await;
        for (key, number) in &plan.messages {
            if number % 3 == 0 {
                let publish = sqlx::query("SELECT synod.publish($1, $2::text, $3)");
                publish
                    .bind(TOPIC)
                    .bind(number.to_string())
                    .bind(key)
                    .execute(&mut *tx)
                    .await?;
            } else {
                self.outbox
                    .publish(tx, Message::new(TOPIC, number.to_string()).key(key))
                    .await?;
            }
            let insert = sqlx::query("INSERT INTO published (key, number) VALUES ($1, $2)");
            insert.bind(key).bind(number).execute(&mut *tx).await?;
        }
        sleep(plan.pauses[1]).await;
        Ok(())
    }
}
