//! A restore drill that runs the commands documented in `coordinator/docs/operate/backup.md`.

use crate::cli::{directory, json, run, run_json};
use serde_json::Value;
use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;
use synod_proto::ids::{BranchId, Gtid, ResourceId};
use synod_proto::session::{InquiryResult, Outcome, SessionRequest, SessionResponse};
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::session::{RawSession, commit_call, gtid, named, resource};
use synod_rigs::{STEP_TIMEOUT, eventually, within};
use tokio::time::{Instant, sleep};

/// Runs the documented command that starts with `beginning`, with some arguments replaced and others added.
/// Retries until it succeeds, since a new leader must first receive the services' reports.
async fn run_documented(
    beginning: &str,
    replaced: &[(&str, &[&str])],
    added: &[&str],
) -> std::process::Output {
    let guide = include_str!("../../docs/operate/backup.md");
    let line = guide.lines().find(|line| line.starts_with(beginning));
    let line = line.unwrap_or_else(|| panic!("the runbook has no `{beginning}`"));
    let mut words = Vec::new();
    for (index, part) in line.split('"').enumerate() {
        match index % 2 {
            0 => words.extend(part.split_whitespace()),
            _ => words.push(part),
        }
    }
    let mut arguments: Vec<&str> = Vec::new();
    for word in &words[1..] {
        match replaced.iter().find(|(old, _)| old == word) {
            Some((_, new)) => arguments.extend(*new),
            None => arguments.push(word),
        }
    }
    arguments.extend(added);
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let output = run(&arguments).await;
        if output.status.code() == Some(0) {
            return output;
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(Instant::now() < deadline, "{arguments:?}: {stderr}");
        sleep(Duration::from_millis(500)).await;
    }
}

async fn status_of(gtid: Gtid, addresses: &str) -> Value {
    run_json(&["txn", "get", &gtid.to_string()], addresses).await["status"].clone()
}

async fn stop(cluster: &mut Cluster) {
    for replica in REPLICAS {
        assert_eq!(cluster.terminate(replica).await, Some(0));
    }
}

/// Waits for a proof request that covers the branch's transaction, and reports the branch as committed.
async fn prove(session: &mut RawSession, branch: BranchId, resource: ResourceId) {
    loop {
        let SessionResponse::Prove { query_id, gtids, .. } = session.next().await else {
            continue;
        };
        let is_requested = gtids.contains(&branch.gtid);
        let committed = is_requested.then_some(SessionRequest::Acknowledge { branch, resource });
        let proved = SessionRequest::Proved { resource, query_id };
        session.send(committed.into_iter().chain([proved])).await;
        if is_requested {
            return;
        }
    }
}

#[tokio::test]
async fn restore_keeps_backed_up_outcomes_and_recovers_later_ones() {
    within(async {
        let directories = [directory(), directory()];
        // Raw sessions do not follow a new leader.
        let [mut old, mut new] = directories
            .each_ref()
            .map(|one| Cluster::new("drill", one.path()).with_stable_leader());
        old.start_all().await;
        let addresses = old.addresses();
        let file = old.directory().join("synod.state");
        let file = file.to_str().expect("UTF-8");
        let [before, behind, known, undone] = [gtid(), gtid(), gtid(), gtid()];
        let (stock, orders) = (named(7, resource(2)), named(8, resource(3)));
        let (mut at_leader, cluster_id) = old.leader_client().await;
        let (session, _) = RawSession::attached(&mut at_leader, stock.resource).await;
        let branches = std::slice::from_ref(&stock);
        at_leader
            .commit(commit_call(before, cluster_id, branches))
            .await
            .expect("committed");
        run_documented(
            "synod backup",
            &[("/backup/synod.state", &[file])],
            &["--endpoints", &addresses],
        )
        .await;
        let mode = |path: &Path| std::fs::metadata(path).expect("exists").permissions().mode() & 0o777;
        let modes = (mode(Path::new(file)), mode(&old.data(1)));
        assert_eq!(modes, (0o600, 0o700), "other users cannot read the outcomes");
        let again = run(&["backup", "--to", file, "--endpoints", &addresses]).await;
        assert_eq!(again.status.code(), Some(1), "a backup never overwrites a file");
        at_leader
            .commit(commit_call(behind, cluster_id, branches))
            .await
            .expect("committed");
        assert_eq!(status_of(behind, &addresses).await, "committed");
        drop(session);
        stop(&mut old).await;

        for replica in REPLICAS {
            let flags = new.replica_args(replica, &new.data(replica));
            let flags = Vec::from_iter(flags.iter().map(String::as_str));
            let replaced: [(&str, &[&str]); 3] = [
                ("/backup/synod.state", &[file]),
                ("--config", &flags),
                ("/etc/synod.toml", &[]),
            ];
            run_documented("synod restore directory", &replaced, &[]).await;
        }
        new.start_all().await;
        let addresses = new.addresses();
        let (mut at_leader, _) = new.leader_client().await;
        assert_eq!(status_of(before, &addresses).await, "committed");
        assert_eq!(
            status_of(behind, &addresses).await,
            "undecided",
            "a lost outcome is not reported as aborted"
        );

        // One database has committed `behind`, and only the operator knows that `known` committed. Another
        // database is in doubt about all three.
        let status = new.status(new.leader().await).await.expect("a status");
        assert!(
            status.warnings.concat().contains("restored from a backup"),
            "{:?}",
            status.warnings
        );
        let (mut session, same) = RawSession::attached(&mut at_leader, stock.resource).await;
        assert_eq!(same, cluster_id);
        let inquire = |gtid: Gtid| SessionRequest::Inquire {
            branch: stock.id(gtid),
            resource: stock.resource,
            cluster_id,
            deadline: gtid.began_at().plus(1),
        };
        session.send([behind, known, undone].map(inquire)).await;
        let (mut proving, _) = RawSession::attached(&mut at_leader, orders.resource).await;
        prove(&mut proving, orders.id(behind), orders.resource).await;
        let endpoints = ["--endpoints", &addresses];
        eventually("the commit is proven", async || {
            let added = [&endpoints[..], &["--json"]].concat();
            let checked = json(&run_documented("synod restore check", &[], &added).await);
            let transactions = checked["transactions"].as_array()?;
            let proven = transactions
                .iter()
                .find(|one| one["gtid"] == behind.to_string())?;
            let committed_count = proven["committed"].as_array()?.len();
            (transactions.len() == 3 && committed_count == 1).then_some(())
        })
        .await;
        let gtid_text = behind.to_string();
        let abort = [
            "txn", "resolve", &gtid_text, "--abort", "--author", "ada", "--reason", "no",
        ];
        let unconfirmed = run(&[&abort[..], &endpoints].concat()).await;
        assert!(String::from_utf8_lossy(&unconfirmed.stderr).contains("pass `--yes`"));
        let rejected = run(&[&abort[..], &endpoints, &["--yes"]].concat()).await;
        let stderr = String::from_utf8_lossy(&rejected.stderr);
        assert_eq!(rejected.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains("has already committed"), "{stderr}");
        let gtid_text = known.to_string();
        run_documented(
            "synod txn resolve GTID --commit",
            // The guide assumes TLS, where the certificate identifies the author.
            &[("GTID", &[&gtid_text, "--author", "ada"])],
            &endpoints,
        )
        .await;
        assert_eq!(status_of(known, &addresses).await, "committed");
        let release = ["restore", "release", "--author", "ada", "--reason", "checked"];
        let rejected = run(&[&release[..], &endpoints].concat()).await;
        assert_eq!(
            rejected.status.code(),
            Some(1),
            "a database has not reported its proofs"
        );
        run_documented(
            "synod restore release",
            &[],
            &[&endpoints[..], &["--yes", "--author", "ada"]].concat(),
        )
        .await;
        assert_eq!(status_of(behind, &addresses).await, "committed");
        session.send([inquire(undone)]).await;
        let (mut committed, mut is_aborted) = (BTreeSet::new(), false);
        while !([behind, known].iter().all(|gtid| committed.contains(gtid)) && is_aborted) {
            match session.next().await {
                SessionResponse::Deliver {
                    branch,
                    outcome: Outcome::Committed,
                    ..
                } => drop(committed.insert(branch.gtid)),
                SessionResponse::InquiryResponse { branch, result } if branch == stock.id(undone) => {
                    is_aborted |= result == InquiryResult::Aborted;
                }
                _ => {}
            }
        }
        stop(&mut new).await;
    })
    .await;
}
