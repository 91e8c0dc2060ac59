//! The types and SQL with which the message tests run against MySQL and MariaDB.

mod procedures;
#[path = "../shared/mod.rs"]
mod shared;

use std::sync::LazyLock;

use sqlx::MySqlConnection as Connection;
use synod::stores::mysql::MySqlDatabase as Store;
use synod_conformance::PrivateServer;

use shared::fixture::{connect, run, texts};

pub(super) static SERVER: LazyLock<PrivateServer> = LazyLock::new(|| crate::start_mysql().unwrap());

/// Qualifies the name of one of Synod's tables.
const SCHEMA: &str = "";

const PUBLISH: &str =
    "CALL synod_publish(?, ?, ?, ?, TIMESTAMP '1970-01-01 00:00:00' + INTERVAL ? * 1000 MICROSECOND)";

const PUBLISH_MANY: &str = "CALL synod_publish_many(?)";

const LOCK_TOPIC: &str = "CALL synod_lock_topic";

/// Publishes every new row of `sent`.
const CREATE_TRIGGER: &str = "CREATE TRIGGER announce AFTER INSERT ON sent FOR EACH ROW \
    CALL synod_publish('orders.placed', NEW.body, NEW.name, NULL, NULL)";

/// The number of key locks is fixed, so a few hundred keys show all that more would.
const INSERT_MANY_KEYS: &str = "INSERT INTO sent (name, body) WITH RECURSIVE n (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n WHERE n < 600) \
    SELECT n, '' FROM n";

/// Fails in every attempt, with an error that an outage could also cause.
const KILL_OWN_CONNECTION: &str = "KILL CONNECTION_ID()";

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
