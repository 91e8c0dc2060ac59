//! Many transfers at once, while replicas, offices or all processes are killed or stopped in good order.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};
use synod_processes::bank::Verdict;
use synod_processes::cluster::REPLICAS;
use synod_processes::load::{Answers, Load, account_of};
use synod_processes::stage::{LONG_MS, SHORT_MS, Stage};
use tokio::time::sleep;

const CALLER_COUNT: usize = 16;

/// How many commits there are between two faults: enough for every caller to be in the middle of a transfer.
const COMMIT_COUNT: usize = 60;

/// Waits until everything is settled, ends the offices, and compares the callers' answers with the files.
async fn close_and_check(mut stage: Stage, answers: &Answers) {
    let booked = stage.booked(account_of).await;
    for (transfer, answer) in answers {
        match answer.as_ref().map(|reply| (reply.verdict(), reply)) {
            Some((Verdict::Committed, _)) => assert!(booked.contains(transfer), "{transfer} is lost"),
            Some((Verdict::Aborted | Verdict::Refused, _)) => {
                assert!(!booked.contains(transfer), "{transfer} took effect");
            }
            Some((Verdict::Unspecified, reply)) => panic!("{transfer}: {}", reply.text),
            // The call broke off: the files of both offices must agree, and nothing else was promised.
            None => {}
        }
    }
    let asked: BTreeSet<_> = answers.keys().cloned().collect();
    assert!(
        booked.is_subset(&asked),
        "nothing took effect that nobody asked for"
    );
}

/// Checks that every transfer committed.
fn assert_none_lost(answers: &Answers) {
    for (transfer, answer) in answers {
        let reply = answer
            .as_ref()
            .unwrap_or_else(|| panic!("{transfer} was not answered"));
        assert_eq!(reply.verdict(), Verdict::Committed, "{transfer}: {}", reply.text);
    }
}

/// T1, T7: two leaders in a row die under load. Callers see a delay, and no transaction aborts.
#[tokio::test]
async fn leaders_killed_under_load_abort_nothing() {
    let mut stage = Stage::start("load-leader").await;
    let load = Load::start(&stage.here, CALLER_COUNT, LONG_MS);
    for _ in 0..2 {
        load.commits(COMMIT_COUNT).await;
        let leader = stage.cluster.leader().await;
        stage.cluster.kill(leader).await;
        load.commits(COMMIT_COUNT).await;
        stage.cluster.start_replica(leader).await;
    }
    load.commits(COMMIT_COUNT).await;
    let answers = load.stop().await;
    assert_none_lost(&answers);
    stage.cluster.leader().await;
    close_and_check(stage, &answers).await;
}

/// All processes are killed under load, twice. What callers were told stands. A transfer without an answer has taken
/// effect at both offices or at neither (B1, B11, L2, L7).
#[tokio::test]
async fn power_cuts_under_load_lose_nothing_that_was_told() {
    let mut stage = Stage::start("load-power").await;
    let load = Load::start(&stage.here, CALLER_COUNT, SHORT_MS);
    for _ in 0..2 {
        load.commits(COMMIT_COUNT).await;
        stage.cut_power().await;
        stage.restore_power().await;
    }
    load.commits(COMMIT_COUNT).await;
    let answers = load.stop().await;
    close_and_check(stage, &answers).await;
}

/// Participants are killed under load: first the one that only votes, then the initiator.
#[tokio::test]
async fn offices_killed_under_load_come_back_and_agree() {
    let mut stage = Stage::start("load-offices").await;
    let load = Load::start(&stage.here, CALLER_COUNT, SHORT_MS);
    load.commits(COMMIT_COUNT).await;
    stage.there.kill().await;
    stage.there.start().await;
    load.commits(COMMIT_COUNT).await;
    stage.here.kill().await;
    stage.here.start().await;
    load.commits(COMMIT_COUNT).await;
    let answers = load.stop().await;
    close_and_check(stage, &answers).await;
}

/// Leaders, followers and services are killed in random order and at random times, without waiting for recovery to
/// finish. Transfers run in both directions and contend for the same accounts.
#[tokio::test]
async fn no_money_is_made_or_lost_under_random_kills() {
    #[derive(Clone, Copy)]
    enum Victim {
        Leader,
        Follower,
        FirstService,
        SecondService,
    }
    use Victim::{FirstService, Follower, Leader, SecondService};

    let mut rng = StdRng::seed_from_u64(5);
    let mut victims = [Leader, Leader, Follower, FirstService, SecondService].repeat(2);
    victims.shuffle(&mut rng);
    let mut stage = Stage::start("load-random").await;
    let forward = Load::start(&stage.here, 6, SHORT_MS);
    let backward = Load::start(&stage.there, 2, SHORT_MS);
    for victim in victims {
        sleep(Duration::from_millis(rng.random_range(200..1_500))).await;
        let downtime = Duration::from_millis(rng.random_range(0..800));
        let leader = stage.cluster.busy_leader().await;
        match victim {
            Leader | Follower => {
                let id = if matches!(victim, Leader) {
                    leader
                } else {
                    leader % 3 + 1
                };
                stage.cluster.kill(id).await;
                sleep(downtime).await;
                stage.cluster.start_replica(id).await;
            }
            FirstService | SecondService => {
                let service = if matches!(victim, FirstService) {
                    &mut stage.here
                } else {
                    &mut stage.there
                };
                service.kill().await;
                sleep(downtime).await;
                service.start().await;
            }
        }
    }
    tokio::join!(forward.commits(1), backward.commits(1));
    let (mut answers, backward) = tokio::join!(forward.stop(), backward.stop());
    answers.extend(backward);
    close_and_check(stage, &answers).await;
}

/// Each replica in turn gets SIGTERM, as in an upgrade. Each exits with 0, and no transaction aborts.
#[tokio::test]
async fn replicas_that_end_in_good_order_lose_nothing() {
    let mut stage = Stage::start("load-orderly").await;
    let load = Load::start(&stage.here, CALLER_COUNT, LONG_MS);
    // The leader ends first, and the others after it, so that a new leader may have to end as well.
    let first = stage.cluster.leader().await;
    let order = REPLICAS.map(|offset| (first + offset - 2) % 3 + 1);
    assert_eq!(order[0], first);
    for id in order {
        load.commits(COMMIT_COUNT).await;
        assert_eq!(
            stage.cluster.terminate(id).await,
            Some(0),
            "SIGTERM is an orderly end"
        );
        load.commits(COMMIT_COUNT).await;
        stage.cluster.start_replica(id).await;
        stage.cluster.leader().await;
    }
    let answers = load.stop().await;
    assert_none_lost(&answers);
    close_and_check(stage, &answers).await;
}
