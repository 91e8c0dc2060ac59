//! The conformance kit for resource managers, on PostgreSQL and on MariaDB.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, MySqlConnection, PgConnection};
use synod::BoxError;
use synod::resource::ResourceError;
use synod::stores::mariadb::{MariaDbOptions, MariaDbResource};
use synod::stores::postgres::{PostgresOptions, PostgresResource};
use synod_conformance::{Claims, Harness, Instances, PrivateServer, run};
use tokio::task::block_in_place;

/// Short, because some checks wait until it is over.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

static COUNT: AtomicU32 = AtomicU32::new(0);

/// A database name that no other check has.
fn fresh(check: &str) -> String {
    format!("{check}_{}", COUNT.fetch_add(1, Ordering::Relaxed))
}

/// A server of which only every so many crashes is a kill. Other crashes only end its connections, which is quicker.
struct Server {
    server: PrivateServer,
    killed_every: u32,
    crash_count: AtomicU32,
}

impl Server {
    fn new(server: io::Result<PrivateServer>, killed_every: u32) -> Self {
        Self {
            server: server.unwrap(),
            killed_every,
            crash_count: AtomicU32::new(0),
        }
    }

    /// Counts a crash, and kills and restarts the server if it is due. Returns whether it did.
    fn is_killed(&self) -> io::Result<bool> {
        let count = self.crash_count.fetch_add(1, Ordering::Relaxed);
        let is_killed = count.is_multiple_of(self.killed_every);
        if is_killed {
            block_in_place(|| self.server.start())?;
        }
        Ok(is_killed)
    }
}

struct Postgres(Server, PostgresOptions);

impl Harness for Postgres {
    type Store = PostgresResource;
    type Database = String;

    fn claims(&self) -> Claims {
        Claims {
            items_are_independent: true,
            reads_repeat: false,
            looking_is_read_only: true,
            remembers_outcomes: false,
            instances: Instances::Many,
        }
    }

    async fn create(&self, check: &str) -> Result<String, BoxError> {
        let url = self.0.server.create_database(&fresh(check))?;
        let mut database = PgConnection::connect(&url).await?;
        sqlx::raw_sql("CREATE TABLE items (name TEXT PRIMARY KEY, count BIGINT NOT NULL)")
            .execute(&mut database)
            .await?;
        Ok(url)
    }

    async fn open(&self, url: &String) -> Result<PostgresResource, ResourceError> {
        self.1.clone().lock_timeout(LOCK_TIMEOUT).open(url).await
    }

    async fn crash(&self, url: &String) -> Result<(), BoxError> {
        if self.0.is_killed()? {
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

    async fn look(&self, tx: &mut PgConnection, item: &str) -> Result<u64, ResourceError> {
        let look = sqlx::query_scalar("SELECT count FROM items WHERE name = $1").bind(item);
        let count: Option<i64> = look.fetch_optional(tx).await?;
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

    async fn effect(&self, store: &PostgresResource, item: &str) -> Result<u64, BoxError> {
        let look = sqlx::query_scalar("SELECT count FROM items WHERE name = $1").bind(item);
        let count: Option<i64> = look.fetch_optional(store.pool()).await?;
        Ok(count.unwrap_or_default().cast_unsigned())
    }
}

struct MariaDb(Server);

impl Harness for MariaDb {
    type Store = MariaDbResource;
    type Database = String;

    fn claims(&self) -> Claims {
        Claims {
            items_are_independent: true,
            reads_repeat: false,
            looking_is_read_only: false,
            remembers_outcomes: false,
            instances: Instances::Many,
        }
    }

    async fn create(&self, check: &str) -> Result<String, BoxError> {
        let url = self.0.server.create_database(&fresh(check))?;
        let mut database = MySqlConnection::connect(&url).await?;
        let create = "CREATE TABLE items (name VARBINARY(2000) PRIMARY KEY, count BIGINT NOT NULL)";
        sqlx::raw_sql(create).execute(&mut database).await?;
        Ok(url)
    }

    async fn open(&self, url: &String) -> Result<MariaDbResource, ResourceError> {
        MariaDbOptions::default()
            .lock_timeout(LOCK_TIMEOUT)
            .open(url)
            .await
    }

    async fn crash(&self, url: &String) -> Result<(), BoxError> {
        if self.0.is_killed()? {
            return Ok(());
        }
        let mut database = MySqlConnection::connect(url).await?;
        let others =
            "SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID()";
        let others: Vec<i64> = sqlx::query_scalar(others).fetch_all(&mut database).await?;
        for other in others {
            // The connection may have ended by itself.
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

    async fn look(&self, tx: &mut MySqlConnection, item: &str) -> Result<u64, ResourceError> {
        let look = sqlx::query_scalar("SELECT count FROM items WHERE name = ?").bind(item);
        let count: Option<i64> = look.fetch_optional(tx).await?;
        Ok(count.unwrap_or_default().cast_unsigned())
    }

    async fn fail(&self, tx: &mut MySqlConnection) -> Option<Result<(), ResourceError>> {
        let failed = sqlx::query("INSERT INTO items VALUES (NULL, 1)")
            .execute(tx)
            .await;
        Some(failed.map(drop).map_err(ResourceError::from))
    }

    async fn effect(&self, store: &MariaDbResource, item: &str) -> Result<u64, BoxError> {
        let look = sqlx::query_scalar("SELECT count FROM items WHERE name = ?").bind(item);
        let count: Option<i64> = look.fetch_optional(store.pool()).await?;
        Ok(count.unwrap_or_default().cast_unsigned())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_keeps_the_contract() {
    let server = Server::new(PrivateServer::postgres(), 12);
    run(&Postgres(server, PostgresOptions::default()))
        .await
        .assert_passed();
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_with_proofs_keeps_the_contract_killed_at_every_step() {
    let server = Server::new(PrivateServer::postgres(), 1);
    run(&Postgres(server, PostgresOptions::default().write_proofs()))
        .await
        .assert_passed();
}

/// E2: if a commit is repeated, only the row of proof shows whether the first one was applied.
#[tokio::test(flavor = "multi_thread")]
async fn mariadb_keeps_the_contract() {
    let server = Server::new(PrivateServer::mariadb(), 12);
    run(&MariaDb(server)).await.assert_passed();
}

#[tokio::test(flavor = "multi_thread")]
async fn mariadb_keeps_the_contract_killed_at_every_step() {
    let server = Server::new(PrivateServer::mariadb(), 1);
    run(&MariaDb(server)).await.assert_passed();
}
