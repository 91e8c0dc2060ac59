//! What only PostgreSQL does to a one-phase commit (T15).

use synod::resource::OnePhaseOutcome::{Aborted, Committed, Unknown};
use synod::testing::Coordinator;
use synod::{Error, is_retryable};
use synod_conformance::PrivateServer;
use synod_processes::eventually;

use super::dialect::DEFERRED_UNIQUE_COUNT;
use super::one_phase::{ProxiedShop, sell};
use super::{SERVER, run, text};
use crate::query;

#[tokio::test(flavor = "multi_thread")]
async fn t15_error_at_the_commit_reaches_the_caller() {
    let (shop, coordinator) = (
        ProxiedShop::new(&SERVER).await,
        Coordinator::start().await.unwrap(),
    );
    query(&shop.url, [DEFERRED_UNIQUE_COUNT]).await.unwrap();
    let participant = coordinator.participant().await.unwrap();
    let database = participant.attach(shop.store.clone()).await.unwrap();
    let error = sell(&participant, &database).await.commit().await.unwrap_err();
    assert!(
        matches!(error, Error::Resource { .. }) && !is_retryable(&error),
        "{error}"
    );
    assert_eq!(shop.sold_count().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn t15_one_phase_commit_leaves_nothing_in_its_session() {
    let shop = ProxiedShop::new(&SERVER).await;
    let objects = "CREATE TEMP TABLE items (); DECLARE kept CURSOR WITH HOLD FOR SELECT 1; LISTEN sales; \
                   SET ROLE pg_monitor";
    for _ in 0..3 {
        let mut sale = shop.begin_sale().await;
        assert_eq!(text(&mut sale.tx, "SELECT pg_listening_channels()").await, "");
        run(&mut sale.tx, objects).await.unwrap();
        shop.commit(sale).await.unwrap();
    }
    assert_eq!(shop.sold_count().await, 3);
}

/// A terminated commit is visible although no standby has it, so a failover could still lose it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn t15_resolution_waits_for_the_synchronous_standby() {
    let server = PrivateServer::postgres().unwrap();
    let shop = ProxiedShop::new(&server).await;
    let sale = shop.begin_sale().await;
    let id = sale.id;
    shop.commit(sale).await.unwrap();
    server
        .start_with(&[("synchronous_standby_names", "absent")])
        .unwrap();
    let waiting =
        "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query LIKE '%is_tombstone%'";
    tokio::select! {
        outcome = shop.resolve(id) => panic!("{outcome:?} without a standby"),
        _ = eventually("the resolution waits", async || query(&shop.url, [waiting]).await.ok()?[0].pop()) => {}
    }
    server.start_with(&[]).unwrap();
    assert_eq!(shop.resolve(id).await, Committed);
}

/// It needs a server on which no other test has left a transaction open.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn t15_tombstone_is_pruned_once_its_transaction_has_ended() {
    let server = PrivateServer::postgres().unwrap();
    let shop = ProxiedShop::new(&server).await;
    let sale = shop.begin_sale().await;
    let id = sale.id;
    assert_eq!((shop.resolve(id).await, shop.prune_all().await), (Aborted, 0));
    drop(sale);
    eventually("the tombstone is pruned", async || {
        (shop.prune_all().await == 1).then_some(())
    })
    .await;
    assert_eq!(shop.resolve(id).await, Unknown);
}
