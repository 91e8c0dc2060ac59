//! J9: `fixtures/directory-2` is a data directory in format 2. It belongs to a one-replica cluster that was restored
//! from a backup, and holds outcomes and a value from before and after the restore.
//!
//! Add a directory for each new format, and remove none: start the cluster `before`, abort a transaction and set the
//! value `colour`, take a backup, restore it, abort another transaction, set `colour` to `green`, and stop the replica.

use crate::cli::{directory, json, run, run_json, spawn};
use serde_json::Value;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

const CHECKPOINT_UP_TO: u64 = 100_000_000_003;
const APPLIED_UP_TO: u64 = 100_000_000_006;
const APPLIED_HASH: &str = "5055e62d1038386a";
const ABORTED: [&str; 2] = [
    "01a2bef4-911b-74be-bfbb-63c92143a935",
    "01a2bef4-9dbf-7266-83c4-a5196dd9c2d5",
];

fn copy_of(name: &str, to: &Path) -> PathBuf {
    let from = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures")
        .join(name);
    let to = to.join(name);
    std::fs::create_dir(&to).expect("a new directory");
    for entry in std::fs::read_dir(from).expect("the fixture exists") {
        let entry = entry.expect("readable");
        std::fs::copy(entry.path(), to.join(entry.file_name())).expect("copied");
    }
    to
}

#[tokio::test] // Covers J9.
async fn a_data_directory_of_format_2_is_read() {
    let temporary = directory();
    let data = copy_of("directory-2", temporary.path());
    let data = data.to_str().expect("UTF-8");
    let dump = json(&run(&["dump", "--data", data, "--json"]).await);
    let held = ["checkpoint_up_to", "applied_up_to", "applied_hash"].map(|name| &dump[name]);
    let expected: [Value; 3] = [CHECKPOINT_UP_TO.into(), APPLIED_UP_TO.into(), APPLIED_HASH.into()];
    assert_eq!(held, expected.each_ref(), "the state is unchanged");
    assert_eq!(
        (&dump["problems"], &dump["corrupt"]),
        (&Value::Array(vec![]), &Value::Array(vec![]))
    );

    let address = {
        let free = TcpListener::bind("127.0.0.1:0").expect("a free port");
        free.local_addr().expect("an address").to_string()
    };
    let peer = format!("1={address}");
    let own = ["start", "--cluster", "before", "--replica", "1"];
    let mut replica = spawn(&[&own[..], &["--data", data, "--peer", &peer]].concat());
    let address = replica.line("listening ").await;
    for gtid in ABORTED {
        let got = run_json(&["txn", "get", gtid], &address).await;
        assert_eq!(got["status"], "aborted", "{got}");
    }
    let colour = run(&["value", "get", "colour", "--endpoints", &address]).await;
    assert_eq!(String::from_utf8_lossy(&colour.stdout).trim(), "green");
    assert_eq!(replica.terminate().await, Some(0));
}

/// Builds before 0.1.0 wrote format 1. A checkpoint has the format of a backup.
#[tokio::test] // Covers J9.
async fn a_data_directory_or_backup_of_format_1_is_rejected() {
    let temporary = directory();
    let (old, new) = (
        copy_of("directory-1", temporary.path()),
        temporary.path().join("new"),
    );
    let backup = old.join("checkpoint-0000000001-0000100000000003-0000100000000003-0000000001.state");
    let [old, new, backup] = [&old, &new, &backup].map(|path| path.to_str().expect("UTF-8"));
    let own = "--cluster=before --replica=1 --peer=1=127.0.0.1:7401 --listen=127.0.0.1:0";
    let own: Vec<_> = own.split(' ').collect();
    for (command, expected) in [
        (
            &["start", "--data", old][..],
            "has directory format 1, but this binary reads format 2",
        ),
        (
            &["restore", "directory", "--data", new, "--from", backup],
            "unsupported format 1",
        ),
    ] {
        let output = run(&[command, &own].concat()).await;
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(expected), "{error}");
    }
}
