//! Services that start while their coordinator is away.

use std::path::Path;

use crate::open_branches::coordinator::Cluster;
use crate::support::coordinator::TestCoordinator;
use crate::support::shop::{ShopClient, handler, item};
use crate::support::store::MemoryStore;
use crate::support::{self, DELIVERY, call};
use synod::stores::redb::RedbResource;
use synod::{BoxError, Joined, Lineage, Participant, Resource, RetryOptions};
use tonic::{Code, Response, Status};

/// A process with two databases.
struct Service {
    participant: Participant,
    orders: Resource<RedbResource>,
    stock: Resource<RedbResource>,
}

impl Service {
    async fn start(cluster: &Cluster, folder: &Path) -> Result<Self, BoxError> {
        let addresses = cluster.peers.values().map(|address| format!("http://{address}"));
        let participant = Participant::builder().coordinators(addresses).connect_lazy()?;
        Ok(Self {
            orders: participant
                .attach(RedbResource::open(folder.join("orders.redb"))?)
                .await?,
            stock: participant
                .attach(RedbResource::open(folder.join("stock.redb"))?)
                .await?,
            participant,
        })
    }

    async fn add_to_both(&self, txn: &synod::Transaction) -> Result<(), BoxError> {
        for database in [&self.orders, &self.stock] {
            txn.branch(database, async |mut tx| {
                let before = tx.get_u64_for_update("t", "sum").await?.unwrap_or(0);
                Ok(tx.put_u64("t", "sum", before + 1).await?)
            })
            .await?;
        }
        Ok(())
    }

    fn sums(&self) -> Result<[Option<u64>; 2], BoxError> {
        let sum = |database: &Resource<RedbResource>| {
            let row = database.manager().snapshot()?.get("t", "sum")?;
            let row = row.map(|row| <[u8; 8]>::try_from(&row[..])).transpose()?;
            Ok::<_, BoxError>(row.map(u64::from_be_bytes))
        };
        Ok([sum(&self.orders)?, sum(&self.stock)?])
    }

    async fn end(self) -> Result<(), BoxError> {
        self.participant.shutdown().await;
        self.orders.manager().close().await?;
        Ok(self.stock.manager().close().await?)
    }
}

/// The first time the databases are new and belong to no coordinator yet. The second time they know theirs.
#[tokio::test]
async fn a_service_starts_before_its_coordinator() -> Result<(), BoxError> {
    let folder = tempfile::tempdir()?;
    let mut cluster = Cluster::start().await;
    let replicas = cluster.ids();
    for sum in 1..=2 {
        replicas.iter().for_each(|id| cluster.kill(*id));
        let service = Service::start(&cluster, folder.path()).await?;
        let mut tx = service.orders.manager().begin_local()?;
        tx.put_u64("t", "local", sum).await?;
        tx.commit().await?;
        let txn = service.participant.begin();
        let refused = service.add_to_both(&txn).await.expect_err("nobody could commit");
        let refused = *refused
            .downcast::<synod::BranchError>()
            .expect("a branch's error");
        assert!(refused.failure.is_retryable(), "{refused}");
        assert_eq!(Status::from(refused).code(), Code::Unavailable);

        for id in &replicas {
            cluster.start_replica(*id).await;
        }
        let work = async |txn: std::sync::Arc<synod::Transaction>| service.add_to_both(&txn).await;
        let options = RetryOptions::default().attempt_count_max(100);
        let ((), committed) = synod::retry(&service.participant, options, work).await?;
        committed.delivered(DELIVERY).await?;
        assert_eq!(service.sums()?, [Some(sum); 2]);
        service.end().await?;
    }
    Ok(())
}

/// A call under a transaction is refused until the coordinator was met, so that its caller tries again; any other call is served.
#[tokio::test]
async fn calls_that_need_no_coordinator_are_served() {
    let coordinator = TestCoordinator::start().await;
    let caller = support::Service::start(&coordinator).await;
    let lazy = Participant::builder().coordinators(["http://127.0.0.1:9"]);
    let early = support::Service::with(lazy.connect_lazy().unwrap(), MemoryStore::default()).await;
    let method = handler(async |request| {
        assert!(
            Joined::of(&request).is_err(),
            "it would be a call under a transaction"
        );
        Ok(Response::new(request.into_inner()))
    });
    let channel = early.serve(method).await;
    let plain = ShopClient::new(channel.clone()).call(item("bolt", 1)).await;
    assert_eq!(plain.expect("served").into_inner(), item("bolt", 1));
    let txn = caller.participant.begin();
    let refused = call(&txn, &channel, "bolt", 1).await;
    let refused = refused.expect_err("it cannot take part");
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
}

/// `attach` cannot know yet that the database belongs to another coordinator. The first call under a transaction tells, and how to mend it.
#[tokio::test]
async fn calls_are_refused_if_the_database_belongs_to_another_coordinator() {
    let coordinator = TestCoordinator::start().await;
    let caller = support::Service::start(&coordinator).await;
    let lazy = Participant::builder().coordinators([coordinator.address()]);
    let foreign = MemoryStore::bound_to(Lineage([9; 16]));
    let early = support::Service::with(lazy.connect_lazy().unwrap(), foreign).await;
    let channel = early.serve(support::adding(&early)).await;
    let txn = caller.participant.begin();
    let refused = call(&txn, &channel, "bolt", 1).await;
    let refused = refused.expect_err("no common coordinator");
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    assert!(refused.message().contains("`synod-rebind`"), "{refused}");
}

/// Mistakes in an address are told at once: waiting does not mend them.
#[tokio::test]
async fn a_wrong_address_is_told_at_once() {
    for (address, says) in [("http://synod-1", "HOST:PORT"), ("https://synod-1:7401", "TLS")] {
        let builder = Participant::builder().coordinators([address]);
        let refused = builder.connect_lazy().expect_err("no address").to_string();
        assert!(refused.contains(says) && refused.contains(address), "{refused}");
    }
}
