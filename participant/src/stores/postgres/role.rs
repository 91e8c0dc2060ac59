//! The role that several logins share. Only the role that has prepared a branch can finish it, so branches are prepared as
//! this one.
//!
//! `COMMIT PREPARED` must be alone in its round trip. The library's connections therefore keep the shared role, and return
//! to their login's only for the application's work.

use crate::resource::ResourceError::{self, Invalid};
use crate::stores::sql::{SqlConnection, SqlValue};

/// The predefined roles that let one login see and terminate the connections of another.
pub(super) const TERMINATION_ROLES: &str = "pg_read_all_stats, pg_signal_backend";

/// What to do about a branch of another login.
pub(super) const SHARE_A_ROLE: &str = "to use several logins, give every process a role that they share (SYNOD_ROLE, `--role` or `PostgresOptions::role`)";

pub(super) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns the statement that takes on the shared role, or nothing.
pub(super) fn set_sql(role: Option<&str>) -> String {
    role.map_or_else(String::new, |role| format!("SET ROLE {};", quoted(role)))
}

/// Checks that the login can take on the role, and does so.
pub(super) async fn assume(connection: &mut dyn SqlConnection, role: &str) -> Result<(), ResourceError> {
    let query = "SELECT CASE WHEN NOT EXISTS (SELECT FROM pg_roles WHERE rolname = shared) \
         THEN format('there is no role %I; run `CREATE ROLE %1$I; GRANT %1$I TO %2$I`', shared, session_user) \
         WHEN NOT pg_has_role(session_user, shared, 'MEMBER') \
         THEN format('the login %I is not a member of role %I; run `GRANT %2$I TO %1$I`', session_user, shared) \
         ELSE '' END FROM CAST(? AS name) AS shared";
    reject_problem(connection, query.to_owned(), role).await?;
    connection.run_script(set_sql(Some(role))).await?;
    Ok(())
}

/// Checks that the logins can replace each other, after [`assume`]. A tool that only finishes branches needs none of this.
pub(super) async fn check_logins(
    connection: &mut dyn SqlConnection,
    schema: &str,
) -> Result<(), ResourceError> {
    let query = format!(
        "SELECT CASE WHEN (SELECT rolsuper FROM pg_roles WHERE rolname = session_user) \
         THEN format('the login %I is a superuser, whose connections role %I cannot terminate; use an ordinary login', \
         session_user, current_user) \
         WHEN NOT pg_has_role(session_user, current_user, 'USAGE') \
         THEN format('the login %I does not inherit the privileges of role %I; run `ALTER ROLE %1$I INHERIT; \
         REVOKE %2$I FROM %1$I; GRANT %2$I TO %1$I`', session_user, current_user) \
         WHEN NOT (pg_has_role('pg_read_all_stats', 'USAGE') AND pg_has_role('pg_signal_backend', 'USAGE')) \
         THEN format('role %I cannot see and terminate the connections of its logins; run `GRANT {TERMINATION_ROLES} \
         TO %1$I`', current_user) \
         ELSE coalesce((SELECT format('the login %I owns the `synod_…` tables, which would be dropped with it; run \
         `REASSIGN OWNED BY %1$I TO %2$I`', rolname, current_user) FROM pg_tables JOIN pg_roles ON rolname = tableowner \
         WHERE schemaname = ? AND tablename = 'synod_resource' AND rolname <> current_user AND rolcanlogin \
         AND NOT rolsuper AND pg_has_role(rolname, current_user, 'USAGE')), '') END"
    );
    reject_problem(connection, query, schema).await
}

/// Runs a query that returns a problem, or an empty string.
async fn reject_problem(
    connection: &mut dyn SqlConnection,
    query: String,
    parameter: &str,
) -> Result<(), ResourceError> {
    let found = connection.run(query, vec![parameter.into()]).await?;
    match found.value().map(SqlValue::text) {
        Some("") | None => Ok(()),
        Some(problem) => Err(Invalid(problem.to_owned())),
    }
}
