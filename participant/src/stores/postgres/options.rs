//! The options of a PostgreSQL database, and opening it with them.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use sqlx::{PgConnection, PgPool};
use tokio::sync::OnceCell;

use super::driver::DRIVER;
use super::schema::MIGRATIONS;
use super::setup_script::setup_script;
use super::standbys::Standbys;
use super::transaction_sql::{self, SettingScope, TransactionSql};
use super::{
    Isolation, PostgresDatabase, PostgresInner, message_sql, preflight, role, termination, transaction,
};
use crate::resource::ResourceError;
use crate::stores::sql::{self, ConnectionPool, Migrations, OpenMode, SqlConnection as _, SqlStore};

/// Options for opening a [`PostgresDatabase`].
#[derive(Clone, Debug, Default)]
pub struct PostgresOptions {
    pub(super) shared: sql::SqlOptions,
    pub(super) schema: Option<String>,
    after_connect: sql::AfterConnect<PgConnection>,
}

impl PostgresOptions {
    sql::shared_methods!(Options, PostgresDatabase, PgPool);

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
        self.shared.role = Some(role.into());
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
        self.shared.lock_timeout = lock_timeout;
        self
    }

    /// Opens the database at `url` (`postgres://user:password@host:port/database`), and creates or migrates
    /// the `synod_*` tables. The URL can have [several hosts, or be `@FILE`](crate::stores#urls-and-credentials).
    ///
    /// # Errors
    /// - [`ResourceError::Unavailable`] if the server is unavailable, or a migration stays blocked for a minute.
    /// - [`ResourceError::Invalid`] if the server or role is unsuitable, or if the tables or routines are neither
    ///   those of this build nor of a compatible release. The message says what to change.
    pub async fn open(self, url: &str) -> Result<PostgresDatabase, ResourceError> {
        let is_pool_used = self.shared.agent_limits.is_none();
        let connector = sql::DatabaseConnector::from_url(DRIVER, url, &self.after_connect, is_pool_used)?;
        self.open_with(connector).await
    }

    async fn open_with(
        self,
        connector: Arc<sql::DatabaseConnector<PgConnection>>,
    ) -> Result<PostgresDatabase, ResourceError> {
        let options = connector.pool.connect_options();
        let role = self.shared.role.as_deref();
        // Run the checks first: a statement cannot be prepared behind a pooler.
        let probing = ConnectionPool::new(
            connector.clone(),
            session_sql("", 0, None),
            1,
            self.shared.acquire_timeout,
        );
        let (tables, identity) = preflight::open(&probing, &self, options.get_username()).await?;
        let mut probe = probing.acquire().await?;
        let deadline_settings = termination::DeadlineSettings::read(&mut probe).await?;
        let startup_settings = transaction_sql::read_startup_settings(&mut probe).await?;
        drop(probe);
        let settings = format!(
            "ROLLBACK; {}",
            transaction_sql::set_up_session(&deadline_settings)
        );
        let pools = self.shared.pools(
            &connector,
            session_sql(&settings, transaction::BASE_DEPTH, role),
            session_sql(message_sql::SESSION_SETTINGS, 0, role),
        );
        let standbys = Arc::new(Standbys::default());
        let recheck = preflight::recheck(&self.shared, &tables, standbys.clone());
        let name = options.get_database().unwrap_or(options.get_username());
        Ok(PostgresDatabase {
            inner: Arc::new(PostgresInner {
                transaction_sql: TransactionSql {
                    tables: tables.clone(),
                    role: self.shared.role.clone(),
                    deadline_settings,
                    startup_settings,
                    lock_timeout_ms: u64::try_from(self.shared.lock_timeout.as_millis()).unwrap_or(u64::MAX),
                    has_custom_settings: self.after_connect.is_set(),
                },
                lock_poller: sql::LockPoller::default(),
                sql_store: SqlStore::new(
                    self.shared,
                    name,
                    pools,
                    tables,
                    identity,
                    recheck,
                    Some(standbys.clone()),
                ),
                standbys,
                risk_watch: OnceCell::new(),
                foreign: sql::ForeignBranches::default(),
                branches: sql::BranchPhases::default(),
            }),
            isolation: Isolation::default(),
            quota: sql::Quota::default(),
            is_read_only: false,
        })
    }

    /// Returns the script with which an administrator creates the [schema](Self::schema) and all of Synod's objects. The
    /// shared [role](Self::role) owns them. Without one, `login` is granted their use. Comments at the end have
    /// the grants for another role that only publishes.
    #[must_use]
    pub fn ddl(&self, login: Option<&str>) -> String {
        setup_script(self, login)
    }
}

fn session_sql(settings: &str, base_depth: usize, role: Option<&str>) -> sql::SessionSql<PgConnection> {
    sql::SessionSql {
        init: format!(
            "{settings} {} {}; {}",
            transaction_sql::raise_durability(SettingScope::Session),
            termination::connection_id_sql(transaction_sql::RESTORE_SQL),
            role::set_sql(role)
        ),
        base_depth,
        are_running: termination::are_running,
        other_connections: termination::other_connections,
        kill: termination::kill_sql,
    }
}
