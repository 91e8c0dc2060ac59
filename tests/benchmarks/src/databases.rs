//! A workload of transactions that update two databases. A transaction counts as complete when both updates
//! are visible.

use crate::stats::StatsCollector;
use crate::{ComparisonError, LoadArgs, stats};
use futures::future::try_join_all;
use std::cell::RefCell;
use std::time::{Duration, Instant};
use synod::Participant;
use synod::stores::redb::RedbResource;

/// Runs the workload. Creates the database files in the current directory.
pub(crate) async fn load(args: &LoadArgs) -> Result<serde_json::Value, ComparisonError> {
    let coordinators = args.endpoints.iter().map(|endpoint| format!("http://{endpoint}"));
    let participant = Participant::builder()
        .coordinators(coordinators)
        .connect()
        .await?;
    let mut databases = Vec::new();
    for index in 0..args.branches {
        let store = RedbResource::open(format!("{index}.redb"))?;
        databases.push(participant.attach(store).await?);
    }
    let since = Instant::now() + Duration::from_secs_f64(args.warm_up);
    let ends = since + Duration::from_secs_f64(args.seconds);
    let tally = RefCell::new(StatsCollector::new(since));
    // Each client updates its own row, so that there is no lock contention.
    let transactions = async |row: u32| {
        while Instant::now() < ends {
            let begun = Instant::now();
            let txn = participant.begin();
            let changes = databases.iter().map(|database| {
                txn.branch(database, async move |mut tx| {
                    Ok(tx.put("rows", row.to_be_bytes(), [0x5a; 100]).await?)
                })
            });
            try_join_all(changes).await?;
            txn.commit().await?.delivered(Duration::from_secs(10)).await?;
            tally.borrow_mut().end(begun, Instant::now());
        }
        Ok::<_, ComparisonError>(())
    };
    try_join_all((0..args.in_flight).map(transactions)).await?;
    participant.shutdown().await;
    Ok(stats(&tally.borrow(), 0))
}
