//! Failures within an outbox's own process or in its configuration: they are reported, and the messages go on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::outbox_support::trace::Trace;
use crate::outbox_support::{
    appending, consumer, effects, emptied, eventually, last_error, memory, open, publish, run, says, serve,
    serve_admin, serve_at,
};
use synod_proto::environment::Connector;

/// A consumer that is not named any more gets no messages, but all messages of its topics are kept for it. A warning
/// says so when the outbox is opened, and names the command that ends it.
#[tokio::test]
async fn a_consumer_that_is_not_named_any_more_is_warned_of() {
    let orders = memory();
    let [billing, mail] = ["billing", "mail"].map(|name| consumer(name, "http://127.0.0.1:1".to_owned()));
    drop(open(&orders, [billing.clone(), mail]).await);
    let (trace, _guard) = Trace::start();
    let outbox = open(&orders, [billing]).await;
    let warnings = trace.lines_with("not named");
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
async fn a_consumer_that_cannot_be_reached_is_told_with_its_address() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let away = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let other = serve_admin(&open(&memory(), []).await).await;
    for (address, cause) in [(away, "onnection refused"), (other.url(), "has no inbox")] {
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
async fn a_connector_that_panics_is_asked_again() {
    let (orders, billing) = (memory(), memory());
    let server = serve(&appending(&billing)).await;
    let is_mended = Arc::new(AtomicBool::new(false));
    let (mended, address) = (is_mended.clone(), server.address);
    let connector = Connector::new(move |_| {
        assert!(mended.load(Ordering::SeqCst), "the address book is empty");
        tokio::net::TcpStream::connect(address)
    });
    let billed = consumer("billing", server.url()).connector(connector);
    let outbox = open(&orders, [billed]).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    says(&outbox, "the address book is empty").await;
    is_mended.store(true, Ordering::SeqCst);
    emptied(&outbox).await;
    assert_eq!(
        (effects(&billing, "a"), last_error(&outbox).await),
        ("1".into(), "".into())
    );
}

/// A panic in any task of the outbox loses nothing, even if the task holds the shared lock or has taken results that
/// are still to be written: the store is read again.
#[tokio::test]
async fn a_panic_within_the_outbox_is_not_its_end() {
    const AWAY: &str = "the consumer gets no messages";
    for points in [
        // A relay's task, which holds the lock.
        vec![AWAY],
        // And the one that begins again then.
        vec![AWAY, "the relay begins with"],
        // The one that writes results.
        vec!["writes what came of attempts"],
    ] {
        let (orders, billing) = (memory(), memory());
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        drop(listener);
        let outbox = open(&orders, [consumer("billing", format!("http://{address}"))]).await;
        let (trace, _guard) = Trace::start();
        trace.panic_at(&points);
        let _relay = run(outbox.relay());
        publish(&outbox, &orders, "a", "1").await;
        eventually("the consumer is missed", async || {
            trace.has_panicked() || !trace.lines_with(AWAY).is_empty()
        })
        .await;
        let _server = serve_at(&appending(&billing), address).await;
        publish(&outbox, &orders, "a", "2").await;
        emptied(&outbox).await;
        assert_eq!(effects(&billing, "a"), "1 2");
        assert!(trace.has_panicked(), "{points:?}");
    }
}
