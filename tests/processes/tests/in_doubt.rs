//! An initiator that gets no response to its commit request (T7): the `InDoubt` error, and finding the
//! outcome with `resolve`.

use std::collections::BTreeSet;
use std::time::Duration;

use synod_proto::ids::Gtid;
use synod_proto::session::{AbortCause, AbortKind, TransactionStatus};
use synod_rigs::bank::Verdict;
use synod_rigs::fixture::{BankFixture, LONG_DEADLINE_MS};
use synod_rigs::process::{command, run};
use synod_rigs::{Failpoint, account};

/// Much longer than a round trip.
const OUTCOME_TIMEOUT: Duration = Duration::from_millis(300);

/// Pauses the leader before the initiator sends its commit request, which therefore gets no response. Returns
/// the fixture with the initiator in doubt, the paused replica, the gtid and the pending response.
async fn in_doubt(cluster: &str) -> (BankFixture, u32, Gtid, tokio::task::JoinHandle<(Verdict, bool)>) {
    let mut fixture = BankFixture::without_services(cluster).await;
    fixture.source.outcome_timeout = OUTCOME_TIMEOUT;
    fixture.source.start().await;
    fixture.destination.start().await;
    fixture.source.arm(Failpoint::BeforeCommitRequest).await;
    fixture.source.arm(Failpoint::BeforeResolve).await;
    let transfer = fixture.transfer("t", 0, LONG_DEADLINE_MS);
    let gtid = fixture.source.paused(Failpoint::BeforeCommitRequest).await;
    let old = fixture.cluster.leader().await;
    // The followers pause too until the request has timed out. The session would otherwise resend it to a new leader.
    fixture.cluster.pause_all();
    fixture.source.resume().await;
    assert_eq!(fixture.source.paused(Failpoint::BeforeResolve).await, gtid);
    fixture.cluster.resume_all_except(old);
    let response = tokio::spawn(async move {
        let reply = transfer.await.unwrap().unwrap();
        (reply.verdict(), reply.was_in_doubt)
    });
    // Waits until the other replicas have elected a leader.
    assert_ne!(fixture.cluster.leader().await, old);
    (fixture, old, gtid, response)
}

async fn close(mut fixture: BankFixture, expected: &[&str]) {
    let expected: BTreeSet<_> = expected.iter().map(ToString::to_string).collect();
    assert_eq!(fixture.verify_ledgers(|_| account(0)).await, expected);
}

/// B8: the leader crashes before processing the request. The request is resent to the new leader and commits.
#[tokio::test]
async fn in_doubt_commit_resolves_to_logged_outcome() {
    let (mut fixture, old, gtid, response) = in_doubt("doubt-commit").await;
    fixture.cluster.kill(old).await;
    fixture.source.resume().await;
    assert_eq!(response.await.unwrap(), (Verdict::Committed, true));
    assert!(fixture.is_committed(gtid).await);
    fixture.cluster.start_replica(old).await;
    close(fixture, &["t"]).await;
}

/// B7: an operator's abort reaches the log before the commit request. The abort wins and is reported to the
/// initiator.
#[tokio::test] // Covers B7.
async fn in_doubt_commit_resolves_to_earlier_abort() {
    let (mut fixture, old, gtid, response) = in_doubt("doubt-abort").await;
    // The paused replica would accept the connection and never respond, so address the new leader directly.
    let leader = fixture.cluster.address(fixture.cluster.leader().await);
    let mut resolve = command("synod");
    resolve.args([
        "txn",
        "resolve",
        &gtid.to_string(),
        "--abort",
        "--endpoints",
        &leader,
    ]);
    resolve.args(["--author", "ada", "--reason", "stuck"]);
    let resolved = run(resolve).await;
    assert_eq!(resolved.status.code(), Some(0), "{resolved:?}");

    fixture.cluster.kill(old).await;
    fixture.source.resume().await;
    assert_eq!(response.await.unwrap(), (Verdict::Aborted, true));
    let cause = AbortCause::new(AbortKind::Operator, "ada: stuck");
    assert_eq!(
        fixture.cluster.outcome(gtid).await,
        TransactionStatus::Aborted(cause)
    );
    fixture.cluster.start_replica(old).await;
    close(fixture, &[]).await;
}

/// A5, T10: the old leader was paused through an election, with a request in its socket buffer. When it
/// resumes, it must neither decide anything nor respond from stale state.
#[tokio::test]
async fn resumed_stale_leader_decides_nothing() {
    let (mut fixture, old, gtid, response) = in_doubt("doubt-sleep").await;
    fixture.cluster.resume(old);
    fixture.source.resume().await;
    assert_eq!(response.await.unwrap(), (Verdict::Committed, true));
    fixture.cluster.leader().await;
    assert!(fixture.is_committed(gtid).await);
    close(fixture, &["t"]).await;
}
