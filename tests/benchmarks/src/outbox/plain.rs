//! The baseline: an outbox as an application's developers would write it. It applies each message exactly once, but
//! keeps no order between concurrent writers of a key, and has no retries, dead letters, failover or network hop.

use super::sender::Purchase;
use super::{Destination, TOPIC};
use crate::ComparisonError;
use crate::shop::remove_stock;
use sqlx::{Connection as _, PgConnection, query, query_as, query_scalar};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Number of relays. Each serves the keys of one partition.
pub(super) const PARTITION_COUNT: i32 = 4;

/// How long a relay waits after it has found no rows.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) const OUTBOX_TABLE: &str = "CREATE TABLE outbox (partition INT, id BIGSERIAL, topic TEXT NOT NULL, \
    key BYTEA NOT NULL, body BYTEA NOT NULL, PRIMARY KEY (partition, id))";

pub(super) const INBOX_TABLE: &str = "CREATE TABLE inbox (id BIGINT PRIMARY KEY)";

/// The id, key and body of a message.
pub(super) type OutboxRow = (i64, Vec<u8>, Vec<u8>);

pub(super) async fn publish(tx: &mut PgConnection, purchase: Purchase) -> Result<(), sqlx::Error> {
    let insert = query("INSERT INTO outbox (partition, topic, key, body) VALUES ($1, $2, $3, $4)");
    let insert = insert.bind(purchase.item % PARTITION_COUNT).bind(TOPIC);
    insert
        .bind(purchase.key())
        .bind(purchase.body())
        .execute(tx)
        .await?;
    Ok(())
}

/// Relays one partition until an error occurs.
pub(super) async fn relay(
    url: String,
    partition: i32,
    destination: Arc<impl Destination>,
    delivered_count: Arc<AtomicUsize>,
) -> Result<(), ComparisonError> {
    let mut sales = PgConnection::connect(&url).await?;
    loop {
        let select = query_as("SELECT id, key, body FROM outbox WHERE partition = $1 ORDER BY id LIMIT 256");
        let rows: Vec<OutboxRow> = select.bind(partition).fetch_all(&mut sales).await?;
        if rows.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        destination.deliver(partition, &rows).await?;
        delivered_count.fetch_add(rows.len(), Ordering::Relaxed);
        let delete = query("DELETE FROM outbox WHERE partition = $1 AND id = ANY($2)");
        delete
            .bind(partition)
            .bind(ids(&rows))
            .execute(&mut sales)
            .await?;
    }
}

/// Applies the messages that are not duplicates, in one transaction.
pub(super) async fn apply(warehouse: &mut PgConnection, rows: &[OutboxRow]) -> Result<(), ComparisonError> {
    let mut tx = warehouse.begin().await?;
    let insert = query_scalar("INSERT INTO inbox SELECT unnest($1) ON CONFLICT DO NOTHING RETURNING id");
    let new_ids: Vec<i64> = insert.bind(ids(rows)).fetch_all(&mut *tx).await?;
    let new_ids = BTreeSet::from_iter(new_ids);
    for (id, key, body) in rows {
        if new_ids.contains(id) {
            let purchase = Purchase::decode(key, body)?;
            remove_stock(&mut tx, purchase.number, purchase.item).await?;
        }
    }
    Ok(tx.commit().await?)
}

pub(super) async fn is_empty(sales: &mut PgConnection) -> Result<bool, sqlx::Error> {
    let select = query_scalar("SELECT NOT EXISTS (SELECT FROM outbox)");
    select.fetch_one(sales).await
}

fn ids(rows: &[OutboxRow]) -> Vec<i64> {
    rows.iter().map(|(id, ..)| *id).collect()
}
