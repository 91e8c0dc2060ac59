//! Database servers for `--with-databases`: PostgreSQL for orders and MariaDB for inventory. The driver uses
//! this module to start, kill and read them. [`orders`] and [`inventory`] show how a participant uses a SQL
//! database.

use std::io;
use std::sync::Arc;

use sqlx::{Connection as _, MySqlConnection, PgConnection};
use synod::BoxError;
use synod::outbox::Admin;
use synod::resource::{ResourceError, ResourceManager as _};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_proto::secrets::read_url;
use tokio::task::spawn_blocking;

use crate::audit::DatabaseContents;
use crate::cli::{KillTarget, RunOptions};
use crate::services::shop::orders::{Order, OrderRow};
use crate::services::{INVENTORY, ORDERS};

pub(crate) mod inventory;
pub(crate) mod orders;

/// The two SQL databases. Dropping this value stops the servers that the example started.
pub(crate) struct Databases {
    orders_url: String,
    inventory_url: String,
    /// PostgreSQL and MariaDB, or `None` if the user supplied the servers.
    own_servers: Option<[Arc<PrivateServer>; 2]>,
}

impl Databases {
    /// Opens the databases selected on the command line. Returns `None` if the run uses redb files.
    pub(crate) async fn open(run: &RunOptions) -> Result<Option<Self>, BoxError> {
        if let (Some(orders), Some(inventory)) = (&run.orders_db, &run.inventory_db) {
            let orders = read_url(orders).map_err(|error| format!("--orders-db: {error}"))?;
            let inventory = read_url(inventory).map_err(|error| format!("--inventory-db: {error}"))?;
            let tables = tables_in_postgres(&orders).await;
            require_empty("--orders-db", tables)?;
            let tables = tables_in_mariadb(&inventory).await;
            require_empty("--inventory-db", tables)?;
            synod_examples::progress!("using external database servers, which will not be killed");
            return Ok(Some(Self {
                orders_url: orders,
                inventory_url: inventory,
                own_servers: None,
            }));
        }
        if !run.with_databases {
            return Ok(None);
        }
        let ((postgres, orders_url), (mariadb, inventory_url)) = tokio::try_join!(
            start(PrivateServer::postgres, ORDERS),
            start(PrivateServer::mariadb, INVENTORY)
        )?;
        synod_examples::progress!("{:<18} {orders_url}", "PostgreSQL");
        synod_examples::progress!("{:<18} {inventory_url}", "MariaDB");
        Ok(Some(Self {
            orders_url,
            inventory_url,
            own_servers: Some([postgres, mariadb].map(Arc::new)),
        }))
    }

    /// Returns the URL of a service's database, or `None` if the service uses a redb file.
    pub(crate) fn url(&self, service: &str) -> Option<&str> {
        match service {
            ORDERS => Some(&self.orders_url),
            INVENTORY => Some(&self.inventory_url),
            _ => None,
        }
    }

    /// Sends SIGKILL to all processes of the server and waits for them to exit.
    pub(crate) async fn kill(&self, victim: KillTarget) -> io::Result<()> {
        let server = self.server(victim);
        spawn_blocking(move || server.kill()).await?
    }

    /// Restarts the server and waits until it accepts connections.
    pub(crate) async fn restart(&self, victim: KillTarget) -> io::Result<()> {
        let server = self.server(victim);
        spawn_blocking(move || server.start()).await?
    }

    fn server(&self, victim: KillTarget) -> Arc<PrivateServer> {
        let servers = self.own_servers.as_ref();
        let [postgres, mariadb] = servers.expect("`Run::check` rejects kills of external servers");
        match victim {
            KillTarget::Mariadb => mariadb.clone(),
            _ => postgres.clone(),
        }
    }

    /// Connects to the outbox tables of the orders database.
    pub(crate) async fn outbox_admin(&self) -> Result<Admin, ResourceError> {
        Ok(Admin::outbox(&PostgresDatabase::open(&self.orders_url).await?))
    }

    pub(crate) async fn read(&self, contents: &mut DatabaseContents) -> Result<(), ResourceError> {
        let orders = PostgresDatabase::open(&self.orders_url).await?;
        let inventory = MySqlDatabase::open(&self.inventory_url).await?;
        contents.in_doubt = orders.in_doubt().await?.len() + inventory.in_doubt().await?.len();
        let rows: Vec<(String, String, i64, String, i64)> =
            sqlx::query_as("SELECT id, customer, number, sku, quantity FROM orders")
                .fetch_all(orders.pool())
                .await?;
        for (id, customer, number, sku, quantity) in rows {
            let order = Order {
                customer,
                sku,
                quantity: u32::try_from(quantity).unwrap_or_default(),
            };
            let row = OrderRow {
                order: Some(order),
                number: number.cast_unsigned(),
            };
            contents.orders.insert(id, row);
        }
        let rows: Vec<(String, u64)> = sqlx::query_as("SELECT sku, quantity FROM stock")
            .fetch_all(inventory.pool())
            .await?;
        contents.stock.extend(rows);
        Ok(())
    }
}

/// Starts a server and creates an empty database in it.
async fn start(
    server: fn() -> io::Result<PrivateServer>,
    database: &'static str,
) -> io::Result<(PrivateServer, String)> {
    spawn_blocking(move || {
        let server = server()?;
        let url = server.create_database(database)?;
        Ok((server, url))
    })
    .await?
}

async fn tables_in_postgres(url: &str) -> sqlx::Result<i64> {
    let mut db = PgConnection::connect(url).await?;
    sqlx::query_scalar(
        "SELECT count(*) FROM information_schema.tables WHERE table_schema IN (current_schema(), 'synod')",
    )
    .fetch_one(&mut db)
    .await
}

async fn tables_in_mariadb(url: &str) -> sqlx::Result<i64> {
    let mut db = MySqlConnection::connect(url).await?;
    sqlx::query_scalar("SELECT count(*) FROM information_schema.tables WHERE table_schema = database()")
        .fetch_one(&mut db)
        .await
}

/// Rejects a database that already has tables. They are either the user's or left from an earlier run and
/// bound to that run's coordinator.
fn require_empty(option: &str, tables: sqlx::Result<i64>) -> Result<(), BoxError> {
    match tables {
        Ok(0) => Ok(()),
        Ok(count) => {
            Err(format!("{option}: the database must be new or empty, but has {count} table(s)").into())
        }
        Err(error) => Err(format!("{option}: {error}").into()),
    }
}
