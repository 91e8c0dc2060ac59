//! Startup checks. Rejects a server that could lose messages or prepared branches in a crash.
//! The checks for two-phase commit run only when the database is attached, because an outbox needs none.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use sqlx::MySqlConnection;

use super::flavor::Flavor;
use super::server::{self, ServerReport, Usage};
use super::{MySqlInner, error_number, phase_two, privileges, risks, row_locks, schema};
use crate::resource::ResourceError::{self, Invalid};
use crate::resource::ResourceIdentity;
use crate::risk;
use crate::stores::sql::{
    ConnectionPool, DataLossPolicy, Migrations, OpenMode, PooledConnection, ServerAccess, SqlConnection,
    SqlOptions, SqlValue, SystemTables, with_timeout,
};

/// Reading the engine of a table waits for an `ALTER TABLE`, which may be waiting for a prepared branch that this process is
/// about to finish.
const TABLE_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Validates the server, the role and Synod's tables. Only a service creates or migrates the tables.
pub(super) async fn open(
    connections: &Arc<ConnectionPool<MySqlConnection>>,
    options: &SqlOptions,
    tables: &SystemTables,
    migrations: &Migrations,
) -> Result<(ServerReport, ResourceIdentity), ResourceError> {
    let is_service = options.mode == OpenMode::Service;
    let usage = if is_service {
        Usage::Messages
    } else {
        Usage::Administration
    };
    let mut connection = connections.acquire().await?;
    let report = check_server(&mut connection, usage, options.data_loss).await?;
    if is_service {
        if report.access == ServerAccess::ReadOnly {
            return Err(Invalid(
                "this server is read-only and may be a replica; connect to the primary".into(),
            ));
        }
        let version = schema::migrate(&mut connection, tables, migrations).await?;
        check_privileges(&mut connection, tables).await?;
        row_locks::insert_key_slots(&mut connection, tables).await?;
        schema::create_procedures(&mut connection, tables, version).await?;
    } else {
        tables.check_opened(&mut connection).await?;
        if options.mode != OpenMode::Recovery {
            schema::require_usable(&mut connection, tables, migrations).await?;
        }
    }
    let identity = tables.identity(&mut connection).await?;
    if is_service && let Some(role) = &options.role {
        privileges::check_role(&mut connection, report.flavor, role).await?;
    }
    if is_service && options.agent_limits.is_some() {
        privileges::check_procedures(&mut connection, tables).await?;
    }
    connection.recycle();
    Ok((report, identity))
}

/// Checks that the server and the application's tables are suitable for two-phase commit.
pub(super) async fn check_two_phase(inner: &MySqlInner) -> Result<(), ResourceError> {
    let mut connection = inner.sql_store.connections.acquire_reserved().await?;
    let data_loss = inner.sql_store.options.data_loss.for_recheck();
    let report = with_timeout(check_server(&mut connection, inner.usage, data_loss)).await?;
    phase_two::xa_recover(&mut connection).await?;
    if inner.usage != Usage::Branches {
        connection.recycle();
        return Ok(());
    }
    report.log();
    // A handler may have changed the connection's default database.
    let schema = inner.sql_store.tables.quoted_schema();
    with_timeout(connection.run_script(format!("USE {schema}"))).await?;
    let has_prepared_branches = !inner.list_unchecked(&mut connection).await?.is_empty();
    let checking = with_timeout(check_tables(&mut connection, inner.flavor));
    let checked = match has_prepared_branches {
        true => tokio::time::timeout(TABLE_CHECK_TIMEOUT, checking).await.ok(),
        false => Some(checking.await),
    };
    match checked.transpose()? {
        Some(()) => connection.recycle(),
        None => tracing::warn!(
            database = inner.sql_store.name,
            "skipping the check of the tables' engines, which may be blocked by a schema change; use only InnoDB tables"
        ),
    }
    inner.check_lock_views().await?;
    let inspect = match inner.flavor {
        Flavor::MySql => risks::inspect_mysql,
        Flavor::MariaDb => risks::inspect_mariadb,
    };
    let usage = |is_bound| risk::Usage::Transactions { is_bound };
    let admitting = || inner.sql_store.admit_usage(usage, inspect);
    inner.risk_watch.get_or_try_init(admitting).await.map(drop)
}

/// Checks the server, and fails if the connection is silent.
async fn check_server(
    connection: &mut PooledConnection<MySqlConnection>,
    usage: Usage,
    data_loss: DataLossPolicy,
) -> Result<ServerReport, ResourceError> {
    let checking =
        connection.query(|connection| Box::pin(server::check(connection, usage, data_loss, "0").map(Ok)));
    checking.await?
}

/// Error code for "command denied to user for table".
const DENIED: u16 = 1142;

/// Checks the role's privileges, so that a read-only role fails at startup rather than in its first branch.
async fn check_privileges(
    connection: &mut dyn SqlConnection,
    tables: &SystemTables,
) -> Result<(), ResourceError> {
    let no_rows = "SELECT number FROM synod_audit_log WHERE 1 = 0; INSERT INTO synod_audit_log (recorded_at, message) SELECT UTC_TIMESTAMP(), '' FROM DUAL WHERE 1 = 0; \
                   UPDATE synod_audit_log SET message = '' WHERE number = 0; DELETE FROM synod_audit_log WHERE number = 0";
    match connection.run_script(tables.sql(no_rows)).await {
        Err(error) if error_number(&error) == Some(DENIED) => Err(Invalid(format!(
            "the role lacks privileges; run `GRANT SELECT, INSERT, UPDATE, DELETE ON {}.* TO …` \
             ({error})",
            tables.quoted_schema()
        ))),
        tried => Ok(tried.map(drop)?),
    }
}

async fn check_tables(connection: &mut dyn SqlConnection, flavor: Flavor) -> Result<(), ResourceError> {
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
    for (query, problem) in flavor.unsafe_tables() {
        let query = format!(
            "SELECT DISTINCT table_name FROM information_schema.{query} AND table_schema = DATABASE() LIMIT 10"
        );
        let found = connection.run_script(query).await?.rows.concat();
        if !found.is_empty() {
            let tables = found.iter().map(SqlValue::text).collect::<Vec<_>>().join(", ");
            tracing::warn!(
                tables,
                "{problem} (see the documentation of `synod::stores::mysql`)"
            );
        }
    }
    Ok(())
}
