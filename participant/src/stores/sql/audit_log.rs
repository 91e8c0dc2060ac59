//! The audit log of operator actions.

use synod_proto::ids::UnixMillis;

use super::{MessageSql, Statement, SystemDatabase, statement};
use crate::outbox::store::AuditRecord;
use crate::resource::ResourceError;

/// Maximum number of audit records retained.
const MAX_AUDIT_RECORDS: u64 = 10_000;

/// Returns the statements that make space for an audit record and append it.
pub(super) fn append_sql(sql: &dyn MessageSql, text: &str) -> [Statement; 2] {
    [
        // MySQL cannot read the table from which it deletes, except in a derived table.
        statement!(
            "DELETE FROM synod_audit_log WHERE number <= \
             (SELECT newest - ? FROM (SELECT max(number) AS newest FROM synod_audit_log) AS found)",
            MAX_AUDIT_RECORDS - 1
        ),
        statement!(
            "INSERT INTO synod_audit_log (recorded_at, message) VALUES (?, ?)",
            sql.now(),
            text
        ),
    ]
}

/// See [`OutboxTables::audit_log`](crate::outbox::store::OutboxTables::audit_log).
pub(super) async fn read(
    database: &dyn SystemDatabase,
    before: Option<u64>,
    max_count: usize,
) -> Result<Vec<AuditRecord>, ResourceError> {
    let select = statement!(
        "SELECT number, ?, message FROM synod_audit_log WHERE number < ? ORDER BY number DESC LIMIT ?",
        database.dialect().messages.unix_ms(statement!("recorded_at")),
        before
            .and_then(|before| i64::try_from(before).ok())
            .unwrap_or(i64::MAX),
        max_count
    );
    let found = database.run_messaging(vec![select]).await?;
    let records = found.into_arrays().map(|[number, at, text]| AuditRecord {
        number: number.integer(),
        recorded_at: UnixMillis(at.integer()),
        text: text.into_text(),
    });
    Ok(records.collect())
}
