//! T17: the transactions of an initiator that has lost its session abort before their deadline, and no others
//! do.

use std::collections::BTreeSet;
use std::time::Duration;

use synod_proto::ids::Gtid;
use synod_proto::limits::MAX_DEADLINE_MS;
use synod_rigs::bank::{TransferResponse, Verdict};
use synod_rigs::cluster::REPLICAS;
use synod_rigs::fixture::BankFixture;
use synod_rigs::process::{Signal, run};
use synod_rigs::{Failpoint, account, eventually};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tonic::Status;

/// Long enough for the grace period to pass, and for a branch to inquire after it.
const OBSERVATION_TIME: Duration = Duration::from_secs(7);

type PendingTransfer = JoinHandle<Result<TransferResponse, Status>>;

/// Starts a transfer whose deadline is far beyond every timeout of the test, and pauses it between its
/// prepares and its commit request.
async fn prepare(fixture: &mut BankFixture) -> (Gtid, PendingTransfer) {
    fixture.source.arm(Failpoint::BeforeCommitRequest).await;
    let transfer = fixture.transfer("t", 0, MAX_DEADLINE_MS);
    let gtid = fixture.source.paused(Failpoint::BeforeCommitRequest).await;
    (gtid, transfer)
}

async fn wait_for_inquiry(fixture: &BankFixture, gtid: Gtid) {
    eventually("a branch has inquired", async || {
        let (_, listed) = fixture.cluster.cli(&["txn", "list", "--in-doubt"]).await;
        listed.to_string().contains(&gtid.to_string())
    })
    .await;
}

async fn assert_commits(mut fixture: BankFixture, transfer: PendingTransfer) {
    fixture.source.resume().await;
    let response = transfer.await.unwrap().unwrap();
    assert_eq!(response.verdict(), Verdict::Committed, "{}", response.text);
    let committed = fixture.verify_ledgers(|_| account(0)).await;
    assert_eq!(committed, BTreeSet::from(["t".to_owned()]));
}

#[tokio::test] // Covers T17.
async fn killed_initiator_releases_prepared_branches_before_the_deadline() {
    let mut fixture = BankFixture::with_stable_leader("lost-initiator").await;
    fixture.start_services().await;
    let (gtid, _transfer) = prepare(&mut fixture).await;
    fixture.source.kill().await;
    eventually("the other service has rolled back", async || {
        (fixture.destination.in_doubt_count().await? == 0).then_some(())
    })
    .await;
    let (_, shown) = fixture.cluster.cli(&["txn", "get", &gtid.to_string()]).await;
    assert!(shown.to_string().contains("initiator-lost"), "{shown}");
    fixture.source.start().await;
    assert_eq!(fixture.verify_ledgers(|_| account(0)).await, BTreeSet::new());
}

/// The leader's keep-alive ends the session of a paused process.
#[tokio::test] // Covers T17.
async fn paused_initiator_releases_prepared_branches_before_the_deadline() {
    let mut fixture = BankFixture::with_stable_leader("paused-initiator").await;
    fixture.start_services().await;
    let (_, transfer) = prepare(&mut fixture).await;
    fixture.source.signal(Signal::STOP);
    eventually("the other service has rolled back", async || {
        (fixture.destination.in_doubt_count().await? == 0).then_some(())
    })
    .await;
    fixture.source.signal(Signal::CONT);
    fixture.source.resume().await;
    let response = transfer.await.unwrap().unwrap();
    assert_ne!(response.verdict(), Verdict::Committed, "{}", response.text);
    assert_eq!(fixture.verify_ledgers(|_| account(0)).await, BTreeSet::new());
}

/// A shared branch is not prepared, so it never inquires.
#[tokio::test] // Covers T17.
async fn killed_initiator_releases_shared_branches_before_the_deadline() {
    let mut fixture = BankFixture::with_stable_leader("lost-shared").await;
    fixture.destination.shared_branch_idle_timeout = Some(Duration::from_millis(MAX_DEADLINE_MS));
    fixture.start_services().await;
    fixture.source.arm(Failpoint::BeforeInitiatorPrepare).await;
    let _transfer = fixture.shared_branch_transfer("t", 0);
    fixture.source.paused(Failpoint::BeforeInitiatorPrepare).await;
    fixture.source.kill().await;
    fixture.source.start().await;
    eventually("another transfer on the account commits", async || {
        let response = fixture.transfer("u", 0, MAX_DEADLINE_MS).await.unwrap().ok()?;
        (response.verdict() == Verdict::Committed).then_some(())
    })
    .await;
}

#[tokio::test] // Covers T17.
async fn slow_initiator_commits_after_a_leader_change() {
    let mut fixture = BankFixture::start("slow-initiator").await;
    let (gtid, transfer) = prepare(&mut fixture).await;
    wait_for_inquiry(&fixture, gtid).await;
    sleep(OBSERVATION_TIME).await;
    let leader = fixture.cluster.leader().await;
    fixture.cluster.kill(leader).await;
    wait_for_inquiry(&fixture, gtid).await;
    sleep(OBSERVATION_TIME).await;
    assert_commits(fixture, transfer).await;
}

/// The initiator is paused, so the new leader never has a session with it.
#[tokio::test] // Covers T17.
async fn initiator_without_a_session_at_this_leader_keeps_its_deadline() {
    let mut fixture = BankFixture::start("absent-initiator").await;
    let (gtid, transfer) = prepare(&mut fixture).await;
    fixture.source.signal(Signal::STOP);
    let leader = fixture.cluster.leader().await;
    fixture.cluster.kill(leader).await;
    wait_for_inquiry(&fixture, gtid).await;
    sleep(OBSERVATION_TIME).await;
    fixture.source.signal(Signal::CONT);
    assert_commits(fixture, transfer).await;
}

/// The lost log may have committed the transaction.
#[tokio::test] // Covers T17.
async fn transaction_that_a_restore_may_have_lost_outlives_its_initiator() {
    let mut fixture = BankFixture::start("lost-restored").await;
    let backup = fixture.path().join("backup.state");
    let (code, _) = fixture
        .cluster
        .cli(&["backup", "--to", backup.to_str().unwrap()])
        .await;
    assert_eq!(code, Some(0));
    let (gtid, _transfer) = prepare(&mut fixture).await;
    for id in REPLICAS {
        fixture.cluster.kill(id).await;
    }
    for id in REPLICAS {
        std::fs::remove_dir_all(fixture.cluster.data(id)).unwrap();
        let restored = run(fixture.cluster.restore_command(id, &backup)).await;
        assert_eq!(restored.status.code(), Some(0), "{restored:?}");
        fixture.cluster.start_replica(id).await;
    }
    eventually("both services are attached", async || {
        let status = fixture.cluster.status(fixture.cluster.leader().await).await?;
        (status.session_count == 2).then_some(())
    })
    .await;
    fixture.source.kill().await;
    wait_for_inquiry(&fixture, gtid).await;
    sleep(OBSERVATION_TIME).await;
    let (_, shown) = fixture.cluster.cli(&["txn", "get", &gtid.to_string()]).await;
    assert_eq!(shown["status"], "undecided", "{shown}");
    assert_eq!(fixture.destination.in_doubt_count().await, Some(1));
}
