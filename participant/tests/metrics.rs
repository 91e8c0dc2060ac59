//! The library's metrics. The integration test `prometheus` checks their format, and the alerts that use them.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::prometheus_text;
use prometheus_client::registry::Registry;
use synod::metrics::MessageMetrics;
use synod::outbox::Admin;
use synod::resource::ResourceManager as _;
use synod::{BoxError, Error, RetryOptions, Transaction};
use tokio::sync::Barrier;
use tokio::time::sleep;

use crate::messages::support::{
    Counts, Receiver, SECOND, Sender, delivery, memory, message, options, requeue, wait_for_counts,
};
use crate::redb_support::in_memory;
use crate::support::coordinator::TestCoordinator;
use crate::support::store::MemoryStore;
use crate::support::{TestService, before_deadline, commit, deadlock};

fn register(collector: Box<dyn Collector>) -> Registry {
    let mut registry = Registry::default();
    registry.register_collector(collector);
    registry
}

/// Returns the series whose names start with `prefix`, with their values and without the prefix.
fn scrape(registry: &Registry, prefix: &str) -> Vec<String> {
    let mut text = String::new();
    prometheus_text::encode(&mut text, registry).unwrap();
    let series = text.lines().filter_map(|line| line.strip_prefix(prefix));
    series.map(str::to_owned).collect()
}

/// Returns the value of a metric that has one series.
fn value(registry: &Registry, name: &str) -> f64 {
    let series = scrape(registry, name);
    assert_eq!(series.len(), 1, "{name}: {series:?}");
    series[0].rsplit(' ').next().unwrap().parse().unwrap()
}

#[tokio::test]
async fn every_attempt_and_branch_is_counted_once() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::start(&coordinator).await;
    let registry = register(orders.participant.metrics());

    orders.store.fail_next_prepare(deadlock());
    let work = async |txn: Arc<Transaction>| Ok::<_, BoxError>(orders.add(&txn, "a", 1).await);
    let retried = orders.participant.transaction_with(RetryOptions::default(), work);
    retried.await.unwrap();
    let (aborted, dropped) = (orders.participant.begin(), orders.participant.begin());
    orders.add(&aborted, "b", 1).await;
    aborted.abort("not needed").await.unwrap();
    drop(dropped);

    assert_eq!(
        scrape(&registry, "synod_participant_attempts_total"),
        [
            r#"{result="committed"} 1"#,
            r#"{result="aborted"} 2"#,
            r#"{result="commit_failed"} 1"#,
            r#"{result="in_doubt"} 0"#,
        ]
    );
    assert_eq!(
        scrape(&registry, "synod_participant_commit_duration_seconds_count"),
        [" 2"]
    );
    assert_eq!(
        scrape(&registry, "synod_participant_branch_duration_seconds_count"),
        [r#"{database="numbers"} 3"#]
    );
}

#[tokio::test]
async fn commit_without_a_response_is_in_doubt_and_its_branch_ages() {
    let coordinator = TestCoordinator::start().await;
    let orders = TestService::with_outcome_timeout(&coordinator, Duration::from_millis(300)).await;
    let registry = register(orders.participant.metrics());
    let value = |name: &str| value(&registry, &format!("synod_participant_{name}"));
    assert_eq!([value("connected"), value("database_attached")], [1.0; 2]);

    let txn = orders.participant.begin();
    orders.add(&txn, "a", 1).await;
    let local_commit = Arc::new(Barrier::new(2));
    orders.store.pause_next_commit(&local_commit);
    coordinator.set_silent(true);
    let Err(Error::InDoubt(in_doubt)) = txn.commit().await else {
        panic!("the coordinator does not respond")
    };
    assert_eq!(value(r#"attempts_total{result="in_doubt"}"#), 1.0);
    assert_eq!(value("prepared_branches"), 1.0);
    assert!(value("oldest_prepared_branch_age_seconds") >= 0.25);

    coordinator.set_silent(false);
    local_commit.wait().await;
    in_doubt.resolve().await.unwrap();
    before_deadline("the branch has committed", || value("prepared_branches") == 0.0).await;
    assert_eq!(value("oldest_prepared_branch_age_seconds"), 0.0);
    orders.participant.shutdown().await;
    assert_eq!(value("connected"), 0.0);
}

/// Prometheus rejects a second sample of a series in one scrape.
#[tokio::test]
async fn databases_with_the_same_name_share_their_series() {
    let coordinator = TestCoordinator::start().await;
    let first = TestService::start(&coordinator).await;
    let registry = register(first.participant.metrics());
    let second = TestService::with(first.participant.clone(), MemoryStore::default()).await;
    assert_ne!(first.resource.id(), second.resource.id());

    let txn = first.participant.begin();
    first.add(&txn, "a", 1).await;
    second.add(&txn, "a", 1).await;
    commit(txn).await;
    assert_eq!(
        scrape(&registry, "synod_participant_branch_duration_seconds_count"),
        [r#"{database="numbers"} 2"#]
    );
}

#[tokio::test(start_paused = true)]
async fn backlogs_are_sampled_and_keep_their_values_while_the_database_is_unavailable() {
    let billing = Receiver::open(&memory(), |builder| builder.max_attempts(1)).await;
    let billing_id = billing.store.identity(None).await.unwrap().resource;
    let store = in_memory(options().name("orders"));
    let orders = Sender::open(&store, &[billing.consumer().max_attempts(1)]).await;
    let registry = register(
        MessageMetrics::of(&orders.store)
            .and(&billing.store)
            .inbox(&billing.inbox),
    );

    let _relay = orders.relay();
    let scheduled = message("b", 1).delay(3600 * SECOND);
    let messages = vec![
        message("a", "poison"),
        message("a", 2),
        message("a", 3),
        scheduled,
    ];
    orders.publish_all(messages).await;
    let intake = billing.inbox.intake().await.unwrap();
    intake
        .accept(vec![
            delivery("c", "poison"),
            delivery("d", "1"),
            delivery("d", "1"),
        ])
        .await;
    sleep(32 * SECOND).await;

    let outbox = |name: &str| scrape(&registry, &format!("synod_outbox_{name}"));
    let of_billing = |value: &str| [format!(r#"{{database="orders",consumer="billing"}} {value}"#)];
    assert_eq!(outbox("pending_messages"), of_billing("2.0"));
    assert_eq!(outbox("scheduled_messages"), of_billing("1.0"));
    assert_eq!(outbox("dead_letters"), of_billing("1.0"));
    let age = value(&registry, "synod_outbox_oldest_pending_message_age_seconds");
    assert!((27.0..=32.0).contains(&age), "{age}");
    let parked =
        |name: &str, value: &str| format!(r#"{name}{{database="{billing_id}",consumer="billing"}} {value}"#);
    assert_eq!(
        scrape(&registry, "synod_inbox_"),
        [
            parked("pending_messages", "0.0"),
            parked("oldest_pending_message_age_seconds", "0.0"),
            parked("dead_letters", "1.0"),
            parked("source_gaps", "0.0"),
            r#"duplicates_total{consumer="billing"} 1"#.to_owned(),
            r#"pruning_lag_seconds{consumer="billing"} 0.0"#.to_owned(),
        ]
    );

    billing.repair();
    let admin = Admin::inbox(&billing.store);
    requeue(&admin, false).await;
    wait_for_counts(&admin, Counts::default()).await;
    orders.store.close().await.unwrap();
    sleep(60 * SECOND).await;
    assert_eq!(value(&registry, "synod_inbox_dead_letters"), 0.0);
    assert_eq!(outbox("dead_letters"), of_billing("1.0"));
    assert!(value(&registry, r#"synod_outbox_sample_age_seconds{database="orders"}"#) >= 60.0);
}
