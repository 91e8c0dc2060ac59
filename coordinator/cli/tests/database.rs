//! Tests of `synod database` that need no database server. The others are in `tests/databases`.

use crate::cli::{dev, directory, json, run, run_json};
use crate::shell::Shell;
use serde_json::json;
use std::path::Path;
use std::process::Output;
use synod::resource::{BranchContext, ResourceManager as _};
use synod::stores::redb::{RedbDatabase, RedbFile};
use synod::{BranchId, CallId, ClusterId, ExecutionId, UnixMillis};
use synod_rigs::session::{gtid, now};
use synod_snapshots::transcript;

const OLD: ClusterId = ClusterId([7; 16]);
const NEW: ClusterId = ClusterId([8; 16]);

/// Returns the exit code, and stdout followed by stderr.
pub(crate) fn printed(output: Output) -> (Option<i32>, String) {
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
    (output.status.code(), text)
}

/// Creates a file with one prepared branch, whose deadline is five seconds away.
pub(crate) async fn file_with_branch(file: &Path, cluster_id: ClusterId) -> (RedbDatabase, BranchContext) {
    let store = RedbDatabase::open(file).unwrap();
    store.identity(Some(cluster_id)).await.unwrap();
    let context = BranchContext {
        branch: BranchId {
            gtid: gtid(),
            call: CallId(1),
            execution: ExecutionId(1),
        },
        cluster_id,
        deadline: UnixMillis(now().0 + 5_000),
    };
    let mut tx = store.begin(&context).await.unwrap();
    tx.put("orders", "1", "placed").await.unwrap();
    store.prepare(&context, tx).await.unwrap();
    (store, context)
}

fn has_order(file: &Path) -> bool {
    let snapshot = RedbFile::open(file).unwrap().snapshot().unwrap();
    snapshot.get("orders", "1").unwrap().is_some()
}

#[tokio::test]
async fn branch_in_a_redb_file_is_listed_and_recovered() {
    let directory = directory();
    let (_daemon, addresses) = dev(&directory.path().join("dev")).await;
    let status = run_json(&["status"], &addresses).await;
    let mut replicas = status.as_array().unwrap().iter();
    let cluster_id = replicas
        .find_map(|replica| replica["cluster_id"].as_str())
        .unwrap();
    let file = directory.path().join("orders.redb");
    let path = file.to_str().unwrap();
    let (store, context) = file_with_branch(&file, cluster_id.parse().unwrap()).await;
    let resource = store.identity(None).await.unwrap().resource;
    store.close().await.unwrap();

    let bytes = std::fs::read(&file).unwrap();
    let mut expected = json!({
        "resource": resource.to_string(),
        "resource_name": "orders",
        "cluster_id": cluster_id,
        "branches": [{
            "branch": context.branch.to_string(),
            "gtid": context.branch.gtid.to_string(),
            "began_at_unix_ms": context.branch.gtid.began_at().0,
            "deadline_unix_ms": context.deadline.0,
        }],
    });
    assert_eq!(
        json(&run(&["database", "in-doubt", path, "--json"]).await),
        expected
    );
    assert!(
        bytes == std::fs::read(&file).unwrap(),
        "`in-doubt` does not write"
    );

    expected["branches"] = json!([]);
    assert_eq!(
        run_json(&["database", "recover", path], &addresses).await,
        expected
    );
    assert_eq!(
        json(&run(&["database", "in-doubt", path, "--json"]).await),
        expected
    );
    assert!(!has_order(&file), "the undecided transaction is aborted");

    let resource = resource.to_string();
    let set_owner = [
        "database",
        "set-owner",
        &resource,
        "Orders.shop",
        "--author",
        "ada",
        "--reason",
        "renamed",
    ];
    assert_eq!(
        run_json(&set_owner, &addresses).await,
        json!({ "resource": resource, "owner": "orders.shop" })
    );
    let audit_log = run_json(&["audit"], &addresses).await.to_string();
    let record = format!("ada assigned database {resource} to orders.shop: renamed");
    assert!(audit_log.contains(&record), "{audit_log}");
}

#[tokio::test]
async fn rebind_succeeds_once_no_branch_is_in_doubt() {
    let shell = Shell::recording(transcript!());
    let file = shell.path("orders.redb");
    let rebind =
        format!("synod database rebind orders.redb --from {OLD} --to {NEW} --author ann --reason moved");
    shell.record(&rebind, 2).await;
    assert!(!file.exists(), "the file is not created");

    let (store, context) = file_with_branch(&file, OLD).await;
    shell.record(&rebind, 1).await;
    store.close().await.unwrap();

    let name = context.branch.to_string();
    shell.expect(&rebind, 1, &name).await;
    shell
        .record(&format!("{rebind} --commit {name} --abort {name}"), 2)
        .await;
    shell
        .expect(&format!("{rebind} --commit {name}"), 0, &NEW.to_string())
        .await;
    assert!(has_order(&file));
}
