//! Tests of `synod agent`, with clients that are written in Rust.

mod aged_tables;
mod call_graphs;
mod contention;
mod copies;
mod credentials;
mod dev;
mod durability;
mod fleet;
mod history;
mod limits;
mod lock_timeout;
mod logins;
mod operation;
mod ordinary_programs;
mod protocol;
mod tenants;
mod vectors;
mod workers;

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use synod_rigs::process::{binary, command};
use synod_sdk_tests::faults::{self, Party};
use synod_sdk_tests::{
    Adapter, Engine, World, backlog, deadlocks, messages, outages, round_trips, rules,
    transactional_consumers,
};

/// The ways in which `sdk_adapter` can be broken, each with the rule that it violates.
const DEFECTS: [(u32, &str); 47] = [
    (1, "flushes-elsewhere"),
    (1, "takes-another-result"),
    (1, "omits-branch"),
    (2, "prepares-after-error"),
    (3, "keeps-handle"),
    (4, "retries-any-error"),
    (5, "follows-redirects"),
    (6, "ignores-status"),
    (7, "skips-resolve"),
    (8, "has-no-timeouts"),
    (9, "leaks-transaction"),
    (10, "tries-early"),
    (10, "runs-hooks-early"),
    (11, "has-no-guard"),
    (11, "drops-guard-after-scope"),
    (11, "commits-open-savepoint"),
    (11, "tries-in-branch"),
    (11, "takes-last-connection"),
    (12, "retries-by-default"),
    (12, "has-own-retry-policy"),
    (12, "never-repeats-begin"),
    (13, "assumes-status"),
    (13, "ignores-running-work"),
    (14, "joins-ambient-scope"),
    (15, "has-no-middleware"),
    (16, "reports-interruption"),
    (16, "hides-doubt"),
    (16, "drops-visible"),
    (16, "needs-response-to-discard"),
    (17, "keeps-old-primary"),
    (17, "hides-enlisting"),
    (18, "invites-proxy"),
    (18, "trusts-lost-calls"),
    (19, "ignores-reply-number"),
    (20, "keeps-offers"),
    (20, "hides-overlap"),
    (21, "ignores-read-only"),
    (21, "replaces-refusal"),
    (22, "guards-only-its-pools"),
    (22, "begins-in-local-transaction"),
    (23, "keeps-undone-hooks"),
    (23, "keeps-undone-calls"),
    (24, "hides-snapshot"),
    (25, "shows-internal-text"),
    (26, "repeats-hung-handler"),
    (27, "hides-retryable"),
    (28, "nests-in-handler"),
];

fn adapter(engine: Engine) -> Adapter {
    Adapter {
        engine,
        undetected: &[],
        integration: "correct",
        command: || command("sdk_adapter"),
    }
}

/// `./tests/run --integration mysql` sets the variable.
fn mysql() -> Engine {
    std::env::var_os("SYNOD_TEST_MYSQL").map_or(Engine::MariaDb, |_| Engine::MySql)
}

#[tokio::test] // Covers T24.
#[ignore = "needs PostgreSQL"]
async fn agent_serves_an_sdk_on_postgres() {
    let mut world = World::start(adapter(Engine::Postgres)).await;
    rules::check_all(&world).await;
    round_trips::check_agent(&mut world).await;
    faults::check_rows_are_freed(&mut world).await;
    faults::check_rollout(&mut world).await;
    outages::check_end_of_drain(&mut world).await;
    deadlocks::check(&mut world).await;
}

#[tokio::test] // Covers T24.
#[ignore = "needs PostgreSQL and MariaDB"]
async fn agent_serves_an_sdk_on_mysql() {
    let mut world = World::start(adapter(mysql())).await;
    rules::check_all(&world).await;
    round_trips::check_agent(&mut world).await;
    faults::check_rows_are_freed(&mut world).await;
    deadlocks::check(&mut world).await;
}

#[tokio::test] // Covers T24.
#[ignore = "harness"]
async fn random_faults_leave_the_ledgers_equal_on_postgres() {
    faults::check_at_random(&mut World::start(adapter(Engine::Postgres)).await, 6).await;
}

#[tokio::test] // Covers T24.
#[ignore = "needs PostgreSQL and MariaDB"]
async fn random_faults_leave_the_ledgers_equal_on_mysql() {
    faults::check_at_random(&mut World::start(adapter(mysql())).await, 6).await;
}

#[tokio::test]
#[ignore = "harness"]
async fn messages_take_effect_once_and_in_order_under_kills_on_postgres() {
    messages::check_under_kills(&mut World::start(adapter(Engine::Postgres)).await).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL and MariaDB"]
async fn messages_take_effect_once_and_in_order_under_kills_on_mysql() {
    messages::check_under_kills(&mut World::start(adapter(mysql())).await).await;
}

#[tokio::test]
#[ignore = "harness"]
async fn transactional_handlers_take_effect_once_under_faults_on_postgres() {
    let mut world = World::start(adapter(Engine::Postgres)).await;
    transactional_consumers::check_faults_around_the_commit(&mut world).await;
}

#[tokio::test]
#[ignore = "long"]
async fn transactional_handlers_take_effect_once_under_faults_on_mysql() {
    let mut world = World::start(adapter(mysql())).await;
    transactional_consumers::check_faults_around_the_commit(&mut world).await;
}

#[tokio::test] // Covers T39.
#[ignore = "long"]
async fn ten_thousand_messages_take_effect_once_and_in_order_under_faults() {
    backlog::check_under_faults(&mut World::start(adapter(Engine::Postgres)).await, 10_000).await;
}

#[tokio::test] // Covers T24.
#[ignore = "harness"]
async fn agent_can_fail_at_each_point() {
    faults::check_each_point(&mut World::start(adapter(Engine::Postgres)).await, Party::Agent).await;
}

#[tokio::test] // Covers T24.
#[ignore = "needs PostgreSQL and MariaDB"]
async fn agent_can_fail_at_each_point_on_mysql() {
    faults::check_each_point(&mut World::start(adapter(mysql())).await, Party::Agent).await;
}

#[tokio::test] // Covers T24.
#[ignore = "long"]
async fn every_party_can_fail_at_each_point() {
    for engine in [Engine::Postgres, mysql()] {
        for party in [Party::Application, Party::Agent, Party::Leader, Party::Database] {
            faults::check_each_point(&mut World::start(adapter(engine)).await, party).await;
        }
    }
}

#[tokio::test] // Covers C17.
#[ignore = "harness"]
async fn command_reports_each_case_for_a_users_adapter() {
    let mut check = command("sdk_rules");
    check
        .args(["postgres", "1", "3", "4", "--integration=keeps-handle", "--"])
        .arg(binary("sdk_adapter"));
    let output = check.output().await.unwrap();
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "ok 1\nFAILED 3\nok 4\n2 passed, 1 failed\n"
    );
    assert!(!output.status.success());
}

#[tokio::test] // Covers C17.
#[ignore = "harness"]
async fn harness_rejects_an_adapter_that_breaks_any_rule() {
    assert!((1..=rules::RULE_COUNT).all(|rule| DEFECTS.iter().any(|defect| defect.0 == rule)));
    let mut world = World::without_apps(adapter(Engine::Postgres)).await;
    for (rule, defect) in DEFECTS {
        world.adapter.integration = defect;
        world.start_apps().await;
        let checked = AssertUnwindSafe(rules::check_rule(&world, rule))
            .catch_unwind()
            .await;
        assert!(
            checked.is_err(),
            "`{defect}` breaks rule {rule}, but went unnoticed"
        );
        world.stop_apps().await;
        // A branch that is left over could make the next case fail for the wrong reason.
        world.settle().await;
    }
}

#[tokio::test] // Covers C17.
#[ignore = "harness"]
async fn harness_rejects_an_adapter_that_drops_the_end_of_a_batch() {
    let adapter = Adapter {
        integration: "drops-end-of-batch",
        ..adapter(Engine::Postgres)
    };
    let world = World::start(adapter).await;
    let checked = AssertUnwindSafe(messages::check_batches(&world))
        .catch_unwind()
        .await;
    assert!(checked.is_err());
}
