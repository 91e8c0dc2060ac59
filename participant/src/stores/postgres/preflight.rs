//! The checks before the first branch. A server that could lose votes in a crash is refused here.

use std::sync::Arc;

use sqlx::PgConnection;

use super::PostgresOptions;
use crate::resource::Identity;
use crate::resource::ResourceError::{self, Invalid};
use crate::stores::sql::{BranchName, Connections, SqlConnection, Tables, Value};

/// The first one makes version 1 of the tables, and so on.
const MIGRATIONS: [&str; 1] = [include_str!("migrations/0001_initial.sql")];

/// The first version with `xid8`, transaction ids that are never used again.
const SERVER_VERSION_MIN: u64 = 130_000;

/// Looks at the server and the role, and makes or updates the tables.
pub(super) async fn open(
    connections: &Arc<Connections<PgConnection>>,
    options: &PostgresOptions,
) -> Result<(Tables, Identity), ResourceError> {
    let mut connection = connections.take().await?;
    check_server(&mut connection, options).await?;
    check_pooler(connections, &mut connection).await?;
    let tables = tables(&mut connection, options).await?;
    migrate(&mut connection, &tables).await?;
    let identity = tables.identity(&mut *connection).await?;
    check_role(&mut connection, &identity).await?;
    connection.give_back();
    Ok((tables, identity))
}

async fn check_server(connection: &mut PgConnection, options: &PostgresOptions) -> Result<(), ResourceError> {
    let text = "SELECT current_setting('server_version_num')::bigint, current_setting('max_prepared_transactions')::bigint, \
                (current_setting('fsync') = 'on')::int::bigint, pg_is_in_recovery()::int::bigint, current_setting('server_version'), \
                current_setting('server_encoding'), (current_setting('synchronous_commit') = 'off')::int::bigint, quote_ident(current_user)";
    let answer = connection.run_text(text.to_owned()).await?;
    let row = answer.rows.first().map(Vec::as_slice);
    let Some(
        [
            version,
            prepared_count_max,
            is_synced,
            is_standby,
            version_text,
            encoding,
            is_late,
            role,
        ],
    ) = row
    else {
        return Err(Invalid("the server did not tell its version and settings".into()));
    };
    if version.integer() < SERVER_VERSION_MIN {
        let version = version_text.text();
        return Err(Invalid(format!(
            "this is PostgreSQL {version}: 13 or later is needed"
        )));
    }
    if is_standby.integer() == 1 {
        return Err(Invalid("this server is a standby: connect to the primary".into()));
    }
    if is_synced.integer() == 0 {
        return Err(Invalid(
            "`fsync` is off, and a crash would lose votes and messages: `ALTER SYSTEM SET fsync = on; SELECT \
             pg_reload_conf();`"
                .into(),
        ));
    }
    if is_late.integer() == 1 {
        let role = role.text();
        return Err(Invalid(format!(
            "`synchronous_commit` is off, and a crash would lose messages that were acknowledged: `ALTER ROLE {role} SET synchronous_commit = on` \
             (a transaction of your own may still turn it off for itself, by `SET LOCAL`)"
        )));
    }
    if encoding.text() != "UTF8" {
        let encoding = encoding.text();
        return Err(Invalid(format!(
            "the database's encoding is {encoding}, which cannot store every error text: move to a database that was made with \
             `CREATE DATABASE … TEMPLATE template0 ENCODING 'UTF8'`"
        )));
    }
    let needed = 2 * u64::from(options.branch_count_max);
    let found = prepared_count_max.integer();
    if found < needed {
        return Err(Invalid(format!(
            "`max_prepared_transactions` is {found}, and {} branches at once need {needed}: `ALTER SYSTEM SET \
             max_prepared_transactions = {needed};`, then restart the server (several services on one server need the sum of theirs)",
            options.branch_count_max
        )));
    }
    Ok(())
}

async fn tables(connection: &mut PgConnection, options: &PostgresOptions) -> Result<Tables, ResourceError> {
    let schema = options.schema.as_deref().unwrap_or_default();
    let sql = "SELECT nspname::text, quote_ident(nspname) FROM pg_namespace WHERE nspname = coalesce(nullif(?, ''), current_schema())";
    let answer = connection.run(sql.to_owned(), vec![schema.into()]).await?;
    match answer.rows.first().map(Vec::as_slice) {
        Some([name, quoted]) => {
            check_rights(connection, name, quoted.text()).await?;
            Ok(Tables::new(name.text(), quoted.text()))
        }
        _ if schema.is_empty() => Err(Invalid(
            "the role has no schema in its `search_path`: name one".into(),
        )),
        _ => Err(Invalid(format!(
            "there is no schema `{schema}`: `CREATE SCHEMA` makes it"
        ))),
    }
}

/// If the tables exist, the role must have rights on them. Without any it would not even see them.
async fn check_rights(
    connection: &mut PgConnection,
    schema: &Value,
    quoted: &str,
) -> Result<(), ResourceError> {
    let text = "SELECT relname::text, quote_ident(current_user) FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace \
                WHERE nspname = ? AND starts_with(relname::text, 'synod_') AND CASE relkind \
                WHEN 'r' THEN NOT (has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(pg_class.oid, 'SELECT') \
                AND has_table_privilege(pg_class.oid, 'INSERT') AND has_table_privilege(pg_class.oid, 'UPDATE') \
                AND has_table_privilege(pg_class.oid, 'DELETE')) \
                WHEN 'S' THEN NOT has_sequence_privilege(pg_class.oid, 'USAGE') ELSE false END LIMIT 1";
    let answer = connection.run(text.to_owned(), vec![schema.clone()]).await?;
    let Some([table, role]) = answer.rows.first().map(Vec::as_slice) else {
        return Ok(());
    };
    let (table, role) = (table.text(), role.text());
    Err(Invalid(format!(
        "role {role} lacks rights on `{table}`: `GRANT USAGE ON SCHEMA {quoted} TO {role}; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN \
         SCHEMA {quoted} TO {role}; GRANT USAGE ON ALL SEQUENCES IN SCHEMA {quoted} TO {role};`"
    )))
}

async fn migrate(connection: &mut PgConnection, tables: &Tables) -> Result<(), ResourceError> {
    if tables.version(connection).await? != MIGRATIONS.len() as u64 {
        // Several processes may start at once. One makes the tables while the others wait.
        let begin = "BEGIN; SELECT pg_advisory_xact_lock(hashtextextended('synod_resource', 0))::text";
        connection.run_text(begin.to_owned()).await?;
        tables.migrate(connection, &MIGRATIONS).await?;
        connection.run_text("COMMIT".to_owned()).await?;
    }
    Ok(())
}

/// Only the role that has prepared a branch can finish it, or a superuser.
async fn check_role(connection: &mut PgConnection, identity: &Identity) -> Result<(), ResourceError> {
    let text = format!(
        "SELECT coalesce(owner::text, ''), current_user::text, gid FROM pg_prepared_xacts WHERE database = current_database() AND starts_with(gid, '{}') \
         AND owner IS DISTINCT FROM current_user AND NOT (SELECT rolsuper FROM pg_roles WHERE rolname = current_user) LIMIT 1",
        BranchName::prefix(identity.resource)
    );
    let answer = connection.run_text(text).await?;
    let Some([owner, role, name]) = answer.rows.first().map(Vec::as_slice) else {
        return Ok(());
    };
    let (owner, role, name) = (owner.text(), role.text(), name.text());
    Err(Invalid(match owner {
        "" => format!(
            "the branch `{name}` was prepared by a role that was dropped since, and only a superuser can finish it: connect as one until no \
             branch is in doubt"
        ),
        owner => format!(
            "role `{role}` cannot finish the branch `{name}`, which role `{owner}` has prepared: connect as that role until no branch is in \
             doubt"
        ),
    }))
}

/// A pooler in transaction mode shares the server's connections among its clients: one client sees what another has
/// set. Prepared statements do not work there either, so no check before this one uses any.
async fn check_pooler(
    connections: &Arc<Connections<PgConnection>>,
    one: &mut PgConnection,
) -> Result<(), ResourceError> {
    let mut other = connections.take_to_finish().await?;
    let set = |value: u64| format!("SET synod.probe = '{value}'");
    one.run_text(set(1)).await?;
    other.run_text(set(2)).await?;
    let ask = "SELECT coalesce(current_setting('synod.probe', true), '')";
    let found = one.run_text(ask.to_owned()).await?;
    if found.value().map(Value::text) != Some("1") {
        let text = "a pooler in transaction mode stands before the server: connect to the server itself, or use session mode";
        return Err(Invalid(text.to_owned()));
    }
    other.give_back();
    Ok(())
}
