//! diesel-async, with its deadpool or bb8 pool (feature `diesel-async`, and `postgres` or `mysql`). See [`driver`](super::driver)
//! for the differences from sqlx.
//!
//! ```no_run
//! # #[cfg(feature = "postgres")]
//! # async fn run(participant: &synod::Participant, url: &str) -> Result<(), synod::BoxError> {
//! use diesel_async::pooled_connection::deadpool::Pool;
//! use diesel_async::{AsyncPgConnection, RunQueryDsl};
//! use synod::stores::driver::DriverDatabase;
//! use synod::stores::postgres::PostgresDatabase;
//!
//! let manager = synod::stores::diesel_async::manager::<AsyncPgConnection>(url);
//! let pool = Pool::builder(manager).build()?;
//! let orders = DriverDatabase::open(PostgresDatabase::open(url).await?, pool).await?;
//! let orders = participant.attach(orders).await?;
//!
//! let txn = participant.begin();
//! let mut tx = txn.begin(&orders).await?;
//! diesel::sql_query("INSERT INTO orders (id, sku) VALUES (7, 'bolt')").execute(&mut tx).await?;
//! tx.end();
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```
//! A guard dereferences to the connection, on which `transaction` begins a savepoint.

use std::error::Error;

use diesel::ConnectionError;
use diesel::result::{DatabaseErrorInformation, Error as DieselError};
use diesel_async::pooled_connection::{self, AsyncDieselConnectionManager, ManagerConfig, RecyclingMethod};
use diesel_async::{AnsiTransactionManager, AsyncConnection, TransactionManager as _};

use super::driver::{Driver, DriverFailure, ServerError, guard_pool};
use crate::error::BoxError;

const GUARD_ADVICE: &str = "create its manager with `synod::stores::diesel_async::manager` or `manager_with_config`, and \
     leave bb8's `test_on_check_out` on";

/// Replaces [`AsyncDieselConnectionManager::new`]. The pool then stops a transaction's work from using it directly, where its
/// statements would commit on their own.
pub fn manager<C: AsyncConnection + 'static>(url: impl Into<String>) -> AsyncDieselConnectionManager<C> {
    manager_with_config(url, ManagerConfig::default())
}

/// Like [`manager`], and replaces [`AsyncDieselConnectionManager::new_with_config`].
pub fn manager_with_config<C: AsyncConnection + 'static>(
    url: impl Into<String>,
    mut config: ManagerConfig<C>,
) -> AsyncDieselConnectionManager<C> {
    let connect = config.custom_setup;
    config.custom_setup = Box::new(move |url| {
        let connecting = connect(url);
        Box::pin(async {
            guard_pool().await;
            connecting.await
        })
    });
    let recycle = config.recycling_method;
    config.recycling_method = RecyclingMethod::CustomFunction(Box::new(move |connection| {
        let query = match &recycle {
            RecyclingMethod::Fast => None,
            RecyclingMethod::Verified => Some("SELECT 1".into()),
            RecyclingMethod::CustomQuery(query) => Some(query.clone()),
            RecyclingMethod::CustomFunction(check) => {
                let checking = check(connection);
                return Box::pin(async {
                    guard_pool().await;
                    checking.await
                });
            }
        };
        Box::pin(async move {
            guard_pool().await;
            match query {
                Some(query) => connection.batch_execute(&query).await,
                None => Ok(()),
            }
        })
    }));
    AsyncDieselConnectionManager::new_with_config(url, config)
}

/// The parts of a [`Driver`] that do not depend on the pool.
macro_rules! connection_methods {
    () => {
        type Connection = C;
        type Error = DieselError;

        const GUARD_ADVICE: Option<&'static str> = Some(GUARD_ADVICE);

        async fn run(connection: &mut C, script: &str) -> Result<(), DieselError> {
            connection.batch_execute(script).await
        }

        async fn begin(connection: &mut C, script: &str) -> Result<(), DieselError> {
            AnsiTransactionManager::begin_transaction_sql(connection, script).await
        }

        fn has_nested_transaction(connection: &mut C) -> bool {
            let status = AnsiTransactionManager::transaction_manager_status_mut(connection);
            !matches!(status.transaction_depth(), Ok(Some(depth)) if depth.get() == 1)
        }

        fn on_ended(connection: &mut C) {
            *connection.transaction_state() = AnsiTransactionManager::default();
        }

        fn classify(error: &(dyn Error + 'static)) -> Option<DriverFailure> {
            classify(error)
        }
    };
}

impl<C> Driver for pooled_connection::deadpool::Pool<C>
where
    C: AsyncConnection<TransactionManager = AnsiTransactionManager> + 'static,
    AsyncDieselConnectionManager<C>:
        deadpool::managed::Manager<Type = C, Error = pooled_connection::PoolError>,
{
    type Pooled = pooled_connection::deadpool::Object<C>;

    connection_methods!();

    fn max_connections(&self) -> usize {
        self.status().max_size
    }

    async fn acquire(&self) -> Result<Self::Pooled, BoxError> {
        Ok(self.get().await?)
    }

    fn discard(connection: Self::Pooled) {
        drop(Self::Pooled::take(connection));
    }
}

impl<C> Driver for pooled_connection::bb8::Pool<C>
where
    C: AsyncConnection<TransactionManager = AnsiTransactionManager> + 'static,
    AsyncDieselConnectionManager<C>:
        bb8::ManageConnection<Connection = C, Error = pooled_connection::PoolError>,
{
    type Pooled = pooled_connection::bb8::PooledConnection<'static, C>;

    connection_methods!();

    fn max_connections(&self) -> usize {
        self.config().max_size as usize
    }

    async fn acquire(&self) -> Result<Self::Pooled, BoxError> {
        Ok(self.get_owned().await?)
    }

    /// bb8 closes a connection whose transaction manager is broken.
    fn discard(mut connection: Self::Pooled) {
        AnsiTransactionManager::transaction_manager_status_mut(&mut *connection).set_in_error();
    }
}

/// How the messages of tokio-postgres and mysql_async begin if a connection fails. Diesel keeps nothing else of those errors.
const CONNECTION_FAILURES: [&str; 6] = [
    "connection closed",
    "error communicating with the server",
    "error connecting to server",
    "timeout waiting for server",
    "Input/output error",
    "Driver error: `Connection to the server is closed",
];

/// The errors of MySQL and MariaDB that Synod tells apart, by SQLSTATE and a part of the English message. Diesel drops the number.
const MYSQL_ERRORS: [(&str, &str, u16); 19] = [
    ("HY000", "Lock wait timeout exceeded", 1205),
    ("HY000", "Record has changed since last read", 1020),
    ("HY000", "Table definition has changed", 1412),
    ("HY000", "maximum statement execution time exceeded", 3024),
    ("HY000", "could not be acquired immediately", 3572),
    ("HY000", "Deadlock found when trying to get user-level lock", 3058),
    ("HY000", "disconnected by the server because of inactivity", 4031),
    ("HY000", "currently in offline mode", 3032),
    ("HY000", "so it cannot execute this statement", 1290),
    ("HY000", "Running in read-only mode", 1836),
    ("70100", "max_statement_time exceeded", 1969),
    ("70100", "", 1317),
    ("XA100", "", 1402),
    ("XA102", "", 1614),
    ("XA106", "", 1613),
    ("42000", "max_user_connections", 1226),
    ("42000", "SAVEPOINT", 1305),
    ("42000", "Variable 'sql_mode' can't be set", 1231),
    ("21000", "Subquery returns more than 1 row", 1242),
];

fn classify(error: &(dyn Error + 'static)) -> Option<DriverFailure> {
    use pooled_connection::{bb8::RunError, deadpool::PoolError};

    let is_timeout = matches!(error.downcast_ref(), Some(PoolError::Timeout(_)))
        || matches!(error.downcast_ref(), Some(RunError::TimedOut));
    if is_timeout {
        return Some(DriverFailure::Unavailable);
    }
    let error = match error.downcast_ref() {
        Some(ConnectionError::BadConnection(_)) => return Some(DriverFailure::Unavailable),
        Some(ConnectionError::CouldntSetupConfiguration(error)) => error,
        _ => error.downcast_ref()?,
    };
    match error {
        DieselError::DatabaseError(_, information) => classify_database_error(&**information),
        DieselError::RollbackErrorOnCommit { commit_error, .. } => classify(&**commit_error),
        _ => None,
    }
}

fn classify_database_error(error: &dyn DatabaseErrorInformation) -> Option<DriverFailure> {
    let message = error.message();
    let Some(state) = error.sqlstate().map(|state| state.to_string()) else {
        let is_lost = CONNECTION_FAILURES.iter().any(|start| message.starts_with(start));
        return is_lost.then_some(DriverFailure::Unavailable);
    };
    // Any other SQLSTATE, such as 40001 for a deadlock, means on MySQL what it means on PostgreSQL.
    let is_match = |(known, text, _): &&(&str, &str, u16)| *known == state && message.contains(text);
    let number = MYSQL_ERRORS
        .iter()
        .find(is_match)
        .map(|(.., number)| number.to_string());
    Some(DriverFailure::Rejected(ServerError {
        code: number.unwrap_or(state),
        message: message.to_owned(),
        table: error.table_name().map(str::to_owned),
        constraint: error.constraint_name().map(str::to_owned),
    }))
}
