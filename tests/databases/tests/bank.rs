//! Transfers money between four bank services, backed by two PostgreSQL servers, a MySQL or MariaDB server and a
//! redb file, while database servers, services and coordinator replicas are killed. The total balance is conserved
//! and no branch stays prepared. Each service on a database server has two instances.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use synod::stores::redb::RedbDatabase;
use synod::{BoxError, Participant, RetryOptions, Transaction, TransactionOptions};
use synod_conformance::PrivateServer;
use synod_rigs::bank::MoveRequest;
use synod_rigs::bank::bank_client::BankClient;
use synod_rigs::bank_handler::open_accounts;
use synod_rigs::cluster::Cluster;
use synod_rigs::eventually;
use synod_rigs::ledger::BankLedger;
use synod_rigs::process::{ChildProcess, ReservedPort, command};
use tonic::transport::{Channel, Endpoint};

use crate::{list_prepared, query};

const OPENING_BALANCE: u64 = 1_000;

/// Number of accounts in each database.
const ACCOUNT_COUNT: usize = 250;

/// Number of concurrent transfers.
const IN_FLIGHT: usize = 12;

/// Creates a database with the bank's tables and these accounts, and returns its URL.
pub(crate) async fn create_database(server: &PrivateServer, accounts: &[String], balance: u64) -> String {
    let url = server.create_database("bank").unwrap();
    let rows = Vec::from_iter(accounts.iter().map(|name| format!("('{name}', {balance})")));
    let create = format!(
        "CREATE TABLE accounts (name VARCHAR(40) PRIMARY KEY, balance BIGINT NOT NULL);
         CREATE TABLE transfers (name VARCHAR(40) PRIMARY KEY, account VARCHAR(40) NOT NULL, amount BIGINT NOT NULL);
         INSERT INTO accounts VALUES {}",
        rows.join(", ")
    );
    query(&url, [&create]).await.unwrap();
    url
}

/// Starts a `bank_service` with a mode, a listen address, a database and the coordinators, and waits until it listens.
pub(crate) async fn start_service(name: &str, arguments: [&str; 4], log_dir: &Path) -> ChildProcess {
    let mut service = command("bank_service");
    service.args(arguments);
    let mut process = ChildProcess::start(name, service, log_dir);
    process.line("listening").await;
    process
}

/// Reads a bank's database on a server, or in a file that no process has open.
pub(crate) async fn read_ledger(database: &str) -> Result<BankLedger, BoxError> {
    fn parse<T: FromStr<Err: Debug>>(rows: &[String]) -> BTreeMap<String, T> {
        let pairs = rows.iter().map(|row| row.split_once(' ').unwrap());
        pairs
            .map(|(name, number)| (name.to_owned(), number.parse().unwrap()))
            .collect()
    }
    if !database.contains("://") {
        return Ok(BankLedger::read(database.as_ref()));
    }
    let accounts = "SELECT concat(name, ' ', balance) FROM accounts";
    let transfers = "SELECT concat(name, ' ', amount) FROM transfers";
    let [accounts, transfers, prepared] =
        query(database, [accounts, transfers, list_prepared(database)]).await?;
    Ok(BankLedger {
        accounts: parse(&accounts),
        transfers: parse(&transfers),
        in_doubt_count: prepared.len(),
    })
}

/// Checks that every transfer has two matching legs, and returns the names of the transfers.
pub(crate) fn booked_transfers(ledgers: &[BankLedger]) -> BTreeSet<String> {
    let mut booked = BTreeMap::<String, Vec<i64>>::new();
    for (name, amount) in ledgers.iter().flat_map(|ledger| &ledger.transfers) {
        booked.entry(name.clone()).or_default().push(*amount);
    }
    for (name, amounts) in &booked {
        let is_balanced = matches!(amounts[..], [one, other] if one == -other);
        assert!(is_balanced, "{name} must have two matching legs: {amounts:?}");
    }
    booked.into_keys().collect()
}

pub(crate) struct BankNode {
    /// `None` if the database is a file.
    pub(crate) server: Option<Arc<PrivateServer>>,
    pub(crate) database: String,
    instances: Vec<BankInstance>,
}

struct BankInstance {
    port: ReservedPort,
    process: Option<ChildProcess>,
}

impl BankNode {
    async fn open(server: Option<PrivateServer>, directory: &Path) -> Result<Self, BoxError> {
        let names = Vec::from_iter((0..ACCOUNT_COUNT).map(|number| format!("account-{number}")));
        let database = match &server {
            None => {
                let database = directory.join("bank.redb").display().to_string();
                let store = RedbDatabase::open(&database)?;
                open_accounts(&store, &names, OPENING_BALANCE).await?;
                store.close().await?;
                database
            }
            Some(server) => create_database(server, &names, OPENING_BALANCE).await,
        };
        // Only one process can open a redb file.
        let instance_count = if server.is_some() { 2 } else { 1 };
        let instance = |_| BankInstance {
            port: ReservedPort::take(),
            process: None,
        };
        Ok(Self {
            server: server.map(Arc::new),
            database,
            instances: (0..instance_count).map(instance).collect(),
        })
    }

    /// Starts the instances that are not running.
    async fn start(&mut self, number: usize, cluster: &Cluster, directory: &Path) {
        for (index, instance) in self.instances.iter_mut().enumerate() {
            if instance.process.is_none() {
                let arguments = [
                    "grpc",
                    &instance.port.address(),
                    &self.database,
                    &cluster.addresses(),
                ];
                let name = format!("service-{number}-{index}");
                instance.process = Some(start_service(&name, arguments, directory).await);
            }
        }
    }

    async fn kill(&mut self, index: usize) {
        if let Some(process) = self.instances[index].process.take() {
            process.kill().await;
        }
    }

    /// Returns a client for each instance.
    fn clients(&self) -> Vec<Channel> {
        let client = |instance: &BankInstance| {
            let endpoint = Endpoint::from_shared(format!("http://{}", instance.port.address()));
            endpoint
                .unwrap()
                .connect_timeout(Duration::from_secs(1))
                .connect_lazy()
        };
        self.instances.iter().map(client).collect()
    }
}

/// Restarts a server on another thread, so that the transfers continue.
pub(crate) async fn restart(
    server: &Arc<PrivateServer>,
    settings: &'static [(&'static str, &'static str)],
) -> Result<(), BoxError> {
    let server = server.clone();
    Ok(tokio::task::spawn_blocking(move || server.start_with(settings)).await??)
}

/// Runs transfers until `count` have been started. Returns the names of those that committed.
async fn transfer(
    participant: &Participant,
    nodes: &[Vec<Channel>],
    numbers: &AtomicUsize,
    count: usize,
    attempt_options: TransactionOptions,
) -> Result<BTreeSet<String>, BoxError> {
    let mut committed = BTreeSet::new();
    loop {
        let number = numbers.fetch_add(1, Ordering::Relaxed);
        if number >= count {
            return Ok(committed);
        }
        let (from, offset) = (fastrand::usize(..nodes.len()), fastrand::usize(1..nodes.len()));
        let moves = [(from, -1), ((from + offset) % nodes.len(), 1)].map(|(node, sign)| {
            let leg = MoveRequest {
                transfer: format!("transfer-{number}"),
                account: format!("account-{}", fastrand::usize(..ACCOUNT_COUNT)),
                amount: sign * fastrand::i64(1..20),
                ..MoveRequest::default()
            };
            (&nodes[node], leg)
        });
        let amount = moves[1].1.amount;
        // On a loaded machine, a server can take a minute to restart.
        let options = RetryOptions::default()
            .transaction(attempt_options)
            .max_attempts(300)
            .timeout(Duration::from_secs(300));
        let done = participant.transaction_with(options, async |txn| {
            for (instances, leg) in &moves {
                let node = &instances[fastrand::usize(..instances.len())];
                let amount = amount * leg.amount.signum();
                let leg = MoveRequest {
                    amount,
                    ..leg.clone()
                };
                txn.client(node, BankClient::new).r#move(leg).await?;
            }
            Ok::<_, BoxError>(())
        });
        match done.await {
            Ok(_) => drop(committed.insert(format!("transfer-{number}"))),
            // The account cannot cover the transfer, so it is abandoned.
            Err(error) if error.to_string().contains("insufficient funds") => {}
            Err(error) => return Err(format!("transfer-{number}: {error}").into()),
        }
    }
}

pub(crate) struct Bank {
    pub(crate) nodes: Vec<BankNode>,
    cluster: Cluster,
    participant: Participant,
    /// The names of the transfers that are known to have committed.
    pub(crate) committed: BTreeSet<String>,
    /// The options for each attempt of a transfer.
    pub(crate) attempt_options: TransactionOptions,
    directory: tempfile::TempDir,
}

impl Bank {
    /// Creates a database on each server, or a redb file for `None`.
    pub(crate) async fn new(
        servers: impl IntoIterator<Item = Option<PrivateServer>>,
    ) -> Result<Self, BoxError> {
        let seed = std::env::var("BANK_SEED").map_or_else(|_| Ok(fastrand::u64(..)), |seed| seed.parse())?;
        println!("to replay these transfers and kills, set BANK_SEED={seed}");
        fastrand::seed(seed);
        let directory = tempfile::tempdir()?;
        let cluster = Cluster::start("bank", directory.path()).await;
        let mut nodes = Vec::new();
        for server in servers {
            nodes.push(BankNode::open(server, directory.path()).await?);
        }
        Ok(Self {
            nodes,
            participant: cluster.participant().await,
            cluster,
            committed: BTreeSet::new(),
            attempt_options: TransactionOptions::default(),
            directory,
        })
    }

    /// Starts the services, runs the transfers and audits the result. The faults are numbered from 1, and are spread
    /// evenly over the transfers.
    pub(crate) async fn run(
        mut self,
        transfer_count: usize,
        fault_count: usize,
        mut inject: impl AsyncFnMut(&mut Self, usize) -> Result<(), BoxError>,
    ) -> Result<(), BoxError> {
        for (number, node) in self.nodes.iter_mut().enumerate() {
            node.start(number, &self.cluster, self.directory.path()).await;
        }
        let clients: Vec<_> = self.nodes.iter().map(BankNode::clients).collect();
        let (participant, numbers) = (self.participant.clone(), AtomicUsize::new(0));
        let options = self.attempt_options;
        let callers =
            (0..IN_FLIGHT).map(|_| transfer(&participant, &clients, &numbers, transfer_count, options));
        let faults = async {
            for fault in 1..=fault_count {
                while numbers.load(Ordering::Relaxed) < fault * transfer_count / (fault_count + 1) {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                inject(&mut self, fault).await?;
            }
            Ok::<_, BoxError>(())
        };
        let (committed, ()) = tokio::try_join!(futures::future::try_join_all(callers), faults)?;
        self.committed.extend(committed.into_iter().flatten());
        self.audit(transfer_count).await
    }

    /// Kills and restarts a database server, a service or the leader, in turn.
    pub(crate) async fn kill(&mut self, kill: usize) -> Result<(), BoxError> {
        let downtime = Duration::from_millis(fastrand::u64(0..400));
        match kill % 3 {
            0 => {
                let leader = self.cluster.busy_leader().await;
                self.cluster.kill(leader).await;
                tokio::time::sleep(downtime).await;
                self.cluster.start_replica(leader).await;
            }
            1 => {
                let servers: Vec<_> = self.nodes.iter().flat_map(|node| &node.server).collect();
                let server = servers[kill / 3 % servers.len()];
                server.kill()?;
                tokio::time::sleep(downtime).await;
                restart(server, &[]).await?;
            }
            _ => {
                let number = kill / 3 % self.nodes.len();
                let node = &mut self.nodes[number];
                node.kill(fastrand::usize(..node.instances.len())).await;
                tokio::time::sleep(downtime).await;
                node.start(number, &self.cluster, self.directory.path()).await;
            }
        }
        Ok(())
    }

    /// Returns an undecided transfer whose branches in the first two databases are prepared.
    pub(crate) async fn prepare_transfer(&self, name: &str) -> Transaction {
        let options = TransactionOptions::default().deadline(Duration::from_secs(240));
        eventually("both branches are prepared", async || {
            let txn = self.participant.begin_with(options).unwrap();
            let account = format!("account-{}", fastrand::usize(..ACCOUNT_COUNT));
            for (node, amount) in self.nodes.iter().zip([-1, 1]) {
                let leg = MoveRequest {
                    transfer: name.to_owned(),
                    account: account.clone(),
                    amount,
                    ..MoveRequest::default()
                };
                txn.client(&node.clients()[0], BankClient::new)
                    .r#move(leg)
                    .await
                    .ok()?;
            }
            Some(txn)
        })
        .await
    }

    async fn audit(&mut self, transfer_count: usize) -> Result<(), BoxError> {
        let Self {
            nodes,
            cluster,
            participant,
            committed,
            ..
        } = self;
        cluster.wait_all_delivered().await;
        participant.shutdown().await;
        // A branch of an aborted transaction learns the outcome through an inquiry, which takes some time.
        eventually("no server has a prepared branch", async || {
            for node in nodes.iter().filter(|node| node.server.is_some()) {
                if read_ledger(&node.database).await.ok()?.in_doubt_count > 0 {
                    return None;
                }
            }
            Some(())
        })
        .await;

        let status = cluster.status(cluster.leader().await).await;
        assert_eq!(
            status.unwrap().hazard_count,
            0,
            "no branch reports a heuristic hazard"
        );

        let mut ledgers = Vec::new();
        for node in &mut *nodes {
            for index in 0..node.instances.len() {
                node.kill(index).await;
            }
            ledgers.push(read_ledger(&node.database).await?);
        }
        let total: u64 = ledgers.iter().flat_map(|ledger| ledger.accounts.values()).sum();
        assert_eq!(
            total,
            OPENING_BALANCE * (ACCOUNT_COUNT * nodes.len()) as u64,
            "the total balance is conserved"
        );
        assert!(
            booked_transfers(&ledgers) == *committed,
            "the databases contain exactly the transfers reported as committed"
        );
        assert!(
            committed.len() > transfer_count / 2,
            "only {} of {transfer_count} transfers committed",
            committed.len()
        );
        Ok(())
    }
}

async fn check_bank(transfer_count: usize, kill_count: usize) -> Result<(), BoxError> {
    let servers = [
        Some(PrivateServer::postgres()?),
        Some(PrivateServer::postgres()?),
        Some(crate::start_mysql()?),
        None,
    ];
    Bank::new(servers)
        .await?
        .run(transfer_count, kill_count, Bank::kill)
        .await
}

#[tokio::test]
#[ignore = "needs MariaDB"]
async fn total_balance_is_conserved() {
    check_bank(1_500, 9).await.unwrap();
}

#[tokio::test]
#[ignore = "long"]
async fn total_balance_is_conserved_in_long_run() {
    check_bank(20_000, 40).await.unwrap();
}
