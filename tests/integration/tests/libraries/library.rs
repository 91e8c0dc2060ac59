//! What the tests need of a database library.

use std::time::Duration;

use futures::future::BoxFuture;
use synod::inbox::HandlerTransaction;
use synod::inbox::store::InboxStore;
use synod::outbox::{Message, Outbox, OutboxStore};
use synod::resource::ResourceError;
use synod::steps::BarrierStore;
use synod::stores::driver::SqlDatabase;
use synod::stores::mysql::{MySqlDatabase, MySqlOptions};
use synod::stores::postgres::{Isolation, PostgresDatabase, PostgresOptions};
use synod::{BoxError, BranchTransaction};

pub(crate) type Work<'a> = BoxFuture<'a, Result<(), BoxError>>;

/// The body of a transaction or a savepoint.
pub(crate) type Block = Box<dyn for<'c> FnOnce(&'c mut dyn Session) -> Work<'c> + Send>;

/// A guard, a connection or a transaction, used through the library's own API.
pub(crate) trait Session: Send {
    /// Sends statements as text.
    fn run<'a>(&'a mut self, sql: &'a str) -> Work<'a>;

    /// Prepares and executes one statement.
    fn run_prepared<'a>(&'a mut self, sql: &'a str) -> Work<'a>;

    /// Runs the block in a transaction, which is nested if one is open.
    fn atomically(&mut self, block: Block) -> Work<'_>;
}

pub(crate) fn block(body: impl for<'c> FnOnce(&'c mut dyn Session) -> Work<'c> + Send + 'static) -> Block {
    Box::new(body)
}

pub(crate) trait Library: Sized + 'static {
    type Store: Store;
    type Database: InboxStore<Base = Self::Store> + BarrierStore + OutboxStore + Clone;

    /// Gives the store a pool of this size, as the documentation says.
    fn open(store: Self::Store, url: &str, size: u32)
    -> BoxFuture<'_, Result<Self::Database, ResourceError>>;

    fn branch(tx: &mut BranchTransaction<Self::Database>) -> &mut dyn Session;

    fn handler(tx: &mut HandlerTransaction<Self::Database>) -> &mut dyn Session;

    /// Takes a connection from the application's pool.
    fn connect(database: &Self::Database) -> BoxFuture<'_, Result<Box<dyn Session>, BoxError>>;

    /// Publishes in the library's own local transaction, and then commits or rolls back.
    fn publish_locally<'a>(
        database: &'a Self::Database,
        outbox: &'a Outbox<Self::Database>,
        message: Message,
        commits: bool,
    ) -> Work<'a>;
}

#[derive(Clone, Copy)]
pub(crate) struct Settings {
    pub max_connections: u32,
    pub lock_timeout: Duration,
    pub isolation: Isolation,
}

impl Settings {
    /// The lock timeout is longer than any test should wait.
    pub(crate) const DEFAULT: Self = Self {
        max_connections: 10,
        lock_timeout: Duration::from_secs(20),
        isolation: Isolation::ReadCommitted,
    };
}

pub(crate) trait Store: SqlDatabase {
    const IS_POSTGRES: bool;

    fn open_with(url: &str, settings: Settings) -> BoxFuture<'_, Self>;
}

impl Store for PostgresDatabase {
    const IS_POSTGRES: bool = true;

    fn open_with(url: &str, settings: Settings) -> BoxFuture<'_, Self> {
        let options = PostgresOptions::default().max_connections(settings.max_connections);
        let opening = options.lock_timeout(settings.lock_timeout).open(url);
        Box::pin(async move { opening.await.unwrap().isolation(settings.isolation) })
    }
}

impl Store for MySqlDatabase {
    const IS_POSTGRES: bool = false;

    fn open_with(url: &str, settings: Settings) -> BoxFuture<'_, Self> {
        let options = MySqlOptions::default().max_connections(settings.max_connections);
        let opening = options.lock_timeout(settings.lock_timeout).open(url);
        Box::pin(async move { opening.await.unwrap().isolation(settings.isolation) })
    }
}
