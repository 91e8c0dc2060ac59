//! Starts clusters from the files in `coordinator/deploy`, without a container engine or systemd.

mod deployment;
mod manifests;
mod network;

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use synod_conformance::PrivateServer;
use synod_integration::nginx_server;
use synod_rigs::eventually;
use synod_rigs::load::{TransferLoad, assert_none_lost};
use synod_rigs::process::{ReservedPort, Signal};
use tokio::time::{Instant, sleep};

use deployment::{Deployment, ORDINALS, PORT};
use manifests::Probe;

/// The duration of a lookup that is slower than every connect timeout.
const SLOW_LOOKUP_S: u32 = 3;

/// Longer than the time after which `/livez` reports a stuck replica.
const OUTAGE: Duration = Duration::from_secs(35);

/// Number of commits that show that the cluster works.
const COMMIT_COUNT: usize = 10;

#[tokio::test]
async fn pods_start_while_their_names_resolve_late_and_slowly() {
    let mut pods = Deployment::of(manifests::kubernetes).await;
    for ordinal in ORDINALS {
        pods.start(ordinal).await;
    }
    pods.wait_for_log("failed to lookup address").await;
    for ordinal in ORDINALS {
        assert!(pods.passes(ordinal, Probe::Liveness).await);
        assert!(!pods.passes(ordinal, Probe::Readiness).await);
    }

    for ordinal in ORDINALS {
        pods.publish(ordinal, SLOW_LOOKUP_S);
    }
    pods.wait_until_ready(&ORDINALS).await;
    pods.wait_until_healthy_from_outside().await;
    assert!(pods.cli(&pods.endpoints(), "member list").await.is_some());
    assert_commits(&pods).await;
}

#[tokio::test]
async fn lookup_that_never_ends_delays_no_exit() {
    let mut pods = Deployment::of(manifests::kubernetes).await;
    for spec in &pods.specs {
        pods.network.publish(&spec.host, Ipv4Addr::LOCALHOST, 3_600);
    }
    pods.start(0).await;
    pods.wait_for_log("no response within").await;
    assert_eq!(pods.cli(&pods.endpoints(), "status").await, None);
    assert_eq!(pods.take(0).terminate().await, Some(0));
}

#[tokio::test]
async fn survivor_of_a_lost_quorum_is_live_but_not_ready() {
    let mut pods = Deployment::of(manifests::kubernetes).await;
    pods.start_and_publish_all().await;
    let survivor = pods.wait_until_healthy(&pods.endpoints()).await;
    // The probes read a periodic snapshot. One from before the election would pass for the loss of the quorum.
    pods.wait_until_ready(&[survivor]).await;
    for ordinal in ORDINALS.into_iter().filter(|ordinal| *ordinal != survivor) {
        pods.take(ordinal).kill().await;
    }
    eventually("the survivor is not ready", async || {
        !pods.passes(survivor, Probe::Readiness).await
    })
    .await;
    let end = Instant::now() + OUTAGE;
    while Instant::now() < end {
        assert!(pods.passes(survivor, Probe::Liveness).await);
        assert!(!pods.passes(survivor, Probe::Readiness).await);
        sleep(Duration::from_secs(1)).await;
    }

    // The README's procedure for a fix while no pod is ready: all pods are replaced at once.
    assert_eq!(pods.take(survivor).terminate().await, Some(0));
    pods.start_and_publish_all().await;
    pods.wait_until_ready(&ORDINALS).await;
    assert_commits(&pods).await;
}

#[tokio::test]
async fn sidecar_logs_in_with_a_rotated_secret_without_a_restart() {
    let mut pods = Deployment::of(manifests::kubernetes).await;
    pods.start_and_publish_all().await;
    let server = PrivateServer::postgres().unwrap();
    server.sql("CREATE USER orders PASSWORD 'first'", None).unwrap();
    server.sql("CREATE DATABASE orders OWNER orders", None).unwrap();
    server.require_passwords().unwrap();
    let url = |password| format!("postgres://orders:{password}@{}/orders", server.address());

    let directory = pods.directory.path().to_owned();
    fs::write(directory.join("url"), url("first")).unwrap();
    let secrets = [
        ("orders-database", directory.join("url")),
        ("orders-tls", directory.join("certs/service/orders")),
    ];
    let mut spec = manifests::agent(&directory, &secrets.into());
    // The default is on a volume, but only the paths in variables are replaced.
    spec.environment
        .insert("SYNOD_LISTEN".to_owned(), "/run/synod/agent.sock".to_owned());
    let address = pods.network.allocate();
    let mut agent = pods.spawn(&spec, address);
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let is_ready = async || {
        let response = client.get(manifests::agent_readiness_url(address)).send().await;
        response.ok()?.error_for_status().ok()
    };
    eventually("the agent is ready", &is_ready).await;

    server.sql("ALTER USER orders PASSWORD 'second'", None).unwrap();
    manifests::update_secret(&spec.mounts["/etc/synod/database"], "url", &url("second"));
    server.start().unwrap();
    eventually("the agent logs in with the new password", async || {
        let sessions = server.sql(
            "SELECT pid FROM pg_stat_activity WHERE usename = 'orders' AND state = 'idle'",
            None,
        );
        (!sessions.unwrap().trim().is_empty()).then_some(())
    })
    .await;
    eventually("the agent is ready again", &is_ready).await;
    assert!(!agent.has_exited());
}

#[tokio::test] // Covers J1.
async fn pods_change_their_addresses_under_load_and_nothing_aborts() {
    let mut pods = Deployment::of(manifests::kubernetes).await;
    pods.start_and_publish_all().await;
    let leader = pods.wait_until_healthy(&pods.endpoints()).await;
    let services = pods.start_services().await;
    let load = TransferLoad::start_light(&services[0], false);
    load.wait_for_commits(COMMIT_COUNT).await;

    // The leader's node fails. Its connections go silent, and so does its address for the rest of the test.
    let lost = pods.take(leader);
    lost.signal(Signal::STOP);
    pods.wait_for_log("no data received").await;
    load.wait_for_commits(COMMIT_COUNT).await;
    lost.kill().await;
    let _silent = TcpListener::bind((pods.addresses[&leader], PORT)).unwrap();
    pods.start(leader).await;
    pods.wait_until_ready(&[leader]).await;
    pods.publish(leader, 0);
    let lead = format!("member lead {} --reason test", leader + 1);
    eventually(&lead, async || pods.cli(&pods.endpoints(), &lead).await).await;
    load.wait_for_commits(COMMIT_COUNT).await;

    // A rolling update, in which the record of each stopped pod leads to another one for a while.
    for ordinal in ORDINALS.into_iter().rev() {
        pods.wait_until_ready(&ORDINALS).await;
        assert_eq!(pods.take(ordinal).terminate().await, Some(0));
        let other = (ordinal + 1) % ORDINALS.len();
        pods.network
            .publish(&pods.specs[ordinal].host, pods.addresses[&other], 0);
        let mismatch = format!("expected replica {}, but replica {}", ordinal + 1, other + 1);
        pods.wait_for_log(&mismatch).await;
        pods.start(ordinal).await;
        pods.publish(ordinal, 0);
        load.wait_for_commits(COMMIT_COUNT).await;
    }
    pods.wait_until_healthy(&pods.endpoints()).await;
    assert_none_lost(&load.stop().await);
}

#[tokio::test]
async fn compose_file_starts_a_cluster_and_shares_its_console_behind_nginx() {
    let mut containers = Deployment::of(manifests::compose).await;
    containers.start_and_publish_all().await;
    containers.wait_until_healthy_from_outside().await;
    assert_commits(&containers).await;

    let (address, port) = (containers.network.allocate(), ReservedPort::take());
    let directory = containers.directory.path();
    let mut console = containers.spawn(&manifests::compose_console(directory), address);
    let direct = console.line("console").await;
    let _nginx = nginx_server::start(
        directory,
        &manifests::compose_proxy(directory, &port.address(), address),
        &port.address(),
    )
    .await;
    let (client, public) = (
        reqwest::Client::builder().no_proxy().build().unwrap(),
        format!("http://{}", port.address()),
    );
    let as_ada = |request: reqwest::RequestBuilder| request.basic_auth("ada", Some(manifests::PASSWORD));
    for (request, status) in [
        (client.get(&public), 401),
        (client.get(&public).basic_auth("ada", Some("wrong")), 401),
        (as_ada(client.get(&direct)), 403),
        (as_ada(client.post(&public)), 405),
        (
            as_ada(client.get(&public)).header("synod-console-secret", "replaced"),
            200,
        ),
    ] {
        assert_eq!(request.send().await.unwrap().status(), status);
    }
    eventually("the console shows a commit", async || {
        let page = as_ada(client.get(format!("{public}/transactions")))
            .send()
            .await
            .unwrap();
        page.text().await.unwrap().contains("Committed")
    })
    .await;
}

#[tokio::test]
async fn systemd_unit_starts_a_cluster() {
    let mut machines = Deployment::empty();
    let addresses = ORDINALS.map(|_| machines.network.allocate());
    machines.specs = manifests::systemd(machines.directory.path(), &addresses).await;
    for ordinal in ORDINALS {
        machines.start(ordinal).await;
    }
    machines.wait_until_healthy(&machines.endpoints()).await;
    assert_commits(&machines).await;
}

#[test]
fn systemd_unit_has_an_exposure_of_at_most_3() {
    let output = std::process::Command::new("systemd-analyze")
        .args(["security", "--offline=true", "--threshold=30"])
        .arg("../../coordinator/deploy/synod.service")
        .output()
        .expect("systemd-analyze runs");
    assert!(output.status.success(), "{output:?}");
}

async fn assert_commits(deployment: &Deployment) {
    let services = deployment.start_services().await;
    let load = TransferLoad::start_light(&services[0], false);
    load.wait_for_commits(COMMIT_COUNT).await;
    load.stop().await;
}
