//! The database servers of `--with-databases`: a PostgreSQL for orders and a MariaDB for inventory. The driver starts,
//! kills and reads them here. [`orders`] and [`inventory`] show how a participant uses such a database.

use std::io;
use std::sync::Arc;

use sqlx::{Connection as _, MySqlConnection, PgConnection};
use synod::BoxError;
use synod::resource::{ResourceError, ResourceManager as _};
use synod::stores::mariadb::MariaDbResource;
use synod::stores::postgres::PostgresResource;
use synod_conformance::PrivateServer;
use tokio::task::spawn_blocking;

use crate::audit::Ledger;
use crate::cli::{Run, Victim};
use crate::services::shop::orders::{Order, OrderRow};
use crate::services::{INVENTORY, ORDERS};

pub(crate) mod inventory;
pub(crate) mod orders;

/// The two databases. Dropping this ends the servers that the example has started.
#[derive(Debug)]
pub(crate) struct Databases {
    orders_url: String,
    inventory_url: String,
    /// PostgreSQL and MariaDB; `None` if the servers are the user's.
    own_servers: Option<[Arc<PrivateServer>; 2]>,
}

impl Databases {
    /// Opens the databases that the command line asks for; `None` if it asks for files.
    pub(crate) async fn open(run: &Run) -> Result<Option<Self>, BoxError> {
        if let (Some(orders), Some(inventory)) = (&run.orders_db, &run.inventory_db) {
            let tables = tables_in_postgres(orders).await;
            refuse_tables("--orders-db", tables)?;
            let tables = tables_in_mariadb(inventory).await;
            refuse_tables("--inventory-db", tables)?;
            synod_examples::say!("the database servers are yours, so none of them is killed");
            return Ok(Some(Self {
                orders_url: orders.clone(),
                inventory_url: inventory.clone(),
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
        synod_examples::say!("{:<18} {orders_url}", "PostgreSQL");
        synod_examples::say!("{:<18} {inventory_url}", "MariaDB");
        Ok(Some(Self {
            orders_url,
            inventory_url,
            own_servers: Some([postgres, mariadb].map(Arc::new)),
        }))
    }

    /// The URL of a service's database; `None` if the service has a file.
    pub(crate) fn url(&self, service: &str) -> Option<&str> {
        match service {
            ORDERS => Some(&self.orders_url),
            INVENTORY => Some(&self.inventory_url),
            _ => None,
        }
    }

    /// Sends SIGKILL to every process of this server, and waits for their end.
    pub(crate) async fn kill(&self, victim: Victim) -> io::Result<()> {
        let server = self.server(victim);
        spawn_blocking(move || server.kill()).await?
    }

    /// Starts this server again, and waits until it takes connections.
    pub(crate) async fn restart(&self, victim: Victim) -> io::Result<()> {
        let server = self.server(victim);
        spawn_blocking(move || server.start()).await?
    }

    fn server(&self, victim: Victim) -> Arc<PrivateServer> {
        let servers = self.own_servers.as_ref();
        let [postgres, mariadb] = servers.expect("`Run::check` has refused to kill others");
        match victim {
            Victim::Mariadb => mariadb.clone(),
            _ => postgres.clone(),
        }
    }

    pub(crate) async fn read(&self, ledger: &mut Ledger) -> Result<(), ResourceError> {
        let orders = PostgresResource::open(&self.orders_url).await?;
        let inventory = MariaDbResource::open(&self.inventory_url).await?;
        ledger.in_doubt = orders.in_doubt().await?.len() + inventory.in_doubt().await?.len();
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
            ledger.orders.insert(id, row);
        }
        let rows: Vec<(String, u64)> = sqlx::query_as("SELECT sku, quantity FROM stock")
            .fetch_all(inventory.pool())
            .await?;
        ledger.stock.extend(rows);
        Ok(())
    }
}

/// Starts a server, and makes an empty database in it.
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
    sqlx::query_scalar("SELECT count(*) FROM information_schema.tables WHERE table_schema = current_schema()")
        .fetch_one(&mut db)
        .await
}

async fn tables_in_mariadb(url: &str) -> sqlx::Result<i64> {
    let mut db = MySqlConnection::connect(url).await?;
    sqlx::query_scalar("SELECT count(*) FROM information_schema.tables WHERE table_schema = database()")
        .fetch_one(&mut db)
        .await
}

/// Refuses a database with tables: the user's, or those of an earlier run, which belong to that run's coordinator.
fn refuse_tables(option: &str, tables: sqlx::Result<i64>) -> Result<(), BoxError> {
    match tables {
        Ok(0) => Ok(()),
        Ok(count) => {
            Err(format!("{option}: the database must be new or empty, and has {count} table(s)").into())
        }
        Err(error) => Err(format!("{option}: {error}").into()),
    }
}
