//! The cases for rules 22 to 25: work that a program takes for part of its transaction, for undone, or for protected, and text
//! that must stay inside the service.

use serde_json::{Value, json};
use synod_rigs::eventually;

use crate::rules::{insert, return_to_first_agent};
use crate::safety::{fail, new_id, row_count, run, with};
use crate::{Engine, World};

/// A way to write outside the transaction. Some integrations have no hook to notice it, as `guarantees.md` lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Escape {
    /// A statement on a pool that is not registered.
    Unregistered,
    /// A statement without the scope's context.
    Detached,
    /// A scope inside a local transaction.
    Enclosed,
    /// A write of a read-only route that is called without a transaction, if that runs without a scope.
    Lookup,
}

/// Rule 22.
pub(crate) async fn check_escapes(world: &World) {
    let is_detected = |escape| !world.adapter.undetected.contains(&escape);
    for (escape, on) in [
        (Escape::Unregistered, "unregistered"),
        (Escape::Detached, "detached"),
    ] {
        if is_detected(escape) {
            let id = new_id();
            let escaping = with(insert("a", &id), "on", on);
            let message = world.expect("aborted", json!([escaping, fail()])).await;
            assert!(message.to_lowercase().contains("outside"), "{on}: {message}");
            let ignored = with(escaping, "ignore", true);
            world.expect("aborted", json!([insert("b", &id), ignored])).await;
            assert_eq!(row_count(world, &id).await, 0, "{on}");
        }
    }
    if is_detected(Escape::Enclosed) {
        let id = new_id();
        let body = json!({ "sql": insert("a", &id)["sql"], "ops": [world.call([insert("b", &id)])] });
        let response = world.post(0, "enclosed", &body).await;
        assert_eq!(response["outcome"], "aborted", "{response}");
        assert_eq!(row_count(world, &id).await, 0);
    }
}

/// Rule 23.
pub(crate) async fn check_savepoints(world: &World) {
    let savepoint = |end: &str, ops: Value| json!({ "savepoint": ops, "end": end });
    let id = new_id();
    let (a, b) = (insert("a", &id), insert("b", &id));
    let call = world.call([b.clone()]);
    for ops in [
        json!([savepoint("rollback", json!([a, call]))]),
        json!([savepoint("rollback", json!([a, b]))]),
        json!([savepoint("rollback", json!([a, { "step": id }]))]),
        json!([world.call([savepoint("rollback", json!([a, b]))])]),
    ] {
        let message = world.expect("aborted", ops.clone()).await;
        assert!(message.contains("savepoint"), "{ops}: {message}");
    }
    assert_eq!(row_count(world, &id).await, 0);

    let [dropped, kept] = [(); 2].map(|()| new_id());
    let hook = |event: &str| json!({ "hook": event, "database": "a" });
    let select = json!({ "sql": "SELECT count FROM counters WHERE id = 1", "database": "b" });
    let lookup = json!({ "call": format!("{}/read", world.url(1)), "ops": [select] });
    let discarded = with(world.call([insert("b", &dropped)]), "discard", true);
    let undone = savepoint(
        "rollback",
        json!([insert("a", &dropped), hook(&dropped), lookup, discarded]),
    );
    world
        .expect(
            "committed",
            json!([undone, savepoint("commit", json!([a, hook(&kept), call]))]),
        )
        .await;
    assert_eq!(
        [row_count(world, &dropped).await, row_count(world, &id).await],
        [0, 2]
    );
    assert_eq!(
        [&dropped, &kept].map(|event| world.peer.count_notes(event)),
        [0, 1]
    );
}

/// Rule 24.
pub(crate) async fn check_locks(world: &World) {
    let select = json!({ "sql": "SELECT count FROM counters WHERE id = 1", "database": "a" });
    let lock = || json!({ "lock": new_id() });
    world.expect("committed", json!([lock(), select])).await;

    let has_snapshots = is_above_read_committed(world).await;
    let request = eventually("the first agent gets the request `lock`", async || {
        return_to_first_agent(world).await;
        let late = lock();
        let response = run(world, json!([select, late])).await;
        let is_rejected = response["message"].to_string().contains("snapshot");
        let outcome = if has_snapshots { "aborted" } else { "committed" };
        assert!(
            response["outcome"] == outcome && is_rejected == has_snapshots,
            "{response}"
        );
        let mut requests = world.taps[0].latest_scope().into_iter();
        requests.find(|request| request["name"] == late["lock"])
    })
    .await;
    let report = &request["branches"]["a"];
    assert!(
        report.is_object() && report["has_statements"] != false,
        "{request}"
    );
}

/// Some libraries choose the level themselves.
async fn is_above_read_committed(world: &World) -> bool {
    let level = match world.adapter.engine {
        Engine::Postgres => "current_setting('transaction_isolation')",
        Engine::MariaDb => "@@tx_isolation",
        Engine::MySql => "@@transaction_isolation",
    };
    let id = new_id();
    let sql = format!("INSERT INTO ledger VALUES (CONCAT('{id} ', {level}))");
    world
        .expect("committed", json!([{ "sql": sql, "database": "a" }]))
        .await;
    !world.ledgers(&id).await[0][0]
        .to_lowercase()
        .ends_with("committed")
}

/// Rule 25.
pub(crate) async fn check_public_errors(world: &World) {
    let voteless = json!({ "call": format!("{}/voteless", world.peer.url), "ops": [], "ignore": true });
    let request = world.http.post(format!("{}/optional/join", world.url(1)));
    let response = request.json(&json!({ "ops": [voteless] })).send().await.unwrap();
    assert_eq!(response.status(), 409);
    let body = response.text().await.unwrap();
    let (_, rest) = body.split_once("the request failed; reference ").expect(&body);
    let reference_length = rest.chars().take_while(char::is_ascii_hexdigit).count();
    assert!(reference_length == 16 && !body.contains("vote"), "{body}");

    let request = world.http.post(format!("{}/join", world.url(1)));
    let response = request.json(&json!({ "ops": [] })).send().await.unwrap();
    let body = response.text().await.unwrap();
    assert!(
        body.contains("transaction"),
        "a missing header is not explained: {body}"
    );
}
