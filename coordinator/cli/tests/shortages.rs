//! A replica whose trace nobody reads, or whose file descriptors run out.

use crate::cli::{STEP, directory, run};
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use synod_processes::program::Program;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

/// Starts a coordinator of one replica, by way of a shell that first runs `prepare`. Returns its address, too.
async fn start(data: &Path, prepare: &str, trace: &str, stderr: impl Into<Stdio>) -> (Program, String) {
    let mut command = Command::new("sh");
    command
        .args(["-c", &format!("{prepare} exec \"$@\""), "sh"])
        .arg(env!("CARGO_BIN_EXE_synod"))
        .args(["start", "--cluster", "short", "--replica", "1"])
        .args(["--peer", "1=127.0.0.1:1", "--listen", "127.0.0.1:0"])
        .args(["--trace", trace, "--data"])
        .arg(data)
        .stderr(stderr);
    let mut replica = Program::spawn("synod", command);
    let address = replica.line("listening ").await;
    (replica, address)
}

async fn status(address: &str) -> Option<i32> {
    run(&["status", "--endpoints", address]).await.status.code()
}

/// Connects as gRPC clients do, and says no more.
async fn silent_clients(address: &str) -> Vec<TcpStream> {
    let mut clients = Vec::new();
    for _ in 0..100 {
        let mut client = TcpStream::connect(address).await.expect("the kernel takes it");
        // The replica may have closed the connection already.
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.ok();
        clients.push(client);
    }
    clients
}

/// A trace never decides whether a replica starts, works or stops.
#[tokio::test]
async fn a_replica_works_whatever_becomes_of_its_trace() {
    let (sleeping, full_pipe) = std::io::pipe().expect("a pipe");
    let (_, closed_pipe) = std::io::pipe().expect("a pipe");
    let full_disk = File::options()
        .write(true)
        .open("/dev/full")
        .expect("Linux has it");
    for (name, stderr) in [
        ("a full disk", Stdio::from(full_disk)),
        ("a pipe that is closed", closed_pipe.into()),
        ("a pipe that nobody empties", full_pipe.into()),
    ] {
        let data = directory();
        let (replica, address) = start(data.path(), "", "trace", stderr).await;
        sleep(Duration::from_secs(1)).await;
        // Each call is worth some kilobytes of trace.
        for _ in 0..5 {
            assert_eq!(status(&address).await, Some(0), "{name}: it leads");
        }
        assert_eq!(replica.terminate().await, Some(0), "{name}: an orderly end");
    }
    drop(sleeping);
}

/// The limit that a shell sets is the soft one: a replica raises it to the hard one, and has room for all.
#[tokio::test]
async fn a_replica_opens_as_many_files_as_it_may() {
    let (mut trace, stderr) = std::io::pipe().expect("a pipe");
    let data = directory();
    let (replica, address) = start(data.path(), "ulimit -Sn 64;", "warn", stderr).await;
    let clients = silent_clients(&address).await;
    timeout(STEP, async { while status(&address).await != Some(0) {} })
        .await
        .expect("it leads");
    drop(clients);
    assert_eq!(replica.terminate().await, Some(0));
    let mut told = String::new();
    trace.read_to_string(&mut told).expect("text");
    assert!(!told.contains("file descriptors"), "{told}");
}

/// If clients use up all file descriptors, the trace says so once, and peers and later clients still get in.
#[tokio::test]
async fn clients_that_use_up_the_descriptors_are_refused() {
    let (mut trace, stderr) = std::io::pipe().expect("a pipe");
    let data = directory();
    let (replica, address) = start(data.path(), "ulimit -n 64;", "warn", stderr).await;
    let clients = silent_clients(&address).await;
    let mut peer = TcpStream::connect(&address).await.expect("the kernel takes it");
    // The first bytes of a link, and the greeting of another version.
    peer.write_all(b"SYNODLNK\0\0\0\x07\0\x63\0\0\0\0\0")
        .await
        .expect("it reads");
    let answer = timeout(STEP, peer.read_u32()).await.expect("in time");
    assert!(answer.is_ok(), "a peer is heard: {answer:?}");
    drop(clients);
    sleep(Duration::from_millis(500)).await;
    assert_eq!(status(&address).await, Some(0), "it leads");
    assert_eq!(replica.terminate().await, Some(0));
    let mut told = String::new();
    trace.read_to_string(&mut told).expect("text");
    assert_eq!(told.matches("no file descriptors are left").count(), 1, "{told}");
}

/// Connections that send nothing at all once kept every new client waiting, five seconds for each eight, without a word.
#[tokio::test]
async fn connections_that_send_nothing_keep_no_client_out() {
    let (mut trace, stderr) = std::io::pipe().expect("a pipe");
    let data = directory();
    let (replica, address) = start(data.path(), "ulimit -n 64;", "warn", stderr).await;
    let mut mute = Vec::new();
    for _ in 0..100 {
        mute.push(TcpStream::connect(&address).await.expect("the kernel takes it"));
    }
    timeout(STEP, async { while status(&address).await != Some(0) {} })
        .await
        .expect("it answers");
    assert_eq!(replica.terminate().await, Some(0));
    let mut told = String::new();
    trace.read_to_string(&mut told).expect("text");
    assert_eq!(told.matches("have sent nothing").count(), 1, "{told}");
}
