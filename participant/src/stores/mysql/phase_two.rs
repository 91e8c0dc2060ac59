//! Phase 2: listing, committing and rolling back prepared branches.

use std::collections::VecDeque;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use sqlx::MySqlConnection;
use synod_proto::ids::BranchId;

use super::dialect::DIALECT;
use super::server::IS_READ_ONLY;
use super::termination::{is_open_sql, kill_sql};
use super::transaction_sql::AUTOCOMMIT;
use super::{MySqlInner, error_number, server, xid};
use crate::resource::{BranchContext, FinishResult, ResourceError};
use crate::stores::sql::{
    BranchName, BranchPhase, PooledConnection, QueryResult, SqlConnection as _, SqlValue, has_commit_marker,
    select_marker_sql, with_timeout,
};

/// Maximum number of prepared branches that a process remembers, which is the fastest way to finish them. The others
/// are found through `XA RECOVER`.
const MAX_REMEMBERED: usize = 64;

/// How long a branch on MariaDB is left alone after its connection has released its named locks.
///
/// A closing connection first offers its branch to others, then releases those locks, and only then hands the transaction over
/// in InnoDB. An outcome that arrives before that last step is [not applied](NOT_APPLIED). The step takes microseconds unless
/// the server's thread is descheduled, and an unprivileged login cannot observe it.
const DETACH_DELAY: Duration = Duration::from_millis(200);

pub(super) struct PreparedBranch {
    pub(super) branch: BranchId,
    pub(super) name: BranchName,
    /// The connection that prepared the branch, unless the branch has detached from it. While it is open, no other
    /// connection can finish the branch.
    pub(super) pinned: Option<PooledConnection<MySqlConnection>>,
}

/// A prepared branch as the server lists it.
pub(super) struct ListedBranch {
    pub(super) context: BranchContext,
    pub(super) name: BranchName,
    /// The id of the connection that prepared the branch.
    prepared_by: u64,
}

/// The result of finishing a branch without listing it first.
#[derive(PartialEq, Eq)]
enum DirectFinish {
    Applied,
    /// The branch must be looked up on the server.
    Inconclusive,
}

/// Returns the name of the advisory lock that a process holds while it checks that a connection still has a
/// prepared branch and then kills it. The connection's owner may finish the branch between those two steps. If
/// it then finds this lock taken, it closes the connection, so that the `KILL` cannot hit another branch.
fn kill_lock(id: u64) -> String {
    format!("'synod_kill_{id:x}'")
}

/// Error code for "Unknown XID": the branch is finished, or the connection that prepared it is still open.
pub(super) const UNKNOWN_XID: u16 = 1397;

/// Error code for a statement that a read-only server rejects.
const READ_ONLY: u16 = 1290;

/// Error code with which MySQL denies `XA RECOVER`. Its message speaks of a fatal error and inconsistent data.
const RECOVER_DENIED: u16 = 1401;

/// Error code with which a script ends at its check for a read-only server.
const TOO_MANY_ROWS: u16 = 1242;

/// MariaDB loses track of a branch that is finished while its connection closes, or after that was reset.
const NOT_APPLIED: &str = "the server does not list the branch, but still holds its changes and locks; if this \
                           persists, restart the server to recover the branch";

/// Lists the prepared branches of all databases on the server.
pub(super) async fn xa_recover(
    connection: &mut PooledConnection<MySqlConnection>,
) -> Result<QueryResult, ResourceError> {
    match with_timeout(connection.run_script("XA RECOVER".to_owned())).await {
        Err(error) if error_number(&error) == Some(RECOVER_DENIED) => {
            Err(server::missing_privilege("list prepared branches"))
        }
        listed => Ok(listed?),
    }
}

/// Returns whether a connection with a prepared branch still leads to a writable server. The pool's own check
/// reads a table, which such a connection cannot do.
async fn is_writable(connection: &mut PooledConnection<MySqlConnection>) -> bool {
    if !connection.is_check_due() {
        return true;
    }
    let read_only = with_timeout(connection.run_script(format!("SELECT {IS_READ_ONLY}"))).await;
    read_only.is_ok_and(|result| result.value() == Some(&SqlValue::Integer(0)))
}

impl MySqlInner {
    fn prepared(&self) -> MutexGuard<'_, VecDeque<PreparedBranch>> {
        self.prepared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn remember(&self, branch: PreparedBranch) {
        let mut prepared = self.prepared();
        prepared.push_back(branch);
        if prepared.len() > MAX_REMEMBERED {
            // This closes a pinned connection, after which any connection can finish the branch.
            prepared.pop_front();
        }
    }

    /// Finishes a branch that this process remembers.
    async fn finish_remembered(
        &self,
        branch: BranchId,
        command: &str,
    ) -> Result<DirectFinish, ResourceError> {
        let PreparedBranch { name, pinned, .. } = {
            let (mut branches, mut prepared) = (self.branches.lock(), self.prepared());
            let at = prepared.iter().position(|prepared| prepared.branch == branch);
            let Some(remembered) = at.and_then(|at| prepared.remove(at)) else {
                return Ok(DirectFinish::Inconclusive);
            };
            branches.insert(branch, BranchPhase::Finishing);
            remembered
        };
        let finished = match pinned {
            Some(connection) => self.finish_pinned(branch, name, connection, command).await,
            None if self.flavor.detaches_on_prepare() => self.finish_detached(&name, command).await,
            None => Ok(self.finish_with_proof(branch, &name, command).await),
        };
        self.branches.lock().remove(&branch);
        finished
    }

    async fn finish_pinned(
        &self,
        branch: BranchId,
        name: BranchName,
        mut connection: PooledConnection<MySqlConnection>,
        command: &str,
    ) -> Result<DirectFinish, ResourceError> {
        // After a switchover, only a new connection reaches the server on which the branch must be finished.
        if !connection.is_on_required_server() || !is_writable(&mut connection).await {
            return Ok(DirectFinish::Inconclusive);
        }
        let (xid, lock) = (xid(&name), kill_lock(connection.id));
        let id = connection.id;
        let text =
            format!("XA {command} {xid}; {AUTOCOMMIT}; SELECT IS_FREE_LOCK({lock}), @synod.id <=> {id}");
        match with_timeout(connection.run_script(text)).await {
            // The session has been reset since the prepare, so the server's OK proves nothing.
            Ok(result) if result.integers().nth(1) != Some(1) => Ok(DirectFinish::Inconclusive),
            Ok(is_reusable) => {
                if is_reusable.value() == Some(&SqlValue::Integer(1)) {
                    connection.recycle();
                }
                Ok(DirectFinish::Applied)
            }
            // Closes the connection, because the server may have been demoted.
            Err(error) if error_number(&error) == Some(READ_ONLY) => Err(error.into()),
            // The branch is still prepared, for example because a backup holds its lock.
            Err(error @ sqlx::Error::Database(_)) if error_number(&error) != Some(UNKNOWN_XID) => {
                let pinned = Some(connection);
                self.remember(PreparedBranch { branch, name, pinned });
                Err(error.into())
            }
            Err(error) => {
                connection.discard(&error);
                Ok(DirectFinish::Inconclusive)
            }
        }
    }

    async fn finish_detached(&self, name: &BranchName, command: &str) -> Result<DirectFinish, ResourceError> {
        let mut connection = self.sql_store.connections.acquire_reserved().await?;
        let finished = self.finish_on(&mut connection, name, command).await;
        match connection.finish(finished) {
            Ok(()) => Ok(DirectFinish::Applied),
            Err(error @ sqlx::Error::Database(_)) if error_number(&error) != Some(UNKNOWN_XID) => {
                Err(error.into())
            }
            Err(_) => Ok(DirectFinish::Inconclusive),
        }
    }

    /// Finishes a branch that an application has detached on MariaDB, whose OK on another connection proves nothing. Only
    /// the commit marker can confirm it.
    async fn finish_with_proof(&self, branch: BranchId, name: &BranchName, command: &str) -> DirectFinish {
        let (isolation, marker_count) = match command {
            "COMMIT" => ("READ COMMITTED", 1),
            _ => ("READ UNCOMMITTED", 0),
        };
        let script = format!(
            "XA {command} {}; SET TRANSACTION ISOLATION LEVEL {isolation}; {}",
            xid(name),
            self.sql_store.tables.sql(&select_marker_sql(&DIALECT, branch))
        );
        let Ok(mut connection) = self.sql_store.connections.acquire_reserved().await else {
            return DirectFinish::Inconclusive;
        };
        let markers = with_timeout(connection.run_script(script)).await;
        match connection.finish(markers) {
            Ok(markers) if markers.rows.len() == marker_count => DirectFinish::Applied,
            _ => DirectFinish::Inconclusive,
        }
    }

    /// Finishes a branch that is not pinned to this connection.
    async fn finish_on(
        &self,
        connection: &mut PooledConnection<MySqlConnection>,
        name: &BranchName,
        command: &str,
    ) -> Result<(), sqlx::Error> {
        let mut text = format!("XA {command} {}", xid(name));
        if self.flavor.finishes_while_read_only() {
            // A switchover waits only for what was written before the server became read-only, so an outcome must not
            // be acknowledged if that happened in between.
            let require_writable = format!("DO IF({IS_READ_ONLY}, (SELECT 1 UNION SELECT 2), 0)");
            text = format!("{require_writable}; {text}; {require_writable}");
        }
        match with_timeout(connection.run_script(text)).await {
            Err(error) if error_number(&error) == Some(TOO_MANY_ROWS) => {
                Err(std::io::Error::other(server::READ_ONLY_MESSAGE).into())
            }
            finished => finished.map(drop),
        }
    }

    /// Lists this database's prepared branches from all processes.
    pub(super) async fn list(&self) -> Result<Vec<ListedBranch>, ResourceError> {
        let mut connection = self.sql_store.connections.acquire_reserved().await?;
        let listed = self.list_on(&mut connection).await?;
        connection.recycle();
        Ok(listed)
    }

    async fn list_on(
        &self,
        connection: &mut PooledConnection<MySqlConnection>,
    ) -> Result<Vec<ListedBranch>, ResourceError> {
        // What a replica or a demoted primary lists must not be finished, and what it omits is not lost.
        let checked = connection.check().await;
        checked.inspect_err(|_| self.sql_store.connections.close_idle())?;
        let mut listed = self.list_unchecked(connection).await?;
        self.complete_legacy_commits(connection, &mut listed).await?;
        Ok(listed)
    }

    pub(super) async fn list_unchecked(
        &self,
        connection: &mut PooledConnection<MySqlConnection>,
    ) -> Result<Vec<ListedBranch>, ResourceError> {
        let identity = self.sql_store.identity();
        let Some(cluster_id) = identity.cluster_id else {
            return Ok(Vec::new());
        };
        let result = xa_recover(connection).await?;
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
                listed.push(ListedBranch {
                    context,
                    name,
                    prepared_by,
                });
            }
        }
        self.foreign.on_listed(&self.sql_store.name, names.into_iter());
        listed.sort_by_key(|listed| listed.context.branch);
        Ok(listed)
    }

    /// Finishes a branch prepared by another connection. Returns whether the server listed the branch.
    async fn finish_listed(&self, branch: BranchId, command: &str) -> Result<bool, ResourceError> {
        if !self.flavor.detaches_on_prepare() && !self.detach(branch).await? {
            return Ok(false);
        }
        // The listing also checks that the connection which finishes the branch leads to the primary.
        let mut connection = self.sql_store.connections.acquire_reserved().await?;
        let Some(ListedBranch { name, .. }) = self.find_listed(&mut connection, branch).await? else {
            connection.recycle();
            return Ok(false);
        };
        match self.finish_on(&mut connection, &name, command).await {
            Ok(()) => {
                connection.recycle();
                Ok(true)
            }
            // Another process is finishing the branch, or has just done so.
            Err(error) if error_number(&error) == Some(UNKNOWN_XID) => {
                connection.recycle();
                Err(ResourceError::Busy { branch })
            }
            Err(error) => {
                connection.discard(&error);
                Err(error.into())
            }
        }
    }

    /// Separates a branch on MariaDB from the connection that prepared it. Returns whether the server listed the branch, or
    /// [`ResourceError::Busy`] while that connection is still open.
    async fn detach(&self, branch: BranchId) -> Result<bool, ResourceError> {
        let mut connection = self.sql_store.connections.acquire_reserved().await?;
        let Some(ListedBranch { prepared_by, .. }) = self.find_listed(&mut connection, branch).await? else {
            connection.recycle();
            return Ok(false);
        };
        let is_open = with_timeout(connection.run_script(is_open_sql(prepared_by))).await?;
        if is_open.value() != Some(&SqlValue::Integer(0)) {
            self.kill_holder(&mut connection, branch, prepared_by).await?;
            connection.recycle();
            return Err(ResourceError::Busy { branch });
        }
        // The branches of a failed process wait concurrently, and there are few connections.
        connection.recycle();
        tokio::time::sleep(DETACH_DELAY).await;
        Ok(true)
    }

    async fn find_listed(
        &self,
        connection: &mut PooledConnection<MySqlConnection>,
        branch: BranchId,
    ) -> Result<Option<ListedBranch>, ResourceError> {
        let mut listed = self.list_on(connection).await?.into_iter();
        Ok(listed.find(|listed| listed.context.branch == branch))
    }

    /// Kills the connection that prepared a branch, because no other can finish the branch while that one is open.
    async fn kill_holder(
        &self,
        connection: &mut PooledConnection<MySqlConnection>,
        branch: BranchId,
        prepared_by: u64,
    ) -> Result<(), ResourceError> {
        let lock = kill_lock(prepared_by);
        // If another process holds the lock, continue without it: that process may hang.
        with_timeout(connection.run_script(format!("DO GET_LOCK({lock}, 0)"))).await?;
        // The connection's owner may have just finished the branch.
        if self.find_listed(connection, branch).await?.is_some() {
            let _is_gone = with_timeout(connection.run_script(kill_sql(prepared_by))).await;
        }
        with_timeout(connection.run_script(format!("DO RELEASE_LOCK({lock})"))).await?;
        Ok(())
    }

    pub(super) async fn commit(&self, branch: BranchId) -> Result<FinishResult, ResourceError> {
        if self.branches.lock().contains_key(&branch) {
            return Err(ResourceError::Busy { branch });
        }
        if self.finish_remembered(branch, "COMMIT").await? == DirectFinish::Applied {
            return Ok(FinishResult::Applied);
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
        let detail = match self.has_any_marker(branch).await? {
            true => NOT_APPLIED,
            false => "no such branch is prepared, and it has no commit marker",
        };
        Ok(FinishResult::Unknown(detail.to_owned()))
    }

    pub(super) async fn abort(&self, branch: BranchId) -> Result<FinishResult, ResourceError> {
        if self.branches.abort_working(branch)? {
            return Ok(FinishResult::Applied);
        }
        if self.finish_remembered(branch, "ROLLBACK").await? == DirectFinish::Applied {
            return Ok(FinishResult::Applied);
        }
        self.finish_listed(branch, "ROLLBACK").await?;
        // The server may also report success without rolling back. Only the end of the marker is proof.
        if !self.has_any_marker(branch).await? {
            return Ok(FinishResult::Applied);
        }
        if has_commit_marker(&*self.sql_store, branch).await? {
            return Ok(FinishResult::Unknown(
                "its commit marker shows that the branch was committed".to_owned(),
            ));
        }
        Err(ResourceError::Unavailable(NOT_APPLIED.into()))
    }

    /// Returns whether the branch has a commit marker, even an uncommitted one.
    async fn has_any_marker(&self, branch: BranchId) -> Result<bool, ResourceError> {
        let select = self.sql_store.tables.sql(&select_marker_sql(&DIALECT, branch));
        let script = format!("SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED; {select}");
        Ok(!self.sql_store.run_check(script).await?.rows.is_empty())
    }
}
