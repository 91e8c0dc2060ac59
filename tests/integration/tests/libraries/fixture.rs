//! A service with two databases, which it uses through one library.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use sqlx::{AssertSqlSafe, Connection as _, MySqlConnection, PgConnection, Row as _};
use synod::resource::ResourceManager as _;
use synod::testing::Coordinator;
use synod::{Attached, BoxError, Participant, TransactionHandle};
use synod_conformance::PrivateServer;
use synod_rigs::eventually;

use crate::library::{Library, Settings, Store};

const CREATE: &str = "CREATE TABLE effects (name VARCHAR(100) PRIMARY KEY); \
     CREATE TABLE counters (id INT PRIMARY KEY, total INT NOT NULL); INSERT INTO counters VALUES (1, 0), (2, 0)";

pub(crate) struct Shop<L: Library> {
    pub synod: Participant,
    pub orders: Db<L>,
    pub stock: Db<L>,
    pub server: Arc<PrivateServer>,
    _coordinator: Coordinator,
}

pub(crate) struct Db<L: Library> {
    pub attached: Attached<L::Database>,
    pub url: String,
}

impl<L: Library> Shop<L> {
    pub(crate) async fn start(server: Arc<PrivateServer>, settings: Settings) -> Self {
        let coordinator = Coordinator::start().await.unwrap();
        let synod = coordinator.participant().await.unwrap();
        Self {
            orders: Db::create(&server, &synod, settings).await,
            stock: Db::create(&server, &synod, settings).await,
            synod,
            server,
            _coordinator: coordinator,
        }
    }

    /// Returns the effects in both databases, once no branch is prepared.
    pub(crate) async fn effects(&self) -> [Vec<String>; 2] {
        [self.orders.effects().await, self.stock.effects().await]
    }
}

impl<L: Library> Db<L> {
    async fn create(server: &PrivateServer, synod: &Participant, settings: Settings) -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("shop_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let url = server.create_database(&name).unwrap();
        query(&url, CREATE).await.unwrap();
        let store = L::Store::open_with(&url, settings).await;
        let database = L::open(store, &url, settings.max_connections).await.unwrap();
        let attached = synod.attach(database).await.unwrap();
        Self { attached, url }
    }

    /// Runs a statement in a guard of its own.
    pub(crate) async fn run(&self, txn: &TransactionHandle, sql: &str) -> Result<(), BoxError> {
        let mut tx = txn.begin(&self.attached).await?;
        L::branch(&mut tx).run_prepared(sql).await?;
        tx.end();
        Ok(())
    }

    pub(crate) async fn effects(&self) -> Vec<String> {
        self.select("SELECT name FROM effects ORDER BY name").await
    }

    /// Returns the first column as text, once no branch is prepared.
    pub(crate) async fn select(&self, sql: &str) -> Vec<String> {
        let is_settled = async || self.attached.in_doubt().await.ok()?.is_empty().then_some(());
        eventually("no branch is in doubt", is_settled).await;
        query(&self.url, sql).await.unwrap()
    }
}

impl<L: Library> Clone for Db<L> {
    fn clone(&self) -> Self {
        Self {
            attached: self.attached.clone(),
            url: self.url.clone(),
        }
    }
}

pub(crate) fn insert(name: &str) -> String {
    format!("INSERT INTO effects VALUES ('{name}')")
}

pub(crate) fn increment(id: u32) -> String {
    format!("UPDATE counters SET total = total + 1 WHERE id = {id}")
}

/// Runs a script on a new connection of sqlx, and returns the first column of its rows as text.
pub(crate) async fn query(url: &str, script: &str) -> sqlx::Result<Vec<String>> {
    let script = sqlx::raw_sql(AssertSqlSafe(script.to_owned()));
    if url.starts_with("postgres") {
        let rows = script.fetch_all(&mut PgConnection::connect(url).await?).await?;
        Ok(rows.iter().map(|row| row.get_unchecked(0)).collect())
    } else {
        let rows = script
            .fetch_all(&mut MySqlConnection::connect(url).await?)
            .await?;
        Ok(rows.iter().map(|row| row.get_unchecked(0)).collect())
    }
}
