//! The inventory service on MySQL or MariaDB: the SQL equivalent of [`inventory`](crate::services::inventory).

use std::error::Error;

use sqlx::{MySqlConnection, MySqlPool};
use synod::grpc::status;
use synod::stores::mysql::MySqlDatabase;
use synod::{Attached, IncomingCall, Participant};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::cli::ParticipantArgs;
use crate::services::shop::inventory::inventory_server::{Inventory, InventoryServer};
use crate::services::shop::inventory::{
    FillRequest, FillResponse, ReserveRequest, ReserveResponse, StockItem,
};
use synod_examples::process;

/// The binary collation distinguishes names that differ only in case, accents or spaces.
const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS stock (
        sku VARCHAR(200) COLLATE utf8mb4_nopad_bin PRIMARY KEY,
        quantity BIGINT UNSIGNED NOT NULL
    ) ENGINE = InnoDB";

/// Returns the remaining quantity of a SKU, or `None` if the SKU is unknown. The row stays locked until the
/// global transaction commits or aborts, so it cannot change between this read and the write.
async fn stock_for_update(db: &mut MySqlConnection, sku: &str) -> sqlx::Result<Option<u64>> {
    sqlx::query_scalar("SELECT quantity FROM stock WHERE sku = ? FOR UPDATE")
        .bind(sku)
        .fetch_optional(db)
        .await
}

async fn take_from_stock(db: &mut MySqlConnection, sku: &str, quantity: u32) -> sqlx::Result<()> {
    sqlx::query("UPDATE stock SET quantity = quantity - ? WHERE sku = ?")
        .bind(quantity)
        .bind(sku)
        .execute(db)
        .await?;
    Ok(())
}

/// Loads the initial stock in a plain sqlx transaction. No other service participates, so Synod is not
/// involved.
async fn fill_stock(pool: &MySqlPool, items: &[StockItem]) -> sqlx::Result<()> {
    let mut tx = pool.begin().await?;
    for StockItem { sku, quantity } in items {
        sqlx::query("INSERT INTO stock VALUES (?, ?)")
            .bind(sku)
            .bind(quantity)
            .execute(&mut *tx)
            .await?;
    }
    tx.commit().await
}

struct InventoryService {
    database: Attached<MySqlDatabase>,
}

#[tonic::async_trait]
impl Inventory for InventoryService {
    async fn reserve(&self, request: Request<ReserveRequest>) -> Result<Response<ReserveResponse>, Status> {
        let txn = IncomingCall::of(&request)?;
        let ReserveRequest { sku, quantity } = request.get_ref();
        let mut tx = txn.begin(&self.database).await?;
        // `tx` dereferences to the sqlx connection that runs the branch's local transaction. `status` gives a
        // deadlock or a broken connection a code that makes the caller retry.
        let stock = stock_for_update(&mut tx, sku).await.map_err(status)?;
        let stock = stock.ok_or_else(|| Status::not_found(format!("unknown SKU {sku}")))?;
        let Some(left) = stock.checked_sub(u64::from(*quantity)) else {
            return Err(Status::out_of_range(format!(
                "insufficient stock of {sku}: {quantity} requested, {stock} available"
            )));
        };
        take_from_stock(&mut tx, sku, *quantity).await.map_err(status)?;
        tx.end();
        Ok(Response::new(ReserveResponse { left }))
    }

    async fn fill(&self, request: Request<FillRequest>) -> Result<Response<FillResponse>, Status> {
        let pool = self.database.pool();
        fill_stock(pool, &request.get_ref().items).await.map_err(status)?;
        Ok(Response::new(FillResponse {}))
    }
}

/// Runs the service until `shutdown`.
pub(crate) async fn run(args: ParticipantArgs, shutdown: CancellationToken) -> Result<(), Box<dyn Error>> {
    let participant = Participant::builder()
        .coordinators(&args.coordinators)
        .connect_lazy()?;
    let database = MySqlDatabase::open(&args.service.database.to_string_lossy()).await?;
    sqlx::raw_sql(TABLES).execute(database.pool()).await?;
    // Attaching also recovers the branches that a previous run left in doubt.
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
