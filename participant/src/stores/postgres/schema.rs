//! Creates, migrates and checks Synod's tables and routines.

use std::collections::BTreeMap;

use crate::resource::ResourceError::{self, Invalid};
use crate::stores::sql::{
    Migrations, Migrator, OpenMode, SchemaVersion, SqlConnection, SqlValue, SystemTables,
};

/// A routine's body is quoted with `$body$`. To replace one, a migration repeats its parameters exactly.
pub(super) const MIGRATIONS: [&str; 8] = [
    include_str!("migrations/0001_initial.sql"),
    include_str!("migrations/0002_finish_work.sql"),
    include_str!("migrations/0003_leases.sql"),
    include_str!("migrations/0004_message_routines.sql"),
    include_str!("migrations/0005_held_messages.sql"),
    include_str!("migrations/0006_acceptances.sql"),
    include_str!("migrations/0007_inbox_transactions.sql"),
    include_str!("migrations/0008_flat_finish_work.sql"),
];

/// Several processes may start concurrently. One runs a migration while the others wait. Its lock waits end before the
/// default `deadlock_timeout`, so that it gives way to the application's transactions.
const BEGIN_MIGRATION: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; \
    SELECT pg_advisory_xact_lock(hashtextextended('synod_resource', 0))::text; SET LOCAL lock_timeout = 500";

/// A function or procedure, as the last migration that defines it has left it.
struct Routine {
    name: &'static str,
    body: &'static str,
}

/// Checks the tables and routines, after migrating them if the mode allows it.
pub(super) async fn open(
    connection: &mut dyn SqlConnection,
    tables: &SystemTables,
    migrations: &Migrations,
    mode: OpenMode,
) -> Result<(), ResourceError> {
    check_privileges(connection, tables, migrations.table_names(mode)).await?;
    let mut migrator = Migrator::new(tables, migrations);
    match mode {
        OpenMode::Service => migrate(connection, tables, &mut migrator).await?,
        OpenMode::Administration => {
            tables.check_opened(connection).await?;
            migrator.require_usable(connection).await?;
        }
        OpenMode::Recovery => return tables.check_opened(connection).await,
    }
    let Some(name) = check_routines(connection, tables, migrations, mode).await? else {
        return Ok(());
    };
    // The version is read after the routines, because a later release may be replacing them now.
    match migrator.require_usable(connection).await? {
        SchemaVersion::Newer => Ok(()),
        SchemaVersion::Current => Err(Invalid(format!(
            "the routine `{}.{name}` differs from its migration; restore it with `CREATE OR REPLACE` and the \
             definition that `synod database schema` prints",
            tables.quoted_schema()
        ))),
    }
}

/// Checks the role's privileges on those of the named tables that exist, and on their sequences. Without any
/// privileges, the tables would appear not to exist.
async fn check_privileges(
    connection: &mut dyn SqlConnection,
    tables: &SystemTables,
    names: Vec<&str>,
) -> Result<(), ResourceError> {
    let text = "WITH used AS (SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
                WHERE nspname = ? AND relname::text = ANY (?)) \
                SELECT relname::text, quote_ident(current_user) FROM pg_class \
                WHERE oid IN (SELECT oid FROM used UNION SELECT objid FROM pg_depend JOIN used ON used.oid = refobjid \
                WHERE classid = 'pg_class'::regclass AND refclassid = classid) AND CASE relkind \
                WHEN 'r' THEN NOT (has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(oid, 'SELECT') \
                AND has_table_privilege(oid, 'INSERT') AND has_table_privilege(oid, 'UPDATE') \
                AND has_table_privilege(oid, 'DELETE')) \
                WHEN 'S' THEN NOT has_sequence_privilege(oid, 'USAGE') ELSE false END ORDER BY oid LIMIT 1";
    let names = SqlValue::Array(names.into_iter().map(SqlValue::from).collect());
    let result = connection
        .run(text.to_owned(), vec![tables.schema().into(), names])
        .await?;
    let Some([table, role]) = result.rows.first().map(Vec::as_slice) else {
        return Ok(());
    };
    let (table, role) = (table.text(), role.text());
    Err(Invalid(format!(
        "role {role} lacks privileges on `{table}`; run `{}`",
        grants(tables.quoted_schema(), role).join(" ")
    )))
}

/// Returns the statements that let a role use objects that it does not own. Both names are quoted.
pub(super) fn grants(schema: &str, role: &str) -> [String; 4] {
    [
        "USAGE ON",
        "SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN",
        "USAGE ON ALL SEQUENCES IN",
        "EXECUTE ON ALL ROUTINES IN",
    ]
    .map(|privileges| format!("GRANT {privileges} SCHEMA {schema} TO {role};"))
}

async fn migrate(
    connection: &mut dyn SqlConnection,
    tables: &SystemTables,
    migrator: &mut Migrator<'_>,
) -> Result<(), ResourceError> {
    while migrator.usable_version(connection).await?.is_none() {
        connection.run_script(BEGIN_MIGRATION.to_owned()).await?;
        create_missing_schema(connection, tables).await?;
        let attempt = migrator.advance(connection).await?;
        // This rolls a blocked attempt back.
        connection.run_script("COMMIT".to_owned()).await?;
        migrator.pause_after(attempt).await?;
    }
    Ok(())
}

/// `CREATE SCHEMA IF NOT EXISTS` would require the privilege even if the schema exists.
async fn create_missing_schema(
    connection: &mut dyn SqlConnection,
    tables: &SystemTables,
) -> Result<(), ResourceError> {
    let text = "SELECT has_database_privilege(current_database(), 'CREATE')::int::bigint, quote_ident(current_database()), \
                quote_ident(current_user) WHERE NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = ?)";
    let missing = connection
        .run(text.to_owned(), vec![tables.schema().into()])
        .await?;
    match missing.rows.first().map(Vec::as_slice) {
        Some([may_create, database, role]) if may_create.integer() == 0 => {
            let (schema, database, role) = (tables.quoted_schema(), database.text(), role.text());
            Err(Invalid(format!(
                "role {role} cannot create the schema {schema} for the `synod_…` tables; run `GRANT CREATE ON \
                 DATABASE {database} TO {role}`, or `CREATE SCHEMA {schema} AUTHORIZATION {role}`"
            )))
        }
        Some(_) => tables.create_schema(connection).await,
        None => Ok(()),
    }
}

/// Checks that the routines exist, and that a service's role may execute them. Returns the name of one whose body differs.
async fn check_routines(
    connection: &mut dyn SqlConnection,
    tables: &SystemTables,
    migrations: &Migrations,
    mode: OpenMode,
) -> Result<Option<&'static str>, ResourceError> {
    let text = "SELECT proname::text, prosrc, has_function_privilege(p.oid, 'EXECUTE')::int::bigint, quote_ident(current_user) \
                FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace WHERE nspname = ?";
    let found = connection
        .run(text.to_owned(), vec![tables.schema().into()])
        .await?;
    let mut found: Vec<[SqlValue; 4]> = found.into_arrays().collect();
    let schema = tables.quoted_schema();
    let mut differing = None;
    for Routine { name, body } in routines(migrations) {
        let body = normalized(&tables.migration_sql(body));
        let has_name = |row: &[SqlValue; 4]| row[0].text() == name;
        let unchanged = found
            .iter()
            .position(|row| has_name(row) && normalized(row[1].text()) == body);
        let Some(index) = unchanged.or_else(|| found.iter().position(has_name)) else {
            return Err(Invalid(format!(
                "the routine `{schema}.{name}` is missing; create it as `synod database schema` prints it"
            )));
        };
        if unchanged.is_none() {
            differing = Some(name);
        }
        let [.., may_execute, role] = found.swap_remove(index);
        if mode == OpenMode::Service && may_execute.integer() == 0 {
            let role = role.text();
            return Err(Invalid(format!(
                "role {role} cannot execute `{name}`; run `GRANT EXECUTE ON ALL ROUTINES IN SCHEMA {schema} TO {role}`"
            )));
        }
    }
    Ok(differing)
}

/// Returns the routines that the migrations create, one per overload.
fn routines(migrations: &Migrations) -> Vec<Routine> {
    let mut by_signature = BTreeMap::new();
    for source in migrations.sources() {
        let mut parts = source.split("$body$");
        while let (Some(before), Some(body)) = (parts.next(), parts.next()) {
            let (name, parameters) = last_signature(before).expect("a body follows its routine's signature");
            by_signature.insert((name, parameters), Routine { name, body });
        }
    }
    by_signature.into_values().collect()
}

/// Returns the unqualified name and the parameters in a script's last `CREATE` statement.
fn last_signature(script: &str) -> Option<(&str, &str)> {
    let (_, statement) = script.rsplit_once("CREATE ")?;
    let (head, rest) = statement.split_once('(')?;
    let (_, name) = head.rsplit_once([' ', '.'])?;
    let (parameters, _) = rest.split_once(')')?;
    Some((name, parameters))
}

/// Removes what depends on how a routine was installed: a migration tool may drop comments and change white space, and
/// only the printed script quotes every schema name.
fn normalized(body: &str) -> String {
    let code = body.lines().filter(|line| !line.trim_start().starts_with("--"));
    code.flat_map(str::split_whitespace)
        .collect::<String>()
        .replace('"', "")
}
