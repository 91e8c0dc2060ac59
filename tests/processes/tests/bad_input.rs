//! End-to-end tests of invalid input: each case produces a specific error and has no side effects.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use synod_processes::bank::{MoveRequest, TransferRequest, Verdict};
use synod_processes::cluster::Cluster;
use synod_processes::fixture::{BankFixture, LONG_DEADLINE_MS};
use synod_processes::process::{ChildProcess, ReservedPort, binary, command, run};
use synod_processes::{account, eventually};
use synod_proto::ids::{ClusterId, Gtid, ResourceId, UnixMillis};
use synod_proto::v1;
use synod_snapshots::{Transcript, transcript};
use tokio::process::Command;
use tonic::Code;

fn start(arguments: &[&str], data: &Path) -> Command {
    let mut start = command("synod");
    start.arg("start").args(arguments).arg("--data").arg(data);
    start
}

/// Runs a `synod` command that must fail to start.
async fn reject(transcript: &Transcript, start: Command, code: i32) {
    // The first arguments belong to the process guard.
    let arguments = start
        .as_std()
        .get_args()
        .skip(3)
        .map(|word| word.to_string_lossy());
    let line = format!("synod {}", arguments.collect::<Vec<_>>().join(" "));
    transcript.command(&line, &run(start).await, code);
}

/// J3: a replica validates its id and address before it opens any file.
#[tokio::test]
async fn replica_with_invalid_id_or_address_does_not_start() {
    let transcript = transcript!();
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let peers = [
        "--peer",
        "1=127.0.0.1:7901",
        "--peer",
        "2=127.0.0.1:7902",
        "--cluster",
        "orders",
    ];
    let with = |more: &[&str], code| reject(&transcript, start(&[&peers, more].concat(), &data), code);

    with(&["--replica", "4"], 3).await;
    with(&["--replica", "1", "--peer", "256=127.0.0.1:7903"], 2).await;
    with(&["--replica", "1", "--peer", "3=127.0.0.1:7902"], 3).await;

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    with(&["--replica", "1", "--listen", &address], 4).await;
    assert!(!data.exists(), "no data directory was created");
}

/// J3, L10: a replica does not modify a directory that is not its own.
#[tokio::test]
async fn foreign_data_directory_is_rejected() {
    let transcript = transcript!();
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let port = ReservedPort::take();
    let peer = format!("1={}", port.address());
    let of =
        |cluster: &'static str| ["--cluster", cluster, "--replica", "1", "--peer", &peer].map(str::to_owned);
    let open = |cluster, data: &Path| {
        let arguments = of(cluster);
        start(&arguments.each_ref().map(String::as_str), data)
    };

    std::fs::create_dir(path("foreign")).unwrap();
    std::fs::write(path("foreign/letter.txt"), "dear").unwrap();
    reject(&transcript, open("orders", &path("foreign")), 3).await;
    let names: Vec<_> = std::fs::read_dir(path("foreign"))
        .unwrap()
        .flatten()
        .map(|e| e.file_name())
        .collect();
    assert_eq!(names, ["letter.txt"], "the foreign directory is unchanged");

    // Not even root can create a directory there.
    reject(&transcript, open("orders", Path::new("/proc/synod")), 3).await;

    let mut running = ChildProcess::start("first", open("orders", &path("mine")), directory.path());
    running.line("listening").await;
    eventually("the first process has locked the directory", async || {
        path("mine/identity").exists().then_some(())
    })
    .await;
    // Use another address, so that only the directory conflicts.
    let mut second = open("orders", &path("mine"));
    second.args(["--listen", "127.0.0.1:0"]);
    reject(&transcript, second, 3).await;
    assert_eq!(running.terminate().await, Some(0));
    reject(&transcript, open("billing", &path("mine")), 3).await;
}

/// J4: an invalid value is an error and is not replaced by a default.
#[tokio::test]
async fn configuration_error_reports_line_number() {
    let transcript = transcript!();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("synod.toml");
    let good = "cluster = \"orders\"\nreplica = 1\ndata = \"data\"\nheartbeat_ms = 50\n\n[peers]\n1 = \"127.0.0.1:7911\"\n";
    for (right, wrong) in [
        ("heartbeat_ms", "heartbeet_ms"),
        ("= 50", "= \"fast\""),
        ("= 50", "= 0"),
        ("7911", "port"),
    ] {
        std::fs::write(&file, good.replace(right, wrong)).unwrap();
        let mut start = command("synod");
        start
            .arg("start")
            .arg("--config")
            .arg(&file)
            .current_dir(&directory);
        reject(&transcript, start, 3).await;
    }
    assert!(
        !directory.path().join("data").exists(),
        "no data directory was created"
    );
}

/// J1: replicas of two clusters with mixed-up addresses reject each other and log the reason.
#[tokio::test]
async fn j1_replicas_of_another_cluster_are_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("orders", directory.path()).await;
    cluster.leader().await;
    let foreign_port = ReservedPort::take();
    let peers = [
        format!("1={}", cluster.address(1)),
        format!("2={}", cluster.address(2)),
        format!("3={}", foreign_port.address()),
    ];
    let mut start = start(
        &["--cluster", "billing", "--replica", "3"],
        &directory.path().join("stranger"),
    );
    for peer in &peers {
        start.args(["--peer", peer]);
    }
    let mut foreign_peer = ChildProcess::start("stranger", start, directory.path());
    foreign_peer.line("listening").await;
    let ours = "wrong cluster: the other replica belongs to `billing`, this one to `orders`; check the addresses in `peers`";
    eventually("both sides log the mismatch", async || {
        let is_logged = cluster.log_output(1).contains(ours) && cluster.log_output(2).contains(ours);
        (is_logged && foreign_peer.log_output().contains("wrong cluster")).then_some(())
    })
    .await;
    // The foreign replica has no peers and does not disturb the cluster.
    let leader = cluster.leader().await;
    assert!(
        cluster
            .status(leader)
            .await
            .unwrap()
            .peers
            .iter()
            .all(|peer| peer.connected)
    );
    assert_eq!(foreign_peer.terminate().await, Some(0));
}

fn gtid_at(ms: u64) -> Gtid {
    let mut random = [0; 10];
    getrandom::fill(&mut random).unwrap();
    Gtid::new(UnixMillis(ms), random)
}

fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(since.as_millis()).unwrap()
}

fn commit(gtid: Gtid, cluster_id: ClusterId, resource: ResourceId, branch_count: u64) -> v1::CommitRequest {
    let branch = |call| v1::BranchRef {
        call,
        execution: call,
        resource: resource.0.to_vec().into(),
        ..Default::default()
    };
    v1::CommitRequest {
        gtid: gtid.to_bytes().to_vec().into(),
        cluster_id: cluster_id.0.to_vec().into(),
        deadline_unix_ms: gtid.began_at().plus(30_000).0,
        branches: (1..=branch_count).map(branch).collect(),
        read_only_count: 0,
        locks: vec![],
    }
}

/// L6: replicas with different member lists do not form a cluster, and both sides log both lists. They form
/// one once the configuration is corrected.
#[tokio::test]
async fn replicas_with_different_member_lists_form_no_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new("orders", directory.path());
    for id in [1, 2] {
        cluster.start_replica(id).await;
    }
    let mut wrong = cluster.command(3);
    wrong.args(["--peer", "4=127.0.0.1:1"]);
    let mut wrong = ChildProcess::start("wrong", wrong, directory.path());
    wrong.line("listening").await;
    let (ours, theirs) = ("1, 2, 3", "1, 2, 3, 4");
    let message = format!(
        "initial members differ: replica 3 was started with replicas {theirs}, but replica 1 with {ours}"
    );
    let peer_message = format!(
        "initial members differ: replica 1 was started with replicas {ours}, but replica 3 with {theirs}"
    );
    eventually("both sides log the mismatch", async || {
        let is_logged =
            cluster.log_output(1).contains(&message) && wrong.log_output().contains(&peer_message);
        is_logged.then_some(())
    })
    .await;
    assert_eq!(wrong.terminate().await, Some(0));
    cluster.start_replica(3).await;
    cluster.leader().await;
}

/// J6, J8, A20, T5, T9, T11, T14: each invalid request is rejected with a specific error and leaves no entry
/// in the outcome table.
#[tokio::test]
async fn invalid_requests_are_rejected_without_side_effects() {
    let transcript = transcript!();
    let mut fixture = BankFixture::start("bad-requests").await;
    let (mut client, cluster_id) = fixture.cluster.leader_client().await;
    let unknown = ResourceId([7; 16]);

    let future = commit(gtid_at(now() + 3_600_000), cluster_id, unknown, 1);
    let wide = commit(gtid_at(now()), cluster_id, unknown, 65);
    let unattached = commit(gtid_at(now()), cluster_id, unknown, 1);
    let foreign = commit(gtid_at(now()), ClusterId([9; 16]), unknown, 1);
    for (case, request, code) in [
        ("a future gtid", future, Code::OutOfRange),
        ("65 branches", wide, Code::InvalidArgument),
        ("an unknown database", unattached, Code::InvalidArgument),
        ("a foreign cluster id", foreign, Code::FailedPrecondition),
    ] {
        let status = client.commit(request).await.expect_err(case);
        assert_eq!(status.code(), code, "{status}");
        transcript.add(case, status.message());
    }
    let huge = v1::AbortRequest {
        gtid: gtid_at(now()).to_bytes().to_vec().into(),
        cluster_id: cluster_id.0.to_vec().into(),
        deadline_unix_ms: now() + 30_000,
        reason: "x".repeat(1 << 20),
        branches: Vec::new(),
    };
    let status = client.abort(huge).await.expect_err("the request is too large");
    assert_eq!(status.code(), Code::OutOfRange, "{status}");
    assert!(
        status.message().contains("too large") && status.message().contains("1048576"),
        "{status}"
    );

    let leader = fixture.cluster.address(fixture.cluster.leader().await);
    let admin = v1::admin_client::AdminClient::connect(format!("http://{leader}")).await;
    let list = admin
        .unwrap()
        .list(v1::ListRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(list.transactions, [], "no transaction was recorded");
    fixture.stop_services().await;
}

/// Each misuse of the library by a service or its caller is rejected, and no money moves.
#[tokio::test]
async fn service_misuse_is_rejected_without_side_effects() {
    let transcript = transcript!();
    let mut fixture = BankFixture::start("bad-use").await;
    let alone = MoveRequest {
        transfer: "alone".to_owned(),
        account: account(0),
        amount: 1,
        ..MoveRequest::default()
    };
    let status = fixture
        .destination
        .client()
        .r#move(alone)
        .await
        .expect_err("the call is outside a transaction");
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    transcript.add("no transaction", status.message());

    let transfer = |name: &str, account: String, amount, extra_branch_count| TransferRequest {
        transfer: name.to_owned(),
        account,
        amount,
        deadline_ms: LONG_DEADLINE_MS,
        extra_branch_count,
        ..TransferRequest::default()
    };
    let run_transfer = async |request| fixture.source.transfer(request).await.unwrap().unwrap();
    // One branch in each service, and 63 more.
    let wide = run_transfer(transfer("wide", account(1), 1, 63)).await;
    assert_eq!(wide.verdict(), Verdict::Rejected, "{}", wide.text);
    transcript.add("65 branches", wide.text);
    let foreign_peer = run_transfer(transfer("stranger", "nobody".to_owned(), 1, 0)).await;
    assert_eq!(foreign_peer.verdict(), Verdict::Rejected, "{}", foreign_peer.text);
    assert!(
        foreign_peer.text.contains("no account nobody"),
        "{}",
        foreign_peer.text
    );
    let good = run_transfer(transfer("good", account(2), 5, 0)).await;
    assert_eq!(good.verdict(), Verdict::Committed, "{}", good.text);

    let committed = fixture.verify_ledgers(|_| account(2)).await;
    assert_eq!(committed, ["good".to_owned()].into());
}

/// If the binaries are missing, `binary` explains how to build them.
#[test]
fn binaries_are_built() {
    assert!(binary("synod").is_file() && binary("test_service").is_file());
}
