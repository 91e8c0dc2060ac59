//! The inventory service from `participant/README.md`, which describes how to run it.
#![allow(unreachable_pub, reason = "the generated code is a program's own here")]

use shop::inventory_server::{Inventory, InventoryServer};
use shop::{ReserveReply, ReserveRequest};
use synod::{BoxError, Participant, Resource, stores::redb::RedbResource};
use tonic::{Request, Response, Status, transport::Server};

mod shop {
    include!("../src/doctest/shop.rs");
}

struct InventoryService {
    database: Resource<RedbResource>,
}

#[tonic::async_trait]
impl Inventory for InventoryService {
    async fn reserve(&self, request: Request<ReserveRequest>) -> Result<Response<ReserveReply>, Status> {
        self.database
            .branch(request, async |mut tx, ReserveRequest { sku, quantity }| {
                // The row is locked from here until the transaction's outcome. The first time there are ten of everything.
                let stock = tx.get_u64_for_update("stock", &sku).await?.unwrap_or(10);
                let too_few = || Status::out_of_range(format!("only {stock} are left"));
                let left = stock.checked_sub(quantity).ok_or_else(too_few)?;
                tx.put_u64("stock", &sku, left).await?;
                Ok(ReserveReply { left })
            })
            .await
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let replicas = ["http://127.0.0.1:7401", "http://127.0.0.1:7402", "http://127.0.0.1:7403"];
    let participant = Participant::builder().coordinators(replicas).connect_lazy()?;
    let database = participant.attach(RedbResource::open("inventory.redb")?).await?;
    Server::builder()
        .layer(participant.layer())
        .add_service(InventoryServer::new(InventoryService { database }))
        .serve("127.0.0.1:9001".parse()?)
        .await?;
    Ok(())
}
