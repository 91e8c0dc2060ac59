//! Synod's system tables: name qualification, schema migration and the identity row.

use synod_proto::ids::{ClusterId, ResourceId};

use super::{SqlConnection, SqlValue, Statement, SystemDatabase};
use crate::random::random_id;
use crate::resource::{ResourceError, ResourceIdentity};
use crate::stores::RESTORE_COUNT_KEY;

/// Synod's system tables in one schema. Statements use unqualified `synod_…` names, which are qualified
/// before execution because the user's transaction may have a different search path.
#[derive(Clone, Debug)]
pub(crate) struct SystemTables {
    schema: String,
    /// For example `public.synod_`.
    prefix: String,
}

impl SystemTables {
    /// `quoted` is the schema name, quoted for use in statements.
    pub(crate) fn new(schema: &str, quoted: &str) -> Self {
        Self {
            schema: schema.to_owned(),
            prefix: format!("{quoted}.synod_"),
        }
    }

    pub(super) fn quoted_schema(&self) -> &str {
        self.prefix.trim_end_matches(".synod_")
    }

    pub(crate) fn sql(&self, statement: &str) -> String {
        statement.replace("synod_", &self.prefix)
    }

    pub(crate) async fn run(
        &self,
        connection: &mut dyn SqlConnection,
        statement: &str,
        values: Vec<SqlValue>,
    ) -> Result<super::QueryResult, sqlx::Error> {
        connection.run(self.sql(statement), values).await
    }

    /// Runs the statements in order, and returns the result of the last one.
    pub(in crate::stores) async fn run_each(
        &self,
        connection: &mut dyn SqlConnection,
        statements: Vec<Statement>,
    ) -> Result<super::QueryResult, sqlx::Error> {
        let mut result = super::QueryResult::default();
        for Statement { sql, values } in statements {
            result = match values.is_empty() {
                true => connection.run_script(self.sql(&sql)).await?,
                false => connection.run(self.sql(&sql), values).await?,
            };
        }
        Ok(result)
    }

    /// Applies pending migrations. The caller must hold a lock that excludes other processes.
    ///
    /// # Errors
    /// Fails if a newer library has changed the tables incompatibly, or the role is not allowed to create them.
    pub(crate) async fn migrate(
        &self,
        connection: &mut dyn SqlConnection,
        migrations: &[&str],
    ) -> Result<(), ResourceError> {
        let open_error = |error: sqlx::Error| {
            // PostgreSQL's SQLSTATE for a missing privilege, or MySQL's message for one.
            let is_denied = error.as_database_error().is_some_and(|error| {
                error.code().as_deref() == Some("42501") || error.message().contains("denied")
            });
            let hint = match is_denied {
                true => {
                    " (on first start the role must be allowed to create tables; if they exist, the role lacks \
                     privileges on them)"
                }
                false => "",
            };
            ResourceError::Open {
                what: format!("the `synod_…` tables{hint}"),
                source: error.into(),
            }
        };
        let (found, known) = (
            self.version(connection).await.map_err(open_error)?,
            migrations.len() as u64,
        );
        if found > known {
            return self.check_compatible(connection, known).await;
        }
        for (version, migration) in (1u64..).zip(migrations).filter(|(version, _)| *version > found) {
            let text = migration_sql(version, migration);
            connection.run_script(self.sql(&text)).await.map_err(open_error)?;
        }
        Ok(())
    }

    /// Checks, without writing, that a service has opened the database and that no migration is pending.
    pub(crate) async fn check_existing(
        &self,
        connection: &mut dyn SqlConnection,
        migrations: &[&str],
    ) -> Result<(), ResourceError> {
        let (found, known) = (self.version(connection).await?, migrations.len() as u64);
        let schema = &self.schema;
        if found == 0 {
            return Err(ResourceError::Invalid(format!(
                "there is no table `synod_resource` in `{schema}`; check that the URL, the role and the \
                 schema are those of the service"
            )));
        }
        if found < known {
            return Err(ResourceError::Invalid(format!(
                "the `synod_…` tables have version {found}, but this build expects {known}; use the \
                 version of Synod that last opened the database"
            )));
        }
        if found > known {
            self.check_compatible(connection, known).await?;
        }
        let find = "SELECT id FROM synod_resource WHERE id <> ?";
        match self.run(connection, find, vec![[][..].into()]).await?.value() {
            Some(_) => Ok(()),
            None => Err(ResourceError::Invalid(format!(
                "no service has opened the `synod_…` tables in `{schema}` yet; check that the URL and the \
                 schema are those of the service"
            ))),
        }
    }

    /// Checks that a library with `known` migrations can use the tables, which a newer one may have migrated. This
    /// lets an instance restart during a rolling upgrade, and a service be downgraded.
    async fn check_compatible(
        &self,
        connection: &mut dyn SqlConnection,
        known: u64,
    ) -> Result<(), ResourceError> {
        let find = "SELECT oldest_compatible_version FROM synod_resource";
        let found = self.run(connection, find, vec![]).await?;
        match found.value().map_or(0, SqlValue::integer) {
            required if required > known => Err(ResourceError::Invalid(format!(
                "the `synod_…` tables require schema version {required}, but this build supports only up to \
                 {known}; upgrade the application"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the schema version, or 0 if the tables do not exist.
    pub(crate) async fn version(&self, connection: &mut dyn SqlConnection) -> Result<u64, sqlx::Error> {
        let is_there =
            "SELECT count(*) FROM information_schema.tables WHERE table_schema = ? AND table_name = ?";
        let values = vec![(&*self.schema).into(), "synod_resource".into()];
        let found = connection.run(is_there.to_owned(), values).await?;
        if found.value().map_or(0, SqlValue::integer) == 0 {
            return Ok(0);
        }
        let found = self
            .run(connection, "SELECT version FROM synod_resource", vec![])
            .await?;
        Ok(found.value().map_or(0, SqlValue::integer))
    }

    /// Returns the database's identity, generating a resource id for a new database.
    pub(crate) async fn identity(
        &self,
        connection: &mut dyn SqlConnection,
    ) -> Result<ResourceIdentity, sqlx::Error> {
        let find = "SELECT id, cluster_id FROM synod_resource WHERE id <> ?";
        let mut found = self.run(connection, find, vec![[][..].into()]).await?;
        if found.rows.is_empty() {
            let id = random_id();
            let set = "UPDATE synod_resource SET id = ? WHERE singleton = 1 AND id = ?";
            self.run(connection, set, vec![id[..].into(), [][..].into()])
                .await?;
            found = self.run(connection, find, vec![[][..].into()]).await?;
        }
        let column = |at: usize| -> Option<[u8; 16]> { found.rows.first()?.get(at)?.bytes().try_into().ok() };
        Ok(ResourceIdentity {
            resource: ResourceId(column(0).unwrap_or_default()),
            cluster_id: column(1).map(ClusterId),
        })
    }

    /// Binds the database to a coordinator if it is unbound.
    pub(crate) async fn bind(
        &self,
        connection: &mut dyn SqlConnection,
        cluster_id: ClusterId,
    ) -> Result<ResourceIdentity, sqlx::Error> {
        let bind = "UPDATE synod_resource SET cluster_id = ? WHERE singleton = 1 AND cluster_id = ?";
        self.run(connection, bind, vec![cluster_id.0[..].into(), [][..].into()])
            .await?;
        self.identity(connection).await
    }
}

fn migration_sql(version: u64, migration: &str) -> String {
    format!("{migration}\nUPDATE synod_resource SET version = {version} WHERE singleton = 1;\n")
}

/// Returns all migrations as one script, with unqualified table names.
pub(in crate::stores) fn ddl(migrations: &[&str]) -> String {
    let numbered = (1..).zip(migrations);
    numbered
        .map(|(version, migration)| migration_sql(version, migration))
        .collect()
}

/// Raises the restore count, which is stored in the fencing token table, and returns the highest count.
pub(in crate::stores) async fn record_restore_count(
    database: &dyn SystemDatabase,
    count: u32,
) -> Result<u32, ResourceError> {
    let (dialect, count) = (database.dialect(), u64::from(count));
    let name = || SqlValue::from(RESTORE_COUNT_KEY.as_bytes());
    let find = dialect.fill("SELECT token FROM synod_fence WHERE name = ?", &[name()]);
    let number = |result: &super::QueryResult| result.value().map_or(0, SqlValue::integer);
    let mut known = number(&database.change(std::slice::from_ref(&find)).await?);
    if known < count {
        let (insert, if_new) = dialect.insert_if_absent;
        let insert = format!("{insert} synod_fence (name, token) VALUES (?, 0) {if_new}");
        let raise = "UPDATE synod_fence SET token = ? WHERE name = ? AND token < ?";
        let statements = [
            dialect.fill(&insert, &[name()]),
            dialect.fill(raise, &[count.into(), name(), count.into()]),
            find,
        ];
        known = number(&database.change(&statements).await?);
    }
    Ok(u32::try_from(known).unwrap_or(u32::MAX))
}
