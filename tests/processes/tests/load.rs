//! Concurrent transfers while replicas, services or all processes are killed or stopped gracefully.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};
use synod_rigs::bank::Verdict;
use synod_rigs::cluster::REPLICAS;
use synod_rigs::fixture::{BankFixture, LONG_DEADLINE_MS, SHORT_DEADLINE_MS};
use synod_rigs::load::{TransferLoad, TransferResponses, account_of, assert_none_lost};
use tokio::time::sleep;

const CALLER_COUNT: usize = 16;

/// Number of commits between two faults; enough for every client to be in the middle of a transfer.
const COMMIT_COUNT: usize = 60;

/// Waits until the system is idle, stops the services and compares the clients' responses with the databases.
async fn close_and_check(mut fixture: BankFixture, responses: &TransferResponses) {
    let recorded = fixture.verify_ledgers(account_of).await;
    for (transfer, response) in responses {
        match response.as_ref().map(|reply| (reply.verdict(), reply)) {
            Some((Verdict::Committed, _)) => assert!(recorded.contains(transfer), "{transfer} is lost"),
            Some((Verdict::Aborted | Verdict::Rejected, _)) => {
                assert!(
                    !recorded.contains(transfer),
                    "{transfer} was applied although it was reported as failed"
                );
            }
            Some((Verdict::Unspecified, reply)) => panic!("{transfer}: {}", reply.text),
            // The RPC failed, so the only guarantee is that both databases agree.
            None => {}
        }
    }
    let requested: BTreeSet<_> = responses.keys().cloned().collect();
    assert!(
        recorded.is_subset(&requested),
        "only requested transfers were applied"
    );
}

/// T1, T7: two successive leaders crash under load. Clients see a delay, and no transaction aborts.
#[tokio::test]
async fn leaders_killed_under_load_abort_nothing() {
    let mut fixture = BankFixture::start("load-leader").await;
    let load = TransferLoad::start(&fixture.source, CALLER_COUNT, LONG_DEADLINE_MS);
    for _ in 0..2 {
        load.wait_for_commits(COMMIT_COUNT).await;
        let leader = fixture.cluster.leader().await;
        fixture.cluster.kill(leader).await;
        load.wait_for_commits(COMMIT_COUNT).await;
        fixture.cluster.start_replica(leader).await;
    }
    load.wait_for_commits(COMMIT_COUNT).await;
    let responses = load.stop().await;
    assert_none_lost(&responses);
    fixture.cluster.leader().await;
    close_and_check(fixture, &responses).await;
}

/// All processes are killed under load, twice. Every reported outcome holds. A transfer without a response is
/// applied in both services or in neither (B1, B11, L2, L7).
#[tokio::test]
async fn power_failures_under_load_lose_no_acknowledged_commit() {
    let mut fixture = BankFixture::start("load-power").await;
    let load = TransferLoad::start(&fixture.source, CALLER_COUNT, SHORT_DEADLINE_MS);
    for _ in 0..2 {
        load.wait_for_commits(COMMIT_COUNT).await;
        fixture.cut_power().await;
        fixture.restore_power().await;
    }
    load.wait_for_commits(COMMIT_COUNT).await;
    let responses = load.stop().await;
    close_and_check(fixture, &responses).await;
}

/// Participants are killed under load: first the destination, then the initiator.
#[tokio::test]
async fn services_killed_under_load_recover_consistently() {
    let mut fixture = BankFixture::start("load-services").await;
    let load = TransferLoad::start(&fixture.source, CALLER_COUNT, SHORT_DEADLINE_MS);
    load.wait_for_commits(COMMIT_COUNT).await;
    fixture.destination.kill().await;
    fixture.destination.start().await;
    load.wait_for_commits(COMMIT_COUNT).await;
    fixture.source.kill().await;
    fixture.source.start().await;
    load.wait_for_commits(COMMIT_COUNT).await;
    let responses = load.stop().await;
    close_and_check(fixture, &responses).await;
}

/// Leaders, followers and services are killed in random order and at random times, without waiting for recovery to
/// finish. Transfers run in both directions and contend for the same accounts.
#[tokio::test]
async fn no_money_is_made_or_lost_under_random_kills() {
    #[derive(Clone, Copy)]
    enum KillTarget {
        Leader,
        Follower,
        FirstService,
        SecondService,
    }
    use KillTarget::{FirstService, Follower, Leader, SecondService};

    let mut rng = StdRng::seed_from_u64(5);
    let mut victims = [Leader, Leader, Follower, FirstService, SecondService].repeat(2);
    victims.shuffle(&mut rng);
    let mut fixture = BankFixture::start("load-random").await;
    let forward = TransferLoad::start(&fixture.source, 6, SHORT_DEADLINE_MS);
    let backward = TransferLoad::start(&fixture.destination, 2, SHORT_DEADLINE_MS);
    for victim in victims {
        sleep(Duration::from_millis(rng.random_range(200..1_500))).await;
        let downtime = Duration::from_millis(rng.random_range(0..800));
        let leader = fixture.cluster.busy_leader().await;
        match victim {
            Leader | Follower => {
                let id = if matches!(victim, Leader) {
                    leader
                } else {
                    leader % 3 + 1
                };
                fixture.cluster.kill(id).await;
                sleep(downtime).await;
                fixture.cluster.start_replica(id).await;
            }
            FirstService | SecondService => {
                let service = if matches!(victim, FirstService) {
                    &mut fixture.source
                } else {
                    &mut fixture.destination
                };
                service.kill().await;
                sleep(downtime).await;
                service.start().await;
            }
        }
    }
    tokio::join!(forward.wait_for_commits(1), backward.wait_for_commits(1));
    let (mut responses, backward) = tokio::join!(forward.stop(), backward.stop());
    responses.extend(backward);
    close_and_check(fixture, &responses).await;
}

/// Each replica in turn receives SIGTERM, as in a rolling upgrade. Each exits with code 0, and no transaction
/// aborts.
#[tokio::test]
async fn rolling_restart_aborts_nothing() {
    let mut fixture = BankFixture::start("load-orderly").await;
    let load = TransferLoad::start(&fixture.source, CALLER_COUNT, LONG_DEADLINE_MS);
    // Stop the leader first and the others afterwards, so that a new leader may be stopped as well.
    let first = fixture.cluster.leader().await;
    let order = REPLICAS.map(|offset| (first + offset - 2) % 3 + 1);
    assert_eq!(order[0], first);
    for id in order {
        load.wait_for_commits(COMMIT_COUNT).await;
        assert_eq!(
            fixture.cluster.terminate(id).await,
            Some(0),
            "SIGTERM causes a graceful shutdown"
        );
        load.wait_for_commits(COMMIT_COUNT).await;
        fixture.cluster.start_replica(id).await;
        fixture.cluster.leader().await;
    }
    let responses = load.stop().await;
    assert_none_lost(&responses);
    close_and_check(fixture, &responses).await;
}
