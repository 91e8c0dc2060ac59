//! The [ledger](crate::ledger) of a redb file.

use bytes::Bytes;
use synod_participant_core::loss::{MarkerTimes, ServerId};
use synod_proto::ids::{BranchId, Gtid, UnixMillis};

use super::RedbDatabase;
use super::format::FENCE;
use crate::ledger::LedgerTables;
use crate::resource::{ResourceError, ResourceManager as _};

/// Returns the id for a file that is being opened. While it is open, nothing can replace its contents.
pub(super) fn new_server_id() -> ServerId {
    ServerId(crate::random::random_u64())
}

#[tonic::async_trait]
impl LedgerTables for RedbDatabase {
    fn server(&self) -> ServerId {
        self.inner.server
    }

    async fn entries(&self, names: &[&str]) -> Result<Vec<u64>, ResourceError> {
        let snapshot = self.snapshot()?;
        let entry = |name: &&str| Ok(snapshot.get_u64(FENCE, name)?.unwrap_or(0));
        names.iter().map(entry).collect()
    }

    async fn set_entries(&self, entries: &[(&str, u64)]) -> Result<(), ResourceError> {
        let mut tx = self.begin_local()?;
        for (name, value) in entries {
            let value = Bytes::copy_from_slice(&value.to_be_bytes());
            tx.put_system_row(FENCE, name.as_bytes(), value).await?;
        }
        tx.commit().await
    }

    async fn has_commit_marker(&self, branch: BranchId) -> Result<bool, ResourceError> {
        Ok(self.committed(&[branch.gtid]).await?.contains(&branch))
    }

    async fn marker_times(&self, up_to: UnixMillis) -> Result<MarkerTimes, ResourceError> {
        self.read(move |snapshot| {
            Ok(MarkerTimes {
                pruned_up_to: snapshot.read_watermark()?.minus(1),
                latest: snapshot.latest_commit(up_to)?,
            })
        })
        .await
    }

    async fn with_open_steps(&self) -> Result<Vec<Gtid>, ResourceError> {
        let intents = self.open_tries(None)?;
        Ok(intents.iter().map(|intent| intent.id.branch.gtid).collect())
    }
}
