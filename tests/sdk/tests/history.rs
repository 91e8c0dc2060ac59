//! What the console and `synod txn get` show of an agent's transactions.

use serde_json::{Value, json};
use synod_rigs::cluster::Cluster;
use synod_rigs::console::ConsoleProcess;
use synod_rigs::eventually;
use synod_rigs::process::{command, run};
use synod_sdk_tests::wire::Wire;
use synod_sdk_tests::{Engine, World};

use super::adapter;

async fn request(wire: &mut Wire, request: Value) -> Value {
    let reply = wire.request(&request).await.unwrap();
    assert!(reply.get("error").is_none(), "{request}: {reply}");
    reply
}

/// Begins a transaction with the label `order`. Returns its gtid too.
async fn begin(world: &World, order: &str, previous: Option<&str>) -> (Wire, String) {
    let mut wire = Wire::connect(&world.socket(0)).await.unwrap();
    let begin = json!({
        "op": "begin", "deadline_ms": 300_000, "labels": { "order": order },
        "retries": previous.iter().count(), "previous": previous,
    });
    let gtid = request(&mut wire, begin).await["gtid"].take();
    (wire, gtid.as_str().unwrap().to_owned())
}

async fn abort(mut wire: Wire, message: &str) {
    let end = json!({ "op": "end", "error": { "message": message } });
    wire.request(&end).await.unwrap();
}

async fn check_transactions_without_a_branch(world: &World, console: &ConsoleProcess) {
    let row = async |order: &str, phrases: &[&str]| {
        let search = format!("/transactions?search={order}");
        console.wait_for_page(&search, phrases).await;
    };
    let (lock, end) = (json!({ "op": "lock", "name": "bill" }), json!({ "op": "end" }));
    let (mut idle, _) = begin(world, "idle", None).await;
    let (failing, _) = begin(world, "failing", None).await;
    let (mut holder, _) = begin(world, "holder", None).await;
    request(&mut holder, lock.clone()).await;
    let (mut waiter, _) = begin(world, "waiter", None).await;
    tokio::join!(request(&mut waiter, lock), async {
        for order in ["idle", "failing", "holder", "waiter"] {
            row(order, &["Running"]).await;
        }
        request(&mut holder, end.clone()).await;
    });
    request(&mut waiter, end.clone()).await;
    request(&mut idle, end).await;
    abort(failing, "sold out").await;
    row("waiter", &["Committed", "Waiting for the lock bill took"]).await;
    row("idle", &["Committed", "own code took most of the time"]).await;
    row("failing", &["sold out"]).await;
}

/// Runs the step `payment` twice, and rejects the second execution's confirm or cancel.
async fn check_executions_of_one_step(world: &World, console: &ConsoleProcess) {
    let mut worker = Wire::connect(&world.socket(0)).await.unwrap();
    request(
        &mut worker,
        json!({ "op": "subscribe", "database": "a", "step": "payment" }),
    )
    .await;
    let working = async {
        loop {
            let job = request(&mut worker, json!({ "op": "next" })).await;
            if let Some(step) = job.get("step") {
                let error =
                    (step["input"] == "2").then(|| json!({ "message": "declined", "permanent": true }));
                worker
                    .request(&json!({ "op": "end", "error": error }))
                    .await
                    .unwrap();
            }
        }
    };
    let pay_twice = async |order| {
        let (mut wire, gtid) = begin(world, order, None).await;
        for input in ["1", "2"] {
            let step = json!({ "op": "try", "database": "a", "step": "payment", "input": input });
            let id = request(&mut wire, step).await["id"].take();
            request(&mut wire, json!({ "op": "tried", "id": id, "output": "null" })).await;
        }
        (wire, gtid)
    };
    let expect_states = async |gtid: &str, expected: [&str; 2]| {
        let get = ["txn", "get", gtid, "--database", &world.database_url("a")];
        eventually("each execution has its own state", async || {
            let steps = world.cluster.cli(&get).await.1["steps"].take();
            let states = steps.as_array()?.iter().map(|step| &step["state"]);
            states.eq(expected.map(Value::from).iter()).then_some(())
        })
        .await;
    };
    let checking = async {
        let (mut wire, gtid) = pay_twice("confirmed").await;
        request(&mut wire, json!({ "op": "end" })).await;
        expect_states(&gtid, ["confirmed", "dead"]).await;
        let get = ["txn", "get", &gtid, "--database", &world.database_url("a")];
        let printed = String::from_utf8(run(world.cluster.cli_command(None, &get)).await.stdout).unwrap();
        assert_eq!(printed.lines().nth(1), Some("dead letters: 1"), "{printed}");

        let dead = world.cluster.cli(&get).await.1["steps"][1]["message"]["id"].take();
        let discard = [
            "outbox",
            "discard",
            dead.as_str().unwrap(),
            "--author=ada",
            "--reason=paid in cash",
        ];
        let mut discard_command = command("synod");
        discard_command
            .args(discard)
            .args(["--database", &world.database_url("a")]);
        assert!(run(discard_command).await.status.success());
        expect_states(&gtid, ["confirmed", "discarded"]).await;
        console
            .wait_for_page("/transactions?search=confirmed", &["Discarded"])
            .await;

        let (wire, gtid) = pay_twice("retried").await;
        abort(wire, "a conflict").await;
        expect_states(&gtid, ["waiting", "dead"]).await;
        let (mut wire, _) = begin(world, "retried", Some(&gtid)).await;
        request(&mut wire, json!({ "op": "lock", "name": "bill" })).await;
        request(&mut wire, json!({ "op": "end" })).await;
        let row = ["Committed", "Dead letter", "attempt 2"];
        console.wait_for_page("/transactions?search=retried", &row).await;
    };
    tokio::select! {
        () = working => {}
        () = checking => {}
    }
}

async fn check_headline_names_the_call(world: &World) {
    let (mut wire, gtid) = begin(world, "unreachable", None).await;
    let call = json!({ "op": "call", "method": "POST", "target": "http://stock/reserve" });
    let call = request(&mut wire, call).await["call"].take();
    let result = json!({ "op": "result", "call": call, "error": { "message": "connection refused" } });
    wire.request(&result).await.unwrap();
    abort(wire, "connection refused").await;
    let output = run(world.cluster.cli_command(None, &["txn", "get", &gtid])).await;
    let printed = String::from_utf8(output.stdout).unwrap();
    let headline = printed.lines().nth(1).unwrap();
    assert_eq!(headline, "root cause: call http://stock: connection refused");
}

/// Each of two transactions waits for a pool whose only connection the other holds.
async fn check_victims_page_shows_the_cycle(world: &World, console: &ConsoleProcess) {
    let mut both = [begin(world, "one", None).await, begin(world, "other", None).await];
    both.sort_by_key(|(_, gtid)| gtid.clone());
    let [(mut older, older_gtid), (mut victim, victim_gtid)] = both;
    let wait = |database, holder| json!({ "op": "pool_wait", "database": database, "holders": [holder] });
    eventually("the younger transaction is the victim", async || {
        request(&mut older, wait("a", &victim_gtid)).await;
        let reply = victim.request(&wait("b", &older_gtid)).await.unwrap();
        reply["reason"] == "deadlock"
    })
    .await;
    abort(victim, "no connection").await;
    request(&mut older, json!({ "op": "end" })).await;

    let phrases = [
        "chosen as the victim of a deadlock",
        "This transaction waited for a connection to b, behind",
        &older_gtid,
        "waited for a connection to a, behind this transaction.",
    ];
    console
        .wait_for_page(&format!("/transactions/{victim_gtid}"), &phrases)
        .await;
    let output = run(world.cluster.cli_command(None, &["txn", "get", &victim_gtid])).await;
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(
        printed.contains("\n  deadlock: this transaction waited"),
        "{printed}"
    );
}

#[tokio::test]
#[ignore = "quiet"]
async fn history_shows_waits_for_locks_and_each_execution_of_a_step() {
    // An election would clear the leader's history.
    let world = World::with_cluster(adapter(Engine::Postgres), Cluster::with_stable_leader).await;
    let console =
        ConsoleProcess::start(&world.cluster, None, &["--database", &world.database_url("a")]).await;
    check_transactions_without_a_branch(&world, &console).await;
    check_executions_of_one_step(&world, &console).await;
    check_headline_names_the_call(&world).await;
    check_victims_page_shows_the_cycle(&world, &console).await;
}
