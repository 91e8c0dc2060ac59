//! Access to Synod's system tables outside the user's transactions.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;

use sqlx::Connection;
use synod_proto::ids::{ClusterId, ResourceId};
use tokio::time::Instant;

use super::connection::{QueryResult, SqlConnection, SqlxConnection};
use super::dialect::Dialect;
use super::leases::SqlLeases;
use super::options::{ConnectionPools, SqlOptions};
use super::pool::connector::DatabaseConnector;
use super::pool::server_check::{CheckSettings, ServerCheck};
use super::pool::timeouts::with_timeout;
use super::pool::{ConnectionPool, PooledConnection};
use super::replication::Replication;
use super::statement::Statement;
use super::tables::{OpenMode, SystemTables};
use super::time::now;
use crate::outbox::store::{DeliveryRecorder, Hints, PollerSlot};
use crate::resource::{BranchContext, Gate, ResourceError, ResourceIdentity};
use crate::risk::{AcceptanceTable, RiskMonitor};
use crate::stores::check_cluster_id;
use crate::task_lease::{TaskLease, TaskLeases};

/// Access to the `synod_*` tables of one database. Each call uses a connection from the resource manager's
/// pool.
#[tonic::async_trait]
pub(in crate::stores) trait SystemDatabase: AcceptanceTable {
    fn dialect(&self) -> &'static Dialect;

    fn poller(&self) -> &PollerSlot;

    fn hints(&self) -> &Arc<Hints>;

    fn leases(&self) -> &SqlLeases;

    /// See [`ResourceManager::task_lease`](crate::resource::ResourceManager::task_lease).
    fn task_lease(&self, task: &str, ttl: Duration) -> TaskLease;

    fn recorder(&self) -> &Arc<DeliveryRecorder>;

    fn gate(&self) -> &Gate;

    fn resource(&self) -> ResourceId;

    /// Fails if the database is known to be a copy.
    async fn check_location(&self) -> Result<(), ResourceError>;

    async fn count_other_connections(&self) -> Result<usize, ResourceError>;

    /// Runs statements without placeholders, in one local transaction and one round trip.
    async fn change(&self, statements: &[String]) -> Result<QueryResult, ResourceError>;

    /// Runs statements on the outbox's and inbox's tables, in order, and returns the result of the last one. Each
    /// commits separately. They have their own connections, which no branch or handler can occupy or reconfigure.
    async fn run_messaging(&self, statements: Vec<Statement>) -> Result<QueryResult, ResourceError>;

    /// Like [`run_messaging`](Self::run_messaging), but succeeds only if what the statement has written or read will survive a
    /// failover (T25). Use it if another system acts on the result.
    async fn run_confirmed(&self, statement: Statement) -> Result<QueryResult, ResourceError>;
}

/// State shared by the resource managers of all SQL databases.
pub(in crate::stores) struct SqlStore<C: Connection> {
    pub(in crate::stores) name: String,
    pub(in crate::stores) options: SqlOptions,
    pub(in crate::stores) connections: Arc<ConnectionPool<C>>,
    pub(in crate::stores) tables: SystemTables,
    pub(super) messaging_connections: Arc<ConnectionPool<C>>,
    pub(super) server_check: Arc<ServerCheck<C>>,
    /// `None` if the server cannot tell what its replicas have.
    pub(super) replication: Option<Arc<dyn Replication>>,
    identity: Mutex<ResourceIdentity>,
    /// The runtime that opened the database. An inbox may be built outside it.
    pub(super) runtime: tokio::runtime::Handle,
    pub(super) deadline_task: Once,
    poller: PollerSlot,
    hints: Arc<Hints>,
    leases: Arc<SqlLeases>,
    /// `None` in a tool, which must not leave its work to a service, and may have opened tables without leases.
    task_leases: Option<Arc<TaskLeases>>,
    recorder: Arc<DeliveryRecorder>,
    gate: Gate,
    pub(in crate::stores) risks: RiskMonitor,
}

impl<C: SqlxConnection> SqlStore<C> {
    /// `default_name` is the database's name on the server.
    pub(in crate::stores) fn new(
        options: SqlOptions,
        default_name: &str,
        pools: ConnectionPools<C>,
        tables: SystemTables,
        identity: ResourceIdentity,
        check_settings: CheckSettings<C>,
        replication: Option<Arc<dyn Replication>>,
    ) -> Arc<Self> {
        let server_check = Arc::new(ServerCheck {
            settings: check_settings,
            tables: tables.clone(),
            identity: Mutex::new(identity.clone()),
            is_attached: AtomicBool::new(false),
            last_server: AtomicU64::new(0),
        });
        for pool in [&pools.main, &pools.messaging] {
            pool.server_check.get_or_init(|| server_check.clone());
            pool.expire_idle_checks();
            tokio::spawn(ConnectionPool::maintain(Arc::downgrade(pool)));
        }
        let name = options.name.as_deref().unwrap_or(default_name).to_owned();
        let leases = SqlLeases::new(pools.main.clone(), tables.clone());
        Arc::new(Self {
            task_leases: (options.mode == OpenMode::Service).then(|| TaskLeases::new(leases.clone())),
            leases,
            risks: options.data_loss.risk_monitor(&name),
            name,
            options,
            connections: pools.main,
            tables,
            messaging_connections: pools.messaging,
            server_check,
            replication,
            identity: Mutex::new(identity),
            runtime: tokio::runtime::Handle::current(),
            deadline_task: Once::new(),
            poller: PollerSlot::default(),
            hints: Arc::default(),
            recorder: Arc::default(),
            gate: Gate::default(),
        })
    }

    pub(in crate::stores) fn connector(&self) -> &DatabaseConnector<C> {
        &self.connections.connector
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

    /// See [`ResourceManager::identity`](crate::resource::ResourceManager::identity). `check_two_phase` must
    /// succeed before the database is first attached, even if it is already bound.
    pub(in crate::stores) async fn bind(
        &self,
        bind: Option<ClusterId>,
        check_two_phase: impl Future<Output = Result<(), ResourceError>>,
    ) -> Result<ResourceIdentity, ResourceError> {
        let is_attached = &self.server_check.is_attached;
        if bind.is_some() && !is_attached.load(Ordering::Relaxed) {
            check_two_phase.await?;
            is_attached.store(true, Ordering::Relaxed);
        }
        let known = self.identity();
        let Some(cluster_id) = bind.filter(|cluster_id| known.cluster_id != Some(*cluster_id)) else {
            return Ok(known);
        };
        // After a rebind, the database already has the new cluster id.
        self.server_check.expect(ResourceIdentity {
            cluster_id: None,
            ..known.clone()
        });
        let connection = self.acquire().await;
        self.server_check.expect(known);
        let mut connection = connection?;
        let bound = self.tables.bind(&mut connection, cluster_id).await?;
        connection.recycle();
        self.server_check.expect(bound.clone());
        *self.known_identity() = bound.clone();
        check_cluster_id(bound.cluster_id, cluster_id)?;
        Ok(bound)
    }

    /// Runs a query that looks for the row of an earlier commit. A row counts only once it will survive a failover (T25).
    #[cfg(any(feature = "postgres", feature = "driver"))]
    pub(in crate::stores) async fn find_commit(
        &self,
        select: &str,
        is_found: fn(&QueryResult) -> bool,
    ) -> Result<QueryResult, ResourceError> {
        let mut connection = self.acquire().await?;
        let result = with_timeout(connection.run_script(self.in_transaction(select))).await;
        if let Some(replication) = &self.replication
            && result.as_ref().is_ok_and(is_found)
        {
            replication.confirm(&mut connection).await?;
        }
        Ok(connection.finish(result)?)
    }

    fn in_transaction(&self, statements: &str) -> String {
        format!(
            "{};\n{};\nCOMMIT",
            self.dialect().begin,
            self.tables.sql(statements)
        )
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

    /// Admits a branch, and runs `begin` with the milliseconds that are left until its deadline.
    pub(in crate::stores) async fn begin_branch<T, Fut: Future<Output = Result<T, ResourceError>>>(
        &self,
        context: &BranchContext,
        begin: impl FnOnce(u64) -> Fut,
    ) -> Result<T, ResourceError> {
        let left_ms = self.admit(context)?;
        let begun = tokio::time::timeout(Duration::from_millis(left_ms), begin(left_ms)).await;
        begun.unwrap_or_else(|_| {
            self.connections.close_idle();
            Err(ResourceError::DeadlineExceeded)
        })
    }
}

#[tonic::async_trait]
impl<C: SqlxConnection> SystemDatabase for SqlStore<C> {
    fn dialect(&self) -> &'static Dialect {
        self.tables.dialect()
    }

    fn poller(&self) -> &PollerSlot {
        &self.poller
    }

    fn hints(&self) -> &Arc<Hints> {
        &self.hints
    }

    fn leases(&self) -> &SqlLeases {
        &self.leases
    }

    fn task_lease(&self, task: &str, ttl: Duration) -> TaskLease {
        let leases = self.task_leases.as_ref();
        leases.map_or_else(TaskLease::default, |leases| leases.lease(task, ttl))
    }

    fn recorder(&self) -> &Arc<DeliveryRecorder> {
        &self.recorder
    }

    fn gate(&self) -> &Gate {
        &self.gate
    }

    fn resource(&self) -> ResourceId {
        self.known_identity().resource
    }

    async fn check_location(&self) -> Result<(), ResourceError> {
        self.location().await.map(drop)
    }

    async fn count_other_connections(&self) -> Result<usize, ResourceError> {
        let mut connection = self.acquire().await?;
        let others = with_timeout(connection.query(self.connections.session_sql.other_connections)).await;
        Ok(connection.finish(others)?.len())
    }

    async fn change(&self, statements: &[String]) -> Result<QueryResult, ResourceError> {
        let text = self.in_transaction(&statements.join(";\n"));
        let mut connection = self.acquire().await?;
        // After an error the connection is closed, and the server rolls back.
        let result = with_timeout(connection.run_script(text)).await;
        Ok(connection.finish(result)?)
    }

    async fn run_messaging(&self, statements: Vec<Statement>) -> Result<QueryResult, ResourceError> {
        let mut connection = self.messaging_connections.acquire().await?;
        // After an error the connection is closed, and the server rolls back.
        let result = with_timeout(self.tables.run_each(&mut connection, statements)).await;
        Ok(connection.finish(result)?)
    }

    async fn run_confirmed(&self, statement: Statement) -> Result<QueryResult, ResourceError> {
        let mut connection = self.messaging_connections.acquire().await?;
        let began_at = Instant::now();
        let result = with_timeout(self.tables.run_each(&mut connection, vec![statement])).await;
        let has_rows = |result: &QueryResult| result.rows_affected > 0 || !result.rows.is_empty();
        if let Some(replication) = &self.replication
            && result.as_ref().is_ok_and(has_rows)
        {
            replication
                .confirm_after(&mut connection, began_at.elapsed())
                .await?;
        }
        Ok(connection.finish(result)?)
    }
}
