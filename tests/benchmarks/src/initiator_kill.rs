//! Measures how long rows stay locked when an initiator is killed between its prepares and its commit, while
//! another instance of its service runs.

use crate::ComparisonError;
use crate::cluster::BenchCluster;
use sqlx::{Connection as _, Executor as _, PgConnection, query_scalar, raw_sql};
use std::path::Path;
use std::time::{Duration, Instant};
use synod::stores::postgres::PostgresDatabase;
use synod::{Attached, Participant, TransactionOptions};
use synod_conformance::PrivateServer;
use synod_rigs::eventually;
use tokio::process::Command;

/// Much longer than the measurement waits, so that the deadline cannot be what releases the rows.
const DEADLINE: Duration = Duration::from_secs(300);

/// The deferred constraint of `gate` is checked by `PREPARE TRANSACTION`, which therefore waits for any open
/// transaction that has inserted the same id.
const TABLES: &str = "CREATE TABLE counter (value INT NOT NULL);
    CREATE TABLE gate (id INT PRIMARY KEY DEFERRABLE INITIALLY DEFERRED);
    INSERT INTO counter VALUES (0)";

const WORK: &str = "UPDATE counter SET value = value + 1; INSERT INTO gate VALUES (1)";

const PREPARED_COUNT: &str = "SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()";

/// The addresses of one instance of the service.
#[derive(Debug, clap::Args)]
pub(crate) struct InstanceArgs {
    #[arg(long, value_delimiter = ',')]
    coordinators: Vec<String>,
    #[arg(long = "database")]
    databases: Vec<String>,
}

impl InstanceArgs {
    async fn attach(&self) -> Result<(Participant, Vec<Attached<PostgresDatabase>>), ComparisonError> {
        let builder = Participant::builder().coordinators(self.coordinators.clone());
        let participant = builder.connect().await?;
        let mut databases = Vec::new();
        for url in &self.databases {
            databases.push(participant.attach(PostgresDatabase::open(url).await?).await?);
        }
        Ok((participant, databases))
    }
}

/// Kills `count` initiators, which run as subcommands of `binary`. Returns the time from each kill until both
/// databases have rolled back, in milliseconds.
pub(crate) async fn measure(
    binary: &Path,
    cluster: &BenchCluster,
    servers: [&PrivateServer; 2],
    count: u32,
) -> Result<Vec<f64>, ComparisonError> {
    let databases = vec![
        servers[0].create_database("first")?,
        servers[1].create_database("second")?,
    ];
    let mut first = PgConnection::connect(&databases[0]).await?;
    let mut second = PgConnection::connect(&databases[1]).await?;
    let mut gate = PgConnection::connect(&databases[1]).await?;
    first.execute(raw_sql(TABLES)).await?;
    second.execute(raw_sql(TABLES)).await?;
    let coordinators = cluster.urls().collect();
    let args = InstanceArgs {
        coordinators,
        databases,
    };
    let (survivor, _databases) = args.attach().await?;

    let mut release_ms = Vec::new();
    for _ in 0..count {
        gate.execute(raw_sql("BEGIN; INSERT INTO gate VALUES (1)"))
            .await?;
        let mut initiator = Command::new(binary)
            .args(["initiator", "--coordinators", &args.coordinators.join(",")])
            .args(args.databases.iter().flat_map(|url| ["--database", url]))
            .kill_on_drop(true)
            .spawn()?;
        wait_for_count("the first branch is prepared", &mut first, PREPARED_COUNT, 1).await;
        let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";
        wait_for_count("the second branch is preparing", &mut second, waiting, 1).await;
        let killed_at = Instant::now();
        initiator.kill().await?;
        gate.execute(raw_sql("ROLLBACK")).await?;
        // The server completes the prepare without its client.
        wait_for_count("the second branch is prepared", &mut second, PREPARED_COUNT, 1).await;
        for database in [&mut first, &mut second] {
            wait_for_count("the branch is rolled back", database, PREPARED_COUNT, 0).await;
        }
        release_ms.push(killed_at.elapsed().as_secs_f64() * 1e3);
    }
    survivor.shutdown().await;
    Ok(release_ms)
}

/// Runs the initiator, which is killed while it commits.
pub(crate) async fn initiate(args: &InstanceArgs) -> Result<(), ComparisonError> {
    let (participant, databases) = args.attach().await?;
    let txn = participant
        .begin_with(TransactionOptions::default().deadline(DEADLINE))
        .unwrap();
    for database in &databases {
        let mut tx = txn.begin(database).await?;
        raw_sql(WORK).execute(&mut *tx).await?;
        tx.end();
    }
    txn.commit().await?;
    Err("the initiator committed before it was killed".into())
}

async fn wait_for_count(what: &str, database: &mut PgConnection, select: &'static str, expected: i64) {
    eventually(what, async || {
        let count: i64 = query_scalar(select).fetch_one(&mut *database).await.ok()?;
        (count == expected).then_some(())
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ComparisonSubcommand;
    use crate::cluster::System;
    use clap::Parser as _;
    use synod_rigs::process::binary;

    #[tokio::test] // Covers T17.
    #[ignore = "needs PostgreSQL"]
    async fn other_instance_releases_the_rows_of_a_killed_initiator() -> Result<(), ComparisonError> {
        let data = tempfile::tempdir()?;
        let arguments = [
            "compare".to_owned(),
            "postgres".to_owned(),
            format!("--synod={}", binary("synod").display()),
            format!("--data={}", data.path().display()),
        ];
        let ComparisonSubcommand::Postgres(crate::purchases::PurchaseArgs { paths, .. }) =
            ComparisonSubcommand::parse_from(arguments)
        else {
            unreachable!("the subcommand is `postgres`")
        };
        let cluster = BenchCluster::start(&paths, System::Synod).await?;
        let server = PrivateServer::postgres()?;
        server.start_with(&[])?;
        let release_ms = measure(&binary("compare"), &cluster, [&server; 2], 1).await?;
        println!("released after {release_ms:.0?} ms");
        Ok(())
    }
}
