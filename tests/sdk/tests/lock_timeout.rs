//! How long the waits last that the deadlock detector cannot see, and what ends them.

use std::time::{Duration, Instant};

use futures::future::join;
use serde_json::{Value, json};
use synod_rigs::eventually;
use synod_sdk_tests::application::{begin_work, publish_script, request};
use synod_sdk_tests::sql::{Sql, join_script};
use synod_sdk_tests::wire::Wire;
use synod_sdk_tests::{Engine, World};

use crate::{adapter, mysql};

const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Half of the default deadline. A wait that is shorter was not ended by that deadline.
const LONG_BEFORE_THE_DEADLINE: Duration = Duration::from_secs(15);

const READ: &str = "SELECT count FROM counters WHERE id = 3";

/// A scope at the first agent, with the application's connection to the database `a`.
struct Scope {
    wire: Wire,
    sql: Sql,
    scripts: Value,
}

impl Scope {
    async fn open(world: &World, opening: Value) -> Self {
        let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
        let is_worker = opening["op"] == "subscribe";
        request(&mut wire, opening).await.unwrap();
        if is_worker {
            let publish = publish_script(&world.database_url("a"), "events", 0..1, 1);
            world.query("a", &publish).await;
            request(&mut wire, json!({ "op": "next" })).await.unwrap();
        }
        let branch = json!({ "op": "branch", "database": "a" });
        let scripts = request(&mut wire, branch).await.unwrap();
        let sql = Sql::connect(&world.login_url(0, "a")).await.unwrap();
        Self { wire, sql, scripts }
    }

    /// Opens an initiator's scope, and runs a statement in its branch.
    async fn begin(world: &World, statement: &str) -> Self {
        let mut scope = Self::open(world, json!({ "op": "begin" })).await;
        scope.begin_work(statement).await.unwrap();
        scope
    }

    async fn begin_work(&mut self, statement: &str) -> sqlx::Result<()> {
        begin_work(&mut self.sql, &self.scripts, statement).await
    }

    async fn run_end_script(&mut self) {
        let end = join_script(&self.scripts, &self.scripts["end"], true);
        self.sql.run(&end).await.unwrap();
    }

    async fn roll_back(&mut self) {
        match self.scripts["rollback"].as_array() {
            None => _ = self.sql.run("ROLLBACK").await.unwrap(),
            Some(statements) => {
                // The first statement fails if the server has ended the transaction.
                _ = self.sql.run(statements[0].as_str().unwrap()).await;
                let others = join_script(&self.scripts, &statements[1..].into(), false);
                self.sql.run(&others).await.unwrap();
            }
        }
    }

    /// Runs a statement, and commits or aborts. Returns `committed`, or the database's code and the agent's verdict.
    async fn finish_with(mut self, statement: &str) -> String {
        let Err(error) = self.sql.run(statement).await else {
            self.run_end_script().await;
            let end = json!({ "op": "end", "branches": { "a": { "start_us": 0 } } });
            request(&mut self.wire, end).await.unwrap();
            return "committed".to_owned();
        };
        self.roll_back().await;
        let code = code_of(&error);
        let end = json!({ "op": "end", "error": { "message": error.to_string(), "code": code } });
        let reply = self.wire.request(&end).await.unwrap();
        format!("{code} {}", reply["error"].as_str().unwrap())
    }
}

fn code_of(error: &sqlx::Error) -> String {
    let error = error.as_database_error().expect("the server has responded");
    match error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        Some(error) => error.number().to_string(),
        None => error.code().unwrap().into_owned(),
    }
}

async fn start(engine: Engine) -> World {
    let mut world = World::without_apps(adapter(engine)).await;
    let lock_timeout_ms = LOCK_TIMEOUT.as_millis().to_string();
    for index in [0, 1] {
        world.agents[index].take().unwrap().kill().await;
        let variables = [("SYNOD_LOCK_TIMEOUT_MS", &*lock_timeout_ms)];
        world.start_agent_with(index, &variables).await;
    }
    world
}

/// Returns the request that opens each kind of scope.
async fn openings(world: &World) -> [Value; 4] {
    let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
    let begun = request(&mut wire, json!({ "op": "begin" })).await.unwrap();
    let step = format!("{}/1/1/1", begun["gtid"].as_str().unwrap());
    [
        json!({ "op": "begin" }),
        json!({ "op": "begin", "mode": "read_only" }),
        json!({ "op": "barrier", "database": "a", "id": step, "phase": "try", "input": "1" }),
        json!({ "op": "subscribe", "database": "a", "topic": "events" }),
    ]
}

async fn assert_lasts<T>(shortest: Duration, work: impl Future<Output = T>) -> T {
    let began_at = Instant::now();
    let ended = tokio::time::timeout(LONG_BEFORE_THE_DEADLINE, work).await;
    assert!(began_at.elapsed() >= shortest, "{:?}", began_at.elapsed());
    ended.expect("the wait ends long before the deadline")
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn lock_timeout_ends_waits_for_a_table_on_postgres() {
    let world = start(Engine::Postgres).await;
    check_each_scope_waits_for_a_locked_table(&world).await;
    check_deadlock_through_a_schema_change(&world).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn lock_timeout_ends_waits_for_a_table_on_mysql() {
    let world = start(mysql()).await;
    check_each_scope_waits_for_a_locked_table(&world).await;
    check_deadlock_through_a_schema_change(&world).await;
}

async fn check_each_scope_waits_for_a_locked_table(world: &World) {
    let (lock, timeout_code) = match world.adapter.engine {
        Engine::Postgres => ("BEGIN; LOCK TABLE counters", "55P03"),
        Engine::MySql | Engine::MariaDb => ("LOCK TABLES counters WRITE", "1205"),
    };
    let mut holder = Sql::connect(&world.database_url("a")).await.unwrap();
    holder.run(lock).await.unwrap();
    let waits = openings(world).await.map(async |opening| {
        let mut scope = Scope::open(world, opening.clone()).await;
        let waited = assert_lasts(LOCK_TIMEOUT, scope.begin_work(READ)).await;
        assert_eq!(code_of(&waited.unwrap_err()), timeout_code, "{opening}");
    });
    futures::future::join_all(waits).await;
}

/// `ALTER TABLE` waits for a transaction's first branch, and its second branch queues behind that statement.
async fn check_deadlock_through_a_schema_change(world: &World) {
    let engine = world.adapter.engine;
    let mut first = Scope::open(world, json!({ "op": "begin", "key": "first" })).await;
    first
        .begin_work("UPDATE counters SET count = 1 WHERE id = 0")
        .await
        .unwrap();
    // An earlier call's branch is prepared, and on MySQL it keeps its metadata locks.
    if engine == Engine::MySql {
        first.run_end_script().await;
    }
    let altering = world.query("a", "ALTER TABLE counters ADD COLUMN note INT");
    let calling = async {
        let find_waiter = match engine {
            Engine::Postgres => "SELECT pid FROM pg_locks WHERE NOT granted AND mode = 'AccessExclusiveLock'",
            Engine::MySql | Engine::MariaDb => {
                "SELECT info FROM information_schema.processlist WHERE state LIKE '%metadata lock' AND info LIKE 'ALTER%'"
            }
        };
        let is_waiting = async || world.query("a", find_waiter).await.pop();
        eventually("the schema change waits", is_waiting).await;

        let call = json!({ "op": "call", "method": "POST", "target": "http://stock/reserve" });
        let call = request(&mut first.wire, call).await.unwrap();
        let joining = json!({ "op": "join", "method": "POST", "headers": call["headers"], "key": "second" });
        let mut second = Scope::open(world, joining).await;
        second.begin_work("SELECT 1").await.unwrap();
        let ending = second.finish_with("UPDATE counters SET count = 1 WHERE id = 1");
        let ended = assert_lasts(LOCK_TIMEOUT, ending).await;
        let abort = json!({ "op": "end", "error": { "message": "the call has failed" } });
        first.wire.request(&abort).await.unwrap();
        ended
    };
    let (_, ended) = join(altering, calling).await;
    let expected = match engine {
        Engine::Postgres => "55P03 retry",
        Engine::MySql | Engine::MariaDb => "1205 retry",
    };
    assert_eq!(ended, expected);
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn scopes_restore_the_timeouts_of_their_connection_on_mysql() {
    let world = start(mysql()).await;
    let mut names = vec![
        "innodb_lock_wait_timeout",
        "lock_wait_timeout",
        "net_write_timeout",
        "wait_timeout",
    ];
    if mysql() == Engine::MariaDb {
        names.extend([
            "idle_transaction_timeout",
            "idle_write_transaction_timeout",
            "idle_readonly_transaction_timeout",
        ]);
    }
    let assignments = (700..)
        .zip(&names)
        .map(|(value, name)| format!("{name} = {value}"));
    let configure = format!("SET SESSION {}", Vec::from_iter(assignments).join(", "));
    let show = format!("SELECT CONCAT_WS(' ', @@{})", names.join(", @@"));

    for opening in openings(&world).await {
        let mut scope = Scope::open(&world, opening.clone()).await;
        scope.sql.run(&configure).await.unwrap();
        let own = scope.sql.run(&show).await.unwrap();
        scope.begin_work(READ).await.unwrap();
        scope.roll_back().await;
        assert_eq!(scope.sql.run(&show).await.unwrap(), own, "{opening}");
        scope.begin_work(READ).await.unwrap();
        scope.run_end_script().await;
        assert_eq!(scope.sql.run(&show).await.unwrap(), own, "{opening}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn deadlocks_through_named_locks_end_as_documented_on_mysql() {
    let world = start(mysql()).await;
    check_lock_timeout_ends_a_cycle_of_a_named_lock_and_a_row(&world).await;
    check_server_ends_a_cycle_of_two_named_locks(&world).await;
    check_only_its_own_timeout_or_the_deadline_ends_get_lock(&world).await;
}

fn get_lock(name: &str, timeout_s: u64) -> String {
    format!("SELECT GET_LOCK('{name}', {timeout_s})")
}

async fn check_lock_timeout_ends_a_cycle_of_a_named_lock_and_a_row(world: &World) {
    let update = "UPDATE counters SET count = count + 1 WHERE id = 0";
    let lock = get_lock("report", 60);
    let waits_for_row = Scope::begin(world, &lock).await;
    let waits_for_name = Scope::begin(world, update).await;
    let ending = join(
        waits_for_row.finish_with(update),
        waits_for_name.finish_with(&lock),
    );
    let ended = <[String; 2]>::from(assert_lasts(LOCK_TIMEOUT, ending).await);
    assert_eq!(ended, ["1205 retry", "committed"]);
}

async fn check_server_ends_a_cycle_of_two_named_locks(world: &World) {
    let [left, right] = ["left", "right"].map(|name| get_lock(name, 60));
    let (one, other) = (
        Scope::begin(world, &left).await,
        Scope::begin(world, &right).await,
    );
    let ending = join(one.finish_with(&right), other.finish_with(&left));
    let mut ended = <[String; 2]>::from(assert_lasts(Duration::ZERO, ending).await);
    ended.sort();
    let victim = match mysql() {
        Engine::MySql => "3058 retry",
        _ => "1213 retry",
    };
    assert_eq!(ended, [victim, "committed"]);
}

/// The holder is idle, as it is while it waits for a call or for another server, so the server sees no cycle.
async fn check_only_its_own_timeout_or_the_deadline_ends_get_lock(world: &World) {
    let _holder = Scope::begin(world, &get_lock("held", 0)).await;
    let limit = 2 * LOCK_TIMEOUT;
    let with_timeout = async {
        let mut waiter = Scope::begin(world, "SELECT 1").await;
        let lock = get_lock("held", limit.as_secs());
        assert_eq!(assert_lasts(limit, waiter.sql.run(&lock)).await.unwrap(), ["0"]);
    };
    let with_deadline = assert_lasts(limit, async {
        let opening = json!({ "op": "begin", "deadline_ms": limit.as_millis() });
        let mut waiter = Scope::open(world, opening).await;
        // The agent terminates the connection. Depending on the server, the statement fails or returns null before that.
        _ = waiter.begin_work(&get_lock("held", 60)).await;
        waiter.sql.run("SELECT 1").await.unwrap_err();
    });
    join(with_timeout, with_deadline).await;
}
