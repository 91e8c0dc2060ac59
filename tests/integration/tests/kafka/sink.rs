//! From the outbox to Kafka.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use synod::kafka::rdkafka::mocking::MockCluster;
use synod::kafka::rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use synod::kafka::{KafkaSink, KafkaSource};
use synod::outbox::{Admin, Delivery, Message, MessageState, SendErrorKind, Sink as _};
use synod_integration::kafka_broker::{PASSWORD, USER};
use tokio::task::block_in_place;

use crate::fixture::{BROKER, Fixture, await_eq, config, create_topic, list};

fn delivery(topic: &str, key: &str, body: &str) -> Delivery {
    Delivery::new("test", format!("{key}-{}", body.len()), topic)
        .with_key(key.to_owned())
        .with_body(body.to_owned())
}

/// Runs Java's console consumer, and returns the tab-separated fields of each record.
fn console_consumer(topic: &str, count: usize, fields: [&str; 2]) -> Vec<Vec<String>> {
    let [first, second] = fields;
    let arguments = format!(
        "--topic {topic} --from-beginning --max-messages {count} \
         --formatter-property print.{first}=true --formatter-property print.{second}=true"
    );
    let arguments: Vec<_> = arguments.split(' ').collect();
    let output = block_in_place(|| BROKER.run_tool("consumer.ConsoleConsumer", &arguments, ""));
    output
        .lines()
        .map(|line| line.split('\t').map(str::to_owned).collect())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn java_consumer_reads_cloudevents_from_the_templated_topic() {
    let fixture = Fixture::without_topic("wire").await;
    create_topic("outbox.event.wire", 1, &[]).await;
    let messages = [
        Message::new("wire", "{}")
            .key("alice")
            .header("content-type", "application/json"),
        Message::new("wire", ""),
    ];
    let ids = fixture
        .relay(fixture.sink().topic_template("outbox.event.{topic}"), messages)
        .await;

    let mut records = console_consumer("outbox.event.wire", 2, ["headers", "key"]);
    records.sort_by_key(|fields| fields[1].clone());
    let header = |name| {
        records[0][0]
            .split(',')
            .find_map(|header| header.strip_prefix(name))
            .unwrap()
    };
    let (source, time) = (header("ce_source:"), header("ce_time:"));
    assert!(source.starts_with("urn:synod:"), "{source}");
    assert_eq!(
        time.replace(|c: char| c.is_ascii_digit(), "0"),
        "0000-00-00T00:00:00.000Z"
    );
    let id = &ids[0];
    let headers = format!(
        "content-type:application/json,ce_specversion:1.0,ce_id:{id},ce_source:{source},ce_type:wire,ce_synodtopic:wire,ce_time:{time},\
         ce_partitionkey:alice,id:{id}"
    );
    assert_eq!(records[0], [&*headers, "alice", "{}"]);
    assert_eq!(
        records[1][1..],
        ["null", ""],
        "no key is null, but an empty body is no tombstone"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn partition_is_the_one_that_java_chooses() {
    create_topic("partitions", 12, &[]).await;
    let keys: Vec<_> = (0..200).map(|number| format!("key-{number}")).collect();
    let sink = KafkaSink::new(&config(&BROKER.address())).unwrap();
    for sent in join_all(
        keys.iter()
            .map(|key| sink.send(vec![delivery("partitions", key, "synod")])),
    )
    .await
    {
        sent.unwrap();
    }
    let lines: Vec<_> = keys.iter().map(|key| format!("{key}\tjava\n")).collect();
    let arguments = ["--topic", "partitions", "--reader-property", "parse.key=true"];
    block_in_place(|| BROKER.run_tool("ConsoleProducer", &arguments, &lines.concat()));

    let mut partitions = BTreeMap::<String, BTreeMap<String, String>>::new();
    for fields in console_consumer("partitions", 400, ["partition", "key"]) {
        let [partition, key, producer] = fields.try_into().unwrap();
        partitions.entry(producer).or_default().insert(key, partition);
    }
    assert_eq!(partitions["synod"], partitions["java"]);
    assert_eq!(partitions["java"].values().collect::<BTreeSet<_>>().len(), 12);
}

/// The linger time puts all the messages into one batch, which Kafka rejects as a whole.
#[tokio::test(flavor = "multi_thread")]
async fn only_the_rejected_messages_of_a_batch_fail() {
    create_topic(
        "batch",
        1,
        &[("max.message.bytes", "10000"), ("cleanup.policy", "compact")],
    )
    .await;
    let sink = KafkaSink::new(config(&BROKER.address()).set("linger.ms", "100")).unwrap();
    let mut runs: Vec<_> = (0..20)
        .map(|key| vec![delivery("batch", &key.to_string(), &"x".repeat(1000))])
        .collect();
    let large = "x".repeat(20_000);
    runs.push(
        ["before", &large, "after"]
            .map(|body| delivery("batch", "large", body))
            .into(),
    );
    runs.push(vec![delivery("batch", "", "a compacted topic requires a key")]);

    let mut results = join_all(runs.into_iter().map(|run| sink.send(run))).await;
    let errors = results.split_off(20).into_iter().map(Result::unwrap_err);
    assert_eq!(results, vec![Ok(()); 20]);
    for (error, (delivered_count, cause)) in errors.zip([(1, "MessageSizeTooLarge"), (0, "InvalidRecord")]) {
        assert_eq!(
            (error.kind, error.delivered_count),
            (SendErrorKind::Rejected, delivered_count)
        );
        assert!(error.reason.contains(cause), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_message_is_a_dead_letter_that_holds_only_its_key() {
    let fixture = Fixture::without_topic("oversized").await;
    create_topic("oversized", 1, &[("max.message.bytes", "10000")]).await;
    let large = "x".repeat(20_000);
    let messages = [("a", "a1"), ("b", &large), ("b", "b2"), ("c", "c1"), ("a", "a2")];
    let messages = messages.map(|(key, body)| Message::new("oversized", body.to_owned()).key(key));
    let ids = fixture.relay(fixture.sink(), messages).await;
    let _source = fixture.consume(fixture.inbox()).await;

    let admin = Admin::outbox(&fixture.store);
    await_eq(1, async || list(&admin, MessageState::Dead).await.len()).await;
    let dead = list(&admin, MessageState::Dead).await.remove(0);
    assert_eq!(dead.id, ids[1]);
    assert!(dead.reason.contains("Message size too large"), "{dead:?}");
    await_eq(["a1", "a2", "c1"], async || fixture.applied().await).await;
    admin.discard(&dead.id, None, "test", "too large").await.unwrap();
    await_eq(["a1", "a2", "b2", "c1"], async || fixture.applied().await).await;
}

/// The broker would create the topic if a client allowed it.
#[tokio::test(flavor = "multi_thread")]
async fn unknown_topic_is_named_and_its_messages_wait_for_it() {
    let fixture = Fixture::without_topic("unknown").await;
    let cause = "the Kafka topic `unknown` does not exist; create it";
    let inbox = fixture.inbox().open().await.unwrap();
    let open = async |topic| {
        KafkaSource::open(&fixture.config, &inbox, &[topic])
            .await
            .err()
            .map(|e| e.to_string())
    };
    await_eq(Some(cause.to_owned()), async || open("unknown").await).await;
    assert!(
        open("a b")
            .await
            .unwrap()
            .contains("invalid Kafka topic name \"a b\"")
    );

    fixture
        .relay(fixture.sink(), [Message::new("unknown", "a1").key("a")])
        .await;
    let admin = Admin::outbox(&fixture.store);
    await_eq(true, async || {
        admin.status().await.unwrap()[0].relay_error.contains(cause)
    })
    .await;
    create_topic("unknown", 1, &[]).await;
    let _source = fixture.consume(fixture.inbox()).await;
    await_eq(["a1"], async || fixture.applied().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_with_scram_works_and_a_wrong_password_is_named() {
    let mut fixture = Fixture::start("sasl").await;
    fixture.config.extend(
        [
            ("bootstrap.servers", &*BROKER.sasl_address()),
            ("security.protocol", "sasl_ssl"),
            ("ssl.ca.location", &BROKER.certificate_path()),
            ("sasl.mechanism", "SCRAM-SHA-512"),
            ("sasl.username", USER),
            ("sasl.password", "hunter2"),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned())),
    );
    let (sink, inbox) = (fixture.sink(), fixture.inbox().open().await.unwrap());
    let (ready, sent, opened) = tokio::join!(
        sink.ready("sasl"),
        sink.send(vec![delivery("sasl", "a", "lost")]),
        KafkaSource::open(&fixture.config, &inbox, &["sasl"])
    );
    let sent = sent.unwrap_err();
    assert_eq!(sent.kind, SendErrorKind::Unavailable);
    for error in [
        ready.unwrap_err().to_string(),
        sent.reason,
        opened.unwrap_err().to_string(),
    ] {
        assert!(error.contains("invalid credentials"), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
    assert!(!format!("{sink:?}").contains("hunter2"));

    fixture.config.set("sasl.password", PASSWORD);
    fixture
        .relay(fixture.sink(), [Message::new("sasl", "a1").key("a")])
        .await;
    let _source = fixture.consume(fixture.inbox()).await;
    await_eq(["a1"], async || fixture.applied().await).await;
}

/// The sink begins with a wrong password, and the source with a wrong CA, because it would not open with the former.
#[tokio::test(flavor = "multi_thread")] // Covers D15.
async fn clients_are_replaced_when_their_credentials_change() {
    let mut fixture = Fixture::start("rotated").await;
    let (password, ca) = (
        tempfile::NamedTempFile::new().unwrap(),
        tempfile::NamedTempFile::new().unwrap(),
    );
    std::fs::write(&password, "expired").unwrap();
    let mut openssl = synod_rigs::process::command_in_path("openssl");
    openssl
        .args("req -x509 -newkey ed25519 -nodes -subj /CN=other -keyout - -out".split(' '))
        .arg(ca.path());
    assert!(synod_rigs::process::run(openssl).await.status.success());
    fixture
        .config
        .set("bootstrap.servers", BROKER.sasl_address())
        .set("ssl.ca.location", BROKER.certificate_path())
        .set("sasl.mechanism", "SCRAM-SHA-512")
        .set("sasl.username", USER)
        .set("sasl.password", format!("@{}", password.path().display()));
    let error = KafkaSink::new(&fixture.config).unwrap_err().to_string();
    assert!(
        error.contains("has no effect without `security.protocol`"),
        "{error}"
    );
    fixture.config.set("security.protocol", "sasl_ssl");
    fixture
        .relay(fixture.sink(), [Message::new("rotated", "a1").key("a")])
        .await;
    fixture
        .config
        .set("sasl.password", PASSWORD)
        .set("ssl.ca.location", ca.path().to_str().unwrap());
    let _source = fixture.consume(fixture.inbox()).await;

    std::fs::write(&password, PASSWORD).unwrap();
    std::fs::copy(BROKER.certificate_path(), &ca).unwrap();
    await_eq(["a1"], async || fixture.applied().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unsafe_settings_are_rejected_under_every_name() {
    let fixture = Fixture::without_topic("settings").await;
    let with = |name, value| fixture.config.clone().set(name, value).clone();
    for (name, value) in [
        ("acks", "1"),
        ("request.required.acks", "0"),
        ("topic.acks", "1"),
        ("enable.idempotence", "false"),
        ("max.in.flight", "5"),
        ("max.in.flight.requests.per.connection", "2"),
        ("partitioner", "consistent_random"),
        ("delivery.timeout.ms", "0"),
        ("delivery.report.only.error", "true"),
        ("allow.auto.create.topics", "true"),
        ("transactional.id", "a"),
        ("bootstrap.servers", "user:secret@host:9092"),
        ("no.such.setting", "a"),
    ] {
        let error = KafkaSink::new(&with(name, value)).unwrap_err().to_string();
        assert!(error.contains(&format!("Kafka setting `{name}`")), "{error}");
        assert!(!error.contains("secret"), "{error}");
    }
    KafkaSink::new(&with("request.required.acks", "-1")).unwrap();

    let inbox = fixture.inbox().open().await.unwrap();
    for (name, value) in [
        ("enable.auto.offset.store", "true"),
        ("enable.auto.commit", "false"),
        ("auto.offset.reset", "latest"),
        ("topic.auto.offset.reset", "end"),
        ("isolation.level", "read_uncommitted"),
    ] {
        let error = KafkaSource::open(&with(name, value), &inbox, &["settings"])
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(&format!("Kafka setting `{name}`")), "{error}");
    }
}

/// A real broker causes these results only in a race, or after it has lost data.
#[tokio::test(flavor = "multi_thread")]
async fn success_without_an_offset_and_a_fatal_error_are_retried() {
    for (response, cause) in [
        (
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_DUPLICATE_SEQUENCE_NUMBER,
            "returned no offset",
        ),
        (
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_OUT_OF_ORDER_SEQUENCE_NUMBER,
            "out of order sequence",
        ),
    ] {
        let cluster = MockCluster::new(1).unwrap();
        cluster.create_topic("mock", 1, 1).unwrap();
        let sink = KafkaSink::new(&config(&cluster.bootstrap_servers())).unwrap();
        cluster.request_errors(
            RDKafkaApiKey::Produce,
            &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR, response],
        );
        let run = ["a", "bb"].map(|body| delivery("mock", "key", body));

        let error = sink.send(run.to_vec()).await.unwrap_err();
        assert_eq!(
            (error.kind, error.delivered_count),
            (SendErrorKind::Unavailable, 1)
        );
        assert!(error.reason.contains(cause), "{error}");
        assert_eq!(sink.send(run[1..].to_vec()).await, Ok(()));
    }
}
