//! Creates, migrates and checks Synod's tables and procedures.

use crate::resource::ResourceError::{self, Invalid};
use crate::stores::sql::{
    Migrations, Migrator, SchemaVersion, SqlConnection, SqlValue, SystemTables, with_checksum,
};

pub(super) const MIGRATIONS: [&str; 5] = [
    include_str!("migrations/0001_initial.sql"),
    include_str!("migrations/0002_leases.sql"),
    include_str!("migrations/0003_held_messages.sql"),
    include_str!("migrations/0004_acceptances.sql"),
    include_str!("migrations/0005_inbox_transactions.sql"),
];

/// The procedures that applications call, each with the statement that creates it. No migration does, because
/// `mysqldump` omits procedures by default. Each records its version and checksum in its `COMMENT`, since only its
/// definer can read its body. A change must raise that version, and come with a migration.
pub(super) const PROCEDURES: [(&str, &str); 3] = [
    ("synod_publish", include_str!("publish.sql")),
    ("synod_publish_many", include_str!("publish_many.sql")),
    ("synod_lock_topic", include_str!("lock_topic.sql")),
];

/// Several processes may start concurrently. One runs a migration while the others wait.
const BEGIN_MIGRATION: &str =
    "SELECT GET_LOCK('synod_resource', 60); SET SESSION lock_wait_timeout = 1, innodb_lock_wait_timeout = 1";
const END_MIGRATION: &str = "SET SESSION lock_wait_timeout = DEFAULT, innodb_lock_wait_timeout = DEFAULT; DO RELEASE_LOCK('synod_resource')";

#[derive(PartialEq, Eq)]
struct ProcedureComment<'a> {
    version: u32,
    checksum: &'a str,
}

impl<'a> ProcedureComment<'a> {
    /// Reads a procedure's comment, or finds it in a definition.
    fn parse(text: &'a str) -> Option<Self> {
        let (_, rest) = text.split_once("Synod procedure version ")?;
        let (version, checksum) = rest.split('\'').next()?.split_once(", checksum ")?;
        let version = version.parse().ok()?;
        Some(Self { version, checksum })
    }
}

/// Applies the pending migrations, and checks the recorded ones.
pub(super) async fn migrate(
    connection: &mut dyn SqlConnection,
    tables: &SystemTables,
    migrations: &Migrations,
) -> Result<SchemaVersion, ResourceError> {
    let mut migrator = Migrator::new(tables, migrations);
    loop {
        if let Some(version) = migrator.usable_version(connection).await? {
            return Ok(version);
        }
        let locked = connection.run_script(BEGIN_MIGRATION.to_owned()).await?;
        if locked.value().map(SqlValue::integer) != Some(1) {
            let text =
                "timed out after one minute waiting for another process to migrate the `synod_…` tables";
            return Err(ResourceError::Unavailable(text.into()));
        }
        let attempt = migrator.advance(connection).await?;
        connection.run_script(END_MIGRATION.to_owned()).await?;
        migrator.pause_after(attempt).await?;
    }
}

/// Checks the procedures, and creates the missing ones unless the tables belong to a later release, which may need newer ones.
pub(super) async fn create_procedures(
    connection: &mut dyn SqlConnection,
    tables: &SystemTables,
    version: SchemaVersion,
) -> Result<(), ResourceError> {
    for (name, source) in PROCEDURES {
        if check_procedure(connection, tables, name, source).await? || version == SchemaVersion::Newer {
            continue;
        }
        match connection.run_script(tables.sql(&with_checksum(source))).await {
            // The library itself does not need it.
            Err(error @ sqlx::Error::Database(_)) => {
                tracing::info!(%error, "cannot create the procedure `{name}`; to publish from SQL, grant CREATE ROUTINE");
            }
            created => drop(created?),
        }
    }
    Ok(())
}

/// Checks the tables and the procedures, without writing.
pub(super) async fn require_usable(
    connection: &mut dyn SqlConnection,
    tables: &SystemTables,
    migrations: &Migrations,
) -> Result<(), ResourceError> {
    Migrator::new(tables, migrations)
        .require_usable(connection)
        .await?;
    for (name, source) in PROCEDURES {
        check_procedure(connection, tables, name, source).await?;
    }
    Ok(())
}

/// Returns whether the procedure exists. Fails if it is not that of any release. An earlier one still works, and is left to an
/// administrator: replacing it here would revoke its grants, and make concurrent calls fail.
async fn check_procedure(
    connection: &mut dyn SqlConnection,
    tables: &SystemTables,
    name: &str,
    source: &str,
) -> Result<bool, ResourceError> {
    let find = "SELECT routine_comment FROM information_schema.routines \
                WHERE routine_schema = ? AND routine_name = ? AND routine_type = 'PROCEDURE'";
    let found = connection
        .run(find.to_owned(), vec![tables.schema().into(), name.into()])
        .await?;
    let Some(comment) = found.value() else {
        return Ok(false);
    };
    let definition = with_checksum(source);
    let expected = ProcedureComment::parse(&definition).expect("the procedure has a comment");
    let remedy = format!(
        "run `DROP PROCEDURE {}.{name}`, create it as `synod database schema` prints it, and grant EXECUTE on it again",
        tables.quoted_schema()
    );
    let problem = match ProcedureComment::parse(comment.text()) {
        Some(found) if found == expected || found.version > expected.version => return Ok(true),
        Some(found) if found.version < expected.version => {
            tracing::warn!("the procedure `{name}` is that of an earlier release; {remedy}");
            return Ok(true);
        }
        Some(found) => format!(
            "has the checksum {}, but this build expects {}",
            found.checksum, expected.checksum
        ),
        None => "is outdated".to_owned(),
    };
    Err(Invalid(format!("the procedure `{name}` {problem}; {remedy}")))
}
