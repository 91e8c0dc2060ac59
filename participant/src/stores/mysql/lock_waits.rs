//! Finds who blocks a branch on MySQL and MariaDB. The list of lock waits needs the `PROCESS` privilege, and on MySQL
//! also `SELECT` on `performance_schema.data_lock_waits`.
//!
//! That list names connections, not XA transactions. A branch therefore holds a named lock, for which the server returns
//! the connection. Named locks cannot be listed, so a blocker is recognized only if it is a candidate: a slow branch of
//! this process, or a prepared one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use synod_proto::history::Blocker;
use synod_proto::ids::BranchId;
use tokio::time::Instant;

use super::MySqlDatabase;
use super::flavor::Flavor;
use super::process_list::client_of;
use crate::resource::ResourceManager as _;
use crate::spawn_on_drop::spawn_on_drop;
use crate::stores::sql::{self, gtid_hex, last_in_chain, local_session};

/// The branches whose blocker was asked for, and when.
pub(super) type SlowBranches = Mutex<BTreeMap<BranchId, Instant>>;

/// A slow branch is asked about several times in this period.
const CANDIDATE_TTL: Duration = Duration::from_secs(2);

/// The oldest candidates are the likeliest blockers.
const MAX_CANDIDATES: usize = 64;

/// A blocker began before the branch that has waited this long, in milliseconds.
const MIN_BLOCKER_AGE_MS: u64 = 500;

/// Builds the query for the connection ids of each waiter and its blocker. A detached prepared transaction has the id 0.
macro_rules! lock_waits {
    ($table:literal, $id:literal) => {
        concat!(
            "SELECT CAST(waiter.trx_mysql_thread_id AS SIGNED), CAST(holder.trx_mysql_thread_id AS SIGNED) FROM ",
            $table,
            " JOIN information_schema.innodb_trx AS waiter ON waiter.trx_id = requesting_",
            $id,
            " JOIN information_schema.innodb_trx AS holder ON holder.trx_id = blocking_",
            $id
        )
    };
}

pub(super) fn lock_name(branch: &BranchId) -> String {
    format!("synod.{}.{:x}", gtid_hex(branch.gtid), branch.call.0)
}

impl MySqlDatabase {
    pub(super) async fn find_blocker(&self, branch: BranchId) -> Option<Blocker> {
        let mut candidates = self.note_slow(branch);
        let query = match self.inner.flavor {
            Flavor::MySql => lock_waits!("performance_schema.data_lock_waits", "engine_transaction_id"),
            Flavor::MariaDb => lock_waits!("information_schema.innodb_lock_waits", "trx_id"),
        };
        let waits = self.inner.sql_store.lock_waits(query).await;
        waits.first()?;
        let database = self.clone();
        // The caller is cancelled when its transaction ends, which would close the connection.
        spawn_on_drop(async move {
            let own = *database.connections_of([&branch]).await?.first()?;
            let own = waits.iter().find(|wait| own != 0 && wait[0].integer() == own)?;
            let holder = last_in_chain(&waits, own)[1].integer();
            let prepared = database
                .in_doubt()
                .await
                .ok()?
                .into_iter()
                .map(|one| one.context.branch);
            if holder == 0 {
                let began_by = sql::now().minus(MIN_BLOCKER_AGE_MS);
                let gtids = prepared
                    .map(|one| one.gtid)
                    .filter(|gtid| gtid.began_at() <= began_by);
                return Some(match Vec::from_iter(BTreeSet::from_iter(gtids))[..] {
                    [gtid] => Blocker::Transaction(gtid),
                    _ => Blocker::Other("a prepared transaction".to_owned()),
                });
            }
            candidates.extend(prepared);
            let connections = database
                .connections_of(candidates.iter().take(MAX_CANDIDATES))
                .await?;
            if let Some((blocker, _)) = candidates.iter().zip(connections).find(|(_, id)| *id == holder) {
                return Some(Blocker::Transaction(blocker.gtid));
            }
            let is_ours = format!("SELECT IS_USED_LOCK('synod.open.{holder}') IS NOT NULL");
            let is_ours = database
                .inner
                .sql_store
                .run_check(is_ours)
                .await
                .ok()?
                .integers()
                .next()?
                == 1;
            let asking = database
                .inner
                .sql_store
                .check(|connection| client_of(connection, holder));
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

    /// Returns all slow branches.
    fn note_slow(&self, branch: BranchId) -> BTreeSet<BranchId> {
        let mut slow = self
            .inner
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
        Some(
            self.inner
                .sql_store
                .run_check(select)
                .await
                .ok()?
                .integers()
                .collect(),
        )
    }
}
