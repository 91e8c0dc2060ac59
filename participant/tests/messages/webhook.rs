//! CloudEvents over HTTP.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::Path;
use axum::http::StatusCode;
use synod::UnixMillis;
use synod::cloudevents::{HttpAccess, HttpSink, InboxRoute, SourceOptions};
use synod::inbox::Inbox;
use synod::outbox::{Delivery, SendError, SendErrorKind, Sink as _};
use synod_rigs::eventually;
use tokio::net::TcpListener;

use super::support::{Receiver, TOPIC, delivery, memory};

async fn serve(routes: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, routes).into_future());
    url
}

fn sink(url: &str) -> HttpSink {
    HttpSink::with_client(url, reqwest::Client::builder().no_proxy()).unwrap()
}

#[tokio::test]
async fn message_arrives_unchanged_and_only_with_the_token() {
    let (topic, handled) = ("bookings 100%ü", Arc::<Mutex<Vec<Delivery>>>::default());
    let log = handled.clone();
    let inbox = Inbox::builder(&memory(), "billing").handle(topic, move |message, _| {
        log.lock().unwrap().push(message);
        async { Ok(()) }
    });
    let (access, options) = (
        HttpAccess::BearerToken("secret".into()),
        SourceOptions::default().route_by_message_topic(),
    );
    let route = InboxRoute::with_options(&inbox.open().await.unwrap(), "events", access, options).unwrap();
    let url = serve(Router::new().route_service("/", route)).await;
    let headers = [
        ("ce-type", "was \"booked\""),
        ("ce-subject", "a%2Fb"),
        ("content-type", "text/plain"),
        ("tenant", "ü"),
    ];
    let message = Delivery::new("urn:synod:1", "7", topic)
        .with_key(&b"a \xff"[..])
        .with_headers(headers.map(|(name, value)| (name.into(), value.into())).into())
        .with_body("body")
        .with_time(Some(UnixMillis(1_700_000_000_120)))
        .with_attempt(3)
        .with_forced(true);
    for denied in [sink(&url), sink(&url).bearer_token("secre").unwrap()] {
        assert_eq!(
            denied.send(vec![message.clone()]).await.unwrap_err().kind,
            SendErrorKind::Unavailable
        );
    }
    let sink = sink(&url).bearer_token("secret").unwrap();
    sink.send(vec![message.clone(); 2]).await.unwrap();
    assert_eq!(*handled.lock().unwrap(), [message]);
}

#[tokio::test]
async fn route_responds_with_the_status_codes_of_the_webhook_specification() {
    let billing = Receiver::start().await;
    let route = InboxRoute::new(&billing.inbox, TOPIC, HttpAccess::Insecure).unwrap();
    let (url, client) = (
        serve(Router::new().route_service("/", route)).await,
        reqwest::Client::builder().no_proxy(),
    );
    let client = client.build().unwrap();
    let structured =
        r#"{"id": "2", "source": "s", "partitionkey": "a", "datacontenttype": "text/plain", "data": "2"}"#;
    for (header, body, status) in [
        (("ce-id", "1"), "1", 204),
        (("ce-id", "1"), "1", 204),
        (("ce-id", "1"), "other", 422),
        (("ce-id", "3"), "poison", 500),
        (("ce-type", "no id"), "4", 400),
        (("content-type", "application/cloudevents+json"), structured, 204),
        (("content-type", "application/cloudevents+json"), "{", 400),
        (("content-type", "application/cloudevents-batch+json"), "[]", 415),
    ] {
        let request = client
            .post(&url)
            .header("ce-partitionkey", "a")
            .header(header.0, header.1);
        assert_eq!(
            request.body(body).send().await.unwrap().status(),
            status,
            "{header:?} {body}"
        );
    }
    assert_eq!(billing.effects("a"), "1 2");
    assert_eq!(client.get(&url).send().await.unwrap().status(), 405);
    let handshake = client
        .request(reqwest::Method::OPTIONS, &url)
        .header("webhook-request-origin", "shop.example");
    assert_eq!(
        handshake.send().await.unwrap().headers()["webhook-allowed-origin"],
        "shop.example"
    );

    billing.store.close().await.unwrap();
    let response = client.post(&url).header("ce-id", "5").send().await.unwrap();
    assert_eq!(
        (
            response.status().as_u16(),
            response.headers()["retry-after"].as_bytes()
        ),
        (503, &b"1"[..])
    );
}

#[tokio::test]
async fn only_a_route_that_trusts_ids_takes_another_body_for_a_duplicate() {
    let billing = Receiver::start().await;
    let route = InboxRoute::new(&billing.inbox, TOPIC, HttpAccess::Insecure).unwrap();
    let routes = Router::new()
        .route_service("/strict", route.clone())
        .route_service("/trusting", route.trust_id());
    let (url, client) = (
        serve(routes).await,
        reqwest::Client::builder().no_proxy().build().unwrap(),
    );
    for (path, source, body, status) in [
        ("strict", "shop", "1", 204),
        ("strict", "shop", "2", 422),
        ("trusting", "shop", "3", 204),
        ("trusting", "bank", "4", 204),
    ] {
        let request = client
            .post(format!("{url}/{path}"))
            .header("ce-id", "17")
            .header("ce-source", source);
        let response = request
            .header("ce-partitionkey", "a")
            .body(body)
            .send()
            .await
            .unwrap();
        assert_eq!(response.status(), status);
        assert_eq!(
            response.text().await.unwrap().ends_with("`trust_id`"),
            status == 422
        );
    }
    assert_eq!(
        (billing.effects("a"), billing.inbox.duplicate_count()),
        ("1 4".into(), 1)
    );
}

/// A permanent error used to cost the sender all its attempts.
#[tokio::test]
async fn sender_gets_the_kind_of_a_handlers_error() {
    for kind in [
        SendErrorKind::Permanent,
        SendErrorKind::Rejected,
        SendErrorKind::Unavailable,
    ] {
        let fail = move |_, _| async move { Err(SendError::new(kind, "bad ticket").into()) };
        let inbox = Inbox::builder(&memory(), "billing").handle(TOPIC, fail);
        let route = InboxRoute::new(&inbox.open().await.unwrap(), TOPIC, HttpAccess::Insecure).unwrap();
        let url = serve(Router::new().route_service("/", route)).await;
        let error = sink(&url).send(vec![delivery("a", "1")]).await.unwrap_err();
        assert_eq!(error.kind, kind, "{error}");
    }
}

#[tokio::test]
async fn sink_classifies_responses_follows_no_redirect_and_pauses_on_request() {
    let respond = async |Path(status): Path<u16>| {
        let retry_after = match status {
            429 => "1",
            503 => "Fri, 31 Dec 2100 23:59:59 GMT",
            _ => "",
        };
        (
            StatusCode::from_u16(status).unwrap(),
            [("location", "/200"), ("retry-after", retry_after)],
        )
    };
    let url = serve(Router::new().route("/{status}", axum::routing::any(respond))).await;
    let sink = sink(&format!("{url}/{{topic}}"));
    let send = async |status: &str| {
        let mut message = delivery("a", "1");
        message.topic = status.into();
        sink.send(vec![message]).await.err().map(|error| error.kind)
    };
    let (unavailable, rejected) = (Some(SendErrorKind::Unavailable), Some(SendErrorKind::Rejected));
    for (status, kind, is_paused) in [
        ("202", None, false),
        ("302", unavailable, false),
        ("400", rejected, false),
        ("404", unavailable, false),
        ("410", unavailable, true),
        ("422", rejected, false),
        ("500", rejected, false),
        ("503", unavailable, true),
        ("522", unavailable, false),
        ("530", unavailable, false),
    ] {
        assert_eq!(
            (send(status).await, sink.ready(status).await.is_err()),
            (kind, is_paused),
            "{status}"
        );
    }
    let started_at = Instant::now();
    assert_eq!(send("429").await, unavailable);
    eventually("the pause ends", async || sink.ready("429").await.is_ok()).await;
    assert!(started_at.elapsed() >= Duration::from_secs(1));
}
