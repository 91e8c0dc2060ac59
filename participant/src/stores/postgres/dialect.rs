//! The fragments of PostgreSQL's SQL for the statements that all stores share.

use super::message_sql::PostgresMessageSql;
use crate::stores::sql::{Dialect, SqlValue, escape_nul};

pub(super) static DIALECT: Dialect = Dialect {
    // The library's sessions are read-only by default. The transaction takes the server's own mode instead.
    begin: "BEGIN ISOLATION LEVEL READ COMMITTED, READ WRITE; SET LOCAL bytea_output = hex; \
            SELECT 1 WHERE set_config('transaction_read_only', set_config('default_transaction_read_only', NULL, true), true) = ''",
    bytes: |hex| format!("decode('{hex}', 'hex')"),
    // An index serves only comparisons in its own collation, which is "C" for every indexed text column.
    text: |hex| format!("(convert_from(decode('{hex}', 'hex'), 'UTF8') COLLATE pg_catalog.\"C\")"),
    name: |text| SqlValue::Text(escape_nul(text.to_owned())),
    lease_settings: "SET LOCAL synchronous_commit = off; SET LOCAL lock_timeout = '1s';",
    may_delete_range: true,
    insert_if_absent: |row| format!("INSERT INTO {row} ON CONFLICT DO NOTHING"),
    on_conflict: |key| format!("ON CONFLICT ({key}) DO UPDATE SET"),
    // The work precedes its tombstone, so it has ended once all older transactions have.
    is_prunable: "(NOT is_tombstone OR age(xmin) > age(pg_snapshot_xmin(pg_current_snapshot())::xid))",
    body_bytes: "octet_length(body)",
    // `NOT is_dead` would let the planner choose the index on the whole queue.
    is_not_dead: "NOT coalesce(is_dead, TRUE)",
    any_failure_state: "TRUE",
    inbox_consumer: "consumer || ''",
    // A restore in place keeps the names. A rename and `pg_upgrade` keep the object ids. A standby keeps both.
    home: "concat(current_database(), '.', ?, ' on server ', (pg_control_system()).system_identifier, chr(10), \
           (SELECT oid FROM pg_database WHERE datname = current_database()), '/', tableoid)",
    server: "extract(epoch FROM pg_postmaster_start_time())::text",
    // The object id also changes when a dump is loaded into a running server.
    server_run: "((extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint + tableoid::bigint)",
    messages: &PostgresMessageSql,
};
