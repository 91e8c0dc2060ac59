//! The checks before the first branch. A server that could lose votes in a crash is refused here.

use std::sync::Arc;

use sqlx::MySqlConnection;

use super::phase_two::{ServerStatus, number};
use super::quoted;
use crate::resource::Identity;
use crate::resource::ResourceError::{self, Invalid};
use crate::stores::sql::{Connections, SqlConnection as _, Tables, Value};

/// The first one makes version 1 of the tables, and so on.
const MIGRATIONS: [&str; 1] = [include_str!("migrations/0001_initial.sql")];

/// Since this version a prepared branch survives the end of its connection.
const SERVER_VERSION_MIN: (u64, u64, u64) = (10, 5, 2);

/// Looks at the server and the schema, and makes or updates the tables.
pub(super) async fn open(
    connections: &Arc<Connections<MySqlConnection>>,
    schema: &str,
) -> Result<(Tables, Identity), ResourceError> {
    let mut connection = connections.take().await?;
    check_server(&mut connection).await?;
    check_tables(&mut connection).await?;
    let tables = Tables::new(schema, &quoted(schema));
    if tables.version(&mut *connection).await? != MIGRATIONS.len() as u64 {
        // Several processes may start at once. One makes the tables while the others wait.
        let lock = "SELECT GET_LOCK('synod_resource', 60)".to_owned();
        let locked = connection.run_text(lock).await?;
        if locked.value().map(Value::integer) != Some(1) {
            let text = "another process has been making the tables `synod_…` for a minute".to_owned();
            return Err(ResourceError::Unavailable(text.into()));
        }
        tables.migrate(&mut *connection, &MIGRATIONS).await?;
        let unlock = "SELECT RELEASE_LOCK('synod_resource')".to_owned();
        connection.run_text(unlock).await?;
    }
    check_rights(&mut connection, &tables, schema).await?;
    let identity = tables.identity(&mut *connection).await?;
    connection.give_back();
    Ok((tables, identity))
}

/// "Command denied to user for table."
const DENIED: u16 = 1142;

/// A role that could only read would fail with its first branch.
async fn check_rights(
    connection: &mut MySqlConnection,
    tables: &Tables,
    schema: &str,
) -> Result<(), ResourceError> {
    let no_rows = "SELECT number FROM synod_record WHERE 1 = 0; INSERT INTO synod_record (recorded_at, words) SELECT 0, '' FROM DUAL WHERE 1 = 0; \
                   UPDATE synod_record SET words = '' WHERE 1 = 0; DELETE FROM synod_record WHERE 1 = 0";
    match connection.run_text(tables.sql(no_rows)).await {
        Err(error) if number(&error) == Some(DENIED) => Err(Invalid(format!(
            "the role lacks rights: `GRANT SELECT, INSERT, UPDATE, DELETE ON {}.* TO …` ({error})",
            quoted(schema)
        ))),
        tried => Ok(tried.map(drop)?),
    }
}

async fn check_server(connection: &mut MySqlConnection) -> Result<(), ResourceError> {
    let text = "SELECT VERSION(), @@GLOBAL.innodb_flush_log_at_trx_commit, @@GLOBAL.read_only, @@GLOBAL.innodb_rollback_on_timeout, \
                @@GLOBAL.log_bin AND @@GLOBAL.sync_binlog <> 1";
    let answer = connection.run_text(text.to_owned()).await?;
    let Some([version, flush, is_read_only, rolls_back, loses_log]) = answer.rows.first().map(Vec::as_slice)
    else {
        return Err(Invalid("the server did not tell its version and settings".into()));
    };
    let version = version.text();
    let mut numbers = version
        .split(['.', '-'])
        .map(|number| number.parse().unwrap_or_default());
    let mut next = || numbers.next().unwrap_or_default();
    if !version.contains("MariaDB") || (next(), next(), next()) < SERVER_VERSION_MIN {
        return Err(Invalid(format!(
            "this server is {version}: MariaDB 10.5.2 or later is needed"
        )));
    }
    if flush.integer() != 1 {
        return Err(Invalid(
            "`innodb_flush_log_at_trx_commit` is not 1, and a crash would lose votes: `SET GLOBAL innodb_flush_log_at_trx_commit = 1`, and the \
             same in the server's configuration"
                .into(),
        ));
    }
    // After a crash, a server with a binary log learns from that log which transactions have committed.
    if loses_log.integer() == 1 {
        return Err(Invalid(
            "`sync_binlog` is not 1, and a crash of the machine would lose commits: `SET GLOBAL sync_binlog = 1`, and the same in the server's \
             configuration"
                .into(),
        ));
    }
    if is_read_only.integer() == 1 {
        return Err(Invalid(
            "this server is read-only, as replicas are: connect to the primary".into(),
        ));
    }
    if rolls_back.integer() == 0 {
        tracing::info!(
            "`innodb_rollback_on_timeout` is off: if the work ignores a lock timeout, the branch commits without the statement \
             that failed; turn it on in the server's configuration, and such a branch is refused"
        );
    }
    let status = ServerStatus::of(&connection.run_text(ServerStatus::ASK.to_owned()).await?);
    if status.is_replica() {
        return Err(Invalid("this server is a replica: connect to the primary".into()));
    }
    if status.of_replicas > 0 {
        tracing::warn!(
            "this MariaDB server has replicas, and its XA transactions and its replication do not survive crashes together: prefer messages \
             (see the documentation of `synod::stores::mariadb`)"
        );
    }
    if status.of_galera > 0 {
        return Err(Invalid(
            "this server is a part of a Galera cluster, which has no XA transactions: use messages".into(),
        ));
    }
    Ok(())
}

async fn check_tables(connection: &mut MySqlConnection) -> Result<(), ResourceError> {
    let text = "SELECT table_name, engine FROM information_schema.tables WHERE table_schema = DATABASE() AND table_type = 'BASE TABLE' AND \
                engine <> 'InnoDB' LIMIT 1"
        .to_owned();
    let others = connection.run_text(text).await?;
    if let Some([table, engine]) = others.rows.first().map(Vec::as_slice) {
        let (table, engine) = (table.text(), engine.text());
        return Err(Invalid(format!(
            "the table `{table}` is kept by {engine}, which cannot roll back: `ALTER TABLE {table} ENGINE = InnoDB`, or move it to another \
             database"
        )));
    }
    let text = "SELECT table_name FROM information_schema.columns WHERE table_schema = DATABASE() AND data_type = 'bigint' AND \
                generation_expression = 'ROW START'"
        .to_owned();
    let versioned = connection.run_text(text).await?;
    for table in versioned.rows.iter().filter_map(|row| row.first()) {
        tracing::warn!(
            table = table.text(),
            "the table keeps its versions by transaction: after a branch has changed it, `AS OF` a time fails"
        );
    }
    Ok(())
}
