//! What the agent decides for a program with default settings: late locks, the wait for visibility, and what operators see of a
//! database's error.

use serde_json::{Value, json};
use synod_rigs::eventually;
use synod_rigs::process::{Signal, run};
use synod_sdk_tests::sql::{Sql, join_script};
use synod_sdk_tests::wire::Wire;
use synod_sdk_tests::{Engine, World};

use super::adapter;

/// Begins a transaction and its branch on `a`, after `setup` has chosen an isolation level. Returns the reply to `lock`.
async fn lock_in_branch(world: &World, setup: &str, has_statements: bool) -> Value {
    let (mut wire, scripts) = eventually("a branch is offered", async || {
        let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
        let scripts = wire.request(&json!({ "op": "begin" })).await.unwrap()["branches"]["a"].clone();
        scripts.is_object().then_some((wire, scripts))
    })
    .await;
    let mut sql = Sql::connect(&world.login_url(0, "a")).await.unwrap();
    sql.run(setup).await.unwrap();
    sql.run(&join_script(&scripts, &scripts["begin"], false))
        .await
        .unwrap();
    let branches = json!({ "a": { "has_statements": has_statements } });
    wire.request(&json!({ "op": "lock", "name": "invoice", "branches": branches }))
        .await
        .unwrap()
}

async fn check_late_locks(engine: Engine, set_level: &str, is_snapshot_at_begin: bool) {
    let world = World::without_apps(adapter(engine)).await;
    for (level, has_statements, is_granted) in [
        ("READ COMMITTED", true, true),
        ("REPEATABLE READ", true, false),
        ("SERIALIZABLE", true, false),
        ("REPEATABLE READ", false, !is_snapshot_at_begin),
    ] {
        let reply = lock_in_branch(&world, &format!("{set_level} {level}"), has_statements).await;
        let is_rejected = reply["error"] == "failed" && reply["message"].to_string().contains("snapshot");
        assert_eq!(
            (reply["token"].is_string(), is_rejected),
            (is_granted, !is_granted),
            "{level}: {reply}"
        );
    }
}

#[tokio::test] // Covers T32.
#[ignore = "needs PostgreSQL"]
async fn lock_after_a_snapshot_fails_on_postgres() {
    check_late_locks(Engine::Postgres, "BEGIN ISOLATION LEVEL", true).await;
}

#[tokio::test] // Covers T32.
#[ignore = "needs MariaDB"]
async fn lock_after_a_snapshot_fails_on_mariadb() {
    check_late_locks(Engine::MariaDb, "SET SESSION TRANSACTION ISOLATION LEVEL", false).await;
}

#[tokio::test] // Covers T16.
#[ignore = "needs PostgreSQL"]
async fn commit_outlasts_the_takeover_from_a_paused_or_killed_callee() {
    let mut world = World::start(adapter(Engine::Postgres)).await;
    let initiator = world.cluster.participant().await;
    for (id, signal) in [("paused", Signal::STOP), ("killed", Signal::KILL)] {
        let txn = initiator.begin();
        let insert = json!({ "sql": format!("INSERT INTO ledger VALUES ('{id}')"), "database": "b" });
        let request = world.http.post(format!("{}/join", world.url(1)));
        let response = txn.send(request.json(&json!({ "ops": [insert] }))).await.unwrap();
        assert_eq!(response.status(), 200);

        let voter = world.agents[1].as_mut().unwrap();
        voter.signal(signal);
        assert!(txn.commit().await.unwrap().is_visible(), "{id}");
        voter.signal(Signal::CONT);
        assert_eq!(
            world
                .query("b", &format!("SELECT id FROM ledger WHERE id = '{id}'"))
                .await,
            [id]
        );
    }
}

#[tokio::test] // Covers T31.
#[ignore = "needs PostgreSQL"]
async fn timeline_has_no_parameter_of_a_callees_statement() {
    let world = World::start(adapter(Engine::Postgres)).await;
    let initiator = world.cluster.participant().await;
    let txn = initiator.begin();
    let gtid = txn.gtid().to_string();
    let ops = json!([{ "sql": "UPDATE counters SET count = 'card-4111'", "database": "b" }]);
    let request = world.http.post(format!("{}/join", world.url(1)));
    let response = txn.send(request.json(&json!({ "ops": ops }))).await.unwrap();
    let body = response.text().await.unwrap();
    txn.abort(&format!("no stock: {body}")).await.unwrap();

    let shown = run(world.cluster.cli_command(None, &["txn", "get", &gtid])).await;
    let shown = String::from_utf8(shown.stdout).unwrap();
    let expected = "no stock: error returned from database: [code 22P02]\n";
    assert!(
        shown.contains(expected) && !shown.contains("card-4111"),
        "{shown}"
    );
}
