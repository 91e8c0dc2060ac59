//! The test on PostgreSQL.

#[allow(clippy::duplicate_mod, reason = "compiled once for each database")]
#[path = "agent.rs"]
mod agent;
#[allow(clippy::duplicate_mod, reason = "compiled once for each database")]
#[path = "runs.rs"]
mod runs;

use futures::TryStreamExt as _;
use sqlx::{Connection as _, PgConnection as Connection};
use synod::stores::postgres::PostgresDatabase as Store;
use synod_conformance::PrivateServer;
use synod_sdk_tests::programs::postgres::{PARAMETER, STATEMENTS, schema};

const HANDLER_CAN_COMMIT: bool = false;

fn start_server() -> std::io::Result<PrivateServer> {
    PrivateServer::postgres()
}

/// Returns a connection that is ready for a `begin` script: it is in a transaction, and cannot write after that has ended.
async fn connect_as_sdk(url: &str) -> sqlx::Result<Connection> {
    let mut connection = Connection::connect(url).await?;
    sqlx::query("SET default_transaction_read_only = on")
        .execute(&mut connection)
        .await?;
    std::mem::forget(connection.begin().await?);
    Ok(connection)
}

async fn copy(connection: &mut Connection, run: u64, n: u32) -> sqlx::Result<()> {
    if n % 2 == 1 {
        let rows = connection.copy_out_raw("COPY (SELECT generate_series(1, 3)) TO STDOUT");
        return rows.await?.try_for_each(async |_| Ok(())).await;
    }
    let mut copy = connection.copy_in_raw("COPY entries (run, n) FROM STDIN").await?;
    copy.send(format!("{run}\t{n}\n").into_bytes()).await?;
    copy.finish().await.map(drop)
}
