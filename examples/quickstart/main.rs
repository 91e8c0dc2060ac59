//! One atomic transaction across two databases. Run these commands in two terminals:
//!
//! ```text
//! synod dev
//! cargo run -p synod-examples --bin quickstart
//! ```
//!
//! The example creates `wallets.redb` and `orders.redb` in the current directory. Each file is bound to the
//! first coordinator it is used with. `synod dev` without `--data` starts a new coordinator every time, so
//! delete the files after restarting it.

use synod::{BoxError, Participant, stores::redb::RedbDatabase};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let replicas = ["http://127.0.0.1:7401", "http://127.0.0.1:7402", "http://127.0.0.1:7403"];
    let participant = Participant::builder().coordinators(replicas).connect().await?;
    let wallets = participant.attach(RedbDatabase::open("wallets.redb")?).await?;
    let orders = participant.attach(RedbDatabase::open("orders.redb")?).await?;

    let buying = participant.transaction(async |txn| {
        let (mut order, mut wallet) = (txn.begin(&orders).await?, txn.begin(&wallets).await?);
        order.put("orders", "order-1", "2 bolts").await?;
        let cents = wallet.get_u64_for_update("wallets", "ada").await?.unwrap_or(1000);
        wallet.put_u64("wallets", "ada", cents.checked_sub(450).ok_or("insufficient funds")?).await?;
        order.end(); // Dropping a local transaction without `end` is a vote to abort.
        wallet.end();
        Ok::<_, BoxError>(txn.gtid())
    });
    let gtid = buying.await?; // Atomic across both databases.
    println!("committed order-1 and its payment in transaction {gtid}");
    participant.shutdown().await;
    Ok(())
}
