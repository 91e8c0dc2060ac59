//! Processes that pose as a replica, and processes that disagree on whether to use TLS.

use std::time::Duration;

use synod::Participant;
use synod_processes::certificates::{Certificates, OPERATOR, identity, replica_host, tls_dir};
use synod_processes::cluster::{Cluster, REPLICAS};
use synod_processes::eventually;
use synod_processes::fixture::LogDirectory;
use synod_processes::process::{ChildProcess, ReservedPort, command};
use synod_tls::Tls;
use tokio::process::Command;

use super::{assert_contains, cli};

/// What a client without TLS is told by a replica with TLS, and the reverse.
const TLS_REQUIRED: &str = "requires TLS";
const TLS_MISSING: &str = "does not use TLS";

/// Each impostor has replica 3's data directory and port, and a certificate of the cluster's CA.
#[tokio::test]
async fn only_a_certificate_for_its_host_and_role_admits_a_replica() {
    let directory = LogDirectory::create();
    let certificates = Certificates::create(directory.path());
    certificates.issue_replicas(&REPLICAS);
    certificates.issue("service/orders", &[replica_host(3)]);
    certificates.issue("replica/other", &[replica_host(2)]);
    let mut cluster = Cluster::with_tls("impostors", directory.path(), &REPLICAS);
    cluster.start_all().await;
    cluster.leader().await;
    cluster.kill(3).await;

    // An impostor's own roles file does not get in its way.
    let roles = directory.path().join("impostor.toml");
    std::fs::write(&roles, "replica = ['spiffe://test/*']").unwrap();
    // The second announces an address that its certificate does cover.
    let other_port = ReservedPort::take_on(&replica_host(2));
    for (name, announced) in [
        ("service/orders", cluster.address(3)),
        ("replica/other", other_port.address()),
    ] {
        let mut start = third_replica(&cluster, &announced);
        start.arg("--tls-dir").arg(tls_dir(directory.path(), name));
        start.arg("--roles").arg(&roles);
        let mut impostor = ChildProcess::start("impostor", start, directory.path());
        impostor.line("listening").await;
        for id in [1, 2] {
            let is_denial = |line: &str| line.contains("denied") && line.contains(&identity(name));
            let is_denied = async || cluster.log_output(id).lines().any(is_denial).then_some(());
            eventually(&format!("replica {id} denies {name}"), is_denied).await;
        }
        assert_eq!(cluster.cli(&["value", "set", "tried", name]).await.0, Some(0));
        for id in [1, 2] {
            let status = eventually("a status", async || cluster.status(id).await).await;
            let peer = status.peers.into_iter().find(|peer| peer.replica == 3).unwrap();
            assert_eq!(
                (peer.connected, peer.address),
                (false, cluster.address(3)),
                "{name}"
            );
        }
        assert!(!impostor.log_output().contains("connected to a peer"), "{name}");
        impostor.kill().await;
    }
    cluster.start_replica(3).await;
    cluster.leader().await;

    // The others do not list a new replica, and check its certificate against the address that it advertises.
    certificates.issue_replicas(&[4]);
    cluster.expand(&[4]).await;
    let replace = ["member", "replace", "3", "4", "--reason", "a test"];
    eventually("replica 4 replaces replica 3", async || {
        cli(&cluster, Some(OPERATOR), &replace).await.ok()
    })
    .await;
    // Until a follower learns of the removal, it needs three of the four previous voters for an election (L6).
    for id in [2, 4] {
        let has_learned = async || {
            let members = cluster.status(id).await?.members;
            let voters = members.iter().filter(|member| member.role == "voter");
            voters.map(|member| member.replica).eq([1, 2, 4]).then_some(())
        };
        eventually("the followers know the new membership", has_learned).await;
    }
    cluster.kill(3).await;
    cluster.kill(1).await;
    let write = async || {
        cli(&cluster, Some(OPERATOR), &["value", "set", "tried", "4"])
            .await
            .ok()
    };
    eventually("replicas 2 and 4 are a majority", write).await;
}

/// Replicas 1 and 2 use TLS, and replica 3 does not.
#[tokio::test]
async fn tls_on_only_one_side_is_reported_as_such() {
    let directory = LogDirectory::create();
    let certificates = Certificates::create(directory.path());
    certificates.issue_replicas(&REPLICAS);
    let tls = Tls::from_dir(certificates.issue("service/orders", &[])).unwrap();
    let mut cluster = Cluster::with_tls("mixed", directory.path(), &REPLICAS);
    cluster.start_replica(1).await;
    cluster.start_replica(2).await;
    cluster
        .start_with(3, third_replica(&cluster, &cluster.address(3)))
        .await;
    let wait_for_log = async |id, message| {
        let is_cause = |line: &str| line.contains("cannot connect to a peer") && line.contains(message);
        let is_logged = async || cluster.log_output(id).lines().any(is_cause).then_some(());
        eventually(&format!("replica {id} logs `{message}`"), is_logged).await;
    };
    wait_for_log(3, TLS_REQUIRED).await;
    wait_for_log(1, TLS_MISSING).await;

    let check = async |id, certificate: Option<&str>, message| {
        let address = cluster.address(id);
        for subcommand in [&["status"][..], &["txn", "list"]] {
            let arguments = [subcommand, &["--endpoints", &address, "--timeout-ms", "3000"]].concat();
            assert_contains(
                &cli(&cluster, certificate, &arguments).await.unwrap_err(),
                message,
            );
        }
        let builder = Participant::builder().coordinators([address]);
        let builder = certificate
            .iter()
            .fold(builder, |builder, _| builder.tls(tls.clone()));
        let error = builder
            .connect_timeout(Duration::from_secs(3))
            .connect()
            .await
            .unwrap_err();
        assert_contains(&error.to_string(), message);
    };
    tokio::join!(
        check(1, None, TLS_REQUIRED),
        check(3, Some(OPERATOR), TLS_MISSING)
    );
}

/// Returns a command that starts replica 3 on its usual port and data directory, without TLS.
fn third_replica(cluster: &Cluster, announced: &str) -> Command {
    let mut start = command("synod");
    start.args([
        "start",
        "--cluster",
        cluster.name(),
        "--replica",
        "3",
        "--listen",
        &cluster.address(3),
    ]);
    for (id, address) in [
        (1, &*cluster.address(1)),
        (2, &cluster.address(2)),
        (3, announced),
    ] {
        start.arg(format!("--peer={id}={address}"));
    }
    start.arg("--data").arg(cluster.data(3));
    start
}
