//! The schema changes that the page for MySQL allows while a service runs (E12). The statements are read from the guide.
//!
//! Each case has its own tables. They must end up as if the statement and the branch had run one after the other.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt as _, stream};
use serde_json::{Value, json};
use sqlx::mysql::{MySqlDatabaseError, MySqlRow};
use sqlx::{AssertSqlSafe, MySqlConnection, Row as _};
use synod::resource::{BranchContext, FinishResult, PrepareResult, ResourceManager as _};
use synod::stores::mysql::{MySqlDatabase, MySqlOptions, MySqlTransaction};
use synod_conformance::PrivateServer;
use synod_rigs::cluster::Cluster;
use synod_rigs::eventually;
use synod_rigs::markdown;
use synod_sdk_tests::wire::Wire;
use tempfile::TempDir;

use super::agent::Agent;
use super::newer_mariadb::is_at_least;
use super::{connect, run};
use crate::{CLUSTER_ID, COUNT, is_mariadb, retry_until_ok};

const GUIDE: &str = include_str!("../../../../coordinator/docs/databases/mysql.md");

const TABLES: &str = "CREATE TABLE customers (id INT PRIMARY KEY); INSERT INTO customers VALUES (1), (2); \
     CREATE TABLE orders (id INT PRIMARY KEY, note VARCHAR(20) DEFAULT 'none', quantity INT, customer_id INT); \
     INSERT INTO orders VALUES (1, 'a', 10, 1), (2, 'b', 20, 1), (3, 'c', 30, 1)";

/// It is valid before and after every change, and has the same effect in either order.
const WORK: &str = "UPDATE orders SET quantity = 11 WHERE id = 1; DELETE FROM orders WHERE id = 2; \
     INSERT INTO orders (id, quantity, customer_id) VALUES (4, 40, 2)";

/// A deadline that no case reaches.
const DEADLINE: Duration = Duration::from_secs(240);

const LOCK_WAIT_TIMEOUT: u16 = 1205;

/// The number of cases that run concurrently, unless they only wait for a timeout.
const CONCURRENT_CASES: usize = 4;

/// Whose connection a branch runs on. MariaDB detaches an SDK's branch when it is prepared, and the library's only when its
/// connection ends. MySQL detaches both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    Library,
    Sdk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Commit,
    Abort,
}

#[derive(Clone, Copy, Debug)]
enum BranchSchedule {
    PreparedBeforeChange,
    PreparedWhileChangeWaits,
    BegunDuringChange,
}

/// What a schema change waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lock {
    Metadata,
    InnoDb,
}

/// A database whose tables are written by branches of the library and of an agent.
struct Service {
    url: String,
    store: MySqlDatabase,
    agent: Agent,
    _cluster: Cluster,
    server: PrivateServer,
    _directory: TempDir,
}

/// One case's copy of the tables.
struct Tables {
    url: String,
    /// Ends the name of each table.
    suffix: String,
}

struct Branch {
    /// Whether the branch keeps its metadata locks once it is prepared.
    keeps_metadata_locks: bool,
    state: BranchState,
}

enum BranchState {
    Library {
        store: MySqlDatabase,
        context: BranchContext,
        /// `None` once the branch is prepared.
        tx: Option<Box<MySqlTransaction>>,
    },
    Sdk {
        wire: Wire,
        connection: MySqlConnection,
        scripts: Value,
    },
}

/// A statement, an outcome, and the [contents](Tables::contents) that they must leave.
struct Case {
    statement: &'static str,
    outcome: Outcome,
    expected: Vec<String>,
}

#[tokio::test(flavor = "multi_thread")] // Covers E12.
async fn documented_changes_wait_for_branches_and_keep_their_outcomes() {
    let service = Service::start().await;
    let cases = service.cases(documented_statements()).await;
    for client in [Client::Library, Client::Sdk] {
        for schedule in [
            BranchSchedule::PreparedBeforeChange,
            BranchSchedule::PreparedWhileChangeWaits,
            BranchSchedule::BegunDuringChange,
        ] {
            let check = async |case: &Case| {
                let contents = service.change_beside_branch(case, client, schedule).await;
                case.assert_left(&contents, &format!("{client:?}, {schedule:?}"));
            };
            stream::iter(&cases)
                .for_each_concurrent(CONCURRENT_CASES, check)
                .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")] // Covers E12.
async fn documented_changes_that_time_out_can_be_repeated() {
    let service = Service::start().await;
    let cases = service.cases(documented_statements()).await;
    for client in [Client::Library, Client::Sdk] {
        let prepared = service.prepare_each(&cases, client).await;
        let checks = prepared.into_iter().map(async |(case, tables, branch)| {
            let contents = tables.time_out_and_repeat(case, branch).await;
            case.assert_left(&contents, &format!("{client:?}"));
        });
        join_all(checks).await;
    }
}

/// A restart leaves no difference between the library's branches and an SDK's.
#[tokio::test(flavor = "multi_thread")] // Covers E12.
async fn documented_changes_keep_the_outcomes_of_branches_that_survived_a_crash() {
    let service = Service::start().await;
    let cases = service.cases(documented_statements()).await;
    let mut waiting = service.prepare_each(&cases, Client::Library).await;
    let mut timing_out = service.prepare_each(&cases, Client::Library).await;
    service.server.start().unwrap();
    for (_, _, branch) in waiting.iter_mut().chain(&mut timing_out) {
        branch.keeps_metadata_locks = !is_mariadb();
    }

    let checks = waiting.into_iter().map(async |(case, tables, branch)| {
        let finish =
            async |is_done: &Cell<bool>| tables.finish_once_blocking(branch, case.outcome, is_done).await;
        tables.change_during(case.statement, finish).await.unwrap();
        case.assert_left(&tables.contents().await, "waiting");
    });
    stream::iter(checks)
        .for_each_concurrent(CONCURRENT_CASES, |check| check)
        .await;
    let checks = timing_out.into_iter().map(async |(case, tables, branch)| {
        case.assert_left(&tables.time_out_and_repeat(case, branch).await, "timing out");
    });
    join_all(checks).await;
}

/// The branch writes only the referenced table, and its outcome decides whether the key is valid.
#[tokio::test(flavor = "multi_thread")] // Covers E12.
async fn new_foreign_key_is_validated_against_the_outcome_of_a_branch() {
    let service = Service::start().await;
    let statement = documented_statements().find(|statement| statement.contains("ADD FOREIGN KEY"));
    for client in [Client::Library, Client::Sdk] {
        for (outcome, expected_error) in [(Outcome::Commit, Some(1452)), (Outcome::Abort, None)] {
            let (tables, mut branch) = (service.create_tables().await, service.begin(client).await);
            branch
                .run(&tables.sql("DELETE FROM customers WHERE id = 1"))
                .await;
            branch.prepare().await;
            let finish = async |is_done: &Cell<bool>| {
                let is_blocked = async || {
                    assert!(!is_done.get(), "the statement did not wait");
                    let waiter_count =
                        tables.waiter_count(Lock::Metadata).await + tables.waiter_count(Lock::InnoDb).await;
                    (waiter_count > 0).then_some(())
                };
                eventually("the statement waits", is_blocked).await;
                branch.finish(outcome).await;
            };
            let changed = tables.change_during(statement.unwrap(), finish).await;
            assert_eq!(changed.err(), expected_error, "{client:?}, {outcome:?}");
        }
    }
}

/// E11: shows that these tests can detect a lost branch, and that `LOCK=SHARED` is still needed.
#[tokio::test(flavor = "multi_thread")] // Covers E11.
async fn online_copy_loses_a_committed_branch_on_newer_mariadb() {
    if !is_at_least(super::SERVER.url(), "110200").await {
        return;
    }
    let service = Service::start().await;
    let statement = "ALTER TABLE orders MODIFY quantity BIGINT, ALGORITHM=COPY, LOCK=NONE";
    let cases = service.cases([statement].into_iter()).await;
    let [committed, aborted] = &cases[..] else {
        panic!("a statement has two cases");
    };
    for schedule in [
        BranchSchedule::PreparedBeforeChange,
        BranchSchedule::BegunDuringChange,
    ] {
        let contents = service
            .change_beside_branch(committed, Client::Sdk, schedule)
            .await;
        assert_eq!(contents, aborted.expected, "{schedule:?}");
    }
}

/// Returns the guide's `SET` statement, followed by its schema changes.
fn documented_lines() -> impl Iterator<Item = &'static str> {
    let (_, section) = GUIDE
        .split_once("# Schema changes on MySQL and MariaDB\n")
        .unwrap();
    let block = markdown::blocks(section, "sql").next().unwrap();
    block
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with("--"))
}

fn documented_statements() -> impl Iterator<Item = &'static str> {
    documented_lines().skip(1)
}

impl Case {
    fn assert_left(&self, contents: &[String], situation: &str) {
        let (statement, outcome) = (self.statement, self.outcome);
        assert_eq!(contents, self.expected, "{statement} ({situation}, {outcome:?})");
    }
}

impl Service {
    async fn start() -> Self {
        let (server, directory) = (crate::start_mysql().unwrap(), tempfile::tempdir().unwrap());
        let mut cluster = Cluster::new("schema-changes", directory.path()).with_stable_leader();
        cluster.start_all().await;
        let url = server.create_database("shop").unwrap();
        // The timeout also applies to a branch that queues behind a schema change.
        let store = MySqlOptions::default()
            .lock_timeout(DEADLINE)
            .open(&url)
            .await
            .unwrap();
        store.identity(Some(CLUSTER_ID)).await.unwrap();
        // The library's branches have no coordinator, so the agent keeps its own tables in another database.
        let agent_url = server.create_database("agent").unwrap();
        Self {
            store,
            agent: Agent::start_with(&agent_url, &["--endpoints", &cluster.addresses()])
                .await
                .unwrap(),
            url,
            _cluster: cluster,
            server,
            _directory: directory,
        }
    }

    /// Returns a commit and an abort for each statement.
    async fn cases(&self, statements: impl Iterator<Item = &'static str>) -> Vec<Case> {
        let mut cases = Vec::new();
        for statement in statements {
            let tables = self.create_tables().await;
            tables.run(statement).await;
            let without_work = tables.contents().await;
            tables.run(WORK).await;
            let with_work = tables.contents().await;
            assert_ne!(with_work, without_work);
            let outcomes = [(Outcome::Commit, with_work), (Outcome::Abort, without_work)];
            cases.extend(outcomes.map(|(outcome, expected)| Case {
                statement,
                outcome,
                expected,
            }));
        }
        assert!(!cases.is_empty());
        cases
    }

    async fn create_tables(&self) -> Tables {
        let tables = Tables {
            url: self.url.clone(),
            suffix: format!("_x{}x", COUNT.fetch_add(1, Ordering::Relaxed)),
        };
        tables.run(TABLES).await;
        tables
    }

    async fn begin(&self, client: Client) -> Branch {
        let state = match client {
            Client::Library => {
                let (store, context) = (self.store.clone(), crate::branch(DEADLINE));
                let tx = Some(Box::new(store.begin(&context).await.unwrap()));
                BranchState::Library { store, context, tx }
            }
            Client::Sdk => {
                let mut wire = self.agent.connect().await.unwrap();
                let begin = json!({ "op": "begin", "deadline_ms": DEADLINE.as_secs() * 1000 });
                eventually("the agent has a coordinator", async || {
                    wire.request(&begin).await.unwrap()["error"].is_null()
                })
                .await;
                let scripts = wire.request(&json!({ "op": "branch" })).await.unwrap();
                let mut connection = connect(&self.url).await;
                run_script(&mut connection, &scripts["begin"]).await;
                BranchState::Sdk {
                    wire,
                    connection,
                    scripts,
                }
            }
        };
        Branch {
            keeps_metadata_locks: client == Client::Library || !is_mariadb(),
            state,
        }
    }

    async fn prepare_each<'a>(&self, cases: &'a [Case], client: Client) -> Vec<(&'a Case, Tables, Branch)> {
        let mut prepared = Vec::new();
        for case in cases {
            let (tables, mut branch) = (self.create_tables().await, self.begin(client).await);
            branch.run(&tables.sql(WORK)).await;
            branch.prepare().await;
            prepared.push((case, tables, branch));
        }
        prepared
    }

    /// Returns the contents of the tables afterwards. Phase 2 runs while the statement waits, if that waits at all.
    async fn change_beside_branch(
        &self,
        case: &Case,
        client: Client,
        schedule: BranchSchedule,
    ) -> Vec<String> {
        let (tables, mut branch) = (self.create_tables().await, self.begin(client).await);
        let (work, mut blocker) = (tables.sql(WORK), connect(&self.url).await);
        match schedule {
            BranchSchedule::PreparedBeforeChange => {
                branch.run(&work).await;
                branch.prepare().await;
            }
            BranchSchedule::PreparedWhileChangeWaits => branch.run(&work).await,
            BranchSchedule::BegunDuringChange => {
                let lock_row = tables.sql("BEGIN; SELECT * FROM orders WHERE id = 3 FOR UPDATE");
                run(&mut blocker, &lock_row).await.unwrap();
            }
        }
        let beside = async |is_done: &Cell<bool>| {
            match schedule {
                BranchSchedule::PreparedBeforeChange => {}
                BranchSchedule::PreparedWhileChangeWaits => {
                    tables.wait_for_waiters(Lock::Metadata, 1, is_done).await;
                    branch.prepare().await;
                }
                // The branch queues behind the statement, which waits for the blocker. So it gets the table at the first
                // moment at which the statement allows writes, however short that phase is.
                BranchSchedule::BegunDuringChange => {
                    tables.wait_for_waiters(Lock::Metadata, 1, is_done).await;
                    let unblock = async {
                        tables.wait_for_waiters(Lock::Metadata, 2, is_done).await;
                        run(&mut blocker, "COMMIT").await.unwrap();
                    };
                    tokio::join!(branch.run(&work), unblock);
                    tables.wait_for_waiters(Lock::Metadata, 1, is_done).await;
                    branch.prepare().await;
                }
            }
            tables.finish_once_blocking(branch, case.outcome, is_done).await;
        };
        let changed = tables.change_during(case.statement, beside).await;
        assert_eq!(changed, Ok(()), "{} ({client:?}, {schedule:?})", case.statement);
        tables.contents().await
    }
}

impl Tables {
    fn sql(&self, sql: &str) -> String {
        let rename = |sql: String, table| sql.replace(table, &format!("{table}{}", self.suffix));
        ["orders", "customers", "refunds"]
            .into_iter()
            .fold(sql.to_owned(), rename)
    }

    async fn run(&self, sql: &str) -> Vec<MySqlRow> {
        let script = sqlx::raw_sql(AssertSqlSafe(self.sql(sql)));
        script.fetch_all(&mut connect(&self.url).await).await.expect(sql)
    }

    /// Runs a schema change. Returns the number of its error.
    async fn change(&self, statement: &str) -> Result<(), u16> {
        let changed = run(&mut connect(&self.url).await, &self.sql(statement)).await;
        changed.map_err(|error| {
            let error = error.as_database_error().expect(statement);
            error.downcast_ref::<MySqlDatabaseError>().number()
        })
    }

    /// Runs a schema change concurrently with `beside`, whose argument says whether the change has ended.
    async fn change_during(&self, statement: &str, beside: impl AsyncFnOnce(&Cell<bool>)) -> Result<(), u16> {
        let is_done = Cell::new(false);
        let change = async {
            let changed = self.change(statement).await;
            is_done.set(true);
            changed
        };
        tokio::join!(change, Box::pin(beside(&is_done))).0
    }

    /// Follows the guide while a branch stays in doubt for longer than the timeout. Returns the contents afterwards.
    async fn time_out_and_repeat(&self, case: &Case, branch: Branch) -> Vec<String> {
        let (set_timeouts, statement) = (documented_lines().next().unwrap(), case.statement);
        let changed = self.change(&format!("{set_timeouts} {statement}")).await;
        branch.finish(case.outcome).await;
        if changed.is_err() || statement.starts_with("ALTER") {
            assert_eq!(changed, Err(LOCK_WAIT_TIMEOUT), "{statement}");
            self.run(statement).await;
        }
        self.contents().await
    }

    async fn finish_once_blocking(&self, branch: Branch, outcome: Outcome, is_done: &Cell<bool>) {
        let lock = match branch.keeps_metadata_locks {
            true => Lock::Metadata,
            false => Lock::InnoDb,
        };
        self.wait_for_waiters(lock, 1, is_done).await;
        branch.finish(outcome).await;
    }

    /// Also returns once the schema change has ended.
    async fn wait_for_waiters(&self, lock: Lock, count: usize, is_done: &Cell<bool>) {
        eventually("the statements wait for a lock", async || {
            is_done.get() || self.waiter_count(lock).await >= count
        })
        .await;
    }

    /// Counts the statements on these tables that wait. `information_schema.innodb_trx` is stale while it is polled.
    async fn waiter_count(&self, lock: Lock) -> usize {
        if lock == Lock::InnoDb {
            let status = text(&self.run("SHOW ENGINE INNODB STATUS").await[0], "Status");
            let waits = status.split("TRX HAS BEEN WAITING").skip(1);
            let locks = waits.filter_map(|wait| wait.lines().nth(1));
            return locks.filter(|lock| lock.contains(&self.suffix)).count();
        }
        let is_waiter = |row: &&MySqlRow| {
            text(row, "State").contains("metadata lock") && text(row, "Info").contains(&self.suffix)
        };
        self.run("SHOW PROCESSLIST")
            .await
            .iter()
            .filter(is_waiter)
            .count()
    }

    /// Returns the definition and the rows of `orders`, and the server's check of its indexes. The first query waits for
    /// phase 2, and the second uses the index on `quantity` if there is one.
    async fn contents(&self) -> Vec<String> {
        let queries = "SELECT * FROM orders ORDER BY id FOR UPDATE; \
             SELECT quantity, id FROM orders WHERE quantity > 0 ORDER BY quantity; \
             SHOW CREATE TABLE orders; CHECK TABLE orders; SHOW TABLES LIKE 'refunds'";
        let describe = |row: &MySqlRow| {
            let values = Vec::from_iter((0..row.len()).map(|column| text(row, column)));
            values.join(" | ").replace(&self.suffix, "")
        };
        self.run(queries).await.iter().map(describe).collect()
    }
}

impl Branch {
    async fn run(&mut self, sql: &str) {
        match &mut self.state {
            BranchState::Library { tx, .. } => run(tx.as_mut().unwrap(), sql).await.unwrap(),
            BranchState::Sdk { connection, .. } => run(connection, sql).await.unwrap(),
        }
    }

    async fn prepare(&mut self) {
        match &mut self.state {
            BranchState::Library { store, context, tx } => {
                let vote = store.prepare(context, *tx.take().unwrap()).await;
                assert!(matches!(vote, Ok(PrepareResult::Durable)), "{vote:?}");
            }
            BranchState::Sdk {
                connection, scripts, ..
            } => run_script(connection, &scripts["end"]).await,
        }
    }

    /// The agent may still be running phase 2 when this returns.
    async fn finish(self, outcome: Outcome) {
        match self.state {
            BranchState::Library { store, context, .. } => {
                let finished = retry_until_ok(async || match outcome {
                    Outcome::Commit => store.commit(&context.branch).await,
                    Outcome::Abort => store.abort(&context.branch).await,
                });
                assert_eq!(finished.await, FinishResult::Applied);
            }
            BranchState::Sdk { mut wire, .. } => {
                let error = (outcome == Outcome::Abort).then(|| json!({ "message": "rejected" }));
                let ended = wire
                    .request(&json!({ "op": "end", "error": error }))
                    .await
                    .unwrap();
                assert!(outcome == Outcome::Abort || ended["error"].is_null(), "{ended}");
            }
        }
    }
}

async fn run_script(connection: &mut MySqlConnection, script: &Value) {
    for statement in script.as_array().unwrap() {
        run(connection, statement.as_str().unwrap()).await.unwrap();
    }
}

fn text(row: &MySqlRow, column: impl sqlx::ColumnIndex<MySqlRow>) -> String {
    let value: Option<Vec<u8>> = row.get_unchecked(column);
    value.map_or_else(
        || "NULL".to_owned(),
        |value| String::from_utf8_lossy(&value).into_owned(),
    )
}
