//! Tests of a replica whose log output is blocked, or that runs out of file descriptors.

use crate::cli::{STEP_TIMEOUT, directory, run};
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::process::Stdio;
use synod_rigs::eventually;
use synod_rigs::metrics::get;
use synod_rigs::process::ChildProcess;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::timeout;

/// Starts a single-replica cluster from a shell that first runs `prepare`. Returns the process and its
/// address.
async fn start(data: &Path, prepare: &str, log: &str, stderr: impl Into<Stdio>) -> (ChildProcess, String) {
    let mut command = Command::new("sh");
    command
        .args(["-c", &format!("{prepare} exec \"$@\""), "sh"])
        .arg(env!("CARGO_BIN_EXE_synod"))
        .args(["start", "--cluster", "short", "--replica", "1"])
        .args(["--peer", "1=127.0.0.1:1", "--listen", "127.0.0.1:0"])
        .args(["--log", log, "--data"])
        .arg(data)
        .stderr(stderr);
    let mut replica = ChildProcess::spawn("synod", command);
    let address = replica.line("listening ").await;
    (replica, address)
}

async fn wait_for_leader(address: &str) {
    eventually("the replica responds as the leader", async || {
        run(&["status", "--endpoints", address]).await.status.success()
    })
    .await;
}

/// Opens connections that send the HTTP/2 preface and then stay idle.
async fn silent_clients(address: &str) -> Vec<TcpStream> {
    let mut clients = Vec::new();
    for _ in 0..100 {
        let mut client = TcpStream::connect(address)
            .await
            .expect("the kernel accepts the connection");
        // The replica may have closed the connection already.
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.ok();
        clients.push(client);
    }
    clients
}

/// Log output never affects whether a replica starts, serves or stops.
#[tokio::test]
async fn replica_survives_blocked_or_failing_log_output() {
    let (idle_reader, full_pipe) = std::io::pipe().expect("a pipe");
    let (_, closed_pipe) = std::io::pipe().expect("a pipe");
    let full_disk = File::options()
        .write(true)
        .open("/dev/full")
        .expect("/dev/full exists on Linux");
    for (name, stderr) in [
        ("a full disk", Stdio::from(full_disk)),
        ("a closed pipe", closed_pipe.into()),
        ("a pipe that is never read", full_pipe.into()),
    ] {
        let data = directory();
        let (replica, address) = start(data.path(), "", "trace", stderr).await;
        // Each call produces a few kilobytes of log output.
        for _ in 0..6 {
            wait_for_leader(&address).await;
        }
        assert_eq!(replica.terminate().await, Some(0), "{name}: graceful shutdown");
    }
    drop(idle_reader);
}

/// A replica raises its soft limit on open files to the hard limit, and so accepts all clients.
#[tokio::test]
async fn replica_raises_its_open_file_limit() {
    let (mut log, stderr) = std::io::pipe().expect("a pipe");
    let data = directory();
    let (replica, address) = start(data.path(), "ulimit -Sn 64;", "warn", stderr).await;
    let clients = silent_clients(&address).await;
    wait_for_leader(&address).await;
    drop(clients);
    assert_eq!(replica.terminate().await, Some(0));
    let mut output = String::new();
    log.read_to_string(&mut output).expect("text");
    assert!(!output.contains("file descriptors"), "{output}");
}

/// If clients exhaust the file descriptors, this is logged once, and peers and later clients can still
/// connect.
#[tokio::test]
async fn clients_are_rejected_when_descriptors_run_out() {
    let (mut log, stderr) = std::io::pipe().expect("a pipe");
    let data = directory();
    let (replica, address) = start(data.path(), "ulimit -n 64;", "warn", stderr).await;
    let clients = silent_clients(&address).await;
    let mut peer = TcpStream::connect(&address)
        .await
        .expect("the kernel accepts the connection");
    // The preface of a peer connection, followed by a handshake of another version.
    peer.write_all(b"SYNODLNK\0\0\0\x08\0\x63\0\0\0\0\0\0")
        .await
        .expect("the replica reads the handshake");
    let response = timeout(STEP_TIMEOUT, peer.read_u32()).await.expect("in time");
    assert!(response.is_ok(), "a peer gets a response: {response:?}");
    drop(clients);
    wait_for_leader(&address).await;
    assert_eq!(replica.terminate().await, Some(0));
    let mut output = String::new();
    log.read_to_string(&mut output).expect("text");
    assert_eq!(output.matches("out of file descriptors").count(), 1, "{output}");
}

/// Regression test: connections that sent nothing silently delayed every new client, by 5 s for every eight
/// of them.
#[tokio::test]
async fn idle_connections_do_not_block_clients() {
    let (mut log, stderr) = std::io::pipe().expect("a pipe");
    let data = directory();
    let (replica, address) = start(data.path(), "ulimit -n 64;", "warn", stderr).await;
    let mut idle = Vec::new();
    for _ in 0..100 {
        idle.push(
            TcpStream::connect(&address)
                .await
                .expect("the kernel accepts the connection"),
        );
    }
    wait_for_leader(&address).await;
    assert_eq!(replica.terminate().await, Some(0));
    let mut output = String::new();
    log.read_to_string(&mut output).expect("text");
    assert_eq!(
        output.matches("have not completed a handshake").count(),
        1,
        "{output}"
    );
}

/// Idle connections to the metrics port take no descriptors from clients, do not lock out a probe, and are closed.
#[tokio::test]
async fn idle_connections_to_the_metrics_port_are_bounded() {
    let (mut log, stderr) = std::io::pipe().expect("a pipe");
    let data = directory();
    let prepare = "ulimit -n 128; export SYNOD_METRICS_LISTEN=127.0.0.1:0;";
    let (mut replica, address) = start(data.path(), prepare, "warn", stderr).await;
    let metrics = replica.line("metrics ").await;
    let mut idle = Vec::new();
    for _ in 0..130 {
        idle.push(
            TcpStream::connect(&metrics)
                .await
                .expect("the kernel accepts the connection"),
        );
    }
    wait_for_leader(&address).await;
    eventually("the probe succeeds", async || {
        get(&metrics, "/readyz").await.filter(|(code, _)| *code == 200)
    })
    .await;
    for mut connection in idle {
        let read = timeout(STEP_TIMEOUT, connection.read_u8())
            .await
            .expect("closed in time");
        assert!(read.is_err(), "{read:?}");
    }
    assert_eq!(replica.terminate().await, Some(0));
    let mut output = String::new();
    log.read_to_string(&mut output).expect("text");
    assert_eq!(output, "");
}
