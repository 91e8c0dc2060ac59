//! An initiator that gets no reply to its commit request (T7): `InDoubt`, and how `resolve` finds the outcome.

use std::collections::BTreeSet;
use std::time::Duration;

use synod_processes::bank::Verdict;
use synod_processes::program::{command, run};
use synod_processes::stage::{LONG_MS, Stage};
use synod_processes::{Point, account};
use synod_proto::ids::Gtid;
use synod_proto::session::{AbortCause, AbortKind, TransactionStatus};

/// Much longer than a round trip, and much shorter than a session takes to notice a silent leader.
const OUTCOME_TIMEOUT: Duration = Duration::from_millis(300);

/// Stops the leader before the initiator sends its commit request, which then gets no reply. Returns the stage with the
/// initiator in doubt, the stopped replica, the transaction, and the answer to come.
async fn in_doubt(cluster: &str) -> (Stage, u32, Gtid, tokio::task::JoinHandle<(Verdict, bool)>) {
    let mut stage = Stage::without_offices(cluster).await;
    stage.here.outcome_timeout = OUTCOME_TIMEOUT;
    stage.here.start().await;
    stage.there.start().await;
    stage.here.arm(Point::Voted).await;
    stage.here.arm(Point::Doubted).await;
    let transfer = stage.transfer("t", 0, LONG_MS);
    let gtid = stage.here.paused(Point::Voted).await;
    let old = stage.cluster.leader().await;
    stage.cluster.stop(old);
    stage.here.go().await;
    assert_eq!(stage.here.paused(Point::Doubted).await, gtid);
    let answer = tokio::spawn(async move {
        let reply = transfer.await.unwrap().unwrap();
        (reply.verdict(), reply.was_in_doubt)
    });
    // This waits until the other replicas have a leader.
    assert_ne!(stage.cluster.leader().await, old);
    (stage, old, gtid, answer)
}

async fn close(mut stage: Stage, expected: &[&str]) {
    let expected: BTreeSet<_> = expected.iter().map(ToString::to_string).collect();
    assert_eq!(stage.booked(|_| account(0)).await, expected);
}

/// B8: the leader dies with the request. The next leader gets the same request, and it commits.
#[tokio::test]
async fn a_commit_in_doubt_is_resolved_to_what_the_log_says() {
    let (mut stage, old, gtid, answer) = in_doubt("doubt-commit").await;
    stage.cluster.kill(old).await;
    stage.here.go().await;
    assert_eq!(answer.await.unwrap(), (Verdict::Committed, true));
    assert!(stage.is_committed(gtid).await);
    stage.cluster.start_replica(old).await;
    close(stage, &["t"]).await;
}

/// B7: an operator's abort is in the log before the commit request. The abort wins, and the initiator is told.
#[tokio::test]
async fn a_commit_in_doubt_learns_that_it_lost() {
    let (mut stage, old, gtid, answer) = in_doubt("doubt-abort").await;
    // The stopped replica would take the connection and not answer, so name the new leader.
    let leader = stage.cluster.address(stage.cluster.leader().await);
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

    stage.cluster.kill(old).await;
    stage.here.go().await;
    assert_eq!(answer.await.unwrap(), (Verdict::Aborted, true));
    let cause = AbortCause::new(AbortKind::Operator, "ada: stuck");
    assert_eq!(
        stage.cluster.outcome(gtid).await,
        TransactionStatus::Aborted(cause)
    );
    stage.cluster.start_replica(old).await;
    close(stage, &[]).await;
}

/// A5, T10: the old leader slept through an election, with a request in its socket. When it wakes up it must decide
/// nothing, and answer nothing from its memory.
#[tokio::test]
async fn a_leader_that_slept_decides_nothing() {
    let (mut stage, old, gtid, answer) = in_doubt("doubt-sleep").await;
    stage.cluster.wake(old);
    stage.here.go().await;
    assert_eq!(answer.await.unwrap(), (Verdict::Committed, true));
    stage.cluster.leader().await;
    assert!(stage.is_committed(gtid).await);
    close(stage, &["t"]).await;
}
