//! The program of the repository's README: both databases change, or neither does. Run this in two terminals:
//!
//! ```text
//! cargo run --bin synod -- dev
//! cargo run --bin first
//! ```
//!
//! The program leaves `wallets.redb` and `orders.redb` in this directory. A file belongs to the coordinator that it was
//! first used with. Each `synod dev` without `--data` starts a new coordinator: delete the files then.

use synod::{BoxError, Participant, RetryOptions, stores::redb::RedbResource};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let replicas = ["http://127.0.0.1:7401", "http://127.0.0.1:7402", "http://127.0.0.1:7403"];
    let participant = Participant::builder().coordinators(replicas).connect().await?;
    let wallets = participant.attach(RedbResource::open("wallets.redb")?).await?;
    let orders = participant.attach(RedbResource::open("orders.redb")?).await?;

    let buying = synod::retry(&participant, RetryOptions::default(), async |txn| {
        txn.branch(&orders, async |mut tx| Ok(tx.put("orders", "order-1", "2 bolts").await?)).await?;
        let paying = txn.branch(&wallets, async |mut tx| {
            let cents = tx.get_u64_for_update("wallets", "ada").await?.unwrap_or(1000);
            Ok(tx.put_u64("wallets", "ada", cents.checked_sub(450).ok_or("ada cannot pay")?).await?)
        });
        Ok(paying.await?)
    });
    let (_, committed) = buying.await?; // Both databases change, or neither does.
    println!("ada has paid for order-1, in transaction {}", committed.gtid());
    participant.shutdown().await;
    Ok(())
}
