//! The initiator: one global transaction for each order.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use synod::{Committed, ConnectError, Participant, RetryError, RetryOptions};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::audit::{Verdict, row};
use crate::input::{Order, Stock};
use crate::kills::Turn;
use crate::services::shop::inventory::inventory_client::InventoryClient;
use crate::services::shop::inventory::{FillRequest, ReserveRequest, StockItem};
use crate::services::shop::orders::PlaceRequest;
use crate::services::shop::orders::orders_client::OrdersClient;
use synod_examples::cluster::endpoint;
use synod_proto::v1::outbox_admin_client::OutboxAdminClient;
use synod_proto::v1::{ConsumerStatus, OutboxStatusRequest};

/// An attempt fails only by a lock conflict or an outage. So many attempts outlast an election or a service's restart.
const ATTEMPT_COUNT_MAX: u32 = 200;

/// The pauses between two attempts, at most.
const PAUSE: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// How long all effects together may take to reach the services after the last commit.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// How often the outbox is asked how far it is.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How many deliveries are asked for at the same time.
const DELIVERY_COUNT: usize = 256;

/// How many skus go into one message: far below gRPC's limit of 4 MiB for one.
const FILL_COUNT: usize = 1000;

/// The workload could not be finished. A refused order is no error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WorkloadError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("the inventory could not be filled: {0}")]
    Fill(#[from] Status),
    #[error("order {order}: {source}")]
    Order {
        order: String,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// The initiator, connected to the coordinator and to both services.
#[derive(Debug)]
pub(crate) struct Shop {
    participant: Participant,
    orders: Channel,
    inventory: Channel,
}

/// How one order went.
#[derive(Debug)]
struct Placing {
    /// Its place in the input.
    index: usize,
    /// `None` if it was refused.
    committed: Option<Committed>,
    began_at: Instant,
    recorded_at: Instant,
    transactions: u64,
}

/// How all orders went, in the order of the input.
#[derive(Debug)]
pub(crate) struct Workload(Vec<Placing>);

impl Shop {
    /// Connects to the coordinator and, at the first call, to the services.
    pub(crate) async fn open(
        coordinators: &[String],
        orders: SocketAddr,
        inventory: SocketAddr,
    ) -> Result<Self, WorkloadError> {
        let participant = Participant::builder()
            .coordinators(coordinators)
            .connect()
            .await?;
        Ok(Self {
            participant,
            orders: endpoint(orders).connect_lazy(),
            inventory: endpoint(inventory).connect_lazy(),
        })
    }

    /// Puts the stock into inventory's database: a plain call, outside any global transaction.
    pub(crate) async fn fill(&self, stock: &Stock) -> Result<(), WorkloadError> {
        let items: Vec<_> = stock
            .iter()
            .map(|(sku, &quantity)| StockItem {
                sku: sku.clone(),
                quantity,
            })
            .collect();
        for items in items.chunks(FILL_COUNT) {
            InventoryClient::new(self.inventory.clone())
                .fill(FillRequest {
                    items: items.to_vec(),
                })
                .await?;
        }
        Ok(())
    }

    /// Places every order, `in_flight` of them at the same time.
    pub(crate) async fn place_all(
        &self,
        orders: &[Order],
        in_flight: u16,
        turn: &Turn,
    ) -> Result<Workload, WorkloadError> {
        let placing = stream::iter(orders.iter().enumerate()).map(async |(index, order)| {
            turn.of(index).await;
            let placing = self.place(index, order).await?;
            turn.decided();
            Ok::<_, WorkloadError>(placing)
        });
        let mut placed: Vec<_> = placing
            .buffer_unordered(usize::from(in_flight))
            .try_collect()
            .await?;
        placed.sort_unstable_by_key(|placing| placing.index);
        Ok(Workload(placed))
    }

    /// Places one order in both services, or in neither.
    async fn place(&self, index: usize, order: &Order) -> Result<Placing, WorkloadError> {
        let began_at = Instant::now();
        let transactions = Cell::new(0);
        let options = RetryOptions::default()
            .attempt_count_max(ATTEMPT_COUNT_MAX)
            .pauses(PAUSE, PAUSE_MAX);
        // Runs the closure in a global transaction and commits, and does both again after a conflict or an outage. An
        // aborted attempt leaves nothing behind, and the order's id prevents a second row in any case.
        let result = synod::retry(&self.participant, options, async |txn| {
            transactions.set(transactions.get() + 1);
            let mut orders = txn.client(&self.orders, OrdersClient::new);
            let mut inventory = txn.client(&self.inventory, InventoryClient::new);
            orders
                .place(PlaceRequest {
                    order_id: order.id.clone(),
                    order: Some(row(order)),
                })
                .await?;
            inventory
                .reserve(ReserveRequest {
                    sku: order.sku.clone(),
                    quantity: order.quantity,
                })
                .await?;
            Ok(())
        });
        let committed = match result.await {
            Ok(((), committed)) => Some(committed),
            Err(RetryError::Work { source, .. }) if is_out_of_stock(source.as_ref()) => None,
            Err(error) => return Err(failed(order, error.into())),
        };
        let recorded_at = Instant::now();
        let gtid = committed.as_ref().map(Committed::gtid);
        tracing::debug!(order = order.id, sku = order.sku, ?gtid, took = ?recorded_at - began_at, "recorded");
        Ok(Placing {
            index,
            committed,
            began_at,
            recorded_at,
            transactions: transactions.get(),
        })
    }

    /// Waits until both services have confirmed the effects of each placed order, so that their databases show them. Returns
    /// how many have.
    pub(crate) async fn await_delivery(&self, workload: &Workload) -> usize {
        let deadline = Instant::now() + DELIVERY_TIMEOUT;
        let delivered = stream::iter(workload.0.iter().filter_map(|placing| placing.committed.as_ref()))
            .map(|committed| committed.delivered(deadline.saturating_duration_since(Instant::now())))
            .buffer_unordered(DELIVERY_COUNT);
        delivered
            .filter(|delivered| std::future::ready(delivered.is_ok()))
            .count()
            .await
    }

    /// Waits until both consumers have confirmed every message of orders' outbox. Returns what is missing, if the time is up
    /// before, or if there is a dead letter, which would wait for ever.
    pub(crate) async fn await_messages(&self) -> Vec<String> {
        let mut outbox = OutboxAdminClient::new(self.orders.clone());
        let deadline = Instant::now() + DELIVERY_TIMEOUT;
        loop {
            let missing = match outbox.status(OutboxStatusRequest {}).await {
                Ok(status) => {
                    let status = status.into_inner();
                    if status.scheduled_count == 0
                        && status
                            .consumers
                            .iter()
                            .all(|consumer| missing(consumer).is_none())
                    {
                        return Vec::new();
                    }
                    let is_dead = status.consumers.iter().any(|consumer| consumer.dead_count > 0);
                    let missing: Vec<_> = status.consumers.iter().filter_map(missing).collect();
                    if is_dead {
                        return missing;
                    }
                    missing
                }
                Err(status) => vec![format!("orders' outbox cannot be asked: {status}")],
            };
            if Instant::now() >= deadline {
                return missing;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends the session with the coordinator.
    pub(crate) async fn close(self) {
        self.participant.shutdown().await;
    }
}

/// What a consumer has not confirmed.
fn missing(consumer: &ConsumerStatus) -> Option<String> {
    let ConsumerStatus {
        consumer,
        undelivered_count,
        dead_count,
        last_error,
        ..
    } = consumer;
    if *dead_count > 0 {
        return Some(format!("{consumer} has {dead_count} dead letter(s)"));
    }
    let why = if last_error.is_empty() {
        String::new()
    } else {
        format!(": {last_error}")
    };
    (*undelivered_count > 0)
        .then(|| format!("{consumer} has not confirmed {undelivered_count} message(s){why}"))
}

fn is_out_of_stock(error: &(dyn std::error::Error + 'static)) -> bool {
    error
        .downcast_ref::<Status>()
        .is_some_and(|status| status.code() == Code::OutOfRange)
}

fn failed(order: &Order, source: Box<dyn std::error::Error + Send + Sync>) -> WorkloadError {
    WorkloadError::Order {
        order: order.id.clone(),
        source,
    }
}

impl Workload {
    pub(crate) fn verdicts(&self) -> Vec<Verdict> {
        self.0
            .iter()
            .map(|placing| {
                if placing.committed.is_some() {
                    Verdict::Placed
                } else {
                    Verdict::Refused
                }
            })
            .collect()
    }

    pub(crate) fn placed_count(&self) -> usize {
        self.commits().len()
    }

    /// When each commit was known.
    pub(crate) fn commits(&self) -> Vec<Instant> {
        self.0
            .iter()
            .filter(|placing| placing.committed.is_some())
            .map(|placing| placing.recorded_at)
            .collect()
    }

    pub(crate) fn latencies(&self) -> Vec<Duration> {
        self.0
            .iter()
            .map(|placing| placing.recorded_at - placing.began_at)
            .collect()
    }

    pub(crate) fn transactions(&self) -> u64 {
        self.0.iter().map(|placing| placing.transactions).sum()
    }

    /// From the first begin to the last outcome.
    pub(crate) fn elapsed(&self) -> Duration {
        let began_at = self.0.iter().map(|placing| placing.began_at).min();
        let recorded_at = self.0.iter().map(|placing| placing.recorded_at).max();
        began_at
            .zip(recorded_at)
            .map_or(Duration::ZERO, |(began_at, recorded_at)| recorded_at - began_at)
    }
}
