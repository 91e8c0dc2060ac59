//! Handlers that are the initiators of transactions: each message takes effect exactly once in all services.

use serde_json::{Value, json};
use synod_rigs::{STEP_TIMEOUT, eventually};

use crate::World;
use crate::faults::Party;
use crate::handlers::Published;
use crate::rules::insert;
use crate::safety::new_id;
use crate::tap::Point;

const TOPIC: &str = "transactions";

/// Checks rule 28.
pub(crate) async fn check_rule(world: &World) {
    plain_handler_is_told_the_option(world).await;
    handler_does_what_an_initiator_can(world).await;
    failed_callee_undoes_everything(world).await;
    outage_of_a_callee_costs_no_attempt(world).await;
}

/// Pauses and kills the handler's application and its agent, just before and just after a commit.
pub async fn check_faults_around_the_commit(world: &mut World) {
    let mut may_bypass_taps = true;
    for party in [Party::Application, Party::Agent] {
        for is_kill in [false, true] {
            for point in [Point::JobCommitRequest, Point::JobCommitReply] {
                if may_bypass_taps {
                    world.stop_apps().await;
                    world.start_apps().await;
                }
                disrupt_commit(world, party, is_kill, point).await;
                // A worker stays with the agent to which it has failed over.
                may_bypass_taps = is_kill && matches!(party, Party::Agent);
            }
        }
    }
}

async fn disrupt_commit(world: &mut World, party: Party, is_kill: bool, point: Point) {
    let id = new_id();
    let [first, second] = [0, 1].map(|index| world.taps[index].stop_at(point));
    Published::new(world, TOPIC, &id, every_operation(world, &id)).await;
    // Either instance may get the message.
    let reaching = async {
        tokio::select! {
            held = first => (0, held),
            held = second => (1, held),
        }
    };
    let (index, held) = tokio::time::timeout(STEP_TIMEOUT, reaching)
        .await
        .unwrap_or_else(|_| panic!("{point:?} was not reached"));
    world.taps[1 - index].disarm();
    world
        .disrupt(party, index, is_kill, || _ = held.unwrap().send(()))
        .await;
    world.recover().await;
    verify_applied_once(world, &id).await;
}

async fn plain_handler_is_told_the_option(world: &World) {
    let id = new_id();
    let ops = json!([insert("a", &id), { "nest": [insert("b", &id)] }]);
    let message = Published::new(world, "events", &id, ops).await;
    eventually("the error names the option", async || {
        let reason = message.after_attempts(1).await.reason;
        reason.to_lowercase().contains("transactional")
    })
    .await;
    message.discard().await;
    assert_eq!(world.ledgers(&id).await, [[""; 0]; 2]);
}

async fn handler_does_what_an_initiator_can(world: &World) {
    let id = new_id();
    let mut ops = every_operation(world, &id);
    let hook = json!({ "hook": id, "database": "a" });
    ops.as_array_mut().unwrap().push(hook);
    Published::new(world, TOPIC, &id, ops).await;
    verify_applied_once(world, &id).await;
    eventually("the hook runs", async || world.peer.count_notes(&id) == 1).await;
}

async fn failed_callee_undoes_everything(world: &World) {
    let id = new_id();
    // The callee's insert fails while this row exists.
    world
        .query("b", &format!("INSERT INTO ledger VALUES ('{id}')"))
        .await;
    let message = Published::new(world, TOPIC, &id, every_operation(world, &id)).await;
    eventually("the step is cancelled", async || {
        world.peer.count_notes(&format!("cancel {id}")) > 0
    })
    .await;
    eventually("the failure counts", async || {
        message
            .progress()
            .await
            .filter(|progress| progress.failed_count > 1)
    })
    .await;
    assert_eq!(world.ledgers(&id).await[0], [""; 0]);
    assert_eq!(world.peer.count_notes(&format!("confirm {id}")), 0);

    world
        .query("b", &format!("DELETE FROM ledger WHERE id = '{id}'"))
        .await;
    message.until_applied().await;
    verify_applied_once(world, &id).await;
}

async fn outage_of_a_callee_costs_no_attempt(world: &World) {
    let id = new_id();
    world.peer.set_available(false);
    let call = json!({ "call": format!("{}/intermittent", world.peer.url), "ops": [] });
    let message = Published::new(world, TOPIC, &id, json!([insert("a", &id), call])).await;
    message.expect_free_attempts().await;
    world.peer.set_available(true);
    message.until_applied().await;
    assert_eq!(world.ledgers(&id).await[0], [id]);
}

/// Takes a lock, writes to `a`, runs a step, publishes, and has a callee write to `b`.
fn every_operation(world: &World, id: &str) -> Value {
    let published = [insert("a", &format!("{id}-published"))];
    json!([
        { "lock": id },
        insert("a", id),
        { "step": id },
        { "publish": published, "key": format!("{id}-published"), "database": "a" },
        world.call([insert("b", id)]),
    ])
}

/// The ledgers' primary keys reject a message that is applied again, which would then stay in the outbox.
async fn verify_applied_once(world: &World, id: &str) {
    let tables = ["synod_outbox", "synod_step_intent"].map(|table| world.system_table(table));
    let pending = tables
        .map(|table| format!("SELECT id FROM {table}"))
        .join(" UNION ALL ");
    eventually("every message and step has ended", async || {
        world.query("a", &pending).await.is_empty()
    })
    .await;
    let [a, b] = world.ledgers(id).await;
    assert_eq!(a, [id.to_owned(), format!("{id}-published")]);
    assert_eq!(b, [id]);
    assert!(world.peer.count_notes(&format!("confirm {id}")) > 0);
}
