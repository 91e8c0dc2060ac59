//! Failover to a PostgreSQL standby that lags behind its primary, while the service runs.

use synod::inbox::Inbox;
use synod::outbox::Message;
use synod_conformance::PrivateServer;
use synod_rigs::proxy::Proxy;
use tokio::sync::watch;

use super::shared::fixture::{Database, Instance, append, connect, run, texts};
use crate::messages::{BILLING, TOPIC, eventually_eq, serve, wait_until_empty};

/// T13: the new primary reuses the sequence numbers of the messages that it never received. Its own messages are
/// delivered nevertheless. In one database the lost messages have been applied by the time of the promotion, and in the
/// other they are still in flight, so their relay then tries to delete them from the new primary.
#[tokio::test] // Covers T13, H18.
async fn no_committed_message_is_lost_after_failover_to_a_lagging_standby() {
    let primary = PrivateServer::postgres().unwrap();
    let databases = [Database::on(&primary).await, Database::on(&primary).await];
    let standby = primary.start_standby().unwrap();

    let billing = Database::new().await;
    let (is_held, is_released) = (watch::Sender::new(false), watch::Sender::new(false));
    let (held, released) = (is_held.clone(), is_released.subscribe());
    let inbox = Inbox::builder(&billing.store, BILLING).handler_timeout(std::time::Duration::from_secs(120));
    let inbox = inbox.handle(TOPIC, move |delivery, mut tx| {
        let (held, mut released) = (held.clone(), released.clone());
        async move {
            if delivery.body == "lost" {
                held.send_replace(true);
                released.wait_for(|is_released| *is_released).await?;
            }
            append(&delivery, &mut tx).await
        }
    });
    let address = serve(&inbox.open().await.unwrap()).await;
    let gateways = [
        Proxy::to(&databases[0].url).await,
        Proxy::to(&databases[1].url).await,
    ];
    let idle = Instance::start_two(&gateways[0].url, &address).await;
    let busy = Instance::start_two(&gateways[1].url, &address).await;

    for (instances, key) in [(&idle, "idle"), (&busy, "busy")] {
        instances[0].send(key, "1 2 3 4 5").await;
        billing.wait_for_effects(key, "1 2 3 4 5").await;
    }
    stop_replication(&primary, &standby, &databases).await;
    idle[0].send("idle", "6 7 8").await;
    billing.wait_for_effects("idle", "1 2 3 4 5 6 7 8").await;
    busy[0]
        .publish(vec![Message::new(TOPIC, "lost").key("busy"); 3])
        .await;
    eventually_eq(async || *is_held.borrow(), true).await;

    primary.kill().unwrap();
    let promoted = texts(&mut connect(standby.url()).await, "SELECT pg_promote()::text").await;
    assert_eq!(promoted, ["true"]);
    for (gateway, instances, key) in [(&gateways[0], &idle, "idle"), (&gateways[1], &busy, "busy")] {
        gateway.move_to(standby.url());
        instances[0].send(key, "9 10 11").await;
        instances[1].send(key, "12 13 14").await;
    }
    is_released.send_replace(true);

    wait_until_empty(&idle[1].admin).await;
    wait_until_empty(&busy[1].admin).await;
    assert_eq!(
        billing.list("effects", "idle").await,
        "1 2 3 4 5 6 7 8 9 10 11 12 13 14"
    );
    // The database has lost these messages, so they may or may not take effect.
    let effects = billing.list("effects", "busy").await;
    assert_eq!(effects.replace(" lost", ""), "1 2 3 4 5 9 10 11 12 13 14");
    assert!(effects.matches("lost").count() <= 3, "{effects}");
}

/// Lets the standby catch up, and then disconnects it.
async fn stop_replication(primary: &PrivateServer, standby: &PrivateServer, databases: &[Database]) {
    // A sequence is logged up to 32 values ahead. Logging its exact value makes the standby reuse the next ones.
    let log_sequences = "SELECT setval(format('%I.%I', schemaname, sequencename), last_value) \
                         FROM pg_sequences WHERE last_value IS NOT NULL";
    for database in databases {
        let mut connection = connect(&format!("{}/{}", primary.url(), database.name)).await;
        run(&mut connection, log_sequences).await.unwrap();
    }
    let position = texts(
        &mut connect(primary.url()).await,
        "SELECT pg_current_wal_lsn()::text",
    )
    .await;
    let mut standby = connect(standby.url()).await;
    let has_caught_up = format!("SELECT (pg_last_wal_replay_lsn() >= '{}')::text", position[0]);
    eventually_eq(async || texts(&mut standby, &has_caught_up).await, ["true"]).await;
    for statement in [
        "ALTER SYSTEM SET primary_conninfo = ''",
        "SELECT pg_reload_conf()",
    ] {
        run(&mut standby, statement).await.unwrap();
    }
    let receivers = "SELECT count(*)::text FROM pg_stat_wal_receiver";
    eventually_eq(async || texts(&mut standby, receivers).await, ["0"]).await;
}
