//! Synod behind PgBouncer with its default settings, and applications that connect through it in transaction mode.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, PgConnection};
use synod::inbox::Inbox;
use synod::outbox::{Consumer, Message, Outbox, sink_fn};
use synod::stores::postgres::PostgresDatabase;
use synod::{BoxError, TransactionOptions};
use synod_conformance::PrivateServer;
use synod_rigs::cluster::Cluster;
use synod_rigs::eventually;
use synod_rigs::process::{ChildProcess, ReservedPort, command, command_in_path, run};
use synod_sdk_tests::logins::ROLE;
use synod_sdk_tests::{Adapter, Engine, World, faults, rules};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// More than the connections that a process keeps open, so that one is used again.
const BRANCH_COUNT: usize = 6;

const WRITERS: usize = 8;
const MESSAGES_PER_WRITER: usize = 25;

const TRANSACTION_MODE: &str =
    "pool_mode = transaction\ndefault_pool_size = 2\nignore_startup_parameters = extra_float_digits\n";

/// PgBouncer applies a client's startup parameters with `SET`, so the `RESET ALL` after a branch would undo them.
#[tokio::test(flavor = "multi_thread")]
async fn library_works_with_the_default_settings_and_keeps_its_time_zone() -> Result<(), BoxError> {
    const SETTINGS: &str = "SELECT concat_ws(' ', current_setting('TimeZone'), current_setting('DateStyle'))";
    let server = PrivateServer::postgres()?;
    server.start_with(&[("timezone", "Asia/Tokyo"), ("datestyle", "SQL, DMY")])?;
    server.create_database("shop")?;
    let (port, directory) = (ReservedPort::take(), tempfile::tempdir()?);
    let (_pgbouncer, pooler) = start_pgbouncer(&server, "postgres", "", &port, directory.path()).await;
    let mut cluster = Cluster::new("pgbouncer", directory.path()).with_stable_leader();
    cluster.start_all().await;
    let participant = cluster.participant().await;
    let store = PostgresDatabase::open(&format!("{pooler}/shop")).await?;
    let create = sqlx::raw_sql("CREATE TABLE seen (settings TEXT)");
    create.execute(store.pool()).await?;

    let record = || sqlx::query(AssertSqlSafe(format!("INSERT INTO seen {SETTINGS}")));
    let inbox = Inbox::builder(&store, "billing").handle("orders", move |_, mut tx| async move {
        record().execute(&mut *tx).await?;
        Ok::<_, BoxError>(())
    });
    let consumer = Consumer::new("billing", inbox.open().await?).topic("orders");
    let outbox = Outbox::builder(&store).consumer(consumer).open().await?;
    let database = participant.attach(store.clone()).await?;
    for _ in 0..BRANCH_COUNT {
        let txn = participant.begin();
        let mut tx = txn.begin(&database).await?;
        record().execute(&mut *tx).await?;
        // These are handled in one transaction, with a reset between them.
        for _ in 0..2 {
            outbox.publish(&mut tx, Message::new("orders", "")).await?;
        }
        tx.end();
        txn.commit().await?;
    }

    let seen = eventually("all branches and handlers have committed", async || {
        let seen = sqlx::query_scalar("SELECT settings FROM seen").fetch_all(store.pool());
        let seen: Vec<String> = seen.await.unwrap();
        (seen.len() == 3 * BRANCH_COUNT).then_some(seen)
    });
    assert_eq!(seen.await, ["UTC ISO, MDY"; 3 * BRANCH_COUNT]);
    Ok(())
}

/// PgBouncer accepts a further client, and then leaves its first query waiting for a server connection.
#[tokio::test(flavor = "multi_thread")]
async fn branches_commit_while_the_default_pool_is_exhausted() -> Result<(), BoxError> {
    let server = PrivateServer::postgres()?;
    server.create_database("shop")?;
    server.sql("CREATE TABLE sales (item TEXT)", Some("shop"))?;
    let (port, directory) = (ReservedPort::take(), tempfile::tempdir()?);
    let (_pgbouncer, pooler) = start_pgbouncer(&server, "postgres", "", &port, directory.path()).await;
    let mut cluster = Cluster::new("pgbouncer", directory.path()).with_stable_leader();
    cluster.start_all().await;
    let participant = cluster.participant().await;
    let store = PostgresDatabase::open(&format!("{pooler}/shop")).await?;
    let database = participant.attach(store).await?;

    let mut open = Vec::new();
    let error = loop {
        let txn = participant.begin_with(TransactionOptions::default().deadline(Duration::from_secs(240)))?;
        let mut tx = match txn.begin(&database).await {
            Ok(tx) => tx,
            Err(error) => break error,
        };
        sqlx::query("INSERT INTO sales VALUES ('bolt')")
            .execute(&mut *tx)
            .await?;
        tx.end();
        open.push(txn);
        assert!(open.len() < 20, "each branch has its own server connection");
    };
    assert!(synod::is_retryable(&error), "{error}");
    let count = open.len();
    assert!(count > 0, "{error}");
    for txn in open {
        txn.commit().await?;
    }
    eventually("every branch has committed", async || {
        let sold = server.sql("SELECT count(*) FROM sales", Some("shop")).unwrap();
        sold.trim() == count.to_string()
    })
    .await;
    Ok(())
}

/// PgBouncer reports its own errors as `08P01` with the severity FATAL. From PostgreSQL, that code is a bug in the client.
#[tokio::test]
async fn errors_of_the_pooler_are_retryable() {
    let server = PrivateServer::postgres().unwrap();
    server.create_database("shop").unwrap();
    let (port, directory) = (ReservedPort::take(), tempfile::tempdir().unwrap());
    let settings = "pool_mode = transaction\ndefault_pool_size = 1\nmax_client_conn = 3\nquery_wait_timeout = 1\n\
                    ignore_startup_parameters = extra_float_digits\n";
    let (_pgbouncer, pooler) = start_pgbouncer(&server, "postgres", settings, &port, directory.path()).await;
    let url = format!("{pooler}/shop?statement-cache-capacity=0");
    let connect = async || {
        eventually("a client is admitted", async || {
            PgConnection::connect(&url).await.ok()
        })
        .await
    };
    let check = |error: sqlx::Error, cause: &str, is_retryable: bool| {
        let code = error.as_database_error().and_then(|error| error.code());
        assert_eq!(code.as_deref(), Some("08P01"), "{error}");
        assert!(error.to_string().contains(cause), "{error}");
        assert_eq!(synod::is_retryable(&error), is_retryable, "{error}");
    };
    let (mut holder, mut waiter, _idle) = (connect().await, connect().await, connect().await);
    check(
        PgConnection::connect(&url).await.unwrap_err(),
        "max_client_conn",
        true,
    );

    sqlx::raw_sql("BEGIN").execute(&mut holder).await.unwrap();
    let waited = sqlx::raw_sql("SELECT 1").execute(&mut waiter).await;
    check(waited.unwrap_err(), "query_wait_timeout", true);

    let unbound = sqlx::query("SELECT $1::int")
        .persistent(false)
        .execute(&mut holder)
        .await;
    check(unbound.unwrap_err(), "bind message supplies 0 parameters", false);
}

/// The adapters connect directly, because their sqlx would need a setting of its own.
#[tokio::test]
async fn agent_and_cli_work_with_the_default_settings() {
    let (mut world, port, directory) = (
        World::without_apps(adapter()).await,
        ReservedPort::take(),
        tempfile::tempdir().unwrap(),
    );
    let (_pgbouncer, pooler) = start_pgbouncer(&world.server, ROLE, "", &port, directory.path()).await;
    let [a, b] = ["a", "b"].map(|database| format!("{pooler}/{database}"));
    for index in [0, 1] {
        world.agents[index].take().unwrap().kill().await;
        let urls = [("SYNOD_DATABASES__A__URL", &*a), ("SYNOD_DATABASES__B__URL", &*b)];
        world.start_agent_with(index, &urls).await;
    }
    world.start_apps().await;
    for rule in [1, 2, 9] {
        rules::check_rule(&world, rule).await;
    }
    for subcommand in [
        "database in-doubt",
        "database recover",
        "outbox status",
        "inbox status",
    ] {
        let mut cli = command("synod");
        cli.args(subcommand.split(' ')).env("SYNOD_DATABASE_URL", &a);
        cli.env("SYNOD_ENDPOINTS", world.cluster.addresses());
        let output = run(cli).await;
        assert!(output.status.success(), "{subcommand}: {output:?}");
    }
    faults::check_rows_are_freed(&mut world).await;
}

/// The writers share two server connections and one key. Each transaction takes a number while it holds the key's
/// lock, so the numbers show the commit order.
#[tokio::test(flavor = "multi_thread")]
async fn publish_works_in_transaction_mode_while_the_store_uses_the_direct_url() {
    let server = PrivateServer::postgres().unwrap();
    server.start_with(&[("max_prepared_transactions", "0")]).unwrap();
    let direct_url = server.create_database("shop").unwrap();
    let (port, directory) = (ReservedPort::take(), tempfile::tempdir().unwrap());
    let (_pgbouncer, pooler) =
        start_pgbouncer(&server, "postgres", TRANSACTION_MODE, &port, directory.path()).await;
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
    let (mut world, port, directory) = (
        World::without_apps(adapter()).await,
        ReservedPort::take(),
        tempfile::tempdir().unwrap(),
    );
    let (_pgbouncer, pooler) =
        start_pgbouncer(&world.server, ROLE, TRANSACTION_MODE, &port, directory.path()).await;
    world.pooler = Some(pooler);
    world.start_apps().await;
    for rule in [1, 2, 9] {
        rules::check_rule(&world, rule).await;
    }
    faults::check_rows_are_freed(&mut world).await;
}

fn adapter() -> Adapter {
    Adapter {
        undetected: &[],
        engine: Engine::Postgres,
        integration: "correct",
        command: || command("sdk_adapter"),
    }
}

/// Returns the process, and its URL without a database. Apart from its address and logins, only `settings` differ from the
/// defaults.
async fn start_pgbouncer(
    server: &PrivateServer,
    login: &str,
    settings: &str,
    port: &ReservedPort,
    directory: &Path,
) -> (ChildProcess, String) {
    let listen = port.address();
    let (listen_host, listen_port) = listen.split_once(':').unwrap();
    let (host, port) = server.url().rsplit_once('@').unwrap().1.split_once(':').unwrap();
    let config = format!(
        "[databases]\n* = host={host} port={port} user={login}\n\
         [pgbouncer]\nlisten_addr = {listen_host}\nlisten_port = {listen_port}\nunix_socket_dir =\nauth_type = any\n\
         {settings}"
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
        TcpStream::connect(&listen).await.ok()
    })
    .await;
    (process, url)
}
