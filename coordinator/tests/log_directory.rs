//! Tests of the data directory: it has one owner, is used by one process at a time, and is never
//! reinitialized by mistake (L10, J3, J4).

use crate::log_support::{accepted, one, segment, segments_of, unfinished};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use synod_coordinator::config::ReplicaSettings;
use synod_coordinator::data_dir::{DataDir, DataDirError};
use synod_coordinator::log::{Disk, LogError, OpenedLog};
use synod_coordinator_core::paxos::Slot;
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::ids::ReplicaId;
use synod_snapshots::transcript;

fn replicas(ids: &[u8]) -> BTreeSet<ReplicaId> {
    ids.iter().copied().map(ReplicaId).collect()
}

/// Returns the settings of replica 1 of three.
fn settings(path: &Path) -> ReplicaSettings {
    let peers = [1, 2, 3].map(|id| (ReplicaId(id), format!("r{id}:1")));
    let cluster = "test".parse().expect("a valid cluster name");
    ReplicaSettings {
        segment_bytes: segments_of(4).segment_bytes,
        ..ReplicaSettings::new(cluster, ReplicaId(1), peers.into(), path.to_owned())
    }
}

fn open(path: &Path) -> Result<DataDir, DataDirError> {
    DataDir::open(&settings(path))
}

/// Returns the names and contents of a directory's files.
fn listing(path: &Path) -> Vec<(String, Option<Vec<u8>>)> {
    let entries = fs::read_dir(path).expect("readable");
    let mut listing: Vec<_> = entries
        .map(|entry| {
            let entry = entry.expect("readable");
            let name = entry.file_name().to_string_lossy().into_owned();
            (name, fs::read(entry.path()).ok())
        })
        .collect();
    listing.sort();
    listing
}

fn temporary() -> (tempfile::TempDir, PathBuf) {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let path = temporary.path().join("some/where");
    (temporary, path)
}

#[test]
fn new_directory_is_initialized_and_keeps_its_identity() {
    let (_temporary, path) = temporary();
    let directory = open(&path).expect("the directory is created");
    let identity = directory.identity().clone();
    assert_eq!(
        (identity.cluster.as_str(), identity.replica),
        ("test", ReplicaId(1))
    );
    let OpenedLog {
        mut log, recovered, ..
    } = directory.open_log().expect("an empty log");
    assert_eq!(
        recovered,
        synod_coordinator_core::durable::RecoveredState::default()
    );
    log.append(&one(1, "v")).expect("appends");
    drop((directory, log));

    let directory = open(&path).expect("opens");
    assert_eq!(*directory.identity(), identity);
    let log = directory.open_log().expect("the same log").log;
    assert_eq!(log.read(Slot(1)).expect("readable"), Some(accepted(1, 1, "v")));
    let names: Vec<String> = listing(&path).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, ["identity", "lock", "segment-0000000001.log"]);
}

#[test]
fn each_directory_has_its_own_incarnation() {
    let (_first, first) = temporary();
    let (_second, second) = temporary();
    let incarnation = |path: &Path| {
        open(path)
            .expect("the directory is created")
            .identity()
            .incarnation
    };
    assert_ne!(incarnation(&first), incarnation(&second));
}

#[test]
fn empty_directory_and_fresh_file_system_are_accepted() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    fs::create_dir(temporary.path().join("lost+found")).expect("the directory is created");
    let identity = open(temporary.path())
        .expect("the directory is initialized")
        .identity()
        .clone();
    assert_eq!(*open(temporary.path()).expect("opens").identity(), identity);
}

/// Runs as the second process of the lock test, and prints whether the directory is locked.
#[test]
#[ignore = "run by `second_process_is_locked_out_while_the_log_is_open`"]
fn second_process() {
    let path = std::env::var_os("SYNOD_TEST_DIRECTORY").expect("set by the first process");
    let result = open(Path::new(&path));
    println!(
        "second process: {}",
        if matches!(result, Err(DataDirError::Locked)) {
            "locked"
        } else {
            "free"
        }
    );
}

#[test]
fn second_process_is_locked_out_while_the_log_is_open() {
    let (_temporary, path) = temporary();
    let probe = || {
        let output = Command::new(std::env::current_exe().expect("the test binary's path"))
            .args([
                "--exact",
                "log_directory::second_process",
                "--ignored",
                "--nocapture",
            ])
            .env("SYNOD_TEST_DIRECTORY", &path)
            .output()
            .expect("runs");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        ["locked", "free"]
            .into_iter()
            .find(|state| text.contains(&format!("second process: {state}")))
            .expect("the second process prints a result")
    };
    let directory = open(&path).expect("the directory is created");
    assert_eq!(probe(), "locked");
    assert!(
        matches!(open(&path), Err(DataDirError::Locked)),
        "the same process cannot open it twice either"
    );
    let log = directory.open_log().expect("opens").log;
    drop(directory);
    assert_eq!(probe(), "locked", "the open log holds the lock");
    drop(log);
    assert_eq!(probe(), "free");
}

#[test]
fn another_cluster_or_replica_is_rejected() {
    let transcript = transcript!();
    let (_temporary, path) = temporary();
    drop(open(&path).expect("the directory is created"));
    let before = listing(&path);
    let other = ReplicaSettings {
        cluster: "other".parse().expect("a valid cluster name"),
        ..settings(&path)
    };
    transcript.add("another cluster", DataDir::open(&other).unwrap_err());
    let other = ReplicaSettings {
        replica: ReplicaId(2),
        ..settings(&path)
    };
    transcript.add("another replica", DataDir::open(&other).unwrap_err());
    assert!(before == listing(&path));
}

/// L6: a different replica set has different quorums, so a directory keeps its initial members regardless of
/// later configuration. They can be changed only in a directory that has never participated.
#[test] // Covers L6.
fn directory_keeps_its_initial_members() {
    let (_temporary, path) = temporary();
    drop(open(&path).expect("the directory is created"));
    let mut others = settings(&path);
    others.peers.remove(&ReplicaId(3));
    let mut directory = DataDir::open(&others).expect("opens");
    assert_eq!(directory.initial_members(), &replicas(&[1, 2, 3]));
    directory
        .set_initial_members(&replicas(&[1, 2]))
        .expect("the identity is rewritten");
    drop(directory);
    assert_eq!(open(&path).expect("opens").initial_members(), &replicas(&[1, 2]));
}

#[test]
fn unrelated_directory_is_rejected_and_left_unchanged() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    fs::write(temporary.path().join("thesis.txt"), "irreplaceable").expect("writes");
    let before = listing(temporary.path());
    let error = open(temporary.path()).expect_err("foreign");
    assert!(
        matches!(&error, DataDirError::UnknownFile(entry) if entry == "thesis.txt"),
        "{error}"
    );
    assert!(
        before == listing(temporary.path()),
        "not even a lock file is created"
    );

    let file = temporary.path().join("thesis.txt");
    assert!(matches!(open(&file), Err(DataDirError::NotADirectory)));
    assert!(matches!(
        open(&file.join("below")),
        Err(DataDirError::Unwritable(_))
    ));
}

#[test]
fn directory_that_cannot_be_created_is_rejected() {
    // On every Linux machine, even root cannot create a directory in this file system.
    let error = open(Path::new("/proc/synod-test")).expect_err("/proc is not writable");
    assert!(matches!(error, DataDirError::Unwritable(_)), "{error}");
}

/// J4: a log without its identity indicates data loss, and is not reinitialized.
#[test] // Covers J4.
fn a_log_without_identity_is_rejected() {
    let (_temporary, path) = temporary();
    drop(open(&path).expect("the directory is created"));
    fs::remove_file(path.join("identity")).expect("removed");
    assert!(matches!(open(&path), Err(DataDirError::IdentityMissing(_))));
    // A leftover `identity.new` does not change that once the log has more than one segment.
    fs::write(path.join("identity.new"), "").expect("writes");
    fs::copy(path.join(segment(1)), path.join(segment(2))).expect("copies");
    let before = listing(&path);
    assert!(matches!(open(&path), Err(DataDirError::IdentityMissing(_))));
    assert!(before == listing(&path));
}

/// J4: the same holds for an identity without its log.
#[test]
fn an_identity_without_log_is_rejected() {
    let (_temporary, path) = temporary();
    drop(open(&path).expect("the directory is created"));
    fs::remove_file(path.join(segment(1))).expect("removed");
    let directory = open(&path).expect("the identity exists");
    assert!(matches!(directory.open_log(), Err(LogError::NoSegments)));
}

#[test]
fn another_format_or_a_corrupt_identity_is_rejected() {
    let (_temporary, path) = temporary();
    drop(open(&path).expect("the directory is created"));
    let text = fs::read_to_string(path.join("identity")).expect("readable");
    let rejected = |text: &str| {
        fs::write(path.join("identity"), text).expect("writes");
        open(&path).expect_err("rejected")
    };
    let later = text.replace("format = 2", "format = 3\nnovelty = true");
    assert!(matches!(rejected(&later), DataDirError::UnknownFormat(3)));
    // An unknown format is reported as such, even if it lacks a key.
    let earlier = text
        .replace("format = 2", "format = 1")
        .replace("replicas = [1, 2, 3]\n", "");
    assert!(matches!(rejected(&earlier), DataDirError::UnknownFormat(1)));
    let corrupt = [
        String::new(),
        "format = ".to_owned(),
        text.replace("format = 2", ""),
        text.replace("replicas = ", "others = "),
        text.replace("replica = 1", "replica = 1000"),
        text.replace("cluster = \"test\"", "cluster = \"Not A Name\""),
        text.replace("incarnation = \"", "incarnation = \"x"),
        format!("{text}\nunknown = 1"),
    ];
    for corrupt in corrupt {
        assert!(
            matches!(rejected(&corrupt), DataDirError::IdentityUnreadable(_)),
            "{corrupt}"
        );
    }
    fs::write(path.join("identity"), text).expect("writes");
    assert!(open(&path).is_ok());
}

/// After a crash at any step of initialization, the next startup starts over.
#[test]
fn interrupted_initialization_starts_over() {
    let remains: [&[&str]; 7] = [
        &[],
        &["lock"],
        &["lock", "identity.new"],
        &["lock", "identity.new", "segment-0000000001.log"],
        &["lock", "identity.new", "segment-0000000001.log.new"],
        &[
            "lock",
            "identity.new",
            "segment-0000000001.log",
            "segment-0000000001.log.new",
        ],
        &["lock", "identity.new", "lost+found"],
    ];
    for remains in remains {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        for name in remains {
            fs::write(temporary.path().join(name), "half").expect("writes");
        }
        let directory = open(temporary.path()).unwrap_or_else(|error| panic!("{remains:?}: {error}"));
        directory.open_log().expect("an empty log");
        assert!(!temporary.path().join("identity.new").exists());
        assert!(!temporary.path().join(unfinished(1)).exists());
    }
}

/// After a crash during a restore, the directory never starts empty, and the same command can be repeated.
#[test]
fn interrupted_restore_can_only_be_repeated() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let path = temporary.path();
    let checkpoint = "checkpoint-0000000001-0000000000000007-0000000000000007-0000000001.state.new";
    for name in [
        "lock",
        "identity.restored.new",
        "segment-0000000001.log",
        checkpoint,
    ] {
        fs::write(path.join(name), "half").expect("writes");
    }
    let rejected = open(path).expect_err("starting would discard the backup");
    assert!(matches!(rejected, DataDirError::PartiallyRestored), "{rejected}");
    let machine = StateMachine::default().restored(&replicas(&[1, 2, 3]));
    DataDir::restore(&settings(path), &machine).expect("the restore succeeds");
    let opened = open(path).expect("the directory is complete").open_log();
    assert_eq!(opened.expect("readable").machine, Some(machine));
}

/// L3, J4: a directory with an identity once had a complete first segment. A partial file cannot replace it.
#[test]
fn truncated_or_missing_first_segment_is_rejected() {
    let (_temporary, path) = temporary();
    drop(open(&path).expect("the directory is created"));
    let whole = fs::read(path.join(segment(1))).expect("readable");
    for length in [0, 50, 4096] {
        fs::write(path.join(segment(1)), &whole[..length]).expect("writes");
        let opened = open(&path).expect("the identity exists").open_log();
        assert!(
            matches!(opened, Err(LogError::TailLost { segment: 1, .. })),
            "{length}"
        );
    }
    fs::rename(path.join(segment(1)), path.join(unfinished(1))).expect("renames");
    let opened = open(&path).expect("the identity exists").open_log();
    assert!(matches!(opened, Err(LogError::NoSegments)));
    assert!(
        path.join(unfinished(1)).exists(),
        "a rejected log is left unchanged"
    );
}

/// On real files, a partially created segment is removed, and a segment never overwrites another.
#[test]
fn partial_segment_is_removed_at_startup() {
    let (_temporary, path) = temporary();
    let directory = open(&path).expect("the directory is created");
    fs::write(path.join(unfinished(2)), "half").expect("writes");
    let mut log = directory.open_log().expect("opens").log;
    assert!(!path.join(unfinished(2)).exists());
    // A partial file that appears later is harmless too.
    fs::write(path.join(unfinished(2)), "half").expect("writes");
    for slot in 1..=9 {
        let value = vec![7; 5000];
        log.append(&one(slot, value)).expect("appends");
    }
    let names: Vec<String> = listing(&path).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names[2..], [1, 2, 3, 4, 5].map(segment), "{names:?}");

    let disk = directory.disk();
    disk.create(&unfinished(9), 4096).expect("the file is created");
    let error = disk
        .rename(&unfinished(9), &segment(1))
        .expect_err("the target exists");
    assert_eq!(error.kind(), std::io::ErrorKind::AlreadyExists);
    assert!(disk.rename("nothing", &segment(9)).is_err());
}
