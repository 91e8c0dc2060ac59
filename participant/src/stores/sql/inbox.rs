//! The inbox's tables in an SQL database. Each database's `0001_initial.sql` describes them.

use synod_proto::ids::UnixMillis;

use super::outbox::MAX_STATEMENT_ROWS;
use super::statement::{duration_value, time_value};
use super::{MessageSql, SqlValue, Statement, SystemDatabase, statement};
use crate::inbox::Delivery;
use crate::inbox::store::Retention;
use crate::resource::ResourceError;

/// Returns the deliveries in the order in which their rows are inserted. All transactions use the same order, so
/// those with common messages do not deadlock.
pub(in crate::stores) fn in_lock_order<'a>(deliveries: &[&'a Delivery]) -> Vec<&'a Delivery> {
    let mut sorted = deliveries.to_vec();
    sorted.sort_unstable_by_key(|&delivery| (&delivery.source, &delivery.id));
    sorted
}

/// Returns the time of a deduplication row. `unix_ms` is the message's [`time_value`], and `is_current` is true for
/// a message that is forced or has no time. A row is never older than its message.
pub(in crate::stores) fn dedup_time_sql(
    sql: &dyn MessageSql,
    unix_ms: Statement,
    is_current: Statement,
) -> Statement {
    statement!(
        "greatest(?, CASE WHEN ? THEN ? ELSE ? END)",
        sql.add_ms(sql.epoch(), unix_ms),
        is_current,
        sql.now(),
        sql.epoch()
    )
}

/// Returns the expression for an inbox's horizon, in milliseconds since the Unix epoch.
pub(in crate::stores) fn horizon_sql(sql: &dyn MessageSql, inbox: Statement) -> Statement {
    statement!(
        "coalesce((SELECT ? FROM synod_inbox_horizon WHERE consumer = ?), 0)",
        sql.unix_ms(statement!("horizon")),
        inbox
    )
}

/// See [`InboxStore::prune`](crate::inbox::store::InboxStore::prune).
pub(in crate::stores) async fn prune(
    database: &dyn SystemDatabase,
    inbox: &str,
    retention: Retention,
) -> Result<u64, ResourceError> {
    let sql = database.dialect().messages;
    let mut deleted_count = 0;
    for (is_timed, retention) in [(true, Some(retention.timed)), (false, retention.untimed)] {
        let Some(retention) = retention else { continue };
        let cutoff = sql.add_ms(sql.now(), (-duration_value(Some(retention))).into());
        let selection = statement!(
            format!(
                "FROM ? WHERE consumer = ? AND is_timed = {is_timed} AND message_time < ? \
                 ORDER BY message_time LIMIT {MAX_STATEMENT_ROWS}"
            ),
            sql.indexed("synod_inbox", "by_time"),
            inbox,
            cutoff.clone()
        );
        let time = sql.unix_ms(statement!("message_time"));
        let select = statement!("SELECT source, id, ? ?", time, selection.clone());
        let found = database.run_messaging(vec![select]).await?;
        let expired: Vec<[SqlValue; 3]> = found.into_arrays().collect();
        let Some([_, _, newest]) = expired.last() else {
            continue;
        };
        let (mut statements, limit) = match is_timed {
            true => {
                let raise = raise_horizon_sql(database, inbox, UnixMillis(newest.integer() + 1));
                let horizon = statement!(
                    "(SELECT horizon FROM synod_inbox_horizon WHERE consumer = ?)",
                    inbox
                );
                (raise, horizon)
            }
            false => (Vec::new(), cutoff),
        };
        let rows = expired.into_iter().map(|[source, id, _]| [source, id]).collect();
        let is_expired = statement!(format!("is_timed = {is_timed} AND message_time < ?"), limit);
        statements.extend(sql.delete_dedup_rows(inbox, selection, rows, is_expired));
        deleted_count += database.run_messaging(statements).await?.rows_affected;
    }
    Ok(deleted_count)
}

pub(super) fn raise_horizon_sql(
    database: &dyn SystemDatabase,
    inbox: &str,
    horizon: UnixMillis,
) -> Vec<Statement> {
    let (insert, if_absent) = database.dialect().insert_if_absent;
    let horizon = || {
        database
            .dialect()
            .messages
            .timestamp(time_value(Some(horizon)).into())
    };
    vec![
        statement!(
            format!("{insert} synod_inbox_horizon (consumer, horizon) VALUES (?, ?) {if_absent}"),
            inbox,
            horizon()
        ),
        statement!(
            "UPDATE synod_inbox_horizon SET horizon = ? WHERE consumer = ? AND horizon < ?",
            horizon(),
            inbox,
            horizon()
        ),
    ]
}
