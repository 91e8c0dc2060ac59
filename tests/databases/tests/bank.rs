//! Transfers money between four bank services, backed by two PostgreSQL servers, a MariaDB server and a redb
//! file, while database servers, services and coordinator replicas are killed. The total balance is conserved
//! and no branch stays prepared. Each service on a database server has two instances.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, MySqlConnection, PgConnection};
use synod::stores::redb::{RedbFile, RedbResource};
use synod::{BoxError, Participant, RetryOptions};
use synod_conformance::PrivateServer;
use synod_processes::bank::MoveRequest;
use synod_processes::bank::bank_client::BankClient;
use synod_processes::cluster::Cluster;
use synod_processes::eventually;
use synod_processes::process::{ChildProcess, ReservedPort, command};
use tonic::transport::{Channel, Endpoint};

const OPENING_BALANCE: i64 = 1_000;

/// Number of concurrent transfers.
const IN_FLIGHT: usize = 12;

const TABLES: &str = "CREATE TABLE accounts (name VARCHAR(40) PRIMARY KEY, balance BIGINT NOT NULL);
    CREATE TABLE transfers (name VARCHAR(40) PRIMARY KEY, account VARCHAR(40) NOT NULL, amount BIGINT NOT NULL);";

struct BankNode {
    /// `None` if the database is a file.
    server: Option<PrivateServer>,
    database: String,
    instances: Vec<BankInstance>,
}

struct BankInstance {
    port: ReservedPort,
    process: Option<ChildProcess>,
}

impl BankNode {
    async fn open(
        server: Option<PrivateServer>,
        directory: &Path,
        accounts: usize,
    ) -> Result<Self, BoxError> {
        let names = (0..accounts).map(|number| format!("account-{number}"));
        let database = match &server {
            None => {
                let database = directory.join("bank.redb").display().to_string();
                let store = RedbResource::open(&database)?;
                let mut tx = store.begin_local()?;
                for name in names {
                    tx.put_u64("accounts", &name, OPENING_BALANCE.cast_unsigned())
                        .await?;
                }
                tx.commit().await?;
                store.close().await?;
                database
            }
            Some(server) => {
                let database = server.create_database("bank_service")?;
                let rows: Vec<_> = names
                    .map(|name| format!("('{name}', {OPENING_BALANCE})"))
                    .collect();
                let text = format!("{TABLES} INSERT INTO accounts VALUES {}", rows.join(", "));
                run(&database, text).await?;
                database
            }
        };
        // Only one process can open a redb file.
        let instance_count = if server.is_some() { 2 } else { 1 };
        let instance = |_| BankInstance {
            port: ReservedPort::take(),
            process: None,
        };
        Ok(Self {
            server,
            database,
            instances: (0..instance_count).map(instance).collect(),
        })
    }

    /// Starts the instances that are not running.
    async fn start(&mut self, number: usize, cluster: &Cluster, directory: &Path) {
        for (index, instance) in self.instances.iter_mut().enumerate() {
            if instance.process.is_none() {
                let mut node = command("bank_service");
                node.args([&instance.port.address(), &self.database, &cluster.addresses()]);
                let mut process = ChildProcess::start(&format!("service-{number}-{index}"), node, directory);
                process.line("listening").await;
                instance.process = Some(process);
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

    /// Returns the total balance, the amount of each transfer and the number of prepared branches.
    async fn read(&self) -> Result<(i64, BTreeMap<String, i64>, usize), BoxError> {
        const SUM: &str = "SELECT CAST(sum(balance) AS SIGNED) FROM accounts";
        const BOOK: &str = "SELECT name, amount FROM transfers";
        if self.database.starts_with("postgres:") {
            let mut database = PgConnection::connect(&self.database).await?;
            let sum = sqlx::query_scalar("SELECT sum(balance)::bigint FROM accounts")
                .fetch_one(&mut database)
                .await?;
            let book: Vec<(String, i64)> = sqlx::query_as(BOOK).fetch_all(&mut database).await?;
            let prepared: Vec<String> = sqlx::query_scalar("SELECT gid FROM pg_prepared_xacts")
                .fetch_all(&mut database)
                .await?;
            return Ok((sum, book.into_iter().collect(), prepared.len()));
        }
        if self.database.starts_with("mysql:") {
            let mut database = MySqlConnection::connect(&self.database).await?;
            let sum = sqlx::query_scalar(SUM).fetch_one(&mut database).await?;
            let book: Vec<(String, i64)> = sqlx::query_as(BOOK).fetch_all(&mut database).await?;
            let prepared = sqlx::raw_sql("XA RECOVER").fetch_all(&mut database).await?;
            return Ok((sum, book.into_iter().collect(), prepared.len()));
        }
        let snapshot = RedbFile::open(&self.database)?.snapshot()?;
        let number = |bytes: &[u8]| Ok::<_, BoxError>(i64::from_be_bytes(bytes.try_into()?));
        let mut sum = 0;
        for (_, balance) in snapshot.scan("accounts", "")? {
            sum += number(&balance)?;
        }
        let mut book = BTreeMap::new();
        for (name, amount) in snapshot.scan_page("transfers", "", None, usize::MAX)? {
            book.insert(String::from_utf8(name.to_vec())?, number(&amount)?);
        }
        Ok((sum, book, snapshot.in_doubt()?.len()))
    }
}

async fn run(url: &str, text: String) -> Result<(), BoxError> {
    if url.starts_with("postgres:") {
        let mut database = PgConnection::connect(url).await?;
        sqlx::raw_sql(AssertSqlSafe(text)).execute(&mut database).await?;
    } else {
        let mut database = MySqlConnection::connect(url).await?;
        sqlx::raw_sql(AssertSqlSafe(text)).execute(&mut database).await?;
    }
    Ok(())
}

/// Runs transfers until `count` have been started. Returns the names of those that committed.
async fn transfer(
    participant: &Participant,
    nodes: &[Vec<Channel>],
    accounts: usize,
    numbers: &AtomicUsize,
    count: usize,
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
                account: format!("account-{}", fastrand::usize(..accounts)),
                amount: sign * fastrand::i64(1..20),
                is_shared: false,
            };
            (&nodes[node], leg)
        });
        let amount = moves[1].1.amount;
        let options = RetryOptions::default().max_attempts(60);
        let done = synod::retry(participant, options, async |txn| {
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

async fn bank(transfer_count: usize, kill_count: usize, accounts: usize) -> Result<(), BoxError> {
    let seed = std::env::var("BANK_SEED").map_or_else(|_| Ok(fastrand::u64(..)), |seed| seed.parse())?;
    println!("to replay these transfers and kills, set BANK_SEED={seed}");
    fastrand::seed(seed);
    let directory = tempfile::tempdir()?;
    let path = directory.path();
    let mut cluster = Cluster::start("bank", path).await;
    let servers = [
        Some(PrivateServer::postgres()?),
        Some(PrivateServer::postgres()?),
        Some(PrivateServer::mariadb()?),
        None,
    ];
    let mut nodes = Vec::new();
    for (number, server) in servers.into_iter().enumerate() {
        let mut node = BankNode::open(server, path, accounts).await?;
        node.start(number, &cluster, path).await;
        nodes.push(node);
    }
    let addresses = cluster.addresses();
    let addresses = addresses.split(',').map(|address| format!("http://{address}"));
    let participant = Participant::builder().coordinators(addresses).connect().await?;
    let clients: Vec<_> = nodes.iter().map(BankNode::clients).collect();

    let numbers = AtomicUsize::new(0);
    let callers =
        (0..IN_FLIGHT).map(|_| transfer(&participant, &clients, accounts, &numbers, transfer_count));
    let killer = async {
        for kill in 1..=kill_count {
            // The kills are spread evenly over the transfers.
            while numbers.load(Ordering::Relaxed) < kill * transfer_count / (kill_count + 1) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            let downtime = Duration::from_millis(fastrand::u64(0..400));
            match kill % 3 {
                0 => {
                    let leader = cluster.busy_leader().await;
                    cluster.kill(leader).await;
                    tokio::time::sleep(downtime).await;
                    cluster.start_replica(leader).await;
                }
                1 => {
                    let server = nodes[kill / 3 % 3].server.as_ref().unwrap();
                    server.kill()?;
                    tokio::time::sleep(downtime).await;
                    server.start()?;
                }
                _ => {
                    let number = kill / 3 % nodes.len();
                    let index = fastrand::usize(..nodes[number].instances.len());
                    nodes[number].kill(index).await;
                    tokio::time::sleep(downtime).await;
                    nodes[number].start(number, &cluster, path).await;
                }
            }
        }
        Ok::<_, BoxError>(())
    };
    let (committed, killed) = tokio::join!(futures::future::try_join_all(callers), killer);
    killed?;
    let committed: BTreeSet<_> = committed?.into_iter().flatten().collect();
    cluster.wait_all_delivered().await;
    participant.shutdown().await;
    // A branch of an aborted transaction learns the outcome through an inquiry, which takes some time.
    eventually("no server has a prepared branch", async || {
        for node in nodes.iter().filter(|node| node.server.is_some()) {
            if node.read().await.ok()?.2 > 0 {
                return None;
            }
        }
        Some(())
    })
    .await;

    let (mut total, mut booked) = (0, BTreeMap::<String, Vec<i64>>::new());
    for node in &mut nodes {
        for index in 0..node.instances.len() {
            node.kill(index).await;
        }
        let (sum, book, _) = node.read().await?;
        total += sum;
        for (name, amount) in book {
            booked.entry(name).or_default().push(amount);
        }
    }
    assert_eq!(
        total,
        OPENING_BALANCE * i64::try_from(accounts * nodes.len())?,
        "the total balance is conserved"
    );
    for (name, amounts) in &booked {
        assert!(
            matches!(amounts[..], [one, other] if one == -other),
            "{name} must have two matching legs: {amounts:?}"
        );
    }
    assert!(
        booked.keys().eq(&committed),
        "the databases contain exactly the transfers reported as committed"
    );
    assert!(
        committed.len() > transfer_count / 2,
        "only {} of {transfer_count} transfers committed",
        committed.len()
    );
    Ok(())
}

#[tokio::test]
async fn total_balance_is_conserved() {
    bank(1_500, 9, 250).await.unwrap();
}

/// The long variant, run by `./tests/run --long`.
#[tokio::test]
async fn total_balance_is_conserved_in_long_run() {
    bank(20_000, 40, 250).await.unwrap();
}
