//! No statement on a request's, a message's or a poll's path reads more than it needs, whatever Synod's tables hold.
//!
//! A test fills the tables, runs the features through the agent and through the library, and counts the rows that the server has
//! read meanwhile. A single scan of any one kind of row exceeds the budget.

mod features;
mod rows;

use std::time::{Duration, Instant};

use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::testing::Coordinator;
use synod_conformance::PrivateServer;
use synod_rigs::eventually_within;
use synod_sdk_tests::Engine;
use synod_sdk_tests::application::effects_table;
use synod_sdk_tests::sql::Sql;

use crate::mysql;
use features::Agent;

/// The number of rows of each kind.
const ROW_COUNT: u64 = 30_000;

/// What the features may read, and what the periodic work may read in addition.
const BUDGET: u64 = ROW_COUNT / 2;
const BUDGET_PER_SECOND: u64 = 1000;

const SETTLE_TIMEOUT: Duration = Duration::from_secs(300);

struct AgedDatabase {
    url: String,
    engine: Engine,
    coordinator: Coordinator,
    _server: PrivateServer,
}

impl AgedDatabase {
    async fn start(engine: Engine) -> Self {
        let (server, options) = match engine {
            Engine::Postgres => (
                PrivateServer::postgres(),
                "TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'en-US'",
            ),
            Engine::MariaDb => (PrivateServer::mariadb(), "COLLATE utf8mb4_unicode_ci"),
            Engine::MySql => (PrivateServer::mysql(), "COLLATE utf8mb4_unicode_ci"),
        };
        let server = server.unwrap();
        let settings = match engine {
            Engine::Postgres => [("autovacuum", "off")],
            // Rows that the engine rejects itself would not be counted.
            Engine::MariaDb | Engine::MySql => [("optimizer_switch", "index_condition_pushdown=off")],
        };
        server.start_with(&settings).unwrap();
        server
            .sql(&format!("CREATE DATABASE shop {options}"), None)
            .unwrap();
        let url = format!("{}/shop", server.url());
        server.sql(effects_table(&url), Some("shop")).unwrap();
        Self {
            url,
            engine,
            coordinator: Coordinator::start().await.unwrap(),
            _server: server,
        }
    }

    async fn query(&self, script: &str) -> Vec<String> {
        let mut sql = Sql::connect(&self.url).await.unwrap();
        if self.engine == Engine::Postgres {
            sql.run("SET search_path = public, synod").await.unwrap();
        }
        sql.run(script).await.expect(script)
    }

    /// Returns how many rows and index entries the server has read. On PostgreSQL, it first waits for all clients to leave,
    /// because they report their counts late.
    async fn read_count(&self) -> u64 {
        let count = match self.engine {
            Engine::Postgres => {
                let others = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
                eventually_within(SETTLE_TIMEOUT, "all clients have left", async || {
                    self.query(others).await.is_empty()
                })
                .await;
                "SELECT sum(seq_tup_read) + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes) FROM pg_stat_user_tables"
            }
            Engine::MariaDb => {
                "SELECT sum(variable_value) FROM information_schema.global_status WHERE variable_name LIKE 'Handler_read%'"
            }
            Engine::MySql => {
                "SELECT variable_value FROM performance_schema.global_status WHERE variable_name = 'Innodb_rows_read'"
            }
        };
        self.query(count).await[0].parse().unwrap()
    }

    async fn assert_reads_little(&self, what: &str, features: impl Future<Output = ()>) {
        // Opening the database reads these, however little it holds.
        let startup_count = match self.engine {
            Engine::Postgres => 0,
            Engine::MariaDb | Engine::MySql => rows::LOCK_SLOT_COUNT,
        };
        let (before, began_at) = (self.read_count().await, Instant::now());
        features.await;
        let budget = startup_count + BUDGET + BUDGET_PER_SECOND * began_at.elapsed().as_secs();
        let count = self.read_count().await - before;
        println!("{what}: {count} rows of {budget}");
        assert!(
            count < budget,
            "{what} has read {count} rows, but the budget is {budget}"
        );
    }

    /// Runs the features in a runtime of their own, whose end closes all connections.
    async fn run_library(&self) {
        let (url, engine, address) = (
            self.url.clone(),
            self.engine,
            self.coordinator.address().to_owned(),
        );
        let features = async move {
            match engine {
                Engine::Postgres => {
                    features::run_library(PostgresDatabase::open(&url).await.unwrap(), &address).await;
                }
                Engine::MariaDb | Engine::MySql => {
                    features::run_library(MySqlDatabase::open(&url).await.unwrap(), &address).await;
                }
            }
        };
        let run = || tokio::runtime::Runtime::new().unwrap().block_on(features);
        tokio::task::spawn_blocking(run).await.unwrap();
    }
}

async fn check(engine: Engine) {
    let database = AgedDatabase::start(engine).await;
    let start_agent = async || Agent::start(&database.url, database.coordinator.address()).await;
    let agent = start_agent().await;
    database.query(&rows::fill_script(engine)).await;
    // A relay reads each blocked row once, to set it aside.
    let active = "SELECT sequence FROM synod_outbox WHERE id LIKE 'blocked%' AND NOT is_held LIMIT 64";
    eventually_within(SETTLE_TIMEOUT, "the blocked rows are held", async || {
        database.query(active).await.len() < 64
    })
    .await;
    agent.stop().await;

    for statistics in ["missing", "fresh"] {
        if statistics == "fresh" {
            database.query(&rows::analyze_script(engine)).await;
        }
        database.query(rows::forget_deleted_rows_script(engine)).await;
        let through_agent = async {
            let agent = start_agent().await;
            agent.run_features().await;
            agent.stop().await;
        };
        let what = |interface| format!("{interface}, with {statistics} statistics,");
        database
            .assert_reads_little(&what("the agent"), through_agent)
            .await;
        database
            .assert_reads_little(&what("the library"), database.run_library())
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "harness"]
async fn features_read_few_rows_of_aged_tables_on_postgres() {
    check(Engine::Postgres).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn features_read_few_rows_of_aged_tables_on_mysql() {
    check(mysql()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn indexed_text_columns_have_the_collation_of_the_scripts() {
    let database = AgedDatabase::start(Engine::Postgres).await;
    drop(PostgresDatabase::open(&database.url).await.unwrap());
    let collations = "SELECT DISTINCT collname FROM pg_index JOIN pg_class ON pg_class.oid = indrelid \
                      JOIN pg_collation ON pg_collation.oid = ANY (indcollation) WHERE relnamespace = 'synod'::regnamespace";
    assert_eq!(database.query(collations).await, ["C"]);
}
