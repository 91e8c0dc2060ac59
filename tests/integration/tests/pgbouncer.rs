//! An outbox whose application connects through PgBouncer in transaction mode, to a PostgreSQL without prepared
//! transactions.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};

use sqlx::{Connection as _, PgConnection};
use synod::outbox::{Consumer, Message, Outbox, sink_fn};
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_processes::eventually;
use synod_processes::process::{ChildProcess, ReservedPort, command_in_path};
use tokio::task::JoinSet;

const WRITERS: usize = 8;
const MESSAGES_PER_WRITER: usize = 25;

/// The writers share two server connections and one key. Each transaction takes a number while it holds the key's
/// lock, so the numbers show the commit order.
#[tokio::test(flavor = "multi_thread")]
async fn publish_works_in_transaction_mode_while_the_store_uses_the_direct_url() {
    let server = PrivateServer::postgres().unwrap();
    server.start_with(&[("max_prepared_transactions", "0")]).unwrap();
    let direct_url = server.create_database("shop").unwrap();
    let (port, directory) = (ReservedPort::take(), tempfile::tempdir().unwrap());
    let (_pgbouncer, pooled_url) = start_pgbouncer(&server, &port, directory.path()).await;

    let rejection = PostgresDatabase::open(&pooled_url).await.unwrap_err().to_string();
    assert!(rejection.contains("direct URL"), "{rejection}");

    let store = PostgresDatabase::open(&direct_url).await.unwrap();
    let create = sqlx::raw_sql("CREATE TABLE commits (number BIGSERIAL PRIMARY KEY, id TEXT)");
    create.execute(store.pool()).await.unwrap();
    let received = Arc::new(Mutex::new(Vec::new()));
    let sink = sink_fn({
        let received = received.clone();
        move |message| {
            received.lock().unwrap().push(message.id);
            async { Ok(()) }
        }
    });
    let outbox = Outbox::builder(&store).consumer(Consumer::new("billing", sink).topic("orders"));
    let outbox = Arc::new(outbox.open().await.unwrap());

    let mut writers = JoinSet::new();
    for _ in 0..WRITERS {
        let (outbox, mut connection) = (outbox.clone(), PgConnection::connect(&pooled_url).await.unwrap());
        writers.spawn(async move {
            for _ in 0..MESSAGES_PER_WRITER {
                let mut tx = connection.begin().await.unwrap();
                let id = outbox
                    .publish(&mut tx, Message::new("orders", "").key("key"))
                    .await
                    .unwrap();
                let record = sqlx::query("INSERT INTO commits (id) VALUES ($1)").bind(id.to_string());
                record.execute(&mut *tx).await.unwrap();
                tx.commit().await.unwrap();
            }
        });
    }
    writers.join_all().await;

    let committed = sqlx::query_scalar("SELECT id FROM commits ORDER BY number");
    let committed: Vec<String> = committed.fetch_all(store.pool()).await.unwrap();
    let mut received = eventually("the last message is delivered", async || {
        let received = received.lock().unwrap().clone();
        (received.last() == committed.last()).then_some(received)
    })
    .await;
    let mut seen = std::collections::BTreeSet::new();
    received.retain(|id| seen.insert(id.clone()));
    assert_eq!(received, committed);
    let locks = sqlx::query_scalar("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'");
    let lock_count: i64 = locks.fetch_one(store.pool()).await.unwrap();
    assert_eq!(lock_count, 0, "no lock outlives its transaction");
}

/// Returns the process, and the URL of the database `shop` behind it.
async fn start_pgbouncer(
    server: &PrivateServer,
    port: &ReservedPort,
    directory: &Path,
) -> (ChildProcess, String) {
    let listen = port.address();
    let (listen_host, listen_port) = listen.split_once(':').unwrap();
    let (host, port) = server.url().rsplit_once('@').unwrap().1.split_once(':').unwrap();
    let config = format!(
        "[databases]\nshop = host={host} port={port} user=postgres\n\
         [pgbouncer]\nlisten_addr = {listen_host}\nlisten_port = {listen_port}\nunix_socket_dir =\nauth_type = any\n\
         pool_mode = transaction\ndefault_pool_size = 2\nignore_startup_parameters = extra_float_digits\n"
    );
    let config_path = directory.join("pgbouncer.ini");
    fs::write(&config_path, config).unwrap();
    let mut pgbouncer = command_in_path("pgbouncer");
    // PgBouncer does not run as root.
    if fs::metadata(&config_path).unwrap().uid() == 0 {
        pgbouncer.args(["-u", "nobody"]);
    }
    pgbouncer.arg(&config_path);
    let mut process = ChildProcess::start("pgbouncer", pgbouncer, directory);
    // Before 1.21, PgBouncer does not support named prepared statements in transaction mode.
    let url = format!("postgres://postgres@{listen}/shop?statement-cache-capacity=0");
    eventually("PgBouncer listens", async || {
        assert!(
            !process.has_exited(),
            "PgBouncer exited: {}",
            process.log_output()
        );
        PgConnection::connect(&url).await.ok()
    })
    .await;
    (process, url)
}
