//! End-to-end example with fault injection. Each order commits atomically across two services, and two more
//! services consume every placed order exactly once and in order, although three processes are killed:
//!
//! ```text
//! cargo run -p synod-examples --bin order_inventory
//! ```
//!
//! Eight processes communicate over gRPC on loopback: three coordinator replicas; the *orders*, *inventory*,
//! *notifications* and *billing* services, each with its own redb file; and this process, the **initiator**.
//! For each line of a CSV file, the initiator begins a global transaction, calls `Orders.Place` and
//! `Inventory.Reserve` in it, and asks the coordinator to commit. If the stock is insufficient, the error
//! from inventory aborts the transaction and the order row is rolled back.
//!
//! The orders service writes a message to its transactional outbox together with the row, so an abort rolls
//! back both. After a commit, the relay in the orders process sends the message to notifications and billing
//! until both acknowledge it, preserving the order of each customer's messages. Each consumer's inbox applies
//! it exactly once: as a numbered notification, and as an invoice with the customer's new balance.
//!
//! Meanwhile, three processes receive SIGKILL: the leader, then inventory (a participant), then orders (which
//! runs the relay) while messages are in flight. Each restarts on the same port with the same files. If a
//! call fails because its service is down, the transaction aborts and the order is retried with a new gtid. A
//! prepared branch inquires about its outcome after the restart. An unacknowledged message is resent, and the
//! consumer deduplicates it. At the end, the initiator reads the services' databases and checks that they are
//! consistent.
//!
//! With `--with-databases`, *orders* stores its rows and messages in PostgreSQL, and *inventory* stores its
//! rows in MariaDB. The example starts both servers from the installed packages and kills each of them too:
//!
//! ```text
//! cargo run -p synod-examples --features databases --bin order_inventory -- --with-databases
//! ```
//!
//! With `--kafka`, the messages pass through a new topic of your Kafka cluster, which the example leaves in place:
//!
//! ```text
//! cargo run -p synod-examples --features kafka --bin order_inventory -- --kafka localhost:9092
//! ```
//!
//! With `--console`, the example serves the web console and prints its address. It repeats the orders and the kills at
//! a slower pace until Ctrl-C, and skips the final check:
//!
//! ```text
//! cargo run -p synod-examples --features console --bin order_inventory -- --console
//! ```
//!
//! [`services::orders`] and [`services::inventory`] are the participants; `databases/orders.rs` and
//! `databases/inventory.rs` are their SQL versions. [`services::notifications`] and [`services::billing`] are
//! the consumers, and [`workload`] is the initiator. The rest is scaffolding: [`input`] reads the CSV files,
//! [`synod_examples`] and [`kills`] start and kill processes, [`backlog`] monitors the outbox, [`audit`] checks
//! the databases, [`measure`] and [`report`] compute and print the results, and [`driver`] ties them together.
//!
//! # Files left by `--keep DIR`
//!
//! - `orders.redb`, `inventory.redb`, `notifications.redb` and `billing.redb`: the services' databases.
//! - `replica-1` to `replica-3`: the replicas' data directories.
//! - `logs`: one log file per process. `SYNOD_LOG` sets the filter; for example, `info,order_inventory=debug`
//!   logs a line per order.
//!
//! PostgreSQL and MariaDB servers started by the example leave no files.
//!
//! # JSON summary
//!
//! `--json` prints one object to stdout:
//!
//! | field | type | meaning |
//! |---|---|---|
//! | `consistent` | bool | all checks passed; the exit code is 0 if and only if this is true |
//! | `problems` | list of strings | the failed checks |
//! | `orders` | integer | orders attempted |
//! | `placed` | integer | orders whose global transaction committed |
//! | `rejected` | integer | orders that aborted because of insufficient stock |
//! | `delivered` | integer | placed orders whose commit both orders and inventory acknowledged |
//! | `transactions` | integer | global transactions begun: `orders` plus one per retry |
//! | `in_flight` | integer | maximum number of concurrent orders |
//! | `elapsed_ms` | number | time from the first begin to the last outcome |
//! | `orders_per_second` | number | `orders` divided by the elapsed time |
//! | `latency_ms` | object | `p50`, `p99`, `max`: time from an order's first begin to its outcome, including retries |
//! | `drained_ms` | number | time from the last outcome until all commits and messages were acknowledged |
//! | `longest_gap_ms` | number or null | longest time between two consecutive commits; null with fewer than two |
//! | `order_rows` | integer | rows in the orders database |
//! | `stock_before`, `stock_after` | integer | items in the stock file, and in the inventory database at the end |
//! | `items_ordered` | integer | sum of the quantities in the orders database |
//! | `notifications`, `invoices` | integer | rows in the notifications and billing databases |
//! | `owed_cents` | integer | sum of the balances in the billing database |
//! | `in_doubt` | integer | in-doubt branches in the orders and inventory databases |
//! | `unfinished` | integer | committed transactions that the coordinator has not delivered to every branch |
//! | `data` | string or null | the `--keep` directory |

use std::process::ExitCode;

use synod_examples::{replica, runner};

mod audit;
mod backlog;
mod cli;
#[cfg(feature = "console")]
mod console;
#[cfg(feature = "databases")]
mod databases;
#[cfg(not(feature = "databases"))]
#[path = "databases/absent.rs"]
mod databases;
mod driver;
mod input;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(not(feature = "kafka"))]
#[path = "kafka/absent.rs"]
mod kafka;
mod kills;
mod measure;
mod report;
mod services;
mod workload;

/// Cluster name. Replicas only connect to peers with the same name.
const CLUSTER: &str = "order-inventory";

fn main() -> ExitCode {
    let cli: cli::OrderInventoryCli = runner::parse_arguments();
    let result = match cli.role {
        None => return driver::main(&cli.run),
        Some(cli::ChildRole::Replica(args)) => replica::main(CLUSTER, &args),
        Some(cli::ChildRole::OrdersService(args)) => services::main(args, services::orders::run),
        Some(cli::ChildRole::InventoryService(args)) => services::main(args, services::inventory::run),
        #[cfg(feature = "databases")]
        Some(cli::ChildRole::OrdersSqlService(args)) => services::main(args, databases::orders::run),
        #[cfg(feature = "databases")]
        Some(cli::ChildRole::InventorySqlService(args)) => services::main(args, databases::inventory::run),
        Some(cli::ChildRole::NotificationsService(args)) => {
            services::main(args, services::notifications::run)
        }
        Some(cli::ChildRole::BillingService(args)) => services::main(args, services::billing::run),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The driver prints the tail of this process's log.
            tracing::error!("{error}");
            ExitCode::FAILURE
        }
    }
}
