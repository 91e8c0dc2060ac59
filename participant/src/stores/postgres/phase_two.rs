//! Outcomes in PostgreSQL: lists the prepared branches, and commits them or rolls them back.

use std::collections::BTreeSet;
use std::time::Duration;

use sqlx::postgres::PgDatabaseError;
use synod_proto::ids::{BranchId, UnixMillis};

use super::{Inner, Known, Stage};
use crate::resource::{Effect, InDoubtBranch, ResourceError};
use crate::stores::sql::{BranchName, SqlConnection as _, Value, in_time, is_proven, late};

/// How long the server may take to apply one outcome before the call fails and is repeated.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);

/// Stands for the proof of a branch that is proven by a row. No transaction has this id.
pub(super) const BY_ROW: u64 = 0;

/// The whole id of a transaction of which the server lists only the lower 32 bits. `near` is the id of one that began at about the same time.
fn whole_id(id: u64, near: u64) -> u64 {
    let low = |id: u64| u32::try_from(id & u64::from(u32::MAX)).expect("masked");
    near.wrapping_add_signed(low(id).wrapping_sub(low(near)).cast_signed().into())
}

enum Finished {
    Done,
    /// The server has no such prepared transaction. If this process knew of one, this is the proof from its vote.
    NotThere(Option<u64>),
}

impl Inner {
    async fn find(&self, branch: BranchId) -> Result<Option<Known>, ResourceError> {
        let prepared = |stage: Option<&Stage>| match stage {
            Some(Stage::Prepared(known)) => Some(known.clone()),
            _ => None,
        };
        let known = prepared(self.branches().get(&branch));
        if known.is_some() {
            return Ok(known);
        }
        // Another process has prepared it, or an earlier one.
        self.list().await?;
        Ok(prepared(self.branches().get(&branch)))
    }

    async fn finish(&self, branch: BranchId, verb: &str) -> Result<Finished, ResourceError> {
        let Some(Known { name, proof, .. }) = self.find(branch).await? else {
            return Ok(Finished::NotThere(None));
        };
        let mut connection = self.ours.connections.take_to_finish().await?;
        let text = format!("{verb} PREPARED '{name}'");
        let answer = tokio::time::timeout(FINISH_TIMEOUT, connection.run_text(text)).await;
        let error = match answer.unwrap_or_else(|_| Err(late("the server has not answered yet"))) {
            Ok(_) => {
                connection.give_back();
                self.branches().remove(&branch);
                return Ok(Finished::Done);
            }
            Err(error) => error,
        };
        let code = error.as_database_error();
        let code = code.and_then(|error| error.try_downcast_ref::<PgDatabaseError>());
        match code.map(PgDatabaseError::code) {
            Some("42704") => {
                connection.give_back();
                self.branches().remove(&branch);
                Ok(Finished::NotThere(Some(proof)))
            }
            // Another process is about to finish it.
            Some("55000") => {
                connection.give_back();
                Err(ResourceError::Busy { branch })
            }
            _ => {
                connection.note_broken(&error);
                Err(error.into())
            }
        }
    }

    pub(super) async fn commit(&self, branch: BranchId, proof: u64) -> Result<Effect, ResourceError> {
        if let Some(Stage::Working | Stage::Preparing) = self.branches().get(&branch) {
            return Err(ResourceError::Busy { branch });
        }
        if let Finished::Done = self.finish(branch, "COMMIT").await? {
            return Ok(Effect::Applied);
        }
        Ok(match self.why_not_committed(branch, proof).await? {
            None => Effect::AlreadyApplied,
            Some(why) => Effect::Unknown(format!("no such branch is prepared, and {why}")),
        })
    }

    /// `None` if the branch is proven to have committed, else what the server says.
    async fn why_not_committed(&self, branch: BranchId, proof: u64) -> Result<Option<String>, ResourceError> {
        if proof == BY_ROW {
            let is_proven = is_proven(&*self.ours, branch).await?;
            return Ok((!is_proven).then(|| "its row of proof is not there".to_owned()));
        }
        let status = self.status_of(proof).await?;
        let why = || format!("PostgreSQL says `{status}` of its transaction {proof}");
        Ok((status != "committed").then(why))
    }

    /// What the server says of a transaction: *committed*, *aborted*, *in progress*, *unknown* where it is too old, or *still to come* in a
    /// database that was restored from a copy.
    async fn status_of(&self, transaction: u64) -> Result<String, ResourceError> {
        let mut connection = self.ours.connections.take_to_finish().await?;
        let text = format!(
            "SELECT CASE WHEN '{transaction}'::xid8 < pg_snapshot_xmax(pg_current_snapshot()) \
             THEN coalesce(pg_xact_status('{transaction}'::xid8), 'unknown') ELSE 'still to come' END"
        );
        let answer = in_time(connection.run_text(text)).await?;
        connection.give_back();
        Ok(answer.value().map_or("unknown", Value::text).to_owned())
    }

    pub(super) async fn abort(&self, branch: BranchId) -> Result<Effect, ResourceError> {
        match self.branches().get_mut(&branch) {
            Some(Stage::Preparing) => return Err(ResourceError::Busy { branch }),
            // The branch's work may go on for a while, but the branch can no longer be prepared.
            Some(stage @ (Stage::Working | Stage::Aborted)) => {
                *stage = Stage::Aborted;
                return Ok(Effect::Applied);
            }
            Some(Stage::Prepared(_)) | None => {}
        }
        if let Finished::NotThere(Some(proof)) = self.finish(branch, "ROLLBACK").await?
            && self.why_not_committed(branch, proof).await?.is_none()
        {
            return Ok(Effect::Unknown(
                "somebody has committed the branch by hand".to_owned(),
            ));
        }
        Ok(Effect::Applied)
    }

    /// The prepared branches of this database, whoever prepared them.
    pub(super) async fn list(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        let identity = self.ours.identity();
        let Some(lineage) = identity.lineage else {
            return Ok(Vec::new());
        };
        let is_others = |stage: &Stage| matches!(stage, Stage::Prepared(known) if !known.is_own);
        let mut gone: BTreeSet<BranchId> = {
            let branches = self.branches();
            let known = branches.iter().filter(|(_, stage)| is_others(stage));
            known.map(|(branch, _)| *branch).collect()
        };
        let mut connection = self.ours.connections.take_to_finish().await?;
        // A server in recovery may have prepared branches, but lists none.
        let text = format!(
            "SELECT gid, (extract(epoch FROM prepared) * 1000)::bigint, transaction::text::bigint, \
             pg_snapshot_xmax(pg_current_snapshot())::text::bigint FROM pg_prepared_xacts \
             WHERE database = current_database() AND starts_with(gid, '{}') \
             UNION ALL SELECT '', 0, 0, 0 WHERE pg_is_in_recovery()",
            BranchName::prefix(identity.resource)
        );
        let answer = in_time(connection.run_text(text)).await?;
        connection.give_back();
        let mut listed = Vec::new();
        let mut all_known = Vec::new();
        for row in &answer.rows {
            let [name, prepared_at, id, next_id] = &row[..] else {
                continue;
            };
            let name = name.text();
            if name.is_empty() {
                let text = "the server is a standby now: connect to the primary".to_owned();
                return Err(ResourceError::Unavailable(text.into()));
            }
            let Some((context, by_row)) = name.match_indices('_').nth(2).and_then(|(at, _)| {
                BranchName::read(identity.resource, lineage, &name[..at], &name[at + 1..])
            }) else {
                continue;
            };
            let proof = match by_row {
                1 => BY_ROW,
                _ => whole_id(id.integer(), next_id.integer()),
            };
            let name = name.to_owned();
            let is_own = false;
            all_known.push((context.branch, Known { name, proof, is_own }));
            listed.push(InDoubtBranch {
                context,
                prepared_at: Some(UnixMillis(prepared_at.integer())),
                proof,
            });
        }
        listed.sort_by_key(|listed| listed.context.branch);
        let mut branches = self.branches();
        for (branch, known) in all_known {
            gone.remove(&branch);
            branches.entry(branch).or_insert(Stage::Prepared(known));
        }
        // Other processes have finished these.
        branches.retain(|branch, stage| !(is_others(stage) && gone.contains(branch)));
        Ok(listed)
    }
}

#[cfg(test)]
mod tests {
    use super::whole_id;

    #[test]
    fn the_upper_half_of_an_id_is_that_of_its_neighbours() {
        const EPOCH: u64 = 1 << 32;
        for (id, near, whole) in [
            (725, 726, 725),
            (727, 726, 727),
            (u64::from(u32::MAX), 3 * EPOCH + 5, 3 * EPOCH - 1),
            (5, 3 * EPOCH - 1, 3 * EPOCH + 5),
        ] {
            assert_eq!(whole_id(id, near), whole);
        }
    }
}
