//! A monitored system: three replicas with TLS, their console, Prometheus, and these services.
//!
//! | service | runs as | role |
//! |---|---|---|
//! | `checkout` | part of the test | begins the transactions, and sends invoices from its outbox to its inbox |
//! | `inventory` | two processes of the shop example, on MariaDB | takes part in them |
//! | `orders` | one process of the shop example | is only scraped |

use std::sync::Arc;
use std::time::Duration;

use axum::{Router, routing::get};
use prometheus_client::encoding::prometheus_text;
use prometheus_client::registry::Registry;
use serde_json::json;
use sqlx::{Connection as _, MySqlConnection};
use synod::inbox::{Delivery, HandlerTransaction, Inbox, Intake};
use synod::metrics::MessageMetrics;
use synod::outbox::{Consumer, Message, Outbox};
use synod::stores::postgres::PostgresDatabase;
use synod::tls::Tls;
use synod::{Attached, BoxError, Committed, Gtid, MessageId, Participant, RetryOptions, Transaction};
use synod_conformance::PrivateServer;
use synod_rigs::certificates::{Certificates, OPERATOR, tls_dir};
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::console::ConsoleProcess;
use synod_rigs::fixture::LogDirectory;
use synod_rigs::process::{ChildProcess, ReservedPort, command};
use tokio::net::TcpListener;

use crate::server::Prometheus;

/// Inventory rejects an order for it.
pub(crate) const UNKNOWN_SKU: &str = "anvil";

const TOPIC: &str = "invoices";

pub(crate) struct Deployment {
    pub(crate) prometheus: Prometheus,
    /// The name of each job, and its addresses.
    pub(crate) targets: Vec<(&'static str, Vec<String>)>,
    checkout: Checkout,
    inventory: ShopService,
    _orders: ShopService,
    _agent: ChildProcess,
    pub(crate) console: ConsoleProcess,
    http: reqwest::Client,
    cluster: Cluster,
    _servers: [PrivateServer; 2],
    // Declared last, so that it is removed after the processes have exited.
    _directory: LogDirectory,
}

struct Checkout {
    participant: Participant,
    database: Attached<PostgresDatabase>,
    outbox: Outbox<PostgresDatabase>,
    /// Gives the inbox its queue, and therefore its series.
    _intake: Intake,
    metrics_address: String,
}

/// The instances of one service of the shop example.
struct ShopService {
    name: &'static str,
    database_url: String,
    ports: Vec<ReservedPort>,
    processes: Vec<ChildProcess>,
}

impl Deployment {
    pub(crate) async fn start() -> Self {
        let directory = LogDirectory::create();
        let certificates = Certificates::create(directory.path());
        certificates.issue_replicas(&REPLICAS);
        for service in ["checkout", "inventory", "orders"] {
            certificates.issue(&format!("service/{service}"), &[]);
        }
        let (postgres, mariadb) = (
            PrivateServer::postgres().unwrap(),
            PrivateServer::mariadb().unwrap(),
        );
        let mut cluster = Cluster::with_tls("monitored", directory.path(), &REPLICAS)
            .with_metrics()
            .with_stable_leader();
        cluster.start_all().await;
        cluster.leader().await;

        let checkout_url = postgres.create_database("checkout").unwrap();
        let checkout = Checkout::start(&cluster, &checkout_url).await.unwrap();
        let mut inventory = ShopService::new("inventory", &mariadb, 2);
        let mut orders = ShopService::new("orders", &postgres, 1);
        inventory.start(&cluster);
        orders.start(&cluster);

        let console = ConsoleProcess::start(&cluster, Some(OPERATOR), &["--database", &checkout_url]).await;

        let mut agent = command("synod");
        agent
            .args(["agent", "--name=shipping", "--listen"])
            .arg(directory.path().join("agent.sock"))
            .env(
                "SYNOD_DATABASE_URL",
                postgres.create_database("shipping").unwrap(),
            )
            .env("SYNOD_METRICS_LISTEN", "127.0.0.1:0");
        let mut agent = ChildProcess::start("agent", agent, directory.path());

        let targets = vec![
            ("synod", REPLICAS.map(|id| cluster.metrics_address(id)).to_vec()),
            ("checkout", vec![checkout.metrics_address.clone()]),
            ("inventory", inventory.addresses()),
            ("orders", orders.addresses()),
            ("shipping", vec![agent.line("metrics").await]),
        ];
        let prometheus = Prometheus::start(&targets, directory.path()).await;
        prometheus
            .wait_for("sum(synod_participant_database_attached) == 4")
            .await;
        Self {
            prometheus,
            targets,
            checkout,
            inventory,
            _orders: orders,
            _agent: agent,
            console,
            http: reqwest::Client::builder().no_proxy().build().unwrap(),
            cluster,
            _servers: [postgres, mariadb],
            _directory: directory,
        }
    }

    /// Commits an order with the label `order=ID`.
    pub(crate) async fn order(&self, id: &str) -> Gtid {
        self.try_order(id, "nut").await.unwrap()
    }

    pub(crate) async fn try_order(&self, id: &str, sku: &str) -> Result<Gtid, BoxError> {
        let ordering = self
            .checkout
            .participant
            .transaction_with(RetryOptions::default(), async |txn| {
                txn.label("order", id);
                self.reserve_and_invoice(&txn, sku).await
            });
        Ok(ordering.await?.1.gtid())
    }

    /// Commits an order whose branch in the inventory has voted before every instance is killed.
    pub(crate) async fn commit_while_inventory_stops(&mut self) -> Committed {
        let txn = self.checkout.participant.begin();
        self.reserve_and_invoice(&txn, "nut").await.unwrap();
        for process in self.inventory.processes.drain(..) {
            process.kill().await;
        }
        txn.commit().await.unwrap()
    }

    pub(crate) fn start_inventory(&mut self) {
        self.inventory.start(&self.cluster);
    }

    /// Returns the address of the instance that orders call.
    pub(crate) fn inventory_address(&self) -> String {
        self.inventory.ports[0].address()
    }

    pub(crate) async fn alter_inventory(&self, statement: &'static str) {
        let mut connection = MySqlConnection::connect(&self.inventory.database_url)
            .await
            .unwrap();
        sqlx::raw_sql(statement).execute(&mut connection).await.unwrap();
    }

    /// Publishes an invoice, which the consumer's table rejects if the amount is negative.
    pub(crate) async fn publish_invoice(&self, cents: i64) -> MessageId {
        let mut tx = self.checkout.database.pool().begin().await.unwrap();
        let id = self
            .checkout
            .outbox
            .publish(&mut tx, invoice(cents))
            .await
            .unwrap();
        tx.commit().await.unwrap();
        id
    }

    pub(crate) async fn get(&self, url: &str) -> reqwest::Result<String> {
        self.http.get(url).send().await?.error_for_status()?.text().await
    }

    async fn reserve_and_invoice(&self, txn: &Transaction, sku: &str) -> Result<(), BoxError> {
        let url = format!("http://{}/reservations", self.inventory_address());
        // Reserves nothing, so that the stock lasts for any number of orders.
        let request = self.http.post(url).json(&json!({ "sku": sku, "quantity": 0 }));
        // This branch is open during the call, and must not be blamed for a slow one.
        let mut tx = txn.begin(&self.checkout.database).await?;
        txn.send(request).await?.error_for_status()?;
        self.checkout.outbox.publish(&mut tx, invoice(120)).await?;
        tx.end();
        Ok(())
    }
}

impl Checkout {
    async fn start(cluster: &Cluster, database_url: &str) -> Result<Self, BoxError> {
        let store = PostgresDatabase::open(database_url).await?;
        let schema = "CREATE TABLE invoices (cents BIGINT CONSTRAINT cents_are_positive CHECK (cents > 0))";
        sqlx::raw_sql(schema).execute(store.pool()).await?;
        let participant = Participant::builder()
            .coordinators(cluster.addresses().split(','))
            .tls(Tls::from_dir(tls_dir(cluster.directory(), "service/checkout"))?)
            .connect_lazy()?;
        let inbox = Inbox::builder(&store, "billing")
            .handle(TOPIC, bill)
            .open()
            .await?;
        let billing = Consumer::new("billing", inbox.clone())
            .topic(TOPIC)
            .max_attempts(3)
            .backoff(Duration::from_millis(20), Duration::from_millis(100));
        let outbox = Outbox::builder(&store).consumer(billing).open().await?;
        let _intake = inbox.intake().await?;

        let mut registry = Registry::default();
        registry.register_collector(participant.metrics());
        registry.register_collector(MessageMetrics::of(&store));
        Ok(Self {
            database: participant.attach(store).await?,
            participant,
            outbox,
            _intake,
            metrics_address: serve_metrics(Arc::new(registry)).await,
        })
    }
}

impl ShopService {
    fn new(name: &'static str, server: &PrivateServer, instance_count: usize) -> Self {
        Self {
            name,
            database_url: server.create_database(name).unwrap(),
            ports: (0..instance_count).map(|_| ReservedPort::take()).collect(),
            processes: Vec::new(),
        }
    }

    fn start(&mut self, cluster: &Cluster) {
        for (number, address) in self.addresses().into_iter().enumerate() {
            let mut start = command("shop");
            start
                .args(["service", self.name])
                .env("LISTEN", address)
                .env("DATABASE_URL", &self.database_url)
                .env("SYNOD_ENDPOINTS", cluster.addresses())
                .env(
                    "SYNOD_TLS_DIR",
                    tls_dir(cluster.directory(), &format!("service/{}", self.name)),
                )
                .envs(
                    ["INVENTORY_URL", "PAYMENTS_URL", "SHIPPING_URL"]
                        .map(|name| (name, "http://unused.invalid")),
                );
            let name = format!("{}-{number}", self.name);
            self.processes
                .push(ChildProcess::start(&name, start, cluster.directory()));
        }
    }

    fn addresses(&self) -> Vec<String> {
        self.ports.iter().map(ReservedPort::address).collect()
    }
}

fn invoice(cents: i64) -> Message {
    Message::new(TOPIC, cents.to_string())
}

async fn bill(invoice: Delivery, mut tx: HandlerTransaction<PostgresDatabase>) -> Result<(), BoxError> {
    let cents: i64 = serde_json::from_slice(&invoice.body)?;
    sqlx::query("INSERT INTO invoices VALUES ($1)")
        .bind(cents)
        .execute(&mut *tx)
        .await?;
    Ok(())
}

/// Returns the server's address.
async fn serve_metrics(registry: Arc<Registry>) -> String {
    let metrics = move || {
        let mut body = String::new();
        prometheus_text::encode(&mut body, &registry).unwrap();
        std::future::ready(([("content-type", prometheus_text::CONTENT_TYPE)], body))
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(axum::serve(listener, Router::new().route("/metrics", get(metrics))).into_future());
    address
}
