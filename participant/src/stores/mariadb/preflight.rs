//! Startup checks and schema migration. Rejects a server that could lose messages or prepared branches in a crash.
//! The checks for two-phase commit run only when the database is attached, because an outbox needs none.

use std::sync::Arc;

use sqlx::MySqlConnection;

use super::phase_two::{ServerStatus, error_number};
use super::{MariaDbInner, quoted};
use crate::resource::ResourceError::{self, Invalid};
use crate::resource::ResourceIdentity;
use crate::stores::sql::{
    CheckSettings, ConnectionPool, ServerAccess, SqlConnection as _, SqlValue, SystemTables, with_timeout,
};

/// Schema migrations. The first creates version 1 of the tables, and so on.
pub(super) const MIGRATIONS: [&str; 1] = [include_str!("migrations/0001_initial.sql")];

/// First version in which a prepared branch survives the loss of its connection.
const MIN_SERVER_VERSION: (u64, u64, u64) = (10, 5, 2);

/// Validates the server and schema, and creates or migrates the tables.
pub(super) async fn open(
    connections: &Arc<ConnectionPool<MySqlConnection>>,
    schema: &str,
) -> Result<(SystemTables, ResourceIdentity), ResourceError> {
    let mut connection = connections.acquire().await?;
    if check_server(&mut connection, false).await?.access == ServerAccess::ReadOnly {
        return Err(Invalid(
            "this server is read-only and may be a replica; connect to the primary".into(),
        ));
    }
    let tables = SystemTables::new(schema, &quoted(schema));
    if tables.version(&mut *connection).await? != MIGRATIONS.len() as u64 {
        // Several processes may start concurrently. One runs the migration while the others wait.
        let lock = "SELECT GET_LOCK('synod_resource', 60)".to_owned();
        let locked = connection.run_script(lock).await?;
        if locked.value().map(SqlValue::integer) != Some(1) {
            let text =
                "timed out after one minute waiting for another process to create the `synod_…` tables"
                    .to_owned();
            return Err(ResourceError::Unavailable(text.into()));
        }
        tables.migrate(&mut *connection, &MIGRATIONS).await?;
        let unlock = "SELECT RELEASE_LOCK('synod_resource')".to_owned();
        connection.run_script(unlock).await?;
    }
    check_privileges(&mut connection, &tables, schema).await?;
    let identity = tables.identity(&mut *connection).await?;
    connection.recycle();
    Ok((tables, identity))
}

/// Validates the server and Synod's tables, without writing.
pub(super) async fn open_existing(
    connections: &Arc<ConnectionPool<MySqlConnection>>,
    schema: &str,
) -> Result<(SystemTables, ResourceIdentity), ResourceError> {
    let mut connection = connections.acquire().await?;
    check_server(&mut connection, false).await?;
    let tables = SystemTables::new(schema, &quoted(schema));
    tables.check_existing(&mut *connection, &MIGRATIONS).await?;
    let identity = tables.identity(&mut *connection).await?;
    connection.recycle();
    Ok((tables, identity))
}

/// Checks that the server and the application's tables are suitable for two-phase commit.
pub(super) async fn check_two_phase(inner: &MariaDbInner) -> Result<(), ResourceError> {
    let mut connection = inner.sql_store.connections.acquire_reserved().await?;
    let report = with_timeout(check_server(&mut connection, true)).await?;
    // Reading the engine of a table waits for an `ALTER TABLE`, which may be waiting for the prepared branch that an
    // administrative tool is about to finish.
    if !inner.must_exist {
        report.log();
        // A handler may have changed the connection's default database.
        with_timeout(connection.run_script(format!("USE {}", inner.schema))).await?;
        with_timeout(check_tables(&mut connection)).await?;
    }
    connection.recycle();
    Ok(())
}

/// Error code for "command denied to user for table".
const DENIED: u16 = 1142;

/// Checks the role's privileges, so that a read-only role fails at startup rather than in its first branch.
async fn check_privileges(
    connection: &mut MySqlConnection,
    tables: &SystemTables,
    schema: &str,
) -> Result<(), ResourceError> {
    let no_rows = "SELECT number FROM synod_audit_log WHERE 1 = 0; INSERT INTO synod_audit_log (recorded_at, message) SELECT UTC_TIMESTAMP(), '' FROM DUAL WHERE 1 = 0; \
                   UPDATE synod_audit_log SET message = '' WHERE number = 0; DELETE FROM synod_audit_log WHERE number = 0";
    match connection.run_script(tables.sql(no_rows)).await {
        Err(error) if error_number(&error) == Some(DENIED) => Err(Invalid(format!(
            "the role lacks privileges; run `GRANT SELECT, INSERT, UPDATE, DELETE ON {}.* TO …` \
             ({error})",
            quoted(schema)
        ))),
        tried => Ok(tried.map(drop)?),
    }
}

/// Returns the checks that are repeated while the service runs.
pub(super) fn recheck() -> CheckSettings<MySqlConnection> {
    Box::new(|connection, is_attached| {
        Box::pin(async move { Ok(check_server(connection, is_attached).await?.access) })
    })
}

/// The properties of a suitable server that are rejected or logged only at startup.
struct ServerReport {
    access: ServerAccess,
    rolls_back_on_timeout: bool,
    has_replicas: bool,
}

impl ServerReport {
    fn log(&self) {
        if !self.rolls_back_on_timeout {
            tracing::info!(
                "`innodb_rollback_on_timeout` is off: a branch that ignores a lock timeout commits without \
                 the failed statement; enable it in the server's configuration to reject such branches"
            );
        }
        if self.has_replicas {
            tracing::warn!(
                "this MariaDB server has replicas, and XA transactions are not crash-safe with \
                 replication; prefer the outbox (see the documentation of `synod::stores::mariadb`)"
            );
        }
    }
}

async fn check_server(
    connection: &mut MySqlConnection,
    is_attached: bool,
) -> Result<ServerReport, ResourceError> {
    let text = "SELECT VERSION(), @@GLOBAL.innodb_flush_log_at_trx_commit, @@GLOBAL.read_only, @@GLOBAL.innodb_rollback_on_timeout, \
                @@GLOBAL.log_bin AND @@GLOBAL.sync_binlog <> 1";
    let result = connection.run_script(text.to_owned()).await?;
    let Some([version, flush, is_read_only, rolls_back, loses_log]) = result.rows.first().map(Vec::as_slice)
    else {
        return Err(Invalid(
            "the server did not report its version and settings".into(),
        ));
    };
    let version = version.text();
    let mut numbers = version
        .split(['.', '-'])
        .map(|number| number.parse().unwrap_or_default());
    let mut next = || numbers.next().unwrap_or_default();
    if !version.contains("MariaDB") || (next(), next(), next()) < MIN_SERVER_VERSION {
        return Err(Invalid(format!(
            "unsupported server version {version}; MariaDB 10.5.2 or later is required"
        )));
    }
    if flush.integer() != 1 {
        return Err(Invalid(
            "`innodb_flush_log_at_trx_commit` is not 1, so a crash could lose prepared branches and messages; run \
             `SET GLOBAL innodb_flush_log_at_trx_commit = 1` and set it in the server's configuration"
                .into(),
        ));
    }
    // With the binary log enabled, crash recovery uses it to determine which transactions committed.
    if loses_log.integer() == 1 {
        return Err(Invalid(
            "`sync_binlog` is not 1, so a machine crash could lose commits; run `SET GLOBAL \
             sync_binlog = 1` and set it in the server's configuration"
                .into(),
        ));
    }
    let status = ServerStatus::parse(&connection.run_script(ServerStatus::QUERY.to_owned()).await?);
    if status.is_replica() {
        return Err(Invalid("this server is a replica; connect to the primary".into()));
    }
    if is_attached && status.galera_cluster_size > 0 {
        return Err(Invalid(
            "this server is part of a Galera cluster, which does not support XA transactions; use the \
             outbox"
                .into(),
        ));
    }
    Ok(ServerReport {
        access: match is_read_only.integer() {
            1 => ServerAccess::ReadOnly,
            _ => ServerAccess::ReadWrite,
        },
        rolls_back_on_timeout: rolls_back.integer() != 0,
        has_replicas: status.connected_replicas > 0,
    })
}

async fn check_tables(connection: &mut MySqlConnection) -> Result<(), ResourceError> {
    let text = "SELECT table_name, engine FROM information_schema.tables WHERE table_schema = DATABASE() AND table_type = 'BASE TABLE' AND \
                engine <> 'InnoDB' LIMIT 1"
        .to_owned();
    let others = connection.run_script(text).await?;
    if let Some([table, engine]) = others.rows.first().map(Vec::as_slice) {
        let (table, engine) = (table.text(), engine.text());
        return Err(Invalid(format!(
            "table `{table}` uses the non-transactional engine {engine}; run `ALTER TABLE {table} \
             ENGINE = InnoDB` or move it to another database"
        )));
    }
    for (query, problem) in UNSAFE_TABLES {
        let query = format!(
            "SELECT DISTINCT table_name FROM information_schema.{query} AND table_schema = DATABASE() LIMIT 10"
        );
        let found = connection.run_script(query).await?.rows.concat();
        if !found.is_empty() {
            let tables = found.iter().map(SqlValue::text).collect::<Vec<_>>().join(", ");
            tracing::warn!(
                tables,
                "{problem} (see the documentation of `synod::stores::mariadb`)"
            );
        }
    }
    Ok(())
}

/// Tables that need care with XA: the catalog and the condition that find them, and the problem.
const UNSAFE_TABLES: [(&str, &str); 3] = [
    (
        "columns WHERE data_type = 'bigint' AND generation_expression = 'ROW START'",
        "the table has transaction-precise history; `AS OF` a timestamp fails after a branch has modified it",
    ),
    (
        "statistics WHERE index_type = 'FULLTEXT'",
        "a FULLTEXT index can miss the rows of a branch that is in doubt during a server restart; rebuild it after \
         such a restart",
    ),
    (
        "partitions WHERE partition_name IS NOT NULL",
        "partition maintenance can destroy committed rows while a branch is in doubt; run it only when `XA RECOVER` \
         lists nothing",
    ),
];
