//! Exchanges events with the official Python SDK of CloudEvents, over Kafka and HTTP.

use std::collections::BTreeMap;
use std::process::Command;

use axum::http::HeaderMap;
use serde_json::{Value, json};
use synod::UnixMillis;
use synod::cloudevents::{HttpAccess, HttpSink, InboxRoute};
use synod::inbox::{Delivery, Inbox};
use synod::kafka::KafkaSource;
use synod::kafka::rdkafka::consumer::Consumer as _;
use synod::kafka::rdkafka::message::{Header, Headers as _, OwnedHeaders};
use synod::kafka::rdkafka::producer::{FutureProducer, FutureRecord};
use synod::kafka::rdkafka::{Message as _, Offset};
use synod::outbox::Sink as _;
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::block_in_place;
use tokio::time::timeout;

use crate::fixture::{Fixture, TIMEOUT};

type Wire = (BTreeMap<String, String>, String);

fn python(arguments: &[&str]) -> Value {
    let sdk = std::env::var("CLOUDEVENTS_SDK").expect("set by `install_kafka` in tests/install.sh");
    let mut command = Command::new("python3");
    command
        .env("PYTHONPATH", sdk)
        .arg("tests/kafka/python_sdk.py")
        .args(arguments);
    let output = block_in_place(|| command.output()).unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).unwrap()
}

/// This binary is built with the agent's feature `full`, under which reqwest needs a provider even for plain HTTP.
fn http_client() -> reqwest::ClientBuilder {
    #[allow(deprecated, reason = "the provider that `synod-tls` uses")]
    let provider = rustls::crypto::ring::default_provider();
    _ = provider.install_default();
    reqwest::Client::builder().no_proxy()
}

async fn serve(routes: axum::Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, routes).into_future());
    url
}

#[tokio::test(flavor = "multi_thread")]
async fn python_reads_our_events() {
    let fixture = Fixture::start("to_python").await;
    let headers = [
        ("ce-type", "booked"),
        ("ce-subject", "seat 7"),
        ("content-type", "application/json"),
    ];
    let message = Delivery::new("urn:synod:1", "1", fixture.topic)
        .with_key("a")
        .with_headers(headers.map(|(name, value)| (name.into(), value.into())).into())
        .with_body(r#"{"seat": 7}"#)
        .with_time(Some(UnixMillis(1_700_000_000_120)));
    let text = |bytes: &[u8]| String::from_utf8(bytes.into()).unwrap();

    fixture.sink().send(vec![message.clone()]).await.unwrap();
    let (consumer, start) = fixture.group(Offset::Beginning);
    consumer.assign(&start).unwrap();
    let record = block_in_place(|| consumer.poll(TIMEOUT).unwrap().unwrap().detach());
    let headers = record
        .headers()
        .unwrap()
        .iter()
        .map(|header| (header.key.into(), text(header.value.unwrap())));
    let from_kafka: Wire = (headers.collect(), text(record.payload().unwrap()));

    let (sender, mut requests) = unbounded_channel::<Wire>();
    let receive = async move |headers: HeaderMap, body: String| {
        let headers = headers
            .iter()
            .map(|(name, value)| (name.to_string(), text(value.as_bytes())));
        sender.send((headers.collect(), body)).unwrap();
    };
    let url = serve(axum::Router::new().fallback(receive)).await;
    HttpSink::with_client(url, http_client())
        .unwrap()
        .send(vec![message])
        .await
        .unwrap();

    for (transport, (headers, body)) in [("kafka", from_kafka), ("http", requests.recv().await.unwrap())] {
        let expected = json!({
            "specversion": "1.0", "id": "1", "source": "urn:synod:1", "type": "booked", "subject": "seat 7",
            "time": "2023-11-14 22:13:20.120000+00:00", "partitionkey": "a", "synodtopic": "to_python",
            "datacontenttype": "application/json", "data": { "seat": 7 },
        });
        assert_eq!(
            python(&[transport, "read", &json!(headers).to_string(), &body]),
            expected
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn we_read_pythons_binary_and_structured_events() {
    let fixture = Fixture::start("from_python").await;
    let (sender, mut handled) = unbounded_channel();
    let inbox = Inbox::builder(&fixture.store, fixture.topic).handle(fixture.topic, move |message, _| {
        sender.send(message).unwrap();
        async { Ok(()) }
    });
    let inbox = inbox.open().await.unwrap();
    let _source = KafkaSource::open(&fixture.config, &inbox, &[fixture.topic])
        .await
        .unwrap();
    let route = InboxRoute::new(&inbox, fixture.topic, HttpAccess::Insecure).unwrap();
    let url = serve(axum::Router::new().route_service("/", route)).await;
    let producer: FutureProducer = fixture.config.create().unwrap();
    for (transport, mode) in [
        ("http", "binary"),
        ("http", "structured"),
        ("kafka", "binary"),
        ("kafka", "structured"),
    ] {
        let id = format!("{transport} {mode}");
        let (headers, body): Wire = serde_json::from_value(python(&[transport, mode, &id])).unwrap();
        if transport == "http" {
            let request = http_client().build().unwrap().post(&url).body(body);
            let request = headers
                .iter()
                .fold(request, |request, (name, value)| request.header(name, value));
            assert_eq!(request.send().await.unwrap().status(), 204);
        } else {
            let headers = headers.iter().fold(OwnedHeaders::new(), |all, (key, value)| {
                all.insert(Header {
                    key,
                    value: Some(value),
                })
            });
            let record = FutureRecord::to(fixture.topic)
                .key("a")
                .payload(&body)
                .headers(headers);
            producer.send(record, TIMEOUT).await.unwrap();
        }
        let event = timeout(TIMEOUT, handled.recv()).await.unwrap().unwrap();
        assert_eq!(
            (
                &event.id,
                &*event.source,
                event.event_type(),
                event.subject(),
                &event.key[..],
                event.time.is_some()
            ),
            (&id, "/shop", "booked", Some("seat 7"), &b"a"[..], true)
        );
        assert_eq!(
            serde_json::from_slice::<Value>(&event.body).unwrap(),
            json!({ "seat": 7 })
        );
    }
}
