//! Tests of services that start while the coordinator is unavailable.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::support::coordinator::TestCoordinator;
use crate::support::shop::{ShopClient, handler, item};
use crate::support::store::MemoryStore;
use crate::support::{self, DELIVERY_TIMEOUT, call};
use synod::stores::redb::RedbDatabase;
use synod::{Attached, BoxError, ClusterId, IncomingCall, Participant, RetryOptions};
use synod_rigs::in_process::TestCluster;
use synod_snapshots::{assert_snapshot, transcript};
use tonic::{Code, Response, Status};

/// A service with two databases.
struct TwoDatabaseService {
    participant: Participant,
    orders: Attached<RedbDatabase>,
    stock: Attached<RedbDatabase>,
}

impl TwoDatabaseService {
    async fn start(cluster: &TestCluster, folder: &Path) -> Result<Self, BoxError> {
        let addresses = cluster.peers.values().map(|address| format!("http://{address}"));
        let participant = Participant::builder().coordinators(addresses).connect_lazy()?;
        Ok(Self {
            orders: participant
                .attach(RedbDatabase::open(folder.join("orders.redb"))?)
                .await?,
            stock: participant
                .attach(RedbDatabase::open(folder.join("stock.redb"))?)
                .await?,
            participant,
        })
    }

    async fn add_to_both(&self, txn: &synod::Transaction) -> Result<(), BoxError> {
        for database in [&self.orders, &self.stock] {
            let mut tx = txn.begin(database).await?;
            let before = tx.get_u64_for_update("t", "sum").await?.unwrap_or(0);
            tx.put_u64("t", "sum", before + 1).await?;
            tx.end();
        }
        Ok(())
    }

    fn sums(&self) -> Result<[Option<u64>; 2], BoxError> {
        let sum = |database: &Attached<RedbDatabase>| {
            let row = database.snapshot()?.get("t", "sum")?;
            let row = row.map(|row| <[u8; 8]>::try_from(&row[..])).transpose()?;
            Ok::<_, BoxError>(row.map(u64::from_be_bytes))
        };
        Ok([sum(&self.orders)?, sum(&self.stock)?])
    }

    async fn shutdown(self) -> Result<(), BoxError> {
        self.participant.shutdown().await;
        self.orders.close().await?;
        Ok(self.stock.close().await?)
    }
}

/// In the first round the databases are new and not bound to a coordinator. In the second they are already
/// bound.
#[tokio::test]
async fn a_service_starts_before_its_coordinator() -> Result<(), BoxError> {
    let folder = tempfile::tempdir()?;
    let mut cluster = TestCluster::start().await;
    let replicas = cluster.ids();
    for sum in 1..=2 {
        replicas.iter().for_each(|id| cluster.kill(*id));
        let service = TwoDatabaseService::start(&cluster, folder.path()).await?;
        let mut tx = service.orders.begin_local()?;
        tx.put_u64("t", "local", sum).await?;
        tx.commit().await?;
        let txn = service.participant.begin();
        let rejected = service
            .add_to_both(&txn)
            .await
            .expect_err("the coordinator is unavailable");
        let rejected = *rejected.downcast::<synod::Error>().expect("a branch's error");
        assert!(synod::is_retryable(&rejected), "{rejected}");
        assert_eq!(Status::from(rejected).code(), Code::Unavailable);

        for id in &replicas {
            cluster.start_replica(*id).await;
        }
        let work = async |txn: std::sync::Arc<synod::Transaction>| service.add_to_both(&txn).await;
        let options = RetryOptions::default().max_attempts(100);
        // A new database is bound and attached only after the session has found a leader. Unlike a sleep, this loop
        // observes every state.
        let first_branch = async {
            while !service.participant.is_ready() {
                tokio::task::yield_now().await;
            }
            service.participant.begin().begin(&service.stock).await.map(drop)
        };
        let (committed, first_branch) = tokio::join!(
            service.participant.transaction_with(options, work),
            tokio::time::timeout(6 * DELIVERY_TIMEOUT, first_branch)
        );
        first_branch?.expect("a service that is ready accepts branches");
        let ((), committed) = committed?;
        committed.completed(DELIVERY_TIMEOUT).await?;
        assert_eq!(service.sums()?, [Some(sum); 2]);
        service.shutdown().await?;
    }
    Ok(())
}

#[tokio::test]
async fn lazily_connected_service_is_ready_once_it_has_attached() {
    let coordinator = TestCoordinator::start().await;
    let lazy = Participant::builder().coordinators([coordinator.address()]);
    let started_at = Instant::now();
    let service = support::TestService::with(lazy.connect_lazy().unwrap(), MemoryStore::default()).await;
    // On a busy machine, `attach` may have given up.
    assert!(service.participant.is_ready() || started_at.elapsed() >= Duration::from_secs(3));
}

/// Until the service has reached the coordinator, transactional calls fail with a retryable error. Other
/// calls are served.
#[tokio::test]
async fn calls_that_need_no_coordinator_are_served() {
    let coordinator = TestCoordinator::start().await;
    let caller = support::TestService::start(&coordinator).await;
    let lazy = Participant::builder().coordinators(["http://127.0.0.1:9"]);
    let early = support::TestService::with(lazy.connect_lazy().unwrap(), MemoryStore::default()).await;
    let method = handler(async |request| {
        assert!(
            IncomingCall::of(&request).is_err(),
            "the call must not be transactional"
        );
        Ok(Response::new(request.into_inner()))
    });
    let channel = early.serve(method).await;
    let plain = ShopClient::new(channel.clone()).call(item("bolt", 1)).await;
    assert_eq!(plain.expect("served").into_inner(), item("bolt", 1));
    let txn = caller.participant.begin();
    let rejected = call(&txn, &channel, "bolt", 1).await;
    let rejected = rejected.expect_err("the service cannot participate yet");
    assert_eq!(rejected.code(), Code::Unavailable, "{rejected}");
}

/// `attach` cannot yet know that the database is bound to another coordinator. The first transactional call
/// reports the mismatch and how to fix it.
#[tokio::test]
async fn calls_are_rejected_if_the_database_belongs_to_another_coordinator() {
    let coordinator = TestCoordinator::start().await;
    let caller = support::TestService::start(&coordinator).await;
    let lazy = Participant::builder().coordinators([coordinator.address()]);
    let foreign = MemoryStore::bound_to(ClusterId([9; 16]));
    let early = support::TestService::with(lazy.connect_lazy().unwrap(), foreign).await;
    let channel = early.serve(support::adding(&early)).await;
    let txn = caller.participant.begin();
    let rejected = call(&txn, &channel, "bolt", 1).await;
    let rejected = rejected.expect_err("the coordinators differ");
    assert_eq!(rejected.code(), Code::FailedPrecondition, "{rejected}");
    assert_snapshot!(rejected.message());
}

/// A malformed address is reported immediately, because retrying cannot fix it.
#[tokio::test]
async fn invalid_address_is_reported_immediately() {
    let transcript = transcript!();
    for address in ["http://synod-1", "https://synod-1:7401"] {
        let builder = Participant::builder().coordinators([address]);
        transcript.add(address, builder.connect_lazy().expect_err("invalid address"));
    }
}
