//! A restarted server reuses connection ids.

use std::sync::Arc;
use std::time::Duration;

use sqlx::MySqlConnection;
use synod::resource::ResourceManager as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

use super::{connect, open, run};
use crate::branch;

async fn connection_id(connection: &mut MySqlConnection) -> i64 {
    let id = sqlx::query_scalar("SELECT CAST(CONNECTION_ID() AS SIGNED)");
    id.fetch_one(connection).await.unwrap()
}

/// Starts a proxy that does not tell its clients when the server has closed a connection, as after a power loss.
/// New connections wait while `gate` is locked.
async fn silent_proxy(server: String, gate: Arc<Mutex<()>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let _open = gate.lock().await;
            let Ok(mut server) = TcpStream::connect(&server).await else {
                continue;
            };
            tokio::spawn(async move {
                let ((mut requests, mut to_client), (mut responses, mut to_server)) =
                    (client.split(), server.split());
                tokio::select! {
                    _ = tokio::io::copy(&mut requests, &mut to_server) => {}
                    _ = tokio::io::copy(&mut responses, &mut to_client) => std::future::pending().await,
                }
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_after_a_restart_spares_a_connection_with_the_same_id() {
    let server = crate::start_mysql().unwrap();
    let url = server.create_database("shop").unwrap();
    // The readiness checks after the restart take the lowest ids.
    for _ in 0..20 {
        connect(&url).await;
    }
    let gate = Arc::new(Mutex::new(()));
    let proxy = silent_proxy(server.url().split_once('@').unwrap().1.to_owned(), gate.clone()).await;
    let store = open(&format!("mysql://root@{proxy}/shop")).await.unwrap();
    let mut tx = store.begin(&branch(Duration::from_secs(300))).await.unwrap();
    let id = connection_id(&mut tx).await;

    // Otherwise a new connection of the store might take the id.
    let closed = gate.lock().await;
    server.start().unwrap();
    let mut bystander = connect(&url).await;
    while connection_id(&mut bystander).await < id {
        bystander = connect(&url).await;
    }
    assert_eq!(connection_id(&mut bystander).await, id);
    drop(closed);
    // The rollback gets no response, so the library tries to kill the branch's connection.
    drop(tx);
    tokio::time::sleep(Duration::from_secs(10)).await;
    run(&mut bystander, "SELECT 1").await.unwrap();
}
