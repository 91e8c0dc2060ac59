//! Opening a database.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use sqlx::{MySqlConnection, MySqlPool};
use tokio::sync::OnceCell;

use super::blockers::BlockerCache;
use super::driver::DRIVER;
use super::lock_waits::KnownOwners;
use super::schema::MIGRATIONS;
use super::server::{self, Usage};
use super::transaction_sql::{TransactionSql, restore_sql};
use super::{Isolation, MySqlDatabase, MySqlInner, message_sql, process_list, termination, transaction};
use super::{preflight, privileges};
use crate::resource::ResourceError;
use crate::stores::sql::{self, ConnectionPool, Migrations, OpenMode, SqlStore};

/// Overrides the server's defaults that would leave transactions open, close connections, or truncate or reject the
/// library's queries. `READ COMMITTED` has neither gap locks nor snapshot conflicts.
const OVERRIDDEN_DEFAULTS: &str = "SET SESSION autocommit = 1, completion_type = 'NO_CHAIN', \
     sql_select_limit = 18446744073709551615, max_join_size = 18446744073709551615; \
     SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED;";

/// Options for opening a [`MySqlDatabase`].
#[derive(Clone, Debug)]
pub struct MySqlOptions {
    name: Option<String>,
    mode: OpenMode,
    next_migration: Option<&'static str>,
    role: Option<String>,
    max_connections: u32,
    agent_limits: Option<sql::AgentLimits>,
    data_loss: sql::DataLossPolicy,
    acquire_timeout: Duration,
    after_connect: sql::AfterConnect<MySqlConnection>,
    lock_timeout: Duration,
}

impl Default for MySqlOptions {
    fn default() -> Self {
        Self {
            name: None,
            mode: OpenMode::Service,
            next_migration: None,
            role: None,
            max_connections: 32,
            agent_limits: None,
            data_loss: sql::DataLossPolicy::Reject,
            acquire_timeout: sql::DEFAULT_ACQUIRE_TIMEOUT,
            after_connect: sql::AfterConnect::default(),
            lock_timeout: sql::DEFAULT_LOCK_TIMEOUT,
        }
    }
}

impl MySqlOptions {
    /// Sets the database's [display name](crate::resource::ResourceManager::name). Defaults to its name on the server.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets a role that several logins share, so that a service can move from one login to another. It must be a default
    /// role of each. To kill their overdue transactions, it needs `PROCESS` and `CONNECTION_ADMIN`, which opening checks.
    ///
    /// On MySQL, the latter also permits writes despite `read_only`, so demote a primary with `super_read_only`.
    #[must_use]
    pub fn role(mut self, role: impl Into<String>) -> Self {
        self.role = Some(role.into());
        self
    }

    /// Sets the maximum number of branches that run concurrently in this process, each on its own connection.
    /// Further branches wait. Defaults to 32.
    #[must_use]
    pub fn max_connections(mut self, count: u32) -> Self {
        self.max_connections = count.max(1);
        self
    }

    #[cfg(feature = "agent")]
    pub(crate) fn check_url(url: &str) -> Result<(), ResourceError> {
        DRIVER.check_url(url)
    }

    #[cfg(feature = "agent")]
    pub(crate) fn for_agent(mut self, limits: sql::AgentLimits) -> Self {
        self.agent_limits = Some(limits);
        self.max_connections(limits.working)
    }

    /// Makes opening warn about settings such as `sync_binlog = 0` instead of failing. Only for `synod dev`.
    #[cfg(feature = "agent")]
    #[doc(hidden)]
    #[must_use]
    pub fn allow_data_loss(mut self, is_allowed: bool) -> Self {
        self.data_loss = sql::DataLossPolicy::for_opening(is_allowed);
        self
    }

    /// Sets how long a branch waits for a free connection before it fails with a retryable error. Defaults to
    /// 5 s. See [Connection limits](crate::stores#connection-limits).
    #[must_use]
    pub fn acquire_timeout(mut self, timeout: Duration) -> Self {
        self.acquire_timeout = timeout;
        self
    }

    /// Sets a callback that runs on each new connection for branches and system tables, and on those of the pool
    /// that [`open`](Self::open) creates. If it fails, the connection is closed and the error is returned. It should
    /// take less than 2 s, after which the connection is presumed silent.
    ///
    /// Each branch sets its own default database, isolation level, timeouts and constraint checks. The callback
    /// cannot change `autocommit`, `completion_type` or `sql_select_limit` for them.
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

    /// Lets Synod's own tests act as a later release, which has one more migration.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    #[must_use]
    pub fn next_migration(mut self, source: &'static str) -> Self {
        self.next_migration = Some(source);
        self
    }

    fn migrations(&self) -> Migrations {
        Migrations::new(&MIGRATIONS, self.next_migration)
    }

    /// Opens the database at `url` (`mysql://user:password@host:port/database`), and creates or migrates the
    /// `synod_*` tables. The URL can have [several hosts, or be `@FILE`](crate::stores#urls-and-credentials).
    ///
    /// # Errors
    /// - [`ResourceError::Unavailable`] if the server is unavailable, or a migration stays blocked for a minute.
    /// - [`ResourceError::Invalid`] if the server or role is unsuitable, or if the tables or routines are neither
    ///   those of this build nor of a compatible release. The message says what to change.
    pub async fn open(self, url: &str) -> Result<MySqlDatabase, ResourceError> {
        let connector = sql::DatabaseConnector::from_url(DRIVER, url, &self.after_connect)?;
        let is_pool_used = self.agent_limits.is_none();
        tokio::spawn(sql::DatabaseConnector::maintain(
            Arc::downgrade(&connector),
            is_pool_used,
        ));
        self.open_with(connector).await
    }

    /// Opens the database of an existing pool. Branches use separate connections created from the pool's
    /// connect options; these do not count against the pool's limit and run [`after_connect`](Self::after_connect)
    /// instead of the pool's hook.
    ///
    /// sqlx cannot add a hook to an existing pool, so a statement on your own handle of it is not rejected inside a transaction,
    /// and commits on its own. Prefer [`open`](Self::open), and give the database's `pool()` to the rest of the application.
    ///
    /// # Errors
    /// Same as [`open`](Self::open).
    pub async fn open_pool(self, pool: &MySqlPool) -> Result<MySqlDatabase, ResourceError> {
        let connector = sql::DatabaseConnector::from_pool(DRIVER, pool, &self.after_connect)?;
        self.open_with(Arc::new(connector)).await
    }

    async fn open_with(
        self,
        connector: Arc<sql::DatabaseConnector<MySqlConnection>>,
    ) -> Result<MySqlDatabase, ResourceError> {
        let pool = &connector.pool;
        let options = pool.connect_options();
        let Some(schema) = options.get_database().map(str::to_owned) else {
            return Err(ResourceError::Invalid(
                "the URL names no database; expected `mysql://user@host/database`".into(),
            ));
        };
        let new_pool = |settings: &str, base_depth, max_connections: usize| {
            let session_sql = sql::SessionSql {
                init: format!(
                    "{OVERRIDDEN_DEFAULTS} ROLLBACK; {settings} {}",
                    termination::connection_id_sql(&restore_sql())
                ),
                base_depth,
                are_running: process_list::are_running,
                other_connections: process_list::other_connections,
                kill: termination::kill_sql,
            };
            ConnectionPool::new(
                connector.clone(),
                session_sql,
                max_connections,
                self.acquire_timeout,
            )
        };
        let connections = new_pool("", transaction::BRANCH_DEPTH, self.max_connections as usize);
        let messaging_count = self.agent_limits.map_or(sql::MESSAGING_CONNECTIONS, |limits| {
            connections.remove_step_quota();
            limits.messaging
        });
        let messaging_connections = new_pool(&message_sql::session_settings(), 0, messaging_count);
        let migrations = self.migrations();
        let (usage, (report, tables, identity)) = match self.mode {
            OpenMode::Service => (
                Usage::Branches,
                preflight::open(&connections, &schema, &migrations, self.data_loss).await?,
            ),
            mode => (
                Usage::Recovery,
                preflight::open_existing(&connections, &schema, &migrations, mode, self.data_loss).await?,
            ),
        };
        let flavor = report.flavor;
        if self.mode == OpenMode::Service {
            let mut connection = connections.acquire().await?;
            if let Some(role) = &self.role {
                privileges::check_role(&mut connection, flavor, role).await?;
            }
            if self.agent_limits.is_some() {
                privileges::check_procedures(&mut connection, &tables).await?;
            }
            connection.recycle();
        }
        let name = self.name.unwrap_or(schema);
        let risks = self.data_loss.risk_monitor(&name);
        Ok(MySqlDatabase {
            inner: Arc::new(MySqlInner {
                connector: connector.clone(),
                foreign: sql::ForeignBranches::default(),
                name,
                transaction_sql: TransactionSql {
                    flavor,
                    has_foreign_key_setting: report.has_foreign_key_setting,
                    tables: tables.clone(),
                    is_role_shared: self.role.is_some(),
                    lock_timeout: self.lock_timeout.as_secs().max(1),
                },
                sql_store: SqlStore::new(
                    connections,
                    messaging_connections,
                    tables,
                    identity,
                    server::recheck(flavor, usage, self.data_loss),
                    None,
                    risks,
                )
                .share_tasks(self.mode),
                branches: Mutex::default(),
                prepared: Mutex::default(),
                lock_poller: sql::LockPoller::default(),
                lock_owners: KnownOwners::default(),
                blockers: BlockerCache::default(),
                risk_watch: OnceCell::new(),
                #[cfg(feature = "driver")]
                handler_risk_watch: OnceCell::new(),
                flavor,
                usage,
                data_loss: self.data_loss,
            }),
            isolation: Isolation::default(),
            quota: sql::Quota::default(),
            is_read_only: false,
        })
    }

    /// Opens a database that a service has opened before, in order to inspect or administer it. Unlike
    /// [`open`](Self::open), it creates, migrates and writes nothing. Do not run new branches on the result:
    /// the application's tables are not checked, because that check would wait for a blocked `ALTER TABLE`.
    ///
    /// # Errors
    /// Same as [`open`](Self::open). Also returns [`ResourceError::Invalid`] if no service has opened the
    /// database, or its `synod_*` tables need a migration.
    pub async fn open_existing(mut self, url: &str) -> Result<MySqlDatabase, ResourceError> {
        self.mode = OpenMode::Administration;
        self.open(url).await
    }

    /// Like [`open_existing`](Self::open_existing), but accepts tables of any version or checksum. Use the result only to
    /// list and finish prepared branches.
    ///
    /// # Errors
    /// Fails if the server or role is unavailable or unsuitable, or if no service has opened the database.
    pub async fn open_for_recovery(mut self, url: &str) -> Result<MySqlDatabase, ResourceError> {
        self.mode = OpenMode::Recovery;
        self.open(url).await
    }

    /// Returns the script with which an administrator creates all of Synod's objects, for the `mysql` or `mariadb` client. It
    /// grants their use to the shared [role](Self::role), or without one to `login` on any host.
    #[must_use]
    pub fn ddl(&self, login: Option<&str>) -> String {
        privileges::setup_script(&self.migrations(), self.role.as_deref(), login)
    }
}
