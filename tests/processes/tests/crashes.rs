//! Crash tests with SIGKILL at every protocol step. While a transaction is paused at a failpoint between its
//! work and the acknowledgement, a test kills the leader, a follower, the participant, the initiator or all
//! processes at once.
//!
//! [`is_committed_after`] defines the expected outcome. The replicated log, the response to the client and
//! the services' files must all agree with it (B1, B6, B7, B10, C1, C2, C9, J1).

use std::collections::BTreeSet;

use synod_proto::ids::Gtid;
use synod_proto::session::TransactionStatus;
use synod_rigs::bank::{TransferRequest, TransferResponse, Verdict};
use synod_rigs::fixture::{BankFixture, LONG_DEADLINE_MS, SHORT_DEADLINE_MS};
use synod_rigs::{Failpoint, account, eventually};

const FAILPOINTS: [Failpoint; 7] = [
    Failpoint::BeforePrepare,
    Failpoint::AfterPrepare,
    Failpoint::BeforeInitiatorPrepare,
    Failpoint::BeforeCommitRequest,
    Failpoint::AfterCommitRequest,
    Failpoint::BeforeLocalCommit,
    Failpoint::AfterLocalCommit,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CrashTarget {
    Leader,
    Follower,
    Participant,
    Initiator,
    AllProcesses,
}

/// Returns whether a transaction that is paused at `point` must commit when `victim` is killed.
///
/// - A replica crash aborts nothing, because the other replicas continue (T1).
/// - The transaction cannot commit without the participant's vote. Once it has voted, the outcome no longer
///   depends on the participant.
/// - Without the initiator, no commit is requested and the transaction aborts (T6, T17). A commit
///   that is already in the log is final.
fn is_committed_after(victim: CrashTarget, point: Failpoint) -> bool {
    match victim {
        CrashTarget::Leader | CrashTarget::Follower => true,
        CrashTarget::Participant => point > Failpoint::AfterPrepare,
        CrashTarget::Initiator | CrashTarget::AllProcesses => point > Failpoint::BeforeCommitRequest,
    }
}

async fn kill_at_every_point(victim: CrashTarget) {
    let mut fixture = BankFixture::start("crashes").await;
    let mut committed = BTreeSet::new();
    for (index, point) in FAILPOINTS.into_iter().enumerate() {
        let name = format!("{victim:?} killed at {point:?}");
        if kill_at(&mut fixture, victim, point, &name, index).await {
            committed.insert(name);
        }
    }
    let index = |name: &str| {
        FAILPOINTS
            .iter()
            .position(|point| name.ends_with(&format!("{point:?}")))
    };
    let recorded = fixture.verify_ledgers(|name| account(index(name).unwrap())).await;
    assert_eq!(recorded, committed, "the databases match the outcomes in the log");
}

/// Kills the victim while a transaction is paused at `point`. Returns whether the transaction committed.
async fn kill_at(
    fixture: &mut BankFixture,
    victim: CrashTarget,
    point: Failpoint,
    name: &str,
    index: usize,
) -> bool {
    let expected = is_committed_after(victim, point);
    // Use a long deadline if a commit is expected, and a short one if the test waits for the abort.
    let deadline_ms = if expected {
        LONG_DEADLINE_MS
    } else {
        SHORT_DEADLINE_MS
    };
    fixture.service_for(point).arm(point).await;
    let mut transfer = fixture.transfer(name, index, deadline_ms);
    let gtid = fixture.service_for(point).paused(point).await;
    let is_initiator_gone = matches!(victim, CrashTarget::Initiator | CrashTarget::AllProcesses);
    if point == Failpoint::AfterCommitRequest && is_initiator_gone {
        // The request may still be in flight and could be lost with the initiator. Wait until it is in the
        // log.
        assert!(fixture.is_committed(gtid).await, "{name}");
    }

    let mut response = None;
    if point >= Failpoint::BeforeLocalCommit {
        // T16: the initiator responds without waiting for the other service's branch to acknowledge.
        response = Some((&mut transfer).await.unwrap());
    }

    let killed = kill(fixture, victim).await;
    if fixture.service_for(point).is_running() {
        fixture.service_for(point).resume().await;
    }
    let response = match response {
        Some(response) => response,
        None => transfer.await.unwrap(),
    };
    if is_initiator_gone && point < Failpoint::BeforeLocalCommit {
        assert!(
            response.is_err(),
            "{name}: the killed initiator cannot have responded: {response:?}"
        );
    } else {
        check_response(
            name,
            gtid,
            expected,
            &response.unwrap_or_else(|status| panic!("{name}: {status}")),
        );
    }
    if victim == CrashTarget::Participant && expected {
        // B10: the commit stays unfinished while the participant is down.
        let leader = fixture.cluster.leader().await;
        let status = eventually("the leader responds", async || {
            fixture.cluster.status(leader).await
        })
        .await;
        assert_eq!(status.unfinished_count, 1, "{name}");
    }
    // The transaction must finish without the killed replica, which is restarted only afterwards.
    let is_replica = matches!(victim, CrashTarget::Leader | CrashTarget::Follower);
    if is_replica {
        fixture.wait_until_idle().await;
    }
    restart(fixture, victim, killed).await;
    fixture.wait_until_idle().await;
    if (victim, point) == (CrashTarget::AllProcesses, Failpoint::BeforePrepare) {
        // Neither branch was prepared, so none inquires and no abort is ever recorded.
        let status = fixture.cluster.participant().await.outcome(gtid).await;
        assert_eq!(status.unwrap(), TransactionStatus::Undecided, "{name}");
    } else {
        assert_eq!(fixture.is_committed(gtid).await, expected, "{name}");
    }
    expected
}

async fn kill(fixture: &mut BankFixture, victim: CrashTarget) -> u32 {
    // Look up the leader only when needed, because the transaction stays paused in the meantime.
    let leader = match victim {
        CrashTarget::Leader | CrashTarget::Follower => fixture.cluster.leader().await,
        _ => 0,
    };
    let follower = leader % 3 + 1;
    match victim {
        CrashTarget::Leader => fixture.cluster.kill(leader).await,
        CrashTarget::Follower => fixture.cluster.kill(follower).await,
        CrashTarget::Participant => fixture.destination.kill().await,
        CrashTarget::Initiator => fixture.source.kill().await,
        CrashTarget::AllProcesses => fixture.cut_power().await,
    }
    if victim == CrashTarget::Follower {
        follower
    } else {
        leader
    }
}

async fn restart(fixture: &mut BankFixture, victim: CrashTarget, replica: u32) {
    match victim {
        CrashTarget::Leader | CrashTarget::Follower => fixture.cluster.start_replica(replica).await,
        CrashTarget::Participant => fixture.destination.start().await,
        CrashTarget::Initiator => fixture.source.start().await,
        CrashTarget::AllProcesses => fixture.restore_power().await,
    }
    // This also waits until the restarted replica has caught up.
    fixture.cluster.leader().await;
}

fn check_response(name: &str, gtid: Gtid, is_committed: bool, response: &TransferResponse) {
    assert_eq!(response.gtid, gtid.to_string(), "{name}");
    let expected = if is_committed {
        Verdict::Committed
    } else {
        Verdict::Rejected
    };
    assert_eq!(response.verdict(), expected, "{name}: {}", response.text);
}

/// T1, B7: at every step, a leader crash only delays the transaction.
#[tokio::test] // Covers T1.
async fn leader_crash_at_every_step() {
    kill_at_every_point(CrashTarget::Leader).await;
}

#[tokio::test]
async fn follower_crash_at_every_step() {
    kill_at_every_point(CrashTarget::Follower).await;
}

/// T8, C1, C9: a branch that has voted is recovered in doubt, with its locks, and receives the outcome.
/// Unprepared work is rolled back.
#[tokio::test]
async fn participant_crash_at_every_step() {
    kill_at_every_point(CrashTarget::Participant).await;
}

/// T6, B9: without its initiator, a transaction aborts after its deadline, unless its commit is in the log.
#[tokio::test]
async fn initiator_crash_at_every_step() {
    kill_at_every_point(CrashTarget::Initiator).await;
}

/// B1, B11, L2: every outcome reported to a client is durable.
#[tokio::test]
async fn power_failure_at_every_step() {
    kill_at_every_point(CrashTarget::AllProcesses).await;
}

/// T8, C1: a vote survives a crash. After a restart the branch is in doubt again and reacquires its locks
/// before new work begins. It releases them when it receives the outcome.
#[tokio::test]
async fn in_doubt_branch_keeps_locks_across_restart() {
    let mut fixture = BankFixture::start("locks").await;
    fixture.source.arm(Failpoint::BeforeCommitRequest).await;
    let first = fixture.transfer("first", 0, LONG_DEADLINE_MS);
    fixture.source.paused(Failpoint::BeforeCommitRequest).await;
    fixture.destination.kill().await;
    fixture.destination.start().await;
    eventually("the branch is in doubt again", async || {
        (fixture.destination.in_doubt_count().await? == 1).then_some(())
    })
    .await;

    // These transfers start at the restarted service, so that they hit its locks first.
    let request = |transfer: &str| TransferRequest {
        transfer: transfer.to_owned(),
        account: account(0),
        amount: 1,
        deadline_ms: LONG_DEADLINE_MS,
        ..TransferRequest::default()
    };
    let rejected = fixture
        .destination
        .transfer(request("second"))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(rejected.verdict(), Verdict::Rejected, "{}", rejected.text);
    assert!(
        rejected.text.contains("waiting for the lock"),
        "{}",
        rejected.text
    );

    fixture.source.resume().await;
    let first = first.await.unwrap().unwrap();
    assert_eq!(first.verdict(), Verdict::Committed, "{}", first.text);
    fixture.wait_until_idle().await;
    let third = fixture
        .destination
        .transfer(request("third"))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(third.verdict(), Verdict::Committed, "{}", third.text);
    let recorded = fixture.verify_ledgers(|_| account(0)).await;
    assert_eq!(recorded, ["first", "third"].map(str::to_owned).into());
}

/// T3: a shared branch's work is lost with its process, even after its vote has been requested. A vote that
/// was counted is final. If the branch is prepared but its vote was not sent, either outcome is correct.
#[tokio::test]
async fn participant_crash_with_shared_branch() {
    let mut fixture = BankFixture::start("open").await;
    let points = [
        (Failpoint::BeforeCommitRequest, Some(false)),
        (Failpoint::BeforePrepare, Some(false)),
        (Failpoint::AfterPrepare, None),
        (Failpoint::BeforeLocalCommit, Some(true)),
        (Failpoint::AfterLocalCommit, Some(true)),
    ];
    let mut committed = BTreeSet::new();
    for (index, (point, expected)) in points.into_iter().enumerate() {
        let name = format!("{index} killed at {point:?}");
        fixture.service_for(point).arm(point).await;
        let transfer = fixture.shared_branch_transfer(&name, index);
        let gtid = fixture.service_for(point).paused(point).await;
        fixture.destination.kill().await;
        fixture.destination.start().await;
        if point.is_in_initiator() {
            fixture.source.resume().await;
        }
        let response = transfer.await.unwrap().unwrap();
        fixture.wait_until_idle().await;
        let is_committed = fixture.is_committed(gtid).await;
        assert_eq!(
            response.verdict() == Verdict::Committed,
            is_committed,
            "{name}: {}",
            response.text
        );
        assert_eq!(
            expected.unwrap_or(is_committed),
            is_committed,
            "{name}: {}",
            response.text
        );
        committed.extend(is_committed.then_some(name));
    }
    let index = |name: &str| name[..1].parse().expect("a digit");
    assert_eq!(
        fixture.verify_ledgers(|name| account(index(name))).await,
        committed
    );
}

/// T7: the initiator crashes while its commit request is in flight. Either outcome is correct, but the
/// transaction must be atomic and no branch may stay in doubt forever.
#[tokio::test]
async fn initiator_crash_with_commit_request_in_flight() {
    let mut fixture = BankFixture::start("in-flight").await;
    let mut transactions = Vec::new();
    for index in 0..6 {
        let name = format!("t-{index}");
        fixture.source.arm(Failpoint::AfterCommitRequest).await;
        let transfer = fixture.transfer(&name, index, SHORT_DEADLINE_MS);
        transactions.push((fixture.source.paused(Failpoint::AfterCommitRequest).await, name));
        fixture.source.kill().await;
        assert!(
            transfer.await.unwrap().is_err(),
            "the killed initiator cannot have responded"
        );
        fixture.source.start().await;
    }
    fixture.wait_until_idle().await;
    let mut committed = BTreeSet::new();
    for (gtid, name) in transactions {
        if fixture.is_committed(gtid).await {
            committed.insert(name);
        }
    }
    let index = |name: &str| name[2..].parse().unwrap();
    assert_eq!(
        fixture.verify_ledgers(|name| account(index(name))).await,
        committed
    );
}
