//! The types and SQL with which the message tests run against MySQL and MariaDB.

#[allow(clippy::duplicate_mod, reason = "compiled once for each database")]
#[path = "delivery.rs"]
mod delivery;
#[allow(clippy::duplicate_mod, reason = "compiled once for each database")]
#[path = "faults.rs"]
mod faults;
#[allow(clippy::duplicate_mod, reason = "compiled once for each database")]
#[path = "fixture.rs"]
mod fixture;

use std::sync::LazyLock;

use sqlx::MySqlConnection as Connection;
use synod::stores::mysql::MySqlDatabase as Store;
use synod_conformance::PrivateServer;

use fixture::{connect, run, texts};

pub(super) static SERVER: LazyLock<PrivateServer> = LazyLock::new(|| crate::start_mysql().unwrap());

/// Qualifies the name of one of Synod's tables.
const SCHEMA: &str = "";

const SERIAL: &str = "BIGINT AUTO_INCREMENT PRIMARY KEY";

const RAISE_DEADLOCK: &str = "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213";

/// MariaDB executes the first comment, and MySQL the second.
const EXCEED_STATEMENT_TIMEOUT: &str = "/*M! SET STATEMENT max_statement_time = 0.02 FOR */ \
    SELECT /*+ MAX_EXECUTION_TIME(20) */ 1 FROM information_schema.engines WHERE SLEEP(10)";

/// Gives the user `clerk` the documented privileges on the current database.
const GRANT: &str = "CREATE USER IF NOT EXISTS clerk; \
    GRANT /*M! USAGE */ /*!80400 XA_RECOVER_ADMIN, REPLICATION CLIENT */ ON *.* TO clerk; \
    GRANT SELECT, INSERT, UPDATE, DELETE ON * TO clerk";

/// Copies a database's tables to the new database `dump`.
async fn dump(database: &str, dump: &str) {
    let mut admin = connect(&SERVER.create_database(dump).unwrap()).await;
    for table in tables(database).await {
        let columns = format!(
            "SELECT column_name FROM information_schema.columns \
             WHERE table_schema = '{database}' AND table_name = '{table}' AND extra NOT LIKE '%GENERATED'"
        );
        let columns = texts(&mut admin, &columns).await.join(", ");
        let copy = format!(
            "CREATE TABLE {table} LIKE {database}.{table}; \
             INSERT INTO {table} ({columns}) SELECT {columns} FROM {database}.{table}"
        );
        run(&mut admin, &copy).await.unwrap();
    }
}

/// Replaces a database's tables with those of its [`dump`], which is used up.
async fn restore(database: &str, dump: &str) {
    let swap =
        |table| format!("{database}.{table} TO {dump}.old_{table}, {dump}.{table} TO {database}.{table}");
    let swaps: Vec<_> = tables(database).await.into_iter().map(swap).collect();
    let rename = format!("RENAME TABLE {}", swaps.join(", "));
    run(&mut connect(SERVER.url()).await, &rename).await.unwrap();
}

async fn tables(database: &str) -> Vec<String> {
    let select =
        format!("SELECT table_name FROM information_schema.tables WHERE table_schema = '{database}'");
    texts(&mut connect(SERVER.url()).await, &select).await
}
