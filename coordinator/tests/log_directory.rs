//! The data directory: it has one owner and one process at a time, and is never begun afresh by mistake (L10, J3, J4).

use crate::log_support::{accepted, one, segment, segments_of, unfinished};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use synod_coordinator::config::Settings;
use synod_coordinator::data_dir::{Directory, DirectoryError};
use synod_coordinator::log::{Disk, LogError, Opened};
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::paxos::Slot;
use synod_proto::ids::ReplicaId;

fn replicas(ids: &[u8]) -> BTreeSet<ReplicaId> {
    ids.iter().copied().map(ReplicaId).collect()
}

/// The settings of replica 1 of three.
fn settings(path: &Path) -> Settings {
    let peers = [1, 2, 3].map(|id| (ReplicaId(id), format!("r{id}:1")));
    let cluster = "test".parse().expect("a cluster id");
    Settings {
        segment_bytes: segments_of(4).segment_bytes,
        ..Settings::new(cluster, ReplicaId(1), peers.into(), path.to_owned())
    }
}

fn open(path: &Path) -> Result<Directory, DirectoryError> {
    Directory::open(&settings(path))
}

/// What is in a directory: names and content.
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
fn a_new_directory_is_made_and_keeps_its_identity() {
    let (_temporary, path) = temporary();
    let directory = open(&path).expect("is made");
    let identity = directory.identity().clone();
    assert_eq!(
        (identity.cluster.as_str(), identity.replica),
        ("test", ReplicaId(1))
    );
    let Opened {
        mut log, recovered, ..
    } = directory.open_log().expect("an empty log");
    assert_eq!(recovered, synod_coordinator_core::durable::Recovered::default());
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
fn two_directories_are_two_incarnations() {
    let (_first, first) = temporary();
    let (_second, second) = temporary();
    let incarnation = |path: &Path| open(path).expect("is made").identity().incarnation;
    assert_ne!(incarnation(&first), incarnation(&second));
}

#[test]
fn an_empty_directory_and_a_fresh_file_system_are_taken() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    fs::create_dir(temporary.path().join("lost+found")).expect("is made");
    let identity = open(temporary.path()).expect("is made").identity().clone();
    assert_eq!(*open(temporary.path()).expect("opens").identity(), identity);
}

/// In this test's second process: says whether the directory is locked.
#[test]
#[ignore = "run by `a_second_process_is_locked_out`"]
fn second_process() {
    let path = std::env::var_os("SYNOD_TEST_DIRECTORY").expect("set by the first process");
    let result = open(Path::new(&path));
    println!(
        "second process: {}",
        if matches!(result, Err(DirectoryError::Locked)) {
            "locked"
        } else {
            "free"
        }
    );
}

#[test]
fn a_second_process_is_locked_out_for_as_long_as_the_log_is_open() {
    let (_temporary, path) = temporary();
    let ask = || {
        let output = Command::new(std::env::current_exe().expect("this test"))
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
            .find(|answer| text.contains(&format!("second process: {answer}")))
            .expect("it answers")
    };
    let directory = open(&path).expect("is made");
    assert_eq!(ask(), "locked");
    assert!(
        matches!(open(&path), Err(DirectoryError::Locked)),
        "nor twice by one process"
    );
    let log = directory.open_log().expect("opens").log;
    drop(directory);
    assert_eq!(ask(), "locked", "whoever can write holds the lock");
    drop(log);
    assert_eq!(ask(), "free");
}

#[test]
fn another_cluster_or_replica_is_refused() {
    let (_temporary, path) = temporary();
    drop(open(&path).expect("is made"));
    let before = listing(&path);
    let other = Settings {
        cluster: "other".parse().expect("a cluster id"),
        ..settings(&path)
    };
    assert_eq!(
        Directory::open(&other).expect_err("another cluster").to_string(),
        "belongs to cluster `test`, not `other`: name the right cluster or another directory"
    );
    let other = Settings {
        replica: ReplicaId(2),
        ..settings(&path)
    };
    let refused = Directory::open(&other).expect_err("another replica").to_string();
    assert!(refused.starts_with("belongs to replica 1, not 2"), "{refused}");
    assert!(before == listing(&path));
}

/// L6: another set of replicas has other quorums. So the replicas count for which the directory was made, whatever a
/// later configuration names. Only a directory that never took part can be made for others.
#[test]
fn a_directory_keeps_the_replicas_that_it_was_made_for() {
    let (_temporary, path) = temporary();
    drop(open(&path).expect("is made"));
    let mut others = settings(&path);
    others.peers.remove(&ReplicaId(3));
    let mut directory = Directory::open(&others).expect("opens");
    assert_eq!(directory.founders(), &replicas(&[1, 2, 3]));
    directory.found_with(&replicas(&[1, 2])).expect("is written");
    drop(directory);
    assert_eq!(open(&path).expect("opens").founders(), &replicas(&[1, 2]));
}

#[test]
fn a_foreign_directory_is_refused_and_left_as_it_was() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    fs::write(temporary.path().join("thesis.txt"), "irreplaceable").expect("writes");
    let before = listing(temporary.path());
    let error = open(temporary.path()).expect_err("foreign");
    assert!(
        matches!(&error, DirectoryError::Foreign(entry) if entry == "thesis.txt"),
        "{error}"
    );
    assert!(before == listing(temporary.path()), "not even a lock file");

    let file = temporary.path().join("thesis.txt");
    assert!(matches!(open(&file), Err(DirectoryError::NotADirectory)));
    assert!(matches!(
        open(&file.join("below")),
        Err(DirectoryError::Unwritable(_))
    ));
}

#[test]
fn a_directory_that_cannot_be_made_is_refused() {
    // The one file system on every Linux machine in which not even root can make a directory.
    let error = open(Path::new("/proc/synod-test")).expect_err("not in /proc");
    assert!(matches!(error, DirectoryError::Unwritable(_)), "{error}");
}

/// Traps J4: a log without its identity is a loss, not a new beginning.
#[test]
fn a_log_without_identity_is_refused() {
    let (_temporary, path) = temporary();
    drop(open(&path).expect("is made"));
    fs::remove_file(path.join("identity")).expect("removed");
    assert!(matches!(open(&path), Err(DirectoryError::IdentityMissing(_))));
    // A left-over `identity.new` does not help either, once the log has more than its first segment.
    fs::write(path.join("identity.new"), "").expect("writes");
    fs::copy(path.join(segment(1)), path.join(segment(2))).expect("copies");
    let before = listing(&path);
    assert!(matches!(open(&path), Err(DirectoryError::IdentityMissing(_))));
    assert!(before == listing(&path));
}

/// Traps J4, the other way round.
#[test]
fn an_identity_without_log_is_refused() {
    let (_temporary, path) = temporary();
    drop(open(&path).expect("is made"));
    fs::remove_file(path.join(segment(1))).expect("removed");
    let directory = open(&path).expect("the identity is there");
    assert!(matches!(directory.open_log(), Err(LogError::NoSegments)));
}

#[test]
fn another_format_or_a_damaged_identity_is_refused() {
    let (_temporary, path) = temporary();
    drop(open(&path).expect("is made"));
    let text = fs::read_to_string(path.join("identity")).expect("readable");
    let refused = |text: &str| {
        fs::write(path.join("identity"), text).expect("writes");
        open(&path).expect_err("refused")
    };
    let later = text.replace("format = 1", "format = 2\nnovelty = true");
    assert!(matches!(refused(&later), DirectoryError::UnknownFormat(2)));
    // An unknown format is reported as such, even if it lacks a key.
    let earlier = text
        .replace("format = 1", "format = 0")
        .replace("replicas = [1, 2, 3]\n", "");
    assert!(matches!(refused(&earlier), DirectoryError::UnknownFormat(0)));
    let damaged = [
        String::new(),
        "format = ".to_owned(),
        text.replace("format = 1", ""),
        text.replace("replicas = ", "others = "),
        text.replace("replica = 1", "replica = 1000"),
        text.replace("cluster = \"test\"", "cluster = \"Not A Name\""),
        text.replace("incarnation = \"", "incarnation = \"x"),
        format!("{text}\nunknown = 1"),
    ];
    for damaged in damaged {
        assert!(
            matches!(refused(&damaged), DirectoryError::IdentityUnreadable(_)),
            "{damaged}"
        );
    }
    fs::write(path.join("identity"), text).expect("writes");
    assert!(open(&path).is_ok());
}

/// A crash at any step of the making: the next start begins again.
#[test]
fn a_making_that_was_interrupted_is_begun_again() {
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

/// A crash while a directory is made from a backup: it never begins empty, and the same command makes it again.
#[test]
fn a_restore_that_was_interrupted_is_begun_again_and_nothing_else() {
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
    let refused = open(path).expect_err("a start would forget the backup");
    assert!(matches!(refused, DirectoryError::HalfRestored), "{refused}");
    let machine = Machine::default().restored(&replicas(&[1, 2, 3]));
    Directory::restore(&settings(path), &machine).expect("is made");
    let opened = open(path).expect("it is whole").open_log();
    assert_eq!(opened.expect("readable").machine, Some(machine));
}

/// L3, J4: a directory with an identity once had a whole first segment. An unfinished file does not replace it.
#[test]
fn a_first_segment_that_was_cut_or_lost_is_refused() {
    let (_temporary, path) = temporary();
    drop(open(&path).expect("is made"));
    let whole = fs::read(path.join(segment(1))).expect("readable");
    for length in [0, 50, 4096] {
        fs::write(path.join(segment(1)), &whole[..length]).expect("writes");
        let opened = open(&path).expect("the identity is there").open_log();
        assert!(
            matches!(opened, Err(LogError::EndLost { segment: 1, .. })),
            "{length}"
        );
    }
    fs::rename(path.join(segment(1)), path.join(unfinished(1))).expect("renames");
    let opened = open(&path).expect("the identity is there").open_log();
    assert!(matches!(opened, Err(LogError::NoSegments)));
    assert!(
        path.join(unfinished(1)).exists(),
        "a log that is refused is left as it is"
    );
}

/// On real files: what an interrupted making left is removed, and a segment never replaces another.
#[test]
fn an_unfinished_segment_is_removed_at_the_start() {
    let (_temporary, path) = temporary();
    let directory = open(&path).expect("is made");
    fs::write(path.join(unfinished(2)), "half").expect("writes");
    let mut log = directory.open_log().expect("opens").log;
    assert!(!path.join(unfinished(2)).exists());
    // One that appears meanwhile is in nobody's way either.
    fs::write(path.join(unfinished(2)), "half").expect("writes");
    for slot in 1..=9 {
        let value = vec![7; 5000];
        log.append(&one(slot, value)).expect("appends");
    }
    let names: Vec<String> = listing(&path).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names[2..], [1, 2, 3, 4, 5].map(segment), "{names:?}");

    let disk = directory.disk();
    disk.create(&unfinished(9), 4096).expect("is made");
    let error = disk
        .rename(&unfinished(9), &segment(1))
        .expect_err("there is one");
    assert_eq!(error.kind(), std::io::ErrorKind::AlreadyExists);
    assert!(disk.rename("nothing", &segment(9)).is_err());
}
