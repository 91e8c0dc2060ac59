//! SeaORM 2 (feature `sea-orm`, and `postgres` or `mysql`). It runs on the store's own sqlx connections, so everything that the
//! store's page says applies.
//!
//! The guards of a branch, an inbox's handler and a barrier's handler implement `ConnectionTrait`, `StreamTrait` and
//! `TransactionTrait`. A transaction that is begun on a guard is a [`Savepoint`].
//!
//! ```no_run
//! # #[cfg(feature = "postgres")]
//! # async fn run(participant: &synod::Participant, url: &str) -> Result<(), synod::BoxError> {
//! use sea_orm::{ConnectionTrait, DatabaseConnection};
//! use synod::stores::postgres::PostgresDatabase;
//!
//! let bookings = participant.attach(PostgresDatabase::open(url).await?).await?;
//! // For work outside global transactions. Unlike `Database::connect`, this fails inside one.
//! let db = DatabaseConnection::from(bookings.pool().clone());
//!
//! let txn = participant.begin();
//! let tx = txn.begin(&bookings).await?;
//! tx.execute_unprepared("INSERT INTO bookings (id) VALUES (7)").await?; // Or `booking.insert(&tx)`.
//! tx.end();
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```
//! To publish a message in one of SeaORM's own local transactions, or in a savepoint, use
//! [`Outbox::publish_in`](crate::outbox::Outbox::publish_in).

mod connection;
mod savepoint;

use std::fmt::{Debug, Display};

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use sea_orm::{
    AccessMode, ConnectionTrait, DbBackend, DbErr, ExecResult, IsolationLevel, QueryResult, Statement,
    StreamTrait, TransactionError, TransactionOptions, TransactionTrait,
};
use synod_proto::ids::MessageId;

use super::driver::{SqlDatabase, publish_with_script};
use crate::error::is_retryable;
use crate::inbox::HandlerTransaction;
use crate::outbox::{Message, Outbox, PublishError};
use crate::resource::{ResourceError, RetryAdvice};
use crate::transaction::{BranchTransaction, SavepointTracker};
use connection::{ConnectionHandle, LocalTransaction};

pub use savepoint::Savepoint;

impl<S: SqlDatabase> Outbox<S> {
    /// Like [`publish`](Self::publish), in a transaction of SeaORM on the outbox's database, or in a [`Savepoint`].
    ///
    /// # Errors
    /// See [`PublishError`].
    pub async fn publish_in(
        &self,
        tx: &impl ConnectionTrait,
        message: Message,
    ) -> Result<MessageId, PublishError> {
        let run = |script: String| async move {
            let result = tx.execute_unprepared(&script).await;
            result.map(drop).map_err(|error| ResourceError::Driver {
                retry_advice: match is_retryable(&error) {
                    true => RetryAdvice::RetryTransaction,
                    false => RetryAdvice::Permanent,
                },
                source: error.into(),
            })
        };
        publish_with_script(self.store(), message, run).await
    }
}

/// Something that SeaORM can run statements on.
trait Guard {
    /// Returns the connection, for a statement that is about to run.
    fn handle(&self) -> ConnectionHandle;

    /// Tells the scope, if there is one, of a savepoint that is about to begin (T29).
    fn track_savepoint(&self) -> Option<SavepointTracker>;
}

impl<S: SqlDatabase<Transaction: LocalTransaction>> Guard for BranchTransaction<S> {
    fn handle(&self) -> ConnectionHandle {
        self.on_statement();
        self.tx.handle()
    }

    fn track_savepoint(&self) -> Option<SavepointTracker> {
        Some(self.open_savepoint())
    }
}

impl<S: SqlDatabase<Local: LocalTransaction>> Guard for HandlerTransaction<S> {
    fn handle(&self) -> ConnectionHandle {
        self.local().handle()
    }

    fn track_savepoint(&self) -> Option<SavepointTracker> {
        None
    }
}

impl Guard for Savepoint {
    fn handle(&self) -> ConnectionHandle {
        self.tracker.iter().for_each(SavepointTracker::on_statement);
        self.handle.clone()
    }

    fn track_savepoint(&self) -> Option<SavepointTracker> {
        self.tracker.as_ref().map(SavepointTracker::open_nested)
    }
}

/// Implements SeaORM's traits for a [`Guard`]. Rust allows no blanket implementation of a foreign trait.
macro_rules! impl_sea_orm_traits {
    ($guard:ty) => {
        #[tonic::async_trait]
        impl ConnectionTrait for $guard {
            fn get_database_backend(&self) -> DbBackend {
                self.handle().connection.backend()
            }

            async fn execute_raw(&self, statement: Statement) -> Result<ExecResult, DbErr> {
                self.handle().connection.execute(statement).await
            }

            async fn execute_unprepared(&self, sql: &str) -> Result<ExecResult, DbErr> {
                self.handle().connection.execute_unprepared(sql).await
            }

            async fn query_one_raw(&self, statement: Statement) -> Result<Option<QueryResult>, DbErr> {
                self.handle().connection.query_one(statement).await
            }

            async fn query_all_raw(&self, statement: Statement) -> Result<Vec<QueryResult>, DbErr> {
                self.handle().connection.query_all(statement).await
            }
        }

        /// As in SeaORM's own transactions, other statements wait until the stream has ended or is dropped.
        impl StreamTrait for $guard {
            type Stream<'a> = BoxStream<'a, Result<QueryResult, DbErr>>;

            fn get_database_backend(&self) -> DbBackend {
                self.handle().connection.backend()
            }

            fn stream_raw(&self, statement: Statement) -> BoxFuture<'_, Result<Self::Stream<'_>, DbErr>> {
                Box::pin(async move { Ok(self.handle().connection.stream(statement) as Self::Stream<'_>) })
            }
        }

        #[tonic::async_trait]
        impl TransactionTrait for $guard {
            type Transaction = Savepoint;

            async fn begin(&self) -> Result<Savepoint, DbErr> {
                self.begin_with_config(None, None).await
            }

            async fn begin_with_config(
                &self,
                isolation_level: Option<IsolationLevel>,
                access_mode: Option<AccessMode>,
            ) -> Result<Savepoint, DbErr> {
                let handle = self.handle();
                handle.check_options(isolation_level, access_mode)?;
                Savepoint::open(handle, self.track_savepoint()).await
            }

            async fn begin_with_options(&self, options: TransactionOptions) -> Result<Savepoint, DbErr> {
                self.begin_with_config(options.isolation_level, options.access_mode)
                    .await
            }

            async fn transaction<F, T, E>(&self, work: F) -> Result<T, TransactionError<E>>
            where
                F: for<'c> FnOnce(&'c Savepoint) -> BoxFuture<'c, Result<T, E>> + Send,
                T: Send,
                E: Display + Debug + Send,
            {
                self.transaction_with_config(work, None, None).await
            }

            async fn transaction_with_config<F, T, E>(
                &self,
                work: F,
                isolation_level: Option<IsolationLevel>,
                access_mode: Option<AccessMode>,
            ) -> Result<T, TransactionError<E>>
            where
                F: for<'c> FnOnce(&'c Savepoint) -> BoxFuture<'c, Result<T, E>> + Send,
                T: Send,
                E: Display + Debug + Send,
            {
                let savepoint = self.begin_with_config(isolation_level, access_mode).await?;
                let result = work(&savepoint).await;
                match result {
                    Ok(_) => savepoint.commit().await?,
                    // If the rollback fails, as after a deadlock on MySQL, the error of the work says why.
                    Err(_) => _ = savepoint.rollback().await,
                }
                result.map_err(TransactionError::Transaction)
            }
        }
    };
}

impl_sea_orm_traits!(Savepoint);
#[cfg(feature = "postgres")]
impl_sea_orm_traits!(BranchTransaction<super::postgres::PostgresDatabase>);
#[cfg(feature = "postgres")]
impl_sea_orm_traits!(HandlerTransaction<super::postgres::PostgresDatabase>);
#[cfg(feature = "mysql")]
impl_sea_orm_traits!(BranchTransaction<super::mysql::MySqlDatabase>);
#[cfg(feature = "mysql")]
impl_sea_orm_traits!(HandlerTransaction<super::mysql::MySqlDatabase>);
