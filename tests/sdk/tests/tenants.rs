//! An agent with many databases: each fails alone, and SIGHUP reloads their list.

use std::fmt::Write as _;
use std::ops::Range;
use std::path::PathBuf;

use serde_json::{Value, json};
use synod_conformance::PrivateServer;
use synod_rigs::cluster::Cluster;
use synod_rigs::metrics::{Scrape, get};
use synod_rigs::process::{ChildProcess, Signal, command};
use synod_rigs::proxy::Proxy;
use synod_rigs::{eventually, eventually_within};
use synod_sdk_tests::application::{request, run_work};
use synod_sdk_tests::sql::Sql;
use synod_sdk_tests::wire::Wire;
use synod_sdk_tests::worker::Worker;
use tempfile::TempDir;

/// Each tenant's tables are created by the same two cores.
const OPEN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(240);

struct Tenants {
    agent: ChildProcess,
    metrics: String,
    leader: Proxy,
    _cluster: Cluster,
    directory: TempDir,
}

/// Returns the configuration of the databases `t0`, `t1` and so on, on the server at `url`.
fn entries(url: &str, numbers: Range<usize>, is_optional: bool) -> String {
    numbers.fold(String::new(), |mut text, number| {
        _ = writeln!(
            text,
            "databases.t{number} = {{ url = '{url}/t{number}', optional = {is_optional} }}"
        );
        text
    })
}

impl Tenants {
    async fn start(configuration: &str) -> Self {
        Self::start_with(configuration, |_| ()).await
    }

    /// `before_start` gets the proxy through which the agent reaches the leader.
    async fn start_with(configuration: &str, before_start: impl FnOnce(&Proxy)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (mut cluster, leader) = Cluster::alone_behind_proxy("tenants", directory.path()).await;
        cluster.start_all().await;
        let file = directory.path().join("agent.toml");
        std::fs::write(&file, configuration).unwrap();
        before_start(&leader);
        let mut agent = command("synod");
        agent
            .args(["agent", "--name=shop", "--endpoints", &leader.address, "--listen"])
            .arg(directory.path().join("socket"))
            .env("SYNOD_CONFIG", file)
            .env("SYNOD_METRICS_LISTEN", "127.0.0.1:0");
        let mut agent = ChildProcess::start("agent", agent, directory.path());
        Self {
            metrics: agent.line("metrics").await,
            agent,
            leader,
            _cluster: cluster,
            directory,
        }
    }

    fn socket(&self) -> PathBuf {
        self.directory.path().join("socket")
    }

    fn reload(&self, configuration: &str) {
        std::fs::write(self.directory.path().join("agent.toml"), configuration).unwrap();
        self.agent.signal(Signal::HUP);
    }

    /// Waits until the agent reports exactly these numbers of databases as up and as down, and has this readiness.
    async fn wait_for(&self, up_count: usize, down_count: usize, is_ready: bool) {
        let what = format!("{up_count} databases are up, {down_count} are down, and readiness is {is_ready}");
        eventually_within(OPEN_TIMEOUT, &what, async || {
            let Scrape(text) = Scrape::take(&self.metrics).await?;
            let series = || {
                text.lines()
                    .filter(|line| line.starts_with("synod_agent_database_up{"))
            };
            let counts = [" 1", " 0"].map(|value| series().filter(|line| line.ends_with(value)).count());
            let (status, _) = get(&self.metrics, "/readyz").await?;
            (counts == [up_count, down_count] && (status == 200) == is_ready).then_some(())
        })
        .await;
    }

    async fn wait_for_log(&self, text: &str) {
        eventually(text, async || self.agent.log_output().contains(text)).await;
    }

    async fn wait_for_removals(&self) {
        eventually_within(OPEN_TIMEOUT, "no database is being removed", async || {
            let Scrape(text) = Scrape::take(&self.metrics).await?;
            (!text.contains("synod_agent_database_removing{")).then_some(())
        })
        .await;
    }

    /// Waits until the coordinator has registered the database again, after an outage or the removal of another database.
    async fn wait_for_registration(&self, database: &str) {
        eventually("a branch can begin", async || {
            self.begin(database).await.1["error"] != "retry"
        })
        .await;
    }

    /// Begins a transaction, and returns the reply to its `branch`.
    async fn begin(&self, database: &str) -> (Wire, Value) {
        let mut wire = Wire::connect(&self.socket()).await.unwrap();
        request(&mut wire, json!({ "op": "begin", "deadline_ms": 120_000 }))
            .await
            .unwrap();
        let reply = wire
            .request(&json!({ "op": "branch", "database": database }))
            .await;
        (wire, reply.unwrap())
    }

    /// Prepares a branch that creates the table `orders`, and returns the request that commits it.
    async fn prepare(&self, server: &PrivateServer, database: &str) -> (Wire, Value) {
        let (wire, scripts) = self.begin(database).await;
        let mut sql = Sql::connect(&format!("{}/{database}", server.url()))
            .await
            .unwrap();
        let receipt = run_work(&mut sql, &scripts, "CREATE TABLE IF NOT EXISTS orders ()")
            .await
            .unwrap();
        (
            wire,
            json!({ "op": "end", "branches": { database: { "receipt": receipt } } }),
        )
    }

    async fn commit(&self, server: &PrivateServer, database: &str) {
        let (mut wire, end) = self.prepare(server, database).await;
        request(&mut wire, end).await.unwrap();
    }
}

/// Of `count` databases, the first is dropped, the second is silent, and the file with the URL of the third is missing.
async fn check_failures(count: usize) {
    let server = PrivateServer::postgres().unwrap();
    // The agent needs two connections per database, but opens more while a busy server is slow to respond.
    server.start_with(&[("max_connections", "600")]).unwrap();
    for number in 1..count {
        server.create_database(&format!("t{number}")).unwrap();
    }
    let (silent, secrets) = (Proxy::to(server.url()).await, tempfile::tempdir().unwrap());
    silent.stall(|_| true);
    let file = secrets.path().join("url");
    let configuration = |is_optional| {
        format!(
            "{}{}databases.t2 = {{ url = '@{}', optional = true }}\n{}",
            entries(server.url(), 0..1, is_optional),
            entries(&silent.url, 1..2, true),
            file.display(),
            entries(server.url(), 3..count, true)
        )
    };
    let mut tenants = Tenants::start(&configuration(false)).await;
    tenants.wait_for(count - 3, 3, false).await;
    tenants.commit(&server, &format!("t{}", count - 1)).await;
    let (_, reply) = tenants.begin("t0").await;
    assert_eq!(reply["error"], "retry");
    assert!(
        reply["message"]
            .as_str()
            .unwrap()
            .contains(r#"database "t0" does not exist"#),
        "{reply}"
    );

    tenants.reload(&configuration(true));
    tenants.agent.line("listening").await;
    tenants.wait_for(count - 3, 3, true).await;
    server.create_database("t0").unwrap();
    silent.stall(|_| false);
    std::fs::write(&file, format!("{}/t2", server.url())).unwrap();
    tenants.wait_for(count, 0, true).await;
    for database in ["t0", "t1", "t2"] {
        tenants.commit(&server, database).await;
    }

    // A subscription that waits for one database delays no other.
    silent.stall(|_| true);
    let mut waiting = Wire::connect(&tenants.socket()).await.unwrap();
    let subscribe = waiting.numbered(&json!({ "op": "subscribe", "database": "t1", "topic": "placed" }));
    waiting.write(&subscribe.to_string()).await.unwrap();
    tenants.wait_for(count - 1, 1, true).await;
    Worker::subscribe(&tenants.socket(), json!({ "database": "t0", "topic": "placed" })).await;
    tenants.commit(&server, "t0").await;

    // A new database at the same address is served only after a reload.
    server.sql("DROP DATABASE t2 WITH (FORCE)", Some("t0")).unwrap();
    server.create_database("t2").unwrap();
    tenants.wait_for(count - 2, 2, true).await;
    tenants.reload(&configuration(true));
    tenants.wait_for(count - 1, 1, true).await;
    tenants.wait_for_registration("t2").await;
    tenants.commit(&server, "t2").await;
    server.stop().unwrap();
    tenants.wait_for(0, count, false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn each_database_fails_and_recovers_alone() {
    check_failures(4).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "harness"]
async fn each_of_fifty_databases_fails_and_recovers_alone() {
    check_failures(50).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn reload_adds_databases_and_removes_one_only_after_its_branches_are_finished() {
    let server = PrivateServer::postgres().unwrap();
    for database in ["t0", "t1"] {
        server.create_database(database).unwrap();
    }
    let configuration = |numbers| entries(server.url(), numbers, false);
    let mut tenants = Tenants::start(&configuration(0..1)).await;
    tenants.agent.line("listening").await;
    for (text, error) in [
        (configuration(1..2) + "databases = ", "agent.toml:2"),
        (
            configuration(1..2) + "databases.t2.url = 'redis://'",
            "must start with",
        ),
        (String::new(), "give either one database"),
        (configuration(0..65), "serves at most 64"),
        (
            configuration(0..1).replace("/t0'", "/t0?sslmode=requir'"),
            "the database `t0`: invalid database URL",
        ),
        (
            configuration(0..1) + "databases.t1 = 'postgres://shop:secret@db/t1'",
            r#"string \"postgres://db/t1\""#,
        ),
    ] {
        tenants.reload(&text);
        tenants.wait_for_log(error).await;
        tenants.commit(&server, "t0").await;
    }
    tenants.reload(&configuration(0..2));
    tenants.wait_for(2, 0, true).await;
    let mut worker =
        Worker::subscribe(&tenants.socket(), json!({ "database": "t1", "topic": "placed" })).await;

    // The application disconnects during an outage of the leader, after its branch has voted.
    let (mut wire, end) = tenants.prepare(&server, "t1").await;
    tenants.leader.drop_responses();
    let end = wire.numbered(&end);
    wire.write(&end.to_string()).await.unwrap();
    tenants.reload(&configuration(0..1));
    let is_removing = async || {
        let scrape = Scrape::take(&tenants.metrics).await?;
        scrape.value(r#"synod_agent_database_removing{database="t1"}"#)
    };
    eventually("the database is being removed", is_removing).await;
    assert_eq!(tenants.begin("t1").await.1["error"], "failed");
    worker
        .0
        .request(&json!({ "op": "next" }))
        .await
        .expect_err("its connection is closed");
    let count = |rows: &str| {
        server
            .sql(&format!("SELECT count(*) FROM {rows}"), Some("t0"))
            .unwrap()
    };
    assert_eq!(count("pg_prepared_xacts").trim(), "1");

    tenants.leader.cut();
    tenants
        .wait_for_log("removed the database, which has no prepared branches left")
        .await;
    assert_eq!(count("pg_prepared_xacts").trim(), "0");
    eventually("its connections are closed", async || {
        let has_none =
            count("pg_stat_activity WHERE datname = 't1' AND backend_type = 'client backend'").trim() == "0";
        has_none && is_removing().await.is_none()
    })
    .await;
    tenants.commit(&server, "t0").await;
    tenants.reload(&configuration(0..2));
    tenants.wait_for(2, 0, true).await;
    tenants.commit(&server, "t1").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "harness"]
async fn committed_branch_is_finished_through_a_changed_url_while_the_previous_one_is_silent() {
    let server = PrivateServer::postgres().unwrap();
    server.create_database("t0").unwrap();
    let previous = Proxy::to(server.url()).await;
    let mut tenants = Tenants::start(&entries(&previous.url, 0..1, false)).await;
    tenants.agent.line("listening").await;
    let (mut wire, end) = tenants.prepare(&server, "t0").await;
    previous.stall(|_| true);
    request(&mut wire, end).await.unwrap();

    tenants.reload(&entries(server.url(), 0..1, false));
    tenants
        .wait_for_log("closed the database's previous connections")
        .await;
    tenants.wait_for(1, 0, true).await;
    eventually("the branch is committed", async || {
        server.sql("SELECT FROM orders", Some("t0")).ok()
    })
    .await;
    tenants.commit(&server, "t0").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "harness"]
async fn removal_spares_a_second_name_and_reports_what_it_leaves_behind() {
    let server = PrivateServer::postgres().unwrap();
    for database in ["t0", "t1", "t2"] {
        server.create_database(database).unwrap();
    }
    let (kept, silent) = (entries(server.url(), 0..1, false), Proxy::to(server.url()).await);
    let mut tenants = Tenants::start(&kept).await;
    tenants.agent.line("listening").await;
    let alias = kept.replace("databases.t0", "databases.alias");
    let subscription = "subscriptions.billing = { database = 't1', topics = ['placed'] }\n";
    let others = entries(server.url(), 1..2, true) + &entries(&silent.url, 2..3, true);
    tenants.reload(&format!("{kept}{alias}{others}{subscription}"));
    tenants.wait_for(4, 0, true).await;
    server
        .sql("SELECT synod.publish('placed', 'order'::text)", Some("t1"))
        .unwrap();

    silent.stall(|_| true);
    tenants.reload(&kept);
    tenants.wait_for_log("may have pending messages and steps").await;
    tenants.wait_for_removals().await;
    tenants
        .wait_for_log("removed the database without being able to list")
        .await;
    tenants.wait_for_registration("t0").await;
    tenants.commit(&server, "t0").await;
}

#[tokio::test(flavor = "multi_thread")] // Covers T11.
#[ignore = "harness"]
async fn database_of_another_cluster_fails_alone_although_it_opens_before_a_leader_is_reached() {
    let server = PrivateServer::postgres().unwrap();
    for database in ["t0", "t1"] {
        server.create_database(database).unwrap();
    }
    let foreign = entries(server.url(), 1..2, true);
    let mut other_cluster = Tenants::start(&foreign).await;
    other_cluster.agent.line("listening").await;
    other_cluster.commit(&server, "t1").await;
    drop(other_cluster);

    let configuration = entries(server.url(), 0..1, false) + &foreign;
    let tenants = Tenants::start_with(&configuration, |leader| leader.stall(|_| true)).await;
    for reason in ["it could be a copy", "belongs to coordinator"] {
        eventually(reason, async || tenants.agent.log_output().contains(reason)).await;
        tenants.wait_for(1, 1, true).await;
        tenants.leader.stall(|_| false);
    }
    tenants.wait_for_registration("t0").await;
    tenants.commit(&server, "t0").await;
}
