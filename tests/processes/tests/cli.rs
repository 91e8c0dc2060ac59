//! Tests of `synod status`, `synod txn` and `synod dump` on a real cluster, with real transactions and
//! failing replicas. The fields of `status` are pinned in `coordinator/cli/tests/cli.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::{Value, json};
use synod_rigs::Failpoint;
use synod_rigs::bank::Verdict;
use synod_rigs::cluster::REPLICAS;
use synod_rigs::fixture::{BankFixture, LONG_DEADLINE_MS};
use synod_rigs::process::{command, run};
use synod_snapshots::{assert_snapshot, transcript, without_numbers};

fn fields(value: &Value) -> String {
    Vec::from_iter(value.as_object().unwrap().keys().cloned()).join(" ")
}

/// Runs `synod status` and `synod txn` after a real transaction, and while the replicas are killed one by
/// one.
#[tokio::test]
async fn status_and_txn_report_cluster_state() {
    let mut fixture = BankFixture::start("looked-at").await;
    let reply = fixture.committed("t").await;
    fixture.wait_until_idle().await;

    let (code, got) = fixture.cluster.cli(&["txn", "get", &reply.gtid]).await;
    assert_eq!(
        (code, &got["gtid"], &got["status"]),
        (Some(0), &json!(reply.gtid), &json!("committed"))
    );
    let transcript = transcript!();
    transcript.add("a transaction", fields(&got));
    let branches = got["branches"].as_array().unwrap();
    assert_eq!(branches.len(), 2, "{got}");
    for branch in branches {
        transcript.add("a branch", fields(branch));
        assert_eq!(
            (&branch["delivery"], &branch["hazard"]),
            (&json!("acknowledged"), &Value::Null)
        );
    }
    let name = |one: &Value| one["resource_name"].as_str().unwrap().to_owned();
    let names: BTreeSet<_> = branches.iter().map(name).collect();
    assert_eq!(names.len(), 2, "each resource is named after its file: {got}");
    let (code, listed) = fixture.cluster.cli(&["txn", "list"]).await;
    assert_eq!(
        (code, listed["transactions"][0]["gtid"].as_str(), &listed["more"]),
        (Some(0), Some(&*reply.gtid), &json!(false))
    );
    assert_eq!(
        fixture.cluster.cli(&["txn", "list", "--unfinished"]).await,
        (Some(0), json!({ "more": false, "transactions": [] }))
    );

    let leader = fixture.cluster.leader().await;
    let status = fixture.cluster.cli(&["status"]).await.1;
    let of_leader = list(&status)
        .iter()
        .find(|view| view["role"] == "leader")
        .unwrap();
    let counts = [
        "replica",
        "outcome_count",
        "unfinished_count",
        "hazard_count",
        "session_count",
    ];
    assert_eq!(
        counts.map(|name| of_leader[name].clone()),
        [leader, 1, 0, 0, 2].map(|count| json!(count))
    );
    let databases = of_leader["databases"].as_array().unwrap().iter();
    assert_eq!(
        databases.map(name).collect::<BTreeSet<_>>(),
        names,
        "all databases are connected"
    );
    assert_eq!(
        (&of_leader["cluster"], &of_leader["read_only"]),
        (&json!("looked-at"), &Value::Null)
    );

    // The exit code is 0 with two replicas left, 1 without a quorum, and 6 if no replica responds.
    fixture.cluster.kill(leader).await;
    fixture.cluster.leader().await;
    let (code, status) = fixture.cluster.cli(&["status"]).await;
    let reachable = |status: &Value| {
        list(status)
            .iter()
            .filter(|view| view["reachable"] == json!(true))
            .count()
    };
    assert_eq!((code, reachable(&status)), (Some(0), 2), "{status}");
    let gone = list(&status)
        .iter()
        .find(|view| view["reachable"] == json!(false));
    transcript.add("an unreachable replica", fields(gone.unwrap()));
    let others: Vec<_> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    fixture.cluster.kill(others[0]).await;
    synod_rigs::eventually("a leader without a quorum steps down", async || {
        let (code, status) = fixture.cluster.cli(&["status"]).await;
        code == Some(1) && reachable(&status) == 1
    })
    .await;
    fixture.cluster.kill(others[1]).await;
    let (code, status) = fixture.cluster.cli(&["status"]).await;
    assert_eq!((code, reachable(&status)), (Some(6), 0), "{status}");
    fixture.stop_services().await;
}

/// Runs `synod dump` and returns its exit code, JSON output and stderr.
async fn dump(data: &Path, arguments: &[&str]) -> (Option<i32>, Value, String) {
    let mut synod = command("synod");
    synod
        .args(["dump", "--json"])
        .args(arguments)
        .arg("--data")
        .arg(data);
    let output = run(synod).await;
    (
        output.status.code(),
        serde_json::from_slice(&output.stdout).unwrap_or_default(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    )
}

fn files(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = std::fs::read_dir(directory).unwrap();
    entries
        .map(|entry| {
            let entry = entry.unwrap();
            let name = entry.file_name().into_string().unwrap();
            (name, std::fs::read(entry.path()).unwrap())
        })
        .collect()
}

fn list(value: &Value) -> &Vec<Value> {
    value.as_array().unwrap()
}

/// A10, L3, J3: `synod dump` shows the contents of a data directory without modifying it. The dumps of all
/// replicas agree on decided slots. A dump reports lost data and still shows the rest.
#[tokio::test]
async fn dump_shows_decided_slots_and_reports_corruption() {
    let transcript = transcript!();
    let mut fixture = BankFixture::start("dumped").await;
    let reply = fixture.committed("t").await;
    fixture.wait_until_idle().await;

    let (code, _, text) = dump(&fixture.cluster.data(1), &[]).await;
    assert_eq!(code, Some(3), "{text}");
    transcript.add("a running replica", text);
    let (code, _, text) = dump(&fixture.path().join("nowhere"), &[]).await;
    assert_eq!(code, Some(3), "{text}");
    transcript.add("no directory", text);

    fixture.stop_services().await;
    for id in REPLICAS {
        assert_eq!(fixture.cluster.terminate(id).await, Some(0));
    }
    let before = files(&fixture.cluster.data(1));
    let mut hashes: BTreeMap<u64, BTreeSet<String>> = BTreeMap::new();
    let mut informed_count = 0;
    let mut first = Value::Null;
    for id in REPLICAS {
        let (code, dump, text) = dump(&fixture.cluster.data(id), &[]).await;
        assert_eq!(
            (code, &dump["identity"]["replica"]),
            (Some(0), &json!(id)),
            "{text}"
        );
        assert_eq!(dump["identity"]["replicas"], json!(REPLICAS));
        assert_eq!(dump["applied_up_to"], dump["decided_up_to"]);
        for slot in list(&dump["slots"])
            .iter()
            .filter(|slot| slot["decided"] == json!(true))
        {
            let number = slot["slot"].as_u64().unwrap();
            let hash = slot["hash"].as_str().unwrap().to_owned();
            hashes.entry(number).or_default().insert(hash);
        }
        let outcome = list(&dump["outcomes"])
            .iter()
            .find(|one| one["gtid"] == json!(reply.gtid));
        if let Some(outcome) = outcome {
            assert_eq!(
                (&outcome["status"], &outcome["branch_count"]),
                (&json!("committed"), &json!(2))
            );
            informed_count += 1;
        }
        if id == 1 {
            first = dump;
        }
    }
    assert!(informed_count >= 1, "at least the leader has applied the outcome");
    assert!(hashes.len() >= 3, "{hashes:?}");
    assert!(
        hashes.values().all(|hashes| hashes.len() == 1),
        "replicas agree on the value of each slot: {hashes:?}"
    );
    assert_eq!(files(&fixture.cluster.data(1)), before, "dump modified no file");

    // Find the slot that holds the commit.
    let mut found = None;
    for slot in list(&first["slots"]) {
        let number = slot["slot"].to_string();
        let (code, content, text) = dump(&fixture.cluster.data(1), &["--slot", &number]).await;
        assert_eq!(code, Some(0), "{text}");
        let commands = list(&content["commands"]).clone();
        found = commands
            .into_iter()
            .find(|command| command["gtid"] == json!(reply.gtid))
            .map(|command| (slot, command))
            .or(found);
    }
    let (commit_slot, commit) = found.expect("one slot holds the commit");
    assert_eq!(
        (
            &commit["kind"],
            &commit["proposal"],
            list(&commit["branches"]).len()
        ),
        (&json!("decide"), &json!("commit"), 2)
    );
    let (code, _, text) = dump(&fixture.cluster.data(1), &["--slot", "999999"]).await;
    assert_eq!(code, Some(1), "{text}");
    transcript.add("a missing slot", without_numbers(text));

    // Make a copy without the lock file, then corrupt one of its batches.
    let copy = fixture.path().join("copy");
    std::fs::create_dir(&copy).unwrap();
    for (name, bytes) in before.iter().filter(|(name, _)| *name != "lock") {
        std::fs::write(copy.join(name), bytes).unwrap();
    }
    let (code, of_copy, text) = dump(&copy, &[]).await;
    assert_eq!((code, &of_copy["slots"]), (Some(0), &first["slots"]), "{text}");
    let segment = before.keys().find(|name| name.starts_with("segment-")).unwrap();
    let mut corrupted_bytes = before[segment].clone();
    for byte in &mut corrupted_bytes[3 * 4096 + 8..3 * 4096 + 64] {
        *byte ^= 0x55;
    }
    std::fs::write(copy.join(segment), corrupted_bytes).unwrap();
    let (code, corrupt, text) = dump(&copy, &[]).await;
    assert_eq!(
        (code, list(&corrupt["corrupt"]).is_empty()),
        (Some(1), false),
        "{text}{corrupt}"
    );
    assert!(!list(&corrupt["slots"]).is_empty(), "the intact slots are shown");

    // Without a readable identity file, only the segments identify the directory's owner.
    std::fs::write(copy.join("identity"), "format = what").unwrap();
    let (code, anonymous, text) = dump(&copy, &[]).await;
    assert_eq!(
        (
            code,
            &anonymous["identity"]["cluster"],
            &anonymous["identity"]["replicas"]
        ),
        (Some(1), &json!("dumped"), &Value::Null),
        "{text}"
    );
    assert_eq!(list(&anonymous["problems"]).len(), 1, "{anonymous}");
    assert_eq!(anonymous["slots"], corrupt["slots"]);

    // For a truncated segment, the dump reports that the end of the log is lost.
    std::fs::write(copy.join(segment), &before[segment][..5 * 4096]).unwrap();
    let (code, cut, _) = dump(&copy, &[]).await;
    let problems = cut["problems"].to_string();
    assert_eq!(
        (code, problems.contains("the end of the log is lost")),
        (Some(1), true),
        "{problems}"
    );

    // A crash right after the commit's write leaves its slot undecided, and an operator must still find the gtid.
    let mut sector_count = 5;
    let crashed = loop {
        std::fs::write(copy.join(segment), &before[segment][..sector_count * 4096]).unwrap();
        let (_, crashed, _) = dump(&copy, &[]).await;
        if list(&crashed["slots"])
            .iter()
            .any(|slot| slot["slot"] == commit_slot["slot"])
        {
            break crashed;
        }
        sector_count += 1;
    };
    let proposal = json!({ "gtid": reply.gtid, "proposal": "commit", "slot": commit_slot["slot"] });
    let is_applied = list(&crashed["outcomes"])
        .iter()
        .any(|one| one["gtid"] == json!(reply.gtid));
    assert!(
        is_applied || list(&crashed["proposals"]).contains(&proposal),
        "{crashed}"
    );

    std::fs::remove_file(copy.join(segment)).unwrap();
    let (code, _, text) = dump(&copy, &[]).await;
    assert_eq!(code, Some(3), "{text}");
    transcript.add("neither an identity nor a segment", text);
}

/// J7: an operator can settle the branches of a permanently lost database, so that no commit waits for it.
#[tokio::test]
async fn operator_forgets_lost_database() {
    let mut fixture = BankFixture::start("forgotten").await;
    fixture.destination.arm(Failpoint::BeforeLocalCommit).await;
    let transfer = fixture.transfer("t", 0, LONG_DEADLINE_MS);
    fixture.destination.paused(Failpoint::BeforeLocalCommit).await;
    let reply = transfer.await.unwrap().unwrap();
    assert_eq!(reply.verdict(), Verdict::Committed, "{}", reply.text);
    fixture.destination.kill().await;
    let gone = synod_rigs::eventually("one commit waits for one database", async || {
        let listed = fixture.cluster.cli(&["txn", "list", "--in-doubt"]).await.1;
        let branches = list(&listed["transactions"][0]["branches"]).clone();
        (branches.len() == 1).then(|| branches[0]["resource"].as_str().unwrap().to_owned())
    })
    .await;
    let forget = [
        "txn",
        "forget",
        &gone,
        "--author",
        "ada",
        "--reason",
        "its disk is scrap",
    ];
    // The branch is prepared, not a hazard.
    let (code, response) = fixture
        .cluster
        .cli(&[&forget[..], &["--hazards", "--yes"]].concat())
        .await;
    assert_eq!((code, &response["count"]), (Some(0), &json!(0)));
    let (code, response) = fixture.cluster.cli(&forget).await;
    assert_eq!(
        (code, &response["count"], &response["forgotten"]),
        (Some(1), &json!(1), &json!(false))
    );
    let (code, response) = fixture.cluster.cli(&[&forget[..], &["--yes"]].concat()).await;
    assert_eq!(
        (code, &response["count"], &response["forgotten"]),
        (Some(0), &json!(1), &json!(true))
    );
    fixture.cluster.wait_all_delivered().await;
    let (_, response) = fixture.cluster.cli(&["audit"]).await;
    assert_snapshot!(response["records"][0]["text"].as_str().unwrap());
}
