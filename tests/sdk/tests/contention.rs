//! Agents under deadlocks and overload (T28).

use std::cell::{Cell, RefCell};

use futures::future::join_all;
use serde_json::{Value, json};
use synod_rigs::cluster::Cluster;
use synod_rigs::eventually;
use synod_rigs::metrics::Scrape;
use synod_sdk_tests::deadlocks::LONG_LOCK_TIMEOUT;
use synod_sdk_tests::wire::Wire;
use synod_sdk_tests::{Engine, World};

use crate::{adapter, mysql};

const CLIENT_COUNT: usize = 8;

/// Number of commits that are required after each fault.
const COMMITS_PER_PHASE: usize = 15;

#[derive(Default)]
struct BankClients {
    /// The id of each transfer, and its response.
    responses: RefCell<Vec<(String, Value)>>,
    is_stopped: Cell<bool>,
}

impl BankClients {
    /// Half of the clients transfer from the database `a` to `b`, and the others back. Each instance calls the other.
    async fn run(&self, http: &reqwest::Client, urls: &[String; 2], client: usize) {
        let (from, to) = [("a", "b"), ("b", "a")][client % 2];
        let app = client / 2 % 2;
        for number in (client..).take_while(|_| !self.is_stopped.get()) {
            let id = format!("transfer-{client}-{number}");
            let book = |database, amount: i32, account: usize| {
                let update = format!("UPDATE counters SET count = count + {amount} WHERE id = {account}");
                [update, format!("INSERT INTO ledger VALUES ('{id}')")]
                    .map(|sql| json!({ "sql": sql, "database": database }))
            };
            let mut ops = Vec::from(book(from, -1, number % 2));
            ops.push(json!({ "call": urls[1 - app], "ops": book(to, 1, number / 2 % 2) }));
            // The deadline ends a branch whose agent was killed together with the leader that knew it.
            let body = json!({ "ops": ops, "deadline_ms": 10_000 });
            let response = http
                .post(format!("{}/initiate", urls[app]))
                .json(&body)
                .send()
                .await;
            let response = response.unwrap().json().await.unwrap();
            self.responses.borrow_mut().push((id, response));
        }
    }

    async fn await_progress(&self) {
        let earlier_count = self.responses.borrow().len();
        let count = |field: &str, value: &str| {
            let responses = &self.responses.borrow()[earlier_count..];
            responses
                .iter()
                .filter(|(_, response)| response[field] == value)
                .count()
        };
        let has_progress =
            || count("outcome", "committed") >= COMMITS_PER_PHASE && count("reason", "deadlock") > 0;
        eventually("transfers commit, and deadlocks are resolved", async || {
            has_progress()
        })
        .await;
    }
}

async fn restart_agent(world: &mut World, index: usize) {
    world.agents[index].take().unwrap().kill().await;
    world.start_agent_with(index, &LONG_LOCK_TIMEOUT).await;
}

async fn check_contended_bank(engine: Engine) {
    let mut world = World::with_cluster(adapter(engine), Cluster::with_metrics).await;
    for index in [0, 1] {
        restart_agent(&mut world, index).await;
    }
    world.start_apps().await;
    let clients = BankClients::default();
    let (http, urls) = (world.http.clone(), [world.url(0), world.url(1)]);
    let transferring = join_all((0..CLIENT_COUNT).map(|client| clients.run(&http, &urls, client)));
    let killing = async {
        clients.await_progress().await;
        for agent in [0, 1] {
            let leader = world.cluster.busy_leader().await;
            world.cluster.kill(leader).await;
            clients.await_progress().await;
            world.cluster.start_replica(leader).await;
            restart_agent(&mut world, agent).await;
            clients.await_progress().await;
        }
        eventually("the leader counts deadlocks", async || {
            let address = world.cluster.metrics_address(world.cluster.busy_leader().await);
            (Scrape::take(&address).await?.value("synod_deadlocks_total")? > 0.0).then_some(())
        })
        .await;
        clients.is_stopped.set(true);
    };
    tokio::join!(transferring, killing);

    let [ledger, other_ledger] = world.ledgers("transfer-").await;
    assert_eq!(ledger, other_ledger);
    for (id, response) in clients.responses.take() {
        let is_reported_exactly = ledger.contains(&id) == (response["outcome"] == "committed");
        assert!(
            is_reported_exactly || response["outcome"] == "in_doubt",
            "{id}: {response}"
        );
    }
    let mut sum = 0;
    for database in ["a", "b"] {
        sum += world.query(database, "SELECT sum(count) FROM counters").await[0]
            .parse::<i64>()
            .unwrap();
    }
    assert_eq!(sum, 0);
}

#[tokio::test] // Covers T28.
#[ignore = "harness"]
async fn contended_bank_keeps_its_sum_and_its_progress_under_kills() {
    check_contended_bank(Engine::Postgres).await;
}

#[tokio::test] // Covers T28.
#[ignore = "needs PostgreSQL and MariaDB"]
async fn contended_bank_keeps_its_sum_and_its_progress_under_kills_on_mysql() {
    // MariaDB has only the timeout for row locks.
    if mysql() == Engine::MySql {
        check_contended_bank(Engine::MySql).await;
    }
}

#[tokio::test]
#[ignore = "harness"]
async fn overload_of_a_callee_reaches_its_initiator() {
    let world = World::without_apps(adapter(Engine::Postgres)).await;
    let mut initiator = Wire::connect(&world.socket(0)).await.unwrap();
    let mut callee = Wire::connect(&world.socket(1)).await.unwrap();
    let send = async |wire: &mut Wire, request: Value| wire.request(&request).await.unwrap();

    send(&mut initiator, json!({ "op": "begin" })).await;
    let call = json!({ "op": "call", "method": "POST", "target": "http://stock/reserve" });
    let call = send(&mut initiator, call).await;
    let join = json!({ "op": "join", "method": "POST", "headers": call["headers"] });
    send(&mut callee, join).await;
    let refusal = json!({ "message": "the queue is full", "retryable": true, "overloaded": true });
    let response = send(&mut callee, json!({ "op": "end", "error": refusal })).await;

    let votes = &response["headers"]["synod-votes-bin"];
    let result = json!({ "op": "result", "call": call["call"], "status": 503, "votes": votes });
    send(&mut initiator, result).await;
    let end = json!({ "op": "end", "error": { "message": "cannot reserve" } });
    let ended = send(&mut initiator, end).await;
    assert_eq!(
        [&ended["error"], &ended["reason"]],
        ["retry", "overload"],
        "{ended}"
    );
}

async fn check_missing_privilege(engine: Engine, revoke: &str) {
    let warning_count = |world: &World| {
        let log = world.agents[0].as_ref().unwrap().log_output();
        log.matches("will last until the lock timeout").count()
    };
    let mut world = World::without_apps(adapter(engine)).await;
    assert_eq!(warning_count(&world), 0, "the printed grants are enough");

    for database in ["a", "b"] {
        world.query(database, revoke).await;
    }
    restart_agent(&mut world, 0).await;
    world.start_apps().await;
    let update = json!({ "sql": "UPDATE counters SET count = 1", "database": "a" });
    world.expect("committed", json!([update, { "sleep": 300 }])).await;
    assert_eq!(warning_count(&world), 2, "one warning per database");
}

#[tokio::test]
#[ignore = "harness"]
async fn agent_without_access_to_the_lock_views_warns_once_and_serves() {
    for privilege in ["SELECT ON pg_locks", "EXECUTE ON FUNCTION pg_cancel_backend"] {
        check_missing_privilege(Engine::Postgres, &format!("REVOKE {privilege} FROM PUBLIC")).await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn agent_without_access_to_the_lock_views_warns_once_and_serves_on_mysql() {
    if mysql() == Engine::MySql {
        let revoke = "REVOKE IF EXISTS SELECT ON performance_schema.data_locks FROM shop";
        check_missing_privilege(Engine::MySql, revoke).await;
    }
}

/// The first call takes the gap lock that a page split can give it by chance.
#[tokio::test] // Covers T28.
#[ignore = "needs PostgreSQL and MariaDB"]
async fn commit_marker_behind_a_siblings_gap_lock_is_retryable_on_mysql() {
    if mysql() != Engine::MySql {
        return;
    }
    let mut world = World::without_apps(adapter(Engine::MySql)).await;
    for index in [0, 1] {
        restart_agent(&mut world, index).await;
    }
    world.start_apps().await;
    let call =
        |key: &str, sql: &str| world.call(json!([{ "independent": key }, { "sql": sql, "database": "a" }]));
    let ops = json!([
        call("first", "DELETE FROM synod_branch WHERE gtid > x'ff'"),
        call("second", "UPDATE counters SET count = 1"),
    ]);
    let response = world.initiate(0, &json!({ "ops": ops })).await;
    assert_eq!(
        [&response["outcome"], &response["reason"]],
        ["retry", "deadlock"],
        "{response}"
    );
}
