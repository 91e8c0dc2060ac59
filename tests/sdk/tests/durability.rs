//! The agent reports only what the synchronous standby has (T25).

use serde_json::{Value, json};
use synod_rigs::eventually;
use synod_sdk_tests::sql::{Sql, join_script};
use synod_sdk_tests::wire::Wire;
use synod_sdk_tests::worker::Worker;
use synod_sdk_tests::{Engine, World, standby};

use crate::adapter;

#[tokio::test] // Covers T25.
#[ignore = "needs PostgreSQL"]
async fn agent_reports_only_what_the_standby_has() {
    let mut world = World::without_apps(adapter(Engine::Postgres)).await;
    scripts_raise_synchronous_commit(&world).await;

    world.query("a", "GRANT pg_read_all_stats TO shop").await;
    for agent in world.agents.iter_mut().filter_map(Option::take) {
        agent.kill().await;
    }
    let standby = standby::start_synchronous(&world.server).await;
    // The four cases below wait for the standby at the same time.
    world
        .start_agent_with(0, &[("SYNOD_DATABASES__A__MAX_CONNECTIONS", "20")])
        .await;
    let begin = json!({ "op": "begin" });
    let reply = insert(&world, &begin, "healthy", true).await;
    assert!(reply["error"].is_null(), "{reply}");
    let subscription = json!({ "database": "a", "topic": "own", "timeout_ms": 120_000 });
    let mut worker = Worker::subscribe(&world.socket(0), subscription).await;
    world.query("a", "SELECT synod.publish('own', 'body')").await;
    worker.next().await;
    let barrier = new_barrier(&world).await;

    standby.kill().unwrap();
    let pending = async || {
        world
            .query("a", "SELECT failed_count FROM synod.synod_outbox")
            .await
    };
    standby::with_cancelled_waits(&world.server, async {
        worker.commit(&world.login_url(0, "a")).await;
        let (with_receipt, listed, step) = tokio::join!(
            insert(&world, &begin, "with-receipt", true),
            insert(&world, &begin, "listed", false),
            insert(&world, &barrier, "step", false),
        );
        let (_, repeated_step) = open(&world, &barrier).await;
        for (reply, error) in [
            (with_receipt, "retry"),
            (listed, "retry"),
            (step, "in_doubt"),
            (repeated_step, "in_doubt"),
        ] {
            assert_eq!(reply["error"], error, "{reply}");
            assert!(reply["message"].to_string().contains("standbys"), "{reply}");
        }
        assert_eq!(
            pending().await,
            ["0"],
            "the message is neither acknowledged nor failed"
        );
    })
    .await;

    standby.start().unwrap();
    standby::await_state(&world.server, "sync").await;
    assert_eq!(open(&world, &barrier).await.1, json!({ "output": "null" }));
    eventually("the message is acknowledged", async || pending().await.is_empty()).await;
    assert_eq!(world.ledgers("").await[0], ["healthy", "step"]);
}

async fn scripts_raise_synchronous_commit(world: &World) {
    for (level, expected) in [
        ("off", "on"),
        ("local", "on"),
        ("remote_write", "on"),
        ("remote_apply", "remote_apply"),
    ] {
        for opening in [json!({ "op": "begin" }), new_barrier(world).await] {
            let url = format!(
                "{}?options=-c%20synchronous_commit%3D{level}",
                world.login_url(0, "a")
            );
            let (mut wire, _) = open(world, &opening).await;
            let (mut sql, scripts) = begin_branch(&mut wire, &url).await;
            // The last statement prepares or commits.
            let end = join_script(&scripts, &scripts["end"], false);
            sql.run(end.rsplit_once(';').unwrap().0).await.unwrap();
            assert_eq!(
                sql.run("SHOW synchronous_commit").await.unwrap(),
                [expected],
                "{opening}"
            );
            assert_eq!(sql.run("COMMIT; SHOW synchronous_commit").await.unwrap(), [level]);
        }
    }
}

async fn new_barrier(world: &World) -> Value {
    let (_, opening) = open(world, &json!({ "op": "begin" })).await;
    let id = format!("{}/1/1/1", opening["gtid"].as_str().unwrap());
    json!({ "op": "barrier", "database": "a", "id": id, "phase": "try", "input": "1" })
}

async fn open(world: &World, opening: &Value) -> (Wire, Value) {
    let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
    let reply = wire.request(opening).await.unwrap();
    (wire, reply)
}

async fn begin_branch(wire: &mut Wire, url: &str) -> (Sql, Value) {
    let mut sql = Sql::connect(url).await.unwrap();
    let scripts = wire
        .request(&json!({ "op": "branch", "database": "a" }))
        .await
        .unwrap();
    let begin = join_script(&scripts, &scripts["begin"], false);
    sql.run(&format!("BEGIN; {begin}")).await.unwrap();
    (sql, scripts)
}

/// Inserts a row in a new scope, and returns the reply to `end`.
async fn insert(world: &World, opening: &Value, id: &str, with_receipt: bool) -> Value {
    let (mut wire, _) = open(world, opening).await;
    let (mut sql, scripts) = begin_branch(&mut wire, &world.login_url(0, "a")).await;
    sql.run(&format!("INSERT INTO ledger VALUES ('{id}')"))
        .await
        .unwrap();
    let end = join_script(&scripts, &scripts["end"], with_receipt);
    let receipt = sql.run(&end).await.unwrap().pop();
    wire.request(&json!({ "op": "end", "branches": { "a": { "receipt": receipt } } }))
        .await
        .unwrap()
}
