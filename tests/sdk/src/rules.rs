//! What an SDK offers, and a case for each rule of `participant/sdk/protocol.md`.

use std::time::{Duration, Instant};

use futures::future::{LocalBoxFuture, join, join_all};
use serde_json::{Value, json};
use synod_rigs::eventually;
use synod_rigs::process::Signal;

use crate::sql::Sql;
use crate::tap::Point;
use crate::world::HeldTransaction;
use crate::{
    Adapter, Engine, World, calls, escapes, handlers, outages, round_trips, safety, transactional_consumers,
};

pub const RULE_COUNT: u32 = 28;

pub(crate) fn insert(database: &str, id: &str) -> Value {
    json!({ "sql": format!("INSERT INTO ledger VALUES ('{id}')"), "database": database })
}

pub(crate) fn count(id: u32) -> Value {
    json!({ "sql": format!("UPDATE counters SET count = count + 1 WHERE id = {id}"), "database": "a" })
}

pub(crate) fn independent(key: &str) -> Value {
    json!({ "independent": key })
}

/// Runs every case, and checks the limits on round trips that Synod's own integrations keep.
pub async fn check_all(world: &World) {
    for (_, case) in cases(world) {
        case.await;
    }
    round_trips::check(world).await;
}

/// Returns the cases that need no restart, with their names. Each panics if the adapter fails it.
pub fn cases(world: &World) -> Vec<(String, LocalBoxFuture<'_, ()>)> {
    fn case<'a>(name: &str, check: impl Future<Output = ()> + 'a) -> (String, LocalBoxFuture<'a, ()>) {
        (name.to_owned(), Box::pin(check))
    }

    // These come first, because later cases make the adapter leave its tap.
    let mut cases = vec![
        case("timeouts", handlers_have_their_own_timeouts(world)),
        case("batches", crate::messages::check_batches(world)),
    ];
    cases.extend((1..=RULE_COUNT).map(|rule| case(&rule.to_string(), check_rule(world, rule))));
    cases.extend([
        case("rust", rust_services_join_and_initiate(world)),
        case("options", calls::check_options(world)),
        case("misuse", misuse_fails_loudly(world)),
        case("conflicts", conflicts_are_retried_or_explained(world)),
        case("messages", messages_steps_and_locks_work(world)),
        case("barrier", barrier_orders_the_phases(world)),
        case("release", connections_do_not_wait_for_the_outcome(world)),
        case("pool", small_pool_meets_every_deadline(world)),
    ]);
    cases
}

/// Checks that the application gets the agent's explanation if its SDK is too old or too new.
pub async fn check_version_mismatch(world: &mut World) {
    for version in [0, 1000] {
        world.taps[0].replace_version(version);
        // This closes the established connections, and leaves only the agent behind the tap.
        for agent in world.agents.iter_mut().filter_map(Option::take) {
            agent.kill().await;
        }
        world.start_agent(0).await;
        let message = world.expect("aborted", json!([])).await;
        let expected = format!("the SDK implements version {version} of the protocol, but the agent (synod ");
        assert!(message.contains(&expected), "{message}");
    }
}

/// Panics if the adapter breaks the rule.
pub async fn check_rule(world: &World, rule: u32) {
    let (id, fail) = (
        &*format!("rule-{rule}-{}", fastrand::u32(..)),
        json!({ "fail": "permanent" }),
    );
    let (a, b, peer) = (insert("a", id), insert("b", id), &world.peer.url);
    let expect_rows =
        async |counts: [usize; 2]| assert_eq!(world.ledgers(id).await.map(|ids| ids.len()), counts);
    let note_count = |event: &str| world.peer.count_notes(event);
    match rule {
        1 => {
            let late = |database| json!({ "orm": id, "database": database });
            world
                .expect("aborted", json!([late("a"), world.call([late("b")]), fail]))
                .await;
            expect_rows([0, 0]).await;
            world.expect("committed", json!([late("a"), late("b")])).await;
            expect_rows([1, 1]).await;
        }
        2 => {
            for _ in 0..3 {
                world.expect("aborted", json!([a, fail])).await;
                world.expect("aborted", json!([b, b])).await;
            }
            // The second call's client gives up, which may or may not cancel the work.
            let slow = json!({ "ops": [count(0), { "sleep": 400 }, fail], "cancel_after_ms": 100 });
            assert_eq!(world.initiate(0, &slow).await["outcome"], "aborted");
            world.expect("committed", json!([count(0), a])).await;
            expect_rows([1, 0]).await;
        }
        3 => {
            world.expect("committed", json!([{ "keep": "a" }])).await;
            assert_eq!(world.post(0, "late", &a).await["outcome"], "aborted");
            expect_rows([0, 0]).await;
        }
        4 => {
            for (cause, attempt_count) in [(fail, 1), (safety::refused_call(world), 3)] {
                let event = format!("{id}-{attempt_count}");
                world
                    .initiate(
                        0,
                        &json!({ "ops": [{ "note": event }, a, cause], "max_attempts": 3 }),
                    )
                    .await;
                assert_eq!(note_count(&event), attempt_count);
            }
            expect_rows([0, 0]).await;
        }
        5 => {
            for (fault, outcome) in [
                ("redirect", "aborted"),
                ("voteless", "aborted"),
                ("truncated", "retry"),
            ] {
                let ops = [insert("b", &format!("{id}{fault}"))];
                world
                    .expect(
                        outcome,
                        json!([a, { "call": format!("{peer}/{fault}"), "ops": ops, "ignore": true }]),
                    )
                    .await;
            }
            expect_rows([0, 0]).await;
        }
        6 => {
            let unjoined = world
                .http
                .post(format!("{}/join", world.url(1)))
                .json(&json!({ "ops": [b] }));
            assert_eq!(unjoined.send().await.unwrap().status(), 400);
            // The rows must be free by the time of the response.
            let rejected = json!({ "call": world.url(1), "ops": [b, { "status": 409 }], "discard": true });
            world
                .expect("committed", json!([a, rejected, world.call([b])]))
                .await;
            expect_rows([1, 1]).await;
        }
        7 => {
            for (point, outcome) in [
                (Point::Request("end"), "retry"),
                (Point::Reply("end"), "committed"),
            ] {
                world.taps[0].cut_at(point);
                world
                    .expect(outcome, json!([insert("a", &format!("{id}{outcome}"))]))
                    .await;
            }
            expect_rows([1, 0]).await;
        }
        8 => {
            let agent = world.agents[0].as_ref().unwrap();
            agent.signal(Signal::STOP);
            let response =
                tokio::time::timeout(Duration::from_secs(20), world.initiate(0, &json!({ "ops": [a] })))
                    .await;
            agent.signal(Signal::CONT);
            assert_eq!(response.expect("the SDK fails over")["outcome"], "committed");
            return_to_first_agent(world).await;
        }
        9 => {
            // A connection that is still in its branch would lose the next borrower's writes.
            for number in 0..4 {
                world.expect("aborted", json!([count(1), fail])).await;
                let local = world
                    .post(0, "local", &insert("a", &format!("{id}-{number}")))
                    .await;
                assert_eq!(local["outcome"], "committed", "{local}");
            }
            expect_rows([4, 0]).await;

            // A rollback that a busy machine delays may still cost a connection.
            eventually("failures leave their connections open", async || {
                let before = world.proxy.connection_count();
                for _ in 0..4 {
                    world.expect("aborted", json!([count(1), fail])).await;
                }
                world.proxy.connection_count() == before
            })
            .await;
        }
        10 => {
            let before = note_count("try");
            world.taps[0].cut_at(Point::Request("try"));
            world.expect("retry", json!([{ "step": id }])).await;
            assert_eq!(note_count("try"), before);
            let hook = json!({ "hook": id, "database": "a" });
            let voteless = json!({ "call": format!("{peer}/voteless"), "ops": [], "ignore": true });
            world.expect("aborted", json!([hook, voteless])).await;
            assert_eq!(note_count(id), 0);
            world.expect("committed", json!([hook])).await;
            assert_eq!(note_count(id), 1);
            calls::check_hooks(world).await;
        }
        17 => outages::check_failed_scripts(world).await,
        18 => outages::check_statuses(world).await,
        19 => outages::check_reply_numbers(world).await,
        20 => calls::check_overlaps(world).await,
        21 => calls::check_routes(world).await,
        22 => escapes::check_escapes(world).await,
        23 => escapes::check_savepoints(world).await,
        24 => escapes::check_locks(world).await,
        25 => escapes::check_public_errors(world).await,
        26 => handlers::check_hung_handlers(world).await,
        27 => handlers::check_retryable_errors(world).await,
        28 => transactional_consumers::check_rule(world).await,
        _ => safety::check_rule(world, rule).await,
    }
}

/// Replaces the second instance with an adapter in another language. Each then initiates, and the other joins.
pub async fn check_with(world: &mut World, other: Adapter) {
    world.apps[1].take().unwrap().kill().await;
    world.adapter = other;
    world.start_app(1).await;
    for (app, outcome) in [(0, "committed"), (0, "aborted"), (1, "committed"), (1, "aborted")] {
        let id = format!("mixed-{app}-{outcome}");
        let call = json!({ "call": world.url(1 - app), "ops": [{ "orm": id, "database": "b" }] });
        let mut ops = vec![json!({ "orm": id, "database": "a" }), call];
        ops.extend((outcome == "aborted").then(|| json!({ "fail": "permanent" })));
        let response = world.initiate(app, &json!({ "ops": ops })).await;
        assert_eq!(response["outcome"], outcome, "{response}");
    }
    assert_eq!(
        world.ledgers("mixed").await,
        [["mixed-0-committed", "mixed-1-committed"]; 2]
    );
}

/// Makes the first instance use its tap again, after it has failed over.
pub(crate) async fn return_to_first_agent(world: &World) {
    assert_eq!(world.post(0, "reset", &json!({})).await["outcome"], "committed");
}

async fn handlers_have_their_own_timeouts(world: &World) {
    let id = format!("{}/1/1/1", world.peer.participant.begin().gtid());
    let cancel = json!({ "id": id, "phase": "cancel", "input": 1, "ops": [], "output": 1 });
    assert_eq!(world.post(0, "barrier", &cancel).await["outcome"], "committed");
    eventually("the agent has received each handler's timeout", async || {
        world.taps[0].handler_timeouts() == [1_000, 21_000, 22_000, 23_000].into()
    })
    .await;
}

async fn rust_services_join_and_initiate(world: &World) {
    let rust = |id| json!({ "call": format!("{}/rust", world.peer.url), "ops": [{ "orm": id }] });
    world
        .expect(
            "committed",
            json!([
                insert("a", "rust-1"),
                world.call([insert("b", "rust-1"), rust("1")])
            ]),
        )
        .await;
    world
        .expect(
            "aborted",
            json!([insert("a", "rust-2"), rust("2"), { "fail": "permanent" }]),
        )
        .await;
    for (id, commits) in [("rust-3", true), ("rust-4", false)] {
        let txn = world.peer.participant.begin();
        let ops = json!({ "ops": [insert("a", id), world.call([insert("b", id)])] });
        let response = txn
            .send(world.http.post(format!("{}/join", world.url(0))).json(&ops))
            .await
            .unwrap();
        assert_eq!(response.status(), 200);
        match commits {
            true => drop(txn.commit().await.unwrap()),
            false => txn.abort("a test").await.unwrap(),
        }
    }
    assert_eq!(world.ledgers("rust").await, [["rust-1", "rust-3"]; 2]);
    eventually("the Rust service has committed one row", async || {
        let ids: Vec<String> = sqlx::query_scalar("SELECT id FROM ledger")
            .fetch_all(world.peer.database.pool())
            .await
            .ok()?;
        (ids == ["1"]).then_some(())
    })
    .await;
}

/// Whatever the work does to its local transaction, and even if it ignores the errors, it commits whole or not at all.
async fn misuse_fails_loudly(world: &World) {
    let ignored = |sql: &str| json!({ "sql": sql, "database": "a", "ignore": true });
    let native = |action: &str| json!({ "native": action, "database": "a", "ignore": true });
    let mut misuses = vec![
        ignored("COMMIT"),
        ignored("ROLLBACK"),
        native("commit"),
        native("rollback"),
    ];
    if world.adapter.engine == Engine::Postgres {
        misuses.push(ignored("SELECT 1 / 0"));
    } else if world.adapter.engine == Engine::MariaDb {
        let unchecked = ignored("SET unique_checks = 0, foreign_key_checks = 0");
        let message = world.expect("aborted", json!([count(0), unchecked])).await;
        assert!(message.contains("silently undo"), "{message}");
    }
    for (number, misuse) in misuses.iter().enumerate() {
        let [prefix, first, second] = ["", "-1", "-2"].map(|suffix| format!("misuse-{number}{suffix}"));
        let later = ignored(&format!("INSERT INTO ledger VALUES ('{second}')"));
        let ops = json!([
            insert("a", &first),
            misuse,
            later,
            ignored("COMMIT"),
            insert("b", &prefix)
        ]);
        let response = world.initiate(0, &json!({ "ops": ops, "max_attempts": 1 })).await;
        let expected = if response["outcome"] == "committed" {
            [2, 1]
        } else {
            [0, 0]
        };
        assert_eq!(
            world.ledgers(&prefix).await.map(|ids| ids.len()),
            expected,
            "{misuse}: {response}"
        );
        // A handle's `commit` may only flush, so that existing helpers work. Rule 11 checks that it commits nothing.
        if misuse["native"] == "commit" {
            continue;
        }
        let mut loud = misuse.clone();
        loud["ignore"] = false.into();
        let response = world
            .initiate(
                0,
                &json!({ "ops": [count(0), loud, count(0)], "max_attempts": 1 }),
            )
            .await;
        assert_eq!(response["outcome"], "aborted", "{misuse}: {response}");
    }
}

async fn conflicts_are_retried_or_explained(world: &World) {
    let crossing = |app, first, second| {
        world.initiate(
            app,
            &json!({ "ops": [count(first), { "sleep": 300 }, count(second)], "max_attempts": 20 }),
        )
    };
    for response in join_all([crossing(0, 0, 1), crossing(1, 1, 0)]).await {
        assert_eq!(response["outcome"], "committed", "{response}");
    }
    // An application that ignores the deadlock gets another error next.
    let careless = |app, first, second| {
        let mut second = count(second);
        second["ignore"] = true.into();
        let ops = json!([count(first), { "sleep": 300 }, second, insert("a", &format!("careless-{app}"))]);
        world.initiate(app, &json!({ "ops": ops, "max_attempts": 20 }))
    };
    let responses = join_all([careless(0, 0, 1), careless(1, 1, 0)]).await;
    let committed = responses
        .iter()
        .filter(|response| response["outcome"] == "committed")
        .count();
    // On PostgreSQL, only a driver that remembers the first error, as pgjdbc does, shows that a retry may succeed.
    let is_postgres = world.adapter.engine == Engine::Postgres;
    assert!(committed == 2 || is_postgres && committed == 1, "{responses:?}");
    assert_eq!(world.ledgers("careless").await[0].len(), committed);
    join(
        lock_of_a_sibling_is_final(world),
        lock_of_a_stranger_is_retryable(world),
    )
    .await;
    let late = json!({ "ops": [count(3), { "sleep": 600 }], "deadline_ms": 300 });
    assert_eq!(world.initiate(0, &late).await["outcome"], "deadline");
}

async fn lock_of_a_sibling_is_final(world: &World) {
    // The keys promise that the calls touch different rows.
    let calls = ["bolt", "nut"].map(|key| world.call([independent(key), count(2)]));
    // MariaDB shows a lock's holder only with the `PROCESS` privilege, which these agents lack. An unknown one is retryable.
    if world.adapter.engine == Engine::MariaDb {
        world.expect("retry", json!(calls)).await;
        return;
    }
    let response = world
        .initiate(0, &json!({ "ops": calls, "max_attempts": 20 }))
        .await;
    assert!(
        response["message"].to_string().contains("another branch"),
        "{response}"
    );
    assert_eq!(response["outcome"], "aborted", "{response}");
}

/// The transaction has a prepared branch in the same database, but that is not the blocker.
async fn lock_of_a_stranger_is_retryable(world: &World) {
    let mut stranger = Sql::connect(&world.database_url("a")).await.unwrap();
    stranger
        .run("BEGIN; UPDATE counters SET count = count + 1 WHERE id = 1")
        .await
        .unwrap();
    let calls = [("bolt", 0), ("nut", 1)].map(|(key, id)| world.call([independent(key), count(id)]));
    world.expect("retry", json!(calls)).await;
    stranger.run("ROLLBACK").await.unwrap();
}

async fn messages_steps_and_locks_work(world: &World) {
    let publish = |ops: Value| json!({ "publish": ops, "key": "k", "database": "a" });
    world
        .expect(
            "aborted",
            json!([publish(json!([insert("a", "message-0")])), { "step": "no" }, { "fail": "permanent" }]),
        )
        .await;
    let flaky = json!([insert("a", "message-1"), { "fail": "first_attempt" }]);
    world
        .expect(
            "committed",
            json!([publish(flaky), { "step": "yes" }, publish(json!([insert("a", "message-2")]))]),
        )
        .await;
    eventually("the messages are applied", async || {
        world.ledgers("message").await[0] == ["message-1", "message-2"]
    })
    .await;
    eventually("the steps end", async || {
        let notes = world.peer.notes();
        let has = |event: &str| notes.iter().any(|note| note.starts_with(event));
        assert!(!has("confirm no") && !has("cancel yes"), "{notes:?}");
        has("confirm yes") && has("cancel no")
    })
    .await;

    let note = |event| json!({ "note": event });
    let locked =
        json!({ "ops": [{ "lock": "one" }, note("lock-in"), { "sleep": 100 }, note("lock-out"), count(0)] });
    join_all([world.initiate(0, &locked), world.initiate(1, &locked)]).await;
    let notes = Vec::from_iter(
        world
            .peer
            .notes()
            .into_iter()
            .filter(|note| note.starts_with("lock")),
    );
    assert_eq!(notes, ["lock-in", "lock-out", "lock-in", "lock-out"]);
}

async fn barrier_orders_the_phases(world: &World) {
    let gtid = world.peer.participant.begin().gtid();
    let request = |app, step: u32, phase: &str, input: u32| {
        let ops = [
            insert("a", &format!("barrier-{step}-{phase}")),
            json!({ "sleep": 50 }),
        ];
        let body = json!({ "id": format!("{gtid}/1/1/{step}"), "phase": phase, "input": input, "ops": ops, "output": app });
        world.post(app, "barrier", &body)
    };
    let duplicates = join_all([request(0, 1, "try", 5), request(1, 1, "try", 5)]).await;
    assert!(
        duplicates[0] == duplicates[1] && duplicates[0]["outcome"] == "committed",
        "{duplicates:?}"
    );
    for (step, phase, input, outcome) in [
        (1, "try", 6, "mismatch"),
        (1, "confirm", 5, "committed"),
        (1, "confirm", 5, "committed"),
        (1, "cancel", 5, "confirmed"),
        (2, "confirm", 5, "not_tried"),
        (2, "cancel", 5, "committed"),
        (2, "try", 5, "cancelled"),
    ] {
        let response = request(0, step, phase, input).await;
        assert_eq!(response["outcome"], outcome, "{step} {phase}: {response}");
    }
    // A handler that could commit early would be applied again with each retry. MySQL commits before DDL.
    for (step, sql) in [(3, "COMMIT"), (4, "ROLLBACK"), (5, "TRUNCATE counters")] {
        let stray = json!({ "sql": sql, "database": "a", "ignore": true });
        let ops = json!([insert("a", "barrier-early"), stray, insert("a", "barrier-late"), { "fail": "permanent" }]);
        let body = json!({ "id": format!("{gtid}/1/1/{step}"), "phase": "try", "input": 1, "ops": ops, "output": 1 });
        assert_eq!(world.post(0, "barrier", &body).await["outcome"], "aborted");
    }
    assert_eq!(
        world.ledgers("barrier-").await[0],
        ["barrier-1-confirm", "barrier-1-try"]
    );
}

/// More transactions than the pool has connections can wait for their outcomes, and none of them commits early.
async fn connections_do_not_wait_for_the_outcome(world: &World) {
    let mut waiting = Vec::new();
    for _ in 0..3 {
        let body = |id: &str| json!({ "ops": [insert("a", id)] });
        waiting.push(world.run_until(Point::Request("end"), body).await);
    }
    for transaction in &waiting {
        let select = format!("SELECT id FROM ledger WHERE id = '{}'", transaction.id);
        assert_eq!(world.query("a", &select).await, [""; 0]);
    }
    let mut ids = Vec::new();
    for HeldTransaction { id, held, running } in waiting {
        held.send(()).unwrap();
        assert_eq!(running.await.unwrap()["outcome"], "committed");
        ids.push(id);
    }
    for id in ids {
        assert_eq!(safety::row_count(world, &id).await, 1);
    }
}

async fn small_pool_meets_every_deadline(world: &World) {
    let began_at = Instant::now();
    let request = |number| {
        let ops = json!([insert("a", &format!("pool-{number}")), { "sleep": 200 }]);
        world.initiate(0, &json!({ "ops": ops, "deadline_ms": 1500, "max_attempts": 1 }))
    };
    let responses = join_all((0..50).map(request)).await;
    let committed_count = responses
        .iter()
        .filter(|response| response["outcome"] == "committed")
        .count();
    assert!(
        responses.iter().all(|response| response["outcome"] != "unknown"),
        "{responses:?}"
    );
    // Serving all of them would take 5 s.
    assert!(
        committed_count < 50 && began_at.elapsed() < Duration::from_secs(20),
        "{committed_count}"
    );
    assert_eq!(world.ledgers("pool").await[0].len(), committed_count);
    for response in join_all([0, 1].map(|id| {
        world.initiate(
            0,
            &json!({ "ops": [count(id), { "sleep": 100 }], "max_attempts": 20 }),
        )
    }))
    .await
    {
        assert_eq!(response["outcome"], "committed", "{response}");
    }
}
