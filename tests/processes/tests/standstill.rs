//! Two things that once stopped a cluster for a long time: a register that is full, and clocks that were far ahead.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use synod::stores::redb::RedbResource;
use synod::{CommitError, Committed, Participant, Resource};
use synod_processes::cluster::{Cluster, REPLICAS};
use synod_processes::eventually;
use synod_processes::program::{Program, command};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

/// Half of a transaction's deadline: a row that is free by then did not wait for the deadline.
const FREE_WITHIN: Duration = Duration::from_secs(15);

/// A service with one database.
struct Shop {
    participant: Participant,
    stock: Resource<RedbResource>,
}

impl Shop {
    async fn open(cluster: &Cluster) -> Self {
        let participant = cluster.participant().await;
        let stock = RedbResource::open(cluster.directory().join("stock.redb")).unwrap();
        let stock = participant.attach(stock).await.unwrap();
        Self { participant, stock }
    }

    /// Changes always the same row. Asks again while an earlier transaction has the row locked.
    async fn sell(&self) -> Result<Committed, CommitError> {
        loop {
            let txn = self.participant.begin();
            let selling = txn.branch(&self.stock, async |mut tx| {
                Ok(tx.put("stock", "bolt", "sold").await?)
            });
            if selling.await.is_ok() {
                return txn.commit().await;
            }
        }
    }
}

/// Commits transactions without branches, until it is dropped.
fn bench(cluster: &Cluster, mut synod: Command) -> Program {
    synod.args(["bench", "--warm-up", "0", "--seconds", "3600"]);
    synod.args(["--endpoints", &cluster.addresses()]);
    Program::start("load", synod, cluster.directory())
}

/// T14: `synod bench` fills the register, and a service goes on trying. Each commit is refused and leaves a prepared
/// branch, whose abort finds no room either. The row is free again all the same.
#[tokio::test]
async fn t14_a_service_that_goes_on_trying_at_a_full_register_keeps_no_row_locked() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new("crowded", directory.path());
    let config = directory.path().join("synod.toml");
    fs::write(&config, "outcome_count_max = 10000\n").unwrap();
    for id in REPLICAS {
        let mut start = cluster.command(id);
        start.arg("--config").arg(&config);
        cluster.start_by(id, start).await;
    }
    let shop = Shop::open(&cluster).await;
    let load = bench(&cluster, command("synod"));
    eventually("the register is full", async || {
        let status = cluster.status(cluster.busy_leader().await).await?;
        (status.outcome_count >= 10_000).then_some(())
    })
    .await;
    drop(load);
    for _ in 0..2 {
        let refused = timeout(FREE_WITHIN, shop.sell()).await.expect("the row is free");
        assert!(matches!(refused, Err(CommitError::Overloaded(_))), "{refused:?}");
    }
    let (_, status) = cluster.ask(&["status"]).await;
    assert!(status.to_string().contains("the register is full"), "{status}");
}

/// A wall clock for processes, which the test sets while they run. `./tests/run` installs libfaketime.
struct FalseClock(PathBuf);

impl FalseClock {
    fn new(directory: &Path) -> Self {
        Self(directory.join("clock"))
    }

    fn set_ahead(&self, days: u32) {
        // Renamed, so that no process reads half a file.
        let new = self.0.with_extension("new");
        fs::write(&new, format!("+{days}d\n")).unwrap();
        fs::rename(new, &self.0).unwrap();
    }

    fn shown_to(&self, mut command: Command) -> Command {
        command
            .env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1")
            .env("FAKETIME_TIMESTAMP_FILE", &self.0)
            .env("FAKETIME_NO_CACHE", "1")
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        command
    }
}

/// Puts one second of load on a cluster while all clocks are 400 days ahead, sets them right, and commits. Returns the
/// leader's status while the clocks were ahead.
async fn commit_after_clocks_were_ahead(days_at_start: u32) -> synod_proto::v1::StatusReply {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new("ahead", directory.path());
    let clock = FalseClock::new(directory.path());
    clock.set_ahead(days_at_start);
    for id in REPLICAS {
        cluster.start_by(id, clock.shown_to(cluster.command(id))).await;
    }
    cluster.leader().await;
    clock.set_ahead(400);
    let load = bench(&cluster, clock.shown_to(command("synod")));
    eventually("the load has begun", async || {
        let status = cluster.status(cluster.busy_leader().await).await?;
        (status.session_count > 0).then_some(())
    })
    .await;
    sleep(Duration::from_secs(1)).await;
    drop(load);
    let status = cluster.status(cluster.leader().await).await.unwrap();
    clock.set_ahead(0);

    let shop = Shop::open(&cluster).await;
    let committed = shop.sell().await.expect("a new transaction has not expired");
    committed.delivered(FREE_WITHIN).await.unwrap();
    status
}

/// T14: the log's time does not follow the leap, and `synod status` tells of the clocks.
#[tokio::test]
async fn t14_clocks_that_leap_ahead_under_load_cost_nothing_afterwards() {
    let status = commit_after_clocks_were_ahead(0).await;
    assert!(status.warnings.concat().contains("400 days"), "{status:?}");
}

/// T14: a new cluster has no log to measure its clocks by, and believes them. Its watermark still lags far enough.
#[tokio::test]
async fn t14_clocks_that_are_ahead_at_the_first_start_cost_nothing_afterwards() {
    let status = commit_after_clocks_were_ahead(400).await;
    let now = synod_proto::environment::WallClock::system().now();
    assert!(status.stamp_unix_ms > now.plus(399 * 86_400_000).0, "{status:?}");
}
