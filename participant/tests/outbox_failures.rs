//! Failures within an outbox's own process or in its configuration: they are reported, and the messages go on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::outbox_support::log_capture::LogCapture;
use crate::outbox_support::{
    appending_inbox, consumer, effects, eventually, last_error, memory, open, publish, run, serve,
    serve_admin, serve_at, wait_for_error, wait_until_empty,
};
use synod_proto::environment::Connector;

/// A consumer that is not named any more gets no messages, but all messages of its topics are kept for it. A warning
/// says so when the outbox is opened, and names the command that ends it.
#[tokio::test]
async fn unconfigured_consumer_logs_a_warning() {
    let orders = memory();
    let [billing, mail] = ["billing", "mail"].map(|name| consumer(name, "http://127.0.0.1:1".to_owned()));
    drop(open(&orders, [billing.clone(), mail]).await);
    let (logs, _guard) = LogCapture::start();
    let outbox = open(&orders, [billing]).await;
    let warnings = logs.lines_with("not named");
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    let command = "synod outbox unsubscribe mail --service HOST:PORT";
    assert!(warnings[0].contains(command), "{warnings:?}");
    publish(&outbox, &orders, "a", "1").await;
    let status = outbox.status().await.unwrap();
    assert_eq!(status.consumers[1].consumer, "mail");
    assert!(status.consumers[1].last_error.contains(command), "{status:?}");
}

/// A consumer that is away, and an address where something else answers, are told with the address and the cause.
#[tokio::test]
async fn unreachable_consumer_is_reported_with_its_address() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let unreachable_url = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let other = serve_admin(&open(&memory(), []).await).await;
    for (address, cause) in [
        (unreachable_url, "onnection refused"),
        (other.url(), "has no inbox"),
    ] {
        let outbox = open(&memory(), [consumer("billing", address.clone())]).await;
        let _relay = run(outbox.relay());
        eventually("it is told", async || {
            let last_error = last_error(&outbox).await;
            last_error.starts_with(&format!("{address}: ")) && last_error.contains(cause)
        })
        .await;
    }
}

/// A panic on the way to the consumer, in a connector of the user's, is reported as the consumer's last error, and the
/// relay tries again.
#[tokio::test]
async fn panicking_connector_is_retried() {
    let (orders, billing) = (memory(), memory());
    let server = serve(&appending_inbox(&billing)).await;
    let is_repaired = Arc::new(AtomicBool::new(false));
    let (repaired, address) = (is_repaired.clone(), server.address);
    let connector = Connector::new(move |_| {
        assert!(repaired.load(Ordering::SeqCst), "the address book is empty");
        tokio::net::TcpStream::connect(address)
    });
    let billed = consumer("billing", server.url()).connector(connector);
    let outbox = open(&orders, [billed]).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    wait_for_error(&outbox, "the address book is empty").await;
    is_repaired.store(true, Ordering::SeqCst);
    wait_until_empty(&outbox).await;
    assert_eq!(
        (effects(&billing, "a"), last_error(&outbox).await),
        ("1".into(), "".into())
    );
}

/// A panic in any task of the outbox loses nothing, even if the task holds the shared lock or has taken results that
/// are still to be written: the store is read again.
#[tokio::test]
async fn outbox_survives_a_task_panic() {
    const UNAVAILABLE: &str = "the consumer gets no messages";
    for points in [
        // A relay's task, which holds the lock.
        vec![UNAVAILABLE],
        // And the one that begins again then.
        vec![UNAVAILABLE, "the relay begins with"],
        // The one that writes results.
        vec!["writes what came of attempts"],
    ] {
        let (orders, billing) = (memory(), memory());
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        drop(listener);
        let outbox = open(&orders, [consumer("billing", format!("http://{address}"))]).await;
        let (logs, _guard) = LogCapture::start();
        logs.panic_at(&points);
        let _relay = run(outbox.relay());
        publish(&outbox, &orders, "a", "1").await;
        eventually("the consumer is missed", async || {
            logs.has_panicked() || !logs.lines_with(UNAVAILABLE).is_empty()
        })
        .await;
        let _server = serve_at(&appending_inbox(&billing), address).await;
        publish(&outbox, &orders, "a", "2").await;
        wait_until_empty(&outbox).await;
        assert_eq!(effects(&billing, "a"), "1 2");
        assert!(logs.has_panicked(), "{points:?}");
    }
}
