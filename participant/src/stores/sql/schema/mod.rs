//! Versions of Synod's tables: applying migrations, and checking those that a database has recorded (J9).
//!
//! Migration N records itself by adding two columns to the single row of `synod_schema`: `checksum_N`, and
//! `oldest_compatible_N`, the lowest version that a build must know to use the tables afterwards. The values are the
//! columns' defaults, so a dump of the schema alone keeps them, and the row can always be inserted again.
//!
//! The placeholders `<checksum>` and `<schema>` must stay in the files of the migrations and of MySQL's procedures, because
//! databases have recorded the checksums of those files. No other SQL has such placeholders.
//!
//! # Adding a migration
//! A released migration is never edited. `tests/databases/src/next_migration` has examples of a new one, which must:
//! - end by adding its two columns, with `'<checksum>'` as the first default;
//! - work with the statements of the previous release, whose processes keep running;
//! - keep the columns of [`RECOVERY_TABLES`] and their meaning, even if it is incompatible otherwise;
//! - on MySQL, be repeatable from any statement on, because each commits separately;
//! - on MySQL, neither copy nor truncate a table, which can lose the rows of a prepared branch.

pub(super) mod audit_log;
pub(super) mod copies;
pub(super) mod rebind;
pub(super) mod risks;

use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, sleep};

use super::connection::{SqlConnection, SqlValue};
use super::pool::work::error_code;
use super::tables::{OpenMode, SystemTables, open_error};
use crate::resource::ResourceError::{self, Invalid};

/// The tables that finishing a branch uses.
const RECOVERY_TABLES: [&str; 4] = [
    "synod_resource",
    "synod_branch",
    "synod_branch_horizon",
    "synod_fence",
];

/// How long a blocked migration is retried. This is twice the default deadline of a transaction.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Lets the statements that have queued behind a blocked migration run before its next attempt.
const MIGRATION_PAUSE: Duration = Duration::from_secs(2);

/// The codes of PostgreSQL and of MySQL for a lock timeout and a deadlock.
const BLOCKED_CODES: [&str; 4] = ["55P03", "40P01", "1205", "1213"];

const RECOVERY_WORKS: &str = "`synod database recover` can still finish their prepared branches";

/// The migrations that this build knows. The first creates version 1 of the tables, and so on.
pub(in crate::stores) struct Migrations(Vec<&'static str>);

impl Migrations {
    /// `next` is the migration that a test adds.
    pub(in crate::stores) fn new(released: &[&'static str], next: Option<&'static str>) -> Self {
        Self(released.iter().copied().chain(next).collect())
    }

    pub(in crate::stores) fn sources(&self) -> impl Iterator<Item = &'static str> {
        self.0.iter().copied()
    }

    /// Returns all migrations as one script, with unqualified table names.
    pub(in crate::stores) fn script(&self) -> String {
        let sections = (1..).zip(self.sources());
        let sections =
            sections.map(|(version, source)| format!("-- Migration {version}\n{}", with_checksum(source)));
        Vec::from_iter(sections).join("\n")
    }

    /// Returns the tables that this build uses in a mode.
    pub(in crate::stores) fn table_names(&self, mode: OpenMode) -> Vec<&'static str> {
        if mode == OpenMode::Recovery {
            return RECOVERY_TABLES.to_vec();
        }
        self.sources()
            .flat_map(str::lines)
            .filter_map(|line| line.strip_prefix("CREATE TABLE "))
            .filter_map(|rest| rest.split(' ').find(|word| word.starts_with("synod_")))
            .collect()
    }
}

/// The version of usable tables, relative to this build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stores) enum SchemaVersion {
    Current,
    /// A later release has migrated them compatibly. Its routines must be left alone.
    Newer,
}

#[must_use]
pub(in crate::stores) enum MigrationAttempt {
    Completed,
    Blocked { version: usize },
}

/// What a database has of Synod's tables.
enum StoredSchema {
    /// The first migration has not been completed.
    Missing,
    Unrecorded,
    /// The tables lack their rows, as after a dump of the schema alone.
    Empty,
    Recorded(Vec<MigrationRecord>),
}

struct MigrationRecord {
    checksum: String,
    oldest_compatible: u64,
}

/// Checks and migrates the tables while a database is opened.
pub(in crate::stores) struct Migrator<'a> {
    tables: &'a SystemTables,
    migrations: &'a Migrations,
    blocked_since: Option<Instant>,
}

impl<'a> Migrator<'a> {
    pub(in crate::stores) fn new(tables: &'a SystemTables, migrations: &'a Migrations) -> Self {
        Self {
            tables,
            migrations,
            blocked_since: None,
        }
    }

    /// Checks the tables without a lock. Returns `None` if the caller must [advance](Self::advance) them.
    pub(in crate::stores) async fn usable_version(
        &self,
        connection: &mut dyn SqlConnection,
    ) -> Result<Option<SchemaVersion>, ResourceError> {
        match self.read(connection).await? {
            StoredSchema::Recorded(records) => self.compare(&records),
            // Another process may be creating the tables.
            StoredSchema::Missing | StoredSchema::Unrecorded | StoredSchema::Empty => Ok(None),
        }
    }

    /// Applies the next pending migration, or inserts the missing rows.
    ///
    /// The caller must hold a lock that excludes other processes. It must also limit the connection's lock waits: a
    /// waiting `ALTER TABLE` blocks the running processes, including those that would finish the branch it waits for.
    pub(in crate::stores) async fn advance(
        &self,
        connection: &mut dyn SqlConnection,
    ) -> Result<MigrationAttempt, ResourceError> {
        let applied_count = match self.read(connection).await? {
            StoredSchema::Missing => 0,
            StoredSchema::Unrecorded => return Err(self.unrecorded_error()),
            StoredSchema::Empty => {
                for table in ["synod_schema", "synod_resource"] {
                    self.tables.insert_singleton(connection, table).await?;
                }
                return Ok(MigrationAttempt::Completed);
            }
            StoredSchema::Recorded(records) => match self.compare(&records)? {
                Some(_) => return Ok(MigrationAttempt::Completed),
                None => records.len(),
            },
        };
        let version = applied_count + 1;
        let script = self
            .tables
            .migration_sql(&with_checksum(self.migrations.0[applied_count]));
        match connection.run_script(script).await {
            Ok(_) => Ok(MigrationAttempt::Completed),
            Err(error) if error_code(&error).is_some_and(|code| BLOCKED_CODES.contains(&&*code)) => {
                Ok(MigrationAttempt::Blocked { version })
            }
            Err(error) if version == 1 => Err(open_error(error)),
            Err(error) => Err(ResourceError::Open {
                what: format!(
                    "the `synod_…` tables (migration {version} failed; if the role may not alter them, run that \
                     migration and the grants as `synod database schema` prints them)"
                ),
                source: error.into(),
            }),
        }
    }

    /// Waits before the next attempt if this one was blocked, or gives up. The caller must have released its locks.
    pub(in crate::stores) async fn pause_after(
        &mut self,
        attempt: MigrationAttempt,
    ) -> Result<(), ResourceError> {
        let MigrationAttempt::Blocked { version } = attempt else {
            return Ok(());
        };
        let problem = format!(
            "migration {version} of the `synod_…` tables is blocked by a prepared branch or another transaction; if no \
             instance of the service is running, finish the branches with `synod database recover`"
        );
        let blocked_since = *self.blocked_since.get_or_insert_with(|| {
            tracing::warn!("{problem}");
            Instant::now()
        });
        if blocked_since.elapsed() > MIGRATION_TIMEOUT {
            return Err(ResourceError::Unavailable(problem.into()));
        }
        sleep(MIGRATION_PAUSE).await;
        Ok(())
    }

    /// Checks, without writing, that the tables need no migration and that their checksums match.
    pub(in crate::stores) async fn require_usable(
        &self,
        connection: &mut dyn SqlConnection,
    ) -> Result<SchemaVersion, ResourceError> {
        match self.read(connection).await? {
            StoredSchema::Recorded(records) => self.compare(&records)?.ok_or_else(|| {
                Invalid(format!(
                    "the `synod_…` tables have version {}, but this build expects {}; upgrade the service first, or \
                     use the version of Synod that it runs",
                    records.len(),
                    self.migrations.0.len()
                ))
            }),
            StoredSchema::Unrecorded => Err(self.unrecorded_error()),
            StoredSchema::Missing | StoredSchema::Empty => Err(Invalid(
                "the table `synod_schema` has been emptied; restart the service".into(),
            )),
        }
    }

    async fn read(&self, connection: &mut dyn SqlConnection) -> Result<StoredSchema, ResourceError> {
        let names = self.migrations.table_names(OpenMode::Service);
        let existing = self.tables.existing(connection, &names).await?;
        if existing.is_empty() {
            return Ok(StoredSchema::Missing);
        }
        if !existing.contains(&"synod_schema") || self.predates_checksums(connection).await? {
            return Ok(StoredSchema::Unrecorded);
        }
        if !existing.contains(&"synod_resource") {
            return Ok(StoredSchema::Missing);
        }
        // Not a prepared statement, because a migration changes the columns.
        let select = self
            .tables
            .sql("SELECT recorded.* FROM synod_schema AS recorded, synod_resource");
        let found = connection.run_script(select).await?;
        let Some([_singleton, columns @ ..]) = found.rows.first().map(Vec::as_slice) else {
            return Ok(StoredSchema::Empty);
        };
        let (pairs, _) = columns.as_chunks();
        let records = Vec::from_iter(pairs.iter().map(|[checksum, oldest_compatible]| MigrationRecord {
            checksum: checksum.text().to_owned(),
            oldest_compatible: oldest_compatible.integer(),
        }));
        Ok(match records.is_empty() {
            true => StoredSchema::Unrecorded,
            false => StoredSchema::Recorded(records),
        })
    }

    /// Recognizes the tables of builds before 0.1.0, even after the setup script has added `synod_schema` to them.
    async fn predates_checksums(&self, connection: &mut dyn SqlConnection) -> Result<bool, sqlx::Error> {
        let count = "SELECT count(*) FROM information_schema.columns WHERE table_schema = ? \
                     AND table_name = 'synod_resource' AND column_name IN ('version', 'schema_version')";
        let found = connection
            .run(count.to_owned(), vec![self.tables.schema().into()])
            .await?;
        Ok(found.value().map_or(0, SqlValue::integer) > 0)
    }

    /// Returns `None` if a migration is pending.
    fn compare(&self, records: &[MigrationRecord]) -> Result<Option<SchemaVersion>, ResourceError> {
        for (version, (record, source)) in (1..).zip(records.iter().zip(self.migrations.sources())) {
            let (recorded, expected) = (&record.checksum, checksum(source));
            if *recorded != expected {
                return Err(Invalid(format!(
                    "migration {version} of the `synod_…` tables in `{}` has the checksum {recorded}, but this build \
                     expects {expected}; use the build that applied it ({RECOVERY_WORKS})",
                    self.tables.schema()
                )));
            }
        }
        let known = self.migrations.0.len();
        let required = records
            .iter()
            .map(|record| record.oldest_compatible)
            .max()
            .unwrap_or(0);
        if required > known as u64 {
            return Err(Invalid(format!(
                "the `synod_…` tables require schema version {required}, but this build supports only up to \
                 {known}; upgrade the application ({RECOVERY_WORKS})"
            )));
        }
        Ok(match records.len().checked_sub(known) {
            None => None,
            Some(0) => Some(SchemaVersion::Current),
            Some(_) => Some(SchemaVersion::Newer),
        })
    }

    fn unrecorded_error(&self) -> ResourceError {
        Invalid(format!(
            "the `synod_…` tables in `{}` have no recorded checksum, so they were created by a build before Synod 0.1.0 \
             or by an incomplete script; finish their steps and messages with the build that wrote them, then drop them \
             and Synod's routines ({RECOVERY_WORKS})",
            self.tables.schema()
        ))
    }
}

/// Returns the SHA-256 of a migration's or procedure's file, whichever line endings it was checked out with.
fn checksum(source: &str) -> String {
    hex::encode(Sha256::digest(source.replace("\r\n", "\n")))
}

/// Fills in the checksum that a migration or procedure records about itself.
pub(in crate::stores) fn with_checksum(source: &str) -> String {
    assert!(
        source.contains("<checksum>"),
        "the script must record its checksum"
    );
    source.replace("<checksum>", &checksum(source))
}
