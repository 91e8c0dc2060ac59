//! Entry points for administrative tools such as `synod database`.

use super::messages::DIALECT;
use super::preflight::MIGRATIONS;
use super::{PostgresOptions, PostgresResource};
use crate::resource::ResourceError;
use crate::stores::sql::{self, SystemTables};

impl PostgresOptions {
    /// Opens a database that a service has opened before, in order to list or finish its branches. Unlike
    /// [`open`](Self::open), it creates, migrates and writes nothing.
    ///
    /// # Errors
    /// Same as [`open`](Self::open). Also returns [`ResourceError::Invalid`] if no service has opened the
    /// database, or its `synod_*` tables have another version.
    pub async fn open_existing(mut self, url: &str) -> Result<PostgresResource, ResourceError> {
        self.must_exist = true;
        self.open(url).await
    }

    /// Returns the SQL script that creates the `synod_*` tables, for a service whose role cannot create tables.
    /// Table names are qualified if a [schema](Self::schema) is set.
    #[must_use]
    pub fn ddl(&self) -> String {
        let script = sql::ddl(&MIGRATIONS);
        match &self.schema {
            Some(schema) => {
                let quoted = format!("\"{}\"", schema.replace('"', "\"\""));
                SystemTables::new(&DIALECT, schema, &quoted).sql(&script)
            }
            None => script,
        }
    }
}
