//! The outbox and the inbox with a real Apache Kafka. The proof has its own broker, which it kills. The other tests
//! share one, except for those that inject a broker's responses with librdkafka's mock.

mod expired_offsets;
mod fixture;
mod order;
mod python_sdk;
mod risks;
mod sink;
mod source;
mod system_cas;

use std::process::Stdio;

use serde_json::Value;
use synod_integration::kafka_broker::KafkaBroker;
use synod_integration::proof;
use synod_rigs::process::{ChildProcess, command};
use tokio::task::block_in_place;

struct ProofBroker(KafkaBroker);

impl proof::Broker for ProofBroker {
    fn service_arguments(&self) -> Vec<String> {
        vec!["kafka".into(), self.0.address()]
    }

    async fn kill(&mut self) {
        block_in_place(|| self.0.kill());
    }

    async fn start(&mut self) {
        block_in_place(|| self.0.restart());
    }
}

/// The group rebalances whenever a consumer is killed, joins or leaves.
#[tokio::test(flavor = "multi_thread")]
async fn committed_messages_take_effect_once_and_in_order_while_processes_are_killed() {
    let broker = KafkaBroker::start();
    broker.create_topic(proof::TOPIC, 6);
    proof::run(&mut ProofBroker(broker)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn order_inventory_sends_its_messages_through_kafka() {
    let mut example = command("order_inventory");
    example.args([
        "--json",
        "--kill",
        "relay,billing",
        "--kafka",
        &fixture::BROKER.address(),
    ]);
    example.stderr(Stdio::piped());
    let output = ChildProcess::spawn("order_inventory", example)
        .output(2 * fixture::TIMEOUT)
        .await;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{stdout}\n{stderr}");
    let summary: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(
        [&summary["notifications"], &summary["invoices"]],
        [&summary["placed"]; 2]
    );

    let topic = stderr
        .split("created the Kafka topic ")
        .nth(1)
        .unwrap()
        .lines()
        .next()
        .unwrap();
    let offsets = block_in_place(|| fixture::BROKER.run_tool("GetOffsetShell", &["--topic", topic], ""));
    let ends = offsets
        .lines()
        .map(|line| line.rsplit(':').next().unwrap().parse::<u64>().unwrap());
    assert!(
        ends.sum::<u64>() >= summary["placed"].as_u64().unwrap(),
        "{offsets}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_relay_through_kafka() {
    let url = block_in_place(|| {
        fixture::BROKER.create_topic("agents", 1);
        format!("kafka://{}", fixture::BROKER.address())
    });
    let source = [
        ("URL", &*url),
        ("TOPICS", "agents"),
        ("PROPERTIES__CLIENT_ID", "billing"),
    ];
    synod_sdk_tests::relay::check("agents", &[("URL", &url)], &source, None).await;
}
