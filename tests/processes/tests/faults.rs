//! Transient faults: a paused leader, a lost response, an initiator that returns too late, and a participant
//! that is unavailable when its commit is delivered.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use synod_rigs::bank::Verdict;
use synod_rigs::cluster::Cluster;
use synod_rigs::fixture::{BankFixture, LONG_DEADLINE_MS, LogDirectory, SHORT_DEADLINE_MS};
use synod_rigs::load::{TransferLoad, TransferResponses, account_of};
use synod_rigs::process::Signal;
use synod_rigs::{Failpoint, account, assert_fastest_run_within, eventually};
use tokio::time::{Instant, sleep_until};

const CALLER_COUNT: usize = 8;

const COMMIT_COUNT: usize = 40;

/// Duration of the leader's pause. This is the injected fault, not a wait for a condition.
const LEADER_PAUSE: Duration = Duration::from_secs(5);

/// Maximum time for commits to resume once the services have found the new leader.
const RESUME_TIMEOUT: Duration = Duration::from_secs(2);

/// Duration of the participant's outage, which lasts past the transaction's deadline.
const OUTAGE: Duration = Duration::from_secs(10);

/// Maximum time for idle services to connect to the new leader after theirs becomes unresponsive: 2.5 s for
/// the keep-alive, 0.5 s for the election, a redirect, and slack for a busy machine.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the transactions listed by `synod txn list --in-doubt`.
async fn in_doubt(fixture: &BankFixture) -> Vec<Value> {
    let (code, report) = fixture.cluster.cli(&["txn", "list", "--in-doubt"]).await;
    assert_eq!(
        (code, &report["inquiries_dropped_count"]),
        (Some(0), &json!(0)),
        "{report}"
    );
    report["transactions"].as_array().unwrap().clone()
}

/// Checks that the databases contain exactly the transfers reported as committed. A service detects an
/// unresponsive leader only when its session's keep-alive fails, and its prepared branches keep their locks
/// until then. A transfer may therefore be rejected because its account is locked, but for no other reason.
async fn verify_responses(mut fixture: BankFixture, responses: &TransferResponses) {
    let mut committed = BTreeSet::new();
    for (transfer, response) in responses {
        let reply = response
            .as_ref()
            .unwrap_or_else(|| panic!("{transfer} got no response"));
        match reply.verdict() {
            Verdict::Committed => {
                committed.insert(transfer.clone());
            }
            Verdict::Rejected if reply.text.contains("waiting for the lock") => {}
            other => panic!("{transfer}: {other:?}: {}", reply.text),
        }
    }
    assert_eq!(fixture.verify_ledgers(account_of).await, committed);
}

/// A5, A16, T1: the leader is paused for several seconds under load and then resumed. Meanwhile a new leader
/// takes over and commits continue. No response is wrong, and the old leader becomes a follower.
#[tokio::test]
async fn paused_leader_is_replaced_and_steps_down() {
    assert_fastest_run_within(RESUME_TIMEOUT, pause_leader_under_load).await;
}

/// Returns the time until commits resume at the new leader.
async fn pause_leader_under_load() -> Duration {
    let mut fixture = BankFixture::start("pause").await;
    let load = TransferLoad::start(&fixture.source, CALLER_COUNT, LONG_DEADLINE_MS);
    load.wait_for_commits(COMMIT_COUNT).await;
    let old = fixture.cluster.busy_leader().await;
    fixture.cluster.pause(old);
    let woken_at = Instant::now() + LEADER_PAUSE;

    wait_for_both_sessions(&fixture).await;
    let found_at = Instant::now();
    load.wait_for_commits(1).await;
    let resumed_after = found_at.elapsed();
    load.wait_for_commits(COMMIT_COUNT).await;

    sleep_until(woken_at).await;
    fixture.cluster.resume(old);
    eventually("the old leader becomes a follower", async || {
        let status = fixture.cluster.status(old).await?;
        (status.role == "follower" && status.leader != old).then_some(())
    })
    .await;
    load.wait_for_commits(COMMIT_COUNT).await;
    let responses = load.stop().await;
    verify_responses(fixture, &responses).await;
    resumed_after
}

async fn wait_for_both_sessions(fixture: &BankFixture) {
    eventually("both services connect to the new leader", async || {
        let status = fixture
            .cluster
            .status(fixture.cluster.busy_leader().await)
            .await?;
        (status.session_count >= 2).then_some(())
    })
    .await;
}

/// A5, B10: the leader is paused, with its connections open, while all participants are idle. They detect
/// this and promptly connect to the new leader, so that deliveries to them are not delayed for long.
#[tokio::test]
async fn idle_participants_detect_unresponsive_leader() {
    assert_fastest_run_within(DETECTION_TIMEOUT, pause_idle_leader).await;
}

/// Returns the time until both services are connected to the new leader.
async fn pause_idle_leader() -> Duration {
    let mut fixture = BankFixture::start("silent").await;
    let reply = fixture.transfer("t", 0, LONG_DEADLINE_MS).await.unwrap();
    assert_eq!(reply.unwrap().verdict(), Verdict::Committed);
    fixture.wait_until_idle().await;
    let old = fixture.cluster.leader().await;
    fixture.cluster.pause(old);
    let stopped_at = Instant::now();
    wait_for_both_sessions(&fixture).await;
    let noticed = stopped_at.elapsed();
    fixture.cluster.resume(old);
    assert_eq!(
        fixture.verify_ledgers(|_| account(0)).await,
        ["t".to_owned()].into()
    );
    noticed
}

/// B8: the commit is in the log, but the response is lost with its connection. The initiator retries and gets
/// the same outcome, and the work is applied exactly once.
#[tokio::test]
async fn commit_retry_after_lost_response_returns_same_outcome() {
    let directory = LogDirectory::create();
    let (cluster, proxy) = Cluster::alone_behind_proxy("reply-lost", directory.path()).await;
    let mut fixture = BankFixture::on(cluster, directory).await;
    fixture.source.connect_via(&proxy.address);
    fixture.start_services().await;
    fixture.source.arm(Failpoint::BeforeCommitRequest).await;
    let transfer = fixture.transfer("t", 0, LONG_DEADLINE_MS);
    let gtid = fixture.source.paused(Failpoint::BeforeCommitRequest).await;
    proxy.drop_responses();
    fixture.source.resume().await;
    // The outcome is in the log, so the leader has responded and the proxy has dropped the response.
    assert!(fixture.is_committed(gtid).await);
    let before = fixture.cluster.outcome(gtid).await;
    assert!(!transfer.is_finished(), "the initiator has received no response");
    proxy.cut();
    let reply = transfer.await.unwrap().unwrap();
    assert_eq!(
        (reply.verdict(), reply.gtid),
        (Verdict::Committed, gtid.to_string()),
        "{}",
        reply.text
    );
    fixture.wait_until_idle().await;
    let named = |status| match status {
        synod_proto::session::TransactionStatus::Committed { branches, .. } => branches
            .into_iter()
            .map(|branch| branch.resource.id)
            .collect::<BTreeSet<_>>(),
        other => panic!("{other:?}"),
    };
    assert_eq!(named(fixture.cluster.outcome(gtid).await), named(before));
    let recorded = fixture.verify_ledgers(|_| account(0)).await;
    assert_eq!(recorded, ["t".to_owned()].into());
}

/// T6, T8: the initiator crashes after the votes, together with the leader (T17), and stays down. The other
/// branch inquires about the outcome, an operator can see how long it has been in doubt, and the transaction
/// aborts at its deadline. No branch stays in doubt.
#[tokio::test]
async fn orphaned_branches_abort_after_deadline() {
    let mut fixture = BankFixture::start("orphans").await;
    let leader = fixture.cluster.leader().await;
    fixture.source.arm(Failpoint::BeforeCommitRequest).await;
    let transfer = fixture.transfer("t", 0, 4 * SHORT_DEADLINE_MS);
    let gtid = fixture.source.paused(Failpoint::BeforeCommitRequest).await;
    fixture.source.signal(Signal::STOP);
    fixture.cluster.kill(leader).await;
    fixture.source.kill().await;
    assert!(transfer.await.unwrap().is_err());

    let orphan = eventually("the branch inquires and is listed as in doubt", async || {
        in_doubt(&fixture).await.into_iter().next()
    })
    .await;
    assert_eq!(
        (&orphan["gtid"], &orphan["state"]),
        (&json!(gtid.to_string()), &json!("undecided"))
    );
    assert!(orphan["since_unix_ms"].as_u64() >= orphan["began_at_unix_ms"].as_u64());
    let deadline = gtid.began_at().plus(4 * SHORT_DEADLINE_MS).0;
    let reported = orphan["deadline_unix_ms"].as_u64().unwrap();
    assert!(reported.abs_diff(deadline) < 1_000, "{reported} {deadline}");
    let branches = orphan["branches"].as_array().unwrap();
    assert_eq!(
        branches.len(),
        1,
        "only the other service is running and can inquire"
    );
    assert_eq!(branches[0]["waits_for"], json!("outcome"));

    eventually("the destination's branch is no longer in doubt", async || {
        (fixture.destination.in_doubt_count().await? == 0).then_some(())
    })
    .await;
    assert!(!fixture.is_committed(gtid).await);
    assert_eq!(in_doubt(&fixture).await, Vec::<Value>::new());
    fixture.source.start().await;
    fixture.wait_until_idle().await;
    assert!(fixture.verify_ledgers(|_| account(0)).await.is_empty());
}

/// B10, B20, T8: a participant is down when its commit is delivered. The commit stays unfinished, even across
/// a leader change, and an operator can see which branch it is waiting for. The participant receives the
/// commit when it returns.
#[tokio::test]
async fn commit_waits_for_unavailable_participant() {
    let mut fixture = BankFixture::start("unavailable").await;
    fixture.destination.arm(Failpoint::BeforeLocalCommit).await;
    let deadline_ms = u64::try_from(OUTAGE.as_millis()).unwrap();
    let transfer = fixture.transfer("t", 0, deadline_ms);
    let gtid = fixture.destination.paused(Failpoint::BeforeLocalCommit).await;
    let reply = transfer.await.unwrap().unwrap();
    assert_eq!(reply.verdict(), Verdict::Committed, "{}", reply.text);
    fixture.destination.kill().await;
    let back_at = Instant::now() + OUTAGE;

    let pending_delivery = async |fixture: &BankFixture| {
        let found = eventually("one commit waits for one branch", async || {
            let found = in_doubt(fixture).await;
            let is_here_done = found
                .first()
                .is_some_and(|one| one["branches"].as_array().map(Vec::len) == Some(1));
            is_here_done.then_some(found)
        })
        .await;
        assert_eq!(found.len(), 1, "{found:?}");
        let one = &found[0];
        assert_eq!(
            (&one["gtid"], &one["state"], &one["deadline_unix_ms"]),
            (&json!(gtid.to_string()), &json!("unfinished"), &Value::Null)
        );
        assert_eq!(one["branches"][0]["waits_for"], json!("acknowledgement"));
        (
            one["since_unix_ms"].clone(),
            one["branches"][0]["resource"].clone(),
        )
    };
    let first = pending_delivery(&fixture).await;
    // The unfinished commit is in the log, so the new leader reports the same branch and time.
    let leader = fixture.cluster.leader().await;
    fixture.cluster.kill(leader).await;
    fixture.cluster.leader().await;
    assert_eq!(pending_delivery(&fixture).await, first);
    fixture.cluster.start_replica(leader).await;
    sleep_until(back_at).await;
    assert_eq!(
        pending_delivery(&fixture).await,
        first,
        "the delivery is never abandoned"
    );

    fixture.destination.start().await;
    fixture.wait_until_idle().await;
    assert_eq!(in_doubt(&fixture).await, Vec::<Value>::new());
    let recorded = fixture.verify_ledgers(|_| account(0)).await;
    assert_eq!(recorded, ["t".to_owned()].into());
}
