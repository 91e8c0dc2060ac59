//! The audit log of operator actions.

use synod_proto::history::PublishedMessage;
use synod_proto::ids::{Gtid, UnixMillis};

use crate::outbox::store::AuditRecord;
use crate::resource::ResourceError;
use crate::stores::sql::database::SystemDatabase;
use crate::stores::sql::statement::{MessageSql, Statement, gtid_hex, statement};

/// Maximum number of audit records retained.
const MAX_AUDIT_RECORDS: u64 = 10_000;

/// Returns the statements that make space for an audit record and append it.
pub(in crate::stores) fn append_sql(
    sql: &dyn MessageSql,
    text: &str,
    deleted: &[PublishedMessage],
) -> [Statement; 2] {
    let gtid = deleted
        .first()
        .map_or_else(String::new, |message| gtid_hex(message.gtid));
    let deleted = serde_json::to_string(deleted).expect("the messages consist of strings");
    [
        // MySQL cannot read the table from which it deletes, except in a derived table.
        statement!(
            "DELETE FROM synod_audit_log WHERE number <= \
             (SELECT newest - ? FROM (SELECT max(number) AS newest FROM synod_audit_log) AS found)",
            MAX_AUDIT_RECORDS - 1
        ),
        statement!(
            "INSERT INTO synod_audit_log (recorded_at, message, gtid, deleted) VALUES (?, ?, ?, ?)",
            sql.now(),
            text,
            &*gtid,
            &*deleted
        ),
    ]
}

/// See [`OutboxTables::audit_log`](crate::outbox::store::OutboxTables::audit_log).
pub(in crate::stores) async fn read(
    database: &dyn SystemDatabase,
    gtid: Option<Gtid>,
    before: Option<u64>,
    max_count: usize,
) -> Result<Vec<AuditRecord>, ResourceError> {
    let is_selected = match gtid {
        Some(gtid) => statement!("gtid = ?", &*gtid_hex(gtid)),
        None => statement!("TRUE"),
    };
    let select = statement!(
        "SELECT number, ?, message, coalesce(deleted, '[]') FROM synod_audit_log \
         WHERE number < ? AND ? ORDER BY number DESC LIMIT ?",
        database.dialect().messages.unix_ms(statement!("recorded_at")),
        before
            .and_then(|before| i64::try_from(before).ok())
            .unwrap_or(i64::MAX),
        is_selected,
        max_count
    );
    let found = database.run_messaging(vec![select]).await?;
    let records = found
        .into_arrays()
        .map(|[number, at, text, deleted]| AuditRecord {
            number: number.integer(),
            recorded_at: UnixMillis(at.integer()),
            text: text.into_text(),
            // The text is still worth showing if a later version has written what this one cannot decode.
            deleted: serde_json::from_str(deleted.text()).unwrap_or_default(),
        });
    Ok(records.collect())
}
