//! Money moves between four offices, over two PostgreSQL servers, a MariaDB and a redb file, while servers, offices and
//! replicas of the coordinator are killed. No money is made or lost, and no branch stays prepared.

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
use synod_processes::program::{Program, ReservedPort, command};
use tonic::transport::{Channel, Endpoint};

const OPENING_BALANCE: i64 = 1_000;

/// Transfers that are under way at once.
const IN_FLIGHT: usize = 12;

const TABLES: &str = "CREATE TABLE accounts (name VARCHAR(40) PRIMARY KEY, balance BIGINT NOT NULL);
    CREATE TABLE transfers (name VARCHAR(40) PRIMARY KEY, account VARCHAR(40) NOT NULL, amount BIGINT NOT NULL);";

struct Office {
    /// `None` if the database is a file.
    server: Option<PrivateServer>,
    database: String,
    port: ReservedPort,
    program: Option<Program>,
}

impl Office {
    async fn open(
        server: Option<PrivateServer>,
        directory: &Path,
        accounts: usize,
    ) -> Result<Self, BoxError> {
        let names = (0..accounts).map(|number| format!("account-{number}"));
        let database = match &server {
            None => {
                let database = directory.join("office.redb").display().to_string();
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
                let database = server.create_database("office")?;
                let rows: Vec<_> = names
                    .map(|name| format!("('{name}', {OPENING_BALANCE})"))
                    .collect();
                let text = format!("{TABLES} INSERT INTO accounts VALUES {}", rows.join(", "));
                run(&database, text).await?;
                database
            }
        };
        Ok(Self {
            server,
            database,
            port: ReservedPort::take(),
            program: None,
        })
    }

    async fn start(&mut self, number: usize, cluster: &Cluster, directory: &Path) {
        let mut office = command("office");
        office.args([&self.port.address(), &self.database, &cluster.addresses()]);
        let mut program = Program::start(&format!("office-{number}"), office, directory);
        program.line("listening").await;
        self.program = Some(program);
    }

    async fn kill(&mut self) {
        if let Some(program) = self.program.take() {
            program.kill().await;
        }
    }

    fn client(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.port.address()));
        endpoint
            .unwrap()
            .connect_timeout(Duration::from_secs(1))
            .connect_lazy()
    }

    /// The sum of all accounts, the amount of each transfer, and the number of prepared branches.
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

/// Makes transfers until `count` are done. Returns the names of those that committed.
async fn transfer(
    participant: &Participant,
    offices: &[Channel],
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
        let (from, way) = (
            fastrand::usize(..offices.len()),
            fastrand::usize(1..offices.len()),
        );
        let moves = [(from, -1), ((from + way) % offices.len(), 1)].map(|(office, sign)| {
            let asked = MoveRequest {
                transfer: format!("transfer-{number}"),
                account: format!("account-{}", fastrand::usize(..accounts)),
                amount: sign * fastrand::i64(1..20),
                is_open: false,
            };
            (offices[office].clone(), asked)
        });
        let amount = moves[1].1.amount;
        let options = RetryOptions::default().attempt_count_max(60);
        let done = synod::retry(participant, options, async |txn| {
            for (office, asked) in &moves {
                let amount = amount * asked.amount.signum();
                let asked = MoveRequest {
                    amount,
                    ..asked.clone()
                };
                txn.client(office, BankClient::new).r#move(asked).await?;
            }
            Ok(())
        });
        match done.await {
            Ok(_) => drop(committed.insert(format!("transfer-{number}"))),
            // The account has too little money, so the transfer is given up.
            Err(error) if error.to_string().contains("not that much there") => {}
            Err(error) => return Err(format!("transfer-{number}: {error}").into()),
        }
    }
}

async fn bank(transfer_count: usize, kill_count: usize, accounts: usize) -> Result<(), BoxError> {
    let seed = std::env::var("BANK_SEED").map_or_else(|_| Ok(fastrand::u64(..)), |seed| seed.parse())?;
    println!("the same transfers and kills again: BANK_SEED={seed}");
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
    let mut offices = Vec::new();
    for (number, server) in servers.into_iter().enumerate() {
        let mut office = Office::open(server, path, accounts).await?;
        office.start(number, &cluster, path).await;
        offices.push(office);
    }
    let addresses = cluster.addresses();
    let addresses = addresses.split(',').map(|address| format!("http://{address}"));
    let participant = Participant::builder().coordinators(addresses).connect().await?;
    let clients: Vec<_> = offices.iter().map(Office::client).collect();

    let numbers = AtomicUsize::new(0);
    let callers =
        (0..IN_FLIGHT).map(|_| transfer(&participant, &clients, accounts, &numbers, transfer_count));
    let killer = async {
        for kill in 1..=kill_count {
            // The kills are spread evenly over the transfers.
            while numbers.load(Ordering::Relaxed) < kill * transfer_count / (kill_count + 1) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            let away = Duration::from_millis(fastrand::u64(0..400));
            match kill % 3 {
                0 => {
                    let leader = cluster.busy_leader().await;
                    cluster.kill(leader).await;
                    tokio::time::sleep(away).await;
                    cluster.start_replica(leader).await;
                }
                1 => {
                    let server = offices[kill / 3 % 3].server.as_ref().unwrap();
                    server.kill()?;
                    tokio::time::sleep(away).await;
                    server.start()?;
                }
                _ => {
                    let number = kill / 3 % offices.len();
                    offices[number].kill().await;
                    tokio::time::sleep(away).await;
                    offices[number].start(number, &cluster, path).await;
                }
            }
        }
        Ok::<_, BoxError>(())
    };
    let (committed, killed) = tokio::join!(futures::future::try_join_all(callers), killer);
    killed?;
    let committed: BTreeSet<_> = committed?.into_iter().flatten().collect();
    cluster.all_delivered().await;
    participant.shutdown().await;
    // A branch whose transaction has aborted learns this by an inquiry, which takes a moment.
    eventually("no branch is prepared in any server", async || {
        for office in offices.iter().filter(|office| office.server.is_some()) {
            if office.read().await.ok()?.2 > 0 {
                return None;
            }
        }
        Some(())
    })
    .await;

    let (mut total, mut booked) = (0, BTreeMap::<String, Vec<i64>>::new());
    for office in &mut offices {
        office.kill().await;
        let (sum, book, _) = office.read().await?;
        total += sum;
        for (name, amount) in book {
            booked.entry(name).or_default().push(amount);
        }
    }
    assert_eq!(
        total,
        OPENING_BALANCE * i64::try_from(accounts * offices.len())?,
        "the sum holds"
    );
    for (name, amounts) in &booked {
        assert!(
            matches!(amounts[..], [one, other] if one == -other),
            "{name} is in two books: {amounts:?}"
        );
    }
    assert!(
        booked.keys().eq(&committed),
        "the books have what was told to be committed, and nothing else"
    );
    assert!(
        committed.len() > transfer_count / 2,
        "{} of {transfer_count} have committed",
        committed.len()
    );
    Ok(())
}

#[tokio::test]
async fn money_is_neither_made_nor_lost() {
    bank(1_500, 9, 250).await.unwrap();
}

/// For `./tests/run --long`.
#[tokio::test]
async fn a_day_at_the_bank() {
    bank(20_000, 40, 250).await.unwrap();
}
