//! Phase 2 for PostgreSQL: listing, committing and rolling back prepared branches.

use std::collections::BTreeSet;
use std::time::Duration;

use sqlx::postgres::PgDatabaseError;
use synod_proto::ids::{BranchId, UnixMillis};
use tokio::time::Instant;

use super::PostgresInner;
use super::dialect::DIALECT;
use super::role::{self, SHARE_A_ROLE};
use crate::resource::{FinishResult, InDoubtBranch, ResourceError};
use crate::stores::sql::{
    BranchName, BranchPhase, Replication as _, SqlConnection as _, has_commit_marker, select_marker_sql,
    timeout_error, with_timeout,
};

/// Timeout for one `COMMIT PREPARED` or `ROLLBACK PREPARED`, after which the call fails and is retried.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);

impl PostgresInner {
    async fn find(&self, branch: BranchId) -> Result<Option<String>, ResourceError> {
        let prepared = |stage: Option<&BranchPhase>| match stage {
            Some(BranchPhase::Prepared(known)) => Some(known.clone()),
            _ => None,
        };
        let known = prepared(self.branches.lock().get(&branch));
        if known.is_some() {
            return Ok(known);
        }
        // It may have been prepared by another process or before a restart.
        self.list().await?;
        Ok(prepared(self.branches.lock().get(&branch)))
    }

    /// Returns whether the server had the prepared transaction.
    async fn finish(&self, branch: BranchId, command: &str) -> Result<bool, ResourceError> {
        let Some(name) = self.find(branch).await? else {
            return Ok(false);
        };
        let mut connection = self.sql_store.connections.acquire_reserved().await?;
        let text = format!("{command} PREPARED '{name}'");
        let finishing = async {
            match connection.run_script(text.clone()).await {
                // Another role owns the branch: one that a deferred trigger has set during the prepare, or that of a
                // process with another configuration.
                Err(sqlx::Error::Database(error)) if error.code().is_some_and(|code| code == "42501") => {
                    let set_role = format!(
                        "SELECT set_config('role', owner, false) FROM pg_prepared_xacts \
                         WHERE gid = '{name}' AND pg_has_role(session_user, owner, 'MEMBER')"
                    );
                    connection.run_script(set_role).await?;
                    let finished = connection.run_script(text).await;
                    let shared_role = self.sql_store.options.role.as_deref();
                    let restore = format!("RESET ROLE; {}", role::set_sql(shared_role));
                    connection.run_script(restore).await.and(finished)
                }
                finished => finished,
            }
        };
        let began_at = Instant::now();
        let result = tokio::time::timeout(FINISH_TIMEOUT, finishing).await;
        let error = match result.unwrap_or_else(|_| Err(timeout_error("the server has not responded yet"))) {
            Ok(_) => {
                self.branches.lock().remove(&branch);
                // If a failover undoes a rollback, the branch is listed and rolled back again.
                if command == "COMMIT" {
                    self.standbys
                        .confirm_after(&mut connection, began_at.elapsed())
                        .await?;
                }
                connection.recycle();
                return Ok(true);
            }
            Err(error) => error,
        };
        let code = error.as_database_error();
        let code = code.and_then(|error| error.try_downcast_ref::<PgDatabaseError>());
        match code.map(PgDatabaseError::code) {
            Some("42704") => {
                connection.recycle();
                self.branches.lock().remove(&branch);
                Ok(false)
            }
            Some("42501") => Err(ResourceError::Invalid(format!(
                "only the role that prepared branch `{name}` can finish it; {SHARE_A_ROLE}"
            ))),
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

    pub(super) async fn commit(&self, branch: BranchId) -> Result<FinishResult, ResourceError> {
        if let Some(BranchPhase::Working | BranchPhase::Preparing) = self.branches.lock().get(&branch) {
            return Err(ResourceError::Busy { branch });
        }
        if self.finish(branch, "COMMIT").await? {
            return Ok(FinishResult::Applied);
        }
        let select = select_marker_sql(&DIALECT, branch);
        let markers = self
            .sql_store
            .find_commit(&select, |markers| !markers.rows.is_empty())
            .await?;
        Ok(match markers.rows.is_empty() {
            false => FinishResult::AlreadyApplied,
            true => {
                FinishResult::Unknown("no such branch is prepared, and it has no commit marker".to_owned())
            }
        })
    }

    pub(super) async fn abort(&self, branch: BranchId) -> Result<FinishResult, ResourceError> {
        if self.branches.abort_working(branch)? {
            return Ok(FinishResult::Applied);
        }
        if !self.finish(branch, "ROLLBACK").await? && has_commit_marker(&*self.sql_store, branch).await? {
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
        let is_prepared = |stage: &BranchPhase| matches!(stage, BranchPhase::Prepared(_));
        let mut unlisted: BTreeSet<BranchId> = {
            let branches = self.branches.lock();
            let known = branches.iter().filter(|(_, stage)| is_prepared(stage));
            known.map(|(branch, _)| *branch).collect()
        };
        let mut connection = self.sql_store.connections.acquire_reserved().await?;
        // A server in recovery may have prepared branches but does not list them.
        let text = "SELECT gid, (extract(epoch FROM prepared) * 1000)::bigint FROM pg_prepared_xacts \
                    WHERE database = current_database() UNION ALL SELECT '', 0 WHERE pg_is_in_recovery()"
            .to_owned();
        let result = with_timeout(connection.run(text, Vec::new())).await?;
        connection.recycle();
        let mut listed = Vec::new();
        let mut all_known = Vec::new();
        for row in &result.rows {
            let [name, prepared_at] = &row[..] else {
                continue;
            };
            let name = name.text();
            if prepared_at.integer() == 0 {
                let text = "the server has become a standby; connect to the primary".to_owned();
                return Err(ResourceError::Unavailable(text.into()));
            }
            let Some((context, _)) = name.match_indices('_').nth(2).and_then(|(at, _)| {
                BranchName::parse(identity.resource, cluster_id, &name[..at], &name[at + 1..])
            }) else {
                continue;
            };
            all_known.push((context.branch, name.to_owned()));
            listed.push(InDoubtBranch {
                context,
                prepared_at: Some(UnixMillis(prepared_at.integer())),
            });
        }
        let names = result
            .rows
            .iter()
            .filter_map(|row| Some(row.first()?.text().to_owned()));
        self.foreign.on_listed(&self.sql_store.name, names);
        listed.sort_by_key(|listed| listed.context.branch);
        let mut branches = self.branches.lock();
        for (branch, known) in all_known {
            unlisted.remove(&branch);
            branches.entry(branch).or_insert(BranchPhase::Prepared(known));
        }
        // These were finished by other processes.
        branches.retain(|branch, stage| !(is_prepared(stage) && unlisted.contains(branch)));
        Ok(listed)
    }
}
