//! A test fixture: a coordinator and two bank services in one temporary directory.

use std::collections::BTreeSet;
use std::path::Path;

use synod_proto::ids::Gtid;
use synod_proto::session::TransactionStatus;
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tonic::Status;

use super::bank::{TransferRequest, TransferResponse, Verdict};
use super::bank_service::BankService;
use super::certificates::tls_dir;
use super::cluster::{Cluster, REPLICAS};
use super::ledger::{self, BankLedger};
use super::{Failpoint, account, eventually};

/// Number of lines shown from each log when a test fails.
const LOG_TAIL_LINES: usize = 30;

/// A deadline, in milliseconds, that no test reaches, so it never causes an abort.
pub const LONG_DEADLINE_MS: u64 = 60_000;

/// A short deadline, in milliseconds, for tests that wait for it to abort a branch. The work itself takes
/// only milliseconds.
pub const SHORT_DEADLINE_MS: u64 = 3_000;

/// The processes and files of a test. If the test fails, the tail of each log is printed.
#[derive(Debug)]
pub struct BankFixture {
    pub cluster: Cluster,
    /// The service that initiates transfers. It also has a branch of its own.
    pub source: BankService,
    /// The service that receives transfers. It is only a participant.
    pub destination: BankService,
    // Declared last, so that the directory is removed after the processes have exited.
    directory: LogDirectory,
}

/// A temporary directory whose logs are printed if the test fails.
#[derive(Debug)]
pub struct LogDirectory(TempDir);

impl LogDirectory {
    pub fn create() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for LogDirectory {
    fn drop(&mut self) {
        if std::thread::panicking() {
            print_log_tails(self.0.path());
        }
    }
}

fn print_log_tails(directory: &Path) {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut logs: Vec<_> = entries
        .map(|entry| entry.path())
        .filter(|path| path.extension() == Some("txt".as_ref()))
        .collect();
    logs.sort();
    for log in logs {
        let text = String::from_utf8_lossy(&std::fs::read(&log).unwrap_or_default()).into_owned();
        let lines: Vec<_> = text.lines().collect();
        eprintln!(
            "--- last lines of {}:",
            log.file_name().unwrap_or_default().display()
        );
        for line in &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..] {
            eprintln!("{line}");
        }
    }
}

impl BankFixture {
    /// Starts the three replicas but not the bank services.
    pub async fn without_services(cluster: &str) -> Self {
        let directory = LogDirectory::create();
        Self::on(Cluster::new(cluster, directory.path()), directory).await
    }

    /// Like [`without_services`](Self::without_services), with a [stable leader](Cluster::with_stable_leader).
    pub async fn with_stable_leader(cluster: &str) -> Self {
        let directory = LogDirectory::create();
        Self::on(
            Cluster::new(cluster, directory.path()).with_stable_leader(),
            directory,
        )
        .await
    }

    /// Like [`start`](Self::start), with mutual TLS. `directory` must have the
    /// [certificates](super::certificates) of the cluster, `service/here` and `service/there`.
    pub async fn start_with_tls(cluster: &str, directory: LogDirectory) -> Self {
        let mut fixture = Self::on(Cluster::with_tls(cluster, directory.path(), &REPLICAS), directory).await;
        fixture.start_services_with_tls().await;
        fixture
    }

    /// Starts each bank service with its certificate, which it keeps for later starts.
    pub async fn start_services_with_tls(&mut self) {
        for service in [&mut self.source, &mut self.destination] {
            let name = format!("service/{}", service.name());
            service.tls_dir = Some(tls_dir(self.directory.path(), &name));
            service.start().await;
        }
    }

    /// Starts the replicas of `cluster`, whose files must be in `directory`, but not the bank services.
    pub async fn on(mut cluster: Cluster, directory: LogDirectory) -> Self {
        cluster.start_all().await;
        let [source, destination] =
            BankService::pair(["here", "there"], &cluster.addresses(), directory.path());
        let fixture = Self {
            cluster,
            source,
            destination,
            directory,
        };
        fixture.cluster.leader().await;
        fixture
    }

    /// Starts the three replicas and both bank services.
    pub async fn start(cluster: &str) -> Self {
        let mut fixture = Self::without_services(cluster).await;
        fixture.start_services().await;
        fixture
    }

    pub async fn start_services(&mut self) {
        self.source.start().await;
        self.destination.start().await;
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Starts a transfer of 1 on an account, in the background.
    pub fn transfer(
        &self,
        name: &str,
        index: usize,
        deadline_ms: u64,
    ) -> JoinHandle<Result<TransferResponse, Status>> {
        self.source.transfer(request_of_one(name, index, deadline_ms))
    }

    /// Transfers 1 on the first account and waits for the commit.
    pub async fn committed(&self, name: &str) -> TransferResponse {
        let reply = self.transfer(name, 0, LONG_DEADLINE_MS).await.unwrap().unwrap();
        assert_eq!(reply.verdict(), Verdict::Committed, "{}", reply.text);
        reply
    }

    /// Starts a transfer of 1 that uses a shared branch in the destination service (T3).
    pub fn shared_branch_transfer(
        &self,
        name: &str,
        index: usize,
    ) -> JoinHandle<Result<TransferResponse, Status>> {
        self.source.transfer(TransferRequest {
            is_shared: true,
            ..request_of_one(name, index, LONG_DEADLINE_MS)
        })
    }

    pub fn service_for(&mut self, point: Failpoint) -> &mut BankService {
        match point.is_in_initiator() {
            true => &mut self.source,
            false => &mut self.destination,
        }
    }

    /// Kills every process, simulating a power failure.
    pub async fn cut_power(&mut self) {
        for id in REPLICAS {
            self.cluster.kill(id).await;
        }
        self.source.kill().await;
        self.destination.kill().await;
    }

    /// Restarts every process.
    pub async fn restore_power(&mut self) {
        for id in REPLICAS {
            self.cluster.start_replica(id).await;
        }
        self.start_services().await;
    }

    /// Waits until every commit is delivered and no branch is in doubt.
    pub async fn wait_until_idle(&self) {
        eventually(
            "no branch is in doubt and every commit is delivered",
            async || {
                let is_idle =
                    self.source.in_doubt_count().await? + self.destination.in_doubt_count().await? == 0;
                self.cluster.wait_all_delivered().await;
                is_idle.then_some(())
            },
        )
        .await;
    }

    /// Waits for a transaction's outcome and returns whether it committed.
    pub async fn is_committed(&self, gtid: Gtid) -> bool {
        matches!(
            self.cluster.outcome(gtid).await,
            TransactionStatus::Committed { .. }
        )
    }

    pub async fn stop_services(&mut self) {
        self.source.terminate().await;
        self.destination.terminate().await;
    }

    /// Waits as [`wait_until_idle`](Self::wait_until_idle) does, stops the bank services gracefully, checks their files and
    /// returns the committed transfers. `account_of` maps a transfer to its account.
    pub async fn verify_ledgers(&mut self, account_of: impl Fn(&str) -> String) -> BTreeSet<String> {
        self.wait_until_idle().await;
        self.stop_services().await;
        let [source, destination] =
            [&self.source, &self.destination].map(|service| BankLedger::read(&service.database()));
        ledger::check(&source, &destination, account_of)
    }
}

fn request_of_one(name: &str, index: usize, deadline_ms: u64) -> TransferRequest {
    TransferRequest {
        transfer: name.to_owned(),
        account: account(index),
        amount: 1,
        deadline_ms,
        ..TransferRequest::default()
    }
}
