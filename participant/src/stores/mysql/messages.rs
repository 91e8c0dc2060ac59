//! The dialect, the inbox's transactions and fencing tokens.

use std::collections::BTreeMap;
use std::time::Duration;

use sqlx::MySqlConnection;
use synod_proto::ids::{FencingToken, Gtid, UnixMillis};

use super::message_sql::{MySqlMessageSql, Variables};
use super::transaction::HANDLER_DEPTH;
use super::transaction_sql::script;
use super::{Isolation, MySqlDatabase, MySqlTransaction, row_locks, termination};
use crate::inbox::Delivery;
use crate::inbox::store::{BaseStore, DedupState, InboxStore, Retention, digest};
use crate::resource::{FencingStore, ResourceError};
use crate::stores::sql::{
    self, ConnectionOwner, DEDUP_TIME_COLUMNS, QueryResult, SqlConnection as _, SqlValue, Statement,
    dedup_times_sql, gtid_hex, horizon_sql, in_lock_order, statement, time_value, with_timeout,
};

/// Returns what a role needs to publish and to fence.
pub(super) fn grants(schema: &str) -> String {
    format!("GRANT SELECT, INSERT, UPDATE, DELETE ON {schema}.* TO <role>")
}

impl FencingStore for MySqlDatabase {
    async fn record_token(
        &self,
        tx: &mut MySqlConnection,
        name: &str,
        token: FencingToken,
    ) -> Result<FencingToken, ResourceError> {
        let store = &self.inner.sql_store;
        let record = |nonce: u64| vec![statement!(termination::record_token_sql(name, token, nonce))];
        let recording = async {
            // After a failure, the transaction inserts the row itself, which is as safe.
            let _is_inserted = row_locks::insert_fence(&**store, name).await;
            store.tables.run_in_work(tx, grants, record).await
        };
        let terminate_older = || termination::terminate_older_sql(&store.tables, name, token);
        let highest = store.await_fence(name, recording, terminate_older).await?;
        Ok(FencingToken(highest.value().map_or(0, SqlValue::integer)))
    }
}

/// The statements of an inbox's transaction. They refer to user variables.
struct DeliveriesSql<'a> {
    /// Inserts or locks the deduplication rows, and then selects the source, id and digest of those that are applied,
    /// and the horizon. Only then is the transaction's snapshot taken, so the horizon needs no locking read.
    begin: Vec<Statement>,
    /// For each source and id, the condition that selects its row.
    is_row: BTreeMap<(&'a str, &'a str), Statement>,
}

impl<'a> DeliveriesSql<'a> {
    fn new(inbox: &str, deliveries: &[&'a Delivery]) -> Self {
        let mut variables = Variables::default();
        let inbox = variables.substitute(inbox.into());
        let topic = variables.substitute(deliveries[0].topic.as_bytes().into());
        let (mut rows, mut is_row) = (Vec::new(), BTreeMap::new());
        for delivery in in_lock_order(deliveries.iter().copied()) {
            let identity = (&*delivery.source, &*delivery.id);
            let [source, id] =
                [identity.0, identity.1].map(|text| variables.substitute(text.as_bytes().into()));
            let times = dedup_times_sql(&MySqlMessageSql, &time_value(delivery.time).into());
            let key = [inbox.clone(), topic.clone(), source, id];
            rows.push(statement!(
                "(?, ?, ?)",
                Statement::join(", ", key.clone()),
                digest(delivery),
                times
            ));
            let condition = "consumer = ? AND topic = ? AND source = ? AND id = ?";
            is_row.insert(identity, Statement::compose(condition, key.into()));
        }
        // For a list of keys, MariaDB may read all rows of the inbox.
        let select = |is_row: &Statement| {
            statement!(
                "SELECT source, id, digest FROM synod_inbox WHERE ? AND is_applied",
                is_row.clone()
            )
        };
        let replaced = ["digest"].into_iter().chain(DEDUP_TIME_COLUMNS.split(", "));
        let replaced =
            Vec::from_iter(replaced.map(|name| format!("{name} = IF(is_applied, {name}, VALUES({name}))")));
        let begin = variables.then(statement!(
            format!(
                "INSERT INTO synod_inbox (consumer, topic, source, id, digest, {DEDUP_TIME_COLUMNS}) VALUES ? \
                 ON DUPLICATE KEY UPDATE {}; ?; SELECT ?",
                replaced.join(", ")
            ),
            Statement::join(", ", rows),
            Statement::join(" UNION ALL ", is_row.values().map(select)),
            horizon_sql(&MySqlMessageSql, inbox)
        ));
        Self { begin, is_row }
    }

    /// Decodes the result of `begin`, and has the transaction record the new messages after their handlers.
    fn evaluate(
        &self,
        tx: &mut MySqlTransaction,
        deliveries: &[&Delivery],
        mut found: QueryResult,
        gtid: Option<Gtid>,
    ) -> DedupState {
        let horizon = found.rows.pop().unwrap_or_default();
        let horizon = UnixMillis(horizon.first().map_or(0, SqlValue::integer));
        let applied: Vec<[SqlValue; 3]> = found.into_arrays().collect();
        let applied: BTreeMap<_, _> = applied
            .iter()
            .map(|[source, id, digest]| ((source.text(), id.text()), digest.integer()))
            .collect();
        let gtid = gtid.map_or_else(String::new, |gtid| format!(", gtid = '{}'", gtid_hex(gtid)));
        let mut stored = Vec::new();
        for delivery in deliveries {
            let identity = (&*delivery.source, &*delivery.id);
            stored.push(applied.get(&identity).copied());
            if !applied.contains_key(&identity) {
                let update = format!(
                    "UPDATE synod_inbox SET is_applied = TRUE{gtid} WHERE {};",
                    self.is_row[&identity].sql
                );
                tx.applied.push_back(tx.store.sql_store.tables.sql(&update));
            }
        }
        DedupState::new(deliveries, &stored, horizon)
    }
}

impl BaseStore for MySqlDatabase {
    async fn begin_local_within(&self, timeout: Duration) -> Result<MySqlTransaction, ResourceError> {
        let left_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let owner = ConnectionOwner::Library(self.isolation);
        let text = script(&self.inner.transaction_sql.begin_handler(owner, left_ms));
        let connections = &self.inner.sql_store.connections;
        let (mut connection, _) = with_timeout(connections.begin(self.quota, None, |_| text.clone())).await?;
        with_timeout(connection.raise_base_depth(HANDLER_DEPTH, &text)).await?;
        Ok(MySqlTransaction::new(self, connection, None, left_ms))
    }

    fn for_records(self) -> Self {
        self.isolation(Isolation::ReadCommitted)
    }

    async fn record_in_branch(
        &self,
        tx: &mut MySqlTransaction,
        inbox: &str,
        delivery: &Delivery,
        gtid: Gtid,
    ) -> Result<DedupState, ResourceError> {
        let mut sql = DeliveriesSql::new(inbox, &[delivery]);
        let begin = std::mem::take(&mut sql.begin);
        let found = with_timeout(self.inner.sql_store.tables.run_each(tx.pooled(), begin)).await?;
        Ok(sql.evaluate(tx, &[delivery], found, Some(gtid)))
    }
}

impl InboxStore for MySqlDatabase {
    type Local = MySqlTransaction;
    type Base = Self;

    sql::shared_methods!(InboxStore);

    async fn begin_deliveries(
        &self,
        inbox: &str,
        deliveries: &[&Delivery],
        timeout: Duration,
    ) -> Result<(MySqlTransaction, DedupState), ResourceError> {
        let store = &self.inner.sql_store;
        let mut tx = self.begin_local_within(timeout).await?;
        let mut sql = DeliveriesSql::new(inbox, deliveries);
        let rows = Vec::from_iter(
            sql.is_row
                .keys()
                .map(|&(source, id)| [inbox, &deliveries[0].topic, source, id]),
        );
        row_locks::take_turn(tx.pooled(), rows).await?;
        let begin = std::mem::take(&mut sql.begin);
        let found = with_timeout(store.tables.run_each(tx.pooled(), begin)).await;
        let found = tx.connection.discard_on_error(found)?;
        let state = sql.evaluate(&mut tx, deliveries, found, None);
        Ok((tx, state))
    }

    async fn between_deliveries(tx: &mut MySqlTransaction) -> Result<(), ResourceError> {
        tx.begin_next_work(true).await
    }

    async fn commit_local(mut tx: MySqlTransaction) -> Result<(), ResourceError> {
        let owner = ConnectionOwner::Library(tx.isolation);
        let commit = script(&tx.store.transaction_sql.commit(owner));
        tx.end_work().await?;
        let mut connection = tx.into_connection();
        let committed = with_timeout(connection.run_script(commit)).await;
        Ok(connection.finish(committed).map(drop)?)
    }
}
