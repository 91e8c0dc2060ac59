//! What `synod txn get`, the console and the logs say about the shop. The integration test `browser` covers the dead
//! letters, the blockers and the failover.

use futures::FutureExt as _;
use serde_json::json;
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::console::ConsoleProcess;
use synod_rigs::eventually;
use synod_rigs::metrics::Scrape;
use synod_rigs::process::ChildProcess;
use synod_rigs::shop::deployment::ShopDeployment;

/// Returns the status, or `None` if the service has not responded.
fn order(shop: &ShopDeployment, id: &str, card: &str) -> impl Future<Output = Option<u16>> + use<> {
    let body = json!({ "id": id, "sku": "nut", "quantity": 1, "card": card });
    let request = reqwest::Client::new().post(format!("{}/orders", shop.urls["orders"]));
    request
        .json(&body)
        .send()
        .map(|response| Some(response.ok()?.status().as_u16()))
}

async fn place(shop: &ShopDeployment, id: &str) {
    let placing = async || order(shop, id, "tok_visa").await.filter(|status| *status < 300);
    eventually("the order is placed", placing).await;
}

async fn wait_until_delivered(shop: &ShopDeployment) {
    let mut orders = shop.connect("orders").await;
    let count =
        "SELECT (SELECT count(*) FROM synod.synod_step_intent) + (SELECT count(*) FROM synod.synod_outbox)";
    eventually("no intent or message remains", async || {
        let count: i64 = sqlx::query_scalar(count).fetch_one(&mut orders).await.unwrap();
        count == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MariaDB"]
async fn console_explains_a_disconnect_a_failed_call_and_a_crash() {
    // An election would clear the leader's history.
    let mut shop =
        ShopDeployment::with_cluster(false, crate::start_mysql().unwrap(), Cluster::with_stable_leader).await;
    let console =
        ConsoleProcess::start(&shop.cluster, None, &["--database", &shop.databases["orders"]]).await;
    place(&shop, "placed").await;
    assert_eq!(order(&shop, "declined", "tok_declined").await, Some(402));
    wait_until_delivered(&shop).await;
    for (id, phase, state) in [
        ("placed", "confirm", "confirmed"),
        ("declined", "cancel", "cancelled"),
    ] {
        let (_, listed) = shop
            .cluster
            .cli(&["txn", "list", "--label", &format!("order={id}")])
            .await;
        let get = [
            "txn",
            "get",
            listed["transactions"][0]["gtid"].as_str().unwrap(),
            "--database",
            &shop.databases["orders"],
        ];
        eventually("the delivery is reported", async || {
            let step = &shop.cluster.cli(&get).await.1["steps"][0];
            [&step["name"], &step["phase"], &step["state"]] == ["payment", phase, state]
        })
        .await;
    }
    let scrapes = [0, 1].map(async |number| {
        Scrape::take(&shop.ports[&("orders", number)].address())
            .await
            .unwrap()
    });
    let scrapes = futures::future::join_all(scrapes).await;
    for series in [
        r#"synod_step_confirms_total{database="orders"}"#,
        r#"synod_step_cancels_total{database="orders"}"#,
        r#"synod_outbox_deliveries_total{database="orders",consumer="shipping"}"#,
    ] {
        assert!(
            scrapes
                .iter()
                .map(|scrape| scrape.value(series).unwrap())
                .sum::<f64>()
                >= 1.0,
            "{series}"
        );
    }

    // The insert of an order waits for this one.
    let mut session = shop.connect("orders").await;
    let insert = "BEGIN; INSERT INTO orders VALUES ('impatient', 'nut', 1, 1)";
    sqlx::raw_sql(insert).execute(&mut session).await.unwrap();
    let search = "/transactions?search=impatient";
    tokio::select! {
        status = order(&shop, "impatient", "tok_visa") => panic!("{status:?}"),
        _ = console.wait_for_page(search, &["Running", "Waiting for a lock in orders, behind the local session"]) => {}
    }
    let page = console
        .wait_for_page(
            search,
            &["The initiator dropped the transaction", "client disconnected"],
        )
        .await;
    assert!(!page.contains("without `end`"), "{page}");

    let mut inventory = shop.connect_inventory().await;
    sqlx::raw_sql("RENAME TABLE stock TO moved")
        .execute(&mut inventory)
        .await
        .unwrap();
    assert!(order(&shop, "broken", "tok_visa").await >= Some(500));
    console
        .wait_for_page(
            "/transactions?search=broken",
            &["Branch in inventory failed", "[code 1146]"],
        )
        .await;

    // The try waits, so the crash leaves an intent and no prepared branch.
    wait_until_delivered(&shop).await;
    let mut payments = shop.connect("payments").await;
    sqlx::raw_sql("BEGIN; LOCK TABLE ledger")
        .execute(&mut payments)
        .await
        .unwrap();
    let search = "/transactions?search=crashed";
    // The client stays connected, or the service would abort the transaction before it is killed.
    tokio::spawn(order(&shop, "crashed", "tok_visa"));
    console
        .wait_for_page(search, &["Running", "order= crashed"])
        .await;
    shop.kill_instances(&[("orders", 0), ("orders", 1)]).await;
    console
        .wait_for_page(search, &["Undecided", "order= crashed"])
        .await;
    console
        .wait_for_page("/", &["Degraded", "neither confirmed nor cancelled"])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "quiet, needs MariaDB"]
async fn start_and_rolling_deployment_log_no_warning() {
    let mut shop = ShopDeployment::start(false, crate::start_mysql().unwrap()).await;
    for instance in shop.instances() {
        place(&shop, &format!("{instance:?}")).await;
        assert_eq!(shop.running.remove(&instance).unwrap().terminate().await, Some(0));
        place(&shop, &format!("without {instance:?}")).await;
        shop.start_instances(&[instance]).await;
    }
    for id in REPLICAS {
        assert_eq!(shop.cluster.terminate(id).await, Some(0));
        place(&shop, &format!("without replica {id}")).await;
        shop.cluster.start_replica(id).await;
        eventually("the replica follows a leader", async || {
            shop.cluster
                .status(id)
                .await
                .filter(|status| status.leader != 0 && status.admission == "admitted")
        })
        .await;
    }
    wait_until_delivered(&shop).await;
    let logs = shop
        .running
        .values()
        .map(ChildProcess::log_output)
        .chain(REPLICAS.map(|id| shop.cluster.log_output(id)));
    let logs = String::from_iter(logs);
    assert!(logs.contains("placed an order"), "{logs}");
    // On a busy machine, sqlx rightly warns of statements that take more than a second.
    let warnings = logs
        .lines()
        .filter(|line| !line.contains("WARN sqlx::"))
        .filter(|line| line.contains("WARN") || line.contains("ERROR"));
    assert_eq!(Vec::from_iter(warnings), [""; 0]);
}
