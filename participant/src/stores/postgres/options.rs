//! The options of a PostgreSQL database, and opening it with them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use sqlx::{PgConnection, PgPool};
use tokio::sync::OnceCell;

use super::driver::DRIVER;
use super::schema::MIGRATIONS;
use super::standbys::Standbys;
use super::transaction_sql::{self, SettingScope, TransactionSql};
use super::{
    Isolation, PostgresDatabase, PostgresInner, message_sql, preflight, role, termination, transaction,
};
use crate::resource::ResourceError;
use crate::stores::sql::{self, ConnectionPool, Migrations, OpenMode, SqlConnection as _, SqlStore};

/// Options for opening a [`PostgresDatabase`].
#[derive(Clone, Debug)]
pub struct PostgresOptions {
    name: Option<String>,
    pub(super) mode: OpenMode,
    next_migration: Option<&'static str>,
    pub(super) schema: Option<String>,
    pub(super) role: Option<String>,
    pub(super) max_connections: u32,
    pub(super) agent_limits: Option<sql::AgentLimits>,
    pub(super) data_loss: sql::DataLossPolicy,
    acquire_timeout: Duration,
    pub(super) after_connect: sql::AfterConnect<PgConnection>,
    lock_timeout: Duration,
}

impl Default for PostgresOptions {
    fn default() -> Self {
        Self {
            name: None,
            mode: OpenMode::Service,
            next_migration: None,
            schema: None,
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

impl PostgresOptions {
    /// Sets the database's [display name](crate::resource::ResourceManager::name). Defaults to its name on the server.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the schema for the `synod_*` tables, which is created if it does not exist. Defaults to `synod`. Services
    /// that share a database but not their outbox or role each need their own.
    #[must_use]
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.schema = Some(schema.into());
        self
    }

    /// Sets a role that several logins share, so that a service can move from one login to another. It creates the
    /// `synod_*` tables, and prepares and finishes branches. The application's statements keep their login's role, but the
    /// writes of a branch's deferred triggers are checked statement by statement.
    ///
    /// Each login must inherit the role, and must not be a superuser. To terminate the logins' overdue transactions, the role
    /// needs `pg_read_all_stats` and `pg_signal_backend`.
    #[must_use]
    pub fn role(mut self, role: impl Into<String>) -> Self {
        self.role = Some(role.into());
        self
    }

    /// Sets the maximum number of branches that run concurrently in this process, each on its own connection.
    /// A branch keeps its connection until it is prepared, and further branches wait. Defaults to 32.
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

    /// Turns the rejections of `fsync = off` and of other risks into warnings. Only for `synod dev`.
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
    /// With a callback, session settings are no longer reset after each transaction, so use `SET LOCAL`. An inbox
    /// then shares no transaction. Between two calls of a shared branch the callback runs again, inside the branch, to
    /// restore its settings; for that it should only run `SET`.
    /// The callback must not change the role, because every branch ends by restoring the login role.
    /// ```
    /// use synod::stores::postgres::PostgresOptions;
    ///
    /// let options = PostgresOptions::default().after_connect(|connection| {
    ///     Box::pin(async move { sqlx::query("SET search_path = shop").execute(connection).await.map(drop) })
    /// });
    /// ```
    #[must_use]
    pub fn after_connect(
        mut self,
        callback: impl Fn(&mut PgConnection) -> BoxFuture<'_, Result<(), sqlx::Error>> + Send + Sync + 'static,
    ) -> Self {
        let callback = Arc::new(callback);
        self.after_connect = sql::AfterConnect::new(move |connection: &mut PgConnection| {
            let callback = callback.clone();
            Box::pin(async move {
                let role = || "SELECT current_user::text".to_owned();
                let before = connection.run_script(role()).await?;
                callback(connection).await?;
                if connection.run_script(role()).await?.rows != before.rows {
                    let text =
                        "`after_connect` changed the role; use `SET LOCAL ROLE` in each branch instead";
                    return Err(sqlx::Error::Configuration(text.into()));
                }
                Ok(())
            })
        });
        self
    }

    /// Sets the maximum wait for a single lock. Defaults to 5 s.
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

    pub(super) fn migrations(&self) -> Migrations {
        Migrations::new(&MIGRATIONS, self.next_migration)
    }

    /// Opens the database at `url` (`postgres://user:password@host:port/database`), and creates or migrates
    /// the `synod_*` tables. The URL can have [several hosts, or be `@FILE`](crate::stores#urls-and-credentials).
    ///
    /// # Errors
    /// - [`ResourceError::Unavailable`] if the server is unavailable, or a migration stays blocked for a minute.
    /// - [`ResourceError::Invalid`] if the server or role is unsuitable, or if the tables or routines are neither
    ///   those of this build nor of a compatible release. The message says what to change.
    pub async fn open(self, url: &str) -> Result<PostgresDatabase, ResourceError> {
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
    pub async fn open_pool(self, pool: &PgPool) -> Result<PostgresDatabase, ResourceError> {
        let connector = sql::DatabaseConnector::from_pool(DRIVER, pool, &self.after_connect)?;
        self.open_with(Arc::new(connector)).await
    }

    async fn open_with(
        self,
        connector: Arc<sql::DatabaseConnector<PgConnection>>,
    ) -> Result<PostgresDatabase, ResourceError> {
        let pool = &connector.pool;
        let options = pool.connect_options();
        let connector = || connector.clone();
        let name = self.name.clone();
        let name = name.unwrap_or_else(|| {
            options
                .get_database()
                .unwrap_or(options.get_username())
                .to_owned()
        });
        let lock_timeout_ms = u64::try_from(self.lock_timeout.as_millis()).unwrap_or(u64::MAX);
        let session_sql_with = |text: &str, base_depth, role| sql::SessionSql {
            init: format!(
                "{text} {} {}; {}",
                transaction_sql::raise_durability(SettingScope::Session),
                termination::connection_id_sql(transaction_sql::RESTORE_SQL),
                role::set_sql(role)
            ),
            base_depth,
            are_running: termination::are_running,
            other_connections: termination::other_connections,
            kill: termination::kill_sql,
        };
        // Run the checks first: a statement cannot be prepared behind a pooler.
        let probing = ConnectionPool::new(
            connector(),
            session_sql_with("", 0, None),
            1,
            self.acquire_timeout,
        );
        let (tables, identity) = preflight::open(&probing, &self, options.get_username()).await?;
        let mut probe = probing.acquire().await?;
        let deadline_settings = termination::DeadlineSettings::read(&mut probe).await?;
        let startup_settings = transaction_sql::read_startup_settings(&mut probe).await?;
        drop(probe);
        let connections = ConnectionPool::new(
            connector(),
            session_sql_with(
                &format!(
                    "ROLLBACK; {}",
                    transaction_sql::set_up_session(&deadline_settings)
                ),
                transaction::BASE_DEPTH,
                self.role.as_deref(),
            ),
            self.max_connections as usize,
            self.acquire_timeout,
        );
        let messaging_count = self.agent_limits.map_or(sql::MESSAGING_CONNECTIONS, |limits| {
            connections.remove_step_quota();
            limits.messaging
        });
        let messaging_connections = ConnectionPool::new(
            connector(),
            session_sql_with(message_sql::SESSION_SETTINGS, 0, self.role.as_deref()),
            messaging_count,
            self.acquire_timeout,
        );
        let standbys = Arc::new(Standbys::default());
        let recheck = preflight::recheck(&self, &tables, standbys.clone());
        let risks = self.data_loss.risk_monitor(&name);
        Ok(PostgresDatabase {
            inner: Arc::new(PostgresInner {
                connector: connector(),
                name,
                transaction_sql: TransactionSql {
                    tables: tables.clone(),
                    role: self.role.clone(),
                    deadline_settings,
                    startup_settings,
                    lock_timeout_ms,
                    has_custom_settings: self.after_connect.is_set(),
                },
                lock_poller: sql::LockPoller::default(),
                sql_store: SqlStore::new(
                    connections,
                    messaging_connections,
                    tables,
                    identity,
                    recheck,
                    Some(standbys.clone()),
                    risks,
                )
                .share_tasks(self.mode),
                standbys,
                risk_watch: OnceCell::new(),
                foreign: sql::ForeignBranches::default(),
                branches: Mutex::default(),
                options: self,
            }),
            isolation: Isolation::default(),
            quota: sql::Quota::default(),
            is_read_only: false,
        })
    }
}
