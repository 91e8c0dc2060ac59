//! The restore drill, with the commands that `coordinator/README.md` gives.

use crate::cli::{ask, dev, directory, json, run};
use crate::support::{STEP, Session, client, commit_call, eventually, gtid, named, resource, within};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;
use synod_proto::ids::{BranchId, Gtid, Lineage, ResourceId};
use synod_proto::session::{Answer, Outcome, Request, Response};
use synod_proto::v1;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

/// Runs the README's command that begins with `beginning`, with some words replaced and others added, until it
/// succeeds: a new leader has to hear from services first.
async fn documented(beginning: &str, replaced: &[(&str, &[&str])], added: &[&str]) -> std::process::Output {
    let readme = include_str!("../../README.md");
    let (_, section) = readme.split_once("## Backup and restore").expect("a section");
    let line = section.lines().find(|line| line.starts_with(beginning));
    let line = line.unwrap_or_else(|| panic!("the README has no `{beginning}`"));
    let mut words = Vec::new();
    for (place, part) in line.split('"').enumerate() {
        match place % 2 {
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
    let deadline = Instant::now() + STEP;
    loop {
        let output = run(&arguments).await;
        if output.status.code() == Some(0) {
            return output;
        }
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(Instant::now() < deadline, "{arguments:?}: {said}");
        sleep(Duration::from_millis(500)).await;
    }
}

async fn status_of(gtid: Gtid, addresses: &str) -> Value {
    ask(&["txn", "get", &gtid.to_string()], addresses).await["status"].clone()
}

/// The replica that leads, and its status.
async fn leader(addresses: &str) -> (CoordinatorClient<Channel>, v1::StatusReply) {
    for address in addresses.split(',') {
        let mut one = client(address).await;
        let status = one.status(v1::StatusRequest {}).await.expect("it runs");
        let status = status.into_inner();
        if status.role == "leader" {
            return (one, status);
        }
    }
    panic!("it is ready")
}

/// Waits until the database is asked for this transaction, and says that the branch has committed in it.
async fn prove(session: &mut Session, branch: BranchId, resource: ResourceId) {
    loop {
        let Response::Prove { question, gtids, .. } = session.next().await else {
            continue;
        };
        let is_asked = gtids.contains(&branch.gtid);
        let committed = is_asked.then_some(Request::Acknowledge { branch, resource });
        let answer = Request::Proved { resource, question };
        session.send(committed.into_iter().chain([answer])).await;
        if is_asked {
            return;
        }
    }
}

#[tokio::test]
async fn a_restored_cluster_loses_nothing_that_the_backup_held_and_asks_for_the_rest() {
    within(async {
        let (old, new) = (directory(), directory());
        let (daemon, addresses) = dev(old.path()).await;
        let file = old.path().join("synod.state");
        let file = file.to_str().expect("UTF-8");
        let [before, behind, known, undone] = [gtid(), gtid(), gtid(), gtid()];
        let (stock, orders) = (named(7, resource(2)), named(8, resource(3)));
        let (mut at_leader, status) = leader(&addresses).await;
        let lineage = Lineage(status.lineage[..].try_into().expect("16 bytes"));
        let (session, _) = Session::attached(&mut at_leader, stock.resource).await;
        let branches = std::slice::from_ref(&stock);
        at_leader
            .commit(commit_call(before, lineage, branches))
            .await
            .expect("committed");
        documented(
            "synod backup",
            &[("/backup/synod.state", &[file])],
            &["--endpoints", &addresses],
        )
        .await;
        let again = run(&["backup", "--to", file, "--endpoints", &addresses]).await;
        assert_eq!(again.status.code(), Some(1), "a backup never replaces a file");
        at_leader
            .commit(commit_call(behind, lineage, branches))
            .await
            .expect("committed");
        assert_eq!(status_of(behind, &addresses).await, "committed");
        drop(session);
        assert_eq!(daemon.terminate().await, Some(0));

        for replica in ["1", "2", "3"] {
            let data = new.path().join(format!("replica-{replica}"));
            let data = data.to_str().expect("UTF-8");
            let own = ["--cluster", "dev", "--replica", replica, "--data", data];
            let own = [&own[..], &["--peer=1=a:1", "--peer=2=b:1", "--peer=3=c:1"]].concat();
            let replaced: [(&str, &[&str]); 3] = [
                ("/backup/synod.state", &[file]),
                ("--config", &own),
                ("/etc/synod.toml", &[]),
            ];
            documented("synod restore directory", &replaced, &[]).await;
        }
        let (daemon, addresses) = dev(new.path()).await;
        assert_eq!(status_of(before, &addresses).await, "committed");
        assert_eq!(
            status_of(behind, &addresses).await,
            "undecided",
            "nobody says that it was aborted"
        );

        // One database has committed `behind`, and only the operator knows of `known`. Another waits for all three.
        let (mut at_leader, status) = leader(&addresses).await;
        assert!(
            status.warnings.concat().contains("restored from a backup"),
            "{:?}",
            status.warnings
        );
        let (mut session, same) = Session::attached(&mut at_leader, stock.resource).await;
        assert_eq!(same, lineage);
        let inquire = |gtid: Gtid| Request::Inquire {
            branch: stock.id(gtid),
            resource: stock.resource,
            lineage,
            deadline: gtid.began_at().plus(1),
        };
        session.send([behind, known, undone].map(inquire)).await;
        let (mut proving, _) = Session::attached(&mut at_leader, orders.resource).await;
        prove(&mut proving, orders.id(behind), orders.resource).await;
        let endpoints = ["--endpoints", &addresses];
        eventually("the commit is proven", async || {
            let added = [&endpoints[..], &["--json"]].concat();
            let checked = json(&documented("synod restore check", &[], &added).await);
            let transactions = checked["transactions"].as_array()?;
            let proven = transactions
                .iter()
                .find(|one| one["gtid"] == behind.to_string())?;
            let committed_count = proven["committed"].as_array()?.len();
            (transactions.len() == 3 && committed_count == 1).then_some(())
        })
        .await;
        let is_it = behind.to_string();
        let abort = [
            "txn", "resolve", &is_it, "--abort", "--author", "ada", "--reason", "no",
        ];
        let refused = run(&[&abort[..], &endpoints].concat()).await;
        assert_eq!(refused.status.code(), Some(1), "a database has committed it");
        let is_it = known.to_string();
        documented(
            "synod txn resolve GTID --commit",
            &[("GTID", &[&is_it])],
            &endpoints,
        )
        .await;
        assert_eq!(status_of(known, &addresses).await, "committed");
        let signed = ["restore", "release", "--author", "ada", "--reason", "checked"];
        let refused = run(&[&signed[..], &endpoints].concat()).await;
        assert_eq!(
            refused.status.code(),
            Some(1),
            "a database has not said what it knows"
        );
        documented(
            "synod restore release",
            &[],
            &[&endpoints[..], &["--yes"]].concat(),
        )
        .await;
        assert_eq!(status_of(behind, &addresses).await, "committed");
        session.send([inquire(undone)]).await;
        let (mut committed, mut is_aborted) = (BTreeSet::new(), false);
        while !([behind, known].iter().all(|gtid| committed.contains(gtid)) && is_aborted) {
            match session.next().await {
                Response::Deliver {
                    branch,
                    outcome: Outcome::Committed,
                    ..
                } => drop(committed.insert(branch.gtid)),
                Response::Answered { branch, answer } if branch == stock.id(undone) => {
                    is_aborted |= answer == Answer::Aborted;
                }
                _ => {}
            }
        }
        assert_eq!(daemon.terminate().await, Some(0));
    })
    .await;
}
