//! The warehouse database as a destination. Synod reaches it through the gRPC inbox, and the plain relays directly.

use super::plain::{self, OutboxRow, PARTITION_COUNT};
use super::sender::Purchase;
use super::servers::Servers;
use super::{Destination, TOPIC};
use crate::ComparisonError;
use crate::shop::remove_stock;
use sqlx::{Connection as _, PgConnection, query_as};
use std::time::Duration;
use synod::BoxError;
use synod::grpc::{InboxAccess, InboxSink};
use synod::inbox::{Delivery, HandlerTransaction, Inbox};
use synod::outbox::Sink;
use synod::stores::postgres::PostgresDatabase;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

const INBOX_NAME: &str = "warehouse";

pub(super) struct Warehouse {
    pub(super) url: String,
    /// The inbox's retention, if it is not the default.
    retention: Option<Duration>,
    has_batch_handler: bool,
    /// One for each plain relay.
    connections: Vec<Mutex<PgConnection>>,
}

impl Warehouse {
    pub(super) async fn create(
        servers: &Servers,
        retention: Option<Duration>,
    ) -> Result<Self, ComparisonError> {
        let url = servers.create_warehouse().await?;
        let mut connections = Vec::new();
        for _ in 0..PARTITION_COUNT {
            connections.push(Mutex::new(PgConnection::connect(&url).await?));
        }
        Ok(Self {
            url,
            retention,
            has_batch_handler: false,
            connections,
        })
    }

    pub(super) fn with_batch_handler(mut self) -> Self {
        self.has_batch_handler = true;
        self
    }
}

/// Runs the same statements as the plain relay, even for a batch, so that the ratio shows only the inbox's cost.
async fn apply(
    deliveries: Vec<Delivery>,
    mut tx: HandlerTransaction<PostgresDatabase>,
) -> Result<(), BoxError> {
    for delivery in deliveries {
        let purchase = Purchase::decode(&delivery.key, &delivery.body)?;
        remove_stock(&mut tx, purchase.number, purchase.item).await?;
    }
    Ok(())
}

impl Destination for Warehouse {
    async fn sink(&self) -> Result<impl Sink, ComparisonError> {
        let store = PostgresDatabase::open(&self.url).await?;
        let inbox = Inbox::builder(&store, INBOX_NAME);
        let mut inbox = match self.has_batch_handler {
            true => inbox.handle_batch(TOPIC, apply),
            false => inbox.handle(TOPIC, |delivery, tx| apply(vec![delivery], tx)),
        };
        if let Some(retention) = self.retention {
            inbox = inbox.retention(retention);
        }
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = format!("http://{}", listener.local_addr()?);
        let server = Server::builder().add_service(inbox.open().await?.server(InboxAccess::Insecure));
        tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true))));
        Ok(InboxSink::new(address, INBOX_NAME)?)
    }

    async fn deliver(&self, partition: i32, rows: &[OutboxRow]) -> Result<(), ComparisonError> {
        let mut connection = self.connections[usize::try_from(partition)?].lock().await;
        plain::apply(&mut connection, rows).await
    }

    async fn delivered(&self) -> Result<Vec<(i32, i32)>, ComparisonError> {
        // The handlers store the purchase number as the customer.
        let select = query_as("SELECT item, customer FROM movements ORDER BY id");
        Ok(select.fetch_all(&mut *self.connections[0].lock().await).await?)
    }
}
