//! Regression tests for two liveness failures: a full outcome table, and clocks that were far ahead.

use std::fs;
use std::time::Duration;

use synod::stores::redb::RedbDatabase;
use synod::{Attached, Committed, Error, Participant};
use synod_rigs::clock::FakeWallClock;
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::eventually;
use synod_rigs::process::{ChildProcess, command};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

/// Half of a transaction's deadline. A row that is unlocked by then did not wait for the deadline.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(15);

/// A service with one database.
struct SingleDatabaseService {
    participant: Participant,
    stock: Attached<RedbDatabase>,
}

impl SingleDatabaseService {
    async fn open(cluster: &Cluster) -> Self {
        let participant = cluster.participant().await;
        let stock = RedbDatabase::open(cluster.directory().join("stock.redb")).unwrap();
        let stock = participant.attach(stock).await.unwrap();
        Self { participant, stock }
    }

    /// Updates a fixed row, retrying while an earlier transaction holds its lock.
    async fn sell(&self) -> Result<Committed, Error> {
        loop {
            let txn = self.participant.begin();
            if let Ok(mut tx) = txn.begin(&self.stock).await
                && tx.put("stock", "bolt", "sold").await.is_ok()
            {
                tx.end();
                return txn.commit().await;
            }
        }
    }
}

/// Starts a process that commits transactions without branches until it is dropped.
fn bench(cluster: &Cluster, mut synod: Command) -> ChildProcess {
    synod.args(["bench", "--warm-up", "0", "--seconds", "3600"]);
    synod.args(["--endpoints", &cluster.addresses()]);
    ChildProcess::start("load", synod, cluster.directory())
}

/// T14: `synod bench` fills the outcome table while a service keeps retrying. Each commit is rejected and
/// leaves a prepared branch, whose abort does not fit in the table either. The row is nevertheless unlocked.
#[tokio::test] // Covers T14.
async fn retries_against_full_outcome_table_leave_no_row_locked() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new("crowded", directory.path());
    let config = directory.path().join("synod.toml");
    fs::write(&config, "max_outcomes = 10000\n").unwrap();
    for id in REPLICAS {
        let mut start = cluster.command(id);
        start.arg("--config").arg(&config);
        cluster.start_with(id, start).await;
    }
    let shop = SingleDatabaseService::open(&cluster).await;
    let load = bench(&cluster, command("synod"));
    eventually("the outcome table is full", async || {
        let status = cluster.status(cluster.busy_leader().await).await?;
        (status.outcome_count >= 10_000).then_some(())
    })
    .await;
    drop(load);
    for _ in 0..2 {
        let rejected = timeout(UNLOCK_TIMEOUT, shop.sell())
            .await
            .expect("the row is unlocked");
        assert!(matches!(rejected, Err(Error::Overloaded(_))), "{rejected:?}");
    }
    let (_, status) = cluster.cli(&["status"]).await;
    assert!(
        status.to_string().contains("the outcome table is full"),
        "{status}"
    );
}

/// Runs one second of load while all clocks are 400 days ahead, corrects the clocks and commits a
/// transaction. Returns the leader's status from while the clocks were ahead.
async fn commit_after_clocks_were_ahead(days_at_start: u32) -> synod_proto::v1::StatusResponse {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new("ahead", directory.path());
    let clock = FakeWallClock::new(directory.path());
    clock.set_ahead(days_at_start);
    for id in REPLICAS {
        cluster.start_with(id, clock.apply_to(cluster.command(id))).await;
    }
    cluster.leader().await;
    clock.set_ahead(400);
    let load = bench(&cluster, clock.apply_to(command("synod")));
    eventually("the load has started", async || {
        let status = cluster.status(cluster.busy_leader().await).await?;
        (status.session_count > 0).then_some(())
    })
    .await;
    sleep(Duration::from_secs(1)).await;
    drop(load);
    let status = cluster.status(cluster.leader().await).await.unwrap();
    clock.set_ahead(0);

    let shop = SingleDatabaseService::open(&cluster).await;
    let committed = shop.sell().await.expect("a new transaction has not expired");
    committed.completed(UNLOCK_TIMEOUT).await.unwrap();
    status
}

/// T14: log time does not follow the clock jump, and `synod status` warns about the clocks.
#[tokio::test] // Covers T14.
#[ignore = "needs libfaketime"]
async fn cluster_recovers_from_clock_jump_under_load() {
    let status = commit_after_clocks_were_ahead(0).await;
    assert!(status.warnings.concat().contains("400 days"), "{status:?}");
}

/// T14: a new cluster has no log time to check its clocks against, so it trusts them. Its watermark still
/// lags far enough behind.
#[tokio::test] // Covers T14.
#[ignore = "needs libfaketime"]
async fn cluster_recovers_from_clocks_ahead_at_bootstrap() {
    let status = commit_after_clocks_were_ahead(400).await;
    let now = synod_proto::environment::WallClock::system().now();
    assert!(
        status.log_time_unix_ms > now.plus(399 * 86_400_000).0,
        "{status:?}"
    );
}
