//! Runs branches and handlers on a pool that the application owns, whatever its database library (feature `driver`).
//!
//! The modules `tokio_postgres` and `diesel_async` are built on this one, and show how to use a [`DriverDatabase`]. To support
//! another library, implement [`Driver`] for its pool.
//!
//! The library wraps the application's work in the same SQL scripts that the agent hands out to the SDKs. Everything else runs
//! on the sqlx connections of the store that the `DriverDatabase` wraps: phase 2, recovery, the relays and steps. So the pool and
//! the store must use the same server, database and login, which the scripts check.
//!
//! # Differences from sqlx
//! - The isolation level, the lock timeout and the acquire timeout are the store's. The pool's size replaces its
//!   `max_connections`, and the pool's last connection is kept for [`outside`](crate::outside) and for other work.
//! - A role, a setting or a temporary table that the work gives its session stays on the connection, as in a plain transaction.
//! - There are no [shared branches](crate::TransactionHandle::begin_shared), and no [`fence`](crate::Attached::fence).
//! - Each message has a transaction of its own, unless it has a [batch handler](crate::inbox::InboxBuilder::handle_batch).
//! - A connection that goes silent is not probed. Its work ends at the deadline.

mod database;
mod handlers;
mod pool;
mod publish;
mod savepoints;
mod transaction;

use std::error::Error;
use std::ops::DerefMut;

use crate::error::BoxError;
use crate::steps::{BarrierStore, StepStore};
use crate::stores::sql::scripts::ScriptStore;

pub use crate::confinement::guard_pool;
pub use crate::error::driver::{DriverFailure, ServerError};
pub use database::DriverDatabase;
#[cfg(any(feature = "sea-orm", feature = "tokio-postgres"))]
pub(super) use publish::publish_with_script;
pub use transaction::DriverTransaction;

/// The connection pool of a database library.
///
/// A script is one or more statements, separated by semicolons, and has no parameters.
pub trait Driver: Send + Sync + 'static {
    /// What the application's work runs its statements on.
    type Connection: Send + 'static;

    /// A connection that is taken from the pool. Dropping it returns it.
    type Pooled: DerefMut<Target = Self::Connection> + Send + 'static;

    /// The error of a statement.
    type Error: Error + Send + Sync + 'static;

    /// How to make the pool await [`guard_pool`] before it hands out a connection. [`DriverDatabase::open`] checks that it does,
    /// and otherwise fails with this advice. `None` if the pool has no such hook: work that uses it directly then commits on its
    /// own, unnoticed.
    const GUARD_ADVICE: Option<&'static str>;

    /// Returns the size of the pool.
    fn max_connections(&self) -> usize;

    /// Takes a connection that has no open transaction. The future may be dropped.
    fn acquire(&self) -> impl Future<Output = Result<Self::Pooled, BoxError>> + Send;

    /// Sends a script in one round trip, and reads all its results.
    ///
    /// It MUST return the server's first error. On PostgreSQL, the result MUST be that of this very script, also if the future of
    /// an earlier statement was dropped. On MySQL and MariaDB, the library checks that itself.
    fn run(
        connection: &mut Self::Connection,
        script: &str,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Runs a script that begins a transaction. A library that counts nested transactions must be told of it.
    fn begin(
        connection: &mut Self::Connection,
        script: &str,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send {
        Self::run(connection, script)
    }

    /// Returns whether the work has left one of the library's own nested transactions open, for example by dropping its future.
    fn has_nested_transaction(_connection: &mut Self::Connection) -> bool {
        false
    }

    /// Tells the library that a script has ended the transaction.
    fn on_ended(_connection: &mut Self::Connection) {}

    /// Closes a connection, whose transaction may be open. The pool MUST NOT hand it out again.
    fn discard(connection: Self::Pooled);

    /// Classifies an error of the library or its pool. It is called for each error in a source chain, and returns `None` for any
    /// that is neither a server's error nor an outage.
    fn classify(error: &(dyn Error + 'static)) -> Option<DriverFailure>;
}

/// `PostgresDatabase` or `MySqlDatabase`. This trait is sealed.
#[expect(private_bounds, reason = "the scripts are not part of the public API")]
pub trait SqlDatabase: StepStore + BarrierStore + ScriptStore {}

#[cfg(feature = "postgres")]
impl SqlDatabase for crate::stores::postgres::PostgresDatabase {}

#[cfg(feature = "mysql")]
impl SqlDatabase for crate::stores::mysql::MySqlDatabase {}
