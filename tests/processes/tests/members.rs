//! Replicas whose data directory was cloned, rolled back or lost, and membership changes.

use std::path::Path;
use std::time::Duration;

use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::process::{ChildProcess, ReservedPort, Signal, command, run};
use synod_rigs::{assert_fastest_run_within, eventually};
use tokio::time::sleep;

/// Time for which the clones keep running once they are waiting for admission.
const CLONE_RUN_TIME: Duration = Duration::from_secs(3);

fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

/// L10: clones of two running replicas' data directories are started on other addresses. The clones must
/// wait, and the originals continue undisturbed, even after a restart.
#[tokio::test] // Covers L10.
async fn cloned_replicas_do_not_disturb_originals() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new("copied", directory.path()).with_stable_leader();
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let mut copies = Vec::new();
    for id in [1, 2] {
        let copy = directory.path().join(format!("copy-{id}"));
        copy_directory(&cluster.data(id), &copy);
        let (port, mut start) = (ReservedPort::take(), cluster.command_on(id, &copy));
        start.args(["--listen", &port.address()]);
        let mut process = ChildProcess::start(&format!("copy-{id}"), start, directory.path());
        process.line("listening").await;
        copies.push((process, port));
    }
    eventually("the clones are waiting", async || {
        let waits =
            |copy: &(ChildProcess, _)| copy.0.log_output().contains("still connected to another process");
        copies.iter().all(waits)
    })
    .await;
    sleep(CLONE_RUN_TIME).await;
    assert_eq!(cluster.leader().await, leader, "the leader is unchanged");
    for (copy, _) in copies {
        assert_eq!(copy.terminate().await, Some(0));
    }
    for id in [1, 2] {
        cluster.kill(id).await;
        cluster.start_replica(id).await;
        cluster.leader().await;
        eventually("the original is admitted", async || {
            (cluster.status(id).await?.admission == "admitted").then_some(())
        })
        .await;
    }
}

/// L10, A12: a replica's data directory is rolled back to an older copy that lacks its latest promises. The
/// replica does not vote until it is readmitted, and then counts toward the quorum.
#[tokio::test] // Covers L10.
async fn rolled_back_data_directory_requires_readmission() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("put-back", directory.path()).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    let (data, copy) = (cluster.data(follower), directory.path().join("copy"));
    cluster.kill(follower).await;
    copy_directory(&data, &copy);
    cluster.start_replica(follower).await;
    eventually("the restarted replica is admitted", async || {
        (cluster.status(follower).await?.admission == "admitted").then_some(())
    })
    .await;
    cluster.kill(follower).await;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&copy, &data).unwrap();
    cluster.start_replica(follower).await;
    eventually("the stale copy is rejected", async || {
        let text = cluster.status(follower).await?.admission_text;
        text.contains("older copy").then_some(())
    })
    .await;
    readmit(&cluster, follower).await;
    cluster.kill(leader).await;
    cluster.leader().await;
}

/// Runs the command that `synod status` suggests for a rejected replica, and waits until the replica is
/// admitted.
async fn readmit(cluster: &Cluster, id: u32) {
    let suggestion = format!("synod member readmit {id}");
    eventually("status suggests the command", async || {
        let mut status = command("synod");
        status.args(["status", "--endpoints", &cluster.addresses()]);
        String::from_utf8_lossy(&run(status).await.stdout).contains(&suggestion)
    })
    .await;
    // The leader may learn of the rejection slightly later than the replica itself.
    eventually("the command succeeds", async || {
        let arguments = [
            "member",
            "readmit",
            &id.to_string(),
            "--author",
            "ada",
            "--reason",
            "a new disk",
        ];
        cluster.cli(&arguments).await.0 == Some(0)
    })
    .await;
    eventually("the replica is admitted again", async || {
        (cluster.status(id).await?.admission == "admitted").then_some(())
    })
    .await;
}

/// A background load of two-branch transactions that runs until the test stops it.
pub(crate) struct BenchLoad(ChildProcess);

impl BenchLoad {
    /// Starts `synod bench` with these options and waits for its first commit. Before that, the cluster is not
    /// under load and [`stop`](Self::stop) would kill the process before it handles signals.
    pub(crate) async fn start(cluster: &Cluster, options: &[&str]) -> Self {
        let leader = cluster.busy_leader().await;
        let outcome_count = async || Some(cluster.status(leader).await?.outcome_count);
        let before = eventually("the leader reports its status", outcome_count).await;
        let mut load = command("synod");
        load.args(["bench", "--json", "--branches", "2"])
            .args(["--warm-up", "0", "--seconds", "3600"])
            .args(options)
            .args(["--endpoints", &cluster.addresses()]);
        let load = Self(ChildProcess::start("load", load, cluster.directory()));
        eventually("the load commits", async || {
            (outcome_count().await? > before).then_some(())
        })
        .await;
        load
    }

    /// Stops the load and returns the statistics of `synod bench`.
    pub(crate) async fn stop(mut self) -> serde_json::Value {
        self.0.signal(Signal::TERM);
        let stats = self.0.line("").await;
        assert_eq!(self.0.wait().await, Some(0), "{}", self.0.log_output());
        let stats: serde_json::Value = serde_json::from_str(&stats).unwrap();
        assert_ne!(stats["transactions"], 0, "{stats}");
        stats
    }
}

/// L10: a follower loses its disk under load and is readmitted. The leader then crashes, and a majority
/// remains only because the follower counts again.
#[tokio::test] // Covers L10.
async fn wiped_replica_counts_toward_quorum_after_readmission() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("wiped", directory.path()).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    let load = BenchLoad::start(&cluster, &["--in-flight", "8"]).await;
    cluster.wipe(follower).await;
    readmit(&cluster, follower).await;
    cluster.kill(leader).await;
    cluster.busy_leader().await;
    load.stop().await;
}

/// Under load, each replica in turn gets an empty disk, as if its machine had been replaced.
#[tokio::test] // Covers L10.
async fn all_replicas_are_replaced_under_load() {
    assert_fastest_run_within(Duration::from_secs(3), replace_all_replicas).await;
}

/// Returns the latency of the slowest transaction.
async fn replace_all_replicas() -> Duration {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("replaced", directory.path()).await;
    cluster.leader().await;
    let load = BenchLoad::start(&cluster, &["--in-flight", "8"]).await;
    for id in REPLICAS {
        cluster.wipe(id).await;
        readmit(&cluster, id).await;
    }
    let stats = load.stop().await;
    assert_eq!(stats["aborted"], 0, "{stats}");
    let leader = cluster.leader().await;
    let outcome_count = cluster.status(leader).await.unwrap().outcome_count;
    assert!(Some(outcome_count) >= stats["transactions"].as_u64(), "{stats}");
    Duration::from_micros(stats["latency_us"]["max"].as_u64().unwrap())
}

/// L10: a data directory is lost before all replicas have started for the first time, and the replica is
/// readmitted.
#[tokio::test] // Covers L10.
async fn replica_wiped_during_bootstrap_is_readmitted() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new("emptied", directory.path());
    cluster.start_replica(1).await;
    cluster.start_replica(2).await;
    // This shows that replica 1 has recorded the incarnation of replica 2.
    eventually("replica 2 is waiting only for replica 3", async || {
        let text = cluster.status(2).await?.admission_text;
        text.contains("waiting for replica 3 to").then_some(())
    })
    .await;
    cluster.wipe(2).await;
    cluster.start_replica(3).await;
    readmit(&cluster, 2).await;
    cluster.kill(1).await;
    cluster.leader().await;
}

/// An operator transfers leadership to each replica in turn under load. The previous leader becomes a
/// follower and can lead again later.
#[tokio::test]
async fn leader_transfer_under_load_aborts_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new("handed-over", directory.path()).with_stable_leader();
    cluster.start_all().await;
    let first = cluster.leader().await;
    let lead = async |cluster: &Cluster, id: u32| {
        let mut lead = command("synod");
        lead.args([
            "member",
            "lead",
            &id.to_string(),
            "--endpoints",
            &cluster.addresses(),
        ]);
        lead.args(["--author", "ada", "--reason", "a busy machine"]);
        run(lead).await
    };

    // This comes first, because the transfers lengthen the timeout that detects the replica's absence (L11).
    let down = first % 3 + 1;
    cluster.kill(down).await;
    let rejected = eventually("the leader detects that the replica is down", async || {
        let rejected = lead(&cluster, down).await;
        let text = String::from_utf8_lossy(&rejected.stderr).into_owned();
        text.contains("is unreachable").then_some(rejected)
    });
    assert_eq!(rejected.await.status.code(), Some(1));
    assert_eq!(cluster.leader().await, first);
    cluster.start_replica(down).await;
    // A replica that sees the leader step down, but does not hear from its successor, starts an election.
    cluster.wait_until_connected().await;

    let load = BenchLoad::start(&cluster, &["--in-flight", "8"]).await;
    for offset in 0..6 {
        let next = (first + offset) % 3 + 1;
        // Until the replica has responded to the current leader and caught up, the request changes nothing.
        let led = eventually("the replica has caught up", async || {
            let led = lead(&cluster, next).await;
            let text = String::from_utf8_lossy(&led.stderr);
            let is_behind = text.contains("is unreachable") || text.contains("it is still catching up");
            (!is_behind).then_some(led)
        })
        .await;
        assert!(led.status.success(), "{}", String::from_utf8_lossy(&led.stderr));
        assert_eq!(cluster.busy_leader().await, next);
    }
    let stats = load.stop().await;
    assert_eq!(stats["aborted"], 0, "{stats}");
}

/// L6: under load, a cluster migrates to new machines with new replica ids. A random replica is killed during
/// each replacement, and the new replica is killed after it. Finally the new replicas restart with a
/// configuration that lists none of the old ones.
#[tokio::test] // Covers L6.
#[ignore = "quiet"]
async fn cluster_migrates_to_new_machines_under_load() {
    assert_fastest_run_within(Duration::from_secs(3), migrate_cluster).await;
}

/// Returns the latency of the slowest transaction.
async fn migrate_cluster() -> Duration {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("moved", directory.path()).await;
    cluster.leader().await;
    cluster.expand(&[4, 5, 6]).await;
    let load = BenchLoad::start(&cluster, &["--in-flight", "8"]).await;
    for (old, new) in [(1, 4), (2, 5), (3, 6)] {
        let numbers = [old, new].map(|id: u32| id.to_string());
        let audit_args = ["--author", "ada", "--reason", "another rack"];
        let arguments = [&["member", "replace", &numbers[0], &numbers[1]][..], &audit_args].concat();
        let mut first = command("synod");
        first.args(&arguments).args(["--endpoints", &cluster.addresses()]);
        let first = tokio::spawn(run(first));
        let running: Vec<u32> = (1..=6).filter(|id| cluster.is_running(*id)).collect();
        let victim = running[rand::random_range(0..running.len())];
        let after = Duration::from_millis(rand::random_range(0..600));
        eprintln!("killing replica {victim} {after:?} after the command to replace {old} with {new}");
        tokio::time::sleep(after).await;
        cluster.kill(victim).await;
        cluster.start_replica(victim).await;
        first.await.unwrap();
        // The command is rejected while the killed replica is unavailable, and is safe to retry.
        eventually("the replacement succeeds", async || {
            let (code, _) = cluster.cli(&arguments).await;
            code == Some(0)
        })
        .await;
        cluster.leave(old).await;
        cluster.kill(new).await;
        cluster.start_replica(new).await;
    }
    let stats = load.stop().await;
    assert_eq!(stats["aborted"], 0, "{stats}");

    for id in [4, 5, 6] {
        assert_eq!(cluster.terminate(id).await, Some(0));
    }
    for id in [4, 5, 6] {
        cluster.start_replica(id).await;
    }
    let leader = cluster.leader().await;
    let status = cluster.status(leader).await.unwrap();
    assert!(
        Some(status.outcome_count) >= stats["transactions"].as_u64(),
        "{stats}"
    );
    let voters: Vec<_> = status
        .members
        .iter()
        .map(|one| (one.replica, &*one.role))
        .collect();
    assert_eq!(voters, [(4, "voter"), (5, "voter"), (6, "voter")]);
    Duration::from_micros(stats["latency_us"]["max"].as_u64().unwrap())
}
