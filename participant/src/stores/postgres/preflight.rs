//! Startup checks. Rejects a server that could lose messages or prepared branches in a crash.
//! The checks for two-phase commit run only when the database is attached, because an outbox needs none.

use std::sync::Arc;

use sqlx::PgConnection;

use super::dialect::DIALECT;
use super::risks::{self, FsyncCheck, advise};
use super::role::{self, SHARE_A_ROLE};
use super::standbys::{self, HAS_STANDBYS, Standbys};
use super::transaction_sql::IS_SERVER_READ_ONLY;
use super::{PostgresInner, PostgresOptions, catalog_privileges, schema, sequences};
use crate::resource::ResourceError::{self, Invalid};
use crate::resource::ResourceIdentity;
use crate::risk::Usage;
use crate::stores::sql::{
    BranchName, CheckSettings, ConnectionPool, OpenMode, ServerAccess, SqlConnection, SqlOptions, SqlValue,
    SystemTables, with_timeout,
};

/// Migration tools take unknown tables in the application's schema for drift, and offer to drop them.
pub(super) const DEFAULT_SCHEMA: &str = "synod";

/// First version with `xid8`, the 64-bit transaction ids that never wrap around.
const MIN_SERVER_VERSION: u64 = 130_000;

/// The least `max_prepared_transactions` that an error recommends. A prepared branch holds no connection, so a busy service
/// needs more than the startup check requires, and each correction takes a restart of the server.
const RECOMMENDED_PREPARED_TRANSACTIONS: u64 = 200;

/// Validates the server and role, and creates or migrates the tables.
pub(super) async fn open(
    connections: &Arc<ConnectionPool<PgConnection>>,
    options: &PostgresOptions,
    login: &str,
) -> Result<(SystemTables, ResourceIdentity), ResourceError> {
    let shared = &options.shared;
    let grantee = shared.role.as_deref().unwrap_or(login);
    let acquired = connections.acquire().await;
    let mut connection = acquired.map_err(|error| catalog_privileges::explain_setup_error(error, grantee))?;
    catalog_privileges::check(&mut connection, shared).await?;
    let status = check_server(&mut connection, None, "0").await?;
    check_pooler(connections, &mut connection).await?;
    if let Some(role) = &shared.role {
        role::assume(&mut connection, role).await?;
        if shared.mode == OpenMode::Service {
            role::check_logins(
                &mut connection,
                options.schema.as_deref().unwrap_or(DEFAULT_SCHEMA),
            )
            .await?;
        }
    }
    check_session(&mut connection, shared.role.is_some()).await?;
    if shared.mode != OpenMode::Administration {
        standbys::check_privilege(&mut connection).await?;
    }
    let tables = tables(&mut connection, options).await?;
    if !status.is_synced {
        FsyncCheck::new(&tables, shared.data_loss)
            .on_disabled(&mut connection)
            .await?;
    }
    schema::open(&mut connection, &tables, &options.migrations(), shared.mode).await?;
    sequences::raise(&mut connection, &tables, shared.mode).await?;
    let identity = tables.identity(&mut connection).await?;
    connection.recycle();
    Ok((tables, identity))
}

/// Checks that the server, the role and the application's objects are suitable for two-phase commit.
pub(super) async fn check_two_phase(inner: &PostgresInner) -> Result<(), ResourceError> {
    let options = &inner.sql_store.options;
    let mut connection = inner.sql_store.connections.acquire_reserved().await?;
    with_timeout(async {
        check_server(&mut connection, Some(options.max_connections), "0").await?;
        check_role(&mut connection, &inner.sql_store.identity()).await?;
        match options.mode {
            OpenMode::Service => warn_about_objects(&mut connection).await,
            OpenMode::Administration | OpenMode::Recovery => Ok(()),
        }
    })
    .await?;
    connection.recycle();
    inner.check_lock_views().await?;
    if options.mode == OpenMode::Service {
        let usage = |is_bound| Usage::Transactions { is_bound };
        let admitting = || inner.sql_store.admit_usage(usage, risks::inspect);
        inner.risk_watch.get_or_try_init(admitting).await?;
    }
    Ok(())
}

/// Returns the checks that are repeated while the service runs.
pub(super) fn recheck(
    options: &SqlOptions,
    tables: &SystemTables,
    standbys: Arc<Standbys>,
) -> CheckSettings<PgConnection> {
    let max_branches = options.max_connections;
    let fsync = Arc::new(FsyncCheck::new(tables, options.data_loss.for_recheck()));
    Box::new(move |connection, is_attached, expression| {
        let (standbys, fsync) = (standbys.clone(), fsync.clone());
        Box::pin(async move {
            let max_branches = is_attached.then_some(max_branches);
            let status = check_server(connection, max_branches, expression).await?;
            if !status.is_synced {
                fsync.on_disabled(connection).await?;
            }
            if status.has_standbys {
                standbys.on_configured();
            }
            Ok((status.access, status.value))
        })
    })
}

/// The properties of a suitable server.
struct PrimaryStatus {
    access: ServerAccess,
    /// Whether `fsync` is on.
    is_synced: bool,
    has_standbys: bool,
    /// The value of the integer expression that was given to [`check_server`].
    value: u64,
}

/// `max_branches` is the number of concurrent branches, or `None` if the database is not attached.
async fn check_server(
    connection: &mut dyn SqlConnection,
    max_branches: Option<u32>,
    expression: &str,
) -> Result<PrimaryStatus, ResourceError> {
    let text = "SELECT current_setting('server_version_num')::bigint, current_setting('max_prepared_transactions')::bigint, \
                (current_setting('fsync') = 'on')::int::bigint, pg_is_in_recovery()::int::bigint, current_setting('server_version'), \
                current_setting('server_encoding')";
    let result = connection
        .run_script(format!(
            "{text}, {HAS_STANDBYS}, {IS_SERVER_READ_ONLY}, {expression}"
        ))
        .await?;
    let row = result.rows.first().map(Vec::as_slice);
    let Some(
        [
            version,
            max_prepared,
            is_synced,
            is_standby,
            version_text,
            encoding,
            has_standbys,
            read_only,
            value,
        ],
    ) = row
    else {
        return Err(Invalid(
            "the server did not report its version and settings".into(),
        ));
    };
    if version.integer() < MIN_SERVER_VERSION {
        let version = version_text.text();
        return Err(Invalid(format!(
            "unsupported server version PostgreSQL {version}; 13 or later is required"
        )));
    }
    if is_standby.integer() == 1 {
        return Err(Invalid("this server is a standby; connect to the primary".into()));
    }
    if encoding.text() != "UTF8" {
        let encoding = encoding.text();
        return Err(Invalid(format!(
            "the database's encoding is {encoding}, which cannot store arbitrary error messages; use a \
             database created with `CREATE DATABASE … TEMPLATE template0 ENCODING 'UTF8'`"
        )));
    }
    let needed = 2 * u64::from(max_branches.unwrap_or(0));
    let found = max_prepared.integer();
    if found < needed {
        let recommended = needed.max(RECOMMENDED_PREPARED_TRANSACTIONS);
        let remedy = advise(connection, "max_prepared_transactions", &recommended.to_string()).await?;
        return Err(Invalid(format!(
            "`max_prepared_transactions` is {found}, but this process needs at least {needed}; {remedy} (if \
             services share the server, add up their requirements); \
             see https://synod.example/blob/main/coordinator/docs/databases/postgresql.md#settings"
        )));
    }
    let access = match read_only.text() {
        "on" => ServerAccess::ReadOnly,
        _ => ServerAccess::ReadWrite,
    };
    Ok(PrimaryStatus {
        access,
        is_synced: is_synced.integer() == 1,
        has_standbys: has_standbys.integer() == 1,
        value: value.integer(),
    })
}

/// Checks what the library's statements need of the role, besides its privileges on the tables.
async fn check_session(
    connection: &mut dyn SqlConnection,
    is_role_shared: bool,
) -> Result<(), ResourceError> {
    let text = "SELECT CASE WHEN ? = 0 AND NOT pg_has_role(session_user, 'USAGE') THEN format('connections start as role %I, which \
                cannot see or terminate them; run `ALTER ROLE %I RESET role`', current_user, session_user) \
                WHEN NOT has_language_privilege('plpgsql', 'USAGE') THEN format('the role cannot use PL/pgSQL; run \
                `GRANT USAGE ON LANGUAGE plpgsql TO %I`', current_user) ELSE '' END";
    match connection
        .run(text.to_owned(), vec![u64::from(is_role_shared).into()])
        .await?
        .value()
        .map(SqlValue::text)
    {
        Some("") | None => Ok(()),
        Some(problem) => Err(Invalid(problem.to_owned())),
    }
}

/// Returns the tables of the configured schema, which need not exist yet.
async fn tables(
    connection: &mut dyn SqlConnection,
    options: &PostgresOptions,
) -> Result<SystemTables, ResourceError> {
    if options.schema.is_none() {
        check_search_path(connection).await?;
    }
    let schema = options.schema.as_deref().unwrap_or(DEFAULT_SCHEMA);
    // The cast truncates a long name, as `CREATE SCHEMA` does.
    let sql = "SELECT name::text, quote_ident(name) FROM CAST(? AS name) AS name";
    let result = connection.run(sql.to_owned(), vec![schema.into()]).await?;
    let Some([name, quoted]) = result.rows.first().map(Vec::as_slice) else {
        return Err(Invalid("the server did not report the schema's name".into()));
    };
    Ok(SystemTables::new(&DIALECT, name.text(), quoted.text()))
}

/// Rejects Synod's tables in one of the application's schemas. With new tables beside them, their messages would never
/// be delivered, and their branches never finished.
async fn check_search_path(connection: &mut dyn SqlConnection) -> Result<(), ResourceError> {
    let text = "SELECT nspname::text FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace \
                WHERE relname = 'synod_resource' AND nspname = ANY (current_schemas(false)) AND nspname <> ?";
    let found = connection
        .run(text.to_owned(), vec![DEFAULT_SCHEMA.into()])
        .await?;
    let Some(schema) = found.value().map(SqlValue::text) else {
        return Ok(());
    };
    Err(Invalid(format!(
        "the schema `{schema}` has `synod_…` tables, which may hold undelivered messages, but the default schema is \
         `{DEFAULT_SCHEMA}`. If a build before Synod 0.1.0 created them, finish their branches, steps and messages \
         with that build, then drop them; otherwise specify the schema (`PostgresOptions::schema` or `--schema`)"
    )))
}

/// Checks that this role can finish all prepared branches. Only a superuser can, or a role that can become the
/// preparing one.
async fn check_role(
    connection: &mut dyn SqlConnection,
    identity: &ResourceIdentity,
) -> Result<(), ResourceError> {
    let text = format!(
        "SELECT coalesce(owner::text, ''), current_user::text, gid FROM pg_prepared_xacts WHERE database = current_database() AND starts_with(gid, '{}') \
         AND NOT coalesce(pg_has_role(session_user, owner, 'MEMBER'), FALSE) AND NOT (SELECT rolsuper FROM pg_roles WHERE rolname = current_user) LIMIT 1",
        BranchName::prefix(identity.resource)
    );
    let result = connection.run_script(text).await?;
    let Some([owner, role, name]) = result.rows.first().map(Vec::as_slice) else {
        return Ok(());
    };
    let (owner, role, name) = (owner.text(), role.text(), name.text());
    Err(Invalid(match owner {
        "" => format!(
            "branch `{name}` was prepared by a role that has since been dropped, so only a superuser \
             can finish it; connect as a superuser until no branch is in doubt"
        ),
        owner => format!(
            "role `{role}` cannot finish branch `{name}`, which was prepared by role `{owner}`; \
             connect as that role until no branch is in doubt; {SHARE_A_ROLE}"
        ),
    }))
}

/// Detects a pooler in transaction mode, which shares server connections so that one client sees another's
/// settings. Prepared statements do not work behind such a pooler, so earlier checks must not use them.
async fn check_pooler(
    connections: &Arc<ConnectionPool<PgConnection>>,
    one: &mut dyn SqlConnection,
) -> Result<(), ResourceError> {
    let mut other = connections.acquire_reserved().await?;
    let set = |value: u64| format!("SET synod.probe = '{value}'");
    one.run_script(set(1)).await?;
    other.run_script(set(2)).await?;
    let query = "SELECT coalesce(current_setting('synod.probe', true), '')";
    let found = one.run_script(query.to_owned()).await?;
    if found.value().map(SqlValue::text) != Some("1") {
        let text = "the connection goes through a pooler in transaction mode; open the store with the server's \
             direct URL or use session mode (`publish` still works on your own connections through the pooler)";
        return Err(Invalid(text.to_owned()));
    }
    other.recycle();
    Ok(())
}

/// Objects that do not work correctly with two-phase commit: a catalog query for their names, and the problem.
const UNSAFE_OBJECTS: [(&str, &str); 6] = [
    (
        "SELECT oid::regclass::text FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u'",
        "the table is unlogged, so a crash loses its writes even if their branch is prepared",
    ),
    (
        "SELECT ftrelid::regclass::text FROM pg_foreign_table JOIN pg_foreign_server s ON s.oid = ftserver \
         JOIN pg_foreign_data_wrapper w ON w.oid = srvfdw WHERE fdwname = 'mysql_fdw'",
        "writes through mysql_fdw are not part of a branch, and persist after an abort",
    ),
    (
        "SELECT proname::text FROM pg_proc JOIN pg_language l ON l.oid = prolang WHERE lanname = 'plproxy'",
        "writes through PL/Proxy are not part of a branch, and persist after an abort",
    ),
    (
        "SELECT tgrelid::regclass::text FROM pg_trigger JOIN pg_proc p ON p.oid = tgfoid \
         WHERE prosrc ~* '[[:<:]](pg_)?notify[[:>:]]'",
        "a trigger on the table sends NOTIFY, so a branch that fires it cannot be prepared; use the outbox",
    ),
    (
        "SELECT relname::text FROM pg_class WHERE relkind = 'r' AND starts_with(relname::text, '_materialized_hypertable_')",
        "a TimescaleDB continuous aggregate can miss a READ COMMITTED branch that is in doubt during a refresh; \
         use REPEATABLE READ",
    ),
    (
        "SELECT tgrelid::regclass::text FROM pg_trigger WHERE starts_with(tgname::text, 'IVM_trigger_')",
        "a pg_ivm view over a join with this table can lose rows if another writer uses REPEATABLE READ",
    ),
];

/// These are only warnings, because the application's branches may never touch the objects.
async fn warn_about_objects(connection: &mut dyn SqlConnection) -> Result<(), ResourceError> {
    for (query, problem) in UNSAFE_OBJECTS {
        let query = format!("SELECT DISTINCT * FROM ({query}) AS found ORDER BY 1 LIMIT 10");
        let found = connection.run_script(query).await?.rows.concat();
        if !found.is_empty() {
            let objects = found.iter().map(SqlValue::text).collect::<Vec<_>>().join(", ");
            tracing::warn!(
                objects,
                "{problem} (see the documentation of `synod::stores::postgres`)"
            );
        }
    }
    Ok(())
}
