//! The programs' SQL on MySQL and MariaDB.

#[allow(clippy::duplicate_mod, reason = "compiled once for each database")]
#[path = "agent.rs"]
mod agent;
#[allow(clippy::duplicate_mod, reason = "compiled once for each database")]
#[path = "runs.rs"]
mod runs;

use sqlx::{Connection as _, Executor as _, MySqlConnection as Connection};
use synod::stores::mysql::MySqlDatabase as Store;

use super::Statements;
use crate::start_mysql as start_server;

const PARAMETER: &str = "?";

const HANDLER_CAN_COMMIT: bool = true;

const STATEMENTS: Statements = Statements {
    writes: &[
        "INSERT INTO entries (run, n, note) VALUES ({run}, {n}, CONCAT_WS(' ', CURRENT_ROLE(), CRC32(@@sql_mode), \
         @@time_zone, @@foreign_key_checks, @@character_set_client))",
        "UPDATE entries SET note = CONCAT(note, ' {n}') WHERE run = {run} AND n = {n} - 1",
        "CALL write_and_recover({run}, {n})",
    ],
    failures: &[
        "INSERT INTO entries (run, n) VALUES ({run}, {n}), ({run}, {n})",
        "INSERT INTO entries (run, n, parent) VALUES ({run}, {n}, 999)",
    ],
    settings: &[
        "SET ROLE auditor",
        "SET foreign_key_checks = 0",
        "SET sql_mode = 'ANSI'",
        "SET time_zone = '+09:00'",
        "SET NAMES latin1",
        "SET completion_type = 'CHAIN'",
    ],
    may_ignore_rejected_end: false,
};

fn schema(_variant: u64) -> String {
    "CREATE ROLE IF NOT EXISTS auditor; GRANT auditor TO CURRENT_USER; \
     CREATE TABLE entries (run BIGINT, n INT, parent INT, note VARCHAR(200) DEFAULT '', PRIMARY KEY (run, n), \
       FOREIGN KEY (run, parent) REFERENCES entries (run, n)); \
     CREATE PROCEDURE write_and_recover(r BIGINT, i INT) BEGIN \
       DECLARE EXIT HANDLER FOR 1062 ROLLBACK TO SAVEPOINT routine; \
       INSERT INTO entries (run, n, note) VALUES (r, i, 'routine'); SAVEPOINT routine; \
       INSERT INTO entries (run, n) VALUES (r, 500 + i); INSERT INTO entries (run, n) VALUES (r, i); END"
        .to_owned()
}

/// Returns a connection that is ready for a `begin` script. sqlx believes it to be in a transaction, and so uses savepoints.
async fn connect_as_sdk(url: &str) -> sqlx::Result<Connection> {
    let mut connection = Connection::connect(url).await?;
    std::mem::forget(connection.begin().await?);
    connection.execute("COMMIT").await?;
    Ok(connection)
}

async fn copy(connection: &mut Connection, _run: u64, _n: u32) -> sqlx::Result<()> {
    let select = "SELECT REPEAT('x', 20000) FROM information_schema.engines";
    connection.execute(select).await.map(drop)
}
