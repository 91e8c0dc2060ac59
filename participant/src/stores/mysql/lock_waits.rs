//! Lists the lock waits of a MySQL server from its performance schema, and cancels them. MariaDB has no such views.
//!
//! The views name InnoDB's transactions by their ids. Their thread ids are wrong for a prepared branch and for an inserted row.
//! An open branch is therefore found by the thread that took its table locks, and a prepared one by the lock on its commit marker.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use sqlx::MySqlConnection;
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid};

use super::MySqlInner;
use super::dialect::DIALECT;
use super::flavor::Flavor;
use crate::resource::ResourceError;
use crate::stores::sql::{
    BranchName, BranchTag, LockOwner, LockPoller, LockViews, PooledConnection, ServerWait, Slots,
    SqlConnection as _, SqlValue, gtid_hex, with_timeout,
};

/// The tables of the performance schema that the role must be able to read.
pub(super) const LOCK_VIEWS: [&str; 3] = ["data_lock_waits", "data_locks", "events_transactions_current"];

const WAITS: &str = "SELECT CAST(requesting_engine_transaction_id AS SIGNED), CAST(blocking_engine_transaction_id AS SIGNED), \
     requesting_engine_lock_id, blocking_engine_lock_id FROM performance_schema.data_lock_waits";

/// Returns 1 if the views are readable, and show the current transaction.
const CHECK_VIEWS: &str = "SELECT 1 FROM performance_schema.data_lock_waits, performance_schema.data_locks WHERE FALSE; \
     START TRANSACTION; SELECT COUNT(*) FROM performance_schema.events_transactions_current \
     WHERE thread_id = PS_CURRENT_THREAD_ID() AND state = 'ACTIVE'; COMMIT";

/// A transaction that has not written is shown with an id from here on, which the server reuses.
const FIRST_READ_ONLY_ID: u64 = 1 << 48;

/// By their transaction ids.
type LockOwners = BTreeMap<u64, LockOwner>;

/// The owners that the previous poll has identified. That reads all of the server's locks, and can take a second.
#[derive(Default)]
pub(super) struct KnownOwners(Mutex<LockOwners>);

impl KnownOwners {
    fn lock(&self) -> MutexGuard<'_, LockOwners> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl MySqlInner {
    /// Turns on deadlock detection if the server and the role's privileges allow it, and otherwise warns.
    pub(super) async fn check_lock_views(&self) -> Result<(), ResourceError> {
        if self.flavor == Flavor::MariaDb {
            return Ok(());
        }
        let problem = match self.sql_store.run_check(CHECK_VIEWS.to_owned()).await {
            Ok(result) if result.value() == Some(&SqlValue::Integer(1)) => {
                self.lock_poller.enable();
                return Ok(());
            }
            Ok(_) => "the performance schema does not record transactions".to_owned(),
            Err(sqlx::Error::Database(error)) => error.to_string(),
            Err(error) => return Err(error.into()),
        };
        tracing::warn!(
            database = self.sql_store.name,
            problem,
            "deadlocks on this database's locks will last until the lock timeout; to detect them, keep the performance \
             schema's default instrumentation on, grant SELECT on its tables {}, and restart",
            LOCK_VIEWS.join(", ")
        );
        Ok(())
    }

    /// Identifies the transactions with these ids, as far as possible.
    async fn identify(
        &self,
        connection: &mut PooledConnection<MySqlConnection>,
        ids: &BTreeSet<u64>,
    ) -> Result<LockOwners, ResourceError> {
        let mut owners = std::mem::take(&mut *self.lock_owners.lock());
        owners.retain(|id, _| ids.contains(id) && *id < FIRST_READ_ONLY_ID);
        if let Some(unknown) = unknown_ids(ids, &owners) {
            owners.extend(open_transactions(connection, &unknown).await?);
        }
        if let Some(unknown) = unknown_ids(ids, &owners) {
            owners.extend(self.prepared_transactions(connection, &unknown).await?);
        }
        self.lock_owners.lock().clone_from(&owners);
        Ok(owners)
    }

    async fn prepared_transactions(
        &self,
        connection: &mut PooledConnection<MySqlConnection>,
        ids: &str,
    ) -> Result<LockOwners, ResourceError> {
        let listed = self.list_unchecked(connection).await?;
        let prepared = BTreeSet::from_iter(listed.iter().map(|listed| listed.context.branch));
        if prepared.is_empty() {
            return Ok(LockOwners::new());
        }
        // The lock on an inserted row is listed only once another transaction has asked for it.
        let gtids = Vec::from_iter(
            prepared
                .iter()
                .map(|branch| format!("x'{}'", gtid_hex(branch.gtid))),
        );
        let request_markers = self.sql_store.tables.sql(&format!(
            "SELECT COUNT(*) INTO @synod.unused FROM synod_branch WHERE gtid IN ({}) FOR SHARE SKIP LOCKED",
            gtids.join(", ")
        ));
        let script = format!(
            "{}; {request_markers}; COMMIT; SELECT CAST(engine_transaction_id AS SIGNED), coalesce(lock_data, '') \
             FROM performance_schema.data_locks WHERE engine_transaction_id IN ({ids}) \
             AND object_name = 'synod_branch' AND lock_mode = 'X,REC_NOT_GAP' AND lock_status = 'GRANTED'",
            DIALECT.begin
        );
        let markers = connection.run_script(script).await?.into_arrays();
        let owners = markers.filter_map(|[id, key]| {
            // Pruning locks the markers of finished branches.
            let branch = marker_branch(key.text()).filter(|branch| prepared.contains(branch))?;
            Some((id.integer(), LockOwner::of_branch(branch, true)))
        });
        Ok(owners.collect())
    }
}

impl LockViews for MySqlInner {
    fn poller(&self) -> &LockPoller {
        &self.lock_poller
    }

    fn slots(&self) -> &Arc<Slots> {
        &self.sql_store.connections.working
    }

    async fn list_waits(&self) -> Result<Vec<ServerWait>, ResourceError> {
        let mut connection = self.sql_store.connections.acquire_reserved().await?;
        let rows = with_timeout(connection.run_script(WAITS.to_owned())).await?.rows;
        let ids = rows
            .iter()
            .flat_map(|row| [row[0].integer(), row[1].integer()])
            .collect();
        let owners = with_timeout(self.identify(&mut connection, &ids)).await?;

        let requested_locks = BTreeSet::from_iter(rows.iter().map(|row| row[2].text()));
        let unknown = || LockOwner::Other("an unknown transaction".to_owned());
        let owner = |id: u64| owners.get(&id).cloned().unwrap_or_else(unknown);
        let mut waits = Vec::new();
        for row in &rows {
            let (waiter_id, blocker_id) = (row[0].integer(), row[1].integer());
            let is_holder = !requested_locks.contains(row[3].text());
            let mut wait = ServerWait {
                waiter_id,
                blocker_id,
                waiter: owner(waiter_id),
                blocker: is_holder.then(|| owner(blocker_id)),
            };
            if let LockOwner::Branch { gtid: own, .. } = wait.waiter
                && let Some(LockOwner::Branch { gtid, tag, .. }) = &mut wait.blocker
                && *gtid == own
            {
                // The next poll must notice if this sibling has been prepared.
                self.lock_owners.lock().remove(&blocker_id);
                if !with_timeout(is_requested_by_work(&mut connection, waiter_id)).await? {
                    // Without a tag, the blocker is no evidence of a sibling, and the deadlock is retryable.
                    *tag = None;
                }
            }
            waits.push(wait);
        }
        connection.recycle();
        Ok(waits)
    }

    /// An application's connection holds this named lock only during the branch, so a late statement finds no connection.
    async fn cancel_statement(&self, branch: BranchId, connection: Option<u64>) -> Result<(), sqlx::Error> {
        let id = connection.unwrap_or(BranchTag::of(branch).0);
        let kill = format!("KILL QUERY IS_USED_LOCK('synod.connection.{id}')");
        self.sql_store.run_check(kill).await.map(drop)
    }
}

/// Returns the ids without an owner as an SQL list, if there are any.
fn unknown_ids(ids: &BTreeSet<u64>, owners: &LockOwners) -> Option<String> {
    let unknown = ids.iter().filter(|id| !owners.contains_key(id));
    Some(Vec::from_iter(unknown.map(u64::to_string)).join(", ")).filter(|list| !list.is_empty())
}

async fn open_transactions(
    connection: &mut PooledConnection<MySqlConnection>,
    ids: &str,
) -> Result<LockOwners, sqlx::Error> {
    // The locks are read first. If their thread has begun another transaction since, that has a higher event id.
    let select = format!(
        "SELECT CAST(engine_transaction_id AS SIGNED), coalesce(xid_gtrid, ''), coalesce(xid_bqual, '') \
         FROM performance_schema.data_locks AS held STRAIGHT_JOIN performance_schema.events_transactions_current AS tx \
         ON tx.thread_id = held.thread_id WHERE engine_transaction_id IN ({ids}) AND lock_type = 'TABLE' \
         AND state = 'ACTIVE' AND NOT xa_state <=> 'PREPARED' AND held.event_id >= tx.event_id"
    );
    let rows = connection.run_script(select).await?.into_arrays();
    let owners = rows.map(|[id, global, branch]| {
        let owner = match BranchName::parse_id(global.text(), branch.text()) {
            Some(branch) => LockOwner::of_branch(branch, false),
            None => LockOwner::Other("a local transaction".to_owned()),
        };
        (id.integer(), owner)
    });
    Ok(owners.collect())
}

/// Returns whether a transaction is waiting for a lock that its work needs, rather than its commit marker.
///
/// Once a marker's lock is listed, a page split can copy it to the gap before the marker, unless its branch runs at
/// `READ COMMITTED`. The next marker of the same transaction may fall into that gap, whereas those of a retry do not. See
/// `tests/findings/mysql-skip-locked-lets-a-prepared-insert-block-other-inserts.sh`.
async fn is_requested_by_work(
    connection: &mut PooledConnection<MySqlConnection>,
    waiter_id: u64,
) -> Result<bool, sqlx::Error> {
    let select = format!(
        "SELECT 1 FROM performance_schema.data_locks WHERE engine_transaction_id = {waiter_id} \
         AND lock_status = 'WAITING' AND object_name <> 'synod_branch'"
    );
    Ok(!connection.run_script(select).await?.rows.is_empty())
}

/// Parses the key of a commit marker as the server prints it: `0xGTID, CALL, EXECUTION`.
fn marker_branch(key: &str) -> Option<BranchId> {
    let mut columns = key.strip_prefix("0x")?.split(", ");
    let gtid: Gtid = columns.next()?.parse().ok()?;
    let mut number = || columns.next()?.parse().ok().map(i64::cast_unsigned);
    Some(gtid.branch(CallId(number()?), ExecutionId(number()?)))
}
