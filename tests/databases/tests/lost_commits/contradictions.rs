//! T35: a branch that has committed against its transaction's abort is reported.

use synod::resource::FencingStore;
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::stores::redb::RedbDatabase;
use synod_rigs::cluster::{Cluster, REPLICAS};

use super::service::{Service, await_hazards, await_report, hazard_count, operate, operate_until_accepted};

/// Settles the only hazard, which must be of this transaction.
async fn settle(cluster: &Cluster, gtid: synod::Gtid) {
    await_hazards(cluster, 1).await;
    let (_, listed) = cluster.cli(&["txn", "list", "--in-doubt"]).await;
    let transaction = &listed["transactions"][0];
    assert_eq!(transaction["gtid"], gtid.to_string());
    let branch = &transaction["branches"][0];
    assert!(
        branch["hazard"].as_str().unwrap().contains("has committed"),
        "{listed}"
    );
    let branch = format!(
        "{}/{}",
        branch["call"].as_str().unwrap(),
        branch["execution"].as_str().unwrap()
    );
    assert!(
        operate(
            cluster,
            &["txn", "resolve", &gtid.to_string(), "--settle", &branch]
        )
        .await
    );
    assert_eq!(hazard_count(cluster).await, 0);
}

async fn check_manual_commit(store: impl FencingStore) {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("manual", directory.path()).await;
    let stock = Service::start(&cluster, store).await;
    let txn = cluster.participant().await.begin();
    let gtid = txn.gtid();
    stock.prepare(&txn).await.unwrap();
    let prepared = stock.database.in_doubt().await.unwrap();
    stock.database.commit(&prepared[0].context.branch).await.unwrap();
    txn.abort("out of stock").await.unwrap();
    settle(&cluster, gtid).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers T35.
async fn manual_commit_in_postgres_is_a_hazard() {
    let url = crate::postgres::SERVER.create_database("manual_commit").unwrap();
    check_manual_commit(PostgresDatabase::open(&url).await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers T35.
async fn manual_commit_in_mysql_is_a_hazard() {
    let url = crate::mysql::SERVER.create_database("manual_commit").unwrap();
    check_manual_commit(MySqlDatabase::open(&url).await.unwrap()).await;
}

/// `billing` is first attached after the coordinator's backup, and is down during the release.
#[tokio::test(flavor = "multi_thread")] // Covers T35.
async fn database_that_returns_after_a_release_raises_a_hazard() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("returning", directory.path()).await;
    let [stock_file, billing_file] =
        ["stock", "billing"].map(|name| RedbDatabase::open(directory.path().join(name)).unwrap());
    let stock = Service::start(&cluster, stock_file.clone()).await;
    let backup = directory.path().join("backup.state");
    assert_eq!(
        cluster.cli(&["backup", "--to", backup.to_str().unwrap()]).await.0,
        Some(0)
    );
    let billing = Service::start(&cluster, billing_file.clone()).await;
    let txn = billing.begin();
    let gtid = txn.gtid();
    stock.prepare(&txn).await.unwrap();
    stock.participant.shutdown().await;
    billing.write(&txn).await.unwrap();
    txn.commit().await.unwrap();
    billing.await_state(gtid, "committed").await;
    billing.participant.shutdown().await;

    for id in REPLICAS {
        cluster.kill(id).await;
    }
    for id in REPLICAS {
        std::fs::remove_dir_all(cluster.data(id)).unwrap();
        let restored = synod_rigs::process::run(cluster.restore_command(id, &backup)).await;
        assert_eq!(restored.status.code(), Some(0), "{restored:?}");
    }
    let started_at = synod_proto::environment::WallClock::system().now();
    cluster.start_all().await;
    let stock = Service::start(&cluster, stock_file).await;
    let early = synod_proto::environment::WallClock::new(move || started_at);
    let early = super::service::builder(&cluster)
        .clock(early)
        .connect()
        .await
        .unwrap();
    let rejection = stock.prepare(&early.begin()).await.unwrap_err().to_string();
    assert!(rejection.contains("just been restored"), "{rejection}");

    await_report(&cluster, 0, 1).await;
    assert!(!operate(&cluster, &["restore", "release"]).await);
    operate_until_accepted(&cluster, &["restore", "release", "--yes"]).await;
    stock.await_state(gtid, "absent").await;
    assert_eq!(hazard_count(&cluster).await, 0);
    let billing = Service::start(&cluster, billing_file).await;
    settle(&cluster, gtid).await;
    billing.commit_with(&stock).await;
}
