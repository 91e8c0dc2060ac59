//! The methods that the public types of all SQL databases have in common. Most of them forward to an
//! [`SqlStore`](super::database::SqlStore).
//!
//! They come from a macro, because each database has public types of its own. A generic type would replace those in the
//! documentation and in the compiler's errors, and a blanket implementation would need a second trait as large as the first.

/// Expands to the common part of the named `impl` block. Names are resolved where it is used, so that file imports them.
///
/// It reaches what differs through names that both databases define: `end_branch`, `inner.commit`, `inner.abort`,
/// `preflight::check_two_phase` and so on.
macro_rules! shared_methods {
    (Options, $database:ty, $pool:ty) => {
        /// Sets the database's [display name](crate::resource::ResourceManager::name). Defaults to its name on the server.
        #[must_use]
        pub fn name(mut self, name: impl Into<String>) -> Self {
            self.shared.name = Some(name.into());
            self
        }

        /// Sets the maximum number of branches that run concurrently in this process, each on its own connection.
        /// A branch keeps its connection until it is prepared, and further branches wait. Defaults to 32.
        #[must_use]
        pub fn max_connections(mut self, count: u32) -> Self {
            self.shared.max_connections = count.max(1);
            self
        }

        #[cfg(feature = "agent")]
        pub(crate) fn check_url(url: &str) -> Result<(), ResourceError> {
            DRIVER.check_url(url)
        }

        #[cfg(feature = "agent")]
        pub(crate) fn for_agent(mut self, limits: sql::AgentLimits) -> Self {
            self.shared.agent_limits = Some(limits);
            self.max_connections(limits.working)
        }

        /// Turns the rejections of risks and of settings such as `fsync = off` into warnings. Only for `synod dev`.
        #[cfg(feature = "agent")]
        #[doc(hidden)]
        #[must_use]
        pub fn allow_data_loss(mut self, is_allowed: bool) -> Self {
            self.shared.data_loss = sql::DataLossPolicy::for_opening(is_allowed);
            self
        }

        /// Sets how long a branch waits for a free connection before it fails with a retryable error. Defaults to
        /// 5 s. See [Connection limits](crate::stores#connection-limits).
        #[must_use]
        pub fn acquire_timeout(mut self, timeout: Duration) -> Self {
            self.shared.acquire_timeout = timeout;
            self
        }

        /// Lets Synod's own tests act as a later release, which has one more migration.
        #[cfg(feature = "simulation")]
        #[doc(hidden)]
        #[must_use]
        pub fn next_migration(mut self, source: &'static str) -> Self {
            self.shared.next_migration = Some(source);
            self
        }

        pub(super) fn migrations(&self) -> Migrations {
            Migrations::new(&MIGRATIONS, self.shared.next_migration)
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
        pub async fn open_pool(self, pool: &$pool) -> Result<$database, ResourceError> {
            let connector = sql::DatabaseConnector::from_pool(DRIVER, pool, &self.after_connect)?;
            self.open_with(Arc::new(connector)).await
        }

        /// Opens a database that a service has opened before, in order to inspect or administer it. Unlike
        /// [`open`](Self::open), it creates, migrates and writes nothing. On MySQL and MariaDB, do not run new branches on
        /// the result: the application's tables are not checked, because that check would wait for a blocked `ALTER TABLE`.
        ///
        /// # Errors
        /// Same as [`open`](Self::open). Also returns [`ResourceError::Invalid`] if no service has opened the
        /// database, or its `synod_*` tables need a migration.
        pub async fn open_existing(mut self, url: &str) -> Result<$database, ResourceError> {
            self.shared.mode = OpenMode::Administration;
            self.open(url).await
        }

        /// Like [`open_existing`](Self::open_existing), but accepts tables of any version or checksum. Use the result only to
        /// list and finish prepared branches.
        ///
        /// # Errors
        /// Fails if the server or role is unavailable or unsuitable, or if no service has opened the database.
        pub async fn open_for_recovery(mut self, url: &str) -> Result<$database, ResourceError> {
            self.shared.mode = OpenMode::Recovery;
            self.open(url).await
        }
    };

    (Database) => {
        /// Binds the database to a different coordinator. No other process may be connected to it.
        ///
        /// # Errors
        /// - [`ResourceError::ForeignClusterId`] if the database is not bound to [`Rebind::from`].
        /// - [`ResourceError::Invalid`] if `outcomes` does not list exactly the in-doubt branches, or another
        ///   process is connected.
        ///
        /// In these cases nothing was modified. After any other error, some branches may already be resolved;
        /// [`in_doubt`](ResourceManager::in_doubt) lists the remaining ones.
        pub async fn rebind(&self, rebind: Rebind) -> Result<(), ResourceError> {
            sql::rebind(self, &*self.inner.sql_store, &rebind).await
        }

        /// Gives a copy its own identity, or declares the database to be the original. Open it again afterwards.
        ///
        /// # Errors
        /// Returns [`ResourceError::Invalid`] and modifies nothing if a copy is neither recognized nor forced, or if another
        /// process is connected to it.
        pub async fn identify(self, identify: Identify) -> Result<(), ResourceError> {
            self.inner.sql_store.identify(&self, &identify).await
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
    };

    (ResourceManager) => {
        async fn begin_read_only(&self, context: &BranchContext) -> Result<Self::Transaction, ResourceError> {
            let read_only = Self {
                is_read_only: true,
                ..self.clone()
            };
            read_only.begin(context).await
        }

        async fn end_read_only(
            &self,
            context: &BranchContext,
            tx: Self::Transaction,
        ) -> Result<(), ResourceError> {
            sql::before_deadline(context, tx.end_read_only()).await
        }

        async fn prepare(
            &self,
            context: &BranchContext,
            tx: Self::Transaction,
        ) -> Result<PrepareResult, ResourceError> {
            if !Arc::ptr_eq(&tx.store, &self.inner) || tx.context() != Some(context) {
                let text = "the local transaction does not belong to this branch";
                return Err(ResourceError::Invalid(text.into()));
            }
            let preparing = spawn_on_drop(self.clone().end_branch(context.clone(), tx));
            // No server timeout interrupts a prepare that waits for a standby or a backup's lock. If the branch is prepared after
            // the deadline, `in_doubt` lists it and it is aborted.
            sql::before_deadline(context, preparing).await
        }

        async fn commit(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
            let (inner, branch) = (self.inner.clone(), *branch);
            spawn_on_drop(async move { inner.commit(branch).await }).await
        }

        async fn abort(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
            let (inner, branch) = (self.inner.clone(), *branch);
            spawn_on_drop(async move { inner.abort(branch).await }).await
        }

        async fn identity(&self, bind: Option<ClusterId>) -> Result<ResourceIdentity, ResourceError> {
            let check_two_phase = preflight::check_two_phase(&self.inner);
            self.inner.sql_store.bind(bind, check_two_phase).await
        }

        async fn location(&self) -> Result<String, ResourceError> {
            self.inner.sql_store.location().await
        }

        fn wait_monitor(&self) -> Option<WaitMonitor> {
            Some(WaitMonitor(self.inner.clone()))
        }

        fn set_coordinator_link(&self, link: CoordinatorLink) {
            self.inner.sql_store.recorder().set_link(link);
        }

        fn risk_monitor(&self) -> RiskMonitor {
            self.inner.sql_store.risks.clone()
        }

        fn gate(&self) -> Gate {
            self.inner.sql_store.gate().clone()
        }

        fn ledger(&self) -> Option<Ledger> {
            Some(Ledger(self.inner.sql_store.clone()))
        }

        fn task_lease(&self, task: &str, ttl: Duration) -> TaskLease {
            self.inner.sql_store.task_lease(task, ttl)
        }

        fn enforce_deadlines(&self) {
            let (store, owner) = (&self.inner.sql_store, Arc::downgrade(&self.inner));
            store.enforce_deadlines(owner, termination::terminate_overdue);
        }

        fn name(&self) -> String {
            self.inner.sql_store.name.clone()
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
    };

    (InboxStore) => {
        fn connection_count(&self) -> usize {
            self.inner.sql_store.connections.max_connections
        }

        fn base(&self) -> &Self {
            self
        }

        async fn transaction_of(
            &self,
            inbox: &str,
            delivery: &Delivery,
        ) -> Result<Option<Gtid>, ResourceError> {
            sql::transaction_of(&*self.inner.sql_store, inbox, delivery).await
        }

        async fn prune(&self, inbox: &str, retention: Retention) -> Result<u64, ResourceError> {
            sql::prune(&*self.inner.sql_store, inbox, retention).await
        }
    };

    (StepStore) => {
        fn for_steps(mut self) -> Self {
            self.quota = sql::Quota::Steps;
            self.isolation(Isolation::ReadCommitted)
        }

        async fn insert_intent(
            &self,
            topic: &str,
            intent: Intent,
            cancel: Bytes,
        ) -> Result<(), ResourceError> {
            sql::insert_intent(&*self.inner.sql_store, topic, intent, &cancel).await
        }

        async fn list_intents(&self, topic: &str, gtid: Option<Gtid>) -> Result<Vec<Intent>, ResourceError> {
            sql::list_intents(&*self.inner.sql_store, topic, gtid).await
        }

        async fn take_intent(
            &self,
            tx: &mut Connection<Self>,
            id: StepId,
        ) -> Result<Option<Bytes>, ResourceError> {
            sql::take_intent(&self.inner.sql_store.tables, tx, id).await
        }
    };

    (ScriptStore) => {
        #[cfg(feature = "agent")]
        fn health_check(&self) -> Box<dyn $crate::stores::sql::scripts::HealthCheck> {
            self.inner.sql_store.health_check()
        }

        fn branch_scripts(
            &self,
            enlistment: Enlistment,
            context: &BranchContext,
        ) -> Result<Scripts, ResourceError> {
            self.inner.sql_store.admit(context)?;
            let name = self.branch_name(enlistment, context);
            let sql = &self.inner.transaction_sql;
            Ok(sql.branch_scripts(enlistment, context.branch, &name))
        }

        fn handler_scripts(&self, enlistment: Enlistment, record: Record<'_>) -> Scripts {
            let sql = &self.inner.transaction_sql;
            sql.handler_scripts(enlistment, record)
        }

        fn isolation_level(&self) -> Isolation {
            self.isolation
        }

        fn acquire_timeout(&self) -> Duration {
            self.inner.sql_store.connections.acquire_timeout
        }
    };

    // This one expands to whole `impl` blocks.
    (Transaction, $transaction:ident, $connection:ty) => {
        impl $transaction {
            /// Returns the connection for the library's own statements, which are probed.
            pub(super) fn pooled(&mut self) -> &mut PooledConnection<$connection> {
                self.connection.get_mut()
            }

            /// Returns the connection. The caller is responsible for ending the transaction.
            pub(super) fn into_connection(mut self) -> PooledConnection<$connection> {
                let connection = self.connection.take();
                connection.expect("the connection is present until taken")
            }
        }

        impl std::ops::Deref for $transaction {
            type Target = $connection;

            fn deref(&self) -> &$connection {
                self.connection.get()
            }
        }

        impl std::ops::DerefMut for $transaction {
            fn deref_mut(&mut self) -> &mut $connection {
                self.connection.get_mut()
            }
        }

        impl std::fmt::Debug for $transaction {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($transaction))
                    .field("context", &self.context())
                    .finish_non_exhaustive()
            }
        }
    };
}
pub(in crate::stores) use shared_methods;
