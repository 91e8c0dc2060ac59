//! Entry points for administrative tools such as `synod database`.

use super::dialect::DIALECT;
use super::preflight::DEFAULT_SCHEMA;
use super::role::{TERMINATION_ROLES, quoted};
use super::schema::grants;
use super::{PostgresDatabase, PostgresOptions};
use crate::resource::ResourceError;
use crate::stores::sql::{OpenMode, SystemTables};

impl PostgresOptions {
    /// Opens a database that a service has opened before, in order to inspect or administer it. Unlike
    /// [`open`](Self::open), it creates, migrates and writes nothing.
    ///
    /// # Errors
    /// Same as [`open`](Self::open). Also returns [`ResourceError::Invalid`] if no service has opened the
    /// database, or its `synod_*` tables need a migration.
    pub async fn open_existing(mut self, url: &str) -> Result<PostgresDatabase, ResourceError> {
        self.mode = OpenMode::Administration;
        self.open(url).await
    }

    /// Like [`open_existing`](Self::open_existing), but accepts tables of any version or checksum. Use the result only to
    /// list and finish prepared branches.
    ///
    /// # Errors
    /// Fails if the server or role is unavailable or unsuitable, or if no service has opened the database.
    pub async fn open_for_recovery(mut self, url: &str) -> Result<PostgresDatabase, ResourceError> {
        self.mode = OpenMode::Recovery;
        self.open(url).await
    }

    /// Returns the script with which an administrator creates the [schema](Self::schema) and all of Synod's objects. The
    /// shared [role](Self::role) owns them. Without one, `login` is granted their use. Comments at the end have
    /// the grants for another role that only publishes.
    #[must_use]
    pub fn ddl(&self, login: Option<&str>) -> String {
        let name = self.schema.as_deref().unwrap_or(DEFAULT_SCHEMA);
        let schema = quoted(name);
        let objects = SystemTables::new(&DIALECT, name, &schema).migration_sql(&self.migrations().script());
        let publisher = commented_publisher_grants(&schema);
        let Some(role) = self.role.as_deref().map(quoted) else {
            let grants = login.map_or_else(String::new, |login| login_grants(&schema, &quoted(login)));
            return format!("CREATE SCHEMA IF NOT EXISTS {schema};\n{objects}\n{grants}\n{publisher}");
        };
        // An owner does not need these, but the role of an existing deployment does, if a superuser owns the objects.
        let grants = grants(&schema, &role).join("\n");
        format!(
            "CREATE SCHEMA IF NOT EXISTS {schema} AUTHORIZATION {role};\n\
             GRANT USAGE, CREATE ON SCHEMA {schema} TO {role};\n\
             GRANT {TERMINATION_ROLES} TO {role};\n\
             SET ROLE {role};\n{objects}RESET ROLE;\n{grants}\n{publisher}"
        )
    }
}

/// Both names are quoted. The last grant reveals other sessions' statements, so it is made only where it is needed (T25).
fn login_grants(schema: &str, login: &str) -> String {
    format!(
        "{}\nDO $grant$ BEGIN IF current_setting('synchronous_standby_names') <> '' THEN \
         GRANT pg_read_all_stats TO {login}; END IF; END $grant$;",
        grants(schema, login).join("\n")
    )
}

/// The routines run with their caller's privileges. These grants let a role neither read nor delete a message.
fn commented_publisher_grants(schema: &str) -> String {
    format!(
        "\n-- For another role that publishes, directly or by firing a trigger:\n\
         -- GRANT USAGE ON SCHEMA {schema} TO publisher;\n\
         -- GRANT EXECUTE ON ALL ROUTINES IN SCHEMA {schema} TO publisher;\n\
         -- GRANT SELECT ON {schema}.synod_resource, {schema}.synod_outbox_subscription TO publisher;\n\
         -- GRANT INSERT ON {schema}.synod_outbox TO publisher;\n\
         -- GRANT USAGE ON SEQUENCE {schema}.synod_outbox_sequence_seq TO publisher;\n"
    )
}
