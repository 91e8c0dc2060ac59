//! The orders service on PostgreSQL: the SQL equivalent of [`orders`](crate::services::orders).

use std::error::Error;

use prost::Message as _;
use sqlx::PgConnection;
use synod::grpc::status;
use synod::outbox::{Message, Outbox};
use synod::stores::postgres::PostgresDatabase;
use synod::{Attached, IncomingCall, Participant};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::cli::OrdersArgs;
use crate::services::orders::{PLACED, with_consumers};
use crate::services::shop::orders::orders_server::{Orders, OrdersServer};
use crate::services::shop::orders::{Order, OrderPlaced, PlaceRequest, PlaceResponse};
use synod_examples::process;

const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS customers (
        name TEXT PRIMARY KEY,
        order_count BIGINT NOT NULL
    );
    CREATE TABLE IF NOT EXISTS orders (
        id TEXT PRIMARY KEY,
        customer TEXT NOT NULL REFERENCES customers,
        number BIGINT NOT NULL,
        sku TEXT NOT NULL,
        quantity BIGINT NOT NULL,
        UNIQUE (customer, number)
    );";

/// Increments and returns the customer's order count. The row stays locked until the global transaction
/// commits or aborts, so the sequence has no gaps.
async fn next_number(db: &mut PgConnection, customer: &str) -> sqlx::Result<i64> {
    sqlx::query_scalar(
        "INSERT INTO customers VALUES ($1, 1)
         ON CONFLICT (name) DO UPDATE SET order_count = customers.order_count + 1
         RETURNING order_count",
    )
    .bind(customer)
    .fetch_one(db)
    .await
}

/// Inserts the order. Returns `false` if its id already exists.
async fn insert_order(db: &mut PgConnection, id: &str, order: &Order, number: i64) -> sqlx::Result<bool> {
    let inserted = sqlx::query("INSERT INTO orders VALUES ($1, $2, $3, $4, $5) ON CONFLICT (id) DO NOTHING")
        .bind(id)
        .bind(&order.customer)
        .bind(number)
        .bind(&order.sku)
        .bind(i64::from(order.quantity))
        .execute(db)
        .await?;
    Ok(inserted.rows_affected() == 1)
}

struct OrdersService {
    database: Attached<PostgresDatabase>,
    outbox: Outbox<PostgresDatabase>,
}

#[tonic::async_trait]
impl Orders for OrdersService {
    async fn place(&self, request: Request<PlaceRequest>) -> Result<Response<PlaceResponse>, Status> {
        let txn = IncomingCall::of(&request)?;
        let PlaceRequest { order_id, order } = request.into_inner();
        let order = order.ok_or_else(|| Status::invalid_argument("missing field `order`"))?;
        let mut tx = txn.begin(&self.database).await?;
        // `tx` dereferences to the sqlx connection that runs the branch's local transaction. `status` gives a
        // deadlock or a broken connection a code that makes the caller retry.
        let number = next_number(&mut tx, &order.customer).await.map_err(status)?;
        let is_new = insert_order(&mut tx, &order_id, &order, number).await;
        if !is_new.map_err(status)? {
            return Err(Status::already_exists(format!("order {order_id} already exists")));
        }
        // Publish in the same local transaction, so the message is sent only if the global transaction
        // commits.
        let key = order.customer.clone();
        let placed = OrderPlaced {
            order_id,
            order: Some(order),
        };
        let message = Message::new(PLACED, placed.encode_to_vec()).key(key);
        self.outbox.publish(&mut tx, message).await?;
        tx.end();
        Ok(Response::new(PlaceResponse {}))
    }
}

/// Runs the service and its outbox relay until `shutdown`.
pub(crate) async fn run(args: OrdersArgs, shutdown: CancellationToken) -> Result<(), Box<dyn Error>> {
    let participant = Participant::builder()
        .coordinators(&args.participant.coordinators)
        .connect_lazy()?;
    let url = args.participant.service.database.to_string_lossy();
    let store = PostgresDatabase::open(&url).await?;
    sqlx::raw_sql(TABLES).execute(store.pool()).await?;
    // Attaching also recovers the branches that a previous run left in doubt.
    let database = participant.attach(store).await?;
    // The relay resends messages for which a previous run received no acknowledgement.
    let outbox = with_consumers(Outbox::builder(&database), &args)?.open().await?;
    let listener = TcpListener::from_std(process::bind(args.participant.service.listen)?)?;
    process::announce(listener.local_addr()?)?;
    Server::builder()
        .layer(
            participant
                .grpc_layer()
                .joining(&["/shop.orders.v1.Orders/Place"]),
        )
        .add_service(OrdersServer::new(OrdersService { database, outbox }))
        .serve_with_incoming_shutdown(
            TcpIncoming::from(listener).with_nodelay(Some(true)),
            shutdown.cancelled_owned(),
        )
        .await?;
    participant.shutdown().await;
    Ok(())
}
