//! Opening a database.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use sqlx::{MySqlConnection, MySqlPool};
use tokio::sync::OnceCell;

use super::blockers::BlockerCache;
use super::dialect::DIALECT;
use super::driver::DRIVER;
use super::lock_waits::KnownOwners;
use super::schema::MIGRATIONS;
use super::server::{self, Usage};
use super::transaction_sql::{TransactionSql, restore_sql};
use super::{Isolation, MySqlDatabase, MySqlInner, message_sql, process_list, termination, transaction};
use super::{preflight, privileges, quoted};
use crate::resource::ResourceError;
use crate::stores::sql::{self, Migrations, OpenMode, SqlStore, SystemTables};

/// Overrides the server's defaults that would leave transactions open, close connections, or truncate or reject the
/// library's queries. `READ COMMITTED` has neither gap locks nor snapshot conflicts.
const OVERRIDDEN_DEFAULTS: &str = "SET SESSION autocommit = 1, completion_type = 'NO_CHAIN', \
     sql_select_limit = 18446744073709551615, max_join_size = 18446744073709551615; \
     SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED;";

/// Options for opening a [`MySqlDatabase`].
#[derive(Clone, Debug, Default)]
pub struct MySqlOptions {
    shared: sql::SqlOptions,
    after_connect: sql::AfterConnect<MySqlConnection>,
}

impl MySqlOptions {
    sql::shared_methods!(Options, MySqlDatabase, MySqlPool);

    /// Sets a role that several logins share, so that a service can move from one login to another. It must be a default
    /// role of each. To kill their overdue transactions, it needs `PROCESS` and `CONNECTION_ADMIN`, which opening checks.
    ///
    /// On MySQL, the latter also permits writes despite `read_only`, so demote a primary with `super_read_only`.
    #[must_use]
    pub fn role(mut self, role: impl Into<String>) -> Self {
        self.shared.role = Some(role.into());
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
        self.shared.lock_timeout = lock_timeout;
        self
    }

    /// Opens the database at `url` (`mysql://user:password@host:port/database`), and creates or migrates the
    /// `synod_*` tables. The URL can have [several hosts, or be `@FILE`](crate::stores#urls-and-credentials).
    ///
    /// # Errors
    /// - [`ResourceError::Unavailable`] if the server is unavailable, or a migration stays blocked for a minute.
    /// - [`ResourceError::Invalid`] if the server or role is unsuitable, or if the tables or routines are neither
    ///   those of this build nor of a compatible release. The message says what to change.
    pub async fn open(self, url: &str) -> Result<MySqlDatabase, ResourceError> {
        let is_pool_used = self.shared.agent_limits.is_none();
        let connector = sql::DatabaseConnector::from_url(DRIVER, url, &self.after_connect, is_pool_used)?;
        self.open_with(connector).await
    }

    async fn open_with(
        self,
        connector: Arc<sql::DatabaseConnector<MySqlConnection>>,
    ) -> Result<MySqlDatabase, ResourceError> {
        let options = connector.pool.connect_options();
        let Some(schema) = options.get_database() else {
            return Err(ResourceError::Invalid(
                "the URL names no database; expected `mysql://user@host/database`".into(),
            ));
        };
        let pools = self.shared.pools(
            &connector,
            session_sql("", transaction::BRANCH_DEPTH),
            session_sql(&message_sql::session_settings(), 0),
        );
        let tables = SystemTables::new(&DIALECT, schema, &quoted(schema));
        let (report, identity) =
            preflight::open(&pools.main, &self.shared, &tables, &self.migrations()).await?;
        let flavor = report.flavor;
        let usage = match self.shared.mode {
            OpenMode::Service => Usage::Branches,
            OpenMode::Administration | OpenMode::Recovery => Usage::Recovery,
        };
        let recheck = server::recheck(flavor, usage, self.shared.data_loss);
        Ok(MySqlDatabase {
            inner: Arc::new(MySqlInner {
                foreign: sql::ForeignBranches::default(),
                transaction_sql: TransactionSql {
                    flavor,
                    has_foreign_key_setting: report.has_foreign_key_setting,
                    tables: tables.clone(),
                    is_role_shared: self.shared.role.is_some(),
                    lock_timeout: self.shared.lock_timeout.as_secs().max(1),
                },
                sql_store: SqlStore::new(self.shared, schema, pools, tables, identity, recheck, None),
                branches: sql::BranchPhases::default(),
                prepared: Mutex::default(),
                lock_poller: sql::LockPoller::default(),
                lock_owners: KnownOwners::default(),
                blockers: BlockerCache::default(),
                risk_watch: OnceCell::new(),
                #[cfg(feature = "driver")]
                handler_risk_watch: OnceCell::new(),
                flavor,
                usage,
            }),
            isolation: Isolation::default(),
            quota: sql::Quota::default(),
            is_read_only: false,
        })
    }

    /// Returns the script with which an administrator creates all of Synod's objects, for the `mysql` or `mariadb` client. It
    /// grants their use to the shared [role](Self::role), or without one to `login` on any host.
    #[must_use]
    pub fn ddl(&self, login: Option<&str>) -> String {
        privileges::setup_script(&self.migrations(), self.shared.role.as_deref(), login)
    }
}

fn session_sql(settings: &str, base_depth: usize) -> sql::SessionSql<MySqlConnection> {
    let identify = termination::connection_id_sql(&restore_sql());
    sql::SessionSql {
        init: format!("{OVERRIDDEN_DEFAULTS} ROLLBACK; {settings} {identify}"),
        base_depth,
        are_running: process_list::are_running,
        other_connections: process_list::other_connections,
        kill: termination::kill_sql,
    }
}
