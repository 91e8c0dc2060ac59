//! The processes of the contention benchmark, and the check of its invariants.

use crate::ComparisonError;
use crate::cluster::cpu_with_children;
use crate::sdk_setup::{Build, ServerKind};
use futures::future::join_all;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};
use synod_conformance::PrivateServer;
use synod_rigs::process::{ChildProcess, ReservedPort};
use tempfile::TempDir;
use tokio::process::Command;

const SERVICES: [&str; 2] = ["east", "west"];
const ACCOUNT_COUNT: u32 = 1000;

/// Longer than an overload, the wait for its recovery, and a transaction's timeout together.
const RUN_TIMEOUT: Duration = Duration::from_secs(180);
/// Longer than a transaction's deadline.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(45);
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A build with a database of its own on the server of each service.
pub(super) struct Installation<'a> {
    /// Also the name of its databases.
    pub(super) name: &'static str,
    pub(super) build: &'a Build<'a>,
    /// The program in `tests/sdk/go/contention`, compiled with this build's SDK.
    pub(super) load: &'a Path,
    pub(super) kind: ServerKind,
    pub(super) servers: &'a [PrivateServer; 2],
    pub(super) max_attempts: u32,
}

/// The sizes of east and of west.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Topology {
    pub(super) instance_counts: [usize; 2],
    /// The connections of each instance, including the one that branches leave free.
    pub(super) pool_sizes: [u32; 2],
}

/// The running instances of both services, each with its own agent.
pub(super) struct RunningServices<'a> {
    installation: &'a Installation<'a>,
    ports: [Vec<ReservedPort>; 2],
    east_server_id: u32,
    _processes: Vec<[ChildProcess; 2]>,
    _sockets: TempDir,
}

/// The result of one run of the clients.
#[derive(Clone, serde::Deserialize)]
pub(super) struct RunSummary {
    /// The length of the measurement interval, the commits in it, and those of them that took at most 1 s.
    pub(super) seconds: f64,
    pub(super) measured_commits: u32,
    pub(super) timely_commits: u32,
    /// This and the following fields cover the whole run.
    pub(super) commits: u32,
    /// Transactions that ended with an error despite their retries. Cancellations at the end do not count.
    pub(super) failures: u32,
    /// Attempts that aborted for any reason, those that a deadlock aborted, and those that an overload did.
    pub(super) aborted_attempts: u32,
    pub(super) victims: u32,
    pub(super) refusals: u32,
    /// The row updates of the committed transactions, and of those whose outcome the client does not know.
    committed_changes: i64,
    in_doubt_changes: i64,
    /// The mean and the highest latency of a transaction, including its retries.
    pub(super) mean_seconds: f64,
    pub(super) slowest_seconds: f64,
    /// The duration of a deadlock, or the recovery time after an overload or a burst.
    pub(super) delay_seconds: f64,
    pub(super) last_failure: Option<String>,
    /// The last error of an attempt that was neither a victim nor refused.
    pub(super) last_other_error: Option<String>,
    #[serde(skip)]
    pub(super) east_server_cpu: Duration,
}

/// Sums over the accounts of both services.
#[derive(Default)]
struct AccountTotals {
    balance: i64,
    change_count: i64,
}

impl Installation<'_> {
    pub(super) fn create_databases(&self) -> Result<(), ComparisonError> {
        let rows = Vec::from_iter((0..ACCOUNT_COUNT).map(|id| format!("({id}, 0, 0)"))).join(", ");
        let script = format!(
            "CREATE TABLE accounts (id INT PRIMARY KEY, balance BIGINT NOT NULL, change_count BIGINT NOT NULL);
             INSERT INTO accounts VALUES {rows}"
        );
        for server in self.servers {
            server.create_database(self.name)?;
            server.sql(&script, Some(self.name))?;
        }
        Ok(())
    }

    pub(super) async fn start(&self, topology: Topology) -> Result<RunningServices<'_>, ComparisonError> {
        let sockets = tempfile::tempdir()?;
        let reserve_ports = |count| Vec::from_iter((0..count).map(|_| ReservedPort::take()));
        let ports = topology.instance_counts.map(reserve_ports);
        let mut starting = Vec::new();
        for (side, name) in SERVICES.into_iter().enumerate() {
            for (number, port) in ports[side].iter().enumerate() {
                let socket = sockets.path().join(format!("{name}-{number}"));
                let mut service = Command::new(self.load);
                service
                    .args(["serve", "--listen", &port.address()])
                    .args(["--peers", &addresses(&ports[1 - side])])
                    .args(["--database", &self.url(side)])
                    .arg(format!("--pool-size={}", topology.pool_sizes[side]))
                    .arg(format!("--max-attempts={}", self.max_attempts))
                    .env("SYNOD_AGENT", format!("unix://{}", socket.display()));
                starting.push(async move {
                    let variables = [("SYNOD_DATABASES__BANK__URL".to_owned(), self.url(side))];
                    let agent = self.build.start_agent(name, &socket, &variables).await;
                    let mut service = ChildProcess::spawn(name, service);
                    service.line("listening").await;
                    [service, agent]
                });
            }
        }
        Ok(RunningServices {
            installation: self,
            ports,
            east_server_id: self.kind.process_id(&self.url(0)).await?,
            _processes: join_all(starting).await,
            _sockets: sockets,
        })
    }

    fn url(&self, side: usize) -> String {
        format!("{}/{}", self.servers[side].url(), self.name)
    }

    /// Waits until no branch holds a lock on the accounts.
    async fn settle(&self) -> Result<(), ComparisonError> {
        let list_locks = match self.kind {
            ServerKind::Postgres => {
                "SELECT mode FROM pg_locks WHERE relation = 'accounts'::regclass AND mode = 'RowExclusiveLock'"
            }
            ServerKind::Mysql => {
                "SELECT lock_mode FROM performance_schema.data_locks WHERE object_name = 'accounts'"
            }
            ServerKind::Mariadb => {
                "SELECT trx_id FROM information_schema.innodb_trx WHERE trx_rows_locked > 0"
            }
        };
        let began_at = Instant::now();
        for server in self.servers {
            while !server.sql(list_locks, Some(self.name))?.trim().is_empty() {
                if began_at.elapsed() > SETTLE_TIMEOUT {
                    return Err(format!("accounts are still locked {SETTLE_TIMEOUT:?} after a run").into());
                }
                tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    fn totals(&self) -> Result<AccountTotals, ComparisonError> {
        let select = "SELECT concat(sum(balance), ' ', sum(change_count)) FROM accounts";
        let mut totals = AccountTotals::default();
        for server in self.servers {
            let row = server.sql(select, Some(self.name))?;
            let (balance, change_count) = row.trim().split_once(' ').ok_or("the accounts are missing")?;
            totals.balance += balance.parse::<i64>()?;
            totals.change_count += change_count.parse::<i64>()?;
        }
        Ok(totals)
    }
}

impl RunningServices<'_> {
    /// Runs the clients with these flags. Fails unless the databases then have exactly the committed changes.
    pub(super) async fn run(&self, flags: &str) -> Result<RunSummary, ComparisonError> {
        let mut clients = Command::new(self.installation.load);
        clients
            .arg("clients")
            .args(["--east", &addresses(&self.ports[0])])
            .args(["--west", &addresses(&self.ports[1])])
            .args(flags.split_whitespace())
            .stderr(Stdio::piped());

        let before = self.installation.totals()?;
        let cpu_before = cpu_with_children(self.east_server_id)?;
        let output = ChildProcess::spawn("clients", clients).output(RUN_TIMEOUT).await;
        if !output.status.success() {
            return Err(format!("the clients failed: {}", String::from_utf8_lossy(&output.stderr)).into());
        }
        let mut summary: RunSummary = serde_json::from_slice(&output.stdout)?;
        summary.east_server_cpu = cpu_with_children(self.east_server_id)?.saturating_sub(cpu_before);

        self.installation.settle().await?;
        let after = self.installation.totals()?;
        if after.balance != 0 {
            return Err(format!("the balances sum to {} instead of 0", after.balance).into());
        }
        let applied = after.change_count - before.change_count;
        let expected = summary.committed_changes..=summary.committed_changes + summary.in_doubt_changes;
        if !expected.contains(&applied) {
            return Err(format!("{applied} changes were applied, but {expected:?} have committed").into());
        }
        Ok(summary)
    }
}

impl RunSummary {
    pub(super) fn per_second(&self) -> f64 {
        f64::from(self.measured_commits) / self.seconds
    }

    /// Returns this run's rate relative to a baseline. A baseline without commits counts as having one.
    pub(super) fn ratio_to(&self, baseline: &Self) -> f64 {
        self.per_second() / baseline.per_second().max(1.0 / baseline.seconds)
    }

    pub(super) fn database_cpu_ms_per_commit(&self) -> f64 {
        self.east_server_cpu.as_secs_f64() * 1e3 / f64::from(self.commits)
    }
}

fn addresses(ports: &[ReservedPort]) -> String {
    Vec::from_iter(ports.iter().map(ReservedPort::address)).join(",")
}
