//! T34: a database that goes back in time splits no transaction silently.

mod contradictions;
mod service;

use std::time::Duration;

use synod::resource::FencingStore;
use synod::steps::StepStore;
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::stores::redb::RedbDatabase;
use synod_conformance::PrivateServer;
use synod_proto::environment::WallClock;
use synod_rigs::cluster::Cluster;
use synod_rigs::eventually;
use synod_rigs::provider::Provider;

use crate::retry_until_ok;
use service::{
    DEADLINE, Service, await_hazards, await_report, builder, hazard_count, operate, operate_until_accepted,
};

/// Restores `orders` and `stock`, under their running services, to a time at which two transactions are prepared in `stock`. One has
/// committed in `orders` by then. The other has only taken a payment, which is later captured.
///
/// `resolution` is the operator's decision about the latter. Returns what the payment provider has seen.
async fn check_restore<S: StepStore + FencingStore>(
    open: impl AsyncFn(&str) -> S,
    back_up: impl FnOnce(),
    restore: impl FnOnce(),
    resolution: &[&str],
) -> String {
    let (directory, provider) = (tempfile::tempdir().unwrap(), Provider::default());
    let cluster = Cluster::start("restored", directory.path()).await;
    let orders = Service::start(&cluster, open("orders").await).await;
    let stock = Service::start(&cluster, open("stock").await).await;
    let steps = provider.open(&orders.database).await;
    let (early, half) = (orders.begin(), orders.begin());
    let (early_id, half_id) = (early.gtid(), half.gtid());
    stock.prepare(&early).await.unwrap();
    stock.prepare(&half).await.unwrap();
    steps
        .run::<Provider>(&early, &"payment".to_owned())
        .await
        .unwrap();
    stock.participant.shutdown().await;
    drop(stock);
    orders.write(&half).await.unwrap();
    half.commit().await.unwrap();
    orders.await_state(half_id, "committed").await;
    back_up();

    let stock = Service::start(&cluster, open("stock").await).await;
    orders.commit_with(&stock).await;
    early.commit().await.unwrap();
    stock.await_state(early_id, "committed").await;
    assert_eq!(
        provider.idle(&orders.database).await,
        "try payment, confirm payment"
    );
    orders.commit_with(&stock).await;
    assert_eq!(hazard_count(&cluster).await, 0);
    restore();

    // For this instance, the payment's deadline has passed.
    let late = WallClock::new(|| WallClock::system().now().plus(DEADLINE.as_secs() * 1000));
    let late = builder(&cluster).clock(late).connect().await.unwrap();
    let _late_steps = provider
        .open(&late.attach(open("orders").await).await.unwrap())
        .await;
    stock.await_state(half_id, "committed").await;
    let report = await_report(&cluster, 2, 1).await;
    let held = &report["transactions"][0];
    assert_eq!(held["gtid"], early_id.to_string());
    assert_eq!([&held["outcome"], &held["on_release"]], ["committed", "abort"]);
    assert_eq!(held["open_steps"].as_array().unwrap().len(), 1, "{report}");
    let up_to = report["losses"][0]["up_to_unix_ms"].as_u64().unwrap();
    assert!(up_to > early_id.began_at().0, "{report}");
    assert_eq!(hazard_count(&cluster).await, 2);

    orders.commit_with(&stock).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let gtid = early_id.to_string();
    assert!(!operate(&cluster, &["restore", "release"]).await);
    assert!(!operate(&cluster, &["txn", "resolve", &gtid, "--abort"]).await);
    assert_eq!(stock.state(early_id).await, "prepared");
    assert_eq!(provider.effects(), "try payment, confirm payment");

    operate_until_accepted(&cluster, &[&["txn", "resolve", &gtid], resolution].concat()).await;
    assert!(operate(&cluster, &["restore", "release"]).await);
    let expected = if resolution == ["--commit"] {
        "committed"
    } else {
        "absent"
    };
    stock.await_state(early_id, expected).await;
    await_hazards(&cluster, 0).await;
    assert_eq!(cluster.cli(&["txn", "get", &gtid]).await.1["status"], "committed");
    provider.idle(&orders.database).await
}

#[tokio::test(flavor = "multi_thread")] // Covers T34.
async fn point_in_time_restore_of_postgres_holds_branches_and_steps() {
    let server = PrivateServer::postgres().unwrap();
    let url = server.create_database("orders").unwrap();
    server.create_database("stock").unwrap();
    server.back_up().unwrap();
    let effects = check_restore(
        async |name| {
            retry_until_ok(async || PostgresDatabase::open(&url.replace("orders", name)).await).await
        },
        || {
            _ = server
                .sql("SELECT pg_create_restore_point('noon')", None)
                .unwrap();
        },
        || server.restore(Some("noon")).unwrap(),
        &["--commit"],
    );
    assert_eq!(Box::pin(effects).await, "try payment, confirm payment");
}

#[tokio::test(flavor = "multi_thread")] // Covers T34.
async fn restore_of_mysql_holds_branches_and_steps() {
    let server = crate::start_mysql().unwrap();
    let url = server.create_database("orders").unwrap();
    server.create_database("stock").unwrap();
    let effects = check_restore(
        async |name| MySqlDatabase::open(&url.replace("orders", name)).await.unwrap(),
        || server.back_up().unwrap(),
        || server.restore(None).unwrap(),
        &["--abort", "--yes"],
    );
    assert_eq!(
        Box::pin(effects).await,
        "try payment, confirm payment, cancel payment"
    );
}

#[tokio::test(flavor = "multi_thread")] // Covers T34.
async fn only_a_failover_to_a_lagging_standby_is_a_loss() {
    let (primary, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    let url = primary.create_database("stock").unwrap();
    let standby = primary.start_standby().unwrap();
    let hosts = format!("{},{}", primary.address(), standby.address());
    let url = url.replace(&primary.address().to_string(), &hosts);
    // An asynchronous standby is rejected only when the database is first used.
    standby.stop().unwrap();
    let cluster = Cluster::start("lagging", directory.path()).await;
    let orders = RedbDatabase::open(directory.path().join("orders.redb")).unwrap();
    let orders = Service::start(&cluster, orders).await;
    let stock = Service::start(&cluster, PostgresDatabase::open(&url).await.unwrap()).await;
    standby.start().unwrap();

    orders.commit_with(&stock).await;
    primary.start().unwrap();
    orders.commit_with(&stock).await;
    primary.switch_over_to(&standby).unwrap();
    orders.commit_with(&stock).await;
    assert_eq!(hazard_count(&cluster).await, 0);

    let (primary, standby) = (standby, primary);
    let txn = orders.begin();
    let gtid = txn.gtid();
    stock.prepare(&txn).await.unwrap();
    let position = primary.sql("SELECT pg_current_wal_flush_lsn()", None).unwrap();
    let has_prepared = format!("SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{}'", position.trim());
    eventually("the standby has the prepared branch", async || {
        standby
            .sql(&has_prepared, None)
            .ok()
            .filter(|rows| !rows.is_empty())
    })
    .await;
    standby.stop().unwrap();
    orders.write(&txn).await.unwrap();
    let committed = txn.commit().await.unwrap();
    committed.completed(DEADLINE).await.unwrap();
    orders.commit_with(&stock).await;
    primary.kill().unwrap();
    standby.start().unwrap();
    standby.sql("SELECT pg_promote()", None).unwrap();

    stock.await_state(gtid, "committed").await;
    await_report(&cluster, 1, 0).await;
    operate_until_accepted(&cluster, &["restore", "release"]).await;
    await_hazards(&cluster, 0).await;
}

/// The second restore returns to a time at which `stock` has prepared a transaction that `orders` has not. No operator has released
/// the first loss, which also outlasts the services and the leader.
#[tokio::test(flavor = "multi_thread")] // Covers T34.
async fn second_restore_before_a_release_is_held_too() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("twice", directory.path()).await;
    let server = PrivateServer::postgres().unwrap();
    let urls = ["orders", "stock"].map(|name| server.create_database(name).unwrap());
    let orders = Service::start(&cluster, PostgresDatabase::open(&urls[0]).await.unwrap()).await;
    let stock = Service::start(&cluster, PostgresDatabase::open(&urls[1]).await.unwrap()).await;
    let mark = |name: &str| {
        server
            .sql(&format!("SELECT pg_create_restore_point('{name}')"), None)
            .unwrap();
    };
    server.back_up().unwrap();
    mark("first");
    orders.commit_with(&stock).await;
    server.restore(Some("first")).unwrap();
    await_report(&cluster, 2, 0).await;
    orders.commit_with(&stock).await;

    let restarted_at = WallClock::system().now().0;
    server.back_up().unwrap();
    eventually("the backup's restart has extended both losses", async || {
        let report = await_report(&cluster, 2, 0).await;
        let mut losses = report["losses"].as_array()?.iter();
        losses
            .all(|loss| loss["up_to_unix_ms"].as_u64() > Some(restarted_at))
            .then_some(())
    })
    .await;
    let txn = orders.begin();
    let gtid = txn.gtid();
    stock.prepare(&txn).await.unwrap();
    mark("second");
    orders.write(&txn).await.unwrap();
    txn.commit().await.unwrap().completed(DEADLINE).await.unwrap();
    server.restore(Some("second")).unwrap();
    let report = await_report(&cluster, 2, 1).await;
    assert_eq!(report["transactions"][0]["gtid"], gtid.to_string());
    assert_eq!(stock.state(gtid).await, "prepared");

    orders.participant.shutdown().await;
    stock.participant.shutdown().await;
    cluster.kill(cluster.leader().await).await;
    await_hazards(&cluster, 2).await;
}

/// The copy stands for a restored file, and for a clone that someone has started against the original's coordinator.
#[tokio::test(flavor = "multi_thread")] // Covers T34.
async fn outdated_file_is_held_and_does_not_stop_its_original() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("outdated", directory.path()).await;
    let path = |name: &str| directory.path().join(name);
    let start = async |name: &str| Service::start(&cluster, RedbDatabase::open(path(name)).unwrap()).await;
    let stop = async |service: Service<RedbDatabase>| {
        service.participant.shutdown().await;
        service.database.close().await.unwrap();
    };
    let (orders, stock) = (start("orders").await, start("stock").await);
    let txn = orders.begin();
    let gtid = txn.gtid();
    stock.prepare(&txn).await.unwrap();
    stop(stock).await;
    let outdated = std::fs::read(path("stock")).unwrap();
    let stock = start("stock").await;
    txn.commit().await.unwrap().completed(DEADLINE).await.unwrap();
    orders.commit_with(&stock).await;
    stop(stock).await;
    let current = std::fs::read(path("stock")).unwrap();

    std::fs::write(path("stock"), outdated).unwrap();
    let stock = start("stock").await;
    let report = await_report(&cluster, 1, 1).await;
    assert_eq!(
        report["transactions"][0]["on_release"], "commit",
        "its only branch is prepared"
    );
    orders.commit_with(&stock).await;
    assert_eq!(stock.state(gtid).await, "prepared");
    stop(stock).await;

    std::fs::write(path("stock"), current).unwrap();
    let stock = start("stock").await;
    let txn = orders.begin();
    stock.prepare(&txn).await.unwrap();
    txn.commit().await.unwrap().completed(DEADLINE).await.unwrap();
    let ledger = synod::resource::ResourceManager::ledger(&*stock.database).unwrap();
    let loss = ledger.inspect(
        synod_participant_core::loss::Inspection::Refresh,
        WallClock::system().now(),
        async { Ok(Vec::new()) },
    );
    assert_eq!(loss.await.unwrap(), None);
}
