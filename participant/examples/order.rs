//! The initiator from `participant/README.md`, which describes how to run it.
#![allow(unreachable_pub, reason = "the generated code is a program's own here")]

use shop::{ReserveRequest, inventory_client::InventoryClient};
use std::time::Duration;
use synod::{BoxError, Participant, RetryOptions, stores::redb::RedbResource};
use tonic::transport::Endpoint;

mod shop {
    include!("../src/doctest/shop.rs");
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let quantity: u64 = std::env::args().nth(1).ok_or("how many bolts?")?.parse()?;
    let replicas = ["http://127.0.0.1:7401", "http://127.0.0.1:7402", "http://127.0.0.1:7403"];
    let participant = Participant::builder().coordinators(replicas).connect().await?;
    let orders = participant.attach(RedbResource::open("orders.redb")?).await?;
    let inventory = Endpoint::from_static("http://127.0.0.1:9001").connect_lazy();

    let ordering = synod::retry(&participant, RetryOptions::default(), async |txn| {
        // Our own database: the order.
        let (id, order) = (txn.gtid().to_string(), format!("{quantity} bolts"));
        txn.branch(&orders, async move |mut tx| Ok(tx.put("orders", id, order).await?)).await?;
        // The other service's database: what it takes from the stock.
        let request = ReserveRequest { sku: "bolt".to_owned(), quantity };
        let reserved = txn.client(&inventory, InventoryClient::new).reserve(request).await?;
        Ok(reserved.into_inner().left)
    });
    // The commit is final when this returns; it is visible in both databases when the next line returns.
    let (left, committed) = ordering.await?;
    committed.delivered(Duration::from_secs(5)).await?;

    println!("ordered {quantity} bolts, {left} are left, in transaction {}", committed.gtid());
    participant.shutdown().await;
    Ok(())
}
