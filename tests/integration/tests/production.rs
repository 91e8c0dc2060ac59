//! Two services, in Python and Go, stay under load through a password rotation, a switchover, a certificate renewal and a
//! rolling restart of their agents. Each has two instances, with one agent each.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use axum::extract::{self, State};
use axum::routing::post;
use serde_json::{Value, json};
use synod_conformance::PrivateServer;
use synod_rigs::certificates::{Certificates, tls_dir};
use synod_rigs::cluster::Cluster;
use synod_rigs::process::{ChildProcess, ReservedPort, command};
use synod_rigs::{eventually, wait_for_listener};
use synod_sdk_tests::sql::Sql;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::block_in_place;
use tokio::time::sleep;

/// Each is also the name of its database and its login. Instance `n` belongs to service `n % 2`.
const SERVICES: [&str; 2] = ["orders", "billing"];
const INSTANCE_COUNT: usize = 4;
const REPLICAS: [u32; 3] = [1, 2, 3];

/// All processes must start within the lifetime of the first certificates.
const FIRST_LIFETIME: Duration = Duration::from_secs(60);

/// The number of transactions that each instance must commit after each event.
const COMMIT_COUNT: usize = 10;

#[tokio::test(flavor = "multi_thread")]
async fn two_services_continue_through_rotations_a_switchover_and_a_rolling_restart() {
    let load = Arc::<Load>::default();
    let mut deployment = Deployment::start(&load.serve_provider().await).await;
    let urls = Vec::from_iter(
        deployment
            .ports
            .iter()
            .map(|port| format!("http://{}", port.address())),
    );
    let clients = (0..INSTANCE_COUNT).map(|index| tokio::spawn(load.clone().run(index, urls.clone())));
    let clients = Vec::from_iter(clients);
    load.wait_for_commits("the start").await;

    let leader = deployment.cluster.busy_leader().await;
    let ballot = deployment.cluster.status(leader).await.unwrap().ballot;
    let failed_count = load.failed_count();
    issue_all(&deployment.certificates);
    sleep(deployment.first_expiry.duration_since(SystemTime::now()).unwrap()).await;
    load.wait_for_commits("the expiry of the renewed certificates")
        .await;
    let status = deployment.cluster.status(leader).await.unwrap();
    assert_eq!((&*status.role, status.ballot), ("leader", ballot));
    assert_eq!(load.failed_count(), failed_count);

    deployment.set_passwords("second").await;
    load.wait_for_commits("the password rotation").await;

    deployment.switch_over();
    load.wait_for_commits("the switchover").await;

    for index in 0..INSTANCE_COUNT {
        assert_eq!(deployment.agents.remove(index).terminate().await, Some(0));
        deployment.start_agent(index).await;
        load.wait_for_commits("the restart of an agent").await;
    }

    load.is_done.store(true, Ordering::Relaxed);
    futures::future::try_join_all(clients).await.unwrap();
    deployment.verify(&load).await;
}

/// What the clients and the provider of the steps have seen.
#[derive(Default)]
struct Load {
    is_done: AtomicBool,
    /// Whether each order has committed. Its id starts with its initiator's index.
    orders: Mutex<BTreeMap<String, bool>>,
    /// The phases of each order's step.
    phases: Mutex<BTreeMap<String, Vec<String>>>,
}

impl Load {
    /// Returns the provider's URL.
    async fn serve_provider(self: &Arc<Self>) -> String {
        let record = async |State(load): State<Arc<Self>>, extract::Path(phase), order: String| {
            load.phases.lock().unwrap().entry(order).or_default().push(phase);
        };
        let routes = axum::Router::new().route("/note/{phase}", post(record));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, routes.with_state(self.clone())).into_future());
        url
    }

    /// Each order runs a step, and in both services writes a row and publishes a message that writes another.
    async fn run(self: Arc<Self>, index: usize, urls: Vec<String>) {
        let http = reqwest::Client::builder()
            .no_proxy()
            .pool_max_idle_per_host(0)
            .build()
            .unwrap();
        for number in (0..).take_while(|_| !self.is_done.load(Ordering::Relaxed)) {
            let order = format!("{index}-{number}");
            let insert =
                |table| json!({ "sql": format!("INSERT INTO {table} VALUES ('{order}')"), "database": "a" });
            let publish =
                json!({ "publish": [insert("applied")], "key": index.to_string(), "database": "a" });
            let call =
                json!({ "call": urls[(index + 1) % INSTANCE_COUNT], "ops": [insert("ledger"), publish] });
            let ops = json!([call, { "step": order }, insert("ledger"), publish]);
            let request = http
                .post(format!("{}/initiate", urls[index]))
                .json(&json!({ "ops": ops }));
            let response: Value = request.send().await.unwrap().json().await.unwrap();
            let is_committed = response["outcome"] == "committed";
            assert!(
                is_committed || response["outcome"] == "retry",
                "{order}: {response}"
            );
            self.orders.lock().unwrap().insert(order, is_committed);
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn committed(&self) -> Vec<String> {
        let orders = self.orders.lock().unwrap();
        orders
            .iter()
            .filter(|(_, is_committed)| **is_committed)
            .map(|(order, _)| order.clone())
            .collect()
    }

    fn failed_count(&self) -> usize {
        self.orders
            .lock()
            .unwrap()
            .values()
            .filter(|is_committed| !**is_committed)
            .count()
    }

    async fn wait_for_commits(&self, event: &str) {
        let count_of = |index| {
            self.committed()
                .iter()
                .filter(|order| order.starts_with(&format!("{index}-")))
                .count()
        };
        let before = Vec::from_iter((0..INSTANCE_COUNT).map(count_of));
        for (index, before) in before.into_iter().enumerate() {
            let has_continued = async || (count_of(index) >= before + COMMIT_COUNT).then_some(());
            eventually(&format!("instance {index} commits after {event}"), has_continued).await;
        }
    }
}

struct Deployment {
    apps: Vec<ChildProcess>,
    agents: Vec<ChildProcess>,
    cluster: Cluster,
    primary: PrivateServer,
    standby: PrivateServer,
    /// Both servers, as in a URL.
    hosts: String,
    certificates: Certificates,
    first_expiry: SystemTime,
    ports: [ReservedPort; INSTANCE_COUNT],
    directory: TempDir,
}

impl Deployment {
    async fn start(provider: &str) -> Self {
        let primary = PrivateServer::postgres().unwrap();
        for service in SERVICES {
            let script = format!(
                "CREATE USER {service}; ALTER DATABASE {service} OWNER TO {service}; SET ROLE {service};
                 CREATE TABLE ledger (id TEXT); CREATE TABLE applied (id TEXT)"
            );
            let url = primary.create_database(service).unwrap();
            Sql::connect(&url).await.unwrap().run(&script).await.unwrap();
            // A planned switchover loses nothing, even with an asynchronous standby.
            let mut accept = command("synod");
            accept
                .args([
                    "database",
                    "accept",
                    &url.replace("postgres@", &format!("{service}@")),
                ])
                .args([
                    "--risk=async-standby",
                    "--initialize",
                    "--author=ada",
                    "--reason=no failovers",
                ]);
            let accepted = synod_rigs::process::run(accept).await;
            assert!(accepted.status.success(), "{accepted:?}");
        }
        primary.require_passwords().unwrap();
        let standby = primary.start_standby().unwrap();

        let directory = tempfile::tempdir().unwrap();
        let mut certificates = Certificates::create(directory.path());
        let first_expiry = SystemTime::now() + FIRST_LIFETIME;
        let later = std::mem::replace(&mut certificates.expires_at, first_expiry);
        issue_all(&certificates);
        certificates.expires_at = later;

        let mut deployment = Self {
            apps: Vec::new(),
            agents: Vec::new(),
            cluster: Cluster::with_tls("production", directory.path(), &REPLICAS).with_stable_leader(),
            hosts: format!("{},{}", primary.address(), standby.address()),
            primary,
            standby,
            certificates,
            first_expiry,
            ports: [(); INSTANCE_COUNT].map(|()| ReservedPort::take()),
            directory,
        };
        deployment.cluster.start_all().await;
        deployment.set_passwords("first").await;
        for index in 0..INSTANCE_COUNT {
            deployment.start_agent(index).await;
            deployment.start_app(index, provider).await;
        }
        deployment
    }

    async fn start_agent(&mut self, index: usize) {
        let (service, name) = (SERVICES[index % 2], format!("agent-{index}"));
        let mut agent = command("synod");
        agent
            .args([
                "agent",
                "--name",
                service,
                "--endpoints",
                &self.cluster.addresses(),
            ])
            .env("SYNOD_LISTEN", self.path(&name))
            .env(
                "SYNOD_TLS_DIR",
                tls_dir(self.directory.path(), &format!("service/{service}")),
            )
            .env(
                "SYNOD_DATABASES__A__URL",
                format!("@{}", self.path(service).display()),
            );
        self.agents
            .insert(index, ChildProcess::start(&name, agent, self.directory.path()));
        self.agents[index].line("listening").await;
    }

    async fn start_app(&mut self, index: usize, provider: &str) {
        let installed = |name| std::env::var(name).expect("`./tests/run --integration` sets it");
        let service = SERVICES[index % 2];
        let (mut app, integration) = if service == "orders" {
            let mut python = command(&format!("{}/venv/bin/python", installed("SDK_PYTHON")));
            python.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../sdk/python/serve.py"));
            (python, "async-psycopg")
        } else {
            (command(&format!("{}/adapter", installed("SDK_GO"))), "pgx")
        };
        let url = format!("postgres://{service}@{}/{service}", self.hosts);
        let (address, socket) = (self.ports[index].address(), self.path(&format!("agent-{index}")));
        app.envs([("DATABASE_A", &url), ("DATABASE_B", &url), ("LISTEN", &address)])
            .envs([
                ("INTEGRATION", integration),
                ("PEER", provider),
                ("GRPC_LISTEN", "127.0.0.1:0"),
            ])
            .env("SYNOD_AGENT", format!("unix://{}", socket.display()))
            .env("PGPASSFILE", self.path("pgpass"))
            .env("PGTARGETSESSIONATTRS", "read-write");
        self.apps.push(ChildProcess::start(
            &format!("app-{index}"),
            app,
            self.directory.path(),
        ));
        wait_for_listener(&mut self.apps[index], &address).await;
    }

    /// Ends the sessions of the previous password. As with a sidecar that refreshes them, the files change a little later.
    async fn set_passwords(&self, password: &str) {
        for service in SERVICES {
            self.query(service, &format!("ALTER USER {service} PASSWORD '{password}'"))
                .await;
            let terminate =
                format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{service}'");
            self.query(service, &terminate).await;
        }
        sleep(Duration::from_secs(2)).await;
        replace_secret(&self.path("pgpass"), &format!("*:*:*:*:{password}\n"));
        for service in SERVICES {
            let url = format!(
                "postgres://{service}:{password}@{}/{service}?target_session_attrs=read-write",
                self.hosts
            );
            replace_secret(&self.path(service), &url);
        }
    }

    fn switch_over(&mut self) {
        block_in_place(|| self.primary.switch_over_to(&self.standby)).unwrap();
        std::mem::swap(&mut self.primary, &mut self.standby);
    }

    async fn verify(&mut self, load: &Load) {
        for service in SERVICES {
            // A dead letter would stay in the outbox.
            for table in [
                "pg_prepared_xacts",
                "synod.synod_step_intent",
                "synod.synod_outbox",
            ] {
                let is_empty = async || {
                    self.query(service, &format!("SELECT '' FROM {table}"))
                        .await
                        .is_empty()
                        .then_some(())
                };
                eventually(&format!("{table} of {service} is empty"), is_empty).await;
            }
            for table in ["ledger", "applied"] {
                let mut orders = self.query(service, &format!("SELECT id FROM {table}")).await;
                orders.sort();
                assert_eq!(orders, load.committed(), "{table} of {service}");
            }
        }
        let mut phases = load.phases.lock().unwrap();
        for (order, is_committed) in &*load.orders.lock().unwrap() {
            let mut seen = phases.remove(order).unwrap_or_default();
            seen.dedup();
            let allowed: &[&str] = if *is_committed {
                &["try confirm"]
            } else {
                &["", "cancel", "try cancel"]
            };
            assert!(allowed.contains(&&*seen.join(" ")), "{order}: {seen:?}");
        }
        assert!(
            !self
                .apps
                .iter_mut()
                .chain(&mut self.agents)
                .any(ChildProcess::has_exited)
        );
    }

    async fn query(&self, database: &str, sql: &str) -> Vec<String> {
        let url = format!("{}/{database}", self.primary.url());
        Sql::connect(&url).await.unwrap().run(sql).await.unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.directory.disable_cleanup(true);
            eprintln!("the logs are in {}", self.directory.path().display());
        }
    }
}

fn issue_all(certificates: &Certificates) {
    certificates.issue_replicas(&REPLICAS);
    for service in SERVICES {
        certificates.issue(&format!("service/{service}"), &[]);
    }
}

fn replace_secret(path: &Path, text: &str) {
    let temporary = path.with_extension("new");
    fs::write(&temporary, text).unwrap();
    fs::set_permissions(&temporary, Permissions::from_mode(0o600)).unwrap();
    fs::rename(temporary, path).unwrap();
}
