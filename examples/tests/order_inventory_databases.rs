//! `order_inventory` over a PostgreSQL and a MariaDB, as a user runs it. Every run has a deadline.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use synod_conformance::PrivateServer;

use crate::support;

/// For one run, on a machine that is busy building.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);

const PROGRAM: &str = env!("CARGO_BIN_EXE_order_inventory");

/// Sixty orders of three customers, ten of them for one mug each, of which there are six.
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

/// The run was a success, and these got SIGKILL.
fn assert_adds_up((code, summary): (Option<i32>, Value), killed: &[&str]) {
    assert_eq!((code, &summary["problems"]), (Some(0), &json!([])), "{summary}");
    let counts = [
        "placed",
        "refused",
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
async fn the_databases_are_killed_too_and_nothing_is_lost_or_doubled() {
    let directory = tempfile::tempdir().unwrap();
    let input = input(directory.path());
    let mut args = vec!["--with-databases", "--in-flight", "8"];
    args.extend(input.iter().map(String::as_str));
    assert_adds_up(
        support::summary(PROGRAM, &args, RUN_TIMEOUT).await,
        &["leader", "inventory", "relay", "postgres", "mariadb"],
    );
}

#[tokio::test]
async fn databases_of_the_users_own_must_be_empty() {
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
    assert_adds_up(
        support::summary(PROGRAM, &named, RUN_TIMEOUT).await,
        &["inventory"],
    );

    let mut again = support::command(PROGRAM, &args);
    again.env("ORDERS_DB", &orders);
    let again = support::finish(again, RUN_TIMEOUT).await;
    let refusal = String::from_utf8_lossy(&again.stderr).into_owned();
    assert_eq!(again.status.code(), Some(2), "{refusal}");
    assert!(
        refusal.contains("--orders-db: the database must be new or empty"),
        "{refusal}"
    );
}
