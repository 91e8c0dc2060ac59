//! A large backlog for transactional handlers: each message takes effect once in two databases, in order per key.

use std::time::Duration;

use serde_json::{Value, json};
use synod_rigs::{STEP_TIMEOUT, eventually_within};
use tokio::time::sleep;

use crate::World;
use crate::faults::Party;
use crate::rules::insert;

const TOPIC: &str = "transactions";
const KEY_COUNT: usize = 16;

/// The number of messages that are published before each fault.
const PART_LEN: usize = 250;

/// Kills and pauses every party in turn, until the handlers have worked through a backlog. Each one writes to both databases.
pub async fn check_under_faults(world: &mut World, message_count: usize) {
    let positions = Vec::from_iter(0..message_count);
    let pending = format!(
        "SELECT CAST(COUNT(*) AS CHAR(20)) FROM {}",
        world.system_table("synod_outbox")
    );
    let parties = [Party::Application, Party::Agent, Party::Leader, Party::Database];
    let faults = parties.iter().flat_map(|&party| [(party, true), (party, false)]);
    // A fault follows each part, so that their number does not depend on the machine's speed.
    for (part, (party, is_kill)) in positions.chunks(PART_LEN).zip(faults.cycle()) {
        let ops = Value::from_iter(part.iter().map(|&position| publish_in_order(world, position)));
        let response = world
            .initiate(0, &json!({ "ops": ops, "max_attempts": 20 }))
            .await;
        assert_eq!(response["outcome"], "committed", "{response}");
        sleep(Duration::from_millis(fastrand::u64(50..500))).await;
        world.disrupt(party, fastrand::usize(..2), is_kill, || {}).await;
        world.recover().await;
    }
    // The ledgers' primary keys reject a message that is applied again, which would then stay in the outbox.
    // The limit is on a stall, because the whole backlog's duration depends on the machine.
    let mut remaining = usize::MAX;
    while remaining > 0 {
        remaining = eventually_within(4 * STEP_TIMEOUT, "another message is applied", async || {
            sleep(Duration::from_millis(200)).await;
            let count = world.query("a", &pending).await[0].trim().parse().unwrap();
            (count < remaining).then_some(count)
        })
        .await;
    }
    let expected = Vec::from_iter(positions.into_iter().map(backlog_id));
    assert!(
        world.ledgers("backlog").await == [expected.clone(), expected],
        "a message is lost or out of order"
    );
}

/// The handler and its callee each add the message to their ledger only if the previous one of its key is there.
fn publish_in_order(world: &World, position: usize) -> Value {
    let id = backlog_id(position);
    let record = |database| match position.checked_sub(KEY_COUNT).map(backlog_id) {
        None => insert(database, &id),
        Some(previous) => {
            let sql = format!("INSERT INTO ledger (id) SELECT '{id}' FROM ledger WHERE id = '{previous}'");
            json!({ "sql": sql, "database": database })
        }
    };
    let ops = json!([record("a"), world.call([record("b")])]);
    json!({ "publish": ops, "topic": TOPIC, "key": (position % KEY_COUNT).to_string(), "database": "a" })
}

fn backlog_id(position: usize) -> String {
    format!("backlog-{position:05}")
}
