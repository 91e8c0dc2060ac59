//! Deadlocks that no database sees, because they pass through two databases, prepared branches, pools, or fenced locks.

use std::time::{Duration, Instant};

use futures::future::{join, join_all};
use serde_json::{Value, json};
use synod::Transaction;
use synod_rigs::eventually;

use crate::rules::{count, independent, insert};
use crate::safety::{new_id, row_count, with};
use crate::{Engine, World};

/// The agents' variables for a lock timeout beyond every deadline, so that only the detector can resolve a deadlock.
pub const LONG_LOCK_TIMEOUT: [(&str, &str); 1] = [("SYNOD_LOCK_TIMEOUT_MS", "120000")];

/// Checks that each deadlock has one victim. It restarts the agents.
pub async fn check(world: &mut World) {
    world.restart_agents(&LONG_LOCK_TIMEOUT).await;
    fenced_locks_in_opposite_order(world).await;
    // MariaDB has only the lock timeout for rows.
    if world.adapter.engine != Engine::MariaDb {
        rows_in_two_databases(world).await;
        rows_of_prepared_branches(world, |ops| world.call(ops)).await;
        deadlock_replaces_a_callees_own_500(world).await;
    }
    // On MySQL, a lock cannot follow a statement, which may have taken a snapshot.
    if world.adapter.engine == Engine::Postgres {
        fenced_lock_and_row(world).await;
    }
    // Django has a pool only for PostgreSQL.
    if world.adapter.engine == Engine::Postgres || !world.adapter.integration.starts_with("django") {
        pools_of_services_that_call_each_other(world).await;
    }
}

async fn fenced_locks_in_opposite_order(world: &World) {
    let id = new_id();
    let work = |first: &str, second: &str| json!([{ "lock": first }, { "note": id }, { "lock": second }, insert("a", &id)]);
    expect_one_victim(world, &id, [work("left", "right"), work("right", "left")]).await;
    assert_eq!(row_count(world, &id).await, 1);
}

async fn fenced_lock_and_row(world: &World) {
    let id = new_id();
    let (lock, note) = (json!({ "lock": "billing" }), json!({ "note": id }));
    let survivor = expect_one_victim(
        world,
        &id,
        [json!([lock, note, count(0)]), json!([count(0), note, lock])],
    )
    .await;
    assert_eq!(
        survivor, 0,
        "the victim is the transaction that waits for the lock"
    );
}

async fn rows_in_two_databases(world: &World) {
    for ignores_error in [false, true] {
        let id = new_id();
        let work = |first: &str, second: &str| {
            json!([
                insert(first, &id),
                with(count(0), "database", first),
                { "note": id },
                with(with(count(0), "database", second), "ignore", ignores_error),
            ])
        };
        expect_one_victim(world, &id, [work("a", "b"), work("b", "a")]).await;
        assert_eq!(row_count(world, &id).await, 1);
    }
}

/// `call` returns the operation that runs the given ones in a callee.
pub(crate) async fn rows_of_prepared_branches(world: &World, call: impl Fn(Value) -> Value) {
    let id = new_id();
    let reserve = |item: u32| call(json!([independent(&item.to_string()), count(item)]));
    let cart = |first, second| json!([reserve(first), { "note": id }, reserve(second)]);
    expect_one_victim(world, &id, [cart(0, 1), cart(1, 0)]).await;
}

async fn deadlock_replaces_a_callees_own_500(world: &World) {
    let reserve = async |txn: &Transaction, item: u32, status: u16| {
        let ops =
            json!([independent(&item.to_string()), with(count(item), "ignore", true), { "status": status }]);
        let request = world.http.post(format!("{}/join", world.url(1)));
        txn.send(request.json(&json!({ "ops": ops }))).await.unwrap()
    };
    let older = world.peer.participant.begin();
    assert_eq!(reserve(&older, 0, 200).await.status(), 200);
    let younger = world.peer.participant.begin();
    assert_eq!(reserve(&younger, 1, 200).await.status(), 200);

    let losing = async {
        let response = reserve(&younger, 0, 500).await;
        let status = response.status();
        let body = response.text().await.unwrap();
        assert!(
            status == 503 && body.contains(&older.gtid().to_string()),
            "{status}: {body}"
        );
        let error = younger.commit().await.unwrap_err();
        assert!(synod::is_retryable(&error), "{error}");
    };
    let (response, ()) = join(reserve(&older, 1, 200), losing).await;
    assert_eq!(response.status(), 200);
    older.commit().await.unwrap();
}

/// Each transaction takes both slots of its own instance's pool, and then needs one of the other's.
async fn pools_of_services_that_call_each_other(world: &World) {
    let id = new_id();
    let work = |app: usize| {
        let row = |key| insert("a", &format!("{id}-{app}-{key}"));
        let third = json!({ "call": world.url(1 - app), "ops": [independent("third"), row("third")] });
        let second = json!([independent("second"), row("second"), { "note": id }, third]);
        json!([independent("first"), row("first"), { "call": world.url(app), "ops": second }])
    };
    let began_at = Instant::now();
    let survivor = expect_one_victim(world, &id, [work(0), work(1)]).await;
    assert_eq!(row_count(world, &id).await, 3);

    // The victim's callee has waited for the survivor's pool, which now keeps one of its slots from initiators.
    let id = new_id();
    let work = [0, 1].map(|key| json!([insert("a", &format!("{id}-{key}")), { "note": id }]));
    for response in run_together(world, &id, [survivor; 2], work).await {
        assert_eq!(response["outcome"], "committed", "{response}");
    }
    assert!(
        began_at.elapsed() >= Duration::from_secs(5),
        "initiators took all slots of a pool within 5 s of a callee's deadlock there"
    );
}

/// Runs two transactions in these instances, and holds both at their `note` until both have reached it.
async fn run_together(world: &World, note: &str, apps: [usize; 2], work: [Value; 2]) -> Vec<Value> {
    let hold = world.peer.hold.write().await;
    let running = join_all([0, 1].map(|index| world.initiate(apps[index], &json!({ "ops": work[index] }))));
    let releasing = async {
        let have_arrived = async || (world.peer.count_notes(note) == 2).then_some(());
        eventually("both transactions have reached their note", have_arrived).await;
        drop(hold);
    };
    join(running, releasing).await.0
}

/// Runs one transaction in each instance, and returns the instance whose transaction has committed.
async fn expect_one_victim(world: &World, note: &str, work: [Value; 2]) -> usize {
    let responses = run_together(world, note, [0, 1], work).await;
    let surviving_app = usize::from(responses[0]["outcome"] != "committed");
    let (survivor, victim) = (&responses[surviving_app], &responses[1 - surviving_app]);
    assert_eq!(
        [&survivor["outcome"], &victim["outcome"], &victim["reason"]],
        ["committed", "retry", "deadlock"],
        "{responses:?}"
    );
    let message = victim["message"].as_str().unwrap();
    assert!(
        message.contains(survivor["gtid"].as_str().unwrap()),
        "{responses:?}"
    );
    assert_eq!(
        world.peer.count_notes(note),
        2,
        "the victim was retried without `max_attempts`"
    );
    surviving_app
}
