//! Failover with real sockets (L12). Where the election timeout is 2 s, only a refused connection can cause a quick election.

use std::sync::Once;
use std::time::{Duration, Instant};

use synod::grpc::LeaderClient;
use synod_proto::v1;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::process::{Signal, send_signal};
use synod_rigs::proxy::Proxy;
use synod_rigs::{STEP_TIMEOUT, assert_fastest_run_within, eventually};

#[tokio::test] // Covers L12.
async fn killed_leader_is_replaced_before_the_election_timeout() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new("killed", directory.path()).with_stable_leader();
    cluster.start_all().await;
    let participant = cluster.participant().await;
    assert_fastest_run_within(Duration::from_secs(1), async || {
        cluster.wait_until_connected().await;
        let leader = cluster.leader().await;
        let killed_at = Instant::now();
        cluster.kill(leader).await;
        participant.values().set("name", "value").await.unwrap();
        let stall = killed_at.elapsed();
        cluster.start_replica(leader).await;
        stall
    })
    .await;
}

#[tokio::test] // Covers L12.
async fn leader_keeps_its_office_when_proxies_reset_its_connections() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new("reset", directory.path()).with_stable_leader();
    let mut proxies = Vec::new();
    for id in REPLICAS {
        let proxy = proxies.push_mut(Proxy::to(&cluster.address(id)).await);
        cluster.advertise(id, &proxy.address);
    }
    cluster.start_all().await;
    cluster.wait_until_connected().await;
    let leader = cluster.leader().await;
    let ballot = cluster.status(leader).await.unwrap().ballot;
    let connection_count = || proxies.iter().map(Proxy::connection_count).sum::<usize>();
    for _ in 0..3 {
        let before = connection_count();
        proxies.iter().for_each(Proxy::cut);
        // Both ends of the three connections check the other's address, and one dials again.
        eventually("the replicas connect again", async || {
            connection_count() >= before + 9
        })
        .await;
        cluster.wait_until_connected().await;
    }
    assert_eq!(cluster.leader().await, leader);
    assert_eq!(cluster.status(leader).await.unwrap().ballot, ballot);
}

/// The connection's keep-alive would take 5 s.
#[tokio::test] // Covers L12.
async fn call_moves_from_a_paused_leader_to_its_successor() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("paused", directory.path()).await;
    let client = LeaderClient::new(REPLICAS.map(|id| cluster.address(id)), STEP_TIMEOUT);
    assert_fastest_run_within(Duration::from_secs(3), async || {
        let (leader, first_call) = (cluster.leader().await, Once::new());
        let began_at = Instant::now();
        let calling = client.call(async |channel| {
            first_call.call_once(|| send_signal(cluster.process_id(leader), Signal::STOP));
            CoordinatorClient::new(channel).status(v1::StatusRequest {}).await
        });
        assert_ne!(calling.await.unwrap().into_inner().replica, leader);
        send_signal(cluster.process_id(leader), Signal::CONT);
        began_at.elapsed()
    })
    .await;
}
