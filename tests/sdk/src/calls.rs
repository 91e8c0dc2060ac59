//! The cases for rules 20 and 21, and for a callee's hooks: repeated calls, lookups, and routes that are being converted.

use futures::future::join_all;
use serde_json::{Value, json};
use synod::Transaction;
use synod_rigs::eventually;

use crate::World;
use crate::rules::{count, independent, insert};
use crate::safety::{fail, new_id, row_count, run, with};

/// Rule 20.
pub(crate) async fn check_overlaps(world: &World) {
    second_branch_fails_before_its_first_statement(world).await;
    overlap_is_never_hidden(world).await;
    parallel_calls_overlap(world).await;
    independent_and_discarded_calls_commit(world).await;
}

/// Rule 21.
pub(crate) async fn check_routes(world: &World) {
    read_only_route_writes_nothing(world).await;
    read_only_route_misses_no_write(world).await;
    optional_route_serves_both_kinds_of_caller(world).await;
    refusal_keeps_its_response(world).await;
}

async fn second_branch_fails_before_its_first_statement(world: &World) {
    let id = new_id();
    let first = insert("a", &id);
    let second = [insert("a", &format!("{id}-2")), json!({ "note": id })];
    let call_back = json!({ "call": world.url(0), "ops": second });
    let keyed = |key, ops: &[Value]| world.call([&[independent(key)], ops].concat());
    for ops in [
        json!([world.call([first.clone()]), world.call(second.clone())]),
        json!([first, world.call(second.clone())]),
        json!([first, world.call([call_back])]),
        json!([world.call([first.clone()]), second[0], second[1]]),
        json!([first, keyed("bolt", &second)]),
        json!([independent("bolt"), first, keyed("bolt", &second)]),
    ] {
        expect_overlap(world, ops).await;
    }
    assert_eq!(world.peer.count_notes(&id), 0);
    assert_eq!(row_count(world, &id).await, 0);
}

async fn overlap_is_never_hidden(world: &World) {
    let id = new_id();
    let second = insert("a", &format!("{id}-2"));
    let call = world.call([second.clone()]);
    let sold_out = world.call([with(second, "ignore", true), json!({ "status": 409 })]);
    for (hiding, then) in [
        (with(call.clone(), "discard", true), json!({ "note": id })),
        (with(call.clone(), "ignore", true), fail()),
        (sold_out, json!({ "note": id })),
        (world.call([with(call, "ignore", true)]), json!({ "note": id })),
    ] {
        expect_overlap(world, json!([insert("a", &id), hiding, then])).await;
    }
    assert_eq!(world.peer.count_notes(&id), 0);
    assert_eq!(row_count(world, &id).await, 0);
}

async fn parallel_calls_overlap(world: &World) {
    let id = new_id();
    let txn = world.peer.participant.begin();
    let calls =
        [0, 1].map(|app| txn.send(request(world, app, "join", [insert("b", &format!("{id}-{app}"))])));
    join_all(calls).await;
    let error = txn.commit().await.unwrap_err();
    assert!(matches!(error, synod::Error::Overlap(_)), "{error}");
    assert_eq!(row_count(world, &id).await, 0);
}

async fn independent_and_discarded_calls_commit(world: &World) {
    let id = new_id();
    let row = |item| insert("b", &format!("{id}-{item}"));
    let reserve = |item| world.call([independent(item), row(item)]);
    let discarded = with(world.call([row("washer")]), "discard", true);
    let ops = json!([
        independent("order"),
        discarded,
        reserve("bolt"),
        row("order"),
        reserve("nut")
    ]);
    world.expect("committed", ops).await;
    assert_eq!(row_count(world, &id).await, 3);
}

async fn read_only_route_writes_nothing(world: &World) {
    let id = new_id();
    for write in [
        insert("a", &id),
        world.call([insert("b", &id)]),
        json!({ "step": id }),
    ] {
        world
            .expect("aborted", json!([call_route(world, "read", [write])]))
            .await;
    }
    assert_eq!(row_count(world, &id).await, 0);
    assert_eq!(world.peer.count_notes(&format!("try {id}")), 0);

    let without_transaction = request(world, 1, "read/join", [select()]).send().await;
    assert_eq!(without_transaction.unwrap().status(), 200);

    // While the transaction is open, the lookup has no prepared branch, and not even the lock of its table.
    let txn = world.peer.participant.begin();
    send(&txn, request(world, 1, "read/join", [select()])).await;
    world.settle().await;
    world
        .query("a", "ALTER TABLE counters ALTER COLUMN count SET DEFAULT 0")
        .await;
    txn.commit().await.unwrap();
}

async fn read_only_route_misses_no_write(world: &World) {
    let lookup = call_route(world, "read", [select()]);
    expect_overlap(world, json!([count(0), lookup])).await;
    expect_overlap(world, json!([world.call([count(0)]), lookup])).await;
    // A route that runs no statement has answered from a cache.
    let cached = call_route(world, "read", json!([]));
    expect_overlap(world, json!([count(0), cached])).await;
    for ops in [
        json!([cached, count(0)]),
        json!([count(0), call_route(world, "stale", json!([]))]),
        json!([lookup, lookup, count(0)]),
        json!([lookup, world.call([count(0)])]),
        json!([count(0), call_route(world, "stale", [select()])]),
        json!([
            independent("0"),
            count(0),
            call_route(world, "read", [independent("1"), select()])
        ]),
    ] {
        world.expect("committed", ops).await;
    }
}

/// Follows a rollout: the callee becomes optional, its callers begin transactions, and it becomes required.
async fn optional_route_serves_both_kinds_of_caller(world: &World) {
    let id = new_id();
    let row = |stage| insert("b", &format!("{id}-{stage}"));
    let plain = |ops: Value| request(world, 1, "optional/join", ops);
    for (request, status) in [
        (plain(json!([row("plain")])), 200),
        (plain(json!([row("redirected"), { "status": 303 }])), 303),
        (plain(json!([row("failed"), { "status": 409 }])), 409),
        (plain(json!([row("refused"), { "rollback_only": true }])), 200),
        (
            plain(json!([row("invalid")])).header("synod-context-bin", "AAAA"),
            400,
        ),
    ] {
        assert_eq!(request.send().await.unwrap().status(), status);
    }
    world
        .expect(
            "aborted",
            json!([call_route(world, "optional", [row("aborted")]), fail()]),
        )
        .await;
    world
        .expect(
            "committed",
            json!([call_route(world, "optional", [row("joined")])]),
        )
        .await;
    world
        .expect("committed", json!([world.call([row("required")])]))
        .await;
    let expected = ["joined", "plain", "redirected", "required"].map(|stage| format!("{id}-{stage}"));
    assert_eq!(world.ledgers(&id).await[1], expected);
}

async fn refusal_keeps_its_response(world: &World) {
    let id = new_id();
    let refusal = world.call([insert("b", &id), json!({ "rollback_only": true })]);
    world
        .expect("aborted", json!([insert("a", &id), refusal, { "note": id }]))
        .await;
    assert_eq!(
        world.peer.count_notes(&id),
        1,
        "the caller has received the status 200"
    );
    world
        .expect(
            "committed",
            json!([insert("a", &id), with(refusal, "discard", true)]),
        )
        .await;
    assert_eq!(world.ledgers(&id).await, [vec![id], vec![]]);
}

/// The part of rule 10 that concerns callees.
pub(crate) async fn check_hooks(world: &World) {
    let [never, once, branchless] = [(); 3].map(|()| new_id());
    let hook = |event: &str| json!({ "hook": event, "database": "b" });
    let work = |event: &str| [insert("b", &new_id()), hook(event)];
    world
        .expect("aborted", json!([world.call(work(&never)), fail()]))
        .await;
    for ops in [json!(work(&never)), json!([hook(&never)])] {
        world
            .expect("committed", json!([with(world.call(ops), "discard", true)]))
            .await;
    }

    // A proxy repeats a request, and returns the second response.
    let txn = world.peer.participant.begin();
    let call = txn.start_call(&reqwest::Method::POST, "a repeated call").unwrap();
    let execute = async |event| {
        request(world, 1, "join", work(event))
            .headers(call.headers())
            .send()
            .await
            .unwrap()
    };
    execute(&never).await;
    let response = execute(&once).await;
    call.complete(response.status(), response.headers()).unwrap();
    // More calls can wait than the pool has connections.
    let mut waiting = vec![txn];
    for _ in 0..3 {
        let txn = world.peer.participant.begin();
        send(&txn, request(world, 1, "join", work(&once))).await;
        waiting.push(txn);
    }
    assert_eq!(world.peer.count_notes(&once), 0);
    for txn in waiting {
        txn.commit().await.unwrap();
    }

    // This hook writes through the pool, which works only outside a scope.
    let branchless = format!("write:{branchless}");
    world
        .expect("committed", json!([world.call([hook(&branchless)])]))
        .await;
    let counts = || [&never, &once, &branchless].map(|event| world.peer.count_notes(event));
    eventually("the hooks have run", async || {
        counts()[1] >= 4 && counts()[2] >= 1
    })
    .await;
    assert_eq!(row_count(world, &branchless).await, 1);
    assert_eq!(counts(), [0, 4, 1]);
}

/// A commit waits for its callee's branch unless it is told not to, and its deadline is never shortened silently.
pub(crate) async fn check_options(world: &World) {
    eventually("a commit is reported as visible", async || {
        let id = new_id();
        let response = run(world, json!([world.call([insert("b", &id)])])).await;
        assert_eq!(response["outcome"], "committed", "{response}");
        let rows = world
            .query("b", &format!("SELECT id FROM ledger WHERE id = '{id}'"))
            .await;
        (response["visible"] == true).then(|| assert_eq!(rows, [id]))
    })
    .await;

    let id = new_id();
    let response = world
        .initiate(
            0,
            &json!({ "ops": [insert("a", &id)], "skip_visibility_wait": true }),
        )
        .await;
    assert_eq!(response["visible"], false, "{response}");
    assert_eq!(row_count(world, &id).await, 1);

    let response = world
        .initiate(0, &json!({ "ops": [{ "note": id }], "deadline_ms": 300_001 }))
        .await;
    assert!(
        response["message"].to_string().contains("exceeds the maximum"),
        "{response}"
    );
    assert_eq!(world.peer.count_notes(&id), 0);
}

/// Asserts that the transaction fails for good, with an error that names a callee's route.
async fn expect_overlap(world: &World, ops: Value) {
    let response = world.initiate(0, &json!({ "ops": ops, "max_attempts": 3 })).await;
    assert_eq!(response["outcome"], "overlap", "{ops}: {response}");
    assert_eq!(response["status"], 500, "{response}");
    assert!(response["message"].to_string().contains("join"), "{response}");
}

fn select() -> Value {
    json!({ "sql": "SELECT count FROM counters WHERE id = 1", "database": "a" })
}

fn call_route(world: &World, route: &str, ops: impl Into<Value>) -> Value {
    json!({ "call": format!("{}/{route}", world.url(1)), "ops": ops.into() })
}

fn request(world: &World, app: usize, path: &str, ops: impl Into<Value>) -> reqwest::RequestBuilder {
    world
        .http
        .post(format!("{}/{path}", world.url(app)))
        .json(&json!({ "ops": ops.into() }))
}

async fn send(txn: &Transaction, request: reqwest::RequestBuilder) {
    let response = txn.send(request).await.unwrap();
    assert_eq!(response.status(), 200, "{:?}", response.text().await);
}
