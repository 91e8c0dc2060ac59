//! MariaDB as a resource manager, through sqlx: ordinary SQL on the driver's own connection, and an XA transaction behind it.
//!
//! ```no_run
//! use synod::stores::mariadb::MariaDbResource;
//! use synod::{BoxError, Participant};
//!
//! # async fn run(participant: &Participant) -> Result<(), BoxError> {
//! let stock = participant.attach(MariaDbResource::open("mysql://shop@127.0.0.1/inventory").await?).await?;
//! let txn = participant.begin();
//! txn.branch(&stock, async |mut tx| {
//!     sqlx::query("UPDATE stock SET quantity = quantity - ? WHERE sku = ?").bind(2).bind("bolt").execute(&mut *tx).await?;
//!     Ok(())
//! })
//! .await?;
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```
//! `tx` dereferences to `sqlx::MySqlConnection`: functions that take one, `execute(&mut *tx)` and a nested `tx.begin()`, which is a savepoint,
//! work as they do elsewhere. Work outside of global transactions goes through the [pool](MariaDbResource::pool) as always.
//!
//! # With replicas, use messages
//! **MariaDB's XA transactions and its replication do not survive crashes together**: a primary or a replica that is
//! killed under load may stop replicating, or keep a branch that nobody can finish. What is promised here holds for a
//! single server. With replicas it holds only with `rpl_semi_sync_master_wait_point = AFTER_SYNC` and planned
//! switch-overs. [`open`](MariaDbOptions::open) warns where it sees replicas. With replicas, rather change the database
//! in an ordinary transaction and tell the other services by a [message](crate::outbox): that is as certain, and takes
//! effect a moment later. In the service with the orders:
//! ```no_run
//! use synod::outbox::{Consumer, Message, Outbox};
//! use synod::stores::mariadb::MariaDbResource;
//!
//! # async fn run() -> Result<(), synod::BoxError> {
//! let orders = MariaDbResource::open("mysql://shop@127.0.0.1/orders").await?;
//! let stock = Consumer::new("stock", "http://127.0.0.1:9001").topic("orders.placed");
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
//! And in the service with the stock, at port 9001:
//! ```no_run
//! use synod::inbox::Inbox;
//! use synod::stores::mariadb::MariaDbResource;
//!
//! # async fn run() -> Result<(), synod::BoxError> {
//! let stock = MariaDbResource::open("mysql://shop@127.0.0.1/inventory").await?;
//! let inbox = Inbox::builder(&stock).handle("orders.placed", async |order, mut tx| {
//!     let quantity: i64 = std::str::from_utf8(&order.body)?.parse()?;
//!     let take = sqlx::query("UPDATE stock SET quantity = quantity - ? WHERE sku = ?").bind(quantity);
//!     take.bind(order.key.to_vec()).execute(&mut *tx).await?;
//!     Ok(())
//! });
//! let server = tonic::transport::Server::builder().add_service(inbox.build()?.server());
//! server.serve("127.0.0.1:9001".parse()?).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # What the server needs
//! MariaDB 10.5 or later with InnoDB tables, `innodb_flush_log_at_trx_commit = 1`, and `sync_binlog = 1` where there is a binary log;
//! [`open`](MariaDbOptions::open) refuses a server that cannot keep what is promised, and says what to change. Tested
//! with 10.11. MySQL is refused, since it was never tested; so is Galera, which has no XA.
//!
//! The tables `synod_*` are made at the first start. The role needs the right to create tables then, and afterwards:
//! ```sql
//! GRANT SELECT, INSERT, UPDATE, DELETE ON inventory.* TO shop;
//! ```
//! All services on one server can list and finish each other's branches, so they must trust each other. With the right `READ ONLY ADMIN`,
//! outcomes are also applied while the server is read-only for a switch-over; without it they wait.
//!
//! Each process opens up to `branch_count_max` connections and two more for outcomes, one for the relay of its messages, those of the pool, and
//! one for each of the last 64 branches that wait for their outcome. `max_connections` has to be above the sum of all processes.
//!
//! # What a branch in doubt blocks
//! A prepared branch keeps the locks of the rows that it has changed until its outcome is known, also over a restart.
//! `ALTER` of the branch's tables waits, too. If the outcome takes long because the coordinator is out of reach, the
//! server keeps old versions of all rows and slows down. [`Participant::in_doubt`](crate::Participant::in_doubt) and
//! `synod txn list --in-doubt` list such branches, and so does `XA RECOVER` in the database. Never finish a branch by
//! hand before `synod txn get` has told its outcome. Copies of single tables (`FLUSH TABLES … FOR EXPORT`,
//! `mariadb-backup --export`) contain the changes of such a branch as if they were committed.
//!
//! **A row that was only read is not safe**: a lock by `SELECT … FOR UPDATE` is gone after a restart of the server, and the branch still
//! commits. A row on which a business rule rests must be written, even if only with its old value.
//!
//! # What is not supported
//! - Statements that commit by themselves (`TRUNCATE`, `CREATE`, `ALTER`) and `COMMIT` in a branch: the server refuses
//!   them there. In the handler of a message they are not refused: what was done before them stays, and the message
//!   counts as failed.
//! - **Errors that the work ignores.** A statement that fails because a lock was not free (1205) or a row exists (1062)
//!   has done nothing, and the branch commits all the rest. Return the error, or use a nested `begin`. With
//!   `innodb_rollback_on_timeout = 1` in the server's configuration a branch that ignored error 1205 is refused.
//! - `SET SESSION` and temporary tables: they stay with the connection after the branch.
//! - Two branches of one transaction on the same row: the second one waits until its lock timeout. Let them share an
//!   [open branch](crate::Transaction::open_branch).
//! - A schema of its own for the tables `synod_*`: in MariaDB that is another database.
//! - Tables of other engines than InnoDB: [`open`](MariaDbOptions::open) refuses a database that has one. Of tables
//!   that are made later, or lie in another database, only those of Aria are noticed: a branch that has written to one
//!   is refused, but that change stays. Changes to tables of MyISAM, MEMORY or CSV stay even if the transaction is
//!   rolled back.
//! - Tables whose versions are kept by transaction (`PERIOD FOR SYSTEM_TIME` over `BIGINT` columns).
//!
//! # To another coordinator, or as a copy
//! A database belongs to the coordinator that it met first. To have it go on with another one, end all processes of the
//! service, and run `synod-rebind URL --from OLD --to NEW --author WHO --reason WHY`. A copy that is to work beside its
//! original needs an id of its own before any service opens it: roll back its prepared branches (`XA RECOVER` lists
//! them, `XA ROLLBACK` ends one), and run `UPDATE synod_resource SET id = '', lineage = ''`.

mod messages;
mod phase_two;
mod preflight;
mod transaction;

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sqlx::mysql::{MySqlConnectOptions, MySqlPoolOptions};
use sqlx::{MySqlConnection, MySqlPool};
use synod_proto::ids::{BranchId, Gtid, Lineage};

use crate::resource::{
    BranchContext, BranchState, Effect, Identity, InDoubtBranch, Prepared, Remedy, ResourceError,
    ResourceManager, Watermark,
};
use crate::spawn_on_drop::to_its_end;
use crate::stores::Rebind;
use crate::stores::sql::{self, BranchName, Connections, Lent, Ours, SqlConnection as _};

pub use crate::stores::sql::Isolation;
pub use transaction::MariaDbTransaction;

/// The most prepared branches that keep their connection, which can finish them fastest. If there are more, the
/// connections of the oldest branches are closed.
const PINNED_COUNT_MAX: usize = 64;

/// How to open a database. Every option has a default that is right for most.
#[derive(Clone, Debug)]
pub struct MariaDbOptions {
    name: Option<String>,
    branch_count_max: u32,
    lock_timeout: Duration,
}

impl Default for MariaDbOptions {
    fn default() -> Self {
        Self {
            name: None,
            branch_count_max: 32,
            lock_timeout: Duration::from_secs(5),
        }
    }
}

impl MariaDbOptions {
    /// What people [call](ResourceManager::name) the database; by default its name on the server.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// How many branches of this process may work at once, each on a connection of its own; 32 by default. Others wait for their turn.
    #[must_use]
    pub fn branch_count_max(mut self, count: u32) -> Self {
        self.branch_count_max = count.max(1);
        self
    }

    /// The longest wait for one lock, in whole seconds; 5 s by default.
    #[must_use]
    pub fn lock_timeout(mut self, lock_timeout: Duration) -> Self {
        self.lock_timeout = lock_timeout;
        self
    }

    /// Opens the database at this URL, `mysql://user:password@host:port/database`, and makes or updates the tables `synod_*`.
    ///
    /// # Errors
    /// [`ResourceError::Unavailable`]; [`ResourceError::Invalid`] for a server or a role that cannot be used; the text says what to
    /// change.
    pub async fn open(self, url: &str) -> Result<MariaDbResource, ResourceError> {
        let options: MySqlConnectOptions = sql::read_url(url, ["mysql", "mariadb"])?;
        self.connect(
            options.clone(),
            MySqlPoolOptions::new().connect_lazy_with(options),
        )
        .await
    }

    /// Opens the database that a pool is for. Branches have connections of their own, made with the pool's connect options: they do not
    /// count against the pool, and its `after_connect` does not see them.
    ///
    /// # Errors
    /// As for [`open`](Self::open).
    pub async fn open_pool(self, pool: &MySqlPool) -> Result<MariaDbResource, ResourceError> {
        self.connect((*pool.connect_options()).clone(), pool.clone())
            .await
    }

    async fn connect(
        self,
        options: MySqlConnectOptions,
        pool: MySqlPool,
    ) -> Result<MariaDbResource, ResourceError> {
        let Some(schema) = options.get_database().map(str::to_owned) else {
            return Err(ResourceError::Invalid(
                "the URL names no database: `mysql://user@host/database`".into(),
            ));
        };
        let words = sql::Words {
            greet: phase_two::GREET.to_owned(),
            kill: phase_two::kill_text,
        };
        let connections = Connections::new(options, words, self.branch_count_max as usize);
        let (tables, identity) = preflight::open(&connections, &schema).await?;
        Ok(MariaDbResource {
            inner: Arc::new(Inner {
                pool,
                schema: quoted(&schema),
                name: self.name.unwrap_or(schema),
                lock_timeout: self.lock_timeout.as_secs().max(1),
                ours: Ours::new(connections, tables, &messages::DIALECT, identity),
                branches: Mutex::default(),
                pinned: Mutex::default(),
            }),
            isolation: Isolation::default(),
        })
    }
}

/// A MariaDB database as a resource manager. The [module](self) says what it needs and promises. Cheap to clone.
#[derive(Clone)]
pub struct MariaDbResource {
    inner: Arc<Inner>,
    isolation: Isolation,
}

impl std::fmt::Debug for MariaDbResource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MariaDbResource")
            .field("name", &self.inner.name)
            .finish_non_exhaustive()
    }
}

struct Inner {
    pool: MySqlPool,
    name: String,
    /// Quoted, as in statements.
    schema: String,
    /// In seconds, as the server counts.
    lock_timeout: u64,
    ours: Arc<Ours<MySqlConnection>>,
    /// The branches that this process works on, prepares or finishes.
    branches: Mutex<BTreeMap<BranchId, Stage>>,
    /// Prepared branches with their connections, the oldest first. While a connection lives, only it can finish its branch.
    pinned: Mutex<VecDeque<Pinned>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Working,
    /// It was aborted before it was prepared.
    Aborted,
    Preparing,
    /// Its outcome is being applied.
    Finishing,
}

struct Pinned {
    branch: BranchId,
    name: BranchName,
    connection: Lent<MySqlConnection>,
}

/// A schema's name as it stands in statements.
fn quoted(schema: &str) -> String {
    format!("`{}`", schema.replace('`', "``"))
}

/// The id of an XA transaction. The server tells branches apart by the two strings alone.
fn xid(name: &BranchName) -> String {
    format!("'{}','{}',1", name.global, name.branch)
}

/// The work may have turned autocommit off. Then the next query would begin a transaction that nobody ends.
const AUTOCOMMIT: &str = "SET autocommit = 1";

fn rollback_text(name: &BranchName) -> String {
    let xid = xid(name);
    format!("XA END {xid}; XA ROLLBACK {xid}; {AUTOCOMMIT}")
}

impl Inner {
    fn branches(&self) -> MutexGuard<'_, BTreeMap<BranchId, Stage>> {
        self.branches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn pinned(&self) -> MutexGuard<'_, VecDeque<Pinned>> {
        self.pinned.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn forget_working(&self, branch: &BranchId) {
        let mut branches = self.branches();
        if let Some(Stage::Working | Stage::Aborted) = branches.get(branch) {
            branches.remove(branch);
        }
    }

    fn pin(&self, pinned: Pinned) {
        let mut all = self.pinned();
        all.push_back(pinned);
        if all.len() > PINNED_COUNT_MAX {
            // Its connection is closed, and any other can finish the branch.
            all.pop_front();
        }
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: MariaDbTransaction,
    ) -> Result<Prepared, ResourceError> {
        let branch = context.branch;
        self.ours.admit(context)?;
        match self.branches().get_mut(&branch) {
            Some(stage @ Stage::Working) => *stage = Stage::Preparing,
            _ => return Err(ResourceError::Aborted { branch }),
        }
        let Some((_, name)) = tx.branch.clone() else {
            return Err(ResourceError::Aborted { branch });
        };
        let mut connection = tx.hand_over();
        // The branch writes its own row of proof. A warning means that it has changed an Aria table, which cannot roll back. The server does not
        // warn of other such engines, which are looked for when the database is opened.
        let xid = xid(&name);
        let text = format!(
            "{}; XA END {xid}; XA PREPARE {xid}; SHOW WARNINGS",
            self.ours.tables.sql(&sql::proof_text(&messages::DIALECT, branch))
        );
        let answer = sql::in_time(connection.run_text(text)).await;
        let prepared = match answer {
            Ok(answer) if answer.rows.is_empty() => {
                connection.pin();
                self.pin(Pinned {
                    branch,
                    name,
                    connection,
                });
                Ok(Prepared::Durable { proof: 0 })
            }
            Ok(answer) => {
                tokio::spawn(connection.roll_back(format!("XA ROLLBACK {xid}; {AUTOCOMMIT}")));
                let warning = answer.rows.first().and_then(|row| row.get(2));
                Err(ResourceError::Invalid(format!(
                    "the server warned about this branch, so it was rolled back: {}",
                    warning.map_or("", sql::Value::text)
                )))
            }
            Err(error) => {
                match &error {
                    // It is not known which statement failed, so the connection is closed.
                    sqlx::Error::Database(_) => drop(connection),
                    error => connection.note_broken(error),
                }
                Err(error.into())
            }
        };
        self.branches().remove(&branch);
        prepared
    }
}

impl MariaDbResource {
    /// Opens the database at this URL with default [options](MariaDbOptions).
    ///
    /// # Errors
    /// As for [`MariaDbOptions::open`].
    pub async fn open(url: &str) -> Result<Self, ResourceError> {
        MariaDbOptions::default().open(url).await
    }

    /// For work outside of global transactions: the pool that the database was opened with, or one that was made for it.
    #[must_use]
    pub fn pool(&self) -> &MySqlPool {
        &self.inner.pool
    }

    /// Binds the database to another coordinator than the one that it met first. Nobody else may be connected to it.
    ///
    /// # Errors
    /// [`ResourceError::ForeignLineage`]: the database belongs to another coordinator than [`Rebind::from`].
    /// [`ResourceError::Invalid`]: `settled` does not name exactly the branches in doubt, or another process is
    /// connected. Nothing was changed. After any other error some branches may be settled:
    /// [`in_doubt`](ResourceManager::in_doubt) lists those that are left.
    pub async fn rebind(&self, rebind: Rebind) -> Result<(), ResourceError> {
        sql::rebind(self, &*self.inner.ours, &rebind).await
    }

    /// The same database, with branches of this isolation level; `READ COMMITTED` by default. For single branches:
    /// `stock.with(|database| database.isolation(Isolation::Serializable)).branch(…)`.
    #[must_use]
    pub fn isolation(mut self, isolation: Isolation) -> Self {
        self.isolation = isolation;
        self
    }

    /// Resets the connection's settings that Synod relies on and that earlier work may have changed.
    fn settings(&self, left_ms: u64) -> String {
        let lock_timeout = self.inner.lock_timeout.min(left_ms.div_ceil(1000));
        format!(
            "USE {}; DO RELEASE_ALL_LOCKS(); SET SESSION innodb_lock_wait_timeout = {lock_timeout}, lock_wait_timeout = {lock_timeout}, \
             foreign_key_checks = DEFAULT, unique_checks = DEFAULT; SET SESSION TRANSACTION ISOLATION LEVEL {}",
            self.inner.schema,
            self.isolation.sql()
        )
    }

    async fn begin_on(
        &self,
        name: &BranchName,
        left_ms: u64,
    ) -> Result<(Lent<MySqlConnection>, BranchName), ResourceError> {
        // The name contains this connection's number: another process must end this connection before it can finish the
        // branch.
        let name_on = |id| BranchName {
            global: name.global.clone(),
            branch: format!("{}_{id:x}", name.branch),
        };
        let text = |id| format!("{}; XA START {}", self.settings(left_ms), xid(&name_on(id)));
        let (connection, _) = self.inner.ours.connections.begin(text).await?;
        let name = name_on(connection.id);
        Ok((connection, name))
    }
}

impl ResourceManager for MariaDbResource {
    type Transaction = MariaDbTransaction;

    async fn begin(&self, context: &BranchContext) -> Result<MariaDbTransaction, ResourceError> {
        let left_ms = self.inner.ours.admit(context)?;
        let name = BranchName::new(self.inner.ours.identity().resource, context);
        let begun = tokio::time::timeout(Duration::from_millis(left_ms), self.begin_on(&name, left_ms)).await;
        let Ok(begun) = begun else {
            self.inner.ours.connections.close_idle();
            return Err(ResourceError::DeadlineExceeded);
        };
        let (connection, name) = begun?;
        self.inner.branches().insert(context.branch, Stage::Working);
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
    ) -> Result<Prepared, ResourceError> {
        if !Arc::ptr_eq(&tx.store, &self.inner)
            || tx.branch.as_ref().map(|(context, _)| context) != Some(context)
        {
            return Err(ResourceError::Invalid(
                "the local transaction is not this branch's".into(),
            ));
        }
        let left_ms = context.deadline.0.saturating_sub(sql::now().0);
        let (inner, context) = (self.inner.clone(), context.clone());
        let preparing = to_its_end(async move { inner.prepare(&context, tx).await });
        // The server may wait for a backup's lock. If it prepares the branch later, `in_doubt` lists the branch, and it
        // will be aborted.
        let prepared = tokio::time::timeout(Duration::from_millis(left_ms), preparing).await;
        prepared.unwrap_or(Err(ResourceError::DeadlineExceeded))
    }

    async fn commit(&self, branch: &BranchId, _proof: u64) -> Result<Effect, ResourceError> {
        let (inner, branch) = (self.inner.clone(), *branch);
        to_its_end(async move { inner.commit(branch).await }).await
    }

    async fn abort(&self, branch: &BranchId) -> Result<Effect, ResourceError> {
        let (inner, branch) = (self.inner.clone(), *branch);
        to_its_end(async move { inner.abort(branch).await }).await
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        if self.inner.branches().contains_key(branch) {
            return Ok(BranchState::Working);
        }
        if sql::is_proven(&*self.inner.ours, *branch).await? {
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
            // The server does not say.
            prepared_at: None,
            proof: 0,
        });
        Ok(in_doubt.collect())
    }

    async fn identity(&self, bind: Option<Lineage>) -> Result<Identity, ResourceError> {
        self.inner.ours.bind(bind).await
    }

    fn name(&self) -> String {
        self.inner.name.clone()
    }

    fn remedy(&self, error: &(dyn Error + 'static)) -> Option<Remedy> {
        sql::remedy(error)
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        sql::forget(&*self.inner.ours, watermark).await
    }

    async fn committed(&self, gtids: &[Gtid]) -> Result<Vec<BranchId>, ResourceError> {
        sql::committed(&*self.inner.ours, gtids).await
    }

    async fn note_restore(&self, count: u32) -> Result<u32, ResourceError> {
        sql::note_restore(&*self.inner.ours, count).await
    }
}
