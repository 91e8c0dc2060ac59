//! Access to Synod's system tables outside the user's transactions.

use std::fmt::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;

use sqlx::Connection;
use synod_proto::ids::ClusterId;

use super::server_check::ServerCheck;
use super::{
    CheckSettings, ConnectionPool, MessagingState, PooledConnection, QueryResult, SqlConnection, SqlValue,
    SystemTables, now, with_timeout,
};
use crate::resource::{BranchContext, ResourceError, ResourceIdentity};
use crate::stores::check_cluster_id;

/// Interval between health checks of a connection that holds an advisory lock.
const LOCK_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The SQL fragments that differ between databases.
#[derive(Debug)]
pub(in crate::stores) struct Dialect {
    /// Begins a `READ COMMITTED` transaction.
    pub(in crate::stores) begin: &'static str,
    /// Expression for the server's time in milliseconds since the Unix epoch.
    pub(in crate::stores) now: &'static str,
    /// Prefix and suffix of a hex-encoded byte string literal.
    pub(in crate::stores) bytes: (&'static str, &'static str),
    /// Prefix and suffix of a hex-encoded UTF-8 text literal.
    pub(in crate::stores) text: (&'static str, &'static str),
    /// Tries to acquire the named advisory lock. Returns 1 on success.
    pub(in crate::stores) lock: &'static str,
    /// Kills the connection that holds the named advisory lock.
    pub(in crate::stores) kill_lock_holder: &'static str,
    /// Returns the number of other connections to the database.
    pub(in crate::stores) count_other_connections: &'static str,
    /// Whether a multi-row `DELETE` by key also blocks on the locks of neighboring rows.
    pub(in crate::stores) deletes_lock_neighbors: bool,
    /// Statement prefix that sets a short lock timeout.
    pub(in crate::stores) short_lock_timeout: &'static str,
    /// Prefix and suffix of an `INSERT` that does nothing if the row exists.
    pub(in crate::stores) insert_if_absent: (&'static str, &'static str),
}

impl Dialect {
    /// Substitutes values into a statement. This is safe from SQL injection because text and bytes are
    /// hex-encoded.
    pub(in crate::stores) fn fill(&self, statement: &str, values: &[SqlValue]) -> String {
        let mut parts = statement.split('?');
        let mut filled = parts.next().unwrap_or_default().to_owned();
        for (part, value) in parts.zip(values) {
            let (bytes, (before, behind)) = match value {
                SqlValue::Integer(number) => {
                    let _ = write!(filled, "{number}{part}");
                    continue;
                }
                SqlValue::Text(text) => (text.as_bytes(), self.text),
                SqlValue::Bytes(bytes) => (&bytes[..], self.bytes),
            };
            filled.push_str(before);
            for byte in bytes {
                // PostgreSQL does not allow NUL in text, and a handler's error message may contain one.
                let byte = if matches!((value, byte), (SqlValue::Text(_), 0)) {
                    &b'?'
                } else {
                    byte
                };
                let _ = write!(filled, "{byte:02x}");
            }
            filled.push_str(behind);
            filled.push_str(part);
        }
        filled
    }
}

/// Access to the `synod_*` tables of one database. Each call uses a connection from the resource manager's
/// pool.
#[tonic::async_trait]
pub(in crate::stores) trait SystemDatabase: Send + Sync {
    fn dialect(&self) -> &'static Dialect;

    /// Runs one statement with `?` placeholders.
    async fn run(&self, statement: &str, values: Vec<SqlValue>) -> Result<QueryResult, ResourceError>;

    /// Runs statements without placeholders, in one local transaction and one round trip.
    async fn change(&self, statements: &[String]) -> Result<QueryResult, ResourceError>;

    /// Acquires an advisory lock, which is held until the returned value is dropped. Returns `None` if
    /// another connection holds it.
    async fn lock(&self, name: &str) -> Result<Option<Box<dyn AdvisoryLock>>, ResourceError>;

    /// Kills the connection that holds the named lock, if any.
    async fn kill_holder(&self, name: &str) -> Result<(), ResourceError>;
}

/// An advisory lock that is held until its connection closes.
#[tonic::async_trait]
pub(in crate::stores) trait AdvisoryLock: Send {
    /// Completes when the connection is lost, or its server is no longer the primary.
    async fn lost(&mut self);
}

#[tonic::async_trait]
impl<C: Connection + SqlConnection + Sync + 'static> AdvisoryLock for PooledConnection<C>
where
    C::Options: Sync,
{
    async fn lost(&mut self) {
        while self.is_usable().await {
            tokio::time::sleep(LOCK_CHECK_INTERVAL).await;
        }
    }
}

/// State shared by the resource managers of all SQL databases.
pub(in crate::stores) struct SqlStore<C: Connection> {
    pub(in crate::stores) connections: Arc<ConnectionPool<C>>,
    pub(in crate::stores) tables: SystemTables,
    pub(in crate::stores) messaging: Arc<MessagingState>,
    dialect: &'static Dialect,
    identity: Mutex<ResourceIdentity>,
    /// The runtime that opened the database. An inbox may be built outside it.
    pub(super) runtime: tokio::runtime::Handle,
    pub(super) deadline_task: Once,
}

impl<C: Connection + SqlConnection + Sync + 'static> SqlStore<C>
where
    C::Options: Sync,
{
    pub(in crate::stores) fn new(
        connections: Arc<ConnectionPool<C>>,
        tables: SystemTables,
        dialect: &'static Dialect,
        identity: ResourceIdentity,
        check_settings: CheckSettings<C>,
    ) -> Arc<Self> {
        connections.server_check.get_or_init(|| ServerCheck {
            settings: check_settings,
            tables: tables.clone(),
            identity: Mutex::new(identity.clone()),
        });
        Arc::new(Self {
            connections,
            tables,
            messaging: Arc::default(),
            dialect,
            identity: Mutex::new(identity),
            runtime: tokio::runtime::Handle::current(),
            deadline_task: Once::new(),
        })
    }

    async fn acquire(&self) -> Result<PooledConnection<C>, ResourceError> {
        Ok(self.connections.acquire_reserved().await?)
    }

    fn known_identity(&self) -> MutexGuard<'_, ResourceIdentity> {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::stores) fn identity(&self) -> ResourceIdentity {
        self.known_identity().clone()
    }

    /// See [`ResourceManager::identity`](crate::resource::ResourceManager::identity).
    pub(in crate::stores) async fn bind(
        &self,
        bind: Option<ClusterId>,
    ) -> Result<ResourceIdentity, ResourceError> {
        let known = self.identity();
        let Some(cluster_id) = bind.filter(|cluster_id| known.cluster_id != Some(*cluster_id)) else {
            return Ok(known);
        };
        // After a rebind, the database already has the new cluster id.
        self.expect(ResourceIdentity {
            cluster_id: None,
            ..known.clone()
        });
        let connection = self.acquire().await;
        self.expect(known);
        let mut connection = connection?;
        let bound = self.tables.bind(&mut connection, cluster_id).await?;
        connection.recycle();
        self.expect(bound.clone());
        *self.known_identity() = bound.clone();
        check_cluster_id(bound.cluster_id, cluster_id)?;
        Ok(bound)
    }

    /// Sets the identity that the database must have when a connection is checked.
    fn expect(&self, identity: ResourceIdentity) {
        if let Some(check) = self.connections.server_check.get() {
            check.expect(identity);
        }
    }

    /// Rejects a branch with a different cluster id or an expired deadline. Returns the milliseconds left
    /// until the deadline.
    pub(in crate::stores) fn admit(&self, context: &BranchContext) -> Result<u64, ResourceError> {
        check_cluster_id(self.known_identity().cluster_id, context.cluster_id)?;
        match context.deadline.0.saturating_sub(now().0) {
            0 => Err(ResourceError::DeadlineExceeded),
            left_ms => Ok(left_ms),
        }
    }
}

#[tonic::async_trait]
impl<C: Connection + SqlConnection + Sync + 'static> SystemDatabase for SqlStore<C>
where
    C::Options: Sync,
{
    fn dialect(&self) -> &'static Dialect {
        self.dialect
    }

    async fn run(&self, statement: &str, values: Vec<SqlValue>) -> Result<QueryResult, ResourceError> {
        let mut connection = self.acquire().await?;
        let result = with_timeout(connection.run(self.tables.sql(statement), values)).await;
        Ok(connection.finish(result)?)
    }

    async fn change(&self, statements: &[String]) -> Result<QueryResult, ResourceError> {
        let text = self.tables.sql(&statements.join(";\n"));
        let mut connection = self.acquire().await?;
        let text = format!("{};\n{text};\nCOMMIT", self.dialect.begin);
        // After an error the connection is closed, and the server rolls back.
        let result = with_timeout(connection.run_script(text)).await;
        Ok(connection.finish(result)?)
    }

    async fn lock(&self, name: &str) -> Result<Option<Box<dyn AdvisoryLock>>, ResourceError> {
        let mut connection = self.acquire().await?;
        let lock = self
            .dialect
            .fill(self.dialect.lock, &[self.tables.sql(name)[..].into()]);
        let result = with_timeout(connection.run_script(lock)).await?;
        if result.value().map_or(0, SqlValue::integer) != 1 {
            connection.recycle();
            return Ok(None);
        }
        connection.pin();
        Ok(Some(Box::new(connection)))
    }

    async fn kill_holder(&self, name: &str) -> Result<(), ResourceError> {
        let name = self.tables.sql(name);
        self.run_check(
            self.dialect
                .fill(self.dialect.kill_lock_holder, &[name[..].into()]),
        )
        .await?;
        Ok(())
    }
}
