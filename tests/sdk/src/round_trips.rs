//! Counts the round trips of an initiator's branch, to its database and to its agent.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use synod_processes::eventually;
use synod_processes::proxy::{Proxy, RequestFault};

use crate::rules::{count, insert, return_to_first_agent};
use crate::safety::new_id;
use crate::tap::Exchange;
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

const fn limit(before_work: usize, after_work: usize, to_agent: usize) -> RoundTrips {
    RoundTrips {
        before_work,
        after_work,
        to_agent,
    }
}

/// Returns the limits for two phases and for one.
fn limits(world: &World, app: usize) -> [RoundTrips; 2] {
    match world.adapter.integration {
        // Without multi-statement strings.
        _ if app == 1 => [limit(2, 6, 2), limit(2, 5, 3)],
        "pgx" => [limit(0, 2, 2), limit(0, 1, 2)],
        _ => [limit(1, 2, 2), limit(1, 1, 2)],
    }
}

pub(crate) async fn check(world: &World) {
    let app_count = if world.adapter.engine == Engine::MySql {
        2
    } else {
        1
    };
    for app in 0..app_count {
        world.post(app, "reset", &json!({})).await;
        let [two_phases, one_phase] = limits(world, app);
        let on_b = json!({ "sql": "SELECT 1", "database": "b" });
        expect_at_most(world, app, &[count(0), on_b], two_phases).await;
        expect_at_most(world, app, &[count(0)], one_phase).await;
    }
}

/// Checks the assumptions of `agent_round_trips` with a proxy between the first agent and its database.
pub async fn check_agent(world: &mut World) {
    let proxy = Proxy::to(&world.login_url(0, "a")).await;
    let url = match world.adapter.engine {
        Engine::Postgres => proxy.url.clone(),
        _ => format!("{}?ssl-mode=disabled", proxy.url),
    };
    world.agents[0].take().unwrap().kill().await;
    world
        .start_agent_with(0, &[("SYNOD_DATABASES__A__URL", &url)])
        .await;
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

    // A lock leaves phase 2 to the agent. Otherwise it only reads the markers, in one query for all transactions.
    let on_b = json!({ "sql": "SELECT 1", "database": "b" });
    let is_commit: fn(&str) -> bool = |sql| sql.contains("COMMIT PREPARED") || sql.contains("XA COMMIT");
    let is_marker_read: fn(&str) -> bool = |sql| sql.contains("WHERE gtid IN");
    for (other, is_expected) in [
        (json!({ "lock": "count" }), is_commit),
        (on_b, is_marker_read),
        (json!({ "sleep": 0 }), is_marker_read),
    ] {
        eventually(
            &format!("the agent sends one statement with {other}"),
            async || {
                requests.lock().unwrap().clear();
                let response = world
                    .initiate(0, &json!({ "ops": [insert("a", &new_id()), other] }))
                    .await;
                let has_listed = requests
                    .lock()
                    .unwrap()
                    .iter()
                    .any(|sql| sql.contains("XA RECOVER"));
                tokio::time::sleep(std::time::Duration::from_millis(300)).await;
                let gtid = response["gtid"].as_str()?.split('@').next()?.replace('-', "");
                let mut own = requests.lock().unwrap().clone();
                own.retain(|sql| sql.contains(&gtid));
                (!has_listed && matches!(&own[..], [only] if is_expected(only))).then_some(())
            },
        )
        .await;
    }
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
    let exchanges = world.taps[app].latest_scope();
    RoundTrips {
        before_work: (after_work - at_start).saturating_sub(work_count),
        after_work: world.proxy.round_trip_count() - after_work
            + exchanges.iter().map(agent_round_trips).sum::<usize>(),
        to_agent: exchanges.len(),
    }
}

/// Returns how many round trips to the database `a` the agent has needed for a request.
fn agent_round_trips(Exchange { request, reply }: &Exchange) -> usize {
    match request["op"].as_str().unwrap() {
        "end" => {
            usize::from(request["branches"]["a"]["receipt"].is_null())
                + usize::from(reply["commit"].is_null())
        }
        "finish" => 1,
        _ => 0,
    }
}
