//! Runs a bank over two database servers, with two instances of each service, while instances, databases and
//! the leader are killed, paused and cut off silently. Every instance also initiates transfers.
//!
//! Each round holds transfers so that every instance has open and prepared branches, injects its faults, and
//! lets the transfers continue under some more load. Only the databases are restored. A faulty instance or
//! leader stays faulty, and a silent connection stays silent, while the round checks **liveness**:
//!
//! - Every row is free within 10 s after the later of the transactions' deadline and the moment when the
//!   databases, a leader and one instance of each service can reach each other again.
//! - The remaining instances commit new transfers.
//!
//! An audit at the end checks **safety**. `CHAOS_SEED` repeats a schedule, though not its timing, and
//! `CHAOS_ROUNDS=3,7` runs only these rounds of it. A failed test keeps the processes' logs.

mod database;
mod deployment;
mod network;
mod teller;

use std::collections::BTreeSet;
use std::time::Duration;

use fastrand::Rng;
use synod::BoxError;
use synod_conformance::PrivateServer;
use synod_rigs::STEP_TIMEOUT;
use synod_rigs::bank::Verdict;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use database::HeldLocks;
use deployment::{Deployment, Fault, INSTANCES};
use network::Node;
use teller::{Hold, Teller, Transfer};

/// The bound that `coordinator/docs/guarantees.md` states.
const RELEASE_BOUND: Duration = Duration::from_secs(10);

/// The transactions' deadline. If the machine is too slow to inject the faults before it, the round is repeated
/// with twice as much.
const DEADLINE: Duration = Duration::from_secs(3);

/// Number of accounts for the transfers that are not held. Few, so that these wait for each other's locks.
const LOAD_ACCOUNT_COUNT: usize = 4;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The faults that can hit any node.
const FAULTS: [Fault; 4] = [Fault::Kill, Fault::Pause, Fault::Silence, Fault::BlackHole];

/// The faults that hit only instances.
const PARTIAL_CUTS: [Fault; 2] = [Fault::CutFromDatabase, Fault::CutFromCoordinator];

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "quiet"]
async fn rows_are_freed_under_every_fault() {
    // The seed is fixed, so that a failure is caused by the change under test.
    run(PrivateServer::postgres().unwrap(), 1, 0).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "quiet"]
async fn rows_are_freed_under_every_fault_with_mysql() {
    run(crate::start_mysql().unwrap(), 1, 0).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long, quiet"]
async fn rows_are_freed_under_combined_faults() {
    run(crate::start_mysql().unwrap(), fastrand::u64(..), 30)
        .await
        .unwrap();
}

/// The faults that are injected together.
#[derive(Clone, Copy, Debug, Default)]
struct Round {
    /// Hits one instance of each service.
    instances: Option<Fault>,
    leader: Option<Fault>,
    /// Hits both databases, and ends after `outage_ms`.
    databases: Option<Fault>,
    outage_ms: u64,
    /// Seed of the choice of instances, and of the load.
    seed: u64,
}

/// Returns a round for each single fault in random order, one that kills instances and the leader together,
/// and `combined_count` random combinations.
fn schedule(rng: &mut Rng, combined_count: usize) -> Vec<Round> {
    let of_instances = [&FAULTS[..], &PARTIAL_CUTS].concat();
    let mut faults = Vec::new();
    faults.extend(of_instances.iter().map(|fault| (Some(*fault), None, None, 0)));
    faults.extend(FAULTS.map(|fault| (None, Some(fault), None, 0)));
    faults.extend(FAULTS.map(|fault| (None, None, Some(fault), rng.u64(500..3_000))));
    rng.shuffle(&mut faults);
    // The next leader does not know that these initiators are lost.
    faults.push((Some(Fault::Kill), Some(Fault::Kill), None, 0));
    for _ in 0..combined_count {
        let instances = rng.choice(&of_instances).copied();
        let [leader, databases] = [(); 2].map(|()| rng.choice(FAULTS).filter(|_| rng.u8(..3) > 0));
        // Long enough for every backoff to reach its maximum.
        faults.push((instances, leader, databases, rng.u64(..30_000)));
    }
    let rounds = faults
        .into_iter()
        .map(|(instances, leader, databases, outage_ms)| Round {
            instances,
            leader,
            databases,
            outage_ms,
            seed: rng.u64(..),
        });
    rounds.collect()
}

async fn run(second: PrivateServer, seed: u64, combined_count: usize) -> Result<(), BoxError> {
    let seed = std::env::var("CHAOS_SEED").map_or(Ok(seed), |seed| seed.parse())?;
    let only = std::env::var("CHAOS_ROUNDS").ok();
    let mut directory = tempfile::tempdir()?;
    directory.disable_cleanup(true);
    println!(
        "CHAOS_SEED={seed}; the logs are in {}",
        directory.path().display()
    );
    let rounds = schedule(&mut Rng::with_seed(seed), combined_count);
    for (number, round) in rounds.iter().enumerate() {
        println!("round {number}: {round:?}");
    }

    let mut accounts: BTreeSet<_> = held_transfers().map(|(.., account)| account).collect();
    accounts.extend((0..LOAD_ACCOUNT_COUNT).map(|number| format!("load-{number}")));
    let mut bank = Bank {
        deployment: Deployment::start(directory.path(), second, &accounts).await?,
        teller: Teller::new()?,
        violations: Vec::new(),
    };
    for (number, round) in rounds.iter().enumerate() {
        if only
            .as_ref()
            .is_some_and(|only| !only.split(',').any(|one| one.parse() == Ok(number)))
        {
            continue;
        }
        let mut deadline = DEADLINE;
        while !bank.run_round(number, round, deadline).await? {
            deadline *= 2;
            assert!(
                deadline < STEP_TIMEOUT,
                "round {number} never hit the held branches"
            );
        }
    }
    let violations = bank.audit().await?;
    assert!(violations.is_empty(), "{}", violations.join("\n"));
    directory.disable_cleanup(false);
    Ok(())
}

/// Returns the initiator, the hold and the account of each held transfer.
fn held_transfers() -> impl Iterator<Item = (usize, Hold, String)> {
    let of = |initiator| Hold::ALL.map(|hold| (initiator, hold, format!("{hold:?}-{initiator}")));
    INSTANCES.into_iter().flat_map(of)
}

struct Bank {
    deployment: Deployment,
    teller: Teller,
    /// Violations of liveness. They do not end the test, so that one run reports all of them.
    violations: Vec<String>,
}

impl Bank {
    /// Returns whether the faults hit the held branches.
    async fn run_round(
        &mut self,
        number: usize,
        round: &Round,
        deadline: Duration,
    ) -> Result<bool, BoxError> {
        let mut rng = Rng::with_seed(round.seed);
        self.wait_until_healthy().await?;
        let victims = [2 * rng.usize(..2), 2 * rng.usize(..2) + 1];
        let leader = self.deployment.cluster.busy_leader().await;
        let mut lasting = Vec::from_iter(round.leader.map(|fault| (Node::Replica(leader), fault)));
        if let Some(fault) = round.instances {
            lasting.extend(victims.map(|victim| (Node::Instance(victim), fault)));
        }
        let of_databases = round
            .databases
            .map(|fault| [0, 1].map(|number| (Node::Database(number), fault)));
        let of_databases = Vec::from_iter(of_databases.into_iter().flatten());

        let held_until = Instant::now() + deadline;
        let Some(gates) = self.hold_transfers(&mut rng, deadline, held_until).await? else {
            return Ok(false);
        };
        for (node, fault) in lasting.iter().chain(&of_databases) {
            self.deployment.inject(*node, *fault).await?;
        }
        let injected_at = Instant::now();
        drop(gates);
        self.start_load(&mut rng, deadline).await;
        let last_deadline = Instant::now() + deadline;

        if round.databases.is_some_and(|fault| fault != Fault::Silence) {
            sleep_until(injected_at + Duration::from_millis(round.outage_ms)).await;
        }
        for (node, fault) in of_databases {
            self.deployment.restore(node, fault).await?;
        }
        let deposed = round.leader.filter(|fault| *fault != Fault::Silence);
        let deposed = deposed.map(|_| leader);
        self.deployment.cluster.leader_other_than(deposed).await;

        // Before the last deadline, a row that is free could still be locked.
        let since = last_deadline.max(Instant::now());
        sleep_until(since).await;
        let mut result = self.wait_until_free(since + RELEASE_BOUND).await;
        let freed_after = since.elapsed();
        if result.is_ok() {
            result = self.wait_for_commit(victims[0] ^ 2, victims[1] ^ 2).await;
        }
        let report = format!("round {number}, {lasting:?}, databases {:?}", round.databases);
        println!(
            "{report}: {result:?} after {freed_after:.1?}, {:.1?}",
            since.elapsed()
        );
        self.violations
            .extend(result.err().map(|error| format!("{report}: {error}")));

        self.deployment.heal_network();
        for (node, fault) in lasting {
            self.deployment.restore(node, fault).await?;
        }
        Ok(injected_at < held_until)
    }

    /// Starts the held transfers, and checks that the databases show their locks and prepared branches. Dropping
    /// the result lets them continue. Returns `None` if they were not all held in time.
    async fn hold_transfers(
        &mut self,
        rng: &mut Rng,
        deadline: Duration,
        until: Instant,
    ) -> Result<Option<Vec<tokio::net::TcpStream>>, BoxError> {
        let gate = TcpListener::bind("127.0.0.1:0").await?;
        let address = gate.local_addr()?.to_string();
        // Each instance is the callee of one initiator.
        let pairing = if rng.bool() { 1 } else { 3 };
        let mut expected = HeldLocks::default();
        for (initiator, hold, account) in held_transfers() {
            expected.accounts.insert(account.clone());
            expected.prepared_count += hold.prepared_count();
            let transfer = Transfer {
                initiator,
                callee: initiator ^ pairing,
                account,
                deadline,
                hold: Some((hold, &address)),
            };
            self.teller.start(&self.deployment, transfer);
        }
        expected.prepared_count /= self.deployment.databases.len();
        let mut gates = Vec::new();
        for _ in held_transfers() {
            let Ok(accepted) = timeout_at(until, gate.accept()).await else {
                println!("only {} transfers were held within {deadline:?}", gates.len());
                return Ok(None);
            };
            gates.push(accepted?.0);
        }
        for database in &self.deployment.databases {
            let held = database.held_locks().await?;
            if held != expected {
                println!("expected {expected:?}, but found {held:?}");
                return Ok(None);
            }
        }
        Ok(Some(gates))
    }

    /// Starts ordinary transfers at all instances, whether or not they are faulty.
    async fn start_load(&mut self, rng: &mut Rng, deadline: Duration) {
        for initiator in INSTANCES.repeat(3) {
            let transfer = Transfer {
                initiator,
                callee: initiator ^ if rng.bool() { 1 } else { 3 },
                account: format!("load-{}", rng.usize(..LOAD_ACCOUNT_COUNT)),
                deadline,
                hold: None,
            };
            self.teller.start(&self.deployment, transfer);
            sleep(Duration::from_millis(rng.u64(..40))).await;
        }
    }

    /// Waits until no row is locked and no branch is prepared. Fails only on what it saw after `limit`.
    async fn wait_until_free(&self, limit: Instant) -> Result<(), BoxError> {
        loop {
            let is_late = Instant::now() > limit;
            let [postgres, mariadb] = &self.deployment.databases;
            let held = [postgres.held_locks().await?, mariadb.held_locks().await?];
            if held.iter().all(|held| *held == HeldLocks::default()) {
                return Ok(());
            }
            if is_late {
                return Err(format!("still locked in PostgreSQL and MariaDB: {held:?}").into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Repeats a transfer until it commits.
    async fn wait_for_commit(&mut self, initiator: usize, callee: usize) -> Result<(), BoxError> {
        let limit = Instant::now() + STEP_TIMEOUT;
        loop {
            let transfer = Transfer {
                initiator,
                callee,
                account: format!("load-{initiator}"),
                deadline: DEADLINE,
                hold: None,
            };
            match timeout_at(limit, self.teller.start(&self.deployment, transfer)).await {
                Ok(Ok(response)) if response.verdict() == Verdict::Committed => return Ok(()),
                last if Instant::now() >= limit => {
                    return Err(format!("instance {initiator} commits nothing: {last:?}").into());
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until every process has recovered from the previous round.
    async fn wait_until_healthy(&mut self) -> Result<(), BoxError> {
        self.deployment.cluster.leader().await;
        for initiator in INSTANCES {
            self.wait_for_commit(initiator, initiator ^ 1).await?;
        }
        self.wait_until_free(Instant::now() + STEP_TIMEOUT).await
    }

    /// Checks that every transfer is atomic and agrees with its response. Returns the violations of liveness.
    async fn audit(mut self) -> Result<Vec<String>, BoxError> {
        self.wait_until_healthy().await?;
        let results = std::mem::replace(&mut self.teller, Teller::new()?)
            .finish()
            .await?;
        self.wait_until_free(Instant::now() + STEP_TIMEOUT).await?;
        let [postgres, mariadb] = &self.deployment.databases;
        let booked = crate::bank::booked_transfers(&[postgres.audit().await?, mariadb.audit().await?]);
        for (number, result) in results.iter().enumerate() {
            let is_booked = booked.contains(&number.to_string());
            assert!(
                result.is_none_or(|is_committed| is_committed == is_booked),
                "transfer {number} was reported as committed: {result:?}, and is booked: {is_booked}"
            );
        }
        println!("{} of {} transfers committed", booked.len(), results.len());
        Ok(self.violations)
    }
}
