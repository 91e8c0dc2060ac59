//! Tests of the PostgreSQL prepared-transaction behavior that Synod relies on. `conformance.rs` covers the
//! contract common to all resource managers.

mod administration;
mod agent;
mod hardening;
mod outages;
mod outcomes;
mod participant;
mod pooler;
mod scripts;
mod servers;
#[allow(clippy::duplicate_mod, reason = "compiled once for each database")]
#[path = "../shared/mod.rs"]
mod shared;
mod stale_id;
mod standbys;
mod statistics;
mod work;

use std::sync::LazyLock;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, PgConnection};
use synod::BranchId;
use synod::resource::{BranchContext, PrepareResult, ResourceError, ResourceManager as _};
use synod::stores::postgres::{PostgresDatabase, PostgresOptions, PostgresTransaction};
use synod_conformance::PrivateServer;

use crate::{CLUSTER_ID, COUNT, branch};

const SELL: &str = "UPDATE items SET count = count - 1 WHERE name = 'bolt'";

/// Server shared by the tests that neither reconfigure nor restart it.
pub(crate) static SERVER: LazyLock<PrivateServer> = LazyLock::new(|| PrivateServer::postgres().unwrap());

/// The types and SQL with which `guards.rs` runs against this database.
mod dialect {
    pub(super) use sqlx::PgConnection as Connection;
    pub(super) use synod::stores::postgres::{
        Isolation, PostgresDatabase as Store, PostgresOptions as Options,
    };

    pub(super) const PARAMETER: &str = "$1";
    pub(super) const COMMIT_BRANCH: &str = "COMMIT PREPARED";
    pub(super) const CLAIM_ORDER: &str = "INSERT INTO items VALUES ('order', 1) ON CONFLICT DO NOTHING";
    pub(super) const SLEEP: &str = "SELECT pg_sleep(600)";
    pub(super) const LARGE_RESULT: &str = "SELECT repeat('x', 20000) FROM generate_series(1, 200)";
    pub(super) const COUNT_CONNECTIONS: &str = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'";
    pub(super) const COUNT_BLOCKED: &str = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    pub(super) const DEFERRED_UNIQUE_COUNT: &str =
        "ALTER TABLE items ADD UNIQUE (count) DEFERRABLE INITIALLY DEFERRED";
}

async fn connect(url: &str) -> PgConnection {
    PgConnection::connect(url).await.unwrap()
}

async fn run(connection: &mut PgConnection, sql: &str) -> Result<(), sqlx::Error> {
    let sql = sqlx::raw_sql(AssertSqlSafe(sql.to_owned()));
    sql.execute(connection).await.map(drop)
}

async fn text(connection: &mut PgConnection, query: &str) -> String {
    let query = sqlx::query_scalar(AssertSqlSafe(format!("SELECT ({query})::text")));
    let text: Option<String> = query.fetch_one(connection).await.unwrap();
    text.unwrap_or_default()
}

/// A database with one item, `bolt`, and a stock of 3.
struct PostgresShop {
    url: String,
    store: PostgresDatabase,
    /// A connection that belongs to no branch.
    admin: PgConnection,
}

impl PostgresShop {
    async fn new(server: &PrivateServer) -> Self {
        let name = format!("shop_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let url = server.create_database(&name).unwrap();
        let mut admin = connect(&url).await;
        let items =
            "CREATE TABLE items (name TEXT PRIMARY KEY, count BIGINT); INSERT INTO items VALUES ('bolt', 3)";
        run(&mut admin, items).await.unwrap();
        let store = open(&url).await.unwrap();
        Self { url, store, admin }
    }

    async fn begin(&self) -> (BranchContext, PostgresTransaction) {
        let context = branch(Duration::from_secs(60));
        let tx = self.store.begin(&context).await.unwrap();
        (context, tx)
    }

    /// Runs statements in a branch and tries to prepare it.
    async fn branch(&self, sql: &str) -> (BranchId, Result<PrepareResult, ResourceError>) {
        let (context, mut tx) = self.begin().await;
        run(&mut tx, sql).await.unwrap();
        (context.branch, self.store.prepare(&context, tx).await)
    }

    /// Runs statements in a branch and leaves it prepared (in doubt).
    async fn prepared(&self, sql: &str) -> BranchId {
        match self.branch(sql).await {
            (branch, Ok(PrepareResult::Durable)) => branch,
            (_, vote) => panic!("{sql}: {vote:?}"),
        }
    }

    async fn count_of(&mut self, item: &str) -> String {
        text(
            &mut self.admin,
            &format!("SELECT count FROM items WHERE name = '{item}'"),
        )
        .await
    }
}

async fn open(url: &str) -> Result<PostgresDatabase, ResourceError> {
    let store = PostgresOptions::default()
        .lock_timeout(Duration::from_secs(1))
        .open(url)
        .await?;
    store.identity(Some(CLUSTER_ID)).await?;
    Ok(store)
}
