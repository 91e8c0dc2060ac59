//! The orders service: a participant that writes a row for each order and publishes a message for it through
//! the outbox.

use std::error::Error;

use prost::Message as _;
use synod::grpc::{AdminAccess, InboxSink};
use synod::outbox::OutboxStore;
use synod::outbox::{Consumer, Message, Outbox, OutboxBuilder, OutboxError};
use synod::stores::redb::{InsertResult, RedbDatabase};
use synod::{Attached, IncomingCall, Participant};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use super::shop::orders::orders_server::{Orders, OrdersServer};
use super::shop::orders::{OrderPlaced, OrderRow, PlaceRequest, PlaceResponse};
use crate::cli::OrdersArgs;
use synod_examples::process;

/// Maps order id to an encoded `OrderRow`.
pub(super) const ORDERS: &str = "orders";

/// Maps customer to order count, in the encoding of `put_u64`.
const CUSTOMERS: &str = "customers";

/// Topic of `OrderPlaced` messages.
pub(crate) const PLACED: &str = "orders.placed";

struct OrdersService {
    database: Attached<RedbDatabase>,
    outbox: Outbox<RedbDatabase>,
}

#[tonic::async_trait]
impl Orders for OrdersService {
    async fn place(&self, request: Request<PlaceRequest>) -> Result<Response<PlaceResponse>, Status> {
        let txn = IncomingCall::of(&request)?;
        let PlaceRequest { order_id, order } = request.into_inner();
        let order = order.ok_or_else(|| Status::invalid_argument("missing field `order`"))?;
        let mut tx = txn.begin(&self.database).await?;
        // Locks the customer's row until the global transaction commits or aborts, so the sequence has no
        // gaps.
        let order_count = tx.get_u64_for_update(CUSTOMERS, &order.customer).await?;
        let number = order_count.unwrap_or(0) + 1;
        tx.put_u64(CUSTOMERS, &order.customer, number).await?;
        let row = OrderRow {
            order: Some(order.clone()),
            number,
        };
        // The unique order id prevents a retry from placing the order twice.
        if tx.insert(ORDERS, &order_id, row.encode_to_vec()).await? == InsertResult::AlreadyExists {
            return Err(Status::already_exists(format!("order {order_id} already exists")));
        }
        // Publish in the branch, so the message is sent if and only if the global transaction commits. A
        // customer's messages arrive in publication order.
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

/// Sends the messages to each consumer's inbox, or to Kafka.
pub(crate) fn with_consumers<S: OutboxStore>(
    outbox: OutboxBuilder<S>,
    args: &OrdersArgs,
) -> Result<OutboxBuilder<S>, OutboxError> {
    if let Some(topic) = &args.participant.service.kafka {
        return Ok(outbox.consumer(crate::kafka::consumer(topic)?.topic(PLACED)));
    }
    let notifications = InboxSink::new(&args.notifications, "notifications")?;
    let billing = InboxSink::new(&args.billing, "billing")?;
    Ok(outbox
        .consumer(Consumer::new("notifications", notifications).topic(PLACED))
        .consumer(Consumer::new("billing", billing).topic(PLACED)))
}

/// Runs the service and its outbox relay until `shutdown`.
pub(crate) async fn run(args: OrdersArgs, shutdown: CancellationToken) -> Result<(), Box<dyn Error>> {
    let participant = Participant::builder()
        .coordinators(&args.participant.coordinators)
        .connect_lazy()?;
    // Attaching also recovers the branches that a previous run left in doubt.
    let database = participant
        .attach(RedbDatabase::open(&args.participant.service.database)?)
        .await?;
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
        // Admin API for inspecting the backlog and dead letters.
        .add_service(database.admin_server(AdminAccess::Insecure))
        .add_service(OrdersServer::new(OrdersService { database, outbox }))
        .serve_with_incoming_shutdown(
            TcpIncoming::from(listener).with_nodelay(Some(true)),
            shutdown.cancelled_owned(),
        )
        .await?;
    participant.shutdown().await;
    Ok(())
}
