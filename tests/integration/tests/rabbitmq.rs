//! The outbox and the inbox with a real RabbitMQ node. Each test has its own exchange and queue.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, mpsc};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use lapin::options::{
    BasicConsumeOptions, BasicGetOptions, BasicNackOptions, BasicPublishOptions, BasicQosOptions,
    ConfirmSelectOptions, ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions, QueueDeleteOptions,
};
use lapin::tcp::OwnedTLSConfig;
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties, ExchangeKind};
use synod::UnixMillis;
use synod::cloudevents::SourceOptions;
use synod::inbox::Inbox;
use synod::outbox::{
    Admin, Consumer, Delivery, Message, MessageFilter, MessageState, Outbox, SendErrorKind, Sink as _,
    StoredMessage,
};
use synod::rabbitmq::{ConnectOptions, RabbitMqSink, RabbitMqSource};
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_integration::proof::{self, Broker};
use synod_integration::rabbitmq_server::{MAX_MESSAGE_BYTES, RabbitMqServer};
use synod_rigs::eventually;
use tokio::time::sleep;

const TOPIC: &str = proof::TOPIC;

static POSTGRES: LazyLock<PrivateServer> = LazyLock::new(|| PrivateServer::postgres().unwrap());

/// The node of all tests that do not kill it. Its thread never exits, because that would kill the node.
static RABBITMQ: LazyLock<RabbitMqServer> = LazyLock::new(|| {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            sender.send(create_server("shared").await).unwrap();
            std::future::pending::<()>().await;
        });
    });
    receiver.recv().expect("RabbitMQ starts")
});

// ---- end to end ----

#[tokio::test(flavor = "multi_thread")]
async fn committed_messages_take_effect_exactly_once_and_in_order_under_kills() {
    struct Node(RabbitMqServer);

    impl Broker for Node {
        fn service_arguments(&self) -> Vec<String> {
            ["rabbitmq", &self.0.uri(), "proof", "proof"]
                .map(str::to_owned)
                .into()
        }

        async fn kill(&mut self) {
            self.0.kill().await;
        }

        async fn start(&mut self) {
            self.0.start().await;
        }
    }

    let server = create_server("proof").await;
    Route::declare_at(&server.uri(), "proof", &[]).await;
    proof::run(&mut Node(server)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_relay_through_rabbitmq() {
    let _route = Route::declare("agents", &[]).await;
    // Covers both schemes.
    let (secure_url, plain_url) = (RABBITMQ.tls_uri(), RABBITMQ.uri());
    let (consumer, source) = (
        [("URL", &*secure_url), ("EXCHANGE", "agents")],
        [("URL", &*plain_url), ("TOPICS", "agents")],
    );
    let ca_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&ca_file, RABBITMQ.certificate()).unwrap();
    synod_sdk_tests::relay::check(TOPIC, &consumer, &source, ca_file.path().to_str()).await;
}

// ---- the sink ----

#[tokio::test(flavor = "multi_thread")]
async fn plain_consumer_reads_persistent_cloudevents() {
    let route = Route::declare("wire", &[]).await;
    let mut message = delivery("7", "{}");
    message
        .headers
        .insert("content-type".into(), "application/json".into());
    message.headers.insert("tenant".into(), "acme".into());
    route.sink().send(vec![message]).await.unwrap();

    let received = route.get(true).await.unwrap();
    let headers = text_table(&[
        ("ce-specversion", "1.0"),
        ("ce-id", "7"),
        ("ce-source", "urn:test"),
        ("ce-type", TOPIC),
        ("ce-synodtopic", TOPIC),
        ("ce-time", "2023-11-14T22:13:20.120Z"),
        ("ce-partitionkey", "key-7"),
        ("tenant", "acme"),
    ]);
    let properties = with_id("7")
        .with_delivery_mode(2)
        .with_type(TOPIC.into())
        .with_content_type("application/json".into())
        .with_headers(headers);
    assert_eq!(received.properties, properties);
    assert_eq!(
        (received.routing_key.as_str(), &*received.data),
        (TOPIC, &b"{}"[..])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unroutable_message_is_a_dead_letter_that_names_the_cause() {
    let (route, store) = (
        Route::declare("unroutable", &[]).await,
        database("unroutable").await,
    );
    let consumer = Consumer::new("broker", route.sink())
        .topic("unbound")
        .max_attempts(2);
    let outbox = Outbox::builder(&store).consumer(consumer).open().await.unwrap();
    let mut tx = store.pool().begin().await.unwrap();
    outbox
        .publish(&mut tx, Message::new("unbound", "body").key("key"))
        .await
        .unwrap();
    tx.commit().await.unwrap();
    let stored = wait_for_states(&Admin::outbox(&store), &[MessageState::Dead]).await;
    assert_eq!(
        stored[0].reason,
        "the message is unroutable (NO_ROUTE); bind a queue to the exchange `unroutable` for the routing key `unbound`"
    );
}

/// lapin attaches some returns to the confirmations of other messages.
#[tokio::test(flavor = "multi_thread")]
async fn returns_are_attributed_to_their_own_messages() {
    let route = Route::declare("returns", &[]).await;
    route
        .bind("amq.headers", text_table(&[("routable", "true")]))
        .await;
    let sink = RabbitMqSink::new(&options(), "amq.headers");
    let is_routable = |number| number % 3 != 0;
    let sending = (0..600).map(|number| {
        let mut message = delivery(&number.to_string(), "");
        message
            .headers
            .insert("routable".into(), is_routable(number).to_string());
        sink.send(vec![message])
    });
    for (number, sent) in (0..).zip(join_all(sending).await) {
        let expected = (!is_routable(number)).then_some(SendErrorKind::Rejected);
        assert_eq!(sent.err().map(|error| error.kind), expected, "message {number}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_oversized_message_of_a_batch_is_rejected() {
    let route = Route::declare("oversized", &[]).await;
    let sink = route.sink();
    let large = delivery("large", &"x".repeat(MAX_MESSAGE_BYTES + 1));
    let mut runs: Vec<_> = (0..20)
        .map(|number| vec![delivery(&number.to_string(), "")])
        .collect();
    runs.insert(
        10,
        vec![delivery("before", ""), large.clone(), delivery("after", "")],
    );
    runs.insert(10, vec![large]);
    let mut results = join_all(runs.into_iter().map(|run| sink.send(run))).await;
    for (delivered_count, result) in results.drain(10..12).enumerate() {
        let error = result.unwrap_err();
        assert_eq!(
            (error.kind, error.delivered_count),
            (SendErrorKind::Rejected, delivered_count)
        );
        assert!(
            error.reason.contains("larger than configured max size"),
            "{error}"
        );
    }
    assert_eq!(results, vec![Ok(()); 20]);

    let mut ids = route.take_ids().await;
    ids.sort();
    ids.dedup();
    assert_eq!((ids.len(), &*ids[20]), (21, "before"), "{ids:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn full_queue_stops_a_run_and_costs_no_attempt() {
    let limit = [("x-max-length", 3.into()), ("x-overflow", text("reject-publish"))];
    let route = Route::declare("full", &limit).await;
    let sink = route.sink();
    let ids: Vec<_> = (0..100).map(|number| number.to_string()).collect();
    let run: Vec<_> = ids.iter().map(|id| delivery(id, "")).collect();
    let error = sink.send(run.clone()).await.unwrap_err();
    assert_eq!(error.kind, SendErrorKind::Unavailable);
    assert!(error.reason.contains("is full"), "{error}");
    assert_eq!(route.take_ids().await, ids[..error.delivered_count]);

    let next = &run[error.delivered_count];
    eventually("the queue accepts the next message", async || {
        sink.send(vec![next.clone()]).await.ok()
    })
    .await;
}

// ---- configuration ----

#[tokio::test(flavor = "multi_thread")]
async fn configuration_errors_name_the_cause_but_not_the_password() {
    let inbox = Receiver::open(database("errors").await, "errors").await.inbox;
    let wrong = ConnectOptions::new(&RABBITMQ.uri().replace(":guest", ":secret")).unwrap();
    let long = "x".repeat(256);
    for (options, name, causes) in [
        (&wrong, "any", ["check the user name, the password"; 2]),
        (
            &options(),
            "missing",
            ["no exchange 'missing'", "no queue 'missing'"],
        ),
        (&options(), &long, ["invalid name", "invalid queue name"]),
    ] {
        let sink = RabbitMqSink::new(options, name);
        let (ready, sent, opened) = tokio::join!(
            sink.ready(TOPIC),
            sink.send(vec![delivery("1", "")]),
            RabbitMqSource::open_with(
                options,
                &inbox,
                name,
                SourceOptions::default().route_by_message_topic()
            )
        );
        assert_eq!(sent.as_ref().unwrap_err().kind, SendErrorKind::Unavailable);
        for (error, cause) in [
            (ready.unwrap_err().to_string(), causes[0]),
            (sent.unwrap_err().to_string(), causes[0]),
            (opened.unwrap_err().to_string(), causes[1]),
        ] {
            assert!(error.contains(cause) && !error.contains("secret"), "{error}");
        }
        assert!(!format!("{sink:?}").contains("secret"));
    }
    for invalid in ["amqp://user:secret@host:port", "amqp://user:1/secret@host"] {
        let error = ConnectOptions::new(invalid).unwrap_err();
        assert!(!format!("{error:?}").contains("secret"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")] // Covers D15.
async fn uri_is_read_for_each_connection() {
    let route = Route::declare("rotated", &[]).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let expired = RABBITMQ.uri().replace(":guest", ":expired");
    std::fs::write(&file, &expired).unwrap();
    let options = ConnectOptions::new(&format!("@{}", file.path().display())).unwrap();
    let sink = RabbitMqSink::new(&options, "rotated");
    for contents in [
        &expired,
        "",
        "amqp://guest:gu",
        RABBITMQ.uri().trim_end_matches("%2f"),
    ] {
        std::fs::write(&file, contents).unwrap();
        let error = sink.send(vec![delivery("1", "")]).await.unwrap_err();
        assert_eq!(error.kind, SendErrorKind::Unavailable, "{error}");
    }
    std::fs::write(&file, RABBITMQ.uri()).unwrap();
    sink.send(vec![delivery("1", "")]).await.unwrap();
    assert_eq!(route.take_ids().await, ["1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn request_for_tls_is_never_ignored() {
    let unknown = ConnectOptions::new("amqp://host?verify=verify_peer").unwrap_err();
    let plain = RabbitMqSink::new(&options().tls(OwnedTLSConfig::default()), "plain");
    for error in [unknown, plain.ready(TOPIC).await.unwrap_err()] {
        assert!(error.to_string().contains("use `amqps://`"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_requires_a_trusted_certificate() {
    let route = Route::declare("tls", &[]).await;
    let untrusted = ConnectOptions::new(&RABBITMQ.tls_uri()).unwrap();
    let error = RabbitMqSink::new(&untrusted, "tls")
        .ready(TOPIC)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("certificate"), "{error}");

    let trusted = untrusted.tls(OwnedTLSConfig {
        identity: None,
        cert_chain: Some(RABBITMQ.certificate()),
    });
    RabbitMqSink::new(&trusted, "tls")
        .send(vec![delivery("1", "")])
        .await
        .unwrap();
    assert_eq!(route.take_ids().await, ["1"]);
}

// ---- the source ----

#[tokio::test(flavor = "multi_thread")]
async fn messages_of_other_producers_are_applied_once_and_need_an_id() {
    let route = Route::declare("foreign", &[]).await;
    let mut headers = FieldTable::default();
    headers.insert("priority".into(), 7.into());
    let first = with_id("1").with_correlation_id("c".into()).with_headers(headers);
    route.publish("first", first.clone()).await;
    route.publish("no id", BasicProperties::default()).await;
    route.publish("first", first).await;
    route
        .publish(
            "second",
            with_id("ignored").with_headers(text_table(&[("ce-id", "2")])),
        )
        .await;

    let receiver = Receiver::open(database("foreign").await, route.name).await;
    let _source = receiver.consume(&route).await;
    let stored = wait_for_states(&receiver.admin, &[MessageState::Dead]).await;
    assert!(stored[0].reason.contains("has no id"), "{stored:?}");
    assert_eq!(
        receiver.admin.content(&stored[0].id).await.unwrap().unwrap().body,
        "no id"
    );
    let mut applied = receiver.wait_for_bodies(2).await;
    applied.sort();
    assert_eq!(applied, ["first", "second"]);
    let expected = Delivery::new("foreign", "1", "foreign")
        .with_headers(
            [
                ("routing-key".into(), TOPIC.into()),
                ("correlation-id".into(), "c".into()),
                ("priority".into(), "7".into()),
            ]
            .into(),
        )
        .with_body("first");
    let handled = receiver.handled.lock().unwrap();
    assert!(handled.contains(&expected), "{handled:?}");
}

/// The messages also share a header `id`, which `message_id` outranks.
#[tokio::test(flavor = "multi_thread")]
async fn each_queue_of_an_exchange_gets_its_copy() {
    let routes = [
        Route::declare("left", &[]).await,
        Route::declare("right", &[]).await,
    ];
    routes[1].bind("left", FieldTable::default()).await;
    let (store, handled) = (
        database("fanout").await,
        Arc::new(Mutex::new(std::collections::BTreeSet::new())),
    );
    let inbox = routes
        .iter()
        .fold(Inbox::builder(&store, "fanout"), |inbox, route| {
            let handled = handled.clone();
            inbox.handle(route.name, move |message, _| {
                handled.lock().unwrap().insert((message.topic, message.id));
                async { Ok(()) }
            })
        });
    let (inbox, options) = (inbox.open().await.unwrap(), options());
    let _sources = join_all(
        routes
            .iter()
            .map(|route| RabbitMqSource::open(&options, &inbox, route.name)),
    )
    .await;
    routes[0].sink().send(vec![delivery("outbox", "")]).await.unwrap();
    for id in ["1", "2"] {
        routes[0]
            .publish("", with_id(id).with_headers(text_table(&[("id", "7")])))
            .await;
    }
    eventually("each handler has run thrice", async || {
        handled.lock().unwrap().len() == 6
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_is_rejected_and_a_classic_queue_is_not() {
    for (name, is_rejected) in [("stream", true), ("classic", false)] {
        Route::declare(name, &[("x-queue-type", text(name))]).await;
        let receiver = Receiver::open(database(name).await, name).await;
        let error = RabbitMqSource::open(&options(), &receiver.inbox, name)
            .await
            .err();
        assert_eq!(
            error.map(|error| error.to_string().contains("is a stream")),
            is_rejected.then_some(true)
        );
    }
}

/// The instances start at the same time, and then the active one stops with messages that it has not acknowledged.
#[tokio::test(flavor = "multi_thread")]
async fn key_keeps_its_order_among_instances_on_any_kind_of_queue() {
    let check = async |name, arguments: &[(&str, AMQPValue)]| {
        let route = Route::declare(name, arguments).await;
        let url = POSTGRES.create_database(name).unwrap();
        let mut instances = Vec::new();
        for _ in 0..3 {
            instances.push(Receiver::open(PostgresDatabase::open(&url).await.unwrap(), name).await);
        }
        let mut sources = join_all(instances.iter().map(|instance| instance.consume(&route))).await;
        let bodies = Vec::from_iter((0..600).map(|number| number.to_string()));
        let publish = async |bodies: &[String]| {
            for body in bodies {
                let key = text_table(&[("ce-partitionkey", "a")]);
                route.publish(body, with_id(body).with_headers(key)).await;
            }
        };
        publish(&bodies[..300]).await;
        assert_eq!(instances[0].wait_for_bodies(300).await, bodies[..300], "{name}");
        assert_eq!(route.state().await.consumer_count(), 1, "{name}");

        let has_handled = |instance: &Receiver| !instance.handled.lock().unwrap().is_empty();
        let active = instances.iter().position(has_handled).unwrap();
        let mut blocker = instances[0].store.pool().begin().await.unwrap();
        let lock = sqlx::raw_sql("LOCK TABLE synod.synod_outbox, applied");
        lock.execute(&mut *blocker).await.unwrap();
        publish(&bodies[300..]).await;
        drop(sources.remove(active));
        blocker.rollback().await.unwrap();
        assert_eq!(instances[0].wait_for_bodies(600).await, bodies, "{name}");
    };
    let (classic, single) = (
        [("x-queue-type", text("classic"))],
        [("x-single-active-consumer", true.into())],
    );
    tokio::join!(
        check("ordered_classic", &classic),
        check("ordered_quorum", &[]),
        check("ordered_single", &single)
    );
}

/// The plain consumer stands for an instance that is paused: it has no lease, but still holds the first message.
#[tokio::test(flavor = "multi_thread")]
async fn source_waits_for_the_messages_of_the_previous_consumer() {
    let route = Route::declare("handover", &[]).await;
    let (paused, mut consumer) = route.consume_one_at_a_time().await;
    for body in ["first", "second"] {
        let key = text_table(&[("ce-partitionkey", "a")]);
        route.publish(body, with_id(body).with_headers(key)).await;
    }
    assert_eq!(consumer.next().await.unwrap().unwrap().data, b"first");

    let receiver = Receiver::open(database("handover").await, route.name).await;
    let _source = receiver.consume(&route).await;
    sleep(Duration::from_secs(5)).await;
    paused.close(200, "OK".into()).await.unwrap();
    assert_eq!(receiver.wait_for_bodies(2).await, ["first", "second"]);
}

/// RabbitMQ counts the consumer of a failed node until that node is back. The plain consumer, which has no credit left, stands for it.
#[tokio::test(flavor = "multi_thread")]
async fn consumer_without_the_lease_delays_a_source_only_for_three_heartbeats() {
    let route = Route::declare("orphan", &[]).await;
    let (_channel, mut orphan) = route.consume_one_at_a_time().await;
    route.publish("held", with_id("held")).await;
    assert_eq!(orphan.next().await.unwrap().unwrap().data, b"held");
    route.publish("next", with_id("next")).await;

    let receiver = Receiver::open(database("orphan").await, route.name).await;
    let _source = receiver.consume_with_short_heartbeat(&route).await;
    assert_eq!(receiver.wait_for_bodies(1).await, ["next"]);
}

/// The others would take it for the consumer of a failed node.
#[tokio::test(flavor = "multi_thread")]
async fn source_that_cannot_renew_its_lease_returns_its_messages() {
    let (route, server) = (
        Route::declare("cut_off", &[]).await,
        PrivateServer::postgres().unwrap(),
    );
    let store = PostgresDatabase::open(&server.create_database("cut_off").unwrap()).await;
    let receiver = Receiver::open(store.unwrap(), route.name).await;
    let _source = receiver.consume_with_short_heartbeat(&route).await;
    route.publish("first", with_id("first")).await;
    receiver.wait_for_bodies(1).await;
    server.kill().unwrap();
    route.publish("order", with_id("order")).await;
    eventually("the source has unsubscribed", async || {
        route.state().await.consumer_count() == 0
    })
    .await;
    server.start().unwrap();
    assert_eq!(receiver.wait_for_bodies(2).await, ["first", "order"]);
}

#[tokio::test(flavor = "multi_thread")] // Covers H9.
async fn poison_message_is_parked_with_the_later_messages_of_its_key() {
    let route = Route::declare("poison", &[]).await;
    let receiver = Receiver::open(database("poison").await, route.name).await;
    let source = receiver.consume(&route).await;
    for (body, key) in [("poison", "a"), ("behind", "a"), ("other", "b")] {
        route
            .publish(
                body,
                with_id(body).with_headers(text_table(&[("ce-partitionkey", key)])),
            )
            .await;
    }
    wait_for_states(&receiver.admin, &[MessageState::Dead, MessageState::Pending]).await;
    assert_eq!(receiver.wait_for_bodies(1).await, ["other"]);

    receiver.accepts_poison.store(true, Ordering::SeqCst);
    let dead = MessageFilter::default().id("poison");
    receiver
        .admin
        .requeue(&dead, false, "test", "fixed")
        .await
        .unwrap();
    assert_eq!(receiver.wait_for_bodies(3).await, ["other", "poison", "behind"]);

    // Unacknowledged messages would return to the queue.
    drop(source);
    eventually("the source has left", async || {
        route.state().await.consumer_count() == 0
    })
    .await;
    assert_eq!(route.state().await.message_count(), 0);
}

/// The handler of such a message may crash the process, so it must not run before the acknowledgement.
#[tokio::test(flavor = "multi_thread")]
async fn often_redelivered_message_is_parked_before_its_handler_runs() {
    let route = Route::declare("redelivered", &[]).await;
    route.publish("slow", with_id("1")).await;
    for _ in 0..5 {
        let message = eventually("the message is requeued", async || route.get(false).await).await;
        let requeue = BasicNackOptions {
            multiple: false,
            requeue: true,
        };
        message.nack(requeue).await.unwrap();
    }
    let receiver = Receiver::open(database("redelivered").await, route.name).await;
    let _source = receiver.consume(&route).await;
    wait_for_states(&receiver.admin, &[MessageState::Pending]).await;
    assert_eq!(receiver.wait_for_bodies(1).await, ["slow"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn database_outage_causes_no_redelivery() {
    let route = Route::declare("outage", &[]).await;
    let server = PrivateServer::postgres().unwrap();
    let store = PostgresDatabase::open(&server.create_database("outage").unwrap()).await;
    let receiver = Receiver::open(store.unwrap(), route.name).await;
    let _source = receiver.consume(&route).await;
    route.publish("first", with_id("first")).await;
    receiver.wait_for_bodies(1).await;
    server.kill().unwrap();
    route
        .publish(
            "keyed",
            with_id("1").with_headers(text_table(&[("ce-partitionkey", "a")])),
        )
        .await;
    route.publish("keyless", with_id("2")).await;
    eventually("the source has both", async || {
        route.state().await.message_count() == 0
    })
    .await;
    sleep(Duration::from_secs(3)).await;
    server.start().unwrap();

    assert_eq!(receiver.wait_for_bodies(3).await.len(), 3);
    for message in receiver.handled.lock().unwrap().iter() {
        assert_eq!(message.headers.get("x-delivery-count"), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn source_resumes_after_its_queue_is_recreated() {
    let route = Route::declare("recreated", &[]).await;
    let receiver = Receiver::open(database("recreated").await, route.name).await;
    let _source = receiver.consume(&route).await;
    route.publish("before", with_id("1")).await;
    receiver.wait_for_bodies(1).await;
    route
        .channel
        .queue_delete(route.name.into(), QueueDeleteOptions::default())
        .await
        .unwrap();
    Route::declare("recreated", &[])
        .await
        .publish("after", with_id("2"))
        .await;
    assert_eq!(receiver.wait_for_bodies(2).await, ["before", "after"]);
}

// ---- fixture ----

/// An exchange and a quorum queue of the same name, bound for [`TOPIC`], and a plain client's channel.
struct Route {
    name: &'static str,
    channel: Channel,
}

/// An inbox that records its messages. It rejects the body `poison`, and takes 3 s for the body `slow`.
struct Receiver {
    store: PostgresDatabase,
    inbox: Inbox,
    admin: Admin,
    /// Includes attempts that were rolled back.
    handled: Arc<Mutex<Vec<Delivery>>>,
    accepts_poison: Arc<AtomicBool>,
}

impl Route {
    async fn declare(name: &'static str, arguments: &[(&str, AMQPValue)]) -> Self {
        Self::declare_at(&RABBITMQ.uri(), name, arguments).await
    }

    async fn declare_at(uri: &str, name: &'static str, arguments: &[(&str, AMQPValue)]) -> Self {
        let connection = Connection::connect(uri, ConnectionProperties::default())
            .await
            .unwrap();
        let channel = connection.create_channel().await.unwrap();
        channel
            .confirm_select(ConfirmSelectOptions::default())
            .await
            .unwrap();
        let durable = ExchangeDeclareOptions {
            durable: true,
            ..ExchangeDeclareOptions::default()
        };
        let declared =
            channel.exchange_declare(name.into(), ExchangeKind::Direct, durable, FieldTable::default());
        declared.await.unwrap();
        let mut table = text_table(&[("x-queue-type", "quorum")]);
        for (name, value) in arguments {
            table.insert((*name).into(), value.clone());
        }
        channel
            .queue_declare(name.into(), QueueDeclareOptions::durable(), table)
            .await
            .unwrap();
        let route = Self { name, channel };
        route.bind(name, FieldTable::default()).await;
        route
    }

    async fn bind(&self, exchange: &str, arguments: FieldTable) {
        let (queue, options) = (self.name.into(), QueueBindOptions::default());
        self.channel
            .queue_bind(queue, exchange.into(), TOPIC.into(), options, arguments)
            .await
            .unwrap();
    }

    fn sink(&self) -> RabbitMqSink {
        RabbitMqSink::new(&options(), self.name)
    }

    async fn publish(&self, body: &str, properties: BasicProperties) {
        let (exchange, options) = (self.name.into(), BasicPublishOptions::default());
        let published =
            self.channel
                .basic_publish(exchange, TOPIC.into(), options, body.as_bytes(), properties);
        assert!(published.await.unwrap().await.unwrap().is_ack());
    }

    async fn get(&self, no_ack: bool) -> Option<lapin::message::Delivery> {
        let message = self
            .channel
            .basic_get(self.name.into(), BasicGetOptions { no_ack });
        Some(message.await.unwrap()?.delivery)
    }

    /// Empties the queue, and returns the ids of its messages.
    async fn take_ids(&self) -> Vec<String> {
        let mut ids = Vec::new();
        while let Some(message) = self.get(true).await {
            ids.push(message.properties.message_id().as_ref().unwrap().to_string());
        }
        ids
    }

    /// Subscribes on another connection, with a prefetch count of 1.
    async fn consume_one_at_a_time(&self) -> (Channel, lapin::Consumer) {
        let channel = Self::declare(self.name, &[]).await.channel;
        channel.basic_qos(1, BasicQosOptions::default()).await.unwrap();
        let (options, arguments) = (BasicConsumeOptions::default(), FieldTable::default());
        let subscribed = channel.basic_consume(self.name.into(), "".into(), options, arguments);
        let consumer = subscribed.await.unwrap();
        (channel, consumer)
    }

    async fn state(&self) -> lapin::Queue {
        let passive = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::default()
        };
        self.channel
            .queue_declare(self.name.into(), passive, FieldTable::default())
            .await
            .unwrap()
    }
}

impl Receiver {
    async fn open(store: PostgresDatabase, queue: &str) -> Self {
        let table = sqlx::raw_sql("CREATE TABLE IF NOT EXISTS applied (position BIGSERIAL, body TEXT)");
        table.execute(store.pool()).await.unwrap();
        let (handled, accepts_poison) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicBool::new(false)));
        let (log, is_fixed) = (handled.clone(), accepts_poison.clone());
        let inbox =
            Inbox::builder(&store, "receiver")
                .max_attempts(2)
                .handle(queue, move |delivery, mut tx| {
                    log.lock().unwrap().push(delivery.clone());
                    let is_fixed = is_fixed.load(Ordering::SeqCst);
                    async move {
                        let body = std::str::from_utf8(&delivery.body)?;
                        let insert = sqlx::query("INSERT INTO applied (body) VALUES ($1)");
                        insert.bind(body).execute(&mut *tx).await?;
                        match body {
                            "poison" if !is_fixed => return Err("poison".into()),
                            "slow" => sleep(Duration::from_secs(3)).await,
                            _ => {}
                        }
                        Ok(())
                    }
                });
        Self {
            inbox: inbox.open().await.unwrap(),
            admin: Admin::inbox(&store),
            store,
            handled,
            accepts_poison,
        }
    }

    /// Runs a source until the result is dropped.
    async fn consume(&self, route: &Route) -> RabbitMqSource {
        let source = RabbitMqSource::open(&options(), &self.inbox, route.name).await;
        source.unwrap()
    }

    async fn consume_with_short_heartbeat(&self, route: &Route) -> RabbitMqSource {
        let options = ConnectOptions::new(&format!("{}?heartbeat=2", RABBITMQ.uri())).unwrap();
        let source = RabbitMqSource::open(&options, &self.inbox, route.name).await;
        source.unwrap()
    }

    /// Waits until at least `count` messages are applied, and returns their bodies in order.
    async fn wait_for_bodies(&self, count: usize) -> Vec<String> {
        eventually(&format!("{count} messages are applied"), async || {
            let bodies = sqlx::query_scalar("SELECT body FROM applied ORDER BY position");
            let bodies = bodies.fetch_all(self.store.pool()).await.ok()?;
            (bodies.len() >= count).then_some(bodies)
        })
        .await
    }
}

async fn create_server(name: &str) -> RabbitMqServer {
    RabbitMqServer::create(&Path::new(env!("CARGO_TARGET_TMPDIR")).join("rabbitmq").join(name)).await
}

fn options() -> ConnectOptions {
    ConnectOptions::new(&RABBITMQ.uri()).unwrap()
}

async fn database(name: &str) -> PostgresDatabase {
    PostgresDatabase::open(&POSTGRES.create_database(&format!("test_{name}")).unwrap())
        .await
        .unwrap()
}

/// Waits until the stored messages have exactly these states, and returns them.
async fn wait_for_states(admin: &Admin, states: &[MessageState]) -> Vec<StoredMessage> {
    eventually(&format!("the stored messages are {states:?}"), async || {
        let stored = admin.list(&MessageFilter::default()).await.unwrap();
        stored
            .iter()
            .map(|message| &message.state)
            .eq(states)
            .then_some(stored)
    })
    .await
}

fn delivery(id: &str, body: &str) -> Delivery {
    Delivery::new("urn:test", id, TOPIC)
        .with_key(format!("key-{id}"))
        .with_body(body.to_owned())
        .with_time(Some(UnixMillis(1_700_000_000_120)))
}

fn with_id(id: &str) -> BasicProperties {
    BasicProperties::default().with_message_id(id.into())
}

fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(value.into())
}

fn text_table(fields: &[(&str, &str)]) -> FieldTable {
    let mut table = FieldTable::default();
    for &(name, value) in fields {
        table.insert(name.into(), text(value));
    }
    table
}
