//! Resource manager for PostgreSQL, built on sqlx. Each branch runs ordinary SQL on a driver connection and
//! is prepared with `PREPARE TRANSACTION`.
//!
//! ```no_run
//! use synod::stores::postgres::PostgresResource;
//! use synod::{BoxError, Participant};
//!
//! # async fn run(participant: &Participant) -> Result<(), BoxError> {
//! let orders = participant.attach(PostgresResource::open("postgres://shop@127.0.0.1/orders").await?).await?;
//! let txn = participant.begin();
//! let mut tx = txn.begin(&orders).await?;
//! sqlx::query("INSERT INTO orders (id, sku) VALUES ($1, $2)").bind(7).bind("bolt").execute(&mut *tx).await?;
//! tx.end();
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```
//! `tx` dereferences to `sqlx::PgConnection`, so functions that take a connection, `execute(&mut *tx)` and a
//! nested `tx.begin()` (a savepoint) work as usual. Use the [pool](PostgresResource::pool) for work outside
//! global transactions.
//!
//! # Server requirements
//! The server must be a primary running PostgreSQL 13 or later, with `max_prepared_transactions` at least
//! twice the number of [concurrent branches](PostgresOptions::max_connections).
//! [`open`](PostgresOptions::open) rejects a server that cannot provide the guarantees and reports what to
//! change. Tested with 15, 18 and 19.
//!
//! The `synod_*` tables are created on first start, which requires the privilege to create tables in the
//! schema. After that, these privileges are sufficient:
//! ```sql
//! GRANT USAGE ON SCHEMA public TO shop;
//! GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO shop;
//! GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO shop;
//! ```
//! Repeat these grants after a library upgrade that adds tables. PostgreSQL lets only the role that prepared
//! a branch finish it, so all processes of a service must use the same role, and all branches must finish
//! before that role is changed.
//!
//! Each process opens up to [`PostgresOptions::max_connections`] connections for branches, two for phase 2,
//! one for the outbox relay, and those of the pool: 45 with the defaults. The server's `max_connections` must
//! exceed the total for all processes. A prepared branch needs no connection, but counts against
//! `max_prepared_transactions` until its outcome is known. During a coordinator failover, every request may
//! leave a prepared branch, so allow for half a second of requests from all services. If the server requires
//! TLS, enable one of sqlx's `tls-rustls-…` features.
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
//! - in PostgreSQL 19, creating the first logical slot and `REPACK (CONCURRENTLY)`, even in other databases
//!   on the server.
//!
//! [`Participant::in_doubt`](crate::Participant::in_doubt) and `synod txn list --in-doubt` list in-doubt
//! branches. To list them in the database:
//! ```sql
//! SELECT gid, prepared, owner FROM pg_prepared_xacts WHERE database = current_database() ORDER BY prepared;
//! ```
//! Never finish a branch manually before `synod txn get` has reported its outcome.
//!
//! # Limitations
//! - A branch cannot use temporary tables, `LISTEN`, `NOTIFY`, cursors `WITH HOLD` or foreign tables.
//!   PostgreSQL cannot prepare such a transaction, and the error gives the reason.
//! - A branch must not issue `COMMIT` or `ROLLBACK`. It is rejected if it does, but what it committed
//!   persists. Use a nested `begin`.
//! - Do not use `DEALLOCATE ALL`, or `SET` without `LOCAL` for settings that should end with the branch. Use
//!   `pg_advisory_xact_lock` instead of `pg_advisory_lock`, which would remain held by the connection.
//! - Do not continue after a statement fails outside a nested `begin`. The branch can no longer commit, and
//!   every further `begin` fails. After 30 such failures sqlx ends the branch's local transaction, and
//!   subsequent writes commit immediately.
//! - If two calls of one transaction lock the same row, the second waits until its lock timeout. Use a
//!   [shared branch](crate::TransactionHandle::begin_shared).
//! - A branch occupies a connection until it is prepared, even while it waits for other databases or
//!   services. See [Connection limits](crate::recipes#connection-limits).
//! - Failover to a lagging standby loses the most recently prepared branches. Use synchronous replication
//!   (`synchronous_standby_names`), and enable [commit markers](PostgresOptions::commit_markers) to detect such
//!   losses.
//! - Connection poolers in transaction mode are not supported. PgBouncer in session mode needs
//!   `ignore_startup_parameters = extra_float_digits`.
//!
//! A branch that wrote nothing and locked no rows votes read-only. This releases its advisory locks
//! (`pg_advisory_xact_lock`) and its `LOCK TABLE` locks weaker than `ACCESS EXCLUSIVE`.
//!
//! # Rebinding and copying a database
//! A database is bound to the first coordinator it is attached to. To move it to another one, stop all
//! processes of the service and run `synod-rebind URL --from OLD --to NEW --author WHO --reason WHY`. A copy
//! that will run alongside the original needs a new resource id before any service opens it: roll back its
//! prepared branches, and run `UPDATE synod_resource SET id = '', cluster_id = ''`.

mod messages;
mod phase_two;
mod preflight;
mod transaction;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{Connection as _, PgConnection, PgPool};
use synod_proto::ids::{BranchId, ClusterId, Gtid};

use crate::resource::{
    BranchContext, BranchState, FinishResult, InDoubtBranch, PrepareResult, ResourceError, ResourceIdentity,
    ResourceManager, RetryAdvice, Watermark,
};
use crate::spawn_on_drop::spawn_on_drop;
use crate::stores::Rebind;
use crate::stores::sql::{self, BranchName, ConnectionPool, SqlConnection as _, SqlStore};

pub use crate::stores::sql::Isolation;
pub use transaction::PostgresTransaction;

/// Options for opening a [`PostgresResource`].
#[derive(Clone, Debug)]
pub struct PostgresOptions {
    name: Option<String>,
    schema: Option<String>,
    max_connections: u32,
    acquire_timeout: Duration,
    lock_timeout: Duration,
    use_commit_markers: bool,
}

impl Default for PostgresOptions {
    fn default() -> Self {
        Self {
            name: None,
            schema: None,
            max_connections: 32,
            acquire_timeout: sql::DEFAULT_ACQUIRE_TIMEOUT,
            lock_timeout: Duration::from_secs(5),
            use_commit_markers: false,
        }
    }
}

impl PostgresOptions {
    /// Sets the database's [display name](ResourceManager::name). Defaults to its name on the server.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the schema for the `synod_*` tables. The schema must already exist. Defaults to the first schema
    /// in the role's `search_path`.
    #[must_use]
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.schema = Some(schema.into());
        self
    }

    /// Sets the maximum number of branches that run concurrently in this process, each on its own connection.
    /// A branch keeps its connection until it is prepared, and further branches wait. Defaults to 32.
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

    /// Sets the maximum wait for a single lock. Defaults to 5 s.
    #[must_use]
    pub fn lock_timeout(mut self, lock_timeout: Duration) -> Self {
        self.lock_timeout = lock_timeout;
        self
    }

    /// Makes each branch write a commit marker: a row that proves its commit and is deleted later.
    ///
    /// Without markers, the proof of commit is the server's status for the transaction id, which the server
    /// discards after about 200 million transactions. After a restore or a failover to a lagging standby, the
    /// id may also be reused by another transaction, so that a lost branch appears committed. Enable markers
    /// wherever that can happen.
    #[must_use]
    pub fn commit_markers(mut self) -> Self {
        self.use_commit_markers = true;
        self
    }

    /// Opens the database at `url` (`postgres://user:password@host:port/database`), and creates or migrates
    /// the `synod_*` tables.
    ///
    /// # Errors
    /// - [`ResourceError::Unavailable`] if the server is unavailable.
    /// - [`ResourceError::Invalid`] if the server or role is unsuitable. The message says what to change.
    pub async fn open(self, url: &str) -> Result<PostgresResource, ResourceError> {
        let options: PgConnectOptions = sql::parse_url(url, ["postgres", "postgresql"])?;
        self.connect(options.clone(), PgPoolOptions::new().connect_lazy_with(options))
            .await
    }

    /// Opens the database of an existing pool. Branches use separate connections created from the pool's
    /// connect options; these do not count against the pool's limit and do not run its `after_connect` hook.
    ///
    /// # Errors
    /// Same as [`open`](Self::open).
    pub async fn open_pool(self, pool: &PgPool) -> Result<PostgresResource, ResourceError> {
        self.connect((*pool.connect_options()).clone(), pool.clone())
            .await
    }

    async fn connect(
        self,
        options: PgConnectOptions,
        pool: PgPool,
    ) -> Result<PostgresResource, ResourceError> {
        let name = self.name.clone();
        let name = name.unwrap_or_else(|| {
            options
                .get_database()
                .unwrap_or(options.get_username())
                .to_owned()
        });
        let lock_timeout_ms = u64::try_from(self.lock_timeout.as_millis()).unwrap_or(u64::MAX);
        let session_sql_with = |text: &str| sql::SessionSql {
            init: format!("{text} SELECT pg_backend_pid()::bigint"),
            kill: |id| format!("SELECT pg_terminate_backend({id})::int::bigint"),
        };
        // Run the checks first: the query from `vote_sql` cannot be prepared on an old server or behind a
        // pooler.
        let probing = ConnectionPool::new(options.clone(), session_sql_with(""), 1, self.acquire_timeout);
        let (tables, identity) = preflight::open(&probing, &self).await?;
        let session_sql = session_sql_with(&vote_sql());
        let connections = ConnectionPool::new(
            options,
            session_sql,
            self.max_connections as usize,
            self.acquire_timeout,
        );
        Ok(PostgresResource {
            inner: Arc::new(PostgresInner {
                pool,
                name,
                lock_timeout_ms,
                use_commit_markers: self.use_commit_markers,
                sql_store: SqlStore::new(connections, tables, &messages::DIALECT, identity),
                branches: Mutex::default(),
            }),
            isolation: Isolation::default(),
        })
    }
}

/// Resource manager for a PostgreSQL database. See the [module documentation](self) for requirements and
/// guarantees. Cheap to clone.
#[derive(Clone)]
pub struct PostgresResource {
    inner: Arc<PostgresInner>,
    isolation: Isolation,
}

impl std::fmt::Debug for PostgresResource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PostgresResource")
            .field("name", &self.inner.name)
            .finish_non_exhaustive()
    }
}

struct PostgresInner {
    pool: PgPool,
    name: String,
    lock_timeout_ms: u64,
    use_commit_markers: bool,
    sql_store: Arc<SqlStore<PgConnection>>,
    /// This process's branches, plus other processes' prepared branches as listed by the database.
    branches: Mutex<BTreeMap<BranchId, PgBranchPhase>>,
}

#[derive(Clone, Debug)]
enum PgBranchPhase {
    Working,
    /// Aborted before it was prepared.
    Aborted,
    Preparing,
    Prepared(PgPreparedBranch),
}

/// A branch that is known to be prepared on the server.
#[derive(Clone, Debug)]
struct PgPreparedBranch {
    name: String,
    proof: u64,
    /// Whether this process prepared it. If so, this process receives the outcome even if another one
    /// finishes the branch.
    is_own: bool,
}

impl PostgresInner {
    fn branches(&self) -> MutexGuard<'_, BTreeMap<BranchId, PgBranchPhase>> {
        self.branches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn remove_working(&self, branch: &BranchId) {
        let mut branches = self.branches();
        if let Some(PgBranchPhase::Working | PgBranchPhase::Aborted) = branches.get(branch) {
            branches.remove(branch);
        }
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        mut tx: PostgresTransaction,
    ) -> Result<PrepareResult, ResourceError> {
        let branch = context.branch;
        let left = Duration::from_millis(self.sql_store.admit(context)?);
        // A statement whose future was dropped may still be running, and must not keep the branch's locks
        // beyond the deadline. `flush` waits for it, and sends nothing on an idle connection.
        let flushed = tokio::time::timeout(left, tx.flush()).await;
        flushed.map_err(|_| ResourceError::DeadlineExceeded)??;
        match self.branches().get_mut(&branch) {
            Some(stage @ PgBranchPhase::Working) => *stage = PgBranchPhase::Preparing,
            _ => return Err(ResourceError::Aborted { branch }),
        }
        let BranchName { global, branch: rest } =
            BranchName::new(self.sql_store.identity().resource, context);
        // The name shows other processes whether the proof of commit is a commit marker or the transaction
        // id.
        let marker_suffix = if self.use_commit_markers { "_1" } else { "" };
        let name = format!("{global}_{rest}{marker_suffix}");
        let mut connection = tx.into_connection();
        let write = match self.use_commit_markers {
            true => {
                self.sql_store
                    .tables
                    .sql(&sql::insert_marker_sql(&messages::DIALECT, branch))
                    + ";"
            }
            false => String::new(),
        };
        let result = sql::with_timeout(connection.run_script(prepare_sql(&write, &name))).await;
        let prepared = match result {
            Ok(result) => {
                connection.recycle();
                let id = result.value().map_or(0, sql::SqlValue::integer);
                let proof = if self.use_commit_markers {
                    phase_two::PROOF_BY_MARKER
                } else {
                    id
                };
                let is_own = true;
                let known = PgPreparedBranch { name, proof, is_own };
                self.branches().insert(branch, PgBranchPhase::Prepared(known));
                return Ok(PrepareResult::Durable { proof });
            }
            Err(error) if message_contains(&error, READ_ONLY) => Ok(PrepareResult::ReadOnly),
            // Close the connection: later statements may have changed state that `RESET` does not restore.
            Err(error) if message_contains(&error, ENDED) => {
                self.branches().remove(&branch);
                let text =
                    "the branch ended its local transaction with COMMIT or ROLLBACK; use a nested `begin`";
                return Err(ResourceError::Invalid(text.to_owned()));
            }
            // User code ran `DEALLOCATE ALL` on this connection, so close it.
            Err(error) if message_contains(&error, "synod_vote") => {
                self.branches().remove(&branch);
                return Err(ResourceError::Driver {
                    retry_advice: RetryAdvice::RetryTransaction,
                    source: error.into(),
                });
            }
            Err(error @ sqlx::Error::Database(_)) => Err(error.into()),
            Err(error) => {
                // The branch may have been prepared. If so, `in_doubt` lists it and it is aborted.
                self.branches().remove(&branch);
                connection.discard(&error);
                return Err(error.into());
            }
        };
        self.branches().remove(&branch);
        tokio::spawn(connection.roll_back(rollback_sql()));
        prepared
    }
}

/// Sets a transaction-local flag, so that the vote query detects if user code ended the transaction.
const SET_BRANCH_OPEN: &str = "SET LOCAL synod.branch = 'open'";

const READ_ONLY: &str = "synod: read only";
const ENDED: &str = "synod: ended";

/// Restores the login role, which `RESET ALL` does not do.
const RESET_ROLE: &str = "RESET SESSION AUTHORIZATION; RESET ROLE";

/// Returns the SQL that defines the vote query. Each connection prepares it once, because parsing it takes
/// longer than running it.
///
/// `PREPARE TRANSACTION` reports success without preparing anything if a statement has failed or user code
/// has ended the transaction. The vote query runs first and fails in both cases. It also fails for a
/// transaction that has no id, and is therefore read-only. Otherwise it returns the id. A serializable
/// transaction is always assigned an id, because its reads are valid only if it commits.
fn vote_sql() -> String {
    format!(
        "PREPARE synod_vote AS SELECT CASE WHEN coalesce(current_setting('synod.branch', true), '') = '' \
         THEN (current_setting('server_version') || ' {ENDED}')::bigint \
         WHEN pg_current_xact_id_if_assigned() IS NULL AND current_setting('transaction_isolation') <> 'serializable' \
         THEN (current_setting('server_version') || ' {READ_ONLY}')::bigint \
         ELSE pg_current_xact_id()::text::bigint END;"
    )
}

/// Returns the SQL that prepares a branch. It restores the login role first, because only the role that
/// prepares a branch can finish it.
fn prepare_sql(write: &str, name: &str) -> String {
    format!("EXECUTE synod_vote; {RESET_ROLE}; {write} PREPARE TRANSACTION '{name}'")
}

/// Returns the SQL that rolls back and restores the login role. A rollback alone would not undo a role that
/// user code set after its own `COMMIT`.
fn rollback_sql() -> String {
    format!("ROLLBACK; {RESET_ROLE}")
}

fn message_contains(error: &sqlx::Error, text: &str) -> bool {
    error
        .as_database_error()
        .is_some_and(|error| error.message().contains(text))
}

impl PostgresResource {
    /// Opens the database at `url` with the default [options](PostgresOptions).
    ///
    /// # Errors
    /// Same as [`PostgresOptions::open`].
    pub async fn open(url: &str) -> Result<Self, ResourceError> {
        PostgresOptions::default().open(url).await
    }

    /// Returns the pool for work outside global transactions: the one passed to
    /// [`PostgresOptions::open_pool`], or one created when the database was opened.
    #[must_use]
    pub fn pool(&self) -> &PgPool {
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
    /// `txn.begin(&orders.with(|database| database.isolation(Isolation::Serializable)))`. A later `begin` that continues
    /// the branch fails if it asks for a stricter level.
    #[must_use]
    pub fn isolation(mut self, isolation: Isolation) -> Self {
        self.isolation = isolation;
        self
    }

    fn begin_sql(&self, mode: &str, left_ms: u64) -> String {
        let isolation = self.isolation.sql();
        let lock_timeout_ms = left_ms.min(self.inner.lock_timeout_ms);
        format!("BEGIN ISOLATION LEVEL {isolation} {mode}; SET LOCAL lock_timeout = {lock_timeout_ms}")
    }
}

impl ResourceManager for PostgresResource {
    type Transaction = PostgresTransaction;

    async fn begin(&self, context: &BranchContext) -> Result<PostgresTransaction, ResourceError> {
        let left_ms = self.inner.sql_store.admit(context)?;
        // An earlier branch's settings persist on the connection, even if it was rolled back after being
        // prepared.
        let text = format!("RESET ALL; {}; {SET_BRANCH_OPEN}", self.begin_sql("", left_ms));
        let beginning = self.inner.sql_store.connections.begin(|_| text.clone());
        let begun = tokio::time::timeout(Duration::from_millis(left_ms), beginning).await;
        let Ok(begun) = begun else {
            self.inner.sql_store.connections.close_idle();
            return Err(ResourceError::DeadlineExceeded);
        };
        let (connection, _) = begun?;
        self.inner
            .branches()
            .insert(context.branch, PgBranchPhase::Working);
        Ok(PostgresTransaction::new(
            connection,
            self.inner.clone(),
            Some(context.clone()),
        ))
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: PostgresTransaction,
    ) -> Result<PrepareResult, ResourceError> {
        if !Arc::ptr_eq(&tx.store, &self.inner) || tx.context.as_ref() != Some(context) {
            return Err(ResourceError::Invalid(
                "the local transaction does not belong to this branch".into(),
            ));
        }
        let left_ms = context.deadline.0.saturating_sub(sql::now().0);
        let (inner, context) = (self.inner.clone(), context.clone());
        let preparing = spawn_on_drop(async move { inner.prepare(&context, tx).await });
        // No server timeout interrupts a prepare that waits for a standby. If the branch is prepared after
        // our timeout, `in_doubt` lists it and it is aborted.
        let prepared = tokio::time::timeout(Duration::from_millis(left_ms), preparing).await;
        prepared.unwrap_or(Err(ResourceError::DeadlineExceeded))
    }

    async fn commit(&self, branch: &BranchId, proof: u64) -> Result<FinishResult, ResourceError> {
        let (inner, branch) = (self.inner.clone(), *branch);
        spawn_on_drop(async move { inner.commit(branch, proof).await }).await
    }

    async fn abort(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        let (inner, branch) = (self.inner.clone(), *branch);
        spawn_on_drop(async move { inner.abort(branch).await }).await
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        if let Some(PgBranchPhase::Working | PgBranchPhase::Preparing) = self.inner.branches().get(branch) {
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

    async fn identity(&self, bind: Option<ClusterId>) -> Result<ResourceIdentity, ResourceError> {
        self.inner.sql_store.bind(bind).await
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
