//! Resource manager for MariaDB, built on sqlx. Each branch runs ordinary SQL on a driver connection inside
//! an XA transaction.
//!
//! ```no_run
//! use synod::stores::mariadb::MariaDbResource;
//! use synod::{BoxError, Participant};
//!
//! # async fn run(participant: &Participant) -> Result<(), BoxError> {
//! let stock = participant.attach(MariaDbResource::open("mysql://shop@127.0.0.1/inventory").await?).await?;
//! let txn = participant.begin();
//! let mut tx = txn.begin(&stock).await?;
//! sqlx::query("UPDATE stock SET quantity = quantity - ? WHERE sku = ?").bind(2).bind("bolt").execute(&mut *tx).await?;
//! tx.end();
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```
//! `tx` dereferences to `sqlx::MySqlConnection`, so functions that take a connection, `execute(&mut *tx)` and
//! a nested `tx.begin()` (a savepoint) work as usual. Use the [pool](MariaDbResource::pool) for work outside
//! global transactions.
//!
//! # Change data capture
//! **Readers of the binary log see the changes of aborted branches.** Debezium emits a branch's rows when it is
//! prepared, and nothing when it is rolled back. Its snapshots can also miss a branch that commits while they
//! are taken, and then stay stale without any error: with Debezium 3.7.1, this affected 13 of 2,500 rows under
//! ordinary load. Publish events through the [outbox](crate::outbox) instead. If you must use Debezium, exclude
//! the tables `synod_.*`, and take snapshots only while writers are paused and `XA RECOVER` lists nothing.
//!
//! # Replication
//! **MariaDB's XA transactions are not crash-safe in combination with replication.** A primary or replica
//! that is killed under load may stop replicating, or be left with a branch that cannot be finished. Synod's
//! guarantees hold for a single server. With replicas, they hold only with
//! `rpl_semi_sync_master_wait_point = AFTER_SYNC` and planned switchovers. Attaching the database logs a warning
//! if the server has replicas.
//!
//! With replicas, prefer an ordinary local transaction and notify other services through the
//! [outbox](crate::outbox). This is equally reliable, but the other services apply the change slightly later.
//! In the order service:
//! ```no_run
//! use synod::grpc::InboxSink;
//! use synod::outbox::{Consumer, Message, Outbox};
//! use synod::stores::mariadb::MariaDbResource;
//!
//! # async fn run() -> Result<(), synod::BoxError> {
//! let orders = MariaDbResource::open("mysql://shop@127.0.0.1/orders").await?;
//! let stock = Consumer::new("stock", InboxSink::new("http://127.0.0.1:9001", "stock")?).topic("orders.placed");
//! let outbox = Outbox::builder(&orders).consumer(stock).open().await?;
//! tokio::spawn(outbox.relay().run());
//!
//! let mut tx = orders.pool().begin().await?;
//! sqlx::query("INSERT INTO orders (sku, quantity) VALUES ('bolt', 2)").execute(&mut *tx).await?;
//! outbox.publish(&mut tx, Message::new("orders.placed", "bolt", "2")).await?;
//! tx.commit().await?;
//! # Ok(())
//! # }
//! ```
//! In the inventory service, on port 9001:
//! ```no_run
//! use synod::inbox::Inbox;
//! use synod::stores::mariadb::MariaDbResource;
//!
//! # async fn run() -> Result<(), synod::BoxError> {
//! let stock = MariaDbResource::open("mysql://shop@127.0.0.1/inventory").await?;
//! let inbox = Inbox::builder(&stock, "stock").handle("orders.placed", async |order, mut tx| {
//!     let quantity: i64 = std::str::from_utf8(&order.body)?.parse()?;
//!     let take = sqlx::query("UPDATE stock SET quantity = quantity - ? WHERE sku = ?").bind(quantity);
//!     take.bind(order.key.to_vec()).execute(&mut *tx).await?;
//!     Ok(())
//! });
//! let server = tonic::transport::Server::builder().add_service(inbox.open().await?.server());
//! server.serve("127.0.0.1:9001".parse()?).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Server requirements
//! The server must be MariaDB 10.5 or later with `innodb_flush_log_at_trx_commit = 1`, and `sync_binlog = 1` if the
//! binary log is enabled. Its default settings are sufficient for the [outbox](crate::outbox) and the
//! [inbox](crate::inbox). Global transactions also require that all tables use InnoDB, and that the server is not part
//! of a Galera cluster. [`open`](MariaDbOptions::open) checks the former and [`attach`](crate::Participant::attach)
//! the latter; both reject a server that cannot provide the guarantees, and report what to change. Tested with 10.11.
//! MySQL is rejected because it is untested.
//!
//! The `synod_*` tables are created on first start, which requires the privilege to create tables. After
//! that, the role needs:
//! ```sql
//! GRANT SELECT, INSERT, UPDATE, DELETE ON inventory.* TO shop;
//! ```
//! All services on a server can list and finish each other's branches, so they must trust each other. With
//! the `READ ONLY ADMIN` privilege, outcomes are applied even while the server is read-only for a switchover;
//! without it, they are delayed.
//!
//! Each process opens up to [`MariaDbOptions::max_connections`] connections for branches and inbox handlers, two
//! for phase 2, six for relays and pruning, those of the pool, and one for each of its 64 most recent in-doubt branches. The
//! server's `max_connections` must exceed the total for all processes.
//!
//! # Connections
//! The library's connections use the current options of the [pool](MariaDbResource::pool), so a password changed with
//! `set_connect_options` applies to them too.
//!
//! **Switchover.** The server's role, its durability settings and the database's identity are checked on every new
//! connection, and again before using one that was last checked over 2 s ago. While a check fails or the server is
//! read-only, new branches fail with a retryable error and no connection is kept, so the service recovers as soon
//! as the name leads to a suitable primary. Connections of the pool itself are not checked.
//!
//! **Silent connections.** While one of the library's statements is pending for over 1 s, it asks the server on a
//! further connection whether the statement is running. If not, it replaces the connection after about 4 s, and
//! treats the result as unknown. Your own statements, including `publish` and `fence`, run directly on the driver's
//! connection and are not probed: on a silent connection they wait until they are cancelled or TCP gives up. Give
//! requests a timeout; dropping the guard ends the server's side of the connection and releases its locks.
//!
//! **Connection limits.** From the first branch on, two connections are kept open for phase 2. If the server
//! refuses a further connection, a branch waits for an existing one until the
//! [acquire timeout](MariaDbOptions::acquire_timeout).
//!
//! # Deadlines
//! A paused or unreachable process cannot roll back, so a branch or an inbox handler is ended from outside, about
//! 4 s after its deadline. Each process that has attached the database or built an inbox on it kills the
//! connections of overdue transactions of its role, and logs a warning. It reads the deadline from named locks, so
//! do not run `RELEASE_ALL_LOCKS()` or `USE` in a transaction. Without another process, the server's
//! `idle_transaction_timeout` and `net_write_timeout` apply, which restart at each statement. A prepared branch has
//! no deadline.
//!
//! # Effects of an in-doubt branch
//! A prepared branch holds the locks on the rows it modified until its outcome is known, even across a
//! restart. While a branch stays in doubt because the coordinator is
//! unreachable for a long time, the server retains old versions of all rows and slows down.
//! [`Participant::in_doubt`](crate::Participant::in_doubt), `synod txn list --in-doubt` and `XA RECOVER` list
//! in-doubt branches. Never finish a branch manually before `synod txn get` has reported its outcome. Exports
//! of individual tables (`FLUSH TABLES … FOR EXPORT`, `mariadb-backup --export`) include the changes of
//! in-doubt branches as if they were committed.
//!
//! **Change no schema while `XA RECOVER` lists a branch.** A plain `ALTER` waits or times out. `DROP PARTITION`
//! and `TRUNCATE` of a partitioned table can report a timeout and delete committed rows all the same, and
//! `pt-online-schema-change` loses the branch's rows. If the server restarts while a branch is in doubt, rebuild
//! the `FULLTEXT` indexes of its tables, which can miss its rows. Attaching the database logs a warning
//! for partitioned tables and those with such an index.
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
//! # Limitations
//! - The server rejects `COMMIT` and statements that commit implicitly (`TRUNCATE`, `CREATE`, `ALTER`) in a
//!   branch. It does not reject them in a message handler: the preceding writes are committed, and the
//!   delivery counts as failed.
//! - **Ignored errors.** A statement that fails with a lock wait timeout (1205) or a duplicate key (1062) has
//!   no effect, but the rest of the branch still commits. Return the error, or use a nested `begin`. If the
//!   server has `innodb_rollback_on_timeout = 1`, a branch that ignored error 1205 is rejected.
//! - If you cancel a query, for example with a timeout, drop the guard too. sqlx's MySQL driver may misread
//!   the responses to later queries on that connection. The prepare detects this and votes to abort.
//! - `SET SESSION` and temporary tables persist on the connection after the branch ends.
//! - If two calls of one transaction lock the same row, the second waits until its lock timeout. Use a
//!   [shared branch](crate::TransactionHandle::begin_shared).
//! - A branch occupies a connection until it is prepared, even while it waits for other databases or
//!   services. See [Connection limits](crate::recipes#connection-limits).
//! - The `synod_*` tables cannot have their own schema, because in MariaDB a schema is a separate database.
//! - Only InnoDB tables are supported, and a database that has others cannot be attached.
//!   Among tables created later or in another database, only Aria tables are detected: a branch that writes
//!   to one is rejected, but the write persists. Writes to MyISAM, MEMORY or CSV tables persist even if the
//!   transaction rolls back.
//! - An inbox cannot park a message from a broker that exceeds `max_allowed_packet`. It retries until the setting is
//!   raised.
//! - On Galera, all processes must connect to the same node, because the lock on a message's key is local to a node.
//! - Tables with transaction-precise history (`PERIOD FOR SYSTEM_TIME` on `BIGINT` columns) are not
//!   supported.
//!
//! # Rebinding and copying a database
//! A database is bound to the first coordinator it is attached to. To move it to another one, stop all
//! processes of the service and run `synod database rebind URL`, as the operations guide describes. A copy
//! that will run alongside the original needs a new resource id before any service opens it: roll back its
//! prepared branches (list them with `XA RECOVER`, then use `XA ROLLBACK`), and run
//! `UPDATE synod_resource SET id = '', cluster_id = ''`.

mod admin;
mod message_sql;
mod messages;
mod phase_two;
mod preflight;
mod termination;
mod transaction;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use sqlx::mysql::MySqlConnectOptions;
use sqlx::{MySqlConnection, MySqlPool};
use synod_proto::ids::{BranchId, ClusterId, Gtid};

use crate::resource::{
    BranchContext, BranchState, FinishResult, InDoubtBranch, PrepareResult, ResourceError, ResourceIdentity,
    ResourceManager, Watermark,
};
use crate::spawn_on_drop::spawn_on_drop;
use crate::stores::Rebind;
use crate::stores::sql::{self, BranchName, ConnectionPool, PooledConnection, SqlConnection as _, SqlStore};

pub use crate::stores::sql::Isolation;
pub use transaction::MariaDbTransaction;

/// Maximum number of prepared branches that keep their connection, which is the fastest way to finish them.
/// Beyond this, the connections of the oldest branches are closed.
const MAX_PINNED: usize = 64;

/// Options for opening a [`MariaDbResource`].
#[derive(Clone, Debug)]
pub struct MariaDbOptions {
    name: Option<String>,
    /// Set by [`open_existing`](Self::open_existing).
    must_exist: bool,
    max_connections: u32,
    acquire_timeout: Duration,
    after_connect: sql::AfterConnect<MySqlConnection>,
    lock_timeout: Duration,
}

impl Default for MariaDbOptions {
    fn default() -> Self {
        Self {
            name: None,
            must_exist: false,
            max_connections: 32,
            acquire_timeout: sql::DEFAULT_ACQUIRE_TIMEOUT,
            after_connect: sql::AfterConnect::default(),
            lock_timeout: Duration::from_secs(5),
        }
    }
}

impl MariaDbOptions {
    /// Sets the database's [display name](ResourceManager::name). Defaults to its name on the server.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the maximum number of branches that run concurrently in this process, each on its own connection.
    /// Further branches wait. Defaults to 32.
    #[must_use]
    pub fn max_connections(mut self, count: u32) -> Self {
        self.max_connections = count.max(1);
        self
    }

    /// Sets how long a branch waits for a free connection before it fails with a retryable error. Defaults to
    /// 5 s. See [Connection limits](crate::recipes#connection-limits).
    #[must_use]
    pub fn acquire_timeout(mut self, timeout: Duration) -> Self {
        self.acquire_timeout = timeout;
        self
    }

    /// Sets a callback that runs on each new connection for branches and system tables, and on those of the pool
    /// that [`open`](Self::open) creates. If it fails, the connection is closed and the error is returned.
    ///
    /// Each branch sets its own default database, isolation level, timeouts and constraint checks. The callback
    /// must leave `autocommit` on.
    #[must_use]
    pub fn after_connect(
        mut self,
        callback: impl Fn(&mut MySqlConnection) -> BoxFuture<'_, Result<(), sqlx::Error>> + Send + Sync + 'static,
    ) -> Self {
        self.after_connect = sql::AfterConnect::new(callback);
        self
    }

    /// Sets the maximum wait for a single lock, in whole seconds. Defaults to 5 s.
    #[must_use]
    pub fn lock_timeout(mut self, lock_timeout: Duration) -> Self {
        self.lock_timeout = lock_timeout;
        self
    }

    /// Opens the database at `url` (`mysql://user:password@host:port/database`), and creates or migrates the
    /// `synod_*` tables.
    ///
    /// # Errors
    /// - [`ResourceError::Unavailable`] if the server is unavailable.
    /// - [`ResourceError::Invalid`] if the server or role is unsuitable. The message says what to change.
    pub async fn open(self, url: &str) -> Result<MariaDbResource, ResourceError> {
        let options: MySqlConnectOptions = sql::parse_url(url, ["mysql", "mariadb"])?;
        let pool = self.after_connect.pool_options().connect_lazy_with(options);
        self.open_pool(&pool).await
    }

    /// Opens the database of an existing pool. Branches use separate connections created from the pool's
    /// connect options; these do not count against the pool's limit and run [`after_connect`](Self::after_connect)
    /// instead of the pool's hook.
    ///
    /// # Errors
    /// Same as [`open`](Self::open).
    pub async fn open_pool(self, pool: &MySqlPool) -> Result<MariaDbResource, ResourceError> {
        let options = pool.connect_options();
        let Some(schema) = options.get_database().map(str::to_owned) else {
            return Err(ResourceError::Invalid(
                "the URL names no database; expected `mysql://user@host/database`".into(),
            ));
        };
        let new_pool = |settings: &str, max_connections: usize| {
            let session_sql = sql::SessionSql {
                init: format!("{settings} {}", termination::connection_id_sql()),
                is_running: termination::is_running_sql,
                kill: termination::kill_sql,
            };
            let connector = sql::Connector::new(pool, &self.after_connect);
            ConnectionPool::new(connector, session_sql, max_connections, self.acquire_timeout)
        };
        let connections = new_pool("", self.max_connections as usize);
        let messaging_connections = new_pool(message_sql::SESSION_SETTINGS, sql::MESSAGING_CONNECTIONS);
        let (tables, identity) = match self.must_exist {
            true => preflight::open_existing(&connections, &schema).await?,
            false => preflight::open(&connections, &schema).await?,
        };
        Ok(MariaDbResource {
            inner: Arc::new(MariaDbInner {
                pool: pool.clone(),
                foreign: sql::ForeignBranches::default(),
                schema: quoted(&schema),
                name: self.name.unwrap_or(schema),
                lock_timeout: self.lock_timeout.as_secs().max(1),
                sql_store: SqlStore::new(
                    connections,
                    messaging_connections,
                    tables,
                    &messages::DIALECT,
                    identity,
                    preflight::recheck(),
                ),
                branches: Mutex::default(),
                pinned: Mutex::default(),
                must_exist: self.must_exist,
            }),
            isolation: Isolation::default(),
        })
    }
}

/// Resource manager for a MariaDB database. See the [module documentation](self) for requirements and
/// guarantees. Cheap to clone.
#[derive(Clone)]
pub struct MariaDbResource {
    inner: Arc<MariaDbInner>,
    isolation: Isolation,
}

impl std::fmt::Debug for MariaDbResource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MariaDbResource")
            .field("name", &self.inner.name)
            .finish_non_exhaustive()
    }
}

struct MariaDbInner {
    /// Set by [`MariaDbOptions::open_existing`].
    must_exist: bool,
    foreign: sql::ForeignBranches,
    pool: MySqlPool,
    name: String,
    /// The schema name, quoted for use in statements.
    schema: String,
    /// Lock timeout in seconds, the server's unit.
    lock_timeout: u64,
    sql_store: Arc<SqlStore<MySqlConnection>>,
    /// Branches that this process is running, preparing or finishing.
    branches: Mutex<BTreeMap<BranchId, XaBranchPhase>>,
    /// Prepared branches with their connections, oldest first. While a connection is open, only that
    /// connection can finish its branch.
    pinned: Mutex<VecDeque<PinnedBranch>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum XaBranchPhase {
    Working,
    /// Aborted before it was prepared.
    Aborted,
    Preparing,
    /// Being committed or rolled back.
    Finishing,
}

struct PinnedBranch {
    branch: BranchId,
    name: BranchName,
    connection: PooledConnection<MySqlConnection>,
}

/// Quotes a schema name for use in statements.
fn quoted(schema: &str) -> String {
    format!("`{}`", schema.replace('`', "``"))
}

/// Formats the XID of a branch. The server distinguishes branches by the two strings only.
fn xid(name: &BranchName) -> String {
    format!("'{}','{}',1", name.global, name.branch)
}

/// Restores autocommit, which the user's code may have disabled. Otherwise the next query would begin a
/// transaction that is never ended.
const AUTOCOMMIT: &str = "SET autocommit = 1";

fn rollback_sql(name: &BranchName) -> String {
    let xid = xid(name);
    format!(
        "XA END {xid}; XA ROLLBACK {xid}; {AUTOCOMMIT}; {}",
        termination::withdraw_sql()
    )
}

impl MariaDbInner {
    fn branches(&self) -> MutexGuard<'_, BTreeMap<BranchId, XaBranchPhase>> {
        self.branches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn pinned(&self) -> MutexGuard<'_, VecDeque<PinnedBranch>> {
        self.pinned.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn remove_working(&self, branch: &BranchId) {
        let mut branches = self.branches();
        if let Some(XaBranchPhase::Working | XaBranchPhase::Aborted) = branches.get(branch) {
            branches.remove(branch);
        }
    }

    fn pin(&self, pinned: PinnedBranch) {
        let mut all = self.pinned();
        all.push_back(pinned);
        if all.len() > MAX_PINNED {
            // This closes the connection, after which any connection can finish the branch.
            all.pop_front();
        }
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        mut tx: MariaDbTransaction,
    ) -> Result<PrepareResult, ResourceError> {
        let branch = context.branch;
        let left = Duration::from_millis(self.sql_store.admit(context)?);
        // A statement whose future was dropped may still be running, or may have left the connection out of
        // sync. The check takes its own round trip, because the server would run a prepare that was sent with
        // it even if the check failed.
        let verified = tokio::time::timeout(left, sql::run_verified(tx.pooled(), "")).await;
        verified.map_err(|_| ResourceError::DeadlineExceeded)??;
        match self.branches().get_mut(&branch) {
            Some(stage @ XaBranchPhase::Working) => *stage = XaBranchPhase::Preparing,
            _ => return Err(ResourceError::Aborted { branch }),
        }
        let Some((_, name)) = tx.branch.clone() else {
            return Err(ResourceError::Aborted { branch });
        };
        let mut connection = tx.into_connection();
        // The branch writes its own commit marker. A warning means that it modified an Aria table, which
        // cannot be rolled back. The server does not warn about other non-transactional engines, so those are
        // checked when the database is opened.
        let xid = xid(&name);
        // The work may have disabled both checks, and InnoDB then loads an empty table without undo records.
        let text = format!(
            "SET SESSION foreign_key_checks = 1, unique_checks = 1; {}; {}; XA END {xid}; XA PREPARE {xid}; SHOW WARNINGS",
            self.sql_store
                .tables
                .sql(&sql::insert_marker_sql(&messages::DIALECT, branch)),
            // After the marker, because the branch stays open if its insertion fails.
            termination::withdraw_sql(),
        );
        let result = sql::with_timeout(connection.run_script(text)).await;
        let prepared = match result {
            Ok(result) if result.rows.is_empty() => {
                connection.pin();
                self.pin(PinnedBranch {
                    branch,
                    name,
                    connection,
                });
                Ok(PrepareResult::Durable { proof: 0 })
            }
            Ok(result) => {
                tokio::spawn(connection.roll_back(format!("XA ROLLBACK {xid}; {AUTOCOMMIT}")));
                let warning = result.rows.first().and_then(|row| row.get(2));
                Err(ResourceError::Invalid(format!(
                    "the branch was rolled back because the server raised a warning: {}",
                    warning.map_or("", sql::SqlValue::text)
                )))
            }
            Err(error) => {
                match &error {
                    // Close the connection, because it is unknown which statement failed.
                    sqlx::Error::Database(_) => drop(connection),
                    error => connection.discard(error),
                }
                Err(error.into())
            }
        };
        self.branches().remove(&branch);
        prepared
    }
}

impl MariaDbResource {
    /// Opens the database at `url` with the default [options](MariaDbOptions).
    ///
    /// # Errors
    /// Same as [`MariaDbOptions::open`].
    pub async fn open(url: &str) -> Result<Self, ResourceError> {
        MariaDbOptions::default().open(url).await
    }

    /// Opens the database of an existing pool with the default [options](MariaDbOptions).
    ///
    /// # Errors
    /// Same as [`MariaDbOptions::open`].
    pub async fn open_pool(pool: &MySqlPool) -> Result<Self, ResourceError> {
        MariaDbOptions::default().open_pool(pool).await
    }

    /// Returns the pool for work outside global transactions: the one passed to
    /// [`MariaDbOptions::open_pool`], or one created when the database was opened.
    #[must_use]
    pub fn pool(&self) -> &MySqlPool {
        &self.inner.pool
    }

    /// Binds the database to a different coordinator. No other process may be connected to it.
    ///
    /// # Errors
    /// - [`ResourceError::ForeignClusterId`] if the database is not bound to [`Rebind::from`].
    /// - [`ResourceError::Invalid`] if `settled` does not list exactly the in-doubt branches, or another
    ///   process is connected.
    ///
    /// In these cases nothing was modified. After any other error, some branches may already be settled;
    /// [`in_doubt`](ResourceManager::in_doubt) lists the remaining ones.
    pub async fn rebind(&self, rebind: Rebind) -> Result<(), ResourceError> {
        sql::rebind(self, &*self.inner.sql_store, &rebind).await
    }

    /// Sets the isolation level of branches begun through this handle. Defaults to `READ COMMITTED`. To set
    /// it for a single branch, use
    /// `txn.begin(&stock.with(|database| database.isolation(Isolation::Serializable)))`. A later `begin` that continues
    /// the branch fails if it asks for a stricter level.
    #[must_use]
    pub fn isolation(mut self, isolation: Isolation) -> Self {
        self.isolation = isolation;
        self
    }

    /// Returns the SQL that resets the connection settings Synod relies on, which earlier work may have
    /// changed, and publishes the deadline.
    fn reset_settings_sql(&self, left_ms: u64) -> String {
        let lock_timeout = self.inner.lock_timeout.min(left_ms.div_ceil(1000));
        format!(
            "USE {}; {}; SET SESSION innodb_lock_wait_timeout = {lock_timeout}, lock_wait_timeout = {lock_timeout}, \
             foreign_key_checks = DEFAULT, unique_checks = DEFAULT; SET SESSION TRANSACTION ISOLATION LEVEL {}",
            self.inner.schema,
            termination::publish_deadline_sql(left_ms),
            self.isolation.sql()
        )
    }

    async fn begin_on(
        &self,
        name: &BranchName,
        context: &BranchContext,
    ) -> Result<(PooledConnection<MySqlConnection>, BranchName), ResourceError> {
        // Include the connection id in the name, because another process must kill this connection before it
        // can finish the branch.
        let name_on = |id| BranchName {
            global: name.global.clone(),
            branch: format!("{}_{id:x}", name.branch),
        };
        let text = |id| {
            format!(
                "{}; XA START {}",
                self.reset_settings_sql(sql::remaining_ms(context)),
                xid(&name_on(id))
            )
        };
        let (connection, _) = self.inner.sql_store.connections.begin(text).await?;
        let name = name_on(connection.id);
        Ok((connection, name))
    }
}

impl ResourceManager for MariaDbResource {
    type Transaction = MariaDbTransaction;

    async fn begin(&self, context: &BranchContext) -> Result<MariaDbTransaction, ResourceError> {
        let left_ms = self.inner.sql_store.admit(context)?;
        let name = BranchName::new(self.inner.sql_store.identity().resource, context);
        let begun = tokio::time::timeout(Duration::from_millis(left_ms), self.begin_on(&name, context)).await;
        let Ok(begun) = begun else {
            self.inner.sql_store.connections.close_idle();
            return Err(ResourceError::DeadlineExceeded);
        };
        let (connection, name) = begun?;
        self.inner
            .branches()
            .insert(context.branch, XaBranchPhase::Working);
        Ok(MariaDbTransaction::new(
            connection,
            self.inner.clone(),
            Some((context.clone(), name)),
        ))
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: MariaDbTransaction,
    ) -> Result<PrepareResult, ResourceError> {
        if !Arc::ptr_eq(&tx.store, &self.inner)
            || tx.branch.as_ref().map(|(context, _)| context) != Some(context)
        {
            return Err(ResourceError::Invalid(
                "the local transaction does not belong to this branch".into(),
            ));
        }
        let left_ms = context.deadline.0.saturating_sub(sql::now().0);
        let (inner, context) = (self.inner.clone(), context.clone());
        let preparing = spawn_on_drop(async move { inner.prepare(&context, tx).await });
        // The server may be blocked on a backup lock. If it prepares the branch after the timeout, `in_doubt`
        // lists the branch and it is aborted.
        let prepared = tokio::time::timeout(Duration::from_millis(left_ms), preparing).await;
        prepared.unwrap_or(Err(ResourceError::DeadlineExceeded))
    }

    async fn commit(&self, branch: &BranchId, _proof: u64) -> Result<FinishResult, ResourceError> {
        let (inner, branch) = (self.inner.clone(), *branch);
        spawn_on_drop(async move { inner.commit(branch).await }).await
    }

    async fn abort(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        let (inner, branch) = (self.inner.clone(), *branch);
        spawn_on_drop(async move { inner.abort(branch).await }).await
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        if self.inner.branches().contains_key(branch) {
            return Ok(BranchState::Working);
        }
        if sql::has_commit_marker(&*self.inner.sql_store, *branch).await? {
            return Ok(BranchState::Committed);
        }
        let listed = self.inner.list().await?;
        Ok(
            match listed.iter().any(|(listed, _, _)| listed.branch == *branch) {
                true => BranchState::Prepared,
                false => BranchState::Unknown,
            },
        )
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        let listed = self.inner.list().await?;
        let in_doubt = listed.into_iter().map(|(context, _, _)| InDoubtBranch {
            context,
            // The server does not report the prepare time.
            prepared_at: None,
            proof: 0,
        });
        Ok(in_doubt.collect())
    }

    async fn identity(&self, bind: Option<ClusterId>) -> Result<ResourceIdentity, ResourceError> {
        let check_two_phase = preflight::check_two_phase(&self.inner);
        self.inner.sql_store.bind(bind, check_two_phase).await
    }

    fn enforce_deadlines(&self) {
        let (inner, owner) = (&self.inner, Arc::downgrade(&self.inner));
        inner
            .sql_store
            .enforce_deadlines(&inner.name, owner, termination::terminate_overdue);
    }

    fn name(&self) -> String {
        self.inner.name.clone()
    }

    fn check_continuation(&self, begun_with: &Self) -> Result<(), ResourceError> {
        self.isolation.check_continuation(begun_with.isolation)
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        sql::forget(&*self.inner.sql_store, watermark).await
    }

    async fn committed(&self, gtids: &[Gtid]) -> Result<Vec<BranchId>, ResourceError> {
        sql::committed(&*self.inner.sql_store, gtids).await
    }

    async fn record_restore_count(&self, count: u32) -> Result<u32, ResourceError> {
        sql::record_restore_count(&*self.inner.sql_store, count).await
    }
}
