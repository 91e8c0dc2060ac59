//! Synod's system tables: name qualification and the identity row.

use std::borrow::Cow;

use synod_proto::ids::{ClusterId, ResourceId};

use super::connection::{QueryResult, SqlConnection, SqlValue};
use super::dialect::Dialect;
use super::statement::Statement;
use crate::random::random_id;
use crate::resource::{ResourceError, ResourceIdentity};

/// Synod's system tables in one schema. Statements use unqualified `synod_…` names, which are qualified
/// before execution because the user's transaction may have a different search path.
#[derive(Clone)]
pub(crate) struct SystemTables {
    dialect: &'static Dialect,
    schema: String,
    /// For example `synod.synod_`.
    prefix: String,
}

impl SystemTables {
    /// `quoted` is the schema name, quoted for use in statements.
    pub(in crate::stores) fn new(dialect: &'static Dialect, schema: &str, quoted: &str) -> Self {
        Self {
            dialect,
            schema: schema.to_owned(),
            prefix: format!("{quoted}.synod_"),
        }
    }

    pub(in crate::stores) fn dialect(&self) -> &'static Dialect {
        self.dialect
    }

    pub(in crate::stores) fn schema(&self) -> &str {
        &self.schema
    }

    pub(in crate::stores) fn quoted_schema(&self) -> &str {
        self.prefix.trim_end_matches(".synod_")
    }

    pub(crate) fn sql(&self, statement: &str) -> String {
        let mut parts = statement.split("synod_");
        let mut sql = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            match sql.ends_with('\'') {
                // The name is a literal, such as a `regclass`.
                true => sql.push_str(&self.prefix.replace('\'', "''")),
                false => sql.push_str(&self.prefix),
            }
            sql.push_str(part);
        }
        sql
    }

    /// Like [`sql`](Self::sql) for the text of a migration, which qualifies its other names as `<schema>.name`.
    pub(in crate::stores) fn migration_sql(&self, source: &str) -> String {
        self.sql(source).replace("<schema>", self.quoted_schema())
    }

    pub(crate) async fn run(
        &self,
        connection: &mut dyn SqlConnection,
        statement: &str,
        values: Vec<SqlValue>,
    ) -> Result<QueryResult, sqlx::Error> {
        connection.run(self.sql(statement), values).await
    }

    /// Runs the statements in order, and returns the result of the last one.
    pub(in crate::stores) async fn run_each(
        &self,
        connection: &mut dyn SqlConnection,
        statements: Vec<Statement>,
    ) -> Result<QueryResult, sqlx::Error> {
        let mut result = QueryResult::default();
        for Statement { sql, values } in statements {
            result = match values.is_empty() {
                true => connection.run_script(self.sql(&sql)).await?,
                false => connection.run(self.sql(&sql), values).await?,
            };
        }
        Ok(result)
    }

    #[cfg(feature = "postgres")]
    pub(in crate::stores) async fn create_schema(
        &self,
        connection: &mut dyn SqlConnection,
    ) -> Result<(), ResourceError> {
        let create = format!("CREATE SCHEMA {}", self.quoted_schema());
        connection.run_script(create).await.map(drop).map_err(open_error)
    }

    /// Returns those of the named tables that exist.
    pub(in crate::stores) async fn existing<'n>(
        &self,
        connection: &mut dyn SqlConnection,
        names: &[&'n str],
    ) -> Result<Vec<&'n str>, sqlx::Error> {
        let list = "SELECT table_name FROM information_schema.tables WHERE table_schema = ? AND table_name LIKE 'synod%'";
        let found = connection
            .run(list.to_owned(), vec![self.schema().into()])
            .await?;
        let exists = |name: &&str| found.rows.iter().flatten().any(|table| table.text() == *name);
        Ok(names.iter().copied().filter(exists).collect())
    }

    /// Gives a table its single row, with the columns' defaults, unless it has one.
    pub(super) async fn insert_singleton(
        &self,
        connection: &mut dyn SqlConnection,
        table: &str,
    ) -> Result<(), ResourceError> {
        let row = format!("{table} (singleton) VALUES (1)");
        let insert = self.sql(&(self.dialect.insert_if_absent)(&row));
        connection.run_script(insert).await.map(drop).map_err(open_error)
    }

    /// Checks, without writing, that a service has opened the database.
    pub(in crate::stores) async fn check_opened(
        &self,
        connection: &mut dyn SqlConnection,
    ) -> Result<(), ResourceError> {
        let schema = &self.schema;
        if self.existing(connection, &["synod_resource"]).await?.is_empty() {
            return Err(ResourceError::Invalid(format!(
                "there is no table `synod_resource` in `{schema}`; check that the URL, the role and the \
                 schema are those of the service"
            )));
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

    /// Returns the database's identity, generating a resource id for a new database.
    pub(crate) async fn identity(
        &self,
        connection: &mut dyn SqlConnection,
    ) -> Result<ResourceIdentity, sqlx::Error> {
        let find = "SELECT id, cluster_id FROM synod_resource WHERE id <> ?";
        let mut found = self.run(connection, find, vec![[][..].into()]).await?;
        if found.rows.is_empty() {
            let set = format!(
                "UPDATE synod_resource SET id = ?, home = {} WHERE singleton = 1 AND id = ''",
                self.home_sql()
            );
            self.update(connection, &set, random_id()).await?;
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
        let bind = "UPDATE synod_resource SET cluster_id = ? WHERE singleton = 1 AND cluster_id = ''";
        self.update(connection, bind, cluster_id.0).await?;
        self.identity(connection).await
    }

    /// Sets an id at `READ COMMITTED`. At a stricter default level, one of two concurrent processes would fail.
    async fn update(
        &self,
        connection: &mut dyn SqlConnection,
        statement: &str,
        id: [u8; 16],
    ) -> Result<(), sqlx::Error> {
        let statement = self.sql(&self.dialect.fill(statement, &[id[..].into()]));
        let script = format!("{}; {statement}; COMMIT", self.dialect.begin);
        connection.run_script(script).await.map(drop)
    }

    /// See [`Dialect::home`].
    pub(super) fn home_sql(&self) -> String {
        self.dialect.fill(self.dialect.home, &[(&*self.schema).into()])
    }
}

fn sql_state(error: &sqlx::Error) -> Option<Cow<'_, str>> {
    error.as_database_error()?.code()
}

pub(super) fn open_error(error: sqlx::Error) -> ResourceError {
    let hint = match sql_state(&error).as_deref() {
        // The SQLSTATEs of PostgreSQL and MySQL for a missing privilege.
        Some("42501" | "42000") => {
            " (on first start the role must be allowed to create tables; if they exist, the role lacks \
             privileges on them)"
        }
        Some("25006") => " (transactions are read-only by default; turn that off for the service's role)",
        _ => "",
    };
    ResourceError::Open {
        what: format!("the `synod_…` tables{hint}"),
        source: error.into(),
    }
}

/// What a database is opened for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stores) enum OpenMode {
    /// Creates or migrates the tables.
    Service,
    /// Requires tables that a service of this build would use unchanged.
    Administration,
    /// Accepts tables of any version, because a prepared branch blocks their migration or repair.
    Recovery,
}
