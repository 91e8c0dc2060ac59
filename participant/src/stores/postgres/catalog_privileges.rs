//! Checks the privileges on system views and functions. Every role has them by default, but hardened servers revoke some.
//!
//! Without this check, a missing one would show only when it is needed. For `pg_terminate_backend`, that is when a transaction
//! is already overdue.

use super::dialect::DIALECT;
use super::role;
use crate::resource::ResourceError::{self, Invalid};
use crate::stores::sql::{OpenMode, SqlConnection, SqlOptions, SqlValue, error_code};

pub(super) const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// What every process needs, besides what a connection needs to [read its own id](explain_setup_error).
const RELATIONS: &[&str] = &[
    "information_schema.columns",
    "information_schema.tables",
    "pg_class",
    "pg_database",
    "pg_depend",
    "pg_namespace",
    "pg_prepared_xacts",
    "pg_proc",
    "pg_roles",
    "pg_settings",
];
const FUNCTIONS: &[&str] = &[
    "pg_control_system()",
    "pg_current_wal_flush_lsn()",
    "pg_is_in_recovery()",
    "pg_postmaster_start_time()",
    "pg_prepared_xact()",
    "pg_show_all_settings()",
    "pg_stat_get_wal_senders()",
];

/// What a service needs in addition.
const SERVICE_RELATIONS: &[&str] = &[
    "pg_constraint",
    "pg_foreign_data_wrapper",
    "pg_foreign_server",
    "pg_foreign_table",
    "pg_language",
    "pg_tables",
    "pg_trigger",
];
const SERVICE_FUNCTIONS: &[&str] = &[
    "pg_advisory_xact_lock(bigint)",
    "pg_advisory_xact_lock_shared(bigint)",
    "pg_relation_filenode(regclass)",
    "pg_sequence_last_value(regclass)",
    // PostgreSQL 14 added the second parameter. A signature that the server lacks is skipped.
    "pg_terminate_backend(integer)",
    "pg_terminate_backend(integer, bigint)",
    "pg_try_advisory_xact_lock_shared(bigint)",
    "pg_try_advisory_xact_lock_shared(integer, integer)",
];

/// What the scripts for an SDK need in addition.
const AGENT_FUNCTIONS: &[&str] = &["pg_lock_status()"];

/// Fails with the grants that the role lacks. It prepares no statement, so it can precede the check for a pooler.
pub(super) async fn check(
    connection: &mut dyn SqlConnection,
    options: &SqlOptions,
) -> Result<(), ResourceError> {
    let (mut relations, mut functions) = (RELATIONS.to_vec(), FUNCTIONS.to_vec());
    if options.mode == OpenMode::Service {
        relations.extend(SERVICE_RELATIONS);
        functions.extend(SERVICE_FUNCTIONS);
    }
    if options.agent_limits.is_some() {
        functions.extend(AGENT_FUNCTIONS);
    }
    let missing = |names: &[&str], has_privilege: &str| {
        format!(
            "(SELECT string_agg(name, ', ') FROM unnest(ARRAY['{}']) AS name WHERE NOT {has_privilege})",
            names.join("', '")
        )
    };
    // The logins inherit from a shared role. If that does not exist, a later check reports it.
    let query = format!(
        "SELECT grantee::text, concat('GRANT SELECT ON ' || {} || ' TO ' || grantee || '; ', \
         'GRANT EXECUTE ON FUNCTION ' || {} || ' TO ' || grantee || ';') \
         FROM coalesce(to_regrole(quote_ident(nullif(?, ''))), to_regrole(quote_ident(current_user))) AS grantee",
        missing(&relations, "has_table_privilege(grantee, name, 'SELECT')"),
        missing(
            &functions,
            "has_function_privilege(grantee, to_regprocedure(name), 'EXECUTE')"
        ),
    );
    let shared_role = options.role.as_deref().unwrap_or_default();
    let found = connection
        .run_script(DIALECT.fill(&query, &[shared_role.into()]))
        .await?;
    match found.into_arrays().next().map(|row| row.map(SqlValue::into_text)) {
        Some([role, grants]) if !grants.is_empty() => Err(missing_grants(&role, grants.trim_end())),
        _ => Ok(()),
    }
}

/// Adds the remedy if a new connection was denied the view from which it reads its own id. That happens before [`check`] can run.
pub(super) fn explain_setup_error(error: sqlx::Error, grantee: &str) -> ResourceError {
    let is_denied = error_code(&error).as_deref() == Some(INSUFFICIENT_PRIVILEGE);
    let text = error.to_string();
    if !is_denied || !(text.contains("pg_stat_activity") || text.contains("pg_stat_get_activity")) {
        return error.into();
    }
    let role = role::quoted(grantee);
    let grants = format!(
        "GRANT SELECT ON pg_stat_activity TO {role}; GRANT EXECUTE ON FUNCTION pg_stat_get_activity(integer) TO {role};"
    );
    missing_grants(&role, &grants)
}

fn missing_grants(role: &str, grants: &str) -> ResourceError {
    Invalid(format!(
        "role {role} lacks privileges on system views or functions that this database has revoked from PUBLIC; as a \
         superuser in this database, run `{grants}`"
    ))
}
