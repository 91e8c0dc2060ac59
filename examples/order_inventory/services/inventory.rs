//! The inventory service: a participant with one table, which holds the remaining quantity of each SKU.

use std::error::Error;

use synod::stores::redb::RedbDatabase;
use synod::{Attached, IncomingCall, Participant};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use super::shop::inventory::inventory_server::{Inventory, InventoryServer};
use super::shop::inventory::{FillRequest, FillResponse, ReserveRequest, ReserveResponse, StockItem};
use crate::cli::ParticipantArgs;
use synod_examples::process;

/// Maps SKU to quantity, in the encoding of `put_u64`.
pub(super) const STOCK: &str = "stock";

struct InventoryService {
    database: Attached<RedbDatabase>,
}

#[tonic::async_trait]
impl Inventory for InventoryService {
    async fn reserve(&self, request: Request<ReserveRequest>) -> Result<Response<ReserveResponse>, Status> {
        let txn = IncomingCall::of(&request)?;
        let ReserveRequest { sku, quantity } = request.get_ref();
        let mut tx = txn.begin(&self.database).await?;
        // Locks the row until the global transaction commits or aborts.
        let stock = tx.get_u64_for_update(STOCK, sku).await?;
        let stock = stock.ok_or_else(|| Status::not_found(format!("unknown SKU {sku}")))?;
        let Some(left) = stock.checked_sub(u64::from(*quantity)) else {
            // Returning without `end` rolls the branch back, and is a vote to abort.
            return Err(Status::out_of_range(format!(
                "insufficient stock of {sku}: {quantity} requested, {stock} available"
            )));
        };
        tx.put_u64(STOCK, sku, left).await?;
        // The layer prepares the branch when this method returns, and adds its vote to the response.
        tx.end();
        Ok(Response::new(ReserveResponse { left }))
    }

    async fn fill(&self, request: Request<FillRequest>) -> Result<Response<FillResponse>, Status> {
        // No other service participates, so a local transaction is enough.
        let mut tx = self.database.begin_local()?;
        for StockItem { sku, quantity } in request.into_inner().items {
            tx.put_u64(STOCK, sku, quantity).await?;
        }
        tx.commit().await?;
        Ok(Response::new(FillResponse {}))
    }
}

/// Runs the service until `shutdown`.
pub(crate) async fn run(args: ParticipantArgs, shutdown: CancellationToken) -> Result<(), Box<dyn Error>> {
    let participant = Participant::builder()
        .coordinators(&args.coordinators)
        .connect_lazy()?;
    // Attaching also recovers the branches that a previous run left in doubt.
    let database = RedbDatabase::open(&args.service.database)?;
    let database = participant.attach(database).await?;
    let listener = TcpListener::from_std(process::bind(args.service.listen)?)?;
    process::announce(listener.local_addr()?)?;
    let joining = ["/shop.inventory.v1.Inventory/Reserve"];
    Server::builder()
        .layer(participant.grpc_layer().joining(&joining))
        .add_service(InventoryServer::new(InventoryService { database }))
        .serve_with_incoming_shutdown(
            TcpIncoming::from(listener).with_nodelay(Some(true)),
            shutdown.cancelled_owned(),
        )
        .await?;
    participant.shutdown().await;
    Ok(())
}
