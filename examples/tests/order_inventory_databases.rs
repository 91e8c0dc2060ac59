//! End-to-end tests of `order_inventory` on PostgreSQL and MariaDB. Every run has a timeout.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use synod_conformance::PrivateServer;

use crate::support;

/// Timeout for one run, with margin for a machine that is busy compiling.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);

const BINARY: &str = env!("CARGO_BIN_EXE_order_inventory");

/// Sixty orders from three customers. Ten are for one mug each, with only six mugs in stock.
fn input(directory: &Path) -> [String; 4] {
    let line = |index: usize| {
        let sku = if index.is_multiple_of(6) { "MUG" } else { "CUP" };
        format!("SO-{index},customer {},{sku},1\n", index % 3)
    };
    let orders = "order_id,customer,sku,quantity\n".to_owned() + &(0..60).map(line).collect::<String>();
    let file = |name: &str, content: &str| {
        let path = directory.join(name);
        std::fs::write(&path, content).unwrap();
        path.display().to_string()
    };
    [
        "--orders".into(),
        file("orders.csv", &orders),
        "--stock".into(),
        file("stock.csv", "sku,quantity\nMUG,6\nCUP,100\n"),
    ]
}

/// Asserts that the run succeeded and that exactly the processes in `killed` were killed.
fn assert_consistent((code, summary): (Option<i32>, Value), killed: &[&str]) {
    assert_eq!((code, &summary["problems"]), (Some(0), &json!([])), "{summary}");
    let counts = [
        "placed",
        "rejected",
        "order_rows",
        "stock_after",
        "notifications",
        "invoices",
    ];
    assert_eq!(
        counts.map(|field| summary[field].as_u64()),
        [56, 4, 56, 50, 56, 56].map(Some),
        "{summary}"
    );
    let kills = summary["kills"].as_array().unwrap();
    let victims: Vec<_> = kills.iter().filter_map(|kill| kill["victim"].as_str()).collect();
    assert_eq!(victims, killed, "{summary}");
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn survives_database_server_kills() {
    let directory = tempfile::tempdir().unwrap();
    let input = input(directory.path());
    let mut args = vec!["--with-databases", "--in-flight", "8"];
    args.extend(input.iter().map(String::as_str));
    assert_consistent(
        support::summary(BINARY, &args, RUN_TIMEOUT).await,
        &["leader", "inventory", "relay", "postgres", "mariadb"],
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn external_databases_must_be_empty() {
    let (postgres, mariadb) = (PrivateServer::postgres(), PrivateServer::mariadb());
    let (postgres, mariadb) = (postgres.unwrap(), mariadb.unwrap());
    let orders = postgres.create_database("shop").unwrap();
    let inventory = mariadb.create_database("shop").unwrap();
    let directory = tempfile::tempdir().unwrap();
    let input = input(directory.path());
    let mut args = vec!["--inventory-db", &inventory, "--kill", "inventory"];
    args.extend(input.iter().map(String::as_str));
    let mut named = args.clone();
    named.extend(["--orders-db", &*orders]);
    assert_consistent(
        support::summary(BINARY, &named, RUN_TIMEOUT).await,
        &["inventory"],
    );

    let mut again = support::command(BINARY, &args);
    again.env("ORDERS_DB", &orders);
    let again = support::finish(again, RUN_TIMEOUT).await;
    let rejection = String::from_utf8_lossy(&again.stderr).into_owned();
    assert_eq!(again.status.code(), Some(2), "{rejection}");
    assert!(
        rejection.contains("--orders-db: the database must be new or empty"),
        "{rejection}"
    );
}
