//! How `synod` finds the leader, and results that must be neither silent nor misleading.

use std::process::Output;

use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::eventually;
use synod_rigs::process::{command, run};
use synod_snapshots::{assert_snapshot, transcript, without_numbers};

const AUDIT: [&str; 4] = ["--author", "ann", "--reason", "a test"];

async fn synod(arguments: &[&str]) -> Output {
    let mut synod = command("synod");
    synod.args(arguments);
    run(synod).await
}

#[track_caller]
fn assert_succeeds(output: &Output) {
    assert_eq!(output.status.code(), Some(0), "{output:?}");
}

/// A command that waited for the follower would use up its timeout.
#[tokio::test]
async fn paused_follower_first_in_endpoints_is_skipped() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("paused", directory.path()).await;
    let follower = cluster.leader().await % 3 + 1;
    cluster.pause(follower);
    let others = REPLICAS.into_iter().filter(|id| *id != follower);
    let addresses: Vec<_> = [follower]
        .into_iter()
        .chain(others)
        .map(|id| cluster.address(id))
        .collect();
    let addresses = addresses.join(",");
    let flags = ["--endpoints", &addresses];
    let (backup, follower) = (directory.path().join("backup"), follower.to_string());
    for (subcommand, rest) in [
        (&["txn", "list"][..], &[][..]),
        (&["lock", "job"], &["--", "true"]),
        (&["backup", "--to", backup.to_str().unwrap()], &[]),
        (&["member", "remove", &follower], &AUDIT),
    ] {
        assert_succeeds(&synod(&[subcommand, &flags, rest].concat()).await);
    }
}

/// The followers still name the paused leader when the command starts.
#[tokio::test]
async fn paused_leader_is_replaced_during_a_command() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("paused", directory.path()).await;
    let leader = cluster.leader().await;
    cluster.pause(leader);
    let addresses = format!("{},{}", cluster.address(leader), cluster.address(leader % 3 + 1));
    let list = ["txn", "list", "--endpoints", &addresses];
    assert_succeeds(&synod(&list).await);
}

/// As through a port-forward, clients cannot reach replica 1 at its advertised address. It dials its peers itself.
#[tokio::test]
async fn redirects_are_followed_without_the_advertised_address() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new("forwarded", directory.path());
    cluster.advertise(1, "127.0.0.1:1");
    cluster.start_all().await;
    let lead = |id| [&["member", "lead", id][..], &AUDIT].concat();
    // A replica that is still catching up rejects the transfer.
    let transfer = async |id| (cluster.cli(&lead(id)).await.0 == Some(0)).then_some(());
    eventually("replica 2 leads", async || transfer("2").await).await;
    let only_leader = cluster.address(2);
    for (id, reason) in [("1", "this client cannot reach"), ("4", "is not a member")] {
        eventually(reason, async || {
            let mut synod = command("synod");
            synod.args(lead(id)).env("SYNOD_ENDPOINTS", &only_leader);
            synod.env("SYNOD_TIMEOUT_MS", "1000");
            let stderr = run(synod).await.stderr;
            String::from_utf8_lossy(&stderr).contains(reason)
        })
        .await;
    }
    eventually("replica 1 leads", async || transfer("1").await).await;
    let addresses = [3, 2, 1].map(|id| cluster.address(id)).join(",");
    for line in ["txn list", "lock job -- true", "value set a b"] {
        let mut synod = command("synod");
        synod.args(line.split(' ')).env("SYNOD_ENDPOINTS", &addresses);
        assert_succeeds(&run(synod).await);
    }
}

#[tokio::test]
async fn connection_flags_come_from_the_environment() {
    let transcript = transcript!();
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("environment", directory.path()).await;
    let follower = cluster.address(cluster.leader().await % 3 + 1);
    let with = async |name: &str, value: &str, arguments: &[&str]| {
        let mut synod = command("synod");
        synod.env(name, value).args(arguments);
        run(synod).await
    };
    for arguments in [
        &["member", "list"][..],
        &["lock", "list"],
        &["lock", "job", "--", "true"],
    ] {
        assert_succeeds(&with("SYNOD_ENDPOINTS", &follower, arguments).await);
    }
    let flag_wins = ["txn", "list", "--endpoints", &follower];
    assert_succeeds(&with("SYNOD_ENDPOINTS", "127.0.0.1:1", &flag_wins).await);
    let invalid = with("SYNOD_TIMEOUT_MS", "soon", &flag_wins).await;
    transcript.command("SYNOD_TIMEOUT_MS=soon synod txn list", &invalid, 2);
    let outbox = with("SYNOD_SERVICE", &follower, &["outbox", "status"]).await;
    transcript.command("SYNOD_SERVICE=REPLICA synod outbox status", &outbox, 1);
}

#[tokio::test]
async fn status_at_a_follower_explains_its_exit_code() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("status", directory.path()).await;
    let follower = cluster.address(cluster.leader().await % 3 + 1);
    let status = synod(&["status", "--endpoints", &follower]).await;
    let text = String::from_utf8_lossy(&status.stderr);
    assert_eq!(status.status.code(), Some(1), "{text}");
    assert_snapshot!(without_numbers(text));
}

#[tokio::test]
async fn new_replica_logs_how_to_add_it() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("growing", directory.path()).await;
    cluster.leader().await;
    cluster.expand(&[4]).await;
    let log = eventually("the new replica logs advice", async || {
        Some(cluster.log_output(4)).filter(|log| log.contains("synod member"))
    })
    .await;
    assert!(log.contains("synod member add 4"), "{log}");
    assert!(!log.contains("ERROR") && !log.contains("readmit"), "{log}");
}

#[tokio::test]
async fn endless_value_is_rejected_at_its_limit() {
    let mut set = synod_rigs::process::command("synod");
    set.args(["value", "set", "limit", "-", "--endpoints", "127.0.0.1:9"]);
    let output = set
        .stdin(std::fs::File::open("/dev/zero").unwrap())
        .output()
        .await
        .unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.contains("stdin has more than 65536 bytes"), "{error}");
}
