//! How a PostgreSQL connection publishes its identity, deadline and fencing tokens, and the statements that
//! terminate it. See `sql/termination.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use sqlx::PgConnection;
use synod_proto::ids::{FencingToken, Gtid};

use super::PostgresInner;
use super::dialect::DIALECT;
use crate::stores::sql::{
    QueryFuture, QueryResult, SqlConnection, SqlOptions, gtid_hex, termination_delay_ms,
};

/// A connection's id, computed from its row in `pg_stat_activity`. The low 32 bits are the process id. The high
/// bits come from the start time, because the operating system reuses process ids.
pub(super) const CONNECTION_ID: &str =
    "((extract(epoch FROM backend_start) * 1000000)::bigint % 2147483648 << 32 | pid)";

/// Returns the query for the id of the current connection, and for the expression `restore_sql`. The id is hidden
/// from some roles, which the startup checks reject.
pub(super) fn connection_id_sql(restore_sql: &str) -> String {
    format!(
        "SELECT coalesce({CONNECTION_ID}, 0), {restore_sql} FROM pg_stat_activity WHERE pid = pg_backend_pid()"
    )
}

/// Returns the statement that terminates the connection with the given id, if it still exists.
pub(super) fn kill_sql(id: u64) -> String {
    format!(
        "SELECT pg_terminate_backend(pid)::int::bigint FROM pg_stat_activity WHERE {CONNECTION_ID} = {id}"
    )
}

/// Returns whether each connection exists and is not waiting for its client.
pub(super) fn are_running<'a>(
    connection: &'a mut PgConnection,
    ids: &'a [u64],
) -> QueryFuture<'a, Vec<bool>> {
    let is_running = |id: &u64| {
        format!(
            "(SELECT count(*) FROM pg_stat_activity WHERE pid = {} AND wait_event IS DISTINCT FROM 'ClientRead')",
            id & u64::from(u32::MAX)
        )
    };
    let columns: Vec<String> = ids.iter().map(is_running).collect();
    Box::pin(async move {
        let result = connection
            .run_script(format!("SELECT {}", columns.join(", ")))
            .await?;
        Ok(result.integers().map(|count| count == 1).collect())
    })
}

/// Returns the process ids of the other clients of this database.
pub(super) fn other_connections(connection: &mut PgConnection) -> QueryFuture<'_, Vec<u64>> {
    let query = "SELECT pid::bigint FROM pg_stat_activity \
                 WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()";
    Box::pin(async move {
        let result = connection.run_script(query.to_owned()).await?;
        Ok(result.integers().collect())
    })
}

/// Returns the statement that terminates this service's connections to this database that match `condition`, and
/// returns their process ids. It spares a transaction that has already committed or prepared locally and waits
/// for a standby.
pub(super) fn terminate_sql(options: &SqlOptions, condition: &str) -> String {
    let is_own = match options.role {
        None => "usename = session_user",
        // A login that has been dropped keeps its connections. A superuser's would make the statement fail.
        Some(_) => {
            "NOT EXISTS (SELECT FROM pg_roles WHERE oid = usesysid \
             AND (rolsuper OR NOT pg_has_role(oid, current_user, 'MEMBER')))"
        }
    };
    format!(
        "SELECT pid::bigint FROM pg_stat_activity WHERE CASE WHEN datname = current_database() \
         AND {is_own} AND wait_event IS DISTINCT FROM 'SyncRep' AND {condition} \
         THEN pg_terminate_backend(pid) END"
    )
}

/// The settings that limit the duration of a transaction.
pub(super) struct DeadlineSettings {
    /// The timeouts that this server version has, with their configured values in milliseconds. 0 is unlimited.
    pub(super) timeouts: BTreeMap<String, u64>,
    /// The configured `application_name`, without characters that need escaping.
    pub(super) application_name: String,
}

impl DeadlineSettings {
    pub(super) async fn read(connection: &mut impl SqlConnection) -> Result<Self, sqlx::Error> {
        let query = "SELECT name, setting FROM pg_settings WHERE name IN ('application_name', \
                     'idle_in_transaction_session_timeout', 'tcp_user_timeout', 'transaction_timeout')";
        let (mut timeouts, mut application_name) = (BTreeMap::new(), String::new());
        for row in connection.run_script(query.to_owned()).await?.rows {
            let [name, setting] = &row[..] else { continue };
            match name.text() {
                "application_name" => application_name = setting.text().replace(['\'', '\\'], "?"),
                name => drop(timeouts.insert(name.to_owned(), setting.text().parse().unwrap_or_default())),
            }
        }
        Ok(Self {
            timeouts,
            application_name,
        })
    }

    /// Returns the assignments of [`set_timeouts`](Self::set_timeouts) as names and values in turn.
    #[cfg(feature = "driver")]
    pub(super) fn assignments(&self, delay_ms: u64) -> Vec<String> {
        let mut assignments = Vec::new();
        for (timeout, &configured_ms) in &self.timeouts {
            if configured_ms > delay_ms {
                assignments.extend([timeout.clone(), "0".to_owned()]);
            }
            if configured_ms == 0 || configured_ms > delay_ms {
                assignments.extend([timeout.clone(), delay_ms.to_string()]);
            }
        }
        assignments
    }

    /// Returns a list of expressions that set the server's timeouts until the transaction ends or is prepared. `delay_ms` is
    /// a text parameter or a string literal.
    pub(super) fn set_timeouts(&self, delay_ms: &str) -> String {
        let expressions = self.timeouts.iter().map(|(timeout, configured_ms)| {
            let set = |value| format!("set_config('{timeout}', {value}, true)");
            match configured_ms {
                0 => set(delay_ms),
                // A running `transaction_timeout` ignores a new value unless it is stopped first.
                _ => format!(
                    "CASE WHEN {configured_ms} > {delay_ms}::bigint THEN concat({}, {}) END",
                    set("'0'"),
                    set(delay_ms)
                ),
            }
        });
        Vec::from_iter(expressions).join(", ")
    }
}

/// Returns the `application_name` that publishes a deadline and a branch's gtid.
pub(super) fn published_name(left_ms: u64, gtid: Option<Gtid>, name: &str) -> String {
    let gtid = gtid.map_or_else(String::new, |gtid| format!("/{}", gtid_hex(gtid)));
    let name = format!("synod:{}ms{gtid} {name}", termination_delay_ms(left_ms));
    // The server truncates longer names, and sends a notice.
    format!("{:.63}", name.trim_end())
}

/// Terminates the transactions that have outlived their deadline. Only the server's clock is used.
pub(super) async fn terminate_overdue(inner: Arc<PostgresInner>) -> Result<QueryResult, sqlx::Error> {
    let is_overdue = "xact_start + substring(application_name FROM '^synod:([0-9]{1,10})ms')::bigint \
                      * interval '1 ms' < statement_timestamp()";
    let store = &inner.sql_store;
    store.run_check(terminate_sql(&store.options, is_overdue)).await
}

/// Records a fencing token, and publishes it first in two advisory locks, which hold 32 bits each. Parameters:
/// the lock's name, the token and a nonce.
pub(super) const RECORD_TOKEN: &str = "WITH published AS MATERIALIZED (SELECT name, token, \
     pg_try_advisory_xact_lock_shared(hashtext(encode(name, 'hex')), (token >> 32)::int), \
     pg_try_advisory_xact_lock_shared(~ hashtext(encode(name, 'hex')), token::bit(32)::int) \
     FROM (VALUES (?::bytea, ?::bigint)) AS given (name, token)) \
     INSERT INTO synod_fence AS known (name, token) SELECT name, token FROM published \
     ON CONFLICT (name) DO UPDATE SET token = greatest(known.token, excluded.token) RETURNING token, ?::bigint";

/// Returns the statement that terminates each transaction with an older token that blocks one with `token`. The
/// locks of a prepared branch have no process id.
pub(super) fn terminate_older_sql(options: &SqlOptions, name: &str, token: FencingToken) -> String {
    let is_blocker = "pid IN (WITH fence AS (SELECT hashtext(encode(?, 'hex')) AS hash, ? AS own), \
         holders AS (SELECT pid, max(objid::bigint) FILTER (WHERE classid = hash::oid) << 32 \
         | max(objid::bigint) FILTER (WHERE classid = (~ hash)::oid) AS token FROM pg_locks, fence \
         WHERE locktype = 'advisory' AND objsubid = 2 GROUP BY pid) \
         SELECT older.pid FROM fence, holders AS older, holders AS waiter WHERE older.token < own \
         AND waiter.token = own AND older.pid = ANY (pg_blocking_pids(waiter.pid)))";
    terminate_sql(
        options,
        &DIALECT.fill(is_blocker, &[name.as_bytes().into(), token.0.into()]),
    )
}
