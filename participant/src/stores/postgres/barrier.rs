//! The [barrier](crate::steps::barrier_store) on PostgreSQL.
//!
//! A row is read and written only by upserts. At `SERIALIZABLE`, a search would take a predicate lock on the last page
//! of the index, into which all concurrent steps insert, and they would abort each other.

use std::time::Duration;

use synod_participant_core::step::StepId;
use synod_proto::ids::UnixMillis;

use super::{PostgresDatabase, PostgresTransaction};
use crate::inbox::store::BaseStore as _;
use crate::resource::ResourceError;
use crate::steps::barrier_store::{BarrierRow, BarrierStore};
use crate::stores::sql::{
    Replication as _, barrier_row, prune_barrier, state_name, with_timeout, work_error,
};

const LOCK: &str = "INSERT INTO synod_barrier AS known (barrier, id, state, output) VALUES (?, ?, '', '') \
                    ON CONFLICT (barrier, id) DO UPDATE SET state = known.state \
                    RETURNING state, output, try_digest, end_digest";

const WRITE: &str = "INSERT INTO synod_barrier (barrier, id, state, output, try_digest, end_digest) \
                     VALUES (?, ?, ?, ?, ?, ?) \
                     ON CONFLICT (barrier, id) DO UPDATE SET state = excluded.state, output = excluded.output, \
                     try_digest = excluded.try_digest, end_digest = excluded.end_digest";

impl BarrierStore for PostgresDatabase {
    async fn lock_step(
        &self,
        barrier: &str,
        id: StepId,
        timeout: Duration,
    ) -> Result<(PostgresTransaction, Option<BarrierRow>, UnixMillis), ResourceError> {
        let mut tx = self.begin_local_within(timeout).await?;
        let locking = async {
            let values = vec![barrier.into(), id.to_string().as_str().into()];
            let found = self.inner.sql_store.tables.run(tx.pooled(), LOCK, values).await?;
            Ok::<_, sqlx::Error>((found, self.read_horizon(tx.pooled(), barrier).await?))
        };
        let locked = with_timeout(locking).await;
        let (found, horizon) = tx.connection.discard_on_error(locked)?;
        let row = barrier_row(found)?;
        // The response may follow from this row alone, which the standbys may lack.
        if row.is_some() {
            self.inner.standbys.confirm(tx.pooled()).await?;
        }
        Ok((tx, row, horizon))
    }

    async fn commit_step(
        &self,
        mut tx: PostgresTransaction,
        barrier: &str,
        id: StepId,
        row: BarrierRow,
    ) -> Result<(), ResourceError> {
        let values = vec![
            barrier.into(),
            id.to_string().as_str().into(),
            state_name(row.state).into(),
            row.output[..].into(),
            row.try_digest[..].into(),
            row.end_digest[..].into(),
        ];
        let end_work = format!("{} {}", tx.end_work_sql(), tx.pooled().restore_sql);
        tx.pooled().run_after_work(&end_work).await.map_err(work_error)?;
        let written = with_timeout(self.inner.sql_store.tables.run(tx.pooled(), WRITE, values)).await;
        tx.connection.discard_on_error(written).map_err(work_error)?;
        tx.commit().await
    }

    async fn prune_steps(&self, barrier: &str, retention: Duration) -> Result<u64, ResourceError> {
        prune_barrier(&*self.inner.sql_store, barrier, retention).await
    }
}
