//! End-to-end tests of invalid input: each case produces a specific error and has no side effects.

use synod_rigs::bank::{MoveRequest, TransferRequest, Verdict};
use synod_rigs::cluster::Cluster;
use synod_rigs::fixture::{BankFixture, LONG_DEADLINE_MS};
use synod_rigs::process::{ChildProcess, ReservedPort, command};
use synod_rigs::{account, eventually};
use synod_snapshots::transcript;
use tonic::Code;

/// J1: replicas of two clusters with mixed-up addresses reject each other and log the reason.
#[tokio::test] // Covers J1.
async fn replicas_of_another_cluster_are_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("orders", directory.path()).await;
    cluster.leader().await;
    let foreign_port = ReservedPort::take();
    let mut start = command("synod");
    start.args(["start", "--cluster=billing", "--replica=3", "--data"]);
    start.arg(directory.path().join("stranger"));
    for (id, address) in (1..).zip([cluster.address(1), cluster.address(2), foreign_port.address()]) {
        start.arg(format!("--peer={id}={address}"));
    }
    let mut foreign_peer = ChildProcess::start("stranger", start, directory.path());
    foreign_peer.line("listening").await;
    let ours = "wrong cluster: the other replica belongs to `billing`, this one to `orders`; check the addresses in `peers`";
    eventually("both sides log the mismatch", async || {
        cluster.log_output(1).contains(ours)
            && cluster.log_output(2).contains(ours)
            && foreign_peer.log_output().contains("wrong cluster")
    })
    .await;
    // The foreign replica has no peers and does not disturb the cluster.
    let status = cluster.status(cluster.leader().await).await.unwrap();
    assert!(status.peers.iter().all(|peer| peer.connected));
    assert_eq!(foreign_peer.terminate().await, Some(0));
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
        cluster.log_output(1).contains(&message) && wrong.log_output().contains(&peer_message)
    })
    .await;
    assert_eq!(wrong.terminate().await, Some(0));
    cluster.start_replica(3).await;
    cluster.leader().await;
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
