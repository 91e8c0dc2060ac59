//! A workload of transactions that update two databases. A transaction counts as complete when both updates
//! are visible.

use crate::stats::StatsCollector;
use crate::{ComparisonError, LoadArgs, stats};
use futures::future::try_join_all;
use std::cell::RefCell;
use std::time::{Duration, Instant};
use synod::stores::redb::RedbDatabase;
use synod::{Participant, Transaction, TransactionOptions};

/// Long enough that an overloaded database lowers the throughput instead of failing the run.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the workload. Creates the database files in the current directory.
pub(crate) async fn load(args: &LoadArgs) -> Result<serde_json::Value, ComparisonError> {
    let coordinators = args.endpoints.iter().map(|endpoint| format!("http://{endpoint}"));
    let participant = Participant::builder()
        .coordinators(coordinators)
        .connect()
        .await?;
    let mut databases = Vec::new();
    for index in 0..args.branches {
        let store = RedbDatabase::open(format!("{index}.redb"))?;
        databases.push(participant.attach(store).await?);
    }
    let since = Instant::now() + Duration::from_secs_f64(args.warm_up);
    let ends = since + Duration::from_secs_f64(args.seconds);
    let tally = RefCell::new(StatsCollector::new(since));
    // Each client updates its own row, so that there is no lock contention.
    let transactions = async |row: u32| {
        while Instant::now() < ends {
            let begun = Instant::now();
            let txn = begin(&participant);
            let changes = databases.iter().map(async |database| {
                let mut tx = txn.begin(database).await?;
                tx.put("rows", row.to_be_bytes(), [0x5a; 100]).await?;
                tx.end();
                Ok::<_, ComparisonError>(())
            });
            try_join_all(changes).await?;
            commit_until_visible(txn).await?;
            tally.borrow_mut().end(begun, Instant::now());
        }
        Ok::<_, ComparisonError>(())
    };
    try_join_all((0..args.in_flight).map(transactions)).await?;
    participant.shutdown().await;
    Ok(stats(&tally.borrow(), 0))
}

/// Begins a transaction for [`commit_until_visible`].
pub(crate) fn begin(participant: &Participant) -> Transaction {
    participant
        .begin_with(TransactionOptions::default().visibility_timeout(VISIBILITY_TIMEOUT))
        .unwrap()
}

/// Commits, and fails unless every database shows the changes, so that unfinished work is never counted.
pub(crate) async fn commit_until_visible(txn: Transaction) -> Result<(), ComparisonError> {
    let committed = txn.commit().await?;
    match committed.is_visible() {
        true => Ok(()),
        false => Err(format!("{} is not visible after {VISIBILITY_TIMEOUT:?}", committed.gtid()).into()),
    }
}
