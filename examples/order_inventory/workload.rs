//! The initiator, which runs one global transaction per order.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use synod::{Committed, ConnectError, Participant, RetryOptions};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::audit::{OrderOutcome, row};
use crate::input::{Order, Stock};
use crate::kills::KillSchedule;
use crate::services::shop::inventory::inventory_client::InventoryClient;
use crate::services::shop::inventory::{FillRequest, ReserveRequest, StockItem};
use crate::services::shop::orders::PlaceRequest;
use crate::services::shop::orders::orders_client::OrdersClient;
use synod_examples::cluster::endpoint;

/// Maximum number of attempts per order. Attempts fail only on lock conflicts and outages, and this many
/// outlast an election or a service restart.
const MAX_ATTEMPTS: u32 = 200;

/// Initial and maximum backoff between attempts.
const INITIAL_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// Maximum time to wait for all deliveries after the last commit.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of deliveries awaited concurrently.
const DELIVERY_CONCURRENCY: usize = 256;

/// Number of SKUs per `Fill` request, which keeps it well below gRPC's 4 MiB message limit.
const FILL_BATCH_SIZE: usize = 1000;

/// Error that stops the workload. A rejected order is not an error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WorkloadError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("cannot load the stock: {0}")]
    Fill(#[from] Status),
    #[error("order {order}: {source}")]
    Order { order: String, source: Status },
}

/// The initiator, with connections to the coordinator and both participants.
#[derive(Debug)]
pub(crate) struct OrderInitiator {
    participant: Participant,
    orders: Channel,
    inventory: Channel,
}

/// Result and timing of one order.
#[derive(Debug)]
struct OrderResult {
    /// Position of the order in the input.
    index: usize,
    /// `None` if the order was rejected.
    committed: Option<Committed>,
    began_at: Instant,
    recorded_at: Instant,
    transactions: u64,
}

/// Results of all orders, in input order.
#[derive(Debug)]
pub(crate) struct WorkloadResults(Vec<OrderResult>);

impl OrderInitiator {
    /// Connects to the coordinator. The service connections are opened on first use.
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

    /// Sets the stock in the inventory database, outside any global transaction.
    pub(crate) async fn fill(&self, stock: &Stock) -> Result<(), WorkloadError> {
        let items: Vec<_> = stock
            .iter()
            .map(|(sku, &quantity)| StockItem {
                sku: sku.clone(),
                quantity,
            })
            .collect();
        for items in items.chunks(FILL_BATCH_SIZE) {
            InventoryClient::new(self.inventory.clone())
                .fill(FillRequest {
                    items: items.to_vec(),
                })
                .await?;
        }
        Ok(())
    }

    /// Places all orders, up to `in_flight` concurrently, with at least `interval` between two starts.
    pub(crate) async fn place_all(
        &self,
        orders: &[Order],
        in_flight: u16,
        interval: Duration,
        schedule: &KillSchedule,
    ) -> Result<WorkloadResults, WorkloadError> {
        let paced = stream::iter(orders.iter().enumerate()).then(|next| async move {
            if !interval.is_zero() {
                tokio::time::sleep(interval).await;
            }
            next
        });
        let placing = paced.map(async |(index, order)| {
            schedule.wait_for_order_start(index).await;
            let placing = self.place(index, order).await?;
            schedule.record_completion();
            Ok::<_, WorkloadError>(placing)
        });
        let mut placed: Vec<_> = placing
            .buffer_unordered(usize::from(in_flight))
            .try_collect()
            .await?;
        placed.sort_unstable_by_key(|placing| placing.index);
        Ok(WorkloadResults(placed))
    }

    /// Places one order atomically in both services.
    async fn place(&self, index: usize, order: &Order) -> Result<OrderResult, WorkloadError> {
        let began_at = Instant::now();
        let transactions = Cell::new(0);
        let options = RetryOptions::default()
            .max_attempts(MAX_ATTEMPTS)
            .backoff(INITIAL_BACKOFF, MAX_BACKOFF);
        // Runs the closure in a global transaction and commits, retrying after a conflict or an outage. An
        // aborted attempt has no effect, and the unique order id prevents a duplicate row in any case.
        let result = self.participant.transaction_with(options, async |txn| {
            transactions.set(transactions.get() + 1);
            txn.label("order", &order.id);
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
            Ok::<_, Status>(())
        });
        let committed = match result.await {
            Ok(((), committed)) => Some(committed),
            // The item is out of stock.
            Err(status) if status.code() == Code::OutOfRange => None,
            Err(source) => {
                let order = order.id.clone();
                return Err(WorkloadError::Order { order, source });
            }
        };
        let recorded_at = Instant::now();
        let gtid = committed.as_ref().map(Committed::gtid);
        tracing::debug!(order = order.id, sku = order.sku, ?gtid, elapsed = ?recorded_at - began_at, "recorded");
        Ok(OrderResult {
            index,
            committed,
            began_at,
            recorded_at,
            transactions: transactions.get(),
        })
    }

    /// Waits until both services have acknowledged the commit of each placed order, so that it is visible in
    /// their databases. Returns the number of delivered orders.
    pub(crate) async fn await_delivery(&self, workload: &WorkloadResults) -> usize {
        let deadline = Instant::now() + DELIVERY_TIMEOUT;
        let delivered = stream::iter(workload.0.iter().filter_map(|placing| placing.committed.as_ref()))
            .map(|committed| committed.completed(deadline.saturating_duration_since(Instant::now())))
            .buffer_unordered(DELIVERY_CONCURRENCY);
        delivered
            .filter(|delivered| std::future::ready(delivered.is_ok()))
            .count()
            .await
    }

    /// Closes the session with the coordinator.
    pub(crate) async fn close(self) {
        self.participant.shutdown().await;
    }
}

impl WorkloadResults {
    pub(crate) fn outcomes(&self) -> Vec<OrderOutcome> {
        self.0
            .iter()
            .map(|placing| {
                if placing.committed.is_some() {
                    OrderOutcome::Placed
                } else {
                    OrderOutcome::Rejected
                }
            })
            .collect()
    }

    pub(crate) fn placed_count(&self) -> usize {
        self.commits().len()
    }

    /// Returns the time at which each commit was observed.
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

    /// Returns the time from the first begin to the last outcome.
    pub(crate) fn elapsed(&self) -> Duration {
        let began_at = self.0.iter().map(|placing| placing.began_at).min();
        let recorded_at = self.0.iter().map(|placing| placing.recorded_at).max();
        began_at
            .zip(recorded_at)
            .map_or(Duration::ZERO, |(began_at, recorded_at)| recorded_at - began_at)
    }
}
