//! PostgreSQL as a resource manager, through sqlx: ordinary SQL on the driver's own connection, and `PREPARE TRANSACTION` behind it.
//!
//! ```no_run
//! use synod::stores::postgres::PostgresResource;
//! use synod::{BoxError, Participant};
//!
//! # async fn run(participant: &Participant) -> Result<(), BoxError> {
//! let orders = participant.attach(PostgresResource::open("postgres://shop@127.0.0.1/orders").await?).await?;
//! let txn = participant.begin();
//! txn.branch(&orders, async |mut tx| {
//!     sqlx::query("INSERT INTO orders (id, sku) VALUES ($1, $2)").bind(7).bind("bolt").execute(&mut *tx).await?;
//!     Ok(())
//! })
//! .await?;
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```
//! `tx` dereferences to `sqlx::PgConnection`: functions that take one, `execute(&mut *tx)` and a nested `tx.begin()`, which is a savepoint,
//! work as they do elsewhere. Work outside of global transactions goes through the [pool](PostgresResource::pool) as always.
//!
//! # What the server needs
//! PostgreSQL 13 or later, a primary, and `max_prepared_transactions` of at least twice the branches that may
//! [work at once](PostgresOptions::branch_count_max); [`open`](PostgresOptions::open) refuses a server that cannot keep what is promised, and
//! says what to change. Tested with 15, 18 and 19.
//!
//! The tables `synod_*` are made at the first start, which needs the right to create tables in the schema. Afterwards
//! these rights are enough:
//! ```sql
//! GRANT USAGE ON SCHEMA public TO shop;
//! GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO shop;
//! GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO shop;
//! ```
//! After an update of this library that brings new tables, grant this again. PostgreSQL lets only the role that prepared a branch finish it: all
//! processes of a service use one role, and before that role is changed every branch must have ended.
//!
//! Each process opens up to `branch_count_max` connections and two more for outcomes, one for the relay of its messages, and those of the pool:
//! with the defaults 45. `max_connections` has to be above the sum of all processes. A prepared branch needs no connection, but a place among
//! `max_prepared_transactions` until its outcome is known. While the coordinator replaces its leader, each request may leave such a branch:
//! allow for half a second's requests of all services. For a server that wants TLS, give sqlx one of its features `tls-rustls-…`.
//!
//! # What a branch in doubt blocks
//! A prepared branch keeps its row locks until its outcome is known, also over a restart of the server. While a branch
//! waits for long because the coordinator is out of reach, `VACUUM` leaves dead rows in the whole database, and logical
//! slots keep the WAL since the branch began. These wait or fail:
//! - `ALTER` of a table, even if the branch has only read that table;
//! - `CREATE INDEX CONCURRENTLY` and `DROP INDEX CONCURRENTLY`;
//! - `DETACH PARTITION … CONCURRENTLY` of any partition of such a table. If it gives up, its partition is half detached, and the rows are out of
//!   sight, until `DETACH … FINALIZE`;
//! - under `SERIALIZABLE`, transactions that read the branch's rows;
//! - transactions that publish a message of a topic and key that the branch has published, too;
//! - in PostgreSQL 19 a first logical slot and `REPACK (CONCURRENTLY)`, also in other databases of the server.
//!
//! [`Participant::in_doubt`](crate::Participant::in_doubt) and `synod txn list --in-doubt` name such branches. In the database:
//! ```sql
//! SELECT gid, prepared, owner FROM pg_prepared_xacts WHERE database = current_database() ORDER BY prepared;
//! ```
//! Never finish a branch by hand before `synod txn get` has told its outcome.
//!
//! # What is not supported
//! - In a branch: temporary tables, `LISTEN` and `NOTIFY`, cursors `WITH HOLD`, foreign tables. PostgreSQL refuses to
//!   prepare such a branch, and the branch's error says why.
//! - `COMMIT` or `ROLLBACK` by the work itself: the branch is refused, and what was committed stays. Use a nested `begin`.
//! - `SET` without `LOCAL` for what shall end with the branch; `DEALLOCATE ALL`; `pg_advisory_lock`, which would stay with the connection: use
//!   `pg_advisory_xact_lock`.
//! - To go on after a failed statement outside of a nested `begin`: the branch is lost then, and every further `begin`
//!   fails. After 30 such failures sqlx ends the branch's local transaction, and what the work writes afterwards takes
//!   effect at once.
//! - Two branches of one transaction on the same row: the second one waits until its lock timeout. Let them share an
//!   [open branch](crate::Transaction::open_branch).
//! - Fail-over to a replica that lags behind: what was prepared last is lost there. Let the primary wait for a replica
//!   (`synchronous_standby_names`); to be told of such losses, [write proofs](PostgresOptions::write_proofs).
//! - A pooler in transaction mode between this library and the server. PgBouncer in session mode needs
//!   `ignore_startup_parameters = extra_float_digits`.
//!
//! A branch that has written nothing and locked no row votes read-only, and its advisory locks (`pg_advisory_xact_lock`) and those of `LOCK TABLE`
//! below `ACCESS EXCLUSIVE` are free then.
//!
//! # To another coordinator, or as a copy
//! A database belongs to the coordinator that it met first. To have it go on with another one, end all processes of the
//! service, and run `synod-rebind URL --from OLD --to NEW --author WHO --reason WHY`. A copy that is to work beside its
//! original needs an id of its own before any service opens it: roll back its prepared branches, and run `UPDATE
//! synod_resource SET id = '', lineage = ''`.

mod messages;
mod phase_two;
mod preflight;
mod transaction;

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{PgConnection, PgPool};
use synod_proto::ids::{BranchId, Gtid, Lineage};

use crate::resource::{
    BranchContext, BranchState, Effect, Identity, InDoubtBranch, Prepared, Remedy, ResourceError,
    ResourceManager, Watermark,
};
use crate::spawn_on_drop::to_its_end;
use crate::stores::Rebind;
use crate::stores::sql::{self, BranchName, Connections, Ours, SqlConnection as _};

pub use crate::stores::sql::Isolation;
pub use transaction::PostgresTransaction;

/// How to open a database. Every option has a default that is right for most.
#[derive(Clone, Debug)]
pub struct PostgresOptions {
    name: Option<String>,
    schema: Option<String>,
    branch_count_max: u32,
    lock_timeout: Duration,
    writes_proofs: bool,
}

impl Default for PostgresOptions {
    fn default() -> Self {
        Self {
            name: None,
            schema: None,
            branch_count_max: 32,
            lock_timeout: Duration::from_secs(5),
            writes_proofs: false,
        }
    }
}

impl PostgresOptions {
    /// What people [call](ResourceManager::name) the database; by default its name on the server.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// The schema of the tables `synod_*`, which must exist; by default the first one of the role's `search_path`.
    #[must_use]
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.schema = Some(schema.into());
        self
    }

    /// How many branches of this process may work at once, each on a connection of its own; 32 by default. Others wait for their turn.
    #[must_use]
    pub fn branch_count_max(mut self, count: u32) -> Self {
        self.branch_count_max = count.max(1);
        self
    }

    /// The longest wait for one lock; 5 s by default.
    #[must_use]
    pub fn lock_timeout(mut self, lock_timeout: Duration) -> Self {
        self.lock_timeout = lock_timeout;
        self
    }

    /// Lets each branch write a row that proves its commit, which is deleted later. Otherwise the proof is what the server says of the
    /// transaction's number. After some 200 million transactions the server has forgotten that. After a fail-over to a replica that lagged behind,
    /// or a restore, the number may be another transaction's, and a branch that was lost may pass for committed: turn this on where that can
    /// happen.
    #[must_use]
    pub fn write_proofs(mut self) -> Self {
        self.writes_proofs = true;
        self
    }

    /// Opens the database at this URL, `postgres://user:password@host:port/database`, and makes or updates the tables `synod_*`.
    ///
    /// # Errors
    /// [`ResourceError::Unavailable`]; [`ResourceError::Invalid`] for a server or a role that cannot be used; the text says what to change.
    pub async fn open(self, url: &str) -> Result<PostgresResource, ResourceError> {
        let options: PgConnectOptions = sql::read_url(url, ["postgres", "postgresql"])?;
        self.connect(options.clone(), PgPoolOptions::new().connect_lazy_with(options))
            .await
    }

    /// Opens the database that a pool is for. Branches have connections of their own, made with the pool's connect options: they do not
    /// count against the pool, and its `after_connect` does not see them.
    ///
    /// # Errors
    /// As for [`open`](Self::open).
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
        let greeted_by = |text: &str| sql::Words {
            greet: format!("{text} SELECT pg_backend_pid()::bigint"),
            kill: |id| format!("SELECT pg_terminate_backend({id})::int::bigint"),
        };
        // The checks come first: a server that is too old, or behind a pooler, could not prepare the query of `vote_text`.
        let probing = Connections::new(options.clone(), greeted_by(""), 1);
        let (tables, identity) = preflight::open(&probing, &self).await?;
        let words = greeted_by(&vote_text());
        let connections = Connections::new(options, words, self.branch_count_max as usize);
        Ok(PostgresResource {
            inner: Arc::new(Inner {
                pool,
                name,
                lock_timeout_ms,
                writes_proofs: self.writes_proofs,
                ours: Ours::new(connections, tables, &messages::DIALECT, identity),
                branches: Mutex::default(),
            }),
            isolation: Isolation::default(),
        })
    }
}

/// A PostgreSQL database as a resource manager. The [module](self) says what it needs and promises. Cheap to clone.
#[derive(Clone)]
pub struct PostgresResource {
    inner: Arc<Inner>,
    isolation: Isolation,
}

impl std::fmt::Debug for PostgresResource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PostgresResource")
            .field("name", &self.inner.name)
            .finish_non_exhaustive()
    }
}

struct Inner {
    pool: PgPool,
    name: String,
    lock_timeout_ms: u64,
    writes_proofs: bool,
    ours: Arc<Ours<PgConnection>>,
    /// This process's branches, and prepared branches of others that the database has listed.
    branches: Mutex<BTreeMap<BranchId, Stage>>,
}

#[derive(Clone, Debug)]
enum Stage {
    Working,
    /// It was aborted before it was prepared.
    Aborted,
    Preparing,
    Prepared(Known),
}

/// A prepared branch.
#[derive(Clone, Debug)]
struct Known {
    name: String,
    proof: u64,
    /// Prepared by this process, which is told the outcome even if another process has finished the branch.
    is_own: bool,
}

impl Inner {
    fn branches(&self) -> MutexGuard<'_, BTreeMap<BranchId, Stage>> {
        self.branches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn forget_working(&self, branch: &BranchId) {
        let mut branches = self.branches();
        if let Some(Stage::Working | Stage::Aborted) = branches.get(branch) {
            branches.remove(branch);
        }
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: PostgresTransaction,
    ) -> Result<Prepared, ResourceError> {
        let branch = context.branch;
        self.ours.admit(context)?;
        match self.branches().get_mut(&branch) {
            Some(stage @ Stage::Working) => *stage = Stage::Preparing,
            _ => return Err(ResourceError::Aborted { branch }),
        }
        let BranchName { global, branch: rest } = BranchName::new(self.ours.identity().resource, context);
        // The name tells other processes whether a row proves the branch's commit, or the transaction's number.
        let by_row = if self.writes_proofs { "_1" } else { "" };
        let name = format!("{global}_{rest}{by_row}");
        let mut connection = tx.hand_over();
        let write = match self.writes_proofs {
            true => self.ours.tables.sql(&sql::proof_text(&messages::DIALECT, branch)) + ";",
            false => String::new(),
        };
        let answer = sql::in_time(connection.run_text(prepare_text(&write, &name))).await;
        let prepared = match answer {
            Ok(answer) => {
                connection.give_back();
                let id = answer.value().map_or(0, sql::Value::integer);
                let proof = if self.writes_proofs { phase_two::BY_ROW } else { id };
                let is_own = true;
                let known = Known { name, proof, is_own };
                self.branches().insert(branch, Stage::Prepared(known));
                return Ok(Prepared::Durable { proof });
            }
            Err(error) if says(&error, READ_ONLY) => Ok(Prepared::ReadOnly),
            // Its later work may have changed more than `RESET` resets, so the connection is closed.
            Err(error) if says(&error, ENDED) => {
                self.branches().remove(&branch);
                let text = "the work has ended its local transaction itself, by COMMIT or ROLLBACK: use a nested `begin`";
                return Err(ResourceError::Invalid(text.to_owned()));
            }
            // Some work on this connection has run `DEALLOCATE ALL`, so the connection is closed.
            Err(error) if says(&error, "synod_vote") => {
                self.branches().remove(&branch);
                return Err(ResourceError::Driver {
                    remedy: Remedy::NewTransaction,
                    source: error.into(),
                });
            }
            Err(error @ sqlx::Error::Database(_)) => Err(error.into()),
            Err(error) => {
                // The branch may have been prepared. Then `in_doubt` lists it, and it will be aborted.
                self.branches().remove(&branch);
                connection.note_broken(&error);
                return Err(error.into());
            }
        };
        self.branches().remove(&branch);
        tokio::spawn(connection.roll_back(roll_back_text()));
        prepared
    }
}

/// This setting ends with the transaction, so the vote notices if the work has ended the transaction itself.
const SET_BRANCH_OPEN: &str = "SET LOCAL synod.branch = 'open'";

const READ_ONLY: &str = "synod: read only";
const ENDED: &str = "synod: ended";

/// Returns to the role that has connected, which `RESET ALL` does not do.
const RESET_ROLE: &str = "RESET SESSION AUTHORIZATION; RESET ROLE";

/// Each connection prepares this query when it is opened, since parsing it takes longer than running it.
///
/// `PREPARE TRANSACTION` reports success and prepares nothing after a failed statement, or if the work has ended its transaction itself. This
/// query runs before it and fails in both cases. It also fails for a transaction without an id, which has changed nothing. Otherwise it returns
/// the id. A serializable transaction always gets an id, because its reads are valid only if it commits.
fn vote_text() -> String {
    format!(
        "PREPARE synod_vote AS SELECT CASE WHEN coalesce(current_setting('synod.branch', true), '') = '' \
         THEN (current_setting('server_version') || ' {ENDED}')::bigint \
         WHEN pg_current_xact_id_if_assigned() IS NULL AND current_setting('transaction_isolation') <> 'serializable' \
         THEN (current_setting('server_version') || ' {READ_ONLY}')::bigint \
         ELSE pg_current_xact_id()::text::bigint END;"
    )
}

/// Only the role that prepares a branch can finish it. So the role that has connected is set again before.
fn prepare_text(write: &str, name: &str) -> String {
    format!("EXECUTE synod_vote; {RESET_ROLE}; {write} PREPARE TRANSACTION '{name}'")
}

/// If the work has set another role after a COMMIT of its own, a rollback does not take that back.
fn roll_back_text() -> String {
    format!("ROLLBACK; {RESET_ROLE}")
}

fn says(error: &sqlx::Error, text: &str) -> bool {
    error
        .as_database_error()
        .is_some_and(|error| error.message().contains(text))
}

impl PostgresResource {
    /// Opens the database at this URL with default [options](PostgresOptions).
    ///
    /// # Errors
    /// As for [`PostgresOptions::open`].
    pub async fn open(url: &str) -> Result<Self, ResourceError> {
        PostgresOptions::default().open(url).await
    }

    /// For work outside of global transactions: the pool that the database was opened with, or one that was made for it.
    #[must_use]
    pub fn pool(&self) -> &PgPool {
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
    /// `orders.with(|database| database.isolation(Isolation::Serializable)).branch(…)`.
    #[must_use]
    pub fn isolation(mut self, isolation: Isolation) -> Self {
        self.isolation = isolation;
        self
    }

    fn begin_text(&self, mode: &str, left_ms: u64) -> String {
        let isolation = self.isolation.sql();
        let lock_timeout_ms = left_ms.min(self.inner.lock_timeout_ms);
        format!("BEGIN ISOLATION LEVEL {isolation} {mode}; SET LOCAL lock_timeout = {lock_timeout_ms}")
    }
}

impl ResourceManager for PostgresResource {
    type Transaction = PostgresTransaction;

    async fn begin(&self, context: &BranchContext) -> Result<PostgresTransaction, ResourceError> {
        let left_ms = self.inner.ours.admit(context)?;
        // Settings of an earlier branch stay with the connection, even if that branch was rolled back after it was prepared.
        let text = format!("RESET ALL; {}; {SET_BRANCH_OPEN}", self.begin_text("", left_ms));
        let beginning = self.inner.ours.connections.begin(|_| text.clone());
        let begun = tokio::time::timeout(Duration::from_millis(left_ms), beginning).await;
        let Ok(begun) = begun else {
            self.inner.ours.connections.close_idle();
            return Err(ResourceError::DeadlineExceeded);
        };
        let (connection, _) = begun?;
        self.inner.branches().insert(context.branch, Stage::Working);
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
    ) -> Result<Prepared, ResourceError> {
        if !Arc::ptr_eq(&tx.store, &self.inner) || tx.context.as_ref() != Some(context) {
            return Err(ResourceError::Invalid(
                "the local transaction is not this branch's".into(),
            ));
        }
        let left_ms = context.deadline.0.saturating_sub(sql::now().0);
        let (inner, context) = (self.inner.clone(), context.clone());
        let preparing = to_its_end(async move { inner.prepare(&context, tx).await });
        // No timeout of the server ends a prepare that waits for a standby. If the branch is prepared later, `in_doubt`
        // lists it, and it will be aborted.
        let prepared = tokio::time::timeout(Duration::from_millis(left_ms), preparing).await;
        prepared.unwrap_or(Err(ResourceError::DeadlineExceeded))
    }

    async fn commit(&self, branch: &BranchId, proof: u64) -> Result<Effect, ResourceError> {
        let (inner, branch) = (self.inner.clone(), *branch);
        to_its_end(async move { inner.commit(branch, proof).await }).await
    }

    async fn abort(&self, branch: &BranchId) -> Result<Effect, ResourceError> {
        let (inner, branch) = (self.inner.clone(), *branch);
        to_its_end(async move { inner.abort(branch).await }).await
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        if let Some(Stage::Working | Stage::Preparing) = self.inner.branches().get(branch) {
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
