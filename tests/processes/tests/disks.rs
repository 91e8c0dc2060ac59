//! Full disks and data corruption under running replicas.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::eventually;
use synod_rigs::process::run;
use tokio::process::Command;

use crate::members::BenchLoad;

/// Size of the small disk; more than the load writes.
const DISK_BYTES: usize = 128 << 20;

/// An offset within the first batch of a segment.
const IN_FIRST_BATCH: u64 = 4096 + 16;

/// Wraps a command to run in its own mount namespace, with a small tmpfs at `data`. The tmpfs disappears when
/// the process exits.
fn on_small_disk(data: &Path, command: &Command) -> Command {
    const SCRIPT: &str = r#"mkdir "$1" && mount -t tmpfs -o size="$2" none "$1" && shift 2 && exec "$@""#;
    let mut unshare = Command::new("unshare");
    unshare.args(["--map-root-user", "--mount", "sh", "-c", SCRIPT, "sh"]);
    unshare.arg(data).arg(DISK_BYTES.to_string());
    unshare
        .arg(command.as_std().get_program())
        .args(command.as_std().get_args());
    unshare.env_remove("SYNOD_LOG").kill_on_drop(true);
    unshare
}

/// Fills a replica's small tmpfs and frees it again. The other replicas continue, and the full one resumes
/// automatically.
#[tokio::test]
async fn replica_resumes_after_disk_full() {
    let directory = tempfile::tempdir().unwrap();
    let probe = on_small_disk(&directory.path().join("probe"), &Command::new("true"));
    if !run(probe).await.status.success() {
        eprintln!("skipped: mounting a tmpfs is not permitted here");
        return;
    }
    let mut cluster = Cluster::new("full", directory.path());
    // Use small segments, so that the replica soon needs a new one that does not fit on the disk.
    let config = directory.path().join("synod.toml");
    fs::write(&config, "segment_bytes = 65536\n").unwrap();
    let mut start = cluster.command(3);
    start.arg("--config").arg(&config);
    cluster
        .start_with(3, on_small_disk(&cluster.data(3), &start))
        .await;
    cluster.start_replica(1).await;
    cluster.start_replica(2).await;
    cluster.leader().await;
    let is_read_only = async |cluster: &Cluster| Some(!cluster.status(3).await?.read_only.is_empty());

    let load = BenchLoad::start(&cluster, &["--per-second", "200"]).await;
    let process = cluster.status(3).await.unwrap().process_id;
    let data = format!("/proc/{process}/root{}", cluster.data(3).display());
    let filler = PathBuf::from(data).join("filler");
    let mut file = File::create(&filler).unwrap();
    while file.write_all(&[1; 64 << 10]).is_ok() {}
    eventually("the replica is read-only", async || {
        is_read_only(&cluster).await?.then_some(())
    })
    .await;
    fs::remove_file(filler).unwrap();
    drop(file);
    eventually("the replica resumes", async || {
        (!is_read_only(&cluster).await?).then_some(())
    })
    .await;
    let stats = load.stop().await;
    assert_eq!(stats["aborted"], 0, "{stats}");
    cluster.leader().await;
}

async fn synod(cluster: &Cluster, arguments: &[&str]) -> serde_json::Value {
    let (code, json) = cluster.cli(arguments).await;
    assert_eq!(code, Some(0), "{arguments:?}: {json}");
    json
}

/// Flips one byte of the first file whose name starts with `prefix`.
fn flip(data: &Path, prefix: &str, offset: u64) {
    let entries = fs::read_dir(data).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    names.retain(|path| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with(prefix))
    });
    names.sort();
    let file = File::options().read(true).write(true).open(&names[0]).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[!byte[0]], offset).unwrap();
}

/// L7, A10: one byte is corrupted in one replica's log, and one in another replica's only checkpoint. After a
/// restart, both repair the loss from their peers and can then serve all data without the third replica.
#[tokio::test] // Covers L7.
async fn corrupt_byte_is_repaired_from_peers() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("corrupt", directory.path()).await;
    cluster.leader().await;
    synod(&cluster, &["value", "set", "colour", "green"]).await;
    // A cluster restored from a backup has a checkpoint from the start.
    let backup = directory.path().join("synod.state");
    synod(&cluster, &["backup", "--to", backup.to_str().unwrap()]).await;
    for id in REPLICAS {
        cluster.kill(id).await;
    }
    for id in REPLICAS {
        fs::remove_dir_all(cluster.data(id)).unwrap();
        let restored = run(cluster.restore_command(id, &backup)).await;
        assert!(
            restored.status.success(),
            "{}",
            String::from_utf8_lossy(&restored.stderr)
        );
        cluster.start_replica(id).await;
    }
    cluster.leader().await;
    synod(&cluster, &["value", "set", "shape", "round"]).await;

    flip(&cluster.data(1), "segment-", IN_FIRST_BATCH);
    flip(&cluster.data(2), "checkpoint-", 40);
    for id in [1, 2] {
        cluster.kill(id).await;
        cluster.start_replica(id).await;
        cluster.leader().await;
    }
    assert!(
        cluster.log_output(1).contains("found corruption in the log"),
        "{}",
        cluster.log_output(1)
    );
    // The message depends on whether the corruption was detected before or after the restart.
    let noticed = ["a checkpoint is corrupt", "a checkpoint is unreadable"];
    let is_noticed = noticed.iter().any(|text| cluster.log_output(2).contains(text));
    assert!(is_noticed, "{}", cluster.log_output(2));
    cluster.kill(3).await;
    cluster.leader().await;
    assert_eq!(
        synod(&cluster, &["value", "get", "colour"]).await["value"],
        "green"
    );
    assert_eq!(
        synod(&cluster, &["value", "get", "shape"]).await["value"],
        "round"
    );
}
