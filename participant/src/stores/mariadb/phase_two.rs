//! Phase 2 for MariaDB: listing, committing and rolling back prepared branches.

use sqlx::MySqlConnection;
use sqlx::mysql::MySqlDatabaseError;
use synod_proto::ids::BranchId;

use super::termination::kill_sql;
use super::{AUTOCOMMIT, MariaDbInner, PinnedBranch, XaBranchPhase, xid};
use crate::resource::{BranchContext, FinishResult, ResourceError};
use crate::stores::sql::{
    BranchName, PooledConnection, QueryResult, SqlConnection as _, SqlValue, has_commit_marker, with_timeout,
};

pub(super) fn error_number(error: &sqlx::Error) -> Option<u16> {
    let error = error.as_database_error()?;
    Some(error.try_downcast_ref::<MySqlDatabaseError>()?.number())
}

/// Returns the name of the advisory lock that a process holds while it checks that a connection still has a
/// prepared branch and then kills it. The connection's owner may finish the branch between those two steps. If
/// it then finds this lock taken, it closes the connection, so that the `KILL` cannot hit another branch.
fn kill_lock(id: u64) -> String {
    format!("'synod_kill_{id:x}'")
}

/// Error code for "Unknown XID": the branch is finished, or the connection that prepared it is still open.
const UNKNOWN_XID: u16 = 1397;

/// Error code for a statement that a read-only server rejects.
const READ_ONLY: u16 = 1290;

/// Returns whether a connection with a prepared branch still leads to a writable server. The pool's own check
/// reads a table, which such a connection cannot do.
async fn is_writable(connection: &mut PooledConnection<MySqlConnection>) -> bool {
    if !connection.is_check_due() {
        return true;
    }
    let read_only = with_timeout(connection.run_script("SELECT @@GLOBAL.read_only".to_owned())).await;
    read_only.is_ok_and(|result| result.value() == Some(&SqlValue::Integer(0)))
}

/// Replication state from `SHOW GLOBAL STATUS`.
#[derive(Debug, Default)]
pub(super) struct ServerStatus {
    /// Number of threads replicating from a primary.
    replication_threads: u64,
    /// Number of connected replicas.
    pub(super) connected_replicas: u64,
    /// Size of the server's Galera cluster.
    pub(super) galera_cluster_size: u64,
}

impl ServerStatus {
    pub(super) const QUERY: &str = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Slaves_running', 'Slaves_connected', 'wsrep_cluster_size')";

    /// Parses the result of [`QUERY`](Self::QUERY), ignoring rows from other queries.
    pub(super) fn parse(result: &QueryResult) -> Self {
        let mut status = Self::default();
        for row in &result.rows {
            let [name, value] = &row[..] else { continue };
            let value = value.text().parse().unwrap_or_default();
            match &*name.text().to_ascii_lowercase() {
                "slaves_running" => status.replication_threads = value,
                "slaves_connected" => status.connected_replicas = value,
                "wsrep_cluster_size" => status.galera_cluster_size = value,
                _ => {}
            }
        }
        status
    }

    /// Returns whether the server is a replica. A replica lists its primary's branches, but finishing one
    /// there would break replication.
    pub(super) fn is_replica(&self) -> bool {
        self.replication_threads > 0
    }
}

impl MariaDbInner {
    /// Takes the branch and the connection that prepared it, if this process still holds that connection.
    fn unpin(&self, branch: BranchId) -> Option<PinnedBranch> {
        let mut pinned = self.pinned();
        let at = pinned.iter().position(|pinned| pinned.branch == branch)?;
        pinned.remove(at)
    }

    /// Finishes a branch on the connection that prepared it. Returns `None` if another connection must be
    /// used.
    async fn finish_pinned(&self, branch: BranchId, command: &str) -> Option<Result<(), ResourceError>> {
        let mut pinned = {
            let mut branches = self.branches();
            let pinned = self.unpin(branch)?;
            branches.insert(branch, XaBranchPhase::Finishing);
            pinned
        };
        // After a switchover, only a new connection reaches the server on which the branch must be finished.
        if !is_writable(&mut pinned.connection).await {
            self.branches().remove(&branch);
            return None;
        }
        let (xid, lock) = (xid(&pinned.name), kill_lock(pinned.connection.id));
        let text = format!("XA {command} {xid}; {AUTOCOMMIT}; SELECT IS_FREE_LOCK({lock})");
        let finished = with_timeout(pinned.connection.run_script(text)).await;
        self.branches().remove(&branch);
        Some(match finished {
            Ok(is_free) => {
                if is_free.value() == Some(&SqlValue::Integer(1)) {
                    pinned.connection.recycle();
                }
                Ok(())
            }
            // Closes the connection, because the server may have been demoted.
            Err(error) if error_number(&error) == Some(READ_ONLY) => Err(error.into()),
            // The branch is still prepared, for example because a backup holds its lock.
            Err(error @ sqlx::Error::Database(_)) if error_number(&error) != Some(UNKNOWN_XID) => {
                self.pin(pinned);
                Err(error.into())
            }
            Err(error) => {
                pinned.connection.discard(&error);
                return None;
            }
        })
    }

    /// Lists this database's prepared branches from all processes, each with its name and the id of the
    /// connection that prepared it.
    pub(super) async fn list(&self) -> Result<Vec<(BranchContext, BranchName, u64)>, ResourceError> {
        let mut connection = self.sql_store.connections.acquire_reserved().await?;
        let listed = self.list_on(&mut connection).await?;
        connection.recycle();
        Ok(listed)
    }

    async fn list_on(
        &self,
        connection: &mut PooledConnection<MySqlConnection>,
    ) -> Result<Vec<(BranchContext, BranchName, u64)>, ResourceError> {
        let identity = self.sql_store.identity();
        let Some(cluster_id) = identity.cluster_id else {
            return Ok(Vec::new());
        };
        let text = format!("{}; XA RECOVER", ServerStatus::QUERY);
        let result = with_timeout(connection.run_script(text)).await?;
        let status = ServerStatus::parse(&result);
        if status.is_replica() {
            let text = "the server has become a replica; connect to the primary".to_owned();
            return Err(ResourceError::Unavailable(text.into()));
        }
        let (mut listed, mut names) = (Vec::new(), Vec::new());
        for row in &result.rows {
            let [_, global_length, _, data] = &row[..] else {
                continue;
            };
            let data = match data {
                SqlValue::Bytes(data) => String::from_utf8_lossy(data).into_owned(),
                data => data.text().to_owned(),
            };
            names.push(data.clone());
            let at = usize::try_from(global_length.integer()).unwrap_or(usize::MAX);
            let Some((global, branch)) = data.split_at_checked(at) else {
                continue;
            };
            if let Some((context, prepared_by)) =
                BranchName::parse(identity.resource, cluster_id, global, branch)
            {
                let name = BranchName {
                    global: global.to_owned(),
                    branch: branch.to_owned(),
                };
                listed.push((context, name, prepared_by));
            }
        }
        self.foreign.on_listed(&self.name, names.into_iter());
        listed.sort_by_key(|(context, _, _)| context.branch);
        Ok(listed)
    }

    /// Finishes a branch prepared by another connection. Returns whether the server listed the branch.
    async fn finish_listed(&self, branch: BranchId, command: &str) -> Result<bool, ResourceError> {
        let mut connection = self.sql_store.connections.acquire_reserved().await?;
        let find = async |connection: &mut PooledConnection<MySqlConnection>| {
            let mut listed = self.list_on(connection).await?.into_iter();
            Ok::<_, ResourceError>(listed.find(|(context, _, _)| context.branch == branch))
        };
        let Some((_, name, prepared_by)) = find(&mut connection).await? else {
            connection.recycle();
            return Ok(false);
        };
        let finished = with_timeout(connection.run_script(format!("XA {command} {}", xid(&name)))).await;
        match finished {
            Ok(_) => {
                connection.recycle();
                Ok(true)
            }
            Err(error) if error_number(&error) == Some(UNKNOWN_XID) => {
                // While the connection that prepared the branch is open, no other connection can finish it,
                // so kill that connection. Check first that another process has not just finished the branch.
                let lock = kill_lock(prepared_by);
                // If another process holds the lock, continue without it: that process may hang.
                with_timeout(connection.run_script(format!("DO GET_LOCK({lock}, 0)"))).await?;
                if find(&mut connection).await?.is_some() {
                    let _is_gone = with_timeout(connection.run_script(kill_sql(prepared_by))).await;
                }
                with_timeout(connection.run_script(format!("DO RELEASE_LOCK({lock})"))).await?;
                connection.recycle();
                Err(ResourceError::Busy { branch })
            }
            Err(error) => {
                connection.discard(&error);
                Err(error.into())
            }
        }
    }

    pub(super) async fn commit(&self, branch: BranchId) -> Result<FinishResult, ResourceError> {
        if self.branches().contains_key(&branch) {
            return Err(ResourceError::Busy { branch });
        }
        if let Some(finished) = self.finish_pinned(branch, "COMMIT").await {
            return finished.map(|()| FinishResult::Applied);
        }
        if has_commit_marker(&*self.sql_store, branch).await? {
            return Ok(FinishResult::AlreadyApplied);
        }
        let was_listed = self.finish_listed(branch, "COMMIT").await?;
        // On another connection, the server may report success without committing. Only the commit marker is
        // proof.
        if has_commit_marker(&*self.sql_store, branch).await? {
            return Ok(if was_listed {
                FinishResult::Applied
            } else {
                FinishResult::AlreadyApplied
            });
        }
        let detail = match was_listed {
            true => {
                "the server reported a successful commit but did not apply it, because the branch's \
                 connection was reset; restart the server to recover the branch"
            }
            false => "no such branch is prepared, and it has no commit marker",
        };
        Ok(FinishResult::Unknown(detail.to_owned()))
    }

    pub(super) async fn abort(&self, branch: BranchId) -> Result<FinishResult, ResourceError> {
        match self.branches().get_mut(&branch) {
            Some(XaBranchPhase::Preparing | XaBranchPhase::Finishing) => {
                return Err(ResourceError::Busy { branch });
            }
            // The branch's work may continue for a while, but it can no longer be prepared.
            Some(stage) => {
                *stage = XaBranchPhase::Aborted;
                return Ok(FinishResult::Applied);
            }
            None => {}
        }
        if let Some(finished) = self.finish_pinned(branch, "ROLLBACK").await {
            return finished.map(|()| FinishResult::Applied);
        }
        if !self.finish_listed(branch, "ROLLBACK").await?
            && has_commit_marker(&*self.sql_store, branch).await?
        {
            return Ok(FinishResult::Unknown(
                "its commit marker shows that the branch was committed".to_owned(),
            ));
        }
        Ok(FinishResult::Applied)
    }
}
