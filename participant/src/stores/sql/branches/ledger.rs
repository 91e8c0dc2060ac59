//! The [ledger](crate::ledger) of an SQL database.

use synod_participant_core::loss::{MarkerTimes, ServerId};
use synod_proto::ids::{BranchId, Gtid, UnixMillis};

use super::commit_marker;
use crate::ledger::LedgerTables;
use crate::resource::ResourceError;
use crate::stores::sql::connection::{SqlValue, SqlxConnection};
use crate::stores::sql::database::{SqlStore, SystemDatabase as _};
use crate::stores::sql::messages::steps;

#[tonic::async_trait]
impl<C: SqlxConnection> LedgerTables for SqlStore<C> {
    fn server(&self) -> ServerId {
        self.server_check.last_server()
    }

    async fn entries(&self, names: &[&str]) -> Result<Vec<u64>, ResourceError> {
        let entry = |name: &&str| {
            let select = "coalesce((SELECT token FROM synod_fence WHERE name = ?), 0)";
            self.dialect().fill(select, &[name.as_bytes().into()])
        };
        let select = format!("SELECT {}", Vec::from_iter(names.iter().map(entry)).join(", "));
        Ok(self.change(&[select]).await?.integers().collect())
    }

    async fn set_entries(&self, entries: &[(&str, u64)]) -> Result<(), ResourceError> {
        let dialect = self.dialect();
        let on_conflict = (dialect.on_conflict)("name");
        let set = |(name, value): &(&str, u64)| {
            let set = format!(
                "INSERT INTO synod_fence (name, token) VALUES (?, {value}) {on_conflict} token = {value}"
            );
            dialect.fill(&set, &[SqlValue::from(name.as_bytes())])
        };
        self.change(&Vec::from_iter(entries.iter().map(set)))
            .await
            .map(drop)
    }

    async fn has_commit_marker(&self, branch: BranchId) -> Result<bool, ResourceError> {
        commit_marker::has_commit_marker(self, branch).await
    }

    async fn marker_times(&self, up_to: UnixMillis) -> Result<MarkerTimes, ResourceError> {
        commit_marker::marker_times(self, up_to).await
    }

    async fn with_open_steps(&self) -> Result<Vec<Gtid>, ResourceError> {
        let intents = steps::open_tries(self, None).await?;
        Ok(intents.iter().map(|intent| intent.id.branch.gtid).collect())
    }
}
