//! The test on MySQL and MariaDB.

#[allow(clippy::duplicate_mod, reason = "compiled once for each database")]
#[path = "agent.rs"]
mod agent;
#[allow(clippy::duplicate_mod, reason = "compiled once for each database")]
#[path = "runs.rs"]
mod runs;

use sqlx::{Connection as _, Executor as _, MySqlConnection as Connection};
use synod::stores::mysql::MySqlDatabase as Store;
use synod_sdk_tests::programs::mysql::{PARAMETER, STATEMENTS, schema};

use crate::start_mysql as start_server;

const HANDLER_CAN_COMMIT: bool = true;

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
