//! What the agent does with a client that is wrong.

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use synod_processes::eventually;
use synod_sdk_tests::sql::{Sql, join_script};
use synod_sdk_tests::wire::Wire;
use synod_sdk_tests::{Engine, World};
use tokio::net::UnixStream;

use crate::adapter;

/// In `expected`, the string `*` stands for any value.
fn matches(expected: &Value, actual: &Value) -> bool {
    match expected.as_object() {
        Some(fields) => fields.iter().all(|(name, value)| {
            actual
                .get(name)
                .map_or(value.is_null(), |other| matches(value, other))
        }),
        None => expected == "*" || expected == actual,
    }
}

async fn check_vectors(world: &World) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../participant/sdk/vectors.json");
    let vectors: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    for (name, exchanges) in vectors["sessions"].as_object().unwrap() {
        let (mut wire, mut previous) = (
            Wire::new(UnixStream::connect(world.socket(0)).await.unwrap()),
            Value::Null,
        );
        for exchange in exchanges.as_array().unwrap() {
            let mut request = exchange["send"]
                .as_str()
                .map_or_else(|| exchange["send"].to_string(), str::to_owned);
            for field in ["gtid", "call", "id"] {
                request = request.replace(&format!("\"${field}\""), &previous[field].to_string());
            }
            wire.write(&request).await.unwrap();
            let reply = wire.read().await.unwrap();
            assert!(
                matches(&exchange["receive"], &reply),
                "{name}: {request} got {reply}"
            );
            for (field, value) in reply.as_object().unwrap() {
                previous[field] = value.clone();
            }
            if exchange["closed"] == true {
                wire.read().await.unwrap_err();
            }
        }
    }
}

/// Begins a branch on `a`, whose `begin` script runs on a connection to `url`. Returns the `end` script.
async fn enlist(world: &World, url: &str, id: &str) -> (Wire, Sql, String) {
    enlist_in(world, json!({ "op": "begin" }), url, id).await
}

/// Like [`enlist`], in the scope that the request `opening` opens.
async fn enlist_in(world: &World, opening: Value, url: &str, id: &str) -> (Wire, Sql, String) {
    let (mut wire, mut sql) = (
        Wire::connect(&world.socket(0)).await.unwrap(),
        Sql::connect(url).await.unwrap(),
    );
    wire.request(&opening).await.unwrap();
    let scripts = wire
        .request(&json!({ "op": "branch", "database": "a" }))
        .await
        .unwrap();
    let script = |name: &str| join_script(&scripts, &scripts[name], false);
    sql.run(&format!(
        "BEGIN; {}; INSERT INTO ledger VALUES ('{id}')",
        script("begin")
    ))
    .await
    .unwrap();
    (wire, sql, script("end"))
}

/// An SDK rolls back at the deadline, and when it gives up a request to its agent. If the agent terminated the
/// connection at the same moment, it could hit the next borrower.
async fn check_application_has_time_to_roll_back(world: &World) {
    let began_at = Instant::now();
    let gtid = Wire::connect(&world.socket(0))
        .await
        .unwrap()
        .request(&json!({ "op": "begin" }))
        .await
        .unwrap()["gtid"]
        .take();
    let id = format!("{}/1/1/1", gtid.as_str().unwrap());
    let barrier = json!({ "op": "barrier", "database": "a", "id": id, "phase": "try", "input": "1" });
    let cases = [
        ("transaction", json!({ "op": "begin" }), None),
        ("handler", barrier, None),
        (
            "deadline",
            json!({ "op": "begin", "deadline_ms": 5000 }),
            Some(began_at + Duration::from_secs(5)),
        ),
    ];
    let check = async |(name, opening, deadline): (&str, Value, Option<Instant>)| {
        let (wire, mut sql, _) = enlist_in(world, opening, &world.login_url(0, "a"), name).await;
        let ended_at = deadline.unwrap_or_else(Instant::now);
        // Without a deadline of its own, the case disconnects.
        let _wire = deadline.map(move |_| wire);
        sql.run("SELECT pg_sleep(15)").await.expect_err(name);
        assert!(ended_at.elapsed() > Duration::from_millis(900), "{name}");
    };
    futures::future::join_all(cases.map(check)).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn t24_agent_believes_no_client() {
    let world = World::without_apps(adapter(Engine::Postgres)).await;
    let (url, end) = (world.login_url(0, "a"), json!({ "op": "end" }));
    check_vectors(&world).await;
    check_application_has_time_to_roll_back(&world).await;

    // A client that reports success without preparing loses its connection.
    let (mut wire, mut sql, script) = enlist(&world, &url, "unprepared").await;
    assert_eq!(wire.request(&end).await.unwrap()["error"], "failed");
    sql.run(&script).await.unwrap_err();

    // A wrong receipt rolls back even a branch that is prepared.
    let (mut wire, mut sql, script) = enlist(&world, &url, "wrong-receipt").await;
    sql.run(&script).await.unwrap();
    let claim = json!({ "op": "end", "branches": { "a": { "receipt": "1" } } });
    let reply = wire.request(&claim).await.unwrap();
    assert!(reply["message"].to_string().contains("receipt"), "{reply}");

    // An overlong line ends only its own scope, whose prepared branch is rolled back.
    let (mut healthy, mut healthy_sql, healthy_script) = enlist(&world, &url, "healthy").await;
    let (mut wire, mut sql, script) = enlist(&world, &url, "malformed").await;
    sql.run(&script).await.unwrap();
    _ = wire.write(&"x".repeat(3 << 20)).await;
    assert_eq!(
        wire.read().await.unwrap()["message"],
        "a request has at most 2097152 bytes"
    );
    healthy_sql.run(&healthy_script).await.unwrap();
    assert_eq!(healthy.request(&end).await.unwrap()["visible"], true);

    // No agent would look for a branch in another database, or could finish one of another role (T11).
    world.query("a", "CREATE ROLE other SUPERUSER LOGIN").await;
    let other_role = format!("postgres://other@{}", url.split_once('@').unwrap().1);
    for url in [world.login_url(0, "b"), other_role] {
        let (_wire, mut sql, script) = enlist(&world, &url, "elsewhere").await;
        let error = sql.run(&script).await.unwrap_err().to_string();
        assert!(error.contains("give both the same"), "{error}");
    }
    assert_eq!(world.ledgers("").await, [vec!["healthy"], vec![]]);

    // A message stays until its deduplication row exists.
    let mut worker = Wire::connect(&world.socket(0)).await.unwrap();
    worker
        .request(&json!({ "op": "subscribe", "database": "a", "topic": "own" }))
        .await
        .unwrap();
    world.query("a", "SELECT synod.publish('own', 'body')").await;
    for attempt in [1, 2] {
        let mut job = json!({});
        while job["message"].is_null() {
            job = worker.request(&json!({ "op": "next" })).await.unwrap();
        }
        assert_eq!(job["message"]["attempt"], attempt);
        worker.request(&end).await.unwrap();
    }
}

/// Returns the reply to `one_phase` for a branch that has inserted this id, and its joined script.
async fn ask_for_one_phase(world: &World, deadline_ms: u64, id: &str) -> (Wire, Sql, Value, String) {
    // On a busy machine, the agent may report the transaction as running first.
    eventually("the agent allows a one-phase commit", async || {
        let begin = json!({ "op": "begin", "deadline_ms": deadline_ms });
        let (mut wire, sql, _) = enlist_in(world, begin, &world.login_url(0, "a"), id).await;
        let reply = wire
            .request(&json!({ "op": "one_phase", "branches": {} }))
            .await
            .unwrap();
        let script = join_script(&reply, reply.get("end")?, false);
        Some((wire, sql, reply, script))
    })
    .await
}

#[tokio::test]
#[ignore = "harness"]
async fn t15_agent_enforces_the_deadline_of_a_one_phase_commit_and_needs_no_coordinator() {
    let mut world = World::without_apps(adapter(Engine::Postgres)).await;
    let (mut wire, mut sql, _, script) = ask_for_one_phase(&world, 4000, "paused").await;
    // This waits for the row's lock.
    world.query("a", "INSERT INTO ledger VALUES ('paused')").await;
    sql.run(&script).await.unwrap_err();
    let reply = wire.request(&json!({ "op": "finish" })).await.unwrap();
    assert_eq!(reply["reason"], "deadline", "{reply}");

    for replica in 1..=3 {
        world.cluster.kill(replica).await;
    }
    eventually("the agent rejects calls", async || {
        let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
        wire.request(&json!({ "op": "begin" })).await.unwrap();
        let call = json!({ "op": "call", "method": "POST", "target": "http://stock/" });
        (wire.request(&call).await.unwrap()["error"] == "retry").then_some(())
    })
    .await;
    let (_wire, mut sql, reply, script) = ask_for_one_phase(&world, 30_000, "alone").await;
    sql.run(&script).await.unwrap();
    let mut other = Wire::connect(&world.socket(1)).await.unwrap();
    let resolved = other
        .request(&json!({ "op": "resolve", "gtid": reply["id"] }))
        .await
        .unwrap();
    assert_eq!(resolved["outcome"], "committed", "{resolved}");

    // A branch that needs two phases does not wait for the coordinator with its rows locked.
    let (mut wire, mut sql, script) = enlist(&world, &world.login_url(0, "a"), "prepared").await;
    sql.run(&script).await.unwrap();
    assert_eq!(
        wire.request(&json!({ "op": "end" })).await.unwrap()["error"],
        "retry"
    );
    assert_eq!(world.ledgers("").await[0], ["alone", "paused"]);
}

/// With a binary log, a crash leaves a one-phase commit in this state; see `findings`.
#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn t24_agent_commits_a_handler_that_mariadb_has_left_prepared() {
    let world = World::without_apps(adapter(Engine::MariaDb)).await;
    let id = format!("{}/1/1/1", world.cluster.participant().await.begin().gtid());
    let barrier = json!({ "op": "barrier", "database": "a", "id": id, "phase": "try", "input": "1" });
    let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
    wire.request(&barrier).await.unwrap();
    let scripts = wire.request(&json!({ "op": "branch" })).await.unwrap();
    let script = |name: &str| {
        serde_json::from_value::<Vec<String>>(scripts[name].clone())
            .unwrap()
            .join(";")
    };
    let whole = format!(
        "{}; INSERT INTO ledger VALUES ('handled'); {}",
        script("begin"),
        script("end")
    );
    let (until_commit, _) = whole.split_once(" ONE PHASE").unwrap();
    let mut sql = Sql::connect(&world.login_url(0, "a")).await.unwrap();
    sql.run(&until_commit.replace("XA COMMIT", "XA PREPARE"))
        .await
        .unwrap();

    world.server.kill().unwrap();
    world.server.start().unwrap();
    assert_eq!(world.ledgers("handled").await[0], ["handled"]);
}
