//! How the agent hands out messages and steps: concurrency, timeouts, outages and shutdowns.

use std::time::Duration;

use serde_json::{Value, json};
use synod_conformance::PrivateServer;
use synod_rigs::eventually;
use synod_rigs::process::{ChildProcess, ReservedPort, Signal, command};
use synod_sdk_tests::sql::{Sql, join_script};
use synod_sdk_tests::wire::Wire;
use synod_sdk_tests::worker::{Worker, check_concurrency};
use synod_sdk_tests::{Engine, World, relay};

use crate::{adapter, mysql};

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn all_workers_run_at_once_and_an_http_source_takes_its_options() {
    let (server, directory) = (PrivateServer::postgres().unwrap(), tempfile::tempdir().unwrap());
    let (url, socket) = (
        server.create_database("billing").unwrap(),
        directory.path().join("socket"),
    );
    let mut agent = command("synod");
    agent
        .args(["agent", "--name=billing", "--database", &url, "--listen"])
        .arg(&socket);
    agent.envs([
        ("SYNOD_SOURCES__WEB__URL", "http://127.0.0.1:0"),
        ("SYNOD_SOURCES__WEB__TOPICS", "hooks"),
        ("SYNOD_SOURCES__WEB__ID_HEADER", "Webhook-Id"),
        ("SYNOD_SOURCES__WEB__TRUST_ID", "true"),
    ]);
    let mut agent = ChildProcess::start("agent", agent, directory.path());
    let address = agent.line("source web").await;
    agent.line("listening").await;
    check_concurrency(&socket, &url, "placed", &url, "placed").await;

    let mut worker = Worker::subscribe(&socket, json!({ "topic": "hooks" })).await;
    let post = |body: &'static str| {
        let request = reqwest::Client::new().post(format!("http://{address}/hooks"));
        tokio::spawn(request.header("webhook-id", "17").body(body).send())
    };
    let first = post(r#"{"a":1,"b":2}"#);
    worker.next().await;
    let repeated = post(r#"{"b":2,"a":1}"#);
    worker.commit(&url).await;
    for response in [first, repeated] {
        assert_eq!(response.await.unwrap().unwrap().status(), 204);
    }
}

#[tokio::test]
#[ignore = "harness"]
async fn all_workers_run_at_once_over_http() {
    let port = ReservedPort::take();
    let url = format!("http://{}", port.address());
    let consumer = [
        ("URL", &*format!("{url}/placed")),
        ("TIMEOUT_MS", "300000"),
        ("MAX_REQUESTS", "32"),
    ];
    relay::check("placed", &consumer, &[("URL", &url), ("TOPICS", "placed")], None).await;
}

/// Otherwise it would never become a dead letter.
#[tokio::test] // Covers H9.
#[ignore = "harness"]
async fn message_that_keeps_crashing_the_application_uses_up_attempts() {
    let world = World::without_apps(adapter(Engine::Postgres)).await;
    let (socket, fields) = (world.socket(0), json!({ "database": "a", "topic": "placed" }));
    let mut worker = Worker::subscribe(&socket, fields.clone()).await;
    // The relay's first message may be a probe.
    world
        .query("a", "SELECT synod.publish('placed', 'harmless')")
        .await;
    worker.next().await;
    worker.commit(&world.login_url(0, "a")).await;

    world.query("a", "SELECT synod.publish('placed', 'fatal')").await;
    assert_eq!(worker.next().await, "fatal");
    drop(worker);
    // The application restarts before the agent closes the relay.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let mut worker = Worker::subscribe(&socket, fields).await;
    assert_eq!(worker.next().await, "fatal");
    let counted = "SELECT id FROM synod.synod_outbox WHERE body = 'fatal' AND failed_count > 0";
    assert_eq!(world.query("a", counted).await.len(), 1);
}

/// After 10 s without a result, a relay offers its lease, and the second agent takes it.
#[tokio::test]
#[ignore = "harness"]
async fn slow_handlers_run_once_and_outlast_a_change_of_the_lease_and_a_shutdown() {
    let mut world = World::without_apps(adapter(Engine::Postgres)).await;
    let subscribe = async |agent, kind: &str| {
        let fields = json!({ "database": "a", kind: "payment", "timeout_ms": 120_000 });
        Worker::subscribe(&world.socket(agent), fields).await
    };
    let send = async |text: &str| {
        world
            .query("a", &format!("SELECT synod.publish('payment', '{text}')"))
            .await;
        let mut wire = Wire::connect(&world.socket(1)).await.unwrap();
        let mut request = async |request| wire.request(&request).await.unwrap();
        request(json!({ "op": "begin" })).await;
        let step = request(json!({ "op": "try", "database": "a", "step": "payment", "input": text })).await;
        request(json!({ "op": "tried", "id": step["id"], "output": "null" })).await;
        assert_eq!(request(json!({ "op": "end" })).await["error"], Value::Null);
    };
    let (mut consumer, mut confirmer) = (subscribe(0, "topic").await, subscribe(0, "step").await);
    send("1").await;
    assert_eq!(
        tokio::join!(consumer.next(), confirmer.next()),
        ("1".into(), "1".into())
    );
    let mut transaction = Wire::connect(&world.socket(0)).await.unwrap();
    transaction
        .request(&json!({ "op": "begin", "deadline_ms": 120_000 }))
        .await
        .unwrap();

    // Each poll takes 5 s. The shutdown begins after 15 s, and lasts as long.
    let (mut other_consumer, mut other_confirmer) = (subscribe(1, "topic").await, subscribe(1, "step").await);
    for round in 0..6 {
        if round == 3 {
            world.agents[0].as_ref().unwrap().signal(Signal::TERM);
        }
        assert_eq!(
            tokio::join!(other_consumer.poll(), other_confirmer.poll()),
            (None, None)
        );
    }
    send("2").await;
    assert_eq!(
        tokio::join!(other_consumer.next(), other_confirmer.next()),
        ("2".into(), "2".into())
    );

    for (mut consumer, mut confirmer) in [(consumer, confirmer), (other_consumer, other_confirmer)] {
        consumer.commit(&world.login_url(0, "a")).await;
        confirmer.end(Value::Null).await;
    }
    assert_eq!(
        transaction.request(&json!({ "op": "end" })).await.unwrap()["error"],
        Value::Null
    );
    assert_eq!(world.agents[0].take().unwrap().wait().await, Some(0));
    eventually("all results are recorded", async || {
        world
            .query("a", "SELECT id FROM synod.synod_outbox")
            .await
            .is_empty()
    })
    .await;
}

#[tokio::test]
#[ignore = "harness"]
async fn database_that_cannot_begin_costs_a_message_no_attempt() {
    let world = World::without_apps(adapter(Engine::Postgres)).await;
    let fields = json!({ "database": "a", "topic": "own", "timeout_ms": 5000 });
    let mut worker = Worker::subscribe(&world.socket(0), fields).await;
    let before_work = |code: &str| json!({ "code": code, "enlist_timeout_ms": 4000 });
    for (error, is_late, failed_count) in [
        // This comes first, because it would be free too once another message has failed.
        (before_work("42501"), false, "1"),
        (before_work("0A000"), false, "0"),
        (before_work("28P01"), false, "0"),
        (before_work("08006"), false, "0"),
        (json!({ "code": "57P03" }), false, "0"),
        (before_work(""), true, "0"),
        (json!({ "code": "08006" }), false, "0"),
        (json!({ "retryable": true, "enlist_timeout_ms": 1 }), true, "1"),
    ] {
        // After this many attempts, the backoff keeps the message from being repeated during its case.
        let publish = "DELETE FROM synod.synod_outbox; SELECT synod.publish('own', 'body'); \
                       UPDATE synod.synod_outbox SET attempt_count = 20";
        world.query("a", publish).await;
        worker.next().await;
        if is_late {
            tokio::time::sleep(Duration::from_secs(5)).await;
        }
        worker.end(error.clone()).await;
        let recorded = eventually("the failure is recorded", async || {
            let select = "SELECT failed_count::text FROM synod.synod_outbox WHERE reason !~ 'no result'";
            world.query("a", select).await.pop()
        });
        assert_eq!(recorded.await, failed_count, "{error}");
    }
}

/// The work would fail there on stale rows with its own error, which spends attempts and keeps the connection.
#[tokio::test]
#[ignore = "harness"]
async fn work_does_not_begin_on_a_former_primary_or_with_a_dropped_login() {
    let world = World::without_apps(adapter(Engine::Postgres)).await;
    let other = PrivateServer::postgres().unwrap();
    let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
    // Stands for a demotion that the agent has not noticed yet.
    let read_only = world.login_url(0, "a") + "?options=-cdefault_transaction_read_only%3Don";
    let read_only = Sql::connect(&read_only).await.unwrap();
    let former_primary = Sql::connect(&other.create_database("a").unwrap()).await.unwrap();
    let mut dropped = Sql::connect(&world.database_url("a")).await.unwrap();
    dropped
        .run("CREATE ROLE expired; SET SESSION AUTHORIZATION expired")
        .await
        .unwrap();
    world.query("a", "DROP ROLE expired").await;
    for mut sql in [former_primary, read_only, dropped] {
        sql.run("BEGIN").await.unwrap();
        wire.request(&json!({ "op": "begin" })).await.unwrap();
        let scripts = wire
            .request(&json!({ "op": "branch", "database": "a" }))
            .await
            .unwrap();
        let begin = join_script(&scripts, &scripts["begin"], false);
        let failure = sql.run(&begin).await.unwrap_err();
        let error = json!({ "message": failure.to_string(), "code": "42704", "enlist_timeout_ms": 29_000 });
        let ended = wire
            .request(&json!({ "op": "end", "error": error }))
            .await
            .unwrap();
        assert_eq!(ended["error"], "retry", "{ended}");
    }
}

/// Both checks fail with the same error number.
#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn former_primary_is_an_outage_but_a_wrong_server_is_not_on_mysql() {
    let world = World::without_apps(adapter(mysql())).await;
    let other = match mysql() {
        Engine::MySql => PrivateServer::mysql(),
        _ => PrivateServer::mariadb(),
    };
    let other = other.unwrap();
    let mut sql = Sql::connect(&other.create_database("a").unwrap()).await.unwrap();
    let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
    for (read_only, kind) in [("OFF", "failed"), ("ON", "retry")] {
        sql.run(&format!("SET GLOBAL read_only = {read_only}"))
            .await
            .unwrap();
        wire.request(&json!({ "op": "begin" })).await.unwrap();
        let scripts = wire
            .request(&json!({ "op": "branch", "database": "a" }))
            .await
            .unwrap();
        let message = sql
            .run(scripts["begin"][0].as_str().unwrap())
            .await
            .unwrap_err()
            .to_string();
        let error = json!({ "message": message, "code": "1231", "enlist_timeout_ms": 29_000 });
        let ended = wire
            .request(&json!({ "op": "end", "error": error }))
            .await
            .unwrap();
        assert_eq!(ended["error"], kind, "{ended}");
    }
}
