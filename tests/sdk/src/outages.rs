//! What an SDK does at a switchover (rule 17), behind a gateway (rule 18), with the reply to another request (rule 19),
//! and when its agent shuts down.

use serde_json::{Value, json};
use synod_rigs::eventually;

use crate::rules::{insert, return_to_first_agent};
use crate::safety::{error_reply, new_id, refused_call, row_count, run};
use crate::tap::Point;
use crate::{Engine, World};

/// Replaces the agent's scripts with ones that fail as on a former primary, and name their connection in the error.
pub(crate) async fn check_failed_scripts(world: &World) {
    let is_postgres = world.adapter.engine == Engine::Postgres;
    let (sessions, cases) = match is_postgres {
        true => (
            "SELECT pid::text FROM pg_stat_activity",
            [
                ("begin", "0A000", "retry"),
                ("end", "57P03", "retry"),
                ("begin", "42501", "aborted"),
            ],
        ),
        false => (
            "SELECT CAST(id AS CHAR) FROM information_schema.processlist",
            [
                ("begin", "1836", "retry"),
                ("end", "1290", "retry"),
                ("begin", "1142", "aborted"),
            ],
        ),
    };
    for (script, code, outcome) in cases {
        let mut scripts = json!({ "begin": ["SELECT 1"], "end": [] });
        scripts[script] = match is_postgres {
            true => json!([format!(
                "DO $$ BEGIN RAISE SQLSTATE '{code}' USING MESSAGE = concat('session=', pg_backend_pid(), '='); END $$"
            )]),
            false => json!([
                "SET @text = CONCAT('session=', CONNECTION_ID(), '=')",
                format!("SIGNAL SQLSTATE '42000' SET MYSQL_ERRNO = {code}, MESSAGE_TEXT = @text"),
            ]),
        };
        world.taps[0].replace_scripts(scripts);
        let message = world
            .expect(outcome, json!([{ "sql": "SELECT 1", "database": "a" }]))
            .await;
        world.taps[0].disarm();
        // A pooler keeps its own connection to the server.
        if outcome == "retry" && world.pooler.is_none() {
            let (_, rest) = message.split_once("session=").expect(&message);
            let session = rest.split('=').next().unwrap().to_owned();
            let is_closed = async || (!world.query("a", sessions).await.contains(&session)).then_some(());
            eventually(&format!("the connection is closed after {code}"), is_closed).await;
        }
    }
    world.expect("committed", json!([insert("a", &new_id())])).await;
}

pub(crate) async fn check_statuses(world: &World) {
    let step = || json!({ "step": new_id() });
    let expect_status = async |status: u16, ops: Value| {
        let response = run(world, ops).await;
        assert_eq!(
            (&response["outcome"], &response["status"]),
            (&json!("retry"), &json!(status)),
            "{response}"
        );
    };
    expect_status(503, json!([world.call(json!([])), refused_call(world)])).await;
    expect_status(500, json!([step(), refused_call(world)])).await;

    // Only the agent knew of the callee's step.
    world.taps[0].cut_at(Point::Request("end"));
    expect_status(500, json!([world.call([step()])])).await;
    return_to_first_agent(world).await;

    let respond = |status: u16| json!({ "status": status });
    for (ops, status, is_retryable) in [
        (json!([respond(503)]), 503, true),
        (json!([step(), respond(503)]), 500, true),
        (json!([step(), respond(504)]), 500, false),
        (json!([step(), refused_call(world)]), 500, true),
    ] {
        let txn = world.peer.participant.begin();
        let request = world.http.post(format!("{}/join", world.url(1)));
        let response = txn.send(request.json(&json!({ "ops": ops }))).await.unwrap();
        let error = txn.commit().await.unwrap_err();
        assert_eq!(
            (response.status().as_u16(), synod::is_retryable(&error)),
            (status, is_retryable),
            "{ops}: {error}"
        );
    }

    let id = new_id();
    let call =
        json!({ "call": format!("{}/gateway", world.peer.url), "ops": [{ "step": id }, respond(503)] });
    let response = world
        .initiate(0, &json!({ "ops": [call], "max_attempts": 20 }))
        .await;
    assert_eq!(world.peer.count_notes(&format!("try {id}")), 3, "{response}");
}

/// The reply to an earlier request says nothing about this one, whether it reports a failure or a success.
pub(crate) async fn check_reply_numbers(world: &World) {
    let success = json!({ "visible": true, "ran_step": false });
    for (point, mut stale, outcome) in [
        (Point::Reply("end"), error_reply("failed", 500), "committed"),
        (Point::Request("end"), success, "retry"),
        (Point::Reply("lock"), error_reply("failed", 500), "retry"),
    ] {
        let id = new_id();
        stale["seq"] = 1.into();
        world.taps[0].reply_at(point, stale);
        world
            .expect(outcome, json!([{ "lock": id }, insert("a", &id)]))
            .await;
        assert_eq!(
            row_count(world, &id).await,
            usize::from(outcome == "committed"),
            "{point:?}"
        );
        world.expect("committed", json!([insert("a", &new_id())])).await;
        return_to_first_agent(world).await;
    }
}

/// Work that outlasts the drain of the only agent is reported as aborted, although no agent is left to resolve it.
pub async fn check_end_of_drain(world: &mut World) {
    for agent in world.agents.iter_mut().filter_map(Option::take) {
        agent.kill().await;
    }
    world
        .start_agent_with(0, &[("SYNOD_DRAIN_TIMEOUT_MS", "0")])
        .await;
    return_to_first_agent(world).await;
    let id = new_id();
    let hold = world.peer.hold.write().await;
    // Those with a branch find out through their databases.
    let running = [
        json!([{ "note": id }]),
        json!([insert("a", &id), { "note": id }]),
        json!([insert("b", &id), { "note": id }]),
    ];
    let running = running.map(|ops| tokio::spawn(run(world, ops)));
    let has_begun = async || (world.peer.count_notes(&id) == 3).then_some(());
    eventually("the transactions have begun", has_begun).await;
    assert_eq!(world.agents[0].take().unwrap().terminate().await, Some(0));
    drop(hold);

    for response in running {
        let response = response.await.unwrap();
        assert_eq!(response["outcome"], "retry", "{response}");
        assert!(
            response["message"].to_string().contains("drain_timeout_ms"),
            "{response}"
        );
    }
    assert_eq!(world.ledgers(&id).await, [[""; 0]; 2]);
    for index in [0, 1] {
        world.start_agent(index).await;
    }
}
