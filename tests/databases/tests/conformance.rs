//! Runs the resource manager conformance suite against PostgreSQL and MariaDB.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, MySqlConnection, PgConnection};
use synod::BoxError;
use synod::resource::ResourceError;
use synod::stores::mysql::{MySqlDatabase, MySqlOptions};
use synod::stores::postgres::{PostgresDatabase, PostgresOptions};
use synod_conformance::{Claims, Harness, InstanceSupport, PrivateServer, run};
use tokio::task::block_in_place;

/// Kept short because some checks wait for it to expire.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

static COUNT: AtomicU32 = AtomicU32::new(0);

/// Returns a database name that is unique to this check.
fn unique_database_name(check: &str) -> String {
    format!("{check}_{}", COUNT.fetch_add(1, Ordering::Relaxed))
}

/// A database server on which only every n-th simulated crash kills the process. The other crashes only
/// terminate its connections, which is faster.
struct CrashableServer {
    server: PrivateServer,
    killed_every: u32,
    crash_count: AtomicU32,
}

impl CrashableServer {
    fn new(server: io::Result<PrivateServer>, killed_every: u32) -> Self {
        Self {
            server: server.unwrap(),
            killed_every,
            crash_count: AtomicU32::new(0),
        }
    }

    /// Counts a crash, and kills and restarts the server if a kill is due. Returns whether it did.
    fn kill_if_due(&self) -> io::Result<bool> {
        let count = self.crash_count.fetch_add(1, Ordering::Relaxed);
        let is_due = count.is_multiple_of(self.killed_every);
        if is_due {
            block_in_place(|| self.server.start())?;
        }
        Ok(is_due)
    }
}

const CLAIMS: Claims = Claims {
    items_are_independent: true,
    repeatable_reads: false,
    plain_reads_vote_read_only: false,
    remembers_outcomes: false,
    instances: InstanceSupport::Many,
};

struct PostgresHarness(CrashableServer, PostgresOptions);

impl Harness for PostgresHarness {
    type Store = PostgresDatabase;
    type Database = String;

    fn claims(&self) -> Claims {
        CLAIMS
    }

    async fn create(&self, check: &str) -> Result<String, BoxError> {
        let url = self.0.server.create_database(&unique_database_name(check))?;
        let mut database = PgConnection::connect(&url).await?;
        sqlx::raw_sql("CREATE TABLE items (name TEXT PRIMARY KEY, count BIGINT NOT NULL)")
            .execute(&mut database)
            .await?;
        Ok(url)
    }

    async fn open(&self, url: &String) -> Result<PostgresDatabase, ResourceError> {
        self.1.clone().lock_timeout(LOCK_TIMEOUT).open(url).await
    }

    async fn crash(&self, url: &String) -> Result<(), BoxError> {
        if self.0.kill_if_due()? {
            return Ok(());
        }
        let mut database = PgConnection::connect(url).await?;
        let others = "FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()";
        let end = format!("SELECT count(pg_terminate_backend(pid)) {others}");
        while sqlx::query_scalar::<_, i64>(AssertSqlSafe(&*end))
            .fetch_one(&mut database)
            .await?
            > 0
        {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Ok(())
    }

    async fn work(&self, tx: &mut PgConnection, item: &str) -> Result<(), ResourceError> {
        let add = "INSERT INTO items VALUES ($1, 1) ON CONFLICT (name) DO UPDATE SET count = items.count + 1";
        sqlx::query(add).bind(item).execute(tx).await?;
        Ok(())
    }

    async fn read(&self, tx: &mut PgConnection, item: &str) -> Result<u64, ResourceError> {
        let query = sqlx::query_scalar("SELECT count FROM items WHERE name = $1").bind(item);
        let count: Option<i64> = query.fetch_optional(tx).await?;
        Ok(count.unwrap_or_default().cast_unsigned())
    }

    async fn lock(&self, tx: &mut PgConnection, item: &str) -> Result<Option<u64>, ResourceError> {
        let lock = sqlx::query_scalar("SELECT count FROM items WHERE name = $1 FOR UPDATE").bind(item);
        let count: Option<i64> = lock.fetch_optional(tx).await?;
        Ok(count.map(i64::cast_unsigned))
    }

    async fn fail(&self, tx: &mut PgConnection) -> Option<Result<(), ResourceError>> {
        let failed = sqlx::query("INSERT INTO items VALUES (NULL, 1)")
            .execute(tx)
            .await;
        Some(failed.map(drop).map_err(ResourceError::from))
    }

    async fn effect(&self, store: &PostgresDatabase, item: &str) -> Result<u64, BoxError> {
        let query = sqlx::query_scalar("SELECT count FROM items WHERE name = $1").bind(item);
        let count: Option<i64> = query.fetch_optional(store.pool()).await?;
        Ok(count.unwrap_or_default().cast_unsigned())
    }
}

struct MySqlHarness(CrashableServer);

impl Harness for MySqlHarness {
    type Store = MySqlDatabase;
    type Database = String;

    fn claims(&self) -> Claims {
        CLAIMS
    }

    async fn create(&self, check: &str) -> Result<String, BoxError> {
        let url = self.0.server.create_database(&unique_database_name(check))?;
        let mut database = MySqlConnection::connect(&url).await?;
        let create = "CREATE TABLE items (name VARBINARY(2000) PRIMARY KEY, count BIGINT NOT NULL)";
        sqlx::raw_sql(create).execute(&mut database).await?;
        Ok(url)
    }

    async fn open(&self, url: &String) -> Result<MySqlDatabase, ResourceError> {
        MySqlOptions::default().lock_timeout(LOCK_TIMEOUT).open(url).await
    }

    async fn crash(&self, url: &String) -> Result<(), BoxError> {
        if self.0.kill_if_due()? {
            return Ok(());
        }
        let mut database = MySqlConnection::connect(url).await?;
        let name = url.rsplit('/').next().unwrap_or_default();
        for other in crate::mysql_connections(&mut database, "db", name).await? {
            // The connection may have closed already.
            let _ = sqlx::raw_sql(AssertSqlSafe(format!("KILL {other}")))
                .execute(&mut database)
                .await;
        }
        Ok(())
    }

    async fn work(&self, tx: &mut MySqlConnection, item: &str) -> Result<(), ResourceError> {
        let add = "INSERT INTO items VALUES (?, 1) ON DUPLICATE KEY UPDATE count = count + 1";
        sqlx::query(add).bind(item).execute(tx).await?;
        Ok(())
    }

    async fn read(&self, tx: &mut MySqlConnection, item: &str) -> Result<u64, ResourceError> {
        let query = sqlx::query_scalar("SELECT count FROM items WHERE name = ?").bind(item);
        let count: Option<i64> = query.fetch_optional(tx).await?;
        Ok(count.unwrap_or_default().cast_unsigned())
    }

    async fn fail(&self, tx: &mut MySqlConnection) -> Option<Result<(), ResourceError>> {
        let failed = sqlx::query("INSERT INTO items VALUES (NULL, 1)")
            .execute(tx)
            .await;
        Some(failed.map(drop).map_err(ResourceError::from))
    }

    async fn effect(&self, store: &MySqlDatabase, item: &str) -> Result<u64, BoxError> {
        let query = sqlx::query_scalar("SELECT count FROM items WHERE name = ?").bind(item);
        let count: Option<i64> = query.fetch_optional(store.pool()).await?;
        Ok(count.unwrap_or_default().cast_unsigned())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_conforms() {
    let server = CrashableServer::new(PrivateServer::postgres(), 12);
    run(&PostgresHarness(server, PostgresOptions::default()))
        .await
        .assert_passed();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn postgres_conforms_when_killed_at_every_step() {
    let server = CrashableServer::new(PrivateServer::postgres(), 1);
    run(&PostgresHarness(server, PostgresOptions::default()))
        .await
        .assert_passed();
}

/// E2: when a commit is retried, only the commit marker shows whether the first attempt was applied.
#[tokio::test(flavor = "multi_thread")] // Covers E2.
async fn mysql_conforms() {
    let server = CrashableServer::new(crate::start_mysql(), 12);
    run(&MySqlHarness(server)).await.assert_passed();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn mysql_conforms_when_killed_at_every_step() {
    let server = CrashableServer::new(crate::start_mysql(), 1);
    run(&MySqlHarness(server)).await.assert_passed();
}
