//! What the agent does with a client that is wrong.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use synod_rigs::{STEP_TIMEOUT, eventually};
use synod_sdk_tests::sql::{Sql, join_script};
use synod_sdk_tests::wire::Wire;
use synod_sdk_tests::worker::Worker;
use synod_sdk_tests::{Engine, World, schema};

use crate::adapter;

/// Begins a branch on `a`, whose `begin` script runs on a connection to `url`. Returns the `end` script.
async fn enlist(world: &World, url: &str, id: &str) -> (Wire, Sql, String) {
    enlist_in(world, json!({ "op": "begin" }), url, id).await
}

/// Like [`enlist`], in the scope that the request `opening` opens.
async fn enlist_in(world: &World, opening: Value, url: &str, id: &str) -> (Wire, Sql, String) {
    let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
    wire.request(&opening).await.unwrap();
    let (sql, end) = insert_in_branch(&mut wire, url, id).await;
    (wire, sql, end)
}

/// Like [`enlist`], in an open scope.
async fn insert_in_branch(wire: &mut Wire, url: &str, id: &str) -> (Sql, String) {
    let mut sql = Sql::connect(url).await.unwrap();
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
    (sql, script("end"))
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

#[tokio::test] // Covers T24.
#[ignore = "needs PostgreSQL"]
async fn agent_believes_no_client() {
    let world = World::without_apps(adapter(Engine::Postgres)).await;
    let (url, end) = (world.login_url(0, "a"), json!({ "op": "end" }));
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
}

#[tokio::test] // Covers T24.
#[ignore = "needs PostgreSQL"]
async fn message_stays_without_its_row_or_the_receipt_of_its_attempt() {
    let world = World::without_apps(adapter(Engine::Postgres)).await;
    let subscription = json!({ "database": "a", "topic": "own" });
    let mut worker = Worker::subscribe(&world.socket(0), subscription).await.0;
    let mut sql = Sql::connect(&world.login_url(0, "a")).await.unwrap();
    world.query("a", "SELECT synod.publish('own', 'body')").await;
    let mut receipt = None;
    // The first attempt reports no receipt, and each later one that of the previous attempt's scripts.
    for attempt in 1..=3 {
        let mut job = json!({});
        while job["messages"].is_null() {
            job = worker.request(&json!({ "op": "next" })).await.unwrap();
        }
        assert_eq!(job["messages"][0]["attempt"], attempt);
        let scripts = worker.request(&json!({ "op": "branch" })).await.unwrap();
        let end = json!({ "op": "end", "branches": { "a": { "receipt": receipt } } });
        worker.request(&end).await.unwrap();
        receipt = sql.run(scripts["receipt"].as_str().unwrap()).await.unwrap().pop();
    }
}

#[test] // Covers T24.
fn schema_rejects_what_the_protocol_does_not_have() {
    let request = json!({ "seq": 2, "op": "lock", "name": "stock" });
    schema::check_request(&request).unwrap();
    schema::check_reply(&request, &json!({ "seq": 2, "token": "7" })).unwrap();
    for wrong in [
        json!({ "op": "lock", "name": "stock" }),
        json!({ "seq": 2, "op": "lock" }),
        json!({ "seq": 2, "op": "begin", "deadline": 5 }),
        json!({ "seq": 2, "op": "finish" }),
    ] {
        schema::check_request(&wrong).expect_err(&wrong.to_string());
    }
    for wrong in [
        json!({ "seq": 1, "token": "7" }),
        json!({ "seq": 2, "token": 7 }),
        json!({ "seq": 2, "visible": true }),
    ] {
        schema::check_reply(&request, &wrong).expect_err(&wrong.to_string());
    }
}

/// A callee's scope used to end at its deadline, with a reply to an `end` that the application had not sent.
#[tokio::test] // Covers T24.
#[ignore = "needs PostgreSQL"]
async fn request_that_waits_until_the_deadline_gets_one_reply() {
    let mut world = World::without_apps(adapter(Engine::Postgres)).await;
    let proxy = world.proxy_first_agent().await;
    proxy.stall(|_| true);
    eventually(
        "the agent offers no scripts for the stalled database",
        async || {
            let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
            let opening = wire.request(&json!({ "op": "begin" })).await.unwrap();
            opening["branches"]["a"].is_null()
        },
    )
    .await;

    let branch = json!({ "op": "branch", "database": "a" });
    let first_try = json!({ "op": "try", "database": "a", "step": "payment", "input": "1" });
    let mut cases = vec![
        check_stalled_request(&world, StalledScope::Initiator, &branch),
        check_stalled_request(&world, StalledScope::Initiator, &first_try),
        check_stalled_request(&world, StalledScope::Callee, &first_try),
        check_stalled_request(&world, StalledScope::AbortedCallee, &branch),
    ];
    // At the deadline, the request's timer races with the scope's, so there are several callees.
    cases.extend((0..10).map(|_| check_stalled_request(&world, StalledScope::Callee, &branch)));
    let replies = tokio::time::timeout(STEP_TIMEOUT, futures::future::join_all(cases)).await;
    replies.expect("every request ends at its deadline");
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StalledScope {
    Initiator,
    Callee,
    /// Its caller aborts while the request is waiting.
    AbortedCallee,
}

/// Checks that the request fails, and that the connection's later requests get their own replies.
async fn check_stalled_request(world: &World, scope: StalledScope, request: &Value) {
    let mut opening = json!({ "op": "begin", "deadline_ms": 5000 });
    let end = json!({ "op": "end", "error": { "message": "gave up" } });
    let mut caller = Wire::connect(&world.socket(0)).await.unwrap();
    let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
    if scope != StalledScope::Initiator {
        caller.request(&opening).await.unwrap();
        let call = json!({ "op": "call", "method": "POST", "target": "http://stock/" });
        let call = caller.request(&call).await.unwrap();
        opening = json!({ "op": "join", "method": "POST", "headers": call["headers"] });
    }
    let reply = wire.request(&opening).await.unwrap();
    assert!(reply["gtid"].is_string(), "{reply}");

    let aborting = async {
        if scope == StalledScope::AbortedCallee {
            tokio::time::sleep(Duration::from_millis(500)).await;
            caller.request(&end).await.unwrap();
        }
    };
    let reply = tokio::join!(wire.request(request), aborting).0.unwrap();
    // Only the reply to `end` has `ran_step`.
    assert!(
        reply["error"].is_string() && reply["ran_step"].is_null(),
        "{reply}"
    );
    let reply = wire.request(&end).await.unwrap();
    assert!(
        reply["error"].is_string() && reply["ran_step"] == false,
        "{reply}"
    );
    let reply = wire.request(&json!({ "op": "begin" })).await.unwrap();
    assert!(reply["gtid"].is_string(), "{reply}");
}

#[tokio::test] // Covers T15.
#[ignore = "harness"]
async fn log_decides_a_transaction_with_one_branch() {
    let mut world = World::without_apps(adapter(Engine::Postgres)).await;
    let url = world.login_url(0, "a");
    for outcome in ["committed", "aborted"] {
        let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
        let opening = wire.request(&json!({ "op": "begin" })).await.unwrap();
        let (mut sql, script) = insert_in_branch(&mut wire, &url, outcome).await;
        sql.run(&script).await.unwrap();
        let gtid = opening["gtid"].as_str().unwrap();
        if outcome == "aborted" {
            let mut other = Wire::connect(&world.socket(1)).await.unwrap();
            other
                .request(&json!({ "op": "resolve", "gtid": gtid }))
                .await
                .unwrap();
        }
        let reply = wire.request(&json!({ "op": "end" })).await.unwrap();
        assert_eq!(reply["error"].is_null(), outcome == "committed", "{reply}");
        assert_eq!(
            world.cluster.cli(&["txn", "get", gtid]).await.1["status"],
            outcome
        );
    }
    assert_eq!(world.ledgers("").await[0], ["committed"]);

    for replica in 1..=3 {
        world.cluster.kill(replica).await;
    }
    eventually(
        "the agent rejects transactions before they lock a row",
        async || {
            let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
            let reply = wire.request(&json!({ "op": "begin" })).await.unwrap();
            reply["error"] == "retry"
        },
    )
    .await;
}

/// With a binary log, a crash leaves a handler's `XA COMMIT … ONE PHASE` in this state; see `findings`.
#[tokio::test] // Covers T24.
#[ignore = "needs PostgreSQL and MariaDB"]
async fn agent_commits_a_handler_that_mariadb_has_left_prepared() {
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
