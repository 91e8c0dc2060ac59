//! An agent on a copy of a database (T33).

use synod_rigs::cluster::Cluster;
use synod_rigs::eventually;
use synod_rigs::metrics::get;
use synod_rigs::process::{ChildProcess, command};
use synod_sdk_tests::{Engine, World};

use super::adapter;

/// Starts an agent, and expects it to explain the remedy. It then exits, and is not ready until it has.
async fn expect_rejection(world: &World, url: &str, arguments: &[&str], remedies: &[&str]) {
    let mut agent = command("synod");
    agent
        .args(["agent", "--name=app", "--listen"])
        .arg(world.directory.path().join("copy.sock"))
        .args(arguments)
        .envs([
            ("SYNOD_DATABASE_URL", url),
            ("SYNOD_METRICS_LISTEN", "127.0.0.1:0"),
        ]);
    let mut agent = ChildProcess::start("copy", agent, world.directory.path());
    let metrics = agent.line("metrics").await;
    eventually("the agent explains the remedies", async || {
        let log = agent.log_output();
        remedies.iter().all(|remedy| log.contains(remedy))
    })
    .await;
    let readiness = get(&metrics, "/readyz").await.map(|(status, _)| status);
    assert!(matches!(readiness, None | Some(503)), "{readiness:?}");
}

#[tokio::test] // Covers T33.
#[ignore = "harness"]
async fn agent_is_not_ready_on_a_clone_or_on_a_copy() {
    let mut world = World::without_apps(adapter(Engine::Postgres)).await;
    for agent in world.agents.iter_mut().filter_map(Option::take) {
        agent.kill().await;
    }
    let directory = tempfile::tempdir().unwrap();
    let staging = Cluster::start("staging", directory.path()).await;
    let remedies = ["--as copy --force", "synod database rebind"];
    let arguments = ["--endpoints", &staging.addresses()];
    expect_rejection(&world, &world.database_url("a"), &arguments, &remedies).await;

    world.server.sql("CREATE DATABASE copy TEMPLATE a", None).unwrap();
    expect_rejection(&world, &world.database_url("copy"), &[], &["--as copy"]).await;
}
