//! The dialect, the inbox's transactions and fencing tokens on PostgreSQL.

use std::collections::BTreeMap;
use std::time::Duration;

use sqlx::PgConnection;
use synod_proto::ids::{FencingToken, Gtid, UnixMillis};

use super::message_sql::{PostgresMessageSql, unnest};
use super::{Isolation, PostgresDatabase, PostgresTransaction, termination};
use crate::inbox::Delivery;
use crate::inbox::store::{BaseStore, DedupState, InboxStore, Retention, digest};
use crate::resource::{FencingStore, ResourceError};
use crate::stores::sql::{
    self, DEDUP_TIME_COLUMNS, PooledConnection, Replication as _, SqlConnection as _, SqlValue,
    dedup_times_sql, gtid_hex, horizon_sql, in_lock_order, statement, time_value, with_timeout, work_error,
};

fn fence_grants(schema: &str) -> String {
    format!(
        "GRANT USAGE ON SCHEMA {schema} TO <role>; GRANT SELECT, INSERT, UPDATE ON {schema}.synod_fence TO <role>"
    )
}

impl FencingStore for PostgresDatabase {
    async fn record_token(
        &self,
        tx: &mut PgConnection,
        name: &str,
        token: FencingToken,
    ) -> Result<FencingToken, ResourceError> {
        let store = &self.inner.sql_store;
        let record = |nonce: u64| {
            vec![statement!(
                termination::RECORD_TOKEN,
                name.as_bytes(),
                token.0,
                nonce
            )]
        };
        let recording = store.tables.run_in_work(tx, fence_grants, record);
        let terminate_older = || termination::terminate_older_sql(&store.options, name, token);
        let highest = store.await_fence(name, recording, terminate_older).await?;
        Ok(FencingToken(highest.value().map_or(0, SqlValue::integer)))
    }
}

impl PostgresDatabase {
    /// Inserts the missing deduplication rows, and then reads the horizon.
    async fn deduplicate(
        &self,
        connection: &mut PooledConnection<PgConnection>,
        inbox: &str,
        deliveries: &[&Delivery],
        gtid: Option<Gtid>,
    ) -> Result<DedupState, sqlx::Error> {
        let rows = in_lock_order(deliveries.iter().copied())
            .into_iter()
            .map(|delivery| {
                vec![
                    (&*delivery.source).into(),
                    (&*delivery.id).into(),
                    time_value(delivery.time).into(),
                    digest(delivery).into(),
                ]
            });
        let topic = &*deliveries[0].topic;
        let insert = statement!(
            format!(
                "INSERT INTO synod_inbox (consumer, topic, gtid, source, id, digest, {DEDUP_TIME_COLUMNS}) \
                 SELECT ?, ?, nullif(?, ''), source, id, digest, ? FROM ? AS given (source, id, unix_ms, digest) \
                 ON CONFLICT DO NOTHING RETURNING source, id"
            ),
            inbox,
            topic,
            &*gtid.map(gtid_hex).unwrap_or_default(),
            dedup_times_sql(&PostgresMessageSql, &statement!("unix_ms")),
            unnest(rows.collect())
        );
        let tables = &self.inner.sql_store.tables;
        let inserted = tables.run(connection, &insert.sql, insert.values).await?;
        let identities = deliveries
            .iter()
            .map(|delivery| (&*delivery.id, &*delivery.source));
        // The positions of the deliveries that had a row.
        let mut known: BTreeMap<_, _> = identities.zip(0..deliveries.len()).collect();
        let inserted: Vec<[SqlValue; 2]> = inserted.into_arrays().collect();
        for [source, id] in &inserted {
            known.remove(&(id.text(), source.text()));
        }
        let mut stored = vec![None; deliveries.len()];
        if !known.is_empty() {
            let rows = known
                .iter()
                .map(|(&(id, source), &index)| vec![id.into(), source.into(), index.into()]);
            // A row that has been pruned meanwhile counts as a conflict.
            let select = statement!(
                "SELECT index, coalesce((SELECT digest FROM synod_inbox WHERE id = given.id AND source = given.source \
                 AND topic = ? AND consumer || '' = ?), 0) FROM ? AS given (id, source, index)",
                topic,
                inbox,
                unnest(rows.collect())
            );
            for [index, digest] in tables
                .run(connection, &select.sql, select.values)
                .await?
                .into_arrays()
            {
                stored[usize::try_from(index.integer()).expect("it was a `usize`")] = Some(digest.integer());
            }
        }
        let horizon = self.read_horizon(connection, inbox).await?;
        Ok(DedupState::new(deliveries, &stored, horizon))
    }

    /// Reads the latest committed horizon, after the transaction has inserted its rows.
    pub(super) async fn read_horizon(
        &self,
        connection: &mut PooledConnection<PgConnection>,
        inbox: &str,
    ) -> Result<UnixMillis, sqlx::Error> {
        let mut select = statement!("SELECT ?", horizon_sql(&PostgresMessageSql, inbox.into()));
        if self.isolation > Isolation::ReadCommitted {
            // The snapshot is older than the new rows. If the horizon has changed since, this insert fails with a
            // serialization error. Unlike `FOR SHARE`, it also detects the first horizon, and does not block pruning.
            select = statement!(
                "WITH checked AS (INSERT INTO synod_inbox_horizon VALUES (?, 'epoch') ON CONFLICT DO NOTHING) ?",
                inbox,
                select
            );
        }
        let tables = &self.inner.sql_store.tables;
        let horizon = tables.run(connection, &select.sql, select.values).await?;
        Ok(UnixMillis(horizon.value().map_or(0, SqlValue::integer)))
    }
}

impl BaseStore for PostgresDatabase {
    async fn begin_local_within(&self, timeout: Duration) -> Result<PostgresTransaction, ResourceError> {
        let left_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        with_timeout(self.begin_protected(|| left_ms, None)).await
    }

    fn for_records(self) -> Self {
        self.isolation(Isolation::ReadCommitted)
    }

    async fn record_in_branch(
        &self,
        tx: &mut PostgresTransaction,
        inbox: &str,
        delivery: &Delivery,
        gtid: Gtid,
    ) -> Result<DedupState, ResourceError> {
        let found = with_timeout(self.deduplicate(tx.pooled(), inbox, &[delivery], Some(gtid))).await?;
        if found.is_new.contains(&false) {
            self.inner.standbys.confirm(tx.pooled()).await?;
        }
        Ok(found)
    }
}

impl InboxStore for PostgresDatabase {
    type Local = PostgresTransaction;
    type Base = Self;

    sql::shared_methods!(InboxStore);

    /// Each handler is a subtransaction. With more than 64 in one transaction, all queries on the server slow down.
    const MAX_BATCH_LEN: usize = 64;

    async fn begin_deliveries(
        &self,
        inbox: &str,
        deliveries: &[&Delivery],
        timeout: Duration,
    ) -> Result<(PostgresTransaction, DedupState), ResourceError> {
        let mut tx = self.begin_local_within(timeout).await?;
        let found = with_timeout(self.deduplicate(tx.pooled(), inbox, deliveries, None)).await;
        let found = tx.connection.discard_on_error(found)?;
        // A duplicate is acknowledged because of an earlier commit, which the standbys may lack.
        if found.is_new.contains(&false) {
            self.inner.standbys.confirm(tx.pooled()).await?;
        }
        Ok((tx, found))
    }

    /// A deferred check cannot run at the end of its handler without changing when its own writes are checked. Running
    /// `after_connect` again for each handler would cost more than a commit.
    async fn share(tx: &mut PostgresTransaction) -> Result<bool, ResourceError> {
        if tx.store.sql_store.connector().after_connect.is_set() {
            return Ok(false);
        }
        let find = "SELECT EXISTS (SELECT FROM pg_trigger WHERE tgdeferrable)";
        let found = with_timeout(tx.pooled().run(find.to_owned(), Vec::new())).await?;
        let may_share = found.integers().eq([0]);
        if may_share {
            tx.begin_next_work(None).await?;
        }
        Ok(may_share)
    }

    async fn between_deliveries(tx: &mut PostgresTransaction) -> Result<(), ResourceError> {
        tx.begin_next_work(Some("DISCARD TEMP;")).await
    }

    async fn commit_local(mut tx: PostgresTransaction) -> Result<(), ResourceError> {
        let end_work = tx.end_work_sql();
        tx.pooled().run_after_work(&end_work).await.map_err(work_error)?;
        tx.commit().await
    }
}
