//! Resource manager for PostgreSQL, built on sqlx. Each branch runs ordinary SQL on a driver connection and
//! is prepared with `PREPARE TRANSACTION`.
//!
//! ```no_run
//! use synod::stores::postgres::PostgresDatabase;
//! use synod::{BoxError, Participant};
//!
//! # async fn run(participant: &Participant) -> Result<(), BoxError> {
//! let orders = participant.attach(PostgresDatabase::open("postgres://shop@127.0.0.1/orders").await?).await?;
//! let txn = participant.begin();
//! let mut tx = txn.begin(&orders).await?;
//! sqlx::query("INSERT INTO orders (id, sku) VALUES ($1, $2)").bind(7).bind("bolt").execute(&mut *tx).await?;
//! tx.end();
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```
//! `tx` dereferences to `sqlx::PgConnection`, so functions that take a connection, `execute(&mut *tx)` and a
//! nested `tx.begin()` (a savepoint) work as usual. Use the [pool](PostgresDatabase::pool) for work outside
//! global transactions.
//!
//! # Server requirements
//! The server must be a primary running PostgreSQL 13 or later. Its default settings are sufficient for the
//! [outbox](crate::outbox) and the [inbox](crate::inbox). Global transactions also need
//! `max_prepared_transactions` at least twice the number of [concurrent branches](PostgresOptions::max_connections).
//! [`open`](PostgresOptions::open) checks the former and [`attach`](crate::Participant::attach) the latter; both
//! reject a server that cannot provide the guarantees, and report what to change. Tested with 15 and 18.
//!
//! The `synod_*` tables are created on first start, in the [schema](PostgresOptions::schema) `synod`. That requires the
//! privilege `CREATE` on the database, or on the schema if it exists. Otherwise an administrator runs
//! [`PostgresOptions::ddl`], which includes the grants. PostgreSQL lets only the role that prepared a branch finish it,
//! so all processes of a service must use the same login, or the same shared [role](PostgresOptions::role).
//!
//! Each process opens up to [`PostgresOptions::max_connections`] connections for branches and inbox handlers, two
//! for phase 2, two for steps, six for leases and relays, and those of the pool: 52 with the defaults. The server's
//! `max_connections` must exceed the total for all processes. A prepared branch needs no connection, but counts
//! against `max_prepared_transactions` until its outcome is known. During a coordinator failover, every request may
//! leave a prepared branch. `coordinator/docs/databases/postgresql.md` in the repository has the formulas. If the server requires
//! TLS, enable one of sqlx's `tls-rustls-…` features.
//!
//! # Connections
//! See [URLs and credentials](crate::stores#urls-and-credentials) for rotation and for several hosts.
//! Another login needs a shared [role](PostgresOptions::role).
//!
//! **Switchover.** The server's role, its durability settings and the database's identity are checked on every new
//! connection, and again before using one that was last checked over 2 s ago. While a check fails or the server is
//! read-only, new branches fail with a retryable error and no connection is kept, so the service recovers as soon
//! as the name leads to a suitable primary.
//!
//! **Silent connections.** While one of the library's statements is pending for over 1 s, it asks the server on a
//! further connection whether the statement is running. If not, it replaces the connection after about 4 s, and
//! treats the result as unknown. Your own statements, including `publish` and `fence`, run directly on the driver's
//! connection and are not probed: on a silent connection they wait until they are cancelled or TCP gives up. Give
//! requests a timeout; dropping the guard ends the server's side of the connection and releases its locks.
//!
//! **Connection poolers.** The library's own connections keep session state, so open the store with the server's
//! direct URL, or through a pooler in session mode. [`publish`](crate::outbox::Outbox::publish) keeps none, and works
//! on your own connections through a pooler in transaction mode. PgBouncer rejects a sqlx pool that you
//! create yourself, also for [`open_pool`](PostgresOptions::open_pool), unless its options have `extra_float_digits(None)`.
//! In transaction mode it also needs `max_prepared_statements` (1.21 or later), unless the URL sets
//! `statement-cache-capacity=0`.
//!
//! **Connection limits.** One connection is kept open for phase 2, and other idle ones are closed. If the server
//! refuses a further connection, a branch waits for an existing one until the
//! [acquire timeout](PostgresOptions::acquire_timeout).
//!
//! # Deadlines
//! A paused or unreachable process cannot roll back, so a branch or an inbox handler is ended from outside, about
//! 3 s after its deadline. One of the processes that have attached the database or built an inbox on it terminates the
//! connections of overdue transactions of its role, and logs a warning. It reads the deadline from the
//! transaction's `application_name`, which starts with `synod:` and has a branch's gtid. Do not change that setting in
//! a transaction, and keep `track_activities` on. Without another process, the server's timeouts apply:
//! `idle_in_transaction_session_timeout` and `tcp_user_timeout`, which restart at each statement, and from version 17
//! `transaction_timeout`. A prepared branch has no deadline.
//!
//! # Effects of an in-doubt branch
//! A prepared branch holds its row locks until its outcome is known, even across a server restart. While a
//! branch stays in doubt because the coordinator is unreachable for a long time, `VACUUM` cannot remove dead
//! rows anywhere in the database, and logical replication slots retain the WAL from the start of the branch.
//! The following operations block or fail:
//! - `ALTER` on a table, even if the branch only read it;
//! - `CREATE INDEX CONCURRENTLY` and `DROP INDEX CONCURRENTLY`;
//! - `DETACH PARTITION … CONCURRENTLY` for any partition of such a table. If it is cancelled, the partition
//!   stays partially detached and its rows are invisible until `DETACH … FINALIZE`;
//! - `SERIALIZABLE` transactions that read the branch's rows;
//! - transactions that publish a message with the same topic and key as the branch;
//! - creating a logical replication slot, and in PostgreSQL 19 `REPACK (CONCURRENTLY)`, even in other
//!   databases on the server;
//! - pg_repack, which meanwhile terminates all other users of the table. Run it with `--no-kill-backend`.
//!
//! [`Participant::in_doubt`](crate::Participant::in_doubt) and `synod txn list --in-doubt` list in-doubt
//! branches. To list them in the database:
//! ```sql
//! SELECT gid, prepared, owner FROM pg_prepared_xacts WHERE database = current_database() ORDER BY prepared;
//! ```
//! Never finish a branch manually before `synod txn get` has reported its outcome. Without a running service,
//! `synod database recover URL` finishes the branches; run it before each schema migration.
//!
//! # Extensions and other software
//! Attaching the database logs a warning if it contains any of the following:
//!
//! | object | problem |
//! |---|---|
//! | unlogged table | a crash loses its writes, even those of a prepared branch |
//! | mysql_fdw table, PL/Proxy function | its writes are not part of the branch, and persist after an abort |
//! | trigger that sends `NOTIFY`, as in procrastinate, pgqueuer, graphile-worker and pgmq | a branch that fires it cannot be prepared; enqueue the job from an [outbox](crate::outbox) message instead |
//! | TimescaleDB continuous aggregate | a refresh can miss a `READ COMMITTED` branch that is in doubt, until a forced refresh; use `REPEATABLE READ` |
//! | pg_ivm view | a view over a join can lose a row if another writer uses `REPEATABLE READ` |
//!
//! pgpool's query cache can keep a value from before the commit, so connect to the primary directly.
//!
//! Debezium reports only committed changes. Exclude the schema `synod`, and do not give it a slot with
//! `two_phase`. pgvector, pg_search, pglogical, wal2json, Slony, pg_squeeze, pg_rewind and incremental backups
//! are also compatible with two-phase commit.
//!
//! Synod leaves the prepared transactions of other transaction managers alone, and warns about those that are
//! older than a minute.
//!
//! # The application's SQL
//! These rules hold for branches, and for the handlers of an inbox or a barrier. Work that breaks one of the following is
//! rejected, and leaves nothing:
//! - Do not issue `COMMIT`, `ROLLBACK` or `CLOSE ALL`. Use a nested `begin`.
//! - Do not continue after a statement fails outside a nested `begin`, or after a nested `begin` itself fails or is
//!   dropped.
//! - Do not continue after dropping the `commit` of a nested `tx.begin()`, for example with a timeout.
//! - Do not continue after dropping a `COPY`, for example with a timeout. sqlx misreads all later responses.
//! - Use a savepoint only in the guard or handler that defined it.
//! - Do not make the transaction read-only. Its snapshot is taken when it begins, so set its level with
//!   [`isolation`](PostgresDatabase::isolation), not with `SET TRANSACTION`.
//! - In a branch, use no temporary tables, `LISTEN`, `NOTIFY`, cursors `WITH HOLD` or postgres_fdw tables. PostgreSQL
//!   cannot prepare them, even in a branch that only reads.
//!
//! These cannot be checked:
//! - **Put a timeout around a nested `commit` only if the guard's own [`begin`](PostgresTransaction::begin) began it.**
//!   The library cannot see sqlx's `begin` or `transaction` on a bare `PgConnection`, or within another nested
//!   transaction. If such a `commit` is dropped, sqlx returns to an earlier nested transaction that was rolled back,
//!   and silently undoes the writes since, as in a plain transaction.
//! - Do not get around the checks with `CLOSE ALL` or `ROLLBACK AND CHAIN`, followed by `COMMIT`. What that commits
//!   persists, and in an inbox the former can record the batch's later messages as applied.
//! - Do not continue after a `ROLLBACK`, a rejected `COMMIT`, or the third nested `begin` that fails or is dropped, at which
//!   sqlx issues a `ROLLBACK`. The work is rejected, but its further reads run **without its `SET LOCAL` role and
//!   settings**. If it makes the connection writable again, with `RESET ALL` or `READ WRITE`, its further writes persist.
//! - Use `pg_advisory_xact_lock` instead of `pg_advisory_lock`, which would remain held by the connection.
//! - Above `READ COMMITTED`, `LOCK TABLE` comes after the snapshot. Rely on `SERIALIZABLE` instead.
//!
//! A role and settings last until the handler returns or the initiator commits, and deferred constraints and triggers
//! run under them. In a shared branch, that happens as soon as another call begins its guard. If the role has changed, or
//! at such a change of calls, the writes of a deferred trigger are checked statement by statement. `publish` and `fence`
//! run under the current role, and their errors name the grants that it lacks. Settings can last longer with
//! [`after_connect`](PostgresOptions::after_connect).
//!
//! # Limitations
//! - Do not use `DEALLOCATE ALL`. The connection is closed after the first transaction that fails because of it.
//! - If two [independent](crate::TransactionHandle::independent_by) calls of one transaction lock the same row, the second
//!   fails. Use a [shared branch](crate::TransactionHandle::begin_shared).
//! - A branch occupies a connection until it is prepared, even while it waits for other databases or
//!   services. See [Connection limits](crate::stores#connection-limits).
//! - Failover to a lagging standby loses the most recently prepared branches. Use synchronous replication
//!   (`synchronous_standby_names`); if the server has only other standbys, attaching a new database fails until an operator
//!   accepts that [risk](crate::stores::Risk). A lost branch of a committed transaction is reported as a heuristic hazard.
//! - With synchronous standbys, the role needs `pg_read_all_stats`. The library raises `synchronous_commit` to `on`, and
//!   votes or acknowledges only after it has seen that they have the write.
//!
//! # Rebinding and copying a database
//! A database is bound to the first coordinator it is attached to. To move it to another one, stop all
//! processes of the service and run `synod database rebind URL`, as `coordinator/docs/operate/services.md` describes.
//!
//! A copy needs its own identity before it is attached: run `synod database identify URL --as copy`. Attaching
//! rejects a copy made with `TEMPLATE` or from a dump, unless it replaces the original on the same server. A clone of
//! the whole server looks like a promoted standby, and is rejected only by a process that has attached the original.

mod barrier;
mod catalog_privileges;
mod dialect;
mod driver;
mod hints;
mod lock_waits;
mod message_sql;
mod messages;
mod nested;
mod options;
mod phase_one;
mod phase_two;
mod preflight;
mod publish;
mod risks;
mod role;
mod schema;
#[cfg(feature = "driver")]
mod scripts;
mod sequences;
mod setup_script;
mod standbys;
mod steps;
mod termination;
mod transaction;
mod transaction_sql;

use std::sync::Arc;
use std::time::Duration;

use sqlx::{PgConnection, PgPool};
use synod_proto::ids::{BranchId, ClusterId, Gtid};
use tokio::sync::OnceCell;

use crate::resource::{
    Blocker, BranchContext, BranchState, Continuation, CoordinatorLink, FinishResult, Gate, InDoubtBranch,
    Ledger, PrepareResult, ResourceError, ResourceIdentity, ResourceManager, RiskMonitor, SnapshotPoint,
    TaskLease, WaitMonitor, Watermark,
};
use crate::risk::RiskWatch;
use crate::spawn_on_drop::spawn_on_drop;
use crate::stores::sql::{self, BranchPhase, SqlStore, SystemDatabase as _};
use crate::stores::{Identify, Rebind};

pub use crate::stores::sql::{Isolation, Savepoint};
pub use options::PostgresOptions;
pub use transaction::PostgresTransaction;
#[cfg(feature = "agent")]
pub(crate) use transaction_sql::{DROPPED_LOGIN, NOT_PRIMARY};

/// Resource manager for a PostgreSQL database. See the [module documentation](self) for requirements and
/// guarantees. Cheap to clone.
#[derive(Clone)]
pub struct PostgresDatabase {
    inner: Arc<PostgresInner>,
    isolation: Isolation,
    quota: sql::Quota,
    /// Whether this handle begins the transactions of read-only routes.
    is_read_only: bool,
}

impl std::fmt::Debug for PostgresDatabase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PostgresDatabase")
            .field("name", &self.inner.sql_store.name)
            .finish_non_exhaustive()
    }
}

struct PostgresInner {
    transaction_sql: transaction_sql::TransactionSql,
    foreign: sql::ForeignBranches,
    standbys: Arc<standbys::Standbys>,
    lock_poller: sql::LockPoller,
    /// Set once the database has been attached.
    risk_watch: OnceCell<RiskWatch>,
    sql_store: Arc<SqlStore<PgConnection>>,
    /// This process's branches, plus other processes' prepared branches as listed by the database.
    branches: sql::BranchPhases,
}

impl PostgresDatabase {
    /// Opens the database at `url` with the default [options](PostgresOptions).
    ///
    /// # Errors
    /// Same as [`PostgresOptions::open`].
    pub async fn open(url: &str) -> Result<Self, ResourceError> {
        PostgresOptions::default().open(url).await
    }

    /// Opens the database of an existing pool with the default [options](PostgresOptions).
    ///
    /// # Errors
    /// Same as [`PostgresOptions::open`].
    pub async fn open_pool(pool: &PgPool) -> Result<Self, ResourceError> {
        PostgresOptions::default().open_pool(pool).await
    }

    /// Returns the pool for work outside global transactions: the one passed to
    /// [`PostgresOptions::open_pool`], or one created when the database was opened.
    ///
    /// A transaction or a handler that takes a connection from it fails, except in [`outside`](crate::outside).
    #[must_use]
    pub fn pool(&self) -> &PgPool {
        self.inner.sql_store.connector().pool()
    }

    sql::shared_methods!(Database);
}

impl ResourceManager for PostgresDatabase {
    type Transaction = PostgresTransaction;

    sql::shared_methods!(ResourceManager);

    async fn begin(&self, context: &BranchContext) -> Result<PostgresTransaction, ResourceError> {
        let begin = |_| self.begin_protected(|| sql::remaining_ms(context), Some(context));
        let tx = self.inner.sql_store.begin_branch(context, begin).await?;
        self.inner.branches.set(context.branch, BranchPhase::Working);
        Ok(tx)
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        if let Some(BranchPhase::Working | BranchPhase::Preparing) = self.inner.branches.lock().get(branch) {
            return Ok(BranchState::Working);
        }
        let listed = self.inner.list().await?;
        Ok(
            match listed.iter().any(|listed| listed.context.branch == *branch) {
                true => BranchState::Prepared,
                false => BranchState::Unknown,
            },
        )
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        self.inner.list().await
    }

    async fn blocker(&self, branch: &BranchId) -> Option<Blocker> {
        sql::LockPoller::blocker(&self.inner, *branch).await
    }

    fn snapshot_point(&self) -> Option<SnapshotPoint> {
        (self.isolation > Isolation::ReadCommitted).then_some(SnapshotPoint::Begin)
    }

    async fn continue_branch(
        &self,
        begun_with: &Self,
        tx: &mut PostgresTransaction,
        continuation: Continuation,
    ) -> Result<(), ResourceError> {
        self.isolation.check_continuation(begun_with.isolation)?;
        let context = tx.context().cloned().expect("the transaction is a branch");
        let cleanup =
            (continuation == Continuation::OtherCall).then_some(transaction_sql::RESTORE_CONSTRAINTS);
        sql::before_deadline(&context, tx.begin_next_work(cleanup)).await
    }
}
