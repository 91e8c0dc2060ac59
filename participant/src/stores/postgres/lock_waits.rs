//! Finds who blocks a branch on PostgreSQL. An open branch has its gtid in its `application_name`, and a prepared one in
//! its name. Every role can read both.

use synod_proto::history::Blocker;
use synod_proto::ids::Gtid;

use super::PostgresInner;
use crate::stores::sql::{last_in_chain, local_session};

/// Returns the process ids of each waiter and its blocker, their names, and the blocker's user. A prepared transaction
/// has the id 0, and is found through the other locks of the lock's owner.
const LOCK_WAITS: &str = "WITH locks AS MATERIALIZED (SELECT pid, granted, virtualtransaction AS owner, transactionid, \
     (locktype, database, relation, page, tuple, virtualxid, transactionid, classid, objid, objsubid)::text AS target \
     FROM pg_locks WHERE NOT granted OR pid IS NULL), \
     waits AS MATERIALIZED (SELECT pid, target, (SELECT min(one) FROM unnest(pg_blocking_pids(pid)) AS one) AS blocker \
     FROM locks WHERE NOT granted) \
     SELECT waits.pid::bigint, blocker::bigint, waiter.application_name::text, coalesce(holder.application_name, \
     (SELECT min(gid) FROM locks AS held JOIN locks AS own USING (owner) JOIN pg_prepared_xacts \
     ON transaction = own.transactionid WHERE held.granted AND held.target = waits.target), ''), \
     coalesce(holder.usename::text, '') \
     FROM waits JOIN pg_stat_activity AS waiter USING (pid) LEFT JOIN pg_stat_activity AS holder ON holder.pid = blocker \
     WHERE blocker IS NOT NULL AND waiter.datname = current_database()";

impl PostgresInner {
    pub(super) async fn blocker(&self, gtid: Gtid) -> Option<Blocker> {
        let waits = self.sql_store.lock_waits(LOCK_WAITS).await;
        let own = waits
            .iter()
            .find(|wait| published_gtid(wait[2].text()) == Some(gtid))?;
        let wait = last_in_chain(&waits, own);
        let name = wait[3].text();
        let (gtid, other) = match wait[1].integer() {
            0 => (prepared_gtid(name), format!("the prepared transaction `{name}`")),
            pid => (published_gtid(name), local_session(pid, wait[4].text(), name)),
        };
        Some(gtid.map_or(Blocker::Other(other), Blocker::Transaction))
    }
}

/// Parses `synod:DELAY/GTID NAME`.
fn published_gtid(application_name: &str) -> Option<Gtid> {
    application_name
        .strip_prefix("synod:")?
        .split([' ', '/'])
        .nth(1)?
        .parse()
        .ok()
}

/// Parses a [`BranchName`](crate::stores::sql::BranchName) of any resource.
fn prepared_gtid(name: &str) -> Option<Gtid> {
    name.strip_prefix("synod_")?.split('_').nth(1)?.parse().ok()
}
