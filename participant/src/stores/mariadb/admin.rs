//! Entry points for administrative tools such as `synod database`.

use super::preflight::MIGRATIONS;
use super::{MariaDbOptions, MariaDbResource};
use crate::resource::ResourceError;
use crate::stores::sql;

impl MariaDbOptions {
    /// Opens a database that a service has opened before, in order to list or finish its branches. Unlike
    /// [`open`](Self::open), it creates, migrates and writes nothing. Do not run new branches on the result:
    /// the application's tables are not checked, because that check would wait for a blocked `ALTER TABLE`.
    ///
    /// # Errors
    /// Same as [`open`](Self::open). Also returns [`ResourceError::Invalid`] if no service has opened the
    /// database, or its `synod_*` tables have another version.
    pub async fn open_existing(mut self, url: &str) -> Result<MariaDbResource, ResourceError> {
        self.must_exist = true;
        self.open(url).await
    }

    /// Returns the SQL script that creates the `synod_*` tables, for a service whose role cannot create tables.
    #[must_use]
    pub fn ddl(&self) -> String {
        sql::ddl(&MIGRATIONS)
    }
}
