//! Connections that never finish their handshake.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustls::ClientConnection;
use synod_coordinator::connection_limit::raise_limit;
use synod_processes::certificates::{OPERATOR, tls_dir};
use synod_processes::eventually;
use tokio::io::{self, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::{PEER_LOST, client, replica_log_counts, start_fixture};

const CONNECTION_COUNT: usize = 2_000;

/// The replica keeps at most 1,024 handshakes, each with a file descriptor and a few buffers.
const MAX_DESCRIPTORS: usize = 1_200;
const MAX_MEMORY_GROWTH_KIB: u64 = 64 << 10;

/// Half of the connections stay silent, and half stop after a ClientHello, which makes the leader sign. Each is
/// reopened as soon as the leader closes it.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn clients_and_peers_are_served_beside_2000_stalled_handshakes() {
    raise_limit();
    let mut fixture = start_fixture("stalled").await;
    fixture.committed("before").await;
    fixture.stop_services().await;
    let leader = fixture.cluster.leader().await;
    let process = fixture.cluster.process_id(leader);
    let memory_before_kib = peak_memory_kib(process);
    let losses_before = replica_log_counts(&fixture.cluster, PEER_LOST);

    let config = client::config(&tls_dir(fixture.path(), OPERATOR), false);
    let mut hello = Vec::new();
    let connection = ClientConnection::new(config, "replica".try_into().unwrap());
    connection.unwrap().write_tls(&mut hello).unwrap();
    let closed_count = Arc::new(AtomicUsize::new(0));
    let mut attackers = JoinSet::new();
    for index in 0..CONNECTION_COUNT {
        let first_bytes = if index % 2 == 0 { hello.clone() } else { Vec::new() };
        attackers.spawn(stall(
            fixture.cluster.address(leader),
            first_bytes,
            closed_count.clone(),
        ));
    }
    let wait_for_closes = async |count| {
        let what = "the leader closes stalled connections";
        eventually(what, async || {
            (closed_count.load(Ordering::Relaxed) >= count).then_some(())
        })
        .await;
    };
    wait_for_closes(CONNECTION_COUNT).await;

    tokio::join!(fixture.source.start(), fixture.destination.start());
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
    assert_eq!(replica_log_counts(&fixture.cluster, PEER_LOST), losses_before);
    assert!(
        attackers.try_join_next().is_none(),
        "every attacker is still running"
    );
}

async fn stall(address: String, first_bytes: Vec<u8>, closed_count: Arc<AtomicUsize>) {
    loop {
        let mut socket = TcpStream::connect(&address).await.unwrap();
        // The leader may reset the connection at any time.
        let _ = socket.write_all(&first_bytes).await;
        let _ = io::copy(&mut socket, &mut io::sink()).await;
        closed_count.fetch_add(1, Ordering::Relaxed);
    }
}

fn peak_memory_kib(process: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    peak.unwrap().trim_end_matches("kB").trim().parse().unwrap()
}
