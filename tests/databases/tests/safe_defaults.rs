//! Synod on servers that it shares with other software, or that are strictly configured.

use std::io::{Read as _, Seek as _};
use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, MySqlConnection, PgConnection, Row as _};
use synod::outbox::OutboxStore;
use synod::outbox::{Admin, Consumer, Message, Outbox, sink_fn};
use synod::resource::{Connection, CoordinatorLink, ResourceManager};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::eventually;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::{CLUSTER_ID, branch};

macro_rules! run {
    ($connection:expr, $sql:expr) => {
        sqlx::raw_sql(AssertSqlSafe($sql.to_string()))
            .execute($connection)
            .await
            .unwrap()
    };
}

/// Returns the warnings that the current thread logs during `work`.
pub(crate) async fn warnings(work: impl Future) -> String {
    let mut file = tempfile::tempfile().unwrap();
    let writer = std::sync::Arc::new(file.try_clone().unwrap());
    // With a single dispatcher, a thread without a subscriber can disable a callsite for all threads.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_max_level(tracing::Level::WARN);
    let listening = subscriber.with_writer(writer).set_default();
    work.await;
    drop(listening);
    let mut text = String::new();
    file.rewind().unwrap();
    file.read_to_string(&mut text).unwrap();
    // On a loaded machine, sqlx warns about slow statements.
    let lines = text.split_inclusive('\n');
    lines.filter(|line| !line.contains("sqlx::query")).collect()
}

/// Commits a branch that publishes a message, and waits until the relay has delivered it. This writes to the
/// tables that have a single row.
async fn commit_and_relay<S: OutboxStore>(store: &S) {
    store.identity(Some(CLUSTER_ID)).await.unwrap();
    store.set_coordinator_link(CoordinatorLink::always_complete());
    let consumer = Consumer::new("nobody", sink_fn(async |_| Ok(()))).topic("orders");
    let outbox = Outbox::builder(store).consumer(consumer).open().await.unwrap();
    let context = branch(Duration::from_secs(60));
    let mut tx = store.begin(&context).await.unwrap();
    let connection: &mut Connection<S> = &mut tx;
    outbox
        .publish(connection, Message::new("orders", "").key("1"))
        .await
        .unwrap();
    store.prepare(&context, tx).await.unwrap();
    store.commit(&context.branch).await.unwrap();
    eventually("the relay has deleted the message", async || {
        let queues = Admin::outbox(store).status().await.ok()?;
        (queues[0].pending_count == 0).then_some(())
    })
    .await;

    // After a restore, the coordinator recovers lost outcomes from this evidence.
    let proven = store.committed(&[context.branch.gtid]).await.unwrap();
    assert_eq!(proven, [context.branch]);
    assert_eq!(store.record_restore_count(1).await.unwrap(), 1);
}

/// Returns the warnings that attaching the database logs. Opening it logs none, because an outbox is not affected.
pub(crate) async fn attach_warnings<S: ResourceManager>(open: impl Future<Output = S>) -> String {
    let mut store = None;
    assert_eq!(warnings(async { store = Some(open.await) }).await, "");
    warnings(async { store.unwrap().identity(Some(CLUSTER_ID)).await.unwrap() }).await
}

/// Lists the in-doubt branches twice, more than a minute apart, and returns the warnings.
async fn warnings_after_a_minute(store: &impl ResourceManager) -> String {
    store.identity(Some(CLUSTER_ID)).await.unwrap();
    assert_eq!(warnings(store.in_doubt()).await, "");
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(61)).await;
    tokio::time::resume();
    let text = warnings(async { assert_eq!(store.in_doubt().await.unwrap(), []) }).await;
    assert_eq!(
        warnings(store.in_doubt()).await,
        "",
        "the warning is rate-limited"
    );
    text
}

pub(crate) fn assert_mentions(text: &str, expected: &[&str]) {
    for expected in expected {
        assert!(text.contains(expected), "`{expected}` is missing in: {text}");
    }
}

/// Debezium creates this publication by default. PostgreSQL then rejects updates of tables without a key.
#[tokio::test]
async fn postgres_works_under_a_publication_for_all_tables() {
    let server = PrivateServer::postgres().unwrap();
    let url = server.create_database("shop").unwrap();
    let mut admin = PgConnection::connect(&url).await.unwrap();
    run!(&mut admin, "CREATE PUBLICATION everything FOR ALL TABLES");
    commit_and_relay(&PostgresDatabase::open(&url).await.unwrap()).await;
}

#[tokio::test]
async fn mysql_works_with_required_primary_keys_and_safe_updates() {
    let server = crate::start_mysql().unwrap();
    let url = server.create_database("shop").unwrap();
    let mut admin = MySqlConnection::connect(&url).await.unwrap();
    let require_keys = match crate::is_mariadb() {
        true => "innodb_force_primary_key",
        false => "sql_require_primary_key",
    };
    run!(
        &mut admin,
        format!("SET GLOBAL {require_keys} = 1, GLOBAL sql_safe_updates = 1")
    );
    commit_and_relay(&MySqlDatabase::open(&url).await.unwrap()).await;
}

/// The backup predates a transaction that has committed in one database and is still prepared in the other.
#[tokio::test]
async fn restore_recovers_a_commit_from_postgres_with_default_options() -> Result<(), synod::BoxError> {
    let (server, directory) = (PrivateServer::postgres()?, tempfile::tempdir()?);
    let urls = [
        server.create_database("orders")?,
        server.create_database("stock")?,
    ];
    let mut cluster = Cluster::start("restored", directory.path()).await;
    let attach = async |cluster: &Cluster, url: &str| {
        let builder = synod::Participant::builder().coordinators(REPLICAS.map(|id| cluster.address(id)));
        let participant = builder.shutdown_timeout(Duration::ZERO).connect().await.unwrap();
        let store = PostgresDatabase::open(url).await.unwrap();
        run!(store.pool(), "CREATE TABLE IF NOT EXISTS effects (n INT)");
        let database = participant.attach(store).await.unwrap();
        (participant, database)
    };
    let ((initiator, orders), (callee, stock)) =
        (attach(&cluster, &urls[0]).await, attach(&cluster, &urls[1]).await);
    let backup = directory.path().join("backup.state");
    assert_eq!(
        cluster.cli(&["backup", "--to", backup.to_str().unwrap()]).await.0,
        Some(0)
    );

    let write = async |txn: &synod::TransactionHandle, database| {
        let mut tx: synod::BranchTransaction<PostgresDatabase> = txn.begin(database).await.unwrap();
        run!(&mut *tx, "INSERT INTO effects VALUES (1)");
        tx.end();
    };
    let txn = initiator.begin();
    let call = txn.start_call(&axum::http::Method::POST, "stock")?;
    let accepted = callee
        .accept_call(&axum::http::Method::POST, &call.headers())?
        .unwrap();
    let incoming = accepted.join();
    let (served, headers) = accepted.serve(write(&incoming, &stock), |()| None).await;
    served?;
    call.complete(axum::http::StatusCode::OK, &headers)?;
    callee.shutdown().await;
    write(&txn, &orders).await;
    txn.commit().await?;
    let count = async |database: &synod::Attached<PostgresDatabase>| {
        let count = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM effects");
        count.fetch_one(database.pool()).await.unwrap()
    };
    eventually("one database has committed", async || count(&orders).await == 1).await;
    initiator.shutdown().await;
    assert_eq!(count(&stock).await, 0);

    for id in REPLICAS {
        cluster.kill(id).await;
    }
    for id in REPLICAS {
        std::fs::remove_dir_all(cluster.data(id))?;
        let restored = synod_rigs::process::run(cluster.restore_command(id, &backup)).await;
        assert_eq!(restored.status.code(), Some(0), "{restored:?}");
        cluster.start_replica(id).await;
    }
    let _attached = (attach(&cluster, &urls[0]).await, attach(&cluster, &urls[1]).await);
    eventually("the restore is released", async || {
        let (code, _) = cluster
            .cli(&["restore", "release", "--author", "ada", "--reason", "checked"])
            .await;
        code == Some(0)
    })
    .await;
    eventually("the other database has committed", async || {
        count(&stock).await == 1
    })
    .await;
    Ok(())
}

/// The extensions are not installed. The test creates the catalog entries by which they are recognized.
#[tokio::test]
async fn postgres_warns_about_unsafe_objects_and_foreign_branches() {
    let server = PrivateServer::postgres().unwrap();
    let url = server.create_database("shop").unwrap();
    let mut admin = PgConnection::connect(&url).await.unwrap();
    let open = async || PostgresDatabase::open(&url).await.unwrap();
    assert_eq!(attach_warnings(open()).await, "");
    run!(
        &mut admin,
        "CREATE UNLOGGED TABLE cache (n INT); CREATE TABLE jobs (n INT); CREATE TABLE totals (n INT); \
         CREATE FUNCTION wake() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_notify('jobs', ''); END $$; \
         CREATE FUNCTION maintain() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN END $$; \
         CREATE TRIGGER wake AFTER INSERT ON jobs EXECUTE FUNCTION wake(); \
         CREATE TRIGGER \"IVM_trigger_ins_before_1\" BEFORE INSERT ON totals EXECUTE FUNCTION maintain(); \
         CREATE SCHEMA _timescaledb_internal; CREATE TABLE _timescaledb_internal._materialized_hypertable_2 (n INT); \
         CREATE FOREIGN DATA WRAPPER mysql_fdw; CREATE SERVER legacy FOREIGN DATA WRAPPER mysql_fdw; \
         CREATE FOREIGN TABLE remote (n INT) SERVER legacy"
    );
    let text = attach_warnings(open()).await;
    assert_eq!(text.lines().count(), 5, "{text}");
    assert_mentions(
        &text,
        &[
            "cache",
            "unlogged",
            "jobs",
            "NOTIFY",
            "totals",
            "pg_ivm",
            "TimescaleDB",
            "remote",
            "mysql_fdw",
        ],
    );

    run!(&mut admin, "BEGIN; PREPARE TRANSACTION 'narayana-1'");
    let text = warnings_after_a_minute(&open().await).await;
    assert_mentions(&text, &["narayana-1", "not Synod's", "count=1"]);
}

#[tokio::test]
async fn mysql_warns_about_unsafe_tables_and_foreign_branches() {
    let server = crate::start_mysql().unwrap();
    let url = server.create_database("shop").unwrap();
    let mut admin = MySqlConnection::connect(&url).await.unwrap();
    let open = async || MySqlDatabase::open(&url).await.unwrap();
    assert_eq!(attach_warnings(open()).await, "");
    run!(
        &mut admin,
        "CREATE TABLE articles (id INT PRIMARY KEY, body TEXT, FULLTEXT (body)); \
         CREATE TABLE events (id INT PRIMARY KEY) PARTITION BY HASH (id) PARTITIONS 2"
    );
    let text = attach_warnings(open()).await;
    assert_eq!(text.lines().count(), 2, "{text}");
    assert_mentions(&text, &["articles", "FULLTEXT", "events", "partition"]);

    run!(
        &mut admin,
        "XA START 'dtm-1'; INSERT INTO events VALUES (1); XA END 'dtm-1'; XA PREPARE 'dtm-1'"
    );
    let text = warnings_after_a_minute(&open().await).await;
    assert_mentions(&text, &["dtm-1", "not Synod's", "count=1"]);
}

/// An Atomikos instance with a numeric name would otherwise take some of Synod's branches for its own.
#[tokio::test]
async fn mysql_xa_qualifier_does_not_begin_with_a_hex_digit() {
    let server = crate::start_mysql().unwrap();
    let url = server.create_database("shop").unwrap();
    let store = MySqlDatabase::open(&url).await.unwrap();
    store.identity(Some(CLUSTER_ID)).await.unwrap();
    let context = branch(Duration::from_secs(60));
    let tx = store.begin(&context).await.unwrap();
    store.prepare(&context, tx).await.unwrap();
    let listed = sqlx::raw_sql("XA RECOVER").fetch_one(store.pool()).await.unwrap();
    let (global_length, xid): (i64, Vec<u8>) = (listed.get_unchecked(1), listed.get_unchecked(3));
    assert_eq!(xid[usize::try_from(global_length).unwrap()], b'x');
}
