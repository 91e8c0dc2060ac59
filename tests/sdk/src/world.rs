//! The processes of one test.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use synod_conformance::PrivateServer;
use synod_rigs::cluster::Cluster;
use synod_rigs::process::{ChildProcess, ReservedPort, command};
use synod_rigs::proxy::Proxy;
use synod_rigs::{eventually, wait_for_listener};
use tempfile::TempDir;
use tokio::process::Command;
use tokio::task::JoinHandle;

use crate::Escape;
use crate::logins::{Logins, with_login};
use crate::peer::Peer;
use crate::rules::return_to_first_agent;
use crate::safety::new_id;
use crate::sql::Sql;
use crate::tap::{Held, Point, Tap};

/// Limits the wait for an adapter or a database, so that a test fails with its logs instead of hanging.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

const TABLES: &str = "CREATE TABLE ledger (id VARCHAR(100) PRIMARY KEY); \
                      CREATE TABLE counters (id INT PRIMARY KEY, count INT NOT NULL); \
                      INSERT INTO counters VALUES (0, 0), (1, 0), (2, 0), (3, 0)";

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "lower")]
pub enum Engine {
    Postgres,
    MariaDb,
    /// The one in `PATH`.
    MySql,
}

/// An SDK with one of its integrations.
#[derive(Clone, Debug)]
pub struct Adapter {
    pub engine: Engine,
    /// Its value of `INTEGRATION`.
    pub integration: &'static str,
    /// Returns the command that starts an instance.
    pub command: fn() -> Command,
    /// The ways to write outside the transaction for which it has no hook.
    pub undetected: &'static [Escape],
}

pub struct World {
    pub adapter: Adapter,
    pub http: reqwest::Client,
    pub(crate) apps: [Option<ChildProcess>; 2],
    pub agents: [Option<ChildProcess>; 2],
    pub(crate) taps: [Tap; 2],
    pub(crate) peer: Peer,
    pub cluster: Cluster,
    /// Holds the adapter's databases `a` and `b`.
    pub server: PrivateServer,
    /// The URL of a connection pooler, through which the adapter reaches the server.
    pub pooler: Option<String>,
    /// Between the adapter and its database `a`.
    pub(crate) proxy: Proxy,
    logins: Logins,
    _peer_server: Option<PrivateServer>,
    /// For HTTP, and then for gRPC.
    ports: [ReservedPort; 4],
    pub(crate) closed_port: ReservedPort,
    pub directory: TempDir,
}

/// A transaction of the first instance that waits in its tap.
pub(crate) struct HeldTransaction {
    /// The id with which its request was built.
    pub(crate) id: String,
    pub(crate) held: Held,
    /// Returns the adapter's response.
    pub(crate) running: JoinHandle<Value>,
}

impl World {
    pub async fn start(adapter: Adapter) -> Self {
        // A command may build its program on first use, which would stall the tasks of a running world.
        drop((adapter.command)());
        let mut world = Self::without_apps(adapter).await;
        world.start_apps().await;
        world
    }

    pub async fn without_apps(adapter: Adapter) -> Self {
        Self::with_cluster(adapter, |cluster| cluster).await
    }

    /// Like [`without_apps`](Self::without_apps), with other settings for the cluster.
    pub async fn with_cluster(adapter: Adapter, configure: fn(Cluster) -> Cluster) -> Self {
        Self::with_logins(adapter, configure, Logins::One).await
    }

    pub async fn with_logins(adapter: Adapter, configure: fn(Cluster) -> Cluster, logins: Logins) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let server = match adapter.engine {
            Engine::Postgres => PrivateServer::postgres(),
            Engine::MariaDb => PrivateServer::mariadb(),
            Engine::MySql => PrivateServer::mysql(),
        };
        let (server, is_postgres) = (server.unwrap(), adapter.engine == Engine::Postgres);
        let peer_server = (!is_postgres).then(|| PrivateServer::postgres().unwrap());
        let mut url = String::new();
        for (server, name) in [
            (&server, "a"),
            (&server, "b"),
            (peer_server.as_ref().unwrap_or(&server), "rust"),
        ] {
            url = server.create_database(name).unwrap();
            Sql::connect(&url).await.unwrap().run(TABLES).await.unwrap();
        }
        logins.create(&server, adapter.engine).await;
        let mut cluster = configure(Cluster::new("sdk", directory.path()));
        cluster.start_all().await;
        let ports = [(); 4].map(|()| ReservedPort::take());
        let socket = |name, index| directory.path().join(format!("{name}-{index}"));
        let mut world = Self {
            adapter,
            http: reqwest::Client::builder()
                .timeout(RESPONSE_TIMEOUT)
                .pool_max_idle_per_host(0)
                .build()
                .unwrap(),
            apps: [None, None],
            agents: [None, None],
            taps: [0, 1].map(|index| Tap::start(&socket("tap", index), socket("agent", index))),
            peer: Peer::start(
                cluster.participant().await,
                &url,
                format!("http://{}", ports[1].address()),
            )
            .await,
            cluster,
            proxy: Proxy::to(server.url()).await,
            server,
            pooler: None,
            logins,
            _peer_server: peer_server,
            ports,
            closed_port: ReservedPort::take(),
            directory,
        };
        for index in [0, 1] {
            world.start_agent(index).await;
        }
        world
    }

    pub fn socket(&self, agent: usize) -> PathBuf {
        self.directory.path().join(format!("agent-{agent}"))
    }

    /// Returns the URL with which an agent connects.
    pub fn login_url(&self, agent: usize, name: &str) -> String {
        with_login(&self.database_url(name), self.logins.names()[agent])
    }

    /// Returns the superuser's URL.
    pub fn database_url(&self, name: &str) -> String {
        format!("{}/{name}", self.server.url())
    }

    pub fn url(&self, app: usize) -> String {
        format!("http://{}", self.ports[app].address())
    }

    pub(crate) fn grpc_address(&self, app: usize) -> String {
        self.ports[2 + app].address()
    }

    pub async fn start_agent(&mut self, index: usize) {
        self.start_agent_with(index, &[]).await;
    }

    pub async fn start_agent_with(&mut self, index: usize, variables: &[(&str, &str)]) {
        let mut agent = command("synod");
        agent
            .args([
                "agent",
                "--name=app",
                "--endpoints",
                &self.cluster.addresses(),
                "--listen",
            ])
            .arg(self.socket(index));
        agent
            .env("SYNOD_DATABASES__A__URL", self.login_url(index, "a"))
            .env("SYNOD_DATABASES__B__URL", self.login_url(index, "b"))
            .envs(self.logins.variable())
            .envs(variables.iter().copied());
        let agent = ChildProcess::start(&format!("agent-{index}"), agent, self.directory.path());
        self.agents[index].insert(agent).line("listening").await;
    }

    /// Replaces both agents, and waits until both instances commit again.
    pub(crate) async fn restart_agents(&mut self, variables: &[(&str, &str)]) {
        for index in [0, 1] {
            self.agents[index].take().unwrap().kill().await;
            self.start_agent_with(index, variables).await;
        }
        for index in [0, 1] {
            self.wait_for_app(index).await;
        }
    }

    /// Restarts the first agent, with a proxy between it and its database `a`.
    pub async fn proxy_first_agent(&mut self) -> Proxy {
        self.proxy_first_agent_with(&[]).await
    }

    pub async fn proxy_first_agent_with(&mut self, variables: &[(&str, &str)]) -> Proxy {
        let proxy = Proxy::to(&self.login_url(0, "a")).await;
        let url = match self.adapter.engine {
            Engine::Postgres => proxy.url.clone(),
            _ => format!("{}?ssl-mode=disabled", proxy.url),
        };
        self.agents[0].take().unwrap().kill().await;
        let variables = [&[("SYNOD_DATABASES__A__URL", &*url)], variables].concat();
        self.start_agent_with(0, &variables).await;
        proxy
    }

    pub async fn start_apps(&mut self) {
        self.spawn_app(0);
        self.start_app(1).await;
        self.wait_for_app(0).await;
    }

    pub async fn stop_apps(&mut self) {
        self.taps.iter().for_each(Tap::disarm);
        self.proxy.disarm();
        self.proxy.cut();
        for app in self.apps.iter_mut().filter_map(Option::take) {
            app.kill().await;
        }
    }

    pub(crate) async fn start_app(&mut self, index: usize) {
        self.spawn_app(index);
        self.wait_for_app(index).await;
    }

    /// An instance prefers its own agent, which it reaches through the tap.
    fn spawn_app(&mut self, index: usize) {
        let (mut app, tap) = (
            (self.adapter.command)(),
            self.directory.path().join(format!("tap-{index}")),
        );
        app.env(
            "SYNOD_AGENT",
            format!(
                "unix://{},unix://{}",
                tap.display(),
                self.socket(1 - index).display()
            ),
        );
        let server = self
            .pooler
            .clone()
            .unwrap_or_else(|| self.server.url().to_owned());
        self.proxy.move_to(&server);
        let [server, proxy] =
            [&server, &self.proxy.url].map(|url| with_login(url, self.logins.names()[1 - index]));
        if self.adapter.engine == Engine::MySql && index == 0 {
            app.env("MULTI_STATEMENTS", "1");
        }
        app.env("DATABASE_A", format!("{proxy}/a"))
            .env("DATABASE_B", format!("{server}/b"));
        app.env("INTEGRATION", self.adapter.integration)
            .env("LISTEN", self.ports[index].address())
            .env("GRPC_LISTEN", self.grpc_address(index))
            .env("PEER", &self.peer.url);
        self.apps[index] = Some(ChildProcess::start(
            &format!("app-{index}"),
            app,
            self.directory.path(),
        ));
    }

    async fn wait_for_app(&mut self, index: usize) {
        wait_for_listener(self.apps[index].as_mut().unwrap(), &self.ports[index].address()).await;
        eventually("the adapter commits", async || {
            self.initiate(index, &json!({ "ops": [] })).await["outcome"] == "committed"
        })
        .await;
    }

    /// Has an adapter run a transaction. The outcome is `unknown` if it did not respond.
    pub fn initiate(&self, app: usize, body: &Value) -> impl Future<Output = Value> + use<> {
        self.post(app, "initiate", body)
    }

    pub(crate) fn post(&self, app: usize, route: &str, body: &Value) -> impl Future<Output = Value> + use<> {
        let request = self.http.post(format!("{}/{route}", self.url(app))).json(body);
        async move {
            let response = async { request.send().await?.json().await }.await;
            response.unwrap_or_else(|error| json!({ "outcome": "unknown", "message": error.to_string() }))
        }
    }

    /// Has the first instance run a transaction up to a point. `body` builds the request from a new id.
    ///
    /// An SDK bypasses the tap after its agent was slow or restarted, so a transaction that ends earlier is replaced.
    pub(crate) async fn run_until(&self, point: Point, body: impl Fn(&str) -> Value) -> HeldTransaction {
        let mut responses = Vec::new();
        while responses.len() < 5 {
            let id = new_id();
            let reached = self.taps[0].stop_at(point);
            let mut running = tokio::spawn(self.initiate(0, &body(&id)));
            tokio::select! {
                held = reached => return HeldTransaction { id, held: held.unwrap(), running },
                response = &mut running => responses.push(response.unwrap()),
            }
            return_to_first_agent(self).await;
        }
        panic!("{point:?} was not reached: {responses:?}");
    }

    /// Runs a transaction once, and asserts its outcome. Returns the error's message.
    pub async fn expect(&self, outcome: &str, ops: Value) -> String {
        let response = self.initiate(0, &json!({ "ops": ops, "max_attempts": 1 })).await;
        assert_eq!(response["outcome"], outcome, "{ops}: {response}");
        response["message"].as_str().unwrap_or_default().to_owned()
    }

    /// Returns the operation that has the second instance join and run `ops`.
    pub fn call(&self, ops: impl Into<Value>) -> Value {
        json!({ "call": self.url(1), "ops": ops.into() })
    }

    pub async fn query(&self, database: &str, sql: &str) -> Vec<String> {
        let running = async { Sql::connect(&self.database_url(database)).await?.run(sql).await };
        let result = tokio::time::timeout(RESPONSE_TIMEOUT, running).await;
        result.unwrap_or_else(|_| panic!("`{sql}` is blocked")).unwrap()
    }

    /// Qualifies the name of one of Synod's tables.
    #[must_use]
    pub fn system_table(&self, name: &str) -> String {
        match self.adapter.engine {
            Engine::Postgres => format!("synod.{name}"),
            Engine::MariaDb | Engine::MySql => name.to_owned(),
        }
    }

    /// Waits until no branch is prepared.
    pub async fn settle(&self) {
        let list = match self.adapter.engine {
            Engine::Postgres => "SELECT gid FROM pg_prepared_xacts",
            _ => "XA RECOVER",
        };
        eventually("no branch is in doubt", async || {
            self.query("a", list).await.is_empty()
        })
        .await;
    }

    /// Returns the ids with this prefix in each database's ledger, once no branch is in doubt.
    pub async fn ledgers(&self, prefix: &str) -> [Vec<String>; 2] {
        self.settle().await;
        let select = format!("SELECT id FROM ledger WHERE id LIKE '{prefix}%'");
        let mut both = [self.query("a", &select).await, self.query("b", &select).await];
        both.iter_mut().for_each(|ids| ids.sort());
        both
    }

    /// Panics if a line between an adapter and its agent has violated the protocol's schema.
    fn check_traffic(&self) {
        if let Some(violation) = self.taps.iter().find_map(Tap::violation) {
            panic!("{violation}");
        }
    }

    /// Prints the end of each adapter's and agent's log to stderr.
    pub fn print_logs(&self) {
        for process in self.apps.iter().chain(&self.agents).flatten() {
            let log = process.log_output();
            let start = log.floor_char_boundary(log.len().saturating_sub(6000));
            eprintln!("---\n{}", &log[start..]);
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        } else {
            self.check_traffic();
        }
    }
}
