//! Tests of TCC and saga steps on redb, with a real coordinator. `tests/databases/tests/steps` has those for SQL
//! databases, several instances and killed processes.

mod delivery;
mod outcomes;
mod retries;
mod tries;
mod values;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use synod::steps::Steps;
use synod::stores::redb::{RedbDatabase, RedbOptions};
use synod::testing::Coordinator;
use synod::{Attached, BoxError, Participant, Transaction, TransactionHandle, TransactionOptions};
use synod_conformance::MemoryDisk;
use synod_proto::environment::WallClock;
use synod_rigs::provider::Provider;

use crate::redb_support::{formatted, on_disk};
use crate::support::call_in_process;

const DEADLINE: Duration = Duration::from_secs(300);

/// A service with one database and the step [`Provider`].
struct Orders {
    coordinator: Arc<Coordinator>,
    participant: Participant,
    disk: MemoryDisk,
    database: Attached<RedbDatabase>,
    provider: Provider,
    steps: Steps<RedbDatabase>,
    /// How far the participant's clock is ahead.
    skew_ms: Arc<AtomicU64>,
}

impl Orders {
    async fn start() -> Self {
        let coordinator = Arc::new(Coordinator::start().await.unwrap());
        Self::start_on(coordinator, formatted(), Provider::default()).await
    }

    async fn start_on(coordinator: Arc<Coordinator>, disk: MemoryDisk, provider: Provider) -> Self {
        let (skew_ms, system) = (Arc::<AtomicU64>::default(), WallClock::system());
        let skew = skew_ms.clone();
        let clock = WallClock::new(move || system.now().plus(skew.load(Ordering::SeqCst)));
        let builder = Participant::builder().coordinators([coordinator.address()]);
        let builder = builder.clock(clock).shutdown_timeout(Duration::ZERO);
        let participant = builder.connect().await.unwrap();
        let store = on_disk(&disk, RedbOptions::default()).unwrap();
        let database = participant.attach(store).await.unwrap();
        Self {
            steps: provider.open(&database).await,
            coordinator,
            participant,
            disk,
            database,
            provider,
            skew_ms,
        }
    }

    async fn restart(self) -> Self {
        drop(self.steps);
        self.participant.shutdown().await;
        self.database.close().await.unwrap();
        Self::start_on(self.coordinator, self.disk, self.provider).await
    }

    /// Moves this service's clock, and no other, past the deadlines of all transactions.
    fn pass_deadlines(&self) {
        let skew_ms = DEADLINE.as_millis().try_into().unwrap();
        self.skew_ms.store(skew_ms, Ordering::SeqCst);
    }

    fn begin(&self) -> Transaction {
        begin(&self.participant)
    }

    async fn pay(&self, txn: &TransactionHandle, name: &str) -> Result<String, BoxError> {
        self.steps.run::<Provider>(txn, &name.to_owned()).await
    }

    /// Runs the space-separated steps in one call, whose branch is prepared when this returns.
    async fn pay_in_call(&self, txn: &TransactionHandle, names: &str) {
        let called = call_in_process(txn, &self.participant, async |call| {
            for name in names.split(' ') {
                self.pay(&call, name).await?;
            }
            Ok(())
        });
        called.await.unwrap();
    }

    async fn record_order(&self, txn: &TransactionHandle, name: &str) {
        let mut tx = txn.begin(&self.database).await.unwrap();
        tx.put("orders", name, "placed").await.unwrap();
        tx.end();
    }

    fn order_count(&self) -> usize {
        crate::redb_support::row_count(&self.database, "orders")
    }

    async fn idle(&self) -> String {
        self.provider.idle(&self.database).await
    }
}

fn begin(participant: &Participant) -> Transaction {
    participant
        .begin_with(TransactionOptions::default().deadline(DEADLINE))
        .unwrap()
}
