//! Completes the one-phase commits of earlier builds, which committed a transaction's only branch without the coordinator.
//!
//! With a binary log, MariaDB prepares such a commit internally, and leaves it prepared after a crash, even if it has
//! reported success. The replicated log has no record of it, so recovery would roll it back.

use sqlx::MySqlConnection;
use synod_proto::ids::Gtid;

use super::dialect::DIALECT;
use super::flavor::Flavor;
use super::phase_two::{ListedBranch, UNKNOWN_XID};
use super::{MySqlInner, error_number, xid};
use crate::resource::ResourceError;
use crate::stores::sql::{PooledConnection, SqlConnection as _, SqlValue, with_timeout};

const UNKNOWN_COLUMN: u16 = 1054;

impl MySqlInner {
    /// Commits those of the listed branches that have the uncommitted marker of a one-phase commit, and removes them from
    /// the list. A tombstone has the same key, but means that the transaction was resolved as aborted.
    pub(super) async fn complete_legacy_commits(
        &self,
        connection: &mut PooledConnection<MySqlConnection>,
        listed: &mut Vec<ListedBranch>,
    ) -> Result<(), ResourceError> {
        if self.flavor != Flavor::MariaDb || listed.is_empty() {
            return Ok(());
        }
        let keys = Vec::from_iter(listed.iter().map(|one| marker_key(one.context.branch.gtid)));
        let select = self.sql_store.tables.sql(&format!(
            "SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED; \
             SELECT gtid FROM synod_branch WHERE gtid IN ({}) AND NOT is_tombstone LIMIT {}",
            DIALECT.fill(&vec!["?"; keys.len()].join(", "), &keys),
            keys.len()
        ));
        let markers = match with_timeout(connection.run_script(select)).await {
            // Recovery accepts tables from before 0.1.0, which may predate one-phase commits.
            Err(error) if error_number(&error) == Some(UNKNOWN_COLUMN) => return Ok(()),
            found => found?,
        };
        for [key] in markers.into_arrays() {
            let is_marked = |one: &ListedBranch| marker_key(one.context.branch.gtid).bytes() == key.bytes();
            let Some(index) = listed.iter().position(is_marked) else {
                continue;
            };
            let xid = xid(&listed.remove(index).name);
            match with_timeout(connection.run_script(format!("XA COMMIT {xid}"))).await {
                Ok(_) => tracing::warn!(
                    %xid,
                    "completed an earlier build's commit that a crash of the server had left prepared; check the replicas"
                ),
                // Another process has just done so.
                Err(error) if error_number(&error) == Some(UNKNOWN_XID) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// Returns the gtid as a version 8 UUID, under which a one-phase commit stored its marker.
fn marker_key(gtid: Gtid) -> SqlValue {
    let mut bytes = gtid.to_bytes();
    bytes[6] = 0x80 | (bytes[6] & 0x0f);
    bytes[..].into()
}
