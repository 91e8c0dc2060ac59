//! What the one-phase commits of earlier builds may have left in a database.

use synod::Gtid;
use synod::resource::{FinishResult, ResourceManager as _};

use super::{MySqlShop, SELL, SERVER, run};
use crate::retry_until_ok;

/// Their key was the gtid as a version 8 UUID.
fn insert_legacy_row(gtid: Gtid, is_tombstone: bool) -> String {
    let mut key = gtid.to_string().replace('-', "");
    key.replace_range(12..13, "8");
    format!(
        "INSERT INTO synod_branch (gtid, call_number, execution, is_tombstone) VALUES (x'{key}', 0, 0, {is_tombstone})"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_that_a_crash_of_mariadb_has_left_prepared_is_completed() {
    let server = synod_conformance::PrivateServer::mariadb().unwrap();
    let mut shop = MySqlShop::new(&server).await;
    let (context, mut tx) = shop.begin().await;
    run(&mut tx, SELL).await.unwrap();
    run(&mut tx, &insert_legacy_row(context.branch.gtid, false))
        .await
        .unwrap();
    shop.store.prepare(&context, tx).await.unwrap();
    server.kill().unwrap();
    server.start().unwrap();

    let upgraded = super::open(&shop.url).await.unwrap();
    assert_eq!(upgraded.in_doubt().await.unwrap(), []);
    shop.admin = super::connect(&shop.url).await;
    assert_eq!(shop.bolts().await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn tombstone_is_not_a_commit_marker() {
    let mut shop = MySqlShop::new(&SERVER).await;
    let branch = shop.prepared(SELL).await;
    run(&mut shop.admin, &insert_legacy_row(branch.gtid, true))
        .await
        .unwrap();

    assert_eq!(shop.store.in_doubt().await.unwrap().len(), 1);
    assert_eq!(shop.store.committed(&[branch.gtid]).await.unwrap(), []);
    assert_eq!(
        retry_until_ok(async || shop.store.abort(&branch).await).await,
        FinishResult::Applied
    );
    assert_eq!(shop.bolts().await, 3);
}
