//! tokio-postgres, with a pool of deadpool-postgres (feature `tokio-postgres`). See [`driver`](super::driver) for the differences
//! from sqlx.
//!
//! ```no_run
//! use deadpool_postgres::{Manager, Pool, tokio_postgres::NoTls};
//! use synod::stores::driver::DriverDatabase;
//! use synod::stores::postgres::PostgresDatabase;
//!
//! # async fn run(participant: &synod::Participant, url: &str) -> Result<(), synod::BoxError> {
//! let builder = Pool::builder(Manager::new(url.parse()?, NoTls));
//! let pool = synod::stores::tokio_postgres::guard(builder).build()?;
//! let orders = DriverDatabase::open(PostgresDatabase::open(url).await?, pool).await?;
//! let orders = participant.attach(orders).await?;
//!
//! let txn = participant.begin();
//! let tx = txn.begin(&orders).await?;
//! tx.execute("INSERT INTO orders (id, sku) VALUES ($1, $2)", &[&7, &"bolt"]).await?;
//! tx.end();
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```
//! A guard dereferences to `deadpool_postgres::Client`. For a savepoint, use the guard's own
//! [`transaction`](crate::BranchTransaction::transaction). The client's method of that name would end the whole local
//! transaction, so the work then fails.

use std::error::Error;

use deadpool_postgres::tokio_postgres::error::DbError;
use deadpool_postgres::{Client, Hook, Pool, PoolBuilder, PoolError, tokio_postgres};
use synod_proto::ids::MessageId;

use super::driver::{Driver, DriverDatabase, DriverFailure, ServerError, guard_pool, publish_with_script};
use super::postgres::PostgresDatabase;
use crate::error::BoxError;
use crate::error::driver::into_sqlx;
use crate::outbox::{Message, Outbox, PublishError};

/// Adds the hooks that stop a transaction's work from using the pool directly, where its statements would commit on their own.
pub fn guard(builder: PoolBuilder) -> PoolBuilder {
    let hook = || {
        Hook::async_fn(|_, _| {
            Box::pin(async {
                guard_pool().await;
                Ok(())
            })
        })
    };
    builder.post_create(hook()).pre_recycle(hook())
}

impl Driver for Pool {
    type Connection = Client;
    type Pooled = Box<Client>;
    type Error = tokio_postgres::Error;

    const GUARD_ADVICE: Option<&'static str> =
        Some("pass its builder through `synod::stores::tokio_postgres::guard`");

    fn max_connections(&self) -> usize {
        self.status().max_size
    }

    async fn acquire(&self) -> Result<Box<Client>, BoxError> {
        Ok(Box::new(self.get().await?))
    }

    async fn run(connection: &mut Client, script: &str) -> Result<(), tokio_postgres::Error> {
        connection.batch_execute(script).await
    }

    fn discard(connection: Box<Client>) {
        drop(Client::take(*connection));
    }

    fn classify(error: &(dyn Error + 'static)) -> Option<DriverFailure> {
        if let Some(error) = error.downcast_ref::<DbError>() {
            return Some(DriverFailure::Rejected(ServerError {
                code: error.code().code().to_owned(),
                message: error.message().to_owned(),
                table: error.table().map(str::to_owned),
                constraint: error.constraint().map(str::to_owned),
            }));
        }
        let is_lost = |error: &tokio_postgres::Error| {
            // A value that cannot be decoded may have an I/O error as its cause too, and only the message tells them apart.
            let failures = ["error communicating", "error connecting", "timeout waiting"];
            error.is_closed() || failures.iter().any(|text| error.to_string().starts_with(text))
        };
        let is_timeout = matches!(error.downcast_ref(), Some(PoolError::Timeout(_)));
        (is_timeout || error.downcast_ref().is_some_and(is_lost)).then_some(DriverFailure::Unavailable)
    }
}

impl Outbox<DriverDatabase<PostgresDatabase, Pool>> {
    /// Like [`publish`](Self::publish), in a local transaction of tokio-postgres or deadpool-postgres.
    ///
    /// # Errors
    /// See [`PublishError`].
    pub async fn publish_in(
        &self,
        tx: &tokio_postgres::Transaction<'_>,
        message: Message,
    ) -> Result<MessageId, PublishError> {
        let run = |script: String| async move {
            let result = tx.batch_execute(&script).await;
            result.map_err(|error| into_sqlx(error.into()).into())
        };
        publish_with_script(self.store().store(), message, run).await
    }
}
