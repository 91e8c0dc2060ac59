//! A restarted server reuses connection ids.

use std::time::{Duration, Instant};

use sqlx::MySqlConnection;
use synod::resource::ResourceManager as _;
use synod_rigs::proxy::Proxy;

use super::{connect, open, run};
use crate::branch;

async fn connection_id(connection: &mut MySqlConnection) -> i64 {
    let id = sqlx::query_scalar("SELECT CAST(CONNECTION_ID() AS SIGNED)");
    id.fetch_one(connection).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_after_a_restart_spares_a_connection_with_the_same_id() {
    let server = crate::start_mysql().unwrap();
    let url = server.create_database("shop").unwrap();
    // The readiness checks after the restart take the lowest ids.
    for _ in 0..20 {
        connect(&url).await;
    }
    let proxy = Proxy::to(&url).await;
    proxy.hide_disconnects();
    let store = open(&proxy.url).await.unwrap();
    let mut tx = store.begin(&branch(Duration::from_secs(300))).await.unwrap();
    let id = connection_id(&mut tx).await;

    // Otherwise a new connection of the store might take the id.
    let now = Instant::now();
    proxy.stall(move |connection| connection.opened_at > now);
    server.start().unwrap();
    let mut bystander = connect(&url).await;
    while connection_id(&mut bystander).await < id {
        bystander = connect(&url).await;
    }
    assert_eq!(connection_id(&mut bystander).await, id);
    proxy.stall(|_| false);
    // The rollback gets no response, so the library tries to kill the branch's connection.
    drop(tx);
    tokio::time::sleep(Duration::from_secs(10)).await;
    run(&mut bystander, "SELECT 1").await.unwrap();
}
