//! Full load with branches, steps and messages, long enough for every table to be pruned.

use super::engine::Engine;
use super::{BenchShop, Payment};
use crate::ComparisonError;
use crate::cluster::{BenchCluster, children_of, memory_of};
use crate::databases::{begin, commit_until_visible};
use crate::results::percentile;
use crate::shop::CUSTOMER_COUNT;
use futures::future::try_join_all;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod::inbox::Inbox;
use synod::outbox::{Consumer, Message, Outbox};
use synod::steps::Steps;

const TOPIC: &str = "orders.placed";

const INBOX_RETENTION: Duration = Duration::from_secs(120);

/// This customer uses bare two-phase commit. Its rate follows the speed of the machine.
const CONTROL: i32 = CUSTOMER_COUNT - 1;

/// The tables that grow with traffic, each with the index of its database.
const TABLES: [(usize, &str); 5] = [
    (0, "synod_branch"),
    (0, "synod_step_intent"),
    (0, "synod_outbox"),
    (1, "synod_branch"),
    (1, "synod_inbox"),
];

/// Prints one row per minute. Each purchase has two branches, a step and a message.
pub(super) async fn run<E: Engine>(cluster: &BenchCluster, minutes: u32) -> Result<(), ComparisonError> {
    let shop = Arc::new(BenchShop::<E>::open(cluster).await?);
    let steps = Steps::builder(&shop.sales, "sales").step(Payment { is_hanging: false });
    let inbox = Inbox::builder(&shop.warehouse, "warehouse").retention(INBOX_RETENTION);
    let inbox = inbox.handle(TOPIC, async |_, _| Ok(())).open().await?;
    let outbox = Outbox::builder(&shop.sales).consumer(Consumer::new("warehouse", inbox).topic(TOPIC));
    let (steps, outbox) = (steps.open().await?, outbox.open().await?);
    let ends_at = Instant::now() + Duration::from_secs(60) * minutes;
    let latencies_ms = Arc::new(Mutex::new(Vec::new()));
    let customers = try_join_all((0..CONTROL).map(|customer| {
        let (shop, steps, outbox, latencies_ms) =
            (shop.clone(), steps.clone(), outbox.clone(), latencies_ms.clone());
        let buying = tokio::spawn(async move {
            while Instant::now() < ends_at {
                let (started_at, txn) = (Instant::now(), begin(&shop.participant));
                steps.run::<Payment>(&txn, &customer).await?;
                let mut sales = txn.begin(&shop.sales).await?;
                E::sell(&mut sales, customer, customer).await?;
                let message = Message::new(TOPIC, vec![0; 100]).key(customer.to_string());
                outbox.publish(&mut sales, message).await?;
                sales.end();
                let mut warehouse = txn.begin(&shop.warehouse).await?;
                E::remove_stock(&mut warehouse, customer, customer).await?;
                warehouse.end();
                commit_until_visible(txn).await?;
                let mut latencies_ms = latencies_ms.lock().unwrap_or_else(PoisonError::into_inner);
                latencies_ms.push(started_at.elapsed().as_secs_f64() * 1e3);
            }
            Ok::<_, ComparisonError>(())
        });
        async { buying.await? }
    }));
    let control = async {
        while Instant::now() < ends_at {
            shop.buy_in_two_phases(CONTROL, CONTROL).await?;
        }
        Ok(())
    };
    let report = async {
        println!(
            "| {}: minute | per second | to the control | p99 ms | table MiB, sales: markers, intents, outbox \
             | warehouse: markers, inbox | memory MiB: service | replicas | servers |\n|--:|--:|--:|--:|--:|--:|--:|--:|--:|",
            E::NAME
        );
        let (mut connections, started_at) = (shop.connections[0].lock().await, tokio::time::Instant::now());
        let mut control_count = 0;
        for minute in 1..=minutes {
            tokio::time::sleep_until(started_at + Duration::from_secs(60) * minute).await;
            let mut sorted =
                std::mem::take(&mut *latencies_ms.lock().unwrap_or_else(PoisonError::into_inner));
            let before = std::mem::replace(&mut control_count, shop.purchase_count.load(Ordering::Relaxed));
            let ratio = sorted.len() as f64 / f64::from(control_count - before);
            sorted.sort_unstable_by(f64::total_cmp);
            let mut sizes = Vec::new();
            for (database, table) in TABLES {
                sizes.push(
                    E::table_bytes(&mut connections[database], table)
                        .await?
                        .unsigned_abs(),
                );
            }
            let mut servers = Vec::new();
            for server in shop.process_ids {
                servers.push(children_of(server)?.chain([server]).flat_map(memory_of).sum());
            }
            let (rate, p99) = (sorted.len() / 60, percentile(&sorted, 99));
            let service = [memory_of(std::process::id())?];
            let columns = [&sizes[..3], &sizes[3..], &service, &cluster.memory()?, &servers].map(mebibytes);
            println!(
                "| {minute} | {rate} | {ratio:.2} | {p99:.0} | {} |",
                columns.join(" | ")
            );
        }
        Ok(())
    };
    tokio::try_join!(customers, control, report).map(drop)
}

fn mebibytes(sizes: &[u64]) -> String {
    Vec::from_iter(sizes.iter().map(|bytes| bytes.div_ceil(1 << 20).to_string())).join(", ")
}
