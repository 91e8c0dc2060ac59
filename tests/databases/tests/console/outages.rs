//! Pages while a database is down, frozen or slow.

use std::time::{Duration, Instant};

use synod_conformance::PrivateServer;
use synod_rigs::assert_fastest_run_within;
use synod_rigs::console::{ConsoleProcess, without_tags};
use synod_rigs::proxy::Proxy;

use super::{Shop, complete_page, publish_dead_letters};
use crate::database_cli::{Deployment, LONG};

#[tokio::test]
async fn console_starts_during_a_database_outage() {
    let server = PrivateServer::postgres().unwrap();
    let deployment = Deployment::start(&server).await;
    let txn = deployment.deposit("ada", LONG).await;
    server.kill().unwrap();
    let console = ConsoleProcess::start(&deployment.cluster, None, &["--database", &deployment.url]).await;
    txn.label("customer", "ada");
    txn.commit().await.unwrap();
    console
        .wait_for_page("/transactions?search=customer%3Dada", &["Delivering"])
        .await;
    console
        .wait_for_page("/outboxes", &["Cannot load the messages"])
        .await;
    server.start().unwrap();
    console.wait_for_page("/outboxes", &["No queues"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "quiet"]
async fn page_names_a_frozen_database_instead_of_waiting_for_it() {
    let server = PrivateServer::postgres().unwrap();
    let [healthy, frozen] = ["healthy", "frozen"].map(|name| server.create_database(name).unwrap());
    for url in [&healthy, &frozen] {
        publish_dead_letters(url, 1).await;
    }
    let proxy = Proxy::to(&frozen).await;
    let shop = Shop::start(&["--database", &healthy, "--database", &proxy.url]).await;
    let txn = shop.participant.begin();
    shop.order(&txn, "o-1").await;
    let transaction = format!("/transactions/{}", txn.commit().await.unwrap().gtid());
    let name = format!("{}/frozen", proxy.address);
    shop.console
        .wait_for_page("/", &[&format!("{name} has 1 dead letter")])
        .await;

    // A check that outlasts a stall must not make the pages more patient.
    proxy.stall(|_| true);
    tokio::time::sleep(Duration::from_secs(3)).await;
    proxy.stall(|_| false);
    complete_page(&shop.console, "/outboxes").await;

    proxy.stall(|_| true);
    for (path, missing) in [
        (
            &*transaction,
            format!("Cannot load the steps and messages of the database {name}"),
        ),
        ("/outboxes", format!("{name} Outbox Cannot load the messages")),
        (
            "/audit",
            format!("Cannot load the audit log of the database {name}"),
        ),
    ] {
        // A query of a frozen database takes at least 7 s to fail.
        assert_fastest_run_within(Duration::from_secs(4), async || {
            let started_at = Instant::now();
            let page = without_tags(&shop.console.html(path).await);
            assert!(page.contains(&missing), "{page}");
            started_at.elapsed()
        })
        .await;
    }
    shop.console
        .wait_for_page("/outboxes", &["/healthy", "unknown customer"])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_waits_for_a_database_that_is_always_slow() {
    let server = PrivateServer::postgres().unwrap();
    let url = server.create_database("slow").unwrap();
    publish_dead_letters(&url, 1).await;
    let proxy = Proxy::to(&url).await;
    let shop = Shop::start(&["--database", &proxy.url]).await;
    shop.console
        .wait_for_page("/outboxes", &["unknown customer"])
        .await;
    // Longer than the shortest timeout of a page.
    proxy.delay_responses(Duration::from_millis(350));
    shop.console
        .wait_for_page("/outboxes", &["unknown customer"])
        .await;
}
