//! A read-only route that is called without a transaction needs no agent, and keeps its guards (T15).

use serde_json::{Value, json};

use crate::rules::{independent, insert};
use crate::safety::{new_id, row_count, with};
use crate::{Engine, Escape, World};

/// The instance that serves the lookups, and whose agent is killed.
const APP: usize = 1;

/// More than a pool has connections.
const REPETITIONS: usize = 4;

/// Checks the route with and without its agent. It restarts that agent.
pub async fn check(world: &mut World) {
    let has_scope = !world.adapter.undetected.contains(&Escape::Lookup);
    if has_scope {
        callees_cannot_write(world).await;
        cannot_write(world).await;
    }
    world.agents[APP].take().unwrap().kill().await;
    reads(world).await;
    if has_scope {
        cannot_write(world).await;
        limits_end_with_the_route(world).await;
        lock_timeout_is_retryable(world).await;
    }
    world.start_agent(APP).await;
}

async fn callees_cannot_write(world: &World) {
    let call = |route: &str, ops: Value| json!({ "call": format!("{}{route}", world.url(0)), "ops": ops });
    let lookup = call("/read", json!([select("a")]));
    let ops = json!([independent("first"), select("a"), lookup, select("b"), lookup]);
    expect_status(world, 200, ops).await;

    let id = new_id();
    let write = call("", json!([insert("b", &id)]));
    for forbidden in [
        call("/read", json!([write])),
        write,
        json!({ "step": id }),
        json!({ "lock": id }),
    ] {
        expect_status(world, 500, json!([select("a"), forbidden])).await;
    }
    assert_eq!(row_count(world, &id).await, 0);
    assert_eq!(world.peer.count_notes(&format!("try {id}")), 0);
}

async fn reads(world: &World) {
    expect_status(world, 200, json!([])).await;
    for _ in 0..REPETITIONS {
        expect_status(world, 200, json!([select("a"), select("b")])).await;
        expect_status(world, 409, json!([select("a"), { "status": 409 }])).await;
    }
    // No transaction has kept the lock of its table.
    world
        .query("a", "ALTER TABLE counters ALTER COLUMN count SET DEFAULT 0")
        .await;
}

async fn cannot_write(world: &World) {
    let id = new_id();
    let write = insert("a", &id);
    let ignored = |sql: &str| with(statement(sql), "ignore", true);
    for ops in [
        json!([write]),
        json!([ignored("COMMIT"), write]),
        json!([ignored("ROLLBACK"), write]),
        json!([ignored("SET TRANSACTION READ WRITE"), write]),
        json!([statement(&format!("COMMIT; {}", write["sql"].as_str().unwrap()))]),
    ] {
        expect_status(world, 500, ops).await;
    }
    assert_eq!(row_count(world, &id).await, 0);
}

/// The server ends a statement at the deadline of 30 s, even without an agent. No deadlock detector sees its waits for locks,
/// so the lock timeout must end those.
async fn limits_end_with_the_route(world: &World) {
    let is_limited = match world.adapter.engine {
        Engine::Postgres => {
            "CAST(current_setting('statement_timeout') AS interval) BETWEEN '1s' AND '31s' \
             AND CAST(current_setting('lock_timeout') AS interval) BETWEEN '1s' AND '120s' \
             AND current_setting('application_name') ~ '^synod:[0-9]+ms'"
        }
        Engine::MySql => "@@max_execution_time BETWEEN 1000 AND 31000 AND @@lock_wait_timeout <= 120",
        Engine::MariaDb => "@@max_statement_time BETWEEN 1 AND 31 AND @@lock_wait_timeout <= 120",
    };
    // A subquery with two rows is an error.
    let require = |condition: &str| {
        format!("SELECT (SELECT 1 UNION ALL SELECT 2 FROM (SELECT 1) one WHERE NOT ({condition}))")
    };
    expect_status(world, 500, json!([statement(&require("1 = 2"))])).await;
    for _ in 0..REPETITIONS {
        expect_status(world, 200, json!([statement(&require(is_limited))])).await;
        let body = json!({ "sql": require(&format!("NOT ({is_limited})")) });
        let response = world.post(APP, "local", &body).await;
        assert_eq!(response["outcome"], "committed", "{response}");
    }
}

async fn lock_timeout_is_retryable(world: &World) {
    let raise = match world.adapter.engine {
        Engine::Postgres => "DO 'BEGIN RAISE lock_not_available; END'",
        Engine::MySql | Engine::MariaDb => "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1205",
    };
    expect_status(world, 503, json!([statement(raise)])).await;
}

async fn expect_status(world: &World, status: u16, ops: Value) {
    let request = world.http.post(format!("{}/read/join", world.url(APP)));
    let response = request.json(&json!({ "ops": ops })).send().await.unwrap();
    assert_eq!(response.status(), status, "{ops}: {:?}", response.text().await);
}

fn statement(sql: &str) -> Value {
    json!({ "sql": sql, "database": "a" })
}

fn select(database: &str) -> Value {
    json!({ "sql": "SELECT count FROM counters WHERE id = 1", "database": database })
}
