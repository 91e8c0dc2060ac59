//! On MariaDB, only the connection that prepared a branch can finish it without a `KILL`.

use super::shared::instances::{BranchKind, TwoInstances};

/// B23: commits and aborts go to the instance that voted.
#[tokio::test(flavor = "multi_thread")] // Covers B23.
async fn branches_of_the_second_instance_cause_no_kill() {
    // The counter is global, so the server is not shared.
    let server = crate::start_mysql().unwrap();
    let mut shop = TwoInstances::start(&server, "no_kill").await;
    for kind in [BranchKind::Dedicated, BranchKind::Shared] {
        shop.sell_locally(kind).await.commit().await.unwrap();
        shop.sell_remotely(kind).await.commit().await.unwrap();
    }
    let txn = shop.sell_remotely(BranchKind::Dedicated).await;
    txn.abort("the order was cancelled").await.unwrap();
    assert_eq!(shop.final_stock().await, 96);
    let query = sqlx::query_as("SHOW GLOBAL STATUS LIKE 'Com_kill'");
    let (_, kill_count): (String, String) = query.fetch_one(&mut shop.admin).await.unwrap();
    assert_eq!(kill_count, "0");
}
