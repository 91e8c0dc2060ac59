//! Lists the lock waits of a PostgreSQL server, and cancels them. An open branch has its gtid in its `application_name`, and
//! a prepared one in its name. By default, every role can read both.

use std::collections::BTreeMap;
use std::sync::Arc;

use synod_proto::ids::{BranchId, Gtid};

use super::PostgresInner;
use super::catalog_privileges::INSUFFICIENT_PRIVILEGE;
use super::termination::CONNECTION_ID;
use crate::resource::ResourceError;
use crate::stores::sql::{
    BranchName, BranchTag, LockOwner, LockPoller, LockViews, ServerWait, Slots, SqlConnection as _, SqlValue,
    error_code, gtid_hex, local_session,
};

/// Returns a [`LockRow`] for each holder and waiter of a contended lock.
///
/// Reading `pg_locks` briefly blocks the server's lock manager, so it is read only if a branch is waiting.
const CONTENDED_LOCKS: &str = "WITH sessions AS MATERIALIZED (SELECT pid, usesysid, application_name, backend_xid, \
     wait_event_type FROM pg_stat_get_activity(NULL)), \
     locks AS MATERIALIZED (SELECT pid, granted, locktype, mode, virtualtransaction AS owner, transactionid, \
     (locktype, database, relation, page, tuple, virtualxid, transactionid, classid, objid, objsubid)::text AS target \
     FROM pg_locks WHERE NOT fastpath AND mode <> 'SIReadLock' \
     AND EXISTS (SELECT FROM sessions WHERE wait_event_type = 'Lock' AND application_name LIKE 'synod:%/%')), \
     writers AS MATERIALIZED (SELECT owner, gid FROM locks LEFT JOIN pg_prepared_xact() ON transaction = transactionid \
     LEFT JOIN sessions USING (pid) WHERE granted AND mode = 'ExclusiveLock' AND transactionid IN (transaction, backend_xid)) \
     SELECT coalesce(pid, 0)::bigint, granted::int::bigint, locktype, mode, target, \
     coalesce(CASE WHEN NOT granted AND locktype NOT IN ('transactionid', 'tuple') \
     THEN array_to_string(pg_blocking_pids(pid), ' ') END, ''), (writers.owner IS NOT NULL)::int::bigint, \
     coalesce(application_name, gid, ''), coalesce(pg_get_userbyid(usesysid)::text, '') \
     FROM locks LEFT JOIN writers USING (owner) LEFT JOIN sessions USING (pid) \
     WHERE target IN (SELECT target FROM locks WHERE NOT granted)";

/// The server checks the privilege for a function even if no row needs it.
const CANCEL_NOTHING: &str = "SELECT pg_cancel_backend(pid) FROM pg_stat_get_activity(NULL) WHERE pid < 0";

struct LockRow<'a> {
    /// 0 for a prepared transaction.
    pid: u64,
    is_granted: bool,
    lock_type: &'a str,
    mode: &'a str,
    target: &'a str,
    /// For the waiter of a lock that has several modes: the result of `pg_blocking_pids`, separated by spaces.
    blocking_pids: &'a str,
    /// Whether a transaction id proves that `name` belongs to the lock's owner. The server's views are not read atomically,
    /// so the session could be running another transaction.
    is_name_verified: bool,
    /// The `application_name`, or the name of the prepared transaction.
    name: &'a str,
    user: &'a str,
}

impl<'a> LockRow<'a> {
    fn read(row: &'a [SqlValue]) -> Self {
        Self {
            pid: row[0].integer(),
            is_granted: row[1].integer() == 1,
            lock_type: row[2].text(),
            mode: row[3].text(),
            target: row[4].text(),
            blocking_pids: row[5].text(),
            is_name_verified: row[6].integer() == 1,
            name: row[7].text(),
            user: row[8].text(),
        }
    }

    /// Returns whether this row of the same lock is known to block the waiter.
    fn blocks(&self, waiter: &Self) -> bool {
        match waiter.lock_type {
            // The lock of a row is that of its writer's transaction id.
            "transactionid" => self.is_granted && self.mode == "ExclusiveLock" && self.is_name_verified,
            "tuple" => self.is_granted,
            // A pid alone is not enough: all prepared transactions have the pid 0, and a session can have several modes.
            _ => {
                let mut blocking_pids = waiter.blocking_pids.split(' ');
                blocking_pids.any(|pid| pid.parse() == Ok(self.pid)) && modes_conflict(self.mode, waiter.mode)
            }
        }
    }
}

/// Implements the table "Conflicting Lock Modes" in the chapter "Explicit Locking" of PostgreSQL's manual.
fn modes_conflict(held: &str, requested: &str) -> bool {
    // Each mode has an `X` at the position of every mode with which it conflicts.
    const MODES: [(&str, &[u8; 8]); 8] = [
        ("AccessShareLock", b".......X"),
        ("RowShareLock", b"......XX"),
        ("RowExclusiveLock", b"....XXXX"),
        ("ShareUpdateExclusiveLock", b"...XXXXX"),
        ("ShareLock", b"..XX.XXX"),
        ("ShareRowExclusiveLock", b"..XXXXXX"),
        ("ExclusiveLock", b".XXXXXXX"),
        ("AccessExclusiveLock", b"XXXXXXXX"),
    ];
    let position = |mode| MODES.iter().position(|(name, _)| *name == mode);
    let cell = position(held).zip(position(requested));
    cell.is_some_and(|(row, column)| MODES[row].1[column] == b'X')
}

impl PostgresInner {
    /// Turns on deadlock detection, unless an administrator has revoked the default privileges that it needs.
    pub(super) async fn check_lock_views(&self) -> Result<(), ResourceError> {
        let script = format!("{CONTENDED_LOCKS}; {CANCEL_NOTHING}");
        match self.sql_store.run_check(script).await {
            Ok(_) => self.lock_poller.enable(),
            Err(error) if error_code(&error).as_deref() == Some(INSUFFICIENT_PRIVILEGE) => tracing::warn!(
                database = self.sql_store.name,
                %error,
                "deadlocks on this database's locks will last until the lock timeout; to detect them, grant the role \
                 SELECT on pg_locks, and EXECUTE on pg_lock_status, pg_blocking_pids, pg_prepared_xact and \
                 pg_cancel_backend, and restart"
            ),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn owner_of(&self, lock: &LockRow<'_>) -> LockOwner {
        if lock.pid == 0 {
            let foreign = || LockOwner::Other(format!("the prepared transaction `{}`", lock.name));
            return prepared_branch(lock.name)
                .map_or_else(foreign, |branch| LockOwner::of_branch(branch, true));
        }
        let Some((gtid, tag)) = published_branch(lock.name) else {
            return LockOwner::Other(local_session(lock.pid, lock.user, lock.name));
        };
        // The library's own connections publish the application's name in place of a tag.
        let own = self
            .slots()
            .branch_on(lock.pid)
            .filter(|branch| branch.gtid == gtid);
        LockOwner::Branch {
            gtid,
            tag: own.map(BranchTag::of).or(tag),
            is_prepared: false,
        }
    }
}

impl LockViews for PostgresInner {
    fn poller(&self) -> &LockPoller {
        &self.lock_poller
    }

    fn slots(&self) -> &Arc<Slots> {
        &self.sql_store.connections.working
    }

    async fn list_waits(&self) -> Result<Vec<ServerWait>, ResourceError> {
        let listing = self
            .sql_store
            .check(|connection| connection.run(CONTENDED_LOCKS.to_owned(), Vec::new()));
        let rows = listing.await?.rows;
        let mut by_target = BTreeMap::<_, Vec<_>>::new();
        for lock in rows.iter().map(|row| LockRow::read(row)) {
            by_target.entry(lock.target).or_default().push(lock);
        }
        let mut waits = Vec::new();
        for locks in by_target.values() {
            for waiter in locks.iter().filter(|lock| !lock.is_granted) {
                let blockers = locks.iter().filter(|lock| lock.blocks(waiter));
                let Some(blocker) = blockers.max_by_key(|lock| lock.is_granted) else {
                    continue;
                };
                // A tuple lock only marks the first waiter for a row.
                let is_holder = blocker.is_granted && blocker.lock_type != "tuple";
                waits.push(ServerWait {
                    waiter_id: waiter.pid,
                    blocker_id: blocker.pid,
                    waiter: self.owner_of(waiter),
                    blocker: is_holder.then(|| self.owner_of(blocker)),
                });
            }
        }
        Ok(waits)
    }

    /// The server checks that the same branch is still waiting for a lock, so a statement that arrives late does nothing.
    async fn cancel_statement(&self, branch: BranchId, connection: Option<u64>) -> Result<(), sqlx::Error> {
        let is_own_connection = match connection {
            Some(id) => format!("{CONNECTION_ID} = {id}"),
            None => format!("application_name LIKE '% {:x}'", BranchTag::of(branch).0),
        };
        let cancel = format!(
            "SELECT pg_cancel_backend(pid)::int::bigint FROM pg_stat_get_activity(NULL) \
             WHERE wait_event_type = 'Lock' AND application_name LIKE 'synod:%/{}%' AND {is_own_connection}",
            gtid_hex(branch.gtid)
        );
        self.sql_store.run_check(cancel).await.map(drop)
    }
}

/// Parses `synod:DELAY/GTID NAME`. The name is a tag on the connection of an agent's application.
fn published_branch(application_name: &str) -> Option<(Gtid, Option<BranchTag>)> {
    let mut parts = application_name.strip_prefix("synod:")?.split([' ', '/']);
    let gtid = parts.nth(1)?.parse().ok()?;
    let tag = parts.next().and_then(|name| u64::from_str_radix(name, 16).ok());
    Some((gtid, tag.map(BranchTag)))
}

fn prepared_branch(name: &str) -> Option<BranchId> {
    let (global, branch) = name.split_at(name.find("_x")?);
    BranchName::parse_id(global, &branch[1..])
}
