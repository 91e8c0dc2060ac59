//! Describes a branch's blocker for operators, where the [performance schema](super::lock_waits) names none: on MariaDB, and
//! for a local session. It uses a list that the server caches, and that is therefore too old for the deadlock detector. The list
//! needs the `PROCESS` privilege, and on MySQL also `SELECT` on `performance_schema.data_lock_waits`.
//!
//! That list names connections, not XA transactions. A branch therefore holds a named lock, for which the server returns
//! the connection. Named locks cannot be listed, so a blocker is recognized only if it is a candidate: a slow branch of
//! this process, or a prepared one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use synod_proto::history::Blocker;
use synod_proto::ids::BranchId;
use tokio::time::Instant;

use super::MySqlInner;
use super::flavor::Flavor;
use super::process_list::client_of;
use crate::spawn_on_drop::spawn_on_drop;
use crate::stores::sql::{self, gtid_hex, local_session};

#[derive(Default)]
pub(super) struct BlockerCache {
    /// The branches whose blocker was asked for, and when.
    slow_branches: Mutex<BTreeMap<BranchId, Instant>>,
    /// The latest list, and when it expires.
    waits: tokio::sync::Mutex<Option<(Instant, Arc<ConnectionWaits>)>>,
}

/// Maps the id of each waiting connection to that of one blocker.
type ConnectionWaits = BTreeMap<u64, u64>;

/// A slow branch is asked about several times in this period.
const CANDIDATE_TTL: Duration = Duration::from_secs(2);

/// The oldest candidates are the likeliest blockers.
const MAX_CANDIDATES: usize = 64;

/// A blocker began before the branch that has waited this long, in milliseconds.
const MIN_BLOCKER_AGE_MS: u64 = 500;

/// All slow branches share a list for this long. The server refreshes it only after 100 ms without a reader.
const LIST_TTL: Duration = Duration::from_millis(250);

/// Pause after an error, such as a missing privilege. Each error costs a connection.
const ERROR_TTL: Duration = Duration::from_secs(60);

/// Stand for a blocker that has no known connection.
const DETACHED_BRANCH: u64 = 0;
const UNKNOWN_READER: u64 = u64::MAX;

const MYSQL_WAITS: &str = "SELECT CAST(waiter.trx_mysql_thread_id AS SIGNED), CAST(holder.trx_mysql_thread_id AS SIGNED) \
     FROM performance_schema.data_lock_waits \
     JOIN information_schema.innodb_trx AS waiter ON waiter.trx_id = requesting_engine_transaction_id \
     JOIN information_schema.innodb_trx AS holder ON holder.trx_id = blocking_engine_transaction_id";

/// All transactions that hold only shared locks have the id 0, so that identifies neither a waiter nor a blocker.
const MARIADB_WAITS: &str = "SELECT CAST(waiter.trx_mysql_thread_id AS SIGNED), \
     CAST(coalesce(CAST(holder.trx_mysql_thread_id AS SIGNED), -1) AS SIGNED) FROM information_schema.innodb_lock_waits \
     JOIN information_schema.innodb_trx AS waiter ON waiter.trx_requested_lock_id = requested_lock_id \
     LEFT JOIN information_schema.innodb_trx AS holder ON holder.trx_id = blocking_trx_id AND blocking_trx_id <> 0 \
     ORDER BY blocking_trx_id = 0";

pub(super) fn lock_name(branch: &BranchId) -> String {
    format!("synod.{}.{:x}", gtid_hex(branch.gtid), branch.call.0)
}

impl MySqlInner {
    pub(super) async fn find_blocker(self: &Arc<Self>, branch: BranchId) -> Option<Blocker> {
        let mut candidates = self.note_slow(branch);
        let database = self.clone();
        // The caller is cancelled when its transaction ends, which would close the connection.
        spawn_on_drop(async move {
            let waits = database.connection_waits().await;
            waits.first_key_value()?;
            let own = *database.connections_of([&branch]).await?.first()?;
            let direct = *waits.get(&own).filter(|_| own != 0)?;
            // Passes the connections that are waiting themselves. The limit ends a deadlock's cycle.
            let chain = std::iter::successors(Some(direct), |blocker| waits.get(blocker).copied());
            let holder = chain.take(waits.len()).last()?;
            if holder == UNKNOWN_READER {
                return Some(Blocker::Other(
                    "a transaction that holds only shared locks".to_owned(),
                ));
            }
            let listed = database.list().await.ok()?;
            let prepared = listed.into_iter().map(|one| one.context.branch);
            if holder == DETACHED_BRANCH {
                let gtids = BTreeSet::from_iter(prepared.map(|one| one.gtid));
                // Naming the branch's own transaction makes a lock timeout final, so that must be more than likely.
                let is_certain = gtids.len() == 1 && holder == direct;
                let began_by = sql::now().minus(MIN_BLOCKER_AGE_MS);
                let old = gtids.into_iter().filter(|gtid| gtid.began_at() <= began_by);
                return Some(match Vec::from_iter(old)[..] {
                    [gtid] if gtid != branch.gtid || is_certain => Blocker::Transaction(gtid),
                    _ => Blocker::Other("a prepared transaction".to_owned()),
                });
            }
            candidates.extend(prepared);
            let connections = database
                .connections_of(candidates.iter().take(MAX_CANDIDATES))
                .await?;
            if let Some((blocker, _)) = candidates.iter().zip(connections).find(|(_, id)| *id == holder) {
                let is_indirectly_own = blocker.gtid == branch.gtid && holder != direct;
                return Some(match is_indirectly_own {
                    true => Blocker::Other(format!(
                        "the session {direct}, which is waiting for this transaction"
                    )),
                    false => Blocker::Transaction(blocker.gtid),
                });
            }
            let store = &database.sql_store;
            let is_ours = format!("SELECT IS_USED_LOCK('synod.open.{holder}') IS NOT NULL");
            let is_ours = store.run_check(is_ours).await.ok()?.integers().next()? == 1;
            let asking = store.check(|connection| client_of(connection, holder));
            let (user, program) = asking.await.ok()?;
            Some(Blocker::Other(match is_ours {
                true => format!(
                    "the session {holder} (user {user}), which runs a handler or another process's branch"
                ),
                false => local_session(holder, &user, &program),
            }))
        })
        .await
    }

    /// Returns a recent list, which is empty if its query has failed.
    async fn connection_waits(&self) -> Arc<ConnectionWaits> {
        let mut latest = self.blockers.waits.lock().await;
        if let Some((_, waits)) = latest.as_ref().filter(|(expiry, _)| Instant::now() < *expiry) {
            return waits.clone();
        }
        let query = match self.flavor {
            Flavor::MySql => MYSQL_WAITS,
            Flavor::MariaDb => MARIADB_WAITS,
        };
        let (ttl, rows) = match self.sql_store.run_check(query.to_owned()).await {
            Ok(result) => (LIST_TTL, result.rows),
            Err(sqlx::Error::Database(error)) => {
                tracing::info!(%error, "the console cannot name every blocking session; deadlock detection is not affected");
                (ERROR_TTL, Vec::new())
            }
            Err(_) => (LIST_TTL, Vec::new()),
        };
        let mut waits = ConnectionWaits::new();
        for row in rows {
            waits.entry(row[0].integer()).or_insert(row[1].integer());
        }
        latest.insert((Instant::now() + ttl, Arc::new(waits))).1.clone()
    }

    /// Returns all slow branches.
    fn note_slow(&self, branch: BranchId) -> BTreeSet<BranchId> {
        let mut slow = self
            .blockers
            .slow_branches
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        slow.insert(branch, Instant::now());
        slow.retain(|_, asked_at| asked_at.elapsed() < CANDIDATE_TTL);
        slow.keys().copied().take(MAX_CANDIDATES).collect()
    }

    /// Returns the id of each branch's connection, or 0.
    async fn connections_of(&self, branches: impl IntoIterator<Item = &BranchId>) -> Option<Vec<u64>> {
        let column = |branch| {
            format!(
                "CAST(coalesce(IS_USED_LOCK('{}'), 0) AS SIGNED)",
                lock_name(branch)
            )
        };
        let select = format!(
            "SELECT {}",
            Vec::from_iter(branches.into_iter().map(column)).join(", ")
        );
        Some(self.sql_store.run_check(select).await.ok()?.integers().collect())
    }
}
