//! Resolves one-phase commits (T15).
//!
//! The commit inserts a marker, and a resolution inserts a tombstone under the same key. The primary key lets only one of
//! them commit, and makes the second wait for the first.

use sqlx::Connection;
use synod_participant_core::store::OnePhaseEvidence;
use synod_proto::ids::{Gtid, OnePhaseId};

use super::work::error_code;
use super::{SqlConnection, SqlStore, SystemDatabase as _, commit_marker, with_timeout, work_error};
use crate::resource::{OnePhaseOutcome, ResourceError};

impl<C: Connection + SqlConnection + Sync + 'static> SqlStore<C>
where
    C::Options: Sync,
{
    /// See [`ResourceManager::resolve_one_phase`](crate::resource::ResourceManager::resolve_one_phase).
    pub(in crate::stores) async fn resolve_one_phase(
        &self,
        id: OnePhaseId,
    ) -> Result<OnePhaseOutcome, ResourceError> {
        if id.resource() != self.resource() {
            return Err(ResourceError::Invalid(format!(
                "{id} belongs to another database than {}; resolve it in the one that ran it",
                self.resource()
            )));
        }
        // A copy has the same resource id, but may lack the marker.
        self.location().await?;
        // Not a reserved connection, because the insert may wait for a lock.
        let mut connection = with_timeout(self.connections.acquire()).await?;
        // A demoted primary may lack the marker too.
        let checked = connection.check().await;
        checked.inspect_err(|_| self.connections.close_idle())?;
        connection.access.require_writes()?;
        let found = with_timeout(connection.run_script(self.resolve_sql(id))).await;
        let found = connection.finish(found)?.into_arrays().next();
        let [is_tombstone, horizon] = found.ok_or(sqlx::Error::RowNotFound)?;
        let pruned_up_to = match horizon.bytes() {
            [] => None,
            bytes => Some(read_horizon(bytes)?),
        };
        let evidence = OnePhaseEvidence {
            is_tombstone: is_tombstone.integer() != 0,
            pruned_up_to,
        };
        Ok(evidence.outcome(id))
    }

    /// The transaction writes even if it finds the marker. That may be visible although no standby has it yet, if its
    /// connection was terminated while it waited for one.
    fn resolve_sql(&self, id: OnePhaseId) -> String {
        let dialect = self.dialect();
        let insert = format!(
            "INSERT INTO synod_branch (gtid, call_number, execution, is_tombstone) VALUES (?, ?, ?, TRUE) {} \
             resolution_count = synod_branch.resolution_count + 1",
            (dialect.on_conflict)("gtid, call_number, execution")
        );
        let select = "SELECT is_tombstone, coalesce((SELECT pruned_up_to FROM synod_branch_horizon), '') \
                      FROM synod_branch WHERE gtid = ? AND call_number = ? AND execution = ?";
        let key = commit_marker::values(id.marker());
        self.tables.sql(&format!(
            "{}; {}; {}; {}; COMMIT",
            dialect.begin,
            dialect.limit_lock_waits,
            dialect.fill(&insert, &key),
            dialect.fill(select, &key)
        ))
    }
}

fn read_horizon(bytes: &[u8]) -> Result<Gtid, ResourceError> {
    let gtid = bytes
        .try_into()
        .ok()
        .and_then(|bytes| Gtid::from_bytes(bytes).ok());
    gtid.ok_or_else(|| ResourceError::Invalid("`synod_branch_horizon` holds no valid gtid".to_owned()))
}

/// Explains the failure of a script that inserts the marker and commits.
pub(in crate::stores) fn commit_error(error: sqlx::Error) -> ResourceError {
    let table = error.as_database_error().and_then(|error| error.table());
    match (error_code(&error).as_deref(), table) {
        // A duplicate key. On PostgreSQL, it may also be that of a deferred constraint.
        (Some("23505"), Some("synod_branch")) | (Some("1062"), _) => ResourceError::RolledBack {
            cause: "it was resolved as aborted before its commit arrived".to_owned(),
        },
        _ => work_error(error),
    }
}
