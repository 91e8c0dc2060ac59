//! The [barrier](crate::steps::barrier_store) on a redb file. The table `synod:barrier` maps a barrier's name and the
//! text form of a step's id to a [`BarrierRow`].
//!
//! Pruning takes no row locks. It raises the horizon and deletes the rows in one redb transaction, and a request reads its
//! row and the horizon from one snapshot, so it sees both changes or neither.

use std::time::Duration;

use ::redb::{TableDefinition, WriteTransaction};
use bytes::Bytes;
use synod_participant_core::step::StepId;
use synod_proto::codec;
use synod_proto::ids::UnixMillis;

use super::format::{AccessError, ByteTable, CorruptRow, read_row};
use super::inbox::{HORIZONS, horizon};
use super::snapshot::{corrupt, failed};
use super::system_tables::{MAX_SWEEP_ROWS, millis};
use super::{LocalTransaction, RedbDatabase};
use crate::resource::ResourceError;
use crate::steps::barrier_store::{BarrierRow, BarrierStore, first_id_at, horizon_after};

const STEPS_NAME: &str = "synod:barrier";
const STEPS: ByteTable = TableDefinition::new(STEPS_NAME);

impl BarrierStore for RedbDatabase {
    async fn lock_step(
        &self,
        barrier: &str,
        id: StepId,
        _timeout: Duration,
    ) -> Result<(LocalTransaction, Option<BarrierRow>, UnixMillis), ResourceError> {
        let (mut tx, key) = (self.begin_local()?, row_key(barrier, &id.to_string()));
        tx.lock_system_row(STEPS_NAME, &key).await?;
        let snapshot = self.snapshot()?;
        let row = snapshot
            .get(STEPS_NAME, &key)?
            .map(|value| read_row(STEPS_NAME, &value));
        let horizon = horizon(&snapshot.tx().open_table(HORIZONS).map_err(failed)?, barrier)?;
        Ok((tx, row.transpose().map_err(corrupt)?, horizon))
    }

    async fn commit_step(
        &self,
        mut tx: LocalTransaction,
        barrier: &str,
        id: StepId,
        row: BarrierRow,
    ) -> Result<(), ResourceError> {
        let key = row_key(barrier, &id.to_string());
        tx.put_system_row(STEPS_NAME, &key, codec::encode(&row)).await?;
        tx.commit().await
    }

    async fn prune_steps(&self, barrier: &str, retention: Duration) -> Result<u64, ResourceError> {
        let cutoff = UnixMillis(self.inner.core.now().0.saturating_sub(millis(retention)));
        let (prefix, end) = (row_key(barrier, ""), row_key(barrier, &first_id_at(cutoff)));
        let mut expired = Vec::new();
        for row in self
            .snapshot()?
            .rows(STEPS_NAME, &prefix, None)?
            .take(MAX_SWEEP_ROWS)
        {
            match row? {
                (key, _) if key < end => expired.push(key),
                _ => break,
            }
        }
        let Some(newest) = expired.last() else {
            return Ok(0);
        };
        let invalid = || corrupt(CorruptRow::new(STEPS_NAME, "its key has no step id"));
        let raised = horizon_after(&newest[prefix.len()..]).ok_or_else(invalid)?;
        let barrier = barrier.to_owned();
        self.write_system_tables(move |tx, _| prune(tx, &barrier, raised, &expired))
            .await
    }
}

fn prune(
    tx: &WriteTransaction,
    barrier: &str,
    raised: UnixMillis,
    keys: &[Bytes],
) -> Result<u64, AccessError> {
    let (mut steps, mut horizons) = (tx.open_table(STEPS)?, tx.open_table(HORIZONS)?);
    let raised = raised.max(horizon(&horizons, barrier)?);
    horizons.insert(barrier.as_bytes(), &raised.0.to_be_bytes()[..])?;
    for key in keys {
        steps.remove(&key[..])?;
    }
    Ok(keys.len() as u64)
}

fn row_key(barrier: &str, id: &str) -> Vec<u8> {
    [&codec::encode(&barrier)[..], id.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use synod_participant_core::step::barrier::StepState::{Cancelled, Confirmed, Tried};

    use super::*;

    /// J9: increment `FORMAT` when these bytes change.
    #[test]
    fn row_encoding_is_stable() {
        let rows = [Tried, Confirmed, Cancelled].map(|state| {
            codec::encode(&BarrierRow {
                state,
                output: "7".into(),
                try_digest: "t".into(),
                end_digest: "e".into(),
            })
        });
        assert_eq!(
            rows.concat(),
            b"\0\x017\x01t\x01e\x01\x017\x01t\x01e\x02\x017\x01t\x01e"
        );
        assert_eq!(row_key("n", "i"), b"\x01ni");
    }
}
