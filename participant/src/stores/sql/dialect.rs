//! The SQL fragments that differ between databases.

use super::connection::SqlValue;
use super::statement::{MessageSql, Statement};

/// The SQL fragments that differ between databases.
pub(in crate::stores) struct Dialect {
    /// Begins a `READ COMMITTED` transaction.
    pub(in crate::stores) begin: &'static str,
    /// Returns the literal for a byte string, given in hexadecimal.
    pub(in crate::stores) bytes: fn(&str) -> String,
    /// Returns the literal for a text, given its UTF-8 encoding in hexadecimal.
    pub(in crate::stores) text: fn(&str) -> String,
    /// Converts a name to a value for [`fill`](Self::fill) that equals the name as a parameter would store it.
    pub(in crate::stores) name: fn(&str) -> SqlValue,
    /// Statements for a transaction that only writes leases, and so need not wait for the disk, a standby or a lock.
    pub(in crate::stores) lease_settings: &'static str,
    /// Whether a `DELETE` of a range passes over the rows of prepared branches, instead of blocking on them.
    pub(in crate::stores) may_delete_range: bool,
    /// Returns an `INSERT` that does nothing if the row exists, given the table, the columns and the values.
    pub(in crate::stores) insert_if_absent: fn(&str) -> String,
    /// Returns the clause of an `INSERT` that precedes the assignments for an existing row, given the key's columns.
    pub(in crate::stores) on_conflict: fn(&str) -> String,
    /// Condition that a row of `synod_branch` is not a tombstone that a process of an earlier build may still need.
    pub(in crate::stores) is_prunable: &'static str,
    /// Expression for the size of a message's body that does not fetch the body.
    pub(in crate::stores) body_bytes: &'static str,
    /// Condition that a message is not a dead letter, for a search by key.
    pub(in crate::stores) is_not_dead: &'static str,
    /// A true condition that lets a search by key continue to the message id.
    pub(in crate::stores) any_failure_state: &'static str,
    /// Expression for the column `consumer` of `synod_inbox` with which the server chooses the primary key.
    pub(in crate::stores) inbox_consumer: &'static str,
    /// Expression on `synod_resource` for where the tables are, given the name of their schema. Its lines are
    /// alternative descriptions, the first for people. A failover keeps at least one, and a copy should change all.
    pub(in crate::stores) home: &'static str,
    /// Expression for a text that differs between two running servers, even if one is a clone of the other.
    pub(in crate::stores) server: &'static str,
    /// Expression on `synod_resource` for a positive integer that changes when the server restarts or is replaced.
    pub(in crate::stores) server_run: &'static str,
    pub(in crate::stores) messages: &'static dyn MessageSql,
}

impl Dialect {
    /// Returns a statement's text with its values [filled](Self::fill) in.
    pub(in crate::stores) fn literal_sql(&self, statement: &Statement) -> String {
        self.fill(&statement.sql, &statement.values)
    }

    /// Substitutes values into a statement. This is safe from SQL injection because text and bytes are
    /// hex-encoded.
    pub(in crate::stores) fn fill(&self, statement: &str, values: &[SqlValue]) -> String {
        let mut parts = statement.split('?');
        let mut filled = parts.next().unwrap_or_default().to_owned();
        for (part, value) in parts.zip(values) {
            filled.push_str(&match value {
                SqlValue::Integer(number) => number.to_string(),
                // PostgreSQL does not allow NUL in text, and an operator's reason may contain one.
                SqlValue::Text(text) => (self.text)(&hex::encode(text.replace('\0', "?"))),
                SqlValue::Bytes(bytes) => (self.bytes)(&hex::encode(bytes)),
                SqlValue::Array(_) => unreachable!("arrays are always bound"),
            });
            filled.push_str(part);
        }
        filled
    }
}
