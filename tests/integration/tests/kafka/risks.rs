//! Topics that can lose messages (T36).

use synod::kafka::KafkaSink;
use synod::outbox::{Admin, Consumer, Message, Outbox};
use synod::stores::Risk;
use synod_integration::kafka_broker::{KafkaBroker, PASSWORD, USER};
use tokio::task::block_in_place;

use crate::fixture::{BROKER, Fixture, await_eq, config, create_topic, log_count};

/// Waits until the relay reports the risk, and checks that its message has cost no attempt.
async fn await_rejection(admin: &Admin, risk: &Risk) {
    let command = format!("`synod database accept URL --risk {risk} --author NAME --reason TEXT`");
    await_eq(true, async || {
        admin.status().await.unwrap()[0].relay_error.contains(&command)
    })
    .await;
    assert_eq!(admin.status().await.unwrap()[0].pending_count, 1);
}

async fn await_delivery(admin: &Admin) {
    await_eq((0, 0), async || {
        let status = admin.status().await.unwrap().remove(0);
        (status.pending_count, status.dead_count)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")] // Covers T36.
async fn messages_for_a_compacted_topic_wait_until_the_risk_is_accepted() {
    let fixture = Fixture::without_topic("compacted").await;
    create_topic("compacted", 1, &[("cleanup.policy", "compact,delete")]).await;
    fixture
        .relay(fixture.sink(), [Message::new("compacted", "a1").key("a")])
        .await;
    let (admin, topic) = (Admin::outbox(&fixture.store), "compacted".to_owned());
    let risk = Risk::CompactedTopic { topic };
    await_rejection(&admin, &risk).await;
    admin
        .accept(&risk, "ada", "each message is a whole order")
        .await
        .unwrap();
    await_delivery(&admin).await;
    assert_eq!(log_count(&["WARN", "topic=\"compacted\"", "only one broker"]), 1);
}

#[tokio::test(flavor = "multi_thread")] // Covers T36.
async fn topic_that_is_compacted_after_its_first_use_stops_no_new_process() {
    let fixture = Fixture::start("altered").await;
    let admin = Admin::outbox(&fixture.store);
    let consumer = || Consumer::new("kafka", fixture.sink()).topic("altered");
    let start_and_deliver = async || {
        let outbox = Outbox::builder(&fixture.store).consumer(consumer());
        let _outbox = outbox.open().await.unwrap();
        fixture
            .execute("SELECT synod.publish('altered', 'a1', 'a')")
            .await;
        await_delivery(&admin).await;
    };
    start_and_deliver().await;
    let alter = "--alter --entity-type topics --entity-name altered --add-config cleanup.policy=compact";
    block_in_place(|| BROKER.run_tool("ConfigCommand", &Vec::from_iter(alter.split(' ')), ""));
    start_and_deliver().await;
    assert_eq!(
        log_count(&["WARN", "continuing despite a risk", "--topic=altered"]),
        1
    );
}

#[tokio::test(flavor = "multi_thread")] // Covers T36.
async fn messages_for_a_single_copy_among_several_brokers_wait_until_it_is_replicated() {
    let first = block_in_place(KafkaBroker::start);
    let _second = block_in_place(|| first.add_broker());
    let run_tool = |arguments: &str| {
        block_in_place(|| first.run_tool("TopicCommand", &Vec::from_iter(arguments.split(' ')), ""));
    };
    run_tool("--create --topic single --replication-factor 1");

    let fixture = Fixture::without_topic("single").await;
    let sink = KafkaSink::new(&config(&first.address())).unwrap();
    fixture.relay(sink, [Message::new("single", "a1").key("a")]).await;
    let (admin, topic) = (Admin::outbox(&fixture.store), "single".to_owned());
    await_rejection(&admin, &Risk::SingleCopy { topic }).await;

    run_tool("--delete --topic single");
    run_tool("--create --topic single --replication-factor 2");
    await_delivery(&admin).await;
    assert_eq!(
        log_count(&["WARN", "topic=\"single\"", "`min.insync.replicas` is 1"]),
        1
    );
}

#[tokio::test(flavor = "multi_thread")] // Covers T36.
async fn messages_for_a_topic_with_hidden_settings_wait_until_they_can_be_read() {
    let mut fixture = Fixture::start("hidden").await;
    fixture
        .config
        .set("bootstrap.servers", BROKER.sasl_address())
        .set("security.protocol", "sasl_ssl")
        .set("ssl.ca.location", BROKER.certificate_path())
        .set("sasl.mechanism", "SCRAM-SHA-512")
        .set("sasl.username", USER)
        .set("sasl.password", PASSWORD);
    let allow = |operation| {
        let acl = format!("--add --topic hidden --allow-principal User:{USER} --operation {operation}");
        block_in_place(|| BROKER.run_tool("AclCommand", &Vec::from_iter(acl.split(' ')), ""));
    };
    allow("Write");
    fixture
        .relay(fixture.sink(), [Message::new("hidden", "a1").key("a")])
        .await;
    let (admin, topic) = (Admin::outbox(&fixture.store), "hidden".to_owned());
    await_rejection(&admin, &Risk::UnverifiedTopic { topic }).await;
    allow("DescribeConfigs");
    await_delivery(&admin).await;
}
