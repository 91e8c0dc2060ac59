//! The cases for rules 11 to 16, which keep an ordinary program's mistakes from committing wrong data.

use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::{Value, json};
use synod_rigs::eventually;

use crate::World;
use crate::rules::{insert, return_to_first_agent};
use crate::tap::Point;
use crate::world::HeldTransaction;

/// Panics if the adapter breaks the rule.
pub(crate) async fn check_rule(world: &World, rule: u32) {
    match rule {
        11 => {
            unenlisted_write_joins_or_fails(world).await;
            unenlisted_write_of_a_callee_or_barrier_does_not_commit_alone(world).await;
            unenlisted_message_of_an_aborted_transaction_is_not_delivered(world).await;
            write_after_the_scope_fails(world).await;
            local_transaction_does_not_commit_alone(world).await;
            work_outside_the_branch_commits_alone(world).await;
            branches_leave_a_connection_for_other_work(world).await;
        }
        12 => {
            work_runs_once_by_default(world).await;
            agent_decides_on_retries(world).await;
            failures_before_the_work_are_retried(world).await;
        }
        13 => {
            handler_without_a_response_aborts(world).await;
            running_work_prevents_the_commit(world).await;
        }
        14 => foreign_task_does_not_join(world).await,
        15 => unmarked_route_rejects_a_transaction(world).await,
        16 => {
            interrupted_commit_is_not_reported_as_aborted(world).await;
            commit_in_doubt_is_resolved_or_reported(world).await;
            barrier_without_a_reply_is_in_doubt(world).await;
            result_says_whether_writes_are_visible(world).await;
            call_without_a_response_can_be_discarded(world).await;
        }
        _ => unreachable!("there is no rule {rule}"),
    }
}

async fn unenlisted_write_joins_or_fails(world: &World) {
    let id = new_id();
    world
        .expect("aborted", json!([insert_on("pool", &id), fail()]))
        .await;
    assert_eq!(row_count(world, &id).await, 0);

    // An ignored error must not let the rest of the work commit.
    for is_ignored in [false, true] {
        let id = new_id();
        let unenlisted = with(insert_on("pool", &id), "ignore", is_ignored);
        let response = run(world, json!([insert("a", &format!("{id}-enlisted")), unenlisted])).await;
        if response["outcome"] == "committed" {
            assert_eq!(row_count(world, &id).await, 2);
        } else {
            let message = response["message"].to_string().to_lowercase();
            assert!(
                message.contains("enlist") && message.contains("outside"),
                "{response}"
            );
            assert_eq!(row_count(world, &id).await, 0);
        }
    }
}

async fn unenlisted_write_of_a_callee_or_barrier_does_not_commit_alone(world: &World) {
    let id = new_id();
    let unenlisted = insert_on("pool", &id);
    world
        .expect("aborted", json!([world.call([unenlisted.clone()]), fail()]))
        .await;

    let step = format!("{}/1/1/1", world.peer.participant.begin().gtid());
    let request = json!({ "id": step, "phase": "try", "input": 1, "ops": [unenlisted, fail()], "output": 1 });
    assert_eq!(world.post(0, "barrier", &request).await["outcome"], "aborted");
    assert_eq!(row_count(world, &id).await, 0);
}

async fn unenlisted_message_of_an_aborted_transaction_is_not_delivered(world: &World) {
    let id = new_id();
    let publish = |ops: Value| json!({ "publish": ops, "key": id, "database": "a" });
    let unenlisted = with(
        publish(json!([insert("a", &format!("{id}-aborted"))])),
        "on",
        "pool",
    );
    world.expect("aborted", json!([unenlisted, fail()])).await;

    // A later message with the same key shows that the first will not arrive. Its handler commits alone only on request.
    let alone = with(insert_on("outside", &format!("{id}-alone")), "ignore", true);
    let handler = json!([insert("a", &id), alone, { "fail": "first_attempt" }]);
    world.expect("committed", json!([publish(handler)])).await;
    let rows = eventually("the second message is applied", async || {
        let [rows, _] = world.ledgers(&id).await;
        rows.contains(&id).then_some(rows)
    })
    .await;
    assert_eq!(rows, [id.clone(), format!("{id}-alone")]);
}

async fn write_after_the_scope_fails(world: &World) {
    let id = new_id();
    world.expect("aborted", json!([{ "keep": "a" }, fail()])).await;
    let response = world.post(0, "late", &insert_on("pool", &id)).await;
    assert_eq!(response["outcome"], "aborted", "{response}");
    assert_eq!(row_count(world, &id).await, 0);
}

async fn local_transaction_does_not_commit_alone(world: &World) {
    let local =
        |id: &str, end: &str| json!({ "local": insert("a", &format!("{id}-local"))["sql"], "end": end });
    let id = new_id();
    let native_commit = json!({ "native": "commit", "database": "a" });
    for ops in [
        json!([insert("a", &id), native_commit, fail()]),
        json!([insert("a", &id), local(&id, "commit"), fail()]),
        json!([insert("a", &id), local(&id, "open")]),
    ] {
        world.expect("aborted", ops).await;
        assert_eq!(row_count(world, &id).await, 0);
    }

    // It is either a savepoint, or rejected.
    for (end, count_as_savepoint) in [("commit", 2), ("rollback", 1)] {
        let id = new_id();
        let response = run(world, json!([insert("a", &id), local(&id, end)])).await;
        let expected = if response["outcome"] == "committed" {
            count_as_savepoint
        } else {
            0
        };
        assert_eq!(row_count(world, &id).await, expected, "{end}: {response}");
    }
}

async fn work_outside_the_branch_commits_alone(world: &World) {
    let id = new_id();
    let [outside, tried, guarded] = ["outside", "write", "barrier"].map(|prefix| format!("{prefix}:{id}"));
    let ops = json!([insert("a", &id), insert_on("outside", &outside), { "step": tried }, { "step": guarded }, fail()]);
    let message = world.expect("aborted", ops).await;
    assert_eq!(row_count(world, &id).await, 0);
    for row in [outside, tried, guarded] {
        assert_eq!(row_count(world, &row).await, 1, "{row}: {message}");
        // A cancel that is still pending would show up in a later case's notes.
        if !row.starts_with("outside") {
            let is_cancelled = async || (world.peer.count_notes(&format!("cancel {row}")) > 0).then_some(());
            eventually("the step is cancelled", is_cancelled).await;
        }
    }

    let hook = format!("write:{}", new_id());
    world
        .expect(
            "committed",
            json!([insert("a", &id), { "hook": hook, "database": "a" }]),
        )
        .await;
    assert_eq!(row_count(world, &hook).await, 1);
}

async fn branches_leave_a_connection_for_other_work(world: &World) {
    // On a busy machine, the last transactions could wait longer than the default.
    world.taps[0].replace_lock_timeout(60_000);
    let requests = (0..6).map(|number| {
        let other_work = match number % 2 {
            0 => insert_on("outside", &new_id()),
            _ => json!({ "step": format!("barrier:{}", new_id()) }),
        };
        run(
            world,
            json!([insert("a", &new_id()), { "sleep": 100 }, other_work, insert_on("outside", &new_id())]),
        )
    });
    for response in join_all(requests).await {
        assert_eq!(response["outcome"], "committed", "{response}");
    }
    world.taps[0].disarm();
}

async fn work_runs_once_by_default(world: &World) {
    let id = new_id();
    let response = run(world, json!([{ "note": id }, call_peer(world, "unavailable")])).await;
    assert_eq!(response["outcome"], "retry", "{response}");
    assert_eq!(world.peer.count_notes(&id), 1);
}

async fn agent_decides_on_retries(world: &World) {
    let id = new_id();
    world.taps[0].reply_at(Point::Reply("retry"), json!({ "delay_ms": 500 }));
    world.taps[0].reply_at(Point::Reply("retry"), json!({}));
    let began_at = Instant::now();
    let body = json!({ "ops": [{ "note": id }, call_peer(world, "unavailable")], "max_attempts": 5 });
    assert_eq!(world.initiate(0, &body).await["outcome"], "retry");
    assert_eq!(world.peer.count_notes(&id), 2);
    assert!(began_at.elapsed() >= Duration::from_millis(500));

    // The SDK must pass on that a callee has run a step.
    let step = world.call([json!({ "step": id })]);
    let body = json!({ "ops": [step, refused_call(world)], "max_attempts": 5 });
    assert_eq!(world.initiate(0, &body).await["outcome"], "retry");
    assert_eq!(world.peer.count_notes(&format!("try {id}")), 3);
}

async fn failures_before_the_work_are_retried(world: &World) {
    let id = new_id();
    for _ in 0..2 {
        world.taps[0].reply_at(Point::Request("begin"), error_reply("retry", 503));
    }
    let response = run(world, json!([{ "note": id }])).await;
    assert_eq!(response["outcome"], "committed", "{response}");
    assert_eq!(world.peer.count_notes(&id), 1);
    // An SDK may have turned to the other agent.
    world.taps[0].disarm();
    return_to_first_agent(world).await;
}

async fn handler_without_a_response_aborts(world: &World) {
    let id = new_id();
    let silent = world.call([insert("b", &id), json!({ "status": 0 })]);
    // Where a handler may respond after it has returned, only the deadline ends the call.
    let body = json!({ "ops": [insert("a", &id), with(silent, "ignore", true)], "deadline_ms": 2000 });
    let response = world.initiate(0, &body).await;
    let has_failed = ["aborted", "retry", "deadline"]
        .iter()
        .any(|outcome| response["outcome"] == *outcome);
    assert!(has_failed, "{response}");
    assert_eq!(row_count(world, &id).await, 0);
}

async fn running_work_prevents_the_commit(world: &World) {
    let id = new_id();
    let transfer = json!({ "spawn": [insert("a", &id), { "sleep": 20_000 }, insert("b", &id)] });
    world.expect("aborted", json!([transfer])).await;
    world.expect("aborted", json!([world.call([transfer])])).await;
    assert_eq!(row_count(world, &id).await, 0);
}

async fn foreign_task_does_not_join(world: &World) {
    let id = new_id();
    world
        .expect(
            "aborted",
            json!([{ "foreign": [insert("a", &id)] }, { "note": id }, fail()]),
        )
        .await;
    // The note is posted only if the other task's transaction has reported success.
    assert_eq!(row_count(world, &id).await, world.peer.count_notes(&id));
}

async fn unmarked_route_rejects_a_transaction(world: &World) {
    let id = new_id();
    let ops = json!([insert("a", &id)]);
    let call = json!({ "call": format!("{}/unmarked", world.url(1)), "ops": ops });
    let message = world.expect("aborted", json!([call])).await;
    assert_eq!(row_count(world, &id).await, 0);
    assert!(message.contains("does not join"), "{message}");

    let response = world.post(1, "unmarked/join", &json!({ "ops": ops })).await;
    assert_eq!(row_count(world, &id).await, 1, "{response}");

    let message = world
        .expect("aborted", json!([call_peer(world, "voteless")]))
        .await;
    assert!(message.contains("may have committed on its own"), "{message}");
}

async fn interrupted_commit_is_not_reported_as_aborted(world: &World) {
    let body = |id: &str| json!({ "ops": [insert("a", id)] });
    let HeldTransaction { id, held, running } = world.run_until(Point::Reply("end"), body).await;
    let interrupted = world.post(0, "interrupt", &json!({})).await;
    assert_eq!(interrupted["outcome"], "committed", "{interrupted}");
    // An SDK may either give up now, or wait for the reply.
    tokio::time::sleep(Duration::from_millis(200)).await;
    _ = held.send(());

    let response = running.await.unwrap();
    if response["outcome"] != "committed" {
        assert_eq!(resolve(world, &response).await, "committed");
    }
    assert_eq!(row_count(world, &id).await, 1);
    return_to_first_agent(world).await;
}

async fn commit_in_doubt_is_resolved_or_reported(world: &World) {
    let tap = &world.taps[0];
    for can_resolve in [true, false] {
        let id = new_id();
        tap.reply_at(Point::Reply("end"), error_reply("in_doubt", 500));
        let kind = if can_resolve { "in_doubt" } else { "failed" };
        tap.reply_at(Point::Request("resolve"), error_reply(kind, 500));
        let body = json!({ "ops": [{ "note": id }, insert("a", &id)], "max_attempts": 5 });
        let response = world.initiate(0, &body).await;
        match can_resolve {
            true => assert_eq!(response["outcome"], "committed", "{response}"),
            false => assert_eq!(resolve(world, &response).await, "committed"),
        }
        assert_eq!(world.peer.count_notes(&id), 1);
        assert_eq!(row_count(world, &id).await, 1);
        return_to_first_agent(world).await;
    }
}

async fn barrier_without_a_reply_is_in_doubt(world: &World) {
    let id = new_id();
    let step = format!("{}/1/1/1", world.peer.participant.begin().gtid());
    let body = json!({ "id": step, "phase": "try", "input": 1, "ops": [insert("a", &id)], "output": 1 });
    world.taps[0].cut_at(Point::Request("end"));
    for outcome in ["in_doubt", "committed"] {
        let response = world.post(0, "barrier", &body).await;
        assert_eq!(response["outcome"], outcome, "{response}");
        assert_eq!(row_count(world, &id).await, 1);
    }
    return_to_first_agent(world).await;
}

async fn result_says_whether_writes_are_visible(world: &World) {
    for is_visible in [true, false] {
        world.taps[0].reply_at(
            Point::Reply("end"),
            json!({ "visible": is_visible, "ran_step": false }),
        );
        let response = run(world, json!([insert("a", &new_id())])).await;
        assert_eq!(response["outcome"], "committed", "{response}");
        assert_eq!(response["visible"], is_visible, "{response}");
    }

    let id = new_id();
    let response = run(world, json!([insert("a", &id)])).await;
    let rows = world
        .query("a", &format!("SELECT id FROM ledger WHERE id = '{id}'"))
        .await;
    assert!(response["visible"] == false || rows == [id], "{response}");
}

async fn call_without_a_response_can_be_discarded(world: &World) {
    // In the second case, the callee has prepared its branch.
    for url in [
        format!("http://{}", world.closed_port.address()),
        format!("{}/truncated", world.peer.url),
    ] {
        let id = new_id();
        let call = json!({ "call": url, "ops": [insert("b", &id)], "discard": true });
        world.expect("committed", json!([insert("a", &id), call])).await;
        assert_eq!(world.ledgers(&id).await, [vec![id], vec![]]);
    }
}

/// Returns an id that is not a prefix of another.
pub(crate) fn new_id() -> String {
    format!("safety-{:016x}", fastrand::u64(..))
}

pub(crate) fn fail() -> Value {
    json!({ "fail": "permanent" })
}

pub(crate) fn with(mut operation: Value, field: &str, value: impl Into<Value>) -> Value {
    operation[field] = value.into();
    operation
}

fn insert_on(target: &str, id: &str) -> Value {
    with(insert("a", id), "on", target)
}

/// Returns a call that fails before it is sent, and so runs no step.
pub(crate) fn refused_call(world: &World) -> Value {
    json!({ "call": format!("http://{}", world.closed_port.address()), "ops": [] })
}

fn call_peer(world: &World, route: &str) -> Value {
    json!({ "call": format!("{}/{route}", world.peer.url), "ops": [] })
}

pub(crate) fn error_reply(kind: &str, status: u16) -> Value {
    json!({ "error": kind, "status": status, "message": "injected by the harness", "ran_step": false })
}

/// Runs a transaction with the SDK's default options.
pub(crate) fn run(world: &World, ops: Value) -> impl Future<Output = Value> + use<> {
    world.initiate(0, &with(json!({}), "ops", ops))
}

/// Asserts that the response reports a transaction in doubt, and returns the outcome to which its gtid resolves.
pub(crate) async fn resolve(world: &World, response: &Value) -> Value {
    assert_eq!(response["outcome"], "in_doubt", "{response}");
    let mut resolved = world
        .post(1, "resolve", &json!({ "gtid": response["gtid"] }))
        .await;
    resolved["outcome"].take()
}

/// Counts the rows of both ledgers whose id has this prefix.
pub(crate) async fn row_count(world: &World, prefix: &str) -> usize {
    world.ledgers(prefix).await.iter().map(Vec::len).sum()
}
