//! The commits that an application runs itself: phase 2 (rule 19) and one-phase commit (rule 20).

use std::time::Duration;

use serde_json::{Value, json};
use synod::Gtid;
use synod_processes::eventually;
use synod_processes::process::run as run_command;
use synod_processes::proxy::RequestFault::{self, LoseRequest, LoseResponse};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::World;
use crate::rules::{insert, read_gtid, return_to_first_agent};
use crate::safety::{error_reply, new_id, resolve, row_count, run};
use crate::tap::{Held, Point};
use crate::wire::Wire;
use crate::world::HeldTransaction;

pub(crate) async fn check_phase_two(world: &World) {
    failed_phase_two_is_no_error(world).await;
    connections_are_held_only_briefly(world).await;
}

pub(crate) async fn check_one_phase(world: &World) {
    only_an_unknown_transaction_commits_in_one_phase(world).await;
    database_decides_after_a_lost_request_or_response(world).await;
    resolution_defeats_a_late_commit(world).await;
    commit_needs_its_receipt(world).await;
    interrupted_commit_has_an_exact_outcome(world).await;
}

async fn failed_phase_two_is_no_error(world: &World) {
    for fault in [LoseRequest, LoseResponse, RequestFault::Silence] {
        let body = |id: &str| json!({ "ops": [insert("a", id), insert("b", id)] });
        let HeldTransaction { id, held, running } = world.run_until(Point::Reply("end"), body).await;
        world.proxy.arm(fault, |_| true);
        held.send(()).unwrap();

        let response = running.await.unwrap();
        world.proxy.disarm();
        assert_eq!(response["outcome"], "committed", "{fault:?}: {response}");
        let rows = world
            .query("a", &format!("SELECT id FROM ledger WHERE id = '{id}'"))
            .await;
        assert!(
            response["visible"] == false || rows.len() == 1,
            "{fault:?}: {response}"
        );
        assert_eq!(row_count(world, &id).await, 2);
    }
}

/// More transactions than the pool has connections can wait for their outcomes, and none of them commits early.
async fn connections_are_held_only_briefly(world: &World) {
    let mut waiting = Vec::new();
    for _ in 0..3 {
        let body = |id: &str| json!({ "ops": [read_gtid(), insert("a", id)] });
        let reached = timeout(
            Duration::from_secs(15),
            world.run_until(Point::Request("end"), body),
        );
        waiting.push(reached.await.expect("the pool has a free connection"));
    }
    for HeldTransaction { id, .. } in &waiting {
        let select = format!("SELECT id FROM ledger WHERE id = '{id}'");
        assert_eq!(world.query("a", &select).await, [""; 0]);
    }
    let mut ids = Vec::new();
    for HeldTransaction { id, held, running } in waiting {
        held.send(()).unwrap();
        assert_eq!(running.await.unwrap()["outcome"], "committed");
        ids.push(id);
    }
    for id in ids {
        assert_eq!(row_count(world, &id).await, 1);
    }
}

async fn only_an_unknown_transaction_commits_in_one_phase(world: &World) {
    for other in [
        read_gtid(),
        insert("b", &new_id()),
        world.call(json!([])),
        json!({ "lock": "one-phase" }),
        // The agent reports it as running.
        json!({ "sleep": 2500 }),
    ] {
        let response = run(world, json!([insert("a", &new_id()), other])).await;
        let (_, logged) = world
            .cluster
            .cli(&["txn", "get", response["gtid"].as_str().unwrap()])
            .await;
        assert!(!is_one_phase_id(&response["gtid"]), "{other}: {response}");
        assert!(logged.to_string().contains("committed"), "{other}: {logged}");
    }

    let commit = OnePhaseCommit::hold(world).await;
    let id = commit.id.clone();
    let response = commit.expect(world, "committed").await;
    assert_eq!((&response["gtid"], &response["visible"]), (&id, &json!(true)));
    let resolved = world.post(1, "resolve", &json!({ "gtid": id })).await;
    assert_eq!(resolved["outcome"], "committed", "{resolved}");
    let gtid = Gtid::parse_any(id.as_str().unwrap()).unwrap();
    let resolved = world
        .post(1, "resolve", &json!({ "gtid": gtid.original().to_string() }))
        .await;
    assert_eq!(resolved["outcome"], "committed", "{resolved}");
    let mut agent = Wire::connect(&world.socket(1)).await.unwrap();
    let rejection = agent
        .request(&json!({ "op": "resolve", "gtid": gtid.to_string() }))
        .await;
    assert_eq!(rejection.unwrap()["error"], "failed");
    eventually("the history has the commit", async || {
        let get = world
            .cluster
            .cli_command(None, &["txn", "get", id.as_str().unwrap()]);
        let output = run_command(get).await;
        // After an election, the command can only refer to the database.
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        printed.replace('-', " ").contains("one phase").then_some(())
    })
    .await;
}

async fn database_decides_after_a_lost_request_or_response(world: &World) {
    let tap = &world.taps[0];
    for (fault, outcome, resolved) in [
        (LoseRequest, "retry", "aborted"),
        (LoseResponse, "committed", "committed"),
    ] {
        for loses_agent in [false, true] {
            let commit = OnePhaseCommit::hold(world).await;
            world.proxy.arm(fault, |_| true);
            if loses_agent {
                tap.cut_at(Point::Request("finish"));
            }
            commit.expect(world, outcome).await;
            return_to_first_agent(world).await;
        }

        let commit = OnePhaseCommit::hold(world).await;
        world.proxy.arm(fault, |_| true);
        tap.reply_at(Point::Reply("finish"), error_reply("in_doubt", 500));
        tap.reply_at(Point::Request("resolve"), error_reply("failed", 500));
        commit.held.send(()).unwrap();
        let response = commit.running.await.unwrap();
        assert_eq!(response["gtid"], commit.id);
        assert_eq!(resolve(world, &response).await, resolved);
        return_to_first_agent(world).await;
    }
}

async fn resolution_defeats_a_late_commit(world: &World) {
    let commit = OnePhaseCommit::hold(world).await;
    let resolved = world.post(1, "resolve", &json!({ "gtid": commit.id })).await;
    assert_eq!(resolved["outcome"], "aborted", "{resolved}");
    commit.expect(world, "aborted").await;
}

/// Stands for a driver that takes another statement's response for that of the commit.
async fn commit_needs_its_receipt(world: &World) {
    let commit = OnePhaseCommit::hold(world).await;
    let reply = json!({ "id": commit.id, "end": ["SAVEPOINT unused"], "expected_receipt": "1" });
    world.taps[0].reply_at(Point::Reply("one_phase"), reply);
    commit.held.send(()).unwrap();
    let response = commit.running.await.unwrap();
    assert_ne!(response["outcome"], "committed");
    assert_eq!(row_count(world, &commit.row).await, 0);
}

async fn interrupted_commit_has_an_exact_outcome(world: &World) {
    let commit = OnePhaseCommit::hold(world).await;
    world.proxy.delay_responses(Duration::from_secs(1));
    commit.held.send(()).unwrap();
    let has_committed = async || (row_count(world, &commit.row).await == 1).then_some(());
    eventually("the database has committed", has_committed).await;
    world.post(0, "interrupt", &json!({})).await;
    world.proxy.delay_responses(Duration::ZERO);

    let response = commit.running.await.unwrap();
    if response["outcome"] != "committed" {
        assert_eq!(resolve(world, &response).await, "committed");
    }
    return_to_first_agent(world).await;
}

/// A transaction that the agent has allowed to commit in one phase, and whose application does not know that yet.
struct OnePhaseCommit {
    id: Value,
    row: String,
    held: Held,
    running: JoinHandle<Value>,
}

impl OnePhaseCommit {
    async fn hold(world: &World) -> Self {
        // On a busy machine, a transaction can be slow enough to be reported as running.
        eventually("the agent allows a one-phase commit", async || {
            let body = |row: &str| json!({ "ops": [insert("a", row), { "hook": row, "database": "a" }] });
            let HeldTransaction {
                id: row,
                held,
                running,
            } = world.run_until(Point::Reply("one_phase"), body).await;
            let id = world.taps[0].latest_scope().pop().unwrap().reply["id"].take();
            if id.is_null() {
                held.send(()).unwrap();
                running.await.unwrap();
                return None;
            }
            Some(Self {
                id,
                row,
                held,
                running,
            })
        })
        .await
    }

    /// Lets it continue, and checks that its row and its after-commit hook agree with the outcome.
    async fn expect(self, world: &World, outcome: &str) -> Value {
        self.held.send(()).unwrap();
        let response = self.running.await.unwrap();
        assert_eq!(response["outcome"], outcome, "{response}");
        let counts = [
            row_count(world, &self.row).await,
            world.peer.count_notes(&self.row),
        ];
        assert_eq!(counts, [usize::from(outcome == "committed"); 2], "{response}");
        response
    }
}

fn is_one_phase_id(id: &Value) -> bool {
    id.as_str().unwrap().contains('@')
}
