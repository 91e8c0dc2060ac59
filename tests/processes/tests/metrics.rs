//! Tests of the metrics and health probes of a cluster. The integration tests scrape one with Prometheus.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{SystemTime, UNIX_EPOCH};

use futures::{StreamExt as _, stream};
use synod_proto::ids::{Gtid, UnixMillis};
use synod_proto::session::{SessionRequest, TransactionStatus};
use synod_proto::v1;
use synod_rigs::certificates::{Certificates, OPERATOR};
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::fixture::{BankFixture, LONG_DEADLINE_MS, LogDirectory};
use synod_rigs::metrics::{Scrape, get};
use synod_rigs::process::{ChildProcess, run};
use synod_rigs::{Failpoint, certificates, eventually};

const COMMITTED: &str = r#"synod_outcomes_total{result="committed",cause="none"}"#;
const ABORTED: &str = r#"synod_outcomes_total{result="aborted",cause="operator"}"#;
const LEADER_CHANGES: &str = "synod_leader_changes_total";

#[tokio::test]
async fn metrics_and_probes_follow_a_cluster_through_its_failures() {
    let directory = LogDirectory::create();
    let certificates = Certificates::create(directory.path());
    certificates.issue_replicas(&REPLICAS);
    let cluster = Cluster::with_tls("monitored", directory.path(), &REPLICAS).with_metrics();
    let mut fixture = BankFixture::on(cluster, directory).await;
    for service in [&mut fixture.source, &mut fixture.destination] {
        service.tls_dir = Some(certificates.issue(&format!("service/{}", service.name()), &[]));
        service.start().await;
    }
    for id in REPLICAS {
        await_probe(&fixture.cluster, id, "/readyz", (200, "ok\n")).await;
    }

    check_outcomes(&fixture).await;
    check_backlog_and_locks(&mut fixture).await;
    check_security(&fixture.cluster, certificates.expires_at).await;
    check_documentation(&fixture.cluster).await;
    fixture.stop_services().await;
    check_failover_and_loss_of_quorum(&mut fixture.cluster).await;
}

/// The sum over all replicas counts each outcome once, in the metrics and in the status.
async fn check_outcomes(fixture: &BankFixture) {
    let cluster = &fixture.cluster;
    let ballot = async || cluster.status(cluster.leader().await).await.unwrap().ballot;
    let first_ballot = ballot().await;
    fixture.committed("plain").await;
    fixture
        .shared_branch_transfer("shared", 1)
        .await
        .unwrap()
        .unwrap();
    let gtid = Gtid::new(UnixMillis(unix_seconds(SystemTime::now()) * 1_000), [7; 10]).to_string();
    for _ in 0..2 {
        let (code, _) = cluster
            .cli(&["txn", "resolve", &gtid, "--abort", "--reason", "test"])
            .await;
        assert_eq!(code, Some(0));
    }
    eventually("two commits and one abort are counted", async || {
        let (mut counts, mut in_status) = ([0.0; 3], [0; 3]);
        for id in REPLICAS {
            let (scrape, status) = (scrape(cluster, id).await?, cluster.status(id).await?);
            let series = [COMMITTED, "synod_commit_duration_seconds_count", ABORTED];
            let sample_count = status.commit_latency?.counts.iter().sum();
            for (index, count) in [status.committed_count, sample_count, status.aborted_count]
                .into_iter()
                .enumerate()
            {
                counts[index] += scrape.value(series[index])?;
                in_status[index] += count;
            }
            scrape
                .value("synod_fsync_duration_seconds_sum")
                .filter(|seconds| *seconds > 0.0)?;
        }
        // On a busy machine an election may interfere, and the outcomes in flight are then not counted.
        (counts == [2.0, 2.0, 1.0] && in_status == [2, 2, 1] || ballot().await != first_ballot).then_some(())
    })
    .await;
}

/// A stalled commit and a contended lock are visible, but neither their names nor their contents.
async fn check_backlog_and_locks(fixture: &mut BankFixture) {
    fixture.wait_until_idle().await;
    fixture.destination.arm(Failpoint::BeforeLocalCommit).await;
    let transfer = fixture.transfer("stalled", 2, LONG_DEADLINE_MS);
    let gtid = fixture.destination.paused(Failpoint::BeforeLocalCommit).await;
    let elect = ["elect", "secret-name", "--value", "secret-value", "--", "cat"];
    let _candidates = ["first", "second"].map(|name| {
        let command = fixture.cluster.cli_command(Some(OPERATOR), &elect);
        ChildProcess::start(name, command, fixture.path())
    });
    let busy = [
        ("synod_unfinished_transactions", 1.0),
        ("synod_hazards", 0.0),
        (r#"synod_database_unacknowledged_branches{database="here"}"#, 0.0),
        (r#"synod_database_unacknowledged_branches{database="there"}"#, 1.0),
        ("synod_leases", 2.0),
        ("synod_locks", 1.0),
        ("synod_lock_waiters", 1.0),
    ];
    let scrape = await_leader_values(&fixture.cluster, &busy).await;
    let age = scrape.value("synod_oldest_unfinished_age_seconds").unwrap();
    assert!(0.0 < age && age < 600.0, "{age}");
    assert!(scrape.value("synod_outcome_table_used") >= Some(20.0));
    for secret in [&gtid.to_string()[..13], "secret", &certificates::identity("")] {
        assert!(!scrape.0.contains(secret), "{secret}: {}", scrape.0);
    }
    check_hazard(&fixture.cluster, gtid).await;

    fixture.destination.resume().await;
    transfer.await.unwrap().unwrap();
    let idle = [
        ("synod_hazards", 0.0),
        ("synod_unfinished_transactions", 0.0),
        ("synod_oldest_unfinished_age_seconds", 0.0),
    ];
    await_leader_values(&fixture.cluster, &idle).await;
}

/// Reports the stalled branch of a commit as lost, as its participant would.
async fn check_hazard(cluster: &Cluster, gtid: Gtid) {
    // Only the leader knows a hazard, so it is reported again after an election.
    eventually("the hazard is counted for its database", async || {
        let TransactionStatus::Committed { branches, .. } = cluster.outcome(gtid).await else {
            panic!("{gtid} is not committed");
        };
        let stalled = branches
            .iter()
            .find(|branch| branch.resource.name_or_id() == "there")?;
        let (call, execution) = stalled.id?;
        let hazard = SessionRequest::Hazard {
            branch: gtid.branch(call, execution),
            resource: stalled.resource.id,
            text: "the branch is gone".to_owned(),
        };
        let message = v1::SessionRequests {
            requests: vec![hazard.into()],
            acknowledged: Vec::new(),
        };
        let leader = cluster.leader().await;
        let requests = stream::iter([message]).chain(stream::pending());
        let _session = cluster.client(leader).await?.session(requests).await.ok()?;
        let scrape = scrape(cluster, leader).await?;
        let series = [
            "synod_hazards",
            r#"synod_database_hazards{database="there"}"#,
            r#"synod_database_hazards{database="here"}"#,
        ];
        let forget = ["txn", "forget", "there", "--hazards", "--reason", "only counted"];
        (cluster.cli(&forget).await.1["count"] == 1).then_some(())?;
        (series.map(|series| scrape.value(series)) == [1.0, 1.0, 0.0].map(Some)).then_some(())
    })
    .await;
}

async fn check_security(cluster: &Cluster, expires_at: SystemTime) {
    for (kind, certificate) in [("connection", None), ("request", Some("service/here"))] {
        let series = format!(r#"synod_denials_total{{kind="{kind}"}}"#);
        let is_counted = async || {
            let mut count = 0.0;
            for id in REPLICAS {
                count += scrape(cluster, id).await?.value(&series)?;
            }
            (count > 0.0).then_some(())
        };
        assert_eq!(is_counted().await, None, "{kind}");
        let denied = run(cluster.cli_command(certificate, &["txn", "list"])).await;
        assert!(!denied.status.success(), "{kind}");
        eventually("the denial is counted", is_counted).await;
    }
    let expiry = ["replica", "ca"]
        .map(|name| format!(r#"synod_certificate_expiry_timestamp_seconds{{certificate="{name}"}}"#));
    let expiry = expiry
        .each_ref()
        .map(|series| (series.as_str(), unix_seconds(expires_at) as f64));
    await_leader_values(cluster, &expiry).await;
}

/// The reference lists exactly the exported metrics, with their types and labels.
async fn check_documentation(cluster: &Cluster) {
    let reference = include_str!("../../../coordinator/docs/metrics.md");
    let (_, section) = reference.split_once("\n## Replica metrics\n").expect("a section");
    let rows = section.lines().take_while(|line| !line.starts_with("## "));
    let rows = rows.filter(|row| row.starts_with("| `synod_") || row.starts_with("| `process_"));
    let documented = rows.map(|row| {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        let labels = cells[3].split('`').skip(1).step_by(2);
        let labels: BTreeSet<_> = labels.chain(["cluster_name"]).collect();
        (cells[1].trim_matches('`'), (cells[2], labels))
    });

    let attached = [(r#"synod_database_sessions{database="there"}"#, 1.0)];
    let scrape = await_leader_values(cluster, &attached).await;
    let mut exported = BTreeMap::new();
    for family in scrape.0.split("# TYPE ").skip(1) {
        let mut lines = family.lines();
        let (name, kind) = lines.next().and_then(|line| line.split_once(' ')).unwrap();
        let series = lines.next().filter(|line| line.starts_with(name));
        let series = series.unwrap_or_else(|| panic!("{name} has no series"));
        let pairs = series.split(['{', ',']).filter_map(|pair| pair.split_once('='));
        let labels = pairs.map(|(label, _)| label).filter(|label| *label != "le");
        exported.insert(name, (kind, labels.collect()));
    }
    assert_eq!(exported, documented.collect::<BTreeMap<_, _>>());
}

/// Without a quorum, a replica is live but not ready. A restarted one does not count its log again.
async fn check_failover_and_loss_of_quorum(cluster: &mut Cluster) {
    let first = cluster.leader().await;
    let [second, survivor] = [first % 3 + 1, (first + 1) % 3 + 1];
    let before = scrape(cluster, survivor).await.unwrap().value(LEADER_CHANGES);
    cluster.kill(first).await;
    let disconnected = format!(r#"synod_peer_connected{{peer="{first}"}}"#);
    await_leader_values(cluster, &[(&disconnected, 0.0), ("synod_voters", 3.0)]).await;
    eventually("the failover is counted", async || {
        (scrape(cluster, survivor).await?.value(LEADER_CHANGES) > before).then_some(())
    })
    .await;

    cluster.kill(second).await;
    await_probe(cluster, survivor, "/readyz", (503, "no leader\n")).await;
    let live = get(&cluster.metrics_address(survivor), "/livez").await;
    assert_eq!(live, Some((200, "ok\n".to_owned())));
    let alone = scrape(cluster, survivor).await.unwrap();
    let flags = [
        "synod_ready",
        "synod_has_leader",
        "synod_is_leader",
        "synod_admitted",
    ];
    assert_eq!(flags.map(|flag| alone.value(flag).unwrap()), [0.0, 0.0, 0.0, 1.0]);

    cluster.start_replica(first).await;
    await_probe(cluster, first, "/readyz", (200, "ok\n")).await;
    let restarted = scrape(cluster, first).await.unwrap();
    assert_eq!(
        [COMMITTED, ABORTED].map(|series| restarted.value(series)),
        [Some(0.0); 2]
    );
    eventually("the leader reports that its follower has caught up", async || {
        let leader = cluster.leader().await;
        let follower = if leader == first { survivor } else { first };
        let lag = format!(r#"synod_replication_lag_entries{{peer="{follower}"}}"#);
        (scrape(cluster, leader).await?.value(&lag)? == 0.0).then_some(())
    })
    .await;
}

async fn scrape(cluster: &Cluster, id: u32) -> Option<Scrape> {
    Scrape::take(&cluster.metrics_address(id)).await
}

/// Waits until the leader exports these values, and returns that scrape.
async fn await_leader_values(cluster: &Cluster, expected: &[(&str, f64)]) -> Scrape {
    eventually(&format!("the leader exports {expected:?}"), async || {
        for id in REPLICAS {
            let Some(scrape) = scrape(cluster, id).await else {
                continue;
            };
            let mut expected = expected.iter().chain(&[("synod_is_leader", 1.0)]);
            if expected.all(|(series, value)| scrape.value(series) == Some(*value)) {
                return Some(scrape);
            }
        }
        None
    })
    .await
}

async fn await_probe(cluster: &Cluster, id: u32, path: &str, expected: (u16, &str)) {
    eventually(
        &format!("{path} of replica {id} returns {expected:?}"),
        async || {
            let (code, body) = get(&cluster.metrics_address(id), path).await?;
            ((code, body.as_str()) == expected).then_some(())
        },
    )
    .await;
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap().as_secs()
}
