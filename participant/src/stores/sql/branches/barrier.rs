//! The parts of the [barrier's storage contract](crate::steps::barrier_store) that all SQL databases share.

use std::time::Duration;

use synod_participant_core::step::barrier::StepState;
use synod_proto::ids::UnixMillis;

use crate::resource::ResourceError;
use crate::steps::barrier_store::{BarrierRow, first_id_at, horizon_after};
use crate::stores::sql::connection::{QueryResult, SqlValue};
use crate::stores::sql::database::SystemDatabase;
use crate::stores::sql::delete_by_key::delete_by_key;
use crate::stores::sql::messages::inbox::raise_horizon_sql;
use crate::stores::sql::statement::{MAX_STATEMENT_ROWS, duration_value, statement};

pub(in crate::stores) fn state_name(state: StepState) -> &'static str {
    match state {
        StepState::Tried => "tried",
        StepState::Confirmed => "confirmed",
        StepState::Cancelled => "cancelled",
    }
}

/// Decodes a locked row. Returns `None` if the row only holds the lock.
pub(in crate::stores) fn barrier_row(found: QueryResult) -> Result<Option<BarrierRow>, ResourceError> {
    let invalid = || ResourceError::Invalid("the step's row in synod_barrier is invalid".into());
    let [name, output, try_digest, end_digest] = found.into_arrays().next().ok_or_else(invalid)?;
    if name.text().is_empty() {
        return Ok(None);
    }
    let mut states = [StepState::Tried, StepState::Confirmed, StepState::Cancelled].into_iter();
    Ok(Some(BarrierRow {
        state: states
            .find(|&state| state_name(state) == name.text())
            .ok_or_else(invalid)?,
        output: output.into_bytes().into(),
        try_digest: try_digest.into_bytes().into(),
        end_digest: end_digest.into_bytes().into(),
    }))
}

/// See [`BarrierStore::prune_steps`](crate::steps::barrier_store::BarrierStore::prune_steps).
pub(in crate::stores) async fn prune_barrier(
    database: &dyn SystemDatabase,
    barrier: &str,
    retention: Duration,
) -> Result<u64, ResourceError> {
    let sql = database.dialect().messages;
    let now = database
        .run_messaging(vec![statement!("SELECT ?", sql.unix_ms(sql.now()))])
        .await?;
    let now = now.value().map_or(0, SqlValue::integer);
    let cutoff = UnixMillis(now.saturating_add_signed(-duration_value(Some(retention))));
    let select = statement!(
        format!(
            "SELECT id FROM synod_barrier WHERE barrier = ? AND id < ? ORDER BY id LIMIT {MAX_STATEMENT_ROWS}"
        ),
        barrier,
        &*first_id_at(cutoff)
    );
    let Some([newest]) = database.run_messaging(vec![select]).await?.into_arrays().last() else {
        return Ok(0);
    };
    let invalid = || ResourceError::Invalid(format!("invalid id {:?} in synod_barrier", newest.text()));
    let horizon = horizon_after(newest.text().as_bytes()).ok_or_else(invalid)?;
    let raise_horizon = raise_horizon_sql(database.dialect(), barrier, horizon);
    database.run_messaging(raise_horizon).await?;

    let is_expired = statement!("barrier = ? AND id <= ?", barrier, newest);
    if database.dialect().may_delete_range {
        let delete = statement!("DELETE FROM synod_barrier WHERE ?", is_expired);
        Ok(database.run_messaging(vec![delete]).await?.rows_affected)
    } else {
        delete_by_key(database, "synod_barrier", &["barrier", "id"], is_expired).await
    }
}
