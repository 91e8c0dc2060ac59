//! The [barrier](crate::steps::barrier_store) on MySQL and MariaDB.

use std::time::Duration;

use synod_participant_core::step::StepId;
use synod_proto::ids::UnixMillis;

use super::dialect::DIALECT;
use super::message_sql::MySqlMessageSql;
use super::{MySqlDatabase, MySqlTransaction, row_locks};
use crate::inbox::store::{BaseStore as _, InboxStore as _};
use crate::resource::ResourceError;
use crate::steps::barrier_store::{BarrierRow, BarrierStore};
use crate::stores::sql::{
    SqlValue, barrier_row, horizon_sql, prune_barrier, state_name, statement, with_timeout,
};

/// Inserts first, because a locking read of a missing row would lock a gap (C6). `INSERT IGNORE` would take a shared lock,
/// which two requests cannot both upgrade. The snapshot is taken only afterwards, so the horizon needs no locking read.
const LOCK: &str = "INSERT INTO synod_barrier (barrier, id, state, output) VALUES (?, ?, '', '') \
                    ON DUPLICATE KEY UPDATE state = state; \
                    SELECT state, output, try_digest, end_digest FROM synod_barrier \
                    WHERE barrier = ? AND id = ? FOR UPDATE";

const WRITE: &str = "UPDATE synod_barrier SET state = ?, output = ?, try_digest = ?, end_digest = ? \
                     WHERE barrier = ? AND id = ?;";

impl BarrierStore for MySqlDatabase {
    async fn lock_step(
        &self,
        barrier: &str,
        id: StepId,
        timeout: Duration,
    ) -> Result<(MySqlTransaction, Option<BarrierRow>, UnixMillis), ResourceError> {
        let id = id.to_string();
        let row = [barrier, &id];
        let (barrier, id) = (barrier.as_bytes(), id.as_bytes());
        let horizon = horizon_sql(&MySqlMessageSql, barrier.into());
        let script = statement!("?; SELECT ?", statement!(LOCK, barrier, id, barrier, id), horizon);
        let script = vec![statement!(DIALECT.literal_sql(&script))];
        let mut tx = self.begin_local_within(timeout).await?;
        row_locks::take_turn(tx.pooled(), [row]).await?;
        let found = with_timeout(self.inner.sql_store.tables.run_each(tx.pooled(), script)).await;
        let mut found = tx.connection.discard_on_error(found)?;
        let horizon = found.rows.pop().unwrap_or_default();
        let horizon = UnixMillis(horizon.first().map_or(0, SqlValue::integer));
        Ok((tx, barrier_row(found)?, horizon))
    }

    async fn commit_step(
        &self,
        mut tx: MySqlTransaction,
        barrier: &str,
        id: StepId,
        row: BarrierRow,
    ) -> Result<(), ResourceError> {
        let (state, id) = (state_name(row.state), id.to_string());
        let values = [
            state.as_bytes(),
            &row.output,
            &row.try_digest,
            &row.end_digest,
            barrier.as_bytes(),
            id.as_bytes(),
        ]
        .map(SqlValue::from);
        let write = DIALECT.fill(&self.inner.sql_store.tables.sql(WRITE), &values);
        tx.applied.push_back(write);
        Self::commit_local(tx).await
    }

    async fn prune_steps(&self, barrier: &str, retention: Duration) -> Result<u64, ResourceError> {
        prune_barrier(&*self.inner.sql_store, barrier, retention).await
    }
}
