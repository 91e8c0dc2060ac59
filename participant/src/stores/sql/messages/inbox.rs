//! The inbox's tables in an SQL database. Each database's `0001_initial.sql` describes them.

use synod_proto::ids::{Gtid, UnixMillis};

use crate::inbox::Delivery;
use crate::inbox::store::Retention;
use crate::resource::ResourceError;
use crate::stores::sql::connection::SqlValue;
use crate::stores::sql::database::SystemDatabase;
use crate::stores::sql::dialect::Dialect;
use crate::stores::sql::statement::{
    MAX_STATEMENT_ROWS, MessageSql, Statement, duration_value, statement, time_value,
};

pub(in crate::stores) const DEDUP_TIME_COLUMNS: &str = "is_timed, message_time, retained_since";

/// Returns the deliveries in the order in which their rows are inserted. All transactions use the same order, so
/// those with common messages do not deadlock.
pub(in crate::stores) fn in_lock_order<'a>(
    deliveries: impl IntoIterator<Item = &'a Delivery>,
) -> Vec<&'a Delivery> {
    let mut sorted = Vec::from_iter(deliveries);
    sorted.sort_unstable_by_key(|&delivery| (&delivery.source, &delivery.id));
    sorted
}

/// Returns the values for [`DEDUP_TIME_COLUMNS`]. `unix_ms` is the message's [`time_value`].
pub(in crate::stores) fn dedup_times_sql(sql: &dyn MessageSql, unix_ms: &Statement) -> Statement {
    let time = sql.add_ms(sql.epoch(), unix_ms.clone());
    statement!(
        "? >= 0, ?, greatest(?, ?)",
        unix_ms.clone(),
        time.clone(),
        time,
        sql.now()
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

/// See [`InboxStore::transaction_of`](crate::inbox::store::InboxStore::transaction_of).
pub(in crate::stores) async fn transaction_of(
    database: &dyn SystemDatabase,
    inbox: &str,
    delivery: &Delivery,
) -> Result<Option<Gtid>, ResourceError> {
    let consumer_column = database.dialect().inbox_consumer;
    let select = statement!(
        format!(
            "SELECT coalesce(gtid, '') FROM ? WHERE {consumer_column} = ? AND topic = ? AND source = ? AND id = ?"
        ),
        database.dialect().messages.indexed("synod_inbox", "PRIMARY"),
        inbox,
        &*delivery.topic,
        &*delivery.source,
        &*delivery.id
    );
    let found = database.run_messaging(vec![select]).await?;
    Ok(found.value().and_then(|gtid| gtid.text().parse().ok()))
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
                "FROM ? WHERE consumer = ? AND is_timed = {is_timed} AND retained_since < ? \
                 ORDER BY retained_since LIMIT {MAX_STATEMENT_ROWS}"
            ),
            sql.indexed("synod_inbox", "by_time"),
            inbox,
            cutoff.clone()
        );
        let time = sql.unix_ms(statement!("greatest(message_time, ?)", sql.epoch()));
        let select = statement!("SELECT topic, source, id, ? ?", time, selection.clone());
        let found = database.run_messaging(vec![select]).await?;
        let expired: Vec<[SqlValue; 4]> = found.into_arrays().collect();
        let Some(newest) = expired.iter().map(|[.., time]| time.integer()).max() else {
            continue;
        };
        let mut is_expired = statement!(format!("is_timed = {is_timed} AND retained_since < ?"), cutoff);
        let mut statements = Vec::new();
        if is_timed {
            statements = raise_horizon_sql(database.dialect(), inbox, UnixMillis(newest + 1));
            is_expired = statement!(
                "? AND message_time < (SELECT horizon FROM synod_inbox_horizon WHERE consumer = ?)",
                is_expired,
                inbox
            );
        }
        let rows = expired
            .into_iter()
            .map(|[topic, source, id, _]| [topic, source, id])
            .collect();
        statements.extend(sql.delete_dedup_rows(inbox, selection, rows, is_expired));
        deleted_count += database.run_messaging(statements).await?.rows_affected;
    }
    Ok(deleted_count)
}

pub(in crate::stores) fn raise_horizon_sql(
    dialect: &Dialect,
    inbox: &str,
    horizon: UnixMillis,
) -> Vec<Statement> {
    let horizon = || dialect.messages.timestamp(time_value(Some(horizon)).into());
    let insert = (dialect.insert_if_absent)("synod_inbox_horizon (consumer, horizon) VALUES (?, ?)");
    let raise = "UPDATE synod_inbox_horizon SET horizon = ? WHERE consumer = ? AND horizon < ?";
    vec![
        statement!(insert, inbox, horizon()),
        statement!(raise, horizon(), inbox, horizon()),
    ]
}
