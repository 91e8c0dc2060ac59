//! Phase 2 for PostgreSQL: listing, committing and rolling back prepared branches.

use std::collections::BTreeSet;
use std::time::Duration;

use sqlx::postgres::PgDatabaseError;
use synod_proto::ids::{BranchId, UnixMillis};

use super::{PgBranchPhase, PgPreparedBranch, PostgresInner};
use crate::resource::{FinishResult, InDoubtBranch, ResourceError};
use crate::stores::sql::{
    BranchName, SqlConnection as _, SqlValue, has_commit_marker, timeout_error, with_timeout,
};

/// Timeout for one `COMMIT PREPARED` or `ROLLBACK PREPARED`, after which the call fails and is retried.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);

/// Proof value of a branch that uses a commit marker. No transaction has this id.
pub(super) const PROOF_BY_MARKER: u64 = 0;

/// Extends a 32-bit transaction id, as listed by the server, to 64 bits. `near` is the full id of a
/// transaction that began at about the same time.
fn widen_xid(id: u64, near: u64) -> u64 {
    let low = |id: u64| u32::try_from(id & u64::from(u32::MAX)).expect("masked");
    near.wrapping_add_signed(low(id).wrapping_sub(low(near)).cast_signed().into())
}

enum PhaseTwoResult {
    Done,
    /// The server has no such prepared transaction. Holds the proof from its vote if this process knew the
    /// branch.
    NotFound(Option<u64>),
}

impl PostgresInner {
    async fn find(&self, branch: BranchId) -> Result<Option<PgPreparedBranch>, ResourceError> {
        let prepared = |stage: Option<&PgBranchPhase>| match stage {
            Some(PgBranchPhase::Prepared(known)) => Some(known.clone()),
            _ => None,
        };
        let known = prepared(self.branches().get(&branch));
        if known.is_some() {
            return Ok(known);
        }
        // It may have been prepared by another process or before a restart.
        self.list().await?;
        Ok(prepared(self.branches().get(&branch)))
    }

    async fn finish(&self, branch: BranchId, command: &str) -> Result<PhaseTwoResult, ResourceError> {
        let Some(PgPreparedBranch { name, proof, .. }) = self.find(branch).await? else {
            return Ok(PhaseTwoResult::NotFound(None));
        };
        let mut connection = self.sql_store.connections.acquire_reserved().await?;
        let text = format!("{command} PREPARED '{name}'");
        let result = tokio::time::timeout(FINISH_TIMEOUT, connection.run_script(text)).await;
        let error = match result.unwrap_or_else(|_| Err(timeout_error("the server has not responded yet"))) {
            Ok(_) => {
                connection.recycle();
                self.branches().remove(&branch);
                return Ok(PhaseTwoResult::Done);
            }
            Err(error) => error,
        };
        let code = error.as_database_error();
        let code = code.and_then(|error| error.try_downcast_ref::<PgDatabaseError>());
        match code.map(PgDatabaseError::code) {
            Some("42704") => {
                connection.recycle();
                self.branches().remove(&branch);
                Ok(PhaseTwoResult::NotFound(Some(proof)))
            }
            // Another process is finishing it.
            Some("55000") => {
                connection.recycle();
                Err(ResourceError::Busy { branch })
            }
            _ => {
                connection.discard(&error);
                Err(error.into())
            }
        }
    }

    pub(super) async fn commit(&self, branch: BranchId, proof: u64) -> Result<FinishResult, ResourceError> {
        if let Some(PgBranchPhase::Working | PgBranchPhase::Preparing) = self.branches().get(&branch) {
            return Err(ResourceError::Busy { branch });
        }
        if let PhaseTwoResult::Done = self.finish(branch, "COMMIT").await? {
            return Ok(FinishResult::Applied);
        }
        Ok(match self.missing_proof_reason(branch, proof).await? {
            None => FinishResult::AlreadyApplied,
            Some(reason) => FinishResult::Unknown(format!("no such branch is prepared, and {reason}")),
        })
    }

    /// Returns `None` if there is proof that the branch committed, and otherwise the reason there is none.
    async fn missing_proof_reason(
        &self,
        branch: BranchId,
        proof: u64,
    ) -> Result<Option<String>, ResourceError> {
        if proof == PROOF_BY_MARKER {
            let is_proven = has_commit_marker(&*self.sql_store, branch).await?;
            return Ok((!is_proven).then(|| "it has no commit marker".to_owned()));
        }
        let status = self.status_of(proof).await?;
        let reason = || format!("PostgreSQL reports status `{status}` for its transaction {proof}");
        Ok((status != "committed").then(reason))
    }

    /// Returns a transaction's status: *committed*, *aborted*, *in progress*, *unknown* if it is too old, or
    /// *still to come* if its id is in the future, as in a database restored from a backup.
    async fn status_of(&self, transaction: u64) -> Result<String, ResourceError> {
        let mut connection = self.sql_store.connections.acquire_reserved().await?;
        let text = format!(
            "SELECT CASE WHEN '{transaction}'::xid8 < pg_snapshot_xmax(pg_current_snapshot()) \
             THEN coalesce(pg_xact_status('{transaction}'::xid8), 'unknown') ELSE 'still to come' END"
        );
        let result = with_timeout(connection.run_script(text)).await?;
        connection.recycle();
        Ok(result.value().map_or("unknown", SqlValue::text).to_owned())
    }

    pub(super) async fn abort(&self, branch: BranchId) -> Result<FinishResult, ResourceError> {
        match self.branches().get_mut(&branch) {
            Some(PgBranchPhase::Preparing) => return Err(ResourceError::Busy { branch }),
            // The branch's work may continue for a while, but it can no longer be prepared.
            Some(stage @ (PgBranchPhase::Working | PgBranchPhase::Aborted)) => {
                *stage = PgBranchPhase::Aborted;
                return Ok(FinishResult::Applied);
            }
            Some(PgBranchPhase::Prepared(_)) | None => {}
        }
        if let PhaseTwoResult::NotFound(Some(proof)) = self.finish(branch, "ROLLBACK").await?
            && self.missing_proof_reason(branch, proof).await?.is_none()
        {
            return Ok(FinishResult::Unknown(
                "the branch was committed manually".to_owned(),
            ));
        }
        Ok(FinishResult::Applied)
    }

    /// Lists this database's prepared branches from all processes.
    pub(super) async fn list(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        let identity = self.sql_store.identity();
        let Some(cluster_id) = identity.cluster_id else {
            return Ok(Vec::new());
        };
        let is_foreign =
            |stage: &PgBranchPhase| matches!(stage, PgBranchPhase::Prepared(known) if !known.is_own);
        let mut unlisted: BTreeSet<BranchId> = {
            let branches = self.branches();
            let known = branches.iter().filter(|(_, stage)| is_foreign(stage));
            known.map(|(branch, _)| *branch).collect()
        };
        let mut connection = self.sql_store.connections.acquire_reserved().await?;
        // A server in recovery may have prepared branches but does not list them.
        let text = format!(
            "SELECT gid, (extract(epoch FROM prepared) * 1000)::bigint, transaction::text::bigint, \
             pg_snapshot_xmax(pg_current_snapshot())::text::bigint FROM pg_prepared_xacts \
             WHERE database = current_database() AND starts_with(gid, '{}') \
             UNION ALL SELECT '', 0, 0, 0 WHERE pg_is_in_recovery()",
            BranchName::prefix(identity.resource)
        );
        let result = with_timeout(connection.run_script(text)).await?;
        connection.recycle();
        let mut listed = Vec::new();
        let mut all_known = Vec::new();
        for row in &result.rows {
            let [name, prepared_at, id, next_id] = &row[..] else {
                continue;
            };
            let name = name.text();
            if name.is_empty() {
                let text = "the server has become a standby; connect to the primary".to_owned();
                return Err(ResourceError::Unavailable(text.into()));
            }
            let Some((context, by_marker)) = name.match_indices('_').nth(2).and_then(|(at, _)| {
                BranchName::parse(identity.resource, cluster_id, &name[..at], &name[at + 1..])
            }) else {
                continue;
            };
            let proof = match by_marker {
                1 => PROOF_BY_MARKER,
                _ => widen_xid(id.integer(), next_id.integer()),
            };
            let name = name.to_owned();
            let is_own = false;
            all_known.push((context.branch, PgPreparedBranch { name, proof, is_own }));
            listed.push(InDoubtBranch {
                context,
                prepared_at: Some(UnixMillis(prepared_at.integer())),
                proof,
            });
        }
        listed.sort_by_key(|listed| listed.context.branch);
        let mut branches = self.branches();
        for (branch, known) in all_known {
            unlisted.remove(&branch);
            branches.entry(branch).or_insert(PgBranchPhase::Prepared(known));
        }
        // These were finished by other processes.
        branches.retain(|branch, stage| !(is_foreign(stage) && unlisted.contains(branch)));
        Ok(listed)
    }
}

#[cfg(test)]
mod tests {
    use super::widen_xid;

    #[test]
    fn xid_is_widened_to_the_nearest_epoch() {
        const EPOCH: u64 = 1 << 32;
        for (id, near, whole) in [
            (725, 726, 725),
            (727, 726, 727),
            (u64::from(u32::MAX), 3 * EPOCH + 5, 3 * EPOCH - 1),
            (5, 3 * EPOCH - 1, 3 * EPOCH + 5),
        ] {
            assert_eq!(widen_xid(id, near), whole);
        }
    }
}
