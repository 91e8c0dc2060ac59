//! Resource manager for MySQL and MariaDB, built on sqlx. Each branch runs ordinary SQL on a driver connection
//! inside an XA transaction.
//!
//! ```no_run
//! use synod::stores::mysql::MySqlDatabase;
//! use synod::{BoxError, Participant};
//!
//! # async fn run(participant: &Participant) -> Result<(), BoxError> {
//! let stock = participant.attach(MySqlDatabase::open("mysql://shop@127.0.0.1/inventory").await?).await?;
//! let txn = participant.begin();
//! let mut tx = txn.begin(&stock).await?;
//! sqlx::query("UPDATE stock SET quantity = quantity - ? WHERE sku = ?").bind(2).bind("bolt").execute(&mut *tx).await?;
//! tx.end();
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```
//! `tx` dereferences to `sqlx::MySqlConnection`, so functions that take a connection, `execute(&mut *tx)` and
//! a nested `tx.begin()` (a savepoint) work as usual. Use the [pool](MySqlDatabase::pool) for work outside
//! global transactions.
//!
//! # Server requirements
//! | | MySQL 8.4 or later (tested with 8.4 and 9.6) | MariaDB 10.6 or later (tested with 10.11 and 11.8) |
//! |---|---|---|
//! | always | `innodb_flush_log_at_trx_commit = 1`; `sync_binlog = 1` if the binary log is enabled; from 9.6, `innodb_native_foreign_keys = ON` | the first two |
//! | for global transactions | only InnoDB tables; no Group Replication; `xa_detach_on_prepare = ON`; a binary log that is complete or disabled | only InnoDB tables; no Galera |
//!
//! Only `innodb_native_foreign_keys` is not the default. Without it, MySQL hides lock errors in a foreign key's cascade.
//! [`open`](MySqlOptions::open) checks the first row, which is
//! all that the [outbox](crate::outbox) and the [inbox](crate::inbox) need, and [`attach`](crate::Participant::attach)
//! the second. Both report what to change. The binary log must be complete because every restart of MySQL rolls back
//! the prepared branches that it omits. This rules out `binlog-do-db`, `binlog-ignore-db`, `sql_log_bin = 0` and
//! `log_replica_updates = OFF`.
//!
//! The `synod_*` tables are created on first start, which requires the privilege to create tables. Otherwise an
//! administrator runs [`MySqlOptions::ddl`], which includes the grants. All processes of a service must use the same
//! login, or the same shared [role](MySqlOptions::role).
//!
//! All services on a server can list and finish each other's branches, so they must trust each other. Passwords work
//! with and without TLS, also when a restart has emptied MySQL's password cache.
//!
//! Each process opens up to [`MySqlOptions::max_connections`] connections for branches and inbox handlers, two
//! for phase 2, two for steps, six for leases and relays, and those of the pool. On MariaDB, each of its 64 most recent
//! in-doubt branches also keeps one. The server's `max_connections` must exceed the total for all processes.
//!
//! # Replication
//! Connect to the primary. A replica lists the primary's branches too, but is rejected while it replicates or is
//! read-only.
//!
//! **On MySQL, the guarantees hold across crashes and failovers if the promoted replica has everything that the
//! primary acknowledged.** That requires the following. Only the first point is checked: attaching a new database fails
//! until an operator accepts that [risk](crate::stores::Risk). Unless semi-synchronous replication is enabled, the check needs
//! `REPLICATION SLAVE` or `PROCESS` to see the replicas.
//! - Semi-synchronous replication at the default wait point, `AFTER_SYNC`, with an `rpl_semi_sync_source_timeout` so
//!   long that it never falls back to asynchronous replication. While no replica responds, commits wait.
//! - Replicas that meet the requirements above, have no replication filters, and stay read-only until they have applied
//!   their relay log and stopped replicating. Every table needs a primary key.
//! - An old primary that is stopped or read-only before the promotion. Outcomes wait while a server is read-only.
//!
//! A failover to a lagging replica can lose the branch of a committed transaction. If its outcome has not been
//! delivered yet, this is reported as a heuristic hazard.
//!
//! **On MariaDB, XA transactions are not crash-safe in combination with replication.** A primary or replica
//! that is killed under load may stop replicating, or be left with a branch that cannot be finished. With replicas, the
//! guarantees hold only with `rpl_semi_sync_master_wait_point = AFTER_SYNC` and planned switchovers, so attaching a new
//! database fails until an operator accepts that [risk](crate::stores::Risk). Prefer a local transaction that
//! notifies the other services through the [outbox](crate::outbox), whose documentation has an example. This is
//! equally reliable, but they apply the change slightly later. Outcomes wait while the server is read-only, unless the
//! role has `READ ONLY ADMIN`.
//!
//! # Change data capture
//! **Readers of the binary log see the changes of aborted branches.** Debezium emits a branch's rows when it is
//! prepared, and nothing when it is rolled back. Its snapshots can also miss a branch that commits while they
//! are taken, and then stay stale without any error: with Debezium 3.7.1, this affected 13 of 2,500 rows under
//! ordinary load. Publish events through the [outbox](crate::outbox) instead. If you must use Debezium, exclude
//! the tables `synod_.*`, and take snapshots only while writers are paused and `XA RECOVER` lists nothing. On MySQL,
//! use 3.7.1 or later: without GTIDs, 3.6.1 drops a row when it restarts after an XA transaction.
//!
//! # Connections
//! See [URLs and credentials](crate::stores#urls-and-credentials) for rotation and for several hosts.
//!
//! **Switchover.** The server's role, its settings and the database's identity are checked on every new connection,
//! before prepared branches are listed, and before using a connection that was last checked over 2 s ago. While a check
//! fails or the server is read-only, new branches fail with a retryable error and no connection is kept, so the
//! service recovers as soon as the name leads to a suitable primary.
//!
//! **Silent connections.** While one of the library's statements is pending for over 1 s, it asks the server on a
//! further connection whether the statement is running. If not, it replaces the connection after about 4 s, and
//! treats the result as unknown. Your own statements, including `publish` and `fence`, run directly on the driver's
//! connection and are not probed: on a silent connection they wait until they are cancelled or TCP gives up. Give
//! requests a timeout; dropping the guard ends the server's side of the connection and releases its locks.
//!
//! **Connection limits.** One connection is kept open for phase 2, and other idle ones are closed. If the server
//! refuses a further connection, a branch waits for an existing one until the
//! [acquire timeout](MySqlOptions::acquire_timeout).
//!
//! # Deadlines
//! A paused or unreachable process cannot roll back, so a branch or an inbox handler is ended from outside, about
//! 4 s after its deadline. One of the processes that have attached the database or built an inbox on it kills the
//! connections of overdue transactions of its role, and logs a warning. It reads the deadline from named locks, so
//! do not run `RELEASE_ALL_LOCKS()` or `USE` in a transaction. Without another process, the server's
//! `net_write_timeout` and `wait_timeout` (MariaDB: `idle_transaction_timeout`) apply, which restart at each statement.
//! A prepared branch has no deadline.
//!
//! # Effects of an in-doubt branch
//! A prepared branch holds the locks on the rows it modified until its outcome is known, even across a
//! restart. While a branch stays in doubt because the coordinator is
//! unreachable for a long time, MariaDB retains old versions of all rows and slows down.
//! [`Participant::in_doubt`](crate::Participant::in_doubt), `synod txn list --in-doubt` and `XA RECOVER` list
//! in-doubt branches. Never finish a branch manually before `synod txn get` has reported its outcome. Exports
//! of individual tables (`FLUSH TABLES … FOR EXPORT`, `mariadb-backup --export`) include the changes of
//! in-doubt branches as if they were committed.
//!
//! **While the service runs, make only the schema changes that `coordinator/docs/databases/mysql.md` lists** under "Schema changes on MySQL
//! and MariaDB". Those wait for a prepared branch, or time out. On MySQL they do so even
//! for a table that the branch has only read, and killing the connection that `sys` blames does not help. Other changes
//! can lose data:
//! - On MariaDB, `DROP PARTITION` and `TRUNCATE` of a partitioned table can report a timeout and delete committed rows
//!   all the same, and `pt-online-schema-change` loses the branch's rows.
//! - After MySQL restarts, the branch no longer blocks `TRUNCATE` if the table's or the database's name has a hyphen.
//! - After either server restarts, the `FULLTEXT` indexes of the branch's tables can miss its rows. Rebuild them with
//!   `OPTIMIZE TABLE`.
//!
//! Attaching the database logs a warning for such tables.
//!
//! **On MariaDB 11.2 and later, give `LOCK=SHARED` to every `ALTER TABLE` that copies the table.** Otherwise it can silently
//! undo branches that commit meanwhile, even if `XA RECOVER` was empty when it began. Attaching a new database fails until the
//! server's `old_mode` has `LOCK_ALTER_TABLE_COPY`, which makes that lock the default, or an operator accepts the
//! [risk](crate::stores::Risk).
//!
//! Synod leaves the XA transactions of other transaction managers alone, and warns about those that are older
//! than a minute.
//!
//! **Read locks do not survive a server restart.** A lock taken by `SELECT … FOR UPDATE` is lost, and the
//! branch still commits. So is the lock of a write that leaves the row unchanged, such as `SET v = v`. Change
//! every row that a business invariant depends on, for example by incrementing a version column.
//!
//! Without a running service, `synod database recover URL` finishes the branches; run it before each schema
//! migration.
//!
//! # The application's SQL
//! These rules hold for branches, and for the handlers of an inbox or a barrier.
//! - The server rejects `COMMIT`, `ROLLBACK` and statements that commit implicitly (`TRUNCATE`, `CREATE`, `ALTER`) in a
//!   branch, which continues as if they had not been sent. It does not reject them in a handler: what they commit
//!   persists, and the delivery or request counts as failed.
//! - **Ignored errors.** A statement that fails with a lock wait timeout (1205) or a duplicate key (1062) has
//!   no effect, but the rest of the branch still commits. Return the error, or use a nested `begin`. If the
//!   server has `innodb_rollback_on_timeout = 1`, a branch that ignored error 1205 is rejected.
//! - If you cancel a query or a nested `begin`, for example with a timeout, fail the work too. sqlx's MySQL driver may
//!   misread the responses to later queries on that connection. The library detects this, and rejects the work. It also
//!   rejects work that rolls back to a savepoint of an earlier guard or handler. After exactly 31 such failures within
//!   a nested transaction of a handler, sqlx sends that one's `commit` as a real `COMMIT`.
//! - **On MariaDB, never turn off both `unique_checks` and `foreign_key_checks`.** A duplicate key in a table that was
//!   empty then silently undoes all earlier writes of the transaction. Work that ends with both off is rejected, and so is
//!   a handler whose deduplication row was undone. If a branch turns them on again, the loss is not detected.
//! - The role, the default database, the constraint checks, the timeouts, `sql_mode`, `time_zone`, the character set and
//!   other common variables are restored after each handler or call. Other variables, user variables and temporary
//!   tables persist on the connection, as in any pool, and named locks until its next transaction. MySQL rejects
//!   temporary tables in a branch.
//!
//! # Limitations
//! - If two [independent](crate::TransactionHandle::independent_by) calls of one transaction lock the same row, the second
//!   fails, on MariaDB only at its lock timeout. Use a [shared branch](crate::TransactionHandle::begin_shared).
//! - A branch occupies a connection until it is prepared, even while it waits for other databases or
//!   services. See [Connection limits](crate::stores#connection-limits).
//! - The `synod_*` tables cannot have their own schema, because a schema is a separate database.
//! - Message keys share 16,384 locks by hash, so a publisher occasionally waits for an unrelated key. Transactions that
//!   publish many keys can deadlock even if they sort them; the error is retryable, and `synod_lock_topic` prevents it.
//!   Two branches of one transaction
//!   on one database fail in every attempt if their keys share a lock, which is likely with a hundred keys each. Let
//!   them use a [shared branch](crate::TransactionHandle::begin_shared).
//! - Only InnoDB tables are supported, and a database that has others cannot be attached.
//!   Among tables created later or in another database, only MariaDB's Aria tables are detected: a branch that writes
//!   to one cannot prepare, but the write persists. Writes to MyISAM, MEMORY or CSV tables persist even if the
//!   transaction rolls back.
//! - An inbox cannot park a message from a broker that exceeds `max_allowed_packet`. It retries until the setting is
//!   raised.
//! - On Galera, all processes must connect to the same node, because the lock on a message's key is local to a node.
//! - MariaDB's tables with transaction-precise history (`PERIOD FOR SYSTEM_TIME` on `BIGINT` columns) are not
//!   supported. A branch that writes to a table with a vector index cannot prepare.
//!
//! # Rebinding and copying a database
//! A database is bound to the first coordinator it is attached to. To move it to another one, stop all
//! processes of the service and run `synod database rebind URL`, as `coordinator/docs/operate/services.md` describes.
//!
//! A copy needs its own identity before it is attached: run `synod database identify URL --as copy`. Attaching
//! rejects a copy with another name. One with the same name on another server looks like a promoted replica, and is
//! rejected only by a process that has attached the original.

mod barrier;
mod blockers;
mod dialect;
mod driver;
mod flavor;
mod hints;
mod legacy_commits;
mod lock_waits;
mod message_sql;
mod messages;
mod nested;
mod options;
mod phase_one;
mod phase_two;
mod preflight;
mod privileges;
mod process_list;
mod publish;
mod risks;
mod row_locks;
mod schema;
#[cfg(feature = "driver")]
mod scripts;
mod server;
mod steps;
mod termination;
mod transaction;
mod transaction_sql;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use sqlx::mysql::MySqlDatabaseError;
use sqlx::{MySqlConnection, MySqlPool};
use synod_proto::ids::{BranchId, ClusterId, Gtid};
use tokio::sync::OnceCell;

use crate::resource::{
    Blocker, BranchContext, BranchState, Continuation, CoordinatorLink, FinishResult, Gate, InDoubtBranch,
    Ledger, PrepareResult, ResourceError, ResourceIdentity, ResourceManager, RiskMonitor, SnapshotPoint,
    TaskLease, WaitMonitor, Watermark,
};
use crate::risk::RiskWatch;
use crate::spawn_on_drop::spawn_on_drop;
use crate::stores::sql::{self, BranchName, BranchPhase, SqlStore, SystemDatabase as _};
use crate::stores::{Identify, Rebind};

pub use crate::stores::sql::{Isolation, Savepoint};
pub use options::MySqlOptions;
pub use transaction::MySqlTransaction;
#[cfg(feature = "agent")]
pub(crate) use transaction_sql::{OTHER_SERVER, READ_ONLY_SERVER};

/// Resource manager for a MySQL or MariaDB database. See the [module documentation](self) for requirements and
/// guarantees. Cheap to clone.
#[derive(Clone)]
pub struct MySqlDatabase {
    inner: Arc<MySqlInner>,
    isolation: Isolation,
    quota: sql::Quota,
    /// Whether this handle begins the transactions of read-only routes.
    is_read_only: bool,
}

impl std::fmt::Debug for MySqlDatabase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MySqlDatabase")
            .field("name", &self.inner.sql_store.name)
            .finish_non_exhaustive()
    }
}

struct MySqlInner {
    flavor: flavor::Flavor,
    /// What the database is used for once it is attached.
    usage: server::Usage,
    foreign: sql::ForeignBranches,
    transaction_sql: transaction_sql::TransactionSql,
    sql_store: Arc<SqlStore<MySqlConnection>>,
    /// Branches that this process is running, preparing or finishing.
    branches: sql::BranchPhases,
    /// The branches that this process has prepared most recently, oldest first.
    prepared: Mutex<VecDeque<phase_two::PreparedBranch>>,
    lock_poller: sql::LockPoller,
    lock_owners: lock_waits::KnownOwners,
    blockers: blockers::BlockerCache,
    /// Set once the database has been attached.
    risk_watch: OnceCell<RiskWatch>,
    /// Set once an SDK's handlers may run on MariaDB.
    #[cfg(feature = "driver")]
    handler_risk_watch: OnceCell<RiskWatch>,
}

/// Quotes a schema name for use in statements.
fn quoted(schema: &str) -> String {
    format!("`{}`", schema.replace('`', "``"))
}

/// Formats the XID of a branch. The server distinguishes branches by the two strings only.
fn xid(name: &BranchName) -> String {
    format!("'{}','{}',1", name.global, name.branch)
}

fn error_number(error: &sqlx::Error) -> Option<u16> {
    let error = error.as_database_error()?;
    Some(error.try_downcast_ref::<MySqlDatabaseError>()?.number())
}

impl MySqlDatabase {
    /// Opens the database at `url` with the default [options](MySqlOptions).
    ///
    /// # Errors
    /// Same as [`MySqlOptions::open`].
    pub async fn open(url: &str) -> Result<Self, ResourceError> {
        MySqlOptions::default().open(url).await
    }

    /// Opens the database of an existing pool with the default [options](MySqlOptions).
    ///
    /// # Errors
    /// Same as [`MySqlOptions::open`].
    pub async fn open_pool(pool: &MySqlPool) -> Result<Self, ResourceError> {
        MySqlOptions::default().open_pool(pool).await
    }

    /// Returns the pool for work outside global transactions: the one passed to
    /// [`MySqlOptions::open_pool`], or one created when the database was opened.
    ///
    /// A transaction or a handler that takes a connection from it fails, except in [`outside`](crate::outside).
    #[must_use]
    pub fn pool(&self) -> &MySqlPool {
        self.inner.sql_store.connector().pool()
    }

    sql::shared_methods!(Database);
}

impl ResourceManager for MySqlDatabase {
    type Transaction = MySqlTransaction;

    sql::shared_methods!(ResourceManager);

    async fn begin(&self, context: &BranchContext) -> Result<MySqlTransaction, ResourceError> {
        let begin = |left_ms| self.begin_xa(context, left_ms);
        let tx = self.inner.sql_store.begin_branch(context, begin).await?;
        self.inner.branches.set(context.branch, BranchPhase::Working);
        Ok(tx)
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        if self.inner.branches.lock().contains_key(branch) {
            return Ok(BranchState::Working);
        }
        if sql::has_commit_marker(&*self.inner.sql_store, *branch).await? {
            return Ok(BranchState::Committed);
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
        let listed = self.inner.list().await?;
        let in_doubt = listed.into_iter().map(|listed| InDoubtBranch {
            context: listed.context,
            // The server does not report the prepare time.
            prepared_at: None,
        });
        Ok(in_doubt.collect())
    }

    async fn blocker(&self, branch: &BranchId) -> Option<Blocker> {
        if !self.inner.lock_poller.is_enabled() {
            return self.inner.find_blocker(*branch).await;
        }
        match sql::LockPoller::blocker(&self.inner, *branch).await? {
            // The poll does not identify sessions, but it knows better whether the blocker is a transaction.
            Blocker::Other(_) => self
                .inner
                .find_blocker(*branch)
                .await
                .filter(|found| matches!(found, Blocker::Other(_))),
            transaction => Some(transaction),
        }
    }

    fn snapshot_point(&self) -> Option<SnapshotPoint> {
        (self.isolation > Isolation::ReadCommitted).then_some(SnapshotPoint::FirstStatement)
    }

    async fn continue_branch(
        &self,
        begun_with: &Self,
        tx: &mut MySqlTransaction,
        continuation: Continuation,
    ) -> Result<(), ResourceError> {
        self.isolation.check_continuation(begun_with.isolation)?;
        let context = tx.context().cloned().expect("the transaction is a branch");
        let is_other_call = continuation == Continuation::OtherCall;
        sql::before_deadline(&context, tx.begin_next_work(is_other_call)).await
    }
}
