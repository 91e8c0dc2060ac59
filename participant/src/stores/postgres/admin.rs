//! Entry points for administrative tools such as `synod database`.

use super::messages::DIALECT;
use super::preflight::{DEFAULT_SCHEMA, MIGRATIONS};
use super::{PostgresDatabase, PostgresOptions};
use crate::resource::ResourceError;
use crate::stores::sql::{self, SystemTables};

impl PostgresOptions {
    /// Opens a database that a service has opened before, in order to list or finish its branches. Unlike
    /// [`open`](Self::open), it creates, migrates and writes nothing.
    ///
    /// # Errors
    /// Same as [`open`](Self::open). Also returns [`ResourceError::Invalid`] if no service has opened the
    /// database, or its `synod_*` tables have another version.
    pub async fn open_existing(mut self, url: &str) -> Result<PostgresDatabase, ResourceError> {
        self.must_exist = true;
        self.open(url).await
    }

    /// Returns the SQL script that creates the [schema](Self::schema) and the `synod_*` tables, for a service whose
    /// role cannot create them.
    #[must_use]
    pub fn ddl(&self) -> String {
        let schema = self.schema.as_deref().unwrap_or(DEFAULT_SCHEMA);
        let quoted = format!("\"{}\"", schema.replace('"', "\"\""));
        let tables = SystemTables::new(&DIALECT, schema, &quoted).sql(&sql::ddl(&MIGRATIONS));
        format!("CREATE SCHEMA IF NOT EXISTS {quoted};\n{tables}")
    }
}
