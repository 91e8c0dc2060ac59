//! Connections that never finish their handshake.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use rustls::ClientConnection;
use synod_coordinator::connection_limit::raise_limit;
use synod_rigs::certificates::{Certificates, OPERATOR, tls_dir};
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::eventually;
use synod_rigs::fixture::{BankFixture, LogDirectory};
use tokio::io::{self, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{PEER_LOST, client, issue_all, replica_log_counts};

const CONNECTION_COUNT: usize = 2_000;

/// Another host than that of the services. A replica cannot tell the connections of one host apart.
const ATTACKER: &str = "127.0.0.200:0";

/// The replica keeps at most 1,024 handshakes, each with a file descriptor and a few buffers.
const MAX_DESCRIPTORS: usize = 1_200;
const MAX_MEMORY_GROWTH_KIB: u64 = 64 << 10;

#[derive(Default)]
struct Attack {
    closed_count: AtomicUsize,
    is_slow: AtomicBool,
}

/// Half of the connections stay silent, and half stop after a ClientHello, which makes the leader sign. At first
/// each is reopened as soon as the leader closes it, and peers and sessions must not notice. New clients connect once
/// that takes a few seconds; before, their wait in the listen backlog would depend on the machine's speed.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "quiet"]
async fn clients_and_peers_are_served_beside_2000_stalled_handshakes() {
    raise_limit();
    let directory = LogDirectory::create();
    issue_all(&Certificates::create(directory.path()));
    // After an election, the sessions would be at a replica that is not under attack.
    let cluster = Cluster::with_tls("stalled", directory.path(), &REPLICAS).with_stable_leader();
    let mut fixture = BankFixture::on(cluster, directory).await;
    fixture.start_services_with_tls().await;
    fixture.committed("before").await;
    // Two replicas that dial each other at startup drop one of the connections.
    fixture.cluster.wait_until_connected().await;
    let leader = fixture.cluster.leader().await;
    let process = fixture.cluster.process_id(leader);
    let memory_before_kib = peak_memory_kib(process);
    let losses_before = replica_log_counts(&fixture.cluster, PEER_LOST);

    let config = client::config(&tls_dir(fixture.path(), OPERATOR), false);
    let mut hello = Vec::new();
    let connection = ClientConnection::new(config, "replica".try_into().unwrap());
    connection.unwrap().write_tls(&mut hello).unwrap();
    let attack = Arc::new(Attack::default());
    let mut attackers = JoinSet::new();
    for index in 0..CONNECTION_COUNT {
        let first_bytes = if index % 2 == 0 { hello.clone() } else { Vec::new() };
        attackers.spawn(attack.clone().stall(fixture.cluster.address(leader), first_bytes));
    }
    let wait_for_closes = async |count| {
        let what = "the leader closes stalled connections";
        eventually(what, async || {
            attack.closed_count.load(Ordering::Relaxed) >= count
        })
        .await;
    };
    wait_for_closes(CONNECTION_COUNT).await;

    fixture.committed("during").await;
    wait_for_closes(3 * CONNECTION_COUNT).await;
    let descriptor_count = fs::read_dir(format!("/proc/{process}/fd")).unwrap().count();
    assert!(
        descriptor_count <= MAX_DESCRIPTORS,
        "{descriptor_count} open files"
    );
    let growth_kib = peak_memory_kib(process) - memory_before_kib;
    assert!(
        growth_kib <= MAX_MEMORY_GROWTH_KIB,
        "memory grew by {growth_kib} KiB"
    );

    fixture.stop_services().await;
    attack.is_slow.store(true, Ordering::Relaxed);
    tokio::join!(fixture.source.start(), fixture.destination.start());
    fixture.committed("reconnected").await;
    assert_eq!(fixture.cluster.leader().await, leader);
    assert_eq!(replica_log_counts(&fixture.cluster, PEER_LOST), losses_before);
    assert!(
        attackers.try_join_next().is_none(),
        "every attacker is still running"
    );
}

impl Attack {
    async fn stall(self: Arc<Self>, address: String, first_bytes: Vec<u8>) {
        loop {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(ATTACKER.parse().unwrap()).unwrap();
            let mut socket = socket.connect(address.parse().unwrap()).await.unwrap();
            // The leader may reset the connection at any time.
            let _ = socket.write_all(&first_bytes).await;
            let _ = io::copy(&mut socket, &mut io::sink()).await;
            self.closed_count.fetch_add(1, Ordering::Relaxed);
            if self.is_slow.load(Ordering::Relaxed) {
                sleep(Duration::from_millis(rand::random_range(1_000..8_000))).await;
            }
        }
    }
}

fn peak_memory_kib(process: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    peak.unwrap().trim_end_matches("kB").trim().parse().unwrap()
}
