//! Entry points for administrative tools such as `synod database`.

use super::messages::DIALECT;
use super::preflight::{DEFAULT_SCHEMA, MIGRATIONS, grants};
use super::role::{TERMINATION_ROLES, quoted};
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

    /// Returns the script with which an administrator creates the [schema](Self::schema) and all of Synod's objects. The
    /// shared [role](Self::role) owns them. Without one, `login` is granted their use.
    #[must_use]
    pub fn ddl(&self, login: Option<&str>) -> String {
        let name = self.schema.as_deref().unwrap_or(DEFAULT_SCHEMA);
        let schema = quoted(name);
        let objects = SystemTables::new(&DIALECT, name, &schema).sql(&sql::ddl(&MIGRATIONS));
        let Some(role) = self.role.as_deref().map(quoted) else {
            let grants = login.map_or_else(String::new, |login| grants(&schema, &quoted(login)).join("\n"));
            return format!("CREATE SCHEMA IF NOT EXISTS {schema};\n{objects}\n{grants}\n");
        };
        // An owner does not need these, but the role of an existing deployment does, if a superuser owns the objects.
        let grants = grants(&schema, &role).join("\n");
        format!(
            "CREATE SCHEMA IF NOT EXISTS {schema} AUTHORIZATION {role};\n\
             GRANT USAGE, CREATE ON SCHEMA {schema} TO {role};\n\
             GRANT {TERMINATION_ROLES} TO {role};\n\
             SET ROLE {role};\n{objects}RESET ROLE;\n{grants}\n"
        )
    }
}
