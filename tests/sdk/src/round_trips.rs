//! Counts the round trips of an initiator's branch, to its database and to its agent.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use synod_rigs::eventually;
use synod_rigs::proxy::RequestFault;

use crate::rules::{count, insert, return_to_first_agent};
use crate::safety::new_id;
use crate::{Engine, World};

/// A new connection, a pool's health check or a slow machine adds round trips, so the best of this many runs counts.
const MAX_RUN_COUNT: usize = 50;

/// The round trips of one branch beside its work, including the agent's.
#[derive(Clone, Copy, Debug)]
struct RoundTrips {
    before_work: usize,
    /// While the rows are locked.
    after_work: usize,
    to_agent: usize,
}

const LIMIT: RoundTrips = RoundTrips {
    before_work: 1,
    after_work: 2,
    to_agent: 2,
};

/// On MySQL, the second instance has no multi-statement strings.
const LIMIT_WITH_SINGLE_STATEMENTS: RoundTrips = RoundTrips {
    before_work: 2,
    after_work: 6,
    to_agent: 2,
};

pub(crate) async fn check(world: &World) {
    let app_count = if world.adapter.engine == Engine::MySql {
        2
    } else {
        1
    };
    for app in 0..app_count {
        world.post(app, "reset", &json!({})).await;
        let limit = [LIMIT, LIMIT_WITH_SINGLE_STATEMENTS][app];
        let on_b = json!({ "sql": "SELECT 1", "database": "b" });
        expect_at_most(world, app, &[count(0), on_b], limit).await;
        expect_at_most(world, app, &[count(0)], limit).await;
    }
}

/// Checks the assumptions of `agent_round_trips` with a proxy between the first agent and its database.
pub async fn check_agent(world: &mut World) {
    let proxy = world.proxy_first_agent().await;
    return_to_first_agent(world).await;
    let requests = Arc::new(Mutex::new(Vec::new()));
    let recorded = requests.clone();
    proxy.arm(RequestFault::Silence, move |request| {
        recorded
            .lock()
            .unwrap()
            .push(String::from_utf8_lossy(request).into_owned());
        false
    });

    let is_commit = |sql: &str| sql.contains("COMMIT PREPARED") || sql.contains("XA COMMIT");
    // The agent's periodic listing may coincide with a transaction.
    eventually("the agent sends only the commit", async || {
        requests.lock().unwrap().clear();
        let response = world
            .initiate(0, &json!({ "ops": [insert("a", &new_id())] }))
            .await;
        assert_eq!(response["outcome"], "committed", "{response}");
        let mut sent = requests.lock().unwrap().clone();
        let has_listed = sent.iter().any(|sql| sql.contains("XA RECOVER"));
        let gtid = response["gtid"].as_str()?.replace('-', "");
        sent.retain(|sql| sql.contains(&gtid));
        (!has_listed && matches!(&sent[..], [only] if is_commit(only))).then_some(())
    })
    .await;
    world.agents[0].take().unwrap().kill().await;
    world.start_agent(0).await;
}

async fn expect_at_most(world: &World, app: usize, work: &[Value], limit: RoundTrips) {
    let mut counted = limit;
    for _ in 0..MAX_RUN_COUNT {
        counted = measure(world, app, work).await;
        let is_within_limit = counted.before_work <= limit.before_work
            && counted.after_work <= limit.after_work
            && counted.to_agent <= limit.to_agent;
        if is_within_limit {
            return;
        }
    }
    panic!(
        "with {} databases, instance {app} takes {counted:?}; the limit is {limit:?}",
        work.len()
    );
}

/// The work has one statement on the database `a`.
async fn measure(world: &World, app: usize, work: &[Value]) -> RoundTrips {
    let event = new_id();
    let ops = [work, &[json!({ "note": event })]].concat();
    let at_start = world.proxy.round_trip_count();
    let hold = world.peer.hold.write().await;
    let running = tokio::spawn(world.initiate(app, &json!({ "ops": ops })));
    let has_worked = async || (world.peer.count_notes(&event) == 1).then_some(());
    eventually("the work has run", has_worked).await;
    let after_work = world.proxy.round_trip_count();
    drop(hold);
    let response = running.await.unwrap();
    assert_eq!(response["outcome"], "committed", "{response}");

    // Before MyBatis's `execute`, Connector/J asks whether the session is read-only, also without Synod.
    let work_count = 1 + usize::from(world.adapter.integration.starts_with("mybatis-mysql"));
    let requests = world.taps[app].latest_scope();
    RoundTrips {
        before_work: (after_work - at_start).saturating_sub(work_count),
        after_work: world.proxy.round_trip_count() - after_work
            + requests.iter().map(agent_round_trips).sum::<usize>(),
        to_agent: requests.len(),
    }
}

/// Returns how many round trips to the database `a` the agent has needed for a request.
fn agent_round_trips(request: &Value) -> usize {
    if request["op"] != "end" {
        return 0;
    }
    // Without a receipt, a listing precedes the commit.
    1 + usize::from(request["branches"]["a"]["receipt"].is_null())
}
