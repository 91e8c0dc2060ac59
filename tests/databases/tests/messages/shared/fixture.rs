//! The databases and the service instances of a test.

use std::sync::atomic::Ordering;

use sqlx::{AssertSqlSafe, Connection as _};
use synod::BoxError;
use synod::inbox::{Delivery, Inbox};
use synod::outbox::{Admin, Consumer, Message, Outbox};
use synod::resource::{CoordinatorLink, ResourceManager as _};
use synod_conformance::PrivateServer;
use tokio::sync::Mutex;

use super::{Connection, GRANT, SERIAL, SERVER, Store};
use crate::messages::{BILLING, TOPIC, Task, billing_at, eventually_eq, serve};
use crate::{CLUSTER_ID, COUNT};

/// A database with the tables `sent` and `effects`, which record the keys and bodies of messages.
pub(crate) struct Database {
    pub(crate) name: String,
    /// Connects as a role that has only the documented privileges.
    pub(crate) url: String,
    pub(crate) store: Store,
    /// Reads the tables. Opened on first use.
    reader: Mutex<Option<Connection>>,
}

/// An instance of the sending service, with its own connections and a running relay.
pub(crate) struct Instance {
    pub(crate) outbox: Outbox<Store>,
    pub(crate) admin: Admin,
    pub(crate) relay: Task,
    url: String,
}

impl Database {
    pub(crate) async fn new() -> Self {
        Self::on(&SERVER).await
    }

    pub(crate) async fn on(server: &PrivateServer) -> Self {
        let database = Self::unbound(server).await;
        database.store.identity(Some(CLUSTER_ID)).await.unwrap();
        database
            .store
            .set_coordinator_link(CoordinatorLink::always_complete());
        database
    }

    /// Creates a database that belongs to no coordinator yet.
    pub(crate) async fn unbound(server: &PrivateServer) -> Self {
        let name = format!("messages_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let url = server.create_database(&name).unwrap();
        let mut owner = connect(&url).await;
        for table in ["sent", "effects"] {
            let create =
                format!("CREATE TABLE {table} (number {SERIAL}, name VARCHAR(40), body VARCHAR(40))");
            run(&mut owner, &create).await.unwrap();
        }
        Store::open(&url).await.unwrap();
        run(&mut owner, GRANT).await.unwrap();
        let (scheme, address) = (url.split_once("://").unwrap().0, url.split_once('@').unwrap().1);
        let url = format!("{scheme}://clerk@{address}");
        Self {
            name,
            store: Store::open(&url).await.unwrap(),
            url,
            reader: Mutex::default(),
        }
    }

    /// Returns the bodies stored under a key, in insertion order and separated by spaces.
    pub(crate) async fn list(&self, table: &str, key: &str) -> String {
        let select = format!("SELECT body FROM {table} WHERE name = '{key}' ORDER BY number");
        self.read(&select).await.join(" ")
    }

    pub(crate) async fn count(&self, table: &str) -> usize {
        self.read(&format!("SELECT 'row' FROM {table}")).await.len()
    }

    /// Waits until exactly these messages of a key have been applied.
    pub(crate) async fn wait_for_effects(&self, key: &str, bodies: &str) {
        eventually_eq(async || self.list("effects", key).await, bodies).await;
    }

    async fn read(&self, select: &str) -> Vec<String> {
        let mut reader = self.reader.lock().await;
        if reader.is_none() {
            *reader = Some(connect(&self.url).await);
        }
        texts(reader.as_mut().unwrap(), select).await
    }
}

impl Instance {
    pub(crate) async fn start(url: &str, consumer: Consumer) -> Self {
        let store = Store::open(url).await.unwrap();
        store.set_coordinator_link(CoordinatorLink::always_complete());
        let outbox = Outbox::builder(&store)
            .consumer(consumer)
            .open_without_relay()
            .await
            .unwrap();
        Self {
            relay: Task::relay(&outbox),
            outbox,
            admin: Admin::outbox(&store),
            url: url.to_owned(),
        }
    }

    /// Starts two instances that send to the inbox at `address`.
    pub(crate) async fn start_two(url: &str, address: &str) -> [Self; 2] {
        let first = Self::start(url, billing_at(address)).await;
        [first, Self::start(url, billing_at(address)).await]
    }

    /// Publishes the space-separated bodies under a key, each in its own transaction.
    pub(crate) async fn send(&self, key: &str, bodies: &str) {
        send(&self.outbox, &self.url, key, bodies).await;
    }

    /// Publishes the messages in one transaction.
    pub(crate) async fn publish(&self, messages: impl IntoIterator<Item = Message>) {
        let mut connection = connect(&self.url).await;
        let mut tx = connection.begin().await.unwrap();
        for message in messages {
            self.outbox.publish(&mut tx, message).await.unwrap();
        }
        tx.commit().await.unwrap();
    }
}

/// Creates the sender's and the consumer's database, and serves an inbox that appends each message to `effects`.
/// Returns its address as well.
pub(crate) async fn orders_and_billing() -> (Database, Database, String) {
    let (orders, billing) = (Database::new().await, Database::new().await);
    let address = serve(&appending_inbox(&billing.store).await).await;
    (orders, billing, address)
}

pub(crate) async fn appending_inbox(store: &Store) -> Inbox {
    let inbox = Inbox::builder(store, BILLING);
    let inbox = inbox.handle(TOPIC, async |delivery, mut tx| append(&delivery, &mut tx).await);
    inbox.open().await.unwrap()
}

/// Publishes the space-separated bodies under a key, each in its own transaction.
pub(crate) async fn send(outbox: &Outbox<Store>, url: &str, key: &str, bodies: &str) {
    let mut connection = connect(url).await;
    for body in bodies.split(' ') {
        let mut tx = connection.begin().await.unwrap();
        let message = Message::new(TOPIC, body.to_owned()).key(key);
        outbox.publish(&mut tx, message).await.unwrap();
        tx.commit().await.unwrap();
    }
}

pub(crate) async fn append(delivery: &Delivery, tx: &mut Connection) -> Result<(), BoxError> {
    let (key, body) = (str::from_utf8(&delivery.key)?, str::from_utf8(&delivery.body)?);
    Ok(insert(tx, "effects", key, body).await?)
}

pub(crate) async fn insert(
    tx: &mut Connection,
    table: &str,
    key: &str,
    body: &str,
) -> Result<(), sqlx::Error> {
    let insert = format!("INSERT INTO {table} (name, body) VALUES ('{key}', '{body}')");
    run(tx, &insert).await
}

pub(crate) async fn connect(url: &str) -> Connection {
    Connection::connect(url).await.unwrap()
}

pub(crate) async fn run(connection: &mut Connection, sql: &str) -> Result<(), sqlx::Error> {
    let sql = sqlx::raw_sql(AssertSqlSafe(sql.to_owned()));
    sql.execute(connection).await.map(drop)
}

/// Returns the first column of a query's rows.
pub(crate) async fn texts(connection: &mut Connection, select: &str) -> Vec<String> {
    let select = sqlx::query_scalar(AssertSqlSafe(select.to_owned()));
    select.fetch_all(connection).await.unwrap()
}
