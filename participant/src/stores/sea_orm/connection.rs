//! Runs SeaORM's statements and savepoints on the connection of a local transaction.
//!
//! A savepoint counts as open from before its statement is sent until its end is confirmed. If a future is dropped in between,
//! it stays open, and the store rejects the work (T23).

use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use sea_orm::{AccessMode, DbBackend, DbErr, ExecResult, IsolationLevel, QueryResult, RuntimeErr, Statement};
use sea_query_sqlx::SqlxValues;
use sqlx::{AssertSqlSafe, Connection, Database, Executor, IntoArguments};
use sqlx_core::transaction::TransactionManager;
use tokio::sync::{MappedMutexGuard, MutexGuard};

use crate::stores::sql::{Isolation, PooledConnection, SharedConnection};

const NOT_AVAILABLE: &str = "the transaction's connection is not available to SeaORM: its guard has ended, or has been \
     used directly; end each savepoint before its guard, and publish in it with `Outbox::publish_in`";

/// The connection of a local transaction, with its database's type erased.
#[derive(Clone)]
pub(super) struct ConnectionHandle {
    pub(super) connection: Arc<dyn StatementRunner>,
    isolation: Isolation,
}

pub(super) trait LocalTransaction {
    fn handle(&self) -> ConnectionHandle;
}

#[cfg(feature = "postgres")]
impl LocalTransaction for crate::stores::postgres::PostgresTransaction {
    fn handle(&self) -> ConnectionHandle {
        ConnectionHandle {
            connection: self.connection.share(),
            isolation: self.isolation,
        }
    }
}

#[cfg(feature = "mysql")]
impl LocalTransaction for crate::stores::mysql::MySqlTransaction {
    fn handle(&self) -> ConnectionHandle {
        ConnectionHandle {
            connection: self.connection.share(),
            isolation: self.isolation,
        }
    }
}

impl ConnectionHandle {
    /// Rejects what a savepoint cannot provide.
    pub(super) fn check_options(
        &self,
        level: Option<IsolationLevel>,
        mode: Option<AccessMode>,
    ) -> Result<(), DbErr> {
        let required = match level {
            None | Some(IsolationLevel::ReadUncommitted | IsolationLevel::ReadCommitted) => {
                Isolation::ReadCommitted
            }
            Some(IsolationLevel::RepeatableRead) => Isolation::RepeatableRead,
            Some(IsolationLevel::Serializable) => Isolation::Serializable,
        };
        let problem = if required > self.isolation {
            format!(
                "cannot raise the isolation level to {}; set it with the store's `isolation`",
                required.sql()
            )
        } else if mode == Some(AccessMode::ReadOnly) {
            "cannot be read-only".to_owned()
        } else {
            return Ok(());
        };
        Err(DbErr::Custom(format!(
            "a transaction inside one of Synod's is a savepoint, which {problem}"
        )))
    }
}

#[tonic::async_trait]
pub(super) trait StatementRunner: Send + Sync {
    fn backend(&self) -> DbBackend;

    async fn execute(&self, statement: Statement) -> Result<ExecResult, DbErr>;

    async fn execute_unprepared(&self, sql: &str) -> Result<ExecResult, DbErr>;

    async fn query_one(&self, statement: Statement) -> Result<Option<QueryResult>, DbErr>;

    async fn query_all(&self, statement: Statement) -> Result<Vec<QueryResult>, DbErr>;

    fn stream(self: Arc<Self>, statement: Statement) -> BoxStream<'static, Result<QueryResult, DbErr>>;

    /// Begins a savepoint, and returns the number of open ones. The next three methods take that number.
    async fn begin(&self) -> Result<usize, DbErr>;

    async fn release(&self, depth: usize) -> Result<(), DbErr>;

    async fn roll_back(&self, depth: usize) -> Result<(), DbErr>;

    /// Makes the rollback precede the connection's next statement.
    fn queue_rollback(&self, depth: usize);
}

type ManagerOf<C> = <<C as Connection>::Database as Database>::TransactionManager;

#[tonic::async_trait]
impl<C, DB> StatementRunner for SharedConnection<C>
where
    C: Connection<Database = DB> + Sync + 'static,
    DB: Database<Connection = C, QueryResult: Into<ExecResult>, Row: Into<QueryResult>>,
    SqlxValues: IntoArguments<DB>,
    for<'c> &'c mut C: Executor<'c, Database = DB>,
{
    fn backend(&self) -> DbBackend {
        match DB::NAME {
            "PostgreSQL" => DbBackend::Postgres,
            _ => DbBackend::MySql,
        }
    }

    async fn execute(&self, statement: Statement) -> Result<ExecResult, DbErr> {
        let result = query(statement).execute(&mut **lock(self).await?).await;
        result.map(Into::into).map_err(exec_error)
    }

    async fn execute_unprepared(&self, sql: &str) -> Result<ExecResult, DbErr> {
        let result = sqlx::raw_sql(AssertSqlSafe(sql))
            .execute(&mut **lock(self).await?)
            .await;
        result.map(Into::into).map_err(exec_error)
    }

    async fn query_one(&self, statement: Statement) -> Result<Option<QueryResult>, DbErr> {
        let row = query(statement).fetch_optional(&mut **lock(self).await?).await;
        Ok(row.map_err(query_error)?.map(Into::into))
    }

    async fn query_all(&self, statement: Statement) -> Result<Vec<QueryResult>, DbErr> {
        let rows = query(statement).fetch_all(&mut **lock(self).await?).await;
        Ok(rows.map_err(query_error)?.into_iter().map(Into::into).collect())
    }

    fn stream(self: Arc<Self>, statement: Statement) -> BoxStream<'static, Result<QueryResult, DbErr>> {
        let rows = sqlx_core::try_stream! {
            let mut connection = lock(&self).await.map_err(|error| sqlx::Error::InvalidArgument(error.to_string()))?;
            let mut rows = query(statement).fetch(&mut **connection);
            while let Some(row) = rows.try_next().await? {
                r#yield!(row.into());
            }
            Ok(())
        };
        rows.map_err(query_error).boxed()
    }

    async fn begin(&self) -> Result<usize, DbErr> {
        let mut connection = lock(self).await?;
        connection.open_savepoint_count += 1;
        ManagerOf::<C>::begin(&mut **connection, None)
            .await
            .map_err(query_error)?;
        Ok(connection.open_savepoint_count)
    }

    async fn release(&self, depth: usize) -> Result<(), DbErr> {
        let mut connection = lock_innermost(self, depth).await?;
        ManagerOf::<C>::commit(&mut **connection)
            .await
            .map_err(query_error)?;
        connection.open_savepoint_count -= 1;
        Ok(())
    }

    async fn roll_back(&self, depth: usize) -> Result<(), DbErr> {
        let mut connection = lock_innermost(self, depth).await?;
        ManagerOf::<C>::rollback(&mut **connection)
            .await
            .map_err(query_error)?;
        connection.open_savepoint_count -= 1;
        Ok(())
    }

    fn queue_rollback(&self, depth: usize) {
        if let Ok(mut place) = self.try_lock()
            && let Some(connection) = &mut *place
            && connection.open_savepoint_count == depth
        {
            ManagerOf::<C>::start_rollback(connection);
            connection.open_savepoint_count -= 1;
        }
    }
}

type LockedConnection<'a, C> = MappedMutexGuard<'a, PooledConnection<C>>;

async fn lock<C: Connection>(shared: &SharedConnection<C>) -> Result<LockedConnection<'_, C>, DbErr> {
    MutexGuard::try_map(shared.lock().await, Option::as_mut)
        .map_err(|_| DbErr::Custom(NOT_AVAILABLE.to_owned()))
}

async fn lock_innermost<C: Connection>(
    shared: &SharedConnection<C>,
    depth: usize,
) -> Result<LockedConnection<'_, C>, DbErr> {
    let connection = lock(shared).await?;
    match connection.open_savepoint_count == depth {
        true => Ok(connection),
        false => Err(DbErr::Custom(
            "a savepoint that was begun after this one is still open".to_owned(),
        )),
    }
}

fn query<DB: Database>(statement: Statement) -> sqlx::query::Query<'static, DB, SqlxValues>
where
    SqlxValues: IntoArguments<DB>,
{
    let values = statement.values.unwrap_or(sea_orm::Values(Vec::new()));
    sqlx::query_with(AssertSqlSafe(statement.sql), SqlxValues(values))
}

fn exec_error(error: sqlx::Error) -> DbErr {
    DbErr::Exec(RuntimeErr::SqlxError(error.into()))
}

fn query_error(error: sqlx::Error) -> DbErr {
    DbErr::Query(RuntimeErr::SqlxError(error.into()))
}
