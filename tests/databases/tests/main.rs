//! Tests of the PostgreSQL and MySQL resource managers against real servers, which the tests start themselves.
//!
//! A test with `mysql` or `mariadb` in its path, or marked "needs MariaDB", is left to `./tests/run --integration mariadb`.
//! `./tests/run --integration mysql` repeats those without `mariadb` in their path on MySQL, and adds those marked "needs
//! MySQL". `./tests/run --long` repeats those without either name on the newest PostgreSQL.

mod bank;
mod barrier;
mod chaos;
mod conformance;
mod console;
mod copies;
mod database_cli;
mod differential;
mod disconnects;
mod lost_commits;
mod message_cli;
mod message_tables;
mod messages;
mod mistakes;
mod mysql;
mod ordinary_programs;
mod postgres;
mod proxy;
mod pruning;
mod retryable_outages;
mod risks;
mod safe_defaults;
mod savepoints;
mod schema;
mod secrets;
mod server_defaults;
mod shop;
mod steps;
mod tutorial;
mod urls;

use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use sqlx::{AssertSqlSafe, Connection as _, MySqlConnection, PgConnection, Row as _};
use synod::resource::BranchContext;
use synod::{BranchId, CallId, ClusterId, ExecutionId, Gtid, UnixMillis};
use synod_conformance::PrivateServer;
use synod_sdk_tests::programs::poll_at_most;

pub const CLUSTER_ID: ClusterId = ClusterId([7; 16]);

/// Counter for unique database names and branch ids.
pub static COUNT: AtomicU64 = AtomicU64::new(0);

fn is_mariadb() -> bool {
    std::env::var_os("SYNOD_TEST_MYSQL").is_none()
}

/// Starts a server for the MySQL resource manager: MariaDB, or the MySQL in `PATH` if `SYNOD_TEST_MYSQL` is set.
fn start_mysql() -> std::io::Result<PrivateServer> {
    match is_mariadb() {
        true => PrivateServer::mariadb(),
        false => PrivateServer::mysql(),
    }
}

/// Returns the SQL that gives a user the documented privileges on `tables`. Each server executes its own comment.
fn mysql_grant(user: &str, tables: &str) -> String {
    format!(
        "GRANT /*M! USAGE */ /*!80400 XA_RECOVER_ADMIN, REPLICATION CLIENT */ ON *.* TO {user}; \
         GRANT SELECT, INSERT, UPDATE, DELETE ON {tables} TO {user}"
    )
}

/// Returns the ids of the other connections whose `column` of `SHOW PROCESSLIST` has this value. On MySQL 9, a query on
/// `information_schema.processlist` would fail whenever another test sends binary data.
async fn mysql_connections(
    connection: &mut MySqlConnection,
    column: &str,
    value: &str,
) -> sqlx::Result<Vec<u64>> {
    let own: u64 = sqlx::query_scalar("SELECT CAST(CONNECTION_ID() AS UNSIGNED)")
        .fetch_one(&mut *connection)
        .await?;
    let rows = sqlx::raw_sql("SHOW PROCESSLIST").fetch_all(connection).await?;
    let matching = rows
        .iter()
        .filter(|row| row.get_unchecked::<Option<&str>, _>(column) == Some(value));
    Ok(matching
        .map(|row| row.get_unchecked("Id"))
        .filter(|id| *id != own)
        .collect())
}

/// Runs scripts on one new connection to either kind of server. Returns the first column of each script's rows as text.
async fn query<const N: usize>(url: &str, scripts: [&str; N]) -> sqlx::Result<[Vec<String>; N]> {
    let mut results = [const { Vec::new() }; N];
    macro_rules! run_on {
        ($connection:ty) => {{
            let mut connection = <$connection>::connect(url).await?;
            for (script, result) in scripts.into_iter().zip(&mut results) {
                let script = sqlx::raw_sql(AssertSqlSafe(script.to_owned()));
                let rows = script.fetch_all(&mut connection).await?;
                result.extend(rows.iter().map(|row| row.get_unchecked::<String, _>(0)));
            }
        }};
    }
    match url.starts_with("postgres:") {
        true => run_on!(PgConnection),
        false => run_on!(MySqlConnection),
    }
    Ok(results)
}

/// Returns the statement that has a row for each prepared transaction of a server.
fn list_prepared(url: &str) -> &'static str {
    match url.starts_with("postgres:") {
        true => "SELECT gid FROM pg_prepared_xacts",
        false => "XA RECOVER",
    }
}

/// Returns a branch of a new transaction whose deadline is `left` from now.
pub fn branch(left: Duration) -> BranchContext {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let millis = |since: Duration| UnixMillis(since.as_millis().try_into().unwrap());
    let number = COUNT.fetch_add(1, Ordering::Relaxed);
    BranchContext {
        branch: BranchId {
            gtid: Gtid::new(millis(now), [number.to_le_bytes()[0]; 10]),
            call: CallId(number),
            execution: ExecutionId(number),
        },
        cluster_id: CLUSTER_ID,
        deadline: millis(now + left),
    }
}

/// Retries an operation until it succeeds. After a server restart, calls fail until the broken connections
/// have been discarded.
pub async fn retry_until_ok<T, E: Debug>(mut operation: impl AsyncFnMut() -> Result<T, E>) -> T {
    let since = Instant::now();
    loop {
        match operation().await {
            Ok(value) => return value,
            Err(error) => assert!(since.elapsed() < Duration::from_secs(10), "{error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
