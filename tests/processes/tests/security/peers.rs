//! Processes that pose as a replica, and processes that disagree on whether to use TLS.

use std::time::Duration;

use synod::Participant;
use synod_rigs::certificates::{Certificates, OPERATOR, identity, replica_host, roles_file, tls_dir};
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::eventually;
use synod_rigs::fixture::LogDirectory;
use synod_rigs::process::{ChildProcess, ReservedPort, command};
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

/// L6: replica 5 has a valid certificate and role, and claims the ids of members that its victim's `peers` omits.
#[tokio::test] // Covers L6.
async fn recorded_address_keeps_another_replica_from_claiming_an_id() {
    let directory = LogDirectory::create();
    let root = directory.path();
    Certificates::create(root).issue_replicas(&[1, 2, 3, 4, 5]);
    let mut cluster = Cluster::with_tls("claims", root, &REPLICAS).with_stable_leader();
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    let fifth_port = ReservedPort::take_on(&replica_host(5));
    let fifth = fifth_port.address();
    let start = |id: u32, certificate: u32, data: &str, peers: &[(u32, &str)]| {
        let mut start = command("synod");
        start.args(["start", "--cluster=claims", &format!("--replica={id}")]);
        start.args(peers.iter().map(|(id, address)| format!("--peer={id}={address}")));
        start.arg("--data").arg(root.join(data));
        start
            .arg("--tls-dir")
            .arg(tls_dir(root, &format!("replica/{certificate}")));
        start.arg("--roles").arg(roles_file(root));
        ChildProcess::start(&format!("{data}-on-{certificate}"), start, root)
    };
    let wait_for_rejection = async |process: &ChildProcess, expected_address: &str| {
        let reason = format!("is not valid for the host of the peer address {expected_address}");
        let is_rejected = async || process.log_output().contains(&reason).then_some(());
        eventually(&reason, is_rejected).await;
    };
    let wait_for_fourth = async |cluster: &Cluster, address: &str| {
        eventually(&format!("replica 4 is connected from {address}"), async || {
            let mut peers = cluster.status(follower).await?.peers.into_iter();
            peers.find(|peer| peer.replica == 4 && peer.connected && peer.address == address)
        })
        .await;
    };

    // The impostor connects first, and keeps replica 4 out until the log records that replica's address.
    let follower_address = cluster.address(follower);
    let impostor = start(4, 5, "as-new", &[(follower, &follower_address), (4, &fifth)]);
    wait_for_fourth(&cluster, &fifth).await;
    cluster.expand(&[4]).await;
    let add = ["member", "add", "4", "--reason", "a test"];
    eventually("replica 4 is added", async || {
        cli(&cluster, Some(OPERATOR), &add).await.ok()
    })
    .await;
    let addresses = [1, 2, 3, 4].map(|id| cluster.address(id));
    let (fourth, mut peers) = (
        &*addresses[3],
        Vec::from_iter((1..).zip(addresses.iter().map(|one| &**one))),
    );
    wait_for_rejection(&impostor, fourth).await;
    wait_for_fourth(&cluster, fourth).await;
    impostor.kill().await;

    // The same change has recorded the addresses of the initial members.
    cluster.kill(4).await;
    let without_follower = Vec::from_iter(peers.iter().copied().filter(|(id, _)| *id != follower));
    let replica = start(4, 4, "replica-4", &without_follower);
    let impostor = start(follower, 5, "as-founder", &[(follower, &fifth), (4, fourth)]);
    wait_for_rejection(&impostor, &follower_address).await;
    impostor.kill().await;
    replica.kill().await;

    // Replica 4 moves. Although it is not connected, its id is free only where `peers` has its new address.
    peers[3].1 = &fifth;
    let moved = start(4, 5, "replica-4", &peers);
    wait_for_rejection(&moved, fourth).await;
    cluster.kill(follower).await;
    let _follower = start(follower, follower, &format!("replica-{follower}"), &peers);
    wait_for_fourth(&cluster, &fifth).await;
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
