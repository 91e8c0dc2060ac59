//! Applications that connect through PgBouncer in transaction mode.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};

use sqlx::{Connection as _, PgConnection};
use synod::outbox::{Consumer, Message, Outbox, sink_fn};
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_processes::eventually;
use synod_processes::process::{ChildProcess, ReservedPort, command, command_in_path};
use synod_sdk_tests::{Adapter, Engine, World, faults, rules};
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
    let (_pgbouncer, pooler) = start_pgbouncer(&server, "postgres", &port, directory.path()).await;
    // Before 1.21, PgBouncer does not support named prepared statements in transaction mode.
    let pooled_url = format!("{pooler}/shop?statement-cache-capacity=0");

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

#[tokio::test]
async fn sdk_works_in_transaction_mode_while_the_agent_uses_the_direct_url() {
    let adapter = Adapter {
        engine: Engine::Postgres,
        integration: "correct",
        command: || command("sdk_adapter"),
    };
    let (mut world, port, directory) = (
        World::without_apps(adapter).await,
        ReservedPort::take(),
        tempfile::tempdir().unwrap(),
    );
    let (_pgbouncer, pooler) = start_pgbouncer(
        &world.server,
        synod_sdk_tests::logins::ROLE,
        &port,
        directory.path(),
    )
    .await;
    world.pooler = Some(pooler);
    world.start_apps().await;
    for rule in [1, 2, 9] {
        rules::check_rule(&world, rule).await;
    }
    faults::check_rows_are_freed(&mut world).await;
}

/// Returns the process, and its URL without a database.
async fn start_pgbouncer(
    server: &PrivateServer,
    login: &str,
    port: &ReservedPort,
    directory: &Path,
) -> (ChildProcess, String) {
    let listen = port.address();
    let (listen_host, listen_port) = listen.split_once(':').unwrap();
    let (host, port) = server.url().rsplit_once('@').unwrap().1.split_once(':').unwrap();
    let config = format!(
        "[databases]\n* = host={host} port={port} user={login}\n\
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
    let url = format!("postgres://postgres@{listen}");
    eventually("PgBouncer listens", async || {
        assert!(
            !process.has_exited(),
            "PgBouncer exited: {}",
            process.log_output()
        );
        PgConnection::connect(&format!("{url}/postgres")).await.ok()
    })
    .await;
    (process, url)
}
