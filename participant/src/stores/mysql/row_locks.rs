//! Locks for rows that may not exist yet.
//!
//! No transaction may wait for a row that another has only inserted. If the insert is rolled back, InnoDB turns each
//! waiter's lock into one on the gap that the row leaves. Two waiters then deadlock, and a single one blocks the inserts
//! of unrelated rows until it ends.

use std::collections::BTreeSet;

use synod_proto::ids::MessageId;

use super::dialect::DIALECT;
use crate::outbox::Message;
use crate::outbox::store::lock_name;
use crate::resource::ResourceError;
use crate::stores::sql::{
    SqlConnection, SqlValue, Statement, SystemDatabase, SystemTables, statement, timeout_error, with_timeout,
};

/// Number of key locks in `synod_outbox_lock`. Keys that share a row block each other, and more rows slow down the first
/// start. All publishers of a database must agree on it, so it is part of the tables' format.
const KEY_SLOTS: u64 = 16_384;

/// The further row that `synod_lock_topic` locks.
const BULK_SLOT: i64 = -1;

/// Inserts the missing rows of `synod_outbox_lock`. No migration does, because a dump of the schema would lose them.
pub(super) async fn insert_key_slots(
    connection: &mut dyn SqlConnection,
    tables: &SystemTables,
) -> Result<(), sqlx::Error> {
    if has_key_slots(connection, tables).await? {
        return Ok(());
    }
    // Instances that start together would otherwise each insert every row. The lock only saves work.
    let lock = "DO GET_LOCK('synod_outbox_lock', 5)";
    connection.run_script(lock.to_owned()).await?;
    if !has_key_slots(connection, tables).await? {
        // Not recursive, because servers limit the number of iterations.
        let numbers = Vec::from_iter((0..KEY_SLOTS.isqrt()).map(|number| format!("SELECT {number}")));
        let insert = format!(
            "INSERT IGNORE INTO synod_outbox_lock (slot, locked_count) WITH digit (n) AS ({}) \
             SELECT high.n * {} + low.n AS slot, 0 FROM digit AS high, digit AS low \
             UNION ALL SELECT {BULK_SLOT}, 0 ORDER BY slot",
            numbers.join(" UNION ALL "),
            numbers.len()
        );
        connection.run_script(tables.sql(&insert)).await?;
    }
    let release = "DO RELEASE_LOCK('synod_outbox_lock')";
    connection.run_script(release.to_owned()).await.map(drop)
}

async fn has_key_slots(
    connection: &mut dyn SqlConnection,
    tables: &SystemTables,
) -> Result<bool, sqlx::Error> {
    let count = tables.sql("SELECT count(*) FROM synod_outbox_lock");
    Ok(connection.run_script(count).await?.value() == Some(&(KEY_SLOTS + 1).into()))
}

/// Returns the statement that locks a message's key, given its [`lock_name`].
///
/// It changes the row, because a prepared branch loses its other locks when the server restarts. An `UPDATE` would lock
/// nothing if the row had been deleted. MariaDB's snapshot isolation would roll the transaction back if another publisher
/// had taken the lock since its first read.
pub(super) fn lock_key_sql(name: &[u8]) -> Statement {
    lock_slots_sql(statement!(
        format!("VALUES (CRC32(CAST(? AS BINARY)) % {KEY_SLOTS}, 1)"),
        name
    ))
}

/// Like [`lock_key_sql`] for the keys of these messages, in an order that all callers share. Returns `None` if none has a key.
pub(super) fn lock_keys_sql(messages: &[(MessageId, Message)]) -> Option<Statement> {
    let keyed = messages.iter().filter(|(_, message)| !message.key.is_empty());
    let names = BTreeSet::from_iter(keyed.map(|(_, message)| lock_name(&message.topic, &message.key)));
    let slot = |name: &Vec<u8>| statement!(format!("SELECT CRC32(?) % {KEY_SLOTS} AS wanted"), &name[..]);
    let slots = Statement::join(" UNION ALL ", names.iter().map(slot));
    let rows = statement!("SELECT wanted, 1 FROM (?) AS slots ORDER BY wanted", slots);
    (!names.is_empty()).then(|| lock_slots_sql(rows))
}

fn lock_slots_sql(rows: Statement) -> Statement {
    statement!(
        "/*M!110602 SET STATEMENT innodb_snapshot_isolation = OFF FOR */ \
         INSERT INTO synod_outbox_lock (slot, locked_count) ? ON DUPLICATE KEY UPDATE locked_count = locked_count + 1",
        rows
    )
}

/// Commits the row for a lock's fencing tokens, unless it exists.
pub(super) async fn insert_fence(database: &dyn SystemDatabase, name: &str) -> Result<(), ResourceError> {
    // The insert would wait for the row's current writer.
    let select = DIALECT.fill(
        "SELECT token FROM synod_fence WHERE name = ?",
        &[name.as_bytes().into()],
    );
    if database.change(&[select]).await?.rows.is_empty() {
        let insert = "INSERT IGNORE INTO synod_fence (name, token) VALUES (?, 0)";
        database
            .run_messaging(vec![statement!(insert, name.as_bytes())])
            .await?;
    }
    Ok(())
}

/// An expression that releases the locks of [`take_turn`], and with them all other named locks.
pub(super) const END_TURN: &str = "IF(@synod.has_turn, RELEASE_ALL_LOCKS(), 0)";

/// Waits for other transactions that insert one of these rows, each given as the parts of its key. It takes a named
/// lock per row, in the given order, which saves committing the rows first. Safety still rests on the rows' own locks.
pub(super) async fn take_turn<const N: usize>(
    connection: &mut dyn SqlConnection,
    rows: impl IntoIterator<Item = [&str; N]>,
) -> Result<(), ResourceError> {
    let mut script = "SET @synod.has_turn = TRUE; SELECT TRUE".to_owned();
    for key in rows {
        // Named locks are global to the server, and their names have at most 64 characters.
        let lock = " AND GET_LOCK(SHA2(CONCAT(CAST(DATABASE() AS BINARY), x'00', ?), 256), @@innodb_lock_wait_timeout) <=> 1";
        script.push_str(&DIALECT.fill(lock, &[key.join("\0").as_bytes().into()]));
    }
    match with_timeout(connection.run_script(script)).await?.value() {
        Some(SqlValue::Integer(1)) => Ok(()),
        _ => {
            Err(timeout_error("timed out waiting for another transaction on the same message or step").into())
        }
    }
}
