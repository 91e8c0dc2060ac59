//! The four services, each a gRPC server with its own redb file. [`orders`] and [`inventory`] are participants,
//! [`notifications`] and [`billing`] consume messages. This module starts, stops and reads them for the driver.

use std::error::Error;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::bytes::Bytes;
use synod::inbox::Inbox;
use synod::resource::ResourceError;
use synod::stores::redb::{RedbFile, Row, Snapshot};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use crate::audit::Ledger;
use crate::cli::DATABASE;
use crate::databases::Databases;
use synod_examples::process::{self, Process, ProcessError};

pub(crate) mod billing;
pub(crate) mod inventory;
pub(crate) mod notifications;
pub(crate) mod orders;

/// Generated code of the services' .proto files.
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

/// Within the sum of both times, a consumer notices that a sender's machine is gone. Without them the sender counts as
/// connected until the consumer is started again.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// See [`KEEP_ALIVE_INTERVAL`].
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// In a service's process: runs it until the driver ends it.
pub(crate) fn main<A>(
    args: A,
    run: impl AsyncFnOnce(A, CancellationToken) -> Result<(), Box<dyn Error>>,
) -> Result<(), Box<dyn Error>> {
    process::start_trace(std::io::stderr);
    let shutdown = process::until_driver_ends();
    tokio::runtime::Runtime::new()?.block_on(run(args, shutdown))
}

/// In a consumer's process: takes messages until `shutdown`.
async fn serve_inbox(
    inbox: &Inbox,
    listen: SocketAddr,
    shutdown: CancellationToken,
) -> Result<(), Box<dyn Error>> {
    let listener = TcpListener::from_std(process::bind(listen)?)?;
    process::announce(listener.local_addr()?)?;
    Server::builder()
        .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEP_ALIVE_TIMEOUT))
        .add_service(inbox.server())
        .add_service(inbox.admin_server())
        .serve_with_incoming_shutdown(TcpIncoming::from(listener).with_nodelay(Some(true)), async {
            shutdown.cancelled().await;
            // The server waits for its open streams, and orders does not end them by itself.
            inbox.close();
        })
        .await?;
    Ok(())
}

/// The key of a customer's row with this number. It sorts the customer's rows by number.
fn numbered(customer: &[u8], number: u64) -> Vec<u8> {
    [customer, &number.to_be_bytes()].concat()
}

/// The opposite of [`numbered`].
fn customer_and_number(key: &[u8]) -> Result<(String, u64), String> {
    let (customer, number) = key
        .split_last_chunk()
        .ok_or("the key is too short for a number")?;
    Ok((utf8(customer)?, u64::from_be_bytes(*number)))
}

/// The services' names. A service's process has the same name, and so has its file, with `.redb`.
pub(crate) const ORDERS: &str = "orders";
pub(crate) const INVENTORY: &str = "inventory";
const NOTIFICATIONS: &str = "notifications";
const BILLING: &str = "billing";

fn file(data: &Path, service: &str) -> PathBuf {
    data.join(format!("{service}.redb"))
}

/// In the driver: the services as processes. Dropping them kills them.
#[derive(Debug)]
pub(crate) struct Services {
    pub(crate) orders: Process,
    pub(crate) inventory: Process,
    notifications: Process,
    pub(crate) billing: Process,
    launch: Launch,
}

/// How services are started.
#[derive(Debug)]
struct Launch {
    data: PathBuf,
    traces: PathBuf,
    coordinators: String,
    /// The databases of orders and inventory, if these have no files.
    databases: Option<Databases>,
}

impl Launch {
    /// Starts a service, at `address` if one is given. `more` has the arguments that only some services take.
    async fn start(
        &self,
        service: &str,
        address: Option<SocketAddr>,
        more: &[&str],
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
        args.extend(more.iter().map(OsString::from));
        Process::start_with(service, args, &[(DATABASE, database)], &self.traces).await
    }

    async fn consumer(&self, service: &str, address: Option<SocketAddr>) -> Result<Process, ProcessError> {
        self.start(service, address, &[]).await
    }

    async fn inventory(&self, address: Option<SocketAddr>) -> Result<Process, ProcessError> {
        let more = ["--coordinators", &self.coordinators];
        self.start(INVENTORY, address, &more).await
    }

    async fn orders(
        &self,
        address: Option<SocketAddr>,
        notifications: SocketAddr,
        billing: SocketAddr,
    ) -> Result<Process, ProcessError> {
        let (notifications, billing) = (format!("http://{notifications}"), format!("http://{billing}"));
        let more = [
            "--coordinators",
            &self.coordinators,
            "--notifications",
            &notifications,
            "--billing",
            &billing,
        ];
        self.start(ORDERS, address, &more).await
    }
}

impl Services {
    /// Starts all services. A service without another database gets a file in `data`.
    pub(crate) async fn start(
        data: &Path,
        traces: &Path,
        coordinators: &[String],
        databases: Option<Databases>,
    ) -> Result<Self, ProcessError> {
        let launch = Launch {
            data: data.to_owned(),
            traces: traces.to_owned(),
            coordinators: coordinators.join(","),
            databases,
        };
        let (inventory, notifications, billing) = tokio::try_join!(
            launch.inventory(None),
            launch.consumer(NOTIFICATIONS, None),
            launch.consumer(BILLING, None)
        )?;
        let orders = launch
            .orders(None, notifications.address, billing.address)
            .await?;
        Ok(Self {
            orders,
            inventory,
            notifications,
            billing,
            launch,
        })
    }

    pub(crate) fn processes(&self) -> [&Process; 4] {
        [&self.orders, &self.inventory, &self.notifications, &self.billing]
    }

    pub(crate) fn databases(&self) -> Option<&Databases> {
        self.launch.databases.as_ref()
    }

    /// Starts the killed inventory again, on the same port and with the same database.
    pub(crate) async fn restart_inventory(&mut self) -> Result<(), ProcessError> {
        self.inventory.gone().await?;
        self.inventory = self.launch.inventory(Some(self.inventory.address)).await?;
        Ok(())
    }

    /// Starts the killed orders, with its relay, again, on the same port and with the same database.
    pub(crate) async fn restart_orders(&mut self) -> Result<(), ProcessError> {
        self.orders.gone().await?;
        let (notifications, billing) = (self.notifications.address, self.billing.address);
        let address = Some(self.orders.address);
        self.orders = self.launch.orders(address, notifications, billing).await?;
        Ok(())
    }

    /// Starts the killed billing again, on the same port and with the same file.
    pub(crate) async fn restart_billing(&mut self) -> Result<(), ProcessError> {
        self.billing.gone().await?;
        self.billing = self.launch.consumer(BILLING, Some(self.billing.address)).await?;
        Ok(())
    }

    /// Resolves when a service ends that was not killed.
    pub(crate) async fn unexpected_end(&mut self) -> ProcessError {
        tokio::select! {
            error = self.orders.unexpected_end() => error,
            error = self.inventory.unexpected_end() => error,
            error = self.notifications.unexpected_end() => error,
            error = self.billing.unexpected_end() => error,
        }
    }

    /// Stops all services gracefully. Any order will do: a consumer can end while orders is still connected to it.
    pub(crate) async fn stop(&mut self) -> Result<(), ProcessError> {
        self.notifications.stop().await?;
        self.billing.stop().await?;
        self.inventory.stop().await?;
        self.orders.stop().await
    }

    /// Reads all databases, after the services have ended, and without the services' own code.
    pub(crate) async fn read(&self) -> Result<Ledger, ResourceError> {
        let mut ledger = Ledger::default();
        match self.databases() {
            Some(databases) => databases.read(&mut ledger).await?,
            None => read_participants(&self.launch.data, &mut ledger)?,
        }
        read_consumers(&self.launch.data, &mut ledger)?;
        Ok(ledger)
    }
}

/// How many rows are read at a time.
const PAGE_COUNT: usize = 10_000;

fn snapshot(data: &Path, service: &str) -> Result<Snapshot, ResourceError> {
    RedbFile::open(file(data, service))?.snapshot()
}

fn read_participants(data: &Path, ledger: &mut Ledger) -> Result<(), ResourceError> {
    let (orders, inventory) = (snapshot(data, ORDERS)?, snapshot(data, INVENTORY)?);
    ledger.in_doubt = orders.in_doubt()?.len() + inventory.in_doubt()?.len();
    each_row(&orders, orders::ORDERS, |(id, row)| {
        ledger.orders.insert(utf8(&id)?, decode(row)?);
        Ok(())
    })?;
    each_row(&inventory, inventory::STOCK, |(sku, row)| {
        let row = row
            .as_ref()
            .try_into()
            .map_err(|_| format!("{} bytes instead of 8", row.len()))?;
        ledger.stock.insert(utf8(&sku)?, u64::from_be_bytes(row));
        Ok(())
    })
}

fn read_consumers(data: &Path, ledger: &mut Ledger) -> Result<(), ResourceError> {
    let (notifications, billing) = (snapshot(data, NOTIFICATIONS)?, snapshot(data, BILLING)?);
    each_row(&notifications, notifications::NOTIFICATIONS, |(key, row)| {
        let (customer, number) = customer_and_number(&key)?;
        let rows = ledger.notifications.entry(customer).or_default();
        rows.push((number, decode(row)?));
        Ok(())
    })?;
    each_row(&billing, billing::INVOICES, |(key, row)| {
        let (customer, number) = customer_and_number(&key)?;
        let rows = ledger.invoices.entry(customer).or_default();
        rows.push((number, decode(row)?));
        Ok(())
    })?;
    each_row(&billing, billing::ACCOUNTS, |(customer, row)| {
        ledger.accounts.insert(utf8(&customer)?, decode(row)?);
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
        let rows = snapshot.scan_page(table, "", after.as_deref(), PAGE_COUNT)?;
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
