//! A risk is rejected at its first use, and only raises an alert afterwards (T36). The tests of MySQL's and MariaDB's replicas
//! are in `mysql`, and those of upgraded databases in `schema`.

use std::time::Duration;

use futures::future::join_all;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::prometheus_text;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};
use synod::Participant;
use synod::inbox::{Inbox, InboxError, InboxStore};
use synod::metrics::MessageMetrics;
use synod::outbox::Admin;
use synod::resource::{ResourceError, ResourceManager as _, RetryAdvice};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::testing::Coordinator;
use synod_conformance::PrivateServer;
use synod_rigs::eventually;
use synod_rigs::metrics::Scrape;
use synod_rigs::process::{ChildProcess, command, command_in_path};
use synod_sdk_tests::standby;
use synod_sdk_tests::wire::Wire;
use synod_snapshots::transcript;
use tempfile::TempDir;

use crate::CLUSTER_ID;
use crate::database_cli::{database, sql};
use crate::safe_defaults::{assert_mentions, warnings};

/// A running `synod agent`.
pub(crate) struct Agent {
    process: ChildProcess,
    metrics: String,
    directory: TempDir,
}

impl Agent {
    pub(crate) async fn start(url: &str, name: &str, arguments: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut agent = command("synod");
        agent.args(["agent", "--name", name, "--database", url, "--listen"]);
        agent.arg(directory.path().join("socket")).args(arguments);
        agent.env("SYNOD_METRICS_LISTEN", "127.0.0.1:0");
        let mut process = ChildProcess::start(name, agent, directory.path());
        let metrics = process.line("metrics").await;
        process.line("listening").await;
        Self {
            process,
            metrics,
            directory,
        }
    }

    /// Sends a request on a new connection, and returns the message of its error.
    pub(crate) async fn error_of(&self, request: &Value) -> Option<String> {
        let mut wire = Wire::connect(&self.directory.path().join("socket"))
            .await
            .unwrap();
        let reply = wire.request(request).await.unwrap();
        reply["message"].as_str().map(str::to_owned)
    }
}

/// Runs `synod database accept` with the arguments that follow `--risk`, and returns what it prints.
pub(crate) async fn accept(url: &str, risk: &str) -> String {
    let mut arguments = vec!["accept", url, "--author=ada", "--reason=agreed", "--risk"];
    arguments.extend(risk.split(' '));
    database(&arguments, 0).await.0
}

/// Runs the command that a rejection names.
pub(crate) async fn accept_as_told(url: &str, rejection: &str) -> String {
    let (_, command) = rejection
        .split_once("`synod database accept URL --risk ")
        .expect(rejection);
    accept(
        url,
        command.split_once(" --author NAME --reason TEXT`").unwrap().0,
    )
    .await
}

pub(crate) async fn open_inbox(store: &impl InboxStore, name: &str) -> Result<Inbox, InboxError> {
    let inbox = Inbox::builder(store, name).handle("placed", async |_, _| Ok(()));
    inbox.open().await
}

pub(crate) async fn message_risk_count(store: &impl InboxStore) -> u64 {
    let registry = register(MessageMetrics::of(store));
    eventually("the first sample", async || {
        gauge(&registry, "synod_outbox_risks")
    })
    .await
}

fn register(collector: Box<dyn Collector>) -> Registry {
    let mut registry = Registry::default();
    registry.register_collector(collector);
    registry
}

/// Returns the value of a metric that has one series.
fn gauge(registry: &Registry, name: &str) -> Option<u64> {
    let mut text = String::new();
    prometheus_text::encode(&mut text, registry).unwrap();
    let series = text.lines().find(|line| line.starts_with(name))?;
    series.rsplit(' ').next()?.parse().ok()
}

/// Opens a database and binds it, which is its first use for two-phase commit.
async fn bind(url: &str) -> Result<(), ResourceError> {
    let store = PostgresDatabase::open(url).await?;
    store.identity(Some(CLUSTER_ID)).await.map(drop)
}

/// Creates a database whose owner has no other privilege, and returns that role's URL.
fn create_with_owner(server: &PrivateServer, name: &str) -> String {
    let url = server.create_database(name).unwrap();
    let setup = format!("CREATE USER {name}; ALTER DATABASE {name} OWNER TO {name}");
    server.sql(&setup, None).unwrap();
    url.replace("postgres@", &format!("{name}@"))
}

/// Lets a minute pass, after which a process inspects its server again.
async fn skip_a_minute() {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(61)).await;
    tokio::time::resume();
}

#[tokio::test(flavor = "multi_thread")] // Covers T36.
async fn asynchronous_standby_rejects_only_the_first_use_for_transactions() {
    let transcript = transcript!();
    let (server, coordinator) = (
        PrivateServer::postgres().unwrap(),
        Coordinator::start().await.unwrap(),
    );
    let endpoints = ["--endpoints", coordinator.address()];
    let in_use = server.create_database("in_use").unwrap();
    drop(Agent::start(&in_use, "orders", &endpoints).await);
    let _standby = server.start_standby().unwrap();

    let agent = Agent::start(&in_use, "orders", &endpoints).await;
    let scrape = Scrape::take(&agent.metrics).await.unwrap();
    assert_eq!(
        scrape.value(r#"synod_participant_risks{database="in_use"}"#),
        Some(1.0)
    );
    assert_mentions(
        &agent.process.log_output(),
        &["continuing despite a risk", "async-standby"],
    );
    database(&[&["recover", &in_use][..], &endpoints].concat(), 0).await;

    let new = server.create_database("new").unwrap();
    let ordinary = create_with_owner(&server, "ordinary");
    let rejection = bind(&new).await.unwrap_err();
    assert_eq!(rejection.retry_advice(), RetryAdvice::Permanent);
    let rejection = rejection.to_string();
    transcript.add("rejection", &rejection);
    assert_eq!(bind(&ordinary).await.unwrap_err().to_string(), rejection);
    let store = PostgresDatabase::open(&new).await.unwrap();
    let _inbox = open_inbox(&store, "billing")
        .await
        .expect("messages are not affected");

    accept(&new, "online-alter").await;
    bind(&new).await.expect_err("that was another risk");
    transcript.add("acceptance", accept_as_told(&new, &rejection).await);
    transcript.add("repetition", accept_as_told(&new, &rejection).await);
    bind(&new).await.unwrap();
    let audit_log = Admin::outbox(&store).audit_log(None, 1).await.unwrap();
    transcript.add("audit log", &audit_log[0].text);
    bind(&ordinary)
        .await
        .expect_err("each database decides for itself");

    sql(&new, "GRANT pg_read_all_stats TO ordinary").await;
    standby::set_names(&server, "*");
    standby::await_state(&server, "sync").await;
    bind(&ordinary).await.unwrap();
}

#[tokio::test] // Covers T36.
async fn alert_of_a_running_process_follows_the_setting_and_the_acceptance() {
    let (server, coordinator) = (
        PrivateServer::postgres().unwrap(),
        Coordinator::start().await.unwrap(),
    );
    let _standby = standby::start_synchronous(&server).await;
    let url = server.create_database("shop").unwrap();
    let participant = Participant::builder().coordinators([coordinator.address()]);
    let participant = participant.connect().await.unwrap();
    let store = PostgresDatabase::open(&url).await.unwrap();
    let _attached = participant.attach(store).await.unwrap();
    let registry = register(participant.metrics());
    let risk_count = || gauge(&registry, "synod_participant_risks").unwrap();
    let await_count = async |count| {
        skip_a_minute().await;
        eventually("the next inspection", async || risk_count() == count).await;
    };
    assert_eq!(risk_count(), 0);

    standby::set_names(&server, "");
    standby::await_state(&server, "async").await;
    let log = warnings(await_count(1)).await;
    accept_as_told(&url, &log).await;
    await_count(0).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers T36.
async fn backup_stream_and_logical_subscriber_are_no_standbys() {
    let (server, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    server.start_with(&[("wal_level", "logical")]).unwrap();
    let (source, copy) = (
        server.create_database("source").unwrap(),
        server.create_database("copy").unwrap(),
    );
    sql(&source, "CREATE PUBLICATION everything FOR ALL TABLES").await;
    sql(
        &source,
        "SELECT pg_create_logical_replication_slot('copy', 'pgoutput')::text",
    )
    .await;
    let subscribe = format!(
        "CREATE SUBSCRIPTION copy CONNECTION '{source}' PUBLICATION everything WITH (create_slot = false)"
    );
    sql(&copy, &subscribe).await;
    let mut backup = command_in_path("pg_receivewal");
    backup.args(["--synchronous", "--dbname", server.url(), "--directory"]);
    backup.arg(directory.path());
    let _backup = ChildProcess::spawn("backup", backup);
    let streams = "SELECT application_name FROM pg_stat_replication WHERE write_lsn IS NOT NULL";
    eventually("both are streaming", async || {
        sql(&source, streams).await.len() == 2
    })
    .await;

    bind(&server.create_database("shop").unwrap()).await.unwrap();
    bind(&create_with_owner(&server, "ordinary")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")] // Covers T36.
async fn operator_can_accept_a_server_without_fsync() {
    let server = PrivateServer::postgres().unwrap();
    server.start_with(&[("fsync", "off")]).unwrap();
    let url = create_with_owner(&server, "shop");
    let rejection = PostgresDatabase::open(&url).await.unwrap_err().to_string();
    assert_eq!(
        accept_as_told(&url, &rejection).await,
        "accepted the risk fsync-off\n"
    );

    assert_eq!(warnings(async { bind(&url).await.unwrap() }).await, "");
    database(&["in-doubt", &url], 0).await;
    let other = server.create_database("other").unwrap();
    PostgresDatabase::open(&other)
        .await
        .expect_err("each database decides for itself");
}

/// Agents named `orders-web` and `orders-worker` once applied every message twice.
async fn check_second_name<S: InboxStore>(url: &str, store: &S) {
    let subscribe = |topic| json!({ "op": "subscribe", "topic": topic });
    let web = Agent::start(url, "orders-web", &[]).await;
    let worker = Agent::start(url, "orders-worker", &[]).await;
    assert_eq!(web.error_of(&subscribe("placed")).await, None);
    drop(web);
    let rejection = worker.error_of(&subscribe("placed")).await.unwrap();
    assert_mentions(&rejection, &["`orders-web` already handles the topic `placed`"]);
    let in_library = open_inbox(store, "orders-worker").await.unwrap_err();
    assert_eq!(in_library.to_string(), rejection);
    let queues = Admin::outbox(store).status().await.unwrap();
    assert_eq!(
        Vec::from_iter(queues.iter().map(|status| &status.queue.consumer)),
        ["orders-web"]
    );
    assert_eq!(worker.error_of(&subscribe("paid")).await, None);

    accept_as_told(url, &rejection).await;
    assert_eq!(worker.error_of(&subscribe("placed")).await, None);
    for name in ["orders-web", "orders-worker"] {
        let _inbox = open_inbox(store, name).await.unwrap();
    }
    assert_eq!(message_risk_count(store).await, 0);
    open_inbox(store, "Orders-web").await.expect_err("a third name");

    // Of names that start together, one wins. The topic has what SQL must quote.
    let racing = (0..8).map(|name| {
        let inbox = Inbox::builder(store, format!("racer {name}"));
        inbox.handle("it's \\ ␀ synod_inbox?", async |_, _| Ok(())).open()
    });
    let errors = Vec::from_iter(join_all(racing).await.into_iter().filter_map(Result::err));
    assert_eq!(errors.len(), 7, "{errors:?}");
    for error in errors {
        assert_mentions(&error.to_string(), &["already handles the topic"]);
    }
}

#[tokio::test(flavor = "multi_thread")] // Covers T36.
async fn second_name_for_a_topic_is_rejected_until_it_is_declared_on_postgres() {
    let url = crate::postgres::SERVER.create_database("second_name").unwrap();
    check_second_name(&url, &PostgresDatabase::open(&url).await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")] // Covers T36.
async fn second_name_for_a_topic_is_rejected_until_it_is_declared_on_mysql() {
    let url = crate::mysql::SERVER.create_database("second_name").unwrap();
    check_second_name(&url, &MySqlDatabase::open(&url).await.unwrap()).await;
}
