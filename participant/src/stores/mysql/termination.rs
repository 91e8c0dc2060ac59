//! How a connection publishes its identity, deadline and fencing tokens, and the statements that kill it.
//! See `sql/termination.rs`.
//!
//! A connection publishes through named locks. `KILL IS_USED_LOCK(…)` kills the connection that holds a lock at
//! that moment, and no lock survives its connection or a server restart. An unprivileged role cannot list named
//! locks, so it must be able to compute their names.

use std::sync::Arc;

use synod_proto::ids::{BranchId, FencingToken};

use super::dialect::DIALECT;
use super::flavor::Flavor;
use super::row_locks::END_TURN;
use super::{MySqlInner, blockers, process_list};
use crate::random::random_u64;
use crate::stores::sql::{
    ConnectionOwner, QueryResult, SqlConnection as _, SqlValue, SystemTables, gtid_hex, termination_delay_ms,
};

/// Takes the lock that identifies this connection.
const HOLD_ID: &str = "GET_LOCK(CONCAT('synod.connection.', @synod.id), 0)";

/// Returns the SQL that assigns an id to a new connection, and returns it with the expression `restore_sql`. The low 32
/// bits are the server's connection id. The high bits are random, because a restarted server reuses its ids.
pub(super) fn connection_id_sql(restore_sql: &str) -> String {
    format!(
        "SET @synod.id = CRC32(UUID()) >> 1 << 32 | CONNECTION_ID(); DO {HOLD_ID}; SELECT CAST(@synod.id AS SIGNED), {restore_sql}"
    )
}

/// Returns the statement that kills the connection with the given id. It fails if there is none.
pub(super) fn kill_sql(id: u64) -> String {
    format!("KILL IS_USED_LOCK('synod.connection.{id}')")
}

/// Returns a query for 1 if the connection with the given id is open, and otherwise 0.
pub(super) fn is_open_sql(id: u64) -> String {
    format!("SELECT IS_USED_LOCK('synod.connection.{id}') IS NOT NULL")
}

/// A transaction holds one lock for each of these units, named after its deadline rounded up to that many
/// seconds. Probing the last [`PROBES_PER_UNIT`] values of each unit finds every deadline of the last 9 hours.
const DEADLINE_UNITS: [u64; 3] = [1, PROBES_PER_UNIT, PROBES_PER_UNIT * PROBES_PER_UNIT];
const PROBES_PER_UNIT: u64 = 32;

/// Returns the assignments that release the named locks of earlier work, publish the deadline and the branch of the
/// next transaction, and set the server's timeouts. Shorter global timeouts still apply.
///
/// The locks are taken in an assignment, because the server sends a response for each statement of a script.
pub(super) fn publish_deadline_sql(
    flavor: Flavor,
    owner: ConnectionOwner,
    left_ms: u64,
    branch: Option<BranchId>,
) -> String {
    let id_lock = match owner {
        ConnectionOwner::Library(_) => "CONCAT('synod.connection.', @synod.id)".to_owned(),
        // `SET` evaluates all its expressions first, so they cannot read the id that it assigns.
        ConnectionOwner::Application(enlistment) => format!("'synod.connection.{}'", enlistment.tag),
    };
    let delay = termination_delay_ms(left_ms).div_ceil(1000);
    let id = match flavor {
        Flavor::MySql => "CONNECTION_ID()",
        // On 11.8, `CONNECTION_ID()` returns 0 once the connection has detached a branch. A lock's holder is the real id.
        Flavor::MariaDb => &format!("IS_USED_LOCK({id_lock})"),
    };
    let locks = DEADLINE_UNITS.map(|unit| {
        format!(
            "GET_LOCK(CONCAT('synod.due.', {id}, '.{unit}.', (UNIX_TIMESTAMP() + {delay}) DIV {unit} + 1), 0)"
        )
    });
    let (gtid, branch_lock) = branch.map_or_else(Default::default, |branch| {
        (
            gtid_hex(branch.gtid),
            format!(", GET_LOCK('{}', 0)", blockers::lock_name(&branch)),
        )
    });
    format!(
        "{}, @synod.gtid = _binary '{gtid}', net_write_timeout = CAST(LEAST(@@GLOBAL.net_write_timeout, {delay}) AS UNSIGNED), \
         @synod.unused = CONCAT_WS('', RELEASE_ALL_LOCKS(), GET_LOCK({id_lock}, 0), {}, \
         GET_LOCK(CONCAT('synod.open.', {id}), 0){branch_lock})",
        flavor.set_idle_timeout_sql(delay),
        locks.join(", "),
    )
}

/// Returns the statement that withdraws the deadline, the fencing tokens and the turn when a transaction ends or is
/// prepared. It takes the connection's own lock again, which user code may have released.
pub(super) fn withdraw_sql(flavor: Flavor) -> String {
    format!(
        "SET @synod.unused = CONCAT_WS('', RELEASE_LOCK(CONCAT('synod.open.', CONNECTION_ID())), \
         RELEASE_LOCK(COALESCE(@synod.fence, 'synod.fence')), {END_TURN}), @synod.unused = {HOLD_ID}, \
         @synod.fence = NULL, @synod.has_turn = NULL, SESSION {}, SESSION net_write_timeout = DEFAULT",
        flavor.clear_idle_timeout_sql()
    )
}

/// Kills the transactions that have outlived their deadline. Only the server's clock is used.
pub(super) async fn terminate_overdue(inner: Arc<MySqlInner>) -> Result<QueryResult, sqlx::Error> {
    let numbers = |numbers: &mut dyn Iterator<Item = u64>| {
        let rows: Vec<_> = numbers.map(|number| format!("SELECT {number} AS n")).collect();
        rows.join(" UNION ALL ")
    };
    let schema = inner.sql_store.tables.quoted_schema().to_owned();
    let connections = inner.sql_store.check(|connection| {
        Box::pin(async move {
            connection.run_script(format!("USE {schema}")).await?;
            process_list::other_connections(connection).await
        })
    });
    let connections = connections.await?;
    if connections.is_empty() {
        return Ok(QueryResult::default());
    }
    // `DISTINCT` makes the server select the open transactions before it probes. The connections are a JSON array,
    // because MySQL takes a second for a `UNION` of thousands of rows.
    let find = format!(
        "SELECT CAST(id AS SIGNED), min(name) FROM (SELECT id, \
         CONCAT('synod.due.', id, '.', units.n, '.', UNIX_TIMESTAMP() DIV units.n - ages.n) AS name \
         FROM (SELECT DISTINCT n AS id FROM JSON_TABLE('{connections:?}', '$[*]' COLUMNS (n BIGINT PATH '$')) AS connections \
         WHERE IS_USED_LOCK(CONCAT('synod.open.', n)) = n) AS unprepared, ({}) AS units, ({}) AS ages) AS probes \
         WHERE IS_USED_LOCK(name) = id GROUP BY id",
        numbers(&mut DEADLINE_UNITS.into_iter()),
        numbers(&mut (0..PROBES_PER_UNIT)),
    );
    let (mut terminated, mut failure) = (QueryResult::default(), None);
    for row in inner.sql_store.run_check(find).await?.rows {
        let [id, due] = &row[..] else { continue };
        let (id, due) = (id.integer(), due.text());
        let kill = format!(
            "KILL IF(IS_USED_LOCK('synod.open.{id}') = {id}, IS_USED_LOCK('{due}'), NULL); SELECT {id}"
        );
        match inner.sql_store.run_check(kill).await {
            Ok(killed) => terminated.rows.extend(killed.rows),
            // For example, the connection belongs to another role.
            Err(error) => failure = Some(error),
        }
    }
    // Without a lease, a process that has the privilege runs the next check.
    failure
        .filter(|_| terminated.rows.is_empty())
        .map_or(Ok(terminated), Err)
}

/// Returns the SQL that records a fencing token, and returns the highest one and the nonce.
///
/// The row always changes, because a prepared branch loses the locks of unchanged rows when the server restarts.
/// It names a lock of the writer's connection. That lock alone proves nothing, because it outlives a transaction
/// that the application ends itself.
pub(super) fn record_token_sql(name: &str, token: FencingToken, nonce: u64) -> String {
    format!(
        "SET @synod.fence = COALESCE(@synod.fence, 'synod.fence.{:x}'); \
         DO IF(IS_FREE_LOCK(@synod.fence), GET_LOCK(@synod.fence, 0), 0); \
         INSERT INTO synod_fence (name, token, write_count, writer, writer_token) VALUES ({name}, {token}, 1, @synod.fence, {token}) \
         ON DUPLICATE KEY UPDATE token = greatest(token, {token}), write_count = write_count + 1, \
         writer = @synod.fence, writer_token = {token}; \
         SELECT token, {nonce} FROM synod_fence WHERE name = {name} FOR UPDATE",
        random_u64(),
        name = literal(name.as_bytes()),
        token = literal(token.0),
    )
}

/// Returns the SQL that kills the row's writer if its token is older and its write is uncommitted. A prepared
/// branch has released the lock that the row names.
pub(super) fn terminate_older_sql(tables: &SystemTables, name: &str, token: FencingToken) -> String {
    tables.sql(&format!(
        "SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED; \
         SELECT COALESCE(max(writer), 'synod.fence'), max(write_count) INTO @synod.writer, @synod.count \
         FROM synod_fence WHERE name = {name} AND writer_token < {token}; \
         SET TRANSACTION ISOLATION LEVEL READ COMMITTED; \
         SELECT IF(count(*) = 0, IS_USED_LOCK(@synod.writer), NULL) INTO @synod.victim \
         FROM synod_fence WHERE name = {name} AND write_count >= @synod.count; \
         KILL @synod.victim; SELECT CAST(@synod.victim AS SIGNED)",
        name = literal(name.as_bytes()),
        token = literal(token.0),
    ))
}

fn literal(value: impl Into<SqlValue>) -> String {
    DIALECT.fill("?", &[value.into()])
}
