//! The four services, each a gRPC server with its own redb file. [`orders`] and [`inventory`] are
//! participants; [`notifications`] and [`billing`] are message consumers. The driver uses this module to
//! start and stop them and to read their databases.

use std::error::Error;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::bytes::Bytes;
use synod::grpc::InboxAccess;
use synod::inbox::Inbox;
use synod::resource::ResourceError;
use synod::stores::redb::{RedbFile, Row, Snapshot};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use crate::audit::DatabaseContents;
use crate::cli::{DATABASE, KafkaTopic, ServiceArgs};
use crate::databases::Databases;
use crate::kafka;
use synod_examples::process::{self, Process, ProcessError};

pub(crate) mod billing;
pub(crate) mod inventory;
pub(crate) mod notifications;
pub(crate) mod orders;

/// Code generated from the services' .proto files.
#[allow(unreachable_pub, clippy::all)]
pub(crate) mod shop {
    pub(crate) mod orders {
        include!("../../src/generated/shop.orders.v1.rs");
    }
    pub(crate) mod inventory {
        include!("../../src/generated/shop.inventory.v1.rs");
    }
    pub(crate) mod notifications {
        include!("../../src/generated/shop.notifications.v1.rs");
    }
    pub(crate) mod billing {
        include!("../../src/generated/shop.billing.v1.rs");
    }
}

/// HTTP/2 keep-alive interval. A consumer detects that a sender's host is down within the interval plus the
/// timeout. Without keep-alives, its connection would stay open until the consumer restarts.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// See [`KEEP_ALIVE_INTERVAL`].
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Entry point of a service process. Runs the service until the driver stops it.
pub(crate) fn main<A>(
    args: A,
    run: impl AsyncFnOnce(A, CancellationToken) -> Result<(), Box<dyn Error>>,
) -> Result<(), Box<dyn Error>> {
    process::init_logging(std::io::stderr);
    let shutdown = process::shutdown_token();
    tokio::runtime::Runtime::new()?.block_on(run(args, shutdown))
}

/// Serves a consumer's inbox until `shutdown`.
async fn serve_inbox(
    inbox: &Inbox,
    args: &ServiceArgs,
    shutdown: CancellationToken,
) -> Result<(), Box<dyn Error>> {
    let _source = match &args.kafka {
        Some(topic) => Some(kafka::open_source(topic, inbox).await?),
        None => None,
    };
    let listener = TcpListener::from_std(process::bind(args.listen)?)?;
    process::announce(listener.local_addr()?)?;
    Server::builder()
        .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT))
        .add_service(inbox.server(InboxAccess::Insecure))
        .serve_with_incoming_shutdown(
            TcpIncoming::from(listener).with_nodelay(Some(true)),
            shutdown.cancelled_owned(),
        )
        .await?;
    Ok(())
}

/// Builds a row key from a customer and a sequence number. A customer's keys sort by number.
fn sequence_key(customer: &[u8], number: u64) -> Vec<u8> {
    [customer, &number.to_be_bytes()].concat()
}

/// Splits a key built by [`sequence_key`].
fn split_sequence_key(key: &[u8]) -> Result<(String, u64), String> {
    let (customer, number) = key
        .split_last_chunk()
        .ok_or("key is too short to contain a sequence number")?;
    Ok((utf8(customer)?, u64::from_be_bytes(*number)))
}

/// Service names. Each also names the service's process and, with `.redb` appended, its file.
pub(crate) const ORDERS: &str = "orders";
pub(crate) const INVENTORY: &str = "inventory";
const NOTIFICATIONS: &str = "notifications";
const BILLING: &str = "billing";

fn file(data: &Path, service: &str) -> PathBuf {
    data.join(format!("{service}.redb"))
}

/// The driver's handles to the service processes. Dropping this value kills them.
pub(crate) struct Services {
    pub(crate) orders: Process,
    pub(crate) inventory: Process,
    notifications: Process,
    pub(crate) billing: Process,
    launcher: ServiceLauncher,
}

/// Configuration for starting service processes.
struct ServiceLauncher {
    data: PathBuf,
    log_dir: PathBuf,
    coordinators: String,
    /// SQL databases of orders and inventory, if they do not use redb files.
    databases: Option<Databases>,
    kafka: Option<KafkaTopic>,
}

impl ServiceLauncher {
    /// Starts a service, on `address` if given. `extra_args` holds service-specific arguments.
    async fn start(
        &self,
        service: &str,
        address: Option<SocketAddr>,
        extra_args: &[&str],
    ) -> Result<Process, ProcessError> {
        let databases = self.databases.as_ref();
        let (role, database) = match databases.and_then(|databases| databases.url(service)) {
            Some(url) => (format!("{service}-sql-service"), url.into()),
            None => (format!("{service}-service"), file(&self.data, service).into()),
        };
        let mut args: Vec<OsString> = vec![role.into()];
        if let Some(address) = address {
            args.extend(["--listen".into(), address.to_string().into()]);
        }
        if let Some(topic) = &self.kafka {
            args.extend(["--kafka".into(), topic.to_string().into()]);
        }
        args.extend(extra_args.iter().map(OsString::from));
        Process::start_with(service, args, &[(DATABASE, database)], &self.log_dir).await
    }

    async fn consumer(&self, service: &str, address: Option<SocketAddr>) -> Result<Process, ProcessError> {
        self.start(service, address, &[]).await
    }

    async fn inventory(&self, address: Option<SocketAddr>) -> Result<Process, ProcessError> {
        let extra_args = ["--coordinators", &self.coordinators];
        self.start(INVENTORY, address, &extra_args).await
    }

    async fn orders(
        &self,
        address: Option<SocketAddr>,
        notifications: SocketAddr,
        billing: SocketAddr,
    ) -> Result<Process, ProcessError> {
        let (notifications, billing) = (format!("http://{notifications}"), format!("http://{billing}"));
        let extra_args = [
            "--coordinators",
            &self.coordinators,
            "--notifications",
            &notifications,
            "--billing",
            &billing,
        ];
        self.start(ORDERS, address, &extra_args).await
    }
}

impl Services {
    /// Starts all services. A service without a SQL database uses a file in `data`.
    pub(crate) async fn start(
        data: &Path,
        log_dir: &Path,
        coordinators: &[String],
        databases: Option<Databases>,
        kafka: Option<KafkaTopic>,
    ) -> Result<Self, ProcessError> {
        let launcher = ServiceLauncher {
            data: data.to_owned(),
            log_dir: log_dir.to_owned(),
            coordinators: coordinators.join(","),
            databases,
            kafka,
        };
        let (inventory, notifications, billing) = tokio::try_join!(
            launcher.inventory(None),
            launcher.consumer(NOTIFICATIONS, None),
            launcher.consumer(BILLING, None)
        )?;
        let orders = launcher
            .orders(None, notifications.address, billing.address)
            .await?;
        Ok(Self {
            orders,
            inventory,
            notifications,
            billing,
            launcher,
        })
    }

    pub(crate) fn processes(&self) -> [&Process; 4] {
        [&self.orders, &self.inventory, &self.notifications, &self.billing]
    }

    pub(crate) fn databases(&self) -> Option<&Databases> {
        self.launcher.databases.as_ref()
    }

    /// Waits until the consumers have read all that is in Kafka, if it is used. Returns the problems on timeout.
    pub(crate) async fn await_consumed(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if let Some(topic) = &self.launcher.kafka {
            for service in [NOTIFICATIONS, BILLING] {
                let consumed = kafka::await_consumed(topic, service).await;
                problems.extend(consumed.err().map(|error| error.to_string()));
            }
        }
        problems
    }

    /// Restarts inventory after a kill, with the same port and database.
    pub(crate) async fn restart_inventory(&mut self) -> Result<(), ProcessError> {
        self.inventory.wait_for_exit().await?;
        self.inventory = self.launcher.inventory(Some(self.inventory.address)).await?;
        Ok(())
    }

    /// Restarts orders and its relay after a kill, with the same port and database.
    pub(crate) async fn restart_orders(&mut self) -> Result<(), ProcessError> {
        self.orders.wait_for_exit().await?;
        let (notifications, billing) = (self.notifications.address, self.billing.address);
        let address = Some(self.orders.address);
        self.orders = self.launcher.orders(address, notifications, billing).await?;
        Ok(())
    }

    /// Restarts billing after a kill, with the same port and file.
    pub(crate) async fn restart_billing(&mut self) -> Result<(), ProcessError> {
        self.billing.wait_for_exit().await?;
        self.billing = self
            .launcher
            .consumer(BILLING, Some(self.billing.address))
            .await?;
        Ok(())
    }

    /// Resolves when a service exits without having been killed.
    pub(crate) async fn unexpected_exit(&mut self) -> ProcessError {
        tokio::select! {
            error = self.orders.unexpected_exit() => error,
            error = self.inventory.unexpected_exit() => error,
            error = self.notifications.unexpected_exit() => error,
            error = self.billing.unexpected_exit() => error,
        }
    }

    /// Stops all services gracefully. The order does not matter: a consumer can shut down while orders is
    /// still connected.
    pub(crate) async fn stop(&mut self) -> Result<(), ProcessError> {
        self.notifications.stop().await?;
        self.billing.stop().await?;
        self.inventory.stop().await?;
        self.orders.stop().await
    }

    /// Reads all databases directly, bypassing the services' code. The services must have exited.
    pub(crate) async fn read(&self) -> Result<DatabaseContents, ResourceError> {
        let mut contents = DatabaseContents::default();
        match self.databases() {
            Some(databases) => databases.read(&mut contents).await?,
            None => read_participants(&self.launcher.data, &mut contents)?,
        }
        read_consumers(&self.launcher.data, &mut contents)?;
        Ok(contents)
    }
}

/// Number of rows read per page.
const PAGE_SIZE: usize = 10_000;

fn snapshot(data: &Path, service: &str) -> Result<Snapshot, ResourceError> {
    RedbFile::open(file(data, service))?.snapshot()
}

fn read_participants(data: &Path, contents: &mut DatabaseContents) -> Result<(), ResourceError> {
    let (orders, inventory) = (snapshot(data, ORDERS)?, snapshot(data, INVENTORY)?);
    contents.in_doubt = orders.in_doubt()?.len() + inventory.in_doubt()?.len();
    each_row(&orders, orders::ORDERS, |(id, row)| {
        contents.orders.insert(utf8(&id)?, decode(row)?);
        Ok(())
    })?;
    each_row(&inventory, inventory::STOCK, |(sku, row)| {
        let row = row
            .as_ref()
            .try_into()
            .map_err(|_| format!("expected 8 bytes, found {}", row.len()))?;
        contents.stock.insert(utf8(&sku)?, u64::from_be_bytes(row));
        Ok(())
    })
}

fn read_consumers(data: &Path, contents: &mut DatabaseContents) -> Result<(), ResourceError> {
    let (notifications, billing) = (snapshot(data, NOTIFICATIONS)?, snapshot(data, BILLING)?);
    each_row(&notifications, notifications::NOTIFICATIONS, |(key, row)| {
        let (customer, number) = split_sequence_key(&key)?;
        let rows = contents.notifications.entry(customer).or_default();
        rows.push((number, decode(row)?));
        Ok(())
    })?;
    each_row(&billing, billing::INVOICES, |(key, row)| {
        let (customer, number) = split_sequence_key(&key)?;
        let rows = contents.invoices.entry(customer).or_default();
        rows.push((number, decode(row)?));
        Ok(())
    })?;
    each_row(&billing, billing::ACCOUNTS, |(customer, row)| {
        contents.accounts.insert(utf8(&customer)?, decode(row)?);
        Ok(())
    })
}

fn decode<M: prost::Message + Default>(row: Bytes) -> Result<M, String> {
    M::decode(row).map_err(|error| error.to_string())
}

fn each_row(
    snapshot: &Snapshot,
    table: &str,
    mut take: impl FnMut(Row) -> Result<(), String>,
) -> Result<(), ResourceError> {
    let mut after = None;
    loop {
        let rows = snapshot.scan_page(table, "", after.as_deref(), PAGE_SIZE)?;
        let Some((last, _)) = rows.last() else {
            return Ok(());
        };
        after = Some(last.clone());
        for row in rows {
            let key = row.0.clone();
            take(row).map_err(|text| ResourceError::Invalid(format!("`{table}`/{key:?}: {text}")))?;
        }
    }
}

fn utf8(bytes: &[u8]) -> Result<String, String> {
    String::from_utf8(bytes.to_vec()).map_err(|error| error.to_string())
}
