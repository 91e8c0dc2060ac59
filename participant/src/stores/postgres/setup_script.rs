//! The script with which an administrator creates Synod's objects.

use super::PostgresOptions;
use super::dialect::DIALECT;
use super::preflight::DEFAULT_SCHEMA;
use super::role::{TERMINATION_ROLES, quoted};
use super::schema::grants;
use crate::stores::sql::SystemTables;

/// See [`PostgresOptions::ddl`].
pub(super) fn setup_script(options: &PostgresOptions, login: Option<&str>) -> String {
    let name = options.schema.as_deref().unwrap_or(DEFAULT_SCHEMA);
    let schema = quoted(name);
    let objects = SystemTables::new(&DIALECT, name, &schema).migration_sql(&options.migrations().script());
    let publisher = commented_publisher_grants(&schema);
    let Some(role) = options.shared.role.as_deref().map(quoted) else {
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
    let text = format!(
        "For another role that publishes, directly or by firing a trigger:\n\
         GRANT USAGE ON SCHEMA {schema} TO publisher;\n\
         GRANT EXECUTE ON ALL ROUTINES IN SCHEMA {schema} TO publisher;\n\
         GRANT SELECT ON {schema}.synod_resource, {schema}.synod_outbox_subscription TO publisher;\n\
         GRANT INSERT ON {schema}.synod_outbox TO publisher;\n\
         GRANT USAGE ON SEQUENCE {schema}.synod_outbox_sequence_seq TO publisher;"
    );
    // A quoted name can contain a line break.
    String::from_iter(text.lines().map(|line| format!("\n-- {line}"))) + "\n"
}
