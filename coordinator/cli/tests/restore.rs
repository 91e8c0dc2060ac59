//! A restore drill that runs the commands documented in `coordinator/docs/operate/backup.md`.

use crate::cli::{command, directory, json, run, run_json};
use crate::support::{
    RawSession, STEP_TIMEOUT, client, commit_call, eventually, gtid, named, resource, within,
};
use futures::future::join_all;
use serde_json::Value;
use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use synod_processes::process::{ChildProcess, ReservedPort};
use synod_proto::ids::{BranchId, ClusterId, Gtid, ResourceId};
use synod_proto::session::{InquiryResult, Outcome, SessionRequest, SessionResponse};
use synod_proto::v1;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

/// Three replicas whose leader stays the same on a busy machine. The drill's raw sessions do not follow a new leader, and the
/// election timeout of `synod dev` is so short that a stall of half a second elects one.
struct StableCluster {
    directory: TempDir,
    ports: [ReservedPort; 3],
    replicas: Vec<ChildProcess>,
}

impl StableCluster {
    const REPLICAS: [u32; 3] = [1, 2, 3];

    fn new() -> Self {
        Self {
            directory: directory(),
            ports: Self::REPLICAS.map(|_| ReservedPort::take()),
            replicas: Vec::new(),
        }
    }

    fn data(&self, replica: u32) -> PathBuf {
        self.directory.path().join(format!("replica-{replica}"))
    }

    /// Returns the flags that stand for a replica's configuration file.
    fn flags(&self, replica: u32) -> Vec<String> {
        let mut flags = vec![
            "--cluster=drill".to_owned(),
            format!("--replica={replica}"),
            format!("--data={}", self.data(replica).display()),
        ];
        for (peer, port) in Self::REPLICAS.iter().zip(&self.ports) {
            flags.push(format!("--peer={peer}={}", port.address()));
        }
        flags
    }

    /// Starts the replicas, and returns their addresses.
    async fn start(&mut self) -> String {
        let mut addresses = Vec::new();
        for replica in Self::REPLICAS {
            let mut start = command(&["start"]);
            start
                .args(self.flags(replica))
                .env("SYNOD_MIN_ELECTION_TIMEOUT_MS", "2000")
                .stderr(Stdio::null());
            let mut process = ChildProcess::spawn("synod start", start);
            addresses.push(process.line("listening ").await);
            self.replicas.push(process);
        }
        addresses.join(",")
    }

    async fn stop(&mut self) {
        let exit_codes = join_all(self.replicas.drain(..).map(ChildProcess::terminate)).await;
        assert_eq!(exit_codes, [Some(0); 3]);
    }
}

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

/// Returns a client for the leader, and the leader's status.
async fn leader(addresses: &str) -> (CoordinatorClient<Channel>, v1::StatusResponse) {
    eventually("a replica leads", async || {
        for address in addresses.split(',') {
            let mut one = client(address).await;
            let status = one.status(v1::StatusRequest {}).await.ok()?.into_inner();
            if status.role == "leader" && !status.cluster_id.is_empty() {
                return Some((one, status));
            }
        }
        None
    })
    .await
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
        let (mut old, mut new) = (StableCluster::new(), StableCluster::new());
        let addresses = old.start().await;
        let file = old.directory.path().join("synod.state");
        let file = file.to_str().expect("UTF-8");
        let [before, behind, known, undone] = [gtid(), gtid(), gtid(), gtid()];
        let (stock, orders) = (named(7, resource(2)), named(8, resource(3)));
        let (mut at_leader, status) = leader(&addresses).await;
        let cluster_id = ClusterId(status.cluster_id[..].try_into().expect("16 bytes"));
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
        old.stop().await;

        for replica in StableCluster::REPLICAS {
            let flags = new.flags(replica);
            let flags = Vec::from_iter(flags.iter().map(String::as_str));
            let replaced: [(&str, &[&str]); 3] = [
                ("/backup/synod.state", &[file]),
                ("--config", &flags),
                ("/etc/synod.toml", &[]),
            ];
            run_documented("synod restore directory", &replaced, &[]).await;
        }
        let addresses = new.start().await;
        let (mut at_leader, status) = leader(&addresses).await;
        assert_eq!(status_of(before, &addresses).await, "committed");
        assert_eq!(
            status_of(behind, &addresses).await,
            "undecided",
            "a lost outcome is not reported as aborted"
        );

        // One database has committed `behind`, and only the operator knows that `known` committed. Another
        // database is in doubt about all three.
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
        let rejected = run(&[&abort[..], &endpoints].concat()).await;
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
        new.stop().await;
    })
    .await;
}
