//! J9: data directories of former versions: `fixtures/directory-1` of the first one with checkpoints,
//! `fixtures/directory-2` of the last one before the log had a version. Each is of a cluster of one replica that was
//! restored from a backup, with outcomes and a value from before and after that. When a format changes, add a directory
//! of the last version, and remove none.

use crate::cli::{ask, directory, json, run, spawn};
use serde_json::Value;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

struct Former {
    name: &'static str,
    checkpoint_up_to: u64,
    applied_up_to: u64,
    applied_hash: &'static str,
    aborted: [&'static str; 2],
}

const FORMER: [Former; 2] = [
    Former {
        name: "directory-1",
        checkpoint_up_to: 68_719_476_739,
        applied_up_to: 68_719_476_742,
        applied_hash: "41a69075c022e74e",
        aborted: [
            "01a29d64-45bd-7aaf-b37e-5b3494357437",
            "01a29d64-4619-7e6d-8591-c12ec02a5d37",
        ],
    },
    Former {
        name: "directory-2",
        checkpoint_up_to: 100_000_000_007,
        applied_up_to: 100_000_000_009,
        applied_hash: "9e63173360378020",
        aborted: [
            "01a29ece-dcd3-767d-86df-b804695ab954",
            "01a29ece-f81c-710e-a207-f4bcca547d34",
        ],
    },
];

fn copy_of(name: &str, to: &Path) -> PathBuf {
    let from = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures")
        .join(name);
    let to = to.join(name);
    std::fs::create_dir(&to).expect("a new directory");
    for entry in std::fs::read_dir(from).expect("it is there") {
        let entry = entry.expect("readable");
        std::fs::copy(entry.path(), to.join(entry.file_name())).expect("copied");
    }
    to
}

#[tokio::test]
async fn j9_a_directory_of_a_former_version_is_read() {
    for former in FORMER {
        read(&former).await;
    }
}

async fn read(former: &Former) {
    let temporary = directory();
    let data = copy_of(former.name, temporary.path());
    let data = data.to_str().expect("UTF-8");
    let dump = json(&run(&["dump", "--data", data, "--json"]).await);
    let held = ["checkpoint_up_to", "applied_up_to", "applied_hash"].map(|name| &dump[name]);
    let expected: [Value; 3] = [
        former.checkpoint_up_to.into(),
        former.applied_up_to.into(),
        former.applied_hash.into(),
    ];
    assert_eq!(held, expected.each_ref(), "the state is what it was");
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
    for gtid in former.aborted {
        let got = ask(&["txn", "get", gtid], &address).await;
        assert_eq!(got["status"], "aborted", "{got}");
    }
    let colour = run(&["value", "get", "colour", "--endpoints", &address]).await;
    assert_eq!(String::from_utf8_lossy(&colour.stdout).trim(), "green");
    assert_eq!(replica.terminate().await, Some(0));
}
